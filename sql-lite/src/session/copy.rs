//! `COPY FROM STDIN` and `COPY TO STDOUT`. The formats are in `exec::copy`.

use std::sync::Arc;

use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_exec::exec::copy::{CopyDecoder, CopyEncoder, CopyOptions};
use flotilla_sql_exec::exec::write::{RowInserter, TableUse, write_staged_loads};
use flotilla_sql_functions::context::{Environment, Progress, StatementClass};
use flotilla_sql_functions::parse::parse_one;
use flotilla_sql_planner::introspection::{self, VirtualTable};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{ColumnDefault, Descriptor, Oid, Privilege, Relation, Table, quote_identifier};
use pg_query::protobuf::{CopyStmt, RangeVar};

use super::command::{Executor, Outcome};
use super::query::Invocation;
use super::rows::{Rows, column_count, output_columns};
use super::settings::constant_text;
use super::{Format, Output, query};

/// The number of rows that are decoded between two chances to cancel.
const ROWS_PER_YIELD: u64 = 1024;

pub(super) async fn run(executor: &mut Executor<'_, '_>, statement: &CopyStmt) -> Result<Outcome> {
    if statement.is_program || !statement.filename.is_empty() {
        return Err(SqlError::unsupported("COPY with a file or program on the server")
            .with_hint("Use STDIN or STDOUT, or psql's \\copy."));
    }
    if statement.where_clause.is_some() {
        return Err(SqlError::unsupported("COPY with a WHERE clause"));
    }
    let options = CopyOptions::parse(&statement.options)?;
    let names = statement.attlist.iter().map(constant_text).collect::<Result<Vec<_>>>()?;
    let context = match &statement.relation {
        Some(relation) if statement.is_from => begin_copy_in(executor, relation).await?,
        _ => executor.begin_statement().await?,
    };
    let count = match &statement.relation {
        Some(relation) if statement.is_from => copy_in(executor, relation, &names, options, context).await?,
        Some(relation) => {
            let select = parse_one(&select_text(relation, &names, &context.env)?)?;
            let id = introspection::resolve_relation(relation, &context.env)?;
            context.env.begin_progress(Progress::new("COPY TO", id));
            let statement =
                query::plan(&select, &context.env).map(Arc::new).map_err(|error| error.with(|e| e.offset = None))?;
            let columns = output_columns(&statement).unwrap_or_default();
            copy_out(executor, Invocation { statement, columns, parameters: Vec::new() }, options, context).await?
        }
        None => {
            let invocation = executor.plan(&context)?;
            context.env.begin_progress(Progress::new("COPY TO", Oid::NONE));
            copy_out(executor, invocation, options, context).await?
        }
    };
    executor.request.usage.rows = count;
    Ok(Outcome::Done(format!("COPY {count}")))
}

/// Starts the statement. Loads of other tables stay staged, so that one transaction can fill several empty tables.
async fn begin_copy_in(executor: &mut Executor<'_, '_>, relation: &RangeVar) -> Result<ExecContext> {
    let context = executor.begin_beside_loads().await?;
    let id = introspection::resolve_relation(relation, &context.env)?;
    let keys = context.env.snapshot.table(id).map_or(&[][..], |table| &table.foreign_keys[..]);
    let use_of = |table: &Table| match table.header.id {
        other if other == id => TableUse::Change,
        other if keys.iter().any(|key| key.referenced_table == other) => TableUse::Parents,
        _ => TableUse::Nothing,
    };
    let has_changed = write_staged_loads(&context, &use_of).await?;
    if has_changed { executor.work_context() } else { Ok(context) }
}

fn format_of(options: &CopyOptions) -> Format {
    if options.is_binary() { Format::Binary } else { Format::Text }
}

/// Returns the table with this id. `direction` is "to" or "from".
fn expect_table<'a>(id: Oid, name: &str, direction: &str, env: &'a Environment) -> Result<&'a Arc<Table>> {
    let kind = match env.snapshot.relation(id) {
        Some(Relation::Table(table)) => return Ok(table),
        Some(Relation::View(_)) => "view",
        Some(Relation::Sequence(_)) => "sequence",
        Some(Relation::Index(..)) | None => "non-table relation",
    };
    Err(error!(WRONG_OBJECT_TYPE, "cannot copy {direction} {kind} \"{name}\""))
}

/// Returns the positions of the named columns, or of all that are not generated.
fn column_positions(table: &Table, names: &[String]) -> Result<Vec<usize>> {
    let is_generated = |position: usize| matches!(table.columns[position].default, Some(ColumnDefault::Generated(_)));
    if names.is_empty() {
        return Ok(table.visible_columns().map(|(position, _)| position).filter(|at| !is_generated(*at)).collect());
    }
    let (relation, mut positions) = (&table.header.name, Vec::new());
    for name in names {
        let Some(position) = table.position_by_name(name) else {
            return Err(error!(UNDEFINED_COLUMN, "column \"{name}\" of relation \"{relation}\" does not exist"));
        };
        if is_generated(position) {
            return Err(error!(INVALID_COLUMN_REFERENCE, "column \"{name}\" is a generated column")
                .with_detail("Generated columns cannot be used in COPY."));
        }
        if positions.contains(&position) {
            return Err(error!(DUPLICATE_COLUMN, "column \"{name}\" specified more than once"));
        }
        positions.push(position);
    }
    Ok(positions)
}

/// Returns the query that `COPY relation TO` stands for.
fn select_text(relation: &RangeVar, names: &[String], env: &Environment) -> Result<String> {
    let id = introspection::resolve_relation(relation, env)?;
    let columns: Vec<&str> = match VirtualTable::by_id(id) {
        Some(table) if names.is_empty() => table.columns.iter().map(|(name, _)| *name).collect(),
        Some(_) => names.iter().map(String::as_str).collect(),
        None => {
            let table = expect_table(id, &relation.relname, "from", env)?;
            column_positions(table, names)?.into_iter().map(|at| table.columns[at].name.as_str()).collect()
        }
    };
    let columns: Vec<_> = columns.into_iter().map(quote_identifier).collect();
    let parts = [&relation.schemaname, &relation.relname].into_iter().filter(|part| !part.is_empty());
    let name: Vec<_> = parts.map(|part| quote_identifier(part)).collect();
    Ok(format!("SELECT {} FROM {}", columns.join(", "), name.join(".")))
}

async fn copy_out(
    executor: &mut Executor<'_, '_>,
    invocation: Invocation,
    options: CopyOptions,
    context: ExecContext,
) -> Result<u64> {
    let Some(output) = &invocation.statement.output else {
        return Err(error!(FEATURE_NOT_SUPPORTED, "COPY query must have a RETURNING clause"));
    };
    let columns: Vec<_> = output.iter().map(|column| (column.name.clone(), column.ty)).collect();
    options.check_use(false, &columns)?;
    executor.before_plan(&invocation.statement, &context).await?;
    let start = Output::CopyOut(format_of(&options), column_count(columns.len())?);
    let is_binary = options.is_binary();
    let (encoder, env) = (CopyEncoder::new(options, columns), context.env.clone());
    let (mut rows, outbox) = (Rows::lazy(invocation, context).await?, &mut executor.request.outbox);
    // An error in the first batch is reported before the client enters copy mode.
    let mut next = rows.next_batch(u64::MAX).await?;
    outbox.push(start);
    let mut header = encoder.header()?;
    header.take_if(|_| !is_binary).into_iter().for_each(|line| outbox.push(Output::CopyData(line)));
    // Drivers expect the binary header in the same message as the first row, where PostgreSQL puts it.
    let mut prefix = header.unwrap_or_default();
    while let Some(batch) = next {
        let (count, mut bytes) = (rows.position(), 0);
        for index in 0..batch.len() {
            let data = encoder.row(&std::mem::take(&mut prefix), batch.row(index), &env)?;
            bytes += data.len() as u64;
            outbox.send(Output::CopyData(data)).await?;
        }
        env.report_progress(&|progress| (progress.rows_done, progress.bytes) = (count, progress.bytes + bytes));
        next = rows.next_batch(u64::MAX).await?;
    }
    if let Some(trailer) = encoder.trailer() {
        outbox.push(Output::CopyData([prefix, trailer].concat().into()));
    }
    outbox.push(Output::CopyDone);
    Ok(rows.position())
}

async fn copy_in(
    executor: &mut Executor<'_, '_>,
    relation: &RangeVar,
    names: &[String],
    options: CopyOptions,
    context: ExecContext,
) -> Result<u64> {
    let (env, name) = (&context.env, &relation.relname);
    let table = expect_table(introspection::resolve_relation(relation, env)?, name, "to", env)?;
    let positions = column_positions(table, names)?;
    let columns: Vec<_> = positions.iter().map(|at| (table.columns[*at].name.clone(), table.columns[*at].ty)).collect();
    options.check_use(true, &columns)?;
    let ids = positions.iter().map(|at| table.columns[*at].id).collect();
    env.check_column_privileges(&env.user, &Descriptor::Table(Arc::clone(table)), Privilege::Insert, &ids)?;
    executor.request.log.class = StatementClass::Write;
    match table.header.id.is_temporary() {
        true => executor.begin_writing_temporary(&context).await?,
        false => executor.begin_writing("COPY FROM", &context).await?,
    }
    let mut inserter = RowInserter::new(Arc::clone(table), positions, context.clone()).await?;
    env.begin_progress(Progress::new("COPY FROM", table.header.id));

    let outbox = &mut executor.request.outbox;
    outbox.push(Output::CopyIn(format_of(&options), column_count(columns.len())?));
    let mut decoder = CopyDecoder::new(options, columns);
    let (mut at_end, mut count, mut bytes, mut memory) = (false, 0_u64, 0, env.memory.reserve());
    while !at_end {
        match outbox.receive_copy_data().await? {
            Some(data) => {
                bytes += data.len() as u64;
                decoder.feed(&data).map_err(|error| in_line(error, name, decoder.line()))?;
            }
            None => at_end = true,
        }
        memory.resize(decoder.buffer_bytes())?;
        while let Some(row) = decoder.next_row(at_end, env).map_err(|error| in_line(error, name, decoder.line()))? {
            env.work.add_values(&row);
            // Rows are written in batches, so an error here may concern an earlier line.
            inserter.add(row).await?;
            count += 1;
            if count % ROWS_PER_YIELD == 0 {
                env.work.yield_after_batch().await;
            }
        }
        env.report_progress(&|progress| (progress.rows_done, progress.bytes) = (count, bytes));
    }
    inserter.finish().await
}

/// Says where in the input an error was found. The decoder may have named the column.
fn in_line(error: SqlError, table: &str, line: u64) -> SqlError {
    error.with(|fields| {
        let column = fields.context.take().map(|column| format!(", {column}")).unwrap_or_default();
        fields.context = Some(format!("COPY {table}, line {line}{column}"));
    })
}
