//! Descriptors of databases, schemas, tables, views and sequences, and immutable snapshots of all of them.
//!
//! This module only defines the data. `catalog` stores and caches it, and `ddl` changes it. Descriptors are stored as
//! JSON, so a field that is added later needs `#[serde(default)]` and a new cluster version.

mod expression;
mod locality;
mod names;
mod objects;
mod reads;
mod size;
mod snapshot;
mod statistics;
mod table;

pub(crate) use self::expression::{Fragment, StoredExpr};
pub(crate) use self::locality::{Regions, SurvivalGoal, TableLocality};
pub(crate) use self::names::{quote_identifier, quote_literal, role_oid, split_qualified_name, take_identifier};
pub(crate) use self::objects::{
    Database, Descriptor, Epochs, Header, Oid, PUBLIC_ROLE, Privilege, Schema, Sequence, SequenceOwner, StorageId,
    View, ViewColumn, ViewLiterals, ViewOptions, ViewSource,
};
pub(crate) use self::reads::Reads;
pub(crate) use self::snapshot::{DEFAULT_DATABASE, DescriptorCharge, Relation, Snapshot, SnapshotIdentity};
pub(crate) use self::statistics::{
    ColumnStatistics, IndexStatistics, Origin, Runs, Statistics, StatisticsVersion, TableStatistics,
};
pub(crate) use self::table::{
    Check, Column, ColumnDefault, ColumnId, Deferral, ForeignKey, Index, IndexKey, IndexState, KeyPart, LoadedOver,
    ReferentialAction, RowHoming, Table,
};
