//! The status of one replica, for admin RPCs, metrics and tests.

use flotilla_types::{LogIndex, RangeDescriptor, ReplicaId, StoreId, Term, Timestamp};

use crate::replica::Replica;

/// The state of a range as its replica on this store sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeStatus {
    /// The applied descriptor.
    pub descriptor: RangeDescriptor,
    /// Whether this replica is the leader, has applied its lease and is not ending its term. The lease may have
    /// expired.
    pub leads: bool,
    /// The highest Raft term that the replica has seen.
    pub term: Term,
    /// The applied index.
    pub applied: LogIndex,
    /// The running checksum of all applied commands.
    pub checksum: u64,
    /// The followers whose checksum differed from this leader's at the same index. They must be replaced.
    pub diverged: Vec<ReplicaId>,
    /// The leader's store, if known.
    pub leader: Option<StoreId>,
    /// The highest index that the replica knows to be committed.
    pub committed: LogIndex,
    /// The index of the last log entry.
    pub last: LogIndex,
    /// The index through which the log has been truncated.
    pub truncated: LogIndex,
    /// Whether the replica is quarantined and waits to be replaced.
    pub is_quarantined: bool,
    /// Whether the replica is asleep.
    pub asleep: bool,
    /// Reads at or below this timestamp are rejected. Zero if the threshold has never been raised.
    pub gc_threshold: Timestamp,
    /// The estimated size of the range's MVCC versions before compression, in bytes. Only a leader measures it, so it
    /// is `None` on a replica that has not led since the last restart, split or snapshot.
    pub size_bytes: Option<u64>,
    /// The applied successor list. See [`RangeDescriptor::election_order`].
    pub successors: Vec<StoreId>,
}

impl RangeStatus {
    pub(super) fn of(replica: &Replica) -> Self {
        Self {
            descriptor: replica.descriptor().clone(),
            leads: replica.group().usable(),
            term: replica.group().role().term,
            applied: replica.state().applied.pos.index,
            checksum: replica.state().applied.checksum,
            diverged: replica.diverged_followers(),
            leader: replica.leader_store(),
            committed: replica.group().committed(),
            last: replica.group().last().index,
            truncated: replica.group().truncated().index,
            is_quarantined: replica.group().quarantine_reason().is_some(),
            asleep: replica.is_asleep(),
            gc_threshold: replica.state().thresholds.gc,
            size_bytes: replica.size().bytes(),
            successors: replica.successors().to_vec(),
        }
    }
}
