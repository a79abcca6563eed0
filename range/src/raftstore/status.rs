//! The status of a shard and its replicas, for admin RPCs, metrics and tests.

use std::time::Duration;

use flotilla_storage::state::MergeState;
use flotilla_types::{LockWait, LogIndex, RangeDescriptor, RangeId, ReplicaId, StoreId, Term, Timestamp};

use super::RaftStore;
use crate::raft::{Role, Support};
use crate::replica::{LockStats, Replica};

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
    /// is `None` on a replica that has not led since the last restart, split, merge or snapshot.
    pub size_bytes: Option<u64>,
    /// The applied successor list. See [`RangeDescriptor::election_order`].
    pub successors: Vec<StoreId>,
    /// The stores that are named as holders of read leases.
    pub read_lease_holders: Vec<StoreId>,
    /// The range's part in a merge that is in progress.
    pub merge: Option<MergeState>,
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
            read_lease_holders: replica.state().read_lease_holders.to_vec(),
            merge: replica.state().merge.as_deref().cloned(),
        }
    }
}

/// The part of a [`RangeStatus`] that is available without a copy.
#[derive(Debug, Clone, Copy)]
pub struct AppliedStatus<'a> {
    /// The applied descriptor.
    pub descriptor: &'a RangeDescriptor,
    /// The applied index.
    pub applied: LogIndex,
    /// The running checksum of all applied commands.
    pub checksum: u64,
    /// Whether the replica is asleep.
    pub asleep: bool,
}

/// Status and metrics. They cover the replicas of this shard.
impl RaftStore {
    /// Returns the status of every initialized replica, ordered by range id.
    #[must_use]
    pub fn status(&self) -> Vec<RangeStatus> {
        let mut status: Vec<_> = self.replicas.iter().map(RangeStatus::of).chain(self.status_in_transit()).collect();
        status.sort_unstable_by_key(|range| range.descriptor.range);
        status
    }

    /// Returns what the initialized replicas have applied, in no particular order. It costs much less than
    /// [`Self::status`], and leaves out the replicas that are moving between shards.
    pub fn applied_status(&self) -> impl Iterator<Item = AppliedStatus<'_>> {
        self.replicas.iter().map(|replica| AppliedStatus {
            descriptor: replica.descriptor(),
            applied: replica.state().applied.pos.index,
            checksum: replica.state().applied.checksum,
            asleep: replica.is_asleep(),
        })
    }

    /// Returns the status of a range, or `None` if the store has no initialized replica of it.
    #[must_use]
    pub fn status_of(&self, range: RangeId) -> Option<RangeStatus> {
        let in_transit = || self.status_in_transit().into_iter().find(|status| status.descriptor.range == range);
        self.replicas.get(range).map(RangeStatus::of).or_else(in_transit)
    }

    /// Prepares for [`Registry::range_changes`](super::Registry::range_changes), and returns the
    /// [unhealthy replicas](Self::unhealthy_replicas). `mono` is the monotonic time. The call wakes no range, and its
    /// cost does not depend on the number of idle ranges.
    pub fn refresh_reports(&mut self, mono: Duration) -> Vec<(RangeId, ReplicaId)> {
        self.reporter.update_if_due(&mut self.replicas, mono);
        self.reporter.refresh_reports(&self.replicas, mono);
        self.unhealthy_replicas()
    }

    /// Returns the number of initialized replicas.
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.replicas.len() + self.status_in_transit().len()
    }

    /// Returns the number of replicas that are Raft leaders.
    #[must_use]
    pub fn leader_count(&self) -> usize {
        self.replicas.leaders().len() + self.status_in_transit().iter().filter(|status| status.leads).count()
    }

    /// Returns the number of leaders whose statistics are still changing. The cost of a poll is proportional to it.
    #[must_use]
    pub fn active_leader_count(&self) -> usize {
        self.reporter.active_count()
    }

    /// Returns the number of replicas that wait for a GC scan or are running one.
    #[must_use]
    pub fn pending_gc_scans(&self) -> usize {
        self.gc.pending_scans()
    }

    /// Returns the number of sleeping replicas.
    #[must_use]
    pub fn asleep_count(&self) -> usize {
        self.sleep.asleep_count()
    }

    /// Returns up to `limit` lock waits at this shard's leaders. Those of one key are in the order of its queue.
    #[must_use]
    pub fn lock_waits(&self, limit: usize, mono: Duration) -> Vec<LockWait> {
        self.awake_leaders().flat_map(|leader| leader.lock_waits(mono)).take(limit).collect()
    }

    /// Returns the locks that this store's leaders found in their latest scans. A range with locks never sleeps, so
    /// only awake leaders count.
    #[must_use]
    pub fn lock_stats(&self) -> LockStats {
        self.awake_leaders().map(Replica::lock_stats).fold(LockStats::default(), LockStats::merge)
    }

    /// Returns the longest time for which an awake leader on this store has not advanced its closed timestamp.
    /// Followers can serve reads that are older than this plus `CLOSED_TIMESTAMP_LAG`.
    #[must_use]
    pub fn max_closed_timestamp_stall(&self, mono: Duration) -> Duration {
        let leaders = self.awake_leaders().filter(|leader| leader.group().usable());
        leaders.map(|leader| leader.closed_timestamp_stall(mono)).max().unwrap_or_default()
    }

    /// Returns the number of voters that are far behind their leaders on this store. Until they catch up, their ranges
    /// tolerate fewer failures.
    #[must_use]
    pub fn lagging_voters(&self) -> usize {
        let awake = self.awake_leaders().map(|leader| {
            let others = leader.descriptor().voters_incoming().filter(|voter| voter.replica != leader.id());
            others.filter(|voter| !leader.has_caught_up(voter.replica)).count()
        });
        awake.sum::<usize>() + self.sleep.lagging_voters()
    }

    /// Returns the ranges whose replica on this store has no working leader: it supports none, or is itself a leader
    /// that no quorum of stores supports. Quarantined replicas are left out. The call wakes no range, and visits only
    /// the ranges that are awake or leaderless.
    pub fn leaderless(&self, support: &dyn Support) -> impl Iterator<Item = RangeId> {
        let store = self.replicas.store();
        let has_leader = move |replica: &Replica| match replica.group().role().role {
            Role::Leader => {
                replica.descriptor().is_quorum(|voter| voter.store == store || support.is_supported_by(voter.store))
            }
            Role::Follower => replica.group().lead_support().is_some_and(|lead| support.supports(lead.leader_store)),
            Role::Candidate => false,
        };
        let is_leaderless = move |range: &RangeId| self.replicas.get_healthy(*range).is_some_and(|r| !has_leader(r));
        self.sleep.awake().filter(is_leaderless).chain(self.sleep.awaiting_election())
    }

    /// Returns the number of ranges that a drain still waits for. These have a voter on another store, and are either
    /// led here or hold requests that wait for the next leader.
    #[must_use]
    pub fn transferable_leaders(&self) -> usize {
        let in_use =
            |replica: &Replica| replica.group().role().role == Role::Leader || replica.has_requests_awaiting_leader();
        let has_other_voter = |replica: &Replica| {
            replica.descriptor().voters_incoming().any(|voter| voter.store != self.replicas.store())
        };
        // A range that is frozen for a merge serves nothing, and has no lease to transfer.
        let unfrozen = self.replicas.iter().filter(|replica| replica.state().frozen_for().is_none());
        unfrozen.filter(|replica| in_use(replica) && has_other_voter(replica)).count() + self.status_in_transit().len()
    }

    /// Returns the replicas that must be replaced although their stores are live: quarantined replicas on this store,
    /// and followers of its leaders that are damaged or whose apply checksum differs.
    #[must_use]
    pub fn unhealthy_replicas(&self) -> Vec<(RangeId, ReplicaId)> {
        let unstartable = self.replicas.unstartable().map(|replica| (replica.descriptor.range, replica.id));
        let mut unhealthy: Vec<_> = unstartable.collect();
        for replica in self.replicas.suspects() {
            let range = replica.descriptor().range;
            unhealthy.extend(replica.group().quarantine_reason().map(|_| (range, replica.id())));
            if replica.group().usable() {
                let followers = replica.diverged_followers().into_iter().chain(replica.damaged_follower());
                unhealthy.extend(followers.map(|follower| (range, follower)));
            }
        }
        unhealthy.extend(self.pending_splits.orphans(&self.replicas).map(|(range, head)| (range, head.replica)));
        unhealthy
    }

    /// Returns the status of the replicas that reject requests because their range has diverged. Quarantined replicas
    /// are left out.
    #[must_use]
    pub fn diverged_ranges(&self) -> Vec<RangeStatus> {
        let diverged = self.verdicts.diverged().filter_map(|range| self.replicas.get(range));
        diverged.map(RangeStatus::of).filter(|status| !status.is_quarantined).collect()
    }

    /// Returns whether everything written for [`Event::Inconsistent`] and [`Event::Diverged`] would survive a crash.
    #[must_use]
    pub const fn verdicts_are_durable(&self) -> bool {
        self.verdicts.are_durable()
    }

    pub(super) fn awake_leaders(&self) -> impl Iterator<Item = &Replica> {
        self.sleep.awake().filter(|range| self.replicas.is_leader(*range)).filter_map(|range| self.replicas.get(range))
    }
}
