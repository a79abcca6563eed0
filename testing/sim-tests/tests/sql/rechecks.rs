//! READ COMMITTED statements that meet concurrent changes. The expected results are PostgreSQL's.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::harness::{Recorder, SqlCluster, with_stack};

const SCHEMA: &str = "
    CREATE TABLE t (k int PRIMARY KEY, g int, v int); CREATE INDEX ON t (g);
    CREATE TABLE u (g int PRIMARY KEY, w int); INSERT INTO u VALUES (1, 100), (2, 200)";
const RESET: &str = "DELETE FROM t; INSERT INTO t VALUES (1, 1, 10), (2, 1, 20), (3, 2, 30)";

/// A change, a statement that waits for it, and the rows that this returns. The change also inserts a row, which the
/// statement would find if it were repeated.
const CASES: &[(&str, &str, &[&str])] = &[
    ("v = 11 WHERE k = 1", "UPDATE t SET v = v + 1 WHERE v < 25 RETURNING k, v", &["1 12", "2 21"]),
    ("v = 50 WHERE k = 1", "DELETE FROM t WHERE v < 25 RETURNING k", &["2"]),
    ("v = 45 - v WHERE k > 1", "UPDATE t SET v = 0 WHERE v < 25 RETURNING k", &["1"]),
    ("g = 2 WHERE k = 1", "UPDATE t SET v = 0 WHERE g = 1 RETURNING k", &["2"]),
    ("g = 2 WHERE k = 1", "UPDATE t SET g = g + 4 WHERE v < 25 RETURNING k, g", &["1 6", "2 5"]),
    ("v = 11 WHERE k = 1", "UPDATE t SET v = 0 WHERE k = 1 AND v = 10 RETURNING k", &[]),
    ("v = 11 WHERE k = 1", "UPDATE t SET v = v + 1 WHERE k IN (1, 9) RETURNING k, v", &["1 12"]),
    // These read two indexes.
    ("g = 2 WHERE k = 1", "UPDATE t SET v = 0 WHERE k = 3 OR g = 1 RETURNING k", &["2", "3"]),
    ("g = 2 WHERE k = 1", "SELECT k, g FROM t WHERE k = 1 OR g = 1 FOR UPDATE", &["1 2", "2 1"]),
    ("k = 7 WHERE k = 1", "DELETE FROM t WHERE k = 3 OR g = 1 RETURNING k", &["2", "3", "7"]),
    // The other rows of a join stay the same.
    (
        "v = 11 WHERE k = 1",
        "UPDATE t SET v = v + w FROM u WHERE t.g = u.g RETURNING k, v",
        &["1 111", "2 120", "3 230"],
    ),
    ("g = 2 WHERE k = 1", "DELETE FROM t USING u WHERE t.g = u.g RETURNING k", &["2", "3"]),
    ("g = 2 WHERE k = 1", "DELETE FROM t WHERE g IN (SELECT g FROM u) RETURNING k", &["2", "3"]),
    ("v = 11 WHERE k = 1", "DELETE FROM t WHERE EXISTS (SELECT FROM u WHERE w > v * 9) RETURNING k", &["1", "2"]),
    (
        "g = 2 WHERE k = 1",
        "SELECT k, w FROM t LEFT JOIN u USING (g) WHERE v < 25 FOR UPDATE OF t",
        &["1 NULL", "2 100"],
    ),
    (
        "v = 11 WHERE k = 1",
        "SELECT k, y FROM t LEFT JOIN LATERAL (SELECT v + 1 AS y) s ON true WHERE v < 25 FOR UPDATE OF t",
        &["1 12", "2 21"],
    ),
    (
        "g = 2 WHERE k = 1",
        "SELECT k, w FROM t LEFT JOIN LATERAL (SELECT w FROM u WHERE u.g = t.g) s ON true WHERE v < 25 FOR UPDATE OF t",
        &["1 NULL", "2 100"],
    ),
    // Subqueries read the statement's snapshot, and run again even if they have become joins.
    ("g = 2 WHERE k = 1", "DELETE FROM t WHERE (SELECT w FROM u WHERE u.g = t.g) > 0 RETURNING k", &["1", "2", "3"]),
    ("g = 5 WHERE k = 1", "DELETE FROM t WHERE (SELECT count(*) FROM u WHERE u.g = t.g) = 1 RETURNING k", &["2", "3"]),
    (
        "v = 50 WHERE k = 1",
        "DELETE FROM t WHERE v < 25 AND (SELECT count(*) FROM u WHERE u.g = t.g AND w > v) = 1 RETURNING k",
        &["2"],
    ),
    ("g = 2 WHERE k = 1", "DELETE FROM t WHERE g NOT IN (SELECT g FROM u WHERE w > v * 15) RETURNING k", &["2", "3"]),
    ("g = 2 WHERE k = 1", "DELETE FROM t WHERE (SELECT w FROM u WHERE u.g = t.g) = 100 RETURNING k", &["2"]),
    ("v = 11 WHERE k = 1", "UPDATE t SET v = v + (SELECT sum(v) FROM t) WHERE k = 1 RETURNING v", &["71"]),
    ("v = 50 WHERE k = 1", "SELECT k, v * 2 FROM t ORDER BY v * 2 LIMIT 1 FOR SHARE", &["1 100"]),
    ("v = 50 WHERE k = 1", "SELECT k FROM t WHERE v < 25 ORDER BY v LIMIT 1 FOR UPDATE", &["2"]),
    ("v = 11 WHERE k = 1", "WITH d AS (DELETE FROM t WHERE g = 1 RETURNING v) SELECT sum(v) FROM d", &["31"]),
    (
        "v = 11 WHERE k = 1",
        "INSERT INTO t VALUES (1, 0, 0) ON CONFLICT (k) DO UPDATE SET v = t.v + 1 RETURNING v",
        &["12"],
    ),
    // Rows are followed to their new primary keys.
    ("k = 7 WHERE k = 1", "UPDATE t SET v = v + 1 WHERE g = 1 RETURNING k, v", &["2 21", "7 11"]),
    ("k = 7 WHERE k = 1; UPDATE t SET k = 8 WHERE k = 7", "DELETE FROM t WHERE v = 10 RETURNING k", &["8"]),
    ("k = 7 WHERE k = 1; DELETE FROM t WHERE k = 7", "DELETE FROM t WHERE v = 10 RETURNING k", &[]),
    ("k = k - 1", "UPDATE t SET v = v + 1 RETURNING k, v", &["0 11", "1 21", "2 31"]),
];

#[test]
fn only_the_changed_row_is_checked_again() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(&a, SCHEMA);
        // The shorter wait is within the maximum clock offset.
        let runs = [1000, 60].into_iter().flat_map(|wait_ms| CASES.iter().map(move |case| (wait_ms, case)));
        for (wait_ms, (change, statement, expected)) in runs {
            sql.run(&a, RESET);
            sql.run(&a, &format!("BEGIN; UPDATE t SET {change}; INSERT INTO t VALUES (9, 1, 0)"));
            let pending = sql.start(&b, statement, Recorder::default());
            sql.cluster.run_for(Duration::from_millis(wait_ms));
            assert!(!pending.is_complete(), "{statement} did not wait");
            sql.run(&a, "COMMIT");
            let mut rows: Vec<_> = sql.wait(&pending).unwrap().rows().iter().map(|row| row.join(" ")).collect();
            rows.sort();
            assert_eq!(rows, *expected, "SET {change}, then {statement} for {wait_ms} ms");
            let checked = sql.run(&a, "CHECK TABLE t");
            assert!(checked.iter().all(|index| index.ends_with(" 0 0")), "{statement}: {checked:?}");
        }
    });
}

#[test]
fn a_lookup_after_a_short_wait_reads_the_snapshot_of_its_statement() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(&a, SCHEMA);
        for wait in ["pg_sleep(0.15)", "pg_advisory_xact_lock(1)", "pg_advisory_lock(1)"] {
            sql.run(&a, RESET);
            sql.cluster.run_for(Duration::from_secs(30));
            let query = format!("SELECT CASE WHEN {wait} IS NOT NULL THEN (SELECT v FROM t WHERE k = 1) END");
            // A statement that has to read the catalog would join a clock poll for that.
            sql.run(&b, &format!("{query}; SELECT pg_advisory_unlock_all()"));
            sql.run(&a, "BEGIN; SELECT pg_advisory_xact_lock(1)");
            let pending = sql.start(&b, &query, Recorder::default());
            sql.cluster.run_for(Duration::from_millis(60));
            sql.run(&a, "UPDATE t SET v = 11 WHERE k = 1; COMMIT");
            let rows: Vec<_> = sql.wait(&pending).unwrap().rows().iter().map(|row| row.join(" ")).collect();
            assert_eq!(rows, ["10"], "{wait}");
        }
    });
}

#[test]
fn a_cascade_finds_a_child_whose_primary_key_has_changed() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(&a, "CREATE TABLE p (k int PRIMARY KEY); INSERT INTO p VALUES (1)");
        sql.run(&a, "CREATE TABLE c (k int PRIMARY KEY, p int REFERENCES p ON DELETE CASCADE)");
        sql.run(&a, "INSERT INTO c VALUES (1, 1), (2, 1)");
        sql.run(&a, "BEGIN; UPDATE c SET k = 3 WHERE k = 1");
        let deletion = sql.start_and_pause(&b, "DELETE FROM p");
        sql.run(&a, "COMMIT");
        sql.wait(&deletion).unwrap();
        assert_eq!(sql.run(&a, "SELECT count(*) FROM c"), ["0"]);
    });
}

#[test]
fn a_long_update_finishes_beside_constant_small_writers() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let long = sql.connect_read_committed(1);
        sql.run(&long, "CREATE TABLE t (k int PRIMARY KEY, v int, n int)");
        sql.run(&long, "INSERT INTO t SELECT g, 0, 0 FROM generate_series(1, 1200) g");
        sql.run(&long, "ALTER TABLE t SPLIT AT VALUES (600)");
        let is_done = Arc::new(AtomicBool::new(false));
        let writers = [(2, 5), (3, 700), (2, 1100)].map(|(node, k)| {
            let (session, is_done) = (sql.connect_read_committed(node).session, Arc::clone(&is_done));
            sql.spawn(node, async move {
                let update = format!("BEGIN; UPDATE t SET n = n + 1 WHERE k = {k}; SELECT pg_sleep(0.05); COMMIT");
                let mut count = 0_u32;
                while !is_done.load(Ordering::Relaxed) {
                    session.lock().await.simple_query(&update, &mut Recorder::default()).await.unwrap();
                    count += 1;
                }
                count
            })
        });
        sql.cluster.run_for(Duration::from_millis(100));
        let update = sql.start(&long, "UPDATE t SET v = v + 1 RETURNING repeat('x', 100)", Recorder::default());
        sql.cluster.run_until(sql.cluster.now() + Duration::from_secs(5), || update.is_complete());
        assert!(update.is_complete());
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(sql.wait(&update).unwrap().tag(), Some("UPDATE 1200"));
        let count: u32 = writers.iter().map(|writer| sql.wait(writer)).sum();
        assert_eq!(sql.run(&long, "SELECT sum(v), sum(n) FROM t"), [format!("1200 {count}")]);
    });
}

/// Each query reads one row at its start and another at its end. Both change within the maximum clock offset.
#[test]
fn a_query_does_not_fail_after_it_has_sent_rows() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (reader, writer) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(&writer, "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0), (400, 0)");
        let query = |bytes: usize, sleeps_at: u32| {
            format!(
                "SELECT CASE WHEN g IN (1, 400) THEN (SELECT v FROM t WHERE k = g) END, \
                 CASE WHEN g = {sleeps_at} THEN pg_sleep(0.1) IS NULL END, repeat('x', {bytes}) \
                 FROM generate_series(1, 400) g"
            )
        };
        for statement in [query(1000, 300), query(5000, 300), format!("COPY ({}) TO STDOUT", query(1000, 300))] {
            let pending = sql.start(&reader, &statement, Recorder::default());
            sql.cluster.run_for(Duration::from_millis(50));
            sql.run(&writer, "UPDATE t SET v = v + 1");
            let client = sql.wait(&pending).unwrap();
            let rows = client.rows();
            assert!(client.tag().unwrap().ends_with(" 400"), "{statement}");
            assert_eq!(rows.first().map(|row| &row[0]), rows.last().map(|row| &row[0]), "{statement}");
        }
        // Without a sleep, the cursor reads all its rows ahead.
        for (before, sleeps_at) in [("3", 0), ("4", 300)] {
            let declare = format!("BEGIN; DECLARE c CURSOR FOR {}; FETCH c", query(0, sleeps_at));
            assert!(sql.run(&reader, &declare)[0].starts_with(before));
            sql.run(&writer, "UPDATE t SET v = v + 1");
            assert!(sql.run(&reader, "FETCH ALL c; COMMIT")[398].starts_with(before));
        }
    });
}

#[test]
fn a_cursor_reports_an_error_when_it_reaches_its_row() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_read_committed(1);
        sql.run(&a, "BEGIN; DECLARE c CURSOR FOR SELECT 6 / (3 - g) FROM generate_series(1, 4) g");
        assert_eq!(sql.run(&a, "FETCH 2 c"), ["3", "6"]);
        assert_eq!(sql.error(&a, "FETCH c"), "22012");
    });
}
