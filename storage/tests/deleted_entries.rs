//! Counts the entries that reads on RocksDB step over, with RocksDB's own counters (docs/design/durability.md, "Deleted
//! entries").

use std::sync::Arc;

use bytes::Bytes;
use flotilla_storage::engine::{Engine, Reader, WriteBatch};
use flotilla_storage::mvcc::{self, Changed, ReadWindow, SCAN_BUDGET_DELETED, ScanBounds};
use flotilla_storage::rocks::{RocksEngine, RocksOptions, Skipped};
use flotilla_storage::{SstFile, keys, locks};
use flotilla_types::{Key, KeySpan, Strength, Timestamp, TxnId};

const OPTIONS: RocksOptions = RocksOptions::with_cache(8 << 20);

fn key(n: u64) -> Key {
    Key::new(format!("{n:08}"))
}

/// Returns the result of `read`, and the number of deleted keys that it stepped over.
fn counted<T>(read: impl FnOnce() -> T) -> (T, u64) {
    let (result, skipped) = Skipped::during(read);
    (result, skipped.deleted)
}

/// Acquires and releases 500 locks on key 1.
fn lock_and_release(engine: &dyn Engine) {
    let mut batch = WriteBatch::default();
    for n in 0..500_u128 {
        let lock = keys::lock(&key(1), Strength::Exclusive, TxnId(n.to_be_bytes()));
        batch.put(lock.clone(), "lock");
        batch.delete(lock);
    }
    engine.write(&batch).unwrap();
}

#[test]
fn released_locks_are_never_stepped_over() {
    let check = |engine: &Arc<RocksEngine>, is_locked: bool, when: &str| {
        let readers: [&dyn Reader; 3] = [engine.as_ref(), &engine.point_reader(), &*engine.snapshot()];
        for reader in readers {
            assert_eq!(counted(|| locks::of_key(reader, &key(1)).unwrap()), (Vec::new(), 0), "{when}");
            assert_eq!(counted(|| locks::any(reader, &KeySpan::ALL).unwrap()), (is_locked, 0), "{when}");
        }
    };
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(RocksEngine::open(dir.path(), OPTIONS).unwrap());
    lock_and_release(engine.as_ref());
    check(&engine, false, "in the memtable");
    engine.flush().unwrap();
    let (start, end) = keys::lock_span(&KeySpan::point(key(2)));
    let pairs = vec![(keys::lock(&key(2), Strength::Exclusive, TxnId([1; 16])), Bytes::from_static(b"lock"))];
    engine.build_sst("snapshot", &SstFile { start, end, pairs }).unwrap();
    engine.ingest(&["snapshot".to_owned()]).unwrap();
    check(&engine, true, "after an ingestion");
    drop(engine);
    check(&Arc::new(RocksEngine::open(dir.path(), OPTIONS).unwrap()), true, "after a restart");
}

#[test]
fn scans_return_a_resume_key_after_many_deleted_entries() {
    const RUN: u64 = 1000;
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut batch) = (RocksEngine::open(dir.path(), OPTIONS).unwrap(), WriteBatch::default());
    let at = Timestamp::from_wall(1);
    for n in 0..50 * RUN {
        if n % RUN == 0 {
            mvcc::write(&mut batch, &key(n), at, Some(b"row"), None);
        } else {
            batch.delete(keys::version(&key(n), at));
        }
    }
    engine.write(&batch).unwrap();
    for reverse in [false, true] {
        let (mut rest, mut rows) = (KeySpan::ALL, 0);
        let bounds = ScanBounds { reverse, rows_max: 0, bytes_max: u64::MAX };
        loop {
            let (piece, skipped) = counted(|| mvcc::scan(&engine, &rest, ReadWindow::exactly(at), bounds).unwrap());
            assert!(skipped <= SCAN_BUDGET_DELETED + RUN, "{skipped} entries, reverse: {reverse}");
            rows += piece.rows.len();
            match piece.resume {
                Some(key) if reverse => rest.end = key,
                Some(key) => rest.start = key,
                None => break,
            }
        }
        assert_eq!(rows, 50);
    }
    let (changed, skipped) = counted(|| mvcc::changed_in(&engine, &KeySpan::ALL, at, at.next()).unwrap());
    assert!(matches!(changed, Changed::Nothing { resume: Some(_) }) && skipped <= SCAN_BUDGET_DELETED + RUN);
}
