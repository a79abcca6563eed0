//! Builds SSTs from the frames of a snapshot as they arrive, and later ingests them. In between, the raftstore decides
//! whether to accept the snapshot (docs/design/durability.md, "Snapshots"). These functions block on the disk and must
//! run on an I/O thread.

use flotilla_storage::SstFile;
use flotilla_storage::engine::{Engine, EngineError, SST_BLOCK_BYTES, SstBuilder};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::state::{ALL_REPLICAS, Applied, encode_replica_id};
use flotilla_types::{RangeDescriptor, RangeId, ReplicaId};
use thiserror::Error;

use super::frames::{CHUNK_BYTES, FrameDecoder, FrameError, Progress};
use crate::message::{SnapshotHeader, SnapshotId};

/// Maximum number of chunks per SST, which gives files of up to 4 GiB.
///
/// A snapshot should have few files. They are ingested into L0 if an existing file spans both neighbours of the range,
/// and a few dozen L0 files stall all writes of the store.
const CHUNKS_MAX: usize = (4 << 30) / CHUNK_BYTES;
/// Maximum size of an SST's index, which its builder holds in memory. With long keys, it is as large as the data.
const INDEX_BYTES_MAX: usize = 32 << 20;

/// The reason why a snapshot could not be received.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ReceiveError {
    /// A frame is invalid or does not match the header.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The local disk failed or is full.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Returns the common prefix of the names of a transfer's files, for `Engine::discard_ssts`.
#[must_use]
pub fn file_prefix(id: SnapshotId) -> String {
    format!("s{}-{:x}-", id.from.0, id.number)
}

/// Receives the frames of one snapshot and writes them to SSTs. If the transfer is abandoned, the caller must delete
/// the files that start with [`file_prefix`].
pub struct SnapshotReceiver {
    decoder: FrameDecoder,
    descriptor: RangeDescriptor,
    me: ReplicaId,
    prefix: String,
    files: Vec<String>,
    open: Option<OpenFile>,
    complete: bool,
    /// Whether the frames contained the applied state and the descriptor, respectively.
    records: (bool, bool),
}

/// An SST that can take more chunks.
struct OpenFile {
    builder: Box<dyn SstBuilder>,
    /// The start key of the first chunk.
    start: Vec<u8>,
    chunks: usize,
    /// The estimated size of its index, which has one key for each block.
    index_bytes: usize,
}

impl SnapshotReceiver {
    /// Creates a receiver for the transfer that `header` announces.
    #[must_use]
    pub fn new(header: &SnapshotHeader) -> Self {
        let spans = keys::spans(header.descriptor.range, &header.descriptor.span);
        Self {
            decoder: FrameDecoder::new(header.id, spans),
            descriptor: header.descriptor.clone(),
            me: header.envelope.to,
            prefix: file_prefix(header.id),
            files: Vec::new(),
            open: None,
            complete: false,
            records: (false, false),
        }
    }

    /// Processes the next frame and writes the chunks that it completes. Returns whether the snapshot is complete.
    ///
    /// # Errors
    /// The frame is invalid or the disk write failed. The transfer cannot continue.
    pub fn accept(&mut self, engine: &dyn Engine, frame: &[u8]) -> Result<bool, ReceiveError> {
        let (chunks, complete) = match self.decoder.accept(frame)? {
            Progress::More(chunks) => (chunks, false),
            Progress::Complete(chunks) => (chunks, true),
        };
        for mut chunk in chunks {
            self.localise(&mut chunk)?;
            self.write(engine, &chunk)?;
        }
        if complete && self.records != (true, true) {
            return Err(FrameError::Malformed("the range's applied state or descriptor is missing").into());
        }
        self.complete |= complete;
        Ok(self.complete)
    }

    /// Returns the names of all files, for `Event::SnapshotReceived`, or `None` if the snapshot is incomplete.
    #[must_use]
    pub fn finish(self) -> Option<Vec<String>> {
        self.complete.then_some(self.files)
    }

    /// Adds a chunk to the current SST, and finishes the file at the end of a span or at the size limit.
    fn write(&mut self, engine: &dyn Engine, chunk: &SstFile) -> Result<(), EngineError> {
        let name = format!("{}{}", self.prefix, self.files.len());
        let mut file = match self.open.take() {
            Some(file) => file,
            None => {
                OpenFile { builder: engine.begin_sst(&name)?, start: chunk.start.clone(), chunks: 0, index_bytes: 0 }
            }
        };
        file.builder.add(&chunk.pairs)?;
        file.chunks += 1;
        let weighted_keys =
            chunk.pairs.iter().map(|(key, value)| key.len() * SST_BLOCK_BYTES.min(key.len() + value.len()));
        file.index_bytes += weighted_keys.sum::<usize>() / SST_BLOCK_BYTES;
        let ends_span = self.decoder.spans.iter().any(|(_, end)| *end == chunk.end);
        if ends_span || file.chunks >= CHUNKS_MAX || file.index_bytes >= INDEX_BYTES_MAX {
            file.builder.finish(&file.start, &chunk.end)?;
            self.files.push(name);
        } else {
            self.open = Some(file);
        }
        Ok(())
    }

    /// Sets `via_snapshot` in the applied state, verifies the descriptor, and adds this replica's id, which the sender
    /// does not include.
    fn localise(&mut self, chunk: &mut SstFile) -> Result<(), FrameError> {
        let range = self.descriptor.range;
        let (start, end) = &self.decoder.spans[0];
        if chunk.start < *start || chunk.end > *end {
            return Ok(());
        }
        let replica_id = keys::range_record(range, RangeRecord::ReplicaId);
        for (key, value) in &mut chunk.pairs {
            // The replica id is added last. The engine would report a greater key before it as its own failure.
            if *key >= replica_id {
                return Err(FrameError::Key);
            }
            match keys::decode_range_record(key) {
                Ok((of, RangeRecord::Applied)) if of == range => {
                    let applied = Applied::decode(value)
                        .map_err(|_| FrameError::Malformed("the applied state cannot be decoded"))?;
                    *value = Applied { via_snapshot: true, ..applied }.encode();
                    self.records.0 = true;
                }
                Ok((of, RangeRecord::Descriptor)) if of == range => {
                    if *value != self.descriptor.encode() {
                        return Err(FrameError::Malformed("the descriptor does not match the snapshot header"));
                    }
                    self.records.1 = true;
                }
                _ => {}
            }
        }
        if chunk.end == *end {
            chunk.pairs.push((replica_id, encode_replica_id(self.me)));
        }
        Ok(())
    }
}

/// Carries out `Effect::Ingest`: flushes all earlier writes, then atomically ingests the snapshot's `files` together
/// with the empty SSTs in `cleared`, which delete stale data. The flush ensures that the engine recovers to a
/// consistent earlier state after a crash (docs/design/durability.md, law 1).
///
/// # Errors
/// The engine failed, and the store must stop.
pub fn install(engine: &dyn Engine, id: SnapshotId, files: &[String], cleared: &[SstFile]) -> Result<(), EngineError> {
    let mut names = files.to_vec();
    for (file, number) in cleared.iter().zip(0..) {
        let name = format!("{}c{number}", file_prefix(id));
        engine.build_sst(&name, file)?;
        names.push(name);
    }
    engine.flush()?;
    engine.ingest(&names)
}

/// Returns empty SSTs that delete the replica's data in the parts of the `old` span that are outside the `new` one.
pub(crate) fn cleared(range: RangeId, old: &RangeDescriptor, new: &RangeDescriptor) -> Vec<SstFile> {
    let (before, after) = (keys::spans(range, &old.span), keys::spans(range, &new.span));
    let mut files = Vec::new();
    // The first span is keyed by range id, so it does not change.
    for ((from, to), (start, end)) in before.into_iter().zip(after).skip(1) {
        let left = (from.clone(), to.clone().min(start));
        let right = (from.max(end), to);
        let parts = [left, right].into_iter().filter(|(from, to)| from < to);
        files.extend(parts.map(|(start, end)| SstFile { start, end, pairs: Vec::new() }));
    }
    files
}

/// Returns the SSTs for a snapshot with the descriptor `new` that takes the replica `left` past its merge with `right`.
/// They delete the records of `right`, write its tombstone, and delete the data of both outside the new span.
pub(crate) fn cleared_by_merge(left: &RangeDescriptor, right: &RangeDescriptor, new: &RangeDescriptor) -> Vec<SstFile> {
    let [(start, end), ..] = keys::spans(right.range, &right.span);
    let records = SstFile { start, end, pairs: Vec::new() };
    let (start, end) = (keys::replica_tombstone(right.range), keys::replica_tombstone(right.range.next()));
    let tombstone = SstFile { pairs: vec![(start.clone(), encode_replica_id(ALL_REPLICAS))], start, end };
    let both = RangeDescriptor { span: left.span.hull(&right.span), ..left.clone() };
    [records, tombstone].into_iter().chain(cleared(left.range, &both, new)).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_storage::engine::{Reader, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_storage::mvcc;
    use flotilla_types::{Generation, Key, KeySpan, ReplicaDescriptor, ReplicaKind, SplitExpiry, StoreId, Timestamp};

    use super::*;
    use crate::message::Envelope;
    use crate::snapshot::frames::FrameWriter;

    const RANGE: RangeId = RangeId(7);

    fn descriptor(start: &str, end: &str) -> RangeDescriptor {
        let key = |key: &str| flotilla_types::keys::user(key.as_bytes());
        let replica = ReplicaDescriptor { replica: ReplicaId(4), store: StoreId(2), kind: ReplicaKind::Voter };
        RangeDescriptor {
            range: RANGE,
            span: KeySpan { start: key(start), end: key(end) },
            generation: Generation(3),
            replicas: [replica].into_iter().collect(),
            next_replica: ReplicaId(5),
            split_expiry: SplitExpiry::NONE,
        }
    }

    fn header(descriptor: RangeDescriptor) -> SnapshotHeader {
        let envelope =
            Envelope { range: RANGE, from: ReplicaId(1), to: ReplicaId(4), lead_epoch: 0, message: Bytes::new() };
        SnapshotHeader { id: SnapshotId { from: StoreId(1), number: 1 << 32 | 1 }, descriptor, envelope }
    }

    fn user(key: &str) -> Key {
        flotilla_types::keys::user(key.as_bytes())
    }

    fn sender(descriptor: &RangeDescriptor) -> MemoryEngine {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::default();
        let record = |record| keys::range_record(RANGE, record);
        batch.put(record(RangeRecord::Descriptor), descriptor.encode());
        batch.put(record(RangeRecord::Applied), Applied::default().encode());
        batch.put(record(RangeRecord::ReplicaId), encode_replica_id(ReplicaId(1)));
        mvcc::write(&mut batch, &user("c"), Timestamp::from_wall(1), Some(b"new"), None);
        engine.write(&batch).unwrap();
        engine
    }

    fn transfer(from: &MemoryEngine, to: &MemoryEngine, header: &SnapshotHeader) -> Result<Vec<String>, ReceiveError> {
        let view = from.snapshot();
        let spans = keys::spans(RANGE, &header.descriptor.span);
        let mut writer = FrameWriter::new(view.as_ref(), header.id, spans);
        let mut receiver = SnapshotReceiver::new(header);
        while let Some(frame) = writer.next_frame().unwrap() {
            receiver.accept(to, &frame)?;
        }
        Ok(receiver.finish().unwrap())
    }

    #[test]
    fn long_keys_are_divided_among_several_files() {
        let header = header(descriptor("a", "z"));
        let (from, to) = (sender(&header.descriptor), MemoryEngine::new());
        let usual_files = transfer(&from, &MemoryEngine::new(), &header).unwrap().len();
        let (mut batch, prefix) = (WriteBatch::default(), "k".repeat(16_000));
        let keys: Vec<_> = (0..3500).map(|number| user(&format!("{prefix}{number}"))).collect();
        for key in &keys {
            mvcc::write(&mut batch, key, Timestamp::from_wall(1), Some(b"value"), None);
        }
        from.write(&batch).unwrap();
        let files = transfer(&from, &to, &header).unwrap();
        assert_eq!(files.len(), usual_files + 1);
        install(&to, header.id, &files, &[]).unwrap();
        assert!(keys.iter().all(|key| mvcc::newest(&to, key).unwrap().is_some()));
    }

    #[test]
    fn install_replaces_data_keeps_replica_id_and_clears_the_old_span() {
        let (old, new) = (descriptor("a", "z"), descriptor("b", "m"));
        let (from, to) = (sender(&new), MemoryEngine::new());
        let mut before = WriteBatch::default();
        for key in ["a", "b", "c", "m", "y", "z"] {
            mvcc::write(&mut before, &user(key), Timestamp::from_wall(9), Some(b"old"), None);
        }
        to.write(&before).unwrap();
        let header = header(new.clone());
        let files = transfer(&from, &to, &header).unwrap();
        install(&to, header.id, &files, &cleared(RANGE, &old, &new)).unwrap();
        to.crash();
        let value = |key: &str| mvcc::newest(&to, &user(key)).unwrap().and_then(|version| version.value);
        assert_eq!(["a", "b", "m", "y"].map(value), [None, None, None, None]);
        assert_eq!(value("c"), Some(Bytes::from("new")));
        assert_eq!(value("z"), Some(Bytes::from("old")), "a neighbouring range's key must survive");
        let record = |record| to.get(&keys::range_record(RANGE, record)).unwrap().unwrap();
        assert!(Applied::decode(&record(RangeRecord::Applied)).unwrap().via_snapshot);
        assert_eq!(record(RangeRecord::ReplicaId), encode_replica_id(ReplicaId(4)));
    }

    #[test]
    fn range_record_above_the_replica_id_is_a_bad_frame_and_not_a_disk_failure() {
        let (from, mut batch) = (sender(&descriptor("b", "m")), WriteBatch::default());
        let mut key = keys::range_record(RANGE, RangeRecord::Applied);
        *key.last_mut().unwrap() = 0xff;
        batch.put(key, Bytes::new());
        from.write(&batch).unwrap();
        let received = transfer(&from, &MemoryEngine::new(), &header(descriptor("b", "m")));
        assert_eq!(received, Err(ReceiveError::Frame(FrameError::Key)));
    }

    #[test]
    fn snapshot_with_missing_records_or_wrong_descriptor_is_rejected() {
        let good = descriptor("b", "m");
        let to = MemoryEngine::new();
        let rejected = |from: &MemoryEngine, header: &SnapshotHeader| {
            matches!(transfer(from, &to, header), Err(ReceiveError::Frame(FrameError::Malformed(_))))
        };
        assert!(rejected(&MemoryEngine::new(), &header(good.clone())));
        assert!(rejected(&sender(&good), &header(descriptor("b", "n"))));
        let header = header(good.clone());
        assert!(transfer(&sender(&good), &to, &header).is_ok());
        to.discard_ssts(&file_prefix(header.id)).unwrap();
        assert!(to.ingest(&[format!("{}0", file_prefix(header.id))]).is_err(), "the files were discarded");
    }
}
