//! The memory that one gRPC connection holds, and the eviction of a connection by the memory watchdog.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_etcd::ResponseMemory;
use flotilla_types::budget::{self, Consumer};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{Buffers, ClientMemory, Level, Reservation};
use crate::rpc::status::overloaded;
use crate::rpc::{CONNECTION_WINDOW, STREAM_WINDOW};

/// The memory that is assumed for the state of an open RPC: its tasks, headers and initial buffers.
const RPC_BYTES: usize = 16 << 10;
/// The time that an evicted connection gets to send its errors before it is closed. It is shorter than a round of
/// the watchdog, which cancels no other consumer in the place of one that still holds its memory.
const EVICTION_GRACE: Duration = Duration::from_millis(25);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// What the RPCs of one connection hold.
#[derive(Default)]
pub(super) struct Usage {
    /// The total of their reservations, and of [`RPC_BYTES`] for each.
    pub(super) bytes: AtomicUsize,
    /// The number of request streams whose handlers are not waiting for data. h2 may buffer a whole window for each.
    pub(super) unread_streams: AtomicUsize,
    pub(super) evicted: CancellationToken,
}

/// The accounting of one connection. The server puts it into the extensions of every request.
pub(crate) struct ConnectionMemory {
    pub(super) buffers: Buffers,
    /// The index in `Pool::connections`.
    key: usize,
    usage: Arc<Usage>,
    /// The shares of the latest request's user. A connection rarely has another one.
    latest: Mutex<Option<ClientMemory>>,
}

impl Buffers {
    /// Registers a new gRPC connection.
    pub(crate) fn add_connection(&self) -> Arc<ConnectionMemory> {
        Arc::new_cyclic(|connection| ConnectionMemory {
            key: self.0.connections.lock().insert(Weak::clone(connection)),
            buffers: self.clone(),
            usage: Arc::default(),
            latest: Mutex::default(),
        })
    }

    /// Returns the open gRPC connections.
    pub(crate) fn connections(&self) -> Vec<Arc<ConnectionMemory>> {
        self.0.connections.lock().iter().filter_map(|(_, connection)| connection.upgrade()).collect()
    }
}

impl ConnectionMemory {
    /// Returns the shares of `consumer`, whose reservations count as this connection's.
    pub(super) fn client(&self, consumer: &Consumer) -> ClientMemory {
        let mut latest = self.latest.lock();
        latest.take_if(|client| client.consumer() != consumer);
        latest.get_or_insert_with(|| self.buffers.client_with(consumer, Arc::clone(&self.usage))).clone()
    }

    /// Returns the consumer for the user `name`, without an allocation if that is the one of the latest request.
    pub(crate) fn consumer(&self, name: &str, is_admin: bool) -> Consumer {
        let latest = self.latest.lock();
        let is_same = |consumer: &&Consumer| consumer.name() == Some(name) && consumer.is_privileged() == is_admin;
        latest
            .as_ref()
            .map(ClientMemory::consumer)
            .filter(is_same)
            .cloned()
            .unwrap_or_else(|| Consumer::user(name, is_admin))
    }

    /// Counts a new RPC of `consumer`. Fails with `OVERLOADED` if that has too many.
    pub(crate) fn begin_rpc(&self, consumer: &Consumer) -> Result<Arc<Rpc>, Status> {
        let memory = self.client(consumer);
        let full = |cause| overloaded(&format!("too many open RPCs, {cause}"), RETRY_AFTER);
        let slot = memory.0.rpcs.try_reserve(1).map_err(full)?;
        self.usage.bytes.fetch_add(RPC_BYTES, Ordering::Relaxed);
        Ok(Arc::new(Rpc { memory, request: Mutex::default(), response: Mutex::default(), _slot: slot }))
    }

    /// Returns an estimate of the memory that closing the connection would free, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let unread = self.usage.unread_streams.load(Ordering::Relaxed) * STREAM_WINDOW as usize;
        self.usage.bytes.load(Ordering::Relaxed) + unread.min(CONNECTION_WINDOW as usize)
    }

    /// Returns the user of the latest request, or `None` if that had no credentials.
    pub(crate) fn user(&self) -> Option<String> {
        self.latest.lock().as_ref()?.consumer().name().map(str::to_owned)
    }

    /// Fails the requests that are being received with `OVERLOADED`, and closes the connection shortly afterwards.
    pub(crate) fn evict(&self) {
        self.usage.evicted.cancel();
    }

    /// Completes when the connection must be closed because it was evicted.
    pub(crate) async fn must_close(&self) {
        self.usage.evicted.cancelled().await;
        tokio::time::sleep(EVICTION_GRACE).await;
    }
}

impl Drop for ConnectionMemory {
    fn drop(&mut self) {
        self.buffers.0.connections.lock().remove(self.key);
    }
}

/// An open RPC. The router attaches it to the request and to the response, so that it lives until both have ended.
pub(crate) struct Rpc {
    pub(crate) memory: ClientMemory,
    /// Covers the request. Its decoded fields are slices of one buffer, which a handler may keep until it ends.
    pub(super) request: Mutex<Option<Reservation>>,
    /// The memory for which the response has waited.
    response: Mutex<Option<Reservation>>,
    _slot: budget::Reservation,
}

impl Rpc {
    /// Returns whether the RPC may wait for others. Large requests that wait must leave a quarter of their user's share of
    /// `requests` to the results of those that they wait for.
    pub(in crate::rpc) fn may_wait(&self) -> bool {
        let share = &self.memory.0.requests;
        self.request.lock().is_none() || share.held() / 3 <= share.available_within(usize::MAX)
    }

    /// Waits until there is memory for a response of `bytes`, and keeps it. Returns false if the RPC may not wait.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> bool {
        self.release_response_memory();
        let mut memory = self.memory.reservation();
        if !memory.try_hold_bulk(bytes) {
            if !self.may_wait() {
                return false;
            }
            memory = self.memory.wait_for(bytes, Level::Bulk).await;
        }
        *self.response.lock() = Some(memory);
        true
    }

    pub(crate) fn release_response_memory(&self) {
        *self.response.lock() = None;
    }

    /// Returns the memory of [`Self::reserve_response`], or else an empty reservation.
    pub(crate) fn take_response_memory(&self) -> Reservation {
        self.response.lock().take().unwrap_or_else(|| self.memory.reservation())
    }
}

impl ResponseMemory for Rpc {
    fn reserve(&self, bytes: usize) -> BoxFuture<'_, bool> {
        // The size is only an upper bound, which a small share may never reach.
        Box::pin(self.reserve_response(bytes.min(self.memory.0.network.pool_limit() / 2)))
    }
}

impl Drop for Rpc {
    fn drop(&mut self) {
        self.memory.0.usage.bytes.fetch_sub(RPC_BYTES, Ordering::Relaxed);
    }
}

/// Returns the error for a request on an evicted connection.
pub(super) fn evicted() -> Status {
    overloaded("it is almost out of memory (--memory), and this connection holds much of it", RETRY_AFTER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::AdmissionConfig;

    #[test]
    fn open_rpcs_of_one_user_or_of_strangers_leave_some_for_others() {
        // This allows 1,600 open RPCs.
        let config = AdmissionConfig { in_flight_max: 256, watchers_max: 64, ..AdmissionConfig::default() };
        let connection = config.buffers(&budget::MemoryTotal::default()).add_connection();
        let stranger = Consumer::Unauthenticated([10, 0, 0, 1].into());
        let fill = |consumer: Consumer| std::iter::from_fn(|| connection.begin_rpc(&consumer).ok()).collect::<Vec<_>>();
        let open = [stranger, Consumer::user("alice", false), Consumer::user("bob", false)].map(fill);
        assert_eq!(open.each_ref().map(Vec::len), [40, 1200, 240]);
        drop(open);
        assert_eq!(connection.bytes(), 0);
    }
}
