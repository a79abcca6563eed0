//! Connects [`flotilla_backup`] to directories, buckets and key files, and runs its requests on the thread of the
//! jobs.
//!
//! Every access to a storage is limited in time and size. A failure is [`StorageError::Transient`] if it can end
//! without an operator, and a job then retries. No error quotes a rejected URL or the body of a response, because both
//! can contain credentials.

mod bucket;
mod directory;
mod http;
mod key;
mod location;
mod peer_service;
mod remote;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_backup::{
    BackupConfig, BackupKey, BackupLocation, BackupServices, Backups, Observation, Storage, StorageError,
    StorageFuture, StorageProvider,
};
use flotilla_sql_lite::Engine;
use flotilla_system::placement::PlacementHandle;
use flotilla_types::{ClusterId, NodeId};
use futures::future::BoxFuture;
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use self::bucket::Buckets;
use self::directory::Directory;
pub(crate) use self::location::Location;
pub(crate) use self::peer_service::peer_service;
use self::remote::{RemoteDirectory, TaskClient};
use crate::peer::Peers;
use crate::system::System;

/// Time limit for one request to a storage, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// A larger file is not read into memory. The files of a backup have a few MiB.
const FILE_BYTES_MAX: u64 = 128 << 20;
/// The size of a message between nodes that holds one file.
const MESSAGE_BYTES_MAX: usize = FILE_BYTES_MAX as usize + (1 << 20);
/// The number of files in one listing. A backup of this many files holds about 16 TiB.
const LISTED_FILES_MAX: usize = 4 << 20;
/// The number of threads that access directories. A hung network file system blocks no more than these.
const DISK_THREADS_MAX: usize = 64;

/// This node's access to backups. Cloning is cheap.
#[derive(Clone)]
pub struct NodeBackups {
    pub(crate) service: Backups,
    provider: Arc<Provider>,
    job_runtime: Handle,
}

impl NodeBackups {
    pub(crate) fn new(
        cluster: ClusterId,
        system: &System,
        placement: &PlacementHandle,
        sql: &Engine,
        peers: &Arc<Peers>,
        memory_bytes: usize,
        job_runtime: Handle,
    ) -> Self {
        let System { router, jobs, events, .. } = system.clone();
        let disk_threads = Arc::new(Semaphore::new(DISK_THREADS_MAX));
        let (node, peers) = (events.node(), Arc::clone(peers));
        let task_client = Arc::new(TaskClient { node, peers: Arc::clone(&peers) });
        let provider = Arc::new(Provider { node, peers, disk_threads, buckets: Buckets::default() });
        let services = BackupServices {
            storage: Arc::clone(&provider) as _,
            peers: task_client,
            sql: sql.restore_catalog(),
            placement: Some(placement.clone()),
        };
        let config = BackupConfig::within_memory(memory_bytes);
        let service = Backups::new(router, jobs, events, cluster, services, config);
        Self { service, provider, job_runtime }
    }

    /// Runs `request` on the thread of the jobs, where its TLS handshakes and its decoding delay no heartbeats.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        request: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, JoinError> {
        AbortOnDropHandle::new(self.job_runtime.spawn(request)).await
    }
}

struct Provider {
    node: NodeId,
    peers: Arc<Peers>,
    disk_threads: Arc<Semaphore>,
    buckets: Buckets,
}

impl StorageProvider for Provider {
    fn open<'a>(&'a self, url: &'a str) -> StorageFuture<'a, Arc<dyn Storage>> {
        Box::pin(async move {
            let location = Location::parse(url)?;
            let url = location.to_string();
            let storage: Arc<dyn Storage> = match location {
                Location::NodeLocal(node, _) if node != self.node => {
                    Arc::new(RemoteDirectory::open(&self.peers, node, url).await?)
                }
                Location::Directory(root) | Location::NodeLocal(_, root) => {
                    Arc::new(Directory::open(root, url, Arc::clone(&self.disk_threads)).await?)
                }
                Location::Bucket(location) => Arc::new(self.buckets.open(location).await?),
            };
            Ok(storage)
        })
    }

    fn read_key<'a>(&'a self, path: &'a str, url: &'a str) -> StorageFuture<'a, BackupKey> {
        let backups = match Location::parse(url) {
            Ok(Location::Directory(root) | Location::NodeLocal(_, root)) => Some(root),
            _ => None,
        };
        let file = PathBuf::from(path);
        let read = move || key::read(&file, backups.as_deref());
        Box::pin(bounded("read the key", path, on_disk_thread(&self.disk_threads, read)))
    }

    fn random(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        SystemRandom::new().fill(&mut bytes).expect("the operating system provides random numbers");
        bytes
    }

    fn observe_on_peers<'a>(
        &'a self,
        location: &'a BackupLocation,
        path: &'a str,
    ) -> BoxFuture<'a, Vec<(NodeId, Result<Observation, StorageError>)>> {
        Box::pin(async move {
            let mut results = remote::observe_on_peers(&self.peers, self.node, location, path).await;
            // Only a plain directory needs another node to confirm it.
            if !matches!(Location::parse(&location.url), Ok(Location::Directory(_))) {
                results.retain(|(_, result)| !matches!(result, Err(StorageError::Transient(_))));
            }
            results
        })
    }
}

/// Runs `work` on a thread that may block, once fewer than [`DISK_THREADS_MAX`] do.
async fn on_disk_thread<T: Send + 'static>(
    threads: &Arc<Semaphore>,
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let permit = Arc::clone(threads).acquire_owned().await.expect("the semaphore is never closed");
    let task = tokio::task::spawn_blocking(move || {
        // The thread holds the permit, because it continues after a timeout.
        let _permit = permit;
        work()
    });
    task.await.map_err(|error| Failure::transient(error.to_string()))?
}

/// The cause of a failed request to a storage.
#[derive(Debug)]
struct Failure {
    cause: String,
    is_transient: bool,
}

impl Failure {
    fn permanent(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), is_transient: false }
    }

    fn transient(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), is_transient: true }
    }
}

/// Runs `request` with a time limit, and adds the action, such as `read LATEST`, and the URL to its error.
async fn bounded<T>(
    action: &str,
    url: &str,
    request: impl Future<Output = Result<T, Failure>>,
) -> Result<T, StorageError> {
    let timed_out = |_| Err(Failure::transient(format!("no response within {REQUEST_TIMEOUT:?}")));
    timeout(REQUEST_TIMEOUT, request).await.unwrap_or_else(timed_out).map_err(|Failure { cause, is_transient }| {
        let message = format!("cannot {action} in {url}: {cause}");
        if is_transient { StorageError::Transient(message) } else { StorageError::Permanent(message) }
    })
}

fn check_file_size(bytes: u64) -> Result<(), Failure> {
    if bytes > FILE_BYTES_MAX {
        return Err(Failure::permanent(format!("it has {bytes} bytes, but the limit is {FILE_BYTES_MAX}")));
    }
    Ok(())
}

fn check_file_count(count: usize) -> Result<(), Failure> {
    if count > LISTED_FILES_MAX {
        return Err(Failure::permanent(format!("it has more than {LISTED_FILES_MAX} files")));
    }
    Ok(())
}
