//! Resolves the names of relations, types and collations.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::PG_STAT_STATEMENTS;
use flotilla_sql_functions::parse::strings;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{DeclaredType, Oid, Privilege, collation_oid};
use flotilla_sql_types::value::{Type, with_modifiers};
use pg_query::NodeEnum;
use pg_query::protobuf::{AConst, Node, RangeVar, TypeName, a_const};

use super::types::{StandardDomain, TypeEntry};
use super::{NamedType, VirtualTable};

/// Resolves the name of a table, view, sequence, index or virtual table through the search path. Returns `None` if the
/// relation or its schema does not exist. Fails for another database, or a schema that the user may not use.
pub fn find_relation(name: &RangeVar, env: &Environment) -> Result<Option<Oid>> {
    let find = |schema| {
        let built_in = VirtualTable::by_name(schema, &name.relname).map(|table| table.id);
        // The view is also found where its extension would have created it.
        let of_extension = || {
            let extension = env.extension(Some(&*name.relname).filter(|name| *name == PG_STAT_STATEMENTS)?)?;
            VirtualTable::by_name(Oid::PG_CATALOG, PG_STAT_STATEMENTS).filter(|_| extension.schema == schema)
        };
        built_in.or_else(|| env.snapshot.lookup(schema, &name.relname)).or_else(|| Some(of_extension()?.id))
    };
    if !name.catalogname.is_empty() && name.catalogname != env.database_name() {
        return Err(SqlError::unsupported("a reference to another database").at(name.location));
    }
    if name.schemaname.is_empty() {
        return Ok(env.relation_search_path().into_iter().find_map(find));
    }
    let Some(schema) = env.schema_id(&name.schemaname) else { return Ok(None) };
    if let Some(descriptor) = env.snapshot.get(schema) {
        env.check_privilege(&env.user, descriptor, Privilege::Usage)?;
    }
    Ok(find(schema))
}

/// Like [`find_relation`], but fails with SQLSTATE 42P01 if there is no such relation.
pub fn resolve_relation(name: &RangeVar, env: &Environment) -> Result<Oid> {
    find_relation(name, env)?.ok_or_else(|| {
        let (schema, dot) = (&name.schemaname, if name.schemaname.is_empty() { "" } else { "." });
        error!(UNDEFINED_TABLE, "relation \"{schema}{dot}{}\" does not exist", name.relname).at(name.location)
    })
}

/// Resolves a type name with its modifiers. Fails with 0A000 for a PostgreSQL type that Flotilla lacks.
pub fn resolve_type(name: &TypeName, env: &Environment) -> Result<DeclaredType> {
    let resolved = NamedType::by_name(&strings(&name.names), env).and_then(|found| match found {
        Some(found) => resolve_user_type(found, name),
        None => try_resolve_type(name, env).map(DeclaredType::from),
    });
    resolved.map_err(|error| error.at(name.location))
}

/// Returns the table or view whose row type `name` is, or `None` if it is any other type or none.
pub(crate) fn relation_of_row_type(name: &TypeName, env: &Environment) -> Option<Oid> {
    let TypeEntry::Row(class) = TypeEntry::by_path(&strings(&name.names), env)? else { return None };
    (name.array_bounds.is_empty() && name.typmods.is_empty()).then(|| class.id())
}

/// Applies the rest of `name` to the enum or domain that it refers to.
pub(crate) fn resolve_user_type(found: NamedType<'_>, name: &TypeName) -> Result<DeclaredType> {
    if name.setof || name.pct_type {
        return Err(SqlError::unsupported("SETOF or %TYPE"));
    }
    if !name.typmods.is_empty() {
        let name = strings(&name.names).join(".");
        return Err(error!(SYNTAX_ERROR, "type modifier is not allowed for type \"{name}\""));
    }
    match name.array_bounds.len() + usize::from(found.is_array) {
        0 => found.declared(),
        1 => NamedType { is_array: true, ..found }.declared(),
        _ => Err(SqlError::unsupported("a multidimensional array")),
    }
}

fn try_resolve_type(name: &TypeName, env: &Environment) -> Result<Type> {
    if name.setof || name.pct_type {
        return Err(SqlError::unsupported("SETOF or %TYPE"));
    }
    let parts = strings(&name.names);
    let found = match parts[..] {
        ["pg_catalog", base] | [base] => Type::from_name(base),
        ["information_schema", domain] => StandardDomain::by_name(domain).map(|domain| domain.base),
        _ => None,
    };
    let ty = found.ok_or_else(|| match (TypeEntry::by_path(&parts, env), parts.join(".")) {
        (Some(TypeEntry::Row(_)), name) => SqlError::unsupported(format_args!("the row type of {name}")),
        (Some(_), _) => SqlError::unsupported(format_args!("the type {}", parts.last().unwrap_or(&""))),
        (None, name) => error!(UNDEFINED_OBJECT, "type \"{name}\" does not exist"),
    })?;
    with_modifiers_and_bounds(ty, name)
}

/// Resolves the name of a built-in type for which [`resolve_type`] fails with 0A000. Returns `None` for other names.
pub(crate) fn resolve_absent_type(name: &TypeName) -> Option<Result<Type>> {
    let (["pg_catalog", base] | [base]) = strings(&name.names)[..] else { return None };
    let ty = Type::absent_from_name(base)?;
    // The other types have no values to which a modifier could apply.
    Some(match name.array_bounds[..] {
        _ if ty.is_bit() => with_modifiers_and_bounds(ty, name),
        [] => Ok(ty),
        _ => Ok(ty.array()),
    })
}

fn with_modifiers_and_bounds(ty: Type, name: &TypeName) -> Result<Type> {
    let modifiers = name.typmods.iter().map(|modifier| match &modifier.node {
        Some(NodeEnum::AConst(AConst { val: Some(a_const::Val::Ival(value)), .. })) => Ok(value.ival),
        _ => Err(error!(SYNTAX_ERROR, "type modifiers must be integer constants")),
    });
    let modifiers = modifiers.collect::<Result<Vec<_>>>()?;
    let ty = if modifiers.is_empty() { ty } else { with_modifiers(ty, &modifiers)? };
    match name.array_bounds.len() {
        0 => Ok(ty),
        1 if !ty.is_array && ty.array().oid() != 0 => Ok(ty.array()),
        _ => Err(SqlError::unsupported("a multidimensional array")),
    }
}

/// Checks that `name` is one of the collations, all of which order text by its bytes. An empty list stands for a
/// missing `COLLATE` clause. Other names in `pg_catalog` fail with 0A000, because PostgreSQL may have such a collation:
/// it imports them from the operating system.
pub fn check_collation(name: &[Node], env: &Environment) -> Result<()> {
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
        (Some(Oid::PG_CATALOG), _) if collation_oid(collation) != 0 => Ok(()),
        (Some(Oid::PG_CATALOG), _) => Err(SqlError::unsupported(format!("collation \"{name}\""))
            .with_hint("Text is always ordered by code points. Use \"C.utf8\", or omit the COLLATE clause.")),
        (Some(_), _) => Err(error!(UNDEFINED_OBJECT, "collation \"{name}\" for encoding \"UTF8\" does not exist")),
        (None, _) => Err(error!(INVALID_SCHEMA_NAME, "schema \"{schema}\" does not exist")),
    }
}
