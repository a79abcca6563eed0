//! Evens out the number of leaders: first among datacenters, then among the stores of each.
//!
//! The second stage never changes a datacenter's total, so it cannot undo the first. A range usually has only one voter
//! per datacenter, so a leader cannot simply pass to a neighbouring store. It is then *relayed*: the store with too
//! many transfers a leader to a third store, which transfers another one to the store with too few.
//!
//! ```text
//!   east                 west
//!   s1 (15) ── r7 ──►
//!                        s4 (13)
//!   s2 (11) ◄── r9 ──
//! ```

use std::collections::BTreeMap;

use flotilla_types::{StoreId, stable_hash};

use super::level::Band;
use super::load::Loads;
use super::shares::Shares;
use crate::Reason;
use crate::plan::{Context, Plan, Step, may_move_leader};
use crate::view::{PolicyId, Range, RangeSet, Slot, View};

/// Counts are exact and transfers are cheap, so the band is narrow.
const BAND: Band = Band { fraction: 0.02, minimum: 1.0 };
/// The number of stores per datacenter, and of ranges per store, that one search examines.
const STORES_EXAMINED: usize = 8;
const RANGES_EXAMINED: usize = 64;

/// Returns the distribution of the leaders of one policy, or of all, over the stores that may have them.
fn leader_shares(view: &View, policy: Option<PolicyId>) -> Shares {
    let rules = policy.map(|policy| view.policies.get(policy));
    let usable = || view.stores.iter().filter(|store| store.is_balance_target());
    let mut pins = rules.into_iter().flat_map(|rules| rules.pins());
    let pin = pins.find(|pin| usable().any(|store| store.location.locality.matches(pin)));
    Shares::new(view, |store| {
        let locality = &store.location.locality;
        let is_allowed =
            rules.is_none_or(|rules| rules.policy.admits(locality)) && pin.is_none_or(|pin| locality.matches(pin));
        is_allowed.then(|| view.tallies.get(store.id).leaders(policy))
    })
}

/// One search for a transfer, among the ranges of one policy or among all.
pub(super) struct Search<'a> {
    cx: &'a Context<'a>,
    policy: Option<PolicyId>,
    shares: Shares,
    loads: Loads,
    /// The distributions of individual policies, which an overall search computes as it needs them.
    policy_shares: BTreeMap<PolicyId, Shares>,
}

impl<'a> Search<'a> {
    pub(super) fn new(cx: &'a Context<'a>, policy: Option<PolicyId>) -> Self {
        let (shares, loads) = (leader_shares(cx.view, policy), Loads::new(cx));
        Self { cx, policy, shares, loads, policy_shares: BTreeMap::new() }
    }

    /// Finds a transfer from a datacenter with too many leaders to one with too few.
    pub(super) fn across_datacenters(&mut self) -> Option<Vec<Plan>> {
        let mut datacenters: Vec<_> = self.shares.datacenters().map(|dc| (dc, self.shares.of_datacenter(dc))).collect();
        datacenters.sort_by(|a, b| b.1.surplus().total_cmp(&a.1.surplus()));
        for (datacenter, level) in &datacenters {
            if !datacenters.iter().any(|(_, other)| BAND.should_move(*level, *other, 1.0)) {
                continue;
            }
            for from in self.shares.ranking(*datacenter).into_iter().take(STORES_EXAMINED) {
                let helps = |shares: &Shares, to| {
                    shares.across_datacenters(from, to).is_some_and(|(from, to)| BAND.should_move(from, to, 1.0))
                };
                if let Some(plan) = self.direct(from, helps) {
                    return Some(vec![plan]);
                }
            }
        }
        None
    }

    /// Finds a transfer, or a pair of transfers, that evens out two stores of one datacenter.
    pub(super) fn within_datacenters(&mut self) -> Option<Vec<Plan>> {
        for datacenter in self.shares.datacenters().collect::<Vec<_>>() {
            let ranking = self.shares.ranking(datacenter);
            for from in ranking.iter().copied().take(STORES_EXAMINED) {
                let helps = |shares: &Shares, to| {
                    shares.datacenter_of(to) == Some(datacenter)
                        && BAND.should_move(shares.in_datacenter(from), shares.in_datacenter(to), 1.0)
                };
                let receivers = ranking.iter().rev().copied().filter(|to| helps(&self.shares, *to));
                let receivers: Vec<_> = receivers.take(STORES_EXAMINED).collect();
                if receivers.is_empty() {
                    break;
                }
                let direct = self.direct(from, helps).map(|plan| vec![plan]);
                if let Some(plans) = direct.or_else(|| receivers.into_iter().find_map(|to| self.relay(from, to))) {
                    return Some(plans);
                }
            }
        }
        None
    }

    fn sample(&self, set: &'a RangeSet, store: StoreId) -> Vec<(Slot, &'a Range)> {
        let ranges = self.cx.view.sample(set, self.policy, stable_hash(self.cx.seed, store.0));
        ranges
            .take(RANGES_EXAMINED * 4)
            .filter(|(slot, range)| self.cx.has_no_pending_change(*slot, range))
            .take(RANGES_EXAMINED)
            .collect()
    }

    /// Finds the best transfer from `from` to a voter for which `helps` is true.
    fn direct(&mut self, from: StoreId, helps: impl Fn(&Shares, StoreId) -> bool) -> Option<Plan> {
        let view = self.cx.view;
        let mut options = Vec::new();
        for (slot, range) in self.sample(&view.tallies.get(from).led, from) {
            for to in range.voters() {
                if helps(&self.shares, to)
                    && may_move_leader(view, range, to)
                    && self.loads.permit(Loads::of(range), from, to)
                    && self.keeps_policy_balanced(range.policy, from, to)
                {
                    let datacenter = self.shares.across_datacenters(from, to).map_or(0.0, |(_, to)| to.surplus());
                    let rank = (
                        datacenter,
                        self.shares.in_datacenter(to).surplus(),
                        self.cx.history.transfer_penalty(slot, to),
                    );
                    options.push((rank, slot, to));
                }
            }
        }
        let best = options.into_iter().reduce(|best, next| if next.0 < best.0 { next } else { best });
        best.map(|(_, slot, to)| transfer(slot, to))
    }

    /// Finds two transfers of the same policy that together move one leader from `from` to `to`.
    fn relay(&mut self, from: StoreId, to: StoreId) -> Option<Vec<Plan>> {
        let (view, history) = (self.cx.view, self.cx.history);
        let mut second_legs = self.sample(&view.tallies.get(to).held, to);
        second_legs
            .retain(|(_, range)| may_move_leader(view, range, to) && self.loads.permit(Loads::of(range), from, to));
        let first_legs = self.sample(&view.tallies.get(from).led, from);
        let mut pairs = Vec::new();
        for (second_slot, second) in second_legs {
            let Some(relay) = second.leader.filter(|leader| *leader != from) else { continue };
            let matching = first_legs.iter().filter(|(_, first)| {
                first.policy == second.policy
                    && first.is_on(relay)
                    && may_move_leader(view, first, relay)
                    && self.loads.permit(Loads::difference(first, second), from, relay)
                    && self.loads.permit(Loads::difference(second, first), relay, to)
            });
            if let Some((transfer_penalty, first_slot)) =
                matching.map(|(slot, _)| (history.transfer_penalty(*slot, relay), *slot)).min()
                && self.keeps_policy_balanced(second.policy, from, to)
            {
                pairs.push((
                    transfer_penalty.max(history.transfer_penalty(second_slot, to)),
                    first_slot,
                    relay,
                    second_slot,
                ));
            }
        }
        let (_, first, relay, second) = pairs.into_iter().min()?;
        Some(vec![transfer(first, relay), transfer(second, to)])
    }

    /// Returns whether a move for overall balance leaves the range's own policy balanced. Otherwise all leaders of one
    /// table could end up on one store (tikv/pd#8023), or the per-policy and the overall search could undo each other.
    fn keeps_policy_balanced(&mut self, policy: PolicyId, from: StoreId, to: StoreId) -> bool {
        if self.policy.is_some() || !super::is_balanced_separately(self.cx.view, policy) {
            return true;
        }
        let shares = self.policy_shares.entry(policy).or_insert_with(|| leader_shares(self.cx.view, Some(policy)));
        let within = || (shares.in_datacenter(from), shares.in_datacenter(to));
        let (from_level, to_level) = shares.across_datacenters(from, to).unwrap_or_else(within);
        !shares.contains(from) || (shares.contains(to) && BAND.stays_balanced(from_level, to_level, 1.0))
    }
}

pub(super) fn transfer(slot: Slot, to: StoreId) -> Plan {
    Plan { slot, reason: Reason::LeaderBalance, steps: vec![Step::TransferLeader(to)] }
}
