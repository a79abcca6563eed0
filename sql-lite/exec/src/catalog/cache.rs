//! A node's cache of all descriptors.
//!
//! The cache is read again only while statements use it, so an idle node sends nothing. Shortly before it expires, a
//! background task renews it, so a busy node's statements do not wait. Each commit lists the descriptors that it has
//! changed, so a node reads only those, unless it is so far behind that a scan is cheaper. Even then it decodes only
//! those.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use flotilla_kv::{GetResult, Router, ScanRequest};
use flotilla_sql_functions::context::{NodeMemory, Scheduler};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Descriptor, Oid, Snapshot};
use flotilla_system::{IdAllocator, nodes};
use flotilla_types::{Key, Purpose, Row, Timestamp};
use futures::channel::oneshot;
use futures::future::{self, FutureExt, join, try_join_all};
use futures::lock::Mutex as AsyncMutex;
use parking_lot::Mutex;

use super::allocated::Allocated;
use super::keys;
use super::locks::NodeLocks;
use super::quota::{IdUse, NodeQuotas};
use super::scans::ScanCounts;
use super::sequences::NodeSequences;
use super::statistics::NodeStatistics;
use super::temporary::NodeLease;
use super::window::{self, State};
use crate::transaction::Transaction;

const CHUNK_BYTES: u64 = 1 << 20;
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of object ids and of row ids that a node reserves at a time.
const ID_BLOCK: u64 = 64;
const ROW_ID_BLOCK: u64 = 1 << 16;
/// The number of row ids that a node reserves in the background if the counter may be in another region. It reserves
/// again when half are left, which at 70,000 rows per second is enough for the longest cut-off period.
const ROW_IDS_AHEAD: u64 = 1 << 28;
/// Maximum number of ids in the list of one version. After a larger change, nodes scan all descriptors.
pub(super) const CHANGED_IDS_MAX: usize = 64;
/// Maximum number of versions whose changes a node looks up. It must be below the 256 that are stored.
const VERSIONS_BEHIND_MAX: u64 = 255;
/// The number of descriptors whose scan costs about as much as the read of a single one.
const SCANNED_PER_READ: usize = 8;
const CONCURRENT_READS: usize = 64;
/// Time for which a read of the past tries to find the changes since then. A follower may be unable to list them.
const LATER_CHANGES_TIMEOUT: Duration = Duration::from_millis(500);

/// The work that a node has done on the catalog since it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatalogTotals {
    /// The number of stored descriptors that were read.
    pub descriptors_read: u64,
    /// The number of those that the node did not have yet, and decoded.
    pub descriptors_decoded: u64,
    /// The number of rows about relations that were built for `pg_catalog` and `information_schema`.
    pub rows_built: u64,
}

/// A node's access to the stored descriptors. Cloning is cheap.
#[derive(Clone)]
pub struct Catalog(Arc<Shared>);

type Signal = (oneshot::Sender<()>, future::Shared<oneshot::Receiver<()>>);

struct Shared {
    router: Router,
    memory: NodeMemory,
    scheduler: Scheduler,
    /// Is replaced only while `next_change` is locked.
    cached: ArcSwapOption<Version>,
    /// Exists while a task waits for `cached` to change. Dropping it wakes those tasks.
    next_change: Mutex<Option<Signal>>,
    /// Held while descriptors are read, so that concurrent statements share one scan.
    loading: AsyncMutex<()>,
    is_renewing: AtomicBool,
    locks: NodeLocks,
    quotas: NodeQuotas,
    sequences: NodeSequences,
    temporary_lease: NodeLease,
    statistics: NodeStatistics,
    scans: ScanCounts,
    /// See [`Catalog::job_turn`].
    job_turns: Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>,
    ids: IdAllocator,
    row_ids: IdAllocator,
    /// See [`Catalog::keep_row_ids_ahead`].
    keeps_row_ids_ahead: AtomicBool,
    /// Whether `skip_lost_ids` has succeeded. Every process restarts after a recovery, so once is enough.
    has_checked_counters: AtomicBool,
    /// The id of the recovery plan that the node's store has applied last, if any.
    applied_plan: OnceLock<String>,
    /// The result of [`nodes::tables_repaired_at`], once there is one. It too changes only with a restart.
    repaired_at: OnceLock<Timestamp>,
    descriptors_read: AtomicU64,
    descriptors_decoded: AtomicU64,
    rows_built: AtomicU64,
}

/// One version of the catalog, and the timestamps at which it is known to be the current one.
#[derive(Clone)]
pub(super) struct Version {
    pub(super) number: u64,
    pub(super) snapshot: Snapshot,
    pub(super) valid_from: Timestamp,
    pub(super) valid_until: Timestamp,
    /// The timestamp at which the state record was read.
    pub(super) read_at: Timestamp,
    /// The start of the schema change window, if that was open or announced for the next few seconds.
    pub(super) window: Option<Timestamp>,
    /// The end of the latest window, which may be in the past.
    pub(super) window_end: Timestamp,
    /// The stored cut-off period.
    pub(super) period: Duration,
    /// Whether that period, or an earlier one, delays the next window.
    pub(super) is_delayed: bool,
}

impl Version {
    /// Advances `known`, up to which a table lock in memory was not revoked, as far as no window can have followed it.
    pub(super) fn unrevoked_until(&self, known: Timestamp) -> Timestamp {
        if self.window_end <= known { known.max(self.valid_until) } else { known }
    }
}

impl Catalog {
    pub fn new(router: Router, memory: NodeMemory, scheduler: Scheduler) -> Self {
        Self(Arc::new(Shared {
            statistics: NodeStatistics::new(router.clone(), memory.clone()),
            scans: ScanCounts::default(),
            router,
            memory,
            scheduler,
            cached: ArcSwapOption::empty(),
            next_change: Mutex::new(None),
            loading: AsyncMutex::new(()),
            is_renewing: AtomicBool::new(false),
            locks: NodeLocks::default(),
            quotas: NodeQuotas::default(),
            sequences: NodeSequences::default(),
            temporary_lease: NodeLease::default(),
            job_turns: Mutex::default(),
            keeps_row_ids_ahead: AtomicBool::new(false),
            has_checked_counters: AtomicBool::new(false),
            applied_plan: OnceLock::new(),
            repaired_at: OnceLock::new(),
            descriptors_read: AtomicU64::new(0),
            descriptors_decoded: AtomicU64::new(0),
            rows_built: AtomicU64::new(0),
            ids: IdAllocator::new(keys::id_counter(), 0, ID_BLOCK),
            row_ids: IdAllocator::new(keys::row_id_counter(), 0, ROW_ID_BLOCK),
        }))
    }

    pub fn router(&self) -> &Router {
        &self.0.router
    }

    pub fn memory(&self) -> &NodeMemory {
        &self.0.memory
    }

    pub fn statistics(&self) -> &NodeStatistics {
        &self.0.statistics
    }

    pub fn scan_counts(&self) -> &ScanCounts {
        &self.0.scans
    }

    pub fn totals(&self) -> CatalogTotals {
        let Shared { descriptors_read, descriptors_decoded, rows_built, .. } = &*self.0;
        let [descriptors_read, descriptors_decoded, rows_built] =
            [descriptors_read, descriptors_decoded, rows_built].map(|count| count.load(Ordering::Relaxed));
        CatalogTotals { descriptors_read, descriptors_decoded, rows_built }
    }

    /// Adds to [`CatalogTotals::rows_built`].
    pub(crate) fn count_built_rows(&self, rows: usize) {
        self.0.rows_built.fetch_add(rows as u64, Ordering::Relaxed);
        ::metrics::counter!("flotilla_sql_catalog_rows_total").increment(rows as u64);
    }

    pub(super) fn locks(&self) -> &NodeLocks {
        &self.0.locks
    }

    pub(super) fn quotas(&self) -> &NodeQuotas {
        &self.0.quotas
    }

    pub(super) fn sequences(&self) -> &NodeSequences {
        &self.0.sequences
    }

    pub(super) fn temporary_lease(&self) -> &NodeLease {
        &self.0.temporary_lease
    }

    /// Returns the cut-off period of the cached version, without renewing that.
    pub(super) fn cached_period(&self) -> Duration {
        self.latest().map_or(Duration::ZERO, |cached| cached.period)
    }

    /// Returns the mutex that the sessions of `user` hold while they create a job. All jobs take their id from one
    /// counter, for which a user with many sessions could otherwise keep the others waiting.
    pub fn job_turn(&self, user: &str) -> Arc<AsyncMutex<()>> {
        let mut turns = self.0.job_turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(user).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(AsyncMutex::new(())));
        turns.insert(user.to_owned(), Arc::downgrade(&turn));
        turn
    }

    pub fn scheduler(&self) -> &Scheduler {
        &self.0.scheduler
    }

    /// Returns the descriptors with all changes that were acknowledged before this call.
    pub async fn current(&self, deadline: Duration) -> Result<Snapshot> {
        Ok(self.current_version(deadline).await?.snapshot.clone())
    }

    /// Like [`Self::current`], and also returns the number of that version.
    pub async fn current_numbered(&self, deadline: Duration) -> Result<(u64, Snapshot)> {
        self.current_version(deadline).await.map(|version| (version.number, version.snapshot.clone()))
    }

    pub(super) async fn current_version(&self, deadline: Duration) -> Result<Arc<Version>> {
        let now = window::now(self.router())?;
        // An acknowledged change can be ahead of this node's clock by the maximum offset.
        let limit = now.plus(self.router().clock().max_offset());
        match self.latest().inspect(|cached| self.renew_if_due(cached, now)) {
            Some(cached) if cached.valid_until >= limit => Ok(cached),
            _ => Box::pin(join(self.read(deadline), self.0.statistics.check_briefly())).await.0,
        }
    }

    /// Returns the cached version, however old it is.
    pub(super) fn latest(&self) -> Option<Arc<Version>> {
        self.0.cached.load_full()
    }

    /// Like [`Self::latest`], and keeps the cache renewed.
    pub(super) fn cached(&self) -> Option<Arc<Version>> {
        let cached = self.latest()?;
        self.renew_if_due(&cached, self.router().clock().now().ok()?);
        Some(cached)
    }

    /// Starts to renew `cached` if half its usable time has passed.
    fn renew_if_due(&self, cached: &Version, now: Timestamp) {
        let (router, remaining) = (self.router(), cached.valid_until.since(now));
        let is_due =
            cached.window.is_none() && remaining < (window::lead_time(router) + router.clock().max_offset()) / 2;
        if is_due && !self.0.is_renewing.swap(true, Ordering::AcqRel) {
            let (catalog, deadline) = (self.clone(), router.clock().mono() + RENEWAL_TIMEOUT);
            router.tasks().spawn(Box::pin(async move {
                // After a failure the cache expires, and the next statement reports the error of its own read.
                let _ = catalog.read(deadline).await;
                catalog.0.is_renewing.store(false, Ordering::Release);
                drop(catalog.0.statistics.check_if_due());
            }));
        }
    }

    /// Waits until the cached version is valid at least until `at`, and returns it. Reads nothing itself, so the caller
    /// needs another way to end the wait.
    pub(super) async fn cached_until(&self, at: Timestamp) -> Arc<Version> {
        let new_signal = || {
            let (sender, receiver) = oneshot::channel();
            (sender, receiver.shared())
        };
        loop {
            let change = self.0.next_change.lock().get_or_insert_with(new_signal).1.clone();
            let cached = self.latest();
            if let Some(cached) = cached.filter(|cached| cached.valid_until >= at) {
                return cached;
            }
            let _ = change.await;
        }
    }

    /// Returns the timestamp up to which no window is open, if none can start before this node would have noticed its
    /// announcement.
    pub(super) fn quiet_until(&self) -> Option<Timestamp> {
        let needed = self.router().clock().now().ok()?.plus(window::lead_time(self.router()) / 4);
        let until = self.0.cached.load().as_deref().filter(|cached| cached.window.is_none())?.valid_until;
        (until >= needed).then_some(until)
    }

    /// Reads the current version, and caches it.
    pub(super) async fn read(&self, deadline: Duration) -> Result<Arc<Version>> {
        ::metrics::counter!("flotilla_sql_catalog_reads_total").increment(1);
        let read = self.router().get(keys::state(), deadline).await?;
        let find = |number| self.latest().filter(|cached| cached.number == number);
        let state = State::decode(read.row.as_ref().map(|row| &row.value[..]))?;
        let _loading = if find(state.version).is_none() { Some(self.0.loading.lock().await) } else { None };
        let version = self.version_of(&read, deadline).await?;
        let mut next_change = self.0.next_change.lock();
        if self.latest().is_none_or(|old| (old.number, old.valid_until) <= (version.number, version.valid_until)) {
            self.0.cached.store(Some(Arc::clone(&version)));
            *next_change = None;
        }
        Ok(version)
    }

    /// Returns the catalog as of a past timestamp.
    pub(super) async fn version_at(&self, at: Timestamp, deadline: Duration) -> Result<Arc<Version>> {
        let covers = |cached: &Arc<Version>| (cached.valid_from..=cached.valid_until).contains(&at);
        let cached = self.latest().filter(covers);
        if let Some(cached) = cached {
            return Ok(cached);
        }
        self.version_of(&self.router().get_at(keys::state(), at, deadline).await?, deadline).await
    }

    /// Returns the version that a read of the state record names.
    async fn version_of(&self, read: &GetResult, deadline: Duration) -> Result<Arc<Version>> {
        let state = State::decode(read.row.as_ref().map(|row| &row.value[..]))?;
        let (at, lead_time) = (read.timestamp, window::lead_time(self.router()));
        // No lock can be requested in a window before its start, so a node need not follow a distant one.
        let soon = at.plus(lead_time + window::LENGTH);
        Ok(Arc::new(Version {
            number: state.version,
            snapshot: self.snapshot(state.version, read.timestamp, deadline).await?,
            valid_from: read.row.as_ref().map(|row| row.timestamp).unwrap_or_default(),
            valid_until: state.valid_until(at, lead_time),
            read_at: read.timestamp,
            window: (at <= state.end() && state.start() <= soon).then(|| state.start()),
            window_end: state.end(),
            period: state.period(),
            is_delayed: !state.period().is_zero() || state.next_start(at, lead_time) > soon,
        }))
    }

    /// Returns the descriptors of version `number`, which is the current one at timestamp `at`. They share the memory
    /// of those that the cached version has too.
    pub(super) async fn snapshot(&self, number: u64, at: Timestamp, deadline: Duration) -> Result<Snapshot> {
        let cached = self.latest();
        let mut snapshot = match &cached {
            Some(cached) if cached.number == number => return Ok(cached.snapshot.clone()),
            _ if number == 0 => return Ok(Snapshot::initial()),
            Some(cached) => cached.snapshot.clone(),
            None => Snapshot::default(),
        };
        let is_old = cached.as_ref().is_some_and(|cached| number < cached.number);
        let reserve = |descriptor: &Descriptor| {
            let (memory, bytes) = (&self.0.memory, descriptor.size_bytes());
            if is_old {
                return memory.charge_old_descriptor(bytes);
            }
            Ok(memory.charge_current_descriptor(&descriptor.header().owner, bytes))
        };
        // The cached version is the current one at `valid_from`. It has a row if that was written by then, and if no
        // version after `number` has replaced it.
        let is_cached = |row: &Row, id: &Oid| {
            cached.as_ref().is_some_and(|cached| {
                row.timestamp <= cached.valid_from
                    && cached.snapshot.get(*id).is_some_and(|known| known.header().version <= number)
            })
        };
        let update = |snapshot: &mut Snapshot, row: &Row| -> Result<Oid> {
            self.0.descriptors_read.fetch_add(1, Ordering::Relaxed);
            if let Some(id) = keys::id_of(&row.key).filter(|id| is_cached(row, id)) {
                return Ok(id);
            }
            self.0.descriptors_decoded.fetch_add(1, Ordering::Relaxed);
            ::metrics::counter!("flotilla_sql_descriptors_decoded_total").increment(1);
            let descriptor: Descriptor = keys::decode(&row.value)?;
            let id = descriptor.header().id;
            if snapshot.get(id) != Some(&descriptor) {
                snapshot.insert(descriptor);
                snapshot.charge(id, reserve)?;
            }
            Ok(id)
        };
        if let Some(ids) = self.changed_ids(cached.as_deref(), number, at, deadline).await? {
            let found = self.get_all_at(ids.iter().copied().map(keys::descriptor).collect(), at, deadline).await?;
            for (id, read) in ids.into_iter().zip(found) {
                if let Some(row) = read.row {
                    update(&mut snapshot, &row)?;
                } else {
                    snapshot.remove(id);
                }
            }
            return Ok(snapshot);
        }
        let mut absent: BTreeSet<Oid> = snapshot.descriptors().map(|descriptor| descriptor.header().id).collect();
        let mut span = keys::descriptors();
        while span.start < span.end {
            let request =
                ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at: Some(at) };
            let chunk = self.router().scan(request, deadline).await?;
            for row in &chunk.rows {
                absent.remove(&update(&mut snapshot, row)?);
            }
            span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
        }
        absent.into_iter().for_each(|id| snapshot.remove(id));
        Ok(snapshot)
    }

    /// Returns `earlier`, with the descriptors `ids` as of the past timestamp `at`. It shares the others' memory.
    pub async fn snapshot_after(
        &self,
        earlier: &Snapshot,
        ids: &[Oid],
        at: Timestamp,
        deadline: Duration,
    ) -> Result<Snapshot> {
        let mut snapshot = earlier.clone();
        let found = self.get_all_at(ids.iter().copied().map(keys::descriptor).collect(), at, deadline).await?;
        for (id, read) in ids.iter().copied().zip(found) {
            let Some(row) = read.row else {
                snapshot.remove(id);
                continue;
            };
            snapshot.insert(keys::decode(&row.value)?);
            snapshot.charge(id, |descriptor| self.0.memory.charge_old_descriptor(descriptor.size_bytes()))?;
        }
        Ok(snapshot)
    }

    /// Returns the ids of the descriptors in which `cached` and version `number` differ, unless a scan of all is
    /// cheaper than reading those. `number` is the current version at timestamp `at`.
    async fn changed_ids(
        &self,
        cached: Option<&Version>,
        number: u64,
        at: Timestamp,
        deadline: Duration,
    ) -> Result<Option<BTreeSet<Oid>>> {
        let Some(cached) = cached else { return Ok(None) };
        let reads_max = CHANGED_IDS_MAX.max(cached.snapshot.count() / SCANNED_PER_READ);
        if number.abs_diff(cached.number) > VERSIONS_BEHIND_MAX.min(reads_max as u64 / 2) {
            return Ok(None);
        }
        let lists = if cached.number < number {
            self.get_all_at((cached.number + 1..=number).map(keys::changed_ids).collect(), at, deadline).await?
        } else {
            let lists = (number + 1..=cached.number).map(keys::changed_ids).collect();
            let deadline = deadline.min(self.router().clock().mono() + LATER_CHANGES_TIMEOUT);
            let Ok(lists) = self.get_all_at(lists, cached.valid_from, deadline).await else { return Ok(None) };
            lists
        };
        let mut ids = BTreeSet::new();
        for read in lists {
            let Some(row) = read.row else { return Ok(None) };
            ids.extend(keys::decode::<Vec<Oid>>(&row.value)?);
        }
        Ok((ids.len() <= reads_max).then_some(ids))
    }

    async fn get_all_at(&self, keys: Vec<Key>, at: Timestamp, deadline: Duration) -> Result<Vec<GetResult>> {
        let mut found = Vec::new();
        for keys in keys.chunks(CONCURRENT_READS) {
            let reads: Vec<_> = keys.iter().map(|key| self.router().get_at(key.clone(), at, deadline)).collect();
            found.extend(try_join_all(reads).await?);
        }
        Ok(found)
    }

    pub fn set_applied_plan(&self, plan: String) {
        self.0.applied_plan.get_or_init(|| plan);
    }

    /// Returns whether the tables await their repair after a recovery from a lost quorum, now or else at `as_of`. Their
    /// indexes and sequences may then disagree with their rows.
    pub async fn awaits_repair(&self, as_of: Option<Timestamp>, deadline: impl Fn() -> Duration) -> Result<bool> {
        let repaired_at = match self.0.repaired_at.get() {
            Some(at) => Some(*at),
            None => {
                let plan = self.0.applied_plan.get().map(String::as_str);
                let read = Box::pin(nodes::tables_repaired_at(self.router(), plan, deadline())).await?;
                read.map(|at| *self.0.repaired_at.get_or_init(|| at))
            }
        };
        Ok(repaired_at.is_none_or(|repaired| as_of.is_some_and(|at| at.wall <= repaired.wall)))
    }

    async fn check_counters(&self, deadline: Duration) -> Result<()> {
        if !self.0.has_checked_counters.load(Ordering::Acquire) {
            Box::pin(self.skip_lost_ids(deadline)).await?;
            self.0.has_checked_counters.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Like [`Self::allocate_ids`], for a statement. Fails with SQLSTATE 53400 if its user's quota is used up. A
    /// rollback gives nothing back, so validate the statement first.
    pub async fn allocate_ids_for(&self, txn: &Transaction, count: u64, id_use: IdUse) -> Result<u32> {
        // The rest of the node's block is discarded if it is too small.
        let discarded_max = count.min(ID_BLOCK).saturating_sub(1);
        Box::pin(self.0.quotas.charge_ids(txn, count + discarded_max, id_use)).await?;
        self.allocate_ids(txn.router(), count, txn.deadline()).await
    }

    /// Allocates `count` consecutive unused numbers for `Oid`s and `StorageId`s, and returns the first. This is not
    /// transactional. `router` is the caller's handle, so that on a nearly full disk the write counts for its user.
    pub async fn allocate_ids(&self, router: &Router, count: u64, deadline: Duration) -> Result<u32> {
        self.check_counters(deadline).await?;
        // `DROP` and `TRUNCATE` need ids too.
        let router = router.for_purpose(Purpose::FreeSpace);
        // A schema change commits at the current time, and so above the reservation.
        let (offsets, _) = self.0.ids.allocate(&router, count, deadline).await?;
        if offsets.start >= keys::STANDBY_IDS {
            self.0.ids.discard_block().await;
            return Err(error!(
                READ_ONLY_SQL_TRANSACTION,
                "cannot change the schema of a standby before its promotion"
            ));
        }
        let id = |offset| u32::try_from(offset).ok()?.checked_add(Oid::FIRST_USER.0);
        let first = id(offsets.end).filter(|end| *end <= Oid::TEMPORARY_SCHEMA.0).and(id(offsets.start));
        first.ok_or_else(|| error!(PROGRAM_LIMIT_EXCEEDED, "the cluster has used up all object ids"))
    }

    /// Allocates a number for `txid_current()`. It takes a request, so that the numbers increase across the cluster.
    pub async fn allocate_transaction_id(&self, deadline: Duration) -> Result<Allocated<i64>> {
        /// PostgreSQL gives the lower numbers special meanings.
        const FIRST: i64 = 3;
        let (ids, at) =
            IdAllocator::new(keys::transaction_counter(), 0, 1).allocate(self.router(), 1, deadline).await?;
        Ok(Allocated::new(ids.start.cast_signed() + FIRST, at))
    }

    /// Makes the node reserve row ids in the background from now on, so that no statement waits for another region.
    pub fn keep_row_ids_ahead(&self) {
        self.0.keeps_row_ids_ahead.store(true, Ordering::Relaxed);
    }

    /// Does the work of [`Self::keep_row_ids_ahead`]. Sends no request while enough row ids are left.
    pub(super) async fn reserve_row_ids_ahead(&self, deadline: Duration) -> Result<()> {
        if self.0.keeps_row_ids_ahead.load(Ordering::Relaxed) {
            self.check_counters(deadline).await?;
            self.0.row_ids.reserve_ahead(self.router(), ROW_IDS_AHEAD, deadline).await?;
        }
        Ok(())
    }

    /// Allocates `count` unused numbers for `Table::row_id`. They increase on each node.
    pub async fn allocate_row_ids(&self, count: u64, deadline: Duration) -> Result<Allocated<Range<i64>>> {
        self.check_counters(deadline).await?;
        let (ids, at) = self.0.row_ids.allocate(self.router(), count, deadline).await?;
        Ok(Allocated::new(ids.start.cast_signed()..ids.end.cast_signed(), at))
    }
}
