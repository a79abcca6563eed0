//! The views and functions that show what other sessions are doing, and to whom they show it.

use super::harness::{SqlCluster, with_stack};

const WAITS: &str = "SELECT locktype, mode, wait_event, pg_blocking_pids(pid) FROM pg_locks JOIN pg_stat_activity
    USING (pid) WHERE NOT granted AND waitstart IS NOT NULL ORDER BY pid";

#[test]
fn waits_for_locks_are_shown_with_their_blockers() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [holder, locker, advisory, monitor] = [1; 4].map(|node| sql.connect(node));
        sql.run(&monitor, "CREATE TABLE t (k int PRIMARY KEY)");
        sql.run(&monitor, "CREATE USER ann");
        sql.run(&holder, "BEGIN; INSERT INTO t VALUES (1); SELECT pg_advisory_lock(7)");
        let pid = sql.run(&holder, "SELECT pg_backend_pid()").remove(0);
        let locking = sql.start_and_pause(&locker, "BEGIN; LOCK TABLE t");
        let waiting = sql.start_and_pause(&advisory, "SELECT pg_advisory_lock_shared(7)");
        sql.cluster.run_for(std::time::Duration::from_secs(2));
        let expected = [
            format!("relation AccessExclusiveLock relation {{{pid}}}"),
            format!("advisory ShareLock advisory {{{pid}}}"),
        ];
        assert_eq!(sql.run(&monitor, WAITS), expected);

        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        assert_eq!(sql.run(&ann, "SELECT count(*) FROM pg_locks WHERE pid <> pg_backend_pid()"), ["0"]);
        for table in ["pg_authid", "pg_shadow", "pg_statistic"] {
            assert_eq!(sql.error(&ann, &format!("TABLE {table}")), "42501");
        }

        sql.run(&holder, "COMMIT; SELECT pg_advisory_unlock_all()");
        sql.wait(&locking).unwrap();
        sql.wait(&waiting).unwrap();
        let others = "SELECT mode, granted FROM pg_locks WHERE pid <> pg_backend_pid() ORDER BY pid";
        assert_eq!(sql.run(&monitor, others), ["AccessExclusiveLock t", "ShareLock t"]);
    });
}

#[test]
fn a_writer_in_the_queue_of_a_table_lock_waits_for_its_own_mode_and_blocks_nobody_ahead() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [reader, locker, writer, monitor] = [1; 4].map(|node| sql.connect(node));
        sql.run(&monitor, "CREATE TABLE t (k int PRIMARY KEY)");
        let [reader_pid, locker_pid] = [&reader, &locker].map(|it| sql.run(it, "SELECT pg_backend_pid()").remove(0));
        sql.run(&reader, "BEGIN; TABLE t");
        let locking = sql.start_and_pause(&locker, "BEGIN; LOCK TABLE t");
        sql.cluster.run_for(std::time::Duration::from_secs(2));
        let writing = sql.start_and_pause(&writer, "INSERT INTO t VALUES (1)");
        sql.cluster.run_for(std::time::Duration::from_secs(1));
        let expected = [
            format!("relation AccessExclusiveLock relation {{{reader_pid}}}"),
            format!("relation RowExclusiveLock relation {{{locker_pid}}}"),
        ];
        assert_eq!(sql.run(&monitor, WAITS), expected);
        let granted = "SELECT mode FROM pg_locks WHERE granted AND pid <> pg_backend_pid()";
        assert_eq!(sql.run(&monitor, granted), ["AccessShareLock"]);

        sql.run(&reader, "COMMIT");
        sql.wait(&locking).unwrap();
        sql.run(&locker, "COMMIT");
        sql.wait(&writing).unwrap();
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
