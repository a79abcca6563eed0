//! Statements that write more than one batch, that have large rows, or whose text is as long as ORMs make it.

use std::sync::Arc;
use std::time::Duration;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::limits::cancel_after;
use crate::allocator::peak_growth;

const LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

/// Returns `item(1)`, `item(2)` and so on, with `separator` between them.
fn numbered(count: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    (1..=count).map(item).collect::<Vec<_>>().join(separator)
}

/// Runs each statement, and compares its rows, its tag if it has none, or its SQLSTATE and detail.
#[track_caller]
fn check(sql: &mut SqlCluster, connection: &Connection, steps: &[(&str, &str)]) {
    for (text, expected) in steps {
        let actual = match sql.try_run(connection, text) {
            Ok(client) if client.rows().is_empty() => client.tag().unwrap().to_owned(),
            Ok(client) => client.rows().iter().map(|row| row.join(" ")).collect::<Vec<_>>().join(", "),
            Err(error) => format!("{} {}", error.state.code(), error.detail.as_deref().unwrap_or_default()),
        };
        assert_eq!(actual.trim_end(), *expected, "{text:.300}");
    }
}

#[track_caller]
fn check_indexes(sql: &mut SqlCluster, connection: &Connection, table: &str) {
    for index in sql.run(connection, &format!("CHECK TABLE {table}")) {
        assert!(index.ends_with(" 0 0"), "{index}");
    }
}

#[test]
fn a_statement_does_not_see_its_earlier_batches_and_checks_uniqueness_on_its_result() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, u numeric UNIQUE, v int); CREATE INDEX ON t (v)");
        let sums = "SELECT count(*), sum(id), sum(u), sum(v) FROM t";
        for (level, size) in LEVELS.into_iter().zip([1, 1000, 1]).chain([("read committed", 1000)]) {
            sql.run(&a, &format!("SET default_transaction_isolation = '{level}'; SET write_batch_size = {size}"));
            sql.run(&a, "DELETE FROM t; INSERT INTO t VALUES (1, 1, 0)");
            let upsert = "INSERT INTO t SELECT g, g + 100, 0 FROM generate_series(18, 25) g";
            let twice = format!("{upsert} UNION ALL SELECT 18, 0, 0 ON CONFLICT (id) DO UPDATE SET v = 9");
            let once = format!("{upsert} ON CONFLICT (id) DO UPDATE SET v = 9");
            let copy = "INSERT INTO t SELECT id + 10, (SELECT max(u) FROM t s WHERE s.id >= t.id) + u, 0 FROM t";
            let ignore = "INSERT INTO t SELECT 20 + g % 8 FROM generate_series(0, 23) g ON CONFLICT DO NOTHING";
            let undone = "BEGIN; SAVEPOINT s; UPDATE t SET id = id + 1; ROLLBACK TO s; \
                 DELETE FROM t WHERE id > 25; COMMIT";
            let steps = [
                ("INSERT INTO t SELECT g, g, 0 FROM generate_series(2, 10) g", "INSERT 0 9"),
                (copy, "INSERT 0 10"),
                ("UPDATE t SET id = id + 1, u = u + 1", "UPDATE 20"),
                ("UPDATE t SET id = 22 - id", "UPDATE 20"),
                ("UPDATE t SET v = v + 1 FROM generate_series(1, 3) WHERE v >= 0", "UPDATE 20"),
                (sums, "20 210 230 20"),
                ("UPDATE t SET u = 2.00 + (id - 1) * 100 WHERE id < 9", "23505 Key (u)=(2.00) already exists."),
                ("INSERT INTO t SELECT generate_series(29, 20, -1)", "23505 Key (id)=(20) already exists."),
                (twice.as_str(), "21000"),
                (once.as_str(), "INSERT 0 8"),
                (ignore, "INSERT 0 2"),
                ("WITH d AS (DELETE FROM t) INSERT INTO t SELECT id, u, v FROM t", "INSERT 0 27"),
                (undone, "COMMIT"),
                (sums, "25 325 845 44"),
            ];
            check(&mut sql, &a, &steps);
            check_indexes(&mut sql, &a, "t");
        }
    });
}

#[test]
fn actions_and_checks_of_foreign_keys_work_in_batches() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(
            &a,
            "CREATE TABLE p (id int PRIMARY KEY);
             CREATE TABLE c (p int REFERENCES p ON UPDATE CASCADE ON DELETE CASCADE, n int, PRIMARY KEY (p, n));
             CREATE TABLE n (k int, p int REFERENCES p ON UPDATE CASCADE ON DELETE SET NULL);
             CREATE TABLE d (p int REFERENCES p DEFERRABLE INITIALLY DEFERRED)",
        );
        sql.run(&a, "SET flotilla.spill_rows = 3");
        for (level, size) in LEVELS.into_iter().zip([1, 1000, 300]) {
            sql.run(&a, &format!("SET default_transaction_isolation = '{level}'; SET write_batch_size = {size}"));
            sql.run(&a, "DELETE FROM d; DELETE FROM n; DELETE FROM p; INSERT INTO p SELECT generate_series(1, 10)");
            let deferred = "BEGIN; INSERT INTO d SELECT generate_series(2, 14); \
                 SAVEPOINT s; INSERT INTO d SELECT generate_series(20, 30); ROLLBACK TO s; \
                 INSERT INTO p SELECT generate_series(12, 13)";
            let steps = [
                ("INSERT INTO c SELECT id, g FROM p, generate_series(1, 3) g", "INSERT 0 30"),
                ("INSERT INTO n SELECT id, id FROM p", "INSERT 0 10"),
                ("INSERT INTO n SELECT 0, generate_series(1, 11)", "23503 Key (p)=(11) is not present in table \"p\"."),
                ("UPDATE p SET id = id + 1", "UPDATE 10"),
                ("SELECT count(*), sum(p), (SELECT sum(p - k) FROM n) FROM c", "30 195 10"),
                (deferred, "INSERT 0 2"),
                ("COMMIT", "23503 Key (p)=(14) is not present in table \"p\"."),
                (deferred, "INSERT 0 2"),
                ("DELETE FROM d WHERE p > 6; COMMIT", "COMMIT"),
                ("DELETE FROM p WHERE id > 5", "23503 Key (id)=(6) is still referenced from table \"d\"."),
                ("DELETE FROM p WHERE id > 6", "DELETE 7"),
                ("SELECT count(*), (SELECT count(p) FROM n) FROM c", "15 5"),
            ];
            check(&mut sql, &a, &steps);
        }
    });
}

#[test]
fn a_deletion_has_memory_for_the_newer_version_of_a_large_row() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, n int, v text)");
        sql.run(&a, "INSERT INTO t VALUES (1, 0, '')");
        sql.run(&a, "BEGIN; UPDATE t SET v = repeat('x', 1500000)");
        sql.run(&b, "SET statement_memory = '1MB'");
        let deletion = sql.start_and_pause(&b, "DELETE FROM t WHERE n = 0");
        sql.run(&a, "COMMIT");
        assert!(sql.wait(&deletion).is_ok());
        assert_eq!(sql.run(&a, "SELECT count(*) FROM t"), ["0"]);
    });
}

/// The rows have 12 MiB, and each statement may use 8.
#[test]
fn statements_on_large_rows_need_memory_for_only_a_few() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_read_committed(1);
        sql.run(
            &a,
            "CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p VALUES (1);
             CREATE TABLE t (id int PRIMARY KEY, p int REFERENCES p ON DELETE CASCADE, n int, v text);
             CREATE INDEX ON t (n); CREATE TABLE c (t int REFERENCES t); INSERT INTO t VALUES (1, 1, 0, '')",
        );
        sql.run(&a, "SET statement_memory = '8MB'");
        let rows = "INSERT INTO t SELECT g, 1, 0, '' FROM generate_series(1, 48) g";
        let upsert = format!("{rows} ON CONFLICT (id) DO UPDATE SET n = 2");
        let ignore = format!("{rows} ON CONFLICT DO NOTHING");
        let steps = [
            ("INSERT INTO t SELECT g, 1, 0, repeat('x', 262144) FROM generate_series(2, 48) g", "INSERT 0 47"),
            ("SELECT count(*) FROM (SELECT p FROM t WHERE n = 0 FOR UPDATE) s", "48"),
            ("SELECT count(*) FROM (SELECT p FROM t FOR UPDATE SKIP LOCKED) s", "48"),
            ("UPDATE t SET n = 1 WHERE n = 0", "UPDATE 48"),
            (upsert.as_str(), "INSERT 0 48"),
            (ignore.as_str(), "INSERT 0 0"),
            ("INSERT INTO c SELECT generate_series(1, 48); DELETE FROM c", "DELETE 48"),
            ("DELETE FROM p; SELECT count(*) FROM t", "0"),
        ];
        check(&mut sql, &a, &steps);
    });
}

/// Each row is in a range of its own. The statements have 1 MiB, and 16 rows' worth because the rows are large.
#[test]
fn rows_above_a_mebibyte_are_read_sorted_and_joined_with_little_memory() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (0, '')");
        sql.run(&a, "ALTER TABLE t SPLIT AT SELECT g FROM generate_series(2, 12) g");
        sql.run(&a, "INSERT INTO t SELECT g, repeat('x', 1200000) || g FROM generate_series(1, 12) g");
        sql.run(&a, "SET flotilla.pushdown = off");
        let plan = sql.run(&a, "EXPLAIN ANALYZE SELECT sum(octet_length(v)) FROM t").join("\n");
        let peak = plan.lines().find_map(|line| line.strip_prefix("Peak Memory: ")?.strip_suffix(" kB"));
        assert!(peak.unwrap().parse::<usize>().unwrap() < 13_000, "{plan}");
        sql.run(&a, "SET statement_memory = '1MB'");
        let steps = [
            ("SELECT id FROM t WHERE id IN (1, 2, 3) ORDER BY v DESC", "3, 2, 1"),
            ("SELECT count(*) FROM t a JOIN t b USING (v) WHERE a.id IN (1, 2) AND b.id IN (2, 3)", "1"),
            ("UPDATE t SET v = v || 'y' WHERE id = 1", "UPDATE 1"),
            ("WITH d AS (DELETE FROM t WHERE id > 10 RETURNING v) SELECT sum(octet_length(v)) FROM d", "2400004"),
        ];
        check(&mut sql, &a, &steps);
    });
}

/// The first eleven queries are expected to need almost all of the simulator's memory for one user's large rows.
#[test]
fn queries_on_large_rows_wait_for_memory_and_then_return_each_row_once() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (0, ''), (2, '')");
        sql.run(&a, "INSERT INTO t VALUES (1, repeat('x', 2200000))");
        let sessions: Vec<_> = (0..14).map(|_| sql.connect_with_settings(1, &[("flotilla.pushdown", "off")])).collect();
        let slow = "SELECT count(pg_sleep(8 + 0 * octet_length(v)) IS NULL) FROM t WHERE id = 1";
        let admitted: Vec<_> = sessions[..11].iter().map(|it| sql.start(it, slow, Recorder::default())).collect();
        sql.cluster.run_for(Duration::from_secs(3));
        let mut waiting = Vec::new();
        for (session, (rest, rows)) in sessions[11..].iter().zip([("WHERE id = 1", "1"), ("", "3"), ("LIMIT 5", "3")]) {
            let query = format!("SELECT count(v) FROM (SELECT v FROM t {rest}) s");
            waiting.push((sql.start(session, &query, Recorder::default()), rows));
        }
        sql.cluster.run_for(Duration::from_secs(3));
        for (query, _) in &waiting {
            assert!(!query.is_complete());
        }
        for (query, rows) in &waiting {
            assert_eq!(sql.wait(query).unwrap().rows()[0][0], *rows);
        }
        for query in &admitted {
            sql.wait(query).unwrap();
        }
    });
}

#[test]
fn a_jsonb_value_of_many_small_parts_can_be_changed() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        // Each element takes 32 bytes of memory, so the result exceeds the 16 MiB of other values.
        let array = "('[' || repeat('true,', 270000) || 'true]')::jsonb";
        let query = format!("SELECT jsonb_array_length(j || j) FROM (SELECT {array} j) t");
        assert_eq!(sql.run(&a, &query), ["540002"]);
    });
}

#[test]
fn read_committed_checks_changed_rows_again_that_it_could_not_keep_in_memory() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT generate_series(1, 10), 0");
        sql.run(&a, "BEGIN; UPDATE t SET v = id");
        sql.run(&b, "SET write_batch_size = 1");
        let update = sql.start_and_pause(&b, "UPDATE t SET v = v + 100 WHERE v < 8");
        sql.run(&a, "COMMIT");
        assert_eq!(sql.wait(&update).unwrap().tag(), Some("UPDATE 7"));
        assert_eq!(sql.run(&a, "SELECT sum(v) FROM t"), ["755"]);
    });
}

#[test]
fn read_committed_changes_a_row_once_that_has_moved_to_the_key_of_another() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0), (2, 0)");
        sql.run(&a, "BEGIN; DELETE FROM t WHERE id = 2; UPDATE t SET id = 2");
        let update = sql.start_and_pause(&b, "UPDATE t SET v = v + 1");
        sql.run(&a, "COMMIT");
        assert_eq!(sql.wait(&update).unwrap().tag(), Some("UPDATE 1"));
    });
}

/// The search for the second chunk of values returns the key of a child that the first chunk has changed.
#[test]
fn a_cascade_changes_each_child_once_although_they_swap_their_keys_after_its_scan() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(
            &a,
            "CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p VALUES (1), (2);
             CREATE TABLE c (id int PRIMARY KEY, p int REFERENCES p ON UPDATE CASCADE);
             INSERT INTO c VALUES (1, 1), (2, 2)",
        );
        sql.run(&a, "BEGIN; UPDATE c SET id = 3 - id");
        sql.run(&b, "SET write_batch_size = 1");
        let update = sql.start_and_pause(&b, "UPDATE p SET id = id + 1");
        sql.run(&a, "COMMIT");
        assert_eq!(sql.wait(&update).unwrap().tag(), Some("UPDATE 2"));
        assert_eq!(sql.run(&a, "SELECT id, p FROM c ORDER BY id"), ["1 3", "2 2"]);
    });
}

#[test]
fn a_change_without_a_join_keeps_nothing_for_each_row() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT generate_series(1, 2000), 0");
        sql.run(&a, "SET write_batch_size = 16384; SET flotilla.spill_rows = 1500; SET temp_file_limit = 0");
        let steps = [("UPDATE t SET v = 1", "UPDATE 2000"), ("DELETE FROM t WHERE v = 1", "DELETE 2000")];
        check(&mut sql, &a, &steps);
    });
}

#[test]
fn the_index_entries_of_several_batches_are_written_in_key_order() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_read_committed(1);
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, v int); CREATE INDEX i ON t (v); INSERT INTO t VALUES (0, 0)");
        sql.run(&a, "ALTER INDEX i SPLIT AT VALUES (9)");
        let oid = sql.run(&a, "SELECT 't'::regclass::oid")[0].parse().unwrap();
        let last = flotilla_sql_lite::data_span(&[oid, u32::MAX]).start;
        let applied = |sql: &SqlCluster| sql.cluster.replicas(&last).iter().map(|it| it.applied.0).max().unwrap();
        let before = applied(&sql);
        // Each of about 20 batches has entries for the last range of the index.
        sql.run(&a, "SET write_batch_size = 4000; INSERT INTO t SELECT g, g % 10 FROM generate_series(1, 400) g");
        let entries = applied(&sql) - before;
        assert!(entries < 12, "{entries} Raft entries");
        // These entries are sorted on disk. Without a disk, they are sent whenever the memory is full.
        sql.run(&a, "SET flotilla.spill_rows = 5");
        let counts = [(-1, 400), (0, 800)].map(|(limit, first)| {
            let (before, rows) = (applied(&sql), format!("generate_series({first} + 1, {first} + 400) g"));
            sql.run(&a, &format!("SET temp_file_limit = {limit}; INSERT INTO t SELECT g, g % 10 FROM {rows}"));
            applied(&sql) - before
        });
        assert!(counts[0] < 12 && counts[1] >= 12, "{counts:?} Raft entries");
        sql.run(&a, "RESET temp_file_limit");
        check_indexes(&mut sql, &a, "t");
    });
}

#[test]
fn a_referencing_table_without_an_index_is_read_once_for_all_chunks_of_values() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect_read_committed(1);
        for action in ["CASCADE", "NO ACTION"] {
            sql.run(&a, "RESET write_batch_size; DROP TABLE IF EXISTS c, p");
            sql.run(
                &a,
                &format!(
                    "CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p SELECT generate_series(0, 61);
                     CREATE TABLE c (p int REFERENCES p ON DELETE {action});
                     INSERT INTO c SELECT g % 2 * 61 FROM generate_series(1, 1000) g"
                ),
            );
            sql.run(&a, "SET write_batch_size = 1; SELECT sum(p) FROM c");
            let [scan, deletion] = ["SELECT sum(p) FROM c", "DELETE FROM p WHERE id BETWEEN 1 AND 60"].map(|text| {
                let before = sql.cluster.engine_reads();
                sql.run(&a, text);
                sql.cluster.engine_reads() - before
            });
            assert!(deletion < 30 * scan, "{deletion} reads for {action}, and {scan} for a scan");
        }
    });
}

#[test]
fn the_round_trips_of_a_statement_do_not_depend_on_each_row() {
    const ONE_WAY: Duration = Duration::from_millis(10);
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, ONE_WAY);
        let root = sql.connect(1);
        sql.run(
            &root,
            "CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p SELECT generate_series(0, 500);
             CREATE TABLE c (id int PRIMARY KEY, p int REFERENCES p ON DELETE CASCADE, u int UNIQUE);
             CREATE INDEX ON c (p); INSERT INTO c VALUES (0, 0, 0);
             CREATE TABLE tree (id int PRIMARY KEY, l int REFERENCES tree ON DELETE CASCADE,
                 r int REFERENCES tree ON DELETE CASCADE)",
        );
        let leader = sql.cluster.leader(&flotilla_sql_lite::data_span(&[0]).end).unwrap();
        let a = sql.connect_read_committed(leader % 3 + 1);
        for text in [
            "INSERT INTO c SELECT g, g % 500, g FROM generate_series(1, 2000) g",
            // Every other row changes its key column, and needs a stronger lock.
            "UPDATE c SET u = u + id % 2 * 10000",
            "INSERT INTO c SELECT g, 1, -g FROM generate_series(1500, 2500) g ON CONFLICT (id) DO UPDATE SET p = 2",
            "DELETE FROM p",
            "INSERT INTO tree SELECT g, nullif(g / 2 * (g % 2), 0), nullif(g / 2 * (1 - g % 2), 0) \
             FROM generate_series(1, 255) g",
            "DELETE FROM tree WHERE id = 1",
        ] {
            let started = sql.cluster.now();
            sql.run(&a, text);
            let round_trips = (sql.cluster.now() - started).div_duration_f64(2 * ONE_WAY);
            assert!(round_trips < 150.0, "{round_trips:.0} round trips for {text}");
        }
        assert_eq!(sql.run(&a, "SELECT count(*) FROM tree"), ["0"]);
    });
}

/// `CREATE TABLE AS` parses its query as a whole, so it is the reference for one whose long lists are parsed in parts.
#[test]
fn long_lists_of_every_kind_keep_their_meaning() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let from = "FROM (SELECT nullif(g, 3) AS \"or\", g % 7 AS value FROM generate_series(1, 150) g) t";
        let any = numbered(120, " OR", |n| format!("(t.or = {} AND value = {})", 2 * n, n % 7));
        let plain = numbered(300, " OR ", |n| format!("value = {}", n + 5));
        let branches = numbered(150, " ", |n| format!("WHEN t.or IN ({n}, 0) THEN CASE value WHEN 1 THEN {n} END"));
        let keys = numbered(400, ", ", |n| if n == 200 { "(SELECT 77)".to_owned() } else { (3 * n).to_string() });
        let all = numbered(200, " AND ", |n| format!("NOT t.or BETWEEN {} AND {}", 4 * n, 4 * n + 1));
        let operator = |n: usize| if n.is_multiple_of(50) { "EXCEPT" } else { ["UNION ALL", "UNION"][n % 70 / 69] };
        let unions = numbered(400, " ", |n| format!("{} SELECT {n} % 9", operator(n)));
        for query in [
            format!("SELECT count({any}) AS a, count(*) FILTER (WHERE NOT ({any})) AS b {from}"),
            format!("SELECT value, {plain} AS a, {plain} AS b {from} WHERE {plain} GROUP BY value HAVING {plain}"),
            format!("SELECT sum(CASE {branches} ELSE 0 END), count((SELECT 1 case)) {from}"),
            format!("SELECT count(*) {from} WHERE value = 1 OR {all} OR value = 2"),
            format!("SELECT count(*), sum(n) FROM (SELECT 0.5 AS n {unions} UNION ALL SELECT 1) u"),
            format!("SELECT count(*) {from} WHERE t.or IN ({keys}) OR value = ANY (ARRAY[{keys}]) OR {any}"),
        ] {
            sql.run(&a, &format!("DROP TABLE IF EXISTS r; CREATE TABLE r AS {query}"));
            let mut sorted = |text: &str| {
                let mut rows = sql.run(&a, text);
                rows.sort();
                rows
            };
            let expected = sorted("TABLE r");
            assert_eq!(sorted(&query), expected, "{query:.200}");
            assert_eq!(sorted(&format!("DEALLOCATE ALL; PREPARE p AS {query}; EXECUTE p")), expected, "{query:.200}");
        }
        let nested = "SELECT count(*) FROM generate_series(1, 20) g \
             WHERE g = ANY (ARRAY[(1 IN (1, 2, 3, 4, 5, 6, 7, 8, 9))::int, 2, 3, 4, 5, 6, 7, 8, 9])";
        assert_eq!(sql.run(&a, nested), ["9"]);
        let wrong = format!("SELECT {plain} OR wrong = 1 OR {plain} {from}");
        assert_eq!(sql.try_run(&a, &wrong).unwrap_err().offset, wrong.find("wrong"));
    });
}

#[test]
fn a_long_case_or_disjunction_needs_little_memory_and_no_time_for_each_branch() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let branches = numbered(2000, " ", |n| format!("WHEN (g = {n}) THEN {n}"));
        let any = numbered(2000, " OR ", |n| format!("(g = {} AND h = 1)", 2 * n));
        let pairs = numbered(1000, ", ", |n| format!("({n}, 1)"));
        // The first branches overlap, and the last row is NULL.
        let text = format!(
            "SELECT sum(CASE WHEN g = 2 THEN 0 WHEN g < 4 THEN 1 {branches} END), count({any}), sum(({any})::int), \
             count(*) FILTER (WHERE (g, h) NOT IN ({pairs})) \
             FROM (SELECT nullif(n, 2000) AS g, 1 AS h FROM generate_series(1, 2000) n OFFSET 0) t"
        );
        let session = Arc::clone(&a.session);
        let run = async move {
            let (mut session, mut client) = (session.lock().await, Recorder::default());
            let cancel = session.cancel_handle();
            let (result, polls) = cancel_after(usize::MAX, &cancel, session.simple_query(&text, &mut client)).await;
            (result.map(|()| client.rows().concat()), polls)
        };
        let ((result, polls), peak) = peak_growth(|| sql.call(1, run));
        assert_eq!(result.unwrap(), ["1998996", "1999", "999", "999"]);
        assert!(polls < 50 && peak < 16 << 20, "{polls} polls and {peak} bytes");
    });
}

#[test]
fn long_chains_need_no_syntax_tree_in_any_statement_that_has_a_query() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int); INSERT INTO t VALUES (1), (0)");
        let unions = numbered(1500, " UNION ALL ", |n| format!("SELECT {n} AS n FROM generate_series(1, 1)"));
        assert_eq!(sql.run(&a, &format!("SELECT count(*), sum(n) FROM ({unions}) u")), ["1500 1125750"]);
        let unions = numbered(2000, " UNION ALL ", |n| format!("SELECT {n} AS n"));
        let limited = format!("SET LOCAL statement_memory = '8MB'; SELECT sum(n) FROM ({unions}) u");
        assert_eq!(sql.run(&a, &format!("BEGIN; {limited}")), ["2001000"]);
        sql.run(&a, "COMMIT");
        // The tree would take 15 MB.
        let query = format!("SELECT k FROM t WHERE {}", numbered(2000, " AND ", |n| format!("k <> {n}")));
        for text in ["EXPLAIN ?", "PREPARE p AS ?", "DECLARE c CURSOR WITH HOLD FOR ?", "COPY (?) TO STDOUT"] {
            let (_, peak) = peak_growth(|| sql.try_run(&a, &text.replace('?', &query)).unwrap());
            assert!(peak < 10 << 20, "{peak} bytes for {text}");
        }
        check(&mut sql, &a, &[("EXECUTE p", "0"), ("FETCH c", "0")]);
    });
}

#[test]
fn the_statements_of_a_long_query_string_are_parsed_one_at_a_time() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int)");
        // Their trees would take 20 MB.
        let selects = numbered(1000, "; -- ;\n", |n| format!("SELECT {n} + 1 + 1, ';', abs(1), abs(2)"));
        for (last, state) in [("SELECT 1 a wrong", "42601"), ("SELECT wrong", "42703")] {
            let text = format!("INSERT INTO t VALUES (1); COMMIT;; INSERT INTO t VALUES (2); {selects}; {last}");
            let (error, peak) = peak_growth(|| sql.try_run(&a, &text).unwrap_err());
            assert_eq!((error.state.code(), error.offset), (state, text.find("wrong")));
            assert!(peak < 10 << 20, "{peak} bytes");
        }
        assert_eq!(sql.run(&a, "TABLE t"), ["1"]);
    });
}

#[test]
fn insertions_after_the_first_collision_are_checked_at_the_end() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, v int); CREATE INDEX ON t (v)");
        sql.run(&a, "INSERT INTO t SELECT generate_series(1, 40), 0; SET write_batch_size = 1000");
        let steps = [
            ("UPDATE t SET id = least(id + 1, 40)", "23505 Key (id)=(40) already exists."),
            ("UPDATE t SET id = id + 1 WHERE id < 40", "23505 Key (id)=(40) already exists."),
            ("UPDATE t SET id = id + 1", "UPDATE 40"),
            ("SELECT min(id), max(id), count(*) FROM t", "2 41 40"),
        ];
        check(&mut sql, &a, &steps);
        check_indexes(&mut sql, &a, "t");
    });
}

#[test]
fn a_streamed_insertion_waits_for_its_keys_in_order() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect_read_committed(1), sql.connect_read_committed(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (0)");
        sql.run(&a, "ALTER TABLE t SPLIT AT VALUES (2)");
        sql.run(&a, "BEGIN; INSERT INTO t VALUES (1)");
        sql.run(&b, "SET write_batch_size = 1000");
        let large = sql.start_and_pause(&b, "INSERT INTO t SELECT generate_series(1, 100)");
        sql.run(&a, "INSERT INTO t VALUES (2); COMMIT");
        assert_eq!(sql.wait(&large).unwrap_err().state.code(), "23505");
    });
}

#[test]
fn the_constants_of_a_long_values_list_are_packed() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (id serial, k bigint, v varchar(4), n numeric(6, 1), w int DEFAULT 7)");
        let last = |n: usize| if n.is_multiple_of(2) { "DEFAULT".to_owned() } else { format!("{n} - {n}") };
        let rows = numbered(600, ", ", |n| format!("(DEFAULT, {n}, 'v{n}', {n}.26, {})", last(n)));
        let (insert, too_long) = (format!("INSERT INTO t VALUES {rows}"), "(0, 0, 'longer', 0, 0)");
        let failing = format!("{insert}, {too_long}");
        let pairs = numbered(600, ", ", |n| format!("({n}, 'v{n}')"));
        let mixed = format!("SELECT sum(a), max(b) FROM (VALUES {pairs}, (0.5, NULL)) v (a, b)");
        let steps = [
            (insert.as_str(), "INSERT 0 600"),
            ("SELECT count(DISTINCT id), sum(k), max(v), sum(n), sum(w) FROM t", "600 180300 v99 180480.0 2100"),
            (failing.as_str(), "22001"),
            (mixed.as_str(), "180300.5 v99"),
        ];
        check(&mut sql, &a, &steps);
        let wide = numbered(4000, ", ", |n| format!("({})", numbered(10, ",", |_| n.to_string())));
        let session = Arc::clone(&a.session);
        let text = format!("VALUES {wide}");
        sql.call(1, async move { session.lock().await.parse("s", &text, &[]).await }).unwrap();
        let bytes = super::limits::memory_bytes(&a);
        assert!(bytes < 40_000 * 30, "{bytes} bytes for 40,000 constants");
    });
}

#[test]
fn large_statements_commit_beside_changes_to_other_rows_and_to_their_parents() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE p (id int PRIMARY KEY, n int); INSERT INTO p VALUES (1, 0), (2, 0)");
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, p int REFERENCES p, v int); CREATE INDEX ON t (v)");
        sql.run(&a, "INSERT INTO t VALUES (100, 1, 0)");
        sql.run(&a, "SET write_batch_size = 1000");
        for (round, level) in (1..).zip(LEVELS) {
            sql.run(&a, &format!("BEGIN ISOLATION LEVEL {level}"));
            sql.run(&a, "INSERT INTO t SELECT g, 1 + g % 2, 0 FROM generate_series(1, 40) g");
            sql.run(&a, "UPDATE t SET v = v + 1 WHERE id BETWEEN 1 AND 40");
            sql.run(&b, &format!("INSERT INTO t VALUES (100 + {round}, 1, 0)"));
            sql.run(&b, "UPDATE t SET v = v + 1 WHERE id = 100");
            sql.run(&b, "UPDATE p SET n = n + 1 WHERE id = 1");
            // This read pushes the transaction, so that SERIALIZABLE has to refresh above those changes.
            assert_eq!(sql.run(&b, "SELECT count(*) FROM t WHERE id <= 40"), ["0"], "{level}");
            check(&mut sql, &a, &[("DELETE FROM t WHERE id BETWEEN 1 AND 40", "DELETE 40"), ("COMMIT", "COMMIT")]);
        }
        check_indexes(&mut sql, &a, "t");
    });
}

#[test]
fn a_large_serializable_statement_finishes_beside_steady_writers_of_its_table() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect_read_committed(2));
        sql.run(&a, "CREATE TABLE t (id int PRIMARY KEY, v int, slept bool)");
        sql.run(&a, "INSERT INTO t SELECT g, 0, false FROM generate_series(1, 20) g");
        sql.run(&a, "SET write_batch_size = 1");
        // Each attempt takes six seconds.
        let update = "UPDATE t SET v = v + 1, slept = pg_sleep(0.6) IS NULL WHERE id % 2 = 0";
        let mut inserted = 0_u32;
        for is_in_block in [false, true] {
            if is_in_block {
                sql.run(&a, "BEGIN");
            }
            let (pending, before) = (sql.start(&a, update, Recorder::default()), inserted);
            sql.cluster.run_for(Duration::from_secs(1));
            while !pending.is_complete() {
                inserted += 1;
                let changes =
                    format!("INSERT INTO t VALUES (101 + 2 * {inserted}); UPDATE t SET v = v + 1 WHERE id = 1");
                let write = sql.start(&b, &changes, Recorder::default());
                sql.cluster.run_until(sql.cluster.now() + Duration::from_secs(60), || {
                    write.is_complete() || pending.is_complete()
                });
                if is_in_block && pending.is_complete() {
                    sql.run(&a, "COMMIT");
                    sql.wait(&write).unwrap();
                    break;
                }
                sql.wait(&write).unwrap();
                // A reader does not wait, and pushes the statement above the writes.
                sql.run(&b, "SELECT count(*) FROM t");
                sql.cluster.run_for(Duration::from_millis(500));
            }
            assert_eq!(sql.wait(&pending).unwrap().tag(), Some("UPDATE 10"));
            assert!(inserted > before + 2, "the first attempt has blocked the writer");
        }
        assert_eq!(sql.run(&b, "SELECT sum(v) FROM t WHERE id % 2 = 0"), ["20"]);
        assert_eq!(sql.run(&b, "SELECT v FROM t WHERE id = 1"), [inserted.to_string()]);
    });
}

#[test]
fn a_retry_blocks_the_writers_of_a_table_only_if_its_user_could_lock_it() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect_read_committed(1);
        sql.run(&root, "CREATE USER ann");
        sql.run(
            &root,
            "CREATE TABLE t (id int PRIMARY KEY, slept bool); INSERT INTO t VALUES (1), (2);
             CREATE TABLE s (v int); INSERT INTO s VALUES (1); GRANT ALL ON t TO ann; GRANT SELECT ON s TO ann",
        );
        let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
        sql.run(&ann, "SET write_batch_size = 1");
        // Each attempt takes eight seconds, and the first conflicts with the insertion.
        let update = "UPDATE t SET slept = pg_sleep(4) IS NULL WHERE id <= (SELECT count(*) + 1 FROM s) AND id < 3";
        let pending = sql.start(&ann, update, Recorder::default());
        sql.cluster.run_for(Duration::from_secs(2));
        sql.run(&root, "INSERT INTO s VALUES (2)");
        sql.cluster.run_for(Duration::from_secs(11));
        assert!(!pending.is_complete());
        assert_eq!(sql.error(&root, "BEGIN; LOCK t IN ROW EXCLUSIVE MODE NOWAIT"), "55P03");
        sql.run(&root, "ROLLBACK");
        sql.run(&root, "BEGIN; LOCK s IN ROW EXCLUSIVE MODE NOWAIT; ROLLBACK");
        assert_eq!(sql.wait(&pending).unwrap().tag(), Some("UPDATE 2"));
    });
}
