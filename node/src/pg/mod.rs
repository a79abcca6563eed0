//! The PostgreSQL protocol, version 3.0, on `--sql-listen` (PostgreSQL manual, chapter 55).
//!
//! ```text
//!  listener ─► startup.rs ─► connection.rs ─► flotilla_sql_lite::Session
//!  TLS         SCRAM         the message loop
//!                 └── frontend.rs decodes, backend.rs encodes
//! ```
//!
//! Sessions and the jobs of schema changes run on threads of their own. A large statement therefore never delays the
//! node's heartbeats or its gRPC clients, and the threads can have the deep stack that nested expressions need.

mod backend;
mod connection;
mod frontend;
mod scram;
mod startup;

use std::io;
use std::num::NonZeroUsize;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use flotilla_sql_lite::{CancelHandle, Engine, EngineConfig, EngineServices, Roles, STACK_BYTES};
use flotilla_system::auth::Catalog;
use flotilla_system::jobs::{JobRunner, RunnerConfig};
use futures::future::BoxFuture;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use crate::auth::Throttle;
use crate::listener::Listener;
use crate::rpc::NodeContext;
use crate::system::CatalogCache;

/// Interval at which a starting process checks whether it can create the SQL engine.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state that all SQL connections of a process share.
struct Server {
    context: Arc<dyn NodeContext>,
    memory_bytes: usize,
    engine: OnceLock<Engine>,
    throttle: Mutex<Throttle>,
    /// The secret key and the handle of each session, by its process id.
    sessions: dashmap::DashMap<i32, (i32, CancelHandle)>,
    next_process_id: AtomicU32,
}

/// Owns the SQL threads. Dropping it stops them, and ends the remaining sessions.
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        // An ordinary drop would block, which tokio forbids on the threads of another runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Starts the SQL threads. The returned future serves `listener` until `stop` is cancelled and the open transactions
/// have ended. `memory_bytes` limits the memory of all statements.
///
/// # Errors
/// Fails if the threads cannot be started.
pub(crate) fn serve(
    listener: Listener,
    context: Arc<dyn NodeContext>,
    memory_bytes: usize,
    stop: CancellationToken,
) -> io::Result<impl Future<Output = ()>> {
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let mut builder = Builder::new_multi_thread();
    let runtime =
        builder.worker_threads(threads).thread_name("sql").thread_stack_size(STACK_BYTES).enable_all().build()?;
    let server = Arc::new(Server {
        context,
        memory_bytes,
        engine: OnceLock::new(),
        throttle: Mutex::default(),
        sessions: dashmap::DashMap::new(),
        next_process_id: AtomicU32::new(rand::random()),
    });
    runtime.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&server).run_jobs()));
    let serving =
        runtime.spawn(listener.serve(move |connection| startup::run(server, connection), stop.cancelled_owned()));
    let threads = Threads(Some(runtime));
    Ok(async move {
        if let Err(error) = serving.await {
            tracing::error!(%error, "the SQL server has failed");
        }
        drop(threads);
    })
}

impl Server {
    /// Returns the engine, or `None` if the process has not joined its cluster yet.
    fn engine(&self) -> Option<&Engine> {
        let system = self.context.system()?;
        Some(self.engine.get_or_init(|| {
            let context = Arc::clone(&self.context);
            let stores = move || context.members().into_iter().map(|node| (node.node.into(), node.locality)).collect();
            let services = EngineServices {
                router: system.router,
                roles: Arc::new(CachedRoles(Arc::clone(self.context.catalog()))),
                jobs: system.jobs,
                events: system.events,
                range_ids: Arc::default(),
                stores: Arc::new(stores),
            };
            Engine::new(services, EngineConfig { memory_bytes: self.memory_bytes, seed: rand::random() })
        }))
    }

    /// Runs the jobs of schema changes. A gateway runs none.
    async fn run_jobs(self: Arc<Self>) {
        while self.context.gateway_address().is_none() {
            if let (Some(engine), Some(system)) = (self.engine(), self.context.system()) {
                let mut runner = JobRunner::new(system.jobs, RunnerConfig::default());
                engine.register_jobs(&mut runner);
                return runner.run().await;
            }
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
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
}
