//! Adaptive limit on the number of requests in flight.
//!
//! When clients send more than the CPUs can process, tokio's run queue grows and every request slows down. A fixed
//! limit cannot detect this, because a request in flight may just be waiting for a remote quorum, which costs no CPU.
//! The limiter therefore measures scheduling delay: a probe task sleeps and records how late it wakes up.
//!
//! While the delay exceeds `TARGET_DELAY`, the limit drops to the number of requests that would meet the target.
//! Otherwise it grows by an eighth per probe, up to the configured maximum. A request that gets no slot is rejected
//! before any work is done for it, which is much cheaper than executing it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_types::Priority;
use metrics::Gauge;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Scheduling delay above which the limit is lowered.
const LONG: Duration = Duration::from_millis(100);
/// Lower bound of the adaptive limit. If the delay is high with this few requests, other work is using the CPUs, and
/// rejecting requests would not help.
const FEW: usize = 256;

/// Extra slots for `Admin` RPCs, so that an operator can reach an overloaded node.
const OPERATORS: usize = 64;

/// Counts the requests in flight against a limit that adapts to scheduling delay.
#[derive(Debug)]
pub(super) struct Room {
    taken: AtomicUsize,
    /// The current limit. Never exceeds `max`.
    open: AtomicUsize,
    max: usize,
    /// Wakes the idle probe task when a request arrives or the limiter is dropped.
    entered: Arc<Notify>,
}

impl Drop for Room {
    fn drop(&mut self) {
        self.entered.notify_one();
    }
}

impl Room {
    /// Creates a limiter and spawns its probe task, which ends when the limiter is dropped.
    pub(super) fn watch(max: usize) -> Arc<Self> {
        let (taken, open) = (AtomicUsize::new(0), AtomicUsize::new(max));
        let room = Arc::new(Self { taken, open, max, entered: Arc::default() });
        tokio::spawn(look(Arc::downgrade(&room), Arc::clone(&room.entered)));
        room
    }

    /// Acquires up to `wanted` slots and returns the number acquired.
    pub(super) fn take(&self, wanted: usize, priority: Priority) -> usize {
        self.take_of(self.open_for(priority), wanted)
    }

    /// Acquires a slot for an `Admin` RPC. Returns false if even the extra slots are in use.
    pub(super) fn take_for_operator(&self) -> bool {
        self.take_of(self.max + OPERATORS, 1) == 1
    }

    /// Returns the number of free slots within three quarters of the current limit.
    pub(super) fn spare(&self) -> usize {
        (self.open_for(Priority::Normal) / 4 * 3).saturating_sub(self.taken.load(Ordering::Relaxed))
    }

    fn take_of(&self, open: usize, wanted: usize) -> usize {
        let free = |taken: usize| wanted.min(open.saturating_sub(taken));
        let before = self.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |taken| Some(taken + free(taken)));
        let before = before.unwrap_or_else(|taken| taken);
        if before == 0 {
            self.entered.notify_one();
        }
        free(before)
    }

    pub(super) fn give_back(&self, count: usize) {
        self.taken.fetch_sub(count, Ordering::Relaxed);
    }

    /// Returns whether a request that already holds a slot would also have been admitted at `priority`.
    pub(super) fn has_place_for(&self, priority: Priority) -> bool {
        self.taken.load(Ordering::Relaxed) <= self.open_for(priority)
    }

    /// Returns the limit for `priority`. High priority ignores the adaptive limit, and low priority gets half of it.
    fn open_for(&self, priority: Priority) -> usize {
        let open = self.open.load(Ordering::Relaxed);
        match priority {
            Priority::High => self.max,
            Priority::Normal => open,
            Priority::Low => open / 2,
        }
    }

    /// Returns whether probing can pause: no request is in flight and the limit is at its maximum.
    fn rests(&self) -> bool {
        self.taken.load(Ordering::Relaxed) == 0 && self.open.load(Ordering::Relaxed) == self.max
    }

    /// Updates the limit from a measured scheduling delay.
    fn adjust(&self, late: Duration) {
        let (taken, open) = (self.taken.load(Ordering::Relaxed), self.open.load(Ordering::Relaxed));
        self.open.store(next(open, taken, late).min(self.max), Ordering::Relaxed);
    }
}

/// Computes the next limit from the scheduling delay that was measured with `in_flight` requests.
fn next(open: usize, taken: usize, late: Duration) -> usize {
    if late <= LONG {
        return open + open / 8 + 1;
    }
    // Each task waits for those ahead of it, so the delay is proportional to the number of requests.
    let fit = taken as f64 * LONG.div_duration_f64(late);
    (fit as usize).clamp(FEW.min(open), open)
}

async fn look(room: Weak<Room>, entered: Arc<Notify>) {
    let open: Gauge = metrics::gauge!("flotilla_requests_in_flight_limit");
    loop {
        let due = Instant::now() + LOOK_EVERY;
        sleep_until(due).await;
        let Some(room) = room.upgrade() else { return };
        room.adjust(Instant::now().saturating_duration_since(due));
        open.set(room.open.load(Ordering::Relaxed) as f64);
        if room.rests() {
            drop(room);
            entered.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_hogs_the_thread_is_noticed_until_the_queue_is_short_again() {
        let room = Room::watch(1_000);
        assert_eq!(room.take(2_000, Priority::Normal), 1_000);
        while room.has_place_for(Priority::Normal) {
            std::thread::sleep(LONG * 2);
            tokio::task::yield_now().await;
        }
        assert!(room.has_place_for(Priority::High));
        while !room.has_place_for(Priority::Normal) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    #[test]
    fn there_are_as_many_places_as_would_wait_for_long_and_never_too_few() {
        assert_eq!(next(4_096, 2_000, LONG * 4), 500);
        assert_eq!(next(4_096, 300, LONG * 4), FEW);
        assert_eq!(next(40, 40, LONG * 4), 40, "a node that was told to take fewer");
        assert_eq!(next(300, 2_000, LONG * 2), 300, "late is no reason to take more");
        let looks =
            std::iter::successors(Some(FEW), |open| Some(next(*open, 0, LONG))).take_while(|open| *open < 4_096);
        assert!(looks.count() < 50, "within a second all are open again");
    }

    #[test]
    fn the_urgent_find_room_where_others_do_not() {
        let room = Room { taken: AtomicUsize::new(0), open: AtomicUsize::new(10), max: 12, entered: Arc::default() };
        assert_eq!(room.take(9, Priority::Low), 5);
        assert_eq!(room.take(9, Priority::Low), 0);
        assert_eq!(room.take(9, Priority::Normal), 5);
        assert_eq!(room.take(9, Priority::Normal), 0);
        assert_eq!(room.take(9, Priority::High), 2);
        assert!(room.take_for_operator() && room.spare() == 0);
        room.give_back(9);
        assert_eq!(room.take(9, Priority::Low), 1);
    }
}
