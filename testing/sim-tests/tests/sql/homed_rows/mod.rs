//! Tables that are homed by row.

mod bulk;
mod comparison;
mod locality;
mod moves;
mod outages;
mod races;

use std::time::Duration;

use super::harness::{Connection, SqlCluster, with_stack};

/// The gateways in the regions `us`, `eu` and `asia`.
const US: u64 = 1;
const EU: u64 = 2;
const ASIA: u64 = 3;
const REGION: &str = "region text NOT NULL DEFAULT gateway_region()";
const BY_ROW: &str = "WITH (region_column = 'region')";
const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// Returns a cluster whose default database has three regions, with nearly no delay between them.
pub(super) fn with_regions(seed: u64) -> SqlCluster {
    let mut sql = SqlCluster::over_regions(seed, 6, Duration::from_micros(200), &[]);
    let root = sql.connect(US);
    sql.run(&root, "ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = 'region'");
    sql
}

/// Waits until all ranges are where their policies want them.
#[track_caller]
fn wait_for_placement(sql: &mut SqlCluster, session: &Connection) {
    let deadline = sql.cluster.now() + Duration::from_secs(300);
    while !sql.run(session, "SHOW PLACEMENT").iter().all(|row| row.ends_with(" 0")) {
        assert!(sql.cluster.now() < deadline, "the ranges were not placed in time");
        sql.cluster.run_for(Duration::from_secs(1));
    }
}

/// Checks that every index of `table` has exactly the entries that its rows need.
#[track_caller]
fn check_table(sql: &mut SqlCluster, session: &Connection, table: &str) {
    let indexes = sql.run(session, &format!("CHECK TABLE {table}"));
    assert!(indexes.iter().all(|index| index.ends_with(" 0 0")), "{indexes:?}");
}

#[test]
fn the_region_column_takes_only_regions_and_stays_out_of_the_catalog() {
    with_stack(|| {
        let mut sql = with_regions(1);
        let a = sql.connect(EU);
        sql.run(&a, &format!("CREATE TABLE t (k int PRIMARY KEY, v int UNIQUE, {REGION}) {BY_ROW}"));
        assert_eq!(sql.run(&a, "INSERT INTO t VALUES (1, 1) RETURNING region"), ["eu"]);
        for (statement, code) in [
            ("INSERT INTO t VALUES (2, 2, 'mars')", "23514"),
            ("UPDATE t SET region = 'EU'", "23514"),
            ("UPDATE t SET region = NULL", "23502"),
            ("ALTER TABLE t DROP region", "42P16"),
            ("ALTER TABLE t ALTER region DROP NOT NULL", "42P16"),
            ("ALTER TABLE t ALTER region TYPE int USING 1", "42804"),
            ("ALTER TABLE t ALTER region TYPE text USING 'mars'", "23514"),
            ("ALTER TABLE t SET (region_column = 'v')", "42804"),
            ("ALTER TABLE t SPLIT AT VALUES ('mars', 1)", "22023"),
        ] {
            assert_eq!(sql.error(&a, statement), code, "{statement}");
        }
        let error = sql.try_run(&a, "INSERT INTO t VALUES (2, 1, 'us')").unwrap_err();
        assert_eq!(error.detail.as_deref(), Some("Key (v)=(1) already exists."));
        let definitions = sql.run(&a, "SELECT indexdef FROM pg_indexes WHERE tablename = 't'");
        assert!(definitions.len() == 2 && !definitions.concat().contains("region"), "{definitions:?}");

        sql.run(&a, "ALTER TABLE t RENAME region TO home; UPDATE t SET home = 'asia'");
        sql.run(&a, "ALTER TABLE t SPLIT AT VALUES ('asia', 5)");
        // The addressing records lag behind a split.
        let deadline = sql.cluster.now() + Duration::from_secs(30);
        loop {
            let ranges = sql.run(&a, "SHOW RANGES FROM TABLE t");
            if ranges.concat().contains(r#"/"asia"/5"#) {
                break;
            }
            assert!(sql.cluster.now() < deadline, "{ranges:?}");
            sql.cluster.run_for(Duration::from_millis(100));
        }
        assert_eq!(sql.run(&a, "SELECT * FROM t WHERE v = 1"), ["1 1 asia"]);
    });
}

#[test]
fn like_copies_the_region_column_and_the_keys_but_not_the_homing() {
    with_stack(|| {
        let mut sql = with_regions(1);
        let a = sql.connect(EU);
        sql.run(&a, &format!("CREATE TABLE t (k int PRIMARY KEY, v int UNIQUE, {REGION}) {BY_ROW}"));
        sql.run(&a, "CREATE TABLE plain (LIKE t INCLUDING ALL)");
        sql.run(&a, &format!("CREATE TABLE homed (LIKE t INCLUDING ALL) {BY_ROW}"));
        for table in ["plain", "homed"] {
            assert_eq!(sql.run(&a, &format!("INSERT INTO {table} VALUES (1, 1) RETURNING region")), ["eu"]);
            for duplicate in ["(1, 2, 'us')", "(2, 1, 'asia')"] {
                assert_eq!(sql.error(&a, &format!("INSERT INTO {table} VALUES {duplicate}")), "23505", "{table}");
            }
            check_table(&mut sql, &a, table);
        }
        sql.run(&a, "INSERT INTO plain VALUES (2, 2, 'mars')");
        assert_eq!(sql.error(&a, "INSERT INTO homed VALUES (2, 2, 'mars')"), "23514");
    });
}
