//! Decides whether to split a range at the keys that its leader advises, or at a boundary between policies.

use flotilla_types::{Key, SplitAdvice};

use super::leader::may_move_leader;
use super::{Context, Obstacle, Step};
use crate::Reason;
use crate::view::Range;

/// Moving load helps if the receiver ends up with less than this fraction of what the busy store has now.
const USEFUL_MOVE: f64 = 0.9;

pub(super) fn steps(cx: &Context<'_>, range: &Range, reason: Reason) -> Result<Vec<Step>, Obstacle> {
    let span = &range.descriptor.span;
    let keys: &[Key] = match (reason, &range.details().split) {
        (Reason::SplitAtPolicy, _) => cx.view.policies.boundary_in(span).map_or(&[], std::slice::from_ref),
        (_, Some(SplitAdvice::Size(keys))) => keys,
        (_, Some(SplitAdvice::Load(key))) if half_can_move(cx, range) => std::slice::from_ref(key),
        _ => &[],
    };
    // The left half keeps the range id, so splitting from right to left sends all commands to the same range.
    let inside = keys.iter().rev().filter(|key| span.start < **key && **key < span.end);
    let steps: Vec<_> = inside.map(|key| Step::Split(key.clone())).collect();
    if steps.is_empty() { Err(Obstacle::SplitWouldNotHelp) } else { Ok(steps) }
}

/// Returns whether another store could take half of the range's load, while none could take all of it. More ranges on
/// the same stores only cost throughput, because fewer requests share a Raft entry.
fn half_can_move(cx: &Context<'_>, range: &Range) -> bool {
    let view = cx.view;
    let Some(leader) = range.leader else { return false };
    let utilization = |store, added: f64| {
        (view.tallies.get(store).planned.requests() + added) / view.stores.get(store).leader_weight()
    };
    let can_move = |requests: f64| {
        let mut others = view.stores.iter().filter(|store| may_move_leader(view, range, store.id));
        others.any(|store| utilization(store.id, requests) < utilization(leader, 0.0) * USEFUL_MOVE)
    };
    let requests = f64::from(range.load.requests);
    can_move(requests / 2.0) && !can_move(requests)
}
