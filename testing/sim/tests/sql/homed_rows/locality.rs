//! How often statements on a table that is homed by row cross the WAN.

use std::time::Duration;

use super::{ASIA, BY_ROW, EU, REGION, US};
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
        let (mut next, deadline) = (1000, sql.cluster.now() + Duration::from_secs(300));
        for level in ["serializable", "read committed"] {
            sql.run(eu, &format!("SET default_transaction_isolation = '{level}'"));
            for (statement, expected) in cases {
                // The first attempts wait for the replicas to move, and fill the caches.
                loop {
                    next += 1;
                    let count = round_trips(&mut sql, eu, &statement.replace("$N", &next.to_string()));
                    if count == expected {
                        break;
                    }
                    assert!(sql.cluster.now() < deadline, "{statement} takes {count} round trips at {level}");
                }
            }
        }
        let plan = sql.run(eu, "EXPLAIN ANALYZE SELECT k FROM t ORDER BY k LIMIT 2").join("\n");
        assert!(plan.contains("Range Requests: 3"), "{plan}");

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
