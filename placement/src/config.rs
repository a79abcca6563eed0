//! What administrators decide: the members of the cluster, the policies and the settings.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{Locality, StoreId};
use serde::{Deserialize, Serialize};

use crate::{DerivedPolicies, PolicySet};

/// The default of [`Settings::load_split_requests`].
const LOAD_SPLIT_REQUESTS: u32 = 2500;
/// A merged range has less than one part in this many of the size and of the load at which it would be split again.
const MERGE_MARGIN: u32 = 4;

/// The driver's configuration. It is stored in the cluster, and the driver receives it again whenever it changes.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Config {
    /// All stores that have joined the cluster, including dead and removed ones.
    pub members: Vec<Member>,
    /// Where the replicas and leaders of each key span belong.
    pub policies: PolicySet,
    /// The policies of SQL localities, which take precedence.
    pub derived: Arc<DerivedPolicies>,
    /// Limits and switches.
    pub settings: Settings,
}

/// A store that has joined the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The store's id.
    pub store: StoreId,
    /// The locality of the store's node.
    pub locality: Locality,
    /// The stage of the node's lifecycle.
    pub membership: Membership,
}

/// Returns the regions of the members that stay in the cluster.
#[must_use]
pub fn regions(members: &[Member]) -> BTreeSet<String> {
    let staying = members.iter().filter(|member| member.membership.stays());
    staying.filter_map(|member| member.locality.region_name()).map(str::to_owned).collect()
}

/// The stage of a node's lifecycle, as set by an administrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Membership {
    /// The node takes its share of replicas and leaders.
    #[default]
    Active,
    /// The node gives up its leaders. It keeps its replicas, but receives no new ones.
    Draining,
    /// The node gives up its leaders and its replicas.
    Decommissioning {
        /// Whether a replica may be removed without a replacement, or replaced in a way that lowers fault tolerance.
        forced: bool,
    },
    /// The node has left the cluster for good.
    Removed,
}

impl Membership {
    /// Returns whether the node is going to remain in the cluster.
    #[must_use]
    pub const fn stays(self) -> bool {
        matches!(self, Self::Active | Self::Draining)
    }
}

/// The cluster settings that concern the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// How long a store may be unreachable before its replicas are replaced.
    pub dead_after: Duration,
    /// Whether replicas are moved to even out the stores. Repairs and policies do not depend on it.
    pub balance_replicas: bool,
    /// Whether leaders are moved, and successors assigned, to even out the stores. Leaders still leave slow, draining
    /// and disallowed stores.
    pub balance_leaders: bool,
    /// The maximum number of snapshots that one store sends at a time.
    pub snapshots_sent_max: u32,
    /// The maximum number of snapshots that one store receives at a time.
    pub snapshots_received_max: u32,
    /// The maximum number of snapshots in flight from one datacenter to another.
    pub snapshots_per_link_max: u32,
    /// The maximum number of operators started per second.
    pub operators_per_second: u32,
    /// How long a replica that was moved for balance stays on its new store, unless a repair needs to move it.
    pub move_cooldown: Duration,
    /// Whether small, cold neighbours are merged.
    pub merge_ranges: bool,
    /// How long a range must have been neither split nor busy before it is merged.
    pub merge_delay: Duration,
    /// How long the boundary of a split by load is kept, even if the load ends.
    pub load_split_expiry: Duration,
    /// The size above which the stores advise a split, in bytes.
    pub range_max_bytes: u64,
    /// The requests per second above which the stores advise a split, or 0 if they never do.
    pub load_split_requests: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            dead_after: Duration::from_secs(300),
            balance_replicas: true,
            balance_leaders: true,
            snapshots_sent_max: 4,
            snapshots_received_max: 2,
            snapshots_per_link_max: 16,
            operators_per_second: 100,
            move_cooldown: Duration::from_secs(600),
            merge_ranges: true,
            merge_delay: Duration::from_secs(300),
            load_split_expiry: Duration::from_secs(3600),
            range_max_bytes: 256 << 20,
            load_split_requests: LOAD_SPLIT_REQUESTS,
        }
    }
}

impl Settings {
    /// Returns the size in bytes below which two ranges together must stay to be merged.
    pub(crate) fn merge_bytes(&self) -> u64 {
        self.range_max_bytes / u64::from(MERGE_MARGIN)
    }

    /// Returns the requests per second by which a store must exceed its share before leaders leave it. A low threshold
    /// for splits by load indicates small nodes, whose halves of a split range would otherwise never move apart.
    pub(crate) fn request_surplus_min(&self) -> f64 {
        let limit = if self.load_split_requests == 0 { LOAD_SPLIT_REQUESTS } else { self.load_split_requests };
        (f64::from(limit) * 0.08).clamp(20.0, 200.0)
    }

    /// Returns the requests per second from which one range is too busy to be merged. A merge interrupts its ranges, so
    /// there is a limit even if splits by load are turned off.
    pub(crate) fn busy_requests(&self) -> f32 {
        let limit = if self.load_split_requests == 0 { LOAD_SPLIT_REQUESTS } else { self.load_split_requests };
        limit as f32 / (2 * MERGE_MARGIN) as f32
    }
}

/// The state of a store, which the driver derives from its membership and its reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreState {
    /// The store is healthy, and can receive replicas and leaders.
    Up,
    /// The store's disk is nearly full. It receives no new replicas, and its own move to stores that have room.
    Full,
    /// The store is unhealthy, or syncs its log much more slowly than the others; its health has the cause. It
    /// gives up its leaders and read leases, and receives replicas only for repairs.
    Slow,
    /// The store gives up its leaders and receives no replicas, on request or because it is shutting down.
    Draining,
    /// The store gives up its leaders and its replicas.
    Decommissioning,
    /// The store is unreachable, but not for long enough to replace its replicas.
    Suspect,
    /// The store has been unreachable for so long that its replicas are replaced.
    Dead,
    /// The store has left the cluster for good.
    Removed,
}

impl StoreState {
    /// Returns whether the store responds, so that its replicas count towards a quorum.
    #[must_use]
    pub const fn is_live(self) -> bool {
        !matches!(self, Self::Suspect | Self::Dead | Self::Removed)
    }
}

impl fmt::Display for StoreState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Up => "up",
            Self::Full => "full",
            Self::Slow => "slow",
            Self::Draining => "draining",
            Self::Decommissioning => "decommissioning",
            Self::Suspect => "suspect",
            Self::Dead => "dead",
            Self::Removed => "removed",
        })
    }
}
