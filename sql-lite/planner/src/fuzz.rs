//! The fuzz target `sql_text`, which parses, binds and optimizes a query string (docs/design/testing.md, "Fuzzing").
//!
//! The only tables are those of the catalog. The random statements of `testing/sim-tests/tests/sql/random` cover the
//! others.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::parse::{Ast, normalize, parse};
use flotilla_sql_types::value::fuzz::unless_rejected;
use pg_query::NodeEnum;

use crate::bind::bind_statement;
use crate::optimize::optimize;
use crate::plan::{Node, Statement};

/// The memory that the constants of a statement may take, however short its text is, in bytes.
pub const BUFFER_BYTES: usize = 256 << 20;

/// Checks that each plan produces the variables that it uses, before and after optimization. Returns whether all
/// statements were valid.
///
/// # Panics
/// Panics if the input violates this property, or causes an internal error.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Ok(sql) = str::from_utf8(input) else { return false };
    normalize(sql);
    let Some(statements) = unless_rejected(parse(sql)) else { return false };
    let env = Environment::for_test();
    statements.iter().all(|statement| {
        let Ast::Postgres(node @ NodeEnum::SelectStmt(_)) = &statement.ast else { return true };
        let bound = unless_rejected(bind_statement(node, Some(&[]), &env)).inspect(check_variables);
        bound.and_then(|bound| unless_rejected(optimize(bound, &env))).inspect(check_variables).is_some()
    })
}

/// Checks that a plan produces every variable that it uses.
pub(crate) fn check_variables(statement: &Statement) {
    assert!(Node::Plan(&statement.plan).free_vars().is_empty(), "the plan has free variables");
    let produced = statement.plan.output_vars();
    assert!(statement.output.iter().flatten().all(|column| produced.contains(&column.var)), "a column is missing");
}

/// Returns statements that use most of the grammar of queries, and the extensions.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let statements = [
        "SELECT 1 + 2.5 * -$1::int, 'a' || E'\\n', $$b$$ LIKE '%' ESCAPE '#', NULL IS NOT TRUE /* c */",
        "SELECT CASE 1 WHEN 2 THEN 3 ELSE 4 END, coalesce(1, 2), nullif(1, 2), 1 BETWEEN SYMMETRIC 2 AND 3",
        "SELECT (ARRAY[1, 2])[1:2], (1, 'a') < (2, 'b'), 1 = ANY ('{1}'), ('{}'::jsonb)['a'], 1 IN (2, 3)",
        "SELECT INTERVAL '1' DAY, extract(year FROM now() AT TIME ZONE 'UTC'), '1.5'::numeric(3, 1)",
        "SELECT DISTINCT ON (relname) c.*, c FROM pg_class c ORDER BY relname DESC NULLS LAST LIMIT 1 OFFSET 2",
        "SELECT relkind, count(DISTINCT oid) FILTER (WHERE oid > 1) FROM pg_class GROUP BY 1 HAVING min(oid) > 0",
        "SELECT sum(g) OVER (w ROWS 1 PRECEDING), lag(g) OVER w FROM generate_series(1, 2) g WINDOW w AS (ORDER BY g)",
        "SELECT oid FROM pg_class c FULL JOIN pg_type t USING (oid) LEFT JOIN LATERAL (SELECT c.relname) l ON true",
        "SELECT (SELECT max(oid) FROM pg_type WHERE oid = c.oid) FROM pg_class c WHERE EXISTS (SELECT WHERE oid = 1)",
        "WITH RECURSIVE r (n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM r WHERE n < 3) TABLE r EXCEPT SELECT 2",
        "SELECT *, unnest(ARRAY(SELECT 1)) FROM ROWS FROM (json_each('{}'), unnest('{1}'::int[])) WITH ORDINALITY",
        "SELECT 1 AS OF SYSTEM TIME '-1s'; SHOW RANGES FROM TABLE s.t; ALTER INDEX i SPLIT AT VALUES (1), (2)",
        "ALTER TABLE t SET PLACEMENT POLICY 'p'; CHECK TABLE \"T\"; BEGIN AS OF SYSTEM TIME '-1s'",
    ];
    statements.map(Vec::from).into()
}
