//! Tables that span several ranges.

use std::time::Duration;

use flotilla_types::{RangeId, keys};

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

/// Returns a cluster whose driver merges ranges as soon as it may.
fn merging_cluster(seed: u64) -> SqlCluster {
    SqlCluster::with_driver(seed, &[("range.merge_delay", "0s"), ("sql.auto_analyze", "false")])
}

/// Runs until the cluster has `count` ranges.
#[track_caller]
fn wait_for_ranges(sql: &mut SqlCluster, count: usize) {
    let limit = sql.cluster.now() + Duration::from_secs(120);
    while sql.cluster.placement().is_none_or(|(status, view)| !status.settled || view.ranges.len() != count) {
        assert!(sql.cluster.now() < limit, "expected {count} ranges: {:#?}", sql.cluster.placement());
        sql.cluster.run_for(Duration::from_secs(1));
    }
}

#[test]
fn dropped_and_truncated_tables_leave_no_ranges_behind() {
    with_stack(|| {
        let mut sql = merging_cluster(1);
        let (a, initial) = (sql.connect(1), keys::INITIAL_BOUNDARIES.len() - 1);
        sql.run(&a, "CREATE TABLE kept (k int PRIMARY KEY)");
        sql.run(&a, "ALTER TABLE kept SPLIT AT VALUES (5)");
        for round in 0..10 {
            sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int UNIQUE); INSERT INTO t VALUES (15, 15)");
            sql.run(&a, "ALTER TABLE t SPLIT AT VALUES (10), (20)");
            sql.run(&a, "ALTER INDEX t_v_key SPLIT AT VALUES (10)");
            if round == 0 {
                sql.run(&a, "TRUNCATE t");
                wait_for_ranges(&mut sql, initial + 1);
            }
            sql.run(&a, "DROP TABLE t");
        }
        sql.run(&a, "BEGIN; CREATE TABLE t (k int PRIMARY KEY); ALTER TABLE t SPLIT AT VALUES (1); ROLLBACK");
        sql.run(&a, "CREATE SCHEMA s; CREATE TABLE s.t (k int PRIMARY KEY); ALTER TABLE s.t SPLIT AT VALUES (1)");
        sql.run(&a, "CREATE INDEX i ON kept (k DESC)");
        sql.run(&a, "ALTER INDEX i SPLIT AT VALUES (1)");
        sql.run(&a, "DROP INDEX i; DROP SCHEMA s CASCADE");
        wait_for_ranges(&mut sql, initial + 1);
        assert_eq!(sql.run(&a, "SHOW RANGES FROM TABLE kept").len(), 2);
        assert_eq!(sql.cluster.failures(), [""; 0]);
    });
}

#[test]
fn manual_splits_last_until_they_expire_or_are_ended() {
    with_stack(|| {
        let mut sql = merging_cluster(2);
        let (a, initial) = (sql.connect(1), keys::INITIAL_BOUNDARIES.len() - 1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (5), (15), (25), (35), (45)");
        sql.run(&a, "ALTER TABLE t SPLIT AT VALUES (10), (20)");
        sql.run(&a, "ALTER TABLE t SPLIT AT VALUES (20), (30), (40) WITH EXPIRATION '15 seconds'");
        sql.run(&a, "ALTER TABLE t SPLIT AT VALUES (40)");
        assert_eq!(sql.error(&a, "ALTER TABLE t SPLIT AT VALUES (50) WITH EXPIRATION '2001-01-01'"), "22023");
        sql.cluster.run_for(Duration::from_secs(10));
        let shown = sql.try_run(&a, "SHOW RANGES FROM TABLE t").unwrap().rows();
        let is_permanent: Vec<_> = shown.iter().map(|row| row[5].starts_with("2554-")).collect();
        assert_eq!(is_permanent, [false, true, true, false, true], "a split is extended, but never shortened");

        wait_for_ranges(&mut sql, initial + 3);
        sql.run(&a, "ALTER TABLE t UNSPLIT AT VALUES (20)");
        wait_for_ranges(&mut sql, initial + 2);
        let shown = sql.try_run(&a, "SHOW RANGES FROM TABLE t").unwrap().rows();
        assert_eq!((&*shown[1][1], &*shown[2][1]), ("/10", "/40"));
        sql.run(&a, "ALTER TABLE t UNSPLIT ALL");
        wait_for_ranges(&mut sql, initial);
        assert_eq!(sql.run(&a, "SELECT sum(k) FROM t"), ["125"]);
        assert_eq!(sql.cluster.failures(), [""; 0]);
    });
}

#[test]
fn an_expiration_is_an_expression_and_follows_the_calendar() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY)");
        // Twelve months of 30 days would end in another week.
        let times = ["'12 months'", "INTERVAL '1 year'", "now() + INTERVAL '1 year'", "(now() + '1 year')::date"];
        for (key, time) in times.iter().enumerate() {
            sql.run(&a, &format!("ALTER TABLE t SPLIT AT VALUES ({key}) WITH EXPIRATION {time}"));
        }
        let shown = sql.try_run(&a, "SHOW RANGES FROM TABLE t").unwrap().rows();
        assert_eq!(shown.len(), times.len() + 1);
        for row in &shown[1..] {
            let check = format!("SELECT '{}'::timestamptz > now() + INTERVAL '1 year -2 days'", row[5]);
            assert_eq!(sql.run(&a, &check), ["t"], "{row:?}");
        }
        for (time, code) in [("now()", "22023"), ("NULL", "22023"), ("1", "42804")] {
            assert_eq!(sql.error(&a, &format!("ALTER TABLE t SPLIT AT VALUES (9) WITH EXPIRATION {time}")), code);
        }
        assert_eq!(sql.try_run(&a, "ALTER INDEX t_pkey UNSPLIT ALL").unwrap().tag(), Some("ALTER INDEX"));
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
fn an_index_build_that_waits_for_the_writer_of_one_row_does_not_block_those_of_the_others() {
    with_stack(|| {
        let mut sql = SqlCluster::new(3);
        let (admin, holder, writer) = (sql.connect(1), sql.connect(2), sql.connect(3));
        sql.run(&admin, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&admin, "INSERT INTO t SELECT k, k FROM generate_series(1, 9) AS k");
        sql.run(&admin, "ALTER TABLE t SPLIT AT VALUES (4), (7)");
        sql.run(&holder, "BEGIN; UPDATE t SET v = 0 WHERE k = 5");
        let build = sql.start(&admin, "CREATE INDEX ON t (v)", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(6));
        assert!(!build.is_complete(), "the build did not wait for the open writer");
        sql.run(&writer, "SET lock_timeout = '1s'; UPDATE t SET v = -v WHERE k IN (1, 4, 6, 9)");
        sql.run(&holder, "ROLLBACK");
        sql.wait(&build).unwrap();
        assert_eq!(sql.run(&admin, "CHECK TABLE t"), ["t_pkey 9 0 0", "t_v_idx 9 0 0"]);
    });
}
