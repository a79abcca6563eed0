//! Dispatches the raftstore's slow effects to background threads: reads, sending, ingesting and discarding snapshots,
//! and hashing and measuring replicas.

use std::sync::Arc;
use std::time::Instant;

use crossbeam::channel::Sender;
use flotilla_range::event::Event;
use flotilla_range::message::{SnapshotHeader, SnapshotId};
use flotilla_range::snapshot::receiver::install;
use flotilla_range::stats::measure::{MeasureError, MeasureJob};
use flotilla_storage::SstFile;
use flotilla_storage::engine::{Engine, EngineError, Reader};
use flotilla_types::{CheckId, LogIndex, RangeDescriptor, RangeId, ReplicaId, StoreId};
use tokio::sync::Notify;

use super::flush_marks::FlushMarks;
use super::hasher::{HashJob, HashQueue};
use super::ingest_gate::IngestGate;
use super::io::IoQueue;
use super::is_backlogged;
use super::measurer::QueuedJob;
use super::read_pool::ReadPool;
use super::reclaim::Reclaim;
use super::scrubber::DamageResponse;
use crate::store::fatal::OnFailure;
use crate::store::raftstore::mailbox::Mailbox;
use crate::store::snapshot::receive::discard;
use crate::store::snapshot::send::SendManager;

/// The raftstore thread's interface to the background workers. No method blocks.
pub(crate) struct Background {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) marks: Arc<FlushMarks>,
    pub(crate) io: IoQueue,
    pub(crate) ingests: Arc<IngestGate>,
    pub(crate) outgoing: Arc<SendManager>,
    pub(crate) reclaim: Arc<Reclaim>,
    pub(crate) hashes: HashQueue,
    pub(crate) damage: Arc<DamageResponse>,
    pub(crate) measurements: Sender<QueuedJob>,
    pub(crate) reads: ReadPool,
    /// Wakes the task that reads the protected timestamps.
    pub(crate) protections_wanted: Arc<Notify>,
    pub(crate) on_failure: OnFailure,
}

impl Background {
    pub(crate) fn send_snapshot(&self, to: StoreId, header: SnapshotHeader, snapshot: Box<dyn Reader + Send>) {
        self.outgoing.start(to, header, snapshot);
    }

    /// Flushes the engine and then ingests a snapshot's SSTs. The ingest is durable at once, so without the flush a
    /// crash could keep it and lose earlier writes (docs/design/durability.md, "Snapshots"). `mark` is the result of
    /// [`FlushMarks::ingest_begins`].
    pub(crate) fn ingest(&self, id: SnapshotId, files: Vec<String>, cleared: Vec<SstFile>, mark: u64) {
        let (engine, mailbox, marks) = (Arc::clone(&self.engine), Arc::clone(&self.mailbox), Arc::clone(&self.marks));
        let (gate, on_failure) = (Arc::clone(&self.ingests), self.on_failure.clone());
        let job = move || {
            let engine = engine.as_ref();
            match gate.run(|| is_backlogged(engine), || install(engine, id, &files, &cleared)) {
                Ok(()) => {
                    marks.ingest_ended(mark);
                    mailbox.push_event(Event::Ingested(id));
                }
                Err(error) => on_failure.report(error),
            }
        };
        if self.io.ingest(job).is_err() {
            // The I/O threads have exited. This is fatal, because the range's Raft group cannot proceed without the
            // ingest.
            self.on_failure.report(EngineError::Io {
                action: "ingest a snapshot",
                cause: "the I/O threads have exited".to_owned(),
            });
        }
    }

    pub(crate) fn damaged(&self, range: RangeId, replica: ReplicaId, cause: String) {
        let (damage, on_failure) = (Arc::clone(&self.damage), self.on_failure.clone());
        let job = move || damage.on_damaged(range, replica, cause).unwrap_or_else(|error| on_failure.report(error));
        if self.io.run(job).is_err() {
            tracing::debug!("the I/O queue is full; the scrubber or a compaction will find the damaged file");
        }
    }

    pub(crate) fn discard(&self, files: Vec<String>) {
        let engine = Arc::clone(&self.engine);
        if self.io.run(move || discard(engine.as_ref(), &files)).is_err() {
            tracing::debug!("the I/O queue is full; files of a rejected snapshot remain until the next start");
        }
    }

    pub(crate) fn measure(&self, mut job: Box<MeasureJob>, snapshot: Box<dyn Reader + Send>) {
        let garbage = self.reclaim.garbage_in(&job.span);
        job.add_garbage(garbage);
        let (range, number) = (job.range, job.number);
        if self.measurements.try_send((job, snapshot)).is_err() {
            self.mailbox.push_event(Event::Measured { range, number, result: Err(MeasureError::Abandoned) });
        }
    }

    pub(crate) fn hash(
        &self,
        descriptor: RangeDescriptor,
        replica: ReplicaId,
        check: CheckId,
        applied: LogIndex,
        snapshot: Box<dyn Reader + Send>,
    ) {
        self.hashes.add(HashJob { descriptor, replica, check, applied, snapshot, snapshot_at: Instant::now() });
    }
}
