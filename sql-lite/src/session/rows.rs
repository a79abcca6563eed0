//! The result of a statement: its columns, its rows, and their encoding.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use flotilla_sql_exec::exec::{ExecContext, Execution, RowBatch};
use flotilla_sql_exec::spill::{RowReader, RowStore};
use flotilla_sql_exec::transaction::{TimeLimits, Transaction};
use flotilla_sql_functions::context::{ChargedBytes, Environment, MemoryBudget, Reservation, Settings};
use flotilla_sql_planner::plan::{Command, Statement};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{DomainUse, Oid};
use flotilla_sql_types::value::{
    ByteSink, Datum, Limited, Type, put_text, set_binary_element_type, string_bytes, write_binary,
};

use super::query::Invocation;
use super::request::Request;
use super::shared::Shared;
use super::{Column, Format, Output};

/// Maximum number of rows that are computed before they are encoded.
const BATCH_ROWS: usize = 256;
/// A batch of stored rows also ends when they have this size, in bytes.
const BATCH_BYTES: usize = 256 << 10;
/// The size up to which a batch is not charged, in bytes. A session has only one at a time.
const UNCHARGED_BATCH_BYTES: usize = 4 << 10;
/// Encoded rows share a buffer until it has this size, in bytes.
const BUFFER_BYTES: usize = 4 << 10;
/// The space that is allocated for a value that is not a long string, in bytes.
const USUAL_COLUMN_BYTES: usize = 16;
/// Maximum size of an encoded result row, in bytes.
const ROW_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, Clone)]
pub(super) struct ResultColumn {
    pub(super) name: String,
    pub(super) ty: Type,
    /// Set for an array of a domain. A domain itself is reported as its underlying type, as in PostgreSQL.
    array_of: Option<DomainUse>,
    /// The table and column number, if the column is a plain reference.
    source: Option<(Oid, u16)>,
}

pub(super) type Columns = Arc<[ResultColumn]>;

/// Returns the columns of a plan, or `None` if it returns no rows.
pub(super) fn output_columns(statement: &Statement) -> Option<Columns> {
    let columns = statement.output.as_ref()?.iter();
    Some(
        columns
            .map(|column| ResultColumn {
                name: column.name.clone(),
                ty: column.ty,
                array_of: column.domain.filter(|domain| domain.is_array),
                source: column.source,
            })
            .collect(),
    )
}

/// Returns the columns of a utility statement.
pub(super) fn named_columns<'a>(columns: impl IntoIterator<Item = (&'a str, Type)>) -> Columns {
    columns
        .into_iter()
        .map(|(name, ty)| ResultColumn { name: name.to_owned(), ty, array_of: None, source: None })
        .collect()
}

/// Looks up a list of formats that is empty for all text, or has one entry for all, or one for each.
pub(super) fn format_at(formats: &[Format], position: usize) -> Format {
    formats.get(position).or_else(|| formats.first()).copied().unwrap_or(Format::Text)
}

/// Returns the fields of a `RowDescription` message.
pub(super) fn describe(columns: &[ResultColumn], formats: &[Format]) -> Vec<Column> {
    fields(columns, formats).collect()
}

/// Like [`describe`], with names that may be borrowed.
pub(super) fn fields<'a, Name: From<&'a str>>(
    columns: &'a [ResultColumn],
    formats: &'a [Format],
) -> impl ExactSizeIterator<Item = Column<Name>> {
    let field = move |(position, column): (usize, &'a ResultColumn)| Column {
        name: Name::from(&column.name[..]),
        table_oid: column.source.map_or(0, |(table, _)| table.0),
        column_number: column.source.and_then(|(_, number)| i16::try_from(number).ok()).unwrap_or(0),
        type_oid: column.array_of.map_or(column.ty.oid(), DomainUse::oid),
        type_length: if column.ty.is_array { -1 } else { column.ty.base.info().length },
        type_modifier: if column.array_of.is_some() { -1 } else { column.ty.modifier },
        format: format_at(formats, position),
    };
    columns.iter().enumerate().map(field)
}

/// Returns the number of columns as the protocol sends it.
pub(super) fn column_count(count: usize) -> Result<i16> {
    i16::try_from(count).map_err(|_| error!(TOO_MANY_COLUMNS, "a result cannot have {count} columns"))
}

/// The tag of a `CommandComplete` message.
pub(super) enum Tag {
    /// A prefix that the number of rows follows.
    Counted(&'static str),
    Plain(String),
}

impl Tag {
    pub(super) const fn of(command: Command) -> Self {
        Self::Counted(match command {
            Command::Select => "SELECT",
            Command::Insert => "INSERT 0",
            Command::Update => "UPDATE",
            Command::Delete => "DELETE",
        })
    }

    pub(super) fn text(&self, rows: u64) -> String {
        match self {
            // Formatting would be a noticeable part of a statement on one row.
            Self::Counted(prefix) if rows == 1 => [*prefix, " 1"].concat(),
            Self::Counted(prefix) => format!("{prefix} {rows}"),
            Self::Plain(tag) => tag.clone(),
        }
    }
}

#[inline]
fn check_result_size(bytes: usize) -> Result<()> {
    if bytes > ROW_BYTES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a result row exceeds {ROW_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// Converts a list without allocating, which [`Bytes`] does only for one that has no spare capacity.
fn into_bytes_mut(mut bytes: Vec<u8>) -> BytesMut {
    let length = bytes.len();
    bytes.resize(bytes.capacity(), 0);
    let mut converted = BytesMut::from(Bytes::from(bytes));
    converted.truncate(length);
    converted
}

/// Rows that were computed before the client asked for them.
struct Stored {
    rows: RowStore,
    reader: RowReader,
    /// The number of `rows` that have been returned.
    position: usize,
}

impl Stored {
    async fn next_batch(&mut self, rows_max: usize) -> Result<RowBatch> {
        let mut batch = RowBatch::default();
        while batch.len() < rows_max && batch.bytes() < BATCH_BYTES && self.position < self.rows.len() {
            let row = self.rows.get(self.position, &mut self.reader).await?;
            batch.push(row.iter().cloned());
            self.position += 1;
        }
        Ok(batch)
    }
}

/// The rows of a result that have not been returned yet. They are computed on demand until they are materialized.
pub(super) struct Rows {
    pub(super) columns: Columns,
    pub(super) tag: Tag,
    env: Environment,
    /// The plan that the rows come from, if there is one.
    statement: Option<Arc<Statement>>,
    /// Computes the rows after those in `stored`.
    source: Option<(Execution, Transaction)>,
    stored: Option<Box<Stored>>,
    /// The memory of the last batch that was computed.
    memory: Reservation,
    /// The number of rows that have been returned.
    position: u64,
    /// Set while rows are in transit. If it is found set, an error or an interruption has lost some.
    is_broken: bool,
}

impl Rows {
    /// Checks the privileges of a plan, and returns its result, of which nothing has been computed yet.
    pub(super) async fn lazy(invocation: Invocation, context: ExecContext) -> Result<Box<Self>> {
        let Invocation { statement, columns, parameters } = invocation;
        let mut rows = Box::new(Self::empty(columns, Tag::of(statement.command), context.env.clone(), &context.memory));
        let txn = context.txn().clone();
        rows.source = Some((Execution::start(Arc::clone(&statement), parameters, context).await?, txn));
        rows.statement = Some(statement);
        Ok(rows)
    }

    /// Returns a result to which [`Self::extend`] adds the rows.
    pub(super) fn empty(columns: Columns, tag: Tag, env: Environment, budget: &MemoryBudget) -> Self {
        let memory = budget.reserve();
        Self { columns, tag, env, statement: None, source: None, stored: None, memory, position: 0, is_broken: false }
    }

    /// Returns an empty result with the same columns.
    pub(super) fn empty_like(&self, tag: Tag, budget: &MemoryBudget) -> Self {
        let env = self.env.with(|env| env.statement_memory = budget.clone());
        let empty = Self::empty(Arc::clone(&self.columns), tag, env, budget);
        Self { statement: self.statement.clone(), ..empty }
    }

    /// Adds rows, which stay in memory.
    pub(super) fn extend(&mut self, rows: Vec<Vec<Datum>>) -> Result<()> {
        for row in rows {
            let (width, reader) = (row.len(), RowReader::default());
            let new = || Stored { rows: RowStore::new(width, &self.env), reader, position: 0 };
            self.stored.get_or_insert_with(|| Box::new(new())).rows.push(row)?;
        }
        Ok(())
    }

    /// Adds a batch of rows, which go to disk if there are many.
    pub(super) async fn store(&mut self, rows: RowBatch) -> Result<()> {
        self.extend(rows.into_rows())?;
        match &mut self.stored {
            Some(stored) => stored.rows.flush().await,
            None => Ok(()),
        }
    }

    pub(super) const fn position(&self) -> u64 {
        self.position
    }

    /// Returns whether rows are still to be read from the transaction.
    pub(super) const fn is_lazy(&self) -> bool {
        self.source.is_some() && !self.is_broken
    }

    /// Checks that the user may still read the rows, before a later message or statement continues with them.
    pub(super) async fn authorize_again(&mut self, session: &Shared) -> Result<()> {
        let Some(statement) = self.statement.clone() else { return Ok(()) };
        session.check_portal_role(&self.env.user)?;
        let roles = session.roles();
        let is_admin = |role: &Option<String>| roles.is_admin(role.as_deref().unwrap_or(&self.env.user));
        if statement.accesses.iter().all(|access| is_admin(&access.role)) {
            return Ok(());
        }
        let env = session.with_current_privileges(&self.env).await?;
        for access in &statement.accesses {
            if let Some(relation) = env.snapshot.get(access.relation) {
                let role = access.role.as_deref().unwrap_or(&env.user);
                env.check_privilege_again(role, relation, access.privilege, &access.columns)?;
            }
        }
        Ok(())
    }

    /// Adopts the time limits and output settings of the statement that continues to read.
    pub(super) fn resume(&mut self, limits: TimeLimits, settings: Arc<Settings>) {
        self.env.set_settings(settings);
        if let Some((_, txn)) = &self.source {
            txn.set_limits(limits);
        }
    }

    /// Computes all remaining rows, so that they no longer depend on the transaction. A query that locks rows only
    /// reads them if it can, and locks each when it is returned.
    pub(super) async fn materialize(&mut self) -> Result<()> {
        self.begin_transfer()?;
        let mut is_detached = false;
        if let Some(mut source) = self.source.take() {
            is_detached = source.0.detach().await?;
            self.source = Some(source);
        }
        while !is_detached && let Some(rows) = self.compute(usize::MAX).await? {
            self.store(rows).await?;
            self.env.work.yield_after_batch().await;
        }
        self.is_broken = false;
        Ok(())
    }

    /// Prepares the result of a new statement for being read by later ones, which cannot repeat it.
    pub(super) async fn settle(&mut self) -> Result<()> {
        match &mut self.source {
            Some((execution, _)) => execution.settle().await,
            None => Ok(()),
        }
    }

    /// Returns at least one and at most `rows_max` rows, or `None` if there are no more or `rows_max` is 0.
    pub(super) async fn next_batch(&mut self, rows_max: u64) -> Result<Option<RowBatch>> {
        self.begin_transfer()?;
        let rows_max = usize::try_from(rows_max).unwrap_or(usize::MAX);
        self.stored.take_if(|stored| rows_max > 0 && stored.position == stored.rows.len());
        let batch = if rows_max == 0 {
            None
        } else if let Some(stored) = &mut self.stored {
            Some(Box::pin(stored.next_batch(rows_max.min(BATCH_ROWS))).await?)
        } else {
            self.memory.clear();
            let batch = self.compute(rows_max).await?;
            // The caller keeps the batch for as long as its client does not read.
            if let Some(batch) = batch.as_ref().filter(|batch| batch.bytes() > UNCHARGED_BATCH_BYTES) {
                batch.values().iter().try_for_each(|value| self.memory.hold_shared(value))?;
            }
            batch
        };
        let count = batch.as_ref().map_or(0, RowBatch::len);
        // Writing a number or an array as text costs more than the length of the result.
        batch.iter().for_each(|batch| self.env.work.add_values(batch.values()));
        self.env.work.yield_if_due().await;
        if count == BATCH_ROWS {
            self.env.work.yield_after_batch().await;
        }
        self.position += count as u64;
        self.is_broken = false;
        Ok(batch)
    }

    fn begin_transfer(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.is_broken, true) {
            return Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "portal cannot be run, because it failed earlier"));
        }
        Ok(())
    }

    /// Computes the next batch of the `wanted` rows that the client has asked for.
    async fn compute(&mut self, wanted: usize) -> Result<Option<RowBatch>> {
        // An interruption must drop the execution. It may hold the transaction's mutex, which the rollback needs.
        let mut batch = None;
        if let Some(mut source) = self.source.take() {
            batch = source.0.next_of(wanted, BATCH_ROWS).await?;
            self.source = batch.is_some().then_some(source);
            // The rows are formatted with the settings that their own calls of `set_config` have made.
            if let Some((settings, _)) = self.env.caller.session().map(|session| session.changed_settings()) {
                self.env.set_settings(settings);
            }
        }
        if batch.is_none() {
            self.env.statement_memory.release_unused();
        }
        Ok(batch)
    }

    /// Discards at most `rows_max` rows, and returns their number.
    pub(super) async fn skip(&mut self, rows_max: u64) -> Result<u64> {
        let start = self.position;
        while self.next_batch(rows_max - (self.position - start)).await?.is_some() {}
        Ok(self.position - start)
    }

    /// Sends at most `rows_max` rows, and returns their number.
    pub(super) async fn send(&mut self, rows_max: u64, formats: &[Format], request: &mut Request<'_>) -> Result<u64> {
        let start = self.position;
        while let Some(batch) = self.next_batch(rows_max - (self.position - start)).await? {
            let (count, mut next, mut lengths) = (column_count(self.columns.len())?, 0, Vec::new());
            while next < batch.len() {
                let mut data = self.encode_from(&batch, next, formats, &mut lengths)?;
                next += lengths.len() + 1;
                for length in &lengths {
                    request.outbox.push(Output::DataRow { count, data: data.split_to(*length) });
                }
                // Only the last row of a buffer can be large. This charges it before it waits for the client.
                request.outbox.send(Output::DataRow { count, data }).await?;
            }
            // After a short result, another call would find no row, and no memory worth freeing.
            let is_short = batch.bytes() <= UNCHARGED_BATCH_BYTES && self.position == batch.len() as u64;
            if is_short && self.stored.is_none() && self.source.take_if(|source| source.0.is_exhausted()).is_some() {
                break;
            }
        }
        request.usage.rows = self.position - start;
        Ok(self.position - start)
    }

    /// Encodes the row `first` of `batch` and some that follow it into one buffer, for which the caller must account.
    /// Sets `lengths` to those of all these rows but the last.
    fn encode_from(
        &self,
        batch: &RowBatch,
        first: usize,
        formats: &[Format],
        lengths: &mut Vec<usize>,
    ) -> Result<BytesMut> {
        let (mut data, mut scratch) = (ChargedBytes::for_message(&self.env.memory), String::new());
        lengths.clear();
        for index in first..batch.len() {
            let (row, start) = (batch.row(index), data.len());
            let bytes: usize =
                row.iter().map(|value| USUAL_COLUMN_BYTES.max(size_of::<i32>() + string_bytes(value))).sum();
            let later_bytes = if index == first { BUFFER_BYTES.min(bytes * (batch.len() - first - 1)) } else { 0 };
            check_result_size(bytes)?;
            data.reserve_for(bytes + if bytes < BUFFER_BYTES { later_bytes } else { 0 })?;
            self.encode(row, formats, &mut scratch, &mut data)?;
            if data.len() >= BUFFER_BYTES || index + 1 == batch.len() {
                break;
            }
            lengths.push(data.len() - start);
        }
        Ok(into_bytes_mut(data.into_vec()))
    }

    /// Appends the values of the `DataRow` message for `row`.
    fn encode(&self, row: &[Datum], formats: &[Format], scratch: &mut String, data: &mut ChargedBytes) -> Result<()> {
        let out = &mut Limited::new(data, check_result_size);
        for (position, (value, column)) in row.iter().zip(&*self.columns).enumerate() {
            out.put(&(-1_i32).to_be_bytes())?;
            if value.is_null() {
                continue;
            }
            let start = out.written().len();
            match format_at(formats, position) {
                Format::Text => put_text(value, column.ty, &self.env, scratch, out)?,
                Format::Binary => {
                    write_binary(value, column.ty, out, &self.env)?;
                    if let Some(domain) = column.array_of {
                        set_binary_element_type(&mut out.written()[start..], domain.id.0);
                    }
                }
            }
            let length = out.written().len() - start;
            out.written()[start - size_of::<i32>()..start].copy_from_slice(&(length as i32).to_be_bytes());
            self.env.add_work(length)?;
        }
        Ok(())
    }
}
