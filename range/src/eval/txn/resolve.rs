//! Lock resolution: turns the intents of an ended transaction into versions, or removes its locks
//! (docs/design/transactions.md, "Clean-up"). The caller has read the outcome from the transaction record. Resolution
//! is idempotent.

use flotilla_storage::engine::Reader;
use flotilla_storage::locks;
use flotilla_types::{
    Key, KeySpan, LockRecord, Outcome, OwnValue, RangeReply, Reply, Resolve, ResolveTarget, SeqRange, Timestamp, TxnId,
};

use crate::codec::edit::Edit;
use crate::eval::outcome::{EvalError, Evaluated};

/// Maximum number of locks that one command resolves.
pub(crate) const BATCH: usize = 512;
/// Size in bytes at which a command stops taking more locks. A command must fit into one message to the followers.
pub(crate) const BATCH_BYTES: usize = 8 << 20;
/// Maximum number of locks, of any transaction, that one command scans.
const SCANNED_MAX: usize = 8 * BATCH;

/// Appends the edits that resolve one lock. No version is written if the lock is above the commit timestamp, which
/// means that it came from a duplicated request, or if all of its writes were rolled back.
pub(crate) fn lock(key: &Key, lock: &LockRecord, outcome: Outcome, ignored: &[SeqRange], edits: &mut Vec<Edit>) {
    if let Outcome::Committed { at } = outcome
        && lock.ts <= at
        && let OwnValue::Value(value) = lock.final_value(ignored)
    {
        edits.push(Edit::Version { key: key.clone(), timestamp: at, value, request: lock.txn.commit_id });
    }
    edits.push(Edit::release(key, lock));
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
        lock(key, found, outcome, ignored, edits);
    }
    Ok(())
}

/// Estimates the encoded size of `edits` in bytes.
pub(crate) fn estimated_bytes(edits: &[Edit]) -> usize {
    let content = |edit: &Edit| match edit {
        Edit::PutLock { lock: bytes, .. } | Edit::Version { value: Some(bytes), .. } => bytes.len(),
        _ => 0,
    };
    edits.iter().map(|edit| edit.key().as_bytes().len() + content(edit)).sum()
}

/// Evaluates a resolve request. The response has a resume key if a limit was reached.
pub(crate) fn evaluate(reader: &dyn Reader, resolve: &Resolve, now: Timestamp) -> Result<Evaluated, EvalError> {
    let reply = |resume| RangeReply { timestamp: now, reply: Reply::Resolved { resume } };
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
        ResolveTarget::Span(span) => in_span(reader, resolve, span)?,
    };
    Ok(Evaluated::edit(edits, reply(resume)))
}

fn in_span(reader: &dyn Reader, resolve: &Resolve, span: &KeySpan) -> Result<(Vec<Edit>, Option<Key>), EvalError> {
    let (mut edits, mut resolved, mut scanned, mut bytes) = (Vec::new(), 0, 0, 0);
    let resume = locks::each(reader, span, |key, record| {
        scanned += 1;
        if record.txn.id == resolve.meta.id {
            let before = edits.len();
            lock(&key, &record, resolve.outcome, &resolve.ignored, &mut edits);
            (resolved, bytes) = (resolved + 1, bytes + estimated_bytes(&edits[before..]));
        }
        resolved < BATCH && scanned < SCANNED_MAX && bytes < BATCH_BYTES
    })?;
    Ok((edits, resume))
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{Isolation, Priority, RequestId, Seq, Strength, TxnMeta};

    use super::*;

    fn shared(key: &Key, n: usize) -> LockRecord {
        let (mut id, at) = ([0; 16], Timestamp::from_wall(7));
        id[..8].copy_from_slice(&n.to_be_bytes());
        let (isolation, priority) = (Isolation::Serializable, Priority::Normal);
        let (id, commit_id) = (TxnId(id), RequestId(id));
        let txn = TxnMeta { id, anchor: key.clone(), anchored_at: at, min_ts: at, isolation, priority, commit_id };
        LockRecord::new(txn, at, Seq(1), Strength::Shared)
    }

    #[test]
    fn resolution_advances_past_a_key_with_many_shared_locks() {
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        let (hot, behind) = (Key::new(b"a".to_vec()), Key::new(b"z".to_vec()));
        let ours = shared(&behind, SCANNED_MAX + 10);
        for n in 0..=SCANNED_MAX {
            Edit::put_lock(&hot, &shared(&hot, n)).apply(&mut batch);
        }
        Edit::put_lock(&behind, &ours).apply(&mut batch);
        engine.write(&batch).unwrap();
        let resolve = Resolve {
            meta: ours.txn.clone(),
            outcome: Outcome::Aborted,
            ignored: Vec::new(),
            target: ResolveTarget::Span(KeySpan::ALL),
        };
        let (edits, resume) = in_span(&engine, &resolve, &KeySpan::ALL).unwrap();
        assert_eq!((edits, &resume), (Vec::new(), &Some(behind.clone())));
        let rest = KeySpan { start: behind.clone(), end: Key::MAX };
        assert_eq!(in_span(&engine, &resolve, &rest).unwrap(), (vec![Edit::release(&behind, &ours)], None));
    }
}
