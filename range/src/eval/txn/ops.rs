//! Evaluates a transaction's reads and writes (docs/design/transactions.md, "Evaluation").
//!
//! The caller holds latches and passes a reader that reflects all applied commands. The caller is also responsible for
//! ensuring that this replica may serve what is read.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc::{self, Changed, MvccError, ReadWindow, SCAN_BUDGET_BYTES, ScanBounds, Scanner, Version};
use flotilla_types::{
    HISTORY_MAX, Increment, Key, KeySpan, LockIf, LockRecord, OwnValue, RangeError, RangeReply, RefreshSpan, Reply,
    Row, ScanResult, Seq, Strength, Timestamp, TxnHeader, TxnId, TxnOp, TxnOpResult, TxnRejection, Wait, is_ignored,
};

use super::conflicts::{self, PushedTxns};
use super::lock_view::{KeyLocks, LockView};
use super::{external, resolve};
use crate::codec::edit::Edit;
use crate::eval::counter::{checked_add, decode_counter};
use crate::eval::dedup::earlier_attempt;
use crate::eval::outcome::{Blocker, EvalError, Evaluated};
use crate::eval::request_index::RequestIndex;

/// The transaction's own locks, one per key. A replicated lock, which may have a value, takes precedence over an
/// unreplicated one.
type OwnLocks = BTreeMap<Key, LockRecord>;

/// Maximum number of keys that one chunk of a `DeleteRange` locks.
const DELETE_CHUNK_KEYS: u64 = 256;
/// Maximum bytes of rows that one chunk of a `DeleteRange` scans. The scan runs on the raftstore thread.
pub(crate) const DELETE_CHUNK_BYTES: u64 = 4 << 20;

/// Maximum [`history_bytes`] of one lock. Only a key of about 500 bytes or more reaches it before `HISTORY_MAX`.
const HISTORY_BYTES: usize = 8 << 20;

/// The inputs for evaluating one operation of a transaction.
pub(crate) struct Evaluation<'a> {
    pub(crate) reader: &'a dyn Reader,
    pub(crate) header: &'a TxnHeader,
    /// The read timestamp: the one in the header, or a later one if the range may advance it.
    pub(crate) read: Timestamp,
    /// The leaseholder's clock.
    pub(crate) now: Timestamp,
    /// The minimum write timestamp for the operation's keys.
    pub(crate) floor: Timestamp,
    /// The transactions that this request has already pushed.
    pub(crate) pushed_txns: &'a PushedTxns,
    pub(crate) locks: LockView<'a>,
    /// Speeds up the search for an earlier attempt of a one-shot. Only writes use it.
    pub(crate) requests: &'a RequestIndex,
    pub(crate) scanner: &'a Scanner,
}

pub(super) fn reject<T>(rejection: TxnRejection) -> Result<T, EvalError> {
    Err(EvalError::Rejected(RangeError::Txn(rejection)))
}

pub(super) fn from_mvcc(error: MvccError, read: Timestamp) -> EvalError {
    match error {
        MvccError::Uncertain { key, existing } => EvalError::Rejected(RangeError::Uncertain { key, read, existing }),
        MvccError::Engine(error) => error.into(),
    }
}

impl Evaluation<'_> {
    pub(crate) fn run(&self, op: &TxnOp) -> Result<Evaluated, EvalError> {
        match op {
            TxnOp::Get { key, lock } => self.get(key, *lock),
            TxnOp::GetMany { keys, lock, bytes_max } => self.get_many(keys, *lock, *bytes_max),
            TxnOp::ScanMany(scan) => self.scan_many(scan),
            TxnOp::Scan { span, reverse, rows_max, bytes_max } => {
                let bounds = ScanBounds { reverse: *reverse, rows_max: *rows_max, bytes_max: *bytes_max };
                self.scan(span, bounds)
            }
            TxnOp::Write { key, value, was_read } => self.write(&[(key.clone(), value.clone())], *was_read),
            TxnOp::Batch { writes } => self.write(writes, false),
            TxnOp::QueryIntent { key, seq, at } => self.query_intent(key, *seq, *at),
            TxnOp::CompareAndSet { key, expected, new } => self.compare_and_set(key, expected.as_ref(), new.clone()),
            TxnOp::Increment(increment) => self.increment(increment),
            TxnOp::DeleteRange { span, keys_max } => self.delete_range(span, *keys_max),
            TxnOp::Refresh { spans, to } => self.refresh(spans, *to),
            TxnOp::FindRolledBack { span } => self.find_rolled_back(span),
            TxnOp::Locks { .. } => unreachable!("an operation on locks is evaluated together with the leader's state"),
            TxnOp::Commit(_) => unreachable!("a one-phase commit is evaluated together with the transaction's record"),
        }
    }

    pub(super) fn window(&self) -> ReadWindow {
        ReadWindow { at: self.read, limit: self.header.limit.max(self.read) }
    }

    /// Returns the highest sequence number of the transaction's own writes that this operation can see.
    fn visible_seq(&self) -> Seq {
        let earlier = Seq(self.header.seq.0.saturating_sub(1));
        self.header.read_seq.map_or(earlier, |read_seq| read_seq.min(earlier))
    }

    /// Builds the response. `locked` is the highest timestamp of the locks that the operation holds, if any.
    pub(super) fn reply(&self, result: TxnOpResult, locked: Option<Timestamp>) -> RangeReply {
        RangeReply::new(self.read, Reply::Txn { result, locked })
    }

    /// Returns this transaction's lock among `found`.
    pub(super) fn own<'l>(&self, found: &'l KeyLocks<'_>) -> Option<&'l LockRecord> {
        found.iter().find(|lock| lock.txn.id == self.header.meta.id)
    }

    /// Returns the write in the transaction's own `lock` that this operation sees.
    pub(super) fn own_value(&self, lock: &LockRecord) -> OwnValue {
        lock.own_value(self.visible_seq(), &self.header.ignored)
    }

    /// Returns the row as seen through the transaction's own lock, or `Some(None)` if it deleted the key. `None` means
    /// that the lock has no visible value, so the MVCC versions apply.
    pub(super) fn own_row(&self, key: &Key, own: Option<&LockRecord>) -> Result<Option<Option<Row>>, EvalError> {
        let Some(lock) = own else { return Ok(None) };
        let written = external::load(self.reader, key, lock.txn.id, self.own_value(lock))?;
        Ok(written.map(|value| value.map(|value| Row { key: key.clone(), value, timestamp: lock.ts })))
    }

    fn scan(&self, span: &KeySpan, bounds: ScanBounds) -> Result<Evaluated, EvalError> {
        let (blockers, found, _) =
            self.scan_chunk(span, bounds, |key, lock| self.blocks_read(key, lock, self.window()))?;
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        Ok(Evaluated::Respond(self.reply(TxnOpResult::Rows(found), None)))
    }

    pub(super) fn blocks_read(&self, key: &Key, lock: &LockRecord, window: ReadWindow) -> Option<Blocker> {
        conflicts::blocking_read(self.locks, key, lock, window, Some(self.header.meta.id), self.pushed_txns)
    }

    /// Scans one chunk of `span`. Returns the blockers, the rows including the transaction's own writes, and its own
    /// locks.
    pub(super) fn scan_chunk(
        &self,
        span: &KeySpan,
        bounds: ScanBounds,
        conflict: impl Fn(&Key, &LockRecord) -> Option<Blocker>,
    ) -> Result<(Vec<Blocker>, ScanResult, OwnLocks), EvalError> {
        let mut found =
            self.scanner.scan(self.reader, span, self.window(), bounds).map_err(|error| from_mvcc(error, self.read))?;
        let (mut blockers, mut own, mut written) = (Vec::new(), OwnLocks::new(), 0);
        let mut external_bytes = 0;
        self.locks.each(span, bounds.reverse, &mut found, |key, lock| {
            if blockers.is_empty() {
                blockers.extend(conflict(key, lock));
            }
            if lock.txn.id == self.header.meta.id {
                let value = self.own_value(lock);
                written += u64::from(matches!(value, OwnValue::Value(Some(_)) | OwnValue::External { .. }));
                if let OwnValue::External { size, .. } = value {
                    external_bytes += size as usize;
                }
                own.entry(key.clone()).or_insert_with(|| lock.clone());
            }
            // Stop once the transaction's own rows alone reach a limit.
            let is_full = (bounds.rows_max > 0 && written >= bounds.rows_max) || external_bytes >= SCAN_BUDGET_BYTES;
            blockers.is_empty() && !is_full
        })?;
        self.overlay(&mut found, &own, bounds)?;
        Ok((blockers, found, own))
    }

    /// Merges the transaction's own writes into a scan result, and applies the bounds again.
    fn overlay(&self, result: &mut ScanResult, own: &OwnLocks, bounds: ScanBounds) -> Result<(), EvalError> {
        if own.is_empty() {
            return Ok(());
        }
        // There may be many own writes, so look up each row among them instead of the reverse.
        result.rows.retain(|row| own.get(&row.key).is_none_or(|lock| self.own_value(lock) == OwnValue::NotWritten));
        for (key, lock) in own {
            result.rows.extend(self.own_row(key, Some(lock))?.flatten());
        }
        result.rows.sort_by(|a, b| if bounds.reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
        result.truncate(bounds.reverse, bounds.rows_max, bounds.bytes_max);
        Ok(())
    }

    /// Returns the locks on a key that is to be locked with `strength`, and the blockers among them.
    fn locks_on(&self, key: &Key, strength: Strength) -> Result<(KeyLocks<'_>, Vec<Blocker>), EvalError> {
        let (found, mut blockers) = (self.locks.on_key(key)?, Vec::new());
        for lock in found.iter().filter(|lock| lock.txn.id != self.header.meta.id) {
            blockers.extend(conflicts::blocking_lock(key, lock, None, strength));
        }
        Ok((found, blockers))
    }

    /// Returns the newest version of `key`, or fails with `WriteTooOld` if it is above the read timestamp.
    fn newest_within(&self, key: &Key) -> Result<Option<Version>, EvalError> {
        let newest = mvcc::newest(self.reader, key)?;
        match &newest {
            Some(version) if version.timestamp > self.read => {
                let (existing, other) = (version.timestamp, writer(version));
                reject(TxnRejection::WriteTooOld { key: key.clone(), existing, other })
            }
            _ => Ok(newest),
        }
    }

    /// Drops the values that no rollback can reach: rolled-back writes, and all but the newest write before the oldest
    /// savepoint, between two recent ones and after the last. Returns the edits of the external values. Fails if too
    /// many values remain.
    fn trim_history(&self, key: &Key, lock: &mut LockRecord) -> Result<Vec<Edit>, EvalError> {
        let history = &mut lock.writes;
        history.retain(|(seq, _)| !is_ignored(&self.header.ignored, *seq));
        let old = history.iter().rposition(|(seq, _)| *seq < self.header.keep_from);
        if let Some(newest_old) = old {
            history.drain(..newest_old);
        }
        let view_of = |seq: Seq| self.header.recent_views.partition_point(|view| *view < seq);
        history.dedup_by(|newer, older| {
            let is_superseded = view_of(older.0) > 0 && view_of(older.0) == view_of(newer.0);
            if is_superseded {
                std::mem::swap(newer, older);
            }
            is_superseded
        });
        let mut edits = Vec::new();
        external::delete_unused(key, lock, &mut edits);
        external::move_out(key, lock, &mut edits);
        let (count, bytes) = (lock.writes.len(), history_bytes(key, lock));
        if count > HISTORY_MAX || bytes > HISTORY_BYTES {
            let message = format!("savepoints retain too many earlier values of {key} ({count}): release savepoints");
            return Err(EvalError::Rejected(RangeError::Invalid { message }));
        }
        Ok(edits)
    }

    /// Returns the timestamp of the lock's last write if the write with this sequence number was already applied, or
    /// fails with `StaleWrite` if a later write overtook it.
    ///
    /// The first attempt may have advanced the read timestamp above a newer version. The caller must therefore call
    /// `newest_within` on a retry too, so that the read timestamp advances equally far.
    fn written_before(&self, key: &Key, own: Option<&LockRecord>) -> Result<Option<Timestamp>, EvalError> {
        let Some(own) = own else { return Ok(None) };
        let seq = self.header.seq;
        if own.writes.iter().any(|(at, _)| *at == seq) {
            return Ok(Some(own.written_at));
        }
        if own.seq > seq { reject(TxnRejection::StaleWrite { key: key.clone() }) } else { Ok(None) }
    }

    /// Fails with `AlreadyCommitted` if this is a one-shot transaction, whose request may be retried under a new
    /// transaction id, and an earlier attempt of that request wrote `key`.
    fn check_not_committed(&self, key: &Key) -> Result<(), EvalError> {
        let meta = &self.header.meta;
        if !meta.is_one_shot() {
            return Ok(());
        }
        match earlier_attempt(self.reader, self.requests, key, meta.commit_id, self.now)? {
            Some(at) => reject(TxnRejection::AlreadyCommitted { at, succeeded: None }),
            None => Ok(()),
        }
    }

    /// Evaluates puts and deletes. `were_read` is set if the transaction has read the keys before. Stops once the
    /// locks fill a command: even a deletion replicates the earlier values of its intent.
    fn write(&self, writes: &[(Key, Option<Bytes>)], were_read: bool) -> Result<Evaluated, EvalError> {
        let (mut existing, mut blockers) = (Vec::with_capacity(writes.len()), Vec::new());
        let (mut bytes, mut result) = (0, TxnOpResult::Written);
        for (key, value) in writes {
            if bytes >= resolve::BATCH_BYTES {
                result = TxnOpResult::WrittenUpTo(key.clone());
                break;
            }
            let (mut found, mut more) = self.locks_on(key, Strength::of_write(value.as_ref()))?;
            let earlier = self.own(&found).map_or(0, |own| history_bytes(key, own));
            bytes += key.as_bytes().len() + earlier + value.as_ref().map_or(0, Bytes::len);
            blockers.append(&mut more);
            found.free_others(self.header.meta.id);
            existing.push(found);
        }
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let (mut edits, mut highest) = (Vec::<Edit>::with_capacity(existing.len()), Timestamp::ZERO);
        let must_be_absent = self.header.locking.condition == LockIf::Absent;
        // A blind write goes above any newer version. The refresh before the commit validates the reads.
        let is_checked = were_read || self.header.locking.condition != LockIf::Always;
        let is_blind = (self.header.is_serializable() && !is_checked) || self.header.locking.newest;
        let mut previous = None;
        for ((key, value), found) in writes.iter().zip(&existing) {
            let own = self.own(found);
            if let Some(ts) = self.written_before(key, own)? {
                if !is_blind {
                    self.newest_within(key)?;
                }
                highest = highest.max(ts);
                continue;
            }
            self.check_not_committed(key)?;
            let newest = if is_blind { mvcc::newest(self.reader, key)? } else { self.newest_within(key)? };
            if must_be_absent && self.own_row(key, own)?.unwrap_or_else(|| visible(key, newest.clone())).is_some() {
                return Ok(Evaluated::Respond(
                    self.reply(TxnOpResult::Compared { swapped: false, actual: None }, None),
                ));
            }
            // An intent depends on its key only through earlier values, or a shared lock that it replaces. Otherwise
            // the same inputs give the same lock, as for most deletions and index entries of a batch.
            let is_plain = own.is_none_or(|own| !own.is_intent() && !own.strength().is_shared());
            let inputs = is_plain.then_some((self.intent_timestamp(newest.as_ref()), value, own));
            if is_plain
                && inputs == previous
                && let Some(Edit::PutLock { txn, shared, lock, .. }) = edits.last()
            {
                let edit = Edit::PutLock { key: key.clone(), txn: *txn, shared: *shared, lock: lock.clone() };
                edits.push(edit);
            } else {
                highest = highest.max(self.write_intent(key, own, newest.as_ref(), value.clone(), &mut edits)?);
                previous = inputs;
            }
        }
        Ok(Evaluated::edit(edits, self.reply(result, Some(highest))))
    }

    /// Lists the keys in the first part of `span` whose locks a `LockOp::Release` would change.
    fn find_rolled_back(&self, span: &KeySpan) -> Result<Evaluated, EvalError> {
        let (mut found, mut keys, ignored) = (ScanResult::default(), Vec::new(), &self.header.ignored);
        self.locks.each(span, false, &mut found, |key, lock| {
            let mut grants = lock.grants;
            grants.remove_ignored(ignored);
            let is_changed = grants != lock.grants || lock.writes.iter().any(|(seq, _)| is_ignored(ignored, *seq));
            if is_changed && lock.txn.id == self.header.meta.id {
                keys.push(key.clone());
            }
            true
        })?;
        // The unreplicated locks are visited last.
        keys.sort();
        keys.dedup();
        found.rows = keys.into_iter().map(|key| Row { key, value: Bytes::new(), timestamp: self.read }).collect();
        Ok(Evaluated::Respond(self.reply(TxnOpResult::Rows(found), None)))
    }

    /// Evaluates `QueryIntent`: reports whether write `seq` has an intent at or below `at`. If not, the caller ensures
    /// that the intent can no longer be written at or below `at`.
    fn query_intent(&self, key: &Key, seq: Seq, at: Timestamp) -> Result<Evaluated, EvalError> {
        let present = self.own(&self.locks.on_key(key)?).is_some_and(|own| is_intent_of(own, seq, at));
        Ok(Evaluated::Respond(self.reply(TxnOpResult::IntentFound(present), None)))
    }

    /// Returns the timestamp of a new intent: above the `newest` version and all reads of its key.
    fn intent_timestamp(&self, newest: Option<&Version>) -> Timestamp {
        let above = newest.map_or(Timestamp::ZERO, |version| version.timestamp.next());
        self.header.write.max(self.read).max(self.floor).max(above)
    }

    /// Appends the edits that write an intent on `key`, and returns its timestamp.
    fn write_intent(
        &self,
        key: &Key,
        own: Option<&LockRecord>,
        newest: Option<&Version>,
        value: Option<Bytes>,
        edits: &mut Vec<Edit>,
    ) -> Result<Timestamp, EvalError> {
        let (header, at) = (self.header, self.intent_timestamp(newest));
        let strength = Strength::of_write(value.as_ref());
        let mut lock = own.map_or_else(|| LockRecord::new(header.meta.clone(), at, header.seq, strength), Clone::clone);
        let (first, ts) = if lock.is_intent() { (lock.ts, at.max(lock.written_at)) } else { (at, at) };
        // The floor is above the closed timestamp and all reads by others (docs/design/leases.md, I9).
        let floor = self.floor;
        assert!(ts >= floor, "an intent on {key} at {ts} is below the minimum {floor}");
        let history = self.trim_history(key, &mut lock)?;
        lock.writes.push((header.seq, value));
        lock.grants.insert(strength, header.seq, &header.ignored);
        (lock.ts, lock.written_at, lock.acquired_at, lock.seq) = (first, ts, self.now, header.seq);
        replace_lock(key, own, &lock, edits);
        edits.extend(history);
        Ok(ts)
    }

    /// Writes `new` if the value that the transaction sees equals `expected`. A retry of an applied write succeeds
    /// without comparing again.
    fn compare_and_set(&self, key: &Key, expected: Option<&Bytes>, new: Option<Bytes>) -> Result<Evaluated, EvalError> {
        let (found, blockers) = self.locks_on(key, Strength::of_write(new.as_ref()))?;
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let (own, mut edits) = (self.own(&found), Vec::new());
        let swapped = TxnOpResult::Compared { swapped: true, actual: None };
        if let Some(ts) = self.written_before(key, own)? {
            self.newest_within(key)?;
            return Ok(Evaluated::Respond(self.reply(swapped, Some(ts))));
        }
        self.check_not_committed(key)?;
        let newest = self.newest_within(key)?;
        let actual = self.own_row(key, own)?.unwrap_or_else(|| visible(key, newest.clone()));
        let actual = actual.map(|row| row.value);
        if actual.as_ref() != expected {
            let result = TxnOpResult::Compared { swapped: false, actual };
            return Ok(Evaluated::Respond(self.reply(result, own.map(|own| own.ts))));
        }
        let ts = self.write_intent(key, own, newest.as_ref(), new, &mut edits)?;
        Ok(Evaluated::edit(edits, self.reply(swapped, Some(ts))))
    }

    fn increment(&self, Increment { key, by }: &Increment) -> Result<Evaluated, EvalError> {
        let (found, blockers) = self.locks_on(key, Strength::NoKeyExclusive)?;
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let (own, mut edits) = (self.own(&found), Vec::new());
        if let Some(ts) = self.written_before(key, own)? {
            self.newest_within(key)?;
            let written = own.map(|own| own.own_value(self.header.seq, &self.header.ignored));
            let written = written.unwrap_or(OwnValue::NotWritten);
            let value = external::load(self.reader, key, self.header.meta.id, written)?.flatten();
            return Ok(Evaluated::Respond(
                self.reply(TxnOpResult::Number(decode_counter(key, value.as_ref())?), Some(ts)),
            ));
        }
        self.check_not_committed(key)?;
        let newest = self.newest_within(key)?;
        let row = self.own_row(key, own)?.unwrap_or_else(|| visible(key, newest.clone()));
        let sum = match decode_counter(key, row.map(|row| row.value).as_ref())
            .and_then(|value| checked_add(key, value, *by))
        {
            // The error depends on the value read but carries no timestamp, so the transaction must first advance its
            // read timestamp.
            Err(EvalError::Rejected(_)) if self.read != self.header.read => {
                return reject(TxnRejection::WriteTooOld { key: key.clone(), existing: self.read, other: None });
            }
            sum => sum?,
        };
        let bytes = Bytes::copy_from_slice(&sum.to_be_bytes());
        let ts = self.write_intent(key, own, newest.as_ref(), Some(bytes), &mut edits)?;
        Ok(Evaluated::edit(edits, self.reply(TxnOpResult::Number(sum), Some(ts))))
    }

    fn delete_range(&self, span: &KeySpan, keys_max: u64) -> Result<Evaluated, EvalError> {
        let bounds = ScanBounds {
            reverse: false,
            rows_max: keys_max.clamp(1, DELETE_CHUNK_KEYS),
            bytes_max: DELETE_CHUNK_BYTES,
        };
        let me = Some(self.header.meta.id);
        let (blockers, mut rows, own) =
            self.scan_chunk(span, bounds, |key, lock| conflicts::blocking_lock(key, lock, me, Strength::Exclusive))?;
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let (mut edits, mut highest, mut keys, mut bytes) = (Vec::new(), Timestamp::ZERO, Vec::new(), 0);
        for row in rows.rows {
            // Bound the size of the command: it carries the values that savepoints keep.
            if bytes >= resolve::BATCH_BYTES {
                rows.resume = Some(row.key);
                break;
            }
            let lock = own.get(&row.key);
            let applied_at = self.written_before(&row.key, lock)?;
            let newest = self.newest_within(&row.key)?;
            if applied_at.is_none() {
                let before = edits.len();
                let ts = self.write_intent(&row.key, lock, newest.as_ref(), None, &mut edits)?;
                bytes += resolve::estimated_bytes(&edits[before..]);
                highest = highest.max(ts);
            }
            highest = highest.max(applied_at.unwrap_or_default());
            keys.push(row.key);
        }
        let locked = (!keys.is_empty()).then_some(highest);
        let reply = self.reply(TxnOpResult::Deleted { keys, resume: rows.resume }, locked);
        Ok(Evaluated::edit(edits, reply))
    }

    /// Checks that no other transaction has written the spans after their `from` and up to `to`. Stops in the first
    /// span that is too large for one request.
    ///
    /// An intent at or below `to` blocks the refresh like a read if the wait policy is `Block`, and fails it otherwise.
    fn refresh(&self, spans: &[RefreshSpan], to: Timestamp) -> Result<Evaluated, EvalError> {
        let conflict = |key: &Key, lock: &LockRecord| self.blocks_read(key, lock, ReadWindow::exactly(to));
        let (mut blockers, mut result) = (Vec::new(), TxnOpResult::Refreshed { done: spans.len(), resume: None });
        for (done, read) in spans.iter().enumerate() {
            let changed = if read.from > to {
                // The leader knows that the span has no later version.
                Changed::Nothing { resume: None }
            } else {
                self.scanner.changed_in(self.reader, &read.span, read.from, to)?
            };
            let mut checked = match changed {
                Changed::First(key, version) => {
                    return reject(TxnRejection::RefreshFailed { key, other: writer(&version) });
                }
                Changed::Nothing { resume } => ScanResult { resume, ..ScanResult::default() },
            };
            blockers.extend(conflicts::in_span(self.locks, &read.span, false, &mut checked, conflict)?);
            if checked.resume.is_some() || blockers.len() >= conflicts::BLOCKERS_MAX {
                result = TxnOpResult::Refreshed { done, resume: checked.resume };
                break;
            }
        }
        match blockers.first() {
            None => Ok(Evaluated::Respond(self.reply(result, None))),
            Some(_) if self.header.wait == Wait::Block => Ok(Evaluated::Blocked(blockers)),
            Some(first) => reject(TxnRejection::RefreshFailed { key: first.key.clone(), other: Some(first.txn.id) }),
        }
    }
}

/// Returns the most that the values of `lock` add to a command that rewrites it, in bytes: those that are in the lock,
/// and a copy of `key` for the deletion of each external one.
fn history_bytes(key: &Key, lock: &LockRecord) -> usize {
    let inline = lock.writes.iter().filter_map(|(_, value)| value.as_ref()).map(Bytes::len);
    inline.sum::<usize>() + lock.external.len() * key.as_bytes().len()
}

/// Returns whether `lock` is the intent of write `seq`, at or below timestamp `at`.
fn is_intent_of(lock: &LockRecord, seq: Seq, at: Timestamp) -> bool {
    lock.writes.last().is_some_and(|(written, _)| *written == seq) && lock.written_at <= at
}

/// Appends the edits that store `lock` in place of its transaction's `earlier` lock on `key`. Shared and exclusive
/// locks have different engine keys.
pub(super) fn replace_lock(key: &Key, earlier: Option<&LockRecord>, lock: &LockRecord, edits: &mut Vec<Edit>) {
    if let Some(earlier) = earlier.filter(|earlier| earlier.strength().is_shared() && !lock.strength().is_shared()) {
        edits.push(Edit::release(key, earlier));
    }
    edits.push(Edit::put_lock(key, lock));
}

/// Returns the writer of a version: the transaction id for an interactive transaction, and the request id otherwise.
pub(super) fn writer(version: &Version) -> Option<TxnId> {
    version.request.map(TxnId::from)
}

pub(super) fn visible(key: &Key, version: Option<Version>) -> Option<Row> {
    version?.into_row(key.clone())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;

    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{Isolation, Priority, RequestId, TxnMeta};

    use super::*;
    use crate::codec::command::Command;
    use crate::eval::txn::lock_view::{AbortedTxns, UnreplicatedLocks};

    /// Number of locks: more than two chunks can cover.
    const MANY: u32 = 10_000;

    fn key(n: u32) -> Key {
        Key::new(format!("{n:05}"))
    }

    fn txn(n: u8) -> TxnMeta {
        let (id, at) = ([n; 16], Timestamp::from_wall(7));
        let (isolation, priority, commit_id) = (Isolation::Serializable, Priority::Normal, RequestId(id));
        TxnMeta {
            id: TxnId(id),
            anchor: key(0),
            anchored_at: at,
            min_ts: at,
            isolation,
            priority,
            commit_id,
            gateway: flotilla_types::GatewayId::UNKNOWN,
        }
    }

    fn intent(txn: TxnMeta, value: Option<&'static str>) -> LockRecord {
        let (at, value) = (txn.min_ts, value.map(Bytes::from));
        LockRecord::intent(txn, at, Seq(1), value)
    }

    /// A range in which every key has an old value and a lock, read by transaction 1.
    struct Case {
        engine: MemoryEngine,
        header: TxnHeader,
        pushed_txns: PushedTxns,
        unreplicated: UnreplicatedLocks,
        aborted: AbortedTxns,
        requests: RequestIndex,
        scanner: Scanner,
    }

    impl Case {
        fn new(lock: impl Fn(u32) -> LockRecord) -> Self {
            let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
            for n in 0..MANY {
                mvcc::write(&mut batch, &key(n), Timestamp::from_wall(5), Some(b"old"), None);
                Edit::put_lock(&key(n), &lock(n)).apply(&mut batch);
            }
            engine.write(&batch).unwrap();
            let at = Timestamp::from_wall(9);
            let header = TxnHeader::new(txn(1), at, Seq(2));
            let (pushed_txns, unreplicated, aborted, requests, scanner) = Default::default();
            Self { engine, header, pushed_txns, unreplicated, aborted, requests, scanner }
        }

        fn evaluation(&self) -> Evaluation<'_> {
            let Self { engine, header, pushed_txns, unreplicated, aborted, requests, scanner } = self;
            let locks = LockView { reader: engine, replicated: true, unreplicated, aborted };
            let (read, now, floor) = (header.read, header.read, Timestamp::ZERO);
            Evaluation { reader: engine, header, read, now, floor, pushed_txns, locks, requests, scanner }
        }

        /// Scans the whole range. Returns the rows, the number of chunks, and the key whose lock blocked the scan, if
        /// any.
        fn scan(&self, reverse: bool, rows_max: u64) -> (Vec<(Key, Bytes)>, usize, Option<Key>) {
            let bounds = ScanBounds { reverse, rows_max, bytes_max: u64::MAX };
            let (mut rest, mut rows, mut chunks) = (KeySpan::ALL, Vec::new(), 0);
            loop {
                chunks += 1;
                let reply = match self.evaluation().scan(&rest, bounds).unwrap() {
                    Evaluated::Respond(RangeReply { reply, .. }) => reply,
                    Evaluated::Blocked(blockers) => return (rows, chunks, Some(blockers[0].key.clone())),
                    other => panic!("{other:?}"),
                };
                let Reply::Txn { result: TxnOpResult::Rows(found), .. } = reply else { panic!("{reply:?}") };
                rows.extend(found.rows.into_iter().map(|row| (row.key, row.value)));
                match found.resume {
                    None => return (rows, chunks, None),
                    Some(next) if reverse => rest.end = next,
                    Some(next) => rest.start = next,
                }
            }
        }
    }

    #[test]
    fn scan_over_many_locks_is_chunked_and_returns_each_row_once() {
        // Keys alternate between written, deleted, and locked by an aborted transaction.
        let mut case = Case::new(|n| match n % 3 {
            0 => intent(txn(1), Some("mine")),
            1 => intent(txn(1), None),
            _ => intent(txn(2), Some("never")),
        });
        case.aborted.insert(txn(2).id);
        let value = |n: u32| Bytes::from(if n.is_multiple_of(3) { "mine" } else { "old" });
        let expected: Vec<_> = (0..MANY).filter(|n| n % 3 != 1).map(|n| (key(n), value(n))).collect();
        for (reverse, rows_max) in [(false, 0), (true, 0), (false, 1000), (true, 1000)] {
            let (mut rows, chunks, _) = case.scan(reverse, rows_max);
            if reverse {
                rows.reverse();
            }
            assert!(rows == expected, "{} rows, reverse: {reverse}, at most {rows_max}", rows.len());
            assert!(chunks >= 3, "{chunks} chunks, reverse: {reverse}, at most {rows_max}");
        }
    }

    #[test]
    fn ranges_share_the_memory_of_their_store_for_unreplicated_locks() {
        let store_bytes = Arc::new(AtomicUsize::new(0));
        let [mut first, mut second] = [(); 2].map(|()| UnreplicatedLocks::of_store(Arc::clone(&store_bytes), 1));
        let lock = LockRecord { writes: Vec::new(), ..intent(txn(1), None) };
        first.insert(&key(1), lock.clone());
        assert!(second.is_full());
        assert!(first.release(txn(1).id, &key(1)) && !second.is_full());
        second.insert(&key(2), lock);
        assert!(first.is_full());
        drop(second);
        assert!(!first.is_full());
    }

    #[test]
    fn long_keys_limit_the_unreplicated_locks() {
        let long = |n: u32| Key::new(format!("{n:016384}"));
        let lock = LockRecord { writes: Vec::new(), ..intent(txn(1), None) };
        let mut locks = UnreplicatedLocks::default();
        for n in (0..255).chain(0..256) {
            assert!(!locks.is_full());
            locks.insert(&long(n), lock.clone());
        }
        assert!(locks.is_full());
        assert!(locks.release(txn(1).id, &long(0)) && !locks.is_full());
        locks.insert(&long(0), lock);
        locks.retain_span(&KeySpan { start: long(1), end: Key::MAX });
        assert!(!locks.is_full());
    }

    #[test]
    fn foreign_lock_blocks_only_the_chunk_that_contains_it() {
        let (half, me) = (MANY / 2, 1);
        let mut case = Case::new(|n| intent(txn(if n == half { 2 } else { me }), Some("new")));
        for reverse in [false, true] {
            let (rows, chunks, existing) = case.scan(reverse, 0);
            assert_eq!((chunks, existing), (2, Some(key(half))), "{} rows, reverse: {reverse}", rows.len());
        }
        // An unreplicated lock blocks the deletion only if its key is within the row limit.
        let unreplicated = LockRecord { writes: Vec::new(), ..intent(txn(2), None) };
        case.unreplicated.insert(&key(7), unreplicated);
        for (keys_max, is_blocked) in [(7, false), (8, true)] {
            let deleted = case.evaluation().delete_range(&KeySpan::ALL, keys_max).unwrap();
            assert_eq!(matches!(deleted, Evaluated::Blocked(_)), is_blocked, "with a limit of {keys_max} keys");
        }
    }

    #[test]
    fn a_batch_writes_the_same_locks_as_one_request_for_each_key() {
        let held = |strength| LockRecord::new(txn(1), Timestamp::from_wall(7), Seq(1), strength);
        let mut case = Case::new(|n| match n / 3 % 4 {
            0 => intent(txn(1), Some("mine")),
            1 => held(Strength::Shared),
            2 => held(Strength::NoKeyExclusive),
            _ => held(Strength::Removal),
        });
        // The keys from `MANY` on have no lock. Some keys have a version that raises their lock's timestamp.
        let (numbers, mut batch) = (MANY - 100..MANY + 100, WriteBatch::default());
        for n in numbers.clone().step_by(7) {
            mvcc::write(&mut batch, &key(n), Timestamp::from_wall(n.into()), Some(b"new"), None);
        }
        case.engine.write(&batch).unwrap();
        (case.header.locking.newest, case.header.durable) = (true, true);
        let edits = |op: TxnOp| match case.evaluation().run(&op).unwrap() {
            Evaluated::Propose(Command::Edit(edits), _) => edits,
            _ => Vec::new(),
        };
        let write = |numbers: Vec<u32>| {
            let value = |n: u32| (n % 5 < 2).then(|| Bytes::from("value"));
            edits(TxnOp::Batch { writes: numbers.into_iter().map(|n| (key(n), value(n))).collect() })
        };
        let lock = |numbers: Vec<u32>| {
            let keys = numbers.into_iter().map(key).collect();
            edits(TxnOp::GetMany { keys, lock: Some(Strength::Exclusive), bytes_max: u64::MAX })
        };
        let requests: [&dyn Fn(Vec<u32>) -> Vec<Edit>; 2] = [&write, &lock];
        for request in requests {
            let singly: Vec<Edit> = numbers.clone().flat_map(|n| request(vec![n])).collect();
            assert!(singly.len() >= 150 && request(numbers.clone().collect()) == singly);
        }
    }
}
