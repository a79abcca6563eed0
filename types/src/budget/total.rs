//! The parent of all budgets of memory in a process (docs/design/adr/0110-one-memory-total.md).
//!
//! ```text
//!  MemoryTotal ─┬─► Budget "sql" ──────► a user's Share ─► Reservation
//!               ├─► Budget "requests" ─► ...
//!               └─► ...
//! ```
//!
//! The limits of the children may add up to more than the total. A reservation must fit into both its budget and the
//! total, as with CockroachDB's `BytesMonitor`. The total has the same three pools as a budget, and a user has one
//! share of it for all children together.
//!
//! [`Reservation::resize`](super::Reservation::resize) cannot fail. If the share does not cover it, the amount is
//! *excess*, which counts only against its own consumer. A user could otherwise leave the others no memory of any kind.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{Budget, Consumer, Pool, Pools, RESERVE_RESERVATIONS, SWEEP_MIN, UNAUTHENTICATED_DIVISOR, growth_within};
use crate::Account;

/// A consumer may hold this many times what it leaves free. This is more than in a budget, because one statement on the
/// largest rows needs most of a small node's total.
const HELD_PER_FREE: usize = 8;
/// The limit divided by this is the reserve for administrators and the node.
const RESERVE_DIVISOR: usize = 32;

/// A limit on the sum of several [`Budget`]s, in bytes. Clones share it. The default is too large to be reached.
#[derive(Debug, Clone)]
pub struct MemoryTotal(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    pools: Pools,
    excess: AtomicUsize,
    children: Mutex<Vec<(&'static str, Weak<Pools>)>>,
    shares: Mutex<Shares>,
}

#[derive(Debug, Default)]
struct Shares {
    /// `None` stands for all clients without credentials, which only the children tell apart.
    by_account: BTreeMap<Option<Account>, Weak<TotalShare>>,
    /// The size of `by_account` after unused entries were last removed.
    swept: usize,
}

/// The state of one child of a [`MemoryTotal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChildUsage {
    /// The name with which the child was created.
    pub name: &'static str,
    /// See [`Budget::limit`].
    pub limit: usize,
    /// See [`Budget::used`].
    pub used: usize,
}

impl Default for MemoryTotal {
    fn default() -> Self {
        Self::new(usize::MAX / 4)
    }
}

impl MemoryTotal {
    /// Creates a total of `limit`, which includes all three pools. One user can reserve 5/6 of it.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        let (reserve, unauthenticated) = (limit / RESERVE_DIVISOR, limit / UNAUTHENTICATED_DIVISOR);
        let common = Pool::new(limit - reserve - unauthenticated);
        let pools = Pools { common, reserve: Pool::new(reserve), unauthenticated: Pool::new(unauthenticated) };
        let (excess, children, shares) = Default::default();
        Self(Arc::new(Inner { pools, excess, children, shares }))
    }

    /// Creates a budget like [`Budget::new`], whose reservations also count against this total. Its limit is at most
    /// that of the total. Work that holds memory of several children can still be too large for the total.
    #[must_use]
    pub fn child(&self, name: &'static str, limit: usize) -> Budget {
        let budget = Budget::of(Pools::with_default_reserve(limit.min(self.limit())), Some(self.clone()));
        let mut children = self.0.children.lock();
        children.retain(|(_, pools)| pools.strong_count() > 0);
        children.push((name, Arc::downgrade(&budget.0.pools)));
        budget
    }

    /// Returns the state of the children that still exist.
    #[must_use]
    pub fn children(&self) -> Vec<ChildUsage> {
        let usage = |(name, pools): &(&'static str, Weak<Pools>)| {
            pools.upgrade().map(|pools| ChildUsage { name, limit: pools.limit(), used: pools.used() })
        };
        self.0.children.lock().iter().filter_map(usage).collect()
    }

    /// Returns the size of all pools together.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.0.pools.limit() + self.0.pools.unauthenticated.limit
    }

    /// Returns the sum of the reservations of all children. Only excess can take it above the limit.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.pools.used() + self.0.excess.load(Ordering::SeqCst)
    }

    pub(super) fn share(&self, consumer: &Consumer) -> Arc<TotalShare> {
        let account = match consumer {
            Consumer::Node => Some(Account::CLUSTER),
            Consumer::Admin(name) | Consumer::User(name) => Some(Account::of_user(name)),
            Consumer::Account(account) => Some(*account),
            Consumer::Unauthenticated(_) => None,
        };
        let mut shares = self.0.shares.lock();
        if let Some(share) = shares.by_account.get(&account).and_then(Weak::upgrade) {
            return share;
        }
        if shares.by_account.len() >= SWEEP_MIN.max(2 * shares.swept) {
            shares.by_account.retain(|_, share| share.strong_count() > 0);
            shares.swept = shares.by_account.len();
        }
        let (total, (held, excess)) = (Arc::clone(&self.0), Default::default());
        let share = Arc::new(TotalShare { total, is_authenticated: account.is_some(), held, excess });
        shares.by_account.insert(account, Arc::downgrade(&share));
        share
    }
}

/// What one consumer holds in all children of a total.
#[derive(Debug)]
pub(super) struct TotalShare {
    total: Arc<Inner>,
    is_authenticated: bool,
    /// The amount in the consumer's pool.
    held: AtomicUsize,
    excess: AtomicUsize,
}

/// The parts of a reservation that the total counts outside the consumer's pool.
#[derive(Debug, Default)]
pub(super) struct Unpooled {
    reserved: usize,
    excess: usize,
}

impl TotalShare {
    fn pool(&self) -> &Pool {
        if self.is_authenticated { &self.total.pools.common } else { &self.total.pools.unauthenticated }
    }

    /// Returns the size of the pool, less the consumer's excess.
    fn limit(&self) -> usize {
        self.pool().limit.saturating_sub(self.excess.load(Ordering::SeqCst))
    }

    /// Returns how much the consumer can take, if `kept_free` of its share must stay free. At most half of the share is
    /// kept free, because other consumers may have made it small.
    pub(super) fn available(&self, kept_free: usize) -> usize {
        let held = self.held.load(Ordering::SeqCst);
        let growth = growth_within(self.limit(), self.pool().used(), held, HELD_PER_FREE);
        growth.saturating_sub(kept_free.min(held.midpoint(growth)))
    }

    /// Returns how much the consumer can take before half of the pool is in use.
    pub(super) fn spare(&self) -> usize {
        (self.limit() / 2).saturating_sub(self.pool().used())
    }

    fn take_pooled(&self, amount: usize) -> bool {
        let for_others = self.held.load(Ordering::SeqCst).saturating_add(amount) / HELD_PER_FREE;
        let fits = self.pool().take(amount, self.limit().saturating_sub(for_others)).is_ok();
        if fits {
            self.held.fetch_add(amount, Ordering::SeqCst);
        }
        fits
    }

    /// Takes `amount` from the pool, or else from the reserve. Returns whether one of them had it.
    pub(super) fn try_take(&self, parts: &mut Unpooled, amount: usize, may_reserve: bool) -> bool {
        if self.take_pooled(amount) {
            return true;
        }
        let reserve = &self.total.pools.reserve;
        let is_small = parts.reserved.saturating_add(amount) <= reserve.limit.div_ceil(RESERVE_RESERVATIONS);
        if may_reserve && is_small && reserve.take(amount, reserve.limit).is_ok() {
            parts.reserved += amount;
            return true;
        }
        false
    }

    /// Takes `amount` from the pool, or else counts it as excess.
    pub(super) fn take(&self, parts: &mut Unpooled, amount: usize) {
        if !self.take_pooled(amount) {
            self.excess.fetch_add(amount, Ordering::SeqCst);
            self.total.excess.fetch_add(amount, Ordering::SeqCst);
            parts.excess += amount;
        }
    }

    /// Releases `amount`: first the part in the reserve, and then the excess.
    pub(super) fn release(&self, parts: &mut Unpooled, amount: usize) {
        let reserved = amount.min(parts.reserved);
        if reserved > 0 {
            self.total.pools.reserve.used.fetch_sub(reserved, Ordering::SeqCst);
            parts.reserved -= reserved;
        }
        let excess = (amount - reserved).min(parts.excess);
        if excess > 0 {
            self.excess.fetch_sub(excess, Ordering::SeqCst);
            self.total.excess.fetch_sub(excess, Ordering::SeqCst);
            parts.excess -= excess;
        }
        let pooled = amount - reserved - excess;
        if pooled > 0 {
            self.held.fetch_sub(pooled, Ordering::SeqCst);
            self.pool().used.fetch_sub(pooled, Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::budget::{Exhausted, Reservation};

    /// The common pools have 3,000 in the total, and 1,500 in each child.
    fn tree() -> (MemoryTotal, [Budget; 3]) {
        let total = MemoryTotal::new(3200);
        let children = ["a", "b", "c"].map(|name| total.child(name, 1600));
        (total, children)
    }

    fn fill(children: &[Budget], consumer: &Consumer) -> Vec<Reservation> {
        let shares = children.iter().map(|child| child.share(consumer));
        shares.flat_map(|share| std::iter::from_fn(move || share.try_reserve(1).ok())).collect()
    }

    #[test]
    fn a_user_has_one_share_of_the_total_and_cannot_take_the_other_pools() {
        let (total, children) = tree();
        let alice = fill(&children, &Consumer::user("alice", false));
        let by_account = children[2].share(&Consumer::Account(Account::of_user("alice")));
        assert_eq!((alice.len(), by_account.try_reserve(1).err()), (2667, Some(Exhausted::Parent)));
        let mut excess = by_account.reservation();
        excess.resize(500);
        let others = ["bob", "carol", "dave", "eve"].map(|name| fill(&children, &Consumer::user(name, false)));
        assert_eq!(others.each_ref().map(Vec::len), [296, 33, 4, 0]);
        assert_eq!(fill(&children, &Consumer::user("root", true)).len(), 100);
        assert_eq!(fill(&children, &Consumer::Unauthenticated([10, 0, 0, 1].into())).len(), 89);
        assert_eq!(total.used(), 3500);
    }

    #[test]
    fn caches_and_one_user_leave_memory_to_others_in_either_order() {
        for (user_position, left) in [(0, 296), (2, 148)] {
            let (_, children) = tree();
            let mut held = Vec::new();
            for (position, child) in children.iter().enumerate() {
                let cache = child.share(&Consumer::user(&format!("cache{position}"), false));
                if position == user_position {
                    held.extend(fill(&children, &Consumer::user("alice", false)));
                }
                held.push(cache.try_reserve(cache.spare()).unwrap());
            }
            let bob = children[2].share(&Consumer::user("bob", false));
            assert_eq!(bob.available_within(usize::MAX), left);
            assert_eq!(bob.available_within(750), left / 2, "a small share still has memory for sorts");
        }
    }

    proptest! {
        /// The model is a table of the amounts by child and user, from which each decision is recomputed.
        #[test]
        fn grants_agree_with_a_model(steps in vec((0..3usize, 0..3usize, 0..1400usize), 0..60)) {
            let (total, children) = tree();
            let users = ["x", "y", "z"].map(|name| Consumer::user(name, false));
            let mut held = children.each_ref().map(|child| users.each_ref().map(|it| child.share(it).reservation()));
            let mut model = [[0usize; 3]; 3];
            for (child, user, amount) in steps {
                let (mut next, before) = (model, model[child][user]);
                next[child][user] = amount;
                let fits_child = next[child].iter().sum::<usize>() + amount / 4 <= 1500;
                let of_user: usize = next.iter().map(|amounts| amounts[user]).sum();
                let fits_total = next.iter().flatten().sum::<usize>() + of_user / 8 <= 3000;
                let fits = amount <= before || (fits_child && fits_total);
                let reservation = &mut held[child][user];
                prop_assert_eq!(amount <= before + reservation.share().available_within(usize::MAX), fits);
                let result = reservation.try_resize(amount);
                prop_assert_eq!((result.is_ok(), result == Err(Exhausted::Parent)), (fits, !fits && fits_child));
                model = if fits { next } else { model };
                prop_assert_eq!(total.used(), model.iter().flatten().sum::<usize>());
            }
        }

        #[test]
        fn the_total_is_the_sum_of_its_children(
            steps in vec((0..12usize, prop_oneof![0..30usize, 0..1400usize], any::<bool>()), 0..80),
        ) {
            let (total, children) = tree();
            let host = Consumer::Unauthenticated([10, 0, 0, 1].into());
            let consumers = [Consumer::Node, Consumer::user("x", true), Consumer::user("x", false), host];
            let mut held: Vec<_> = (0..12).map(|n| children[n % 3].share(&consumers[n / 3]).reservation()).collect();
            for (n, amount, is_in_use) in steps {
                if is_in_use {
                    held[n].resize(amount);
                } else if held[n].try_resize(amount).is_ok() {
                    prop_assert_eq!(held[n].amount(), amount);
                }
                prop_assert_eq!(total.used(), held.iter().map(Reservation::amount).sum::<usize>());
                prop_assert_eq!(total.used(), total.children().iter().map(|child| child.used).sum::<usize>());
                prop_assert!(total.0.pools.used() <= total.limit());
            }
            drop(held);
            prop_assert_eq!((total.used(), total.share(&consumers[1]).available(0)), (0, 2667));
        }
    }
}
