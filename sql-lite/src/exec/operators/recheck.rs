//! Decides whether a row of a plan still qualifies after its source rows were updated concurrently. This is
//! PostgreSQL's EvalPlanQual (`src/backend/executor/README`).
//!
//! The runtime's variables hold the row, with the newest values of the locked tables. The rows of the other tables stay
//! the same, so no operator runs again. Only the conditions and expressions that depend on a locked table are
//! evaluated, and their subqueries read the statement's snapshot. The optimizer leaves every condition in a filter or a
//! join, even if it has derived a key range from it.

use std::collections::BTreeSet;

use super::Runtime;
use crate::error::Result;
use crate::plan::{Expr, Join, JoinKind, JoinMethod, Node, Plan, Var};

/// The steps that check a row, in the order in which the plan has computed it.
pub(super) struct Recheck<'p>(Vec<Step<'p>>);

enum Step<'p> {
    Compute(Var, &'p Expr),
    Filter(&'p Expr),
    Join(&'p Join),
}

impl<'p> Recheck<'p> {
    /// Prepares to check rows of `plan` in which the variables `changed` may have new values.
    pub(super) fn new(plan: &'p Plan, mut changed: BTreeSet<Var>) -> Self {
        let mut recheck = Self(Vec::new());
        recheck.add(plan, &mut changed);
        recheck
    }

    fn add(&mut self, plan: &'p Plan, changed: &mut BTreeSet<Var>) {
        let depends = |expr: &Expr, changed: &BTreeSet<Var>| !Node::Expr(expr).free_vars().is_disjoint(changed);
        match plan {
            Plan::Filter { input, predicate } => {
                self.add(input, changed);
                if depends(predicate, changed) {
                    self.0.push(Step::Filter(predicate));
                }
            }
            Plan::Compute { input, exprs } => {
                self.add(input, changed);
                for (var, expr) in exprs {
                    if depends(expr, changed) {
                        changed.insert(*var);
                        self.0.push(Step::Compute(*var, expr));
                    }
                }
            }
            Plan::Join(join) if join.kind != JoinKind::Full => {
                self.add(&join.left, changed);
                if matches!(join.kind, JoinKind::Inner | JoinKind::Semi) {
                    self.add(&join.right, changed);
                }
                // An anti join has found no right row, so there is none to check.
                if join.kind != JoinKind::Anti && plan.exprs().into_iter().any(|expr| depends(expr, changed)) {
                    if join.kind == JoinKind::Left {
                        changed.extend(join.right.output_vars());
                    }
                    self.0.push(Step::Join(join));
                }
            }
            Plan::Sort { input, .. }
            | Plan::Barrier { input, .. }
            | Plan::With { input, .. }
            | Plan::Lock { input, .. } => self.add(input, changed),
            // No locked table lies below any other node, so its row stays the same.
            _ => {}
        }
    }

    /// Returns whether the runtime's current row qualifies, and updates its computed variables.
    pub(super) async fn passes(&self, runtime: &mut Runtime<'p>) -> Result<bool> {
        for step in &self.0 {
            match *step {
                Step::Compute(var, expr) => {
                    let value = runtime.eval(expr).await?;
                    runtime.set(var, value);
                }
                Step::Filter(predicate) => {
                    if !runtime.holds(Some(predicate)).await? {
                        return Ok(false);
                    }
                }
                Step::Join(join) => match (is_match(join, runtime).await?, join.kind) {
                    (true, _) => {}
                    (false, JoinKind::Left) => runtime.set_null(&join.right.output_vars()),
                    (false, _) => return Ok(false),
                },
            }
        }
        Ok(true)
    }
}

async fn is_match<'p>(join: &'p Join, runtime: &mut Runtime<'p>) -> Result<bool> {
    if let JoinMethod::Hash { left_keys, right_keys } = &join.method {
        for (left, right) in left_keys.iter().zip(right_keys) {
            let left = runtime.eval(left).await?;
            if left.is_null() || left != runtime.eval(right).await? {
                return Ok(false);
            }
        }
    }
    runtime.holds(join.condition.as_ref()).await
}
