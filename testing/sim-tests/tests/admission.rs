//! Tests that far more clients than saturate a store cost no throughput, and delay no work that needs another store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Action, Coordinator, Name, NewTask};
use flotilla_etcd::protocol::{PutRequest, RangeRequest};
use flotilla_etcd::{KeyspaceName, REQUEST_TIMEOUT};
use flotilla_kv::{FirstAccess, KvError, Router, TxnOptions};
use flotilla_sim::{Cluster, Pending};
use flotilla_types::{Key, Priority, Strength, Wait, Write, keys};
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::sql::harness::{Recorder, SqlCluster, TIMEOUT, with_stack};

const SERVICE_TIME: Duration = Duration::from_millis(3);
const SATURATING_CLIENTS: u64 = 6;
const MANY_CLIENTS: u64 = 30 * SATURATING_CLIENTS;
/// The clients and the seconds of each measurement.
const PHASES: [(u64, u64); 3] = [(SATURATING_CLIENTS, 20), (MANY_CLIENTS, 10), (SATURATING_CLIENTS, 20)];
/// Longer than the schema change window.
const SETTLE: Duration = Duration::from_secs(10);
const RECOVERY: Duration = Duration::from_secs(2);

/// Runs one operation on the key with the given number.
type Operation = Box<dyn Fn(u64) -> BoxFuture<'static, Result<(), String>> + Send>;

/// Clients on all nodes, each of which runs one operation after another while its number is below `active`.
#[derive(Default)]
struct Load {
    active: Arc<AtomicU64>,
    commits: Arc<AtomicU64>,
    clients: Vec<Pending<String>>,
}

#[derive(Debug)]
struct Rates {
    commits_per_second: f64,
    requests_per_commit: f64,
    commands_per_commit: f64,
}

impl Load {
    fn new(sql: &mut SqlCluster, client: impl Fn(&mut SqlCluster, u64) -> Operation) -> Self {
        let mut load = Self::default();
        for number in 0..MANY_CLIENTS {
            let (node, active, commits) = (1 + number % 3, Arc::clone(&load.active), Arc::clone(&load.commits));
            let (operation, clock) = (client(sql, node), Arc::clone(sql.cluster.router(node).unwrap().clock()));
            load.clients.push(sql.spawn(node, async move {
                let mut key = number;
                loop {
                    key += MANY_CLIENTS;
                    if number >= active.load(Ordering::Relaxed) {
                        clock.sleep(Duration::from_millis(500)).await;
                        continue;
                    }
                    let done = operation(key);
                    if let Err(error) = done.await {
                        return error;
                    }
                    commits.fetch_add(1, Ordering::Relaxed);
                }
            }));
        }
        load
    }

    /// Changes the number of clients, and returns the rates from [`RECOVERY`] later on.
    fn measure(&self, cluster: &mut Cluster, clients: u64, seconds: u64) -> Rates {
        let totals = |cluster: &Cluster| {
            let commands = cluster.count("flotilla_proposed_commands_total");
            [self.commits.load(Ordering::Relaxed), cluster.count("range requests"), commands]
        };
        self.active.store(clients, Ordering::Relaxed);
        cluster.run_for(RECOVERY);
        let before = totals(cluster);
        cluster.run_for(Duration::from_secs(seconds));
        let [commits, requests, commands] = [0, 1, 2].map(|at| (totals(cluster)[at] - before[at]) as f64);
        let rates = Rates {
            commits_per_second: commits / seconds as f64,
            requests_per_commit: requests / commits,
            commands_per_commit: commands / commits,
        };
        eprintln!("{clients} clients: {rates:.2?}");
        assert_eq!(self.clients.iter().find_map(Pending::take), None, "a client has failed");
        rates
    }
}

/// Returns a cluster with the table `t`, whose negative keys are on store 2. Store 1 leads all other ranges.
fn cluster() -> SqlCluster {
    let mut sql = SqlCluster::new(1);
    let admin = sql.connect(1);
    sql.run(&admin, "CREATE TABLE t (k bigint PRIMARY KEY, v bigint)");
    sql.run(&admin, "CREATE SEQUENCE ids");
    assert!(sql.cluster.transfer(&keys::SQL_TABLES, 1));
    sql.run(&admin, "ALTER TABLE t SPLIT AT VALUES (0)");
    sql.cluster.run_for(SETTLE);
    for (key, leader) in [(keys::SQL_CATALOG, 1), (keys::SQL_TABLES, 2), (key(0), 1)] {
        assert!(sql.cluster.transfer(&key, leader));
    }
    for node in 1..=3 {
        let client = sql.connect(node);
        sql.run(&client, "SELECT * FROM t");
        assert_eq!(sql.cluster.put(node, &key(0), "old", TIMEOUT).unwrap().result, Ok(()));
    }
    sql
}

fn key(number: u64) -> Key {
    keys::user(&number.to_be_bytes())
}

/// Returns a client that sends each of `statements` on its own, with the number of the key in place of `$`.
fn sql_client(statements: &'static [&'static str]) -> impl Fn(&mut SqlCluster, u64) -> Operation {
    move |sql, node| {
        let session = sql.connect(node).session;
        Box::new(move |number| {
            let session = Arc::clone(&session);
            Box::pin(async move {
                for statement in statements {
                    let (text, mut output) = (statement.replace('$', &number.to_string()), Recorder::default());
                    session.lock().await.simple_query(&text, &mut output).await.map_err(|error| error.to_string())?;
                }
                Ok(())
            })
        })
    }
}

/// Writes a key as the gRPC service does.
async fn put(router: Router, key: Key, deadline: Duration) -> Result<(), KvError> {
    let _permit = router.admit(&key, FirstAccess::Write, deadline).await?;
    router.write(router.request_id()?, Write::Put { key, value: Bytes::new() }, deadline).await.map(drop)
}

fn assert_flat(client: impl Fn(&mut SqlCluster, u64) -> Operation + Send) {
    with_stack(move || {
        let mut sql = cluster();
        let load = Load::new(&mut sql, client);
        sql.cluster.set_service_time(SERVICE_TIME);
        let [peak, overloaded, after] =
            PHASES.map(|(clients, seconds)| load.measure(&mut sql.cluster, clients, seconds));
        assert!(overloaded.requests_per_commit <= 1.2 * peak.requests_per_commit);
        assert!(overloaded.commands_per_commit <= 1.2 * peak.commands_per_commit);
        assert!(overloaded.commits_per_second >= 0.8 * peak.commits_per_second);
        assert!(after.commits_per_second >= 0.95 * peak.commits_per_second);
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}

const UPSERT: &str = "INSERT INTO t VALUES ($, 1) ON CONFLICT (k) DO UPDATE SET v = t.v + 1";
const DISTANT_UPSERT: &str = "INSERT INTO t VALUES (-$, 1) ON CONFLICT (k) DO UPDATE SET v = t.v + 1";

#[test]
fn upserts_keep_their_throughput() {
    assert_flat(sql_client(&[UPSERT]));
}

#[test]
fn inserts_that_begin_with_a_sequence_keep_their_throughput() {
    assert_flat(sql_client(&["INSERT INTO t VALUES (nextval('ids'), $)"]));
}

#[test]
fn transactions_of_several_statements_keep_their_throughput() {
    assert_flat(sql_client(&["BEGIN", "SELECT v FROM t WHERE k = $", UPSERT, "COMMIT"]));
}

#[test]
fn transactions_over_several_ranges_keep_their_throughput() {
    assert_flat(sql_client(&["BEGIN", UPSERT, DISTANT_UPSERT, "COMMIT"]));
}

#[test]
fn transactions_that_begin_on_an_idle_store_keep_their_throughput() {
    assert_flat(sql_client(&[
        "BEGIN",
        "SELECT v FROM t WHERE k = -1",
        "INSERT INTO t VALUES ($ * 3, 1), ($ * 3 + 1, 1), ($ * 3 + 2, 1)",
        "COMMIT",
    ]));
}

fn put_client(sql: &mut SqlCluster, node: u64) -> Operation {
    let router = sql.cluster.router(node).unwrap();
    Box::new(move |number| {
        let put = put(router.clone(), key(number), router.clock().mono() + SETTLE);
        put.map(|done| done.map_err(|error| error.to_string())).boxed()
    })
}

#[test]
fn puts_keep_their_throughput() {
    assert_flat(put_client);
}

#[test]
fn enqueues_keep_their_throughput() {
    assert_flat(|sql, node| {
        let router = sql.cluster.router(node).unwrap();
        Box::new(move |number| {
            let (id, deadline) = (router.request_id().unwrap(), router.clock().mono() + TIMEOUT);
            let task = NewTask { payload: Bytes::new(), delay: Duration::ZERO, attempts_max: 1 };
            let actions = [Action::Enqueue(Name::new(&number.to_string()).unwrap(), vec![task])];
            let coordinator = Coordinator::new(router.clone());
            Box::pin(async move {
                coordinator.execute(id, &actions, &[], deadline).await.map(drop).map_err(|error| error.to_string())
            })
        })
    });
}

#[test]
fn transactions_of_low_priority_are_rejected_first() {
    with_stack(|| {
        let mut sql = cluster();
        let load = Load::new(&mut sql, put_client);
        sql.cluster.set_service_time(SERVICE_TIME * 4);
        load.measure(&mut sql.cluster, MANY_CLIENTS, 1);
        let [low, normal] = [Priority::Low, Priority::Normal].map(|priority| {
            let admitted = sql.cluster.call(3, TIMEOUT, move |router, deadline| async move {
                let (mut txn, key) = (router.begin(TxnOptions { priority, ..TxnOptions::default() })?, key(0));
                txn.admit(&key, true, deadline).await
            });
            admitted.unwrap().result
        });
        assert!(matches!((&low, &normal), (Err(KvError::Overloaded { .. }), Ok(true))), "{low:?} {normal:?}");
    });
}

fn etcd_client(writes: bool) -> impl Fn(&mut SqlCluster, u64) -> Operation {
    move |sql, node| {
        let session = sql.cluster.etcd_session(node, &KeyspaceName::default()).unwrap();
        let clock = Arc::clone(sql.cluster.router(node).unwrap().clock());
        Box::new(move |number| {
            let (session, deadline, key) = (session.clone(), clock.mono() + REQUEST_TIMEOUT, number.to_string().into());
            Box::pin(async move {
                let done = if writes {
                    session.put(PutRequest { key, ..PutRequest::default() }, deadline).await.map(drop)
                } else {
                    session.range(&RangeRequest { key, ..RangeRequest::default() }, deadline).await.map(drop)
                };
                done.map_err(|error| error.to_string())
            })
        })
    }
}

#[test]
fn etcd_puts_keep_their_throughput() {
    assert_flat(etcd_client(true));
}

/// The work per commit does grow here, because each waiter sends heartbeats and repeats requests that time out. With
/// [`MANY_CLIENTS`], that leaves a tenth of the throughput.
#[test]
fn upserts_of_one_row_keep_their_throughput_with_ten_times_the_clients() {
    with_stack(|| {
        let mut sql = cluster();
        let load =
            Load::new(&mut sql, sql_client(&["INSERT INTO t VALUES (1, $) ON CONFLICT (k) DO UPDATE SET v = 0"]));
        sql.cluster.set_service_time(SERVICE_TIME);
        let [peak, overloaded, after] = PHASES
            .map(|(clients, seconds)| load.measure(&mut sql.cluster, clients.min(10 * SATURATING_CLIENTS), seconds));
        assert!(overloaded.commits_per_second >= 0.8 * peak.commits_per_second);
        assert!(after.commits_per_second >= 0.8 * peak.commits_per_second);
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}

#[test]
fn etcd_gets_keep_their_throughput() {
    assert_flat(etcd_client(false));
}

#[test]
fn queued_statements_can_be_interrupted_and_delay_no_other_range() {
    with_stack(|| {
        let mut sql = cluster();
        let (load, client) = (Load::new(&mut sql, sql_client(&[UPSERT])), sql.connect(3));
        sql.cluster.set_service_time(SERVICE_TIME * 2);
        load.measure(&mut sql.cluster, MANY_CLIENTS, 1);
        let began = sql.cluster.now();
        sql.run(&client, "INSERT INTO t VALUES (-1, 0)");
        assert_eq!(sql.cluster.call(3, TIMEOUT, |router, until| put(router, key(1), until)).unwrap().result, Ok(()));
        assert!(sql.cluster.now() - began < Duration::from_secs(1), "{:?}", sql.cluster.now() - began);

        let cancel = client.session.try_lock().unwrap().cancel_handle();
        let queued = sql.start_and_pause(&client, "INSERT INTO t VALUES (1, 0)");
        cancel.cancel();
        assert_eq!(sql.wait(&queued).unwrap_err().state.code(), "57014");
        sql.run(&client, "SET statement_timeout = '1s'");
        let began = sql.cluster.now();
        assert_eq!(sql.error(&client, "INSERT INTO t VALUES (2, 0)"), "57014");
        assert_eq!((sql.cluster.now() - began).as_millis() / 100, 10);

        sql.run(&client, "RESET statement_timeout");
        assert_eq!(sql.run(&client, "SELECT * FROM t WHERE k IN (1, 2)"), Vec::<String>::new());
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}

/// Starts puts of many keys through store 3 at once, and returns the time until all have succeeded.
fn time_burst(cluster: &mut Cluster, count: u64) -> Duration {
    let began = cluster.now();
    let start = |number| cluster.start(3, SETTLE, |router, until| put(router, key(100 + number), until)).unwrap();
    for pending in Vec::from_iter((0..count).map(start)) {
        assert_eq!(cluster.wait(&pending, SETTLE).unwrap().result, Ok(()));
    }
    cluster.now() - began
}

#[test]
fn idle_and_blocked_transactions_delay_no_other_work() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_micros(200));
    assert_eq!(cluster.put(3, &key(0), "old", TIMEOUT).unwrap().result, Ok(()));
    // Half of them lock keys of their own, and the others wait for one of those.
    for number in 0..MANY_CLIENTS {
        cluster.start(3, TIMEOUT, |router, deadline| async move {
            let (mut txn, key) = (router.begin(TxnOptions::default())?, key(number.min(MANY_CLIENTS / 2)));
            txn.admit(&key, true, deadline).await?;
            txn.get_and_lock(key, Strength::Exclusive, Wait::Block, deadline).await?;
            router.clock().sleep(TIMEOUT).await;
            Ok(())
        });
    }
    let time = time_burst(&mut cluster, 1);
    assert!(time < Duration::from_millis(100), "{time:?}");
}

#[test]
fn work_for_a_failed_store_moves_to_the_new_leader() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_micros(200));
    assert!(cluster.transfer(&key(0), 1));
    time_burst(&mut cluster, 1);
    cluster.isolate(1);
    let time = time_burst(&mut cluster, MANY_CLIENTS);
    assert!(time < Duration::from_secs(2), "{time:?}");
}

#[test]
fn distance_is_not_overload() {
    let mut cluster = Cluster::over_regions(1, 3, Duration::from_millis(150), &[]);
    cluster.run_for(SETTLE);
    assert!(cluster.transfer(&key(0), 1));
    time_burst(&mut cluster, 1);
    let [one, many] = [1, 100].map(|count| time_burst(&mut cluster, count));
    assert!(many < one * 3 / 2, "{many:?} for a burst, {one:?} for one put");
}
