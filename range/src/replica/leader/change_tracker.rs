//! Tracks the writes of a watched range on its leader (docs/design/watch.md, "Resolved timestamps").
//!
//! The timestamp cache keeps *new* writes above a resolved timestamp. Two kinds of earlier writes can still become
//! versions below it, and this module knows all of them:
//!
//! - Commands that have been proposed but not applied.
//! - Intents. They are read from the lock table once, and then followed through the applied commands.
//!
//! An intent counts until its release is applied, whatever a push reports about its transaction's outcome. A push also
//! reports "aborted" for a committed transaction whose record has been garbage-collected.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::engine::Reader;
use flotilla_storage::locks;
use flotilla_types::{
    CLOSED_TIMESTAMP_LAG, Change, Key, KeySpan, LockRecord, LogIndex, Priority, PushKind, PushTxn, RequestId,
    Timestamp, TxnId, TxnMeta,
};

use crate::codec::command::Command;
use crate::codec::edit::Edit;
use crate::event::{Effect, ReadClass, ReadHandle, ReadTask};
use crate::replica::core::ReplicaCore;

/// Maximum memory for the intents of one range. Beyond it, the range cannot be watched until some are resolved.
const INTENT_BYTES_MAX: usize = 64 << 20;
/// Maximum number of keys in one push. If the transaction has ended, its record leads to the other locks.
const PUSH_KEYS_MAX: usize = 64;

/// The intents of one transaction in this range.
struct TxnIntents {
    meta: TxnMeta,
    keys: BTreeSet<Key>,
    /// The timestamp of the oldest intent.
    oldest: Timestamp,
    /// When the first known intent was written.
    acquired_at: Timestamp,
    /// The highest timestamp above which a push has forced the commit.
    pushed: Timestamp,
}

impl TxnIntents {
    fn commits_above(&self) -> Timestamp {
        self.oldest.prev().max(self.pushed)
    }

    fn keys_in<'a>(&'a self, span: &KeySpan) -> impl Iterator<Item = &'a Key> + use<'a> {
        self.keys.range::<Key, _>(&span.start..&span.end)
    }
}

/// The intents of a range, without their values.
#[derive(Default)]
struct Intents {
    by_txn: BTreeMap<TxnId, TxnIntents>,
    bytes: usize,
}

impl Intents {
    fn insert(&mut self, key: Key, lock: LockRecord) {
        if !lock.is_intent() {
            return;
        }
        let txn = self.by_txn.entry(lock.txn.id).or_insert_with(|| TxnIntents {
            meta: lock.txn,
            keys: BTreeSet::new(),
            oldest: lock.ts,
            acquired_at: lock.acquired_at,
            pushed: Timestamp::ZERO,
        });
        txn.oldest = txn.oldest.min(lock.ts);
        let bytes = key_bytes(&key);
        if txn.keys.insert(key) {
            self.bytes += bytes;
        }
    }

    fn remove(&mut self, key: &Key, id: TxnId) {
        let Some(txn) = self.by_txn.get_mut(&id) else { return };
        if txn.keys.remove(key) {
            self.bytes -= key_bytes(key);
        }
        if txn.keys.is_empty() {
            self.by_txn.remove(&id);
        }
    }

    fn apply(&mut self, edit: LockEdit) {
        match edit {
            LockEdit::Put(key, lock) => self.insert(key, *lock),
            LockEdit::Release(key, txn) => self.remove(&key, txn),
        }
    }

    /// Reads the intents in `span`. Returns `None` if they cannot be read or exceed `INTENT_BYTES_MAX`.
    fn scan(reader: &dyn Reader, span: &KeySpan) -> Option<Self> {
        let mut intents = Self::default();
        let unread = locks::each(reader, span, |key, lock| {
            intents.insert(key, lock);
            intents.bytes <= INTENT_BYTES_MAX
        });
        matches!(unread, Ok(None)).then_some(intents)
    }
}

fn key_bytes(key: &Key) -> usize {
    96 + key.as_bytes().len()
}

/// An applied change to an exclusive lock or an intent.
enum LockEdit {
    Put(Key, Box<LockRecord>),
    Release(Key, TxnId),
}

/// How much the tracker knows about the range's intents.
enum IntentState {
    /// The read pool is scanning the lock table. `edits` were applied after it took its engine snapshot.
    Scanning {
        scan: ReadHandle<Option<Intents>>,
        edits: Vec<LockEdit>,
        bytes: usize,
    },
    Known(Intents),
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
    intents: IntentState,
}

impl ChangeTracker {
    /// Starts tracking. The current iteration must not have applied entries of the range yet, because the engine
    /// snapshot for the scan of the lock table would not contain them.
    pub(super) fn start(core: &ReplicaCore, effects: &mut Vec<Effect>) -> Self {
        let intents = if core.has_no_replicated_locks() {
            IntentState::Known(Intents::default())
        } else {
            let span = core.span().clone();
            let size = |intents: &Option<Intents>| intents.as_ref().map_or(0, |intents| intents.bytes);
            let (task, scan) =
                ReadTask::new(core.range(), ReadClass::Scan, move |snapshot| Intents::scan(snapshot, &span), size);
            effects.push(Effect::Read(task));
            IntentState::Scanning { scan, edits: Vec::new(), bytes: 0 }
        };
        // The entries that are already in flight may write anything.
        let barrier = Some(core.group.last().index).filter(|last| *last > core.state.applied.pos.index);
        Self { changes: Vec::new(), barrier, evaluated: Vec::new(), proposed: BTreeMap::new(), intents }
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
                Ok(lock) => {
                    // Keep only the fact that the lock is an intent, and not its values.
                    let writes = if lock.is_intent() { vec![(lock.seq, None)] } else { Vec::new() };
                    let lock = LockRecord { writes, ..lock };
                    self.on_lock_edit(LockEdit::Put(key, Box::new(lock)));
                }
                Err(_) => self.intents = IntentState::Failed,
            },
            Edit::Release { key, txn, shared: false } => self.on_lock_edit(LockEdit::Release(key, txn)),
            _ => {}
        }
    }

    fn on_lock_edit(&mut self, edit: LockEdit) {
        let bytes = match &mut self.intents {
            IntentState::Scanning { edits, bytes, .. } => {
                let (LockEdit::Put(key, _) | LockEdit::Release(key, _)) = &edit;
                *bytes += size_of::<LockRecord>() + key_bytes(key);
                edits.push(edit);
                *bytes
            }
            IntentState::Known(intents) => {
                intents.apply(edit);
                intents.bytes
            }
            IntentState::Failed => return,
        };
        if bytes > INTENT_BYTES_MAX {
            self.intents = IntentState::Failed;
        }
    }

    /// Takes the result of the scan of the lock table, if it has finished.
    fn poll_scan(&mut self) {
        if let IntentState::Scanning { scan, edits, .. } = &mut self.intents
            && let Some(result) = scan.take()
        {
            self.intents = result.ok().flatten().map_or(IntentState::Failed, |mut intents| {
                edits.drain(..).for_each(|edit| intents.apply(edit));
                IntentState::Known(intents)
            });
        }
    }

    /// Removes and returns the versions that were applied since the last call, in log order. Returns `None` if the
    /// tracker has lost track of the intents, and so will never resolve anything.
    pub(crate) fn take_changes(&mut self) -> Option<Vec<Change>> {
        self.poll_scan();
        (!matches!(self.intents, IntentState::Failed)).then(|| std::mem::take(&mut self.changes))
    }

    /// Returns whether the range has neither intents nor writes in flight.
    pub(crate) fn is_idle(&self) -> bool {
        let has_no_intents = matches!(&self.intents, IntentState::Known(intents) if intents.by_txn.is_empty());
        has_no_intents && self.barrier.is_none() && self.proposed.is_empty()
    }

    /// Returns the highest timestamp, up to `target`, that is below every version that the writes in flight and the
    /// intents can still create in `span`.
    pub(crate) fn resolvable(&self, span: &KeySpan, target: Timestamp) -> Timestamp {
        let (IntentState::Known(intents), None) = (&self.intents, self.barrier) else { return Timestamp::ZERO };
        let proposed = self.proposed.values().flatten();
        let proposed = proposed.filter(|write| write.oldest <= target && write.span.overlaps(span));
        let txns = intents.by_txn.values();
        let txns = txns.filter(|txn| txn.commits_above() < target && txn.keys_in(span).next().is_some());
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
        let IntentState::Known(intents) = &self.intents else { return Vec::new() };
        let above = now.minus(CLOSED_TIMESTAMP_LAG);
        let is_due = |txn: &&TxnIntents| txn.commits_above().max(txn.acquired_at) < above && is_wanted(txn.meta.id);
        let push = |txn: &TxnIntents| {
            let keys: Vec<Key> = txn.keys_in(span).take(PUSH_KEYS_MAX).cloned().collect();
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
        intents.by_txn.values().filter(is_due).filter_map(push).collect()
    }

    /// Records that a push has forced `txn` to commit above `above`.
    pub(crate) fn on_pushed(&mut self, txn: TxnId, above: Timestamp) {
        if let IntentState::Known(intents) = &mut self.intents
            && let Some(txn) = intents.by_txn.get_mut(&txn)
        {
            txn.pushed = txn.pushed.max(above);
        }
    }
}

/// Returns the lowest timestamp at which `edit` can lead to a version, or `None` if it cannot lead to one.
fn written_at(edit: &Edit) -> Option<Timestamp> {
    match edit {
        Edit::Version { timestamp, .. } => Some(*timestamp),
        Edit::PutLock { shared: false, lock, .. } => {
            Some(LockRecord::decode(lock).map_or(Timestamp::ZERO, |lock| lock.ts))
        }
        _ => None,
    }
}
