//! Runs the futures of a test against a simulated cluster.
//!
//! A future makes progress only while the test runs it, so a request that is set aside behaves like a paused process.
//! Stores 1 to 3 hold the ranges. Stores 4 and 5 are only gateways, and so outlive the faults of leaders.

use std::fmt::Debug;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Acquired, Action, Candidate, Coordinator, Executed, Name, Result, SessionId};
use flotilla_kv::{Router, ScanChunk, ScanRequest, Txn, TxnConfig, TxnOptions, WatchConfig};
use flotilla_sim::Cluster;
use flotilla_types::{
    ConditionalOp, ConditionalTxn, ConfTarget, Key, KeySpan, RequestId, StoreId, Timestamp, Wait, keys,
};
use futures::FutureExt;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The time limit for anything that is expected to finish.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than any test.
pub(crate) const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const GATEWAY: u64 = 4;
pub(crate) const OTHER_GATEWAY: u64 = 5;

pub(crate) fn key(key: &str) -> Key {
    keys::user(key.as_bytes())
}

pub(crate) fn name(name: &str) -> Name {
    Name::new(name).unwrap()
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Returns a transaction that gives all keys the same value.
pub(crate) fn puts(keys: &[impl AsRef<str>], value: &str) -> ConditionalTxn {
    let success = keys.iter().map(|name| ConditionalOp::Write(key(name.as_ref()), Some(bytes(value)))).collect();
    ConditionalTxn { success, ..ConditionalTxn::default() }
}

/// Returns configurations that lead to one-phase, parallel, local and explicit commits.
pub(crate) fn commit_paths() -> [TxnConfig; 4] {
    let parallel = TxnConfig { one_phase: false, ..TxnConfig::default() };
    let local = TxnConfig { parallel_commit: false, ..parallel };
    [TxnConfig::default(), parallel, local, TxnConfig { local_commit: false, buffer_bytes_max: 0, ..local }]
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A cluster whose user keys are split at `m`. Dropping it checks the simulator's invariants.
pub(crate) struct Scenario {
    cluster: Cluster,
    /// The store through which requests are sent.
    pub(crate) gateway: u64,
}

/// The cluster.
impl Scenario {
    pub(crate) fn new() -> Self {
        Self::with_txn_config(TxnConfig::default())
    }

    pub(crate) fn with_txn_config(txn: TxnConfig) -> Self {
        Self::build(1, txn, WatchConfig::default())
    }

    pub(crate) fn with_watch_config(watch: WatchConfig) -> Self {
        Self::build(1, TxnConfig::default(), watch)
    }

    /// Uses a seed that selects a GC TTL of eight seconds.
    pub(crate) fn with_short_gc_ttl() -> Self {
        Self::build(4, TxnConfig::default(), WatchConfig::default())
    }

    fn build(seed: u64, txn: TxnConfig, watch: WatchConfig) -> Self {
        let mut cluster = Cluster::with_coordination(seed, 5, txn, watch);
        assert!(cluster.split(&key("m")));
        cluster.run_for(2 * SECOND);
        Self::on(cluster)
    }

    /// Uses `cluster` as it is, without a split.
    pub(crate) const fn on(cluster: Cluster) -> Self {
        Self { cluster, gateway: GATEWAY }
    }

    pub(crate) fn router(&self) -> Router {
        self.cluster.router(self.gateway).unwrap()
    }

    pub(crate) fn coordinator(&self) -> Coordinator {
        self.cluster.coordinator(self.gateway).unwrap()
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.now() + TIMEOUT
    }

    pub(crate) fn id(&self) -> RequestId {
        self.router().request_id().unwrap()
    }

    /// Crashes the first gateway for good, and continues on the other one.
    pub(crate) fn lose_gateway(&mut self) {
        self.crash(GATEWAY, HOUR);
        self.gateway = OTHER_GATEWAY;
    }

    pub(crate) fn crash_leader(&mut self, key: &Key, down: Duration) {
        let leader = self.leader(key).unwrap();
        self.crash(leader, down);
    }

    pub(crate) fn move_range(&mut self, key: &Key, voters: &[u64]) {
        let target = ConfTarget { voters: voters.iter().copied().map(StoreId).collect(), learners: Default::default() };
        self.ok(self.router().change_replicas(key, target, self.deadline()));
    }

    /// Waits until the range that contains `key` rejects reads at `timestamp`.
    pub(crate) fn wait_for_gc(&mut self, key: &Key, timestamp: Timestamp) {
        self.eventually(|sim| sim.replicas(key).iter().all(|replica| replica.gc_threshold > timestamp));
    }
}

/// Running futures.
impl Scenario {
    /// Polls `future` once. If it is pending, runs the cluster until it is woken, or until the time `limit`.
    pub(crate) fn step<F: Future + Unpin>(&mut self, future: &mut F, limit: Duration) -> Option<F::Output> {
        let woken = Arc::new(WakeFlag::default());
        if let Poll::Ready(output) = future.poll_unpin(&mut Context::from_waker(&Waker::from(Arc::clone(&woken)))) {
            return Some(output);
        }
        // The cluster sends the future's requests at its next event, which this timer provides at once.
        let _timer = self.router().clock().sleep(Duration::ZERO);
        self.run_until(limit, || woken.0.load(Ordering::Relaxed));
        None
    }

    /// Runs `future` for at most `time`.
    pub(crate) fn within<F: Future>(&mut self, time: Duration, future: F) -> Option<F::Output> {
        let (limit, mut future, mut output) = (self.now() + time, Box::pin(future), None);
        while output.is_none() && self.now() < limit {
            output = self.step(&mut future, limit);
        }
        output
    }

    #[track_caller]
    pub(crate) fn run<F: Future>(&mut self, future: F) -> F::Output {
        self.within(2 * TIMEOUT, future).expect("the request did not finish")
    }

    #[track_caller]
    pub(crate) fn ok<T, E: Debug>(&mut self, future: impl Future<Output = std::result::Result<T, E>>) -> T {
        self.run(future).unwrap()
    }

    /// Runs `future` for a while, asserts that it is still waiting, and returns it.
    #[track_caller]
    pub(crate) fn waiting<F: Future<Output: Debug>>(&mut self, future: F) -> Pin<Box<F>> {
        let mut future = Box::pin(future);
        assert_matches!(self.within(SECOND / 2, &mut future), None);
        future
    }

    #[track_caller]
    pub(crate) fn eventually(&mut self, mut condition: impl FnMut(&mut Self) -> bool) {
        let limit = self.deadline();
        while !condition(self) {
            assert!(self.now() < limit, "the condition never held");
            self.run_for(SECOND / 10);
        }
    }
}

/// Requests that many tests need.
impl Scenario {
    /// Gives all keys the same value in one transaction, and returns its timestamp.
    pub(crate) fn write(&mut self, keys: &[impl AsRef<str>], value: &str) -> Timestamp {
        self.ok(self.router().transact(self.id(), &puts(keys, value), self.deadline())).at
    }

    pub(crate) fn read(&mut self, name: &str) -> Option<Bytes> {
        self.ok(self.router().get(key(name), self.deadline())).row.map(|row| row.value)
    }

    /// Reads all keys that start with `prefix`.
    pub(crate) fn scan(&mut self, prefix: Key) -> ScanChunk {
        let span = KeySpan::prefix(prefix);
        let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 16 << 20, at: None };
        let chunk = self.ok(self.router().scan(request, self.deadline()));
        assert_eq!(chunk.resume, None);
        chunk
    }

    pub(crate) fn write_in(&mut self, txn: &mut Txn, name: &str, value: &str) {
        self.ok(txn.write(key(name), Some(bytes(value)), Wait::Block, self.deadline()));
    }

    /// Returns an open transaction that has an intent on a key.
    pub(crate) fn intent(&mut self, name: &str, value: &str) -> Txn {
        let mut txn = self.router().begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).unwrap();
        self.write_in(&mut txn, name, value);
        txn
    }

    pub(crate) fn execute(&mut self, actions: &[Action]) -> Result<Executed> {
        self.execute_as(self.id(), actions)
    }

    pub(crate) fn execute_as(&mut self, id: RequestId, actions: &[Action]) -> Result<Executed> {
        self.run(self.coordinator().execute(id, actions, &[], self.deadline()))
    }

    pub(crate) fn session(&mut self, ttl: Duration) -> SessionId {
        self.ok(self.coordinator().create_session(self.id(), ttl, self.deadline())).session
    }

    pub(crate) fn close(&mut self, session: SessionId) {
        self.ok(self.coordinator().close_session(session, self.deadline()));
    }

    /// Returns a candidate with a new session that does not expire.
    pub(crate) fn candidate(&mut self) -> Candidate {
        Candidate { session: self.session(HOUR), id: Some(self.id()) }
    }

    /// Returns a request for a lock that waits for `wait`, or does not join the queue if that is `None`.
    pub(crate) fn acquire(
        &self,
        lock: &'static str,
        candidate: Candidate,
        wait: Option<Duration>,
    ) -> impl Future<Output = Result<Acquired>> + use<> {
        let (coordinator, until, deadline) = (self.coordinator(), wait.map(|wait| self.now() + wait), self.deadline());
        async move { coordinator.acquire(&name(lock), candidate, bytes("initial"), until, deadline + TIMEOUT).await }
    }

    /// Waits until `candidate` holds a lock, and returns its token.
    #[track_caller]
    pub(crate) fn hold(&mut self, lock: &'static str, candidate: Candidate) -> Timestamp {
        match self.ok(self.acquire(lock, candidate, Some(TIMEOUT))) {
            Acquired::Held(token) => token,
            other => panic!("the lock was not acquired: {other:?}"),
        }
    }

    pub(crate) fn release(&mut self, lock: &str, candidate: Candidate) -> bool {
        self.ok(self.coordinator().release(&name(lock), candidate, self.deadline()))
    }
}

impl Deref for Scenario {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Scenario {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        assert!(std::thread::panicking() || self.failures().is_empty(), "{:?}", self.failures());
    }
}
