//! Reads the value of a setting from the syntax tree.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::quote_identifier;
use pg_query::protobuf::a_const::Val;
use pg_query::{Node, NodeEnum};

use super::Settings;

/// Returns the text of a constant in a `SET` statement or an option list.
pub fn constant_text(node: &Node) -> Result<String> {
    let text = match &node.node {
        Some(NodeEnum::AConst(constant)) => match &constant.val {
            Some(Val::Sval(value)) => Some(value.sval.clone()),
            Some(Val::Ival(value)) => Some(value.ival.to_string()),
            Some(Val::Fval(value)) => Some(value.fval.clone()),
            Some(Val::Boolval(value)) => Some(value.boolval.to_string()),
            Some(Val::Bsval(_)) | None => None,
        },
        Some(NodeEnum::String(value)) => Some(value.sval.clone()),
        Some(NodeEnum::Integer(value)) => Some(value.ival.to_string()),
        Some(NodeEnum::Boolean(value)) => Some(value.boolval.to_string()),
        _ => None,
    };
    text.ok_or_else(|| SqlError::unsupported("a value other than a string, a number or a Boolean"))
}

/// Joins the arguments of `SET name = ...` into the text of the value.
pub fn value_text(name: &str, args: &[Node]) -> Result<String> {
    let text = |arg: &Node| match &arg.node {
        // The grammar allows a cast only in `SET TIME ZONE INTERVAL '...'`.
        Some(NodeEnum::TypeCast(cast)) => {
            Ok(format!("interval '{}'", constant_text(cast.arg.as_deref().unwrap_or(arg))?))
        }
        _ => constant_text(arg),
    };
    let values = args.iter().map(text).collect::<Result<Vec<_>>>()?;
    match Settings::canonical_name(name) {
        "search_path" | "temp_tablespaces" | "local_preload_libraries" | "session_preload_libraries" => {
            Ok(values.iter().map(|value| quote_identifier(value)).collect::<Vec<_>>().join(", "))
        }
        name if name == "DateStyle" || values.len() == 1 => Ok(values.join(", ")),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "SET {name} takes only one argument")),
    }
}
