//! One-phase commit of an interactive transaction (docs/design/transactions.md, "One-phase commit").
//!
//! One command writes the transaction's buffered writes as versions, resolves the locks that it holds, and stores its
//! outcome in a dedup record. It is the local commit of `record`, without the intents that would precede it:
//!
//! 1. The record must allow a commit. If the transaction has ended, the response is its outcome, so a duplicate of the
//!    request writes nothing.
//! 2. No other transaction may hold a conflicting lock on a written key.
//! 3. The commit timestamp is the lowest one at which all writes, and the commit itself, are allowed.
//! 4. If that is above the read timestamp of a SERIALIZABLE transaction, its reads are refreshed here, under the same
//!    latches. Readers therefore cannot keep pushing the commit timestamp, as they could if the coordinator had to
//!    retry.
//!
//! The weaker isolation levels buffer a write only under a lock, which the caller validates, so their writes need no
//! check for newer versions. The exception is a commit with [`LockIf::Absent`], whose keys are checked in step 3.

use flotilla_storage::mvcc::{self, Changed, ReadWindow};
use flotilla_types::{
    Key, KeySpan, LockIf, LockRecord, OnePhaseCommit, Outcome, RangeError, RangeReply, Reply, ScanResult, Strength,
    Timestamp, TxnHeader, TxnRejection,
};

use super::conflicts::{self, BLOCKERS_MAX, PushedTxns};
use super::lock_view::LockView;
use super::ops::writer;
use super::record::{OnePhaseState, RecordContext};
use super::resolve;
use crate::codec::edit::Edit;
use crate::eval::outcome::{EvalError, Evaluated};
use crate::eval::reads::if_short;

/// Evaluates a one-phase commit. `floor` is the minimum write timestamp of the written keys.
///
/// If the result is a proposal above the read timestamp, the caller must record the reads in the timestamp cache.
///
/// # Errors
/// `RefreshFailed` if a committed version invalidates a read. That is final: every duplicate of the request fails too.
/// `Pushed` if the reads cannot be refreshed here, or the timestamp exceeds the request's limit. The coordinator must
/// then refresh its reads and guards. `WriteTooOld` with the first key that must be absent but exists. That is not
/// final, because the key may be deleted before a duplicate arrives.
pub(crate) fn evaluate(
    record: &RecordContext,
    locks: LockView<'_>,
    header: &TxnHeader,
    commit: &OnePhaseCommit,
    floor: Timestamp,
) -> Result<Evaluated, EvalError> {
    let (reader, meta) = (locks.reader, &header.meta);
    let reply = |outcome| RangeReply::new(record.now, Reply::Ended(outcome));
    let has_record = match record.check_one_phase(reader, meta)? {
        OnePhaseState::Open { has_record } => has_record,
        OnePhaseState::Ended(outcome) => return Ok(Evaluated::Respond(reply(outcome))),
    };
    let mut blockers = Vec::new();
    for (key, value) in &commit.writes {
        for lock in locks.on_key(key)?.iter() {
            if lock.txn.id == meta.id && lock.seq > header.seq {
                return Err(RangeError::Txn(TxnRejection::StaleWrite { key: key.clone() }).into());
            }
            blockers.extend(conflicts::blocking_lock(key, lock, Some(meta.id), Strength::of_write(value.as_ref())));
        }
        if blockers.len() >= BLOCKERS_MAX {
            break;
        }
    }
    if !blockers.is_empty() {
        return Ok(Evaluated::Blocked(blockers));
    }
    let mut at = header.write.max(header.read).max(floor).max(record.min_commit_ts.next());
    for (key, _) in &commit.writes {
        let Some(newest) = mvcc::newest(reader, key)? else { continue };
        if header.locking.condition == LockIf::Absent && newest.value.is_some() {
            let (key, existing, other) = (key.clone(), newest.timestamp, writer(&newest));
            return Err(RangeError::Txn(TxnRejection::WriteTooOld { key, existing, other }).into());
        }
        at = at.max(newest.timestamp.next());
    }
    if commit.commit_max.is_some_and(|max| at > max) {
        return Err(pushed(at));
    }
    if header.is_serializable() && at > header.read {
        let Some(reads) = &commit.reads else { return Err(pushed(at)) };
        reads.iter().try_for_each(|span| refresh(locks, header, span, at))?;
    }
    let (outcome, mut edits) = (Outcome::Committed { at }, Vec::new());
    // Unreplicated locks need no edit. The leader drops them when it applies the dedup record.
    if locks.replicated {
        // The new versions supersede any earlier intents on their keys, so those are discarded.
        let written = commit.writes.iter().map(|(key, _)| key);
        edits.extend(resolve::keys(reader, meta.id, Outcome::Aborted, &[], written)?);
        edits.extend(resolve::keys(reader, meta.id, outcome, &header.ignored, &commit.locks)?);
    }
    let request = meta.commit_id;
    edits.extend(commit.writes.iter().cloned().map(|(key, value)| Edit::Version {
        key,
        timestamp: at,
        value,
        request,
    }));
    // The dedup record of a one-shot transaction is stored under its request id. The leader needs an edit with the
    // transaction id in order to drop the unreplicated locks.
    let drops_record = has_record || meta.is_one_shot();
    edits.extend(drops_record.then(|| Edit::DropRecord { anchor: meta.anchor.clone(), txn: meta.id }));
    edits.push(record.dedup_edit(meta, request, outcome, &header.ignored, None));
    Ok(Evaluated::edit(edits, reply(outcome)))
}

/// Checks that the transaction's read of `span` is still valid at `to`. A scan that is long or misses the caches is
/// left to the coordinator, whose refresh runs in the read pool and holds no latches.
fn refresh(locks: LockView<'_>, header: &TxnHeader, span: &KeySpan, to: Timestamp) -> Result<(), EvalError> {
    if span.is_point() {
        return check_unchanged(locks, header, span, to);
    }
    let short = if_short(locks.reader);
    match check_unchanged(LockView { reader: &short, ..locks }, header, span, to) {
        Err(EvalError::WouldBlock) => Err(pushed(to)),
        result => result,
    }
}

fn check_unchanged(locks: LockView<'_>, header: &TxnHeader, span: &KeySpan, to: Timestamp) -> Result<(), EvalError> {
    let mut checked = match mvcc::changed_in(locks.reader, span, header.read, to)? {
        Changed::First(key, version) => {
            return Err(RangeError::Txn(TxnRejection::RefreshFailed { key, other: writer(&version) }).into());
        }
        Changed::Nothing { resume } => ScanResult { resume, ..ScanResult::default() },
    };
    let (window, own, pushed_txns) = (ReadWindow::exactly(to), Some(header.meta.id), PushedTxns::default());
    let conflict = |key: &Key, lock: &LockRecord| conflicts::blocking_read(locks, key, lock, window, own, &pushed_txns);
    let intents = conflicts::in_span(locks, span, false, &mut checked, conflict)?;
    // Neither an intent, which may be rolled back, nor a span that is too large for one request is a final failure.
    if intents.is_empty() && checked.resume.is_none() { Ok(()) } else { Err(pushed(to)) }
}

fn pushed(above: Timestamp) -> EvalError {
    RangeError::Txn(TxnRejection::Pushed { above }).into()
}
