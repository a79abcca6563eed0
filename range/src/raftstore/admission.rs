//! What a store refuses before any range looks at it.

use std::time::Duration;

use flotilla_types::{
    BatchOp, Command, ConditionalOp, Increment, Key, Priority, RangeError, RangeId, RangeRequest, ReplicaDescriptor,
    StoreId, TxnOp, Write, keys,
};

use super::RaftStore;
use crate::raft::Ctx;

/// When a write may come again that the engine has no room for: about a flush later.
const RETRY_AFTER: Duration = Duration::from_millis(200);

impl RaftStore {
    /// Why the store takes no such request at this moment.
    pub(super) fn refusal(&self, ctx: &Ctx<'_>, request: &RangeRequest) -> Option<RangeError> {
        let store = self.config.store;
        if self.suspended {
            let why = "its clock or its disk is not trusted at this moment".to_owned();
            return Some(RangeError::StoreNotServing { store, reason: why });
        }
        // The cluster's own records stay writable: they are few, and how ranges move away.
        if !adds_data(&request.command) {
            return None;
        }
        if let Some(store) = self.needs_full_disk(ctx, request.range) {
            return Some(RangeError::DiskFull { store });
        }
        let (behind, queue) = (self.backlog >= backlog_max(&request.command), "the engine's flushes and compactions");
        behind.then(|| RangeError::Overloaded { queue: queue.into(), retry_after: RETRY_AFTER })
    }

    /// Whose disk is nearly full, if a range that is led here has no living majority without such disks. Followers write as much as
    /// their leader, and a process without any room ends: who leads makes no difference.
    fn needs_full_disk(&self, ctx: &Ctx<'_>, range: RangeId) -> Option<StoreId> {
        let (own, peers) = (self.config.store, ctx.support.full_disks());
        // Of a range that is led elsewhere the caller has to learn that.
        if (!self.disk_full && peers.is_empty()) || !self.leaders.contains(&range) {
            return None;
        }
        let is_full = |replica: &ReplicaDescriptor| match replica.store == own {
            true => self.disk_full,
            false => peers.contains(&replica.store),
        };
        let lives = |store: StoreId| store == own || ctx.support.supports(store);
        let descriptor = &self.replicas.get(&range)?.state.descriptor;
        if descriptor.is_quorum(|replica| !is_full(replica) && lives(replica.store)) {
            return None;
        }
        descriptor.replicas.iter().find(|replica| is_full(replica)).map(|replica| replica.store)
    }
}

/// From which backlog on a write is refused. The engine would make all ranges of the store wait, and that is never worth one more.
fn backlog_max(command: &Command) -> u8 {
    let priority = if let Command::Txn { header, .. } = command { header.meta.priority } else { Priority::Normal };
    match priority {
        Priority::Low => 50,
        Priority::Normal => 75,
        Priority::High => 95,
    }
}

/// Whether it makes the applications' data grow. Deletes pass: they are how a person makes room.
fn adds_data(command: &Command) -> bool {
    let write = match command {
        Command::Write { write, .. } => write,
        Command::Txn { op, .. } => return locks_for_data(op).is_some_and(|key| *key >= keys::SQL),
        _ => return false,
    };
    let key = match write {
        Write::Put { key, .. } | Write::CompareAndSwap { key, new: Some(_), .. } => Some(key),
        Write::Increment(Increment { key, .. }) => Some(key),
        Write::Batch { ops } => ops.iter().find(|op| matches!(op, BatchOp::Put { .. })).map(BatchOp::key),
        Write::ConditionalTxn(whole) => {
            let mut steps = whole.success.iter().chain(&whole.failure);
            steps
                .find(|step| matches!(step, ConditionalOp::Write(_, Some(_)) | ConditionalOp::Increment(..)))
                .map(ConditionalOp::key)
        }
        Write::Delete { .. } | Write::CompareAndSwap { .. } | Write::DeleteRange { .. } | Write::PutMeta { .. } => None,
    };
    key.is_some_and(|key| *key >= keys::SQL)
}

/// The key that an operation of a transaction gives a value to.
fn locks_for_data(op: &TxnOp) -> Option<&Key> {
    match op {
        TxnOp::Write { key, value: Some(_), .. }
        | TxnOp::CompareAndSet { key, new: Some(_), .. }
        | TxnOp::Increment(Increment { key, .. }) => Some(key),
        TxnOp::Batch { writes } => writes.iter().find(|(_, value)| value.is_some()).map(|(key, _)| key),
        TxnOp::Get { .. }
        | TxnOp::Scan { .. }
        | TxnOp::Write { .. }
        | TxnOp::CompareAndSet { .. }
        | TxnOp::DeleteRange { .. }
        | TxnOp::Refresh { .. }
        | TxnOp::QueryIntent { .. } => None,
    }
}
