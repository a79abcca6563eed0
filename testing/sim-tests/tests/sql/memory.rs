//! Memory: what statements, sessions and jobs really allocate, the shares of users, and eviction.

use std::time::Duration;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::limits::{list, memory_bytes};
use crate::allocator::{peak_growth, thread_bytes};

const MIB: usize = 1 << 20;

/// Returns `item(0)`, `item(1)` and so on, with `separator` between them.
pub(super) fn numbered(count: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect::<Vec<_>>().join(separator)
}

/// Runs `text(0)`, `text(1)` and so on until one runs out of memory.
#[track_caller]
fn fill(sql: &mut SqlCluster, connection: &Connection, count_max: usize, text: impl Fn(usize) -> String) {
    let error = (0..count_max).find_map(|number| sql.try_run(connection, &text(number)).err());
    assert_eq!(error.as_ref().map(|error| error.state.code()), Some("53200"), "{}: {error:?}", text(0));
}

/// Each statement would keep 100 MB or more, in a different place.
#[test]
fn large_values_are_charged_wherever_a_statement_keeps_them() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let large = "repeat('x', 1000000)";
        let columns = |definition: &str| numbered(100, ", ", |n| format!("c{n} text {definition}"));
        sql.run(&a, &format!("CREATE TABLE t (k int PRIMARY KEY, v text); INSERT INTO t VALUES (1, {large})"));
        sql.run(&a, &format!("CREATE TABLE g (k int, {})", columns(&format!("GENERATED ALWAYS AS ({large}) STORED"))));
        sql.run(&a, "CREATE TABLE u (k int); CREATE UNIQUE INDEX ON u (repeat(k::text, 1000000))");
        sql.run(&a, &format!("PREPARE p AS SELECT {}", numbered(100, ", ", |n| format!("${} = ''", n + 1))));
        sql.run(&a, "SET statement_memory = '4MB'");
        let nested = |open: &str, close: &str| format!("{}SELECT 1{}", open.repeat(14), close.repeat(14));
        let statements = [
            format!("SELECT {}", list("ARRAY(SELECT repeat('x', 99999) FROM generate_series(1, 10)) IS NULL", 100)),
            format!("SELECT {}", list(&format!("(SELECT {large}) IS NULL"), 100)),
            format!("SELECT ARRAY[{}]", list(&format!("set_config('a.b', '', true) || {large}"), 100)),
            format!("SELECT max(length(v)) FROM ({}) u", numbered(100, " UNION ALL ", |_| "SELECT v FROM t".into())),
            format!("EXECUTE p ({})", list(large, 100)),
            "INSERT INTO g (k) VALUES (1)".to_owned(),
            nested("WITH w AS (UPDATE t SET (k, v) = (", ")) SELECT 1"),
        ];
        for text in &statements {
            let (result, peak) = peak_growth(|| sql.try_run(&a, text).map(drop));
            let state = result.map_err(|error| error.state.code());
            assert!(state == Err("53200") && peak < 32 * MIB, "{state:?} after {peak} bytes: {text:.100}");
        }
        // The keys are rejected as too long before they are copied.
        let insert = "INSERT INTO u SELECT generate_series(1, 100) ON CONFLICT DO NOTHING";
        let (state, peak) = peak_growth(|| sql.error(&a, insert));
        assert!(state == "54000" && peak < 32 * MIB, "{state} after {peak} bytes");
        // A value counts only while it is in use, and only once in the first container that keeps it.
        assert_eq!(sql.run(&a, &format!("SELECT count(*) FROM generate_series(1, 50) WHERE {large} <> ''")), ["50"]);
        let sorted = "SELECT g, repeat('x', 100000) x FROM generate_series(1, 30) g ORDER BY x, -g OFFSET 0";
        assert_eq!(sql.run(&a, &format!("SELECT count(x) FROM ({sorted}) s")), ["30"]);
    });
}

/// Each list would take 12 MB or more as a syntax tree.
#[test]
fn long_lists_take_little_memory() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let numbers = numbered(20_000, ", ", |n| n.to_string());
        let rows = numbered(5000, ", -- row\n", |n| format!("(-{n}, 'é'',', NULL::int)"));
        for (text, expected) in [
            (format!("SELECT 19999 IN ({numbers}), 20000 IN (1, 2)"), "t f"),
            (format!("SELECT cardinality(ARRAY[{numbers}]::int8[])"), "20000"),
            (format!("SELECT sum(k), max(v) FROM (VALUES {rows}) t (k, v, w)"), "-12497500 é',"),
        ] {
            let (result, peak) = peak_growth(|| sql.run(&a, &text));
            assert!(result == [expected] && peak < 10 * MIB, "{result:?} after {peak} bytes: {text:.50}");
        }
    });
}

#[test]
fn long_lists_keep_their_meaning_and_the_positions_of_errors() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int DEFAULT 7)");
        let (keys, rows) = (numbered(1100, ", ", |n| n.to_string()), numbered(400, ",", |n| format!("({n}, DEFAULT)")));
        sql.run(&a, &format!("INSERT INTO t VALUES {rows} ON CONFLICT DO NOTHING; DELETE FROM t WHERE k = 0"));
        let query = format!("SELECT sum(v) FROM t WHERE k IN ({keys}) AND k NOT IN ({}, 1)", list("-1", 100));
        for prefix in ["", "CREATE VIEW w AS ", "PREPARE p AS "] {
            sql.run(&a, &format!("{prefix}{query}"));
        }
        for text in [&query[..], "TABLE w", "EXECUTE p"] {
            assert_eq!(sql.run(&a, text), ["2786"]);
        }
        sql.run(&a, &format!("SELECT k INTO u FROM t WHERE k IN ({keys})"));
        sql.run(&a, &format!("SELECT FROM t AS OF SYSTEM TIME '-1ms' WHERE k IN ({keys})"));
        for (text, state) in [
            (format!("SELECT 1 IN ({keys}, wrong)"), "42703"),
            (format!("SELECT 1 IN ({keys}), wrong"), "42703"),
            (format!("INSERT INTO t VALUES {rows}, (wrong, 1)"), "42703"),
            (format!("DELETE FROM t; COMMIT; SELECT 1 IN ({keys} wrong)"), "42601"),
        ] {
            let error = sql.try_run(&a, &text).unwrap_err();
            assert_eq!((error.state.code(), error.offset), (state, text.find("wrong")), "{text:.30}");
        }
        assert_eq!(sql.run(&a, "SELECT count(*) FROM t"), ["399"]);
        // Within its part, this bit string has the location that the placeholder has in the query string.
        assert_eq!(sql.error(&a, &format!("SELECT 1 IN (1 IN (B''), {keys})")), "0A000");
    });
}

#[test]
fn the_temporary_memory_of_a_function_call_is_limited() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        // The call builds 5 MB before it fails, so no value of that size is ever charged.
        let text = "SELECT format(repeat('%1$s', 50) || '%', repeat('x', 100000))";
        flotilla_sim::THREAD_BYTES.set(thread_bytes);
        assert_eq!(sql.error(&a, text), "22023");
        flotilla_sim::THREAD_BYTES.set(|| thread_bytes().wrapping_mul(100));
        assert_eq!(sql.error(&a, text), "53200");
        assert_eq!(sql.run(&a, "SELECT 1"), ["1"]);
    });
}

/// Each cursor is left where it used to keep far more than was charged for it.
#[test]
fn a_cursor_keeps_no_more_than_is_charged() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 1000)");
        let union = |query: &str, count| numbered(count, " UNION ALL ", |_| format!("({query})"));
        sql.run(&a, &format!("CREATE VIEW v AS {}", union("SELECT", 70)));
        sql.run(&a, &format!("CREATE VIEW w AS SELECT {}", numbered(100, ", ", |n| format!("1 c{n}"))));
        // The optimizer would remove the columns of the joins.
        sql.run(&a, "SET enable_optimizer = off");
        let groups = format!("{}a+{}", "(".repeat(20), ")".repeat(20));
        let queries = [
            ("SELECT FROM generate_series(1, 60000)".to_owned(), "COMMIT; BEGIN; MOVE ALL c"),
            (union("SELECT k FROM t", 25), "MOVE 24500 c"),
            (union("SELECT g FROM generate_series(1, 9000) g ORDER BY g", 20), "MOVE 171001 c"),
            (union("TABLE v", 100), "MOVE 1 c"),
            (format!("SELECT FROM w {}", numbered(100, " ", |n| format!("FULL JOIN w w{n} ON true"))), "MOVE 1 c"),
            (format!("SELECT regexp_matches('a ' || repeat('a', 50000), '{groups}', 'g') IS NULL"), "MOVE 1 c"),
            ("SELECT ('[' || repeat('[[[0]]],', 5000) || '0]')::jsonb j, generate_series(1, 2)".to_owned(), "MOVE 1 c"),
        ];
        for (query, step) in queries {
            sql.run(&a, "BEGIN");
            sql.run(&a, &format!("DECLARE c CURSOR WITH HOLD FOR {query}"));
            sql.run(&a, step);
            let (real, charged) = (thread_bytes(), memory_bytes(&a));
            sql.run(&a, "CLOSE c");
            let (real, charged) = (real.wrapping_sub(thread_bytes()), charged.saturating_sub(memory_bytes(&a)));
            assert!(real.cast_signed() < (charged + MIB / 2).cast_signed(), "{real} for {charged}: {query:.60}");
            sql.run(&a, "ROLLBACK");
        }
    });
}

#[test]
fn text_that_repeats_a_large_part_is_bounded() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let copy = format!("COPY (SELECT {}) TO STDOUT (NULL '{}')", list("NULL", 1000), "x".repeat(200_000));
        assert_eq!(sql.error(&a, &copy), "54000");
        let error = sql.try_run(&a, "SELECT repeat('x', 1000000)::int").unwrap_err();
        assert!(error.message.len() < 20_000, "{}", error.message.len());
        assert_eq!(sql.error(&a, &format!("SELECT 1{}", "/*".repeat(200_000))), "54001");
    });
}

#[test]
fn an_index_build_that_needs_too_much_memory_fails_and_is_not_repeated() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t AS SELECT a FROM generate_series(1, 100) a");
        let many = list("repeat('x', 15000000 + a)", 32);
        for (keys, expected, peak_max) in [("repeat(a::text, 2000000)", "54000", 32), (&many, "53200", 256)] {
            let (state, peak) = peak_growth(|| sql.error(&a, &format!("CREATE INDEX i ON t ({keys})")));
            assert!(state == expected && peak < peak_max * MIB, "{state} after {peak} bytes");
            assert_eq!(sql.run(&a, "SELECT to_regclass('i')"), ["NULL"]);
        }
    });
}

#[test]
fn the_settings_and_descriptors_that_savepoints_keep_are_charged() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "BEGIN");
        let set = "SELECT count(set_config('a.b' || g, repeat('x', 60000), false)) FROM generate_series(1, 50) g";
        fill(&mut sql, &a, 30, |_| format!("{set}; SAVEPOINT s"));
        sql.run(&a, "ROLLBACK");
        assert!(memory_bytes(&a) < MIB, "{}", memory_bytes(&a));

        sql.run(&a, "BEGIN; CREATE TABLE t (k int); ALTER TABLE t ADD v text DEFAULT repeat('x', 7000000)");
        fill(&mut sql, &a, 30, |n| format!("COMMENT ON TABLE t IS '{n}'; SAVEPOINT s"));
        sql.run(&a, "ROLLBACK");
        assert!(memory_bytes(&a) < MIB, "{}", memory_bytes(&a));
    });
}

#[test]
fn the_catalog_and_each_table_definition_have_a_maximum_size() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let column = "text DEFAULT repeat('x', 7000000)";
        let table = |n| format!("CREATE TABLE t{n} (); ALTER TABLE t{n} ADD v {column}");
        sql.run(&a, &format!("BEGIN; {}", table(0)));
        assert_eq!(sql.error(&a, &format!("ALTER TABLE t0 ADD w {column}")), "54000");
        sql.run(&a, &format!("ROLLBACK; BEGIN; {}", numbered(10, "; ", table)));
        let error = sql.try_run(&a, "COMMIT").unwrap_err();
        assert!(error.message.contains("the catalog would need"), "{error}");
    });
}

#[test]
fn cursors_of_different_catalog_versions_share_the_unchanged_descriptors() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (); CREATE TABLE l (); ALTER TABLE l ADD v text DEFAULT repeat('x', 400000)");
        let prepare = |sql: &mut SqlCluster, number: usize| {
            sql.run(&a, &format!("COMMENT ON TABLE t IS '{number}'"));
            sql.run(&a, &format!("DECLARE c{number} CURSOR WITH HOLD FOR SELECT"));
        };
        prepare(&mut sql, 0);
        let ((), peak) = peak_growth(|| (1..=20).for_each(|number| prepare(&mut sql, number)));
        assert!(peak < 20 * 400_000 * 3 / 4, "{peak}");
    });
}

/// Declares ever smaller cursors until not even the smallest fits.
fn fill_with_cursors(sql: &mut SqlCluster, connection: &Connection) {
    for bytes in [15_000_000, 1_000_000, 50_000, 1] {
        let query = format!("SELECT repeat('x', {bytes})");
        fill(sql, connection, 200, |n| format!("DECLARE c{bytes}_{n} CURSOR WITH HOLD FOR {query}"));
    }
}

#[test]
fn a_user_who_fills_the_memory_leaves_some_for_others_and_for_administrators() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        let users = ["ann", "bob", "cal", "dee", "eve", "fay"];
        for user in users {
            sql.run(&root, &format!("CREATE USER {user}"));
        }
        let hogs = users.map(|user| sql.connect_as(1, user, "flotilla").unwrap());
        fill_with_cursors(&mut sql, &hogs[0]);
        let sort = "SELECT count(*) FROM (SELECT g FROM generate_series(1, 5000) g ORDER BY -g OFFSET 0) s";
        assert_eq!(sql.run(&hogs[1], sort), ["5000"]);

        // Not even many users together with another session of the administrator can take the reserve.
        let other_root = sql.connect(1);
        hogs[1..].iter().chain([&other_root]).for_each(|hog| fill_with_cursors(&mut sql, hog));
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'ann'";
        assert_eq!(sql.run(&root, terminate), ["t"]);
    });
}

#[test]
fn eviction_fails_a_statement_or_a_job_and_ends_an_idle_session() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        let engines = [1, 2, 3].map(|node| sql.engine(node));
        let sleep = sql.start(&a, "SELECT pg_sleep(60), x FROM repeat('x', 1000000) x", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(1));
        let consumer = engines[0].memory_consumers().remove(0);
        assert!(&*consumer.user == "root" && consumer.bytes > 1_000_000, "{} has {}", consumer.user, consumer.bytes);
        consumer.evict();
        assert_eq!(sql.wait(&sleep).unwrap_err().state.code(), "53200");

        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1)");
        sql.run(&b, "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT * FROM t FOR UPDATE");
        let build = sql.start(&a, "CREATE INDEX ON t (octet_length(repeat(k::text, 2000000)))", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(5));
        let sessions = engines.iter().zip([1, 1, 0]);
        let jobs: Vec<_> = sessions.flat_map(|(engine, count)| engine.memory_consumers().split_off(count)).collect();
        assert_eq!(jobs.len(), 1);
        jobs[0].evict();
        sql.run(&b, "ROLLBACK");
        assert_eq!(sql.wait(&build).unwrap_err().state.code(), "53200");

        engines[1].memory_consumers().iter().for_each(|consumer| consumer.evict());
        let reason = b.session.try_lock().unwrap().cancel_handle().termination();
        assert_eq!(reason.map(|reason| reason.state.code()), Some("53200"));
    });
}
