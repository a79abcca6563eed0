//! Streams the writes of a large statement (docs/design/transactions.md, "Streamed writes").
//!
//! The writes are divided into *groups*, each with one range and a sequence number of its own. A background task sends
//! each group once, and never waits for a lock. The range checks the locks and the keys that must be absent, and writes
//! the intents, all in one request.
//!
//! If a group fails for any reason, its sequence number is rolled back, so its request has no effect, however late it
//! arrives. A later *step*, that is, a call on [`Txn`], retries the group in the foreground like any other write. Only
//! that path waits for locks, moves the read timestamp and reports errors. If the retry writes every key, the rollback
//! is taken back: each intent then has a higher sequence number, so a late request is rejected as stale.
//!
//! Groups are completed in order, and a step first completes those that share a key with it. The writes of one key
//! therefore reach its range in order. A background request keeps the deadline of the step that has sent it, and a
//! later step may wait that long for it.
//!
//! The statement's reads do not see its writes, because they carry the last sequence number from before the first one.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Key, KeySpan, LockIf, LockOptions, SeqRange, Strength, TxnHeader, Wait};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, select};

use super::parallel::{GROUP_MAX, try_write_group};
use super::without_skip;
use crate::KvError;
use crate::state::txn::buffer::{Mutation, cost, write_bytes};
use crate::trace::span::{current_span, in_span};
use crate::txn::parts::{GroupWritten, KeyWrite};
use crate::txn::read::get_many::Batch;
use crate::txn::{Txn, metrics};

/// Longest pause of a statement that yields to other requests.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Writes that may become a [`Group`].
struct Part {
    writes: Vec<Mutation>,
    must_be_absent: bool,
    /// Whether an earlier write of the same batch has one of the keys, so that these cannot be sent yet.
    follows_same_key: bool,
}

/// Returns whether one of the sorted `writes` lies in `span`.
pub(crate) fn overlaps(writes: &[Mutation], span: &KeySpan) -> bool {
    writes.get(writes.partition_point(|(key, _)| *key < span.start)).is_some_and(|(key, _)| *key < span.end)
}

/// Returns whether `writes` and `others`, which are both sorted by key, have a key in common.
pub(crate) fn shares_key<T>(mut writes: &[Mutation], mut others: &[T], key_of: fn(&T) -> &Key) -> bool {
    while let Some((first, _)) = writes.first() {
        others = skip_below(others, first, key_of);
        let Some(other) = others.first().map(key_of) else { return false };
        if other == first {
            return true;
        }
        writes = skip_below(writes, other, |(key, _)| key);
    }
    false
}

/// Returns the sorted `items` from `key` on. The search is exponential, because the entries that successive batches
/// write to a secondary index are interleaved, so that only a few items are skipped at a time.
fn skip_below<'a, T>(items: &'a [T], key: &Key, key_of: fn(&T) -> &Key) -> &'a [T] {
    let mut end = 1;
    while end < items.len() && key_of(&items[end - 1]) < key {
        end *= 2;
    }
    &items[items[..end.min(items.len())].partition_point(|item| key_of(item) < key)..]
}

/// Divides a batch into parts with sorted and distinct keys. The writes of one key are in successive parts, in order.
/// A blind write is left out if the next one is certain to replace it, so a deletion followed by an insertion becomes a
/// blind put. Each round has two parts: the blind writes, then those with `must_be_absent`.
fn divide(writes: &[KeyWrite]) -> Vec<Part> {
    let mut sorted: Vec<&KeyWrite> = writes.iter().collect();
    sorted.sort_by(|a, b| a.key.cmp(&b.key));
    let mut parts: Vec<Part> = Vec::new();
    for of_key in sorted.chunk_by(|a, b| a.key == b.key) {
        let (mut round, mut previous_dropped) = (0, false);
        for (position, write) in of_key.iter().enumerate() {
            let must_be_absent = write.must_be_absent && !previous_dropped;
            let replaces = |next: &&KeyWrite| !next.must_be_absent || write.value.is_none();
            let is_superseded = !must_be_absent && of_key.get(position + 1).is_some_and(replaces);
            previous_dropped = is_superseded;
            if is_superseded {
                continue;
            }
            if parts.len() == 2 * round {
                let part = |must_be_absent| Part { writes: Vec::new(), must_be_absent, follows_same_key: round > 0 };
                parts.extend([false, true].map(part));
            }
            parts[2 * round + usize::from(must_be_absent)].writes.push((write.key.clone(), write.value.clone()));
            round += 1;
        }
    }
    parts.retain(|part| !part.writes.is_empty());
    parts
}

impl Txn {
    /// Writes intents in the background. Waits only for earlier writes: if too many are in flight, or if they have the
    /// same keys. The writes may be in any order, and those of one key take effect in the given order.
    ///
    /// A write without `must_be_absent` is blind. At READ COMMITTED, first lock its key or, for an index entry, its
    /// row. If one call deletes a key and puts it again, only the put is sent, which does not wait for key-share locks.
    /// Lock such a key exclusively first if that matters.
    ///
    /// From the first call until [`Self::show_writes`], reads see no further writes of the transaction, unless they
    /// lock their keys. [`Self::lock_rows`] reports the keys of such writes as absent.
    ///
    /// Returns the *collisions* that were found since the last call: the writes whose keys exist although they must be
    /// absent. Those were not made, and the transaction stays usable.
    ///
    /// # Errors
    /// The error may concern an earlier call, and none of `writes` was accepted. After `Locked`, the call can be
    /// retried. See [`KvError`] for the rest.
    pub fn stream_writes<'a>(
        &'a mut self,
        writes: &'a [KeyWrite],
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Vec<KeyWrite>, KvError>> {
        Box::pin(async move {
            let accepted = self.accept_writes(writes, wait, deadline).await;
            self.end_step(accepted).await.map(|()| self.writes.take_collisions())
        })
    }

    /// Waits until all streamed writes are intents, and returns the remaining collisions. A commit does so too, and
    /// fails with `KeyExists` if there are any.
    ///
    /// # Errors
    /// See [`Self::stream_writes`].
    pub fn finish_writes(&mut self, wait: Wait, deadline: Duration) -> BoxFuture<'_, Result<Vec<KeyWrite>, KvError>> {
        Box::pin(async move {
            let finished = self.await_streamed(|_| true, wait, deadline).await;
            self.end_step(finished).await.map(|()| self.writes.take_collisions())
        })
    }

    /// Lets reads see the writes that [`Self::stream_writes`] has hidden. So do [`Self::begin_statement`], and a
    /// rollback to a savepoint from before those writes.
    pub fn show_writes(&mut self) {
        self.writes.show();
    }

    /// Completes the streamed writes that a read of `span` without locks has to see.
    pub(crate) async fn await_writes_in(
        &mut self,
        span: &KeySpan,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(), KvError> {
        if self.writes.read_seq().is_some() {
            return Ok(());
        }
        self.await_streamed(|writes| overlaps(writes, span), wait, deadline).await
    }

    /// Completes all groups up to the last one whose writes `is_needed` accepts.
    pub(crate) async fn await_streamed(
        &mut self,
        is_needed: impl Fn(&[Mutation]) -> bool,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let Some(last) = self.writes.groups().iter().rfind(|group| is_needed(&group.writes)).map(|group| group.seq)
        else {
            return Ok(());
        };
        while self.writes.groups().front().is_some_and(|group| group.seq <= last) {
            self.complete_group(wait, deadline).await?;
        }
        Ok(())
    }

    async fn accept_writes(&mut self, writes: &[KeyWrite], wait: Wait, deadline: Duration) -> Result<(), KvError> {
        self.check_usable(true)?;
        self.start_statement()?;
        if self.writes.read_seq().is_none() {
            // All earlier writes must have their final sequence numbers, or they would be hidden too.
            self.await_streamed(|_| true, wait, deadline).await?;
            self.flush("stream", wait, deadline).await?;
            self.writes.hide();
            // The statement's point reads would otherwise be merged into spans that conflict with other rows.
            self.reads.allow_replacement();
        }
        let Some(first) = writes.first() else { return Ok(()) };
        self.require_record(&first.key)?;
        if let Some(sent_at) = self.writes.take_yield() {
            // Pause for 1.5 times the work time (a duty cycle of 40 %) to leave capacity for other requests. The work
            // includes the caller's reads and locks since the last batch. The responses may set the flag again.
            self.await_streamed(|_| true, wait, deadline).await?;
            let worked = self.router.shared.clock.mono().saturating_sub(sent_at);
            metrics::count_stream_pause();
            self.router.pause((worked * 3 / 2).min(PAUSE_MAX), deadline).await;
        }
        let parts = divide(writes);
        let is_needed = |sent: &[Mutation]| parts.iter().any(|part| shares_key(sent, &part.writes, |(key, _)| key));
        self.await_streamed(is_needed, wait, deadline).await?;
        let bytes = writes.iter().map(|write| cost(&write.key, write.value.as_ref())).sum();
        while !self.writes.has_capacity_for(bytes) {
            self.complete_group(wait, deadline).await?;
        }
        // The caller has locked its rows one by one, and those locks may have to be condensed by now.
        self.make_room_for_locks(0, deadline).await?;

        let (header, mut groups) = (self.header(&first.key, self.writes.seq(), Wait::Error)?, Vec::new());
        for Part { writes, must_be_absent, follows_same_key } in parts {
            let sizes: Vec<_> = writes.iter().map(|(key, value)| (key, write_bytes(key, value.as_ref()))).collect();
            let runs = self.router.group_by_range(&header, &sizes, GROUP_MAX, deadline).await;
            let mut rest = writes.into_iter();
            for run in runs {
                groups.push(Part { writes: rest.by_ref().take(run.len()).collect(), must_be_absent, follows_same_key });
            }
        }
        self.count_write(writes.iter().map(|write| write_bytes(&write.key, write.value.as_ref())).sum())?;
        // Nothing waits or fails from here on, so either all writes are accepted or none.
        if writes.iter().any(|write| write.value.is_some()) {
            self.writes.record_purpose(self.router.origin.purpose);
        }
        if !self.held.are_condensed() {
            metrics::count_large();
            // Retry `Overloaded` until the deadline, because a restart would discard much work.
            self.router.outwaits_overload = true;
        }
        let spans: Vec<KeySpan> = groups.iter().map(|group| bounding_span(&group.writes)).collect();
        self.held.all().insert_spans(spans.iter().cloned(), writes.len());
        for group in groups {
            self.start_group(group, &header, deadline);
        }
        // A rollback to a savepoint searches these spans for the intents that it has to release.
        let requests = spans.into_iter().map(|span| (self.writes.seq(), span)).collect();
        self.held.add_forgotten(requests, self.writes.savepoints());
        self.writes.record_batch(self.router.shared.clock.mono());
        Ok(())
    }

    /// Gives `part` the next sequence number, and sends it with a copy of `header` if it can be sent yet.
    fn start_group(&mut self, part: Part, header: &TxnHeader, deadline: Duration) {
        let Part { writes, must_be_absent, follows_same_key } = part;
        let (seq, writes, mut response) = (self.writes.next_write_seq(), Arc::new(writes), None);
        if !follows_same_key {
            let mut header = TxnHeader { seq, can_forward: false, ..header.clone() };
            self.held.rely_on(&mut header, writes.iter().map(|(key, _)| key), &self.writes);
            // Setting `read_seq` marks the request as part of a large statement. It equals `seq`, so it hides nothing.
            header.read_seq = Some(seq);
            // For a write, `Present` does not require that the key exists. It makes the range reject a version above
            // the read timestamp, which SERIALIZABLE needs because the intents replace the reads of their keys.
            // `Absent` does so too, and also rejects an existing key. `Always` adds no check.
            let blind_condition = if self.is_serializable() { LockIf::Present } else { LockIf::Always };
            header.locking.condition = if must_be_absent { LockIf::Absent } else { blind_condition };
            let (router, (mut sender, receiver)) = (self.router.clone(), oneshot::channel());
            let (span, writes) = (current_span(), Arc::clone(&writes));
            let task = async move {
                let request = pin!(try_write_group(&router, &header, writes.to_vec(), deadline));
                let written = match select(pin!(in_span(span.as_ref(), request)), sender.cancellation()).await {
                    Either::Left((written, _)) => written,
                    Either::Right(_) => return,
                };
                // The transaction may have ended since.
                let _ = sender.send(written);
            };
            self.router.shared.tasks.spawn(task.boxed());
            response = Some(receiver);
        }
        self.writes.push_group(writes, must_be_absent, response);
    }

    /// Waits for the background request of the group at `position`, if it has one. Removes the group and returns true
    /// if its writes are intents. Otherwise rolls the request back.
    async fn settle_group(&mut self, position: usize) -> Result<bool, KvError> {
        let Some(response) = self.writes.pending_response(position) else { return Ok(false) };
        let response = self.record.heartbeat().unless_aborted(response).await;
        let written = response.and_then(Result::ok).flatten();
        let (seq, writes) = self.writes.settle_group(position, written);
        let Some(GroupWritten { at, .. }) = written else {
            self.ignore(SeqRange { from: seq, to: seq });
            metrics::count_stream_retry();
            return if response.is_some() { Ok(false) } else { Err(self.aborted()) };
        };
        self.timestamps.forward_write(at);
        self.held.confirm_streamed(&writes, seq, self.writes.ignored());
        if self.is_serializable() {
            self.reads.replace(&writes, seq, &self.writes);
        }
        Ok(true)
    }

    /// Waits for all background requests. The groups that have failed stay in the stream.
    pub(crate) async fn settle_groups(&mut self) -> Result<(), KvError> {
        let mut position = 0;
        while position < self.writes.groups().len() {
            position += usize::from(!self.settle_group(position).await?);
        }
        Ok(())
    }

    /// Turns the oldest group into intents and collisions. After an error, it stays in the stream.
    fn complete_group(&mut self, wait: Wait, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            self.check_usable(true)?;
            if self.settle_group(0).await? {
                return Ok(());
            }
            let (wait, group) = (without_skip(wait), &self.writes.groups()[0]);
            let (seq, mut writes, mut collisions) = (group.seq, group.writes.to_vec(), Vec::new());
            if group.must_be_absent {
                let keys = writes.iter().map(|(key, _)| key.clone()).collect();
                let batch = Batch::new(Some(Strength::Exclusive), u64::MAX, wait, deadline);
                let locking = LockOptions { omit_values: true, ..self.held.lock_if(LockIf::Absent) };
                let existing = self.read_prepared(keys, Batch { locking, ..batch }).await?;
                collisions.extend(writes.extract_if(.., |(key, _)| existing.contains_key(&*key)));
            }
            if !writes.is_empty() {
                self.write_intents(writes, wait, deadline).await?;
                // A rollback to a savepoint between the group and its retry must keep these intents.
                self.writes.record_flushed_layer(seq);
            }
            self.writes.finish_retry(collisions);
            // Many groups may take this path before the next step condenses their locks.
            self.condense_if_large();
            Ok(())
        })
    }
}

/// Returns the span from the first to the last of the sorted `writes`, of which there must be one.
fn bounding_span(writes: &[Mutation]) -> KeySpan {
    KeySpan { start: writes[0].0.detached(), end: writes[writes.len() - 1].0.next() }
}
