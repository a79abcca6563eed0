//! Chooses the index through which a table is read, and derives key ranges from conditions.
//!
//! The key ranges contain every row that satisfies the conditions, and possibly others, so the caller must still apply
//! the conditions as a filter. Costs come from the constants below, not from table statistics.
//!
//! A *key* of an index is one of its key columns or expressions.

use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

use super::{VarSet, has_subquery, is_volatile, uses_any};
use crate::bind::bind_table;
use crate::context::Environment;
use crate::error::Result;
use crate::plan::{
    BoundIndex, Comparison, Expr, ExprKind, KeyRange, KeyValues, Node, QuantifiedOp, Scan, SortKey, Var, conjuncts,
};
use crate::schema::{Index, IndexState, KeyPart, Table};
use crate::value::{BaseType, Datum, Type, is_noop_cast};

/// The assumed number of rows of every table.
pub(super) const TABLE_ROWS: f64 = 10_000.0;
/// The fraction of rows that an equality on the first key selects.
const EQUALITY_SELECTIVITY: f64 = 0.005;
/// Replaces `EQUALITY_SELECTIVITY` for types that often hold a flag or a status, which favours indexes on ids.
const STATUS_SELECTIVITY: f64 = 0.0075;
const STATUS_TYPES: [BaseType; 5] =
    [BaseType::Bool, BaseType::Int2, BaseType::Text, BaseType::Varchar, BaseType::Bpchar];
/// The selectivity of an equality on each further key, which is weaker because columns are often correlated. It is
/// below `1 / FETCH_COST`, so that matching a second key is worth more than being a covering index.
const FURTHER_EQUALITY_SELECTIVITY: f64 = 0.25;
/// The selectivity of a lower bound, an upper bound, or the predicate of a partial index.
const BOUND_SELECTIVITY: f64 = 0.2;
/// The assumed number of values in an array, if it is not a literal.
const ARRAY_LENGTH: f64 = 10.0;
/// The cost of fetching a row from the primary index, relative to scanning an entry.
const FETCH_COST: f64 = 3.0;
/// The factor by which the cost falls if the index has the wanted order, with and without a `LIMIT`.
pub(super) const LIMITED_ORDER_GAIN: f64 = 20.0;
const ORDER_GAIN: f64 = 1.5;
/// Maximum number of branches of an `OR` that become ranges.
const BRANCHES_MAX: usize = 256;

/// The order in which a scan's rows are wanted.
#[derive(Clone, Copy, Default)]
pub(super) struct Order<'a> {
    pub(super) keys: &'a [SortKey],
    /// Whether a `LIMIT` may stop the reading early.
    pub(super) is_limited: bool,
}

/// An access path: an index scan with its estimated cost.
pub(super) struct AccessPath {
    pub(super) scan: Scan,
    /// The estimated number of index entries in the ranges.
    pub(super) rows: f64,
    /// Whether the scan yields the wanted order.
    pub(super) is_ordered: bool,
    cost: f64,
}

impl AccessPath {
    /// Returns whether the scan consists of lookups of unique keys.
    pub(super) fn is_point(&self) -> bool {
        self.scan.ranges.iter().all(|range| is_point(&self.scan.table.indexes[self.scan.index], range))
    }
}

/// Returns the cheapest way to read the rows of `scan` that satisfy `conditions`.
pub(super) fn choose(scan: &Scan, conditions: &[Expr], order: Order<'_>, env: &Environment) -> Result<AccessPath> {
    let own: VarSet = scan.columns.iter().map(|(_, var)| *var).collect();
    let mut best = AccessPath { scan: scan.clone(), rows: TABLE_ROWS, is_ordered: false, cost: f64::INFINITY };
    for (position, (index, bound)) in scan.table.indexes.iter().zip(bound_indexes(&scan.table, env)?).enumerate() {
        env.check_canceled()?;
        let keys: Vec<_> = bound.keys.into_iter().map(|key| in_scan(key, scan)).collect();
        // A partial index is used only if each conjunct of its predicate follows from one of the conditions.
        let is_implied =
            |part| in_scan(part, scan).is_some_and(|part| conditions.iter().any(|given| implies(given, &part)));
        let is_readable = index.state == IndexState::Public && (position == 0 || !env.awaits_repair);
        if !is_readable || !conjuncts(bound.predicate).into_iter().all(is_implied) {
            continue;
        }
        let matcher = Matcher { index, keys: &keys, own: &own };
        let ranges = matcher.ranges(conditions, env)?;
        let rows = matcher.estimate(&ranges) * if index.predicate.is_some() { BOUND_SELECTIVITY } else { 1.0 };
        let reverse = direction(scan, index, &ranges, order.keys);
        let covers = scan.columns.iter().all(|(column, _)| scan.table.covers(index, scan.table.columns[*column].id));
        let gain = match reverse {
            Some(_) if order.is_limited => LIMITED_ORDER_GAIN,
            Some(_) => ORDER_GAIN,
            None => 1.0,
        };
        let cost = rows * if covers { 1.0 } else { FETCH_COST } / gain;
        if cost < best.cost {
            let scan = Scan { index: position, ranges, reverse: reverse == Some(true), ..scan.clone() };
            best = AccessPath { scan, rows, is_ordered: reverse.is_some(), cost };
        }
    }
    Ok(best)
}

/// Estimates the memory of a range, in bytes.
fn range_bytes(range: &KeyRange) -> usize {
    let prefix = range.prefix.iter().filter_map(|values| match values {
        KeyValues::Equal(expr) | KeyValues::AnyOf(expr) => Some(expr),
        KeyValues::Null => None,
    });
    let bounds = [&range.lower, &range.upper].into_iter().filter_map(|bound| match bound {
        Bound::Included(expr) | Bound::Excluded(expr) => Some(expr),
        Bound::Unbounded => None,
    });
    prefix.chain(bounds).map(|expr| Node::Expr(expr).size_bytes()).sum()
}

/// Returns the keys and predicate of each index as expressions. Calls the binder only if the table has an expression
/// index or a partial index.
fn bound_indexes(table: &Arc<Table>, env: &Environment) -> Result<Vec<BoundIndex>> {
    let is_plain = |index: &Index| index.predicate.is_none() && index.key_columns().count() == index.keys.len();
    if !table.indexes.iter().all(is_plain) {
        return Ok(bind_table(table, env)?.indexes);
    }
    let column = |id| table.position(id).map(|position| Expr::var(Var(position), table.columns[position].ty));
    let bind = |index: &Index| {
        Ok(BoundIndex { keys: index.key_columns().map(column).collect::<Result<_>>()?, predicate: None })
    };
    table.indexes.iter().map(bind).collect()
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

/// Removes the casts that change no value, such as from `varchar` to `text`.
pub(super) fn without_noop_casts(mut expr: &Expr) -> &Expr {
    while let ExprKind::Cast { input, .. } = &expr.kind
        && is_noop_cast(input.ty, expr.ty)
    {
        expr = input;
    }
    expr
}

/// Matches conditions with the keys of one index.
struct Matcher<'a> {
    index: &'a Index,
    /// The expression of each key, or `None` if it needs a column that the scan does not read.
    keys: &'a [Option<Expr>],
    /// The variables that the scan produces. A key range is computed before the scan starts, so it cannot use them.
    own: &'a VarSet,
}

impl Matcher<'_> {
    /// Returns one range for all conditions, or one for each branch of an `OR` if that is estimated to read fewer rows.
    fn ranges(&self, conditions: &[Expr], env: &Environment) -> Result<Vec<KeyRange>> {
        let conditions: Vec<_> = conditions.iter().collect();
        let mut best = vec![self.range(&conditions)];
        // Every branch gets a copy of these conditions, and the plan of a subquery can be large.
        let shared: Vec<_> = conditions.iter().copied().filter(|condition| !has_subquery(condition)).collect();
        for condition in &conditions {
            if let ExprKind::Or(branches) = &condition.kind
                && branches.len() <= BRANCHES_MAX
            {
                let range = |branch: &Expr| match &branch.kind {
                    ExprKind::And(parts) => self.range(&parts.iter().chain(shared.iter().copied()).collect::<Vec<_>>()),
                    _ => self.range(&[&[branch], &shared[..]].concat()),
                };
                let (mut ranges, mut memory) = (Vec::new(), env.memory.reserve());
                for branch in branches {
                    env.check_canceled()?;
                    let range = range(branch);
                    memory.grow(range_bytes(&range))?;
                    ranges.push(range);
                }
                if self.estimate(&ranges) < self.estimate(&best) {
                    best = ranges;
                }
            }
        }
        Ok(best)
    }

    /// Returns the range for a conjunction: equalities on the leading keys, then bounds on the next key.
    fn range(&self, conditions: &[&Expr]) -> KeyRange {
        let mut range = KeyRange { prefix: Vec::new(), lower: Bound::Unbounded, upper: Bound::Unbounded };
        for key in self.keys.iter().map_while(Option::as_ref) {
            let values = conditions.iter().filter_map(|condition| self.values(key, condition));
            if let Some(values) = values.min_by_key(|values| matches!(values, KeyValues::AnyOf(_))) {
                range.prefix.push(values);
                continue;
            }
            let (mut lower, mut upper) = (Vec::new(), Vec::new());
            for (op, value) in conditions.iter().filter_map(|condition| self.comparison(key, condition)) {
                match op {
                    Comparison::Greater | Comparison::GreaterOrEqual => lower.push((op, value.clone())),
                    Comparison::Less | Comparison::LessOrEqual => upper.push((op, value.clone())),
                    Comparison::Equal | Comparison::NotEqual => {}
                }
            }
            if let Some(prefix) = conditions.iter().find_map(|condition| like_prefix(key, condition)) {
                upper.extend(successor(&prefix).map(|end| (Comparison::Less, Expr::constant(end, Type::TEXT))));
                lower.push((Comparison::GreaterOrEqual, Expr::constant(prefix, Type::TEXT)));
            }
            (range.lower, range.upper) = (tightest(lower), tightest(upper));
            break;
        }
        range
    }

    /// Returns the values to which `condition` restricts `key`.
    fn values(&self, key: &Expr, condition: &Expr) -> Option<KeyValues> {
        match &condition.kind {
            ExprKind::IsNull(operand) if is_key(key, operand) => Some(KeyValues::Null),
            ExprKind::Quantified { op: QuantifiedOp::Compare(Comparison::Equal), all: false, left, array }
                if is_key(key, left) && self.is_known_before_scan(array) =>
            {
                Some(KeyValues::AnyOf((**array).clone()))
            }
            ExprKind::Not(operand) if is_key(key, operand) => Some(KeyValues::Equal(Expr::constant(false, Type::BOOL))),
            _ if key.ty == Type::BOOL && is_key(key, condition) => {
                Some(KeyValues::Equal(Expr::constant(true, Type::BOOL)))
            }
            _ => match self.comparison(key, condition)? {
                (Comparison::Equal, value) => Some(KeyValues::Equal(value.clone())),
                _ => None,
            },
        }
    }

    /// Returns `op` and `value` if `condition` means `key op value`.
    fn comparison<'e>(&self, key: &Expr, condition: &'e Expr) -> Option<(Comparison, &'e Expr)> {
        let ExprKind::Compare { op, left, right } = &condition.kind else { return None };
        if is_key(key, left) && self.is_known_before_scan(right) {
            return Some((*op, right));
        }
        let mirrored = match op {
            Comparison::Less => Comparison::Greater,
            Comparison::LessOrEqual => Comparison::GreaterOrEqual,
            Comparison::Greater => Comparison::Less,
            Comparison::GreaterOrEqual => Comparison::LessOrEqual,
            Comparison::Equal | Comparison::NotEqual => *op,
        };
        (is_key(key, right) && self.is_known_before_scan(left)).then_some((mirrored, left))
    }

    /// Returns whether `expr` can be used in a key range, which is evaluated before the scan starts.
    fn is_known_before_scan(&self, expr: &Expr) -> bool {
        !uses_any(expr, self.own) && !is_volatile(expr)
    }

    /// Estimates the number of index entries in `ranges`.
    fn estimate(&self, ranges: &[KeyRange]) -> f64 {
        let estimate = |range: &KeyRange| {
            let count = |values: &KeyValues| match values {
                KeyValues::AnyOf(Expr { kind: ExprKind::Array(elements), .. }) => elements.len() as f64,
                KeyValues::AnyOf(_) => ARRAY_LENGTH,
                KeyValues::Equal(_) | KeyValues::Null => 1.0,
            };
            let bounds = [&range.lower, &range.upper].into_iter().filter(|bound| **bound != Bound::Unbounded);
            let rows = match range.prefix.len() {
                _ if is_point(self.index, range) => 1.0,
                0 => TABLE_ROWS,
                1 if self.keys[0].as_ref().is_some_and(|key| STATUS_TYPES.contains(&key.ty.base)) => {
                    TABLE_ROWS * STATUS_SELECTIVITY
                }
                keys => 1.0 + TABLE_ROWS * EQUALITY_SELECTIVITY * FURTHER_EQUALITY_SELECTIVITY.powi(keys as i32 - 1),
            };
            let rows = bounds.fold(rows, |rows, _| rows * BOUND_SELECTIVITY);
            let values: f64 = range.prefix.iter().map(count).product();
            // Cap the estimate, so that even a long `IN` list on a non-covering index costs less than a full scan.
            if range.prefix.is_empty() { rows } else { (rows * values).min(TABLE_ROWS / (2.0 * FETCH_COST)) }
        };
        ranges.iter().map(estimate).sum()
    }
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

/// Returns `Some(false)` if a forward scan of `index` yields `order`, `Some(true)` if a reverse scan does, and `None`
/// if neither does or `order` is empty. Entries with equal keys are sorted by the primary key.
fn direction(scan: &Scan, index: &Index, ranges: &[KeyRange], order: &[SortKey]) -> Option<bool> {
    order.first()?;
    let prefix = if let [range] = ranges { &range.prefix[..] } else { &[] };
    // The keys that cannot affect the order any further: those with a single value, and those already matched.
    let fixed = index.keys.iter().zip(prefix).filter(|(_, values)| !matches!(values, KeyValues::AnyOf(_)));
    let mut settled: Vec<_> = fixed.map(|(key, _)| &key.part).collect();
    let (mut keys, mut reverse) = (index.keys.iter().chain(&scan.table.primary_index().keys), None);
    for wanted in order {
        let (position, _) = scan.columns.iter().find(|(_, var)| *var == wanted.var)?;
        let column = &scan.table.columns[*position];
        let part = KeyPart::Column(column.id);
        if settled.contains(&&part) {
            continue;
        }
        let key = keys.find(|key| !settled.contains(&&key.part)).filter(|key| key.part == part)?;
        let is_reversed = key.descending != wanted.descending;
        let has_null_order = column.not_null || (key.nulls_first != wanted.nulls_first) == is_reversed;
        if !has_null_order || *reverse.get_or_insert(is_reversed) != is_reversed {
            return None;
        }
        settled.push(&key.part);
    }
    Some(reverse.unwrap_or(false))
}

/// Returns whether the range consists of point lookups: it gives non-NULL values for all keys of a unique index. With
/// `= ANY`, there can be several lookups.
pub(super) fn is_point(index: &Index, range: &KeyRange) -> bool {
    index.unique && range.prefix.len() == index.keys.len() && !range.prefix.contains(&KeyValues::Null)
}

/// Returns whether `needed` is the same as `given`, or says that an operand which `given` compares is not NULL.
fn implies(given: &Expr, needed: &Expr) -> bool {
    if let (ExprKind::Compare { left, right, .. }, ExprKind::Not(test)) = (&given.kind, &needed.kind)
        && let ExprKind::IsNull(operand) = &test.kind
    {
        return is_key(operand, left) || is_key(operand, right);
    }
    needed.matches(given)
}

fn is_key(key: &Expr, operand: &Expr) -> bool {
    without_noop_casts(key).matches(without_noop_casts(operand))
}

/// Returns the text with which `key` must start, if `condition` is `key LIKE 'text%'`.
fn like_prefix(key: &Expr, condition: &Expr) -> Option<String> {
    let ExprKind::Call(call) = &condition.kind else { return None };
    let [operand, pattern] = &call.args[..] else { return None };
    let applies = call.function.name == "~~" && operand.ty.without_modifier() == Type::TEXT && is_key(key, operand);
    let Datum::Text(pattern) = applies.then(|| pattern.constant_value())?? else { return None };
    let prefix = pattern.split(['%', '_', '\\']).next()?;
    (!prefix.is_empty()).then(|| prefix.to_owned())
}

/// Returns an exclusive upper bound for the strings that start with `prefix`, by incrementing its last character, or
/// `None` if that gives no valid character. This works because UTF-8 byte order equals code point order.
fn successor(prefix: &str) -> Option<String> {
    let mut characters = prefix.chars();
    let next = char::from_u32(u32::from(characters.next_back()?) + 1)?;
    Some(format!("{}{next}", characters.as_str()))
}
