//! Follows written changes along foreign keys: applies the referential actions, and collects the checks.
//!
//! Each action is applied to all affected children at once and written before the next one searches, so two actions on
//! one row see each other. Its changes then join a queue, so a long chain of references needs no recursion.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use flotilla_types::{Purpose, Strength};

use super::batch::{Batch, Change};
use super::foreign_key::{Checks, first_with_child, without_parent};
use super::reference::{Reference, SEARCHES_MAX, Values, children_keep_changing};
use super::row::{complete_row, may_read};
use super::{YIELD_ROWS, element_bytes};
use crate::bind::bind_table;
use crate::error::{Result, SqlError};
use crate::exec::ExecContext;
use crate::plan::BoundTable;
use crate::schema::{Oid, ReferentialAction, Table};
use crate::value::{Datum, cast};

/// The values that parents have lost, each with the parent's new row unless it was deleted.
type Removed<'a> = BTreeMap<Values, Option<&'a [Datum]>>;

/// Applies all actions that follow from `written`, and adds the checks that are needed to `checks`.
pub(super) async fn propagate(written: Batch, checks: &mut Checks, context: &ExecContext) -> Result<()> {
    let snapshot = context.catalog.snapshot();
    let mut cascade = Cascade { context, checks, queue: VecDeque::from([written]), bound: BTreeMap::new() };
    while let Some(batch) = cascade.queue.pop_front() {
        let mut by_table = BTreeMap::<Oid, Vec<&Change>>::new();
        for change in batch.changes() {
            by_table.entry(change.target.table.header.id).or_default().push(change);
        }
        for (id, changes) in by_table {
            if changes.iter().any(|change| change.old.is_some()) {
                for (child, key) in snapshot.foreign_keys_to(id) {
                    cascade.parents_changed(&Reference::new(child, key, &snapshot)?, &changes).await?;
                }
            }
            let table = &changes[0].target.table;
            for key in &table.foreign_keys {
                cascade.children_changed(&Reference::new(table, key, &snapshot)?, &changes).await?;
            }
        }
    }
    Ok(())
}

struct Cascade<'a> {
    context: &'a ExecContext,
    checks: &'a mut Checks,
    /// The batches that have been written but not followed.
    queue: VecDeque<Batch>,
    bound: BTreeMap<Oid, Arc<BoundTable>>,
}

impl Cascade<'_> {
    async fn children_changed(&mut self, reference: &Reference, changes: &[&Change]) -> Result<()> {
        for chunk in changes.chunks(YIELD_ROWS) {
            for Change { old, new, .. } in chunk {
                let Some(new) = new else { continue };
                let differs =
                    |old: &Vec<Datum>| reference.columns.iter().any(|pair| old[pair.child] != new[pair.child]);
                if old.as_ref().is_none_or(differs) {
                    self.checks.add_child(reference, new, &self.context.env)?;
                }
            }
            if chunk.len() == YIELD_ROWS {
                self.context.env.work.yield_after_batch().await;
            }
        }
        Ok(())
    }

    async fn parents_changed(&mut self, reference: &Reference, changes: &[&Change]) -> Result<()> {
        let (mut deleted, mut updated) = (Removed::new(), Removed::new());
        let mut memory = self.context.memory.reserve();
        for Change { old, new, .. } in changes {
            let Some(values) = old.as_ref().and_then(|old| reference.parent_values(old)) else { continue };
            if new.as_ref().and_then(|new| reference.parent_values(new)).as_ref() != Some(&values) {
                memory.grow(element_bytes(&values))?;
                let removed = if new.is_some() { &mut updated } else { &mut deleted };
                removed.insert(values, new.as_deref());
            }
        }
        self.apply(reference, reference.key.on_delete, deleted).await?;
        self.apply(reference, reference.key.on_update, updated).await
    }

    async fn apply(&mut self, reference: &Reference, action: ReferentialAction, removed: Removed<'_>) -> Result<()> {
        let context = self.context;
        let must_have_no_child = match action {
            _ if removed.is_empty() => return Ok(()),
            ReferentialAction::NoAction => {
                return removed.into_keys().try_for_each(|values| self.checks.add_removed(reference, values));
            }
            // Unlike NO ACTION, this is never deferred, and another parent cannot take over the values.
            ReferentialAction::Restrict => removed.keys().collect(),
            ReferentialAction::Cascade | ReferentialAction::SetNull => {
                return self.change_children(reference, action, &removed).await;
            }
            // The default may be the removed value. The child's reference is then unchanged, and would not be checked.
            ReferentialAction::SetDefault => {
                self.change_children(reference, action, &removed).await?;
                without_parent(reference, removed.keys().collect(), false, context).await?
            }
        };
        let referenced = first_with_child(reference, &must_have_no_child, context).await?;
        referenced.map_or(Ok(()), |values| Err(reference.still_referenced(&values, &context.env)))
    }

    async fn change_children(
        &mut self,
        reference: &Reference,
        action: ReferentialAction,
        removed: &Removed<'_>,
    ) -> Result<()> {
        let context = self.context;
        let mut searches = 1;
        let mut batch = loop {
            match self.plan_action(reference, action, removed).await? {
                Some(batch) => break batch,
                None if searches < SEARCHES_MAX => searches += 1,
                None => return Err(children_keep_changing()),
            }
        };
        if batch.changes().is_empty() {
            return Ok(());
        }
        if matches!(action, ReferentialAction::SetNull) && removed.values().all(Option::is_none) {
            // Clearing the references to deleted rows adds no data, and must not block the deletion on a full disk.
            context.txn().set_purpose(Purpose::FreeSpace).await?;
            let written = batch.write(context).await;
            let restored = context.txn().set_purpose(Purpose::Data).await;
            written.and(restored)?;
        } else {
            batch.write(context).await?;
        }
        self.queue.push_back(batch);
        Ok(())
    }

    /// Locks the children of `removed`, and returns the changes that an action makes to them.
    ///
    /// Returns `None` if a child was gone when it was locked, which only READ COMMITTED allows. It may have got another
    /// primary key, so the search must be repeated. No child can be added, so otherwise none is missing.
    async fn plan_action(
        &mut self,
        reference: &Reference,
        action: ReferentialAction,
        removed: &Removed<'_>,
    ) -> Result<Option<Batch>> {
        let context = self.context;
        let (wanted, mut memory) = (removed.keys().collect(), context.memory.reserve());
        let children = reference.find_children(&wanted, usize::MAX, &mut memory, context).await?;
        let mut batch = Batch::new(context);
        if children.is_empty() {
            return Ok(Some(batch));
        }
        let target = self.bind(&reference.child).await?;
        let as_owner = ExecContext { env: context.env.as_owner_of(&reference.child.header), ..context.clone() };
        // The user needs no privilege on the children, so an expression that fails must not quote them.
        let is_readable = may_read(&reference.child, &context.env);
        let hide = |error: SqlError| if is_readable { error } else { error.without_values() };
        let deletes = matches!(action, ReferentialAction::Cascade) && removed.values().all(Option::is_none);
        let changes_key = reference.child.key_positions().any(|key| reference.columns.iter().any(|it| it.child == key));
        let strength = if deletes || changes_key { Strength::Removal } else { Strength::NoKeyExclusive };
        for chunk in children.chunks(YIELD_ROWS) {
            let keys = chunk.iter().map(|(key, _)| key.clone()).collect();
            for old in reference.read_children(keys, Some(strength), context).await? {
                let values = reference.child_values(&old, &context.env)?;
                let Some(parent) = values.and_then(|values| removed.get(&values)) else { continue };
                let new = child_after(action, reference, &target, &old, *parent, &as_owner).await.map_err(hide)?;
                batch.add(Change { target: target.clone(), old: Some(old), new }, &as_owner.env).map_err(hide)?;
            }
            context.env.work.yield_after_batch().await;
        }
        Ok((batch.changes().len() == children.len()).then_some(batch))
    }

    /// Prepares a table for being written.
    async fn bind(&mut self, table: &Arc<Table>) -> Result<Arc<BoundTable>> {
        if let Some(bound) = self.bound.get(&table.header.id) {
            return Ok(bound.clone());
        }
        self.context.catalog.use_relation(table.header.id, true).await?;
        let bound = Arc::new(bind_table(table, &self.context.env)?);
        self.bound.insert(table.header.id, bound.clone());
        Ok(bound)
    }
}

/// Returns the row `child` after an action, or `None` if it is deleted. `parent` is the new row of its parent.
async fn child_after(
    action: ReferentialAction,
    reference: &Reference,
    target: &BoundTable,
    child: &[Datum],
    parent: Option<&[Datum]>,
    context: &ExecContext,
) -> Result<Option<Vec<Datum>>> {
    let mut row = child.to_vec();
    for pair in &reference.columns {
        row[pair.child] = match (action, parent) {
            (ReferentialAction::Cascade, None) => return Ok(None),
            (ReferentialAction::Cascade, Some(parent)) => {
                cast(parent[pair.parent].clone(), pair.parent_type, pair.child_type, false, &context.env)?
            }
            (ReferentialAction::SetDefault, _) => context.evaluate_on_row(&target.defaults[pair.child], child).await?,
            _ => Datum::Null,
        };
    }
    complete_row(target, &mut row, context)?;
    Ok(Some(row))
}
