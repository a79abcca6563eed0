//! The functions that describe the objects of `pg_catalog` (PostgreSQL manual, section 9.26).
//!
//! They read the statement's snapshot of the descriptors. As in PostgreSQL, an unknown OID gives NULL and an unknown
//! name is an error.

pub(crate) mod definitions;
mod pretty;
pub(super) mod privileges;

use self::definitions::{Constraint, PG_CLASS, PG_DATABASE, PG_NAMESPACE, UTF8};
use super::declared::*;
use super::session::effect;
use super::{Args, Body, Declared, Effect, Function};
use crate::context::Environment;
use crate::error::{Result, SqlState, error};
use crate::schema::{Descriptor, Oid, Relation, SequenceOwner, role_oid, split_qualified_name};
use crate::value::{BaseType, Datum, FormatContext, Type};

const REGPROC: Declared = Declared::Exact(Type::REGPROC);
const REGPROCEDURE: Declared = Declared::Exact(Type::REGPROCEDURE);
const REGNAMESPACE: Declared = Declared::Exact(Type::REGNAMESPACE);
const REGROLE: Declared = Declared::Exact(Type::REGROLE);

/// The start of a range of OIDs that no other built-in object uses.
const FIRST_FUNCTION_OID: u32 = 6300;

pub(super) const FUNCTIONS: &[Function] = &[
    stable("format_type", &[OID, INT4], TEXT, format_type).called_on_null(),
    stable("pg_get_expr", &[TEXT, OID], TEXT, expression),
    stable("pg_get_expr", &[TEXT, OID, BOOL], TEXT, expression),
    stable("pg_get_indexdef", &[OID], TEXT, index_definition),
    stable("pg_get_indexdef", &[OID, INT4, BOOL], TEXT, index_definition),
    stable("pg_get_constraintdef", &[OID], TEXT, constraint_definition),
    stable("pg_get_constraintdef", &[OID, BOOL], TEXT, constraint_definition),
    stable("pg_get_viewdef", &[OID], TEXT, view_definition),
    stable("pg_get_viewdef", &[OID, BOOL], TEXT, view_definition),
    stable("pg_get_viewdef", &[OID, INT4], TEXT, view_definition),
    stable("pg_get_viewdef", &[TEXT], TEXT, view_definition),
    stable("pg_get_viewdef", &[TEXT, BOOL], TEXT, view_definition),
    stable("pg_get_function_arguments", &[OID], TEXT, function_arguments),
    stable("pg_get_function_identity_arguments", &[OID], TEXT, function_arguments),
    stable("pg_get_function_result", &[OID], TEXT, function_result),
    stable("pg_get_userbyid", &[OID], NAME, user_by_id),
    stable("pg_get_serial_sequence", &[TEXT, TEXT], TEXT, serial_sequence),
    stable("pg_table_is_visible", &[OID], BOOL, |args| is_visible(BaseType::Regclass, args)),
    stable("pg_type_is_visible", &[OID], BOOL, |args| Ok(Type::from_oid(oid(&args[0])?.0).map(|_| true).into())),
    stable("pg_function_is_visible", &[OID], BOOL, |args| is_visible(BaseType::Regproc, args)),
    stable("pg_collation_is_visible", &[OID], BOOL, is_built_in),
    stable("pg_opclass_is_visible", &[OID], BOOL, is_built_in),
    stable("obj_description", &[OID], TEXT, |args| description(args, false)),
    stable("obj_description", &[OID, NAME], TEXT, |args| description(args, false)),
    stable("shobj_description", &[OID, NAME], TEXT, |args| description(args, true)),
    stable("col_description", &[OID, INT4], TEXT, column_description),
    stable("to_regclass", &[TEXT], REGCLASS, |args| find_object(BaseType::Regclass, args)),
    stable("to_regtype", &[TEXT], REGTYPE, |args| find_object(BaseType::Regtype, args)),
    stable("to_regproc", &[TEXT], REGPROC, |args| find_object(BaseType::Regproc, args)),
    stable("to_regprocedure", &[TEXT], REGPROCEDURE, |args| find_object(BaseType::Regprocedure, args)),
    stable("to_regnamespace", &[TEXT], REGNAMESPACE, |args| find_object(BaseType::Regnamespace, args)),
    stable("to_regrole", &[TEXT], REGROLE, |args| find_object(BaseType::Regrole, args)),
    stable("pg_encoding_to_char", &[INT4], NAME, |args| Ok(if args[0] == UTF8.into() { "UTF8" } else { "" }.into())),
    stable("pg_tablespace_location", &[OID], TEXT, |_| Ok("".into())),
    stable("pg_relation_is_publishable", &[REGCLASS], BOOL, |_| Ok(false.into())),
    Function::scalar("pg_size_pretty", &[INT8], TEXT, |args| Ok(pretty_size(args[0].as_int()?).into())),
    // Clients call these on the rows of catalogs that are always empty.
    stable("pg_get_statisticsobjdef_columns", &[OID], TEXT, null),
    stable("pg_get_triggerdef", &[OID], TEXT, null),
    stable("pg_get_triggerdef", &[OID, BOOL], TEXT, null),
    stable("pg_get_ruledef", &[OID], TEXT, null),
    stable("pg_get_ruledef", &[OID, BOOL], TEXT, null),
    stable("pg_get_partkeydef", &[OID], TEXT, null),
    stable("pg_get_partition_constraintdef", &[OID], TEXT, null),
    Function::set("pg_partition_ancestors", &[REGCLASS], REGCLASS, |_| Ok(Box::new(std::iter::empty())))
        .with_columns(&[("relid", REGCLASS)])
        .stable(),
    effect("pg_relation_size", &[REGCLASS], INT8, Effect::RelationSize { data: true, indexes: false }),
    effect("pg_table_size", &[REGCLASS], INT8, Effect::RelationSize { data: true, indexes: false }),
    effect("pg_indexes_size", &[REGCLASS], INT8, Effect::RelationSize { data: false, indexes: true }),
    effect("pg_total_relation_size", &[REGCLASS], INT8, Effect::RelationSize { data: true, indexes: true }),
    effect("pg_database_size", &[NAME], INT8, Effect::DatabaseSize),
    effect("pg_database_size", &[OID], INT8, Effect::DatabaseSize),
];

const fn stable(
    name: &'static str,
    parameters: &'static [Declared],
    result: Declared,
    body: fn(Args<'_>) -> Result<Datum>,
) -> Function {
    Function::scalar(name, parameters, result, body).stable()
}

/// Returns the rows of `pg_proc`. An OID is the position in the tables of functions, so it may differ between releases.
pub(crate) fn functions_with_oids() -> impl Iterator<Item = (u32, &'static Function)> {
    (FIRST_FUNCTION_OID..).zip(super::all().filter(|function| !function.is_operator()))
}

pub(crate) fn function_by_oid(oid: u32) -> Option<&'static Function> {
    functions_with_oids().find(|(id, _)| *id == oid).map(|(_, function)| function)
}

pub(crate) fn role_name(oid: u32, env: &Environment) -> Option<&str> {
    env.roles.roles().keys().map(String::as_str).find(|name| role_oid(name) == oid)
}

fn null(_: Args<'_>) -> Result<Datum> {
    Ok(Datum::Null)
}

fn oid(value: &Datum) -> Result<Oid> {
    Ok(Oid(value.as_int()? as u32))
}

/// Returns the OID of a relation that is given by its name or its OID.
fn relation_oid(value: &Datum, env: &Environment) -> Result<Oid> {
    if let Datum::Text(name) = value { env.object_oid(BaseType::Regclass, name).map(Oid) } else { oid(value) }
}

/// Returns the optional flag `pretty`, which is the last argument.
fn is_pretty(args: Args<'_>) -> bool {
    args.values.last().is_some_and(Datum::is_true)
}

fn format_type(args: Args<'_>) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    let id = oid(&args[0])?;
    let Some(ty) = Type::from_oid(id.0) else { return Ok(if id == Oid::NONE { "-" } else { "???" }.into()) };
    Ok(match args[1] {
        // `character` would be read back as `character(1)`.
        Datum::Int(..0) if ty.base == BaseType::Bpchar => if ty.is_array { "bpchar[]" } else { "bpchar" }.into(),
        Datum::Int(modifier) => Type { modifier: modifier as i32, ..ty }.to_string().into(),
        _ => ty.to_string().into(),
    })
}

/// The catalogs hold the SQL text where PostgreSQL has a `pg_node_tree`.
fn expression(args: Args<'_>) -> Result<Datum> {
    Ok(if is_pretty(args) { pretty::simplify(args[0].as_str()?).into() } else { args[0].clone() })
}

fn index_definition(args: Args<'_>) -> Result<Datum> {
    let Some(Relation::Index(table, index)) = args.env.relation(oid(&args[0])?) else {
        return Ok(Datum::Null);
    };
    let column = args.values.get(1).map_or(Ok(0), Datum::as_int)?;
    let sql = match (1..).zip(definitions::index_parts(index)).find(|(number, _)| *number == column) {
        Some((_, part)) => definitions::index_part(table, &part, is_pretty(args), args.env)?,
        None if column == 0 => definitions::index(table, index, is_pretty(args), args.env)?,
        None => String::new(),
    };
    Ok(sql.into())
}

fn constraint_definition(args: Args<'_>) -> Result<Datum> {
    let id = oid(&args[0])?;
    let table = args.env.snapshot.table_of_part(id).filter(|table| args.env.relation(table.header.id).is_some());
    let found = table.and_then(|table| Some((table, Constraint::all(table).find(|it| it.id() == id)?)));
    Ok(found.map(|(table, constraint)| constraint.definition(table, is_pretty(args), args.env)).transpose()?.into())
}

fn view_definition(args: Args<'_>) -> Result<Datum> {
    match args.env.relation(relation_oid(&args[0], args.env)?) {
        Some(Relation::View(view)) => Ok(definitions::view(view).into()),
        _ => Ok(Datum::Null),
    }
}

pub(crate) fn declared_name(declared: Declared) -> String {
    match declared {
        Declared::Exact(ty) => ty.to_string(),
        Declared::Any => "\"any\"".to_owned(),
        Declared::Element => "anycompatible".to_owned(),
        Declared::Array => "anycompatiblearray".to_owned(),
        Declared::NonArray => "anynonarray".to_owned(),
    }
}

fn function_arguments(args: Args<'_>) -> Result<Datum> {
    let Some(function) = function_by_oid(oid(&args[0])?.0) else { return Ok(Datum::Null) };
    let mut names: Vec<_> = function.parameters.iter().copied().map(declared_name).collect();
    if let Some(last) = names.last_mut().filter(|_| function.is_variadic) {
        last.insert_str(0, "VARIADIC ");
    }
    Ok(names.join(", ").into())
}

fn function_result(args: Args<'_>) -> Result<Datum> {
    let Some(function) = function_by_oid(oid(&args[0])?.0) else { return Ok(Datum::Null) };
    let prefix = if matches!(function.body, Body::Set(_)) { "SETOF " } else { "" };
    Ok(format!("{prefix}{}", declared_name(function.result)).into())
}

fn user_by_id(args: Args<'_>) -> Result<Datum> {
    let id = oid(&args[0])?;
    Ok(role_name(id.0, args.env).map_or_else(|| format!("unknown (OID={id})").into(), Datum::from))
}

fn serial_sequence(args: Args<'_>) -> Result<Datum> {
    let (env, name) = (args.env, args[1].as_str()?);
    let Some(table) = env.snapshot.table(relation_oid(&args[0], env)?) else { return Ok(Datum::Null) };
    let Some(position) = table.position_by_name(name) else {
        return Err(error!(UNDEFINED_COLUMN, "column \"{name}\" of relation \"{}\" does not exist", table.header.name));
    };
    let owner = SequenceOwner { table: table.header.id, column: table.columns[position].id };
    let sequence = env.snapshot.dependents(owner.table).find_map(|descriptor| match descriptor {
        Descriptor::Sequence(sequence) if sequence.owned_by == Some(owner) => Some(&sequence.header),
        _ => None,
    });
    Ok(sequence.map(|sequence| definitions::qualified(sequence.parent, &sequence.name, env)).into())
}

/// An object is visible if its name needs no schema.
fn is_visible(kind: BaseType, args: Args<'_>) -> Result<Datum> {
    let Some(name) = args.env.object_name(kind, oid(&args[0])?.0) else { return Ok(Datum::Null) };
    Ok((split_qualified_name(&name)?.len() == 1).into())
}

/// Returns the visibility of a kind of object that exists only in `pg_catalog`.
fn is_built_in(args: Args<'_>) -> Result<Datum> {
    Ok((1..Oid::FIRST_USER.0).contains(&oid(&args[0])?.0).then_some(true).into())
}

/// Returns the comment on an object that is either `shared` by all databases or part of one.
fn description(args: Args<'_>, shared: bool) -> Result<Datum> {
    let wanted = args.values.get(1).map(Datum::as_str).transpose()?;
    let comment = definitions::comment(oid(&args[0])?, args.env).filter(|(catalog, _)| match (*catalog, shared) {
        (PG_CLASS, false) => matches!(wanted, None | Some("pg_class")),
        (PG_NAMESPACE, false) => matches!(wanted, None | Some("pg_namespace")),
        (PG_DATABASE, true) => wanted == Some("pg_database"),
        _ => false,
    });
    Ok(comment.map(|(_, text)| text).into())
}

fn column_description(args: Args<'_>) -> Result<Datum> {
    let (table, number) = (args.env.snapshot.table(oid(&args[0])?), args[1].as_int()?);
    let column = table.and_then(|table| table.columns.iter().find(|column| i64::from(column.id.0) == number));
    Ok(column.and_then(|column| column.comment.as_deref()).into())
}

/// Like a cast to the `reg` type `kind`, but returns NULL if the name is well-formed and there is no such object.
fn find_object(kind: BaseType, args: Args<'_>) -> Result<Datum> {
    const NOT_FOUND: [SqlState; 6] = [
        SqlState::UNDEFINED_TABLE,
        SqlState::UNDEFINED_OBJECT,
        SqlState::UNDEFINED_FUNCTION,
        SqlState::AMBIGUOUS_FUNCTION,
        SqlState::INVALID_SCHEMA_NAME,
        SqlState::FEATURE_NOT_SUPPORTED,
    ];
    match args.env.object_oid(kind, args[0].as_str()?) {
        Err(error) if NOT_FOUND.contains(&error.state) => Ok(Datum::Null),
        found => found.map(Datum::from),
    }
}

/// Writes a size in the smallest unit in which it rounds to less than 10,240.
fn pretty_size(bytes: i64) -> String {
    const UNITS: [&str; 6] = ["bytes", "kB", "MB", "GB", "TB", "PB"];
    let rounded = |unit: usize| (bytes.unsigned_abs() + (1 << (10 * unit) >> 1)) >> (10 * unit);
    let unit = (0..UNITS.len()).find(|unit| rounded(*unit) < 10 << 10).unwrap_or(UNITS.len() - 1);
    format!("{}{} {}", if bytes < 0 { "-" } else { "" }, rounded(unit), UNITS[unit])
}
