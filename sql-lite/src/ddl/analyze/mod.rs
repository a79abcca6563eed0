//! `ANALYZE` and `VACUUM`, and the other ways in which a table gets statistics (docs/design/sql.md, "Statistics").
//!
//! A statement that begins an implicit transaction stores the statistics of each table at once. In a block, they may
//! describe uncommitted rows, so only that transaction sees them until it commits.

mod analysis;
mod automatic;
mod distribution;
mod inject;

use std::sync::Arc;

use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_planner::introspection::resolve_relation;
use flotilla_sql_types::error::{Notice, Result, Severity, error};
use flotilla_sql_types::schema::{ColumnId, Oid, Origin, Privilege, Relation, Table, TableStatistics};
use flotilla_sql_types::value::parse_bool;
use flotilla_types::WorkClass;
use pg_query::protobuf::{VacuumRelation, VacuumStmt};

use self::analysis::{Analysis, Source};
pub(crate) use self::automatic::analyze_automatically;
pub(super) use self::inject::inject;
use super::TxnPosition;
use super::editor::Editor;
use super::table::position;
use super::tree::{self, nodes, required};

/// The options of `VACUUM` that only concern PostgreSQL's storage.
const VACUUM_OPTIONS: [&str; 7] =
    ["FULL", "FREEZE", "DISABLE_PAGE_SKIPPING", "INDEX_CLEANUP", "PROCESS_TOAST", "TRUNCATE", "PARALLEL"];

/// Runs `ANALYZE` or `VACUUM`, and returns the tag. Old versions are removed in the background, so `VACUUM` itself only
/// checks its arguments.
pub(super) async fn execute(editor: &mut Editor<'_>, statement: &VacuumStmt) -> Result<String> {
    let tag = if statement.is_vacuumcmd { "VACUUM" } else { "ANALYZE" };
    let analyzes = analyzes(statement, tag)?;
    let targets = nodes!(statement.rels, VacuumRelation)?;
    if !analyzes && targets.iter().any(|target| !target.va_cols.is_empty()) {
        return Err(error!(FEATURE_NOT_SUPPORTED, "ANALYZE option must be specified when a column list is provided"));
    }
    if statement.is_vacuumcmd {
        editor.require_own_transaction(tag)?;
    }
    for (id, names) in relations(editor, &targets)? {
        let Some(table) = permitted_table(editor, id, &tag.to_ascii_lowercase()) else { continue };
        let columns = listed_columns(&table, &names)?;
        if analyzes {
            let may_read = editor.env().has_privilege(&editor.env().user, &table.header, Privilege::Select);
            editor.env().begin_progress(flotilla_sql_functions::context::Progress::new("ANALYZE", id));
            let result = Box::pin(analyze(editor, &table, &columns)).await;
            result.map_err(|error| if may_read || error.is_retryable() { error } else { error.without_values() })?;
        }
    }
    Ok(tag.to_owned())
}

/// Checks the options, and returns whether the statement collects statistics.
fn analyzes(statement: &VacuumStmt, tag: &str) -> Result<bool> {
    let mut analyzes = !statement.is_vacuumcmd;
    for option in nodes!(statement.options, DefElem)? {
        match option.defname.as_str() {
            "verbose" | "skip_locked" => {}
            "analyze" if statement.is_vacuumcmd => {
                let value = if option.arg.is_some() { parse_bool(&tree::option_text(option)?) } else { Some(true) };
                analyzes = value.ok_or_else(|| error!(SYNTAX_ERROR, "analyze requires a Boolean value"))?;
            }
            name if statement.is_vacuumcmd && VACUUM_OPTIONS.iter().any(|it| it.eq_ignore_ascii_case(name)) => {}
            name => return Err(error!(SYNTAX_ERROR, "unrecognized {tag} option \"{name}\"").at(option.location)),
        }
    }
    Ok(analyzes)
}

/// Returns the named relations with their lists of columns, or else all tables of the database.
fn relations<'a>(editor: &Editor<'_>, targets: &[&'a VacuumRelation]) -> Result<Vec<(Oid, Vec<&'a str>)>> {
    let (env, mut relations) = (editor.env(), Vec::new());
    if targets.is_empty() {
        let all = env.snapshot.children(env.database).flat_map(|schema| env.snapshot.children(schema));
        relations.extend(all.filter(|id| env.snapshot.table(*id).is_some()).map(|id| (id, Vec::new())));
    }
    for &target in targets {
        relations.push((resolve_relation(required(&target.relation)?, env)?, tree::strings(&target.va_cols)));
    }
    Ok(relations)
}

/// Returns a table that the user may analyze. As in PostgreSQL, anything else is skipped with a warning.
fn permitted_table(editor: &mut Editor<'_>, id: Oid, verb: &str) -> Option<Arc<Table>> {
    let env = editor.env();
    // Virtual tables have no descriptor.
    let relation = env.snapshot.relation(id)?;
    let owns_database = env.snapshot.get(env.database).is_some_and(|database| env.owns(&env.user, database.header()));
    let reason = match relation {
        _ if !owns_database && !env.owns(&env.user, relation.header()) => {
            format!("only table or database owner can {verb} it")
        }
        Relation::Table(table) => return Some(Arc::clone(table)),
        _ => format!("cannot {verb} non-tables or special system tables"),
    };
    let content = error!(WARNING, "skipping \"{}\" --- {reason}", relation.name());
    editor.result.notices.push(Notice { severity: Severity::Warning, content });
    None
}

fn listed_columns(table: &Table, names: &[&str]) -> Result<Vec<ColumnId>> {
    let mut columns = Vec::new();
    for name in names {
        let (id, relation) = (table.columns[position(table, name)?].id, &table.header.name);
        if columns.contains(&id) {
            let message = format!("column \"{name}\" of relation \"{relation}\" appears more than once");
            return Err(error!(DUPLICATE_COLUMN, "{message}"));
        }
        columns.push(id);
    }
    Ok(columns)
}

/// Analyzes a table. If any `columns` are listed, the other columns keep their statistics.
async fn analyze(editor: &Editor<'_>, table: &Arc<Table>, columns: &[ColumnId]) -> Result<()> {
    let (id, catalog) = (table.header.id, &editor.context.catalog);
    catalog.use_relation(id, false).await?;
    let source = if id.is_temporary() || catalog.has_written(id) {
        Source::Transaction(editor.txn().clone())
    } else {
        Source::Committed(editor.txn().router().clone(), WorkClass::Foreground)
    };
    let changed_rows = catalog.catalog().statistics().changed_rows();
    let mut analysis = Analysis::new(table, source, catalog.catalog().memory(), editor.env())?;
    loop {
        changed_rows.postpone(id);
        if !analysis.step().await? {
            break;
        }
    }
    let mut statistics = analysis.finish(Origin::Manual).await;
    if !columns.is_empty() {
        statistics.columns.retain(|(id, _)| columns.contains(id));
        let old = editor.env().statistics.of(table).into_iter().flat_map(|old| &old.columns);
        statistics.columns.extend(old.filter(|(id, _)| !columns.contains(id)).cloned());
        statistics.columns.sort_by_key(|(id, _)| *id);
    }
    changed_rows.postpone(id);
    store(editor, id, statistics).await
}

async fn store(editor: &Editor<'_>, table: Oid, statistics: TableStatistics) -> Result<()> {
    let (catalog, txn) = (&editor.context.catalog, editor.txn());
    if editor.position == TxnPosition::InBlock || table.is_temporary() {
        return catalog.set_statistics(table, statistics, &editor.env().memory);
    }
    let node = catalog.catalog().statistics();
    Box::pin(node.publish(txn.router(), table, &statistics, None, txn.deadline())).await
}

/// Gives the tables that `ALTER TABLE` has rewritten the statistics of their old columns. `context` is from before the
/// statement. An automatic run follows, because the indexes have none.
pub(super) fn keep_after_rewrite(editor: &Editor<'_>, context: &ExecContext) -> Result<()> {
    for new in editor.edited.iter().filter_map(|id| editor.snapshot().table(*id)) {
        let (id, storage) = (new.header.id, new.primary_index().storage);
        let known = context.env.snapshot.table(id).and_then(|old| context.env.statistics.of(old));
        if let Some(known) = known.filter(|known| known.storage != storage) {
            let (origin, indexes) = (Origin::Rewrite, Vec::new());
            let statistics = TableStatistics { storage, origin, indexes, ..TableStatistics::clone(known) };
            context.catalog.set_statistics(id, statistics, &context.env.memory)?;
        }
    }
    Ok(())
}
