//! Limits the memory of the messages that a process exchanges with its gRPC and SQL clients
//! (docs/design/adr/0032-progress-and-stalls.md and 0044-shares-and-message-memory.md).
//!
//! ```text
//!  arriving ──────────► decoded and executing ──► response, until it is written to the socket
//!  `network_buffers`    `requests`                `network_buffers`
//!  receive.rs           decoded.rs                send.rs
//! ```
//!
//! Both pools are [`Budget`]s, so each user has a share of them, which handlers reach through a [`ClientMemory`]. A
//! third budget counts open RPCs, whose state includes their tiny messages (connection.rs).
//!
//! Each kind of reservation in `network_buffers` has its own threshold, or *level*, so that a user's bulk transfers
//! cannot starve its other requests:
//!
//! | reservation for | granted while this part of the user's share is unused | otherwise |
//! |---|---|---|
//! | a scan chunk, before it is read | 1/2, and 1/4 with the chunk | the scan reads a small chunk |
//! | a large result of the etcd API | the same | a read is repeated, and a write starts, when there is memory |
//! | any other large result that can be read again | 1/4 | it is dropped, and read again when there is memory |
//! | the next message of a watch, before it is read | 1/4 | the watch waits |
//! | an arriving request, or any other result | its size | the request fails |
//! | a result of up to 1 KiB | nothing | |
//!
//! A stream that moves no data for the stall timeout is ended with `STALLED`. While the pool is short of memory, the
//! timeout of the users who hold much of it is divided by `SHORTAGE_DIVISOR`.

mod connection;
mod decoded;
mod queue;
mod receive;
mod reservation;
mod send;
mod unbuffered;

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use flotilla_proto::reason::Reason;
use flotilla_types::budget::{Budget, Consumer, MemoryTotal, Share};
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use slab::Slab;
use tokio::time::Instant;
use tonic::Status;

use self::connection::Usage;
pub(crate) use self::connection::{ConnectionMemory, Rpc};
pub(super) use self::queue::WaitQueue;
pub(crate) use self::receive::{Decoded, Messages, RequestBody};
pub(crate) use self::receive::{SharedTranscoder, Transcoder};
use self::reservation::Level;
pub(crate) use self::reservation::Reservation;
pub use self::send::RpcResponse;
pub(crate) use self::send::{Encoded, WholeFrames};
pub(super) use self::send::{Reserved, Responses};
pub(super) use self::unbuffered::{Unbuffered, unbuffered_response};
pub(crate) use self::unbuffered::{into_http_response, single_response};
use super::status::{error_status, overloaded};

/// Requests that need up to this much memory are never rejected for it. They are part of the state of their RPC.
const TINY_REQUEST_BYTES: usize = 4 << 10;
/// Results above this size are *large*.
pub(crate) const SMALL_BYTES: usize = 64 << 10;
/// The factor by which a shortage of memory shortens the stall timeout.
const SHORTAGE_DIVISOR: u32 = 30;
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The limits of [`Buffers`].
pub(super) struct BufferLimits {
    /// The size of the pool `network_buffers`, in bytes.
    pub(super) network_bytes: usize,
    /// The size of the pool `requests`, in bytes.
    pub(super) request_bytes: usize,
    /// Maximum number of open RPCs.
    pub(super) rpcs: usize,
    /// Maximum size of an encoded gRPC message, in bytes.
    pub(super) message_bytes: usize,
    /// The time for which a stream may stall while there is no shortage.
    pub(super) stall_timeout: Duration,
}

/// The pools of memory for the messages on the client port and the SQL port. Clones share them.
#[derive(Clone)]
pub struct Buffers(Arc<Pool>);

struct Pool {
    limits: BufferLimits,
    network: Budget,
    requests: Budget,
    rpcs: Budget,
    /// The bytes of the large HTTP/1 requests that have been allowed to arrive. Further ones wait in the kernel.
    uploads: Budget,
    /// Each user has queues of its own, because one that exceeds its share must not block the others.
    queues: Mutex<HashMap<Consumer, Weak<Queues>>>,
    /// The number of results that wait for memory.
    waiting: AtomicUsize,
    /// When a reservation was last denied.
    denied_at: Mutex<Option<Instant>>,
    abandoned: send::Abandoned,
    connections: Mutex<Slab<Weak<ConnectionMemory>>>,
    network_bytes: Gauge,
    request_bytes: Gauge,
    shortages: Counter,
}

/// The requests of one user that wait.
#[derive(Default)]
struct Queues {
    /// For memory in `network_buffers`.
    results: Arc<WaitQueue>,
    /// The same for the next messages of streams, which must not wait for a burst of large results.
    streams: Arc<WaitQueue>,
    /// For a slot for requests in flight.
    slots: Arc<WaitQueue>,
    uploads: Arc<WaitQueue>,
}

impl Buffers {
    pub(super) fn new(total: &MemoryTotal, limits: BufferLimits) -> Self {
        Self(Arc::new(Pool {
            network: total.child("network_buffers", limits.network_bytes),
            requests: total.child("requests", limits.request_bytes),
            rpcs: Budget::new(limits.rpcs),
            // The buffer of an incomplete message may have twice its size.
            uploads: Budget::new(limits.request_bytes / 4),
            limits,
            queues: Mutex::default(),
            waiting: AtomicUsize::new(0),
            denied_at: Mutex::default(),
            abandoned: send::Abandoned::default(),
            connections: Mutex::default(),
            network_bytes: metrics::gauge!("flotilla_network_buffers_bytes"),
            request_bytes: metrics::gauge!("flotilla_request_memory_bytes"),
            shortages: metrics::counter!("flotilla_network_buffers_shortages_total"),
        }))
    }

    /// Returns the pool `requests`, for the results and the watchers of the etcd API.
    pub(crate) fn request_budget(&self) -> Budget {
        self.0.requests.clone()
    }

    /// Returns the shares of `consumer`, for messages that do not belong to a gRPC connection.
    pub(crate) fn client(&self, consumer: &Consumer) -> ClientMemory {
        self.client_with(consumer, Arc::default())
    }

    fn client_with(&self, consumer: &Consumer, usage: Arc<Usage>) -> ClientMemory {
        let queues = shared_by_consumer(&self.0.queues, consumer, Queues::default);
        let [network, requests, rpcs] = [&self.0.network, &self.0.requests, &self.0.rpcs].map(|of| of.share(consumer));
        let request_slots = OnceLock::new();
        ClientMemory(Arc::new(Client { buffers: self.clone(), network, requests, rpcs, request_slots, queues, usage }))
    }

    /// Returns the interval at which streams are checked for stalls.
    fn check_interval(&self) -> Duration {
        self.0.limits.stall_timeout / SHORTAGE_DIVISOR / 2
    }
}

/// Returns the value that `consumer` has in `map`, after adding `new()` if nobody holds one.
pub(super) fn shared_by_consumer<T>(
    map: &Mutex<HashMap<Consumer, Weak<T>>>,
    consumer: &Consumer,
    new: impl FnOnce() -> T,
) -> Arc<T> {
    let mut map = map.lock();
    map.get(consumer).and_then(Weak::upgrade).unwrap_or_else(|| {
        let value = Arc::new(new());
        map.retain(|_, value| value.strong_count() > 0);
        map.insert(consumer.clone(), Arc::downgrade(&value));
        value
    })
}

/// One user's shares of the [`Buffers`], as used by one connection. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct ClientMemory(Arc<Client>);

struct Client {
    buffers: Buffers,
    network: Share,
    requests: Share,
    rpcs: Share,
    request_slots: OnceLock<Share>,
    queues: Arc<Queues>,
    usage: Arc<Usage>,
}

impl ClientMemory {
    /// Returns the party to which the memory is charged.
    pub(crate) fn consumer(&self) -> &Consumer {
        self.0.network.consumer()
    }

    /// Returns the user's share of the requests in flight, which is kept here so that a connection looks it up once.
    pub(super) fn request_slots(&self, look_up: impl FnOnce(&Consumer) -> Share) -> &Share {
        self.0.request_slots.get_or_init(|| look_up(self.consumer()))
    }

    pub(super) fn slot_queue(&self) -> &Arc<WaitQueue> {
        &self.0.queues.slots
    }

    /// Returns whether the user holds more of `network_buffers` than a share can be. Small responses can cause that.
    /// It counts as a shortage, so that those that are not being read are dropped soon.
    pub(super) fn is_overdrawn(&self) -> bool {
        let is_overdrawn = self.0.network.held() > self.0.network.pool_limit() / 5 * 4;
        if is_overdrawn {
            *self.pool().denied_at.lock() = Some(Instant::now());
        }
        is_overdrawn
    }

    /// Returns the interval at which a transfer should be checked for a stall.
    pub(crate) fn check_interval(&self) -> Duration {
        self.0.buffers.check_interval()
    }

    fn pool(&self) -> &Pool {
        &self.0.buffers.0
    }

    /// Returns whether `level` lets a reservation in `network_buffers` grow from `own` bytes to `wanted`.
    fn allows(&self, level: Level, own: usize, wanted: usize) -> bool {
        let held = self.0.network.held();
        let (others, quarter) = (held.saturating_sub(own), (held + self.0.network.available_within(usize::MAX)) / 4);
        let is_below = others == 0 || others < quarter * level as usize;
        match level {
            Level::Full => true,
            Level::RepeatableResults => is_below,
            // A result that cannot leave a quarter free is granted once the user holds almost nothing else.
            Level::Bulk => {
                is_below && (others + wanted < quarter * 3 || others <= quarter / 4) && self.0.queues.streams.is_empty()
            }
        }
    }

    /// Waits for `message`, but polls it only while the user has memory for a repeatable result. The caller must pass
    /// the message to its connection without waiting, which counts it. Any number of streams then exceed that level by
    /// at most one message per thread. Returns `None` after waiting `timeout` for memory.
    pub(super) async fn when_available<T>(
        &self,
        mut message: impl Future<Output = T> + Unpin,
        timeout: Duration,
    ) -> Option<T> {
        loop {
            let polled = poll_fn(|context| {
                let has_memory = self.allows(Level::RepeatableResults, 0, 0);
                if has_memory { Pin::new(&mut message).poll(context).map(Some) } else { Poll::Ready(None) }
            });
            if let Some(message) = polled.await {
                return Some(message);
            }
            self.pool().shortages.increment(1);
            let memory = self.wait_in(&self.0.queues.streams, 1, Level::RepeatableResults);
            Box::pin(tokio::time::timeout(timeout, memory)).await.ok()?;
        }
    }

    /// Returns the error for a stream that was ended because its client stopped `doing` something for `timeout`.
    fn stalled(&self, doing: &str, timeout: Duration) -> Status {
        let is_short = timeout < self.pool().limits.stall_timeout;
        let cause = if is_short { "the node needed its memory" } else { "see --stall-timeout" };
        error_status(
            Reason::Stalled,
            &format!("the stream was ended because the client stopped {doing} for {timeout:?}; {cause}"),
        )
    }
}

/// Returns the error for a request that had no effect, and for which there is no memory.
pub(super) fn exhausted() -> Status {
    overloaded("this user's share of the memory for requests and responses is used up (--request-memory)", RETRY_AFTER)
}

/// Returns the error for a request that may have had an effect, and for whose response there is no memory.
pub(super) fn response_dropped() -> Status {
    let text = "the request was executed, but the node has no memory for its response (--request-memory)";
    error_status(Reason::Ambiguous, text)
}
