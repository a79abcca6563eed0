//! `CREATE TABLE`, `CREATE TABLE AS` and `SELECT INTO`.

use std::sync::Arc;

use pg_query::NodeEnum;
use pg_query::protobuf::{CreateStmt, CreateTableAsStmt, IntoClause, ObjectType, OnCommitAction, SelectStmt};

use super::{column, constraint, index, locality};
use crate::bind::bind_statement;
use crate::context::Progress;
use crate::ddl::editor::Editor;
use crate::ddl::jobs::placement::place_new_storage;
use crate::ddl::tree::{self, required};
use crate::error::{Result, SqlError, error};
use crate::exec::Execution;
use crate::exec::write::RowInserter;
use crate::optimize::optimize;
use crate::plan::{OutputColumn, Statement};
use crate::schema::{ColumnId, Header, Oid, Table, TableLocality};

/// Number of rows that are taken from a query at a time.
const BATCH_ROWS: usize = 1024;

pub(in crate::ddl) async fn create(editor: &mut Editor<'_>, statement: &CreateStmt) -> Result<()> {
    tree::reject(&[
        (statement.partspec.is_some() || statement.partbound.is_some(), "table partitioning"),
        (!statement.inh_relations.is_empty(), "table inheritance"),
        (statement.of_typename.is_some(), "a typed table"),
    ])?;
    check_storage(statement.oncommit(), &statement.tablespacename, &statement.access_method)?;
    locality::check_parameters(&statement.options)?;
    let Some(header) = editor.new_relation(required(&statement.relation)?, statement.if_not_exists).await? else {
        return Ok(());
    };
    let id = begin_table(editor, header).await?;
    let (mut definitions, mut constraints) = (Vec::new(), Vec::new());
    for element in &statement.table_elts {
        match required(&element.node)? {
            NodeEnum::ColumnDef(definition) => {
                constraints.extend(constraint::of_column(definition)?);
                definitions.push((column::declare(editor, id, definition)?, definition));
            }
            NodeEnum::Constraint(constraint) => constraints.push((**constraint).clone()),
            _ => return Err(SqlError::unsupported("CREATE TABLE with LIKE")),
        }
    }
    // A generated column may refer to later columns, so all must have been declared.
    for (column, definition) in definitions {
        column::define(editor, id, column, definition).await?;
    }
    constraint::add_all(editor, id, constraints).await?;
    locality::apply(editor, id, &[(&statement.options[..], false)]).await
}

fn check_storage(on_commit: OnCommitAction, tablespace: &str, method: &str) -> Result<()> {
    if !matches!(on_commit, OnCommitAction::Undefined | OnCommitAction::OncommitNoop) {
        return Err(SqlError::unsupported("ON COMMIT"));
    }
    tree::reject(&[
        (!["", "pg_default"].contains(&tablespace), "a tablespace"),
        (!["", "heap"].contains(&method), "a table access method"),
    ])
}

/// Creates a table that has only the hidden key column.
async fn begin_table(editor: &mut Editor<'_>, header: Header) -> Result<Oid> {
    let id = header.id;
    let indexes = vec![index::row_id_index(editor.allocate_oid().await?, editor.allocate_storage(id).await?)];
    let (columns, next_column_id) = (vec![column::row_id_column()], ColumnId(1));
    let (checks, foreign_keys) = (Vec::new(), Vec::new());
    let (row_id_offset, loaded_over) = (0, None);
    let table = Table {
        header,
        locality: TableLocality::default(),
        homing: None,
        columns,
        next_column_id,
        indexes,
        checks,
        foreign_keys,
        row_id_offset,
        loaded_over,
    };
    editor.put_table(table);
    editor.new_table = Some(id);
    Ok(id)
}

pub(in crate::ddl) async fn create_as(editor: &mut Editor<'_>, statement: &CreateTableAsStmt) -> Result<String> {
    let query = tree::child(&statement.query)?;
    tree::reject(&[
        (statement.objtype() == ObjectType::ObjectMatview, "a materialized view"),
        (!matches!(query, NodeEnum::SelectStmt(_)), "CREATE TABLE AS EXECUTE"),
    ])?;
    create_from_query(editor, required(&statement.into)?, query, statement.if_not_exists).await
}

pub(in crate::ddl) async fn select_into(editor: &mut Editor<'_>, statement: &SelectStmt) -> Result<String> {
    let query = NodeEnum::SelectStmt(Box::new(SelectStmt { into_clause: None, ..statement.clone() }));
    create_from_query(editor, required(&statement.into_clause)?, &query, false).await
}

/// Plans a query without parameters, and returns it with its result columns.
pub(in crate::ddl) fn bind_query(editor: &Editor<'_>, query: &NodeEnum) -> Result<(Arc<Statement>, Vec<OutputColumn>)> {
    let statement = optimize(bind_statement(query, None, editor.env())?, editor.env())?;
    let columns = required(&statement.output)?.clone();
    Ok((Arc::new(statement), columns))
}

async fn create_from_query(
    editor: &mut Editor<'_>,
    into: &IntoClause,
    query: &NodeEnum,
    if_not_exists: bool,
) -> Result<String> {
    const TAG_WITHOUT_DATA: &str = "CREATE TABLE AS";
    check_storage(into.on_commit(), &into.table_space_name, &into.access_method)?;
    locality::check_parameters(&into.options)?;
    let (query, columns) = bind_query(editor, query)?;
    let names = tree::strings(&into.col_names);
    if names.len() > columns.len() {
        return Err(error!(SYNTAX_ERROR, "too many column names were specified"));
    }
    let Some(header) = editor.new_relation(required(&into.rel)?, if_not_exists).await? else {
        return Ok(TAG_WITHOUT_DATA.to_owned());
    };
    let id = begin_table(editor, header).await?;
    for (number, output) in columns.iter().enumerate() {
        column::append(editor, id, names.get(number).copied().unwrap_or(&output.name), output.ty)?;
    }
    locality::apply(editor, id, &[(&into.options[..], false)]).await?;
    if into.skip_data {
        return Ok(TAG_WITHOUT_DATA.to_owned());
    }

    Box::pin(place_new_storage(editor)).await?;
    let table = editor.table(id)?;
    editor.env().begin_progress(Progress::new("CREATE TABLE AS", id));
    let positions = table.visible_columns().map(|(position, _)| position).collect();
    let mut inserter = RowInserter::new(table, positions, editor.context.clone()).await?;
    let mut execution = Execution::start(query, Vec::new(), editor.context.clone()).await?;
    let mut count = 0;
    while let Some(rows) = execution.next_batch(BATCH_ROWS).await? {
        count += rows.len() as u64;
        for row in rows {
            inserter.add(row).await?;
        }
        editor.env().report_progress(&|progress| progress.rows_done = count);
    }
    Ok(format!("SELECT {}", inserter.finish().await?))
}
