//! Table watches: the changes to a table's rows as lines of JSON (docs/reference/sql.md, "Watching a table").
//!
//! A [`TableWatch`] merges two KV watches by timestamp: one on the table's primary index, and one on the descriptors. A
//! row is decoded only when the descriptors are resolved up to its timestamp. Its line therefore does not depend on
//! when or where the watch was opened.
//!
//! | schema change at timestamp T | effect |
//! |---|---|
//! | keeps the storage and the name | the rows from T on are decoded with the new descriptor |
//! | a load into the empty table | the rows of the new storage are changes at T, and the watch moves there |
//! | `DROP`, `TRUNCATE`, a rewrite, or `REVOKE` | the watch ends after the rows below T |
//! | renames the table, its schema or its database | the watch ends after the rows at T |
//!
//! A watch does not follow a rename, because the client resumes by name, and the old name may belong to another table
//! by then.
//!
//! A name is looked up at the cursor's resolved timestamp, and the last cursor never resolves T. A client that resumes
//! from that cursor therefore gets the same error again.

mod format;
mod load;
mod target;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{KvError, Watch, WatchCursor, WatchEvent, WatchRequest};
use flotilla_sql_exec::catalog::{Catalog, DescriptorHistory};
use flotilla_sql_types::codec::storage_span;
use flotilla_sql_types::error::{SqlError, SqlState, error};
use flotilla_types::budget::Consumer;
use flotilla_types::{KeySpan, Timestamp};
use futures::future::BoxFuture;
use thiserror::Error;

use self::format::{LineFormat, PART_BYTES};
use self::load::LoadedRows;
use self::target::{End, Target};
use crate::session::{Engine, Roles};

/// The size of the lines at which a batch ends, in bytes. JSON can be far larger than the stored rows.
const BATCH_BYTES: usize = 1 << 20;
/// Time limit for reading the current privileges, and for moving to new storage.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(30);

/// Describes which table to watch, and for whom.
#[derive(Debug, Clone, Default)]
pub struct TableWatchRequest {
    /// The authenticated user.
    pub user: String,
    /// The database, or empty for the default one.
    pub database: String,
    /// The table's name in SQL syntax. Its schema defaults to `public`.
    pub table: String,
    /// The position from which to return changes, or `None` for the present.
    pub after: Option<WatchCursor>,
    /// Whether to include each row as it was before the change.
    pub previous_values: bool,
}

/// The changes between two consecutive cursors of a table watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableBatch {
    /// One JSON object for each changed row, without line breaks. Empty if only the cursor has advanced.
    pub changes: Vec<String>,
    /// The position after the complete lines.
    pub cursor: WatchCursor,
    /// The bytes of the first line that were in earlier batches. Zero unless that line exceeds 16 MiB.
    pub line_offset: usize,
    /// Whether `changes` is a part of one line, which the next batch continues.
    pub is_incomplete: bool,
}

/// The reason why a table watch could not start, or has ended.
#[derive(Debug, Error)]
pub enum TableWatchError {
    /// An underlying KV watch has failed.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// Any other reason. SQLSTATE 55000 stands for a schema change that the watch cannot follow.
    #[error(transparent)]
    Sql(#[from] SqlError),
}

/// An open watch on a table. The caller alternates between [`Self::ready`], which waits, and [`Self::take_batch`],
/// which uses the CPU and can run on another thread. Any error ends the watch.
pub struct TableWatch {
    catalog: Catalog,
    roles: Arc<dyn Roles>,
    /// `None` from a load on, until its rows have been received.
    rows: Option<Watch>,
    load: Option<LoadedRows>,
    /// Whom the memory of `rows` and of decoded values is charged to.
    consumer: Consumer,
    history: DescriptorHistory,
    /// The descriptors that apply between `cursor` and `ready_until`.
    target: Target,
    previous_values: bool,
    /// The events between `cursor` and `received`: at most one KV batch.
    pending: VecDeque<WatchEvent>,
    received: WatchCursor,
    /// The bytes of the first pending event's line that have been returned.
    line_offset: usize,
    cursor: WatchCursor,
    /// The position up to which the schema and the privileges have been checked.
    ready_until: WatchCursor,
    /// Set once the watch has reached a schema change that it cannot follow.
    end: Option<End>,
}

impl Engine {
    /// Opens a watch on a table. Fails if the table does not exist at the cursor, or the user may not read it.
    /// `deadline` is on the monotonic clock, and limits only the opening.
    pub fn watch_table(
        &self,
        request: TableWatchRequest,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<TableWatch, TableWatchError>> {
        Box::pin(TableWatch::open(self.catalog().clone(), Arc::clone(self.roles()), request, deadline))
    }
}

impl TableWatch {
    async fn open(
        catalog: Catalog,
        roles: Arc<dyn Roles>,
        request: TableWatchRequest,
        deadline: Duration,
    ) -> Result<Self, TableWatchError> {
        let (router, previous_values) = (catalog.router(), request.previous_values);
        let present = catalog.present(deadline).await?;
        let cursor = request.after.clone().unwrap_or(WatchCursor::after(present));
        let start = cursor.resolved();
        if start > present.plus(router.clock().max_offset()) {
            return Err(KvError::FutureTimestamp { timestamp: start }.into());
        }
        let target = Target::resolve(&request, &catalog.snapshot_at(start, deadline).await?, start, &roles.current());
        let current = catalog.current(deadline).await?;
        if target.is_err()
            && let Ok(restored) = Target::resolve(&request, &current, present, &roles.current())
        {
            // A restored table has a new id, so it does not exist at any cursor from before the restore.
            let at = router.history_start(&restored.span().start, deadline).await?;
            if start < at {
                return Err(KvError::HistoryReset { cursor: start, at }.into());
            }
        }
        let target = target?;
        target.check_current_privileges(&current, &roles.current())?;
        target.check_owner_if_dropped(&current, &roles.current())?;
        let span = target.span();
        let has_cursor = |span: &KeySpan| (&span.start..=&span.end).contains(&&cursor.key);
        let mut after = cursor.clone();
        if cursor.is_partial() && !has_cursor(&span) {
            // The cursor may lie within a load, which the watch then reaches again from just below its timestamp.
            let (snapshot, id) = (catalog.snapshot_at(cursor.timestamp, deadline).await?, target.table().header.id);
            let loaded = snapshot.table(id).filter(|table| table.is_load_of(target.table()));
            if !loaded.is_some_and(|table| has_cursor(&storage_span(id, table.primary_index().storage))) {
                let name = target.name();
                return Err(error!(INVALID_PARAMETER_VALUE, "the cursor is not from a watch of {name}").into());
            }
            after = WatchCursor::after(start);
        }
        let history = catalog.history(&target.ids(), start, deadline).await?;
        let mut rows = router.watch(WatchRequest { span, after: Some(after), previous_values }, deadline).await?;
        let consumer = Consumer::user(&request.user, false);
        rows.charge_to(consumer.clone());
        let mut pending = VecDeque::new();
        if request.after.is_none() {
            // Until the start is resolved, a node with a slower clock could still commit a new write below it.
            rows.request_resolved(start.next());
            let timed_out = || KvError::DeadlineExceeded {
                message: format!("the watch could not start, because a range of {} is unavailable", target.name()),
            };
            pending = router.before(deadline, rows.next()).await.ok_or_else(timed_out)??.events.into();
        }
        Ok(Self {
            received: rows.cursor().clone(),
            ready_until: cursor.clone(),
            rows: Some(rows),
            load: None,
            line_offset: 0,
            end: None,
            catalog,
            roles,
            consumer,
            history,
            target,
            previous_values,
            pending,
            cursor,
        })
    }

    /// Returns the position after the last batch, or the start position.
    #[must_use]
    pub const fn cursor(&self) -> &WatchCursor {
        &self.cursor
    }

    /// Waits until the cursor can advance, which happens about once a second on an idle table. Returns whether the next
    /// batch has rows to decode. Dropping the future loses no change.
    pub fn ready(&mut self) -> BoxFuture<'_, Result<bool, TableWatchError>> {
        Box::pin(async move {
            let limit = self.next_limit().await?;
            let has_rows = self.next_position().is_some_and(|next| next <= limit);
            self.target.check_privileges(&self.roles.current())?;
            if has_rows {
                // A watch that lags must not get around a later `REVOKE`. An idle one finds it in the history instead.
                let current = self.catalog.current(self.catalog.router().clock().mono() + CATALOG_TIMEOUT).await?;
                self.target.check_current_privileges(&current, &self.roles.current())?;
            }
            self.ready_until = limit;
            Ok(has_rows)
        })
    }

    /// Returns a position after the cursor up to which all events have been received, and `target` applies.
    async fn next_limit(&mut self) -> Result<WatchCursor, TableWatchError> {
        loop {
            if let Some(end) = self.end.as_ref().filter(|end| end.cursor <= self.cursor) {
                return Err(end.error.clone().into());
            }
            if let Some(at) = self.target.lacks_enums_at() {
                let deadline = self.catalog.router().clock().mono() + CATALOG_TIMEOUT;
                let snapshot = self.catalog.snapshot_at(at, deadline).await?;
                self.history = self.catalog.history(&self.target.ids(), at, deadline).await?;
                self.target.load_enums(&snapshot)?;
            }
            if self.cursor >= self.received {
                assert!(self.pending.is_empty(), "{} events before {:?} were skipped", self.pending.len(), self.cursor);
                self.receive().await?;
                continue;
            }
            let received = self.received.clone();
            if let Some(end) = &self.end {
                return Ok(received.min(end.cursor.clone()));
            }
            match self.history.next_change(received.timestamp).await? {
                None => return Ok(received),
                Some(at) if self.cursor.resolved() < at.prev() => return Ok(WatchCursor::after(at.prev())),
                Some(at) => self.follow_change(at)?,
            }
        }
    }

    /// Fills `pending`, which must be empty.
    async fn receive(&mut self) -> Result<(), KvError> {
        let router = self.catalog.router();
        if let Some(load) = &mut self.load {
            if let Some(events) = load.next(router).await? {
                self.received = events.last().map_or(self.received.clone(), |it| WatchCursor::after_change(&it.change));
                self.pending = events.into();
            } else {
                (self.received, self.load) = (WatchCursor::after(load.timestamp), None);
            }
            return Ok(());
        }
        if self.rows.is_none() {
            let (span, after, previous_values) = (self.target.span(), Some(self.cursor.clone()), self.previous_values);
            let deadline = router.clock().mono() + CATALOG_TIMEOUT;
            let rows = router.watch(WatchRequest { span, after, previous_values }, deadline).await?;
            self.rows.insert(rows).charge_to(self.consumer.clone());
        }
        if let Some(rows) = &mut self.rows {
            self.pending = rows.next().await?.events.into();
            self.received = rows.cursor().clone();
        }
        Ok(())
    }

    /// Applies the schema change at `at`, below which all changes have been delivered.
    fn follow_change(&mut self, at: Timestamp) -> Result<(), SqlError> {
        let (writer, before) = (self.history.next_writer(), self.target.span());
        self.end = self.target.apply(at, self.history.take(at)?);
        let mut rest = self.target.span();
        if rest != before {
            if self.cursor.timestamp == at {
                rest.start = self.cursor.key.next();
            }
            // No transaction can have written to the old storage since.
            self.pending.clear();
            (self.rows, self.received) = (None, self.cursor.clone());
            self.load = Some(LoadedRows { timestamp: at, writer, rest });
        }
        Ok(())
    }

    fn next_position(&self) -> Option<WatchCursor> {
        self.pending.front().map(|event| WatchCursor::after_change(&event.change))
    }

    /// Decodes the changes for which [`Self::ready`] has waited, or about 1 MiB of them. Fails if the first row is
    /// corrupt or too large for a line or for this node, and with SQLSTATE 53000 if the memory to decode it is in use.
    pub fn take_batch(&mut self) -> Result<TableBatch, TableWatchError> {
        // An idle watch needs no memory for the defaults of added columns.
        if self.pending.is_empty() {
            self.cursor = self.ready_until.clone();
            let cursor = self.cursor.clone();
            return Ok(TableBatch { changes: Vec::new(), cursor, line_offset: 0, is_incomplete: false });
        }
        let (target, budget) =
            (&self.target, self.catalog.memory().begin_session(&self.consumer).for_statement(usize::MAX));
        let format = LineFormat::new(target.name(), target.table(), target.enums(), self.previous_values, budget)
            .map_err(|error| self.explain(&error, self.pending[0].change.timestamp))?;
        let (mut changes, mut batch_bytes, mut timestamp_bytes) = (Vec::new(), 0, 0);
        let line_offset = self.line_offset;
        loop {
            let Some(next) = self.next_position().filter(|next| *next <= self.ready_until) else {
                self.cursor = self.ready_until.clone();
                break;
            };
            let starts_timestamp = next.timestamp > self.cursor.timestamp;
            if starts_timestamp {
                (self.cursor, timestamp_bytes) = (WatchCursor::after(self.cursor.timestamp), 0);
            }
            // A transaction is divided only if it exceeds the limit by itself.
            if timestamp_bytes >= BATCH_BYTES || (starts_timestamp && batch_bytes >= BATCH_BYTES) {
                break;
            }
            let line = match format.line(&self.pending[0], self.line_offset) {
                Ok(line) => line,
                Err(error) if changes.is_empty() => return Err(self.explain(&error, next.timestamp).into()),
                // The next call reports the error, after the earlier rows have been delivered.
                Err(_) => break,
            };
            let bytes = line.text.len();
            if !changes.is_empty() && (line.is_incomplete || batch_bytes + bytes > PART_BYTES) {
                break;
            }
            changes.push(line.text);
            if line.is_incomplete {
                self.line_offset += bytes;
                break;
            }
            (batch_bytes, timestamp_bytes, self.line_offset) = (batch_bytes + bytes, timestamp_bytes + bytes, 0);
            self.pending.pop_front();
            self.cursor = next;
        }
        Ok(TableBatch { changes, cursor: self.cursor.clone(), line_offset, is_incomplete: self.line_offset > 0 })
    }

    fn explain(&self, cause: &SqlError, at: Timestamp) -> SqlError {
        let message = format!("cannot convert a row of {} to JSON: {}", self.target.name(), cause.message);
        if cause.state == SqlState::OUT_OF_MEMORY {
            return SqlError::new(SqlState::INSUFFICIENT_RESOURCES, message)
                .with_hint("Resume the watch when fewer large statements are running, or raise --sql-memory.");
        }
        SqlError::new(cause.state, message).with_hint(target::reload_hint(at))
    }
}
