//! Enums and domains with several sessions, nodes and users. `sql-lite/cases` has the results of single statements.

use std::time::Duration;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];
/// Time after which a statement that has not ended is known to wait for a lock. It includes the wait for a window.
const BLOCKED: Duration = Duration::from_secs(3);

/// Returns a cluster with an enum, a domain and a table of both, and a session on each node.
fn with_types() -> (SqlCluster, [Connection; 3]) {
    let mut sql = SqlCluster::new(1);
    let sessions = [1, 2, 3].map(|node| sql.connect(node));
    sql.run(
        &sessions[0],
        "CREATE TYPE mood AS ENUM ('sad', 'happy'); CREATE DOMAIN amount AS int; CREATE DOMAIN stock AS amount;
         CREATE TABLE t (k int PRIMARY KEY, m mood, s stock); INSERT INTO t VALUES (1, 'sad', 1), (2, 'sad', 2)",
    );
    (sql, sessions)
}

#[test]
fn a_new_label_neither_waits_for_open_transactions_nor_aborts_them() {
    with_stack(|| {
        let (mut sql, [migration, user, _]) = with_types();
        for (round, level) in LEVELS.into_iter().enumerate() {
            sql.run(&user, &format!("BEGIN ISOLATION LEVEL {level}; UPDATE t SET m = 'happy' WHERE k = 1"));
            sql.run(&migration, &format!("ALTER TYPE mood ADD VALUE 'new{round}' BEFORE 'happy'"));
            sql.run(&user, &format!("UPDATE t SET m = 'new{round}' WHERE k = 1; COMMIT"));
            assert_eq!(sql.run(&migration, "SELECT m, m < 'happy' FROM t WHERE k = 1"), [format!("new{round} t")]);
        }
    });
}

#[test]
fn a_statement_that_is_older_than_a_label_returns_it() {
    with_stack(|| {
        let (mut sql, [migration, writer, _]) = with_types();
        let reader = sql.connect_read_committed(3);
        // The second row is locked, and so read in its newest version, only after the first.
        sql.run(&writer, "BEGIN; SELECT FROM t WHERE k = 1 FOR UPDATE");
        let locking = sql.start_and_pause(&reader, "SELECT m, m > 'sad' FROM t ORDER BY k FOR UPDATE");
        sql.run(&migration, "ALTER TYPE mood ADD VALUE 'ok' BEFORE 'happy'");
        sql.run(&migration, "UPDATE t SET m = 'ok' WHERE k = 2");
        assert!(!locking.is_complete());
        sql.run(&writer, "COMMIT");
        assert_eq!(sql.wait(&locking).unwrap().rows(), [["sad", "f"], ["ok", "t"]]);
    });
}

#[test]
fn a_snapshot_from_before_the_replacement_of_an_enum_keeps_its_labels() {
    with_stack(|| {
        let (mut sql, [migration, reader, _]) = with_types();
        sql.run(&migration, "CREATE TABLE other AS SELECT 1 AS v");
        sql.run(&reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE other");
        // The deletion of the former rows must not be uncertain for the snapshot.
        sql.cluster.run_for(Duration::from_secs(1));
        sql.run(
            &migration,
            "UPDATE other SET v = 2; ALTER TYPE mood RENAME TO old; CREATE TYPE mood AS ENUM ('happy', 'ok', 'sad');
             ALTER TABLE t ALTER m TYPE mood USING m::text::mood; DROP TYPE old",
        );
        assert_eq!(sql.run(&reader, "SELECT k, m FROM t WHERE m = 'sad' ORDER BY k"), ["1 sad", "2 sad"]);
    });
}

#[test]
fn concurrent_labels_at_one_place_get_different_keys() {
    with_stack(|| {
        let (mut sql, sessions) = with_types();
        let add = |session: &Connection| format!("ALTER TYPE mood ADD VALUE 'n{}' AFTER 'sad'", session.node);
        for pending in sessions.each_ref().map(|session| sql.start(session, &add(session), Recorder::default())) {
            sql.wait(&pending).unwrap();
        }
        assert_eq!(sql.run(&sessions[0], "SELECT count(DISTINCT m) FROM unnest(enum_range(NULL::mood)) m"), ["5"]);
    });
}

#[test]
fn cached_plans_follow_the_changes_of_types() {
    with_stack(|| {
        let (mut sql, [migration, user, _]) = with_types();
        let (count, insert) = ("SELECT count(*) FROM t WHERE m = 'sad'", "INSERT INTO t (k) VALUES (3) RETURNING s");
        for _ in 0..3 {
            assert_eq!(sql.run(&user, count), ["2"]);
            assert_eq!(sql.run(&user, insert), ["NULL"]);
            sql.run(&user, "DELETE FROM t WHERE k = 3");
        }
        sql.run(&migration, "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'; ALTER DOMAIN stock SET DEFAULT 7");
        sql.run(&migration, "ALTER TYPE mood RENAME VALUE 'happy' TO 'sad'");
        assert_eq!(sql.run(&user, count), ["0"]);
        assert_eq!(sql.run(&user, insert), ["7"]);
        sql.run(&migration, "ALTER DOMAIN amount ADD CHECK (VALUE < 7) NOT VALID; DELETE FROM t WHERE k = 3");
        assert_eq!(sql.error(&user, insert), "23514");
    });
}

#[test]
fn a_new_constraint_of_a_domain_covers_concurrent_rows_and_columns() {
    with_stack(|| {
        let (mut sql, [migration, writer, _]) = with_types();
        let add = "ALTER DOMAIN amount ADD CONSTRAINT positive CHECK (VALUE > 0)";
        let rivals = [
            ("INSERT INTO t VALUES (3, 'sad', 0)", "DELETE FROM t WHERE k = 3"),
            ("CREATE TABLE u (s stock); INSERT INTO u VALUES (0)", "DROP TABLE u"),
            ("CREATE DOMAIN d AS stock; CREATE TABLE u (d d[]); INSERT INTO u VALUES ('{0}')", "DROP DOMAIN d CASCADE"),
        ];
        for (level, (write, undo)) in LEVELS.into_iter().zip(rivals) {
            sql.run(&writer, &format!("BEGIN ISOLATION LEVEL {level}; {write}"));
            let adding = sql.start(&migration, add, Recorder::default());
            sql.cluster.run_for(BLOCKED);
            assert!(!adding.is_complete(), "the constraint did not wait for: {write}");
            sql.run(&writer, "COMMIT");
            assert_eq!(sql.wait(&adding).expect_err(write).state.code(), "23514", "{write}");
            sql.run(&writer, undo);
        }
        for level in LEVELS {
            sql.run(&writer, &format!("BEGIN ISOLATION LEVEL {level}; SELECT 1"));
            sql.run(&migration, add);
            assert_eq!(sql.error(&writer, "INSERT INTO t VALUES (3, 'sad', 0)"), "23514", "{level}");
            sql.run(&writer, "ROLLBACK");
            sql.run(&migration, "ALTER DOMAIN amount DROP CONSTRAINT positive");
        }
    });
}

#[test]
fn of_two_conflicting_changes_the_later_one_fails() {
    with_stack(|| {
        let (mut sql, [first, second, _]) = with_types();
        sql.run(&first, "CREATE TYPE a AS ENUM ('x'); CREATE TYPE b AS ENUM ('x')");
        for (earlier, later, state) in [
            ("CREATE VIEW v AS SELECT 'x'::a::text", "DROP TYPE a", "2BP01"),
            ("DROP TYPE b", "CREATE TABLE u (b b)", "42704"),
            ("CREATE TYPE c AS ENUM ()", "CREATE TABLE c ()", "42710"),
            ("CREATE TABLE d ()", "CREATE DOMAIN d AS int", "42710"),
        ] {
            sql.run(&first, &format!("BEGIN; {earlier}"));
            let pending = sql.start(&second, later, Recorder::default());
            sql.cluster.run_for(BLOCKED);
            sql.run(&first, "COMMIT");
            assert_eq!(sql.wait(&pending).expect_err(later).state.code(), state, "{later}");
        }
    });
}

#[test]
fn only_owners_change_types_and_new_columns_need_usage() {
    with_stack(|| {
        let (mut sql, [root, ..]) = with_types();
        sql.run(&root, "CREATE USER ann");
        sql.run(&root, "GRANT CREATE ON SCHEMA public TO ann; REVOKE USAGE ON TYPE mood FROM PUBLIC");
        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        for statement in [
            "ALTER TYPE mood ADD VALUE 'x'",
            "ALTER TYPE mood RENAME TO x",
            "ALTER DOMAIN amount SET DEFAULT 1",
            "COMMENT ON TYPE mood IS 'x'",
            "DROP DOMAIN stock CASCADE",
            "CREATE TABLE u (m mood[])",
            "CREATE TABLE u AS SELECT 'sad'::mood",
            "CREATE DOMAIN d AS mood",
        ] {
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
        }
        sql.run(&root, "GRANT USAGE ON TYPE mood TO ann");
        sql.run(&ann, "CREATE DOMAIN d AS mood; CREATE TABLE u (d d, s stock)");
        assert_eq!(sql.error(&root, "DROP ROLE ann"), "2BP01");
        sql.run(&root, "DROP OWNED BY ann");
        sql.run(&root, "DROP ROLE ann");
    });
}
