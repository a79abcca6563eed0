//! The interface through which a Raft group reads store liveness, and the context of a call into the group.
//!
//! The group never sees liveness messages. It reads an immutable view (docs/design/leases.md, 2.8). A stale view is
//! safe, because it can only understate the support received and show support as given after it was withdrawn.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{GatewayId, StoreId, Timestamp};

/// A store is about to lose its support if that ends within this time. It has then missed several heartbeats. The time
/// exceeds the router's longest backoff and the longest pause between two pushes, so each is repeated within it.
const EXPIRING: Duration = Duration::from_millis(300);

/// The support that this store gives to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GivenSupport {
    /// The support epoch.
    pub epoch: u64,
    /// Whether the support is in force. It becomes `false` only after the withdrawal is durable (docs/design/leases.md,
    /// 2.5).
    pub active: bool,
    /// Support is not withdrawn before this timestamp. Zero if it is not active.
    pub until: Timestamp,
}

/// A read-only view of store liveness.
pub trait Support {
    /// Returns the support that this store gives to `peer`, or `None` if `peer` has never requested any.
    fn given(&self, peer: StoreId) -> Option<GivenSupport>;
    /// Returns whether this store currently supports `peer`.
    fn supports(&self, peer: StoreId) -> bool {
        self.given(peer).is_some_and(|given| given.active)
    }
    /// Returns the time that is left of this store's support for `peer`, if the peer is about to lose it.
    fn expires_in(&self, peer: StoreId, now: Timestamp) -> Option<Duration> {
        let given = self.given(peer).filter(|given| given.active)?;
        Some(given.until.since(now)).filter(|left| *left < EXPIRING)
    }
    /// Returns since when `gateway` counts as failed, or `Timestamp::MAX` if its store has restarted
    /// (docs/design/leases.md, 2.13). A store that has shared no range since it started also has no support, so a later
    /// sign of life overrides the result.
    fn failed_at(&self, _gateway: GatewayId) -> Option<Timestamp> {
        None
    }
    /// Returns until when `peer` supports this store in `epoch`, or zero if its current epoch differs
    /// (docs/design/leases.md, 3.4).
    fn received_until(&self, peer: StoreId, epoch: u64) -> Timestamp;
    /// Returns whether `peer` currently supports this store, in any epoch.
    fn is_supported_by(&self, peer: StoreId) -> bool;
    /// Returns the durable upper bound of this store's HLC.
    fn own_bound(&self) -> Timestamp;
    /// Returns whether `witness` reports that it no longer supports store `of` in `epoch`. This hint only paces
    /// elections and never affects safety (docs/design/leases.md, 2.9).
    fn hinted_withdrawn(&self, witness: StoreId, of: StoreId, epoch: u64) -> bool;
    /// Returns the peers that last reported a nearly full disk, with its headroom in bytes.
    fn full_disks(&self) -> &BTreeMap<StoreId, u64>;
    /// Returns whether this store is unhealthy, and leaves its work to its peers (docs/design/cluster.md, "Unhealthy
    /// stores").
    fn is_out_of_service(&self) -> bool {
        false
    }
    /// Returns whether `peer` last reported that it is out of service.
    fn is_peer_out_of_service(&self, _peer: StoreId) -> bool {
        false
    }
    /// Returns whether `peer` last reported that it serves many foreground requests.
    fn has_many_requests(&self, _peer: StoreId) -> bool {
        false
    }
}

/// The time and the store's condition during one call into a group.
#[derive(Clone, Copy)]
pub struct Ctx<'a> {
    /// A fresh reading of the store's HLC.
    pub now: Timestamp,
    /// Monotonic time. It is used for pacing only, never for safety (docs/design/leases.md, 1.5).
    pub mono: Duration,
    /// The current view of store liveness.
    pub support: &'a dyn Support,
    /// Whether replicas on this store may campaign: the store is serving, its wait after boot is over, and its log disk
    /// is healthy.
    pub may_campaign: bool,
    /// Whether the store has recently received many foreground requests, to which loads and streamed writes yield.
    pub has_many_requests: bool,
}
