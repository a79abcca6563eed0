//! Orders a commit after the writes of the counters from which its transaction has taken values.
//!
//! Counters are written outside transactions, and a transaction can commit at a snapshot that precedes such a write.
//! A restore to a time in between would have a row whose value the counter hands out again (ADR 0105).

use flotilla_sql_types::error::Result;
use flotilla_types::{Isolation, Timestamp};

use super::TxnCatalog;

/// A value from a counter. A transaction gets it only through [`Self::use_in`].
#[must_use]
pub struct Allocated<T> {
    value: T,
    /// The timestamp of the counter's version that covers the value. For a value from a reserved block, it is usually
    /// below the transaction's snapshot, and then has no effect.
    written_at: Timestamp,
}

impl<T> Allocated<T> {
    pub(super) const fn new(value: T, written_at: Timestamp) -> Self {
        Self { value, written_at }
    }

    /// Returns the value, and keeps the transaction of `catalog` from committing below the counter's write. That
    /// outlasts a rollback to a savepoint, as `currval` does. Later transactions of the session begin above the write,
    /// because its response has advanced this node's clock. Sends no request.
    pub async fn use_in(self, catalog: &TxnCatalog) -> Result<T> {
        let txn = catalog.txn();
        txn.commit_at_or_above(self.written_at).await?;
        // Before the first read the snapshot moves for free, which saves an `INSERT` the refresh at its commit.
        if txn.isolation() == Isolation::Serializable && catalog.may_move_snapshot() && !txn.has_reads().await {
            txn.forward_to(self.written_at).await?;
        }
        Ok(self.value)
    }
}
