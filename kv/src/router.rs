//! The [`Router`] type, its configuration and its shared state.

use std::pin::pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotilla_types::{ClusterVersion, Key, PeerStatus, RangeDescriptor, RequestId, StoreId, nanoseconds};
use futures::future::{Either, select};

use crate::backoff::{Backoff, JitterRng};
use crate::cache::RangeCache;
use crate::relay::Routes;
use crate::replicas::Replicas;
use crate::txn::buffer::BufferMemory;
use crate::txn::limiter::CleanupLimiter;
use crate::txn::registry::{Registry, Waits};
use crate::watch::WatchRegistry;
use crate::{Clock, KvError, Tasks, Transport, TxnConfig, WatchConfig};

/// Router configuration. The defaults suit a cluster that spans several datacenters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterConfig {
    /// How long to wait for one replica before trying the next. Doubles after each unanswered attempt of a request, up
    /// to four times this value. A short deadline reduces it. It restarts while a transfer makes progress.
    pub attempt_timeout: Duration,
    /// The attempt timeout for admin commands, which may have to wait for a Raft snapshot.
    pub admin_timeout: Duration,
    /// The initial backoff after all replicas of a range have been tried. Doubles up to `backoff_max`.
    pub backoff_min: Duration,
    /// The maximum backoff. It bounds the delay in discovering a newly elected leader.
    pub backoff_max: Duration,
    /// How long to keep retrying a range that reports itself unavailable. Should be longer than an election.
    pub unavailable_timeout: Duration,
    /// Seed for the backoff jitter and the instance part of request ids. Must be unique across all nodes and restarts.
    pub seed: u64,
    /// Transaction limits and optimisations.
    pub txn: TxnConfig,
    /// Limits on watches.
    pub watch: WatchConfig,
}

impl Default for RouterConfig {
    fn default() -> Self {
        Self {
            attempt_timeout: Duration::from_millis(1500),
            admin_timeout: Duration::from_secs(5),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_millis(200),
            unavailable_timeout: Duration::from_secs(8),
            seed: 0,
            txn: TxnConfig::default(),
            watch: WatchConfig::default(),
        }
    }
}

/// Routes requests to the replicas that can serve them. Cloning is cheap, and clones share their caches.
#[derive(Clone)]
pub struct Router {
    pub(crate) shared: Arc<Shared>,
}

/// The state shared by all clones of a router.
pub(crate) struct Shared {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tasks: Arc<dyn Tasks>,
    pub(crate) config: RouterConfig,
    pub(crate) cache: RangeCache,
    pub(crate) replicas: Replicas,
    pub(crate) routes: Routes,
    pub(crate) rng: JitterRng,
    /// The transactions that this gateway coordinates.
    pub(crate) registry: Registry,
    /// Lock waits in ranges that this node leads.
    pub(crate) waits: Waits,
    /// Limits the background cleanup of ended transactions.
    pub(crate) cleanup_limiter: CleanupLimiter,
    /// The memory of the write buffers of all transactions.
    pub(crate) buffer_memory: Arc<BufferMemory>,
    pub(crate) watches: Mutex<WatchRegistry>,
    /// See [`Router::cluster_version`].
    cluster_version: AtomicU32,
    /// The counter part of the next request id.
    request_counter: AtomicU32,
    /// A limit on `TxnConfig::age_max`, in nanoseconds.
    txn_age_cap: AtomicU64,
    /// See [`Router::slow_request_threshold`]. In nanoseconds.
    slow_request_threshold: AtomicU64,
}

impl Router {
    /// Creates a router with empty caches.
    #[must_use]
    pub fn new(
        transport: Arc<dyn Transport>,
        clock: Arc<dyn Clock>,
        tasks: Arc<dyn Tasks>,
        config: RouterConfig,
    ) -> Self {
        let rng = JitterRng::new(config.seed);
        let replicas = Replicas::default();
        let cache = RangeCache::default();
        let request_counter = AtomicU32::new(0);
        let (registry, waits, cleanup_limiter) = (Registry::default(), Waits::default(), CleanupLimiter::default());
        let buffer_memory = Arc::new(BufferMemory::new(config.txn.buffer_memory_max));
        let shared = Shared {
            watches: Mutex::new(WatchRegistry::new(config.watch)),
            transport,
            clock,
            tasks,
            config,
            cache,
            replicas,
            routes: Routes::default(),
            rng,
            registry,
            waits,
            cleanup_limiter,
            buffer_memory,
            cluster_version: AtomicU32::new(ClusterVersion::INITIAL.0),
            request_counter,
            txn_age_cap: AtomicU64::new(u64::MAX),
            slow_request_threshold: AtomicU64::new(0),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Generates a unique request id whose issue time is now.
    ///
    /// # Errors
    /// Fails if the clock is currently unavailable.
    pub fn request_id(&self) -> Result<RequestId, KvError> {
        let issued_ms = self.shared.clock.now()?.wall / 1_000_000;
        let counter = self.shared.request_counter.fetch_add(1, Ordering::Relaxed);
        Ok(RequestId::new(issued_ms, self.shared.config.seed, counter))
    }

    /// Returns the cached descriptor and leader of the range that contains `key`, if both are cached. Sends no request.
    #[must_use]
    pub fn cached_leader(&self, key: &Key) -> Option<(Arc<RangeDescriptor>, StoreId)> {
        let descriptor = self.shared.cache.owner(key)?;
        let leader = self.shared.replicas.leader(descriptor.range)?;
        Some((descriptor, leader))
    }

    /// Returns the newest cluster version that is known to be active. The router sends only what that version allows.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion(self.shared.cluster_version.load(Ordering::Acquire))
    }

    /// Checks that `version` is known to be active.
    ///
    /// # Errors
    /// Returns `Invalid` if it is not.
    pub fn require_version(&self, version: ClusterVersion) -> Result<(), KvError> {
        let active = self.cluster_version();
        if active >= version {
            return Ok(());
        }
        let message = format!(
            "the request needs cluster version {version}, but version {active} is active: upgrade all nodes and run \
             `flotilla version finalize`"
        );
        Err(KvError::Invalid { message })
    }

    /// Returns the state of the connection to every other store, ordered by store id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.shared.transport.peers()
    }

    /// Waits for `future`, or returns `None` if `deadline` passes first.
    pub async fn before<T>(&self, deadline: Duration, future: impl Future<Output = T>) -> Option<T> {
        let clock = &self.shared.clock;
        match select(pin!(future), clock.sleep(deadline.saturating_sub(clock.mono()))).await {
            Either::Left((value, _)) => Some(value),
            Either::Right(_) => None,
        }
    }

    /// Records that `version` is active. Does nothing if a newer one is known.
    pub fn raise_cluster_version(&self, version: ClusterVersion) {
        self.shared.cluster_version.fetch_max(version.0, Ordering::AcqRel);
    }

    /// Limits the age of transactions, including open ones, to `cap` if that is below [`TxnConfig::age_max`]. Replaces
    /// the previous cap.
    pub fn cap_txn_age(&self, cap: Duration) {
        self.shared.txn_age_cap.store(nanoseconds(cap), Ordering::Relaxed);
    }

    /// Returns the maximum age of a transaction.
    pub(crate) fn txn_age_max(&self) -> Duration {
        self.shared.config.txn.age_max.min(Duration::from_nanos(self.shared.txn_age_cap.load(Ordering::Relaxed)))
    }

    /// Sets the duration from which callers should log the [`Trace`](crate::Trace) of a request. Zero means never.
    pub fn set_slow_request_threshold(&self, threshold: Duration) {
        self.shared.slow_request_threshold.store(nanoseconds(threshold), Ordering::Relaxed);
    }

    /// Returns the duration from which a request counts as slow, or `None` if none does, which is the initial state.
    #[must_use]
    pub fn slow_request_threshold(&self) -> Option<Duration> {
        let nanos = self.shared.slow_request_threshold.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    /// Sleeps for the next delay of `backoff`, with jitter from the router's seed.
    pub async fn back_off(&self, backoff: &mut Backoff) {
        self.shared.clock.sleep(backoff.next_delay(&self.shared.rng)).await;
    }

    /// Returns the executor of background work.
    #[must_use]
    pub fn tasks(&self) -> &Arc<dyn Tasks> {
        &self.shared.tasks
    }

    /// Returns the clock that deadlines refer to.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.shared.clock
    }
}
