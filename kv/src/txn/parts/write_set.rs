//! The writes of a transaction, its sequence numbers and its savepoints.
//!
//! A write is buffered, streamed, or an intent. A rollback to a savepoint keeps exactly the writes that were accepted
//! before it. It drops the later ones that are still at the gateway, and marks the sequence numbers of the later
//! intents as rolled back. A write may be accepted before a savepoint and sent after it; see [`FlushedLayer`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::budget::Reservation;
use flotilla_types::{Key, Purpose, Seq, SeqRange, Timestamp};
use futures::channel::oneshot;
use smallvec::SmallVec;

use crate::TxnConfig;
use crate::state::txn::buffer::{Full, Layer, Mutation, WriteBuffer, cost};
use crate::state::txn::ignored::Ignored;
use crate::txn::TxnOptions;

/// A transaction remembers one rollback of locks for this many bytes of `TxnConfig::exact_locks_bytes_max`, which makes
/// 64 by default.
const LOCK_BYTES_PER_ROLLBACK: usize = 128 << 10;
/// Limit on the bytes in flight, as a multiple of `--txn-buffer-max`.
const BUFFERS_IN_FLIGHT: usize = 4;
/// A new batch waits while this many groups are pending.
const GROUPS_MAX: usize = 64;

/// One write of [`crate::Txn::write_many`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyWrite {
    /// The key to write.
    pub key: Key,
    /// The new value. `None` deletes the key.
    pub value: Option<Bytes>,
    /// Whether the key must not exist before this write, as for an `INSERT` into a unique index.
    pub must_be_absent: bool,
}

/// A point within a transaction that it can roll back to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Savepoint {
    /// The sequence number of the last operation before the savepoint.
    pub(super) seq: Seq,
    /// The number of older savepoints. It distinguishes savepoints with the same sequence number.
    depth: usize,
    /// The number of conditions that were added before the savepoint. `Conditions::mark` sets it.
    pub(super) conditions: u64,
}

/// Buffered writes that became intents under a new sequence number. A rollback to a savepoint between the two numbers
/// must keep them.
#[derive(Debug, Clone, Copy)]
struct FlushedLayer {
    /// The sequence number of the last step that wrote to the layer.
    written: Seq,
    /// The sequence number of the intents.
    sent: Seq,
}

/// The writes that a transaction has accepted for streaming, and that are not known to be intents yet.
#[derive(Default)]
struct WriteStream {
    groups: VecDeque<Group>,
    /// The writes whose keys exist although they must be absent, each with the sequence number of its group.
    collisions: Vec<(Seq, KeyWrite)>,
    /// The last sequence number that reads see, while a statement hides its writes.
    read_seq: Option<Seq>,
    /// Whether a store has asked the statement to yield since its last pause.
    should_yield: bool,
    /// The monotonic time at which the last batch was sent.
    sent_at: Duration,
}

/// Writes of distinct keys, in key order. Never empty.
pub(crate) struct Group {
    pub(crate) seq: Seq,
    pub(crate) writes: Arc<Vec<Mutation>>,
    pub(crate) must_be_absent: bool,
    /// Receives the result of the background request. There is no receiver if the group was never sent or has already
    /// failed. Dropping it stops the background task.
    response: Option<Response>,
    memory: Reservation,
}

type Response = oneshot::Receiver<Option<GroupWritten>>;

/// The result of writing a whole group of streamed intents.
#[derive(Clone, Copy)]
pub(crate) struct GroupWritten {
    /// The highest timestamp of the intents.
    pub(crate) at: Timestamp,
    /// Whether a store has asked the statement to yield to other requests.
    pub(crate) should_yield: bool,
}

/// The writes that a transaction has accepted, and the sequence numbers that it has used and rolled back.
pub(crate) struct WriteSet {
    seq: Seq,
    savepoints: SmallVec<Seq, 4>,
    ignored: Ignored,
    buffer: WriteBuffer,
    /// Whether the commit has to check that the keys in `buffer` are absent.
    has_unchecked_inserts: bool,
    stream: WriteStream,
    /// The layers of the buffer, and the streamed writes, that were sent after a later savepoint, in that order.
    flushed: Vec<FlushedLayer>,
    write_count: u64,
    bytes: usize,
    purpose_of_values: Option<Purpose>,
    is_buffering: bool,
    stream_bytes_max: usize,
    /// The number of rollbacks without a write that are remembered.
    lock_only_max: usize,
}

impl WriteSet {
    pub(crate) fn new(buffer: WriteBuffer, options: &TxnOptions, config: &TxnConfig) -> Self {
        Self {
            seq: Seq::default(),
            savepoints: SmallVec::new(),
            ignored: Ignored::default(),
            buffer,
            has_unchecked_inserts: false,
            stream: WriteStream::default(),
            flushed: Vec::new(),
            write_count: 0,
            bytes: 0,
            purpose_of_values: None,
            is_buffering: !options.unbuffered && config.buffer_bytes_max > 0,
            stream_bytes_max: config.buffer_bytes_max.saturating_mul(BUFFERS_IN_FLIGHT),
            lock_only_max: (config.exact_locks_bytes_max / LOCK_BYTES_PER_ROLLBACK).max(1),
        }
    }

    /// Returns the sequence number of the last operation.
    pub(crate) const fn seq(&self) -> Seq {
        self.seq
    }

    /// Returns a new sequence number for an operation that sends no intent.
    pub(crate) fn next_seq(&mut self) -> Seq {
        self.seq = self.seq.next();
        self.seq
    }

    /// Returns a new sequence number for intents. Its rollback is never forgotten.
    pub(crate) fn next_write_seq(&mut self) -> Seq {
        self.ignored.record_write(self.seq.next());
        self.next_seq()
    }

    /// Returns the number of times that writes were accepted. A suspended scan notices them by it.
    pub(crate) const fn write_count(&self) -> u64 {
        self.write_count
    }

    pub(crate) const fn count_write(&mut self) {
        self.write_count += 1;
    }

    /// Returns the total size of the locked keys and written values, which `TxnConfig::bytes_max` limits.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds to that size, and returns the total.
    pub(crate) const fn add_bytes(&mut self, bytes: usize) -> usize {
        self.bytes += bytes;
        self.bytes
    }

    /// Returns the purpose of the values written so far, with which the commit sends those that are buffered. It is
    /// `None` if there are none, and `Data` if any had that purpose.
    pub(crate) const fn purpose_of_values(&self) -> Option<Purpose> {
        self.purpose_of_values
    }

    pub(crate) const fn record_purpose(&mut self, purpose: Purpose) {
        self.purpose_of_values = Some(purpose);
    }

    /// Returns the sequence number at each open savepoint, oldest first.
    pub(crate) fn savepoints(&self) -> &[Seq] {
        &self.savepoints
    }

    pub(crate) fn savepoint(&mut self) -> Savepoint {
        self.savepoints.push(self.seq);
        Savepoint { seq: self.seq, depth: self.savepoints.len() - 1, conditions: 0 }
    }

    /// Releases `savepoint`, if it is open, and all later ones.
    pub(crate) fn release(&mut self, savepoint: Savepoint) {
        if self.has_savepoint(savepoint) {
            self.savepoints.truncate(savepoint.depth);
        }
    }

    pub(crate) fn release_all(&mut self) {
        self.savepoints.clear();
    }

    /// Undoes the writes since the open `savepoint`. `forget` receives each result of [`Self::ignore`].
    pub(crate) fn roll_back(&mut self, savepoint: Savepoint, mut forget: impl FnMut(&[SeqRange])) {
        assert!(self.has_savepoint(savepoint), "{savepoint:?} is not among {:?}", self.savepoints);
        self.savepoints.truncate(savepoint.depth + 1);
        self.buffer.remove(|seq| seq > savepoint.seq);
        self.has_unchecked_inserts &= !self.buffer.is_empty();
        self.stream.groups.retain(|group| group.seq <= savepoint.seq);
        self.stream.collisions.retain(|(seq, _)| *seq <= savepoint.seq);
        self.stream.read_seq.take_if(|read_seq| savepoint.seq <= *read_seq);
        self.flushed.retain(|layer| layer.written <= savepoint.seq);
        // Roll back all sequence numbers since the savepoint, except those under which older writes were flushed.
        let kept: Vec<Seq> = self.flushed.iter().map(|layer| layer.sent).filter(|sent| *sent > savepoint.seq).collect();
        let mut from = savepoint.seq.next();
        for end in kept.into_iter().chain([self.seq.next()]) {
            if from < end {
                forget(&self.ignore(SeqRange { from, to: Seq(end.0 - 1) }));
            }
            from = end.next();
        }
    }

    /// Marks sequence numbers as rolled back. Returns the earlier rollbacks of locks that are forgotten in exchange.
    #[must_use]
    pub(crate) fn ignore(&mut self, rolled_back: SeqRange) -> Vec<SeqRange> {
        self.ignored.insert(rolled_back, self.seq, self.lock_only_max)
    }

    pub(crate) const fn ignored(&self) -> &Ignored {
        &self.ignored
    }

    pub(crate) fn has_savepoint(&self, savepoint: Savepoint) -> bool {
        self.savepoints.get(savepoint.depth) == Some(&savepoint.seq)
    }

    /// Records that the buffered writes up to `written` have become intents with the current sequence number.
    pub(crate) fn record_flushed_layer(&mut self, written: Seq) {
        assert!(written < self.seq, "writes up to {written:?} were flushed under the older {:?}", self.seq);
        self.flushed.push(FlushedLayer { written, sent: self.seq });
        let savepoints = &self.savepoints;
        self.flushed.retain(|layer| {
            let next = savepoints.partition_point(|savepoint| *savepoint < layer.written);
            savepoints.get(next).is_some_and(|savepoint| *savepoint < layer.sent)
        });
    }

    /// Returns [`flotilla_types::TxnHeader::recent_views`]. A rollback can also end at a layer that it keeps.
    pub(crate) fn recent_views(&self) -> Vec<Seq> {
        const VIEWS_MAX: usize = 16;
        let savepoints = self.savepoints.iter().rev().take(VIEWS_MAX).copied();
        let layers = self.flushed.iter().rev().take(VIEWS_MAX).map(|layer| layer.sent);
        let mut views: Vec<Seq> = savepoints.chain(layers).chain(self.stream.read_seq).collect();
        views.sort_unstable();
        views.drain(..views.len().saturating_sub(VIEWS_MAX));
        views
    }

    /// Returns [`flotilla_types::TxnHeader::keep_from`] for request `seq`.
    pub(crate) fn keep_from(&self, seq: Seq) -> Seq {
        self.savepoints.first().copied().into_iter().chain(self.stream.read_seq).min().map_or(seq, Seq::next)
    }

    /// Returns whether the options and the configuration allow buffered writes.
    pub(crate) const fn is_buffering(&self) -> bool {
        self.is_buffering
    }

    pub(crate) const fn buffer(&self) -> &WriteBuffer {
        &self.buffer
    }

    pub(crate) fn replace_buffer(&mut self, buffer: WriteBuffer) {
        assert!(self.buffer.is_empty(), "a transaction must be charged to a user before its first write");
        self.buffer = buffer;
    }

    /// Buffers writes of distinct keys under a new sequence number, or none of them if they do not fit.
    pub(crate) fn insert_into_buffer(&mut self, writes: &[Mutation]) -> Result<(), Full> {
        let seq = self.next_seq();
        self.buffer.insert(seq, writes, self.savepoints.last().copied())
    }

    /// Like [`Self::insert_into_buffer`] for the first writes, whose keys the commit must find absent.
    pub(crate) fn buffer_unchecked_inserts(&mut self, writes: &[Mutation]) -> Result<(), Full> {
        assert!(self.buffer.is_empty(), "the commit would check the keys of earlier writes too");
        self.insert_into_buffer(writes)?;
        self.has_unchecked_inserts = true;
        Ok(())
    }

    pub(crate) const fn has_unchecked_inserts(&self) -> bool {
        self.has_unchecked_inserts
    }

    /// Returns the buffered writes that a flush has to send next.
    pub(crate) fn oldest_layer(&self) -> Option<Layer> {
        self.buffer.oldest_layer(&self.savepoints)
    }

    /// Removes the layer that ends at `last`, whose writes have become intents with the current sequence number.
    pub(crate) fn finish_flush(&mut self, last: Seq) {
        self.buffer.remove(|seq| seq <= last);
        self.record_flushed_layer(last);
    }

    /// Returns the last sequence number that reads see, while a statement hides its writes.
    pub(crate) const fn read_seq(&self) -> Option<Seq> {
        self.stream.read_seq
    }

    /// Hides all further writes from reads, until [`Self::show`].
    pub(crate) fn hide(&mut self) {
        assert!(self.buffer.is_empty() && self.stream.groups.is_empty(), "earlier writes would be hidden too");
        (self.stream.read_seq, self.stream.should_yield) = (Some(self.seq), false);
        // Skip a sequence number, so that a rollback to a later savepoint does not clear `read_seq`.
        self.next_seq();
    }

    pub(crate) const fn show(&mut self) {
        self.stream.read_seq = None;
    }

    /// Returns the streamed writes that are not known to be intents, oldest first.
    pub(crate) const fn groups(&self) -> &VecDeque<Group> {
        &self.stream.groups
    }

    /// Returns whether writes that occupy `bytes` may be streamed. One batch always may, because its caller holds it
    /// anyway. The user's share is therefore a soft limit, which each transaction can exceed by one batch.
    pub(crate) fn has_capacity_for(&self, bytes: usize) -> bool {
        let in_flight: usize = self.stream.groups.iter().map(|group| group.memory.amount()).sum();
        let fits = self.stream.groups.len() < GROUPS_MAX && in_flight + bytes <= self.stream_bytes_max;
        self.stream.groups.is_empty() || (fits && self.buffer.share().try_reserve(bytes).is_ok())
    }

    /// Adds a group with the current sequence number.
    pub(crate) fn push_group(&mut self, writes: Arc<Vec<Mutation>>, must_be_absent: bool, response: Option<Response>) {
        let mut memory = self.buffer.share().reservation();
        memory.resize(writes.iter().map(|(key, value)| cost(key, value.as_ref())).sum());
        self.stream.groups.push_back(Group { seq: self.seq, writes, must_be_absent, response, memory });
    }

    pub(crate) fn pending_response(&mut self, position: usize) -> Option<&mut Response> {
        self.stream.groups[position].response.as_mut()
    }

    /// Ends the background request of the group at `position`, and returns its sequence number and its writes. Unless
    /// they were `written`, the group stays for a retry, and the caller must roll that number back.
    pub(crate) fn settle_group(&mut self, position: usize, written: Option<GroupWritten>) -> (Seq, Arc<Vec<Mutation>>) {
        let group = &mut self.stream.groups[position];
        group.response = None;
        let settled = (group.seq, Arc::clone(&group.writes));
        if let Some(written) = written {
            self.stream.groups.remove(position);
            self.stream.should_yield |= written.should_yield;
        }
        settled
    }

    /// Removes the oldest group, after a retry has written all of it except for the `collisions`.
    pub(crate) fn finish_retry(&mut self, collisions: Vec<Mutation>) {
        let seq = self.stream.groups.pop_front().expect("a group was retried").seq;
        if collisions.is_empty() {
            // Otherwise every later request would carry one range for each group that has failed.
            self.ignored.remove(SeqRange { from: seq, to: seq });
        }
        let collision = |(key, value): Mutation| (seq, KeyWrite { key, value, must_be_absent: true });
        self.stream.collisions.extend(collisions.into_iter().map(collision));
    }

    pub(crate) fn take_collisions(&mut self) -> Vec<KeyWrite> {
        std::mem::take(&mut self.stream.collisions).into_iter().map(|(_, write)| write).collect()
    }

    /// Records the monotonic time at which a batch was streamed.
    pub(crate) const fn record_batch(&mut self, sent_at: Duration) {
        self.stream.sent_at = sent_at;
    }

    /// Returns the time of the last batch, if a store has asked the statement to yield since the last call.
    pub(crate) fn take_yield(&mut self) -> Option<Duration> {
        std::mem::take(&mut self.stream.should_yield).then_some(self.stream.sent_at)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotilla_types::{KeySpan, is_ignored};
    use proptest::prelude::*;

    use super::*;
    use crate::state::txn::memory::TxnMemory;

    /// A write set, and all intents that were sent for it. The ranges apply even those that are reported as failed.
    struct Writer {
        set: WriteSet,
        intents: Vec<(Seq, Vec<Mutation>)>,
    }

    impl Writer {
        fn send(&mut self, writes: Vec<Mutation>) -> Seq {
            self.intents.push((self.set.next_write_seq(), writes));
            self.set.seq()
        }

        fn flush(&mut self, layers_max: usize) {
            for _ in 0..layers_max {
                let Some(layer) = self.set.oldest_layer() else { return };
                self.send(layer.writes);
                self.set.finish_flush(layer.last);
            }
        }

        /// Completes the streamed group, if there is one.
        fn complete_group(&mut self, needs_retry: bool) {
            if self.set.groups().is_empty() {
                return;
            }
            let written = (!needs_retry).then_some(GroupWritten { at: Timestamp::ZERO, should_yield: false });
            let (seq, writes) = self.set.settle_group(0, written);
            if needs_retry {
                drop(self.set.ignore(SeqRange { from: seq, to: seq }));
                self.send(writes.to_vec());
                self.set.record_flushed_layer(seq);
                self.set.finish_retry(Vec::new());
            }
        }

        /// Returns the values that a commit would write.
        fn values(&self) -> BTreeMap<Key, Option<Bytes>> {
            let kept = self.intents.iter().filter(|(seq, _)| !is_ignored(self.set.ignored(), *seq));
            let buffered = self.set.buffer().newest_in(&KeySpan::ALL).map(|(key, value)| (key.clone(), value.cloned()));
            let mut values = BTreeMap::new();
            values.extend(kept.flat_map(|(_, writes)| writes.clone()).chain(buffered));
            values
        }
    }

    /// The model is a map that is copied at every savepoint.
    fn compare_with_model(steps: Vec<(u8, u8, u8)>) {
        // With this limit, rollbacks without a write are forgotten as early as possible.
        let config = TxnConfig { exact_locks_bytes_max: 0, ..TxnConfig::default() };
        let memory = TxnMemory::new(&config, &flotilla_types::budget::MemoryTotal::default());
        let set = WriteSet::new(memory.node_buffer(), &TxnOptions::default(), &config);
        let (mut writer, mut model, mut saved) = (Writer { set, intents: Vec::new() }, BTreeMap::new(), Vec::new());
        for (kind, key, value) in steps {
            let writes = vec![(Key::new(vec![key]), (value > 30).then(|| Bytes::from(vec![value])))];
            let depth = usize::from(value) % saved.len().max(1);
            match kind {
                0..3 => {
                    writer.complete_group(value < 128);
                    writer.set.insert_into_buffer(&writes).unwrap();
                    model.extend(writes);
                }
                3 => {
                    writer.complete_group(value < 128);
                    writer.flush(usize::MAX);
                    writer.send(writes.clone());
                    writer.set.push_group(Arc::new(writes.clone()), false, None);
                    model.extend(writes);
                }
                4 => writer.flush(usize::from(key)),
                5 => {
                    let failed = writer.send(writes);
                    drop(writer.set.ignore(SeqRange { from: failed, to: failed }));
                }
                6..8 => saved.push((writer.set.savepoint(), model.clone())),
                _ if saved.is_empty() => {}
                8 => writer.set.release(saved.split_off(depth)[0].0),
                _ => {
                    writer.set.roll_back(saved[depth].0, |_| {});
                    model.clone_from(&saved[depth].1);
                    saved.truncate(depth + 1);
                }
            }
            assert_eq!(writer.values(), model);
            assert_eq!(writer.set.savepoints().len(), saved.len());
        }
    }

    proptest! {
        #[test]
        fn a_rollback_keeps_exactly_the_earlier_writes(
            steps in prop::collection::vec((0u8..11, 0u8..5, any::<u8>()), 0..80),
        ) {
            compare_with_model(steps);
        }
    }
}
