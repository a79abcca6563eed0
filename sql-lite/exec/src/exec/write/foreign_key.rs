//! Records what changes of rows mean for foreign keys, and runs the checks.
//!
//! A check states that if any child refers to certain values, a parent must have them. It is evaluated on the tables as
//! they are when it runs. So it does not matter what has happened to the rows since the check was recorded, and the
//! same check serves the end of a statement and the commit.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{ForeignKey, Oid, ReferentialAction, Table};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Isolation, Key, Strength};
use futures::future::BoxFuture;
use smallvec::SmallVec;

use super::batch::Change;
use super::events::{Chunk, EventReader, Events, Group, Kind};
use super::reference::{Reference, SEARCHES_MAX, SearchSeries, Values, children_keep_changing};
use super::row::index_codec;
use crate::exec::ExecContext;

/// The events that the changes of one statement have caused.
#[derive(Default)]
pub(super) struct KeyChanges {
    /// The events that need a check.
    pub(super) checks: Events,
    /// The events that need an action, and have not been taken for it yet.
    pub(super) actions: Events,
    tables: SmallVec<TableKeys, 1>,
}

/// The foreign keys of a table that has been changed, without the disabled ones.
struct TableKeys {
    table: Oid,
    to_parents: Vec<Reference>,
    /// `None` until a row is updated or deleted.
    from_children: Option<Vec<Reference>>,
}

impl KeyChanges {
    /// Records the events of a change. Call [`Self::flush`] afterwards, if it is due.
    pub(super) fn add(&mut self, Change { target, old, new }: Change<'_>, context: &ExecContext) -> Result<()> {
        let (table, env) = (&target.table, &context.env);
        if env.settings.skips_foreign_keys {
            return env.settings.check_replication_role(&env.roles);
        }
        let position = self.position_of(table, old.is_some(), context)?;
        let TableKeys { to_parents, from_children, .. } = &self.tables[position];
        if let Some(old) = old {
            for reference in from_children.iter().flatten() {
                // A change from 1.0 to 1.00 keeps every reference valid, but it does fire an action.
                let has_action = reference.action(true) != ReferentialAction::NoAction;
                let is_same = if has_action { Datum::is_identical } else { Datum::eq };
                let is_kept =
                    |new: &[Datum]| reference.columns.iter().all(|pair| is_same(&old[pair.parent], &new[pair.parent]));
                if new.is_some_and(is_kept) {
                    continue;
                }
                let Some(values) = reference.parent_values(old) else { continue };
                let kind = if new.is_some() { Kind::Updated } else { Kind::Deleted };
                if reference.action(kind == Kind::Updated) == ReferentialAction::NoAction {
                    self.checks.add(reference, Kind::Removed, &values, &no_details, env)?;
                    continue;
                }
                let values_in = |row: &[Datum]| reference.columns.iter().map(|pair| row[pair.parent].clone()).collect();
                self.actions.add(reference, kind, &values, &|| Ok(new.map_or_else(Vec::new, values_in)), env)?;
            }
        }
        let Some(new) = new else { return Ok(()) };
        for reference in to_parents {
            let is_kept = |old: &[Datum]| reference.columns.iter().all(|pair| old[pair.child] == new[pair.child]);
            if !old.is_some_and(is_kept)
                && let Some(values) = required_parent(reference, new, env)?
            {
                let row_key =
                    || index_codec(table, 0).row_key(new).map(|key| vec![Datum::Bytes(key.as_bytes().into())]);
                self.checks.add(reference, Kind::Referenced, &values, &row_key, env)?;
            }
        }
        Ok(())
    }

    /// Returns the position of `table` in `tables`, and finds its foreign keys if necessary.
    fn position_of(&mut self, table: &Arc<Table>, needs_children: bool, context: &ExecContext) -> Result<usize> {
        let (id, is_enabled) = (table.header.id, |key: &ForeignKey| !table.disabled_keys.contains(&key.id));
        let position = self.tables.iter().position(|keys| keys.table == id).unwrap_or(self.tables.len());
        if position == self.tables.len() {
            let keys = table.foreign_keys.iter().filter(|key| is_enabled(key));
            let references = keys.map(|key| Reference::new(table, key, &context.catalog.snapshot()));
            self.tables.push(TableKeys {
                table: id,
                to_parents: references.collect::<Result<_>>()?,
                from_children: None,
            });
        }
        if needs_children && self.tables[position].from_children.is_none() {
            let snapshot = context.catalog.snapshot();
            let keys = snapshot.foreign_keys_to(id).filter(|(_, key)| is_enabled(key));
            let references = keys.map(|(child, key)| Reference::new(child, key, &snapshot));
            self.tables[position].from_children = Some(references.collect::<Result<_>>()?);
        }
        Ok(position)
    }

    pub(super) fn is_flush_due(&self) -> bool {
        self.checks.is_flush_due() || self.actions.is_flush_due()
    }

    /// Moves the events to disk if there are too many.
    pub(super) async fn flush(&mut self) -> Result<()> {
        self.checks.flush().await?;
        self.actions.flush().await
    }
}

/// Returns the details of an event that has none.
pub(super) const fn no_details() -> Result<Vec<Datum>> {
    Ok(Vec::new())
}

/// Returns the values that a parent of `row` must have, or `None` if it needs none.
pub(super) fn required_parent(reference: &Reference, row: &[Datum], env: &Environment) -> Result<Option<Values>> {
    let values = reference.child_values(row, env)?;
    if values.is_none() && reference.key.match_full && reference.columns.iter().any(|pair| !row[pair.child].is_null()) {
        let detail = "MATCH FULL does not allow mixing of null and nonnull key values.";
        return Err(reference.invalid_child(detail.to_owned(), env));
    }
    Ok(values)
}

/// Runs the checks of `group`, at which `reader` must be. Fails with SQLSTATE 23503 if a child has no parent.
pub(super) fn run_checks<'a>(
    group: Group,
    reader: &'a mut EventReader,
    context: &'a ExecContext,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let (reference, mut is_first) = (group.id.reference(&context.catalog.snapshot())?, true);
        let mut series = SearchSeries::default();
        while let Some(chunk) = reader.next_chunk(group, &reference, is_first, context).await? {
            is_first = false;
            let series = (!chunk.is_whole).then_some(&mut series);
            let is_referenced = group.kind == Kind::Referenced;
            let missing = without_parent(&reference, &chunk, is_referenced, context).await?;
            if is_referenced {
                check_orphans(&reference, &missing, &chunk, series, context).await?;
            } else if let Some(values) = first_with_child(&reference, &missing, series, context).await? {
                return Err(reference.still_referenced(&values, &context.env));
            }
            context.env.work.yield_after_batch().await;
        }
        Ok(())
    })
}

/// Returns those values of `chunk` that no parent has. If `is_referenced`, keeps the others from being removed.
async fn without_parent<'a>(
    reference: &Reference,
    chunk: &'a Chunk,
    is_referenced: bool,
    context: &ExecContext,
) -> Result<BTreeSet<&'a Values>> {
    let values: Vec<&Values> = chunk.events.keys().collect();
    let exists = match is_referenced {
        true => reference.find_parents(&values, context).await?,
        false => reference.find_replacements(&values, context).await?,
    };
    Ok(values.into_iter().zip(exists).filter_map(|(values, exists)| (!exists).then_some(values)).collect())
}

/// Fails if a child still refers to one of the `missing` values of `chunk`.
async fn check_orphans(
    reference: &Reference,
    missing: &BTreeSet<&Values>,
    chunk: &Chunk,
    series: Option<&mut SearchSeries>,
    context: &ExecContext,
) -> Result<()> {
    let Some(&first) = missing.first() else { return Ok(()) };
    // Usually the child that caused the check is still there, which saves a search that may read the whole table.
    // The transaction may have given the table new storage since a check was deferred.
    let rows = storage_span(reference.child.header.id, reference.child.primary_index().storage);
    if let Some([Datum::Bytes(key)]) = chunk.events.get(first).map(Vec::as_slice)
        && rows.contains(&Key::new(key.to_vec()))
        && reference.refers_to(Key::new(key.to_vec()), first, None, context).await?
    {
        return Err(reference.missing_parent(first, &context.env));
    }
    let orphaned = first_with_child(reference, missing, series, context).await?;
    orphaned.map_or(Ok(()), |values| Err(reference.missing_parent(&values, &context.env)))
}

/// Returns one of `values` that a child refers to, if there is any. Under READ COMMITTED, waits for a transaction that
/// is deleting the child, as PostgreSQL does. For `series`, see [`Reference::search_children`].
pub(super) fn first_with_child<'a>(
    reference: &'a Reference,
    values: &'a BTreeSet<&'a Values>,
    mut series: Option<&'a mut SearchSeries>,
    context: &'a ExecContext,
) -> BoxFuture<'a, Result<Option<Values>>> {
    Box::pin(async move {
        for _ in 0..SEARCHES_MAX {
            // A repeated search needs a new snapshot, so it is not part of the series.
            let search = reference.search_children(values, series.take(), context).await?;
            let Some(mut search) = search else { return Ok(None) };
            let Some((key, found)) = search.next_page(1, context).await?.pop() else { return Ok(None) };
            if context.txn().isolation() != Isolation::ReadCommitted
                || reference.refers_to(key, &found, Some(Strength::KeyShared), context).await?
            {
                return Ok(Some(found));
            }
        }
        Err(children_keep_changing())
    })
}
