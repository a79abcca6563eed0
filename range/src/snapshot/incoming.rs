//! Tracks received snapshots from their last verified frame until the log is reset (docs/design/durability.md,
//! "Snapshots").
//!
//! ```text
//!  received ─► overlap check, raft-rs ─► term and vote synced ─► ingest ─► state loaded, log reset ─► acknowledged
//!                └─ rejected ─► files deleted
//! ```
//! A crash before the ingest leaves the old replica intact. After the ingest, the applied state has `via_snapshot` set,
//! and the next start completes the remaining steps.

use std::collections::BTreeMap;

use flotilla_types::{RangeDescriptor, RangeId};

use crate::event::AppendSeq;
use crate::message::{SnapshotHeader, SnapshotId};

/// The progress of installing a received snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The snapshot was passed to raft-rs, which may still reject it.
    Stepped,
    /// Term and vote are being written to the log by this append.
    Logging(AppendSeq),
    /// The SSTs are being ingested.
    Ingesting,
}

/// A snapshot whose frames have all been received and verified.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    pub(crate) header: SnapshotHeader,
    /// The names of the SSTs that were built from the frames.
    pub(crate) files: Vec<String>,
    pub(crate) stage: Stage,
}

/// The snapshots that a store is installing, at most one per range.
#[derive(Debug, Default)]
pub(crate) struct IncomingSnapshots {
    snapshots: BTreeMap<RangeId, IncomingSnapshot>,
}

impl IncomingSnapshots {
    /// Starts tracking a snapshot. The range must not already have one.
    pub(crate) fn begin(&mut self, header: SnapshotHeader, files: Vec<String>) {
        let range = header.descriptor.range;
        let previous = self.snapshots.insert(range, IncomingSnapshot { header, files, stage: Stage::Stepped });
        assert!(previous.is_none(), "{range} is already installing a snapshot: {previous:?}");
    }

    /// Returns the range's snapshot, if it has one.
    pub(crate) fn get_mut(&mut self, range: RangeId) -> Option<&mut IncomingSnapshot> {
        self.snapshots.get_mut(&range)
    }

    /// Returns whether a snapshot is being installed for the range.
    pub(crate) fn is_receiving(&self, range: RangeId) -> bool {
        self.snapshots.contains_key(&range)
    }

    /// Returns another range whose incoming snapshot overlaps the span of `descriptor`, if any.
    pub(crate) fn overlapping(&self, descriptor: &RangeDescriptor) -> Option<RangeId> {
        let overlaps = |snapshot: &&IncomingSnapshot| {
            let other = &snapshot.header.descriptor;
            other.range != descriptor.range && other.span.overlaps(&descriptor.span)
        };
        self.snapshots.values().find(overlaps).map(|snapshot| snapshot.header.descriptor.range)
    }

    /// Removes the range's snapshot if it is still in `Stage::Stepped`, which means that raft-rs rejected it.
    pub(crate) fn take_rejected(&mut self, range: RangeId) -> Option<IncomingSnapshot> {
        self.snapshots.get(&range).filter(|snapshot| snapshot.stage == Stage::Stepped)?;
        self.snapshots.remove(&range)
    }

    /// Returns the ranges whose term and vote are durable once append `through` is.
    pub(crate) fn logged(&mut self, through: AppendSeq) -> Vec<RangeId> {
        let due = |snapshot: &IncomingSnapshot| matches!(snapshot.stage, Stage::Logging(seq) if seq <= through);
        self.snapshots.iter().filter(|(_, snapshot)| due(snapshot)).map(|(range, _)| *range).collect()
    }

    /// Removes the snapshot `id` after its ingest.
    pub(crate) fn ingested(&mut self, id: SnapshotId) -> Option<IncomingSnapshot> {
        let found = self.snapshots.iter().find(|(_, snapshot)| snapshot.header.id == id).map(|(range, _)| *range)?;
        self.snapshots.remove(&found)
    }

    /// Returns whether the range's SSTs are being ingested.
    pub(crate) fn is_ingesting(&self, range: RangeId) -> bool {
        self.snapshots.get(&range).is_some_and(|snapshot| snapshot.stage == Stage::Ingesting)
    }

    /// Removes the range's snapshot unless its ingest has started.
    pub(crate) fn cancel(&mut self, range: RangeId) -> Option<IncomingSnapshot> {
        self.snapshots.get(&range).filter(|snapshot| snapshot.stage != Stage::Ingesting)?;
        self.snapshots.remove(&range)
    }
}
