//! The placement driver: decides where ranges split and merge, and where their replicas and leaders belong.
//!
//! [`Driver`] is a state machine that takes [`Event`]s and returns [`Action`]s. It polls the stores for reports, keeps
//! a view of the cluster, and corrects one range at a time with *operators*. Its ideas come from CockroachDB's
//! allocator, the schedulers of TiKV's PD, and chapter 23 of Google's "Site Reliability Engineering".
//! docs/design/placement.md explains the algorithms.
//!
//! | module | content |
//! |---|---|
//! | `driver` | the state machine: polling, store states, the decision round, running operators |
//! | `view` | what the driver knows about stores and ranges |
//! | `plan` | what a single range needs: repairs, conformance to its policy, splits and merges |
//! | `balance` | what the stores need: even shares of leaders, load, successors and replicas |
//! | `policy`, `layout`, `feasibility` | policies, how well a layout fits one, and whether any layout can |
//! | `can_stop`, [`whatif`] | predictions from a [`ClusterSnapshot`] |
//! | [`model`] | an in-memory cluster for the planner and for scenario tests |
//!
//! # Invariants
//!
//! - The crate performs no I/O and reads no clock. The same events and seed produce the same actions.
//! - No operator lowers the fault tolerance of a range, unless its policy or a forced decommission demands it.
//! - A range has at most one operator, and gets none while it has no quorum or its replicas have diverged. Splits,
//!   merges and replica changes name the descriptor generation on which they are based, so an outdated view or a
//!   deposed driver cannot do harm.
//! - No merge creates a range that the driver would split, unless its size or load then grows fourfold.
//! - The snapshot budgets hold at all times. A new driver counts its predecessor's snapshots before it starts its own.
//! - The number of voters stays odd, unless the policy asks for an even number or a replica must go without a
//!   replacement.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod balance;
mod can_stop;
mod config;
mod driver;
mod feasibility;
mod history;
mod layout;
mod listing;
pub mod model;
mod plan;
mod policy;
mod protocol;
mod snapshot;
mod status;
mod topology;
mod view;
pub mod whatif;

pub use can_stop::{MissingVoter, RangeAtRisk, can_stop, ranges_without_other_leader, ranges_without_quorum};
pub use config::{Config, Member, Membership, Settings, StoreState, regions};
pub use driver::Driver;
pub use feasibility::check_decommission;
pub use listing::{ListedRange, RangePage, RangeQuery, SpanSummary};
pub use plan::Problems;
pub use policy::{
    DerivedPolicies, FailureDomain, Home, LeaderPolicy, Minimum, Policy, PolicyError, PolicySet, SpanPolicy,
};
pub use protocol::{Action, Command, CommandError, Event, Notice, NoticeKind, OperatorId, Reason};
pub use snapshot::{ClusterSnapshot, RangeSnapshot, StoreSnapshot};
pub use status::{
    Blocked, DatacenterStatus, HotRange, OperatorStatus, Outage, RangeCounts, Status, StoreStatus, Totals,
    UnsatisfiablePolicy, VoterProgress,
};
