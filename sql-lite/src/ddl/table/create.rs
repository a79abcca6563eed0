//! `CREATE TABLE`, `CREATE TABLE AS` and `SELECT INTO`.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_sql_exec::exec::Execution;
use flotilla_sql_exec::exec::write::RowInserter;
use flotilla_sql_functions::context::Progress;
use flotilla_sql_planner::bind::bind_statement;
use flotilla_sql_planner::optimize::optimize;
use flotilla_sql_planner::plan::{OutputColumn, Statement};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{ColumnId, DeclaredType, Header, Oid, Table, TableAnnotations, TableLocality};
use pg_query::NodeEnum;
use pg_query::protobuf::{CreateStmt, CreateTableAsStmt, IntoClause, Node, ObjectType, RangeVar, SelectStmt};

use super::like::Like;
use super::parameters::{self, Owner};
use super::{column, constraint, index, locality};
use crate::ddl::editor::Editor;
use crate::ddl::jobs::placement::place_new_storage;
use crate::ddl::temporary;
use crate::ddl::tree::{self, required};

/// Number of rows that are taken from a query at a time.
const BATCH_ROWS: usize = 1024;

pub(in crate::ddl) async fn create(editor: &mut Editor<'_>, statement: &CreateStmt) -> Result<()> {
    tree::reject(&[
        (statement.partspec.is_some() || statement.partbound.is_some(), "table partitioning"),
        (!statement.inh_relations.is_empty(), "table inheritance"),
        (statement.of_typename.is_some(), "a typed table"),
    ])?;
    check_storage(&statement.tablespacename, &statement.access_method)?;
    let annotations = annotations(required(&statement.relation)?, &statement.options)?;
    let Some(header) = editor.new_relation(required(&statement.relation)?, statement.if_not_exists).await? else {
        return Ok(());
    };
    temporary::set_on_commit(editor, header.id, statement.oncommit())?;
    let mut likes = Vec::new();
    for element in &statement.table_elts {
        if let Some(NodeEnum::TableLikeClause(clause)) = &element.node {
            likes.push(Like::resolve(editor, clause).await?);
        }
    }
    let id = begin_table(editor, header, annotations).await?;
    let (mut definitions, mut constraints) = (Vec::new(), Vec::new());
    let mut undeclared = likes.iter_mut();
    for element in &statement.table_elts {
        match required(&element.node)? {
            NodeEnum::ColumnDef(definition) => {
                constraints.extend(constraint::of_column(definition)?);
                definitions.push((column::declare(editor, id, definition)?, definition));
            }
            NodeEnum::Constraint(constraint) => constraints.push((**constraint).clone()),
            _ => undeclared.next().ok_or_else(tree::malformed)?.declare_columns(editor, id)?,
        }
    }
    // A generated column may refer to later columns, so all must have been declared.
    for (column, definition) in definitions {
        column::define(editor, id, column, definition).await?;
    }
    for like in &likes {
        Box::pin(like.define(editor, id)).await?;
    }
    constraint::add_all(editor, id, constraints).await?;
    locality::apply(editor, id, &[(&statement.options[..], false)]).await
}

fn check_storage(tablespace: &str, method: &str) -> Result<()> {
    tree::reject(&[
        (!["", "pg_default"].contains(&tablespace), "a tablespace"),
        (!["", "heap"].contains(&method), "a table access method"),
    ])
}

fn annotations(name: &RangeVar, options: &[Node]) -> Result<TableAnnotations> {
    let parameters = parameters::define(Owner::Table, options)?;
    Ok(TableAnnotations { is_unlogged: name.relpersistence == "u", parameters, ..TableAnnotations::default() })
}

/// Creates a table that has only the hidden key column.
async fn begin_table(editor: &mut Editor<'_>, header: Header, annotations: TableAnnotations) -> Result<Oid> {
    let id = header.id;
    let indexes = vec![index::row_id_index(editor.allocate_oid_in(id).await?, editor.allocate_storage(id).await?)];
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
        disabled_keys: BTreeSet::new(),
        row_id_offset,
        loaded_over,
        loaded_after: None,
        history: flotilla_sql_types::schema::RowHistory::default(),
        annotations,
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
    let env = editor.env().with(|env| env.snapshot = editor.context.catalog.for_planning());
    let mut statement = optimize(bind_statement(query, None, &env)?, &env)?;
    let bytes = statement.size_bytes();
    statement.memory.resize_exactly(bytes)?;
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
    check_storage(&into.table_space_name, &into.access_method)?;
    let annotations = annotations(required(&into.rel)?, &into.options)?;
    let (query, columns) = bind_query(editor, query)?;
    let names = tree::strings(&into.col_names);
    if names.len() > columns.len() {
        return Err(error!(SYNTAX_ERROR, "too many column names were specified"));
    }
    let name = required(&into.rel)?;
    if !into.skip_data && editor.snapshot().lookup(editor.creation_schema(name)?, &name.relname).is_none() {
        // The statement can be planned again only until it changes a descriptor.
        editor.context.authorize(&query).await?;
    }
    let Some(header) = editor.new_relation(name, if_not_exists).await? else { return Ok(TAG_WITHOUT_DATA.to_owned()) };
    temporary::set_on_commit(editor, header.id, into.on_commit())?;
    let id = begin_table(editor, header, annotations).await?;
    for (number, output) in columns.iter().enumerate() {
        let position = column::append(
            editor,
            id,
            names.get(number).copied().unwrap_or(&output.name),
            DeclaredType { ty: output.ty, domain: output.domain },
        )?;
        if let Some(collation) = output.collation.clone() {
            editor.edit_table(id, |table| table.columns[position].annotations.collation = Some(collation))?;
        }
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
