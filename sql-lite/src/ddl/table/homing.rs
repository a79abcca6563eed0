//! The region column of a table that is homed by row.

use flotilla_sql_exec::catalog::LockMode;
use flotilla_sql_types::codec::region_span;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{ColumnId, Oid, RowHoming, Table, quote_identifier};
use flotilla_sql_types::value::{BaseType, Type};
use flotilla_types::Wait;

use super::{column, rewrite};
use crate::ddl::editor::Editor;

/// Homes the rows of table `id` by the column `name` in `regions`, or with `None` makes it an ordinary table. The
/// column becomes `NOT NULL`, as that of a primary key does. Rewrites the table, unless it is homed by that column
/// already or this statement is creating it, which must not have inserted rows yet.
pub(in crate::ddl) async fn set(
    editor: &mut Editor<'_>,
    id: Oid,
    name: Option<&str>,
    regions: Vec<String>,
) -> Result<()> {
    let old = editor.table(id)?;
    let mut new = Table { homing: None, ..Table::clone(&old) };
    if let Some(name) = name {
        let column = &mut new.columns[column::position(&old, name)?];
        check_type(name, column.ty)?;
        column.not_null = true;
        new.homing = Some(RowHoming { column: column.id, regions });
    }
    if new.region_column() != old.region_column() {
        return rewrite::rewrite(editor, &old, new, &[]).await;
    }
    if new != *old {
        editor.put_table(new);
    }
    Ok(())
}

/// Fails unless the region column `name` can have the type `ty`.
pub(super) fn check_type(name: &str, ty: Type) -> Result<()> {
    if !ty.is_array && matches!(ty.base, BaseType::Text | BaseType::Varchar) {
        return Ok(());
    }
    Err(error!(DATATYPE_MISMATCH, "region column \"{name}\" must be of type text or character varying, not {ty}"))
}

/// Fails if the column `id` is the region column of `table`. `change` is what the statement would do to the column.
pub(in crate::ddl) fn check_is_not_region_column(table: &Table, id: ColumnId, change: &str) -> Result<()> {
    if table.region_column() != Some(id) {
        return Ok(());
    }
    let (column, name) = (&table.column(id)?.name, &table.header.name);
    Err(error!(INVALID_TABLE_DEFINITION, "cannot {change} column \"{column}\", which homes the rows of \"{name}\"")
        .with_hint(format!("Run ALTER TABLE {} RESET (region_column) first.", quote_identifier(name))))
}

/// Fails if `table` has rows in `region`. Locks the table against writers until the transaction ends.
pub(in crate::ddl) async fn check_region_is_empty(editor: &Editor<'_>, table: &Table, region: &str) -> Result<()> {
    editor.context.catalog.lock_for_scan(table.header.id, LockMode::ShareRowExclusive).await?;
    let mut span = region_span(table.header.id, table.primary_index().storage, region);
    loop {
        let chunk = editor.txn().scan(span.clone(), false, 1, Wait::Block).await?;
        if !chunk.rows.is_empty() {
            let name = editor.snapshot().qualified_name(table.header.id);
            let message = format!("cannot drop region \"{region}\", because table {name} has rows in it");
            return Err(error!(DEPENDENT_OBJECTS_STILL_EXIST, "{message}")
                .with_hint("Delete those rows, or move them by updating the table's region column."));
        }
        let Some(resume) = chunk.resume else { return Ok(()) };
        span.start = resume;
    }
}
