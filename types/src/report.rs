//! What a store reports when the placement driver polls it.
//!
//! A report describes the store itself and the ranges that it leads. Only ranges that changed since the previous poll
//! are included, so the cost of a poll does not depend on the number of idle ranges, and no range is woken for it.
//! A store judges its own health. All other decisions are made by the driver.

use std::fmt;
use std::time::Duration;

use crate::{Key, RangeDescriptor, RangeId, ReplicaId, StoreId, Term};

/// A store's response to a poll.
#[derive(Debug, Clone, PartialEq)]
pub struct StoreReport {
    /// The reporting store.
    pub store: StoreId,
    /// The store's capacity and condition.
    pub health: StoreHealth,
    /// The store's connections to the other members of the cluster.
    pub peers: Vec<PeerStatus>,
    /// The ranges that changed since the poll's cursor.
    pub changes: RangeChanges,
}

/// The capacity and condition of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreHealth {
    /// The number of CPU cores available to the node. Leaders are distributed in proportion to it.
    pub cpus: u32,
    /// The part of those cores that no process has used since the previous report, in percent. `None` if unknown.
    pub spare_cpu_percent: Option<u32>,
    /// The size of the store's file system, in bytes. Replicas are distributed in proportion to it.
    pub capacity_bytes: u64,
    /// The free space of the store's file system, in bytes.
    pub available_bytes: u64,
    /// The free space below which the disk counts as nearly full, in bytes.
    pub watermark_bytes: u64,
    /// Whether free space is below the watermark, so that the store rejects new replicas.
    pub disk_full: bool,
    /// The mean duration of recent syncs of the Raft log. Zero if there were none.
    pub log_sync: Duration,
    /// Whether the store gives up its leaderships by itself, because it is shutting down, distrusts its clock or is out
    /// of service.
    pub declines_leadership: bool,
    /// Why the store is unhealthy, if it is.
    pub problem: Option<HealthProblem>,
    /// Whether the store leaves its work to its peers because of `problem`.
    pub is_out_of_service: bool,
    /// Whether one of the store's files is known to be damaged. The store goes on serving, but must be replaced.
    pub is_damaged: bool,
}

/// Why a store that is running is unhealthy (docs/design/cluster.md, "Unhealthy stores").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthProblem {
    /// A write of the Raft log does not complete.
    LogStalled,
    /// The Raft log syncs much more slowly than those of other stores. The placement driver finds this.
    LogSlow,
    /// A raftstore thread does not finish its iteration.
    RaftStoreStalled,
    /// Another file operation does not complete.
    FileHung,
    /// The process waits much longer for a CPU than its peers.
    Starved,
    /// All peers observe that the store's responses are often late.
    LateResponses,
    /// The engine's flushes or compactions are so far behind that it rejects writes, and those of its peers are not.
    EngineBacklog,
}

impl HealthProblem {
    /// All problems.
    pub const ALL: [Self; 7] = [
        Self::LogStalled,
        Self::LogSlow,
        Self::RaftStoreStalled,
        Self::FileHung,
        Self::Starved,
        Self::LateResponses,
        Self::EngineBacklog,
    ];

    /// Returns the name in metrics and in messages between nodes.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::LogStalled => "log_stalled",
            Self::LogSlow => "log_slow",
            Self::RaftStoreStalled => "raftstore_stalled",
            Self::FileHung => "file_hung",
            Self::Starved => "starved",
            Self::LateResponses => "late_responses",
            Self::EngineBacklog => "engine_backlog",
        }
    }
}

impl fmt::Display for HealthProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LogStalled => "its Raft log is stalled",
            Self::LogSlow => "its Raft log syncs much more slowly than those of other nodes",
            Self::RaftStoreStalled => "a raftstore thread is stuck",
            Self::FileHung => "a file operation hangs",
            Self::Starved => "its process is starved of CPU",
            Self::LateResponses => "all its peers get late responses from it",
            Self::EngineBacklog => "its flushes or compactions are far behind, unlike those of other nodes",
        })
    }
}

/// A store's connection to one other store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerStatus {
    /// The other store.
    pub store: StoreId,
    /// For how long the other store has been unreachable, or `None` if it is reachable.
    pub unreachable_for: Option<Duration>,
    /// The smoothed round-trip time, if it has been measured.
    pub round_trip: Option<Duration>,
}

/// A position in a store's sequence of range changes. The driver passes back the cursor of the previous report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReportCursor {
    /// Identifies one run of the store. A cursor from another run, or the default cursor, requests all ranges.
    pub run: u64,
    /// The number of the last change that was reported.
    pub sequence: u64,
}

/// The changes to the ranges that a store leads.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct RangeChanges {
    /// The cursor for the next poll.
    pub cursor: ReportCursor,
    /// Whether further changes did not fit in this report.
    pub more: bool,
    /// The current state of each changed range that the store leads.
    pub ranges: Vec<RangeReport>,
    /// All replicas, on this store or another, that this store knows to be quarantined or diverged. The list is
    /// complete in every report.
    pub unhealthy: Vec<(RangeId, ReplicaId)>,
    /// The ranges that the store's replicas cannot serve, whether they lead or not. The list replaces that of the
    /// previous report, and may be cut off if it is very long.
    pub stalls: Vec<Stall>,
    /// The reads per second that the store serves under read leases, for its busiest such ranges. The list replaces
    /// that of the previous report.
    pub leased_reads: Vec<(RangeId, u32)>,
}

/// A range that has been unable to serve requests for several seconds, as one of its replicas sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    /// The range.
    pub range: RangeId,
    /// The replica's term.
    pub term: Term,
    /// The present cause.
    pub cause: StallCause,
}

/// Why a range serves no requests. Only its leader reports a cause other than `NoLeader`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StallCause {
    /// The replica supports no leader, or leads without the support of a quorum. Other replicas may have a leader.
    NoLeader,
    /// The range is frozen for a merge.
    Frozen,
    /// The leader has not started its lease, or has ended it.
    NoLease,
    /// A proposal has not been applied.
    Replication,
    /// All writes are rejected, because the engine of the leader is behind.
    EngineBacklog,
    /// All writes are rejected, because a disk is nearly full.
    DiskFull,
    /// All requests are rejected, because the leader's store distrusts its clock.
    Suspended,
    /// All requests expire before they are evaluated.
    Queue,
}

impl StallCause {
    /// Returns the explanation for administrators.
    #[must_use]
    pub const fn describe(self) -> &'static str {
        match self {
            Self::NoLeader => "the live voters elect no leader; check their links, disks and clocks",
            Self::Frozen => "frozen for a merge; check the range to the left",
            Self::NoLease => "the leader has no usable lease; check its disk and its links to the followers",
            Self::Replication => "writes do not commit; check the disks of the voters, and their links",
            Self::EngineBacklog => "writes are rejected until the leader's flushes and compactions catch up",
            Self::DiskFull => "writes are rejected because a disk is nearly full",
            Self::Suspended => "the leader's node distrusts its clock, and no other voter has taken over",
            Self::Queue => "requests expire in the leader's queues; check its disk and its load",
        }
    }
}

/// The state of a range, as its leader sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct RangeReport {
    /// The applied descriptor.
    pub descriptor: RangeDescriptor,
    /// The leader's term. Of two reports of one range, the one with the higher term names the current leader.
    pub term: Term,
    /// The estimated size of the range's data, including old MVCC versions, in bytes. `None` until it is known.
    pub size_bytes: Option<u64>,
    /// The recent load. `None` until this leader has measured it for long enough; the previous figure then still holds.
    pub load: Option<RangeLoad>,
    /// The requests per second of `load`, by the store of the gateway that sent them. May omit minor gateways.
    /// Omits the writes to an etcd log, which its leader's node sends wherever the clients are.
    pub gateways: Vec<(StoreId, f32)>,
    /// The range's successor list: see [`RangeDescriptor::election_order`].
    pub successors: Vec<StoreId>,
    /// The stores that are named as holders of read leases, in ascending order.
    pub read_lease_holders: Vec<StoreId>,
    /// The stores whose replicas are too far behind to become the leader, including those that need a snapshot.
    pub lagging: Vec<StoreId>,
    /// Set if the range exceeds the size limit or the load threshold.
    pub split: Option<SplitAdvice>,
    /// Whether the last consistency check found that the replicas differ and that no majority of them agrees.
    pub is_diverged: bool,
    /// Whether the range is offline for a restore.
    pub is_offline: bool,
}

/// The load of a range, averaged over the last several seconds.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct RangeLoad {
    /// Reads and writes per second that the leader served.
    pub requests: f32,
    /// Bytes per second that the leader appended to the log. It sends this much to each other replica.
    pub written_bytes: f32,
}

/// Where a large or busy range can be split, or why it cannot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SplitAdvice {
    /// The range exceeds the size limit. These keys, in ascending order, divide it into parts of about equal size.
    Size(Vec<Key>),
    /// The range exceeds the load threshold, and this key divides its requests about evenly.
    Load(Key),
    /// The range exceeds the size limit, but the versions of this one key make up nearly all of it.
    LargeKey(Key),
    /// The range exceeds the load threshold, but most requests are for this one key.
    HotKey(Key),
    /// The range exceeds the load threshold, but it is accessed in key order, so a split would only move the load to
    /// the new range. The key is a recent position.
    Sequential(Key),
    /// The range exceeds the load threshold, but too many requests span every candidate key.
    WideRequests,
}
