//! Summarizes a stream of values in bounded memory.
//!
//! The numbers of rows, NULLs and distinct values come from all values. The common values and the histogram come from a
//! sample, in the way of PostgreSQL's `compute_scalar_stats`. The result depends only on the values and their order.

use std::cmp::Reverse;
use std::hash::BuildHasher;

use flotilla_sql_types::schema::ColumnStatistics;
use flotilla_sql_types::value::{BaseType, Datum, Type};
use rustc_hash::FxBuildHasher;

/// Maximum number of values in a sample. This is PostgreSQL's default.
const SAMPLE_VALUES_MAX: usize = 30_000;
/// Maximum number of common values, and of buckets.
const LIST_LENGTH_MAX: usize = 100;
/// Maximum size of a value that may be listed, in the steps of [`Datum::work_steps`]: about 256 bytes.
const LISTED_STEPS_MAX: usize = size_of::<Datum>() + 256;
/// The number of times that a value must occur in an incomplete sample before its frequency is trusted.
const COMMON_COUNT_MIN: f64 = 10.0;
/// A sketch has two to the power of this many registers, which gives a standard error of 1.6%.
const PRECISION: u32 = 12;
/// A count is taken to be exact if the sketch is within this factor of it, which is about three standard errors.
const SKETCH_TOLERANCE: f64 = 1.05;

/// Spreads the bits of a number (the finalizer of SplitMix64).
pub(super) const fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Estimates the number of distinct hashes (Flajolet et al., "HyperLogLog", 2007).
pub(super) struct Sketch(Vec<u8>);

impl Sketch {
    pub(super) const BYTES: usize = 1 << PRECISION;

    pub(super) fn new() -> Self {
        Self(vec![0; Self::BYTES])
    }

    pub(super) fn add(&mut self, hash: u64) {
        let register = &mut self.0[(hash >> (u64::BITS - PRECISION)) as usize];
        *register = (*register).max((hash << PRECISION).leading_zeros() as u8 + 1);
    }

    /// Returns an estimate between `min` and `max`, which are known bounds. With `may_be_unique`, an estimate that is
    /// close to `max` becomes `max`.
    pub(super) fn estimate(&self, min: f64, max: f64, may_be_unique: bool) -> f64 {
        let registers = Self::BYTES as f64;
        let sum: f64 = self.0.iter().map(|rank| 0.5_f64.powi(i32::from(*rank))).sum();
        let mut estimate = 0.7213 / (1.0 + 1.079 / registers) * registers * registers / sum;
        let empty = self.0.iter().filter(|rank| **rank == 0).count() as f64;
        if estimate <= 2.5 * registers && empty > 0.0 {
            estimate = registers * (registers / empty).ln();
        }
        if may_be_unique && estimate * SKETCH_TOLERANCE >= max {
            max
        } else if estimate <= min * SKETCH_TOLERANCE {
            min
        } else {
            estimate.round().min(max)
        }
    }
}

/// The values of one column or index expression so far.
pub(super) struct Distribution {
    ty: Type,
    /// The size of each value, if it does not depend on the value.
    fixed_bytes: Option<usize>,
    rows: u64,
    nulls: u64,
    /// The number of values that may be in the sample.
    listable: u64,
    value_bytes: u64,
    sketch: Sketch,
    /// The listable values whose *level* is at least `level`, in the order of the rows. A value's level is at least `n`
    /// with a probability of 2^-n, so raising `level` halves the sample and keeps it uniform.
    sample: Vec<(u32, Datum)>,
    level: u32,
    sample_bytes: usize,
    sample_bytes_max: usize,
}

impl Distribution {
    pub(super) fn new(ty: Type, sample_bytes_max: usize) -> Self {
        let fixed_bytes = match ty.base {
            _ if ty.is_array => None,
            BaseType::Numeric => Some(8),
            base => usize::try_from(base.info().length).ok(),
        };
        Self {
            ty,
            fixed_bytes,
            rows: 0,
            nulls: 0,
            listable: 0,
            value_bytes: 0,
            sketch: Sketch::new(),
            sample: Vec::new(),
            level: 0,
            sample_bytes: 0,
            sample_bytes_max,
        }
    }

    /// Estimates the memory in use, in bytes.
    pub(super) const fn size_bytes(&self) -> usize {
        Sketch::BYTES + self.sample_bytes
    }

    /// Adds the value of the next row, and returns its hash.
    pub(super) fn add(&mut self, value: &Datum) -> u64 {
        self.rows += 1;
        if value.is_null() {
            self.nulls += 1;
            return 0;
        }
        let hash = mix(FxBuildHasher.hash_one(value));
        self.sketch.add(hash);
        let bytes = self.fixed_bytes.unwrap_or_else(|| match value {
            Datum::Text(text) | Datum::Bpchar(text) => text.len() + 1,
            Datum::Bytes(bytes) => bytes.len() + 1,
            other => other.size_bytes(),
        });
        self.value_bytes += bytes as u64;
        if !self.ty.is_array && self.ty.is_comparable() && value.work_steps() <= LISTED_STEPS_MAX {
            self.listable += 1;
            let level = mix(self.rows).leading_zeros();
            if level >= self.level {
                self.add_to_sample(level, value);
            }
        }
        hash
    }

    fn add_to_sample(&mut self, level: u32, value: &Datum) {
        // The vector may be half empty.
        let bytes = |value: &Datum| value.size_bytes() + size_of::<(u64, u64, Datum)>();
        self.sample.push((level, value.clone()));
        self.sample_bytes += bytes(value);
        while self.sample.len() > SAMPLE_VALUES_MAX || self.sample_bytes > self.sample_bytes_max {
            self.level += 1;
            let lowest = self.level;
            self.sample.retain(|(level, _)| *level >= lowest);
            self.sample_bytes = self.sample.iter().map(|(_, value)| bytes(value)).sum();
        }
    }

    /// Computes the statistics. Their two lists take about `list_bytes_max` at most.
    pub(super) fn finish(self, list_bytes_max: usize) -> ColumnStatistics {
        let mut statistics = ColumnStatistics::new(self.ty);
        let (rows, values, sampled) = (self.rows as f64, (self.rows - self.nulls) as f64, self.sample.len());
        statistics.null_fraction = self.nulls as f64 / rows.max(1.0);
        statistics.average_bytes = self.value_bytes as f64 / values.max(1.0);
        let mut sorted: Vec<(&Datum, usize)> = self.sample.iter().map(|(_, value)| value).zip(0..).collect();
        sorted.sort_unstable();
        let mut groups: Vec<&[(&Datum, usize)]> = sorted.chunk_by(|a, b| a.0 == b.0).collect();
        let (seen, is_complete) = (groups.len(), sampled as u64 == self.rows - self.nulls);
        statistics.distinct =
            if is_complete { seen as f64 } else { self.sketch.estimate(seen as f64, values, seen == sampled) };
        if sampled == 0 {
            return statistics;
        }
        statistics.correlation = correlation(&sorted);

        let value_bytes = sorted.iter().map(|(value, _)| value.size_bytes()).sum::<usize>() / sampled;
        let length_max = (list_bytes_max / (2 * value_bytes)).clamp(1, LIST_LENGTH_MAX);
        // In an incomplete sample, some values exceed the average by chance.
        let average = sampled as f64 / statistics.distinct;
        let lists_all = seen <= length_max && groups.iter().all(|group| group.len() > 1);
        let count_min =
            if is_complete || lists_all { 2.0 } else { (average + 3.0 * average.sqrt()).max(COMMON_COUNT_MIN) };
        groups.sort_by_key(|group| Reverse(group.len()));
        let common = groups.iter().take(length_max).take_while(|group| group.len() as f64 >= count_min).count();
        let fraction = |count: usize| count as f64 / sampled as f64 * self.listable as f64 / rows;
        statistics.common = groups[..common].iter().map(|group| (group[0].0.clone(), fraction(group.len()))).collect();

        let others = &mut groups[common..];
        others.sort_by(|a, b| a[0].0.cmp(b[0].0));
        let buckets = others.len().saturating_sub(1).min(length_max);
        let others: Vec<&Datum> = others.iter().flat_map(|group| group.iter().map(|(value, _)| *value)).collect();
        if buckets > 0 {
            let bound = |number: usize| others[number * (others.len() - 1) / buckets].clone();
            statistics.histogram = (0..=buckets).map(bound).collect();
        }
        statistics
    }
}

/// Returns Spearman's rank correlation between the order of `sorted` and the positions in it.
fn correlation(sorted: &[(&Datum, usize)]) -> f64 {
    let count = sorted.len() as f64;
    let squares: f64 = sorted.iter().enumerate().map(|(rank, (_, at))| (rank.abs_diff(*at) as f64).powi(2)).sum();
    1.0 - 6.0 * squares / (count * (count * count - 1.0)).max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(rows: i64, sample_bytes_max: usize, value: impl Fn(i64) -> Option<i64>) -> ColumnStatistics {
        let mut distribution = Distribution::new(Type::INT8, sample_bytes_max);
        for row in 0..rows {
            distribution.add(&value(row).into());
            assert!(distribution.size_bytes() <= Sketch::BYTES + sample_bytes_max);
        }
        distribution.finish(1 << 20)
    }

    #[test]
    fn a_small_column_is_described_exactly() {
        let values = [Some(9), Some(7), None, Some(7), Some(3), Some(7), Some(1), None];
        let statistics = summarize(8, 1 << 20, |row| values[row as usize]);
        assert_eq!((statistics.null_fraction, statistics.distinct, statistics.average_bytes), (0.25, 4.0, 8.0));
        assert_eq!(statistics.common, [(Datum::Int(7), 0.375)]);
        assert_eq!(statistics.histogram, [1, 3, 9].map(Datum::Int));
        assert_eq!(summarize(0, 1 << 20, Some).distinct, 0.0);
        assert_eq!(summarize(5, 1 << 20, |_| None).null_fraction, 1.0);
    }

    #[test]
    fn a_small_sample_estimates_a_large_column() {
        // A quarter of the rows have one value, and the others have 30,000 in descending order.
        let statistics = summarize(120_000, 256 << 10, |row| Some(if row % 4 == 0 { 1 } else { -row / 4 }));
        assert!((28_000.0..32_000.0).contains(&statistics.distinct), "{}", statistics.distinct);
        let [(Datum::Int(1), fraction)] = statistics.common[..] else { panic!("{:?}", statistics.common) };
        assert!((0.2..0.3).contains(&fraction) && statistics.correlation < 0.0, "{statistics:?}");
        assert!(statistics.histogram.len() == 101 && statistics.histogram.is_sorted());
        assert!((-17_000..-13_000).contains(&statistics.histogram[50].as_int().unwrap()));

        let unique = summarize(50_000, 64 << 10, Some);
        assert_eq!((unique.distinct, unique.correlation, unique.common.len()), (50_000.0, 1.0, 0));
    }

    #[test]
    fn large_values_are_counted_but_not_kept() {
        let mut distribution = Distribution::new(Type::TEXT, 1 << 20);
        for row in 0..40 {
            distribution.add(&Datum::text(if row < 10 { "short".to_owned() } else { format!("{row:1000}") }));
        }
        let statistics = distribution.finish(1 << 20);
        assert_eq!(statistics.common, [(Datum::text("short"), 0.25)]);
        assert!(statistics.histogram.is_empty() && (29.0..=33.0).contains(&statistics.distinct), "{statistics:?}");
    }
}
