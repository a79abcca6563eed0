//! Evaluates the writes that share a latch, so that they share one round of consensus
//! (docs/design/life-of-a-request.md, "Writes of one key").
//!
//! Each write is evaluated against the engine plus the versions of the writes before it, and all their commands go into
//! one Raft entry. An entry takes effect as a whole or not at all, so a write is never applied without the earlier
//! writes that it has read.
//!
//! These versions are *unapplied* until the entry is applied. No reply may reveal one before then:
//!
//! - A write that changes nothing, such as a failed compare-and-swap, proposes an empty command. Its reply is sent when
//!   the entry is applied, and the write fails if the entry is lost.
//! - A write that is rejected after an earlier one has written is *deferred*: it keeps the latch, and is evaluated
//!   again after the entry is applied. A write is also deferred if it does not fit into the entry, has the request id
//!   of a write in the entry, or needs a ReadIndex round. None of this applies to the first request of a group, so
//!   every request eventually gets a result.
//!
//! Only non-transactional writes of the same keys share a latch (see `sequencer`). Any other request is evaluated as a
//! group of one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use flotilla_storage::engine::{Change, Cursor, EngineError, Reader, WriteBatch};
use flotilla_storage::{keys, mvcc};
use flotilla_types::{Command as RangeCommand, RequestId};

use super::proposals::EntryBuilder;
use super::sequencer::Requests;
use crate::codec::command::Command;
use crate::eval::{EvalError, Evaluated};
use crate::replica::request::PendingRequest;

/// The requests that hold one latch, while they are evaluated. The group implements [`Reader`], through which they read
/// the engine and the unapplied versions.
pub(super) struct WriteGroup<'a> {
    engine: &'a dyn Reader,
    unevaluated: <Requests as IntoIterator>::IntoIter,
    deferred: Requests,
    /// Whether the evaluation has stopped at a request whose data is not in memory.
    would_block: bool,
    /// The number of commands that the group has added to the entry.
    commands: u64,
    /// The request ids of the group's commands.
    ids: BTreeSet<RequestId>,
    /// The versions that the group's commands write, by engine key.
    unapplied: BTreeMap<Vec<u8>, Bytes>,
}

impl<'a> WriteGroup<'a> {
    pub(super) fn new(engine: &'a dyn Reader, requests: Requests) -> Self {
        Self {
            engine,
            unevaluated: requests.into_iter(),
            deferred: Requests::new(),
            would_block: false,
            commands: 0,
            ids: BTreeSet::new(),
            unapplied: BTreeMap::new(),
        }
    }

    /// Returns the number of commands that the group has added to the entry.
    pub(super) const fn commands(&self) -> u64 {
        self.commands
    }

    /// Returns the next request to evaluate, deferring those that cannot join the group's commands in `entry`.
    pub(super) fn next_request(&mut self, entry: &EntryBuilder) -> Option<Box<PendingRequest>> {
        for pending in self.unevaluated.by_ref() {
            let request = &pending.request;
            let is_duplicate = matches!(&request.command, RangeCommand::Write { id, .. } if self.ids.contains(id));
            if self.commands == 0 || (!is_duplicate && entry.fits(request.approximate_bytes())) {
                return Some(pending);
            }
            self.deferred.push(pending);
        }
        None
    }

    /// Keeps `result` from revealing an unapplied version. If the group has any, an immediate reply becomes an empty
    /// command, whose reply waits for the entry. Returns `None` if the request must be deferred instead, because it was
    /// rejected or needs a ReadIndex round.
    pub(super) fn bind(&self, result: Result<Evaluated, EvalError>) -> Option<Result<Evaluated, EvalError>> {
        match result {
            result if self.unapplied.is_empty() => Some(result),
            Ok(Evaluated::Respond(reply)) => Some(Ok(Evaluated::empty_write(reply))),
            Ok(Evaluated::NeedsReadIndex(_)) | Err(EvalError::Rejected(_)) => None,
            result => Some(result),
        }
    }

    pub(super) fn defer(&mut self, pending: Box<PendingRequest>) {
        self.deferred.push(pending);
    }

    /// Defers a request whose data is not in memory, and the requests after it, which need the same data.
    pub(super) fn stop_at(&mut self, pending: Box<PendingRequest>) {
        self.would_block = true;
        self.deferred.push(pending);
        self.deferred.extend(self.unevaluated.by_ref());
    }

    pub(super) const fn would_block(&self) -> bool {
        self.would_block
    }

    /// Records that request `id` has added `command` to the entry, and makes its versions visible to the following
    /// requests.
    pub(super) fn record(&mut self, id: RequestId, command: &Command) {
        self.commands += 1;
        if self.unevaluated.as_slice().is_empty() {
            return;
        }
        let Command::Write(versions) = command else { unreachable!("only non-transactional writes share a latch") };
        self.ids.insert(id);
        let mut batch = WriteBatch::default();
        for (key, value) in &versions.changes {
            mvcc::write(&mut batch, key, versions.timestamp, value.as_deref(), Some(id));
        }
        for change in batch.changes() {
            let Change::Put(key, value) = change else { unreachable!("a version is written with a put") };
            self.unapplied.insert(key.to_vec(), Bytes::copy_from_slice(value));
        }
    }

    /// Returns the requests that were deferred or not evaluated, in arrival order.
    pub(super) fn into_remaining(mut self) -> Requests {
        self.deferred.extend(self.unevaluated);
        self.deferred
    }
}

/// Only `first_in_prefix`, which reads a key's newest version, returns unapplied versions. Grouped writes use `get` and
/// `cursor` only to find locks and their own earlier attempts. Neither can be unapplied: the group changes no locks,
/// and defers duplicates.
impl Reader for WriteGroup<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        self.engine.cursor(lower, upper)
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        // An unapplied version is newer than all applied versions of its key, so it sorts before them.
        match self.unapplied.range::<[u8], _>((Included(seek), Unbounded)).next() {
            Some((key, value)) if key[..] < *upper && keys::filter_prefix(key) == keys::filter_prefix(seek) => {
                Ok(Some((Bytes::copy_from_slice(key), value.clone())))
            }
            _ => self.engine.first_in_prefix(seek, upper),
        }
    }
}
