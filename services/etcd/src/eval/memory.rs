//! Accounts for the memory of one result while it is built.

use flotilla_types::budget::{Budget, Consumer, Reservation};

use super::EvalError;
use crate::{Code, EtcdError};

/// The memory of a key in a result, without its bytes and its value.
pub(crate) const KEY_OVERHEAD_BYTES: usize = 192;
/// The memory that a result may use without a reservation. The limit on concurrent requests bounds the total.
const UNRESERVED_BYTES: usize = 64 << 10;

pub(crate) struct ResultMemory {
    budget: Budget,
    consumer: Consumer,
    reservation: Option<Reservation>,
    used: usize,
    /// The part of `used` that another result has reserved.
    shared: usize,
    bytes_max: usize,
}

impl ResultMemory {
    pub(crate) const fn new(budget: Budget, consumer: Consumer, bytes_max: usize) -> Self {
        Self { budget, consumer, reservation: None, used: 0, shared: 0, bytes_max }
    }

    pub(crate) const fn used(&self) -> usize {
        self.used
    }

    /// Reserves only what exceeds `other`, whose keys and values this result refers to.
    pub(super) const fn share_with(&mut self, other: &Self) {
        self.shared = other.used;
    }

    /// Returns `ResultTooLarge` above the limit of this result. Above the consumer's share, returns `ResourceExhausted`
    /// if this result alone takes nearly all that a share can be, and otherwise `NoMemory`.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.used += bytes;
        if self.used > self.bytes_max {
            return Err(EvalError::ResultTooLarge);
        }
        if self.used <= self.shared + UNRESERVED_BYTES {
            return Ok(());
        }
        let reservation = self.reservation.get_or_insert_with(|| self.budget.share(&self.consumer).reservation());
        reservation.try_grow(self.used.saturating_sub(self.shared + reservation.amount())).map_err(|cause| {
            let used = self.used;
            // A share is at most three quarters of the budget, and watchers keep some of it.
            if used < self.budget.limit() / 3 * 2 {
                return EvalError::NoMemory;
            }
            let message = format!(
                "there is no memory for a result of {used} bytes or more, because {cause}: read the keys in pages with \
                 `limit`, or retry later"
            );
            EtcdError::rejected(Code::ResourceExhausted, message).into()
        })
    }

    /// Makes memory available to the rest of the same result.
    pub(crate) const fn shrink(&mut self, bytes: usize) {
        self.used -= bytes;
    }
}
