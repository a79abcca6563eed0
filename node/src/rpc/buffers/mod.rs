//! Limits the memory of requests that are still arriving and of responses that clients have not read yet. This pool is
//! the share `network_buffers` of the memory budget (docs/design/adr/0032-progress-and-stalls.md).
//!
//! A large request (above 64 KiB) is counted from the arrival of its gRPC length prefix until it is decoded
//! (receive.rs). A response is counted from when its data is read until its last byte is written to the socket
//! (send.rs). Each kind of reservation has its own threshold, or *level*, so that bulk transfers cannot starve other
//! requests:
//!
//! | reservation for | granted while the pool's usage is below | otherwise |
//! |---|---|---|
//! | a scan chunk, before it is read | 1/2 | the scan reads a small chunk |
//! | a large result that can be read again | 3/4 | it is dropped, and read again when there is memory |
//! | the next message of a watch, before it is read | 3/4 | the watch waits |
//! | a large request, or any other result | the limit | the request fails |
//! | a result of up to 1 KiB | always | |
//!
//! A reservation of any size is granted if the pool's usage is below its level. Small reservations therefore cannot
//! starve a large one, and each level is exceeded by at most one message.
//!
//! A stream that moves no data for the stall timeout is ended with `STALLED`. While the pool is short of memory, the
//! timeout is divided by `SHORTAGE_DIVISOR`.

mod receive;
mod send;
mod unbuffered;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

pub(super) use self::receive::RequestBody;
pub(super) use self::send::{Reserved, Responses};
pub(super) use self::unbuffered::{Unbuffered, unbuffered_response};
use super::status::{error_status, overloaded};

/// Results of up to this size are never delayed or rejected.
const TINY_BYTES: usize = 1 << 10;
/// Messages above this size are *large*.
const SMALL_BYTES: usize = 64 << 10;
/// The size of a scan chunk for which there is no reservation.
const SMALL_CHUNK_BYTES: u64 = 32 << 10;
/// The row size that is assumed when reserving memory for a scan with a row limit.
const ROW_BYTES_ESTIMATE: u64 = 4 << 10;
/// The factor by which a shortage of memory shortens the stall timeout.
const SHORTAGE_DIVISOR: u32 = 30;
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The usage below which a kind of reservation is granted, in quarters of the pool's limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    ScanChunks = 2,
    RepeatableResults = 3,
    Full = 4,
}

/// The pool of memory for the requests and responses on the client port. Clones share it.
#[derive(Clone)]
pub struct Buffers(Arc<Pool>);

struct Pool {
    limit: usize,
    stall_timeout: Duration,
    used: AtomicUsize,
    /// The FIFO queue of reads that wait for memory. The one at the head holds the lock, and waits for `released`.
    queue: tokio::sync::Mutex<()>,
    waiting: AtomicUsize,
    released: Notify,
    /// When a reservation was last denied.
    denied_at: Mutex<Option<Instant>>,
    abandoned: send::Abandoned,
    used_bytes: Gauge,
    shortages: Counter,
}

impl Buffers {
    /// Creates a pool of `limit` bytes, in which a stream may stall for `stall_timeout`.
    #[must_use]
    pub fn new(limit: usize, stall_timeout: Duration) -> Self {
        Self(Arc::new(Pool {
            limit,
            stall_timeout,
            used: AtomicUsize::new(0),
            queue: tokio::sync::Mutex::default(),
            waiting: AtomicUsize::new(0),
            released: Notify::new(),
            denied_at: Mutex::default(),
            abandoned: send::Abandoned::default(),
            used_bytes: metrics::gauge!("flotilla_network_buffers_bytes"),
            shortages: metrics::counter!("flotilla_network_buffers_shortages_total"),
        }))
    }

    /// Returns a reservation of no bytes, which can grow.
    pub(super) fn reservation(&self) -> Reservation {
        Reservation { buffers: self.clone(), bytes: 0 }
    }

    /// Waits for `message`, but polls it only while the pool has memory for a repeatable result. The caller must pass
    /// the message to its connection without waiting, which counts it. Any number of streams then exceed that level by
    /// at most one message per thread. Fails with `OVERLOADED` after waiting `timeout` for memory.
    pub(super) async fn when_available<T>(
        &self,
        mut message: impl Future<Output = T> + Unpin,
        timeout: Duration,
    ) -> Result<T, Status> {
        let level = self.0.limit / 4 * Level::RepeatableResults as usize;
        loop {
            let polled = poll_fn(|context| {
                let has_memory = self.0.used.load(Ordering::SeqCst) < level;
                if has_memory { Pin::new(&mut message).poll(context).map(Some) } else { Poll::Ready(None) }
            });
            if let Some(message) = polled.await {
                return Ok(message);
            }
            self.0.shortages.increment(1);
            Box::pin(tokio::time::timeout(timeout, self.reservation().wait_for(1))).await.map_err(|_| exhausted())?;
        }
    }

    /// Returns the stall timeout that applies now to a stream that holds memory.
    fn stall_timeout(&self) -> Duration {
        let short = self.0.stall_timeout / SHORTAGE_DIVISOR;
        // The short timeout applies for twice its length after a denial, so that the stalled streams that hold the
        // memory exceed it and are checked in that time.
        let was_denied = self.0.denied_at.lock().is_some_and(|at| at.elapsed() < short * 2);
        if was_denied || self.0.waiting.load(Ordering::Relaxed) > 0 { short } else { self.0.stall_timeout }
    }

    /// Returns the interval at which streams are checked for stalls.
    fn check_interval(&self) -> Duration {
        self.0.stall_timeout / SHORTAGE_DIVISOR / 2
    }
}

/// Memory that is taken from the pool until this value is dropped.
pub(crate) struct Reservation {
    buffers: Buffers,
    bytes: usize,
}

impl Reservation {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the size, even if that exceeds the limit. For memory that is already allocated.
    pub(super) fn resize(&mut self, bytes: usize) {
        let (pool, before) = (&*self.buffers.0, std::mem::replace(&mut self.bytes, bytes));
        if bytes > before {
            pool.used.fetch_add(bytes - before, Ordering::SeqCst);
            pool.used_bytes.increment((bytes - before) as f64);
        } else if bytes < before {
            pool.used.fetch_sub(before - bytes, Ordering::SeqCst);
            pool.used_bytes.decrement((before - bytes) as f64);
            if pool.waiting.load(Ordering::SeqCst) > 0 {
                pool.released.notify_one();
            }
        }
    }

    /// Grows to at least `bytes` if the total of all other reservations is below `level`. Returns false otherwise.
    fn grow_below(&mut self, bytes: usize, level: Level) -> bool {
        let (pool, own) = (&*self.buffers.0, self.bytes);
        let grow = |used: usize| (used - own < pool.limit / 4 * level as usize).then_some(used - own + bytes);
        if bytes > own {
            if pool.used.fetch_update(Ordering::SeqCst, Ordering::SeqCst, grow).is_err() {
                return false;
            }
            pool.used_bytes.increment((bytes - own) as f64);
            self.bytes = bytes;
        }
        true
    }

    /// Like [`Self::grow_below`], but records a denial. Except at `Level::Full`, it also fails while reads are queued
    /// for memory, so that it cannot overtake them.
    fn try_grow(&mut self, bytes: usize, level: Level) -> bool {
        let must_queue =
            bytes > self.bytes && level != Level::Full && self.buffers.0.waiting.load(Ordering::Relaxed) > 0;
        let is_granted = !must_queue && self.grow_below(bytes, level);
        if !is_granted {
            *self.buffers.0.denied_at.lock() = Some(Instant::now());
            self.buffers.0.shortages.increment(1);
        }
        is_granted
    }

    /// Reserves memory for a scan chunk of up to `bytes_max` bytes and `rows_max` rows (0 for any number). Returns the
    /// size limit with which to read it, which is lower if there is too little memory.
    pub(super) fn reserve_chunk(&mut self, bytes_max: u64, rows_max: u64) -> u64 {
        let expected =
            if rows_max == 0 { bytes_max } else { bytes_max.min(rows_max.saturating_mul(ROW_BYTES_ESTIMATE)) };
        let bytes = usize::try_from(expected).unwrap_or(usize::MAX);
        if expected <= SMALL_CHUNK_BYTES || self.try_grow(bytes, Level::ScanChunks) {
            bytes_max
        } else {
            SMALL_CHUNK_BYTES.max(self.bytes as u64).min(bytes_max)
        }
    }

    /// Reserves memory for a result of `bytes` that cannot be produced again. Returns false if the pool is full.
    pub(super) fn try_hold(&mut self, bytes: usize) -> bool {
        bytes <= TINY_BYTES || self.try_grow(bytes, Level::Full)
    }

    /// Runs `read` until there is memory for its result, whose size `size` returns. A result that does not fit is
    /// dropped, so a waiting read holds no data. Fails with `OVERLOADED` if the wait takes half of `time_left`.
    pub(super) async fn read<T, F: Future<Output = Result<T, Status>>>(
        &mut self,
        time_left: impl Fn() -> Duration,
        size: impl Fn(&T) -> usize,
        read: impl Fn() -> F,
    ) -> Result<T, Status> {
        loop {
            let bytes = {
                let result = read().await?;
                let bytes = size(&result);
                let fits = if bytes <= SMALL_BYTES {
                    self.try_hold(bytes)
                } else {
                    self.try_grow(bytes, Level::RepeatableResults)
                };
                if fits {
                    return Ok(result);
                }
                bytes
            };
            tokio::time::timeout(time_left() / 2, Box::pin(self.wait_for(bytes))).await.map_err(|_| exhausted())?;
        }
    }

    async fn wait_for(&mut self, bytes: usize) {
        let buffers = self.buffers.clone();
        let _waiting = Waiting::new(&buffers.0.waiting);
        let _head = buffers.0.queue.lock().await;
        loop {
            let released = pin!(buffers.0.released.notified());
            if self.grow_below(bytes, Level::RepeatableResults) {
                return;
            }
            released.await;
        }
    }

    /// Keeps this reservation until `value` is dropped. tonic drops a value in a response once it has encoded it.
    pub(super) fn attach_to(self, value: Option<&mut Bytes>) {
        if let Some(value) = value.filter(|_| self.bytes > 0) {
            *value = Bytes::from_owner(ReservedValue { value: std::mem::take(value), _memory: self });
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

struct ReservedValue {
    value: Bytes,
    _memory: Reservation,
}

impl AsRef<[u8]> for ReservedValue {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

/// Counts a waiting read until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Returns the error for a request that had no effect, and for which there is no memory.
pub(super) fn exhausted() -> Status {
    overloaded("the memory for requests and responses in transit is exhausted (--request-memory)", RETRY_AFTER)
}

/// Returns the error for a request that may have had an effect, and for whose response there is no memory.
pub(super) fn response_dropped() -> Status {
    let text = "the request was executed, but the node has no memory for its response (--request-memory)";
    error_status(Reason::Ambiguous, text)
}

/// Returns the error for a stream that was ended because its client stopped `doing` something for `timeout`.
fn stalled(doing: &str, timeout: Duration, buffers: &Buffers) -> Status {
    let cause = if timeout < buffers.0.stall_timeout { "the node needed its memory" } else { "see --stall-timeout" };
    error_status(
        Reason::Stalled,
        &format!("the stream was ended because the client stopped {doing} for {timeout:?}; {cause}"),
    )
}
