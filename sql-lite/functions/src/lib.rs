//! The SQL parser, the built-in functions and operators, and the environment of a statement (docs/design/sql.md).

// Only the other SQL crates use these items.
#![allow(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod context;
pub mod functions;
pub mod parse;
