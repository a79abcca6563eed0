//! Turns syntax trees into plans, and evaluates their expressions (docs/design/sql.md).
//!
//! The crate has no access to a transaction, so planning reads no data: only descriptors and statistics in memory.

// Only the other SQL crates use these items.
#![allow(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod bind;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
pub mod introspection;
pub mod optimize;
pub mod plan;
