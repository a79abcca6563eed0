//! Resolves the names of relations, types and collations.

use pg_query::NodeEnum;
use pg_query::protobuf::{AConst, Node, RangeVar, TypeName, a_const};

use super::VirtualTable;
use crate::context::Environment;
use crate::error::{BuiltIn, Result, SqlError, error};
use crate::parse::strings;
use crate::schema::{Oid, Privilege};
use crate::value::{Type, with_modifiers};

/// Resolves the name of a table, view, sequence, index or virtual table through the search path. Returns `None` if the
/// relation or its schema does not exist. Fails for another database, or a schema that the user may not use.
pub(crate) fn find_relation(name: &RangeVar, env: &Environment) -> Result<Option<Oid>> {
    let find = |schema| {
        let built_in = VirtualTable::by_name(schema, &name.relname).map(|table| table.id);
        built_in.or_else(|| env.snapshot.lookup(schema, &name.relname))
    };
    if !name.catalogname.is_empty() && name.catalogname != env.database_name() {
        return Err(SqlError::unsupported("a reference to another database").at(name.location));
    }
    if name.schemaname.is_empty() {
        let path = env.search_path();
        let implicit = (!path.contains(&Oid::PG_CATALOG)).then_some(Oid::PG_CATALOG);
        return Ok(implicit.into_iter().chain(path).find_map(find));
    }
    let Some(schema) = env.schema_id(&name.schemaname) else { return Ok(None) };
    if let Some(descriptor) = env.snapshot.get(schema) {
        env.check_privilege(&env.user, descriptor, Privilege::Usage)?;
    }
    Ok(find(schema))
}

/// Like [`find_relation`], but fails with SQLSTATE 42P01 if there is no such relation, or with 0A000 if it is a system
/// catalog that Flotilla lacks.
pub(crate) fn resolve_relation(name: &RangeVar, env: &Environment) -> Result<Oid> {
    find_relation(name, env)?.ok_or_else(|| {
        let (schema, dot) = (&name.schemaname, if name.schemaname.is_empty() { "" } else { "." });
        let unsupported = match schema.as_str() {
            "" | "pg_catalog" => BuiltIn::Catalog.unsupported(&name.relname),
            "information_schema" => Some(SqlError::unsupported(format_args!("the view {schema}.{}", name.relname))),
            _ => None,
        };
        let undefined = || error!(UNDEFINED_TABLE, "relation \"{schema}{dot}{}\" does not exist", name.relname);
        unsupported.unwrap_or_else(undefined).at(name.location)
    })
}

/// Resolves a type name with its modifiers. Fails with 0A000 for a PostgreSQL type that Flotilla lacks.
pub(crate) fn resolve_type(name: &TypeName) -> Result<Type> {
    try_resolve_type(name).map_err(|error| error.at(name.location))
}

fn try_resolve_type(name: &TypeName) -> Result<Type> {
    if name.setof || name.pct_type {
        return Err(SqlError::unsupported("SETOF or %TYPE"));
    }
    let parts = strings(&name.names);
    let undefined = || error!(UNDEFINED_OBJECT, "type \"{}\" does not exist", parts.join("."));
    let (["pg_catalog", base] | [base]) = parts[..] else { return Err(undefined()) };
    if let Some(error) = BuiltIn::Type.unsupported(base) {
        return Err(error);
    }
    let modifiers = name.typmods.iter().map(|modifier| match &modifier.node {
        Some(NodeEnum::AConst(AConst { val: Some(a_const::Val::Ival(value)), .. })) => Ok(value.ival),
        _ => Err(error!(SYNTAX_ERROR, "type modifiers must be integer constants")),
    });
    let modifiers = modifiers.collect::<Result<Vec<_>>>()?;
    let ty = Type::from_name(base).ok_or_else(undefined)?;
    let ty = if modifiers.is_empty() { ty } else { with_modifiers(ty, &modifiers)? };
    match name.array_bounds.len() {
        0 => Ok(ty),
        1 if !ty.is_array && ty.array().oid() != 0 => Ok(ty.array()),
        _ => Err(SqlError::unsupported("a multidimensional array")),
    }
}

/// Checks that `name` is one of the names of the only collation, which orders by bytes. An empty list stands for a
/// missing `COLLATE` clause. Other names in `pg_catalog` fail with 0A000, because PostgreSQL may have such a collation:
/// it imports them from the operating system.
pub(crate) fn check_collation(name: &[Node], env: &Environment) -> Result<()> {
    let parts = strings(name);
    let (schema, collation) = match parts[..] {
        [] => return Ok(()),
        [collation] => ("pg_catalog", collation),
        [schema, collation] => (schema, collation),
        [database, schema, collation] if database == env.database_name() => (schema, collation),
        [_, _, _] => return Err(SqlError::unsupported("a reference to another database")),
        _ => return Err(error!(SYNTAX_ERROR, "improper qualified name (too many dotted names): {}", parts.join("."))),
    };
    let name = parts.join(".");
    match (env.schema_id(schema), collation) {
        (Some(Oid::PG_CATALOG), "C" | "POSIX" | "default" | "ucs_basic") => Ok(()),
        (Some(Oid::PG_CATALOG), _) => Err(SqlError::unsupported(format!("collation \"{name}\""))),
        (Some(_), _) => Err(error!(UNDEFINED_OBJECT, "collation \"{name}\" for encoding \"UTF8\" does not exist")),
        (None, _) => Err(error!(INVALID_SCHEMA_NAME, "schema \"{schema}\" does not exist")),
    }
}
