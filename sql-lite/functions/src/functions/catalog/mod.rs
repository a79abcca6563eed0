//! The functions that describe the objects of `pg_catalog` (PostgreSQL manual, section 9.26).
//!
//! They read the statement's snapshot of the descriptors. As in PostgreSQL, an unknown OID gives NULL and an unknown
//! name is an error.

/// Lists the result columns of a function. Neighbours of the same type share it, as in `a b: INT4`. `[INT4]` is an
/// array.
macro_rules! columns {
    (@type [$element:ident]) => {
        $crate::functions::Declared::Exact(flotilla_sql_types::value::Type::$element.array())
    };
    (@type $base:ident) => { $crate::functions::Declared::Exact(flotilla_sql_types::value::Type::$base) };
    ($($($column:ident)+: $ty:tt),* $(,)?) => { &[$($((stringify!($column), columns!(@type $ty)),)+)*] };
}

pub(super) mod acl;
pub(super) mod addresses;
pub(super) mod bits;
pub(super) mod control;
pub mod definitions;
pub(super) mod objects;
mod pretty;
pub(super) mod privileges;
pub(super) mod replication;
pub(super) mod routines;
pub(super) mod server;
pub(super) mod types;
pub(super) mod views;

use flotilla_sql_types::error::{Result, SqlState, error};
use flotilla_sql_types::schema::{Descriptor, Oid, Relation, SequenceOwner, role_oid, take_identifier};
use flotilla_sql_types::value::{BaseType, Datum, FormatContext, Type, text_value};

use self::definitions::{Constraint, PG_CLASS, PG_DATABASE, PG_NAMESPACE, UTF8};
use super::declared::*;
use super::session::effect;
use super::{Args, Declared, Effect, Function};
use crate::context::Environment;

const REGPROC: Declared = Declared::Exact(Type::REGPROC);
const REGPROCEDURE: Declared = Declared::Exact(Type::REGPROCEDURE);
const REGNAMESPACE: Declared = Declared::Exact(Type::REGNAMESPACE);
const REGROLE: Declared = Declared::Exact(Type::REGROLE);

pub(super) const FUNCTIONS: &[Function] = &[
    stable("format_type", &[OID, INT4], TEXT, format_type).called_on_null(),
    stable("pg_get_expr", &[TEXT, OID], TEXT, expression),
    stable("pg_get_expr", &[TEXT, OID, BOOL], TEXT, expression),
    stable("pg_get_indexdef", &[OID], TEXT, index_definition),
    stable("pg_get_indexdef", &[OID, INT4, BOOL], TEXT, index_definition),
    stable("pg_get_constraintdef", &[OID], TEXT, constraint_definition),
    stable("pg_get_constraintdef", &[OID, BOOL], TEXT, constraint_definition),
    stable("pg_get_ruledef", &[OID], TEXT, rule_definition),
    stable("pg_get_ruledef", &[OID, BOOL], TEXT, rule_definition),
    stable("pg_get_viewdef", &[OID], TEXT, view_definition),
    stable("pg_get_viewdef", &[OID, BOOL], TEXT, view_definition),
    stable("pg_get_viewdef", &[OID, INT4], TEXT, view_definition),
    stable("pg_get_viewdef", &[TEXT], TEXT, view_definition),
    stable("pg_get_viewdef", &[TEXT, BOOL], TEXT, view_definition),
    stable("pg_get_userbyid", &[OID], NAME, user_by_id),
    stable("pg_get_serial_sequence", &[TEXT, TEXT], TEXT, serial_sequence),
    stable("pg_table_is_visible", &[OID], BOOL, |args| is_visible(BaseType::Regclass, args)),
    stable("pg_type_is_visible", &[OID], BOOL, |args| is_visible(BaseType::Regtype, args)),
    stable("pg_function_is_visible", &[OID], BOOL, |args| is_visible(BaseType::Regprocedure, args)),
    stable("pg_collation_is_visible", &[OID], BOOL, is_built_in),
    stable("pg_opclass_is_visible", &[OID], BOOL, is_built_in),
    stable("pg_opfamily_is_visible", &[OID], BOOL, is_built_in),
    stable("pg_operator_is_visible", &[OID], BOOL, is_built_in),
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
    Function::scalar("pg_size_pretty", &[INT8], TEXT, |args| Ok(pretty_size(args[0].as_int()?).into())),
    effect("pg_relation_size", &[REGCLASS], INT8, Effect::RelationSize { data: true, indexes: false }),
    effect("pg_table_size", &[REGCLASS], INT8, Effect::RelationSize { data: true, indexes: false }),
    effect("pg_indexes_size", &[REGCLASS], INT8, Effect::RelationSize { data: false, indexes: true }),
    effect("pg_total_relation_size", &[REGCLASS], INT8, Effect::RelationSize { data: true, indexes: true }),
    effect("pg_export_snapshot", &[], TEXT, Effect::ExportSnapshot),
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

pub fn role_name(oid: u32, env: &Environment) -> Option<&str> {
    env.roles
        .roles()
        .keys()
        .map(String::as_str)
        .chain([flotilla_sql_types::schema::DATABASE_OWNER_ROLE])
        .find(|name| role_oid(name) == oid)
}

/// The result columns of a function.
type Columns = &'static [(&'static str, Declared)];

fn oid(value: &Datum) -> Result<Oid> {
    Ok(Oid(value.as_int()? as u32))
}

/// Returns the OID of a relation that is given by its name or its OID.
fn relation_oid(value: &Datum, env: &Environment) -> Result<Oid> {
    if let Datum::Text(name) = value { env.object_oid(BaseType::Regclass, name).map(Oid) } else { oid(value) }
}

/// Returns the number and the name of the column of a relation that has the number or the name `wanted`.
fn find_column(relation: Oid, wanted: &Datum, env: &Environment) -> Result<Option<(i64, String)>> {
    let is_wanted = |number: i64, name: &str| match wanted {
        Datum::Text(wanted) => **wanted == *name,
        wanted => *wanted == Datum::Int(number),
    };
    let stored = env.relation(relation).map(definitions::column_names).unwrap_or_default();
    if let Some((id, name)) = stored.into_iter().find(|(id, name)| is_wanted(id.0.into(), name)) {
        return Ok(Some((id.0.into(), name.to_owned())));
    }
    // The system columns, and those of catalogs, indexes and sequences, have no descriptors.
    for row in env.session()?.catalog_rows("pg_attribute", &[relation], env)? {
        env.add_work(1 << 10)?;
        let (number, name) = (views::value_of(&row, "attnum").as_int()?, views::value_of(&row, "attname"));
        if is_wanted(number, name.as_str()?) && !views::value_of(&row, "attisdropped").is_true() {
            return Ok(Some((number, name.as_str()?.to_owned())));
        }
    }
    Ok(None)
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
    let Some(ty) = Type::from_oid(id.0) else {
        let name = args.env.object_name(BaseType::Regtype, id.0);
        let name = name.unwrap_or_else(|| if id == Oid::NONE { "-" } else { "???" }.to_owned());
        // Of the types that Flotilla lacks, only the bit strings have a modifier, which is their length.
        let (element, brackets) = name.split_at(name.trim_end_matches("[]").len());
        return Ok(match (element, &args[1]) {
            ("bit" | "bit varying", Datum::Int(length @ 0..)) => format!("{element}({length}){brackets}"),
            ("bit", Datum::Int(_)) => format!("\"bit\"{brackets}"),
            _ => name.clone(),
        }
        .into());
    };
    let name = match args[1] {
        // `character` would be read back as `character(1)`.
        Datum::Int(..0) if ty.base == BaseType::Bpchar => if ty.is_array { "bpchar[]" } else { "bpchar" }.to_owned(),
        Datum::Int(modifier) => Type { modifier: modifier as i32, ..ty }.to_string(),
        _ => ty.to_string(),
    };
    Ok(args.env.qualify_types(name).into())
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
    if let Some((domain, check)) = definitions::find_domain_constraint(id, args.env) {
        return definitions::domain_constraint(domain, check, is_pretty(args), args.env).map(Datum::from);
    }
    let table = args.env.snapshot.table_of_part(id).filter(|table| args.env.relation(table.header.id).is_some());
    let found = table.and_then(|table| Some((table, Constraint::all(table).find(|it| it.id() == id)?)));
    Ok(found.map(|(table, constraint)| constraint.definition(table, is_pretty(args), args.env)).transpose()?.into())
}

/// The rule of a view has the OID of the view.
fn rule_definition(args: Args<'_>) -> Result<Datum> {
    let Some(Relation::View(view)) = args.env.relation(oid(&args[0])?) else { return Ok(Datum::Null) };
    let sql = definitions::rule(view, args.env)?;
    Ok(if is_pretty(args) { pretty::simplify(&sql) } else { sql }.into())
}

fn view_definition(args: Args<'_>) -> Result<Datum> {
    match args.env.relation(relation_oid(&args[0], args.env)?) {
        Some(Relation::View(view)) => {
            let sql = args.env.session()?.view_definition(view, args.env)?;
            // A column at which to wrap the lines implies `pretty`.
            let is_pretty = args.values.len() > 1 && args[1] != Datum::Bool(false);
            Ok(if is_pretty { pretty::simplify(&sql) } else { sql }.into())
        }
        _ => Ok(Datum::Null),
    }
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
    // Only the name counts, and not the brackets of an array type or the parameters of a function.
    let is_unqualified = take_identifier(&name, '.').is_some_and(|(_, rest)| !rest.starts_with('.'));
    Ok(is_unqualified.into())
}

/// Returns the visibility of a kind of object that exists only in `pg_catalog`.
fn is_built_in(args: Args<'_>) -> Result<Datum> {
    Ok((1..Oid::FIRST_USER.0).contains(&oid(&args[0])?.0).then_some(true).into())
}

/// Returns the comment on an object that is either `shared` by all databases or part of one.
fn description(args: Args<'_>, shared: bool) -> Result<Datum> {
    let wanted = args.values.get(1).map(Datum::as_str).transpose()?;
    let id = args.env.snapshot.id_of_listed(args.env.database, oid(&args[0])?);
    let comment = definitions::comment(id, args.env).filter(|(catalog, _)| match (*catalog, shared) {
        (PG_CLASS, false) => matches!(wanted, None | Some("pg_class")),
        (PG_NAMESPACE, false) => matches!(wanted, None | Some("pg_namespace")),
        (definitions::PG_TYPE, false) => matches!(wanted, None | Some("pg_type")),
        (definitions::PG_CONSTRAINT, false) => matches!(wanted, None | Some("pg_constraint")),
        (definitions::PG_EXTENSION, false) => matches!(wanted, None | Some("pg_extension")),
        (definitions::PG_PUBLICATION, false) => matches!(wanted, None | Some("pg_publication")),
        (PG_DATABASE, true) => wanted == Some("pg_database"),
        _ => false,
    });
    comment.map_or(Ok(Datum::Null), |(_, text)| text_value(text, args.env))
}

fn column_description(args: Args<'_>) -> Result<Datum> {
    let (relation, number) = (args.env.relation(oid(&args[0])?), args[1].as_int()?);
    let mut comments = relation.into_iter().flat_map(definitions::column_comments);
    let comment = comments.find(|(other, _)| i64::from(*other) == number);
    comment.map_or(Ok(Datum::Null), |(_, text)| text_value(text, args.env))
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
    use server::SIZE_UNITS as UNITS;
    let rounded = |unit: usize| (bytes.unsigned_abs() + (1 << (10 * unit) >> 1)) >> (10 * unit);
    let unit = (0..UNITS.len()).find(|unit| rounded(*unit) < 10 << 10).unwrap_or(UNITS.len() - 1);
    format!("{}{} {}", if bytes < 0 { "-" } else { "" }, rounded(unit), UNITS[unit])
}
