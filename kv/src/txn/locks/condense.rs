//! Keeps the locks of a large transaction in bounded memory (docs/design/transactions.md, "Large transactions").
//!
//! The coordinator needs to know a lock exactly for two purposes: to detect its loss, if it is unreplicated, and to
//! save requests. So it condenses the replicated locks into spans, and forgets everything else about them. If the
//! unreplicated ones alone are too many, it replicates them first.
//!
//! This happens before a step, never in it. The locks of a step that fails are therefore still known exactly, and
//! releasing them needs no search.

use std::time::Duration;

use flotilla_types::{Key, Wait};
use futures::future::BoxFuture;

use crate::KvError;
use crate::state::txn::lock_set::lock_bytes;
use crate::txn::write::stream::shares_key;
use crate::txn::{Txn, metrics};

impl Txn {
    /// Prepares a step that reads the sorted `keys`, and also locks or writes them if `locks` is set.
    pub(crate) async fn prepare_for_keys(
        &mut self,
        keys: &[Key],
        locks: bool,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(), KvError> {
        if locks || self.writes.read_seq().is_none() {
            self.await_streamed(|writes| shares_key(writes, keys, |key| key), wait, deadline).await?;
        }
        if locks { self.make_room_for_locks(keys.iter().map(lock_bytes).sum(), deadline).await } else { Ok(()) }
    }

    /// Condenses the locks if they are too many, before a step whose own locks need `more` bytes.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a lock was lost. See [`KvError`] for the rest.
    pub(crate) async fn make_room_for_locks(&mut self, more: usize, deadline: Duration) -> Result<(), KvError> {
        if !self.held.are_too_many(self.router.shared.config.txn.exact_locks_bytes_max, more) {
            return Ok(());
        }
        self.reduce_locks(more, deadline).await
    }

    fn reduce_locks(&mut self, more: usize, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            self.check_usable(true)?;
            // Half of the limit, so that the next steps need not condense again.
            let bytes_max = self.router.shared.config.txn.exact_locks_bytes_max / 2;
            self.condense();
            if self.held.are_too_many(bytes_max, more) {
                // The writes in flight replace locks anyway.
                self.settle_groups().await?;
                self.condense();
            }
            if self.held.are_too_many(bytes_max, more) {
                self.make_locks_durable(deadline).await?;
                self.condense();
            }
            Ok(())
        })
    }

    /// Condenses the replicated locks, if all locks are too many, or the user has no memory for as many again.
    pub(crate) fn condense_if_large(&mut self) {
        let bytes = self.held.all().exact_bytes();
        if self.held.are_too_many(self.router.shared.config.txn.exact_locks_bytes_max, bytes) {
            self.condense();
        }
    }

    fn condense(&mut self) {
        if self.held.condense(&self.writes) {
            metrics::count_large();
            self.router.outwaits_overload = true;
        }
    }
}
