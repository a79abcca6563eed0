//! Evaluates a locking read of one key (docs/design/transactions.md, "Locks").
//!
//! A transaction has at most one lock on a key. It starts in the leader's memory, unless the request is durable or the
//! memory is full. Once it is replicated, so are its upgrades: a crash thus drops all of a lock, or nothing of it.

use bytes::Bytes;
use flotilla_storage::mvcc::{self, Version};
use flotilla_types::{
    Key, LockIf, LockOptions, LockRecord, Row, Seq, Strength, Timestamp, TxnOpResult, TxnRejection, is_ignored,
};

use super::conflicts;
use super::ops::{Evaluation, from_mvcc, reject, replace_lock, visible, writer};
use crate::eval::outcome::{EvalError, Evaluated};

/// Maximum number of versions above the snapshot that a key-share lock searches for a deletion.
const NEWER_VERSIONS_MAX: usize = 8;

impl Evaluation<'_> {
    pub(super) fn get_and_lock(&self, key: &Key, strength: Strength) -> Result<Evaluated, EvalError> {
        let LockOptions { condition, newest: reads_newest, omit_values } = self.header.locking;
        let (found, newest) = (self.locks.on_key(key)?, mvcc::newest(self.reader, key)?);
        let (own, written_at) = (self.own(&found), newest.as_ref().map_or(Timestamp::ZERO, |newest| newest.timestamp));
        if condition == LockIf::Present && own.as_ref().is_some_and(|own| self.has_hidden_write(own)) {
            return Ok(Evaluated::Respond(self.reply(TxnOpResult::Row(None), None)));
        }
        let is_outdated = written_at > self.read && !reads_newest;
        let stored = if is_outdated && (condition == LockIf::Present || strength == Strength::KeyShared) {
            mvcc::get(self.reader, key, self.window()).map_err(|error| from_mvcc(error, self.read))?
        } else {
            visible(key, newest.clone())
        };
        let row = self.own_row(key, own.as_ref())?.unwrap_or(stored);
        let is_wanted = match condition {
            LockIf::Always => true,
            LockIf::Present => row.is_some(),
            LockIf::Absent => row.is_none() || is_outdated,
        };
        let blocker = |lock: &LockRecord| {
            let may_remove = lock.is_intent() || lock.strength() == Strength::Removal;
            let conflict = conflicts::blocking_lock(key, lock, Some(self.header.meta.id), strength);
            let conflict = conflict.filter(|_| is_wanted || (condition == LockIf::Absent && may_remove));
            // An intent that the lock may coexist with can still be committed already.
            conflict.or_else(|| self.blocks_read(key, lock, self.window()))
        };
        let blockers: Vec<_> = found.iter().filter_map(blocker).collect();
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let survives_puts = strength == Strength::KeyShared && row.is_some();
        let row = row.map(|row| if omit_values { Row { value: Bytes::new(), ..row } } else { row });
        let result = TxnOpResult::Row(row);
        if !is_wanted {
            // The transaction has seen the newest version, so it must not commit below it.
            let seen = (reads_newest && written_at > self.read).then_some(written_at);
            return Ok(Evaluated::Respond(self.reply(result, seen)));
        }
        let commit_min = match newest.filter(|_| is_outdated) {
            Some(newest) if survives_puts => self.check_not_deleted(key, &newest)?,
            Some(newest) => return too_old(key, &newest),
            None => self.read,
        };
        self.grant(key, own, strength, written_at, commit_min, result)
    }

    /// Returns whether the current statement has written the key of the transaction's lock `own`.
    fn has_hidden_write(&self, own: &LockRecord) -> bool {
        let is_hidden = |seq: Seq| self.header.read_seq.is_some_and(|read_seq| seq > read_seq);
        own.writes.iter().any(|(seq, _)| is_hidden(*seq) && !is_ignored(&self.header.ignored, *seq))
    }

    /// Fails with `WriteTooOld` if `key` was deleted after the read timestamp. Returns a timestamp from which on the
    /// key is known to exist: the read timestamp, or that of the `newest` version if there are too many to examine.
    fn check_not_deleted(&self, key: &Key, newest: &Version) -> Result<Timestamp, EvalError> {
        let mut next = Some(newest.clone());
        for _ in 0..NEWER_VERSIONS_MAX {
            let Some(version) = next.filter(|version| version.timestamp > self.read) else { return Ok(self.read) };
            if version.value.is_none() {
                return too_old(key, newest);
            }
            next = mvcc::newest_at(self.reader, key, version.timestamp.prev())?;
        }
        Ok(newest.timestamp)
    }

    /// Acquires or upgrades a lock that nothing blocks. `written_at` is the timestamp of the key's newest version, and
    /// `commit_min` the lowest timestamp at which a SERIALIZABLE transaction may commit with this lock.
    fn grant(
        &self,
        key: &Key,
        own: Option<LockRecord>,
        strength: Strength,
        written_at: Timestamp,
        commit_min: Timestamp,
        result: TxnOpResult,
    ) -> Result<Evaluated, EvalError> {
        let header = self.header;
        // The floor is at or above the commit of every earlier holder, including those whose locks were lost.
        let at = self.read.max(self.floor).max(written_at);
        let was_replicated = own.is_some() && self.own(&self.locks.replicated_on_key(key)?).is_some();
        let locked = |lock: &LockRecord, is_replicated: bool| match header.is_serializable() {
            true if is_replicated => Some(lock.ts.max(commit_min)),
            // Its refresh orders a SERIALIZABLE transaction, which should not need one merely because of a lock.
            true => Some(commit_min),
            false => Some(at.max(lock.ts).max(lock.since)),
        };
        if let Some(own) = &own {
            // An unreplicated lock does not satisfy a request for a replicated one. It may come from a delayed
            // duplicate, after the original was lost and another transaction has held the key.
            let is_held = own.strength_without(&header.ignored) >= Some(strength);
            if is_held && own.seq >= header.reacquire_below && (was_replicated || !header.durable) {
                return Ok(Evaluated::Respond(self.reply(result, locked(own, was_replicated))));
            }
            // A request that replaces lost locks has the sequence number zero.
            if own.seq > header.seq && header.seq != Seq::default() {
                return reject(TxnRejection::StaleWrite { key: key.clone() });
            }
        }
        let was_shared = own.as_ref().is_some_and(|own| own.strength().is_shared());
        let mut lock = own.unwrap_or_else(|| LockRecord::new(header.meta.clone(), at, header.seq, strength));
        lock.grants.insert(strength, header.seq, &header.ignored);
        (lock.acquired_at, lock.seq) = (self.now, lock.seq.max(header.seq).max(header.reacquire_below));
        // If a delayed request raised an intent above the commit timestamp, resolution would discard its write.
        if !lock.is_intent() {
            lock.ts = lock.ts.max(at);
        }
        let is_replicated = was_replicated || header.durable || self.locks.unreplicated.is_full();
        let reply = self.reply(result, locked(&lock, is_replicated));
        Ok(if is_replicated {
            Evaluated::edit(replace_lock(key, was_shared, &lock), reply)
        } else {
            Evaluated::UnreplicatedLocks(vec![(key.clone(), lock)], reply)
        })
    }
}

fn too_old<T>(key: &Key, newest: &Version) -> Result<T, EvalError> {
    reject(TxnRejection::WriteTooOld { key: key.clone(), existing: newest.timestamp, other: writer(newest) })
}
