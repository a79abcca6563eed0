//! Evaluates a locking read of one key (docs/design/transactions.md, "Locks").
//!
//! A transaction has at most one lock on a key. It starts in the leader's memory, unless the request is durable or the
//! memory is full. Once it is replicated, so are its upgrades: a crash thus drops all of a lock, or nothing of it.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_storage::mvcc::{self, Version};
use flotilla_types::{Key, LockIf, LockOptions, LockRecord, Row, Seq, Strength, Timestamp, TxnRejection, is_ignored};

use super::conflicts;
use super::lock_view::KeyLocks;
use super::ops::{Evaluation, from_mvcc, reject, replace_lock, visible, writer};
use crate::codec::edit::Edit;
use crate::eval::outcome::{Blocker, EvalError};

/// Maximum number of versions above the snapshot that a key-share lock searches for a deletion.
const NEWER_VERSIONS_MAX: usize = 8;

/// The locks that the reads of one request have met and acquired.
#[derive(Default)]
pub(super) struct ReadLocks {
    /// If there are any, the rest does not count.
    pub(super) blockers: Vec<Blocker>,
    pub(super) unreplicated: Vec<(Key, Arc<LockRecord>)>,
    /// The edits that write the replicated locks.
    pub(super) edits: Vec<Edit>,
    /// The timestamp below which the locks allow no commit.
    pub(super) locked: Option<Timestamp>,
    /// The last lock on a key that the transaction did not hold. The next one can differ only in its timestamp.
    last_new: Option<Arc<LockRecord>>,
}

impl Evaluation<'_> {
    /// Returns the row of `key`, and adds its lock or its blockers to `locks`. All calls with the same `locks` must
    /// have the same `strength`.
    pub(super) fn read_and_lock(
        &self,
        key: &Key,
        strength: Strength,
        locks: &mut ReadLocks,
    ) -> Result<Option<Row>, EvalError> {
        let LockOptions { condition, newest: reads_newest, omit_values } = self.header.locking;
        let (found, newest) = (self.locks.on_key(key)?, mvcc::newest(self.reader, key)?);
        let (own, written_at) = (self.own(&found), newest.as_ref().map_or(Timestamp::ZERO, |newest| newest.timestamp));
        if condition == LockIf::Present && own.is_some_and(|own| self.has_hidden_write(own)) {
            return Ok(None);
        }
        let is_outdated = written_at > self.read && !reads_newest;
        let stored = if is_outdated && (condition == LockIf::Present || strength == Strength::KeyShared) {
            mvcc::get(self.reader, key, self.window()).map_err(|error| from_mvcc(error, self.read))?
        } else {
            visible(key, newest.clone())
        };
        let row = self.own_row(key, own)?.unwrap_or(stored);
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
        let before = locks.blockers.len();
        locks.blockers.extend(found.iter().filter_map(blocker));
        if locks.blockers.len() > before {
            return Ok(None);
        }
        let survives_puts = strength == Strength::KeyShared && row.is_some();
        let row = row.map(|row| if omit_values { Row { value: Bytes::new(), ..row } } else { row });
        if !is_wanted {
            // The transaction has seen the newest version, so it must not commit below it.
            let seen = (reads_newest && written_at > self.read).then_some(written_at);
            locks.locked = locks.locked.max(seen);
            return Ok(row);
        }
        let commit_min = match newest.filter(|_| is_outdated) {
            Some(newest) if survives_puts => self.check_not_deleted(key, &newest)?,
            Some(newest) => return too_old(key, &newest),
            None => self.read,
        };
        let locked = self.grant(key, &found, strength, written_at, commit_min, locks)?;
        locks.locked = locks.locked.max(Some(locked));
        Ok(row)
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
    /// `commit_min` the lowest timestamp at which a SERIALIZABLE transaction may commit with this lock. Returns the
    /// timestamp for [`ReadLocks::locked`].
    fn grant(
        &self,
        key: &Key,
        found: &KeyLocks<'_>,
        strength: Strength,
        written_at: Timestamp,
        commit_min: Timestamp,
        locks: &mut ReadLocks,
    ) -> Result<Timestamp, EvalError> {
        let (header, own) = (self.header, self.own(found));
        // The floor is at or above the commit of every earlier holder, including those whose locks were lost.
        let at = self.read.max(self.floor).max(written_at);
        let was_replicated = found.has_replicated(header.meta.id);
        let locked = |lock: &LockRecord, is_replicated: bool| match header.is_serializable() {
            true if is_replicated => lock.ts.max(commit_min),
            // Its refresh orders a SERIALIZABLE transaction, which should not need one merely because of a lock.
            true => commit_min,
            false => at.max(lock.ts).max(lock.since),
        };
        if let Some(own) = own {
            // An unreplicated lock does not satisfy a request for a replicated one. It may come from a delayed
            // duplicate, after the original was lost and another transaction has held the key.
            let is_held = own.strength_without(&header.ignored) >= Some(strength);
            if is_held && own.seq >= header.reacquire_below && (was_replicated || !header.durable) {
                return Ok(locked(own, was_replicated));
            }
            // A request that replaces lost locks has the sequence number zero.
            if own.seq > header.seq && header.seq != Seq::default() {
                return reject(TxnRejection::StaleWrite { key: key.clone() });
            }
        }
        let lock = match (own, &locks.last_new) {
            (Some(_), _) => self.granted(own, strength, at),
            (None, Some(last)) if last.ts == at => Arc::clone(last),
            (None, _) => Arc::clone(locks.last_new.insert(self.granted(None, strength, at))),
        };
        let is_replicated = was_replicated || header.durable || self.locks.unreplicated.is_full();
        let timestamp = locked(&lock, is_replicated);
        if is_replicated {
            replace_lock(key, own, &lock, &mut locks.edits);
        } else {
            locks.unreplicated.push((key.clone(), lock));
        }
        Ok(timestamp)
    }

    /// Returns the lock that replaces `own` when `strength` is granted at the timestamp `at`.
    fn granted(&self, own: Option<&LockRecord>, strength: Strength, at: Timestamp) -> Arc<LockRecord> {
        let header = self.header;
        let mut lock = own.map_or_else(|| LockRecord::new(header.meta.clone(), at, header.seq, strength), Clone::clone);
        // A slice of a forwarded request would keep its whole frame in memory.
        lock.txn.anchor = lock.txn.anchor.detached();
        lock.grants.insert(strength, header.seq, &header.ignored);
        (lock.acquired_at, lock.seq) = (self.now, lock.seq.max(header.seq).max(header.reacquire_below));
        // If a delayed request raised an intent above the commit timestamp, resolution would discard its write.
        if !lock.is_intent() {
            lock.ts = lock.ts.max(at);
        }
        Arc::new(lock)
    }
}

fn too_old<T>(key: &Key, newest: &Version) -> Result<T, EvalError> {
    reject(TxnRejection::WriteTooOld { key: key.clone(), existing: newest.timestamp, other: writer(newest) })
}
