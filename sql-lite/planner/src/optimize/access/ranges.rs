//! Derives the key ranges of an index from conditions.
//!
//! The ranges contain every row that satisfies the conditions, and possibly others, so the caller must still apply the
//! conditions as a filter. A *key* of an index is one of its key columns or expressions.

use std::cmp::Ordering;
use std::ops::Bound;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{CallKind, resolve};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Index, IndexState, KeyPart};
use flotilla_sql_types::value::{Datum, DefaultFormat, Type};

use super::implication::implies;
use crate::bind::bind_readable_index;
use crate::optimize::estimate::Estimator;
use crate::optimize::{
    VarSet, as_var, has_subquery, is_invariant, is_volatile, mirrored, parts, uses_any, without_noop_casts,
};
use crate::plan::{
    Call, Comparison, Expr, ExprKind, KeyRange, KeyValues, Node, QuantifiedOp, Regions, Scan, Var, conjuncts,
};

/// Matches conditions with the keys of one index.
pub(super) struct Matcher<'a> {
    pub(super) index: &'a Index,
    /// The position in `Table::indexes`.
    pub(super) position: usize,
    /// The expression of each key, or `None` if it needs a column that the scan does not read.
    keys: Vec<Option<Expr>>,
    /// The conjuncts of the predicate of a partial index, in the same form.
    predicate: Vec<Option<Expr>>,
    /// The variables that the scan produces. A key range is computed before the scan starts, so it cannot use them.
    own: &'a VarSet,
    estimator: &'a Estimator<'a>,
    env: &'a Environment,
}

impl<'a> Matcher<'a> {
    /// Returns a matcher for each index that `scan` may read. The first is that of the primary index.
    pub(super) fn all(
        scan: &'a Scan,
        own: &'a VarSet,
        estimator: &'a Estimator<'a>,
        env: &'a Environment,
    ) -> Result<Vec<Self>> {
        let (mut matchers, mut memory) = (Vec::new(), env.memory.reserve());
        for (position, index) in scan.table.indexes.iter().enumerate() {
            env.check_canceled()?;
            if index.state == IndexState::Public
                && (position == 0 || !env.awaits_repair)
                && let Some(bound) = bind_readable_index(index, &scan.table, env, &mut memory)?
            {
                let keys = bound.keys.into_iter().map(|key| in_scan(key, scan)).collect();
                let predicate = conjuncts(bound.predicate).into_iter().map(|part| in_scan(part, scan)).collect();
                matchers.push(Self { index, position, keys, predicate, own, estimator, env });
            }
        }
        Ok(matchers)
    }

    /// Returns whether the index has all rows that satisfy `conditions`. For a partial index, each conjunct of its
    /// predicate must follow from one of them.
    pub(super) fn has_rows_of(&self, conditions: &[&Expr]) -> bool {
        let is_implied = |part: &Expr| conditions.iter().any(|given| implies(given, part, self.estimator));
        self.predicate.iter().all(|part| part.as_ref().is_some_and(is_implied))
    }

    /// Returns the key of the index that `expr` computes.
    pub(super) fn part_of(&self, expr: &Expr) -> Option<&'a KeyPart> {
        let position = self.keys.iter().position(|key| key.as_ref().is_some_and(|key| is_key(key, expr)))?;
        Some(&self.index.keys[position].part)
    }

    /// Returns the range for a branch of an `OR`, together with the conditions `shared`. Returns `None` if the branch
    /// does not narrow the index.
    pub(super) fn branch_range(&self, branch: &Expr, shared: &[&Expr]) -> Option<KeyRange> {
        let mut conditions = parts(branch);
        let narrows = |key: &Expr, condition: &Expr| {
            self.values(key, condition).is_some()
                || self.limit(key, condition).is_some()
                || self.text_prefix(key, condition).is_some()
                || self.subnet(key, condition).is_some()
        };
        if !self.keys.iter().map_while(Option::as_ref).any(|key| conditions.iter().any(|it| narrows(key, it))) {
            return None;
        }
        conditions.extend(shared);
        Some(self.range(&conditions)).filter(|range| !range.is_full())
    }

    /// Returns the range for a conjunction: equalities on the leading keys, then bounds on the next key.
    pub(super) fn range(&self, conditions: &[&Expr]) -> KeyRange {
        let mut range = KeyRange { prefix: Vec::new(), lower: Bound::Unbounded, upper: Bound::Unbounded };
        for key in self.keys.iter().map_while(Option::as_ref) {
            let values = conditions.iter().filter_map(|condition| self.values(key, condition));
            if let Some(values) = values.min_by_key(|values| matches!(values, KeyValues::AnyOf(_))) {
                range.prefix.push(values);
                continue;
            }
            let (mut lower, mut upper) = (Vec::new(), Vec::new());
            for (op, value) in conditions.iter().filter_map(|condition| self.limit(key, condition)) {
                match op {
                    Comparison::Greater | Comparison::GreaterOrEqual => lower.push((op, value)),
                    Comparison::Less | Comparison::LessOrEqual => upper.push((op, value)),
                    Comparison::Equal | Comparison::NotEqual => {}
                }
            }
            if let Some(prefix) = conditions.iter().find_map(|condition| self.text_prefix(key, condition)) {
                upper.extend(successor(&prefix).map(|end| (Comparison::Less, Expr::constant(end, Type::TEXT))));
                lower.push((Comparison::GreaterOrEqual, Expr::constant(prefix, Type::TEXT)));
            }
            for [first, last] in conditions.iter().filter_map(|condition| self.subnet(key, condition)) {
                lower.push((Comparison::GreaterOrEqual, first));
                upper.push((Comparison::LessOrEqual, last));
            }
            (range.lower, range.upper) = (tightest(lower), tightest(upper));
            break;
        }
        range
    }

    /// Narrows `range`, which is that of `conditions`, by a comparison of rows. For `(a, b) > (x, y)`, the range starts
    /// at `a = x`, and each page of a keyset pagination would read all earlier rows with that value. The result is then
    /// `a = x AND b > y` and `a > x`. It keeps the single values of the leading keys, and so the order of the scan.
    pub(super) fn split_at_row(&self, range: KeyRange, conditions: &[&Expr]) -> Vec<KeyRange> {
        let rows = conditions.windows(2).enumerate();
        let mut rows = rows.filter_map(|(position, pair)| Some((position, RowComparison::new(pair[0], pair[1])?)));
        let Some((position, row)) = rows.next().filter(|_| range.has_bounds()) else { return vec![range] };
        let mut untied = [&conditions[..position], &conditions[position + 2..]].concat();
        let mut tied = untied.clone();
        untied.push(row.strict);
        tied.push(&row.equality);
        tied.extend(parts(row.rest));
        let tied_range = self.range(&tied);
        if depth(&tied_range) <= depth(&range) {
            return vec![range];
        }
        let mut ranges = self.split_at_row(tied_range, &tied);
        ranges.push(self.range(&untied));
        ranges
    }

    /// Returns the regions to which `conditions` restrict `scan`, if its table is homed by row.
    pub(super) fn regions(&self, scan: &Scan, conditions: &[&Expr]) -> Option<Regions> {
        let position = scan.table.region_position()?;
        let column = in_scan(Expr::var(Var(position), scan.table.columns[position].ty), scan)?;
        let mut comparisons = conditions.iter().filter_map(|condition| self.comparison(&column, condition));
        if let Some((_, value)) = comparisons.find(|(op, value)| *op == Comparison::Equal && !has_subquery(value)) {
            return value.try_clone(self.env).ok().map(Regions::One);
        }
        // A table has few regions, so trying each works for any form of the conditions.
        let var = as_var(&column)?;
        let implied = conditions.iter().filter_map(|condition| self.implied_for(var, condition, true));
        let condition = Expr::and(implied.filter(|it| uses_any(it, self.own)).collect())?;
        let in_region = |region: &String| {
            let mut copy = condition.try_clone(self.env).ok()?;
            replace_var(&mut copy, var, region);
            Some(copy)
        };
        let conditions: Vec<_> = scan.table.homing.as_ref()?.regions.iter().map(in_region).collect::<Option<_>>()?;
        Some(Regions::Matching { is_invariant: conditions.iter().all(is_invariant), conditions })
    }

    /// Returns a condition that is true whenever `condition` has the value `truth`, and that uses none of the scan's
    /// variables except `var`. `None` stands for the constant true.
    fn implied_for(&self, var: Var, condition: &Expr, truth: bool) -> Option<Expr> {
        let is_usable = |expr: &Expr| {
            let uses_others = Node::Expr(expr).free_vars().iter().any(|it| *it != var && self.own.contains(it));
            !uses_others && expr.is_immediate() && !is_volatile(expr)
        };
        let any = |args: &[Expr]| {
            let implied = args.iter().map(|arg| self.implied_for(var, arg, truth));
            Some(Expr::new(ExprKind::Or(implied.collect::<Option<_>>()?), Type::BOOL))
        };
        match &condition.kind {
            ExprKind::Not(operand) => self.implied_for(var, operand, !truth),
            ExprKind::And(args) | ExprKind::Or(args) if matches!(condition.kind, ExprKind::And(_)) == truth => {
                Expr::and(args.iter().filter_map(|arg| self.implied_for(var, arg, truth)).collect())
            }
            ExprKind::And(args) | ExprKind::Or(args) => any(args),
            _ if is_usable(condition) => {
                let copy = condition.try_clone(self.env).ok()?;
                Some(if truth { copy } else { copy.negate() })
            }
            ExprKind::Coalesce(args) => any(args),
            // `IS TRUE` and `IS FALSE`.
            ExprKind::IsDistinct { left, right } if !truth => match right.kind {
                ExprKind::Constant(Datum::Bool(value)) => self.implied_for(var, left, value),
                _ => None,
            },
            ExprKind::Case { branches, otherwise } if branches.iter().all(|(test, _)| is_usable(test)) => {
                let result = |it| self.implied_for(var, it, truth).unwrap_or_else(|| Expr::constant(true, Type::BOOL));
                let branches = branches.iter().map(|(test, then)| Some((test.try_clone(self.env).ok()?, result(then))));
                let (branches, otherwise) = (branches.collect::<Option<_>>()?, Box::new(result(otherwise)));
                Some(Expr::new(ExprKind::Case { branches, otherwise }, Type::BOOL))
            }
            _ => None,
        }
    }

    /// Returns the values to which `condition` restricts `key`.
    fn values(&self, key: &Expr, condition: &Expr) -> Option<KeyValues> {
        match &condition.kind {
            ExprKind::IsNull(operand) if is_key(key, operand) => Some(KeyValues::Null),
            ExprKind::Quantified { op: QuantifiedOp::Compare(Comparison::Equal), all: false, left, array }
                if is_key(key, left) && self.is_known_before_scan(array) =>
            {
                Some(KeyValues::AnyOf(array.try_clone(self.env).ok()?))
            }
            ExprKind::Not(operand) if is_key(key, operand) => Some(KeyValues::Equal(Expr::constant(false, Type::BOOL))),
            _ if key.ty == Type::BOOL && is_key(key, condition) => {
                Some(KeyValues::Equal(Expr::constant(true, Type::BOOL)))
            }
            _ => match self.comparison(key, condition)? {
                (Comparison::Equal, value) => Some(KeyValues::Equal(value.try_clone(self.env).ok()?)),
                _ => None,
            },
        }
    }

    /// Returns `op` and `value` if `condition` means `key op value`.
    fn comparison<'e>(&self, key: &Expr, condition: &'e Expr) -> Option<(Comparison, &'e Expr)> {
        if let ExprKind::Not(test) = &condition.kind {
            return self.comparison(key, test).map(|(op, value)| (negated(op), value));
        }
        let ExprKind::Compare { op, left, right } = &condition.kind else { return None };
        if is_key(key, left) && self.is_known_before_scan(right) {
            return Some((*op, right));
        }
        (is_key(key, right) && self.is_known_before_scan(left)).then_some((mirrored(*op), left))
    }

    /// Returns `op` and `value` if `condition` implies `key op value`.
    fn limit(&self, key: &Expr, condition: &Expr) -> Option<(Comparison, Expr)> {
        if let Some((op, value)) = self.comparison(key, condition) {
            return Some((op, value.try_clone(self.env).ok()?));
        }
        // A date is compared with a timestamp as its midnight. The range then includes the day of that timestamp.
        let ExprKind::Compare { left, right, .. } = &condition.kind else { return None };
        let is_midnight = |operand: &&Expr| {
            matches!(&operand.kind, ExprKind::Cast { input, .. } if key.ty == Type::DATE && is_key(key, input))
                && [Type::TIMESTAMP, Type::TIMESTAMPTZ].contains(&operand.ty)
        };
        let (op, value) = self.comparison([&**left, &**right].into_iter().find(is_midnight)?, condition)?;
        let op = match op {
            Comparison::Less | Comparison::LessOrEqual => Comparison::LessOrEqual,
            Comparison::Greater | Comparison::GreaterOrEqual => Comparison::GreaterOrEqual,
            Comparison::Equal | Comparison::NotEqual => return None,
        };
        let day =
            Expr::new(ExprKind::Cast { input: Box::new(value.try_clone(self.env).ok()?), explicit: true }, Type::DATE);
        (!has_subquery(value)).then_some((op, day))
    }

    /// Returns the text with which `key` must start, if `condition` is `key LIKE 'text%'` or `starts_with`. For
    /// `ILIKE`, the text ends before the first character that may have a case.
    fn text_prefix(&self, key: &Expr, condition: &Expr) -> Option<String> {
        let ExprKind::Call(call) = &condition.kind else { return None };
        let [operand, pattern] = &call.args[..] else { return None };
        let special: &[char] = match call.function.name {
            "~~" | "~~*" => &['%', '_', '\\'],
            "^@" | "starts_with" => &[],
            _ => return None,
        };
        if operand.ty.without_modifier() != Type::TEXT || !is_key(key, operand) {
            return None;
        }
        // All parameters that start with `%` share a plan, instead of getting one each.
        let compare = |op, text: &str| Expr::compare(op, pattern.clone(), Expr::constant(text, Type::TEXT));
        let mut open = Expr::and(vec![compare(Comparison::GreaterOrEqual, "%"), compare(Comparison::Less, "&")])?;
        let ignores_case = call.function.name == "~~*";
        if ignores_case {
            open = Expr::new(ExprKind::Or(vec![open, compare(Comparison::GreaterOrEqual, "A")]), Type::BOOL);
        }
        if !pattern.is_constant() && self.estimator.fixed_truth(&open) != Some(false) {
            return None;
        }
        let Datum::Text(pattern) = self.estimator.fixed_value(pattern)? else { return None };
        let may_have_case = |c: char| ignores_case && (c.is_ascii_alphabetic() || !c.is_ascii());
        let prefix = pattern.split(|c| special.contains(&c) || may_have_case(c)).next()?;
        (!prefix.is_empty()).then(|| prefix.to_owned())
    }

    /// Returns the first and the last value of a network, if `condition` says that it contains the address `key`.
    fn subnet(&self, key: &Expr, condition: &Expr) -> Option<[Expr; 2]> {
        let ExprKind::Call(call) = &condition.kind else { return None };
        let (("<<" | "<<=", [address, network]) | (">>" | ">>=", [network, address])) =
            (call.function.name, &call.args[..])
        else {
            return None;
        };
        if network.ty != Type::INET
            || !is_key(key, address)
            || !self.is_known_before_scan(network)
            || has_subquery(network)
        {
            return None;
        }
        let call = |name: &str, args: Vec<Expr>| {
            let types: Vec<_> = args.iter().map(|arg| arg.ty).collect();
            let function = resolve(name, &types, CallKind::Function, &DefaultFormat).ok()?.function;
            Some(Expr::new(ExprKind::Call(Call::new(function, args)), Type::INET))
        };
        let broadcast = call("broadcast", vec![network.try_clone(self.env).ok()?])?;
        let last = call("set_masklen", vec![broadcast, Expr::constant(-1, Type::INT4)])?;
        Some([call("network", vec![network.try_clone(self.env).ok()?])?, last])
    }

    /// Returns whether `expr` can be used in a key range, which is evaluated before the scan starts.
    fn is_known_before_scan(&self, expr: &Expr) -> bool {
        !uses_any(expr, self.own) && !is_volatile(expr)
    }
}

/// The binder's form of a comparison of rows: `a >= x AND (a > x OR rest)`, or the same with `<`.
struct RowComparison<'e> {
    /// `a > x`.
    strict: &'e Expr,
    /// `a = x`, which holds together with `rest` unless `strict` does.
    equality: Expr,
    rest: &'e Expr,
}

impl<'e> RowComparison<'e> {
    fn new(bound: &'e Expr, test: &'e Expr) -> Option<Self> {
        let ExprKind::Compare { op, left, right } = &bound.kind else { return None };
        let ExprKind::Or(branches) = &test.kind else { return None };
        let [strict, rest] = &branches[..] else { return None };
        let ExprKind::Compare { op: strict_op, left: strict_left, right: strict_right } = &strict.kind else {
            return None;
        };
        let ops = (*op, *strict_op);
        let is_match = (ops == (Comparison::GreaterOrEqual, Comparison::Greater)
            || ops == (Comparison::LessOrEqual, Comparison::Less))
            && left == strict_left
            && right == strict_right
            && !has_subquery(test);
        let equality = || Expr::compare(Comparison::Equal, Expr::clone(left), Expr::clone(right));
        is_match.then(|| Self { strict, equality: equality(), rest })
    }
}

/// Returns the number of keys that `range` restricts.
pub(super) fn depth(range: &KeyRange) -> usize {
    range.prefix.len() + usize::from(range.has_bounds())
}

/// Estimates the memory of a range, in bytes.
pub(super) fn range_bytes(range: &KeyRange) -> usize {
    range.exprs().map(|expr| Node::Expr(expr).size_bytes()).sum()
}

/// Rewrites an expression on a table's columns to use the variables of `scan`. Returns `None` if it needs a column that
/// the scan does not read.
fn in_scan(mut expr: Expr, scan: &Scan) -> Option<Expr> {
    fn rewrite(expr: &mut Expr, scan: &Scan) -> Option<()> {
        if let ExprKind::Var(var) = &mut expr.kind {
            *var = scan.columns.iter().find(|(position, _)| *position == var.0)?.1;
        }
        expr.operands_mut().into_iter().try_for_each(|operand| rewrite(operand, scan))
    }
    rewrite(&mut expr, scan).map(|()| expr)
}

/// Replaces each use of `var`, which has a string type, by `text`.
fn replace_var(expr: &mut Expr, var: Var, text: &str) {
    if matches!(expr.kind, ExprKind::Var(used) if used == var) {
        expr.kind = ExprKind::Constant(text.into());
    }
    expr.operands_mut().into_iter().for_each(|operand| replace_var(operand, var, text));
}

/// Combines comparisons that limit a key from the same side. Their values may be parameters, so the tightest one is
/// chosen when the scan starts.
fn tightest(mut limits: Vec<(Comparison, Expr)>) -> Bound<Expr> {
    // A limit with a subquery is used alone, because `Planner::extract_subqueries` looks for the unchanged expression.
    if let Some(position) = limits.iter().position(|(_, value)| has_subquery(value)) {
        limits = vec![limits.swap_remove(position)];
    }
    let Some((op, first)) = limits.first() else { return Bound::Unbounded };
    let (greatest, ty) = (op.holds(Ordering::Greater), first.ty);
    let is_included = limits.iter().any(|(op, _)| op.holds(Ordering::Equal));
    let mut args: Vec<_> = limits.into_iter().map(|(_, value)| value).collect();
    let value = if args.len() == 1 { args.remove(0) } else { Expr::new(ExprKind::Extreme { greatest, args }, ty) };
    if is_included { Bound::Included(value) } else { Bound::Excluded(value) }
}

/// Returns the operator that holds for two values if `op` does not.
const fn negated(op: Comparison) -> Comparison {
    match op {
        Comparison::Equal => Comparison::NotEqual,
        Comparison::NotEqual => Comparison::Equal,
        Comparison::Less => Comparison::GreaterOrEqual,
        Comparison::LessOrEqual => Comparison::Greater,
        Comparison::Greater => Comparison::LessOrEqual,
        Comparison::GreaterOrEqual => Comparison::Less,
    }
}

pub(super) fn is_key(key: &Expr, operand: &Expr) -> bool {
    without_noop_casts(key).matches(without_noop_casts(operand))
}

/// Returns an exclusive upper bound for the strings that start with `prefix`, by incrementing its last character, or
/// `None` if that gives no valid character. This works because UTF-8 byte order equals code point order.
fn successor(prefix: &str) -> Option<String> {
    let mut characters = prefix.chars();
    let next = char::from_u32(u32::from(characters.next_back()?) + 1)?;
    Some(format!("{}{next}", characters.as_str()))
}
