//! The data of the SQL layer: errors, types and values, descriptors, and their encodings (docs/design/sql.md).
//!
//! Keys, rows and descriptors are stable on-disk formats. Files may be added to `golden/`, but never changed.

// Only the other SQL crates use these items.
#![allow(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod codec;
pub mod error;
pub mod schema;
pub mod value;
