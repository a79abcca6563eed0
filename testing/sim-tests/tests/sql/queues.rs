//! Tables that are used as queues.

use super::harness::{Connection, SqlCluster, with_stack};

const SKIPPED: &str = "flotilla_scan_keys_skipped_total";

#[test]
fn a_poll_skips_few_finished_jobs_except_the_first_one() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b, slow) = (sql.connect(1), sql.connect_read_committed(2), sql.connect(3));
        for (table, index, finish) in [
            ("deleted", None, "DELETE FROM deleted"),
            ("indexed", Some("(state, id)"), "UPDATE indexed SET state = 'done'"),
            ("partly", Some("(id) WHERE state = 'new'"), "UPDATE partly SET state = 'done'"),
        ] {
            sql.run(&a, &format!("CREATE TABLE {table} (id int PRIMARY KEY, state text)"));
            if let Some(index) = index {
                sql.run(&a, &format!("CREATE INDEX ON {table} {index}"));
            }
            sql.run(&a, &format!("INSERT INTO {table} SELECT generate_series(1, 430), 'new'"));
            sql.run(&a, &format!("{finish} WHERE id <= 400"));
            let poll = format!("SELECT id FROM {table} WHERE state = 'new' ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED");
            let before = sql.cluster.count(SKIPPED);
            // This worker keeps its job, so the later ones are finished behind a live row.
            assert_eq!(sql.run(&slow, &format!("BEGIN; {poll}")), ["401"]);
            assert!(sql.cluster.count(SKIPPED) - before >= 400, "{table}");
            for (job, worker) in (402..=430).zip([&a, &b].into_iter().cycle()) {
                let before = sql.cluster.count(SKIPPED);
                assert_eq!(sql.run(worker, &format!("{finish} WHERE id = ({poll}) RETURNING id")), [job.to_string()]);
                let skipped = sql.cluster.count(SKIPPED) - before;
                assert!(skipped < 100, "job {job} of {table}: {skipped} keys");
            }
            sql.run(&slow, "COMMIT");
        }
    });
}

/// Returns the number of range requests of `query`.
fn requests(sql: &mut SqlCluster, session: &Connection, query: &str) -> u64 {
    let plan = sql.run(session, &format!("EXPLAIN (ANALYZE, TIMING off) {query}"));
    let counts = plan.iter().filter_map(|line| line.trim().strip_prefix("Range Requests: "));
    counts.map(|count| count.parse::<u64>().unwrap()).sum()
}

#[test]
fn a_small_limit_passes_own_deletions_in_few_requests() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_with_settings(1, &[("write_batch_size", "256")]);
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 400)");
        sql.run(&a, "BEGIN; DELETE FROM t WHERE id <= 300");
        for rest in [
            "ORDER BY id LIMIT 1",
            "ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
            "WHERE id < 100 OR id > 110 ORDER BY id LIMIT 1",
        ] {
            let query = format!("SELECT id FROM t {rest}");
            assert_eq!(sql.run(&a, &query), ["301"]);
            let count = requests(&mut sql, &a, &query);
            assert!(count < 30, "{count} requests for {query}");
        }
    });
}

#[test]
fn skip_locked_passes_many_locked_rows_in_few_requests_and_locks_only_its_result() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [holder, worker, other] = [1, 2, 3].map(|node| sql.connect_read_committed(node));
        sql.run(&holder, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 600)");
        sql.run(&holder, "BEGIN");
        sql.run(&holder, "SELECT id FROM t WHERE id <= 290 OR id > 310 FOR UPDATE");
        let poll = |order: &str| format!("SELECT id FROM t ORDER BY id {order} LIMIT 1 FOR UPDATE SKIP LOCKED");
        sql.run(&worker, "BEGIN");
        for (order, first) in [("ASC", "291"), ("DESC", "310")] {
            assert_eq!(sql.run(&worker, &poll(order)), [first]);
            let count = requests(&mut sql, &worker, &poll(order));
            assert!(count < 80, "{count} requests for {order}");
        }
        let free = "SELECT id FROM t WHERE id BETWEEN 292 AND 309 FOR UPDATE NOWAIT";
        assert_eq!(sql.run(&other, free).len(), 18);
        assert_eq!(sql.run(&other, &poll("ASC")), ["292"]);
        // A condition with a side effect is not evaluated for the rows after the result.
        sql.run(&other, "CREATE SEQUENCE s");
        let counting = "SELECT id FROM t WHERE nextval('s') > 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
        assert_eq!(sql.run(&other, counting), ["292"]);
        assert_eq!(sql.run(&other, "SELECT currval('s')"), ["292"]);
    });
}

#[test]
fn a_table_has_its_own_gc_ttl() {
    with_stack(|| {
        // This seed selects a GC TTL of eight seconds for the cluster.
        let mut sql = SqlCluster::new(4);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1)");
        assert_eq!(sql.error(&a, r#"ALTER TABLE t SET PLACEMENT POLICY '{"gc_ttl": "1m"}'"#), "22023");
        sql.run(&a, r#"ALTER TABLE t SET PLACEMENT POLICY '{"gc_ttl": "1h"}'"#);
        sql.run(&a, "ALTER TABLE t SPLIT AT VALUES (0)");
        sql.cluster.run_for(std::time::Duration::from_secs(5));
        // Both the table and the catalog get garbage.
        sql.run(&a, "DELETE FROM t; COMMENT ON TABLE t IS 'empty'");
        sql.cluster.run_for(std::time::Duration::from_secs(30));
        sql.run(&a, "BEGIN AS OF SYSTEM TIME '-33s'");
        assert_eq!(sql.run(&a, "SELECT k FROM t"), ["1"]);
    });
}
