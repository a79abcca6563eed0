//! What the driver knows about one range.

use std::time::Duration;

use flotilla_types::{
    ConfTarget, RangeDescriptor, RangeLoad, RangeReport, ReplicaId, ReplicaKind, SplitAdvice, Stall, StoreId, Term,
};
use smallvec::SmallVec;

/// A short list of stores, such as the voters of a range.
pub(crate) type StoreList = SmallVec<StoreId, 5>;

/// The position of a range in the view. It never changes, but is given to another range after a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Slot(pub(crate) u32);

/// The position of a policy in the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PolicyId(pub(crate) u32);

impl PolicyId {
    pub(crate) const SYSTEM: Self = Self(0);
    pub(crate) const DEFAULT: Self = Self(1);

    pub(crate) fn belongs_to_span(self) -> bool {
        self > Self::DEFAULT
    }
}

/// The newest known state of a range.
#[derive(Debug)]
pub(crate) struct Range {
    pub(crate) descriptor: RangeDescriptor,
    pub(crate) policy: PolicyId,
    /// The last known leader. Its store may have failed since.
    pub(crate) leader: Option<StoreId>,
    pub(crate) term: Term,
    pub(crate) size_bytes: u64,
    pub(crate) load: RangeLoad,
    pub(crate) successors: SmallVec<StoreId, 2>,
    /// Since when the range has been neither split nor busy. `None` until its size is reported after a split.
    pub(crate) quiet_since: Option<Duration>,
    /// Whether the range has been merged into a neighbour, so that it only occupies its slot.
    pub(super) is_gone: bool,
    /// Absent while it would be empty, which keeps a million idle ranges small.
    details: Option<Box<Details>>,
}

/// The state that only busy, changing or unhealthy ranges have, and those with read leases.
#[derive(Debug, PartialEq)]
pub(crate) struct Details {
    /// Whether the leader is known only from the response to a transfer. `Range::term` is then that of a predecessor.
    is_leader_presumed: bool,
    /// Requests per second by the store of the gateway.
    pub(crate) gateways: Vec<(StoreId, f32)>,
    pub(crate) lagging: Vec<StoreId>,
    /// The stores that are named as holders of read leases, in ascending order.
    pub(crate) holders: Vec<StoreId>,
    /// The reads per second that stores have last reported to serve under read leases.
    pub(crate) leased_reads: Vec<(StoreId, u32)>,
    /// The learners that have not yet been seen to catch up. Each is presumed to be receiving a snapshot.
    pub(crate) initializing: Vec<StoreId>,
    /// Whether those learners receive nothing for now, because the range has no quorum.
    pub(crate) snapshots_paused: bool,
    /// When the descriptor last changed or a learner last caught up. Set only while the range has learners.
    pub(crate) learners_changed_at: Option<Duration>,
    /// The replicas that some store reports as quarantined or diverged.
    pub(crate) unhealthy: Vec<ReplicaId>,
    /// When `unhealthy` last changed. Set only while that is not empty.
    pub(crate) unhealthy_changed_at: Option<Duration>,
    /// The stores that report the range as stalled, with their last reports.
    pub(crate) stalls: Vec<(StoreId, Stall)>,
    /// Whether the replicas differ, and no majority of them agrees.
    pub(crate) is_diverged: bool,
    /// Whether the range is offline for a restore.
    pub(crate) is_offline: bool,
    pub(crate) split: Option<SplitAdvice>,
    /// Whether the range has split or merged since its size was last reported.
    pub(crate) is_unmeasured: bool,
    /// Whether the range has been chosen for a merge. Balancing would take its replicas away from its neighbour's.
    pub(crate) awaits_merge: bool,
    /// Set while an operator is running.
    pub(crate) intent: Option<Intent>,
}

static NO_DETAILS: Details = Details::EMPTY;

impl Details {
    const EMPTY: Self = Self {
        is_leader_presumed: false,
        gateways: Vec::new(),
        lagging: Vec::new(),
        holders: Vec::new(),
        leased_reads: Vec::new(),
        initializing: Vec::new(),
        snapshots_paused: false,
        learners_changed_at: None,
        unhealthy: Vec::new(),
        unhealthy_changed_at: None,
        stalls: Vec::new(),
        is_diverged: false,
        is_offline: false,
        split: None,
        is_unmeasured: false,
        awaits_merge: false,
        intent: None,
    };
}

/// What a running operator will have changed when it is done.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Intent {
    pub(crate) replicas: Option<ConfTarget>,
    pub(crate) leader: Option<StoreId>,
    pub(crate) successors: Option<Vec<StoreId>>,
}

impl Range {
    pub(super) fn new(mut descriptor: RangeDescriptor, policy: PolicyId, now: Duration) -> Self {
        detach_keys(&mut descriptor);
        let mut range = Self {
            descriptor,
            policy,
            leader: None,
            term: Term(0),
            size_bytes: 0,
            load: RangeLoad::default(),
            successors: SmallVec::new(),
            quiet_since: None,
            is_gone: false,
            details: None,
        };
        range.track_learners(&[], now);
        range
    }

    pub(crate) fn details(&self) -> &Details {
        self.details.as_deref().unwrap_or(&NO_DETAILS)
    }

    pub(crate) fn edit_details(&mut self, edit: impl FnOnce(&mut Details)) {
        let mut details = self.details.take().map_or(Details::EMPTY, |details| *details);
        edit(&mut details);
        self.details = (details != NO_DETAILS).then(|| Box::new(details));
    }

    /// Returns the stores of all replicas.
    pub(crate) fn stores(&self) -> impl Iterator<Item = StoreId> {
        self.descriptor.replicas.iter().map(|replica| replica.store)
    }

    /// Returns the stores of the voters, in the incoming configuration if the range is in a joint one.
    pub(crate) fn voters(&self) -> StoreList {
        self.descriptor.voters_incoming().map(|voter| voter.store).collect()
    }

    pub(crate) fn learners(&self) -> StoreList {
        let learners = self.descriptor.replicas.iter().filter(|replica| replica.kind == ReplicaKind::Learner);
        learners.map(|learner| learner.store).collect()
    }

    pub(crate) fn is_on(&self, store: StoreId) -> bool {
        self.descriptor.on_store(store).is_some()
    }

    pub(crate) fn is_unhealthy_on(&self, store: StoreId) -> bool {
        let unhealthy = &self.details().unhealthy;
        !unhealthy.is_empty() && self.descriptor.on_store(store).is_some_and(|found| unhealthy.contains(&found.replica))
    }

    /// Returns whether the replica on `store` lags, waits for a snapshot, or is quarantined or diverged.
    pub(crate) fn is_behind_on(&self, store: StoreId) -> bool {
        let details = self.details();
        details.lagging.contains(&store) || details.initializing.contains(&store) || self.is_unhealthy_on(store)
    }

    pub(crate) fn has_operator(&self) -> bool {
        self.details().intent.is_some()
    }

    /// Returns whether the range has exactly the replicas of `target`.
    pub(crate) fn has_replicas(&self, target: &ConfTarget) -> bool {
        let same = |a: &[StoreId], b: &[StoreId]| a.len() == b.len() && a.iter().all(|store| b.contains(store));
        !self.descriptor.is_joint() && same(&self.voters(), &target.voters) && same(&self.learners(), &target.learners)
    }

    /// Returns the leader that the range will have when its operator is done.
    pub(crate) fn planned_leader(&self) -> Option<StoreId> {
        let Some(intent) = &self.details().intent else { return self.leader };
        match (intent.leader, &intent.replicas) {
            (Some(leader), _) => Some(leader),
            // A leader that is being removed hands over to its first successor that stays.
            (None, Some(target)) if self.leader.is_some_and(|leader| !target.voters.contains(&leader)) => {
                let order = self.descriptor.election_order(&self.successors);
                order.iter().chain(&target.voters).copied().find(|store| target.voters.contains(store))
            }
            (None, _) => self.leader,
        }
    }

    /// Returns the stores that send the range's snapshots during a change that keeps the voters for which `stays` is
    /// true. A leader that does not stay hands over to its successor without waiting for the snapshot.
    pub(crate) fn snapshot_senders(&self, stays: impl Fn(StoreId) -> bool) -> StoreList {
        let leaves = self.leader.filter(|leader| !stays(*leader));
        let successor =
            leaves.and_then(|_| self.descriptor.election_order(&self.successors).into_iter().find(|s| stays(*s)));
        self.leader.into_iter().chain(successor).collect()
    }

    /// Returns the reads per second at each holder of a read lease. The last report of a former holder does not count.
    pub(crate) fn leased_reads(&self) -> impl Iterator<Item = (StoreId, f32)> {
        let Details { leased_reads, holders, .. } = self.details();
        leased_reads.iter().filter(|(store, _)| holders.contains(store)).map(|(store, rate)| (*store, *rate as f32))
    }

    /// Returns the requests per second at the leader and at the holders of read leases.
    pub(crate) fn requests(&self) -> f32 {
        self.load.requests + self.leased_reads().map(|(_, rate)| rate).sum::<f32>()
    }

    /// Records the rate of the reads that `store` serves under its read lease.
    pub(crate) fn set_leased_reads(&mut self, store: StoreId, rate: u32, busy_requests: f32, now: Duration) {
        self.quiet_since = self.quiet_since.map(|since| if self.requests() >= busy_requests { now } else { since });
        self.edit_details(|details| {
            details.leased_reads.retain(|(other, _)| *other != store);
            details.leased_reads.extend((rate > 0).then_some((store, rate)));
        });
    }

    /// Returns the bytes per second that the leader sends to the other replicas.
    pub(crate) fn outgoing_bytes(&self) -> f64 {
        f64::from(self.load.written_bytes) * (self.descriptor.replicas.len() - 1) as f64
    }

    /// Adopts `descriptor` if it is newer.
    pub(super) fn learn(&mut self, mut descriptor: RangeDescriptor, now: Duration) {
        if descriptor.generation <= self.descriptor.generation {
            return;
        }
        if descriptor.span == self.descriptor.span {
            descriptor.span = self.descriptor.span.clone();
        } else {
            detach_keys(&mut descriptor);
            self.edit_details(|details| (details.split, details.is_unmeasured) = (None, true));
            // A merge does not restart the wait, so that a long run of empty ranges needs only one.
            self.quiet_since = self.quiet_since.filter(|_| descriptor.span.end > self.descriptor.span.end);
        }
        let before: StoreList = self.stores().collect();
        self.leader = self.planned_leader().filter(|_| self.is_losing_leader(&descriptor)).or(self.leader);
        self.descriptor = descriptor;
        self.leader = self.leader.filter(|leader| self.is_on(*leader));
        self.track_learners(&before, now);
        let mut unhealthy = self.details().unhealthy.clone();
        unhealthy.retain(|replica| self.descriptor.replica(*replica).is_some());
        self.set_unhealthy(unhealthy, now);
    }

    pub(crate) fn set_unhealthy(&mut self, unhealthy: Vec<ReplicaId>, now: Duration) {
        if unhealthy != self.details().unhealthy {
            let changed_at = (!unhealthy.is_empty()).then_some(now);
            self.edit_details(|details| (details.unhealthy, details.unhealthy_changed_at) = (unhealthy, changed_at));
        }
    }

    /// Returns whether the leader is no longer a voter in `next`, so that another replica must lead by now.
    fn is_losing_leader(&self, next: &RangeDescriptor) -> bool {
        self.leader.is_some_and(|leader| next.voters_incoming().all(|voter| voter.store != leader))
    }

    fn track_learners(&mut self, known_stores: &[StoreId], now: Duration) {
        let learners = self.learners();
        self.edit_details(|details| {
            details.initializing.retain(|store| learners.contains(store));
            details.initializing.extend(learners.iter().filter(|store| !known_stores.contains(store)));
            details.learners_changed_at = (!learners.is_empty()).then_some(now);
        });
    }

    /// Applies a report from `store`, unless it is older than what is known. The range is busy from
    /// `busy_requests` per second.
    pub(super) fn apply_report(&mut self, store: StoreId, report: RangeReport, busy_requests: f32, now: Duration) {
        let generation = report.descriptor.generation;
        let is_presumed = self.details().is_leader_presumed;
        let is_outdated = report.term < self.term || (is_presumed && report.term == self.term);
        if (is_outdated && self.leader != Some(store)) || !self.is_on(store) {
            return;
        }
        if is_presumed {
            self.edit_details(|details| details.is_leader_presumed = false);
        }
        (self.leader, self.term) = (Some(store), report.term);
        if generation < self.descriptor.generation {
            return;
        }
        self.size_bytes = report.size_bytes.unwrap_or(self.size_bytes);
        // A steady load is reported only when it starts and when it ends.
        let was_busy = self.load.requests >= busy_requests;
        self.load = report.load.unwrap_or(self.load);
        if self.quiet_since.map_or(report.size_bytes.is_some(), |_| was_busy || self.load.requests >= busy_requests) {
            self.quiet_since = Some(now);
        }
        self.successors = report.successors.into_iter().collect();
        self.edit_details(|details| {
            if report.load.is_some() {
                details.gateways = report.gateways;
            }
            if details.initializing.iter().any(|learner| !report.lagging.contains(learner)) {
                details.initializing.retain(|learner| report.lagging.contains(learner));
                details.learners_changed_at = Some(now);
            }
            (details.lagging, details.holders) = (report.lagging, report.read_lease_holders);
            (details.is_diverged, details.is_offline) = (report.is_diverged, report.is_offline);
            details.split = report.split;
            details.is_unmeasured &= report.size_bytes.is_none();
        });
    }

    /// Records the response to a leadership transfer that was sent while `term` was the last reported one. Reports of
    /// that term that are still in flight do not reverse it.
    ///
    /// The response only says that the previous leader has stepped down, and another voter may win the election. A
    /// later term that has already been reported therefore takes precedence: its leader will not report again.
    pub(crate) fn transferred_to(&mut self, store: StoreId, term: Term) {
        if self.term == term && self.leader != Some(store) && self.is_on(store) {
            self.leader = Some(store);
            self.edit_details(|details| details.is_leader_presumed = true);
        }
    }
}

/// Copies the keys, which may be slices of a large network message.
fn detach_keys(descriptor: &mut RangeDescriptor) {
    descriptor.span.start = descriptor.span.start.detached();
    descriptor.span.end = descriptor.span.end.detached();
}
