//! Backup storage in memory, with fault injection. Several simulated clusters can share it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_backup::{Storage, StorageError, StorageFuture, StorageProvider};
use flotilla_kv::Clock;
use futures::channel::oneshot;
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
    rule: Option<FaultRule>,
    /// Dropping a sender lets its request continue.
    blocked: Vec<oneshot::Sender<()>>,
    executed: Vec<(Operation, String)>,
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

    /// Returns the interface for a node that has this clock.
    pub(crate) fn provider(&self, clock: &Arc<dyn Clock>) -> Arc<dyn StorageProvider> {
        Arc::new(Connection { storage: self.clone(), clock: Arc::clone(clock) })
    }

    pub(super) fn files(&self) -> Files {
        self.bucket().files.clone()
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
        self.bucket().executed.iter().filter(|(other, path)| *other == operation && is_data(path)).count()
    }
}

#[derive(Clone)]
struct Connection {
    storage: MemoryStorage,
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
            bucket.executed.push((operation, path.to_owned()));
            let response = execute(&mut bucket.files);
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

    fn list<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, Vec<String>> {
        self.request(Operation::List, directory, move |files| {
            // The interface promises no order.
            let paths = files.keys().rev().filter_map(|path| path.rsplit_once('/'));
            paths.filter(|(parent, _)| *parent == directory).map(|(_, name)| name.to_owned()).collect()
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> StorageFuture<'a, ()> {
        self.request(Operation::Delete, path, move |files| drop(files.remove(path)))
    }
}
