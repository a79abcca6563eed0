//! Backup storage in memory, with fault injection. Several simulated clusters can share it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_backup::{
    BackupKey, BackupLocation, FileSizes, Observation, Storage, StorageError, StorageFuture, StorageProvider, observe,
};
use flotilla_kv::Clock;
use flotilla_types::NodeId;
use futures::channel::oneshot;
use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};

/// The only URL that can be opened.
pub(crate) const URL: &str = "memory://backups";
const LATENCY: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Get,
    Put,
    List,
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The request fails with a transient error, and has no effect.
    LoseRequest,
    /// The request takes effect, and then fails with a transient error.
    LoseResponse,
    /// The request fails with a permanent error.
    Deny,
    /// The request waits for [`MemoryStorage::heal`].
    Block,
}

pub(super) type Files = BTreeMap<String, Bytes>;
type FaultRule = Box<dyn FnMut(Operation, &str) -> Option<Fault> + Send>;

#[derive(Default)]
struct Bucket {
    files: Files,
    /// The files of the stores that do not see `files`.
    local_files: BTreeMap<u64, Files>,
    /// The content of the key file, by store. The path of the file does not matter.
    keys: BTreeMap<u64, String>,
    /// The stores that do not respond to their peers.
    silent: BTreeSet<u64>,
    /// Stands in for random numbers.
    counter: u64,
    rule: Option<FaultRule>,
    /// Dropping a sender lets its request continue.
    blocked: Vec<oneshot::Sender<()>>,
    /// The requests that took effect, each with its store.
    executed: Vec<(Operation, String, u64)>,
}

/// The test's handle to the files. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct MemoryStorage(Arc<Mutex<Bucket>>);

pub(super) fn is_data(path: &str) -> bool {
    path.ends_with(".data")
}

impl MemoryStorage {
    fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.0.lock()
    }

    /// Returns the interface for `store`, which has this clock.
    pub(crate) fn provider(&self, store: u64, clock: &Arc<dyn Clock>) -> Arc<dyn StorageProvider> {
        Arc::new(Connection { storage: self.clone(), store, clock: Arc::clone(clock) })
    }

    pub(super) fn files(&self) -> Files {
        self.bucket().files.clone()
    }

    /// Returns the manifests, index files and data files.
    pub(super) fn backup_files(&self) -> Files {
        self.files()
            .into_iter()
            .filter(|(path, _)| path.starts_with("data/") || path.starts_with("manifests/"))
            .collect()
    }

    /// Gives `store` a directory of its own with `files`, or the shared one again if that is `None`.
    pub(super) fn set_local_files(&self, store: u64, files: Option<Files>) {
        let mut bucket = self.bucket();
        bucket.local_files.remove(&store);
        bucket.local_files.extend(files.map(|files| (store, files)));
    }

    /// Replaces the key file of `store`, or deletes it if `key` is `None`.
    pub(super) fn set_key(&self, store: u64, key: Option<&str>) {
        let mut bucket = self.bucket();
        bucket.keys.remove(&store);
        bucket.keys.extend(key.map(|key| (store, key.to_owned())));
    }

    pub(super) fn set_silent(&self, stores: &[u64]) {
        self.bucket().silent = stores.iter().copied().collect();
    }

    pub(super) fn set_files(&self, files: Files) {
        self.bucket().files = files;
    }

    /// Lets `rule` choose the fault of each later request from its operation and path.
    pub(super) fn inject(&self, rule: impl FnMut(Operation, &str) -> Option<Fault> + Send + 'static) {
        self.bucket().rule = Some(Box::new(rule));
    }

    /// Lets `operation` succeed on `count` more data files, and gives it `fault` on all later ones.
    pub(super) fn inject_after(&self, operation: Operation, count: usize, fault: Fault) {
        let mut allowed = 0..count;
        self.inject(move |other, path| {
            (other == operation && is_data(path) && allowed.next().is_none()).then_some(fault)
        });
    }

    /// Ends all faults, and lets the blocked requests continue.
    pub(super) fn heal(&self) {
        let mut bucket = self.bucket();
        bucket.rule = None;
        bucket.blocked.clear();
    }

    /// Returns the number of requests that are blocked now.
    pub(super) fn blocked(&self) -> usize {
        self.bucket().blocked.iter().filter(|request| !request.is_canceled()).count()
    }

    /// Returns how often `operation` has been executed on a data file.
    pub(super) fn data_requests(&self, operation: Operation) -> usize {
        self.bucket().executed.iter().filter(|(other, path, _)| *other == operation && is_data(path)).count()
    }

    /// Returns how many bytes of the existing data files each of the stores 1 to 3 has transferred with `operation`.
    pub(super) fn data_bytes_by_store(&self, operation: Operation) -> [usize; 3] {
        let bucket = self.bucket();
        [1, 2, 3].map(|store| {
            let own = bucket.executed.iter().filter(|it| it.0 == operation && is_data(&it.1) && it.2 == store);
            own.filter_map(|(_, path, _)| bucket.files.get(path)).map(Bytes::len).sum()
        })
    }
}

#[derive(Clone)]
struct Connection {
    storage: MemoryStorage,
    store: u64,
    clock: Arc<dyn Clock>,
}

impl Connection {
    fn request<'a, T>(
        &'a self,
        operation: Operation,
        path: &'a str,
        execute: impl FnOnce(&mut Files) -> T + Send + 'a,
    ) -> StorageFuture<'a, T> {
        Box::pin(async move {
            self.clock.sleep(LATENCY).await;
            let timeout = || StorageError::Transient(format!("the request for {path} timed out"));
            let fault = self.storage.bucket().rule.as_mut().and_then(|rule| rule(operation, path));
            match fault {
                Some(Fault::LoseRequest) => return Err(timeout()),
                Some(Fault::Deny) => return Err(StorageError::Permanent(format!("access to {path} is denied"))),
                Some(Fault::Block) => {
                    let (sender, released) = oneshot::channel();
                    self.storage.bucket().blocked.push(sender);
                    released.await.unwrap_err();
                }
                Some(Fault::LoseResponse) | None => {}
            }
            let mut bucket = self.storage.bucket();
            bucket.executed.push((operation, path.to_owned(), self.store));
            let Bucket { files, local_files, .. } = &mut *bucket;
            let response = execute(local_files.get_mut(&self.store).unwrap_or(files));
            if fault == Some(Fault::LoseResponse) { Err(timeout()) } else { Ok(response) }
        })
    }
}

impl StorageProvider for Connection {
    fn open<'a>(&'a self, url: &'a str) -> StorageFuture<'a, Arc<dyn Storage>> {
        let storage: Arc<dyn Storage> = Arc::new(self.clone());
        let result =
            if url == URL { Ok(storage) } else { Err(StorageError::InvalidUrl(format!("{url} is not {URL}"))) };
        Box::pin(std::future::ready(result))
    }

    fn read_key<'a>(&'a self, path: &'a str, _: &'a str) -> StorageFuture<'a, BackupKey> {
        let key = self.storage.bucket().keys.get(&self.store).and_then(|text| BackupKey::parse(text.as_bytes()));
        Box::pin(std::future::ready(key.ok_or_else(|| StorageError::Permanent(format!("cannot read {path}")))))
    }

    fn random(&self) -> [u8; 32] {
        let (mut bucket, mut bytes) = (self.storage.bucket(), [0; 32]);
        bucket.counter += 1;
        bytes[..8].copy_from_slice(&bucket.counter.to_be_bytes());
        // Collections in different storages get different ids.
        bytes[8..16].copy_from_slice(&self.clock.mono().as_secs().to_be_bytes());
        bytes
    }

    fn observe_on_peers<'a>(
        &'a self,
        location: &'a BackupLocation,
        path: &'a str,
    ) -> BoxFuture<'a, Vec<(NodeId, Result<Observation, StorageError>)>> {
        let observe_on = move |store: u64| async move {
            let is_silent = self.storage.bucket().silent.contains(&store);
            if is_silent {
                return (NodeId(store), Err(StorageError::Transient("no response".to_owned())));
            }
            let provider = self.storage.provider(store, &self.clock);
            (NodeId(store), observe(&provider, location, path).await)
        };
        Box::pin(join_all((1..=3).filter(|store| *store != self.store).map(observe_on)))
    }
}

impl Storage for Connection {
    fn url(&self) -> &str {
        URL
    }

    fn get<'a>(&'a self, path: &'a str) -> StorageFuture<'a, Option<Bytes>> {
        self.request(Operation::Get, path, move |files| files.get(path).cloned())
    }

    fn put<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.request(Operation::Put, path, move |files| drop(files.insert(path.to_owned(), content)))
    }

    fn put_if_absent<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.request(Operation::Put, path, move |files| {
            files.entry(path.to_owned()).or_insert(content);
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, FileSizes> {
        self.request(Operation::List, directory, move |files| {
            let name =
                |path: &str| Some(path.rsplit_once('/').filter(|(parent, _)| *parent == directory)?.1.to_owned());
            files.iter().filter_map(|(path, content)| Some((name(path)?, content.len() as u64))).collect()
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> StorageFuture<'a, ()> {
        self.request(Operation::Delete, path, move |files| drop(files.remove(path)))
    }
}
