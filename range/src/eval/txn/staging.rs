//! A write that also stages its transaction's record (docs/design/transactions.md, "Parallel commit").
//!
//! The write and the staging are each evaluated as if they had arrived alone, and share one command. The only new rule
//! is that the record stays as it is while the write waits, or if it fails. For recovery, that is the same as a delayed
//! or lost staging request.
//!
//! The record is staged even if an intent lands above the staged timestamp, so that readers cannot push the explicit
//! commit that follows.

use flotilla_storage::engine::Reader;
use flotilla_types::{Outcome, RangeError, Reply, Timestamp, TxnHeader, TxnRejection};

use super::record::{Decision, RecordContext};
use crate::codec::command::Command;
use crate::eval::outcome::{EvalError, Evaluated};

/// Evaluates `write`, and adds the staging that `header` carries, if any. The caller holds the record's latches.
///
/// The record is read first, so that a request of an ended transaction neither waits for locks nor leaves intents.
pub(crate) fn evaluate(
    record: &RecordContext,
    reader: &dyn Reader,
    header: &TxnHeader,
    write: impl FnOnce() -> Result<Evaluated, EvalError>,
) -> Result<Evaluated, EvalError> {
    let Some(staging) = &header.staging else { return write() };
    let (record_edits, commit_min) = match record.decide(reader, &staging.record_op(header)) {
        Ok(Decision::Evaluated(Evaluated::Propose(Command::Edit(edits), _))) => (edits, Timestamp::ZERO),
        Ok(Decision::Evaluated(Evaluated::Respond(reply))) => match reply.reply {
            Reply::Staged => (Vec::new(), Timestamp::ZERO),
            Reply::Ended(Outcome::Aborted) => return Err(RangeError::Txn(TxnRejection::Aborted).into()),
            _ => return Ok(Evaluated::Respond(reply)),
        },
        Ok(other) => unreachable!("staging a record was decided as {other:?}"),
        // The intents are still needed, for an explicit commit above the push.
        Err(EvalError::Rejected(RangeError::Txn(TxnRejection::Pushed { above }))) => (Vec::new(), above.next()),
        Err(error) => return Err(error),
    };
    let (mut edits, mut reply) = match write()? {
        Evaluated::Propose(Command::Edit(edits), reply) => (edits, reply),
        Evaluated::Respond(reply) => (Vec::new(), reply),
        waits => return Ok(waits),
    };
    if let Reply::Txn { locked: Some(locked), .. } = &mut reply.reply {
        *locked = commit_min.max(*locked);
    }
    edits.extend(record_edits);
    Ok(Evaluated::edit(edits, reply))
}
