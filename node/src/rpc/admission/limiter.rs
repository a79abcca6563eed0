//! How many requests a node has in flight at once: as many as its threads serve without making each other wait long.
//!
//! Whoever asks more than a node can do fills the queue of its tasks, and all wait, those included that were there first. No fixed
//! bound sees this in time: a request in flight may as well wait for a distant quorum, and costs nothing then. So a task that
//! only looks at the clock tells how long tasks wait for their turn. While that is long there are places for as many requests as
//! would wait for `LONG`; afterwards their number grows again, up to the node's limit. Who finds no place is refused before
//! anything was done for it, which costs a small part of what it asked for.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_types::Priority;
use metrics::Gauge;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

const LOOK_EVERY: Duration = Duration::from_millis(20);
/// What requests may make each other wait. A new one waits for as long, at least.
const LONG: Duration = Duration::from_millis(100);
/// So many are let in however long they wait. If it is long with so few, somebody else has the processor, and to refuse them would
/// help nobody.
const FEW: usize = 256;

/// Places that only operators take: who has to help must get in, whatever fills the node.
const OPERATORS: usize = 64;

/// The places for requests in flight.
#[derive(Debug)]
pub(super) struct Room {
    taken: AtomicUsize,
    /// How many may be taken at this moment. Never above `max`.
    open: AtomicUsize,
    max: usize,
    /// Somebody is there again, or the room ends.
    entered: Arc<Notify>,
}

impl Drop for Room {
    fn drop(&mut self) {
        self.entered.notify_one();
    }
}

impl Room {
    /// The task that looks at the clock ends with the room.
    pub(super) fn watch(max: usize) -> Arc<Self> {
        let (taken, open) = (AtomicUsize::new(0), AtomicUsize::new(max));
        let room = Arc::new(Self { taken, open, max, entered: Arc::default() });
        tokio::spawn(look(Arc::downgrade(&room), Arc::clone(&room.entered)));
        room
    }

    /// Takes as many places as there are, up to `wanted`, and says how many.
    pub(super) fn take(&self, wanted: usize, priority: Priority) -> usize {
        self.take_of(self.open_for(priority), wanted)
    }

    /// Takes a place for an operator, if there is one.
    pub(super) fn take_for_operator(&self) -> bool {
        self.take_of(self.max + OPERATORS, 1) == 1
    }

    /// How many places are free, but for a quarter of all.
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

    /// Whether one that has a place already would get it with this priority.
    pub(super) fn has_place_for(&self, priority: Priority) -> bool {
        self.taken.load(Ordering::Relaxed) <= self.open_for(priority)
    }

    /// Work of high priority goes first as long as there is room at all, and that of low priority leaves half to others.
    fn open_for(&self, priority: Priority) -> usize {
        let open = self.open.load(Ordering::Relaxed);
        match priority {
            Priority::High => self.max,
            Priority::Normal => open,
            Priority::Low => open / 2,
        }
    }

    /// Nobody is there, and there is a place for everybody: the clock need not be looked at.
    fn rests(&self) -> bool {
        self.taken.load(Ordering::Relaxed) == 0 && self.open.load(Ordering::Relaxed) == self.max
    }

    /// Tasks wait so long for their turn.
    fn adjust(&self, late: Duration) {
        let (taken, open) = (self.taken.load(Ordering::Relaxed), self.open.load(Ordering::Relaxed));
        self.open.store(next(open, taken, late).min(self.max), Ordering::Relaxed);
    }
}

/// How many places there are next, after `taken` requests waited so long.
fn next(open: usize, taken: usize, late: Duration) -> usize {
    if late <= LONG {
        return open + open / 8 + 1;
    }
    // Each waits for those before it, so that the time grows with their number.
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
