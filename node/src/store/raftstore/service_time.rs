//! An injected service time, which gives a node a fixed capacity far below that of its CPUs. Many nodes can then share
//! one machine without competing for it, which `flotilla-bench scale-out` relies on (docs/performance.md, "Scale-out").
//!
//! Work is counted in units, and each unit occupies one raftstore thread for the service time:
//!
//! - a range request that the node's router sends, to any store, which stands for the work of the gateway;
//! - a range request that the store receives, whether it reads or writes;
//! - a key that the store writes to its engine, as a leader or as a follower.
//!
//! Raft entries are not the unit, because the number of writes that share an entry depends on the load of their range.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_range::event::Effect;

/// The service time of one node. Clones share their state. The default injects nothing.
#[derive(Debug, Clone, Default)]
pub struct ServiceTime {
    unit: Duration,
    /// The requests that the router has sent, and that no iteration has been charged for yet.
    sent_requests: Arc<AtomicU64>,
}

impl ServiceTime {
    /// Makes each unit of work take `unit`. Zero injects nothing.
    #[must_use]
    pub fn new(unit: Duration) -> Self {
        Self { unit, sent_requests: Arc::default() }
    }

    /// Charges the next iteration of any raftstore thread for a request that the node's router sends.
    pub(crate) fn record_sent_request(&self) {
        if !self.unit.is_zero() {
            self.sent_requests.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns how long an iteration must take that has received `requests` and produced `effects`.
    pub(crate) fn of_iteration(&self, requests: usize, effects: &[Effect]) -> Duration {
        if self.unit.is_zero() {
            return Duration::ZERO;
        }
        let written = |effect: &Effect| if let Effect::Write(batch) = effect { batch.changes.len() } else { 0 };
        let units = (requests + effects.iter().map(written).sum::<usize>()) as u64;
        let units = units + self.sent_requests.swap(0, Ordering::Relaxed);
        self.unit.saturating_mul(u32::try_from(units).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::WriteBatch;

    use super::*;

    #[test]
    fn each_request_and_each_written_key_is_charged_once() {
        let (unit, mut batch) = (Duration::from_millis(1), WriteBatch::default());
        (0..4).for_each(|key| batch.put(vec![key], vec![key]));
        let service_time = ServiceTime::new(unit);
        service_time.record_sent_request();
        assert_eq!(service_time.of_iteration(2, &[Effect::Write(batch)]), unit * 7);
        assert_eq!(service_time.of_iteration(0, &[]), Duration::ZERO);
    }
}
