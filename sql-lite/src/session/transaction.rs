//! The state of a SQL transaction: its block, its savepoints, and the KV transaction behind it.
//!
//! The KV transaction begins with the first statement that needs it. Until then the isolation level can change, and
//! after a conflict in that statement the KV transaction can be replaced without the client noticing.

use std::sync::Arc;

use flotilla_kv::{AsOf, Savepoint, TxnOptions};
use flotilla_sql_exec::catalog::{AdvisorySavepoint, CatalogSavepoint, LockScope, TxnCatalog};
use flotilla_sql_exec::exec::ExecContext;
use flotilla_sql_exec::exec::write::{DeferredChecks, DeferredSavepoint};
use flotilla_sql_exec::transaction::{TimeLimits, Transaction};
use flotilla_sql_functions::context::{Environment, LaterCatalog, Reservation, TransactionModes};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::Snapshot;
use flotilla_sql_types::value::{Type, from_text};
use flotilla_types::{Isolation, Timestamp};

use super::authorization::WriterRoles;
use super::fences::Fences;
use super::read_only::Reader;
use super::settings::SessionSettings;
use super::shared::Shared;
use crate::ddl::SchemaChanges;
use crate::notify::NotifySavepoint;

/// Maximum number of savepoints that exist at a time.
const SAVEPOINTS_MAX: usize = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Block {
    /// Commits at the end of the query string, or at `Sync`.
    Implicit,
    /// Started by `BEGIN`.
    Explicit,
    /// An explicit block after an error. It accepts only a rollback.
    Failed,
}

/// A KV transaction with everything that commits or rolls back together with it.
pub(super) struct Work {
    pub(super) catalog: TxnCatalog,
    pub(super) deferred: DeferredChecks,
    /// Created by the first statement or commit that needs it.
    pub(super) schema_changes: Option<Box<SchemaChanges>>,
    pub(super) writer_roles: WriterRoles,
    /// The `Environment::later` of the current statement.
    later: Option<LaterCatalog>,
    fences: Fences,
    is_historical: bool,
    pub(super) has_fixed_snapshot: bool,
    /// Whether the transaction has consisted of one statement outside a block so far.
    is_single_statement: bool,
    counted_round_trips: u64,
}

/// The state of a [`Work`] at one point.
struct Mark {
    data: Savepoint,
    catalog: CatalogSavepoint,
    deferred: DeferredSavepoint,
}

impl Work {
    /// Begins a KV transaction and its first statement.
    pub(super) async fn begin(session: &Shared, as_of: Option<Timestamp>, limits: TimeLimits) -> Result<Self> {
        Box::pin(Self::begin_with(session, as_of, limits, false)).await
    }

    /// Like [`Self::begin`]. With `awaits_poll`, calls [`Transaction::poll_before_reading`].
    async fn begin_with(
        session: &Shared,
        as_of: Option<Timestamp>,
        limits: TimeLimits,
        awaits_poll: bool,
    ) -> Result<Self> {
        // This comes first, so that the transaction's timestamp is above the end of the repair.
        let awaits_repair = session.node.catalog.awaits_repair(as_of, || session.node.deadline()).await?;
        let modes = session.modes();
        let options = TxnOptions { isolation: modes.isolation, as_of: as_of.map(AsOf::At), ..TxnOptions::default() };
        let txn = Transaction::begin(&session.router, options)?;
        txn.set_limits(limits);
        txn.charge_to(&session.memory).await?;
        let mut work = Self {
            catalog: session.node.catalog.attach_with(
                txn,
                as_of,
                as_of.is_none().then(|| session.temporary_schema.clone()),
            ),
            deferred: DeferredChecks::default(),
            schema_changes: None,
            writer_roles: WriterRoles::new(session),
            later: None,
            fences: Fences::default(),
            is_historical: as_of.is_some(),
            has_fixed_snapshot: as_of.is_none() && super::snapshots::is_fixed(modes),
            is_single_statement: false,
            counted_round_trips: 0,
        };
        work.catalog.show_locks_in(&session.locks);
        if awaits_repair {
            work.catalog.set_awaits_repair();
        }
        let _permit = work.catalog.require_admission().await?;
        work.apply_fence(session).await?;
        // The descriptors must be those of the final snapshot.
        if work.has_fixed_snapshot {
            Box::pin(work.catalog.txn().fix_snapshot()).await?;
        } else if awaits_poll {
            Box::pin(work.catalog.txn().poll_before_reading()).await?;
        }
        work.catalog.begin_statement().await?;
        if as_of.is_some() {
            work.later = session.later_catalog(&work.catalog).await?;
        }
        Ok(work)
    }

    pub(super) fn schema_changes(&mut self, session: &Shared) -> &mut SchemaChanges {
        self.schema_changes.get_or_insert_with(|| Box::new(SchemaChanges::new(session.node.ddl.clone())))
    }

    /// Returns whether the next statement is prepared with this transaction's descriptors instead of the node's.
    pub(super) fn keeps_descriptors(&self) -> bool {
        self.is_historical || self.catalog.version().is_none()
    }

    /// Applies the setting `flotilla.fence`. Call this before a statement takes its snapshot, and before the commit.
    pub(super) async fn apply_fence(&mut self, session: &Shared) -> Result<()> {
        if self.is_historical || session.settings.lock().current().fence.is_none() {
            return Ok(());
        }
        Box::pin(self.fences.add_current(session, self.catalog.txn())).await
    }

    /// Makes the commit depend on the session's advisory locks. A single query writes no row and reads one snapshot,
    /// so it relies on none, and taking many locks one by one does not validate all the earlier ones each time.
    pub(super) async fn rely_on_advisory_locks(&self, session: &Shared) -> Result<()> {
        let (locks, txn) = (session.advisory_locks.lock().await, self.catalog.txn());
        if locks.is_empty() {
            return Ok(());
        }
        let is_query = self.is_single_statement && !self.catalog.has_written_anything() && !txn.has_record().await;
        if is_query { Ok(()) } else { locks.add_conditions(txn).await }
    }

    /// Returns whether each statement reads a new snapshot.
    pub(super) fn is_read_committed(&self) -> bool {
        self.catalog.txn().isolation() == Isolation::ReadCommitted && !self.is_historical
    }

    /// Returns the context of the current statement, with the latest descriptors of the transaction.
    pub(super) fn context(&self, session: &Arc<Shared>) -> ExecContext {
        let mut env = session.environment(self.catalog.for_planning());
        let fields = &mut *env;
        fields.later.clone_from(&self.later);
        self.catalog.add_own_statistics(&mut fields.statistics);
        fields.awaits_repair = self.catalog.awaits_repair();
        if self.is_historical {
            let modes = TransactionModes { is_read_only: true, ..env.settings.modes() };
            Arc::make_mut(&mut env.settings).set_modes(modes);
        }
        ExecContext {
            memory: env.statement_memory.clone(),
            env,
            catalog: self.catalog.clone(),
            deferred: self.deferred.clone(),
            effects: Arc::<Shared>::clone(session),
            listed_rows: 0,
            is_restartable: false,
        }
    }

    /// Returns the number of round trips since the last call.
    pub(super) fn take_round_trips(&mut self) -> u64 {
        let total = self.catalog.txn().round_trips();
        total - std::mem::replace(&mut self.counted_round_trips, total)
    }

    async fn mark(&mut self) -> Result<Mark> {
        let data = self.catalog.txn().savepoint().await?;
        Ok(Mark { data, catalog: self.catalog.savepoint(), deferred: self.deferred.savepoint() })
    }

    async fn roll_back_to(&mut self, mark: &Mark) -> Result<()> {
        self.catalog.txn().rollback_to(mark.data).await?;
        self.catalog.rollback_to(&mark.catalog);
        self.deferred.rollback_to(&mark.deferred);
        Ok(())
    }

    /// Like [`Self::roll_back_to`], but also releases the locks that were taken since.
    async fn roll_back_and_unlock(&mut self, mark: &Mark) -> Result<()> {
        // The limits are those of the last statement, and may have expired.
        self.catalog.txn().set_limits(TimeLimits::default());
        self.catalog.txn().rollback_and_unlock(mark.data).await?;
        self.roll_back_to(mark).await
    }

    async fn release(&mut self, mark: Mark) {
        self.catalog.txn().release(mark.data).await;
    }
}

struct NamedSavepoint {
    name: String,
    /// `None` until the KV transaction has begun.
    mark: Option<Mark>,
    lock_scope: LockScope,
    advisory: AdvisorySavepoint,
    notifications: NotifySavepoint,
    settings: SessionSettings,
    portal_number: u64,
    /// The memory of the savepoint itself. The settings and descriptors that it keeps have their own reservations.
    _memory: Reservation,
}

pub(super) struct SqlTransaction {
    pub(super) block: Block,
    /// The timestamp of `AS OF SYSTEM TIME`.
    pub(super) as_of: Option<Timestamp>,
    /// The settings that a rollback restores.
    pub(super) settings_before: SessionSettings,
    /// The modes before any `BEGIN` or `SET TRANSACTION`: the session's defaults, or those that `AND CHAIN` has kept.
    pub(super) first_modes: TransactionModes,
    pub(super) work: Option<Work>,
    /// Set by a statement that cannot run in a block, so that the rest of a pipeline does not join its transaction.
    pub(super) commits_at_once: bool,
    /// `None` once a statement has tried to write or lock rows that other sessions can see, or to change the schema.
    pub(super) reader: Option<Reader>,
    savepoints: Vec<NamedSavepoint>,
    /// The start of the running statement, under READ COMMITTED.
    statement_start: Option<Mark>,
    /// Why no savepoint can recover the failed block, whose KV transaction has been rolled back.
    unrecoverable: Option<SqlError>,
}

impl SqlTransaction {
    pub(super) fn begin(session: &Shared, block: Block) -> Self {
        let settings_before = session.settings.lock().clone();
        let mut activity = session.activity.lock();
        activity.transaction_time = Some(activity.statement_time);
        Self {
            block,
            as_of: None,
            first_modes: settings_before.current().modes(),
            settings_before,
            work: None,
            commits_at_once: false,
            reader: Some(Reader::default()),
            savepoints: Vec::new(),
            statement_start: None,
            unrecoverable: None,
        }
    }

    /// Returns the modes that `AND CHAIN` passes on. As in PostgreSQL, an error has undone those that were chosen since
    /// the last savepoint, or else since the start of the block.
    pub(super) fn chained_modes(&self, session: &Shared) -> TransactionModes {
        match self.block {
            Block::Failed => self.savepoints.last().map_or(self.first_modes, |last| last.settings.current().modes()),
            Block::Implicit | Block::Explicit => session.modes(),
        }
    }

    /// Returns whether it is too late to choose the isolation level.
    pub(super) const fn is_started(&self) -> bool {
        self.work.is_some() || self.has_savepoints()
    }

    const fn has_savepoints(&self) -> bool {
        !self.savepoints.is_empty()
    }

    /// Starts a statement that uses the KV transaction, and begins that if necessary.
    pub(super) async fn begin_statement(&mut self, session: &Shared, limits: TimeLimits) -> Result<&mut Work> {
        let awaits_poll = self.reader.as_ref().is_some_and(Reader::awaits_poll);
        let work = match &mut self.work {
            Some(work) => {
                work.is_single_statement = false;
                work.catalog.txn().set_limits(limits);
                work.apply_fence(session).await?;
                // `READ ONLY` may follow statements that have read no table.
                if awaits_poll {
                    Box::pin(work.catalog.txn().poll_before_reading()).await?;
                }
                work.catalog.begin_statement().await?;
                work.later = if work.is_historical { session.later_catalog(&work.catalog).await? } else { None };
                work
            }
            slot => {
                let mut work = Work::begin_with(session, self.as_of, limits, awaits_poll).await?;
                work.is_single_statement = self.block == Block::Implicit;
                // Only the client can retry a block whose later statement finds an uncertain version.
                if self.block == Block::Explicit {
                    work.catalog.txn().start_clock_poll().await;
                }
                for savepoint in &mut self.savepoints {
                    savepoint.mark = Some(work.mark().await?);
                }
                slot.insert(work)
            }
        };
        if session.has_used_advisory_locks() {
            let holders = session.advisory_locks.lock().await.holders();
            work.catalog.txn().set_dependents(holders);
        }
        if work.is_read_committed() {
            self.statement_start = Some(work.mark().await?);
        }
        Ok(work)
    }

    /// Ends the running statement, and keeps its changes.
    pub(super) async fn end_statement(&mut self) {
        if let (Some(work), Some(mark)) = (&self.work, &self.statement_start) {
            work.catalog.txn().release(mark.data).await;
        }
        self.statement_start = None;
    }

    /// Undoes the running statement so that it can be repeated, and returns whether that was possible. `is_first` says
    /// that the KV transaction had not begun before it.
    pub(super) async fn undo_statement(&mut self, is_first: bool, error: &SqlError) -> bool {
        // The locks are kept, so the next attempt need not wait for them again, but would repeat a deadlock.
        // If a relation that an earlier statement used has changed, every attempt would fail.
        if let (Some(work), Some(mark)) = (&mut self.work, self.statement_start.take())
            && error.state != SqlState::DEADLOCK_DETECTED
            && !work.catalog.txn().has_lost_lock()
            && work.roll_back_to(&mark).await.is_ok()
            && work.catalog.txn().check_guards().await.is_ok()
        {
            work.release(mark).await;
            work.catalog.txn().repeat_statement().await;
            return true;
        }
        if is_first {
            self.discard_work().await;
        }
        is_first
    }

    /// Rolls back the KV transaction, which releases its locks.
    pub(super) async fn discard_work(&mut self) {
        self.statement_start = None;
        self.savepoints.iter_mut().for_each(|savepoint| savepoint.mark = None);
        if let Some(Work { catalog, .. }) = self.work.take() {
            catalog.rollback().await;
        }
    }

    pub(super) async fn add_savepoint(&mut self, name: &str, session: &Shared, portal_number: u64) -> Result<()> {
        if self.savepoints.len() >= SAVEPOINTS_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a transaction can have at most {SAVEPOINTS_MAX} savepoints")
                .with_hint("Release the savepoints that are no longer needed."));
        }
        let catalog_bytes = self.work.as_ref().map_or(0, |work| work.catalog.savepoint_bytes());
        let _memory = session.memory.reserve_bytes(size_of::<NamedSavepoint>() + name.len() + catalog_bytes)?;
        let mark = match &mut self.work {
            Some(work) => Some(work.mark().await?),
            None => None,
        };
        let advisory = session.advisory_locks.lock().await.savepoint();
        let settings = session.settings.lock().clone();
        let lock_scope = self.work.as_ref().map(|work| work.catalog.begin_lock_scope()).unwrap_or_default();
        let (name, notifications) = (name.to_owned(), session.notifications.savepoint());
        self.savepoints.push(NamedSavepoint {
            name,
            mark,
            lock_scope,
            advisory,
            notifications,
            settings,
            portal_number,
            _memory,
        });
        Ok(())
    }

    /// Removes a savepoint and all later ones.
    pub(super) async fn release_savepoint(&mut self, name: &str) -> Result<()> {
        let position = self.find_savepoint(name)?;
        let mark = self.savepoints.drain(position..).next().and_then(|savepoint| savepoint.mark);
        if let (Some(work), Some(mark)) = (&mut self.work, mark) {
            work.release(mark).await;
        }
        Ok(())
    }

    /// Returns to a savepoint, which is kept. Returns the number after which portals must be closed.
    pub(super) async fn roll_back_to(&mut self, name: &str, session: &Shared) -> Result<u64> {
        let position = self.find_savepoint(name)?;
        self.savepoints.truncate(position + 1);
        self.undo_last_savepoint(session).await?;
        let savepoint = &self.savepoints[position];
        *session.settings.lock() = savepoint.settings.clone();
        self.block = Block::Explicit;
        Ok(savepoint.portal_number)
    }

    /// Marks the block as failed. As in PostgreSQL, the locks that no `ROLLBACK TO` can keep are released at once.
    pub(super) async fn fail(&mut self, session: &Shared) {
        self.block = Block::Failed;
        if self.has_savepoints() {
            let Err(error) = self.undo_last_savepoint(session).await else { return };
            self.unrecoverable = Some(error);
        }
        self.discard_work().await;
        session.advisory_locks.lock().await.end_transaction().await;
    }

    /// Undoes the writes and releases the locks since the newest savepoint.
    async fn undo_last_savepoint(&mut self, session: &Shared) -> Result<()> {
        if let Some(error) = &self.unrecoverable {
            return Err(error.clone());
        }
        self.statement_start = None;
        let Some(savepoint) = self.savepoints.last() else { return Ok(()) };
        if let (Some(work), Some(mark)) = (&mut self.work, &savepoint.mark) {
            Box::pin(work.roll_back_and_unlock(mark)).await?;
            work.catalog.release_lock_scope(savepoint.lock_scope).await;
        }
        session.advisory_locks.lock().await.rollback_to(savepoint.advisory).await;
        session.notifications.rollback_to(savepoint.notifications);
        Ok(())
    }

    fn find_savepoint(&self, name: &str) -> Result<usize> {
        let position = self.savepoints.iter().rposition(|savepoint| savepoint.name == name);
        position.ok_or_else(|| error!(INVALID_SAVEPOINT_SPECIFICATION, "savepoint \"{name}\" does not exist"))
    }
}

/// Fails with SQLSTATE 25006 in a read-only transaction.
pub(super) fn check_writable(env: &Environment, command: &str) -> Result<()> {
    if env.settings.modes().is_read_only {
        return Err(error!(READ_ONLY_SQL_TRANSACTION, "cannot execute {command} in a read-only transaction"));
    }
    if env.rejects_writes() {
        return Err(error!(READ_ONLY_SQL_TRANSACTION, "cannot execute {command} while flotilla.read_only is on"));
    }
    Ok(())
}

/// Returns the error for a statement that needs `BEGIN` before it.
pub(super) fn needs_block(command: &str) -> SqlError {
    error!(NO_ACTIVE_SQL_TRANSACTION, "{command} can only be used in transaction blocks")
}

/// Evaluates the argument of `AS OF SYSTEM TIME`: a negative interval, a `timestamptz`, or a KV timestamp.
pub(super) fn resolve_as_of(text: &str, session: &Arc<Shared>) -> Result<Timestamp> {
    if let Ok(timestamp) = text.parse() {
        return Ok(timestamp);
    }
    let (env, now) = (session.environment(Snapshot::default()), i128::from(session.node.wall_time()));
    let micros = if text.trim_start().starts_with('-') || text.trim_end().ends_with("ago") {
        now + from_text(text, Type::INTERVAL, &env)?.as_interval()?.total_micros()
    } else {
        from_text(text, Type::TIMESTAMPTZ, &env)?.as_timestamp()?.into()
    };
    let latest = now + i128::try_from(env.clock.max_offset().as_micros()).unwrap_or(0);
    let nanos = u64::try_from(micros * 1000).ok().filter(|_| (1..=latest).contains(&micros));
    let invalid = || error!(INVALID_PARAMETER_VALUE, "AS OF SYSTEM TIME '{text}' is in the future or before 1970");
    nanos.map(Timestamp::from_wall).ok_or_else(invalid)
}
