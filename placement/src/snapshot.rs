//! A copy of the driver's view of the cluster, for predictions that must not hold up the driver.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{Locality, RangeDescriptor, RangeLoad, StoreHealth, StoreId};

use crate::{Membership, Policy, StoreState};

/// The stores and ranges of a cluster at one point in time.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ClusterSnapshot {
    /// The stores that have not been removed, ordered by id.
    pub stores: Vec<StoreSnapshot>,
    /// The ranges, in key order.
    pub ranges: Vec<RangeSnapshot>,
    /// The policies in effect, to which [`RangeSnapshot::policy`] refers.
    pub policies: Vec<Policy>,
    /// The measured round-trip time from one [`Locality::datacenter`] to another, or within one.
    pub round_trips: BTreeMap<(Locality, Locality), Duration>,
}

/// One store of a [`ClusterSnapshot`].
#[derive(Debug, Clone, PartialEq)]
pub struct StoreSnapshot {
    /// The store's id.
    pub store: StoreId,
    /// The locality of the store's node.
    pub locality: Locality,
    /// The stage of the node's lifecycle.
    pub membership: Membership,
    /// The store's state.
    pub state: StoreState,
    /// The store's last report. All zero if it has not responded to this driver.
    pub health: StoreHealth,
}

/// One range of a [`ClusterSnapshot`].
#[derive(Debug, Clone, PartialEq)]
pub struct RangeSnapshot {
    /// The newest known descriptor.
    pub descriptor: RangeDescriptor,
    /// The index of the range's policy in [`ClusterSnapshot::policies`].
    pub policy: usize,
    /// The store of the leader, or `None` if no live store is known to lead the range.
    pub leader: Option<StoreId>,
    /// The range's successor list: see [`RangeDescriptor::election_order`].
    pub successors: Vec<StoreId>,
    /// The stores that are named as holders of read leases. They may include the leader's, and failed ones.
    pub holders: Vec<StoreId>,
    /// The stores whose replicas are far behind the leader, or quarantined.
    pub lagging: Vec<StoreId>,
    /// The estimated size, in bytes.
    pub size_bytes: u64,
    /// The recent load.
    pub load: RangeLoad,
    /// The requests per second by the store of the gateway. Empty for an idle range.
    pub gateways: Vec<(StoreId, f32)>,
}
