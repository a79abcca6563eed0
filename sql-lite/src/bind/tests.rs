//! Tests of what the case files cannot show: parameter types, column names, error positions and limits.

use super::bind_statement;
use crate::context::Environment;
use crate::error::{Result, SqlState};
use crate::parse::{Ast, DEPTH_MAX, parse};
use crate::plan::{Node, Statement};
use crate::value::Type;

/// Binds a statement, and checks that its plan produces every variable that it uses.
fn bind(sql: &str) -> Result<Statement> {
    let Ast::Postgres(ast) = parse(sql)?.remove(0).ast else { panic!("{sql} is an extension") };
    let statement = bind_statement(&ast, Some(&[]), &Environment::for_test())?;
    super::fuzz::check_variables(&statement);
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
