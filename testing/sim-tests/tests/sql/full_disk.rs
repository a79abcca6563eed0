//! SQL while all disks are below the watermark.

use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sql_lite::data_span;
use flotilla_types::{KeySpan, keys};

use super::harness::{SqlCluster, TIMEOUT, with_stack};

const DISK_FULL: &str = "53100";

/// Counts the keys of all tables, indexes and sequences.
fn stored_keys(sql: &mut SqlCluster) -> usize {
    let span = KeySpan { start: data_span(&[0]).end, end: keys::SQL.prefix_end() };
    let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let scan = sql.cluster.call(2, TIMEOUT, |router, deadline| async move { router.scan(request, deadline).await });
    scan.unwrap().result.unwrap().rows.len()
}

#[test]
fn full_disk_admits_the_statements_that_free_space_and_their_jobs() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        // The second node has reserved no ids yet.
        let (before, session) = (sql.connect(1), sql.connect(2));
        sql.run(&before, "CREATE DATABASE d");
        sql.run(&before, "CREATE USER ann");
        sql.run(
            &before,
            "CREATE SCHEMA s; CREATE TABLE s.t AS SELECT 1 AS k; CREATE SEQUENCE q; SELECT nextval('q');
             CREATE TABLE t (k serial PRIMARY KEY, v int, w int); CREATE INDEX i ON t (v); CREATE VIEW v AS SELECT 1;
             INSERT INTO t (v) VALUES (1), (2), (3); GRANT SELECT ON t TO ann;
             CREATE TABLE parent (k int PRIMARY KEY); CREATE TABLE child (k int REFERENCES parent ON DELETE CASCADE);
             CREATE TABLE team (k int PRIMARY KEY); CREATE TABLE player (k int REFERENCES team ON DELETE SET NULL);
             INSERT INTO team VALUES (1), (2); INSERT INTO player VALUES (1), (2);
             INSERT INTO parent VALUES (1), (2); INSERT INTO child VALUES (1), (2)",
        );
        // The schema change window closes, so that it has to be announced again.
        sql.cluster.run_for(Duration::from_secs(8));
        sql.cluster.fill_disks(Some(1 << 30));

        for adds_data in [
            "INSERT INTO parent VALUES (3)",
            "CREATE TABLE new (k int)",
            "COMMENT ON TABLE t IS 'more'",
            "DROP VIEW v; CREATE VIEW new AS SELECT 1",
            "INSERT INTO parent VALUES (3); DROP TABLE s.t",
            "TRUNCATE child; INSERT INTO child VALUES (1)",
            "DELETE FROM team WHERE k = 1; INSERT INTO team VALUES (3)",
            "INSERT INTO team VALUES (3); DELETE FROM team WHERE k = 1",
        ] {
            assert_eq!(sql.error(&session, adds_data), DISK_FULL, "{adds_data}");
        }
        sql.cluster.run_for(Duration::from_secs(8));
        for frees_space in [
            "DROP VIEW v",
            "DELETE FROM t WHERE k = 1",
            "BEGIN ISOLATION LEVEL READ COMMITTED; DELETE FROM parent WHERE k = 1; COMMIT",
            "DELETE FROM team WHERE k = 1",
            "BEGIN ISOLATION LEVEL READ COMMITTED; DELETE FROM team WHERE k = 2; COMMIT",
            "DROP TABLE team CASCADE",
            "DROP TABLE player",
            "DROP INDEX i",
            "ALTER TABLE t DROP COLUMN w",
            "REVOKE SELECT ON t FROM ann",
            "DROP USER ann",
            "TRUNCATE t RESTART IDENTITY",
            "DROP TABLE parent CASCADE",
            "DELETE FROM child WHERE k = 0; DROP TABLE child; DROP SEQUENCE q",
            "DROP SCHEMA s CASCADE",
            "DROP DATABASE d",
        ] {
            sql.run(&session, frees_space);
        }
        let deadline = sql.cluster.now() + Duration::from_secs(60);
        while stored_keys(&mut sql) > 0 {
            assert!(sql.cluster.now() < deadline, "the data is not deleted: {:#?}", sql.jobs(1));
            sql.cluster.run_for(Duration::from_secs(1));
        }
    });
}
