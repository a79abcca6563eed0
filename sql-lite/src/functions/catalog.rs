//! STUB
#![allow(unused_variables, unused_imports)]
use super::Function;
use super::declared::*;
pub(super) const FUNCTIONS: &[Function] = &[];
