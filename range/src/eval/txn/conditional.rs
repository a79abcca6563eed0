//! One-phase commit of a conditional transaction whose keys are all in one range.
//!
//! The transaction is evaluated in one step, at a single timestamp above all existing versions of its keys. It takes no
//! locks and has no transaction record (docs/design/transactions.md, "Ways to commit").

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_storage::engine::Reader;
use flotilla_storage::{keys, mvcc};
use flotilla_types::{
    ConditionalOp, ConditionalTxn, Key, Outcome, RangeError, RequestId, Row, Timestamp, TxnDedupRecord, TxnId,
    WriteResult,
};

use crate::eval::counter::{checked_add, decode_counter};
use crate::eval::dedup::{earlier_attempt, request_id_reused};
use crate::eval::outcome::EvalError;
use crate::eval::recent_writes::WriteHint;
use crate::eval::request_index::RequestIndex;

/// The result of evaluating a conditional transaction.
pub(crate) struct Executed {
    /// The commit timestamp.
    pub(crate) timestamp: Timestamp,
    /// The versions to write. Empty if the transaction only read, or if an earlier attempt was applied.
    pub(crate) changes: Vec<(Key, Option<Bytes>)>,
    /// Anchor key and dedup record, from which a retry learns which branch was taken.
    pub(crate) dedup_record: Option<(Key, Bytes)>,
    pub(crate) result: WriteResult,
}

/// The transaction's view of its keys: its own writes on top of the stored rows.
struct View {
    /// The newest stored row of each key. `None` if there is none, or if the transaction only writes the key.
    before: BTreeMap<Key, Option<Row>>,
    /// The transaction's own writes so far. `None` is a deletion.
    after: BTreeMap<Key, Option<Bytes>>,
}

impl View {
    fn row(&self, key: &Key, now: Timestamp) -> Option<Row> {
        match self.after.get(key) {
            Some(value) => value.clone().map(|value| Row { key: key.clone(), value, timestamp: now }),
            None => self.before.get(key).cloned().flatten(),
        }
    }
}

/// Evaluates a conditional transaction at or above `floor`. `now` is stored as the end time in the dedup record.
/// `WriteHint::SkipRead` is valid only for a transaction that reads nothing.
pub(crate) fn evaluate(
    reader: &dyn Reader,
    requests: &RequestIndex,
    id: RequestId,
    conditional: &ConditionalTxn,
    floor: Timestamp,
    now: Timestamp,
    hint: WriteHint,
) -> Result<Executed, EvalError> {
    let mut view = View { before: BTreeMap::new(), after: BTreeMap::new() };
    let (mut timestamp, mut bytes) = (floor, 0);
    let read_keys = conditional.read_keys();
    let keys = if let WriteHint::SkipRead(newest) = hint {
        timestamp = timestamp.max(newest.next());
        None
    } else if hint == WriteHint::Unknown
        && let Some(done) = earlier_result(reader, requests, id, conditional, now)?
    {
        return Ok(done);
    } else {
        Some(conditional.keys())
    };
    for key in keys.into_iter().flatten() {
        if view.before.contains_key(key) {
            continue;
        }
        let newest = mvcc::newest(reader, key)?;
        if let Some(version) = &newest {
            timestamp = timestamp.max(version.timestamp.next());
        }
        let row = newest.filter(|_| read_keys.contains(key)).and_then(|version| version.into_row(key.clone()));
        bytes += row.as_ref().map_or(0, |row| row.value.len());
        check_size(bytes)?;
        view.before.insert(key.clone(), row);
    }
    let mut compares = conditional.compares.iter();
    let succeeded = compares.all(|compare| view.row(&compare.key, timestamp).map(|row| row.value) == compare.expected);
    let mut rows = Vec::new();
    for step in conditional.branch(succeeded) {
        rows.push(match step {
            ConditionalOp::Get(key) => view.row(key, timestamp),
            ConditionalOp::Write(key, value) => {
                view.after.insert(key.clone(), value.clone());
                None
            }
            ConditionalOp::Increment(key, by) => {
                let before = view.row(key, timestamp).map(|row| row.value);
                let bytes = Bytes::copy_from_slice(
                    &checked_add(key, decode_counter(key, before.as_ref())?, *by)?.to_be_bytes(),
                );
                view.after.insert(key.clone(), Some(bytes.clone()));
                Some(Row { key: key.clone(), value: bytes, timestamp })
            }
        });
    }
    check_size(rows.iter().flatten().map(|row| row.value.len()).sum())?;
    let succeeded = (!conditional.compares.is_empty()).then_some(succeeded);
    let changes: Vec<_> = view.after.into_iter().collect();
    // Without comparisons, every attempt writes the same keys, so their versions are enough to detect a retry.
    let needs_record = succeeded.is_some() && !changes.is_empty();
    let dedup_record = if needs_record { anchor(conditional) } else { None }.map(|anchor| {
        let outcome = Outcome::Committed { at: timestamp };
        let (txn, ignored) = (TxnId::from(id), Vec::new());
        let record = TxnDedupRecord { outcome, txn, end: now, ignored, succeeded, aborted_by: None };
        (anchor.clone(), record.encode())
    });
    Ok(Executed {
        timestamp,
        changes,
        dedup_record,
        result: WriteResult::ConditionalTxn { succeeded, rows: Some(rows) },
    })
}

fn check_size(bytes: usize) -> Result<(), EvalError> {
    if bytes <= ConditionalTxn::READ_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "the transaction reads more than {} bytes: read fewer keys per transaction",
        ConditionalTxn::READ_BYTES_MAX
    );
    Err(EvalError::Rejected(RangeError::Invalid { message }))
}

/// Returns the key of the dedup record. A multi-range transaction uses the same anchor, so a retry finds the record
/// whichever way the earlier attempt committed.
fn anchor(conditional: &ConditionalTxn) -> Option<&Key> {
    conditional.keys().min()
}

/// Returns the result of an earlier attempt, if one committed.
fn earlier_result(
    reader: &dyn Reader,
    requests: &RequestIndex,
    id: RequestId,
    conditional: &ConditionalTxn,
    now: Timestamp,
) -> Result<Option<Executed>, EvalError> {
    let done = |timestamp, succeeded| {
        let result = WriteResult::ConditionalTxn { succeeded, rows: None };
        Some(Executed { timestamp, changes: Vec::new(), dedup_record: None, result })
    };
    if conditional.compares.is_empty() {
        let Some(written) = conditional.success.iter().find(|step| step.writes()) else { return Ok(None) };
        return Ok(earlier_attempt(reader, requests, written.key(), id, now)?.and_then(|at| done(at, None)));
    }
    let Some(anchor) = anchor(conditional) else { return Ok(None) };
    let Some(record) = reader.get(&keys::dedup_record(anchor, id))? else { return Ok(None) };
    if !TxnDedupRecord::is_txn_dedup_record(&record) {
        return Err(request_id_reused(id));
    }
    let TxnDedupRecord { outcome, succeeded, .. } = TxnDedupRecord::decode(&record)?;
    Ok(if let Outcome::Committed { at } = outcome { done(at, succeeded) } else { None })
}
