//! What a fleet tells of itself.

use std::time::Duration;

use flotilla_types::{LogIndex, RangeDescriptor, RangeId, ReplicaId, StoreId, Term, Timestamp};

use super::RaftStore;
use crate::raft::Role;
use crate::replica::{LocksSeen, Replica};

/// A range as this store sees it, for people and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeStatus {
    /// Its descriptor.
    pub descriptor: RangeDescriptor,
    /// Whether the replica here leads and may propose.
    pub leads: bool,
    /// The newest raft term that it knows.
    pub term: Term,
    /// Its applied index.
    pub applied: LogIndex,
    /// Running checksum of all applied commands.
    pub checksum: u64,
    /// Replicas that applied other commands than this leader: to be replaced.
    pub diverged: Vec<ReplicaId>,
    /// Where its leader lives, if it knows one.
    pub leader: Option<StoreId>,
    /// The newest index that it knows as committed.
    pub committed: LogIndex,
    /// Where its log ends.
    pub last: LogIndex,
    /// Everything at or below was given up.
    pub truncated: LogIndex,
    /// It is out of order and waits to be replaced.
    pub is_quarantined: bool,
    /// It sleeps: nothing is asked of it.
    pub asleep: bool,
    /// Reads at or below are refused; zero if there is no such threshold.
    pub gc_threshold: Timestamp,
}

impl RangeStatus {
    fn of(replica: &Replica) -> Self {
        Self {
            descriptor: replica.state.descriptor.clone(),
            leads: replica.group.usable(),
            term: replica.group.role().term,
            applied: replica.state.applied.pos.index,
            checksum: replica.state.applied.checksum,
            diverged: replica.sums.diverged(),
            leader: replica.leader_store(),
            committed: replica.group.committed(),
            last: replica.group.last().index,
            truncated: replica.group.truncated().index,
            is_quarantined: replica.group.quarantine_reason().is_some(),
            asleep: replica.slumber.asleep,
            gc_threshold: replica.state.thresholds.gc,
        }
    }
}

impl RaftStore {
    /// How many ranges are led here.
    #[must_use]
    pub fn leader_count(&self) -> usize {
        self.leaders.len()
    }

    /// How many replicas sleep.
    #[must_use]
    pub fn asleep_count(&self) -> usize {
        self.sleepers.len()
    }

    fn awake_leaders(&self) -> impl Iterator<Item = &Replica> {
        self.awake.intersection(&self.leaders).filter_map(move |range| self.replicas.get(range).map(|led| &**led))
    }

    /// The locks in the ranges that are led here, when their leaders last looked. A range with locks does not sleep.
    #[must_use]
    pub fn locks_seen(&self) -> LocksSeen {
        self.awake_leaders().map(|led| led.locks_seen()).fold(LocksSeen::default(), LocksSeen::and)
    }

    /// For how long the awake range that is led here and has not closed for longest has closed nothing: what lies further back
    /// than that, and three seconds more, is read at followers.
    #[must_use]
    pub fn max_closed_timestamp_stall(&self, mono: Duration) -> Duration {
        let leaders = self.awake_leaders().filter(|led| led.group.usable());
        leaders.map(|led| led.closed_nothing_for(mono)).max().unwrap_or_default()
    }

    /// How many voters elsewhere lack much of the ranges that are led here: until they have it, these cannot do without the others.
    #[must_use]
    pub fn lagging_voters(&self) -> usize {
        let awake = self.awake_leaders().map(|led| {
            let others = led.state.descriptor.voters_incoming().filter(|voter| voter.replica != led.id());
            others.filter(|voter| !led.is_near(voter.replica)).count()
        });
        awake.sum::<usize>() + self.sleepers.behind()
    }

    /// How many of them have another voter that could lead, or callers that wait until it does: what a drain waits for.
    #[must_use]
    pub fn transferable_leaders(&self) -> usize {
        let leads = |replica: &Replica| replica.group.role().role == Role::Leader;
        let led = self.replicas.values().filter(|replica| leads(replica) || replica.keeps_waiting());
        let others = |led: &RangeDescriptor| led.voters_incoming().any(|voter| voter.store != self.config.store);
        led.filter(|led| others(&led.state.descriptor)).count()
    }

    /// How many replicas live here.
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.replicas.len()
    }

    /// Every range, ascending.
    #[must_use]
    pub fn status(&self) -> Vec<RangeStatus> {
        let mut status: Vec<_> = self.replicas.values().map(|replica| RangeStatus::of(replica)).collect();
        status.sort_unstable_by_key(|range| range.descriptor.range);
        status
    }

    /// Replicas that are to be replaced although their stores live: those here that are out of order, and those that
    /// leaders here saw apply other commands than they did.
    #[must_use]
    pub fn unhealthy_replicas(&self) -> Vec<(RangeId, ReplicaId)> {
        let mut found: Vec<_> = self.lost.iter().map(|(range, lost)| (*range, lost.me)).collect();
        for (range, replica) in &self.replicas {
            found.extend(replica.group.quarantine_reason().map(|_| (*range, replica.id())));
            if replica.group.usable() {
                found.extend(replica.sums.diverged().into_iter().map(|other| (*range, other)));
            }
        }
        // A child that will not be made has its log only, under the id that it had.
        let orphans = self.unborn.iter().filter(|(_, head)| !self.is_expected(head));
        found.extend(orphans.map(|(range, head)| (*range, head.replica)));
        found
    }

    /// How often a range of this store got another descriptor since the store started.
    #[must_use]
    pub const fn descriptor_changes(&self) -> u64 {
        self.changes
    }

    /// One range.
    #[must_use]
    pub fn status_of(&self, range: RangeId) -> Option<RangeStatus> {
        self.replicas.get(&range).map(|replica| RangeStatus::of(replica))
    }
}
