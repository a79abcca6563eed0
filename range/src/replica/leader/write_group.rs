//! Evaluates the writes that share a latch, so that they share one round of consensus
//! (docs/design/life-of-a-request.md, "Writes of one key").
//!
//! Each write is evaluated against the engine plus the versions of the writes before it, and all their commands go into
//! one Raft entry. An entry takes effect as a whole or not at all, so no write can outlive one that it depends on.
//!
//! Nothing that was computed from an unapplied version leaves the leader before that version is applied:
//!
//! - A write that changes nothing, such as a failed compare-and-swap, proposes an empty command. Its reply is sent when
//!   the entry is applied, and fails with the entry.
//! - A write that is rejected is *deferred*: it keeps the latch, and is evaluated again after the entry is applied. So
//!   is a write that does not fit into the entry, a duplicate of a write in the entry, and a write that the lease does
//!   not cover. The first request of a group is never deferred, so each request is decided eventually.
//!
//! Any other request has a latch of its own, and passes through here as a group of one.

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

/// The requests that hold one latch, while they are evaluated. As a [`Reader`], it is their view of the range.
pub(super) struct WriteGroup<'a> {
    engine: &'a dyn Reader,
    unevaluated: <Requests as IntoIterator>::IntoIter,
    deferred: Requests,
    /// Whether the evaluation has stopped at a request whose data is not in memory.
    would_block: bool,
    /// The number of commands that the group has added to the entry.
    commands: u64,
    /// The request ids of those commands.
    ids: BTreeSet<RequestId>,
    /// The versions that those commands write, by engine key.
    unapplied: BTreeMap<Vec<u8>, Bytes>,
}

impl<'a> WriteGroup<'a> {
    pub(super) fn new(engine: &'a dyn Reader, requests: Requests) -> Self {
        Self {
            engine,
            unevaluated: requests.into_iter(),
            deferred: Vec::new(),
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

    /// Makes the result of an evaluation depend on the group's entry, if it may have been computed from an unapplied
    /// version. Returns `None` if that is impossible, and the request must be deferred.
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

    /// Records that request `id` has added `command` to the entry, and shows its versions to the following requests.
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
        for change in batch.changes {
            let Change::Put(key, value) = change else { unreachable!("a version is written with a put") };
            self.unapplied.insert(key, value);
        }
    }

    /// Returns the requests that were deferred or not evaluated, in arrival order.
    pub(super) fn into_remaining(mut self) -> Requests {
        self.deferred.extend(self.unevaluated);
        self.deferred
    }
}

/// Only point lookups of versions see the unapplied ones. The writes that share a latch use the other methods just to
/// find locks, which they do not change, and their own earlier attempts, which are never among the unapplied writes.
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
