//! `COMMENT ON`.

use pg_query::protobuf::{CommentStmt, ObjectType};

use super::editor::Editor;
use super::{table, tree};
use crate::error::{Result, SqlError, error};
use crate::schema::Relation;

pub(super) fn set(editor: &mut Editor<'_>, statement: &CommentStmt) -> Result<()> {
    use ObjectType as Kind;
    let (kind, comment) = (statement.objtype(), Some(statement.comment.clone()).filter(|text| !text.is_empty()));
    let name = || tree::name_parts(tree::child(&statement.object)?);
    let id = match kind {
        Kind::ObjectColumn => return set_on_column(editor, &name()?, comment),
        Kind::ObjectDatabase => editor.database(&name()?.concat())?,
        Kind::ObjectSchema => editor.schema(&name()?.concat())?,
        Kind::ObjectTable | Kind::ObjectView | Kind::ObjectSequence | Kind::ObjectIndex => {
            editor.relation(&tree::relation_name(&name()?)?, Some(kind))?.id()
        }
        Kind::ObjectTabconstraint => return Err(SqlError::unsupported("COMMENT ON CONSTRAINT")),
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
    let Relation::Table(table) = editor.relation(&tree::relation_name(relation)?, None)? else {
        return Err(SqlError::unsupported("a comment on a column that is not in a table"));
    };
    let (id, position) = (table.header.id, table::position(table, column)?);
    editor.check_owner(id)?;
    editor.edit_table(id, |table| table.columns[position].comment = comment).map(drop)
}
