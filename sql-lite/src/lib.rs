//! The foundation for SQL tables on the KV layer. Currently provides only the order-preserving key encoding.
//!
//! [`encode()`] and [`Decoder`] convert between a [`Value`] and bytes. [`row_key`] and [`decode_row_key`] handle
//! complete row keys, which consist of the SQL keyspace byte `08`, the table id, the index id, the column values and
//! the column family id (docs/design/durability.md, "Key map").
//!
//! # Invariants
//!
//! - Keys sort bytewise as their values do, column by column, so an interval of values maps to a span of keys.
//! - The encoding is prefix-free: no value's encoding is a prefix of another's, so later columns never affect the order
//!   of earlier ones.
//! - The encoding is a stable on-disk format. `golden/` holds sample keys from every version. Files may be added to it,
//!   but never changed.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod decimal;
mod decode;
mod encode;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod table;
mod value;

pub use decimal::{Decimal, DecimalError};
pub use decode::{Decoder, KeyError};
pub use encode::encode;
pub use table::{FamilyId, IndexId, RowKey, TableId, decode_row_key, index_prefix, index_span, row_key, table_span};
pub use value::{Direction, Value};
