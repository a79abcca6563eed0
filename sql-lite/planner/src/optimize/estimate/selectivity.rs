//! Estimates the share of rows that satisfy conditions.
//!
//! Conditions are assumed to be independent, with three exceptions: the bounds of one column form a range, equalities
//! on several columns of a table use the number of their combinations, and equalities that follow from others count
//! once.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{Args, Body};
use flotilla_sql_types::value::{Datum, Type, cast};

use super::Arguments;
use super::distribution::{Distribution, Limit, ONE_BOUND, Source};
use crate::optimize::rewrite::restriction;
use crate::optimize::{VarSet, as_var, is_invariant, mirrored, parts, without_noop_casts};
use crate::plan::{Call, Comparison, Expr, ExprKind, Node, QuantifiedOp, Var};

/// The share of the rows for a condition about which nothing is known.
const UNKNOWN: f64 = 0.5;
/// The share of the rows that match a pattern or contain a value, if there is no sample to try.
const MATCH: f64 = 0.05;
/// The assumed number of values in an array whose length is not known.
const ARRAY_LENGTH: f64 = 10.0;
/// The number of elements of a list, or of branches of an `OR`, from which the share of all is extrapolated.
const SAMPLE_MAX: usize = 64;
/// The number of common values of each side that a join compares.
const JOIN_COMMON_MAX: usize = 10;
/// Maximum length of a `LIKE` pattern that is tried on the values of the statistics, in bytes.
const PATTERN_BYTES_MAX: usize = 128;

/// What is known about the values of a variable.
#[derive(Clone)]
pub(super) enum Column {
    /// A column of a table. `scan` is the same for all columns that one scan reads.
    Stored {
        source: Source,
        position: usize,
        scan: Var,
    },
    Computed {
        distinct: f64,
    },
}

pub(super) type Columns = BTreeMap<Var, Column>;

pub(super) struct Selectivity<'a> {
    pub(super) columns: &'a Columns,
    pub(super) arguments: Arguments<'a>,
    pub(super) env: &'a Environment,
}

impl Selectivity<'_> {
    pub(super) fn distribution(&self, var: Var) -> Distribution<'_> {
        match self.columns.get(&var) {
            Some(Column::Stored { source, position, .. }) => source.column(*position),
            Some(Column::Computed { distinct }) => Distribution::with_distinct(*distinct),
            None => Distribution::unknown(),
        }
    }

    /// Returns a variable that stands for all columns of the same scan as `var`.
    fn scan_of(&self, var: Var) -> Var {
        if let Some(Column::Stored { scan, .. }) = self.columns.get(&var) { *scan } else { var }
    }

    fn by_scan(&self, vars: impl IntoIterator<Item = Var>) -> impl Iterator<Item = Vec<Var>> {
        let mut groups: BTreeMap<Var, Vec<Var>> = BTreeMap::new();
        for var in vars {
            groups.entry(self.scan_of(var)).or_default().push(var);
        }
        groups.into_values()
    }

    /// Returns the number of combinations of `vars`, which belong to one scan, and whether they are a unique key.
    fn combinations(&self, vars: &[Var]) -> (f64, bool) {
        let position = |var: &Var| match self.columns.get(var)? {
            Column::Stored { position, .. } => Some(*position),
            Column::Computed { .. } => None,
        };
        match self.columns.get(&vars[0]) {
            Some(Column::Stored { source, .. }) => {
                let mut positions: Vec<usize> = vars.iter().filter_map(position).collect();
                positions.sort_unstable();
                positions.dedup();
                (source.distinct(&positions), source.is_unique(&positions))
            }
            _ => (self.distribution(vars[0]).distinct, false),
        }
    }

    /// Estimates the number of distinct combinations of `vars` in `rows` rows.
    pub(super) fn groups(&self, vars: impl IntoIterator<Item = Var>, rows: f64) -> f64 {
        self.by_scan(vars).map(|vars| self.combinations(&vars).0).product::<f64>().min(rows)
    }

    /// Returns the share of the rows that satisfy all `conditions`. The variables `fixed` have one value in all rows.
    pub(super) fn all(&self, conditions: &[&Expr], fixed: &VarSet) -> f64 {
        let (mut share, mut equalities, mut pairs) = (1.0, BTreeMap::new(), Vec::new());
        let mut ranges: BTreeMap<Var, [Option<Limit>; 2]> = BTreeMap::new();
        for condition in conditions.iter().copied().flat_map(parts) {
            match self.comparison(condition) {
                Some((var, _, Comparison::Equal, other)) => match as_var(other) {
                    Some(other) => pairs.push((var, other)),
                    None => {
                        let values = self.distribution(var);
                        equalities.entry(var).or_insert_with(|| values.equal(self.value_in(&values, other).as_ref()));
                    }
                },
                Some((var, _, Comparison::NotEqual, other)) => {
                    let values = self.distribution(var);
                    share *= (values.not_null() - values.equal(self.value_in(&values, other).as_ref())).max(0.0);
                }
                Some((var, is_exact, op, other)) => {
                    let value = self.value_in(&self.distribution(var), other);
                    let limit = Limit { value, is_included: op.holds(Ordering::Equal) || !is_exact };
                    let is_upper = op.holds(Ordering::Less);
                    let known = &mut ranges.entry(var).or_default()[usize::from(is_upper)];
                    if known.as_ref().is_none_or(|known| is_tighter(&limit, known, is_upper)) {
                        *known = Some(limit);
                    }
                }
                None => share *= self.one(condition),
            }
        }
        for (var, [lower, upper]) in &ranges {
            share *= self.distribution(*var).range(lower.as_ref(), upper.as_ref());
        }
        for vars in self.by_scan(equalities.keys().copied()) {
            let (combinations, is_unique) = self.combinations(&vars);
            let shares: Vec<_> = vars.iter().map(|var| (equalities[var], self.distribution(*var).distinct)).collect();
            share *= if is_unique { 1.0 / combinations } else { correlated(&shares, combinations) };
        }
        let is_fixed = |var: &Var| fixed.contains(var) || equalities.contains_key(var);
        pairs.retain(|(left, right)| !is_fixed(left) || !is_fixed(right));
        (share * self.join(pairs)).clamp(0.0, 1.0)
    }

    /// Returns `var`, `op` and `other` if `condition` means `var op other`. The flag is false if `var` is converted to
    /// a type with more values first.
    fn comparison<'e>(&self, condition: &'e Expr) -> Option<(Var, bool, Comparison, &'e Expr)> {
        let ExprKind::Compare { op, left, right } = &condition.kind else { return None };
        let orders = [(&**left, *op, &**right), (&**right, mirrored(*op), &**left)];
        let matches = orders.into_iter().filter_map(|(operand, op, other)| {
            compared_var(operand).map(|var| (var, as_var(operand).is_some(), op, other))
        });
        matches.min_by_key(|(var, ..)| !matches!(self.columns.get(var), Some(Column::Stored { .. })))
    }

    /// Returns the value of `expr` in the type of `values`, if it is known and there are statistics to look it up in.
    pub(super) fn value_in(&self, values: &Distribution<'_>, expr: &Expr) -> Option<Datum> {
        let ty = values.statistics?.ty;
        self.converted(self.arguments.value(expr, self.env)?, expr.ty, ty)
    }

    fn converted(&self, value: Datum, from: Type, to: Type) -> Option<Datum> {
        if is_widening(to, from) { cast(value, from, to.without_modifier(), true, self.env).ok() } else { Some(value) }
    }

    /// Returns the share of the pairs of rows in which the two variables of each pair are equal.
    fn join(&self, pairs: Vec<(Var, Var)>) -> f64 {
        let mut groups: BTreeMap<(Var, Var), Vec<(Var, Var)>> = BTreeMap::new();
        for (a, b) in pairs {
            let (a, b) = if self.scan_of(a) <= self.scan_of(b) { (a, b) } else { (b, a) };
            groups.entry((self.scan_of(a), self.scan_of(b))).or_default().push((a, b));
        }
        let mut groups: Vec<_> = groups.into_values().collect();
        groups.sort_by_key(|pairs| Reverse(pairs.len()));
        let (mut share, mut counted) = (1.0, VarSet::new());
        for mut pairs in groups {
            // After `a = c`, the condition `b = c` mostly follows from an earlier join on `a = b`.
            pairs.retain(|(a, b)| !counted.contains(a) && !counted.contains(b));
            let (left, right): (Vec<Var>, Vec<Var>) = pairs.iter().copied().unzip();
            share *= match pairs[..] {
                [] => 1.0,
                [(a, b)] => self.join_on_one(a, b),
                // A key of several columns is usually referenced as a whole.
                _ => match (self.combinations(&left), self.combinations(&right)) {
                    ((count, true), (_, false)) | ((_, false), (count, true)) => 1.0 / count,
                    ((left, _), (right, _)) => 1.0 / left.max(right),
                },
            };
            counted.extend(left.into_iter().chain(right));
        }
        share
    }

    fn join_on_one(&self, a: Var, b: Var) -> f64 {
        let (left, right) = (self.distribution(a), self.distribution(b));
        let distinct = match (self.columns.contains_key(&a), self.columns.contains_key(&b)) {
            (true, false) => left.distinct,
            (false, true) => right.distinct,
            _ => left.distinct.max(right.distinct),
        };
        let mut common = 0.0;
        if let (Some(left), Some(right)) = (left.statistics, right.statistics) {
            for (value, share) in left.common.iter().take(JOIN_COMMON_MAX) {
                let other = right.common.iter().take(JOIN_COMMON_MAX).find(|(other, _)| other == value);
                common += other.map_or(0.0, |(_, other)| share * other);
            }
        }
        (left.not_null() * right.not_null() / distinct).max(common)
    }

    /// Returns the share for a condition that is neither a conjunction nor a comparison of a variable.
    fn one(&self, condition: &Expr) -> f64 {
        let of = |condition: &Expr| self.all(&[condition], &VarSet::new());
        let values = |operand: &Expr| as_var(operand).map_or(Distribution::unknown(), |var| self.distribution(var));
        match &condition.kind {
            // It keeps all rows or none.
            _ if is_invariant(condition) => 1.0,
            ExprKind::Compare { op: Comparison::Equal, .. } => Distribution::unknown().equal(None),
            ExprKind::Compare { op: Comparison::NotEqual, .. } => 1.0 - Distribution::unknown().equal(None),
            ExprKind::Compare { .. } => ONE_BOUND,
            ExprKind::Var(_) => values(condition).equal(Some(&Datum::Bool(true))),
            ExprKind::IsNull(operand) => values(operand).null_fraction(),
            ExprKind::IsDistinct { left, right } if left.ty == Type::BOOL && as_var(left).is_none() => {
                if matches!(right.kind, ExprKind::Constant(Datum::Bool(false))) { of(left) } else { 1.0 - of(left) }
            }
            ExprKind::IsDistinct { left, right } => {
                let values = values(left);
                1.0 - values.equal(self.value_in(&values, right).as_ref())
            }
            ExprKind::Not(operand) => 1.0 - of(operand),
            ExprKind::Or(branches) => self.any(condition, branches),
            ExprKind::Let { body, .. } | ExprKind::Decorrelated { value: body, .. } => of(body),
            ExprKind::Quantified { op: QuantifiedOp::Compare(op), all, left, array } => {
                let values = compared_var(left).map_or(Distribution::unknown(), |var| self.distribution(var));
                match (op, all) {
                    (Comparison::Equal, false) => self.list(&values, array).1,
                    (Comparison::NotEqual, true) => (values.not_null() - self.list(&values, array).1).max(0.0),
                    _ => UNKNOWN,
                }
            }
            ExprKind::Call(call) => match call.function.name {
                "~~" | "~~*" => self.like(call).unwrap_or(MATCH),
                "!~~" | "!~~*" => self.like(call).unwrap_or(1.0 - MATCH),
                "~" | "~*" | "^@" | "starts_with" | "@>" | "<@" | "&&" | "?" => MATCH,
                "<<" | "<<=" | ">>" | ">>=" => MATCH,
                _ => UNKNOWN,
            },
            _ => UNKNOWN,
        }
    }

    /// Returns the share for `condition`, which is the `OR` of `branches`.
    fn any(&self, condition: &Expr, branches: &[Expr]) -> f64 {
        let share = self.union(branches);
        if branches.len() > SAMPLE_MAX {
            return share;
        }
        let scans: Vec<Vec<Var>> = self.by_scan(Node::Expr(condition).free_vars()).collect();
        if scans.len() < 2 {
            return share;
        }
        // The join planner has already applied the part of the condition that concerns each table.
        let applied = |vars: Vec<Var>| match restriction(condition, &vars.into_iter().collect())?.kind {
            ExprKind::Or(branches) => Some(self.union(&branches)),
            _ => None,
        };
        (share / scans.into_iter().filter_map(applied).product::<f64>().max(f64::MIN_POSITIVE)).min(1.0)
    }

    fn union(&self, branches: &[Expr]) -> f64 {
        let sample = branches.iter().step_by(branches.len().div_ceil(SAMPLE_MAX).max(1));
        let scale = branches.len() as f64 / sample.len().max(1) as f64;
        // A branch such as `$1 IS NULL` makes the others optional.
        let possible = sample.filter(|branch| self.arguments.value(branch, self.env).is_none_or(|it| it.is_true()));
        let missed: f64 = possible.map(|branch| 1.0 - self.all(&[branch], &VarSet::new())).product();
        1.0 - missed.powf(scale)
    }

    /// Returns the number of elements of `array`, and the share of `values` that equal one of them.
    pub(super) fn list(&self, values: &Distribution<'_>, array: &Expr) -> (f64, f64) {
        let known = values.statistics.and_then(|it| Some((it.ty, self.arguments.value(array, self.env)?)));
        let (count, share) = match (known, array.ty.element()) {
            (Some((ty, Datum::Array(list))), Some(element_type)) => {
                let (count, elements) = (list.elements.len() as f64, &list.elements);
                let sample = elements.iter().step_by(elements.len().div_ceil(SAMPLE_MAX).max(1));
                let scale = count / sample.len().max(1) as f64;
                let share = |element: &Datum| values.equal(self.converted(element.clone(), element_type, ty).as_ref());
                (count, sample.map(share).sum::<f64>() * scale)
            }
            _ => {
                let count = array_length(array).unwrap_or(ARRAY_LENGTH);
                (count, count * values.equal(None))
            }
        };
        (count, share.min(values.not_null()))
    }

    /// Tries a `LIKE` on the common values and on the bounds of the histogram, which are a sample of the others.
    fn like(&self, call: &Call) -> Option<f64> {
        let (Body::Scalar(body), [operand, pattern]) = (call.function.body, &call.args[..]) else { return None };
        let values = self.distribution(as_var(operand)?);
        let statistics = values.statistics?;
        let pattern = self.arguments.value(pattern, self.env)?;
        pattern.as_str().ok().filter(|pattern| pattern.len() <= PATTERN_BYTES_MAX)?;
        // An error is ignored, so it reveals no value of the statistics.
        let matches = |value: &Datum| {
            let args = [value.clone(), pattern.clone()];
            body(Args { values: &args, types: &call.types, env: self.env }).is_ok_and(|result| result.is_true())
        };
        let common: f64 = statistics.common.iter().filter(|(value, _)| matches(value)).map(|(_, share)| share).sum();
        let sample = &statistics.histogram;
        let hits = sample.iter().filter(|value| matches(value)).count();
        // Adding a part of a match keeps a pattern that no bound matches from being estimated at no rows.
        let part = if call.function.name.starts_with('!') { 1.0 - MATCH } else { MATCH };
        Some(common + values.uncommon(statistics) * (hits as f64 + 4.0 * part) / (sample.len() as f64 + 4.0))
    }
}

/// Combines equalities on columns that have `combinations` distinct combinations. Each has its share of the rows, and
/// the number of distinct values of its column. The fewer combinations occur, the more rows each of them has.
pub(super) fn correlated(shares: &[(f64, f64)], combinations: f64) -> f64 {
    let relative: f64 = shares.iter().map(|(share, distinct)| share * distinct).product();
    shares.iter().map(|(share, _)| *share).fold(relative / combinations, f64::min)
}

fn array_length(array: &Expr) -> Option<f64> {
    match &array.kind {
        ExprKind::Array(elements) => Some(elements.len() as f64),
        ExprKind::Constant(Datum::Array(list)) => Some(list.elements.len() as f64),
        ExprKind::Cast { input, .. } | ExprKind::Folded { value: input, .. } => array_length(input),
        _ => None,
    }
}

/// Returns whether the cast keeps the order of the values, and changes their `Datum` variant.
fn is_widening(from: Type, to: Type) -> bool {
    let (from, to) = (from.without_modifier(), to.without_modifier());
    (from.is_integer() && to == Type::NUMERIC)
        || ((from.is_integer() || from == Type::NUMERIC) && to == Type::FLOAT8)
        || (from == Type::DATE && (to == Type::TIMESTAMP || to == Type::TIMESTAMPTZ))
}

/// Returns the variable that `operand` is, apart from a cast that keeps its order.
fn compared_var(operand: &Expr) -> Option<Var> {
    let operand = without_noop_casts(operand);
    match &operand.kind {
        ExprKind::Cast { input, .. } if is_widening(input.ty, operand.ty) => as_var(input),
        _ => as_var(operand),
    }
}

fn is_tighter(limit: &Limit, other: &Limit, is_upper: bool) -> bool {
    match (&limit.value, &other.value) {
        (Some(value), Some(other)) => (value < other) == is_upper,
        (value, _) => value.is_some(),
    }
}
