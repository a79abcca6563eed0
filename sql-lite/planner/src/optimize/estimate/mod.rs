//! Estimates the rows and the costs of plans (docs/design/sql.md, "The optimizer").
//!
//! `distribution` reads the statistics of a table, `selectivity` combines them for conditions, and `cost` has the
//! formula of each operator. The [`Estimator`] applies them to a finished plan, or to the parts of one that the planner
//! considers. Estimates affect only the choice among equivalent plans.

mod assumptions;
mod cost;
mod distribution;
mod selectivity;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Index, KeyPart};
use flotilla_sql_types::value::{Datum, Type};

pub use self::assumptions::Assumptions;
pub use self::cost::Estimate;
use self::cost::{REPEAT_CAUTION, REPEATED_RELATIONS};
pub(super) use self::cost::{Read, clamp_rows, share_of};
pub(super) use self::distribution::Source;
use self::distribution::{Limit, as_number};
use self::selectivity::{Column, Columns, Selectivity, correlated};
use super::rewrite::fixed_vars;
use super::virtual_keys::has_keys;
use super::{VarSet, as_var, equated, has_subquery, is_invariant, outputs, parts, plans_in, without_noop_casts};
use crate::plan::{
    Branch, Call, Comparison, CteId, Expr, ExprKind, Inputs, Join, JoinKind, JoinMethod, KeyRange, KeyValues, Node,
    Plan, Results, Scan, SetOperator, Statement, SubqueryKind, Var,
};

/// The assumed number of rows of a function or a virtual table, and of a `LIMIT` that is not known.
const UNKNOWN_ROWS: f64 = 100.0;
/// The assumed number of rounds of a recursive query.
const ROUNDS: f64 = 10.0;
/// The least share of its left rows that an anti join is assumed to keep.
const ANTI_JOIN_SHARE_MIN: f64 = 0.1;
/// The number of ranges of a scan from which the size of all is extrapolated.
const RANGES_SAMPLE_MAX: usize = 64;

/// The values of the parameters and literals for which a plan is made.
#[derive(Clone, Copy, Default)]
pub struct Arguments<'a> {
    /// The result of `Literal::append_to`.
    pub values: &'a [Datum],
    /// False while a statement is only being prepared. `values` then has only the literals.
    pub has_parameters: bool,
}

impl Arguments<'_> {
    /// Returns the value of `expr`, or `None` if it is not known yet or fails. Unlike `Expr::constant_value`, this does
    /// not tie the plan to the value.
    fn value(self, expr: &Expr, env: &Environment) -> Option<Datum> {
        let expr = without_noop_casts(expr);
        let is_parameter = |node: Node<'_>| matches!(node, Node::Expr(Expr { kind: ExprKind::Parameter(_), .. }));
        if !is_invariant(expr) || (!self.has_parameters && Node::Expr(expr).descendants().any(is_parameter)) {
            return None;
        }
        expr.evaluate(Inputs { slots: &[], parameters: self.values, env, in_lists: None }, &mut Results::default()).ok()
    }
}

/// The estimates of the nodes of a statement, by their address.
#[derive(Default)]
pub struct Estimates(BTreeMap<usize, Estimate>);

impl Estimates {
    /// Estimates each node of `statement` for an execution with the parameters and literals `values`.
    pub fn new(statement: &Statement, values: &[Datum], env: &Environment) -> Result<Self> {
        let arguments = Arguments { values, has_parameters: true };
        let estimator = Estimator { recorded: Some(RefCell::default()), ..Estimator::new(arguments, env) };
        estimator.estimate(&statement.plan)?;
        Ok(estimator.recorded.map(RefCell::into_inner).unwrap_or_default())
    }

    pub fn get(&self, plan: &Plan) -> Option<Estimate> {
        self.0.get(&std::ptr::from_ref(plan).addr()).copied()
    }
}

/// Estimates the parts of one statement.
pub(super) struct Estimator<'a> {
    arguments: Arguments<'a>,
    env: &'a Environment,
    /// The variables of the nodes that have been estimated. A variable is unique in its statement.
    columns: RefCell<Columns>,
    /// The number of rows of each CTE and working table, and the variables that are its columns.
    ctes: RefCell<BTreeMap<CteId, (f64, Vec<Var>)>>,
    /// The results of [`Self::fixed_value`].
    fixed: RefCell<Vec<(Expr, Option<Datum>)>>,
    /// Set for `EXPLAIN`.
    recorded: Option<RefCell<Estimates>>,
}

impl<'a> Estimator<'a> {
    pub(super) fn new(arguments: Arguments<'a>, env: &'a Environment) -> Self {
        let (columns, ctes, fixed) = Default::default();
        Self { arguments, env, columns, ctes, fixed, recorded: None }
    }

    fn with_columns<T>(&self, estimate: impl FnOnce(&Selectivity<'_>) -> T) -> T {
        estimate(&Selectivity { columns: &self.columns.borrow(), arguments: self.arguments, env: self.env })
    }

    /// Returns the table of `scan` with its statistics, and notes which columns its variables are.
    pub(super) fn source(&self, scan: &Scan) -> Source {
        let (source, mut columns) = (Source::new(&scan.table, self.env), self.columns.borrow_mut());
        for (position, var) in &scan.columns {
            let column = || Column::Stored { source: source.clone(), position: *position, scan: scan.columns[0].1 };
            columns.entry(*var).or_insert_with(column);
        }
        source
    }

    fn define_computed(&self, vars: impl IntoIterator<Item = Var>, distinct: f64) {
        self.columns.borrow_mut().extend(vars.into_iter().map(|var| (var, Column::Computed { distinct })));
    }

    fn define_copy(&self, var: Var, original: Var) {
        let column = self.columns.borrow().get(&original).cloned();
        self.columns.borrow_mut().extend(column.map(|column| (var, column)));
    }

    /// Estimates the finished plan whose rows the scans of `cte` read.
    pub(super) fn define_cte(&self, cte: CteId, body: &Branch) -> Result<Estimate> {
        let estimate = self.estimate(&body.plan)?;
        self.ctes.borrow_mut().insert(cte, (estimate.rows, body.columns.clone()));
        Ok(estimate)
    }

    /// Returns the share of the rows that satisfy `conditions`. The variables `fixed` have one value in all rows.
    pub(super) fn selectivity(&self, conditions: &[&Expr], fixed: &VarSet) -> f64 {
        self.with_columns(|it| it.all(conditions, fixed))
    }

    /// Estimates the number of distinct combinations of `vars` in `rows` rows.
    pub(super) fn groups(&self, vars: &[Var], rows: f64) -> f64 {
        self.with_columns(|it| it.groups(vars.iter().copied(), rows))
    }

    /// Estimates how many of the `rows` right rows of a semi join or an anti join differ in the join keys.
    pub(super) fn distinct_matches(&self, conditions: &[&Expr], right_vars: &VarSet, rows: f64) -> f64 {
        let operands = conditions.iter().copied().flat_map(parts).flat_map(equated);
        let keys = operands.filter(|(_, other)| !is_invariant(other)).filter_map(|(operand, _)| as_var(operand));
        let keys: Vec<Var> = keys.filter(|var| right_vars.contains(var)).collect();
        if keys.is_empty() { rows } else { self.groups(&keys, rows) }
    }

    /// Returns the number of rows that a `LIMIT` reads from its input.
    pub(super) fn rows_wanted(&self, offset: Option<&Expr>, count: Option<&Expr>) -> f64 {
        let (offset, count) = limit_rows(offset, count, self.arguments, self.env);
        rounded(offset + count)
    }

    /// Estimates the number of index entries that one start of `scan` reads.
    pub(super) fn entries(&self, scan: &Scan) -> f64 {
        self.read_of(scan).entries
    }

    /// Estimates what one start of `scan` reads.
    pub(super) fn read_of(&self, scan: &Scan) -> Read {
        self.read(&self.source(scan), &scan.table.indexes[scan.index], &scan.ranges, scan.is_covering())
    }

    /// Estimates what a scan of `ranges` of an index of `source` reads.
    pub(super) fn read(&self, source: &Source, index: &Index, ranges: &[KeyRange], is_covering: bool) -> Read {
        let sample = ranges.iter().step_by(ranges.len().div_ceil(RANGES_SAMPLE_MAX).max(1));
        let scale = ranges.len() as f64 / sample.len().max(1) as f64;
        let (mut seeks, mut entries) = (0.0, 0.0);
        for range in sample {
            let (count, share) = self.with_columns(|it| range_share(source, index, range, it));
            seeks += count * scale;
            entries += scale * if range.is_point(index) { count } else { share * source.entries(index) };
        }
        // The size of a table without statistics says nothing about a long list of keys.
        let entries = clamp_rows(entries.min(source.entries(index).max(seeks)));
        let is_secondary = !source.is_primary(index);
        let is_full = index.predicate.is_none() && ranges.iter().any(KeyRange::is_full);
        Read { seeks, entries, is_secondary, fetches: !is_covering, is_full, row_bytes: source.row_bytes() }
    }

    /// Estimates a finished plan.
    pub(super) fn estimate(&self, plan: &Plan) -> Result<Estimate> {
        self.env.check_canceled()?;
        let (mut estimate, evaluations) = match plan {
            Plan::Join(join) => self.join(join)?,
            Plan::With { ctes, input } => {
                let costs = ctes.iter().map(|cte| self.define_cte(cte.id, &cte.body).map(|body| body.total));
                let cost = costs.sum::<Result<f64>>()?;
                (self.estimate(input)?.plus(0.0, cost), 0.0)
            }
            Plan::Recursive(union) => {
                let initial = self.define_cte(union.working_table, &union.initial)?;
                let step = self.estimate(&union.step.plan)?;
                let all = initial.followed_by(Estimate::new(step.rows * ROUNDS, 0.0, step.total * ROUNDS));
                self.define_computed(union.vars.iter().copied(), all.rows);
                (all, 0.0)
            }
            _ => {
                let inputs = plan.inputs().into_iter().map(|input| self.estimate(input)).collect::<Result<Vec<_>>>()?;
                (self.node(plan, &inputs), inputs.first().map_or(1.0, |input| input.rows))
            }
        };
        let mut pending = plan.exprs();
        while let Some(expr) = pending.pop() {
            pending.extend(expr.usual_operands());
            if let ExprKind::Subquery(subquery) = &expr.kind {
                let cost = self.subquery_cost(&subquery.kind, &subquery.plan)?;
                estimate = match subquery.is_correlated() {
                    true => estimate.plus(0.0, Estimate::of_rows(evaluations).for_each_row(cost, 0.0).total),
                    false => estimate.plus(cost, 0.0),
                };
            }
        }
        self.record(plan, estimate);
        Ok(estimate)
    }

    /// Estimates the cost of one evaluation of a subquery with the finished plan `plan`.
    pub(super) fn subquery_cost(&self, kind: &SubqueryKind, plan: &Plan) -> Result<f64> {
        Ok(self.estimate(plan)?.cost_of_first(matches!(kind, SubqueryKind::Exists).then_some(1.0)))
    }

    /// Returns the penalty for running the finished plan `plan` for each row. See [`REPEAT_CAUTION`].
    pub(super) fn repeat_risk(&self, plan: &Plan) -> f64 {
        let reads = plans_in(plan).filter_map(|plan| match plan {
            Plan::Scan(scan) => Some(self.read_of(scan)),
            _ => None,
        });
        // Without a key that depends on the row, each run reads the same relations, which may be all of them.
        let is_unrelated = |plan: &&Plan| match plan {
            Plan::VirtualScan { keys, .. } => has_keys(plan) && keys.iter().all(|key| is_invariant(&key.value)),
            _ => false,
        };
        let virtual_risk = plans_in(plan).filter(is_unrelated).count() as f64 * REPEATED_RELATIONS;
        reads.filter(|read| read.is_full).map(|read| REPEAT_CAUTION * read.work()).sum::<f64>() + virtual_risk
    }

    fn record(&self, plan: &Plan, estimate: Estimate) {
        if let Some(recorded) = &self.recorded {
            recorded.borrow_mut().0.insert(std::ptr::from_ref(plan).addr(), estimate);
        }
    }

    /// Rounds a number of rows that depends on the arguments, unless it is only shown.
    fn planned_rows(&self, rows: f64) -> f64 {
        if self.recorded.is_some() { rows } else { rounded(rows) }
    }

    /// Estimates a node without its subqueries, given the estimates of its inputs.
    fn node(&self, plan: &Plan, inputs: &[Estimate]) -> Estimate {
        let input = inputs.first().copied().unwrap_or(Estimate::of_rows(1.0));
        let estimate = match plan {
            Plan::Scan(scan) => return self.read_of(scan).estimate(),
            Plan::Values { rows, .. } => Estimate::of_rows(rows.len() as f64),
            Plan::VirtualScan { keys, relation_filter, .. } if has_keys(plan) => {
                Estimate::of_relations(UNKNOWN_ROWS, keys, relation_filter.is_some())
            }
            Plan::VirtualScan { .. } => Estimate::of_rows(UNKNOWN_ROWS),
            Plan::CteScan { cte, vars } => {
                let (rows, columns) = self.ctes.borrow().get(cte).cloned().unwrap_or((UNKNOWN_ROWS, Vec::new()));
                for (var, column) in vars.iter().zip(columns) {
                    let distinct = self.groups(&[column], rows);
                    self.define_computed([*var], distinct);
                }
                return Estimate::of_rows(rows);
            }
            Plan::Filter { input: below, predicate } => {
                // The key ranges of a scan come from the same conditions.
                let rows = table_scan(below).map_or(input.rows, |scan| self.source(scan).rows());
                input.streamed((rows * self.selectivity(&[predicate], &fixed_vars(below))).min(input.rows))
            }
            Plan::Compute { exprs, .. } => {
                exprs.iter().for_each(|(var, expr)| self.define_expr(*var, expr, input.rows));
                return input.streamed(input.rows);
            }
            Plan::ProjectSet { calls, .. } => {
                let rows = calls.iter().map(|(_, call)| call_rows(call, self.arguments, self.env)).fold(1.0, f64::max);
                input.streamed(input.rows * self.planned_rows(rows))
            }
            Plan::Expand(expand) => {
                expand.keys.iter().for_each(|(var, source)| self.define_copy(*var, *source));
                self.define_computed([expand.number], expand.sets.len() as f64);
                return input.streamed(input.rows * expand.sets.len() as f64);
            }
            Plan::Aggregate { input: below, aggregates, .. } if matches!(**below, Plan::Expand(_)) => {
                input.grouped(self.groups_of_sets(below, input.rows), aggregates.len())
            }
            Plan::Aggregate { group_by, aggregates, .. } => {
                // The number of a row determines its columns.
                let keys = if plan.numbered_input().is_some() { &group_by[..1] } else { &group_by[..] };
                input.grouped(self.groups(keys, input.rows), aggregates.len())
            }
            Plan::Distinct { on, .. } => input.deduplicated(self.groups(on, input.rows)),
            Plan::Window(_) if plan.numbered_input().is_some() => input.streamed(input.rows),
            Plan::Window(window) if window.partition_by.is_empty() && window.order_by.is_empty() => {
                input.grouped(input.rows, 0)
            }
            Plan::Window(_) | Plan::Sort { .. } => input.sorted(),
            Plan::Limit { offset, count, .. } => {
                let (offset, count) = limit_rows(offset.as_ref(), count.as_ref(), self.arguments, self.env);
                match self.recorded {
                    Some(_) => input.limited(offset, count),
                    None => input.limited(0.0, rounded(offset + count)),
                }
            }
            Plan::SetOperation { op, all, .. } => {
                let both = inputs.iter().copied().reduce(Estimate::followed_by).unwrap_or(input);
                match (op, all) {
                    (SetOperator::Union, true) => both,
                    (SetOperator::Union, false) => both.deduplicated(both.rows),
                    _ => both.grouped(input.rows, 0),
                }
            }
            Plan::Lock { .. } | Plan::Modify(_) => input.written(),
            Plan::Barrier { .. } | Plan::Gather { .. } | Plan::Join(_) | Plan::With { .. } | Plan::Recursive(_) => {
                input
            }
        };
        self.define_computed(plan.produced_vars(), estimate.rows);
        estimate
    }

    /// Returns the number of groups in all grouping sets of `plan`, an `Expand` node that yields `rows`.
    fn groups_of_sets(&self, plan: &Plan, rows: f64) -> f64 {
        let Plan::Expand(expand) = plan else { return rows };
        let input_rows = (rows / expand.sets.len() as f64).max(1.0);
        expand.sets.iter().map(|set| self.groups(&expand.sources_of(set), input_rows)).sum()
    }

    fn define_expr(&self, var: Var, expr: &Expr, rows: f64) {
        match as_var(expr) {
            Some(original) => self.define_copy(var, original),
            None if has_subquery(expr) => self.define_computed([var], rows),
            None => {
                let used: Vec<Var> = Node::Expr(expr).free_vars().into_iter().collect();
                let distinct = self.groups(&used, if expr.ty == Type::BOOL { rows.min(2.0) } else { rows });
                self.define_computed([var], distinct);
            }
        }
    }

    /// Returns the estimate of a join, and how often it evaluates its condition.
    fn join(&self, join: &Join) -> Result<(Estimate, f64)> {
        let (left, right) = (self.estimate(&join.left)?, self.estimate(&join.right)?);
        let keys: Vec<Expr> = match &join.method {
            JoinMethod::Hash { left_keys, right_keys, .. } => {
                let equality = |(a, b): (&Expr, &Expr)| Expr::compare(Comparison::Equal, a.clone(), b.clone());
                left_keys.iter().zip(right_keys).map(equality).collect()
            }
            JoinMethod::NestedLoop | JoinMethod::Lookup => Vec::new(),
        };
        let conditions: Vec<&Expr> = keys.iter().chain(&join.condition).collect();
        let share = self.selectivity(&conditions, &(&fixed_vars(&join.left) | &fixed_vars(&join.right)));
        let rows = |matches: f64| join_rows(join.kind, left.rows, right.rows, matches);
        let matches = |candidates: f64| match join.kind {
            JoinKind::Semi | JoinKind::Anti => {
                self.distinct_matches(&conditions, &outputs(&join.right), candidates) * share
            }
            JoinKind::Inner | JoinKind::Left | JoinKind::Full => candidates * share,
        };
        let estimate = match (&join.method, &join.right) {
            (JoinMethod::Lookup, Plan::Scan(scan)) => {
                let read = self.read_of(scan);
                left.lookup_join(&read, rows(matches(self.source(scan).rows()).min(read.entries)))
            }
            (JoinMethod::Lookup, plan) => {
                let saving = plan.leading_scan().map_or(0.0, |leading| self.read_of(leading.scan).latency());
                left.for_each_in_batch(lateral_cost(join.kind, right), saving, rows(right.rows))
            }
            (JoinMethod::Hash { .. }, _) => left.hash_join(join.kind, right, rows(matches(right.rows))),
            _ if Node::Plan(&join.right).free_vars().is_disjoint(&outputs(&join.left)) => {
                return Ok((left.nested_loop(right, rows(matches(right.rows))), left.rows * right.rows));
            }
            // The conditions of a lateral side are inside it, and the join mostly repeats them.
            _ => left.for_each_row(lateral_cost(join.kind, right), rows(right.rows)),
        };
        Ok((estimate, estimate.rows))
    }
}

/// Returns the scan that yields the rows of `plan`, if that is a scan or a union of indexes.
fn table_scan(plan: &Plan) -> Option<&Scan> {
    match plan {
        Plan::Scan(scan) => Some(scan),
        Plan::Join(join) if matches!(join.method, JoinMethod::Lookup) && join.condition.is_none() => {
            table_scan(&join.right)
        }
        _ => None,
    }
}

/// Returns the number of rows of a join in which each left row matches `matches` right rows on average. For a semi join
/// or an anti join, count only right rows with distinct keys.
pub(super) fn join_rows(kind: JoinKind, left: f64, right: f64, matches: f64) -> f64 {
    clamp_rows(match kind {
        JoinKind::Inner => left * matches,
        JoinKind::Left => left * matches.max(1.0),
        JoinKind::Full => (left * matches.max(1.0)).max(right),
        JoinKind::Semi => left * matches.min(1.0),
        JoinKind::Anti => left * (1.0 - matches).max(ANTI_JOIN_SHARE_MIN),
    })
}

/// Returns the cost of running the right side of a join for one left row.
pub(super) fn lateral_cost(kind: JoinKind, right: Estimate) -> f64 {
    right.cost_of_first(matches!(kind, JoinKind::Semi | JoinKind::Anti).then_some(1.0))
}

/// Returns the number of spans of a key range, and the share of the index's entries in them.
fn range_share(source: &Source, index: &Index, range: &KeyRange, selectivity: &Selectivity<'_>) -> (f64, f64) {
    let (mut spans, mut lists, mut shares, mut columns) = (1.0, 1.0, Vec::new(), Vec::new());
    for (position, wanted) in range.prefix.iter().enumerate() {
        let values = source.key(index, position);
        let share = match wanted {
            // The value of a unique key makes no difference.
            KeyValues::Equal(_) if range.is_point(index) => values.equal(None),
            KeyValues::Equal(value) => values.equal(selectivity.value_in(&values, value).as_ref()),
            KeyValues::Null => values.null_fraction(),
            KeyValues::AnyOf(array) => {
                let (count, share) = selectivity.list(&values, array);
                spans *= count.max(1.0);
                share
            }
        };
        match (wanted, &index.keys[position].part) {
            (KeyValues::Equal(_), KeyPart::Column(id)) => {
                shares.push((share, values.distinct));
                columns.extend(source.position(*id));
            }
            _ => lists *= share,
        }
    }
    let values = source.key(index, range.prefix.len());
    let limit = |bound: &Bound<Expr>| match bound {
        Bound::Included(value) | Bound::Excluded(value) => {
            let is_included = matches!(bound, Bound::Included(_));
            Some(Limit { value: selectivity.value_in(&values, value), is_included })
        }
        Bound::Unbounded => None,
    };
    let bounded = values.range(limit(&range.lower).as_ref(), limit(&range.upper).as_ref());
    let equal = if columns.is_empty() { 1.0 } else { correlated(&shares, source.distinct(&columns)) };
    (spans, equal * lists * bounded)
}

/// Rounds up to a power of two. The plan then depends only on that, and is shared by similar arguments.
fn rounded(rows: f64) -> f64 {
    clamp_rows(rows).max(4.0).log2().ceil().exp2()
}

/// Returns the offset and the count of a `LIMIT`. The count is infinite if there is none.
fn limit_rows(offset: Option<&Expr>, count: Option<&Expr>, arguments: Arguments<'_>, env: &Environment) -> (f64, f64) {
    let number = |expr: Option<&Expr>, absent: f64| match expr.map(|expr| arguments.value(expr, env)) {
        None | Some(Some(Datum::Null)) => absent,
        Some(value) => value.as_ref().and_then(as_number).map_or(UNKNOWN_ROWS, |rows| rows.max(0.0)),
    };
    (number(offset, 0.0), number(count, f64::INFINITY))
}

/// Estimates the number of rows of one call of a set-returning function.
fn call_rows(call: &Call, arguments: Arguments<'_>, env: &Environment) -> f64 {
    let number = |expr: &Expr| as_number(&arguments.value(expr, env)?);
    let series = |start, end, step: Option<f64>| {
        let step = step.filter(|step| *step != 0.0)?;
        Some((number(end)? - number(start)?) / step + 1.0)
    };
    let rows = match (call.function.name, &call.args[..]) {
        ("generate_series", [start, end]) => series(start, end, Some(1.0)),
        ("generate_series", [start, end, step]) => series(start, end, number(step)),
        ("unnest", [array]) => match &without_noop_casts(array).kind {
            ExprKind::Array(elements) => Some(elements.len() as f64),
            // Any other expression may be expensive.
            ExprKind::Constant(_) | ExprKind::Literal(_) | ExprKind::Parameter(_) => {
                arguments.value(array, env).and_then(|array| Some(array.as_array().ok()?.elements.len() as f64))
            }
            _ => None,
        },
        _ => None,
    };
    rows.map_or(UNKNOWN_ROWS, clamp_rows)
}
