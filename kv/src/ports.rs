//! The router's interfaces to its environment: network, background tasks, time and temporary files. The node and the
//! simulator each provide them.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use flotilla_types::budget::Consumer;
use flotilla_types::{
    Change, ClockError, GatewayId, Generation, PeerStatus, RangeDescriptor, RangeError, RangeReply, RangeRequest,
    StoreId, Timestamp, nanoseconds,
};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use thiserror::Error;

/// Delivers range requests to stores.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request to a store, which may be the local one, and waits for the response.
    ///
    /// The router drops the future when the attempt times out. The request may still be executed after that. A
    /// transport postpones that timeout by reporting a slow transfer to `progress`.
    ///
    /// `RangeNotFound` must be returned only after this node's clock has been forwarded to that of the response.
    fn send(
        &self,
        to: StoreId,
        request: RangeRequest,
        progress: AttemptProgress,
    ) -> BoxFuture<'static, Result<RangeReply, SendError>>;

    /// Sends a request like [`Self::send`], but to the node `via`, which passes it to [`relay`](crate::relay()) for the
    /// store `to`. Both hops carry clock readings. Fails with `NotSent` if `via` is too old to relay.
    fn relay(
        &self,
        via: StoreId,
        to: StoreId,
        request: RangeRequest,
        progress: AttemptProgress,
    ) -> BoxFuture<'static, Result<RangeReply, SendError>>;

    /// Returns the state of the connection to every other store, ordered by store id.
    fn peers(&self) -> Vec<PeerStatus>;

    /// Returns the stores that `registry` lists, without the local one and those that were removed from the cluster.
    /// `registry` is the value of the key `keys::registry`. Returns `None` if it cannot be decoded.
    fn other_stores(&self, registry: Option<&[u8]>) -> Option<Vec<StoreId>>;

    /// Returns the round-trip time to another store, if it has been measured.
    fn round_trip(&self, to: StoreId) -> Option<Duration>;

    /// Returns whether `to` has lost its store liveness support, and has sent nothing to this node since. The transport
    /// ends the requests to a store when that happens, and sends it no more until it responds.
    fn is_silent(&self, _to: StoreId) -> bool {
        false
    }

    /// Returns whether a missing response from `to`, which may be the local store, is merely late: the store has store
    /// liveness support or is known to be running, and the connection to it loses nothing.
    fn is_live(&self, _to: StoreId) -> bool {
        false
    }

    /// Returns the id under which the stores know this process.
    fn gateway_id(&self) -> GatewayId {
        GatewayId::UNKNOWN
    }

    /// Returns the distance to a store: 0 for the local store, and larger the fewer locality tiers the two share.
    fn distance(&self, to: StoreId) -> usize;

    /// Returns whether a store is known to be in another datacenter than this node.
    fn is_remote(&self, to: StoreId) -> bool;

    /// Returns the newest known descriptor of the first range, which holds meta1. If `stale` is set, the router
    /// suspects that generation of being outdated, and the transport asks its peers for a newer one.
    fn root(&self, stale: Option<Generation>) -> BoxFuture<'static, Result<RangeDescriptor, String>>;
}

/// The time until which a transfer delays the response to one attempt. The transport writes it, and the router restarts
/// the attempt's timeout from it. Clones share the value.
#[derive(Debug, Clone)]
pub struct AttemptProgress(Option<Arc<AtomicU64>>);

impl Default for AttemptProgress {
    fn default() -> Self {
        Self(Some(Arc::default()))
    }
}

impl AttemptProgress {
    /// Records nothing, because an attempt at the local store has no transfer.
    pub(crate) const LOCAL: Self = Self(None);

    /// Records that the request, or a message that it or its response may be queued behind, counts as moving until
    /// `until` on [`Clock::mono`]. Other traffic must not be recorded, because it would hide a store that hangs.
    pub fn record(&self, until: Duration) {
        if let Some(latest) = &self.0 {
            latest.fetch_max(nanoseconds(until), Ordering::Relaxed);
        }
    }

    /// Returns the latest recorded time, or `None` if no transfer was recorded.
    #[must_use]
    pub fn until(&self) -> Option<Duration> {
        let nanos = self.0.as_ref()?.load(Ordering::Relaxed);
        (nanos != 0).then(|| Duration::from_nanos(nanos))
    }
}

/// The reason one attempt to send a request produced no reply.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SendError {
    /// The range responded with an error.
    #[error(transparent)]
    Range(#[from] RangeError),
    /// The request never left this node or its relay, so it was definitely not executed.
    #[error("the request was not sent: {0}")]
    NotSent(String),
    /// The request was sent but no response arrived, so its outcome is unknown.
    #[error("no response was received: {0}")]
    Lost(String),
}

/// Runs background work, such as transaction heartbeats and lock cleanup.
pub trait Tasks: Send + Sync + 'static {
    /// Runs `task`, which finishes in bounded time. A node that shuts down waits briefly for it.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Runs `task`, which may last as long as a watch. A node that shuts down drops it without waiting.
    fn spawn_detached(&self, task: BoxFuture<'static, ()>) {
        self.spawn(task);
    }
}

/// A stream that is of no further use after an error, which is given as a message.
pub type FallibleStream<'a, T> = BoxStream<'a, Result<T, String>>;

/// Changes in the order of timestamp and key, each with whether it is the last one of its timestamp.
pub type SortedStream = FallibleStream<'static, (Change, bool)>;

/// Sorts more changes than fit into memory, for a watch that is far behind.
pub trait ChangeSorter: Send + Sync + 'static {
    /// Reads all `pages`, and returns their changes in order. Uses about `memory_bytes` of memory. That and the disk
    /// space are charged to `consumer`, until the future or its result is dropped.
    ///
    /// The future fails if a page does, or if there is not enough memory or disk space.
    fn sort<'a>(
        &'a self,
        pages: FallibleStream<'a, Vec<Change>>,
        consumer: &'a Consumer,
        memory_bytes: usize,
    ) -> BoxFuture<'a, Result<SortedStream, String>>;
}

/// The node's clocks and timers.
pub trait Clock: Send + Sync + 'static {
    /// Returns a hybrid logical clock (HLC) timestamp that may be exposed outside this node.
    ///
    /// # Errors
    /// Fails while the store's durable HLC upper bound is not ahead of the clock: just after startup, or when the log
    /// disk is stalled.
    fn now(&self) -> Result<Timestamp, ClockError>;

    /// Returns for how long the stores have been unable to accept this node's timestamps, because its log disk is
    /// stalled or its clock is not trusted. Returns `None` if neither is the case now.
    fn unusable_for(&self) -> Option<Duration> {
        None
    }

    /// On a dedicated gateway, returns the highest clock reading that has come from a store. On a node, whose own clock
    /// is that of a store, returns [`Timestamp::MAX`].
    fn reached_by_a_store(&self) -> Timestamp {
        Timestamp::MAX
    }

    /// Returns the node's physical wall clock time, to which the maximum clock offset applies.
    fn physical(&self) -> Timestamp;

    /// Returns the monotonic time since an arbitrary fixed instant. Deadlines are expressed on this clock.
    fn mono(&self) -> Duration;

    /// Returns a future that completes after `time`.
    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()>;

    /// Returns a future that completes when [`Self::mono`] has reached `at`.
    fn sleep_until(&self, at: Duration) -> BoxFuture<'static, ()> {
        self.sleep(at.saturating_sub(self.mono()))
    }

    /// Returns the maximum offset between the clocks of any two nodes.
    fn max_offset(&self) -> Duration;

    /// Lets other tasks run, including those whose messages have arrived meanwhile. Call it between the steps of long
    /// work. After a mere [`yield_now`], a runtime may run hundreds of steps before it checks its sockets and timers.
    fn yield_to_io(&self) -> BoxFuture<'static, ()> {
        Box::pin(yield_now())
    }
}

/// Lets the tasks that are ready run first.
pub async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
