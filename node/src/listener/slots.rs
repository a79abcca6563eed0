//! Limits the number of connections on one port.
//!
//! A connection that has not authenticated holds its slot only until another connection needs it. Otherwise anyone who
//! can reach a port could keep peers, probes and clients out by filling it with idle connections. The connection to
//! evict is the oldest one from the address that has the most, so a flood from some hosts displaces only their own
//! connections. A new connection is rejected only if all slots belong to authenticated ones.
//!
//! On the client and SQL ports, a connection keeps its slot only once it has been charged to its user's share. The
//! shares add up to less than the limit, so there is always a slot in which an administrator can authenticate.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use flotilla_types::budget::{Budget, Consumer, Exhausted, Reservation};
use metrics::Gauge;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// The limit divided by this is the reserve for administrators, and again the number of slots that no user can keep.
const RESERVE_DIVISOR: usize = 32;

/// Returns the key by which limits tell remote hosts apart. One IPv6 host can usually choose any address of a /64
/// network, so all of those have the same key.
#[must_use]
pub fn remote_host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// The slots of one port.
pub(super) struct Slots {
    pub(super) limit: usize,
    free: Arc<Semaphore>,
    unauthenticated_max: usize,
    unauthenticated: Arc<Mutex<Unauthenticated>>,
    /// `None` on a port whose connections belong to no user.
    users: Option<Budget>,
    open: Gauge,
}

/// The connections that may be evicted.
#[derive(Default)]
struct Unauthenticated {
    /// The eviction signal of each connection, by remote address and connection id. No inner map is empty.
    by_address: BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    count: usize,
    next_id: u64,
}

impl Unauthenticated {
    fn insert(&mut self, address: IpAddr, evicted: CancellationToken) -> u64 {
        self.next_id += 1;
        self.count += 1;
        self.by_address.entry(address).or_default().insert(self.next_id, evicted);
        self.next_id
    }

    fn remove(&mut self, address: IpAddr, id: u64) -> Option<CancellationToken> {
        let connections = self.by_address.get_mut(&address)?;
        let evicted = connections.remove(&id)?;
        if connections.is_empty() {
            self.by_address.remove(&address);
        }
        self.count -= 1;
        Some(evicted)
    }

    /// Signals one connection to close. Returns false if there is none.
    fn evict(&mut self) -> bool {
        let oldest = self.by_address.iter().filter_map(|(address, connections)| {
            Some((connections.len(), Reverse(*connections.first_key_value()?.0), *address))
        });
        let victim = oldest.max().and_then(|(_, Reverse(id), address)| self.remove(address, id));
        victim.inspect(CancellationToken::cancel).is_some()
    }
}

impl Slots {
    /// Creates `limit` slots, of which unauthenticated connections may hold `unauthenticated_max`. `open` counts the
    /// slots in use.
    pub(super) fn new(limit: usize, unauthenticated_max: usize, open: Gauge) -> Self {
        let free = Arc::new(Semaphore::new(limit));
        Self { limit, free, unauthenticated_max, unauthenticated: Arc::default(), users: None, open }
    }

    /// Divides the slots among users. Call it before any is taken.
    pub(super) fn with_shares(self) -> Self {
        let limit = self.limit;
        let reserve = limit.div_ceil(RESERVE_DIVISOR).min(limit / 4);
        Self { users: Some(Budget::with_reserve(limit - 2 * reserve, reserve)), ..self }
    }

    /// Takes a slot for a connection from `address`, or returns `None` if it must be rejected. After an eviction, this
    /// waits until the evicted connection has closed its socket.
    pub(super) async fn take(&self, address: IpAddr) -> Option<Slot> {
        let address = remote_host(address);
        let free = Arc::clone(&self.free).try_acquire_owned().ok();
        let has_evicted = {
            let mut unauthenticated = self.unauthenticated.lock();
            (free.is_none() || unauthenticated.count >= self.unauthenticated_max) && unauthenticated.evict()
        };
        let permit = match free {
            Some(permit) => permit,
            None if has_evicted => Arc::clone(&self.free).acquire_owned().await.ok()?,
            None => return None,
        };
        let evicted = CancellationToken::new();
        let id = self.unauthenticated.lock().insert(address, evicted.clone());
        let entry = Some((Arc::clone(&self.unauthenticated), address, id));
        let authentication = Arc::new(Authentication { entry, users: self.users.clone(), ..Authentication::default() });
        self.open.increment(1);
        Some(Slot { authentication, evicted, open: self.open.clone(), _permit: permit })
    }
}

/// The right to keep one socket open. It must live as long as the socket.
pub(super) struct Slot {
    pub(super) authentication: Arc<Authentication>,
    /// Cancelled when another connection needs the slot.
    pub(super) evicted: CancellationToken,
    open: Gauge,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.authentication.exempt_from_eviction();
        self.open.decrement(1);
    }
}

/// Whether a connection has authenticated.
#[derive(Default)]
pub(super) struct Authentication {
    done: AtomicBool,
    /// The table in which the connection may be listed, and its keys there.
    entry: Option<(Arc<Mutex<Unauthenticated>>, IpAddr, u64)>,
    users: Option<Budget>,
    /// The connection's part of its user's share.
    charge: OnceLock<Reservation>,
}

impl Authentication {
    pub(super) fn is_done(&self) -> bool {
        self.done.load(Ordering::Acquire)
    }

    pub(super) fn set_done(&self) {
        if !self.is_done() {
            self.done.store(true, Ordering::Release);
            if self.users.is_none() {
                self.exempt_from_eviction();
            }
        }
    }

    /// Charges the connection to `consumer`, unless that is not a user or the connection is already charged.
    pub(super) fn charge_to(&self, consumer: &Consumer) -> Result<(), Exhausted> {
        if let Some(users) = &self.users
            && consumer.name().is_some()
            && self.charge.get().is_none()
        {
            // If a concurrent request was faster, the second reservation is released.
            drop(self.charge.set(users.share(consumer).try_reserve(1)?));
            self.exempt_from_eviction();
        }
        Ok(())
    }

    fn exempt_from_eviction(&self) {
        if let Some((table, address, id)) = &self.entry {
            table.lock().remove(*address, *id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt as _, poll};

    use super::*;

    fn host(n: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, n])
    }

    fn take(slots: &Slots, from: u8) -> Option<Slot> {
        slots.take(host(from)).now_or_never().unwrap()
    }

    #[tokio::test]
    async fn full_port_evicts_the_oldest_connection_of_the_busiest_address() {
        let slots = Slots::new(3, 3, Gauge::noop());
        let [probe, older, newer] = [1, 2, 2].map(|from| take(&slots, from).unwrap());
        let mut next = pin!(slots.take(host(3)));
        assert!(poll!(&mut next).is_pending(), "the evicted connection still has its socket");
        assert_eq!([&probe, &older, &newer].map(|slot| slot.evicted.is_cancelled()), [false, true, false]);
        drop(older);
        assert!(next.await.is_some());
    }

    #[test]
    fn addresses_of_one_ipv6_host_count_together() {
        let slots = Slots::new(10, 3, Gauge::noop());
        let from = ["10.0.0.1", "2001:db8::1", "2001:db8::2", "2001:db8::3"];
        let taken = from.map(|address| slots.take(address.parse().unwrap()).now_or_never().unwrap().unwrap());
        assert_eq!(taken.each_ref().map(|slot| slot.evicted.is_cancelled()), [false, true, false, false]);
    }

    #[test]
    fn authenticated_connections_keep_their_slots() {
        let slots = Slots::new(1, 1, Gauge::noop());
        let first = take(&slots, 1).unwrap();
        first.authentication.set_done();
        assert!(take(&slots, 2).is_none() && !first.evicted.is_cancelled());
        drop(first);
        drop(take(&slots, 2).unwrap());
        assert!(slots.unauthenticated.lock().by_address.is_empty());
    }

    #[test]
    fn users_leave_slots_for_each_other_and_for_an_administrator() {
        let (slots, mut open) = (Slots::new(64, 64, Gauge::noop()).with_shares(), Vec::new());
        let mut fill = |consumer: Consumer| {
            let connect = || take(&slots, 1).filter(|slot| slot.authentication.charge_to(&consumer).is_ok());
            let before = open.len();
            open.extend(std::iter::from_fn(connect));
            open.len() - before
        };
        let users = ["alice", "bob", "carol", "dave"].map(|user| fill(Consumer::user(user, false)));
        assert_eq!((users, fill(Consumer::user("root", true))), ([48, 10, 2, 0], 2));

        // A certificate alone does not keep a slot.
        let idle = [(); 2].map(|()| take(&slots, 2).unwrap());
        idle.iter().for_each(|slot| slot.authentication.set_done());
        assert!(slots.take(host(3)).now_or_never().is_none() && idle[0].evicted.is_cancelled());
        assert!(open.iter().all(|slot| !slot.evicted.is_cancelled()));
    }

    #[test]
    fn unauthenticated_connections_have_a_lower_limit() {
        let slots = Slots::new(10, 2, Gauge::noop());
        let taken = [1, 2, 3].map(|from| take(&slots, from).unwrap());
        assert_eq!(taken.each_ref().map(|slot| slot.evicted.is_cancelled()), [true, false, false]);
    }
}
