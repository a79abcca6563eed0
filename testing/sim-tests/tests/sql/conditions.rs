//! A commit fails if a table lock, an advisory lock or a parent row that it relies on has been lost.

use std::time::Duration;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::table_locks::move_catalog;

/// Long enough for heartbeats to expire, and for a lock request to stop waiting for the node.
const PAUSE: Duration = Duration::from_secs(12);
/// Long enough for the schema change window to close.
const WINDOW_CLOSED: Duration = Duration::from_secs(20);

/// Returns a cluster with a table `t` of two rows, and READ COMMITTED sessions on nodes 3 and 2. Node 1 leads it.
fn with_table() -> (SqlCluster, Connection, Connection) {
    let mut sql = SqlCluster::new(1);
    let [a, b] = [3, 2].map(|node| sql.connect_read_committed(node));
    sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0), (2, 0)");
    sql.cluster.run_for(WINDOW_CLOSED);
    move_catalog(&mut sql, 1);
    (sql, a, b)
}

/// Pauses the node of `a`, runs `query` in `b` meanwhile, and returns as soon as that node has its clock again.
#[track_caller]
fn during_pause(sql: &mut SqlCluster, a: &Connection, b: &Connection, query: &str) {
    let end = sql.cluster.now() + PAUSE;
    sql.cluster.pause(a.node, PAUSE);
    sql.run(b, query);
    assert!(sql.cluster.now() < end, "{query} has waited for the paused node");
    sql.cluster.run_until(end, || false);
    let router = sql.cluster.router(a.node).unwrap();
    sql.cluster.run_until(end + PAUSE, || router.clock().now().is_ok());
}

#[test]
fn a_commit_fails_if_a_conflicting_lock_was_granted_during_a_pause() {
    with_stack(|| {
        let write = "UPDATE t SET v = v + 1 WHERE k = 1";
        let other_write = "UPDATE t SET v = v + 1 WHERE k = 2";
        for (first, second) in [
            ("LOCK t", "LOCK t"),
            ("LOCK t", "TABLE t"),
            ("LOCK t IN SHARE MODE", other_write),
            ("LOCK t IN SHARE UPDATE EXCLUSIVE MODE", "LOCK t IN SHARE UPDATE EXCLUSIVE MODE"),
            ("LOCK t IN ACCESS SHARE MODE", "LOCK t"),
            ("LOCK t IN ROW EXCLUSIVE MODE", "LOCK t IN SHARE MODE"),
            ("ALTER TABLE t ADD c int", other_write),
            (write, "LOCK t IN SHARE MODE"),
            (write, "LOCK t IN EXCLUSIVE MODE"),
            ("UPDATE t SET v = 1 WHERE k = 3", "LOCK t"),
            ("SELECT FROM t WHERE k = 3 FOR SHARE", "LOCK t IN EXCLUSIVE MODE"),
            // The window ends before the second lock is needed, so nobody waits for the first.
            ("LOCK t", "SELECT pg_sleep(9); TABLE t"),
        ] {
            for rest in [write, "TABLE t"] {
                let (mut sql, a, b) = with_table();
                sql.run(&a, &format!("BEGIN; {first}"));
                during_pause(&mut sql, &a, &b, &format!("BEGIN; {second}; COMMIT"));
                let result = sql.try_run(&a, &format!("{rest}; COMMIT"));
                assert_eq!(result.err().map(|error| error.state.code()), Some("40001"), "{first}, {second}, {rest}");
            }
        }
    });
}

#[test]
fn a_commit_succeeds_after_a_pause_if_no_lock_that_it_relies_on_was_lost() {
    with_stack(|| {
        for (first, second) in [
            ("TABLE t", "LOCK t"),
            ("UPDATE t SET v = 1 WHERE k = 3", "LOCK t IN SHARE UPDATE EXCLUSIVE MODE"),
            ("LOCK t IN ROW SHARE MODE", "LOCK t IN SHARE MODE"),
            ("SAVEPOINT s; LOCK t; ROLLBACK TO s", "LOCK t"),
        ] {
            let (mut sql, a, b) = with_table();
            sql.run(&a, &format!("BEGIN; {first}"));
            during_pause(&mut sql, &a, &b, &format!("BEGIN; {second}; COMMIT"));
            assert_eq!(
                sql.try_run(&a, "TABLE t; COMMIT").err().map(|error| error.to_string()),
                None,
                "{first}, {second}"
            );
        }
    });
}

#[test]
fn neither_a_later_transfer_nor_an_upgrade_hides_that_a_lock_was_lost() {
    with_stack(|| {
        for rest in ["SELECT 1", "LOCK t", "SAVEPOINT s; LOCK t; ROLLBACK TO s"] {
            let (mut sql, a, b) = with_table();
            sql.run(&a, "BEGIN; LOCK t IN ROW EXCLUSIVE MODE");
            during_pause(&mut sql, &a, &b, "BEGIN; LOCK t; COMMIT");
            let again = sql.start(&b, "BEGIN; LOCK t; COMMIT", Recorder::default());
            sql.cluster.run_for(Duration::from_secs(3));
            assert_eq!(sql.error(&a, &format!("{rest}; INSERT INTO t VALUES (3, 0); COMMIT")), "40001", "{rest}");
            sql.wait(&again).unwrap();
        }
    });
}

#[test]
fn a_writer_cannot_transfer_its_lock_while_a_sharer_waits_for_the_rest_of_its_mode() {
    with_stack(|| {
        let (mut sql, writer, sharer) = with_table();
        let [reader, blocker] = [1, 1].map(|node| sql.connect_read_committed(node));
        sql.run(&reader, "BEGIN; TABLE t");
        sql.run(&writer, "BEGIN; LOCK t IN ROW EXCLUSIVE MODE");
        sql.cluster.pause(writer.node, PAUSE);
        sql.start(&blocker, "BEGIN; SET LOCAL lock_timeout = '15s'; LOCK t", Recorder::default());
        sql.cluster.run_for(PAUSE / 2);
        sql.run(&sharer, "BEGIN; LOCK t IN SHARE MODE");
        assert_eq!(sql.error(&writer, "INSERT INTO t VALUES (3, 0); COMMIT"), "40001");
    });
}

#[test]
fn work_under_a_lock_is_done_once_wherever_a_pause_interrupts_the_commit() {
    with_stack(|| {
        for lock in ["SELECT pg_advisory_xact_lock(1)", "SELECT pg_advisory_lock(1)", "LOCK u"] {
            for messages in 0..6 {
                let (mut sql, a, b) = with_table();
                sql.run(&b, "CREATE TABLE u (n int)");
                let work = format!("BEGIN; {lock}; INSERT INTO u SELECT 1 WHERE NOT EXISTS (TABLE u)");
                sql.run(&a, &work);
                let commit = sql.start(&a, "COMMIT", Recorder::default());
                sql.cluster.run_messages(messages);
                during_pause(&mut sql, &a, &b, &format!("{work}; COMMIT"));
                drop(sql.wait(&commit));
                assert_eq!(sql.run(&b, "TABLE u"), ["1"], "{lock}, paused after {messages} messages");
            }
        }
    });
}

#[test]
fn a_transaction_with_an_older_snapshot_commits_above_the_previous_holder_of_its_lock() {
    with_stack(|| {
        for lock in ["SELECT pg_advisory_xact_lock(1)", "LOCK t"] {
            let (mut sql, a, b) = with_table();
            sql.run(&b, &format!("CREATE TABLE u (k int PRIMARY KEY); COMMIT; BEGIN; {lock}"));
            sql.run(&a, "BEGIN ISOLATION LEVEL SERIALIZABLE; TABLE u");
            let second = sql.start_and_pause(&a, &format!("{lock}; INSERT INTO t VALUES (4, 0); COMMIT"));
            let before = sql.cluster.router(b.node).unwrap().clock().now().unwrap();
            sql.run(&b, "INSERT INTO t VALUES (3, 0); COMMIT");
            sql.wait(&second).unwrap();
            assert_eq!(sql.run(&b, &format!("SELECT count(*) FROM t AS OF SYSTEM TIME '{before}'")), ["2"], "{lock}");
        }
    });
}

#[test]
fn a_lock_without_a_recent_other_holder_does_not_fail_a_transaction_whose_read_has_changed() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        sql.run(&a, "SELECT pg_advisory_lock(1)");
        let locks = ["SELECT pg_advisory_lock(1)", "LOCK t IN ACCESS SHARE MODE", "LOCK t IN ROW EXCLUSIVE MODE"];
        for (k, lock) in (3..).zip(locks) {
            sql.run(&a, "BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT v FROM t WHERE k = 1; SELECT pg_sleep(0.3)");
            sql.run(&b, "UPDATE t SET v = v + 1 WHERE k = 1");
            sql.run(&a, &format!("{lock}; INSERT INTO t VALUES ({k}, 0); COMMIT"));
        }
    });
}

#[test]
fn a_write_takes_its_table_lock_again_after_a_rollback_has_released_a_stronger_one() {
    with_stack(|| {
        let (mut sql, a, b) = with_table();
        let write = "INSERT INTO t VALUES (3, 0)";
        sql.run(
            &a,
            &format!("BEGIN ISOLATION LEVEL SERIALIZABLE; SAVEPOINT s; LOCK t; {write}; ROLLBACK TO s; {write}"),
        );
        assert_eq!(sql.error(&b, "BEGIN; LOCK t IN SHARE MODE NOWAIT"), "55P03");
        sql.run(&a, "COMMIT");
    });
}

#[test]
fn a_rolled_back_check_of_a_global_parent_does_not_stand_in_for_a_later_one() {
    with_stack(|| {
        let mut sql = super::localities::three_regions();
        let [a, b] = [1, 2].map(|node| sql.connect_read_committed(node));
        sql.run(&a, "ALTER DATABASE flotilla WITH regions = 'us,eu,asia'");
        sql.run(
            &a,
            "CREATE TABLE p (k int PRIMARY KEY) WITH (locality = 'global'); CREATE TABLE c (k int REFERENCES p)",
        );
        sql.run(&a, "BEGIN; SAVEPOINT s; INSERT INTO p VALUES (1); INSERT INTO c VALUES (1); ROLLBACK TO s");
        sql.run(&b, "INSERT INTO p VALUES (1)");
        sql.run(&a, "INSERT INTO c VALUES (1)");
        sql.run(&b, "DELETE FROM p");
        assert_eq!(sql.error(&a, "COMMIT"), "40001");
    });
}
