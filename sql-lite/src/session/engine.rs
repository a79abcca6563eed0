//! The state that the sessions of a node share, and the opening of a session.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use flotilla_backup::SqlCatalog;
use flotilla_kv::Router;
use flotilla_sql_exec::catalog::{Catalog, KeyNames};
use flotilla_sql_exec::spill::BacklogSorter;
use flotilla_sql_functions::context::{ActivityQuery, Login};
use flotilla_sql_functions::context::{NodeMemory, ReleaseThread, Scheduler, SpillDisk, SpillSpace};
use flotilla_sql_types::error::{SqlError, SqlState, error};
use flotilla_sql_types::schema::{Oid, Privilege, Snapshot};
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{JobRunner, Jobs};
use flotilla_system::{RangeIds, auth};
use flotilla_types::{Locality, NodeId, RateLimit, StoreId};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand_chacha::ChaCha12Rng;

use super::Session;
use super::activity::{ClusterActivity, Collection, Collector, Databases};
use super::consumers::{self, SqlConsumer};
use super::plan_cache::{PlanCache, PlanCacheTotals};
use super::processor::ScanProcessor;
use super::read_only::FirstQueries;
use super::request::Arrival;
use super::settings::SessionSettings;
use super::shared::Shared;
use super::signal::{RemoteSessions, Signal, SignalOutcome};
use super::slow_log;
use super::statistics::Statistics;
use crate::ddl::{self, DdlServices};
use crate::notify::Notifier;
use crate::restore::{RepairJob, RestoreCatalog};

/// Time after which a request outside a transaction fails, such as a read of the catalog.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the read of the catalog in [`Engine::is_cut_off`].
const CUT_OFF_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits of an [`Engine`].
#[derive(Debug, Clone, Copy)]
pub struct EngineConfig {
    /// The memory that the sessions, the schema jobs and the caches of the node may hold, in bytes.
    pub memory_bytes: usize,
    /// The further memory for what statements allocate without a reservation between two yields, in bytes.
    pub temporary_bytes: usize,
    /// The further memory for the copies of rows of 1 MiB or more, in bytes.
    pub large_row_bytes: usize,
    /// The space that the sessions and jobs may use on [`EngineServices::spill`], in bytes.
    pub spill_bytes: usize,
    /// Seeds `random()`, `gen_random_uuid()` and hash tables. It must be unpredictable outside tests.
    pub seed: [u8; 32],
    /// A statement or a job calls this after each time slice in which it could not yield, and before it parses a long
    /// text.
    pub release_thread: ReleaseThread,
    /// Returns the bytes that the calling thread has allocated less those that it has freed. The count may wrap around.
    /// If it is constant, temporary memory is not limited.
    pub thread_bytes: fn() -> usize,
}

/// The node's cache of users and roles.
pub trait Roles: Send + Sync + 'static {
    /// Returns the cached users and roles.
    fn current(&self) -> Arc<auth::Catalog>;
    /// Reads them again, after a statement has changed them. A failure is ignored, because the node also polls.
    fn refresh(&self, deadline: Duration) -> BoxFuture<'_, ()>;
    /// Counts a change of their own password by a user who is not an administrator. By default there is no limit.
    ///
    /// # Errors
    /// Fails if the user has made too many changes, through any interface.
    fn admit_own_change(&self, _user: &str) -> Result<(), SqlError> {
        Ok(())
    }
}

/// What an [`Engine`] needs from its node.
#[derive(Clone)]
pub struct EngineServices {
    /// The KV layer, which also provides the clock.
    pub router: Router,
    /// The users and roles.
    pub roles: Arc<dyn Roles>,
    /// Creates the jobs of schema changes.
    pub jobs: Jobs,
    /// Records schema changes.
    pub events: EventLog,
    /// Allocates ids for manual splits.
    pub range_ids: Arc<RangeIds>,
    /// Lists the cluster's stores, against which a placement policy is checked.
    pub stores: Arc<dyn Fn() -> Vec<(StoreId, Locality)> + Send + Sync>,
    /// The locality of this node or gateway.
    pub locality: Locality,
    /// The temporary file for rows that do not fit in memory.
    pub spill: Arc<dyn SpillDisk>,
}

/// The properties of a new connection, whose user has been authenticated.
#[derive(Debug, Clone, Default)]
pub struct ConnectOptions {
    /// The user.
    pub user: String,
    /// How the user logged in, and where the session's audit records go.
    pub login: Login,
    /// The database.
    pub database: String,
    /// The other parameters of the startup message, such as `application_name` and `options`.
    pub settings: Vec<(String, String)>,
    /// The values of the read-only settings that describe the node, such as `port` and `max_connections`.
    pub server_settings: Vec<(&'static str, String)>,
    /// The client's end of the connection, for `pg_stat_activity` and `inet_client_addr()`.
    pub client_address: Option<std::net::SocketAddr>,
    /// The server's end of the connection, for `inet_server_addr()`.
    pub server_address: Option<std::net::SocketAddr>,
    /// The number that identifies the cluster in `pg_control_system()`.
    pub system_identifier: i64,
    /// The version of TLS and the cipher suite for `pg_stat_ssl`, or `None` if the connection is not encrypted.
    pub tls: Option<(String, String)>,
    /// The number that `pg_backend_pid()` returns. It must be positive, and unique among the engine's sessions.
    pub process_id: i32,
    /// The secret key that a cancel request must contain.
    pub cancel_secret: i32,
}

/// The SQL layer of one node or gateway. Cloning is cheap.
#[derive(Clone)]
pub struct Engine(Arc<NodeState>);

/// The contents of an [`Engine`].
pub(super) struct NodeState {
    pub(super) router: Router,
    pub(super) roles: Arc<dyn Roles>,
    pub(super) locality: Locality,
    pub(super) catalog: Catalog,
    pub(super) ddl: DdlServices,
    pub(super) memory: NodeMemory,
    pub(super) plans: Arc<PlanCache>,
    pub(super) notifier: Arc<Notifier>,
    pub(super) thread_bytes: fn() -> usize,
    pub(super) statistics: Statistics,
    pub(super) failed_readers: FirstQueries,
    pub(super) databases: Databases,
    /// When the engine was created, as a `timestamptz`.
    pub(super) start_time: i64,
    pub(super) remote_sessions: OnceLock<Box<dyn RemoteSessions>>,
    pub(super) collector: Collector,
    pub(super) default_log_lines: Mutex<RateLimit<Duration>>,
    /// Seeds the generator of each session.
    rng: Mutex<ChaCha12Rng>,
    /// The open sessions by process id.
    sessions: Mutex<BTreeMap<i32, Weak<Shared>>>,
}

impl Engine {
    /// Creates the engine, and lets the router's watches use its temporary file. It does nothing else until a session
    /// runs a statement.
    #[must_use]
    pub fn new(services: EngineServices, config: EngineConfig) -> Self {
        let EngineServices { router, roles, jobs, events, range_ids, stores, locality, spill } = services;
        // The sessions' generators are seeded from stream 0.
        let mut hash_rng = ChaCha12Rng::from_seed(config.seed);
        hash_rng.set_stream(1);
        let spill = SpillSpace::new(spill, config.spill_bytes, rand::RngExt::random(&mut hash_rng));
        let memory = NodeMemory::with_budgets(
            router.memory().child("sql", config.memory_bytes),
            router.memory().child("sql_temporaries", config.temporary_bytes),
            router.memory().child("sql_large_rows", config.large_row_bytes),
            spill,
        );
        router.set_change_sorter(Box::new(BacklogSorter(memory.clone())));
        let limited = Arc::clone(&roles);
        let admit_own_change = Arc::new(move |user: &str| limited.admit_own_change(user));
        Self(Arc::new(NodeState {
            start_time: (router.clock().physical().wall / 1000).cast_signed(),
            catalog: Catalog::new(router.clone(), memory.clone(), Scheduler::new(config.release_thread)),
            notifier: Arc::new(Notifier::new(router.clone(), memory.budget.clone())),
            router,
            roles,
            locality,
            ddl: DdlServices { jobs, events, range_ids, stores, admit_own_change },
            plans: Arc::new(PlanCache::new(memory.budget.clone())),
            memory,
            thread_bytes: config.thread_bytes,
            statistics: Statistics::default(),
            failed_readers: FirstQueries::default(),
            databases: Databases::default(),
            remote_sessions: OnceLock::new(),
            collector: Collector::default(),
            default_log_lines: Mutex::new(slow_log::DEFAULT_LINES),
            rng: Mutex::new(ChaCha12Rng::from_seed(config.seed)),
            sessions: Mutex::default(),
        }))
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.0.catalog
    }

    pub(crate) fn roles(&self) -> &Arc<dyn Roles> {
        &self.0.roles
    }

    /// Registers the kinds of job that schema changes and recoveries create.
    pub fn register_jobs(&self, runner: &mut JobRunner) {
        ddl::register_jobs(runner, self.0.catalog.clone(), self.0.ddl.clone());
        runner.register(flotilla_system::repair::REPAIR_SQL, RepairJob(self.0.catalog.clone()));
    }

    /// Returns the task that analyzes tables after loads and large changes, while `is_enabled` returns true. It never
    /// ends, and needs a thread with [`STACK_BYTES`](crate::STACK_BYTES). Run at most one for each engine.
    pub fn analyze_automatically(&self, is_enabled: Box<dyn Fn() -> bool + Send + Sync>) -> BoxFuture<'static, ()> {
        ddl::analyze_automatically(self.0.catalog.clone(), is_enabled)
    }

    /// Returns the task that puts the cluster setting `sql.cut_off_period` into effect. `setting` returns the node's
    /// copy of it. The task never ends, and needs a thread with [`STACK_BYTES`](crate::STACK_BYTES).
    pub fn follow_cut_off_period(&self, setting: Box<dyn Fn() -> Duration + Send + Sync>) -> BoxFuture<'static, ()> {
        Box::pin(self.0.catalog.clone().follow_cut_off_period(setting))
    }

    /// Returns the interface through which a restore job creates SQL objects.
    #[must_use]
    pub fn restore_catalog(&self) -> Arc<dyn SqlCatalog> {
        Arc::new(RestoreCatalog::new(self.0.catalog.clone(), self.0.ddl.clone()))
    }

    /// Returns the handle through which the node runs the programs that come with scans of its ranges.
    #[must_use]
    pub fn scan_processor(&self) -> ScanProcessor {
        ScanProcessor(Arc::downgrade(&self.0))
    }

    /// Names the last recovery plan that the node's store has applied. Call this before the first session starts. The
    /// sessions then distrust the indexes from their first statement on, even if the recovery is not recorded yet.
    pub fn set_applied_plan(&self, plan: String) {
        self.0.catalog.set_applied_plan(plan);
    }

    /// Makes signals and collections reach the sessions of other engines. Only the first call has an effect.
    pub fn set_remote_sessions(&self, remote: impl RemoteSessions) {
        self.0.remote_sessions.get_or_init(|| Box::new(remote));
    }

    /// Signals a session of this engine or of another one. Fails if the other one does not respond.
    pub async fn signal(&self, process_id: i32, signal: Signal) -> Result<SignalOutcome, SqlError> {
        self.0.signal(process_id, signal).await
    }

    /// Signals a session of this engine.
    #[must_use]
    pub fn signal_local(&self, process_id: i32, signal: &Signal) -> SignalOutcome {
        self.0.signal_local(process_id, signal)
    }

    /// Returns whether a session of this engine has the process id.
    #[must_use]
    pub fn has_session(&self, process_id: i32) -> bool {
        self.0.sessions.lock().contains_key(&process_id)
    }

    /// Collects the activity of all users on all nodes and gateways. It lists those that do not respond as missing.
    pub async fn collect_activity(&self, query: ActivityQuery) -> Arc<Collection> {
        self.0.collect(query, Duration::ZERO).await
    }

    /// Returns the activity of this engine, for a collection. `process` names its node or gateway. The caller adds the
    /// lock waits of the node's ranges. This may be called on any thread.
    #[must_use]
    pub fn report_activity(&self, query: ActivityQuery, node: NodeId, process: &str) -> ClusterActivity {
        self.0.report(query, node, process)
    }

    /// Returns the names with which to format keys. This takes up to two seconds without a quorum.
    pub fn key_names(&self) -> BoxFuture<'_, KeyNames> {
        Box::pin(self.0.catalog.names())
    }

    /// Returns how often the node has parsed and planned, and the size of its plan cache.
    #[must_use]
    pub fn plan_cache_totals(&self) -> PlanCacheTotals {
        self.0.plans.totals()
    }

    /// Returns how much the node has read from the catalog, and how many rows it has built for catalog queries.
    #[must_use]
    pub fn catalog_totals(&self) -> flotilla_sql_exec::catalog::CatalogTotals {
        self.0.catalog.totals()
    }

    /// Returns all sessions, and then the running schema jobs, with their memory. This may be called on any thread.
    #[must_use]
    pub fn memory_consumers(&self) -> Vec<SqlConsumer> {
        consumers::list(&self.0)
    }

    /// Returns all memory that is charged to SQL on this node, in bytes. This neither locks nor allocates.
    #[must_use]
    pub fn charged_bytes(&self) -> usize {
        self.0.memory.charged_bytes()
    }

    /// Returns the part of [`EngineConfig::spill_bytes`] that is in use.
    #[must_use]
    pub fn spilled_bytes(&self) -> usize {
        self.0.memory.spill.quota().used()
    }

    /// Sets the gauges that change too often to be kept current. Call this before the metrics are read.
    pub fn update_gauges(&self) {
        metrics::gauge!("flotilla_sql_memory_bytes").set(self.0.memory.budget.used() as f64);
        metrics::gauge!("flotilla_sql_spill_bytes").set(self.spilled_bytes() as f64);
        metrics::gauge!("flotilla_sql_spill_quota_bytes").set(self.0.memory.spill.quota().limit() as f64);
        metrics::gauge!("flotilla_sql_plan_cache_bytes").set(self.0.plans.totals().bytes as f64);
        let (listeners, queue_usage) = self.0.notifier.usage();
        metrics::gauge!("flotilla_sql_listeners").set(listeners as f64);
        metrics::gauge!("flotilla_sql_notification_queue_usage").set(queue_usage);
    }

    /// Returns whether no statement can run here, although one might on another node: this process is
    /// [cut off](Router::is_cut_off), cannot read the catalog, and has no copy that `sql.cut_off_period` keeps valid.
    /// It sends a request only while the first of these holds.
    pub fn is_cut_off(&self) -> BoxFuture<'_, bool> {
        let (node, deadline) = (&self.0, self.0.now() + CUT_OFF_CHECK_TIMEOUT);
        Box::pin(async move { node.router.is_cut_off() && node.catalog.current(deadline).await.is_err() })
    }

    /// Opens a session. Fails if the database does not exist, the user may not connect to it, or a setting is invalid.
    pub async fn connect(&self, options: ConnectOptions) -> Result<Session, SqlError> {
        let node = &self.0;
        let name = options.database.clone();
        let snapshot = node.catalog.current(node.deadline()).await?;
        let Some(database) = snapshot.lookup(Oid::NONE, &name).and_then(|id| snapshot.get(id)) else {
            return Err(error!(INVALID_CATALOG_NAME, "database \"{name}\" does not exist"));
        };
        let (settings, skipped) = Box::pin(node.initial_settings(&options, database.header().id, &snapshot)).await?;
        node.databases.remove_dropped(database.header().id, &snapshot);
        let rng = ChaCha12Rng::from_seed(rand::RngExt::random(&mut *node.rng.lock()));
        let shared = Arc::new(Shared::new(Arc::clone(node), options, database.header().id, settings, rng));
        if !shared.environment(snapshot.clone()).has_privilege(&shared.user, database.header(), Privilege::Connect) {
            let error = error!(INSUFFICIENT_PRIVILEGE, "permission denied for database \"{name}\"");
            shared.audit_denial(&error);
            return Err(error.with_detail("User does not have CONNECT privilege."));
        }
        if shared.is_replication && !node.roles.current().may_replicate(&shared.user) {
            node.roles.refresh(node.deadline()).await;
            if !node.roles.current().may_replicate(&shared.user) {
                let error = error!(INSUFFICIENT_PRIVILEGE, "must be superuser or replication role to start walsender");
                shared.audit_denial(&error);
                return Err(error);
            }
        }
        if snapshot.regions_of(database.header().id).is_some() {
            node.catalog.keep_row_ids_ahead();
        }
        node.sessions.lock().insert(shared.process_id, Arc::downgrade(&shared));
        metrics::gauge!("flotilla_sql_sessions").increment(1);
        // From here on, dropping the session removes it from the list.
        let mut session = Session::new(Arc::clone(&shared));
        node.check_connection_limit(&shared.user)?;
        shared.audit_identity(None);
        session.skipped_settings = skipped;
        session.skipped_settings.extend(shared.current_settings().startup_warnings());
        Ok(session)
    }
}

impl NodeState {
    /// Calls [`SessionSettings::new`]. A rejected value may name a new role, so it is tried again with current roles.
    async fn initial_settings(
        &self,
        options: &ConnectOptions,
        database: Oid,
        snapshot: &Snapshot,
    ) -> Result<(SessionSettings, Vec<SqlError>), SqlError> {
        let attempt = || SessionSettings::new(options, database, snapshot, &self.roles.current());
        if let Some(complete) = attempt().ok().filter(|(_, skipped)| skipped.is_empty()) {
            return Ok(complete);
        }
        self.roles.refresh(self.deadline()).await;
        attempt().inspect_err(|error| {
            if error.state == SqlState::INSUFFICIENT_PRIVILEGE {
                options.login.auditor.deny(auth::audit::SQL_ACTION, &error.message, None);
            }
        })
    }

    /// Fails if `user` has more sessions on this node than the role's `CONNECTION LIMIT` allows.
    fn check_connection_limit(&self, user: &str) -> Result<(), SqlError> {
        let limit = self.roles.current().roles().get(user).and_then(|role| role.connection_limit);
        let count = || self.sessions().iter().filter(|session| *session.user == *user).count();
        if limit.is_some_and(|limit| !self.is_admin(user) && count() > limit as usize) {
            return Err(error!(TOO_MANY_CONNECTIONS, "too many connections for role \"{user}\""));
        }
        Ok(())
    }

    /// Returns the time on the monotonic clock.
    pub(super) fn now(&self) -> Duration {
        self.router.clock().mono()
    }

    /// Returns the wall time as a `timestamptz`.
    pub(super) fn wall_time(&self) -> i64 {
        i64::try_from(self.router.clock().physical().wall / 1000).unwrap_or(i64::MAX)
    }

    pub(super) fn read_clocks(&self) -> Arrival {
        Arrival { mono: self.now(), wall: self.wall_time() }
    }

    /// Returns the deadline for a request that starts now, outside a transaction.
    pub(super) fn deadline(&self) -> Duration {
        self.now() + REQUEST_TIMEOUT
    }

    pub(super) fn is_admin(&self, user: &str) -> bool {
        self.roles.current().is_admin(user)
    }

    pub(super) fn session(&self, process_id: i32) -> Option<Arc<Shared>> {
        self.sessions.lock().get(&process_id)?.upgrade()
    }

    pub(super) fn sessions(&self) -> Vec<Arc<Shared>> {
        self.sessions.lock().values().filter_map(Weak::upgrade).collect()
    }

    pub(super) fn remove_session(&self, process_id: i32) {
        self.sessions.lock().remove(&process_id);
        metrics::gauge!("flotilla_sql_sessions").decrement(1);
    }
}
