//! Decides where the leader of a range may be, and moves it if it is anywhere else.

use flotilla_types::{RangeId, ReplicaKind, StoreId};

use super::snapshots::can_take_over;
use super::{Context, Obstacle, follow};
use crate::view::{Range, Slot, Store, View};
use crate::{LeaderPolicy, Reason, StoreState};

/// Balancing may increase a leader's cost by this factor. It is small enough never to admit a less preferred pin.
const COST_SLACK: f64 = 1.1;

/// Returns how much the range's policy dislikes a leader on `store`: the position of its locality among the pins, or
/// its distance from the gateways.
fn cost(view: &View, range: &Range, store: StoreId) -> f64 {
    match &view.rules(range).policy.leaders {
        LeaderPolicy::Spread => 0.0,
        LeaderPolicy::Pinned(pins) => {
            let locality = &view.stores.get(store).location.locality;
            pins.iter().take_while(|pin| !locality.matches(pin)).count() as f64
        }
        LeaderPolicy::FollowLoad => follow::cost(view, range, store),
    }
}

/// Returns whether the range's leader follows its load, and is on the gateway that sends most of it.
pub(crate) fn has_followed_load(view: &View, range: &Range) -> bool {
    view.rules(range).policy.leaders == LeaderPolicy::FollowLoad
        && range
            .main_gateway()
            .is_some_and(|gateway| range.leader == Some(gateway) && !view.stores.get(gateway).is_short_of_cpu)
}

/// Returns whether the range's replica on `store` is a voter that could take over at once.
fn is_ready(range: &Range, store: StoreId) -> bool {
    range.descriptor.on_store(store).is_some_and(|replica| replica.kind == ReplicaKind::Voter)
        && !range.details().lagging.contains(&store)
        && !range.is_unhealthy_on(store)
}

fn is_suitable(view: &View, range: &Range, store: &Store) -> bool {
    store.is_balance_target() && view.rules(range).policy.admits(&store.location.locality)
}

/// Returns whether balancing may make `to` the leader of the range, once it has a voter that is ready.
pub(crate) fn may_move_leader(view: &View, range: &Range, to: StoreId) -> bool {
    let Some(leader) = range.leader else { return false };
    // The driver runs on the leader of the system range, and would have to rebuild its view on the new one.
    range.descriptor.range != RangeId::SYSTEM
        && leader != to
        && (is_ready(range, to) || !range.is_on(to))
        && is_suitable(view, range, view.stores.get(to))
        && cost(view, range, to) <= cost(view, range, leader) * COST_SLACK
}

/// Returns whether a scatter may choose `to` as the range's leader. The range may be too new to have reported its
/// leader or to have caught up on all replicas, so neither is considered.
pub(super) fn may_scatter_leader(view: &View, range: &Range, to: StoreId) -> bool {
    let least_cost = range.voters().iter().map(|voter| cost(view, range, *voter)).fold(f64::INFINITY, f64::min);
    range.descriptor.range != RangeId::SYSTEM
        && !range.is_unhealthy_on(to)
        && is_suitable(view, range, view.stores.get(to))
        && cost(view, range, to) <= least_cost * COST_SLACK
}

/// Returns whether the range's leaders are pinned, and its leader is in none of the pinned localities.
pub(super) fn violates_pins(view: &View, range: &Range) -> bool {
    let pins = view.rules(range).pins();
    !pins.is_empty() && view.live_leader(range).is_some_and(|leader| cost(view, range, leader) >= pins.len() as f64)
}

/// Returns whether the leader must leave its store, wherever it goes.
fn must_leave(view: &View, range: &Range, leader: StoreId) -> bool {
    let store = view.stores.get(leader);
    matches!(store.state, StoreState::Slow | StoreState::Draining | StoreState::Decommissioning)
        || !view.rules(range).policy.admits(&store.location.locality)
}

/// Returns the voters that suit the range's policy clearly better than its leader.
fn better_voters(view: &View, range: &Range, leader: StoreId) -> impl Iterator<Item = StoreId> {
    let follows_load = view.rules(range).policy.leaders == LeaderPolicy::FollowLoad;
    let limit = cost(view, range, leader) * if follows_load { follow::required_gain(view, range) } else { 1.0 };
    let voters = range.voters().into_iter();
    voters.filter(move |store| cost(view, range, *store) < limit && is_suitable(view, range, view.stores.get(*store)))
}

/// Returns the operator that the range's leader or its successor list needs, if any.
pub(super) fn need(view: &View, range: &Range) -> Option<Reason> {
    let leader = view.live_leader(range)?;
    if must_leave(view, range, leader) {
        return Some(Reason::MisplacedLeader);
    }
    match view.rules(range).policy.leaders {
        LeaderPolicy::Spread => None,
        LeaderPolicy::FollowLoad => better_voters(view, range, leader).next().map(|_| Reason::FollowLoad),
        LeaderPolicy::Pinned(_) if better_voters(view, range, leader).next().is_some() => Some(Reason::MisplacedLeader),
        LeaderPolicy::Pinned(_) => {
            let successors = range.descriptor.election_order(&range.successors);
            let costs = successors.iter().filter(|store| **store != leader).map(|store| cost(view, range, *store));
            (!costs.is_sorted()).then_some(Reason::Succession)
        }
    }
}

/// Chooses the new leader of a range whose leader is misplaced or far from its load.
pub(super) fn relocate(cx: &Context<'_>, slot: Slot, reason: Reason) -> Result<StoreId, Obstacle> {
    let (view, range) = (cx.view, cx.view.range(slot));
    let leader = view.live_leader(range).ok_or(Obstacle::NoLeaderCandidate)?;
    if reason == Reason::FollowLoad && cx.history.has_just_followed_load(slot, cx.now) {
        return Err(Obstacle::Backoff);
    }
    let mut candidates = if must_leave(view, range, leader) {
        // A store that is about to stop accepts any store that is not, even one that has only just restarted.
        let is_stopping = |store: &Store| matches!(store.state, StoreState::Draining | StoreState::Decommissioning);
        let accepts_any = is_stopping(view.stores.get(leader));
        let is_acceptable = |store: &Store| {
            is_suitable(view, range, store) || (accepts_any && store.state.is_live() && !is_stopping(store))
        };
        range.voters().into_iter().filter(|store| is_acceptable(view.stores.get(*store))).collect()
    } else {
        better_voters(view, range, leader).collect::<Vec<_>>()
    };
    candidates.retain(|store| *store != leader && is_ready(range, *store));
    if candidates.is_empty() {
        return Err(Obstacle::NoLeaderCandidate);
    }
    candidates.retain(|store| can_take_over(cx, range, *store));
    let rank = |candidate: &StoreId| {
        let store = view.stores.get(*candidate);
        let neighbours = view.stores.iter().filter(|other| other.location.datacenter == store.location.datacenter);
        let in_datacenter = leaders_per_weight(view, neighbours.filter(|other| other.is_balance_target()));
        let on_store = leaders_per_weight(view, [store].into_iter());
        // Positive floats are ordered like their bits.
        let figures = [cost(view, range, store.id), in_datacenter, on_store].map(f64::to_bits);
        (!is_suitable(view, range, store), figures, cx.tiebreak(slot, store.id))
    };
    candidates.into_iter().min_by_key(rank).ok_or(Obstacle::SnapshotBudget)
}

/// Returns the leaders per unit of weight that the stores would have together with one more leader.
fn leaders_per_weight<'a>(view: &View, stores: impl Iterator<Item = &'a Store>) -> f64 {
    let (leaders, weight) = stores.fold((1.0, 0.0), |(leaders, weight), store| {
        (leaders + view.tallies.get(store.id).leaders(None), weight + store.leader_weight())
    });
    leaders / weight
}

/// Returns a successor list that names all voters in the order of the policy's pins. Among equals, the stores in
/// `first` come first, in that order, and the others keep theirs.
pub(crate) fn successors_with(view: &View, range: &Range, first: &[StoreId]) -> Vec<StoreId> {
    let is_pinned = !view.rules(range).pins().is_empty();
    let mut order = range.descriptor.election_order(&range.successors).to_vec();
    let position = |store: &StoreId| first.iter().position(|first| first == store).unwrap_or(first.len());
    order.sort_by_key(|store| (if is_pinned { cost(view, range, *store) as u64 } else { 0 }, position(store)));
    order
}
