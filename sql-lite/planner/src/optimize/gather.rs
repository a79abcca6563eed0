//! Moves the work directly above a scan to the leaseholders' nodes, by putting a [`Plan::Gather`] above it.
//!
//! ```text
//!   Aggregate                  Aggregate (combines states)         Limit(Sort)            Limit(Sort)
//!     Filter          ─►         Gather                              Filter        ─►       Gather
//!       Scan                       Aggregate (returns states)          Scan                   Limit(Sort)
//!                                    Filter, Scan                                               Filter, Scan
//! ```
//!
//! Only expressions that need neither a session nor the catalog move. The gateway supplies the values of parameters and
//! of folded constants, and the settings on which conversions depend.

use flotilla_sql_functions::context::{Environment, Pushdown};
use flotilla_sql_functions::functions::{Body, Volatility, function_id};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{BaseType, Type};
use flotilla_types::Wait;
use rustc_hash::FxHashMap;

use super::estimate::Estimator;
use super::rewrite::is_safe;
use super::top_n::rows_before_end;
use super::{access, for_each_subquery, is_volatile, parts, take};
use crate::plan::{
    AggregateCall, Call, Expr, ExprKind, JoinMethod, Node, Plan, QuantifiedOp, Scan, Statement, SubqueryKind, Var,
    Vars, conjuncts,
};

/// The number of rows, and their size in bytes, from either of which a scan is worth the cost of a program.
const ROWS_MIN: f64 = 1000.0;
const BYTES_MIN: f64 = (256 << 10) as f64;
/// Maximum number of groups for a partial aggregation of unordered rows. With more, each response would have about
/// one for each row.
const GROUPS_MAX: f64 = 8192.0;

pub(super) fn distribute(statement: &mut Statement, estimator: &Estimator<'_>, env: &Environment) -> Result<()> {
    if env.settings.pushdown == Pushdown::Off {
        return Ok(());
    }
    let mut pass = Pass { vars: &mut statement.vars, estimator, env, has_gather: false };
    pass.visit(&mut statement.plan, false)?;
    if pass.has_gather {
        let mut uses = count_uses(&statement.plan);
        statement.output.iter().flatten().for_each(|column| *uses.entry(column.var).or_default() += 1);
        let mut locked = Vec::new();
        for node in Node::Plan(&statement.plan).descendants() {
            if let Node::Plan(Plan::Lock { targets, .. }) = node {
                locked.extend(targets.iter().flat_map(|target| &target.key).copied());
            }
        }
        prune(&mut statement.plan, &uses, &locked)?;
    }
    Ok(())
}

struct Pass<'a, 'e> {
    vars: &'a mut Vars,
    estimator: &'a Estimator<'e>,
    env: &'a Environment,
    has_gather: bool,
}

impl Pass<'_, '_> {
    /// `is_limited` says that only the first rows of `plan` are read.
    fn visit(&mut self, plan: &mut Plan, is_limited: bool) -> Result<()> {
        self.env.check_canceled()?;
        for_each_subquery(plan, &mut |subquery| self.visit(subquery, false))?;
        if let Some(scan) = self.chain_scan(plan) {
            // The nodes return whole entries for a merge of regions, so only a filter saves anything.
            let is_narrower = !is_limited && !scan.is_merged() && drops_columns(plan, scan);
            if self.is_forced() || drops_rows(plan, scan) || is_narrower {
                (*plan, self.has_gather) = (gather(take(plan)), true);
            }
            return Ok(());
        }
        if self.split_aggregate(plan, is_limited) || self.split_top(plan) || self.split_filter(plan) {
            self.has_gather = true;
            return Ok(());
        }
        let is_limited = matches!(plan, Plan::Limit { .. }) || (is_limited && matches!(plan, Plan::Compute { .. }));
        if let Plan::Join(join) = plan
            && join.method == JoinMethod::Lookup
        {
            return self.visit(&mut join.left, false);
        }
        plan.inputs_mut().into_iter().try_for_each(|input| self.visit(input, is_limited))
    }

    /// Returns the scan of `plan`, if that is a chain of filters and computations that should run on other nodes.
    fn chain_scan<'p>(&self, plan: &'p Plan) -> Option<&'p Scan> {
        match plan {
            Plan::Filter { input, predicate } => self.chain_scan(input).filter(|_| is_movable(predicate)),
            Plan::Compute { input, exprs } => {
                self.chain_scan(input).filter(|_| exprs.iter().all(|(_, expr)| is_movable(expr)))
            }
            Plan::Scan(scan) => Some(&**scan).filter(|scan| self.is_suitable(scan)),
            _ => None,
        }
    }

    /// Like [`Self::chain_scan`], but only if the nodes can also aggregate or sort the rows of the chain.
    fn unmerged_scan<'p>(&self, plan: &'p Plan) -> Option<&'p Scan> {
        self.chain_scan(plan).filter(|scan| !scan.is_merged())
    }

    fn is_forced(&self) -> bool {
        self.env.settings.pushdown == Pushdown::Always
    }

    fn is_suitable(&self, scan: &Scan) -> bool {
        let is_large = || {
            let rows = self.estimator.entries(scan);
            let row_bytes = self.env.statistics.of(&scan.table).map_or(0.0, |statistics| statistics.row_bytes);
            rows >= ROWS_MIN || rows * row_bytes >= BYTES_MIN
        };
        let is_one_row = || access::is_one_row(&scan.table.indexes[scan.index], &scan.ranges);
        scan.lock.is_none()
            && scan.early_lock.is_none()
            && scan.wait == Wait::Block
            && !scan.is_local_first()
            && (self.is_forced() || (!is_one_row() && is_large()))
            && scan.is_covering()
    }

    /// Divides an aggregation into a partial and a final one.
    fn split_aggregate(&mut self, plan: &mut Plan, is_limited: bool) -> bool {
        let Plan::Aggregate { input, group_by, aggregates } = plan else { return false };
        // With grouping sets, the nodes group by all keys, and only their states are repeated for each set.
        let mut group_by = group_by.clone();
        if let Plan::Expand(expand) = &**input {
            let copies = input.produced_vars();
            group_by.retain(|var| !copies.contains(var));
            group_by.extend(expand.keys.iter().map(|(_, source)| *source));
            group_by.sort_unstable();
            group_by.dedup();
        }
        let group_by = &group_by;
        let input = match &mut **input {
            Plan::Expand(expand) => &mut expand.input,
            input => input,
        };
        let is_splittable = |(_, aggregate): &(Var, AggregateCall)| {
            aggregate.call.function.stages.is_some()
                && !aggregate.distinct
                && aggregate.order_by.is_empty()
                && aggregate.call.args.iter().chain(&aggregate.filter).all(is_movable)
        };
        // If the rows of each group are adjacent, a response has all of them, however many groups there are. A limit
        // needs only a few of many.
        let groups_max = |scan: &Scan| match input.is_grouped_by(group_by) && !is_limited {
            true => GROUPS_MAX.max(self.estimator.entries(scan) / 2.0),
            false => GROUPS_MAX,
        };
        let has_few_groups = |scan: &Scan| self.is_forced() || self.groups(scan, group_by) <= groups_max(scan);
        if !aggregates.iter().all(is_splittable) || !self.unmerged_scan(input).is_some_and(has_few_groups) {
            return false;
        }
        let mut partials = Vec::new();
        for (var, aggregate) in aggregates {
            let Some([first, second]) = aggregate.call.function.stages else { continue };
            let ty = self.vars.get(*var).ty;
            let state = self.vars.add(first.name, ty);
            let call = Call::new(second, vec![Expr::var(state, ty)]);
            let last = AggregateCall { call, distinct: false, order_by: Vec::new(), filter: None };
            let mut partial = std::mem::replace(aggregate, last);
            partial.call.function = first;
            partials.push((state, partial));
        }
        *input =
            gather(Plan::Aggregate { input: Box::new(take(input)), group_by: group_by.clone(), aggregates: partials });
        true
    }

    /// Estimates the number of groups. Computed keys, and columns without statistics, are assumed to have few values.
    fn groups(&self, scan: &Scan, group_by: &[Var]) -> f64 {
        let Some(statistics) = self.env.statistics.of(&scan.table) else { return 1.0 };
        let keys = scan.columns.iter().filter(|(_, var)| group_by.contains(var));
        let columns = keys.filter_map(|(position, _)| statistics.column(&scan.table.columns[*position]));
        columns.map(|column| column.distinct.max(1.0)).product()
    }

    /// Makes each part of a scan return only its first rows in the order of a sort with a limit.
    fn split_top(&self, plan: &mut Plan) -> bool {
        let Plan::Limit { input, offset, count: Some(count), ties } = plan else { return false };
        let mut below = &mut **input;
        while let Plan::Compute { input, .. } = below {
            below = &mut **input;
        }
        let Plan::Sort { input, keys } = below else { return false };
        if !ties.is_empty() || !offset.iter().chain([&*count]).all(is_movable) || self.unmerged_scan(input).is_none() {
            return false;
        }
        let Some(count) = rows_before_end(count, offset.as_ref()) else { return false };
        let sort = Box::new(Plan::Sort { input: Box::new(take(input)), keys: keys.clone() });
        **input = gather(Plan::Limit { input: sort, offset: None, count: Some(count), ties: Vec::new() });
        true
    }

    /// Moves those conditions of a filter above a chain that can be moved.
    fn split_filter(&self, plan: &mut Plan) -> bool {
        let Plan::Filter { input, predicate } = plan else { return false };
        if self.chain_scan(input).is_none() {
            return false;
        }
        // A condition may rely on those before it not to fail, and a volatile one must see the same rows as before.
        let (mut is_first, mut may_overtake) = (true, true);
        let moves = |part: &Expr| {
            let moves = is_movable(part) && (is_first || (may_overtake && is_safe(part)));
            (is_first, may_overtake) = (is_first && moves, may_overtake && !is_volatile(part));
            moves
        };
        let moved: Vec<bool> = parts(predicate).into_iter().map(moves).collect();
        if !moved.contains(&true) {
            return false;
        }
        let mut moved = moved.into_iter();
        let (remote, local): (Vec<_>, Vec<_>) =
            conjuncts([std::mem::replace(predicate, Expr::constant(true, Type::BOOL))])
                .into_iter()
                .partition(|_| moved.next() == Some(true));
        *plan = gather(take(input).filter(Expr::and(remote))).filter(Expr::and(local));
        true
    }
}

fn gather(input: Plan) -> Plan {
    Plan::Gather { columns: input.output_vars(), input: Box::new(input) }
}

/// Returns whether another node can evaluate `expr`, once the gateway has replaced its constant parts by their values.
fn is_movable(expr: &Expr) -> bool {
    let is_known = match &expr.kind {
        ExprKind::Parameter(_) | ExprKind::Folded { .. } => return true,
        ExprKind::Subquery(_) | ExprKind::Domain { .. } => false,
        ExprKind::Call(Call { function, .. }) | ExprKind::Quantified { op: QuantifiedOp::Call(function), .. } => {
            matches!(function.body, Body::Scalar(_)) && function_id(function).is_some()
        }
        _ => true,
    };
    is_known
        && (Node::Expr(expr).own_volatility() == Volatility::Immutable || depends_only_on_format(expr))
        && expr.operands().into_iter().all(is_movable)
}

/// Returns whether a stable node depends only on the time zone, the output styles and the transaction's time, which a
/// program includes. Even `day > now()` has such a node, the cast of the column.
fn depends_only_on_format(expr: &Expr) -> bool {
    const FUNCTIONS: [&str; 13] = [
        "+",
        "-",
        "||",
        "age",
        "concat",
        "date_part",
        "date_trunc",
        "extract",
        "make_timestamptz",
        "overlaps",
        "to_char",
        "to_date",
        "to_timestamp",
    ];
    // The text of these types can have names from the catalog.
    let is_plain = |ty: &Type| !ty.base.is_reg() && !matches!(ty.base, BaseType::Record | BaseType::Enum(_));
    match &expr.kind {
        ExprKind::Cast { input, .. } => is_plain(&input.ty) && is_plain(&expr.ty),
        ExprKind::Call(call) => FUNCTIONS.contains(&call.function.name) && call.types.iter().all(is_plain),
        _ => false,
    }
}

fn drops_rows(chain: &Plan, scan: &Scan) -> bool {
    matches!(chain, Plan::Filter { predicate, .. } if !scan.implies(predicate))
        || chain.inputs().into_iter().any(|input| drops_rows(input, scan))
}

/// Returns whether the result of a chain is likely to be much smaller than the stored rows.
fn drops_columns(chain: &Plan, scan: &Scan) -> bool {
    let table = &scan.table;
    let is_read = |position: usize| scan.columns.iter().any(|(read, _)| *read == position);
    let has_variable_size = |ty: Type| ty.is_array || ty.base.info().length < 0;
    let mut columns = table.columns.iter().enumerate();
    scan.index == 0
        && (2 * scan.columns.len() <= table.columns.len()
            || columns.any(|(position, column)| has_variable_size(column.ty) && !is_read(position))
            || matches!(chain, Plan::Compute { exprs, .. } if exprs.iter().all(|(_, it)| !has_variable_size(it.ty))))
}

/// Counts how often each variable is read at or below `plan`.
fn count_uses(plan: &Plan) -> FxHashMap<Var, usize> {
    let mut uses = FxHashMap::default();
    let mut count = |var: Var| *uses.entry(var).or_default() += 1;
    for node in Node::Plan(plan).descendants() {
        match node {
            Node::Plan(plan) => plan.used_vars().into_iter().for_each(&mut count),
            Node::Expr(Expr { kind: ExprKind::Var(var), .. }) => count(*var),
            Node::Expr(Expr { kind: ExprKind::Subquery(subquery), .. }) => {
                if let SubqueryKind::Scalar(var) | SubqueryKind::Array(var) = subquery.kind {
                    count(var);
                }
            }
            Node::Expr(_) => {}
        }
    }
    uses
}

/// Removes the columns of each gather that only its own input reads. `uses` has the counts of the whole statement, and
/// `locked` the keys of the rows that it locks.
fn prune(plan: &mut Plan, uses: &FxHashMap<Var, usize>, locked: &[Var]) -> Result<()> {
    // A lock evaluates the expressions that depend on its row again, and needs their columns.
    let may_be_rechecked = |input: &Plan, columns: &[Var]| {
        columns.iter().any(|var| locked.contains(var))
            || !(locked.is_empty() || Node::Plan(input).free_vars().is_empty())
    };
    if let Plan::Gather { input, columns } = plan
        && !may_be_rechecked(input, columns)
    {
        let inside = count_uses(input);
        columns.retain(|var| uses.get(var) > inside.get(var));
    }
    for_each_subquery(plan, &mut |subquery| prune(subquery, uses, locked))?;
    plan.inputs_mut().into_iter().try_for_each(|input| prune(input, uses, locked))
}
