//! Connects [`flotilla_backup`] to directories and S3 buckets, and runs its requests on the thread of the jobs.
//!
//! Every access to a storage is limited in time and size. A failure is [`StorageError::Transient`] if it can end
//! without an operator, and a job then retries. No error quotes a rejected URL or the body of a response, because both
//! can contain credentials.

mod bucket;
mod directory;
mod http;
mod location;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use flotilla_backup::{BackupConfig, Backups, Storage, StorageError, StorageFuture, StorageProvider};
use flotilla_sql_lite::Engine;
use flotilla_types::ClusterId;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use self::bucket::Bucket;
use self::directory::Directory;
pub(crate) use self::location::Location;
use crate::system::System;

/// Time limit for one request to a storage, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// A larger file is not read into memory. The files of a backup have a few MiB.
const FILE_BYTES_MAX: u64 = 128 << 20;
/// The number of files in one listing. A backup of this many files holds about 16 TiB.
const LISTED_FILES_MAX: usize = 4 << 20;
/// The number of threads that access directories. A hung network file system blocks no more than these.
const DISK_THREADS_MAX: usize = 64;

/// This node's access to backups. Cloning is cheap.
#[derive(Clone)]
pub struct NodeBackups {
    pub(crate) service: Backups,
    job_runtime: Handle,
}

impl NodeBackups {
    pub(crate) fn new(cluster: ClusterId, system: &System, sql: &Engine, job_runtime: Handle) -> Self {
        let System { router, jobs, events, .. } = system.clone();
        let disk_threads = Arc::new(Semaphore::new(DISK_THREADS_MAX));
        let provider = Arc::new(Provider { disk_threads, had_credentials: AtomicBool::new(false) });
        let (catalog, config) = (sql.restore_catalog(), BackupConfig::default());
        Self { service: Backups::new(router, jobs, events, cluster, provider, catalog, config), job_runtime }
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
    disk_threads: Arc<Semaphore>,
    /// Whether this node has ever obtained credentials for S3.
    had_credentials: AtomicBool,
}

impl StorageProvider for Provider {
    fn open<'a>(&'a self, url: &'a str) -> StorageFuture<'a, Arc<dyn Storage>> {
        Box::pin(async move {
            let storage: Arc<dyn Storage> = match Location::parse(url)? {
                Location::Directory(root) => Arc::new(Directory::open(root, Arc::clone(&self.disk_threads)).await?),
                Location::Bucket(location) => Arc::new(Bucket::open(location, &self.had_credentials).await?),
            };
            Ok(storage)
        })
    }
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
