//! The limit on the number of requests in flight, which also bounds the router's admission queues.
//!
//! A request that gets no slot is rejected before any work is done for it. The slots are a [`Budget`], so each user has
//! a share of them.

use flotilla_types::budget::{Budget, Consumer, Reservation, Share};

/// Extra slots for keepalives, so that sessions do not expire because their node is overloaded.
const KEEP_ALIVE_SLOTS: usize = 256;
/// Extra slots for `Admin` RPCs, so that an operator can reach an overloaded node.
const ADMIN_SLOTS: usize = 64;

/// Counts the requests in flight.
#[derive(Debug)]
pub(super) struct ConcurrencyLimiter {
    slots: Budget,
    keep_alive_slots: Budget,
    admin_slots: Budget,
    max: usize,
}

impl ConcurrencyLimiter {
    pub(super) fn new(max: usize) -> Self {
        let (keep_alive_slots, admin_slots) = (Budget::new(KEEP_ALIVE_SLOTS), Budget::new(ADMIN_SLOTS));
        Self { slots: Budget::new(max), keep_alive_slots, admin_slots, max }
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
    pub(super) fn acquire(&self, slots: &mut Reservation, wanted: usize) -> usize {
        let (before, available) = (slots.amount(), slots.share().available_within(self.max));
        // Single slots are for the case that this loses a race, and for the reserve of administrators.
        let _ = slots.try_grow(wanted.min(available));
        while slots.amount() < before + wanted && slots.try_grow(1).is_ok() {}
        slots.amount() - before
    }

    /// Acquires one slot, or returns `None` if the consumer's share is used up.
    pub(super) fn acquire_one(&self, share: &Share) -> Option<Reservation> {
        share.try_reserve(1).ok()
    }

    /// Acquires a slot for a keepalive. Returns `None` if even the extra slots are in use.
    pub(super) fn acquire_keep_alive(&self, share: &Share) -> Option<Reservation> {
        self.acquire_one(share).or_else(|| self.keep_alive_slots.share(share.consumer()).try_reserve(1).ok())
    }

    /// Acquires a slot for an `Admin` RPC. Returns `None` if even the extra slots are in use.
    pub(super) fn acquire_admin(&self, share: &Share) -> Option<Reservation> {
        self.acquire_one(share).or_else(|| self.admin_slots.share(share.consumer()).try_reserve(1).ok())
    }

    /// Returns the number of slots that `share` could take if the limit were a quarter lower.
    pub(super) fn spare(&self, share: &Share) -> usize {
        share.available_within(self.max / 4 * 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_leaves_slots_for_others() {
        let limiter = ConcurrencyLimiter::new(4096);
        let users = ["alice", "bob"].map(|user| Consumer::user(user, false));
        let [mut greedy, mut other] = users.each_ref().map(|user| limiter.reservation(user));
        assert_eq!(limiter.acquire(&mut greedy, 5000), 3072);
        assert!(limiter.acquire_admin(greedy.share()).is_some() && limiter.spare(greedy.share()) == 0);
        assert_eq!(limiter.acquire(&mut other, 64), 64);
    }
}
