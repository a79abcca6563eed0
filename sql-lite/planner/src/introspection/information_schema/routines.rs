//! The views of `information_schema` that describe functions. All are built in, and everybody may call them.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{BuiltInType, Routine, Volatility};
use flotilla_sql_types::error::Result;

use super::objects::yes_or_no;
use crate::introspection::built_in::function_schema;
use crate::introspection::objects::BUILT_IN_OWNER;
use crate::introspection::{Row, collect_rows, push_row};

/// Returns each function with the columns that identify its overload, and with the name of its schema.
fn all(env: &Environment) -> impl Iterator<Item = (&'static Routine, Row, Option<&str>)> {
    Routine::functions().iter().filter_map(|routine| {
        let schema = env.schema_name(function_schema(routine, env)?);
        let name = format!("{}_{}", routine.name, routine.oid);
        Some((
            routine,
            row! { specific_catalog: env.database_name(), specific_schema: schema, specific_name: name },
            schema,
        ))
    })
}

fn routine_name(routine: &Routine, schema: Option<&str>, env: &Environment) -> Row {
    row! { routine_catalog: env.database_name(), routine_schema: schema, routine_name: routine.name.as_str() }
}

/// Returns the `data_type` and the `udt_name` of a built-in type.
fn type_names(oid: u32) -> (Option<&'static str>, Option<String>) {
    let names = |(ty, is_array): (BuiltInType, bool)| {
        if is_array { ("ARRAY", format!("_{}", ty.name)) } else { (ty.sql_name(), ty.name.to_owned()) }
    };
    BuiltInType::by_id(oid).map(names).unzip()
}

pub(in crate::introspection) fn routines(env: &Environment) -> Result<Vec<Row>> {
    let rows = all(env).map(|(routine, specific, schema)| {
        let (data_type, udt_name) = type_names(routine.result);
        let properties = row! {
            routine_type: (routine.kind() == "f").then_some("FUNCTION"), data_type: data_type,
            type_udt_catalog: env.database_name(), type_udt_schema: "pg_catalog", type_udt_name: udt_name,
            dtd_identifier: "0", routine_body: "EXTERNAL", routine_definition: routine.name.as_str(),
            external_language: "INTERNAL", parameter_style: "GENERAL", sql_data_access: "MODIFIES",
            is_deterministic: yes_or_no(routine.volatility() == Volatility::Immutable),
            is_null_call: yes_or_no(routine.is_strict()), schema_level_routine: "YES", max_dynamic_result_sets: 0,
            security_type: "INVOKER", as_locator: "NO", is_udt_dependent: "NO",
        };
        [specific, routine_name(routine, schema, env), properties].concat()
    });
    collect_rows(rows, env)
}

pub(in crate::introspection) fn parameters(env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (routine, specific, _) in all(env) {
        for (position, (mode, name, ty)) in (1_i32..).zip(routine.arguments()) {
            let (data_type, udt_name) = type_names(ty);
            let properties = row! {
                ordinal_position: position, parameter_mode: if mode == "o" { "OUT" } else { "IN" }, is_result: "NO",
                as_locator: "NO", parameter_name: (!name.is_empty()).then_some(name), data_type: data_type,
                udt_catalog: env.database_name(), udt_schema: "pg_catalog", udt_name: udt_name,
                dtd_identifier: position.to_string(),
            };
            push_row(&mut rows, [specific.clone(), properties].concat(), env)?;
        }
    }
    Ok(rows)
}

pub(in crate::introspection) fn routine_privileges(env: &Environment) -> Result<Vec<Row>> {
    let grant = row! { grantor: BUILT_IN_OWNER, grantee: "PUBLIC", privilege_type: "EXECUTE", is_grantable: "NO" };
    let rows = all(env).map(|(it, specific, schema)| [specific, routine_name(it, schema, env), grant.clone()].concat());
    collect_rows(rows, env)
}

/// Leaves out what the user holds only through `PUBLIC`, like the other views of this name.
pub(in crate::introspection) fn role_routine_grants(env: &Environment) -> Result<Vec<Row>> {
    if env.is_member(&env.user, BUILT_IN_OWNER) { routine_privileges(env) } else { Ok(Vec::new()) }
}
