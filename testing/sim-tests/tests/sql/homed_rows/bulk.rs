//! Loads, large statements, index builds and rewrites. `HOMED_ROWS` sets the number of rows.

use super::{BY_ROW, EU, check_table, with_regions};
use crate::sql::harness::{Connection, Recorder, SqlCluster, with_stack};
use crate::sql::random::number;

/// The region of the row with the key `k`.
const REGION_OF_K: &str = "(ARRAY['us', 'eu', 'asia'])[k % 3 + 1]";

/// Returns a session whose statements take the bulk paths with few rows, and the number of rows for them.
fn connect(sql: &mut SqlCluster) -> (Connection, u64) {
    let rows = number("HOMED_ROWS", 120);
    let small = [("write_batch_size", "2048"), ("flotilla.bulk_batch_rows", "4")];
    (sql.connect_with_settings(EU, if rows < 10_000 { &small } else { &[] }), rows)
}

#[test]
fn loads_and_large_statements_find_a_duplicate_in_another_region() {
    with_stack(|| {
        let mut sql = with_regions(1);
        let (a, rows) = connect(&mut sql);
        let create = format!("CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE, region text) {BY_ROW}");
        let insert = |count: u64, more: &str| {
            format!("INSERT INTO t SELECT k, -k, {REGION_OF_K} FROM generate_series(1, {count}) k {more}")
        };
        // The row with the key 3 is in `us`.
        let duplicates = ["UNION ALL VALUES (3, 0, 'eu')", "UNION ALL VALUES (0, -3, 'asia')"];
        for duplicate in duplicates {
            assert_eq!(sql.error(&a, &format!("{create}; {}", insert(rows, duplicate))), "23505");
        }
        sql.run(&a, &create);
        // A load into the empty table, one that is too small for that, and ordinary writes.
        for (count, before) in [(rows, ""), (20, ""), (rows, "INSERT INTO t VALUES (-1, 1, 'eu');")] {
            for duplicate in duplicates {
                assert_eq!(sql.error(&a, &format!("{before} {}", insert(count, duplicate))), "23505");
            }
        }
        sql.run(&a, &insert(rows, ""));
        let client = Recorder { copy_data: ["0\t0\teu\n3\t1\teu\n".into()].into(), ..Recorder::default() };
        let copy = sql.start(&a, "COPY t FROM STDIN", client);
        assert_eq!(sql.wait(&copy).unwrap_err().state.code(), "23505");

        // Each new key exists in another region until a later batch has moved that row.
        sql.run(&a, "UPDATE t SET k = k + 1, u = u - 1");
        assert_eq!(sql.error(&a, "UPDATE t SET u = CASE WHEN k = 2 THEN -3 ELSE u END, region = region"), "23505");
        sql.run(&a, &format!("UPDATE t SET region = {REGION_OF_K}"));
        assert_eq!(sql.run(&a, "SELECT count(*), count(DISTINCT k), min(k) FROM t"), [format!("{rows} {rows} 2")]);
        check_table(&mut sql, &a, "t");
    });
}

#[test]
fn rewrites_keep_the_rows_and_index_builds_and_validations_see_all_regions() {
    with_stack(|| {
        let mut sql = with_regions(1);
        let (a, rows) = connect(&mut sql);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int, region text); CREATE INDEX ON t (v)");
        sql.run(&a, &format!("INSERT INTO t SELECT k, k, {REGION_OF_K} FROM generate_series(1, {rows}) k"));
        let home = "ALTER TABLE t SET (region_column = 'region')";
        for (region, code) in [("NULL", "23502"), ("'mars'", "23514")] {
            sql.run(&a, &format!("UPDATE t SET region = {region} WHERE k = 3"));
            assert_eq!(sql.error(&a, home), code);
        }
        sql.run(&a, "UPDATE t SET region = 'us', v = 4 WHERE k = 3");
        let summary = "SELECT region, count(*), sum(k), sum(v) FROM t GROUP BY 1 ORDER BY 1";
        let before = sql.run(&a, summary);
        sql.run(&a, home);
        assert_eq!(sql.run(&a, summary), before);
        check_table(&mut sql, &a, "t");
        assert_eq!(
            sql.run(&a, "ANALYZE t; SELECT reltuples::int8 FROM pg_class WHERE relname = 't'"),
            [rows.to_string()]
        );

        // The rows 3 and 4 have the same `v`, in different regions.
        for build in [
            "CREATE UNIQUE INDEX ON t (v)",
            "CREATE UNIQUE INDEX ON t ((-v)) WHERE k < 9",
            "ALTER TABLE t ADD UNIQUE (v)",
            "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (v)",
        ] {
            assert_eq!(sql.error(&a, build), "23505", "{build}");
        }
        sql.run(&a, "CREATE UNIQUE INDEX ON t (v, region)");
        sql.run(&a, "CREATE UNIQUE INDEX ON t (v) WHERE k <> 3");
        assert_eq!(sql.error(&a, "INSERT INTO t VALUES (0, 5, 'us')"), "23505");

        sql.run(&a, &format!("CREATE TABLE c AS SELECT generate_series(0, {rows}) AS k"));
        let reference = "ALTER TABLE c ADD FOREIGN KEY (k) REFERENCES t";
        assert_eq!(sql.error(&a, reference), "23503");
        sql.run(&a, &format!("DELETE FROM c WHERE k = 0; {reference}"));

        sql.run(&a, "ALTER TABLE t RESET (region_column)");
        assert_eq!(sql.run(&a, summary), before);
        check_table(&mut sql, &a, "t");
        sql.run(&a, "INSERT INTO t VALUES (0, 0, 'mars')");
    });
}
