//! The statistics of tables, from which the optimizer estimates result sizes (docs/design/sql.md, "Statistics").
//!
//! They are not part of the descriptors, and may be older or newer than those of a statement. They therefore record the
//! storage and the types that they describe, and the accessors return only what fits a given descriptor.

use std::sync::Arc;

use flotilla_types::Timestamp;
use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};

use super::{Column, ColumnId, DescriptorCharge, Index, IndexState, KeyPart, Oid, StorageId, Table};
use crate::error::Result;
use crate::value::{Datum, Type};

/// The statistics of all tables. A clone copies only a pointer, because every statement makes several.
#[derive(Clone, Default)]
pub struct Statistics(RedBlackTreeMapSync<Oid, (Arc<TableStatistics>, Option<DescriptorCharge>)>);

/// Tells the successive statistics of one table apart.
pub type StatisticsVersion = (Timestamp, StorageId);

/// The statistics of one table. `V` is the form of the values in them, which are stored as text.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TableStatistics<V = Datum> {
    /// The storage of the primary index. After `TRUNCATE`, the statistics describe other rows than the table's.
    pub storage: StorageId,
    /// When the scan of the table began.
    pub collected_at: Timestamp,
    pub origin: Origin,
    /// The number of rows at that time. It may be zero.
    pub rows: f64,
    /// The average size of the key and the value of a row in the primary index.
    pub row_bytes: f64,
    /// In ascending order of id.
    pub columns: Vec<(ColumnId, ColumnStatistics<V>)>,
    pub indexes: Vec<(Oid, IndexStatistics<V>)>,
    pub manual_runs: Runs,
    pub automatic_runs: Runs,
}

/// What has produced the statistics of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    Manual,
    Automatic,
    Injected,
    /// `ALTER TABLE` has copied the rows to new storage, and the statistics of their columns with them.
    Rewrite,
}

/// How often a table was analyzed, and when last.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Runs {
    pub count: i64,
    pub last: Option<Timestamp>,
}

impl Runs {
    /// Returns `last` as a `timestamptz`.
    pub fn last_time(self) -> Datum {
        self.last.map_or(Datum::Null, |at| Datum::Timestamp((at.wall / 1000).cast_signed()))
    }
}

/// The distribution of the values of a column or of an index expression, as in PostgreSQL's `pg_stats`. Values that are
/// large, arrays or not comparable are in neither list.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ColumnStatistics<V = Datum> {
    pub ty: Type,
    pub null_fraction: f64,
    /// The number of distinct values other than NULL.
    pub distinct: f64,
    /// The average size of the values other than NULL.
    pub average_bytes: f64,
    /// The most common values with their fractions of all rows, in descending order of frequency.
    pub common: Vec<(V, f64)>,
    /// The ascending bounds of equally populated buckets of the other values. There are none, or at least two.
    pub histogram: Vec<V>,
    /// The correlation between the order of the values and that of the primary key, from -1 to 1.
    pub correlation: f64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct IndexStatistics<V = Datum> {
    /// The number of rows that satisfy the index's predicate.
    pub entries: f64,
    /// For each key, the number of distinct combinations of it and the keys before it. NULL counts as a value.
    pub prefix_distinct: Vec<f64>,
    /// For each key that is an expression, its distribution among the entries.
    pub expressions: Vec<Option<ColumnStatistics<V>>>,
}

impl Statistics {
    /// Returns the statistics of the rows that `table` has now, if there are any.
    pub fn of(&self, table: &Table) -> Option<&Arc<TableStatistics>> {
        self.get(table.header.id).filter(|statistics| statistics.storage == table.primary_index().storage)
    }

    /// Returns the last statistics of a table, even if it has been truncated since.
    pub fn get(&self, table: Oid) -> Option<&Arc<TableStatistics>> {
        self.0.get(&table).map(|(statistics, _)| statistics)
    }

    pub fn version(&self, table: Oid) -> Option<StatisticsVersion> {
        self.get(table).map(|statistics| (statistics.collected_at, statistics.storage))
    }

    /// Adds or replaces the statistics of a table. `memory` is kept for as long as any clone has them.
    pub fn insert(&mut self, table: Oid, statistics: Arc<TableStatistics>, memory: Option<DescriptorCharge>) {
        self.0.insert_mut(table, (statistics, memory));
    }

    pub fn remove(&mut self, table: Oid) {
        self.0.remove_mut(&table);
    }

    /// Adds the statistics of `newer`, which replace those of the same tables.
    pub fn extend(&mut self, newer: &Self) {
        if !newer.is_empty() {
            newer.0.iter().for_each(|(table, entry)| self.0.insert_mut(*table, entry.clone()));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lists the tables that have statistics.
    pub fn tables(&self) -> Vec<Oid> {
        self.0.keys().copied().collect()
    }
}

impl TableStatistics {
    /// Returns statistics that know only the number of rows.
    pub fn new(table: &Table, rows: f64) -> Self {
        Self {
            storage: table.primary_index().storage,
            collected_at: Timestamp::ZERO,
            origin: Origin::Injected,
            rows,
            row_bytes: 100.0,
            columns: Vec::new(),
            indexes: Vec::new(),
            manual_runs: Runs::default(),
            automatic_runs: Runs::default(),
        }
    }

    /// Returns `None` if the column is new, has changed its type, or was left out.
    pub fn column(&self, column: &Column) -> Option<&ColumnStatistics> {
        let position = self.columns.binary_search_by_key(&column.id, |(id, _)| *id).ok()?;
        let statistics = &self.columns[position].1;
        (statistics.ty.without_modifier() == column.ty.without_modifier()).then_some(statistics)
    }

    /// Returns `None` if the index is new, or its keys have changed.
    pub fn index(&self, index: &Index) -> Option<&IndexStatistics> {
        let (_, statistics) = self.indexes.iter().find(|(id, _)| *id == index.id)?;
        let types_match = index.keys.iter().zip(&statistics.expressions).all(|(key, known)| match (&key.part, known) {
            (KeyPart::Expression(_, ty), Some(known)) => ty.without_modifier() == known.ty.without_modifier(),
            (KeyPart::Column(_), Some(_)) => false,
            (_, None) => true,
        });
        (types_match && statistics.prefix_distinct.len() == index.keys.len()).then_some(statistics)
    }

    /// Returns whether all columns and readable indexes of `table` have statistics.
    pub fn covers(&self, table: &Table) -> bool {
        table.columns.iter().all(|column| self.column(column).is_some())
            && table.indexes.iter().all(|index| index.state != IndexState::Public || self.index(index).is_some())
    }

    /// Estimates the memory of the statistics, in bytes.
    pub fn size_bytes(&self) -> usize {
        let expressions = self.indexes.iter().flat_map(|(_, index)| index.expressions.iter().flatten());
        let distributions = self.columns.iter().map(|(_, column)| column).chain(expressions);
        let values = distributions.flat_map(|it| it.common.iter().map(|(value, _)| value).chain(&it.histogram));
        let keys: usize = self.indexes.iter().map(|(_, index)| index.expressions.len() + 1).sum();
        size_of::<Self>()
            + (self.columns.len() + keys) * size_of::<(f64, ColumnStatistics)>()
            + values.map(|value| value.size_bytes() + size_of::<f64>()).sum::<usize>()
    }
}

impl<V> TableStatistics<V> {
    /// Removes the common values and the histograms, which take most of the space.
    pub fn remove_values(&mut self) {
        let expressions = self.indexes.iter_mut().flat_map(|(_, index)| index.expressions.iter_mut().flatten());
        for distribution in self.columns.iter_mut().map(|(_, column)| column).chain(expressions) {
            (distribution.common, distribution.histogram) = (Vec::new(), Vec::new());
        }
    }

    /// Returns a copy in which `convert` has replaced each value.
    pub fn convert<W>(&self, convert: &dyn Fn(&V, Type) -> Result<W>) -> Result<TableStatistics<W>> {
        let (mut columns, mut indexes) = (Vec::new(), Vec::new());
        for (id, column) in &self.columns {
            columns.push((*id, column.convert(convert)?));
        }
        for (id, index) in &self.indexes {
            let expressions = index.expressions.iter().map(|it| it.as_ref().map(|it| it.convert(convert)).transpose());
            let (expressions, prefix_distinct) = (expressions.collect::<Result<_>>()?, index.prefix_distinct.clone());
            indexes.push((*id, IndexStatistics { entries: index.entries, prefix_distinct, expressions }));
        }
        let Self { storage, collected_at, origin, rows, row_bytes, manual_runs, automatic_runs, .. } = *self;
        Ok(TableStatistics {
            storage,
            collected_at,
            origin,
            rows,
            row_bytes,
            columns,
            indexes,
            manual_runs,
            automatic_runs,
        })
    }
}

impl ColumnStatistics {
    /// Returns the statistics of a column without rows.
    pub fn new(ty: Type) -> Self {
        let (common, histogram) = (Vec::new(), Vec::new());
        Self { ty, null_fraction: 0.0, distinct: 0.0, average_bytes: 0.0, common, histogram, correlation: 0.0 }
    }
}

impl<V> ColumnStatistics<V> {
    fn convert<W>(&self, convert: &dyn Fn(&V, Type) -> Result<W>) -> Result<ColumnStatistics<W>> {
        let Self { ty, null_fraction, distinct, average_bytes, correlation, .. } = *self;
        let common = self.common.iter().map(|(value, fraction)| convert(value, ty).map(|value| (value, *fraction)));
        let common = common.collect::<Result<_>>()?;
        let histogram = self.histogram.iter().map(|value| convert(value, ty)).collect::<Result<_>>()?;
        Ok(ColumnStatistics { ty, null_fraction, distinct, average_bytes, common, histogram, correlation })
    }
}
