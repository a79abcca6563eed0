//! The OID, name, source of rows and columns of each virtual table.
//!
//! Every table and view of PostgreSQL 15 is declared, with its OID and its columns. The scenario `clients` compares
//! them with a real server (`testing/e2e/sql/check_catalogs.py`). A declaration reads as follows:
//!
//! ```text
//! 1259 pg_class = relations::pg_class [oid: Id, relname: Name in relnamespace] { oid: OID, relname: NAME, ... }
//! ```
//!
//! - The function after `=` builds the rows.
//! - A table whose rows are about relations lists its keys in brackets, best first, as `column: Lookup`. A name is
//!   followed by the columns that have its schema. `as ByType` marks a table whose rows are about types instead,
//!   and `as ByObject` one whose rows are about relations, enums or domains.
//! - Neighbouring columns of the same type share it, as in `a b: INT4`. `[INT4]` is an array. `..NAME` stands for a
//!   list that several tables have.

macro_rules! columns {
    (@type [$element:ident]) => { flotilla_sql_types::value::Type::$element.array() };
    (@type YES_OR_NO) => { $crate::introspection::types::YES_OR_NO };
    (@type $base:ident) => { flotilla_sql_types::value::Type::$base };
    (..$shared:ident) => { $shared };
    ($($($column:ident)+: $ty:tt),* $(,)?) => { &[$($((stringify!($column), columns!(@type $ty)),)+)*] };
}

macro_rules! tables {
    (@source $rows:expr) => { $crate::introspection::Source::Whole($rows) };
    (@source $rows:expr, [$($keys:tt)+]) => { tables!(@source $rows, ByRelation, [$($keys)+]) };
    (@source $rows:expr, $kind:ident, [$($column:ident: $lookup:ident $(in $($schema:ident)|+)?),+ $(,)?]) => {
        $crate::introspection::Source::$kind($rows, &[$($crate::introspection::Key {
            column: stringify!($column),
            lookup: $crate::introspection::keys::Lookup::$lookup,
            schema_columns: &[$($(stringify!($schema)),+)?],
        }),+])
    };
    ($schema:ident: $(
        $id:literal $name:ident = $source:path $(as $kind:ident)? $([$($keys:tt)+])? { $($columns:tt)+ }
    )*) => {
        &[$(VirtualTable {
            id: flotilla_sql_types::schema::Oid($id),
            schema: flotilla_sql_types::schema::Oid::$schema,
            name: stringify!($name),
            columns: columns!($($columns)+),
            source: tables!(@source $source $(, $kind)? $(, [$($keys)+])?),
        },)*]
    };
}

mod absent;
mod cluster;
mod information_schema;
mod objects;
mod statistics;

use std::sync::LazyLock;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::Type;
use rustc_hash::FxHashMap;

use super::{Row, VirtualTable};

type Columns = &'static [(&'static str, Type)];

static BY_ID: LazyLock<FxHashMap<Oid, &VirtualTable>> =
    LazyLock::new(|| all().map(|table| (table.id, table)).collect());

/// No name occurs in both schemas.
static BY_NAME: LazyLock<FxHashMap<&str, &VirtualTable>> =
    LazyLock::new(|| all().map(|table| (table.name, table)).collect());

pub(super) fn all() -> impl Iterator<Item = &'static VirtualTable> {
    let topics = [objects::TABLES, cluster::TABLES, statistics::TABLES, absent::TABLES, information_schema::TABLES];
    topics.into_iter().flatten()
}

impl VirtualTable {
    pub fn by_id(id: Oid) -> Option<&'static Self> {
        BY_ID.get(&id).copied()
    }

    pub(crate) fn by_name(schema: Oid, name: &str) -> Option<&'static Self> {
        BY_NAME.get(name).copied().filter(|table| table.schema == schema)
    }
}

fn no_rows(_: &Environment) -> Result<Vec<Row>> {
    Ok(Vec::new())
}
