//! The earlier values of an intent that are stored outside its lock (docs/design/transactions.md, "Locks").
//!
//! Every change of a lock replicates all of it, and an intent keeps one value for each open savepoint. Once those are
//! large or many, each moves to an engine key of its own, so that it is replicated only once more.

use bytes::Bytes;
use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::keys;
use flotilla_types::{Key, LockRecord, OwnValue, Seq, TxnId};

use crate::codec::edit::Edit;

/// The number of earlier values that may stay in a lock.
const INLINE_VALUES_MAX: usize = 2;
/// Their total size, in bytes.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// Returns a `value` from the lock of `txn` on `key`, and reads it if it is external. `Some(None)` is a deletion, and
/// `None` means that the lock has no such write.
pub(crate) fn load(
    reader: &dyn Reader,
    key: &Key,
    txn: TxnId,
    value: OwnValue,
) -> Result<Option<Option<Bytes>>, EngineError> {
    match value {
        OwnValue::NotWritten => Ok(None),
        OwnValue::Value(value) => Ok(Some(value)),
        OwnValue::External { seq, .. } => match reader.get(&keys::external_value(key, txn, seq))? {
            Some(value) => Ok(Some(Some(value))),
            None => {
                let cause = format!("the value that {txn} has written to {key} with {seq:?} is missing");
                Err(EngineError::Corrupt { action: "read an intent", cause })
            }
        },
    }
}

/// Moves the values out of `lock` if they are large or many, before a write adds a newer one. A value that is no longer
/// than `key` stays, because its edits would cost more.
pub(crate) fn move_out(key: &Key, lock: &mut LockRecord, edits: &mut Vec<Edit>) {
    let (txn, is_movable) = (lock.txn.id, |value: &Bytes| value.len() > key.as_bytes().len());
    let movable = lock.writes.iter().filter_map(|(_, value)| value.as_ref().filter(|value| is_movable(value)));
    let (count, bytes) = movable.fold((0, 0), |(count, bytes), value| (count + 1, bytes + value.len()));
    if count <= INLINE_VALUES_MAX && bytes <= INLINE_BYTES_MAX {
        return;
    }
    for (seq, value) in &mut lock.writes {
        if let Some(value) = value.as_mut().filter(|value| is_movable(value)) {
            lock.external.insert(*seq, value.len() as u32);
            edits.push(Edit::ExternalValue { key: key.clone(), txn, seq: *seq, value: Some(std::mem::take(value)) });
        }
    }
}

/// Deletes the external values whose writes have been removed from `lock`.
pub(crate) fn delete_unused(key: &Key, lock: &mut LockRecord, edits: &mut Vec<Edit>) {
    let (txn, writes) = (lock.txn.id, &lock.writes);
    lock.external.retain(|seq, _| {
        let is_used = writes.binary_search_by_key(seq, |(written, _)| *written).is_ok();
        if !is_used {
            edits.push(deletion(key, txn, *seq));
        }
        is_used
    });
}

pub(crate) fn deletion(key: &Key, txn: TxnId, seq: Seq) -> Edit {
    Edit::ExternalValue { key: key.clone(), txn, seq, value: None }
}
