//! The encoding of rows and index entries as keys and values.

mod decimal;
mod decode;
mod encode;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod row;
mod table;
mod value;

pub use decimal::{Decimal, DecimalError};
pub use decode::{Decoder, KeyError};
pub use encode::encode;
pub(crate) use row::*;
pub use table::{FamilyId, IndexId, RowKey, TableId, decode_row_key, index_prefix, index_span, row_key, table_span};
pub use value::{Direction, Value};
