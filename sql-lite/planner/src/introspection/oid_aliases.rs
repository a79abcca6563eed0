//! The input and output of `regclass`, `regtype` and the other aliases of `oid`.
//!
//! Output is quoted and qualified just enough to be read back as the same object under the current search path.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{Routine, role_name};
use flotilla_sql_functions::parse::{parse_expr, strings};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    COLLATIONS, Descriptor, Oid, collation_oid, quote_identifier, role_oid, split_qualified_name,
};
use flotilla_sql_types::value::BaseType;
use pg_query::NodeEnum;
use pg_query::protobuf::{RangeVar, ScanToken, Token, TypeName};

use super::built_in::function_schema;
use super::types::TypeEntry;
use super::{VirtualTable, find_relation, resolve_relation, resolve_type};

/// The schema of PostgreSQL's tables for large values. It does not exist here, but queries exclude it by its name.
const TOAST_SCHEMA: (u32, &str) = (99, "pg_toast");

/// Implements `Caller::object_oid`.
pub fn object_oid(kind: BaseType, name: &str, env: &Environment) -> Result<u32> {
    match kind {
        BaseType::Regclass => relation_oid(name, env),
        BaseType::Regtype => type_oid(name, env),
        BaseType::Regproc | BaseType::Regoper => routine_oid(kind, name, env),
        BaseType::Regprocedure | BaseType::Regoperator => overload_oid(kind, name, env),
        BaseType::Regcollation => collation(name),
        BaseType::Regconfig | BaseType::Regdictionary => Err(SqlError::unsupported("full-text search")),
        BaseType::Regnamespace if unqualified(name)? == TOAST_SCHEMA.1 => Ok(TOAST_SCHEMA.0),
        BaseType::Regnamespace => Ok(env.snapshot.listed_oid(schema_oid(&unqualified(name)?, env)?).0),
        BaseType::Regrole => match unqualified(name)? {
            name if name == flotilla_sql_types::schema::DATABASE_OWNER_ROLE
                || env.roles.roles().contains_key(&name) =>
            {
                Ok(role_oid(&name))
            }
            name => Err(error!(UNDEFINED_OBJECT, "role \"{name}\" does not exist")),
        },
        _ => Err(SqlError::internal(format!("{kind:?} is not an alias of oid"))),
    }
}

/// Implements `Caller::object_name`.
pub fn object_name(kind: BaseType, oid: u32, env: &Environment) -> Option<String> {
    let name = match kind {
        BaseType::Regclass => return relation_name(Oid(oid), env),
        BaseType::Regtype => return TypeEntry::by_id(Oid(oid), env).map(|entry| entry.sql_name(env)),
        BaseType::Regproc | BaseType::Regprocedure | BaseType::Regoper | BaseType::Regoperator => {
            return routine_name(kind, oid, env);
        }
        BaseType::Regcollation => COLLATIONS.iter().find(|(id, ..)| *id == oid)?.1,
        BaseType::Regnamespace if oid == TOAST_SCHEMA.0 => TOAST_SCHEMA.1,
        BaseType::Regnamespace => {
            let id = env.snapshot.id_of_listed(env.database, Oid(oid));
            env.schema_name(id).filter(|_| matches!(env.snapshot.get(id), Some(Descriptor::Schema(_)) | None))?
        }
        BaseType::Regrole => role_name(oid, env)?,
        _ => return None,
    };
    Some(quote_identifier(name).into_owned())
}

fn unqualified(text: &str) -> Result<String> {
    let [name] = split_qualified_name(text)?.try_into().map_err(|_| error!(INVALID_NAME, "invalid name syntax"))?;
    Ok(name)
}

fn schema_oid(name: &str, env: &Environment) -> Result<Oid> {
    env.schema_id(name).ok_or_else(|| error!(INVALID_SCHEMA_NAME, "schema \"{name}\" does not exist"))
}

fn relation_oid(text: &str, env: &Environment) -> Result<u32> {
    let mut parts = split_qualified_name(text)?;
    let [relname, schemaname, catalogname] = std::array::from_fn(|_| parts.pop().unwrap_or_default());
    if !schemaname.is_empty() {
        schema_oid(&schemaname, env)?;
    }
    let name = RangeVar { catalogname, schemaname, relname, location: -1, ..RangeVar::default() };
    Ok(resolve_relation(&name, env)?.0)
}

fn relation_name(id: Oid, env: &Environment) -> Option<String> {
    let (schema, name) = match env.snapshot.relation(id) {
        Some(relation) => (relation.header().parent, relation.name()),
        None => VirtualTable::by_id(id).map(|table| (table.schema, table.name))?,
    };
    let schema_name = env.schema_name(schema).filter(|name| env.schema_id(name) == Some(schema))?;
    let unqualified = RangeVar { relname: name.to_owned(), ..RangeVar::default() };
    Some(match find_relation(&unqualified, env) {
        Ok(Some(found)) if found == id => quote_identifier(name).into_owned(),
        _ => format!("{}.{}", quote_identifier(schema_name), quote_identifier(name)),
    })
}

/// Parses the name as the target of a cast, because only the grammar knows names such as `double precision`.
fn type_oid(text: &str, env: &Environment) -> Result<u32> {
    // The syntax tree is outside the memory budget.
    const NAME_BYTES_MAX: usize = 256;
    if text.len() > NAME_BYTES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a type name can have at most {NAME_BYTES_MAX} bytes"));
    }
    let invalid = || error!(SYNTAX_ERROR, "invalid type name \"{text}\"");
    // An assignment to several columns can make the tree exponentially large. Only a quoted name has this character.
    let is_assignment = |token: &ScanToken| token.token() == Token::Ascii61;
    if text.contains('=') && !pg_query::scan(text).is_ok_and(|scan| !scan.tokens.iter().any(is_assignment)) {
        return Err(invalid());
    }
    let Ok(NodeEnum::TypeCast(cast)) = parse_expr(&format!("NULL::{text}")) else { return Err(invalid()) };
    let is_single_cast = matches!(cast.arg.and_then(|arg| arg.node), Some(NodeEnum::AConst(_)));
    let mut name = cast.type_name.filter(|_| is_single_cast).ok_or_else(invalid)?;
    name.location = -1;
    match resolve_type(&name, env) {
        // A cast to a domain of `information_schema` stands for one to its base type.
        Ok(ty) if strings(&name.names).first() != Some(&"information_schema") => Ok(ty.oid()),
        resolved => find_type(&name, env).map_or_else(|| resolved.map(|ty| ty.oid()), Ok),
    }
}

/// Finds a type that no value can have, such as `xml` or the row type of a table.
fn find_type(name: &TypeName, env: &Environment) -> Option<u32> {
    let entry = TypeEntry::by_path(&strings(&name.names), env)?;
    Some(if name.array_bounds.is_empty() { entry } else { entry.array()? }.id().0)
}

/// Returns the functions or the operators that the database has, each with its schema.
fn routines(kind: BaseType, env: &Environment) -> impl Iterator<Item = (&'static Routine, Oid)> {
    let all = if is_operator(kind) { Routine::operators() } else { Routine::functions() };
    all.iter().filter_map(|routine| Some((routine, function_schema(routine, env)?)))
}

const fn is_operator(kind: BaseType) -> bool {
    matches!(kind, BaseType::Regoper | BaseType::Regoperator)
}

fn is_in_path(schema: Oid, env: &Environment) -> bool {
    schema == Oid::PG_CATALOG || env.search_path().contains(&schema)
}

/// Without its parameters, a name that has several overloads is qualified, as in PostgreSQL.
fn routine_name(kind: BaseType, oid: u32, env: &Environment) -> Option<String> {
    let routine = if is_operator(kind) { Routine::operator(oid) } else { Routine::function(oid) }?;
    let (schema, has_signature) =
        (function_schema(routine, env)?, matches!(kind, BaseType::Regprocedure | BaseType::Regoperator));
    let is_plain = is_in_path(schema, env) && (has_signature || !routine.is_overloaded);
    let prefix = env.schema_name(schema).filter(|_| !is_plain).map(|name| format!("{}.", quote_identifier(name)));
    let name = if is_operator(kind) { routine.name.as_str().into() } else { quote_identifier(&routine.name) };
    let signature = has_signature.then(|| env.qualify_types(routine.signature(is_operator(kind))));
    Some(format!("{}{name}{}", prefix.unwrap_or_default(), signature.unwrap_or_default()))
}

/// Returns all functions or operators with a name, which may be qualified.
fn overloads(kind: BaseType, text: &str, env: &Environment) -> Result<Vec<&'static Routine>> {
    let parts = split_qualified_name(text)?;
    let (wanted, name) = match &parts[..] {
        [name] => (None, name),
        [.., schema, name] => (Some(schema_oid(schema, env)?), name),
        [] => return Ok(Vec::new()),
    };
    let named = routines(kind, env).filter(|(routine, _)| routine.name == *name);
    let found = named.filter(|(_, schema)| wanted.map_or_else(|| is_in_path(*schema, env), |it| it == *schema));
    Ok(found.map(|(routine, _)| routine).collect())
}

fn routine_oid(kind: BaseType, text: &str, env: &Environment) -> Result<u32> {
    match overloads(kind, text, env)?[..] {
        [routine] => Ok(routine.oid),
        [] => Err(undefined_routine(kind, text)),
        _ if is_operator(kind) => Err(error!(AMBIGUOUS_FUNCTION, "more than one operator named {text}")),
        _ => Err(error!(AMBIGUOUS_FUNCTION, "more than one function named \"{text}\"")),
    }
}

/// Splits `name(type, ...)` before the parenthesis, if it has one. The name may be quoted.
pub(crate) fn split_signature(text: &str) -> (&str, &str) {
    let mut is_quoted = false;
    let start = text.bytes().position(|byte| {
        is_quoted ^= byte == b'"';
        byte == b'(' && !is_quoted
    });
    text.split_at(start.unwrap_or(text.len()))
}

/// Resolves `name(type, ...)`. The missing operand of a prefix operator is `NONE`.
fn overload_oid(kind: BaseType, text: &str, env: &Environment) -> Result<u32> {
    // No function has more, and each type name has to be parsed.
    const PARAMETERS_MAX: usize = 8;
    let (name, signature) = split_signature(text);
    let Some(types) = signature.trim_end().strip_suffix(')').and_then(|text| text.strip_prefix('(')) else {
        return Err(error!(INVALID_TEXT_REPRESENTATION, "expected a name with its argument types in parentheses"));
    };
    let names = types.splitn(PARAMETERS_MAX, ',').map(str::trim);
    let names = names.filter(|name| !name.is_empty() && !name.eq_ignore_ascii_case("none"));
    let wanted = names.map(|name| type_oid(name, env)).collect::<Result<Vec<_>>>()?;
    let found = overloads(kind, name, env)?.into_iter().find(|routine| routine.parameters == wanted);
    found.map(|routine| routine.oid).ok_or_else(|| undefined_routine(kind, text))
}

fn undefined_routine(kind: BaseType, text: &str) -> SqlError {
    if is_operator(kind) {
        error!(UNDEFINED_FUNCTION, "operator does not exist: {text}")
    } else {
        error!(UNDEFINED_FUNCTION, "function \"{text}\" does not exist")
    }
}

fn collation(text: &str) -> Result<u32> {
    let id = match &split_qualified_name(text)?[..] {
        [name] => collation_oid(name),
        [schema, name] if schema == "pg_catalog" => collation_oid(name),
        _ => 0,
    };
    let missing = || error!(UNDEFINED_OBJECT, "collation \"{text}\" for encoding \"UTF8\" does not exist");
    Some(id).filter(|id| *id != 0).ok_or_else(missing)
}
