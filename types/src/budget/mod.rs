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
//! A budget of memory is a child of the process's [`MemoryTotal`], which limits all of them together.
//!
//! Reserving and releasing take no lock. A budget never waits: what to do about a rejection is left to the caller.

mod total;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::RwLock;
use thiserror::Error;

pub use self::total::{ChildUsage, MemoryTotal};
use self::total::{TotalShare, Unpooled};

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
    /// The user of a range request, which carries neither a name nor roles.
    Account(crate::Account),
    /// The clients on one host that have not authenticated.
    Unauthenticated(IpAddr),
}

impl Consumer {
    /// Returns the consumer for the user `name`.
    #[must_use]
    pub fn user(name: &str, is_admin: bool) -> Self {
        if is_admin { Self::Admin(name.into()) } else { Self::User(name.into()) }
    }

    /// Returns the name of the user, or `None` if this is not a user or the name is unknown.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Admin(name) | Self::User(name) => Some(name),
            Self::Node | Self::Account(_) | Self::Unauthenticated(_) => None,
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
    /// The budget has the amount, but the consumer's share of the [`MemoryTotal`] does not.
    #[error("this user's share of --memory is used up")]
    Parent,
}

/// A limit on the total of many [`Reservation`]s, in any unit. Clones refer to the same budget.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    pools: Arc<Pools>,
    parent: Option<MemoryTotal>,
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
        self.used.try_update(Ordering::SeqCst, Ordering::SeqCst, add).map(drop)
    }
}

impl Pools {
    const fn new(common: usize, reserve: usize) -> Self {
        let unauthenticated = Pool::new(common.saturating_add(reserve).div_ceil(UNAUTHENTICATED_DIVISOR));
        Self { common: Pool::new(common), reserve: Pool::new(reserve), unauthenticated }
    }

    const fn with_default_reserve(limit: usize) -> Self {
        Self::new(limit - limit / RESERVE_DIVISOR, limit / RESERVE_DIVISOR)
    }

    const fn limit(&self) -> usize {
        self.common.limit.saturating_add(self.reserve.limit)
    }

    fn used(&self) -> usize {
        self.common.used() + self.reserve.used() + self.unauthenticated.used()
    }
}

/// Returns how much a consumer can add to the `held` that it has of a pool's `used`.
const fn growth_within(limit: usize, used: usize, held: usize, held_per_free: usize) -> usize {
    // The result is the highest `total - held` for which `total + total / held_per_free` is at most `usable`.
    let usable = limit.saturating_sub(used.saturating_sub(held));
    let total = usable - usable.saturating_add(1) / (held_per_free + 1);
    total.saturating_sub(held)
}

impl Budget {
    /// Creates a budget of `limit`, of which 1/16 is the reserve.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self::of(Pools::with_default_reserve(limit), None)
    }

    /// Creates a budget whose limit is the sum of a common pool and a reserve of the given sizes.
    #[must_use]
    pub fn with_reserve(common: usize, reserve: usize) -> Self {
        Self::of(Pools::new(common, reserve), None)
    }

    fn of(pools: Pools, parent: Option<MemoryTotal>) -> Self {
        Self(Arc::new(Inner { pools: Arc::new(pools), parent, accounts: RwLock::default() }))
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
        self.0.pools.limit()
    }

    /// Returns the total of all reservations.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.pools.used()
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
        let (held, parent) = (held.unwrap_or_default(), self.0.parent.as_ref().map(|total| total.share(consumer)));
        let new = || Share(Arc::new(Account { pools, parent, consumer: consumer.clone(), held }));
        accounts.by_consumer.entry(consumer.clone()).or_insert_with(new).clone()
    }
}

/// One consumer's access to a [`Budget`]. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Share(Arc<Account>);

#[derive(Debug)]
struct Account {
    pools: Arc<Pools>,
    parent: Option<Arc<TotalShare>>,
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
    /// The amount that this leaves free in the pool is also left free in the parent, up to half of the share there.
    #[must_use]
    pub fn available_within(&self, pool_max: usize) -> usize {
        let pool = self.0.pool();
        let limit = pool.limit.min(pool_max);
        let own = growth_within(limit, pool.used(), self.held(), HELD_PER_FREE);
        self.0.parent.as_ref().map_or(own, |parent| own.min(parent.available(pool.limit - limit)))
    }

    /// Returns how much the consumer can reserve now while half of the parent stays free. This limits optional memory
    /// that is charged to no user, such as a cache, which would otherwise be a second share for the user who fills it.
    #[must_use]
    pub fn spare(&self) -> usize {
        let available = self.available_within(usize::MAX);
        self.0.parent.as_ref().map_or(available, |parent| available.min(parent.spare()))
    }

    /// Returns an empty reservation, which can grow.
    #[must_use]
    pub fn reservation(&self) -> Reservation {
        Reservation { share: self.clone(), pooled: 0, reserved: 0, in_parent: Unpooled::default() }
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
    in_parent: Unpooled,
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
    /// Fails, and changes nothing, if that would exceed the limit or the consumer's share, here or in the parent.
    pub fn try_grow(&mut self, amount: usize) -> Result<(), Exhausted> {
        self.try_grow_within(amount, usize::MAX)
    }

    /// Like [`Self::try_grow`], as if the consumer's pool were no larger than `pool_max`. This implements adaptive
    /// limits and priorities. The reserve and the parent are not affected.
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
        let is_small = self.amount().saturating_add(amount) <= reserve.limit.div_ceil(RESERVE_RESERVATIONS);
        let may_reserve = account.consumer.is_privileged() && is_small;
        let is_pooled = match pool.take(amount, limit.saturating_sub(kept_free)) {
            Ok(()) => true,
            Err(_) if may_reserve && reserve.take(amount, reserve.limit).is_ok() => false,
            Err(used) if used.saturating_add(amount) <= limit => return Err(Exhausted::Share),
            Err(_) => return Err(Exhausted::Total),
        };
        if let Some(parent) = &account.parent
            && !parent.try_take(&mut self.in_parent, amount, may_reserve)
        {
            let source = if is_pooled { pool } else { reserve };
            source.used.fetch_sub(amount, Ordering::SeqCst);
            return Err(Exhausted::Parent);
        }
        if is_pooled {
            account.held.fetch_add(amount, Ordering::SeqCst);
            self.pooled += amount;
        } else {
            self.reserved += amount;
        }
        Ok(())
    }

    /// Sets the size.
    ///
    /// # Errors
    /// See [`Self::try_grow`]. A smaller size is never rejected.
    pub fn try_resize(&mut self, amount: usize) -> Result<(), Exhausted> {
        self.shrink(self.amount().saturating_sub(amount));
        self.try_grow(amount - self.amount())
    }

    /// Sets the size, even if that exceeds a limit. This is for a resource that is already in use.
    pub fn resize(&mut self, amount: usize) {
        let Some(more) = amount.checked_sub(self.amount()) else { return self.shrink(self.amount() - amount) };
        if more > 0 {
            self.share.0.pool().used.fetch_add(more, Ordering::SeqCst);
            self.share.0.held.fetch_add(more, Ordering::SeqCst);
            self.pooled += more;
            if let Some(parent) = &self.share.0.parent {
                parent.take(&mut self.in_parent, more);
            }
        }
    }

    /// Releases `amount`, beginning with the part that came from the reserve.
    ///
    /// # Panics
    /// Panics if the reservation is smaller than `amount`.
    pub fn shrink(&mut self, amount: usize) {
        assert!(amount <= self.amount(), "releasing {amount} of a reservation of {}", self.amount());
        let (account, reserved) = (&*self.share.0, amount.min(self.reserved));
        if let Some(parent) = &account.parent {
            parent.release(&mut self.in_parent, amount);
        }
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
