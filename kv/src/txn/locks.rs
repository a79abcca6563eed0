//! Tracks the locks that a transaction has acquired, and acquires again those that may have been lost
//! (docs/design/transactions.md, "Lost locks").
//!
//! The locking reads of a SERIALIZABLE transaction take *unreplicated* locks, which a split or a leader change drops.
//! Another transaction can then lock the key. The refresh of the first transaction would notice a write of that key,
//! but not a lock, nor a write that commits above the refresh. A READ COMMITTED transaction has no refresh of its own,
//! so it relies on its locks: a transaction with a conflicting lock must either be visible to its later statements or
//! commit at a higher timestamp.
//!
//! A range therefore rejects the refresh of a span with unreplicated locks, unless the range's lease starts below the
//! transaction's read timestamp. The coordinator then acquires its unreplicated locks again, as replicated ones. That
//! fails if another transaction holds one of them, and otherwise moves the commit above every transaction that has held
//! one in the meantime.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{Key, KeySpan, Seq, Strength, TxnHeader, TxnId, Wait};
use futures::future::BoxFuture;

use super::get_many::{Batch, RESPONSE_BYTES_MAX};
use super::{Txn, metrics};
use crate::{KvError, RetryReason};

/// The locks of a transaction that ranges have confirmed.
#[derive(Debug, Default)]
pub(super) struct HeldLocks {
    /// The exclusive locks and intents.
    exclusive: BTreeMap<Key, Strength>,
    /// The locks that may exist only in a leader's memory, and so may have been lost.
    unreplicated: BTreeMap<Key, Strength>,
}

impl HeldLocks {
    fn insert(&mut self, key: &Key, strength: Strength, is_unreplicated: bool) {
        let raise = |locks: &mut BTreeMap<Key, Strength>| {
            let held = locks.entry(key.clone()).or_insert(strength);
            *held = strength.max(*held);
        };
        if strength != Strength::Shared {
            raise(&mut self.exclusive);
        }
        if self.has_intent(key) {
            self.unreplicated.remove(key);
        } else if is_unreplicated {
            raise(&mut self.unreplicated);
        }
    }

    pub(super) fn has_intent(&self, key: &Key) -> bool {
        self.exclusive.get(key) == Some(&Strength::Intent)
    }

    /// Returns whether a lock in `span` may exist only in a leader's memory.
    pub(super) fn has_unreplicated(&self, span: &KeySpan) -> bool {
        self.unreplicated.range(span.start.clone()..).next().is_some_and(|(key, _)| *key < span.end)
    }

    /// Stops tracking the unreplicated lock on `key`, because a replicated lock or a write of the commit replaces it.
    pub(super) fn forget_unreplicated(&mut self, key: &Key) {
        self.unreplicated.remove(key);
    }

    /// Returns the sorted keys of the unreplicated locks of this strength.
    fn unreplicated_keys(&self, strength: Strength) -> Vec<Key> {
        self.unreplicated.iter().filter(|(_, held)| **held == strength).map(|(key, _)| key.clone()).collect()
    }
}

impl Txn {
    /// Returns whether the locking reads of this transaction take unreplicated locks.
    pub(super) fn locks_in_memory(&self) -> bool {
        self.is_serializable() && !self.options.durable_locks
    }

    /// Records that a range has confirmed locks of `strength` on `keys`.
    pub(super) fn confirm_locks<'a>(&mut self, keys: impl IntoIterator<Item = &'a Key>, strength: Strength) {
        let is_unreplicated = self.locks_in_memory();
        keys.into_iter().for_each(|key| self.held.insert(key, strength, is_unreplicated));
    }

    /// Returns whether a range has confirmed an exclusive lock or an intent on `key`.
    pub(super) fn holds_exclusively(&self, key: &Key) -> bool {
        self.held.exclusive.contains_key(key)
    }

    /// Acquires all unreplicated locks again, as replicated ones. This may raise the write timestamp.
    ///
    /// # Errors
    /// Returns `RetryTxn` if another transaction holds a conflicting lock on one of the keys, or has written one.
    pub(super) fn replicate_locks(&mut self, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            let mut result = self.replicate(Strength::Shared, deadline).await;
            if result.is_ok() {
                result = self.replicate(Strength::Exclusive, deadline).await;
            }
            metrics::count_lock_replication(result.is_ok());
            result
        })
    }

    async fn replicate(&mut self, strength: Strength, deadline: Duration) -> Result<(), KvError> {
        // A conflicting holder has usually locked the key in order to write it, so waiting would rarely help.
        let batch = Batch { lock: Some(strength), bytes_max: RESPONSE_BYTES_MAX, wait: Wait::Error, deadline };
        loop {
            let keys = self.held.unreplicated_keys(strength);
            let Some(first) = keys.first() else { return Ok(()) };
            // Use sequence number zero. A write of this transaction may be in flight, and a lock with that write's
            // sequence number would be mistaken for the applied write.
            let header = self.header(first, Seq::default(), batch.wait)?;
            let header = TxnHeader { durable: true, can_forward: false, ..header };
            let (responses, newest) = match self.read_concurrently(&header, &keys, batch).await {
                Err(KvError::Locked(by)) => return Err(lock_lost(Some(by.key), Some(by.holder))),
                result => result?,
            };
            if newest > header.read {
                return Err(lock_lost(None, None));
            }
            for (key, _) in responses.iter().flat_map(|(_, keys)| keys) {
                self.held.forget_unreplicated(key);
            }
        }
    }
}

fn lock_lost(key: Option<Key>, other: Option<TxnId>) -> KvError {
    let message = "it lost a lock in a split or a leader change, and another transaction has taken the key".to_owned();
    KvError::RetryTxn { reason: RetryReason::RefreshFailed, message, key, other }
}
