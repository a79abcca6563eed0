//! Statements whose text is within the limit on nesting, but which expand to much deeper trees.

use super::generator::Generator;
use super::number;
use crate::sql::harness::{SqlCluster, with_stack};
use crate::sql::limits::list;

/// More levels than a statement may expand to.
const TOO_MANY_LEVELS: usize = 5200;

#[test]
fn every_kind_of_expansion_counts_towards_the_depth() {
    let first = number("SQL_FIRST_SEED", 0);
    with_stack(|| (first..first + number("SQL_SEEDS", 1)).for_each(run_seed));
}

#[test]
fn the_conditions_of_stacked_filters_become_a_limited_number_of_joins() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, "CREATE TABLE t (k int); INSERT INTO t VALUES (1), (2)");
        let conditions = ["k IN (SELECT 1)"; 60].join(" AND ");
        let query = nest(&format!("SELECT k FROM ($ LIMIT 2) q WHERE {conditions}"), 17, "TABLE t");
        let plan = sql.run(&session, &format!("EXPLAIN (ANALYZE, COSTS OFF) {query}"));
        assert_eq!(plan.iter().filter(|line| line.contains("Semi")).count(), 1000);
    });
}

/// Applies `template`, in which `$` stands for the operand, `count` times.
fn nest(template: &str, count: usize, operand: &str) -> String {
    let (before, after) = template.split_once('$').unwrap();
    format!("{}{operand}{}", before.repeat(count), after.repeat(count))
}

/// Returns a template that adds at least `levels` levels to an integer expression, with little nesting in its text.
fn expansion(generator: &mut Generator, levels: usize) -> String {
    let row = |item: &str, fields: usize, last: &str| format!("({}, {last})", list(item, fields));
    let (computed, ones) = (row("+k", levels, "+($)"), row("1", levels, "1"));
    let test = match generator.below(5) {
        0 => format!("{computed} IN ({ones}, {ones})"),
        1 => format!("{} <= {}", row("k", levels / 2 + 1, "$"), row("1", levels / 2 + 1, "1")),
        2 => format!("{computed} BETWEEN {ones} AND {ones}"),
        3 => format!("{} IN (VALUES {ones})", row("random()", levels, "random() * $ - 9")) + " IS FALSE",
        _ => format!("(to_jsonb($)){} IS NULL", "[1]".repeat(levels)),
    };
    format!("({test})::int")
}

fn run_seed(seed: u64) {
    let (mut sql, mut generator) = (SqlCluster::new(seed), Generator::new(seed));
    let session = sql.connect(1);
    sql.run(&session, "CREATE TABLE t (k int); INSERT INTO t VALUES (1)");

    let levels = 60 + generator.below(39);
    let templates: Vec<String> = (0..=TOO_MANY_LEVELS / levels).map(|_| expansion(&mut generator, levels)).collect();
    let nested = |count: usize| {
        let expr = templates[..count].iter().fold("k".to_owned(), |operand, template| nest(template, 1, &operand));
        format!("SELECT {expr} FROM t")
    };
    let chained = |count: usize| {
        let cte =
            |at: usize| format!("c{} (k) AS (SELECT {})", at + 1, nest("abs($)", levels, &format!("(TABLE c{at})")));
        format!("WITH c0 AS (TABLE t), {} TABLE c{count}", (0..count).map(cte).collect::<Vec<_>>().join(", "))
    };
    for (shallow, deep) in [(nested(8), nested(templates.len())), (chained(30), chained(templates.len()))] {
        assert_eq!(sql.run(&session, &shallow), ["1"], "seed {seed}");
        let prefix = generator.pick(&["", "EXPLAIN ", "CREATE VIEW deep AS ", "INSERT INTO t "]);
        assert_eq!(sql.error(&session, &format!("{prefix}{deep}")), "54001", "seed {seed}");
    }

    // Each check first names the next domain at its top, where the binder meets it without much recursion.
    let levels = 700 + generator.below(200);
    let count = TOO_MANY_LEVELS / levels + 1;
    for at in 0..=count {
        sql.run(&session, &format!("CREATE DOMAIN d{at} AS int"));
    }
    sql.run(&session, "CREATE TABLE u (k d0); CREATE VIEW v AS SELECT 1::d0");
    for at in 0..count {
        let cast = format!("VALUE::d{}", at + 1);
        let check = format!("(VALUE < 0 AND {cast} < 0) OR {} > 0", nest("abs($)", levels, &cast));
        sql.run(&session, &format!("ALTER DOMAIN d{at} ADD CHECK ({check}) NOT VALID"));
    }
    assert_eq!(sql.run(&session, "SELECT 1::d2"), ["1"], "seed {seed}");
    for statement in ["TABLE v", "CREATE INDEX ON t ((k::d0))", "INSERT INTO u VALUES (1)"] {
        assert_eq!(sql.error(&session, statement), "54001", "seed {seed}: {statement}");
    }
    sql.run(&session, "SELECT pg_get_viewdef('v'); DROP DOMAIN d0 CASCADE");
}
