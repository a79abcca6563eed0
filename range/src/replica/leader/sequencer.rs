//! Orders the requests of a range before they are evaluated.
//!
//! A request declares the spans that it reads and writes, and is evaluated only when it holds latches on all of them.
//! The sequencer owns every request that has not been proposed yet, including those that have released their latches to
//! wait in [`LockWaits`] or [`ReadWaits`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flotilla_types::{Command, Command as RangeCommand, EndTxn, Key, KeySpan, RecordOp, ResolveTarget, TxnOp, Write};

use super::lock_waits::LockWaits;
use super::read_waits::ReadWaits;
use crate::concurrency::latches::{Access, LatchId, Latches};
use crate::replica::request::PendingRequest;

/// Longest time that a write is held back for batching, however far away the quorum is.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(20);

/// Writes that hold their latches but wait in order to share a Raft entry, as in a group commit.
///
/// Each entry has a fixed CPU cost on every replica. While the store is short of CPU, a write that arrives when the
/// range already has entries in flight therefore waits until they are applied, or for at most `MAX_BATCH_DELAY`.
#[derive(Default)]
struct ProposalBatcher {
    writes: Vec<LatchId>,
    until: Duration,
}

impl ProposalBatcher {
    fn push(&mut self, latch: LatchId, mono: Duration) {
        if self.writes.is_empty() {
            self.until = mono + MAX_BATCH_DELAY;
        }
        self.writes.push(latch);
    }

    fn next_wake(&self) -> Option<Duration> {
        (!self.writes.is_empty()).then_some(self.until)
    }
}

/// The latches of a range and all requests that wait to be evaluated.
#[derive(Default)]
pub(super) struct Sequencer {
    latches: Latches,
    /// Requests that hold or wait for latches. Boxed because a `BTreeMap` node allocates space for eleven values.
    latched: BTreeMap<LatchId, Box<PendingRequest>>,
    /// The deadlines of exactly the requests in `latched`.
    deadlines: BTreeSet<(Duration, LatchId)>,
    /// Requests that hold their latches, in evaluation order. May include requests that have expired since.
    granted: VecDeque<LatchId>,
    batcher: ProposalBatcher,
    pub(super) lock_waits: LockWaits,
    pub(super) read_waits: ReadWaits,
}

impl Sequencer {
    /// Requests latches on `spans`. With `batch`, a request that gets them immediately still waits for `release_batch`.
    pub(super) fn enqueue(
        &mut self,
        spans: Vec<(KeySpan, Access)>,
        pending: PendingRequest,
        batch: bool,
        mono: Duration,
    ) {
        let (latch, granted) = self.latches.acquire(spans);
        self.lock_waits.on_latch_requested(latch, &pending);
        self.deadlines.insert((pending.deadline, latch));
        self.latched.insert(latch, Box::new(pending));
        if granted && batch {
            self.batcher.push(latch, mono);
        } else if granted {
            self.granted.push_back(latch);
        }
    }

    pub(super) fn granted_len(&self) -> usize {
        self.granted.len()
    }

    /// Removes the next request to evaluate. Its latches stay held until `release`. Returns `None` if that request has
    /// expired in the meantime.
    pub(super) fn pop_granted(&mut self) -> Option<(LatchId, Box<PendingRequest>)> {
        let latch = self.granted.pop_front()?;
        let pending = self.latched.remove(&latch)?;
        self.deadlines.remove(&(pending.deadline, latch));
        Some((latch, pending))
    }

    /// Releases a request's latches and grants them to the requests that waited for them.
    pub(super) fn release(&mut self, latch: LatchId) {
        self.lock_waits.on_latch_released(latch);
        self.granted.extend(self.latches.release(latch));
    }

    /// Lets the writes that were held back for batching be evaluated.
    pub(super) fn release_batch(&mut self) {
        self.granted.extend(self.batcher.writes.drain(..));
    }

    /// Removes and returns the latched requests whose deadline has passed, and releases the batch if its delay is over.
    pub(super) fn poll(&mut self, mono: Duration) -> Vec<PendingRequest> {
        let mut expired = Vec::new();
        while let Some(&(deadline, latch)) = self.deadlines.first()
            && deadline <= mono
        {
            self.deadlines.pop_first();
            expired.extend(self.latched.remove(&latch).map(|pending| *pending));
            self.release(latch);
        }
        if self.batcher.next_wake().is_some_and(|until| until <= mono) {
            self.release_batch();
        }
        expired
    }

    /// Removes all requests. The latches of proposed commands stay held.
    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        let mut requests = Vec::new();
        for (latch, pending) in std::mem::take(&mut self.latched) {
            self.release(latch);
            requests.push(*pending);
        }
        self.deadlines.clear();
        self.granted.clear();
        self.batcher.writes.clear();
        requests.extend(self.read_waits.take_all());
        requests.extend(self.lock_waits.take_all());
        requests
    }

    /// Returns the number of requests that count against the range's queue limit. Lock waiters have a limit of their
    /// own, because they must not keep out the requests that release their locks.
    pub(super) fn queued(&self) -> usize {
        self.latches.len() + self.read_waits.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.latched.is_empty() && self.read_waits.is_empty() && self.lock_waits.is_empty()
    }

    /// Returns whether all requests, if any, are non-transactional reads that wait for nothing but their evaluation.
    pub(super) fn has_only_reads(&self) -> bool {
        let is_read = |command: &Command| matches!(command, Command::Read { .. });
        self.latched.values().all(|pending| is_read(&pending.request.command))
            && self.read_waits.is_empty()
            && self.lock_waits.is_empty()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.granted.is_empty() || self.lock_waits.has_work()
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        let deadline = self.deadlines.first().map(|(at, _)| *at);
        let waits = [self.batcher.next_wake(), self.read_waits.next_wake(), self.lock_waits.next_wake()];
        waits.into_iter().flatten().chain(deadline).min()
    }
}

/// Transaction and dedup records are latched under this prefix followed by their id, which sorts above all real keys.
const RECORD_PREFIX: u8 = 0xff;

fn write_latch(key: &Key) -> (KeySpan, Access) {
    (KeySpan::point(key.clone()), Access::Write)
}

fn record_latch(id: [u8; 16]) -> (KeySpan, Access) {
    write_latch(&Key::new([&[RECORD_PREFIX][..], &id].concat()))
}

/// Returns the latches of a split. They cover the right-hand side and all transaction and dedup records, since any
/// record may move there.
pub(super) fn split_spans(right: KeySpan) -> Vec<(KeySpan, Access)> {
    let records = KeySpan { start: Key::new(vec![RECORD_PREFIX]), end: Key::new(vec![RECORD_PREFIX; 18]) };
    vec![(right, Access::Write), (records, Access::Write)]
}

/// Returns the latches that `command` needs. `span` covers all of its keys.
pub(super) fn latch_spans(command: &RangeCommand, span: KeySpan) -> Vec<(KeySpan, Access)> {
    let access = |writes| if writes { Access::Write } else { Access::Read };
    match command {
        RangeCommand::Read { .. } | RangeCommand::Admin(_) => vec![(span, Access::Read)],
        RangeCommand::Write { write: Write::Batch { ops }, .. } => ops.iter().map(|op| write_latch(op.key())).collect(),
        RangeCommand::Write { write: Write::ConditionalTxn(txn), .. } => {
            txn.accessed_keys().into_iter().map(|(key, writes)| (KeySpan::point(key.clone()), access(writes))).collect()
        }
        RangeCommand::Write { .. } => vec![(span, Access::Write)],
        RangeCommand::Txn { op: TxnOp::Batch { writes }, .. } => {
            writes.iter().map(|(key, _)| write_latch(key)).collect()
        }
        RangeCommand::Txn { op, .. } => vec![(span, access(op.locks()))],
        RangeCommand::Record(op) => {
            let meta = op.meta();
            let mut spans = vec![record_latch(meta.id.0)];
            if meta.is_one_shot() {
                spans.push(record_latch(meta.commit_id.0));
            }
            if let RecordOp::End(EndTxn { local, unverified_writes, .. }) = &**op {
                let unverified = unverified_writes.iter().map(|write| &write.key).filter(|key| !local.contains(key));
                spans.extend(local.iter().chain(unverified).map(write_latch));
            }
            spans
        }
        RangeCommand::Resolve(resolve) => match &resolve.target {
            ResolveTarget::Keys(keys) => keys.iter().map(write_latch).collect(),
            // A read latch is enough: the locks being resolved already block writers, and readers see those locks.
            ResolveTarget::Span(_) => vec![(span, Access::Read)],
        },
    }
}
