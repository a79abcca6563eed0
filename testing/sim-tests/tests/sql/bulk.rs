//! Loads, index builds and validations of many rows, and the clearing of their storage.

use std::time::Duration;

use flotilla_kv::ScanRequest;
use flotilla_sql_lite::data_span;
use flotilla_types::{KeySpan, Row, keys};

use super::harness::{Connection, Recorder, SqlCluster, TIMEOUT, with_stack};

/// A seed whose GC TTL is 8 seconds.
const SHORT_GC_TTL: u64 = 4;
const SECOND: Duration = Duration::from_secs(1);
const COUNTERS: [&str; 2] = ["bytes appended to Raft logs", "bulk requests"];

/// Returns a session whose statements take the bulk paths with few rows.
fn connect(sql: &mut SqlCluster, node: u64, batch_rows: &str) -> Connection {
    sql.connect_with_settings(node, &[("write_batch_size", "64"), ("flotilla.bulk_batch_rows", batch_rows)])
}

fn data() -> KeySpan {
    KeySpan { start: data_span(&[0]).end, end: keys::SQL.prefix_end() }
}

/// Returns the entries of all indexes, including those that are discarded.
fn stored(sql: &mut SqlCluster) -> Vec<Row> {
    let (mut span, mut rows) = (data(), Vec::new());
    while span.start < span.end {
        let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
        let scan = sql.cluster.call(2, TIMEOUT, |router, deadline| async move { router.scan(request, deadline).await });
        let chunk = scan.unwrap().result.unwrap();
        rows.extend(chunk.rows);
        span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
    }
    rows
}

fn storage(sql: &mut SqlCluster, connection: &Connection) -> Vec<String> {
    sql.run(connection, "SELECT relfilenode FROM pg_class WHERE relname = 't'")
}

#[track_caller]
fn wait_until(sql: &mut SqlCluster, mut is_done: impl FnMut(&mut SqlCluster) -> bool) {
    let deadline = sql.cluster.now() + 120 * SECOND;
    while !is_done(sql) {
        assert!(sql.cluster.now() < deadline, "the condition does not hold: {:#?}", sql.jobs(2));
        sql.cluster.run_for(SECOND);
    }
}

fn insert(first: u32, last: u32) -> String {
    format!("INSERT INTO t SELECT k, -k FROM generate_series({first}, {last}) k")
}

#[test]
fn a_load_and_an_index_build_log_each_entry_once_in_a_few_requests_and_lock_no_row() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = connect(&mut sql, 1, "128");
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v text)");
        let load = "BEGIN; INSERT INTO t SELECT k, repeat('x', 100) FROM generate_series(1, 2560) k";
        let builds = ["CREATE UNIQUE INDEX ON t ((-k)) INCLUDE (v)", "BEGIN; CREATE INDEX ON t ((k % 7)) INCLUDE (v)"];
        let mut bytes_before = 0;
        for statement in [load, builds[0], builds[1]] {
            let counts = |sql: &SqlCluster| COUNTERS.map(|name| sql.cluster.count(name));
            let before = counts(&sql);
            sql.run(&a, statement);
            assert!(!sql.cluster.locked_keys(1).iter().any(|key| data().contains(key)), "{statement} has locked rows");
            sql.run(&a, "COMMIT");
            let (after, bytes) = (counts(&sql), stored(&mut sql).iter().map(Row::size_bytes).sum::<u64>());
            let (logged, encoded) = ((after[0] - before[0]) / 3, bytes - std::mem::replace(&mut bytes_before, bytes));
            assert!(logged > encoded && logged < encoded * 13 / 10, "{statement} logged {logged} for {encoded} bytes");
            assert!((20..=24).contains(&(after[1] - before[1])), "{statement}: {before:?} to {after:?}");
        }
        let checked = sql.run(&a, "CHECK TABLE t");
        assert!(checked.len() == 3 && checked.iter().all(|index| index.ends_with(" 2560 0 0")), "{checked:?}");
    });
}

#[test]
fn a_load_into_an_empty_table_neither_blocks_nor_aborts_its_other_users() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (connect(&mut sql, 1, "1"), sql.connect(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int UNIQUE); SET lock_timeout = '1s'");
        sql.run(&b, "SET lock_timeout = '1s'");
        // What the other session does before the commit of the load and after it, the rows, and whether it switches.
        for (during, after, rows, switches) in [
            ("SELECT count(*) FROM t", "SELECT 1", "20", true),
            ("INSERT INTO t VALUES (0, 0)", "SELECT 1", "21", false),
            ("BEGIN; INSERT INTO t VALUES (0, 0)", "COMMIT", "21", false),
            ("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE t", "TABLE t; COMMIT", "20", false),
        ] {
            sql.run(&a, "DELETE FROM t");
            let (before, requests) = (storage(&mut sql, &a), sql.cluster.count("bulk requests"));
            sql.run(&a, &format!("BEGIN; {}", insert(1, 20)));
            assert!(sql.cluster.count("bulk requests") >= requests + 40);
            sql.run(&b, during);
            // Any commit within the maximum clock offset of a snapshot can be uncertain for it.
            sql.cluster.run_for(SECOND);
            sql.run(&a, "COMMIT");
            sql.run(&b, after);
            assert_eq!(storage(&mut sql, &a) != before, switches, "{during}");
            assert_eq!(sql.run(&b, "CHECK TABLE t"), [format!("t_pkey {rows} 0 0"), format!("t_v_key {rows} 0 0")]);
        }
        sql.run(&a, "DELETE FROM t");
        sql.run(&a, &format!("BEGIN ISOLATION LEVEL READ COMMITTED; {}", insert(1, 20)));
        sql.run(&b, "INSERT INTO t VALUES (0, -5)");
        assert_eq!(sql.error(&a, "COMMIT"), "23505");
        assert_eq!(sql.run(&b, "TABLE t"), ["0 -5"]);
    });
}

#[test]
fn repeatable_read_loads_in_bulk_only_if_no_later_statement_needs_its_snapshot() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = connect(&mut sql, 1, "1");
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&a, "SET default_transaction_isolation = 'repeatable read'");
        for (load, switches) in [(insert(1, 20), true), (format!("BEGIN; {}; COMMIT", insert(1, 20)), false)] {
            sql.run(&a, "DELETE FROM t");
            let before = storage(&mut sql, &a);
            sql.run(&a, &load);
            assert_eq!(storage(&mut sql, &a) != before, switches, "{load}");
            assert_eq!(sql.run(&a, "CHECK TABLE t"), ["t_pkey 20 0 0"]);
        }
    });
}

#[test]
fn a_transaction_that_is_older_than_a_load_can_still_use_the_table() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (connect(&mut sql, 1, "1"), sql.connect(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int); CREATE TABLE other (k int)");
        let (count, own) = ("SELECT count(*) FROM t", "INSERT INTO t VALUES (0, 0)");
        // The level, whether it begins after the rows were written, its statements, their results, and the final count.
        for (level, is_late, statements, results, rows) in [
            ("REPEATABLE READ", false, vec![count, own, count, "INSERT INTO other VALUES (1)"], vec!["0", "1"], "21"),
            ("REPEATABLE READ", true, vec![count], vec!["0"], "20"),
            ("REPEATABLE READ", true, vec![own], vec![], "21"),
            ("SERIALIZABLE", true, vec![count], vec!["0"], "20"),
            ("SERIALIZABLE", true, vec![own, count], vec!["21"], "21"),
        ] {
            sql.run(&a, "DELETE FROM t");
            let (before, begin) = (storage(&mut sql, &a), format!("BEGIN ISOLATION LEVEL {level}; TABLE other"));
            let load = format!("BEGIN; {}", insert(1, 20));
            for (session, text) in if is_late { [(&a, &load), (&b, &begin)] } else { [(&b, &begin), (&a, &load)] } {
                sql.run(session, text);
                sql.cluster.run_for(SECOND);
            }
            sql.run(&a, "COMMIT");
            assert_ne!(storage(&mut sql, &a), before);
            let found: Vec<String> = statements.iter().flat_map(|text| sql.run(&b, text)).collect();
            assert_eq!(found, results, "{level}: {statements:?}");
            sql.run(&b, "COMMIT");
            assert_eq!(sql.run(&a, count), [rows]);
        }
    });
}

#[test]
fn a_script_that_loads_reads_and_indexes_tables_in_one_block_writes_their_rows_once() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = connect(&mut sql, 1, "1");
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int); CREATE TABLE child (k int REFERENCES t)");
        sql.run(&a, &format!("BEGIN; {}; INSERT INTO child SELECT generate_series(1, 20)", insert(1, 20)));
        assert_eq!(sql.run(&a, "SELECT max(k) FROM t; ANALYZE t"), ["20"]);
        sql.run(&a, "CREATE INDEX ON t (v); ALTER TABLE child ADD UNIQUE (k); COMMIT");
        assert_eq!(stored(&mut sql).len(), 4 * 20);
        assert_eq!(sql.run(&a, "CHECK TABLE t; CHECK TABLE child").len(), 3);
    });
}

#[test]
fn create_table_as_may_delete_loaded_rows_in_its_with_clause() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = connect(&mut sql, 1, "1");
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&a, &format!("BEGIN; {}", insert(1, 20)));
        sql.run(&a, "CREATE TABLE old AS WITH gone AS (DELETE FROM t WHERE k <= 5 RETURNING k) SELECT k FROM gone");
        sql.run(&a, "UPDATE t SET v = 0 WHERE k = 20; COMMIT");
        assert_eq!(sql.run(&a, "SELECT count(*), min(k), max(v), (SELECT count(*) FROM old) FROM t"), ["15 6 0 5"]);
    });
}

#[test]
fn a_large_load_and_an_index_build_divide_their_storage_among_the_nodes() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        // A range then gets about 32 KiB.
        let a = connect(&mut sql, 1, "2");
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v text)");
        sql.run(&a, "INSERT INTO t SELECT k, repeat('x', 1000) FROM generate_series(1, 128) k");
        sql.run(&a, "CREATE INDEX by_k ON t (k DESC) INCLUDE (v)");
        for name in ["TABLE t", "INDEX by_k"] {
            let ranges = sql.try_run(&a, &format!("SHOW RANGES FROM {name}")).unwrap().rows();
            assert!(ranges.len() == 4 && ranges.iter().any(|range| range[4] != ranges[0][4]), "{name}: {ranges:?}");
        }
        assert_eq!(sql.run(&a, "CHECK TABLE t"), ["t_pkey 128 0 0", "by_k 128 0 0"]);
    });
}

#[test]
fn a_load_and_a_rewrite_of_several_runs_keep_all_rows_and_find_a_duplicate_in_an_earlier_run() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v text)");
        // The first run ends after 64 rows.
        let load = |key: &str| format!("INSERT INTO t SELECT {key}, repeat('x', 131072) FROM generate_series(0, 79) k");
        assert_eq!(sql.error(&a, &load("k % 79")), "23505");
        sql.run(&a, &load("k"));
        sql.run(&a, "ALTER TABLE t ALTER k TYPE bigint USING k + 1");
        assert_eq!(sql.run(&a, "SELECT count(*), sum(k), min(length(v)) FROM t"), ["80 3240 131072"]);
    });
}

#[test]
fn a_transaction_sees_its_load_and_its_constraints_hold() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = connect(&mut sql, 1, "1");
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int REFERENCES t)");
        let rows = |select: &str| format!("INSERT INTO t SELECT {select} FROM generate_series(1, 20) k");
        for prefix in ["", "TRUNCATE t; "] {
            let error = sql.try_run(&a, &format!("{prefix}{}", rows("least(k, 19), 1"))).unwrap_err();
            assert_eq!(error.detail.as_deref(), Some("Key (k)=(19) already exists."));
            assert_eq!(sql.error(&a, &format!("{prefix}{}", rows("k, k + 1"))), "23503");
            sql.run(&a, "BEGIN ISOLATION LEVEL READ COMMITTED");
            sql.run(&a, &format!("{prefix}SAVEPOINT s; {}; ROLLBACK TO s", rows("k + 100, NULL")));
            sql.run(&a, &format!("{}; SAVEPOINT u; DELETE FROM t; ROLLBACK TO u", rows("k, 21 - k")));
            assert_eq!(sql.run(&a, "UPDATE t SET v = 1 WHERE k = 1; SELECT count(*), sum(v) FROM t"), ["20 191"]);
            assert_eq!(sql.run(&a, "COMMIT; CHECK TABLE t"), ["t_pkey 20 0 0"]);
            sql.run(&a, "DELETE FROM t");
        }
    });
}

#[test]
fn an_online_build_in_runs_survives_writers_and_a_crash_and_finds_duplicates() {
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, Duration::from_millis(2));
        let (a, b) = (connect(&mut sql, 1, "1"), sql.connect_read_committed(2));
        sql.run(&b, "CREATE TABLE t (k int PRIMARY KEY, v int); ALTER TABLE t SPLIT AT VALUES (400)");
        sql.run(&b, &insert(1, 800));
        sql.start(&a, "CREATE UNIQUE INDEX CONCURRENTLY by_v ON t (v)", Recorder::default());
        let (mut round, mut has_crashed) = (0, false);
        while sql.run(&b, "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass('by_v')") != ["t"] {
            round += 1;
            assert!(round < 400, "the build does not end: {:#?}", sql.jobs(2));
            sql.run(&b, &format!("UPDATE t SET v = -v WHERE k IN ({round}, 800 - {round})"));
            if !has_crashed && sql.cluster.count("bulk requests") > 600 {
                // The first run is stored in the checkpoint.
                let owner = sql.jobs(2).last().and_then(|job| job.lease).map(|lease| lease.node.0);
                has_crashed = true;
                owner.into_iter().filter(|owner| *owner != 2).for_each(|owner| sql.cluster.crash(owner, SECOND));
            }
            sql.cluster.run_for(if has_crashed { SECOND } else { Duration::from_millis(30) });
        }
        assert_eq!(sql.run(&b, "CHECK TABLE t"), ["t_pkey 800 0 0", "by_v 800 0 0"]);

        sql.run(&b, "SET flotilla.bulk_batch_rows = 64");
        for create in ["CREATE UNIQUE INDEX ON t ((k % 799))", "SELECT 1; CREATE UNIQUE INDEX ON t ((k % 799))"] {
            let error = sql.try_run(&b, create).unwrap_err();
            assert!(error.detail.as_ref().is_some_and(|it| it.ends_with("=(1) is duplicated.")), "{error:?}");
        }
    });
}

#[test]
fn a_foreign_key_is_validated_with_dense_and_sparse_parents() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int); CREATE TABLE child (k int)");
        sql.run(&a, &format!("{}; DELETE FROM t WHERE k = 250", insert(1, 300)));
        let add = "ALTER TABLE child ADD FOREIGN KEY (k) REFERENCES t";
        for step in [1, 25] {
            let children = format!("INSERT INTO child SELECT generate_series(300, 1, -{step}) UNION ALL SELECT NULL");
            let error = sql.try_run(&a, &format!("{children}; {add}")).unwrap_err();
            assert_eq!(error.detail.as_deref(), Some("Key (k)=(250) is not present in table \"t\"."));
            sql.run(&a, &format!("BEGIN; {children}; DELETE FROM child WHERE k = 250; {add}; ROLLBACK"));
            for outside in [0, 301] {
                let orphan = format!("{children}; UPDATE child SET k = {outside} WHERE k = 250; {add}");
                assert_eq!(sql.error(&a, &orphan), "23503");
            }
        }
    });
}

#[test]
fn dropped_storage_stays_readable_until_the_gc_ttl_and_is_then_cleared_with_a_few_entries_per_range() {
    with_stack(|| {
        let mut sql = SqlCluster::new(SHORT_GC_TTL);
        let a = connect(&mut sql, 1, "16");
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int); ALTER TABLE t SPLIT AT VALUES (100), (200), (300)");
        sql.run(&a, &insert(1, 399));
        assert_eq!(sql.run(&a, "SHOW RANGES FROM TABLE t").len(), 4, "the load has lost the splits");
        let rows = stored(&mut sql);
        sql.cluster.run_for(SECOND);
        let before = sql.cluster.router(1).unwrap().clock().now().unwrap();
        let applied = |sql: &SqlCluster| [150, 250].map(|at| sql.cluster.replicas(&rows[at].key)[0].applied.0);
        let entries = applied(&sql);
        sql.run(&a, "DROP TABLE t");
        assert_eq!(sql.run(&a, &format!("SELECT count(*) FROM t AS OF SYSTEM TIME '{before}'")), ["399"]);
        wait_until(&mut sql, |sql| stored(sql).is_empty() && sql.jobs(2).iter().all(|job| job.state.is_finished()));
        for (before, after) in entries.into_iter().zip(applied(&sql)) {
            assert!(after - before <= 6, "clearing a range took {} entries", after - before);
        }
    });
}

#[test]
fn the_storage_of_cancelled_statements_a_dropped_index_and_a_truncated_table_is_cleared() {
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(SHORT_GC_TTL, Duration::from_millis(2));
        let (a, b) = (connect(&mut sql, 1, "1"), connect(&mut sql, 1, "16"));
        sql.run(&b, "CREATE TABLE t (k int PRIMARY KEY, v int); CREATE TABLE u (k int PRIMARY KEY, v int)");
        sql.run(&b, &insert(1, 600));
        let cancel = a.session.try_lock().unwrap().cancel_handle();
        for statement in [
            "INSERT INTO u TABLE t",
            "ALTER TABLE t ALTER v TYPE bigint USING v + 1",
            "SELECT 1; CREATE INDEX ON t (v)",
            "CREATE INDEX ON t (v)",
        ] {
            let (requests, deadline) = (sql.cluster.count("bulk requests"), sql.cluster.now() + 60 * SECOND);
            let running = sql.start(&a, statement, Recorder::default());
            while sql.cluster.count("bulk requests") < requests + 30 {
                assert!(sql.cluster.now() < deadline, "{statement} sends no batches");
                sql.cluster.run_for(Duration::from_millis(5));
            }
            cancel.cancel();
            assert_eq!(sql.wait(&running).unwrap_err().state.code(), "57014", "{statement}");
        }
        sql.run(&b, "CREATE INDEX by_v ON t (v)");
        wait_until(&mut sql, |sql| stored(sql).len() == 2 * 600);
        assert_eq!(sql.run(&b, "CHECK TABLE t"), ["t_pkey 600 0 0", "by_v 600 0 0"]);
        for (statement, left) in [("DROP INDEX by_v", 600), ("TRUNCATE t", 0)] {
            sql.run(&b, statement);
            wait_until(&mut sql, |sql| stored(sql).len() == left);
        }
    });
}

#[test]
fn the_load_of_a_crashed_gateway_leaves_no_rows_and_is_cleared() {
    with_stack(|| {
        let mut sql = SqlCluster::new(SHORT_GC_TTL);
        let (a, b) = (connect(&mut sql, 1, "1"), sql.connect(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v int)");
        sql.run(&a, &format!("BEGIN; {}", insert(1, 20)));
        assert_eq!(stored(&mut sql).len(), 20);
        sql.cluster.crash(1, SECOND);
        wait_until(&mut sql, |sql| stored(sql).is_empty());
        assert_eq!(sql.run(&b, "SELECT count(*) FROM t"), ["0"]);
    });
}

#[test]
fn progress_and_jobs_are_shown_to_those_who_may_see_them() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE USER ann");
        sql.run(&a, &format!("CREATE TABLE t (k int PRIMARY KEY, v int); {}", insert(1, 3)));
        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        sql.run(&b, "BEGIN ISOLATION LEVEL READ COMMITTED; DELETE FROM t WHERE k = 1");
        let build = sql.start(&a, "CREATE INDEX CONCURRENTLY by_v ON t (v)", Recorder::default());
        sql.cluster.run_for(4 * SECOND);
        let progress =
            "SELECT relid::regclass, index_relid::regclass, command, phase FROM pg_stat_progress_create_index";
        assert_eq!(sql.run(&b, progress), ["t by_v CREATE INDEX CONCURRENTLY waiting for writers before build"]);
        let jobs = sql.try_run(&b, "SHOW JOBS").unwrap().rows();
        assert_eq!(jobs.last().unwrap()[1..5], ["sql_build_index", "build index by_v of table t", "NULL", "running"]);
        assert!(sql.run(&ann, progress).is_empty() && sql.run(&ann, "SHOW JOBS").is_empty());
        sql.run(&b, "COMMIT");
        sql.wait(&build).unwrap();
        wait_until(&mut sql, |sql| sql.run(&b, progress).is_empty());

        // Each row takes ten seconds, so the session is then in the second message.
        sql.run(&a, "CREATE TABLE slow (k int, v bool DEFAULT (pg_sleep(10) IS NULL))");
        let mut client = Recorder::default();
        client.copy_data.extend(["1\n2\n", "3\n"].map(bytes::Bytes::from));
        let copy = sql.start(&a, "COPY slow (k) FROM STDIN", client);
        sql.cluster.run_for(25 * SECOND);
        let progress =
            "SELECT relid::regclass, command, type, bytes_processed, tuples_processed FROM pg_stat_progress_copy";
        assert_eq!(sql.run(&b, progress), ["slow COPY FROM PIPE 4 2"]);
        sql.wait(&copy).unwrap();
    });
}
