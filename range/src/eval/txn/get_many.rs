//! Batched reads: several point reads of one transaction, evaluated as one request.
//!
//! Each key is read, and locked, exactly as by a single get. The batch is all or nothing: if a lock blocks one key, or
//! one key has a version that is too new, the request acquires no lock and is evaluated again as a whole.

use bytes::Bytes;
use flotilla_types::{
    Key, RangeError, RangeReply, Reply, Row, ScanResult, Strength, Timestamp, TxnHeader, TxnOpResult, TxnRejection,
    Wait,
};

use super::conflicts::{BLOCKERS_MAX, blocking_lock};
use super::ops::Evaluation;
use super::resolve;
use crate::codec::command::Command;
use crate::codec::edit::Edit;
use crate::eval::outcome::{EvalError, Evaluated};

impl Evaluation<'_> {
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
        let (mut found, mut bytes, mut highest) = (ScanResult::default(), 0, None);
        let (mut blockers, mut unreplicated, mut edits, mut conflicts) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut edit_bytes = 0;
        for key in keys {
            let is_full = (bytes >= bytes_max && !found.rows.is_empty()) || edit_bytes >= resolve::BATCH_BYTES;
            if is_full || blockers.len() >= BLOCKERS_MAX {
                found.resume = Some(key.clone());
                break;
            }
            let reply = match lock.map_or_else(|| self.get(key), |strength| self.get_and_lock(key, strength)) {
                Ok(Evaluated::Respond(reply)) => reply,
                Ok(Evaluated::UnreplicatedLocks(locks, reply)) => {
                    unreplicated.extend(locks);
                    reply
                }
                Ok(Evaluated::Propose(Command::Edit(more), reply)) => {
                    edit_bytes += resolve::estimated_bytes(&more);
                    edits.extend(more);
                    reply
                }
                Ok(Evaluated::Blocked(more)) => {
                    blockers.extend(more);
                    continue;
                }
                Ok(other) => unreachable!("a get was evaluated to {other:?}"),
                Err(error) if newer_version(&error).is_some() => {
                    conflicts.push(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            let RangeReply { reply: Reply::Txn { result: TxnOpResult::Row(row), locked }, .. } = reply else {
                unreachable!("a get returned {reply:?}")
            };
            highest = highest.max(locked);
            bytes += row.as_ref().map_or(0, Row::size_bytes);
            found.rows.extend(row);
        }
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        // Report the newest version, so that one move of the read timestamp gets above all of them.
        if let Some(newest) = conflicts.into_iter().max_by_key(newer_version) {
            return Err(newest);
        }
        let reply = self.reply(TxnOpResult::Rows(found), highest);
        if edits.is_empty() && !unreplicated.is_empty() {
            return Ok(Evaluated::UnreplicatedLocks(unreplicated, reply));
        }
        // The upgrade of a replicated lock needs a command anyway, which then carries the other locks too.
        edits.extend(unreplicated.iter().map(|(key, lock)| Edit::put_lock(key, lock)));
        Ok(Evaluated::edit(edits, reply))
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
