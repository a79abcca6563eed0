//! The descriptor of a table: its columns, indexes and constraints.

use std::collections::BTreeSet;

use flotilla_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::annotations::{ColumnAnnotations, IndexAnnotations, TableAnnotations, is_default};
use super::{DeclaredType, DomainUse, Header, Oid, RowHistory, StorageId, StoredExpr, TableLocality};
use crate::error::{Result, SqlError};
use crate::value::Type;

/// Identifies a column within its table, and is its `attnum`. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ColumnId(pub u16);

impl ColumnId {
    /// The hidden `bigint` column that is the key of a table without a primary key. No name refers to it.
    pub const ROW_ID: Self = Self(0);
}

/// A table. A *position* is an index into `columns`, and a *row* has one value for each position.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Table {
    pub header: Header,
    /// The columns in the order of their ids, without those that were dropped.
    pub columns: Vec<Column>,
    pub next_column_id: ColumnId,
    /// The primary index, which stores the rows, followed by the secondary indexes.
    pub indexes: Vec<Index>,
    pub checks: Vec<Check>,
    /// The foreign keys from this table to others.
    pub foreign_keys: Vec<ForeignKey>,
    /// The foreign keys, from or to this table, that a change of its rows neither checks nor acts on. These are the
    /// keys that existed at `DISABLE TRIGGER ALL`, and some may have been dropped since.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub disabled_keys: BTreeSet<Oid>,
    /// The lowest row id for new rows. It is zero unless the table was restored, with row ids from another counter.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub row_id_offset: i64,
    /// The empty primary storage that the last load has replaced, which tells a load from `TRUNCATE` or a rewrite.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loaded_over: Option<StorageId>,
    /// Set if the transaction that created the primary storage has written entries below its own commit, with a bulk
    /// operation. They are all above this timestamp. The commit of a schema change sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loaded_after: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub history: RowHistory,
    /// Anything but the default needs a database with regions.
    #[serde(default, skip_serializing_if = "TableLocality::is_default")]
    pub locality: TableLocality,
    /// Set if the table is homed by row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub homing: Option<RowHoming>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: TableAnnotations,
}

/// Divides each index of a table into one span for each region (docs/design/sql.md, "Tables homed by row").
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RowHoming {
    /// The `NOT NULL` text column that names the region of a row. It precedes the keys of every index in its entries,
    /// but is not among [`Index::keys`] unless the user has listed it.
    pub column: ColumnId,
    /// The regions of the database. They are repeated here, so that a change of them is one of the table's definition,
    /// and no transaction can commit that has checked a unique key in too few regions.
    pub regions: Vec<String>,
}

impl RowHoming {
    pub fn contains(&self, region: &str) -> bool {
        self.regions.iter().any(|name| name == region)
    }

    /// Returns the position of the region column among the keys of `index`, if it is one of them.
    pub fn key_position(&self, index: &Index) -> Option<usize> {
        index.keys.iter().position(|key| key.part == KeyPart::Column(self.column))
    }
}

const fn is_zero(number: &i64) -> bool {
    *number == 0
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Column {
    pub id: ColumnId,
    pub name: String,
    /// The type of the values, which is the underlying type if the column has a domain.
    pub ty: Type,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<DomainUse>,
    /// Whether writes reject NULL. A plan must use [`Self::is_never_null`] instead.
    pub not_null: bool,
    /// Set only in a substitute (`catalog::newer_tables`): the statement's snapshot is older than `not_null`.
    #[serde(skip)]
    pub was_nullable: bool,
    pub default: Option<ColumnDefault>,
    /// The value in the rows that were written before the column was added, in the text format of `DefaultFormat`.
    pub missing_value: Option<String>,
    pub comment: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: ColumnAnnotations,
}

impl Column {
    /// Returns a nullable column without a default.
    pub fn new(id: ColumnId, name: &str, DeclaredType { ty, domain }: DeclaredType) -> Self {
        let (name, annotations) = (name.to_owned(), ColumnAnnotations::default());
        Self {
            id,
            name,
            ty,
            domain,
            not_null: false,
            was_nullable: false,
            default: None,
            missing_value: None,
            comment: None,
            annotations,
        }
    }

    /// Returns whether a plan may assume that it reads no NULL from the column.
    pub const fn is_never_null(&self) -> bool {
        self.not_null && !self.was_nullable
    }

    pub const fn declared(&self) -> DeclaredType {
        DeclaredType { ty: self.ty, domain: self.domain }
    }
}

/// The source of a column's value if a statement gives none.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ColumnDefault {
    Expression(StoredExpr),
    /// `GENERATED ALWAYS AS IDENTITY` or `GENERATED BY DEFAULT AS IDENTITY`.
    Identity {
        sequence: Oid,
        always: bool,
    },
    /// `GENERATED ALWAYS AS (...) STORED`.
    Generated(StoredExpr),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Index {
    pub id: Oid,
    pub storage: StorageId,
    /// Empty for the primary index of a table without a primary key.
    pub name: String,
    pub keys: Vec<IndexKey>,
    /// The columns of the `INCLUDE` clause.
    pub include: Vec<ColumnId>,
    pub unique: bool,
    /// Whether a unique index treats NULLs as equal.
    pub nulls_not_distinct: bool,
    /// The `WHERE` clause of a partial index.
    pub predicate: Option<StoredExpr>,
    /// The OID of the primary key or unique constraint that the index implements. The two have the same name.
    pub constraint: Option<Oid>,
    pub state: IndexState,
    pub comment: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: IndexAnnotations,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct IndexKey {
    pub part: KeyPart,
    pub descending: bool,
    pub nulls_first: bool,
    /// An operator class other than the default. It is only reported back, because all have the same order.
    pub operator_class: Option<String>,
    /// Only the collation and the statistics target apply.
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: ColumnAnnotations,
}

/// The value by which an index key sorts. The keys of a primary index are all columns.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum KeyPart {
    Column(ColumnId),
    Expression(StoredExpr, Type),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexState {
    /// The build is starting. Writes remove the entries of the rows that they change, and add none.
    DeleteOnly,
    /// The index is being built. Writes maintain it, but it may lack the entries of older rows, so nothing reads it.
    WriteOnly,
    Public,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Check {
    pub id: Oid,
    pub name: String,
    pub expr: StoredExpr,
    /// False after `NOT VALID`: new rows are checked, but existing ones were not.
    pub validated: bool,
    /// Whether it was declared `NO INHERIT`, which is only reported back.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_inherit: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub comment: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ForeignKey {
    pub id: Oid,
    pub name: String,
    pub columns: Vec<ColumnId>,
    pub referenced_table: Oid,
    /// The counterpart of each of `columns`.
    pub referenced_columns: Vec<ColumnId>,
    /// A unique index on exactly `referenced_columns`, possibly in another order.
    pub referenced_index: Oid,
    /// `MATCH FULL`: the columns must be all NULL or all not NULL.
    pub match_full: bool,
    pub on_delete: ReferentialAction,
    pub on_update: ReferentialAction,
    pub deferral: Deferral,
    /// See [`Check::validated`].
    pub validated: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub comment: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReferentialAction {
    NoAction,
    Restrict,
    Cascade,
    SetNull,
    SetDefault,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deferral {
    NotDeferrable,
    InitiallyImmediate,
    InitiallyDeferred,
}

impl Table {
    pub fn primary_index(&self) -> &Index {
        &self.indexes[0]
    }

    /// Returns whether a primary key was declared. If not, the first column is [`ColumnId::ROW_ID`].
    pub fn has_primary_key(&self) -> bool {
        self.primary_index().constraint.is_some()
    }

    /// Returns whether a load has turned `old` into this descriptor, which for users is an insertion of all rows.
    pub fn is_load_of(&self, old: &Self) -> bool {
        self.loaded_over == Some(old.primary_index().storage)
    }

    /// Like [`Self::is_load_of`], if nothing else has changed.
    pub fn is_only_load_of(&self, old: &Self) -> bool {
        // A later `TRUNCATE` shows only in the epochs.
        if !self.is_load_of(old) || self.header.epochs.definition > old.header.epochs.definition + 1 {
            return false;
        }
        let mut rest = self.clone();
        (rest.header.version, rest.header.epochs) = (old.header.version, old.header.epochs);
        (rest.loaded_over, rest.loaded_after) = (old.loaded_over, old.loaded_after);
        rest.indexes.iter_mut().zip(&old.indexes).for_each(|(index, old)| index.storage = old.storage);
        rest == *old
    }

    /// Returns the row id for a new row, given a number from `Catalog::allocate_row_ids`.
    pub const fn row_id(&self, allocated: i64) -> i64 {
        self.row_id_offset + allocated
    }

    /// Returns the columns that statements can refer to, with their positions.
    pub fn visible_columns(&self) -> impl Iterator<Item = (usize, &Column)> {
        self.columns.iter().enumerate().filter(|(_, column)| column.id != ColumnId::ROW_ID)
    }

    /// Returns the indexes that `pg_catalog` shows: all except the one on the hidden row id.
    pub fn visible_indexes(&self) -> impl Iterator<Item = &Index> {
        self.indexes.iter().skip(usize::from(!self.has_primary_key()))
    }

    /// Returns the expressions of all defaults, generated columns, checks and indexes.
    pub fn expressions(&self) -> impl Iterator<Item = &StoredExpr> {
        let defaults = self.columns.iter().filter_map(|column| match &column.default {
            Some(ColumnDefault::Expression(expr) | ColumnDefault::Generated(expr)) => Some(expr),
            _ => None,
        });
        let checks = self.checks.iter().map(|check| &check.expr);
        defaults.chain(checks).chain(self.indexes.iter().flat_map(Index::expressions))
    }

    /// Returns the position of the visible column called `name`.
    pub fn position_by_name(&self, name: &str) -> Option<usize> {
        self.visible_columns().find(|(_, column)| column.name == name).map(|(position, _)| position)
    }

    /// Returns the position of a column that a descriptor refers to.
    pub fn position(&self, id: ColumnId) -> Result<usize> {
        let position = self.columns.binary_search_by_key(&id, |column| column.id);
        position.map_err(|_| SqlError::internal(format!("table {} has no column {}", self.header.name, id.0)))
    }

    /// Returns a column that a descriptor refers to.
    pub fn column(&self, id: ColumnId) -> Result<&Column> {
        Ok(&self.columns[self.position(id)?])
    }

    pub fn index(&self, id: Oid) -> Option<&Index> {
        self.indexes.iter().find(|index| index.id == id)
    }

    /// Returns the positions of the *key columns*: those of the unique indexes that a foreign key could refer to. Only
    /// an update that changes one of them conflicts with `FOR KEY SHARE`. A position may be repeated. The region column
    /// counts too, because changing it changes all stored keys of the row.
    pub fn key_positions(&self) -> impl Iterator<Item = usize> {
        let indexes = self.indexes.iter().filter(|index| index.unique && index.expressions().next().is_none());
        indexes.flat_map(Index::key_columns).chain(self.region_column()).filter_map(|id| self.position(id).ok())
    }

    /// Returns the region column, if the table is homed by row.
    pub fn region_column(&self) -> Option<ColumnId> {
        self.homing.as_ref().map(|homing| homing.column)
    }

    /// Returns the position of [`Self::region_column`].
    pub fn region_position(&self) -> Option<usize> {
        self.position(self.region_column()?).ok()
    }

    /// Returns whether the entries of `index` contain the column, so that reading it needs no primary index lookup.
    pub fn covers(&self, index: &Index, column: ColumnId) -> bool {
        let primary = self.primary_index();
        let mut stored = index.key_columns().chain(primary.key_columns()).chain(index.include.iter().copied());
        index.id == primary.id || self.region_column() == Some(column) || stored.any(|stored| stored == column)
    }
}

impl Index {
    /// Returns the keys that are plain columns.
    pub fn key_columns(&self) -> impl Iterator<Item = ColumnId> {
        self.keys.iter().filter_map(|key| match key.part {
            KeyPart::Column(column) => Some(column),
            KeyPart::Expression(..) => None,
        })
    }

    /// Returns the expressions of the keys, and the predicate.
    pub fn expressions(&self) -> impl Iterator<Item = &StoredExpr> {
        let keys = self.keys.iter().filter_map(|key| match &key.part {
            KeyPart::Expression(expr, _) => Some(expr),
            KeyPart::Column(_) => None,
        });
        keys.chain(&self.predicate)
    }
}
