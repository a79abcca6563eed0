//! `TRUNCATE`.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Oid, Privilege};
use pg_query::protobuf::TruncateStmt;

use super::rewrite;
use crate::ddl::editor::Editor;
use crate::ddl::sequence;
use crate::ddl::tree::{self, nodes};

/// Gives the tables new storage, which takes the same time for any number of rows.
pub(in crate::ddl) async fn truncate(editor: &mut Editor<'_>, statement: &TruncateStmt) -> Result<()> {
    for id in truncated_tables(editor, statement)? {
        editor.check_privilege(id, Privilege::Truncate)?;
        let mut table = Arc::unwrap_or_clone(editor.table(id)?);
        table.history.truncations += u64::from(rewrite::records_history(editor, &table));
        rewrite::replace_storage(editor, table).await?;
        if statement.restart_seqs {
            for owned in sequence::owned_by(editor.snapshot(), id, None) {
                sequence::restart(editor, owned).await?;
            }
        }
    }
    Ok(())
}

/// Returns the named tables, and with `CASCADE` those that refer to them.
fn truncated_tables(editor: &mut Editor<'_>, statement: &TruncateStmt) -> Result<Vec<Oid>> {
    let mut tables = Vec::new();
    for name in nodes!(statement.relations, RangeVar)? {
        let id = editor.named_table(name)?.header.id;
        // Before the errors and notices below, which name other tables.
        editor.check_privilege(id, Privilege::Truncate)?;
        if !tables.contains(&id) {
            tables.push(id);
        }
    }
    let (snapshot, mut visited) = (editor.snapshot().clone(), 0);
    while let Some(parent) = tables.get(visited).and_then(|id| snapshot.table(*id)) {
        visited += 1;
        for (child, _) in snapshot.foreign_keys_to(parent.header.id) {
            let name = &child.header.name;
            if tables.contains(&child.header.id) {
                continue;
            }
            if !tree::cascades(statement.behavior()) {
                return Err(error!(
                    FEATURE_NOT_SUPPORTED,
                    "cannot truncate a table referenced in a foreign key constraint"
                )
                .with_detail(format!("Table \"{name}\" references \"{}\".", parent.header.name))
                .with_hint(format!("Truncate table \"{name}\" at the same time, or use TRUNCATE ... CASCADE.")));
            }
            editor.notice(error!(SUCCESSFUL_COMPLETION, "truncate cascades to table \"{name}\""));
            tables.push(child.header.id);
        }
    }
    Ok(tables)
}
