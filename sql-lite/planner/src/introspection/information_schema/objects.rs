//! The views of `information_schema` that describe schemas, relations, columns and constraints.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::definitions::{self, Constraint};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    Acl, ColumnDefault, ColumnId, Deferral, Descriptor, Header, Oid, Relation, Sequence, Table,
};
use flotilla_sql_types::value::Type;

use crate::introspection::objects::{self, Attribute, BUILT_IN_OWNER, Class, children, user_tables};
use crate::introspection::{Row, collect_rows, push_row, user_types};

pub(in crate::introspection) const fn yes_or_no(value: bool) -> &'static str {
    if value { "YES" } else { "NO" }
}

fn is_accessible(object: &Header, env: &Environment) -> bool {
    env.is_member(&env.user, &object.owner) || object.grants.grantees().any(|role| env.is_member(&env.user, role))
}

/// Returns whether the user has a privilege on a column, given that its relation is accessible.
fn is_column_accessible(class: Class<'_>, column: &Attribute<'_>, env: &Environment) -> bool {
    let Class::Stored(relation) = class else { return true };
    let Header { owner, grants, .. } = relation.header();
    let own = u16::try_from(column.number).ok().and_then(|number| grants.columns.get(&ColumnId(number)));
    let mut items = grants.acl.iter().chain(own).flat_map(Acl::items);
    env.is_member(&env.user, owner) || items.any(|item| env.is_member(&env.user, &item.grantee))
}

fn tables_and_views<'a>(classes: &[Class<'a>], env: &Environment) -> impl Iterator<Item = Class<'a>> {
    classes.iter().copied().filter(|class| match class {
        Class::Virtual(_) => true,
        Class::Stored(Relation::Index(..) | Relation::Sequence(_)) => false,
        Class::Stored(relation) => is_accessible(relation.header(), env),
    })
}

fn constraints<'a>(classes: &[Class<'a>], env: &Environment) -> impl Iterator<Item = (&'a Table, Constraint<'a>)> {
    let tables = user_tables(classes).filter(|table| is_accessible(&table.header, env));
    tables.flat_map(|table| Constraint::all(table).map(move |constraint| (table, constraint)))
}

pub(in crate::introspection) fn table_name(schema: Oid, name: &str, env: &Environment) -> Row {
    row! { table_catalog: env.database_name(), table_schema: env.schema_name(schema), table_name: name }
}

fn constraint_name(table: &Table, name: &str, env: &Environment) -> Row {
    let schema = env.schema_name(table.header.parent);
    row! { constraint_catalog: env.database_name(), constraint_schema: schema, constraint_name: name }
}

/// Returns the names of a constraint of `table`, and of the table `subject` that it concerns.
fn constraint_and_table(table: &Table, name: &str, subject: &Table, env: &Environment) -> Row {
    [constraint_name(table, name, env), table_name(subject.header.parent, &subject.header.name, env)].concat()
}

pub(in crate::introspection) fn schemata(env: &Environment) -> Result<Vec<Row>> {
    let stored = children(env.database, env).map(Descriptor::header).filter(|schema| is_accessible(schema, env));
    let built_in = [Oid::PG_CATALOG, Oid::INFORMATION_SCHEMA].map(|id| (id, BUILT_IN_OWNER));
    let rows = stored.map(|schema| (schema.id, schema.owner.as_str())).chain(built_in).map(|(id, owner)| {
        row! { catalog_name: env.database_name(), schema_name: env.schema_name(id), schema_owner: owner }
    });
    collect_rows(rows, env)
}

pub(in crate::introspection) fn tables(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = tables_and_views(classes, env).map(|class| {
        let properties = row! {
            table_type: match class.kind() {
                _ if class.schema().is_temporary() => "LOCAL TEMPORARY",
                "v" => "VIEW",
                _ => "BASE TABLE",
            },
            is_insertable_into: yes_or_no(class.table().is_some()), is_typed: "NO",
        };
        [table_name(class.schema(), class.name(), env), properties].concat()
    });
    Ok(rows.collect())
}

pub(in crate::introspection) fn columns(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in tables_and_views(classes, env) {
        for attribute in class.attributes(env)?.into_iter().filter(|it| is_column_accessible(class, it, env)) {
            let mut row = table_name(class.schema(), class.name(), env);
            row.extend(row! {
                column_name: attribute.name.as_str(), ordinal_position: attribute.number,
                is_nullable: yes_or_no(!attribute.not_null()), dtd_identifier: attribute.number.to_string(),
                is_self_referencing: "NO", is_identity: "NO", identity_cycle: "NO", is_generated: "NEVER",
                is_updatable: yes_or_no(class.table().is_some()),
            });
            row.extend(user_types::column_properties(attribute.declared(), env));
            let collation = attribute.stored.and_then(|(_, column)| column.annotations.collation.as_deref());
            row.extend(user_types::collation_name(collation, env));
            row.extend(default_properties(&attribute, env)?);
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

pub(in crate::introspection) fn numeric_properties(ty: Type) -> Row {
    let Some((precision, radix, scale)) = ty.numeric_format() else { return Row::new() };
    row! { numeric_precision: precision, numeric_precision_radix: radix, numeric_scale: scale }
}

fn default_properties(attribute: &Attribute<'_>, env: &Environment) -> Result<Row> {
    let (Some((table, _)), Some(default)) = (attribute.stored, attribute.default()) else { return Ok(Row::new()) };
    Ok(match default {
        ColumnDefault::Expression(expr) => row! { column_default: definitions::expression(expr, table, env)? },
        ColumnDefault::Generated(expr) => {
            row! { is_generated: "ALWAYS", generation_expression: definitions::expression(expr, table, env)? }
        }
        ColumnDefault::Identity { sequence, always } => match env.snapshot.get(*sequence) {
            Some(Descriptor::Sequence(sequence)) => identity_properties(sequence, *always),
            _ => Row::new(),
        },
    })
}

fn identity_properties(sequence: &Sequence, always: bool) -> Row {
    row! {
        is_identity: "YES", identity_generation: if always { "ALWAYS" } else { "BY DEFAULT" },
        identity_start: sequence.start.to_string(), identity_increment: sequence.increment.to_string(),
        identity_maximum: sequence.max.to_string(), identity_minimum: sequence.min.to_string(),
        identity_cycle: yes_or_no(sequence.cycle),
    }
}

pub(in crate::introspection) fn views(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = tables_and_views(classes, env).filter(|class| class.kind() == "v").map(|class| {
        let own = objects::views(&[class]).next().filter(|view| env.is_member(&env.user, &view.header.owner));
        let definition = own.map(|view| env.session()?.view_definition(view, env));
        let properties = row! {
            view_definition: definition.transpose()?,
            check_option: "NONE", is_updatable: "NO", is_insertable_into: "NO", is_trigger_updatable: "NO",
            is_trigger_deletable: "NO", is_trigger_insertable_into: "NO",
        };
        Ok([table_name(class.schema(), class.name(), env), properties].concat())
    });
    rows.collect()
}

pub(in crate::introspection) fn sequences(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let is_listed = |sequence: &&Sequence| is_accessible(&sequence.header, env) && !env.snapshot.is_identity(sequence);
    let rows = objects::sequences(classes).filter(is_listed).map(|sequence| {
        let properties = row! {
            sequence_catalog: env.database_name(), sequence_schema: env.schema_name(sequence.header.parent),
            sequence_name: sequence.header.name.as_str(), data_type: sequence.ty.to_string(),
            start_value: sequence.start.to_string(), minimum_value: sequence.min.to_string(),
            maximum_value: sequence.max.to_string(), increment: sequence.increment.to_string(),
            cycle_option: yes_or_no(sequence.cycle),
        };
        [properties, numeric_properties(sequence.ty)].concat()
    });
    Ok(rows.collect())
}

fn not_null_name(table: &Table, column: ColumnId) -> String {
    format!("{}_{}_{}_not_null", table.header.parent, table.header.id, column.0)
}

/// Returns the table for which [`table_constraints`] would call a `NOT NULL` constraint `name`.
pub(in crate::introspection) fn table_of_not_null(name: &str) -> Option<Oid> {
    name.strip_suffix("_not_null")?.split('_').nth(1)?.parse().ok().map(Oid)
}

pub(in crate::introspection) fn table_constraints(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let row = |table: &Table, name: &str, kind: &str, deferral, nulls_distinct: Option<bool>| {
        let properties = row! {
            constraint_type: kind, is_deferrable: yes_or_no(deferral != Deferral::NotDeferrable), enforced: "YES",
            initially_deferred: yes_or_no(deferral == Deferral::InitiallyDeferred),
            nulls_distinct: nulls_distinct.map(yes_or_no),
        };
        [constraint_and_table(table, name, table, env), properties].concat()
    };
    let mut rows = Vec::new();
    for (table, constraint) in constraints(classes, env) {
        let nulls_distinct =
            if let Constraint::Unique(index) = constraint { Some(!index.nulls_not_distinct) } else { None };
        let row = row(table, constraint.name(), constraint.keyword(), constraint.deferral(), nulls_distinct);
        push_row(&mut rows, row, env)?;
    }
    // The standard counts NOT NULL as a check constraint.
    for table in tables_and_views(classes, env).filter_map(Class::table) {
        for (_, column) in table.visible_columns().filter(|(_, column)| column.not_null) {
            let row = row(table, &not_null_name(table, column.id), "CHECK", Deferral::NotDeferrable, None);
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

pub(in crate::introspection) fn key_column_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (table, constraint) in
        constraints(classes, env).filter(|(_, constraint)| !matches!(constraint, Constraint::Check(_)))
    {
        for (position, id) in constraint.columns().into_iter().enumerate() {
            let properties = row! {
                column_name: table.column(id)?.name.as_str(), ordinal_position: position as i64 + 1,
                position_in_unique_constraint: referenced_position(constraint, position, env),
            };
            let row = [constraint_and_table(table, constraint.name(), table, env), properties].concat();
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

/// Returns where the counterpart of a foreign key's column is in the referenced index, counting from 1.
fn referenced_position(constraint: Constraint<'_>, position: usize, env: &Environment) -> Option<i32> {
    let Constraint::ForeignKey(key) = constraint else { return None };
    let index = env.snapshot.table(key.referenced_table)?.index(key.referenced_index)?;
    let referenced = key.referenced_columns.get(position)?;
    (1..).zip(index.key_columns()).find(|(_, column)| column == referenced).map(|(number, _)| number)
}

pub(in crate::introspection) fn referential_constraints(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = constraints(classes, env).filter_map(|(table, constraint)| {
        let Constraint::ForeignKey(key) = constraint else { return None };
        let parent = env.snapshot.table(key.referenced_table)?;
        let unique = parent.index(key.referenced_index).filter(|index| index.constraint.is_some());
        let properties = row! {
            unique_constraint_catalog: unique.map(|_| env.database_name()),
            unique_constraint_schema: unique.and(env.schema_name(parent.header.parent)),
            unique_constraint_name: unique.map(|index| index.name.as_str()),
            match_option: if key.match_full { "FULL" } else { "NONE" },
            update_rule: definitions::action(key.on_update), delete_rule: definitions::action(key.on_delete),
        };
        Some([constraint_name(table, &key.name, env), properties].concat())
    });
    collect_rows(rows, env)
}

/// For a foreign key, this lists the referenced columns.
pub(in crate::introspection) fn constraint_column_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (table, constraint) in constraints(classes, env) {
        let (subject, columns) = match constraint {
            Constraint::ForeignKey(key) => (definitions::referenced_table(key, env)?, key.referenced_columns.clone()),
            _ => (table, constraint.columns()),
        };
        for id in columns {
            let column = row! { column_name: subject.column(id)?.name.as_str() };
            push_row(&mut rows, [constraint_and_table(table, constraint.name(), subject, env), column].concat(), env)?;
        }
    }
    Ok(rows)
}

/// For a foreign key, this lists the referenced table.
pub(in crate::introspection) fn constraint_table_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (table, constraint) in user_tables(classes).flat_map(|table| Constraint::all(table).map(move |it| (table, it)))
    {
        let subject = match constraint {
            Constraint::ForeignKey(key) => definitions::referenced_table(key, env)?,
            Constraint::PrimaryKey(_) | Constraint::Unique(_) => table,
            Constraint::Check(_) => continue,
        };
        if env.is_member(&env.user, &subject.header.owner) {
            push_row(&mut rows, constraint_and_table(table, constraint.name(), subject, env), env)?;
        }
    }
    Ok(rows)
}

pub(in crate::introspection) fn check_constraints(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for table in user_tables(classes).filter(|table| env.is_member(&env.user, &table.header.owner)) {
        let row =
            |name: &str, clause: String| [constraint_name(table, name, env), row! { check_clause: clause }].concat();
        for check in &table.checks {
            let suffix = if check.validated { "" } else { " NOT VALID" };
            let row = row(&check.name, format!("({}){suffix}", definitions::expression(&check.expr, table, env)?));
            push_row(&mut rows, row, env)?;
        }
        for (_, column) in table.visible_columns().filter(|(_, column)| column.not_null) {
            push_row(&mut rows, row(&not_null_name(table, column.id), format!("{} IS NOT NULL", column.name)), env)?;
        }
    }
    Ok(rows)
}
