//! Writes to tables: index maintenance and constraints.
//!
//! A statement collects its changes in [`StatementWrites`] and writes them when it has been evaluated, so none of its
//! reads sees them. Each kind of constraint is enforced at a different point:
//!
//! | constraint | when | how |
//! |---|---|---|
//! | `NOT NULL`, `CHECK` | as a row is added | evaluated on the row (`row`) |
//! | primary key, unique | as the changes are written | the entry's key must be absent (`batch`) |
//! | foreign key | after that, or at commit | look-ups in the other table (`foreign_key`, `deferred`) |
//!
//! Schema changes and `COPY` into an empty table can exceed the size limits of a transaction, and use `bulk` instead.

mod batch;
mod bulk;
mod cascade;
mod conflict;
mod deferred;
mod foreign_key;
mod reference;
mod row;
mod statement;

pub(crate) use self::bulk::{BulkLoader, RowInserter};
pub(crate) use self::deferred::{DeferredChecks, DeferredSavepoint};
pub(crate) use self::foreign_key::check_references;
pub(crate) use self::reference::parent_keys;
pub(crate) use self::row::{index_entry, unique_violation};
pub(crate) use self::statement::StatementWrites;
use crate::value::Datum;

/// The memory that a collection needs for each element, besides the element's contents.
const ELEMENT_BYTES: usize = 96;
/// Number of rows after which a loop yields.
const YIELD_ROWS: usize = 1024;

/// Estimates the memory of a row as an element of a collection, in bytes.
fn element_bytes(row: &[Datum]) -> usize {
    ELEMENT_BYTES + row.iter().map(Datum::size_bytes).sum::<usize>()
}
