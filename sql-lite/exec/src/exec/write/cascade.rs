//! Follows written changes along foreign keys, and applies the referential actions.
//!
//! Each action is written like a statement of its own: its searches do not see its writes, and it is complete before
//! the next one searches. So two actions on one row see each other, and one action changes a child only once. Its
//! events are processed in the next round, so a long chain of references needs no recursion.
//!
//! The deletions from one table in a round share their events. Otherwise the number of searches would double in each
//! round for a table with two keys to itself. Updates cannot, because changes from 1 to 2 and from 2 to 3 by different
//! actions must be applied in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_sql_planner::bind::bind_table;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Oid, ReferentialAction};
use flotilla_sql_types::value::{Datum, cast};
use flotilla_types::{Key, Purpose, Strength, Wait};
use futures::future::BoxFuture;

use super::batch::Change;
use super::events::{Chunk, EventReader, Events, Group, Kind};
use super::foreign_key::{KeyChanges, first_with_child, no_details, run_checks};
use super::reference::{Reference, SEARCHES_MAX, SearchSeries, Values, children_keep_changing};
use super::row::{complete_row, may_read, row_decoder};
use super::writer::Writer;
use crate::exec::ExecContext;
use crate::spill::KeySet;
use crate::transaction::KeyLock;

/// Applies the actions in `keys` and all that follow from them, and adds the checks that those need.
pub(super) fn propagate<'a>(keys: &'a mut KeyChanges, context: &'a ExecContext) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let snapshot = context.catalog.snapshot();
        // The events of the next round. Those of deletions have their table.
        let mut next: Vec<(Option<Oid>, Events)> = vec![(None, std::mem::take(&mut keys.actions))];
        let mut cascade = Cascade { context, keys, bound: BTreeMap::new() };
        while !next.is_empty() {
            for (_, events) in std::mem::take(&mut next) {
                let mut reader = events.into_reader(&context.env).await?;
                while let Some(group) = reader.group() {
                    let reference = group.id.reference(&snapshot)?;
                    let deletes = group.kind == Kind::Deleted && reference.action(false) == ReferentialAction::Cascade;
                    let table = deletes.then_some(reference.child.header.id);
                    let shared = next.iter().position(|(other, _)| deletes && *other == table);
                    if let Some(at) = shared {
                        cascade.keys.actions = std::mem::take(&mut next[at].1);
                    }
                    cascade.apply(group, &reference, &mut reader).await?;
                    let events = std::mem::take(&mut cascade.keys.actions);
                    match shared {
                        Some(at) => next[at].1 = events,
                        None if events.is_empty() => {}
                        None => next.push((table, events)),
                    }
                }
            }
        }
        Ok(())
    })
}

struct Cascade<'a> {
    context: &'a ExecContext,
    keys: &'a mut KeyChanges,
    bound: BTreeMap<Oid, Arc<BoundTable>>,
}

/// An action of one foreign key that is being applied.
struct Action<'a> {
    reference: &'a Reference,
    action: ReferentialAction,
    /// Whether the parents were updated, and not deleted.
    is_update: bool,
    writer: Writer,
    /// The primary index keys of the children that have been changed for the current chunk. If a later chunk locks one
    /// of them, it finds the row absent if the change was streamed, and otherwise its old values, which it ignores.
    changed: KeySet,
}

impl Cascade<'_> {
    /// Applies the action for the events of `group`, at which `reader` is.
    async fn apply(&mut self, group: Group, reference: &Reference, reader: &mut EventReader) -> Result<()> {
        let (context, is_update) = (self.context, group.kind == Kind::Updated);
        let (writer, changed) = (Writer::new(context), KeySet::new(&context.env));
        let mut action = Action { reference, action: reference.action(is_update), is_update, writer, changed };
        let (mut is_first, mut has_changed) = (true, false);
        let (mut series, mut defaults) = (SearchSeries::default(), Events::default());
        while let Some(chunk) = reader.next_chunk(group, reference, is_first, context).await? {
            is_first = false;
            let wanted: BTreeSet<&Values> = chunk.events.keys().collect();
            let mut series = (!chunk.is_whole).then_some(&mut series);
            // Unlike NO ACTION, this is never deferred, and another parent cannot take over the values.
            if action.action == ReferentialAction::Restrict {
                match first_with_child(reference, &wanted, series, context).await? {
                    Some(values) => return Err(reference.still_referenced(&values, &context.env)),
                    None => continue,
                }
            }
            let mut searches = 1;
            // A repeated search needs a new snapshot, so it is not part of the series.
            while !self.change_children(&mut action, &chunk, &wanted, series.take()).await? {
                searches += 1;
                if searches > SEARCHES_MAX {
                    return Err(children_keep_changing());
                }
            }
            has_changed |= !action.changed.is_empty();
            action.changed.clear();
            // The default may be the removed value. The child's reference is then unchanged, and would not be checked.
            if action.action == ReferentialAction::SetDefault {
                for values in &wanted {
                    defaults.add(reference, Kind::Removed, values, &no_details, &context.env)?;
                    defaults.flush().await?;
                }
            }
        }
        drop(series);
        if has_changed {
            let frees_space = action.frees_space();
            write(Box::pin(action.writer.finish(context)), frees_space, context).await?;
        }
        if !defaults.is_empty() {
            let mut reader = defaults.into_reader(&context.env).await?;
            run_checks(Group { kind: Kind::Removed, ..group }, &mut reader, context).await?;
        }
        Ok(())
    }

    /// Locks and changes the children of the parents in `chunk`, whose values are `wanted`.
    ///
    /// Returns false if a child was gone when it was locked, which only READ COMMITTED allows. It may have got another
    /// primary key, so the search must be repeated. No child can be added, so otherwise none is missing.
    async fn change_children(
        &mut self,
        action: &mut Action<'_>,
        chunk: &Chunk,
        wanted: &BTreeSet<&Values>,
        series: Option<&mut SearchSeries>,
    ) -> Result<bool> {
        let (context, mut is_complete) = (self.context, true);
        let Some(mut search) = action.reference.search_children(wanted, series, context).await? else {
            return Ok(true);
        };
        loop {
            let page = search.next_page(usize::MAX, context).await?;
            if page.is_empty() {
                return Ok(is_complete);
            }
            let mut keys = Vec::with_capacity(page.len());
            for (key, _) in page {
                if !action.changed.contains(key.as_bytes()).await? {
                    keys.push(key);
                }
            }
            is_complete &= Box::pin(self.change_page(action, chunk, &keys)).await?;
        }
    }

    /// Locks and changes the children with the primary index keys `keys`. Returns whether all are still children.
    async fn change_page(&mut self, action: &mut Action<'_>, chunk: &Chunk, keys: &[Key]) -> Result<bool> {
        let (context, reference) = (self.context, action.reference);
        let (target, decode) = (self.bind(reference).await?, row_decoder(&reference.child, &context.env)?);
        let as_owner = ExecContext { env: context.env.as_owner_of(&reference.child.header), ..context.clone() };
        // The user needs no privilege on the children, so an expression that fails must not quote them.
        let is_readable = may_read(&reference.child, &context.env);
        let hide = |error: SqlError| if is_readable { error } else { error.without_values() };
        let (lock, mut rest, mut is_complete) = (KeyLock::Present(action.strength()), keys, true);
        while !rest.is_empty() {
            let rows = context.txn().lock_some(rest, lock, Wait::Block).await?;
            rest = &rest[rows.len()..];
            for row in rows {
                let Some(row) = row else {
                    is_complete = false;
                    continue;
                };
                let old = decode(&row.key, &row.value)?;
                let values = reference.child_values(&old, &context.env)?;
                let Some(parent) = values.and_then(|values| chunk.events.get(&values)) else {
                    is_complete = false;
                    continue;
                };
                action.changed.insert(row.key.as_bytes()).await?;
                let new = action.child_after(&target, &old, parent, &as_owner).await.map_err(hide)?;
                let change = Change { target: &target, old: Some(&old), new: new.as_deref() };
                action.writer.add(change, &as_owner).map_err(hide)?;
                self.keys.add(change, context)?;
                self.keys.flush().await?;
                if action.writer.should_stream(context) {
                    let frees_space = action.frees_space();
                    write(action.writer.stream_batch(true, context), frees_space, context).await?;
                }
            }
            context.env.work.yield_after_batch().await;
        }
        Ok(is_complete)
    }

    /// Prepares the child table of `reference` for being written.
    async fn bind(&mut self, reference: &Reference) -> Result<Arc<BoundTable>> {
        let table = &reference.child;
        if let Some(bound) = self.bound.get(&table.header.id) {
            return Ok(bound.clone());
        }
        self.context.catalog.use_relation(table.header.id, true).await?;
        let bound = Arc::new(bind_table(table, &self.context.env)?);
        self.bound.insert(table.header.id, bound.clone());
        Ok(bound)
    }
}

impl Action<'_> {
    fn deletes(&self) -> bool {
        self.action == ReferentialAction::Cascade && !self.is_update
    }

    /// Clearing the references to deleted rows adds no data, and must not block the deletion on a full disk.
    fn frees_space(&self) -> bool {
        self.action == ReferentialAction::SetNull && !self.is_update
    }

    fn strength(&self) -> Strength {
        let Reference { child, columns, .. } = self.reference;
        let changes_key = child.key_positions().any(|key| columns.iter().any(|pair| pair.child == key));
        if self.deletes() || changes_key { Strength::Removal } else { Strength::NoKeyExclusive }
    }

    /// Returns the row `child` after the action, or `None` if it is deleted. `parent` has its parent's new values.
    async fn child_after(
        &self,
        target: &BoundTable,
        child: &[Datum],
        parent: &[Datum],
        context: &ExecContext,
    ) -> Result<Option<Vec<Datum>>> {
        if self.deletes() {
            return Ok(None);
        }
        let mut row = child.to_vec();
        for (position, pair) in self.reference.columns.iter().enumerate() {
            row[pair.child] = match self.action {
                ReferentialAction::Cascade => {
                    cast(parent[position].clone(), pair.parent_type, pair.child_type, false, &context.env)?
                }
                ReferentialAction::SetDefault => context.evaluate_on_row(&target.defaults[pair.child], child).await?,
                _ => Datum::Null,
            };
            context.memory.track(&row[pair.child])?;
        }
        complete_row(target, Some(child), &mut row, context)?;
        Ok(Some(row))
    }
}

/// Runs `writes`, with the purpose [`Purpose::FreeSpace`] if `frees_space` is set.
async fn write(writes: BoxFuture<'_, Result<()>>, frees_space: bool, context: &ExecContext) -> Result<()> {
    if !frees_space {
        return writes.await;
    }
    context.txn().set_purpose(Purpose::FreeSpace).await?;
    let written = writes.await;
    let restored = context.txn().set_purpose(Purpose::Data).await;
    written.and(restored)
}
