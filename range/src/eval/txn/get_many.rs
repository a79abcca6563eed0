//! The point reads of a transaction, of one key or of several in one request.
//!
//! Each key is read, and locked, exactly as by a single get. The batch is all or nothing: if a lock blocks one key, or
//! one key has a version that is too new, the request acquires no lock and is evaluated again as a whole.

use bytes::Bytes;
use flotilla_storage::mvcc;
use flotilla_types::{
    Key, RangeError, Row, ScanResult, Strength, Timestamp, TxnHeader, TxnOpResult, TxnRejection, Wait,
};

use super::conflicts::{BLOCKERS_MAX, blocking_lock};
use super::locking_read::ReadLocks;
use super::ops::{Evaluation, from_mvcc};
use super::resolve;
use crate::codec::edit::Edit;
use crate::eval::outcome::{EvalError, Evaluated};

impl Evaluation<'_> {
    pub(super) fn get(&self, key: &Key, lock: Option<Strength>) -> Result<Evaluated, EvalError> {
        let mut locks = ReadLocks::default();
        let row = self.read_key(key, lock, &mut locks)?;
        Ok(self.finish_reads(TxnOpResult::Row(row), locks))
    }

    /// Returns the row of `key`, and adds its lock or its blockers to `locks`.
    fn read_key(&self, key: &Key, lock: Option<Strength>, locks: &mut ReadLocks) -> Result<Option<Row>, EvalError> {
        if let Some(strength) = lock {
            return self.read_and_lock(key, strength, locks);
        }
        let (found, before) = (self.locks.on_key(key)?, locks.blockers.len());
        locks.blockers.extend(found.iter().filter_map(|lock| self.blocks_read(key, lock, self.window())));
        if locks.blockers.len() > before {
            return Ok(None);
        }
        match self.own_row(key, self.own(&found))? {
            Some(row) => Ok(row),
            None => mvcc::get(self.reader, key, self.window()).map_err(|error| from_mvcc(error, self.read)),
        }
    }

    fn finish_reads(&self, result: TxnOpResult, locks: ReadLocks) -> Evaluated {
        let ReadLocks { blockers, unreplicated, mut edits, locked, .. } = locks;
        if !blockers.is_empty() {
            return Evaluated::Blocked(blockers);
        }
        let reply = self.reply(result, locked);
        if edits.is_empty() && !unreplicated.is_empty() {
            return Evaluated::UnreplicatedLocks(unreplicated, reply);
        }
        // The upgrade of a replicated lock needs a command anyway, which then carries the other locks too.
        edits.extend(unreplicated.iter().map(|(key, lock)| Edit::put_lock(key, lock)));
        Evaluated::edit(edits, reply)
    }

    /// Reads `keys` in order, up to and including the row that brings the total size to `bytes_max`. Also stops once
    /// the locks fill a command: the upgrade of an intent replicates its values again.
    pub(super) fn get_many(
        &self,
        keys: &[Key],
        lock: Option<Strength>,
        bytes_max: u64,
    ) -> Result<Evaluated, EvalError> {
        if let Some(strength) = lock.filter(|_| self.header.wait == Wait::Skip) {
            return self.find_locked(keys, strength);
        }
        if lock.is_some() && !self.header.durable && self.locks.unreplicated.is_reserved_from(keys.len()) {
            let header = &TxnHeader { durable: true, ..self.header.clone() };
            return Evaluation { header, ..*self }.get_many(keys, lock, bytes_max);
        }
        let (mut found, mut locks, mut conflicts) = (ScanResult::default(), ReadLocks::default(), Vec::new());
        let (mut bytes, mut edit_bytes) = (0, 0);
        for key in keys {
            let is_full = (bytes >= bytes_max && !found.rows.is_empty()) || edit_bytes >= resolve::BATCH_BYTES;
            if is_full || locks.blockers.len() >= BLOCKERS_MAX {
                found.resume = Some(key.clone());
                break;
            }
            let before = locks.edits.len();
            match self.read_key(key, lock, &mut locks) {
                Ok(Some(row)) => {
                    bytes += row.size_bytes();
                    found.rows.push(row);
                }
                Ok(None) => {}
                Err(error) if newer_version(&error).is_some() => conflicts.push(error),
                Err(error) => return Err(error),
            }
            edit_bytes += resolve::estimated_bytes(&locks.edits[before..]);
        }
        // Report the newest version, so that one move of the read timestamp gets above all of them.
        match conflicts.into_iter().max_by_key(newer_version) {
            Some(newest) if locks.blockers.is_empty() => Err(newest),
            _ => Ok(self.finish_reads(TxnOpResult::Rows(found), locks)),
        }
    }

    /// Returns an empty row for each of `keys` on which an open transaction has a lock that conflicts with `strength`.
    /// Acquires no lock. Each holder blocks the request until one push has shown whether it is still open.
    fn find_locked(&self, keys: &[Key], strength: Strength) -> Result<Evaluated, EvalError> {
        let (mut found, mut blockers) = (ScanResult::default(), Vec::new());
        for key in keys {
            let (locks, me) = (self.locks.on_key(key)?, Some(self.header.meta.id));
            let holders: Vec<_> = locks.iter().filter_map(|lock| blocking_lock(key, lock, me, strength)).collect();
            if holders.iter().any(|holder| self.pushed_txns.open.contains(&holder.txn.id)) {
                found.rows.push(Row { key: key.clone(), value: Bytes::new(), timestamp: self.read });
            } else {
                blockers.extend(holders);
            }
            if blockers.len() >= BLOCKERS_MAX {
                break;
            }
        }
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        Ok(Evaluated::Respond(self.reply(TxnOpResult::Rows(found), None)))
    }
}

/// Returns the timestamp of the version above the read timestamp that caused `error`, if that is the cause.
const fn newer_version(error: &EvalError) -> Option<Timestamp> {
    match error {
        EvalError::Rejected(
            RangeError::Uncertain { existing, .. } | RangeError::Txn(TxnRejection::WriteTooOld { existing, .. }),
        ) => Some(*existing),
        _ => None,
    }
}
