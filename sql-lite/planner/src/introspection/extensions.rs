//! The catalogs of extensions and collations.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{AVAILABLE_EXTENSIONS, AvailableExtension};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{COLLATIONS, Oid, role_oid};

use super::Row;
use super::objects::BUILT_IN_OWNER;

/// The number of the encoding UTF8.
const UTF8: i32 = 6;

pub(super) fn pg_extension(env: &Environment) -> Result<Vec<Row>> {
    let rows = env.snapshot.extensions(env.database).map(|extension| {
        let header = &extension.header;
        row! {
            oid: header.id, extname: header.name.as_str(), extowner: role_oid(&header.owner),
            extnamespace: extension.schema, extrelocatable: true,
            extversion: AvailableExtension::named(&header.name).map(|available| available.version),
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_available_extensions(env: &Environment) -> Result<Vec<Row>> {
    let rows = AVAILABLE_EXTENSIONS.iter().map(|it| {
        row! {
            name: it.name, default_version: it.version, installed_version: env.extension(it.name).map(|_| it.version),
            comment: it.comment,
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_available_extension_versions(env: &Environment) -> Result<Vec<Row>> {
    let rows = AVAILABLE_EXTENSIONS.iter().map(|it| {
        row! {
            name: it.name, version: it.version, installed: env.extension(it.name).is_some(), superuser: true,
            trusted: it.is_trusted, relocatable: true, comment: it.comment,
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_collation(_: &Environment) -> Result<Vec<Row>> {
    let rows = COLLATIONS.map(|(oid, name, locale)| {
        let encoding = if matches!(name, "default" | "C" | "POSIX") { -1 } else { UTF8 };
        row! {
            oid: oid, collname: name, collnamespace: Oid::PG_CATALOG, collowner: role_oid(BUILT_IN_OWNER),
            collprovider: if locale.is_some() { "c" } else { "d" }, collisdeterministic: true, collencoding: encoding,
            collcollate: locale, collctype: locale,
        }
    });
    Ok(rows.into())
}
