//! Evaluates the reads and writes of a restore job (docs/design/durability.md, "Offline ranges").
//!
//! Only the job writes to an offline range, so a repeated operation is harmless, and none of them searches for an
//! earlier attempt. Each one waits for the locks that transactions acquired in its span before the range went offline.
//! The caller checks the range's restore state.

use bytes::Bytes;
use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc;
use flotilla_types::{
    Key, KeySpan, LockRecord, RangeError, RangeReply, Reply, RestoreOp, ScanResult, Strength, Timestamp, WriteResult,
};

use super::outcome::{EvalError, Evaluated};
use super::txn::conflicts;
use super::txn::lock_view::LockView;
use crate::codec::command::Command;

/// Maximum number of keys that one `Clear` deletes. This bounds the size of the Raft entry.
const CLEAR_KEYS_MAX: u64 = 2048;

/// Evaluates any operation except a phase change, on the reader of `locks`. `floor` is the minimum write timestamp.
/// `newest` is an upper bound for the timestamps of the range's versions, if the leader knows one.
pub(crate) fn evaluate(
    locks: LockView<'_>,
    op: &RestoreOp,
    floor: Timestamp,
    newest: Option<Timestamp>,
) -> Result<Evaluated, EvalError> {
    let Some(span) = op.span() else { unreachable!("admission rejects requests without keys") };
    let blockers = conflicts::for_span_write(locks, &span)?;
    if !blockers.is_empty() {
        return Ok(Evaluated::Blocked(blockers));
    }
    match op {
        RestoreOp::Load { rows, .. } => load(locks.reader, rows, floor, newest),
        RestoreOp::FirstRow(_) => {
            let reply = Reply::Scan(super::scan_newest(locks.reader, &span, 1)?);
            Ok(Evaluated::Respond(RangeReply::new(floor, reply)))
        }
        RestoreOp::Clear(_) => {
            let (versions, reply) = super::delete_chunk(locks.reader, floor, &span, CLEAR_KEYS_MAX)?;
            Ok(Evaluated::Propose(Command::Write(versions), reply))
        }
        RestoreOp::SetPhase { .. } => unreachable!("a phase change does not read the engine"),
    }
}

/// Waits for the intents in the first page of `span`, whose range is read-only. Other locks lead to no write, and a
/// session can hold them for ever.
pub(crate) fn await_intents(locks: LockView<'_>, span: &KeySpan, now: Timestamp) -> Result<Evaluated, EvalError> {
    let mut page = ScanResult::default();
    let conflict = |key: &Key, lock: &LockRecord| {
        conflicts::blocking_lock(key, lock, None, Strength::Exclusive).filter(|_| lock.is_intent())
    };
    let blockers = conflicts::in_span(locks, span, false, &mut page, conflict)?;
    Ok(if blockers.is_empty() {
        Evaluated::Respond(RangeReply::new(now, Reply::Scan(page)))
    } else {
        Evaluated::Blocked(blockers)
    })
}

/// Writes `rows` above all versions of their keys. An MVCC tombstone from a leader whose clock was ahead could
/// otherwise hide a row.
fn load(
    reader: &dyn Reader,
    rows: &[(Key, Option<Bytes>)],
    floor: Timestamp,
    newest: Option<Timestamp>,
) -> Result<Evaluated, EvalError> {
    // The latch and the check of the range's bounds covered only the span from the first key to the last.
    if !rows.is_sorted_by(|a, b| a.0 < b.0) {
        let message = "the rows to restore are not in ascending key order, or contain a key twice".to_owned();
        return Err(RangeError::Invalid { message }.into());
    }
    let newest = newest.map_or_else(|| read_newest(reader, rows), Ok)?;
    Ok(super::propose(floor.max(newest.next()), rows.to_vec(), WriteResult::Done))
}

/// Returns the highest timestamp at which a key of `rows` has a version, or zero if none has one.
fn read_newest(reader: &dyn Reader, rows: &[(Key, Option<Bytes>)]) -> Result<Timestamp, EvalError> {
    rows.iter().try_fold(Timestamp::ZERO, |newest, (key, _)| {
        Ok(mvcc::newest(reader, key)?.map_or(newest, |version| newest.max(version.timestamp)))
    })
}
