//! Tests that garbage collection by compaction never changes the result of a read above the threshold, on either
//! engine.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_storage::engine::{Engine, Reader, WriteBatch};
use flotilla_storage::memory::MemoryEngine;
use flotilla_storage::mvcc::{self, ReadWindow, ScanBounds};
use flotilla_storage::rocks::{RocksEngine, RocksOptions};
use flotilla_storage::{SstFile, keys};
use flotilla_types::{Key, KeySpan, Timestamp};
use proptest::prelude::*;

const OPTIONS: RocksOptions = RocksOptions::with_cache(8 << 20);
const KEYS: u8 = 6;

const fn at(wall: u64) -> Timestamp {
    Timestamp::from_wall(wall)
}

fn key(n: u8) -> Key {
    // Each key is a prefix of the next one and contains zero bytes, which the encoding escapes.
    Key::new([&[0x10, b'a'][..], &vec![0; usize::from(n)][..]].concat())
}

fn write(engine: &dyn Engine, n: u8, wall: u64, value: Option<&str>) {
    let mut batch = WriteBatch::default();
    mvcc::write(&mut batch, &key(n), at(wall), value.map(str::as_bytes), None);
    engine.write(&batch).unwrap();
}

fn get(reader: &dyn Reader, n: u8, wall: u64) -> Option<String> {
    let row = mvcc::get(reader, &key(n), ReadWindow::exactly(at(wall))).unwrap();
    row.map(|row| String::from_utf8(row.value.to_vec()).unwrap())
}

/// Lists the timestamps of all versions of a key, newest first. MVCC tombstones are marked with `x`.
fn versions(reader: &dyn Reader, n: u8) -> String {
    let prefix = keys::version_prefix(&key(n));
    let mut cursor = reader.cursor(&prefix, &keys::prefix_end(&prefix));
    let (mut valid, mut found) = (cursor.seek(&prefix).unwrap(), Vec::new());
    while valid {
        let (_, timestamp) = keys::decode_version(cursor.key()).unwrap();
        let deleted = mvcc::is_deletion(cursor.value()).unwrap();
        found.push(format!("{}{}", timestamp.wall, if deleted { "x" } else { "" }));
        valid = cursor.next().unwrap();
    }
    found.join(" ")
}

fn all() -> keys::PhysicalSpan {
    keys::version_span(&KeySpan::ALL)
}

#[derive(Debug, Clone)]
enum Step {
    Write {
        n: u8,
        deletes: bool,
    },
    Flush,
    /// Publishes a threshold `behind` ticks below the newest write, for the keys in `from..to`.
    Publish {
        behind: u64,
        from: u8,
        to: u8,
    },
    /// Runs a partial compaction whose input is derived from this seed.
    PartialCompaction(u64),
    FullCompaction,
    Snapshot,
    CloseSnapshots,
    /// Replaces all data by ingesting an SST, like a Raft snapshot from a store that has collected different garbage.
    Reinstall {
        destroys: bool,
    },
    /// Deletes MVCC tombstones at or below the threshold, together with the versions that they hide.
    TombstoneGc,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        10 => (0..KEYS, prop::bool::weighted(0.3)).prop_map(|(n, deletes)| Step::Write { n, deletes }),
        3 => Just(Step::Flush),
        2 => (0u64..20, 0..KEYS, 1..=KEYS).prop_map(|(behind, from, length)| {
            Step::Publish { behind, from, to: KEYS.min(from + length) }
        }),
        3 => any::<u64>().prop_map(Step::PartialCompaction),
        1 => Just(Step::FullCompaction),
        1 => Just(Step::Snapshot),
        1 => Just(Step::CloseSnapshots),
        1 => Just(Step::TombstoneGc),
        1 => any::<bool>().prop_map(|destroys| Step::Reinstall { destroys }),
    ];
    prop::collection::vec(step, 1..120)
}

/// The reference model: every version ever written, and the threshold of each key.
#[derive(Default)]
struct Model {
    clock: u64,
    versions: BTreeMap<u8, Vec<(u64, Option<String>)>>,
    thresholds: BTreeMap<u8, u64>,
}

impl Model {
    fn get(&self, n: u8, wall: u64) -> Option<String> {
        let versions = self.versions.get(&n)?;
        versions.iter().rev().find(|(at, _)| *at <= wall).and_then(|(_, value)| value.clone())
    }

    /// Asserts that every read above its key's threshold returns the same result as the model.
    fn compare(&self, reader: &dyn Reader, thresholds: &BTreeMap<u8, u64>, upto: u64, context: &str) {
        for n in 0..KEYS {
            let from = thresholds.get(&n).copied().unwrap_or_default();
            for wall in from + 1..=upto {
                assert_eq!(get(reader, n, wall), self.get(n, wall), "{context}: key {n} at {wall}, threshold {from}");
            }
        }
        let from = thresholds.values().copied().max().unwrap_or_default();
        for (wall, reverse) in [(from + 1, false), (upto, true)].into_iter().filter(|_| from < upto) {
            let bounds = ScanBounds { reverse, rows_max: 0, bytes_max: u64::MAX };
            let found = mvcc::scan(reader, &KeySpan::ALL, ReadWindow::exactly(at(wall)), bounds).unwrap();
            let expected = (0..KEYS).filter(|n| self.get(*n, wall).is_some()).count();
            assert_eq!(found.rows.len(), expected, "{context}: a scan at {wall}");
        }
    }
}

/// Performs the raftstore's GC scan (`range/src/gc/scan.rs`) in a single batch.
fn tombstone_gc(engine: &dyn Engine, thresholds: &BTreeMap<u8, u64>) {
    let mut batch = WriteBatch::default();
    for (n, threshold) in thresholds {
        let newest = mvcc::newest_at(engine, &key(*n), at(*threshold)).unwrap();
        if newest.is_none_or(|newest| newest.value.is_some()) {
            continue;
        }
        let prefix = keys::version_prefix(&key(*n));
        let mut cursor = engine.cursor(&prefix, &keys::prefix_end(&prefix));
        let mut valid = cursor.seek(&keys::version(&key(*n), at(*threshold))).unwrap();
        while valid {
            batch.delete(cursor.key().to_vec());
            valid = cursor.next().unwrap();
        }
    }
    engine.write(&batch).unwrap();
}

/// Replaces the versions in all `engines` with those in `from`.
fn reinstall(engines: &[&dyn Engine], from: &dyn Reader, destroys: bool) {
    let (start, end) = all();
    let mut pairs = Vec::new();
    {
        let mut cursor = from.cursor(&start, &end);
        let mut valid = cursor.seek(&start).unwrap();
        while valid {
            pairs.push((cursor.key().to_vec(), Bytes::copy_from_slice(cursor.value())));
            valid = cursor.next().unwrap();
        }
    }
    let file = SstFile { start, end, pairs };
    for engine in engines {
        if destroys {
            let mut batch = WriteBatch::default();
            batch.delete_range(file.start.clone(), file.end.clone());
            engine.write(&batch).unwrap();
        }
        engine.flush().unwrap();
        engine.build_sst("all", &file).unwrap();
        engine.ingest(&["all".to_owned()]).unwrap();
    }
}

/// Decides pseudo-randomly from `seed` whether a partial compaction includes `key`.
fn includes(seed: u64, key: &[u8]) -> bool {
    let mixed = key.iter().fold(seed, |mixed, byte| mixed.wrapping_mul(0x100_0000_01b3) ^ u64::from(*byte));
    mixed.count_ones() % 2 == 0
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn gc_does_not_affect_reads_above_the_threshold(steps in steps()) {
        let dir = tempfile::tempdir().unwrap();
        let disk = RocksEngine::open(dir.path(), OPTIONS).unwrap();
        let memory = MemoryEngine::new();
        let engines = [&disk as &dyn Engine, &memory];
        let (mut model, mut snapshots) = (Model::default(), Vec::new());
        for step in steps {
            match step {
                Step::Write { n, deletes } => {
                    model.clock += 1;
                    let value = (!deletes).then(|| model.clock.to_string());
                    engines.iter().for_each(|engine| write(*engine, n, model.clock, value.as_deref()));
                    model.versions.entry(n).or_default().push((model.clock, value));
                    continue;
                }
                Step::Flush => engines.iter().for_each(|engine| engine.flush().unwrap()),
                Step::Publish { behind, from, to } => {
                    // A threshold may be published only after a flush.
                    engines.iter().for_each(|engine| engine.flush().unwrap());
                    let threshold = model.clock.saturating_sub(behind);
                    let span = KeySpan { start: key(from), end: if to == KEYS { Key::MAX } else { key(to) } };
                    engines.iter().for_each(|engine| engine.gc().publish(&span, at(threshold)));
                    for n in from..to {
                        let known = model.thresholds.entry(n).or_default();
                        *known = threshold.max(*known);
                    }
                }
                Step::PartialCompaction(seed) => {
                    memory.compact_part(&mut |key| includes(seed, key));
                    let first = (seed % u64::from(KEYS)) as u8;
                    disk.collect(&keys::version_span(&KeySpan { start: key(first), end: key(first + 2) }));
                }
                Step::FullCompaction => {
                    memory.compact_all();
                    disk.collect(&all());
                }
                Step::Snapshot => {
                    let thresholds = model.thresholds.clone();
                    snapshots.push((engines.map(|engine| engine.snapshot()), thresholds, model.clock));
                }
                Step::CloseSnapshots => snapshots.clear(),
                Step::TombstoneGc => engines.iter().for_each(|engine| tombstone_gc(*engine, &model.thresholds)),
                Step::Reinstall { destroys } => reinstall(&engines, &memory, destroys),
            }
            for engine in engines {
                model.compare(engine, &model.thresholds, model.clock + 1, "live");
            }
            for (both, thresholds, clock) in &snapshots {
                for snapshot in both {
                    model.compare(snapshot.as_ref(), thresholds, *clock, "snapshot");
                }
            }
        }
    }
}

#[test]
fn tombstone_survives_partial_compactions_but_not_a_full_one() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksEngine::open(dir.path(), OPTIONS).unwrap();
    let memory = MemoryEngine::new();
    for engine in [&disk as &dyn Engine, &memory] {
        // Flush each write to its own file, so that a compaction of one span excludes the other span's file.
        write(engine, 5, 1, Some("elsewhere"));
        engine.flush().unwrap();
        write(engine, 0, 3, Some("old"));
        engine.flush().unwrap();
        write(engine, 0, 5, None);
        engine.flush().unwrap();
        engine.gc().publish(&KeySpan::ALL, at(9));
    }
    // Compact only the tombstone, without the version that it hides.
    memory.compact_part(&mut |physical| keys::split_version(physical).is_some_and(|(_, at)| at.wall == 5));
    assert_eq!(versions(&memory, 0), "5x 3");
    for engine in [&disk as &dyn Engine, &memory] {
        engine.collect(&keys::version_span(&KeySpan { start: key(0), end: key(1) }));
        assert_eq!((versions(engine, 0), versions(engine, 5)), ("5x".to_owned(), "1".to_owned()));
    }
    memory.compact_all();
    // The first compaction moves all files to one level. Only the second one is a full compaction.
    disk.collect(&all());
    disk.collect(&all());
    for engine in [&disk as &dyn Engine, &memory] {
        assert_eq!((versions(engine, 0), versions(engine, 5)), (String::new(), "1".to_owned()));
        assert_eq!(engine.gc().collected().0, 2);
    }
}

#[test]
fn compaction_keeps_the_newest_version_at_the_threshold() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RocksEngine::open(dir.path(), OPTIONS).unwrap();
    let memory = MemoryEngine::new();
    for engine in [&disk as &dyn Engine, &memory] {
        (1..=9).for_each(|wall| write(engine, 1, wall, Some("v")));
        engine.flush().unwrap();
        engine.collect(&all());
        assert_eq!(versions(engine, 1), "9 8 7 6 5 4 3 2 1", "nothing was published");
        let snapshot = engine.snapshot();
        engine.gc().publish(&KeySpan::ALL, at(6));
        engine.collect(&all());
        assert_eq!(
            versions(snapshot.as_ref(), 1),
            "9 8 7 6 5 4 3 2 1",
            "the snapshot's cursor is opened after the compaction"
        );
        assert_eq!(versions(engine, 1), "9 8 7 6 5 4 3 2 1");
        drop(snapshot);
        engine.collect(&all());
        assert_eq!(versions(engine, 1), "9 8 7 6");
        engine.gc().withdraw(&KeySpan::ALL);
        engine.gc().publish(&KeySpan { start: key(2), end: Key::MAX }, at(9));
        engine.collect(&all());
        assert_eq!(versions(engine, 1), "9 8 7 6", "another span's threshold");
    }
}

#[test]
fn crash_discards_published_thresholds() {
    let memory = MemoryEngine::new();
    (1..=3).for_each(|wall| write(&memory, 1, wall, Some("v")));
    memory.flush().unwrap();
    memory.gc().publish(&KeySpan::ALL, at(3));
    memory.crash();
    memory.compact_all();
    assert_eq!(versions(&memory, 1), "3 2 1");
}
