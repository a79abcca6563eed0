//! The replica checker, which finds the most urgent problem of each range and plans an operator for it.
//!
//! Ranges are handled in order of urgency. Each new replica needs a snapshot, so a store accepts only
//! [`CheckerConfig::incoming_max`] of them at a time, and the remaining ranges wait for a later run. Candidate stores
//! are ranked by locality diversity, then by replica count, then by a seeded hash.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use flotilla_types::{
    ConfTarget, Generation, Locality, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaKind, StoreId,
};

use crate::StoreState;

/// Number of consecutive failed operators after which a learner is first replaced by one on another store. An operator
/// times out after a minute, but the snapshot of a large range can take ten minutes or more.
const LEARNER_ATTEMPTS: u32 = 10;

/// The checker's input for one store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreView {
    /// The store's id.
    pub store: StoreId,
    /// The locality of the store's node.
    pub locality: Locality,
    /// The store's health.
    pub state: StoreState,
}

/// The checker's input for one range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeView {
    /// The range's descriptor.
    pub descriptor: RangeDescriptor,
    /// The target of the range's in-flight operator, if any. The checker skips the range until that operator completes
    /// or times out.
    pub pending: Option<ConfTarget>,
    /// The number of consecutive operators for this range that failed or timed out.
    pub failed_attempts: u32,
}

/// The state of the cluster at one point in time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterView {
    /// All stores that are members of the cluster, including dead ones.
    pub stores: Vec<StoreView>,
    /// All ranges.
    pub ranges: Vec<RangeView>,
}

/// The checker's goals and limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckerConfig {
    /// The desired number of voters per range. Should be odd: an even number tolerates no more failures than one voter
    /// fewer.
    pub voters: usize,
    /// Maximum number of replicas being added to one store at a time. Each requires a snapshot.
    pub incoming_max: usize,
    /// The seed for tie-breaking, which keeps ranges from all choosing the same store.
    pub seed: u64,
}

impl Default for CheckerConfig {
    fn default() -> Self {
        Self { voters: 3, incoming_max: 2, seed: 0 }
    }
}

/// The reason for an operator, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The range is in a joint configuration.
    FinishJoint,
    /// One more failure would cost the range its quorum.
    QuorumAtRisk,
    /// A replica is on a dead store, or is unhealthy.
    Replace,
    /// The range has too few voters.
    Add,
    /// The range has too many voters.
    Remove,
    /// A learner remains on a dead store, because an earlier operator stopped before removing it.
    RemoveDeadLearner,
    /// The voters could span more failure domains, for example after a datacenter has recovered from an outage.
    Diversify,
}

/// A desired change to the replica set of one range. The range reaches the target in several steps, and transfers
/// leadership away from a replica before removing it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// The range to change.
    pub range: RangeId,
    /// The descriptor generation on which the decision is based.
    pub generation: Generation,
    /// The reason for the change.
    pub urgency: Urgency,
    /// The desired replica set.
    pub target: ConfTarget,
}

/// Returns at most one operator per range, within each store's limit on incoming replicas.
///
/// Repairs come before removals and diversification. Within each of these two groups, ranges with fewer failed
/// operators come first, so that stuck ranges do not use up the limits. Ties are ordered by urgency.
#[must_use]
pub fn check(view: &ClusterView, config: &CheckerConfig) -> Vec<Operator> {
    let mut capacity = StoreCapacity::new(view, config);
    let wanted = view.ranges.iter().filter(|range| range.pending.is_none());
    // Many ranges share the same set of stores, so cache the result per set.
    let mut diversifiable = BTreeMap::new();
    let wanted = wanted.filter_map(|range| {
        let descriptor = &range.descriptor;
        let mut can_diversify = || {
            let voters: BTreeSet<_> = descriptor.voters_incoming().map(|replica| replica.store).collect();
            *diversifiable.entry(voters).or_insert_with_key(|voters| capacity.can_diversify(voters))
        };
        let problem = find_problem(descriptor, &capacity).or_else(|| can_diversify().then_some(Urgency::Diversify));
        Some((problem?, range))
    });
    let mut wanted: Vec<_> = wanted.collect();
    wanted.sort_by_key(|(urgency, range)| {
        (*urgency >= Urgency::Remove, range.failed_attempts, *urgency, range.descriptor.range)
    });
    wanted.into_iter().filter_map(|(urgency, range)| operator(range, urgency, &mut capacity)).collect()
}

/// Tracks each store's replica count and incoming replicas while operators are being planned.
struct StoreCapacity<'a> {
    stores: BTreeMap<StoreId, &'a StoreView>,
    /// The number of replicas per store, including planned ones.
    replicas: BTreeMap<StoreId, usize>,
    /// The number of replicas that are being added to each store.
    incoming: BTreeMap<StoreId, usize>,
    config: &'a CheckerConfig,
    empty_locality: Locality,
}

impl<'a> StoreCapacity<'a> {
    fn new(view: &'a ClusterView, config: &'a CheckerConfig) -> Self {
        let stores = view.stores.iter().map(|store| (store.store, store)).collect();
        let mut capacity = Self {
            stores,
            replicas: BTreeMap::new(),
            incoming: BTreeMap::new(),
            config,
            empty_locality: Locality::default(),
        };
        for range in &view.ranges {
            let held: BTreeSet<_> = range.descriptor.replicas.iter().map(|replica| replica.store).collect();
            held.iter().for_each(|store| *capacity.replicas.entry(*store).or_default() += 1);
            if range.pending.is_some() || find_problem(&range.descriptor, &capacity).is_some() {
                // A learner that is receiving its snapshot or catching up counts as an incoming replica.
                let learners = range.descriptor.replicas.iter().filter(|replica| replica.kind == ReplicaKind::Learner);
                learners.for_each(|learner| *capacity.incoming.entry(learner.store).or_default() += 1);
            }
            let added = range.pending.iter().flat_map(|target| &target.voters).filter(|store| !held.contains(store));
            added.for_each(|store| capacity.reserve(*store));
        }
        capacity
    }

    /// Accounts for a replica that is being added to `store`.
    fn reserve(&mut self, store: StoreId) {
        *self.replicas.entry(store).or_default() += 1;
        *self.incoming.entry(store).or_default() += 1;
    }

    /// Returns the store's state. An unknown store counts as dead.
    fn state(&self, store: StoreId) -> StoreState {
        self.stores.get(&store).map_or(StoreState::Dead, |store| store.state)
    }

    fn is_live(&self, store: StoreId) -> bool {
        self.state(store) != StoreState::Dead
    }

    fn locality(&self, store: StoreId) -> &Locality {
        self.stores.get(&store).map_or(&self.empty_locality, |store| &store.locality)
    }

    /// Returns the sum of the locality diversity between `store` and each of `others`.
    fn diversity(&self, store: StoreId, others: &[StoreId]) -> usize {
        let locality = self.locality(store);
        others.iter().filter(|other| **other != store).map(|other| locality.diversity(self.locality(*other))).sum()
    }

    /// Returns whether moving one voter to another store would increase diversity. Returns false if any voter is
    /// suspect or dead.
    fn can_diversify(&self, voters: &BTreeSet<StoreId>) -> bool {
        let candidates =
            || self.stores.values().filter(|store| store.state == StoreState::Up && !voters.contains(&store.store));
        voters.iter().all(|store| matches!(self.state(*store), StoreState::Up | StoreState::Full))
            && voters.iter().any(|leaving| {
                let others: Vec<_> = voters.iter().copied().filter(|store| store != leaving).collect();
                candidates().any(|store| self.gain(&others, *leaving, store.store).is_some())
            })
    }

    /// Returns the diversity gained by replacing `leaving` with `joining`, or `None` if there is no gain.
    fn gain(&self, others: &[StoreId], leaving: StoreId, joining: StoreId) -> Option<usize> {
        let gain = self.diversity(joining, others).checked_sub(self.diversity(leaving, others));
        gain.filter(|gain| *gain > 0)
    }

    /// Returns the best store for a new replica that joins the voters on `peers`. Stores in `holders` already have a
    /// replica of the range and are excluded.
    ///
    /// If the most diverse stores are at their incoming limit and `wait_for_best` is set, returns `None` instead of a
    /// less diverse store.
    fn candidate(
        &self,
        range: RangeId,
        peers: &[StoreId],
        holders: &BTreeSet<StoreId>,
        wait_for_best: bool,
    ) -> Option<StoreId> {
        let has_no_replica = |store: StoreId| !holders.contains(&store) && !peers.contains(&store);
        let up = || self.stores.values().filter(|store| store.state == StoreState::Up && has_no_replica(store.store));
        let best = up().map(|store| self.diversity(store.store, peers)).max()?;
        let eligible = up().filter(|store| {
            let below_limit =
                self.incoming.get(&store.store).is_none_or(|incoming| *incoming < self.config.incoming_max);
            below_limit && (!wait_for_best || self.diversity(store.store, peers) == best)
        });
        let rank = |store: &&&StoreView| {
            let store = store.store;
            let held = self.replicas.get(&store).copied().unwrap_or(0);
            (Reverse(self.diversity(store, peers)), held, self.tiebreak(range, store), store)
        };
        eligible.min_by_key(rank).map(|store| store.store)
    }

    fn tiebreak(&self, range: RangeId, store: StoreId) -> u64 {
        // `DefaultHasher::new` uses fixed keys, so the result is the same on every node and in every run.
        let mut hasher = DefaultHasher::new();
        (self.config.seed, range, store).hash(&mut hasher);
        hasher.finish()
    }
}

/// Returns the range's most urgent problem, or `None` if it has none or cannot be repaired. Ignores diversity.
fn find_problem(descriptor: &RangeDescriptor, capacity: &StoreCapacity<'_>) -> Option<Urgency> {
    // No membership change can commit without a quorum. The stores must return, or an administrator must intervene.
    if !descriptor.is_quorum(|replica| capacity.is_live(replica.store)) {
        return None;
    }
    if descriptor.is_joint() {
        return Some(Urgency::FinishJoint);
    }
    let voters: Vec<_> = descriptor.voters_incoming().collect();
    let dead = voters.iter().filter(|replica| !capacity.is_live(replica.store)).count();
    if dead > 0 {
        let survives_another_failure = (voters.len() - dead - 1) * 2 > voters.len();
        return Some(if survives_another_failure { Urgency::Replace } else { Urgency::QuorumAtRisk });
    }
    if voters.len() == 2 && capacity.config.voters > 2 {
        return Some(Urgency::QuorumAtRisk);
    }
    match voters.len() {
        few if few < capacity.config.voters => Some(Urgency::Add),
        many if many > capacity.config.voters => Some(Urgency::Remove),
        _ => descriptor
            .replicas
            .iter()
            .any(|replica| !capacity.is_live(replica.store))
            .then_some(Urgency::RemoveDeadLearner),
    }
}

/// Plans the operator for a problem and reserves capacity for its new replicas. Returns `None` if no suitable store is
/// available.
fn operator(range: &RangeView, urgency: Urgency, capacity: &mut StoreCapacity<'_>) -> Option<Operator> {
    let descriptor = &range.descriptor;
    let voters: Vec<StoreId> = descriptor.voters_incoming().map(|replica| replica.store).collect();
    let target = match urgency {
        Urgency::FinishJoint | Urgency::RemoveDeadLearner => voters.clone(),
        Urgency::Remove => without_least_diverse(&voters, capacity),
        Urgency::QuorumAtRisk | Urgency::Replace | Urgency::Add => replenish_voters(range, &voters, urgency, capacity)?,
        Urgency::Diversify => diversify(descriptor, &voters, capacity)?,
    };
    let held: BTreeSet<_> = descriptor.replicas.iter().map(|replica| replica.store).collect();
    target.iter().filter(|store| !held.contains(store)).for_each(|store| capacity.reserve(*store));
    let target = ConfTarget { voters: target.into_iter().collect(), learners: Default::default() };
    Some(Operator { range: descriptor.range, generation: descriptor.generation, urgency, target })
}

/// Returns the live voters plus enough new ones to reach the replication factor.
///
/// Returns `None` if that is no improvement: if the set is unchanged, has an even size, or is smaller than both the
/// current set and the replication factor.
fn replenish_voters(
    range: &RangeView,
    voters: &[StoreId],
    urgency: Urgency,
    capacity: &StoreCapacity<'_>,
) -> Option<Vec<StoreId>> {
    let descriptor = &range.descriptor;
    let mut target: Vec<_> = voters.iter().copied().filter(|store| capacity.is_live(*store)).collect();
    let kept = target.len();
    let learners = descriptor.replicas.iter().filter(|replica| !replica.kind.votes_incoming());
    let learners = learners
        .map(|replica: &ReplicaDescriptor| replica.store)
        .filter(|store| capacity.state(*store) == StoreState::Up);
    let add_learners = |target: &mut Vec<StoreId>| {
        let missing = capacity.config.voters.saturating_sub(target.len());
        target.extend(learners.clone().take(missing));
    };
    // Prefer existing learners, which are closer to becoming voters than a store without a replica. If a learner keeps
    // failing, try another store after 10, 20, 40, ... failed operators. The doubling eventually allows enough time for
    // a snapshot of any size.
    let try_other_stores = range.failed_attempts.is_multiple_of(LEARNER_ATTEMPTS)
        && (range.failed_attempts / LEARNER_ATTEMPTS).is_power_of_two();
    if !try_other_stores {
        add_learners(&mut target);
    }
    let holders: BTreeSet<_> = descriptor.replicas.iter().map(|replica| replica.store).collect();
    let wait_for_best = urgency > Urgency::QuorumAtRisk && range.failed_attempts == 0;
    while target.len() < capacity.config.voters {
        let Some(best) = capacity.candidate(descriptor.range, &target, &holders, wait_for_best) else { break };
        target.push(best);
    }
    if try_other_stores {
        add_learners(&mut target);
    }
    while target.len() > capacity.config.voters {
        target = without_least_diverse(&target, capacity);
    }
    // With too few stores, replace dead voters one for one, but add further voters only in pairs.
    if target.len().is_multiple_of(2) && target.len() > kept {
        target.pop();
    }
    let enough = target.len() >= voters.len().min(capacity.config.voters);
    let better = enough && target.len() % 2 == 1 && target != voters;
    better.then_some(target)
}

/// Returns `voters` with one voter moved to the store that increases diversity the most, or `None` if no move helps.
fn diversify(descriptor: &RangeDescriptor, voters: &[StoreId], capacity: &StoreCapacity<'_>) -> Option<Vec<StoreId>> {
    let holders: BTreeSet<_> = descriptor.replicas.iter().map(|replica| replica.store).collect();
    // Prefer an existing learner. Otherwise a slow move would restart on another store in every run.
    let learners =
        || holders.iter().filter(|store| !voters.contains(store) && capacity.state(**store) == StoreState::Up);
    let exchange = |use_learner: bool| {
        let exchanged = voters.iter().filter_map(|leaving| {
            let mut target: Vec<_> = voters.iter().copied().filter(|store| store != leaving).collect();
            let gain = |store: StoreId| Some((capacity.gain(&target, *leaving, store)?, store));
            let (gain, store) = if use_learner {
                learners().filter_map(|store| gain(*store)).max()?
            } else {
                // Diversification is not urgent, so wait for the best store (`true`).
                gain(capacity.candidate(descriptor.range, &target, &holders, true)?)?
            };
            target.push(store);
            Some((gain, target))
        });
        exchanged.max_by_key(|(gain, _)| *gain).map(|(_, target)| target)
    };
    exchange(true).or_else(|| exchange(false))
}

/// Returns `voters` minus the one that adds the least diversity. A voter on a store that is not `Up` is removed first.
fn without_least_diverse(voters: &[StoreId], capacity: &StoreCapacity<'_>) -> Vec<StoreId> {
    let score = |store: &StoreId| {
        (capacity.state(*store) == StoreState::Up, capacity.diversity(*store, voters), Reverse(*store))
    };
    let least = voters.iter().copied().min_by_key(|store| score(store));
    voters.iter().copied().filter(|store| Some(*store) != least).collect()
}
