//! Runs plans in a KV transaction, and stores and caches the catalog (docs/design/sql.md).

// Only the other SQL crates use these items.
#![allow(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod catalog;
pub mod exec;
pub mod spill;
pub mod transaction;
