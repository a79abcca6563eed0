//! Load levels, and the arrival schedule of an open loop.
//!
//! In a closed loop, each client waits for a response before it sends its next request. In an open loop, operations
//! arrive at a fixed rate however slow the target is, as requests from independent users do. Latency is then measured
//! from the scheduled start, so it includes the wait for a free client. This avoids coordinated omission.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// Minimum sleep of the pacer thread. Pacing can add about this much to a measured latency.
const SLEEP_MIN: Duration = Duration::from_micros(100);
/// Maximum sleep of the pacer thread, so that it notices the end of a run promptly.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// The load level of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// Number of clients, which is the maximum number of operations in flight.
    pub(crate) clients: u32,
    /// Operations per second, or `None` for a closed loop.
    pub(crate) rate: Option<u32>,
}

/// Releases operations at a fixed rate. The backlog is only a counter, so it takes no memory however long it grows.
pub(crate) struct Arrivals {
    shared: Arc<Schedule>,
    pacer: Option<JoinHandle<()>>,
}

struct Schedule {
    began: Instant,
    /// Operations per second.
    rate: f64,
    /// One permit for each operation that is due and has not been taken by a client.
    due: Semaphore,
    /// Number of operations that clients have taken so far.
    taken: AtomicU64,
}

impl Arrivals {
    /// Starts releasing `rate` operations per second.
    pub(crate) fn start(rate: u32) -> Self {
        let schedule =
            Schedule { began: Instant::now(), rate: f64::from(rate), due: Semaphore::new(0), taken: AtomicU64::new(0) };
        let shared = Arc::new(schedule);
        // Use a dedicated thread, because tokio's timers have only millisecond resolution.
        let pacer = std::thread::spawn({
            let shared = Arc::clone(&shared);
            move || shared.release()
        });
        Self { shared, pacer: Some(pacer) }
    }

    /// Waits until the next operation is due and returns its scheduled start. Returns `None` after [`Arrivals::stop`].
    pub(crate) async fn next(&self) -> Option<Instant> {
        self.shared.due.acquire().await.ok()?.forget();
        Some(self.shared.at(self.shared.taken.fetch_add(1, Ordering::Relaxed)))
    }

    /// Returns the number of operations that have been due for at least `since` and have not been taken.
    pub(crate) fn overdue(&self, since: Duration) -> u64 {
        let until = self.shared.began.elapsed().saturating_sub(since);
        let due = (until.as_secs_f64() * self.shared.rate) as u64;
        due.saturating_sub(self.shared.taken.load(Ordering::Relaxed))
    }

    /// Stops releasing operations and wakes all waiting clients.
    pub(crate) fn stop(&self) {
        self.shared.due.close();
    }
}

impl Drop for Arrivals {
    fn drop(&mut self) {
        self.stop();
        if let Some(pacer) = self.pacer.take() {
            // The thread has no result.
            let _ = pacer.join();
        }
    }
}

impl Schedule {
    /// Returns the scheduled start of the operation with this zero-based number.
    fn at(&self, number: u64) -> Instant {
        self.began + Duration::from_secs_f64(number as f64 / self.rate)
    }

    /// Adds permits as operations become due, until the semaphore is closed. Runs on the pacer thread.
    fn release(&self) {
        let mut released = 0;
        while !self.due.is_closed() {
            let due = (self.began.elapsed().as_secs_f64() * self.rate) as u64 + 1;
            self.due.add_permits((due - released) as usize);
            released = due;
            let pause = self.at(released).saturating_duration_since(Instant::now());
            std::thread::sleep(pause.clamp(SLEEP_MIN, SLEEP_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untaken_operations_become_overdue() {
        let began = Instant::now().checked_sub(Duration::from_secs(2)).unwrap();
        let shared = Schedule { began, rate: 10.0, due: Semaphore::new(0), taken: AtomicU64::new(3) };
        let arrivals = Arrivals { shared: Arc::new(shared), pacer: None };
        assert!(arrivals.overdue(Duration::ZERO) >= 17);
        assert_eq!(arrivals.overdue(Duration::from_secs(3_600)), 0);
    }

    #[tokio::test]
    async fn operations_are_released_on_schedule() {
        let arrivals = Arrivals::start(2_000);
        let began = arrivals.shared.began;
        for number in 0..100 {
            let at = arrivals.next().await.unwrap();
            assert!(at <= Instant::now());
            assert_eq!(at, began + Duration::from_secs_f64(f64::from(number) / 2_000.0));
        }
        arrivals.stop();
        assert!(arrivals.next().await.is_none());
    }
}
