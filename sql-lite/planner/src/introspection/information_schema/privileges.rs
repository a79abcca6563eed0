//! The views of `information_schema` that describe roles and privileges.
//!
//! A view `*_privileges` has the privileges that the user's roles have granted or received, and those of `PUBLIC`. Its
//! counterpart `role_*_grants` lacks those that concern the user only through `PUBLIC`.

use std::borrow::Cow;
use std::collections::BTreeSet;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::may_read_catalog;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    Acl, AclItem, AclKind, ColumnId, DATABASE_OWNER_ROLE, Descriptor, PUBLIC_ROLE, Privilege, Privileges, Relation,
};
use flotilla_sql_types::value::Datum;

use super::objects::{table_name, yes_or_no};
use super::server::collation_names;
use crate::introspection::objects::{BUILT_IN_OWNER, Class, children};
use crate::introspection::{Row, collect_rows, extend_rows, push_row, value_of};

pub(in crate::introspection) fn enabled_roles(env: &Environment) -> Result<Vec<Row>> {
    let all: BTreeSet<_> = env.roles.roles().keys().map(String::as_str).chain([DATABASE_OWNER_ROLE]).collect();
    let rows = all.into_iter().filter(|role| env.is_member(&env.user, role)).map(|role| row! { role_name: role });
    collect_rows(rows, env)
}

pub(in crate::introspection) fn applicable_roles(env: &Environment) -> Result<Vec<Row>> {
    let stored = env.roles.roles().iter().flat_map(|(name, role)| role.member_of.iter().map(move |it| (name, &**it)));
    let implicit = env.snapshot.get(env.database).map(|database| (&database.header().owner, DATABASE_OWNER_ROLE));
    let visible = stored.chain(implicit).filter(|(member, _)| env.is_member(&env.user, member));
    let rows = visible.map(|(member, role)| {
        let has_option = env.roles.roles().get(member).is_some_and(|member| member.admin_of.contains(role));
        row! { grantee: member.as_str(), role_name: role, is_grantable: yes_or_no(has_option) }
    });
    collect_rows(rows, env)
}

pub(in crate::introspection) fn administrable_role_authorizations(env: &Environment) -> Result<Vec<Row>> {
    Ok(applicable_roles(env)?.into_iter().filter(|row| value_of(row, "is_grantable") == "YES".into()).collect())
}

/// Returns a row for each of the `listed` privileges in `acl`, which belongs to an object of `owner`.
fn grants(acl: &Acl, listed: Privileges, owner: &str, env: &Environment) -> Result<Vec<Row>> {
    let is_visible =
        |item: &&AclItem| env.is_member(&env.user, &item.grantor) || env.is_member(&env.user, &item.grantee);
    let mut rows = Vec::new();
    for item in acl.items().iter().filter(is_visible) {
        let is_public = item.grantee == PUBLIC_ROLE;
        let is_owner = !is_public && env.is_member(&item.grantee, owner);
        let added = (item.privileges & listed).iter().map(|privilege| {
            row! {
                grantor: item.grantor.as_str(), grantee: if is_public { "PUBLIC" } else { item.grantee.as_str() },
                privilege_type: privilege.name(),
                is_grantable: yes_or_no(is_owner || item.grantable.contains(privilege)),
            }
        });
        extend_rows(&mut rows, added, env)?;
    }
    Ok(rows)
}

/// Adds the columns that name an object to each of its `grants`.
fn named(name: &Row, grants: Vec<Row>) -> impl Iterator<Item = Row> {
    grants.into_iter().map(|grant| [grant, name.clone()].concat())
}

/// Turns the rows of a view `*_privileges` into those of its counterpart.
fn of_roles(mut rows: Vec<Row>, env: &Environment) -> Vec<Row> {
    let is_enabled = |role: Datum| role.as_str().is_ok_and(|role| env.is_member(&env.user, role));
    rows.retain(|row| value_of(row, "grantee") != "PUBLIC".into() || is_enabled(value_of(row, "grantor")));
    rows
}

/// Returns the privileges on a table or a view. Nobody can change a virtual table.
fn table_acl<'a>(class: Class<'a>, env: &Environment) -> Option<Cow<'a, Acl>> {
    match class {
        Class::Virtual(table) => {
            let grantee = if may_read_catalog(PUBLIC_ROLE, table.id, env) { PUBLIC_ROLE } else { BUILT_IN_OWNER };
            let mut acl = Acl::default();
            acl.grant(&AclItem::new(grantee, BUILT_IN_OWNER, Privileges::of(&[Privilege::Select])));
            Some(Cow::Owned(acl))
        }
        Class::Stored(Relation::Index(..) | Relation::Sequence(_)) => None,
        Class::Stored(relation) => Some(relation.header().acl(AclKind::Table)),
    }
}

pub(in crate::introspection) fn table_privileges(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in classes.iter().copied() {
        let Some(acl) = table_acl(class, env) else { continue };
        let name = table_name(class.schema(), class.name(), env);
        for mut row in named(&name, grants(&acl, AclKind::Table.all(), class.owner(), env)?) {
            row.extend(row! { with_hierarchy: yes_or_no(value_of(&row, "privilege_type") == "SELECT".into()) });
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

/// A privilege on a table counts for each of its columns.
pub(in crate::introspection) fn column_privileges(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in classes.iter().copied() {
        let Some(of_table) = table_acl(class, env) else { continue };
        for attribute in class.attributes(env)? {
            let mut acl = Acl::clone(&of_table);
            if let Class::Stored(relation) = class {
                let own = relation.header().grants.columns.get(&ColumnId(attribute.number as u16));
                own.into_iter().flat_map(Acl::items).for_each(|item| acl.grant(item));
            }
            let mut name = table_name(class.schema(), class.name(), env);
            name.extend(row! { column_name: attribute.name.as_str() });
            let granted = grants(&acl, Privileges::of_columns(), class.owner(), env)?;
            env.add_work(granted.len() << 10)?;
            extend_rows(&mut rows, named(&name, granted), env)?;
        }
    }
    Ok(rows)
}

/// Lists the privilege `USAGE` on collations, domains and sequences.
pub(in crate::introspection) fn usage_privileges(env: &Environment) -> Result<Vec<Row>> {
    let name = |schema: Option<&str>, name: Datum, kind: &str| {
        row! { object_catalog: env.database_name(), object_schema: schema, object_name: name, object_type: kind }
    };
    let public = row! { grantor: BUILT_IN_OWNER, grantee: "PUBLIC", privilege_type: "USAGE", is_grantable: "NO" };
    let mut rows: Vec<Row> =
        collation_names().map(|it| [name(Some("pg_catalog"), it, "COLLATION"), public.clone()].concat()).collect();
    for descriptor in children(env.database, env).flat_map(|schema| children(schema.header().id, env)) {
        let (word, kind) = match descriptor {
            // PostgreSQL lists a sequence only once its privileges have been changed.
            Descriptor::Sequence(sequence) if sequence.header.grants.acl.is_some() => ("SEQUENCE", AclKind::Sequence),
            Descriptor::Type(ty) if ty.domain().is_some() => ("DOMAIN", AclKind::Type),
            _ => continue,
        };
        let header = descriptor.header();
        let granted = grants(&header.acl(kind), Privileges::of(&[Privilege::Usage]), &header.owner, env)?;
        let object = name(env.schema_name(header.parent), header.name.as_str().into(), word);
        extend_rows(&mut rows, named(&object, granted), env)?;
    }
    Ok(rows)
}

/// Lists the row types of tables and views, which everybody may use.
pub(in crate::introspection) fn udt_privileges(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in classes.iter().filter(|class| matches!(class.kind(), "r" | "v")) {
        let name = row! {
            udt_catalog: env.database_name(), udt_schema: env.schema_name(class.schema()), udt_name: class.name(),
            privilege_type: "TYPE USAGE",
        };
        let acl = Acl::initial(AclKind::Type, class.owner());
        extend_rows(&mut rows, named(&name, grants(&acl, AclKind::Type.all(), class.owner(), env)?), env)?;
    }
    Ok(rows)
}

pub(in crate::introspection) fn role_table_grants(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    Ok(of_roles(table_privileges(classes, env)?, env))
}

pub(in crate::introspection) fn role_column_grants(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    Ok(of_roles(column_privileges(classes, env)?, env))
}

pub(in crate::introspection) fn role_usage_grants(env: &Environment) -> Result<Vec<Row>> {
    Ok(of_roles(usage_privileges(env)?, env))
}

pub(in crate::introspection) fn role_udt_grants(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    Ok(of_roles(udt_privileges(classes, env)?, env))
}
