//! `CREATE EXTENSION` and the other statements about extensions, all of which are built in (`functions::extension`).
//!
//! An installed extension is a descriptor of its database, so it is transactional and part of backups like any other.

use std::sync::Arc;

use flotilla_sql_functions::functions::{AVAILABLE_EXTENSIONS, AvailableExtension, PLPGSQL};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Extension, Oid, Privilege};
use pg_query::protobuf::{AlterExtensionStmt, CreateExtensionStmt, DefElem};

use super::editor::Editor;
use super::tree;

pub(super) async fn create(editor: &mut Editor<'_>, statement: &CreateExtensionStmt) -> Result<()> {
    let (name, options) = (statement.extname.as_str(), tree::options(&statement.options)?);
    if skips_language(editor, name) {
        return Ok(());
    }
    if editor.env().extension(name).is_some() {
        let error = error!(DUPLICATE_OBJECT, "extension \"{name}\" already exists");
        return editor.skip_or_fail(statement.if_not_exists, error);
    }
    let available = available(name)?;
    if let Some(version) = option(&options, "new_version")?.filter(|version| version != available.version) {
        let message =
            format!("extension \"{name}\" has no installation script nor update path for version \"{version}\"");
        return Err(error!(INVALID_PARAMETER_VALUE, "{message}"));
    }
    // `CASCADE` has no effect, because no extension requires another.
    let schema = match option(&options, "schema")? {
        Some(schema) => schema_named(editor, &schema)?,
        None => editor
            .env()
            .search_path()
            .into_iter()
            .find(|id| !id.is_temporary())
            .ok_or_else(|| error!(INVALID_SCHEMA_NAME, "no schema has been selected to create in"))?,
    };
    let database = editor.env().database;
    if !available.is_trusted || editor.check_privilege(database, Privilege::Create).is_err() {
        let needed = if available.is_trusted { "have CREATE privilege on current database" } else { "be superuser" };
        let checked = editor.check_admin(&format!("create extension \"{name}\""));
        checked.map_err(|error| error.with_hint(format!("Must {needed} to create this extension.")))?;
    }
    let mut header = editor.new_header(database, name).await?;
    header.comment = Some(available.comment.to_owned());
    editor.put(Descriptor::Extension(Arc::new(Extension { header, schema })));
    Ok(())
}

/// Returns whether `name` is that of PL/pgSQL, and then reports that the statement has no effect. Older dumps and the
/// schemas of Rails name this extension even if they do not use it.
pub(super) fn skips_language(editor: &mut Editor<'_>, name: &str) -> bool {
    if name == PLPGSQL {
        editor.notice(error!(SUCCESSFUL_COMPLETION, "extension \"{name}\" is not supported, skipping"));
    }
    name == PLPGSQL
}

fn available(name: &str) -> Result<&'static AvailableExtension> {
    AvailableExtension::named(name).ok_or_else(|| {
        let names: Vec<_> = AVAILABLE_EXTENSIONS.iter().map(|extension| extension.name).collect();
        SqlError::unsupported(format_args!("the extension \"{name}\""))
            .with_hint(format!("The available extensions are {}.", names.join(", ")))
    })
}

fn option(options: &[&DefElem], name: &str) -> Result<Option<String>> {
    options.iter().find(|option| option.defname == name).map(|option| tree::option_text(option)).transpose()
}

fn schema_named(editor: &Editor<'_>, name: &str) -> Result<Oid> {
    tree::reject(&[(name.starts_with("pg_temp"), "an extension in a temporary schema")])?;
    if name == "pg_catalog" { Ok(Oid::PG_CATALOG) } else { editor.schema(name) }
}

/// Resolves the name of an extension, and checks that the user owns it.
pub(super) fn owned(editor: &Editor<'_>, name: &str) -> Result<Arc<Extension>> {
    let extension = editor.env().extension(name).cloned();
    let extension = extension.ok_or_else(|| error!(UNDEFINED_OBJECT, "extension \"{name}\" does not exist"))?;
    editor.check_owner(extension.header.id).map(|()| extension)
}

/// Runs `ALTER EXTENSION ... UPDATE`. Each extension has only one version.
pub(super) fn update(editor: &mut Editor<'_>, statement: &AlterExtensionStmt) -> Result<()> {
    let name = statement.extname.as_str();
    if skips_language(editor, name) {
        return Ok(());
    }
    owned(editor, name)?;
    let installed = available(name)?.version;
    match option(&tree::options(&statement.options)?, "new_version")?.filter(|version| version != installed) {
        Some(version) => Err(error!(
            INVALID_PARAMETER_VALUE,
            "extension \"{name}\" has no update path from version \"{installed}\" to version \"{version}\""
        )),
        None => {
            let message = format!("version \"{installed}\" of extension \"{name}\" is already installed");
            editor.notice(error!(SUCCESSFUL_COMPLETION, "{message}"));
            Ok(())
        }
    }
}

pub(super) fn set_schema(editor: &mut Editor<'_>, name: &str, schema: &str) -> Result<()> {
    tree::reject(&[(name == PLPGSQL, "SET SCHEMA for the extension \"plpgsql\"")])?;
    let (extension, schema) = (owned(editor, name)?, schema_named(editor, schema)?);
    match schema {
        Oid::PG_CATALOG => editor.check_admin("move an extension to schema pg_catalog")?,
        schema => editor.check_privilege(schema, Privilege::Create)?,
    }
    editor.put(Descriptor::Extension(Arc::new(Extension { schema, ..Extension::clone(&extension) })));
    Ok(())
}
