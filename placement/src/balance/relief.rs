//! Moves busy leaders away from an overloaded store or datacenter, as CockroachDB's store rebalancer does.
//!
//! A leadership transfer is tried first. If all voters of the busy ranges are on busy stores, as after a split by load,
//! one voter moves to an idle store and takes the leadership with it. Leader counts are ignored here. They are restored
//! afterwards with ranges whose load does no harm.

use flotilla_types::{StoreId, stable_hash};

use super::leaders::transfer;
use super::load::{Loads, Metric, Scope};
use crate::Reason;
use crate::plan::{Budget, Context, Plan, Priority, Step, fit_after_swap, may_move_leader, swapped};
use crate::view::{Range, Slot};

/// The number of stores of an overloaded datacenter that give up leaders.
const STORES_EXAMINED: usize = 8;
/// The number of a store's leaders among which busy ones are sought.
const RANGES_EXAMINED: usize = 4096;
/// The number of busy ranges for which all stores are considered as a new home.
const RANGES_FOR_REPLICA_MOVES: usize = 4;

/// Finds an operator that takes load off `scope`.
pub(super) fn find(cx: &Context<'_>, scope: Scope, metric: Metric) -> Option<Plan> {
    let loads = Loads::new(cx);
    if loads.is_comfortable(metric, scope) {
        return None;
    }
    let sources = match scope {
        Scope::Store(store) => vec![store],
        Scope::Datacenter(datacenter) => loads.shares(metric).ranking(datacenter),
    };
    sources.into_iter().take(STORES_EXAMINED).find_map(|from| {
        let relief = Relief { cx, loads: &loads, scope, metric, from };
        let busy = relief.busy_ranges();
        relief
            .by_transfer(&busy)
            .or_else(|| busy.iter().take(RANGES_FOR_REPLICA_MOVES).find_map(|at| relief.by_move(*at)))
    })
}

struct Relief<'a> {
    cx: &'a Context<'a>,
    loads: &'a Loads,
    scope: Scope,
    metric: Metric,
    from: StoreId,
}

impl Relief<'_> {
    fn amount(&self, range: &Range) -> f64 {
        Loads::of(range)[self.metric as usize]
    }

    /// Returns the store's movable ranges that carry a fair part of its load, busiest first.
    fn busy_ranges(&self) -> Vec<Slot> {
        let (cx, tally) = (self.cx, self.cx.view.tallies.get(self.from));
        let fixed = if self.metric == Metric::Requests { tally.planned.leased_reads as f64 } else { 0.0 };
        let on_store =
            (self.loads.level(self.metric, Scope::Store(self.from)).value - fixed) / tally.leaders(None).max(1.0);
        // A range that the count balancer considers negligible would simply be moved back by it.
        let mean = on_store.max(self.loads.mean(self.metric));
        let ranges = cx.view.sample(&tally.led, None, stable_hash(cx.seed, self.from.0)).take(RANGES_EXAMINED);
        let busy = ranges.filter(|(slot, range)| {
            self.amount(range) > mean / 2.0
                && cx.has_no_pending_change(*slot, range)
                && !cx.history.leader_is_cooling(*slot, cx.now)
        });
        let mut busy: Vec<_> = busy.map(|(slot, range)| (self.amount(range), slot)).collect();
        busy.sort_by(|a, b| b.0.total_cmp(&a.0));
        busy.into_iter().map(|(_, slot)| slot).collect()
    }

    /// Returns the load of `to`, relative to its share, once it leads the range. Returns `None` if that is no relief.
    fn outcome(&self, range: &Range, to: StoreId) -> Option<f64> {
        let receiver = match self.scope {
            Scope::Store(_) => Scope::Store(to),
            Scope::Datacenter(_) => Scope::Datacenter(self.cx.view.stores.get(to).location.datacenter),
        };
        let helps = may_move_leader(self.cx.view, range, to)
            && self.loads.relieves(self.metric, self.amount(range), self.scope, receiver)
            && self.loads.permit_relief(Loads::of(range), self.from, to);
        helps.then(|| self.loads.level(self.metric, Scope::Store(to)).plus(self.amount(range)).ratio())
    }

    /// Finds the transfer after which the busier of the two stores has the least load.
    fn by_transfer(&self, busy: &[Slot]) -> Option<Plan> {
        let source = self.loads.level(self.metric, Scope::Store(self.from));
        let options = busy.iter().flat_map(|slot| {
            let range = self.cx.view.range(*slot);
            let remaining = source.plus(-self.amount(range)).ratio();
            range.voters().into_iter().filter_map(move |to| {
                let received = self.outcome(range, to)?;
                Some(((received.max(remaining), received), *slot, to))
            })
        });
        let best = options.reduce(|best, next| if next.0 < best.0 { next } else { best });
        best.map(|(_, slot, to)| transfer(slot, to))
    }

    /// Finds the least loaded store that can replace one of the range's voters and then lead it.
    fn by_move(&self, slot: Slot) -> Option<Plan> {
        let (cx, view, range) = (self.cx, self.cx.view, self.cx.view.range(slot));
        if !cx.settings.balance_replicas || !super::may_move_replicas(cx, slot, range) {
            return None;
        }
        let fit = fit_after_swap(view, range, self.from, self.from);
        let mut voters = range.voters();
        voters.retain(|voter| !cx.history.replica_is_cooling(slot, *voter, cx.now));
        // Replacing the leader's own replica would cost a second transfer.
        voters.sort_by_key(|voter| *voter == self.from);
        let others = view.stores.iter().map(|store| store.id).filter(|to| !range.is_on(*to));
        let options = others.filter(|to| view.has_room(range, *to)).filter_map(|to| {
            let received = self.outcome(range, to)?;
            let replaced = voters.iter().find(|voter| {
                !cx.history.replica_is_cooling(slot, to, cx.now)
                    && fit_after_swap(view, range, **voter, to) <= fit
                    && Budget::new(cx, range, Some(**voter), Priority::Balance).admits(to, &[])
            })?;
            Some((received, *replaced, to))
        });
        let (_, replaced, to) = options.min_by(|a, b| a.0.total_cmp(&b.0))?;
        let steps = vec![Step::ChangeReplicas(swapped(range, replaced, to)), Step::TransferLeader(to)];
        Some(Plan { slot, reason: Reason::LeaderBalance, steps })
    }
}
