//! The leader's in-memory state about transactions. All of it may be lost with the lease.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::engine::Reader;
use flotilla_types::{Key, KeySpan, Seq, TxnHeader, TxnId, TxnRecord};

use crate::codec::command::Command;
use crate::codec::edit::Edit;
use crate::eval::txn::deadlock::WaitGraph;
use crate::eval::txn::expiry::BlockingTimes;
use crate::eval::txn::lock_view::{AbortedTxns, LockView, UnreplicatedLocks};
use crate::eval::txn::record::MinCommitTs;
use crate::replica::apply::TxnChanges;

/// Maximum number of transactions whose last release of locks a leader remembers per range.
const RELEASES_MAX: usize = 1024;

/// The leader's in-memory transaction state for one range.
#[derive(Debug)]
pub(super) struct TxnState {
    /// Minimum commit timestamps of the pushed transactions that are anchored in this range.
    pub(super) min_commit_ts: MinCommitTs,
    /// The wait-for edges of the transactions that are anchored in this range, for deadlock detection.
    pub(super) wait_graph: WaitGraph,
    pub(super) blocking_times: BlockingTimes,
    /// Locks that are held only in the leader's memory.
    pub(super) unreplicated: UnreplicatedLocks,
    /// Transactions whose locks were resolved as aborted. Their coordinators may not know yet, and further reads would
    /// miss the transaction's own writes.
    aborted: AbortedTxns,
    /// For each transaction that has rolled back to a savepoint, the sequence number of its release of locks. A delayed
    /// request from before it would take a lock that nobody needs, until the transaction ends.
    releases: BTreeMap<TxnId, Seq>,
    /// The unreplicated locks that the commands of the next entry replicate, and with no key, the transactions that
    /// those commands end.
    evaluated: Vec<(TxnId, Option<Key>)>,
    /// The transactions with unreplicated locks whose end is in the log, but not applied.
    ending: BTreeSet<TxnId>,
}

impl Default for TxnState {
    fn default() -> Self {
        Self {
            min_commit_ts: MinCommitTs::NONE,
            wait_graph: WaitGraph::NONE,
            blocking_times: BlockingTimes::default(),
            unreplicated: UnreplicatedLocks::NONE,
            aborted: AbortedTxns::NONE,
            releases: BTreeMap::new(),
            evaluated: Vec::new(),
            ending: BTreeSet::new(),
        }
    }
}

impl TxnState {
    /// Returns a view of all locks of the range. Pass `false` for `replicated` only if the engine is known to hold no
    /// locks of the range; the view then does not read it.
    pub(super) fn locks<'a>(&'a self, reader: &'a dyn Reader, replicated: bool) -> LockView<'a> {
        LockView { reader, replicated, unreplicated: &self.unreplicated, aborted: &self.aborted }
    }

    pub(super) const fn aborted(&self) -> &AbortedTxns {
        &self.aborted
    }

    pub(super) fn mark_aborted(&mut self, txn: TxnId) {
        self.aborted.insert(txn);
    }

    /// Releases the unreplicated locks of `txn` on `keys`. Returns the keys on which it held one.
    pub(super) fn release_unreplicated(&mut self, txn: TxnId, mut keys: Vec<Key>) -> Vec<Key> {
        keys.retain(|key| self.unreplicated.release(txn, key));
        keys
    }

    /// Records that the transaction of `header` releases the locks that it has rolled back.
    pub(super) fn record_release(&mut self, header: &TxnHeader) {
        let seq = self.releases.entry(header.meta.id).or_default();
        *seq = header.seq.max(*seq);
        if self.releases.len() > RELEASES_MAX {
            // Ids begin with their issue time, so this evicts the oldest transaction.
            self.releases.pop_first();
        }
    }

    /// Returns whether a locking request was sent before a release of its transaction. A request that replaces lost
    /// locks has the sequence number zero.
    pub(super) fn precedes_release(&self, header: &TxnHeader) -> bool {
        header.seq != Seq::default() && self.releases.get(&header.meta.id).is_some_and(|seq| header.seq < *seq)
    }

    /// Records a command that was added to the next Raft entry.
    pub(super) fn on_evaluated(&mut self, command: &Command) {
        let (Command::Edit(edits), false) = (command, self.unreplicated.is_empty()) else { return };
        for edit in edits {
            match edit {
                Edit::PutLock { key, txn, .. } => self.evaluated.push((*txn, Some(key.clone()))),
                Edit::Finish { id, .. } => self.evaluated.push(((*id).into(), None)),
                Edit::DropRecord { txn, .. } => self.evaluated.push((*txn, None)),
                Edit::Record { txn, record, .. } if TxnRecord::is_committed(record) => {
                    self.evaluated.push((*txn, None));
                }
                _ => {}
            }
        }
    }

    /// Records whether the commands evaluated since the last call are in the log. If so, the unreplicated locks that
    /// they replicate are dropped, so that `handover` cannot overwrite an intent. Latches hide the gap until the entry
    /// is applied.
    pub(super) fn on_proposed(&mut self, is_in_log: bool) {
        for (txn, key) in std::mem::take(&mut self.evaluated).into_iter().filter(|_| is_in_log) {
            match key {
                Some(key) => self.unreplicated.release(txn, &key),
                None => self.ending.insert(txn),
            };
        }
    }

    /// Returns the command that replicates the unreplicated locks in `span`, if there are any. The caller must propose
    /// it in the entry that takes the span from this lease, so that no lock is granted or released in between.
    pub(super) fn handover(&self, span: &KeySpan) -> Option<Command> {
        let locks = self.unreplicated.in_span(span).filter(|(_, lock)| !self.ending.contains(&lock.txn.id));
        let edits: Vec<Edit> = locks.map(|(key, lock)| Edit::put_lock(key, lock)).collect();
        (!edits.is_empty()).then_some(Command::Edit(edits))
    }

    /// Releases memory before the range sleeps.
    pub(super) fn shrink(&mut self) {
        (self.releases, self.ending) = (BTreeMap::new(), BTreeSet::new());
    }

    /// Drops the state that an applied entry made obsolete. Returns the keys on which finished transactions still held
    /// unreplicated locks.
    pub(super) fn on_applied(&mut self, changes: &TxnChanges, span: &KeySpan) -> Vec<Key> {
        for (key, txn) in &changes.released {
            self.unreplicated.release(*txn, key);
        }
        let mut unlocked = Vec::new();
        for &txn in &changes.finished {
            unlocked.extend(self.release_unreplicated(txn, self.unreplicated.keys_of(txn, span)));
            self.ending.remove(&txn);
            self.wait_graph.remove(txn);
            self.blocking_times.remove(txn);
            self.min_commit_ts.remove(txn);
        }
        unlocked
    }
}
