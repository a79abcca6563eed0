//! Tests that this version can open stores written by earlier versions.
//!
//! Each store in `golden/` is copied, opened with the production code and dumped as text. The dump must equal the
//! `.txt` file next to the store. Existing stores and dumps are never changed, so the dump keeps its original labels.
//! The ignored test `write_golden` adds the stores of a new format version.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flotilla_storage::engine::{Engine, Reader, WriteBatch};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::log::{
    HardState, LeadSupport, LogBatch, LogEntry, LogOp, LogPos, LogStore, MetaKey, SplitOrigin,
};
use flotilla_storage::raft_log::{EngineLog, Tail};
use flotilla_storage::rocks::{RocksEngine, RocksOptions};
use flotilla_storage::state::{Applied, LeaseState, Thresholds, encode_replica_id};
use flotilla_storage::{flush_mark, mvcc};
use flotilla_types::{
    Generation, KeySpan, LogIndex, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind, RequestId,
    SplitExpiry, StoreId, StoreUuid, Term, Timestamp, keys as logical,
};

const VERSION: &str = "v2";
const STORE: StoreUuid = StoreUuid([7; 16]);
const OPTIONS: RocksOptions = RocksOptions::with_cache(8 << 20);
const CASES: [&str; 4] = ["clean", "mid-split", "mid-snapshot", "torn"];

fn golden(version: &str) -> PathBuf {
    // Cargo runs tests in the package's directory, so a relative path works even if the checkout has moved.
    Path::new("golden").join(version)
}

fn pos(index: u64, term: u64) -> LogPos {
    LogPos { index: LogIndex(index), term: Term(term) }
}

fn hard(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: ReplicaId(vote), commit: LogIndex(commit) }
}

fn descriptor(range: u64, generation: u64, span: KeySpan) -> RangeDescriptor {
    let replica = |n, kind| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind };
    RangeDescriptor {
        range: RangeId(range),
        span,
        generation: Generation(generation),
        replicas: [replica(1, ReplicaKind::Voter), replica(2, ReplicaKind::Learner)].into_iter().collect(),
        next_replica: ReplicaId(3),
        split_expiry: SplitExpiry::NONE,
    }
}

/// Writes the state of one range, with a sample of each kind of record.
fn engine_content(batch: &mut WriteBatch, applied: Applied) {
    let record = |record| keys::range_record(RangeId(5), record);
    let span = KeySpan { start: logical::USER, end: logical::user(b"z") };
    batch.put(record(RangeRecord::Descriptor), descriptor(5, 4, span).encode());
    batch.put(record(RangeRecord::Applied), applied.encode());
    let lease = LeaseState {
        term: Term(6),
        replica: ReplicaId(1),
        store: StoreId(1),
        start: Timestamp { wall: 1_790_000_000_000_000_000, logical: 3 },
        ended: true,
        read_floor: Timestamp { wall: 1_790_000_000_000_000_001, logical: 0 },
        seq: 2,
    };
    batch.put(record(RangeRecord::Lease), lease.encode());
    let thresholds = Thresholds { gc: Timestamp::from_wall(1_780_000_000_000_000_000), dedup_floor_ms: 1_789_999 };
    batch.put(record(RangeRecord::Thresholds), thresholds.encode());
    batch.put(record(RangeRecord::ReplicaId), encode_replica_id(ReplicaId(1)));
    batch.put(keys::replica_tombstone(RangeId(9)), encode_replica_id(ReplicaId(4)));
    let id = RequestId::new(1_790_000_000_123, 42, 7);
    let at = |wall: u64| Timestamp { wall: 1_790_000_000_000_000_000 + wall, logical: 1 };
    mvcc::write(batch, &logical::user(b"a"), at(1), Some(b"old"), Some(id));
    mvcc::write(batch, &logical::user(b"a"), at(2), Some(b"new"), None);
    mvcc::write(batch, &logical::user(b"nul\0key"), at(3), None, Some(id));
    batch.put(keys::dedup_record(&logical::user(b"a"), id), Bytes::from_static(b"an answer"));
}

fn log_content(log: &EngineLog, split_origin: bool) {
    let range = RangeId(5);
    let entry = |index: u64, kind| LogEntry {
        pos: pos(index, 6),
        kind,
        data: Bytes::from(format!("entry {index}")),
        context: Bytes::from_static(b"context"),
    };
    let create = |range, split_origin| LogOp::Create {
        range: RangeId(range),
        replica: ReplicaId(1),
        split_origin,
        trunc: pos(10, 5),
        hard: hard(5, 0, 10),
    };
    let write = |ops| {
        log.write(&LogBatch { ops }).unwrap();
    };
    write(vec![
        LogOp::Meta { key: MetaKey::Identity, value: Bytes::from_static(b"who") },
        LogOp::Meta { key: MetaKey::Boot, value: Bytes::from_static(b"3") },
        LogOp::Meta { key: MetaKey::HlcUpperBound, value: Bytes::from_static(b"until") },
        LogOp::Meta { key: MetaKey::Support(StoreId(2)), value: Bytes::from_static(b"row") },
        create(5, None),
    ]);
    write(vec![
        LogOp::Append { range, entries: vec![entry(11, 0), entry(12, 1), entry(13, 2)] },
        LogOp::Hard { range, hard: hard(6, 1, 12) },
    ]);
    let (term, leader) = (Term(6), ReplicaId(2));
    let lead_support = LeadSupport { term, leader_replica: leader, leader_store: StoreId(2), epoch: 1 << 32 | 5 };
    write(vec![LogOp::LeadSupport { range, lead_support: Some(lead_support) }]);
    if split_origin {
        let split_origin = SplitOrigin { parent: range, parent_replica: ReplicaId(1), at: LogIndex(13) };
        write(vec![create(7, Some(split_origin)), LogOp::Hard { range: RangeId(7), hard: hard(6, 1, 10) }]);
    }
}

/// Opens the store in `dir` and dumps its contents as text.
fn dump(dir: &Path) -> String {
    let mut text = String::new();
    let engine = RocksEngine::open(&dir.join("kv"), OPTIONS).unwrap();
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut cursor = engine.cursor(&[], &[0xff]);
    let mut valid = cursor.seek(&[]).unwrap();
    while valid {
        writeln!(text, "kv {} = {}", hex(cursor.key()), hex(cursor.value())).unwrap();
        valid = cursor.next().unwrap();
    }
    let range_record = |record| engine.get(&keys::range_record(RangeId(5), record)).unwrap().unwrap();
    let applied = Applied::decode(&range_record(RangeRecord::Applied)).unwrap();
    let lease = LeaseState::decode(&range_record(RangeRecord::Lease)).unwrap();
    let thresholds = Thresholds::decode(&range_record(RangeRecord::Thresholds)).unwrap();
    let descriptor = RangeDescriptor::decode(&range_record(RangeRecord::Descriptor)).unwrap();
    writeln!(
        text,
        "applied {} {} sum {} via snapshot {}",
        applied.pos.index, applied.pos.term, applied.checksum, applied.via_snapshot
    )
    .unwrap();
    writeln!(text, "lease {} start {} ended {} floor {}", lease.term, lease.start, lease.ended, lease.read_floor)
        .unwrap();
    writeln!(text, "gc {} floor {}", thresholds.gc, thresholds.dedup_floor_ms).unwrap();
    writeln!(text, "descriptor {} {} {} replicas", descriptor.range, descriptor.span, descriptor.replicas.len())
        .unwrap();
    let newest = mvcc::newest(&engine, &logical::user(b"a")).unwrap().unwrap();
    writeln!(text, "newest of a: {:?} at {}", newest.value.unwrap(), newest.timestamp).unwrap();

    let (log, tail) = EngineLog::open(&dir.join("log"), STORE).unwrap();
    writeln!(text, "log {} batches, tail whole {}", log.seq().0, tail == Tail::Intact).unwrap();
    for (range, head) in log.heads() {
        let split_origin = head
            .split_origin
            .map(|split_origin| format!("{} {} {}", split_origin.parent, split_origin.parent_replica, split_origin.at));
        let lead_support =
            head.lead_support.map(|p| format!("{} {} {} {}", p.term, p.leader_replica, p.leader_store, p.epoch));
        writeln!(
            text,
            "head {range} {} from {} to {} hard {} {} {} birth {split_origin:?} promise {lead_support:?}",
            head.replica, head.trunc.index, head.last.index, head.hard.term, head.hard.vote, head.hard.commit
        )
        .unwrap();
        let entries = log.entries(range, head.trunc.index.next(), head.last.index.next(), usize::MAX).unwrap();
        for entry in entries {
            writeln!(text, "  {} {} kind {} {:?}", entry.pos.index, entry.pos.term, entry.kind, entry.data).unwrap();
        }
    }
    for (key, value) in log.metas() {
        let label = if key == MetaKey::HlcUpperBound { "Bound".to_owned() } else { format!("{key:?}") };
        writeln!(text, "meta {label} = {value:?}").unwrap();
    }
    text
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target)
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn stores_of_earlier_versions_can_be_opened() {
    let mut read = 0;
    for version in fs::read_dir(golden("")).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
        for case in fs::read_dir(&version).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
            let dir = tempfile::tempdir().unwrap();
            copy(&case, dir.path());
            let expected = fs::read_to_string(case.with_extension("txt")).unwrap();
            assert_eq!(dump(dir.path()), expected, "{}", case.display());
            read += 1;
        }
    }
    assert!(read >= CASES.len());
}

#[test]
#[ignore = "writes the stores of a new version"]
fn write_golden() {
    let version = golden(VERSION);
    assert!(!version.exists(), "{} already exists: golden stores must never be overwritten", version.display());
    for case in CASES {
        let dir = version.join(case);
        fs::create_dir_all(&dir).unwrap();
        let engine = RocksEngine::open(&dir.join("kv"), OPTIONS).unwrap();
        let via_snapshot = case == "mid-snapshot";
        // While a snapshot is being applied, the applied state is ahead of the log, which has not been reset yet.
        let at = if via_snapshot { pos(40, 6) } else { pos(12, 6) };
        let mut batch = WriteBatch::default();
        let applied = Applied { pos: at, checksum: 77, via_snapshot, ..Applied::default() };
        engine_content(&mut batch, applied);
        engine.write(&batch).unwrap();
        flush_mark::put(&engine, 3, 9).unwrap();
        engine.flush().unwrap();
        drop(engine);
        let (log, _) = EngineLog::open(&dir.join("log"), STORE).unwrap();
        log_content(&log, case == "mid-split");
        drop(log);
        if case == "torn" {
            // Append a partial batch, as if the machine had crashed during the write.
            let newest = fs::read_dir(dir.join("log")).unwrap().map(|entry| entry.unwrap().path());
            let newest = newest.filter(|path| path.extension().is_some_and(|e| e == "raftlog")).max().unwrap();
            let mut bytes = fs::read(&newest).unwrap();
            while bytes.last() == Some(&0) {
                bytes.pop();
            }
            bytes.extend_from_slice(b"\0\0\0\0\0\0\x40\x01half of a ba");
            fs::write(newest, bytes).unwrap();
        }
        for file in fs::read_dir(dir.join("kv")).unwrap().map(|entry| entry.unwrap().path()) {
            let name = file.file_name().unwrap().to_string_lossy().into_owned();
            if name.starts_with("LOG") || name == "LOCK" || name.starts_with("OPTIONS") {
                fs::remove_file(file).unwrap();
            }
        }
        let text = dir.with_extension("txt");
        let scratch = tempfile::tempdir().unwrap();
        copy(&dir, scratch.path());
        fs::write(text, dump(scratch.path())).unwrap();
    }
}
