//! Chooses the holders of a range's read leases: one replica in each locality that the policy lists.
//!
//! The leader's store is named like any other. It needs no read lease while it leads, and so the list stays the same
//! when the leadership moves.

use flotilla_types::{ConfTarget, StoreId};

use super::{Obstacle, Step};
use crate::StoreState;
use crate::view::{Range, View};

/// Returns the holders that the range should have with its present replicas, in ascending order.
fn wanted(view: &View, range: &Range) -> Vec<StoreId> {
    choose(view, range, &range.stores().collect::<Vec<_>>())
}

/// Returns the holders to name next, for a range that [`need_change`] has selected.
pub(super) fn next(view: &View, range: &Range) -> Result<Vec<StoreId>, Obstacle> {
    let wanted = wanted(view, range);
    if wanted == range.details().holders { Err(Obstacle::HolderSnapshot) } else { Ok(wanted) }
}

/// Returns whether a locality has no holder only because its replica is still receiving a snapshot. The operator that
/// added the replica has ended, but the driver must not count as settled before the locality serves reads.
fn awaits_snapshot(view: &View, range: &Range) -> bool {
    let details = range.details();
    view.rules(range).policy.read_leases.iter().any(|locality| {
        let is_inside = |store: &StoreId| view.stores.get(*store).location.locality.matches(locality);
        let is_up = |store: &StoreId| matches!(view.stores.get(*store).state, StoreState::Up);
        !details.holders.iter().any(is_inside) && details.initializing.iter().any(|id| is_inside(id) && is_up(id))
    })
}

/// Returns whether the range's holders are not the wanted ones, or will not be once a snapshot has arrived.
pub(super) fn need_change(view: &View, range: &Range) -> bool {
    let current = &range.details().holders;
    let has_none = current.is_empty() && view.rules(range).policy.read_leases.is_empty();
    !has_none && view.live_leader(range).is_some() && (*current != wanted(view, range) || awaits_snapshot(view, range))
}

/// Chooses among the replicas on `stores`. A store that has no replica yet counts as caught up.
fn choose(view: &View, range: &Range, stores: &[StoreId]) -> Vec<StoreId> {
    let current = &range.details().holders;
    let rank = |id: &StoreId| {
        let (store, is_current) = (view.stores.get(*id), current.contains(id));
        let is_healthy = matches!(store.state, StoreState::Up | StoreState::Full) && !range.is_behind_on(*id);
        // A failed holder has already delayed writes and will not again, so it stays listed until there is a better
        // one. A draining store would cause that delay when it stops, and a slow store delays every write.
        let is_harmful = matches!(store.state, StoreState::Draining | StoreState::Slow);
        // The lowest rank wins: healthy stores first, then current holders, then the leader.
        (is_healthy || (is_current && !is_harmful)).then_some((!is_healthy, !is_current, range.leader != Some(*id)))
    };
    let mut holders = Vec::new();
    for locality in &view.rules(range).policy.read_leases {
        let inside = stores.iter().filter(|store| view.stores.get(**store).location.locality.matches(locality));
        holders.extend(inside.filter_map(|store| Some((rank(store)?, *store))).min().map(|(_, store)| store));
    }
    holders.sort_unstable();
    holders.dedup();
    holders
}

/// Returns the steps that must precede a change of the replicas to `target`, if that removes a live holder.
///
/// The new replicas are added first, and take over once they have caught up. Otherwise the locality would have no local
/// reads during the snapshot, and writes would wait for the lease of a replica that no longer exists.
pub(crate) fn handover(view: &View, range: &Range, target: &ConfTarget) -> Vec<Step> {
    let stores: Vec<_> = target.voters.iter().chain(&target.learners).copied().collect();
    let is_removed = |holder: &StoreId| range.is_on(*holder) && view.is_live(*holder) && !stores.contains(holder);
    if range.descriptor.is_joint() || !range.details().holders.iter().any(is_removed) {
        return Vec::new();
    }
    let mut both = range.descriptor.conf_target();
    both.learners.extend(stores.iter().copied().filter(|store| !range.is_on(*store)));
    vec![Step::ChangeReplicas(both), Step::SetHolders(choose(view, range, &stores))]
}
