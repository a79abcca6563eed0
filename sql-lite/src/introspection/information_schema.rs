//! The views of `information_schema`. They list only the objects on which the user has a privilege.

use super::Row;
use super::built_in::type_name;
use super::objects::{self, Attribute, BUILT_IN_OWNER, Class, children, user_tables};
use crate::context::Environment;
use crate::error::Result;
use crate::functions::definitions::{self, Constraint};
use crate::schema::{ColumnDefault, Deferral, Descriptor, Header, Oid, Relation, Sequence, Table};
use crate::value::Type;

const fn yes_or_no(value: bool) -> &'static str {
    if value { "YES" } else { "NO" }
}

fn is_accessible(object: &Header, env: &Environment) -> bool {
    env.is_member(&env.user, &object.owner) || object.grants.keys().any(|role| env.is_member(&env.user, role))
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

fn table_name(schema: Oid, name: &str, env: &Environment) -> Row {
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

pub(super) fn schemata(env: &Environment) -> Result<Vec<Row>> {
    let stored = children(env.database, env).map(Descriptor::header).filter(|schema| is_accessible(schema, env));
    let built_in = [Oid::PG_CATALOG, Oid::INFORMATION_SCHEMA].map(|id| (id, BUILT_IN_OWNER));
    let rows = stored.map(|schema| (schema.id, schema.owner.as_str())).chain(built_in).map(|(id, owner)| {
        row! { catalog_name: env.database_name(), schema_name: env.schema_name(id), schema_owner: owner }
    });
    Ok(rows.collect())
}

pub(super) fn tables(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = tables_and_views(classes, env).map(|class| {
        let properties = row! {
            table_type: if class.kind() == "v" { "VIEW" } else { "BASE TABLE" },
            is_insertable_into: yes_or_no(class.table().is_some()), is_typed: "NO",
        };
        [table_name(class.schema(), class.name(), env), properties].concat()
    });
    Ok(rows.collect())
}

pub(super) fn columns(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in tables_and_views(classes, env) {
        for attribute in class.attributes(env)? {
            let mut row = table_name(class.schema(), class.name(), env);
            row.extend(row! {
                column_name: attribute.name.as_str(), ordinal_position: attribute.number,
                is_nullable: yes_or_no(!attribute.not_null()), dtd_identifier: attribute.number.to_string(),
                is_self_referencing: "NO", is_identity: "NO", identity_cycle: "NO", is_generated: "NEVER",
                is_updatable: yes_or_no(class.table().is_some()),
            });
            row.extend(type_properties(attribute.ty, env));
            row.extend(default_properties(&attribute, env)?);
            rows.push(row);
        }
    }
    Ok(rows)
}

fn type_properties(ty: Type, env: &Environment) -> Row {
    const CHARACTER_BYTES_MAX: i32 = 4;
    let plain = ty.without_modifier();
    let unlimited = matches!(plain, Type::TEXT | Type::VARCHAR | Type::BPCHAR).then_some(1 << 30);
    let mut row = row! {
        data_type: if ty.element().is_some() { "ARRAY" } else { ty.base.info().sql_name },
        character_maximum_length: ty.declared_length(), datetime_precision: ty.seconds_precision(),
        character_octet_length: ty.declared_length().map(|length| length * CHARACTER_BYTES_MAX).or(unlimited),
        udt_catalog: env.database_name(), udt_schema: "pg_catalog", udt_name: type_name(ty),
    };
    row.extend(numeric_properties(ty));
    row
}

fn numeric_properties(ty: Type) -> Row {
    let (precision, radix, scale) = match ty.without_modifier() {
        Type::INT2 | Type::INT4 | Type::INT8 => (Some(i32::from(ty.base.info().length) * 8), 2, Some(0)),
        Type::FLOAT4 => (Some(24), 2, None),
        Type::FLOAT8 => (Some(53), 2, None),
        Type::NUMERIC => {
            let (precision, scale) = ty.declared_digits().unzip();
            (precision, 10, scale)
        }
        _ => return Row::new(),
    };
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

pub(super) fn views(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let rows = objects::views(classes).filter(|view| is_accessible(&view.header, env)).map(|view| {
        let properties = row! {
            view_definition: env.is_member(&env.user, &view.header.owner).then(|| definitions::view(view)),
            check_option: "NONE", is_updatable: "NO", is_insertable_into: "NO", is_trigger_updatable: "NO",
            is_trigger_deletable: "NO", is_trigger_insertable_into: "NO",
        };
        [table_name(view.header.parent, &view.header.name, env), properties].concat()
    });
    Ok(rows.collect())
}

pub(super) fn sequences(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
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

/// Returns the table for which [`table_constraints`] would call a `NOT NULL` constraint `name`.
pub(super) fn table_of_not_null(name: &str) -> Option<Oid> {
    name.strip_suffix("_not_null")?.split('_').nth(1)?.parse().ok().map(Oid)
}

pub(super) fn table_constraints(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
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
        rows.push(row(table, constraint.name(), constraint.keyword(), constraint.deferral(), nulls_distinct));
    }
    // The standard counts NOT NULL as a check constraint.
    for table in tables_and_views(classes, env).filter_map(Class::table) {
        for (_, column) in table.visible_columns().filter(|(_, column)| column.not_null) {
            let name = format!("{}_{}_{}_not_null", table.header.parent, table.header.id, column.id.0);
            rows.push(row(table, &name, "CHECK", Deferral::NotDeferrable, None));
        }
    }
    Ok(rows)
}

pub(super) fn key_column_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (table, constraint) in
        constraints(classes, env).filter(|(_, constraint)| !matches!(constraint, Constraint::Check(_)))
    {
        for (position, id) in constraint.columns().into_iter().enumerate() {
            let properties = row! {
                column_name: table.column(id)?.name.as_str(), ordinal_position: position as i64 + 1,
                position_in_unique_constraint: referenced_position(constraint, position, env),
            };
            rows.push([constraint_and_table(table, constraint.name(), table, env), properties].concat());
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

pub(super) fn referential_constraints(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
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
    Ok(rows.collect())
}

/// For a foreign key, this lists the referenced columns.
pub(super) fn constraint_column_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (table, constraint) in constraints(classes, env) {
        let (subject, columns) = match constraint {
            Constraint::ForeignKey(key) => (definitions::referenced_table(key, env)?, key.referenced_columns.clone()),
            _ => (table, constraint.columns()),
        };
        for id in columns {
            let column = row! { column_name: subject.column(id)?.name.as_str() };
            rows.push([constraint_and_table(table, constraint.name(), subject, env), column].concat());
        }
    }
    Ok(rows)
}
