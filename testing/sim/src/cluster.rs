//! A simulated cluster for scripted tests, which inject specific faults and assert specific outcomes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::Coordinator;
use flotilla_etcd::{Endpoint, Etcd, EtcdConfig, KeyspaceName, Session};
use flotilla_kv::{KvError, Router, TxnConfig, WatchConfig};
use flotilla_placement::{ClusterSnapshot, Status};
use flotilla_range::liveness::LivenessConfig;
use flotilla_range::raftstore::RangeStatus;
use flotilla_range::recovery::{self as quorum_recovery, NodeSurvey, Plan};
use flotilla_sql_lite::Engine;
use flotilla_storage::engine::{Engine as _, Reader};
use flotilla_storage::locks;
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{JobRunner, Jobs, RunnerConfig};
use flotilla_system::placement::PlacementHandle;
use flotilla_system::settings::Assignment;
use flotilla_types::{
    ClusterId, ClusterVersion, Command, Key, KeySpan, Locality, RangeError, RangeId, RangeRequest, StoreHealth,
    StoreId, Timestamp, VersionRange, Write, WriteResult,
};
use parking_lot::Mutex;

use crate::node::LIVENESS;
use crate::run::final_checks::recovery;
use crate::run::liveness::{self, Probes};
use crate::runtime::disk::{Disk, Hang};
use crate::runtime::network::Traffic;
use crate::setup::Setup;
use crate::sql::new_engine;
use crate::world::World;

/// The result of a client call and its completion time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Completion<T> {
    /// The call's result.
    pub result: Result<T, KvError>,
    /// Virtual time at which the call completed.
    pub at: Duration,
}

/// A handle to a client call that was started with [`Cluster::start`].
pub struct Pending<T>(Arc<Mutex<Option<Completion<T>>>>);

impl<T> Pending<T> {
    /// Returns whether the call has completed and its result has not been taken yet.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Takes the result. Returns `None` if the call is still running or the result was already taken.
    #[must_use]
    pub fn take(&self) -> Option<Completion<T>> {
        self.0.lock().take()
    }
}

/// A simulated cluster with no workload and no random faults. Its ranges change only on request, unless it was started
/// [with a placement driver](Cluster::with_driver).
///
/// Stores are identified by their number, starting at 1. Virtual time advances only inside methods that run the
/// simulation or wait for a result. Invariants are checked throughout, so a test should assert at its end that
/// [`Cluster::failures`] is empty.
pub struct Cluster {
    pub(crate) world: World,
    /// Range id for the right-hand side of the next split.
    next_range: u64,
}

impl Cluster {
    /// Starts stores 1 to `stores`, with all ranges replicated on the first three, and runs until leaders are elected.
    /// Each node enables a random subset of the commit optimisations, and has a random size of write buffer.
    #[must_use]
    pub fn new(seed: u64, stores: u64) -> Self {
        Self::warmed_up(World::new(seed, &Setup::without_driver(stores)))
    }

    /// Starts a cluster like [`Cluster::new`], in which every node uses the given transaction configuration.
    #[must_use]
    pub fn with_txn_config(seed: u64, stores: u64, txn: TxnConfig) -> Self {
        let mut world = World::new(seed, &Setup::without_driver(stores));
        world.hosts.values_mut().for_each(|host| host.txn = Some(txn));
        Self::warmed_up(world)
    }

    /// Starts a cluster like [`Cluster::new`], in which a leader that is cut off keeps its lease for two seconds. If
    /// `txn` is set, every node uses that transaction configuration.
    #[must_use]
    pub fn with_long_leases(seed: u64, stores: u64, txn: Option<TxnConfig>) -> Self {
        let liveness = LivenessConfig::with_one_pace(LIVENESS.bound_lead, LIVENESS.bound_interval);
        let mut world = World::new(seed, &Setup::without_driver(stores));
        for host in world.hosts.values_mut() {
            (host.txn, host.liveness) = (txn, liveness);
        }
        Self::warmed_up(world)
    }

    /// Starts a cluster like [`Cluster::with_txn_config`], in which every node has the given limits on watches, and
    /// the leader of the system range expires sessions.
    #[must_use]
    pub fn with_coordination(seed: u64, stores: u64, txn: TxnConfig, watch: WatchConfig) -> Self {
        Self::without_rule(None, seed, stores, txn, watch)
    }

    /// Like [`Cluster::with_coordination`], but the nodes break `omitted_rule`.
    #[must_use]
    pub fn without_rule(
        omitted_rule: Option<flotilla_types::SafetyRule>,
        seed: u64,
        stores: u64,
        txn: TxnConfig,
        watch: WatchConfig,
    ) -> Self {
        let mut world = World::new(seed, &Setup { watch, omitted_rule, ..Setup::without_driver(stores) });
        for host in world.hosts.values_mut() {
            (host.txn, host.expires_sessions) = (Some(txn), true);
        }
        Self::warmed_up(world)
    }

    /// Starts a cluster with one store per datacenter and the default transaction configuration.
    ///
    /// Every message between stores takes exactly `one_way` and every fsync takes the same short time, so the latency
    /// of a request measures its number of round trips.
    #[must_use]
    pub fn over_datacenters(seed: u64, stores: u64, one_way: Duration) -> Self {
        let mut world = World::new(seed, &Setup::without_driver(stores));
        world.network.fixed = Some(one_way);
        for host in world.hosts.values_mut() {
            host.disk.sync_max = Disk::SYNC_MIN;
            host.txn = Some(TxnConfig::default());
        }
        Self::warmed_up(world)
    }

    /// Starts a cluster that runs the placement driver, with the given cluster settings as (name, value).
    ///
    /// The stores are assigned in turn to `dc=east`, `dc=central` and `dc=west`, and a message between datacenters
    /// takes `one_way` longer than within one.
    ///
    /// # Panics
    /// Panics if a setting is invalid.
    #[must_use]
    pub fn with_driver(seed: u64, stores: u64, one_way: Duration, settings: &[(&str, &str)]) -> Self {
        let settings = settings.iter().map(|(name, value)| Assignment::set(name, value).expect("a valid setting"));
        let setup = Setup { wan: Some(one_way), settings: Some(settings.collect()), ..Setup::without_driver(stores) };
        // The driver allocates range ids from the bottom.
        Self { next_range: 1 << 32, ..Self::warmed_up(World::new(seed, &setup)) }
    }

    /// Starts a cluster that runs the placement driver in three regions, with the given cluster settings.
    ///
    /// Stores 1, 4 and 7 are in `region=us`, 2, 5 and 8 in `region=eu`, and 3, 6 and 9 in `region=asia`, each in a
    /// datacenter of its own, such as `dc=us-2`. A message takes exactly 0.1 ms within a region and `one_way` longer
    /// between two, and the disks are fast, so the latency of a request measures its round trips over the WAN.
    ///
    /// # Panics
    /// Panics if a setting is invalid.
    #[must_use]
    pub fn over_regions(seed: u64, stores: u64, one_way: Duration, settings: &[(&str, &str)]) -> Self {
        let settings = settings.iter().map(|(name, value)| Assignment::set(name, value).expect("a valid setting"));
        let (wan, settings) = (Some(one_way), Some(settings.collect()));
        Self::with_exact_delays(seed, &Setup { wan, has_regions: true, settings, ..Setup::without_driver(stores) })
    }

    /// Starts a cluster like [`Cluster::over_regions`] without a placement driver, and without a delay between regions.
    /// All ranges stay on the first three stores.
    #[must_use]
    pub fn over_regions_without_driver(seed: u64, stores: u64) -> Self {
        let setup = Setup { wan: Some(Duration::ZERO), has_regions: true, ..Setup::without_driver(stores) };
        Self::with_exact_delays(seed, &setup)
    }

    /// Starts the cluster of `setup`, with the network, disks and transactions of [`Cluster::over_regions`].
    pub(crate) fn with_exact_delays(seed: u64, setup: &Setup) -> Self {
        let mut world = World::new(seed, setup);
        world.network.fixed = Some(Duration::from_micros(100));
        for host in world.hosts.values_mut() {
            host.has_read_faults = false;
            host.disk.sync_max = Disk::SYNC_MIN;
            host.txn = Some(TxnConfig::default());
        }
        Self { next_range: 1 << 32, ..Self::warmed_up(world) }
    }

    /// Restarts a new cluster at an older cluster version, as after an upgrade that has not been finalized.
    #[must_use]
    pub fn at_version(mut self, version: ClusterVersion) -> Self {
        self.world.hosts.values_mut().for_each(|host| host.version = version);
        for store in Vec::from_iter(self.world.hosts.keys().copied()) {
            self.crash(store.0, Duration::ZERO);
        }
        Self { next_range: self.next_range, ..Self::warmed_up(self.world) }
    }

    /// Tells `stores` that the newest cluster version is active. Real nodes learn this one after another.
    ///
    /// # Panics
    /// Panics if a store does not exist.
    pub fn finalize(&mut self, stores: impl IntoIterator<Item = u64>) {
        for store in stores {
            let host = self.world.hosts.get_mut(&StoreId(store)).expect("the store exists");
            host.version = VersionRange::BINARY.max;
            if let Some(node) = &host.node {
                node.router.raise_cluster_version(host.version);
            }
        }
    }

    /// Returns the requests that have crossed the WAN since the last call, each with its sender. The first call starts
    /// to collect them.
    pub fn take_wan_requests(&mut self) -> Vec<(StoreId, RangeRequest)> {
        self.world.wan_requests.replace(Vec::new()).unwrap_or_default()
    }

    /// Drops all messages between the region of `store` and the other regions, until [`Cluster::heal`] is called.
    pub fn isolate_region(&mut self, store: u64) {
        let stores = self.world.hosts.keys().copied();
        let (outside, inside): (Vec<_>, Vec<_>) = stores.partition(|it| self.world.crosses_wan(StoreId(store), *it));
        for (from, to) in inside.iter().flat_map(|from| outside.iter().map(move |to| (*from, *to))) {
            self.world.network.cut.extend([(from, to), (to, from)]);
        }
    }

    fn warmed_up(world: World) -> Self {
        let mut cluster = Self { world, next_range: 100 };
        cluster.run_for(Duration::from_secs(6));
        cluster
    }

    /// Returns the SQL engine of a store of a cluster [with a placement driver](Cluster::with_driver), if it is up.
    #[must_use]
    pub fn sql(&self, store: u64) -> Option<Engine> {
        Some(self.world.services(StoreId(store))?.sql.clone())
    }

    /// Starts a SQL engine and a job runner on a store of a cluster without a placement driver. They stop when the
    /// store crashes. Returns `None` if the store is down. Sessions must run under [`with_stack`](crate::with_stack).
    pub fn start_sql(&mut self, store: u64) -> Option<Engine> {
        let store = StoreId(store);
        let router = self.world.node(store)?.router.clone();
        let (events, event_writer) = EventLog::new(router.clone(), store.into());
        let jobs = Jobs::new(router.clone(), events.clone());
        let mut runner = JobRunner::new(jobs.clone(), RunnerConfig::default());
        let place = (store, Arc::clone(&self.world.directory));
        let engine = new_engine(router, jobs, events, Arc::default(), place, &mut runner, store.0);
        self.world.set_sql_engine(store, engine.clone());
        self.world.executor.spawn(store, event_writer.run());
        self.world.executor.spawn(store, runner.run());
        Some(engine)
    }

    /// Returns a store's coordinator, for use in calls on that store until it crashes. Returns `None` if it is down.
    #[must_use]
    pub fn coordinator(&self, store: u64) -> Option<Coordinator> {
        Some(self.world.node(StoreId(store))?.coordinator.clone())
    }

    /// Sets the thresholds of the etcd API on all nodes, before its first use. `gc_ttl` becomes that of the stores.
    pub fn configure_etcd(&mut self, config: EtcdConfig) {
        self.world.configure_etcd(config);
    }

    /// Returns a store's etcd service, which may be used until the store crashes. Returns `None` if it is down.
    #[must_use]
    pub fn etcd(&self, store: u64) -> Option<Etcd> {
        Some(self.world.node(StoreId(store))?.etcd.service.clone())
    }

    /// Returns a store's endpoint for an etcd keyspace. The first call opens it, and it runs until the store crashes or
    /// [`Cluster::close_etcd_endpoints`] is called. Returns `None` if the store is down.
    pub fn etcd_endpoint(&mut self, store: u64, keyspace: &KeyspaceName) -> Option<Endpoint> {
        self.world.etcd_endpoint(StoreId(store), keyspace)
    }

    /// Returns a client of [`Cluster::etcd_endpoint`] that may do everything, for use in calls on that store.
    pub fn etcd_session(&mut self, store: u64, keyspace: &KeyspaceName) -> Option<Session> {
        self.world.etcd_session(StoreId(store), keyspace)
    }

    /// Closes the etcd endpoints of all stores.
    pub fn close_etcd_endpoints(&mut self) {
        self.world.close_etcd_endpoints();
    }

    /// Returns the memory that etcd results and watchers have reserved on the running stores, in bytes.
    #[must_use]
    pub fn etcd_memory(&self) -> usize {
        self.world.hosts.values().filter_map(|host| host.node.as_ref()).map(|node| node.etcd.budget.used()).sum()
    }

    /// Returns a store's router, which may be used until the store crashes. Returns `None` if the store is down.
    #[must_use]
    pub fn router(&self, store: u64) -> Option<Router> {
        Some(self.world.node(StoreId(store))?.router.clone())
    }

    /// Returns the state of each running replica of the range containing `key`.
    #[must_use]
    pub fn replicas(&self, key: &Key) -> Vec<RangeStatus> {
        let nodes = self.world.hosts.values().filter_map(|host| host.node.as_ref());
        nodes.flat_map(|node| node.raftstore.status()).filter(|status| status.descriptor.span.contains(key)).collect()
    }

    /// Returns the number of engine lookups and cursor moves that the running stores have made for requests.
    #[must_use]
    pub fn engine_reads(&self) -> u64 {
        self.world.hosts.values().filter_map(|host| host.node.as_ref()).map(|node| node.reads.engine_reads()).sum()
    }

    pub(crate) const fn traffic(&self) -> Traffic {
        self.world.traffic
    }

    /// Returns the virtual time since the cluster was created.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.world.now()
    }

    /// Runs the simulation for the given virtual time.
    pub fn run_for(&mut self, time: Duration) {
        let limit = self.world.now() + time;
        while self.world.step(limit).is_some() {}
    }

    /// Runs the simulation until `done` returns true or the virtual time reaches `limit`.
    pub fn run_until(&mut self, limit: Duration, done: impl Fn() -> bool) {
        while !done() && self.world.step(limit).is_some() {}
    }

    /// Polls the calls that have just been started. Otherwise they begin at the simulation's next event.
    pub fn poll_calls(&mut self) {
        self.world.schedule_callback(Duration::ZERO, 0);
        self.run_for(Duration::ZERO);
    }

    /// Runs the simulation until `count` more messages have been delivered, for at most one second. Liveness messages
    /// are not counted.
    pub fn run_messages(&mut self, count: u64) {
        let (until, limit) = (self.world.arrived + count, self.world.now() + Duration::from_secs(1));
        while self.world.arrived < until && self.world.step(limit).is_some() {}
    }

    /// Runs the simulation until every request that must be served during the current faults has been served or has
    /// caused a [failure](Cluster::failures). Returns the number of those served. `unhealthy` lists the running stores
    /// that count towards no majority.
    pub fn check_liveness(&mut self, unhealthy: &[u64]) -> u64 {
        let (unhealthy, before): (Vec<_>, _) =
            (unhealthy.iter().copied().map(StoreId).collect(), self.count("liveness probes"));
        let mut probes = Probes::start(&mut self.world, &unhealthy, None);
        while !probes.poll(&mut self.world) {
            self.run_for(liveness::POLL_INTERVAL);
        }
        self.count("liveness probes") - before
    }

    /// Returns the invariant violations found so far.
    #[must_use]
    pub fn failures(&self) -> &[String] {
        &self.world.failures
    }

    /// Returns the value of the named event counter, or 0 if the event has not occurred.
    #[must_use]
    pub fn count(&self, name: &str) -> u64 {
        self.world.trace.counts.get(name).copied().unwrap_or(0)
    }

    /// Returns a running store that considers itself the leader of the range containing `key`.
    #[must_use]
    pub fn leader(&self, key: &Key) -> Option<u64> {
        let leads = |store: &StoreId| {
            let status = self.world.node(*store).map(|node| node.raftstore.status()).unwrap_or_default();
            status.iter().any(|status| status.leads && status.descriptor.span.contains(key))
        };
        self.world.up().into_iter().rev().find(leads).map(|store| store.0)
    }

    /// Returns a running store that considers itself the leader, for each range that has one.
    #[must_use]
    pub fn leaders(&self) -> BTreeMap<RangeId, u64> {
        recovery::leaders(&self.world).into_iter().map(|(range, store)| (range, store.0)).collect()
    }

    /// Returns a store's handle to the placement driver, or `None` if it is down or the cluster has no driver.
    #[must_use]
    pub fn placement_handle(&self, store: u64) -> Option<PlacementHandle> {
        Some(self.world.services(StoreId(store))?.placement.clone())
    }

    /// Returns the status and the view of the placement driver, or `None` if none responds.
    pub fn placement(&mut self) -> Option<(Status, ClusterSnapshot)> {
        let driver = self.world.driver()?;
        let handle = self.world.services(driver)?.placement.clone();
        let done = self.call(driver.0, Duration::from_secs(5), move |_, deadline| async move {
            Ok(handle.query(deadline, |driver, now| (driver.status(now), driver.snapshot())).await.ok())
        });
        done?.result.ok()?
    }

    /// Transfers the leadership of the range containing `key` to store `to`. Returns whether the transfer succeeded.
    pub fn transfer(&mut self, key: &Key, to: u64) -> bool {
        let key = key.clone();
        let done = self.call(to, Duration::from_secs(10), move |router, deadline| async move {
            router.transfer(&key, StoreId(to), deadline).await
        });
        done.is_some_and(|response| response.result.is_ok())
    }

    /// Splits the range containing `key`, so that `key` starts the right-hand side. Returns whether the split
    /// succeeded.
    pub fn split(&mut self, key: &Key) -> bool {
        let (key, right) = (key.clone(), RangeId(self.next_range));
        self.next_range += 1;
        let done = self.call(1, Duration::from_secs(10), move |router, deadline| async move {
            router.split(&key, right, deadline).await
        });
        done.is_some_and(|response| response.result.is_ok())
    }

    /// Merges the two ranges that meet at `boundary`. Returns whether the merge succeeded.
    pub fn merge(&mut self, boundary: &Key) -> bool {
        let boundary = boundary.clone();
        let done = self.call(1, Duration::from_secs(20), move |router, deadline| async move {
            router.merge(&boundary, deadline).await
        });
        done.is_some_and(|response| response.result.is_ok())
    }

    /// Starts a client call on a gateway without advancing time. `call` receives the gateway's router and a deadline
    /// that is `timeout` from now. Returns `None` if the gateway is down.
    pub fn start<T: Send + 'static, F>(
        &mut self,
        gateway: u64,
        timeout: Duration,
        call: impl FnOnce(Router, Duration) -> F,
    ) -> Option<Pending<T>>
    where
        F: Future<Output = Result<T, KvError>> + Send + 'static,
    {
        let router = self.world.node(StoreId(gateway))?.router.clone();
        let deadline = self.world.now() + timeout;
        let (slot, clock) = (Arc::new(Mutex::new(None)), Arc::clone(router.clock()));
        let (task_slot, future) = (Arc::clone(&slot), call(router, deadline));
        self.world.executor.spawn(StoreId(gateway), async move {
            let result = future.await;
            *task_slot.lock() = Some(Completion { result, at: clock.mono() });
        });
        Some(Pending(slot))
    }

    /// Starts a client call and waits for it like [`Cluster::wait`]. Returns `None` if the gateway is down or the call
    /// does not complete.
    pub fn call<T: Send + 'static, F>(
        &mut self,
        gateway: u64,
        timeout: Duration,
        call: impl FnOnce(Router, Duration) -> F,
    ) -> Option<Completion<T>>
    where
        F: Future<Output = Result<T, KvError>> + Send + 'static,
    {
        let pending = self.start(gateway, timeout, call)?;
        self.wait(&pending, timeout)
    }

    /// Runs the simulation until a call completes. Returns `None` if it has not completed two seconds after `timeout`.
    pub fn wait<T>(&mut self, pending: &Pending<T>, timeout: Duration) -> Option<Completion<T>> {
        let limit = self.world.now() + timeout + Duration::from_secs(2);
        self.run_until(limit, || pending.is_complete());
        pending.take()
    }

    /// Writes a key through a gateway. Returns `None` in the same cases as [`Cluster::call`].
    pub fn put(&mut self, gateway: u64, key: &Key, value: &str, timeout: Duration) -> Option<Completion<()>> {
        let write = Write::Put { key: key.clone(), value: Bytes::copy_from_slice(value.as_bytes()) };
        self.call(gateway, timeout, move |router, deadline| async move {
            let id = router.request_id()?;
            router.write(id, write, deadline).await.map(|(result, _)| assert_eq!(result, WriteResult::Done))
        })
    }

    /// Deletes a key through a gateway. Returns `None` in the same cases as [`Cluster::call`].
    pub fn delete(&mut self, gateway: u64, key: &Key, timeout: Duration) -> Option<Completion<()>> {
        let write = Write::Delete { key: key.clone() };
        self.call(gateway, timeout, move |router, deadline| async move {
            let id = router.request_id()?;
            router.write(id, write, deadline).await.map(drop)
        })
    }

    /// Reads a key through a gateway. Returns `None` in the same cases as [`Cluster::call`].
    pub fn get(&mut self, gateway: u64, key: &Key, timeout: Duration) -> Option<Completion<Option<String>>> {
        let key = key.clone();
        self.call(gateway, timeout, move |router, deadline| async move {
            let response = router.get(key, deadline).await?;
            Ok(response.row.map(|row| String::from_utf8_lossy(&row.value).into_owned()))
        })
    }

    /// Sends a get directly to one store, as a router with a stale leader cache would. Returns `None` if the store is
    /// down, has no replica for the key, or does not respond within `timeout`.
    pub fn get_at(&mut self, store: u64, key: &Key, timeout: Duration) -> Option<Result<Option<String>, RangeError>> {
        self.world.get_from_store(StoreId(store), key, timeout)
    }

    /// Blocks all fsyncs of a store's Raft log for the given time.
    pub fn stall_disk(&mut self, store: u64, time: Duration) {
        let until = self.world.now() + time;
        if let Some(host) = self.world.hosts.get_mut(&StoreId(store)) {
            host.disk.stalled_until = until;
        }
    }

    /// Makes file operations of a store hang, until [`Cluster::heal`] is called.
    pub fn hang_files(&mut self, store: u64, hang: Hang) {
        self.world.set_hang(StoreId(store), Some(hang));
    }

    /// Lets a store's process run only for the time `runs` in each `period`, until [`Cluster::heal`] is called.
    pub fn starve(&mut self, store: u64, runs: Duration, period: Duration) {
        self.world.set_starvation(StoreId(store), Some((runs, period)));
    }

    /// Returns the health that a store would report to the placement driver.
    #[must_use]
    pub fn health(&self, store: u64) -> StoreHealth {
        self.world.hosts[&StoreId(store)].health()
    }

    /// Freezes a store's process for the given time. Its tasks and the messages to it wait, as after `SIGSTOP`.
    pub fn pause(&mut self, store: u64, time: Duration) {
        self.world.pause(StoreId(store), time);
    }

    /// Drops all messages to and from a store, until [`Cluster::heal`] is called.
    pub fn isolate(&mut self, store: u64) {
        let store = StoreId(store);
        let others = self.world.hosts.keys().filter(|other| **other != store);
        self.world.network.cut.extend(others.flat_map(|other| [(store, *other), (*other, store)]));
    }

    /// Makes each iteration of every raftstore take `time`, which must not be zero. Store liveness is not affected.
    pub fn overload(&mut self, time: Duration) {
        self.world.hosts.values_mut().for_each(|host| host.iteration_time = Some(time));
    }

    /// Gives every store a fixed capacity: each request that it receives, and each key that it writes, takes `time`.
    pub fn set_service_time(&mut self, time: Duration) {
        self.world.hosts.values_mut().for_each(|host| host.service_time = time);
    }

    /// Tells every running store whether it is CPU-bound.
    pub fn set_busy(&mut self, is_busy: bool) {
        for store in self.world.up() {
            self.world.send_event(store, flotilla_range::event::Event::Busy(is_busy));
        }
    }

    /// Tells every running store that its engine's backlog is at `percent` of the level at which it stalls writes.
    pub fn set_backlog(&mut self, percent: u8) {
        for store in self.world.up() {
            self.set_backlog_of(store.0, percent);
        }
    }

    /// Like [`Cluster::set_backlog`], for one store.
    pub fn set_backlog_of(&mut self, store: u64, percent: u8) {
        self.world.send_event(StoreId(store), flotilla_range::event::Event::Backlog(percent));
    }

    /// Drops all messages from store `from` to store `to`. The opposite direction is not affected.
    pub fn cut(&mut self, from: u64, to: u64) {
        self.world.network.cut_off(StoreId(from), StoreId(to));
    }

    /// Restores the link from store `from` to store `to`.
    pub fn reconnect(&mut self, from: u64, to: u64) {
        self.world.network.cut.remove(&(StoreId(from), StoreId(to)));
    }

    /// Drops each message with probability `loss` and delays it by up to 1.5 s with probability `lateness`, until
    /// [`Cluster::heal`] is called.
    pub fn degrade_network(&mut self, loss: f64, lateness: f64) {
        self.world.network.loss = loss;
        self.world.network.lateness = lateness;
    }

    /// Rejects the next `count` requests to commit a transaction record with `Overloaded`.
    pub fn reject_commits(&mut self, count: u32) {
        self.world.commits_to_reject = count;
    }

    /// Makes every request that resolves a lock on `key` take `delay` to arrive.
    pub fn delay_resolution(&mut self, key: &Key, delay: Duration) {
        let key = key.clone();
        self.delay_requests(delay, move |_, command| {
            matches!(command, Command::Resolve(it) if it.span().is_some_and(|span| span.contains(&key)))
        });
    }

    /// Makes the requests that `accepts` selects by their sender take `delay` to arrive, in place of any earlier ones.
    pub(crate) fn delay_requests(
        &mut self,
        delay: Duration,
        accepts: impl Fn(StoreId, &Command) -> bool + Send + 'static,
    ) {
        self.world.slow_requests = Some((Box::new(accepts), delay));
    }

    /// Returns the keys of the replicated locks on a store, in order. Unlike a request, this resolves none of them.
    ///
    /// # Panics
    /// Panics if the store does not exist or has a corrupt lock.
    #[must_use]
    pub fn locked_keys(&self, store: u64) -> Vec<Key> {
        let mut keys = Vec::new();
        let scanned = locks::each(&self.world.hosts[&StoreId(store)].disk.engine, &KeySpan::ALL, |key, _| {
            keys.push(key);
            true
        });
        scanned.expect("the locks are readable");
        keys
    }

    /// Returns the stores whose engine has `bytes` in any key or value, including locks and old versions.
    ///
    /// # Panics
    /// Panics if an engine cannot be read.
    #[must_use]
    pub fn stores_with(&self, bytes: &[u8]) -> Vec<u64> {
        let has = |data: &[u8]| data.windows(bytes.len()).any(|window| window[0] == bytes[0] && window == bytes);
        let search = |engine: &dyn Reader| {
            let mut cursor = engine.cursor(&[], &[0xff; 8]);
            let mut is_valid = cursor.seek(&[]).expect("the engine is readable");
            while is_valid && !has(cursor.key()) && !has(cursor.value()) {
                is_valid = cursor.next().expect("the engine is readable");
            }
            is_valid
        };
        self.world.hosts.iter().filter(|(_, host)| search(&host.disk.engine)).map(|(store, _)| store.0).collect()
    }

    /// Returns the number and the bytes of the entries in a store's engine that have `part` in their key, including old
    /// versions.
    ///
    /// # Panics
    /// Panics if the store does not exist, or its engine cannot be read.
    #[must_use]
    pub fn engine_size(&self, store: u64, part: &[u8]) -> (usize, usize) {
        let engine: &dyn Reader = &self.world.hosts[&StoreId(store)].disk.engine;
        let (mut cursor, mut entries, mut bytes) = (engine.cursor(&[], &[0xff; 8]), 0, 0);
        let mut is_valid = cursor.seek(&[]).expect("the engine is readable");
        while is_valid {
            if cursor.key().windows(part.len()).any(|window| window == part) {
                (entries, bytes) = (entries + 1, bytes + cursor.key().len() + cursor.value().len());
            }
            is_valid = cursor.next().expect("the engine is readable");
        }
        (entries, bytes)
    }

    /// Steps a store's wall clock by `by_ms` milliseconds, backwards if negative.
    pub fn step_clock(&mut self, store: u64, by_ms: i64) {
        let now = self.world.now();
        if let Some(host) = self.world.hosts.get_mut(&StoreId(store)) {
            host.wall.lock().step(now, by_ms);
        }
    }

    /// Puts the disks of all stores below the watermark with this many bytes of headroom, or above it with `None`, and
    /// waits until the stores have learned that from each other's heartbeats.
    pub fn fill_disks(&mut self, headroom: Option<u64>) {
        for store in self.world.up() {
            self.world.set_disk_headroom(store, headroom);
        }
        self.run_for(Duration::from_secs(1));
    }

    /// Does the same as [`Cluster::fill_disks`] for the disk of one store.
    pub fn fill_disk(&mut self, store: u64, headroom: Option<u64>) {
        self.world.set_disk_headroom(StoreId(store), headroom);
        self.run_for(Duration::from_secs(1));
    }

    /// Saves an image of a store's Raft log for [`Cluster::lose_log_tail`].
    pub fn save_log(&mut self, store: u64) {
        if let Some(host) = self.world.hosts.get_mut(&StoreId(store)) {
            host.disk.save();
        }
    }

    /// Crashes a store, discards everything that its log has synced since [`Cluster::save_log`], and restarts it after
    /// one second.
    pub fn lose_log_tail(&mut self, store: u64) {
        self.world.crash(StoreId(store));
        if let Some(host) = self.world.hosts.get_mut(&StoreId(store)) {
            host.disk.lose_tail();
        }
        self.world.restart(StoreId(store), Duration::from_secs(1));
    }

    /// Crashes a store, corrupts the last log entry of the range that contains `key`, and restarts the store after one
    /// second. Returns `false` if the log had no entry to corrupt.
    pub fn corrupt_entry(&mut self, store: u64, key: &Key) -> bool {
        let range = self.replicas(key).first().map(|status| status.descriptor.range);
        self.world.crash(StoreId(store));
        let hit = self.world.hosts.get(&StoreId(store)).and_then(|host| host.disk.corrupt_entry(range));
        if hit.is_some() {
            self.world.damaged.insert(StoreId(store));
        }
        self.world.restart(StoreId(store), Duration::from_secs(1));
        hit.is_some()
    }

    /// Flushes a store's engine, and makes its versions of `key` unreadable.
    ///
    /// # Panics
    /// Panics if the store has no version of the key.
    pub fn damage(&mut self, store: u64, key: &Key) {
        let (store, span) = (StoreId(store), flotilla_storage::keys::version_span(&KeySpan::point(key.clone())));
        self.world.hosts[&store].disk.engine.flush().expect("a flush in memory");
        assert!(self.world.damage_block(store, &span, 0, usize::MAX) > 0, "{store} has no version of {key}");
    }

    /// Returns the stores that have unreadable data.
    #[must_use]
    pub fn damaged_stores(&self) -> Vec<u64> {
        self.world.hosts.iter().filter(|(_, host)| host.disk.engine.is_damaged()).map(|(store, _)| store.0).collect()
    }

    /// Returns the reason that a store is permanently barred from starting, or `None` if it is not.
    #[must_use]
    pub fn fenced(&self, store: u64) -> Option<&str> {
        self.world.hosts.get(&StoreId(store))?.fenced.as_deref()
    }

    /// Adds an empty store. Without a placement driver, the running nodes do not learn of it.
    pub fn add_store(&mut self, store: u64) {
        self.world.add_store(StoreId(store), Locality::default(), None);
    }

    /// Crashes a store and restarts it after `down`.
    pub fn crash(&mut self, store: u64, down: Duration) {
        self.world.crash(StoreId(store));
        self.world.restart(StoreId(store), down);
    }

    /// Destroys the store `lost`, and applies a recovery plan on the others, which restart. Returns the plan and the
    /// time of the recovery. The caller records the recovery in the system range, and starts any SQL engines again.
    ///
    /// # Panics
    /// Panics if no range has lost its quorum, or a store is down.
    pub fn recover(&mut self, lost: u64) -> (Plan, Timestamp) {
        let lost = StoreId(lost);
        self.world.crash(lost);
        self.world.hosts.get_mut(&lost).expect("the store exists").is_removed = true;
        self.heal();
        self.run_for(Duration::from_secs(3));
        let survivors = self.world.up();
        let survey = |store: &StoreId| {
            let disk = &self.world.hosts[store].disk;
            let unhealthy = self.world.node(*store).expect("the store is up").raftstore.unhealthy_replicas();
            let contents = quorum_recovery::survey(&disk.engine, disk.log.as_ref(), &unhealthy).expect("a survey");
            let members = self.world.hosts.keys().copied().collect();
            (*store, NodeSurvey { store: contents, members, ..NodeSurvey::default() })
        };
        let surveys = survivors.iter().map(survey).collect();
        let (plan, _) = quorum_recovery::plan(ClusterId([1; 16]), &[lost].into(), &surveys).expect("a plan");
        let at = self.router(survivors[0].0).and_then(|router| router.clock().now().ok()).expect("a clock reading");
        for store in &survivors {
            quorum_recovery::announce(&self.world.hosts[store].disk.engine, plan.base).expect("an announcement");
        }
        for store in &survivors {
            let is_staged = quorum_recovery::stage(&self.world.hosts[store].disk.engine, &plan, at);
            assert_eq!(is_staged, Ok(true), "{store} cannot stage the plan");
            self.world.crash(*store);
            let disk = &self.world.hosts[store].disk;
            quorum_recovery::rewrite(*store, &disk.engine, disk.log.as_ref()).expect("a rewrite");
            self.world.restart(*store, Duration::from_secs(1));
        }
        self.run_for(Duration::from_secs(10));
        (plan, at)
    }

    /// Removes all network, clock and disk faults and restarts the stores that are down. Lost data is not restored.
    pub fn heal(&mut self) {
        self.world.heal();
    }
}
