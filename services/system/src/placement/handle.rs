//! The interface through which the rest of a node reaches its placement driver.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{ClusterSnapshot, Config, Driver, HotRange, Member, RangePage, RangeQuery, Status};
use flotilla_types::{KeySpan, RangeDescriptor};
use futures::channel::{mpsc, oneshot};
use parking_lot::Mutex;
use thiserror::Error;

use super::{Host, config, until};
use crate::SystemError;
use crate::policies::derived;

/// Maximum number of requests that wait for the runner.
const QUEUE_MAX: usize = 64;
/// Interval at which the progress of a scatter is checked.
const SCATTER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A request to the placement driver failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DriverError {
    /// This node does not lead the system range. Retry on the node that does.
    #[error("this node does not lead the system range")]
    NotDriver,
    /// The driver has just started. Retry shortly.
    #[error("the driver has just started and has not heard from all nodes yet")]
    NotReady,
    /// The driver's queue is full. Retry shortly.
    #[error("too many requests are waiting for the driver")]
    Busy,
    /// The deadline passed before the driver responded.
    #[error("the driver did not respond in time")]
    TimedOut,
    /// The deadline passed before a scatter finished. The driver continues with it.
    #[error("{remaining} of {ranges} ranges are still being scattered: see `flotilla placement status`")]
    Scattering {
        /// The number of unfinished ranges.
        remaining: usize,
        /// The number of ranges in the span.
        ranges: usize,
    },
    /// The system keyspace or the addressing records could not be read.
    #[error(transparent)]
    Record(#[from] SystemError),
}

/// The result of a scatter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scattered {
    /// The number of ranges that overlap the span.
    pub ranges: usize,
    /// How many of them the driver skipped, because they are unavailable or their moves kept failing.
    pub skipped: usize,
}

/// Reads the driver between two steps. The second argument is the monotonic time.
pub(super) type Query = Box<dyn FnOnce(&Driver, Duration) + Send>;
/// Receives the result of the next read of the configuration.
pub(super) type Reloaded = oneshot::Sender<Result<(), SystemError>>;

/// A message to the runner. A runner without a driver drops it, which closes its response channel.
pub(super) enum Request {
    /// Check the leadership and reread the configuration.
    Wake,
    Reload(Reloaded),
    Query(Query),
    /// Start a scatter, and then run the query.
    Scatter(KeySpan, Vec<RangeDescriptor>, Query),
}

/// Sends requests to this node's [`Runner`](super::Runner). Cloning is cheap. Deadlines are on the router's clock.
#[derive(Clone)]
pub struct PlacementHandle {
    host: Arc<dyn Host>,
    router: Router,
    /// Shared rather than cloned, because every clone of a sender raises the channel's capacity.
    requests: Arc<Mutex<mpsc::Sender<Request>>>,
}

impl PlacementHandle {
    pub(super) fn new(host: Arc<dyn Host>, router: Router) -> (Self, mpsc::Receiver<Request>) {
        let (sender, requests) = mpsc::channel(QUEUE_MAX);
        (Self { host, router, requests: Arc::new(Mutex::new(sender)) }, requests)
    }

    /// Tells the runner that this store may have become the leader of the system range, or that the configuration has
    /// changed. Never blocks. Without the call, the runner finds out within a few seconds.
    pub fn wake(&self) {
        // A full queue wakes the runner too.
        let _ = self.send(Request::Wake);
    }

    /// Reads the current configuration. Works on any node.
    ///
    /// # Errors
    /// Fails if the system range is unavailable or a record is corrupt.
    pub async fn config(&self, deadline: Duration) -> Result<Config, SystemError> {
        config::read(self.host.as_ref(), &self.router, &mut derived::Snapshot::default(), deadline).await
    }

    /// Reads the current members, ordered by store id. Works on any node.
    ///
    /// # Errors
    /// Fails if the system range is unavailable or a record is corrupt.
    pub async fn members(&self, deadline: Duration) -> Result<Vec<Member>, SystemError> {
        config::members(self.host.as_ref(), &self.router, deadline).await
    }

    /// Waits until the driver has a configuration that was read after this call began.
    ///
    /// # Errors
    /// See [`DriverError`].
    pub async fn reload(&self, deadline: Duration) -> Result<(), DriverError> {
        let (sender, response) = oneshot::channel();
        Ok(self.call(Request::Reload(sender), response, deadline).await??)
    }

    /// Runs `read` between two steps of the driver, with the monotonic time. The driver waits meanwhile.
    ///
    /// # Errors
    /// Returns `NotDriver`, `Busy` or `TimedOut`.
    pub async fn query<T: Send + 'static>(
        &self,
        deadline: Duration,
        read: impl FnOnce(&Driver, Duration) -> T + Send + 'static,
    ) -> Result<T, DriverError> {
        let (query, response) = with_response(read);
        self.call(Request::Query(query), response, deadline).await
    }

    /// Returns the driver's status, even if it is not ready.
    ///
    /// # Errors
    /// Returns `NotDriver`, `Busy` or `TimedOut`.
    pub async fn status(&self, deadline: Duration) -> Result<Status, DriverError> {
        self.query(deadline, |driver, now| driver.status(now)).await
    }

    /// Returns up to `limit` of the busiest ranges, and of those that cannot be split.
    ///
    /// # Errors
    /// See [`DriverError`].
    pub async fn hot_ranges(&self, limit: usize, deadline: Duration) -> Result<Vec<HotRange>, DriverError> {
        self.query_when_ready(deadline, move |driver| driver.hot_ranges(limit)).await
    }

    /// Returns the page of ranges that `query` selects.
    ///
    /// # Errors
    /// See [`DriverError`].
    pub async fn list_ranges(&self, query: RangeQuery, deadline: Duration) -> Result<RangePage, DriverError> {
        self.query_when_ready(deadline, move |driver| driver.list_ranges(&query)).await
    }

    /// Returns a copy of the driver's view of the cluster.
    ///
    /// # Errors
    /// See [`DriverError`].
    pub async fn snapshot(&self, deadline: Duration) -> Result<ClusterSnapshot, DriverError> {
        self.query_when_ready(deadline, Driver::snapshot).await
    }

    /// Scatters the ranges that overlap `span`, and waits until that has finished.
    ///
    /// # Errors
    /// See [`DriverError`]. After `NotDriver`, the next driver does not continue the scatter.
    pub async fn scatter(&self, span: KeySpan, deadline: Duration) -> Result<Scattered, DriverError> {
        self.query_when_ready(deadline, |_| ()).await?;
        let descriptors = self.router.ranges(&span, deadline).await.map_err(SystemError::from)?;
        let ranges = descriptors.len();
        let scattered = span.clone();
        let (query, response) = with_response(move |driver, _| driver.scattering(&scattered));
        let mut remaining = self.call(Request::Scatter(span.clone(), descriptors, query), response, deadline).await?;
        while remaining > 0 {
            if self.router.clock().mono() + 2 * SCATTER_POLL_INTERVAL >= deadline {
                return Err(DriverError::Scattering { remaining, ranges });
            }
            self.router.clock().sleep(SCATTER_POLL_INTERVAL).await;
            // A driver that is not ready has replaced the one that received the request.
            let span = span.clone();
            match self.query_when_ready(deadline, move |driver| driver.scattering(&span)).await {
                Ok(count) => remaining = count,
                Err(DriverError::Busy | DriverError::TimedOut) => {}
                Err(error) => return Err(error),
            }
        }
        let skipped = self.query_when_ready(deadline, move |driver| driver.skipped_by_scatter(&span)).await?;
        Ok(Scattered { ranges, skipped })
    }

    async fn query_when_ready<T: Send + 'static>(
        &self,
        deadline: Duration,
        read: impl FnOnce(&Driver) -> T + Send + 'static,
    ) -> Result<T, DriverError> {
        let result = self.query(deadline, |driver, now| driver.status(now).ready.then(|| read(driver))).await?;
        result.ok_or(DriverError::NotReady)
    }

    async fn call<T>(
        &self,
        request: Request,
        response: oneshot::Receiver<T>,
        deadline: Duration,
    ) -> Result<T, DriverError> {
        self.send(request)?;
        until(&self.router, deadline, response).await.ok_or(DriverError::TimedOut)?.map_err(|_| DriverError::NotDriver)
    }

    fn send(&self, request: Request) -> Result<(), DriverError> {
        let sent = self.requests.lock().try_send(request);
        sent.map_err(|error| if error.is_full() { DriverError::Busy } else { DriverError::NotDriver })
    }
}

/// Wraps `read` in a query that sends its result to the returned receiver, and is skipped if the caller has given up.
fn with_response<T: Send + 'static>(
    read: impl FnOnce(&Driver, Duration) -> T + Send + 'static,
) -> (Query, oneshot::Receiver<T>) {
    let (sender, response) = oneshot::channel();
    let query = move |driver: &Driver, now| {
        if !sender.is_canceled() {
            let _ = sender.send(read(driver, now));
        }
    };
    (Box::new(query), response)
}
