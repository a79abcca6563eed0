//! Statements whose snapshots have rows that violate the current constraints.

use std::time::Duration;

use super::harness::{Connection, SqlCluster, with_stack};
use super::privileges::now;

const LEVELS: [&str; 2] = ["REPEATABLE READ", "SERIALIZABLE"];

/// Begins a transaction whose snapshot no later write moves by being uncertain.
fn begin(sql: &mut SqlCluster, session: &Connection, level: &str) {
    sql.run(session, &format!("BEGIN ISOLATION LEVEL {level}; SELECT 1"));
    sql.cluster.run_for(Duration::from_secs(1));
}

#[test]
fn a_new_constraint_changes_no_result_of_an_older_snapshot() {
    const QUERIES: [&str; 9] = [
        "SELECT k FROM p WHERE k NOT IN (SELECT v FROM t)",
        "SELECT k FROM t WHERE v NOT IN (SELECT k FROM p) ORDER BY k",
        "SELECT v FROM t ORDER BY v NULLS FIRST LIMIT 1",
        "SELECT v FROM t ORDER BY v DESC NULLS LAST LIMIT 1",
        "SELECT count(v), count(DISTINCT v), min(v), max(v) FROM t",
        "SELECT k FROM t WHERE v IS NULL OR v < 0 ORDER BY k",
        "SELECT k FROM t WHERE v = 1 ORDER BY k DESC",
        "SELECT count(*) FROM t JOIN p ON p.k = v",
        "SELECT count(*) FROM p LEFT JOIN t ON p.k = v",
    ];
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [owner, readers @ ..] = [1; 4].map(|node| sql.connect(node));
        sql.run(&owner, "CREATE TABLE p (k int PRIMARY KEY); INSERT INTO p VALUES (1), (2)");
        for change in [
            "ALTER TABLE t ALTER v SET NOT NULL",
            "ALTER TABLE t ADD UNIQUE (v)",
            "ALTER TABLE t ADD PRIMARY KEY (v)",
            "ALTER TABLE t ADD CHECK (v IS NOT NULL AND v > 0)",
            "ALTER TABLE t ADD FOREIGN KEY (v) REFERENCES p",
            "ALTER DOMAIN d SET NOT NULL; ALTER DOMAIN d ADD CHECK (VALUE > 0)",
        ] {
            sql.run(&owner, "CREATE DOMAIN d AS int; CREATE TABLE t (k int, v d); CREATE INDEX ON t (v)");
            sql.run(&owner, "INSERT INTO t VALUES (1, 1), (2, 1), (3, NULL), (4, -1)");
            let expected = QUERIES.map(|query| sql.run(&owner, query));
            let time = now(&mut sql, &owner);
            readers.iter().zip(LEVELS).for_each(|(reader, level)| begin(&mut sql, reader, level));
            sql.run(&owner, "DELETE FROM t WHERE k > 1");
            sql.run(&owner, change);
            sql.run(&readers[2], &format!("BEGIN AS OF SYSTEM TIME '{time}'"));
            for (query, expected) in QUERIES.iter().zip(expected) {
                // This puts a plan for the new descriptor into the node's cache.
                sql.run(&owner, query);
                for reader in &readers {
                    assert_eq!(sql.run(reader, query), expected, "{change}: {query}");
                }
            }
            for reader in &readers {
                match sql.try_run(reader, "CHECK TABLE t") {
                    Ok(found) => assert!(found.rows().iter().all(|row| row[2] == "0"), "{change}: {:?}", found.rows()),
                    Err(error) => assert_eq!(error.state.code(), "40001", "{change}: {error}"),
                }
                sql.run(reader, "COMMIT");
            }
            sql.run(&owner, "DROP TABLE t; DROP DOMAIN d");
        }
    });
}

#[test]
fn a_writer_enforces_a_new_not_null_without_relying_on_it() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [owner, old] = [1, 2].map(|node| sql.connect(node));
        sql.run(&owner, "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 5), (2, NULL)");
        sql.run(&owner, "CREATE TABLE emptied (k int); INSERT INTO emptied VALUES (1)");
        begin(&mut sql, &old, "REPEATABLE READ");
        sql.run(&owner, "DELETE FROM t WHERE k = 2; ALTER TABLE t ALTER v SET NOT NULL");
        sql.run(&owner, "DELETE FROM emptied; ALTER TABLE emptied ADD v int NOT NULL");
        for statement in [
            "SELECT k FROM t WHERE k NOT IN (SELECT v FROM emptied)",
            "DELETE FROM t WHERE k NOT IN (SELECT v FROM t) RETURNING k",
            "CREATE TEMP TABLE copy AS SELECT k FROM t WHERE k NOT IN (SELECT v FROM t); TABLE copy",
        ] {
            assert_eq!(sql.run(&old, statement), [""; 0], "{statement}");
        }
        assert_eq!(sql.error(&old, "UPDATE t SET v = NULL WHERE k = 1"), "23502");
    });
}

#[test]
fn own_changes_do_not_add_a_constraint_that_the_snapshot_violates() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [owner, old] = [1, 2].map(|node| sql.connect(node));
        sql.run(&owner, "CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE, v int)");
        for statement in ["ALTER TABLE t ALTER v SET NOT NULL", "INSERT INTO t VALUES (2, 1)"] {
            sql.run(&owner, "INSERT INTO t VALUES (1, 1, NULL)");
            begin(&mut sql, &old, "REPEATABLE READ");
            sql.run(&old, "TABLE t");
            sql.run(&owner, "DELETE FROM t");
            assert_eq!(sql.error(&old, statement), "40001", "{statement}");
            sql.run(&old, "ROLLBACK");
        }
    });
}

#[test]
fn a_foreign_key_finds_a_parent_through_an_index_that_is_newer_than_the_snapshot() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [owner, old] = [1, 2].map(|node| sql.connect(node));
        for level in LEVELS {
            sql.run(&owner, "CREATE TABLE p (u int); CREATE TABLE c (u int); INSERT INTO p VALUES (1)");
            begin(&mut sql, &old, level);
            sql.run(&owner, "ALTER TABLE p ADD UNIQUE (u); ALTER TABLE c ADD FOREIGN KEY (u) REFERENCES p (u)");
            sql.run(&old, "INSERT INTO c VALUES (1); COMMIT");
            assert_eq!(sql.run(&owner, "TABLE c; DROP TABLE c, p"), ["1"]);
        }
    });
}

#[test]
fn a_snapshot_keeps_the_rows_of_a_region_that_has_been_dropped() {
    with_stack(|| {
        let mut sql = SqlCluster::over_regions(1, 9, Duration::from_micros(200), &[]);
        let [owner, old] = [1, 2].map(|node| sql.connect(node));
        sql.run(&owner, "ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = 'datacenter'");
        sql.run(&owner, "CREATE TABLE t (k int PRIMARY KEY, region text NOT NULL) WITH (region_column = 'region')");
        sql.run(&owner, "INSERT INTO t VALUES (1, 'asia'), (2, 'us')");
        begin(&mut sql, &old, "REPEATABLE READ");
        sql.run(&owner, "UPDATE t SET region = 'eu' WHERE k = 1");
        sql.run(&owner, "ALTER DATABASE flotilla WITH regions = 'us,eu' survive = 'datacenter'");
        assert_eq!(sql.run(&old, "SELECT * FROM t ORDER BY k"), ["1 asia", "2 us"]);
        assert_eq!(sql.run(&old, "SELECT region FROM t WHERE k = 1; SAVEPOINT s"), ["asia"]);
        assert_eq!(sql.error(&old, "INSERT INTO t VALUES (3, 'asia')"), "23514");
        assert_eq!(sql.error(&old, "ROLLBACK TO s; DELETE FROM t"), "40001");
    });
}

#[test]
fn a_domain_cannot_gain_a_constraint_while_a_table_begins_to_compute_it() {
    let constraints = ["ALTER DOMAIN d ADD CHECK (VALUE > 0)", "ALTER DOMAIN d ADD CHECK (VALUE > 0) NOT VALID"];
    let uses = ["CREATE INDEX ON t ((v::d))", "ALTER TABLE t ADD g int GENERATED ALWAYS AS (v::derived) STORED"];
    with_stack(move || {
        let mut sql = SqlCluster::new(1);
        let [first, second] = [1, 2].map(|node| sql.connect(node));
        let pairs = constraints.into_iter().flat_map(|constraint| uses.map(|used| (constraint, used)));
        for (open, other) in pairs.flat_map(|(a, b)| [(a, b), (b, a)]) {
            sql.run(&first, "CREATE DOMAIN d AS int; CREATE DOMAIN derived AS d; CREATE TABLE t (v int)");
            sql.run(&first, "INSERT INTO t VALUES (-1)");
            sql.run(&first, &format!("BEGIN; {open}"));
            let change = sql.start_and_pause(&second, other);
            let commits = [sql.try_run(&first, "COMMIT").is_ok(), sql.wait(&change).is_ok()];
            assert_ne!(commits[0], commits[1], "{open}, then {other}");
            sql.run(&first, "UPDATE t SET v = v; DELETE FROM t");
            sql.run(&first, "DROP TABLE t; DROP DOMAIN derived, d");
        }
    });
}
