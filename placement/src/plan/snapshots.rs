//! Snapshot budgets. Every new replica needs a snapshot, which competes with client traffic for disks and links.

use flotilla_types::StoreId;

use super::Context;
use crate::view::{Range, StoreList};

/// How much of the budgets an operator may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// Uses all of them.
    Repair,
    /// Leaves one snapshot of each budget unused, so that a repair never has to wait for it.
    Balance,
}

impl Priority {
    fn share_of(self, budget: u32) -> i64 {
        (if self == Self::Balance { budget.saturating_sub(1) } else { budget }).max(1).into()
    }
}

/// The budgets that apply to the snapshots of one operator.
pub(crate) struct Budget<'a> {
    cx: &'a Context<'a>,
    priority: Priority,
    senders: StoreList,
}

impl<'a> Budget<'a> {
    /// `leaving` is the replica that the operator removes, if any.
    pub(crate) fn new(cx: &'a Context<'a>, range: &Range, leaving: Option<StoreId>, priority: Priority) -> Self {
        Self { cx, priority, senders: range.snapshot_senders(|store| Some(store) != leaving) }
    }

    /// Returns whether the range may start `count` more snapshots.
    pub(crate) fn can_send(&self, count: usize) -> bool {
        let budget = self.priority.share_of(self.cx.settings.snapshots_sent_max);
        self.senders.iter().all(|sender| fits(self.cx.view.tallies.get(*sender).snapshots_sent, count, budget))
    }

    /// Returns whether the range may send a snapshot to `store`, in addition to those that it sends to `others`.
    pub(crate) fn admits(&self, store: StoreId, others: &[StoreId]) -> bool {
        let (view, settings) = (self.cx.view, self.cx.settings);
        let datacenter = |store: &StoreId| view.stores.get(*store).location.datacenter;
        let to = datacenter(&store);
        let on_link = 1 + others.iter().filter(|other| datacenter(other) == to).count();
        let mut links = self.senders.iter().map(datacenter).filter(|from| *from != to).map(|from| (from, to));
        let link_budget = self.priority.share_of(settings.snapshots_per_link_max);
        self.can_send(others.len() + 1)
            && fits(
                view.tallies.get(store).snapshots_received,
                1,
                self.priority.share_of(settings.snapshots_received_max),
            )
            && links.all(|link| fits(view.tallies.snapshots.get(link), on_link, link_budget))
    }
}

/// Returns whether `store` may become the leader of the range, and thereby the sender of its snapshots in flight.
pub(super) fn can_take_over(cx: &Context<'_>, range: &Range, store: StoreId) -> bool {
    let count = range.details().initializing.len();
    count == 0 || fits(cx.view.tallies.get(store).snapshots_sent, count, cx.settings.snapshots_sent_max.into())
}

/// Voters are added in pairs, so a budget of one admits a pair if nothing else is in flight.
fn fits(in_flight: i64, count: usize, budget: i64) -> bool {
    in_flight == 0 || in_flight + count as i64 <= budget
}
