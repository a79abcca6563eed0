//! Schema changes beside other transactions, and the jobs that finish them.

use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sql_lite::data_span;
use flotilla_system::jobs::JobState;
use flotilla_types::{Key, KeySpan, keys};

use super::harness::{Connection, Recorder, SqlCluster, with_stack};

/// Long enough for the schema change window to close.
const WINDOW_CLOSED: Duration = Duration::from_secs(8);
/// Time after which a statement that has not ended is known to wait for a lock.
const BLOCKED: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the keys of all tables, indexes and sequences, in order.
fn stored_keys(sql: &mut SqlCluster) -> Vec<Key> {
    let span = KeySpan { start: data_span(&[0]).end, end: keys::SQL.prefix_end() };
    let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let scan = sql.cluster.call(2, TIMEOUT, |router, deadline| async move { router.scan(request, deadline).await });
    scan.unwrap().result.unwrap().rows.into_iter().map(|row| row.key).collect()
}

#[track_caller]
fn wait_until(sql: &mut SqlCluster, mut is_done: impl FnMut(&mut SqlCluster) -> bool) {
    let deadline = sql.cluster.now() + TIMEOUT;
    while !is_done(sql) {
        assert!(sql.cluster.now() < deadline, "the condition does not hold after {TIMEOUT:?}");
        sql.cluster.run_for(Duration::from_secs(1));
    }
}

/// Returns a cluster with the table `t`, which has two rows, and a session on each of two nodes.
fn with_table() -> (SqlCluster, Connection, Connection) {
    let mut sql = SqlCluster::new(1);
    let (a, b) = (sql.connect(1), sql.connect(2));
    sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2)");
    (sql, a, b)
}

#[test]
fn writers_wait_for_a_schema_change_that_scans_their_table() {
    with_stack(|| {
        let (mut sql, migration, block) = with_table();
        let single = sql.connect(3);
        for (round, level) in (1..).zip(["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]) {
            sql.run(&migration, &format!("BEGIN ISOLATION LEVEL {level}; CREATE INDEX ON t (v)"));
            sql.run(&block, "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT 1");
            let writes = [
                sql.start(&block, &format!("INSERT INTO t VALUES ({round}0, 0)"), Recorder::default()),
                sql.start(&single, "UPDATE t SET v = v + 1 WHERE k = 1", Recorder::default()),
            ];
            sql.cluster.run_for(BLOCKED);
            assert!(writes.iter().all(|write| !write.is_complete()), "a writer did not wait at {level}");
            sql.run(&migration, "COMMIT");
            for write in &writes {
                sql.wait(write).unwrap();
            }
            sql.run(&block, "COMMIT");
        }
        let indexes = ["t_pkey 5 0 0", "t_v_idx 5 0 0", "t_v_idx1 5 0 0", "t_v_idx2 5 0 0"];
        assert_eq!(sql.run(&single, "CHECK TABLE t"), indexes);
    });
}

#[test]
fn a_schema_change_waits_for_an_open_writer_instead_of_failing_at_its_commit() {
    with_stack(|| {
        let (mut sql, migration, writer) = with_table();
        sql.run(&migration, "CREATE INDEX ON t (v); SELECT 1");
        sql.cluster.run_for(WINDOW_CLOSED);
        sql.run(&writer, "BEGIN ISOLATION LEVEL READ COMMITTED; INSERT INTO t VALUES (3, 3)");
        sql.run(&migration, "BEGIN ISOLATION LEVEL READ COMMITTED");
        let change = sql.start(&migration, "ALTER TABLE t ADD UNIQUE (v)", Recorder::default());
        sql.cluster.run_for(BLOCKED);
        assert!(!change.is_complete());
        sql.run(&writer, "COMMIT");
        sql.wait(&change).unwrap();
        assert_eq!(sql.run(&migration, "COMMIT; CHECK TABLE t"), ["t_pkey 3 0 0", "t_v_idx 3 0 0", "t_v_key 3 0 0"]);
    });
}

#[test]
fn a_read_committed_schema_change_commits_although_what_it_has_read_has_changed() {
    with_stack(|| {
        let (mut sql, migration, writer) = with_table();
        sql.run(&migration, "BEGIN ISOLATION LEVEL READ COMMITTED; CREATE TABLE copy (k int); SELECT * FROM t");
        sql.run(&writer, "UPDATE t SET v = 0");
        sql.run(&migration, "COMMIT");
    });
}

/// A deletion through the KV layer stands for a writer that has lost its table lock.
#[test]
fn a_second_scan_of_a_table_does_not_hide_a_write_since_the_first() {
    with_stack(|| {
        let (mut sql, migration, _) = with_table();
        let row = stored_keys(&mut sql).remove(0);
        sql.run(&migration, "BEGIN ISOLATION LEVEL READ COMMITTED; CREATE INDEX ON t (v)");
        sql.cluster.delete(2, &row, TIMEOUT).unwrap().result.unwrap();
        assert_eq!(sql.error(&migration, "ALTER TABLE t ADD CHECK (v > 0); COMMIT"), "40001");
    });
}

#[test]
fn only_read_committed_releases_the_tables_that_were_used_after_a_savepoint() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        for (round, level) in (3..).zip(["READ COMMITTED", "SERIALIZABLE"]) {
            sql.run(&b, &format!("BEGIN ISOLATION LEVEL {level}; SAVEPOINT s; SELECT * FROM t; ROLLBACK TO s"));
            let change = sql.start(&a, &format!("ALTER TABLE t ADD c{round} int"), Recorder::default());
            sql.cluster.run_for(BLOCKED);
            assert_eq!(change.is_complete(), level == "READ COMMITTED");
            sql.run(&b, &format!("INSERT INTO t VALUES ({round}); COMMIT"));
            sql.wait(&change).unwrap();
        }
    });
}

/// `DROP DATABASE ... WITH (FORCE)` is the one change that does not wait for the users of a table.
#[test]
fn a_writer_cannot_commit_after_its_database_was_dropped() {
    with_stack(|| {
        let (mut sql, a, _) = with_table();
        sql.run(&a, "CREATE DATABASE d");
        let b = sql.connect_as(2, "root", "d").unwrap();
        sql.run(&b, "CREATE TABLE t (k int)");
        sql.run(&b, "BEGIN ISOLATION LEVEL READ COMMITTED; INSERT INTO t VALUES (1)");
        assert_eq!(sql.error(&a, "DROP DATABASE d"), "55006");
        sql.run(&b, "INSERT INTO t VALUES (2)");
        sql.run(&a, "DROP DATABASE d WITH (FORCE)");
        wait_until(&mut sql, |sql| sql.jobs(1).iter().all(|job| job.state.is_finished()));
        assert_eq!(sql.error(&b, "COMMIT"), "40001");
        assert_eq!(stored_keys(&mut sql).len(), 2);
    });
}

#[test]
fn a_cancelled_index_build_leaves_no_index() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        sql.run(&b, "BEGIN; UPDATE t SET v = 0 WHERE k = 2");
        sql.run(&a, "SET statement_timeout = '3s'");
        assert_eq!(sql.error(&a, "CREATE INDEX by_v ON t (v)"), "57014");
        assert_eq!(sql.run(&a, "SELECT to_regclass('by_v')"), ["NULL"]);
        sql.run(&b, "ROLLBACK");
        sql.run(&b, "CREATE INDEX by_v ON t (v)");
    });
}

#[test]
fn an_index_build_survives_the_node_that_started_it() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        // Only a batch of one row waits for a row lock.
        sql.run(&b, "DELETE FROM t WHERE k = 1");
        sql.run(&b, "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT * FROM t WHERE k = 2 FOR UPDATE");
        let build = sql.start(&a, "CREATE INDEX by_v ON t (v)", Recorder::default());
        sql.cluster.run_for(BLOCKED);
        assert!(!build.is_complete());
        sql.cluster.crash(1, Duration::from_secs(1));
        sql.run(&b, "ROLLBACK");
        wait_until(&mut sql, |sql| sql.run(&b, "CHECK TABLE t") == ["t_pkey 1 0 0", "by_v 1 0 0"]);
    });
}

#[test]
fn the_job_of_an_index_that_was_never_committed_fails() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        sql.cluster.run_for(WINDOW_CLOSED);
        // The statement has created its job, and waits for the next schema change window.
        sql.start(&a, "CREATE UNIQUE INDEX by_v ON t (v)", Recorder::default());
        sql.cluster.run_for(Duration::from_millis(400));
        sql.cluster.crash(1, Duration::from_secs(1));
        wait_until(&mut sql, |sql| sql.jobs(2).iter().all(|job| job.state.is_finished()));
        assert_eq!(sql.jobs(2).iter().map(|job| job.state).collect::<Vec<_>>(), [JobState::Failed]);
        assert_eq!(sql.run(&b, "SELECT to_regclass('by_v')"), ["NULL"]);
    });
}

#[test]
fn data_that_is_dropped_truncated_or_rolled_back_is_deleted() {
    with_stack(|| {
        let (mut sql, a, _) = with_table();
        sql.run(&a, "BEGIN; CREATE INDEX ON t (v); ROLLBACK");
        sql.run(&a, "CREATE TABLE dropped (id serial UNIQUE); INSERT INTO dropped DEFAULT VALUES");
        sql.run(&a, "TRUNCATE t; DROP TABLE dropped; INSERT INTO t VALUES (3, 3)");
        wait_until(&mut sql, |sql| stored_keys(sql).len() == 1);
        assert_eq!(sql.run(&a, "TABLE t"), ["3 3"]);
    });
}

#[test]
fn an_old_transaction_does_not_write_to_an_index_whose_entries_have_been_deleted() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        sql.run(&a, "CREATE INDEX by_v ON t (v)");
        sql.run(&b, "BEGIN; SELECT 1");
        sql.run(&a, "DROP INDEX by_v");
        // Watch the job instead of the keys, because a scan would move the commit above the deletion too.
        wait_until(&mut sql, |sql| sql.jobs(1).iter().all(|job| job.state.is_finished()));
        sql.run(&b, "INSERT INTO t VALUES (3, 3); COMMIT");
        assert_eq!(stored_keys(&mut sql).len(), 3);
    });
}

#[test]
fn changing_the_increment_of_a_sequence_repeats_no_value() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        sql.run(&a, "CREATE SEQUENCE unused; CREATE SEQUENCE used; CREATE SEQUENCE cached CACHE 4");
        sql.run(&b, "SELECT nextval('used'), nextval('cached')");
        for name in ["unused", "used", "cached"] {
            let draw = format!("SELECT nextval('{name}') FROM generate_series(1, 2)");
            let mut values = sql.run(&b, &draw);
            sql.run(&a, &format!("ALTER SEQUENCE {name} INCREMENT 2"));
            for session in [&a, &b, &a, &b] {
                values.extend(sql.run(session, &draw));
            }
            let distinct: std::collections::BTreeSet<_> = values.iter().collect();
            assert_eq!(distinct.len(), values.len(), "{name}: {values:?}");
        }
    });
}

#[test]
fn an_old_transaction_does_not_use_the_counter_that_a_restart_has_replaced() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        sql.run(&a, "CREATE SEQUENCE s");
        for (call, next) in [("nextval('s')", "101"), ("setval('s', 500)", "501")] {
            sql.run(&b, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
            sql.run(&a, "ALTER SEQUENCE s RESTART WITH 100");
            sql.run(&b, &format!("SELECT {call}; COMMIT"));
            assert_eq!(sql.run(&a, "SELECT nextval('s')"), [next]);
        }
    });
}
