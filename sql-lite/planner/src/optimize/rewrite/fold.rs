//! Marks the expressions that have one value throughout an execution, such as `now() - interval '1 day'`, so that they
//! are not computed for each row.
//!
//! They are not computed here, because the plan is shared by executions with other literals, parameters and times. A
//! statement about one row gets no marks, since keeping a value costs more than computing it once.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{Body, Effect};
use flotilla_sql_types::error::Result;

use crate::optimize::{for_each_subquery, is_single_row, keeps_invariance};
use crate::plan::{Expr, ExprKind, InLists, Node, Plan};

pub(crate) fn fold_constants(plan: &mut Plan, env: &Environment) -> Result<()> {
    // Stable functions and casts depend on the settings.
    let changes_settings = |node: Node<'_>| {
        matches!(node, Node::Expr(Expr { kind: ExprKind::Call(call), .. })
            if matches!(call.function.body, Body::Effect(Effect::SetConfig)))
    };
    if Node::Plan(plan).descendants().any(changes_settings) { Ok(()) } else { fold_plan(plan, false, &mut 0, env) }
}

/// `is_repeated` says whether `plan` may be started several times. `slots` counts the marks.
fn fold_plan(plan: &mut Plan, is_repeated: bool, slots: &mut usize, env: &Environment) -> Result<()> {
    env.check_canceled()?;
    let tests_relations = matches!(plan, Plan::VirtualScan { relation_filter: Some(_), .. });
    let has_many_rows = is_repeated || tests_relations || !plan.inputs().into_iter().all(is_single_row);
    if has_many_rows && !matches!(plan, Plan::Values { .. } | Plan::Scan(_) | Plan::Limit { .. }) {
        for expr in plan.exprs_mut() {
            if fold_operands(expr, slots) {
                mark(expr, slots);
            }
        }
    }
    for_each_subquery(plan, &mut |subquery| fold_plan(subquery, has_many_rows, slots, env))?;
    // The right side of a join may run for each left row, and the step of a recursion runs for each round.
    let repeats_second = matches!(plan, Plan::Recursive(_)) || (has_many_rows && matches!(plan, Plan::Join(_)));
    for (position, input) in plan.inputs_mut().into_iter().enumerate() {
        fold_plan(input, is_repeated || (repeats_second && position == 1), slots, env)?;
    }
    Ok(())
}

/// Returns whether `expr` is invariant. If it is not, marks its largest parts that are.
fn fold_operands(expr: &mut Expr, slots: &mut usize) -> bool {
    let mut is_invariant = keeps_invariance(expr);
    let mut invariant = Vec::new();
    for operand in expr.operands_mut() {
        if fold_operands(operand, slots) {
            invariant.push(operand);
        } else {
            is_invariant = false;
        }
    }
    if !is_invariant {
        invariant.into_iter().for_each(|operand| mark(operand, slots));
    }
    is_invariant
}

fn mark(expr: &mut Expr, slots: &mut usize) {
    if *slots < InLists::FOLDED_MAX && !expr.is_constant() && !matches!(expr.kind, ExprKind::Parameter(_)) {
        let kind = std::mem::replace(&mut expr.kind, ExprKind::Parameter(0));
        expr.kind = ExprKind::Folded { slot: *slots, value: Box::new(Expr::new(kind, expr.ty)) };
        *slots += 1;
    }
}

#[cfg(test)]
mod tests {
    use flotilla_sql_functions::parse::{Ast, parse};

    use super::*;
    use crate::bind::bind_statement;
    use crate::optimize::optimize;

    #[test]
    fn only_the_largest_constant_parts_of_repeated_expressions_are_marked() {
        let env = Environment::for_test();
        for (sql, expected) in [
            ("SELECT now() - interval '1 day'", 0),
            ("SELECT g FROM generate_series(1, 9) g WHERE g > abs(1 + 2) * 3", 1),
            ("SELECT g + (1 + 2), now() - interval '1 day' FROM generate_series(1, 9) g", 2),
            ("SELECT random() + pi() FROM generate_series(1, 9) g", 1),
        ] {
            let Ast::Postgres(ast) = parse(sql).unwrap().remove(0).ast else { panic!("{sql} is an extension") };
            let statement = optimize(bind_statement(&ast, None, &env).unwrap(), &env).unwrap();
            let is_marked = |node: &Node<'_>| matches!(node, Node::Expr(Expr { kind: ExprKind::Folded { .. }, .. }));
            assert_eq!(Node::Plan(&statement.plan).descendants().filter(is_marked).count(), expected, "{sql}");
        }
    }
}
