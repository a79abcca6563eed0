//! Evens out the bytes and the number of replicas of the stores, in proportion to the size of their disks.
//!
//! A store is compared only with its *peers* for a given replica: the stores that could hold it without a worse fit.
//! With one replica per datacenter, these are the other stores of the same datacenter, and a small datacenter does not
//! look overfull. Replicas move only from above the peers' mean to below it, so that none has to move twice.

use std::collections::BTreeMap;

use flotilla_types::{RangeId, StoreId, stable_hash};

use super::level::{Band, EPSILON, Level, Pool};
use crate::Reason;
use crate::plan::{Budget, Context, Plan, Priority, Step, fit_after_swap, has_followed_load, swapped};
use crate::topology::Domain;
use crate::view::{PolicyId, Range, Slot, Store, View};

const COUNT_BAND: Band = Band { fraction: 0.05, minimum: 1.0 };
/// Sizes are estimates and keep changing. The minimum keeps a nearly empty cluster from chasing its few bytes
/// (tikv/pd#11135).
const BYTES_BAND: Band = Band { fraction: 0.1, minimum: 256.0 * 1024.0 * 1024.0 };
/// The number of stores per datacenter, and of ranges per store, that one search examines.
const STORES_EXAMINED: usize = 8;
const RANGES_EXAMINED: usize = 16;
/// The number of ranges that are drawn to find those, because many may be unable to move at the moment.
const RANGES_DRAWN: usize = 512;

/// What is being evened out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quantity {
    Bytes,
    /// The number of replicas of one policy, or of all.
    Count(Option<PolicyId>),
}

impl Quantity {
    fn on_store(self, view: &View, store: StoreId) -> f64 {
        match self {
            Self::Bytes => view.tallies.get(store).planned.bytes as f64,
            Self::Count(policy) => view.tallies.get(store).replicas(policy),
        }
    }

    fn of_range(self, range: &Range) -> f64 {
        if self == Self::Bytes { range.size_bytes as f64 } else { 1.0 }
    }

    fn band(self) -> Band {
        if self == Self::Bytes { BYTES_BAND } else { COUNT_BAND }
    }

    fn policy(self) -> Option<PolicyId> {
        match self {
            Self::Bytes => None,
            Self::Count(policy) => policy,
        }
    }
}

/// Finds a replica move that evens out `quantity`.
pub(super) fn find(cx: &Context<'_>, quantity: Quantity) -> Option<Plan> {
    let view = cx.view;
    sources(view, quantity).into_iter().find_map(|from| {
        let drawn = view.sample(&view.tallies.get(from.id).held, quantity.policy(), stable_hash(cx.seed, from.id.0));
        let movable = drawn.take(RANGES_DRAWN).filter(|(slot, range)| {
            // The driver runs on the leader of the system range.
            let leader_must_stay = range.descriptor.range == RangeId::SYSTEM || has_followed_load(view, range);
            quantity.of_range(range) > 0.0
                && !(leader_must_stay && range.leader == Some(from.id))
                && super::may_move_replicas(cx, *slot, range)
                && Budget::new(cx, range, Some(from.id), Priority::Balance).can_send(1)
                && !cx.history.replica_is_cooling(*slot, from.id, cx.now)
        });
        let mut movable: Vec<_> = movable.collect();
        // Moving a leader's replica also moves its leadership, which then has to be balanced again.
        movable.sort_by_key(|(_, range)| range.leader == Some(from.id));
        movable.into_iter().take(RANGES_EXAMINED).find_map(|(slot, range)| {
            let to = receiver(cx, quantity, slot, from)?;
            let steps = vec![Step::ChangeReplicas(swapped(range, from.id, to))];
            Some(Plan { slot, reason: Reason::ReplicaBalance, steps })
        })
    })
}

/// Returns the fullest stores of each datacenter that are noticeably fuller than some other store, fullest first.
fn sources(view: &View, quantity: Quantity) -> Vec<&Store> {
    let fullness = |store: &Store, less: f64| (quantity.on_store(view, store.id) - less) / store.replica_weight();
    let mut stores: Vec<_> = view.stores.iter().filter(|store| store.is_balance_target()).collect();
    stores.sort_by(|a, b| fullness(b, 0.0).total_cmp(&fullness(a, 0.0)));
    let (emptiest, band) = (stores.last().map_or(0.0, |store| fullness(store, 0.0)), quantity.band());
    let mut taken: BTreeMap<Domain, usize> = BTreeMap::new();
    stores.retain(|store| {
        let taken = taken.entry(store.location.datacenter).or_default();
        *taken += 1;
        *taken <= STORES_EXAMINED
            && fullness(store, band.minimum / 2.0) > emptiest
            && fullness(store, 0.0) >= emptiest * (1.0 + band.fraction)
    });
    stores
}

/// Chooses the peer to which the range's replica on `from` should move, if any.
fn receiver(cx: &Context<'_>, quantity: Quantity, slot: Slot, from: &Store) -> Option<StoreId> {
    let (view, range) = (cx.view, cx.view.range(slot));
    // A move needs two surpluses that differ by more than the range. Whatever the peers' mean is, they differ by at
    // most the gap in fullness times the larger weight. In a balanced cluster, this rules out most stores cheaply.
    let fullness = |store: &Store| quantity.on_store(view, store.id) / store.replica_weight();
    let from_fullness = fullness(from);
    let is_far_emptier = |to: &&Store| {
        let gap = (from_fullness - fullness(to)) * from.replica_weight().max(to.replica_weight());
        gap > quantity.of_range(range) + EPSILON / 2.0 && !range.is_on(to.id)
    };
    let mut emptier = view.stores.iter().filter(is_far_emptier).peekable();
    emptier.peek()?;
    let fit = fit_after_swap(view, range, from.id, from.id);
    // Rating a layout is the main cost of balancing, and a large cluster has far fewer localities than stores.
    let mut fits: BTreeMap<Domain, bool> = BTreeMap::new();
    let mut is_peer = |store: &Store| {
        store.is_balance_target()
            && (range.is_on(store.id) || view.has_room(range, store.id))
            && *fits.entry(store.location.domain()).or_insert_with(|| {
                view.rules(range).policy.admits(&store.location.locality)
                    && fit_after_swap(view, range, from.id, store.id) <= fit
            })
    };
    if !emptier.any(&mut is_peer) {
        return None;
    }
    let peers: Vec<_> = view.stores.iter().filter(|store| is_peer(store)).collect();
    let levels = |quantity: Quantity| {
        let mut pool = Pool::default();
        peers.iter().for_each(|store| pool.add(quantity.on_store(view, store.id), store.replica_weight()));
        move |store: &Store| -> Level { pool.level(quantity.on_store(view, store.id), store.replica_weight()) }
    };
    // Bytes matter most, then the counts of each span policy. A move must not spoil what matters more than its purpose.
    let span_count = range.policy.belongs_to_span().then_some(Quantity::Count(Some(range.policy)));
    let more_important = match quantity {
        Quantity::Bytes => [None, None],
        Quantity::Count(Some(_)) => [Some(Quantity::Bytes), None],
        Quantity::Count(None) => [Some(Quantity::Bytes), span_count],
    };
    let guards: Vec<_> = more_important.into_iter().flatten().map(|other| (other, levels(other))).collect();
    let (level, budget) = (levels(quantity), Budget::new(cx, range, Some(from.id), Priority::Balance));
    let receivers = peers.iter().filter(|to| {
        level(from).surplus() > 0.0
            && level(to).surplus() < 0.0
            && quantity.band().should_move(level(from), level(to), quantity.of_range(range))
            && !range.is_on(to.id)
            && !cx.history.replica_is_cooling(slot, to.id, cx.now)
            && budget.admits(to.id, &[])
            && guards.iter().all(|(other, level)| {
                let amount = other.of_range(range);
                amount == 0.0 || other.band().stays_balanced(level(from), level(to), amount)
            })
    });
    // Positive floats are ordered like their bits.
    receivers.min_by_key(|to| (level(to).ratio().to_bits(), cx.tiebreak(slot, to.id))).map(|store| store.id)
}
