//! A store with four raftstore threads: its ranges spread over them, they share the log, and they stall separately.

use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded};
use flotilla_node::clock::NodeClock;
use flotilla_node::ports::{Ports, Push, RangeTasks};
use flotilla_node::store::{Store, StoreConfig, StoreHandle};
use flotilla_types::{
    Admin, ClusterId, Command, Key, RangeDescriptor, RangeId, RangeRequest, Reply, SplitExpiry, WriteResult, keys,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::task::JoinSet;

use crate::world::{self, Isolated, USER};

const THREADS: u8 = 4;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The thread that applies a split at this key blocks until the test releases it.
const BLOCKING_KEY: &str = "block";

/// Blocks the raftstore thread that publishes a range that ends at `BLOCKING_KEY`.
struct BlockingTasks {
    blocked: Sender<()>,
    released: Receiver<()>,
}

impl RangeTasks for BlockingTasks {
    fn publish_descriptor(&self, descriptor: RangeDescriptor) {
        if descriptor.span.end == keys::user(BLOCKING_KEY.as_bytes()) {
            let _ = self.blocked.try_send(());
            let _ = self.released.recv();
        }
    }

    fn lookup_descriptor(&self, _: RangeId, _: Key) {}
    fn push(&self, _: Push) {}

    fn damaged(&self, range: Option<RangeId>, reason: &str) {
        Isolated.damaged(range, reason);
    }

    fn quarantined(&self, range: RangeId, reason: &str) {
        Isolated.quarantined(range, reason);
    }
}

struct Fixture {
    /// Dropping it releases the blocked thread. It comes first, because dropping the store joins that thread.
    release: Option<Sender<()>>,
    blocked: Receiver<()>,
    handle: StoreHandle,
    metrics: PrometheusHandle,
    store: Store,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store_dir = world::store_dir(dir.path(), ClusterId([4; 16]), &[1], 1);
        // A store without peers needs no support, and so stays live however long a thread is blocked.
        let config = StoreConfig { raftstore_threads: THREADS, ..world::config() };
        let ((on_blocked, blocked), (release, released)) = (bounded(1), bounded(0));
        let range_tasks = Arc::new(BlockingTasks { blocked: on_blocked, released });
        let clock = Arc::new(NodeClock::new(Duration::from_millis(250)));
        let ports = Ports { network: Arc::new(Isolated), range_tasks, clock };
        let recorder = PrometheusBuilder::new().build_recorder();
        let metrics = recorder.handle();
        let start = move || metrics::with_local_recorder(&recorder, || Store::start(store_dir, config, ports));
        let (store, handle) = tokio::task::spawn_blocking(start).await.unwrap().unwrap();
        world::write(&handle, world::put("a", "1")).await;
        Self { release: Some(release), blocked, handle, metrics, store, _dir: dir }
    }

    /// Returns the request that splits the keys from `key` on off the user range.
    async fn split_request(&self, key: &str, right: RangeId) -> RangeRequest {
        let generation = self.handle.inspect_range(USER).await.unwrap().descriptor.generation;
        let split = Admin::Split { generation, key: keys::user(key.as_bytes()), right, expiry: SplitExpiry::NONE };
        RangeRequest { command: Command::Admin(split), timeout: TIMEOUT, ..world::get_request(key) }
    }

    /// Creates the ranges with these ids, each of which holds the key `key_of(range)`. The ids must descend.
    async fn split_off(&self, ranges: &[RangeId]) {
        for range in ranges {
            let request = self.split_request(&key_of(*range), *range).await;
            world::request_until_ok(std::slice::from_ref(&self.handle), request).await;
            put(&self.handle, *range).await;
        }
    }

    /// Returns the values of a metric's series, ordered by their labels.
    fn values(&self, name: &str) -> Vec<u64> {
        let text = self.metrics.render();
        let mut lines: Vec<_> = text.lines().filter(|line| line.starts_with(name)).collect();
        lines.sort_unstable();
        lines.iter().map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
    }

    /// Waits until the store has applied 1,000 more entries. Returns how many each thread applied, and the log syncs.
    async fn measure(&self) -> (Vec<u64>, u64) {
        let applied = || self.values("flotilla_raftstore_entries_applied_total");
        let (before, synced) = (applied(), self.handle.synced());
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let entries: Vec<_> = applied().iter().zip(&before).map(|(now, before)| now - before).collect();
            if entries.iter().sum::<u64>() >= 1000 {
                return (entries, self.handle.synced().0 - synced.0);
            }
        }
    }
}

fn key_of(range: RangeId) -> String {
    format!("k{}", range.0)
}

async fn put(handle: &StoreHandle, range: RangeId) {
    let request = RangeRequest { range, ..world::put_request(&key_of(range), "1") };
    let reply = world::request_until_ok(std::slice::from_ref(handle), request).await;
    assert_eq!(reply.reply, Reply::Write(WriteResult::Done));
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_ranges_spread_over_the_threads_and_share_log_syncs() {
    let fixture = Fixture::start().await;
    // These ids all start on the thread of the user range.
    let ranges: Vec<_> = (0..32).rev().map(|n| RangeId(101 + n * u64::from(THREADS))).collect();
    fixture.split_off(&ranges).await;
    let mut writers = JoinSet::new();
    let handle = fixture.handle.clone();
    // Each round writes to every range once, so that all are equally busy however the threads are scheduled.
    writers.spawn(async move {
        loop {
            futures::future::join_all(ranges.iter().map(|range| put(&handle, *range))).await;
        }
    });
    let balanced = async {
        loop {
            let (entries, syncs) = fixture.measure().await;
            let total: u64 = entries.iter().sum();
            if entries.iter().all(|own| own * 100 <= total * 35) {
                return (entries, total, syncs);
            }
        }
    };
    let (entries, total, syncs) = tokio::time::timeout(TIMEOUT, balanced).await.expect("the ranges did not spread");
    assert_eq!(entries.len(), usize::from(THREADS));
    assert!(syncs < total, "{syncs} syncs for {total} entries");
    assert_eq!(fixture.handle.inspect().await.len() as u64, fixture.handle.counts().await.0);
    writers.shutdown().await;
    world::close(fixture.store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_of_the_other_threads_keep_committing_while_one_is_blocked() {
    let mut fixture = Fixture::start().await;
    // The last of these starts on the thread of the user range, and the others on one other thread each.
    let ranges = [104, 103, 102, 101].map(RangeId);
    fixture.split_off(&ranges).await;
    let (handle, split) = (fixture.handle.clone(), fixture.split_request(BLOCKING_KEY, RangeId(200)).await);
    let split = tokio::spawn(async move { handle.request(split).await });
    let blocked = fixture.blocked.clone();
    tokio::task::spawn_blocking(move || blocked.recv_timeout(TIMEOUT)).await.unwrap().unwrap();

    let handle = fixture.handle.clone();
    let stalled = tokio::spawn(async move { put(&handle, RangeId(101)).await });
    for _ in 0..5 {
        for range in &ranges[..3] {
            put(&fixture.handle, *range).await;
        }
    }
    assert!(!stalled.is_finished() && !split.is_finished());
    fixture.release = None;
    stalled.await.unwrap();
    split.await.unwrap().unwrap();
    world::close(fixture.store).await;
}
