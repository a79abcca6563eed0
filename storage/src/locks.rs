//! Reads of the replicated lock table, which is stored under its own key prefix, separate from the MVCC versions.

use flotilla_types::{ByteBlocks, Key, KeySpan, LockRecord, Strength, TxnId};

use crate::engine::{EngineError, Reader};
use crate::keys;
use crate::mvcc::STEP_COST_BYTES;

/// The size above which a lock is unlikely to be repeated, and not worth a copy, in bytes.
const REPEATED_BYTES_MAX: usize = 1 << 10;

/// Returns all locks on `key`: at most one exclusive lock, followed by any number of shared locks.
///
/// # Errors
/// Fails on a read error or a corrupt lock.
pub fn of_key(reader: &dyn Reader, key: &Key) -> Result<Vec<LockRecord>, EngineError> {
    let seek = keys::inline_lock_seek(key);
    let upper = keys::end_of_key(&seek);
    // Most keys have no lock or one exclusive lock. Neither case needs a cursor.
    let Some((_, first)) = reader.first_in_prefix(&seek, &upper)? else { return Ok(Vec::new()) };
    let first = decode(&first)?;
    let is_alone = match first.strength() {
        Strength::KeyShared | Strength::Shared => false,
        Strength::NoKeyExclusive => {
            reader.first_in_prefix(&keys::inline_lock(key, Strength::KeyShared, TxnId([0; 16])), &upper)?.is_none()
        }
        Strength::Exclusive | Strength::Removal => true,
    };
    if is_alone {
        return Ok(vec![first]);
    }
    let mut cursor = reader.cursor(&seek, &upper);
    let (mut locks, mut valid) = (Vec::new(), cursor.seek(&seek)?);
    while valid {
        locks.push(decode(cursor.value())?);
        valid = cursor.next()?;
    }
    Ok(locks)
}

/// Reads locks one after another, and decodes a run of identical ones only once. The locks that one request has
/// written differ only in their values, and those of deletions and of most index entries not at all.
#[derive(Default)]
pub struct LockDecoder {
    encoded: Vec<u8>,
    last: Option<LockRecord>,
}

impl LockDecoder {
    /// Returns the shared or the exclusive lock of `txn` on `key`. This point lookup never steps over released locks.
    ///
    /// # Errors
    /// Fails on a read error or a corrupt lock.
    pub fn get(
        &mut self,
        reader: &dyn Reader,
        key: &Key,
        txn: TxnId,
        strength: Strength,
    ) -> Result<Option<&LockRecord>, EngineError> {
        let Some(bytes) = reader.get(&keys::inline_lock(key, strength, txn))? else { return Ok(None) };
        self.decode(&bytes).map(Some)
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<&LockRecord, EngineError> {
        if self.encoded.is_empty() || self.encoded != bytes {
            self.last = Some(decode(bytes)?);
            self.encoded.clear();
            if bytes.len() <= REPEATED_BYTES_MAX {
                self.encoded.extend_from_slice(bytes);
            }
        }
        Ok(self.last.as_ref().expect("a lock has been decoded"))
    }
}

/// Calls `visit` for each lock in `span`, in key order, until it returns `false`.
///
/// The locks of one key are visited either all or not at all, so `visit` may be called again after returning `false`.
/// Returns the first key whose locks were not visited, or `None` if all were.
///
/// # Errors
/// Fails on a read error or a corrupt lock.
pub fn each(
    reader: &dyn Reader,
    span: &KeySpan,
    mut visit: impl FnMut(Key, LockRecord) -> bool,
) -> Result<Option<Key>, EngineError> {
    walk(reader, span, false, usize::MAX, |key, lock| visit(key.detached(), lock.clone()))
}

/// Visits locks like [`each`], but in either direction, and also stops once the scan has cost `budget_bytes`.
///
/// Each lock costs its size plus [`STEP_COST_BYTES`]. Returns the resume key, or `None` if all locks were visited. The
/// resume key is the start of the remaining span, or its exclusive end if `reverse` is set. The visited keys share
/// allocations, so use [`Key::detached`] to keep a single one.
///
/// # Errors
/// Fails on a read error or a corrupt lock.
pub fn walk(
    reader: &dyn Reader,
    span: &KeySpan,
    reverse: bool,
    budget_bytes: usize,
    mut visit: impl FnMut(&Key, &LockRecord) -> bool,
) -> Result<Option<Key>, EngineError> {
    let (lower, upper) = keys::lock_span(span);
    if lower >= upper {
        return Ok(None);
    }
    let mut cursor = reader.cursor(&lower, &upper);
    let mut valid = if reverse { cursor.seek_before(&upper)? } else { cursor.seek(&lower)? };
    // The prefix of the last key whose locks are to be visited, once that is known.
    let (mut last, mut cost) = (None::<Vec<u8>>, 0);
    let (mut decoder, mut blocks, mut scratch) = (LockDecoder::default(), ByteBlocks::default(), Vec::new());
    while valid {
        keys::decode_lock_into(cursor.key(), &mut scratch).map_err(|error| corrupt(error.to_string()))?;
        let key = Key::new(blocks.copy(&scratch));
        if last.as_deref().is_some_and(|last| last != keys::filter_prefix(cursor.key())) {
            return Ok(Some(if reverse { key.next() } else { key.detached() }));
        }
        let value = cursor.value();
        cost += STEP_COST_BYTES + cursor.key().len() + value.len();
        if !visit(&key, decoder.decode(value)?) || cost >= budget_bytes {
            last = Some(keys::filter_prefix(cursor.key()).to_vec());
        }
        valid = if reverse { cursor.prev()? } else { cursor.next()? };
    }
    Ok(None)
}

/// Returns whether any key in `span` is locked.
///
/// # Errors
/// Fails on a read error.
pub fn any(reader: &dyn Reader, span: &KeySpan) -> Result<bool, EngineError> {
    let (lower, upper) = keys::lock_span(span);
    reader.cursor(&lower, &upper).seek(&lower)
}

fn decode(bytes: &[u8]) -> Result<LockRecord, EngineError> {
    LockRecord::decode(bytes).map_err(|error| corrupt(error.to_string()))
}

const fn corrupt(cause: String) -> EngineError {
    EngineError::Corrupt { action: "read a lock", cause }
}
