//! The rules for temporary relations: where they are created, what may depend on them, and `ON COMMIT`.
//!
//! `catalog::temporary` keeps their descriptors. All other code of schema changes treats them like permanent ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_exec::catalog::{OnCommit, depends_on_temporary};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Acl, AclItem, AclKind, Descriptor, Header, Oid, PUBLIC_ROLE, Privilege, Schema};
use flotilla_system::auth::ADMIN;
use pg_query::protobuf::{OnCommitAction, RangeVar};

use super::drop::{self, Object};
use super::editor::Editor;
use super::table::replace_storage;

/// Returns whether the relation `name` is to be created in the session's temporary schema, and checks that the user may
/// do that.
pub(super) fn is_requested(editor: &Editor<'_>, name: &RangeVar) -> Result<bool> {
    let env = editor.env();
    let is_declared = name.relpersistence == "t";
    let is_temporary = match name.schemaname.as_str() {
        "" => is_declared || env.creates_temporary_relations(),
        schema => is_temporary_schema(editor, schema),
    };
    let invalid = |message: &str| Err(error!(INVALID_TABLE_DEFINITION, "{message}").at(name.location));
    if !is_temporary && is_declared {
        editor.schema(&name.schemaname).map_err(|error| error.at(name.location))?;
        return invalid("cannot create temporary relation in non-temporary schema");
    }
    if !is_temporary {
        return Ok(false);
    }
    if name.relpersistence == "u" {
        return invalid("only temporary relations may be created in temporary schemas");
    }
    if !env.has_privilege(&env.user, editor.descriptor(env.database)?.header(), Privilege::Temporary) {
        let message = format!("permission denied to create temporary tables in database \"{}\"", env.database_name());
        return Err(error!(INSUFFICIENT_PRIVILEGE, "{message}").at(name.location));
    }
    // Temporary rows are placed by the cluster's default policy.
    if env.snapshot.regions_of(env.database).is_some_and(|regions| regions.is_confined) {
        return Err(SqlError::unsupported("a temporary relation in a confined database"));
    }
    Ok(true)
}

/// Creates the session's temporary schema, unless it exists. Its ACL allows everything, because the database's
/// `TEMPORARY` privilege controls who may create temporary relations.
pub(super) fn create_schema(editor: &mut Editor<'_>) -> Result<()> {
    if editor.snapshot().has_temporary_schema() {
        return Ok(());
    }
    let name = format!("pg_temp_{}", editor.env().session()?.process_id());
    let (mut header, mut acl) =
        (Header::new(Oid::TEMPORARY_SCHEMA, editor.env().database, name, ADMIN), Acl::initial(AclKind::Schema, ADMIN));
    acl.grant(&AclItem::new(PUBLIC_ROLE, ADMIN, AclKind::Schema.all()));
    header.grants.acl = Some(acl);
    editor.context.catalog.put(Descriptor::Schema(Arc::new(Schema { header })));
    editor.context.env.snapshot = editor.context.catalog.snapshot();
    Ok(())
}

/// Applies the clause `ON COMMIT` of a new table.
pub(super) fn set_on_commit(editor: &Editor<'_>, table: Oid, clause: OnCommitAction) -> Result<()> {
    let action = match clause {
        OnCommitAction::Undefined | OnCommitAction::OncommitNoop => return Ok(()),
        _ if !table.is_temporary() => {
            return Err(error!(INVALID_TABLE_DEFINITION, "ON COMMIT can only be used on temporary tables"));
        }
        OnCommitAction::OncommitPreserveRows => return Ok(()),
        OnCommitAction::OncommitDeleteRows => OnCommit::DeleteRows,
        OnCommitAction::OncommitDrop => OnCommit::Drop,
    };
    editor.context.catalog.temporary()?.set_on_commit(table, action);
    Ok(())
}

/// Checks that the relation `id` may move to `schema`, which is a name.
pub(super) fn check_move(editor: &Editor<'_>, id: Oid, schema: &str) -> Result<()> {
    if id.is_temporary() || is_temporary_schema(editor, schema) {
        return Err(error!(FEATURE_NOT_SUPPORTED, "cannot move objects into or out of temporary schemas"));
    }
    Ok(())
}

/// Returns whether `name` means the temporary schema, which need not exist yet.
fn is_temporary_schema(editor: &Editor<'_>, name: &str) -> bool {
    name == "pg_temp" || editor.env().schema_id(name) == Some(Oid::TEMPORARY_SCHEMA)
}

/// Checks that the statement has stored nothing in the shared catalog that refers to a temporary object.
pub(super) fn check_separation(editor: &Editor<'_>) -> Result<()> {
    for descriptor in editor.edited.iter().filter_map(|id| editor.snapshot().get(*id)) {
        let (Header { id, parent, .. }, kind) = (descriptor.header(), descriptor.kind());
        let is_relation = matches!(descriptor, Descriptor::Table(_) | Descriptor::View(_) | Descriptor::Sequence(_));
        if parent.is_temporary() && !is_relation {
            return Err(SqlError::unsupported(format_args!("a temporary {kind}")));
        }
        if !id.is_temporary() && depends_on_temporary(descriptor) {
            return Err(SqlError::unsupported(format_args!("a permanent {kind} that depends on a temporary relation")));
        }
    }
    Ok(())
}

/// Empties and drops the tables for which `ON COMMIT` has requested that. `actions` lists them.
pub(super) async fn before_commit(mut editor: Editor<'_>, actions: &[(Oid, OnCommit)]) -> Result<()> {
    let editor = &mut editor;
    let tables = |wanted: OnCommit| actions.iter().filter(move |(_, action)| *action == wanted).map(|(id, _)| *id);
    let emptied: BTreeSet<Oid> = tables(OnCommit::DeleteRows).collect();
    for &id in &emptied {
        let table = editor.table(id)?;
        let is_kept = |child: Oid| !emptied.contains(&child);
        if let Some((child, _)) = editor.snapshot().foreign_keys_to(id).find(|(child, _)| is_kept(child.header.id)) {
            let (child, parent) = (&child.header.name, &table.header.name);
            return Err(error!(FEATURE_NOT_SUPPORTED, "unsupported ON COMMIT and foreign key combination")
                .with_detail(format!(
                    "Table \"{child}\" references \"{parent}\", but they do not have the same ON COMMIT setting."
                )));
        }
        if editor.context.catalog.has_written(id) {
            replace_storage(editor, Arc::unwrap_or_clone(table)).await?;
        }
    }
    drop::objects(editor, tables(OnCommit::Drop).map(Object::Descriptor).collect(), true).await?;
    editor.context.catalog.charge_changes(&editor.env().memory)
}
