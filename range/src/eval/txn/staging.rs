//! Evaluates a write that also sets its transaction's record to STAGING (docs/design/transactions.md, "Parallel
//! commit").
//!
//! The write and the record update are evaluated like two separate requests, and proposed as one Raft command. The only
//! difference is that the record is not updated while the write waits, or if it fails. For transaction recovery, that
//! is the same as a delayed or lost request to stage the record.
//!
//! The record is staged even if an intent is written above the staged timestamp. The transaction is then not implicitly
//! committed, and its coordinator must commit explicitly. Readers cannot raise the minimum commit timestamp of a
//! STAGING transaction, so they cannot make that commit fail as too low.

use flotilla_storage::engine::Reader;
use flotilla_types::{Outcome, RangeError, Reply, Timestamp, TxnHeader, TxnRejection};

use super::record::{Decision, RecordContext};
use crate::codec::command::Command;
use crate::eval::outcome::{EvalError, Evaluated};

/// Evaluates `write`, and also stages the record if `header.staging` is set. The caller holds the record's latches.
///
/// The record is read first, so that a request of an ended transaction neither waits for locks nor leaves intents.
pub(crate) fn evaluate(
    record: &RecordContext,
    reader: &dyn Reader,
    header: &TxnHeader,
    write: impl FnOnce() -> Result<Evaluated, EvalError>,
) -> Result<Evaluated, EvalError> {
    let Some(staging) = &header.staging else { return write() };
    // `commit_min` is the lowest commit timestamp that a reader's push still allows, or zero if no push interferes.
    let (record_edits, commit_min) = match record.decide(reader, &staging.record_op(header)) {
        Ok(Decision::Evaluated(Evaluated::Propose(Command::Edit(edits), _))) => (edits, Timestamp::ZERO),
        Ok(Decision::Evaluated(Evaluated::Respond(reply))) => match reply.reply {
            // A duplicate request: the record is already staged.
            Reply::Staged => (Vec::new(), Timestamp::ZERO),
            Reply::Ended(Outcome::Aborted) => return Err(RangeError::Txn(TxnRejection::Aborted).into()),
            // The transaction has already committed.
            _ => return Ok(Evaluated::Respond(reply)),
        },
        Ok(other) => unreachable!("staging a record was decided as {other:?}"),
        // A reader has pushed the transaction above the requested timestamp, so the record is not staged. The intents
        // are still needed for the explicit commit at a later timestamp.
        Err(EvalError::Rejected(RangeError::Txn(TxnRejection::Pushed { above }))) => (Vec::new(), above.next()),
        Err(error) => return Err(error),
    };
    let (mut edits, mut reply) = match write()? {
        Evaluated::Propose(Command::Edit(edits), reply) => (edits, reply),
        Evaluated::Respond(reply) => (Vec::new(), reply),
        // The write has to wait, for example for a lock. The record is evaluated again with it.
        waits => return Ok(waits),
    };
    // `locked` is the timestamp of the intents. Raising it reports the push, so the coordinator commits explicitly.
    if let Reply::Txn { locked: Some(locked), .. } = &mut reply.reply {
        *locked = commit_min.max(*locked);
    }
    edits.extend(record_edits);
    Ok(Evaluated::edit(edits, reply))
}
