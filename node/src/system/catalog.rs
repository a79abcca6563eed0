//! This process's copy of the users, roles and grants.
//!
//! Requests are checked against the copy, without a read. [`CatalogCache::follow`] compares its version with the stored
//! one every two seconds, so a revocation takes effect everywhere within that time plus the duration of the read.
//! New privileges have no such delay: before a request is rejected, [`CatalogCache::refresh`] updates the copy.
//!
//! HAZARD: while the system range is unreachable, the last copy stays in effect, however old it is. A node that is cut
//! off from that range thus keeps serving its other ranges, and learns of a revocation only when it is reconnected.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use flotilla_kv::Router;
use flotilla_system::SystemError;
use flotilla_system::auth::{self, Catalog};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{OwnChanges, POLL_INTERVAL, READ_TIMEOUT, STARTUP_POLL_INTERVAL};

/// Minimum time from the start of one read to the start of the next. It bounds the load that rejected requests can put
/// on the system range.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Maximum time that [`CatalogCache::refresh`] waits.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// The most recent [`Catalog`] that this process has seen. It never goes back to an older one.
pub struct CatalogCache {
    catalog: ArcSwap<Catalog>,
    changes: watch::Sender<()>,
    /// Makes [`CatalogCache::follow`] read without waiting for the poll interval.
    wanted: Notify,
    /// The number of reads that have begun.
    begun: AtomicU64,
    last_read: watch::Sender<Read>,
    /// Limits the changes to the catalog that users without the role `admin` make.
    pub(crate) own_changes: OwnChanges,
}

/// A finished attempt to read the catalog.
#[derive(Clone, Copy, Default)]
struct Read {
    /// Counts from 1.
    number: u64,
    succeeded: bool,
}

impl CatalogCache {
    /// Returns a cache that knows only the built-in users until [`CatalogCache::follow`] runs.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            catalog: ArcSwap::from_pointee(Catalog::builtin()),
            changes: watch::Sender::new(()),
            wanted: Notify::new(),
            begun: AtomicU64::new(0),
            last_read: watch::Sender::default(),
            own_changes: OwnChanges::default(),
        })
    }

    /// Returns the catalog in effect, without locking. Clone the `Arc` to keep it across an `await`.
    pub fn current(&self) -> Guard<Arc<Catalog>> {
        self.catalog.load()
    }

    /// Returns a receiver that is notified whenever a new catalog has taken effect.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Waits until the catalog includes all changes that were committed before this call. Concurrent calls share one
    /// read. Returns `false` if the catalog cannot be read within two seconds.
    pub async fn refresh(&self) -> bool {
        // A read that has already begun may have missed a change.
        let begun = self.begun.load(Ordering::SeqCst);
        if begun == 0 {
            return false;
        }
        self.wanted.notify_one();
        let mut reads = self.last_read.subscribe();
        let read = timeout(REFRESH_TIMEOUT, reads.wait_for(|read| read.number > begun)).await;
        matches!(read, Ok(Ok(read)) if read.succeeded)
    }

    /// Returns whether the last attempt to read the catalog has failed, so that a refresh would probably only wait.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.current().is_loaded() && !self.last_read.borrow().succeeded
    }

    /// Puts `catalog` into effect, unless the same or a later version already is.
    pub(crate) fn install(&self, catalog: Catalog) {
        let catalog = Arc::new(catalog);
        // The channel's lock serializes concurrent calls.
        self.changes.send_if_modified(|()| {
            let newer = catalog.supersedes(&self.current());
            if newer {
                metrics::gauge!("flotilla_auth_catalog_version").set(catalog.version() as f64);
                self.catalog.store(catalog);
            }
            newer
        });
    }

    /// Reads the stored catalog if it is newer, and puts it into effect.
    pub(crate) async fn read(&self, router: &Router, deadline: Duration) -> Result<(), SystemError> {
        if let Some(catalog) = auth::read_if_newer(router, &self.catalog.load_full(), deadline).await? {
            self.install(catalog);
        }
        Ok(())
    }

    /// Keeps the cache up to date. Never returns, and must run at most once.
    pub async fn follow(self: Arc<Self>, router: Router) {
        let mut last_error = None;
        loop {
            let (started, number) = (Instant::now(), self.begun.fetch_add(1, Ordering::SeqCst) + 1);
            let error = self.read(&router, router.clock().mono() + READ_TIMEOUT).await.err();
            self.last_read.send_replace(Read { number, succeeded: error.is_none() });
            if let Some(error) = &error {
                metrics::counter!("flotilla_auth_catalog_read_errors_total").increment(1);
                if error.is_transient() {
                    tracing::debug!(%error, "cannot read the users and roles; retrying");
                } else if last_error.as_ref() != Some(error) {
                    tracing::error!(%error, "cannot read the users and roles; changes do not reach this node");
                }
            }
            last_error = error;
            let interval = if self.current().is_loaded() { POLL_INTERVAL } else { STARTUP_POLL_INTERVAL };
            let _ = timeout_at(started + interval, self.wanted.notified()).await;
            sleep_until(started + READ_INTERVAL_MIN).await;
        }
    }
}
