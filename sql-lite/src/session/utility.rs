//! `SET`, `RESET` and `SHOW`, including the modes of transactions and constraints.

use std::sync::Arc;

use flotilla_sql_functions::context::{Environment, Settings, unknown_setting};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Deferral, Oid, Privilege};
use flotilla_sql_types::value::Type;
use pg_query::protobuf::{ConstraintsSetStmt, DefElem, RangeVar, VariableSetKind, VariableSetStmt};
use pg_query::{Node, NodeEnum};

use super::command::{Executor, Outcome};
use super::rows::{Columns, Tag, named_columns};
use super::settings::{constant_text, value_text};
use super::shared::Shared;
use super::transaction::{SqlTransaction, needs_block, resolve_as_of};
use crate::ddl::TxnPosition;

/// Returns the options in a list.
pub(super) fn definitions(options: &[Node]) -> impl Iterator<Item = &DefElem> {
    options.iter().filter_map(|option| match &option.node {
        Some(NodeEnum::DefElem(definition)) => Some(&**definition),
        _ => None,
    })
}

/// Implements `SET` and `RESET`.
pub(super) async fn set(executor: &mut Executor<'_, '_>, statement: &VariableSetStmt) -> Result<Outcome> {
    let (session, name, kind) = (executor.session, statement.name.as_str(), statement.kind());
    if executor.position != TxnPosition::InBlock && (statement.is_local || name == "TRANSACTION") {
        executor.request.warn(needs_block(if statement.is_local { "SET LOCAL" } else { "SET TRANSACTION" }));
    }
    let is_started = executor.txn.is_started();
    let is_local = statement.is_local;
    match kind {
        VariableSetKind::VarSetValue => {
            session.set(name, Some(&value_text(name, &statement.args)?), is_local, is_started).await?;
        }
        VariableSetKind::VarSetDefault | VariableSetKind::VarReset => {
            session.set(name, None, is_local, is_started).await?
        }
        VariableSetKind::VarSetCurrent => {
            session.set(name, session.current_settings().get(name).as_deref(), is_local, is_started).await?;
        }
        VariableSetKind::VarResetAll => session.settings.lock().reset_all(&session.roles()),
        VariableSetKind::VarSetMulti if name == "TRANSACTION" => {
            set_modes(session, executor.txn, &statement.args, executor.call.query.parsed.as_of.as_deref())?;
        }
        VariableSetKind::VarSetMulti if name == "TRANSACTION SNAPSHOT" => {
            super::snapshots::import(session, executor.txn, &value_text(name, &statement.args)?)?;
        }
        VariableSetKind::VarSetMulti if name == "SESSION CHARACTERISTICS" => {
            for mode in definitions(&statement.args) {
                let (name, value) = (format!("default_{}", mode.defname), mode_value(mode)?);
                session.set(&name, value.as_deref(), is_local, is_started).await?;
            }
        }
        _ => return Err(SqlError::unsupported(format_args!("SET {name}"))),
    }
    let is_reset = matches!(kind, VariableSetKind::VarReset | VariableSetKind::VarResetAll);
    Ok(Outcome::done(if is_reset { "RESET" } else { "SET" }))
}

/// Applies the modes of `BEGIN` or `SET TRANSACTION`. The grammar names each after its setting.
pub(super) fn set_modes(
    session: &Arc<Shared>,
    txn: &mut SqlTransaction,
    modes: &[Node],
    as_of: Option<&str>,
) -> Result<()> {
    for mode in definitions(modes) {
        let (name, value, roles) = (&mode.defname, mode_value(mode)?, session.roles());
        session.settings.lock().set(name, value.as_deref(), true, txn.is_started(), &session.memory, &roles)?;
    }
    if let Some(time) = as_of {
        if txn.is_started() {
            return Err(error!(ACTIVE_SQL_TRANSACTION, "AS OF SYSTEM TIME must be set before any query"));
        }
        txn.as_of = Some(resolve_as_of(time, session)?);
    }
    Ok(())
}

fn mode_value(mode: &DefElem) -> Result<Option<String>> {
    mode.arg.as_deref().map(constant_text).transpose()
}

pub(super) fn show_columns(name: &str) -> Columns {
    match name {
        "all" => named_columns(["name", "setting", "description"].map(|name| (name, Type::TEXT))),
        name => named_columns([(Settings::canonical_name(name), Type::TEXT)]),
    }
}

pub(super) fn show(executor: &Executor<'_, '_>, name: &str) -> Result<Outcome> {
    let (settings, roles) = (executor.session.current_settings(), executor.session.roles());
    let rows = match name {
        "all" => settings.show_all(&roles),
        name => vec![vec![settings.show(name, &roles)?.ok_or_else(|| unknown_setting(name))?.into()]],
    };
    executor.result(show_columns(name), Tag::Plain("SHOW".to_owned()), rows)
}

/// Returns the deferrable foreign keys that `SET CONSTRAINTS` names, or `None` for `ALL`.
pub(super) fn find_constraints(statement: &ConstraintsSetStmt, env: &Environment) -> Result<Option<Vec<Oid>>> {
    let mut keys = Vec::new();
    for node in &statement.constraints {
        let Some(NodeEnum::RangeVar(name)) = &node.node else { continue };
        for (id, is_deferrable) in constraints_named(name, env)? {
            if is_deferrable {
                keys.push(id);
            } else if statement.deferred {
                return Err(error!(WRONG_OBJECT_TYPE, "constraint \"{}\" is not deferrable", name.relname));
            }
        }
    }
    Ok((!statement.constraints.is_empty()).then_some(keys))
}

/// Returns the constraints called `name` in the first schema that has any, and whether each is deferrable.
fn constraints_named(name: &RangeVar, env: &Environment) -> Result<Vec<(Oid, bool)>> {
    let RangeVar { catalogname, schemaname, relname, .. } = name;
    if !catalogname.is_empty() && catalogname != env.database_name() {
        return Err(SqlError::unsupported("a reference to another database"));
    }
    let no_schema = || error!(INVALID_SCHEMA_NAME, "schema \"{schemaname}\" does not exist");
    let schemas = if schemaname.is_empty() {
        env.relation_search_path()
    } else {
        vec![env.schema_id(schemaname).ok_or_else(no_schema)?]
    };
    for schema in schemas {
        // The search path holds only schemas that the user may use.
        if let Some(descriptor) = env.snapshot.get(schema).filter(|_| !schemaname.is_empty()) {
            env.check_privilege(&env.user, descriptor, Privilege::Usage)?;
        }
        let mut found = Vec::new();
        for table in env.snapshot.tables_with_constraint(schema, relname) {
            let keys = table.foreign_keys.iter().filter(|key| key.name == *relname);
            found.extend(keys.map(|key| (key.id, key.deferral != Deferral::NotDeferrable)));
            let checks = table.checks.iter().filter(|check| check.name == *relname).map(|check| check.id);
            let unique =
                table.indexes.iter().filter(|index| index.name == *relname).filter_map(|index| index.constraint);
            found.extend(checks.chain(unique).map(|id| (id, false)));
        }
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Err(error!(UNDEFINED_OBJECT, "constraint \"{relname}\" does not exist"))
}
