//! The wire format of a snapshot: the replicated data of one range as a sequence of checksummed frames.
//!
//! The sender ([`FrameWriter`]) scans the range's four key spans in order on an engine snapshot. The receiver
//! ([`FrameDecoder`]) verifies each frame and groups the key-value pairs into SST chunks. A chunk never crosses spans,
//! so ingesting it does not overlap the keys in between. The chunks of a span cover all of it, so they hide everything
//! that the receiver stored there before (docs/design/durability.md, "Snapshots").
//!
//! ```text
//!  frame   = version 1, id (store 8, number 8), frame number 4, span 1, pairs 4, crc 4, lz4(pairs)
//!  pair    = key length 4, key, value length 4, value
//!  trailer = a frame of span 255 whose body is: total pairs 8, checksum of all bodies 4
//! ```
//! Sizes are in bytes and numbers are big-endian. A frame's checksum covers all its other bytes. Transfers cannot be
//! resumed: ranges are small, so a failed transfer starts again.

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_storage::SstFile;
use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::keys::{PhysicalSpan, is_replica_local};
use flotilla_types::StoreId;
use thiserror::Error;

use crate::message::SnapshotId;

pub(super) const VERSION: u8 = 1;
pub(super) const HEADER: usize = 1 + 16 + 4 + 1 + 4 + 4;
pub(super) const TRAILER_SPAN: u8 = 255;
/// Target size of a frame before compression: small enough for pacing, large enough to compress well.
const FRAME_BYTES: usize = 1 << 20;
/// Limit on the decompressed size of a frame. It allows for a full frame plus one 8 MiB value and its key.
pub(super) const FRAME_BYTES_MAX: usize = 32 << 20;
/// Size at which an SST chunk is closed. It bounds the receiver's memory.
pub(super) const CHUNK_BYTES: usize = 16 << 20;

/// The reason why a frame was rejected. The transfer fails, and the leader starts a new one.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The frame is truncated, has an unknown version, or is inconsistent.
    #[error("malformed snapshot frame: {0}")]
    Malformed(&'static str),
    /// The frame with this number was corrupted in transit.
    #[error("checksum mismatch in snapshot frame {0}")]
    Checksum(u32),
    /// The frame is out of order or belongs to another transfer.
    #[error("expected snapshot frame {expected} but got {got}")]
    Order {
        /// The expected frame number.
        expected: u32,
        /// The received frame number.
        got: u32,
    },
    /// A key is outside its span, out of order, or replica-local.
    #[error("snapshot key is outside its span or out of order")]
    Key,
    /// The trailer's pair count or checksum does not match the frames received.
    #[error("the snapshot's trailer does not match its frames")]
    Trailer,
}

/// Encodes the data of a range as frames.
pub struct FrameWriter<'a> {
    reader: &'a dyn Reader,
    id: SnapshotId,
    spans: [PhysicalSpan; 4],
    /// The index in `spans` of the span being read.
    span: usize,
    /// The key in the current span at which the next frame begins.
    from: Vec<u8>,
    /// The number of the next frame.
    number: u32,
    /// The pair count so far. It goes into the trailer, together with `checksum` over all bodies.
    pairs: u64,
    checksum: u32,
    /// Whether the trailer was returned.
    done: bool,
}

impl<'a> FrameWriter<'a> {
    /// Creates a writer for the data in `spans`. `reader` must be an engine snapshot. Replica-local records are
    /// skipped.
    pub fn new(reader: &'a dyn Reader, id: SnapshotId, spans: [PhysicalSpan; 4]) -> Self {
        let from = spans[0].0.clone();
        Self { reader, id, spans, span: 0, from, number: 0, pairs: 0, checksum: 0, done: false }
    }

    /// Returns the next frame. The last frame is the trailer, after which the result is `None`.
    ///
    /// # Errors
    /// Reading the engine failed. The caller must abort the transfer.
    pub fn next_frame(&mut self) -> Result<Option<Bytes>, EngineError> {
        while self.span < self.spans.len() {
            let (body, count) = self.fill()?;
            if count > 0 {
                self.pairs += u64::from(count);
                self.checksum = crc32c::crc32c_append(self.checksum, &body);
                return Ok(Some(self.seal(self.span as u8, count, &body)));
            }
            self.span += 1;
            if let Some((start, _)) = self.spans.get(self.span) {
                self.from.clone_from(start);
            }
        }
        if self.done {
            return Ok(None);
        }
        self.done = true;
        let mut body = self.pairs.to_be_bytes().to_vec();
        body.extend_from_slice(&self.checksum.to_be_bytes());
        Ok(Some(self.seal(TRAILER_SPAN, 0, &body)))
    }

    /// Reads one frame's worth of pairs from the current span and advances `from`. Returns the body and the pair count.
    fn fill(&mut self) -> Result<(Vec<u8>, u32), EngineError> {
        let (_, end) = &self.spans[self.span];
        let mut cursor = self.reader.cursor(&self.from, end);
        let (mut body, mut count) = (Vec::new(), 0);
        let mut valid = cursor.seek(&self.from)?;
        let mut next = end.clone();
        while valid {
            if body.len() >= FRAME_BYTES {
                next = cursor.key().to_vec();
                break;
            }
            if !is_replica_local(cursor.key()) {
                put_part(&mut body, cursor.key());
                put_part(&mut body, cursor.value());
                count += 1;
            }
            valid = cursor.next()?;
        }
        drop(cursor);
        self.from = next;
        Ok((body, count))
    }

    /// Compresses `body` and builds the next frame from it.
    fn seal(&mut self, span: u8, pairs: u32, body: &[u8]) -> Bytes {
        let packed = lz4_flex::block::compress_prepend_size(body);
        let mut frame = BytesMut::with_capacity(HEADER + packed.len());
        frame.put_u8(VERSION);
        frame.put_u64(self.id.from.0);
        frame.put_u64(self.id.number);
        frame.put_u32(self.number);
        frame.put_u8(span);
        frame.put_u32(pairs);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&frame), &packed);
        frame.put_u32(crc);
        frame.extend_from_slice(&packed);
        self.number += 1;
        frame.freeze()
    }
}

fn put_part(body: &mut Vec<u8>, part: &[u8]) {
    body.put_u32(part.len() as u32);
    body.extend_from_slice(part);
}

/// A frame whose checksum has been verified.
struct Frame {
    id: SnapshotId,
    number: u32,
    span: u8,
    pairs: u32,
    body: Vec<u8>,
}

impl Frame {
    fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        if bytes.len() < HEADER + 4 || bytes[0] != VERSION {
            return Err(FrameError::Malformed("truncated header or unknown version"));
        }
        let u64_at = |at: usize| bytes[at..at + 8].iter().fold(0, |n, b| n << 8 | u64::from(*b));
        let u32_at = |at: usize| bytes[at..at + 4].iter().fold(0, |n, b| n << 8 | u32::from(*b));
        let number = u32_at(17);
        let packed = &bytes[HEADER..];
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..HEADER - 4]), packed);
        if crc != u32_at(HEADER - 4) {
            return Err(FrameError::Checksum(number));
        }
        let unpacked = u32::from_le_bytes([packed[0], packed[1], packed[2], packed[3]]);
        if unpacked as usize > FRAME_BYTES_MAX {
            return Err(FrameError::Malformed("decompressed size exceeds the limit"));
        }
        let body = lz4_flex::block::decompress_size_prepended(packed)
            .map_err(|_| FrameError::Malformed("decompression failed"))?;
        let id = SnapshotId { from: StoreId(u64_at(1)), number: u64_at(9) };
        Ok(Self { id, number, span: bytes[21], pairs: u32_at(22), body })
    }
}

/// Removes the first length-prefixed field from `body` and returns it.
fn take_part<'a>(body: &mut &'a [u8]) -> Result<&'a [u8], FrameError> {
    let short = FrameError::Malformed("truncated key-value pair");
    let (length, rest) = body.split_first_chunk::<4>().ok_or_else(|| short.clone())?;
    let length = u32::from_be_bytes(*length) as usize;
    let (part, rest) = rest.split_at_checked(length).ok_or(short)?;
    *body = rest;
    Ok(part)
}

/// The SST chunks that a frame completed, in key order.
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// More frames follow.
    More(Vec<SstFile>),
    /// The trailer matched, and these are the last chunks of the snapshot.
    Complete(Vec<SstFile>),
}

/// Verifies the frames of one transfer and groups their pairs into SST chunks.
#[derive(Debug)]
pub struct FrameDecoder {
    id: SnapshotId,
    pub(super) spans: [PhysicalSpan; 4],
    /// The index in `spans` of the span being received.
    span: usize,
    /// The chunk being filled. Its end key is set when it is closed.
    open: SstFile,
    open_bytes: usize,
    /// The number of the next expected frame.
    number: u32,
    /// The pair count so far. The trailer must match it, and `checksum` over all bodies.
    pairs: u64,
    checksum: u32,
}

impl FrameDecoder {
    /// Creates a decoder for transfer `id`. `spans` come from the descriptor in the snapshot header.
    #[must_use]
    pub fn new(id: SnapshotId, spans: [PhysicalSpan; 4]) -> Self {
        let open = SstFile { start: spans[0].0.clone(), end: Vec::new(), pairs: Vec::new() };
        Self { id, spans, span: 0, open, open_bytes: 0, number: 0, pairs: 0, checksum: 0 }
    }

    /// Verifies and decodes the next frame.
    ///
    /// # Errors
    /// The frame is invalid. The caller must delete the files built so far and report the failure.
    pub fn accept(&mut self, bytes: &[u8]) -> Result<Progress, FrameError> {
        let frame = Frame::decode(bytes)?;
        if frame.id != self.id || frame.number != self.number {
            return Err(FrameError::Order { expected: self.number, got: frame.number });
        }
        self.number += 1;
        let mut chunks = Vec::new();
        if frame.span == TRAILER_SPAN {
            self.check_trailer(&frame.body)?;
            self.enter(self.spans.len(), &mut chunks);
            return Ok(Progress::Complete(chunks));
        }
        let span = usize::from(frame.span);
        if span < self.span || span >= self.spans.len() {
            return Err(FrameError::Malformed("span number is out of order"));
        }
        self.enter(span, &mut chunks);
        self.checksum = crc32c::crc32c_append(self.checksum, &frame.body);
        self.pairs += u64::from(frame.pairs);
        self.take_pairs(&frame, &mut chunks)?;
        Ok(Progress::More(chunks))
    }

    fn take_pairs(&mut self, frame: &Frame, chunks: &mut Vec<SstFile>) -> Result<(), FrameError> {
        let mut body = &frame.body[..];
        let mut count = 0;
        while !body.is_empty() {
            let key = take_part(&mut body)?.to_vec();
            let value = Bytes::copy_from_slice(take_part(&mut body)?);
            let above = self.open.pairs.last().is_none_or(|(last, _)| *last < key);
            if !above || key < self.open.start || key >= self.spans[self.span].1 || is_replica_local(&key) {
                return Err(FrameError::Key);
            }
            if self.open_bytes >= CHUNK_BYTES {
                self.close(key.clone(), chunks);
            }
            self.open_bytes += key.len() + value.len();
            self.open.pairs.push((key, value));
            count += 1;
        }
        if count == frame.pairs { Ok(()) } else { Err(FrameError::Malformed("pair count does not match the header")) }
    }

    fn check_trailer(&self, body: &[u8]) -> Result<(), FrameError> {
        let mut expected = self.pairs.to_be_bytes().to_vec();
        expected.extend_from_slice(&self.checksum.to_be_bytes());
        if body == expected { Ok(()) } else { Err(FrameError::Trailer) }
    }

    /// Closes chunks until `span` is the current span. A span without pairs gets an empty chunk, which clears it.
    fn enter(&mut self, span: usize, chunks: &mut Vec<SstFile>) {
        while self.span < span {
            self.close(self.spans[self.span].1.clone(), chunks);
            self.span += 1;
            if let Some((start, _)) = self.spans.get(self.span) {
                self.open.start.clone_from(start);
            }
        }
    }

    /// Closes the current chunk at `end`, and starts the next chunk there.
    fn close(&mut self, end: Vec<u8>, chunks: &mut Vec<SstFile>) {
        let next = SstFile { start: end.clone(), end: Vec::new(), pairs: Vec::new() };
        let mut full = std::mem::replace(&mut self.open, next);
        full.end = end;
        self.open_bytes = 0;
        chunks.push(full);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::keys::{self, RangeRecord};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{KeySpan, RangeId, Timestamp};

    use super::*;

    const RANGE: RangeId = RangeId(7);
    const ID: SnapshotId = SnapshotId { from: StoreId(1), number: 9 };

    fn span() -> KeySpan {
        KeySpan::new(flotilla_types::keys::user(b"b"), flotilla_types::keys::user(b"y")).unwrap()
    }

    fn spans() -> [PhysicalSpan; 4] {
        keys::spans(RANGE, &span())
    }

    /// Returns an engine with a range's records and values, some of which are as large as a frame.
    fn full_engine() -> MemoryEngine {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::default();
        batch.put(keys::range_record(RANGE, RangeRecord::Applied), Bytes::from_static(b"applied"));
        batch.put(keys::range_record(RANGE, RangeRecord::ReplicaId), Bytes::from_static(b"my own"));
        for n in 0..40u32 {
            let key = flotilla_types::keys::user(format!("k{n:03}").as_bytes());
            let size = if n % 10 == 0 { FRAME_BYTES } else { 100_000 };
            batch.put(keys::version(&key, Timestamp::from_wall(u64::from(n))), vec![n as u8; size]);
        }
        batch.put(keys::version(&flotilla_types::keys::user(b"a"), Timestamp::ZERO), Bytes::from_static(b"not mine"));
        engine.write(&batch).unwrap();
        engine
    }

    fn frames(engine: &MemoryEngine) -> Vec<Bytes> {
        let snapshot = engine.snapshot();
        let mut writer = FrameWriter::new(snapshot.as_ref(), ID, spans());
        std::iter::from_fn(|| writer.next_frame().unwrap()).collect()
    }

    fn content(engine: &MemoryEngine) -> Vec<(Vec<u8>, Bytes)> {
        let mut pairs = Vec::new();
        for (start, end) in spans() {
            let mut cursor = engine.cursor(&start, &end);
            let mut valid = cursor.seek(&start).unwrap();
            while valid {
                pairs.push((cursor.key().to_vec(), Bytes::copy_from_slice(cursor.value())));
                valid = cursor.next().unwrap();
            }
        }
        pairs
    }

    #[test]
    fn snapshot_replaces_exactly_the_spans_of_the_range() {
        let sender = full_engine();
        let receiver = MemoryEngine::new();
        let mut old = WriteBatch::default();
        let outside = keys::version(&flotilla_types::keys::user(b"z"), Timestamp::ZERO);
        old.put(keys::version(&flotilla_types::keys::user(b"stale"), Timestamp::ZERO), Bytes::from_static(b"old"));
        old.put(outside.clone(), Bytes::from_static(b"a neighbour's"));
        receiver.write(&old).unwrap();

        let mut decoder = FrameDecoder::new(ID, spans());
        let mut files = Vec::new();
        let mut complete = false;
        for frame in frames(&sender) {
            assert!(!complete, "nothing follows the trailer");
            match decoder.accept(&frame).unwrap() {
                Progress::More(more) => files.extend(more),
                Progress::Complete(last) => {
                    files.extend(last);
                    complete = true;
                }
            }
        }
        assert!(complete);
        let names: Vec<_> = (0..files.len()).map(|n| format!("f{n}")).collect();
        files.iter().zip(&names).for_each(|(file, name)| receiver.build_sst(name, file).unwrap());
        receiver.flush().unwrap();
        receiver.ingest(&names).unwrap();

        let mut expected = content(&sender);
        expected.retain(|(key, _)| *key != keys::range_record(RANGE, RangeRecord::ReplicaId));
        assert_eq!(content(&receiver), expected);
        assert!(receiver.get(&outside).unwrap().is_some());
        let regions = |file: &SstFile| (file.start[0], file.pairs.iter().all(|(key, _)| key[0] == file.start[0]));
        assert!(files.iter().all(|file| regions(file).1), "no file may span two key regions");
    }

    #[test]
    fn corrupt_missing_duplicate_and_foreign_frames_are_rejected() {
        let all = frames(&full_engine());
        assert!(all.len() > 4);
        let fresh = || FrameDecoder::new(ID, spans());
        assert!(matches!(fresh().accept(&all[1]), Err(FrameError::Order { expected: 0, got: 1 })));
        let mut decoder = fresh();
        decoder.accept(&all[0]).unwrap();
        assert!(matches!(decoder.accept(&all[0]), Err(FrameError::Order { .. })));
        let other = SnapshotId { number: 10, ..ID };
        assert!(matches!(FrameDecoder::new(other, spans()).accept(&all[0]), Err(FrameError::Order { .. })));
        for at in [0, 5, 20, 22, 26, 40] {
            let mut flipped = all[0].to_vec();
            flipped[at] ^= 1;
            assert!(fresh().accept(&flipped).is_err(), "byte {at}");
        }
        assert!((0..40).all(|cut| fresh().accept(&all[0][..cut]).is_err()));
    }

    #[test]
    fn early_trailer_is_rejected() {
        let all = frames(&full_engine());
        let empty = MemoryEngine::new();
        let snapshot = empty.snapshot();
        let mut writer = FrameWriter::new(snapshot.as_ref(), ID, spans());
        writer.number = 1;
        let early = writer.next_frame().unwrap().unwrap();
        let mut decoder = FrameDecoder::new(ID, spans());
        decoder.accept(&all[0]).unwrap();
        assert_eq!(decoder.accept(&early), Err(FrameError::Trailer));
    }
}
