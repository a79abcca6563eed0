//! The steps of a schema change that read all rows: validation, index builds and table rewrites.
//!
//! Each step first locks the table against writers until the transaction ends, so that it sees every row that exists at
//! the commit. The exception is [`validate_constraint`]. Online index builds are in `ddl::jobs::index_build`.
//!
//! The *storage* of an index is the key span under its storage id, which is like PostgreSQL's `relfilenode`. New
//! storage is filled by [`BulkLoader`] outside the transaction, and becomes visible when the descriptor commits.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_exec::catalog::LockMode;
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_exec::exec::write::{BulkLoader, ParentCheck, check_region};
use flotilla_sql_functions::context::{Environment, Progress};
use flotilla_sql_planner::bind::bind_table;
use flotilla_sql_planner::plan::{BoundTable, Expr};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{
    Column, ColumnDefault, ColumnId, ForeignKey, Fragment, Index, IndexState, Oid, Table,
};
use flotilla_sql_types::value::{Datum, Type, to_text};
use flotilla_types::ClusterVersion;

use crate::ddl::editor::Editor;
use crate::ddl::jobs::index_build::as_build_error;
use crate::ddl::jobs::placement::place_new_storage;
use crate::ddl::scan::{RowBuffer, Scan};

/// Maximum number of row ids that a rewrite allocates at once.
const ROW_IDS_MAX: u64 = 16_384;

/// Locks a table for a scan. Returns false if this statement is creating the table, which then has no rows.
async fn lock_for_scan(editor: &Editor<'_>, table: &Table, mode: LockMode) -> Result<bool> {
    if editor.new_table == Some(table.header.id) {
        return Ok(false);
    }
    editor.context.catalog.lock_for_scan(table.header.id, mode).await.map(|()| true)
}

/// Starts a scan for `ALTER TABLE` that decodes the columns that `is_needed` selects.
fn scan_columns<'a>(editor: &'a Editor<'_>, table: &Table, is_needed: &dyn Fn(&Column) -> bool) -> Result<Scan<'a>> {
    let progress = Progress::new("ALTER TABLE", table.header.id);
    Ok(Scan::new(editor.txn(), table, RowBuffer::new(table, is_needed, editor.env())?, progress, editor.env()))
}

/// Checks all rows against the `NOT NULL` and `CHECK` constraints, except those marked `NOT VALID`.
pub(super) async fn validate_rows(editor: &Editor<'_>, table: &Arc<Table>) -> Result<()> {
    if !lock_for_scan(editor, table, LockMode::ShareRowExclusive).await? {
        return Ok(());
    }
    check_rows(editor, table).await
}

/// Checks the values of `columns` against the domains that those have.
pub(super) async fn validate_domains(
    editor: &Editor<'_>,
    table: &Arc<Table>,
    columns: &BTreeSet<ColumnId>,
) -> Result<()> {
    let mut domains = bind_table(table, editor.env())?.domains;
    domains.retain(|(position, _)| columns.contains(&table.columns[*position].id));
    let check = |row: &[Datum]| domains.iter().try_for_each(|(at, domain)| domain.check(&row[*at], editor.env()));
    validate_columns(editor, table, columns, &check).await
}

/// Locks a table against writers, and calls `check` for each row, in which only `columns` are decoded.
pub(in crate::ddl) async fn validate_columns(
    editor: &Editor<'_>,
    table: &Table,
    columns: &BTreeSet<ColumnId>,
    check: &(dyn Fn(&[Datum]) -> Result<()> + Sync),
) -> Result<()> {
    if lock_for_scan(editor, table, LockMode::ShareRowExclusive).await? {
        let mut scan = scan_columns(editor, table, &|column| columns.contains(&column.id))?;
        while let Some((_, row)) = scan.next().await? {
            check(row)?;
        }
    }
    Ok(())
}

/// Checks the rows against the check or foreign key `id`.
///
/// If `is_enforced`, all writers already enforce the constraint, so one snapshot is enough and they can go on. The
/// transaction must then be READ COMMITTED, because the other levels would refresh the scan at the commit.
pub(super) async fn validate_constraint(
    editor: &Editor<'_>,
    table: &Arc<Table>,
    id: Oid,
    is_enforced: bool,
) -> Result<()> {
    match table.foreign_keys.iter().find(|key| key.id == id) {
        Some(key) if is_enforced => check_parents(editor, table, key).await,
        Some(key) => validate_foreign_key(editor, table, key).await,
        None if is_enforced => check_rows(editor, table).await,
        None => validate_rows(editor, table).await,
    }
}

async fn check_rows(editor: &Editor<'_>, table: &Arc<Table>) -> Result<()> {
    let target = bind_table(table, editor.env())?;
    let checked: Vec<ColumnId> = table.checks.iter().flat_map(|check| check.expr.columns()).collect();
    let reads_all = table.checks.iter().any(|check| check.expr.0.contains(&Fragment::Row));
    let mut scan = scan_columns(editor, table, &|column| reads_all || column.not_null || checked.contains(&column.id))?;
    while let Some((_, row)) = scan.next().await? {
        validate_row(&target, row, &editor.context)?;
    }
    Ok(())
}

fn validate_row(target: &BoundTable, row: &[Datum], context: &ExecContext) -> Result<()> {
    let table = &target.table.header.name;
    for (column, value) in target.table.columns.iter().zip(row) {
        if column.not_null && value.is_null() {
            let name = &column.name;
            return Err(error!(NOT_NULL_VIOLATION, "column \"{name}\" of relation \"{table}\" contains null values")
                .with(|fields| (fields.table, fields.column) = (Some(table.clone()), Some(name.clone()))));
        }
    }
    check_region(&target.table, row, &context.env)?;
    for (check, expr) in target.table.checks.iter().zip(&target.checks) {
        if check.validated && matches!(expr.evaluate_on_row(row, &context.env)?, Datum::Bool(false)) {
            let name = &check.name;
            let message = format!("check constraint \"{name}\" of relation \"{table}\" is violated by some row");
            return Err(error!(CHECK_VIOLATION, "{message}")
                .with(|fields| (fields.table, fields.constraint) = (Some(table.clone()), Some(name.clone()))));
        }
    }
    Ok(())
}

pub(super) async fn validate_foreign_key(editor: &Editor<'_>, table: &Arc<Table>, key: &ForeignKey) -> Result<()> {
    if !lock_for_scan(editor, table, LockMode::ShareRowExclusive).await? {
        return Ok(());
    }
    // Other transactions may not enforce the foreign key until we commit, and could delete a referenced row.
    editor.context.catalog.lock_for_scan(key.referenced_table, LockMode::ShareRowExclusive).await?;
    check_parents(editor, table, key).await
}

async fn check_parents(editor: &Editor<'_>, table: &Arc<Table>, key: &ForeignKey) -> Result<()> {
    scan_for_parents(editor, table, key, Progress::new("ALTER TABLE", table.header.id)).await?.finish().await
}

/// Returns a check of the foreign key `key`, to which all rows have been added.
pub(super) async fn scan_for_parents<'a>(
    editor: &'a Editor<'_>,
    table: &Arc<Table>,
    key: &ForeignKey,
    progress: Progress,
) -> Result<ParentCheck<'a>> {
    // A wait for the parent's lock moves the snapshot, which is harmless only before the first row.
    editor.context.catalog.use_relation(key.referenced_table, false).await?;
    let mut check = ParentCheck::new(table, key, &editor.context)?;
    let buffer = RowBuffer::new(table, &|column| key.columns.contains(&column.id), editor.env())?;
    let mut scan = Scan::new(editor.txn(), table, buffer, progress, editor.env());
    while let Some((_, row)) = scan.next().await? {
        check.add(row).await?;
    }
    Ok(check)
}

/// Adds a secondary index to table `id` and backfills it. `index` must have a newly allocated storage id.
pub(super) async fn add_index(editor: &mut Editor<'_>, id: Oid, index: Index) -> Result<()> {
    let progress = Progress { index: index.id, ..Progress::new("CREATE INDEX", id) };
    let table = editor.edit_table(id, |table| table.indexes.push(index))?;
    if !lock_for_scan(editor, &table, LockMode::Share).await? {
        return Ok(());
    }
    Box::pin(place_new_storage(editor)).await?;
    let (position, context) = (table.indexes.len() - 1, &editor.context);
    let buffer = RowBuffer::for_index(&table, &table.indexes[position], &context.env)?;
    let mut scan = Scan::new(context.txn(), &table, buffer, progress, &context.env);
    let mut loader = BulkLoader::new(Arc::new(bind_table(&table, &context.env)?), vec![position], context.clone());
    while let Some((_, row)) = scan.next().await? {
        loader.add(row).await.map_err(as_build_error)?;
    }
    drop(scan);
    loader.finish().await.map_err(as_build_error)
}

/// Gives every index of `table` new, empty storage, and records the descriptor as an uncommitted change.
pub(in crate::ddl) async fn replace_storage(editor: &mut Editor<'_>, mut table: Table) -> Result<Arc<Table>> {
    for index in &mut table.indexes {
        index.storage = editor.allocate_storage(table.header.id).await?;
        // An index that was being built online needs no more backfill, because the table is now empty.
        index.state = IndexState::Public;
    }
    // `missing_value` applies to rows written before the column was added. The new storage has no such rows.
    table.columns.iter_mut().for_each(|column| column.missing_value = None);
    Ok(editor.put_table(table))
}

/// Returns whether `Table::history` is kept for `table`.
pub(super) fn records_history(editor: &Editor<'_>, table: &Table) -> bool {
    !table.header.id.is_temporary() && editor.txn().router().cluster_version() >= ClusterVersion::V0_2
}

/// Replaces the descriptor `old` by `new`, and copies the rows to new storage. Added columns get their defaults. For
/// `ALTER COLUMN TYPE`, `conversions` gives each column and the expression that computes it from the old row.
pub(super) async fn rewrite(
    editor: &mut Editor<'_>,
    old: &Table,
    new: Table,
    conversions: &[(ColumnId, Expr)],
) -> Result<()> {
    if !lock_for_scan(editor, old, LockMode::ShareRowExclusive).await? {
        editor.put_table(new);
        return Ok(());
    }
    let new = replace_storage(editor, new).await?;
    Box::pin(place_new_storage(editor)).await?;
    let (target, context) = (Arc::new(bind_table(&new, editor.env())?), &editor.context);
    let (sources, mut scan) = (sources(old, &target, conversions), scan_columns(editor, old, &|_| true)?);
    let needs_row_ids = old.has_primary_key() && !new.has_primary_key();
    let (mut row_ids, mut block_size) = (0..0_i64, 1);
    // A stream does not send generated columns.
    let is_generated = |id| old.column(id).is_ok_and(|it| matches!(it.default, Some(ColumnDefault::Generated(_))));
    let compared = conversions.iter().filter(|(id, _)| records_history(editor, old) && !is_generated(*id));
    let compared = compared.map(|(id, _)| Ok([old.position(*id)?, new.position(*id)?])).collect::<Result<Vec<_>>>()?;
    let mut alters_values = false;
    let mut loader = BulkLoader::new(Arc::clone(&target), (0..new.indexes.len()).collect(), context.clone());
    while let Some((_, old_row)) = scan.next().await? {
        let mut row = convert(&sources, old_row, context).await?;
        for &[from, to] in &compared {
            let values = [(&old_row[from], old.columns[from].ty), (&row[to], new.columns[to].ty)];
            alters_values = alters_values || !is_same_value(values, &context.env)?;
        }
        if needs_row_ids && row_ids.is_empty() {
            block_size = ROW_IDS_MAX.min(block_size * 8);
            let block = context.catalog.catalog().allocate_row_ids(block_size, context.txn().deadline()).await?;
            row_ids = block.use_in(&context.catalog).await?;
        }
        if let Some(allocated) = row_ids.next() {
            // `drop_primary_key` has inserted the hidden row id as the first column.
            row[0] = new.row_id(allocated).into();
        }
        // The other generated values stay, as foreign keys may refer to them.
        for (position, expr) in target.generated.iter().filter(|(at, _)| matches!(sources[*at], Source::Compute(_))) {
            row[*position] = target.compute(expr, &row, &context.env)?;
        }
        for (position, domain) in &target.domains {
            if matches!(sources[*position], Source::Compute(_)) {
                domain.check(&row[*position], &context.env)?;
            }
        }
        validate_row(&target, &row, context)?;
        loader.add(&row).await.map_err(as_build_error)?;
    }
    drop(scan);
    loader.finish().await.map_err(as_build_error)?;
    if alters_values {
        editor.edit_table(new.header.id, |table| table.history.conversions += 1)?;
    }
    Ok(())
}

/// Returns whether a conversion has kept a value, as far as its text tells.
fn is_same_value([(old, from), (new, to)]: [(&Datum, Type); 2], env: &Environment) -> Result<bool> {
    match (old, new) {
        (Datum::Null, _) | (_, Datum::Null) | (Datum::Int(_), Datum::Int(_)) => Ok(old == new),
        _ => Ok(to_text(old, from, env)? == to_text(new, to, env)?),
    }
}

/// Where the value of a column of a rewritten row comes from.
enum Source<'a> {
    /// A position in the old row.
    Copy(usize),
    /// An expression on the old row.
    Compute(&'a Expr),
}

fn sources<'a>(old: &Table, target: &'a BoundTable, conversions: &'a [(ColumnId, Expr)]) -> Vec<Source<'a>> {
    let columns = target.table.columns.iter().zip(&target.defaults);
    let sources = columns.map(|(column, default)| match conversions.iter().find(|(id, _)| *id == column.id) {
        Some((_, expr)) => Source::Compute(expr),
        None => old.position(column.id).map_or(Source::Compute(default), Source::Copy),
    });
    sources.collect()
}

async fn convert(sources: &[Source<'_>], old: &[Datum], context: &ExecContext) -> Result<Vec<Datum>> {
    let mut row = Vec::with_capacity(sources.len());
    for source in sources {
        row.push(match source {
            Source::Copy(position) => old[*position].clone(),
            Source::Compute(expr) => context.evaluate_on_row(expr, old).await?,
        });
    }
    Ok(row)
}
