//! Statements that must fail cleanly: interrupted, too large, or not permitted.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_sql_lite::{CancelHandle, Client, Output, SqlError};
use futures::future::BoxFuture;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};

/// Runs `work`, and cancels its statements once it has yielded or waited more than `polls_max` times. Also returns how
/// often it has done so.
pub(super) async fn cancel_after<T>(
    polls_max: usize,
    cancel: &CancelHandle,
    work: impl Future<Output = T>,
) -> (T, usize) {
    let (mut work, mut polls) = (pin!(work), 0);
    std::future::poll_fn(|context| {
        if polls > polls_max {
            cancel.cancel();
        }
        assert!(polls.saturating_sub(polls_max) < 10_000, "the statement ignores the cancellation");
        let poll = work.as_mut().poll(context).map(|result| (result, polls));
        polls += 1;
        poll
    })
    .await
}

/// Returns the memory that is charged to the node of an idle connection.
pub(super) fn memory_bytes(connection: &Connection) -> usize {
    connection.session.try_lock().unwrap().node_memory_bytes()
}

/// Runs a statement through [`cancel_after`], and returns its SQLSTATE.
fn run_cancelled(sql: &mut SqlCluster, connection: &Connection, text: &str, polls_max: usize) -> &'static str {
    let (session, text) = (Arc::clone(&connection.session), text.to_owned());
    sql.call(connection.node, async move {
        let (mut session, mut client) = (session.lock().await, Recorder::default());
        let cancel = session.cancel_handle();
        let (result, _) = cancel_after(polls_max, &cancel, session.simple_query(&text, &mut client)).await;
        result.map_or_else(|error| error.state.code(), |()| "00000")
    })
}

/// Checks the SQLSTATE of each statement, and reports all that differ.
fn assert_states(cases: &[(&str, String)], mut run: impl FnMut(&str) -> &'static str) {
    let outcomes = cases.iter().map(|(expected, text)| (*expected, run(text), &text[..text.len().min(100)]));
    let wrong: Vec<_> = outcomes.filter(|(expected, actual, _)| expected != actual).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

pub(super) fn list(item: &str, count: usize) -> String {
    vec![item; count].join(", ")
}

/// Each statement has only 40 rows, but each row is expensive. It is cancelled only if it yields 30 times.
#[test]
fn a_statement_yields_after_each_expensive_row() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int CHECK (repeat('x', 5000000) <> k::text))");
        let (rows, large) = ("generate_series(1, 40) g", "(SELECT repeat('x', 5000000) AS x OFFSET 0) l");
        let statements = [
            format!("SELECT count(*) FROM {rows} WHERE repeat('x', 5000000) = g::text"),
            format!("SELECT max(x) FROM {large}, {rows}"),
            format!("SELECT count(*) FROM {large}, {rows} WHERE starts_with(x, g::text)"),
            format!("SELECT sum(ln(g + 1e-1500)) FROM {rows}"),
            "SELECT count(*) FROM generate_series(1e60000, 1e60000 + 39)".to_owned(),
            format!("SELECT {}", list("repeat('x', 5000000) = ''", 40)),
            format!("INSERT INTO t SELECT g FROM {rows}"),
        ];
        assert_states(&statements.map(|text| ("57014", text)), |text| run_cancelled(&mut sql, &a, text, 30));
    });
}

#[test]
fn work_that_cannot_yield_is_limited() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let deep = "(repeat('[', 100) || repeat(' ', 3000000) || repeat(']', 100))";
        let cases = [
            ("54000", format!("SELECT ARRAY[{}]", list("repeat('x', 10000000) = ''", 40))),
            ("54000", "SELECT repeat('x', 10000000) ^@ ALL (string_to_array(repeat('x', 40), NULL))".into()),
            ("00000", "SELECT repeat('ab', 100000) ~ '[ab]*a[ab]{250}[ab]{250}c'".into()),
            ("54000", "SELECT regexp_count(repeat('A', 20000), '.*[^A-Z]|[A-Z]|z{200}')".into()),
            ("00000", "SELECT regexp_replace(repeat('a ', 10000), '\\s+', '', 'g')".into()),
            ("2201B", "SELECT regexp_match('a', '(a{255}){255}')".into()),
            ("54000", "SELECT format(repeat('%2$*1$s', 100), repeat('0', 1000000), '')".into()),
            ("54000", format!("SELECT {deep}::jsonb")),
            ("54000", "SELECT to_regtype('int' || repeat(' ', 10000))".into()),
            ("54000", "SELECT ('{' || repeat('int4,', 20000) || 'int4}')::regtype[]".into()),
            ("54001", format!("SELECT 1 WHERE false AND 0 IN ({})", list("1e131071", 40))),
            (
                "54001",
                "WITH RECURSIVE r (x, n) AS (SELECT ROW(), 0 UNION ALL SELECT ROW(x), n + 1 FROM r WHERE n < 1100) \
                       SELECT count(*) FROM r"
                    .into(),
            ),
        ];
        assert_states(&cases, |text| run_cancelled(&mut sql, &a, text, usize::MAX));
    });
}

#[test]
fn the_values_of_one_row_count_towards_the_budget() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "SET statement_memory = '1MB'");
        let cases = [
            ("53200", format!("SELECT FROM (VALUES ({})) v", list("repeat('x', 500000)", 4))),
            ("53200", format!("SELECT FROM ROWS FROM ({})", list("string_to_table(repeat('x', 500000), ',')", 4))),
        ];
        assert_states(&cases, |text| run_cancelled(&mut sql, &a, text, usize::MAX));
    });
}

#[test]
fn a_syntax_tree_is_charged_for_as_long_as_it_is_kept() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        // A list that begins with a subquery stays in the tree.
        let query = format!("SELECT ARRAY[(SELECT 1), {}] FROM (SELECT 1) t (x)", list("x", 3000));
        // A reference has five nodes of 608 bytes in the tree, and one small node in the plan.
        let (tree_bytes, plan_bytes) = (3000 * 5 * 608, 3000 * 50);
        for (keep, release, expected) in [
            ("DECLARE c CURSOR WITH HOLD FOR", "CLOSE c", tree_bytes..2 * tree_bytes),
            ("PREPARE p AS", "DEALLOCATE p", plan_bytes..tree_bytes / 10),
        ] {
            sql.run(&a, &format!("{keep} {query}"));
            assert!(expected.contains(&memory_bytes(&a)), "{keep}: {}", memory_bytes(&a));
            sql.run(&a, release);
            assert!(memory_bytes(&a) < plan_bytes, "{release}: {}", memory_bytes(&a));
        }
        sql.run(&a, &query);
        assert!(memory_bytes(&a) < plan_bytes, "an idle session keeps its last statement");
        // This has a syntax error, which the parser would report if it ran.
        assert_eq!(sql.error(&a, &format!("SELECT ARRAY[{}", list("x", 140_000))), "53200");
    });
}

#[test]
fn subscripts_and_casts_are_charged_about_what_they_take() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        for (suffix, nodes) in [("[1]", 3), ("::jsonb", 5)] {
            sql.run(&a, &format!("DECLARE c CURSOR WITH HOLD FOR SELECT ('1'::jsonb){}", suffix.repeat(400)));
            let charged = memory_bytes(&a) / (400 * 608);
            assert!((nodes..10).contains(&charged), "{suffix}: {charged} nodes");
            sql.run(&a, "CLOSE c");
        }
    });
}

#[test]
fn the_long_lists_of_a_new_view_are_read_back_in_parts() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        // In the definition, each of these has the cast `::timestamp without time zone`.
        let rows = list("('epoch', 'epoch', 'epoch', 'epoch')", 2000);
        sql.run(&a, &format!("CREATE VIEW v AS VALUES {rows}, ({})", list("localtimestamp", 4)));
    });
}

#[test]
fn a_session_without_memory_can_still_release_it() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let session = Arc::clone(&a.session);
        sql.call(1, async move {
            let mut session = session.lock().await;
            let mut count = 0;
            for bytes in [1 << 24, 1 << 20, 1 << 16, 1 << 12, 100] {
                while session.parse(&format!("{count}{}", " ".repeat(bytes)), "", &[]).await.is_ok() {
                    count += 1;
                    assert!(count < 80 && (bytes < 1 << 24 || count < 10), "the names are not charged");
                }
            }
            assert_eq!(session.parse("", "SELECT 1", &[]).await.unwrap_err().state.code(), "53200");
            session.parse("", "ROLLBACK", &[]).await.unwrap();
            session.bind("", "", &[], &[], &[]).await.unwrap();
        });
        assert_eq!(sql.run(&a, "DEALLOCATE ALL"), [""; 0]);
        assert_eq!(sql.run(&a, "SELECT 1"), ["1"]);
    });
}

/// The shallow statements are just within the binder's limit, and the deep ones just within the parser's.
#[test]
fn no_kind_of_nesting_overflows_the_stack() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let shapes = [
            ("", " + 1", 990),
            ("", "::int", 990),
            ("", " EXCEPT SELECT 1", 990),
            ("abs(", ")", 990),
            ("ROW(", ") IS NULL", 490),
            ("(SELECT ", ")", 320),
            ("* FROM (SELECT ", ") t", 320),
        ];
        for (before, after, shallow) in shapes {
            for (depth, expected) in [(shallow, "00000"), (2400, "54001"), (4900, "54001")] {
                let query = format!("SELECT {}1{}", before.repeat(depth), after.repeat(depth));
                let text = format!("DEALLOCATE ALL; PREPARE p AS {query}; EXECUTE p");
                assert_eq!(run_cancelled(&mut sql, &a, &text, usize::MAX), expected, "{before}1{after} {depth}");
            }
        }
    });
}

#[test]
fn a_panic_fails_only_its_transaction() {
    struct Panicking;

    impl Client for Panicking {
        fn send(&mut self, _: &mut dyn Iterator<Item = Output>) -> BoxFuture<'_, Result<(), SqlError>> {
            Box::pin(async { Ok(()) })
        }

        fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>> {
            panic!("a deliberate panic")
        }
    }

    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(1));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1)");
        sql.run(&a, "BEGIN; DELETE FROM t");
        let session = Arc::clone(&a.session);
        let copy = async move { session.lock().await.simple_query("COPY t FROM STDIN", &mut Panicking).await };
        assert_eq!(sql.call(1, copy).unwrap_err().state.code(), "XX000");
        assert_eq!(sql.run(&b, "SELECT k FROM t FOR UPDATE"), ["1"]);
        assert_eq!(sql.run(&a, "ROLLBACK; SELECT 1"), ["1"]);
    });
}

#[test]
fn a_fetch_that_is_cancelled_while_it_waits_for_a_lock_leaves_its_session_usable() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1)");
        sql.run(&a, "BEGIN; DELETE FROM t");
        sql.run(&b, "BEGIN; DECLARE c CURSOR FOR SELECT * FROM t FOR UPDATE");
        let cancel = b.session.try_lock().unwrap().cancel_handle();
        let fetch = sql.start(&b, "FETCH ALL c", Default::default());
        sql.cluster.run_for(std::time::Duration::from_secs(1));
        cancel.cancel();
        assert_eq!(sql.wait(&fetch).unwrap_err().state.code(), "57014");
        assert_eq!(sql.run(&b, "ROLLBACK; SELECT 1"), ["1"]);
    });
}

#[test]
fn short_statements_cannot_hold_unbounded_memory() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let large: Vec<_> = (0..8).map(|n| format!("repeat('x', {})", 10_000_000 + n)).collect();
        assert_eq!(sql.error(&a, &format!("SELECT num_nulls({})", large.join(", "))), "53200");
        assert_eq!(sql.error(&a, &format!("SELECT {}", large.join(", "))), "53200");
        assert_eq!(sql.error(&a, &format!("SELECT coalesce(1{})", ",1".repeat(200_000))), "54000");
        assert_eq!(sql.error(&a, &format!("SELECT 1 IN (1{})", ",1".repeat(4_000_000))), "54000");
        sql.run(&a, "SET statement_memory = '1MB'; SET temp_file_limit = 0");
        assert_eq!(sql.error(&a, "SELECT g FROM generate_series(1, 1000000) g ORDER BY -g"), "53400");
    });
}

#[test]
fn a_historical_read_needs_the_privilege_now() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE USER ann");
        sql.run(&root, "CREATE TABLE t (k int); INSERT INTO t VALUES (1); GRANT SELECT ON t TO ann");
        sql.cluster.run_for(std::time::Duration::from_secs(10));
        let (ann, read) = (sql.connect_as(1, "ann", "flotilla").unwrap(), "SELECT * FROM t AS OF SYSTEM TIME '-5s'");
        assert_eq!(sql.run(&ann, read), ["1"]);
        sql.run(&root, "REVOKE SELECT ON t FROM ann");
        assert_eq!(sql.error(&ann, read), "42501");
    });
}

#[test]
fn changing_the_bounds_of_a_sequence_repeats_no_value() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (a, b) = (sql.connect(1), sql.connect(2));
        sql.run(&a, "CREATE SEQUENCE s");
        sql.run(&a, "BEGIN; ALTER SEQUENCE s MAXVALUE 100");
        let draw = sql.start(&b, "SELECT nextval('s')", Default::default());
        sql.cluster.run_for(std::time::Duration::from_secs(1));
        assert_eq!(sql.run(&a, "SELECT nextval('s'); COMMIT"), ["1"]);
        assert_eq!(sql.wait(&draw).unwrap().rows().concat(), ["2"]);
    });
}

#[test]
fn windows_that_inherit_a_large_definition_count_towards_the_size_of_the_statement() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let copies: Vec<_> = (0..600).map(|n| format!("w{n} AS (w)")).collect();
        let base = format!("w AS (PARTITION BY coalesce(g{}))", ", g".repeat(2000));
        let query = format!("SELECT FROM generate_series(1, 2) g WINDOW {base}, {}", copies.join(", "));
        assert_eq!(sql.error(&a, &query), "54001");
    });
}
