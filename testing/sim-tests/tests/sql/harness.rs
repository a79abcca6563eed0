//! SQL sessions on a simulated cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_sim::{Cluster, Pending};
pub(crate) use flotilla_sim::{Recorder, with_stack};
use flotilla_sql_lite::{ConnectOptions, Engine, Session, SqlError};
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{Job, Jobs};
use flotilla_types::StoreId;
use futures::lock::Mutex;

/// Virtual time after which a statement counts as hung.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(600);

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

pub(crate) type QueryResult = Result<Recorder, SqlError>;

impl SqlCluster {
    pub(crate) fn new(seed: u64) -> Self {
        Self::with_delay(seed, Duration::from_micros(200))
    }

    /// Starts a cluster in which every message between nodes takes `one_way`.
    pub(crate) fn with_delay(seed: u64, one_way: Duration) -> Self {
        let cluster = Cluster::over_datacenters(seed, 3, one_way);
        let mut sql = Self { cluster, engines: BTreeMap::new(), connections: 0 };
        (1..=3).for_each(|node| sql.start_engine(node));
        sql
    }

    /// Starts a cluster of three nodes that runs the placement driver, with the given cluster settings.
    pub(crate) fn with_driver(seed: u64, settings: &[(&str, &str)]) -> Self {
        let cluster = Cluster::with_driver(seed, 3, Duration::from_micros(200), settings);
        let engines = (1..=3).map(|node| (node, cluster.sql(node).expect("the node is down"))).collect();
        Self { cluster, engines, connections: 0 }
    }

    /// Starts a cluster like [`Cluster::over_regions`].
    pub(crate) fn over_regions(seed: u64, stores: u64, one_way: Duration, settings: &[(&str, &str)]) -> Self {
        Self::running_on(Cluster::over_regions(seed, stores, one_way, settings), stores)
    }

    /// Uses the engines that the `stores` nodes of `cluster` run already.
    pub(crate) fn running_on(cluster: Cluster, stores: u64) -> Self {
        let engines = (1..=stores).map(|node| (node, cluster.sql(node).expect("the node is down"))).collect();
        Self { cluster, engines, connections: 0 }
    }

    /// Starts the engine of a node. Call it again after the node has restarted.
    pub(crate) fn start_engine(&mut self, node: u64) {
        self.engines.insert(node, self.cluster.start_sql(node).expect("the node is down"));
    }

    pub(crate) fn engine(&self, node: u64) -> Engine {
        self.engines[&node].clone()
    }

    /// Connects as `root` to the default database.
    pub(crate) fn connect(&mut self, node: u64) -> Connection {
        self.connect_as(node, "root", "flotilla").unwrap()
    }

    pub(crate) fn connect_as(&mut self, node: u64, user: &str, database: &str) -> Result<Connection, SqlError> {
        let (user, database) = (user.to_owned(), database.to_owned());
        self.connect_with(node, ConnectOptions { user, database, ..ConnectOptions::default() })
    }

    /// Connects as `root` with `settings` as the values that `RESET` restores.
    pub(crate) fn connect_with_settings(&mut self, node: u64, settings: &[(&str, &str)]) -> Connection {
        let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let (user, database) = ("root".to_owned(), "flotilla".to_owned());
        self.connect_with(node, ConnectOptions { user, database, settings, ..ConnectOptions::default() }).unwrap()
    }

    /// Connects with `options`, except for the process id.
    pub(crate) fn connect_with(&mut self, node: u64, options: ConnectOptions) -> Result<Connection, SqlError> {
        self.connections += 1;
        let options = ConnectOptions { process_id: self.connections, ..options };
        let engine = self.engine(node);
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

    /// Lists the unfinished jobs and the last ten finished ones, through `node`.
    pub(crate) fn jobs(&mut self, node: u64) -> Vec<Job> {
        let listed = self.cluster.call(node, TIMEOUT, move |router, deadline| async move {
            let (events, _) = EventLog::new(router.clone(), StoreId(node).into());
            Ok(Jobs::new(router, events).list(10, deadline).await.unwrap())
        });
        listed.unwrap().result.unwrap()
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

    /// Connects with READ COMMITTED as the default isolation level.
    pub(crate) fn connect_read_committed(&mut self, node: u64) -> Connection {
        let connection = self.connect(node);
        self.run(&connection, "SET default_transaction_isolation = 'read committed'");
        connection
    }

    /// Starts a query, and gives it a second, which is enough unless it waits for a lock.
    pub(crate) fn start_and_pause(&mut self, connection: &Connection, sql: &str) -> Pending<QueryResult> {
        let pending = self.start(connection, sql, Recorder::default());
        self.cluster.run_until(self.cluster.now() + Duration::from_secs(1), || pending.is_complete());
        pending
    }

    /// Runs a query that must fail, and returns its SQLSTATE.
    #[track_caller]
    pub(crate) fn error(&mut self, connection: &Connection, sql: &str) -> &'static str {
        self.try_run(connection, sql).expect_err(sql).state.code()
    }
}
