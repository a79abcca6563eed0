//! What the driver shows to administrators.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{KeySpan, Locality, RangeId, RangeLoad, SplitAdvice, StoreHealth, StoreId};

use crate::{Membership, Reason, StoreState};

/// A summary of the cluster and of the driver's work. Its size does not depend on the number of ranges.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Status {
    /// Whether the driver has a view of the whole cluster. A new driver needs a few seconds for that, and until then
    /// starts no operators and reports incomplete figures.
    pub ready: bool,
    /// Whether no operator is running and the last round found nothing to do. Blocked ranges do not count.
    pub settled: bool,
    /// The number of ranges, in total and by problem.
    pub ranges: RangeCounts,
    /// The unavailable ranges, grouped by cause.
    pub outages: Vec<Outage>,
    /// The datacenters, ordered by locality.
    pub datacenters: Vec<DatacenterStatus>,
    /// The stores that have not been removed, ordered by id.
    pub stores: Vec<StoreStatus>,
    /// The running operators, oldest first.
    pub operators: Vec<OperatorStatus>,
    /// Work that is needed and cannot proceed, grouped by cause.
    pub blocked: Vec<Blocked>,
    /// The policies that the cluster cannot satisfy.
    pub unsatisfiable: Vec<UnsatisfiablePolicy>,
    /// The median of the round trips between the datacenters of two regions, or within one. Has each pair that has been
    /// measured once, with the lesser region first.
    pub round_trips: BTreeMap<(Locality, Locality), Duration>,
    /// The stores for which `follow-load` would help, with the requests per second that each would no longer forward.
    pub follow_load_hints: BTreeMap<StoreId, f64>,
}

/// The number of ranges, in total and by problem. A range can have several problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RangeCounts {
    /// All ranges.
    pub total: u64,
    /// Ranges whose live voters are not a quorum, whose replicas have diverged, or whose requests make no progress.
    pub unavailable: u64,
    /// Ranges with fewer healthy replicas on live stores than their policy requires.
    pub under_replicated: u64,
    /// Ranges with more voters than their policy requires.
    pub over_replicated: u64,
    /// Ranges whose replicas or leader violate the constraints, the survival goal or the pinning of their policy.
    pub violating: u64,
}

/// What a store or a datacenter holds and serves.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Totals {
    /// The number of replicas, including learners.
    pub replicas: u64,
    /// The estimated size of those replicas, in bytes.
    pub bytes: u64,
    /// The number of leaders.
    pub leaders: u64,
    /// The requests per second that those leaders serve.
    pub requests: f64,
    /// The bytes per second that those leaders send to other replicas.
    pub outgoing_bytes: f64,
    /// The number of replicas that are named as holders of a read lease, including leaders.
    pub read_leases: u64,
}

/// One datacenter in a [`Status`].
#[derive(Debug, Clone, PartialEq)]
pub struct DatacenterStatus {
    /// The locality, down to the datacenter tier. Empty for nodes without a locality.
    pub datacenter: Locality,
    /// The number of stores.
    pub stores: u64,
    /// The number of stores that respond.
    pub stores_live: u64,
    /// The sum over its stores.
    pub totals: Totals,
}

/// One store in a [`Status`].
#[derive(Debug, Clone, PartialEq)]
pub struct StoreStatus {
    /// The store's id.
    pub store: StoreId,
    /// The locality of the store's node.
    pub locality: Locality,
    /// The stage of the node's lifecycle, as far as the driver has learned it.
    pub membership: Membership,
    /// The store's state.
    pub state: StoreState,
    /// The store's last report. All zero if it has not responded to this driver.
    pub health: StoreHealth,
    /// What the store holds now. The effects of running operators are not included.
    pub totals: Totals,
}

/// A running operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorStatus {
    /// The range that it changes.
    pub range: RangeId,
    /// Why it was created.
    pub reason: Reason,
    /// What it does, such as `move a replica from s1 to s4`.
    pub description: String,
    /// The time since it was started.
    pub age: Duration,
    /// Why its last command did not succeed, if it did not.
    pub waiting_for: Option<String>,
}

/// Ranges that need the same kind of operator, and cannot get one for the same cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocked {
    /// The operator that is needed.
    pub reason: Reason,
    /// What prevents it.
    pub cause: &'static str,
    /// The number of ranges.
    pub ranges: u64,
    /// The first few of them.
    pub examples: Vec<RangeId>,
}

/// Ranges that are unavailable for the same cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outage {
    /// Why they are unavailable.
    pub cause: &'static str,
    /// The number of ranges.
    pub ranges: u64,
    /// The first few of them.
    pub examples: Vec<RangeId>,
}

/// A policy that the cluster cannot satisfy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsatisfiablePolicy {
    /// The policy's span, or `None` for the default policy.
    pub span: Option<KeySpan>,
    /// Why it cannot be satisfied.
    pub reason: String,
}

/// A busy range, or one that a split would not help.
#[derive(Debug, Clone, PartialEq)]
pub struct HotRange {
    /// The range's id.
    pub range: RangeId,
    /// The range's keys.
    pub span: KeySpan,
    /// The store of the leader, if known.
    pub leader: Option<StoreId>,
    /// The estimated size, in bytes.
    pub size_bytes: u64,
    /// The recent load.
    pub load: RangeLoad,
    /// Where the range can be split, or why it cannot, if it exceeds a threshold.
    pub split: Option<SplitAdvice>,
}

/// The ranges in which a store has a voter, by whether that voter would count towards a quorum if another node stopped.
///
/// Ranges whose live voters are no quorum are in neither list, because they can elect no leader to catch up with.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VoterProgress {
    /// The ranges whose leader is the voter, or reports it as up to date.
    pub caught_up: Vec<RangeId>,
    /// The ranges in which the voter lags, needs a snapshot or is quarantined, and those that have no leader yet.
    pub behind: Vec<RangeId>,
}
