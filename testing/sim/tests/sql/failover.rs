//! Measures in virtual time how long SQL statements wait when a node fails.

use std::time::Duration;

use flotilla_types::keys;

use super::harness::{SqlCluster, with_stack};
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
