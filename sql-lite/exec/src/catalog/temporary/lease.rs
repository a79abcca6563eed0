//! The lease under which the sessions of a process keep temporary storage.
//!
//! The OIDs of temporary objects are divided into *slots*. A process leases one, and so owns one span of keys. The
//! lease is the only stored metadata of temporary objects. The process renews it while a session has such objects, and
//! meanwhile deletes the storage that they no longer use. Once the lease has expired, [`super::cleanup`] revokes it
//! and deletes whatever is left in the span.
//!
//! The revocation commits above the lease's expiry, and deletes a key that each transaction of those sessions guards. A
//! transaction therefore reads and commits below all deletions, or fails. This compares only MVCC timestamps, so it
//! also holds for a process that was paused.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_sql_types::codec::{MOVE_MARKERS, relation_span, storage_span};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Oid, StorageId};
use flotilla_system::jobs::Jobs;
use flotilla_system::{IdAllocator, records};
use flotilla_types::budget::Consumer;
use flotilla_types::{ClusterVersion, KeySpan, Purpose, Timestamp};
use futures::future::{join_all, select};
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::cleanup;
use crate::catalog::{Catalog, keys, window};

const SLOTS: u32 = 1 << 12;
/// The number of OIDs in a slot. It limits the objects that one session has at a time.
const SLOT_OIDS: u32 = 1 << 17;
/// Time from a renewal to the expiry, without the cut-off period. It must exceed a failover of the catalog's range,
/// during which no lease can be renewed.
const LEASE_DURATION: Duration = Duration::from_secs(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which the process keeps a lease that no session uses, so that the next session need not acquire one.
const IDLE_TIME: Duration = Duration::from_secs(30);
const DELETION_INTERVAL: Duration = Duration::from_millis(500);
const CONCURRENT_DELETIONS: usize = 32;
/// The number of a user's spans that may await deletion before that user's statements wait to allocate more.
const PENDING_DELETIONS_MAX: usize = 16_384;
const STORAGE_ID_BLOCK: u64 = 4096;
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The stored state of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaseRecord {
    pub(super) slot: u32,
    /// Distinguishes the successive leases of a slot.
    pub(super) acquired_at: Timestamp,
    /// HAZARD: the cleanup job compares this with its own clock. A wrong clock can end sessions early, but cannot show
    /// them partly deleted tables.
    pub(super) expires: Timestamp,
    /// Whether the deletion of the slot's keys has begun.
    pub(super) is_revoked: bool,
}

/// Returns the keys of all relations in `slot`.
pub(super) fn slot_span(slot: u32) -> KeySpan {
    KeySpan { start: relation_span(first_oid(slot)).start, end: relation_span(first_oid(slot + 1)).start }
}

const fn first_oid(slot: u32) -> Oid {
    Oid(Oid::TEMPORARY_SCHEMA.0 + slot * SLOT_OIDS)
}

/// The lease that the sessions of a process share, if it has one.
pub(in crate::catalog) struct NodeLease {
    /// Locked while a lease is acquired.
    current: AsyncMutex<Weak<Lease>>,
    /// Storage ids are unique in the cluster. An old snapshot thus never sees the rows of an earlier relation with the
    /// same OID, and a delayed deletion never removes those of a later one.
    storage_ids: IdAllocator,
}

impl Default for NodeLease {
    fn default() -> Self {
        let storage_ids = IdAllocator::new(keys::temporary_storage_counter(), 0, STORAGE_ID_BLOCK);
        Self { current: AsyncMutex::default(), storage_ids }
    }
}

impl NodeLease {
    /// Returns the lease of the process, and acquires one if necessary.
    pub(super) async fn get(&self, catalog: &Catalog, jobs: &Jobs, deadline: Duration) -> Result<Arc<Lease>> {
        let mut current = self.current.lock().await;
        if let Some(lease) = current.upgrade()
            && lease.is_held(catalog).await?
        {
            return Ok(lease);
        }
        catalog.skip_lost_temporary_ids(deadline).await?;
        let LeaseRecord { slot, acquired_at, expires, .. } = acquire(catalog, jobs, deadline).await?;
        let (is_lost, next_oid, pending_deletions) = Default::default();
        let lease =
            Arc::new(Lease { slot, acquired_at, expires: Mutex::new(expires), is_lost, next_oid, pending_deletions });
        *current = Arc::downgrade(&lease);
        catalog.router().tasks().spawn_detached(Box::pin(maintain(catalog.clone(), Arc::clone(&lease))));
        Ok(lease)
    }
}

/// Returns a router whose writes are admitted even if a disk is nearly full. Deleting temporary rows depends on them.
fn free_space_router(catalog: &Catalog) -> Router {
    catalog.router().for_purpose(Purpose::FreeSpace)
}

fn next_expiry(catalog: &Catalog) -> Result<Timestamp> {
    // A node that is cut off goes on serving SQL for this period, and cannot renew the lease meanwhile.
    Ok(window::now(catalog.router())?.plus(LEASE_DURATION + catalog.cached_period()))
}

/// Stores a lease on the first free slot, and makes sure that the job exists which will revoke it.
async fn acquire(catalog: &Catalog, jobs: &Jobs, deadline: Duration) -> Result<LeaseRecord> {
    let (acquired_at, expires) = (window::now(catalog.router())?, next_expiry(catalog)?);
    let take_slot = |txn: records::Transaction| async move {
        let leases = txn.scan::<LeaseRecord>(keys::temporary_leases()).await?;
        let taken: BTreeSet<u32> = leases.iter().map(|record| record.slot).collect();
        let Some(slot) = (0..SLOTS).find(|slot| !taken.contains(slot)) else { return Ok(None) };
        let record = LeaseRecord { slot, acquired_at, expires, is_revoked: false };
        txn.put(&keys::temporary_lease(slot), &record).await?;
        cleanup::ensure_job(jobs, &txn).await.map(|()| Some(record))
    };
    let record = records::transact(&free_space_router(catalog), deadline, take_slot).await;
    let record = record.map_err(|error| SqlError::from(error).of_auxiliary_transaction())?;
    record.ok_or_else(|| error!(PROGRAM_LIMIT_EXCEEDED, "at most {SLOTS} nodes and gateways can have temporary tables"))
}

/// A lease that this process has acquired.
pub(super) struct Lease {
    slot: u32,
    acquired_at: Timestamp,
    expires: Mutex<Timestamp>,
    /// Whether a renewal has found the lease revoked.
    is_lost: AtomicBool,
    next_oid: AtomicU32,
    /// The spans that await deletion. Each user has a queue, so that one cannot make the others wait.
    pending_deletions: Mutex<BTreeMap<Consumer, VecDeque<KeySpan>>>,
}

impl Lease {
    /// Returns the key that the revocation deletes, and the timestamp up to which that cannot happen.
    pub(super) fn guard(&self) -> (KeySpan, Timestamp) {
        (KeySpan::point(keys::temporary_revocation(self.slot)), *self.expires.lock())
    }

    /// Returns whether the lease has not been revoked. Renews it first if it has expired.
    pub(super) async fn is_held(&self, catalog: &Catalog) -> Result<bool> {
        let expires = *self.expires.lock();
        if !self.is_lost.load(Ordering::Acquire) && window::now(catalog.router())? > expires {
            Box::pin(self.renew(catalog)).await?;
        }
        Ok(!self.is_lost.load(Ordering::Acquire))
    }

    async fn renew(&self, catalog: &Catalog) -> Result<()> {
        let deadline = catalog.router().clock().mono() + REQUEST_TIMEOUT;
        let (key, expires) = (&keys::temporary_lease(self.slot), next_expiry(catalog)?);
        let extend = |txn: records::Transaction| async move {
            let stored = txn.get_for_update::<LeaseRecord>(key).await?;
            let Some(own) = stored.filter(|it| it.acquired_at == self.acquired_at && !it.is_revoked) else {
                return Ok(false);
            };
            txn.put(key, &LeaseRecord { expires: own.expires.max(expires), ..own }).await.map(|()| true)
        };
        let is_held = records::transact(&free_space_router(catalog), deadline, extend).await;
        if is_held.map_err(|error| SqlError::from(error).of_auxiliary_transaction())? {
            let mut known = self.expires.lock();
            *known = expires.max(*known);
        } else if !self.is_lost.swap(true, Ordering::AcqRel) {
            tracing::warn!(slot = self.slot, "the lease on temporary tables was revoked, and their sessions will end");
        }
        Ok(())
    }

    /// Yields up to [`SLOT_OIDS`] OIDs of the slot, from a counter that all sessions share and that wraps around. The
    /// caller skips those that its session uses. Sessions can have equal OIDs, because their storage ids differ.
    pub(super) fn oid_candidates(&self) -> impl Iterator<Item = Oid> {
        let next = || Oid(first_oid(self.slot).0 + self.next_oid.fetch_add(1, Ordering::Relaxed) % SLOT_OIDS);
        std::iter::repeat_with(next).take(SLOT_OIDS as usize)
    }

    /// Allocates a storage id. Waits while [`PENDING_DELETIONS_MAX`] spans of `user` await deletion, until `deadline`.
    pub(super) async fn allocate_storage(
        &self,
        user: &Consumer,
        catalog: &Catalog,
        deadline: Duration,
    ) -> Result<StorageId> {
        let router = free_space_router(catalog);
        while self.pending_deletions.lock().get(user).map_or(0, VecDeque::len) >= PENDING_DELETIONS_MAX {
            if router.clock().mono() >= deadline {
                return Err(error!(SYSTEM_ERROR, "the rows of dropped temporary tables are not being deleted"));
            }
            router.clock().sleep(DELETION_INTERVAL).await;
        }
        loop {
            let (ids, _) = catalog.temporary_lease().storage_ids.allocate(&router, 1, deadline).await?;
            let mut id = StorageId(ids.start.cast_signed());
            // A node of 0.1 cannot decode a longer id.
            if router.cluster_version() < ClusterVersion::V0_2 {
                id = StorageId(id.short().into());
            }
            if id != MOVE_MARKERS {
                return Ok(id);
            }
        }
    }

    /// Deletes `storage` in the background. No transaction may write to it any more.
    pub(super) fn schedule_deletion(&self, user: &Consumer, storage: impl Iterator<Item = (Oid, StorageId)>) {
        storage.for_each(|(relation, storage)| self.enqueue(user.clone(), storage_span(relation, storage)));
    }

    fn enqueue(&self, user: Consumer, span: KeySpan) {
        self.pending_deletions.lock().entry(user).or_default().push_back(span);
    }

    /// Runs [`delete_part`] on each user's oldest pending spans, and queues their remainders again. Returns whether any
    /// request has succeeded. If none has, the caller should pause.
    async fn run_deletion_batch(&self, router: &Router) -> bool {
        let mut spans: Vec<(Consumer, KeySpan)> = Vec::new();
        {
            let mut pending_deletions = self.pending_deletions.lock();
            let per_user = CONCURRENT_DELETIONS.div_ceil(pending_deletions.len().max(1));
            pending_deletions.retain(|user, queue| {
                let count = queue.len().min(per_user);
                spans.extend(queue.drain(..count).map(|span| (user.clone(), span)));
                !queue.is_empty()
            });
        }
        let requests: Vec<_> = spans.iter().map(|(_, span)| delete_part(router, span.clone())).collect();
        let results = join_all(requests).await;
        let mut has_progressed = false;
        for ((user, span), result) in spans.into_iter().zip(results) {
            has_progressed |= result.is_ok();
            let rest = result.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot delete the rows of a temporary table");
                Some(span)
            });
            if let Some(rest) = rest {
                self.enqueue(user, rest);
            }
        }
        has_progressed
    }
}

/// Deletes as many keys of `span` as one request can. Returns the rest of the span, or `None` if it is done.
pub(super) async fn delete_part(router: &Router, span: KeySpan) -> Result<Option<KeySpan>, KvError> {
    let deadline = router.clock().mono() + REQUEST_TIMEOUT;
    let deleted = router.delete_range(router.request_id()?, span.clone(), 0, deadline).await?;
    ::metrics::counter!("flotilla_sql_temporary_keys_deleted_total").increment(deleted.keys.unwrap_or(0));
    Ok(deleted.resume.filter(|start| *start < span.end).map(|start| KeySpan { start, end: span.end }))
}

/// Renews `lease` and deletes its unused storage, until it is lost or has been idle for a while.
async fn maintain(catalog: Catalog, mut lease: Arc<Lease>) {
    let router = free_space_router(&catalog);
    let clock = router.clock();
    loop {
        {
            let renewals = async {
                while !lease.is_lost.load(Ordering::Acquire) {
                    clock.sleep(RENEWAL_INTERVAL).await;
                    if let Err(error) = lease.renew(&catalog).await {
                        tracing::debug!(%error, "cannot renew the lease on temporary tables");
                    }
                }
            };
            let deletions = async {
                let mut used_at = clock.mono();
                while clock.mono() < used_at + IDLE_TIME {
                    if Arc::strong_count(&lease) > 1 || !lease.pending_deletions.lock().is_empty() {
                        used_at = clock.mono();
                    }
                    if !lease.run_deletion_batch(&router).await {
                        clock.sleep(DELETION_INTERVAL).await;
                    }
                }
            };
            select(pin!(renewals), pin!(deletions)).await;
        }
        // `try_unwrap` fails if a session has taken the lease since the last check, which must then be maintained
        // further. Otherwise no session can get it any more. It expires, and the cleanup job deletes what is left.
        match Arc::try_unwrap(lease) {
            Err(used) if !used.is_lost.load(Ordering::Acquire) => lease = used,
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys::SQL_TEMPORARY;

    use super::*;

    #[test]
    fn the_slots_cover_the_keys_that_backups_leave_out_and_their_oids_fit_an_integer() {
        assert!(relation_span(Oid(Oid::TEMPORARY_SCHEMA.0 - 1)).end <= SQL_TEMPORARY);
        assert!(SQL_TEMPORARY <= slot_span(0).start);
        assert_eq!(first_oid(SLOTS).0 - 1, i32::MAX.cast_unsigned());
    }
}
