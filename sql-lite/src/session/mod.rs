//! Sessions: the meaning of each message of the PostgreSQL protocol, without its encoding or any I/O.
//!
//! ```text
//!  Session      one method for each message; prepared statements and portals
//!    ▼
//!  runner       transaction blocks, commits, retries, cancellation
//!    ▼
//!  command      one attempt to run one statement ─► bind, optimize, exec, ddl
//! ```
//!
//! # Guarantees
//!
//! - Any error, including a panic, fails the transaction and leaves the session usable.
//! - `ROLLBACK` and `COMMIT` end either the transaction or the session (`block_end`).
//! - A statement can be canceled or time out at any point after it has been parsed. A commit cannot.
//! - An implicit transaction commits before its last `CommandComplete`, if the session knows that it is the last.
//! - A retry is invisible to the client, except for gaps in sequences.

mod activity;
mod authorization;
mod block_end;
mod calls;
mod command;
mod consumers;
mod copy;
mod cursor;
mod departure;
mod describe;
mod effects;
mod engine;
mod fences;
mod interrupt;
mod message;
mod notifications;
mod plan_cache;
mod portal;
mod prepared;
mod processor;
mod query;
mod read_only;
mod replication;
mod request;
mod rows;
mod runner;
mod settings;
mod shared;
mod signal;
mod slow_log;
mod snapshots;
mod starvation;
mod statistics;
mod temporaries;
mod trace;
mod transaction;
mod utility;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::in_span;
use flotilla_sql_functions::context::Settings;
use flotilla_sql_functions::parse::{find_traceparent, split_statements};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{Datum, Type};
use flotilla_types::{Timestamp, TraceParent};
use futures::future::{BoxFuture, Either, select};
use smallvec::SmallVec;

pub use self::activity::{ClusterActivity, Collection, ListedTransaction, SessionStatus};
pub use self::block_end::{BlockId, StatementRef};
use self::calls::{Calls, before_parsing, check_script, simple_call};
use self::command::Call;
pub use self::consumers::SqlConsumer;
pub use self::departure::Departure;
pub use self::engine::{ConnectOptions, Engine, EngineConfig, EngineServices, Roles};
pub use self::interrupt::CancelHandle;
use self::interrupt::catch_panic;
pub use self::message::{Client, Column, Description, Format, Output, TransactionStatus};
pub use self::plan_cache::PlanCacheTotals;
use self::portal::Portal;
use self::prepared::{ParameterContext, Prepared, Registration};
pub use self::processor::ScanProcessor;
use self::query::parse_queries;
use self::request::{Arrival, Request};
use self::runner::Runner;
use self::shared::Shared;
pub use self::signal::{RemoteSessions, Signal, SignalOutcome};
pub use self::statistics::StatementTotals;
use self::trace::finish_span;

/// The state of one connection. The methods correspond to the messages of the PostgreSQL protocol. An error fails the
/// transaction, and the caller sends it to the client. Dropping the session rolls back and releases its locks.
pub struct Session {
    shared: Arc<Shared>,
    runner: Runner,
    /// The settings that were last reported to the client.
    reported: Option<Arc<Settings>>,
    /// The errors of the stored settings that could not be applied at the start.
    skipped_settings: Vec<SqlError>,
    /// The trace context of the last statement.
    traceparent: Option<TraceParent>,
    /// See [`Self::set_arrival`].
    arrival: Option<Arrival>,
}

impl Session {
    fn new(shared: Arc<Shared>) -> Self {
        let runner = Runner::new(Arc::clone(&shared));
        Self { runner, shared, reported: None, skipped_settings: Vec::new(), traceparent: None, arrival: None }
    }

    /// Lets the sessions of other users go first if this one's user takes much CPU time. Call this for each statement.
    /// `was_slow` says whether the session has kept its thread for milliseconds since the last call.
    pub async fn wait_for_turn(&mut self, was_slow: bool) {
        self.shared.work.yield_before_message(was_slow).await;
    }

    /// Supplies the monotonic and the physical time for the next messages, up to the first that runs a statement. They
    /// must follow without a wait. Without this call, each message reads the clocks. Snapshots never use these times.
    pub const fn set_arrival(&mut self, mono: Duration, physical: Timestamp) {
        self.arrival = Some(Arrival { mono, wall: (physical.wall / 1000).cast_signed() });
    }

    fn begin_request<'a>(&mut self, client: &'a mut dyn Client) -> Request<'a> {
        let arrival = self.arrival.take().unwrap_or_else(|| self.shared.node.read_clocks());
        Request::new(&self.shared, arrival, Some(client))
    }

    /// Runs a query string, including the commit of its implicit transaction.
    pub async fn simple_query(&mut self, sql: &str, client: &mut dyn Client) -> Result<(), SqlError> {
        let span = self.begin_span("sql.query", |_| find_traceparent(sql).map(|(parent, _)| parent));
        let mut request = self.begin_request(client);
        let result = in_span(span.as_ref(), pin!(catch_panic(pin!(self.run_query_string(sql, &mut request))))).await;
        finish_span(span, &result);
        self.respond(result, &mut request).await
    }

    /// Prepares a statement. A parameter type of 0 is inferred.
    pub async fn parse(&mut self, name: &str, sql: &str, parameter_types: &[u32]) -> Result<(), SqlError> {
        let (shared, deadline) = self.begin_message();
        let work = Box::pin(self.prepare(name, sql, parameter_types));
        let result = catch_panic(pin!(shared.interruptible(deadline, work))).await;
        self.end_message(result).await
    }

    /// Creates a portal. Each list of formats is empty for all text, or has one entry for all, or one for each.
    pub async fn bind(
        &mut self,
        portal: &str,
        statement: &str,
        parameter_formats: &[Format],
        parameters: &[Option<Bytes>],
        result_formats: &[Format],
    ) -> Result<(), SqlError> {
        let (shared, deadline) = self.begin_message();
        let work = async {
            let mut created = self.create_portal(statement, parameter_formats, parameters, result_formats).await?;
            created.memory.grow(portal.len())?;
            self.runner.portals.insert(portal, created)
        };
        let result = catch_panic(pin!(shared.interruptible(deadline, pin!(work)))).await;
        self.end_message(result).await
    }

    /// Describes a prepared statement.
    pub async fn describe_statement(&mut self, name: &str) -> Result<Description, SqlError> {
        let result = self.shared.prepared.get(name).and_then(|prepared| {
            let columns = describe::result_columns(&prepared, &self.shared, &mut self.runner.portals)?;
            if columns.is_some() {
                self.check_accepts(&prepared)?;
            }
            let parameters = prepared.parameter_oids();
            Ok(Description { parameters, columns: columns.map(|columns| rows::describe(&columns, &[])) })
        });
        self.end_message(result).await
    }

    /// Returns the result columns of a portal, or `None` if it returns no rows. After an error, call [`Self::fail`].
    pub fn describe_portal(&self, name: &str) -> Result<Option<impl ExactSizeIterator<Item = Column<&str>>>, SqlError> {
        let portal = self.runner.portals.get(name).ok_or_else(|| portal::missing("portal", name));
        let portal = portal.inspect_err(statistics::count_error)?;
        Ok(portal.columns.as_ref().map(|columns| rows::fields::<&str>(columns, &portal.formats)))
    }

    /// Runs a portal for at most `rows_max` rows, or 0 for all. If `sync_follows`, the next message is known to be a
    /// `Sync`, so an implicit transaction commits here and can be retried.
    pub async fn execute(
        &mut self,
        portal: &str,
        rows_max: usize,
        sync_follows: bool,
        client: &mut dyn Client,
    ) -> Result<(), SqlError> {
        let span = self.begin_span("sql.execute", |session| session.runner.portals.get(portal)?.statement.traceparent);
        let mut request = self.begin_request(client);
        let result = in_span(
            span.as_ref(),
            pin!(catch_panic(pin!(self.run_portal(portal, rows_max, sync_follows, &mut request)))),
        )
        .await;
        finish_span(span, &result);
        self.respond(result, &mut request).await
    }

    /// Drops a prepared statement, if it exists.
    pub fn close_statement(&mut self, name: &str) {
        self.shared.prepared.remove(name);
    }

    /// Drops a portal, if it exists.
    pub fn close_portal(&mut self, name: &str) {
        self.runner.portals.remove(name);
    }

    /// Ends the implicit transaction, if there is one.
    pub async fn sync(&mut self) -> Result<(), SqlError> {
        if self.runner.txn.is_none() {
            self.runner.portals.end_transaction(true);
            return Ok(());
        }
        if self.status() != TransactionStatus::Idle {
            return Ok(());
        }
        let span = if self.traceparent.is_some() { self.begin_span("sql.sync", |_| None) } else { None };
        let mut request = Request::new(&self.shared, self.shared.node.read_clocks(), None);
        let result = in_span(span.as_ref(), pin!(catch_panic(self.runner.commit_pending(&mut request)))).await;
        finish_span(span, &result);
        self.end_message(result).await
    }

    /// Returns the status for `ReadyForQuery`.
    #[must_use]
    pub fn status(&self) -> TransactionStatus {
        self.runner.status()
    }

    /// Returns the warnings about the start of the session, which precede the first `ReadyForQuery`.
    pub fn take_startup_warnings(&mut self) -> Vec<Output> {
        let warning = |content| Output::Notice(crate::Notice { severity: crate::Severity::Warning, content });
        self.skipped_settings.drain(..).map(warning).collect()
    }

    /// Returns the reported settings that have changed since the last call, for `ParameterStatus` messages.
    pub fn take_changed_settings(&mut self) -> Vec<(String, String)> {
        self.shared.follow_roles();
        if self.reported.as_ref().is_some_and(|reported| Arc::ptr_eq(reported, self.shared.settings.lock().current())) {
            return Vec::new();
        }
        let current = self.shared.current_settings();
        let before = self.reported.replace(Arc::clone(&current));
        let mut old = before.iter().flat_map(|before| before.reported());
        let changed = current.reported().filter(|setting| old.next() != Some(*setting));
        changed.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Returns how long the session may now wait for a message, and the fatal error after that time.
    #[must_use]
    pub fn idle_timeout(&self) -> Option<(Duration, SqlError)> {
        let settings = self.shared.current_settings();
        Some(if self.runner.txn.is_some() {
            let message = "terminating connection due to idle-in-transaction timeout";
            (settings.idle_in_transaction_timeout?, error!(IDLE_IN_TRANSACTION_SESSION_TIMEOUT, "{message}"))
        } else {
            let message = "terminating connection due to idle-session timeout";
            (settings.idle_session_timeout?, error!(IDLE_SESSION_TIMEOUT, "{message}"))
        })
    }

    /// Returns the memory that all sessions of the node have taken from [`EngineConfig::memory_bytes`], in bytes. The
    /// plan cache does not count.
    #[must_use]
    pub fn node_memory_bytes(&self) -> usize {
        self.shared.node.memory.session_bytes().saturating_sub(self.shared.node.plans.reserved_bytes())
    }

    /// Returns whether the client has connected with `replication=database`.
    #[must_use]
    pub fn is_replication(&self) -> bool {
        self.shared.is_replication
    }

    /// Returns the handle that interrupts this session.
    #[must_use]
    pub fn cancel_handle(&self) -> CancelHandle {
        self.shared.cancel.clone()
    }

    /// Returns the means to report that the client has left.
    #[must_use]
    pub fn departure(&self) -> Arc<Departure> {
        Arc::clone(&self.shared.departure)
    }

    async fn run_query_string(&mut self, sql: &str, request: &mut Request<'_>) -> Result<()> {
        self.close_statement("");
        self.close_portal("");
        if self.shared.is_replication
            && let Some(command) = flotilla_sql_replication::Command::parse(sql)?
        {
            self.shared.activity.lock().begin_command(request.begin_statement());
            let work = Box::pin(replication::run(command, &self.shared, &mut self.runner, &mut request.outbox));
            return self.shared.interruptible(None, work).await;
        }
        before_parsing(sql, &self.shared);
        if let Some(statements) = split_statements(sql, &self.shared.memory)? {
            let _memory = self.shared.memory.reserve_bytes(size_of_val(&statements[..]))?;
            let check = Box::pin(check_script(sql, &statements, &self.shared));
            self.shared.interruptible(request.limits().deadline, check).await?;
            return self.runner.run(Calls::Script(sql, &statements), &mut None, request).await;
        }
        let queries = parse_queries(sql, &self.shared)?;
        if queries.is_empty() {
            self.runner.commit_pending(request).await?;
            request.outbox.push(Output::EmptyQuery);
        }
        let call = |(position, query)| simple_call(query, queries.len() == 1, position + 1 == queries.len());
        let calls: Vec<_> = queries.iter().enumerate().map(call).collect();
        self.runner.run(Calls::Parsed(&calls), &mut None, request).await
    }

    async fn prepare(&mut self, name: &str, sql: &str, type_oids: &[u32]) -> Result<()> {
        before_parsing(sql, &self.shared);
        if name.is_empty() {
            self.close_statement(name);
        }
        let mut queries = parse_queries(sql, &self.shared)?;
        if queries.len() > 1 {
            return Err(error!(SYNTAX_ERROR, "cannot insert multiple commands into a prepared statement"));
        }
        let declared = describe::parameter_types(type_oids, &self.shared, &mut self.runner).await?;
        let parameters: Vec<Type> = declared.iter().map(|declared| declared.ty).collect();
        // There is only one unnamed statement, and it must be able to hold a `ROLLBACK` when no memory is left.
        let bytes = if name.is_empty() { 0 } else { name.len() + size_of_val(&parameters[..]) };
        let memory = self.shared.memory.reserve_bytes(bytes)?;
        let statement = match queries.pop() {
            Some(query) => {
                self.runner.check_accepts(&query)?;
                describe::prepare(query, parameters, &self.shared, &mut self.runner).await?
            }
            None => Prepared { query: None, parameters, domains: Vec::new(), columns: None, traceparent: None },
        };
        let statement = Prepared { traceparent: find_traceparent(sql).map(|(parent, _)| parent), ..statement };
        let (statement, time) = (Arc::new(statement.with_domains(&declared)), self.shared.node.wall_time());
        self.shared.prepared.insert(name, Registration { statement, time, is_from_sql: false, _memory: memory })
    }

    async fn create_portal(
        &mut self,
        name: &str,
        parameter_formats: &[Format],
        values: &[Option<Bytes>],
        formats: &[Format],
    ) -> Result<Portal> {
        let statement = self.shared.prepared.get(name)?;
        self.check_accepts(&statement)?;
        let parameters = if statement.needs_catalog() {
            let env = Box::pin(describe::current_scope(None, &self.shared, &mut self.runner)).await?.env;
            let mut parameters = statement.decode_parameters(name, parameter_formats, values, &env)?;
            statement.check_domains(&mut parameters, &env)?;
            parameters
        } else {
            let context = ParameterContext { session: &self.shared, settings: &self.shared.current_settings() };
            statement.decode_parameters(name, parameter_formats, values, &context)?
        };
        let columns = describe::result_columns(&statement, &self.shared, &mut self.runner.portals)?;
        let (given, needed) = (formats.len(), columns.as_ref().map_or(formats.len(), |columns| columns.len()));
        if given > 1 && given != needed {
            let message = format!("bind message has {given} result formats but query has {needed} columns");
            return Err(error!(PROTOCOL_VIOLATION, "{message}"));
        }
        let bytes = parameters.iter().map(Datum::size_bytes).sum::<usize>() + size_of_val(formats);
        let memory = self.shared.memory.reserve_bytes(bytes)?;
        Ok(Portal {
            statement,
            parameters,
            columns,
            formats: SmallVec::from(formats),
            has_started: false,
            rows: None,
            cursor: None,
            number: self.runner.portals.next_number(),
            memory,
        })
    }

    async fn run_portal(
        &mut self,
        name: &str,
        rows_max: usize,
        sync_follows: bool,
        request: &mut Request<'_>,
    ) -> Result<()> {
        let portal = self.runner.portals.get_mut(name).ok_or_else(|| portal::missing("portal", name))?;
        let (prepared, is_finished) = (Arc::clone(&portal.statement), portal.has_started && portal.rows.is_none());
        let Some(query) = &prepared.query else {
            request.outbox.push(Output::EmptyQuery);
            return Ok(());
        };
        self.runner.check_accepts(query)?;
        // The portal is taken out while it runs, because its statement may close all portals.
        let portal = self.runner.portals.remove(name).filter(|_| !is_finished);
        let mut portal = portal.ok_or_else(|| portal::not_runnable(name))?;
        let call = Call {
            query,
            prepared: Some(&prepared),
            parameters: &portal.parameters,
            formats: &portal.formats,
            rows_max: if rows_max == 0 { u64::MAX } else { rows_max as u64 },
            is_only: true,
            // A commit has to find a holdable cursor among the portals.
            is_last: sync_follows && portal.cursor.is_none(),
        };
        self.runner.run(Calls::Parsed(&[call]), &mut portal.rows, request).await?;
        portal.has_started = true;
        if self.runner.txn.is_some() { self.runner.portals.insert(name, portal) } else { Ok(()) }
    }

    fn check_accepts(&self, prepared: &Prepared) -> Result<()> {
        prepared.query.as_ref().map_or(Ok(()), |query| self.runner.check_accepts(query))
    }

    /// Starts a message that runs no statement, and returns its deadline.
    fn begin_message(&self) -> (Arc<Shared>, Option<Duration>) {
        let shared = Arc::clone(&self.shared);
        shared.cancel.reset();
        shared.follow_roles();
        let Arrival { mono, wall } = self.arrival.unwrap_or_else(|| shared.node.read_clocks());
        shared.activity.lock().statement_time = wall;
        let deadline = shared.settings.lock().current().statement_timeout.map(|timeout| mono + timeout);
        (shared, deadline)
    }

    async fn end_message<T>(&mut self, result: Result<T>) -> Result<T> {
        match result {
            Ok(value) => Ok(value),
            Err(error) => Err(self.fail_message(error).await),
        }
    }

    /// Fails the transaction, and returns the error for the client.
    fn fail_message(&mut self, error: SqlError) -> BoxFuture<'_, SqlError> {
        Box::pin(async move {
            statistics::count_error(&error);
            if error.state == flotilla_sql_types::error::SqlState::DEADLOCK_DETECTED {
                self.shared.counters.count_deadlock();
            }
            self.shared.audit_denial(&error);
            self.shared.departure.note_failure(&error);
            self.runner.fail().await;
            self.show_idle(None);
            match error.conflict_key.as_ref().and_then(|key| self.shared.node.catalog.cached_names().owner(key)) {
                Some(object) => error.with_detail(format!("The conflict is on {object}.")),
                None => error,
            }
        })
    }

    /// Ends a message that ran statements, and sends the rest of their output.
    async fn respond(&mut self, result: Result<()>, request: &mut Request<'_>) -> Result<()> {
        let result = self.end_message(result).await;
        self.show_idle(Some(request.end_time()));
        // Only termination ends this wait. A cancel request must not report an error for a committed transaction.
        let sent = match select(pin!(request.outbox.flush()), pin!(self.shared.cancel.terminated())).await {
            Either::Left((sent, _)) => sent,
            Either::Right((reason, _)) => Err(reason),
        };
        result?;
        self.end_message(sent).await
    }

    /// Updates the state in `pg_stat_activity`. `now` is the wall time, if the caller has it.
    fn show_idle(&self, now: Option<i64>) {
        let state = match self.status() {
            TransactionStatus::Idle => "idle",
            TransactionStatus::InTransaction => "idle in transaction",
            TransactionStatus::Failed => "idle in transaction (aborted)",
        };
        let mut activity = self.shared.activity.lock();
        if std::mem::replace(&mut activity.state, state) != state {
            activity.idle_since = now.unwrap_or_else(|| self.shared.node.wall_time());
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.shared.notifications.close();
        // A thread that lists the sessions may be the last owner of `shared`, and lacks the stack to drop deep trees.
        self.shared.prepared.clear();
        self.shared.node.remove_session(self.shared.process_id);
    }
}
