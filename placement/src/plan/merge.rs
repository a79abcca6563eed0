//! Chooses the neighbours to merge, and brings their replicas to the same stores.
//!
//! Two ranges are merged if they are small together, and neither has been busy or split for `merge_delay`. A boundary
//! stays if it belongs to the system keyspace, separates two placement policies, or comes from a split that has not
//! expired (CockroachDB's sticky bit). The merged range is far below the size and the load at which a range is split,
//! and the delay starts again with every split, so splits and merges do not alternate.
//!
//! The driver finds most of its work by examining a range when that range changes. A pair can qualify merely because
//! time has passed, so a cursor sweeps the keyspace instead. The pairs that it finds are disjoint and proceed in
//! parallel: a run of n empty ranges becomes one in about log2(n) passes.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{ConfTarget, Key, StoreId, keys};

use super::replicas::{replaced, target};
use super::snapshots::{Budget, Priority};
use super::{Context, Obstacle, Plan, Scatter, Step};
use crate::history::{Aspect, History};
use crate::view::{Range, Slot, View};
use crate::{Reason, Settings};

/// The maximum number of pairs in progress. Merges and balancing share one limit on concurrent operators, and merges
/// may use half of it.
const PAIRS_MAX: usize = 128;
/// The number of ranges that one search examines.
const RANGES_EXAMINED: usize = 10_000;
/// The pause after a search that has found nothing.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// For how long after the start of a move its pair waits for the new replica to catch up and be reported.
const MOVE_WAIT_MAX: Duration = Duration::from_secs(60);

/// A range and its right neighbour, by their positions in the driver's [`View`].
pub(crate) type Pair = [Slot; 2];

/// The pairs that are on their way to a merge. A pair may need several operators, and stays reserved between them, so
/// that neither balancing nor another pair moves its replicas apart.
#[derive(Debug, Default)]
pub(crate) struct Merges {
    /// Each pair is listed under both of its ranges.
    reserved: BTreeMap<Slot, Pair>,
    /// When the last replica move of a reserved pair started, by its left range.
    moved_at: BTreeMap<Slot, Duration>,
    /// The start key of the range at which the next search begins, or `None` for the first range.
    cursor: Option<Key>,
    search_at: Duration,
}

impl Merges {
    pub(crate) fn is_empty(&self) -> bool {
        self.reserved.is_empty()
    }

    pub(crate) fn pairs(&self) -> Vec<Pair> {
        self.reserved.iter().filter(|(slot, pair)| **slot == pair[0]).map(|(_, pair)| *pair).collect()
    }

    pub(crate) fn reserve(&mut self, pair: Pair, view: &mut View) {
        for slot in pair {
            assert!(self.reserved.insert(slot, pair).is_none(), "{slot:?} is part of two merges");
            view.update(slot, |range| range.edit_details(|details| details.awaits_merge = true));
        }
    }

    /// Releases the pair to which `slot` belongs, if any.
    pub(crate) fn release(&mut self, slot: Slot, view: &mut View) {
        for slot in self.reserved.get(&slot).copied().into_iter().flatten() {
            self.reserved.remove(&slot);
            self.moved_at.remove(&slot);
            view.update(slot, |range| range.edit_details(|details| details.awaits_merge = false));
        }
    }

    pub(crate) fn record_move(&mut self, pair: Pair, now: Duration) {
        self.moved_at.insert(pair[0], now);
    }

    /// Releases a pair for which [`plan_merge`] has no operator, unless it may be waiting for its last move.
    ///
    /// Balancing is likely to undo the moves of a released pair. They therefore count as a failed merge, whose backoff
    /// keeps the two from alternating.
    pub(crate) fn wait_or_release(
        &mut self,
        pair: Pair,
        view: &mut View,
        history: &mut History,
        settings: &Settings,
        now: Duration,
    ) {
        let has_failed = pair.iter().any(|slot| history.is_backing_off(*slot, Aspect::Merge, now));
        if let Some(moved_at) = self.moved_at.get(&pair[0]).copied().filter(|_| !has_failed) {
            let [left, right] = pair.map(|slot| view.range(slot));
            if now - moved_at < MOVE_WAIT_MAX && should_merge(view, settings, now, left, right) {
                return;
            }
            history.record_outcome(pair[0], Aspect::Merge, false, now);
        }
        self.release(pair[0], view);
    }

    /// Continues the sweep, and returns new pairs for the caller to reserve. Skips the ranges that are being scattered.
    pub(crate) fn search(&mut self, cx: &Context<'_>, scatter: &Scatter) -> Vec<Pair> {
        let room = PAIRS_MAX - self.reserved.len() / 2;
        if !cx.settings.merge_ranges || cx.now < self.search_at || room == 0 {
            return Vec::new();
        }
        let (mut found, mut left, start) = (Vec::new(), None, self.cursor.take().unwrap_or(Key::MIN));
        for (examined, slot) in cx.view.ranges_from(&start).enumerate() {
            // `left` is the previous range, unless that is reserved or has just been paired.
            let pair = left.map(|left| [left, slot]).filter(|_| !self.reserved.contains_key(&slot));
            let pair = pair.filter(|pair| plan_merge(cx, scatter, *pair).is_some());
            left = Some(slot).filter(|slot| pair.is_none() && !self.reserved.contains_key(slot));
            found.extend(pair);
            if found.len() == room || examined == RANGES_EXAMINED {
                self.cursor = Some(cx.view.range(slot).descriptor.span.start.clone());
                break;
            }
        }
        if found.is_empty() {
            self.search_at = cx.now + SEARCH_INTERVAL;
        }
        found
    }
}

/// Plans the next operator of a pair: a replica move, or the merge itself. Returns `None` if the pair must not be
/// merged, or cannot be brought to the same stores, and an obstacle if a move has to wait for other snapshots.
pub(crate) fn plan_merge(cx: &Context<'_>, scatter: &Scatter, pair: Pair) -> Option<Result<Plan, Obstacle>> {
    let [left, right] = pair.map(|slot| cx.view.range(slot));
    let is_ready = |slot: Slot| !scatter.contains(slot) && is_ready(cx, slot);
    if !should_merge(cx.view, cx.settings, cx.now, left, right) || !pair.into_iter().all(is_ready) {
        return None;
    }
    let plan = |slot, step| Plan { slot, reason: Reason::Merge, steps: vec![step] };
    if left.descriptor.is_colocated_with(&right.descriptor) {
        // A replica that is behind would make the merge time out, with the right range frozen until then.
        let is_behind = |range: &Range| range.stores().any(|store| range.is_behind_on(store));
        let step = Step::Merge(right.descriptor.span.start.clone());
        return (!is_behind(left) && !is_behind(right)).then(|| Ok(plan(pair[0], step)));
    }
    // Each range with the neighbour whose stores it would move to. Try the smaller first, or the right one if equal.
    let mut movers = [(pair[1], left), (pair[0], right)];
    movers.sort_by_key(|(slot, _)| cx.view.range(*slot).size_bytes);
    let mut result = None;
    for (slot, partner) in movers {
        let range = cx.view.range(slot);
        for (from, to) in moves_towards(cx.view, range, partner) {
            // Check the limit on snapshots first: most pairs wait for it, and checking the policy costs far more.
            if !range.is_on(to) && !Budget::new(cx, range, Some(from), Priority::Balance).admits(to, &[]) {
                result = Some(Err(Obstacle::SnapshotBudget));
            } else if let Some(next) = after_move(cx.view, range, from, to) {
                return Some(Ok(plan(slot, Step::ChangeReplicas(next))));
            }
        }
        // Waiting until the smaller range may send its snapshot is cheaper than moving the larger one.
        if result.is_some() && range.size_bytes < partner.size_bytes {
            break;
        }
    }
    result
}

/// Returns whether the two ranges would be better off as one.
pub(crate) fn should_merge(view: &View, settings: &Settings, now: Duration, left: &Range, right: &Range) -> bool {
    let is_cold = |range: &Range| {
        range.quiet_since.is_some_and(|since| now - since >= settings.merge_delay)
            && range.requests() < settings.busy_requests()
            && !range.details().is_unmeasured
            && range.details().split.is_none()
    };
    let (span, boundary) = (&left.descriptor.span, &right.descriptor.span.start);
    settings.merge_ranges
        && left.size_bytes + right.size_bytes < settings.merge_bytes()
        && right.descriptor.split_expiry.has_passed(view.wall)
        && is_cold(left)
        && is_cold(right)
        && span.end == *boundary
        && keys::is_mergeable(boundary)
        && view.policies.boundary_in(&span.hull(&right.descriptor.span)).is_none()
}

/// Returns whether all replicas of the range can take part in a merge, and none is about to leave.
fn is_ready(cx: &Context<'_>, slot: Slot) -> bool {
    let range = cx.view.range(slot);
    let stays = |id: StoreId| {
        let store = cx.view.stores.get(id);
        cx.view.is_live(id) && !store.is_leaving() && store.health.problem.is_none()
    };
    cx.is_in_good_order(slot, range)
        && !cx.history.is_backing_off(slot, Aspect::Merge, cx.now)
        && !range.details().is_offline
        && range.stores().all(stays)
}

/// Returns the alternative moves `(from, to)` of one replica of `range` to a store of `partner`. Learners move only
/// once the voters match. There are none if the ranges have different numbers of voters or learners.
fn moves_towards(view: &View, range: &Range, partner: &Range) -> Vec<(StoreId, StoreId)> {
    let (voters, learners) = ((range.voters(), partner.voters()), (range.learners(), partner.learners()));
    if voters.0.len() != voters.1.len() || learners.0.len() != learners.1.len() {
        return Vec::new();
    }
    let (own, wanted) = if voters.0.iter().all(|store| voters.1.contains(store)) { learners } else { voters };
    let can_receive = |to: StoreId| {
        !own.contains(&to) && view.stores.get(to).is_balance_target() && (range.is_on(to) || view.has_room(range, to))
    };
    let leaving = own.iter().filter(|store| !wanted.contains(store));
    let moves = leaving.flat_map(|from| wanted.iter().map(move |to| (*from, *to)));
    moves.filter(|(_, to)| can_receive(*to)).collect()
}

/// Returns the replica set after a move from `from` to `to`, unless it fits the policy worse than the present one.
fn after_move(view: &View, range: &Range, from: StoreId, to: StoreId) -> Option<ConfTarget> {
    let (voters, learners, rules) = (range.voters(), range.learners(), view.rules(range));
    let fit = |voters: &[StoreId], learners: &[StoreId]| {
        let voters = view.locate(voters);
        (rules.fit(&voters), rules.non_voter_fit(&voters, &view.locate(learners)))
    };
    // A voter that moves to the store of a learner exchanges roles with it.
    let next_learners = if range.is_on(to) { replaced(&learners, to, from) } else { replaced(&learners, from, to) };
    let next_voters = replaced(&voters, from, to);
    // A lower fit is better.
    (fit(&next_voters, &next_learners) <= fit(&voters, &learners)).then(|| target(next_voters, next_learners))
}
