//! Chooses how a table is read: through one index, or through the union of several for the branches of an `OR`.
//!
//! The cheapest path wins, with two exceptions that keep a wrong estimate from ruining a short statement:
//!
//! - A lookup of one unique key always wins.
//! - A path loses to one that narrows the same keys and others too, unless reliable statistics say that it is much
//!   cheaper. TiDB calls this skyline pruning. Under a `LIMIT`, for example, a scan with a filter looks cheap although
//!   its rows may all be at the end, as the new jobs of a queue are.

mod implication;
mod ranges;

use std::collections::BTreeMap;
use std::ops::Bound;

use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Index, KeyPart};
use flotilla_sql_types::value::{Datum, FormatContext};

use self::ranges::{Matcher, depth, range_bytes};
use super::estimate::{Estimate, Read, Source};
use super::physical::Planner;
use super::{VarSet, has_subquery, is_invariant, parts};
use crate::plan::{
    Branch, Expr, ExprKind, Join, JoinKind, JoinMethod, KeyRange, KeyValues, Node, Plan, Regions, Scan, SetOperator,
    SortKey, Var,
};

/// The cost by which a narrower path may exceed another one and still win. It is about ten round trips.
const NARROWER_ALLOWANCE: f64 = 3000.0;
/// The allowance grows by this much, about two lookups, for each row of a `LIMIT` up to `BATCH_ROWS_MAX`. A worker that
/// takes a batch of jobs would otherwise scan all finished ones, whenever the statistics show that most are not.
const ALLOWANCE_PER_ROW: f64 = 40.0;
const BATCH_ROWS_MAX: f64 = 10_000.0;
/// Without reliable statistics, a scan with a filter is assumed to read this share of its range before the first row.
const FIRST_ROW_SHARE: f64 = 0.1;
/// Maximum total size of the copies of another condition in the ranges of an `OR`, in bytes.
const SHARED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of `OR`s for which ranges are derived, and of other conditions that those ranges use. The work would
/// otherwise be quadratic in the number of conditions.
const DISJUNCTIONS_MAX: usize = 32;
const SHARED_MAX: usize = 64;
/// An `OR` with more branches uses several indexes only if no single one serves it.
const UNION_BRANCHES_MAX: usize = 64;
/// Maximum number of branches of an `OR` that makes a condition optional.
const OPTIONAL_BRANCHES_MAX: usize = 4;

/// The order in which a plan's rows are wanted, and how many of them.
#[derive(Clone, Copy, Default)]
pub(super) struct Order<'a> {
    pub(super) keys: &'a [SortKey],
    /// The expressions of the keys that are computed above the plan. An index may be sorted by them.
    pub(super) computed: &'a [(Var, Expr)],
    /// The number of rows after which a `LIMIT` stops the reading.
    pub(super) limit: Option<f64>,
}

impl<'a> Order<'a> {
    pub(super) const fn new(keys: &'a [SortKey], limit: Option<f64>) -> Self {
        Self { keys, computed: &[], limit }
    }

    /// Returns the cost of the wanted rows, including a sort if one is needed.
    pub(super) fn cost(self, estimate: Estimate, is_ordered: bool) -> f64 {
        let estimate = if is_ordered || self.keys.is_empty() { estimate } else { estimate.sorted() };
        estimate.cost_of_first(self.limit)
    }
}

/// A way to read the rows of a table that satisfy some conditions.
pub(super) struct AccessPath {
    /// The ranges of each index that is read, by its position in `Table::indexes`.
    indexes: Vec<(usize, Vec<KeyRange>)>,
    regions: Regions,
    /// Whether the scan runs backwards, if it yields the wanted order.
    reverse: Option<bool>,
    /// `None` for a union of indexes.
    pub(super) read: Option<Read>,
    /// Includes the filter.
    pub(super) estimate: Estimate,
    pub(super) is_one_row: bool,
}

/// An access path with the keys that it narrows. `None` stands for the predicate of a partial index, or for an `OR`.
struct Candidate<'a> {
    path: AccessPath,
    narrowed: Vec<Option<&'a KeyPart>>,
}

impl AccessPath {
    pub(super) const fn is_ordered(&self) -> bool {
        self.reverse.is_some()
    }

    fn uses_any(&self, vars: &VarSet) -> bool {
        let mut values = self.indexes.iter().flat_map(|(_, ranges)| ranges).flat_map(KeyRange::exprs);
        values.any(|value| super::uses_any(value, vars))
    }
}

impl Candidate<'_> {
    /// Returns whether this is at least as good as `other` in all that does not rest on estimates, and better in some.
    fn dominates(&self, other: &Candidate<'_>, order: Order<'_>) -> bool {
        other.narrowed.iter().all(|key| self.narrowed.contains(key))
            && !self.narrowed.iter().all(|key| other.narrowed.contains(key))
            && (order.limit.is_none() || order.keys.is_empty() || self.path.is_ordered() || !other.path.is_ordered())
    }
}

/// The paths for one scan.
struct Paths<'a> {
    planner: &'a Planner<'a>,
    scan: &'a Scan,
    source: &'a Source,
    matchers: &'a [Matcher<'a>],
    conditions: Vec<&'a Expr>,
    regions: Regions,
    order: Order<'a>,
}

impl Planner<'_> {
    /// Returns the best way to read the rows of `scan` that satisfy `conditions`.
    pub(super) fn access_path(&self, scan: &Scan, conditions: &[Expr], order: Order<'_>) -> Result<AccessPath> {
        let path = self.best_path(scan, conditions.iter().collect(), order, None)?;
        path.ok_or_else(|| SqlError::internal(format!("table {} has no index to read", scan.table.header.name)))
    }

    /// Returns the best way to look up the rows of `scan` for each row that has `left_vars`, if an index allows that.
    pub(super) fn lookup_path(
        &self,
        scan: &Scan,
        conditions: Vec<&Expr>,
        left_vars: &VarSet,
    ) -> Result<Option<AccessPath>> {
        self.best_path(scan, conditions, Order::default(), Some(left_vars))
    }

    fn best_path(
        &self,
        scan: &Scan,
        conditions: Vec<&Expr>,
        order: Order<'_>,
        left_vars: Option<&VarSet>,
    ) -> Result<Option<AccessPath>> {
        let own: VarSet = scan.columns.iter().map(|(_, var)| *var).collect();
        let (source, matchers) = (self.estimator.source(scan), Matcher::all(scan, &own, self.estimator, self.env)?);
        let conditions: Vec<_> = conditions.into_iter().map(|condition| self.deciding_branch(condition)).collect();
        let regions = matchers.first().and_then(|matcher| matcher.regions(scan, &conditions)).unwrap_or_default();
        let paths = Paths { planner: self, scan, source: &source, matchers: &matchers, conditions, regions, order };
        let mut candidates = paths.candidates(left_vars.is_none())?;
        if let Some(left_vars) = left_vars {
            candidates.retain(|candidate| candidate.path.uses_any(left_vars));
        }
        if candidates.iter().any(|candidate| candidate.path.is_one_row) {
            candidates.retain(|candidate| candidate.path.is_one_row);
        } else {
            paths.apply_filter(&mut candidates);
        }
        // A batch of lookups shares its round trips.
        let cost = |path: &AccessPath| match path.read.filter(|_| left_vars.is_some()) {
            Some(read) => read.work(),
            None => order.cost(path.estimate, path.is_ordered() || path.is_one_row),
        };
        let allowance = match left_vars {
            _ if !source.is_reliable() => f64::INFINITY,
            None => NARROWER_ALLOWANCE + ALLOWANCE_PER_ROW * order.limit.unwrap_or(0.0).min(BATCH_ROWS_MAX),
            Some(_) => 0.0,
        };
        let mut best: Option<(usize, f64)> = None;
        for (position, candidate) in candidates.iter().enumerate() {
            self.env.check_canceled()?;
            let own = cost(&candidate.path);
            let wins =
                |other: &Candidate<'_>| other.dominates(candidate, order) && cost(&other.path) <= own + allowance;
            if best.is_none_or(|(_, least)| own < least) && (candidate.path.is_one_row || !candidates.iter().any(wins))
            {
                best = Some((position, own));
            }
        }
        Ok(best.map(|(position, _)| AccessPath { regions: paths.regions, ..candidates.swap_remove(position).path }))
    }

    /// Returns `a = $1` for an optional condition such as `$1 IS NULL OR a = $1`, if the arguments make the other
    /// branches false. Otherwise returns `condition`.
    fn deciding_branch<'e>(&self, condition: &'e Expr) -> &'e Expr {
        let branches = match &condition.kind {
            ExprKind::Or(branches) if branches.len() <= OPTIONAL_BRANCHES_MAX => branches,
            _ => return condition,
        };
        let (fixed, varying): (Vec<&Expr>, Vec<&Expr>) = branches.iter().partition(|branch| is_invariant(branch));
        match varying[..] {
            [branch] if fixed.iter().all(|other| self.estimator.fixed_truth(other) == Some(false)) => branch,
            _ => condition,
        }
    }

    /// Returns the plan that reads `scan` by `path`, without a filter.
    ///
    /// A union reads the primary keys from each index, removes the duplicates, and looks the rows up. The scan of the
    /// primary index yields all variables, so a `Lock` treats it like any other.
    pub(super) fn read_by(&self, scan: &Scan, mut path: AccessPath) -> Result<Plan> {
        let (reverse, is_ordered, regions) =
            (path.reverse == Some(true), path.is_ordered(), std::mem::take(&mut path.regions));
        let through = |(index, ranges): (usize, Vec<KeyRange>), columns: Vec<(usize, Var)>| {
            // The branches of a union only find the keys of the rows.
            let is_target = scan.is_target && columns == scan.columns;
            Plan::Scan(Box::new(Scan {
                is_target,
                index,
                ranges,
                regions: regions.clone(),
                columns,
                reverse,
                is_ordered,
                ..scan.clone()
            }))
        };
        if path.indexes.len() == 1 {
            return Ok(through(path.indexes.remove(0), scan.columns.clone()));
        }
        for value in regions.exprs() {
            self.env.reserve_temporary(path.indexes.len() * Node::Expr(value).copy_bytes())?;
        }
        let table = &scan.table;
        let key = table.primary_index().key_columns().map(|id| table.position(id)).collect::<Result<Vec<_>>>()?;
        let new_vars = || -> Vec<Var> {
            let columns = key.iter().map(|position| &table.columns[*position]);
            columns.map(|column| self.vars.borrow_mut().add(&column.name, column.ty)).collect()
        };
        let branch = |index| {
            let columns = new_vars();
            Branch { plan: through(index, key.iter().copied().zip(columns.iter().copied()).collect()), columns }
        };
        let (inputs, vars): (Vec<Branch>, _) = (path.indexes.into_iter().map(branch).collect(), new_vars());
        let value = |(position, var): (&usize, &Var)| KeyValues::Equal(Expr::var(*var, table.columns[*position].ty));
        let prefix = key.iter().zip(&vars).map(value).collect();
        let range = KeyRange { prefix, lower: Bound::Unbounded, upper: Bound::Unbounded };
        Ok(Plan::Join(Box::new(Join {
            kind: JoinKind::Inner,
            left: Plan::SetOperation { op: SetOperator::Union, all: false, inputs, vars },
            right: through((0, vec![range]), scan.columns.clone()),
            condition: None,
            method: JoinMethod::Lookup,
        })))
    }
}

impl<'a> Paths<'a> {
    /// Returns all paths that are worth considering. Their estimates do not include the filter yet.
    fn candidates(&self, allows_unions: bool) -> Result<Vec<Candidate<'a>>> {
        let env = self.planner.env;
        let (mut complete, mut candidates) = (Vec::new(), Vec::<Candidate<'a>>::new());
        for matcher in self.matchers.iter().filter(|it| it.has_rows_of(&self.conditions)) {
            env.check_canceled()?;
            let mut candidate = self.single(matcher, vec![matcher.range(&self.conditions)]);
            let (_, ranges) = &mut candidate.path.indexes[0];
            *ranges = matcher.split_at_row(ranges.remove(0), &self.conditions);
            // Matching further indexes could tie the plan to its arguments.
            if allows_unions && matcher.position == 0 && candidate.path.is_one_row {
                return Ok(vec![candidate]);
            }
            complete.push(matcher);
            candidates.push(candidate);
        }
        if candidates.iter().any(|candidate| candidate.path.is_one_row) {
            return Ok(candidates);
        }
        // Tools ask for the columns of a table with `WHERE 1 = 0`.
        if self.conditions.iter().any(|condition| self.planner.estimator.fixed_truth(condition) == Some(false)) {
            let (primary, table) = (&self.matchers[0], &self.scan.table);
            let null = |id| Ok(KeyValues::Equal(Expr::constant(Datum::Null, table.columns[table.position(id)?].ty)));
            let prefix = primary.index.key_columns().map(null).collect::<Result<_>>()?;
            let range = KeyRange { prefix, lower: Bound::Unbounded, upper: Bound::Unbounded };
            return Ok(vec![self.single(primary, vec![range])]);
        }
        // The ranges of all candidates exist at the same time.
        let mut memory = env.memory.reserve();
        let disjunctions = self.conditions.iter().filter(|condition| matches!(condition.kind, ExprKind::Or(_)));
        for condition in disjunctions.take(DISJUNCTIONS_MAX) {
            let ExprKind::Or(branches) = &condition.kind else { continue };
            // `Planner::extract_subqueries` searches all ranges for each subquery.
            if branches.len() > UNION_BRANCHES_MAX && has_subquery(condition) {
                continue;
            }
            let (shared, before) = (self.shared(branches.len()), candidates.len());
            for matcher in &complete {
                let mut ranges = Vec::new();
                for range in branches.iter().map_while(|branch| matcher.branch_range(branch, &shared)) {
                    env.check_canceled()?;
                    memory.grow(range_bytes(&range))?;
                    ranges.push(range);
                }
                if ranges.len() == branches.len() {
                    candidates.push(self.single(matcher, ranges));
                }
            }
            if allows_unions && (candidates.len() == before || branches.len() <= UNION_BRANCHES_MAX) {
                let mut indexes: BTreeMap<usize, Vec<KeyRange>> = BTreeMap::new();
                let mut served = 0;
                for (position, range) in branches.iter().map_while(|branch| self.best_range(branch, &shared)) {
                    env.check_canceled()?;
                    memory.grow(range_bytes(&range))?;
                    indexes.entry(position).or_default().push(range);
                    served += 1;
                }
                if served == branches.len() {
                    candidates.extend(self.union(indexes.into_iter().collect()));
                }
            }
        }
        Ok(candidates)
    }

    /// Returns the conditions that the range of each of `branches` branches of an `OR` may copy.
    fn shared(&self, branches: usize) -> Vec<&'a Expr> {
        let is_shared = |condition: &&Expr| {
            !matches!(condition.kind, ExprKind::Or(_))
                && !has_subquery(condition)
                && Node::Expr(condition).size_bytes().saturating_mul(branches) <= SHARED_BYTES_MAX
        };
        self.conditions.iter().copied().filter(is_shared).take(SHARED_MAX).collect()
    }

    /// Returns the index and the range that find the rows of one branch of an `OR` most cheaply.
    fn best_range(&self, branch: &Expr, shared: &[&Expr]) -> Option<(usize, KeyRange)> {
        let known = [&parts(branch)[..], shared].concat();
        let costed = self.matchers.iter().filter(|matcher| matcher.has_rows_of(&known)).filter_map(|matcher| {
            let range = matcher.branch_range(branch, shared)?;
            let read = self.planner.estimator.read(self.source, matcher.index, std::slice::from_ref(&range), true);
            Some((read.work(), matcher.position, range))
        });
        costed.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, position, range)| (position, range))
    }

    fn single(&self, matcher: &Matcher<'a>, ranges: Vec<KeyRange>) -> Candidate<'a> {
        let index = matcher.index;
        let is_covering = self.scan.is_covered_by(index);
        let read = self.planner.estimator.read(self.source, index, &ranges, is_covering);
        let keys = index.keys.iter().take(ranges.iter().map(depth).min().unwrap_or(0));
        let narrowed = keys.map(|key| Some(&key.part)).chain(index.predicate.as_ref().map(|_| None)).collect();
        let path = AccessPath {
            regions: Regions::All,
            reverse: direction(self.scan, matcher, &ranges, &self.regions, self.order),
            read: Some(read),
            estimate: read.estimate(),
            is_one_row: is_one_row(index, &ranges),
            indexes: vec![(matcher.position, ranges)],
        };
        Candidate { path, narrowed }
    }

    /// Returns the union of the ranges of `indexes`, if there are several.
    fn union(&self, indexes: Vec<(usize, Vec<KeyRange>)>) -> Option<Candidate<'a>> {
        let read = |(position, ranges): &(usize, Vec<KeyRange>)| {
            self.planner.estimator.read(self.source, &self.scan.table.indexes[*position], ranges, true)
        };
        let reads: Vec<Read> = indexes.iter().map(read).collect();
        let fetch = Read { seeks: 1.0, entries: 1.0, is_secondary: false, ..*reads.get(1)? };
        let keys = reads.iter().map(Read::estimate).reduce(Estimate::followed_by)?;
        let estimate = keys.deduplicated(keys.rows).lookup_join(&fetch, keys.rows);
        let path =
            AccessPath { indexes, regions: Regions::All, reverse: None, read: None, estimate, is_one_row: false };
        Some(Candidate { path, narrowed: vec![None] })
    }

    /// Adds the filter to the estimates, which then all have the same number of rows.
    fn apply_filter(&self, candidates: &mut [Candidate<'a>]) {
        let rows = self.source.rows() * self.planner.estimator.selectivity(&self.conditions, &VarSet::new());
        let rows = candidates.iter().map(|candidate| candidate.path.estimate.rows).fold(rows, f64::min);
        for Candidate { path, .. } in candidates {
            let is_doubtful = !self.source.is_reliable() && 2.0 * rows.max(1.0) < path.estimate.rows;
            let before_first = if is_doubtful { FIRST_ROW_SHARE * path.estimate.running() } else { 0.0 };
            path.estimate = path.estimate.streamed(rows).plus(before_first, -before_first);
        }
    }
}

/// Returns `Some(false)` if a forward scan of the index yields `order`, `Some(true)` if a reverse scan does, and `None`
/// if neither does or `order` is empty. Entries with equal keys are sorted by the primary key.
fn direction(
    scan: &Scan,
    matcher: &Matcher<'_>,
    ranges: &[KeyRange],
    regions: &Regions,
    order: Order<'_>,
) -> Option<bool> {
    order.keys.first()?;
    let index = matcher.index;
    let prefix = if let [range] = ranges { &range.prefix[..] } else { &[] };
    // The keys that cannot affect the order any further: those with a single value, and those already matched.
    let fixed = index.keys.iter().zip(prefix).filter(|(_, values)| !matches!(values, KeyValues::AnyOf(_)));
    let region = scan.table.region_column().filter(|_| matches!(regions, Regions::One(_))).map(KeyPart::Column);
    let mut settled: Vec<_> = fixed.map(|(key, _)| &key.part).chain(&region).collect();
    let (mut keys, mut reverse) = (index.keys.iter().chain(&scan.table.primary_index().keys), None);
    for wanted in order.keys {
        let column = scan.columns.iter().find(|(_, var)| *var == wanted.var).map(|(at, _)| &scan.table.columns[*at]);
        let part = match column {
            Some(column) => KeyPart::Column(column.id),
            None => matcher.part_of(&order.computed.iter().find(|(var, _)| *var == wanted.var)?.1)?.clone(),
        };
        if settled.contains(&&part) {
            continue;
        }
        let key = keys.find(|key| !settled.contains(&&key.part)).filter(|key| key.part == part)?;
        let is_reversed = key.descending != wanted.descending;
        let is_not_null = column.is_some_and(|column| column.is_never_null());
        let has_null_order = is_not_null || (key.nulls_first != wanted.nulls_first) == is_reversed;
        if !has_null_order || *reverse.get_or_insert(is_reversed) != is_reversed {
            return None;
        }
        settled.push(&key.part);
    }
    Some(reverse.unwrap_or(false))
}

/// Returns whether `ranges` are the lookup of one unique key.
pub(super) fn is_one_row(index: &Index, ranges: &[KeyRange]) -> bool {
    matches!(ranges, [range] if range.is_point(index) && !range.has_list())
}
