//! Tests of what the case files cannot show: parameter types, column names, error positions and limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_sql_functions::context::{Caller, Environment, SessionState};
use flotilla_sql_functions::parse::{Ast, DEPTH_MAX, parse, parse_expr};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::value::{BaseType, Type};

use super::{bind_standalone, bind_statement};
use crate::optimize::optimize;
use crate::plan::{Node, Statement};

/// Binds a statement, and checks that its plan produces every variable that it uses.
fn bind(sql: &str) -> Result<Statement> {
    let Ast::Postgres(ast) = parse(sql)?.remove(0).ast else { panic!("{sql} is an extension") };
    let statement = bind_statement(&ast, Some(&[]), &Environment::for_test())?;
    crate::fuzz::check_variables(&statement);
    Ok(statement)
}

#[test]
fn parameters_take_the_type_of_their_first_use() {
    for (sql, expected) in [
        ("SELECT $1, $2 + 1.5 LIMIT $3", vec![Type::TEXT, Type::NUMERIC, Type::INT8]),
        ("SELECT 1 = ANY ($1), 1 IN ($2, $3)", vec![Type::INT4.array(), Type::INT4, Type::INT4]),
        ("SELECT $1 BETWEEN 1 AND 2.5", vec![Type::INT4]),
        ("SELECT $1 UNION SELECT true", vec![Type::BOOL]),
        ("SELECT $1 IS NULL OR $1 = 1", vec![Type::INT4]),
    ] {
        let statement = bind(sql).unwrap();
        assert_eq!(statement.parameters, expected, "{sql}");
        let is_unknown = |node| matches!(node, Node::Expr(expr) if expr.ty == Type::UNKNOWN);
        assert!(!Node::Plan(&statement.plan).descendants().any(is_unknown), "{sql}");
    }
    assert_eq!(bind("SELECT $2").unwrap_err().state, SqlState::INDETERMINATE_DATATYPE);
    assert_eq!(bind("SELECT $1 WHERE $1").unwrap_err().state, SqlState::AMBIGUOUS_PARAMETER);
    assert_eq!(bind("SELECT $70000").unwrap_err().state, SqlState::UNDEFINED_PARAMETER);
}

#[test]
fn output_columns_are_named_as_in_postgresql() {
    let sql = "SELECT 1, abs(g), CASE WHEN true THEN 1 ELSE g END, (SELECT * FROM (VALUES (1)) v), current_date, \
               (jsonb_each('{}')).*, rank() OVER (ORDER BY sum(g)) FROM generate_series(1, 2) g GROUP BY g";
    let names: Vec<_> = bind(sql).unwrap().output.unwrap().into_iter().map(|column| column.name).collect();
    assert_eq!(names, ["?column?", "abs", "g", "column1", "current_date", "key", "value", "rank"]);
}

#[test]
fn errors_point_at_their_cause() {
    assert_eq!(bind("SELECT 1 + x").unwrap_err().offset, Some(11));
    assert_eq!(bind("SELECT 1 = true").unwrap_err().offset, Some(9));
}

#[test]
fn a_flat_list_cannot_make_a_plan_arbitrarily_deep() {
    let items: Vec<_> = (0..=DEPTH_MAX).map(|number| format!("(SELECT) t{number}")).collect();
    let error = bind(&format!("SELECT FROM {}", items.join(", "))).unwrap_err();
    assert_eq!(error.state, SqlState::STATEMENT_TOO_COMPLEX);
}

fn statement_timeout() -> SqlError {
    error!(QUERY_CANCELED, "timeout")
}

/// A session that counts the checks for cancellation, and fails only the one with the number `failing`.
struct CountingSession {
    checks: AtomicUsize,
    failing: Option<usize>,
}

impl Caller for CountingSession {
    fn session(&self) -> Option<&dyn SessionState> {
        None
    }

    fn reserve_temporary(&self, _: usize) -> Result<()> {
        Ok(())
    }

    fn check_canceled(&self) -> Result<()> {
        let number = self.checks.fetch_add(1, Ordering::Relaxed);
        if self.failing == Some(number) { Err(statement_timeout()) } else { Ok(()) }
    }

    fn object_oid(&self, _: BaseType, _: &str, _: &Environment) -> Result<u32> {
        Ok(0)
    }

    fn object_name(&self, _: BaseType, _: u32, _: &Environment) -> Option<String> {
        None
    }
}

/// Binds and optimizes a statement, and returns the outcome and the number of checks for cancellation.
fn plan_counting(sql: &str, failing: Option<usize>) -> (Result<()>, usize) {
    let Ast::Postgres(ast) = parse(sql).unwrap().remove(0).ast else { panic!("{sql} is an extension") };
    let session = Arc::new(CountingSession { checks: AtomicUsize::new(0), failing });
    let env = Environment::for_test().with(|env| env.caller = Arc::<CountingSession>::clone(&session));
    let result = bind_statement(&ast, None, &env).and_then(|statement| optimize(statement, &env));
    (result.map(drop), session.checks.load(Ordering::Relaxed))
}

#[test]
fn checks_for_cancellation_grow_with_the_work_of_planning() {
    let items: Vec<_> = (0..40).map(|number| format!("(SELECT) t{number}")).collect();
    for (sql, checks_min) in [
        (format!("SELECT 1 IN (1{})", ", 1".repeat(500)), 500),
        (format!("VALUES (1){}", ", (1)".repeat(500)), 500),
        (format!("SELECT g FROM generate_series(1, 2) g GROUP BY 1{}", ", 1".repeat(500)), 500),
        // Each step of the join order considers all remaining inputs.
        (format!("SELECT FROM {}", items.join(", ")), 40 * 40 / 2),
    ] {
        let (result, checks) = plan_counting(&sql, None);
        assert!(result.is_ok() && checks >= checks_min, "{sql}: {result:?} after {checks} checks");
    }
}

#[test]
fn planning_stops_at_whichever_check_finds_a_cancellation() {
    let sql = "WITH c (a) AS (VALUES (1), (2)) \
               SELECT a, (SELECT 1), (SELECT 2), rank() OVER (ORDER BY a) \
               FROM c JOIN c d USING (a), generate_series(1, 2) g \
               WHERE a IN (1, 2) AND EXISTS (SELECT FROM c e WHERE e.a = g) GROUP BY a";
    let (result, checks) = plan_counting(sql, None);
    assert!(result.is_ok() && checks > 0, "{result:?} after {checks} checks");
    for failing in 0..checks {
        assert_eq!(plan_counting(sql, Some(failing)), (Err(statement_timeout()), failing + 1));
    }
}

#[test]
fn one_long_expression_or_function_call_stops_at_a_cancellation() {
    for sql in [
        "ARRAY[repeat('x', 900000) = '', repeat('x', 900000) = '']",
        "repeat('a', 10000) LIKE '%' || repeat('_', 5000) || 'b%'",
        "repeat('ab', 10000) ~ '[ab]*a[ab]{250}c'",
        "''::char(100000) = ANY (string_to_array(repeat('a', 1000), NULL)::char[])",
        "array_positions(string_to_array(repeat('a', 1000), NULL)::char[], ''::char(100000))",
    ] {
        let expr = bind_standalone(&parse_expr(sql).unwrap(), None, None, "a test", &Environment::for_test()).unwrap();
        let session = Arc::new(CountingSession { checks: AtomicUsize::new(0), failing: Some(0) });
        let env = Environment::for_test().with(|env| env.caller = session);
        assert_eq!(expr.evaluate_on_row(&[], &env).err(), Some(statement_timeout()), "{sql}");
    }
}
