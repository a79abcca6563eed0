//! Replica placement decisions.
//!
//! The placement driver in the `node` crate builds a [`ClusterView`] of all stores and ranges and passes it to
//! [`check`]. The result is a list of [`Operator`]s, each the desired replica set of one range, which the driver then
//! executes. The checker finishes joint configurations, replaces replicas on dead stores, brings every range to its
//! replication factor, and spreads voters over failure domains. It does not balance load or data size.
//! [`without_unhealthy`] separately plans the removal of quarantined or inconsistent replicas on live stores.
//!
//! # Invariants
//!
//! - The crate is pure: it performs no I/O, and the same view and seed produce the same operators.
//! - A range gets no operator while it has one in flight or has lost its quorum.
//! - An operator that adds or replaces voters targets an odd number of voters.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod can_stop;
mod checker;
mod config;
mod driver;
mod policy;
mod snapshot;
#[cfg(test)]
mod tests;
mod unhealthy;

pub use can_stop::{MissingVoter, RangeAtRisk, can_stop, ranges_without_other_leader, ranges_without_quorum};
pub use checker::{CheckerConfig, ClusterView, Operator, RangeView, StoreView, Urgency, check};
pub use config::{Config, Member, Membership, Settings, StoreState};
pub use driver::{
    Action, Blocked, Command, CommandError, DatacenterStatus, Event, HotRange, Notice, NoticeKind, OperatorId,
    OperatorStatus, RangeCounts, Reason, Status, StoreStatus, Totals, UnsatisfiablePolicy,
};
pub use policy::{FailureDomain, LeaderPolicy, Minimum, Policy, PolicyError, PolicySet, SpanPolicy};
pub use snapshot::{ClusterSnapshot, RangeSnapshot, StoreSnapshot};
pub use unhealthy::without_unhealthy;
