//! Traversal of plans and expressions, and the properties that follow from it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_types::codec::ScanDecoder;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{FormatContext, Type, is_stable_cast};

use super::{
    Action, CteId, Expr, ExprKind, FrameBound, JoinKind, JoinMethod, KeyValues, Plan, QuantifiedOp, Regions, Subquery,
    SubqueryKind, Var,
};

/// Defines the accessors for direct children, once for shared and once for mutable references.
macro_rules! children {
    ($operands:ident, $inputs:ident, $exprs:ident, $iter:ident, $as_deref:ident $(, $mut:tt)?) => {
        impl Expr {
            /// Returns the direct subexpressions. They include the test of an `ANY` subquery, but not its plan.
            pub fn $operands(&$($mut)? self) -> Vec<&$($mut)? Self> {
                match &$($mut)? self.kind {
                    ExprKind::Constant(_) | ExprKind::Literal(_) | ExprKind::Parameter(_) | ExprKind::Var(_) => {
                        Vec::new()
                    }
                    ExprKind::Call(call) => call.args.$iter().collect(),
                    ExprKind::Cast { input, .. }
                    | ExprKind::Domain { input, .. }
                    | ExprKind::IsNull(input)
                    | ExprKind::Not(input)
                    | ExprKind::Folded { value: input, .. }
                    | ExprKind::Field { record: input, .. } => vec![input],
                    ExprKind::Compare { left, right, .. }
                    | ExprKind::IsDistinct { left, right }
                    | ExprKind::Quantified { left, array: right, .. }
                    | ExprKind::Let { value: left, body: right, .. }
                    | ExprKind::Decorrelated { value: left, original: right }
                    | ExprKind::Subscript { array: left, index: right } => vec![left, right],
                    ExprKind::And(args)
                    | ExprKind::Or(args)
                    | ExprKind::Coalesce(args)
                    | ExprKind::Extreme { args, .. }
                    | ExprKind::Array(args) => args.$iter().collect(),
                    ExprKind::Case { branches, otherwise } => {
                        let branches = branches.$iter().flat_map(|(condition, result)| [condition, result]);
                        branches.chain([&$($mut)? **otherwise]).collect()
                    }
                    ExprKind::Slice { array, lower, upper } => {
                        [Some(&$($mut)? **array), lower.$as_deref(), upper.$as_deref()].into_iter().flatten().collect()
                    }
                    ExprKind::Record(fields) => fields.$iter().map(|(_, value)| value).collect(),
                    ExprKind::Subquery(subquery) => match &$($mut)? subquery.kind {
                        SubqueryKind::Any(test) => vec![test],
                        _ => Vec::new(),
                    },
                }
            }
        }

        impl Plan {
            /// Returns the direct inputs. They include the bodies of CTEs, but not the plans of subqueries.
            pub fn $inputs(&$($mut)? self) -> Vec<&$($mut)? Self> {
                match self {
                    Self::Values { .. } | Self::Scan(_) | Self::VirtualScan { .. } | Self::CteScan { .. } => Vec::new(),
                    Self::Filter { input, .. }
                    | Self::Compute { input, .. }
                    | Self::ProjectSet { input, .. }
                    | Self::Aggregate { input, .. }
                    | Self::Distinct { input, .. }
                    | Self::Sort { input, .. }
                    | Self::Limit { input, .. }
                    | Self::Barrier { input, .. }
                    | Self::Gather { input, .. }
                    | Self::Lock { input, .. } => vec![input],
                    Self::Join(join) => vec![&$($mut)? join.left, &$($mut)? join.right],
                    Self::Window(window) => vec![&$($mut)? window.input],
                    Self::Expand(expand) => vec![&$($mut)? expand.input],
                    Self::SetOperation { inputs, .. } => inputs.$iter().map(|input| &$($mut)? input.plan).collect(),
                    Self::With { ctes, input } => {
                        ctes.$iter().map(|cte| &$($mut)? cte.body.plan).chain([&$($mut)? **input]).collect()
                    }
                    Self::Recursive(union) => vec![&$($mut)? union.initial.plan, &$($mut)? union.step.plan],
                    Self::Modify(modify) => vec![&$($mut)? modify.input],
                }
            }

            /// Returns the expressions that this node itself evaluates.
            pub fn $exprs(&$($mut)? self) -> Vec<&$($mut)? Expr> {
                let mut exprs = Vec::new();
                match self {
                    Self::Values { rows, .. } => {
                        exprs.extend(rows.plain.$iter().flatten());
                        exprs.extend(rows.packed.$iter().flat_map(|packed| &$($mut)? packed.exprs));
                    }
                    Self::Scan(scan) => {
                        match &$($mut)? scan.regions {
                            Regions::All => {}
                            Regions::One(value) => exprs.push(value),
                            Regions::Matching { conditions, .. } => exprs.extend(conditions),
                        }
                        for range in &$($mut)? scan.ranges {
                            for values in &$($mut)? range.prefix {
                                if let KeyValues::Equal(expr) | KeyValues::AnyOf(expr) = values {
                                    exprs.push(expr);
                                }
                            }
                            for bound in [&$($mut)? range.lower, &$($mut)? range.upper] {
                                if let Bound::Included(expr) | Bound::Excluded(expr) = bound {
                                    exprs.push(expr);
                                }
                            }
                        }
                    }
                    Self::Filter { predicate, .. } => exprs.push(predicate),
                    Self::Compute { exprs: computed, .. } => exprs.extend(computed.$iter().map(|(_, expr)| expr)),
                    Self::ProjectSet { calls, .. } => {
                        exprs.extend(calls.$iter().flat_map(|(_, call)| &$($mut)? call.args));
                    }
                    Self::Join(join) => {
                        exprs.extend(&$($mut)? join.condition);
                        if let JoinMethod::Hash { left_keys, right_keys, .. } = &$($mut)? join.method {
                            exprs.extend(left_keys.$iter().chain(right_keys));
                        }
                    }
                    Self::Aggregate { aggregates, .. } => {
                        for (_, aggregate) in aggregates {
                            exprs.extend(aggregate.call.args.$iter().chain(&$($mut)? aggregate.filter));
                        }
                    }
                    Self::Window(window) => {
                        for (_, function) in &$($mut)? window.calls {
                            exprs.extend(function.call.args.$iter().chain(&$($mut)? function.filter));
                        }
                        for bound in [&$($mut)? window.frame.start, &$($mut)? window.frame.end] {
                            match bound {
                                FrameBound::Offset { count, .. } => exprs.push(count),
                                FrameBound::Unbounded | FrameBound::CurrentRow => {}
                            }
                        }
                    }
                    Self::Limit { offset, count, .. } => exprs.extend(offset.$iter().chain(count)),
                    Self::Modify(modify) => match &$($mut)? modify.action {
                        Action::Insert { on_conflict, .. } => {
                            for update in on_conflict.$iter().flat_map(|conflict| &$($mut)? conflict.update) {
                                let assigned = update.assignments.$iter().map(|(_, expr)| expr);
                                exprs.extend(assigned.chain(&$($mut)? update.filter));
                            }
                        }
                        Action::Update { assignments, .. } => exprs.extend(assignments.$iter().map(|(_, expr)| expr)),
                        Action::Delete { .. } => {}
                    },
                    Self::Lock { targets, .. } => {
                        exprs.extend(targets.$iter().flat_map(|target| &$($mut)? target.changes_key));
                    }
                    Self::VirtualScan { keys, relation_filter, .. } => {
                        for key in keys {
                            exprs.push(&$($mut)? key.value);
                            exprs.extend(&$($mut)? key.schema);
                        }
                        exprs.extend(relation_filter);
                    }
                    Self::Distinct { .. }
                    | Self::Expand(_)
                    | Self::Sort { .. }
                    | Self::SetOperation { .. }
                    | Self::With { .. }
                    | Self::CteScan { .. }
                    | Self::Recursive(_)
                    | Self::Gather { .. }
                    | Self::Barrier { .. } => {}
                }
                exprs
            }
        }
    };
}

children!(operands, inputs, exprs, iter, as_deref);
children!(operands_mut, inputs_mut, exprs_mut, iter_mut, as_deref_mut, mut);

/// A node of either tree.
#[derive(Clone, Copy)]
pub enum Node<'a> {
    Plan(&'a Plan),
    Expr(&'a Expr),
}

impl<'a> Node<'a> {
    /// Returns this node and all below it, including those in subqueries.
    pub fn descendants(self) -> impl Iterator<Item = Self> {
        self.levels().map(|(node, _)| node)
    }

    /// Like [`Self::descendants`], with the level of each node. That of this one is 1.
    fn levels(self) -> impl Iterator<Item = (Self, usize)> {
        let mut pending = vec![(self, 1_usize)];
        std::iter::from_fn(move || {
            let (node, level) = pending.pop()?;
            let below = |child: Self| (child, level + 1);
            match node {
                Self::Plan(plan) => {
                    pending.extend(plan.inputs().into_iter().map(Self::Plan).map(below));
                    pending.extend(plan.exprs().into_iter().map(Self::Expr).map(below));
                }
                Self::Expr(expr) => {
                    pending.extend(expr.operands().into_iter().map(Self::Expr).map(below));
                    if let ExprKind::Subquery(subquery) = &expr.kind {
                        pending.push(below(Self::Plan(&subquery.plan)));
                    }
                }
            }
            Some((node, level))
        })
    }

    /// Returns the number of levels through which an execution can recurse. It continues in the checks of a domain and
    /// in the body of a CTE, although those are not below the node that uses them. `ctes` has the depth of each body.
    pub(crate) fn depth(self, ctes: &BTreeMap<CteId, usize>) -> usize {
        let depths = self.levels().map(|(node, level)| match node {
            Self::Expr(Expr { kind: ExprKind::Domain { domain, .. }, .. }) => level + domain.depth,
            Self::Plan(Plan::CteScan { cte, .. }) => level + ctes.get(cte).copied().unwrap_or(0),
            _ => level,
        });
        depths.max().unwrap_or(0)
    }

    /// Estimates the memory of this node and all below it, in bytes.
    pub(crate) fn size_bytes(self) -> usize {
        let bytes = |node: Self| match node {
            Self::Expr(Expr { kind: ExprKind::Constant(value), .. }) => node.own_bytes() + value.size_bytes(),
            Self::Plan(Plan::Scan(scan)) => node.own_bytes() + ScanDecoder::estimated_bytes(scan.columns.len()),
            _ => node.own_bytes(),
        };
        self.descendants().map(bytes).sum()
    }

    /// Estimates the memory of a copy, which shares the constants, in bytes.
    pub(crate) fn copy_bytes(self) -> usize {
        // The common nodes avoid the lists that `descendants` allocates.
        let of = |expr: &Expr| Node::Expr(expr).copy_bytes();
        let walk = || self.descendants().map(Self::own_bytes).sum::<usize>();
        let Self::Expr(expr) = self else { return walk() };
        let operands = match &expr.kind {
            ExprKind::Constant(_) | ExprKind::Literal(_) | ExprKind::Parameter(_) | ExprKind::Var(_) => 0,
            ExprKind::Cast { input, .. } => of(input),
            ExprKind::Compare { left, right, .. } => of(left) + of(right),
            ExprKind::Call(super::Call { args, .. }) | ExprKind::And(args) | ExprKind::Array(args) => {
                args.iter().map(of).sum::<usize>()
            }
            _ => return walk(),
        };
        self.own_bytes() + operands
    }

    /// Estimates the memory of the node without its children and constants, in bytes.
    fn own_bytes(self) -> usize {
        match self {
            Self::Plan(Plan::Values { rows, .. }) => size_of::<Plan>() + rows.packed_bytes(),
            Self::Plan(Plan::Expand(expand)) => {
                size_of::<Plan>()
                    + expand.sets.iter().map(|set| size_of_val(set) + size_of_val(&set[..])).sum::<usize>()
            }
            Self::Plan(Plan::Scan(scan)) => {
                size_of::<Plan>() + size_of_val(&scan.columns[..]) + size_of_val(&scan.ranges[..])
            }
            Self::Plan(_) => size_of::<Plan>(),
            Self::Expr(Expr { kind: ExprKind::Record(fields), .. }) => {
                size_of::<Expr>() + fields.iter().map(|(name, _)| size_of::<String>() + name.len()).sum::<usize>()
            }
            Self::Expr(_) => size_of::<Expr>(),
        }
    }

    /// Returns the variables that are used at or below this node, but produced outside it.
    pub fn free_vars(self) -> BTreeSet<Var> {
        let (mut used, mut produced) = (BTreeSet::new(), Vec::new());
        for node in self.descendants() {
            match node {
                Self::Plan(plan) => {
                    used.extend(plan.used_vars());
                    produced.extend(plan.produced_vars());
                }
                Self::Expr(expr) => match &expr.kind {
                    ExprKind::Var(var) => drop(used.insert(*var)),
                    ExprKind::Let { var, .. } => produced.push(*var),
                    ExprKind::Subquery(subquery) => {
                        if let SubqueryKind::Scalar(var) | SubqueryKind::Array(var) = subquery.kind {
                            used.insert(var);
                        }
                    }
                    _ => {}
                },
            }
        }
        for var in produced {
            used.remove(&var);
        }
        used
    }

    /// Returns whether there is a subquery at or below this node.
    pub fn has_subquery(self) -> bool {
        self.descendants().any(|node| matches!(node, Self::Expr(Expr { kind: ExprKind::Subquery(_), .. })))
    }

    /// Returns the highest volatility at or below this node. Reading rows is stable. Locking or writing is volatile.
    pub fn volatility(self) -> Volatility {
        self.descendants().map(Self::own_volatility).fold(Volatility::Immutable, Ord::max)
    }

    /// Returns whether nothing at or below this node is volatile, or can be through the checks of a domain.
    pub fn is_free_of_effects(self) -> bool {
        self.descendants().all(|node| match node {
            Self::Expr(Expr { kind: ExprKind::Domain { domain, .. }, .. }) => domain.is_invariant,
            _ => node.own_volatility() < Volatility::Volatile,
        })
    }

    /// Returns the volatility of this node without those below it.
    pub fn own_volatility(self) -> Volatility {
        match self {
            Self::Plan(Plan::Modify(_) | Plan::Lock { .. }) => Volatility::Volatile,
            Self::Plan(Plan::Scan(scan)) if scan.lock.is_some() => Volatility::Volatile,
            Self::Plan(Plan::ProjectSet { calls, .. }) => {
                calls.iter().map(|(_, call)| call.function.volatility).fold(Volatility::Stable, Ord::max)
            }
            Self::Plan(_) => Volatility::Stable,
            Self::Expr(expr) => match &expr.kind {
                // `text || anynonarray` depends on the session only if the cast of its operand to text does.
                ExprKind::Call(call)
                    if call.function.name == "||" && !call.types.iter().any(|ty| is_stable_cast(*ty, Type::TEXT)) =>
                {
                    Volatility::Immutable
                }
                ExprKind::Call(call) => call.function.volatility,
                ExprKind::Quantified { op: QuantifiedOp::Call(function), .. } => function.volatility,
                ExprKind::Cast { input, .. } if is_stable_cast(input.ty, expr.ty) => Volatility::Stable,
                ExprKind::Parameter(_) => Volatility::Stable,
                _ => Volatility::Immutable,
            },
        }
    }
}

impl Expr {
    /// Reserves the memory for a clone, and returns one. Use this wherever the number of clones depends on the input.
    /// An optional rewrite may ignore the error, because the next check for cancellation reports it again.
    pub(crate) fn try_clone(&self, env: &Environment) -> Result<Self> {
        env.reserve_temporary(Node::Expr(self).copy_bytes()).map(|()| self.clone())
    }
}

impl Plan {
    /// Like [`Expr::try_clone`].
    pub(crate) fn try_clone(&self, env: &Environment) -> Result<Self> {
        env.reserve_temporary(Node::Plan(self).copy_bytes()).map(|()| self.clone())
    }
}

impl Subquery {
    /// Returns whether the subquery's rows depend on the enclosing query. The test of an `ANY` does not count, because
    /// it is applied to those rows afterwards.
    pub fn is_correlated(&self) -> bool {
        let selects_outer_column = match self.kind {
            SubqueryKind::Scalar(var) | SubqueryKind::Array(var) => !self.plan.output_vars().contains(&var),
            SubqueryKind::Exists | SubqueryKind::Any(_) => false,
        };
        selects_outer_column || !Node::Plan(&self.plan).free_vars().is_empty()
    }
}

impl Plan {
    /// Returns the variables of the rows that the plan yields.
    pub fn output_vars(&self) -> Vec<Var> {
        let mut vars = Vec::new();
        self.append_output_vars(&mut vars);
        vars
    }

    /// All nodes append to one list, because a copy at each level would be quadratic in the depth of the plan.
    fn append_output_vars(&self, vars: &mut Vec<Var>) {
        match self {
            Self::Join(join) if join.kind == JoinKind::Anti => join.left.append_output_vars(vars),
            Self::Aggregate { group_by: kept, .. } | Self::Gather { columns: kept, .. } => vars.extend_from_slice(kept),
            Self::SetOperation { .. } | Self::Recursive(_) => {}
            Self::With { input, .. }
            | Self::Filter { input, .. }
            | Self::Compute { input, .. }
            | Self::Sort { input, .. }
            | Self::Lock { input, .. } => input.append_output_vars(vars),
            _ => self.inputs().into_iter().for_each(|input| input.append_output_vars(vars)),
        }
        vars.extend(self.produced_vars());
    }

    /// Returns the variables that this node itself sets.
    pub fn produced_vars(&self) -> Vec<Var> {
        fn firsts<T>(pairs: &[(Var, T)]) -> Vec<Var> {
            pairs.iter().map(|(var, _)| *var).collect()
        }
        match self {
            Self::Values { vars, .. } | Self::SetOperation { vars, .. } | Self::CteScan { vars, .. } => vars.clone(),
            Self::Scan(scan) => scan.columns.iter().map(|(_, var)| *var).collect(),
            Self::VirtualScan { columns, .. } => columns.iter().map(|(_, var)| *var).collect(),
            Self::Compute { exprs, .. } => firsts(exprs),
            Self::ProjectSet { calls, ordinality, .. } => firsts(calls).into_iter().chain(*ordinality).collect(),
            Self::Aggregate { aggregates, .. } => firsts(aggregates),
            Self::Expand(expand) => firsts(&expand.keys).into_iter().chain([expand.number]).collect(),
            Self::Window(window) => firsts(&window.calls),
            Self::Recursive(union) => union.vars.clone(),
            Self::Modify(modify) => {
                let update = match &modify.action {
                    Action::Insert { on_conflict: Some(conflict), .. } => conflict.update.as_ref(),
                    _ => None,
                };
                modify.result.iter().chain(update.into_iter().flat_map(|update| &update.existing)).copied().collect()
            }
            Self::Filter { .. }
            | Self::Join(_)
            | Self::Distinct { .. }
            | Self::Sort { .. }
            | Self::Limit { .. }
            | Self::With { .. }
            | Self::Barrier { .. }
            | Self::Gather { .. }
            | Self::Lock { .. } => Vec::new(),
        }
    }

    /// Returns the variables that this node itself reads outside its expressions.
    pub fn used_vars(&self) -> Vec<Var> {
        match self {
            Self::Aggregate { group_by, aggregates, .. } => {
                let sorted = aggregates.iter().flat_map(|(_, aggregate)| &aggregate.order_by).map(|key| key.var);
                group_by.iter().copied().chain(sorted).collect()
            }
            Self::Expand(expand) => expand.shared.iter().copied().chain(expand.keys.iter().map(|key| key.1)).collect(),
            Self::Distinct { on: vars, .. } | Self::Limit { ties: vars, .. } => vars.clone(),
            Self::Window(window) => {
                window.partition_by.iter().copied().chain(window.order_by.iter().map(|key| key.var)).collect()
            }
            Self::Sort { keys, .. } => keys.iter().map(|key| key.var).collect(),
            Self::SetOperation { inputs, .. } => inputs.iter().flat_map(|input| &input.columns).copied().collect(),
            Self::With { ctes, .. } => ctes.iter().flat_map(|cte| &cte.body.columns).copied().collect(),
            Self::Recursive(union) => [&union.initial.columns[..], &union.step.columns].concat(),
            Self::Lock { targets, .. } => targets.iter().flat_map(|target| &target.key).copied().collect(),
            Self::Modify(modify) => match &modify.action {
                Action::Insert { new: vars, .. }
                | Action::Update { old: vars, .. }
                | Action::Delete { needed: vars, .. } => vars.clone(),
            },
            Self::Values { .. }
            | Self::Scan(_)
            | Self::VirtualScan { .. }
            | Self::Filter { .. }
            | Self::Compute { .. }
            | Self::ProjectSet { .. }
            | Self::Join(_)
            | Self::Barrier { .. }
            | Self::Gather { .. }
            | Self::CteScan { .. } => Vec::new(),
        }
    }
}
