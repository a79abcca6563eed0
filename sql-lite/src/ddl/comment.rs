//! `COMMENT ON`.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Relation, View};
use pg_query::protobuf::{CommentStmt, ObjectType};

use super::editor::Editor;
use super::{install, names, publication, table, tree, types};

pub(super) fn set(editor: &mut Editor<'_>, statement: &CommentStmt) -> Result<()> {
    use ObjectType as Kind;
    let (kind, comment) = (statement.objtype(), Some(statement.comment.clone()).filter(|text| !text.is_empty()));
    let name = || tree::name_parts(tree::child(&statement.object)?);
    let id = match kind {
        Kind::ObjectColumn => return set_on_column(editor, &name()?, comment),
        Kind::ObjectExtension if install::skips_language(editor, &name()?.concat()) => return Ok(()),
        Kind::ObjectExtension => install::owned(editor, &name()?.concat())?.header.id,
        Kind::ObjectPublication => publication::owned(editor, &name()?.concat())?.header.id,
        Kind::ObjectDatabase => editor.database(&name()?.concat())?,
        Kind::ObjectSchema => editor.schema(&name()?.concat())?,
        Kind::ObjectTable | Kind::ObjectView | Kind::ObjectSequence | Kind::ObjectIndex => {
            editor.relation(&tree::relation_name(&name()?)?, Some(kind))?.id()
        }
        Kind::ObjectType | Kind::ObjectDomain => types::resolve(editor, tree::child(&statement.object)?, kind)?,
        Kind::ObjectDomconstraint => {
            return types::comment_on_constraint(editor, tree::child(&statement.object)?, comment);
        }
        Kind::ObjectTabconstraint => return set_on_constraint(editor, &name()?, comment),
        _ => return Err(SqlError::unsupported(format!("COMMENT ON {}", tree::object_keyword(kind)))),
    };
    editor.check_owner(id)?;
    match editor.snapshot().relation(id) {
        Some(Relation::Index(table, _)) => editor.edit_index(table.header.id, id, |index| index.comment = comment),
        _ => editor.edit_header(id, |header| header.comment = comment),
    }
}

fn set_on_column(editor: &mut Editor<'_>, name: &[&str], comment: Option<String>) -> Result<()> {
    let Some((column, relation)) = name.split_last().filter(|(_, relation)| !relation.is_empty()) else {
        return Err(error!(SYNTAX_ERROR, "column name must be qualified"));
    };
    let relation = editor.relation(&tree::relation_name(relation)?, None)?;
    let (id, name) = (relation.id(), relation.name());
    editor.check_owner(id)?;
    match relation {
        Relation::Table(table) => {
            let position = table::position(table, column)?;
            editor.edit_table(id, |table| table.columns[position].comment = comment).map(drop)
        }
        Relation::View(view) => {
            let mut view = View::clone(view);
            let missing = || error!(UNDEFINED_COLUMN, "column \"{column}\" of relation \"{name}\" does not exist");
            view.columns.iter_mut().find(|it| it.name == *column).ok_or_else(missing)?.comment = comment;
            editor.put(Descriptor::View(Arc::new(view)));
            Ok(())
        }
        _ => Err(error!(WRONG_OBJECT_TYPE, "cannot set comment on relation \"{name}\"")),
    }
}

/// `name` is that of the table, followed by that of the constraint.
fn set_on_constraint(editor: &mut Editor<'_>, name: &[&str], comment: Option<String>) -> Result<()> {
    let (name, relation) = name.split_last().ok_or_else(tree::malformed)?;
    let table = editor.named_table(&tree::relation_name(relation)?)?;
    editor.check_owner(table.header.id)?;
    let id = names::find_constraint(&table, name).ok_or_else(|| {
        error!(UNDEFINED_OBJECT, "constraint \"{name}\" for table \"{}\" does not exist", table.header.name)
    })?;
    let edited = editor.edit_table(table.header.id, |table| {
        let keys = table.indexes.iter_mut().map(|index| (index.id, &mut index.annotations.constraint_comment));
        let checks = table.checks.iter_mut().map(|check| (check.id, &mut check.comment));
        let slots = keys.chain(checks).chain(table.foreign_keys.iter_mut().map(|key| (key.id, &mut key.comment)));
        slots.filter(|(other, _)| *other == id).for_each(|(_, slot)| slot.clone_from(&comment));
    });
    edited.map(drop)
}
