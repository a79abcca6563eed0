//! The aggregates that are called with `WITHIN GROUP` (PostgreSQL manual, section 9.21).
//!
//! The sorted value is their last argument. The executor sorts the rows, on disk if necessary, leaves out NULLs, and
//! announces the number of rows first. The states therefore keep only the values that the result needs.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{Array, Datum, Type, to_text};

use super::aggregate::aggregate;
use super::declared::*;
use super::{Accumulator, Args, Body, Declared, Function};
use crate::context::Environment;

const FLOAT8_ARRAY: Declared = Declared::Exact(Type::FLOAT8.array());
const INTERVAL_ARRAY: Declared = Declared::Exact(Type::INTERVAL.array());

pub(super) const FUNCTIONS: &[Function] = &[
    aggregate!("mode", [ELEMENT], ELEMENT, Mode::default()).ordered_set(),
    aggregate!("percentile_disc", [FLOAT8, ELEMENT], ELEMENT, Percentiles::default()).ordered_set(),
    aggregate!("percentile_disc", [FLOAT8_ARRAY, ELEMENT], ARRAY, Percentiles::default()).ordered_set(),
    aggregate!("percentile_cont", [FLOAT8, FLOAT8], FLOAT8, Percentiles::continuous()).ordered_set(),
    aggregate!("percentile_cont", [FLOAT8, INTERVAL], INTERVAL, Percentiles::continuous()).ordered_set(),
    aggregate!("percentile_cont", [FLOAT8_ARRAY, FLOAT8], FLOAT8_ARRAY, Percentiles::continuous()).ordered_set(),
    aggregate!("percentile_cont", [FLOAT8_ARRAY, INTERVAL], INTERVAL_ARRAY, Percentiles::continuous()).ordered_set(),
];

/// Finds the most frequent value, or the first of several.
#[derive(Default)]
struct Mode {
    /// A value and its number of rows.
    best: (Datum, u64),
    current: (Datum, u64),
    bytes: usize,
}

impl Accumulator for Mode {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        if self.current.0 != args[0] {
            self.current = (args[0].clone(), 0);
            self.bytes = self.bytes.max(2 * args[0].size_bytes());
        }
        self.current.1 += 1;
        if self.current.1 > self.best.1 {
            self.best = self.current.clone();
        }
        Ok(())
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        Ok(self.best.0.clone())
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes
    }
}

/// Finds the values at one fraction of the rows, or at an array of them.
#[derive(Default)]
struct Percentiles {
    /// Whether a position between two rows is interpolated, instead of rounded up.
    is_continuous: bool,
    /// The number of rows in total, and of those that have been added.
    rows: u64,
    added: u64,
    /// The first argument, or NULL before the first row.
    fractions: Datum,
    /// The numbers of the rows that the result needs, from 0 and in ascending order.
    wanted: Vec<u64>,
    /// The values of those among `wanted` that have been added.
    values: Vec<Datum>,
    bytes: usize,
}

impl Percentiles {
    fn continuous() -> Self {
        Self { is_continuous: true, ..Self::default() }
    }

    /// Returns the number of the row at a fraction. It need not be whole.
    fn position(&self, fraction: f64) -> f64 {
        let rows = self.rows as f64;
        if self.is_continuous { fraction * (rows - 1.0) } else { (fraction * rows).ceil() - 1.0 }.max(0.0)
    }

    fn start(&mut self, fractions: &Datum, env: &Environment) -> Result<()> {
        let list = if let Datum::Array(array) = fractions { &array.elements } else { std::slice::from_ref(fractions) };
        for fraction in list.iter().filter(|fraction| !fraction.is_null()) {
            if !(0.0..=1.0).contains(&fraction.as_float()?) {
                let text = to_text(fraction, Type::FLOAT8, env)?;
                return Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "percentile value {text} is not between 0 and 1"));
            }
            let position = self.position(fraction.as_float()?);
            self.wanted.extend([position.floor() as u64, position.ceil() as u64]);
        }
        self.wanted.sort_unstable();
        self.wanted.dedup();
        self.wanted.shrink_to_fit();
        self.bytes = fractions.size_bytes() + size_of_val(&self.wanted[..]);
        self.fractions = fractions.clone();
        Ok(())
    }

    fn value_at(&self, fraction: &Datum) -> Result<Datum> {
        if fraction.is_null() {
            return Ok(Datum::Null);
        }
        let position = self.position(fraction.as_float()?);
        let row = |number: f64| self.values.get(self.wanted.partition_point(|wanted| *wanted < number as u64));
        let (Some(low), Some(high)) = (row(position.floor()), row(position.ceil())) else { return Ok(Datum::Null) };
        Ok(match (low, position.fract()) {
            (_, 0.0) => low.clone(),
            (Datum::Interval(low), weight) => low.add(high.as_interval()?.sub(*low)?.mul(weight)?)?.into(),
            (low, weight) => (low.as_float()? + weight * (high.as_float()? - low.as_float()?)).into(),
        })
    }
}

impl Accumulator for Percentiles {
    fn expect_rows(&mut self, count: u64) {
        self.rows += count;
    }

    fn add(&mut self, args: Args<'_>) -> Result<()> {
        if self.added == 0 {
            self.start(&args[0], args.env)?;
        }
        if self.wanted.get(self.values.len()) == Some(&self.added) {
            self.bytes += args[1].size_bytes();
            self.values.push(args[1].clone());
        }
        self.added += 1;
        Ok(())
    }

    fn result(&self, env: &Environment) -> Result<Datum> {
        let Datum::Array(array) = &self.fractions else { return self.value_at(&self.fractions) };
        let values = array.elements.iter().map(|fraction| self.value_at(fraction)).collect::<Result<Vec<_>>>()?;
        let elements = super::limit::collect_values(values, env)?;
        Ok(Datum::Array(Arc::new(Array { elements, lower_bound: array.lower_bound })))
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes
    }
}
