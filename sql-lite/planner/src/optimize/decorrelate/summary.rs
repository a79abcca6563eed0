//! Expresses a correlated subquery through aggregates over the rows of an uncorrelated plan that match the outer row.
//!
//! | subquery | aggregates | result |
//! |---|---|---|
//! | `SELECT f(sum(x)) ...` | its own | `f` of them |
//! | `SELECT x ...` | `count(*)`, `first(x)` | `first` for one row, NULL for none, an error for more |
//! | `SELECT x ... ORDER BY y LIMIT 1` | `count(*)`, `first(x ORDER BY y)` | `first` |
//! | `ARRAY(SELECT x ... ORDER BY y)` | `array_agg(x ORDER BY y)` | that, or an empty array |
//! | `EXISTS` | `count(*)` | whether it is positive |
//! | `IN`, `ANY` | the counts for which the test is true and NULL | true, NULL or false |

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{CallKind, resolve};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{Datum, DefaultFormat, Type};

use super::functions::{FIRST, TOO_MANY_ROWS};
use crate::optimize::physical::Planner;
use crate::optimize::rewrite::{existence_test, is_safe, pull_up};
use crate::optimize::{VarSet, as_integer, equated, has_subquery, outputs, plans_in, uses_any};
use crate::plan::{AggregateCall, Call, Comparison, Expr, ExprKind, Node, Plan, Subquery, SubqueryKind, Var};

/// Maximum number of expressions above the rows of a scalar subquery. Each makes the result one level deeper.
const EXPRS_MAX: usize = 32;

pub(super) struct Summary {
    /// An unfinished plan that uses no variable of the outer row.
    pub(super) source: Plan,
    /// The conditions under which a row of `source` matches the outer row.
    pub(super) on: Vec<Expr>,
    pub(super) aggregates: Vec<(Var, AggregateCall)>,
    /// The value of the subquery, in terms of the aggregates and the outer row. It has no subqueries.
    pub(super) result: Expr,
}

impl Summary {
    fn new(source: &Plan, aggregates: Vec<(Var, AggregateCall)>, result: Expr) -> Self {
        Self { source: source.clone(), on: Vec::new(), aggregates, result }
    }

    pub(super) fn aggregated_exprs(&self) -> impl Iterator<Item = &Expr> {
        self.aggregates.iter().flat_map(|(_, aggregate)| aggregate.call.args.iter().chain(&aggregate.filter))
    }

    /// Returns whether an aggregate can fail although its arguments cannot. Those that collect their values fail if
    /// the result becomes too large, or for a NULL key of an object. None of them can be computed in stages.
    pub(super) fn has_fallible_aggregate(&self) -> bool {
        let mut functions = self.aggregates.iter().map(|(_, aggregate)| aggregate.call.function);
        functions.any(|function| function.stages.is_none() && function.name != FIRST.name)
    }

    /// Lets only the outer rows that satisfy `guard` have matches, and evaluates nothing that can fail for the others.
    fn restrict_to(&mut self, guard: &Expr, env: &Environment) -> Result<()> {
        let inner_vars = outputs(&self.source);
        let guarded = |expr: &Expr| guard.try_clone(env).map(|guard| case(vec![(guard, expr.clone())], expr.ty));
        for condition in self.on.iter_mut().filter(|condition| !is_safe(condition)) {
            // An equality stays one, so that it can be the key of a hash join or a lookup.
            let key = equated(condition).find(|(inner, outer)| cannot_fail(inner) && !uses_any(outer, &inner_vars));
            let restricted = match key {
                Some((inner, outer)) => Expr::compare(Comparison::Equal, inner.clone(), guarded(outer)?),
                None => guarded(condition)?,
            };
            *condition = restricted;
        }
        // The `CASE` keeps the parts of the guard together and in their order.
        self.on.push(guarded(&Expr::constant(true, Type::BOOL))?);
        Ok(())
    }
}

/// Like [`is_safe`], but also accepts the members of `jsonb` values.
fn cannot_fail(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Call(call) if matches!(call.function.name, "->" | "->>") && call.types[0] == Type::JSONB => {
            call.args.iter().all(cannot_fail)
        }
        _ => is_safe(expr),
    }
}

impl Planner<'_> {
    /// Returns the summary of an unfinished subquery without effects, if it has one. `is_conditional` is set if some
    /// outer rows may not evaluate the subquery, so that nothing in it may fail for those. `guard` is the condition
    /// that the others satisfy, if it is known.
    pub(super) fn summarize(
        &self,
        subquery: &Subquery,
        outer_vars: &VarSet,
        is_conditional: bool,
        guard: Option<Expr>,
    ) -> Result<Option<Summary>> {
        let summary = match &subquery.kind {
            SubqueryKind::Exists => {
                let count = self.count(None)?;
                let result = count_is(Comparison::Greater, count.0, 0);
                Some(Summary::new(existence_test(&subquery.plan), vec![count], result))
            }
            SubqueryKind::Any(test) => {
                let (matches, unknown) = (self.count(Some(test.clone()))?, self.count(Some(is_null(test.clone())))?);
                let branches = vec![
                    (count_is(Comparison::Greater, matches.0, 0), Expr::constant(true, Type::BOOL)),
                    (count_is(Comparison::Equal, unknown.0, 0), Expr::constant(false, Type::BOOL)),
                ];
                Some(Summary::new(&subquery.plan, vec![matches, unknown], case(branches, Type::BOOL)))
            }
            SubqueryKind::Scalar(var) => self.summarize_scalar(&subquery.plan, *var)?,
            SubqueryKind::Array(var) => self.summarize_array(&subquery.plan, *var),
        };
        let Some(mut summary) = summary else { return Ok(None) };
        // A condition that can fail is applied only to the rows that match an outer row, as it was before.
        pull_up(&mut summary.source, &|it| uses_any(it, outer_vars) || !is_safe(it), &mut summary.on, self.env);
        let exprs = || summary.on.iter().chain(summary.aggregated_exprs());
        let is_valid = Node::Plan(&summary.source).free_vars().is_disjoint(outer_vars)
            && !has_subquery(&summary.result)
            && !exprs().any(has_subquery)
            && (!is_conditional || plans_in(&summary.source).flat_map(Plan::exprs).all(is_safe));
        let may_fail = summary.has_fallible_aggregate() || !exprs().all(is_safe);
        if is_valid && is_conditional && may_fail {
            let Some(guard) = guard else { return Ok(None) };
            summary.restrict_to(&guard, self.env)?;
        }
        Ok(is_valid.then_some(summary))
    }

    fn summarize_scalar(&self, plan: &Plan, var: Var) -> Result<Option<Summary>> {
        let value = self.var_expr(var);
        let (below, result) = peel(plan, value.clone(), true);
        if let Plan::Aggregate { input, group_by, aggregates } = below
            && group_by.is_empty()
        {
            return Ok(Some(Summary::new(input, aggregates.clone(), result)));
        }

        let (below, mut value) = peel(plan, value, false);
        let (source, order_by, is_limited) = match below {
            Plan::Limit { input, offset: None, count: Some(count), ties } if ties.is_empty() => {
                match (as_integer(count), &**input) {
                    (Some(1), Plan::Sort { input, keys }) => (&**input, keys.clone(), true),
                    (Some(1), source) => (source, Vec::new(), true),
                    _ => return Ok(None),
                }
            }
            source => (source, Vec::new(), false),
        };
        let (count, ty) = (self.count(None)?, value.ty);
        let (rows, mut aggregates) = (count.0, vec![count]);
        let used = &Node::Expr(&value).free_vars() & &outputs(source);
        if used.len() > EXPRS_MAX {
            return Ok(None);
        }
        for var in used {
            let (first, call) = (self.var_like(var), Call::new(&FIRST, vec![self.var_expr(var)]));
            aggregates.push((first, AggregateCall { call, distinct: false, order_by: order_by.clone(), filter: None }));
            value = bind(var, self.var_expr(first), value);
        }
        let mut branches = vec![(count_is(Comparison::Greater, rows, 0), value)];
        if !is_limited {
            let error = Expr::new(ExprKind::Call(Call::new(&TOO_MANY_ROWS, Vec::new())), ty);
            branches.insert(0, (count_is(Comparison::Greater, rows, 1), error));
        }
        Ok(Some(Summary::new(source, aggregates, case(branches, ty))))
    }

    fn summarize_array(&self, plan: &Plan, var: Var) -> Option<Summary> {
        let (below, element) = peel(plan, self.var_expr(var), false);
        let (source, order_by) = match below {
            Plan::Sort { input, keys } => (&**input, keys.clone()),
            source => (source, Vec::new()),
        };
        let resolved = resolve("array_agg", &[element.ty], CallKind::Function, &DefaultFormat).ok()?;
        let (ty, call) = (resolved.result, Call::new(resolved.function, vec![element]));
        let elements = self.vars.borrow_mut().add("array_agg", ty);
        let args = vec![Expr::var(elements, ty), Expr::constant(Datum::array(Vec::new()), ty)];
        let aggregates = vec![(elements, AggregateCall { call, distinct: false, order_by, filter: None })];
        Some(Summary::new(source, aggregates, Expr::new(ExprKind::Coalesce(args), ty)))
    }

    fn count(&self, filter: Option<Expr>) -> Result<(Var, AggregateCall)> {
        self.counter("count", filter)
    }

    /// Returns a call of the function `name`, which has no arguments and returns a `bigint`, with a variable for it.
    pub(super) fn counter(&self, name: &str, filter: Option<Expr>) -> Result<(Var, AggregateCall)> {
        let call = Call::new(resolve(name, &[], CallKind::Function, &DefaultFormat)?.function, Vec::new());
        let var = self.vars.borrow_mut().add(name, Type::INT8);
        Ok((var, AggregateCall { call, distinct: false, order_by: Vec::new(), filter }))
    }

    pub(super) fn var_expr(&self, var: Var) -> Expr {
        Expr::var(var, self.vars.borrow().get(var).ty)
    }

    /// Adds a variable with the name and the type of `var`.
    pub(super) fn var_like(&self, var: Var) -> Var {
        let info = self.vars.borrow().get(var).clone();
        self.vars.borrow_mut().add(info.name, info.ty)
    }
}

/// Moves the computations at the top of `plan`, and optionally the filters, into `value`, which is an expression on its
/// row. Returns the rest of the plan and the new expression, which is NULL if a filter rejects the row.
fn peel(mut plan: &Plan, mut value: Expr, takes_filters: bool) -> (&Plan, Expr) {
    let mut moved = 0;
    loop {
        moved += plan.exprs().len();
        match plan {
            Plan::Compute { input, exprs } if moved <= EXPRS_MAX => {
                value = exprs.iter().rev().fold(value, |body, (var, expr)| bind(*var, expr.clone(), body));
                plan = input;
            }
            Plan::Filter { input, predicate } if takes_filters && moved <= EXPRS_MAX => {
                let ty = value.ty;
                value = case(vec![(predicate.clone(), value)], ty);
                plan = input;
            }
            _ => return (plan, value),
        }
    }
}

/// Returns `body` with `var` standing for `value`.
pub(super) fn bind(var: Var, value: Expr, body: Expr) -> Expr {
    let ty = body.ty;
    Expr::new(ExprKind::Let { var, value: Box::new(value), body: Box::new(body) }, ty)
}

/// Returns a `CASE` that is NULL if no branch applies.
pub(super) fn case(branches: Vec<(Expr, Expr)>, ty: Type) -> Expr {
    Expr::new(ExprKind::Case { branches, otherwise: Box::new(Expr::constant(Datum::Null, ty)) }, ty)
}

pub(super) fn is_null(operand: Expr) -> Expr {
    Expr::new(ExprKind::IsNull(Box::new(operand)), Type::BOOL)
}

fn count_is(op: Comparison, count: Var, number: i64) -> Expr {
    Expr::compare(op, Expr::var(count, Type::INT8), Expr::constant(number, Type::INT8))
}
