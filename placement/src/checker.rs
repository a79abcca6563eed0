//! The checker: looks at every range and says what it needs most.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use flotilla_types::{
    ConfTarget, Generation, Locality, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaKind, StoreId,
};

/// How often a range's operator may be given up before its new replica is looked for elsewhere. An operator ends after a minute, and the
/// snapshot of a large range may take ten and more.
const LEARNER_TRIES: u32 = 10;

/// What a store is good for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreState {
    /// Takes replicas.
    Up,
    /// Not heard of for a moment: keeps its replicas, gets none.
    Suspect,
    /// Its disk is nearly full: keeps its replicas, gets none. It refuses snapshots, so a learner there stays one.
    Full,
    /// Not heard of for so long that its replicas are replaced.
    Dead,
}

/// A store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreView {
    /// Its id.
    pub store: StoreId,
    /// Where it stands.
    pub locality: Locality,
    /// What it is good for.
    pub state: StoreState,
}

/// A range, as its leader reported it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeView {
    /// Its descriptor.
    pub descriptor: RangeDescriptor,
    /// An operator for it is under way: nothing is decided until that is confirmed or has timed out.
    pub pending: Option<ConfTarget>,
    /// How often in a row its operators were given up.
    pub failed_attempts: u32,
}

/// The cluster, at one time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterView {
    /// All stores that ever joined and have not left for good.
    pub stores: Vec<StoreView>,
    /// All ranges.
    pub ranges: Vec<RangeView>,
}

/// What the checker aims at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckerConfig {
    /// Voters per range. Odd: an even number tolerates no more failures than one less.
    pub voters: usize,
    /// Replicas that may be under way to one store at a time: each is a snapshot.
    pub incoming_max: usize,
    /// Breaks ties, so that not every range chooses the same store.
    pub seed: u64,
}

impl Default for CheckerConfig {
    fn default() -> Self {
        Self { voters: 3, incoming_max: 2, seed: 0 }
    }
}

/// Why an operator is wanted; the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A membership change is half done.
    FinishJoint,
    /// One more failure takes the range's quorum.
    QuorumAtRisk,
    /// A replica is on a dead store, or out of order.
    Replace,
    /// Voters are missing.
    Add,
    /// There are more voters than wanted.
    Remove,
    /// A learner is left on a dead store: whoever wanted it gone ended before that was done.
    RemoveDeadLearner,
    /// Its voters could stand further apart: where one was replaced while a whole domain was away, for example.
    Diversify,
}

/// What should become of a range. The range itself goes there step by step, moving its leader off a replica before
/// removing it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// Which range.
    pub range: RangeId,
    /// The generation that the decision rests on.
    pub generation: Generation,
    /// Why.
    pub urgency: Urgency,
    /// Where to go.
    pub target: ConfTarget,
}

/// What every range needs most, as far as the budgets allow; most urgent first. Ranges whose operators were given up leave the budgets to
/// others that keep their replicas safe.
#[must_use]
pub fn check(view: &ClusterView, config: &CheckerConfig) -> Vec<Operator> {
    let mut room = StoreCapacity::new(view, config);
    let wanted = view.ranges.iter().filter(|range| range.pending.is_none());
    // Very many ranges lie on the same stores.
    let mut crowded = BTreeMap::new();
    let wanted = wanted.filter_map(|range| {
        let descriptor = &range.descriptor;
        let mut is_crowded = || {
            let voters: BTreeSet<_> = descriptor.voters_incoming().map(|replica| replica.store).collect();
            *crowded.entry(voters).or_insert_with_key(|voters| room.is_crowded(voters))
        };
        let need = need(descriptor, &room).or_else(|| is_crowded().then_some(Urgency::Diversify));
        Some((need?, range))
    });
    let mut wanted: Vec<_> = wanted.collect();
    wanted.sort_by_key(|(urgency, range)| {
        (*urgency >= Urgency::Remove, range.failed_attempts, *urgency, range.descriptor.range)
    });
    wanted.into_iter().filter_map(|(urgency, range)| operator(range, urgency, &mut room)).collect()
}

/// The stores, and how much they can still take.
struct StoreCapacity<'a> {
    stores: BTreeMap<StoreId, &'a StoreView>,
    replicas: BTreeMap<StoreId, usize>,
    incoming: BTreeMap<StoreId, usize>,
    config: &'a CheckerConfig,
    nowhere: Locality,
}

impl<'a> StoreCapacity<'a> {
    fn new(view: &'a ClusterView, config: &'a CheckerConfig) -> Self {
        let stores = view.stores.iter().map(|store| (store.store, store)).collect();
        let mut room =
            Self { stores, replicas: BTreeMap::new(), incoming: BTreeMap::new(), config, nowhere: Locality::default() };
        for range in &view.ranges {
            let held: BTreeSet<_> = range.descriptor.replicas.iter().map(|replica| replica.store).collect();
            held.iter().for_each(|store| *room.replicas.entry(*store).or_default() += 1);
            if range.pending.is_some() || need(&range.descriptor, &room).is_some() {
                // A learner waits for its snapshot, or for what follows.
                let learners = range.descriptor.replicas.iter().filter(|replica| replica.kind == ReplicaKind::Learner);
                learners.for_each(|learner| *room.incoming.entry(learner.store).or_default() += 1);
            }
            let coming = range.pending.iter().flat_map(|target| &target.voters).filter(|store| !held.contains(store));
            coming.for_each(|store| room.take(*store));
        }
        room
    }

    /// Counts a replica that is under way.
    fn take(&mut self, store: StoreId) {
        *self.replicas.entry(store).or_default() += 1;
        *self.incoming.entry(store).or_default() += 1;
    }

    /// A store that nobody knows is as good as dead.
    fn state(&self, store: StoreId) -> StoreState {
        self.stores.get(&store).map_or(StoreState::Dead, |store| store.state)
    }

    fn lives(&self, store: StoreId) -> bool {
        self.state(store) != StoreState::Dead
    }

    fn locality(&self, store: StoreId) -> &Locality {
        self.stores.get(&store).map_or(&self.nowhere, |store| &store.locality)
    }

    /// The domain in which a store differs from the others, summed: larger domains count more.
    fn diversity(&self, store: StoreId, others: &[StoreId]) -> usize {
        let here = self.locality(store);
        others.iter().filter(|other| **other != store).map(|other| here.diversity(self.locality(*other))).sum()
    }

    /// Whether some other store would be a better place for one of a range's voters, which all live and are heard of.
    fn is_crowded(&self, voters: &BTreeSet<StoreId>) -> bool {
        let free =
            || self.stores.values().filter(|store| store.state == StoreState::Up && !voters.contains(&store.store));
        voters.iter().all(|store| matches!(self.state(*store), StoreState::Up | StoreState::Full))
            && voters.iter().any(|leaving| {
                let others: Vec<_> = voters.iter().copied().filter(|store| store != leaving).collect();
                free().any(|store| self.gain(&others, *leaving, store.store).is_some())
            })
    }

    /// How much further a store stands from the others than the one in whose place it would come.
    fn gain(&self, others: &[StoreId], leaving: StoreId, coming: StoreId) -> Option<usize> {
        let gain = self.diversity(coming, others).checked_sub(self.diversity(leaving, others));
        gain.filter(|gain| *gain > 0)
    }

    /// The best store that holds nothing of the range yet. One that stands far from the others is waited for, if there is time.
    fn candidate(
        &self,
        range: RangeId,
        beside: &[StoreId],
        holders: &BTreeSet<StoreId>,
        waits: bool,
    ) -> Option<StoreId> {
        let fresh = |store: StoreId| !holders.contains(&store) && !beside.contains(&store);
        let up = || self.stores.values().filter(|store| store.state == StoreState::Up && fresh(store.store));
        let best = up().map(|store| self.diversity(store.store, beside)).max()?;
        let free = up().filter(|store| {
            let has_room = self.incoming.get(&store.store).is_none_or(|incoming| *incoming < self.config.incoming_max);
            has_room && (!waits || self.diversity(store.store, beside) == best)
        });
        let rank = |store: &&&StoreView| {
            let store = store.store;
            let held = self.replicas.get(&store).copied().unwrap_or(0);
            (Reverse(self.diversity(store, beside)), held, self.luck(range, store), store)
        };
        free.min_by_key(rank).map(|store| store.store)
    }

    fn luck(&self, range: RangeId, store: StoreId) -> u64 {
        // Fixed keys: the same on every node and in every run.
        let mut hasher = DefaultHasher::new();
        (self.config.seed, range, store).hash(&mut hasher);
        hasher.finish()
    }
}

/// What a range needs most, if anything can be done for it.
fn need(descriptor: &RangeDescriptor, room: &StoreCapacity<'_>) -> Option<Urgency> {
    // Without a quorum no membership change commits: a person must decide, or the stores come back.
    if !descriptor.is_quorum(|replica| room.lives(replica.store)) {
        return None;
    }
    if descriptor.is_joint() {
        return Some(Urgency::FinishJoint);
    }
    let voters: Vec<_> = descriptor.voters_incoming().collect();
    let lost = voters.iter().filter(|replica| !room.lives(replica.store)).count();
    if lost > 0 {
        let survives = (voters.len() - lost - 1) * 2 > voters.len();
        return Some(if survives { Urgency::Replace } else { Urgency::QuorumAtRisk });
    }
    if voters.len() == 2 && room.config.voters > 2 {
        return Some(Urgency::QuorumAtRisk);
    }
    match voters.len() {
        few if few < room.config.voters => Some(Urgency::Add),
        many if many > room.config.voters => Some(Urgency::Remove),
        _ => descriptor.replicas.iter().any(|replica| !room.lives(replica.store)).then_some(Urgency::RemoveDeadLearner),
    }
}

/// The operator for a need, if there is a store for it.
fn operator(range: &RangeView, urgency: Urgency, room: &mut StoreCapacity<'_>) -> Option<Operator> {
    let descriptor = &range.descriptor;
    let voters: Vec<StoreId> = descriptor.voters_incoming().map(|replica| replica.store).collect();
    let target = match urgency {
        Urgency::FinishJoint | Urgency::RemoveDeadLearner => voters.clone(),
        Urgency::Remove => without_the_least_diverse(&voters, room),
        Urgency::QuorumAtRisk | Urgency::Replace | Urgency::Add => filled_up(range, &voters, urgency, room)?,
        Urgency::Diversify => spread(descriptor, &voters, room)?,
    };
    let held: BTreeSet<_> = descriptor.replicas.iter().map(|replica| replica.store).collect();
    target.iter().filter(|store| !held.contains(store)).for_each(|store| room.take(*store));
    let target = ConfTarget { voters: target.into_iter().collect(), learners: Default::default() };
    Some(Operator { range: descriptor.range, generation: descriptor.generation, urgency, target })
}

/// The voters that stay, and new ones up to the number wanted. `None` if that would not be better than now: never fewer
/// voters than before or than wanted, and never an even number of them.
fn filled_up(
    range: &RangeView,
    voters: &[StoreId],
    urgency: Urgency,
    room: &StoreCapacity<'_>,
) -> Option<Vec<StoreId>> {
    let descriptor = &range.descriptor;
    let mut target: Vec<_> = voters.iter().copied().filter(|store| room.lives(*store)).collect();
    let kept = target.len();
    let learners = descriptor.replicas.iter().filter(|replica| !replica.kind.votes_incoming());
    let learners =
        learners.map(|replica: &ReplicaDescriptor| replica.store).filter(|store| room.state(*store) == StoreState::Up);
    let add_learners = |target: &mut Vec<StoreId>| {
        let missing = room.config.voters.saturating_sub(target.len());
        target.extend(learners.clone().take(missing));
    };
    // A learner that is there already is nearer to being a voter than a store that holds nothing. But if that comes to nothing, the others
    // have their turn: for as long as all before them, so that any range's snapshot gets the time that it takes.
    let is_others_turn = range.failed_attempts.is_multiple_of(LEARNER_TRIES)
        && (range.failed_attempts / LEARNER_TRIES).is_power_of_two();
    if !is_others_turn {
        add_learners(&mut target);
    }
    let holders: BTreeSet<_> = descriptor.replicas.iter().map(|replica| replica.store).collect();
    let waits = urgency > Urgency::QuorumAtRisk && range.failed_attempts == 0;
    while target.len() < room.config.voters {
        let Some(best) = room.candidate(descriptor.range, &target, &holders, waits) else { break };
        target.push(best);
    }
    if is_others_turn {
        add_learners(&mut target);
    }
    while target.len() > room.config.voters {
        target = without_the_least_diverse(&target, room);
    }
    // Short of stores: replace one for one what must go, and add only in pairs.
    if target.len().is_multiple_of(2) && target.len() > kept {
        target.pop();
    }
    let enough = target.len() >= voters.len().min(room.config.voters);
    let better = enough && target.len() % 2 == 1 && target != voters;
    better.then_some(target)
}

/// The voters with one of them exchanged for a store that stands further from the others.
fn spread(descriptor: &RangeDescriptor, voters: &[StoreId], room: &StoreCapacity<'_>) -> Option<Vec<StoreId>> {
    let holders: BTreeSet<_> = descriptor.replicas.iter().map(|replica| replica.store).collect();
    // One that is on its way already comes first, or it would be begun again and again.
    let learners = || holders.iter().filter(|store| !voters.contains(store) && room.state(**store) == StoreState::Up);
    let exchange = |by_learner: bool| {
        let exchanged = voters.iter().filter_map(|leaving| {
            let mut target: Vec<_> = voters.iter().copied().filter(|store| store != leaving).collect();
            let gain = |store: StoreId| Some((room.gain(&target, *leaving, store)?, store));
            let (gain, store) = if by_learner {
                learners().filter_map(|store| gain(*store)).max()?
            } else {
                gain(room.candidate(descriptor.range, &target, &holders, true)?)?
            };
            target.push(store);
            Some((gain, target))
        });
        exchanged.max_by_key(|(gain, _)| *gain).map(|(_, target)| target)
    };
    exchange(true).or_else(|| exchange(false))
}

fn without_the_least_diverse(voters: &[StoreId], room: &StoreCapacity<'_>) -> Vec<StoreId> {
    let worth =
        |store: &StoreId| (room.state(*store) == StoreState::Up, room.diversity(*store, voters), Reverse(*store));
    let least = voters.iter().copied().min_by_key(|store| worth(store));
    voters.iter().copied().filter(|store| Some(*store) != least).collect()
}
