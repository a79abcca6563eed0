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
mod names;
pub(crate) use self::names::{find_relation, resolve_relation, resolve_type};
/// Implements `SessionState::object_oid`.
pub(crate) fn object_oid(kind: BaseType, name: &str, env: &Environment) -> Result<u32> {
    todo!()
}
/// Implements `SessionState::object_name`.
pub(crate) fn object_name(kind: BaseType, oid: u32, env: &Environment) -> Option<String> {
    todo!()
}
