//! The memory that one message, or the messages of one stream, have taken from a user's share.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::budget;
use tokio::time::Instant;
use tonic::Status;

use super::queue::{Counted, WaitQueue};
use super::{ClientMemory, SHORTAGE_DIVISOR, SMALL_BYTES, TINY_REQUEST_BYTES, exhausted};

/// Results of up to this size are never delayed or rejected.
const TINY_BYTES: usize = 1 << 10;
/// The size of a scan chunk for which there is no reservation.
const SMALL_CHUNK_BYTES: u64 = 32 << 10;
/// The row size that is assumed when reserving memory for a scan with a row limit.
const ROW_BYTES_ESTIMATE: u64 = 4 << 10;
/// A shortage shortens the stall timeout of the users who hold at least the size of the pool divided by this.
const LARGE_SHARE_DIVISOR: usize = 16;

/// The usage below which a kind of reservation is granted, in quarters of the user's share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// Scan chunks, and the large results of the etcd API, which must leave memory for its watches and keepalives.
    Bulk = 2,
    RepeatableResults = 3,
    Full = 4,
}

/// Memory that is taken from a pool until this value is dropped.
pub(crate) struct Reservation {
    client: ClientMemory,
    memory: budget::Reservation,
    /// Whether the pool is `network_buffers`, and not `requests`.
    is_network: bool,
}

impl ClientMemory {
    /// Returns a reservation of no bytes in `network_buffers`, which can grow.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation { client: self.clone(), memory: self.0.network.reservation(), is_network: true }
    }

    /// Waits in the user's queue until `bytes` of `network_buffers` are granted at `level`.
    pub(super) async fn wait_for(&self, bytes: usize, level: Level) -> Reservation {
        self.wait_in(&self.0.queues.results, bytes, level).await
    }

    pub(super) async fn wait_in(&self, queue: &Arc<WaitQueue>, bytes: usize, level: Level) -> Reservation {
        let (client, _counted) = (self.clone(), Counted::new(&self.pool().waiting));
        let acquire = move || {
            let mut memory = client.reservation();
            memory.grow_below(bytes, level).then_some(memory)
        };
        queue.wait(acquire).await
    }

    /// Reserves `bytes` in the pool `requests`, or returns `None` if the user's share has less.
    pub(crate) fn reserve_request(&self, bytes: usize) -> Option<Reservation> {
        let memory = self.0.requests.try_reserve(bytes).ok()?;
        let reservation = Reservation { client: self.clone(), memory, is_network: false };
        reservation.publish(0);
        Some(reservation)
    }
}

impl Reservation {
    pub(crate) const fn bytes(&self) -> usize {
        self.memory.amount()
    }

    /// Sets the size, even if that exceeds the limit. For memory that is already allocated.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let before = self.bytes();
        self.memory.resize(bytes);
        self.publish(before);
    }

    /// Reports a change of the size to the metrics and to the connection.
    fn publish(&self, before: usize) {
        let (pool, bytes) = (self.client.pool(), self.bytes());
        let gauge = if self.is_network { &pool.network_bytes } else { &pool.request_bytes };
        if bytes > before {
            self.client.0.usage.bytes.fetch_add(bytes - before, Ordering::Relaxed);
            gauge.increment((bytes - before) as f64);
        } else if bytes < before {
            self.client.0.usage.bytes.fetch_sub(before - bytes, Ordering::Relaxed);
            gauge.decrement((before - bytes) as f64);
        }
    }

    /// Grows to at least `bytes` if the user's other reservations are below `level`, and its share suffices.
    fn grow_below(&mut self, bytes: usize, level: Level) -> bool {
        let before = self.bytes();
        if bytes > before {
            let is_allowed = level == Level::Full || self.client.allows(level, before, bytes);
            if !is_allowed || self.memory.try_grow(bytes - before).is_err() {
                return false;
            }
            self.publish(before);
        }
        true
    }

    /// Like [`Self::grow_below`], but records a denial. Except at `Level::Full`, it also fails while reads of the user
    /// are queued for memory, so that it cannot overtake them.
    fn try_grow(&mut self, bytes: usize, level: Level) -> bool {
        let must_queue = bytes > self.bytes() && level != Level::Full && !self.client.0.queues.results.is_empty();
        let is_granted = !must_queue && self.grow_below(bytes, level);
        if !is_granted {
            *self.client.pool().denied_at.lock() = Some(Instant::now());
            self.client.pool().shortages.increment(1);
        }
        is_granted
    }

    /// Returns the stall timeout that applies now to the transfer that holds this reservation.
    pub(crate) fn stall_timeout(&self) -> Duration {
        let (pool, share) = (self.client.pool(), self.memory.share());
        let (long, short) = (pool.limits.stall_timeout, pool.limits.stall_timeout / SHORTAGE_DIVISOR);
        if self.bytes() == 0 || share.held() < share.pool_limit() / LARGE_SHARE_DIVISOR {
            return long;
        }
        // The short timeout applies for twice its length after a denial, so that the stalled streams that hold the
        // memory exceed it and are checked in that time.
        let was_denied = pool.denied_at.lock().is_some_and(|at| at.elapsed() < short * 2);
        if was_denied || pool.waiting.load(Ordering::Relaxed) > 0 { short } else { long }
    }

    /// Appends `data` to `message`, which will have `total` bytes, and covers its capacity. That is at most twice what
    /// has arrived, so an announced length alone takes no memory. Returns false if the user's share is too small.
    pub(crate) fn append(&mut self, message: &mut Vec<u8>, data: &[u8], total: usize) -> bool {
        let needed = message.len() + data.len();
        assert!(needed <= total, "{needed} bytes have arrived of a message of {total}");
        if needed > message.capacity() {
            let capacity = total.min(needed.max(2 * message.capacity()));
            if capacity > TINY_REQUEST_BYTES {
                // A message that could not be completed now is rejected before its client has sent much of it.
                if !self.try_grow(if self.bytes() == 0 { total } else { capacity }, Level::Full) {
                    return false;
                }
                self.resize(capacity);
            }
            message.reserve_exact(capacity - message.len());
        }
        message.extend_from_slice(data);
        true
    }

    /// Reserves memory for a scan chunk of up to `bytes_max` bytes and `rows_max` rows (0 for any number). Returns the
    /// size limit with which to read it, which is lower if there is too little memory.
    pub(crate) fn reserve_chunk(&mut self, bytes_max: u64, rows_max: u64) -> u64 {
        let expected =
            if rows_max == 0 { bytes_max } else { bytes_max.min(rows_max.saturating_mul(ROW_BYTES_ESTIMATE)) };
        let bytes = usize::try_from(expected).unwrap_or(usize::MAX);
        if expected <= SMALL_CHUNK_BYTES || self.try_grow(bytes, Level::Bulk) {
            bytes_max
        } else {
            SMALL_CHUNK_BYTES.max(self.bytes() as u64).min(bytes_max)
        }
    }

    /// Grows to at least `bytes`, for data that cannot be produced again. Returns false if the user's share is too
    /// small.
    pub(crate) fn try_hold(&mut self, bytes: usize) -> bool {
        bytes <= TINY_BYTES || self.try_grow(bytes, Level::Full)
    }

    /// Like [`Self::try_hold`], for the response to a request that may have had an effect. It only has to fit into its
    /// own limit, because other kinds of work would otherwise make a successful write ambiguous.
    pub(crate) fn try_hold_outcome(&mut self, bytes: usize) -> bool {
        if self.try_hold(bytes) {
            return true;
        }
        let before = self.bytes();
        match self.memory.try_resize(bytes) {
            Ok(()) => {}
            Err(budget::Exhausted::Parent) => self.memory.resize(bytes),
            Err(_) => return false,
        }
        self.publish(before);
        true
    }

    /// Runs `read` until there is memory for its result, whose size `size` returns. A result that does not fit is
    /// dropped, so a waiting read holds no data. Fails with `OVERLOADED` if the wait takes half of `time_left`.
    pub(crate) async fn read<T, F: Future<Output = Result<T, Status>>>(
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
            // A waiter that kept memory could block the one before it.
            self.resize(0);
            let memory = Box::pin(self.client.wait_for(bytes, Level::RepeatableResults));
            *self = tokio::time::timeout(time_left() / 2, memory).await.map_err(|_| exhausted())?;
        }
    }

    /// Grows to `bytes` for a large result of the etcd API, or returns false if that has to wait. A result that has
    /// grown since its wait only has to fit.
    pub(crate) fn try_hold_bulk(&mut self, bytes: usize) -> bool {
        self.try_grow(bytes, if self.bytes() > 0 { Level::Full } else { Level::Bulk })
    }

    /// Keeps this reservation until `value` is dropped. A value in a response is dropped once it has been encoded.
    pub(crate) fn attach_to(self, value: Option<&mut Bytes>) {
        if let Some(value) = value.filter(|_| self.bytes() > 0) {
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

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::pin::pin;

    use flotilla_types::budget::{Consumer, MemoryTotal};
    use futures::poll;

    use super::*;
    use crate::rpc::AdmissionConfig;

    #[tokio::test]
    async fn a_waiting_read_gets_the_memory_that_another_budget_releases() {
        let (total, alice) = (MemoryTotal::new(64 << 20), Consumer::user("alice", false));
        let memory = AdmissionConfig::default().buffers(&total).client(&alice);
        let other = total.child("other", 64 << 20).share(&alice).try_reserve(48 << 20).unwrap();
        let mut waiting = pin!(memory.wait_for(8 << 20, Level::RepeatableResults));
        assert!(poll!(&mut waiting).is_pending());
        drop(other);
        tokio::time::timeout(Duration::from_secs(60), waiting).await.unwrap();
    }

    #[tokio::test]
    async fn large_results_leave_memory_for_streams() {
        let memory = AdmissionConfig::default().buffers(&MemoryTotal::default()).client(&Consumer::user("ann", false));
        let (mut first, mut second) = (memory.reservation(), pin!(memory.wait_for(80 << 20, Level::Bulk)));
        assert!(first.try_hold_bulk(80 << 20) && poll!(&mut second).is_pending());
        assert!(poll!(pin!(memory.when_available(ready(()), Duration::MAX))).is_ready());
        // A stream that has had to wait goes before the results in the queue.
        first.resize(160 << 20);
        let mut stream = pin!(memory.when_available(ready(()), Duration::MAX));
        assert!(poll!(&mut stream).is_pending());
        first.resize(80 << 20);
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), stream).await, Ok(Some(())));
    }

    #[tokio::test]
    async fn reads_that_wait_for_their_share_do_not_delay_other_users() {
        let buffers = AdmissionConfig::default().buffers(&MemoryTotal::default());
        let [alice, bob] = ["alice", "bob"].map(|user| buffers.client(&Consumer::user(user, false)));
        let read = async |client: &ClientMemory| {
            let mut memory = client.reservation();
            memory.read(|| Duration::from_secs(3600), |_: &()| 8 << 20, || ready(Ok(()))).await.map(|()| memory)
        };
        let mut all = alice.reservation();
        assert!(all.try_hold(192 << 20) && !all.try_hold(193 << 20));
        let mut waiting = pin!(read(&alice));
        assert!(poll!(&mut waiting).is_pending());
        assert!(poll!(pin!(read(&bob))).is_ready());
        let mut slow = bob.reservation();
        slow.resize(1 << 20);
        assert_eq!([all.stall_timeout(), slow.stall_timeout()], [2, 60].map(Duration::from_secs));
        drop(all);
        assert_eq!(waiting.await.unwrap().bytes(), 8 << 20);
    }
}
