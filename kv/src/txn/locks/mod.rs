//! Protects a transaction against the loss of its locks, and releases those that a rollback to a savepoint has undone
//! (docs/design/transactions.md, "Lost locks" and "Savepoints and locks").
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

mod condense;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Command, Key, KeySpan, LockOp, LockOptions, RangeDescriptor, Reply, Seq, SeqRange, Strength, Timestamp, TxnHeader,
    TxnId, TxnOp, TxnOpResult, Wait,
};
use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};

use super::Txn;
use super::cleanup::{CONCURRENT_SEARCHES, for_each_range};
use super::parts::Savepoint;
use super::read::get_many::{Batch, RESPONSE_BYTES_MAX};
use super::retry::Retries;
use super::write::parallel::GROUP_MAX;
use crate::router::send::{Action, Target};
use crate::{KvError, RetryReason, Router};

/// Maximum number of concurrent requests that validate or release locks.
const CONCURRENT_REQUESTS: usize = 64;

impl Txn {
    /// Returns the highest timestamp at which the record may commit without another check, if there is a limit.
    pub(super) fn commit_max(&self) -> Option<Timestamp> {
        self.conditions.commit_max().into_iter().chain(self.held.valid_until()).min()
    }

    /// Checks that the unreplicated locks of a transaction below SERIALIZABLE are held up to the commit timestamp `at`.
    /// Leaves out the keys with buffered writes, which the commit is about to send.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a lock was lost.
    pub(super) fn validate_locks(&mut self, at: Timestamp, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            if self.held.valid_until() >= Some(at) {
                return Ok(());
            }
            let durable = self.held.should_replicate();
            if self.send_validation(at, durable, deadline).await? {
                self.held.record_validation(at);
            }
            Ok(())
        })
    }

    /// Validates the unreplicated locks without a buffered write at `at`, and replicates them if `durable` is set.
    /// Returns whether there were any.
    async fn send_validation(&mut self, at: Timestamp, durable: bool, deadline: Duration) -> Result<bool, KvError> {
        let only_locked = self.held.unvalidated().keys().filter(|key| !self.writes.buffer().contains(key));
        let keys: Vec<Key> = only_locked.cloned().collect();
        let Some(first) = keys.first() else { return Ok(false) };
        let header = TxnHeader { durable, ..self.header(first, Seq::default(), Wait::Error)? };
        let (router, heartbeat, op) = (&self.router, Arc::clone(self.record.heartbeat()), LockOp::Validate { at });
        let sent = router.send_lock_ops(&header, &keys, self.held.unvalidated(), op, deadline);
        let Some(validated) = heartbeat.unless_aborted(sent).await else { return Err(self.aborted()) };
        validated?;
        if durable {
            self.held.record_replicated(&keys);
        }
        Ok(true)
    }

    /// Replicates the locks that may exist only in a leader's memory, so that the coordinator can forget them.
    ///
    /// # Errors
    /// Returns `RetryTxn` if one was lost, which at SERIALIZABLE matters only if another transaction has taken the key.
    pub(super) async fn make_locks_durable(&mut self, deadline: Duration) -> Result<(), KvError> {
        if self.is_serializable() {
            return self.replicate_locks(deadline).await;
        }
        let at = self.timestamps()?.write;
        self.send_validation(at, true, deadline).await.map(drop)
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
            let (keys, spans) = self.held.roll_back(savepoint, &self.writes);
            let Some(first) = keys.first().or(spans.first().map(|span| &span.start)) else { return Ok(()) };
            let seq = self.writes.next_seq();
            let header = self.header(first, seq, Wait::Error)?;
            drop(self.router.send_lock_ops(&header, &keys, &BTreeMap::new(), LockOp::Release, deadline).await);
            if !spans.is_empty() {
                let is_released = |key: &Key| self.held.may_release_forgotten(key);
                drop(self.router.release_in_spans(&header, spans, &is_released, deadline).await);
            }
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
        let is_only_lock = self.held.has_only_lock_on(&key) && self.writes.buffer().is_empty();
        assert!(is_only_lock, "transaction {} has more than the lock on {key}", self.record.id());
        // The range grants the weaker lock beside the stronger one once that counts as rolled back.
        self.ignore(SeqRange { from: Seq::default().next(), to: self.writes.seq() });
        self.get_and_lock(key.clone(), strength, Wait::Error, deadline).await?;
        let seq = self.writes.next_seq();
        let header = self.header(&key, seq, Wait::Error)?;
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
            for strength in Strength::ALL {
                self.replicate(strength, deadline).await?;
            }
            Ok(())
        })
    }

    async fn replicate(&mut self, strength: Strength, deadline: Duration) -> Result<(), KvError> {
        // A conflicting holder has usually locked the key in order to write it, so waiting would rarely help.
        let batch = Batch::new(Some(strength), RESPONSE_BYTES_MAX, Wait::Error, deadline);
        loop {
            let keys = self.held.unreplicated(strength);
            let Some(first) = keys.first() else { return Ok(()) };
            // Use sequence number zero, which is never rolled back and which no range takes for a stale request.
            let header = self.header(first, Seq::default(), batch.wait)?;
            // The values are not used, so no version is uncertain.
            let locking = LockOptions { omit_values: true, ..header.locking };
            let header = TxnHeader { durable: true, can_forward: false, limit: header.read, locking, ..header };
            let mut retries = Retries::new(true);
            let responses = match self.read_concurrently(&header, &keys, batch, &mut retries).await {
                Err(KvError::Locked(by)) => return Err(lock_lost(Some(by.key), Some(by.holder))),
                result => result?,
            };
            if retries.must_move_from(header.read) {
                return Err(lock_lost(None, None));
            }
            for (key, _) in keys.iter().zip(responses).filter(|(_, result)| result.is_some()) {
                self.held.record_replacement(key);
            }
        }
    }
}

impl Router {
    /// Releases what was rolled back of the transaction's locks in `spans`, on the keys that `is_released` accepts.
    fn release_in_spans<'a>(
        &'a self,
        header: &'a TxnHeader,
        spans: Vec<KeySpan>,
        is_released: &'a (dyn Fn(&Key) -> bool + Sync),
        deadline: Duration,
    ) -> BoxFuture<'a, Result<(), KvError>> {
        Box::pin(async move {
            let mut tasks = Vec::new();
            for spans in self.spans_by_range(spans, deadline).await {
                tasks.push(self.release_in_range(header, spans, is_released, deadline).boxed());
            }
            for_each_range(tasks, CONCURRENT_SEARCHES).await
        })
    }

    async fn release_in_range(
        &self,
        header: &TxnHeader,
        spans: Vec<KeySpan>,
        is_released: &(dyn Fn(&Key) -> bool + Sync),
        deadline: Duration,
    ) -> Result<(), KvError> {
        for mut rest in spans {
            while rest.start < rest.end {
                let command =
                    |span| Command::Txn { header: Box::new(header.clone()), op: TxnOp::FindRolledBack { span } };
                let (reply, end) = self.send_to_start_of(&rest, &command, deadline).await?;
                let Reply::Txn { result: TxnOpResult::Rows(found), .. } = reply else { break };
                let mut keys: Vec<Key> = found.rows.into_iter().map(|row| row.key).collect();
                keys.retain(is_released);
                self.send_lock_ops(header, &keys, &BTreeMap::new(), LockOp::Release, deadline).await?;
                rest.start = found.resume.unwrap_or(end);
            }
        }
        Ok(())
    }

    /// Sends `op` for `keys`, which are sorted and distinct, concurrently to their ranges. Each request carries the
    /// entries of `held` for its keys.
    pub(super) async fn send_lock_ops(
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
