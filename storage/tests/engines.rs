//! Tests of the KV engines. RocksDB is compared with the in-memory engine on random operations, and MVCC reads on both
//! are compared with a reference model that keeps every version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_storage::engine::{Engine, EngineError, Reader, WriteBatch};
use flotilla_storage::memory::MemoryEngine;
use flotilla_storage::mvcc::{self, Changed, MvccError, ReadWindow, ScanBounds};
use flotilla_storage::rocks::{RocksEngine, RocksOptions};
use flotilla_storage::{SstFile, keys, locks};
use flotilla_types::{
    Isolation, Key, KeySpan, LockRecord, Priority, RequestId, Seq, Strength, Timestamp, TxnId, TxnMeta,
};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

const OPTIONS: RocksOptions = RocksOptions::with_cache(8 << 20);

fn small_key(random: &mut ChaCha12Rng) -> Key {
    let length = random.random_range(1..4);
    Key::new((0..length).map(|_| *[0u8, 1, b'a', b'b', 0xff].choose(random).unwrap()).collect::<Vec<_>>())
}

fn physical_key(random: &mut ChaCha12Rng) -> Vec<u8> {
    if random.random() {
        return keys::lock(&small_key(random), Strength::Shared, TxnId([random.random_range(1..4); 16]));
    }
    keys::version(&small_key(random), Timestamp::from_wall(random.random_range(1..6)))
}

fn ordered(a: Vec<u8>, b: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    if a <= b { (a, b) } else { (b, a) }
}

type Pairs = Vec<(Bytes, Bytes)>;

/// Returns the pairs in [lower, upper) that an iteration from `from` sees.
fn walk(
    reader: &dyn Reader,
    (lower, upper): &(Vec<u8>, Vec<u8>),
    from: &[u8],
    backward: bool,
) -> Result<Pairs, EngineError> {
    let (mut cursor, mut pairs) = (reader.cursor(lower, upper), Vec::new());
    let mut valid = if backward { cursor.seek_before(from)? } else { cursor.seek(from)? };
    while valid {
        pairs.push((Bytes::copy_from_slice(cursor.key()), Bytes::copy_from_slice(cursor.value())));
        valid = if backward { cursor.prev()? } else { cursor.next()? };
    }
    Ok(pairs)
}

/// Compares one random read of each kind. Returns how many of them `actual` rejected because they would block.
fn compare(actual: &dyn Reader, expected: &dyn Reader, random: &mut ChaCha12Rng) -> usize {
    let mut blocked = 0;
    let mut check = |read: &dyn Fn(&dyn Reader) -> Result<Pairs, EngineError>| match read(actual) {
        Err(EngineError::WouldBlock) => blocked += 1,
        found => assert_eq!(found.unwrap(), read(expected).unwrap()),
    };
    let key = Bytes::from(physical_key(random));
    check(&|reader| Ok(reader.get(&key)?.map(|value| (key.clone(), value)).into_iter().collect()));
    let from = physical_key(random);
    for bounds in [ordered(physical_key(random), physical_key(random)), keys::all_locks()] {
        check(&|reader| walk(reader, &bounds, &from, false));
        check(&|reader| walk(reader, &bounds, &from, true));
    }
    let user = small_key(random);
    for (seek, prefix) in [
        (keys::version(&user, Timestamp::from_wall(3)), keys::version_prefix(&user)),
        (keys::lock_seek(&user), keys::lock_prefix(&user)),
    ] {
        check(&|reader| Ok(reader.first_in_prefix(&seek, &keys::prefix_end(&prefix))?.into_iter().collect()));
    }
    blocked
}

fn random_batch(random: &mut ChaCha12Rng) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for _ in 0..random.random_range(1..6) {
        match random.random_range(0..8) {
            0 => batch.delete(physical_key(random)),
            1 => {
                let (start, end) = ordered(physical_key(random), physical_key(random));
                batch.delete_range(start, end);
            }
            _ => batch.put(physical_key(random), random.random::<u64>().to_be_bytes().to_vec()),
        }
    }
    batch
}

fn random_file(random: &mut ChaCha12Rng) -> SstFile {
    let (start, end) = ordered(physical_key(random), physical_key(random));
    let pairs: BTreeMap<_, _> = (0..random.random_range(1..5))
        .map(|_| (physical_key(random), Bytes::from_static(b"ingested")))
        .filter(|(key, _)| start <= *key && *key < end)
        .collect();
    SstFile { start, end, pairs: pairs.into_iter().collect() }
}

#[test]
fn rocksdb_matches_the_memory_engine() {
    for seed in 0..4 {
        let mut random = ChaCha12Rng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let mut disk = Arc::new(RocksEngine::open(dir.path(), OPTIONS).unwrap());
        let mut point_reader = disk.point_reader();
        let memory = MemoryEngine::new();
        let (mut snapshots, mut blocked) = (Vec::new(), 0);
        for step in 0..600 {
            match random.random_range(0..40) {
                0 => {
                    disk.flush().unwrap();
                    memory.flush().unwrap();
                }
                1 => snapshots.push((disk.snapshot(), memory.snapshot())),
                2 => {
                    let file = random_file(&mut random);
                    if file.start < file.end {
                        let name = format!("file-{step}");
                        for engine in [disk.as_ref() as &dyn Engine, &memory] {
                            engine.flush().unwrap();
                            engine.build_sst(&name, &file).unwrap();
                            engine.ingest(std::slice::from_ref(&name)).unwrap();
                        }
                    }
                }
                3 => {
                    snapshots.clear();
                    disk.flush().unwrap();
                    memory.flush().unwrap();
                    drop((disk, point_reader));
                    disk = Arc::new(RocksEngine::open(dir.path(), OPTIONS).unwrap());
                    point_reader = disk.point_reader();
                    memory.crash();
                }
                4 => point_reader.release_if_idle(),
                _ => {
                    let batch = random_batch(&mut random);
                    disk.write(&batch).unwrap();
                    memory.write(&batch).unwrap();
                }
            }
            // The point reader fails on a cache miss, so it repeats the reads that have just filled the cache.
            assert_eq!(compare(disk.as_ref(), &memory, &mut random.clone()), 0);
            blocked += compare(&point_reader, &memory, &mut random);
            if let Some((a, b)) = snapshots.choose(&mut random) {
                assert_eq!(compare(a.as_ref(), b.as_ref(), &mut random), 0);
            }
        }
        assert!(blocked < 600, "seed {seed}: {blocked} of the point reader's 4,200 reads were not compared");
    }
}

#[test]
fn only_flushed_writes_are_seen_as_flushed() {
    let dir = tempfile::tempdir().unwrap();
    let engines: [Box<dyn Engine>; 2] =
        [Box::new(RocksEngine::open(dir.path(), OPTIONS).unwrap()), Box::new(MemoryEngine::new())];
    for engine in engines {
        let mut batch = WriteBatch::default();
        batch.put(b"\x00mark".to_vec(), Bytes::from_static(b"1"));
        engine.write(&batch).unwrap();
        assert_eq!(engine.get_flushed(b"\x00mark").unwrap(), None);
        engine.flush().unwrap();
        assert_eq!(engine.get_flushed(b"\x00mark").unwrap().as_deref(), Some(&b"1"[..]));
    }
}

#[test]
fn simulated_crash_loses_unflushed_writes_but_keeps_ingested_files() {
    let engine = MemoryEngine::new();
    let mut batch = WriteBatch::default();
    batch.put(b"lost".to_vec(), Bytes::from_static(b"1"));
    engine.write(&batch).unwrap();
    let file =
        SstFile { start: b"x".to_vec(), end: b"y".to_vec(), pairs: vec![(b"xk".to_vec(), Bytes::from_static(b"2"))] };
    engine.build_sst("f", &file).unwrap();
    engine.ingest(&["f".to_owned()]).unwrap();
    engine.crash();
    assert_eq!(engine.get(b"lost").unwrap(), None);
    assert_eq!(engine.get(b"xk").unwrap().as_deref(), Some(&b"2"[..]));
}

#[test]
fn ingest_succeeds_next_to_an_unflushed_range_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), OPTIONS).unwrap();
    let file = SstFile { start: b"a".to_vec(), end: b"m".to_vec(), pairs: Vec::new() };
    engine.build_sst("f", &file).unwrap();
    engine.flush().unwrap();
    // The adjacent replica is destroyed between the flush and the ingestion.
    let mut batch = WriteBatch::default();
    batch.delete_range(b"m".to_vec(), b"z".to_vec());
    engine.write(&batch).unwrap();
    engine.ingest(&["f".to_owned()]).unwrap();
}

#[test]
fn l0_compaction_starts_early_under_low_write_load() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), OPTIONS).unwrap();
    engine.set_low_write_load(false).unwrap();
    for value in 0..6_u8 {
        let mut batch = WriteBatch::default();
        batch.put(b"key".to_vec(), vec![value]);
        engine.write(&batch).unwrap();
        engine.flush().unwrap();
    }
    let before = engine.backlog();
    assert!(before > 0, "L0 has six files");
    let merged = || {
        engine.set_low_write_load(true).unwrap();
        engine.backlog() < before
    };
    let began = Instant::now();
    while !merged() {
        assert!(began.elapsed() < Duration::from_secs(60), "L0 was not compacted");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn rocksdb_applies_the_paced_writeback_options() {
    let dir = tempfile::tempdir().unwrap();
    let _engine = RocksEngine::open(dir.path(), OPTIONS).unwrap();
    let files = std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap);
    let options = files.filter(|file| file.file_name().to_string_lossy().starts_with("OPTIONS"));
    let options: String = options.map(|file| std::fs::read_to_string(file.path()).unwrap()).collect();
    // Both settings are needed to keep log syncs from queueing behind SST writes.
    for setting in ["strict_bytes_per_sync=true", "bytes_per_sync=1048576"] {
        assert!(options.lines().any(|line| line.trim() == setting), "{setting} is not among {options}");
    }
}

/// The reference model: every version of every key, oldest first.
type Model = BTreeMap<Key, BTreeMap<Timestamp, Option<Bytes>>>;

fn model_get(model: &Model, key: &Key, window: ReadWindow) -> Result<Option<Bytes>, Timestamp> {
    let Some(versions) = model.get(key) else { return Ok(None) };
    let (timestamp, value) = match versions.range(..=window.limit).next_back() {
        Some(newest) => newest,
        None => return Ok(None),
    };
    if *timestamp > window.at { Err(*timestamp) } else { Ok(value.clone()) }
}

fn model_scan(model: &Model, span: &KeySpan, window: ReadWindow, bounds: ScanBounds) -> Result<Vec<(Key, Bytes)>, Key> {
    let mut rows = Vec::new();
    let mut all: Vec<_> = model.keys().filter(|key| span.contains(key)).collect();
    if bounds.reverse {
        all.reverse();
    }
    let mut bytes = 0;
    for key in all {
        if !rows.is_empty()
            && (bytes >= bounds.bytes_max || (bounds.rows_max > 0 && rows.len() as u64 >= bounds.rows_max))
        {
            break;
        }
        if let Some(value) = model_get(model, key, window).map_err(|_| key.clone())? {
            bytes += (key.as_bytes().len() + value.len()) as u64;
            rows.push((key.clone(), value));
        }
    }
    Ok(rows)
}

fn check_reads(engine: &dyn Engine, model: &Model, random: &mut ChaCha12Rng) {
    let key = small_key(random);
    let at = Timestamp::from_wall(random.random_range(0..45));
    let window = ReadWindow { at, limit: Timestamp::from_wall(at.wall + random.random_range(0..4)) };
    match (mvcc::get(engine, &key, window), model_get(model, &key, window)) {
        (Ok(row), Ok(value)) => assert_eq!(row.map(|row| row.value), value),
        (Err(MvccError::Uncertain { existing, .. }), Err(expected)) => assert_eq!(existing, expected),
        (got, expected) => panic!("get of {key} in {window:?}: {got:?}, expected {expected:?}"),
    }
    let Ok(span) = KeySpan::new(small_key(random), small_key(random)) else { return };
    let bounds = ScanBounds {
        reverse: random.random(),
        rows_max: random.random_range(0..4),
        bytes_max: random.random_range(1..64),
    };
    match (mvcc::scan(engine, &span, window, bounds), model_scan(model, &span, window, bounds)) {
        (Ok(result), Ok(rows)) => {
            let got: Vec<_> = result.rows.iter().map(|row| (row.key.clone(), row.value.clone())).collect();
            assert_eq!(got, rows);
        }
        (Err(MvccError::Uncertain { key, .. }), Err(expected)) => assert_eq!(key, expected),
        (got, expected) => panic!("scan of {span} in {window:?}, {bounds:?}: {got:?}, expected {expected:?}"),
    }
    for span in [span, KeySpan::point(key)] {
        let changed = match mvcc::changed_in(engine, &span, window.at, window.limit).unwrap() {
            Changed::First(key, version) => Some((key, version.timestamp)),
            Changed::Nothing { .. } => None,
        };
        let newest = |key: &Key| Some((key.clone(), *model[key].range(..=window.limit).next_back()?.0));
        let mut written = model.keys().filter(|key| span.contains(key)).filter_map(newest);
        assert_eq!(changed, written.find(|(_, timestamp)| *timestamp > window.at));
    }
}

fn check_resumed_scan(engine: &dyn Engine, model: &Model, random: &mut ChaCha12Rng) {
    let window = ReadWindow::exactly(Timestamp::from_wall(random.random_range(0..45)));
    let reverse = random.random();
    let whole = ScanBounds { reverse, rows_max: 0, bytes_max: u64::MAX };
    let expected = model_scan(model, &KeySpan::ALL, window, whole).unwrap();
    let mut got = Vec::new();
    let mut rest = Some(KeySpan::ALL);
    while let Some(span) = rest {
        let piece = mvcc::scan(engine, &span, window, ScanBounds { rows_max: 2, ..whole }).unwrap();
        got.extend(piece.rows.into_iter().map(|row| (row.key, row.value)));
        rest = piece.resume.map(|at| {
            let KeySpan { start, end } = span;
            if reverse { KeySpan { start, end: at } } else { KeySpan { start: at, end } }
        });
    }
    assert_eq!(got, expected);
}

#[test]
fn mvcc_reads_match_the_reference_model() {
    let dir = tempfile::tempdir().unwrap();
    let engines: [Box<dyn Engine>; 2] =
        [Box::new(RocksEngine::open(dir.path(), OPTIONS).unwrap()), Box::new(MemoryEngine::new())];
    for engine in engines {
        let mut random = ChaCha12Rng::seed_from_u64(7);
        let mut model = Model::new();
        for step in 0..400u64 {
            let (key, timestamp) = (small_key(&mut random), Timestamp::from_wall(step / 10 + 1));
            // Scans stop stepping over versions after a large one.
            let repeats = if random.random_bool(0.03) { 10_000 } else { 1 };
            let value = random.random_bool(0.8).then(|| Bytes::from(step.to_string().repeat(repeats)));
            let request = RequestId::new(step, 1, 1);
            let mut batch = WriteBatch::default();
            mvcc::write(&mut batch, &key, timestamp, value.as_deref(), Some(request));
            engine.write(&batch).unwrap();
            model.entry(key.clone()).or_default().insert(timestamp, value);
            let after = Timestamp::from_wall(random.random_range(0..=timestamp.wall));
            for up_to in [Timestamp::MAX, Timestamp::from_wall(random.random_range(0..=timestamp.wall))] {
                let mut visited = Vec::new();
                let visit = |at, writer| {
                    assert_eq!(writer == Some(request), at == timestamp);
                    visited.push(at);
                };
                assert!(mvcc::each_writer(engine.as_ref(), &key, after, up_to, usize::MAX, visit).unwrap());
                let expected = model[&key].keys().rev().copied().filter(|at| after < *at && *at <= up_to);
                assert_eq!(visited, expected.collect::<Vec<_>>());
            }
            check_reads(engine.as_ref(), &model, &mut random);
            check_resumed_scan(engine.as_ref(), &model, &mut random);
        }
    }
}

#[test]
fn scan_returns_a_resume_key_after_skipping_many_keys() {
    let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
    let (written, later) = (Timestamp::from_wall(1), Timestamp::from_wall(2));
    for n in 0..=10_000u32 {
        let value = (n == 5000).then_some(&b"the only row"[..]);
        mvcc::write(&mut batch, &Key::new(n.to_be_bytes().to_vec()), written, value, None);
    }
    engine.write(&batch).unwrap();
    for reverse in [false, true] {
        let (mut rest, mut rows) = (KeySpan::ALL, Vec::new());
        let bounds = ScanBounds { reverse, rows_max: 0, bytes_max: u64::MAX };
        loop {
            let piece = mvcc::scan(&engine, &rest, ReadWindow::exactly(later), bounds).unwrap();
            rows.push(piece.rows.len());
            match piece.resume {
                Some(key) if reverse => rest.end = key,
                Some(key) => rest.start = key,
                None => break,
            }
        }
        assert_eq!(rows, [0, 1, 0], "reverse: {reverse}");
    }
    let changed = mvcc::changed_in(&engine, &KeySpan::ALL, written, later).unwrap();
    assert!(matches!(changed, Changed::Nothing { resume: Some(_) }), "{changed:?}");
}

#[test]
fn scan_returns_a_resume_key_after_skipping_large_values() {
    let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
    let (before, written) = (Timestamp::from_wall(1), Timestamp::from_wall(2));
    for n in 0..100u8 {
        mvcc::write(&mut batch, &Key::new(vec![n]), written, Some(&[7; 1 << 20]), None);
    }
    engine.write(&batch).unwrap();
    let few = |resume: Option<Key>| resume.is_some_and(|key| key > Key::new(vec![0]) && key < Key::new(vec![10]));
    let bounds = ScanBounds { reverse: false, rows_max: 0, bytes_max: u64::MAX };
    let scanned = mvcc::scan(&engine, &KeySpan::ALL, ReadWindow::exactly(before), bounds).unwrap();
    assert!(scanned.rows.is_empty() && few(scanned.resume));
    let Changed::Nothing { resume } = mvcc::changed_in(&engine, &KeySpan::ALL, Timestamp::ZERO, before).unwrap() else {
        panic!("no version exists in the interval")
    };
    assert!(few(resume));
}

#[test]
fn span_size_estimates_are_roughly_right() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = RocksEngine::open(dir.path(), OPTIONS).unwrap();
    let memory = MemoryEngine::new();
    let mut random = 1u64;
    let mut batch = WriteBatch::default();
    for n in 0..2000u32 {
        // Use incompressible values.
        let value = std::iter::repeat_with(|| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 56) as u8
        });
        batch.put(format!("b{n:06}").into_bytes(), value.take(1000).collect::<Vec<_>>());
    }
    let spans = [("a", "b"), ("b", "b001000"), ("b", "c")];
    let spans = spans.map(|(start, end)| (start.as_bytes().to_vec(), end.as_bytes().to_vec()));
    for engine in [&rocks as &dyn Engine, &memory] {
        engine.write(&batch).unwrap();
        engine.flush().unwrap();
        let sizes = engine.approximate_bytes(&spans);
        assert_eq!(sizes[0], 0);
        assert!((900_000..1_200_000).contains(&sizes[1]), "{sizes:?}");
        assert!((1_900_000..2_300_000).contains(&sizes[2]), "{sizes:?}");
    }
}

#[test]
fn reclaim_frees_the_space_of_deleted_data() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), OPTIONS).unwrap();
    let mut random = ChaCha12Rng::seed_from_u64(3);
    let mut fill = |prefix: &str| {
        let mut batch = WriteBatch::default();
        for n in 0..8000u32 {
            let value: Vec<u8> = (0..1000).map(|_| random.random()).collect();
            batch.put(format!("{prefix}{n:06}").into_bytes(), value);
        }
        engine.write(&batch).unwrap();
        engine.flush().unwrap();
    };
    fill("a");
    fill("b");
    let full = engine.used_bytes();
    assert!(full > 15_000_000, "{full}");
    let mut batch = WriteBatch::default();
    batch.delete_range(b"a".to_vec(), b"b".to_vec());
    engine.write(&batch).unwrap();
    engine.flush().unwrap();
    engine.reclaim(&(b"a".to_vec(), b"b".to_vec()));
    let left = engine.used_bytes();
    assert!(left < full * 6 / 10, "{left} of {full} bytes are left");
    assert!(engine.get(b"b000007").unwrap().is_some());
}

fn lock_on(key: &Key, strength: Strength, n: u8) -> LockRecord {
    let (id, at) = (TxnId([n; 16]), Timestamp::from_wall(7));
    let (isolation, priority) = (Isolation::Serializable, Priority::Normal);
    let commit_id = RequestId([n; 16]);
    let txn = TxnMeta {
        id,
        anchor: key.clone(),
        anchored_at: at,
        min_ts: at,
        isolation,
        priority,
        commit_id,
        gateway: flotilla_types::GatewayId::UNKNOWN,
    };
    LockRecord::new(txn, at, Seq(1), strength)
}

/// Covers many key lengths, because the bloom filter prefix depends on the length of the physical key.
#[test]
fn locks_are_found_for_every_key_length() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = RocksEngine::open(dir.path(), OPTIONS).unwrap();
    let memory = MemoryEngine::default();
    let engines: [&dyn Engine; 2] = [&rocks, &memory];
    let key = |length: usize, first: u8| Key::new([&[first][..], &vec![b'k'; length]].concat());
    let (mut batch, mut expected_locks) = (WriteBatch::default(), Vec::new());
    for length in 0..48 {
        expected_locks.push((key(length, 1), vec![lock_on(&key(length, 1), Strength::Exclusive, 1)]));
        let updated = [(Strength::NoKeyExclusive, 2), (Strength::KeyShared, 1), (Strength::KeyShared, 3)];
        let updated = updated.map(|(strength, n)| lock_on(&key(length, 3), strength, n));
        expected_locks.push((key(length, 3), updated.to_vec()));
        expected_locks.push((key(length, 4), vec![lock_on(&key(length, 4), Strength::NoKeyExclusive, 1)]));
        expected_locks.push((key(length, 2), (1..4).map(|n| lock_on(&key(length, 2), Strength::Shared, n)).collect()));
    }
    for (key, records) in &expected_locks {
        for record in records {
            batch.put(keys::lock(key, record.strength(), record.txn.id), record.encode());
        }
    }
    for engine in engines {
        engine.write(&batch).unwrap();
        for flushed in [false, true] {
            if flushed {
                engine.flush().unwrap();
            }
            for (key, records) in &expected_locks {
                assert_eq!(locks::of_key(engine, key).unwrap(), *records, "{key} of {} bytes", key.as_bytes().len());
                assert_eq!(locks::of_key(engine, &key.next()).unwrap(), Vec::new());
            }
        }
    }
}
