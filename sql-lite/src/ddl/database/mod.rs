//! `CREATE DATABASE`, `DROP DATABASE` and `CREATE SCHEMA`.

pub(super) mod regions;
pub(super) mod show;

use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_types::error::{Notice, Result, Severity, SqlError, SqlState, error};
use flotilla_sql_types::schema::{
    CaseRules, DEFAULT_LOCALE, Database, Descriptor, Header, Locale, Oid, Privilege, Schema, TEMPLATE_DATABASE,
    language_of,
};
use pg_query::protobuf::{CreateSchemaStmt, CreatedbStmt, DefElem, DropdbStmt};

use super::editor::Editor;
use super::{roles, tree};

/// The time for which `DROP DATABASE` waits for the users of the database, as in PostgreSQL.
const DROP_TIMEOUT: Duration = Duration::from_secs(5);
/// The options for the locale. The later ones override the first.
const LOCALE_OPTIONS: [&str; 3] = ["locale", "lc_collate", "lc_ctype"];

pub(super) async fn create(editor: &mut Editor<'_>, statement: &CreatedbStmt) -> Result<()> {
    editor.require_own_transaction("CREATE DATABASE")?;
    roles::check_creates_databases(editor, "create database").await?;
    let (mut owner, mut uses_template) = (editor.env().user.to_string(), true);
    let options: Vec<_> = tree::options(&statement.options)?.into_iter().filter(|it| it.arg.is_some()).collect();
    let regions = regions::parse(None, &options)?;
    let (locale, warning) = locale(&options)?;
    for option in options {
        let value = tree::option_text(option)?;
        match (option.defname.as_str(), value.to_lowercase().as_str()) {
            ("owner", _) => owner = roles::existing(editor, &value).await?,
            ("template", "template0") => uses_template = false,
            ("encoding", "utf8" | "utf-8" | "unicode")
            | ("template", TEMPLATE_DATABASE)
            | ("locale_provider", "libc")
            | ("strategy", "wal_log" | "file_copy")
            | ("allow_connections", "true" | "on")
            | ("is_template", "false" | "off")
            | ("tablespace", "pg_default")
            | ("connection_limit", "-1") => {}
            (name, _) if regions::OPTIONS.contains(&name) || LOCALE_OPTIONS.contains(&name) => {}
            (name, _) => return Err(SqlError::unsupported(format!("CREATE DATABASE with {name} = {value}"))),
        }
    }
    roles::check_may_assume(editor, &owner)?;
    check_database_name(editor, &statement.dbname)?;
    if uses_template {
        check_template_is_empty(editor)?;
    }
    if let Some(regions) = &regions {
        editor.check_admin("set the regions of a database")?;
        regions::check(editor, regions, &[]).await?;
    }
    let (id, schema) = (editor.allocate_oid().await?, editor.allocate_oid().await?);
    let database = Database { header: Header::new(id, Oid::NONE, &statement.dbname, owner), regions, locale };
    editor.put(Descriptor::Database(Arc::new(database)));
    editor.put(Descriptor::Schema(Arc::new(Schema { header: Header::of_public_schema(schema, id) })));
    editor.result.notices.extend(warning.map(|content| Notice { severity: Severity::Warning, content }));
    Ok(())
}

/// Fails if `template1` has objects. PostgreSQL would copy them, and a new database here has none.
fn check_template_is_empty(editor: &Editor<'_>) -> Result<()> {
    let snapshot = editor.snapshot();
    let Some(template) = snapshot.lookup(Oid::NONE, TEMPLATE_DATABASE) else { return Ok(()) };
    let mut schemas = snapshot.children(template).filter(|schema| !schema.is_temporary());
    let public = snapshot.lookup(template, "public");
    let has_objects = schemas.any(|schema| Some(schema) != public || snapshot.children(schema).next().is_some());
    if has_objects || snapshot.extensions(template).next().is_some() || snapshot.publications(template).next().is_some()
    {
        return Err(SqlError::unsupported(format_args!("copying the objects of database {TEMPLATE_DATABASE}"))
            .with_hint("Use TEMPLATE template0, or drop the objects."));
    }
    Ok(())
}

/// Returns the locale for the options of `CREATE DATABASE`, and a warning if they ask for the order of a language. The
/// database then has the order of code points, and its catalog says so (ADR 0096).
fn locale(options: &[&DefElem]) -> Result<(Locale, Option<SqlError>)> {
    let value = |name: &str| -> Result<String> {
        let option = [name, "locale"].into_iter().find_map(|name| options.iter().find(|it| it.defname == name));
        option.map_or_else(|| Ok(DEFAULT_LOCALE.to_owned()), |option| tree::option_text(option))
    };
    let checked = |name: String| match CaseRules::of_locale(&name) {
        Some(CaseRules::Ascii) => Ok("C".to_owned()),
        Some(_) => Ok(name),
        None => Err(SqlError::unsupported(format_args!("the locale \"{name}\""))
            .with_hint("Use 'C.UTF-8' or 'C', or omit the option. Text is then ordered by code points.")),
    };
    let (collate, ctype) = (value("lc_collate")?, checked(value("lc_ctype")?)?);
    if language_of(&collate).is_none() {
        return Ok((Locale { collate: checked(collate)?, ctype }, None));
    }
    let warning = error!(WARNING, "text will be ordered by code points, and not as in the locale \"{collate}\"")
        .with_detail(format!("The database has LC_COLLATE '{DEFAULT_LOCALE}', in which \"Z\" comes before \"a\"."))
        .with_hint("Check the queries that sort text, or compare it with < or >.");
    Ok((Locale { collate: DEFAULT_LOCALE.to_owned(), ctype }, Some(warning)))
}

pub(super) fn check_database_name(editor: &Editor<'_>, name: &str) -> Result<()> {
    editor.database(name).map_or(Ok(()), |_| Err(error!(DUPLICATE_DATABASE, "database \"{name}\" already exists")))
}

/// Drops a database, or fails with SQLSTATE 55006 if an open transaction keeps using its objects. `WITH (FORCE)` aborts
/// those transactions instead. Other sessions of the database are not tracked, and their next statements fail.
pub(super) async fn drop(editor: &mut Editor<'_>, statement: &DropdbStmt) -> Result<()> {
    editor.require_own_transaction("DROP DATABASE")?;
    let id = match editor.database(&statement.dbname) {
        Ok(id) => id,
        Err(error) => return editor.skip_or_fail(statement.missing_ok, error),
    };
    editor.check_owner(id)?;
    if id == editor.env().database {
        return Err(error!(OBJECT_IN_USE, "cannot drop the currently open database"));
    }
    // Nothing outside a database depends on its contents.
    let snapshot = editor.snapshot();
    let contents = snapshot.children(id).flat_map(|schema| snapshot.children(schema).chain([schema]));
    let descriptors: Vec<Oid> = contents
        .chain(snapshot.extensions(id).map(|it| it.header.id))
        .chain(snapshot.publications(id).map(|it| it.header.id))
        .chain([id])
        .filter(|id| snapshot.get(*id).is_some())
        .collect();
    for descriptor in descriptors {
        editor.remove(descriptor);
        editor.env().work.yield_after_batch().await;
    }
    if tree::options(&statement.options)?.iter().any(|option| option.defname == "force") {
        editor.context.catalog.skip_locks();
    }
    match Box::pin(editor.context.catalog.lock_changes_within(Some(DROP_TIMEOUT))).await {
        Err(error) if error.state == SqlState::LOCK_NOT_AVAILABLE => {
            Err(error!(OBJECT_IN_USE, "database \"{}\" is being accessed by other users", statement.dbname)
                .with_hint("End their open transactions, or use DROP DATABASE ... WITH (FORCE)."))
        }
        result => result,
    }
}

pub(super) async fn create_schema(editor: &mut Editor<'_>, statement: &CreateSchemaStmt) -> Result<()> {
    tree::reject(&[(!statement.schema_elts.is_empty(), "CREATE SCHEMA with embedded statements")])?;
    let database = editor.env().database;
    editor.check_privilege(database, Privilege::Create)?;
    let owner = match &statement.authrole {
        Some(role) => roles::new_owner(editor, role).await?,
        None => editor.env().user.to_string(),
    };
    let name = if statement.schemaname.is_empty() { &owner } else { &statement.schemaname };
    if let Err(error) = check_schema_name(editor, name) {
        return editor.skip_or_fail(statement.if_not_exists && !name.starts_with("pg_"), error);
    }
    let header = Header::new(editor.allocate_oid().await?, database, name, &owner);
    editor.put(Descriptor::Schema(Arc::new(Schema { header })));
    Ok(())
}

pub(super) fn check_schema_name(editor: &Editor<'_>, name: &str) -> Result<()> {
    if name.starts_with("pg_") {
        return Err(error!(RESERVED_NAME, "unacceptable schema name \"{name}\"")
            .with_detail("The prefix \"pg_\" is reserved for system schemas."));
    }
    editor.env().schema_id(name).map_or(Ok(()), |_| Err(error!(DUPLICATE_SCHEMA, "schema \"{name}\" already exists")))
}
