//! Decides which writes a range admits while its quorum depends on a nearly full disk (docs/design/durability.md, "A
//! full disk").
//!
//! Writes that add data are rejected. All others still take space, as MVCC tombstones and old versions, until garbage
//! collection removes them a GC TTL later. Each account may therefore write a fraction of the disk's *headroom* per GC
//! TTL. The quota shrinks with the headroom, and is zero at the floor.
//!
//! The cluster's own writes to system keys are never rejected, and neither are the commands that end transactions or
//! change ranges: settings, jobs and membership changes are how an operator gets the space back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Account, Origin, Purpose, RangeDescriptor, RangeError, RangeRequest, StoreId};
use parking_lot::Mutex;

use super::footprint::Footprint;
use super::table::ReplicaTable;
use crate::raft::Ctx;

/// A quota is the headroom divided by this.
const QUOTAS_PER_HEADROOM: u64 = 8;

/// How much of their quotas the accounts have used in the ranges that this store leads.
///
/// An account has a quota for each [`Purpose`], so that a large `DELETE` neither blocks its user's `DROP` nor ends that
/// user's sessions. There are thus at most three entries per user. Each shard has a clone.
#[derive(Debug, Clone, Default)]
pub(super) struct DiskQuotas {
    usage: Arc<Mutex<BTreeMap<(Account, Purpose), Usage>>>,
    /// Whether this shard has added to `usage` since it last saw no full disk.
    has_counted: bool,
}

#[derive(Debug, Default)]
struct Usage {
    bytes: f64,
    /// The monotonic time up to which `bytes` has been reduced.
    updated_at: Duration,
}

impl DiskQuotas {
    /// Admits or rejects a request. `local` is the headroom of this store's disk, if that is nearly full.
    pub(super) fn admit(
        &mut self,
        ctx: &Ctx<'_>,
        local: Option<u64>,
        gc_ttl: Duration,
        replicas: &ReplicaTable,
        request: &RangeRequest,
    ) -> Result<(), RangeError> {
        if local.is_none() && ctx.support.full_disks().is_empty() {
            if std::mem::take(&mut self.has_counted) {
                self.usage.lock().clear();
            }
            return Ok(());
        }
        let (footprint, Origin { account, purpose, .. }) = (Footprint::of(&request.command), request.origin);
        let is_free = footprint.bytes == 0 || (footprint.is_system_only && account == Account::CLUSTER);
        // A follower lets the request pass, so that the caller is redirected to the leader.
        if is_free || !replicas.is_leader(request.range) {
            return Ok(());
        }
        let descriptor = replicas.get(request.range).map(|replica| replica.descriptor());
        let Some((headroom, store)) = descriptor.and_then(|it| required_full_disk(ctx, replicas.store(), local, it))
        else {
            return Ok(());
        };
        let purpose = match purpose {
            Purpose::Data if footprint.has_values => return Err(RangeError::DiskFull { store, over_quota: false }),
            // A `DROP` creates its job in a transaction of its own, which has no purpose.
            Purpose::Data if footprint.is_system_only => Purpose::FreeSpace,
            purpose => purpose,
        };
        self.has_counted = true;
        let mut all = self.usage.lock();
        let usage = all.entry((account, purpose)).or_default();
        if usage.try_add(footprint.bytes, headroom / QUOTAS_PER_HEADROOM, gc_ttl, ctx.mono) {
            Ok(())
        } else {
            Err(RangeError::DiskFull { store, over_quota: true })
        }
    }
}

impl Usage {
    /// Adds `bytes` unless the sum would exceed `quota`. The usage falls by one quota per `period`, or faster while it
    /// is above a quota that has shrunk.
    fn try_add(&mut self, bytes: u64, quota: u64, period: Duration, mono: Duration) -> bool {
        let (bytes, quota) = (bytes as f64, quota as f64);
        let periods = mono.saturating_sub(self.updated_at).div_duration_f64(period);
        // Another shard may have read the clock later.
        self.updated_at = self.updated_at.max(mono);
        self.bytes = (self.bytes - periods * quota.max(self.bytes)).max(0.0);
        let fits = self.bytes + bytes <= quota;
        if fits {
            self.bytes += bytes;
        }
        fits
    }
}

/// Returns the headroom and the store of the fullest disk in the range's emptiest live quorum, or `None` if the live
/// replicas above the watermark form a quorum.
///
/// The leader's disk gets no special treatment: followers write as much as the leader, and any node exits when its disk
/// runs out of space.
fn required_full_disk(
    ctx: &Ctx<'_>,
    local_store: StoreId,
    local: Option<u64>,
    descriptor: &RangeDescriptor,
) -> Option<(u64, StoreId)> {
    let headroom = |store| if store == local_store { local } else { ctx.support.full_disks().get(&store).copied() };
    let is_live = |store| store == local_store || ctx.support.supports(store);
    let has_quorum_with = |needed: u64| {
        descriptor.is_quorum(|it| is_live(it.store) && headroom(it.store).is_none_or(|bytes| bytes >= needed))
    };
    if has_quorum_with(u64::MAX) {
        return None;
    }
    let full = || descriptor.replicas.iter().filter_map(|it| Some((headroom(it.store)?, it.store)));
    full().filter(|(bytes, _)| has_quorum_with(*bytes)).max().or_else(|| full().min())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_quota_refills_once_per_period_and_never_exceeds_one_quota() {
        let (mut usage, period) = (Usage::default(), Duration::from_secs(100));
        let mut admitted = |quota, seconds| {
            (0..1000).filter(|_| usage.try_add(10, quota, period, Duration::from_secs(seconds))).count()
        };
        assert_eq!([admitted(800, 0), admitted(800, 0), admitted(800, 25)], [80, 0, 20]);
        assert_eq!(admitted(800, 10_000), 80, "an idle account saves nothing");
        assert_eq!([admitted(80, 10_050), admitted(80, 10_150)], [0, 8], "a shrunk quota recovers within a period");
        assert_eq!(admitted(0, 20_000), 0, "the floor");
    }
}
