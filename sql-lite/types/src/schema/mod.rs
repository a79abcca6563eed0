//! Descriptors of databases, schemas, tables, views, sequences and types, and immutable snapshots of all of them.
//!
//! This module only defines the data. `catalog` stores and caches it, and `ddl` changes it. Descriptors are stored as
//! JSON, so a field that is added later needs `#[serde(default)]` and a new cluster version.

mod acl;
mod annotations;
mod defaults;
mod expression;
mod extension;
mod locale;
mod locality;
mod names;
mod objects;
mod publication;
mod reads;
mod size;
mod snapshot;
mod statistics;
mod table;
mod types;

pub use self::acl::{Acl, AclItem, AclKind, DATABASE_OWNER_ROLE, PUBLIC_ROLE, Privilege, Privileges, is_pseudo_role};
pub use self::annotations::{
    ColumnAnnotations, IndexAnnotations, ReplicaIdentity, StorageParameters, TableAnnotations,
};
pub use self::defaults::{Defaults, DefaultsKind};
pub use self::expression::{Fragment, StoredExpr};
pub use self::extension::Extension;
pub use self::locale::{COLLATIONS, CaseRules, DEFAULT_LOCALE, Locale, collation_oid, language_of};
pub use self::locality::{Regions, SurvivalGoal, TableLocality};
pub use self::names::{
    quote_identifier, quote_literal, quote_type_name, role_oid, split_qualified_name, take_identifier,
};
pub use self::objects::{
    Database, Descriptor, Epochs, Header, Oid, Schema, Sequence, SequenceOwner, StorageId, View, ViewColumn,
    ViewLiterals, ViewSource,
};
pub use self::publication::{Actions, Publication, RowHistory};
pub use self::reads::Reads;
pub use self::snapshot::{DEFAULT_DATABASE, DescriptorCharge, Relation, Snapshot, SnapshotIdentity, TEMPLATE_DATABASE};
pub use self::statistics::{
    ColumnStatistics, IndexStatistics, Origin, Runs, Statistics, StatisticsVersion, TableStatistics,
};
pub use self::table::{
    Check, Column, ColumnDefault, ColumnId, Deferral, ForeignKey, Index, IndexKey, IndexState, KeyPart,
    ReferentialAction, RowHoming, Table,
};
pub use self::types::{DeclaredType, Domain, DomainUse, Label, TypeDefinition, UserType, ViewType};
