//! STUB
#![allow(unused_variables, unused_imports)]
use crate::context::Environment;
use crate::error::Result;
use crate::schema::Oid;
use crate::value::{BaseType, Datum, Type};
use pg_query::protobuf::{RangeVar, TypeName};
/// A table of `pg_catalog` or `information_schema`.
pub(crate) struct VirtualTable {
    pub(crate) id: Oid,
    pub(crate) schema: Oid,
    pub(crate) name: &'static str,
    pub(crate) columns: &'static [(&'static str, Type)],
}
impl VirtualTable {
    pub(crate) fn by_id(id: Oid) -> Option<&'static Self> {
        None
    }
    pub(crate) fn by_name(schema: Oid, name: &str) -> Option<&'static Self> {
        None
    }
    /// Computes all rows, with one value for each column.
    pub(crate) fn rows(&self, env: &Environment) -> Result<Vec<Vec<Datum>>> {
        todo!()
    }
}
/// Resolves the name of a table, view, sequence, index or virtual table through the search path. Returns `None` if the
/// relation or its schema does not exist. Fails for another database, or a schema that the user may not use.
pub(crate) fn find_relation(name: &RangeVar, env: &Environment) -> Result<Option<Oid>> {
    let path = if name.schemaname.is_empty() {
        env.search_path()
    } else {
        env.schema_id(&name.schemaname).into_iter().collect()
    };
    Ok(path.into_iter().find_map(|schema| env.snapshot.lookup(schema, &name.relname)))
}
/// Like [`find_relation`], but fails with SQLSTATE 42P01 if there is no such relation.
pub(crate) fn resolve_relation(name: &RangeVar, env: &Environment) -> Result<Oid> {
    find_relation(name, env)?
        .ok_or_else(|| crate::error::error!(UNDEFINED_TABLE, "relation \"{}\" does not exist", name.relname))
}
/// Resolves a type name with its modifiers. Fails with 0A000 for a PostgreSQL type that Flotilla lacks.
pub(crate) fn resolve_type(name: &TypeName) -> Result<Type> {
    todo!()
}
/// Implements `SessionState::object_oid`.
pub(crate) fn object_oid(kind: BaseType, name: &str, env: &Environment) -> Result<u32> {
    todo!()
}
/// Implements `SessionState::object_name`.
pub(crate) fn object_name(kind: BaseType, oid: u32, env: &Environment) -> Option<String> {
    todo!()
}
