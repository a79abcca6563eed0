//! STUB
#![allow(unused_variables, unused_imports)]
use crate::error::Result;
use bigdecimal::BigDecimal;
/// A `numeric` value. The variants are in ascending order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Numeric {
    NegativeInfinity,
    /// The scale is the number of digits shown after the decimal point. It is never negative.
    Finite(BigDecimal),
    Infinity,
    NaN,
}
impl Numeric {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        todo!()
    }
    pub(crate) fn size_bytes(&self) -> usize {
        64
    }
    pub(crate) fn add(&self, other: &Self) -> Result<Self> {
        todo!()
    }
    pub(crate) fn sub(&self, other: &Self) -> Result<Self> {
        todo!()
    }
    pub(crate) fn mul(&self, other: &Self) -> Result<Self> {
        todo!()
    }
    pub(crate) fn div(&self, other: &Self) -> Result<Self> {
        todo!()
    }
    pub(crate) fn sqrt(&self) -> Result<Self> {
        todo!()
    }
    pub(crate) fn to_f64(&self) -> Result<f64> {
        todo!()
    }
}
impl From<i128> for Numeric {
    fn from(value: i128) -> Self {
        Self::Finite(value.into())
    }
}
impl std::fmt::Display for Numeric {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        todo!()
    }
}
