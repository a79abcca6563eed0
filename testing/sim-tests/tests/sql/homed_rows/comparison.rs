//! Compares tables that are homed by row with ordinary ones on random statements.

use flotilla_sim::SMALL_THRESHOLDS;

use super::{ASIA, BY_ROW, EU, US, check_table, with_regions};
use crate::sql::harness::{Connection, SqlCluster, with_stack};
use crate::sql::random::{Generator, number};

/// `$WITH` stands for the options of a table. `h` has no primary key, and `m` has the region column in its own.
const SCHEMA: &str = "
    CREATE TABLE p (id int PRIMARY KEY, u int UNIQUE, a int, b int, region text NOT NULL) $WITH;
    CREATE INDEX ON p (a DESC, b); CREATE UNIQUE INDEX ON p ((id + b)) WHERE a = 0;
    CREATE TABLE c (id int PRIMARY KEY, u int REFERENCES p (u) ON DELETE SET NULL ON UPDATE CASCADE,
        a int REFERENCES p ON DELETE CASCADE ON UPDATE CASCADE, b int, region text NOT NULL) $WITH;
    CREATE INDEX ON c (a);
    CREATE TABLE h (id int UNIQUE, u int, a int REFERENCES p DEFERRABLE INITIALLY DEFERRED, b int,
        region varchar(8) NOT NULL) $WITH;
    CREATE INDEX ON h (b) INCLUDE (a);
    CREATE TABLE m (id int, u int UNIQUE NULLS NOT DISTINCT, a int, b int, region text,
        PRIMARY KEY (region, id)) $WITH";
const VIOLATION: &str = "a violation";
const TABLES: [&str; 4] = ["p", "c", "h", "m"];

/// In these, `$X` and `$Y` are tables, `$R` a region, `$N` a small number or NULL, `$ROW` a row, and `$IF` a condition.
const CHANGES: &[&str] = &[
    "INSERT INTO {p|$X} VALUES $ROW",
    "INSERT INTO {p|$X} VALUES $ROW, $ROW, $ROW, $ROW ON CONFLICT DO NOTHING RETURNING *",
    "INSERT INTO {p|$X} VALUES $ROW, $ROW, $ROW ON CONFLICT DO NOTHING",
    "INSERT INTO $X VALUES $ROW, $ROW",
    "INSERT INTO {p|c|h} VALUES $ROW {|, $ROW} ON CONFLICT (id) \
     DO UPDATE SET {b = 1|region = excluded.region} RETURNING *",
    "INSERT INTO {p|m} VALUES $ROW ON CONFLICT (u) DO UPDATE SET {id = excluded.id|region = $R} RETURNING *",
    "UPDATE $X SET region = $R WHERE $IF RETURNING *",
    "UPDATE $X SET {id|u|a|b} = $N {|, region = $R} WHERE $IF RETURNING *",
    "UPDATE $X SET {id = 11 - id|u = 11 - u|id = (id + 1) % 12} {|, region = $R} {|WHERE $IF}",
    "DELETE FROM $X WHERE $IF AND b = $N RETURNING *",
    "WITH d AS (DELETE FROM $X WHERE id = <small> RETURNING *) INSERT INTO $X SELECT id, u, a, b, $R FROM d",
];

/// The rows of each are in a defined order.
const QUERIES: &[&str] = &[
    "SELECT * FROM $X WHERE $IF ORDER BY id {|DESC}, region, u, a, b",
    "SELECT id {|, b, region} FROM {p|c} {|WHERE $IF} ORDER BY id {|DESC} {|LIMIT 1|LIMIT 3 OFFSET 1} \
     {||FOR UPDATE|FOR SHARE SKIP LOCKED}",
    "SELECT a, b {|, id} FROM p {|WHERE $IF} ORDER BY {a DESC, b, id|a, b DESC, id DESC} {|LIMIT 2}",
    "SELECT u FROM $X WHERE u {> 3|IN (1, 4, 7, 9)|IS NULL} ORDER BY u {|DESC} {|LIMIT 2}",
    "SELECT {min|max}({id|u|a}) FROM $X {|WHERE $IF}",
    "SELECT {id|a|b|region}, count(*) FROM $X {|WHERE $IF} GROUP BY 1 ORDER BY 1 {|LIMIT 2}",
    "SELECT count(DISTINCT a), (SELECT count(*) FROM (SELECT DISTINCT a FROM $X) d) FROM $X",
    "SELECT count(*) FROM (SELECT FROM $X WHERE $IF LIMIT {1|4|100}) z",
    "SELECT x.id, y.id, y.region FROM $X x {|LEFT} JOIN $Y y ON y.{id|u|a} = x.{a|u} {|AND y.region = x.region} \
     ORDER BY 1, 2, 3",
    "SELECT n, z.* FROM generate_series(0, 5) n, \
     LATERAL (SELECT id FROM c WHERE a = n ORDER BY id {|DESC} LIMIT {1|2}) z ORDER BY 1, 2",
    "SELECT n, ARRAY(SELECT b FROM p WHERE a = n ORDER BY b {|DESC} LIMIT 2) FROM generate_series(0, 5) n ORDER BY 1",
    "SELECT n, (SELECT count(*) FROM (SELECT FROM $X WHERE {id|a|b} = n % 4 {|AND region = $R} \
     UNION ALL SELECT LIMIT 3) z) FROM generate_series(0, 15) n ORDER BY 1",
];

const CONDITIONS: &[&str] = &[
    "{id|u|a} = <small>",
    "{id|u} IN (<small>, <small>, <small>)",
    "{id|u|a} {<|>=} <small>",
    "(id = <small> OR u = <small>)",
    "region = $R {|AND id = <small>|AND a > 1}",
    "region IN ($R, {$R|'mars'}) {|AND id IN (<small>, <small>)}",
    "(region {=|<>|<} $R {OR|AND} {region = $R|id = <small>|a IS NULL}) {|AND id = <small>|AND u IN (<small>, 3)}",
    "NOT (region {=|<>} $R {OR|AND} {a > 1|region LIKE '%u%'|region = NULL})",
    "(region = $R {AND|OR} a > 1) IS {|NOT} {TRUE|FALSE}",
    "{|NOT} coalesce(region <> $R AND a > 1, {true|false|region = $R})",
    "{|NOT} CASE WHEN region = $R THEN {false|a > 1|NULL} ELSE {true|a > 1 AND region = $R} END",
    "(region, id) {|NOT} IN (($R, <small>), ($R, <small>))",
];

fn statement(generator: &mut Generator) -> (String, bool) {
    let is_query = generator.chance(45);
    // The generator's alternatives do not nest, so each level is expanded before it is inserted.
    let templates = [if is_query { QUERIES } else { CHANGES }, CONDITIONS, &TABLES, &TABLES];
    let [text, condition, x, y] = templates.map(|templates| generator.expand_one(templates, ""));
    let text = text.replace("$IF", &condition).replace("$X", &x).replace("$Y", &y);
    let text = text
        .replace("$ROW", "(<small>, $N, {0|1|2|3|NULL}, {0|1|2}, $R)")
        .replace("$N", "{<small>|<small>|<small>|NULL}")
        .replace("$R", "{'us'|'eu'|'asia'}");
    (generator.expand(&text), is_query)
}

/// Returns the rows of a statement, or its SQLSTATE. All violations of constraints are one result, because a
/// statement that has several may report any of them.
fn outcome(
    sql: &mut SqlCluster,
    session: &Connection,
    text: &str,
    is_ordered: bool,
) -> Result<Vec<Vec<String>>, &'static str> {
    let describe = |code: &'static str| if code.starts_with("23") || code == "21000" { VIOLATION } else { code };
    let mut rows = sql.try_run(session, text).map_err(|error| describe(error.state.code()))?.rows();
    if !is_ordered {
        rows.sort();
    }
    Ok(rows)
}

#[test]
fn homing_the_rows_changes_no_result() {
    let first = number("SQL_FIRST_SEED", 0);
    with_stack(|| (first..first + number("SQL_SEEDS", 1)).for_each(run_seed));
}

fn run_seed(seed: u64) {
    let (mut sql, mut generator) = (with_regions(seed), Generator::new(seed));
    let plain = sql.connect_with_settings(US, &[("search_path", "plain")]);
    sql.run(&plain, &format!("CREATE SCHEMA plain; {}", SCHEMA.replace("$WITH", "")));
    let read_committed = ("default_transaction_isolation", "read committed");
    let homed = [
        sql.connect(US),
        sql.connect_with_settings(EU, &SMALL_THRESHOLDS),
        sql.connect_with_settings(ASIA, &[read_committed]),
        sql.connect_with_settings(US, &[&SMALL_THRESHOLDS[..], &[read_committed]].concat()),
    ];
    sql.run(&homed[0], &SCHEMA.replace("$WITH", BY_ROW));
    let (statements, mut failed) = (number("SQL_STATEMENTS", 300), 0);
    for _ in 0..statements {
        let ((text, is_ordered), session) = (statement(&mut generator), generator.pick(&homed));
        let [actual, expected] = [&session, &plain].map(|it| outcome(&mut sql, it, &text, is_ordered));
        if actual != expected || expected.as_ref().is_err_and(|code| *code != VIOLATION) {
            let plan = sql.run(&session, &format!("EXPLAIN {text}")).join("\n");
            panic!("seed {seed}: {text}\ngave {actual:?} instead of {expected:?}\n{plan}");
        }
        failed += u64::from(expected.is_err());
    }
    assert!((1..statements / 2).contains(&failed), "seed {seed}: {failed} statements violated a constraint");
    for table in TABLES {
        let [actual, expected] = [&homed[0], &plain].map(|it| outcome(&mut sql, it, &format!("TABLE {table}"), false));
        assert_eq!(actual, expected, "seed {seed}: {table}");
        check_table(&mut sql, &homed[0], table);
    }
}
