//! SQL in a secure cluster of two nodes and two gateways: jobs, signals, drain and shutdown.

use std::net::SocketAddr;
use std::time::Duration;

use flotilla_node::config::GatewayConfig;
use flotilla_system::jobs::RunnerConfig;
use flotilla_types::{Key, KeySpan, keys};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error, NoTls};

use crate::test_node::secure::{Certs, PASSWORD};
use crate::test_node::{enable_sql, eventually, ports, ready_gateway, soon};

const HOUR: Duration = Duration::from_secs(3600);
const SLEEP: &str = "SELECT pg_sleep(3600)";

struct Session {
    address: SocketAddr,
    client: Client,
    connection: JoinHandle<Result<(), Error>>,
    process_id: i32,
}

impl Session {
    /// Connects as `root` with a certificate, or as another user with a password.
    async fn open(certs: &Certs, address: SocketAddr, user: &str) -> Self {
        let connected = certs.sql(address, user, (user == "root").then_some(user), PASSWORD).await;
        let (client, connection) = connected.unwrap();
        let process_id = client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
        // The driver closes that prepared statement in the background. Wait for it, or the driver could take the error
        // that terminates the session for the response, and discard it.
        client.batch_execute("SELECT").await.unwrap();
        Self { address, client, connection, process_id }
    }

    async fn run(&self, sql: &str) {
        soon(sql, self.client.batch_execute(sql)).await.unwrap();
    }

    async fn call(&self, function: &str, process_id: i32) -> Result<bool, Error> {
        Ok(self.client.query_one(&format!("SELECT {function}($1)"), &[&process_id]).await?.get(0))
    }

    /// Returns whether the session with `process_id` runs a statement.
    async fn sees_active(&self, process_id: i32) -> bool {
        let sql = "SELECT FROM pg_stat_activity WHERE pid = $1 AND state = 'active'";
        !self.client.query(sql, &[&process_id]).await.unwrap().is_empty()
    }

    /// Starts a long statement, runs `interrupt` once `observer` sees it, and returns the statement's SQLSTATE.
    async fn interrupted_by(&self, observer: &Self, interrupt: impl Future<Output = ()>) -> SqlState {
        let interrupt = async {
            while !observer.sees_active(self.process_id).await {}
            interrupt.await;
        };
        let both = async { tokio::join!(self.client.batch_execute(SLEEP), interrupt) };
        state(soon("the end of the statement", both).await.0)
    }

    async fn assert_terminated(self) {
        assert_eq!(state(soon("the end of the session", self.connection).await.unwrap()), SqlState::ADMIN_SHUTDOWN);
    }
}

#[track_caller]
fn state<T>(result: Result<T, Error>) -> SqlState {
    let Err(error) = result else { panic!("succeeded instead of failing") };
    error.code().unwrap_or_else(|| panic!("{error:?} has no SQLSTATE")).clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_works_across_nodes_and_gateways() {
    let certs = Certs::create();
    // This node has no SQL port, and must run the jobs nevertheless.
    let first = certs.start_initialized(|_| {}).await;
    let join = vec![first.node.peer_address().to_string()];
    let config = |sql_drain_timeout| GatewayConfig {
        certs_dir: Some(certs.dir.clone()),
        sql_listen: Some(ports::ANY_PORT.to_owned()),
        sql_drain_timeout,
        ..GatewayConfig::local(join.clone())
    };
    let (gateway, impatient) = tokio::join!(ready_gateway(config(HOUR)), ready_gateway(config(Duration::ZERO)));
    let root = Session::open(&certs, gateway.sql_address().unwrap(), "root").await;
    schema_changes_work_beside_open_bulk_loads(&certs, &root).await;
    // A gateway has no store, and can spill nevertheless.
    let sort = "SET LOCAL flotilla.spill_rows = 3; SELECT g FROM generate_series(1, 20) g ORDER BY -g";
    root.run(sort).await;
    let limited = root.client.batch_execute(&format!("SET LOCAL temp_file_limit = 0; {sort}")).await;
    assert_eq!(state(limited), SqlState::CONFIGURATION_LIMIT_EXCEEDED);

    let second = certs
        .start(|config| {
            enable_sql(config);
            (config.gateway.join, config.gateway.sql_drain_timeout) = (join.clone(), HOUR);
        })
        .await;
    eventually("the second node", async || second.node.not_ready().is_none().then_some(())).await;
    let [node_address, impatient_address] = [second.node.sql_address(), impatient.sql_address()].map(Option::unwrap);
    signals_reach_every_process(&certs, [node_address, root.address, impatient_address]).await;

    let admin = certs.client(&first.node, "root").await;
    lock_waits_are_seen_everywhere(&certs, &admin, [node_address, root.address, impatient_address]).await;
    let drain = async {
        eventually("the drain to start", async || admin.drain_node(2, true).await.ok()).await;
    };
    only_open_transactions_continue(&certs, node_address, 1, drain).await;
    assert_eq!(state(certs.sql(node_address, "root", Some("root"), "").await), SqlState::CANNOT_CONNECT_NOW);
    admin.recommission_nodes(&[2]).await.unwrap();
    eventually("a connection", async || certs.sql(node_address, "root", Some("root"), "").await.ok()).await;

    // A transaction that outlasts the drain timeout is rolled back.
    let (late, observer) = tokio::join!(
        Session::open(&certs, impatient_address, "root"),
        Session::open(&certs, impatient_address, "root")
    );
    late.run("BEGIN; SELECT FROM t WHERE id = 1 FOR UPDATE").await;
    let stop = async { impatient.stop().await.unwrap() };
    assert_eq!(late.interrupted_by(&observer, stop).await, SqlState::ADMIN_SHUTDOWN);
    root.run("SELECT FROM t WHERE id = 1 FOR UPDATE NOWAIT").await;

    only_open_transactions_continue(&certs, root.address, 2, async { gateway.stop().await.unwrap() }).await;
    // A child process that another test is spawning holds a copy of the listening socket until it calls exec.
    eventually("the SQL port to close", async || TcpStream::connect(root.address).await.err()).await;
    only_open_transactions_continue(&certs, node_address, 3, async { second.node.stop().await.unwrap() }).await;
    first.node.stop().await.unwrap();
}

async fn schema_changes_work_beside_open_bulk_loads(certs: &Certs, root: &Session) {
    root.run(&format!("CREATE USER ann PASSWORD '{PASSWORD}'")).await;
    root.run("CREATE TABLE t (id int PRIMARY KEY, v int); GRANT ALL ON t TO ann").await;
    let ann = Session::open(certs, root.address, "ann").await;
    ann.run("INSERT INTO t SELECT n, -n FROM generate_series(1, 50) n; DELETE FROM t WHERE id > 40").await;

    // The job of each load waits until the transaction ends.
    let loader = Session::open(certs, root.address, "root").await;
    loader.run("SET write_batch_size = 1; SET flotilla.bulk_batch_rows = 1").await;
    loader.run("BEGIN").await;
    for n in 0..RunnerConfig::default().running_max {
        loader.run(&format!("CREATE TABLE load_{n} AS SELECT generate_series(1, 3) AS id")).await;
    }
    root.run("CREATE UNIQUE INDEX by_v ON t (v)").await;
    loader.run("ROLLBACK").await;

    let indexes = root.client.query("CHECK TABLE t", &[]).await.unwrap();
    let counts: Vec<_> = indexes.iter().map(|row| [1, 2, 3].map(|column| row.get::<_, i64>(column))).collect();
    assert_eq!(counts, [[40, 0, 0]; 2]);
    assert_eq!(state(ann.client.batch_execute("UPDATE t SET v = -1 WHERE id = 2").await), SqlState::UNIQUE_VIOLATION);
}

async fn signals_reach_every_process(certs: &Certs, addresses: [SocketAddr; 3]) {
    let open_all = |user| futures::future::join_all(addresses.map(|address| Session::open(certs, address, user)));
    let (observers, targets) = tokio::join!(open_all("root"), open_all("root"));
    for (target, local) in targets.iter().zip(&observers) {
        for other in &observers {
            // The processes may still be connecting to each other.
            let is_found = async || other.call("pg_cancel_backend", target.process_id).await.unwrap().then_some(());
            eventually("a route to the session", is_found).await;
            let cancel_request = async {
                send_wrong_secret(other.address, target.process_id).await;
                assert!(local.sees_active(target.process_id).await);
                let socket = TcpStream::connect(other.address).await.unwrap();
                target.client.cancel_token().cancel_query_raw(socket, NoTls).await.unwrap();
            };
            assert_eq!(target.interrupted_by(local, cancel_request).await, SqlState::QUERY_CANCELED);
            let function = async { assert!(other.call("pg_cancel_backend", target.process_id).await.unwrap()) };
            assert_eq!(target.interrupted_by(local, function).await, SqlState::QUERY_CANCELED);
        }
    }

    let (ann, root) = (Session::open(certs, addresses[1], "ann").await, &observers[1]);
    for target in targets {
        let process_id = target.process_id;
        assert_eq!(state(ann.call("pg_terminate_backend", process_id).await), SqlState::INSUFFICIENT_PRIVILEGE);
        assert!(root.call("pg_terminate_backend", process_id).await.unwrap());
        target.assert_terminated().await;
        assert!(!root.call("pg_terminate_backend", process_id).await.unwrap());
    }
}

async fn lock_waits_are_seen_everywhere(certs: &Certs, admin: &flotilla_client::Client, addresses: [SocketAddr; 3]) {
    let open = async |at: usize, user| Session::open(certs, addresses[at], user).await;
    let (holder, waiter) = (open(1, "ann").await, open(2, "root").await);
    holder.run("SET application_name = 'web'; BEGIN; SELECT FROM t WHERE id = 7 FOR UPDATE").await;
    let observe = async {
        for at in 0..3 {
            let (observer, sql) =
                (open(at, "root").await, "SELECT pg_blocking_pids(pid) FROM pg_locks WHERE NOT granted");
            let waits = async || Some(observer.client.query(sql, &[]).await.unwrap()).filter(|rows| !rows.is_empty());
            let blockers = eventually("the wait", waits).await.into_iter().map(|row| row.get::<_, Vec<i32>>(0));
            assert_eq!(Vec::from_iter(blockers), [[holder.process_id]]);
        }
        let listed = admin.cluster_transactions(0).await.unwrap();
        let wait = &listed.waits[0];
        let blocker = listed.transactions.iter().find(|open| open.txn_id == wait.holder).unwrap();
        let session = blocker.session.as_ref().unwrap();
        assert_eq!((&*blocker.user, session.pid, &*session.application), ("ann", holder.process_id, "web"));
        assert!(blocker.process.starts_with("gateway ") && session.statement.ends_with("FOR UPDATE"), "{blocker:?}");
        let tables = KeySpan { start: keys::SQL_TABLES, end: keys::USER };
        let row = Key::new(wait.key.clone());
        let described = admin.describe_keys(&[row.without_row_values().prefix_end(), row], &[tables]).await.unwrap();
        assert_eq!(described.keys, ["/sql/flotilla.public.t@t_pkey/Max", "/sql/flotilla.public.t@t_pkey/7"]);
        assert_eq!(described.spans[0].objects, ["flotilla.public.t"]);
        holder.run("ROLLBACK").await;
    };
    tokio::join!(waiter.run("SELECT FROM t WHERE id = 7 FOR UPDATE"), observe);
}

/// Sends a cancel request, and waits until the server has handled it.
async fn send_wrong_secret(address: SocketAddr, process_id: i32) {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(&[16, (1234 << 16) | 5678, process_id, 0].map(i32::to_be_bytes).concat()).await.unwrap();
    assert_eq!(socket.read_to_end(&mut Vec::new()).await.unwrap(), 0);
}

/// Checks that `stop` closes an idle session at once, and another one when it has committed an update of row `id`.
async fn only_open_transactions_continue(certs: &Certs, address: SocketAddr, id: i32, stop: impl Future<Output = ()>) {
    let (idle, busy) = tokio::join!(Session::open(certs, address, "root"), Session::open(certs, address, "root"));
    busy.run("BEGIN").await;
    let finish = async {
        idle.assert_terminated().await;
        busy.run(&format!("UPDATE t SET v = id WHERE id = {id}")).await;
        busy.run("COMMIT").await;
        busy.assert_terminated().await;
    };
    soon("the sessions to end", async { tokio::join!(stop, finish) }).await;
}
