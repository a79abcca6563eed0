//! Computes the changes of `INSERT`, `UPDATE` and `DELETE`, and passes them to the statement's writes.

use flotilla_sql_planner::plan::{Action, Expr, JoinKind, Modify, OnConflict, Plan, Var};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;
use flotilla_types::Strength;

use super::rows::Buffer;
use super::{BATCH_BYTES, BATCH_ROWS, Demand, Operator, Runtime};
use crate::exec::write::Modifications;

/// Returns whether the plan changes a table, possibly in a CTE.
pub(in crate::exec) fn modifies(plan: &Plan) -> bool {
    top_modify(plan).is_some() || plan.inputs().into_iter().any(modifies)
}

/// Returns the `Modify` node of a statement with the plan `root`, unless the statement begins with CTEs.
pub(super) fn top_modify(root: &Plan) -> Option<&Modify> {
    match root {
        Plan::Compute { input, .. } => top_modify(input),
        Plan::Modify(modify) => Some(modify),
        _ => None,
    }
}

const fn is_upsert(modify: &Modify) -> bool {
    matches!(modify.action, Action::Insert { on_conflict: Some(_), .. })
}

/// Returns what the statement with the plan `root` may do.
fn modifications(root: &Plan) -> Modifications<'_> {
    let (mut nodes, mut pending) = (Vec::<&Modify>::new(), vec![root]);
    while let Some(plan) = pending.pop() {
        if let Plan::Modify(modify) = plan {
            nodes.push(modify);
        }
        pending.extend(plan.inputs());
    }
    let may_remove = nodes.iter().any(|modify| match &modify.action {
        Action::Insert { on_conflict, .. } => on_conflict.as_ref().is_some_and(|conflict| conflict.update.is_some()),
        Action::Update { .. } | Action::Delete { .. } => true,
    });
    let has_upsert = nodes.iter().any(|modify| is_upsert(modify));
    let only_inserts = if let [modify] = nodes[..] { Some(&modify.target) } else { None };
    Modifications { may_remove, has_upsert, only_inserts: only_inserts.filter(|_| !may_remove && !has_upsert) }
}

/// Returns whether the statement with the plan `root` has one `Modify` node. Only its outermost CTEs can be others.
fn modifies_once(root: &Plan) -> bool {
    match root {
        Plan::Compute { input, .. } => modifies_once(input),
        Plan::With { ctes, input } => !ctes.iter().any(|cte| modifies(&cte.body.plan)) && modifies_once(input),
        plan => matches!(plan, Plan::Modify(_)),
    }
}

/// Returns whether `plan` certainly reads no table row twice into the variables `row`.
fn reads_rows_once(plan: &Plan, row: &[Var]) -> bool {
    match plan {
        Plan::Scan(scan) => scan.columns.first().is_some_and(|(_, var)| row.contains(var)),
        Plan::Filter { input, .. }
        | Plan::Compute { input, .. }
        | Plan::Gather { input, .. }
        | Plan::Lock { input, .. } => reads_rows_once(input, row),
        Plan::Join(join) => matches!(join.kind, JoinKind::Semi | JoinKind::Anti) && reads_rows_once(&join.left, row),
        _ => false,
    }
}

pub(super) struct ModifyTable<'p> {
    modify: &'p Modify,
    /// Whether the plan could change a row twice, so that the statement must remember all changed rows.
    may_repeat: bool,
    /// Only `ON CONFLICT` saves rows, so that it can look for the conflicts of many in one request.
    input: Buffer<'p>,
    /// Whether `try_next` has left an input row in the slots for `next`.
    has_input: bool,
    /// Whether `try_next` has filled a batch, which `next` must write.
    is_flush_due: bool,
    position: usize,
    /// The number of saved rows whose conflicts have been read.
    prefetched: usize,
    /// The number of rows whose conflicts are read at a time. It shrinks if the conflicting rows are large.
    prefetch_size: usize,
}

impl<'p> ModifyTable<'p> {
    pub(super) fn new(modify: &'p Modify, runtime: &Runtime<'p>) -> Result<Self> {
        let saved = if is_upsert(modify) { runtime.live_vars(&modify.input) } else { Vec::new() };
        let input = Buffer::with_vars(&modify.input, saved, runtime)?;
        let is_distinct = match &modify.action {
            // `ON CONFLICT` itself rejects a second change of a row.
            Action::Insert { .. } => true,
            Action::Update { old, .. } | Action::Delete { old, .. } => reads_rows_once(&modify.input, old),
        };
        let may_repeat = !(is_distinct && modifies_once(runtime.root));
        Ok(Self {
            modify,
            may_repeat,
            input,
            has_input: false,
            is_flush_due: false,
            position: 0,
            prefetched: 0,
            prefetch_size: BATCH_ROWS,
        })
    }

    async fn next_input(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        let Action::Insert { new, on_conflict: Some(conflict) } = &self.modify.action else {
            return self.input.input.next(runtime).await;
        };
        if self.position == self.input.len() {
            self.input.discard(runtime);
            (self.position, self.prefetched) = (0, 0);
            while self.input.len() < BATCH_ROWS && self.input.bytes() < BATCH_BYTES && self.input.pull(runtime).await? {
            }
            if self.input.len() == 0 {
                return Ok(false);
            }
        }
        if self.position >= self.prefetched && self.position + 1 < self.input.len() {
            Box::pin(self.prefetch(new, conflict, runtime)).await?;
        }
        self.input.load(self.position, runtime);
        self.position += 1;
        Ok(true)
    }

    /// Reads the conflicts of the next saved rows.
    async fn prefetch(&mut self, new: &[Var], conflict: &OnConflict, runtime: &mut Runtime<'p>) -> Result<()> {
        let mut rows: Vec<Vec<Datum>> = Vec::new();
        for position in self.position..self.input.len().min(self.position + self.prefetch_size) {
            self.input.load(position, runtime);
            rows.push(runtime.values(new).collect());
        }
        let (target, lock) = (&self.modify.target, conflict_lock(self.modify, conflict));
        let count = runtime.writes().prefetch_conflicts(target, &conflict.arbiters, &rows, lock).await?;
        self.prefetched = self.position + count;
        self.prefetch_size = if count < rows.len() { count } else { self.prefetch_size.max(count + count.div_ceil(4)) };
        Ok(())
    }
}

/// Makes the change for the current input row. Returns the affected row, if there is one.
async fn apply<'p>(modify: &'p Modify, may_repeat: bool, runtime: &mut Runtime<'p>) -> Result<Option<Vec<Datum>>> {
    match &modify.action {
        Action::Insert { new, on_conflict: None } => {
            let row = runtime.values(new).collect();
            runtime.writes().insert(&modify.target, row).await.map(Some)
        }
        Action::Insert { new, on_conflict: Some(conflict) } => {
            Box::pin(upsert(modify, new, conflict, may_repeat, runtime)).await
        }
        Action::Update { old, assignments } => {
            let row = runtime.values(old).collect();
            update(modify, row, assignments, may_repeat, runtime).await
        }
        Action::Delete { old, .. } => {
            let row: Vec<Datum> = runtime.values(old).collect();
            let is_first = runtime.writes().delete(&modify.target, &row, may_repeat).await?;
            Ok(is_first.then_some(row))
        }
    }
}

/// Like [`apply`] for a row that the statement cannot meet again, but returns `None` if the change may have to wait.
fn try_apply(modify: &Modify, runtime: &mut Runtime<'_>) -> Result<Option<Vec<Datum>>> {
    let (old, assignments) = match &modify.action {
        Action::Delete { old, .. } => (old, None),
        Action::Update { old, assignments } if assignments.iter().all(|(_, expr)| expr.is_immediate()) => {
            (old, Some(assignments))
        }
        _ => return Ok(None),
    };
    let (old, mut new): (Vec<Datum>, Option<Vec<Datum>>) = (runtime.values(old).collect(), None);
    if let Some(assignments) = assignments {
        let new = new.insert(old.clone());
        for (position, expr) in assignments {
            new[*position] = runtime.eval_now(expr)?;
        }
    }
    runtime.writes().change(&modify.target, &old, new.as_deref_mut())?;
    Ok(Some(new.unwrap_or(old)))
}

async fn flush(runtime: &mut Runtime<'_>) -> Result<()> {
    let statement = modifications(runtime.root);
    runtime.writes().flush(statement).await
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
    may_repeat: bool,
    runtime: &mut Runtime<'p>,
) -> Result<Option<Vec<Datum>>> {
    let mut row: Vec<Datum> = runtime.values(new).collect();
    // `excluded` includes the generated columns.
    for (position, expr) in &modify.target.generated {
        row[*position] = modify.target.compute(expr, &row, runtime.env())?;
        runtime.set(new[*position], row[*position].clone())?;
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
    update(modify, existing, &action.assignments, may_repeat, runtime).await
}

async fn update<'p>(
    modify: &'p Modify,
    old: Vec<Datum>,
    assignments: &'p [(usize, Expr)],
    may_repeat: bool,
    runtime: &mut Runtime<'p>,
) -> Result<Option<Vec<Datum>>> {
    let mut new = old.clone();
    for (position, expr) in assignments {
        new[*position] = runtime.eval(expr).await?;
    }
    runtime.writes().update(&modify.target, &old, new, may_repeat).await
}

impl<'p> Operator<'p> for ModifyTable<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, _: Demand) {
        (self.has_input, self.position, self.prefetched) = (false, 0, 0);
        self.input.open(runtime, Demand::All);
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if std::mem::take(&mut self.is_flush_due) {
            flush(runtime).await?;
        }
        while std::mem::take(&mut self.has_input) || self.next_input(runtime).await? {
            if let Some(row) = apply(self.modify, self.may_repeat, runtime).await? {
                runtime.load(&self.modify.result, &row);
                if runtime.writes().is_flush_due() {
                    flush(runtime).await?;
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Updates and deletes most rows, and finds the end of the input, without the large future of `next`.
    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        if self.has_input || self.is_flush_due || is_upsert(self.modify) {
            return Ok(None);
        }
        let has_row = self.input.input.try_next(runtime)?;
        if has_row == Some(true)
            && !self.may_repeat
            && let Some(row) = try_apply(self.modify, runtime)?
        {
            runtime.load(&self.modify.result, &row);
            self.is_flush_due = runtime.writes().is_flush_due();
            return Ok(Some(true));
        }
        self.has_input = has_row == Some(true);
        Ok(has_row.filter(|has_row| !has_row))
    }
}
