//! A test harness that runs several stores in one process, connected by an in-memory network.

#![allow(unreachable_pub)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use crossbeam::channel::{Receiver, Sender, bounded};
use flotilla_node::clock::NodeClock;
use flotilla_node::ports::{Network, Ports, Push, RangeTasks, SnapshotSink, TransferError};
use flotilla_node::store::{
    DirError, IncomingSnapshot, OnFailure, Opened, StartError, Store, StoreConfig, StoreDir, StoreHandle,
};
use flotilla_range::liveness::{LivenessConfig, LivenessMessage};
use flotilla_range::message::{PeerMessage, SnapshotHeader};
use flotilla_storage::log::writer::LogPriority;
use flotilla_storage::rocks::RocksOptions;
use flotilla_types::{
    Admin, CheckId, ClusterId, Command, ConfTarget, Key, Origin, RangeDescriptor, RangeError, RangeId, RangeReply,
    RangeRequest, Read, ReadAt, Reply, RequestId, SplitExpiry, StoreId, Timestamp, Write, WriteResult, keys,
};
use parking_lot::Mutex;

/// The range that holds all user keys after bootstrap.
pub const USER: RangeId = RangeId(5);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a configuration with short liveness intervals, so that tests finish quickly.
pub fn config() -> StoreConfig {
    StoreConfig {
        engine: RocksOptions::with_cache(8 << 20),
        liveness: LivenessConfig::with_one_pace(Duration::from_millis(1200), Duration::from_millis(200)),
        log_priority: LogPriority::Normal,
        reserve_bytes: Some(1 << 20),
        on_failure: OnFailure::print_only(),
        ..StoreConfig::default()
    }
}

fn clock() -> Arc<NodeClock> {
    Arc::new(NodeClock::new(Duration::from_millis(250)))
}

/// A network without peers, and a `RangeTasks` implementation that ignores all tasks but panics on a quarantine.
pub struct Isolated;

impl Network for Isolated {
    fn send(&self, _: Vec<(StoreId, PeerMessage)>) {}
    fn send_liveness(&self, _: StoreId, _: LivenessMessage) {}
    fn unacknowledged(&self) -> BTreeMap<StoreId, Duration> {
        BTreeMap::new()
    }
    fn reachable(&self) -> BTreeSet<StoreId> {
        BTreeSet::new()
    }
    fn support_withdrawn(&self, _: StoreId) {}
    fn open_snapshot(&self, _: StoreId, _: SnapshotHeader) -> Box<dyn SnapshotSink> {
        Box::new(DirectSink { snapshot: None, runtime: tokio::runtime::Handle::current() })
    }
}

impl RangeTasks for Isolated {
    fn publish_descriptor(&self, _: RangeDescriptor) {}
    fn lookup_descriptor(&self, _: RangeId, _: Key) {}
    fn push(&self, _: Push) {}

    fn damaged(&self, range: Option<RangeId>, reason: &str) {
        panic!("{range:?} is damaged: {reason}");
    }

    fn quarantined(&self, range: RangeId, reason: &str) {
        panic!("{range} was quarantined: {reason}");
    }
}

/// Opens a directory that no store uses.
pub fn open_dir(dir: &Path) -> Result<Opened, DirError> {
    crate::test_node::wait_until_unlocked(dir);
    StoreDir::open(dir)
}

/// Creates store `here` of a new cluster in an empty directory.
pub fn store_dir(dir: &Path, cluster: ClusterId, stores: &[u64], here: u64) -> StoreDir {
    let Ok(Opened::Fresh(fresh)) = open_dir(dir) else { panic!("not a fresh directory") };
    let stores: Vec<_> = stores.iter().copied().map(StoreId).collect();
    fresh.begin_cluster(cluster, &stores, StoreId(here), &[]).unwrap()
}

pub async fn try_start(dir: StoreDir, config: StoreConfig) -> Result<(Store, StoreHandle), StartError> {
    let ports = Ports { network: Arc::new(Isolated), range_tasks: Arc::new(Isolated), clock: clock() };
    tokio::task::spawn_blocking(move || Store::start(dir, config, ports)).await.unwrap()
}

pub async fn start(dir: &Path) -> (Store, StoreHandle) {
    start_with(dir, config()).await
}

pub async fn start_with(dir: &Path, config: StoreConfig) -> (Store, StoreHandle) {
    let Ok(Opened::Store(opened)) = open_dir(dir) else { panic!("the directory should hold a store") };
    try_start(opened, config).await.unwrap()
}

pub async fn close(store: Store) {
    tokio::task::spawn_blocking(move || store.close()).await.unwrap();
}

static NEXT: AtomicU32 = AtomicU32::new(1);

fn request(command: Command) -> RangeRequest {
    RangeRequest { range: USER, timeout: Duration::from_secs(5), origin: Origin::default(), command }
}

fn new_id() -> RequestId {
    let issued_ms = u64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    RequestId::new(issued_ms, 7, NEXT.fetch_add(1, Ordering::Relaxed))
}

pub fn put(key: &str, value: &str) -> Write {
    Write::Put { key: keys::user(key.as_bytes()), value: Bytes::copy_from_slice(value.as_bytes()) }
}

pub fn put_request(key: &str, value: &str) -> RangeRequest {
    request(Command::Write { id: new_id(), write: put(key, value) })
}

pub fn get_request_at(key: &str, timestamp: Timestamp) -> RangeRequest {
    let read = Read::Get { key: keys::user(key.as_bytes()) };
    request(Command::Read { at: ReadAt::Timestamp { timestamp, limit: timestamp }, read })
}

pub fn get_request(key: &str) -> RangeRequest {
    request(Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: keys::user(key.as_bytes()) } })
}

/// Sends the same request to each store in turn until one succeeds.
pub async fn request_until_ok(handles: &[StoreHandle], request: RangeRequest) -> RangeReply {
    let mut last = None;
    let attempts = async {
        loop {
            for handle in handles {
                match handle.request(request.clone()).await {
                    Ok(reply) => return reply,
                    Err(error @ (RangeError::Invalid { .. } | RangeError::RangeMismatch { .. })) => panic!("{error}"),
                    Err(error) => last = Some(error),
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let result = tokio::time::timeout(TIMEOUT, attempts).await;
    result.unwrap_or_else(|_| panic!("the request never succeeded: {last:?}"))
}

/// Returns whether a read of `key` at `then` is rejected as below the GC threshold. Retries on other errors.
pub async fn is_below_gc_threshold(handle: &StoreHandle, key: &str, then: Timestamp) -> bool {
    let attempts = async {
        loop {
            match handle.request(get_request_at(key, then)).await {
                Err(RangeError::BelowGcThreshold { timestamp, .. }) => return timestamp == then,
                Ok(_) => return false,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.unwrap()
}

async fn write_to(handles: &[StoreHandle], range: RangeId, write: Write) {
    let request = RangeRequest { range, ..request(Command::Write { id: new_id(), write }) };
    assert_eq!(request_until_ok(handles, request).await.reply, Reply::Write(WriteResult::Done));
}

async fn get_from(handles: &[StoreHandle], range: RangeId, key: &str) -> Option<String> {
    match request_until_ok(handles, RangeRequest { range, ..get_request(key) }).await.reply {
        Reply::Get(row) => row.map(|row| String::from_utf8(row.value.to_vec()).unwrap()),
        other => panic!("unexpected reply to a get: {other:?}"),
    }
}

pub async fn write(handle: &StoreHandle, write: Write) {
    write_to(std::slice::from_ref(handle), USER, write).await;
}

pub async fn get(handle: &StoreHandle, key: &str) -> Option<String> {
    get_from(std::slice::from_ref(handle), USER, key).await
}

/// The running stores, shared by all endpoints of the in-memory network.
#[derive(Default)]
struct Switch {
    up: Mutex<BTreeMap<StoreId, StoreHandle>>,
    /// See [`Cluster::block_sends`].
    blocked: Mutex<BTreeMap<StoreId, Receiver<()>>>,
}

/// One store's endpoint of the in-memory network. It delivers messages synchronously.
struct Endpoint {
    me: StoreId,
    switch: Arc<Switch>,
    runtime: tokio::runtime::Handle,
}

impl Endpoint {
    /// Forwards the receiver's clock (docs/design/leases.md, 1.2), and returns the receiver and the message's
    /// timestamp. Returns `None` if either store is down or unready, or the receiver rejects the timestamp.
    fn to(&self, to: StoreId) -> Option<(StoreHandle, Timestamp)> {
        let up = self.switch.up.lock();
        let sent = up.get(&self.me)?.clock().now().ok()?;
        let receiver = up.get(&to)?.clone();
        drop(up);
        receiver.clock().forward(sent).ok()?;
        Some((receiver, sent))
    }
}

impl Network for Endpoint {
    fn send(&self, batch: Vec<(StoreId, PeerMessage)>) {
        let blocked = self.switch.blocked.lock().get(&self.me).cloned();
        if let Some(released) = blocked {
            let _ = released.recv();
        }
        let mut by_store: BTreeMap<StoreId, Vec<PeerMessage>> = BTreeMap::new();
        for (to, message) in batch {
            by_store.entry(to).or_default().push(message);
        }
        for (to, messages) in by_store {
            match self.to(to) {
                Some((receiver, _)) => receiver.deliver(self.me, messages),
                None => {
                    if let Some(me) = self.switch.up.lock().get(&self.me) {
                        me.unreachable(to);
                    }
                }
            }
        }
    }

    fn send_liveness(&self, to: StoreId, message: LivenessMessage) {
        if let Some((receiver, sent)) = self.to(to) {
            receiver.deliver_liveness(self.me, sent, message);
        }
    }

    fn unacknowledged(&self) -> BTreeMap<StoreId, Duration> {
        BTreeMap::new()
    }

    fn reachable(&self) -> BTreeSet<StoreId> {
        BTreeSet::new()
    }

    fn support_withdrawn(&self, _: StoreId) {}

    fn open_snapshot(&self, to: StoreId, header: SnapshotHeader) -> Box<dyn SnapshotSink> {
        let snapshot = self.to(to).and_then(|(receiver, _)| receiver.receive_snapshot(header).ok());
        Box::new(DirectSink { snapshot, runtime: self.runtime.clone() })
    }
}

struct DirectSink {
    snapshot: Option<IncomingSnapshot>,
    runtime: tokio::runtime::Handle,
}

impl SnapshotSink for DirectSink {
    fn frame(&mut self, frame: Bytes) -> Result<(), TransferError> {
        let snapshot =
            self.snapshot.as_mut().ok_or_else(|| TransferError("the snapshot was not admitted".to_owned()))?;
        self.runtime.block_on(snapshot.frame(frame)).map_err(|error| TransferError(error.to_string()))
    }

    fn finish(mut self: Box<Self>) -> bool {
        self.snapshot.take().is_some_and(|snapshot| snapshot.finish().is_ok())
    }
}

/// A cluster of stores in one process.
pub struct Cluster {
    switch: Arc<Switch>,
    dirs: BTreeMap<StoreId, (tempfile::TempDir, PathBuf)>,
    stores: BTreeMap<StoreId, Store>,
}

const CLUSTER: ClusterId = ClusterId([3; 16]);

impl Cluster {
    pub async fn start(count: u64) -> Self {
        let mut cluster = Self { switch: Arc::default(), dirs: BTreeMap::new(), stores: BTreeMap::new() };
        let ids: Vec<_> = (1..=count).collect();
        for id in &ids {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().to_owned();
            drop(store_dir(&path, CLUSTER, &ids, *id));
            cluster.dirs.insert(StoreId(*id), (dir, path));
        }
        for id in ids {
            cluster.restart(StoreId(id)).await;
        }
        cluster
    }

    /// Adds an empty store to the cluster.
    pub async fn join(&mut self, id: StoreId) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let Ok(Opened::Fresh(fresh)) = open_dir(&path) else { panic!("not a fresh directory") };
        drop(fresh.join_cluster(CLUSTER, id).unwrap());
        self.dirs.insert(id, (dir, path));
        self.restart(id).await;
    }

    pub async fn restart(&mut self, id: StoreId) {
        let Ok(Opened::Store(dir)) = open_dir(&self.dirs[&id].1) else { panic!("the directory should hold a store") };
        let runtime = tokio::runtime::Handle::current();
        let network = Arc::new(Endpoint { me: id, switch: Arc::clone(&self.switch), runtime });
        let ports = Ports { network, range_tasks: Arc::new(Isolated), clock: clock() };
        let started = tokio::task::spawn_blocking(move || Store::start(dir, config(), ports)).await.unwrap();
        let (store, handle) = started.unwrap();
        self.stores.insert(id, store);
        self.switch.up.lock().insert(id, handle);
    }

    /// Simulates a crash: copies the files of the running store, closes the store, and keeps the copy for the restart.
    pub async fn kill(&mut self, id: StoreId) {
        self.switch.up.lock().remove(&id);
        let copy = tempfile::tempdir().unwrap();
        let (from, to) = (self.dirs[&id].1.clone(), copy.path().join("store"));
        copy_dir(&from, &to);
        let store = self.stores.remove(&id).unwrap();
        close(store).await;
        self.dirs.insert(id, (copy, to));
    }

    /// Blocks each thread of a store that sends a Raft message, until the result is dropped.
    pub fn block_sends(&self, id: StoreId) -> Sender<()> {
        let (release, released) = bounded(0);
        self.switch.blocked.lock().insert(id, released);
        release
    }

    pub fn handle(&self, id: StoreId) -> StoreHandle {
        self.switch.up.lock()[&id].clone()
    }

    pub fn handles(&self) -> Vec<StoreHandle> {
        self.switch.up.lock().values().cloned().collect()
    }

    pub async fn write(&self, write: Write) {
        self.write_in(USER, write).await;
    }

    pub async fn write_in(&self, range: RangeId, write: Write) {
        write_to(&self.handles(), range, write).await;
    }

    pub async fn get_in(&self, range: RangeId, key: &str) -> Option<String> {
        get_from(&self.handles(), range, key).await
    }

    pub async fn get(&self, key: &str) -> Option<String> {
        self.get_in(USER, key).await
    }

    /// Sends a command to the range's leader, without retrying.
    pub async fn admin(&self, range: RangeId, command: Command) -> Result<RangeReply, RangeError> {
        self.leader_of(range).await.request(RangeRequest { range, ..request(command) }).await
    }

    /// Changes the range's replicas until they are on exactly `stores`.
    pub async fn move_to(&self, range: RangeId, stores: &[u64]) {
        let moved = async {
            loop {
                let leader = self.leader_of(range).await;
                let Some(status) = leader.inspect_range(range).await else { continue };
                let mut on: Vec<_> = status.descriptor.replicas.iter().map(|replica| replica.store.0).collect();
                on.sort_unstable();
                if on == stores && !status.descriptor.is_joint() {
                    return;
                }
                let voters = stores.iter().copied().map(StoreId).collect();
                let target = ConfTarget { voters, learners: Default::default() };
                let generation = status.descriptor.generation;
                let _ = self.admin(range, Command::Admin(Admin::ChangeReplicas { generation, target })).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, moved).await.unwrap();
    }

    /// Splits `range` at the user key `key`, and returns the descriptor of the right-hand range.
    pub async fn split(&self, range: RangeId, key: &str, right: u64) -> RangeDescriptor {
        let (key, right) = (keys::user(key.as_bytes()), RangeId(right));
        let attempts = async {
            loop {
                let leader = self.leader_of(range).await;
                // An attempt that returned an error may still have taken effect.
                if let Some(there) = leader.inspect_range(right).await {
                    return there.descriptor;
                }
                let Some(status) = leader.inspect_range(range).await else { continue };
                let split = Admin::Split {
                    generation: status.descriptor.generation,
                    key: key.clone(),
                    right,
                    expiry: SplitExpiry::NONE,
                };
                let _ = self.admin(range, Command::Admin(split)).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, attempts).await.unwrap()
    }

    /// Runs a consistency check, and asserts that all replicas of the range have the same hash.
    pub async fn compare(&self, range: RangeId, check: u64) {
        let mut check = CheckId(check);
        let checked = async {
            while self.admin(range, Command::Admin(Admin::Check { check })).await.is_err() {
                // The failed attempt may still have taken effect, so use a new check id.
                check.0 += 1000;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, checked).await.unwrap();
        let descriptor = self.leader_of(range).await.inspect_range(range).await.unwrap().descriptor;
        let mut hashes = Vec::new();
        for handle in self.handles() {
            if descriptor.on_store(handle.store()).is_some() {
                let deadline = handle.clock().mono() + TIMEOUT;
                hashes.push(handle.hash(range, check, deadline).await.unwrap().hash);
            }
        }
        assert!(hashes.iter().all(|hash| hash.hash == hashes[0].hash), "{range}: {hashes:?}");
        assert_eq!(hashes.len(), descriptor.replicas.len());
    }

    /// Returns the store that leads the user range.
    pub async fn leader(&self) -> StoreId {
        self.leader_of(USER).await.store()
    }

    /// Waits until a store leads `range`, and returns it.
    pub async fn leader_of(&self, range: RangeId) -> StoreHandle {
        let found = async {
            loop {
                for handle in self.handles() {
                    if handle.inspect_range(range).await.is_some_and(|status| status.leads) {
                        return handle;
                    }
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, found).await.unwrap()
    }

    pub async fn drain(&self, id: StoreId, time: Duration) -> bool {
        let handle = self.handle(id);
        handle.drain(handle.clock().mono() + time).await
    }

    /// Waits until all replicas of the user range have the same applied index, and returns their checksums.
    pub async fn settle(&self) -> Vec<u64> {
        let settled = async {
            loop {
                let mut found = Vec::new();
                for handle in self.handles() {
                    found.extend(handle.inspect_range(USER).await.map(|status| (status.applied, status.checksum)));
                }
                if found.len() == self.handles().len() && found.iter().all(|(applied, _)| *applied == found[0].0) {
                    return found.into_iter().map(|(_, checksum)| checksum).collect();
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, settled).await.unwrap()
    }

    pub async fn close(&mut self) {
        self.switch.up.lock().clear();
        for (_, store) in std::mem::take(&mut self.stores) {
            close(store).await;
        }
    }
}

/// Reads every file under `dir` except lock files.
fn files(dir: &Path, into: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            files(&entry.path(), into);
        } else if entry.file_name() != "LOCK"
            // A file that was deleted concurrently is skipped. It will also be absent from the next pass.
            && let Ok(content) = std::fs::read(entry.path())
        {
            into.insert(entry.path(), content);
        }
    }
}

/// Copies a point-in-time image of a directory that is being written. A single pass could see files from different
/// moments, so the directory is read until two passes agree.
pub fn copy_dir(from: &Path, to: &Path) {
    let read = || {
        let mut found = BTreeMap::new();
        files(from, &mut found);
        found
    };
    let mut last = read();
    let same = loop {
        let next = read();
        if next == last {
            break next;
        }
        last = next;
    };
    for (path, content) in same {
        let target = to.join(path.strip_prefix(from).unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::write(target, content).unwrap();
    }
}
