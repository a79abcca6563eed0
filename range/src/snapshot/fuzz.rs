//! The fuzz target `snapshot_frames`, which receives and installs a snapshot (docs/design/testing.md, "Fuzzing").
//!
//! The input describes a sequence of frames:
//!
//! ```text
//!  form 1, span 1, pairs 1, length 2, content
//! ```
//! The form says whether the content is a body, a compressed body or a whole frame. In the first two cases, the frame
//! gets a valid header and checksum. A valid trailer follows the last frame.

use bytes::{BufMut, Bytes};
use flotilla_storage::engine::{Engine, Reader, WriteBatch};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::memory::MemoryEngine;
use flotilla_storage::state::{Applied, encode_replica_id};
use flotilla_types::keys::user;
use flotilla_types::{
    Generation, KeySpan, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind, SplitExpiry, StoreId,
    Strength, Timestamp, TxnId,
};

use super::frames::{FRAME_BYTES_MAX, FrameWriter, HEADER, TRAILER_SPAN, VERSION};
use super::receiver::{ReceiveError, SnapshotReceiver, install};
use crate::message::{Envelope, SnapshotHeader, SnapshotId};

/// The memory that the receiver may allocate for a frame of any size, in bytes.
pub const BUFFER_BYTES: usize = FRAME_BYTES_MAX;

const RANGE: RangeId = RangeId(7);
const ID: SnapshotId = SnapshotId { from: StoreId(1), number: 9 };
const RECEIVER: ReplicaId = ReplicaId(4);

const FORM_BODY: u8 = 0;
const FORM_COMPRESSED: u8 = 1;
const FORM_FRAME: u8 = 2;

/// Checks that a bad frame is never reported as a disk failure, that a snapshot changes only its own range, and that it
/// can be sent on unchanged. Returns whether the snapshot was installed.
///
/// # Panics
/// Panics if the input violates one of these properties.
#[must_use]
pub fn check(input: &[u8]) -> bool {
    let Some(engine) = receive(frames(input)) else { return false };
    let sent = send(&engine);
    let copy = receive(sent.clone()).expect("an installed snapshot cannot be sent on");
    assert_eq!(send(&copy), sent);
    true
}

/// Builds the frames that `input` describes.
fn frames(mut input: &[u8]) -> Vec<Bytes> {
    let (mut frames, mut total, mut checksum) = (Vec::new(), 0_u64, 0);
    while let Some((&[form, span, pairs, high, low], rest)) = input.split_first_chunk() {
        let (content, rest) = rest.split_at(usize::from(u16::from_be_bytes([high, low])).min(rest.len()));
        input = rest;
        total += u64::from(pairs);
        checksum = crc32c::crc32c_append(checksum, content);
        frames.push(match form {
            FORM_FRAME => Bytes::copy_from_slice(content),
            FORM_COMPRESSED => frame(frames.len(), span, pairs, content),
            _ => frame(frames.len(), span, pairs, &lz4_flex::block::compress_prepend_size(content)),
        });
    }
    let trailer = [&total.to_be_bytes()[..], &checksum.to_be_bytes()].concat();
    frames.push(frame(frames.len(), TRAILER_SPAN, 0, &lz4_flex::block::compress_prepend_size(&trailer)));
    frames
}

fn frame(number: usize, span: u8, pairs: u8, compressed: &[u8]) -> Bytes {
    let mut frame = vec![VERSION];
    frame.put_u64(ID.from.0);
    frame.put_u64(ID.number);
    frame.put_u32(number as u32);
    frame.put_u8(span);
    frame.put_u32(pairs.into());
    frame.put_u32(crc32c::crc32c_append(crc32c::crc32c(&frame), compressed));
    frame.extend_from_slice(compressed);
    frame.into()
}

/// Installs a snapshot on a store that also holds the range's neighbours. Returns `None` if it is rejected.
fn receive(frames: Vec<Bytes>) -> Option<MemoryEngine> {
    let envelope = Envelope { range: RANGE, from: ReplicaId(1), to: RECEIVER, lead_epoch: 0, message: Bytes::new() };
    let mut receiver = SnapshotReceiver::new(&SnapshotHeader { id: ID, descriptor: descriptor(), envelope });
    let neighbours = [data(b"a"), data(b"y")].concat();
    let engine = engine_with(neighbours.clone());
    for frame in frames {
        match receiver.accept(&engine, &frame) {
            Ok(false) => {}
            Ok(true) => break,
            Err(ReceiveError::Engine(error)) => panic!("a bad frame reached the engine: {error}"),
            Err(ReceiveError::Frame(_)) => return None,
        }
    }
    install(&engine, ID, &receiver.finish()?, &[]).expect("a complete snapshot cannot be installed");
    let replica_id = (keys::range_record(RANGE, RangeRecord::ReplicaId), encode_replica_id(RECEIVER));
    for (key, value) in neighbours.into_iter().chain([replica_id]) {
        assert_eq!(engine.get(&key), Ok(Some(value)), "{key:02x?}");
    }
    Some(engine)
}

fn send(engine: &MemoryEngine) -> Vec<Bytes> {
    let snapshot = engine.snapshot();
    let mut writer = FrameWriter::new(snapshot.as_ref(), ID, keys::spans(RANGE, &descriptor().span));
    std::iter::from_fn(|| writer.next_frame().expect("an in-memory engine cannot fail")).collect()
}

fn descriptor() -> RangeDescriptor {
    let replica = ReplicaDescriptor { replica: RECEIVER, store: StoreId(2), kind: ReplicaKind::Voter };
    RangeDescriptor {
        range: RANGE,
        span: KeySpan { start: user(b"b"), end: user(b"y") },
        generation: Generation(3),
        replicas: [replica].into_iter().collect(),
        next_replica: RECEIVER.next(),
        split_expiry: SplitExpiry::NONE,
    }
}

/// Returns a transaction record, a lock and a version of `key`, with arbitrary values.
fn data(key: &[u8]) -> Vec<(Vec<u8>, Bytes)> {
    let (key, txn) = (user(key), TxnId([3; 16]));
    let keys =
        [keys::txn_record(&key, txn), keys::lock(&key, Strength::Shared, txn), keys::version(&key, Timestamp::ZERO)];
    keys.map(|key| (key, Bytes::from_static(b"value"))).into()
}

fn engine_with(pairs: Vec<(Vec<u8>, Bytes)>) -> MemoryEngine {
    let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
    pairs.into_iter().for_each(|(key, value)| batch.put(key, value));
    engine.write(&batch).expect("an in-memory engine cannot fail");
    engine
}

/// Returns a small snapshot in each of the three forms.
///
/// # Panics
/// Panics if the sender writes a frame that cannot be decompressed.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let records = [
        (RangeRecord::Applied, Applied::default().encode()),
        (RangeRecord::Descriptor, descriptor().encode()),
        (RangeRecord::Successors, Bytes::new()),
    ];
    let records = records.map(|(record, value)| (keys::range_record(RANGE, record), value));
    let frames = send(&engine_with([records.into(), data(b"b"), data(b"c")].concat()));
    let describe = |form, frame: &Bytes| {
        let content = match form {
            FORM_FRAME => frame.to_vec(),
            FORM_COMPRESSED => frame[HEADER..].to_vec(),
            _ => lz4_flex::block::decompress_size_prepended(&frame[HEADER..]).expect("the frame is valid"),
        };
        // The header ends with the span, the pair count and the checksum.
        let (span, pairs) = (frame[HEADER - 9], frame[HEADER - 5]);
        [&[form, span, pairs][..], &(content.len() as u16).to_be_bytes(), &content].concat()
    };
    // A mutation of a body would invalidate the sender's trailer, so that form leaves it out.
    let forms = [(FORM_BODY, &frames[..frames.len() - 1]), (FORM_COMPRESSED, &frames[..]), (FORM_FRAME, &frames[..])];
    forms.map(|(form, frames)| frames.iter().flat_map(|frame| describe(form, frame)).collect()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_are_valid() {
        for seed in seeds() {
            assert!(check(&seed), "{}", seed.escape_ascii());
        }
    }
}
