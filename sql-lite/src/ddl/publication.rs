//! `CREATE PUBLICATION` and `ALTER PUBLICATION`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_sql_replication::check_version;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Actions, Descriptor, Oid, Privilege, Publication, Table};
use flotilla_sql_types::value::parse_bool;
use pg_query::Node;
use pg_query::protobuf::{AlterPublicationAction, AlterPublicationStmt, CreatePublicationStmt};

use super::editor::Editor;
use super::tree::{self, nodes, required};

pub(super) async fn create(editor: &mut Editor<'_>, statement: &CreatePublicationStmt) -> Result<()> {
    let (name, database) = (statement.pubname.as_str(), editor.env().database);
    check_version(editor.txn().router())?;
    editor.check_privilege(database, Privilege::Create)?;
    if statement.for_all_tables {
        editor.check_admin("create a publication FOR ALL TABLES")?;
    }
    check_unused(editor, name)?;
    let (actions, tables) = (actions(&statement.options, Actions::ALL)?, listed(editor, &statement.pubobjects)?);
    let mut members = BTreeMap::new();
    add(editor, &mut members, &tables).await?;
    let (header, members) = (editor.new_header(database, name).await?, (!statement.for_all_tables).then_some(members));
    editor.put(Descriptor::Publication(Arc::new(Publication { header, actions, members })));
    Ok(())
}

pub(super) async fn alter(editor: &mut Editor<'_>, statement: &AlterPublicationStmt) -> Result<()> {
    let name = statement.pubname.as_str();
    let mut publication = Publication::clone(&*owned(editor, name)?);
    publication.actions = actions(&statement.options, publication.actions)?;
    if !statement.pubobjects.is_empty() {
        let all_tables =
            || error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "publication \"{name}\" is defined as FOR ALL TABLES");
        let members = publication.members.as_mut().ok_or_else(all_tables)?;
        let tables = listed(editor, &statement.pubobjects)?;
        members.retain(|id, _| editor.snapshot().table(*id).is_some());
        let with_membership = |is_member: bool| {
            let found = tables.iter().find(|table| members.contains_key(&table.header.id) == is_member);
            found.map(|table| table.header.name.clone())
        };
        match (statement.action(), with_membership(true), with_membership(false)) {
            (AlterPublicationAction::ApAddObjects, Some(table), _) => {
                let message = format!("relation \"{table}\" is already member of publication \"{name}\"");
                return Err(error!(DUPLICATE_OBJECT, "{message}"));
            }
            (AlterPublicationAction::ApDropObjects, _, Some(table)) => {
                return Err(error!(UNDEFINED_OBJECT, "relation \"{table}\" is not part of the publication"));
            }
            (AlterPublicationAction::ApAddObjects, ..) => add(editor, members, &tables).await?,
            (action, ..) => {
                let is_set = action == AlterPublicationAction::ApSetObjects;
                let ids: BTreeSet<_> = tables.iter().map(|table| table.header.id).collect();
                members.retain(|id, _| ids.contains(id) == is_set);
                if is_set {
                    add(editor, members, &tables).await?;
                }
            }
        }
    }
    editor.put(Descriptor::Publication(Arc::new(publication)));
    Ok(())
}

pub(super) fn rename(editor: &mut Editor<'_>, old: &str, new: &str) -> Result<()> {
    let id = owned(editor, old)?.header.id;
    editor.check_privilege(editor.env().database, Privilege::Create)?;
    check_unused(editor, new)?;
    editor.edit_header(id, |header| new.clone_into(&mut header.name))
}

/// Resolves the name of a publication, and checks that the user owns it.
pub(super) fn owned(editor: &Editor<'_>, name: &str) -> Result<Arc<Publication>> {
    let publication = editor.snapshot().lookup_publication(editor.env().database, name).cloned();
    let publication = publication.ok_or_else(|| error!(UNDEFINED_OBJECT, "publication \"{name}\" does not exist"))?;
    editor.check_owner(publication.header.id).map(|()| publication)
}

/// Fails if `table`, which is about to become `UNLOGGED`, is listed in a publication.
pub(super) fn check_unlisted(editor: &Editor<'_>, table: &Table) -> Result<()> {
    if editor.snapshot().publications(editor.env().database).any(|it| it.members.is_some() && it.contains(table)) {
        let message =
            format!("cannot change table \"{}\" to unlogged because it is part of a publication", table.header.name);
        return Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "{message}"));
    }
    Ok(())
}

fn check_unused(editor: &Editor<'_>, name: &str) -> Result<()> {
    match editor.snapshot().lookup_publication(editor.env().database, name) {
        Some(_) => Err(error!(DUPLICATE_OBJECT, "publication \"{name}\" already exists")),
        None => Ok(()),
    }
}

/// Returns the tables of a `FOR TABLE` list.
fn listed(editor: &Editor<'_>, objects: &[Node]) -> Result<Vec<Arc<Table>>> {
    let mut tables = Vec::new();
    for object in nodes!(objects, PublicationObjSpec)? {
        let table =
            object.pubtable.as_ref().ok_or_else(|| SqlError::unsupported("TABLES IN SCHEMA in a publication"))?;
        tree::reject(&[
            (table.where_clause.is_some(), "a row filter in a publication"),
            (!table.columns.is_empty(), "a column list in a publication"),
        ])?;
        let relation = editor.relation(required(&table.relation)?, None)?;
        let not_a_table = || cannot_add(relation.name(), "it is not a table");
        tables.push(Arc::clone(editor.snapshot().table(relation.id()).ok_or_else(not_a_table)?));
    }
    Ok(tables)
}

fn cannot_add(name: &str, reason: &str) -> SqlError {
    error!(INVALID_PARAMETER_VALUE, "cannot add relation \"{name}\" to publication")
        .with_detail(format!("This is not possible, because {reason}."))
}

/// Adds those of `tables` that are not among the `members` yet.
async fn add(editor: &Editor<'_>, members: &mut BTreeMap<Oid, Oid>, tables: &[Arc<Table>]) -> Result<()> {
    for table in tables {
        if members.contains_key(&table.header.id) {
            continue;
        }
        editor.check_owner(table.header.id)?;
        if !table.is_publishable() {
            return Err(cannot_add(&table.header.name, "it is temporary or unlogged"));
        }
        members.insert(table.header.id, editor.allocate_oid().await?);
    }
    Ok(())
}

/// Returns the actions after a list of `options` has been applied to `current`.
fn actions(options: &[Node], mut current: Actions) -> Result<Actions> {
    for option in tree::options(options)? {
        match option.defname.as_str() {
            "publish" => current = Actions::default(),
            "publish_via_partition_root"
                if tree::option_text(option).is_ok_and(|it| parse_bool(&it) == Some(false)) =>
            {
                continue;
            }
            "publish_via_partition_root" => return Err(SqlError::unsupported("publish_via_partition_root")),
            name => return Err(error!(SYNTAX_ERROR, "unrecognized publication parameter: \"{name}\"")),
        }
        let list = tree::option_text(option)?.to_ascii_lowercase();
        for action in list.split(',').map(str::trim).filter(|_| !list.trim().is_empty()) {
            match action {
                "insert" => current.insert = true,
                "update" => current.update = true,
                "delete" => current.delete = true,
                "truncate" => current.truncate = true,
                _ => {
                    return Err(error!(
                        SYNTAX_ERROR,
                        "unrecognized value for publication option \"publish\": \"{action}\""
                    ));
                }
            }
        }
    }
    Ok(current)
}
