//! Evaluation: what a request reads, and what its write will be. Runs at the leaseholder only, under latches, on state
//! that shows everything applied so far.
//!
//! A write is evaluated once. A retry finds the version that the first try wrote, by its request id, and gets the same
//! answer (docs/design/durability.md, "Requests take effect once"). All versions of a batch carry the id, so that each key
//! tells by itself, wherever a later split puts it.

pub(crate) mod recent_writes;
pub(crate) mod txn;

use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::keys as physical;
use flotilla_storage::mvcc::{self, MvccError, ReadWindow, ScanBounds, Search, Version};
use flotilla_types::{
    BatchOp, Increment, Key, KeySpan, LockRecord, RangeDescriptor, RangeError, RangeReply, Read, RecordError,
    RecordReader, RecordWriter, Reply, RequestId, Timestamp, TxnDedupRecord, Write, WriteResult,
};

use crate::codec::command::{Command, Versions};
use crate::codec::edit::Edit;
use crate::eval::recent_writes::WriteHint;
pub(crate) use crate::eval::txn::Blocker;
use crate::eval::txn::conditional::{self, Done};

/// A client's clock may lag behind the version's by so much: ids are looked for in versions newer than birth minus this.
pub(crate) const ISSUE_TIME_SLACK: Duration = Duration::from_secs(2);
/// How long a client may send a request again.
pub(crate) const RETRY_WINDOW: Duration = Duration::from_secs(60);
const FINISHED_VERSION: u8 = 1;

/// Why a request could not be evaluated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EvalError {
    /// The answer to the caller.
    Rejected(RangeError),
    /// It was born below, and whether it was done would take too long to find out.
    TooOld(Timestamp),
    /// The engine failed: the replica is lost.
    Engine(String),
}

impl From<EngineError> for EvalError {
    fn from(error: EngineError) -> Self {
        Self::Engine(error.to_string())
    }
}

impl From<RecordError> for EvalError {
    fn from(error: RecordError) -> Self {
        Self::Engine(error.to_string())
    }
}

/// What a request comes to. Large, but handed over once and never kept: a box would cost each write an allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant)]
pub(crate) enum Evaluated {
    /// Foreign locks are in the way.
    Blocked(Vec<Blocker>),
    /// The answer would be a promise that needs a proof of leadership first.
    NeedsReadIndex(ReadWindow),
    /// Answer now: nothing is to be written.
    Respond(RangeReply),
    /// Answer now, and remember this lock.
    UnreplicatedLock(Box<(Key, LockRecord)>, RangeReply),
    /// Propose this; answer so when it was applied.
    Propose(Command, RangeReply),
}

impl Evaluated {
    /// What a transaction changes, and the answer then; the answer alone if it changes nothing.
    pub(crate) fn edit(edits: Vec<Edit>, reply: RangeReply) -> Self {
        if edits.is_empty() { Self::Respond(reply) } else { Self::Propose(Command::Edit(edits), reply) }
    }
}

/// Bytes of rows that one piece of a range delete looks at: its turn is everybody's.
pub(crate) const PIECE_BYTES: u64 = 4 << 20;

/// Evaluates a read.
pub(crate) fn read(reader: &dyn Reader, read: &Read, window: ReadWindow) -> Result<RangeReply, EvalError> {
    let answer = match read {
        Read::Get { key } => mvcc::get(reader, key, window).map(Reply::Get),
        Read::Scan { span, reverse, rows_max, bytes_max } => {
            let bounds = ScanBounds { reverse: *reverse, rows_max: *rows_max, bytes_max: *bytes_max };
            mvcc::scan(reader, span, window, bounds).map(Reply::Scan)
        }
        // The pledge is in the leader's memory (`replica/gc`).
        Read::Protect { .. } => Ok(Reply::Protected),
    };
    match answer {
        Ok(reply) => Ok(RangeReply { timestamp: window.at, reply }),
        Err(MvccError::Uncertain { key, existing }) => {
            Err(EvalError::Rejected(RangeError::Uncertain { key, read: window.at, existing }))
        }
        Err(MvccError::Engine(error)) => Err(error.into()),
    }
}

/// Evaluates a write at or above `floor`, which lies above every read of its keys. `now` is the leaseholder's clock.
pub(crate) fn write(
    reader: &dyn Reader,
    id: RequestId,
    write: &Write,
    floor: Timestamp,
    now: Timestamp,
    before: WriteHint,
) -> Result<Evaluated, EvalError> {
    check_issue_time(id, floor)?;
    let blind = |changes| match before {
        WriteHint::SkipRead(newest) => Ok(propose(floor.max(newest.next()), changes, WriteResult::Done)),
        _ => blind(reader, id, floor, changes, before),
    };
    match write {
        Write::Put { key, value } => blind(vec![(key.clone(), Some(value.clone()))]),
        Write::Delete { key } => blind(vec![(key.clone(), None)]),
        Write::Batch { ops } => blind(checked(ops)?),
        Write::CompareAndSwap { key, expected, new } => {
            swap(reader, id, floor, key, expected.as_ref(), new.as_ref(), before)
        }
        Write::Increment(Increment { key, by }) => increment(reader, id, floor, key, *by, before),
        Write::DeleteRange { span, keys_max } => delete_range(reader, id, floor, span, *keys_max),
        Write::ConditionalTxn(whole) => {
            let Done { timestamp, changes, dedup_record, result } =
                conditional::evaluate(reader, id, whole, floor, now, before)?;
            let reply = done(timestamp, result);
            Ok(if changes.is_empty() {
                Evaluated::Respond(reply)
            } else {
                Evaluated::Propose(Command::Write(Versions { timestamp, changes, dedup_record }), reply)
            })
        }
        Write::PutMeta { key, descriptor } => {
            let newest = mvcc::newest(reader, key)?;
            let known = newest
                .as_ref()
                .and_then(|version| version.value.as_deref())
                .map(RangeDescriptor::decode)
                .transpose()?;
            if known.is_some_and(|known| known.generation >= descriptor.generation) {
                return Ok(Evaluated::Respond(done(floor, WriteResult::Done)));
            }
            blind(vec![(key.clone(), Some(descriptor.encode()))])
        }
    }
}

/// Versions are written at or above `floor`; the id of one that was born later would not be looked for there.
pub(crate) fn check_issue_time(id: RequestId, floor: Timestamp) -> Result<(), EvalError> {
    let timestamp = birth(id);
    if timestamp < floor.plus(ISSUE_TIME_SLACK) {
        return Ok(());
    }
    Err(EvalError::Rejected(RangeError::FutureTimestamp { timestamp }))
}

fn done(timestamp: Timestamp, result: WriteResult) -> RangeReply {
    RangeReply { timestamp, reply: Reply::Write(result) }
}

fn propose(timestamp: Timestamp, changes: Vec<(Key, Option<Bytes>)>, result: WriteResult) -> Evaluated {
    let versions = Versions { timestamp, changes, dedup_record: None };
    Evaluated::Propose(Command::Write(versions), done(timestamp, result))
}

/// The changes of a batch, by key.
fn checked(ops: &[BatchOp]) -> Result<Vec<(Key, Option<Bytes>)>, EvalError> {
    let mut changes: Vec<_> = ops
        .iter()
        .map(|op| match op {
            BatchOp::Put { key, value } => (key.clone(), Some(value.clone())),
            BatchOp::Delete { key } => (key.clone(), None),
        })
        .collect();
    changes.sort_by(|a, b| a.0.cmp(&b.0));
    let what = if changes.is_empty() {
        "a batch is empty: write at least one key"
    } else if changes.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        "a batch names a key twice: write each key once"
    } else {
        return Ok(changes);
    };
    Err(EvalError::Rejected(RangeError::Invalid { message: what.to_owned() }))
}

/// Writes that look at nothing but their own repetition.
fn blind(
    reader: &dyn Reader,
    id: RequestId,
    floor: Timestamp,
    changes: Vec<(Key, Option<Bytes>)>,
    before: WriteHint,
) -> Result<Evaluated, EvalError> {
    let mut timestamp = floor;
    for (key, _) in &changes {
        // Each version of a batch carries the id: the first key tells of all.
        let newest = match look(reader, key, id, floor, before)? {
            Looked::Done(version) => return Ok(Evaluated::Respond(done(version.timestamp, WriteResult::Done))),
            Looked::Newest(newest) => newest,
        };
        timestamp = newest.map_or(timestamp, |version| timestamp.max(version.timestamp.next()));
    }
    Ok(propose(timestamp, changes, WriteResult::Done))
}

fn swap(
    reader: &dyn Reader,
    id: RequestId,
    floor: Timestamp,
    key: &Key,
    expected: Option<&Bytes>,
    new: Option<&Bytes>,
    before: WriteHint,
) -> Result<Evaluated, EvalError> {
    let newest = match look(reader, key, id, floor, before)? {
        Looked::Done(version) => return Ok(Evaluated::Respond(done(version.timestamp, WriteResult::Done))),
        Looked::Newest(newest) => newest,
    };
    let timestamp = newest.as_ref().map_or(floor, |version| floor.max(version.timestamp.next()));
    let actual = newest.and_then(|version| version.value);
    if actual.as_ref() != expected {
        return Ok(Evaluated::Respond(done(timestamp, WriteResult::ConditionFailed { actual })));
    }
    Ok(propose(timestamp, vec![(key.clone(), new.cloned())], WriteResult::Done))
}

fn delete_range(
    reader: &dyn Reader,
    id: RequestId,
    floor: Timestamp,
    span: &KeySpan,
    keys_max: u64,
) -> Result<Evaluated, EvalError> {
    if let Some(answer) = reader.get(&physical::finished(&span.start, id))? {
        if TxnDedupRecord::has_version_tag(&answer) {
            return Err(conditional::used_otherwise(id));
        }
        return Ok(Evaluated::Respond(decode_finished(&answer, &span.end)?));
    }
    let bounds = ScanBounds { reverse: false, rows_max: keys_max.max(1), bytes_max: PIECE_BYTES };
    let found = mvcc::scan(reader, span, ReadWindow::exactly(Timestamp::MAX), bounds);
    let found = found.map_err(|error| EvalError::Engine(error.to_string()))?;
    let timestamp = found.rows.iter().map(|row| row.timestamp.next()).fold(floor, Timestamp::max);
    let keys = found.rows.len() as u64;
    let reply = done(timestamp, WriteResult::Deleted { keys, resume: found.resume });
    let changes = found.rows.into_iter().map(|row| (row.key, None)).collect();
    let dedup_record = Some((span.start.clone(), encode_finished(&reply, &span.end)));
    Ok(Evaluated::Propose(Command::Write(Versions { timestamp, changes, dedup_record }), reply))
}

/// Keeps where the piece ended. A retry may ask for a shorter piece, if the range was cut meanwhile: it then goes on behind
/// what the first try removed, and not where its own piece ends, which would remove what was written there since.
fn encode_finished(reply: &RangeReply, end: &Key) -> Bytes {
    let record = RecordWriter::new(FINISHED_VERSION).timestamp(reply.timestamp);
    let Reply::Write(WriteResult::Deleted { keys, resume }) = &reply.reply else {
        return record.u64(0).bytes(end.as_bytes()).finish().into();
    };
    record.u64(*keys).bytes(resume.as_ref().unwrap_or(end).as_bytes()).finish().into()
}

fn decode_finished(bytes: &[u8], end: &Key) -> Result<RangeReply, RecordError> {
    let mut record = RecordReader::new("finished request", FINISHED_VERSION, bytes)?;
    let (timestamp, keys, done_to) = (record.timestamp()?, record.u64()?, Key::new(record.bytes()?.to_vec()));
    record.end()?;
    let resume = (done_to != *end).then_some(done_to);
    Ok(done(timestamp, WriteResult::Deleted { keys, resume }))
}

/// When the intention was born, by its client's clock.
fn birth(id: RequestId) -> Timestamp {
    Timestamp::from_wall(id.issued_ms().saturating_mul(1_000_000))
}

/// An earlier try of a request lies above this.
pub(crate) fn attempts_lower_bound(id: RequestId) -> Timestamp {
    birth(id).minus(ISSUE_TIME_SLACK)
}

/// When an earlier try of the request wrote the key.
pub(crate) fn earlier_attempt(
    reader: &dyn Reader,
    key: &Key,
    id: RequestId,
    now: Timestamp,
) -> Result<Option<Timestamp>, EvalError> {
    Ok(match look(reader, key, id, now, WriteHint::Unknown)? {
        Looked::Done(version) => Some(version.timestamp),
        Looked::Newest(_) => None,
    })
}

/// What a write finds at its key.
enum Looked {
    /// What an earlier try of the request wrote.
    Done(Version),
    /// There was none; the newest version.
    Newest(Option<Version>),
}

/// One look, unless an earlier try may have been done and the key was written since the request was born.
fn look(reader: &dyn Reader, key: &Key, id: RequestId, now: Timestamp, before: WriteHint) -> Result<Looked, EvalError> {
    let newest = mvcc::newest(reader, key)?;
    if before != WriteHint::Unknown
        || newest.as_ref().is_none_or(|version| version.timestamp <= attempts_lower_bound(id))
    {
        return Ok(Looked::Newest(newest));
    }
    // So late nobody should ask again, and the key may have got millions of versions meanwhile.
    let oldest = now.minus(RETRY_WINDOW);
    let passed_max = if birth(id) < oldest { mvcc::SCAN_BUDGET_BYTES } else { usize::MAX };
    match mvcc::find_request(reader, key, id, attempts_lower_bound(id), passed_max)? {
        Search::Found(version) => Ok(Looked::Done(version)),
        Search::NotFound => Ok(Looked::Newest(newest)),
        Search::BudgetExceeded => Err(EvalError::TooOld(oldest)),
    }
}

/// A counter's value.
pub(crate) fn number(key: &Key, value: Option<&Bytes>) -> Result<i64, EvalError> {
    let Some(value) = value else { return Ok(0) };
    let bytes: Result<[u8; 8], _> = value[..].try_into();
    bytes.map(i64::from_be_bytes).map_err(|_| {
        let what =
            format!("{key} holds {} bytes, and a counter is 8 bytes, big-endian: set it to one first", value.len());
        EvalError::Rejected(RangeError::Invalid { message: what })
    })
}

/// What a counter holds after an addition.
pub(crate) fn sum(key: &Key, value: i64, by: i64) -> Result<i64, EvalError> {
    value.checked_add(by).ok_or_else(|| {
        let what = format!("{key} holds {value}, and adding {by} leaves the 64 bits of a counter");
        EvalError::Rejected(RangeError::Invalid { message: what })
    })
}

fn increment(
    reader: &dyn Reader,
    id: RequestId,
    floor: Timestamp,
    key: &Key,
    by: i64,
    before: WriteHint,
) -> Result<Evaluated, EvalError> {
    let newest = match look(reader, key, id, floor, before)? {
        Looked::Done(version) => {
            let value = number(key, version.value.as_ref())?;
            return Ok(Evaluated::Respond(done(version.timestamp, WriteResult::Number(value))));
        }
        Looked::Newest(newest) => newest,
    };
    let timestamp = newest.as_ref().map_or(floor, |version| floor.max(version.timestamp.next()));
    let value = sum(key, number(key, newest.and_then(|version| version.value).as_ref())?, by)?;
    let bytes = Bytes::copy_from_slice(&value.to_be_bytes());
    Ok(propose(timestamp, vec![(key.clone(), Some(bytes))], WriteResult::Number(value)))
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Cursor, Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::keys;

    use super::*;

    /// An engine that nobody walks over.
    struct Still(MemoryEngine);

    impl Reader for Still {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
            self.0.get(key)
        }

        fn cursor<'a>(&'a self, _: &[u8], _: &[u8]) -> Box<dyn Cursor + 'a> {
            panic!("versions are walked over")
        }

        fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
            self.0.first_in_prefix(seek, upper)
        }
    }

    #[test]
    fn an_increment_that_is_known_to_be_new_looks_at_the_newest_version_alone() {
        let (engine, n, now) = (MemoryEngine::new(), keys::user(b"n"), Timestamp::from_wall(7));
        let mut batch = WriteBatch::default();
        mvcc::write(&mut batch, &n, now, Some(&5i64.to_be_bytes()), None);
        engine.write(&batch).unwrap();
        let increment = Write::Increment(Increment { key: n, by: 1 });
        let evaluated = write(&Still(engine), RequestId::new(0, 1, 1), &increment, now, now, WriteHint::FirstAttempt);
        let Ok(Evaluated::Propose(_, reply)) = evaluated else { panic!("{evaluated:?}") };
        assert_eq!(reply.reply, Reply::Write(WriteResult::Number(6)));
    }

    #[test]
    fn a_repeated_piece_that_became_shorter_goes_on_behind_what_was_removed() {
        let (m, z) = (keys::user(b"m"), keys::user(b"z"));
        let reply = done(Timestamp::from_wall(7), WriteResult::Deleted { keys: 3, resume: None });
        let record = encode_finished(&reply, &z);
        assert_eq!(decode_finished(&record, &z), Ok(reply));
        let Ok(RangeReply { reply: Reply::Write(WriteResult::Deleted { resume, .. }), .. }) =
            decode_finished(&record, &m)
        else {
            panic!("it reads back");
        };
        assert_eq!(resume, Some(z));
    }
}
