//! Keeps the locks of a large transaction in bounded memory (docs/design/transactions.md, "Large transactions").
//!
//! The coordinator needs to know a lock exactly for two purposes: to detect its loss, if it is unreplicated, and to
//! save requests. So it condenses the replicated locks into spans, and forgets everything else about them. If the
//! unreplicated ones alone are too many, it replicates them first.
//!
//! This happens before a step, never in it. The locks of a step that fails are therefore still known exactly, and
//! releasing them needs no search.

use std::time::Duration;

use flotilla_types::budget::Exhausted;
use flotilla_types::{Key, Wait};
use futures::future::BoxFuture;

use super::stream::shares_key;
use super::{Txn, metrics};
use crate::KvError;
use crate::state::txn::lock_set::lock_bytes;

impl Txn {
    /// Returns whether some locks are known only as spans.
    pub(super) fn is_large(&self) -> bool {
        self.heartbeat.locks().is_condensed()
    }

    /// Prepares a step that reads the sorted `keys`, and also locks or writes them if `locks` is set.
    pub(super) async fn prepare_for_keys(
        &mut self,
        keys: &[Key],
        locks: bool,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(), KvError> {
        if locks || self.stream.read_seq().is_none() {
            self.await_streamed(|writes| shares_key(writes, keys, |key| key), wait, deadline).await?;
        }
        if locks { self.make_room_for_locks(keys.iter().map(lock_bytes).sum(), deadline).await } else { Ok(()) }
    }

    /// Sets the memory that is charged to the transaction's user to that of its locks and `more` bytes.
    pub(super) fn reserve_lock_memory(&mut self, more: usize) -> Result<(), Exhausted> {
        let Some(memory) = &mut self.lock_memory else { return Ok(()) };
        memory.cover_locks(self.heartbeat.locks().memory_bytes() + more)
    }

    /// Returns whether the exactly known locks exceed `bytes_max`, or leave the user no memory for `more` bytes.
    fn has_too_many_locks(&mut self, bytes_max: usize, more: usize) -> bool {
        let (count, bytes) = {
            let locks = self.heartbeat.locks();
            (locks.keys().len(), locks.exact_bytes())
        };
        // A span is no smaller than a single key.
        count > 1 && (bytes > bytes_max || self.reserve_lock_memory(more).is_err())
    }

    /// Condenses the locks if they are too many, before a step whose own locks need `more` bytes.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a lock was lost. See [`KvError`] for the rest.
    pub(super) async fn make_room_for_locks(&mut self, more: usize, deadline: Duration) -> Result<(), KvError> {
        if !self.has_too_many_locks(self.router.shared.config.txn.exact_locks_bytes_max, more) {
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
            if self.has_too_many_locks(bytes_max, more) {
                // The writes in flight replace locks anyway.
                self.settle_groups().await?;
                self.condense();
            }
            if self.has_too_many_locks(bytes_max, more) {
                self.make_locks_durable(deadline).await?;
                self.condense();
            }
            Ok(())
        })
    }

    /// Condenses the replicated locks, if all locks are too many, or the user has no memory for as many again.
    pub(super) fn condense_if_large(&mut self) {
        let bytes = self.heartbeat.locks().exact_bytes();
        if self.has_too_many_locks(self.router.shared.config.txn.exact_locks_bytes_max, bytes) {
            self.condense();
        }
    }

    fn condense(&mut self) {
        let is_serializable = self.is_serializable();
        self.held.forget_replicated(&self.savepoints, &self.ignored, is_serializable);
        let mut locks = self.heartbeat.locks();
        let was_large = locks.is_condensed();
        locks.condense(|key| self.held.may_be_lost(key));
        if locks.is_condensed() && !was_large {
            metrics::count_large();
            self.router.outwaits_overload = true;
        }
    }
}
