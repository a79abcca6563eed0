//! Snapshot transfer between RocksDB engines: framing, SST creation and ingestion.

use std::path::Path;

use bytes::Bytes;
use flotilla_range::check;
use flotilla_range::message::{Envelope, SnapshotHeader, SnapshotId};
use flotilla_range::snapshot::frames::FrameWriter;
use flotilla_range::snapshot::receiver::{SnapshotReceiver, file_prefix, install};
use flotilla_storage::SstFile;
use flotilla_storage::engine::{Engine, Reader, WriteBatch};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::memory::MemoryEngine;
use flotilla_storage::mvcc;
use flotilla_storage::rocks::{RocksEngine, RocksOptions};
use flotilla_storage::state::{Applied, decode_replica_id, encode_replica_id};
use flotilla_types::{
    Generation, Key, KeySpan, LogIndex, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind,
    SplitExpiry, StoreId, Timestamp, keys as logical,
};

const RANGE: RangeId = RangeId(7);

fn open(dir: &Path) -> RocksEngine {
    RocksEngine::open(dir, RocksOptions::with_cache(8 << 20)).unwrap()
}

fn user(n: u32) -> Key {
    logical::user(format!("k{n:06}").as_bytes())
}

fn descriptor(from: u32, to: u32) -> RangeDescriptor {
    let replica = |n| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind: ReplicaKind::Voter };
    RangeDescriptor {
        range: RANGE,
        span: KeySpan::new(user(from), user(to)).unwrap(),
        generation: Generation(4),
        replicas: [replica(1), replica(2)].into_iter().collect(),
        next_replica: ReplicaId(3),
        split_expiry: SplitExpiry::NONE,
    }
}

fn fill(engine: &dyn Engine, keys: std::ops::Range<u32>, value: &[u8]) {
    let mut batch = WriteBatch::default();
    for n in keys {
        mvcc::write(&mut batch, &user(n), Timestamp::from_wall(5), Some(value), None);
    }
    engine.write(&batch).unwrap();
}

/// Writes the range records of replica 1.
fn fill_records(engine: &dyn Engine, descriptor: &RangeDescriptor) {
    let mut records = WriteBatch::default();
    records.put(keys::range_record(RANGE, RangeRecord::Descriptor), descriptor.encode());
    records.put(keys::range_record(RANGE, RangeRecord::Applied), Applied::default().encode());
    records.put(keys::range_record(RANGE, RangeRecord::ReplicaId), encode_replica_id(ReplicaId(1)));
    engine.write(&records).unwrap();
}

fn header(descriptor: &RangeDescriptor) -> SnapshotHeader {
    let envelope =
        Envelope { range: RANGE, from: ReplicaId(1), to: ReplicaId(2), lead_epoch: 0, message: Bytes::new() };
    SnapshotHeader { id: SnapshotId { from: StoreId(1), number: 9 }, descriptor: descriptor.clone(), envelope }
}

/// Streams a snapshot to `receiver` and returns the names of the resulting SSTs.
fn transfer(view: &dyn Reader, header: &SnapshotHeader, receiver: &dyn Engine) -> Vec<String> {
    let mut writer = FrameWriter::new(view, header.id, keys::spans(RANGE, &header.descriptor.span));
    let mut stream = SnapshotReceiver::new(header);
    while let Some(frame) = writer.next_frame().unwrap() {
        stream.accept(receiver, &frame).unwrap();
    }
    stream.finish().unwrap()
}

#[test]
fn snapshot_durably_replaces_old_data_and_spares_neighbours() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let sender = open(from.path());
    let new = descriptor(1000, 3000);
    fill_records(&sender, &new);
    fill(&sender, 0..4000, &[7; 2000]);
    let view = sender.snapshot();

    let header = header(&new);
    let receiver = open(to.path());
    // The receiver has old data inside and outside the new span, only some of it flushed.
    fill(&receiver, 500..2000, b"old");
    receiver.flush().unwrap();
    fill(&receiver, 1500..3500, b"old");
    fill(&receiver, 3500..3600, b"a neighbour's");

    let files = transfer(view.as_ref(), &header, &receiver);
    // These are the SSTs that the raftstore would request for a replica that held [500, 3500).
    let empty = |from: u32, to: u32| {
        let (start, end) = keys::version_span(&KeySpan::new(user(from), user(to)).unwrap());
        SstFile { start, end, pairs: Vec::new() }
    };
    install(&receiver, header.id, &files, &[empty(500, 1000), empty(3000, 3500)]).unwrap();

    let count = |engine: &dyn Reader, from: u32, to: u32| {
        let (start, end) = keys::version_span(&KeySpan::new(user(from), user(to)).unwrap());
        let mut cursor = engine.cursor(&start, &end);
        let (mut count, mut valid) = (0, cursor.seek(&start).unwrap());
        while valid {
            count += 1;
            valid = cursor.next().unwrap();
        }
        count
    };
    let hash = |engine: &dyn Reader| check::hash(engine, &new, ReplicaId(0), LogIndex(0)).unwrap();
    let holds = |engine: &RocksEngine| {
        assert_eq!(hash(engine), hash(view.as_ref()));
        assert_eq!([count(engine, 500, 1000), count(engine, 3000, 3500), count(engine, 3500, 4000)], [0, 0, 100]);
        let record = |record| engine.get(&keys::range_record(RANGE, record)).unwrap().unwrap();
        assert!(Applied::decode(&record(RangeRecord::Applied)).unwrap().via_snapshot);
        assert_eq!(decode_replica_id(&record(RangeRecord::ReplicaId)), Ok(ReplicaId(2)));
    };
    holds(&receiver);
    let key = keys::range_record(RANGE, RangeRecord::ReplicaId);
    assert!(receiver.get_flushed(&key).unwrap().is_some(), "durable without a flush");
    drop(receiver);
    holds(&open(to.path()));
}

#[test]
fn large_snapshot_between_neighbours_causes_no_write_stall() {
    let range = descriptor(1000, 2000);
    let sender = MemoryEngine::new();
    fill_records(&sender, &range);
    // The data is large enough to arrive in three pieces.
    fill(&sender, 1000..1040, &[7; 1 << 20]);
    let dir = tempfile::tempdir().unwrap();
    let receiver = open(dir.path());
    fill(&receiver, 0..1, b"a neighbour's");
    fill(&receiver, 3000..3001, b"a neighbour's");
    receiver.flush().unwrap();
    // Compact both neighbours into one SST at the bottom level.
    receiver.collect(&keys::version_span(&KeySpan::ALL));
    let header = header(&range);
    let files = transfer(&sender, &header, &receiver);
    assert_eq!(files.len(), 4, "one SST per span");
    install(&receiver, header.id, &files, &[]).unwrap();
    assert!(receiver.backlog() < 50, "{} %", receiver.backlog());
    let hash = |engine: &dyn Reader| check::hash(engine, &range, ReplicaId(0), LogIndex(0)).unwrap();
    assert_eq!(hash(&receiver), hash(&sender));
}

#[test]
fn files_of_failed_transfer_can_be_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let id = SnapshotId { from: StoreId(1), number: 1 };
    let other = SnapshotId { from: StoreId(1), number: 17 };
    let file = SstFile { start: vec![5, 1], end: vec![5, 2], pairs: vec![(vec![5, 1, 1], Bytes::from("v"))] };
    for id in [id, other] {
        engine.build_sst(&format!("{}0", file_prefix(id)), &file).unwrap();
    }
    engine.discard_ssts(&file_prefix(id)).unwrap();
    assert!(engine.ingest(&[format!("{}0", file_prefix(id))]).is_err());
    engine.ingest(&[format!("{}0", file_prefix(other))]).unwrap();
}
