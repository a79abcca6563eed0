//! Writes to tables: index maintenance and constraints.
//!
//! A statement passes its changes to [`StatementWrites`], which writes them in batches of bounded size. None of its
//! reads sees them. Whatever must be kept for each row can spill to disk. Each kind of constraint is enforced at a
//! different point:
//!
//! | constraint | when | how |
//! |---|---|---|
//! | `NOT NULL`, `CHECK` | as a row is added | evaluated on the row (`row`) |
//! | primary key, unique | as the changes are written | the key must be absent (`writer`, `unique`, `at_commit`) |
//! | foreign key | after that, or at commit | look-ups in the other table (`foreign_key`, `deferred`) |
//!
//! Schema changes use `bulk` and `validate` instead, and a large insertion into an empty table uses `bulk`.

mod at_commit;
mod batch;
mod bulk;
mod cascade;
mod conflict;
mod deferred;
mod events;
mod foreign_key;
mod inserter;
mod reference;
mod row;
mod statement;
mod unique;
mod validate;
mod writer;

pub(crate) use self::at_commit::Repetition;
pub use self::bulk::{
    BulkLoader, Rejected, Run, RunWriter, TableUse, is_empty, publish_staged_loads, request_error, split_bytes,
    write_staged_loads,
};
pub use self::deferred::{DeferredChecks, DeferredSavepoint};
pub use self::inserter::RowInserter;
pub use self::reference::parent_keys;
pub use self::row::{EntryBuffer, check_region, index_entry, unique_violation};
pub(crate) use self::statement::{Modifications, StatementWrites};
pub use self::unique::{check_regions_are_disjoint, in_all_regions, needs_claim};
pub use self::validate::ParentCheck;
use crate::exec::ExecContext;

/// The memory that a collection needs for each element, besides the element's contents.
const ELEMENT_BYTES: usize = 96;
/// The size below which a batch does not shrink when memory is short, in bytes.
const BATCH_BYTES_MIN: usize = 64 << 10;

/// Returns the size of a batch, in bytes. This takes a lock, so it is not for each row.
fn batch_bytes(context: &ExecContext) -> usize {
    context.env.settings.write_batch_size.min((context.memory.spare_bytes() / 4).max(BATCH_BYTES_MIN))
}
