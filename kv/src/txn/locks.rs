//! Tracks the locks that a transaction has acquired, protects it against their loss, and releases those that a rollback
//! to a savepoint has undone (docs/design/transactions.md, "Lost locks" and "Savepoints and locks").
//!
//! A locking read takes an *unreplicated* lock, which is lost if the range's leader fails. Another transaction can then
//! lock the key. What the first transaction does about that depends on its isolation level:
//!
//! - Below SERIALIZABLE, it relies on mutual exclusion, so it must restart. It *validates* each lock before it commits:
//!   the write of a locked key carries the check, and the other keys need a request of their own.
//! - At SERIALIZABLE, its refresh protects it, but not a READ COMMITTED transaction that takes the lock afterwards. A
//!   range therefore rejects the refresh of a span with unreplicated locks, unless its lease starts below the
//!   transaction's read timestamp. The coordinator then acquires those locks again, as replicated ones. That fails if
//!   another transaction holds one of them, and otherwise moves the commit above every holder in the meantime.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Command, Grants, Isolation, Key, KeySpan, LockOp, RangeDescriptor, Reply, Seq, SeqRange, Strength, Timestamp,
    TxnHeader, TxnId, TxnOp, TxnOpResult, Wait, is_ignored,
};
use futures::future::{BoxFuture, try_join_all};

use super::get_many::{Batch, RESPONSE_BYTES_MAX};
use super::parallel::GROUP_MAX;
use super::{Savepoint, Txn, metrics};
use crate::router::send::{Action, Target};
use crate::{KvError, RetryReason, Router};

/// Maximum number of concurrent requests that validate or release locks.
const CONCURRENT_REQUESTS: usize = 64;
/// After this many validations, the next one replicates the locks. Readers could otherwise push the commit timestamp
/// above each validation, until the commit gives up.
const VALIDATIONS_MAX: u32 = 2;

/// What a transaction knows about its lock on one key.
#[derive(Debug, Default, Clone, Copy)]
struct KeyLock {
    /// The strengths that the range has confirmed.
    grants: Grants,
    /// The first write that the range has confirmed as an intent.
    intent: Option<Seq>,
    /// The last request under a savepoint that may have changed the lock, whatever its result.
    requested: Seq,
    /// Whether the lock was acquired again after it may have been lost.
    is_replaced: bool,
}

/// The locks of a transaction.
#[derive(Debug, Default)]
pub(super) struct HeldLocks {
    by_key: BTreeMap<Key, KeyLock>,
    /// At SERIALIZABLE, the locks that may exist only in a leader's memory.
    unreplicated: BTreeMap<Key, Strength>,
    /// Below SERIALIZABLE, the locks that may exist only in a leader's memory, with the timestamps of their grants.
    unvalidated: BTreeMap<Key, Timestamp>,
    /// The highest timestamp at which those locks allow a commit, once they have been validated.
    valid_until: Option<Timestamp>,
    validations: u32,
}

impl HeldLocks {
    pub(super) fn has_intent(&self, key: &Key) -> bool {
        self.by_key.get(key).is_some_and(|lock| lock.intent.is_some())
    }

    /// Returns whether a key in `span` has an intent that was not rolled back.
    pub(super) fn has_intent_in(&self, span: &KeySpan, ignored: &[SeqRange]) -> bool {
        let mut inside = self.by_key.range(span.start.clone()..).take_while(|(key, _)| **key < span.end);
        inside.any(|(_, lock)| lock.intent.is_some_and(|seq| !is_ignored(ignored, seq)))
    }

    /// Returns whether a SERIALIZABLE transaction's lock in `span` may exist only in a leader's memory.
    pub(super) fn has_unreplicated(&self, span: &KeySpan) -> bool {
        self.unreplicated.range(span.start.clone()..).next().is_some_and(|(key, _)| *key < span.end)
    }

    /// Stops tracking a SERIALIZABLE transaction's unreplicated lock on `key`, because a replicated lock or a write of
    /// the commit replaces it.
    pub(super) fn forget_unreplicated(&mut self, key: &Key) {
        self.unreplicated.remove(key);
    }

    /// Records that a replicated lock has replaced a SERIALIZABLE transaction's unreplicated lock on `key`.
    fn record_replacement(&mut self, key: &Key) {
        self.forget_unreplicated(key);
        self.by_key.entry(key.clone()).or_default().is_replaced = true;
    }

    /// Records that request `seq` may lock `key`, so that a rollback to an earlier savepoint releases the lock.
    pub(super) fn record_request(&mut self, key: &Key, seq: Seq) {
        self.by_key.entry(key.clone()).or_default().requested = seq;
    }

    /// Forgets what was rolled back of the locks requested after `savepoint`. Returns their keys in ascending order.
    fn roll_back(&mut self, savepoint: Seq, ignored: &[SeqRange], is_serializable: bool) -> Vec<Key> {
        let mut keys = Vec::new();
        self.by_key.retain(|key, lock| {
            if lock.requested <= savepoint {
                return true;
            }
            let (strength, intent) = (lock.grants.strongest(ignored), lock.intent);
            let remaining_intent = intent.filter(|seq| !is_ignored(ignored, *seq));
            // If the earlier unreplicated lock was lost, the range has only what later requests have acquired. A
            // release would remove all of it, and no refresh would notice.
            if is_serializable && strength.is_some() && (lock.is_replaced || remaining_intent != intent) {
                return true;
            }
            lock.grants.remove_ignored(ignored);
            lock.intent = remaining_intent;
            // A buffered write from before the savepoint may have been flushed after it.
            lock.requested = if remaining_intent > Some(savepoint) { lock.requested } else { savepoint };
            keys.push(key.clone());
            if let (Some(strength), Some(unreplicated)) = (strength, self.unreplicated.get_mut(key)) {
                *unreplicated = strength;
            }
            if strength.is_none() {
                self.unreplicated.remove(key);
                self.unvalidated.remove(key);
            }
            strength.is_some() || remaining_intent.is_some()
        });
        keys
    }
}

impl Txn {
    /// Returns whether the locking reads of this transaction take unreplicated locks. Below SERIALIZABLE they do so
    /// only together with buffered writes, which save the round of consensus that would replicate them anyway.
    pub(super) fn locks_in_memory(&self) -> bool {
        !self.options.durable_locks && (self.is_serializable() || self.buffers_writes())
    }

    /// Records that a range has confirmed the current step's lock on `key`, with the timestamp `granted_at`.
    pub(super) fn confirm_lock(&mut self, key: &Key, strength: Strength, granted_at: Timestamp) {
        let lock = self.held.by_key.entry(key.clone()).or_default();
        lock.grants.insert(strength, self.seq, &self.ignored);
        if lock.intent.is_some() || !self.locks_in_memory() {
            return;
        }
        if self.is_serializable() {
            let held = self.held.unreplicated.entry(key.clone()).or_insert(strength);
            *held = strength.max(*held);
        } else {
            self.held.unvalidated.entry(key.clone()).or_insert(granted_at);
        }
    }

    /// Records that a range has confirmed the current step's intent on `key`. `is_validated` is set if the request was
    /// prepared by [`Self::rely_on_locks`].
    pub(super) fn confirm_intent(&mut self, key: &Key, strength: Strength, is_validated: bool) {
        let lock = self.held.by_key.entry(key.clone()).or_default();
        lock.grants.insert(strength, self.seq, &self.ignored);
        lock.intent = lock.intent.filter(|seq| !is_ignored(&self.ignored, *seq)).or(Some(self.seq));
        self.held.unreplicated.remove(key);
        if is_validated {
            self.held.unvalidated.remove(key);
        }
    }

    /// Returns whether a range has confirmed a lock of at least `strength` on `key`, and it is not rolled back.
    pub(super) fn holds(&self, key: &Key, strength: Strength) -> bool {
        self.held.by_key.get(key).is_some_and(|lock| lock.grants.strongest(&self.ignored) >= Some(strength))
    }

    /// Returns whether a range has confirmed any lock that the transaction has not released.
    pub(super) fn holds_any_lock(&self) -> bool {
        self.held.by_key.values().any(|lock| lock.grants.strongest(&[]).is_some())
    }

    /// Makes a request that writes or resolves `keys` fail if it finds one of the transaction's locks on them lost.
    pub(super) fn rely_on_locks<'a>(&self, header: &mut TxnHeader, keys: impl Iterator<Item = &'a Key>) {
        // A lock may have been granted on a version above the snapshot of the current statement.
        header.locking.newest = self.options.isolation == Isolation::ReadCommitted;
        for key in keys {
            header.locking.newest &= self.buffer.contains(key) || self.holds(key, Strength::NoKeyExclusive);
            header.held.extend(self.held.unvalidated.get(key).map(|granted_at| (key.clone(), *granted_at)));
        }
    }

    /// Returns the highest timestamp at which the record may commit without another check, if there is a limit.
    pub(super) fn commit_max(&self) -> Option<Timestamp> {
        self.guards.commit_max().into_iter().chain(self.held.valid_until).min()
    }

    /// Checks that the unreplicated locks of a transaction below SERIALIZABLE are held up to the commit timestamp `at`.
    /// Leaves out the keys with buffered writes, which the commit is about to send.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a lock was lost.
    pub(super) fn validate_locks(&mut self, at: Timestamp, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            if self.held.valid_until >= Some(at) {
                return Ok(());
            }
            let only_locked = self.held.unvalidated.keys().filter(|key| !self.buffer.contains(key));
            let keys: Vec<Key> = only_locked.cloned().collect();
            let Some(first) = keys.first() else { return Ok(()) };
            let durable = self.held.validations >= VALIDATIONS_MAX;
            let header = TxnHeader { durable, ..self.header(first, Seq::default(), Wait::Error)? };
            let (router, heartbeat, op) = (&self.router, Arc::clone(&self.heartbeat), LockOp::Validate { at });
            let sent = router.send_lock_ops(&header, &keys, &self.held.unvalidated, op, deadline);
            let Some(validated) = heartbeat.unless_aborted(sent).await else { return Err(self.aborted()) };
            validated?;
            self.held.validations += 1;
            self.held.valid_until = (!durable).then_some(at);
            if durable {
                self.held.unvalidated.retain(|key, _| keys.binary_search(key).is_err());
            }
            Ok(())
        })
    }

    /// Rolls back like [`Self::rollback_to`], and then releases the locks, upgrades and intents acquired since
    /// `savepoint`, as PostgreSQL does. A lock whose range cannot be reached before `deadline` stays until the
    /// transaction ends.
    ///
    /// # Errors
    /// See [`Self::rollback_to`].
    pub fn rollback_and_unlock(
        &mut self,
        savepoint: Savepoint,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            self.rollback_to(savepoint)?;
            let is_serializable = self.is_serializable();
            let keys = self.held.roll_back(savepoint.seq, &self.ignored, is_serializable);
            let Some(first) = keys.first() else { return Ok(()) };
            self.seq = self.seq.next();
            let header = self.header(first, self.seq, Wait::Error)?;
            drop(self.router.send_lock_ops(&header, &keys, &BTreeMap::new(), LockOp::Release, deadline).await);
            Ok(())
        })
    }

    /// Weakens the lock on `key` to `strength`, without releasing it in between.
    ///
    /// # Errors
    /// See [`KvError`]. The lock may then have either strength.
    ///
    /// # Panics
    /// Panics unless this is the transaction's only lock, and it has written nothing.
    pub async fn weaken_lock(&mut self, key: Key, strength: Strength, deadline: Duration) -> Result<(), KvError> {
        let is_only_lock = self.held.by_key.keys().eq([&key]) && !self.held.has_intent(&key);
        assert!(is_only_lock && self.buffer.is_empty(), "transaction {} has more than the lock on {key}", self.id);
        // The range grants the weaker lock beside the stronger one once that counts as rolled back.
        self.ignore(SeqRange { from: Seq::default().next(), to: self.seq });
        self.get_and_lock(key.clone(), strength, Wait::Error, deadline).await?;
        self.seq = self.seq.next();
        let header = self.header(&key, self.seq, Wait::Error)?;
        self.router.send_lock_ops(&header, &[key], &BTreeMap::new(), LockOp::Release, deadline).await
    }

    /// Returns whether another transaction is waiting for a lock on `key` that conflicts with `strength`. A request
    /// with [`Wait::Error`] overtakes such waiters, so a caller that must not do that asks first.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn is_awaited(&mut self, key: Key, strength: Strength, deadline: Duration) -> Result<bool, KvError> {
        let (header, op) = (self.header(&key, Seq::default(), Wait::Error)?, LockOp::QueryQueue { strength });
        let reply = self.router.send_lock_op(&header, &[key], &BTreeMap::new(), op, deadline).await?;
        Ok(matches!(reply, Some(Reply::Txn { result: TxnOpResult::Waiting(true), .. })))
    }

    /// Acquires all unreplicated locks of a SERIALIZABLE transaction again, as replicated ones. This may raise the
    /// write timestamp.
    ///
    /// # Errors
    /// Returns `RetryTxn` if another transaction holds a conflicting lock on one of the keys, or has written one.
    pub(super) fn replicate_locks(&mut self, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            let mut result = Ok(());
            for strength in Strength::ALL {
                if result.is_ok() {
                    result = self.replicate(strength, deadline).await;
                }
            }
            metrics::count_lock_replication(result.is_ok());
            result
        })
    }

    async fn replicate(&mut self, strength: Strength, deadline: Duration) -> Result<(), KvError> {
        // A conflicting holder has usually locked the key in order to write it, so waiting would rarely help.
        let batch = Batch::new(Some(strength), RESPONSE_BYTES_MAX, Wait::Error, deadline);
        loop {
            let of_strength = self.held.unreplicated.iter().filter(|(_, held)| **held == strength);
            let keys: Vec<Key> = of_strength.map(|(key, _)| key.clone()).collect();
            let Some(first) = keys.first() else { return Ok(()) };
            // Use sequence number zero, which is never rolled back and which no range takes for a stale request.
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
                self.held.record_replacement(key);
            }
        }
    }
}

impl Router {
    /// Sends `op` for `keys`, which are sorted and distinct, concurrently to their ranges. Each request carries the
    /// entries of `held` for its keys.
    async fn send_lock_ops(
        &self,
        header: &TxnHeader,
        keys: &[Key],
        held: &BTreeMap<Key, Timestamp>,
        op: LockOp,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let sizes: Vec<_> = keys.iter().map(|key| (key, 2 * key.as_bytes().len())).collect();
        let groups = self.group_by_range(header, &sizes, GROUP_MAX, deadline).await;
        for groups in groups.chunks(CONCURRENT_REQUESTS) {
            let mut requests = Vec::new();
            for group in groups {
                requests.push(self.send_lock_op(header, &keys[group.clone()], held, op, deadline));
            }
            try_join_all(requests).await?;
        }
        Ok(())
    }

    /// Sends `op` for keys that lay in one range at lookup time, with several requests if the range has split since.
    /// Returns the last reply, or `None` if there are no keys.
    pub(super) async fn send_lock_op(
        &self,
        header: &TxnHeader,
        mut rest: &[Key],
        held: &BTreeMap<Key, Timestamp>,
        op: LockOp,
        deadline: Duration,
    ) -> Result<Option<Reply>, KvError> {
        let mut last = None;
        while let Some(first) = rest.first() {
            let mut sent = 1;
            let build = |owner: &RangeDescriptor| {
                sent = rest.iter().take_while(|key| owner.span.contains(key)).count().max(1);
                let keys = rest[..sent].to_vec();
                let held = keys.iter().filter_map(|key| Some((key.clone(), *held.get(key)?))).collect();
                let header = Box::new(TxnHeader { held, ..header.clone() });
                Action::Send(Command::Txn { header, op: TxnOp::Locks { keys, op } })
            };
            let (reply, _) = self.send(&Target::Key(first.clone()), deadline, build).await?;
            (last, rest) = (Some(reply.reply), &rest[sent..]);
        }
        Ok(last)
    }
}

fn lock_lost(key: Option<Key>, other: Option<TxnId>) -> KvError {
    let message = "it lost a lock when a leader failed, and another transaction has taken the key".to_owned();
    KvError::RetryTxn { reason: RetryReason::RefreshFailed, message, key, other }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_of_a_replaced_lock_is_not_released() {
        let (key, mut held) = (Key::new(b"k".to_vec()), HeldLocks::default());
        let mut grants = Grants::default();
        grants.insert(Strength::KeyShared, Seq(1), &[]);
        grants.insert(Strength::Exclusive, Seq(3), &[]);
        held.by_key.insert(key.clone(), KeyLock { grants, requested: Seq(3), ..KeyLock::default() });
        held.record_replacement(&key);
        let ignored = [SeqRange { from: Seq(3), to: Seq(4) }];
        assert!(held.roll_back(Seq(2), &ignored, true).is_empty());
        // A rollback that also undoes the first request releases the lock.
        let ignored = [SeqRange { from: Seq(1), to: Seq(4) }];
        assert_eq!(held.roll_back(Seq(0), &ignored, true), [key]);
    }
}
