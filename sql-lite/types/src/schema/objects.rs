//! The kinds of descriptor, and what they have in common.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::acl::{Acl, AclItem, AclKind, DATABASE_OWNER_ROLE, Grants, PUBLIC_ROLE, Privilege, Privileges};
use super::annotations::{StorageParameters, is_default};
use super::defaults::Defaults;
use super::{ColumnId, DeclaredType, DomainUse, Extension, Locale, Publication, Regions, Table, UserType, ViewType};
use crate::error::{SqlError, error};
use crate::value::{Datum, Type, parse_bool};

/// Identifies a descriptor, an index or a constraint in the whole cluster. OIDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Oid(pub u32);

impl Oid {
    /// The parent of all databases.
    pub const NONE: Self = Self(0);
    /// The parent of all [`Defaults`].
    pub(crate) const DEFAULTS: Self = Self(2);
    /// The schemas of virtual tables, which exist in every database and have no descriptor.
    pub const PG_CATALOG: Self = Self(11);
    pub const INFORMATION_SCHEMA: Self = Self(13_000);
    /// The OID that the schema `public` has in PostgreSQL. It is the id of that of the first database.
    pub const PUBLIC: Self = Self(2200);
    /// The first OID that is allocated. As in PostgreSQL, all lower ones belong to built-in objects.
    pub const FIRST_USER: Self = Self(16_384);
    /// The schema of a session's temporary relations. It is the same in all sessions, so that they can share a plan
    /// whose names it does not shadow. The relations have the higher OIDs, which unlike all others are reused.
    pub const TEMPORARY_SCHEMA: Self = Self(0x6000_0000);

    /// Returns whether this is the temporary schema, or an object in it.
    pub const fn is_temporary(self) -> bool {
        self.0 >= Self::TEMPORARY_SCHEMA.0 && self.0 <= i32::MAX.cast_unsigned()
    }

    /// Returns whether this is a parent that always exists, and has no descriptor.
    pub fn is_root(self) -> bool {
        self == Self::NONE || self == Self::DEFAULTS
    }
}

impl fmt::Display for Oid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<Oid> for Datum {
    fn from(oid: Oid) -> Self {
        oid.0.into()
    }
}

/// Identifies the keys of an index or a sequence, like PostgreSQL's `relfilenode`. `TRUNCATE` and table rewrites switch
/// to a new id, so a rollback only has to restore the descriptor. No id is ever used again. Those of permanent
/// relations come from the OID counter. Those of temporary ones have a counter of their own, and can exceed 32 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StorageId(pub i64);

impl StorageId {
    /// Returns the low 32 bits, which are the whole id unless the relation is temporary.
    pub const fn short(self) -> u32 {
        self.0.cast_unsigned() as u32
    }
}

/// Counts the changes of a descriptor by whom they concern. The commit of a schema change advances the counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epochs {
    /// Advances with every change other than one of the grants.
    pub definition: u64,
    /// Advances when a read with the former descriptor would be wrong.
    pub readers: u64,
    /// Advances when writers have to do something else.
    pub writers: u64,
    /// The lowest value of `writers` with which a transaction may still commit. It lags during an online index build.
    pub writers_min: u64,
}

/// The fields that every descriptor has.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Header {
    pub id: Oid,
    /// The catalog version that last changed the descriptor. The commit of a schema change sets it.
    pub version: u64,
    #[serde(default)]
    pub epochs: Epochs,
    /// The schema of a relation, the database of a schema, or `Oid::NONE`.
    pub parent: Oid,
    pub name: String,
    /// The role that may alter and drop the object, and grant any privilege on it.
    pub owner: String,
    pub grants: Grants,
    pub comment: Option<String>,
}

impl Header {
    pub fn new(id: Oid, parent: Oid, name: impl Into<String>, owner: impl Into<String>) -> Self {
        let (name, owner, epochs) = (name.into(), owner.into(), Epochs::default());
        Self { id, version: 0, epochs, parent, name, owner, grants: Grants::default(), comment: None }
    }

    /// Returns the header of the schema `public` of a new database, which has the privileges of PostgreSQL 15.
    pub fn of_public_schema(id: Oid, database: Oid) -> Self {
        let mut acl = Acl::initial(AclKind::Schema, DATABASE_OWNER_ROLE);
        acl.grant(&AclItem::new(PUBLIC_ROLE, DATABASE_OWNER_ROLE, Privileges::of(&[Privilege::Usage])));
        let grants = Grants { acl: Some(acl), ..Grants::default() };
        let comment = Some("standard public schema".to_owned());
        Self { grants, comment, ..Self::new(id, database, "public", DATABASE_OWNER_ROLE) }
    }

    /// Returns the privileges on the object, which is of the given kind.
    pub fn acl(&self, kind: AclKind) -> Cow<'_, Acl> {
        self.grants.acl.as_ref().map_or_else(|| Cow::Owned(Acl::initial(kind, &self.owner)), Cow::Borrowed)
    }

    /// Gives the object to `owner`, who takes the place of the former owner in its privileges.
    pub fn set_owner(&mut self, owner: &str) {
        self.grants.replace_owner(&self.owner, owner);
        owner.clone_into(&mut self.owner);
    }

    /// Returns whether the object was created by a transaction that is still open.
    pub fn is_uncommitted(&self) -> bool {
        self.version == 0 && self.id >= Oid::FIRST_USER
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Database {
    pub header: Header,
    /// `None` leaves the placement of the database's tables to the cluster's policies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub regions: Option<Regions>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub locale: Locale,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Schema {
    pub header: Header,
}

/// The values that a view's literals of dates, times, intervals and roles had when it was created, so that they depend
/// neither on the reader nor on the time. A key is a literal's type and text, and a value is text in `DefaultFormat`.
pub type ViewLiterals = BTreeMap<String, String>;

/// A stored query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct View {
    pub header: Header,
    pub columns: Vec<ViewColumn>,
    /// The text of the `SELECT`. Its names are resolved through `sources`.
    pub query: String,
    pub sources: Vec<ViewSource>,
    pub literals: ViewLiterals,
    /// The enums and domains that the query names, or of which it has literals.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<ViewType>,
    /// The extensions whose functions the query calls.
    #[serde(default, skip_serializing_if = "is_default")]
    pub extensions: BTreeSet<Oid>,
    #[serde(default)]
    pub options: StorageParameters,
    /// Whether the definition is printed in its original form, because PostgreSQL's could not be read back (ADR 0106).
    /// Needs cluster version 16.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_form: bool,
}

impl View {
    /// The names of the options, all of which are Boolean and off by default.
    pub const OPTIONS: [&str; 2] = ["security_barrier", "security_invoker"];

    /// Returns whether the expressions of a query are kept from the rows that the view hides.
    pub fn is_security_barrier(&self) -> bool {
        self.has_option("security_barrier")
    }

    /// Returns whether the view reads with the privileges of the querying user instead of those of its owner.
    pub fn is_security_invoker(&self) -> bool {
        self.has_option("security_invoker")
    }

    fn has_option(&self, name: &str) -> bool {
        self.options.0.iter().any(|(given, value)| given == name && parse_bool(value) == Some(true))
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ViewColumn {
    pub name: String,
    pub ty: Type,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<DomainUse>,
    /// The name of the collation, unless it is that of the type.
    #[serde(default, skip_serializing_if = "is_default")]
    pub collation: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub comment: Option<String>,
}

impl ViewColumn {
    pub const fn declared(&self) -> DeclaredType {
        DeclaredType { ty: self.ty, domain: self.domain }
    }
}

/// A relation as a view's query saw it when the view was created. Renaming the relation or its columns, or adding
/// columns, therefore does not change the meaning of the query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ViewSource {
    /// The name as the query writes it, with its schema if it has one. For a `regclass` constant, an empty schema and
    /// the constant's text. A `regtype` or `regnamespace` constant has that word as a third part. Empty if the query
    /// selects fields of rows that another view reads.
    pub name: Vec<String>,
    /// The relation, or the type or schema that a constant names.
    pub relation: Oid,
    /// All columns of the relation. The columns of a view are numbered from 1.
    pub columns: Vec<(ColumnId, String)>,
    /// The columns that the query refers to, which cannot be dropped or change their type.
    pub used: BTreeSet<ColumnId>,
    /// Whether the query groups by the primary key and selects other columns, so that the key cannot be dropped.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_primary_key: bool,
}

impl ViewSource {
    /// Returns whether the query reads the relation, as opposed to naming it in a constant.
    pub fn is_read(&self) -> bool {
        self.name.first().is_some_and(|part| !part.is_empty())
    }
}

/// The definition of a sequence. Its counter is stored separately and is not transactional.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Sequence {
    pub header: Header,
    pub storage: StorageId,
    pub ty: Type,
    /// The value to which `RESTART` returns.
    pub start: i64,
    /// The next value when the counter in `storage` is zero.
    pub first: i64,
    pub increment: i64,
    pub min: i64,
    pub max: i64,
    pub cache: i64,
    pub cycle: bool,
    pub owned_by: Option<SequenceOwner>,
    /// Whether it was declared `UNLOGGED`, which is only reported back.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_unlogged: bool,
}

/// The column together with which a sequence is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct SequenceOwner {
    pub table: Oid,
    pub column: ColumnId,
}

/// The unit in which the catalog is stored and versioned. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Descriptor {
    Database(Arc<Database>),
    Schema(Arc<Schema>),
    Defaults(Arc<Defaults>),
    Table(Arc<Table>),
    View(Arc<View>),
    Sequence(Arc<Sequence>),
    Type(Arc<UserType>),
    Extension(Arc<Extension>),
    Publication(Arc<Publication>),
}

impl Descriptor {
    pub fn header(&self) -> &Header {
        match self {
            Self::Database(database) => &database.header,
            Self::Schema(schema) => &schema.header,
            Self::Defaults(defaults) => &defaults.header,
            Self::Table(table) => &table.header,
            Self::View(view) => &view.header,
            Self::Sequence(sequence) => &sequence.header,
            Self::Type(user_type) => &user_type.header,
            Self::Extension(extension) => &extension.header,
            Self::Publication(publication) => &publication.header,
        }
    }

    /// Returns the header for a change. Copies the descriptor first if it is shared.
    pub fn header_mut(&mut self) -> &mut Header {
        match self {
            Self::Database(database) => &mut Arc::make_mut(database).header,
            Self::Schema(schema) => &mut Arc::make_mut(schema).header,
            Self::Defaults(defaults) => &mut Arc::make_mut(defaults).header,
            Self::Table(table) => &mut Arc::make_mut(table).header,
            Self::View(view) => &mut Arc::make_mut(view).header,
            Self::Sequence(sequence) => &mut Arc::make_mut(sequence).header,
            Self::Type(user_type) => &mut Arc::make_mut(user_type).header,
            Self::Extension(extension) => &mut Arc::make_mut(extension).header,
            Self::Publication(publication) => &mut Arc::make_mut(publication).header,
        }
    }

    /// Returns the storage ids of a table's indexes or of a sequence, each with the id of the descriptor.
    pub fn storage(&self) -> Vec<(Oid, StorageId)> {
        match self {
            Self::Table(table) => table.indexes.iter().map(|index| (table.header.id, index.storage)).collect(),
            Self::Sequence(sequence) => vec![(sequence.header.id, sequence.storage)],
            _ => Vec::new(),
        }
    }

    /// Returns whether this is a table, or a sequence that gets a copy of its table's placement policy.
    #[must_use]
    pub fn may_have_policy(&self) -> bool {
        matches!(self, Self::Table(_)) || matches!(self, Self::Sequence(sequence) if sequence.owned_by.is_some())
    }

    /// Returns the retryable error of a transaction that conflicts with a change to this object.
    pub fn conflict(&self) -> SqlError {
        let object = format!("{} {}", self.kind(), self.header().name);
        error!(SERIALIZATION_FAILURE, "could not serialize access due to a concurrent schema change of {object}")
            .with_hint("The transaction might succeed if retried.")
    }

    /// Returns the kind of the object's privileges, or `None` if `GRANT` does not apply to it.
    pub const fn acl_kind(&self) -> Option<AclKind> {
        Some(match self {
            Self::Database(_) => AclKind::Database,
            Self::Schema(_) => AclKind::Schema,
            Self::Table(_) | Self::View(_) => AclKind::Table,
            Self::Sequence(_) => AclKind::Sequence,
            Self::Type(_) => AclKind::Type,
            Self::Defaults(_) | Self::Extension(_) | Self::Publication(_) => return None,
        })
    }

    /// Returns the word for this kind of object in messages.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Database(_) => "database",
            Self::Schema(_) => "schema",
            Self::Defaults(_) => "defaults",
            Self::Extension(_) => "extension",
            Self::Publication(_) => "publication",
            Self::Table(_) => "table",
            Self::View(_) => "view",
            Self::Sequence(_) => "sequence",
            Self::Type(_) => "type",
        }
    }
}
