//! Chooses the order and the methods of joins by their cost.
//!
//! ```text
//!  group              graph                       search                build
//!  takes the tree ──► estimates each input, ────► finds the cheapest ─► makes the plan
//!  of joins apart     and links the conditions    tree of joins
//! ```
//!
//! The right side of a left, semi or anti join is an *attached* input. Such a join handles each left row on its own, so
//! it may come at any point after the inputs to which its condition refers. `prefetch` decides whether an input that
//! runs for each left row can share its round trips.

mod build;
mod graph;
mod group;
mod prefetch;
mod search;

use flotilla_sql_types::error::Result;

use self::graph::Graph;
pub(super) use self::group::is_join_group;
use self::group::{Group, Member};
use super::access::Order;
use super::physical::{Planned, Planner};
use crate::plan::{Expr, Join, JoinKind, JoinMethod, Plan, conjuncts};

impl Planner<'_> {
    /// Plans a tree of joins for which [`is_join_group`] holds.
    pub(super) fn plan_join_group(&self, plan: Plan, order: Order<'_>) -> Result<Planned> {
        let Group { members, conditions, computed, .. } = Group::new(plan, self.env)?;
        let Planned { plan, is_ordered } = self.plan_members(members, conditions, order)?;
        let plan =
            computed.into_iter().rev().fold(plan, |input, exprs| Plan::Compute { input: Box::new(input), exprs });
        Ok(Planned { plan, is_ordered })
    }

    /// Plans a join that must keep its place.
    pub(super) fn plan_single_join(&self, join: Join, order: Order<'_>) -> Result<Planned> {
        let Join { kind, left, right, condition, .. } = join;
        let order = if kind == JoinKind::Full { Order::default() } else { order };
        let members = vec![Member::free(left), Member::attached(kind, right, conjuncts(condition))];
        self.plan_members(members, Vec::new(), order)
    }

    /// Returns the left join of a finished plan with an unfinished one, which does not run for each left row.
    pub(super) fn left_join(&self, left: Plan, right: Plan, on: Vec<Expr>, limit: Option<f64>) -> Result<Plan> {
        let left = Member { is_finished: true, ..Member::free(left) };
        let members = vec![left, Member { may_repeat: false, ..Member::attached(JoinKind::Left, right, on) }];
        Ok(self.plan_members(members, Vec::new(), Order::new(&[], limit))?.plan)
    }

    fn plan_members(&self, members: Vec<Member>, conditions: Vec<Expr>, order: Order<'_>) -> Result<Planned> {
        let graph = Graph::new(self, members, conditions, order)?;
        let (tree, is_ordered) = search::best_tree(self, &graph, order)?;
        Ok(Planned { plan: build::build(self, graph, &tree, order, is_ordered)?, is_ordered })
    }
}

/// Joins two finished plans without a condition. `right` may use the variables of `left`.
pub(super) fn cross_join(left: Plan, right: Plan) -> Plan {
    Plan::Join(Box::new(Join { kind: JoinKind::Inner, left, right, condition: None, method: JoinMethod::NestedLoop }))
}
