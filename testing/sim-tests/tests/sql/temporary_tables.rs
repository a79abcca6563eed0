//! The cost, the privileges and the end of temporary tables.

use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_types::{KeySpan, keys};

use super::harness::{Recorder, SqlCluster, with_stack};
use super::privileges::with_user;

/// Long enough for a lease to expire and for the job to notice.
const TIMEOUT: Duration = Duration::from_secs(120);
const CREATE: &str = "CREATE TEMP TABLE t (k serial PRIMARY KEY); INSERT INTO t SELECT FROM generate_series(1, 3)";
/// The keys of that table: its rows, and the counter of its sequence.
const KEYS: usize = 4;

/// Counts the keys of all temporary relations, through node 3.
fn stored_keys(sql: &mut SqlCluster) -> usize {
    let span = KeySpan { start: keys::SQL_TEMPORARY, end: keys::SQL.prefix_end() };
    let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let scan = sql.cluster.call(3, TIMEOUT, |router, deadline| async move { router.scan(request, deadline).await });
    scan.unwrap().result.unwrap().rows.len()
}

#[track_caller]
fn wait_until(sql: &mut SqlCluster, mut is_done: impl FnMut(&mut SqlCluster) -> bool) {
    let deadline = sql.cluster.now() + TIMEOUT;
    while !is_done(sql) {
        assert!(sql.cluster.now() < deadline, "the condition does not hold after {TIMEOUT:?}");
        sql.cluster.run_for(Duration::from_secs(1));
    }
}

#[test]
fn temporary_tables_need_no_schema_change_and_leave_nothing_behind() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (session, began) = (sql.connect(1), sql.cluster.now());
        for _ in 0..3 {
            sql.run(&session, &format!("BEGIN; {CREATE}; CREATE INDEX ON t ((-k)); ROLLBACK"));
            sql.run(&session, &format!("{CREATE}; TRUNCATE t; DROP TABLE t"));
            sql.run(&session, "CREATE TEMP TABLE t ON COMMIT DROP AS SELECT 1");
        }
        sql.run(&session, CREATE);
        // The schema change window would open only after a second.
        assert!(sql.cluster.now() - began < Duration::from_millis(900), "{:?}", sql.cluster.now() - began);
        wait_until(&mut sql, |sql| stored_keys(sql) == KEYS);

        let ended = sql.cluster.now();
        drop(session);
        wait_until(&mut sql, |sql| stored_keys(sql) == 0);
        assert!(sql.cluster.now() - ended < Duration::from_secs(5), "only the job has deleted the rows");
        wait_until(&mut sql, |sql| sql.jobs(3).iter().all(|job| job.state.is_finished()));
    });
}

#[test]
fn only_the_tables_of_a_node_that_dies_are_deleted() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (dying, surviving) = (sql.connect(1), sql.connect(2));
        sql.run(&dying, CREATE);
        sql.run(&surviving, CREATE);
        sql.run(&dying, "BEGIN; SET LOCAL write_batch_size = 1; INSERT INTO t SELECT FROM generate_series(1, 9)");
        sql.cluster.crash(1, Duration::from_secs(1));
        wait_until(&mut sql, |sql| stored_keys(sql) == KEYS);
        assert_eq!(sql.run(&surviving, "TABLE t"), ["1", "2", "3"]);

        // The next lease has the same OIDs.
        sql.start_engine(1);
        let later = sql.connect(1);
        assert_eq!(sql.run(&later, &format!("{CREATE}; TABLE t")), ["1", "2", "3"]);
    });
}

#[test]
fn a_session_survives_a_short_partition_and_ends_if_its_rows_were_deleted() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (idle, running, without) = (sql.connect(1), sql.connect(1), sql.connect(1));
        sql.run(&idle, CREATE);
        sql.run(&running, CREATE);
        sql.run(&without, &format!("{CREATE}; DROP TABLE t"));
        sql.cluster.isolate(1);
        sql.cluster.run_for(Duration::from_secs(10));
        sql.cluster.heal();
        assert_eq!(sql.run(&idle, "SELECT count(*) FROM t"), ["3"]);

        // The commit follows the deletion, within one statement.
        let insert = "INSERT INTO t SELECT 9 FROM pg_sleep(90)";
        let insert = sql.start(&running, insert, Recorder::default());
        sql.cluster.run_for(Duration::from_secs(1));
        sql.cluster.isolate(1);
        sql.cluster.run_for(Duration::from_secs(10));
        wait_until(&mut sql, |sql| stored_keys(sql) == 0);
        sql.cluster.heal();
        assert_eq!(sql.error(&idle, "SELECT count(*) FROM t"), "57P01");
        assert_eq!(sql.wait(&insert).unwrap_err().state.code(), "57P01");
        assert_eq!(stored_keys(&mut sql), 0);
        assert_eq!(sql.run(&without, &format!("{CREATE}; SELECT count(*) FROM t")), ["3"]);
    });
}

#[test]
fn creating_one_needs_the_privilege_on_the_database() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&ann, "CREATE TEMP TABLE own (k serial)");
        sql.run(&root, "REVOKE TEMPORARY ON DATABASE flotilla FROM PUBLIC");
        for statement in ["CREATE TEMP TABLE more ()", "CREATE SEQUENCE pg_temp.s", "CREATE VIEW v AS TABLE own"] {
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
        }
        assert_eq!(sql.run(&ann, "INSERT INTO own DEFAULT VALUES RETURNING k"), ["1"]);
    });
}

#[test]
fn sessions_share_the_plans_that_no_temporary_table_affects() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(1));
        sql.run(&a, "CREATE TABLE t AS SELECT 7 AS k; CREATE TABLE other AS SELECT 8 AS k");
        assert_eq!([sql.run(&a, "TABLE t"), sql.run(&a, "TABLE other")], [["7"], ["8"]]);
        sql.run(&b, CREATE);
        let plans = sql.engine(1).plan_cache_totals().plans;
        assert_eq!(sql.run(&b, "TABLE other"), ["8"]);
        assert_eq!(sql.engine(1).plan_cache_totals().plans, plans);
        assert_eq!(sql.run(&b, "TABLE t"), ["1", "2", "3"]);
        assert_eq!(sql.run(&a, "TABLE t"), ["7"]);
    });
}
