//! While a region is lost, a statement fails only if it needs that region's rows.

use std::time::Duration;

use super::{BY_ROW, LEVELS, REGION, US, check_table, wait_for_placement};
use crate::sql::harness::{SqlCluster, with_stack};

/// The regions in the order of their keys. The rows have the keys 0, 1 and 2 in these, and so on.
const REGIONS: [(&str, u64); 3] = [("asia", super::ASIA), ("eu", super::EU), ("us", US)];

/// Conditions that exclude the region `$LOST`, and select all rows of `us` and `$OTHER`.
const CONDITIONS: &[&str] = &[
    "region IN ('us', '$OTHER')",
    "region = 'us' OR region = '$OTHER'",
    "region <> '$LOST'",
    "NOT (region = '$LOST' OR v < 0)",
    "region NOT IN ('$LOST', 'mars') AND v >= 0",
    "region IS DISTINCT FROM '$LOST'",
    "(region = 'us' AND k >= 0) OR (region = '$OTHER' AND u >= 0)",
    "upper(region) !~ upper('$LOST')",
    "region = gateway_region() OR '$OTHER' = region::varchar(8)",
    "region = ANY (ARRAY['us', '$LOST', '$OTHER']) AND region <> '$LOST'",
    "CASE region WHEN '$LOST' THEN false ELSE true END",
    "CASE WHEN region = '$LOST' THEN false ELSE v >= 0 END",
    "coalesce(region <> '$LOST' AND v >= 0, false)",
    "(region = '$LOST' OR v < 0) IS FALSE",
    "(region, k) IN (('us', 2), ('us', 5), ('us', 8), ('$OTHER', $K), ('$OTHER', $K + 3), ('$OTHER', $K + 6))",
];

/// Statements that look up the row `$K` in another region by a unique key, and return its `k`.
const LOOKUPS: &[&str] = &[
    "SELECT k FROM t WHERE k = $K",
    "SELECT k + 0 * v FROM t WHERE u = $K",
    "SELECT min(k) FROM t WHERE k IN ($K, $K + 3, 5)",
    "SELECT k FROM t WHERE k = $K AND region IN ('$LOST', '$OTHER')",
    "SELECT (SELECT k FROM t WHERE u = n) FROM unnest(ARRAY[$K]) n",
    "SELECT k FROM t WHERE k = $K FOR UPDATE",
    "SELECT k FROM t WHERE u = $K FOR SHARE NOWAIT",
    "SELECT k FROM t WHERE k = $K FOR UPDATE SKIP LOCKED",
    "UPDATE t SET v = v + 1 WHERE k = $K RETURNING k",
    "UPDATE t SET v = v + 1 WHERE u = $K RETURNING k",
    "INSERT INTO t VALUES ($K) ON CONFLICT (k) DO UPDATE SET v = 1 RETURNING k",
    "INSERT INTO child (k) VALUES ($K) RETURNING k",
];

#[test]
fn statements_do_not_wait_for_a_lost_region_that_they_do_not_need() {
    with_stack(|| {
        let mut sql = SqlCluster::over_regions(1, 9, Duration::from_millis(2), &[("placement.move_cooldown", "0s")]);
        let us = sql.connect(US);
        sql.run(&us, "ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = 'datacenter'");
        sql.run(&us, &format!("CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE, v int, {REGION}) {BY_ROW}"));
        let columns = "id uuid PRIMARY KEY DEFAULT gen_random_uuid(), k int REFERENCES t";
        sql.run(&us, &format!("CREATE TABLE child ({columns}, {REGION}) {BY_ROW}"));
        sql.run(
            &us,
            "INSERT INTO t SELECT k, k, 0, (ARRAY['asia', 'eu', 'us'])[k % 3 + 1] FROM generate_series(0, 8) k",
        );
        for (lost, other) in [(0, 1), (1, 0)] {
            wait_for_placement(&mut sql, &us);
            sql.cluster.isolate_region(REGIONS[lost].1);
            sql.cluster.run_for(Duration::from_secs(10));
            sql.run(&us, "SET statement_timeout = '3s'");
            let expand = |text: &str| {
                let text = text.replace("$LOST", REGIONS[lost].0).replace("$OTHER", REGIONS[other].0);
                text.replace("$K", &other.to_string())
            };
            for level in LEVELS {
                sql.run(&us, &format!("SET default_transaction_isolation = '{level}'"));
                for condition in CONDITIONS {
                    let query = expand(&format!("SELECT count(*) FROM t WHERE {condition}"));
                    assert_eq!(sql.run(&us, &query), ["6"], "{query}");
                }
                for lookup in LOOKUPS {
                    assert_eq!(sql.run(&us, &expand(lookup)), [other.to_string()], "{lookup} at {level}");
                }
            }
            // Only the lost region can tell whether it has these keys.
            for key in [lost, 100] {
                assert_eq!(sql.error(&us, &format!("SELECT k FROM t WHERE k IN ({other}, {key})")), "57014");
            }
            sql.cluster.heal();
            sql.cluster.run_for(Duration::from_secs(10));
            sql.run(&us, "RESET statement_timeout");
        }
        check_table(&mut sql, &us, "t");
    });
}

#[test]
fn a_condition_that_fails_for_a_region_without_rows_is_no_error() {
    with_stack(|| {
        let mut sql = super::with_regions(1);
        let us = sql.connect(US);
        sql.run(
            &us,
            &format!("CREATE TABLE t (k int PRIMARY KEY, {REGION}) {BY_ROW}; INSERT INTO t VALUES (1, 'asia')"),
        );
        let query = "SELECT k FROM t WHERE 2 / (length(region) - 2) = 1";
        assert_eq!(sql.run(&us, query), ["1"]);
        sql.run(&us, "INSERT INTO t VALUES (2, 'eu')");
        assert_eq!(sql.error(&us, query), "22012");
    });
}
