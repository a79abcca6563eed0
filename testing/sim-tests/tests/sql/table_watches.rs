//! The changes of a table as lines of JSON.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use flotilla_kv::{Trace, WatchCursor};
use flotilla_sql_lite::{SqlError, TableBatch, TableWatch, TableWatchError, TableWatchRequest};
use flotilla_types::{Timestamp, keys};

use super::harness::{Connection, Recorder, SqlCluster, TIMEOUT, with_stack};

/// Returns a cluster with the table `t`, and a session of `root` on node 1.
fn with_table(columns: &str) -> (SqlCluster, Connection) {
    let mut sql = SqlCluster::new(1);
    let root = sql.connect(1);
    sql.run(&root, &format!("CREATE TABLE t ({columns})"));
    (sql, root)
}

fn request(table: &str, after: Option<&WatchCursor>) -> TableWatchRequest {
    let (user, table) = ("root".to_owned(), table.to_owned());
    TableWatchRequest { user, table, after: after.cloned(), previous_values: true, ..TableWatchRequest::default() }
}

fn sql_error(error: TableWatchError) -> SqlError {
    let TableWatchError::Sql(error) = error else { panic!("unexpected error of the KV layer: {error}") };
    error
}

/// Returns the value of a line's field that is a string.
fn field<'a>(line: &'a str, name: &str) -> &'a str {
    line.rsplit_once(&format!("\"{name}\":\"")).unwrap().1.split('"').next().unwrap()
}

/// Returns the operation, the key and the rows of each line, without quotes.
fn contents(lines: &[String]) -> Vec<String> {
    let content =
        |line: &String| line[line.find("\"op\":").unwrap() + 5..line.rfind(",\"timestamp").unwrap()].replace('"', "");
    lines.iter().map(content).collect()
}

/// Returns the timestamp of the schema change that has ended a watch.
fn ended_at(error: &SqlError) -> Timestamp {
    assert_eq!(error.state.code(), "55000", "{error}");
    error.message.rsplit(' ').next().unwrap().parse().unwrap()
}

/// A table watch on one node.
struct Watcher {
    node: u64,
    /// `None` while a task of the node uses the watch.
    watch: Option<TableWatch>,
}

impl Watcher {
    fn open(sql: &mut SqlCluster, node: u64, request: TableWatchRequest) -> Result<Self, SqlError> {
        let engine = sql.engine(node);
        let open = move |_, deadline| async move { Ok(engine.watch_table(request, deadline).await) };
        let watch = sql.cluster.call(node, TIMEOUT, open).unwrap().result.unwrap().map_err(sql_error)?;
        Ok(Self { node, watch: Some(watch) })
    }

    fn cursor(&self) -> WatchCursor {
        self.watch.as_ref().unwrap().cursor().clone()
    }

    fn next(&mut self, sql: &mut SqlCluster) -> Result<TableBatch, SqlError> {
        assert!(sql.cluster.now() < TIMEOUT, "the watch has not produced the expected result");
        let (before, mut watch) = (self.cursor(), self.watch.take().unwrap());
        let (batch, watch) =
            sql.call(self.node, async move { (watch.ready().await.and_then(|_| watch.take_batch()), watch) });
        self.watch = Some(watch);
        batch.inspect(|batch| assert!(batch.cursor > before)).map_err(sql_error)
    }

    /// Reads until there are at least `count` lines.
    fn lines(&mut self, sql: &mut SqlCluster, count: usize) -> Vec<String> {
        let mut lines = Vec::new();
        while lines.len() < count {
            lines.extend(self.next(sql).unwrap().changes);
        }
        lines
    }

    fn read_to_end(&mut self, sql: &mut SqlCluster) -> (Vec<String>, SqlError) {
        let mut lines = Vec::new();
        loop {
            match self.next(sql) {
                Ok(batch) => lines.extend(batch.changes),
                Err(error) => return (lines, error),
            }
        }
    }
}

#[test]
fn a_row_that_changes_its_region_is_deleted_and_inserted_under_different_keys() {
    with_stack(|| {
        let mut sql = super::homed_rows::with_regions(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE TABLE t (k int PRIMARY KEY, r text) WITH (region_column = 'r')");
        sql.run(&root, "INSERT INTO t VALUES (1, 'us')");
        let mut watcher = Watcher::open(&mut sql, 2, request("t", None)).unwrap();
        sql.run(&root, "UPDATE t SET r = 'eu'");
        assert_eq!(
            contents(&watcher.lines(&mut sql, 2)),
            [
                "insert,key:{k:1,r:eu},before:null,after:{k:1,r:eu}",
                "delete,key:{k:1,r:us},before:{k:1,r:us},after:null"
            ]
        );
    });
}

#[test]
fn enums_have_the_labels_of_the_timestamp_of_each_change() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE TYPE a AS ENUM ('x'); CREATE TYPE b AS ENUM ('y'); CREATE TABLE t (k a PRIMARY KEY)");
        let mut watcher = Watcher::open(&mut sql, 2, request("t", None)).unwrap();
        for statement in [
            "INSERT INTO t VALUES ('x')",
            "ALTER TABLE t ADD v b[]",
            "UPDATE t SET v = '{y}'",
            "ALTER TYPE a RENAME VALUE 'x' TO 'x2'; ALTER TYPE b RENAME VALUE 'y' TO 'y2'",
            "DELETE FROM t",
        ] {
            sql.run(&root, statement);
        }
        assert_eq!(
            contents(&watcher.lines(&mut sql, 3)),
            [
                "insert,key:{k:x},before:null,after:{k:x}",
                "update,key:{k:x},before:{k:x,v:null},after:{k:x,v:[y]}",
                "delete,key:{k:x2},before:{k:x2,v:[y2]},after:null"
            ]
        );
    });
}

#[test]
fn each_change_has_the_schema_of_its_timestamp_also_after_a_resume() {
    with_stack(|| {
        let (mut sql, root) = with_table("k int PRIMARY KEY, a text");
        let mut live = Watcher::open(&mut sql, 2, request("t", None)).unwrap();
        let (mut cursors, mut lines) = (Vec::new(), Vec::new());
        for (statements, expected) in [
            (&["INSERT INTO t VALUES (1, 'x')"][..], "insert,key:{k:1},before:null,after:{k:1,a:x}"),
            (
                &["ALTER TABLE t ADD b int DEFAULT 7", "UPDATE t SET a = NULL"],
                "update,key:{k:1},before:{k:1,a:x,b:7},after:{k:1,a:null,b:7}",
            ),
            (
                &["UPDATE t SET b = 8; ALTER TABLE t RENAME k TO id; ALTER TABLE t DROP a"],
                "update,key:{id:1},before:{id:1,b:7},after:{id:1,b:8}",
            ),
            (
                &["CREATE INDEX ON t (b)", "TABLE t FOR UPDATE", "BEGIN; TRUNCATE t; ROLLBACK", "DELETE FROM t"],
                "delete,key:{id:1},before:{id:1,b:8},after:null",
            ),
        ] {
            cursors.push(live.cursor());
            statements.iter().for_each(|statement| drop(sql.run(&root, statement)));
            let new = live.lines(&mut sql, 1);
            assert_eq!(contents(&new), [expected]);
            lines.extend(new);
        }
        for (position, cursor) in cursors.iter().enumerate() {
            let mut resumed = Watcher::open(&mut sql, 3, request("PUBLIC.\"t\"", Some(cursor))).unwrap();
            assert_eq!(resumed.lines(&mut sql, lines.len() - position), lines[position..]);
        }
    });
}

#[test]
fn values_are_those_of_to_json_and_a_row_has_one_key() {
    with_stack(|| {
        let (mut sql, root) =
            with_table("n numeric, s text, j json, at timestamptz, b bytea, a real[], PRIMARY KEY (s, n)");
        let plain = |table| TableWatchRequest { previous_values: false, ..request(table, None) };
        let mut watcher = Watcher::open(&mut sql, 1, plain("t")).unwrap();
        sql.run(&root, r"INSERT INTO t VALUES (1.50, E'a\nb', E'[1,\n2]', '2020-01-02 03:04+01', 'x', '{0.1,NaN}')");
        let row = sql.run(&root, "SELECT to_json(t) FROM t")[0].replace('\n', " ");
        sql.run(&root, "DELETE FROM t");
        let lines = watcher.lines(&mut sql, 2);
        for (line, (op, after)) in lines.iter().zip([("upsert", row.as_str()), ("delete", "null")]) {
            let start = format!(r#"{{"table":"public.t","op":"{op}","key":{{"s":"a\nb","n":1.5}},"after":{after}"#);
            let (timestamp, txn_id) = (field(line, "timestamp"), field(line, "txn_id"));
            assert_eq!(*line, format!(r#"{start},"timestamp":"{timestamp}","txn_id":"{txn_id}"}}"#));
        }
        assert_ne!(field(&lines[0], "txn_id"), field(&lines[1], "txn_id"));

        sql.run(&root, "CREATE TABLE keyless (v int)");
        let mut watcher = Watcher::open(&mut sql, 1, plain("keyless")).unwrap();
        sql.run(&root, "INSERT INTO keyless VALUES (5), (5)");
        let lines = watcher.lines(&mut sql, 2);
        assert_eq!(contents(&lines), ["upsert,key:{rowid:0},after:{v:5}", "upsert,key:{rowid:1},after:{v:5}"]);
        assert_eq!(field(&lines[0], "txn_id"), field(&lines[1], "txn_id"));
    });
}

#[test]
fn new_storage_ends_the_watch_after_all_earlier_changes() {
    with_stack(|| {
        let (mut sql, root) = with_table("k int PRIMARY KEY, v int");
        let mut after = None;
        for (key, statement, cause) in [
            (1, "TRUNCATE t; INSERT INTO t VALUES (100)", "truncated"),
            (2, "ALTER TABLE t ALTER v TYPE text", "rewritten"),
            (3, "ALTER TABLE t DROP CONSTRAINT t_pkey", "rewritten"),
            (4, "DROP TABLE t; CREATE TABLE t (k int)", "dropped"),
        ] {
            let mut watcher = Watcher::open(&mut sql, 2, request("t", after.as_ref())).unwrap();
            sql.run(&root, &format!("INSERT INTO t VALUES ({key})"));
            sql.run(&root, statement);
            // The job that deletes the old rows runs meanwhile. Its deletions are not changes of the table.
            sql.cluster.run_for(Duration::from_secs(3));
            let (lines, error) = watcher.read_to_end(&mut sql);
            assert!(
                matches!(&contents(&lines)[..], [line] if line.ends_with(&format!("{{k:{key},v:null}}"))),
                "{lines:?}"
            );
            assert!(error.message.contains(cause), "{error}");
            let at = ended_at(&error);
            assert_eq!(sql.run(&root, &format!("SELECT * FROM t AS OF SYSTEM TIME '{at}'")), sql.run(&root, "TABLE t"));
            let mut resumed = Watcher::open(&mut sql, 3, request("t", Some(&watcher.cursor()))).unwrap();
            assert_eq!(resumed.read_to_end(&mut sql), (Vec::new(), error));
            after = Some(WatchCursor::after(at));
        }
    });
}

#[test]
fn a_rename_loses_no_change_and_a_resume_does_not_switch_tables() {
    with_stack(|| {
        let (mut sql, root) = with_table("k int PRIMARY KEY");
        let mut watcher = Watcher::open(&mut sql, 2, request("t", None)).unwrap();
        sql.run(&root, "INSERT INTO t VALUES (1); ALTER TABLE t RENAME TO u; CREATE TABLE t (k int)");
        sql.run(&root, "INSERT INTO u VALUES (2); INSERT INTO t VALUES (3)");
        sql.run(&root, "ALTER SCHEMA public RENAME TO app");
        let (lines, error) = watcher.read_to_end(&mut sql);
        assert_eq!(contents(&lines), ["insert,key:{k:1},before:null,after:{k:1}"]);
        let after = WatchCursor::after(ended_at(&error));
        let mut resumed = Watcher::open(&mut sql, 3, request("t", Some(&watcher.cursor()))).unwrap();
        assert_eq!(resumed.read_to_end(&mut sql), (Vec::new(), error));

        let (lines, error) = Watcher::open(&mut sql, 3, request("u", Some(&after))).unwrap().read_to_end(&mut sql);
        assert_eq!(contents(&lines), ["insert,key:{k:2},before:null,after:{k:2}"]);
        assert!(ended_at(&error) > after.timestamp);
    });
}

#[test]
fn a_snapshot_at_the_first_cursor_and_the_changes_have_each_row_once() {
    with_stack(|| {
        let (mut sql, root) = with_table("k text PRIMARY KEY");
        let insert =
            |key| format!("BEGIN; INSERT INTO t VALUES ('a{key}'), ('z{key}'); SELECT pg_sleep(0.01); COMMIT;");
        let writer = sql.connect(3);
        let writing = sql.start(&writer, &(0..30).map(insert).collect::<String>(), Recorder::default());
        sql.cluster.run_for(Duration::from_millis(100));
        let mut watcher = Watcher::open(&mut sql, 2, request("t", None)).unwrap();
        let mut rows = sql.run(&root, &format!("SELECT k FROM t AS OF SYSTEM TIME '{}'", watcher.cursor().timestamp));
        assert!((1..60).contains(&rows.len()), "the watch must start among the writes: {rows:?}");
        sql.run(&root, "ALTER TABLE t SPLIT AT VALUES ('m')");
        rows.extend(watcher.lines(&mut sql, 60 - rows.len()).iter().map(|line| field(line, "k").to_owned()));
        sql.wait(&writing).unwrap();
        rows.sort();
        assert_eq!(rows, sql.run(&root, "SELECT k FROM t ORDER BY k"));
    });
}

#[test]
fn only_a_transaction_with_large_lines_is_divided() {
    with_stack(|| {
        // The number takes a few bytes in storage, and 16 kB in JSON.
        let (mut sql, root) = with_table("k int PRIMARY KEY, n numeric DEFAULT 1e-16000");
        let start = Watcher::open(&mut sql, 2, request("t", None)).unwrap().cursor();
        for keys in ["1, 40", "41, 80", "81, 160"] {
            sql.run(&root, &format!("INSERT INTO t SELECT generate_series({keys})"));
        }
        let (mut cursor, mut count, mut is_partial_after) = (start, 0, BTreeMap::new());
        while count < 160 {
            let batch = Watcher::open(&mut sql, 1, request("t", Some(&cursor))).unwrap().next(&mut sql).unwrap();
            for line in &batch.changes {
                count += 1;
                assert!(line.contains(&format!(r#""key":{{"k":{count}}}"#)), "{}", &line[..80]);
            }
            is_partial_after.insert(count, batch.cursor.is_partial());
            cursor = batch.cursor;
        }
        assert_eq!(Vec::from_iter(is_partial_after), [(80, false), (145, true), (160, false)]);
    });
}

#[test]
fn an_idle_watch_advances_without_reads() {
    with_stack(|| {
        let (mut sql, _) = with_table("k int PRIMARY KEY");
        let mut watcher = Watcher::open(&mut sql, 2, request("t", None)).unwrap();
        watcher.next(&mut sql).unwrap();
        let (until, mut watch) = (watcher.cursor().timestamp.plus(Duration::from_secs(10)), watcher.watch.unwrap());
        let follow = async move {
            while watch.cursor().timestamp < until {
                assert!(!watch.ready().await.unwrap());
                watch.take_batch().unwrap();
            }
        };
        assert_eq!(sql.call(2, async { Trace::collect(pin!(follow)).await }).1.attempts, 0);
    });
}

#[test]
fn a_watch_needs_its_privileges_at_each_change_and_now() {
    with_stack(|| {
        let (mut sql, root) = with_table("k int");
        let open = |sql: &mut SqlCluster, after: Option<&WatchCursor>| {
            Watcher::open(sql, 1, TableWatchRequest { user: "ann".to_owned(), ..request("t", after) })
        };
        let is_denied = |sql: &mut SqlCluster, after: Option<&WatchCursor>| {
            open(sql, after).is_err_and(|error| error.state.code() == "42501")
        };
        let before_grant = Watcher::open(&mut sql, 1, request("t", None)).unwrap().cursor();
        for statement in ["CREATE ROLE staff", "CREATE USER ann IN ROLE staff", "GRANT SELECT ON t TO staff"] {
            sql.run(&root, statement);
        }
        assert!(is_denied(&mut sql, Some(&before_grant)));
        for (privilege, grantee) in [
            ("SELECT ON t", "staff"),
            ("USAGE ON SCHEMA public", "public"),
            ("CONNECT ON DATABASE flotilla", "public"),
            ("staff", "ann"),
        ] {
            let lagging = open(&mut sql, None).unwrap();
            sql.run(&root, "INSERT INTO t VALUES (1)");
            let idle = open(&mut sql, None).unwrap();
            sql.run(&root, &format!("REVOKE {privilege} FROM {grantee}"));
            assert!(is_denied(&mut sql, None) && is_denied(&mut sql, Some(&lagging.cursor())), "{privilege}");
            for mut watcher in [lagging, idle] {
                let (lines, error) = watcher.read_to_end(&mut sql);
                assert_eq!((lines.len(), error.state.code()), (0, "42501"), "{privilege}");
            }
            sql.run(&root, &format!("GRANT {privilege} TO {grantee}"));
        }
        let mut watcher = open(&mut sql, None).unwrap();
        sql.run(&root, "INSERT INTO t VALUES (1)");
        sql.run(&root, "DROP TABLE t");
        assert!(is_denied(&mut sql, Some(&watcher.cursor())));
        let (lines, error) = watcher.read_to_end(&mut sql);
        assert_eq!((lines.len(), error.state.code()), (1, "55000"));
    });
}

#[test]
fn invalid_requests_are_rejected() {
    with_stack(|| {
        let (mut sql, root) = with_table("k int");
        let early = Watcher::open(&mut sql, 1, request("t", None)).unwrap().cursor();
        sql.run(&root, "CREATE VIEW v AS TABLE t; CREATE TABLE later ()");
        for (request, code) in [
            (request("v", None), "42809"),
            (request("", None), "42602"),
            (request("later", Some(&early)), "42P01"),
            (request("t", Some(&WatchCursor { key: keys::user(b"k"), ..early })), "22023"),
            (TableWatchRequest { database: "other".to_owned(), ..request("t", None) }, "3D000"),
        ] {
            assert_eq!(Watcher::open(&mut sql, 1, request).err().unwrap().state.code(), code);
        }
    });
}

#[test]
fn a_watch_follows_a_load_into_its_empty_table_and_resumes_within_it() {
    with_stack(|| {
        let (mut sql, root) = with_table("k int PRIMARY KEY, v text");
        let mut live = Watcher::open(&mut sql, 2, request("t", None)).unwrap();
        let storage = "SELECT relfilenode FROM pg_class WHERE relname = 't'";
        let before = sql.run(&root, storage);
        sql.run(&root, "SET flotilla.bulk_batch_rows = 1");
        sql.run(&root, "INSERT INTO t SELECT k, repeat('x', 60000) FROM generate_series(1, 20) k");
        assert_ne!(sql.run(&root, storage), before);
        sql.run(&root, "DELETE FROM t WHERE k = 7");

        let mut lines = live.lines(&mut sql, 1);
        let (middle, delivered) = (live.cursor(), lines.len());
        assert!(middle.is_partial() && delivered < 20, "{delivered} lines up to {middle:?}");
        lines.extend(live.lines(&mut sql, 21 - delivered));
        let summary = |line: &String| line[..line.find(",before").unwrap()].to_owned();
        let expected = (1..=20).map(|k| format!("insert,key:{{k:{k}}}")).chain(["delete,key:{k:7}".to_owned()]);
        assert_eq!(contents(&lines).iter().map(summary).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        for name in ["timestamp", "txn_id"] {
            assert_eq!(field(&lines[0], name), field(&lines[19], name));
        }
        let mut resumed = Watcher::open(&mut sql, 3, request("t", Some(&middle))).unwrap();
        assert!(resumed.lines(&mut sql, 21 - delivered) == lines[delivered..], "the resumed watch has other lines");
    });
}

#[test]
fn columns_keep_their_order_if_the_key_is_last() {
    with_stack(|| {
        let (mut sql, root) = with_table("a int[], j jsonb, k int PRIMARY KEY");
        let mut watcher = Watcher::open(&mut sql, 2, request("t", None)).unwrap();
        sql.run(&root, "INSERT INTO t VALUES (array_fill(7, ARRAY[30000]), '[2]', 1)");
        let expected = format!("insert,key:{{k:1}},before:null,after:{{a:[7{}],j:[2],k:1}}", ",7".repeat(29999));
        assert_eq!(contents(&watcher.lines(&mut sql, 1)), [expected]);
    });
}

#[test]
fn the_defaults_of_added_arrays_are_decoded_one_at_a_time() {
    with_stack(|| {
        let (mut sql, root) = with_table("j jsonb, v text, a int[], k int[] PRIMARY KEY");
        sql.run(&root, "INSERT INTO t VALUES ('[1]', 'x', NULL, '{2}')");
        let added = super::memory::numbered(20, ", ", |n| format!("ADD c{n} int[] DEFAULT array_fill(1, '{{10000}}')"));
        sql.run(&root, &format!("ALTER TABLE t {added}"));
        let mut watch = Watcher::open(&mut sql, 2, request("t", None)).unwrap().watch.unwrap();
        sql.run(&root, "DELETE FROM t");
        let (lines, peak) = sql.call(2, async move {
            loop {
                watch.ready().await.unwrap();
                let (batch, peak) = crate::allocator::peak_growth(|| watch.take_batch().unwrap());
                if !batch.changes.is_empty() {
                    return (batch.changes, peak);
                }
            }
        });
        assert!(contents(&lines)[0].starts_with("delete,key:{k:[2]},before:{j:[1],v:x,a:null,k:[2],c0:[1,1,"));
        assert!(peak < 3 << 20, "{peak} bytes");
    });
}
