//! Validates and releases a transaction's locks, and checks and cancels its waits (docs/design/transactions.md, "Lost
//! locks", "Savepoints and locks" and "Deadlocks"). These operations need the leader's memory, so they never run in the
//! read pool.

use std::sync::Arc;

use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{
    Key, KeySpan, LockOp, LockRecord, LockedBy, RangeError, RangeReply, Reply, Timestamp, TxnHeader, TxnId,
    TxnOpResult, TxnRejection, is_ignored,
};

use super::evaluator::Evaluator;
use crate::codec::edit::Edit;
use crate::eval::txn::{external, resolve};
use crate::eval::{EvalError, Evaluated};
use crate::event::Effect;
use crate::replica::request::LeadershipProof;

impl Evaluator<'_> {
    /// Evaluates an operation on the locks or waits that the transaction of `header` has on `keys`.
    pub(super) fn lock_op(
        &mut self,
        header: &TxnHeader,
        keys: &[Key],
        op: LockOp,
        proof: Option<LeadershipProof>,
        effects: &mut Vec<Effect>,
    ) -> Result<Evaluated, EvalError> {
        match op {
            LockOp::Validate { at } => self.validate_locks(header, keys, at, proof),
            LockOp::Release => self.release_locks(header, keys, effects),
            LockOp::QueryWait { holder } => {
                for key in keys {
                    if let Some(result) = self.lock_waits.query_wait(header.meta.id, key, holder)
                        && self.lock_of(holder, key)?.is_some()
                    {
                        return Ok(Evaluated::Respond(reply(header, result)));
                    }
                }
                Ok(Evaluated::Respond(reply(header, TxnOpResult::Waiting(false))))
            }
            LockOp::QueryQueue { strength } => {
                let aborted = self.caches.txns.aborted();
                let is_awaited = keys.iter().flat_map(|key| self.lock_waits.queued_for(key)).any(|(txn, wanted)| {
                    txn != header.meta.id && wanted.conflicts_with(strength) && !aborted.contains(txn)
                });
                Ok(Evaluated::Respond(reply(header, TxnOpResult::Waiting(is_awaited))))
            }
            LockOp::CancelWait { holder } => {
                for key in keys {
                    self.lock_waits.cancel_wait(header, &LockedBy { key: key.clone(), holder }, effects);
                }
                Ok(Evaluated::Respond(reply(header, TxnOpResult::Written)))
            }
        }
    }

    /// Returns the lock of `txn` on `key`, replicated or not.
    fn lock_of(&mut self, txn: TxnId, key: &Key) -> Result<Option<Arc<LockRecord>>, EvalError> {
        if let Some(lock) = self.caches.txns.unreplicated.get(txn, key) {
            return Ok(Some(Arc::clone(lock)));
        }
        let may_have_locks = self.core.may_have_locks(self.ctx, self.engine)?;
        let found = self.caches.txns.locks(self.engine, may_have_locks).replicated_on_key(key)?;
        Ok(found.into_iter().find(|lock| lock.txn.id == txn).map(Arc::new))
    }

    /// Fails with `LocksLost` unless the transaction still has each lock of `header.held` on one of `keys`, and has had
    /// it without interruption. A later lease grants locks above the timestamp that the coordinator knows.
    pub(super) fn check_held<'k>(
        &mut self,
        header: &TxnHeader,
        keys: impl IntoIterator<Item = &'k Key>,
    ) -> Result<(), EvalError> {
        for key in keys {
            if let Some(granted_at) = header.held.get(key)
                && self.lock_of(header.meta.id, key)?.is_none_or(|lock| lock.since > *granted_at)
            {
                return Err(RangeError::Txn(TxnRejection::LocksLost).into());
            }
        }
        Ok(())
    }

    fn validate_locks(
        &mut self,
        header: &TxnHeader,
        keys: &[Key],
        at: Timestamp,
        proof: Option<LeadershipProof>,
    ) -> Result<Evaluated, EvalError> {
        let (txn, window) = (header.meta.id, ReadWindow::exactly(at));
        if self.caches.txns.aborted().contains(txn) {
            return Err(RangeError::Txn(TxnRejection::Aborted).into());
        }
        self.check_not_in_future(at)?;
        if !self.core.can_serve(self.ctx, window, proof) {
            return Ok(Evaluated::NeedsReadIndex(window));
        }
        self.check_held(header, keys)?;
        let mut edits = Vec::new();
        for key in keys {
            self.record_read(&KeySpan::point(key.clone()), at, Some(txn));
            let lock = self.caches.txns.unreplicated.get(txn, key).filter(|_| header.durable);
            edits.extend(lock.map(|lock| Edit::put_lock(key, lock)));
        }
        Ok(Evaluated::edit(edits, reply(header, TxnOpResult::Written)))
    }

    /// Removes from the locks what `header.ignored` names. A delayed duplicate leaves the locks alone that the
    /// transaction has acquired since; see `TxnHeader::reacquire_below`.
    fn release_locks(
        &mut self,
        header: &TxnHeader,
        keys: &[Key],
        effects: &mut Vec<Effect>,
    ) -> Result<Evaluated, EvalError> {
        let (txn, ignored) = (header.meta.id, &header.ignored);
        self.caches.txns.record_release(header);
        self.lock_waits.withdraw(header, effects);
        let (mut edits, mut bytes) = (Vec::new(), 0);
        for key in keys {
            let Some(old) = self.lock_of(txn, key)?.filter(|old| old.seq <= header.seq) else { continue };
            let mut lock = LockRecord::clone(&old);
            lock.grants.remove_ignored(ignored);
            lock.writes.retain(|(seq, _)| !is_ignored(ignored, *seq));
            if lock == *old {
                continue;
            }
            // A duplicate of a removed write must be stale, or it could raise the timestamp of the remaining ones.
            lock.seq = header.seq;
            let mut deletions = Vec::new();
            external::delete_unused(key, &mut lock, &mut deletions);
            let remaining = lock.strength_without(&[]).is_some().then_some(lock);
            if self.caches.txns.unreplicated.release(txn, key) {
                if let Some(lock) = remaining {
                    self.caches.txns.unreplicated.insert(key, lock);
                }
                self.lock_waits.on_key_unlocked(key);
            } else if remaining.is_none() || bytes < resolve::BATCH_BYTES {
                // The release wakes the waiters even if a weaker lock follows. Beyond the size of a command, locks with
                // earlier values stay as they are.
                let before = edits.len();
                edits.append(&mut deletions);
                edits.push(Edit::release(key, &old));
                edits.extend(remaining.map(|lock| Edit::put_lock(key, &lock)));
                bytes += resolve::estimated_bytes(&edits[before..]);
            }
        }
        Ok(Evaluated::edit(edits, reply(header, TxnOpResult::Written)))
    }
}

const fn reply(header: &TxnHeader, result: TxnOpResult) -> RangeReply {
    RangeReply::new(header.read, Reply::Txn { result, locked: None })
}
