//! Scans of many spans, and the work that runs on the leaseholders' nodes.

use std::time::Duration;

use flotilla_sql_lite::data_span;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::round_trips::measure;

const ONE_WAY: Duration = Duration::from_millis(10);
const LOCAL: [(&str, &str); 1] = [("flotilla.pushdown", "off")];
/// Each response covers a few rows.
const PUSHED: [(&str, &str); 2] = [("flotilla.pushdown", "always"), ("flotilla.scan_chunk_size", "64")];

/// Moves the leaders of a table's ranges to `nodes`, in turn.
pub(super) fn place(sql: &mut SqlCluster, connection: &Connection, table: &str, nodes: &[u64]) {
    let oid = sql.run(connection, &format!("SELECT '{table}'::regclass::oid"));
    let span = data_span(&[oid[0].parse().unwrap()]);
    let start = span.start.clone();
    let listed = sql
        .cluster
        .call(1, Duration::from_secs(30), |router, deadline| async move { router.ranges(&span, deadline).await });
    for (range, node) in listed.unwrap().result.unwrap().into_iter().zip(nodes.iter().cycle()) {
        let key = range.span.start.max(start.clone());
        assert!(sql.cluster.leader(&key) == Some(*node) || sql.cluster.transfer(&key, *node));
    }
}

/// Creates the table `t`, whose keys are 1 to `rows`, with a range for each `range_rows` of them.
fn create(sql: &mut SqlCluster, connection: &Connection, rows: u32, range_rows: u32) {
    sql.run(connection, "CREATE TABLE t (k int PRIMARY KEY, v int, note text)");
    if range_rows < rows {
        let keys = format!("generate_series({range_rows}, {rows} - 1, {range_rows})");
        sql.run(connection, &format!("ALTER TABLE t SPLIT AT SELECT g FROM {keys} g"));
    }
    sql.run(connection, &format!("INSERT INTO t SELECT g, g * 7 % 10, 'n' || g FROM generate_series(1, {rows}) g"));
}

/// Returns the output of `EXPLAIN ANALYZE`, from a second run so that the node's caches are filled.
fn analyze(sql: &mut SqlCluster, connection: &Connection, query: &str) -> String {
    sql.run(connection, query);
    sql.run(connection, &format!("EXPLAIN (ANALYZE, TIMING off) {query}")).join("\n")
}

/// Returns the sum of a property over all nodes of a plan.
fn total(plan: &str, property: &str) -> u64 {
    let values = plan.lines().filter_map(|line| line.trim().strip_prefix(property)?.strip_prefix(": "));
    values.map(|value| value.parse::<u64>().unwrap()).sum()
}

#[test]
fn filters_aggregates_and_top_n_receive_under_a_hundredth_of_the_table_and_see_own_writes() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        create(&mut sql, &session, 1500, 500);
        sql.run(&session, "UPDATE t SET note = repeat(md5(note), 6)");
        place(&mut sql, &session, "t", &[1, 2, 3]);
        let writes = "UPDATE t SET v = 1000 WHERE k IN (1, 499, 500, 1500); DELETE FROM t WHERE k IN (2, 777); \
            INSERT INTO t VALUES (0, 2000, ''), (1501, 3000, '')";
        // The transaction has no writes, then buffered ones, and then also intents.
        let streamed = "SET LOCAL write_batch_size = 256; UPDATE t SET v = v + 1 WHERE k % 50 = 0";
        for statement in ["BEGIN", writes, streamed] {
            sql.run(&session, statement);
            for query in [
                "SELECT sum(v), count(*) FROM t WHERE v > 3",
                "SELECT v % 3, avg(k), max(length(note)) FROM t GROUP BY 1 ORDER BY 1",
                "SELECT k FROM t WHERE k % 250 = 0",
                "SELECT sum(v) FROM t WHERE date '2000-01-01' + k < now() + interval '100 years'",
                "SELECT max(extract(hour FROM to_timestamp(k))) FROM t WHERE to_timestamp(k)::date < date '2000-01-01'",
                "SELECT k, v FROM t ORDER BY v DESC, k LIMIT 3 OFFSET 1",
            ] {
                let [local, pushed] = ["off", "auto"].map(|mode| {
                    sql.run(&session, &format!("SET LOCAL flotilla.pushdown = {mode}"));
                    (sql.run(&session, query), analyze(&mut sql, &session, query))
                });
                assert_eq!(pushed.0, local.0, "{query} after {statement}");
                assert!(pushed.1.contains("Gather") && !local.1.contains("Gather"), "{}", pushed.1);
                let bytes = total(&pushed.1, "Bytes Received");
                assert!(bytes > 0 && 100 * bytes < total(&local.1, "Bytes Received"), "{}\n{}", pushed.1, local.1);
            }
        }
    });
}

#[test]
fn ten_thousand_lookups_in_a_non_unique_index_share_their_requests() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, "CREATE TABLE items (k int PRIMARY KEY, owner int, v int); CREATE INDEX ON items (owner)");
        sql.run(&session, "ALTER INDEX items_owner_idx SPLIT AT VALUES (3333), (6666)");
        place(&mut sql, &session, "items", &[1, 2, 3]);
        sql.run(&session, "INSERT INTO items SELECT g, (g % 750 + 1) * 13, 2 FROM generate_series(1, 1500) g");
        let statistics = r#"{"rows": 1000000000, "columns": {"owner": {"distinct": 500000000}}}"#;
        sql.run(&session, &format!("ALTER TABLE items INJECT STATISTICS '{statistics}'"));
        let list = (1..=10_000).map(|owner| owner.to_string()).collect::<Vec<_>>().join(", ");
        let join = "generate_series(1, 10000) g JOIN items ON owner = g";
        for (query, expected) in [
            (format!("SELECT count(k) FROM {join}"), "1500"),
            (format!("SELECT sum(v) FROM {join}"), "3000"),
            (format!("SELECT sum(v) FROM (SELECT v FROM {join} FOR UPDATE OF items) locked"), "3000"),
            (format!("SELECT sum(v) FROM items WHERE owner IN ({list})"), "3000"),
        ] {
            assert_eq!(sql.run(&session, &query), [expected]);
            let plan = sql.run(&session, &format!("EXPLAIN (ANALYZE, TIMING off) {query}")).join("\n");
            assert!(plan.contains("items_owner_idx"), "{plan:.2000}");
            assert!((3..50).contains(&total(&plan, "Range Requests")), "{plan:.2000}");
        }
    });
}

#[test]
fn index_lookups_read_rows_of_256_kib_in_bounded_batches() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        sql.run(&session, "CREATE TABLE big (k int PRIMARY KEY, tag int, body text); CREATE INDEX ON big (tag)");
        sql.run(&session, "INSERT INTO big SELECT g, g % 2, repeat('x', 262144) FROM generate_series(1, 80) g");
        let statistics = r#"{"rows": 1000000000, "columns": {"tag": {"distinct": 500000000}}}"#;
        sql.run(&session, &format!("ALTER TABLE big INJECT STATISTICS '{statistics}'"));
        sql.run(&session, "SET statement_memory = '16MB'");
        for source in [
            "big WHERE tag IN (0, 1)",
            "generate_series(0, 1) g JOIN big ON tag = g",
            "generate_series(1, 80) g JOIN big ON k = g",
        ] {
            let query = format!("SELECT sum(octet_length(body)) FROM {source}");
            assert!(!sql.run(&session, &format!("EXPLAIN {query}")).join("\n").contains("Seq Scan"), "{query}");
            assert_eq!(sql.run(&session, &query), [(80 * 262_144).to_string()], "{query}");
        }
    });
}

#[test]
fn a_scan_reads_its_ranges_concurrently_unless_few_rows_are_wanted() {
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, ONE_WAY);
        let (local, pushed) = (sql.connect_with_settings(1, &LOCAL), sql.connect_with_settings(1, &PUSHED[..1]));
        create(&mut sql, &local, 160, 10);
        place(&mut sql, &local, "t", &[2, 3]);
        // The schema change window closes.
        sql.cluster.run_for(Duration::from_secs(8));
        for session in [&local, &pushed] {
            for query in ["SELECT * FROM t", "SELECT sum(v) FROM t", "SELECT * FROM t ORDER BY k DESC"] {
                let times = (0..3).map(|_| measure(&mut sql, session, query.to_owned()));
                let taken = times.min().unwrap().div_duration_f64(2 * ONE_WAY);
                assert!(taken <= 3.0, "{query} took {taken:.2} round trips for 16 ranges");
            }
            let plan = analyze(&mut sql, session, "SELECT * FROM t LIMIT 3");
            assert_eq!(total(&plan, "Range Requests"), 1, "{plan}");
        }
    });
}

#[test]
fn a_scan_waits_for_the_clock_offset_only_if_its_statement_cannot_be_retried() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect_with_settings(1, &PUSHED);
        create(&mut sql, &session, 50, 50);
        place(&mut sql, &session, "t", &[1]);
        sql.cluster.run_for(Duration::from_secs(8));
        // Clock polls fail while a store is unknown.
        sql.cluster.add_store(4);
        sql.cluster.cut(4, 1);
        let offset = sql.cluster.router(1).unwrap().clock().max_offset();
        for mode in ["off", "always"] {
            sql.run(&session, &format!("SET flotilla.pushdown = {mode}"));
            let query = "SELECT sum(v) FROM t";
            sql.run(&session, query);
            assert!(measure(&mut sql, &session, query.to_owned()) < offset / 4, "pushdown {mode}");
            sql.run(&session, "BEGIN");
            sql.run(&session, "SELECT 1");
            assert!(measure(&mut sql, &session, query.to_owned()) > offset / 4, "pushdown {mode}");
            sql.run(&session, "COMMIT");
        }
        // A few rows are wanted, but they take more than one response.
        sql.run(&session, "SET flotilla.pushdown = off; UPDATE t SET note = repeat('x', 400000) WHERE k <= 4");
        let query = "SELECT length(note) FROM t LIMIT 5";
        sql.run(&session, query);
        assert!(measure(&mut sql, &session, query.to_owned()) < offset / 4);
    });
}

#[test]
fn pushdown_changes_no_result_and_no_error() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let sessions = [sql.connect_with_settings(1, &LOCAL), sql.connect_with_settings(1, &PUSHED)];
        create(&mut sql, &sessions[0], 60, 20);
        place(&mut sql, &sessions[0], "t", &[1, 2, 3]);
        for query in [
            "SELECT sum(10 / (k - 50)) FROM t",
            "SELECT 10 / (k - 50) FROM t LIMIT 49",
            "SELECT k FROM t WHERE 10 / (k - 50) = 0 LIMIT 3",
            "SELECT k FROM t WHERE note::int > 0",
            "SELECT max(k * 50000000) FROM t",
            "SELECT k FROM t ORDER BY 1 / (v - 3) LIMIT 1",
            "SELECT count(*), sum(v), min(note), avg(k::numeric / 8), var_samp(k) FROM t WHERE k > 60",
            "SELECT v, count(*) FILTER (WHERE k > 9), avg(k::numeric / 8), var_samp(k) FROM t GROUP BY v ORDER BY v",
            "SELECT count(DISTINCT v), string_agg(note, '' ORDER BY k) FROM t WHERE v < 5",
            "SELECT k FROM t WHERE v IN (1, 2) ORDER BY k DESC",
            "SELECT k, (SELECT sum(u.k) FROM t u WHERE u.v = t.k) FROM t WHERE k < 4",
            "SET LOCAL TimeZone = 'Asia/Tokyo'; SELECT max(to_timestamp(k)::text) FROM t",
            "SET LOCAL TimeZone = '-3.5'; SELECT max(to_timestamp(k)::timestamp), min(to_timestamp(k)::date) FROM t",
            "SET LOCAL IntervalStyle = iso_8601; SELECT max((k * interval '1 hour')::text) FROM t",
            "SELECT count(*) FROM t WHERE ('now' || left(note, 0))::timestamptz = now()",
            "SET LOCAL extra_float_digits = -10; SELECT max((k / 7::float8)::text) FROM t",
            // The scan must not see the rows that its own statement has already sent.
            "BEGIN; SET LOCAL write_batch_size = 1; INSERT INTO t SELECT k + 60, v, note FROM t WHERE v < 5; \
             SELECT count(*), sum(k) FROM t; ROLLBACK",
        ] {
            let before = sql.cluster.count("scans with a program");
            let [local, pushed] = sessions.each_ref().map(|session| sql.try_run(session, query).map(|it| it.rows()));
            assert_eq!(pushed, local, "{query}");
            assert!(sql.cluster.count("scans with a program") > before, "nothing was pushed down: {query}");
        }
        let plan = sql.run(&sessions[1], "EXPLAIN SELECT count(*) FROM t WHERE v > 3 AND random() < k").join("\n");
        let (_, remote) = plan.split_once("Seq Scan").expect(&plan);
        assert!(plan.contains("Gather") && remote.contains("> 3") && !remote.contains("random"), "{plan}");
    });
}

#[test]
fn a_serializable_transaction_depends_on_the_rows_that_a_remote_filter_has_rejected() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_with_settings(1, &PUSHED), sql.connect_with_settings(2, &PUSHED));
        create(&mut sql, &a, 60, 20);
        place(&mut sql, &a, "t", &[1, 2, 3]);
        for (first, second) in [
            ("UPDATE t SET v = 100 WHERE k = 30", "UPDATE t SET v = 100 WHERE k = 50"),
            ("INSERT INTO t VALUES (61, 100, '')", "INSERT INTO t VALUES (0, 100, '')"),
        ] {
            for query in ["SELECT count(*) FROM t WHERE v = 100", "SELECT v FROM t ORDER BY v DESC LIMIT 1"] {
                sql.run(&a, &format!("BEGIN; {query}"));
                sql.run(&b, &format!("BEGIN; {query}"));
                sql.run(&a, &format!("{first}; COMMIT"));
                assert_eq!(sql.error(&b, &format!("{second}; COMMIT")), "40001", "{query}, then {second}");
                sql.run(&b, "ROLLBACK");
                sql.run(&a, "DELETE FROM t WHERE k = 61; UPDATE t SET v = 0 WHERE k = 30");
            }
        }
    });
}

#[test]
fn splits_and_leader_changes_during_a_scan_count_no_row_twice() {
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, ONE_WAY);
        let admin = sql.connect_with_settings(1, &LOCAL);
        create(&mut sql, &admin, 400, 400);
        place(&mut sql, &admin, "t", &[2]);
        let queries = [
            "SELECT count(*), sum(k) FROM t",
            "SELECT v, count(*) FROM t GROUP BY v ORDER BY v",
            "SELECT k FROM t WHERE v < 8 ORDER BY k DESC",
            "SELECT k FROM t ORDER BY v, k LIMIT 50",
        ];
        let sessions = queries.map(|_| sql.connect_with_settings(1, &PUSHED));
        let start = |(session, query): (&Connection, &str)| sql.start(session, query, Recorder::default());
        let running: Vec<_> = sessions.iter().zip(queries).map(start).collect();
        for (key, nodes) in [(200, [3, 2]), (100, [2, 3]), (300, [3, 1])] {
            assert!(key == 300 || running.iter().all(|query| !query.is_complete()), "the scans ended too early");
            sql.run(&admin, &format!("ALTER TABLE t SPLIT AT VALUES ({key})"));
            place(&mut sql, &admin, "t", &nodes);
        }
        for (query, pending) in queries.iter().zip(&running) {
            assert_eq!(sql.wait(pending).unwrap().rows(), sql.try_run(&admin, query).unwrap().rows(), "{query}");
        }
    });
}

#[test]
fn a_node_on_which_the_user_has_no_spare_memory_returns_the_rows_of_only_its_own_range() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (session, local, hog) = (sql.connect(1), sql.connect_with_settings(1, &LOCAL), sql.connect(2));
        create(&mut sql, &session, 1200, 400);
        place(&mut sql, &session, "t", &[1, 2, 3]);
        let query = "SELECT sum(k) FROM t WHERE v < 10";
        let all = total(&analyze(&mut sql, &local, query), "Bytes Received");
        for number in 0..10 {
            sql.run(&hog, &format!("DECLARE c{number} CURSOR WITH HOLD FOR SELECT repeat('x', 15000000)"));
        }
        let plan = analyze(&mut sql, &session, query);
        assert!((all / 4..all / 2).contains(&total(&plan, "Bytes Received")), "{all} bytes without pushdown:\n{plan}");
        assert_eq!(sql.run(&session, query), ["720600"]);
        sql.run(&hog, "CLOSE ALL");
        assert!(total(&analyze(&mut sql, &session, query), "Bytes Received") < all / 20);
    });
}

#[test]
fn many_adjacent_groups_and_the_sources_of_writes_are_reduced_on_their_nodes() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let session = sql.connect(1);
        create(&mut sql, &session, 20, 20);
        sql.run(&session, "CREATE TABLE lines (o int, n int, note text, PRIMARY KEY (o, n))");
        sql.run(&session, "INSERT INTO lines SELECT g / 4, g % 4, repeat('x', 1000) FROM generate_series(0, 79) g");
        sql.run(&session, "ALTER TABLE lines SPLIT AT VALUES (7, 2)");
        let statistics = r#"{"rows": 6000000, "columns": {"o": {"distinct": 1500000}}}"#;
        sql.run(&session, &format!("ALTER TABLE lines INJECT STATISTICS '{statistics}'"));
        // The final aggregation would spill if it did not know that the groups are adjacent.
        sql.run(&session, "SET flotilla.spill_rows = 3");
        let grouped = "SELECT o, sum(length(note)) FROM lines GROUP BY o";
        assert_eq!(sql.run(&session, grouped), (0..20).map(|o| format!("{o} 4000")).collect::<Vec<_>>());
        assert!(!analyze(&mut sql, &session, grouped).contains("Spilled"));
        for statement in [
            grouped,
            "INSERT INTO t SELECT 100 + 4 * o + n FROM lines WHERE note LIKE 'x%' ON CONFLICT DO NOTHING",
            "UPDATE t SET v = l.n FROM (SELECT o, n FROM lines WHERE note LIKE 'x%' OFFSET 0) l WHERE k = o AND n = 1",
        ] {
            let plan = analyze(&mut sql, &session, statement);
            assert!(plan.contains("Gather") && total(&plan, "Bytes Received") < 20_000, "{plan}");
        }
    });
}
