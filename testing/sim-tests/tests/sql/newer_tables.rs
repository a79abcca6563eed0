//! Transactions that use tables whose descriptors are newer than their snapshots.

use std::sync::Arc;
use std::time::Duration;

use super::harness::{Connection, SqlCluster, with_stack};
use super::privileges::now;

const LEVELS: [&str; 2] = ["REPEATABLE READ", "SERIALIZABLE"];
/// Longer than the maximum clock offset, within which a commit can be uncertain.
const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster with the table `flag`, a session for which a few rows are a bulk load, and one on another node.
fn with_sessions() -> (SqlCluster, Connection, Connection) {
    let mut sql = SqlCluster::new(1);
    let creator = sql.connect_with_settings(1, &[("write_batch_size", "1"), ("flotilla.bulk_batch_rows", "1")]);
    let old = sql.connect(2);
    sql.run(&creator, "CREATE TABLE flag (n int); INSERT INTO flag VALUES (0)");
    (sql, creator, old)
}

const LOAD: &str = "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 20)";

#[test]
fn a_snapshot_from_between_a_load_and_its_commit_has_none_of_the_rows() {
    with_stack(|| {
        let (mut sql, creator, old) = with_sessions();
        for level in LEVELS {
            // A statement that writes either fails, or moves the snapshot above the whole commit.
            for (statement, result) in [
                ("SELECT count(*) FROM t WHERE k > 5", Ok(vec!["0"])),
                ("INSERT INTO t VALUES (1)", Err(vec!["23505", "40001"])),
                ("INSERT INTO t VALUES (0); SELECT count(*) FROM t", Err(vec!["40001"])),
                ("DELETE FROM t", Err(vec!["40001"])),
            ] {
                let requests = sql.cluster.count("bulk requests");
                sql.run(&creator, &format!("BEGIN; {LOAD}; UPDATE flag SET n = n + 1"));
                assert!(sql.cluster.count("bulk requests") > requests);
                sql.cluster.run_for(SECOND);
                sql.run(&old, &format!("BEGIN ISOLATION LEVEL {level}; TABLE flag"));
                sql.cluster.run_for(SECOND);
                sql.run(&creator, "COMMIT");
                match result {
                    Ok(rows) => assert_eq!(sql.run(&old, statement), rows, "{level}"),
                    Err(codes) => assert!(codes.contains(&sql.error(&old, statement)), "{level}: {statement}"),
                }
                sql.run(&old, "ROLLBACK; DROP TABLE t");
            }
        }
    });
}

#[test]
fn a_snapshot_cannot_move_above_a_commit_whose_rows_it_has_missed() {
    with_stack(|| {
        let (mut sql, creator, old) = with_sessions();
        for level in LEVELS {
            sql.run(&creator, &format!("BEGIN; {LOAD}; UPDATE flag SET n = n + 1"));
            sql.cluster.run_for(SECOND);
            sql.run(&old, &format!("BEGIN ISOLATION LEVEL {level}; SELECT 1"));
            sql.run(&creator, "COMMIT");
            assert_eq!(sql.run(&old, "SELECT count(*) FROM t"), ["0"]);
            assert_eq!(sql.error(&old, "TABLE flag FOR UPDATE"), "40001");
            sql.run(&old, "ROLLBACK; DROP TABLE t");
        }
    });
}

#[test]
fn a_serializable_transaction_that_has_missed_rows_commits_only_before_their_creator() {
    with_stack(|| {
        let (mut sql, _, old) = with_sessions();
        let creator = sql.connect(3);
        // The node reserves its row ids now, which would otherwise raise the commit timestamp.
        sql.run(&old, "INSERT INTO flag VALUES (0)");
        // Each reads what the other writes only in the second round. In the third, a row would precede its table.
        for (rows, target, commits) in
            [("VALUES (1)", "flag", true), ("TABLE flag", "flag", false), ("VALUES (1)", "t", false)]
        {
            sql.run(&old, "BEGIN; SELECT 1");
            sql.run(&creator, &format!("CREATE TABLE t (k int); INSERT INTO t {rows}"));
            assert_eq!(sql.run(&old, "SELECT count(*) FROM t"), ["0"]);
            let result =
                sql.try_run(&old, &format!("INSERT INTO {target} VALUES (2); UPDATE flag SET n = n + 1; COMMIT"));
            assert_eq!(result.err().map(|error| error.state.code()), (!commits).then_some("40001"));
            sql.run(&old, "ROLLBACK; DROP TABLE t");
        }
    });
}

#[test]
fn an_old_snapshot_does_not_read_a_newer_index_or_lose_the_rows_of_a_rewrite() {
    with_stack(|| {
        let (mut sql, creator, old) = with_sessions();
        sql.run(&creator, "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2)");
        for change in [
            "CREATE INDEX ON t (v)",
            "BEGIN; CREATE UNIQUE INDEX ON t (v); COMMIT",
            "ALTER TABLE t ALTER v TYPE bigint",
        ] {
            sql.run(&old, "BEGIN; TABLE flag");
            sql.cluster.run_for(SECOND);
            sql.run(&creator, "UPDATE flag SET n = n + 1");
            sql.run(&creator, change);
            assert_eq!(sql.run(&old, "SELECT k FROM t WHERE v = 2"), ["2"], "{change}");
            assert!(sql.run(&old, "CHECK TABLE t").iter().all(|index| index.ends_with(" 2 0 0")), "{change}");
            sql.run(&old, "COMMIT; DROP INDEX IF EXISTS t_v_idx");
        }
    });
}

#[test]
fn repeatable_read_maintains_a_newer_index_although_what_it_has_read_has_changed() {
    with_stack(|| {
        let (mut sql, creator, old) = with_sessions();
        sql.run(&creator, "CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2)");
        sql.run(&old, "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE flag");
        sql.cluster.run_for(SECOND);
        sql.run(&creator, "UPDATE flag SET n = n + 1; CREATE INDEX ON t (v)");
        assert_eq!(sql.run(&old, "UPDATE t SET v = 3 WHERE v = 2 RETURNING k"), ["2"]);
        assert_eq!(sql.run(&old, "COMMIT; CHECK TABLE t"), ["t_pkey 2 0 0", "t_v_idx 2 0 0"]);
    });
}

#[test]
fn a_parent_cannot_be_deleted_although_the_snapshot_lacks_its_children() {
    with_stack(|| {
        let (mut sql, creator, old) = with_sessions();
        sql.run(&creator, LOAD);
        for level in LEVELS {
            sql.run(&old, &format!("BEGIN ISOLATION LEVEL {level}; TABLE flag"));
            sql.run(&creator, "CREATE TABLE child (k int REFERENCES t); INSERT INTO child TABLE t");
            let code = sql.error(&old, "DELETE FROM t WHERE k NOT IN (TABLE child) OR k = 1; COMMIT");
            assert!(["23503", "40001"].contains(&code), "{level}: {code}");
            sql.run(&old, "ROLLBACK; DROP TABLE child");
        }
    });
}

#[test]
fn a_new_table_can_be_named_in_a_prepared_statement_but_not_in_a_read_of_the_past() {
    with_stack(|| {
        let (mut sql, creator, old) = with_sessions();
        let (historical, at) = (sql.connect(3), now(&mut sql, &creator));
        sql.run(&historical, &format!("BEGIN AS OF SYSTEM TIME '{at}'; TABLE flag"));
        sql.run(&old, "BEGIN; CREATE TABLE own ()");
        sql.run(&creator, LOAD);
        let session = Arc::clone(&old.session);
        sql.call(2, async move { session.lock().await.parse("p", "TABLE t", &[]).await }).unwrap();
        assert_eq!(sql.error(&historical, "TABLE t"), "42P01");
    });
}
