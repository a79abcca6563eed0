//! Finds the changes of the published tables in one round.

mod compare;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_kv::Router;
use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::codec::{IndexCodec, RowDecoder, write_datum};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{ColumnId, Fragment, Index, Oid, Table};
use flotilla_types::{Change, Key, SafetyRule, Timestamp};

use self::compare::Comparison;
use crate::feed::{self, Feed};
use crate::record::{Group, Kind, Record, Records};
use crate::schemas::{Schema, Transition, position_at, rows_span};

/// Collects the records of one round.
pub(crate) struct Collector<'a> {
    pub(crate) router: &'a Router,
    /// The versions of the catalog. The first is from the timestamp after which the round starts.
    pub(crate) schemas: &'a [Schema],
    pub(crate) up_to: Timestamp,
    pub(crate) records: Records,
    /// The size of the records at which [`Self::run`] fails with SQLSTATE 53400.
    pub(crate) bytes_max: u64,
}

/// The decoder of [`unique_columns`], by the position of the schema and whether the change is at its start. `None` if
/// there are no such columns.
type UniqueDecoders = BTreeMap<(usize, bool), Option<RowDecoder>>;

impl Collector<'_> {
    pub(crate) async fn run(mut self, feed: &mut Feed) -> Result<Records> {
        let tables: BTreeSet<Oid> = self.schemas.iter().flat_map(|it| it.published.keys().copied()).collect();
        let steps = self.schemas.iter().zip(&self.schemas[1..]);
        let resent = steps.map(|(before, after)| resent_tables(before, after)).collect::<Result<Vec<_>>>()?;
        for id in tables {
            self.add_table(id, &resent, feed).await?;
            self.schemas[0].env.work.yield_after_batch().await;
        }
        Ok(self.records)
    }

    /// Reads the versions of each interval in which the table is published and keeps its storage. `resent` has the
    /// [`resent_tables`] of each schema change.
    async fn add_table(&mut self, id: Oid, resent: &[BTreeSet<Oid>], feed: &mut Feed) -> Result<()> {
        let schemas = self.schemas;
        let mut open = schemas[0].published(id).map(|(table, _)| (table, schemas[0].from));
        for ((before, after), resent) in schemas.iter().zip(&schemas[1..]).zip(resent) {
            let published = after.published(id).map(|(table, _)| table);
            let has_versions = match published.map(|table| Transition::between(before.table(id), table)) {
                None => false,
                Some(Transition::Filled) => self.add_rows(id, after, resent.contains(&id)).await.map(|()| false)?,
                Some(Transition::Continues) if !resent.contains(&id) => true,
                Some(Transition::Compared) if !resent.contains(&id) => {
                    let comparison = Comparison::new(id, before, after)?;
                    comparison.run(self).await.map(|()| comparison.leaves_versions())?
                }
                Some(_) => self.add_rows(id, after, true).await.map(|()| false)?,
            };
            if has_versions {
                open = open.or(published.map(|table| (table, after.from.prev())));
                continue;
            }
            if let Some((table, start)) = open {
                self.add_versions(table, start, after.from.prev(), feed).await?;
            }
            open = published.map(|table| (table, after.from));
        }
        let Some((table, start)) = open else { return Ok(()) };
        self.add_versions(table, start, self.up_to, feed).await
    }

    /// Adds all rows that the table has after the schema change as insertions.
    async fn add_rows(&mut self, id: Oid, schema: &Schema, is_truncated: bool) -> Result<()> {
        let group = |kind| Group { timestamp: schema.from, kind, table: id };
        if is_truncated {
            self.push(Record { group: group(Kind::Truncate), key: &[], old: &[], new: &[] }).await?;
        }
        let Some(mut span) = schema.table(id).map(|table| rows_span(table)) else { return Ok(()) };
        while let Some(rows) = feed::next_rows(self.router, &mut span, schema.from).await? {
            for row in &rows {
                let (key, new) = (row.key.as_bytes(), &row.value);
                self.push(Record { group: group(Kind::Insert), key, old: &[], new }).await?;
            }
        }
        Ok(())
    }

    async fn add_versions(&mut self, table: &Table, after: Timestamp, up_to: Timestamp, feed: &mut Feed) -> Result<()> {
        if after >= up_to {
            return Ok(());
        }
        let (id, mut decoders, mut held) = (table.header.id, UniqueDecoders::new(), None);
        let mut versions = feed.read(rows_span(table), after, up_to);
        loop {
            let page = versions.next().await?;
            let is_last = page.is_none();
            // The oldest version of each key, which has replaced the value at `after`. The next page may continue a
            // key.
            let mut oldest = Vec::new();
            for change in page.into_iter().flatten() {
                match held.replace(change.clone()) {
                    Some(newer @ Change { .. }) if newer.key == change.key => {
                        self.add_change(id, &newer, change.value, &mut decoders).await?;
                    }
                    other => oldest.extend(other),
                }
            }
            oldest.extend(held.take_if(|_| is_last));
            let (keys, mut done) = (oldest.iter().map(|change| change.key.clone()).collect::<Vec<_>>(), 0);
            while done < keys.len() {
                for previous in feed::values_at(self.router, &keys[done..], after).await? {
                    self.add_change(id, &oldest[done], previous, &mut decoders).await?;
                    done += 1;
                }
            }
            if is_last {
                return Ok(());
            }
        }
    }

    async fn add_change(
        &mut self,
        table: Oid,
        change: &Change,
        previous: Option<Bytes>,
        decoders: &mut UniqueDecoders,
    ) -> Result<()> {
        let (timestamp, key) = (change.timestamp, change.key.as_bytes());
        let record = |kind, old, new| Record { group: Group { timestamp, kind, table }, key, old, new };
        match (previous.as_deref(), change.value.as_deref()) {
            (None, None) => Ok(()),
            (None, Some(new)) => self.push(record(Kind::Insert, &[], new)).await,
            (Some(old), None) => self.push(record(Kind::Delete, old, &[])).await,
            (Some(old), Some(new)) if self.changes_unique_entry(table, change, [old, new], decoders)? => {
                self.push(record(Kind::UniqueUpdate, old, new)).await?;
                self.push(record(Kind::Reinsert, &[], new)).await
            }
            (Some(old), Some(new)) => self.push(record(Kind::Update, old, new)).await,
        }
    }

    fn changes_unique_entry(
        &self,
        id: Oid,
        change: &Change,
        rows: [&[u8]; 2],
        decoders: &mut UniqueDecoders,
    ) -> Result<bool> {
        let position = position_at(self.schemas, change.timestamp);
        let (schema, env) = (&self.schemas[position], &self.schemas[position].env);
        // The transaction of a schema change may have relied on an index that it has then dropped.
        let earlier = self.schemas[position_at(self.schemas, change.timestamp.prev())].table(id);
        let key = (position, change.timestamp == schema.from);
        if let Some(table) = schema.table(id).filter(|_| !decoders.contains_key(&key)) {
            let ids: BTreeSet<_> = earlier.into_iter().chain([table]).flat_map(|table| unique_columns(table)).collect();
            let positions = table.visible_columns().filter(|(_, column)| ids.contains(&column.id)).map(|(at, _)| at);
            let (positions, codec) = (Vec::from_iter(positions), IndexCodec::new(table, table.primary_index()));
            let decoder = (!positions.is_empty()).then(|| codec.decoder(&positions, &env.statement_memory));
            decoders.insert(key, decoder.transpose()?);
        }
        let Some(Some(decoder)) = decoders.get(&key) else { return Ok(false) };
        let [old, new] = rows.map(|row| exact_values(decoder, &change.key, row, env));
        Ok(old? != new? && self.router.follows(SafetyRule::PublishSwaps))
    }

    /// Adds a record, unless its kind of change is not published.
    pub(crate) async fn push(&mut self, record: Record<'_>) -> Result<()> {
        let Group { timestamp, kind, table } = record.group;
        let actions = self.schemas[position_at(self.schemas, timestamp)].published[&table];
        let is_published = match kind {
            Kind::Truncate => actions.truncate,
            Kind::Delete | Kind::DeleteReplaced => actions.delete,
            Kind::Update | Kind::UniqueUpdate | Kind::Reinsert => actions.update,
            Kind::Insert => actions.insert,
        };
        if self.records.bytes() > self.bytes_max {
            return Err(error!(CONFIGURATION_LIMIT_EXCEEDED, "the changes exceed {} bytes", self.bytes_max));
        }
        if is_published { self.records.push(record).await } else { Ok(()) }
    }
}

/// Returns the tables that a schema change has not truncated, but that are sent as if it had. A subscriber can truncate
/// a table only together with those that refer to it.
fn resent_tables(before: &Schema, after: &Schema) -> Result<BTreeSet<Oid>> {
    let (mut pending, mut resent) = (Vec::new(), BTreeSet::new());
    for (id, table) in after.published.keys().filter_map(|id| Some((*id, after.table(*id)?))) {
        let is_compared = Transition::between(before.table(id), table) == Transition::Compared;
        if is_compared && Comparison::new(id, before, after)?.needs_truncation() {
            pending.push(id);
        }
    }
    while let Some(id) = pending.pop() {
        if after.published.get(&id).is_some_and(|it| it.insert && it.truncate) && resent.insert(id) {
            pending.extend(after.env.snapshot.foreign_keys_to(id).map(|(child, _)| child.header.id));
        }
    }
    Ok(resent)
}

/// Returns the columns on which the entries of the unique secondary indexes depend.
pub(crate) fn unique_columns(table: &Table) -> impl Iterator<Item = ColumnId> {
    let unique = || table.indexes[1..].iter().filter(|index| index.unique);
    let expressions = || unique().flat_map(Index::expressions);
    let used: BTreeSet<_> =
        unique().flat_map(Index::key_columns).chain(expressions().flat_map(|it| it.columns())).collect();
    let uses_all = expressions().any(|expr| expr.0.contains(&Fragment::Row));
    table.visible_columns().map(|(_, column)| column.id).filter(move |id| uses_all || used.contains(id))
}

/// Returns bytes that are equal for two rows only if the values that `decoder` selects are identical.
fn exact_values(decoder: &RowDecoder, key: &Key, row: &[u8], env: &Environment) -> Result<Vec<u8>> {
    let (mut values, mut bytes) = (Vec::new(), Vec::new());
    env.statement_memory.allow_for_row(row.len());
    decoder.decode(key, row, &env.statement_memory, |_, value| values.push(value))?;
    values.iter().try_for_each(|value| write_datum(value, &mut bytes)).map(|()| bytes)
}
