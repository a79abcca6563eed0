//! Statements that refer to one value many times, wherever the executor copies, encodes or decodes it (ADR 0111).

use std::cell::RefCell;

use flotilla_sql_lite::CancelHandle;

use super::harness::{Connection, SqlCluster, with_stack};
use super::limits::list;
use super::memory::numbered;
use super::pushdown::place;
use crate::allocator::{peak_growth, thread_bytes};

const MIB: usize = 1 << 20;
const SUCCESS: &str = "00000";

fn columns(count: usize, definition: &str) -> String {
    numbered(count, ", ", |n| format!("c{n} {definition}"))
}

/// Runs each statement with 8 MiB of memory. It must end with its SQLSTATE, and all nodes together must allocate less
/// than three times as much.
#[track_caller]
fn check(sql: &mut SqlCluster, connection: &Connection, statements: &[(String, &str)]) {
    sql.run(connection, "SET statement_memory = '8MB'");
    let mut failures = Vec::new();
    for (text, expected) in statements {
        let (result, peak) = peak_growth(|| sql.try_run(connection, text).map(drop));
        let state = result.as_ref().map_or_else(|error| error.state.code(), |()| SUCCESS);
        if state != *expected || peak >= 24 * MIB {
            failures.push(format!("{state} after {peak} bytes: {text:.100}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn rows_and_keys_are_rejected_before_they_are_copied() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let (key, from) = (columns(32, ""), "FROM repeat('x', 2000000) v");
        sql.run(&a, &format!("CREATE TABLE wide (k int NOT NULL, {})", columns(100, "text")));
        sql.run(&a, &format!("CREATE TABLE parent ({}, PRIMARY KEY ({key}))", columns(32, "text")));
        sql.run(&a, "INSERT INTO wide VALUES (1); CREATE TABLE t AS SELECT repeat('x', 900000) v");
        let (values, aliases) = (list("v", 100), numbered(100, ", ", |n| format!("v c{n}")));
        let (added, key_values) = (numbered(32, ", ", |n| format!("ADD c{n} text")), list("v", 32));
        sql.run(&a, &format!("ALTER TABLE t {added}"));
        let conversions = numbered(32, ", ", |n| format!("ALTER c{n} TYPE varchar USING v"));
        let statements = [
            (format!("CREATE TEMP TABLE u AS SELECT {aliases} {from}"), "54000"),
            (format!("INSERT INTO wide SELECT 2, {values} {from}"), "54000"),
            (format!("INSERT INTO wide SELECT NULL, {values} {from}"), "23502"),
            (format!("UPDATE wide SET {} {from}", columns(100, "= v")), "54000"),
            // The syntax tree has the source once for each column. That is charged to the session, not the statement.
            (format!("UPDATE wide SET ({key}) = ({key_values}) {from}"), "54000"),
            (format!("INSERT INTO parent SELECT {key_values} {from}"), "54000"),
            (format!("SELECT (SELECT 1 FROM parent WHERE ({key}) = ({key_values}) OFFSET 0) {from}"), SUCCESS),
            (format!("CREATE INDEX ON t ({key_values})"), "54000"),
            (format!("ALTER TABLE t {conversions}"), "54000"),
            (format!("SELECT {values} {from}"), "54000"),
            (format!("COPY (SELECT {values} {from}) TO STDOUT"), "54000"),
            (format!("COPY (SELECT {values} {from}) TO STDOUT (FORMAT binary)"), "54000"),
        ];
        check(&mut sql, &a, &statements);
    });
}

#[test]
fn operators_reserve_first_at_the_gateway_and_at_the_leaseholder() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE t (k int PRIMARY KEY, v text); INSERT INTO t VALUES (1, repeat('x', 500000))");
        place(&mut sql, &a, "t", &[2]);
        let each = |pattern: &str| numbered(200, ", ", |n| pattern.replace('#', &format!("coalesce(v, '{n}')")));
        let keys = each("#");
        let statements = [
            format!("SELECT k FROM t ORDER BY {keys} LIMIT 1"),
            format!("SELECT count(*) FROM t GROUP BY {keys}"),
            format!("SELECT DISTINCT {keys} FROM t"),
            format!("SELECT {keys} FROM t EXCEPT SELECT {keys} FROM t"),
            format!("SELECT rank() OVER (PARTITION BY {keys}) FROM t"),
            format!("SELECT {} FROM t", each("max(#)")),
            format!("SELECT {} FROM t", each("string_agg(#, '')")),
            format!("SELECT {} FROM t GROUP BY v", each("mode() WITHIN GROUP (ORDER BY length(#))")),
        ];
        for pushdown in ["always", "off"] {
            sql.run(&a, &format!("SET flotilla.pushdown = '{pushdown}'"));
            check(&mut sql, &a, &statements.clone().map(|text| (text, "53200")));
            // These columns are computed after the sort, so only the result row would copy them.
            check(&mut sql, &a, &[(format!("SELECT {keys} FROM t ORDER BY -k LIMIT 1"), "54000")]);
        }
    });
}

/// A NULL in an array takes one byte when it is encoded, and 24 bytes when it is decoded.
#[test]
fn values_that_expand_are_charged_as_they_are_decoded() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let from = "FROM (SELECT array_agg(NULL::int) v FROM generate_series(1, 25000)) s";
        sql.run(&a, &format!("CREATE TABLE t ({})", columns(40, "int[]")));
        sql.run(&a, &format!("INSERT INTO t SELECT {} {from}", numbered(40, ", ", |n| format!("v || {n}"))));
        sql.run(&a, "CREATE INDEX ON t (cardinality(c1)) INCLUDE (c2) WHERE c3 IS NOT NULL");
        let added = numbered(20, ", ", |n| format!("ADD d{n} int[] DEFAULT array_fill({n}, ARRAY[20000])"));
        sql.run(&a, &format!("CREATE TABLE added AS SELECT 1 k; ALTER TABLE added {added}"));
        sql.run(&a, "CREATE TABLE long AS SELECT 1 k; ALTER TABLE long ADD c int[] DEFAULT array_fill(1, '{180000}')");
        sql.run(&a, &format!("CREATE TABLE same (LIKE t); CREATE INDEX ON same (num_nulls({}))", columns(20, "")));
        let copies = numbered(60, ", ", |n| format!("coalesce(v, '{{{n}}}')"));
        let statements = [
            ("TABLE t".to_owned(), "53200"),
            ("ANALYZE t".to_owned(), SUCCESS),
            ("CHECK TABLE t".to_owned(), SUCCESS),
            ("DELETE FROM long".to_owned(), SUCCESS),
            ("ANALYZE added; CHECK TABLE added".to_owned(), SUCCESS),
            (format!("INSERT INTO same SELECT {} {from}", list("v", 20)), SUCCESS),
            ("ANALYZE same; CHECK TABLE same".to_owned(), SUCCESS),
            ("SELECT cardinality(c39) FROM t".to_owned(), SUCCESS),
            (format!("SELECT * FROM (SELECT {copies} {from} OFFSET 0) c ORDER BY random()"), "53200"),
        ];
        check(&mut sql, &a, &statements);
    });
}

#[test]
fn what_each_of_many_scans_and_subqueries_keeps_is_charged() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE TABLE added (k int); ALTER TABLE added ADD v text DEFAULT repeat('x', 500000)");
        sql.run(&a, &format!("CREATE TABLE medium ({})", columns(100, "text DEFAULT repeat('x', 950)")));
        sql.run(&a, &format!("INSERT INTO medium DEFAULT VALUES; CREATE TABLE sparse ({})", columns(1500, "int")));
        let union = |query: &str| numbered(100, " UNION ALL ", |_| query.to_owned());
        let open = "cardinality(ARRAY(SELECT CASE WHEN g < 2000 THEN repeat('x', 900 + g % 2) ELSE ";
        let close = "::text END FROM generate_series(1, 2000) g))";
        let statements = [
            (union("SELECT v FROM added"), "53200"),
            (format!("{} OFFSET 100", union("TABLE medium")), "53200"),
            (format!("SELECT {}0{}", open.repeat(20), close.repeat(20)), "53200"),
            ("INSERT INTO sparse (c0) SELECT generate_series(1, 1000)".to_owned(), SUCCESS),
        ];
        check(&mut sql, &a, &statements);
    });
}

#[test]
fn a_value_that_has_shrunk_does_not_keep_the_memory_of_its_source() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        let source = "(SELECT to_jsonb(array_fill(''::text, ARRAY[10000])) j OFFSET 0) s, generate_series(1, 100) g";
        let query = format!("SELECT cardinality(array_agg(j - ARRAY['', g::text])) FROM {source}");
        check(&mut sql, &a, &[(query, SUCCESS)]);
    });
}

#[test]
fn repeated_names_do_not_multiply_the_warnings_of_a_grant() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        for text in ["CREATE TABLE t (c int)", "CREATE USER ann", "GRANT SELECT ON t TO ann", "SET ROLE ann"] {
            sql.run(&a, text);
        }
        let grant = format!("GRANT SELECT ({}) ON {} TO PUBLIC", list("c", 500), list("t", 500));
        let (_, peak) = peak_growth(|| sql.run(&a, &grant));
        assert!(peak < 16 * MIB, "{peak} bytes");
    });
}

#[test]
fn parameters_that_their_domain_pads_must_fit_in_a_row() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        sql.run(&a, "CREATE DOMAIN padded AS char(4000000)");
        sql.run(&a, &format!("PREPARE p ({}) AS SELECT 1", list("padded", 100)));
        let (state, peak) = peak_growth(|| sql.error(&a, &format!("EXECUTE p ({})", list("''", 100))));
        assert!(["53200", "54000"].contains(&state) && peak < 96 * MIB, "{state} after {peak} bytes");
    });
}

/// The same check hands the thread's other sessions to another thread.
#[test]
fn a_function_checks_for_cancellation_while_its_result_grows() {
    thread_local! {
        /// The session to cancel, and the reading of the allocator at which to do so.
        static TARGET: RefCell<Option<(CancelHandle, usize)>> = const { RefCell::new(None) };
    }
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let a = sql.connect(1);
        TARGET.set(Some((a.session.try_lock().unwrap().cancel_handle(), thread_bytes().wrapping_add(8 * MIB))));
        flotilla_sim::THREAD_BYTES.set(|| {
            TARGET.with_borrow(|target| {
                let due = target.iter().filter(|(_, at)| thread_bytes().wrapping_sub(*at).cast_signed() > 0);
                due.for_each(|(session, _)| session.cancel());
            });
            0
        });
        // The finished result would be too large (54000).
        assert_eq!(sql.error(&a, "SELECT to_json(repeat(chr(1), 3000000))"), "57014");
    });
}
