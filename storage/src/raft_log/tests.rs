//! Compares the on-disk log with the in-memory log on random operations, across restarts and concurrent purges.

use std::collections::BTreeSet;
use std::thread;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::log::memory::MemoryLog;

/// The first three ranges share a head group.
const RANGES: [RangeId; 4] = [RangeId(1), RangeId(1 + HEAD_GROUPS), RangeId(1 + 2 * HEAD_GROUPS), RangeId(2)];

/// Opens a log with small files, so that there is always something to purge. `cleaned` is the maximum number of empty
/// groups to clean between two purges.
fn open(dir: &Path, cleaned: usize) -> EngineLog {
    let sizes = Sizes { file: 4 << 10, purge: 16 << 10, cleaned };
    let (log, tail) = EngineLog::open_with(dir, StoreUuid([7; 16]), sizes).unwrap();
    assert_eq!(tail, Tail::Intact);
    log
}

fn pos(index: u64, term: u64) -> LogPos {
    LogPos { index: LogIndex(index), term: Term(term) }
}

fn hard(term: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: ReplicaId(term % 3), commit: LogIndex(commit) }
}

/// Generates operations that are valid for the current state of `range`. `known` holds the ranges that had a log
/// before.
fn random_ops(
    random: &mut StdRng,
    range: RangeId,
    log: &MemoryLog,
    term: u64,
    known: &mut BTreeSet<RangeId>,
) -> Vec<LogOp> {
    let head = log.heads().into_iter().find(|(other, _)| *other == range).map(|(_, head)| head);
    let Some(head) = head else {
        let split_origin = SplitOrigin { parent: RangeId(99), parent_replica: ReplicaId(4), at: LogIndex(12) };
        let split_origin = random.random::<bool>().then_some(split_origin);
        let (trunc, hard) = (pos(10, 5), hard(term, 10));
        let mut ops = vec![LogOp::Create { range, replica: ReplicaId(term), split_origin, trunc, hard }];
        // A replica that returns to a store always starts with a snapshot.
        ops.extend((!known.insert(range)).then_some(LogOp::Reset { range, at: trunc, hard }));
        return ops;
    };
    let last = head.last.index.0;
    let within = |random: &mut StdRng| random.random_range(head.trunc.index.0..=last);
    let op = match random.random_range(0..16) {
        0 => LogOp::Hard { range, hard: hard(term, last) },
        1 => {
            let index = LogIndex(within(random));
            let entries = log.entries(range, index, index.next(), usize::MAX);
            LogOp::Truncate { range, through: entries.map_or(head.trunc, |entries| entries[0].pos) }
        }
        2 => LogOp::Truncate { range, through: head.last },
        3 => {
            let (term, leader_store) = (Term(term), StoreId(2));
            let lead_support = LeadSupport { term, leader_replica: ReplicaId(1), leader_store, epoch: 3 };
            LogOp::LeadSupport { range, lead_support: random.random::<bool>().then_some(lead_support) }
        }
        4 => LogOp::Reset { range, at: pos(last + 5, term), hard: hard(term, last + 5) },
        5 => LogOp::ClearSplitOrigin { range },
        6 => LogOp::Remove { range },
        7 => LogOp::Meta { key: MetaKey::Support(StoreId(term % 3)), value: Bytes::from(term.to_string()) },
        _ => {
            // Sometimes overwrite the existing tail.
            let first = if random.random_bool(0.3) { within(random) + 1 } else { last + 1 };
            let data = Bytes::from(vec![term as u8; random.random_range(0..300)]);
            let entry = |index: u64| {
                let (pos, kind) = (pos(index, term), (index % 3) as u8);
                LogEntry { pos, kind, data: data.clone(), context: Bytes::new() }
            };
            LogOp::Append { range, entries: (first..first + random.random_range(1..5)).map(entry).collect() }
        }
    };
    vec![op]
}

fn compare(disk: &EngineLog, memory: &MemoryLog) {
    assert_eq!(disk.heads(), memory.heads());
    assert_eq!(disk.metas(), memory.metas());
    assert_eq!(disk.seq(), memory.seq());
    for (range, head) in memory.heads() {
        let (from, to) = (head.trunc.index.next(), head.last.index.next());
        if from < to {
            assert_eq!(disk.entries(range, from, to, usize::MAX), memory.entries(range, from, to, usize::MAX));
        }
        let gone = Err(ReadLogError::Truncated(from));
        assert_eq!(disk.entries(range, head.trunc.index, to, 1), gone);
    }
}

#[test]
fn disk_log_matches_memory_log_across_restarts_and_purges() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let (dir, memory) = (tempfile::tempdir().unwrap(), MemoryLog::new());
        let (mut term, mut purged, mut known) = (5, false, BTreeSet::new());
        for _ in 0..12 {
            let cleaned = [0, SIZES.cleaned][random.random_range(0..2)];
            let disk = open(dir.path(), cleaned);
            compare(&disk, &memory);
            thread::scope(|scope| {
                let writer = scope.spawn(|| {
                    for _ in 0..random.random_range(1..80) {
                        term += 1;
                        let range = RANGES[random.random_range(0..RANGES.len())];
                        // Add a metadata write, so that each batch spans several groups.
                        let boot = LogOp::Meta { key: MetaKey::Boot, value: Bytes::from(term.to_string()) };
                        let mut batch = LogBatch { ops: random_ops(&mut random, range, &memory, term, &mut known) };
                        batch.ops.push(boot);
                        disk.write(&batch).unwrap();
                        memory.write(&batch).unwrap();
                    }
                });
                while !writer.is_finished() {
                    disk.purge().unwrap();
                }
            });
            compare(&disk, &memory);
            purged |= !dir.path().join("0000000000000001.raftlog").exists();
        }
        compare(&open(dir.path(), 0), &memory);
        assert!(purged, "the test never purged a file");
    }
}

#[test]
fn unreadable_last_entry_is_not_mistaken_for_an_empty_log() {
    let (dir, range) = (tempfile::tempdir().unwrap(), RANGES[0]);
    let value = b"a value that is easily found";
    let entry = LogEntry { pos: pos(11, 5), kind: 0, data: Bytes::from_static(value), context: Bytes::new() };
    let create =
        LogOp::Create { range, replica: ReplicaId(1), split_origin: None, trunc: pos(10, 5), hard: hard(5, 10) };
    let disk = open(dir.path(), 0);
    disk.write(&LogBatch { ops: vec![create, LogOp::Append { range, entries: vec![entry] }] }).unwrap();
    // Write another batch, because recovery would detect corruption in the last one and truncate it.
    disk.write(&LogBatch { ops: vec![LogOp::Meta { key: MetaKey::Boot, value: Bytes::new() }] }).unwrap();
    drop(disk);
    let path = dir.path().join("0000000000000001.raftlog");
    let mut file = std::fs::read(&path).unwrap();
    let at = file.windows(value.len()).position(|bytes| bytes == value).unwrap();
    file[at] ^= 1;
    std::fs::write(&path, file).unwrap();
    let heads = open(dir.path(), 0).heads();
    let head = heads.iter().find(|(other, _)| *other == range).unwrap().1;
    assert!(head.last.index < head.hard_last.index, "the head does not reveal the lost entry: {head:?}");
}

#[test]
fn purge_reports_a_deleted_log_file() {
    for name in ["0000000000000001.raftlog", "0000000000000001.rewrite"] {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path(), 10);
        log.purge().unwrap();
        std::fs::remove_file(dir.path().join(name)).unwrap();
        assert!(log.purge().unwrap_err().to_string().contains(name));
    }
}

#[test]
fn early_purge_deletes_files_below_the_threshold() {
    let dir = tempfile::tempdir().unwrap();
    let (log, value) = (open(dir.path(), 10), Bytes::from(vec![7; 5 << 10]));
    for _ in 0..2 {
        log.write(&LogBatch { ops: vec![LogOp::Meta { key: MetaKey::Boot, value: value.clone() }] }).unwrap();
    }
    let oldest = dir.path().join("0000000000000001.raftlog");
    log.purge().unwrap();
    assert!(oldest.exists());
    log.purge_early().unwrap();
    assert!(!oldest.exists());
    drop(log);
    assert_eq!(open(dir.path(), 10).meta(MetaKey::Boot), Some(value));
}
