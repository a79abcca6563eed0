//! The write steps of a transaction, and the flush of its write buffer (docs/design/transactions.md, "Buffered
//! writes"). A *step* is one operation that the client sends in the transaction, such as a put.
//!
//! A write is buffered if delaying its intent changes no guarantee, which is so in three cases:
//!
//! - The transaction holds a lock on the key that is strong enough. Below SERIALIZABLE, the step first takes that lock
//!   in the leader's memory.
//! - The transaction is SERIALIZABLE and the step's wait policy is `Block`. The refresh before the commit then
//!   validates all reads. The weaker isolation levels have no refresh and rely on their locks, and the other wait
//!   policies must report a conflicting lock immediately.
//! - The caller says that another lock covers the key.
//!
//! Any other write is sent at once. The buffer is flushed first if it holds a write of the same key, so the writes of
//! one key always reach its range in order. Nothing is buffered while a statement hides its writes (see `stream`).
//! A range deletion has to lock what it finds, so it flushes the buffer first if that has a write in its span.

pub(super) mod insert;
pub(super) mod parallel;
pub(super) mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::counter::CounterError;
use flotilla_types::{
    Increment, Isolation, Key, KeySpan, LockIf, LockOptions, SeqRange, Strength, TxnOp, TxnOpResult, Wait, counter,
};
use futures::future::BoxFuture;
use parallel::Writes;
use stream::{overlaps, shares_key};

use super::parts::KeyWrite;
use super::read::get_many::Batch;
use super::step::{Call, unexpected_reply};
use super::{Txn, metrics};
use crate::KvError;
use crate::router::send::Target;
use crate::state::txn::buffer::{Full, Mutation, write_bytes};
use crate::state::txn::lock_set::lock_bytes;

/// Size limit of the read that checks `must_be_absent` keys, in bytes. One row proves a violation. But a range also
/// returns rows whose deletion is still buffered, and with a limit of one row, each of those would cost a round trip.
const EXISTING_BYTES_MAX: u64 = 1 << 20;

impl Txn {
    /// Sets a key, or deletes it if `value` is `None`. If the write is buffered, a conflict with another transaction
    /// affects the commit instead of this step; see [`TxnOptions::unbuffered`](super::TxnOptions::unbuffered).
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn write(
        &mut self,
        key: Key,
        value: Option<Bytes>,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let written = self.write_keys(vec![(key, value)], wait, deadline).await;
        self.end_step(written).await
    }

    /// Sets or deletes several keys, in order. If the step fails, it writes none of them.
    ///
    /// The keys that must be absent are read and locked exclusively first, so a violation is reported by this step and
    /// never by the commit. The locks on the absent ones are kept even if the step fails.
    ///
    /// # Errors
    /// Returns `KeyExists` with a key that must be absent but has a value, possibly one that the transaction or this
    /// step has written. That leaves the transaction usable. See [`KvError`] for the rest.
    pub async fn write_many(&mut self, writes: Vec<KeyWrite>, wait: Wait, deadline: Duration) -> Result<(), KvError> {
        let written = self.try_write_many(writes, wait, deadline).await;
        self.end_step(written).await
    }

    /// Sets or deletes keys that no other transaction can write or lock, such as the index entries of a row that this
    /// one has locked. They are buffered without a lock at every isolation level. The last write of a key counts.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn write_covered(
        &mut self,
        writes: Vec<(Key, Option<Bytes>)>,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let mut last = BTreeMap::new();
        last.extend(writes);
        let written = self.write_keys_with(last.into_iter().collect(), true, Wait::Block, deadline).await;
        self.end_step(written).await
    }

    /// Deletes up to `keys_max` keys (0 for no limit) in `span`. Returns the number of keys deleted, and a resume key
    /// if the limit was reached first.
    ///
    /// # Errors
    /// See [`KvError`].
    pub fn delete_range(
        &mut self,
        span: KeySpan,
        keys_max: u64,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(u64, Option<Key>), KvError>> {
        Box::pin(async move {
            let waited = self.await_streamed(|writes| overlaps(writes, &span), wait, deadline).await;
            self.end_step(waited).await?;
            if self.writes.buffer().newest_in(&span).next().is_some() {
                let flushed = match self.check_usable(true) {
                    Ok(()) => self.flush("overlap", wait, deadline).await,
                    failed => failed,
                };
                self.end_step(flushed).await?;
            }
            let (mut rest, mut removed, before) = (span, 0, self.writes.seq());
            let keys_max = if keys_max == 0 { u64::MAX } else { keys_max };
            while rest.start < rest.end {
                if removed == keys_max {
                    return Ok((removed, Some(rest.start)));
                }
                let mut requested = rest.clone();
                let call = Call { locks: true, writes: true, ..Call::new(wait, deadline) };
                let piece = self
                    .step_at(&Target::Key(rest.start.clone()), &rest, call, |owner| {
                        requested = owner.span.intersection(&rest)?;
                        Some(TxnOp::DeleteRange { span: requested.clone(), keys_max: keys_max - removed })
                    })
                    .await;
                if matches!(piece, Err(KvError::Locked(_) | KvError::Invalid { .. })) && self.writes.seq() > before {
                    // These errors tell the caller that nothing was done, so roll back the earlier pieces too.
                    self.ignore(SeqRange { from: before.next(), to: self.writes.seq() });
                }
                let (reply, _) = piece?;
                let TxnOpResult::Deleted { keys, resume } = reply else { return Err(unexpected_reply()) };
                let done =
                    KeySpan { start: rest.start.clone(), end: resume.clone().unwrap_or_else(|| requested.end.clone()) };
                removed += keys.len() as u64;
                keys.iter().for_each(|key| self.held.confirm_intent(key, Strength::Exclusive, false, &self.writes));
                let bytes = keys.iter().map(|key| key.as_bytes().len()).sum();
                self.reads.count_keys(keys.len() as u64);
                self.track_locks(keys)?;
                self.count_write(bytes)?;
                rest.start = done.end.clone();
                self.reads.record(done);
                // Only what needs no request, so that an error of this step can roll back all its sequence numbers.
                self.condense_if_large();
            }
            Ok((removed, None))
        })
    }

    /// Sends the buffered writes now, so that they lock their keys.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn flush_writes(&mut self, wait: Wait, deadline: Duration) -> Result<(), KvError> {
        let flushed = match self.check_usable(true) {
            Ok(()) => self.flush("requested", wait, deadline).await,
            failed => failed,
        };
        self.end_step(flushed).await
    }

    fn try_write_many(
        &mut self,
        writes: Vec<KeyWrite>,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            self.check_usable(true)?;
            let (mut last, mut absent) = (BTreeMap::new(), BTreeSet::new());
            for KeyWrite { key, value, must_be_absent } in writes {
                match last.insert(key.clone(), value) {
                    Some(Some(_)) if must_be_absent => return Err(KvError::KeyExists { key }),
                    None if must_be_absent => drop(absent.insert(key)),
                    _ => {}
                }
            }
            let batch = Batch::new(Some(Strength::Exclusive), EXISTING_BYTES_MAX, without_skip(wait), deadline);
            let locking = LockOptions { omit_values: true, ..self.held.lock_if(LockIf::Absent) };
            if !absent.is_empty()
                && let Some((key, _)) = self.read_keys(absent, Batch { locking, ..batch }).await?.pop_first()
            {
                return Err(KvError::KeyExists { key });
            }
            self.write_keys(last.into_iter().collect(), wait, deadline).await
        })
    }

    /// Sets or deletes a key if its value equals `expected`. Returns whether it did, and the actual value if not. The
    /// key may be locked in either case.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn compare_and_set(
        &mut self,
        key: Key,
        expected: Option<Bytes>,
        new: Option<Bytes>,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(bool, Option<Bytes>), KvError> {
        if !self.modifies_at_gateway(&key) {
            return match self.point(TxnOp::CompareAndSet { key, expected, new }, Call::new(wait, deadline)).await? {
                (TxnOpResult::Compared { swapped, actual }, _) => Ok((swapped, actual)),
                _ => Err(unexpected_reply()),
            };
        }
        let actual = self.value_to_modify(&key, wait, deadline).await?;
        if actual != expected {
            return Ok((false, actual));
        }
        self.write(key, new, wait, deadline).await.map(|()| (true, None))
    }

    /// Adds `by` to a counter and returns the new value.
    ///
    /// # Errors
    /// Returns `Invalid` if the existing value is not a counter. See [`KvError`] for the rest.
    pub async fn increment(&mut self, key: Key, by: i64, wait: Wait, deadline: Duration) -> Result<i64, KvError> {
        if !self.modifies_at_gateway(&key) {
            return match self.point(TxnOp::Increment(Increment { key, by }), Call::new(wait, deadline)).await? {
                (TxnOpResult::Number(value), _) => Ok(value),
                _ => Err(unexpected_reply()),
            };
        }
        let value = self.value_to_modify(&key, wait, deadline).await?;
        let sum = counter::decode(&key, value.as_ref()).and_then(|value| counter::add(&key, value, by));
        let sum = sum.map_err(|error: CounterError| KvError::Invalid { message: error.to_string() })?;
        self.write(key, Some(Bytes::copy_from_slice(&sum.to_be_bytes())), wait, deadline).await.map(|()| sum)
    }

    /// Returns whether a read-modify-write of `key` is computed at the gateway and buffered, instead of being sent to
    /// the range. Returns false if its locking read would need a new replicated lock, which costs a round of consensus
    /// like the write itself, or if buffering is disabled.
    fn modifies_at_gateway(&self, key: &Key) -> bool {
        let is_written_or_locked =
            self.writes.buffer().contains(key) || self.held.holds(key, Strength::NoKeyExclusive, &self.writes);
        self.writes.is_buffering() && (self.held.are_in_memory() || is_written_or_locked)
    }

    /// Returns the value of `key`, and locks the key unless the transaction has a buffered write of it.
    async fn value_to_modify(&mut self, key: &Key, wait: Wait, deadline: Duration) -> Result<Option<Bytes>, KvError> {
        let lock = (!self.writes.buffer().contains(key)).then_some(Strength::NoKeyExclusive);
        let row = self.get_with(key.clone(), lock, Call::new(without_skip(wait), deadline)).await?;
        Ok(row.map(|row| row.value))
    }

    /// Acquires the locks that `writes` need and the transaction does not hold yet.
    async fn lock_for(&mut self, writes: &[Mutation], wait: Wait, deadline: Duration) -> Result<(), KvError> {
        for strength in [Strength::Exclusive, Strength::NoKeyExclusive] {
            let mut keys = BTreeSet::new();
            for write @ (key, value) in writes {
                if Strength::of_write(value.as_ref()) == strength && !self.held.is_locked_for(write, &self.writes) {
                    keys.insert(key.clone());
                }
            }
            if !keys.is_empty() {
                let batch = Batch::new(Some(strength), u64::MAX, without_skip(wait), deadline);
                // A condensed lock may have been granted on a version above the snapshot of the current statement.
                let newest = self.options.isolation == Isolation::ReadCommitted && self.held.are_condensed();
                let locking = LockOptions { omit_values: true, newest, ..batch.locking };
                self.read_keys(keys, Batch { locking, ..batch }).await?;
            }
        }
        Ok(())
    }

    /// Buffers or sends writes of distinct keys, which are in key order. Either all of them take effect, or none.
    pub(super) fn write_keys(
        &mut self,
        writes: Vec<Mutation>,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), KvError>> {
        self.write_keys_with(writes, false, wait, deadline)
    }

    /// Implements [`Self::write_keys`]. `is_covered` is set if the keys need no locks of their own.
    fn write_keys_with(
        &mut self,
        writes: Vec<Mutation>,
        is_covered: bool,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            self.check_usable(true)?;
            self.await_streamed(|sent| shares_key(sent, &writes, |(key, _)| key), wait, deadline).await?;
            self.make_room_for_locks(writes.iter().map(|(key, _)| lock_bytes(key)).sum(), deadline).await?;
            self.start_statement()?;
            let Some((first, _)) = writes.first() else { return Ok(()) };
            if writes.iter().any(|(_, value)| value.is_some()) {
                self.writes.record_purpose(self.router.origin.purpose);
            }
            let bytes: usize = writes.iter().map(|(key, value)| write_bytes(key, value.as_ref())).sum();
            let needs_locks = !(is_covered || (self.is_serializable() && wait == Wait::Block));
            let is_hidden = self.writes.read_seq().is_some();
            let may_fit = !is_hidden && bytes <= self.router.shared.config.txn.buffer_bytes_max;
            if needs_locks && may_fit && !self.is_serializable() && self.held.are_in_memory() {
                self.lock_for(&writes, wait, deadline).await?;
            }
            let may_buffer = self.writes.is_buffering() && !is_hidden;
            if may_buffer && (!needs_locks || writes.iter().all(|write| self.held.is_locked_for(write, &self.writes))) {
                // Choose the anchor now. It is part of the handle with which the client resolves an ambiguous commit.
                self.require_record(first)?;
                let mut inserted = self.writes.insert_into_buffer(&writes);
                if let Err(full) = inserted {
                    let reason = if full == Full::Transaction { "full" } else { "memory" };
                    self.flush(reason, wait, deadline).await?;
                    inserted = self.writes.insert_into_buffer(&writes);
                }
                if inserted.is_ok() {
                    return self.count_write(bytes);
                }
            } else if writes.iter().any(|(key, _)| self.writes.buffer().contains(key)) {
                self.flush("overlap", wait, deadline).await?;
            }
            // Only `write_intents` validates a lock along with the write, and allows for one that was condensed.
            if let [(key, value)] = &writes[..]
                && (self.is_serializable()
                    || !(self.held.holds(key, Strength::NoKeyExclusive, &self.writes) || self.held.are_condensed()))
            {
                // `was_read` makes the range reject the write if the key has changed since the read. A key that this
                // transaction has locked needs no such check.
                let was_read = self.reads.recently_read(key) && !self.held.all().keys().contains(key);
                let op = TxnOp::Write { key: key.clone(), value: value.clone(), was_read };
                return self.point(op, Call::new(wait, deadline)).await.map(drop);
            }
            self.count_write(bytes)?;
            self.write_intents(writes, wait, deadline).await
        })
    }

    /// Writes all buffered writes as intents, one layer (the writes between two savepoints) at a time. `reason` is the
    /// label in the metrics. After an error, the buffer still holds every write that is not known to be an intent.
    pub(super) async fn flush(&mut self, reason: &'static str, wait: Wait, deadline: Duration) -> Result<(), KvError> {
        if !self.writes.buffer().is_empty() {
            metrics::count_flush(reason);
        }
        while let Some(layer) = self.writes.oldest_layer() {
            self.write_intents(layer.writes, wait, deadline).await?;
            self.writes.finish_flush(layer.last);
        }
        Ok(())
    }

    /// Writes intents with one new sequence number, which is rolled back if any of them fails. `writes` are sorted.
    pub(super) async fn write_intents(
        &mut self,
        writes: Vec<Mutation>,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let (seq, stage, read) = (self.writes.seq().next(), false, self.read_timestamp());
        let replacing = (self.is_serializable() && self.reads.are_replaceable()).then(|| writes.clone());
        let writes = Writes { blind: writes, checks_versions: replacing.is_some(), ..Writes::default() };
        self.state.start_write();
        let written = self.write_parallel(writes, stage, wait, deadline).await;
        self.state.finish_write();
        written.inspect_err(|_| self.ignore(SeqRange { from: seq, to: seq }))?;
        // The read timestamp has moved if the check has failed, and the repeated writes were not checked.
        if let Some(writes) = replacing.filter(|_| self.read_timestamp() == read) {
            self.reads.replace(&writes, seq, &self.writes);
        }
        Ok(())
    }
}

/// Returns the wait policy for the read that a write depends on, which must not skip a locked key.
pub(super) fn without_skip(wait: Wait) -> Wait {
    if wait == Wait::Skip { Wait::Error } else { wait }
}
