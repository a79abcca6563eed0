//! STUB
#![allow(unused_variables, unused_imports)]
use super::Numeric;
use crate::error::Result;
/// A `jsonb` value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Json {
    Null,
    String(String),
    Number(Numeric),
    Bool(bool),
    Array(Vec<Json>),
    /// The keys are distinct, and sorted by their length and then their bytes.
    Object(Vec<(String, Json)>),
}
impl Json {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        todo!()
    }
    pub(crate) fn size_bytes(&self) -> usize {
        64
    }
}
impl std::fmt::Display for Json {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        todo!()
    }
}
