//! The input and output of `regclass`, `regtype`, `regproc`, `regnamespace` and `regrole`.
//!
//! Output is quoted and qualified just enough to be read back as the same object under the current search path.

use pg_query::NodeEnum;
use pg_query::protobuf::RangeVar;

use super::built_in::ARRAY_IO_FUNCTIONS;
use super::{VirtualTable, find_relation, resolve_relation, resolve_type};
use crate::context::Environment;
use crate::error::{Result, SqlError, error};
use crate::functions::{function_by_oid, functions_with_oids, role_name};
use crate::parse::parse_expr;
use crate::schema::{Descriptor, Oid, quote_identifier, role_oid, split_qualified_name};
use crate::value::{BaseType, Type};

/// Implements `SessionState::object_oid`.
pub(crate) fn object_oid(kind: BaseType, name: &str, env: &Environment) -> Result<u32> {
    match kind {
        BaseType::Regclass => relation_oid(name, env),
        BaseType::Regtype => type_oid(name),
        BaseType::Regproc => function_oid(name),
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
        BaseType::Regproc => match ARRAY_IO_FUNCTIONS.iter().find(|(id, _)| *id == oid) {
            Some((_, name)) => name,
            None => function_by_oid(oid)?.name,
        },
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
    let Ok(NodeEnum::TypeCast(cast)) = parse_expr(&format!("NULL::{text}")) else { return Err(invalid()) };
    let is_single_cast = matches!(cast.arg.and_then(|arg| arg.node), Some(NodeEnum::AConst(_)));
    let mut name = cast.type_name.filter(|_| is_single_cast).ok_or_else(invalid)?;
    name.location = -1;
    Ok(resolve_type(&name)?.oid())
}

fn function_oid(text: &str) -> Result<u32> {
    let parts = split_qualified_name(text)?;
    let wanted = match &parts[..] {
        [name] => Some(name.as_str()),
        [schema, name] if schema == "pg_catalog" => Some(name.as_str()),
        _ => None,
    };
    let all = functions_with_oids().map(|(oid, function)| (oid, function.name)).chain(ARRAY_IO_FUNCTIONS);
    let mut matches = all.filter(|(_, name)| Some(*name) == wanted);
    match (matches.next(), matches.next()) {
        (Some((oid, _)), None) => Ok(oid),
        (Some(_), Some(_)) => Err(error!(AMBIGUOUS_FUNCTION, "more than one function named \"{text}\"")),
        (None, _) => Err(error!(UNDEFINED_FUNCTION, "function \"{text}\" does not exist")),
    }
}
