//! Arithmetic on the values whose coefficient fits in 64 bits, which needs no allocation.

use std::cmp::Ordering;
use std::fmt;

use bigdecimal::BigDecimal;

use super::{Numeric, Rounding};
use crate::error::Result;

/// Maximum scale of a small value. Any two of them can then be aligned or multiplied in 128 bits.
pub(super) const SCALE_MAX: u8 = 18;

const POWERS_OF_TEN: [i64; SCALE_MAX as usize + 1] = {
    let (mut powers, mut index) = ([1; SCALE_MAX as usize + 1], 1);
    while index < powers.len() {
        powers[index] = powers[index - 1] * 10;
        index += 1;
    }
    powers
};

/// The number `coefficient / 10^scale`.
#[derive(Debug, Clone, Copy)]
pub struct Small {
    coefficient: i64,
    scale: u8,
    /// Its unused bit patterns hold the tag of a [`Numeric`], which therefore is no larger than this.
    _niche: bool,
}

impl Small {
    /// Returns `None` if the value has no small form.
    #[inline]
    pub(super) fn new(coefficient: i128, scale: i64) -> Option<Self> {
        let scale = u8::try_from(scale).ok().filter(|scale| *scale <= SCALE_MAX)?;
        Some(Self { coefficient: coefficient.try_into().ok()?, scale, _niche: false })
    }

    /// Overwrites the value. `scale` must be at most [`Numeric::SMALL_SCALE_MAX`].
    #[inline]
    pub(crate) fn replace(&mut self, coefficient: i64, scale: u8) {
        assert!(scale <= SCALE_MAX, "a small numeric cannot have the scale {scale}");
        (self.coefficient, self.scale) = (coefficient, scale);
    }

    pub(crate) const fn coefficient(self) -> i64 {
        self.coefficient
    }

    pub(crate) const fn scale(self) -> i64 {
        self.scale as i64
    }

    /// Returns the coefficient at a scale that is at least the value's own.
    #[inline]
    fn at_scale(self, scale: u8) -> i128 {
        i128::from(self.coefficient) * i128::from(POWERS_OF_TEN[usize::from(scale - self.scale)])
    }

    /// Returns both coefficients at the larger of the scales, and that scale.
    #[inline]
    pub(super) fn align(self, other: Self) -> (i128, i128, i64) {
        let scale = self.scale.max(other.scale);
        (self.at_scale(scale), other.at_scale(scale), scale.into())
    }

    #[inline]
    pub(super) fn compare(self, other: Self) -> Ordering {
        let (a, b, _) = self.align(other);
        a.cmp(&b)
    }

    /// Returns the coefficient after rounding to `digits` after the decimal point, unless that scale is not small.
    pub(super) fn round(self, digits: i64, rounding: Rounding) -> Option<i128> {
        let scale = u8::try_from(digits).ok().filter(|scale| *scale <= SCALE_MAX)?;
        if scale >= self.scale {
            return Some(self.at_scale(scale));
        }
        let divisor = POWERS_OF_TEN[usize::from(self.scale - scale)];
        let (truncated, remainder) = (self.coefficient / divisor, self.coefficient % divisor);
        let away_from_zero = match rounding {
            Rounding::Nearest => remainder.abs() * 2 >= divisor,
            Rounding::TowardZero => false,
            Rounding::Ceiling => remainder > 0,
            Rounding::Floor => remainder < 0,
        };
        Some((truncated + if away_from_zero { remainder.signum() } else { 0 }).into())
    }

    /// Returns whether the coefficient has at most `precision` digits.
    pub(super) fn has_precision(self, precision: i64) -> bool {
        let limit = usize::try_from(precision.max(0)).ok().and_then(|digits| POWERS_OF_TEN.get(digits));
        limit.is_none_or(|limit| self.coefficient.unsigned_abs() < limit.unsigned_abs())
    }

    /// Removes the zeros at the end of the fraction.
    pub(super) const fn trimmed(mut self) -> Self {
        while self.scale > 0 && self.coefficient % 10 == 0 {
            self.coefficient /= 10;
            self.scale -= 1;
        }
        self
    }

    /// Returns the nearest float if a float represents the coefficient exactly. The power of ten is always exact, so
    /// only the division rounds (Clinger, "How to Read Floating Point Numbers Accurately", 1990).
    pub(super) fn to_f64(self) -> Option<f64> {
        let is_exact = self.coefficient.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS;
        is_exact.then(|| self.coefficient as f64 / POWERS_OF_TEN[usize::from(self.scale)] as f64)
    }

    pub(super) fn to_decimal(self) -> BigDecimal {
        BigDecimal::new(self.coefficient().into(), self.scale())
    }
}

impl fmt::Display for Small {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (coefficient, width) = (self.coefficient(), usize::from(self.scale));
        if width == 0 {
            return write!(f, "{coefficient}");
        }
        let (magnitude, divisor) = (coefficient.unsigned_abs(), POWERS_OF_TEN[width].unsigned_abs());
        let sign = if coefficient < 0 { "-" } else { "" };
        write!(f, "{sign}{}.{:0width$}", magnitude / divisor, magnitude % divisor)
    }
}

/// A sum of fewer than 2^63 values. Those of one scale are added in 128 bits, so it stays fast when it is not small.
#[derive(Debug, Clone)]
pub struct NumericSum {
    coefficient: i128,
    scale: u8,
    /// The sum of the values that are not in `coefficient`.
    rest: Numeric,
}

impl Default for NumericSum {
    fn default() -> Self {
        Self { coefficient: 0, scale: 0, rest: Numeric::from(0) }
    }
}

impl NumericSum {
    #[inline]
    pub fn add(&mut self, value: &Numeric) -> Result<()> {
        match value {
            Numeric::Small(value) if value.scale == self.scale => self.coefficient += i128::from(value.coefficient),
            Numeric::Small(value) if value.scale > self.scale => {
                *self = Self { rest: self.total()?, coefficient: value.coefficient().into(), scale: value.scale };
            }
            value => self.rest = self.rest.add(value)?,
        }
        Ok(())
    }

    pub fn total(&self) -> Result<Numeric> {
        self.rest.add(&Numeric::scaled(self.coefficient, self.scale.into()))
    }

    /// Returns the memory outside the value itself, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.rest.heap_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, RandomState};
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;

    /// Returns a number in its small form, and in the form that the general algorithms use.
    fn forms() -> impl Strategy<Value = (Numeric, Numeric)> {
        let coefficient = prop_oneof![-200..200_i64, any::<i64>(), Just(i64::MIN), Just(i64::MAX)];
        (coefficient, 0..=SCALE_MAX).prop_map(|(coefficient, scale)| {
            let small = Small::new(coefficient.into(), scale.into()).unwrap();
            (Numeric::Small(small), Numeric::Large(Arc::new(small.to_decimal())))
        })
    }

    proptest! {
        #[test]
        fn small_values_behave_like_large_ones((a, large_a) in forms(), (b, large_b) in forms(), digits in -2..21_i64) {
            let results = |a: &Numeric, b: &Numeric| {
                let roundings = [Rounding::Nearest, Rounding::TowardZero, Rounding::Ceiling, Rounding::Floor];
                let mut results = roundings.map(|rounding| a.round(digits.max(0), rounding)).to_vec();
                results.extend([a.add(b), a.sub(b), a.mul(b), a.constrain(12, digits), Ok(a.neg()), Ok(a.trim_scale())]);
                results.push(Numeric::parse(&a.to_string()));
                results.into_iter().map(|result| result.map(|value| value.to_string())).collect::<Vec<_>>()
            };
            prop_assert_eq!(results(&a, &b), results(&large_a, &large_b));
            prop_assert_eq!(a.to_string(), large_a.to_string());
            prop_assert_eq!(a.to_f64().unwrap().to_bits(), large_a.to_f64().unwrap().to_bits());
            prop_assert_eq!([a.cmp(&b), a.cmp(&large_b)], [large_a.cmp(&large_b); 2]);
            let (state, longer) = (RandomState::new(), a.round(30, Rounding::Nearest).unwrap());
            prop_assert_eq!(state.hash_one(&a), state.hash_one(&longer));
        }

        #[test]
        fn a_sum_has_the_value_and_the_scale_of_repeated_additions(values in prop::collection::vec(forms(), 0..8)) {
            let (mut sum, mut expected) = (NumericSum::default(), Numeric::from(0));
            for (small, large) in &values {
                sum.add(small).unwrap();
                expected = expected.add(large).unwrap();
            }
            prop_assert_eq!(sum.total().unwrap().to_string(), expected.to_string());
        }
    }
}
