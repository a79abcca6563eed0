//! `GROUPING SETS`, `ROLLUP`, `CUBE` and `GROUPING` (PostgreSQL manual, section 7.2.4).
//!
//! A `GROUP BY` clause is expanded to a list of sets of keys. If there are several, an [`Expand`] node repeats each
//! input row for each set, and one ordinary aggregation groups by the number of the set and by all keys:
//!
//! ```text
//!  input ─► keys and arguments ─► Expand ─► Aggregate ─► values of GROUPING ─► HAVING
//! ```

use std::collections::{BTreeMap, BTreeSet};

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{Datum, Type};
use pg_query::NodeEnum;
use pg_query::protobuf::{CoercionForm, GroupingFunc, GroupingSet, GroupingSetKind, SelectStmt};

use super::Target;
use super::grouping::check_grouping_key;
use crate::bind::columns::{Projection, free_vars};
use crate::bind::scope::Clause;
use crate::bind::{Binder, ast};
use crate::plan::{AggregateCall, Expand, Expr, ExprKind, Plan, Var};

/// The limits on the number of sets, on the elements of a `CUBE` and on the arguments of `GROUPING`, as in PostgreSQL.
const SETS_MAX: usize = 4096;
const CUBE_ELEMENTS_MAX: usize = 12;
const GROUPING_ARGUMENTS_MAX: usize = 31;

/// The positions of some keys in [`GroupBy::keys`].
pub(super) type KeySet = BTreeSet<usize>;

/// A `GROUP BY` clause.
pub(super) struct GroupBy {
    /// The position of each key among the query's targets.
    pub(super) keys: Vec<usize>,
    /// Never empty. A query without the clause has one set without keys.
    pub(super) sets: Vec<KeySet>,
}

/// A call of `GROUPING`: its arguments, each with its location.
pub(super) struct GroupingCall(Vec<(Expr, i32)>);

/// The state of binding a `GROUP BY` clause.
struct Keys<'a> {
    targets: &'a mut Vec<Target>,
    /// The length of the select list.
    width: usize,
    positions: Vec<usize>,
    has_sets: bool,
}

impl Binder<'_> {
    /// Binds the `GROUP BY` clause. Keys that are not among the first `width` targets are appended to those.
    pub(super) fn group_by(&mut self, select: &SelectStmt, targets: &mut Vec<Target>, width: usize) -> Result<GroupBy> {
        let has_sets = select.group_clause.iter().any(|node| matches!(node.node, Some(NodeEnum::GroupingSet(_))));
        let mut keys = Keys { targets, width, positions: Vec::new(), has_sets };
        // The plain items are added last, so that each set is copied only for the items that multiply the sets.
        let (mut sets, mut plain) = (vec![KeySet::new()], KeySet::new());
        for node in &select.group_clause {
            let mut factor = self.grouping_item(ast::content(node)?, &mut keys)?;
            if let [only] = &mut factor[..] {
                plain.extend(std::mem::take(only));
                continue;
            }
            check_set_count(sets.len() * factor.len())?;
            let mut product = Vec::with_capacity(sets.len() * factor.len());
            for first in &sets {
                for second in &factor {
                    product.push(self.union(first, second)?);
                }
            }
            sets = product;
        }
        if let [only] = &mut sets[..] {
            *only = plain;
        } else {
            sets = sets.iter().map(|set| self.union(set, &plain)).collect::<Result<_>>()?;
        }
        if select.group_distinct {
            let mut seen = BTreeSet::new();
            sets.retain(|set| seen.insert(set.clone()));
        }
        Ok(GroupBy { keys: keys.positions, sets })
    }

    fn union(&mut self, first: &KeySet, second: &KeySet) -> Result<KeySet> {
        self.env.check_canceled()?;
        self.limits.add_columns(first.len() + second.len())?;
        Ok(first | second)
    }

    /// Returns the sets that an item of `GROUP BY` or of `GROUPING SETS` stands for.
    fn grouping_item(&mut self, node: &NodeEnum, keys: &mut Keys<'_>) -> Result<Vec<KeySet>> {
        match node {
            NodeEnum::GroupingSet(set) => {
                self.nested(|binder| binder.grouping_set(set, keys)).map_err(|error| error.at(set.location))
            }
            node => Ok(vec![self.key_list(node, keys)?]),
        }
    }

    fn grouping_set(&mut self, node: &GroupingSet, keys: &mut Keys<'_>) -> Result<Vec<KeySet>> {
        if node.kind() == GroupingSetKind::GroupingSetSets {
            let mut sets = Vec::new();
            for item in &node.content {
                sets.extend(self.grouping_item(ast::content(item)?, keys)?);
                check_set_count(sets.len())?;
            }
            return Ok(sets);
        }
        let is_cube = node.kind() == GroupingSetKind::GroupingSetCube;
        if is_cube && node.content.len() > CUBE_ELEMENTS_MAX {
            return Err(error!(TOO_MANY_COLUMNS, "CUBE is limited to {CUBE_ELEMENTS_MAX} elements"));
        }
        // Each element of a cube extends all earlier sets, and each of a rollup only the last. `()` has no element.
        let mut sets = vec![KeySet::new()];
        for item in &node.content {
            let element = self.key_list(ast::content(item)?, keys)?;
            for position in if is_cube { 0..sets.len() } else { sets.len() - 1..sets.len() } {
                let extended = self.union(&sets[position], &element)?;
                sets.push(extended);
            }
            check_set_count(sets.len())?;
        }
        sets.reverse();
        Ok(sets)
    }

    /// Binds an expression, or a list of expressions in parentheses, and returns their keys.
    fn key_list(&mut self, node: &NodeEnum, keys: &mut Keys<'_>) -> Result<KeySet> {
        let (mut set, mut pending) = (KeySet::new(), vec![node]);
        while let Some(node) = pending.pop() {
            if let NodeEnum::RowExpr(row) = node
                && row.row_format() == CoercionForm::CoerceImplicitCast
            {
                pending.extend(row.args.iter().rev().map(ast::content).collect::<Result<Vec<_>>>()?);
                continue;
            }
            let position = self.key_target(Clause::GroupBy, node, keys.targets, keys.width)?;
            let expr = &keys.targets[position].expr;
            check_grouping_key(&self.scope.current().deferred, expr).map_err(|error| error.at(ast::location(node)))?;
            // Two output columns with one expression are different keys, because a set may have only one of them.
            let is_key = |other: &usize| *other == position || !keys.has_sets && keys.targets[*other].expr == *expr;
            let known = keys.positions.iter().position(is_key);
            set.insert(known.unwrap_or(keys.positions.len()));
            if known.is_none() {
                keys.positions.push(position);
            }
        }
        Ok(set)
    }

    /// Hands a call of `GROUPING` to the query that it belongs to, which is found as for an aggregate.
    pub(crate) fn grouping_call(&mut self, node: &GroupingFunc) -> Result<Expr> {
        if node.args.len() > GROUPING_ARGUMENTS_MAX {
            let limit = GROUPING_ARGUMENTS_MAX + 1;
            return Err(error!(TOO_MANY_ARGUMENTS, "GROUPING must have fewer than {limit} arguments"));
        }
        let mut args = Vec::with_capacity(node.args.len());
        for arg in &node.args {
            let arg = ast::content(arg)?;
            let expr = self.expr(arg)?;
            args.push((self.known(expr)?, ast::location(arg)));
        }
        let used = free_vars(args.iter().map(|(arg, _)| arg));
        let depth = self.scope.innermost_level(&used).unwrap_or(self.scope.depth());
        let level = &mut self.scope.levels[depth];
        if !level.clause.allows_aggregates() {
            return Err(error!(GROUPING_ERROR, "grouping operations are not allowed in {}", level.clause.name()));
        }
        let calls = &mut level.deferred.groupings;
        let is_equal = |other: &GroupingCall| {
            other.0.len() == args.len() && other.0.iter().zip(&args).all(|(left, right)| left.0 == right.0)
        };
        let known = calls.iter().find(|(_, other)| is_equal(other)).map(|(var, _)| *var);
        let var = known.unwrap_or_else(|| self.vars.add("grouping", Type::INT4));
        if known.is_none() {
            calls.push((var, GroupingCall(args)));
        }
        Ok(self.reference(var, depth, node.location))
    }

    /// Returns the value of a call of `GROUPING`. `number` is [`Expand::number`], or `None` if there is only one set.
    pub(super) fn grouping_value(
        &mut self,
        call: &GroupingCall,
        keys: &[(Var, Expr)],
        sets: &[KeySet],
        number: Option<Var>,
    ) -> Result<Expr> {
        let mut positions = Vec::with_capacity(call.0.len());
        for (arg, location) in &call.0 {
            self.env.check_canceled()?;
            let message = "arguments to GROUPING must be grouping expressions of the associated query level";
            let position = keys.iter().position(|(_, key)| key == arg);
            positions.push(position.ok_or_else(|| error!(GROUPING_ERROR, "{message}").at(*location))?);
        }
        let Some(number) = number else { return Ok(Expr::constant(0, Type::INT4)) };
        let bits = |set: &KeySet| positions.iter().fold(0, |bits, key| 2 * bits + i64::from(!set.contains(key)));
        let values = Datum::array(sets.iter().map(|set| Datum::Int(bits(set))).collect());
        self.limits.add_constant(&values)?;
        let (array, index) = (Box::new(Expr::constant(values, Type::INT4.array())), Box::new(self.vars.expr(number)));
        Ok(Expr::new(ExprKind::Subscript { array, index }, Type::INT4))
    }

    /// Moves the arguments and the filter of an aggregate into `projection`, which lies below the [`Expand`] node. They
    /// are thus evaluated once for each input row. With `marker`, the aggregate gets that filter if it has none, so
    /// that it ignores the row of NULLs that stands for an empty input.
    pub(super) fn compute_arguments(
        &mut self,
        aggregate: &mut AggregateCall,
        marker: Option<Var>,
        projection: &mut Projection,
    ) {
        let filter = aggregate.filter.take().map(|filter| projection.var_for("filter", filter, &mut self.vars));
        // The direct arguments of an ordered-set aggregate depend on the set, and its last one is a variable already.
        let args = if aggregate.call.function.is_ordered_set { &mut [][..] } else { &mut aggregate.call.args[..] };
        for arg in args {
            if arg.is_constant() || matches!(arg.kind, ExprKind::Var(_) | ExprKind::Parameter(_)) {
                continue;
            }
            let (ty, null) = (arg.ty, Expr::constant(Datum::Null, arg.ty));
            let mut value = std::mem::replace(arg, null.clone());
            // An argument must not fail for a row that the filter rejects.
            if let Some(filter) = filter.filter(|_| !matches!(value.without_relabeling().kind, ExprKind::Var(_))) {
                let branches = vec![(self.vars.expr(filter), value)];
                value = Expr::new(ExprKind::Case { branches, otherwise: Box::new(null) }, ty);
            }
            *arg = Expr::var(projection.var_for("argument", value, &mut self.vars), ty);
        }
        aggregate.filter = filter.or(marker).map(|filter| self.vars.expr(filter));
    }
}

/// Returns the node that repeats the rows of `input`. `sources` has the variable of each key in those rows, and
/// `outputs` that after the node, which is the same for a key that all sets have.
pub(super) fn expand(input: Plan, sources: &[Var], outputs: &[Var], sets: &[KeySet], number: Var) -> Plan {
    let (shared, others): (Vec<usize>, Vec<usize>) = (0..sources.len()).partition(|key| sources[*key] == outputs[*key]);
    let positions: BTreeMap<usize, usize> = others.iter().copied().zip(0..).collect();
    Plan::Expand(Box::new(Expand {
        input,
        shared: shared.into_iter().map(|key| sources[key]).collect(),
        keys: others.into_iter().map(|key| (outputs[key], sources[key])).collect(),
        sets: sets.iter().map(|set| set.iter().filter_map(|key| positions.get(key).copied()).collect()).collect(),
        number,
    }))
}

/// Replaces variables in `expr`, and also in its subqueries. Those use the variables of an enclosing query only in
/// expressions (see [`Projection::var_for`]).
pub(super) fn replace_vars(expr: &mut Expr, replacements: &BTreeMap<Var, Var>) {
    fn in_plan(plan: &mut Plan, replacements: &BTreeMap<Var, Var>) {
        plan.exprs_mut().into_iter().for_each(|expr| replace_vars(expr, replacements));
        plan.inputs_mut().into_iter().for_each(|input| in_plan(input, replacements));
    }
    match &mut expr.kind {
        ExprKind::Var(var) => *var = replacements.get(var).copied().unwrap_or(*var),
        ExprKind::Subquery(subquery) => in_plan(&mut subquery.plan, replacements),
        _ => {}
    }
    expr.operands_mut().into_iter().for_each(|operand| replace_vars(operand, replacements));
}

fn check_set_count(count: usize) -> Result<()> {
    if count > SETS_MAX {
        return Err(error!(STATEMENT_TOO_COMPLEX, "too many grouping sets present (maximum {SETS_MAX})"));
    }
    Ok(())
}
