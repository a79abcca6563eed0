//! Snapshot budgets. Every new replica needs a snapshot, which competes with client traffic for disks and links.

use flotilla_types::StoreId;

use super::Context;
use crate::view::Range;

/// How much of the budgets an operator may use, and how long it may wait for the best store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// Takes any store that has budget left.
    Urgent,
    /// Waits for a store that fits best.
    Repair,
    /// Also leaves one snapshot of each budget unused, so that a repair never has to wait for it.
    Balance,
}

impl Priority {
    fn share_of(self, budget: u32) -> i64 {
        (if self == Self::Balance { budget.saturating_sub(1) } else { budget }).max(1).into()
    }
}

/// Returns whether the range's leader may start `count` more snapshots.
pub(crate) fn can_send(cx: &Context<'_>, range: &Range, count: usize, priority: Priority) -> bool {
    let sending = range.leader.map_or(0, |leader| cx.view.tallies.get(leader).snapshots_sent);
    fits(sending, count, priority.share_of(cx.settings.snapshots_sent_max))
}

/// Returns whether `store` may receive a snapshot of the range, in addition to those that the same operator sends to
/// `others`.
pub(crate) fn can_receive(
    cx: &Context<'_>,
    range: &Range,
    store: StoreId,
    others: &[StoreId],
    priority: Priority,
) -> bool {
    let datacenter = |store: StoreId| cx.view.stores.get(store).location.datacenter;
    let link = range.leader.map(|leader| (datacenter(leader), datacenter(store))).filter(|(from, to)| from != to);
    let link_has_room = link.is_none_or(|link| {
        let count = 1 + others.iter().filter(|other| datacenter(**other) == link.1).count();
        fits(cx.view.tallies.snapshots.get(link), count, priority.share_of(cx.settings.snapshots_per_link_max))
    });
    let receiving = cx.view.tallies.get(store).snapshots_received;
    link_has_room && fits(receiving, 1, priority.share_of(cx.settings.snapshots_received_max))
}

/// Voters are added in pairs, so a budget of one admits a pair if nothing else is in flight.
fn fits(in_flight: i64, count: usize, budget: i64) -> bool {
    in_flight == 0 || in_flight + count as i64 <= budget
}
