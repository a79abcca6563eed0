//! `ALTER DATABASE ... SET` and `ALTER ROLE ... SET`, which store the settings with which sessions start.

use std::sync::Arc;

use flotilla_sql_exec::catalog::LockMode;
use flotilla_sql_functions::context::{READ_ONLY, Settings, Source, unknown_setting, value_text};
use flotilla_sql_types::error::{Notice, Result, Severity, SqlError, error};
use flotilla_sql_types::schema::{Defaults, DefaultsKind, Descriptor, Oid};
use flotilla_system::auth::ADMIN;
use flotilla_types::ClusterVersion;
use pg_query::protobuf::{AlterDatabaseSetStmt, AlterRoleSetStmt, VariableSetKind, VariableSetStmt};

use crate::ddl::editor::Editor;
use crate::ddl::{roles, tree};

/// Maximum number of settings in one row. A session starts with at most four rows.
const SETTINGS_MAX: usize = 128;
/// Maximum size of the names and values in one row, in bytes.
const ROW_BYTES_MAX: usize = 32 << 10;

pub(in crate::ddl) async fn alter_database(editor: &mut Editor<'_>, statement: &AlterDatabaseSetStmt) -> Result<()> {
    let database = editor.database(&statement.dbname)?;
    editor.check_owner(database)?;
    alter(editor, database, DefaultsKind::CommonSettings, "", tree::required(&statement.setstmt)?).await
}

pub(in crate::ddl) async fn alter_role(editor: &mut Editor<'_>, statement: &AlterRoleSetStmt) -> Result<()> {
    let (mut kind, mut name) = (DefaultsKind::CommonSettings, String::new());
    if let Some(role) = &statement.role {
        name = roles::resolve(editor, role).await?;
        roles::check_not_reserved(&name)?;
        if name != *editor.env().user {
            roles::check_manages(editor, &name, "alter role")?;
        }
        let origin = editor.env().roles.roles().get(&name).map(|role| role.origin);
        kind = DefaultsKind::RoleSettings(origin.unwrap_or_default());
    }
    let scope = if statement.database.is_empty() { Oid::NONE } else { editor.database(&statement.database)? };
    match (kind, scope) {
        (DefaultsKind::CommonSettings, Oid::NONE) => editor.check_admin("alter settings globally")?,
        (DefaultsKind::CommonSettings, database) => editor.check_owner(database)?,
        _ => {}
    }
    alter(editor, scope, kind, &name, tree::required(&statement.setstmt)?).await
}

async fn alter(
    editor: &mut Editor<'_>,
    scope: Oid,
    kind: DefaultsKind,
    role: &str,
    change: &VariableSetStmt,
) -> Result<()> {
    let is_admin = editor.is_member(ADMIN);
    let mut row = match Defaults::find(editor.snapshot(), scope, kind, role).cloned() {
        Some(row) if row.kind == kind => row,
        Some(obsolete) => Defaults { kind, settings: Vec::new(), ..obsolete },
        None => Defaults::new(Oid::NONE, scope, kind, role),
    };
    let name = Settings::canonical_name(&change.name);
    let value = match change.kind() {
        VariableSetKind::VarSetValue => Some(value_text(name, &change.args)?),
        VariableSetKind::VarSetCurrent => Some(editor.env().settings.get(name).ok_or_else(|| unknown_setting(name))?),
        VariableSetKind::VarSetDefault | VariableSetKind::VarReset | VariableSetKind::VarResetAll => None,
        _ => return Err(SqlError::unsupported(format_args!("storing SET {name}"))),
    };
    let position = row.settings.iter().position(|(stored, _)| stored.eq_ignore_ascii_case(name));
    match (value, position) {
        // What only an administrator may set, only an administrator may remove.
        _ if change.kind() == VariableSetKind::VarResetAll => {
            row.settings.retain(|(name, _)| !is_admin && check_privilege(name, false).is_err());
        }
        (None, Some(position)) if is_admin => drop(row.settings.remove(position)),
        (None, _) => {
            check_privilege(name, is_admin)?;
            row.settings.retain(|(stored, _)| !stored.eq_ignore_ascii_case(name));
        }
        (Some(value), _) => {
            check_privilege(name, is_admin)?;
            check_value(editor, name, &value).await?;
            if name == READ_ONLY {
                end_writes(editor, scope).await?;
            }
            match position {
                Some(position) => row.settings[position].1 = value,
                None => row.settings.push((name.to_owned(), value)),
            }
        }
    }
    let bytes: usize = row.settings.iter().map(|(name, value)| name.len() + value.len()).sum();
    if row.settings.len() > SETTINGS_MAX || bytes > ROW_BYTES_MAX {
        let message = format!("at most {SETTINGS_MAX} settings with {ROW_BYTES_MAX} bytes can be stored together");
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "{message}"));
    }
    if !row.settings.is_empty() {
        if row.header.id == Oid::NONE {
            row.header.id = editor.allocate_oid().await?;
        }
        editor.put(Descriptor::Defaults(Arc::new(row)));
    } else if editor.snapshot().get(row.header.id).is_some() {
        editor.remove(row.header.id);
    } else {
        return Ok(());
    }
    if *role != *editor.env().user {
        editor.context.catalog.announce_change();
    }
    Ok(())
}

/// Waits for the writers of the tables in `database`. One that has not seen this transaction cannot commit after it.
async fn end_writes(editor: &Editor<'_>, database: Oid) -> Result<()> {
    editor.txn().router().require_version(ClusterVersion::V0_2)?;
    let snapshot = editor.snapshot().clone();
    let relations: Vec<_> = snapshot.children(database).flat_map(|schema| snapshot.children(schema)).collect();
    for id in relations.into_iter().filter(|id| !id.is_temporary() && database != Oid::NONE) {
        editor.context.catalog.lock_for_scan(id, LockMode::Share).await?;
    }
    Ok(())
}

/// As in PostgreSQL, a custom setting needs an administrator, because applications may rely on it for security.
fn check_privilege(name: &str, is_admin: bool) -> Result<()> {
    match Settings::is_defined(name) {
        true => Settings::check_privilege(name, Source::Database, || is_admin),
        false if !name.contains('.') => Err(unknown_setting(name)),
        false if is_admin => Ok(()),
        false => Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to set parameter \"{name}\"")),
    }
}

async fn check_value(editor: &mut Editor<'_>, name: &str, value: &str) -> Result<()> {
    if Settings::is_transaction_mode(name) {
        return Err(
            SqlError::unsupported(format_args!("storing \"{name}\"")).with_hint(format!("Set default_{name} instead."))
        );
    }
    match name {
        "session_authorization" | "flotilla.fence" => Err(SqlError::unsupported(format_args!("storing \"{name}\""))),
        // Whether a user may assume the role is decided at each login.
        "role" => {
            if value != "none" && roles::existing(editor, value).await.is_err() {
                editor.notice(error!(UNDEFINED_OBJECT, "role \"{value}\" does not exist"));
            }
            Ok(())
        }
        _ => {
            let mut settings = Settings::default();
            settings.set(name, value, Source::Database, &editor.env().roles)?;
            let warning = settings.ignored_warning(name).map(|content| Notice { severity: Severity::Warning, content });
            editor.result.notices.extend(warning);
            Ok(())
        }
    }
}

/// Removes the rows that have become obsolete: those of the roles that the transaction has dropped, and those that a
/// removal outside SQL has left behind.
pub(in crate::ddl) fn remove_obsolete(editor: &mut Editor<'_>) {
    let env = editor.env();
    let is_removed = |row: &&Defaults| row.is_obsolete(&env.snapshot, &env.roles);
    let ids: Vec<_> = Defaults::all(&env.snapshot).filter(is_removed).map(|row| row.header.id).collect();
    if !ids.is_empty() {
        editor.context.catalog.announce_change();
    }
    ids.into_iter().for_each(|id| editor.remove(id));
}
