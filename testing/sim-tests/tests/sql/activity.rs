//! The views and functions that show what other sessions are doing, and to whom they show it.

use std::time::Duration;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};

const WAITS: &str = "SELECT locktype, mode, wait_event, pg_blocking_pids(pid) FROM pg_locks JOIN pg_stat_activity
    USING (pid) WHERE NOT granted AND waitstart IS NOT NULL ORDER BY pid";

#[test]
fn waits_for_locks_are_shown_with_their_blockers() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [holder, locker, advisory, monitor] = [1, 2, 3, 2].map(|node| sql.connect(node));
        sql.run(&monitor, "CREATE TABLE t (k int PRIMARY KEY)");
        sql.run(&monitor, "CREATE USER ann");
        sql.run(&holder, "BEGIN; INSERT INTO t VALUES (1); SELECT pg_advisory_lock(7)");
        let pid = sql.run(&holder, "SELECT pg_backend_pid()").remove(0);
        let locking = sql.start_and_pause(&locker, "BEGIN; LOCK TABLE t");
        let waiting = sql.start_and_pause(&advisory, "SELECT pg_advisory_lock_shared(7)");
        sql.cluster.run_for(Duration::from_secs(2));
        let expected = [
            format!("relation AccessExclusiveLock relation {{{pid}}}"),
            format!("advisory ShareLock advisory {{{pid}}}"),
        ];
        assert_eq!(sql.run(&monitor, WAITS), expected);

        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        // As in PostgreSQL, everybody sees the locks and the sessions, but not what those do.
        let blocked = "SELECT query, state FROM pg_stat_activity JOIN pg_locks USING (pid) WHERE NOT granted";
        assert_eq!(sql.run(&ann, blocked), ["<insufficient privilege> NULL"; 2]);
        for table in ["pg_authid", "pg_shadow", "pg_statistic"] {
            assert_eq!(sql.error(&ann, &format!("TABLE {table}")), "42501");
        }

        sql.run(&holder, "COMMIT; SELECT pg_advisory_unlock_all()");
        sql.wait(&locking).unwrap();
        sql.wait(&waiting).unwrap();
        let others = "SELECT mode, granted FROM pg_locks WHERE pid <> pg_backend_pid() AND transactionid IS NULL
            ORDER BY pid";
        assert_eq!(sql.run(&monitor, others), ["AccessExclusiveLock t", "ShareLock t"]);
    });
}

#[test]
fn a_writer_in_the_queue_of_a_table_lock_waits_for_its_own_mode_and_blocks_nobody_ahead() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [reader, locker, writer, monitor] = [1, 2, 3, 1].map(|node| sql.connect(node));
        sql.run(&monitor, "CREATE TABLE t (k int PRIMARY KEY)");
        let [reader_pid, locker_pid] = [&reader, &locker].map(|it| sql.run(it, "SELECT pg_backend_pid()").remove(0));
        sql.run(&reader, "BEGIN; TABLE t");
        let locking = sql.start_and_pause(&locker, "BEGIN; LOCK TABLE t");
        sql.cluster.run_for(Duration::from_secs(2));
        let writing = sql.start_and_pause(&writer, "INSERT INTO t VALUES (1)");
        sql.cluster.run_for(Duration::from_secs(1));
        let expected = [
            format!("relation AccessExclusiveLock relation {{{reader_pid}}}"),
            format!("relation RowExclusiveLock relation {{{locker_pid}}}"),
        ];
        assert_eq!(sql.run(&monitor, WAITS), expected);
        let granted = "SELECT mode FROM pg_locks WHERE granted AND pid <> pg_backend_pid() AND transactionid IS NULL";
        assert_eq!(sql.run(&monitor, granted), ["AccessShareLock"]);

        sql.run(&reader, "COMMIT");
        sql.wait(&locking).unwrap();
        sql.run(&locker, "COMMIT");
        sql.wait(&writing).unwrap();
    });
}

/// The query of PostgreSQL's wiki page "Lock Monitoring", which matches each awaited lock with a granted one.
const BLOCKED_BY: &str = "SELECT waiter.pid, holder.pid, a.state FROM pg_locks waiter JOIN pg_locks holder
    ON (holder.locktype, holder.database, holder.relation, holder.page, holder.tuple, holder.transactionid, holder.objid)
    IS NOT DISTINCT FROM (waiter.locktype, waiter.database, waiter.relation, waiter.page, waiter.tuple,
    waiter.transactionid, waiter.objid) AND holder.pid <> waiter.pid JOIN pg_stat_activity a ON a.pid = holder.pid
    WHERE NOT waiter.granted AND holder.granted ORDER BY 1, 2";

/// Returns a cluster with a table of two rows, and sessions with the process ids 1 to 4 on all three nodes.
fn with_rows() -> (SqlCluster, [Connection; 4]) {
    let mut sql = SqlCluster::new(1);
    let sessions = [1, 2, 3, 1].map(|node| sql.connect_read_committed(node));
    sql.run(&sessions[3], "CREATE TABLE t (k int PRIMARY KEY, v int UNIQUE); INSERT INTO t VALUES (1, 1), (2, 2)");
    (sql, sessions)
}

#[test]
fn the_queue_of_a_row_is_shown_as_in_postgresql() {
    with_stack(|| {
        let (mut sql, [holder, first, second, monitor]) = with_rows();
        sql.run(&holder, "BEGIN; SELECT FROM t WHERE k = 1 FOR UPDATE");
        let waiting = [&first, &second].map(|it| sql.start_and_pause(it, "SELECT FROM t WHERE k = 1 FOR UPDATE"));
        let expected = ["transactionid ShareLock transactionid {1}", "tuple AccessExclusiveLock tuple {2}"];
        // The waits stay visible while their requests are renewed.
        for _ in 0..40 {
            assert_eq!(sql.run(&monitor, WAITS), expected);
            sql.cluster.run_for(Duration::from_millis(370));
        }
        assert_eq!(sql.run(&monitor, BLOCKED_BY), ["2 1 idle in transaction", "3 2 active"]);
        sql.run(&holder, "COMMIT");
        waiting.iter().for_each(|pending| drop(sql.wait(pending).unwrap()));
        assert!(sql.run(&monitor, WAITS).is_empty());
        let timed = "SELECT calls, lock_time > 0.9 * total_exec_time, lock_time > 14000 FROM pg_stat_statements
            WHERE query LIKE '%FOR UPDATE'";
        assert_eq!(sql.run(&first, timed), ["1 t t"]);
    });
}

#[test]
fn every_kind_of_wait_names_the_blocking_session() {
    let cases = [
        ("UPDATE t SET v = 7 WHERE k = 1", "DELETE FROM t WHERE k = 1"),
        ("UPDATE t SET v = 7 WHERE k = 1", "UPDATE t SET v = v + 10"),
        ("SELECT FROM t FOR SHARE", "SELECT FROM t WHERE k = 2 FOR UPDATE"),
        ("INSERT INTO t VALUES (3, 3)", "INSERT INTO t VALUES (3, 4)"),
        ("INSERT INTO t VALUES (3, 3)", "INSERT INTO t VALUES (4, 3) ON CONFLICT DO NOTHING"),
        ("TABLE t", "ALTER TABLE t ADD w int"),
        ("TABLE t", "TRUNCATE t"),
        ("ALTER TABLE t ADD w int", "TABLE t"),
        ("INSERT INTO t VALUES (3, 3)", "CREATE INDEX CONCURRENTLY ON t (v)"),
        ("SELECT pg_advisory_xact_lock(1, 2)", "SELECT pg_advisory_lock(1, 2)"),
    ];
    with_stack(|| {
        for (held, blocked) in cases {
            let (mut sql, [holder, waiter, monitor, _]) = with_rows();
            sql.run(&holder, &format!("BEGIN; {held}"));
            let waiting = sql.start_and_pause(&waiter, blocked);
            sql.cluster.run_for(Duration::from_secs(3));
            let shown = "SELECT wait_event_type, pg_blocking_pids(pid) FROM pg_stat_activity WHERE pid = 2";
            assert_eq!(sql.run(&monitor, shown), ["Lock {1}"], "{blocked} after {held}");
            assert_eq!(sql.run(&monitor, BLOCKED_BY), ["2 1 idle in transaction"], "{blocked} after {held}");
            let is_old = "SELECT waitstart < now() - interval '2 s' FROM pg_locks WHERE NOT granted";
            assert_eq!(sql.run(&monitor, is_old), ["t"], "{blocked} after {held}");
            sql.run(&holder, "ROLLBACK");
            sql.wait(&waiting).unwrap();
        }
    });
}

#[test]
fn the_waiters_for_a_hot_row_are_shown_while_its_holders_change() {
    with_stack(|| {
        let (mut sql, [.., monitor]) = with_rows();
        let updates = "BEGIN; UPDATE t SET v = v + 2 WHERE k = 1; COMMIT;".repeat(200);
        let sessions = Vec::from_iter((0..12).map(|n| sql.connect_read_committed(n % 3 + 1)));
        let running = Vec::from_iter(sessions.iter().map(|it| sql.start(it, &updates, Recorder::default())));
        sql.cluster.run_for(Duration::from_millis(500));
        for _ in 0..100 {
            let waiting = sql.run(&monitor, "SELECT pid FROM pg_stat_activity WHERE pg_blocking_pids(pid) <> '{}'");
            assert!(waiting.len() >= 6, "{waiting:?}");
        }
        assert!(!running[0].is_complete());
    });
}

#[test]
fn a_node_that_is_down_causes_a_warning() {
    with_stack(|| {
        let (mut sql, sessions) = with_rows();
        sql.cluster.crash(3, Duration::from_secs(3600));
        sql.cluster.run_for(Duration::from_secs(10));
        let result = sql.try_run(&sessions[3], "SELECT pid FROM pg_stat_activity").unwrap();
        assert_eq!(result.rows().concat(), ["1", "2", "4"]);
        assert!(format!("{result:?}").contains("node 3: no response"), "{result:?}");
    });
}

#[test]
fn scans_are_counted_over_all_nodes_so_that_an_unused_index_is_found() {
    with_stack(|| {
        let (mut sql, [a, b, c, _]) = with_rows();
        sql.run(&a, "SELECT v FROM t WHERE k = 1");
        sql.run(&b, "UPDATE t SET v = 5 WHERE k = 2");
        sql.run(&b, "SELECT k, v FROM t WHERE k + v > 0 ORDER BY k");
        let indexes = "SELECT indexrelname, idx_scan FROM pg_stat_user_indexes ORDER BY 1";
        assert_eq!(sql.run(&c, indexes), ["t_pkey 2", "t_v_key 0"]);
        assert_eq!(sql.run(&c, "SELECT seq_scan, seq_tup_read, idx_scan FROM pg_stat_user_tables"), ["1 2 2"]);
        // A foreign key without an index.
        sql.run(&a, "CREATE TABLE c (k int REFERENCES t); INSERT INTO c VALUES (1), (1), (1)");
        let read = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'c'";
        sql.run(&a, "DELETE FROM t WHERE k = 2");
        assert_eq!(sql.run(&c, read), ["3"]);
    });
}

#[test]
fn transaction_ids_increase_across_nodes_and_transactions_are_counted() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let sessions = [1, 2, 3].map(|node| sql.connect(node));
        let ids = [0, 1, 2, 0].map(|at| sql.run(&sessions[at], "SELECT txid_current()")[0].parse::<i64>().unwrap());
        assert!(ids.is_sorted_by(|earlier, later| earlier < later), "{ids:?}");
        sql.run(&sessions[0], "BEGIN; SELECT 1; ROLLBACK");
        let counters =
            "SELECT numbackends, xact_commit, xact_rollback FROM pg_stat_database WHERE datname = 'flotilla'";
        assert_eq!(sql.run(&sessions[0], counters), ["1 2 1"]);
    });
}
