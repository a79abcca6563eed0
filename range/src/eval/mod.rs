//! Request evaluation: computes the response to a read, and the command and response for a write.
//!
//! Evaluation changes no state, except in `sequence`. Writes are evaluated on the leaseholder, under latches, against a
//! reader that reflects all earlier writes of their keys. This module handles non-transactional requests and `txn`
//! handles transactions. Both use the result types in `outcome` and the helpers in `dedup` and `counter`.
//!
//! A write takes effect at most once. A retry finds the result of the earlier attempt by its request id and returns the
//! same response (docs/design/durability.md, "Requests take effect once").

pub(crate) mod bulk;
mod counter;
mod dedup;
mod outcome;
pub(crate) mod reads;
pub(crate) mod recent_writes;
pub(crate) mod request_index;
pub(crate) mod restore;
pub(crate) mod sequence;
pub(crate) mod txn;

use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::engine::Reader;
use flotilla_storage::keys as physical;
use flotilla_storage::mvcc::{self, MvccError, ReadWindow, ScanBounds, Scanner};
use flotilla_types::{
    BatchOp, Increment, Key, KeySpan, RangeDescriptor, RangeError, RangeReply, Read, RecordError, RecordReader,
    RecordWriter, Reply, RequestId, ScanResult, Timestamp, TxnDedupRecord, Write, WriteResult,
};

use crate::codec::command::{Command, Versions};
use crate::eval::counter::{checked_add, decode_counter};
pub(crate) use crate::eval::dedup::{ISSUE_TIME_SLACK, RETRY_WINDOW, attempts_lower_bound, check_issue_time};
use crate::eval::dedup::{Lookup, lookup, request_id_reused};
pub(crate) use crate::eval::outcome::{Blocker, EvalError, Evaluated};
use crate::eval::recent_writes::WriteHint;
use crate::eval::request_index::RequestIndex;
use crate::eval::sequence::{SequenceCounters, SequenceRequest};
use crate::eval::txn::conditional::{self, Executed};
use crate::eval::txn::ops::DELETE_CHUNK_BYTES;

const DEDUP_RECORD_VERSION: u8 = 1;

/// Evaluates a non-transactional read. The caller checks for conflicting locks.
pub(crate) fn read(
    reader: &dyn Reader,
    scanner: &Scanner,
    read: &Read,
    window: ReadWindow,
) -> Result<RangeReply, EvalError> {
    let result = match read {
        Read::Get { key } => mvcc::get(reader, key, window).map(Reply::Get),
        Read::Scan { span, reverse, rows_max, bytes_max } => {
            let bounds = ScanBounds { reverse: *reverse, rows_max: *rows_max, bytes_max: *bytes_max };
            scanner.scan(reader, span, window, bounds).map(Reply::Scan)
        }
        // The protection acknowledgement is kept in the leader's memory, by the replica's GC state.
        Read::Protect { .. } => Ok(Reply::Protected),
        // No lower limit is known without checking the intents.
        Read::LocalLimit { .. } => Ok(Reply::LocalLimit { limit: window.limit, resume: None }),
    };
    match result {
        Ok(reply) => Ok(RangeReply::new(window.at, reply)),
        Err(MvccError::Uncertain { key, existing }) => {
            Err(EvalError::Rejected(RangeError::Uncertain { key, read: window.at, existing }))
        }
        Err(MvccError::Engine(error)) => Err(error.into()),
    }
}

/// Evaluates a non-transactional write at or above `floor`, the minimum write timestamp, which is above every read of
/// its keys. `now` is the leaseholder's clock.
pub(crate) fn write(
    reader: &dyn Reader,
    requests: &RequestIndex,
    id: RequestId,
    write: &Write,
    floor: Timestamp,
    now: Timestamp,
    hint: WriteHint,
) -> Result<Evaluated, EvalError> {
    check_issue_time(id, floor)?;
    let lookup = |key: &Key| lookup(reader, requests, key, id, floor, hint);
    let blind = |changes| match hint {
        WriteHint::SkipRead(newest) => Ok(propose(floor.max(newest.next()), changes, WriteResult::Done)),
        _ => blind(lookup, floor, changes),
    };
    match write {
        Write::Put { key, value } => blind(vec![(key.clone(), Some(value.clone()))]),
        Write::Delete { key } => blind(vec![(key.clone(), None)]),
        Write::Batch { ops } => blind(validate_batch(ops)?),
        Write::CompareAndSwap { key, expected, new } => {
            Ok(compare_and_swap(lookup(key)?, floor, key, expected.as_ref(), new.as_ref()))
        }
        Write::Increment(Increment { key, by }) => increment(lookup(key)?, floor, key, *by),
        // Only a prefetch gets here. The leaseholder evaluates the request with its own counters.
        Write::Sequence { key, op } => {
            let request = SequenceRequest { reader, requests, id, key, floor, past_floor: floor, hint };
            SequenceCounters::default().evaluate(&request, *op, Duration::ZERO)
        }
        Write::DeleteRange { span, keys_max } => delete_range(reader, id, floor, span, *keys_max),
        Write::ConditionalTxn(txn) => {
            let Executed { timestamp, changes, dedup_record, result } =
                conditional::evaluate(reader, requests, id, txn, floor, now, hint)?;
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

fn done(timestamp: Timestamp, result: WriteResult) -> RangeReply {
    RangeReply::new(timestamp, Reply::Write(result))
}

fn propose(timestamp: Timestamp, changes: Vec<(Key, Option<Bytes>)>, result: WriteResult) -> Evaluated {
    let versions = Versions { timestamp, changes, dedup_record: None };
    Evaluated::Propose(Command::Write(versions), done(timestamp, result))
}

/// Validates a batch and returns its changes, sorted by key.
fn validate_batch(ops: &[BatchOp]) -> Result<Vec<(Key, Option<Bytes>)>, EvalError> {
    let mut changes: Vec<_> = ops
        .iter()
        .map(|op| match op {
            BatchOp::Put { key, value } => (key.clone(), Some(value.clone())),
            BatchOp::Delete { key } => (key.clone(), None),
        })
        .collect();
    changes.sort_by(|a, b| a.0.cmp(&b.0));
    let message = if changes.is_empty() {
        "the batch is empty: write at least one key"
    } else if changes.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        "the batch contains a key twice: write each key once"
    } else {
        return Ok(changes);
    };
    Err(EvalError::Rejected(RangeError::Invalid { message: message.to_owned() }))
}

/// Evaluates a blind write, which reads its keys only to detect an earlier attempt and to write above existing
/// versions.
fn blind(
    lookup: impl Fn(&Key) -> Result<Lookup, EvalError>,
    floor: Timestamp,
    changes: Vec<(Key, Option<Bytes>)>,
) -> Result<Evaluated, EvalError> {
    let mut timestamp = floor;
    for (key, _) in &changes {
        // Every version of a batch carries the request id, so a match on one key means that the batch was applied.
        let newest = match lookup(key)? {
            Lookup::Applied(version) => return Ok(Evaluated::Respond(done(version.timestamp, WriteResult::Done))),
            Lookup::Newest(newest) => newest,
        };
        timestamp = newest.map_or(timestamp, |version| timestamp.max(version.timestamp.next()));
    }
    Ok(propose(timestamp, changes, WriteResult::Done))
}

fn compare_and_swap(
    found: Lookup,
    floor: Timestamp,
    key: &Key,
    expected: Option<&Bytes>,
    new: Option<&Bytes>,
) -> Evaluated {
    let newest = match found {
        Lookup::Applied(version) => return Evaluated::Respond(done(version.timestamp, WriteResult::Done)),
        Lookup::Newest(newest) => newest,
    };
    let timestamp = newest.as_ref().map_or(floor, |version| floor.max(version.timestamp.next()));
    let actual = newest.and_then(|version| version.value);
    if actual.as_ref() != expected {
        return Evaluated::Respond(done(timestamp, WriteResult::ConditionFailed { actual }));
    }
    propose(timestamp, vec![(key.clone(), new.cloned())], WriteResult::Done)
}

/// Deletes one chunk of `span`, of at most `keys_max` keys. A retry cannot tell from the versions which keys the first
/// attempt deleted, so the response is stored in a dedup record at the start key.
fn delete_range(
    reader: &dyn Reader,
    id: RequestId,
    floor: Timestamp,
    span: &KeySpan,
    keys_max: u64,
) -> Result<Evaluated, EvalError> {
    if let Some(result) = reader.get(&physical::dedup_record(&span.start, id))? {
        if TxnDedupRecord::is_txn_dedup_record(&result) {
            return Err(request_id_reused(id));
        }
        return Ok(Evaluated::Respond(decode_dedup_record(&result, &span.end)?));
    }
    let (mut versions, reply) = delete_chunk(reader, floor, span, keys_max)?;
    versions.dedup_record = Some((span.start.clone(), encode_dedup_record(&reply, &span.end)));
    Ok(Evaluated::Propose(Command::Write(versions), reply))
}

/// Returns the MVCC tombstones for at most `keys_max` keys at the start of `span`, and the response.
fn delete_chunk(
    reader: &dyn Reader,
    floor: Timestamp,
    span: &KeySpan,
    keys_max: u64,
) -> Result<(Versions, RangeReply), EvalError> {
    let found = scan_newest(reader, span, keys_max.max(1))?;
    let timestamp = found.rows.iter().map(|row| row.timestamp.next()).fold(floor, Timestamp::max);
    let keys = found.rows.len() as u64;
    let reply = done(timestamp, WriteResult::Deleted { keys, resume: found.resume });
    let changes = found.rows.into_iter().map(|row| (row.key, None)).collect();
    Ok((Versions { timestamp, changes, dedup_record: None }, reply))
}

/// Scans one chunk of `span` for keys whose newest version has a value, whatever its timestamp.
fn scan_newest(reader: &dyn Reader, span: &KeySpan, rows_max: u64) -> Result<ScanResult, EvalError> {
    let bounds = ScanBounds { reverse: false, rows_max, bytes_max: DELETE_CHUNK_BYTES };
    mvcc::scan(reader, span, ReadWindow::exactly(Timestamp::MAX), bounds).map_err(|error| match error {
        MvccError::Engine(error) => EvalError::from(error),
        MvccError::Uncertain { .. } => unreachable!("no version is above the highest timestamp"),
    })
}

/// Encodes the dedup record of a `DeleteRange`, including the key at which the chunk ended. After a split, a retry may
/// cover a shorter span. It must resume after the keys that the first attempt deleted, not at its own end key, or it
/// would delete values written there since.
fn encode_dedup_record(reply: &RangeReply, end: &Key) -> Bytes {
    let record = RecordWriter::new(DEDUP_RECORD_VERSION).timestamp(reply.timestamp);
    let Reply::Write(WriteResult::Deleted { keys, resume }) = &reply.reply else {
        return record.u64(0).bytes(end.as_bytes()).finish().into();
    };
    record.u64(*keys).bytes(resume.as_ref().unwrap_or(end).as_bytes()).finish().into()
}

fn decode_dedup_record(bytes: &[u8], end: &Key) -> Result<RangeReply, RecordError> {
    let mut record = RecordReader::new("dedup record", DEDUP_RECORD_VERSION, bytes)?;
    let (timestamp, keys, deleted_until) = (record.timestamp()?, record.u64()?, Key::new(record.bytes()?.to_vec()));
    record.end()?;
    let resume = (deleted_until != *end).then_some(deleted_until);
    Ok(done(timestamp, WriteResult::Deleted { keys, resume }))
}

fn increment(found: Lookup, floor: Timestamp, key: &Key, by: i64) -> Result<Evaluated, EvalError> {
    let newest = match found {
        Lookup::Applied(version) => {
            let value = decode_counter(key, version.value.as_ref())?;
            return Ok(Evaluated::Respond(done(version.timestamp, WriteResult::Number(value))));
        }
        Lookup::Newest(newest) => newest,
    };
    let timestamp = newest.as_ref().map_or(floor, |version| floor.max(version.timestamp.next()));
    let value = checked_add(key, decode_counter(key, newest.and_then(|version| version.value).as_ref())?, by)?;
    let bytes = Bytes::copy_from_slice(&value.to_be_bytes());
    Ok(propose(timestamp, vec![(key.clone(), Some(bytes))], WriteResult::Number(value)))
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Cursor, Engine, EngineError, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::keys;

    use super::*;

    /// An engine that panics when a cursor is opened.
    struct NoCursors(MemoryEngine);

    impl Reader for NoCursors {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
            self.0.get(key)
        }

        fn cursor<'a>(&'a self, _: &[u8], _: &[u8]) -> Box<dyn Cursor + 'a> {
            panic!("evaluation must not iterate over versions")
        }

        fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
            self.0.first_in_prefix(seek, upper)
        }
    }

    #[test]
    fn first_attempt_of_increment_reads_only_the_newest_version() {
        let (engine, n, now) = (MemoryEngine::new(), keys::user(b"n"), Timestamp::from_wall(7));
        let mut batch = WriteBatch::default();
        mvcc::write(&mut batch, &n, now, Some(&5i64.to_be_bytes()), None);
        engine.write(&batch).unwrap();
        let increment = Write::Increment(Increment { key: n, by: 1 });
        let (id, requests) = (RequestId::new(0, 1, 1), RequestIndex::default());
        let evaluated = write(&NoCursors(engine), &requests, id, &increment, now, now, WriteHint::FirstAttempt);
        let Ok(Evaluated::Propose(_, reply)) = evaluated else { panic!("{evaluated:?}") };
        assert_eq!(reply.reply, Reply::Write(WriteResult::Number(6)));
    }

    #[test]
    fn retried_delete_range_resumes_after_the_deleted_keys() {
        let (m, z) = (keys::user(b"m"), keys::user(b"z"));
        let reply = done(Timestamp::from_wall(7), WriteResult::Deleted { keys: 3, resume: None });
        let record = encode_dedup_record(&reply, &z);
        assert_eq!(decode_dedup_record(&record, &z), Ok(reply));
        let Ok(RangeReply { reply: Reply::Write(WriteResult::Deleted { resume, .. }), .. }) =
            decode_dedup_record(&record, &m)
        else {
            panic!("the dedup record must decode");
        };
        assert_eq!(resume, Some(z));
    }
}
