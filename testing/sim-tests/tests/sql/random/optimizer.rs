//! Compares random joins and subqueries under random statistics with the same statements without the optimizer.
//!
//! The tables have few small integers and many NULLs, so that rows match often. Each result is independent of the plan,
//! apart from its order. The statistics have nothing to do with the rows, and make the planner try all its methods.

use super::generator::Generator;
use super::{connect, number};
use crate::sql::harness::{Connection, SqlCluster, with_stack};

/// The number of sets of statistics of one seed, and of the statements for each.
const ROUNDS: usize = 8;
const STATEMENTS: usize = 15;
const TABLES: [&str; 3] = ["r", "s", "t"];
const SCHEMA: &str = "
    CREATE TABLE r (id int PRIMARY KEY, a int, b int, c int NOT NULL); CREATE INDEX ON r (a); CREATE INDEX ON r (b, c);
    CREATE TABLE s (id int, a int, b int, c int NOT NULL, PRIMARY KEY (c, id)); CREATE INDEX ON s (a DESC) INCLUDE (b);
    CREATE TABLE t (id int UNIQUE, a int, b int, c int NOT NULL); CREATE INDEX ON t (b) WHERE b IS NOT NULL;
    CREATE INDEX ON t (a) WHERE a > 0; CREATE INDEX ON t (c) WHERE b IN (0, 1, 2)";

#[test]
fn the_optimizer_changes_no_result_whatever_the_statistics_are() {
    let first = number("SQL_FIRST_SEED", 0);
    with_stack(|| (first..first + number("SQL_SEEDS", 1)).for_each(run_seed));
}

fn run_seed(seed: u64) {
    let (mut sql, mut generator) = (SqlCluster::new(seed), Generator::new(seed));
    // Every other seed spills.
    let (optimized, reference) =
        (if seed.is_multiple_of(2) { sql.connect(1) } else { connect(&mut sql) }, sql.connect(1));
    sql.run(&reference, "SET enable_optimizer = off");
    sql.run(&optimized, SCHEMA);
    for table in TABLES {
        let row = |id| generator.expand(&format!("({id}, {{0|1|2|3|NULL}}, {{0|1|2|5|NULL}}, {{0|1|2}})"));
        sql.run(&optimized, &format!("INSERT INTO {table} VALUES {}", (0..6).map(row).collect::<Vec<_>>().join(", ")));
    }
    for round in 0..ROUNDS {
        for table in TABLES.into_iter().filter(|_| round > 0) {
            sql.run(&optimized, &statistics(&mut generator, table));
        }
        for _ in 0..STATEMENTS {
            let (text, is_ordered) = statement(&mut generator);
            let [actual, expected] = [&optimized, &reference].map(|it| outcome(&mut sql, it, &text, is_ordered));
            if actual != expected || expected.as_ref().is_err_and(|code| *code != "21000") {
                let plan = sql.run(&optimized, &format!("EXPLAIN {text}")).join("\n");
                panic!("seed {seed}: {text}\ngave {actual:?} instead of {expected:?}\n{plan}");
            }
        }
    }
}

/// Returns the rows or the SQLSTATE of a statement, and undoes its changes.
fn outcome(
    sql: &mut SqlCluster,
    session: &Connection,
    text: &str,
    is_ordered: bool,
) -> Result<Vec<Vec<String>>, &'static str> {
    sql.run(session, "BEGIN");
    let result = sql.try_run(session, text);
    sql.run(session, "ROLLBACK");
    let mut rows = result.map_err(|error| error.state.code())?.rows();
    if !is_ordered {
        rows.sort();
    }
    Ok(rows)
}

fn statistics(generator: &mut Generator, table: &str) -> String {
    let column = |name: &str| {
        let fields = r#""distinct": {1|3|50|5000|1000000}, "null_fraction": {0|0|0.5|1},
            "common": [{|["1", 0.9]|["0", 0.001], ["2", 0.3]}], "histogram": [{|"0", "3"|"-9", "1", "1", "900000"}]"#;
        format!(r#""{name}": {{{}}}"#, generator.expand(fields))
    };
    let columns = ["id", "a", "b", "c"].map(column).join(", ");
    let rows = generator.expand("{0|1|20|2000|100000|50000000}");
    format!(r#"ALTER TABLE {table} INJECT STATISTICS '{{"rows": {rows}, "columns": {{{columns}}}}}'"#)
}

/// Returns a statement, and whether the order of its rows is defined.
fn statement(generator: &mut Generator) -> (String, bool) {
    let mut scope = Vec::new();
    if generator.chance(15) {
        let (table, alias) = (generator.pick(&TABLES), generator.alias());
        scope.push(alias.clone());
        let action = match generator.chance(50) {
            true => format!("UPDATE {table} {alias} SET b = {}", scalar(generator, &scope, 1)),
            false => format!("DELETE FROM {table} {alias}"),
        };
        return (format!("{action} WHERE {} RETURNING *", condition(generator, &scope, 1)), false);
    }
    let count = 1 + generator.below(4);
    let from = joins(generator, &mut scope, count);
    let filter = condition(generator, &scope, if count > 2 { 1 } else { 2 });
    let (first, second) = (column(generator, &scope), column(generator, &scope));
    let rows = format!("SELECT {first} AS x, {second} AS y FROM {from} WHERE {filter}");
    let value = scalar(generator, &scope, 1);
    match generator.below(9) {
        0 | 5 => {
            let template = generator.pick(&[
                "$ROWS ORDER BY 1 {|DESC}, 2",
                "$ROWS ORDER BY 1 {|DESC}, 2 DESC",
                "$ROWS UNION ALL SELECT id, a FROM {r|s|t} ORDER BY 1 {|DESC}, 2",
                "SELECT x, sum(y) FROM ($ROWS) z GROUP BY 1 ORDER BY 1 {|DESC}",
            ]);
            (generator.expand(template).replace("$ROWS", &rows) + &generator.expand(" LIMIT {1|4} {|OFFSET 1}"), true)
        }
        1 => {
            let (table, limit) = (generator.pick(&TABLES), generator.expand("{|LIMIT 5}"));
            let count = format!("(SELECT count(*) FROM {table} WHERE a {} x)", generator.expand("{=|>}"));
            (format!("SELECT x, y, {count} FROM ({rows} ORDER BY 2, 1 {limit}) z"), true)
        }
        // This fails if any row has several matches.
        2 => {
            let (table, key) = (generator.pick(&TABLES), generator.expand("{id|id|a}"));
            let value = format!("(SELECT b FROM {table} WHERE {key} = {first})");
            (format!("SELECT {second}, {value} FROM {from} WHERE {filter}"), false)
        }
        3 => {
            let (own, rest) = subquery(generator, &scope, 1);
            let template = generator.pick(&[
                "SELECT count(*) AS x, sum($C) + 1 AS y $REST",
                "SELECT $C AS x, count(*) AS y $REST GROUP BY 1 {|HAVING count(*) > 1}",
                "SELECT {|DISTINCT} $C AS x, 1 AS y $REST",
                "SELECT $C AS x, 1 AS y $REST ORDER BY 1 {|DESC} LIMIT {0|1|2} {|OFFSET 1}",
                "SELECT $C AS x, rank() OVER (ORDER BY $C) AS y $REST",
            ]);
            let lateral = generator.expand(template).replace("$C", &column(generator, &own)).replace("$REST", &rest);
            let (kind, on) = (generator.expand("{|LEFT}"), generator.expand("{true|true|z.x > 1}"));
            (format!("SELECT {first}, z.* FROM {from} {kind} JOIN LATERAL ({lateral}) z ON {on} WHERE {filter}"), false)
        }
        4 => {
            let (own, rest) = subquery(generator, &scope, 1);
            let limit = generator.expand("{|LIMIT 2}");
            let array = format!("ARRAY(SELECT {} {rest} ORDER BY 1 DESC {limit})", column(generator, &own));
            (format!("SELECT {first}, {array} FROM {from} WHERE {filter}"), false)
        }
        _ => (format!("SELECT {first}, {second}, {value} FROM {from} WHERE {filter}"), false),
    }
}

/// Returns a `FROM` clause with `count` items, and adds their aliases to `scope`.
fn joins(generator: &mut Generator, scope: &mut Vec<String>, count: usize) -> String {
    let (outer, mut text) = (scope.len(), String::new());
    for position in 0..count {
        let (item, alias) = (relation(generator), generator.alias());
        if position == 0 {
            text = format!("{item} {alias}");
        } else {
            let own = std::slice::from_ref(&alias);
            let (left, right) = (column(generator, &scope[outer..]), column(generator, own));
            let more = match generator.below(6) {
                0 => format!("AND {}", comparison(generator, &[&scope[outer..], own].concat())),
                1 => format!("OR {left} = {}", column(generator, own)),
                _ => String::new(),
            };
            let kind = generator.expand("{||||LEFT|LEFT|RIGHT|FULL}");
            text = format!("{text} {kind} JOIN {item} {alias} ON {left} = {right} {more}");
        }
        scope.push(alias);
    }
    text
}

/// Returns a table or a subquery with the columns of a table.
fn relation(generator: &mut Generator) -> String {
    if generator.chance(70) {
        return generator.pick(&TABLES).to_owned();
    }
    let template = generator.pick(&[
        "(SELECT id, a, b + 1 AS b, c FROM {r|s|t})",
        "(SELECT * FROM r WHERE c = 1 {UNION|UNION ALL|EXCEPT|INTERSECT ALL} SELECT * FROM {r|s|t})",
        "(SELECT min(id) AS id, a, count(b)::int AS b, max(c) AS c FROM {r|s|t} GROUP BY a)",
        "(WITH w AS (SELECT * FROM {r|s|t} WHERE id > 0) TABLE w)",
        "(SELECT DISTINCT ON (a) * FROM {r|s|t} ORDER BY a, id)",
        "(SELECT id, a, (sum(b) OVER (PARTITION BY a))::int AS b, c FROM {r|s|t})",
        "(SELECT * FROM {r|s|t} ORDER BY id LIMIT 4)",
    ]);
    generator.expand(template)
}

fn column(generator: &mut Generator, scope: &[String]) -> String {
    format!("{}.{}", generator.pick(scope), generator.expand("{id|id|a|a|b|c}"))
}

fn comparison(generator: &mut Generator, scope: &[String]) -> String {
    let left = column(generator, scope);
    match generator.below(3) {
        0 => format!("{left} {} {}", generator.expand("{=|=|<|>=|<>}"), column(generator, scope)),
        _ => left + &generator.expand(" {= 1|= 2|= 1 + 1|> 0|<= 2|IN (0, 2, 5)|IS NULL|IS NOT NULL|BETWEEN 1 AND 3}"),
    }
}

fn condition(generator: &mut Generator, scope: &[String], depth: u32) -> String {
    let mut simple = || comparison(generator, scope);
    let [a, b, c] = [simple(), simple(), simple()];
    let test = match generator.below(if depth == 0 { 4 } else { 12 }) {
        0 => return a,
        1 => return format!("({a} OR {b})"),
        2 => return format!("({a} AND {b} OR {c} AND {a})"),
        3 => return format!("({a} AND {b} OR {c})"),
        4 | 5 => format!("{} EXISTS (SELECT {})", generator.expand("{|NOT}"), subquery(generator, scope, depth).1),
        6 | 7 => {
            let (own, rest) = subquery(generator, scope, depth);
            let operator = generator.expand("{IN|IN|NOT IN|NOT IN|<> ALL|> ANY|>= ALL}");
            let (distinct, grouped) = generator.pick(&[("", ""), ("", ""), ("DISTINCT", ""), ("", "GROUP BY 1")]);
            let (left, right) = (column(generator, scope), column(generator, &own));
            format!("{left} {operator} (SELECT {distinct} {right} {rest} {grouped})")
        }
        8 => {
            let (own, rest) = subquery(generator, scope, depth);
            let [outer, inner] = [scope, &own[..]].map(|it| [column(generator, it), column(generator, it)].join(", "));
            format!("({outer}) {} IN (SELECT {inner} {rest})", generator.expand("{|NOT|NOT}"))
        }
        _ => format!("{} {} {}", column(generator, scope), generator.expand("{=|>=}"), scalar(generator, scope, depth)),
    };
    match generator.below(5) {
        0 => format!("({a} OR {test})"),
        1 => format!("({test}) IS NOT {}", generator.expand("{TRUE|FALSE|NULL}")),
        2 => format!("{a} AND {test}"),
        _ => test,
    }
}

/// Returns the aliases of a subquery, and its text from `FROM` on.
fn subquery(generator: &mut Generator, outer: &[String], depth: u32) -> (Vec<String>, String) {
    let (mut scope, count) = (outer.to_vec(), if generator.chance(20) { 2 } else { 1 });
    let from = joins(generator, &mut scope, count);
    let own = scope[outer.len()..].to_vec();
    let mut conditions = vec!["true".to_owned()];
    if generator.chance(75) {
        let operator = generator.expand("{=|=|=|=|>|<>}");
        conditions.push(format!("{} {operator} {}", column(generator, &own), column(generator, outer)));
    }
    if generator.chance(50) {
        let visible = if generator.chance(70) { &own } else { &scope };
        conditions.push(condition(generator, visible, depth - 1));
    }
    (own, format!("FROM {from} WHERE {}", conditions.join(" AND ")))
}

/// Returns a subquery with at most one row.
fn scalar(generator: &mut Generator, scope: &[String], depth: u32) -> String {
    let (own, rest) = subquery(generator, scope, depth);
    let template = generator.pick(&[
        "(SELECT {count(*)|count($C)|sum($C)|min($C)|count(DISTINCT $C)|max($C) + count(*)} $REST)",
        "(SELECT count(*) FILTER (WHERE $C > 0) $REST {|HAVING count(*) = 0|HAVING sum($C) > 1})",
        "(SELECT $C $REST ORDER BY 1 {|DESC} LIMIT 1)",
    ]);
    generator.expand(template).replace("$C", &column(generator, &own)).replace("$REST", &rest)
}
