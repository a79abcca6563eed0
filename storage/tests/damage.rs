//! Tests of RocksDB with damaged files (docs/design/adr/0122-damaged-files.md).

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use flotilla_storage::engine::{Engine, EngineError, Reader, WriteBatch};
use flotilla_storage::rocks::{RocksEngine, RocksOptions};

const KEYS: u32 = 4000;

fn open(dir: &Path) -> RocksEngine {
    RocksEngine::open(dir, RocksOptions::with_cache(8 << 20)).unwrap()
}

fn key(number: u32) -> Vec<u8> {
    [&[5][..], &number.to_be_bytes()].concat()
}

/// Writes the keys to a new SST.
fn write(engine: &RocksEngine, numbers: impl Iterator<Item = u32>) -> Result<(), EngineError> {
    let mut batch = WriteBatch::default();
    numbers.for_each(|number| batch.put(key(number), vec![number as u8; 100]));
    engine.write(&batch)?;
    engine.flush()
}

fn file(dir: &Path, part: &str) -> PathBuf {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.file_name().unwrap().to_str().unwrap().contains(part)).min().unwrap()
}

/// Flips a bit of the byte whose offset `at` computes from the file's size.
fn flip(path: &Path, at: fn(u64) -> u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let (offset, mut byte) = (at(file.metadata().unwrap().len()), [0]);
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn verify(engine: &RocksEngine) -> Result<bool, EngineError> {
    engine.verifier().verify_all(&mut |_| true)
}

/// Returns the number of unreadable keys, and checks the values of the others.
fn unreadable(engine: &RocksEngine) -> usize {
    let is_unreadable = |number: &u32| {
        engine.get(&key(*number)).map(|value| assert_eq!(value.unwrap(), vec![*number as u8; 100])).is_err()
    };
    (0..KEYS).filter(is_unreadable).count()
}

#[test]
fn engine_whose_compaction_meets_damage_works_again_when_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    write(&engine, 0..KEYS).unwrap();
    flip(&file(dir.path(), ".sst"), |size| size / 2);
    write(&engine, [0, KEYS - 1].into_iter()).unwrap();
    engine.collect(&(key(0), key(KEYS)));
    assert!(matches!(engine.check_health(), Err(EngineError::NeedsReopen(_))));
    drop(engine);
    let engine = open(dir.path());
    assert_eq!((engine.forget_damage(), engine.has_damaged_file()), (Ok(()), true));
    engine.collect(&(key(0), key(KEYS)));
    // This many L0 files would start a compaction, and then stop all writes.
    (0..60).for_each(|_| write(&engine, [0, KEYS - 1].into_iter()).unwrap());
    assert_eq!((engine.check_health(), engine.backlog()), (Ok(()), 0));
    assert!((1..200).contains(&unreadable(&engine)), "one block is unreadable");
    (0..150).for_each(|_| write(&engine, 0..1).unwrap());
    assert!(matches!(engine.check_health(), Err(EngineError::Corrupt { .. })), "it cannot go on for ever");
}

#[test]
fn verifier_finds_damage_that_is_cached_or_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    write(&engine, 0..KEYS).unwrap();
    assert_eq!((verify(&engine), unreadable(&engine)), (Ok(true), 0));
    let sst = file(dir.path(), ".sst");
    flip(&sst, |size| size / 2);
    assert_eq!(unreadable(&engine), 0, "the block is cached");
    let verify_span = |start, end| engine.verifier().verify_span(&(key(start), key(end)), &mut |_| true).is_ok();
    assert_eq!([verify_span(0, 100), verify_span(0, KEYS)], [true, false]);
    let mut batch = WriteBatch::default();
    batch.delete_range(key(0), key(KEYS));
    engine.write(&batch).unwrap();
    engine.flush().unwrap();
    assert!(verify_span(0, KEYS), "no read needs the block any more");
    let cause = verify(&engine).unwrap_err().to_string();
    assert_eq!((engine.contain_damage("another error"), engine.has_damaged_file()), (Ok(false), false));
    let no_descriptor = std::io::Error::from(rustix::io::Errno::MFILE);
    assert_eq!(engine.contain_damage(&format!("{}: {no_descriptor}", sst.display())), Ok(false));
    assert_eq!((engine.contain_damage(&cause), engine.has_damaged_file()), (Ok(true), true));

    flip(&sst, |size| size / 2);
    assert_eq!((verify(&engine), engine.forget_damage()), (Ok(true), Ok(())));
    engine.collect(&(key(0), key(KEYS)));
    assert!(!sst.exists(), "compactions run again");
    drop(engine);
    assert!(!open(dir.path()).has_damaged_file());
}

#[test]
fn verifier_finds_a_damaged_footer_or_manifest() {
    for (part, at) in [(".sst", (|size| size - 20) as fn(u64) -> u64), ("MANIFEST", |size| size - 20)] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        write(&engine, 0..KEYS).unwrap();
        flip(&file(dir.path(), part), at);
        let cause = verify(&engine).unwrap_err().to_string();
        assert!(cause.contains(part), "{cause}");
        assert_eq!(engine.contain_damage(&cause), Ok(part == ".sst"));
    }
}

#[test]
fn damaged_name_of_the_manifest_is_no_disk_fault() {
    // The first flip spoils the name, and the second changes its number.
    for at in [(|_| 1) as fn(u64) -> u64, |size| size - 4] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        flip(&dir.path().join("CURRENT"), at);
        assert_eq!((engine.check_health(), verify(&engine).is_err()), (Ok(()), true));
        drop(engine);
        let error = RocksEngine::open(dir.path(), RocksOptions::with_cache(8 << 20)).err();
        assert!(matches!(error, Some(EngineError::Corrupt { .. })), "{error:?}");
    }
}

#[test]
fn engine_opens_with_a_damaged_footer_and_reads_the_other_files() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    write(&engine, 0..100).unwrap();
    write(&engine, 100..KEYS).unwrap();
    drop(engine);
    flip(&file(dir.path(), ".sst"), |size| size - 1);
    let engine = open(dir.path());
    assert_eq!((engine.has_damaged_file(), unreadable(&engine)), (true, 100));
    write(&engine, 100..101).unwrap();
    assert_eq!(engine.check_health(), Ok(()));
}
