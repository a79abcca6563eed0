//! The views of `information_schema` that describe the database and the implementation.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::COLLATIONS;
use flotilla_sql_types::value::{Datum, NAME_BYTES_MAX};

use crate::introspection::Row;

pub(in crate::introspection) fn information_schema_catalog_name(env: &Environment) -> Result<Vec<Row>> {
    Ok(vec![row! { catalog_name: env.database_name() }])
}

pub(in crate::introspection) fn character_sets(env: &Environment) -> Result<Vec<Row>> {
    Ok(vec![row! {
        character_set_name: "UTF8", character_repertoire: "UCS", form_of_use: "UTF8",
        default_collate_catalog: env.database_name(),
    }])
}

pub(super) fn collation_names() -> impl Iterator<Item = Datum> {
    COLLATIONS.iter().map(|(_, name, _)| Datum::from(*name))
}

/// Returns a row for each collation, with its name and `columns`.
fn for_collations(columns: &Row, env: &Environment) -> Result<Vec<Row>> {
    let name =
        |name| row! { collation_catalog: env.database_name(), collation_schema: "pg_catalog", collation_name: name };
    Ok(collation_names().map(|it: Datum| [name(it), columns.clone()].concat()).collect())
}

pub(in crate::introspection) fn collations(env: &Environment) -> Result<Vec<Row>> {
    for_collations(&row! { pad_attribute: "NO PAD" }, env)
}

pub(in crate::introspection) fn collation_character_set_applicability(env: &Environment) -> Result<Vec<Row>> {
    for_collations(&row! { character_set_name: "UTF8" }, env)
}

/// The ids, the names and the meanings of the numbers are those of ODBC's `SQLGetInfo`, as are those of `sql_sizing`.
pub(in crate::introspection) fn sql_implementation_info(_: &Environment) -> Result<Vec<Row>> {
    let texts =
        [("17", "DBMS NAME", "PostgreSQL"), ("18", "DBMS VERSION", "15.00.0000"), ("10003", "CATALOG NAME", "Y")];
    let numbers = [
        ("23", "CURSOR COMMIT BEHAVIOR", 1, "a commit closes cursors and keeps prepared statements"),
        ("26", "DEFAULT TRANSACTION ISOLATION", 8, "SERIALIZABLE, unless a setting chooses another level"),
        ("28", "IDENTIFIER CASE", 3, "stored in mixed case, and case sensitive"),
        ("46", "TRANSACTION CAPABLE", 2, "transactions can change data and the schema"),
        ("85", "NULL COLLATION", 0, "NULL sorts after all values"),
    ];
    let name = |id: &str, name: &str| row! { implementation_info_id: id, implementation_info_name: name };
    let texts = texts.map(|(id, it, value)| [name(id, it), row! { character_value: value }].concat());
    let numbers = numbers
        .map(|(id, it, value, comment)| [name(id, it), row! { integer_value: value, comments: comment }].concat());
    Ok(texts.into_iter().chain(numbers).collect())
}

/// Lists the limits on the lengths of names.
pub(in crate::introspection) fn sql_sizing(_: &Environment) -> Result<Vec<Row>> {
    let names = [(30, "COLUMN"), (31, "CURSOR"), (32, "SCHEMA"), (34, "CATALOG"), (35, "TABLE"), (107, "USER")];
    let limits =
        names.map(|(id, kind)| (id, format!("{kind} NAME"))).into_iter().chain([(10_005, "IDENTIFIER".into())]);
    let rows = limits.map(|(id, subject)| {
        row! { sizing_id: id, sizing_name: format!("MAXIMUM {subject} LENGTH"), supported_value: NAME_BYTES_MAX as i64 }
    });
    Ok(rows.collect())
}
