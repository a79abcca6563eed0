//! Budgets: limits on a resource that clients share, such as bytes of memory, connections or open transactions.
//!
//! A [`Budget`] consists of three pools, so that no consumer can keep the others from getting any of the resource:
//!
//! | pool | size | used by |
//! |---|---|---|
//! | common | the limit less the reserve | all users, and the node's own work |
//! | reserve | 1/16 of the limit | administrators and the node, for small reservations that the common pool rejects |
//! | unauthenticated | 1/32 of the limit, in addition to it | clients without credentials, told apart by address |
//!
//! Shares are not fixed, because the number of active users is unknown. Instead, a consumer must leave a quarter as
//! much of a pool free as it holds (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
//! switches", 1998). One user alone can therefore take 4/5 of the common pool, and the next one 4/5 of the rest. Users
//! that keep releasing and reserving converge on equal shares.
//!
//! Reserving and releasing take no lock. A budget never waits: what to do about a rejection is left to the caller.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;
use thiserror::Error;

/// A consumer may hold this many times what it leaves free.
const HELD_PER_FREE: usize = 4;
/// The limit divided by this is the default reserve.
const RESERVE_DIVISOR: usize = 16;
/// The limit divided by this is the size of the pool for clients without credentials.
const UNAUTHENTICATED_DIVISOR: usize = 32;
/// The reserve divided by this is the largest reservation that may use it. One large request of an administrator
/// therefore cannot lock out the administrator who wants to cancel it.
const RESERVE_RESERVATIONS: usize = 4;
/// The number of consumers above which those that hold nothing are forgotten.
const SWEEP_MIN: usize = 64;

/// The party to which a reservation is charged. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Consumer {
    /// The node's own work, which may use the reserve.
    #[default]
    Node,
    /// A user with the role `admin`, who may use the reserve.
    Admin(Arc<str>),
    /// Any other user.
    User(Arc<str>),
    /// The clients on one host that have not authenticated.
    Unauthenticated(IpAddr),
}

impl Consumer {
    /// Returns the consumer for the user `name`.
    #[must_use]
    pub fn user(name: &str, is_admin: bool) -> Self {
        if is_admin { Self::Admin(name.into()) } else { Self::User(name.into()) }
    }

    /// Returns the name of the user, or `None` if this is not a user.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Admin(name) | Self::User(name) => Some(name),
            Self::Node | Self::Unauthenticated(_) => None,
        }
    }

    /// Returns whether this consumer may use the reserve.
    #[must_use]
    pub const fn is_privileged(&self) -> bool {
        matches!(self, Self::Node | Self::Admin(_))
    }
}

/// The reason why a reservation was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Exhausted {
    /// The amount is free, but is kept for other consumers.
    #[error("this user's share is used up")]
    Share,
    /// The amount is not free.
    #[error("the limit for all users is reached")]
    Total,
}

/// A limit on the total of many [`Reservation`]s, in any unit. Clones refer to the same budget.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    pools: Arc<Pools>,
    accounts: RwLock<Accounts>,
}

#[derive(Debug)]
struct Pools {
    common: Pool,
    reserve: Pool,
    unauthenticated: Pool,
}

#[derive(Debug)]
struct Pool {
    limit: usize,
    used: AtomicUsize,
}

#[derive(Debug, Default)]
struct Accounts {
    by_consumer: BTreeMap<Consumer, Share>,
    /// The size of `by_consumer` after unused entries were last removed.
    swept: usize,
}

impl Pool {
    const fn new(limit: usize) -> Self {
        Self { limit, used: AtomicUsize::new(0) }
    }

    fn used(&self) -> usize {
        self.used.load(Ordering::SeqCst)
    }

    /// Takes `amount` if the total then stays within `limit`. Otherwise returns the current total.
    fn take(&self, amount: usize, limit: usize) -> Result<(), usize> {
        let add = |used: usize| used.checked_add(amount).filter(|sum| *sum <= limit);
        self.used.fetch_update(Ordering::SeqCst, Ordering::SeqCst, add).map(drop)
    }
}

impl Budget {
    /// Creates a budget of `limit`, of which 1/16 is the reserve.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self::with_reserve(limit - limit / RESERVE_DIVISOR, limit / RESERVE_DIVISOR)
    }

    /// Creates a budget whose limit is the sum of a common pool and a reserve of the given sizes.
    #[must_use]
    pub fn with_reserve(common: usize, reserve: usize) -> Self {
        let unauthenticated = Pool::new(common.saturating_add(reserve).div_ceil(UNAUTHENTICATED_DIVISOR));
        let pools = Arc::new(Pools { common: Pool::new(common), reserve: Pool::new(reserve), unauthenticated });
        Self(Arc::new(Inner { pools, accounts: RwLock::default() }))
    }

    /// Returns a limit for [`Self::new`] at which a single user can reserve `amount`. It is a third larger.
    #[must_use]
    pub const fn limit_for(amount: usize) -> usize {
        let common = amount.saturating_add(amount / HELD_PER_FREE);
        common.saturating_add(common / (RESERVE_DIVISOR - 1))
    }

    /// Returns the size of the common pool and the reserve together.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.0.pools.common.limit.saturating_add(self.0.pools.reserve.limit)
    }

    /// Returns the total of all reservations.
    #[must_use]
    pub fn used(&self) -> usize {
        let Pools { common, reserve, unauthenticated } = &*self.0.pools;
        common.used() + reserve.used() + unauthenticated.used()
    }

    /// Returns the share of `consumer`. This takes a lock, so keep the result for as long as a connection lasts.
    #[must_use]
    pub fn share(&self, consumer: &Consumer) -> Share {
        if let Some(share) = self.0.accounts.read().by_consumer.get(consumer) {
            return share.clone();
        }
        let mut accounts = self.0.accounts.write();
        if accounts.by_consumer.len() >= SWEEP_MIN.max(2 * accounts.swept) {
            accounts.by_consumer.retain(|_, share| Arc::strong_count(&share.0) > 1);
            accounts.swept = accounts.by_consumer.len();
        }
        let pools = Arc::clone(&self.0.pools);
        let same_user = consumer.name().map(|name| Consumer::user(name, !consumer.is_privileged()));
        let held = same_user.and_then(|other| accounts.by_consumer.get(&other)).map(|other| Arc::clone(&other.0.held));
        let new = || Share(Arc::new(Account { pools, consumer: consumer.clone(), held: held.unwrap_or_default() }));
        accounts.by_consumer.entry(consumer.clone()).or_insert_with(new).clone()
    }
}

/// One consumer's access to a [`Budget`]. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Share(Arc<Account>);

#[derive(Debug)]
struct Account {
    pools: Arc<Pools>,
    consumer: Consumer,
    /// What the consumer holds outside the reserve. [`Consumer::Admin`] and [`Consumer::User`] of one name share this,
    /// because not every caller knows a user's roles.
    held: Arc<AtomicUsize>,
}

impl Account {
    fn pool(&self) -> &Pool {
        if matches!(self.consumer, Consumer::Unauthenticated(_)) {
            &self.pools.unauthenticated
        } else {
            &self.pools.common
        }
    }
}

impl Share {
    /// Returns the consumer to which this share's reservations are charged.
    #[must_use]
    pub fn consumer(&self) -> &Consumer {
        &self.0.consumer
    }

    /// Returns the size of the pool from which this share is taken, which excludes the reserve.
    #[must_use]
    pub fn pool_limit(&self) -> usize {
        self.0.pool().limit
    }

    /// Returns what the consumer holds, without its part of the reserve.
    #[must_use]
    pub fn held(&self) -> usize {
        self.0.held.load(Ordering::SeqCst)
    }

    /// Returns how much the consumer can reserve now without the reserve, if its pool is no larger than `pool_max`.
    #[must_use]
    pub fn available_within(&self, pool_max: usize) -> usize {
        let (pool, held) = (self.0.pool(), self.held());
        // The result is the highest `total - held` for which `total + total / HELD_PER_FREE` is at most `usable`.
        let usable = pool.limit.min(pool_max).saturating_sub(pool.used().saturating_sub(held));
        let total = usable - usable.saturating_add(1) / (HELD_PER_FREE + 1);
        total.saturating_sub(held)
    }

    /// Returns an empty reservation, which can grow.
    #[must_use]
    pub fn reservation(&self) -> Reservation {
        Reservation { share: self.clone(), pooled: 0, reserved: 0 }
    }

    /// Returns a reservation of `amount`.
    ///
    /// # Errors
    /// See [`Reservation::try_grow`].
    pub fn try_reserve(&self, amount: usize) -> Result<Reservation, Exhausted> {
        let mut reservation = self.reservation();
        reservation.try_grow(amount).map(|()| reservation)
    }
}

/// A part of a [`Budget`], which is released when this value is dropped.
#[derive(Debug)]
pub struct Reservation {
    share: Share,
    /// The part that is taken from the consumer's pool.
    pooled: usize,
    /// The part that is taken from the reserve.
    reserved: usize,
}

impl Reservation {
    /// Returns the size of the reservation.
    #[must_use]
    pub const fn amount(&self) -> usize {
        self.pooled + self.reserved
    }

    /// Returns the share to which the reservation is charged.
    #[must_use]
    pub const fn share(&self) -> &Share {
        &self.share
    }

    /// Reserves `amount` more.
    ///
    /// # Errors
    /// Fails, and changes nothing, if that would exceed the limit or the consumer's share.
    pub fn try_grow(&mut self, amount: usize) -> Result<(), Exhausted> {
        self.try_grow_within(amount, usize::MAX)
    }

    /// Like [`Self::try_grow`], as if the consumer's pool were no larger than `pool_max`. This implements adaptive
    /// limits and priorities. The reserve is not affected.
    ///
    /// # Errors
    /// See [`Self::try_grow`].
    pub fn try_grow_within(&mut self, amount: usize, pool_max: usize) -> Result<(), Exhausted> {
        if amount == 0 {
            return Ok(());
        }
        let account = &*self.share.0;
        let (pool, reserve) = (account.pool(), &account.pools.reserve);
        let limit = pool.limit.min(pool_max);
        // Concurrent reservations of one consumer may miss each other here. The pool's limit is exact nevertheless.
        let kept_free = self.share.held().saturating_add(amount) / HELD_PER_FREE;
        let Err(used) = pool.take(amount, limit.saturating_sub(kept_free)) else {
            account.held.fetch_add(amount, Ordering::SeqCst);
            self.pooled += amount;
            return Ok(());
        };
        let is_small = self.amount().saturating_add(amount) <= reserve.limit.div_ceil(RESERVE_RESERVATIONS);
        if account.consumer.is_privileged() && is_small && reserve.take(amount, reserve.limit).is_ok() {
            self.reserved += amount;
            return Ok(());
        }
        Err(if used.saturating_add(amount) <= limit { Exhausted::Share } else { Exhausted::Total })
    }

    /// Sets the size, even if that exceeds a limit. This is for a resource that is already in use.
    pub fn resize(&mut self, amount: usize) {
        let Some(more) = amount.checked_sub(self.amount()) else { return self.shrink(self.amount() - amount) };
        if more > 0 {
            self.share.0.pool().used.fetch_add(more, Ordering::SeqCst);
            self.share.0.held.fetch_add(more, Ordering::SeqCst);
            self.pooled += more;
        }
    }

    /// Releases `amount`, beginning with the part that came from the reserve.
    ///
    /// # Panics
    /// Panics if the reservation is smaller than `amount`.
    pub fn shrink(&mut self, amount: usize) {
        assert!(amount <= self.amount(), "releasing {amount} of a reservation of {}", self.amount());
        let (account, reserved) = (&*self.share.0, amount.min(self.reserved));
        if reserved > 0 {
            account.pools.reserve.used.fetch_sub(reserved, Ordering::SeqCst);
            self.reserved -= reserved;
        }
        let pooled = amount - reserved;
        if pooled > 0 {
            account.held.fetch_sub(pooled, Ordering::SeqCst);
            account.pool().used.fetch_sub(pooled, Ordering::SeqCst);
            self.pooled -= pooled;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink(self.amount());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Takes one unit at a time until the budget rejects `consumer`.
    fn fill(budget: &Budget, consumer: &Consumer) -> Vec<Reservation> {
        let share = budget.share(consumer);
        std::iter::from_fn(|| share.try_reserve(1).ok()).collect()
    }

    fn host(n: u8) -> Consumer {
        Consumer::Unauthenticated([10, 0, 0, n].into())
    }

    #[test]
    fn each_consumer_leaves_a_part_for_the_next() {
        let budget = Budget::new(1600);
        let users = [("alice", false), ("bob", false), ("root", true), ("carol", false)];
        let consumers = [host(1), host(2)].into_iter().chain(users.map(|(name, admin)| Consumer::user(name, admin)));
        let held: Vec<_> = consumers.map(|consumer| fill(&budget, &consumer)).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [40, 8, 1200, 240, 48 + 100, 10]);
        let alice = budget.share(&Consumer::user("alice", false));
        assert_eq!([1, 3].map(|amount| alice.try_reserve(amount).unwrap_err()), [Exhausted::Share, Exhausted::Total]);
        drop(held);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn reserve_is_for_small_reservations_of_administrators() {
        let budget = Budget::with_reserve(10, 8);
        let mut user = budget.share(&Consumer::user("alice", false)).reservation();
        user.resize(10);
        assert!(budget.share(&Consumer::user("bob", false)).try_reserve(1).is_err());
        let mut admin = budget.share(&Consumer::user("root", true)).try_reserve(2).unwrap();
        assert_eq!(admin.try_grow(1), Err(Exhausted::Total));
        assert_eq!(fill(&budget, &Consumer::Node).len(), 6);
    }

    #[test]
    fn a_user_has_one_share_with_and_without_the_role_admin() {
        let budget = Budget::new(1600);
        let held = [false, true].map(|is_admin| fill(&budget, &Consumer::user("alice", is_admin)));
        assert_eq!(held.each_ref().map(Vec::len), [1200, 100]);
    }

    #[test]
    fn only_consumers_that_hold_nothing_are_forgotten() {
        let budget = Budget::new(1600);
        let _held = fill(&budget, &host(0));
        (1..=255).for_each(|n| drop(budget.share(&host(n))));
        assert!(budget.0.accounts.read().by_consumer.len() <= SWEEP_MIN);
        assert_eq!(budget.share(&host(0)).held(), 40);
    }

    proptest! {
        #[test]
        fn predictions_agree_with_reservations(amount in 1usize..5000, other in 0usize..5000, own in 0usize..5000) {
            let budget = Budget::new(Budget::limit_for(amount));
            let share = budget.share(&Consumer::user("alice", false));
            prop_assert!(share.try_reserve(amount).is_ok());
            let (mut others, mut mine) = (budget.share(&Consumer::Node).reservation(), share.reservation());
            others.resize(other % amount);
            mine.resize(own % amount);
            let available = share.available_within(usize::MAX);
            prop_assert!(mine.try_grow(available + 1).is_err() && mine.try_grow(available).is_ok());
        }
    }
}
