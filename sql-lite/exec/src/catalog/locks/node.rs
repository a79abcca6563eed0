//! A node's view of the lock requests, and the task that follows them.
//!
//! The task runs while a transaction of the node has locks, and then until the end of the window that it has joined. It
//! looks for a new window several times within the lead time, so it has joined before any request can be stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use dashmap::DashMap;
use flotilla_sql_types::error::Result;
use flotilla_types::budget::Consumer;
use flotilla_types::{RequestId, Timestamp};
use futures::channel::oneshot;
use futures::future::join_all;
use futures::lock::Mutex as AsyncMutex;
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxBuildHasher;

use super::LockId;
use super::request::{self, Progress, RequestIds, Requests};
use super::transaction::{Locks, transfer};
use crate::catalog::cache::Version;
use crate::catalog::{Catalog, window};

/// Interval at which a node reads the requests of a window. Each request waits for up to this long.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// Interval at which a node looks for the announcement or the end of a window.
const WINDOW_INTERVAL: Duration = Duration::from_millis(250);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of one user's locks that a poll transfers, so that other users need not wait for all of them.
const TRANSFERS_PER_USER_MAX: usize = 64;

/// The table locks of a node's transactions.
#[derive(Default)]
pub(in crate::catalog) struct NodeLocks {
    pub(super) registry: RwLock<Registry>,
    /// The transactions that have locks in memory, by their numbers.
    txns: DashMap<usize, Weak<Locks>, FxBuildHasher>,
    next_number: AtomicUsize,
    /// Whether the task is running. It stops only while it excludes the readers of `registry`.
    is_polled: AtomicBool,
    pub(super) request_ids: Mutex<RequestIds>,
    /// Held while the requests are read, so that an older result never replaces a newer one.
    polling: AsyncMutex<()>,
    /// Identifies this process in its acknowledgements.
    id: OnceLock<RequestId>,
    /// Dropping this ends the pause before the next poll.
    pause: Mutex<Option<oneshot::Sender<()>>>,
    /// Whether the next poll is due at once. Unlike `pause`, this also reaches a task that has yet to start.
    is_due: AtomicBool,
}

impl NodeLocks {
    /// Lists a transaction, and returns the number with which to remove it. Starts the task unless it is running.
    /// The caller has locked `_registry`.
    pub(super) fn insert(&self, _registry: &Registry, txn: Weak<Locks>, catalog: &Catalog) -> usize {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.txns.insert(number, txn);
        if !self.is_polled.swap(true, Ordering::SeqCst) {
            catalog.router().tasks().spawn_detached(Box::pin(poll_while_needed(catalog.clone())));
        }
        number
    }

    pub(super) fn remove(&self, number: usize) {
        self.txns.remove(&number);
    }

    /// Returns the listed transactions, beginning with the oldest.
    fn transactions(&self) -> Vec<Weak<Locks>> {
        let all: BTreeMap<_, _> = self.txns.iter().map(|entry| (*entry.key(), entry.value().clone())).collect();
        all.into_values().collect()
    }

    /// Starts the next poll at once, so that a request or an acknowledgement does not wait for [`POLL_INTERVAL`].
    pub(super) fn poll_now(&self) {
        self.is_due.store(true, Ordering::SeqCst);
        *self.pause.lock() = None;
    }

    /// Returns a future that completes at the next call of [`Self::poll_now`].
    fn next_wake_up(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        *self.pause.lock() = Some(sender);
        receiver
    }
}

/// The requests that the transactions with locks in memory must respect.
#[derive(Default)]
pub(super) struct Registry {
    /// `None` unless a window is open or announced.
    joined: Option<Joined>,
    /// The timestamp up to which no lock has been taken exclusively, except those that `joined` lists as requested.
    known_until: Timestamp,
}

struct Joined {
    /// The start of the window.
    window: Timestamp,
    /// `None` until the requests have been read.
    requested: Option<Arc<BTreeSet<LockId>>>,
    /// The timestamp of the newest request that has been seen.
    newest: Timestamp,
    /// The value of the node's acknowledgement, if that is known to be stored.
    acknowledged: Option<Progress>,
}

impl Registry {
    /// If a shared lock may be kept in memory, returns the timestamp up to which it cannot be revoked. `quiet_until` is
    /// the result of [`Catalog::quiet_until`] or of [`join`].
    pub(super) fn allows(&self, id: &LockId, quiet_until: Option<Timestamp>) -> Option<Timestamp> {
        let Some(joined) = &self.joined else { return quiet_until };
        (!joined.requested.as_ref()?.contains(id)).then_some(self.known_until)
    }

    fn requested(&self) -> Option<Arc<BTreeSet<LockId>>> {
        self.joined.as_ref()?.requested.clone()
    }
}

/// Finds out which locks are requested, unless the node knows that already. If there is no window, returns the
/// timestamp up to which that is known.
pub(super) async fn join(catalog: &Catalog, deadline: Duration) -> Result<Option<Timestamp>> {
    let node = catalog.locks();
    let is_known = || node.registry.read().requested().is_some();
    if is_known() {
        return Ok(None);
    }
    let _polling = node.polling.lock().await;
    if !is_known() {
        read_requests(catalog, deadline).await?;
        if is_known() {
            node.poll_now();
        }
    }
    let registry = node.registry.read();
    Ok(registry.joined.is_none().then_some(registry.known_until))
}

async fn poll_while_needed(catalog: Catalog) {
    let (node, clock) = (catalog.locks(), catalog.router().clock());
    let (mut has_more, mut wake_up) = (false, node.next_wake_up());
    loop {
        let next_number = node.next_number.load(Ordering::Relaxed);
        if !has_more && !node.is_due.load(Ordering::SeqCst) {
            let _ = catalog.router().before(clock.mono() + POLL_INTERVAL, &mut wake_up).await;
        }
        wake_up = node.next_wake_up();
        node.is_due.store(false, Ordering::SeqCst);
        {
            let registry = node.registry.write();
            // Short transactions keep the task running too, although none may be open at this moment.
            let is_unused = next_number == node.next_number.load(Ordering::Relaxed) && node.txns.is_empty();
            if is_unused && registry.joined.is_none() {
                node.is_polled.store(false, Ordering::SeqCst);
                return;
            }
        }
        // If the failures last, schema changes stop waiting for this node.
        has_more = poll(&catalog, clock.mono() + POLL_TIMEOUT).await.unwrap_or(false);
    }
}

/// Reads the requests, transfers locks that they name, and acknowledges those that are complete. Returns whether the
/// next poll should follow at once.
async fn poll(catalog: &Catalog, deadline: Duration) -> Result<bool> {
    let node = catalog.locks();
    let polling = node.polling.lock().await;
    let requests = read_requests(catalog, deadline).await?;
    let (window, newest, acknowledged, requested, txns) = {
        let registry = node.registry.read();
        let (Some(joined), Some(requested)) = (&registry.joined, registry.requested()) else { return Ok(false) };
        let txns: Vec<_> = if requested.is_empty() { Vec::new() } else { node.transactions() };
        (joined.window, joined.newest, joined.acknowledged.clone(), requested, txns)
    };
    drop(polling);
    let (batch, postponed) = choose_transfers(&txns, &requested);
    let transfers: Vec<_> = batch.iter().map(|(txn, id)| transfer(txn, id, deadline)).collect();
    let has_transferred = join_all(transfers).await.contains(&true);
    let store = catalog.router().gateway_id().store;
    let progress = Progress { newest, incomplete: requests_for(&postponed, &requests), store };
    if acknowledged.as_ref() != Some(&progress) {
        acknowledge(catalog, window, progress, deadline).await?;
    }
    Ok(has_transferred && !postponed.is_empty())
}

/// A lock that a transaction has only in memory.
type Transfer = (Weak<Locks>, LockId);

/// Returns the transfers of one poll, and the locks that need further ones.
fn choose_transfers(txns: &[Weak<Locks>], requested: &BTreeSet<LockId>) -> (Vec<Transfer>, BTreeSet<LockId>) {
    let (mut batch, mut postponed) = (Vec::new(), BTreeSet::new());
    let mut counts: BTreeMap<Consumer, usize> = BTreeMap::new();
    for locks in txns.iter().filter_map(Weak::upgrade) {
        for id in locks.in_memory_among(requested) {
            let count = counts.entry(locks.user()).or_default();
            if *count < TRANSFERS_PER_USER_MAX {
                *count += 1;
                batch.push((Arc::downgrade(&locks), id));
            } else {
                postponed.insert(id);
            }
        }
    }
    (batch, postponed)
}

/// Returns the timestamps of the requests that name one of `locks`.
fn requests_for(locks: &BTreeSet<LockId>, requests: &[(Timestamp, Vec<LockId>)]) -> Vec<Timestamp> {
    requests.iter().filter(|(_, ids)| ids.iter().any(|id| locks.contains(id))).map(|(at, _)| *at).collect()
}

/// Updates [`Registry::joined`], and returns the requests. The caller holds [`NodeLocks::polling`].
async fn read_requests(catalog: &Catalog, deadline: Duration) -> Result<Requests> {
    let (registry, now) = (&catalog.locks().registry, window::now(catalog.router())?);
    // With a cut-off period, the cache may show that no window starts soon, however old it is.
    let soon = now.plus(window::lead_time(catalog.router()));
    let is_recent = |cached: &Arc<Version>| {
        now.since(cached.read_at) < WINDOW_INTERVAL || (cached.window.is_none() && cached.valid_until > soon)
    };
    let version = match catalog.cached().filter(is_recent) {
        Some(cached) => cached,
        None => catalog.read(deadline).await?,
    };
    let Version { window, window_end, valid_until, .. } = *version;
    let known = {
        let mut registry = registry.write();
        if registry.joined.as_ref().map(|joined| joined.window) != window {
            let new = |window| Joined { window, requested: None, newest: Timestamp::ZERO, acknowledged: None };
            registry.joined = window.map(new);
        }
        if window.is_none() {
            registry.known_until = valid_until;
        }
        registry.requested()
    };
    let Some(window) = window else { return Ok(Vec::new()) };
    let (requests, read_at) = request::read_all(catalog.router(), window, deadline).await?;
    let requested: BTreeSet<LockId> = requests.iter().flat_map(|request| &request.1).cloned().collect();
    let newest = requests.iter().map(|request| request.0).max().unwrap_or_default();
    if known.is_none_or(|known| !known.is_subset(&requested)) {
        // The change of a withdrawn request may have committed. A statement that has been planned before, and now gets
        // its lock without waiting, learns from the cache that it is outdated.
        catalog.read(deadline).await?;
    }
    let mut registry = registry.write();
    // After the end of this window, another may have requests. Before its start, none has any.
    registry.known_until = read_at.min(window_end).max(valid_until.min(window));
    if let Some(joined) = &mut registry.joined {
        (joined.requested, joined.newest) = (Some(Arc::new(requested)), joined.newest.max(newest));
    }
    Ok(requests)
}

async fn acknowledge(catalog: &Catalog, window: Timestamp, progress: Progress, deadline: Duration) -> Result<()> {
    let (node, unused_id) = (catalog.locks(), catalog.router().request_id()?);
    let id = *node.id.get_or_init(|| unused_id);
    request::acknowledge(catalog.router(), window, id, &progress, deadline).await?;
    if let Some(joined) = node.registry.write().joined.as_mut().filter(|joined| joined.window == window) {
        joined.acknowledged = Some(progress);
    }
    Ok(())
}
