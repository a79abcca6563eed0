//! Evens out leaders, load, successors and replicas among stores that all satisfy the policies.
//!
//! Balancing starts from the stores that are furthest from their share and examines a bounded sample of their ranges,
//! so its cost does not depend on the number of ranges. It compares *planned* figures, which include the effects of
//! running operators.
//!
//! Several goals compete, and moves must not undo each other. The goals are therefore ordered, and a move for one goal
//! must leave the goals before it within their bands:
//!
//! | leaders | replicas |
//! |---|---|
//! | 1. load (`relief`) | 1. bytes |
//! | 2. the count of each span policy (`leaders`) | 2. the count of each span policy |
//! | 3. the overall count | 3. the overall count |
//!
//! The ranges of the default policy are not balanced on their own. They fill the gaps that other policies leave.

mod leaders;
mod level;
mod load;
mod relief;
mod replicas;
mod shares;
mod succession;

use flotilla_types::{SplitAdvice, StoreId};

use self::load::{Loads, Metric, Overloads, Scope};
use self::replicas::Quantity;
use self::succession::Units;
use crate::LeaderPolicy;
use crate::plan::{Context, Plan};
use crate::view::{PolicyId, Range, Slot, View};

/// The number of stores whose successor lists are examined in one round.
const SUCCESSION_STORES: usize = 32;

/// One goal of balancing. It is pursued by calling [`Balancer::next`] until that finds nothing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Goal(GoalKind);

#[derive(Debug, Clone, Copy)]
enum GoalKind {
    Relieve(Scope, Metric),
    LeadersAcrossDatacenters(Option<PolicyId>),
    LeadersWithinDatacenters(Option<PolicyId>),
    Replicas(Quantity),
    Successors(StoreId),
}

/// The state that balancing keeps between rounds.
#[derive(Debug, Default)]
pub(crate) struct Balancer {
    overloads: Overloads,
    units: Units,
    /// The position of the next store whose successor lists are examined.
    succession_cursor: usize,
}

impl Balancer {
    /// Returns the goals that move leaders and replicas, in the order in which to pursue them.
    pub(crate) fn placement_goals(&mut self, cx: &Context<'_>) -> Vec<Goal> {
        let view = cx.view;
        let spans = view.policies.iter().map(|(policy, _)| policy).filter(|policy| policy.belongs_to_span());
        // A policy with a single range has nothing to spread.
        let spans: Vec<_> = spans.filter(|policy| view.tallies.ranges.get(*policy) > 1).collect();
        let overloads = self.overloads.update(&Loads::new(cx), cx.now);
        let mut goals = Vec::new();
        if cx.settings.balance_leaders {
            let groups = spans.iter().filter(|policy| is_balanced_separately(view, **policy));
            let groups = groups.copied().map(Some).chain([None]);
            goals.extend(overloads.into_iter().map(|(scope, metric)| GoalKind::Relieve(scope, metric)));
            goals.extend(groups.clone().map(GoalKind::LeadersAcrossDatacenters));
            goals.extend(groups.map(GoalKind::LeadersWithinDatacenters));
        }
        if cx.settings.balance_replicas {
            let counts = spans.into_iter().map(Some).chain([None]).map(Quantity::Count);
            goals.extend([Quantity::Bytes].into_iter().chain(counts).map(GoalKind::Replicas));
        }
        goals.into_iter().map(Goal).collect()
    }

    /// Returns the goals that assign successors. In a large cluster, each call covers the next few stores.
    pub(crate) fn succession_goals(&mut self, cx: &Context<'_>) -> Vec<Goal> {
        let stores = cx.view.stores.iter().filter(|store| cx.settings.balance_leaders && store.is_balance_target());
        let count = stores.clone().count();
        self.units = Units::new(cx.view);
        self.succession_cursor = (self.succession_cursor + SUCCESSION_STORES) % count.max(1);
        let chosen = stores.cycle().skip(self.succession_cursor).take(count.min(SUCCESSION_STORES));
        chosen.map(|store| Goal(GoalKind::Successors(store.id))).collect()
    }

    /// Finds the next operators for a goal. If there are several, they must be started together.
    pub(crate) fn next(&self, cx: &Context<'_>, goal: Goal) -> Option<Vec<Plan>> {
        match goal.0 {
            GoalKind::Relieve(scope, metric) => relief::find(cx, scope, metric).map(|plan| vec![plan]),
            GoalKind::LeadersAcrossDatacenters(policy) => leaders::Search::new(cx, policy).across_datacenters(),
            GoalKind::LeadersWithinDatacenters(policy) => leaders::Search::new(cx, policy).within_datacenters(),
            GoalKind::Replicas(quantity) => replicas::find(cx, quantity).map(|plan| vec![plan]),
            GoalKind::Successors(store) => self.units.find(cx, store).map(|plan| vec![plan]),
        }
    }
}

/// Returns whether the leaders of a policy are spread evenly apart from all others.
fn is_balanced_separately(view: &View, policy: PolicyId) -> bool {
    policy.belongs_to_span() && view.policies.get(policy).policy.leaders != LeaderPolicy::FollowLoad
}

/// Returns whether a replica of the range may move for balance: its replicas are complete, live and caught up, and it
/// is not about to split. The snapshot of an oversized range would hold up its split.
fn may_move_replicas(cx: &Context<'_>, slot: Slot, range: &Range) -> bool {
    let rules = cx.view.rules(range);
    cx.has_no_pending_change(slot, range)
        && range.details().lagging.is_empty()
        && !range.details().is_unmeasured
        && !matches!(range.details().split, Some(SplitAdvice::Size(_)))
        && range.voters().len() >= rules.voters().min(3)
        && range.descriptor.replicas.len() <= rules.voters() + rules.non_voters(&cx.view.locate(&range.voters()))
        && range.stores().all(|store| cx.view.is_live(store))
}
