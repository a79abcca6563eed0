//! Fixed and exported snapshots, on which dumps rely.

use std::time::Duration;

use super::harness::{Connection, SqlCluster, with_stack};

const TRANSFER: &str = "UPDATE a SET v = v - 1; UPDATE b SET v = v + 1";

/// Returns a cluster with the tables `a` and `b`, each with one row, and a session on each node.
fn cluster() -> (SqlCluster, [Connection; 3]) {
    let mut sql = SqlCluster::new(1);
    let sessions = [1, 2, 3].map(|node| sql.connect(node));
    sql.run(&sessions[0], "CREATE TABLE a (k int PRIMARY KEY, v int); CREATE TABLE b (k int PRIMARY KEY, v int)");
    sql.run(&sessions[0], "INSERT INTO a VALUES (1, 100); INSERT INTO b VALUES (1, 0)");
    // The schema change window closes.
    sql.cluster.run_for(Duration::from_secs(8));
    (sql, sessions)
}

#[test]
fn a_write_within_the_clock_offset_does_not_fail_a_fixed_snapshot() {
    with_stack(|| {
        let (mut sql, [reader, writer, _]) = cluster();
        for (done, modes) in [(0, "REPEATABLE READ, READ ONLY"), (1, "SERIALIZABLE, READ ONLY, DEFERRABLE")] {
            sql.run(&reader, &format!("BEGIN ISOLATION LEVEL {modes}"));
            assert_eq!(sql.run(&reader, "SELECT v FROM a WHERE k = 1"), [(100 - done).to_string()]);
            sql.run(&writer, TRANSFER);
            assert_eq!(sql.run(&reader, "SELECT v FROM b WHERE k = 1; COMMIT"), [done.to_string()], "{modes}");
        }
    });
}

#[test]
fn a_lock_keeps_a_fixed_snapshot_only_after_the_first_query() {
    with_stack(|| {
        let (mut sql, [reader, writer, _]) = cluster();
        for (first, expected) in [("LOCK a IN ACCESS SHARE MODE", "1"), ("SELECT count(*) FROM pg_class", "1")] {
            sql.run(&reader, &format!("BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY; {first}"));
            sql.run(&writer, TRANSFER);
            sql.run(&writer, "COMMENT ON TABLE b IS 'changed'; CREATE INDEX ON b (v)");
            sql.run(&reader, "LOCK b IN ACCESS SHARE MODE");
            assert_eq!(sql.run(&reader, "SELECT v FROM b WHERE k = 1; COMMIT"), [expected], "{first}");
        }
    });
}

#[test]
fn another_node_reads_an_exported_snapshot() {
    with_stack(|| {
        let (mut sql, [exporter, writer, importer]) = cluster();
        sql.run(&writer, TRANSFER);
        let identifier = sql.run(&exporter, "BEGIN; SELECT pg_export_snapshot()").remove(0);
        sql.run(&writer, TRANSFER);
        sql.run(&writer, "CREATE TABLE later (k int)");
        let import = format!("BEGIN; SET TRANSACTION SNAPSHOT '{identifier}'");
        sql.run(&importer, &import);
        for session in [&exporter, &importer] {
            assert_eq!(sql.run(session, "SELECT count(*) FROM pg_class WHERE relname = 'later'"), ["0"]);
            sql.run(session, "LOCK a, b IN ACCESS SHARE MODE");
            assert_eq!(sql.run(session, "SELECT a.v, b.v FROM a, b; COMMIT"), ["99 1"]);
        }
        assert_eq!(sql.error(&importer, &format!("{import}; DELETE FROM a")), "25006");
    });
}
