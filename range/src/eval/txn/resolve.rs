//! Lock resolution: turns the intents of an ended transaction into versions, or removes its locks
//! (docs/design/transactions.md, "Clean-up"). The caller has read the outcome from the transaction record. Resolution
//! is idempotent.
//!
//! A span is resolved in two steps. The read pool [`find`]s the next locks of the transaction, and the request then
//! latches and resolves only their keys. It thus delays no request for another key, and the raftstore never searches.

use flotilla_storage::engine::Reader;
use flotilla_storage::locks::{self, LockDecoder};
use flotilla_storage::mvcc::SCAN_BUDGET_BYTES;
use flotilla_types::{
    Key, KeySpan, LockRecord, Outcome, RangeReply, Reply, Resolve, ResolveTarget, SeqRange, Strength, Timestamp, TxnId,
};

use super::external;
use crate::codec::edit::Edit;
use crate::eval::outcome::{EvalError, Evaluated};

/// Maximum number of locks in a span that one command resolves. Other requests of the store wait while it is applied.
pub(crate) const BATCH: usize = 1024;
/// Size in bytes at which a command stops taking more locks. A command must fit into one message to the followers.
pub(crate) const BATCH_BYTES: usize = 8 << 20;
/// The size of the keys and values at which the resolution of a span takes no more locks.
const SPAN_BATCH_BYTES: usize = 1 << 20;

/// The first locks of one transaction in a span.
#[derive(Debug, Default)]
pub(crate) struct FoundLocks {
    /// In key order.
    pub(crate) locks: Vec<(Key, Strength)>,
    /// The first key that was not searched, or `None` at the end of the span.
    resume: Option<Key>,
}

/// Appends the edits that resolve one lock. No version is written if the lock is above the commit timestamp, which
/// means that it came from a duplicated request, or if all of its writes were rolled back.
fn lock(
    reader: &dyn Reader,
    key: &Key,
    lock: &LockRecord,
    outcome: Outcome,
    ignored: &[SeqRange],
    edits: &mut Vec<Edit>,
) -> Result<(), EvalError> {
    if let Outcome::Committed { at } = outcome
        && lock.ts <= at
        && let Some(value) = external::load(reader, key, lock.txn.id, lock.final_value(ignored))?
    {
        edits.push(Edit::Version { key: key.clone(), timestamp: at, value, request: lock.txn.commit_id });
    }
    edits.extend(lock.external.keys().map(|seq| external::deletion(key, lock.txn.id, *seq)));
    edits.push(Edit::release(key, lock));
    Ok(())
}

/// Returns the edits that resolve the locks of `txn` on `keys`. There is no size limit, so the values must be few or
/// small.
pub(crate) fn keys<'a>(
    reader: &dyn Reader,
    txn: TxnId,
    outcome: Outcome,
    ignored: &[SeqRange],
    keys: impl IntoIterator<Item = &'a Key>,
) -> Result<Vec<Edit>, EvalError> {
    let mut edits = Vec::new();
    keys.into_iter().try_for_each(|key| of_key(reader, txn, outcome, ignored, key, &mut edits))?;
    Ok(edits)
}

fn of_key(
    reader: &dyn Reader,
    txn: TxnId,
    outcome: Outcome,
    ignored: &[SeqRange],
    key: &Key,
    edits: &mut Vec<Edit>,
) -> Result<(), EvalError> {
    for found in locks::of_key(reader, key)?.iter().filter(|found| found.txn.id == txn) {
        lock(reader, key, found, outcome, ignored, edits)?;
    }
    Ok(())
}

/// Estimates the encoded size of `edits` in bytes.
pub(crate) fn estimated_bytes(edits: &[Edit]) -> usize {
    let content = |edit: &Edit| match edit {
        Edit::PutLock { lock: bytes, .. } | Edit::Version { value: Some(bytes), .. } => bytes.len(),
        Edit::ExternalValue { value: Some(bytes), .. } => bytes.len(),
        _ => 0,
    };
    edits.iter().map(|edit| edit.key().as_bytes().len() + content(edit)).sum()
}

/// Evaluates a resolve request. Of a span, it resolves the locks that were `found`, if they still exist. The response
/// has a resume key if a limit was reached.
pub(crate) fn evaluate(
    reader: &dyn Reader,
    resolve: &Resolve,
    found: Option<&FoundLocks>,
    now: Timestamp,
    should_yield: bool,
) -> Result<Evaluated, EvalError> {
    let reply = |resume| RangeReply::new(now, Reply::Resolved { resume, should_yield });
    let (edits, resume) = match &resolve.target {
        ResolveTarget::Keys(keys) => {
            let (mut edits, mut bytes, mut resume) = (Vec::new(), 0, None);
            for key in keys {
                if bytes >= BATCH_BYTES {
                    resume = Some(key.clone());
                    break;
                }
                let before = edits.len();
                of_key(reader, resolve.meta.id, resolve.outcome, &resolve.ignored, key, &mut edits)?;
                bytes += estimated_bytes(&edits[before..]);
            }
            (edits, resume)
        }
        ResolveTarget::Span(_) => {
            let held = found.map_or(&[][..], |found| &found.locks[..]);
            let (mut edits, mut decoder) = (Vec::with_capacity(2 * held.len()), LockDecoder::default());
            for (key, strength) in held {
                if let Some(record) = decoder.get(reader, key, resolve.meta.id, *strength)? {
                    lock(reader, key, record, resolve.outcome, &resolve.ignored, &mut edits)?;
                }
            }
            (edits, found.and_then(|found| found.resume.clone()))
        }
    };
    Ok(Evaluated::edit(edits, reply(resume)))
}

/// Searches `span` for as many locks of `txn` as one command resolves. One call does a bounded amount of work.
pub(crate) fn find(reader: &dyn Reader, txn: TxnId, span: &KeySpan) -> Result<FoundLocks, EvalError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    let resume = locks::walk(reader, span, false, SCAN_BUDGET_BYTES, |key, record| {
        if record.txn.id == txn {
            let values = record.writes.iter().filter_map(|(_, value)| value.as_ref());
            bytes += key.as_bytes().len() + values.map(|value| value.len()).sum::<usize>();
            bytes += record.external.values().map(|size| *size as usize).sum::<usize>();
            found.push((key.clone(), record.strength()));
        }
        found.len() < BATCH && bytes < SPAN_BATCH_BYTES
    })?;
    Ok(FoundLocks { locks: found, resume })
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{Isolation, Priority, RequestId, Seq, TxnMeta};

    use super::*;

    fn shared(key: &Key, n: usize) -> LockRecord {
        let (mut id, at) = ([0; 16], Timestamp::from_wall(7));
        id[..8].copy_from_slice(&n.to_be_bytes());
        let (isolation, priority) = (Isolation::Serializable, Priority::Normal);
        let (id, commit_id) = (TxnId(id), RequestId(id));
        let txn = TxnMeta {
            id,
            anchor: key.clone(),
            anchored_at: at,
            min_ts: at,
            isolation,
            priority,
            commit_id,
            gateway: flotilla_types::GatewayId::UNKNOWN,
        };
        LockRecord::new(txn, at, Seq(1), Strength::Shared)
    }

    #[test]
    fn resolution_advances_past_a_key_with_many_shared_locks() {
        const SCANNED_MAX: usize = SCAN_BUDGET_BYTES / flotilla_storage::mvcc::STEP_COST_BYTES;
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        let (hot, behind) = (Key::new(b"a".to_vec()), Key::new(b"z".to_vec()));
        let ours = shared(&behind, SCANNED_MAX + 10);
        for n in 0..=SCANNED_MAX {
            Edit::put_lock(&hot, &shared(&hot, n)).apply(&mut batch);
        }
        Edit::put_lock(&behind, &ours).apply(&mut batch);
        engine.write(&batch).unwrap();
        let found = find(&engine, ours.txn.id, &KeySpan::ALL).unwrap();
        assert_eq!((found.locks, found.resume), (Vec::new(), Some(behind.clone())));
        let found = find(&engine, ours.txn.id, &KeySpan { start: behind.clone(), end: Key::MAX }).unwrap();
        assert_eq!((found.locks, found.resume), (vec![(behind, Strength::Shared)], None));
    }
}
