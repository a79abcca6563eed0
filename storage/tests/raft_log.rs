//! Tests that the Raft log detects disk corruption, and that the log writer batches submissions. The comparison with
//! the in-memory log is in `src/raft_log/tests.rs`.

#![allow(clippy::unwrap_used, missing_docs)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Instant;

use bytes::Bytes;
use flotilla_storage::log::{
    HardState, LogBatch, LogEntry, LogFatal, LogHead, LogOp, LogPos, LogSeq, LogStore, MetaKey, ReadLogError,
};
use flotilla_storage::memory_log::MemoryLog;
use flotilla_storage::raft_log::{EngineLog, Tail};
use flotilla_storage::writer::{LogObserver, LogPriority, LogWriter, Submission};
use flotilla_types::{LogIndex, RangeId, ReplicaId, StoreUuid, Term};

const STORE: StoreUuid = StoreUuid([7; 16]);

fn open(dir: &Path) -> EngineLog {
    let (log, tail) = EngineLog::open(dir, STORE).unwrap();
    assert_eq!(tail, Tail::Whole);
    log
}

fn pos(index: u64, term: u64) -> LogPos {
    LogPos { index: LogIndex(index), term: Term(term) }
}

fn entry(index: u64, term: u64, data: &[u8]) -> LogEntry {
    LogEntry {
        pos: pos(index, term),
        kind: (index % 3) as u8,
        data: Bytes::copy_from_slice(data),
        context: Bytes::new(),
    }
}

fn hard(term: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: ReplicaId(term % 3), commit: LogIndex(commit) }
}

fn create(range: u64) -> LogOp {
    let trunc = pos(10, 5);
    LogOp::Create { range: RangeId(range), replica: ReplicaId(range), birth: None, trunc, hard: hard(5, 10) }
}

fn batch(ops: Vec<LogOp>) -> LogBatch {
    LogBatch { ops }
}

fn newest_file(dir: &Path) -> PathBuf {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|ext| ext == "raftlog")).max().unwrap()
}

/// Writes `batches` appends to the log of one range. Returns the used length of the log file after each append.
fn written(dir: &Path, batches: u64) -> Vec<usize> {
    let log = open(dir);
    log.write(&batch(vec![create(1)])).unwrap();
    let used = |path: &Path| {
        let bytes = fs::read(path).unwrap();
        bytes.len() - bytes.iter().rev().take_while(|byte| **byte == 0).count()
    };
    (0..batches)
        .map(|n| {
            log.write(&batch(vec![LogOp::Append { range: RangeId(1), entries: vec![entry(11 + n, 5, b"payload")] }]))
                .unwrap();
            used(&newest_file(dir))
        })
        .collect()
}

#[test]
fn a_synced_tail_that_is_gone_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let ends = written(dir.path(), 5);
    let file = newest_file(dir.path());
    let mut bytes = fs::read(&file).unwrap();
    // Corrupt the header of a batch in the middle. raft-engine truncates the log from there on.
    bytes[ends[2] + 1] ^= 0xff;
    fs::write(&file, bytes).unwrap();
    let (log, tail) = EngineLog::open(dir.path(), STORE).unwrap();
    assert_eq!(log.heads()[0].1.last, pos(13, 5));
    assert_eq!(tail, Tail::Lost { found: LogSeq(4), synced: LogSeq(6) });
}

#[test]
fn a_write_that_was_cut_off_is_not_there_whichever_sector_it_lacks() {
    const SECTOR: usize = 512;
    let dir = tempfile::tempdir().unwrap();
    let before = *written(dir.path(), 3).last().unwrap();
    let mark = fs::read(dir.path().join("sync.mark")).unwrap();
    let log = open(dir.path());
    let data: Vec<u8> = (0..4096_u32).map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0] | 1).collect();
    log.write(&batch(vec![LogOp::Append { range: RangeId(1), entries: vec![entry(14, 5, &data)] }])).unwrap();
    drop(log);
    let file = newest_file(dir.path());
    let whole = fs::read(&file).unwrap();
    let end = whole.len() - whole.iter().rev().take_while(|byte| **byte == 0).count();
    assert!(end > before + data.len());
    for sector in (before - before % SECTOR..end).step_by(SECTOR) {
        let mut bytes = whole.clone();
        bytes[sector.max(before)..(sector + SECTOR).min(end)].fill(0);
        fs::write(&file, bytes).unwrap();
        fs::write(dir.path().join("sync.mark"), &mark).unwrap();
        assert_eq!(open(dir.path()).heads()[0].1.last, pos(13, 5), "without the sector at {sector}");
    }
}

#[test]
fn a_file_missing_between_others_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    written(dir.path(), 1);
    let file = newest_file(dir.path());
    fs::copy(&file, file.with_file_name("0000000000000003.raftlog")).unwrap();
    assert!(matches!(EngineLog::open(dir.path(), STORE), Err(LogFatal::Damaged(_))));
}

#[test]
fn an_entry_that_is_damaged_is_reported_not_returned() {
    let dir = tempfile::tempdir().unwrap();
    written(dir.path(), 3);
    let file = newest_file(dir.path());
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.windows(7).position(|window| window == b"payload").unwrap();
    bytes[at] ^= 1;
    fs::write(&file, bytes).unwrap();
    let (log, tail) = EngineLog::open(dir.path(), STORE).unwrap();
    assert_eq!(tail, Tail::Whole);
    let read = log.entries(RangeId(1), LogIndex(11), LogIndex(12), usize::MAX);
    assert!(matches!(read, Err(ReadLogError::Damaged(_))), "{read:?}");
}

#[test]
fn an_append_that_would_leave_a_gap_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let logs: [Box<dyn LogStore>; 2] = [Box::new(open(dir.path())), Box::new(MemoryLog::new())];
    for log in logs {
        log.write(&batch(vec![create(1)])).unwrap();
        let gap = batch(vec![LogOp::Append { range: RangeId(1), entries: vec![entry(13, 5, b"")] }]);
        assert!(log.write(&gap).is_err());
        let nowhere = batch(vec![LogOp::Hard { range: RangeId(2), hard: hard(5, 10) }]);
        assert!(log.write(&nowhere).is_err());
    }
}

/// A log store whose writes block until the test releases them.
#[derive(Default)]
struct Gate {
    log: MemoryLog,
    open: Mutex<bool>,
    opened: Condvar,
    entered: Condvar,
    waiting: Mutex<usize>,
    batches: Mutex<Vec<usize>>,
}

impl Gate {
    fn wait_until_writing(&self) {
        let waiting = self.waiting.lock().unwrap();
        drop(self.entered.wait_while(waiting, |waiting| *waiting == 0).unwrap());
    }

    fn let_through(&self) {
        *self.open.lock().unwrap() = true;
        self.opened.notify_all();
    }
}

impl LogStore for Gate {
    fn write(&self, batch: &LogBatch) -> Result<LogSeq, LogFatal> {
        *self.waiting.lock().unwrap() += 1;
        self.entered.notify_all();
        let open = self.open.lock().unwrap();
        drop(self.opened.wait_while(open, |open| !*open).unwrap());
        self.batches.lock().unwrap().push(batch.ops.len());
        self.log.write(batch)
    }

    fn entries(&self, range: RangeId, from: LogIndex, to: LogIndex, max: usize) -> Result<Vec<LogEntry>, ReadLogError> {
        self.log.entries(range, from, to, max)
    }

    fn heads(&self) -> Vec<(RangeId, LogHead)> {
        self.log.heads()
    }

    fn meta(&self, key: MetaKey) -> Option<Bytes> {
        self.log.meta(key)
    }

    fn metas(&self) -> Vec<(MetaKey, Bytes)> {
        self.log.metas()
    }

    fn seq(&self) -> LogSeq {
        self.log.seq()
    }

    fn purge(&self) -> Result<Vec<RangeId>, LogFatal> {
        self.log.purge()
    }

    fn used_bytes(&self) -> u64 {
        self.log.used_bytes()
    }
}

#[derive(Clone, Default)]
struct Heard(Arc<Mutex<Vec<String>>>);

impl LogObserver for Heard {
    fn synced(&mut self, submissions: usize, _: Instant) {
        self.0.lock().unwrap().push(format!("synced {submissions}"));
    }

    fn failed(&mut self, error: LogFatal) {
        self.0.lock().unwrap().push(format!("failed: {error}"));
    }
}

fn submission(op: LogOp, done: &Arc<Mutex<Vec<LogSeq>>>) -> Submission {
    let done = Arc::clone(done);
    Submission { ops: vec![op], done: Box::new(move |seq| done.lock().unwrap().push(seq)) }
}

#[test]
fn what_waits_during_a_sync_is_written_in_one_batch() {
    let (gate, heard, done) = (Arc::new(Gate::default()), Heard::default(), Arc::default());
    let writer = LogWriter::spawn(Arc::clone(&gate) as Arc<dyn LogStore>, LogPriority::Raised, heard.clone()).unwrap();
    writer.submit(submission(create(1), &done)).unwrap();
    gate.wait_until_writing();
    for range in 2..6 {
        writer.submit(submission(create(range), &done)).unwrap();
    }
    assert!(done.lock().unwrap().is_empty(), "nothing is told before it is durable");
    gate.let_through();
    drop(writer);
    assert_eq!(*gate.batches.lock().unwrap(), [1, 4]);
    assert_eq!(*done.lock().unwrap(), [1, 2, 2, 2, 2].map(LogSeq));
    assert_eq!(*heard.0.lock().unwrap(), ["synced 1", "synced 4"]);
}

#[test]
fn what_is_urgent_is_durable_with_the_next_batch_however_much_waits() {
    let (gate, done, urgent) = (Arc::new(Gate::default()), Arc::default(), Arc::default());
    let log = Arc::clone(&gate) as Arc<dyn LogStore>;
    let writer = LogWriter::spawn(log, LogPriority::Normal, Heard::default()).unwrap();
    writer.submit(submission(create(1), &done)).unwrap();
    gate.wait_until_writing();
    for index in 11..111 {
        let entries = vec![entry(index, 5, &[0; 200 << 10])];
        writer.submit(submission(LogOp::Append { range: RangeId(1), entries }, &done)).unwrap();
    }
    let bound = LogOp::Meta { key: MetaKey::Bound, value: Bytes::new() };
    writer.submit_urgent(submission(bound, &urgent)).unwrap();
    gate.let_through();
    drop(writer);
    assert_eq!(*urgent.lock().unwrap(), [LogSeq(2)]);
    assert_eq!(done.lock().unwrap().len(), 101);
}

#[test]
fn who_panics_when_it_is_told_fails_the_writer_instead_of_ending_it_without_a_word() {
    let (log, heard) = (Arc::new(MemoryLog::new()), Heard::default());
    let writer = LogWriter::spawn(log, LogPriority::Normal, heard.clone()).unwrap();
    writer.submit(Submission { ops: vec![create(1)], done: Box::new(|_| panic!("on purpose")) }).unwrap();
    drop(writer);
    assert!(heard.0.lock().unwrap()[1].contains("on purpose"));
}

#[test]
fn after_a_failed_write_nothing_is_told_durable() {
    let (log, heard, done) = (Arc::new(MemoryLog::new()), Heard::default(), Arc::default());
    let writer = LogWriter::spawn(log, LogPriority::Normal, heard.clone()).unwrap();
    writer.submit(submission(LogOp::DropBirth { range: RangeId(1) }, &done)).unwrap();
    drop(writer);
    assert!(done.lock().unwrap().is_empty());
    assert_eq!(heard.0.lock().unwrap().len(), 1);
}
