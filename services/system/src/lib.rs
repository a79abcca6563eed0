//! Cluster-wide state and the services that act on it. All of it is stored in the system keyspace and changed by
//! transactions.
//!
//! - [`records`] reads and writes JSON records and retries transactions. The other modules build on it.
//! - [`settings`] defines, validates and stores the cluster settings and their history.
//! - [`auth`] stores the users, roles and grants.
//! - [`events`] is the event log.
//! - [`jobs`] runs long operations that survive the failure of a node.
//! - [`registry`] lists the members and their addresses.
//! - [`versions`] follows the cluster version and finalizes upgrades.
//! - [`nodes`] stores the lifecycle stage of each node, and drains and decommissions nodes.
//! - [`repair`] is the frame of the jobs that repair data after a recovery from a lost quorum.
//! - [`slots`] stores the positions of those who consume the changes of the cluster.
//! - [`policies`] stores the placement policies.
//! - [`placement`] runs the placement driver and executes its actions.
//! - [`IdAllocator`] allocates unique IDs, and [`RangeIds`] those of ranges.
//!
//! # Invariants
//!
//! - The crate does no I/O of its own and depends on no async runtime. It reaches the cluster and the clock through a
//!   [`Router`](flotilla_kv::Router), and background work is a future that the caller runs. The node and the simulator
//!   therefore run the same code. Every `deadline` is an instant on [`Clock::mono`](flotilla_kv::Clock::mono).
//! - An idle cluster writes nothing. Polling uses non-transactional reads, which do not wake the system range.
//! - A write can end with an ambiguous error. Every operation is idempotent, or says how to repeat it safely.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod auth;
mod error;
pub mod events;
mod ids;
pub mod jobs;
pub mod nodes;
pub mod placement;
pub mod policies;
pub mod records;
pub mod registry;
pub mod repair;
pub mod settings;
pub mod slots;
pub mod versions;

pub use error::SystemError;
pub use ids::{IdAllocator, RangeIds};
