//! Moves the body of a CTE to its only reference, so that it is planned like a subquery in `FROM`: conditions move into
//! it, and its tables take part in the join order.
//!
//! As in PostgreSQL, a CTE stays as it is if it is recursive, has effects, or is marked `MATERIALIZED`.

use std::collections::BTreeMap;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;

use super::rename::{Renaming, rename_plan};
use crate::optimize::{for_each_subquery, has_effects, plans_in, take};
use crate::plan::{Branch, Cte, CteId, Node, Plan};

/// Maximum number of nodes in a body, with the CTEs that were moved into it. The binder limits only the depth of each
/// CTE, so a chain of them could otherwise overflow the stack.
const BODY_NODES_MAX: usize = 2000;

pub(crate) fn inline_ctes(plan: &mut Plan, env: &Environment) -> Result<()> {
    let mut references = BTreeMap::new();
    for node in plans_in(plan) {
        if let Plan::CteScan { cte, .. } = node {
            *references.entry(*cte).or_insert(0) += 1;
        }
    }
    if references.is_empty() { Ok(()) } else { Inliner { references, bodies: BTreeMap::new(), env }.visit(plan) }
}

struct Inliner<'a> {
    references: BTreeMap<CteId, usize>,
    /// The bodies that have been removed from their `With`, and whose reference has not been reached.
    bodies: BTreeMap<CteId, Branch>,
    env: &'a Environment,
}

impl Inliner<'_> {
    fn visit(&mut self, plan: &mut Plan) -> Result<()> {
        match plan {
            Plan::With { ctes, input } => {
                for mut cte in std::mem::take(ctes) {
                    self.env.check_canceled()?;
                    self.visit(&mut cte.body.plan)?;
                    if self.can_inline(&cte) {
                        self.bodies.insert(cte.id, cte.body);
                    } else {
                        ctes.push(cte);
                    }
                }
                self.visit(input)?;
                if ctes.is_empty() {
                    *plan = take(input);
                }
            }
            Plan::CteScan { cte, vars } => {
                if let Some(mut body) = self.bodies.remove(cte) {
                    let renaming: Renaming = body.columns.iter().copied().zip(vars.iter().copied()).collect();
                    rename_plan(&mut body.plan, &renaming);
                    *plan = body.plan;
                }
            }
            _ => {
                for_each_subquery(plan, &mut |subquery| self.visit(subquery))?;
                plan.inputs_mut().into_iter().try_for_each(|input| self.visit(input))?;
            }
        }
        Ok(())
    }

    fn can_inline(&self, cte: &Cte) -> bool {
        let body = &cte.body.plan;
        self.references.get(&cte.id) == Some(&1)
            && !cte.is_marked_materialized
            && Node::Plan(body).descendants().nth(BODY_NODES_MAX).is_none()
            && !plans_in(body).any(|plan| matches!(plan, Plan::Recursive(_)))
            && !has_effects(body)
    }
}
