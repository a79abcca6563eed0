//! Runs statements in transactions: transaction control, commits and retries.
//!
//! A *message* is one `Query` or `Execute` message of the PostgreSQL protocol. A *block* is a transaction that `BEGIN`
//! has opened. Any other transaction is *implicit*, and commits at the end of the query string or at `Sync`.
//!
//! After a serialization failure or a deadlock, the runner repeats the smallest unit that it can:
//!
//! 1. The statement, if it runs under READ COMMITTED, or if no earlier statement has begun the KV transaction. Only
//!    the second case applies to a deadlock, which would recur because the transaction keeps its locks.
//! 2. The transaction, if it began in the current message, so that the runner still has all of its statements.
//!
//! Either retry also requires that the client cannot notice it (see [`Request::may_retry`]). Otherwise the client gets
//! the error, SQLSTATE 40001 or 40P01. An ambiguous commit (40003) is never retried.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_kv::current_span;
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_types::Isolation;
use futures::FutureExt;
use futures::future::BoxFuture;
use pg_query::protobuf::{TransactionStmt, TransactionStmtKind};

use super::calls::{Calls, parse_statement, relocate, simple_call};
use super::command::{Call, Executor, only_fills_new_table};
use super::portal::Portals;
use super::query::Query;
use super::request::{Checkpoint, Request};
use super::rows::Rows;
use super::settings::SessionSettings;
use super::shared::Shared;
use super::statistics::{StatementKey, StatementMetrics};
use super::transaction::{Block, SqlTransaction, Work, needs_block};
use super::utility::set_modes;
use super::{Output, TransactionStatus, notifications, slow_log};
use crate::ddl::{SchemaChanges, TxnPosition, audit_commit};
use crate::notify::NotifySavepoint;

/// Runs the statements of a session, and owns its current transaction and its portals.
pub(super) struct Runner {
    session: Arc<Shared>,
    pub(super) txn: Option<SqlTransaction>,
    pub(super) portals: Portals,
    metrics: StatementMetrics,
}

/// The state before an attempt to run a statement, which a retry restores.
struct Attempt {
    checkpoint: Checkpoint,
    settings: SessionSettings,
    notifications: NotifySavepoint,
    /// Whether the KV transaction had not begun yet. A retry can then replace it with a new one.
    is_first: bool,
}

impl Runner {
    pub(super) fn new(session: Arc<Shared>) -> Self {
        Self { session, txn: None, portals: Portals::default(), metrics: StatementMetrics::default() }
    }

    pub(super) fn status(&self) -> TransactionStatus {
        match self.txn.as_ref().map(|txn| txn.block) {
            None | Some(Block::Implicit) => TransactionStatus::Idle,
            Some(Block::Explicit) => TransactionStatus::InTransaction,
            Some(Block::Failed) => TransactionStatus::Failed,
        }
    }

    /// Fails with SQLSTATE 25P02 if the transaction has failed and does not accept `query`.
    pub(super) fn check_accepts(&self, query: &Query) -> Result<()> {
        self.check_not_failed().or_else(|error| if query.ends_failure() { Ok(()) } else { Err(error) })
    }

    /// Fails with SQLSTATE 25P02 if the transaction has failed.
    pub(super) fn check_not_failed(&self) -> Result<()> {
        if self.status() == TransactionStatus::Failed {
            let message = "current transaction is aborted, commands ignored until end of transaction block";
            return Err(error!(IN_FAILED_SQL_TRANSACTION, "{message}"));
        }
        Ok(())
    }

    /// Runs the statements of one message, and stops at the first error. The caller must then call [`Self::fail`].
    ///
    /// If `rows` holds the remaining rows of a suspended portal, the statement continues with them. On return, it holds
    /// the rows of the last statement that have not been sent.
    pub(super) fn run<'a>(
        &'a mut self,
        mut calls: Calls<'a>,
        rows: &'a mut Option<Box<Rows>>,
        request: &'a mut Request<'_>,
    ) -> BoxFuture<'a, Result<()>> {
        // An `async fn` is compiled again in each crate that awaits it. A boxed future is compiled only here.
        // With `Box::pin`, it would be built on the stack and then copied.
        let memory = Box::new_uninit();
        let run = async move {
            let watched = request.log.settings.lock_waits.then(|| Arc::clone(&self.session));
            let statements = pin!(async {
                while calls.count() > 0 {
                    match self.run_transaction(calls, rows, request).await {
                        Ok(count) => calls = calls.after(count),
                        Err(error) => {
                            self.end_statement(request, Some(error.state));
                            return Err(error);
                        }
                    }
                }
                Ok(())
            });
            slow_log::observe(watched, statements).await
        };
        let run = Box::write(memory, run);
        Box::into_pin(run)
    }

    /// Runs `calls` until the transaction ends or none is left, and retries the transaction if possible. Returns the
    /// number of statements that have completed.
    async fn run_transaction(
        &mut self,
        calls: Calls<'_>,
        rows: &mut Option<Box<Rows>>,
        request: &mut Request<'_>,
    ) -> Result<usize> {
        let (checkpoint, begins_here) = (request.checkpoint(), self.txn.is_none());
        request.reset_retries();
        loop {
            let result = self.attempt_transaction(calls, rows, request).await;
            if let Err(error) = &result {
                request.check_starvation(checkpoint, error, self.txn.as_ref().and_then(|txn| txn.work.as_ref()));
            }
            match result {
                Err(error) if begins_here && request.may_retry(checkpoint, &error) => {
                    *rows = None;
                    Box::pin(self.roll_back()).await;
                    Box::pin(request.rewind(checkpoint)).await?;
                }
                result => return result,
            }
        }
    }

    async fn attempt_transaction(
        &mut self,
        calls: Calls<'_>,
        rows: &mut Option<Box<Rows>>,
        request: &mut Request<'_>,
    ) -> Result<usize> {
        for position in 0..calls.count() {
            let (completion, is_last) = match calls {
                Calls::Parsed(calls) => {
                    (self.run_statement(&calls[position], rows, request).await?, calls[position].is_last)
                }
                Calls::Script(sql, statements) => {
                    let (extent, is_last) = (&statements[position], position + 1 == statements.len());
                    let result = Box::pin(self.run_text(&sql[extent.clone()], is_last, rows, request)).await;
                    (result.map_err(|error| relocate(error, extent.start))?, is_last)
                }
            };
            // Commit before the last `CommandComplete` is sent, because a client takes that as proof of the commit.
            if is_last || self.txn.as_ref().is_some_and(|txn| txn.commits_at_once) {
                self.commit_implicit(request).await?;
            }
            self.end_statement(request, None);
            request.outbox.push(completion);
            if position + 1 < calls.count() {
                *rows = None;
                self.session.interruptible(None, pin!(request.outbox.flush_if_full())).await?;
                self.session.work.yield_after_batch().await;
            }
            if self.txn.is_none() {
                return Ok(position + 1);
            }
        }
        Ok(calls.count())
    }

    /// Parses and runs one statement of a script.
    async fn run_text(
        &mut self,
        text: &str,
        is_last: bool,
        rows: &mut Option<Box<Rows>>,
        request: &mut Request<'_>,
    ) -> Result<Output> {
        let query = parse_statement(text, &self.session)?;
        self.run_statement(&simple_call(&query, false, is_last), rows, request).await
    }

    /// Runs one statement, with retries. Returns its `CommandComplete` or `PortalSuspended` message.
    async fn run_statement(
        &mut self,
        call: &Call<'_>,
        rows: &mut Option<Box<Rows>>,
        request: &mut Request<'_>,
    ) -> Result<Output> {
        let session = Arc::clone(&self.session);
        self.show_activity(call.query, request.begin_statement());
        request.update_limits();
        request.log.begin_statement(call);
        self.check_accepts(call.query)?;
        let position = match (self.txn.is_none() && call.is_only, call.is_last) {
            (true, true) => TxnPosition::Only,
            (true, false) => TxnPosition::FirstInPipeline,
            (false, _) => TxnPosition::InBlock,
        };
        session.is_only_statement.store(position == TxnPosition::Only, Ordering::Relaxed);
        let txn = self.txn.get_or_insert_with(|| SqlTransaction::begin(&session, Block::Implicit));
        if let Some(control) = call.query.as_control() {
            let tag = self.control(control, call.query, request).await?;
            return Ok(Output::CommandComplete(tag.to_owned()));
        }
        if position == TxnPosition::Only && only_fills_new_table(call.query) {
            // A schema change commits well after its snapshot, so a source that keeps changing would fail every
            // validation of its reads. The statement reads one snapshot at any level, and changes no existing row.
            let mut modes = session.modes();
            modes.isolation = Isolation::ReadCommitted;
            session.settings.lock().set_modes(modes);
        }
        let is_read_committed = session.modes().isolation == Isolation::ReadCommitted;
        let outer_retries = is_read_committed.then(|| request.suspend_retries());
        let result = loop {
            let attempt = Attempt::begin(&session, txn, request);
            let (deadline, roles) = (request.limits().deadline, session.roles());
            let is_restartable = request.usage.retries == 0 && (attempt.is_first || is_read_committed);
            let portals = &mut self.portals;
            let executor = Executor { session: &session, txn, portals, request, call, position, is_restartable };
            let result = session.interruptible(deadline, pin!(executor.run(rows))).await;
            match result {
                Ok(completion) => break Ok(completion),
                Err(error) => {
                    let error = session.confirm_denial(error, &roles).await;
                    if let Err(error) = Box::pin(attempt.prepare_retry(error, &session, txn, request)).await {
                        break Err(txn.note_failure(error, &session));
                    }
                }
            }
        };
        if let Some(retries) = outer_retries {
            request.resume_retries(retries);
        }
        txn.end_statement().await;
        request.usage.round_trips += txn.work.as_mut().map_or(0, Work::take_round_trips);
        let mut sequences = session.sequences.lock().await;
        if sequences.has_reserved() {
            sequences.end_statement(session.node.deadline()).await;
        }
        result
    }

    /// Shows `query` as the session's running statement in `pg_stat_activity`.
    fn show_activity(&self, query: &Query, time: i64) {
        let summary = Arc::clone(query.summary());
        if let Some(span) = current_span() {
            span.set_text("db.query.text", &summary.normalized);
        }
        let mut activity = self.session.activity.lock();
        activity.state = "active";
        activity.statement_time = time;
        activity.query = Some(summary);
        activity.progress = None;
    }

    /// Adds the statement that was last passed to [`Self::show_activity`] to the node's statistics and its log, and
    /// sends its warnings.
    fn end_statement(&mut self, request: &mut Request<'_>, error: Option<SqlState>) {
        let Shared { node, user, user_created, database, activity, .. } = &*self.session;
        let (query, warnings) = {
            let mut activity = activity.lock();
            (activity.query.clone(), std::mem::take(&mut activity.warnings))
        };
        warnings.into_iter().for_each(|warning| request.warn(warning));
        let Some(query) = query else { return };
        let key = StatementKey {
            text: Arc::clone(&query.normalized),
            user: Arc::clone(user),
            user_created: *user_created,
            database: *database,
        };
        let (time, mut usage) = request.end_statement();
        if error.is_some() {
            // A statement can fail in its commit, after it has counted its rows.
            usage.rows = 0;
        }
        self.metrics.record(query.kind, time);
        self.session.counters.count_rows(query.kind, usage.rows);
        node.statistics.record(key, time, &usage, error.is_some());
        request.log.end_statement(&self.session, &query, (time, &usage), error);
    }

    /// Runs a transaction control statement, and returns its tag.
    async fn control(
        &mut self,
        statement: &TransactionStmt,
        query: &Query,
        request: &mut Request<'_>,
    ) -> Result<&'static str> {
        use TransactionStmtKind as Kind;
        let (session, name) = (&self.session, &statement.savepoint_name);
        let txn = self.txn.as_mut().ok_or_else(|| SqlError::internal("a statement has no transaction"))?;
        let is_implicit = txn.block == Block::Implicit;
        match statement.kind() {
            kind @ (Kind::TransStmtBegin | Kind::TransStmtStart) => {
                if !is_implicit {
                    request.warn(error!(ACTIVE_SQL_TRANSACTION, "there is already a transaction in progress"));
                }
                set_modes(session, txn, &statement.options, query.parsed.as_of.as_deref())?;
                txn.block = Block::Explicit;
                Ok(if kind == Kind::TransStmtBegin { "BEGIN" } else { "START TRANSACTION" })
            }
            Kind::TransStmtCommit if is_implicit && statement.chain => Err(needs_block("COMMIT AND CHAIN")),
            Kind::TransStmtRollback if is_implicit && statement.chain => Err(needs_block("ROLLBACK AND CHAIN")),
            kind @ (Kind::TransStmtCommit | Kind::TransStmtRollback) => {
                if is_implicit {
                    request.warn(error!(NO_ACTIVE_SQL_TRANSACTION, "there is no transaction in progress"));
                }
                let commits = kind == Kind::TransStmtCommit && txn.block != Block::Failed;
                self.end_block(commits, statement.chain, request).await
            }
            Kind::TransStmtSavepoint if is_implicit => Err(needs_block("SAVEPOINT")),
            Kind::TransStmtRelease if is_implicit => Err(needs_block("RELEASE SAVEPOINT")),
            Kind::TransStmtRollbackTo if is_implicit => Err(needs_block("ROLLBACK TO SAVEPOINT")),
            Kind::TransStmtSavepoint => {
                Box::pin(txn.add_savepoint(name, session, self.portals.next_number())).await.map(|()| "SAVEPOINT")
            }
            Kind::TransStmtRelease => Box::pin(txn.release_savepoint(name)).await.map(|()| "RELEASE"),
            Kind::TransStmtRollbackTo => {
                let portal_number = session.unless_terminated(Box::pin(txn.roll_back_to(name, session))).await??;
                self.portals.close_after(portal_number);
                Ok("ROLLBACK")
            }
            _ => Err(SqlError::unsupported("two-phase commit")),
        }
    }

    /// Implements `COMMIT` and `ROLLBACK`. With `chain`, begins a block with the same modes.
    async fn end_block(&mut self, commits: bool, chain: bool, request: &mut Request<'_>) -> Result<&'static str> {
        let chained = self.txn.as_ref().filter(|_| chain).map(|txn| (txn.chained_modes(&self.session), txn.as_of));
        if commits {
            // The block ends even if the commit fails. As an implicit transaction, it is then rolled back by `fail`
            // instead of being marked as failed.
            self.txn.iter_mut().for_each(|txn| txn.block = Block::Implicit);
            self.commit_implicit(request).await?;
        } else {
            Arc::clone(&self.session).unless_terminated(Box::pin(self.roll_back())).await?;
        }
        if let Some((modes, as_of)) = chained {
            let txn = self.txn.insert(SqlTransaction::begin(&self.session, Block::Explicit));
            (txn.first_modes, txn.as_of) = (modes, as_of);
            self.session.settings.lock().set_modes(modes);
        }
        Ok(if commits { "COMMIT" } else { "ROLLBACK" })
    }

    /// Calls [`Self::commit_implicit`] for a message that has no statement. A slow commit is logged with the last one.
    pub(super) fn commit_pending<'a>(&'a mut self, request: &'a mut Request<'_>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let watched = request.log.settings.lock_waits.then(|| Arc::clone(&self.session));
            let commit = pin!(async {
                let result = self.commit_implicit(request).await;
                let ((time, usage), query) = (request.end_statement(), self.session.activity.lock().query.clone());
                // The statement itself has been logged already.
                (request.log.settings.durations, request.log.settings.statements) = (false, None);
                let error = result.as_ref().err().map(|error| error.state);
                query.iter().for_each(|query| request.log.end_statement(&self.session, query, (time, &usage), error));
                result
            });
            slow_log::observe(watched, commit).await
        })
    }

    /// Commits the implicit transaction, and waits for the index builds that it has started. Does nothing if a block is
    /// open, so `COMMIT` first makes its block implicit. After an error, the caller must roll back.
    ///
    /// The error of an index build is returned although the transaction has committed.
    async fn commit_implicit(&mut self, request: &mut Request<'_>) -> Result<()> {
        if self.status() != TransactionStatus::Idle {
            return Ok(());
        }
        let (session, deadline) = (Arc::clone(&self.session), request.limits().deadline);
        self.portals.close_unless_holdable();
        if let Some(txn) = self.txn.as_mut().filter(|txn| txn.work.is_some()) {
            // Only `WITH HOLD` cursors are left. Read their remaining rows while the transaction still exists.
            if !self.portals.is_empty() {
                session.interruptible(deadline, pin!(self.portals.materialize(&session, request.limits()))).await?;
            }
            if txn.work.as_ref().is_some_and(|work| !work.deferred.is_empty()) {
                Box::pin(check_deferred(&session, txn, request)).await?;
            }
            txn.end_declared_reads(&session).await?;
        }
        let has_notify_commands = session.notifications.has_commands();
        if let Some(txn) = self.txn.as_mut().filter(|_| has_notify_commands) {
            Box::pin(notifications::before_commit(&session, txn, request.limits())).await?;
        }
        let (mut schema_changes, mut changed_roles) = (None, false);
        if let Some(txn) = &mut self.txn
            && let Some(work) = &mut txn.work
        {
            changed_roles = work.catalog.has_changed_roles();
            commit_work(&session, work, request).await?;
            schema_changes = work.schema_changes.take();
            txn.work = None;
        }
        // No retry may go back to a point before the commit.
        session.note_side_effect();
        session.settings.lock().commit();
        self.end_transaction(true).await;
        if has_notify_commands {
            Box::pin(notifications::after_commit(&session)).await;
        }
        if changed_roles {
            session.node.roles.refresh(session.node.deadline()).await;
        }
        match schema_changes {
            Some(mut changes) => Box::pin(await_builds(&session, &mut changes, deadline)).await,
            None => Ok(()),
        }
    }

    async fn roll_back(&mut self) {
        if let Some(txn) = &mut self.txn {
            *self.session.settings.lock() = txn.settings_before.clone();
            txn.discard_work().await;
        }
        self.session.notifications.end_transaction(false);
        self.end_transaction(false).await;
    }

    async fn end_transaction(&mut self, is_committed: bool) {
        self.portals.end_transaction(is_committed);
        if self.txn.is_some() {
            self.txn = None;
            self.session.activity.lock().end_transaction();
            self.session.counters.count_transaction(is_committed);
            if self.session.has_used_advisory_locks() {
                self.session.advisory_locks.lock().await.end_transaction().await;
            }
        }
    }

    /// Handles an error: rolls back an implicit transaction, or marks a block as failed.
    pub(super) async fn fail(&mut self) {
        let session = Arc::clone(&self.session);
        let rollback = async {
            match self.txn.as_mut().filter(|txn| txn.block != Block::Implicit) {
                Some(txn) => txn.fail(&session).await,
                None => self.roll_back().await,
            }
        };
        // The caller reports a termination in place of its error.
        let _ = session.unless_terminated(Box::pin(rollback)).await;
    }
}

impl Attempt {
    fn begin(session: &Shared, txn: &SqlTransaction, request: &Request<'_>) -> Self {
        let settings = session.settings.lock().clone();
        let notifications = session.notifications.savepoint();
        Self { checkpoint: request.checkpoint(), settings, notifications, is_first: txn.work.is_none() }
    }

    /// Returns to the state before the attempt, or returns `error` if the statement cannot be repeated.
    async fn prepare_retry(
        self,
        error: SqlError,
        session: &Shared,
        txn: &mut SqlTransaction,
        request: &mut Request<'_>,
    ) -> Result<()> {
        // A retry would keep advisory locks, which may be part of the deadlock.
        if error.state == SqlState::DEADLOCK_DETECTED && !session.advisory_locks.lock().await.is_empty() {
            session.note_side_effect();
        }
        request.check_starvation(self.checkpoint, &error, txn.work.as_ref());
        if !request.may_retry(self.checkpoint, &error) || !txn.undo_statement(self.is_first, &error).await {
            return Err(error);
        }
        *session.settings.lock() = self.settings;
        session.notifications.rollback_to(self.notifications);
        request.rewind(self.checkpoint).await
    }
}

/// Runs the deferred constraint checks as a statement of their own, so that READ COMMITTED can repeat them.
async fn check_deferred(session: &Arc<Shared>, txn: &mut SqlTransaction, request: &mut Request<'_>) -> Result<()> {
    loop {
        let (attempt, limits) = (Attempt::begin(session, txn, request), request.limits());
        let check = async {
            let context = txn.begin_statement(session, limits).await?.context(session);
            context.deferred.check_all(&context).await
        };
        let result = session.interruptible(limits.deadline, pin!(check)).await;
        match result {
            Ok(()) => break,
            Err(error) => attempt.prepare_retry(error, session, txn, request).await?,
        }
    }
    txn.end_statement().await;
    Ok(())
}

/// Waits for the index builds of a transaction that has committed.
async fn await_builds(session: &Shared, schema_changes: &mut SchemaChanges, deadline: Option<Duration>) -> Result<()> {
    let result = session.interruptible(deadline, pin!(schema_changes.after_commit(&session.node.router).map(Ok))).await;
    match result {
        Ok(built) => built,
        Err(cause) => Box::pin(schema_changes.interrupt_builds(cause)).await,
    }
}

/// Commits the KV transaction.
async fn commit_work(session: &Arc<Shared>, work: &mut Work, request: &mut Request<'_>) -> Result<()> {
    let limits = request.limits();
    work.catalog.txn().set_limits(limits);
    work.apply_fence(session).await?;
    work.writer_roles.check(session)?;
    work.writer_roles.commit_after_grants(work.catalog.txn()).await?;
    let has_objects = work.schema_changes.is_some() || work.catalog.may_commit_objects();
    if has_objects {
        let prepare = Box::pin(async {
            let context = work.context(session);
            context.catalog.admit_changes().await?;
            work.schema_changes(session).before_commit(&context).await
        });
        session.interruptible(limits.deadline, prepare).await?;
    }
    session.check_interrupts().await?;
    if session.has_used_advisory_locks() {
        work.rely_on_advisory_locks(session).await?;
    }
    // The commit ignores cancel requests, and handles its own timeout, because its outcome may be unknown then.
    let audited = if has_objects { audit_commit(&session.login.auditor, &work.catalog) } else { Vec::new() };
    let result = work.catalog.commit().await;
    for action in audited {
        action.finish(result.as_ref().map(drop).map_err(|error| error.state.code()));
    }
    request.usage.round_trips += work.take_round_trips();
    match result {
        Err(error) if error.state == SqlState::UNIQUE_VIOLATION => {
            // The only statement has left this check to the commit. It would have failed before its `RETURNING` rows.
            request.outbox.withdraw_rows();
            return Err(work.deferred.describe_duplicate(error));
        }
        result => session.notifications.set_committed_at(result?),
    }
    Ok(())
}
