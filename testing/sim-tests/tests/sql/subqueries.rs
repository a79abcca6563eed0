//! Correlated subqueries that do not become joins. The reference is `enable_optimizer = off`, with which each
//! evaluation reads its rows again.

use super::harness::{Connection, SqlCluster, with_stack};

const TABLES: &str = "
    CREATE TABLE k (id int PRIMARY KEY, x int, y int, n numeric);
    INSERT INTO k SELECT g, nullif(g % 20, 3), g % 7, round(g % 2, g % 3) FROM generate_series(1, 40) g";

/// Queries on the outer rows `o (g)`.
const QUERIES: &[&str] = &[
    "g FROM o WHERE EXISTS (SELECT FROM k c WHERE c.x = g % 20
        AND NOT EXISTS (SELECT FROM k d WHERE d.y = c.y AND d.id = g LIMIT 2 OFFSET 0))",
    "g FROM o WHERE g % 7 IN (SELECT y FROM k WHERE x = g UNION SELECT y FROM k WHERE id = g + 1)",
    "g > ALL (SELECT x FROM k WHERE id IN (g, g + 2) EXCEPT SELECT y FROM k WHERE x = g) FROM o",
    "(SELECT (SELECT n FROM k WHERE id < g ORDER BY id DESC LIMIT 1 OFFSET 1)) FROM o",
    "ARRAY(WITH w AS MATERIALIZED (SELECT id, n FROM k WHERE x = g % 20) SELECT n FROM w ORDER BY id) FROM o",
    "s.* FROM o, LATERAL (SELECT d.n FROM k c JOIN k d ON d.id = c.y WHERE c.id = g % 40 LIMIT 1) s",
    "g, id FROM o LEFT JOIN k a ON id = g % 40 AND y < (SELECT count(*) FROM k WHERE y = a.y AND x < g)",
    "g FROM o GROUP BY g HAVING count(*) < (SELECT y FROM k WHERE x + 1 = g ORDER BY id LIMIT 1 OFFSET 1)",
    // The first operand of the equality fails for rows that the filter does not reach.
    "ARRAY(SELECT id FROM k WHERE y > 0 AND 60 / y = g ORDER BY id LIMIT 2) FROM o",
];

fn query(rest: &str, outer_rows: u32) -> String {
    format!("WITH o (g) AS (SELECT generate_series(1, {outer_rows})) SELECT {rest}")
}

fn round_trips(sql: &mut SqlCluster, session: &Connection, statement: &str) -> u32 {
    let plan = sql.run(session, &format!("EXPLAIN ANALYZE {statement}")).join(" ");
    plan.rsplit_once("Round Trips: ").unwrap().1.split(' ').next().unwrap().parse().unwrap()
}

/// Checks that `statement` has the reference's rows, in memory and on disk, and undoes its changes.
fn compare(sql: &mut SqlCluster, session: &Connection, statement: &str) {
    let mut rows_with = |settings: &str| {
        sql.run(session, &format!("BEGIN; SET LOCAL {settings}"));
        let mut rows = sql.run(session, statement);
        sql.run(session, "ROLLBACK");
        rows.sort();
        rows
    };
    let expected = rows_with("enable_optimizer = off");
    for settings in ["flotilla.pushdown = always", "flotilla.spill_rows = 3"] {
        assert_eq!(rows_with(settings), expected, "{statement} with {settings}");
    }
}

#[test]
fn round_trips_do_not_grow_with_the_outer_rows() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        for setup in [TABLES, "CREATE INDEX ON k (x DESC); CREATE INDEX ON k (y, x)"] {
            sql.run(&session, setup);
            for rest in QUERIES {
                let count = round_trips(&mut sql, &session, &query(rest, 300));
                assert!(count <= 45, "{count} round trips for {rest}");
                compare(&mut sql, &session, &query(rest, 30));
            }
        }
    });
}

#[test]
fn materialised_rows_have_the_writes_of_earlier_statements_only() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, TABLES);
        let previous = "(SELECT y FROM k WHERE id = a.id - 1 UNION SELECT 0 ORDER BY 1 DESC LIMIT 1)";
        let update = format!("UPDATE k a SET y = {previous} + 1");
        compare(&mut sql, &session, &format!("{update}; {update} RETURNING id, y, {previous}"));
        compare(&mut sql, &session, &format!("DELETE FROM k a WHERE {previous} > 2 RETURNING id"));
        assert!(round_trips(&mut sql, &session, &update) <= 20);
    });
}

#[test]
fn a_scan_that_cannot_be_materialised_reads_for_each_start() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, TABLES);
        let lookups = query("(SELECT y FROM k WHERE id = g UNION ALL SELECT 0 LIMIT 1) FROM o", 30);
        compare(&mut sql, &a, &format!("SET LOCAL temp_file_limit = 0; {lookups}"));
        let failing = "ARRAY(SELECT id FROM k WHERE y > g AND x = 9 / (g - 25) ORDER BY id LIMIT 2) FROM o";
        compare(&mut sql, &a, &query(failing, 30));
        assert_eq!(sql.error(&a, &query(&failing.replace('>', "<"), 30)), "22012");

        sql.run(&a, &format!("BEGIN; {}", query("(SELECT y FROM k WHERE id = g FOR UPDATE) FROM o", 30)));
        assert_eq!(sql.run(&b, "SELECT count(*) FROM (SELECT FROM k FOR UPDATE SKIP LOCKED) s"), ["10"]);
    });
}

#[test]
fn a_result_is_reused_only_if_nothing_that_it_depends_on_has_changed() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, TABLES);
        let repeated = "SELECT (SELECT id FROM k WHERE y = a.y ORDER BY x LIMIT 1 OFFSET 1) FROM k a";
        let plan = sql.run(&session, &format!("EXPLAIN ANALYZE {repeated}")).join("\n");
        assert!(plan.contains("loops=8)"), "{plan}");
        for statement in [
            "SELECT id, (SELECT a.n::text OFFSET 0), (SELECT a.n OFFSET 0) FROM k a",
            "SELECT id, x IN (SELECT a.y OFFSET 0) FROM k a",
            "SELECT count(DISTINCT (SELECT random() + a.y)) FROM k a",
            "SELECT id, (WITH w AS MATERIALIZED (SELECT a.id) SELECT (SELECT id + a.y FROM w OFFSET 0)) FROM k a",
            "SELECT set_config('my.id', (id / 20)::text, true) || (SELECT current_setting('my.id') || a.y OFFSET 0)
                FROM k a",
        ] {
            compare(&mut sql, &session, statement);
        }
    });
}

#[test]
fn a_subquery_that_refers_only_two_levels_up_becomes_a_join() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, TABLES);
        let joined = "SELECT a.x FROM k a, k b WHERE a.x = b.x AND EXISTS (SELECT 1 FROM k c WHERE c.x = b.y
            AND NOT EXISTS (SELECT 1 FROM k d WHERE d.y = a.x))";
        assert!(!sql.run(&session, &format!("EXPLAIN {joined}")).concat().contains("SubPlan"));
        compare(&mut sql, &session, joined);
        let unreached = "SELECT id FROM k a WHERE EXISTS (SELECT FROM k c WHERE c.y = a.id + 99
            AND NOT EXISTS (SELECT FROM k d WHERE d.x = 1 / a.y))";
        compare(&mut sql, &session, unreached);
    });
}
