//! Tests that the Raft log detects disk corruption, and that the log writer batches submissions. The comparison with
//! the in-memory log is in `src/raft_log/tests.rs`.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use flotilla_storage::log::memory::MemoryLog;
use flotilla_storage::log::writer::{LogObserver, LogPriority, LogWriter, Submission, panic_message};
use flotilla_storage::log::{
    HardState, LogBatch, LogEntry, LogFatal, LogHead, LogOp, LogPos, LogSeq, LogStore, MetaKey, ReadLogError,
};
use flotilla_storage::raft_log::{EngineLog, Tail};
use flotilla_types::{LogIndex, RangeId, ReplicaId, StoreUuid, Term};
use parking_lot::{Condvar, Mutex};

const STORE: StoreUuid = StoreUuid([7; 16]);

fn open(dir: &Path) -> EngineLog {
    let (log, tail) = EngineLog::open(dir, STORE).unwrap();
    assert_eq!(tail, Tail::Intact);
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
    LogOp::Create { range: RangeId(range), replica: ReplicaId(range), split_origin: None, trunc, hard: hard(5, 10) }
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
fn lost_synced_tail_is_detected() {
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
fn open_log_finds_damage_in_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let ends = written(dir.path(), 5);
    let log = open(dir.path());
    log.write(&batch(vec![create(2)])).unwrap();
    assert_eq!(log.verify_files(&mut |_| true), Ok(()), "the zeros after the last batch are no damage");
    let file = newest_file(dir.path());
    let intact = fs::read(&file).unwrap();
    for at in [1, ends[2] - 2, ends[2] + 5] {
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        fs::write(&file, bytes).unwrap();
        assert!(log.verify_files(&mut |_| true).is_err_and(|error| error.contains(".raftlog")), "at {at}");
    }
}

#[test]
fn torn_write_is_discarded_whichever_sector_is_missing() {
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
fn gap_in_log_files_fails_open() {
    let dir = tempfile::tempdir().unwrap();
    written(dir.path(), 1);
    let file = newest_file(dir.path());
    fs::copy(&file, file.with_file_name("0000000000000003.raftlog")).unwrap();
    assert!(matches!(EngineLog::open(dir.path(), STORE), Err(LogFatal::Damaged(_))));
}

#[test]
fn corrupt_entry_is_reported_as_an_error() {
    let dir = tempfile::tempdir().unwrap();
    written(dir.path(), 3);
    let file = newest_file(dir.path());
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.windows(7).position(|window| window == b"payload").unwrap();
    bytes[at] ^= 1;
    fs::write(&file, bytes).unwrap();
    let (log, tail) = EngineLog::open(dir.path(), STORE).unwrap();
    assert_eq!(tail, Tail::Intact);
    let read = log.entries(RangeId(1), LogIndex(11), LogIndex(12), usize::MAX);
    assert!(matches!(read, Err(ReadLogError::Damaged(_))), "{read:?}");
}

#[test]
fn append_that_leaves_a_gap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let logs: [Box<dyn LogStore>; 2] = [Box::new(open(dir.path())), Box::new(MemoryLog::new())];
    for log in logs {
        log.write(&batch(vec![create(1)])).unwrap();
        let gap = batch(vec![LogOp::Append { range: RangeId(1), entries: vec![entry(13, 5, b"")] }]);
        assert!(log.write(&gap).is_err());
        let unknown_range = batch(vec![LogOp::Hard { range: RangeId(2), hard: hard(5, 10) }]);
        assert!(log.write(&unknown_range).is_err());
    }
}

#[test]
fn both_logs_assert_the_invariants_of_raft() {
    let range = RangeId(1);
    let cases = [
        (LogOp::Hard { range, hard: hard(4, 10) }, "the term decreases"),
        (LogOp::Hard { range, hard: HardState { vote: ReplicaId(9), ..hard(5, 10) } }, "the vote in"),
        (LogOp::Hard { range, hard: hard(5, 11) }, "after the end of the log"),
        (LogOp::Append { range, entries: vec![entry(11, 5, b""), entry(13, 5, b"")] }, "does not follow"),
        (LogOp::Truncate { range, through: pos(9, 5) }, "outside the log"),
        (LogOp::Truncate { range, through: pos(11, 5) }, "outside the log"),
        (LogOp::Reset { range, at: pos(9, 5), hard: hard(5, 9) }, "below the truncation point"),
    ];
    for (op, expected) in cases {
        let (dir, batch) = (tempfile::tempdir().unwrap(), batch(vec![create(1), op]));
        let logs: [Box<dyn LogStore>; 2] = [Box::new(open(dir.path())), Box::new(MemoryLog::new())];
        for log in logs {
            let panic = catch_unwind(AssertUnwindSafe(|| log.write(&batch))).unwrap_err();
            let message = panic_message(&*panic);
            assert!(message.contains(expected), "{message}");
        }
    }
}

/// A log store whose writes block until the test releases them.
#[derive(Default)]
struct BlockingLog {
    log: MemoryLog,
    open: Mutex<bool>,
    opened: Condvar,
    entered: Condvar,
    waiting: Mutex<usize>,
    batches: Mutex<Vec<usize>>,
}

impl BlockingLog {
    fn wait_until_writing(&self) {
        self.entered.wait_while(&mut self.waiting.lock(), |waiting| *waiting == 0);
    }

    fn release(&self) {
        *self.open.lock() = true;
        self.opened.notify_all();
    }
}

impl LogStore for BlockingLog {
    fn write(&self, batch: &LogBatch) -> Result<LogSeq, LogFatal> {
        *self.waiting.lock() += 1;
        self.entered.notify_all();
        self.opened.wait_while(&mut self.open.lock(), |open| !*open);
        self.batches.lock().push(batch.ops.len());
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
struct Recorder(Arc<Mutex<Vec<String>>>);

impl LogObserver for Recorder {
    fn synced(&mut self, submissions: usize, _: Instant) {
        self.0.lock().push(format!("synced {submissions}"));
    }

    fn failed(&mut self, error: LogFatal) {
        self.0.lock().push(format!("failed: {error}"));
    }
}

fn submission(op: LogOp, done: &Arc<Mutex<Vec<LogSeq>>>) -> Submission {
    let done = Arc::clone(done);
    Submission { ops: vec![op], done: Box::new(move |seq| done.lock().push(seq)) }
}

#[test]
fn submissions_during_a_sync_share_one_batch() {
    let (blocking, recorder, done) = (Arc::new(BlockingLog::default()), Recorder::default(), Arc::default());
    let writer =
        LogWriter::spawn(Arc::clone(&blocking) as Arc<dyn LogStore>, LogPriority::Raised, 1, recorder.clone()).unwrap();
    writer.submit(submission(create(1), &done)).unwrap();
    blocking.wait_until_writing();
    for range in 2..6 {
        writer.submit(submission(create(range), &done)).unwrap();
    }
    assert!(done.lock().is_empty(), "no callback runs before the sync");
    blocking.release();
    drop(writer);
    assert_eq!(*blocking.batches.lock(), [1, 4]);
    assert_eq!(*done.lock(), [1, 2, 2, 2, 2].map(LogSeq));
    assert_eq!(*recorder.0.lock(), ["synced 1", "synced 4"]);
}

#[test]
fn urgent_submission_joins_the_next_batch() {
    let (blocking, done, urgent) = (Arc::new(BlockingLog::default()), Arc::default(), Arc::default());
    let log = Arc::clone(&blocking) as Arc<dyn LogStore>;
    let writer = LogWriter::spawn(log, LogPriority::Normal, 1, Recorder::default()).unwrap();
    writer.submit(submission(create(1), &done)).unwrap();
    blocking.wait_until_writing();
    for index in 11..111 {
        let entries = vec![entry(index, 5, &[0; 200 << 10])];
        writer.submit(submission(LogOp::Append { range: RangeId(1), entries }, &done)).unwrap();
    }
    let bound = LogOp::Meta { key: MetaKey::HlcUpperBound, value: Bytes::new() };
    writer.submit_urgent(submission(bound, &urgent)).unwrap();
    blocking.release();
    drop(writer);
    assert_eq!(*urgent.lock(), [LogSeq(2)]);
    assert_eq!(done.lock().len(), 101);
}

#[test]
fn panic_in_a_callback_is_reported_as_a_failure() {
    let (log, recorder) = (Arc::new(MemoryLog::new()), Recorder::default());
    let writer = LogWriter::spawn(log, LogPriority::Normal, 1, recorder.clone()).unwrap();
    writer.submit(Submission { ops: vec![create(1)], done: Box::new(|_| panic!("on purpose")) }).unwrap();
    drop(writer);
    assert!(recorder.0.lock()[1].contains("on purpose"));
}

#[test]
fn failed_write_runs_no_callbacks() {
    let (log, recorder, done) = (Arc::new(MemoryLog::new()), Recorder::default(), Arc::default());
    let writer = LogWriter::spawn(log, LogPriority::Normal, 1, recorder.clone()).unwrap();
    writer.submit(submission(LogOp::ClearSplitOrigin { range: RangeId(1) }, &done)).unwrap();
    drop(writer);
    assert!(done.lock().is_empty());
    assert_eq!(recorder.0.lock().len(), 1);
}
