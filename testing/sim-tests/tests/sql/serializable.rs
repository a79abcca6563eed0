//! SERIALIZABLE transactions beside uncommitted writes, and beside writes to columns that they have not read.

use std::time::Duration;

use super::harness::{Connection, SqlCluster, with_stack};

const SECOND: Duration = Duration::from_secs(1);
const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];
/// These rows do not fit in the write buffer, so all writes of their transaction become intents.
const FLUSH: &str = "INSERT INTO large SELECT repeat('x', 500000) FROM generate_series(1, 3)";

/// Returns two sessions. The table `w` has the rows 1 and 2, which do not store the column `extra`.
fn warehouses(shares_range: bool) -> (SqlCluster, Connection, Connection) {
    let mut sql = SqlCluster::new(1);
    let (a, b) = (sql.connect(1), sql.connect(2));
    sql.run(&a, "CREATE TABLE w (id int PRIMARY KEY, name text UNIQUE, tax numeric, ytd int)");
    sql.run(&a, "CREATE TABLE orders (id int PRIMARY KEY, w int REFERENCES w); CREATE TABLE large (v text)");
    sql.run(&a, "INSERT INTO w VALUES (1, 'a', 1.0, 0), (2, 'b', 1.0, 0)");
    sql.run(&a, "ALTER TABLE w ADD extra int DEFAULT 7");
    if !shares_range {
        sql.run(&a, "ALTER TABLE w SPLIT AT VALUES (2)");
        sql.run(&a, "ALTER TABLE orders SPLIT AT VALUES (0)");
    }
    // The schema change window closes, so that no transaction has to check the catalog.
    sql.cluster.run_for(8 * SECOND);
    (sql, a, b)
}

#[test]
fn a_select_does_not_wait_for_uncommitted_rows_and_keeps_its_snapshot() {
    with_stack(|| {
        let (mut sql, writer, reader) = warehouses(false);
        let count = "SELECT count(*) FROM large";
        let weak_writers = [("READ COMMITTED", "SERIALIZABLE"), ("REPEATABLE READ", "READ COMMITTED")];
        for (write_level, read_level) in LEVELS.map(|level| ("SERIALIZABLE", level)).into_iter().chain(weak_writers) {
            sql.run(&writer, &format!("BEGIN ISOLATION LEVEL {write_level}; SELECT tax FROM w; {FLUSH}"));
            sql.cluster.run_for(SECOND);
            let began = sql.cluster.now();
            assert_eq!(sql.run(&reader, &format!("BEGIN ISOLATION LEVEL {read_level}; {count}")), ["0"]);
            assert!(sql.cluster.now() - began < SECOND / 10, "{read_level} waited for {write_level}");
            sql.cluster.run_for(SECOND);
            sql.run(&writer, "COMMIT");
            let expected = if read_level == "READ COMMITTED" { "3" } else { "0" };
            assert_eq!(sql.run(&reader, &format!("{count}; COMMIT")), [expected], "{write_level}, {read_level}");
            sql.run(&writer, "DELETE FROM large");
        }
    });
}

#[test]
fn a_block_keeps_its_snapshot_beside_a_commit_within_the_maximum_clock_offset() {
    with_stack(|| {
        let (mut sql, reader, writer) = warehouses(false);
        for (before, level) in LEVELS[1..].iter().enumerate() {
            let (query, expected) = ("SELECT ytd FROM w WHERE id = 1", [before.to_string()]);
            sql.run(&reader, &format!("BEGIN ISOLATION LEVEL {level}"));
            assert_eq!(sql.run(&reader, query), expected);
            sql.cluster.run_for(SECOND / 20);
            sql.run(&writer, "UPDATE w SET ytd = ytd + 1 WHERE id = 1");
            assert_eq!(sql.run(&reader, &format!("{query}; COMMIT")), expected, "{level}");
        }
    });
}

/// A read, a concurrent write, and whether that invalidates the read.
const CASES: [(&str, &str, bool); 16] = [
    ("SELECT extra FROM w", "UPDATE w SET ytd = ytd + 1", false),
    ("SELECT tax FROM w WHERE id = 1", "UPDATE w SET ytd = ytd + 1", false),
    ("SELECT tax FROM w WHERE id IN (1, 2, 9)", "UPDATE w SET ytd = ytd + 1", false),
    ("SELECT tax FROM w WHERE name = 'b'", "UPDATE w SET ytd = ytd + 1", false),
    ("SELECT sum(tax) FROM w", "UPDATE w SET ytd = ytd + 1 WHERE id = 2", false),
    ("SELECT count(*) FROM w WHERE tax > 0", "UPDATE w SET ytd = NULL", false),
    ("SELECT tax FROM w WHERE id = 1; SELECT ytd FROM w WHERE id = 2", "UPDATE w SET ytd = 0 WHERE id = 1", false),
    ("SELECT tax FROM w WHERE id = 1; SELECT ytd FROM w WHERE id = 1", "UPDATE w SET ytd = 1", true),
    ("SELECT * FROM w WHERE id = 1", "UPDATE w SET ytd = ytd + 1", true),
    ("SELECT tax FROM w WHERE id = 2", "UPDATE w SET tax = 1.00", true),
    ("SELECT sum(tax) FROM w", "UPDATE w SET ytd = 0, tax = tax + id - 1", true),
    ("SELECT extra FROM w", "UPDATE w SET extra = NULL WHERE id = 2", true),
    ("SELECT id FROM w WHERE ytd < 0", "UPDATE w SET ytd = -1 WHERE id = 2", true),
    ("SELECT count(*) FROM w WHERE id > 0", "INSERT INTO w (id) VALUES (3)", true),
    ("SELECT tax FROM w WHERE id = 4", "INSERT INTO w (id) VALUES (4)", true),
    ("SELECT tax FROM w WHERE id = 4", "DELETE FROM w WHERE id = 4", true),
];

#[test]
fn a_write_invalidates_only_the_reads_of_its_columns() {
    const LOCK: &str = "SELECT * FROM orders WHERE id = -1 FOR UPDATE";
    with_stack(|| {
        // A one-phase commit, a parallel commit, a commit after a flush, and a refresh in the middle.
        for (shares_range, more) in [(true, ""), (false, ""), (false, FLUSH), (true, LOCK)] {
            let (mut sql, a, b) = warehouses(shares_range);
            sql.run(&b, "INSERT INTO orders VALUES (-1)");
            // The flush writes much, so it runs only one case of each kind.
            let step = if more == FLUSH { 10 } else { 1 };
            for (id, (read, write, conflicts)) in CASES.into_iter().enumerate().step_by(step) {
                sql.run(&a, &format!("BEGIN; {read}"));
                sql.run(&b, write);
                // The scan pushes the insert below, and `LOCK` finds a version above its snapshot.
                sql.run(&b, "SELECT * FROM orders; UPDATE orders SET w = NULL WHERE id = -1");
                let result = sql.try_run(&a, &format!("{more}; INSERT INTO orders VALUES ({id}); COMMIT"));
                let code = result.err().map(|error| error.state.code());
                assert_eq!(code, conflicts.then_some("40001"), "{read}, {write}, {more}; one range: {shares_range}");
                sql.run(&a, "ROLLBACK");
            }
        }
    });
}

#[test]
fn an_update_of_a_parent_invalidates_no_foreign_key_check() {
    with_stack(|| {
        for shares_range in [true, false] {
            let (mut sql, a, b) = warehouses(shares_range);
            sql.run(&a, "BEGIN; INSERT INTO orders VALUES (1, 1)");
            sql.run(&b, "SET lock_timeout = '1s'; UPDATE w SET ytd = ytd + 1 WHERE id = 1");
            sql.run(&b, "SELECT * FROM orders");
            sql.run(&a, "COMMIT");
        }
    });
}

#[test]
fn an_insertion_that_does_nothing_depends_only_on_the_existence_of_the_row() {
    with_stack(|| {
        let (mut sql, a, b) = warehouses(false);
        sql.run(&a, "BEGIN; INSERT INTO w (id) VALUES (1) ON CONFLICT (id) DO NOTHING");
        sql.run(&b, "UPDATE w SET ytd = ytd + 1 WHERE id = 1; SELECT * FROM orders");
        sql.run(&a, "INSERT INTO orders VALUES (1); COMMIT");

        sql.run(&a, "BEGIN; INSERT INTO w (id) VALUES (1) ON CONFLICT (id) DO NOTHING");
        sql.run(&b, "DELETE FROM w WHERE id = 1; SELECT * FROM orders");
        assert_eq!(sql.error(&a, "INSERT INTO orders VALUES (2); COMMIT"), "40001");
    });
}

#[test]
fn write_skew_through_columns_is_prevented_with_and_without_intents() {
    with_stack(|| {
        for (shares_range, more) in [(true, ""), (false, ""), (false, FLUSH)] {
            let (mut sql, a, b) = warehouses(shares_range);
            // The second transaction writes either the column that the first has read, or another one.
            for (column, conflicts) in [("extra", false), ("tax", true)] {
                sql.run(&a, "BEGIN; SELECT tax FROM w WHERE id = 2");
                sql.run(&b, "BEGIN; SELECT ytd FROM w WHERE id = 1");
                sql.run(&a, &format!("UPDATE w SET ytd = ytd + 1 WHERE id = 1; {more}"));
                sql.run(&b, &format!("UPDATE w SET {column} = {column} + 1 WHERE id = 2; {more}"));
                sql.run(&b, "COMMIT");
                let code = sql.try_run(&a, "COMMIT").err().map(|error| error.state.code());
                assert_eq!(code, conflicts.then_some("40001"), "{column}, {more}; one range: {shares_range}");
            }
        }
    });
}
