//! The locks of a transaction: which ones it may hold, which ones a range has confirmed, and which ones can be lost.
//! The module `txn::locks` validates, replicates and releases them.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_types::budget::Exhausted;
use flotilla_types::condensed::merge_overlaps;
use flotilla_types::{
    Grants, Isolation, Key, KeySpan, LockIf, LockOptions, Seq, SeqRange, Strength, Timestamp, TxnHeader, is_ignored,
};
use parking_lot::MutexGuard;

use super::{Savepoint, WriteSet};
use crate::state::txn::buffer::Mutation;
use crate::state::txn::heartbeat::Heartbeat;
use crate::state::txn::lock_set::{LockSet, cover};
use crate::state::txn::memory::MemoryCharge;
use crate::txn::TxnOptions;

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
pub(crate) struct HeldLocks {
    isolation: Isolation,
    in_memory: bool,
    /// Holds the set of all keys that may be locked, which the heartbeats store in the record.
    heartbeat: Arc<Heartbeat>,
    memory: MemoryCharge,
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
    pub(crate) fn new(options: &TxnOptions, writes: &WriteSet, heartbeat: Arc<Heartbeat>) -> Self {
        let isolation = options.isolation;
        Self {
            isolation,
            in_memory: !options.durable_locks && (isolation == Isolation::Serializable || writes.is_buffering()),
            heartbeat,
            memory: MemoryCharge::default(),
            by_key: BTreeMap::new(),
            unreplicated: BTreeMap::new(),
            unvalidated: BTreeMap::new(),
            valid_until: None,
            validations: 0,
            forgotten: Vec::new(),
            unreleasable: Vec::new(),
        }
    }

    fn is_serializable(&self) -> bool {
        self.isolation == Isolation::Serializable
    }

    /// Returns whether locking reads take unreplicated locks. Below SERIALIZABLE they do so only together with buffered
    /// writes, which save the round of consensus that would replicate them anyway.
    pub(crate) const fn are_in_memory(&self) -> bool {
        self.in_memory
    }

    /// Returns the options of a locking read with a condition.
    pub(crate) fn lock_if(&self, condition: LockIf) -> LockOptions {
        LockOptions { condition, newest: self.isolation == Isolation::ReadCommitted, omit_values: false }
    }

    /// Returns the keys that are, or may be, locked.
    pub(crate) fn all(&self) -> MutexGuard<'_, LockSet> {
        self.heartbeat.locks()
    }

    /// Records that the current step may lock `keys`, and then fails if the user's share of memory does not cover them.
    pub(crate) fn track(&mut self, keys: impl IntoIterator<Item = Key>, writes: &WriteSet) -> Result<(), Exhausted> {
        for key in keys {
            if !writes.savepoints().is_empty() {
                self.record_request(&key, writes.seq());
            }
            self.all().insert(key);
        }
        self.reserve_memory(0)
    }

    /// Records that request `seq`, whose outcome is unknown, may have locked `key`.
    pub(crate) fn track_possible(&mut self, key: &Key, seq: Seq) {
        self.record_request(key, seq);
        self.all().insert(key.clone());
    }

    /// Records that a range has confirmed the current step's lock on `key`, with the timestamp `granted_at`.
    pub(crate) fn confirm_lock(&mut self, key: &Key, strength: Strength, granted_at: Timestamp, writes: &WriteSet) {
        let lock = self.by_key.entry(key.clone()).or_default();
        lock.grants.insert(strength, writes.seq(), writes.ignored());
        if lock.intent.is_some() || !self.in_memory {
            return;
        }
        if self.is_serializable() {
            let held = self.unreplicated.entry(key.clone()).or_insert(strength);
            *held = strength.max(*held);
        } else {
            self.unvalidated.entry(key.clone()).or_insert(granted_at);
        }
    }

    /// Records that a range has confirmed the current step's intent on `key`. `is_validated` is set if the request was
    /// prepared by [`Self::rely_on`].
    pub(crate) fn confirm_intent(&mut self, key: &Key, strength: Strength, is_validated: bool, writes: &WriteSet) {
        let lock = self.by_key.entry(key.clone()).or_default();
        lock.grants.insert(strength, writes.seq(), writes.ignored());
        lock.intent = lock.intent.filter(|seq| !is_ignored(writes.ignored(), *seq)).or(Some(writes.seq()));
        self.unreplicated.remove(key);
        if is_validated {
            self.unvalidated.remove(key);
        }
    }

    /// Returns whether a range has confirmed a lock of at least `strength` on `key`, and it is not rolled back.
    pub(crate) fn holds(&self, key: &Key, strength: Strength, writes: &WriteSet) -> bool {
        self.by_key.get(key).is_some_and(|lock| lock.grants.strongest(writes.ignored()) >= Some(strength))
    }

    /// Returns whether a range has confirmed any lock that the transaction has not released.
    pub(crate) fn holds_any_lock(&self) -> bool {
        self.are_condensed() || self.by_key.values().any(|lock| lock.grants.strongest(&[]).is_some())
    }

    /// Makes a request that writes or resolves `keys` fail if it finds one of the transaction's locks on them lost.
    pub(crate) fn rely_on<'a>(&self, header: &mut TxnHeader, keys: impl Iterator<Item = &'a Key>, writes: &WriteSet) {
        // A lock may have been granted on a version above the snapshot of the current statement.
        header.locking.newest = self.isolation == Isolation::ReadCommitted;
        header.read_seq = None;
        let are_condensed = self.are_condensed();
        for key in keys {
            header.locking.newest &=
                are_condensed || writes.buffer().contains(key) || self.holds(key, Strength::NoKeyExclusive, writes);
            header.held.extend(self.unvalidated.get(key).map(|granted_at| (key.clone(), *granted_at)));
        }
    }

    /// Returns whether the transaction holds the lock that a write needs.
    pub(crate) fn is_locked_for(&self, (key, value): &Mutation, writes: &WriteSet) -> bool {
        self.holds(key, Strength::of_write(value.as_ref()), writes)
    }

    /// Returns whether a read of `key` needs no request, because the buffer has its value and no lock is missing.
    pub(crate) fn buffer_serves(&self, key: &Key, lock: Option<Strength>, writes: &WriteSet) -> bool {
        writes.buffer().contains(key) && lock.is_none_or(|strength| self.holds(key, strength, writes))
    }

    /// Returns whether there is no intent, and no lock on another key than `key`.
    pub(crate) fn has_only_lock_on(&self, key: &Key) -> bool {
        self.by_key.keys().all(|locked| locked == key) && !self.has_intents(&[])
    }

    /// Returns whether no lock has been granted, and none has been requested on another key than `key`.
    pub(crate) fn would_be_first(&self, key: &Key, writes: &WriteSet) -> bool {
        let has_requested_other = {
            let all = self.all();
            all.count() > usize::from(all.keys().contains(key))
        };
        !has_requested_other && !self.holds(key, Strength::KeyShared, writes)
    }

    /// Returns the sorted keys on which a SERIALIZABLE transaction has an unreplicated lock of exactly `strength`.
    pub(crate) fn unreplicated(&self, strength: Strength) -> Vec<Key> {
        self.unreplicated.iter().filter(|(_, held)| **held == strength).map(|(key, _)| key.clone()).collect()
    }

    pub(crate) const fn unvalidated(&self) -> &BTreeMap<Key, Timestamp> {
        &self.unvalidated
    }

    pub(crate) const fn valid_until(&self) -> Option<Timestamp> {
        self.valid_until
    }

    /// Returns whether the next validation must also replicate the locks.
    pub(crate) const fn should_replicate(&self) -> bool {
        self.validations >= VALIDATIONS_MAX
    }

    /// Records that the locks were validated for a commit at `at`.
    pub(crate) fn record_validation(&mut self, at: Timestamp) {
        self.valid_until = (!self.should_replicate()).then_some(at);
        self.validations += 1;
    }

    /// Records that a validation has replicated the locks on the sorted `keys`.
    pub(crate) fn record_replicated(&mut self, keys: &[Key]) {
        self.unvalidated.retain(|key, _| keys.binary_search(key).is_err());
    }

    pub(crate) fn charge_to(&mut self, memory: MemoryCharge) {
        self.memory = memory;
    }

    /// Lets further locks exceed the user's share of memory.
    pub(crate) const fn exempt_from_share(&mut self) {
        self.memory.exempt();
    }

    /// Sets the memory that is charged to the transaction's user to that of its locks and `more` bytes.
    fn reserve_memory(&mut self, more: usize) -> Result<(), Exhausted> {
        self.memory.try_set(self.heartbeat.locks().memory_bytes() + more)
    }

    /// Returns whether the exactly known locks exceed `bytes_max`, or leave the user no memory for `more` bytes.
    pub(crate) fn are_too_many(&mut self, bytes_max: usize, more: usize) -> bool {
        let (count, bytes) = {
            let locks = self.all();
            (locks.keys().len(), locks.exact_bytes())
        };
        // A span is no smaller than a single key.
        count > 1 && (bytes > bytes_max || self.reserve_memory(more).is_err())
    }

    /// Returns whether some locks are known only as spans, which makes the transaction *large*.
    pub(crate) fn are_condensed(&self) -> bool {
        self.all().is_condensed()
    }

    /// Condenses the locks that cannot be lost. Returns whether they are the first that are condensed.
    pub(crate) fn condense(&mut self, writes: &WriteSet) -> bool {
        let were_condensed = self.are_condensed();
        self.forget_replicated(writes.savepoints(), writes.ignored());
        self.all().condense(|key| self.may_be_lost(key));
        self.are_condensed() && !were_condensed
    }

    /// Follows the rollback of `writes` to `savepoint`. Returns the keys whose locks the caller should release, and the
    /// spans in which it should search for more. Both are sorted.
    pub(crate) fn roll_back(&mut self, savepoint: Savepoint, writes: &WriteSet) -> (Vec<Key>, Vec<KeySpan>) {
        (self.roll_back_exact(savepoint.seq, writes.ignored()), self.roll_back_forgotten(savepoint.seq))
    }

    /// Returns whether a lock that such a search has found may be released.
    pub(crate) fn may_release_forgotten(&self, key: &Key) -> bool {
        !self.by_key.contains_key(key) && !self.is_unreleasable(key)
    }

    /// Returns whether a key that is known exactly has an intent that was not rolled back.
    pub(crate) fn has_intents(&self, ignored: &[SeqRange]) -> bool {
        self.by_key.values().any(|lock| lock.intent.is_some_and(|seq| !is_ignored(ignored, seq)))
    }

    /// Returns whether the lock on `key` may exist only in a leader's memory.
    fn may_be_lost(&self, key: &Key) -> bool {
        self.unreplicated.contains_key(key) || self.unvalidated.contains_key(key)
    }

    /// Forgets the locks that cannot be lost. `savepoints` are the open ones.
    fn forget_replicated(&mut self, savepoints: &[Seq], ignored: &[SeqRange]) {
        let (mut forgotten, mut unreleasable) = (Vec::new(), Vec::new());
        for (key, lock) in std::mem::take(&mut self.by_key) {
            if self.may_be_lost(&key) {
                self.by_key.insert(key, lock);
                continue;
            }
            if savepoints.first().is_some_and(|oldest| *oldest < lock.requested) {
                forgotten.push((lock.requested, key.clone()));
            }
            if !self.is_serializable() {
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
        let points = KeySpan::points(forgotten.iter().map(|(_, key)| key));
        self.add_forgotten(forgotten.iter().map(|(seq, _)| *seq).zip(points).collect(), savepoints);
        if !forgotten.is_empty() {
            // A slice would keep all keys in memory.
            self.forgotten.iter_mut().flat_map(|(_, spans)| spans).for_each(KeySpan::detach);
        }
    }

    fn is_unreleasable(&self, key: &Key) -> bool {
        let spans = &self.unreleasable;
        spans.get(spans.partition_point(|span| span.end <= *key)).is_some_and(|span| span.contains(key))
    }

    /// Records that requests may have locked keys that are known only by a span. `savepoints` are the open ones.
    pub(crate) fn add_forgotten(&mut self, requests: Vec<(Seq, KeySpan)>, savepoints: &[Seq]) {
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
    pub(crate) fn remove_grants(&mut self, rolled_back: &[SeqRange]) {
        if !rolled_back.is_empty() {
            self.by_key.values_mut().for_each(|lock| lock.grants.remove_ignored(rolled_back));
        }
    }

    /// Records that the streamed request `seq` has validated the locks on `writes`, and replaced them with intents.
    pub(crate) fn confirm_streamed(&mut self, writes: &[Mutation], seq: Seq, ignored: &[SeqRange]) {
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
    pub(crate) fn has_unreplicated(&self, span: &KeySpan) -> bool {
        self.unreplicated.range(span.start.clone()..).next().is_some_and(|(key, _)| *key < span.end)
    }

    /// Stops tracking a SERIALIZABLE transaction's unreplicated lock on `key`, because a replicated lock or a write of
    /// the commit replaces it.
    pub(crate) fn forget_unreplicated(&mut self, key: &Key) {
        self.unreplicated.remove(key);
    }

    /// Records that a replicated lock has replaced a SERIALIZABLE transaction's unreplicated lock on `key`.
    pub(crate) fn record_replacement(&mut self, key: &Key) {
        self.forget_unreplicated(key);
        self.by_key.entry(key.clone()).or_default().is_replaced = true;
    }

    /// Records that request `seq` may lock `key`, so that a rollback to an earlier savepoint releases the lock.
    fn record_request(&mut self, key: &Key, seq: Seq) {
        self.by_key.entry(key.clone()).or_default().requested = seq;
    }

    /// Forgets what was rolled back of the locks requested after `savepoint`. Returns their keys in ascending order.
    fn roll_back_exact(&mut self, savepoint: Seq, ignored: &[SeqRange]) -> Vec<Key> {
        let (mut keys, is_serializable) = (Vec::new(), self.is_serializable());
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
        assert!(held.roll_back_exact(Seq(2), &ignored).is_empty());
        // A rollback that also undoes the first request releases the lock.
        let ignored = [SeqRange { from: Seq(1), to: Seq(4) }];
        assert_eq!(held.roll_back_exact(Seq(0), &ignored), [key]);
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
        held.forget_replicated(&[Seq(2), Seq(5)], &[]);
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
