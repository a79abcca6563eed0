//! Decides whether a result row still satisfies its query after the table rows that it was computed from were updated
//! concurrently. This is PostgreSQL's EvalPlanQual (`src/backend/executor/README`).
//!
//! The `Lock` operator first loads the newest versions of the locked rows into the plan's variables in the [`Runtime`].
//! The rows of the other tables stay the same, so no operator runs again. Only the conditions and expressions that
//! depend on a locked row are evaluated, and their subqueries read the statement's snapshot.
//!
//! The key ranges of scans are not checked again. That is correct only because the optimizer leaves every condition in
//! a filter or a join, even if it has derived a key range from it.

use std::collections::BTreeSet;

use flotilla_sql_planner::plan::{Expr, ExprKind, Join, JoinKind, JoinMethod, Node, Plan, Var};
use flotilla_sql_types::error::Result;
use futures::future::BoxFuture;

use super::Runtime;

/// The steps that check a row, in the order in which the plan has computed it.
pub(super) struct Recheck<'p>(Vec<Step<'p>>);

enum Step<'p> {
    Compute(Var, &'p Expr),
    Filter(&'p Expr),
    Join(&'p Join),
    /// The steps of a left join's `LATERAL` right side, with the variables that become NULL if those fail.
    Nullable(Vec<Var>, Recheck<'p>),
}

impl<'p> Recheck<'p> {
    /// Prepares to check rows of `plan` in which the variables `changed` may have new values.
    pub(super) fn new(plan: &'p Plan, mut changed: BTreeSet<Var>) -> Self {
        let mut recheck = Self(Vec::new());
        recheck.add(plan, &mut changed);
        recheck
    }

    /// Appends the steps of `plan` that depend on `changed`, inputs first. Adds the variables that they set to
    /// `changed`, so that the expressions which use those are evaluated again too.
    fn add(&mut self, plan: &'p Plan, changed: &mut BTreeSet<Var>) {
        let depends = |expr: &Expr, changed: &BTreeSet<Var>| !Node::Expr(expr).free_vars().is_disjoint(changed);
        match plan {
            Plan::Filter { input, predicate } => {
                self.add(input, changed);
                let predicate = match &predicate.kind {
                    ExprKind::Decorrelated { original, .. } => &**original,
                    _ => predicate,
                };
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
                } else if join.kind == JoinKind::Left {
                    let mut right = Self(Vec::new());
                    right.add(&join.right, changed);
                    if !right.0.is_empty() {
                        let vars = join.right.output_vars();
                        changed.extend(vars.iter().copied());
                        self.0.push(Step::Nullable(vars, right));
                    }
                }
                // An anti join has found no right row, so there is none to check.
                if join.kind != JoinKind::Anti && plan.exprs().into_iter().any(|expr| depends(expr, changed)) {
                    // If the rows no longer match, the right side's variables become NULL.
                    if join.kind == JoinKind::Left {
                        changed.extend(join.right.output_vars());
                    }
                    self.0.push(Step::Join(join));
                }
            }
            Plan::Sort { input, .. }
            | Plan::Barrier { input, .. }
            | Plan::Gather { input, .. }
            | Plan::With { input, .. }
            | Plan::Lock { input, .. } => self.add(input, changed),
            Plan::Window(_) | Plan::Aggregate { .. } => {
                if let Some(input) = plan.numbered_input() {
                    self.add(input, changed);
                }
            }
            // The other nodes are scans, or have no table below them whose rows are being locked. For example, the
            // binder rejects a locking clause on an aggregate or on a side of a full join.
            _ => {}
        }
    }

    /// Returns whether the runtime's current row qualifies, and updates its computed variables.
    pub(super) async fn passes(&self, runtime: &mut Runtime<'p>) -> Result<bool> {
        for step in &self.0 {
            match *step {
                Step::Nullable(ref vars, ref right) => {
                    // If the join has found no right row, there is none to check.
                    let has_row = vars.iter().any(|var| !runtime.get(*var).is_null());
                    if has_row && !right.passes_boxed(runtime).await? {
                        runtime.set_null(vars);
                    }
                }
                Step::Compute(var, expr) => {
                    let value = runtime.eval(expr).await?;
                    runtime.set(var, value)?;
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

    /// Calls [`Self::passes`] with a boxed future, which its recursion needs.
    fn passes_boxed<'a>(&'a self, runtime: &'a mut Runtime<'p>) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.passes(runtime))
    }
}

/// Returns whether the current left and right rows still satisfy the join. As in PostgreSQL, no other right row is
/// tried, even for a semi join. The equalities of a hash join are in its keys, and not in `join.condition`.
async fn is_match<'p>(join: &'p Join, runtime: &mut Runtime<'p>) -> Result<bool> {
    if let JoinMethod::Hash { left_keys, right_keys, .. } = &join.method {
        for (left, right) in left_keys.iter().zip(right_keys) {
            let left = runtime.eval(left).await?;
            if left.is_null() || left != runtime.eval(right).await? {
                return Ok(false);
            }
        }
    }
    runtime.holds(join.condition.as_ref()).await
}
