//! Schema changes and the users of a table wait for each other where they do in PostgreSQL, and nowhere else.

use std::sync::Arc;
use std::time::Duration;

use flotilla_sim::Pending;
use flotilla_sql_lite::data_span;

use super::harness::{Connection, QueryResult, Recorder, SqlCluster, with_stack};
use super::limits::memory_bytes;

const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];
/// Long enough for the schema change window to close.
const WINDOW_CLOSED: Duration = Duration::from_secs(8);
/// Time after which a statement that has not ended is known to wait for a lock. It includes the wait for a window.
const BLOCKED: Duration = Duration::from_secs(2);

/// Returns a cluster with the tables `t` and `u`, which have two rows each, and a session on each node.
fn with_tables() -> (SqlCluster, [Connection; 3]) {
    let mut sql = SqlCluster::new(1);
    let sessions = [1, 2, 3].map(|node| sql.connect(node));
    sql.run(
        &sessions[0],
        "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2);
         CREATE TABLE u (k int PRIMARY KEY, v int); INSERT INTO u VALUES (1, 1), (2, 2)",
    );
    (sql, sessions)
}

/// Starts a query that must wait.
#[track_caller]
fn start_blocked(sql: &mut SqlCluster, connection: &Connection, query: &str) -> Pending<QueryResult> {
    let pending = sql.start(connection, query, Recorder::default());
    sql.cluster.run_for(BLOCKED);
    assert!(!pending.is_complete(), "{query} did not wait");
    pending
}

pub(super) fn move_catalog(sql: &mut SqlCluster, node: u64) {
    let key = data_span(&[0]).start;
    // A newly elected leader may reject a transfer.
    for _ in 0..20 {
        if sql.cluster.leader(&key) == Some(node) || sql.cluster.transfer(&key, node) {
            return;
        }
        sql.cluster.run_for(Duration::from_millis(100));
    }
    panic!("store {node} does not lead the catalog");
}

fn code(result: QueryResult) -> Option<&'static str> {
    result.err().map(|error| error.state.code())
}

#[test]
fn compatible_changes_neither_wait_for_open_transactions_nor_abort_them() {
    with_stack(|| {
        let (mut sql, [migration, writer, _]) = with_tables();
        sql.run(&migration, "CREATE ROLE ann");
        sql.run(&migration, "CREATE INDEX i0 ON t (v); SELECT 1");
        for (round, level) in LEVELS.into_iter().enumerate() {
            sql.run(&writer, &format!("BEGIN ISOLATION LEVEL {level}; UPDATE t SET v = v + 1 WHERE k = 1"));
            for change in [
                format!("COMMENT ON TABLE t IS '{round}'; COMMENT ON COLUMN t.v IS '{round}'"),
                "GRANT SELECT ON t TO ann".to_owned(),
                "REVOKE SELECT ON t FROM ann".to_owned(),
                format!("CREATE VIEW v{round} AS TABLE t; CREATE TABLE copy{round} AS TABLE t"),
                format!("ALTER INDEX i{round} RENAME TO i{}; ALTER TABLE u ADD c{round} int", round + 1),
            ] {
                sql.run(&migration, &change);
            }
            // This read keeps the writer from committing below the changes.
            sql.run(&migration, "TABLE t");
            sql.run(&writer, "COMMIT");
        }
        assert_eq!(sql.run(&migration, "SELECT v FROM t WHERE k = 1"), ["4"]);
    });
}

#[test]
fn a_change_waits_for_each_lock_that_a_busy_node_took_before_the_window() {
    with_stack(|| {
        let (mut sql, [migration, first, _]) = with_tables();
        sql.cluster.run_for(WINDOW_CLOSED);
        // The node is already following the windows when the others begin, and they outnumber the shards of its list.
        sql.run(&first, "BEGIN; TABLE u");
        sql.cluster.run_for(Duration::from_millis(200));
        let users: Vec<_> = (0..40).map(|_| sql.connect(2)).collect();
        for user in &users {
            sql.run(user, "BEGIN; TABLE t");
        }
        for user in &users[1..] {
            sql.run(user, "COMMIT");
        }
        let change = start_blocked(&mut sql, &migration, "ALTER TABLE t DROP v");
        let late = start_blocked(&mut sql, &users[1], "TABLE t");
        sql.run(&users[0], "TABLE t; COMMIT");
        assert_eq!(code(sql.wait(&change)), None);
        assert_eq!(sql.wait(&late).unwrap().column_names(), ["k"]);
    });
}

#[test]
fn other_changes_wait_for_open_transactions_which_then_commit() {
    with_stack(|| {
        let (mut sql, [migration, user, _]) = with_tables();
        sql.run(&migration, "CREATE INDEX i ON t (v); CREATE SEQUENCE s; CREATE VIEW w AS SELECT 1");
        // The first change also has to announce a window.
        sql.cluster.run_for(WINDOW_CLOSED);
        let cases = [
            ("INSERT INTO t VALUES (3, 3)", "ALTER TABLE t ADD c int"),
            ("TABLE t", "ALTER TABLE t DROP c"),
            ("UPDATE t SET v = 0 WHERE k = 1", "ALTER TABLE t ADD CHECK (v >= 0)"),
            ("DELETE FROM t WHERE k = 3", "CREATE TABLE child (k int REFERENCES t)"),
            ("INSERT INTO child VALUES (1)", "ALTER TABLE t RENAME v TO value"),
            ("SELECT FROM t FOR UPDATE", "DROP INDEX i"),
            ("INSERT INTO u VALUES (3, 3)", "BEGIN; CREATE INDEX ON u (v); COMMIT"),
            ("TABLE u", "TRUNCATE u"),
            ("SELECT nextval('s')", "ALTER SEQUENCE s RESTART"),
            ("TABLE w", "CREATE OR REPLACE VIEW w AS SELECT 2"),
            ("INSERT INTO u VALUES (4, 4)", "DROP TABLE u"),
        ];
        for ((statement, change), level) in cases.into_iter().zip(LEVELS.into_iter().cycle()) {
            sql.run(&user, &format!("BEGIN ISOLATION LEVEL {level}; {statement}"));
            let pending = start_blocked(&mut sql, &migration, change);
            assert_eq!(code(sql.try_run(&user, "COMMIT")), None, "{statement} at {level}");
            assert_eq!(code(sql.wait(&pending)), None, "{change}");
        }
    });
}

#[test]
fn new_users_queue_behind_a_change_and_then_see_it() {
    with_stack(|| {
        let (mut sql, [migration, old, new]) = with_tables();
        let (single, preparing) = (sql.connect(3), sql.connect(2));
        sql.run(&old, &format!("{BEGIN}; TABLE t"));
        sql.run(&new, &format!("{BEGIN}; CREATE TABLE own (); UPDATE u SET v = 0"));
        let change = start_blocked(&mut sql, &migration, "ALTER TABLE t ADD c int DEFAULT 7");
        // Neither a leader change nor a split loses a table lock.
        move_catalog(&mut sql, 2);
        move_catalog(&mut sql, 3);
        assert!(sql.cluster.split(&data_span(&[1]).start));
        sql.cluster.run_for(BLOCKED);
        let insert = start_blocked(&mut sql, &new, "INSERT INTO t (k, c) VALUES (3, 8)");
        let select = start_blocked(&mut sql, &single, "SELECT * FROM t WHERE k = 1");
        let session = Arc::clone(&preparing.session);
        let parse = sql.spawn(2, async move { session.lock().await.parse("", "SELECT c FROM t", &[]).await });
        // A transaction that has the table already does not queue.
        sql.run(&old, "UPDATE t SET v = 9 WHERE k = 1");
        sql.cluster.run_for(BLOCKED);
        assert!(!change.is_complete() && !parse.is_complete());
        sql.run(&old, "COMMIT");
        sql.wait(&change).unwrap();
        sql.wait(&insert).unwrap();
        sql.wait(&parse).unwrap();
        assert_eq!(sql.wait(&select).unwrap().rows().concat(), ["1", "9", "7"]);
        assert_eq!(sql.run(&new, "COMMIT; SELECT c FROM t ORDER BY k"), ["7", "7", "8"]);
    });
}

#[test]
fn an_index_build_in_a_transaction_blocks_only_writers_and_can_be_followed_by_other_changes() {
    with_stack(|| {
        let (mut sql, [migration, reader, writer]) = with_tables();
        sql.run(&reader, &format!("{BEGIN}; SELECT FROM t WHERE k = 1 FOR UPDATE"));
        sql.run(&migration, "BEGIN; CREATE INDEX ON t (v)");
        sql.run(&reader, "SELECT FROM t WHERE k = 2 FOR UPDATE; COMMIT; TABLE t");
        let insert = start_blocked(&mut sql, &writer, "INSERT INTO t VALUES (3, 3)");
        sql.run(&migration, "ALTER TABLE t ADD c int; COMMIT");
        sql.wait(&insert).unwrap();
        assert_eq!(sql.run(&reader, "CHECK TABLE t"), ["t_pkey 3 0 0", "t_v_idx 3 0 0"]);
    });
}

#[test]
fn a_concurrent_index_build_waits_for_old_writers_and_blocks_no_new_ones() {
    with_stack(|| {
        let (mut sql, [migration, first, second]) = with_tables();
        let single = sql.connect(1);
        sql.run(&first, "BEGIN ISOLATION LEVEL REPEATABLE READ; INSERT INTO t VALUES (3, 3)");
        sql.run(&migration, "SET lock_timeout = '1s'");
        assert_eq!(sql.error(&migration, "CREATE INDEX CONCURRENTLY i ON t (v)"), "55P03");
        assert_eq!(sql.run(&migration, "RESET lock_timeout; SELECT to_regclass('i')"), ["NULL"]);

        let build = start_blocked(&mut sql, &migration, "CREATE UNIQUE INDEX CONCURRENTLY i ON t (v)");
        sql.run(&single, "UPDATE t SET v = 10 WHERE k = 1; TABLE t");
        sql.run(&second, &format!("{BEGIN}; INSERT INTO t VALUES (4, 4)"));
        sql.run(&first, "DELETE FROM t WHERE k = 2; COMMIT");
        sql.cluster.run_for(BLOCKED);
        assert!(!build.is_complete());
        sql.run(&single, "INSERT INTO t VALUES (5, 5), (6, 6)");
        sql.run(&second, "DELETE FROM t WHERE k = 5; COMMIT");
        sql.wait(&build).unwrap();
        assert_eq!(sql.run(&single, "CHECK TABLE t"), ["t_pkey 4 0 0", "i 4 0 0"]);

        sql.run(&first, &format!("{BEGIN}; TABLE t"));
        let removal = start_blocked(&mut sql, &migration, "DROP INDEX CONCURRENTLY i");
        sql.run(&single, "DELETE FROM t");
        sql.run(&first, "COMMIT");
        sql.wait(&removal).unwrap();
    });
}

#[test]
fn a_read_committed_validation_or_copy_does_not_conflict_with_writers() {
    with_stack(|| {
        let (mut sql, [migration, writer, _]) = with_tables();
        sql.run(&migration, "ALTER TABLE t ADD CONSTRAINT f FOREIGN KEY (v) REFERENCES u NOT VALID");
        sql.run(&writer, &format!("{BEGIN}; INSERT INTO t VALUES (3, 1)"));
        sql.run(&migration, &format!("{BEGIN}; ALTER TABLE t VALIDATE CONSTRAINT f"));
        let copy = "CREATE TABLE copy AS SELECT k, pg_sleep(2) IS NULL AS slept FROM t";
        let copy = start_blocked(&mut sql, &migration, copy);
        sql.run(&writer, "UPDATE t SET v = 2; COMMIT");
        assert_eq!(sql.wait(&copy).unwrap().tag(), Some("SELECT 2"));
        sql.run(&migration, "COMMIT");
    });
}

#[test]
fn a_copy_that_is_a_transaction_of_its_own_reads_one_snapshot_of_a_table_that_keeps_changing() {
    with_stack(|| {
        let (mut sql, [migration, writer, _]) = with_tables();
        let columns = "v, (SELECT max(v) FROM t WHERE k >= outer_t.k AND pg_sleep(1) IS NOT NULL) AS later";
        for copy in [
            format!("CREATE TABLE copy AS SELECT {columns} FROM t outer_t"),
            format!("SELECT {columns} INTO copy FROM t outer_t"),
        ] {
            sql.run(&writer, "UPDATE t SET v = 0");
            let pending = sql.start(&migration, &copy, Recorder::default());
            for _ in 0..100 {
                sql.run(&writer, "UPDATE t SET v = v + 1");
                sql.cluster.run_for(Duration::from_millis(100));
            }
            assert!(pending.is_complete(), "{copy} waits for the writer to stop");
            assert_eq!(sql.wait(&pending).unwrap().tag(), Some("SELECT 2"));
            assert_eq!(sql.run(&migration, "SELECT count(*), max(later) - min(v) FROM copy"), ["2 0"]);
            assert_eq!(sql.run(&migration, "SHOW transaction_isolation"), ["serializable"]);
            sql.run(&migration, "DROP TABLE copy");
        }
    });
}

#[test]
fn a_wait_ends_with_a_timeout_or_a_cancel_request_and_a_savepoint_releases_the_lock() {
    with_stack(|| {
        let (mut sql, [migration, user, other]) = with_tables();
        sql.run(&user, &format!("{BEGIN}; TABLE t"));
        sql.run(&migration, &format!("{BEGIN}; SAVEPOINT s"));
        for (statement, expected) in [
            ("SET LOCAL lock_timeout = '1s'; DROP TABLE t", "55P03"),
            ("SET LOCAL statement_timeout = '3s'; DROP TABLE t", "57014"),
            ("LOCK t NOWAIT", "55P03"),
        ] {
            assert_eq!(sql.error(&migration, statement), expected, "{statement}");
            sql.run(&other, "TABLE t");
            sql.run(&migration, "ROLLBACK TO s");
        }
        let cancel = migration.session.try_lock().unwrap().cancel_handle();
        let change = start_blocked(&mut sql, &migration, "TRUNCATE t");
        assert_eq!(sql.error(&other, "SET LOCAL lock_timeout = '1s'; TABLE t"), "55P03");
        cancel.cancel();
        assert_eq!(code(sql.wait(&change)), Some("57014"));
        sql.run(&user, "COMMIT");

        sql.run(&migration, "ROLLBACK TO s; LOCK t");
        let select = start_blocked(&mut sql, &other, "TABLE t");
        sql.run(&migration, "ROLLBACK TO s");
        sql.wait(&select).unwrap();
        sql.run(&migration, "LOCK t IN EXCLUSIVE MODE; UPDATE t SET v = 5");
        sql.run(&other, "TABLE t");
        sql.run(&user, BEGIN);
        let insert = start_blocked(&mut sql, &user, "INSERT INTO t SELECT 3, max(v) FROM t RETURNING v");
        sql.run(&migration, "COMMIT");
        assert_eq!(sql.wait(&insert).unwrap().rows().concat(), ["5"]);
        assert_eq!(sql.error(&other, "LOCK t"), "25P01");
    });
}

#[test]
fn a_deadlock_with_a_schema_change_aborts_one_transaction() {
    with_stack(|| {
        let (mut sql, [a, b, _]) = with_tables();
        for (first_of_a, first_of_b, second_of_a, second_of_b) in [
            ("UPDATE u SET v = 0", "TABLE t", "ALTER TABLE t ADD c int", "UPDATE u SET v = 1"),
            ("ALTER TABLE u ADD c int", "TABLE t", "ALTER TABLE t ADD c int", "TABLE u"),
            ("TABLE t", "TABLE t", "ALTER TABLE t ADD c int", "ALTER TABLE t ADD d int"),
            ("SELECT pg_advisory_xact_lock(1)", "TABLE t", "TRUNCATE t", "SELECT pg_advisory_xact_lock(1)"),
        ] {
            sql.run(&a, &format!("{BEGIN}; {first_of_a}"));
            sql.run(&b, &format!("{BEGIN}; {first_of_b}"));
            let of_a = start_blocked(&mut sql, &a, second_of_a);
            let of_b = sql.start(&b, second_of_b, Recorder::default());
            sql.cluster.run_for(BLOCKED);
            assert!(of_a.is_complete() && of_b.is_complete(), "{second_of_a} and {second_of_b} still wait");
            let mut codes = [code(sql.wait(&of_a)), code(sql.wait(&of_b))];
            codes.sort();
            assert_eq!(codes, [None, Some("40P01")], "{second_of_a} and {second_of_b}");
            sql.run(&a, "ROLLBACK");
            sql.run(&b, "ROLLBACK");
        }
    });
}

#[test]
fn a_cycle_that_only_the_order_of_the_queue_causes_aborts_nobody() {
    with_stack(|| {
        let (mut sql, [migration, a, b]) = with_tables();
        sql.run(&a, &format!("{BEGIN}; TABLE t"));
        sql.run(&b, &format!("{BEGIN}; UPDATE u SET v = 0"));
        let change = start_blocked(&mut sql, &migration, "ALTER TABLE t ADD c int");
        let select = start_blocked(&mut sql, &b, "TABLE t");
        let update = sql.start(&a, "UPDATE u SET v = 1", Recorder::default());
        sql.wait(&select).unwrap();
        sql.run(&b, "COMMIT");
        sql.wait(&update).unwrap();
        // A transaction that has the table goes ahead of the change that waits for it.
        sql.run(&a, "ALTER TABLE t ADD b int; COMMIT");
        sql.wait(&change).unwrap();
        assert_eq!(sql.try_run(&b, "TABLE t").unwrap().column_names(), ["k", "v", "b", "c"]);
    });
}

#[test]
fn a_failed_node_delays_a_change_only_briefly_and_cannot_commit_with_the_old_schema() {
    with_stack(|| {
        // The node is cut off before it has transferred its lock, or while the change waits for that lock.
        for is_waiting in [false, true] {
            let (mut sql, [migration, user, _]) = with_tables();
            move_catalog(&mut sql, 1);
            sql.run(&user, &format!("{BEGIN}; INSERT INTO t VALUES (3, -1)"));
            let change = sql.start(&migration, "ALTER TABLE t ADD CHECK (v > 0) NOT VALID", Recorder::default());
            if is_waiting {
                sql.cluster.run_for(BLOCKED);
            }
            for other in [1, 3] {
                sql.cluster.cut(2, other);
                sql.cluster.cut(other, 2);
            }
            assert!(!change.is_complete());
            sql.cluster.run_for(Duration::from_secs(20));
            assert!(change.is_complete(), "is_waiting: {is_waiting}");
            sql.wait(&change).unwrap();
            sql.run(&migration, "TABLE t");
            sql.cluster.heal();
            assert_eq!(sql.error(&user, "COMMIT"), "40001");
        }
    });
}

#[test]
fn the_users_of_a_table_go_on_if_the_node_of_a_waiting_change_fails() {
    with_stack(|| {
        let (mut sql, [migration, old, new]) = with_tables();
        move_catalog(&mut sql, 2);
        sql.run(&old, &format!("{BEGIN}; TABLE t"));
        start_blocked(&mut sql, &migration, "DROP TABLE t");
        let select = start_blocked(&mut sql, &new, "TABLE t");
        sql.cluster.crash(1, Duration::from_secs(1));
        sql.run(&old, "COMMIT");
        assert_eq!(sql.wait(&select).unwrap().rows().len(), 2);
    });
}

#[test]
fn migrations_of_different_databases_do_not_conflict() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (root, mut sessions) = (sql.connect(1), Vec::new());
        for number in 0..16 {
            sql.run(&root, &format!("CREATE DATABASE d{number}"));
            sessions.push(sql.connect_as(number % 3 + 1, "root", &format!("d{number}")).unwrap());
        }
        sql.cluster.run_for(WINDOW_CLOSED);
        // Each statement is a message of its own, so the server cannot repeat a transaction.
        for statement in [
            "BEGIN",
            "CREATE TABLE versions (n serial PRIMARY KEY); CREATE TABLE t (k int PRIMARY KEY)",
            "INSERT INTO t SELECT count(*) FROM versions",
            "COMMIT",
            "BEGIN",
            "INSERT INTO versions SELECT count(*) FROM versions",
            "ALTER TABLE t ADD v int REFERENCES versions; CREATE INDEX ON t (v)",
            "COMMIT",
            "CREATE INDEX CONCURRENTLY ON t (v, k)",
        ] {
            let all: Vec<_> = sessions.iter().map(|it| sql.start(it, statement, Recorder::default())).collect();
            for pending in &all {
                assert_eq!(code(sql.wait(pending)), None, "{statement}");
            }
        }
    });
}

#[test]
fn a_grant_neither_waits_for_a_change_of_the_definition_nor_is_lost_to_it() {
    with_stack(|| {
        let (mut sql, [a, b, _]) = with_tables();
        sql.run(&a, "CREATE ROLE ann");
        let check = "SELECT has_table_privilege('ann', 't', 'SELECT'), count(*) FROM t";
        sql.run(&a, "BEGIN; TRUNCATE t");
        sql.run(&b, "GRANT SELECT ON t TO ann");
        assert_eq!(sql.run(&a, &format!("COMMIT; {check}")), ["t 0"]);
        sql.run(&a, &format!("{BEGIN}; REVOKE SELECT ON t FROM ann"));
        sql.run(&b, "ALTER TABLE t ADD c int");
        assert_eq!(sql.run(&a, &format!("INSERT INTO t (k, c) VALUES (1, 1); COMMIT; {check}")), ["f 1"]);
    });
}

#[test]
fn the_locks_of_many_tables_are_charged_to_the_session() {
    with_stack(|| {
        let (mut sql, [session, _, _]) = with_tables();
        let tables: Vec<_> = (0..100).map(|number| format!("many{number}")).collect();
        let creations: Vec<_> = tables.iter().map(|table| format!("CREATE TABLE {table} ()")).collect();
        sql.run(&session, &creations.join("; "));
        sql.run(&session, &format!("BEGIN; LOCK {} IN ROW EXCLUSIVE MODE", tables.join(", ")));
        let with_locks = memory_bytes(&session);
        sql.run(&session, "ROLLBACK");
        assert!(with_locks > memory_bytes(&session) + 100_000, "{with_locks}");
    });
}

#[test]
fn the_many_schema_changes_of_one_user_delay_that_of_another_by_few_commits() {
    with_stack(|| {
        let (mut sql, [root, _, _]) = with_tables();
        for statement in ["CREATE USER ann", "CREATE USER eve", "GRANT CREATE ON SCHEMA public TO ann, eve"] {
            sql.run(&root, statement);
        }
        sql.cluster.run_for(WINDOW_CLOSED);
        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        let eves: Vec<_> = (0..30).map(|number| sql.connect_as(number % 3 + 1, "eve", "flotilla").unwrap()).collect();
        for (number, session) in eves.iter().chain([&ann]).enumerate() {
            sql.run(session, &format!("{BEGIN}; CREATE TABLE new{number} ()"));
        }
        let flood: Vec<_> = eves.iter().map(|eve| sql.start(eve, "COMMIT", Recorder::default())).collect();
        let committed = || flood.iter().filter(|pending| pending.is_complete()).count();
        sql.cluster.run_until(sql.cluster.now() + WINDOW_CLOSED, || committed() > 0);
        let before = committed();
        sql.run(&ann, "COMMIT");
        // A few more commit while Ann's is on its way to the queue.
        assert!(before > 0 && committed() <= 8, "{before} commits before, and {} after", committed());
        for pending in &flood {
            assert_eq!(code(sql.wait(pending)), None);
        }
    });
}

#[test]
fn a_rollback_to_a_savepoint_keeps_the_lock_that_was_upgraded() {
    with_stack(|| {
        let (mut sql, [a, b, _]) = with_tables();
        sql.run(&a, &format!("{BEGIN}; INSERT INTO t VALUES (3, 3); SAVEPOINT s; LOCK t"));
        let select = start_blocked(&mut sql, &b, "TABLE t");
        sql.run(&a, "ROLLBACK TO s");
        sql.wait(&select).unwrap();
        sql.run(&a, "LOCK t");
        let change = start_blocked(&mut sql, &b, "ALTER TABLE t ADD c int");
        sql.run(&a, "ROLLBACK TO s");
        sql.cluster.run_for(BLOCKED);
        assert!(!change.is_complete());
        sql.run(&a, "COMMIT");
        sql.wait(&change).unwrap();
    });
}

#[test]
fn a_deadlock_through_the_job_of_an_index_build_fails_the_build() {
    with_stack(|| {
        let (mut sql, [migration, writer, _]) = with_tables();
        sql.run(&migration, "SELECT pg_advisory_lock(1)");
        sql.run(&writer, &format!("{BEGIN}; UPDATE t SET v = 0"));
        let build = start_blocked(&mut sql, &migration, "CREATE INDEX CONCURRENTLY i ON t (v)");
        let lock = sql.start(&writer, "SELECT pg_advisory_xact_lock(1)", Recorder::default());
        assert_eq!(code(sql.wait(&build)), Some("40P01"));
        sql.run(&migration, "SELECT pg_advisory_unlock(1)");
        sql.wait(&lock).unwrap();
        sql.run(&writer, "COMMIT");
        assert_eq!(sql.run(&migration, "SELECT count(*) FROM pg_class WHERE relname = 'i'"), ["0"]);
    });
}

#[test]
fn locking_a_view_locks_its_tables_with_the_privileges_of_its_owner() {
    with_stack(|| {
        let (mut sql, [root, other, _]) = with_tables();
        sql.run(&root, "CREATE USER ann");
        sql.run(&root, "CREATE VIEW w AS TABLE t; CREATE VIEW nested AS TABLE w; GRANT UPDATE ON nested TO ann");
        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        assert_eq!(sql.error(&ann, "BEGIN; LOCK w"), "42501");
        sql.run(&ann, "ROLLBACK");
        sql.run(&ann, "BEGIN; LOCK nested");
        let select = start_blocked(&mut sql, &other, "TABLE t");
        sql.run(&ann, "COMMIT");
        sql.wait(&select).unwrap();
    });
}

#[test]
fn a_deadlock_through_a_change_that_an_index_build_waits_for_fails_the_build() {
    with_stack(|| {
        let (mut sql, [migration, writer, other]) = with_tables();
        sql.run(&migration, "SELECT pg_advisory_lock(1)");
        sql.run(&writer, &format!("{BEGIN}; UPDATE t SET v = 0"));
        let build = start_blocked(&mut sql, &migration, "CREATE INDEX CONCURRENTLY i ON t (v)");
        sql.run(&other, &format!("{BEGIN}; COMMENT ON TABLE t IS 'text'"));
        sql.run(&writer, "COMMIT");
        let lock = sql.start(&other, "SELECT pg_advisory_xact_lock(1)", Recorder::default());
        assert_eq!(code(sql.wait(&build)), Some("40P01"));
        sql.run(&migration, "SELECT pg_advisory_unlock(1)");
        sql.wait(&lock).unwrap();
        sql.run(&other, "COMMIT");
    });
}

#[test]
fn the_share_mode_conflicts_as_in_postgres() {
    with_stack(|| {
        let (mut sql, [a, b, _]) = with_tables();
        for (mode, conflicts) in [
            ("ACCESS SHARE", false),
            ("ROW SHARE", false),
            ("ROW EXCLUSIVE", true),
            ("SHARE UPDATE EXCLUSIVE", true),
            ("SHARE", false),
            ("SHARE ROW EXCLUSIVE", true),
            ("EXCLUSIVE", true),
            ("ACCESS EXCLUSIVE", true),
        ] {
            for (held, wanted) in [("SHARE", mode), (mode, "SHARE")] {
                sql.run(&a, &format!("BEGIN; LOCK t IN {held} MODE"));
                let result = sql.try_run(&b, &format!("BEGIN; LOCK t IN {wanted} MODE NOWAIT"));
                assert_eq!(code(result), conflicts.then_some("55P03"), "{wanted} beside {held}");
                sql.run(&a, "ROLLBACK");
                sql.run(&b, "ROLLBACK");
            }
        }
    });
}

#[test]
fn a_sharer_goes_ahead_of_its_waiters_and_a_new_one_queues_behind_them() {
    with_stack(|| {
        let (mut sql, [first, writer, second]) = with_tables();
        sql.run(&first, &format!("{BEGIN}; LOCK t IN SHARE MODE"));
        let insert = start_blocked(&mut sql, &writer, &format!("{BEGIN}; INSERT INTO t VALUES (3, 3)"));
        let share = start_blocked(&mut sql, &second, &format!("{BEGIN}; LOCK t IN SHARE MODE"));
        sql.run(&first, "INSERT INTO t VALUES (4, 4); LOCK t IN SHARE UPDATE EXCLUSIVE MODE");
        assert!(!insert.is_complete());
        sql.run(&first, "COMMIT");
        sql.wait(&insert).unwrap();
        sql.cluster.run_for(BLOCKED);
        assert!(!share.is_complete());
        sql.run(&writer, "COMMIT");
        sql.wait(&share).unwrap();
        assert_eq!(sql.run(&second, "SELECT count(*) FROM t"), ["4"]);
    });
}

#[test]
fn several_transactions_build_indexes_on_one_table_at_once() {
    with_stack(|| {
        let (mut sql, [a, b, single]) = with_tables();
        sql.run(&a, &format!("{BEGIN}; CREATE INDEX a1 ON t (v)"));
        sql.run(&b, "BEGIN; CREATE UNIQUE INDEX b ON t (v, k)");
        sql.run(&single, "CREATE INDEX single ON t (k, v)");
        let insert = start_blocked(&mut sql, &single, "INSERT INTO t VALUES (3, 3)");
        sql.run(&a, "CREATE INDEX a2 ON t (v DESC); COMMIT");
        sql.cluster.run_for(BLOCKED);
        assert!(!insert.is_complete());
        sql.run(&b, "COMMIT");
        sql.wait(&insert).unwrap();
        let mut checked = sql.run(&single, "CHECK TABLE t");
        checked.sort();
        assert_eq!(checked, ["a1 3 0 0", "a2 3 0 0", "b 3 0 0", "single 3 0 0", "t_pkey 3 0 0"]);

        sql.run(&a, &format!("{BEGIN}; CREATE INDEX same ON u (v)"));
        sql.run(&b, &format!("{BEGIN}; TABLE t"));
        let second = start_blocked(&mut sql, &b, "CREATE INDEX same ON u (k, v)");
        sql.run(&a, "COMMIT");
        assert_eq!(code(sql.wait(&second)), Some("42P07"));
    });
}

#[test]
fn the_victim_of_a_deadlock_with_a_table_lock_continues_from_its_savepoint() {
    with_stack(|| {
        let (mut sql, [a, b, _]) = with_tables();
        sql.run(&a, "CREATE TABLE kept (v int)");
        let advisory = "SELECT pg_advisory_xact_lock(1)";
        let cases = [
            ("LOCK t", "LOCK u", "LOCK u", "LOCK t"),
            ("TABLE t", "TABLE t", "LOCK t", "LOCK t"),
            ("LOCK t IN SHARE MODE", "LOCK t IN SHARE MODE", "DELETE FROM t WHERE k = 1", "DELETE FROM t WHERE k = 2"),
            ("TABLE t", "UPDATE u SET v = 0", "UPDATE u SET v = 1", "LOCK t"),
            ("TABLE t", advisory, advisory, "LOCK t"),
        ];
        for (first_of_a, first_of_b, second_of_a, second_of_b) in cases {
            sql.run(&a, &format!("{BEGIN}; INSERT INTO kept VALUES (1); SAVEPOINT s; {first_of_a}"));
            sql.run(&b, &format!("{BEGIN}; INSERT INTO kept VALUES (2); SAVEPOINT s; {first_of_b}"));
            let of_a = start_blocked(&mut sql, &a, second_of_a);
            let of_b = sql.start(&b, second_of_b, Recorder::default());
            let mut codes = [code(sql.wait(&of_a)), code(sql.wait(&of_b))];
            codes.sort();
            assert_eq!(codes, [None, Some("40P01")], "{second_of_a} and {second_of_b}");
            sql.run(&a, "ROLLBACK TO s; COMMIT");
            sql.run(&b, "ROLLBACK TO s; COMMIT");
        }
        assert_eq!(sql.run(&a, "SELECT count(*) FROM kept"), [(2 * cases.len()).to_string()]);
    });
}

#[test]
fn a_shared_lock_outlasts_a_deadlock_over_its_upgrade() {
    with_stack(|| {
        let (mut sql, [a, b, _]) = with_tables();
        sql.run(&a, &format!("{BEGIN}; TABLE t; SAVEPOINT s"));
        sql.run(&b, &format!("{BEGIN}; TABLE t; SAVEPOINT s"));
        let of_a = start_blocked(&mut sql, &a, "ALTER TABLE t ADD c int");
        let of_b = sql.start(&b, "ALTER TABLE t ADD c int", Recorder::default());
        sql.cluster.run_for(2 * BLOCKED);
        assert_ne!(of_a.is_complete(), of_b.is_complete(), "the victim has lost its lock, or there is none");
        let ((victim, failed), (survivor, waiting)) =
            if of_a.is_complete() { ((a, of_a), (b, of_b)) } else { ((b, of_b), (a, of_a)) };
        assert_eq!(code(sql.wait(&failed)), Some("40P01"));
        sql.run(&victim, "ROLLBACK TO s; INSERT INTO t VALUES (3, 3); COMMIT");
        sql.wait(&waiting).unwrap();
        assert_eq!(sql.run(&survivor, "COMMIT; SELECT count(*), count(c) FROM t"), ["3 0"]);
    });
}

#[test]
fn dropping_a_database_waits_for_its_open_transactions() {
    with_stack(|| {
        let (mut sql, [root, _, _]) = with_tables();
        sql.run(&root, "CREATE DATABASE d");
        let user = sql.connect_as(2, "root", "d").unwrap();
        let creations: Vec<_> = (0..10).map(|number| format!("CREATE TABLE t{number} (k int)")).collect();
        sql.run(&user, &creations.join("; "));
        sql.run(&user, &format!("{BEGIN}; INSERT INTO t5 VALUES (1)"));
        let removal = start_blocked(&mut sql, &root, "DROP DATABASE d");
        sql.run(&user, "COMMIT");
        sql.wait(&removal).unwrap();
    });
}

#[test]
fn a_node_that_reads_only_the_changed_descriptors_has_the_same_catalog_as_after_a_scan() {
    with_stack(|| {
        let (mut sql, [migration, _, other]) = with_tables();
        let catalog = "SELECT relname, oid, obj_description(oid, 'pg_class') FROM pg_class
                       WHERE relnamespace = 2200 ORDER BY oid";
        let many: Vec<_> = (0..70).map(|number| format!("CREATE VIEW w{number} AS SELECT 1")).collect();
        for changes in [
            vec!["ALTER TABLE t RENAME TO x; ALTER TABLE u RENAME TO t; ALTER TABLE x RENAME TO u".to_owned()],
            vec!["DROP TABLE t".to_owned(), "CREATE TABLE t ()".to_owned(), "CREATE SEQUENCE s".to_owned()],
            vec![many.join("; "), "DROP VIEW w0".to_owned()],
            (1..4).map(|number| format!("COMMENT ON VIEW w{number} IS 'text'")).collect(),
        ] {
            sql.run(&other, catalog);
            for change in &changes {
                sql.run(&migration, change);
            }
            // A version of the past that the node has not cached is read with a scan of all descriptors.
            let (seen, at) = (sql.run(&other, catalog), sql.cluster.router(3).unwrap().clock().now().unwrap());
            sql.run(&other, &format!("COMMENT ON SCHEMA public IS '{at}'"));
            sql.run(&other, catalog);
            sql.run(&other, &format!("BEGIN AS OF SYSTEM TIME '{at}'"));
            assert_eq!(seen, sql.run(&other, catalog), "{changes:?}");
            sql.run(&other, "COMMIT");
        }
    });
}

/// A refresh of the table takes eight requests to a distant range, and the node keeps reading the catalog's state.
#[test]
fn a_change_that_has_scanned_a_large_table_commits_without_reading_it_again() {
    const POOLED_SCANS: &str = "scans in the read pool";
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, Duration::from_millis(100));
        let session = sql.connect(1);
        sql.run(&session, "CREATE TABLE big AS SELECT g FROM generate_series(1, 30000) g");
        let start = data_span(&[sql.run(&session, "SELECT 'big'::regclass::oid")[0].parse().unwrap()]).start;
        assert!(sql.cluster.split(&start));
        for (key, node) in [(data_span(&[0]).start, 1), (start, 2)] {
            sql.cluster.run_for(BLOCKED);
            assert!(sql.cluster.leader(&key) == Some(node) || sql.cluster.transfer(&key, node));
        }
        for level in ["READ COMMITTED", "SERIALIZABLE"] {
            sql.cluster.run_for(BLOCKED);
            sql.run(&session, &format!("BEGIN ISOLATION LEVEL {level}; ALTER TABLE big ADD CHECK (g > 0)"));
            let before = sql.cluster.count(POOLED_SCANS);
            sql.run(&session, "COMMIT");
            let scans = sql.cluster.count(POOLED_SCANS) - before;
            assert!(scans < 8, "{scans} long reads in the commit at {level}");
        }
    });
}

#[test]
fn the_clean_up_of_a_rolled_back_rewrite_does_not_fail_the_transaction_that_has_read_it() {
    with_stack(|| {
        let (mut sql, [session, _, _]) = with_tables();
        sql.run(&session, "BEGIN; SAVEPOINT s; ALTER TABLE t ALTER v TYPE text; TABLE t; ROLLBACK TO s");
        sql.cluster.run_for(WINDOW_CLOSED);
        sql.run(&session, "ALTER TABLE u ADD c int");
        sql.run(&session, "COMMIT");
    });
}
