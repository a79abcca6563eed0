//! Containers that move to disk when they outgrow their memory (docs/design/sql.md, "Spilling").
//!
//! | container | holds | on disk |
//! |---|---|---|
//! | [`Sorter`] | records, which it returns in the order of their keys | sorted runs, which are merged |
//! | [`RowStore`] | a list of rows | blocks of rows |
//! | [`SortedRows`] | rows, which it finds by their keys | a `RowStore` |
//! | [`KeySet`] | a set of keys | runs that are sorted by hash, with Bloom filters |
//!
//! An operator that needs a hash table uses a [`KeyTable`] for as long as its [`Allowance`] permits, and passes the
//! rest of its input to a `Sorter`.
//!
//! A container allocates nothing while it is empty, charges its memory to the statement, and frees its disk space when
//! it is dropped. After an error, or if one of its futures was dropped, it must not be used again, unless it is a
//! [`RowStore`].

mod changes;
mod file;
mod memory;
mod merge;
mod rows;
mod set;
mod sorted_rows;
mod sorter;
mod table;
#[cfg(test)]
mod tests;

pub use self::changes::BacklogSorter;
pub(crate) use self::memory::Allowance;
pub use self::merge::Sorted;
pub use self::rows::{RowReader, RowStore};
pub(crate) use self::set::KeySet;
pub(crate) use self::sorted_rows::SortedRows;
pub use self::sorter::Sorter;
pub(crate) use self::table::{BloomFilter, ByteStrings, KeyTable};
