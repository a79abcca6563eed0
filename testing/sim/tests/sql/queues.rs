//! Tables that are used as queues.

use super::harness::{SqlCluster, with_stack};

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
