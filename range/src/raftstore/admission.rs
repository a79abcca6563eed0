//! Store-level admission control: rejects a request before it reaches its range.
//!
//! A suspended store rejects all requests. Writes that add user data are also rejected when the engine is close to a
//! write stall, or when they outrun the splits of their range. Bulk work is rejected first, so that it cannot raise the
//! engine's backlog to the level at which small writes fail. `disk_quota` handles full disks.

use std::time::Duration;

use flotilla_types::{Command, Priority, RangeError, RangeRequest};

use super::footprint::Footprint;
use super::health::StoreHealth;
use super::table::ReplicaTable;
use crate::replica::{Replica, is_bulk_work};
use crate::stats::leader::{SplitLimits, THROTTLE_BURST};

/// The retry delay for a write that was rejected because of the engine's backlog. A flush takes about this long.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Returns the error with which the store rejects `request` in its current condition, if any.
pub(super) fn check(health: &StoreHealth, replicas: &ReplicaTable, request: &RangeRequest) -> Result<(), RangeError> {
    if health.is_suspended() {
        let reason = "the store is suspended because its clock or disk is not trusted".to_owned();
        return Err(RangeError::StoreNotServing { store: replicas.store(), reason });
    }
    // A follower lets the request pass, so that the caller is redirected to the leader.
    if health.backlog() >= backlog_max(&request.command)
        && adds_to_backlog(&request.command)
        && replicas.is_leader(request.range)
    {
        let queue = RangeError::ENGINE_QUEUE.into();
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
        && Footprint::of(&request.command).has_values
        && !stats.admit_throttled(request.approximate_bytes(), mono)
    {
        let queue = RangeError::SPLIT_QUEUE.into();
        return Err(RangeError::Overloaded { queue, retry_after: THROTTLE_BURST });
    }
    Ok(())
}

/// Returns whether the command has to wait while the engine is behind. Deletions, locks and resolutions count only as
/// part of bulk work, which writes millions of them. A request that meets a lock can still resolve it by its key.
fn adds_to_backlog(command: &Command) -> bool {
    let footprint = Footprint::of(command);
    footprint.has_values
        || (is_bulk_work(command) && (!footprint.is_system_only || matches!(command, Command::Resolve(_))))
}

/// Returns the priority with which the command is admitted. Work of low priority is rejected in normal operation.
pub(super) fn priority(command: &Command) -> Priority {
    match command {
        _ if is_bulk_work(command) => Priority::Low,
        Command::Txn { header, .. } => header.meta.priority,
        Command::Restore { .. } => Priority::Low,
        _ => Priority::Normal,
    }
}

/// Returns the engine backlog at which the command is rejected, in percent of the level at which the engine stalls
/// writes. All limits are below 100, because a write stall would block every range of the store.
fn backlog_max(command: &Command) -> u8 {
    match priority(command) {
        Priority::Low => 50,
        Priority::Normal => 75,
        Priority::High => 95,
    }
}
