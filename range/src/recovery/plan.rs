//! The planner: a pure function from the surveys of all surviving stores to the ranges that recovery creates.
//!
//! Surviving replicas differ in age, so their spans may overlap or leave gaps. The planner therefore divides the
//! keyspace at every boundary that any survivor knows, and decides for each *segment* separately:
//!
//! ```text
//!  store 1   ├───────── r5, has missed two splits ─────────┤
//!  store 2   ├── r5 ──┤                 ├── r9, has quorum ┤
//!  plan      ├ from 2 ┼──── from 1 ─────┼──── unchanged ───┼── empty ──┤
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::log::LogPos;
use flotilla_storage::state::MergeState;
use flotilla_types::{
    ClusterId, Generation, Key, KeySpan, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind,
    SplitExpiry, StoreId, Timestamp,
};
use thiserror::Error;

use super::survey::{ReplicaSurvey, StoreSurvey};
use super::transactions::{AffectedTxn, affected};

/// [`Plan::base`] is a multiple of this, and exceeds every known number by at least half of it.
const BASE_STEP: u64 = Generation::RECOVERED_MIN.0;

/// What one surviving node knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeSurvey {
    /// The contents of its store.
    pub store: StoreSurvey,
    /// The stores that it knows as members.
    pub members: BTreeSet<StoreId>,
    /// The stores that it knows to have been removed.
    pub removed: BTreeSet<StoreId>,
    /// The stores that respond to it.
    pub reachable: BTreeSet<StoreId>,
    /// The [base](Plan::base) of the latest plan that it has staged, and the survivors in that plan.
    pub staged: Option<(u64, BTreeSet<StoreId>)>,
    /// Whether it has also applied that plan.
    pub applied: bool,
}

/// The changes that make every key available again. Equal surveys give equal plans.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The cluster for which the plan was made.
    pub cluster: ClusterId,
    /// A number above all range ids, replica ids, generations and terms in use. Those of the new ranges start here, so
    /// their descriptors supersede all cached ones and all addressing records. A later recovery has a higher base.
    pub base: u64,
    /// The stores that can never return, including those that were removed earlier.
    pub removed: BTreeSet<StoreId>,
    /// The stores that apply the plan.
    pub survivors: BTreeSet<StoreId>,
    /// The new ranges, in key order. No write outside their spans is lost.
    pub ranges: Vec<PlannedRange>,
}

/// A range that recovery creates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedRange {
    /// The range's id.
    pub range: RangeId,
    /// Its keys.
    pub span: KeySpan,
    /// Until when the placement driver keeps its start key as a boundary.
    pub split_expiry: SplitExpiry,
    /// The store of its only replica.
    pub store: StoreId,
    /// The replica on that store whose data it takes over. `None` if no copy has survived, so that it starts empty.
    pub source: Option<Source>,
}

/// The most recent surviving copy of a span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    /// The range to which the replica belongs.
    pub range: RangeId,
    /// The last log entry that is kept.
    pub last: LogPos,
    /// The copy has every write at or below this timestamp, as a version or as an intent. Zero if none is known.
    pub complete_until: Timestamp,
    /// Whether the copy may be corrupt. Such a copy is used only if there is no other.
    pub damaged: bool,
}

/// The reason why there is no plan.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PlanError {
    /// A store that is to be removed is running.
    #[error("node {} is running; only nodes that are lost for good can be removed by a recovery", .0.0)]
    Running(StoreId),
    /// A store that is to be removed is not known to any survivor.
    #[error("node {} is not in the cluster; check --remove", .0.0)]
    Unknown(StoreId),
    /// A member has not responded, and is not to be removed.
    #[error("node {} is unreachable; start it, or add it to --remove if it is lost for good", .0.0)]
    Unreachable(StoreId),
    /// A survivor has not applied an earlier plan.
    #[error("node {} has not applied the previous plan; run `flotilla recover apply` with that plan again", .0.0)]
    Unfinished(StoreId),
    /// A replica would have to be destroyed although its range has a quorum and may depend on it.
    #[error("the replica of {} on node {} is still catching up with a split or a merge; retry shortly", .0, .1.0)]
    CatchingUp(RangeId, StoreId),
    /// Nothing needs to be recovered.
    #[error("every range still has a quorum; to replace lost nodes without any loss, use `flotilla node decommission`")]
    QuorumExists,
}

type Surveys = BTreeMap<StoreId, NodeSurvey>;

/// A surviving replica, with its store.
type Survivor<'a> = (StoreId, &'a ReplicaSurvey);

/// The keys between two adjacent boundaries, and their surviving copies.
struct Segment<'a> {
    span: KeySpan,
    copies: Vec<Survivor<'a>>,
}

/// Plans the recovery from the loss of the stores in `remove`, and lists the transactions that it affects.
///
/// # Errors
/// See [`PlanError`].
///
/// # Panics
/// Panics if `surveys` is empty.
pub fn plan(
    cluster: ClusterId,
    remove: &BTreeSet<StoreId>,
    surveys: &BTreeMap<StoreId, NodeSurvey>,
) -> Result<(Plan, Vec<AffectedTxn>), PlanError> {
    let removed = surveys.values().flat_map(|node| &node.removed).chain(remove).copied().collect();
    check_nodes(&removed, surveys)?;
    check_previous_plan(surveys)?;
    let highest = surveys.values().map(|node| node.store.highest_number).max().expect("a store has survived");
    let base = (highest + BASE_STEP / 2).next_multiple_of(BASE_STEP);
    let mut plan = Plan { cluster, base, removed, survivors: surveys.keys().copied().collect(), ranges: Vec::new() };

    let (healthy, segments) = (ranges_with_quorum(surveys), segments(surveys));
    let current = |replica: &ReplicaSurvey| healthy.get(&replica.descriptor.range);
    for segment in &segments {
        let latest = segment.copies.iter().map(|(_, replica)| *replica).max_by_key(|copy| copy.descriptor.generation);
        let owner = latest.and_then(current);
        if !owner.is_some_and(|owner| owner.span.covers(&segment.span)) {
            plan.add_range(segment);
        }
    }
    if plan.ranges.is_empty() {
        return Err(PlanError::QuorumExists);
    }
    for (store, replica) in replicas(surveys).filter(|(_, replica)| plan.affects(replica)) {
        let is_member = current(replica).is_some_and(|range| range.replica(replica.replica).is_some());
        if is_member && surveys[&store].store.is_usable(replica.descriptor.range, replica.replica) {
            return Err(PlanError::CatchingUp(replica.descriptor.range, store));
        }
    }
    let fragments = segments.iter().flat_map(|segment| {
        let stored = segment.best().into_iter().flat_map(|(_, replica)| &replica.transactions);
        stored.filter(move |fragment| fragment.is_stored_in(&segment.span))
    });
    let transactions = affected(fragments, |span| plan.overlaps(span));
    Ok((plan, transactions))
}

fn replicas(surveys: &Surveys) -> impl Iterator<Item = Survivor<'_>> {
    surveys.iter().flat_map(|(store, node)| node.store.replicas.iter().map(move |replica| (*store, replica)))
}

/// Checks that every store that a survivor knows of has either responded or is removed, and not both.
fn check_nodes(removed: &BTreeSet<StoreId>, surveys: &Surveys) -> Result<(), PlanError> {
    let mut running = surveys.keys().chain(surveys.values().flat_map(|node| &node.reachable));
    if let Some(store) = running.find(|store| removed.contains(store)) {
        return Err(PlanError::Running(*store));
    }
    let descriptors = replicas(surveys).flat_map(|(_, replica)| replica.unapplied.iter().chain([&replica.descriptor]));
    let mut known: BTreeSet<_> = descriptors.flat_map(|range| &range.replicas).map(|replica| replica.store).collect();
    known.extend(surveys.values().flat_map(|node| node.members.union(&node.removed)));
    if let Some(store) = removed.difference(&known).next() {
        return Err(PlanError::Unknown(*store));
    }
    let missing = known.difference(removed).find(|store| !surveys.contains_key(store));
    missing.map_or(Ok(()), |store| Err(PlanError::Unreachable(*store)))
}

/// Checks that no store still has replicas that an earlier plan replaces. Their age could not be compared with that of
/// the ranges that the earlier plan created.
fn check_previous_plan(surveys: &Surveys) -> Result<(), PlanError> {
    let Some(latest) = surveys.values().filter_map(|node| node.staged.as_ref()).max() else { return Ok(()) };
    let is_behind = |node: &NodeSurvey| !node.applied || node.staged.as_ref() != Some(latest);
    let behind = latest.1.iter().find(|store| surveys.get(store).is_some_and(is_behind));
    behind.map_or(Ok(()), |store| Err(PlanError::Unfinished(*store)))
}

/// Returns the newest applied descriptor of each range that has a surviving quorum and a possible leader.
///
/// Such a range has lost nothing. Every committed entry, including the next membership change, is in the log of a
/// quorum and therefore of a survivor.
///
/// A frozen range counts only if the left range has a quorum and is still in that attempt. Nothing else would ever
/// unfreeze it, and it may be the remains of a merge that has committed.
fn ranges_with_quorum(surveys: &Surveys) -> BTreeMap<RangeId, &RangeDescriptor> {
    let mut by_range: BTreeMap<RangeId, Vec<&ReplicaSurvey>> = BTreeMap::new();
    for (_, replica) in replicas(surveys) {
        by_range.entry(replica.descriptor.range).or_default().push(replica);
    }
    let healthy = by_range.iter().filter_map(|(&range, replicas)| {
        let can_vote = |voter: &ReplicaDescriptor| {
            surveys.get(&voter.store).is_some_and(|node| node.store.is_usable(range, voter.replica))
        };
        let newest = replicas.iter().map(|replica| &replica.descriptor).max_by_key(|range| range.generation)?;
        let unapplied = replicas.iter().flat_map(|replica| &replica.unapplied);
        let mut configurations = unapplied.filter(|next| next.generation > newest.generation).chain([newest]);
        // An uninitialized replica can vote, but it cannot lead.
        let mut initialized = replicas.iter().filter_map(|replica| newest.replica(replica.replica));
        let has_candidate = initialized.any(|replica| replica.kind != ReplicaKind::Learner && can_vote(replica));
        (has_candidate && configurations.all(|range| range.is_quorum(can_vote))).then_some((range, newest))
    });
    let mut healthy: BTreeMap<_, _> = healthy.collect();
    let merges = |range: RangeId, newest: &RangeDescriptor| -> Vec<&MergeState> {
        let current = by_range[&range].iter().filter(|replica| replica.descriptor.generation == newest.generation);
        current.filter_map(|replica| replica.merge.as_ref()).collect()
    };
    let (mut attempts, mut frozen) = (BTreeSet::new(), Vec::new());
    for (&range, newest) in &healthy {
        for merge in merges(range, newest) {
            match *merge {
                MergeState::Preparing { attempt, .. } | MergeState::Aborted { attempt, .. } => {
                    attempts.insert((range, attempt));
                }
                MergeState::Frozen { attempt, left } => frozen.push((range, (left, attempt))),
            }
        }
    }
    for (range, _) in frozen.iter().filter(|(_, attempt)| !attempts.contains(attempt)) {
        healthy.remove(range);
    }
    healthy
}

/// Divides the keyspace at all known boundaries, and finds the copies of each part.
///
/// The boundaries include those of the surviving addressing records. Each outdated record is therefore overwritten by
/// the new range that ends at the same key, and none has to be deleted.
fn segments(surveys: &Surveys) -> Vec<Segment<'_>> {
    let known = surveys.values().flat_map(|node| &node.store.boundaries).cloned();
    let boundaries: BTreeSet<Key> = known.chain(flotilla_types::keys::INITIAL_BOUNDARIES).collect();
    let spans = boundaries.iter().cloned().zip(boundaries.iter().skip(1).cloned());
    let mut segments: Vec<_> =
        spans.map(|(start, end)| Segment { span: KeySpan { start, end }, copies: Vec::new() }).collect();
    for survivor in replicas(surveys) {
        let span = &survivor.1.descriptor.span;
        let first = segments.partition_point(|segment| segment.span.start < span.start);
        for segment in segments[first..].iter_mut().take_while(|segment| segment.span.end <= span.end) {
            segment.copies.push(survivor);
        }
    }
    segments
}

impl<'a> Segment<'a> {
    /// Returns the most recent copy. A damaged one is chosen only if there is no other.
    ///
    /// Splits and merges both increase the generation of a key's owner. Of two ranges that have held the key, the one
    /// with the later generation therefore took it over later, with all writes of the other. Within a range, Raft's
    /// election restriction applies: the log with the later last entry has every committed entry that the other has.
    fn best(&self) -> Option<Survivor<'a>> {
        let copies = self.copies.iter().copied();
        let (_, latest) = copies.clone().max_by_key(|(_, copy)| (!copy.damaged, copy.descriptor.generation))?;
        copies
            .filter(|(_, copy)| copy.descriptor.range == latest.descriptor.range)
            .max_by_key(|(store, copy)| (!copy.damaged, copy.last.term, copy.last.index, copy.closed, Reverse(*store)))
    }
}

impl Plan {
    /// Returns whether the plan replaces a replica's keys, or those that it takes over if its merge commits.
    fn affects(&self, replica: &ReplicaSurvey) -> bool {
        let needs_right =
            matches!(&replica.merge, Some(MergeState::Preparing { right, .. }) if self.overlaps(&right.span));
        needs_right || self.overlaps(&replica.descriptor.span)
    }

    fn add_range(&mut self, segment: &Segment<'_>) {
        let (span, best) = (&segment.span, segment.best());
        // A new id keeps the range's messages from destroying an old replica on a store that has yet to apply the plan.
        // Meta1 and the system range keep their ids, which are hard-coded.
        let range = match &span.start {
            start if *start == Key::MIN => RangeId::META1,
            start if *start == flotilla_types::keys::SYSTEM => RangeId::SYSTEM,
            _ => self.next_range_id(),
        };
        let any = self.survivors.iter().nth(self.ranges.len() % self.survivors.len());
        let store = best.map(|(store, _)| store).or(any.copied()).expect("a store has survived");
        let source = best.map(|(_, replica)| Source {
            range: replica.descriptor.range,
            last: replica.last,
            complete_until: if replica.damaged { Timestamp::ZERO } else { replica.closed },
            damaged: replica.damaged,
        });
        let same_start = best.map(|(_, replica)| &replica.descriptor).filter(|copy| copy.span.start == span.start);
        let split_expiry = same_start.map_or(SplitExpiry::NONE, |copy| copy.split_expiry);
        self.ranges.push(PlannedRange { range, span: span.clone(), split_expiry, store, source });
    }

    /// Returns a range id above all that the plan uses.
    #[must_use]
    pub fn next_range_id(&self) -> RangeId {
        RangeId(self.base + self.ranges.len() as u64)
    }

    /// Returns the new ranges that overlap `span`.
    pub fn ranges_in(&self, span: &KeySpan) -> impl Iterator<Item = &PlannedRange> {
        let first = self.ranges.partition_point(|range| range.span.end <= span.start);
        self.ranges[first..].iter().take_while(move |range| range.span.start < span.end)
    }

    /// Returns whether a write to a key in `span` may be lost.
    #[must_use]
    pub fn overlaps(&self, span: &KeySpan) -> bool {
        self.ranges_in(span).next().is_some()
    }

    /// Returns the descriptor with which one of the new ranges starts.
    #[must_use]
    pub fn descriptor(&self, range: &PlannedRange) -> RangeDescriptor {
        let voter = ReplicaDescriptor { replica: ReplicaId(self.base), store: range.store, kind: ReplicaKind::Voter };
        RangeDescriptor {
            range: range.range,
            span: range.span.clone(),
            generation: Generation(self.base),
            replicas: [voter].into_iter().collect(),
            next_replica: voter.replica.next(),
            split_expiry: range.split_expiry,
        }
    }
}
