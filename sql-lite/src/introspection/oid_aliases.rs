//! The input and output of `regclass`, `regtype`, `regproc`, `regprocedure`, `regnamespace` and `regrole`.
//!
//! Output is quoted and qualified just enough to be read back as the same object under the current search path.

use pg_query::NodeEnum;
use pg_query::protobuf::RangeVar;

use super::built_in::ARRAY_IO_FUNCTIONS;
use super::{VirtualTable, find_relation, resolve_relation, resolve_type};
use crate::context::Environment;
use crate::error::{Result, SqlError, error};
use crate::functions::{declared_name, function_by_oid, functions_with_oids, role_name};
use crate::parse::parse_expr;
use crate::schema::{Descriptor, Oid, quote_identifier, role_oid, split_qualified_name};
use crate::value::{BaseType, Type};

/// Implements `SessionState::object_oid`.
pub(crate) fn object_oid(kind: BaseType, name: &str, env: &Environment) -> Result<u32> {
    match kind {
        BaseType::Regclass => relation_oid(name, env),
        BaseType::Regtype => type_oid(name),
        BaseType::Regproc => function_oid(name),
        BaseType::Regprocedure => overload_oid(name),
        BaseType::Regnamespace => Ok(schema_oid(&unqualified(name)?, env)?.0),
        BaseType::Regrole => match unqualified(name)? {
            name if env.roles.roles().contains_key(&name) => Ok(role_oid(&name)),
            name => Err(error!(UNDEFINED_OBJECT, "role \"{name}\" does not exist")),
        },
        _ => Err(SqlError::internal(format!("{kind:?} is not an alias of oid"))),
    }
}

/// Implements `SessionState::object_name`.
pub(crate) fn object_name(kind: BaseType, oid: u32, env: &Environment) -> Option<String> {
    let name = match kind {
        BaseType::Regclass => return relation_name(Oid(oid), env),
        BaseType::Regtype => return Type::from_oid(oid).map(|ty| ty.to_string()),
        BaseType::Regproc => function_name(oid)?,
        BaseType::Regprocedure => {
            return Some(format!("{}({})", quote_identifier(function_name(oid)?), parameter_list(oid)?));
        }
        BaseType::Regnamespace => match env.snapshot.get(Oid(oid)) {
            Some(Descriptor::Schema(_)) | None => env.schema_name(Oid(oid))?,
            Some(_) => return None,
        },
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
fn type_oid(text: &str) -> Result<u32> {
    // The syntax tree is outside the memory budget.
    const NAME_BYTES_MAX: usize = 256;
    if text.len() > NAME_BYTES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a type name can have at most {NAME_BYTES_MAX} bytes"));
    }
    let invalid = || error!(SYNTAX_ERROR, "invalid type name \"{text}\"");
    // No type name has this character. An assignment to several columns can make the tree exponentially large.
    if text.contains('=') {
        return Err(invalid());
    }
    let Ok(NodeEnum::TypeCast(cast)) = parse_expr(&format!("NULL::{text}")) else { return Err(invalid()) };
    let is_single_cast = matches!(cast.arg.and_then(|arg| arg.node), Some(NodeEnum::AConst(_)));
    let mut name = cast.type_name.filter(|_| is_single_cast).ok_or_else(invalid)?;
    name.location = -1;
    Ok(resolve_type(&name)?.oid())
}

fn function_name(oid: u32) -> Option<&'static str> {
    let array_io = ARRAY_IO_FUNCTIONS.into_iter().find_map(|(id, name)| (id == oid).then_some(name));
    array_io.or_else(|| Some(function_by_oid(oid)?.name))
}

/// Returns the parameter types of a function as `regprocedure` shows them.
fn parameter_list(oid: u32) -> Option<String> {
    Some(match function_name(oid)? {
        "array_in" => "cstring,oid,integer".to_owned(),
        "array_recv" => "internal,oid,integer".to_owned(),
        "array_out" | "array_send" => "anyarray".to_owned(),
        _ => function_by_oid(oid)?.parameters.iter().copied().map(declared_name).collect::<Vec<_>>().join(","),
    })
}

/// Returns the OIDs of all functions with a name, which may be qualified.
fn overloads(text: &str) -> Result<Vec<u32>> {
    let parts = split_qualified_name(text)?;
    let wanted = match &parts[..] {
        [name] => Some(name.as_str()),
        [schema, name] if schema == "pg_catalog" => Some(name.as_str()),
        _ => None,
    };
    let all = functions_with_oids().map(|(oid, function)| (oid, function.name)).chain(ARRAY_IO_FUNCTIONS);
    Ok(all.filter_map(|(oid, name)| (Some(name) == wanted).then_some(oid)).collect())
}

fn function_oid(text: &str) -> Result<u32> {
    match overloads(text)?[..] {
        [oid] => Ok(oid),
        [] => Err(undefined_function(text)),
        _ => Err(error!(AMBIGUOUS_FUNCTION, "more than one function named \"{text}\"")),
    }
}

/// Resolves `name(type, ...)`.
fn overload_oid(text: &str) -> Result<u32> {
    // No function has more, and each type name has to be parsed.
    const PARAMETERS_MAX: usize = 8;
    let Some((name, types)) = text.trim_end().strip_suffix(')').and_then(|text| text.split_once('(')) else {
        return Err(error!(
            INVALID_TEXT_REPRESENTATION,
            "expected a function name with its argument types in parentheses"
        ));
    };
    // Pseudo-types such as `cstring` have no `Type`, and are compared by name.
    let canonical = |name: &str| match type_oid(name).ok().and_then(Type::from_oid) {
        Some(ty) => ty.to_string(),
        None => name.trim().to_ascii_lowercase(),
    };
    let wanted = Some(types.splitn(PARAMETERS_MAX, ',').map(canonical).collect::<Vec<_>>().join(","));
    overloads(name)?.into_iter().find(|oid| parameter_list(*oid) == wanted).ok_or_else(|| undefined_function(text))
}

fn undefined_function(text: &str) -> SqlError {
    error!(UNDEFINED_FUNCTION, "function \"{text}\" does not exist")
}
