//! The [`Router`] type, and how it delivers one request to one range.

mod addressing;
pub(crate) mod admission;
mod cache;
mod clock_poll;
mod cut_off;
mod holders;
pub(crate) mod local_limit;
mod lookup;
mod misses;
pub(crate) mod relay;
mod replicas;
pub(crate) mod send;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_types::budget::{Consumer, MemoryTotal};
use flotilla_types::{
    Account, ClusterVersion, GatewayId, Generation, Key, Origin, PeerStatus, Purpose, RangeDescriptor, RangeId,
    RequestId, SafetyRule, StoreId, Timestamp, TxnId, WorkClass, nanoseconds,
};
use futures::future::{Either, select};
use metrics::Counter;
use parking_lot::Mutex;

use self::cache::RangeCache;
use self::holders::Holders;
use self::misses::Misses;
use self::relay::Routes;
use self::replicas::Replicas;
use crate::backoff::{Backoff, JitterRng};
use crate::state::admission::{AdmissionQueues, Flow};
use crate::state::txn::clock_polls::ClockPolls;
use crate::state::txn::collect::CollectQueue;
use crate::state::txn::heartbeat::Heartbeat;
use crate::state::txn::limiter::CleanupLimiter;
use crate::state::txn::memory::TxnMemory;
use crate::state::txn::registry::{Registry, TxnOwner};
use crate::state::watch::registry::WatchRegistry;
use crate::{ChangeSorter, Clock, KvError, OpenTxn, RouterConfig, Tasks, Tracer, Transport};

/// Routes requests to the replicas that can serve them. Cloning is cheap, and clones share their caches.
#[derive(Clone)]
pub struct Router {
    pub(crate) shared: Arc<Shared>,
    /// Sent with every request of this handle.
    pub(crate) origin: Origin,
    /// The party to which the transactions of this handle are charged, if any.
    pub(crate) consumer: Option<Consumer>,
    /// See [`Router::owned_by`].
    pub(crate) owner: Option<TxnOwner>,
    /// Whether requests retry `Overloaded` until their deadline. A large transaction causes such responses itself, and
    /// would cause them again after a restart, so it slows down instead of failing.
    pub(crate) outwaits_overload: bool,
    /// See [`Router::waiting_for_storage`].
    waits_for_storage: bool,
    /// The transaction whose steps this handle sends, if any. Its locks decide which reads need the leader.
    pub(crate) txn: Option<Arc<Heartbeat>>,
    /// See [`Router::failing_when_cut_off`].
    fails_when_cut_off: bool,
    /// See [`Router::admitted_with`].
    pub(crate) admitted: Option<(StoreId, Flow)>,
}

/// The state shared by all clones of a router.
pub(crate) struct Shared {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tasks: Arc<dyn Tasks>,
    pub(crate) config: RouterConfig,
    pub(crate) cache: RangeCache,
    misses: Misses,
    pub(crate) replicas: Replicas,
    holders: Holders,
    /// The monotonic time, in nanoseconds, from which [`Router::find_again_in_background`] may begin another lookup.
    background_lookup_at: AtomicU64,
    pub(crate) routes: Routes,
    admission: AdmissionQueues,
    pub(crate) rng: JitterRng,
    /// The transactions that this gateway coordinates.
    pub(crate) registry: Registry,
    /// Limits the background cleanup of ended transactions.
    pub(crate) cleanup_limiter: CleanupLimiter,
    pub(crate) collect_queue: CollectQueue,
    pub(crate) clock_polls: ClockPolls,
    pub(crate) txn_memory: TxnMemory,
    /// The counter of each commit path, because a lookup by name and label allocates and takes a lock.
    pub(crate) commit_counters: [OnceLock<Counter>; 5],
    pub(crate) watches: Mutex<WatchRegistry>,
    /// See [`Router::set_change_sorter`].
    pub(crate) change_sorter: OnceLock<Box<dyn ChangeSorter>>,
    /// See [`Router::set_tracer`].
    tracer: OnceLock<Box<dyn Tracer>>,
    /// The cached results of [`Router::recovered_at`].
    pub(crate) recoveries: Mutex<BTreeMap<(RangeId, Generation), Timestamp>>,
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
        let (registry, cleanup_limiter) = (Registry::default(), CleanupLimiter::default());
        let txn_memory = TxnMemory::new(&config.txn, &config.memory);
        let shared = Shared {
            watches: Mutex::new(WatchRegistry::new(config.watch)),
            change_sorter: OnceLock::new(),
            tracer: OnceLock::new(),
            recoveries: Mutex::default(),
            transport,
            clock,
            tasks,
            config,
            cache,
            misses: Misses::default(),
            replicas,
            holders: Holders::default(),
            background_lookup_at: AtomicU64::new(0),
            routes: Routes::default(),
            admission: AdmissionQueues::default(),
            rng,
            registry,
            cleanup_limiter,
            collect_queue: CollectQueue::default(),
            clock_polls: ClockPolls::default(),
            txn_memory,
            commit_counters: Default::default(),
            cluster_version: AtomicU32::new(ClusterVersion::INITIAL.0),
            request_counter,
            txn_age_cap: AtomicU64::new(u64::MAX),
            slow_request_threshold: AtomicU64::new(0),
        };
        Self {
            shared: Arc::new(shared),
            origin: Origin::default(),
            consumer: None,
            owner: None,
            outwaits_overload: false,
            waits_for_storage: false,
            txn: None,
            fails_when_cut_off: false,
            admitted: None,
        }
    }

    /// Returns the parent of this process's memory budgets.
    #[must_use]
    pub fn memory(&self) -> &MemoryTotal {
        &self.shared.config.memory
    }

    /// Returns `true`, unless the simulator has switched `rule` off.
    #[must_use]
    pub fn follows(&self, rule: SafetyRule) -> bool {
        self.shared.config.safety.follows(rule)
    }

    /// Returns a handle whose writes wait until their deadline while a store is behind with compactions or splits,
    /// instead of failing as `Overloaded`. It is for SQL, whose clients do not retry that error.
    #[must_use]
    pub fn waiting_for_storage(&self) -> Self {
        Self { waits_for_storage: true, ..self.clone() }
    }

    /// Makes the requests of this handle fail as soon as a quorum of their range has lost its support and cannot be
    /// reached from this node. It is for gRPC, whose clients then try another node.
    #[must_use]
    pub fn failing_when_cut_off(self) -> Self {
        Self { fails_when_cut_off: true, ..self }
    }

    /// Returns a handle whose writes count against the quota of `user` while a disk is nearly full.
    #[must_use]
    pub fn for_user(&self, user: &str) -> Self {
        Self { origin: Origin { account: Account::of_user(user), ..self.origin }, ..self.clone() }
    }

    /// Returns the account for which this handle sends its requests.
    #[must_use]
    pub const fn account(&self) -> Account {
        self.origin.account
    }

    /// Returns a handle whose writes, including those of its transactions, have `purpose`. Unless that is
    /// [`Purpose::Data`], they are admitted while a disk is nearly full, so they must not add to the live data.
    #[must_use]
    pub fn for_purpose(&self, purpose: Purpose) -> Self {
        Self { origin: Origin { purpose, ..self.origin }, ..self.clone() }
    }

    /// Returns a handle whose scans have the priority of `class`. Its range lookups stay in the foreground, and so do
    /// the scans of its transactions once they have written or locked a key.
    #[must_use]
    pub fn in_class(&self, class: WorkClass) -> Self {
        Self { origin: Origin { class, ..self.origin }, ..self.clone() }
    }

    /// Returns a handle that calls [`crate::Txn::charge_to`] on each of its transactions, including the one-shots.
    #[must_use]
    pub fn charged_to(&self, consumer: &Consumer) -> Self {
        Self { consumer: Some(consumer.clone()), ..self.clone() }
    }

    /// Returns a handle whose transactions are listed as those of `owner`.
    #[must_use]
    pub fn owned_by(&self, owner: TxnOwner) -> Self {
        Self { owner: Some(owner), ..self.clone() }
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
    /// After a read, the store may merely hold a read lease: see [`Self::leaseholder`].
    #[must_use]
    pub fn cached_leader(&self, key: &Key) -> Option<(Arc<RangeDescriptor>, StoreId)> {
        let descriptor = self.shared.cache.owner(key)?;
        let leader = self.shared.replicas.leader(descriptor.range)?;
        Some((descriptor, leader))
    }

    /// Returns whether the range of `key` has its leader near this process, but no quorum, as far as that is cached.
    /// The datacenters of one region count as near.
    #[must_use]
    pub fn has_remote_quorum(&self, key: &Key) -> bool {
        const NEAR: Duration = Duration::from_millis(8);
        let transport = &self.shared.transport;
        let is_near = |store| !transport.is_remote(store) || transport.round_trip(store).is_none_or(|time| time < NEAR);
        self.cached_leader(key)
            .is_some_and(|(range, leader)| is_near(leader) && !range.is_quorum(|it| is_near(it.store)))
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
        self.cluster_version().require(version).map_err(|message| KvError::Invalid { message })
    }

    /// Returns the state of the connection to every other store, ordered by store id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.shared.transport.peers()
    }

    /// Returns the id under which the other nodes know this process.
    #[must_use]
    pub fn gateway_id(&self) -> GatewayId {
        self.shared.transport.gateway_id()
    }

    /// Returns whether `store` has lost its support, and this node reaches it neither directly nor through a relay.
    #[must_use]
    pub fn is_out_of_reach(&self, store: StoreId) -> bool {
        self.shared.transport.is_silent(store) && self.shared.routes.get(store).is_none()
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

    /// Limits the age of transactions, including open ones, to `cap` if that is below `TxnConfig::age_max`. Replaces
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

    /// Makes `tracer` available to the services that use this router. Only the first call has an effect.
    pub fn set_tracer(&self, tracer: Box<dyn Tracer>) {
        let _ = self.shared.tracer.set(tracer);
    }

    /// Returns the tracer, or `None` if this process exports no traces.
    #[must_use]
    pub fn tracer(&self) -> Option<&dyn Tracer> {
        self.shared.tracer.get().map(AsRef::as_ref)
    }

    /// Sleeps for the next delay of `backoff`, with jitter from the router's seed.
    pub async fn back_off(&self, backoff: &mut Backoff) {
        self.pause(backoff.next_delay(&self.shared.rng), Duration::MAX).await;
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

    /// Returns the number of transactions open at this gateway, and the `max` oldest of them.
    #[must_use]
    pub fn open_transactions(&self, max: usize) -> (usize, Vec<OpenTxn>) {
        let registry = &self.shared.registry;
        (registry.count(), registry.oldest(max, self.shared.clock.physical()))
    }

    /// Returns each open transaction that has an owner, and whether it may have locks.
    #[must_use]
    pub fn transaction_owners(&self) -> Vec<(TxnId, TxnOwner, bool)> {
        self.shared.registry.owners()
    }

    /// Updates the gauges for open transactions, their locks and their buffers. Called on demand, off the hot path.
    pub fn update_gauges(&self) {
        self.shared.registry.update_gauges(self.shared.txn_memory.buffered_bytes(), self.shared.clock.physical());
    }
}
