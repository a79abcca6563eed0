//! Statements that wait for a transaction which gives their row another region or primary key.

use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sql_lite::data_span;
use flotilla_types::{Key, KeySpan};

use super::races::start_waiting;
use super::{ASIA, BY_ROW, EU, LEVELS, REGION, US, check_table, with_regions};
use crate::sql::harness::{Connection, QueryResult, SqlCluster, TIMEOUT, with_stack};

/// Returns a cluster with the table `p`, and a READ COMMITTED session in each region.
fn with_table(options: &str) -> (SqlCluster, [Connection; 3]) {
    let mut sql = with_regions(1);
    let sessions = [US, EU, ASIA].map(|node| sql.connect_read_committed(node));
    let table = format!("CREATE TABLE p (k int PRIMARY KEY, u int UNIQUE, n int DEFAULT 0, {REGION}) {options}");
    sql.run(&sessions[0], &table);
    (sql, sessions)
}

/// Runs `waiter` in the second session, while the first one has run `change` and then commits.
#[track_caller]
fn race(sql: &mut SqlCluster, [a, b, _]: &[Connection; 3], change: &str, waiter: &str) -> QueryResult {
    sql.run(a, &format!("BEGIN; {change}"));
    let waiting = start_waiting(sql, b, waiter);
    // The query puts the writes above the waiter's uncertainty limit, so that they do not move its snapshot.
    sql.run(a, "SELECT 1; COMMIT");
    sql.wait(&waiting)
}

#[test]
fn removing_a_parent_that_has_moved_leaves_no_orphan() {
    with_stack(|| {
        let (mut sql, sessions) = with_table(BY_ROW);
        let [a, b, _] = &sessions;
        sql.run(
            a,
            "CREATE TABLE g (k int PRIMARY KEY); ALTER TABLE p ADD FOREIGN KEY (n) REFERENCES g ON DELETE CASCADE",
        );
        for (column, is_rejected) in [
            ("REFERENCES p", true),
            ("UNIQUE REFERENCES p (u)", true),
            ("UNIQUE REFERENCES p INITIALLY DEFERRED", true),
            ("DEFAULT 1 REFERENCES p ON DELETE SET DEFAULT ON UPDATE SET DEFAULT", true),
            ("REFERENCES p (u) ON DELETE RESTRICT ON UPDATE RESTRICT", true),
            ("UNIQUE REFERENCES p ON DELETE CASCADE ON UPDATE CASCADE", false),
            ("REFERENCES p (u) ON DELETE SET NULL ON UPDATE SET NULL", false),
        ] {
            sql.run(a, &format!("DROP TABLE IF EXISTS c; CREATE TABLE c (p int {column})"));
            for removal in [
                "DELETE FROM p WHERE k = 1",
                "UPDATE p SET k = 2, u = 2",
                "INSERT INTO p VALUES (1) ON CONFLICT (k) DO UPDATE SET k = 2, u = 2",
                "DELETE FROM g",
            ] {
                for level in LEVELS {
                    sql.run(a, "DELETE FROM c; DELETE FROM g");
                    sql.run(a, "INSERT INTO g VALUES (0); INSERT INTO p VALUES (1, 1); INSERT INTO c VALUES (1)");
                    let waiter = format!("BEGIN ISOLATION LEVEL {level}; {removal}; COMMIT");
                    let result = race(&mut sql, &sessions, "UPDATE p SET region = 'asia'", &waiter);
                    let error = result.err().map(|error| error.state.code());
                    assert_eq!(error, is_rejected.then_some("23503"), "{column}: {waiter}");
                    let orphans = sql.run(b, "ROLLBACK; SELECT p FROM c WHERE p > 0 EXCEPT SELECT k FROM p");
                    assert!(orphans.is_empty(), "{column}: {waiter}");
                }
            }
            check_table(&mut sql, a, "p");
        }
    });
}

#[test]
fn another_row_can_take_over_the_key_of_a_parent_that_has_moved() {
    with_stack(|| {
        let (mut sql, sessions) = with_table(BY_ROW);
        sql.run(&sessions[0], "CREATE TABLE c (p int REFERENCES p)");
        sql.run(&sessions[0], "INSERT INTO p VALUES (1, 1), (2, 2); INSERT INTO c VALUES (2)");
        race(&mut sql, &sessions, "UPDATE p SET region = 'asia' WHERE k = 2", "UPDATE p SET k = k + 1").unwrap();
        assert_eq!(sql.run(&sessions[0], "SELECT k, region FROM p ORDER BY k"), ["2 us", "3 asia"]);
    });
}

#[test]
fn a_new_child_locks_its_parent_under_the_new_primary_key() {
    with_stack(|| {
        for options in ["", BY_ROW] {
            let (mut sql, sessions) = with_table(options);
            let [a, b, _] = &sessions;
            sql.run(a, "CREATE TABLE c (p int REFERENCES p (u)); INSERT INTO p VALUES (1, 1), (2, 2)");
            // The old key of the first parent is free afterwards, and that of the second has another row.
            for u in [1, 2] {
                let insert = format!("BEGIN; INSERT INTO c VALUES ({u})");
                race(&mut sql, &sessions, "UPDATE p SET k = k + 1", &insert).unwrap();
                assert_eq!(sql.error(a, &format!("SELECT FROM p WHERE u = {u} FOR UPDATE NOWAIT")), "55P03");
                sql.run(b, "COMMIT");
            }
        }
    });
}

#[test]
fn a_row_that_has_moved_to_the_key_of_a_deleted_one_is_returned_once() {
    with_stack(|| {
        for options in ["", BY_ROW] {
            let (mut sql, sessions) = with_table(options);
            for (statement, expected) in [
                ("SELECT u FROM p FOR UPDATE", &["2"][..]),
                ("SELECT u FROM p, generate_series(1, 2) FOR UPDATE OF p", &["2", "2"]),
                ("UPDATE p SET n = n + 1 RETURNING u", &["2"]),
                ("DELETE FROM p RETURNING u", &["2"]),
            ] {
                sql.run(&sessions[0], "DELETE FROM p; INSERT INTO p VALUES (1, 1), (2, 2)");
                let result = race(&mut sql, &sessions, "DELETE FROM p WHERE k = 1; UPDATE p SET k = 1", statement);
                assert_eq!(result.unwrap().rows().concat(), expected, "{statement}");
            }
        }
    });
}

#[test]
fn a_statement_follows_a_row_whose_new_key_is_still_an_intent() {
    with_stack(|| {
        let (mut sql, sessions) = with_table(BY_ROW);
        let a = &sessions[0];
        let ids = sql.run(a, "SELECT oid, relfilenode FROM pg_class WHERE relname = 'p'");
        let ids: Vec<u32> = ids[0].split(' ').map(|id| id.parse().unwrap()).collect();
        let asia = Key::new([data_span(&ids).start.as_bytes(), b"\x02asia\0"].concat());
        sql.run(a, "ALTER TABLE p SPLIT AT VALUES ('eu', 0)");
        sql.run(a, "INSERT INTO p VALUES (1, 1, 0, 'asia')");
        let span = KeySpan::prefix(asia);
        let request = ScanRequest { span, reverse: false, rows_max: 1, bytes_max: 1 << 20, at: None };
        let scan =
            sql.cluster.call(US, TIMEOUT, |router, deadline| async move { router.scan(request, deadline).await });
        let new_key = scan.unwrap().result.unwrap().rows.remove(0).key;
        sql.cluster.delay_resolution(&new_key, Duration::from_millis(100));
        for statement in ["UPDATE p SET n = n + 1 RETURNING region", "SELECT region FROM p FOR UPDATE"] {
            sql.run(a, "UPDATE p SET region = 'us'");
            let result = race(&mut sql, &sessions, "UPDATE p SET region = 'asia'", statement);
            assert_eq!(result.unwrap().rows().concat(), ["asia"], "{statement}");
        }
    });
}
