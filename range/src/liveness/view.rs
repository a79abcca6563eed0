//! The immutable view of store liveness that the raftstore reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{GatewayId, StoreId, Timestamp};

use super::failures::Failures;
use super::health::HealthVerdict;
use crate::raft::{GivenSupport, Support};

/// Reports whether the sender supports another store. Hints only pace elections and never affect safety
/// (docs/design/leases.md, 2.9).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SupportHint {
    /// The supported store.
    pub store: StoreId,
    /// The boot counter of that store, taken from the support epoch.
    pub boot: u32,
    /// Whether the support is still in force.
    pub active: bool,
}

/// A point-in-time copy of a store's liveness state (docs/design/leases.md, 2.8). A stale view is safe, because it can
/// only understate the support received and show support as given after it was withdrawn.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SupportView {
    /// The HLC reading at which the view was taken.
    pub(super) as_of: Timestamp,
    /// The durable upper bound of this store's HLC.
    pub(super) bound: Timestamp,
    /// The support that this store gives to each peer.
    pub(super) given: BTreeMap<StoreId, GivenSupport>,
    /// The epoch and end of the support received from each peer.
    pub(super) received: BTreeMap<StoreId, (u64, Timestamp)>,
    /// The latest hints from each peer, and when they arrived.
    pub(super) hints: BTreeMap<StoreId, (Timestamp, Arc<[SupportHint]>)>,
    /// Hints older than this are ignored.
    pub(super) hint_age_max: Duration,
    /// The gateways that have failed.
    pub(super) failures: Failures,
    /// Peers whose disks are nearly full, with their headroom in bytes.
    pub(super) full: BTreeMap<StoreId, u64>,
    /// Peers that serve many foreground requests.
    pub(super) with_many_requests: BTreeSet<StoreId>,
    pub(super) health: HealthVerdict,
    /// Peers that are out of service.
    pub(super) out_of_service: BTreeSet<StoreId>,
}

impl SupportView {
    /// Returns the store's verdict on its own health.
    #[must_use]
    pub const fn health(&self) -> HealthVerdict {
        self.health
    }

    /// Returns whether the views agree on all epochs, on which support is in force, on all hints, and on whether this
    /// store is out of service. Every heartbeat extends support, and the raftstore uses this check to avoid revisiting
    /// all ranges each time.
    #[must_use]
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let given = |view: &Self| -> Vec<_> {
            view.given.iter().map(|(store, given)| (*store, given.epoch, given.active)).collect()
        };
        let received = |view: &Self| -> Vec<_> {
            view.received.iter().map(|(store, (epoch, until))| (*store, *epoch, *until > view.as_of)).collect()
        };
        let hints = |view: &Self| -> Vec<_> {
            let is_fresh = |when: &Timestamp| view.as_of.since(*when) <= view.hint_age_max;
            view.hints
                .iter()
                .map(|(store, (when, given))| (*store, is_fresh(when), Arc::as_ptr(given).addr()))
                .collect()
        };
        given(self) == given(other)
            && received(self) == received(other)
            && hints(self) == hints(other)
            && self.is_out_of_service() == other.is_out_of_service()
    }
}

impl Support for SupportView {
    fn given(&self, peer: StoreId) -> Option<GivenSupport> {
        self.given.get(&peer).copied()
    }

    fn received_until(&self, peer: StoreId, epoch: u64) -> Timestamp {
        self.received.get(&peer).filter(|(held, _)| *held == epoch).map_or(Timestamp::ZERO, |(_, until)| *until)
    }

    fn is_supported_by(&self, peer: StoreId) -> bool {
        self.received.get(&peer).is_some_and(|(_, until)| *until > self.as_of)
    }

    fn own_bound(&self) -> Timestamp {
        self.bound
    }

    fn hinted_withdrawn(&self, witness: StoreId, of: StoreId, epoch: u64) -> bool {
        let Some((when, given)) = self.hints.get(&witness) else { return false };
        let fresh = self.as_of.since(*when) <= self.hint_age_max;
        let boot = u32::try_from(epoch >> 32).unwrap_or(u32::MAX);
        fresh && given.iter().all(|hint| hint.store != of || !hint.active || hint.boot > boot)
    }

    fn failed_at(&self, gateway: GatewayId) -> Option<Timestamp> {
        self.failures.failed_at(gateway)
    }

    fn full_disks(&self) -> &BTreeMap<StoreId, u64> {
        &self.full
    }

    fn is_out_of_service(&self) -> bool {
        self.health.is_out_of_service
    }

    fn is_peer_out_of_service(&self, peer: StoreId) -> bool {
        self.out_of_service.contains(&peer)
    }

    fn has_many_requests(&self, peer: StoreId) -> bool {
        self.with_many_requests.contains(&peer) && self.supports(peer)
    }
}
