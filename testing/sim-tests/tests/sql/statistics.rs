//! Statistics: how they reach the other nodes, who sees them, and when they are collected automatically.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sql_lite::{Output, data_span};

use super::harness::{Connection, Recorder, SqlCluster, TIMEOUT, with_stack};
use super::privileges::with_user;

const ROWS: &str = "SELECT reltuples FROM pg_class WHERE relname = 't'";
const RUNS: &str = "SELECT n_live_tup, autoanalyze_count FROM pg_stat_user_tables WHERE relname = 't'";
const CHANGED: &str = "SELECT n_mod_since_analyze FROM pg_stat_user_tables WHERE relname = 't'";
/// Longer than the delay of a check, the pause after a run, and the time that the result takes to reach all nodes.
const SETTLE: Duration = Duration::from_secs(10);

fn insert(sql: &mut SqlCluster, connection: &Connection, first: u32, last: u32) {
    sql.run(connection, &format!("INSERT INTO t SELECT generate_series({first}, {last})"));
}

/// Returns a cluster with the table `t`, a session on each node, and the switch of their automatic `ANALYZE`.
fn with_auto_analyze() -> (SqlCluster, [Connection; 3], Arc<AtomicBool>) {
    let (mut sql, is_enabled) = (SqlCluster::new(1), Arc::new(AtomicBool::new(true)));
    let sessions = [1, 2, 3].map(|node| {
        let is_enabled = Arc::clone(&is_enabled);
        let task = sql.engine(node).analyze_automatically(Box::new(move || is_enabled.load(Ordering::Relaxed)));
        sql.spawn(node, task);
        sql.connect(node)
    });
    sql.run(&sessions[0], "CREATE TABLE t (k int PRIMARY KEY, v int)");
    (sql, sessions, is_enabled)
}

/// Returns the result of `query` once the background work has ended.
fn settled(sql: &mut SqlCluster, connection: &Connection, query: &str) -> Vec<String> {
    sql.cluster.run_for(SETTLE);
    sql.run(connection, query)
}

/// Counts the stored records of the catalog that contain `text`.
fn records_with(sql: &mut SqlCluster, text: &str) -> usize {
    let scan = sql.cluster.call(1, TIMEOUT, |router, deadline| async move {
        let request = ScanRequest { span: data_span(&[0]), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
        router.scan(request, deadline).await
    });
    let rows = scan.unwrap().result.unwrap().rows;
    rows.iter().filter(|row| String::from_utf8_lossy(&row.value).contains(text)).count()
}

#[test]
fn other_nodes_get_committed_statistics_and_replan_only_the_statements_on_that_table() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (one, two) = (sql.connect(1), sql.connect(2));
        sql.run(&one, "CREATE TABLE t (k int PRIMARY KEY, v text); CREATE TABLE other (k int)");
        sql.cluster.run_for(SETTLE);
        let plans = |sql: &mut SqlCluster| {
            let before = sql.engine(2).plan_cache_totals().plans;
            for query in ["SELECT k FROM t", "SELECT k FROM other"] {
                sql.run(&two, query);
            }
            sql.engine(2).plan_cache_totals().plans - before
        };
        assert_eq!((plans(&mut sql), plans(&mut sql)), (2, 0));

        sql.run(&one, "BEGIN; INSERT INTO t VALUES (1, 'secret'), (2, 'secret'); ANALYZE t");
        assert_eq!(sql.run(&one, ROWS), ["2"]);
        assert_eq!(settled(&mut sql, &two, ROWS), ["-1"]);
        let began = sql.cluster.now();
        sql.run(&one, "COMMIT");
        assert!(sql.cluster.now() < began + Duration::from_millis(500), "ANALYZE waited for a schema change window");
        assert_eq!(settled(&mut sql, &two, ROWS), ["2"]);
        assert_eq!((plans(&mut sql), plans(&mut sql)), (1, 0));

        sql.start_engine(3);
        let restarted = sql.connect(3);
        assert_eq!(sql.run(&restarted, "SELECT most_common_vals FROM pg_stats WHERE attname = 'v'"), ["{secret}"]);
        assert_eq!(records_with(&mut sql, "secret"), 1);
        sql.run(&one, "DROP TABLE t");
        sql.cluster.run_for(SETTLE);
        assert_eq!(records_with(&mut sql, "secret"), 0);
    });
}

#[test]
fn analyze_conflicts_with_no_writer() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (one, two) = (sql.connect(1), sql.connect(2));
        sql.run(&one, "CREATE TABLE t (k int PRIMARY KEY, v int); CREATE TABLE other (k int)");
        insert(&mut sql, &one, 1, 10);
        sql.cluster.run_for(SETTLE);
        // The first reads outside its transaction, and the second within it.
        for write in ["INSERT INTO other VALUES (1)", "INSERT INTO t VALUES (11)"] {
            sql.run(&two, "BEGIN; UPDATE t SET v = 1 WHERE k = 1");
            sql.run(&one, &format!("BEGIN; {write}; ANALYZE t"));
            sql.run(&two, "COMMIT; SELECT count(*) FROM other");
            sql.run(&one, "INSERT INTO other VALUES (2); COMMIT");
        }
    });
}

#[test]
fn a_transaction_analyzes_its_own_large_load_quickly() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let one = sql.connect(1);
        sql.run(&one, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&one, "BEGIN");
        insert(&mut sql, &one, 1, 20_000);
        sql.run(&one, "DELETE FROM t WHERE k <= 5000");
        let began = sql.cluster.now();
        sql.run(&one, "ANALYZE t");
        assert!(sql.cluster.now() < began + Duration::from_secs(2));
        assert_eq!(sql.run(&one, ROWS), ["15000"]);
        sql.run(&one, "COMMIT");
        assert_eq!(sql.run(&one, ROWS), ["15000"]);
    });
}

#[test]
fn a_load_that_was_analyzed_and_then_copied_counts_as_changed() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let one = sql.connect_with_settings(1, &[("write_batch_size", "64"), ("flotilla.bulk_batch_rows", "1")]);
        sql.run(&one, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&one, "BEGIN");
        insert(&mut sql, &one, 1, 20);
        sql.run(&one, "ANALYZE t; DELETE FROM t WHERE k = 1; COMMIT");
        assert_eq!(sql.run(&one, CHANGED), ["21"]);
    });
}

#[test]
fn only_owners_analyze_and_only_readers_see_values() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        insert(&mut sql, &root, 1, 3);
        let is_warning = |message: &Output| matches!(message, Output::Notice(_));
        assert!(sql.try_run(&ann, "ANALYZE t").unwrap().output.iter().any(is_warning));
        assert_eq!(sql.run(&ann, ROWS), ["-1"]);
        assert_eq!(sql.error(&ann, r#"ALTER TABLE t INJECT STATISTICS '{"rows": 1}'"#), "42501");

        sql.run(&root, "ANALYZE t");
        let values = "SELECT histogram_bounds FROM pg_stats";
        assert!(sql.run(&ann, values).is_empty());
        assert_eq!(sql.run(&ann, ROWS), ["3"]);
        sql.run(&root, "GRANT SELECT ON t TO ann");
        assert_eq!(sql.run(&ann, values), ["{1,2,3}"]);
    });
}

#[test]
fn the_changes_of_all_nodes_add_up_to_one_automatic_run() {
    with_stack(|| {
        let (mut sql, sessions, is_enabled) = with_auto_analyze();
        let [one, two, three] = &sessions;
        assert_eq!(settled(&mut sql, one, RUNS), ["0 0"]);
        insert(&mut sql, one, 1, 3);
        assert_eq!(settled(&mut sql, one, RUNS), ["3 1"]);
        for (first, session) in [100, 200, 300].into_iter().zip(&sessions) {
            insert(&mut sql, session, first, first + 98);
        }
        assert_eq!(settled(&mut sql, two, RUNS), ["300 2"]);

        // The threshold is now 110 rows.
        insert(&mut sql, one, 400, 439);
        sql.run(two, "UPDATE t SET v = 1 WHERE k BETWEEN 100 AND 139");
        assert_eq!(settled(&mut sql, three, RUNS), ["300 2"]);
        assert_eq!([one, two].map(|session| sql.run(session, CHANGED)).into_iter().max().unwrap(), ["80"]);
        sql.run(three, "DELETE FROM t WHERE k BETWEEN 200 AND 249");
        assert_eq!(settled(&mut sql, one, RUNS), ["290 3"]);
        assert_eq!(sql.run(one, CHANGED), ["0"]);

        is_enabled.store(false, Ordering::Relaxed);
        sql.run(one, "DELETE FROM t");
        assert_eq!(settled(&mut sql, one, RUNS), ["290 3"]);
        assert_eq!(sql.run(one, CHANGED), ["290"]);
    });
}

#[test]
fn loads_and_index_builds_are_analyzed_unless_a_statement_does_it() {
    with_stack(|| {
        let (mut sql, [one, two, _], _) = with_auto_analyze();
        let client = Recorder { copy_data: ["1\t1\n2\t1\n".into()].into(), ..Recorder::default() };
        let copy = sql.start(&one, "COPY t FROM STDIN", client);
        sql.wait(&copy).unwrap();
        assert_eq!(settled(&mut sql, &two, RUNS), ["2 1"]);
        sql.run(&two, "CREATE INDEX partial ON t (v) WHERE k > 1");
        assert_eq!(settled(&mut sql, &one, "SELECT reltuples FROM pg_class WHERE relname = 'partial'"), ["1"]);

        let runs = sql.run(&one, "SELECT autoanalyze_count FROM pg_stat_user_tables WHERE relname = 't'");
        insert(&mut sql, &one, 3, 100);
        sql.run(&one, "ANALYZE t");
        assert_eq!(settled(&mut sql, &two, RUNS), [format!("100 {}", runs[0])]);
    });
}
