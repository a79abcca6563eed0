//! The PostgreSQL protocol, version 3.0, on `--sql-listen` (PostgreSQL manual, chapter 55).
//!
//! ```text
//!  listener ─► startup.rs ─► connection.rs ─► flotilla_sql_lite::Session
//!  TLS         SCRAM         the message loop
//!                 ├── input.rs reads, frontend.rs decodes, backend.rs encodes
//!                 ├── departures.rs notices clients that leave
//!                 └── cancel.rs ─► the session's node or gateway
//! ```
//!
//! Every node and gateway has one [`Server`] and one SQL engine, because a node runs the jobs of schema changes even if
//! it has no SQL port. Sessions run on [`SqlThreads`].
//!
//! A shutdown and a drain both reject new sessions with SQLSTATE 57P03, and give clients
//! [`SqlConfig::connection_wait`] to close theirs. They then end the remaining sessions with 57P01: idle ones at once,
//! and the others when their transaction has ended or [`SqlConfig::drain_timeout`] has passed.

mod backend;
mod cancel;
mod connection;
mod departures;
mod frontend;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod input;
pub(crate) mod remote;
mod scram;
mod spill;
mod startup;

use std::io;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_sql_lite::{Engine, EngineConfig, EngineServices, Roles, SqlError, SqlState};
use flotilla_system::auth::Catalog;
use flotilla_types::Timestamp;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::cancel::CancelLimiter;
use self::departures::Departures;
pub(crate) use self::spill::SpillFile;
use crate::clock::NodeClock;
use crate::cluster::Cluster;
use crate::config::MemoryBudget;
use crate::listener::Listener;
use crate::peer::{Peers, SqlInstance};
use crate::rpc::{Buffers, NodeContext};
use crate::scan_threads::ScanThreads;
use crate::sql_threads::{SqlThreads, release_thread, thread_bytes};
use crate::system::{CatalogCache, System};

/// Time that shutdown allows terminated sessions to finish a commit and to send their error.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a statement waits for the clock to be trusted again, and the interval at which it checks.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(1);
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The hint of errors with SQLSTATE 57P03.
const RETRY_HINT: &str = "Connect to another node, or retry shortly.";
/// The reason in the errors of a process whose engine [is cut off](Engine::is_cut_off).
const CUT_OFF: &str = "it is cut off from the majority of the nodes";

/// The settings of a [`Server`].
pub(crate) struct SqlConfig {
    /// Has the limits on the memory of all statements.
    pub(crate) memory: MemoryBudget,
    /// The file for what does not fit in that memory.
    pub(crate) spill: Arc<SpillFile>,
    /// How long a drain or a shutdown waits for clients to close their sessions, while it rejects new ones.
    pub(crate) connection_wait: Duration,
    /// How long open transactions may continue once the sessions have been signalled to close.
    pub(crate) drain_timeout: Duration,
    /// The directory of the store, and the size of its block cache in bytes. `None` on a gateway.
    pub(crate) store: Option<(PathBuf, usize)>,
}

impl SqlConfig {
    /// Returns the values of PostgreSQL's settings that describe a server with this port.
    fn server_settings(&self, listener: &Listener) -> Vec<(&'static str, String)> {
        let mut settings = vec![
            ("listen_addresses", listener.address().ip().to_string()),
            ("port", listener.address().port().to_string()),
            ("max_connections", i32::try_from(listener.connections_max()).unwrap_or(i32::MAX).to_string()),
        ];
        if let Some((directory, cache_bytes)) = &self.store {
            settings.push(("data_directory", directory.display().to_string()));
            settings.push(("shared_buffers", format!("{}MB", cache_bytes >> 20)));
        }
        settings
    }
}

/// The state that all SQL connections of a process share.
pub(crate) struct Server {
    context: Arc<dyn NodeContext>,
    clock: Arc<NodeClock>,
    config: SqlConfig,
    /// The result of [`SqlConfig::server_settings`]. Set when the port is served.
    settings: OnceLock<Vec<(&'static str, String)>>,
    /// Set when the process has joined its cluster.
    engine: OnceLock<(Engine, SqlInstance)>,
    /// The sequence number of the next process id. It starts at random, so that a restarted process, or another one
    /// with the same instance number, is unlikely to use the same ids.
    next_sequence: AtomicU32,
    cancel_limiter: CancelLimiter,
    departures: Departures,
    /// Has a receiver for each session.
    sessions: watch::Sender<()>,
    /// The number of running calls of [`Server::drain`]. A node can be drained and shut down at the same time.
    drains: AtomicUsize,
    /// Cancelled at shutdown.
    stop: CancellationToken,
    /// A child of `stop` that closes the sessions. A drain cancels it too, and the end of a drain replaces it.
    closing: Mutex<CancellationToken>,
}

impl Server {
    pub(crate) fn new(context: Arc<dyn NodeContext>, clock: Arc<NodeClock>, config: SqlConfig) -> Arc<Self> {
        let stop = CancellationToken::new();
        Arc::new(Self {
            context,
            clock,
            config,
            settings: OnceLock::new(),
            engine: OnceLock::new(),
            next_sequence: AtomicU32::new(rand::random()),
            cancel_limiter: CancelLimiter::new(),
            departures: Departures::default(),
            sessions: watch::Sender::new(()),
            drains: AtomicUsize::new(0),
            closing: Mutex::new(stop.child_token()),
            stop,
        })
    }

    /// Creates the engine and returns it. Call this once, after `peers` has been attached. `plan` is the id of the
    /// last recovery plan that the node's store has applied.
    pub(crate) fn start_engine(&self, cluster: &Arc<Cluster>, peers: &Arc<Peers>, plan: Option<String>) -> Engine {
        let (System { router, jobs, events, .. }, members) = (cluster.system().clone(), Arc::clone(cluster));
        let stores = move || members.nodes().into_iter().map(|(node, _)| (node.store, node.contact.locality)).collect();
        let services = EngineServices {
            router,
            roles: Arc::new(CachedRoles(Arc::clone(self.context.catalog()))),
            jobs,
            events,
            range_ids: Arc::clone(cluster.range_ids()),
            stores: Arc::new(stores),
            locality: peers.locality().expect("the peer layer is attached").clone(),
            spill: Arc::clone(&self.config.spill) as _,
        };
        let memory = &self.config.memory;
        let config = EngineConfig {
            memory_bytes: memory.sql,
            temporary_bytes: memory.sql_temporaries(),
            large_row_bytes: memory.sql_large_rows(),
            spill_bytes: self.config.spill.quota_bytes(),
            seed: rand::random(),
            release_thread,
            thread_bytes,
        };
        let engine = Engine::new(services, config);
        if let Some(plan) = plan {
            engine.set_applied_plan(plan);
        }
        remote::connect(&engine, peers);
        peers.set_scan_threads(ScanThreads::new(engine.scan_processor()));
        let instance = peers.sql_instance().expect("the peer layer is attached");
        assert!(self.engine.set((engine.clone(), instance)).is_ok(), "the SQL engine was started twice");
        engine
    }

    /// Sets the gauges of the engine, if it has been started.
    pub(crate) fn update_gauges(&self) {
        if let Some((engine, _)) = self.engine.get() {
            engine.update_gauges();
        }
    }

    /// Starts the SQL threads, and serves `listener` on them. Large messages count against `buffers`.
    ///
    /// # Errors
    /// Fails if the threads cannot be started.
    pub(crate) fn serve(self: &Arc<Self>, listener: Listener, buffers: Buffers) -> io::Result<OpenPort> {
        // A statement can keep its thread for a time slice, during which a second one serves the other sessions.
        let count = std::thread::available_parallelism().map_or(1, NonZeroUsize::get).max(2);
        let threads = SqlThreads::start("sql", count)?;
        self.settings.get_or_init(|| self.config.server_settings(&listener));
        let (server, stop) = (Arc::clone(self), self.stop.clone().cancelled_owned());
        let run = move |connection| startup::run(server, buffers, connection);
        let server = Arc::clone(self);
        let serving = threads.handle().spawn(async move {
            tokio::select! {
                () = listener.serve(run, stop) => {}
                never = server.departures.run() => match never {},
            }
        });
        Ok(OpenPort { server: Arc::clone(self), serving, threads })
    }

    /// Rejects connections and closes the sessions while the node is draining. Load balancers first get the time `wait`
    /// to notice that the node is not ready.
    pub(crate) async fn follow_drain(self: Arc<Self>, mut is_draining: watch::Receiver<bool>, wait: Duration) {
        while is_draining.wait_for(|is_draining| *is_draining).await.is_ok() {
            let close = async {
                tokio::time::sleep(wait).await;
                self.drain().await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = close => {}
                _ = is_draining.wait_for(|is_draining| !*is_draining) => {}
            }
            let mut closing = self.closing.lock();
            if closing.is_cancelled() {
                *closing = self.stop.child_token();
            }
        }
    }

    /// Rejects new sessions, and waits for clients to close theirs. Then signals the remaining ones to close. The port
    /// stays open, because cancel requests need new connections.
    async fn drain(&self) {
        struct Draining<'a>(&'a AtomicUsize);
        impl Drop for Draining<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::SeqCst);
            }
        }
        self.drains.fetch_add(1, Ordering::SeqCst);
        let (_draining, wait) = (Draining(&self.drains), self.config.connection_wait);
        if !wait.is_zero() {
            let sessions = self.sessions.receiver_count();
            tracing::info!(sessions, ?wait, "rejecting new SQL connections, and waiting for clients to close theirs");
            if tokio::time::timeout(wait, self.sessions.closed()).await.is_err() {
                let sessions = self.sessions.receiver_count();
                tracing::warn!(sessions, "closing the SQL sessions that have outlasted --drain-connection-wait");
            }
        }
        self.closing.lock().cancel();
    }

    /// Returns a process id that no session of `engine` has.
    fn unused_process_id(&self, engine: &Engine, instance: SqlInstance) -> Result<i32, SqlError> {
        let next_id = |_| instance.process_id(self.next_sequence.fetch_add(1, Ordering::Relaxed));
        let unused = (0..SqlInstance::PROCESS_IDS).map(next_id).find(|id| *id != 0 && !engine.has_session(*id));
        unused.ok_or_else(|| SqlError::new(SqlState::TOO_MANY_CONNECTIONS, "all process ids of this node are in use"))
    }

    /// Returns the fatal error that replaces `error` if that says that data is unavailable, and this process can serve
    /// no SQL at all. Pools discard a connection after it. An unknown outcome (40003) is never replaced.
    async fn cut_off_error(&self, error: &SqlError) -> Option<SqlError> {
        let (engine, _) = self.engine.get().filter(|_| error.state == SqlState::SYSTEM_ERROR)?;
        engine.is_cut_off().await.then(|| {
            SqlError::new(SqlState::CANNOT_CONNECT_NOW, format!("the node is closing the connection: {CUT_OFF}"))
                .with_detail(error.message.clone())
                .with_hint(RETRY_HINT)
        })
    }

    /// Fails unless the clock is trusted, now or shortly. A transaction with a timestamp in the past would miss
    /// acknowledged writes. Returns the physical time.
    async fn check_clock(&self) -> Result<Timestamp, SqlError> {
        let physical = || flotilla_kv::Clock::physical(&*self.clock);
        let now = physical();
        if now < self.clock.bound() && self.clock.is_trusted() {
            return Ok(now);
        }
        Box::pin(self.wait_for_clock()).await.map(|()| physical())
    }

    async fn wait_for_clock(&self) -> Result<(), SqlError> {
        // After a pause of the process, the HLC upper bound needs one fsync to catch up. If the disk is stalled, the
        // statement itself fails when it needs a timestamp.
        if self.clock.now().is_err() {
            let _ = tokio::time::timeout(CLOCK_TIMEOUT, self.clock.wait_for_now()).await;
        }
        let mut waited = Duration::ZERO;
        while !self.clock.is_trusted() {
            if waited >= CLOCK_TIMEOUT {
                let message = "the node cannot run statements now, because other nodes do not confirm its clock";
                return Err(SqlError::new(SqlState::CANNOT_CONNECT_NOW, message).with_hint(RETRY_HINT));
            }
            tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
            waited += CLOCK_POLL_INTERVAL;
        }
        Ok(())
    }
}

/// The SQL port and its threads. Dropping it ends the remaining sessions abruptly.
pub(crate) struct OpenPort {
    server: Arc<Server>,
    serving: JoinHandle<()>,
    threads: SqlThreads,
}

impl OpenPort {
    /// Returns the runtime of the sessions.
    pub(crate) fn runtime(&self) -> &Handle {
        self.threads.handle()
    }

    /// Runs [`Server::drain`]. Call [`Self::close`] next.
    pub(crate) async fn drain(&self) {
        self.server.drain().await;
    }

    /// Closes the port, and waits until the sessions have ended. Call this at most once.
    pub(crate) async fn close(&mut self) {
        self.server.stop.cancel();
        let timeout = self.server.config.drain_timeout.saturating_add(CLOSE_TIMEOUT);
        match tokio::time::timeout(timeout, &mut self.serving).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the SQL server has failed"),
            Err(_) => tracing::warn!("timed out waiting for the SQL sessions to end"),
        }
    }
}

struct CachedRoles(Arc<CatalogCache>);

impl Roles for CachedRoles {
    fn current(&self) -> Arc<Catalog> {
        Arc::clone(&self.0.current())
    }

    fn refresh(&self, _: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.0.refresh().await;
        })
    }

    fn admit_own_change(&self, user: &str) -> Result<(), SqlError> {
        let counted = self.0.own_changes.admit(user, std::time::Instant::now());
        counted.map_err(|text| SqlError::new(SqlState::INSUFFICIENT_RESOURCES, text))
    }
}
