//! The leader's in-memory state about transactions. All of it may be lost with the lease.

use flotilla_storage::engine::Reader;
use flotilla_types::{Key, KeySpan, TxnId};

use crate::eval::txn::deadlock::WaitGraph;
use crate::eval::txn::lock_view::{AbortedTxns, LockView, UnreplicatedLocks};
use crate::eval::txn::record::MinCommitTs;
use crate::replica::apply::TxnChanges;

/// The leader's in-memory transaction state for one range.
#[derive(Debug)]
pub(super) struct TxnState {
    /// Minimum commit timestamps of the pushed transactions that are anchored in this range.
    pub(super) min_commit_ts: MinCommitTs,
    /// The wait-for edges of the transactions that are anchored in this range, for deadlock detection.
    pub(super) wait_graph: WaitGraph,
    /// Locks that are held only in the leader's memory.
    pub(super) unreplicated: UnreplicatedLocks,
    /// Transactions whose locks were resolved as aborted. Their coordinators may not know yet, and further reads would
    /// miss the transaction's own writes.
    aborted: AbortedTxns,
}

impl Default for TxnState {
    fn default() -> Self {
        Self {
            min_commit_ts: MinCommitTs::NONE,
            wait_graph: WaitGraph::NONE,
            unreplicated: UnreplicatedLocks::NONE,
            aborted: AbortedTxns::NONE,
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

    /// Drops the state that an applied entry made obsolete. Returns the keys on which finished transactions still held
    /// unreplicated locks.
    pub(super) fn on_applied(&mut self, changes: &TxnChanges, span: &KeySpan) -> Vec<Key> {
        for (key, txn) in &changes.released {
            self.unreplicated.release(*txn, key);
        }
        let mut unlocked = Vec::new();
        for &txn in &changes.finished {
            unlocked.extend(self.release_unreplicated(txn, self.unreplicated.keys_of(txn, span)));
            self.wait_graph.remove(txn);
            self.min_commit_ts.remove(txn);
        }
        unlocked
    }
}
