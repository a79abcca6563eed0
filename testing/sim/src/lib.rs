//! Deterministic simulation testing: a whole Flotilla cluster in one thread, in virtual time, with injected network,
//! disk and clock faults (docs/design/simulation.md).
//!
//! The simulator runs the production `RaftStore`, `Liveness`, `Router`, placement driver, system services and SQL
//! engine unchanged. It replaces only the node's I/O layer: threads, sockets, disks and clocks.
//!
//! There are four entry points:
//!
//! - [`run()`] executes one seed. It runs random workloads under random faults, heals the cluster, checks the results
//!   and returns a [`Report`].
//! - [`Scenario`] creates a situation in which a safety rule matters, with all rules or without one.
//! - [`Cluster`] lets a test inject chosen faults and send chosen requests.
//! - [`MessageCounts`] measures the messages per operation in a cluster of any size.
//!
//! ```text
//!   run          schedules everything that happens in one seed, and checks the state after healing
//!    ├► workload   random clients: key-value operations, transactions, watches, coordination, SQL and etcd
//!    ├► faults     crashes, partitions, clock skew, disk faults
//!    ├► admin      the administrator: policies, settings, adding and removing nodes
//!    ├► checks     linearizability, the history of all written versions, the reads of holders, etcd, liveness
//!    └► world      the event queue, which connects the nodes, and the invariants across nodes
//!        ├► setup    the initial stores, localities and settings
//!        ├► services the placement driver, jobs, settings and etcd service of one node
//!        ├► sql      the SQL engine of one node
//!        ├► node     one store's I/O layer around RaftStore and Liveness
//!        └► runtime  virtual time, async executor, network, disk
//! ```
//!
//! # Determinism
//!
//! The same seed and options always produce the same trace, so a seed is a complete bug report. To keep this true, all
//! randomness must derive from the seed, all time must come from the virtual clock, and no decision may depend on the
//! iteration order of a randomly seeded hash map. A test checks this by comparing trace hashes.

mod admin;
pub mod allocator;
mod checks;
mod clock_monitor;
mod cluster;
mod faults;
mod node;
mod run;
mod runtime;
mod scale_out;
mod scenarios;
mod services;
mod setup;
mod sql;
mod trace;
mod wan;
mod workload;
mod world;

pub use checks::history::History;
pub use cluster::{Cluster, Completion, Pending};
pub use flotilla_types::SafetyRule;
pub use run::{EtcdSeeds, Options, Report, SqlSeeds, run};
pub use runtime::disk::Hang;
pub use scale_out::MessageCounts;
pub use scenarios::{ReadLeaseScenario, Scenario};
pub use setup::REGIONS;
pub use sql::{IS_SPILL_DISK_FULL, Recorder, SMALL_THRESHOLDS, THREAD_BYTES, with_stack};
pub use wan::{RegionalCluster, WanRoundTrips};
