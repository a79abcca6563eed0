//! The encoding of rows and index entries as keys and values.
//!
//! `key` encodes values so that the bytes sort as the values do, `value` encodes them exactly, and `row` combines the
//! two into the entries of an index. All of it is a stable on-disk format, of which `golden/` holds examples. Decoding
//! never panics: bytes that no encoder produces fail with SQLSTATE XX001.
//!
//! `region` places the keys of a table that is homed by row.
//!
//! `sort_key` and `datum` extend the two encodings of values to every type, for rows that are never stored.

mod datum;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod key;
mod region;
mod row;
mod sort_key;
#[cfg(test)]
mod tests;
mod value;

pub use self::datum::{read_datum, read_row, write_datum, write_row};
pub use self::key::check_key_type;
pub use self::region::{MOVE_MARKERS, after_region, in_region, region_of, region_span, span_in_region, without_region};
pub use self::row::data_span;
pub use self::row::{
    FieldReader, IndexCodec, KEY_BYTES_MAX, RowDecoder, STORED_ROW_BYTES_MAX, ScanDecoder, Uncharged, ValueBudget,
    check_entry_size, check_size, display_key, existence, last_column_id, relation_of, relation_span, storage_of,
    storage_span,
};
pub use self::sort_key::write_sort_key;
use crate::error::{SqlError, error};

#[cold]
fn corrupt(problem: &str) -> SqlError {
    error!(DATA_CORRUPTED, "a stored row is corrupt: {problem}")
}
