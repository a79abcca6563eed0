//! Extends the grants of all leaders on a store, with one message per peer and at no cost per range.
//!
//! A leader *registers* a grant that its holder has acknowledged, together with the [`Quorum`] on which its own lease
//! rests. The grants with the same quorum form a *group*, and a renewal carries one new `until` for each group. The
//! leader is not involved, and may sleep.
//!
//! A renewal thus extends the leader's lease without its knowledge. The leader must therefore stop the renewals, and
//! learn the highest `until` that was sent, before any step that depends on the end of a grant or of its lease. One lock
//! orders that with the sending of renewals, which happens on another shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_types::{RangeId, StoreId, Timestamp};
use parking_lot::Mutex;

use crate::message::{GrantId, Renewal, RenewedGrant};

/// The interval between renewals is the remaining time of a lease divided by this, so it follows the support duration.
const RENEWALS_PER_LEASE: u32 = 6;
const INTERVAL_MIN: Duration = Duration::from_millis(50);
const INTERVAL_MAX: Duration = Duration::from_millis(500);
/// A peer that has responded to none of this many renewals gets no more, so that the leases of a failed store expire
/// together and not one by one as writes arrive.
const UNANSWERED_MAX: u32 = 3;
/// By how many entries the unacknowledged changes may outnumber the list. The complete list is then sent instead.
const EXCESS_CHANGES_MAX: usize = 1024;

/// The voters whose support a leader's lease rests on: the store of each, and the epoch of its lead support.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Quorum {
    /// In ascending order.
    pub(crate) voters: Vec<(StoreId, u64)>,
    /// The same for the outgoing voters of a joint configuration.
    pub(crate) outgoing: Vec<(StoreId, u64)>,
}

/// The grants that a store renews. Its clones share them, so the leaders on all shards can register.
#[derive(Debug, Clone, Default)]
pub(crate) struct Renewals(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Whether `state` has any peers. It is written under the lock, and every iteration reads it without locking.
    has_peers: AtomicBool,
    /// Whether `has_peers` has become true since the last `take_started`.
    has_started: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    peers: BTreeMap<StoreId, Peer>,
    /// The number of the last renewal. All peers share the sequence, so it continues if a peer is dropped.
    number: u64,
    last_group: u64,
}

/// The renewed grants of the holders on one store.
#[derive(Debug, Default)]
struct Peer {
    grants: BTreeMap<RangeId, RenewedGrant>,
    groups: BTreeMap<u64, Group>,
    group_ids: BTreeMap<Quorum, u64>,
    /// The ranges whose grants have changed since `base`, each with the number of the first renewal that carries that.
    changed: BTreeMap<RangeId, u64>,
    /// The latest renewal that the peer has acknowledged, or 0 if it needs the complete list.
    base: u64,
    /// The changes before this renewal are unknown, so the acknowledgement of an earlier one is of no use.
    first: u64,
    /// The number of the latest renewal that was sent to the peer.
    last_sent: u64,
    unanswered: u32,
}

#[derive(Debug)]
struct Group {
    quorum: Quorum,
    grants: usize,
    /// The highest `until` that was sent.
    until: Timestamp,
}

impl Peer {
    /// Removes the grant of `range` before the renewal `next`. Returns the highest `until` that was sent for it.
    fn remove(&mut self, range: RangeId, next: u64) -> Timestamp {
        let id = self.grants.remove(&range).expect("only a registered grant is removed").group;
        let group = self.groups.get_mut(&id).expect("a registered grant has a group");
        let until = group.until;
        group.grants -= 1;
        if group.grants == 0 {
            self.group_ids.remove(&group.quorum);
            self.groups.remove(&id);
        }
        self.changed.insert(range, next);
        if self.changed.len() > self.grants.len() + EXCESS_CHANGES_MAX {
            (self.changed, self.base, self.first) = (BTreeMap::new(), 0, next);
        }
        until
    }

    /// Returns whether a renewal would only repeat what the peer has acknowledged, as it does between two liveness
    /// heartbeats of an idle store.
    fn is_up_to_date(&self, support_until: impl Fn(&Quorum) -> Timestamp) -> bool {
        let is_acknowledged = self.base != 0 && self.base == self.last_sent && self.changed.is_empty();
        is_acknowledged && self.groups.values().all(|group| support_until(&group.quorum) <= group.until)
    }

    fn renew(&mut self, boot: u32, number: u64, support_until: impl Fn(&Quorum) -> Timestamp) -> Renewal {
        let changes = if self.base == 0 {
            self.grants.iter().map(|(range, grant)| (*range, Some(*grant))).collect()
        } else {
            self.changed.keys().map(|range| (*range, self.grants.get(range).copied())).collect()
        };
        for group in self.groups.values_mut() {
            group.until = group.until.max(support_until(&group.quorum));
        }
        (self.unanswered, self.last_sent) = (self.unanswered + 1, number);
        let groups = self.groups.iter().map(|(id, group)| (*id, group.until)).collect();
        Renewal { boot, number, base: self.base, changes, groups }
    }
}

impl Renewals {
    pub(crate) fn is_empty(&self) -> bool {
        !self.0.has_peers.load(Ordering::SeqCst)
    }

    /// Returns whether a first grant has been registered since the last call, so that `renew` must be called again.
    pub(crate) fn take_started(&self) -> bool {
        self.0.has_started.load(Ordering::SeqCst) && self.0.has_started.swap(false, Ordering::SeqCst)
    }

    /// Returns a renewal for each peer, and the time until the next call is due. `support_until` returns the end of the
    /// leases that rest on a quorum.
    pub(crate) fn renew(
        &self,
        boot: u32,
        now: Timestamp,
        support_until: impl Fn(&Quorum) -> Timestamp,
        is_live: impl Fn(StoreId) -> bool,
    ) -> (Vec<(StoreId, Renewal)>, Duration) {
        let state = &mut *self.0.state.lock();
        state.peers.retain(|_, peer| !peer.grants.is_empty());
        self.0.has_peers.store(!state.peers.is_empty(), Ordering::SeqCst);
        state.number += 1;
        let (number, mut renewals, mut interval) = (state.number, Vec::new(), INTERVAL_MAX);
        for (store, peer) in &mut state.peers {
            if peer.unanswered < UNANSWERED_MAX {
                if !peer.is_up_to_date(&support_until) {
                    renewals.push((*store, peer.renew(boot, number, &support_until)));
                }
                for group in peer.groups.values().filter(|group| group.until > now) {
                    interval = interval.min(group.until.since(now) / RENEWALS_PER_LEASE);
                }
            } else if is_live(*store) {
                // The peer cannot apply this, and responds with a request for the complete list.
                renewals
                    .push((*store, Renewal { boot, number, base: number, changes: Vec::new(), groups: Vec::new() }));
            }
        }
        (renewals, interval.max(INTERVAL_MIN))
    }

    /// Records that the store `from` has applied the renewal `number`, or needs the complete list if that is 0.
    pub(crate) fn on_ack(&self, from: StoreId, number: u64) {
        let mut state = self.0.state.lock();
        let Some(peer) = state.peers.get_mut(&from) else { return };
        peer.unanswered = 0;
        if number == 0 {
            peer.base = 0;
        } else if number >= peer.first {
            peer.changed.retain(|_, since| *since > number);
            (peer.base, peer.first) = (number, number);
        }
    }

    fn insert(&self, store: StoreId, range: RangeId, id: GrantId, quorum: Quorum) {
        let state = &mut *self.0.state.lock();
        let next = state.number + 1;
        if !self.0.has_peers.swap(true, Ordering::SeqCst) {
            self.0.has_started.store(true, Ordering::SeqCst);
        }
        let peer = state.peers.entry(store).or_insert_with(|| Peer { first: next, ..Peer::default() });
        let group = *peer.group_ids.entry(quorum.clone()).or_insert_with(|| {
            state.last_group += 1;
            state.last_group
        });
        peer.groups.entry(group).or_insert(Group { quorum, grants: 0, until: Timestamp::ZERO }).grants += 1;
        let replaced = peer.grants.insert(range, RenewedGrant { id, group });
        assert!(replaced.is_none(), "{range} registers {id:?} for {store}, but {replaced:?} is still renewed");
        peer.changed.insert(range, next);
    }

    fn remove(&self, store: StoreId, range: RangeId) -> Timestamp {
        let state = &mut *self.0.state.lock();
        state.peers.get_mut(&store).expect("a registered grant has a peer").remove(range, state.number + 1)
    }
}

/// The registered grants of one leader. Dropping this stops their renewal.
#[derive(Debug, Default)]
pub(crate) struct RangeRenewals {
    holders: BTreeMap<StoreId, Registration>,
}

#[derive(Debug, Default)]
struct Registration {
    /// Present while the grant is registered.
    active: Option<(Renewals, RangeId)>,
    /// Whether the leader's quorum has changed since then. The earlier one is still valid, but may soon expire.
    is_outdated: bool,
    /// The highest `until` that was sent before the last `stop`.
    until: Timestamp,
}

impl RangeRenewals {
    pub(crate) const NEW: Self = Self { holders: BTreeMap::new() };

    /// Lets `renewals` extend the grant `id` of the holder on `store`, instead of any other.
    pub(crate) fn start(&mut self, renewals: &Renewals, store: StoreId, range: RangeId, id: GrantId, quorum: Quorum) {
        self.stop(store);
        renewals.insert(store, range, id, quorum);
        let registration = self.holders.entry(store).or_default();
        (registration.active, registration.is_outdated) = (Some((renewals.clone(), range)), false);
    }

    /// Returns whether a grant of the holder on `store` is registered with the current quorum.
    pub(crate) fn is_current(&self, store: StoreId) -> bool {
        self.holders.get(&store).is_some_and(|it| it.active.is_some() && !it.is_outdated)
    }

    pub(crate) fn on_quorum_changed(&mut self) {
        self.holders.values_mut().for_each(|registration| registration.is_outdated = true);
    }

    /// Stops the renewals for the holder on `store`. Returns the highest `until` that any of them has carried.
    pub(crate) fn stop(&mut self, store: StoreId) -> Timestamp {
        self.holders.get_mut(&store).map_or(Timestamp::ZERO, |registration| registration.stop(store))
    }

    /// Stops the renewals for all holders. Returns the highest `until` that any of them has carried.
    pub(crate) fn stop_all(&mut self) -> Timestamp {
        self.holders.iter_mut().map(|(store, registration)| registration.stop(*store)).max().unwrap_or_default()
    }
}

impl Registration {
    fn stop(&mut self, store: StoreId) -> Timestamp {
        if let Some((renewals, range)) = self.active.take() {
            self.until = self.until.max(renewals.remove(store, range));
        }
        self.until
    }
}

impl Drop for RangeRenewals {
    fn drop(&mut self) {
        self.stop_all();
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::Term;
    use proptest::prelude::*;

    use super::*;
    use crate::message::ReadLeaseMessage;
    use crate::read_lease::ReceivedRenewals;

    const LEADER: StoreId = StoreId(1);
    const HOLDER: StoreId = StoreId(2);

    fn id(sequence: u64) -> GrantId {
        GrantId { term: Term(6), sequence }
    }

    fn renew(renewals: &Renewals, until: u64) -> Option<Renewal> {
        let (mut sent, _) = renewals.renew(1, Timestamp::ZERO, |_| Timestamp::from_wall(until), |_| true);
        sent.pop().map(|(_, renewal)| renewal)
    }

    fn deliver(renewal: Renewal, received: &ReceivedRenewals, renewals: &Renewals) {
        if let Some(ReadLeaseMessage::RenewalAck { number, .. }) = received.receive(LEADER, renewal) {
            renewals.on_ack(HOLDER, number);
        }
    }

    #[test]
    fn size_of_a_renewal_does_not_depend_on_the_number_of_ranges() {
        let (renewals, received) = (Renewals::default(), ReceivedRenewals::default());
        let mut leaders: Vec<_> = (0..1000).map(|_| RangeRenewals::NEW).collect();
        for (leader, range) in leaders.iter_mut().zip(1..) {
            leader.start(&renewals, HOLDER, RangeId(range), id(1), Quorum::default());
        }
        deliver(renew(&renewals, 10).unwrap(), &received, &renewals);
        let renewal = renew(&renewals, 20).unwrap();
        assert_eq!((renewal.changes.len(), renewal.groups.len()), (0, 1));
        deliver(renewal, &received, &renewals);
        assert_eq!(received.until(LEADER, RangeId(1000), id(1)), Timestamp::from_wall(20));
    }

    #[test]
    fn silent_store_gets_no_extension_until_it_responds() {
        let (renewals, received, mut leader) = (Renewals::default(), ReceivedRenewals::default(), RangeRenewals::NEW);
        leader.start(&renewals, HOLDER, RangeId(1), id(1), Quorum::default());
        let sent: Vec<_> = (1..10).filter_map(|until| renew(&renewals, until)).collect();
        assert_eq!(sent.iter().filter(|renewal| !renewal.groups.is_empty()).count(), UNANSWERED_MAX as usize);
        for until in [10, 11] {
            deliver(renew(&renewals, until).unwrap(), &received, &renewals);
        }
        assert_eq!(received.until(LEADER, RangeId(1), id(1)), Timestamp::from_wall(11));
    }

    proptest! {
        /// Messages are lost, repeated and reordered, and the holder's store restarts.
        #[test]
        fn stopped_grant_is_never_extended(steps in prop::collection::vec((0..12_u8, 0..64_usize), 0..200)) {
            let (renewals, mut received) = (Renewals::default(), ReceivedRenewals::default());
            let mut leaders = [RangeRenewals::NEW, RangeRenewals::NEW, RangeRenewals::NEW];
            let (mut sent, mut acks, mut stopped) = (Vec::<Renewal>::new(), Vec::new(), Vec::new());
            let mut registered = [None; 3];
            for ((action, pick), step) in steps.into_iter().zip(1..) {
                let (at, range) = (pick % 3, RangeId(pick as u64 % 3));
                match action {
                    0..=2 => match registered[at].take() {
                        Some(id) => stopped.push((range, id, leaders[at].stop(HOLDER))),
                        None => {
                            leaders[at].start(&renewals, HOLDER, range, id(step), Quorum::default());
                            registered[at] = Some(id(step));
                        }
                    },
                    3..=5 => sent.extend(renew(&renewals, step)),
                    6..=8 if !sent.is_empty() => {
                        let renewal = sent[sent.len() - 1 - pick % sent.len().min(3)].clone();
                        acks.extend(received.receive(LEADER, renewal));
                    }
                    9..=10 if !acks.is_empty() => {
                        if let ReadLeaseMessage::RenewalAck { number, .. } = acks[acks.len() - 1 - pick % acks.len().min(3)] {
                            renewals.on_ack(HOLDER, number);
                        }
                    }
                    11 => received = ReceivedRenewals::default(),
                    _ => {}
                }
                for (range, id, until) in &stopped {
                    prop_assert!(received.until(LEADER, *range, *id) <= *until);
                }
            }
            for until in [1000, 1001] {
                renew(&renewals, until).into_iter().for_each(|renewal| deliver(renewal, &received, &renewals));
            }
            for (id, range) in registered.into_iter().zip(0..).filter_map(|(id, range)| Some((id?, RangeId(range)))) {
                prop_assert_eq!(received.until(LEADER, range, id), Timestamp::from_wall(1001));
            }
        }
    }
}
