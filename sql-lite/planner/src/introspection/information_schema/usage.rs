//! The views of `information_schema` that say which tables, columns and types an object uses. As in PostgreSQL, most
//! list only the used objects that belong to the user.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::BuiltInType;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{ColumnDefault, ColumnId, Oid};

use super::objects::{columns, table_name};
use crate::introspection::objects::{BUILT_IN_OWNER, Class, user_tables, views};
use crate::introspection::{Row, collect_rows, extend_rows, push_row, value_of};

/// Returns the columns of `row` that have these `names`, which are separated by spaces.
fn project(row: &Row, names: &'static str) -> Row {
    names.split(' ').map(|name| (name, value_of(row, name))).collect()
}

fn object_name(class: Class<'_>, env: &Environment) -> Row {
    row! {
        object_catalog: env.database_name(), object_schema: env.schema_name(class.schema()), object_name: class.name(),
        object_type: "TABLE",
    }
}

pub(in crate::introspection) fn data_type_privileges(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in classes.iter().copied() {
        let row = |column: &Row| [object_name(class, env), project(column, "dtd_identifier")].concat();
        extend_rows(&mut rows, columns(&[class], env)?.iter().map(row), env)?;
    }
    Ok(rows)
}

/// Describes the elements of each array column. Tools join it with `columns` on the `dtd_identifier`.
pub(in crate::introspection) fn element_types(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in classes.iter().copied() {
        for column in columns(&[class], env)?.iter().filter(|column| value_of(column, "data_type") == "ARRAY".into()) {
            let (array, identifier) = (value_of(column, "udt_name"), value_of(column, "dtd_identifier"));
            let array = array.as_str()?;
            let element = array.strip_prefix('_').or(array.strip_suffix("vector")).unwrap_or(array);
            let built_in =
                BuiltInType::by_name(element).filter(|_| value_of(column, "udt_schema") == "pg_catalog".into());
            let properties = row! {
                data_type: built_in.map_or("USER-DEFINED", |(ty, _)| ty.sql_name()), udt_name: element,
                dtd_identifier: format!("a{}", identifier.as_str()?), collection_type_identifier: identifier,
            };
            let row = [object_name(class, env), project(column, "udt_catalog udt_schema"), properties].concat();
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

/// The built-in types belong to the administrators.
pub(in crate::introspection) fn column_udt_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let owns_type = |column: &&Row| {
        let (schema, name) = (value_of(column, "udt_schema"), value_of(column, "udt_name"));
        let schema = schema.as_str().ok().and_then(|schema| env.schema_id(schema));
        let found = schema.zip(name.as_str().ok()).and_then(|(schema, name)| env.snapshot.lookup_type(schema, name));
        env.is_member(&env.user, found.map_or(BUILT_IN_OWNER, |ty| &ty.header.owner))
    };
    let names = "udt_catalog udt_schema udt_name table_catalog table_schema table_name column_name";
    collect_rows(columns(classes, env)?.iter().filter(owns_type).map(|column| project(column, names)), env)
}

/// Lists the columns from which generated columns are computed.
pub(in crate::introspection) fn column_column_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for table in user_tables(classes).filter(|table| env.is_member(&env.user, &table.header.owner)) {
        for (_, column) in table.visible_columns() {
            let Some(ColumnDefault::Generated(expr)) = &column.default else { continue };
            for id in expr.columns().collect::<BTreeSet<_>>() {
                let names =
                    row! { column_name: table.column(id)?.name.as_str(), dependent_column: column.name.as_str() };
                push_row(&mut rows, [table_name(table.header.parent, &table.header.name, env), names].concat(), env)?;
            }
        }
    }
    Ok(rows)
}

/// Returns each table or view that one of `classes` reads, with the names of both, and with the columns that it uses.
fn view_sources<'a>(classes: &[Class<'_>], env: &'a Environment) -> Vec<(Class<'a>, Row, BTreeSet<ColumnId>)> {
    let mut found = Vec::new();
    for view in views(classes) {
        let mut used: BTreeMap<Oid, BTreeSet<ColumnId>> = BTreeMap::new();
        view.sources.iter().for_each(|source| used.entry(source.relation).or_default().extend(&source.used));
        let name = row! {
            view_catalog: env.database_name(), view_schema: env.schema_name(view.header.parent),
            view_name: view.header.name.as_str(),
        };
        // PostgreSQL records no dependencies on its system catalogs, but does on its system views.
        let is_listed = |class: &Class<'_>| {
            (class.kind() == "v" || class.table().is_some()) && env.is_member(&env.user, class.owner())
        };
        found.extend(used.into_iter().filter_map(|(id, columns)| {
            let class = Class::by_id(id, env).filter(is_listed)?;
            Some((class, [name.clone(), table_name(class.schema(), class.name(), env)].concat(), columns))
        }));
    }
    found
}

pub(in crate::introspection) fn view_table_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    collect_rows(view_sources(classes, env).into_iter().map(|(_, names, _)| names), env)
}

pub(in crate::introspection) fn view_column_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (source, names, used) in view_sources(classes, env) {
        let columns = source.attributes(env)?.into_iter().filter(|it| used.contains(&ColumnId(it.number as u16)));
        extend_rows(&mut rows, columns.map(|column| [names.clone(), row! { column_name: column.name }].concat()), env)?;
    }
    Ok(rows)
}
