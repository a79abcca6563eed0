//! The inputs ([`Event`]) and outputs ([`Action`]) of the driver.

use std::fmt;

use flotilla_types::{
    ConfTarget, Generation, Key, RangeDescriptor, RangeId, ReportCursor, SplitExpiry, StoreId, StoreReport, Timestamp,
};

use crate::Config;

/// An input to the driver.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The configuration was read for the first time, or has changed. The driver does nothing before the first one.
    Config(Box<Config>),
    /// The response to [`Action::ReadDescriptors`]: the descriptors of all ranges, or `None` if the read failed.
    Descriptors(Option<Vec<RangeDescriptor>>),
    /// A store responded to [`Action::Poll`].
    Report(Box<StoreReport>),
    /// A store did not respond to [`Action::Poll`].
    PollFailed(StoreId),
    /// The response to [`Action::Send`].
    Response {
        /// The operator that sent the command.
        operator: OperatorId,
        /// The resulting descriptors (both halves after a split), or the reason for the failure.
        result: Result<Vec<RangeDescriptor>, CommandError>,
    },
    /// An administrator asked to spread the replicas and leaders of these ranges over the cluster, usually before a
    /// bulk load. The driver need not know the ranges yet.
    Scatter(Vec<RangeDescriptor>),
    /// The wall clock, to be sent every few seconds. The driver needs it only for split expiries.
    WallClock(Timestamp),
}

/// An action that the I/O layer executes for the driver. Every request must get exactly one response, within a few
/// seconds.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Read all addressing records, and respond with [`Event::Descriptors`]. Only in this way does the driver learn of
    /// ranges that have no leader to report them.
    ReadDescriptors,
    /// Request a store's report, and respond with [`Event::Report`] or [`Event::PollFailed`].
    Poll {
        /// The store to poll.
        store: StoreId,
        /// The cursor of the store's previous report.
        cursor: ReportCursor,
    },
    /// Send a command to a range's leader, and respond with [`Event::Response`]. The driver repeats commands itself.
    Send {
        /// The operator to which the command belongs.
        operator: OperatorId,
        /// The range.
        range: RangeId,
        /// The range's start key, by which the command is routed.
        start: Key,
        /// The command.
        command: Command,
    },
    /// Add an entry to the cluster's event log.
    Record(Notice),
}

/// Identifies an operator among those of one driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperatorId(pub u64);

/// One step of an operator. It corresponds to a [`flotilla_types::Admin`] command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Take one step of the membership change towards `target`.
    ChangeReplicas {
        /// The generation on which the decision is based. The range rejects the command if it has another.
        generation: Generation,
        /// The desired replica set.
        target: ConfTarget,
    },
    /// Transfer leadership to the voter on this store.
    TransferLeader(StoreId),
    /// Split the range. The I/O layer allocates the id of the right half.
    Split {
        /// The generation on which the decision is based. The range rejects the command if it has another.
        generation: Generation,
        /// The start key of the right half.
        key: Key,
        /// Until when the halves are not merged again.
        expiry: SplitExpiry,
    },
    /// Merge the range with its right neighbour, which has replicas on the same stores. The ranges reject the command
    /// if either has another descriptor.
    Merge {
        /// The descriptor of the range.
        left: Box<RangeDescriptor>,
        /// The descriptor of its neighbour.
        right: Box<RangeDescriptor>,
    },
    /// Replace the range's successor list.
    SetSuccessors(Vec<StoreId>),
    /// Replace the holders of the range's read leases, which are in ascending order.
    SetHolders(Vec<StoreId>),
}

/// The reason why a command did not succeed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandError {
    /// The range's descriptor is no longer the one on which the command was based. This is the current one.
    Stale(Box<RangeDescriptor>),
    /// The command may succeed later, or its outcome is unknown. For example, a learner is still catching up.
    Retry(String),
    /// The command cannot succeed for minutes or hours, although nothing is wrong. For example, a restored range cannot
    /// be merged until `gc.ttl` has passed. The operator ends at once, without a notice, and the range backs off.
    Postponed(String),
    /// The command can never succeed.
    Rejected(String),
}

/// Why an operator was created, in order of priority. Balancing therefore never delays a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The range is in a joint configuration, or has a learner left over from an interrupted change.
    FinishChange,
    /// One more failure would cost the range its quorum.
    QuorumAtRisk,
    /// A replica is quarantined or inconsistent.
    UnhealthyReplica,
    /// A replica is on a dead or removed store.
    DeadStore,
    /// A replica is on a store that is being decommissioned.
    Decommission,
    /// The range has fewer replicas than its policy requires.
    UnderReplicated,
    /// The replicas violate the constraints of the policy.
    Policy,
    /// The range has more replicas than its policy requires.
    OverReplicated,
    /// A replica is on a store that is running out of disk space.
    LowDiskSpace,
    /// The leader is on a slow or draining store, or outside the localities to which the policy pins it.
    MisplacedLeader,
    /// A locality that the policy lists has no healthy holder of a read lease, or an unlisted one has a holder.
    ReadLeases,
    /// The range contains a key at which the policy changes.
    SplitAtPolicy,
    /// The range exceeds the size limit.
    SplitBySize,
    /// The range exceeds the load threshold.
    SplitByLoad,
    /// The voters can be spread over more failure domains, for example after a datacenter has returned.
    Diversity,
    /// An administrator asked to scatter the range.
    Scatter,
    /// The range and a neighbour are small and cold. They move to the same stores, and are then merged.
    Merge,
    /// Most of the range's requests come from closer to another voter.
    FollowLoad,
    /// The leader's datacenter or store has more than its share of leaders or of their load.
    LeaderBalance,
    /// Another successor would spread leaders more evenly after a failure.
    Succession,
    /// A store has more than its share of replicas or of data.
    ReplicaBalance,
}

impl Reason {
    /// Returns the name that appears in metrics, events and command output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::FinishChange => "finish-change",
            Self::QuorumAtRisk => "quorum-at-risk",
            Self::UnhealthyReplica => "unhealthy-replica",
            Self::DeadStore => "dead-store",
            Self::Decommission => "decommission",
            Self::UnderReplicated => "under-replicated",
            Self::Policy => "policy",
            Self::OverReplicated => "over-replicated",
            Self::LowDiskSpace => "low-disk-space",
            Self::MisplacedLeader => "misplaced-leader",
            Self::ReadLeases => "read-leases",
            Self::SplitAtPolicy => "split-at-policy",
            Self::SplitBySize => "split-by-size",
            Self::SplitByLoad => "split-by-load",
            Self::Diversity => "diversity",
            Self::Scatter => "scatter",
            Self::Merge => "merge",
            Self::FollowLoad => "follow-load",
            Self::LeaderBalance => "leader-balance",
            Self::Succession => "succession",
            Self::ReplicaBalance => "replica-balance",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Something that the driver did or noticed, for the event log and for metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// What happened.
    pub kind: NoticeKind,
    /// The range concerned, if any.
    pub range: Option<RangeId>,
    /// The store concerned, if any.
    pub store: Option<StoreId>,
    /// A sentence that describes it.
    pub message: String,
}

/// The kinds of [`Notice`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoticeKind {
    /// An operator split a range.
    Split(Reason),
    /// An operator merged a range with its right neighbour.
    Merged,
    /// An operator changed the replicas of a range.
    ReplicasChanged(Reason),
    /// An operator transferred the leadership of a range.
    LeaderTransferred(Reason),
    /// An operator replaced the successor list of a range. Too frequent and too minor for the event log.
    SuccessorsChanged,
    /// An operator named other holders of read leases. Too minor for the event log.
    HoldersChanged,
    /// An operator failed or timed out. The range is planned again later.
    OperatorFailed(Reason),
    /// The state of a store changed.
    StoreState,
    /// A range is too large or too busy, and a split would not help.
    Unsplittable,
    /// The cluster can no longer satisfy a policy, or can satisfy it again.
    PolicySatisfiability,
}
