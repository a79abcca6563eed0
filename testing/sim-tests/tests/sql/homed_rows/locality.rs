//! How often statements on a table that is homed by row cross the WAN.

use std::time::Duration;

use super::{ASIA, BY_ROW, EU, LEVELS, REGION, US, wait_for_placement, with_regions};
use crate::sql::harness::{Connection, SqlCluster, with_stack};

const ONE_WAY: Duration = Duration::from_millis(30);

/// Runs a statement, and returns its latency in round trips between regions.
fn round_trips(sql: &mut SqlCluster, session: &Connection, text: &str) -> u128 {
    // The previous statement releases its locks meanwhile.
    sql.cluster.run_for(8 * ONE_WAY);
    let start = sql.cluster.now();
    sql.run(session, text);
    (sql.cluster.now() - start).as_micros() / (2 * ONE_WAY).as_micros()
}

/// Repeats a statement until it takes the `expected` round trips, each time with the `next` number for `$N`. The first
/// attempts wait for the replicas to move, and fill the caches.
#[track_caller]
fn expect_round_trips(sql: &mut SqlCluster, session: &Connection, statement: &str, expected: u128, next: &mut u64) {
    let deadline = sql.cluster.now() + Duration::from_secs(300);
    loop {
        *next += 1;
        let count = round_trips(sql, session, &statement.replace("$N", &next.to_string()));
        if count == expected {
            return;
        }
        let level = sql.run(session, "SHOW default_transaction_isolation");
        assert!(sql.cluster.now() < deadline, "{statement} takes {count} round trips at {level:?}");
    }
}

#[test]
fn a_unique_key_costs_one_more_round_trip_at_every_level_and_survival_goal() {
    with_stack(|| {
        let mut sql = SqlCluster::over_regions(1, 9, ONE_WAY, &[("placement.move_cooldown", "0s")]);
        let (eu, mut next) = (sql.connect(EU), 0);
        for (goal, commit) in [("datacenter", 0), ("region", 1)] {
            sql.run(&eu, &format!("ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = '{goal}'"));
            sql.run(&eu, &format!("CREATE TABLE IF NOT EXISTS t (k int PRIMARY KEY, u int UNIQUE, {REGION}) {BY_ROW}"));
            wait_for_placement(&mut sql, &eu);
            for level in LEVELS {
                sql.run(&eu, &format!("SET default_transaction_isolation = '{level}'"));
                for statement in [
                    "INSERT INTO t VALUES ($N, $N), (-$N, -$N)",
                    "INSERT INTO t VALUES ($N, $N) ON CONFLICT DO NOTHING",
                    // At READ COMMITTED, the second statement moves the commit timestamp above the claim.
                    "BEGIN; INSERT INTO t VALUES ($N, $N); SELECT FROM t WHERE k = $N; COMMIT",
                ] {
                    expect_round_trips(&mut sql, &eu, statement, commit + 1, &mut next);
                }
            }
        }
    });
}

#[test]
fn the_nodes_filter_the_rows_of_a_merged_scan() {
    with_stack(|| {
        let mut sql = with_regions(1);
        let a = sql.connect(EU);
        sql.run(&a, &format!("CREATE TABLE t (k int PRIMARY KEY, v int, {REGION}) {BY_ROW}"));
        let rows = "SELECT k, k, (ARRAY['us', 'eu', 'asia'])[k % 3 + 1] FROM generate_series(1, 300) k";
        sql.run(&a, &format!("INSERT INTO t {rows}"));
        let query = "SELECT k FROM t WHERE v % 100 = 0 ORDER BY k DESC";
        let [all, filtered] = ["off", "always"].map(|pushdown| {
            sql.run(&a, &format!("SET flotilla.pushdown = '{pushdown}'"));
            assert_eq!(sql.run(&a, query), ["300", "200", "100"]);
            let plan = sql.run(&a, &format!("EXPLAIN ANALYZE {query}"));
            assert!(plan.concat().contains("all, merged"), "{plan:#?}");
            let bytes = plan.iter().find_map(|line| line.trim().strip_prefix("Bytes Received: "));
            bytes.unwrap().parse::<u64>().unwrap()
        });
        assert!(20 * filtered < all, "{filtered} of {all} bytes");

        // The node in `asia` declines at the row 200, which is an error only if the statement gets that far.
        let failing = "SELECT k FROM t WHERE v % 90 + 0 / (v - 200) = 0 ORDER BY k";
        assert_eq!(sql.run(&a, &format!("{failing} LIMIT 2")), ["90", "180"]);
        assert_eq!(sql.error(&a, failing), "22012");
    });
}

#[test]
fn local_rows_cost_no_round_trip_and_all_other_regions_together_cost_one() {
    with_stack(|| {
        let mut sql = SqlCluster::over_regions(1, 9, ONE_WAY, &[]);
        let sessions = [US, EU, ASIA].map(|node| sql.connect(node));
        let eu = &sessions[1];
        sql.run(eu, "ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = 'datacenter'");
        sql.run(eu, &format!("CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE, v int, {REGION}) {BY_ROW}"));
        let columns = "id uuid PRIMARY KEY DEFAULT gen_random_uuid(), k int REFERENCES t";
        sql.run(eu, &format!("CREATE TABLE child ({columns}, {REGION}) {BY_ROW}"));
        // The keys 0, 1 and 2 are in `us`, `eu` and `asia`, and so on.
        for (first, session) in sessions.iter().enumerate() {
            sql.run(session, &format!("INSERT INTO t SELECT k, k FROM generate_series({first}, 299, 3) k"));
        }
        let cases = [
            ("SELECT * FROM t WHERE k = 1", 0),
            ("SELECT * FROM t WHERE u IN (1, 4)", 0),
            ("SELECT * FROM t WHERE region = gateway_region() AND v = 0", 0),
            ("SELECT * FROM t LIMIT 5", 0),
            ("SELECT t.* FROM unnest(ARRAY[1, 4, 7]) n JOIN t ON k = n", 0),
            ("UPDATE t SET v = $N WHERE k = 1", 0),
            ("SELECT FROM t WHERE u = 1 FOR UPDATE", 0),
            ("INSERT INTO t VALUES (1) ON CONFLICT (k) DO UPDATE SET v = $N", 0),
            ("INSERT INTO child (k) VALUES (1)", 0),
            ("SELECT * FROM t WHERE k IN (0, 1, 2, -1)", 1),
            ("SELECT k FROM t ORDER BY k DESC LIMIT 5", 1),
            ("INSERT INTO t VALUES ($N, $N)", 1),
            ("INSERT INTO t VALUES ($N) ON CONFLICT (k) DO NOTHING", 1),
        ];
        let mut next = 1000;
        for level in ["serializable", "read committed"] {
            sql.run(eu, &format!("SET default_transaction_isolation = '{level}'"));
            for (statement, expected) in cases {
                expect_round_trips(&mut sql, eu, statement, expected, &mut next);
            }
        }
        // Each region is asked once. `Range Requests` would also count a redirection within the gateway's region.
        let plan = sql.run(eu, "EXPLAIN ANALYZE SELECT k FROM t ORDER BY k LIMIT 2").join("\n");
        assert!(plan.contains("Round Trips: 3"), "{plan}");

        // A unique key also holds in a region that is added later.
        let regions = |list: &str| format!("ALTER DATABASE flotilla WITH regions = '{list}'");
        assert_eq!(sql.error(eu, &regions("us,eu")), "2BP01");
        sql.run(eu, "UPDATE t SET region = 'us' WHERE region = 'asia'");
        sql.run(eu, &regions("us,eu"));
        assert_eq!(sql.error(&sessions[2], "INSERT INTO t VALUES (-1)"), "23514");
        sql.run(eu, &regions("us,eu,asia"));
        sql.run(&sessions[2], "INSERT INTO t VALUES (-1)");
        assert_eq!(sql.error(eu, "INSERT INTO t VALUES (-1)"), "23505");
    });
}
