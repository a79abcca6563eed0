//! What the statistics say about the values of a table, and what is assumed where there are none. The methods are those
//! of PostgreSQL's `selfuncs.c`.

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::schema::{
    ColumnId, ColumnStatistics, Index, IndexStatistics, KeyPart, Statistics, Table, TableStatistics,
};
use flotilla_sql_types::value::{BaseType, Datum, Type};

/// The assumed size of a table that has not been analyzed, or was empty then.
const DEFAULT_ROWS: f64 = 10_000.0;
/// A table that had fewer rows when it was analyzed may easily have many times as many now.
const RELIABLE_ROWS_MIN: f64 = 1000.0;
/// The assumed number of distinct values.
pub(super) const DEFAULT_DISTINCT: f64 = 200.0;
/// Replaces `DEFAULT_DISTINCT` for types that often hold a status, which favours indexes on ids.
const STATUS_DISTINCT: f64 = 130.0;
const STATUS_TYPES: [BaseType; 4] = [BaseType::Int2, BaseType::Text, BaseType::Varchar, BaseType::Bpchar];
/// Without statistics, each further column multiplies the number of distinct combinations by at most this, because
/// columns are often correlated.
const FURTHER_DISTINCT: f64 = 10.0;
const DEFAULT_NULL_FRACTION: f64 = 0.005;
/// The assumed share of the rows that is within one bound, and within two.
pub(super) const ONE_BOUND: f64 = 1.0 / 3.0;
const TWO_BOUNDS: f64 = 0.01;
/// The share of the rows that is assumed to have been added above the largest known value, as ids and times are.
const GROWTH: f64 = 0.01;
/// The assumed share of the rows of a table that a partial index has.
const PARTIAL_INDEX_SHARE: f64 = 0.2;

/// A table with its statistics.
#[derive(Clone)]
pub(crate) struct Source {
    table: Arc<Table>,
    statistics: Option<Arc<TableStatistics>>,
}

impl Source {
    pub(crate) fn new(table: &Arc<Table>, env: &Environment) -> Self {
        Self { table: Arc::clone(table), statistics: env.statistics(table).filter(|statistics| statistics.rows >= 1.0) }
    }

    /// Returns the same table with the statistics that `statistics` has for it.
    pub(super) fn with(&self, statistics: &Statistics) -> Self {
        let statistics = statistics.of(&self.table).filter(|statistics| statistics.rows >= 1.0).cloned();
        Self { table: Arc::clone(&self.table), statistics }
    }

    pub(crate) fn rows(&self) -> f64 {
        self.statistics.as_ref().map_or(DEFAULT_ROWS, |statistics| statistics.rows)
    }

    pub(super) fn row_bytes(&self) -> f64 {
        self.statistics.as_ref().map_or(0.0, |statistics| statistics.row_bytes.max(0.0))
    }

    pub(super) const fn is_analyzed(&self) -> bool {
        self.statistics.is_some()
    }

    /// Returns whether the statistics justify ignoring an index that matches a condition.
    pub(crate) fn is_reliable(&self) -> bool {
        self.is_analyzed() && self.rows() >= RELIABLE_ROWS_MIN
    }

    pub(super) fn is_primary(&self, index: &Index) -> bool {
        index.id == self.table.primary_index().id
    }

    pub(super) fn position(&self, column: ColumnId) -> Option<usize> {
        self.table.position(column).ok()
    }

    fn index(&self, index: &Index) -> Option<&IndexStatistics> {
        self.statistics.as_ref()?.index(index)
    }

    pub(super) fn entries(&self, index: &Index) -> f64 {
        match index.predicate {
            None => self.rows(),
            Some(_) => self.index(index).map_or(self.rows() * PARTIAL_INDEX_SHARE, |statistics| statistics.entries),
        }
    }

    pub(super) fn column(&self, position: usize) -> Distribution<'_> {
        let column = &self.table.columns[position];
        let statistics = self.statistics.as_ref().and_then(|statistics| statistics.column(column));
        let distinct = if self.is_unique(&[position]) { Some(self.rows()) } else { None };
        Distribution {
            is_not_null: column.is_never_null(),
            ..Distribution::new(column.ty, self.rows(), distinct, statistics)
        }
    }

    /// Returns the distribution of the key at `position` of an index.
    pub(super) fn key(&self, index: &Index, position: usize) -> Distribution<'_> {
        match index.keys.get(position).map(|key| &key.part) {
            Some(KeyPart::Column(id)) => self.position(*id).map_or(Distribution::unknown(), |at| self.column(at)),
            Some(KeyPart::Expression(_, ty)) => {
                let statistics =
                    self.index(index).and_then(|statistics| statistics.expressions.get(position)?.as_ref());
                Distribution::new(*ty, self.rows(), None, statistics)
            }
            None => Distribution::unknown(),
        }
    }

    /// Returns how many of the first keys of `index` are among the columns at `positions`.
    fn matching_keys(&self, index: &Index, positions: &[usize]) -> usize {
        let is_listed =
            |part: &KeyPart| positions.iter().any(|at| *part == KeyPart::Column(self.table.columns[*at].id));
        if index.predicate.is_some() { 0 } else { index.keys.iter().take_while(|key| is_listed(&key.part)).count() }
    }

    /// Returns whether the columns at `positions` include a unique key.
    pub(super) fn is_unique(&self, positions: &[usize]) -> bool {
        self.table.indexes.iter().any(|index| index.unique && self.matching_keys(index, positions) == index.keys.len())
    }

    /// Estimates the number of distinct combinations of the columns at `positions`.
    pub(super) fn distinct(&self, positions: &[usize]) -> f64 {
        if let [position] = positions {
            return self.column(*position).distinct;
        }
        if self.is_unique(positions) {
            return self.rows();
        }
        let mut counts: Vec<f64> = positions.iter().map(|position| self.column(*position).distinct).collect();
        if !self.is_analyzed() {
            counts.sort_by(|a, b| b.total_cmp(a));
            counts.iter_mut().skip(1).for_each(|count| *count = count.min(FURTHER_DISTINCT));
        }
        let independent: f64 = counts.iter().product();
        // An index knows how the values of its first keys are correlated.
        let through = |index: &Index| {
            let keys = self.matching_keys(index, positions);
            let combinations = *self.index(index)?.prefix_distinct.get(keys.checked_sub(1)?)?;
            let separate: f64 = (0..keys).map(|key| self.key(index, key).distinct).product();
            Some(independent / separate * combinations)
        };
        self.table.indexes.iter().filter_map(through).fold(independent, f64::min).clamp(1.0, self.rows())
    }
}

/// The values of a column or an expression.
#[derive(Clone, Copy)]
pub(super) struct Distribution<'a> {
    /// The number of distinct values other than NULL. It is at least 1.
    pub(super) distinct: f64,
    is_not_null: bool,
    pub(super) statistics: Option<&'a ColumnStatistics>,
}

/// One end of a range of values.
pub(super) struct Limit {
    /// `None` if the value is not known during planning.
    pub(super) value: Option<Datum>,
    pub(super) is_included: bool,
}

impl<'a> Distribution<'a> {
    fn new(ty: Type, rows: f64, distinct: Option<f64>, statistics: Option<&'a ColumnStatistics>) -> Self {
        let assumed = match ty.base {
            BaseType::Bool => 2.0,
            base if STATUS_TYPES.contains(&base) => STATUS_DISTINCT,
            _ => DEFAULT_DISTINCT,
        };
        let distinct = distinct.or(statistics.map(|statistics| statistics.distinct)).unwrap_or(assumed);
        Self { distinct: distinct.min(rows).max(1.0), is_not_null: false, statistics }
    }

    pub(super) const fn with_distinct(distinct: f64) -> Self {
        Self { distinct, is_not_null: false, statistics: None }
    }

    pub(super) const fn unknown() -> Self {
        Self::with_distinct(DEFAULT_DISTINCT)
    }

    pub(super) fn null_fraction(&self) -> f64 {
        match self.statistics {
            _ if self.is_not_null => 0.0,
            Some(statistics) => statistics.null_fraction.clamp(0.0, 1.0),
            None => DEFAULT_NULL_FRACTION,
        }
    }

    /// Returns the share of the rows whose value is known not to be NULL, or 1 if nothing is known.
    pub(super) fn not_null(&self) -> f64 {
        if self.statistics.is_some() { 1.0 - self.null_fraction() } else { 1.0 }
    }

    /// Returns the share of the rows whose value is neither NULL nor common.
    pub(super) fn uncommon(&self, statistics: &ColumnStatistics) -> f64 {
        (self.not_null() - statistics.common.iter().map(|(_, share)| share).sum::<f64>()).max(0.0)
    }

    /// Returns the share of the rows that have one particular value that is not common.
    fn one_uncommon(&self, statistics: &ColumnStatistics) -> f64 {
        self.uncommon(statistics) / (self.distinct - statistics.common.len() as f64).max(1.0)
    }

    /// Returns the share of the rows that equal `value`, which is `None` if it is not known.
    pub(super) fn equal(&self, value: Option<&Datum>) -> f64 {
        let average = self.not_null() / self.distinct;
        let (Some(statistics), Some(value)) = (self.statistics, value) else { return average };
        if value.is_null() {
            return 0.0;
        }
        match statistics.common.iter().find(|(common, _)| common == value) {
            Some((_, share)) => *share,
            None if is_beyond(statistics, value) => self.one_uncommon(statistics).max(average.min(GROWTH)),
            None => self.one_uncommon(statistics),
        }
    }

    /// Returns the share of the rows that are within the limits.
    pub(super) fn range(&self, lower: Option<&Limit>, upper: Option<&Limit>) -> f64 {
        let limits = || lower.into_iter().chain(upper);
        let unknown = limits().filter(|limit| limit.value.is_none()).count();
        let statistics = self.statistics.filter(|it| !it.histogram.is_empty() || !it.common.is_empty());
        let Some(statistics) = statistics.filter(|_| unknown < limits().count()) else {
            return [1.0, ONE_BOUND, TWO_BOUNDS][limits().count()];
        };
        if limits().any(|limit| limit.value.as_ref().is_some_and(Datum::is_null)) {
            return 0.0;
        }
        let (low, high) = (lower.and_then(|it| it.value.as_ref()), upper.and_then(|it| it.value.as_ref()));
        let is_included = |limit: Option<&Limit>| limit.is_some_and(|limit| limit.is_included);
        let start = low.map_or(0.0, |value| self.below(statistics, value, !is_included(lower)));
        let end = high.map_or(self.not_null(), |value| self.below(statistics, value, is_included(upper)));
        (end - start).max(added_share(statistics, low, high)) * if unknown > 0 { ONE_BOUND } else { 1.0 }
    }

    /// Returns the share of the rows that are less than `value`, or equal to it if `or_equal` is set.
    fn below(&self, statistics: &ColumnStatistics, value: &Datum, or_equal: bool) -> f64 {
        let is_below = |common: &Datum| common < value || (or_equal && common == value);
        let common: f64 = statistics.common.iter().filter(|(common, _)| is_below(common)).map(|(_, share)| share).sum();
        let (bounds, uncommon) = (&statistics.histogram, self.uncommon(statistics));
        let passed = bounds.partition_point(|bound| bound <= value);
        let position = match passed {
            _ if bounds.len() < 2 => 0.5,
            0 => return common,
            _ if passed == bounds.len() => 1.0,
            _ => {
                let within = position_between(&bounds[passed - 1], &bounds[passed], value);
                ((passed - 1) as f64 + within) / (bounds.len() - 1) as f64
            }
        };
        let itself = if or_equal { self.one_uncommon(statistics) } else { 0.0 };
        common + (uncommon * position + itself).min(uncommon)
    }
}

fn extremes(statistics: &ColumnStatistics) -> Option<(&Datum, &Datum)> {
    let ends = statistics.histogram.first().into_iter().chain(statistics.histogram.last());
    let values = ends.chain(statistics.common.iter().map(|(value, _)| value));
    values.clone().min().zip(values.max())
}

/// Returns whether `value` is a number or a time above all known values.
fn is_beyond(statistics: &ColumnStatistics, value: &Datum) -> bool {
    as_number(value).is_some() && extremes(statistics).is_some_and(|(_, last)| value > last)
}

/// Returns the share of the rows in a range that are assumed to have been added since the table was analyzed.
fn added_share(statistics: &ColumnStatistics, low: Option<&Datum>, high: Option<&Datum>) -> f64 {
    let Some(high) = high else { return GROWTH };
    if !is_beyond(statistics, high) {
        return 0.0;
    }
    // The new values are assumed to be as dense as the old ones.
    let width = |from: &Datum, to: &Datum| Some(as_number(to)? - as_number(from)?);
    let known = extremes(statistics).and_then(|(first, last)| width(first, last));
    match (low.and_then(|low| width(low, high)), known) {
        (Some(width), Some(known)) if known > 0.0 => (width / known).clamp(0.0, GROWTH),
        _ => GROWTH,
    }
}

/// Returns where `value` is between two bounds, from 0 to 1.
fn position_between(low: &Datum, high: &Datum, value: &Datum) -> f64 {
    let numbers = match [low, high, value].map(as_bytes) {
        [Some(low), Some(high), Some(value)] => {
            let shared = low.iter().zip(high).take_while(|(a, b)| a == b).count();
            let digits = |bytes: &[u8]| {
                let rest = bytes.iter().skip(shared).take(6).rev();
                Some(rest.fold(0.0, |sum, byte| (sum + f64::from(*byte)) / 256.0))
            };
            [low, high, value].map(digits)
        }
        _ => [low, high, value].map(as_number),
    };
    match numbers {
        [Some(low), Some(high), Some(value)] if low < high => ((value - low) / (high - low)).clamp(0.0, 1.0),
        _ => 0.5,
    }
}

fn as_bytes(value: &Datum) -> Option<&[u8]> {
    match value {
        Datum::Text(text) | Datum::Bpchar(text) => Some(text.as_bytes()),
        Datum::Bytes(bytes) => Some(&bytes[..]),
        Datum::Uuid(bytes) => Some(&bytes[..]),
        _ => None,
    }
}

/// Maps a value to a finite number that has the same order, if its type has distances.
pub(super) fn as_number(value: &Datum) -> Option<f64> {
    let number = match value {
        Datum::Int(value) | Datum::Time(value) | Datum::Timestamp(value) => *value as f64,
        Datum::Float(value) => *value,
        Datum::Numeric(value) => value.to_f64().ok()?,
        Datum::Date(days) => f64::from(*days),
        Datum::Interval(interval) => interval.total_micros() as f64,
        Datum::TimeWithZone(time) => time.utc_micros() as f64,
        Datum::Inet(value) => value.network().bits() as f64 + f64::from(value.width()).exp2(),
        _ => return None,
    };
    // The difference of two such numbers is finite too.
    (number.abs() < f64::MAX / 2.0).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tenth of the rows is NULL, and half have the value 7. The others are spread evenly from 0 to 1000.
    fn statistics() -> ColumnStatistics {
        let (common, histogram) = (vec![(Datum::Int(7), 0.5)], [0, 500, 1000].map(Datum::Int).to_vec());
        ColumnStatistics {
            null_fraction: 0.1,
            distinct: 1001.0,
            common,
            histogram,
            ..ColumnStatistics::new(Type::INT4)
        }
    }

    #[test]
    fn shares_follow_the_common_values_and_the_histogram() {
        let statistics = statistics();
        let values = Distribution::new(Type::INT4, 1e6, None, Some(&statistics));
        let limit = |value: Option<i64>| value.map(|value| Limit { value: Some(Datum::Int(value)), is_included: true });
        let range = |low, high| values.range(limit(low).as_ref(), limit(high).as_ref());
        for (share, expected) in [
            (values.equal(Some(&Datum::Int(7))), 0.5),
            (values.equal(Some(&Datum::Int(8))), 0.0004),
            (values.equal(None), 0.0009),
            (range(Some(250), Some(749)), 0.2),
            (range(None, Some(249)), 0.6),
            (range(Some(300), Some(300)), 0.0004),
            // A growing key has rows beyond the last bucket.
            (range(Some(2000), None), GROWTH),
            (range(Some(2000), Some(2002)), 0.002),
            (values.equal(Some(&Datum::Int(2000))), 0.0009),
        ] {
            assert!((share / expected - 1.0).abs() < 0.01, "{share} instead of {expected}");
        }
    }
}
