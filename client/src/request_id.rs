//! Generates request ids, which embed their issue time.
//!
//! A range detects a duplicate by examining what was written since the id's issue time. The issue time must therefore
//! be in cluster time, regardless of this machine's wall clock. The generator takes the cluster time from response
//! timestamps and extrapolates it with the monotonic clock. A response is already slightly old when it arrives, so
//! issue times tend to be early, which only makes the range look a little further back.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_types::{RequestId, milliseconds};

/// Generates the request ids of one client.
pub(crate) struct RequestIdGenerator {
    /// A random number that distinguishes this client's ids from those of other clients.
    instance: u64,
    counter: AtomicU64,
    started: Instant,
    /// The cluster time at `started`, in milliseconds, or 0 if unknown.
    base_ms: AtomicU64,
}

impl RequestIdGenerator {
    pub(crate) fn new() -> Self {
        Self {
            instance: rand::random(),
            counter: AtomicU64::new(0),
            started: Instant::now(),
            base_ms: AtomicU64::new(0),
        }
    }

    /// Updates the cluster time from a response. `timestamp` must be current, not historical, because ranges reject
    /// some writes whose ids are too old.
    pub(crate) fn observe(&self, timestamp: Option<&v1::Timestamp>) {
        let Some(timestamp) = timestamp else { return };
        let base = (timestamp.wall / 1_000_000).saturating_sub(self.elapsed_ms());
        // Relaxed ordering is enough: concurrent updates differ only by the clock offset between nodes.
        self.base_ms.store(base, Ordering::Relaxed);
    }

    /// Discards the cluster time, so that it must be fetched again. The estimate can drift: for example, the monotonic
    /// clock stops while the machine is suspended.
    pub(crate) fn invalidate(&self) {
        self.base_ms.store(0, Ordering::Relaxed);
    }

    /// Returns a new id, or `None` if the cluster time is unknown.
    pub(crate) fn next(&self) -> Option<RequestId> {
        let base = self.base_ms.load(Ordering::Relaxed);
        if base == 0 {
            return None;
        }
        let count = self.counter.fetch_add(1, Ordering::Relaxed);
        // The id holds a 32-bit counter. Carry the overflow into the instance, so that ids stay unique.
        let instance = self.instance.wrapping_add(count >> 32);
        Some(RequestId::new(base + self.elapsed_ms(), instance, count as u32))
    }

    fn elapsed_ms(&self) -> u64 {
        milliseconds(self.started.elapsed())
    }
}

/// Returns the wire form of an id.
pub(crate) fn bytes_of(id: RequestId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_use_cluster_time() {
        let request_ids = RequestIdGenerator::new();
        assert_eq!(request_ids.next(), None);
        request_ids.observe(None);
        assert_eq!(request_ids.next(), None);
        let cluster_ms = 4_000_000_000_000;
        request_ids.observe(Some(&v1::Timestamp { wall: cluster_ms * 1_000_000, logical: 3 }));
        let (first, second) = (request_ids.next().unwrap(), request_ids.next().unwrap());
        assert_ne!(first, second);
        assert!(first.issued_ms().abs_diff(cluster_ms) < 5_000, "issued at {}", first.issued_ms());
    }
}
