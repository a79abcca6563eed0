//! Tables that span several ranges.

use std::time::Duration;

use flotilla_types::RangeId;

use super::harness::{Recorder, SqlCluster, with_stack};

#[test]
fn show_ranges_names_the_leaseholders_of_ranges_that_the_node_has_never_used() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (10)");
        sql.run(&a, "ALTER TABLE t SPLIT AT VALUES (10), (20)");
        sql.run(&a, "BEGIN; DELETE FROM t WHERE k = 10 RETURNING k; SELECT * FROM t");
        let shown = sql.try_run(&b, "SHOW RANGES FROM TABLE t").unwrap().rows();
        let leaders = sql.cluster.leaders();
        assert_eq!(shown.len(), 3);
        for row in shown {
            assert_eq!(row[4], leaders[&RangeId(row[0].parse().unwrap())].to_string(), "{row:?}");
        }
    });
}

/// A second checkpoint takes too many rows for this suite, so testing/e2e/sql/fault_builds.py checks the percentage.
#[test]
fn an_index_build_reports_its_rows() {
    with_stack(|| {
        let mut sql = SqlCluster::new(2);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&a, "INSERT INTO t SELECT k, -k FROM generate_series(1, 600) AS k");
        sql.run(&a, "ALTER TABLE t SPLIT AT VALUES (300)");
        sql.run(&a, "CREATE INDEX ON t (v)");
        let jobs = sql.jobs(1);
        assert_eq!(jobs.last().unwrap().progress.status, "indexed 600 rows", "{jobs:?}");
    });
}

#[test]
fn an_index_build_that_waits_for_one_row_does_not_block_the_writers_of_the_others() {
    with_stack(|| {
        let mut sql = SqlCluster::new(3);
        let (admin, holder, writer) = (sql.connect(1), sql.connect(2), sql.connect(3));
        sql.run(&admin, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&admin, "INSERT INTO t SELECT k, k FROM generate_series(1, 9) AS k");
        sql.run(&admin, "ALTER TABLE t SPLIT AT VALUES (4), (7)");
        sql.run(&holder, "BEGIN; SELECT * FROM t WHERE k = 5 FOR UPDATE");
        let build = sql.start(&admin, "CREATE INDEX ON t (v)", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(6));
        assert!(!build.is_complete(), "the build did not wait for the locked row");
        sql.run(&writer, "SET lock_timeout = '1s'; UPDATE t SET v = -v WHERE k IN (1, 4, 6, 9)");
        sql.run(&holder, "ROLLBACK");
        sql.wait(&build).unwrap();
        assert_eq!(sql.run(&admin, "CHECK TABLE t"), ["t_pkey 9 0 0", "t_v_idx 9 0 0"]);
    });
}
