//! Sessions on different nodes: schema changes beside writes, locks, and retries.

use std::time::Duration;

use super::harness::{Recorder, SqlCluster, with_stack};

/// Long enough for the schema change window to close, so that nodes rely on their caches.
const WINDOW_CLOSED: Duration = Duration::from_secs(8);

#[test]
fn a_schema_change_is_seen_at_once_and_restarts_no_older_transaction() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b, c) = (sql.connect(1), sql.connect(2), sql.connect(3));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int); CREATE TABLE other (k int PRIMARY KEY)");
        sql.cluster.run_for(WINDOW_CLOSED);
        sql.run(&b, "BEGIN; SELECT 1");
        sql.run(&c, "BEGIN; INSERT INTO other VALUES (1)");
        sql.run(&a, "ALTER TABLE t ADD CHECK (v > 0) NOT VALID, ADD COLUMN w int DEFAULT 7");
        assert_eq!(sql.error(&b, "INSERT INTO t VALUES (1, -1); COMMIT"), "23514");
        sql.run(&b, "ROLLBACK");
        sql.run(&c, "COMMIT");
        assert_eq!(sql.run(&b, "INSERT INTO t VALUES (1, 1) RETURNING *"), ["1 1 7"]);

        sql.cluster.run_for(WINDOW_CLOSED);
        sql.run(&b, "SELECT * FROM t");
        sql.run(&a, "DROP TABLE t");
        assert_eq!(sql.error(&b, "SELECT * FROM t"), "42P01");
    });
}

#[test]
fn a_schema_change_waits_for_another_only_if_they_overlap_and_then_sees_its_result() {
    with_stack(|| {
        let mut sql = SqlCluster::new(2);
        let (a, b) = (sql.connect(1), sql.connect(2));
        // The result is `None` if the second change does not wait.
        for (first, second, result) in [
            ("CREATE SCHEMA s", "CREATE TABLE x (k int)", None),
            ("CREATE TABLE y (k int)", "CREATE INDEX y ON x (k)", Some("42P07")),
            ("CREATE TABLE s.z (k int)", "DROP SCHEMA s", Some("2BP01")),
            ("DROP SCHEMA s CASCADE", "CREATE TABLE s.other (k int)", Some("3F000")),
            ("CREATE VIEW v AS SELECT * FROM y", "DROP TABLE y", Some("2BP01")),
            ("DROP VIEW v", "CREATE VIEW w AS TABLE v", Some("42P01")),
            ("CREATE VIEW v AS TABLE y", "ALTER TABLE y ALTER k TYPE text", Some("0A000")),
            ("ALTER TABLE x DROP k", "CREATE VIEW empty AS TABLE x", Some("ok")),
            ("CREATE VIEW w AS TABLE y", "GRANT SELECT ON y TO PUBLIC", None),
            ("GRANT INSERT ON y TO PUBLIC", "GRANT UPDATE ON y TO PUBLIC", Some("ok")),
            ("CREATE SEQUENCE n", "ALTER TABLE y ADD m int", None),
            ("ALTER TABLE y ALTER k SET DEFAULT nextval('n')", "DROP SEQUENCE n", Some("2BP01")),
            ("ALTER TABLE x ADD c int", "CREATE INDEX ON x (c)", Some("ok")),
            (
                "CREATE OR REPLACE VIEW v AS SELECT k FROM w",
                "CREATE OR REPLACE VIEW w AS SELECT k FROM v",
                Some("42P17"),
            ),
        ] {
            sql.run(&a, &format!("BEGIN; {first}"));
            let pending = sql.start(&b, second, Recorder::default());
            sql.cluster.run_for(Duration::from_secs(2));
            assert_eq!(pending.is_complete(), result.is_none(), "{first} and {second}");
            sql.run(&a, "COMMIT");
            let code = sql.wait(&pending).err().map_or("ok", |error| error.state.code());
            assert_eq!(code, result.unwrap_or("ok"), "{first} and {second}");
        }
    });
}

#[test]
fn row_locks_and_advisory_locks_exclude_other_nodes() {
    with_stack(|| {
        let mut sql = SqlCluster::new(3);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE q (k int PRIMARY KEY, n int); INSERT INTO q VALUES (1, 0), (2, 0)");
        sql.run(&a, "BEGIN; UPDATE q SET n = n + 1 WHERE k = 1; SELECT pg_advisory_xact_lock(5)");
        assert_eq!(sql.run(&b, "SELECT k FROM q ORDER BY k LIMIT 1 FOR UPDATE SKIP LOCKED"), ["2"]);
        assert_eq!(sql.error(&b, "SELECT * FROM q FOR SHARE NOWAIT"), "55P03");
        assert_eq!(sql.error(&b, "SET LOCAL lock_timeout = '1s'; DELETE FROM q"), "55P03");
        assert_eq!(sql.error(&b, "SET LOCAL statement_timeout = '1s'; SELECT pg_advisory_lock(5)"), "57014");
        assert_eq!(sql.run(&b, "SELECT pg_try_advisory_lock(5)"), ["f"]);

        sql.run(&b, "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT * FROM q");
        let update = sql.start(&b, "UPDATE q SET n = n + 10 WHERE n >= 0", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(2));
        assert!(!update.is_complete());
        sql.run(&a, "COMMIT");
        sql.wait(&update).unwrap();
        assert_eq!(sql.run(&b, "COMMIT; SELECT n, pg_try_advisory_lock(5) FROM q ORDER BY k"), ["11 t", "10 t"]);
    });
}

#[test]
fn workers_that_claim_jobs_with_skip_locked_neither_wait_nor_conflict() {
    with_stack(|| {
        let mut sql = SqlCluster::new(3);
        let (a, b, c) = (sql.connect(1), sql.connect(2), sql.connect(3));
        sql.run(&a, "CREATE TABLE jobs (id int PRIMARY KEY, done bool)");
        sql.run(&a, "INSERT INTO jobs SELECT g, false FROM generate_series(1, 30) g");
        let next = "(SELECT id FROM jobs WHERE NOT done ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED)";
        let mut ids = (1..).map(|id| [id.to_string()]);
        for level in ["READ COMMITTED", "SERIALIZABLE"] {
            for claim in [
                format!("UPDATE jobs SET done = true WHERE id = {next}"),
                format!("UPDATE jobs SET done = true WHERE id IN {next}"),
                format!("UPDATE jobs SET done = true FROM {next} n WHERE jobs.id = n.id"),
                format!("WITH n AS {next} DELETE FROM jobs USING n WHERE jobs.id = n.id"),
            ] {
                let claim = format!("BEGIN ISOLATION LEVEL {level}; {claim} RETURNING jobs.id");
                for worker in [&a, &b, &c] {
                    assert_eq!(sql.run(worker, &claim), ids.next().unwrap(), "{claim}");
                }
                for worker in [&a, &b, &c] {
                    assert_eq!(sql.try_run(worker, "COMMIT").err(), None, "{claim}");
                }
            }
        }
    });
}

#[test]
fn skip_locked_skips_the_rows_that_have_intents() {
    with_stack(|| {
        let mut sql = SqlCluster::new(3);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE q (k int PRIMARY KEY, due int, body text); CREATE INDEX ON q (due)");
        sql.run(&a, "INSERT INTO q SELECT g, g, 'old' FROM generate_series(1, 6) g");
        sql.run(&a, "BEGIN; DELETE FROM q WHERE k IN (1, 6); UPDATE q SET body = 'new' WHERE k = 3");
        // This row does not fit in the write buffer, so all writes become intents.
        sql.run(&a, "INSERT INTO q VALUES (7, 7, repeat('x', 1100000))");
        assert_eq!(sql.run(&b, "SELECT body FROM q WHERE k = 3"), ["old"]);
        for order in ["k", "k DESC", "due", "due DESC"] {
            let query = format!("SELECT k, body FROM q ORDER BY {order} LIMIT 9 FOR UPDATE SKIP LOCKED");
            let mut rows = sql.run(&b, &query);
            rows.sort();
            assert_eq!(rows, ["2 old", "4 old", "5 old"], "{query}");
        }
    });
}

#[test]
fn skip_locked_starts_again_if_a_row_changes_between_the_scan_and_the_lock() {
    with_stack(|| {
        let mut sql = SqlCluster::new(3);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE q (k int PRIMARY KEY, done bool); INSERT INTO q VALUES (1, false), (2, false)");
        let query = "SELECT k FROM q WHERE NOT done AND pg_sleep(2) IS NOT NULL LIMIT 1 FOR UPDATE SKIP LOCKED";
        let claim = sql.start(&b, query, Recorder::default());
        sql.cluster.run_for(Duration::from_secs(1));
        sql.run(&a, "UPDATE q SET done = true WHERE k = 1");
        assert_eq!(sql.wait(&claim).unwrap().rows().concat(), ["2"]);
    });
}

#[test]
fn shared_locks_exclude_only_exclusive_ones() {
    with_stack(|| {
        let mut sql = SqlCluster::new(3);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE q (k int PRIMARY KEY); INSERT INTO q VALUES (1), (2)");
        sql.run(&a, "BEGIN; SELECT FROM q WHERE k = 1 FOR SHARE; SELECT pg_advisory_lock_shared(1, 2)");
        assert_eq!(sql.run(&b, "SELECT k FROM q FOR SHARE NOWAIT"), ["1", "2"]);
        assert_eq!(sql.run(&b, "SELECT k FROM q FOR UPDATE SKIP LOCKED"), ["2"]);
        assert_eq!(sql.error(&b, "SELECT k FROM q FOR UPDATE NOWAIT"), "55P03");
        sql.run(&a, "ROLLBACK");
        assert_eq!(sql.run(&b, "SELECT pg_try_advisory_xact_lock_shared(1, 2), pg_try_advisory_lock(1, 2)"), ["t f"]);

        let exclusive = sql.start(&b, "SELECT pg_advisory_lock(1, 2)", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(2));
        assert!(!exclusive.is_complete());
        sql.call(1, async move { drop(a) });
        sql.wait(&exclusive).unwrap();
    });
}

#[test]
fn a_historical_read_sees_the_rows_and_the_schema_of_its_time() {
    with_stack(|| {
        let mut sql = SqlCluster::new(3);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'old')");
        let time = sql.run(&a, "SELECT pg_sleep(1); SELECT clock_timestamp(); SELECT pg_sleep(1)").remove(1);
        for change in ["UPDATE t SET v = 'new'", "ALTER TABLE t DROP v, ALTER k TYPE text", "DROP TABLE t"] {
            sql.run(&a, change);
            assert_eq!(sql.run(&a, &format!("SELECT * FROM t AS OF SYSTEM TIME '{time}'")), ["1 old"], "{change}");
        }
    });
}

#[test]
fn a_savepoint_recovers_from_a_statement_that_was_cancelled_while_it_locked_rows() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1)");
        sql.run(&a, "BEGIN; SELECT * FROM t FOR UPDATE");
        sql.run(&b, "BEGIN; SELECT * FROM t; SAVEPOINT s");
        let cancel = b.session.try_lock().unwrap().cancel_handle();
        let waiting = sql.start(&b, "SELECT * FROM t FOR UPDATE", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(1));
        cancel.cancel();
        assert_eq!(sql.wait(&waiting).unwrap_err().state.code(), "57014");
        assert_eq!(sql.run(&b, "ROLLBACK TO s; SELECT * FROM t"), ["1"]);
        sql.run(&a, "COMMIT");
        assert_eq!(sql.run(&a, "SELECT * FROM t FOR UPDATE NOWAIT"), ["1"]);
        sql.run(&b, "COMMIT");
    });
}
