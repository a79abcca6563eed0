//! Receives snapshots. Frames are verified and written to SSTs on an I/O thread, and the raftstore is notified only
//! when the whole snapshot is on disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::Event;
use flotilla_range::message::SnapshotHeader;
use flotilla_range::snapshot::receiver::{self, SnapshotReceiver, file_prefix};
use flotilla_storage::engine::{Engine, EngineError};
use flotilla_types::{RangeError, ReplicaKind, SNAPSHOTS_RECEIVED_MAX, StoreId};
use thiserror::Error;
use tokio::sync::oneshot;

use crate::store::disk::LowSpace;
use crate::store::fatal::OnFailure;
use crate::store::metrics;
use crate::store::raftstore::mailbox::Mailbox;
use crate::store::workers::io::IoQueue;
use crate::store::workers::is_backlogged;
use crate::store::workers::throttle::Throttle;

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Below the watermark, one snapshot may take the disk's headroom divided by this.
const SNAPSHOTS_PER_HEADROOM: u64 = 8;

/// The reason why an incoming transfer failed. Its files are deleted, and the leader sends a new snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum IncomingSnapshotError {
    /// A frame was invalid, or an SST could not be written.
    #[error(transparent)]
    Rejected(#[from] receiver::ReceiveError),
    /// The transfer ended before its trailer.
    #[error("the snapshot ended before its last frame")]
    Truncated,
    /// Free disk space is below the watermark, and the snapshot is too large or is for a learner.
    #[error("the disk is too full for the snapshot")]
    Full,
    /// The store is stopping, or the I/O queue is full.
    #[error("the store is stopping or too busy to receive the snapshot")]
    Busy,
}

/// Admits incoming snapshots, and holds the state that all of them share.
pub(crate) struct ReceiveManager {
    pub(crate) store: StoreId,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) io: IoQueue,
    pub(crate) limiter: Throttle,
    /// Number of incoming transfers in flight.
    pub(crate) in_flight: AtomicUsize,
    /// Whether free disk space is below the watermark.
    pub(crate) low_space: Arc<LowSpace>,
    pub(crate) on_failure: OnFailure,
}

impl ReceiveManager {
    /// Returns whether the disk can take a snapshot of at least `bytes`.
    ///
    /// Below the watermark, a voter still gets a snapshot that fits: if it has missed the deletion of its range's data,
    /// nothing else frees that space. A learner is usually a new replica, which belongs on another disk.
    fn has_room(&self, header: &SnapshotHeader, bytes: u64) -> bool {
        self.low_space.headroom().is_none_or(|headroom| {
            let is_voter = header.descriptor.on_store(self.store).is_some_and(|it| it.kind != ReplicaKind::Learner);
            is_voter && bytes < headroom / SNAPSHOTS_PER_HEADROOM
        })
    }

    /// Admits a transfer. Fails with `DiskFull`, or with `Overloaded` if the engine is backlogged or too many transfers
    /// are in flight.
    pub(crate) fn admit(self: Arc<Self>, header: SnapshotHeader) -> Result<IncomingSnapshot, RangeError> {
        if !self.has_room(&header, 0) {
            return Err(RangeError::DiskFull { store: self.store, over_quota: false });
        }
        if is_backlogged(self.engine.as_ref()) {
            let queue = "the engine's flush and compaction backlog".into();
            return Err(RangeError::Overloaded { queue, retry_after: RETRY_AFTER });
        }
        let admitted = self.in_flight.try_update(Ordering::AcqRel, Ordering::Acquire, |n| {
            (n < SNAPSHOTS_RECEIVED_MAX as usize).then_some(n + 1)
        });
        if admitted.is_err() {
            return Err(RangeError::Overloaded {
                queue: "the incoming snapshot queue".into(),
                retry_after: RETRY_AFTER,
            });
        }
        let staging = Staging {
            receiver: Some(SnapshotReceiver::new(&header)),
            prefix: file_prefix(header.id),
            engine: Arc::clone(&self.engine),
        };
        Ok(IncomingSnapshot { incoming: self, header, staging: Some(Box::new(staging)), bytes: 0, handed_over: false })
    }
}

/// A snapshot that is being received. Dropping it before `finish` aborts the transfer and deletes its files.
pub struct IncomingSnapshot {
    incoming: Arc<ReceiveManager>,
    header: SnapshotHeader,
    /// `None` while an I/O thread is writing a frame.
    staging: Option<Box<Staging>>,
    /// The size of the frames that have arrived.
    bytes: u64,
    /// Whether the complete snapshot was handed to the raftstore.
    handed_over: bool,
}

/// The SSTs of a snapshot that is being received.
struct Staging {
    /// `None` once the files have been handed to the raftstore.
    receiver: Option<SnapshotReceiver>,
    /// Common prefix of the SSTs' file names.
    prefix: String,
    engine: Arc<dyn Engine>,
}

impl IncomingSnapshot {
    /// Verifies and writes the next frame, after waiting for the snapshot rate limit.
    ///
    /// # Errors
    /// The transfer has failed. Report the error to the sender.
    pub async fn frame(&mut self, frame: Bytes) -> Result<(), IncomingSnapshotError> {
        self.bytes += frame.len() as u64;
        if !self.incoming.has_room(&self.header, self.bytes) {
            return Err(IncomingSnapshotError::Full);
        }
        let pause = self.incoming.limiter.reserve(frame.len());
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        metrics::snapshot_bytes("in").increment(frame.len() as u64);
        let mut staging = self.staging.take().ok_or(IncomingSnapshotError::Busy)?;
        let (sender, done) = oneshot::channel();
        let on_failure = self.incoming.on_failure.clone();
        let job = move || {
            let result = staging.write_frame(&frame);
            // Invalid data and a full disk only end the transfer. Any other failed write is a disk fault.
            if let Err(IncomingSnapshotError::Rejected(receiver::ReceiveError::Engine(error))) = &result
                && matches!(error, EngineError::Io { .. })
            {
                on_failure.report(error.clone());
            }
            // If the transfer was cancelled, the send fails and drops `staging`, which deletes its files.
            let _ = sender.send((staging, result));
        };
        self.incoming.io.run(job).map_err(|_| IncomingSnapshotError::Busy)?;
        let (staging, result) = done.await.map_err(|_| IncomingSnapshotError::Busy)?;
        self.staging = Some(staging);
        result
    }

    /// Hands the complete snapshot to the raftstore.
    ///
    /// # Errors
    /// The last frame has not arrived.
    pub fn finish(mut self) -> Result<(), IncomingSnapshotError> {
        let staging = self.staging.as_mut().ok_or(IncomingSnapshotError::Busy)?;
        let Some(files) = staging.receiver.take().and_then(SnapshotReceiver::finish) else {
            // Restore a receiver, so that dropping `staging` deletes the partial files.
            staging.receiver = Some(SnapshotReceiver::new(&self.header));
            return Err(IncomingSnapshotError::Truncated);
        };
        self.handed_over = true;
        self.incoming.mailbox.push_event(Event::SnapshotReceived { header: self.header.clone(), files });
        Ok(())
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        self.incoming.in_flight.fetch_sub(1, Ordering::AcqRel);
        metrics::snapshots("in", if self.handed_over { "delivered" } else { "failed" }).increment(1);
        // Deleting files blocks on the disk, and this may be a tokio thread.
        if let Some(staging) = self.staging.take() {
            let _ = self.incoming.io.run(move || drop(staging));
        }
    }
}

impl Staging {
    fn write_frame(&mut self, frame: &Bytes) -> Result<(), IncomingSnapshotError> {
        let receiver = self.receiver.as_mut().ok_or(IncomingSnapshotError::Busy)?;
        receiver.accept(self.engine.as_ref(), frame)?;
        Ok(())
    }
}

/// Deletes the files unless they were handed to the raftstore. Files left by a crash are deleted at the next start.
impl Drop for Staging {
    fn drop(&mut self) {
        if self.receiver.is_some()
            && let Err(error) = self.engine.discard_ssts(&self.prefix)
        {
            tracing::warn!(%error, "failed to delete snapshot files; the next start will delete them");
        }
    }
}

/// Deletes the SSTs of a snapshot that will not be ingested.
pub(crate) fn discard(engine: &dyn Engine, files: &[String]) {
    for file in files {
        if let Err(error) = engine.discard_ssts(&format!("{file}.sst")) {
            tracing::warn!(%error, file, "failed to delete a snapshot file; the next start will delete it");
        }
    }
}
