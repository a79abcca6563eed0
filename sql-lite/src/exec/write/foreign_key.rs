//! Checks of foreign keys.
//!
//! A check states that if any child refers to certain values, a parent must have them. It is evaluated on the tables as
//! they are when it runs. So it does not matter what has happened to the rows since the check was recorded, and the
//! same check serves the end of a statement and the commit.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_types::{Isolation, Key, Strength};

use super::reference::{Reference, SEARCHES_MAX, Values, children_keep_changing};
use super::row::index_codec;
use super::{YIELD_ROWS, element_bytes};
use crate::context::{Environment, Reservation};
use crate::error::Result;
use crate::exec::ExecContext;
use crate::schema::{ForeignKey, Oid, Snapshot, Table};
use crate::value::Datum;

/// Identifies a foreign key. The order is that of creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyId {
    pub(super) key: Oid,
    table: Oid,
}

impl KeyId {
    fn of(reference: &Reference) -> Self {
        Self { key: reference.key.id, table: reference.child.header.id }
    }

    /// Returns the foreign key and its table, unless one of them has been dropped.
    pub(super) fn resolve(self, snapshot: &Snapshot) -> Option<(&Arc<Table>, &ForeignKey)> {
        let table = snapshot.table(self.table)?;
        Some((table, table.foreign_keys.iter().find(|key| key.id == self.key)?))
    }
}

/// The values to check for one foreign key.
#[derive(Default, Clone)]
pub(super) struct KeyChecks {
    /// The values that children were given, each with the primary index key of one of those children.
    referenced: BTreeMap<Values, Key>,
    /// The values that parents have lost.
    removed: BTreeSet<Values>,
}

impl KeyChecks {
    pub(super) fn merge(&mut self, other: &Self) {
        self.referenced.extend(other.referenced.clone());
        self.removed.extend(other.removed.iter().cloned());
    }

    pub(super) fn size_bytes(&self) -> usize {
        let keys: usize = self.referenced.values().map(|key| key.as_bytes().len()).sum();
        size_of::<Self>()
            + keys
            + self.referenced.keys().chain(&self.removed).map(|it| element_bytes(it)).sum::<usize>()
    }

    pub(super) async fn run(&self, reference: &Reference, context: &ExecContext) -> Result<()> {
        // The transaction has deleted the entries of removed values, so it needs no further lock on them.
        let removed = without_parent(reference, self.removed.iter().collect(), false, context).await?;
        if let Some(values) = first_with_child(reference, &removed, context).await? {
            return Err(reference.still_referenced(&values, &context.env));
        }
        let referenced = self.referenced.keys().collect();
        let missing = without_parent(reference, referenced, true, context).await?;
        let Some(&first) = missing.first() else { return Ok(()) };
        // Usually the child that caused the check is still there, which saves a search that may read the whole table.
        let child = self.referenced.get(first).cloned();
        for row in reference.read_children(child.into_iter().collect(), None, context).await? {
            if reference.child_values(&row, &context.env)?.as_ref() == Some(first) {
                return Err(reference.missing_parent(first, &context.env));
            }
        }
        let orphaned = first_with_child(reference, &missing, context).await?;
        orphaned.map_or(Ok(()), |values| Err(reference.missing_parent(&values, &context.env)))
    }
}

/// Returns those of `values` that no parent has. With `locks`, keeps the others from being removed.
pub(super) async fn without_parent<'a>(
    reference: &Reference,
    values: Vec<&'a Values>,
    locks: bool,
    context: &ExecContext,
) -> Result<BTreeSet<&'a Values>> {
    let mut missing = BTreeSet::new();
    for chunk in values.chunks(YIELD_ROWS) {
        let exists = reference.find_parents(chunk, locks, context).await?;
        missing.extend(chunk.iter().zip(exists).filter_map(|(values, exists)| (!exists).then_some(*values)));
        context.env.work.yield_after_batch().await;
    }
    Ok(missing)
}

/// Returns one of `values` that a child refers to, if there is any. Under READ COMMITTED, waits for a transaction that
/// is deleting the child, as PostgreSQL does.
pub(super) async fn first_with_child(
    reference: &Reference,
    values: &BTreeSet<&Values>,
    context: &ExecContext,
) -> Result<Option<Values>> {
    let mut memory = context.memory.reserve();
    for _ in 0..SEARCHES_MAX {
        let Some((key, found)) = reference.find_children(values, 1, &mut memory, context).await?.pop() else {
            return Ok(None);
        };
        if context.txn().isolation() != Isolation::ReadCommitted {
            return Ok(Some(found));
        }
        if let Some(row) = reference.read_children(vec![key], Some(Strength::KeyShared), context).await?.pop()
            && reference.child_values(&row, &context.env)?.as_ref() == Some(&found)
        {
            return Ok(Some(found));
        }
    }
    Err(children_keep_changing())
}

/// The checks that the changes of one statement need.
pub(super) struct Checks {
    pub(super) by_key: BTreeMap<KeyId, KeyChecks>,
    memory: Reservation,
}

impl Checks {
    pub(super) fn new(context: &ExecContext) -> Self {
        Self { by_key: BTreeMap::new(), memory: context.memory.reserve() }
    }

    /// Records that a child row was inserted or has changed its reference.
    pub(super) fn add_child(&mut self, reference: &Reference, row: &[Datum], env: &Environment) -> Result<()> {
        let Some(values) = required_parent(reference, row, env)? else { return Ok(()) };
        let referenced = &mut self.by_key.entry(KeyId::of(reference)).or_default().referenced;
        if let Entry::Vacant(entry) = referenced.entry(values) {
            let key = index_codec(&reference.child, 0).row_key(row)?;
            self.memory.grow(element_bytes(entry.key()) + key.as_bytes().len())?;
            entry.insert(key);
        }
        Ok(())
    }

    /// Records that a parent row no longer has `values`.
    pub(super) fn add_removed(&mut self, reference: &Reference, values: Values) -> Result<()> {
        self.memory.grow(element_bytes(&values))?;
        self.by_key.entry(KeyId::of(reference)).or_default().removed.insert(values);
        Ok(())
    }
}

/// Returns the values that a parent of `row` must have, or `None` if it needs none.
fn required_parent(reference: &Reference, row: &[Datum], env: &Environment) -> Result<Option<Values>> {
    let values = reference.child_values(row, env)?;
    if values.is_none() && reference.key.match_full && reference.columns.iter().any(|pair| !row[pair.child].is_null()) {
        let detail = "MATCH FULL does not allow mixing of null and nonnull key values.";
        return Err(reference.invalid_child(detail.to_owned(), env));
    }
    Ok(values)
}

/// Checks that complete rows of `table` satisfy a foreign key in the statement's snapshot, even if it is deferred. The
/// caller makes sure that no writer can violate the key afterwards.
pub(crate) async fn check_references(
    table: &Arc<Table>,
    key: &ForeignKey,
    rows: &[Vec<Datum>],
    context: &ExecContext,
) -> Result<()> {
    let reference = Reference::new(table, key, &context.catalog.snapshot())?;
    let required = rows.iter().filter_map(|row| required_parent(&reference, row, &context.env).transpose());
    let required = required.collect::<Result<BTreeSet<_>>>()?;
    let missing = without_parent(&reference, required.iter().collect(), false, context).await?;
    missing.first().map_or(Ok(()), |values| Err(reference.missing_parent(values, &context.env)))
}
