//! Computes the changes of `INSERT`, `UPDATE` and `DELETE`, and passes them to the statement's writes.

use flotilla_types::Strength;

use super::rows::Buffer;
use super::{BATCH_ROWS, Demand, Operator, Runtime};
use crate::error::Result;
use crate::plan::{Action, Expr, Modify, OnConflict, Plan, Var};
use crate::value::Datum;

/// Returns whether the plan changes a table, possibly in a CTE.
pub(in crate::exec) fn modifies(plan: &Plan) -> bool {
    matches!(plan, Plan::Modify(_)) || plan.inputs().into_iter().any(modifies)
}

pub(super) struct ModifyTable<'p> {
    modify: &'p Modify,
    /// Only `ON CONFLICT` saves rows, so that it can look for the conflicts of many in one request.
    input: Buffer<'p>,
    position: usize,
}

impl<'p> ModifyTable<'p> {
    pub(super) fn new(modify: &'p Modify, runtime: &Runtime<'p>) -> Result<Self> {
        Ok(Self { modify, input: Buffer::new(&modify.input, runtime)?, position: 0 })
    }

    async fn next_input(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let Action::Insert { new, on_conflict: Some(conflict) } = &self.modify.action else {
            return self.input.input.next(runtime).await;
        };
        if self.position == self.input.len() {
            self.input.discard(runtime);
            self.position = 0;
            let mut rows = Vec::new();
            while rows.len() < BATCH_ROWS && self.input.pull(runtime).await? {
                rows.push(runtime.values(new).collect());
            }
            if rows.is_empty() {
                return Ok(false);
            }
            if rows.len() > 1 {
                let (target, lock) = (&self.modify.target, conflict_lock(self.modify, conflict));
                Box::pin(runtime.writes().prefetch_conflicts(target, &conflict.arbiters, &rows, lock)).await?;
            }
        }
        self.input.load(self.position, runtime);
        self.position += 1;
        Ok(true)
    }
}

/// Makes the change for the current input row. Returns the affected row, if there is one.
async fn apply<'p>(modify: &'p Modify, runtime: &mut Runtime<'p>) -> Result<Option<Vec<Datum>>> {
    match &modify.action {
        Action::Insert { new, on_conflict: None } => {
            let row = runtime.values(new).collect();
            runtime.writes().insert(&modify.target, row).await.map(Some)
        }
        Action::Insert { new, on_conflict: Some(conflict) } => Box::pin(upsert(modify, new, conflict, runtime)).await,
        Action::Update { old, assignments } => {
            let row = runtime.values(old).collect();
            update(modify, row, assignments, runtime).await
        }
        Action::Delete { old } => {
            let row: Vec<Datum> = runtime.values(old).collect();
            Ok(runtime.writes().delete(&modify.target, row.clone())?.then_some(row))
        }
    }
}

/// Returns the lock on a conflicting row, which `DO NOTHING` does not need. As in PostgreSQL, it depends on the columns
/// that are assigned, and not on their values.
fn conflict_lock(modify: &Modify, conflict: &OnConflict) -> Option<Strength> {
    let assignments = &conflict.update.as_ref()?.assignments;
    let is_assigned = |key: usize| assignments.iter().any(|(position, _)| *position == key);
    Some(if modify.target.table.key_positions().any(is_assigned) {
        Strength::Exclusive
    } else {
        Strength::NoKeyExclusive
    })
}

async fn upsert<'p>(
    modify: &'p Modify,
    new: &[Var],
    conflict: &'p OnConflict,
    runtime: &mut Runtime<'p>,
) -> Result<Option<Vec<Datum>>> {
    let mut row: Vec<Datum> = runtime.values(new).collect();
    // `excluded` includes the generated columns.
    for (position, expr) in &modify.target.generated {
        row[*position] = expr.evaluate_on_row(&row, runtime.env())?;
        runtime.set(new[*position], row[*position].clone());
    }
    let writes = runtime.writes();
    let existing =
        writes.find_conflict(&modify.target, &conflict.arbiters, &row, conflict_lock(modify, conflict)).await?;
    let Some(existing) = existing else { return writes.insert(&modify.target, row).await.map(Some) };
    let Some(action) = &conflict.update else { return Ok(None) };
    runtime.load(&action.existing, &existing);
    if !runtime.holds(action.filter.as_ref()).await? {
        return Ok(None);
    }
    update(modify, existing, &action.assignments, runtime).await
}

async fn update<'p>(
    modify: &'p Modify,
    old: Vec<Datum>,
    assignments: &'p [(usize, Expr)],
    runtime: &mut Runtime<'p>,
) -> Result<Option<Vec<Datum>>> {
    let mut new = old.clone();
    for (position, expr) in assignments {
        new[*position] = runtime.eval(expr).await?;
    }
    runtime.writes().update(&modify.target, old, new)
}

impl<'p> Operator<'p> for ModifyTable<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, _: Demand) {
        self.position = 0;
        self.input.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        while self.next_input(runtime).await? {
            if let Some(row) = apply(self.modify, runtime).await? {
                runtime.load(&self.modify.result, &row);
                return Ok(true);
            }
        }
        Ok(false)
    }
}
