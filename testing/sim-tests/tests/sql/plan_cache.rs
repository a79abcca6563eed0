//! The plan cache: how often a node parses and plans, and that a shared plan behaves like a new one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_sql_lite::{Output, SqlError};

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::limits::list;

/// Each index has another order, so the order of a result shows which one was read.
const SCHEMA: &str = "
    CREATE TABLE t (k int PRIMARY KEY, v int, flag int, s text, c char(5));
    CREATE INDEX ON t (s); CREATE INDEX ON t (v DESC) WHERE flag = 1; CREATE INDEX ON t ((v % 3), v DESC);
    INSERT INTO t SELECT g, g, g % 2, 'a' || 10 - g, 'c' || g FROM generate_series(1, 9) g";

/// Statements, the literals that replace `?` in turn, and the number of times that a plan is made or attempted.
const CASES: &[(&str, &[&str], u64)] = &[
    ("SELECT v FROM t WHERE k = ?", &["1", "-2", "3"], 1),
    ("SELECT v FROM t WHERE k = ?", &["'1'", "'x'", "'99999999999'", "' 2'"], 3),
    ("\n SELECT 'é', v FROM t WHERE k = ?;", &["'1'", "'x'"], 2),
    ("SELECT ?", &["1", "2147483648", "1.50", "'a'", "-2147483648", "-2147483649", "1.5", "'b''c'"], 4),
    ("SELECT ?::int2", &["1", "40000", "-32768", "-1"], 2),
    ("SELECT - ?", &["1", "2", "-1"], 3),
    ("SELECT 'a'\n?", &["'b'", "'c'"], 2),
    ("SELECT ?::regclass", &["'t'", "'pg_class'", "'missing'"], 2),
    ("SELECT INTERVAL ? DAY", &["'1'", "'2'"], 1),
    ("SELECT 'abcdef'::varchar(?)", &["2", "3", "2"], 2),
    ("SELECT k, -v FROM t ORDER BY ?", &["1", "2", "1", "3"], 3),
    ("SELECT k FROM t ORDER BY k LIMIT ?", &["1", "2", "-1"], 1),
    ("SELECT v + ? FROM t GROUP BY v + 1 ORDER BY 1", &["1", "2", "1"], 2),
    ("SELECT sum(v + ?), sum(v + 1) FROM t", &["1", "2", "3", "1"], 2),
    ("SELECT sum(v * ?), sum(v * 1.0) FROM t", &["1.0", "1.00"], 2),
    ("SELECT k FROM t WHERE s LIKE ?", &["'a%'", "'%1'", "'a1%'", "'a%'"], 3),
    ("SELECT k FROM t WHERE c LIKE ?", &["'c1%'", "'c2%'"], 1),
    ("SELECT k, v FROM t WHERE flag = ?", &["0", "1", "2", "1"], 2),
    ("SELECT k FROM t WHERE v % ? = 1", &["3", "4", "5", "3"], 2),
    ("SELECT k FROM t WHERE k IN (?, 2, 3, 4, 5, 6, 7, 8, 20)", &["1", "9", "2"], 1),
    ("SELECT k FROM t WHERE v = ?; SELECT v FROM t WHERE k > ?", &["1", "2"], 2),
    ("SELECT k FROM t AS OF SYSTEM TIME '-1ms' WHERE k = ?", &["1", "2"], 1),
    ("INSERT INTO t (k, c) VALUES (1, ?) ON CONFLICT (k) DO UPDATE SET c = ? RETURNING c", &["'a'", "'abcdefg'"], 1),
];

fn output(sql: &mut SqlCluster, connection: &Connection, text: &str) -> Result<Vec<Output>, SqlError> {
    sql.try_run(connection, text).map(|client| client.output)
}

/// Returns the numbers of parses and of plans on the first node during `work`.
fn count(sql: &mut SqlCluster, work: impl FnOnce(&mut SqlCluster)) -> (u64, u64) {
    let before = sql.engine(1).plan_cache_totals();
    work(sql);
    let after = sql.engine(1).plan_cache_totals();
    (after.parses - before.parses, after.plans - before.plans)
}

/// Prepares `text` under `name`, and runs it with one parameter.
fn run_extended(sql: &mut SqlCluster, connection: &Connection, name: &str, text: &str, parameter: &str) -> String {
    let (session, name, text) = (Arc::clone(&connection.session), name.to_owned(), text.to_owned());
    let parameters = [Some(Bytes::from(parameter.to_owned()))];
    sql.call(connection.node, async move {
        let (mut session, mut client) = (session.lock().await, Recorder::default());
        session.parse(&name, &text, &[]).await.unwrap();
        session.bind("", &name, &[], &parameters, &[]).await.unwrap();
        session.execute("", 0, true, &mut client).await.unwrap();
        session.sync().await.unwrap();
        client.rows().concat().join(" ")
    })
}

#[test]
fn statements_that_differ_only_in_literals_are_parsed_and_planned_once_per_node() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let first = sql.connect(1);
        sql.run(&first, SCHEMA);
        let transactions = |sql: &mut SqlCluster| {
            for k in 1..=9 {
                let (session, delta) = (sql.connect(1), 5 - k);
                sql.run(&session, "BEGIN;");
                sql.run(&session, &format!("UPDATE t SET v = v + {delta} WHERE k = {k};"));
                assert_eq!(sql.run(&session, &format!("SELECT v FROM t WHERE k={k}")), ["5"]);
                sql.run(&session, &format!("INSERT INTO t (k, v, c) VALUES ({}, {delta}, '{k}-{k}')", k + 10));
                sql.run(&session, "END;");
                sql.call(1, async move { drop(session) });
            }
        };
        assert_eq!(count(&mut sql, transactions), (5, 3));
        assert_eq!(sql.run(&first, "SELECT v, c::text FROM t WHERE k = 19"), ["-4 9-9"]);

        let prepared = |sql: &mut SqlCluster| {
            for (name, k) in [("", 1), ("", 2), ("p", 3), ("q", 4)] {
                let text = format!("SELECT {k}, $1::text, k FROM t WHERE k = '{k}'");
                assert_eq!(run_extended(sql, &first, name, &text, "x"), format!("{k} x {k}"));
            }
        };
        assert_eq!(count(&mut sql, prepared), (1, 1));
        assert_eq!(sql.run(&first, "EXECUTE p ('y')"), ["3 y 3"]);
        assert!(sql.run(&first, "EXPLAIN EXECUTE q ('y')").concat().contains("/4"));
        assert_eq!(sql.error(&first, "SELECT 1, $1::text, k FROM t WHERE k = '1'"), "42P02");
    });
}

#[test]
fn a_plan_is_shared_exactly_where_it_does_not_depend_on_the_literals() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (sessions, reference) = ([sql.connect(1), sql.connect(1)], sql.connect(1));
        sql.run(&reference, "SET enable_plan_cache = off");
        sql.run(&reference, SCHEMA);
        sql.cluster.run_for(Duration::from_secs(1));
        for (template, literals, expected) in CASES {
            let mut plans = 0;
            for (literal, session) in literals.iter().zip(sessions.iter().cycle()) {
                let text = template.replace('?', literal);
                let uncached = output(&mut sql, &reference, &text);
                plans += count(&mut sql, |sql| assert_eq!(output(sql, session, &text), uncached, "{text}")).1;
            }
            assert_eq!(plans, *expected, "{template}");
        }
    });
}

#[test]
fn a_shared_plan_follows_the_time_and_the_settings() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(1));
        sql.run(&a, "CREATE SCHEMA s; CREATE TABLE s.t AS SELECT 1 v; CREATE TABLE t AS SELECT 2 v");
        for now in ["'now'", "E'now'", "$$now$$"] {
            for _ in 0..2 {
                sql.cluster.run_for(Duration::from_millis(1));
                assert_eq!(sql.run(&a, &format!("SELECT {now}::timestamptz = now()")), ["t"], "{now}");
            }
        }
        sql.run(&b, "SET search_path = s; SET TimeZone = 'Asia/Tokyo'");
        for literal in ["'1970-01-02'", "E'1970-01-02'"] {
            let text = format!("SELECT v, extract(epoch FROM {literal}::timestamptz)::int FROM t");
            assert_eq!([sql.run(&a, &text), sql.run(&b, &text)], [["2 86400"], ["1 54000"]]);
        }
    });
}

#[test]
fn a_shared_plan_follows_the_user_the_database_and_the_schema() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(1));
        for statement in ["CREATE USER ann", "CREATE DATABASE other", "CREATE TABLE t AS SELECT 1 v"] {
            sql.run(&a, statement);
        }
        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        let other = sql.connect_as(1, "root", "other").unwrap();
        let text = "SELECT * FROM t WHERE v > 0";
        assert_eq!(sql.run(&a, text), ["1"]);
        assert_eq!((sql.error(&ann, text), sql.error(&other, text)), ("42501", "42P01"));
        sql.run(&a, "GRANT SELECT ON t TO ann");
        assert_eq!(sql.run(&ann, text), ["1"]);
        sql.run(&a, "REVOKE SELECT ON t FROM ann");
        assert_eq!(sql.error(&ann, text), "42501");

        sql.run(&a, "BEGIN; CREATE TABLE u AS SELECT 1 v");
        assert_eq!(sql.run(&a, "TABLE u"), ["1"]);
        assert_eq!(sql.error(&b, "TABLE u"), "42P01");
        sql.run(&a, "ROLLBACK");

        assert_eq!(sql.run(&b, text), ["1"]);
        sql.run(&a, "BEGIN; ALTER TABLE t ADD w int DEFAULT 2");
        assert_eq!(sql.run(&a, text), ["1 2"]);
        sql.run(&a, "COMMIT");
        assert_eq!(sql.run(&b, text), ["1 2"]);

        // The statement is parsed only when its old plan turns out to be invalid.
        sql.run(&a, "ALTER TABLE t DROP v");
        let indented = format!("  {text}");
        assert_eq!(sql.try_run(&b, &indented).unwrap_err().offset, indented.find('v'));
    });
}

#[test]
fn a_user_with_many_statements_neither_fills_the_memory_nor_evicts_the_plans_of_others() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE USER ann");
        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        sql.run(&root, "SELECT 1");
        // The shape and the plan of each statement take more than 56 kB, and the cache has 16 MiB.
        let columns = list(&format!("E'{}'::text IS NULL", "x".repeat(1000)), 28);
        for number in 0..300 {
            sql.run(&ann, &format!("SELECT {columns} AS c{number}"));
        }
        let bytes = sql.engine(1).plan_cache_totals().bytes;
        assert!((8 << 20..=16 << 20).contains(&bytes), "{bytes}");
        assert_eq!(count(&mut sql, |sql| drop(sql.run(&root, "SELECT 2"))), (0, 0));
        assert_eq!(count(&mut sql, |sql| drop(sql.run(&ann, &format!("SELECT {columns} AS c0")))), (1, 1));
    });
}

#[test]
fn a_statement_gets_another_plan_only_for_values_that_change_its_estimates() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, "CREATE TABLE t (k int PRIMARY KEY, v int, w int); CREATE INDEX ON t (v)");
        sql.run(
            &session,
            r#"ALTER TABLE t INJECT STATISTICS '{"rows": 1000000, "columns": {"k": {"histogram": ["0", "1000000"]},
               "v": {"distinct": 10000, "common": [["1", 0.9]], "histogram": ["2", "10000"]}}}'"#,
        );
        for (template, values, expected) in [
            ("SELECT * FROM t WHERE k = ? AND v = ?", ["1", "5", "2000000", "7"], 1),
            ("SELECT * FROM t WHERE v = ?", ["5", "1", "7", "1"], 2),
            ("SELECT * FROM t WHERE v > 1 AND v < ?", ["40", "9000", "50", "8000"], 2),
            ("SELECT * FROM t ORDER BY v LIMIT ?", ["10", "500000", "12", "9"], 2),
        ] {
            let literals = |sql: &mut SqlCluster| {
                values.iter().for_each(|value| drop(sql.run(&session, &template.replace('?', value))));
            };
            assert_eq!(count(&mut sql, literals).1, expected, "{template}");
            // The plan for unknown parameters may be a further one.
            let parameters = |sql: &mut SqlCluster| {
                values.iter().for_each(|it| drop(run_extended(sql, &session, "", &template.replace('?', "$1"), it)));
            };
            let plans = count(&mut sql, parameters).1;
            assert!(plans == expected || (expected > 1 && plans == expected + 1), "{template}: {plans} plans");
        }
        sql.run(&session, "PREPARE p AS SELECT * FROM t WHERE v = $1");
        for (value, expected) in [(5, "Index Scan"), (1, "Seq Scan"), (7, "Index Scan")] {
            let plan = sql.run(&session, &format!("EXPLAIN EXECUTE p ({value})")).join("\n");
            assert!(plan.contains(expected), "{value}:\n{plan}");
        }
    });
}

#[test]
fn the_decoders_of_a_shared_plan_follow_its_indexes_and_missing_values() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let sessions = [sql.connect_read_committed(1), sql.connect_read_committed(1)];
        sql.run(&sessions[0], "CREATE TABLE t (k int PRIMARY KEY, u int UNIQUE, v text); INSERT INTO t VALUES (1, 2)");
        for missing in ["a".to_owned(), "b".repeat(5000), "c".to_owned()] {
            sql.run(&sessions[0], &format!("ALTER TABLE t DROP v, ADD v text DEFAULT '{missing}'"));
            for session in &sessions {
                assert_eq!(sql.run(session, "SELECT v FROM t WHERE k = 1"), [missing.as_str()]);
                // The scan decodes the secondary index, and the lock decodes the primary one.
                assert_eq!(sql.run(session, "SELECT k, u FROM t WHERE u = 2 FOR UPDATE SKIP LOCKED"), ["1 2"]);
            }
        }
    });
}

#[test]
fn sessions_count_a_repeated_statement_in_one_entry_also_after_a_reset() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let sessions = [sql.connect(1), sql.connect(1)];
        sql.run(&sessions[0], "CREATE EXTENSION pg_stat_statements");
        for _ in 0..2 {
            for session in sessions.iter().cycle().take(6) {
                sql.run(session, "SELECT 1 AS counted");
            }
            let calls = "SELECT calls FROM pg_stat_statements WHERE query LIKE '%counted'";
            assert_eq!(sql.run(&sessions[0], calls), ["6"]);
            sql.run(&sessions[0], "SELECT pg_stat_statements_reset()");
        }
    });
}

#[test]
fn parameters_are_read_with_the_current_settings_and_transaction_time() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, "BEGIN; SET LOCAL timezone = 'Asia/Tokyo'; SET LOCAL datestyle = 'ISO, DMY'");
        sql.cluster.run_for(Duration::from_secs(1));
        for (value, expected) in [("now", "now()"), ("02/01/2020 09:00", "'2020-01-02 00:00Z'")] {
            let query = format!("SELECT $1::timestamptz = {expected}");
            assert_eq!(run_extended(&mut sql, &session, "", &query, value), "t", "{value}");
        }
    });
}
