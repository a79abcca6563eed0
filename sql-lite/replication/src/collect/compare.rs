//! Finds the changes of a table at a schema change by comparing its rows before and after.
//!
//! If the table keeps its storage, the versions tell which rows its transaction has changed. Otherwise the primary key
//! may have changed, so both sides are sorted together by a hash of the columns that they have in common. A row that is
//! on one side only is a deletion or an insertion. A row that is on both is an update if the table has gained columns,
//! and otherwise no change.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};
use flotilla_pgoutput::Value;
use flotilla_sql_exec::spill::Sorter;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{ColumnId, Oid, Table};
use sha2::{Digest, Sha256};

use super::{Collector, unique_columns};
use crate::encode::TableFormat;
use crate::feed;
use crate::record::{Group, Kind, Record};
use crate::schemas::{Schema, added_columns, key_columns, rows_span, sent_columns};

/// The byte after the hash in a key. The new rows of a hash come first.
const NEW: u8 = 0;
const OLD: u8 = 1;

/// What is sent for a row that is on both sides.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kept {
    Nothing,
    Update,
    /// A deletion and an insertion. The subscriber's values in the added columns are unknown, so an update might
    /// collide with them in a unique index.
    Replacement,
    /// An insertion, after a truncation of the table. Without a key, those values also keep a deletion from finding it.
    Truncation,
}

pub(crate) struct Comparison<'a> {
    id: Oid,
    schemas: [&'a Schema; 2],
    /// The columns that are sent both before and after.
    common: BTreeSet<ColumnId>,
    kept: Kept,
}

/// The new rows of one hash that have no old row yet. They are equal in all that is sent, so one stands for all.
struct Unmatched {
    hash: Vec<u8>,
    row: Bytes,
    count: u64,
}

fn table_in(schema: &Schema, id: Oid) -> Result<&Table> {
    schema.table(id).map(|table| &**table).ok_or_else(|| SqlError::internal(format!("table {id} does not exist")))
}

/// Splits the value of a sorted row into its key and its stored value.
fn split_row(mut row: &[u8]) -> (&[u8], &[u8]) {
    let key_bytes = row.get_u32() as usize;
    row.split_at(key_bytes)
}

impl<'a> Comparison<'a> {
    pub(crate) fn new(id: Oid, before: &'a Schema, after: &'a Schema) -> Result<Self> {
        let (old, new) = (table_in(before, id)?, table_in(after, id)?);
        let ids = |table| sent_columns(table).map(|(_, column)| column.id).collect::<BTreeSet<_>>();
        let (common, actions) = (&ids(old) & &ids(new), after.published[&id]);
        let keeps_key = key_columns(new).is_some_and(|key| key.is_subset(&common) && key_columns(old) == Some(key));
        let kept = if added_columns(old, new).is_empty() {
            Kept::Nothing
        } else if keeps_key && unique_columns(new).all(|id| common.contains(&id) || old.column(id).is_ok()) {
            Kept::Update
        } else if keeps_key && actions.insert && actions.delete {
            Kept::Replacement
        } else if !keeps_key && actions.insert && actions.truncate {
            Kept::Truncation
        } else {
            Kept::Nothing
        };
        Ok(Self { id, schemas: [before, after], common, kept })
    }

    /// Returns whether the table must be truncated and sent again instead.
    pub(crate) fn needs_truncation(&self) -> bool {
        self.kept == Kept::Truncation
    }

    /// Returns whether [`Self::run`] leaves out the rows that have a version at the schema change.
    pub(crate) fn leaves_versions(&self) -> bool {
        let [old, new] = self.schemas.map(|schema| schema.table(self.id).map(|table| rows_span(table)));
        old == new && matches!(self.kept, Kept::Nothing | Kept::Update)
    }

    pub(crate) async fn run(&self, collector: &mut Collector<'_>) -> Result<()> {
        if self.leaves_versions() {
            let (at, mut span) = (self.schemas[1].from, rows_span(table_in(self.schemas[1], self.id)?));
            while self.kept == Kept::Update
                && let Some(rows) = feed::next_rows(collector.router, &mut span, at).await?
            {
                for row in rows.iter().filter(|row| row.timestamp < at) {
                    collector.push(self.record(Kind::Update, (row.key.as_bytes(), &row.value))).await?;
                }
            }
            return Ok(());
        }
        let mut sorter = Sorter::new(&self.schemas[1].env);
        for side in [NEW, OLD] {
            self.add_side(side, &mut sorter, collector).await?;
        }
        let (mut sorted, mut unmatched) = (sorter.finish().await?, None::<Unmatched>);
        while let Some((key, row)) = sorted.peek() {
            let (hash, side) = (&key[..key.len() - 1], key[key.len() - 1]);
            if let Some(earlier) = unmatched.take_if(|earlier| earlier.hash != hash) {
                self.insert(earlier, collector).await?;
            }
            if side == NEW {
                let first = || Unmatched { hash: hash.to_vec(), row: Bytes::copy_from_slice(row), count: 0 };
                unmatched.get_or_insert_with(first).count += 1;
            } else if let Some(new) = unmatched.as_mut().filter(|new| new.count > 0) {
                new.count -= 1;
                if self.kept == Kept::Update {
                    collector.push(self.record(Kind::Update, split_row(&new.row))).await?;
                }
            } else {
                collector.push(self.record(Kind::DeleteReplaced, split_row(row))).await?;
            }
            sorted.advance().await?;
        }
        let Some(last) = unmatched else { return Ok(()) };
        self.insert(last, collector).await
    }

    async fn add_side(&self, side: u8, sorter: &mut Sorter, collector: &mut Collector<'_>) -> Result<()> {
        let (schema, at, kind) = match (side, self.schemas) {
            (NEW, [_, after]) => (after, after.from, Kind::Insert),
            (_, [before, after]) => (before, after.from.prev(), Kind::DeleteReplaced),
        };
        let table = table_in(schema, self.id)?;
        let (format, mut span) = (TableFormat::new(table, &schema.env)?, rows_span(table));
        let is_common: Vec<_> = sent_columns(table).map(|(_, column)| self.common.contains(&column.id)).collect();
        while let Some(rows) = feed::next_rows(collector.router, &mut span, at).await? {
            for row in &rows {
                let key = row.key.as_bytes();
                if self.kept == Kept::Replacement {
                    collector.push(self.record(kind, (key, &row.value))).await?;
                    continue;
                }
                let (mut hash, mut held) = (Sha256::new(), schema.env.statement_memory.reserve());
                for value in format.row(key, &row.value, |at| is_common[at], &mut held)?.iter().zip(&is_common) {
                    match value {
                        (Value::Text(text), _) => hash.update([&(text.len() as u64).to_be_bytes(), &text[..]].concat()),
                        (_, true) => hash.update(u64::MAX.to_be_bytes()),
                        (_, false) => {}
                    }
                }
                let value = [&(key.len() as u32).to_be_bytes(), key, &row.value].concat();
                sorter.push(&[&hash.finalize()[..], &[side]].concat(), &value)?;
                sorter.flush().await?;
            }
        }
        Ok(())
    }

    async fn insert(&self, new: Unmatched, collector: &mut Collector<'_>) -> Result<()> {
        for _ in 0..new.count {
            collector.push(self.record(Kind::Insert, split_row(&new.row))).await?;
        }
        Ok(())
    }

    fn record<'r>(&self, kind: Kind, (key, row): (&'r [u8], &'r [u8])) -> Record<'r> {
        let (old, new) = if kind == Kind::DeleteReplaced { (row, &[][..]) } else { (&[][..], row) };
        Record { group: Group { timestamp: self.schemas[1].from, kind, table: self.id }, key, old, new }
    }
}
