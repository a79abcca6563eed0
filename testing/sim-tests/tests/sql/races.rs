//! Schema changes, their jobs and catalog reads, when they race with a partition or with another schema change.

use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sql_lite::data_span;
use flotilla_types::{Key, KeySpan, keys};

use super::harness::{Recorder, SqlCluster, with_stack};

/// The settings with which three rows are a bulk load.
const TINY_BATCHES: [(&str, &str); 2] = [("write_batch_size", "1"), ("flotilla.bulk_batch_rows", "1")];

/// Returns the keys of all tables and sequences.
fn stored_keys(sql: &mut SqlCluster) -> Vec<Key> {
    let span = KeySpan { start: data_span(&[0]).end, end: keys::SQL.prefix_end() };
    let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let scan = move |router: flotilla_kv::Router, deadline| async move { router.scan(request, deadline).await };
    let chunk = sql.cluster.call(2, Duration::from_secs(10), scan).unwrap().result.unwrap();
    chunk.rows.into_iter().map(|row| row.key).collect()
}

fn isolate(sql: &mut SqlCluster, node: u64) {
    for other in (1..=3).filter(|other| *other != node) {
        sql.cluster.cut(node, other);
        sql.cluster.cut(other, node);
    }
}

#[test]
fn a_bulk_load_writes_no_further_run_after_its_storage_was_discarded() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_with_settings(1, &TINY_BATCHES);
        sql.run(&a, "BEGIN; SELECT * FROM pg_namespace");
        // The first 2,048 rows are a run.
        let rows = "SELECT pg_sleep(CASE k WHEN 2050 THEN 60 ELSE 0 END) IS NULL AS k FROM generate_series(1, 2050) k";
        let load = sql.start(&a, &format!("CREATE TABLE t AS {rows}"), Recorder::default());
        sql.cluster.run_for(Duration::from_secs(20));
        assert_eq!(stored_keys(&mut sql).len(), 2048);
        // Another node adopts the job, aborts the transaction, and discards the storage.
        isolate(&mut sql, 1);
        sql.cluster.run_for(Duration::from_secs(30));
        sql.cluster.heal();
        let error = sql.wait(&load).unwrap_err();
        assert!(error.is_retryable(), "{error}");
        assert_eq!(stored_keys(&mut sql).len(), 2048);
    });
}

#[test]
fn an_index_that_a_truncation_completes_after_its_build_has_failed_is_reported_as_created() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (builder, truncater, locker) = (sql.connect(1), sql.connect(2), sql.connect(3));
        sql.run(&builder, "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0)");
        // A batch of one row waits for the row's lock, and then fails to compute its entry.
        sql.run(&locker, "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT * FROM t FOR UPDATE");
        let build = sql.start(&builder, "CREATE INDEX i ON t ((1 / v))", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(2));
        // The truncation queues for the table's lock ahead of the removal of the index.
        let truncation = sql.start(&truncater, "TRUNCATE t", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(2));
        sql.run(&locker, "ROLLBACK");
        sql.wait(&truncation).unwrap();
        let built = sql.wait(&build);
        assert_eq!(sql.run(&locker, "SELECT indisvalid FROM pg_index WHERE indexrelid = 'i'::regclass"), ["t"]);
        built.unwrap();
    });
}

#[test]
fn a_statement_that_cannot_have_committed_does_not_report_an_unknown_outcome_or_a_timeout() {
    with_stack(|| {
        // The statement commits a job and writes its rows outside its transaction.
        for messages in (0..).step_by(16) {
            let mut sql = SqlCluster::new(1);
            let a = sql.connect_with_settings(1, &TINY_BATCHES);
            let create = sql.start(&a, "BEGIN; CREATE TABLE t AS SELECT generate_series(1, 3)", Recorder::default());
            sql.cluster.run_messages(messages);
            if create.is_complete() {
                return;
            }
            isolate(&mut sql, 1);
            let code = sql.wait(&create).err().map(|error| error.state.code());
            assert!(!matches!(code, Some("40003" | "57014")), "{code:?} after {messages} messages");
        }
    });
}

#[test]
fn timeouts_have_their_own_codes_and_are_not_early_when_a_request_waits_for_a_latch() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0)");
        let cases = [
            ("statement_timeout", "SELECT v FROM t WHERE k = 1", "57014"),
            ("statement_timeout", "SELECT sum(v) FROM t", "57014"),
            ("statement_timeout", "UPDATE t SET v = 0 WHERE k = 1", "57014"),
            ("lock_timeout", "UPDATE t SET v = 0 WHERE k = 1", "55P03"),
        ];
        for (setting, statement, code) in cases {
            sql.run(&b, &format!("RESET ALL; SELECT * FROM t; SET {setting} = '300ms'"));
            sql.cluster.run_for(Duration::from_secs(3));
            sql.run(&a, "BEGIN; SELECT v FROM t WHERE k = 1 FOR UPDATE; UPDATE t SET v = v + 1 WHERE k = 1");
            // The commit holds its latch until the disks work again. `lock_timeout` starts when a lock is found.
            let (started, waits) = (sql.cluster.now(), sql.cluster.count("flotilla_txn_lock_waits_total"));
            let waiting = (setting == "lock_timeout").then(|| sql.start(&b, statement, Recorder::default()));
            sql.cluster.run_for(Duration::from_millis(20));
            while waiting.is_some() && sql.cluster.count("flotilla_txn_lock_waits_total") == waits {
                assert!(sql.cluster.now() - started < Duration::from_millis(250), "{statement} does not wait");
                sql.cluster.run_for(Duration::from_millis(5));
            }
            (1..=3).for_each(|store| sql.cluster.stall_disk(store, Duration::from_millis(600)));
            let commit = sql.start(&a, "COMMIT", Recorder::default());
            sql.cluster.poll_calls();
            sql.cluster.run_for(Duration::from_millis(5));
            let waiting = waiting.unwrap_or_else(|| sql.start(&b, statement, Recorder::default()));
            assert_eq!(sql.wait(&waiting).unwrap_err().state.code(), code, "{statement}");
            assert!(sql.cluster.now() - started >= Duration::from_millis(299), "{statement} ended early");
            sql.wait(&commit).unwrap();
        }
    });
}

#[test]
fn statement_timeout_ends_a_commit() {
    with_stack(|| {
        // The stores reject the commit in the first case, and do not respond to it in the second.
        for (is_stalled, code, rows) in [(false, "57014", &["0"][..]), (true, "40003", &["0", "1"])] {
            let mut sql = SqlCluster::new(1);
            let a = sql.connect(1);
            sql.run(&a, "CREATE TABLE t (v int); SET statement_timeout = '2s'");
            sql.run(&a, "BEGIN; INSERT INTO t VALUES (1)");
            if is_stalled {
                (2..=3).for_each(|store| sql.cluster.stall_disk(store, Duration::from_secs(100)));
            } else {
                sql.cluster.set_backlog(90);
            }
            let began = sql.cluster.now();
            let error = sql.error(&a, "COMMIT");
            let took = sql.cluster.now() - began;
            assert!(error == code || (is_stalled && error == "57014"), "{error} after {took:?}");
            assert!(took < Duration::from_millis(if is_stalled { 5400 } else { 2500 }), "{error} after {took:?}");
            sql.cluster.heal();
            sql.cluster.set_backlog(0);
            let count = sql.run(&a, "RESET statement_timeout; SELECT count(*) FROM t").remove(0);
            assert!(rows.contains(&count.as_str()) && (error == "40003" || count == "0"), "{count} rows after {error}");
        }
    });
}

#[test]
fn a_statement_timeout_outside_the_transaction_is_reported_as_one() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE SEQUENCE s; SET statement_timeout = '10s'");
        isolate(&mut sql, 1);
        sql.cluster.run_for(Duration::from_secs(8));
        assert_eq!(sql.error(&a, "SELECT nextval('s')"), "57014");
    });
}
