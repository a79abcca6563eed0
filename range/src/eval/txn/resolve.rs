//! Resolution: the locks of an ended transaction become versions or go (docs/design/transactions.md, "Clean-up"). Whoever resolves
//! has read the outcome from the record. Doing it twice changes nothing.

use flotilla_storage::engine::Reader;
use flotilla_storage::locks;
use flotilla_types::{
    Key, KeySpan, LockRecord, Outcome, OwnValue, RangeReply, Reply, Resolve, ResolveTarget, SeqRange, Timestamp, TxnId,
};

use crate::codec::edit::Edit;
use crate::eval::{EvalError, Evaluated};

/// Locks that one command resolves.
pub(crate) const BATCH: usize = 512;
/// Bytes in one command, unless a single lock has more: it has to reach the followers in one message.
pub(super) const BATCH_BYTES: usize = 8 << 20;
/// Locks that one command looks at.
const LOOKS_MAX: usize = 8 * BATCH;

/// What resolves one lock. A lock above the commit timestamp is a stray copy, and one whose writes were all taken back leaves
/// nothing: both only go.
pub(crate) fn lock(key: &Key, lock: &LockRecord, outcome: Outcome, ignored: &[SeqRange], edits: &mut Vec<Edit>) {
    if let Outcome::Committed { at } = outcome
        && lock.ts <= at
        && let OwnValue::Value(value) = lock.final_value(ignored)
    {
        edits.push(Edit::Version { key: key.clone(), timestamp: at, value, request: lock.txn.commit_id });
    }
    edits.push(Edit::release(key, lock));
}

/// What resolves the locks of a transaction on these keys, whose values are few or small.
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

/// About how many bytes locks and versions take in a command.
pub(super) fn weight(edits: &[Edit]) -> usize {
    let content = |edit: &Edit| match edit {
        Edit::PutLock { lock: bytes, .. } | Edit::Version { value: Some(bytes), .. } => bytes.len(),
        _ => 0,
    };
    edits.iter().map(|edit| edit.key().as_bytes().len() + content(edit)).sum()
}

/// Evaluates a resolution: at most `BATCH` locks at a time.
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
                bytes += weight(&edits[before..]);
            }
            (edits, resume)
        }
        ResolveTarget::Span(span) => in_span(reader, resolve, span)?,
    };
    Ok(Evaluated::edit(edits, reply(resume)))
}

fn in_span(reader: &dyn Reader, resolve: &Resolve, span: &KeySpan) -> Result<(Vec<Edit>, Option<Key>), EvalError> {
    let (mut edits, mut resolved, mut looked, mut bytes) = (Vec::new(), 0, 0, 0);
    let resume = locks::each(reader, span, |key, record| {
        looked += 1;
        if record.txn.id == resolve.meta.id {
            let before = edits.len();
            lock(&key, &record, resolve.outcome, &resolve.ignored, &mut edits);
            (resolved, bytes) = (resolved + 1, bytes + weight(&edits[before..]));
        }
        resolved < BATCH && looked < LOOKS_MAX && bytes < BATCH_BYTES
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
        let txn = TxnMeta { id, anchor: key.clone(), anchored: at, min_ts: at, isolation, priority, commit_id };
        LockRecord {
            txn,
            ts: at,
            acquired_at: at,
            seq: Seq(1),
            strength: Strength::Shared,
            value: None,
            history: Vec::new(),
        }
    }

    #[test]
    fn a_key_that_very_many_share_does_not_hold_up_what_lies_behind_it() {
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        let (hot, behind) = (Key::new(b"a".to_vec()), Key::new(b"z".to_vec()));
        let ours = shared(&behind, LOOKS_MAX + 10);
        for n in 0..=LOOKS_MAX {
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
