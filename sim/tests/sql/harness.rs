//! SQL sessions on a simulated cluster.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use flotilla_kv::Router;
use flotilla_sim::{Cluster, Pending};
use flotilla_sql_lite::{
    Client, ConnectOptions, Engine, EngineConfig, EngineServices, Output, Roles, STACK_BYTES, Session, SqlError,
};
use flotilla_system::auth;
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{JobRunner, Jobs, RunnerConfig};
use flotilla_types::StoreId;
use futures::future::BoxFuture;
use futures::lock::Mutex;

/// Virtual time after which a statement counts as hung.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Runs `test` on a thread whose stack is large enough for a session.
pub(crate) fn with_stack(test: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, test).unwrap();
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

/// A cluster of three nodes, each with a SQL engine.
pub(crate) struct SqlCluster {
    pub(crate) cluster: Cluster,
    engines: BTreeMap<u64, Engine>,
    connections: i32,
}

/// A session on one node.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) node: u64,
    pub(crate) session: Arc<Mutex<Session>>,
}

/// A client that records the output, and supplies prepared data to `COPY FROM STDIN`.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    pub(crate) output: Vec<Output>,
    pub(crate) copy_data: VecDeque<Bytes>,
}

impl Client for Recorder {
    fn send(&mut self, messages: Vec<Output>) -> BoxFuture<'_, Result<(), SqlError>> {
        self.output.extend(messages);
        Box::pin(async { Ok(()) })
    }

    fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>> {
        Box::pin(async { Ok(self.copy_data.pop_front()) })
    }
}

impl Recorder {
    /// Returns the rows as text, with `NULL` for NULL.
    pub(crate) fn rows(&self) -> Vec<Vec<String>> {
        let decode = |mut data: &[u8], count: i16| {
            let value = |_| match usize::try_from(data.get_i32()) {
                Ok(length) => String::from_utf8_lossy(&data.copy_to_bytes(length)).into_owned(),
                Err(_) => "NULL".to_owned(),
            };
            (0..count).map(value).collect()
        };
        let row = |message: &Output| match message {
            Output::DataRow { count, data } => Some(decode(data, *count)),
            _ => None,
        };
        self.output.iter().filter_map(row).collect()
    }

    /// Returns the last command tag.
    pub(crate) fn tag(&self) -> Option<&str> {
        self.output.iter().rev().find_map(|message| match message {
            Output::CommandComplete(tag) => Some(tag.as_str()),
            _ => None,
        })
    }
}

pub(crate) type QueryResult = Result<Recorder, SqlError>;

impl SqlCluster {
    pub(crate) fn new(seed: u64) -> Self {
        let cluster = Cluster::over_datacenters(seed, 3, Duration::from_micros(200));
        let mut sql = Self { cluster, engines: BTreeMap::new(), connections: 0 };
        (1..=3).for_each(|node| sql.start_engine(node));
        sql
    }

    /// Starts the engine of a node. Call it again after the node has restarted.
    pub(crate) fn start_engine(&mut self, node: u64) {
        let router = self.cluster.call(node, TIMEOUT, |router, _| async { Ok(router) }).unwrap().result.unwrap();
        let (events, event_writer) = EventLog::new(router.clone(), StoreId(node).into());
        let (tasks, range_ids) = (Arc::clone(router.tasks()), Arc::default());
        let jobs = Jobs::new(router.clone(), events.clone());
        tasks.spawn(Box::pin(event_writer.run()));
        let roles = Arc::new(StoredRoles(router.clone(), std::sync::Mutex::new(Arc::new(auth::Catalog::builtin()))));
        let mut runner = JobRunner::new(jobs.clone(), RunnerConfig::default());
        let config = EngineConfig { memory_bytes: 256 << 20, seed: [u8::try_from(node).unwrap(); 32] };
        let engine =
            Engine::new(EngineServices { router, roles, jobs, events, range_ids, stores: Arc::new(Vec::new) }, config);
        engine.register_jobs(&mut runner);
        tasks.spawn(Box::pin(runner.run()));
        self.engines.insert(node, engine);
    }

    /// Connects as `root` to the default database.
    pub(crate) fn connect(&mut self, node: u64) -> Connection {
        self.connect_as(node, "root", "flotilla").unwrap()
    }

    pub(crate) fn connect_as(&mut self, node: u64, user: &str, database: &str) -> Result<Connection, SqlError> {
        self.connections += 1;
        let (user, database, process_id) = (user.to_owned(), database.to_owned(), self.connections);
        let options = ConnectOptions { user, database, process_id, ..ConnectOptions::default() };
        let engine = self.engines[&node].clone();
        let session = self.call(node, async move { engine.connect(options).await })?;
        Ok(Connection { node, session: Arc::new(Mutex::new(session)) })
    }

    /// Starts a task on a node without advancing time.
    pub(crate) fn spawn<T: Send + 'static>(
        &mut self,
        node: u64,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Pending<T> {
        self.cluster.start(node, TIMEOUT, |_, _| async { Ok(task.await) }).expect("the node is down")
    }

    pub(crate) fn wait<T>(&mut self, pending: &Pending<T>) -> T {
        self.cluster.wait(pending, TIMEOUT).expect("the task did not finish").result.unwrap()
    }

    pub(crate) fn call<T: Send + 'static>(&mut self, node: u64, task: impl Future<Output = T> + Send + 'static) -> T {
        let pending = self.spawn(node, task);
        self.wait(&pending)
    }

    /// Starts a simple query without advancing time.
    pub(crate) fn start(&mut self, connection: &Connection, sql: &str, mut client: Recorder) -> Pending<QueryResult> {
        let (session, sql) = (Arc::clone(&connection.session), sql.to_owned());
        self.spawn(connection.node, async move {
            session.lock().await.simple_query(&sql, &mut client).await?;
            Ok(client)
        })
    }

    pub(crate) fn try_run(&mut self, connection: &Connection, sql: &str) -> QueryResult {
        let pending = self.start(connection, sql, Recorder::default());
        self.wait(&pending)
    }

    /// Runs a query that must succeed, and returns its rows with spaces between the values.
    #[track_caller]
    pub(crate) fn run(&mut self, connection: &Connection, sql: &str) -> Vec<String> {
        match self.try_run(connection, sql) {
            Ok(client) => client.rows().iter().map(|row| row.join(" ")).collect(),
            Err(error) => panic!("{sql}: {error}"),
        }
    }

    /// Runs a query that must fail, and returns its SQLSTATE.
    #[track_caller]
    pub(crate) fn error(&mut self, connection: &Connection, sql: &str) -> &'static str {
        self.try_run(connection, sql).expect_err(sql).state.code()
    }
}

struct StoredRoles(Router, std::sync::Mutex<Arc<auth::Catalog>>);

impl Roles for StoredRoles {
    fn current(&self) -> Arc<auth::Catalog> {
        Arc::clone(&self.1.lock().unwrap())
    }

    fn refresh(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Ok(Some(catalog)) = auth::read_if_newer(&self.0, &self.current(), deadline).await {
                *self.1.lock().unwrap() = Arc::new(catalog);
            }
        })
    }
}
