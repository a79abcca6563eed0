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

use flotilla_types::condensed::merge_overlaps;
use flotilla_types::{
    Command, Grants, Isolation, Key, KeySpan, LockOp, LockOptions, RangeDescriptor, Reply, Seq, SeqRange, Strength,
    Timestamp, TxnHeader, TxnId, TxnOp, TxnOpResult, Wait, is_ignored,
};
use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};

use super::cleanup::{CONCURRENT_SEARCHES, for_each_range};
use super::get_many::{Batch, RESPONSE_BYTES_MAX};
use super::parallel::GROUP_MAX;
use super::{Savepoint, Txn};
use crate::router::send::{Action, Target};
use crate::state::txn::buffer::Mutation;
use crate::state::txn::lock_set::cover;
use crate::{KvError, RetryReason, Router};

/// Maximum number of concurrent requests that validate or release locks.
const CONCURRENT_REQUESTS: usize = 64;
/// After this many validations, the next one replicates the locks. Readers could otherwise push the commit timestamp
/// above each validation, until the commit gives up.
const VALIDATIONS_MAX: u32 = 2;
/// The number of savepoints whose forgotten locks are kept apart. Those of all older savepoints share one entry.
const RECENT_SAVEPOINTS: usize = 4;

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
    /// Spans that cover the locks that were requested under a savepoint and are not in `by_key`, with the last of those
    /// requests. There is one entry for each recent savepoint, so that a rollback searches only for what it undoes.
    forgotten: Vec<(Seq, Vec<KeySpan>)>,
    /// Spans that cover the forgotten locks which a rollback must not release; see [`KeyLock::may_be_released`].
    unreleasable: Vec<KeySpan>,
}

impl KeyLock {
    /// Returns whether a SERIALIZABLE transaction may release what the requests in `ignored` have added to the lock.
    ///
    /// If an earlier unreplicated lock was lost, the range has only what later requests have acquired. A release would
    /// remove all of it, and no refresh would notice.
    fn may_be_released(&self, ignored: &[SeqRange]) -> bool {
        let loses_intent = self.intent.is_some_and(|seq| is_ignored(ignored, seq));
        self.grants.strongest(ignored).is_none() || !(self.is_replaced || loses_intent)
    }

    /// Returns whether a request in `ignored` may have added something to the lock that must not be released.
    fn keeps_rolled_back_part(&self, ignored: &[SeqRange]) -> bool {
        let last = ignored[..ignored.partition_point(|range| range.from <= self.requested)].last();
        let is_older = |range: &SeqRange| self.grants.strongest(&[SeqRange { to: Seq(u32::MAX), ..*range }]).is_some();
        let has_part = self.intent.is_some_and(|seq| is_ignored(ignored, seq)) || last.is_some_and(is_older);
        has_part && !self.may_be_released(ignored)
    }
}

impl HeldLocks {
    /// Returns whether a key that is known exactly has an intent that was not rolled back.
    pub(super) fn has_intents(&self, ignored: &[SeqRange]) -> bool {
        self.by_key.values().any(|lock| lock.intent.is_some_and(|seq| !is_ignored(ignored, seq)))
    }

    /// Returns whether the lock on `key` may exist only in a leader's memory.
    pub(super) fn may_be_lost(&self, key: &Key) -> bool {
        self.unreplicated.contains_key(key) || self.unvalidated.contains_key(key)
    }

    /// Forgets the locks that cannot be lost. `savepoints` are the open ones.
    pub(super) fn forget_replicated(&mut self, savepoints: &[Seq], ignored: &[SeqRange], is_serializable: bool) {
        let (mut forgotten, mut unreleasable) = (Vec::new(), Vec::new());
        for (key, lock) in std::mem::take(&mut self.by_key) {
            if self.may_be_lost(&key) {
                self.by_key.insert(key, lock);
                continue;
            }
            if savepoints.first().is_some_and(|oldest| *oldest < lock.requested) {
                forgotten.push((lock.requested, KeySpan::point(key.detached())));
            }
            if !is_serializable {
                continue;
            }
            // Of the savepoints that would undo request `seq`, the last one keeps most of the earlier lock.
            let blocks_release = |seq: Seq| {
                let last = savepoints[..savepoints.partition_point(|savepoint| *savepoint < seq)].last();
                last.is_some_and(|last| !lock.may_be_released(&[SeqRange { from: last.next(), to: Seq(u32::MAX) }]))
            };
            if lock.keeps_rolled_back_part(ignored)
                || lock.intent.into_iter().chain([lock.requested]).any(blocks_release)
            {
                unreleasable.push(KeySpan::point(key.detached()));
            }
        }
        cover(&mut self.unreleasable, unreleasable);
        self.add_forgotten(forgotten, savepoints);
    }

    fn is_unreleasable(&self, key: &Key) -> bool {
        let spans = &self.unreleasable;
        spans.get(spans.partition_point(|span| span.end <= *key)).is_some_and(|span| span.contains(key))
    }

    /// Records that requests may have locked keys that are known only by a span. `savepoints` are the open ones.
    pub(super) fn add_forgotten(&mut self, requests: Vec<(Seq, KeySpan)>, savepoints: &[Seq]) {
        let mut by_depth: BTreeMap<usize, (Seq, Vec<KeySpan>)> = BTreeMap::new();
        let earlier = self.forgotten.drain(..).flat_map(|(seq, spans)| spans.into_iter().map(move |span| (seq, span)));
        for (seq, span) in earlier.chain(requests) {
            let depth = savepoints.partition_point(|savepoint| *savepoint < seq);
            if depth > 0 {
                let depth = depth.max(savepoints.len().saturating_sub(RECENT_SAVEPOINTS));
                let (last, spans) = by_depth.entry(depth).or_default();
                *last = seq.max(*last);
                spans.push(span);
            }
        }
        self.forgotten.extend(by_depth.into_values());
        self.forgotten.iter_mut().for_each(|(_, spans)| cover(spans, []));
    }

    /// Returns the sorted spans in which a rollback to `savepoint` has to search for locks. They then count as locked
    /// before it.
    fn roll_back_forgotten(&mut self, savepoint: Seq) -> Vec<KeySpan> {
        let mut searched = Vec::new();
        for (last, spans) in self.forgotten.iter_mut().filter(|(last, _)| *last > savepoint) {
            searched.extend_from_slice(spans);
            *last = savepoint;
        }
        merge_overlaps(&mut searched);
        searched
    }

    /// Removes the strengths that the requests in `rolled_back` have acquired, before those are forgotten.
    pub(super) fn remove_grants(&mut self, rolled_back: &[SeqRange]) {
        self.by_key.values_mut().for_each(|lock| lock.grants.remove_ignored(rolled_back));
    }

    /// Records that the streamed request `seq` has validated the locks on `writes`, and replaced them with intents.
    pub(super) fn confirm_streamed(&mut self, writes: &[Mutation], seq: Seq, ignored: &[SeqRange]) {
        for (key, value) in writes {
            let Some(lock) = self.by_key.get_mut(key) else { continue };
            lock.grants.insert(Strength::of_write(value.as_ref()), seq, ignored);
            lock.intent = lock.intent.filter(|seq| !is_ignored(ignored, *seq)).or(Some(seq));
            lock.requested = lock.requested.max(seq);
            self.unreplicated.remove(key);
            self.unvalidated.remove(key);
        }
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
            if is_serializable && !lock.may_be_released(ignored) {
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
        keys.retain(|key| !self.is_unreleasable(key));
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
        self.is_large() || self.held.by_key.values().any(|lock| lock.grants.strongest(&[]).is_some())
    }

    /// Makes a request that writes or resolves `keys` fail if it finds one of the transaction's locks on them lost.
    pub(super) fn rely_on_locks<'a>(&self, header: &mut TxnHeader, keys: impl Iterator<Item = &'a Key>) {
        // A lock may have been granted on a version above the snapshot of the current statement.
        header.locking.newest = self.options.isolation == Isolation::ReadCommitted;
        header.read_seq = None;
        let is_large = self.is_large();
        for key in keys {
            header.locking.newest &= is_large || self.buffer.contains(key) || self.holds(key, Strength::NoKeyExclusive);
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
            let durable = self.held.validations >= VALIDATIONS_MAX;
            if self.send_validation(at, durable, deadline).await? {
                self.held.validations += 1;
                self.held.valid_until = (!durable).then_some(at);
            }
            Ok(())
        })
    }

    /// Validates the unreplicated locks without a buffered write at `at`, and replicates them if `durable` is set.
    /// Returns whether there were any.
    async fn send_validation(&mut self, at: Timestamp, durable: bool, deadline: Duration) -> Result<bool, KvError> {
        let only_locked = self.held.unvalidated.keys().filter(|key| !self.buffer.contains(key));
        let keys: Vec<Key> = only_locked.cloned().collect();
        let Some(first) = keys.first() else { return Ok(false) };
        let header = TxnHeader { durable, ..self.header(first, Seq::default(), Wait::Error)? };
        let (router, heartbeat, op) = (&self.router, Arc::clone(&self.heartbeat), LockOp::Validate { at });
        let sent = router.send_lock_ops(&header, &keys, &self.held.unvalidated, op, deadline);
        let Some(validated) = heartbeat.unless_aborted(sent).await else { return Err(self.aborted()) };
        validated?;
        if durable {
            self.held.unvalidated.retain(|key, _| keys.binary_search(key).is_err());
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
            let is_serializable = self.is_serializable();
            let keys = self.held.roll_back(savepoint.seq, &self.ignored, is_serializable);
            let spans = self.held.roll_back_forgotten(savepoint.seq);
            let Some(first) = keys.first().or(spans.first().map(|span| &span.start)) else { return Ok(()) };
            self.seq = self.seq.next();
            let header = self.header(first, self.seq, Wait::Error)?;
            drop(self.router.send_lock_ops(&header, &keys, &BTreeMap::new(), LockOp::Release, deadline).await);
            if !spans.is_empty() {
                let held = &self.held;
                let is_released = |key: &Key| !held.by_key.contains_key(key) && !held.is_unreleasable(key);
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
        let is_only_lock = self.held.by_key.keys().all(|locked| *locked == key) && !self.held.has_intents(&[]);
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
            let of_strength = self.held.unreplicated.iter().filter(|(_, held)| **held == strength);
            let keys: Vec<Key> = of_strength.map(|(key, _)| key.clone()).collect();
            let Some(first) = keys.first() else { return Ok(()) };
            // Use sequence number zero, which is never rolled back and which no range takes for a stale request.
            let header = self.header(first, Seq::default(), batch.wait)?;
            // The values are not used, so no version is uncertain.
            let locking = LockOptions { omit_values: true, ..header.locking };
            let header = TxnHeader { durable: true, can_forward: false, limit: header.read, locking, ..header };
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

    #[test]
    fn forgotten_intent_that_replaced_an_earlier_lock_is_not_released() {
        let (keys, mut held) = ([b"a", b"z"].map(|name| Key::new(name.to_vec())), HeldLocks::default());
        // The first key was locked before the savepoint at 2, and the second one after it.
        for (key, locked) in keys.iter().zip([Seq(1), Seq(3)]) {
            held.by_key.entry(key.clone()).or_default().grants.insert(Strength::Exclusive, locked, &[]);
            held.confirm_streamed(&[(key.clone(), None)], Seq(4), &[]);
        }
        held.record_request(&keys[0], Seq(6));
        held.forget_replicated(&[Seq(2), Seq(5)], &[], true);
        assert!(held.by_key.is_empty());
        assert_eq!(keys.map(|key| held.is_unreleasable(&key)), [true, false]);
    }

    #[test]
    fn rollback_searches_only_the_spans_since_its_savepoint() {
        let (span, mut held) = (|n: u32| KeySpan::point(Key::new(vec![1, n as u8])), HeldLocks::default());
        held.add_forgotten(vec![(Seq(1), span(1)), (Seq(3), span(3))], &[Seq(2)]);
        for n in [5, 7, 9] {
            held.add_forgotten(vec![(Seq(n), span(n))], &[Seq(2), Seq(n - 1)]);
            assert_eq!(held.roll_back_forgotten(Seq(n - 1)), [span(n)]);
            assert!(held.roll_back_forgotten(Seq(n - 1)).is_empty());
        }
        assert_eq!(held.roll_back_forgotten(Seq(2)), [3, 5, 7, 9].map(span));
    }
}
