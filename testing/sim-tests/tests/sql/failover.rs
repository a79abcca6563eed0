//! Measures in virtual time how long SQL statements wait when a node fails.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Write, keys};

use super::harness::{Recorder, SqlCluster, TIMEOUT, with_stack};
use crate::failover::{Fault, GAP_MIN, TARGETS, WARM_UP};

/// Runs `statement` through node 2 right after `fault` has hit node 1, and returns how long it takes. Node 1 leads the
/// table and the catalog, or else has `locked` the table's row.
fn time_statement(seed: u64, one_way: Duration, fault: Fault, locked: bool, statement: &str) -> Duration {
    let mut sql = SqlCluster::with_delay(seed, one_way);
    let (holder, client) = (sql.connect(1), sql.connect(2));
    sql.run(&client, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0)");
    for key in [keys::SQL_CATALOG, keys::SQL_TABLES] {
        assert!(sql.cluster.transfer(&key, if locked { 2 } else { 1 }));
    }
    // The catalog's caches are not used for a few seconds after a schema change.
    for _ in 0..3 {
        sql.run(&client, "UPDATE t SET n = n + 1 WHERE id = 1");
        sql.cluster.run_for(WARM_UP);
    }
    if locked {
        sql.run(&holder, "BEGIN; SELECT * FROM t WHERE id = 1 FOR UPDATE");
    }
    sql.run(&client, "INSERT INTO t VALUES (2, 0)");
    fault.inject(&mut sql.cluster, 1);
    let began = sql.cluster.now();
    sql.run(&client, statement);
    assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    sql.cluster.now() - began
}

/// Fails node 1, which leads the data, while nodes 2 and 3 each send it a single write and the commit of a transaction.
/// Returns the round trips from the end of its support until both writes have succeeded, and until both commits have.
fn round_trips_after_the_support(seed: u64, fault: Fault, catalog_leader: u64) -> (f64, f64) {
    let (one_way, gateways) = (TARGETS[1].0, [2, 3]);
    let mut sql = SqlCluster::with_delay(seed, one_way);
    let clients = gateways.map(|node| sql.connect(node));
    sql.run(&clients[0], "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (2, 0), (3, 0)");
    for (key, leader) in [(keys::SQL_CATALOG, catalog_leader), (keys::SQL_TABLES, 1), (keys::user(b"k"), 1)] {
        assert!(sql.cluster.transfer(&key, leader));
    }
    // This outlasts the schema change window, and fills the caches.
    for _ in 0..3 {
        for client in &clients {
            sql.run(client, &format!("UPDATE t SET n = n + 1 WHERE id = {}", client.node));
            assert_eq!(sql.cluster.put(client.node, &keys::user(b"k"), "old", TIMEOUT).unwrap().result, Ok(()));
        }
        sql.cluster.run_for(WARM_UP);
    }
    let begin = |node: u64| format!("BEGIN; INSERT INTO t VALUES ({}, 0)", 10 + node);
    for begun in clients.each_ref().map(|client| sql.start(client, &begin(client.node), Recorder::default())) {
        sql.wait(&begun).unwrap();
    }
    let commits = clients.each_ref().map(|client| sql.start(client, "COMMIT", Recorder::default()));
    let writes = gateways.map(|node| {
        let write = Write::Put { key: keys::user(&node.to_be_bytes()), value: Bytes::new() };
        let put = sql.cluster.start(node, TIMEOUT, |router, deadline| async move {
            router.write(router.request_id()?, write, deadline).await.map(drop)
        });
        put.unwrap()
    });
    // The requests are on their way, so the gateways cannot know whether they were applied.
    sql.cluster.run_for(one_way / 2);
    let withdrawals = sql.cluster.count("support withdrawals");
    fault.inject(&mut sql.cluster, 1);
    while sql.cluster.count("support withdrawals") < withdrawals + 2 {
        sql.cluster.run_for(Duration::from_millis(1));
    }
    let ended = sql.cluster.now();
    let written = writes.map(|write| sql.cluster.wait(&write, TIMEOUT).unwrap());
    let committed = commits.map(|commit| sql.cluster.wait(&commit, TIMEOUT).unwrap());
    assert!(written.iter().all(|done| done.result.is_ok()), "{written:?}");
    for done in &committed {
        done.result.as_ref().unwrap().as_ref().expect("a failover does not abort a transaction");
    }
    assert_eq!(sql.run(&clients[0], "SELECT id FROM t WHERE id > 10 ORDER BY id"), ["12", "13"]);
    assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    let round_trips = |at: [Duration; 2]| (at[0].max(at[1]) - ended).div_duration_f64(one_way * 2);
    (round_trips(written.map(|done| done.at)), round_trips(committed.map(|done| done.at)))
}

/// The steps are listed in docs/design/leases.md, "The steps of a failover". Half a round trip is allowed for syncs and
/// the jitter of the election.
#[test]
fn failover_takes_five_round_trips_for_a_write_and_six_for_a_sql_commit() {
    with_stack(|| {
        let cases = [(Fault::Crash, 1), (Fault::Crash, 2), (Fault::Pause, 1), (Fault::Pause, 3)];
        let count = |(seed, (fault, leader))| round_trips_after_the_support(seed, fault, leader);
        let counts: Vec<_> = (0..).zip(cases).map(count).collect();
        let is_expected = |(write, commit): &(f64, f64)| (4.5..5.5).contains(write) && (5.5..6.5).contains(commit);
        assert!(counts.iter().all(is_expected), "{cases:?}: {counts:?}");
    });
}

#[test]
fn node_with_a_stalled_disk_fails_its_statements_and_sends_its_clients_elsewhere() {
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(0, TARGETS[0].0);
        let (stalled, other) = (sql.connect(1), sql.connect(2));
        sql.run(&stalled, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0)");
        assert!(sql.cluster.transfer(&keys::SQL_TABLES, 1));
        sql.cluster.run_for(WARM_UP * 3);
        sql.run(&stalled, "BEGIN; UPDATE t SET n = 1 WHERE id = 1");
        sql.cluster.stall_disk(1, TIMEOUT);
        let began = sql.cluster.now();
        let code = sql.error(&stalled, "COMMIT");
        let took = sql.cluster.now() - began;
        assert!(matches!(code, "40003" | "58000") && took < Duration::from_secs(5), "{code} after {took:?}");
        let engine = sql.engine(1);
        assert!(sql.call(1, async move { engine.is_cut_off().await }));
        sql.run(&other, "UPDATE t SET n = 2 WHERE id = 1");
        assert_eq!(sql.cluster.failures(), Vec::<String>::new());
    });
}

#[test]
fn schema_change_waits_only_a_second_for_the_table_locks_of_a_failed_node() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (holder, client) = (sql.connect(1), sql.connect(2));
        sql.run(&client, "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE other (id int PRIMARY KEY)");
        assert!([keys::SQL_CATALOG, keys::SQL_TABLES].iter().all(|key| sql.cluster.transfer(key, 2)));
        sql.run(&holder, "BEGIN; TABLE t");
        // This keeps the window open, and makes the holder's node register in it.
        sql.run(&client, "DROP TABLE other");
        sql.cluster.run_for(Duration::from_millis(300));
        Fault::Crash.inject(&mut sql.cluster, 1);
        let began = sql.cluster.now();
        sql.run(&client, "DROP TABLE t");
        let took = sql.cluster.now() - began;
        assert!(took < Duration::from_millis(2500), "{took:?}");
    });
}

#[test]
fn statements_resume_in_time_when_their_leader_or_a_lock_holder_fails() {
    with_stack(|| {
        let cases = [(false, "INSERT INTO t VALUES (3, 0)"), (true, "UPDATE t SET n = 0 WHERE id = 1")];
        for ((one_way, target), (locked, statement)) in TARGETS.into_iter().flat_map(|it| cases.map(|case| (it, case)))
        {
            for (seed, fault) in (0..).zip(Fault::ALL) {
                let took = time_statement(seed, one_way, fault, locked, statement);
                assert!((GAP_MIN..=target).contains(&took), "{statement} after {fault:?} at {one_way:?}: {took:?}");
            }
        }
    });
}
