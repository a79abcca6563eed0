//! Transactions that are known as a whole and lie in one range: evaluated in one step, at one timestamp above everything that
//! they meet, without locks and without a record (docs/design/transactions.md, "Ways to commit").

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_storage::engine::Reader;
use flotilla_storage::{keys, mvcc};
use flotilla_types::{
    ConditionalOp, ConditionalTxn, Key, Outcome, RangeError, RequestId, Row, Timestamp, TxnDedupRecord, TxnId,
    WriteResult,
};

use crate::eval::recent_writes::WriteHint;
use crate::eval::{EvalError, earlier_attempt, number, sum};

/// What a transaction comes to.
pub(crate) struct Done {
    pub(crate) timestamp: Timestamp,
    /// Nothing if it only read, or was done before.
    pub(crate) changes: Vec<(Key, Option<Bytes>)>,
    /// What tells a repetition which branch was done.
    pub(crate) dedup_record: Option<(Key, Bytes)>,
    pub(crate) result: WriteResult,
}

/// The keys as the transaction sees them.
struct View {
    /// Newest values when it began.
    before: BTreeMap<Key, Option<Row>>,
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

/// Evaluates it. `now` stands in for the time in the record of what was done. Only one that looks at nothing may come with `WriteHint::New`.
pub(crate) fn evaluate(
    reader: &dyn Reader,
    id: RequestId,
    whole: &ConditionalTxn,
    floor: Timestamp,
    now: Timestamp,
    before: WriteHint,
) -> Result<Done, EvalError> {
    let mut view = View { before: BTreeMap::new(), after: BTreeMap::new() };
    let (mut timestamp, mut bytes) = (floor, 0);
    let looks_at = whole.read_keys();
    let keys = if let WriteHint::SkipRead(newest) = before {
        timestamp = timestamp.max(newest.next());
        None
    } else if before == WriteHint::Unknown
        && let Some(done) = earlier(reader, id, whole, now)?
    {
        return Ok(done);
    } else {
        Some(whole.keys())
    };
    for key in keys.into_iter().flatten() {
        if view.before.contains_key(key) {
            continue;
        }
        let newest = mvcc::newest(reader, key)?;
        if let Some(version) = &newest {
            timestamp = timestamp.max(version.timestamp.next());
        }
        let row = newest.filter(|_| looks_at.contains(key)).and_then(|version| version.into_row(key.clone()));
        bytes += row.as_ref().map_or(0, |row| row.value.len());
        check_size(bytes)?;
        view.before.insert(key.clone(), row);
    }
    let mut compares = whole.compares.iter();
    let held = compares.all(|compare| view.row(&compare.key, timestamp).map(|row| row.value) == compare.expected);
    let mut rows = Vec::new();
    for step in whole.branch(held) {
        rows.push(match step {
            ConditionalOp::Get(key) => view.row(key, timestamp),
            ConditionalOp::Write(key, value) => {
                view.after.insert(key.clone(), value.clone());
                None
            }
            ConditionalOp::Increment(key, by) => {
                let before = view.row(key, timestamp).map(|row| row.value);
                let bytes = Bytes::copy_from_slice(&sum(key, number(key, before.as_ref())?, *by)?.to_be_bytes());
                view.after.insert(key.clone(), Some(bytes.clone()));
                Some(Row { key: key.clone(), value: bytes, timestamp })
            }
        });
    }
    check_size(rows.iter().flatten().map(|row| row.value.len()).sum())?;
    let held = (!whole.compares.is_empty()).then_some(held);
    let changes: Vec<_> = view.after.into_iter().collect();
    // Without comparisons the same keys are written whenever it is repeated, and they tell.
    let remembers = held.is_some() && !changes.is_empty();
    let dedup_record = if remembers { anchor(whole) } else { None }.map(|anchor| {
        let outcome = Outcome::Committed { at: timestamp };
        let (txn, ignored) = (TxnId::from(id), Vec::new());
        let record = TxnDedupRecord { outcome, txn, end: now, ignored, succeeded: held, aborted_by: None };
        (anchor.clone(), record.encode())
    });
    Ok(Done {
        timestamp,
        changes,
        dedup_record,
        result: WriteResult::ConditionalTxn { succeeded: held, rows: Some(rows) },
    })
}

fn check_size(bytes: usize) -> Result<(), EvalError> {
    if bytes <= ConditionalTxn::READ_BYTES_MAX {
        return Ok(());
    }
    let what = format!("a transaction reads more than {} bytes: read less at once", ConditionalTxn::READ_BYTES_MAX);
    Err(EvalError::Rejected(RangeError::Invalid { message: what }))
}

/// A client has given one id to two intentions.
pub(crate) fn used_otherwise(id: RequestId) -> EvalError {
    let what = format!("the request id {id} was used for something else before: each intention needs one of its own");
    EvalError::Rejected(RangeError::Invalid { message: what })
}

/// Where a transaction of several ranges would have its record, and so where a repetition looks.
fn anchor(whole: &ConditionalTxn) -> Option<&Key> {
    whole.keys().min()
}

/// What an earlier try did.
fn earlier(
    reader: &dyn Reader,
    id: RequestId,
    whole: &ConditionalTxn,
    now: Timestamp,
) -> Result<Option<Done>, EvalError> {
    let done = |timestamp, held| {
        let result = WriteResult::ConditionalTxn { succeeded: held, rows: None };
        Some(Done { timestamp, changes: Vec::new(), dedup_record: None, result })
    };
    if whole.compares.is_empty() {
        let Some(written) = whole.success.iter().find(|step| step.writes()) else { return Ok(None) };
        return Ok(earlier_attempt(reader, written.key(), id, now)?.and_then(|at| done(at, None)));
    }
    let Some(anchor) = anchor(whole) else { return Ok(None) };
    let Some(record) = reader.get(&keys::dedup_record(anchor, id))? else { return Ok(None) };
    if !TxnDedupRecord::has_version_tag(&record) {
        return Err(used_otherwise(id));
    }
    let TxnDedupRecord { outcome, succeeded: held, .. } = TxnDedupRecord::decode(&record)?;
    Ok(if let Outcome::Committed { at } = outcome { done(at, held) } else { None })
}
