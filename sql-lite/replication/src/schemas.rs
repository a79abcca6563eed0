//! The published tables at each timestamp, and what a schema change means for their rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Actions, Column, ColumnDefault, ColumnId, Oid, Publication, Snapshot, Table};
use flotilla_types::{KeySpan, Timestamp};

/// The publications of a stream.
pub(crate) struct Subscription {
    database: Oid,
    names: BTreeSet<String>,
    /// The publications that had these names when the stream started. They count under their earlier names too.
    ids: BTreeSet<Oid>,
}

impl Subscription {
    /// Fails with SQLSTATE 42704 unless each of the publications `names` is in one of `catalogs`.
    pub(crate) fn new(database: Oid, names: BTreeSet<String>, catalogs: &[&Snapshot]) -> Result<Self> {
        let find = |name: &String| match catalogs.iter().find_map(|it| it.lookup_publication(database, name)) {
            Some(publication) => Ok(publication.header.id),
            None => Err(error!(UNDEFINED_OBJECT, "publication \"{name}\" does not exist")),
        };
        Ok(Self { database, ids: names.iter().map(find).collect::<Result<_>>()?, names })
    }

    /// Fails with SQLSTATE 55000 if a publication of `before` is missing from `after`. Another one of its name, later,
    /// would hide the gap.
    pub(crate) fn check_kept(&self, before: &Schema, after: &Schema) -> Result<()> {
        let [old, new] = [before, after].map(|schema| &schema.env.snapshot);
        let is_kept = |it: &Publication| {
            new.get(it.header.id).is_some_and(|_| self.ids.contains(&it.header.id))
                || new.lookup_publication(self.database, &it.header.name).is_some()
        };
        let Some(dropped) = old.publications(self.database).find(|it| self.includes(it) && !is_kept(it)) else {
            return Ok(());
        };
        let message = format!("publication \"{}\" was dropped or renamed at {}", dropped.header.name, after.from);
        Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{message}")
            .with_hint("Set the consumer up again, with a new slot and a new copy of the tables."))
    }

    fn includes(&self, publication: &Publication) -> bool {
        self.names.contains(&publication.header.name) || self.ids.contains(&publication.header.id)
    }

    /// Returns the tables that are published in `snapshot`, each with the kinds of change that are.
    pub(crate) fn tables(&self, snapshot: &Snapshot) -> BTreeMap<Oid, Actions> {
        let mut tables = BTreeMap::<Oid, Actions>::new();
        for publication in snapshot.publications(self.database) {
            if self.includes(publication) {
                for table in publication.tables(snapshot) {
                    *tables.entry(table.header.id).or_default() |= publication.actions;
                }
            }
        }
        tables
    }
}

/// One version of the catalog.
#[derive(Clone)]
pub(crate) struct Schema {
    /// The first timestamp of the round at which this version applies.
    pub(crate) from: Timestamp,
    /// Has the descriptors, with which it formats enums.
    pub(crate) env: Environment,
    pub(crate) published: Arc<BTreeMap<Oid, Actions>>,
}

impl Schema {
    pub(crate) fn table(&self, id: Oid) -> Option<&Arc<Table>> {
        self.env.snapshot.table(id)
    }

    /// Returns the table `id` if it is published.
    pub(crate) fn published(&self, id: Oid) -> Option<(&Arc<Table>, Actions)> {
        self.table(id).zip(self.published.get(&id).copied())
    }
}

/// Returns the position of the version that applies at `timestamp`, among the ascending `schemas` of a round.
pub(crate) fn position_at(schemas: &[Schema], timestamp: Timestamp) -> usize {
    schemas.partition_point(|schema| schema.from <= timestamp) - 1
}

pub(crate) fn rows_span(table: &Table) -> KeySpan {
    storage_span(table.header.id, table.primary_index().storage)
}

/// Returns the columns that are sent, with their positions. As in PostgreSQL, a subscriber computes the generated ones.
pub(crate) fn sent_columns(table: &Table) -> impl Iterator<Item = (usize, &Column)> {
    table.visible_columns().filter(|(_, column)| !matches!(column.default, Some(ColumnDefault::Generated(_))))
}

/// Returns the columns that are sent for `new`, but not for `old`.
pub(crate) fn added_columns<'a>(old: &Table, new: &'a Table) -> Vec<&'a Column> {
    let known: BTreeSet<_> = sent_columns(old).map(|(_, column)| column.id).collect();
    sent_columns(new).map(|(_, column)| column).filter(|column| !known.contains(&column.id)).collect()
}

/// Returns the columns by which a subscriber finds a row. It uses the primary key even if the identity is `FULL`.
pub(crate) fn key_columns(table: &Table) -> Option<BTreeSet<ColumnId>> {
    let index = table.identity_index().or(table.has_primary_key().then(|| table.primary_index()))?;
    Some(index.key_columns().collect())
}

/// How the changes of a table are found at the timestamp of a schema change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transition {
    /// From the versions at that timestamp, as at any other.
    Continues,
    /// The table did not exist or was empty, so all its rows are new.
    Filled,
    /// Likewise, after a truncation. A table that was unlogged is also sent again.
    Truncated,
    /// From all its rows before and after. The versions of a rewrite do not tell which rows have changed
    /// in its transaction, and a column with a default changes all rows without any version.
    Compared,
}

impl Transition {
    pub(crate) fn between(old: Option<&Arc<Table>>, new: &Arc<Table>) -> Self {
        let Some(old) = old else { return Self::Filled };
        // Without a key, no update could find a row whose new value is unknown. As in PostgreSQL, the subscriber's own
        // default then applies, provided that it is a constant.
        let is_sent = || key_columns(new).is_some() || new.history.computed_defaults != old.history.computed_defaults;
        let has_values =
            |column: &&Column| (column.missing_value.is_some() && is_sent()) || old.column(column.id).is_ok();
        if Arc::ptr_eq(old, new) {
            Self::Continues
        } else if new.history.truncations != old.history.truncations || !old.is_publishable() {
            Self::Truncated
        } else if new.is_load_of(old) {
            Self::Filled
        } else if rows_span(old) != rows_span(new) || added_columns(old, new).iter().any(has_values) {
            Self::Compared
        } else {
            Self::Continues
        }
    }
}

/// Fails with SQLSTATE 55000 if the schema change from `before` to `after` has altered the values of a published table.
pub(crate) fn check_values_are_kept(before: &Schema, after: &Schema) -> Result<()> {
    for id in after.published.keys().filter(|id| before.published.contains_key(id)) {
        let Some((old, new)) = before.table(*id).zip(after.table(*id)) else { continue };
        let is_emptied = matches!(Transition::between(Some(old), new), Transition::Filled | Transition::Truncated);
        let is_replaced = |column: &Column| {
            old.position_by_name(&column.name).is_some_and(|position| old.columns[position].id != column.id)
        };
        let has_renamed_label = |column: &Column| {
            let versions = column.ty.enum_id().map(|id| [before, after].map(|it| it.env.snapshot.user_type(Oid(id))));
            let Some([Some(old), Some(new)]) = versions else { return false };
            let mut labels = new.labels().iter().filter(|_| !Arc::ptr_eq(old, new));
            labels.any(|label| old.labels().iter().any(|it| it.id == label.id && it.name != label.name))
        };
        let mut columns = sent_columns(new).map(|(_, column)| column);
        let is_altered = new.history.conversions != old.history.conversions
            || columns.any(|column| has_renamed_label(column) || (!Arc::ptr_eq(old, new) && is_replaced(column)));
        if is_altered && !is_emptied {
            let (name, at) = (after.env.snapshot.qualified_name(*id), after.from);
            let message = format!("a schema change at {at} has altered the values of the published table {name}");
            return Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{message}").with_hint(
                "Set the consumer up again, with a new slot and a new copy of the tables. To avoid this, remove a \
                 table from its publications before such a change.",
            ));
        }
    }
    Ok(())
}
