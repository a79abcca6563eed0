//! Tracks the log appends that have been submitted to the log writer but are not durable yet.
//!
//! An iteration submits at most one append, which carries the Raft readies of all its ranges. Appends become durable in
//! order, and each group is then told which of its readies have been persisted.

use std::collections::BTreeMap;

use flotilla_types::RangeId;

use crate::event::AppendSeq;
use crate::iteration::IterationOutput;
use crate::raft::GroupReady;

/// The log appends in flight.
#[derive(Debug, Default)]
pub(super) struct LogAppends {
    /// The latest append, or 0 before the first.
    last: AppendSeq,
    /// The readies, by range and ready number, that each append persists.
    in_flight: BTreeMap<AppendSeq, Vec<(RangeId, u64)>>,
    /// The latest append that blocks a group's progress.
    awaited: AppendSeq,
}

impl LogAppends {
    const fn next(&self) -> AppendSeq {
        AppendSeq(self.last.0 + 1)
    }

    /// Allocates the sequence number for an append without tracking its completion.
    pub(super) fn allocate(&mut self) -> AppendSeq {
        self.last = self.next();
        self.last
    }

    /// Registers the iteration's append and returns its sequence number, or `None` if there is nothing to persist.
    pub(super) fn submit(&mut self, out: &mut IterationOutput) -> Option<AppendSeq> {
        let seq = (!out.log_ops.is_empty() || !out.readies.is_empty() || out.has_adopted).then(|| self.allocate());
        if let Some(seq) = seq {
            self.in_flight.insert(seq, std::mem::take(&mut out.readies));
        }
        if out.awaits_log {
            self.await_submitted();
        }
        seq
    }

    /// Records that a group is blocked until the appends submitted so far are durable.
    pub(super) fn await_submitted(&mut self) {
        self.awaited = self.last;
    }

    /// Returns whether an append that blocks a group is still in flight.
    pub(super) fn is_awaited(&self) -> bool {
        self.in_flight.first_key_value().is_some_and(|(first, _)| *first <= self.awaited)
    }

    /// Returns the append after which `ready` and all earlier log operations are durable, or `None` if they already
    /// are.
    pub(super) fn barrier(&self, ready: &GroupReady, out: &IterationOutput) -> Option<AppendSeq> {
        if ready.log_ops.is_empty() && out.log_ops.is_empty() && !out.has_adopted {
            self.in_flight.keys().next_back().copied()
        } else {
            Some(self.next())
        }
    }

    /// Removes the oldest append if it is at or below `through`, and returns its readies.
    pub(super) fn pop_durable(&mut self, through: AppendSeq) -> Option<Vec<(RangeId, u64)>> {
        assert!(through <= self.last, "{through:?} is reported durable, but the last append is {:?}", self.last);
        self.in_flight.first_entry().filter(|entry| *entry.key() <= through).map(|entry| entry.remove())
    }

    /// Removes the pending readies of a replica that leaves the shard, and returns the number of the latest.
    pub(super) fn take_range(&mut self, range: RangeId) -> Option<u64> {
        let own = self.in_flight.values_mut().flat_map(|all| all.extract_if(.., move |(other, _)| *other == range));
        own.map(|(_, number)| number).max()
    }

    /// Drops the pending readies of a range whose Raft group is being replaced. The new group numbers its readies from
    /// the start, and would mistake the old group's for its own.
    pub(super) fn forget_range(&mut self, range: RangeId, out: &mut IterationOutput) {
        for readies in self.in_flight.values_mut().chain([&mut out.readies]) {
            readies.retain(|(other, _)| *other != range);
        }
    }
}
