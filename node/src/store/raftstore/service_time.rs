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
//! For the same reason, a range's own records are free: its applied state is written once for each batch of entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_range::event::Effect;
use flotilla_storage::engine::Change;
use flotilla_storage::keys;

/// The most oversleep that later iterations make up for, so that a long stall is not followed by a burst.
const OVERSLEEP_MAX: Duration = Duration::from_millis(20);

/// The service time of one node. Each raftstore thread has a clone. The default injects nothing.
#[derive(Debug, Clone, Default)]
pub struct ServiceTime {
    unit: Duration,
    /// The requests that the router has sent, and that no iteration has been charged for yet.
    sent_requests: Arc<AtomicU64>,
    /// By how much this thread's sleeps have exceeded its work so far.
    overslept: Duration,
}

impl ServiceTime {
    /// Makes each unit of work take `unit`. Zero injects nothing.
    #[must_use]
    pub fn new(unit: Duration) -> Self {
        Self { unit, sent_requests: Arc::default(), overslept: Duration::ZERO }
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
        let (start, end) = keys::all_range_records();
        let is_data = |change: &Change<'_>| {
            let (Change::Put(key, _) | Change::Delete(key) | Change::DeleteRange(key, _)) = *change;
            *key < start[..] || *key >= end[..]
        };
        let written = |effect: &Effect| match effect {
            Effect::Write(batch) => batch.changes().filter(is_data).count(),
            _ => 0,
        };
        let units = (requests + effects.iter().map(written).sum::<usize>()) as u64;
        let units = units + self.sent_requests.swap(0, Ordering::Relaxed);
        self.unit.saturating_mul(u32::try_from(units).unwrap_or(u32::MAX))
    }

    /// Blocks the thread for `time`. Every sleep ends late, which would cost many short iterations more capacity than a
    /// few long ones, so the excess is deducted from the next sleeps.
    pub(crate) fn occupy(&mut self, time: Duration) {
        self.occupy_with(time, |time| {
            let started = Instant::now();
            std::thread::sleep(time);
            started.elapsed()
        });
    }

    /// `sleep` returns how long it has really taken.
    fn occupy_with(&mut self, time: Duration, sleep: impl FnOnce(Duration) -> Duration) {
        let slept = if time > self.overslept { sleep(time - self.overslept) } else { Duration::ZERO };
        self.overslept = (self.overslept + slept).saturating_sub(time).min(OVERSLEEP_MAX);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::WriteBatch;
    use flotilla_storage::keys::RangeRecord;
    use flotilla_types::{Key, RangeId, Timestamp};

    use super::*;

    #[test]
    fn each_request_and_each_written_key_is_charged_once() {
        let (unit, mut batch) = (Duration::from_millis(1), WriteBatch::default());
        (0..4_u8).for_each(|key| batch.put(keys::version(&Key::new(vec![key]), Timestamp::ZERO), vec![key]));
        batch.put(keys::range_record(RangeId(7), RangeRecord::Applied), vec![0_u8]);
        let service_time = ServiceTime::new(unit);
        service_time.record_sent_request();
        assert_eq!(service_time.of_iteration(2, &[Effect::Write(batch)]), unit * 7);
        assert_eq!(service_time.of_iteration(0, &[]), Duration::ZERO);
    }

    #[test]
    fn late_wake_ups_do_not_add_up() {
        let (unit, lateness) = (Duration::from_millis(1), Duration::from_micros(2500));
        let (mut service_time, mut total) = (ServiceTime::new(unit), Duration::ZERO);
        for _ in 0..100 {
            service_time.occupy_with(unit, |time| {
                total += time + lateness;
                time + lateness
            });
        }
        assert!((unit * 100..=unit * 100 + lateness).contains(&total), "{total:?}");
    }
}
