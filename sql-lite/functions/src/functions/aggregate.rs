//! Aggregates, and the signatures of the window functions. The JSON aggregates are with the JSON functions.
//!
//! Result types, scales and rounding are PostgreSQL's. Integers are summed in 128 bits, so only a final result can
//! overflow.
//!
//! Most aggregates can be computed in parts ([`Function::stages`]). The result is the same for any division of the
//! rows, except for the rounding of sums of floats, as in PostgreSQL's parallel plans.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bigdecimal::BigDecimal;
use bigdecimal::num_bigint::BigInt;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{Datum, FormatContext, Numeric, NumericSum, ROW_BYTES_MAX, reserve_items};

use super::declared::*;
use super::{Accumulator, Args, Body, Declared, Function, WindowFunction};
use crate::context::Environment;

/// Declares an aggregate whose groups start in the given state.
macro_rules! aggregate {
    ($name:expr, [$($parameter:expr),*], $result:expr, $state:expr) => {
        Function::new($name, &[$($parameter),*], $result, Body::Aggregate(|| $crate::functions::states(|| $state)))
    };
}
pub(super) use aggregate;

/// Like [`aggregate`], for a state that is [`Combinable`].
macro_rules! combinable {
    ($name:expr, [$($parameter:expr),*], $result:expr, $state:expr) => {
        Function {
            stages: Some(&[
                aggregate!(concat!("partial_", $name), [$($parameter),*], ANY, Partial($state)),
                aggregate!($name, [ANY], $result, Final($state)),
            ]),
            ..aggregate!($name, [$($parameter),*], $result, $state)
        }
    };
}

pub(super) const FUNCTIONS: &[Function] = &[
    combinable!("count", [], INT8, Count(0)),
    combinable!("count", [ANY], INT8, Count(0)),
    combinable!("sum", [INT2], INT8, IntegerSum::new(bigint_sum)),
    combinable!("sum", [INT4], INT8, IntegerSum::new(bigint_sum)),
    combinable!("sum", [INT8], NUMERIC, IntegerSum::new(|sum, _| Ok(Numeric::from(sum).into()))),
    combinable!("sum", [FLOAT4], FLOAT4, Fold::new(add_reals)),
    combinable!("sum", [FLOAT8], FLOAT8, Fold::new(add)),
    combinable!("sum", [NUMERIC], NUMERIC, ExactSum::new(|sum, _| Ok(sum))),
    combinable!("sum", [INTERVAL], INTERVAL, Fold::new(add)),
    combinable!("avg", [INT2], NUMERIC, IntegerSum::new(integer_mean)),
    combinable!("avg", [INT4], NUMERIC, IntegerSum::new(integer_mean)),
    combinable!("avg", [INT8], NUMERIC, IntegerSum::new(integer_mean)),
    combinable!("avg", [FLOAT4], FLOAT8, Mean::new()),
    combinable!("avg", [FLOAT8], FLOAT8, Mean::new()),
    combinable!("avg", [NUMERIC], NUMERIC, ExactSum::new(|sum, count| sum.div(&numeric(count)))),
    combinable!("avg", [INTERVAL], INTERVAL, Mean::new()),
    combinable!("bool_and", [BOOL], BOOL, Extreme::new(Ordering::Less)),
    combinable!("every", [BOOL], BOOL, Extreme::new(Ordering::Less)),
    combinable!("bool_or", [BOOL], BOOL, Extreme::new(Ordering::Greater)),
    aggregate!("string_agg", [TEXT, TEXT], TEXT, Concatenation::default()),
    aggregate!("string_agg", [BYTEA, BYTEA], BYTEA, Concatenation { is_binary: true, bytes: None }),
    aggregate!("array_agg", [ELEMENT], ARRAY, Elements::default()).called_on_null(),
    window("row_number", &[], INT8, WindowFunction::RowNumber),
    window("rank", &[], INT8, WindowFunction::Rank),
    window("dense_rank", &[], INT8, WindowFunction::DenseRank),
    window("percent_rank", &[], FLOAT8, WindowFunction::PercentRank),
    window("cume_dist", &[], FLOAT8, WindowFunction::CumeDist),
    window("ntile", &[INT4], INT4, WindowFunction::Ntile),
    window("lag", &[ELEMENT], ELEMENT, WindowFunction::Lag),
    window("lag", &[ELEMENT, INT4], ELEMENT, WindowFunction::Lag),
    window("lag", &[ELEMENT, INT4, ELEMENT], ELEMENT, WindowFunction::Lag),
    window("lead", &[ELEMENT], ELEMENT, WindowFunction::Lead),
    window("lead", &[ELEMENT, INT4], ELEMENT, WindowFunction::Lead),
    window("lead", &[ELEMENT, INT4, ELEMENT], ELEMENT, WindowFunction::Lead),
    window("first_value", &[ELEMENT], ELEMENT, WindowFunction::FirstValue),
    window("last_value", &[ELEMENT], ELEMENT, WindowFunction::LastValue),
    window("nth_value", &[ELEMENT, INT4], ELEMENT, WindowFunction::NthValue),
];

macro_rules! extremes {
    ($($ty:ident)*) => {
        &[$(
            combinable!("min", [$ty], $ty, Extreme::new(Ordering::Less)),
            combinable!("max", [$ty], $ty, Extreme::new(Ordering::Greater)),
        )*]
    };
}

pub(super) const EXTREMES: &[Function] = extremes! {
    INT2 INT4 INT8 FLOAT4 FLOAT8 NUMERIC OID TEXT BPCHAR DATE TIME TIMETZ TIMESTAMP TIMESTAMPTZ INTERVAL INET ARRAY
    ENUM PG_LSN
};

macro_rules! bitwise {
    ($($ty:ident)*) => {
        &[$(
            combinable!("bit_and", [$ty], $ty, Fold::new(|a, b| Ok((a.as_int()? & b.as_int()?).into()))),
            combinable!("bit_or", [$ty], $ty, Fold::new(|a, b| Ok((a.as_int()? | b.as_int()?).into()))),
            combinable!("bit_xor", [$ty], $ty, Fold::new(|a, b| Ok((a.as_int()? ^ b.as_int()?).into()))),
        )*]
    };
}

pub(super) const BITWISE: &[Function] = bitwise!(INT2 INT4 INT8);

macro_rules! statistics {
    ($($ty:ident => $result:ident by $declare:ident $state:ident,)*) => {
        &[$(
            $declare!("variance", [$ty], $result, $state::new(Spread::SAMPLE_VARIANCE)),
            $declare!("var_samp", [$ty], $result, $state::new(Spread::SAMPLE_VARIANCE)),
            $declare!("var_pop", [$ty], $result, $state::new(Spread::POPULATION_VARIANCE)),
            $declare!("stddev", [$ty], $result, $state::new(Spread::SAMPLE_DEVIATION)),
            $declare!("stddev_samp", [$ty], $result, $state::new(Spread::SAMPLE_DEVIATION)),
            $declare!("stddev_pop", [$ty], $result, $state::new(Spread::POPULATION_DEVIATION)),
        )*]
    };
}

pub(super) const STATISTICS: &[Function] = statistics! {
    INT2 => NUMERIC by combinable ExactSpread,
    INT4 => NUMERIC by combinable ExactSpread,
    INT8 => NUMERIC by combinable ExactSpread,
    NUMERIC => NUMERIC by combinable ExactSpread,
    FLOAT4 => FLOAT8 by aggregate FloatSpread,
    FLOAT8 => FLOAT8 by aggregate FloatSpread,
};

const fn window(
    name: &'static str,
    parameters: &'static [Declared],
    result: Declared,
    kind: WindowFunction,
) -> Function {
    Function::new(name, parameters, result, Body::Window(kind)).called_on_null()
}

/// A state that can absorb the state of later rows.
trait Combinable: Accumulator {
    /// Returns the state as a value, or NULL if there were no rows.
    fn state(&self) -> Result<Datum>;
    /// Adds a result of `state` that is not NULL, which is the only element of `args`.
    fn combine(&mut self, args: Args<'_>) -> Result<()>;
}

/// The first stage of an aggregate.
struct Partial<T>(T);

impl<T: Combinable> Accumulator for Partial<T> {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        self.0.add(args)
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        self.0.state()
    }

    fn size_bytes(&self) -> usize {
        self.0.size_bytes()
    }
}

/// The second stage of an aggregate.
struct Final<T>(T);

impl<T: Combinable> Accumulator for Final<T> {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        self.0.combine(args)
    }

    fn result(&self, env: &Environment) -> Result<Datum> {
        self.0.result(env)
    }

    fn size_bytes(&self) -> usize {
        self.0.size_bytes()
    }
}

/// Returns the state of `count` rows that consists of that count and `parts`.
fn counted_state<const N: usize>(count: i64, parts: [Datum; N]) -> Datum {
    if count == 0 { Datum::Null } else { Datum::array([count.into()].into_iter().chain(parts).collect()) }
}

/// Undoes [`counted_state`].
fn counted_parts<const N: usize>(state: &Datum) -> Result<(i64, &[Datum; N])> {
    let invalid = || SqlError::internal("the state of an aggregate has the wrong length");
    let (count, parts) = state.as_array()?.elements.split_first().ok_or_else(invalid)?;
    Ok((count.as_int()?, parts.try_into().map_err(|_| invalid())?))
}

struct Count(i64);

impl Combinable for Count {
    fn state(&self) -> Result<Datum> {
        Ok((self.0 > 0).then_some(self.0).into())
    }

    fn combine(&mut self, args: Args<'_>) -> Result<()> {
        self.0 += args[0].as_int()?;
        Ok(())
    }
}

impl Accumulator for Count {
    fn add(&mut self, _: Args<'_>) -> Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn remove(&mut self, _: Args<'_>) -> Result<bool> {
        self.0 -= 1;
        Ok(true)
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        Ok(self.0.into())
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

struct IntegerSum {
    sum: i128,
    count: i64,
    /// Computes the result from the sum and the count, which is positive.
    finish: fn(i128, i64) -> Result<Datum>,
}

impl IntegerSum {
    const fn new(finish: fn(i128, i64) -> Result<Datum>) -> Self {
        Self { sum: 0, count: 0, finish }
    }
}

impl Accumulator for IntegerSum {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        self.sum += i128::from(args[0].as_int()?);
        self.count += 1;
        Ok(())
    }

    fn remove(&mut self, args: Args<'_>) -> Result<bool> {
        self.sum -= i128::from(args[0].as_int()?);
        self.count -= 1;
        Ok(true)
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        if self.count == 0 { Ok(Datum::Null) } else { (self.finish)(self.sum, self.count) }
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

impl Combinable for IntegerSum {
    fn state(&self) -> Result<Datum> {
        Ok(counted_state(self.count, [((self.sum >> 64) as i64).into(), (self.sum as i64).into()]))
    }

    fn combine(&mut self, args: Args<'_>) -> Result<()> {
        let (count, [high, low]) = counted_parts::<2>(&args[0])?;
        self.sum += (i128::from(high.as_int()?) << 64) | i128::from(low.as_int()?.cast_unsigned());
        self.count += count;
        Ok(())
    }
}

/// The largest scale of the finite values in a state, which the result has too, and the number of values that have it.
#[derive(Default)]
struct LargestScale {
    scale: i64,
    count: i64,
}

impl LargestScale {
    fn add(&mut self, value: &Numeric) {
        match value.scale() {
            Some(scale) if scale == self.scale => self.count += 1,
            Some(scale) if scale > self.scale => *self = Self { scale, count: 1 },
            _ => {}
        }
    }

    /// Returns whether subtracting `value` from a sum gives exactly the sum of the other values.
    fn remove(&mut self, value: &Numeric) -> bool {
        self.count -= i64::from(value.scale() == Some(self.scale));
        value.is_finite() && self.count > 0
    }
}

/// The sum or the mean of `numeric` values.
struct ExactSum {
    sum: NumericSum,
    count: i64,
    scale: LargestScale,
    /// Computes the result from the sum and the count, which is positive.
    finish: fn(Numeric, i64) -> Result<Numeric>,
}

impl ExactSum {
    fn new(finish: fn(Numeric, i64) -> Result<Numeric>) -> Self {
        Self { sum: NumericSum::default(), count: 0, scale: LargestScale::default(), finish }
    }
}

impl Accumulator for ExactSum {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        let value = args[0].as_numeric()?;
        self.scale.add(value);
        self.count += 1;
        self.sum.add(value)
    }

    fn remove(&mut self, args: Args<'_>) -> Result<bool> {
        let value = args[0].as_numeric()?;
        self.count -= 1;
        self.sum.add(&value.neg())?;
        Ok(self.scale.remove(value))
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        if self.count == 0 { Ok(Datum::Null) } else { (self.finish)(self.sum.total()?, self.count).map(Datum::from) }
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.sum.heap_bytes()
    }
}

impl Combinable for ExactSum {
    fn state(&self) -> Result<Datum> {
        Ok(counted_state(self.count, [self.sum.total()?.into()]))
    }

    fn combine(&mut self, args: Args<'_>) -> Result<()> {
        let (count, [sum]) = counted_parts::<1>(&args[0])?;
        self.count += count;
        self.sum.add(sum.as_numeric()?)
    }
}

fn bigint_sum(sum: i128, _: i64) -> Result<Datum> {
    i64::try_from(sum).map(Datum::Int).map_err(|_| error!(NUMERIC_VALUE_OUT_OF_RANGE, "bigint out of range"))
}

fn integer_mean(sum: i128, count: i64) -> Result<Datum> {
    Ok(Numeric::from(sum).div(&numeric(count))?.into())
}

fn numeric(value: i64) -> Numeric {
    i128::from(value).into()
}

/// Combines the values pairwise, starting with the first.
struct Fold {
    value: Datum,
    combine: fn(&Datum, &Datum) -> Result<Datum>,
}

impl Fold {
    const fn new(combine: fn(&Datum, &Datum) -> Result<Datum>) -> Self {
        Self { value: Datum::Null, combine }
    }
}

impl Accumulator for Fold {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        self.value = if self.value.is_null() { args[0].clone() } else { (self.combine)(&self.value, &args[0])? };
        Ok(())
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        Ok(self.value.clone())
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.value.size_bytes()
    }
}

impl Combinable for Fold {
    fn state(&self) -> Result<Datum> {
        Ok(self.value.clone())
    }

    fn combine(&mut self, args: Args<'_>) -> Result<()> {
        self.add(args)
    }
}

fn add(sum: &Datum, value: &Datum) -> Result<Datum> {
    Ok(match sum {
        Datum::Interval(sum) => sum.add(value.as_interval()?)?.into(),
        sum => {
            let (a, b) = (sum.as_float()?, value.as_float()?);
            check_overflow(a + b, a, b)?.into()
        }
    })
}

fn add_reals(sum: &Datum, value: &Datum) -> Result<Datum> {
    let (a, b) = (sum.as_float()?, value.as_float()?);
    Ok(check_overflow((a as f32 + b as f32).into(), a, b)?.into())
}

/// Returns `result`, unless it is infinite although both of its operands are finite.
pub(super) fn check_overflow(result: f64, a: f64, b: f64) -> Result<f64> {
    if result.is_infinite() && a.is_finite() && b.is_finite() {
        return Err(error!(NUMERIC_VALUE_OUT_OF_RANGE, "value out of range: overflow"));
    }
    Ok(result)
}

struct Mean {
    sum: Fold,
    count: i64,
}

impl Mean {
    const fn new() -> Self {
        Self { sum: Fold::new(add), count: 0 }
    }
}

impl Accumulator for Mean {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        self.count += 1;
        self.sum.add(args)
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        Ok(match &self.sum.value {
            Datum::Null => Datum::Null,
            Datum::Interval(sum) => sum.div(self.count as f64)?.into(),
            // PostgreSQL's sum for a mean starts at 0, so it is never -0.
            sum => ((0.0 + sum.as_float()?) / self.count as f64).into(),
        })
    }

    fn size_bytes(&self) -> usize {
        size_of::<i64>() + self.sum.size_bytes()
    }
}

impl Combinable for Mean {
    fn state(&self) -> Result<Datum> {
        Ok(counted_state(self.count, [self.sum.value.clone()]))
    }

    fn combine(&mut self, args: Args<'_>) -> Result<()> {
        let (count, sum) = counted_parts::<1>(&args[0])?;
        self.count += count;
        self.sum.add(Args { values: sum, ..args })
    }
}

/// The least or the greatest value.
struct Extreme {
    best: Datum,
    best_bytes: usize,
    /// How the result compares to the other values.
    order: Ordering,
    /// Set in a window frame that moves.
    candidates: Option<Box<Candidates>>,
}

/// Returns whether `later` is a better result than `earlier`. Of equal values, such as 1.0 and 1.00, PostgreSQL returns
/// the last, except for `char(n)`.
fn replaces(later: &Datum, earlier: &Datum, order: Ordering) -> bool {
    match later.cmp(earlier) {
        Ordering::Equal => !matches!(later, Datum::Bpchar(_)),
        unequal => unequal == order,
    }
}

/// The values that can still become the result as older ones are removed: those that are better than all later ones.
#[derive(Default)]
struct Candidates {
    /// From the oldest and best on, each with the number of values that were added before it.
    values: VecDeque<(Datum, u64)>,
    bytes: usize,
    /// Whether there are further ones after `values`, which did not fit.
    is_truncated: bool,
    added: u64,
    removed: u64,
}

impl Candidates {
    const BYTES_MAX: usize = 256 << 10;

    fn add(&mut self, value: &Datum, order: Ordering) {
        while self.values.back().is_some_and(|(last, _)| replaces(value, last, order)) {
            self.bytes -= self.values.pop_back().map_or(0, |(last, _)| last.size_bytes());
            // The new value is also better than those that did not fit.
            self.is_truncated = false;
        }
        self.is_truncated |= self.bytes >= Self::BYTES_MAX;
        if !self.is_truncated {
            self.bytes += value.size_bytes();
            self.values.push_back((value.clone(), self.added));
        }
        self.added += 1;
    }

    /// Removes the oldest value. Returns the best remaining one, or NULL, if that is known.
    fn remove(&mut self) -> Option<Datum> {
        if self.values.front().is_some_and(|(_, number)| *number == self.removed) {
            self.bytes -= self.values.pop_front().map_or(0, |(first, _)| first.size_bytes());
        }
        self.removed += 1;
        let best = self.values.front().map(|(best, _)| best.clone());
        best.or((!self.is_truncated).then_some(Datum::Null))
    }
}

impl Extreme {
    const fn new(order: Ordering) -> Self {
        Self { best: Datum::Null, best_bytes: 0, order, candidates: None }
    }
}

impl Accumulator for Extreme {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        if self.best.is_null() || replaces(&args[0], &self.best, self.order) {
            self.best = args[0].clone();
            self.best_bytes = self.best.size_bytes();
        }
        if let Some(candidates) = &mut self.candidates {
            candidates.add(&args[0], self.order);
        }
        Ok(())
    }

    fn expect_removals(&mut self) {
        self.candidates = Some(Box::default());
    }

    fn remove(&mut self, _: Args<'_>) -> Result<bool> {
        let Some(best) = self.candidates.as_mut().and_then(|candidates| candidates.remove()) else { return Ok(false) };
        (self.best_bytes, self.best) = (best.size_bytes(), best);
        Ok(true)
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        Ok(self.best.clone())
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.best_bytes + self.candidates.as_ref().map_or(0, |candidates| 2 * candidates.bytes)
    }
}

impl Combinable for Extreme {
    fn state(&self) -> Result<Datum> {
        Ok(self.best.clone())
    }

    fn combine(&mut self, args: Args<'_>) -> Result<()> {
        self.add(args)
    }
}

/// Fails with SQLSTATE 54000 if a result of `bytes` would not fit in a row. It may be larger than that of a scalar
/// function, because its state is charged as it grows. The statement's memory therefore usually ends first.
pub(super) fn check_result_size(bytes: usize) -> Result<()> {
    if bytes > ROW_BYTES_MAX {
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the result of an aggregate exceeds {ROW_BYTES_MAX} bytes"));
    }
    Ok(())
}

#[derive(Default)]
struct Concatenation {
    is_binary: bool,
    bytes: Option<Vec<u8>>,
}

impl Accumulator for Concatenation {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        let delimiter = if self.bytes.is_none() || args[1].is_null() { &[] } else { content(&args[1])? };
        let (bytes, value) = (self.bytes.get_or_insert_default(), content(&args[0])?);
        check_result_size(bytes.len() + delimiter.len() + value.len())?;
        reserve_items(bytes, delimiter.len() + value.len(), args.env)?;
        bytes.extend_from_slice(delimiter);
        bytes.extend_from_slice(value);
        Ok(())
    }

    fn result(&self, env: &Environment) -> Result<Datum> {
        env.reserve_temporary(self.bytes.as_ref().map_or(0, Vec::len))?;
        Ok(match self.bytes.as_deref() {
            None => Datum::Null,
            Some(bytes) if self.is_binary => Datum::Bytes(bytes.into()),
            Some(bytes) => str::from_utf8(bytes).map_err(SqlError::internal)?.into(),
        })
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.as_ref().map_or(0, Vec::capacity)
    }
}

/// Returns the bytes of a string or a `bytea`.
pub(super) fn content(value: &Datum) -> Result<&[u8]> {
    match value {
        Datum::Bytes(bytes) => Ok(bytes),
        text => Ok(text.as_str()?.as_bytes()),
    }
}

#[derive(Default)]
struct Elements {
    elements: Vec<Datum>,
    bytes: usize,
}

impl Accumulator for Elements {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        if args.types[0].is_array {
            return Err(SqlError::unsupported("a multidimensional array"));
        }
        self.bytes += args[0].size_bytes();
        check_result_size(self.bytes)?;
        reserve_items(&mut self.elements, 1, args.env)?;
        self.elements.push(args[0].clone());
        Ok(())
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        Ok(if self.elements.is_empty() { Datum::Null } else { Datum::array(self.elements.clone()) })
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes
    }
}

/// A measure of how far values are from their mean.
#[derive(Clone, Copy)]
struct Spread {
    is_sample: bool,
    is_deviation: bool,
}

impl Spread {
    const SAMPLE_VARIANCE: Self = Self { is_sample: true, is_deviation: false };
    const POPULATION_VARIANCE: Self = Self { is_sample: false, is_deviation: false };
    const SAMPLE_DEVIATION: Self = Self { is_sample: true, is_deviation: true };
    const POPULATION_DEVIATION: Self = Self { is_sample: false, is_deviation: true };

    /// Returns the divisor of the sum of squared deviations, or `None` if there are too few values.
    fn degrees_of_freedom(self, count: i64) -> Option<i64> {
        Some(count - i64::from(self.is_sample)).filter(|degrees| *degrees > 0)
    }
}

/// Computes a spread from the exact sums of the values and of their squares.
struct ExactSpread {
    spread: Spread,
    count: i64,
    sum: Numeric,
    squares: Numeric,
    scale: LargestScale,
}

impl ExactSpread {
    fn new(spread: Spread) -> Self {
        Self { spread, count: 0, sum: numeric(0), squares: numeric(0), scale: LargestScale::default() }
    }

    fn argument(args: Args<'_>) -> Result<Numeric> {
        match &args[0] {
            Datum::Int(value) => Ok(numeric(*value)),
            value => value.as_numeric().cloned(),
        }
    }
}

impl Accumulator for ExactSpread {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        let value = Self::argument(args)?;
        self.scale.add(&value);
        self.count += 1;
        self.sum = self.sum.add(&value)?;
        self.squares = self.squares.add(&value.mul(&value)?)?;
        Ok(())
    }

    fn remove(&mut self, args: Args<'_>) -> Result<bool> {
        let value = Self::argument(args)?;
        self.count -= 1;
        self.sum = self.sum.sub(&value)?;
        self.squares = self.squares.sub(&value.mul(&value)?)?;
        Ok(self.scale.remove(&value))
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        let Some(degrees) = self.spread.degrees_of_freedom(self.count) else { return Ok(Datum::Null) };
        let numerator = self.squares.mul(&numeric(self.count))?.sub(&self.sum.mul(&self.sum)?)?;
        if numerator <= numeric(0) {
            return Ok(numeric(0).into());
        }
        let variance = numerator.div(&(i128::from(self.count) * i128::from(degrees)).into())?;
        let deviation = variance.decimal().filter(|_| self.spread.is_deviation).map(|it| square_root(&it));
        Ok(deviation.map_or(variance, Numeric::from).into())
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.sum.size_bytes() + self.squares.size_bytes()
    }
}

impl Combinable for ExactSpread {
    fn state(&self) -> Result<Datum> {
        Ok(counted_state(self.count, [self.sum.clone().into(), self.squares.clone().into()]))
    }

    fn combine(&mut self, args: Args<'_>) -> Result<()> {
        let (count, [sum, squares]) = counted_parts::<2>(&args[0])?;
        self.count += count;
        self.sum = self.sum.add(sum.as_numeric()?)?;
        self.squares = self.squares.add(squares.as_numeric()?)?;
        Ok(())
    }
}

/// Returns the square root of a value that is not negative, rounded to the scale of that value.
fn square_root(value: &BigDecimal) -> BigDecimal {
    let scale = value.fractional_digit_count();
    let (digits, _) = value.with_scale(2 * (scale + 1)).into_bigint_and_exponent();
    let rounded: BigInt = (digits.sqrt() + 5) / 10;
    BigDecimal::new(rounded, scale)
}

/// Computes a spread in one pass without cancellation (Youngs and Cramer, Technometrics 13, 1971).
struct FloatSpread {
    spread: Spread,
    count: i64,
    sum: f64,
    squared_deviations: f64,
}

impl FloatSpread {
    const fn new(spread: Spread) -> Self {
        Self { spread, count: 0, sum: 0.0, squared_deviations: 0.0 }
    }
}

impl Accumulator for FloatSpread {
    fn add(&mut self, args: Args<'_>) -> Result<()> {
        let value = args[0].as_float()?;
        self.count += 1;
        self.sum = check_overflow(self.sum + value, self.sum, value)?;
        if !value.is_finite() {
            self.squared_deviations = f64::NAN;
        } else if self.count > 1 {
            let count = self.count as f64;
            let distance = value * count - self.sum;
            let total = self.squared_deviations + distance * distance / (count * (count - 1.0));
            self.squared_deviations = check_overflow(total, self.sum, value)?;
        }
        Ok(())
    }

    fn result(&self, _: &Environment) -> Result<Datum> {
        let variance = self.spread.degrees_of_freedom(self.count).map(|n| self.squared_deviations / n as f64);
        Ok(variance.map(|variance| if self.spread.is_deviation { variance.sqrt() } else { variance }).into())
    }

    fn size_bytes(&self) -> usize {
        size_of::<Self>()
    }
}
