//! Tracks the writes of a watched range on its leader (docs/design/watch.md, "Resolved timestamps").
//!
//! The timestamp cache keeps *new* writes above a resolved timestamp. Two kinds of earlier writes can still become
//! versions below it, and this module knows all of them:
//!
//! - Commands that have been proposed but not applied.
//! - Intents. They are read from the lock table once, and then followed through the applied commands.
//!
//! The tracker keeps a few spans for each transaction. They are the keys of a small one, whose releases remove them. A
//! release cannot be subtracted from a wider span, so the read pool then *checks* where the remaining intents begin.
//!
//! An intent counts until its release is applied, whatever a push reports about its transaction's outcome. A push also
//! reports "aborted" for a committed transaction whose record has been garbage-collected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::locks;
use flotilla_storage::mvcc::SCAN_BUDGET_BYTES;
use flotilla_types::{
    CLOSED_TIMESTAMP_LAG, Change, CondensedSpans, Key, KeySpan, LockRecord, LogIndex, Priority, PushKind, PushTxn,
    RangeId, RequestId, Timestamp, TxnId, TxnMeta,
};

use crate::codec::command::Command;
use crate::codec::edit::Edit;
use crate::event::{Effect, ReadClass, ReadHandle, ReadTask};
use crate::replica::core::ReplicaCore;

/// The memory that the intents of a range may take even at the store's limit, so that other ranges do not affect it.
/// Beyond both, the range cannot be watched until some transactions have ended.
const RANGE_BYTES_RESERVED: usize = 64 << 10;
/// The memory above which a transaction keeps a single span. With the longest keys, it would otherwise take 1 MiB.
const TXN_BYTES_MAX: usize = 16 << 10;

/// The intents of one transaction in this range.
struct TxnIntents {
    meta: TxnMeta,
    /// Covers the keys of all intents.
    keys: CondensedSpans,
    /// Whether each span of `keys` is the key of one intent.
    is_exact: bool,
    /// Whether `keys` may begin before the first intent, although no check is running that would show it.
    needs_check: bool,
    /// Whether an intent was written since the last check began.
    was_written: bool,
    /// The timestamp of the oldest intent.
    oldest: Timestamp,
    /// When the first known intent was written.
    acquired_at: Timestamp,
    /// The highest timestamp above which a push has forced the commit.
    pushed: Timestamp,
    /// The memory that `Intents` has counted for the transaction, in bytes.
    bytes: usize,
}

impl TxnIntents {
    fn commits_above(&self) -> Timestamp {
        self.oldest.prev().max(self.pushed)
    }

    fn memory_bytes(&self) -> usize {
        let keys = self.keys.spans().iter().flat_map(|span| [&span.start, &span.end]).chain([&self.meta.anchor]);
        size_of::<Self>() + keys.map(|key| 48 + key.as_bytes().len()).sum::<usize>()
    }

    fn spans_in(&self, span: &KeySpan) -> &[KeySpan] {
        self.keys.overlapping(span.start.as_bytes(), span.end.as_bytes())
    }
}

/// What a check has found out about the intents of one transaction.
enum Remaining {
    None,
    /// The first intent is on this key.
    From(Key),
    /// There is no intent below this key, at which the check has reached its limit.
    NotBelow(Key),
}

/// The intents of a range, without their values.
struct Intents {
    /// Maximum number of spans for one transaction.
    spans_max: usize,
    by_txn: BTreeMap<TxnId, TxnIntents>,
    bytes: usize,
    /// The sum of `bytes` over the ranges of the store.
    store_bytes: Arc<AtomicUsize>,
    store_bytes_max: usize,
    /// Whether any transaction needs a check.
    needs_check: bool,
}

impl Drop for Intents {
    fn drop(&mut self) {
        self.store_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Intents {
    fn new(spans_max: usize, (store_bytes, store_bytes_max): (Arc<AtomicUsize>, usize)) -> Self {
        Self { spans_max, by_txn: BTreeMap::new(), bytes: 0, store_bytes, store_bytes_max, needs_check: false }
    }

    fn is_within_limit(&self) -> bool {
        self.bytes <= RANGE_BYTES_RESERVED || self.store_bytes.load(Ordering::Relaxed) <= self.store_bytes_max
    }

    /// Changes a transaction if it is known, and removes it once it has no intents.
    fn update(&mut self, id: TxnId, change: impl FnOnce(&mut TxnIntents)) {
        let Some(txn) = self.by_txn.get_mut(&id) else { return };
        change(txn);
        txn.is_exact &= txn.keys.is_exact();
        self.needs_check |= txn.needs_check;
        self.bytes -= txn.bytes;
        self.store_bytes.fetch_sub(txn.bytes, Ordering::Relaxed);
        if txn.keys.spans().is_empty() {
            self.by_txn.remove(&id);
            return;
        }
        txn.bytes = txn.memory_bytes();
        if txn.bytes > TXN_BYTES_MAX
            && let [first, .., last] = txn.keys.spans()
        {
            let hull = first.hull(last);
            txn.keys.insert(hull);
            (txn.is_exact, txn.bytes) = (false, txn.memory_bytes());
        }
        self.bytes += txn.bytes;
        self.store_bytes.fetch_add(txn.bytes, Ordering::Relaxed);
    }

    fn insert(&mut self, key: &Key, lock: LockRecord) {
        if !lock.is_intent() {
            return;
        }
        let (id, ts, spans_max) = (lock.txn.id, lock.ts, self.spans_max);
        self.by_txn.entry(id).or_insert_with(|| TxnIntents {
            meta: lock.txn,
            keys: CondensedSpans::new(spans_max),
            is_exact: true,
            needs_check: false,
            was_written: false,
            oldest: ts,
            acquired_at: lock.acquired_at,
            pushed: Timestamp::ZERO,
            bytes: 0,
        });
        self.update(id, |txn| {
            (txn.oldest, txn.was_written) = (txn.oldest.min(ts), true);
            txn.keys.insert_key(key.as_bytes());
        });
    }

    fn remove(&mut self, key: &Key, id: TxnId) {
        self.update(id, |txn| {
            if txn.is_exact {
                txn.keys.remove_containing(key.as_bytes());
            } else {
                txn.needs_check = true;
            }
        });
    }

    /// Adds the intents that were `scanned` before these were written. With `any_released`, some may be gone.
    fn add_scanned(&mut self, mut scanned: Self, any_released: bool) {
        for (id, earlier) in std::mem::take(&mut scanned.by_txn) {
            let (is_exact, oldest, spans) = (earlier.is_exact, earlier.oldest, earlier.keys.spans().to_vec());
            self.by_txn.entry(id).or_insert(TxnIntents { bytes: 0, ..earlier });
            self.update(id, |txn| {
                spans.into_iter().for_each(|span| txn.keys.insert(span));
                txn.oldest = txn.oldest.min(oldest);
                txn.is_exact &= is_exact && !any_released;
                txn.needs_check |= any_released;
            });
        }
    }

    /// Removes the keys on which a check has found no intents.
    fn on_checked(&mut self, id: TxnId, remaining: Remaining) {
        self.update(id, |txn| match remaining {
            // The check has missed an intent, whose release will cause another check.
            _ if txn.was_written => {}
            Remaining::None => txn.keys.remove_below(&Key::MAX),
            Remaining::From(key) => txn.keys.remove_below(&key),
            Remaining::NotBelow(key) => {
                txn.keys.remove_below(&key);
                txn.needs_check = true;
            }
        });
    }

    /// Adds the intents in `span`. Returns `None` if they cannot be read or exceed the limit.
    fn scan(mut self, reader: &dyn Reader, span: &KeySpan) -> Option<Self> {
        let unread = locks::each(reader, span, |key, lock| {
            self.insert(&key, lock);
            self.is_within_limit()
        });
        matches!(unread, Ok(None)).then_some(self)
    }
}

/// Searches `spans` for the first intent of `txn`.
fn check(reader: &dyn Reader, txn: TxnId, spans: &[KeySpan]) -> Result<Remaining, EngineError> {
    for span in spans {
        let mut first = None;
        let resume = locks::walk(reader, span, false, SCAN_BUDGET_BYTES, |key, lock| {
            if lock.txn.id == txn && lock.is_intent() {
                first = Some(key.detached());
            }
            first.is_none()
        })?;
        if let Some(remaining) = first.map(Remaining::From).or(resume.map(Remaining::NotBelow)) {
            return Ok(remaining);
        }
    }
    Ok(Remaining::None)
}

/// The results of the checks that the read pool runs together.
type Checked = Result<Vec<(TxnId, Remaining)>, EngineError>;

/// How much the tracker knows about the range's intents.
enum IntentState {
    /// The read pool is scanning the lock table. The tracker knows only the intents that were written after it took
    /// its engine snapshot, and whether any lock was released since.
    Scanning { scan: ReadHandle<Option<Intents>>, any_released: bool },
    /// The read pool may be running a check.
    Known(Option<ReadHandle<Checked>>),
    /// The intents could not be read, or are too many.
    Failed,
}

/// The keys that a proposed command writes, and the lowest timestamp of its versions and locks.
struct ProposedWrite {
    span: KeySpan,
    oldest: Timestamp,
}

/// The applied changes of a range, and the writes that may still become changes.
pub(crate) struct ChangeTracker {
    /// The versions applied since the last `take_changes`.
    changes: Vec<Change>,
    /// Nothing can be resolved until this entry is applied.
    barrier: Option<LogIndex>,
    /// The writes of the Raft entry that is being built.
    evaluated: Vec<ProposedWrite>,
    proposed: BTreeMap<LogIndex, Vec<ProposedWrite>>,
    intents: Intents,
    state: IntentState,
}

impl ChangeTracker {
    /// Starts tracking. The current iteration must not have applied entries of the range yet, because the engine
    /// snapshot for the scan of the lock table would not contain them.
    pub(super) fn start(core: &ReplicaCore, effects: &mut Vec<Effect>) -> Self {
        let no_intents = || Intents::new(core.group.intent_spans_max(), core.group.intent_memory());
        let state = if core.has_no_replicated_locks() {
            IntentState::Known(None)
        } else {
            let (span, scanned) = (core.span().clone(), no_intents());
            let size = |intents: &Option<Intents>| intents.as_ref().map_or(0, |intents| intents.bytes);
            let run = move |snapshot: &dyn Reader| scanned.scan(snapshot, &span);
            let (task, scan) = ReadTask::new(core.range(), ReadClass::Scan, run, size);
            effects.push(Effect::Read(task));
            IntentState::Scanning { scan, any_released: false }
        };
        // The entries that are already in flight may write anything.
        let barrier = Some(core.group.last().index).filter(|last| *last > core.state.applied.pos.index);
        let intents = no_intents();
        Self { changes: Vec::new(), barrier, evaluated: Vec::new(), proposed: BTreeMap::new(), intents, state }
    }

    /// Returns whether `start_check` has work.
    pub(super) const fn needs_check(&self) -> bool {
        self.intents.needs_check && matches!(self.state, IntentState::Known(None))
    }

    /// Starts the checks that are needed, unless some are running. As for `start`, the current iteration must not have
    /// applied entries of the range yet.
    pub(super) fn start_check(&mut self, range: RangeId, effects: &mut Vec<Effect>) {
        if !self.needs_check() {
            return;
        }
        let mut txns = Vec::new();
        for (id, txn) in self.intents.by_txn.iter_mut().filter(|(_, txn)| txn.needs_check) {
            (txn.needs_check, txn.was_written) = (false, false);
            txns.push((*id, txn.keys.spans().to_vec()));
        }
        let run = move |snapshot: &dyn Reader| -> Checked {
            txns.iter().map(|(id, spans)| check(snapshot, *id, spans).map(|remaining| (*id, remaining))).collect()
        };
        let (task, handle) = ReadTask::new(range, ReadClass::Scan, run, |_| 0);
        effects.push(Effect::Read(task));
        (self.intents.needs_check, self.state) = (false, IntentState::Known(Some(handle)));
    }

    /// Records a command that was added to the next Raft entry.
    pub(super) fn on_evaluated(&mut self, command: &Command) {
        let writes: Vec<(&Key, Timestamp)> = match command {
            Command::Write(versions) => versions.changes.iter().map(|(key, _)| (key, versions.timestamp)).collect(),
            Command::Edit(edits) => edits.iter().filter_map(|edit| Some((edit.key(), written_at(edit)?))).collect(),
            // A cursor that passed `at` before this command is applied would continue through the restore.
            Command::SetRestoreState { at, .. } => {
                return self.evaluated.push(ProposedWrite { span: KeySpan::ALL, oldest: *at });
            }
            _ => return,
        };
        let keys = || writes.iter().map(|(key, _)| *key);
        let oldest = writes.iter().map(|(_, timestamp)| *timestamp).min();
        if let (Some(first), Some(last), Some(oldest)) = (keys().min(), keys().max(), oldest) {
            self.evaluated.push(ProposedWrite { span: KeySpan { start: first.clone(), end: last.next() }, oldest });
        }
    }

    /// Records the log index of the commands evaluated since the last call, or `None` if Raft rejected them.
    pub(super) fn on_proposed(&mut self, index: Option<LogIndex>) {
        let writes = std::mem::take(&mut self.evaluated);
        if let Some(index) = index.filter(|_| !writes.is_empty()) {
            self.proposed.insert(index, writes);
        }
    }

    /// Stops resolving, because the right-hand side of a split only respects the reads that preceded its proposal.
    pub(super) const fn on_split_proposed(&mut self, index: LogIndex) {
        self.barrier = Some(index);
    }

    /// Records the commands that took effect when the entry at `index` was applied.
    pub(super) fn on_applied(&mut self, index: LogIndex, commands: &[(RequestId, Command)]) {
        self.proposed.remove(&index);
        self.barrier.take_if(|barrier| *barrier <= index);
        for (writer, command) in commands {
            match command {
                Command::Write(versions) => {
                    let (timestamp, writer) = (versions.timestamp, *writer);
                    let changes = versions.changes.iter().cloned();
                    self.changes.extend(changes.map(|(key, value)| Change { key, value, timestamp, writer }));
                }
                Command::Edit(edits) => edits.iter().for_each(|edit| self.on_edit_applied(edit.clone())),
                _ => {}
            }
        }
    }

    fn on_edit_applied(&mut self, edit: Edit) {
        match edit {
            Edit::Version { key, timestamp, value, request } => {
                self.changes.push(Change { key, value, timestamp, writer: request });
            }
            Edit::PutLock { key, shared: false, lock, .. } => match LockRecord::decode(&lock) {
                Ok(lock) if self.intents.is_within_limit() => self.intents.insert(&key, lock),
                _ => self.state = IntentState::Failed,
            },
            Edit::Release { key, txn, shared: false } => {
                self.intents.remove(&key, txn);
                if let IntentState::Scanning { any_released, .. } = &mut self.state {
                    *any_released = true;
                }
            }
            _ => {}
        }
    }

    /// Takes the result of the scan of the lock table or of a check, if it has finished.
    fn poll_scan(&mut self) {
        let succeeded = match &self.state {
            IntentState::Scanning { scan, any_released } => match scan.take() {
                None => return,
                Some(Ok(Some(scanned))) => {
                    self.intents.add_scanned(scanned, *any_released);
                    true
                }
                Some(_) => false,
            },
            IntentState::Known(Some(check)) => match check.take() {
                None => return,
                Some(Ok(Ok(checked))) => {
                    checked.into_iter().for_each(|(id, remaining)| self.intents.on_checked(id, remaining));
                    true
                }
                Some(_) => false,
            },
            IntentState::Known(None) | IntentState::Failed => return,
        };
        self.state = if succeeded { IntentState::Known(None) } else { IntentState::Failed };
    }

    /// Removes and returns the versions that were applied since the last call, in log order. Returns `None` if the
    /// tracker has lost track of the intents, and so will never resolve anything.
    pub(crate) fn take_changes(&mut self) -> Option<Vec<Change>> {
        self.poll_scan();
        (!matches!(self.state, IntentState::Failed)).then(|| std::mem::take(&mut self.changes))
    }

    /// Returns whether the range has neither intents nor writes in flight.
    pub(crate) fn is_idle(&self) -> bool {
        let has_no_intents = matches!(self.state, IntentState::Known(_)) && self.intents.by_txn.is_empty();
        has_no_intents && self.barrier.is_none() && self.proposed.is_empty()
    }

    /// Returns the highest timestamp, up to `target`, that is below every version that the writes in flight and the
    /// intents can still create in `span`.
    pub(crate) fn resolvable(&self, span: &KeySpan, target: Timestamp) -> Timestamp {
        let (IntentState::Known(_), None) = (&self.state, self.barrier) else { return Timestamp::ZERO };
        let proposed = self.proposed.values().flatten();
        let proposed = proposed.filter(|write| write.oldest <= target && write.span.overlaps(span));
        let txns = self.intents.by_txn.values();
        let txns = txns.filter(|txn| txn.commits_above() < target && !txn.spans_in(span).is_empty());
        let bounds = proposed.map(|write| write.oldest.prev()).chain(txns.map(TxnIntents::commits_above));
        bounds.fold(target, Timestamp::min)
    }

    /// Returns a push, with some of the locked keys, for each transaction that has held back the resolved timestamp of
    /// `span` for `CLOSED_TIMESTAMP_LAG` and that `is_wanted` accepts.
    ///
    /// The push stays that far behind `now`, so that the transaction has time to refresh its reads and commit before
    /// the next push overtakes it.
    pub(crate) fn due_pushes(
        &self,
        span: &KeySpan,
        now: Timestamp,
        is_wanted: impl Fn(TxnId) -> bool,
    ) -> Vec<(PushTxn, Vec<Key>)> {
        let above = now.minus(CLOSED_TIMESTAMP_LAG);
        let is_due = |txn: &&TxnIntents| txn.commits_above().max(txn.acquired_at) < above && is_wanted(txn.meta.id);
        let push = |txn: &TxnIntents| {
            let keys: Vec<Key> = txn.spans_in(span).iter().map(|span| span.start.clone()).collect();
            let push = PushTxn {
                pushee: txn.meta.clone(),
                kind: PushKind::Timestamp { above, limit: above },
                pusher: None,
                priority: Priority::Normal,
                lock_acquired_at: txn.acquired_at,
                force: now.since(txn.commits_above().max(txn.acquired_at)) >= txn.meta.force_push_age(),
            };
            (!keys.is_empty()).then_some((push, keys))
        };
        self.intents.by_txn.values().filter(is_due).filter_map(push).collect()
    }

    /// Records that a push has forced `txn` to commit above `above`.
    pub(crate) fn on_pushed(&mut self, txn: TxnId, above: Timestamp) {
        if let Some(txn) = self.intents.by_txn.get_mut(&txn) {
            txn.pushed = txn.pushed.max(above);
        }
    }
}

/// Returns the lowest timestamp at which `edit` can lead to a version, or `None` if it cannot lead to one.
fn written_at(edit: &Edit) -> Option<Timestamp> {
    match edit {
        Edit::Version { timestamp, .. } => Some(*timestamp),
        // A rewritten intent keeps the timestamp of its first write, which is tracked already.
        Edit::PutLock { shared: false, lock, .. } => {
            Some(LockRecord::decode(lock).map_or(Timestamp::ZERO, |lock| lock.ts.max(lock.written_at)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{GatewayId, Isolation, Seq};

    use super::*;

    /// Adds `count` transactions, each with 32 keys of 10,000 bytes.
    fn add_txns(intents: &mut Intents, count: u8) {
        for number in 0..count {
            let txn = TxnMeta {
                id: TxnId([number; 16]),
                anchor: Key::new("anchor"),
                anchored_at: Timestamp::ZERO,
                min_ts: Timestamp::ZERO,
                isolation: Isolation::Serializable,
                priority: Priority::Normal,
                commit_id: RequestId([number; 16]),
                gateway: GatewayId::UNKNOWN,
            };
            let lock = LockRecord::intent(txn, Timestamp::ZERO, Seq(1), None);
            (1..=32_u8).for_each(|byte| intents.insert(&Key::new(vec![byte; 10_000]), lock.clone()));
        }
    }

    #[test]
    fn the_ranges_of_a_store_share_one_limit() {
        let store_bytes = Arc::new(AtomicUsize::new(0));
        let [mut first, mut second, mut small] =
            [(); 3].map(|()| Intents::new(32, (Arc::clone(&store_bytes), 1 << 20)));
        add_txns(&mut first, 40);
        assert!(first.is_within_limit(), "long keys are merged into one span");
        assert!(first.by_txn.values().all(|txn| !txn.is_exact && txn.keys.contains(&[7; 10_000])));
        add_txns(&mut second, 40);
        add_txns(&mut small, 2);
        assert!(!second.is_within_limit() && small.is_within_limit());
        small.add_scanned(first, false);
        drop((second, small));
        assert_eq!(store_bytes.load(Ordering::Relaxed), 0);
    }
}
