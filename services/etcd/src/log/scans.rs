//! Limits the reads that need pages of rows or of the stored log.
//!
//! Only results are charged to a user's memory, and a request with a small result may read many pages. Their memory,
//! and the queue that they cause in the store, are therefore bounded by the number of such scans. The scans of one user
//! start in the order of their arrival.
//!
//! Results grow while they are read, so concurrent ones can keep each other from completing. A read that has run out of
//! memory is therefore repeated as an *exclusive* scan, which takes all slots of its user.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use flotilla_types::budget::{Budget, Consumer, Reservation, Share};
use futures::channel::oneshot;
use parking_lot::Mutex;

pub(super) struct Scans {
    slots: Budget,
    /// The waiting scans of each user. The limits on requests and watchers bound them.
    waiting: Mutex<BTreeMap<Option<String>, Queue>>,
}

struct Queue {
    share: Share,
    /// The flag says whether the scan is exclusive.
    scans: VecDeque<(oneshot::Sender<ScanSlot>, bool)>,
}

/// The permission to run one scan. Dropping it starts the next.
pub(crate) struct ScanSlot {
    scans: Arc<Scans>,
    reservation: Option<Reservation>,
}

impl Drop for ScanSlot {
    fn drop(&mut self) {
        self.reservation = None;
        self.scans.start_waiting();
    }
}

impl Scans {
    /// Allows `count` scans at a time, of which one user can run three quarters.
    pub(super) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self { slots: Budget::new(count), waiting: Mutex::default() })
    }

    /// Queues a scan. Dropping the receiver withdraws it.
    pub(super) fn request(self: &Arc<Self>, consumer: &Consumer, is_exclusive: bool) -> oneshot::Receiver<ScanSlot> {
        let (sender, receiver) = oneshot::channel();
        let new_queue = || Queue { share: self.slots.share(consumer), scans: VecDeque::new() };
        let user = consumer.name().map(str::to_owned);
        self.waiting.lock().entry(user).or_insert_with(new_queue).scans.push_back((sender, is_exclusive));
        self.start_waiting();
        receiver
    }

    fn start_waiting(self: &Arc<Self>) {
        while let Some((scan, reservation)) = self.next() {
            // If the scan was withdrawn just now, its slot is dropped, which must happen without the lock.
            drop(scan.send(ScanSlot { scans: Arc::clone(self), reservation: Some(reservation) }));
        }
    }

    /// Removes the first scan of the user that runs the fewest, if that user's share allows another.
    fn next(&self) -> Option<(oneshot::Sender<ScanSlot>, Reservation)> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|_, queue| {
            while queue.scans.front().is_some_and(|(scan, _)| scan.is_canceled()) {
                queue.scans.pop_front();
            }
            !queue.scans.is_empty()
        });
        let ready = waiting.values_mut().filter(|queue| !queue.scans[0].1 || queue.share.held() == 0);
        let queue = ready.min_by_key(|queue| queue.share.held())?;
        let count = if queue.scans[0].1 { queue.share.available_within(usize::MAX).max(1) } else { 1 };
        let reservation = queue.share.try_reserve(count).ok()?;
        Some((queue.scans.pop_front()?.0, reservation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_start_in_order_and_a_busy_user_does_not_delay_another() {
        let (scans, busy) = (Scans::new(32), Consumer::user("busy", false));
        let mut requests: VecDeque<_> = (0..100).map(|_| scans.request(&busy, false)).collect();
        let mut running: Vec<_> = requests.iter_mut().map_while(|request| request.try_recv().unwrap()).collect();
        assert_eq!(running.len(), 24);
        assert!(scans.request(&Consumer::user("other", false), false).try_recv().unwrap().is_some());

        // The first waiting scan is withdrawn, so a free slot goes to the second.
        requests.drain(..=running.len());
        running.pop();
        running.extend(requests[0].try_recv().unwrap());
        assert_eq!(running.len(), 24);
        assert!(requests[1].try_recv().unwrap().is_none());
    }

    #[test]
    fn an_exclusive_scan_runs_alone_among_those_of_its_user() {
        let (scans, [ann, bob]) = (Scans::new(32), ["ann", "bob"].map(|name| Consumer::user(name, false)));
        let [mut earlier, mut exclusive, mut later] = [false, true, false].map(|it| scans.request(&ann, it));
        let running = earlier.try_recv().unwrap().unwrap();
        assert!(exclusive.try_recv().unwrap().is_none() && later.try_recv().unwrap().is_none());
        assert!(scans.request(&bob, false).try_recv().unwrap().is_some());
        drop(running);
        let running = exclusive.try_recv().unwrap().unwrap();
        assert!(later.try_recv().unwrap().is_none() && scans.request(&bob, false).try_recv().unwrap().is_some());
        drop(running);
        assert!(later.try_recv().unwrap().is_some());
    }
}
