//! Operations of a transaction on keys (docs/design/transactions.md, "Evaluation"). Called under latches, on state that shows
//! everything applied so far; whoever calls has made sure that what is read here may be told.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc::{self, Changed, MvccError, ReadWindow, ScanBounds, Version};
use flotilla_types::{
    HISTORY_MAX, Increment, Key, KeySpan, LockRecord, OwnValue, RangeError, RangeReply, Reply, Row, ScanResult, Seq,
    Strength, Timestamp, TxnHeader, TxnId, TxnOp, TxnOpResult, TxnRejection, is_ignored,
};

use super::conflicts::{self, PushedTxns};
use super::lock_view::LockView;
use super::{Blocker, resolve};
use crate::codec::edit::Edit;
use crate::eval::{EvalError, Evaluated, PIECE_BYTES, earlier_attempt, number, sum};

/// Locks of the transaction itself, one for each key: that of the state, which may have a value, before one that is only remembered.
type Own = BTreeMap<Key, LockRecord>;

/// Keys that one piece of a range delete locks.
const PIECE_KEYS: u64 = 256;

/// Bytes of earlier values that a lock keeps: it travels as a whole.
const HISTORY_BYTES: usize = 16 << 20;

/// What an evaluation rests on besides the state.
pub(crate) struct Evaluation<'a> {
    pub(crate) reader: &'a dyn Reader,
    pub(crate) header: &'a TxnHeader,
    /// The snapshot: that of the header, or a later one if the range may move it.
    pub(crate) read: Timestamp,
    /// The leaseholder's clock.
    pub(crate) now: Timestamp,
    /// The lowest timestamp at which the operation's keys may be written.
    pub(crate) floor: Timestamp,
    /// What the request was told about others.
    pub(crate) pushed_txns: &'a PushedTxns,
    pub(crate) locked: LockView<'a>,
}

/// A key as one operation meets it.
struct Met {
    own: Option<LockRecord>,
    blockers: Vec<Blocker>,
}

fn refuse<T>(refusal: TxnRejection) -> Result<T, EvalError> {
    Err(EvalError::Rejected(RangeError::Txn(refusal)))
}

fn of_mvcc(error: MvccError, read: Timestamp) -> EvalError {
    match error {
        MvccError::Uncertain { key, existing } => EvalError::Rejected(RangeError::Uncertain { key, read, existing }),
        MvccError::Engine(error) => error.into(),
    }
}

impl Evaluation<'_> {
    pub(crate) fn run(&self, op: &TxnOp) -> Result<Evaluated, EvalError> {
        match op {
            TxnOp::Get { key, lock: None } => self.get(key),
            TxnOp::Get { key, lock: Some(strength) } => self.get_and_lock(key, *strength),
            TxnOp::Scan { span, reverse, rows_max, bytes_max } => {
                let bounds = ScanBounds { reverse: *reverse, rows_max: *rows_max, bytes_max: *bytes_max };
                self.scan(span, bounds)
            }
            TxnOp::Write { key, value, was_read } => self.write(&[(key.clone(), value.clone())], *was_read),
            TxnOp::Batch { writes } => self.write(writes, false),
            TxnOp::QueryIntent { key, seq, at } => self.prove(key, *seq, *at),
            TxnOp::CompareAndSet { key, expected, new } => self.compare_and_set(key, expected.as_ref(), new.clone()),
            TxnOp::Increment(increment) => self.increment(increment),
            TxnOp::DeleteRange { span, keys_max } => self.delete_range(span, *keys_max),
            TxnOp::Refresh { span, from, to } => self.refresh(span, *from, *to),
        }
    }

    fn window(&self) -> ReadWindow {
        ReadWindow { at: self.read, limit: self.header.limit.max(self.read) }
    }

    /// What own reads see of own writes: those of earlier operations.
    const fn sees(&self) -> Seq {
        Seq(self.header.seq.0.saturating_sub(1))
    }

    fn reply(&self, answer: TxnOpResult, locked: Option<Timestamp>) -> RangeReply {
        RangeReply { timestamp: self.read, reply: Reply::Txn { result: answer, locked } }
    }

    fn own(&self, found: &[LockRecord]) -> Option<LockRecord> {
        found.iter().find(|lock| lock.txn.id == self.header.meta.id).cloned()
    }

    /// What a read sees of a key through an own lock; `None`: the versions tell.
    fn own_row(&self, key: &Key, own: Option<&LockRecord>) -> Option<Option<Row>> {
        let lock = own?;
        match lock.own_value(self.sees(), &self.header.ignored) {
            OwnValue::NotWritten => None,
            OwnValue::Value(value) => Some(value.map(|value| Row { key: key.clone(), value, timestamp: lock.ts })),
        }
    }

    fn get(&self, key: &Key) -> Result<Evaluated, EvalError> {
        let found = self.locked.of_key(key)?;
        let blockers: Vec<_> = found.iter().filter_map(|lock| self.blocks_read(key, lock, self.window())).collect();
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let row = match self.own_row(key, self.own(&found).as_ref()) {
            Some(row) => row,
            None => mvcc::get(self.reader, key, self.window()).map_err(|error| of_mvcc(error, self.read))?,
        };
        Ok(Evaluated::Respond(self.reply(TxnOpResult::Row(row), None)))
    }

    fn scan(&self, span: &KeySpan, bounds: ScanBounds) -> Result<Evaluated, EvalError> {
        let (blockers, found, _) = self.piece(span, bounds, |key, lock| self.blocks_read(key, lock, self.window()))?;
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        Ok(Evaluated::Respond(self.reply(TxnOpResult::Rows(found), None)))
    }

    fn blocks_read(&self, key: &Key, lock: &LockRecord, window: ReadWindow) -> Option<Blocker> {
        conflicts::blocking_read(self.locked, key, lock, window, Some(self.header.meta.id), self.pushed_txns)
    }

    /// One piece of a span: what is in the way, the rows as the transaction sees them, and its own locks.
    fn piece(
        &self,
        span: &KeySpan,
        bounds: ScanBounds,
        judge: impl Fn(&Key, &LockRecord) -> Option<Blocker>,
    ) -> Result<(Vec<Blocker>, ScanResult, Own), EvalError> {
        let mut found =
            mvcc::scan(self.reader, span, self.window(), bounds).map_err(|error| of_mvcc(error, self.read))?;
        let (mut blockers, mut own, mut written) = (Vec::new(), Own::new(), 0);
        self.locked.each(span, bounds.reverse, &mut found, |key, lock| {
            if blockers.is_empty() {
                blockers.extend(judge(&key, &lock));
            }
            if lock.txn.id == self.header.meta.id {
                written += u64::from(matches!(self.own_row(&key, Some(&lock)), Some(Some(_))));
                own.entry(key).or_insert(lock);
            }
            // Own rows alone may be as many as are asked for.
            blockers.is_empty() && (bounds.rows_max == 0 || written < bounds.rows_max)
        })?;
        self.overlay(&mut found, &own, bounds);
        Ok((blockers, found, own))
    }

    /// Puts own writes over the rows of a scan.
    fn overlay(&self, result: &mut ScanResult, own: &Own, bounds: ScanBounds) {
        if own.is_empty() {
            return;
        }
        // There may be very many own writes: each row is looked up among them.
        result.rows.retain(|row| self.own_row(&row.key, own.get(&row.key)).is_none());
        result.rows.extend(own.iter().filter_map(|(key, lock)| self.own_row(key, Some(lock))).flatten());
        result.rows.sort_by(|a, b| if bounds.reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
        let rows_max = if bounds.rows_max == 0 { u64::MAX } else { bounds.rows_max };
        let mut bytes = 0;
        let fits = result.rows.iter().take_while(|row| {
            let fits = bytes < bounds.bytes_max;
            bytes += row.size_bytes();
            fits
        });
        let most = fits.count().min(usize::try_from(rows_max).unwrap_or(usize::MAX));
        if result.rows.len() > most {
            let next = result.rows[most].key.clone();
            result.rows.truncate(most);
            result.resume = Some(if bounds.reverse { next.next() } else { next });
        }
    }

    /// The locks of a key that is to be locked.
    fn meet(&self, key: &Key, strength: Strength) -> Result<Met, EvalError> {
        let found = self.locked.of_key(key)?;
        let (me, shares) = (Some(self.header.meta.id), strength == Strength::Shared);
        let blockers = found.iter().filter_map(|lock| conflicts::blocking_lock(key, lock, me, shares)).collect();
        Ok(Met { own: self.own(&found), blockers })
    }

    /// The newest version, which must not be newer than the snapshot.
    fn newest_within(&self, key: &Key) -> Result<Option<Version>, EvalError> {
        let newest = mvcc::newest(self.reader, key)?;
        match &newest {
            Some(version) if version.timestamp > self.read => {
                let (existing, other) = (version.timestamp, writer(version));
                refuse(TxnRejection::WriteTooOld { key: key.clone(), existing, other })
            }
            _ => Ok(newest),
        }
    }

    fn get_and_lock(&self, key: &Key, strength: Strength) -> Result<Evaluated, EvalError> {
        let met = self.meet(key, strength)?;
        if !met.blockers.is_empty() {
            return Ok(Evaluated::Blocked(met.blockers));
        }
        let newest = self.newest_within(key)?;
        let row = self.own_row(key, met.own.as_ref()).unwrap_or_else(|| visible(key, newest));
        let answer = TxnOpResult::Row(row);
        match met.own {
            Some(own) if own.strength >= strength => Ok(Evaluated::Respond(self.reply(answer, Some(own.ts)))),
            _ if self.header.is_serializable() && !self.header.durable && !self.locked.unreplicated.is_full() => {
                let (ts, seq, history) = (self.read, self.header.seq, Vec::new());
                let (txn, laid) = (self.header.meta.clone(), self.now);
                let lock = LockRecord { txn, ts, acquired_at: laid, seq, strength, value: None, history };
                Ok(Evaluated::UnreplicatedLock(Box::new((key.clone(), lock)), self.reply(answer, Some(ts))))
            }
            own => {
                let (edits, ts) = self.lay(key, own, strength, None, self.read)?;
                Ok(Evaluated::edit(edits, self.reply(answer, Some(ts))))
            }
        }
    }

    /// Lays a lock over what is there of the own transaction.
    fn lay(
        &self,
        key: &Key,
        own: Option<LockRecord>,
        strength: Strength,
        value: Option<Bytes>,
        at: Timestamp,
    ) -> Result<(Vec<Edit>, Timestamp), EvalError> {
        let mut edits = Vec::new();
        let ts = at.max(own.as_ref().map_or(Timestamp::ZERO, |own| own.ts));
        let mut history = Vec::new();
        if let Some(own) = own {
            if own.strength == Strength::Shared && strength != Strength::Shared {
                edits.push(Edit::release(key, &own));
            }
            history = own.history;
            history.push((own.seq, own.strength, own.value));
            self.shorten(&mut history);
            let bytes: usize = history.iter().filter_map(|(.., value)| value.as_ref()).map(Bytes::len).sum();
            if history.len() > HISTORY_MAX || bytes > HISTORY_BYTES {
                let what = format!(
                    "{key} was written {} times, with {bytes} bytes, while earlier values are still needed: release savepoints",
                    history.len()
                );
                return Err(EvalError::Rejected(RangeError::Invalid { message: what }));
            }
        }
        let (txn, laid, seq) = (self.header.meta.clone(), self.now, self.header.seq);
        let lock = LockRecord { txn, ts, acquired_at: laid, seq, strength, value, history };
        edits.push(Edit::put_lock(key, &lock));
        Ok((edits, ts))
    }

    /// Drops what nobody looks at any more: what was taken back, and all but the newest of what lies before every savepoint.
    fn shorten(&self, history: &mut Vec<(Seq, Strength, Option<Bytes>)>) {
        history.retain(|(seq, ..)| !is_ignored(&self.header.ignored, *seq));
        let old = history.iter().rposition(|(seq, ..)| *seq < self.header.keep_from);
        if let Some(newest_old) = old {
            history.drain(..newest_old);
        }
    }

    /// Whether a write with this number was done: then the lock's timestamp. The first try may have moved the snapshot above a newer
    /// version; whoever repeats it looks for that again, and moves it as far.
    fn written_before(&self, key: &Key, own: Option<&LockRecord>) -> Result<Option<Timestamp>, EvalError> {
        let Some(own) = own else { return Ok(None) };
        let seq = self.header.seq;
        if own.seq == seq || own.history.iter().any(|(at, ..)| *at == seq) {
            return Ok(Some(own.ts));
        }
        if own.seq > seq { refuse(TxnRejection::StaleWrite { key: key.clone() }) } else { Ok(None) }
    }

    /// A client's earlier try of the same intention may have written the key.
    fn check_done(&self, key: &Key) -> Result<(), EvalError> {
        let meta = &self.header.meta;
        if !meta.is_one_shot() {
            return Ok(());
        }
        match earlier_attempt(self.reader, key, meta.commit_id, self.now)? {
            Some(at) => refuse(TxnRejection::AlreadyCommitted { at, succeeded: None }),
            None => Ok(()),
        }
    }

    /// Writes that look at nothing, unless the keys were read before.
    fn write(&self, writes: &[(Key, Option<Bytes>)], were_read: bool) -> Result<Evaluated, EvalError> {
        let (mut met, mut blockers) = (Vec::with_capacity(writes.len()), Vec::new());
        for (key, _) in writes {
            let found = self.meet(key, Strength::Intent)?;
            blockers.extend(found.blockers);
            met.push(found.own);
        }
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let (mut edits, mut highest) = (Vec::new(), Timestamp::ZERO);
        for ((key, value), own) in writes.iter().zip(met) {
            // Laid above what is there: whether what was read still holds there is looked at before the commit.
            let is_blind = self.header.is_serializable() && !were_read;
            if let Some(ts) = self.written_before(key, own.as_ref())? {
                if !is_blind {
                    self.newest_within(key)?;
                }
                highest = highest.max(ts);
                continue;
            }
            self.check_done(key)?;
            let newest = if is_blind { mvcc::newest(self.reader, key)? } else { self.newest_within(key)? };
            let (laid, ts) = self.intend(key, own, newest.as_ref(), value.clone())?;
            edits.extend(laid);
            highest = highest.max(ts);
        }
        Ok(Evaluated::edit(edits, self.reply(TxnOpResult::Written, Some(highest))))
    }

    /// Whether a write is there. The caller sees to it that a missing one cannot come any more.
    fn prove(&self, key: &Key, seq: Seq, at: Timestamp) -> Result<Evaluated, EvalError> {
        let own = self.own(&self.locked.of_key(key)?);
        let there = own.is_some_and(|own| proves(&own, seq, at));
        Ok(Evaluated::Respond(self.reply(TxnOpResult::IntentFound(there), None)))
    }

    fn intend(
        &self,
        key: &Key,
        own: Option<LockRecord>,
        newest: Option<&Version>,
        value: Option<Bytes>,
    ) -> Result<(Vec<Edit>, Timestamp), EvalError> {
        let above = newest.map_or(Timestamp::ZERO, |version| version.timestamp.next());
        let at = self.header.write.max(self.read).max(self.floor).max(above);
        self.lay(key, own, Strength::Intent, value, at)
    }

    /// Reads a key that is about to be written: the value as the transaction sees it, unless the write was done before.
    fn compare_and_set(&self, key: &Key, expected: Option<&Bytes>, new: Option<Bytes>) -> Result<Evaluated, EvalError> {
        let met = self.meet(key, Strength::Intent)?;
        if !met.blockers.is_empty() {
            return Ok(Evaluated::Blocked(met.blockers));
        }
        let swapped = TxnOpResult::Compared { swapped: true, actual: None };
        if let Some(ts) = self.written_before(key, met.own.as_ref())? {
            self.newest_within(key)?;
            return Ok(Evaluated::Respond(self.reply(swapped, Some(ts))));
        }
        self.check_done(key)?;
        let newest = self.newest_within(key)?;
        let actual = self.own_row(key, met.own.as_ref()).unwrap_or_else(|| visible(key, newest.clone()));
        let actual = actual.map(|row| row.value);
        if actual.as_ref() != expected {
            let answer = TxnOpResult::Compared { swapped: false, actual };
            return Ok(Evaluated::Respond(self.reply(answer, met.own.map(|own| own.ts))));
        }
        let (edits, ts) = self.intend(key, met.own, newest.as_ref(), new)?;
        Ok(Evaluated::edit(edits, self.reply(swapped, Some(ts))))
    }

    fn increment(&self, Increment { key, by }: &Increment) -> Result<Evaluated, EvalError> {
        let met = self.meet(key, Strength::Intent)?;
        if !met.blockers.is_empty() {
            return Ok(Evaluated::Blocked(met.blockers));
        }
        if let Some(ts) = self.written_before(key, met.own.as_ref())? {
            self.newest_within(key)?;
            let written = met.own.as_ref().map(|own| own.own_value(self.header.seq, &self.header.ignored));
            let value = if let Some(OwnValue::Value(value)) = written { value } else { None };
            return Ok(Evaluated::Respond(self.reply(TxnOpResult::Number(number(key, value.as_ref())?), Some(ts))));
        }
        self.check_done(key)?;
        let newest = self.newest_within(key)?;
        let row = self.own_row(key, met.own.as_ref()).unwrap_or_else(|| visible(key, newest.clone()));
        let sum = match number(key, row.map(|row| row.value).as_ref()).and_then(|value| sum(key, value, *by)) {
            // To be refused is to read, and a refusal does not say when: the transaction moves there first.
            Err(EvalError::Rejected(_)) if self.read != self.header.read => {
                return refuse(TxnRejection::WriteTooOld { key: key.clone(), existing: self.read, other: None });
            }
            sum => sum?,
        };
        let bytes = Bytes::copy_from_slice(&sum.to_be_bytes());
        let (edits, ts) = self.intend(key, met.own, newest.as_ref(), Some(bytes))?;
        Ok(Evaluated::edit(edits, self.reply(TxnOpResult::Number(sum), Some(ts))))
    }

    fn delete_range(&self, span: &KeySpan, keys_max: u64) -> Result<Evaluated, EvalError> {
        let bounds = ScanBounds { reverse: false, rows_max: keys_max.clamp(1, PIECE_KEYS), bytes_max: PIECE_BYTES };
        let me = Some(self.header.meta.id);
        let (blockers, mut rows, own) =
            self.piece(span, bounds, |key, lock| conflicts::blocking_lock(key, lock, me, false))?;
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let (mut edits, mut highest, mut keys, mut bytes) = (Vec::new(), Timestamp::ZERO, Vec::new(), 0);
        for row in rows.rows {
            // Small values may have large ones before them that a savepoint goes back to: the locks keep those.
            if bytes >= resolve::BATCH_BYTES {
                rows.resume = Some(row.key);
                break;
            }
            let lock = own.get(&row.key).cloned();
            let done = self.written_before(&row.key, lock.as_ref())?;
            let newest = self.newest_within(&row.key)?;
            if done.is_none() {
                let (laid, ts) = self.intend(&row.key, lock, newest.as_ref(), None)?;
                bytes += resolve::weight(&laid);
                edits.extend(laid);
                highest = highest.max(ts);
            }
            highest = highest.max(done.unwrap_or_default());
            keys.push(row.key);
        }
        let locked = (!keys.is_empty()).then_some(highest);
        let reply = self.reply(TxnOpResult::Deleted { keys, resume: rows.resume }, locked);
        Ok(Evaluated::edit(edits, reply))
    }

    /// Whether nobody else has written, or is about to write, what was read.
    fn refresh(&self, span: &KeySpan, from: Timestamp, to: Timestamp) -> Result<Evaluated, EvalError> {
        let mut seen = match mvcc::changed_in(self.reader, span, from, to)? {
            Changed::First(key, version) => {
                return refuse(TxnRejection::RefreshFailed { key, other: writer(&version) });
            }
            Changed::Nothing { resume } => ScanResult { rows: Vec::new(), resume },
        };
        let judge = |key: &Key, lock: &LockRecord| self.blocks_read(key, lock, ReadWindow::exactly(to));
        let blockers = conflicts::in_span(self.locked, span, false, &mut seen, judge)?;
        if let Some(first) = blockers.into_iter().next() {
            return refuse(TxnRejection::RefreshFailed { key: first.key, other: Some(first.txn.id) });
        }
        Ok(Evaluated::Respond(self.reply(TxnOpResult::Refreshed { resume: seen.resume }, None)))
    }
}

/// Whether a lock is the intent of this write, at or below a timestamp.
pub(crate) fn proves(lock: &LockRecord, seq: Seq, at: Timestamp) -> bool {
    lock.strength == Strength::Intent && lock.seq == seq && lock.ts <= at
}

/// Who wrote a version: a transaction that its client drives is known by its own id, everybody else by the request's.
fn writer(version: &Version) -> Option<TxnId> {
    version.request.map(TxnId::from)
}

fn visible(key: &Key, version: Option<Version>) -> Option<Row> {
    version?.into_row(key.clone())
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{Isolation, Priority, RequestId, TxnMeta};

    use super::*;
    use crate::eval::txn::lock_view::{AbortedTxns, UnreplicatedLocks};

    /// Locks, some thousand more than two pieces look at.
    const MANY: u32 = 10_000;

    fn key(n: u32) -> Key {
        Key::new(format!("{n:05}"))
    }

    fn txn(n: u8) -> TxnMeta {
        let (id, at) = ([n; 16], Timestamp::from_wall(7));
        let (isolation, priority, commit_id) = (Isolation::Serializable, Priority::Normal, RequestId(id));
        TxnMeta { id: TxnId(id), anchor: key(0), anchored: at, min_ts: at, isolation, priority, commit_id }
    }

    fn intent(txn: TxnMeta, value: Option<&'static str>) -> LockRecord {
        let (at, value) = (txn.min_ts, value.map(Bytes::from));
        LockRecord { txn, ts: at, acquired_at: at, seq: Seq(1), strength: Strength::Intent, value, history: Vec::new() }
    }

    /// A range whose keys all have an old value and a lock, as the first transaction meets it.
    struct Case {
        engine: MemoryEngine,
        header: TxnHeader,
        pushed_txns: PushedTxns,
        unreplicated: UnreplicatedLocks,
        aborted: AbortedTxns,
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
            let (pushed_txns, unreplicated, aborted) = Default::default();
            Self { engine, header, pushed_txns, unreplicated, aborted }
        }

        fn evaluation(&self) -> Evaluation<'_> {
            let Self { engine, header, pushed_txns, unreplicated, aborted } = self;
            let locked = LockView { reader: engine, replicated: true, unreplicated, aborted };
            let (read, now, floor) = (header.read, header.read, Timestamp::ZERO);
            Evaluation { reader: engine, header, read, now, floor, pushed_txns, locked }
        }

        /// Scans everything: the rows, the number of pieces, and the locked key at which it ended, if there was one in the way.
        fn scan(&self, reverse: bool, rows_max: u64) -> (Vec<(Key, Bytes)>, usize, Option<Key>) {
            let bounds = ScanBounds { reverse, rows_max, bytes_max: u64::MAX };
            let (mut rest, mut rows, mut pieces) = (KeySpan::ALL, Vec::new(), 0);
            loop {
                pieces += 1;
                let reply = match self.evaluation().scan(&rest, bounds).unwrap() {
                    Evaluated::Respond(RangeReply { reply, .. }) => reply,
                    Evaluated::Blocked(blockers) => return (rows, pieces, Some(blockers[0].key.clone())),
                    other => panic!("{other:?}"),
                };
                let Reply::Txn { result: TxnOpResult::Rows(found), .. } = reply else { panic!("{reply:?}") };
                rows.extend(found.rows.into_iter().map(|row| (row.key, row.value)));
                match found.resume {
                    None => return (rows, pieces, None),
                    Some(next) if reverse => rest.end = next,
                    Some(next) => rest.start = next,
                }
            }
        }
    }

    #[test]
    fn a_scan_over_very_many_locks_goes_piece_by_piece_and_shows_each_row_once() {
        // Written, deleted, and locked by somebody who was aborted.
        let mut case = Case::new(|n| match n % 3 {
            0 => intent(txn(1), Some("mine")),
            1 => intent(txn(1), None),
            _ => intent(txn(2), Some("never")),
        });
        case.aborted.insert(txn(2).id);
        let value = |n: u32| Bytes::from(if n.is_multiple_of(3) { "mine" } else { "old" });
        let expected: Vec<_> = (0..MANY).filter(|n| n % 3 != 1).map(|n| (key(n), value(n))).collect();
        for (reverse, rows_max) in [(false, 0), (true, 0), (false, 1000), (true, 1000)] {
            let (mut rows, pieces, _) = case.scan(reverse, rows_max);
            if reverse {
                rows.reverse();
            }
            assert!(rows == expected, "{} rows, reverse: {reverse}, at most {rows_max}", rows.len());
            assert!(pieces >= 3, "{pieces} pieces, reverse: {reverse}, at most {rows_max}");
        }
    }

    #[test]
    fn a_foreign_lock_behind_very_many_others_is_met_in_its_piece_and_not_before() {
        let (half, me) = (MANY / 2, 1);
        let mut case = Case::new(|n| intent(txn(if n == half { 2 } else { me }), Some("new")));
        for reverse in [false, true] {
            let (rows, pieces, met) = case.scan(reverse, 0);
            assert_eq!((pieces, met), (2, Some(key(half))), "{} rows, reverse: {reverse}", rows.len());
        }
        // One that only the leader remembers, among own rows that are as many as are asked for, and right behind them.
        let remembered = LockRecord { strength: Strength::Exclusive, ..intent(txn(2), None) };
        case.unreplicated.insert(&key(7), remembered);
        for (keys_max, is_met) in [(7, false), (8, true)] {
            let deleted = case.evaluation().delete_range(&KeySpan::ALL, keys_max).unwrap();
            assert_eq!(matches!(deleted, Evaluated::Blocked(_)), is_met, "of {keys_max} keys");
        }
    }
}
