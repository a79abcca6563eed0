//! The part of a session that its running statements, and other sessions of the node, can reach.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::{Router, TxnOwner};
use flotilla_sql_exec::catalog::{AdvisoryLocks, Sequences, SessionLocks, TemporarySchema, TxnRoles};
use flotilla_sql_functions::context::{
    ActivityQuery, Caller, CatalogRow, Environment, EnvironmentFields, Login, MemoryBudget, Progress, Reservation,
    ScanCount, SessionState, SessionTable, Settings, SpillAccount, TransactionModes, WorkMeter,
};
use flotilla_sql_planner::introspection;
use flotilla_sql_replication::StreamStatus;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Oid, Snapshot};
use flotilla_sql_types::value::{BaseType, Datum};
use flotilla_system::auth::READ_ALL_STATS;
use flotilla_system::slots::Slot;
use flotilla_types::budget::Consumer;
use flotilla_types::{ClusterVersion, Timestamp};
use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use rand_chacha::ChaCha12Rng;
use rand_xoshiro::Xoroshiro128StarStar;

use super::activity::{Collection, DatabaseCounters};
use super::engine::NodeState;
use super::portal::CursorList;
use super::prepared::PreparedStatements;
use super::query::Summary;
use super::settings::SessionSettings;
use super::temporaries::Temporaries;
use super::{CancelHandle, ConnectOptions, Departure};
use crate::notify::Notifications;

/// Maximum memory of a session's syntax trees, plans, parameters, settings, savepoints and schema changes, in bytes.
const SESSION_BYTES_MAX: usize = 128 << 20;
/// Maximum number of warnings that the functions of one statement send.
const WARNINGS_MAX: usize = 16;
/// Time for which a terminated session still waits for a rollback.
const ROLLBACK_GRACE: Duration = Duration::from_millis(100);

/// Nothing in here may hold an [`Environment`], which would form a reference cycle.
pub(super) struct Shared {
    pub(super) node: Arc<NodeState>,
    /// The node's router, for requests on behalf of the user.
    pub(super) router: Router,
    pub(super) process_id: i32,
    pub(super) cancel_secret: i32,
    /// The user who has logged in, and whose shares the session uses. Privileges are those of [`Self::current_role`].
    pub(super) user: Arc<str>,
    /// When the user was created, which tells it from an earlier user of the same name.
    pub(super) user_created: Timestamp,
    pub(super) login: Login,
    /// Whether the session accepts the commands of logical replication.
    pub(super) is_replication: bool,
    /// The role statements of the last transaction that has run a utility statement. It has none once it has ended.
    pub(super) txn_roles: Mutex<TxnRoles>,
    pub(super) database: Oid,
    pub(super) cancel: CancelHandle,
    pub(super) departure: Arc<Departure>,
    /// Everything that the session holds: `memory`, and the budgets of its statements.
    pub(super) total_memory: MemoryBudget,
    /// Whether `total_memory` is charged to an administrator.
    has_admin_share: AtomicBool,
    pub(super) memory: MemoryBudget,
    pub(super) temporaries: Temporaries,
    spill: SpillAccount,
    pub(super) settings: Mutex<SessionSettings>,
    pub(super) activity: Mutex<Activity>,
    pub(super) prepared: PreparedStatements,
    pub(super) cursors: CursorList,
    pub(super) sequences: AsyncMutex<Sequences>,
    pub(super) temporary_schema: TemporarySchema,
    pub(super) advisory_locks: AsyncMutex<AdvisoryLocks>,
    has_used_advisory_locks: AtomicBool,
    pub(super) notifications: Notifications,
    pub(super) client_address: Option<SocketAddr>,
    server_address: Option<SocketAddr>,
    pub(super) system_identifier: i64,
    /// See [`ConnectOptions::tls`].
    pub(super) tls: Option<(String, String)>,
    pub(super) start_time: i64,
    pub(super) locks: SessionLocks,
    pub(super) counters: Arc<DatabaseCounters>,
    rng: Arc<Mutex<ChaCha12Rng>>,
    seeded_rng: Mutex<Option<Xoroshiro128StarStar>>,
    side_effects: AtomicU64,
    /// See [`SessionState::is_repeating`].
    pub(super) is_repeating: AtomicBool,
    /// See [`SessionState::is_only_statement`].
    pub(super) is_only_statement: AtomicBool,
    /// Whether a conflict has failed a transaction that had only read, and none has written since (`read_only`).
    pub(super) is_failed_reader: AtomicBool,
    pub(super) work: WorkMeter,
}

/// What the session is doing. Times are `timestamptz` values.
pub(super) struct Activity {
    /// The `state` in `pg_stat_activity`.
    pub(super) state: &'static str,
    pub(super) transaction_time: Option<i64>,
    /// The result of `txid_current()`, once the transaction has called that.
    pub(super) transaction_id: Option<i64>,
    /// The number of transactions that the session has ended.
    pub(super) transactions: u64,
    pub(super) statement_time: i64,
    /// When `state` last changed to one that is not `active`.
    pub(super) idle_since: i64,
    /// The running statement, or else the last one.
    pub(super) query: Option<Arc<Summary>>,
    /// The progress of that statement, if it works on a whole table.
    pub(super) progress: Option<Progress>,
    /// What [`SessionState::collect_activity`] has last read in the transaction.
    pub(super) collection: Option<(Arc<Collection>, Reservation)>,
    /// The replication slots that it has read with that.
    pub(super) slots: Vec<Slot>,
    /// The status of the running replication stream.
    pub(super) stream: Weak<Mutex<StreamStatus>>,
    /// The warnings to send at the end of the statement.
    pub(super) warnings: Vec<SqlError>,
}

impl Activity {
    pub(super) fn end_transaction(&mut self) {
        (self.transaction_time, self.transaction_id, self.collection) = (None, None, None);
        self.transactions += 1;
    }

    /// Shows that a replication command has started at `time`.
    pub(super) fn begin_command(&mut self, time: i64) {
        (self.state, self.statement_time, self.query, self.progress) = ("active", time, None, None);
    }

    pub(super) fn running_progress(&self) -> Option<Progress> {
        self.progress.filter(|_| self.state == "active")
    }
}

impl Shared {
    pub(super) fn new(
        node: Arc<NodeState>,
        options: ConnectOptions,
        database: Oid,
        settings: SessionSettings,
        rng: ChaCha12Rng,
    ) -> Self {
        let now = node.wall_time();
        let user_created = node.roles.current().roles().get(&options.user).map(|role| role.created).unwrap_or_default();
        let consumer = Consumer::user(&options.user, node.is_admin(&options.user));
        let total_memory = node.memory.begin_session(&consumer);
        let turns = node.catalog.scheduler().turns(&options.user);
        let memory = total_memory.for_session(SESSION_BYTES_MAX);
        let router = node.router.for_user(&options.user).owned_by(TxnOwner::Session(options.process_id));
        let locks = SessionLocks::default();
        let cancel = CancelHandle::new(Arc::clone(&turns));
        let (notifier, handle) = (Arc::clone(&node.notifier), cancel.clone());
        let terminate = move |reason| handle.terminate(reason);
        let advisory =
            AdvisoryLocks::new(router.clone(), database, memory.clone(), locks.clone(), Arc::new(terminate.clone()));
        Self {
            notifications: Notifications::new(
                notifier,
                database,
                options.process_id,
                memory.clone(),
                Box::new(terminate),
            ),
            process_id: options.process_id,
            cancel_secret: options.cancel_secret,
            user: options.user.into(),
            user_created,
            login: options.login,
            is_replication: options.settings.iter().any(|(name, value)| name == "replication" && value == "database"),
            txn_roles: Mutex::default(),
            database,
            departure: Arc::new(Departure::new(router.clone(), cancel.clone(), locks.clone())),
            cancel,
            memory,
            temporaries: Temporaries::new(Arc::clone(&node), total_memory.clone()),
            total_memory,
            spill: node.memory.spill.account(&consumer),
            settings: Mutex::new(settings),
            activity: Mutex::new(Activity {
                state: "idle",
                transaction_time: None,
                transaction_id: None,
                transactions: 0,
                statement_time: now,
                idle_since: now,
                query: None,
                progress: None,
                collection: None,
                slots: Vec::new(),
                stream: Weak::new(),
                warnings: Vec::new(),
            }),
            prepared: PreparedStatements::default(),
            cursors: CursorList::default(),
            temporary_schema: TemporarySchema::default(),
            sequences: AsyncMutex::new(Sequences::new(node.catalog.clone())),
            advisory_locks: AsyncMutex::new(advisory),
            has_used_advisory_locks: AtomicBool::new(false),
            router,
            has_admin_share: AtomicBool::new(consumer.is_privileged()),
            client_address: options.client_address,
            server_address: options.server_address,
            system_identifier: options.system_identifier,
            tls: options.tls,
            start_time: now,
            locks,
            counters: node.databases.connect(database),
            rng: Arc::new(Mutex::new(rng)),
            seeded_rng: Mutex::new(None),
            side_effects: AtomicU64::new(0),
            is_repeating: AtomicBool::new(false),
            is_only_statement: AtomicBool::new(false),
            is_failed_reader: AtomicBool::new(false),
            work: WorkMeter::new(turns),
            node,
        }
    }

    /// Updates `is_superuser` and the session's share of the memory, if the user has gained or lost the role `admin`.
    pub(super) fn follow_roles(&self) {
        let committed = self.node.roles.current();
        let is_admin = committed.is_admin(&self.user);
        self.settings.lock().follow_roles(&self.with_own_changes(committed));
        if self.has_admin_share.swap(is_admin, Ordering::Relaxed) != is_admin {
            self.total_memory.move_to(&self.node.memory.budget.share(&Consumer::user(&self.user, is_admin)));
        }
    }

    /// Returns the settings that are in effect.
    pub(super) fn current_settings(&self) -> Arc<Settings> {
        Arc::clone(self.settings.lock().current())
    }

    /// Returns the modes of the current transaction.
    pub(super) fn modes(&self) -> TransactionModes {
        self.settings.lock().current().modes()
    }

    /// Records that the session requests an advisory lock. Until then, its statements skip `advisory_locks`.
    pub(super) fn note_advisory_lock(&self) {
        self.has_used_advisory_locks.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_used_advisory_locks(&self) -> bool {
        self.has_used_advisory_locks.load(Ordering::Relaxed)
    }

    /// Returns the environment of the current statement.
    pub(super) fn environment(self: &Arc<Self>, snapshot: Snapshot) -> Environment {
        let Activity { transaction_time, statement_time, .. } = *self.activity.lock();
        let settings = self.current_settings();
        let mut statistics = self.node.catalog.statistics().current();
        if snapshot.has_temporary_schema() {
            self.temporary_schema.add_statistics(&mut statistics);
        }
        Environment::new(EnvironmentFields {
            snapshot,
            statistics,
            database: self.database,
            later: None,
            awaits_repair: false,
            user: Arc::clone(settings.identity.current_user().unwrap_or(&self.user)),
            session_user: Arc::clone(settings.identity.session_user().unwrap_or(&self.user)),
            roles: self.roles(),
            statement_memory: self.total_memory.for_statement(settings.statement_memory),
            settings,
            transaction_time: transaction_time.unwrap_or(statement_time),
            statement_time,
            clock: Arc::clone(self.node.router.clock()),
            rng: Arc::clone(&self.rng),
            caller: Arc::<Self>::clone(self),
            memory: self.memory.clone(),
            spill: self.spill.clone(),
            work: self.work.clone(),
        })
    }

    /// Returns a new memory budget for a statement.
    pub(super) fn statement_budget(&self) -> MemoryBudget {
        self.total_memory.for_statement(self.current_settings().statement_memory)
    }

    /// Sends a warning at the end of the current statement, unless it has caused the same one or too many.
    pub(super) fn warn(&self, warning: SqlError) {
        let warnings = &mut self.activity.lock().warnings;
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Returns whether a statement is running.
    pub(super) fn is_active(&self) -> bool {
        self.activity.lock().state == "active"
    }

    /// Runs `work` until it ends, the session is interrupted, or `deadline` passes.
    pub(super) fn interruptible<T>(
        &self,
        deadline: Option<Duration>,
        mut work: impl Future<Output = Result<T>> + Unpin,
    ) -> impl Future<Output = Result<T>> {
        let measured = poll_fn(move |context| {
            let _measurement = self.temporaries.begin_poll();
            work.poll_unpin(context)
        });
        self.cancel.race(&**self.node.router.clock(), deadline, measured)
    }

    /// Runs `rollback`, but drops it soon after the session is terminated, and then returns the reason. A range that
    /// does not respond must not delay that error. Dropping the session releases the rest in the background.
    pub(super) async fn unless_terminated<T>(&self, rollback: BoxFuture<'_, T>) -> Result<T> {
        let terminated = async {
            let reason = self.cancel.terminated().await;
            self.node.router.clock().sleep(ROLLBACK_GRACE).await;
            reason
        };
        match select(rollback, pin!(terminated)).await {
            Either::Left((result, _)) => Ok(result),
            Either::Right((reason, _)) => Err(reason),
        }
    }

    /// Fails if the session is interrupted. Ends it if it has lost an advisory lock or its temporary tables.
    pub(super) async fn check_interrupts(&self) -> Result<()> {
        if self.has_used_advisory_locks()
            && let Err(error) = self.advisory_locks.lock().await.check().await
        {
            self.cancel.terminate(error);
        }
        if let Some(error) = self.temporary_schema.find_loss(&self.node.catalog).await? {
            self.cancel.terminate(error);
        }
        self.cancel.check()
    }

    /// Records an action that a rollback does not undo and that must not be repeated, such as `FETCH` or a commit. No
    /// retry goes back to a point before it.
    pub(super) fn note_side_effect(&self) {
        self.side_effects.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn side_effects(&self) -> u64 {
        self.side_effects.load(Ordering::Relaxed)
    }
}

impl Caller for Shared {
    fn session(&self) -> Option<&dyn SessionState> {
        Some(self)
    }

    fn reserve_temporary(&self, bytes: usize) -> Result<()> {
        // Outside a poll, the deadline is that of an earlier statement.
        if self.temporaries.is_in_poll() {
            self.cancel.check_running(&**self.node.router.clock())?;
        }
        self.temporaries.charge(bytes).or_else(|_| {
            self.cancel.evict_statement();
            self.cancel.check()
        })
    }

    fn check_canceled(&self) -> Result<()> {
        if self.temporaries.charge(0).is_err() {
            self.cancel.evict_statement();
        }
        self.cancel.check_running(&**self.node.router.clock())
    }

    fn object_oid(&self, kind: BaseType, name: &str, env: &Environment) -> Result<u32> {
        introspection::object_oid(kind, name, env)
    }

    fn object_name(&self, kind: BaseType, oid: u32, env: &Environment) -> Option<String> {
        introspection::object_name(kind, oid, env)
    }
}

impl SessionState for Shared {
    fn process_id(&self) -> i32 {
        self.process_id
    }

    fn changed_settings(&self) -> (Arc<Settings>, Arc<str>) {
        let settings = self.current_settings();
        let user = Arc::clone(settings.identity.current_user().unwrap_or(&self.user));
        (settings, user)
    }

    fn seeded_rng(&self) -> &Mutex<Option<Xoroshiro128StarStar>> {
        &self.seeded_rng
    }

    fn reset_statement_statistics(&self, matches: &dyn Fn([i64; 3]) -> bool) {
        self.node.statistics.remove(matches);
    }

    fn client_address(&self) -> Option<SocketAddr> {
        self.client_address
    }

    fn server_address(&self) -> Option<SocketAddr> {
        self.server_address
    }

    fn region(&self) -> Option<&str> {
        self.node.locality.region_name()
    }

    fn node_start_time(&self) -> i64 {
        self.node.start_time
    }

    fn blocking_sessions(&self, process_id: i32) -> Vec<i32> {
        self.collection().blockers(process_id)
    }

    fn lacks_statistics(&self, table: Oid) {
        self.node.catalog.statistics().changed_rows().request_check(table);
    }

    fn changed_rows(&self, table: Oid) -> u64 {
        self.node.catalog.statistics().changed_rows().since_analysis(table)
    }

    fn listening_channels(&self) -> Vec<Arc<str>> {
        self.notifications.channels()
    }

    fn notification_queue_usage(&self) -> f64 {
        self.node.notifier.usage().1
    }

    fn is_repeating(&self) -> bool {
        self.is_repeating.load(Ordering::Relaxed)
    }

    fn is_only_statement(&self) -> bool {
        self.is_only_statement.load(Ordering::Relaxed)
    }

    fn update_progress(&self, change: &dyn Fn(&mut Option<Progress>)) {
        change(&mut self.activity.lock().progress);
    }

    fn collect_activity(&self, query: ActivityQuery) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.collect_for_statement(query))
    }

    fn scan_count(&self, relation: Oid) -> Option<ScanCount> {
        self.collected_scans(relation)
    }

    fn current_query(&self) -> Option<String> {
        self.activity.lock().query.as_ref().map(|query| query.public_text())
    }

    fn rows(&self, table: SessionTable, env: &Environment) -> Vec<Vec<Datum>> {
        match table {
            SessionTable::Settings => self.settings.lock().catalog_rows(&env.roles),
            SessionTable::PreparedStatements => self.prepared.rows(),
            SessionTable::Cursors => self.cursors.rows(),
            SessionTable::StatementStatistics => {
                let only_user = (!env.roles.is_member(&env.user, READ_ALL_STATS)).then_some(&*env.user);
                let created = |user: &str| env.roles.roles().get(user).map_or(self.user_created, |role| role.created);
                self.node.statistics.rows(only_user.map(|user| (user, created(user))))
            }
            SessionTable::Databases => self.node.databases.rows(&self.node.sessions(), &env.snapshot),
            SessionTable::Activity
            | SessionTable::Encryption
            | SessionTable::Locks
            | SessionTable::Progress
            | SessionTable::Slots
            | SessionTable::Streams => self.session_rows(table, env),
        }
    }

    fn catalog_rows(&self, table: &str, relations: &[Oid], env: &Environment) -> Result<Vec<CatalogRow>> {
        introspection::catalog_rows(table, relations, env)
    }

    fn system_identifier(&self) -> i64 {
        self.system_identifier
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.node.router.cluster_version()
    }

    fn view_definition(&self, view: &Arc<flotilla_sql_types::schema::View>, env: &Environment) -> Result<String> {
        flotilla_sql_planner::bind::view_definition(view, env)
    }
}
