//! The rows about enums and domains in `pg_catalog` and `information_schema`.

use std::sync::LazyLock;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::BuiltInType;
use flotilla_sql_functions::functions::definitions::{self, PG_CONSTRAINT, PG_TYPE};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    AclKind, Check, DeclaredType, Domain, Header, Oid, Privilege, UserType, collation_oid, role_oid,
};
use flotilla_sql_types::value::{BaseType, Type};

use super::built_in::{collation, type_name};
use super::information_schema::objects::{self as standard, numeric_properties, table_name, yes_or_no};
use super::keys::all_relations;
use super::objects::{Class, access_list};
use super::types::{STANDARD_DOMAINS, StandardDomain, built_in_row, io_functions};
use super::{NamedType, Row, collect_rows, extend_rows, push_row, relations};

/// Returns the enums and domains of the current database.
pub(super) fn all(env: &Environment) -> impl Iterator<Item = &UserType> {
    all_relations(env).into_iter().filter_map(|id| env.snapshot.user_type(id)).map(|found| &**found)
}

/// Returns the enums and domains of the current database among `ids`.
pub(super) fn among<'a>(ids: &[Oid], env: &'a Environment) -> impl Iterator<Item = &'a UserType> {
    let found = ids.iter().filter_map(move |id| NamedType::by_oid(id.0, env));
    found.filter(|found| !found.is_array).map(|found| &**found.descriptor)
}

fn domains_among<'a>(ids: &[Oid], env: &'a Environment) -> impl Iterator<Item = (&'a Header, &'a Domain)> {
    among(ids, env).filter_map(|found| Some((&found.header, found.domain()?)))
}

/// Like [`domains_among`], with the domains of `information_schema`.
fn all_domains_among<'a>(ids: &[Oid], env: &'a Environment) -> impl Iterator<Item = (&'a Header, &'a Domain)> {
    static STANDARD: LazyLock<Vec<(Header, Domain)>> =
        LazyLock::new(|| STANDARD_DOMAINS.iter().map(StandardDomain::definition).collect());
    let standard = STANDARD.iter().filter(|(header, _)| ids.contains(&header.id));
    standard.map(|(header, domain)| -> (&'a Header, &'a Domain) { (header, domain) }).chain(domains_among(ids, env))
}

fn checks_among<'a>(ids: &[Oid], env: &'a Environment) -> impl Iterator<Item = (&'a Header, &'a Domain, &'a Check)> {
    domains_among(ids, env).flat_map(|(header, domain)| domain.checks.iter().map(move |check| (header, domain, check)))
}

/// Returns the OID of the collation that a column of this type has unless it names another, or 0.
pub(super) fn collation_of(declared: DeclaredType, env: &Environment) -> u32 {
    let domain = declared.domain.and_then(|used| env.snapshot.user_type(used.id)?.domain());
    domain.and_then(|domain| domain.collation.as_deref()).map_or(collation(declared.ty), collation_oid)
}

fn default_of(domain: &Domain, env: &Environment) -> Result<Option<String>> {
    domain.default.as_ref().map(|expr| definitions::expression(expr, &domain.as_table(), env)).transpose()
}

/// Returns the row of `pg_type`: that of the built-in type that is stored alike, and the columns that differ from it.
pub(super) fn type_row(found: NamedType<'_>, env: &Environment) -> Result<Row> {
    let (header, declared) = (&found.descriptor.header, found.descriptor.declared());
    let is_enum = declared.ty.enum_id().is_some();
    let stored = if is_enum { Type { base: BaseType::Oid, ..declared.ty } } else { declared.ty };
    let stored = BuiltInType::by_id(stored.oid());
    let mut row = stored.map(|(ty, is_array)| built_in_row(ty, is_array || found.is_array)).unwrap_or_default();
    row.extend(row! {
        typname: found.catalog_name(env), typnamespace: header.parent, typowner: role_oid(&header.owner),
        typispreferred: false, typcollation: collation_of(declared, env),
    });
    if found.is_array {
        row.extend(row! { typelem: header.id });
        return Ok(row);
    }
    row.extend(row! { typelem: 0, typarray: found.descriptor.array_id(), typacl: access_list(header, AclKind::Type) });
    if is_enum && !declared.ty.is_array {
        row.extend(io_functions(["enum_in", "enum_out", "enum_recv", "enum_send"]));
        row.extend(row! { typtype: "e", typcategory: "E" });
    }
    if let Some(domain) = found.descriptor.domain() {
        let (base, default) = (domain.base, default_of(domain, env)?);
        row.extend(io_functions(["domain_in", "", "domain_recv"]).into_iter().step_by(2));
        row.extend(row! {
            typtype: "d", typnotnull: domain.not_null, typbasetype: base.oid(), typtypmod: base.modifier(),
            typndims: i32::from(base.domain.map_or(base.ty.is_array, |used| used.is_array)),
            typdefaultbin: default.clone(), typdefault: default,
        });
    }
    Ok(row)
}

pub(super) fn pg_enum(ids: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for found in among(ids, env) {
        let added = found.labels().iter().map(|label| {
            row! {
                oid: label.id, enumtypid: found.header.id, enumsortorder: f64::from(label.sort_order),
                enumlabel: label.name.as_str(),
            }
        });
        extend_rows(&mut rows, added, env)?;
    }
    Ok(rows)
}

/// Returns the rows of `pg_constraint` for both tables and domains.
pub(super) fn pg_constraint(ids: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = relations::pg_constraint(&Class::all_of(ids, env), env)?;
    for (header, domain, check) in checks_among(ids, env) {
        let row = row! {
            oid: check.id, conname: check.name.as_str(), connamespace: header.parent, contype: "c", contypid: header.id,
            convalidated: check.validated, conislocal: true, confupdtype: " ", confdeltype: " ", confmatchtype: " ",
            conbin: definitions::expression(&check.expr, &domain.as_table(), env)?,
        };
        push_row(&mut rows, row, env)?;
    }
    Ok(rows)
}

/// Returns the rows of `pg_description` for both relations and types.
pub(super) fn pg_description(ids: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = relations::pg_description(&Class::all_of(ids, env), env)?;
    let types = among(ids, env).map(|found| (PG_TYPE, found.header.id, &found.header.comment));
    let checks = checks_among(ids, env).map(|(_, _, check)| (PG_CONSTRAINT, check.id, &check.comment));
    for (catalog, id, comment) in types.chain(checks) {
        let added = comment.as_deref().map(|comment| row! { objoid: id, classoid: catalog, description: comment });
        extend_rows(&mut rows, added, env)?;
    }
    Ok(rows)
}

fn domain_name(header: &Header, env: &Environment) -> Row {
    row! {
        domain_catalog: env.database_name(), domain_schema: env.schema_name(header.parent),
        domain_name: header.name.as_str(),
    }
}

fn constraint_name(header: &Header, check: &Check, env: &Environment) -> Row {
    row! {
        constraint_catalog: env.database_name(), constraint_schema: env.schema_name(header.parent),
        constraint_name: check.name.as_str(),
    }
}

fn udt_name(declared: DeclaredType, env: &Environment) -> Row {
    let (schema, name) = match NamedType::by_oid(declared.oid(), env) {
        Some(found) => (found.descriptor.header.parent, found.catalog_name(env)),
        None => (Oid::PG_CATALOG, type_name(declared.ty)),
    };
    row! { udt_catalog: env.database_name(), udt_schema: env.schema_name(schema), udt_name: name }
}

/// Returns the columns with which `information_schema` describes a type. It does not look through a domain.
fn type_properties(declared: DeclaredType, env: &Environment) -> Row {
    let (ty, mut row) = (declared.ty, udt_name(declared, env));
    if declared.domain.map_or(ty.element().is_some(), |used| used.is_array) {
        row.extend(row! { data_type: "ARRAY" });
    } else if declared.user_type().is_some() {
        row.extend(row! { data_type: "USER-DEFINED" });
    } else {
        row.extend(numeric_properties(ty));
        row.extend(row! {
            data_type: ty.base.info().sql_name, character_maximum_length: ty.declared_length(),
            character_octet_length: ty.octet_length(), datetime_precision: ty.seconds_precision(),
            interval_type: ty.interval_fields(),
        });
    }
    row
}

/// Returns the enum or the domain that is the type of a column, but not the one of which the column has an array.
fn type_of_column(declared: DeclaredType, env: &Environment) -> Option<&UserType> {
    NamedType::by_oid(declared.oid(), env).filter(|found| !found.is_array).map(|found| &**found.descriptor)
}

/// Returns what `information_schema.columns` says about the type of a column. For a domain, that is its base type.
pub(super) fn column_properties(declared: DeclaredType, env: &Environment) -> Row {
    let Some((header, domain)) = type_of_column(declared, env).and_then(|it| Some((&it.header, it.domain()?))) else {
        return type_properties(declared, env);
    };
    let nullability = if domain.not_null {
        row! { is_nullable: "NO" }
    } else {
        Row::new()
    };
    let collation = collation_name(domain.collation.as_deref(), env);
    [type_properties(domain.base, env), domain_name(header, env), collation, nullability].concat()
}

/// Returns the columns with which `information_schema` names a declared collation. It omits the default one.
pub(super) fn collation_name(collation: Option<&str>, env: &Environment) -> Row {
    let Some(name) = collation.filter(|name| *name != "default") else { return Row::new() };
    row! { collation_catalog: env.database_name(), collation_schema: "pg_catalog", collation_name: name }
}

fn may_use(header: &Header, env: &Environment) -> bool {
    env.has_privilege(&env.user, header, Privilege::Usage)
}

fn is_own(header: &Header, env: &Environment) -> bool {
    env.is_member(&env.user, &header.owner)
}

pub(super) fn domains(ids: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    let rows = all_domains_among(ids, env).filter(|(header, _)| may_use(header, env)).map(|(header, domain)| {
        let base = domain.base;
        // Unlike `columns`, this view of PostgreSQL never says ARRAY.
        let data_type =
            if base.user_type().is_some() { "USER-DEFINED".to_owned() } else { base.without_modifier().name(env) };
        let own = row! { data_type: data_type, domain_default: default_of(domain, env)?, dtd_identifier: "1" };
        let collation = collation_name(domain.collation.as_deref(), env);
        Ok([domain_name(header, env), type_properties(domain.base, env), collation, own].concat())
    });
    rows.collect()
}

pub(super) fn domain_constraints(ids: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    let rows = checks_among(ids, env).filter(|(header, ..)| may_use(header, env)).map(|(header, _, check)| {
        let deferral = row! { is_deferrable: yes_or_no(false), initially_deferred: yes_or_no(false) };
        [constraint_name(header, check, env), domain_name(header, env), deferral].concat()
    });
    collect_rows(rows, env)
}

/// Returns the rows of `information_schema.check_constraints` for both tables and domains.
pub(super) fn check_constraints(ids: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = standard::check_constraints(&Class::all_of(ids, env), env)?;
    for (header, domain, check) in checks_among(ids, env).filter(|(header, ..)| is_own(header, env)) {
        let definition = definitions::domain_constraint(domain, check, false, env)?;
        let clause = row! { check_clause: definition.trim_start_matches("CHECK ") };
        push_row(&mut rows, [constraint_name(header, check, env), clause].concat(), env)?;
    }
    Ok(rows)
}

/// Lists the domains whose base types belong to the user. The built-in types belong to the administrators.
pub(super) fn domain_udt_usage(ids: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    let owns_base = |domain: &Domain| match NamedType::by_oid(domain.base.oid(), env) {
        Some(base) => is_own(&base.descriptor.header, env),
        None => env.roles.is_admin(&env.user),
    };
    let listed = all_domains_among(ids, env).filter(|(_, domain)| owns_base(domain));
    Ok(listed.map(|(header, domain)| [udt_name(domain.base, env), domain_name(header, env)].concat()).collect())
}

/// Lists the columns of tables and views whose domains belong to the user.
pub(super) fn column_domain_usage(classes: &[Class<'_>], env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for class in classes.iter().filter(|class| matches!(class.kind(), "r" | "v")) {
        for attribute in class.attributes(env)? {
            let found = type_of_column(attribute.declared(), env);
            let Some(found) = found.filter(|it| it.domain().is_some() && is_own(&it.header, env)) else { continue };
            let table = table_name(class.schema(), class.name(), env);
            let row = [domain_name(&found.header, env), table, row! { column_name: attribute.name }].concat();
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}
