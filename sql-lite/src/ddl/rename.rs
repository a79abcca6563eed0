//! `ALTER ... RENAME` and `ALTER ... SET SCHEMA`. Descriptors refer to each other by id, so only one of them changes.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Oid, Privilege, Relation};
use pg_query::protobuf::{AlterObjectSchemaStmt, ObjectType, RenameStmt};

use super::editor::Editor;
use super::tree::{self, required};
use super::{database, install, names, publication, sequence, table, temporary, types};

pub(super) fn rename(editor: &mut Editor<'_>, statement: &RenameStmt) -> Result<String> {
    use ObjectType as Kind;
    let (old, new) = (statement.subname.as_str(), statement.newname.as_str());
    let kind = match statement.rename_type() {
        Kind::ObjectColumn => statement.relation_type(),
        Kind::ObjectTabconstraint => Kind::ObjectTable,
        Kind::ObjectDomconstraint => Kind::ObjectDomain,
        kind => kind,
    };
    let tag = format!("ALTER {}", tree::object_keyword(kind));
    match kind {
        Kind::ObjectDatabase => rename_database(editor, old, new)?,
        Kind::ObjectSchema => rename_schema(editor, old, new)?,
        Kind::ObjectPublication => {
            publication::rename(editor, &tree::name_parts(tree::child(&statement.object)?)?.concat(), new)?;
        }
        Kind::ObjectDomain if statement.rename_type() == Kind::ObjectDomconstraint => {
            types::rename_constraint(editor, tree::child(&statement.object)?, old, new)?;
        }
        Kind::ObjectType | Kind::ObjectDomain => types::rename(editor, tree::child(&statement.object)?, kind, new)?,
        Kind::ObjectTable | Kind::ObjectView | Kind::ObjectSequence | Kind::ObjectIndex => {
            if let Some(id) = editor.altered_relation(required(&statement.relation)?, kind, statement.missing_ok)? {
                match statement.rename_type() {
                    Kind::ObjectColumn => rename_column(editor, id, old, new)?,
                    Kind::ObjectTabconstraint => rename_constraint(editor, id, old, new)?,
                    _ => rename_relation(editor, id, new)?,
                }
            }
        }
        _ => return Err(SqlError::unsupported(format!("{tag} with RENAME"))),
    }
    Ok(tag)
}

fn rename_database(editor: &mut Editor<'_>, old: &str, new: &str) -> Result<()> {
    let id = editor.database(old)?;
    editor.check_owner(id)?;
    super::roles::check_cached_creates_databases(editor, "rename database")?;
    database::check_database_name(editor, new)?;
    if id == editor.env().database {
        return Err(error!(FEATURE_NOT_SUPPORTED, "current database cannot be renamed"));
    }
    editor.edit_header(id, |header| header.name = new.to_owned())
}

fn rename_schema(editor: &mut Editor<'_>, old: &str, new: &str) -> Result<()> {
    let id = editor.schema(old)?;
    editor.check_owner(id)?;
    editor.check_privilege(editor.env().database, Privilege::Create)?;
    database::check_schema_name(editor, new)?;
    editor.edit_header(id, |header| header.name = new.to_owned())
}

fn rename_relation(editor: &mut Editor<'_>, id: Oid, new: &str) -> Result<()> {
    let relation = editor.snapshot().relation(id).ok_or_else(tree::malformed)?;
    editor.check_privilege(relation.header().parent, Privilege::Create)?;
    names::check_relation_unused(editor.snapshot(), relation.header().parent, new)?;
    let Relation::Index(table, index) = relation else {
        return editor.edit_header(id, |header| header.name = new.to_owned());
    };
    if index.constraint.is_some() {
        names::check_constraint_unused(table, new)?;
    }
    editor.edit_index(table.header.id, id, |index| index.name = new.to_owned())
}

fn rename_column(editor: &mut Editor<'_>, id: Oid, old: &str, new: &str) -> Result<()> {
    let missing = || error!(UNDEFINED_COLUMN, "column \"{old}\" does not exist");
    let mut descriptor = editor.snapshot().get(id).cloned();
    let name = match &mut descriptor {
        Some(Descriptor::Table(table)) => {
            let position = table.position_by_name(old).ok_or_else(missing)?;
            table::check_column_name(table, new)?;
            &mut Arc::make_mut(table).columns[position].name
        }
        Some(Descriptor::View(view)) => {
            let position = view.columns.iter().position(|column| column.name == old).ok_or_else(missing)?;
            if view.columns.iter().any(|column| column.name == new) {
                let view = &view.header.name;
                return Err(error!(DUPLICATE_COLUMN, "column \"{new}\" of relation \"{view}\" already exists"));
            }
            &mut Arc::make_mut(view).columns[position].name
        }
        _ => return Err(error!(WRONG_OBJECT_TYPE, "only the columns of tables and views can be renamed")),
    };
    new.clone_into(name);
    descriptor.into_iter().for_each(|descriptor| editor.put(descriptor));
    Ok(())
}

fn rename_constraint(editor: &mut Editor<'_>, id: Oid, old: &str, new: &str) -> Result<()> {
    let table = editor.snapshot().table(id).ok_or_else(|| error!(WRONG_OBJECT_TYPE, "only tables have constraints"))?;
    let constraint = names::find_constraint(table, old).ok_or_else(|| {
        error!(UNDEFINED_OBJECT, "constraint \"{old}\" for table \"{}\" does not exist", table.header.name)
    })?;
    if table.index(constraint).is_some() {
        return rename_relation(editor, constraint, new);
    }
    names::check_constraint_unused(table, new)?;
    let renamed = editor.edit_table(id, |table| {
        let checks = table.checks.iter_mut().map(|check| &mut check.name);
        let names = checks.chain(table.foreign_keys.iter_mut().map(|key| &mut key.name));
        names.filter(|name| *name == old).for_each(|name| new.clone_into(name));
    });
    renamed.map(drop)
}

/// Moves a relation to another schema. The indexes and sequences of a table move with it.
pub(super) fn set_schema(editor: &mut Editor<'_>, statement: &AlterObjectSchemaStmt) -> Result<String> {
    let kind = statement.object_type();
    let tag = format!("ALTER {}", tree::object_keyword(kind));
    if matches!(kind, ObjectType::ObjectType | ObjectType::ObjectDomain) {
        return types::set_schema(editor, tree::child(&statement.object)?, kind, &statement.newschema).map(|()| tag);
    }
    if kind == ObjectType::ObjectExtension {
        let name = tree::name_parts(tree::child(&statement.object)?)?.concat();
        return install::set_schema(editor, &name, &statement.newschema).map(|()| tag);
    }
    let name = statement.relation.as_ref().ok_or_else(|| SqlError::unsupported(&tag))?;
    let Some(id) = editor.altered_relation(name, kind, statement.missing_ok)? else { return Ok(tag) };
    temporary::check_move(editor, id, &statement.newschema)?;
    let schema = editor.schema(&statement.newschema)?;
    editor.check_privilege(schema, Privilege::Create)?;
    let mut moved = sequence::owned_by(editor.snapshot(), id, None);
    moved.push(id);
    let mut relations = moved.clone();
    match editor.snapshot().relation(id) {
        Some(Relation::Index(..)) => {
            return Err(error!(WRONG_OBJECT_TYPE, "cannot change schema of index \"{}\"", name.relname));
        }
        Some(Relation::Sequence(sequence)) if sequence.owned_by.is_some() => {
            return Err(error!(FEATURE_NOT_SUPPORTED, "cannot move an owned sequence into another schema"));
        }
        Some(Relation::Table(table)) => relations.extend(table.visible_indexes().map(|index| index.id)),
        _ => {}
    }
    for relation in relations.into_iter().filter_map(|id| editor.snapshot().relation(id)) {
        if editor.snapshot().lookup(schema, relation.name()).is_some_and(|other| other != relation.id()) {
            let (name, schema) = (relation.name(), &statement.newschema);
            return Err(error!(DUPLICATE_TABLE, "relation \"{name}\" already exists in schema \"{schema}\""));
        }
    }
    moved.into_iter().try_for_each(|id| editor.edit_header(id, |header| header.parent = schema))?;
    Ok(tag)
}
