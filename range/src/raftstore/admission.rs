//! Store-level admission control: rejects a request before it reaches its range.
//!
//! A suspended store rejects all requests. Writes that add user data are also rejected when the range depends on a full
//! disk, when the engine is close to a write stall, or when they outrun the splits of their range.

use std::time::Duration;

use flotilla_types::{
    BatchOp, Command, ConditionalOp, Increment, Key, Priority, RangeError, RangeId, RangeRequest, ReplicaDescriptor,
    RestoreOp, StoreId, TxnOp, Write, keys,
};

use super::health::StoreHealth;
use super::table::ReplicaTable;
use crate::raft::Ctx;
use crate::replica::Replica;
use crate::stats::leader::{SplitLimits, THROTTLE_BURST};

/// The retry delay for a write that was rejected because of the engine's backlog. A flush takes about this long.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Returns the error with which the store rejects `request` in its current condition, if any.
pub(super) fn check(
    ctx: &Ctx<'_>,
    health: &StoreHealth,
    replicas: &ReplicaTable,
    request: &RangeRequest,
) -> Result<(), RangeError> {
    if health.is_suspended() {
        let reason = "the store is suspended because its clock or disk is not trusted".to_owned();
        return Err(RangeError::StoreNotServing { store: replicas.store(), reason });
    }
    if !adds_data(&request.command) {
        return Ok(());
    }
    if let Some(store) = required_full_disk(ctx, health.is_disk_full(), replicas, request.range) {
        return Err(RangeError::DiskFull { store });
    }
    if health.backlog() >= backlog_max(&request.command) {
        let queue = "the engine's flushes and compactions".into();
        return Err(RangeError::Overloaded { queue, retry_after: RETRY_AFTER });
    }
    Ok(())
}

/// Limits the rate at which data is added to a range that is far above its size limit.
pub(super) fn check_backpressure(
    replica: &mut Replica,
    limits: SplitLimits,
    request: &RangeRequest,
    mono: Duration,
) -> Result<(), RangeError> {
    if let Some((stats, size)) = replica.stats_mut()
        && stats.is_throttled(size, limits)
        && adds_data(&request.command)
        && !stats.admit_throttled(request.approximate_bytes(), mono)
    {
        let queue = "the range's writes (it is far above the size limit and waits to be split)".into();
        return Err(RangeError::Overloaded { queue, retry_after: THROTTLE_BURST });
    }
    Ok(())
}

/// Returns a store with a nearly full disk, if this store leads the range and the live replicas with free space do not
/// form a quorum.
///
/// The leader's disk gets no special treatment: followers write as much as the leader, and any node exits when its disk
/// runs out of space.
fn required_full_disk(ctx: &Ctx<'_>, disk_full: bool, replicas: &ReplicaTable, range: RangeId) -> Option<StoreId> {
    let (local_store, full_peers) = (replicas.store(), ctx.support.full_disks());
    // A follower lets the request pass, so that the caller is redirected to the leader.
    if (!disk_full && full_peers.is_empty()) || !replicas.is_leader(range) {
        return None;
    }
    let is_full = |replica: &ReplicaDescriptor| {
        if replica.store == local_store { disk_full } else { full_peers.contains(&replica.store) }
    };
    let is_live = |store: StoreId| store == local_store || ctx.support.supports(store);
    let descriptor = replicas.get(range)?.descriptor();
    if descriptor.is_quorum(|replica| !is_full(replica) && is_live(replica.store)) {
        return None;
    }
    descriptor.replicas.iter().find(|replica| is_full(replica)).map(|replica| replica.store)
}

/// Returns the engine backlog at which the command is rejected, in percent of the level at which the engine stalls
/// writes. All limits are below 100, because a write stall would block every range of the store.
fn backlog_max(command: &Command) -> u8 {
    let priority = match command {
        Command::Txn { header, .. } => header.meta.priority,
        Command::Restore { .. } => Priority::Low,
        _ => Priority::Normal,
    };
    match priority {
        Priority::Low => 50,
        Priority::Normal => 75,
        Priority::High => 95,
    }
}

/// Returns whether the command can add user data. Deletes do not count, because they are how an operator frees space.
/// Writes to system keys do not count either: they are few, and moving ranges off a full store needs them.
fn adds_data(command: &Command) -> bool {
    let write = match command {
        Command::Write { write, .. } => write,
        Command::Txn { op, .. } => return written_key(op).is_some_and(|key| *key >= keys::SQL),
        Command::Restore { op, .. } => return matches!(op, RestoreOp::Load(_)),
        _ => return false,
    };
    let key = match write {
        Write::Put { key, .. } | Write::CompareAndSwap { key, new: Some(_), .. } => Some(key),
        Write::Increment(Increment { key, .. }) => Some(key),
        Write::Batch { ops } => ops.iter().find(|op| matches!(op, BatchOp::Put { .. })).map(BatchOp::key),
        Write::ConditionalTxn(txn) => {
            let mut ops = txn.success.iter().chain(&txn.failure);
            ops.find(|op| matches!(op, ConditionalOp::Write(_, Some(_)) | ConditionalOp::Increment(..)))
                .map(ConditionalOp::key)
        }
        Write::Delete { .. } | Write::CompareAndSwap { .. } | Write::DeleteRange { .. } | Write::PutMeta { .. } => None,
    };
    key.is_some_and(|key| *key >= keys::SQL)
}

/// Returns the first key to which a transactional operation writes a value.
fn written_key(op: &TxnOp) -> Option<&Key> {
    match op {
        TxnOp::Write { key, value: Some(_), .. }
        | TxnOp::CompareAndSet { key, new: Some(_), .. }
        | TxnOp::Increment(Increment { key, .. }) => Some(key),
        TxnOp::Batch { writes } => writes.iter().find(|(_, value)| value.is_some()).map(|(key, _)| key),
        TxnOp::Commit(commit) => commit.writes.iter().find(|(_, value)| value.is_some()).map(|(key, _)| key),
        TxnOp::Get { .. }
        | TxnOp::GetMany { .. }
        | TxnOp::Scan { .. }
        | TxnOp::Write { .. }
        | TxnOp::CompareAndSet { .. }
        | TxnOp::DeleteRange { .. }
        | TxnOp::Refresh { .. }
        | TxnOp::QueryIntent { .. } => None,
    }
}
