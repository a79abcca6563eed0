//! Statements whose rows do not fit in memory. `sql-lite/cases/spill.slt` checks the results of each operator.

use std::sync::Arc;

use flotilla_sim::IS_SPILL_DISK_FULL;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::limits::cancel_after;
use crate::allocator::peak_growth;

/// 3,000 distinct rows of a kilobyte each.
const WIDE: &str = "(SELECT g, g || repeat('x', 1000) AS v FROM generate_series(1, 3000) g OFFSET 0)";

/// Returns a query for each operator that keeps all rows of [`WIDE`]. Each has the result 3000.
fn queries() -> Vec<String> {
    let over = |query: &str| format!("SELECT count(v) FROM ({} OFFSET 0) q", query.replace("wide", WIDE));
    let queries = [
        "SELECT v FROM wide w ORDER BY -g",
        "SELECT DISTINCT v FROM wide w",
        "SELECT v FROM wide w GROUP BY v",
        "SELECT unnest(vs) v FROM (SELECT array_agg(v) vs FROM wide w GROUP BY g % 100) s",
        "SELECT generate_series(1, n) v FROM (SELECT count(DISTINCT v) n FROM wide w) s",
        "SELECT a.v FROM wide a FULL JOIN wide b ON a.v = b.v",
        "SELECT b.v FROM (VALUES (0)) a (k) LEFT JOIN wide b ON a.k = b.g / 10000",
        "SELECT b.v FROM (VALUES (0), (5000)) a (k) LEFT JOIN wide b ON b.g > a.k",
        "SELECT v FROM wide a INTERSECT ALL SELECT v FROM wide b",
        "SELECT max(v) OVER () v FROM wide w",
        "SELECT v FROM wide a WHERE (v IN (SELECT v FROM wide b)) IS TRUE",
        "WITH c AS MATERIALIZED (SELECT v FROM wide w) SELECT v FROM c",
        "WITH RECURSIVE r AS (SELECT v FROM wide w UNION SELECT v FROM r) SELECT v FROM r",
    ];
    queries.map(over).into()
}

/// Returns the rows of `query`, which must yield or wait at most `polls_max` times.
fn run_within(sql: &mut SqlCluster, connection: &Connection, query: &str, polls_max: usize) -> Vec<Vec<String>> {
    let (session, query) = (Arc::clone(&connection.session), query.to_owned());
    let rows = sql.call(connection.node, async move {
        let (mut session, mut client) = (session.lock().await, Recorder::default());
        let cancel = session.cancel_handle();
        let (result, _) = cancel_after(polls_max, &cancel, session.simple_query(&query, &mut client)).await;
        result.map(|()| client.rows())
    });
    rows.unwrap()
}

#[test]
fn every_operator_handles_more_rows_than_its_statement_has_memory() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_with_settings(1, &[("statement_memory", "1MB")]);
        let without_disk = sql.connect_with_settings(1, &[("statement_memory", "1MB"), ("temp_file_limit", "0")]);
        for query in queries() {
            assert_eq!(sql.run(&a, &query), ["3000"], "{query}");
            let (state, peak) = peak_growth(|| sql.error(&without_disk, &query));
            assert!(state == "53400" && peak < 3 << 20, "{state} after {peak} bytes: {query}");
            assert_eq!(sql.engine(1).spilled_bytes(), 0, "{query}");
        }
        sql.run(&a, &format!("DECLARE c CURSOR WITH HOLD FOR SELECT g, v FROM {WIDE} w"));
        assert!(sql.engine(1).spilled_bytes() > 2_000_000);
        assert!(sql.run(&a, "MOVE 2998 c; FETCH c")[0].starts_with("2999 2999x"));
        sql.run(&a, "CLOSE c");
        assert_eq!(sql.engine(1).spilled_bytes(), 0);
    });
}

#[test]
fn a_full_hash_table_leaves_memory_for_completing_large_groups() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_with_settings(1, &[("statement_memory", "16MB")]);
        let query = "SELECT length(string_agg(repeat('x', 999) || g % 10, '')) FROM generate_series(1, 21000) g \
                     GROUP BY g % 6";
        assert_eq!(sql.run(&a, query), ["3500000"; 6]);
    });
}

#[test]
fn the_memory_of_a_statement_limits_the_result_of_an_aggregate() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let query = |result: &str, rows: usize| {
            format!("SELECT {result} FROM (SELECT repeat('x', 9999) || g % 10 FROM generate_series(1, {rows}) g) t(v)")
        };
        // The 64 MiB of the statement cannot hold both the state and the result.
        assert_eq!(sql.run(&a, &query("length(string_agg(v, ''))", 4000)), ["40000000"]);
        assert_eq!(sql.run(&a, &query("array_length(array_agg(v), 1)", 2000)), ["2000"]);
        assert_eq!(sql.run(&a, &query("length(json_agg(v)::text)", 1700)), ["17006800"]);
        assert_eq!(sql.run(&a, &query("jsonb_array_length(jsonb_agg(v))", 1700)), ["1700"]);
        assert_eq!(sql.error(&a, &query("length(string_agg(v, ''))", 7000)), "53200");
    });
}

#[test]
fn concurrent_statements_spill_when_their_user_has_little_memory_left() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let hog = sql.connect(1);
        // A user gets 192 MiB, so this leaves them about 20 MB. The sorts together have 48 MB of rows.
        for number in 0..12 {
            sql.run(&hog, &format!("DECLARE c{number} CURSOR WITH HOLD FOR SELECT repeat('x', 15000000)"));
        }
        let sessions: Vec<_> = (0..16).map(|_| sql.connect(1)).collect();
        for session in &sessions {
            sql.run(session, &format!("BEGIN; DECLARE c CURSOR FOR SELECT g, v FROM {WIDE} w ORDER BY -g; MOVE c"));
        }
        for session in &sessions {
            assert!(sql.run(session, "MOVE 2998 c; FETCH c; COMMIT")[0].starts_with("1 1x"));
        }
    });
}

#[test]
fn a_statement_that_is_cancelled_or_finds_the_disk_full_frees_its_space() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_with_settings(1, &[("work_mem", "64kB")]);
        let (query, engine) = (queries().remove(0), sql.engine(1));
        let (session, text) = (Arc::clone(&a.session), query.clone());
        let (result, spilled_max) = sql.call(1, async move {
            let (mut session, mut client, mut spilled_max) = (session.lock().await, Recorder::default(), 0_usize);
            let cancel = session.cancel_handle();
            let mut work = Box::pin(session.simple_query(&text, &mut client));
            let watched = std::future::poll_fn(|context| {
                spilled_max = spilled_max.max(engine.spilled_bytes());
                work.as_mut().poll(context)
            });
            let (result, _) = cancel_after(30, &cancel, watched).await;
            (result, spilled_max)
        });
        assert_eq!(result.unwrap_err().state.code(), "57014");
        assert!(spilled_max > 0 && sql.engine(1).spilled_bytes() == 0, "{spilled_max}");

        IS_SPILL_DISK_FULL.set(true);
        assert_eq!(sql.error(&a, &query), "53100");
        assert_eq!(sql.engine(1).spilled_bytes(), 0);
    });
}

#[test]
fn only_an_administrator_may_set_the_limit() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE USER ann");
        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        assert_eq!(sql.error(&ann, "SET temp_file_limit = 0"), "42501");
        assert_eq!(sql.error(&ann, "SELECT set_config('Temp_File_Limit', '0', true)"), "42501");
    });
}

#[test]
fn left_semi_and_anti_joins_build_on_a_much_smaller_left_side() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        // Each key from 0 to 9 has three left rows. Those from 0 to 6 have 3,000 right rows.
        let left = "(SELECT l, nullif(l, 30) % 10 AS k FROM generate_series(0, 30) l) a";
        let right = "generate_series(1, 21000) r";
        let exists = |rest: &str| format!("EXISTS (SELECT FROM {right} WHERE r % 7 = k {rest})");
        for (from, expected) in [
            (format!("{left} WHERE {}", exists("")), "21 273"),
            (format!("{left} WHERE NOT {}", exists("")), "10 192"),
            (format!("{left} WHERE {}", exists("AND r + 10 <= l")), "13 242"),
            (format!("{left} WHERE NOT {}", exists("AND r + 10 <= l")), "18 223"),
            (format!("{left} LEFT JOIN {right} ON r % 7 = k AND r + 10 <= l"), "37 606"),
        ] {
            let query = format!("SELECT count(*), sum(l) FROM {from}");
            assert!(sql.run(&a, &format!("EXPLAIN {query}")).concat().contains("Build Side: left"), "{query}");
            // With 14, the left side overflows when some of its keys have several rows.
            for rows in [0, 14] {
                assert_eq!(sql.run(&a, &format!("SET flotilla.spill_rows = {rows}; {query}")), [expected], "{query}");
            }
        }
    });
}

#[test]
fn a_semi_join_that_builds_on_the_left_compares_no_row_again_after_its_match() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        // All rows have one key. The first left row never matches, and all others match the first right row.
        let query = "SELECT count(*) FROM generate_series(0, 5000) l \
                     WHERE EXISTS (SELECT FROM generate_series(1, 21000) r WHERE r / 30000 = l / 30000 AND r <= l)";
        assert!(sql.run(&a, &format!("EXPLAIN {query}")).concat().contains("Build Side: left"));
        assert_eq!(run_within(&mut sql, &a, query, 1000), [["5000"]]);
        // The same holds in the merge of spilled rows. Comparing all pairs would yield more than 50,000 times.
        sql.run(&a, "SET flotilla.spill_rows = 14");
        assert_eq!(run_within(&mut sql, &a, query, 10_000), [["5000"]]);
    });
}

#[test]
fn moving_aggregates_take_time_in_proportion_to_their_rows() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        // The minimum has more candidates than a state keeps, and the numbers of the sum differ in their scale.
        // Recomputing each frame would yield about 35,000 times for each aggregate.
        let query = "SELECT sum(m), max(s), count(v) FROM (\
                     SELECT min(g) OVER w m, sum(round(1.0, g % 2)) OVER w s, var_pop(g) OVER w v \
                     FROM generate_series(1, 12000) g \
                     WINDOW w AS (ORDER BY g ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING)) q";
        assert_eq!(run_within(&mut sql, &a, query, 1000), [["72006000", "12000.0", "12000"]]);
    });
}

#[test]
fn numbering_rows_does_not_read_ahead() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let numbered = "SELECT row_number() OVER () AS n, g FROM generate_series(5, 1000000000) g";
        assert_eq!(run_within(&mut sql, &a, &format!("{numbered} LIMIT 1"), 1000), [["1", "5"]]);
        let grouped = format!("SELECT n, g, count(*) FROM ({numbered}) q GROUP BY n, g OFFSET 2 LIMIT 1");
        assert_eq!(run_within(&mut sql, &a, &grouped, 1000), [["3", "7", "1"]]);
    });
}

#[test]
fn explain_analyze_attributes_the_spilled_bytes_to_their_node() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_with_settings(1, &[("work_mem", "1MB")]);
        let spilled = |sql: &mut SqlCluster, query: &str| -> Vec<usize> {
            let lines = sql.run(&a, &format!("EXPLAIN ANALYZE {query}"));
            let size = |line: &String| line.trim().strip_prefix("Spilled: ")?.strip_suffix(" kB")?.parse().ok();
            lines.iter().filter_map(size).collect()
        };
        let sizes = spilled(&mut sql, &queries()[0]);
        assert!(sizes.len() == 2 && sizes[0] == sizes[1] && (2900..3100).contains(&sizes[0]), "{sizes:?}");
        // A ranking writes its rows only to sort them.
        let sizes = spilled(&mut sql, &format!("SELECT v, rank() OVER (ORDER BY -g) FROM {WIDE} w"));
        assert!((2900..3100).contains(&sizes[0]), "{sizes:?}");
        // Neither the first rows of a sort nor groups that are adjacent need much memory.
        assert!(spilled(&mut sql, &format!("SELECT v FROM {WIDE} w ORDER BY -g LIMIT 10")).is_empty());
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 20)");
        sql.run(&a, "SET flotilla.spill_rows = 3");
        assert!(spilled(&mut sql, "SELECT k, count(*) FROM t WHERE random() < 2 GROUP BY k").is_empty());
        // The select list is shown as a part of the node below it.
        assert_eq!(spilled(&mut sql, "SELECT -g, count(*) FROM generate_series(1, 20) g GROUP BY g").len(), 2);
    });
}
