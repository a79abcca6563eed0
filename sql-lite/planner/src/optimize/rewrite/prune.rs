//! Removes the columns and expressions that nothing uses. Variables are unique in a statement, so one set of all used
//! variables is enough.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_types::error::Result;

use crate::optimize::{VarSet, for_each_subquery, take};
use crate::plan::{ExprKind, Node, Plan, SubqueryKind, Var};

/// Maximum number of rounds. Removing an expression can make its inputs unused, which the next round finds.
const ROUNDS_MAX: usize = 4;

pub(crate) fn prune(plan: &mut Plan, output: impl Iterator<Item = Var> + Clone, env: &Environment) -> Result<()> {
    let mut previous = None;
    for _ in 0..ROUNDS_MAX {
        env.check_canceled()?;
        let used: VarSet = used_vars(plan).chain(output.clone()).collect();
        if previous.replace(used.len()) == Some(used.len()) {
            break;
        }
        remove_unused(plan, &used)?;
    }
    Ok(())
}

fn used_vars(plan: &Plan) -> impl Iterator<Item = Var> {
    Node::Plan(plan).descendants().flat_map(|node| match node {
        Node::Plan(plan) => plan.used_vars(),
        Node::Expr(expr) => match &expr.kind {
            ExprKind::Var(var) => vec![*var],
            ExprKind::Subquery(subquery) => match subquery.kind {
                SubqueryKind::Scalar(var) | SubqueryKind::Array(var) => vec![var],
                SubqueryKind::Exists | SubqueryKind::Any(_) => Vec::new(),
            },
            _ => Vec::new(),
        },
    })
}

fn remove_unused(plan: &mut Plan, used: &VarSet) -> Result<()> {
    match plan {
        Plan::Scan(scan) => scan.columns.retain(|(_, var)| used.contains(var)),
        Plan::VirtualScan { columns, .. } => columns.retain(|(_, var)| used.contains(var)),
        Plan::Compute { input, exprs } => {
            exprs.retain(|(var, expr)| used.contains(var) || Node::Expr(expr).volatility() == Volatility::Volatile);
            if exprs.is_empty() {
                *plan = take(input);
                return remove_unused(plan, used);
            }
        }
        _ => {}
    }
    for_each_subquery(plan, &mut |subquery| remove_unused(subquery, used))?;
    plan.inputs_mut().into_iter().try_for_each(|input| remove_unused(input, used))
}

#[cfg(test)]
mod tests {
    use flotilla_sql_functions::parse::{Ast, parse};

    use super::*;
    use crate::bind::bind_statement;
    use crate::optimize::optimize;

    #[test]
    fn cte_with_one_reference_reads_only_the_used_columns() {
        let env = Environment::for_test();
        let columns_read = |sql: &str| {
            let Ast::Postgres(ast) = parse(sql).unwrap().remove(0).ast else { panic!("{sql} is an extension") };
            let statement = optimize(bind_statement(&ast, None, &env).unwrap(), &env).unwrap();
            crate::fuzz::check_variables(&statement);
            let width = |node: Node<'_>| match node {
                Node::Plan(Plan::VirtualScan { columns, .. }) => columns.len(),
                _ => 0,
            };
            Node::Plan(&statement.plan).descendants().map(width).sum::<usize>()
        };
        let body = "SELECT oid, relname, relkind FROM pg_class";
        for (sql, expected) in [
            (format!("WITH c AS ({body}) SELECT relname FROM c"), 1),
            (format!("WITH c AS ({body}), d AS (SELECT * FROM c) SELECT relname FROM d"), 1),
            (format!("WITH c AS ({body}) SELECT count(*) FROM c"), 0),
            (format!("WITH c AS MATERIALIZED ({body}) SELECT relname FROM c"), 3),
            (format!("WITH c AS ({body} WHERE random() < 2) SELECT relname FROM c"), 3),
            (format!("WITH c AS ({body}) SELECT a.relname FROM c a, c b"), 3),
        ] {
            assert_eq!(columns_read(&sql), expected, "{sql}");
        }
    }
}
