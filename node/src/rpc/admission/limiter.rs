//! Adaptive limit on the number of requests in flight.
//!
//! When clients send more than the CPUs can process, tokio's run queue grows and every request slows down. A fixed
//! limit cannot detect this, because a request in flight may just be waiting for a remote quorum, which costs no CPU.
//! The limiter therefore measures scheduling delay: a probe task sleeps and records how late it wakes up.
//!
//! While the delay exceeds `TARGET_DELAY`, the limit drops to the number of requests that would meet the target.
//! Otherwise it grows by an eighth per probe, up to the configured maximum. A request that gets no slot is rejected
//! before any work is done for it, which is much cheaper than executing it.
//!
//! The slots are a [`Budget`], so each user has a share of the current limit. A lower limit takes no slots back, so a
//! user who holds only a few is exempt from it. Otherwise another user's idle transactions could lock it out.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_types::Priority;
use flotilla_types::budget::{Budget, Consumer, Reservation, Share};
use metrics::Gauge;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Scheduling delay above which the limit is lowered.
const TARGET_DELAY: Duration = Duration::from_millis(100);
/// Lower bound of the adaptive limit. If the delay is high with this few requests, other work is using the CPUs, and
/// rejecting requests would not help.
const LIMIT_MIN: usize = 256;
/// The maximum divided by this is the number of slots that a user may hold regardless of the adaptive limit.
const EXEMPT_DIVISOR: usize = 64;

/// Extra slots for keepalives, so that sessions do not expire because their node is overloaded.
const KEEP_ALIVE_SLOTS: usize = 256;
/// Extra slots for `Admin` RPCs, so that an operator can reach an overloaded node.
const ADMIN_SLOTS: usize = 64;

/// Counts the requests in flight against a limit that adapts to scheduling delay.
#[derive(Debug)]
pub(super) struct ConcurrencyLimiter {
    slots: Budget,
    keep_alive_slots: Budget,
    admin_slots: Budget,
    /// The current limit. Never exceeds `max`.
    limit: AtomicUsize,
    max: usize,
    /// If false, `limit` stays at `max`.
    is_adaptive: bool,
    /// Whether the probe task waits for `wake_probe`.
    is_paused: AtomicBool,
    /// Wakes the idle probe task when a request arrives or the limiter is dropped.
    wake_probe: Arc<Notify>,
}

impl Drop for ConcurrencyLimiter {
    fn drop(&mut self) {
        self.wake_probe.notify_one();
    }
}

impl ConcurrencyLimiter {
    fn new(max: usize, is_adaptive: bool) -> Self {
        Self {
            slots: Budget::new(max),
            keep_alive_slots: Budget::new(KEEP_ALIVE_SLOTS),
            admin_slots: Budget::new(ADMIN_SLOTS),
            limit: AtomicUsize::new(max),
            max,
            is_adaptive,
            is_paused: AtomicBool::new(false),
            wake_probe: Arc::default(),
        }
    }

    /// Creates a limiter and spawns its probe task, which ends when the limiter is dropped.
    pub(super) fn start(max: usize, is_adaptive: bool) -> Arc<Self> {
        let limiter = Arc::new(Self::new(max, is_adaptive));
        tokio::spawn(probe(Arc::downgrade(&limiter), Arc::clone(&limiter.wake_probe)));
        limiter
    }

    /// Returns the consumer's share of the slots. This takes a lock of the whole node.
    pub(super) fn share(&self, consumer: &Consumer) -> Share {
        self.slots.share(consumer)
    }

    /// Returns a reservation of no slots, for [`Self::acquire`].
    pub(super) fn reservation(&self, consumer: &Consumer) -> Reservation {
        self.slots.share(consumer).reservation()
    }

    /// Adds up to `wanted` slots to `slots`, and returns their number.
    pub(super) fn acquire(&self, slots: &mut Reservation, wanted: usize, priority: Priority) -> usize {
        let (before, limit, share) = (slots.amount(), self.limit_for(priority), slots.share());
        let exempt = self.exempt_slots(share).min(share.available_within(self.max));
        let available = share.available_within(limit).max(exempt);
        // Single slots are for the case that this loses a race, and for the reserve of administrators.
        let _ = slots.try_grow(wanted.min(available));
        while slots.amount() < before + wanted && slots.try_grow_within(1, limit).is_ok() {}
        if self.is_paused.load(Ordering::SeqCst) {
            self.wake_probe.notify_one();
        }
        slots.amount() - before
    }

    /// Acquires one slot, or returns `None` if the consumer's share is used up.
    pub(super) fn acquire_one(&self, share: &Share, priority: Priority) -> Option<Reservation> {
        let mut slot = share.reservation();
        (self.acquire(&mut slot, 1, priority) == 1).then_some(slot)
    }

    /// Acquires a slot for a keepalive. Returns `None` if even the extra slots are in use.
    pub(super) fn acquire_keep_alive(&self, share: &Share) -> Option<Reservation> {
        self.acquire_one(share, Priority::High)
            .or_else(|| self.keep_alive_slots.share(share.consumer()).try_reserve(1).ok())
    }

    /// Acquires a slot for an `Admin` RPC. Returns `None` if even the extra slots are in use.
    pub(super) fn acquire_admin(&self, share: &Share) -> Option<Reservation> {
        self.acquire_one(share, Priority::High).or_else(|| self.admin_slots.share(share.consumer()).try_reserve(1).ok())
    }

    /// Returns the number of slots that `share` can take if the current limit were a quarter lower.
    pub(super) fn spare(&self, share: &Share) -> usize {
        share.available_within(self.limit_for(Priority::Normal) / 4 * 3)
    }

    /// Returns whether a request of `consumer` that already holds a slot would also have been admitted at `priority`.
    pub(super) fn would_admit(&self, consumer: &Consumer, priority: Priority) -> bool {
        self.slots.used() <= self.limit_for(priority) || self.exempt_slots(&self.slots.share(consumer)) > 0
    }

    /// Returns the number of further slots to which the adaptive limit does not apply.
    fn exempt_slots(&self, share: &Share) -> usize {
        (self.max / EXEMPT_DIVISOR).saturating_sub(share.held())
    }

    /// Returns the limit for `priority`. High priority ignores the adaptive limit, and low priority gets half of it.
    fn limit_for(&self, priority: Priority) -> usize {
        let limit = self.limit.load(Ordering::Relaxed);
        match priority {
            Priority::High => self.max,
            Priority::Normal => limit,
            Priority::Low => limit / 2,
        }
    }

    /// Returns whether probing can pause: no request is in flight and the limit is at its maximum.
    fn is_idle(&self) -> bool {
        self.slots.used() == 0 && self.limit.load(Ordering::Relaxed) == self.max
    }

    /// Updates the limit from a measured scheduling delay.
    fn adjust(&self, delay: Duration) {
        if !self.is_adaptive {
            return;
        }
        let (in_flight, limit) = (self.slots.used(), self.limit.load(Ordering::Relaxed));
        self.limit.store(next_limit(limit, in_flight, delay).min(self.max), Ordering::Relaxed);
    }
}

/// Computes the next limit from the scheduling delay that was measured with `in_flight` requests.
fn next_limit(limit: usize, in_flight: usize, delay: Duration) -> usize {
    if delay <= TARGET_DELAY {
        return limit + limit / 8 + 1;
    }
    // Each task waits for those ahead of it, so the delay is proportional to the number of requests.
    let fit = in_flight as f64 * TARGET_DELAY.div_duration_f64(delay);
    (fit as usize).clamp(LIMIT_MIN.min(limit), limit)
}

async fn probe(limiter: Weak<ConcurrencyLimiter>, wake_probe: Arc<Notify>) {
    let gauge: Gauge = metrics::gauge!("flotilla_requests_in_flight_limit");
    loop {
        let due = Instant::now() + PROBE_INTERVAL;
        sleep_until(due).await;
        let Some(limiter) = limiter.upgrade() else { return };
        limiter.adjust(Instant::now().saturating_duration_since(due));
        gauge.set(limiter.limit.load(Ordering::Relaxed) as f64);
        // A request that arrives after the check then sees the flag.
        limiter.is_paused.store(true, Ordering::SeqCst);
        if limiter.is_idle() {
            drop(limiter);
            wake_probe.notified().await;
        } else {
            limiter.is_paused.store(false, Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn limit_drops_while_runtime_is_blocked_and_then_recovers() {
        let limiter = ConcurrencyLimiter::start(1_000, true);
        let mut slots = limiter.reservation(&Consumer::Node);
        assert_eq!(limiter.acquire(&mut slots, 2_000, Priority::Normal), 751);
        while limiter.would_admit(&Consumer::Node, Priority::Normal) {
            std::thread::sleep(TARGET_DELAY * 2);
            tokio::task::yield_now().await;
        }
        assert!(limiter.would_admit(&Consumer::Node, Priority::High));
        while !limiter.would_admit(&Consumer::Node, Priority::Normal) {
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    #[test]
    fn limit_scales_with_delay_within_bounds() {
        assert_eq!(next_limit(4_096, 2_000, TARGET_DELAY * 4), 500);
        assert_eq!(next_limit(4_096, 300, TARGET_DELAY * 4), LIMIT_MIN);
        assert_eq!(next_limit(40, 40, TARGET_DELAY * 4), 40, "a configured maximum below LIMIT_MIN is kept");
        assert_eq!(next_limit(300, 2_000, TARGET_DELAY * 2), 300, "a high delay never raises the limit");
        let probes = std::iter::successors(Some(LIMIT_MIN), |limit| Some(next_limit(*limit, 0, TARGET_DELAY)))
            .take_while(|limit| *limit < 4_096);
        assert!(probes.count() < 50, "the limit recovers within a second");
    }

    #[test]
    fn higher_priority_gets_more_slots() {
        let (limiter, user) = (ConcurrencyLimiter::new(15, true), Consumer::user("alice", false));
        limiter.limit.store(10, Ordering::Relaxed);
        let mut slots = limiter.reservation(&user);
        let priorities = [Priority::Low, Priority::Low, Priority::Normal, Priority::Normal, Priority::High];
        assert_eq!(priorities.map(|priority| limiter.acquire(&mut slots, 9, priority)), [4, 0, 4, 0, 4]);
        assert!(limiter.acquire_admin(slots.share()).is_some() && limiter.spare(slots.share()) == 0);
        slots.shrink(9);
        assert_eq!(limiter.acquire(&mut slots, 9, Priority::Low), 1);
    }

    #[test]
    fn one_user_leaves_slots_for_others_even_if_the_limit_drops() {
        let limiter = ConcurrencyLimiter::new(4096, true);
        let [mut greedy, mut other] = ["alice", "bob"].map(|user| limiter.reservation(&Consumer::user(user, false)));
        assert_eq!(limiter.acquire(&mut greedy, 5000, Priority::High), 3072);
        limiter.limit.store(LIMIT_MIN, Ordering::Relaxed);
        assert_eq!(limiter.acquire(&mut other, 5000, Priority::Normal), 64);
        let root = limiter.share(&Consumer::user("root", true));
        assert_eq!(std::iter::from_fn(|| limiter.acquire_one(&root, Priority::Normal)).collect::<Vec<_>>().len(), 320);
    }
}
