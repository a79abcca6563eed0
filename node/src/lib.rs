//! A Flotilla node: the I/O layer that runs the protocol crates on real sockets, disks, clocks and threads.
//!
//! `flotilla-range` and `flotilla-placement` perform no I/O, and `flotilla-kv` and `flotilla-system` reach the outside
//! only through traits. This crate connects them into the server process, and `flotilla-sim` runs the same crates in
//! simulation.
//!
//! ```text
//!  client ─► rpc ─► KV router ─► peer ─┬─► store (on this node)
//!                                      └─► another node
//! ```
//!
//! # Main types
//! - [`run::Node`] starts and stops a node, given a [`config::NodeConfig`]. Start reading there.
//! - [`run::Gateway`] does the same for a gateway, which runs the router and the services without a store.
//! - [`listener`] accepts the connections of all ports, and applies TLS and the connection limits.
//! - [`rpc`] has the public gRPC services and admission control.
//! - `etcd` serves the etcd v3 API on ports of its own.
//! - [`auth::Authenticator`] decides who a request is from, and whether that user may send it.
//! - [`store::Store`] owns the data directory, and the threads that drive Raft and write to disk.
//! - [`peer::Peers`] holds the connections to other nodes.
//! - [`cluster::Cluster`] handles membership and consistency checks, and hosts the placement driver.
//! - [`system::System`] follows the cluster settings, records events and runs jobs.
//! - [`backup`] connects backups to directories and S3 buckets.
//! - [`traces`] samples requests, and exports their spans.
//! - [`clock::NodeClock`] is the node's hybrid logical clock.
//!
//! # Invariants
//! - A node has at most one store. Its cluster ID and store ID never change once they are assigned.
//! - Storage I/O runs on dedicated threads, never on the tokio runtime, so a slow disk cannot stall the sockets.
//! - Only one thread writes to standard error ([`stderr`]), so a slow reader of the log cannot stall the others.
//! - A node serves data only while it trusts its clock.
//! - An overloaded node rejects requests with a retryable error instead of queueing them without bound.

#![warn(clippy::print_stderr)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod auth;
pub mod backup;
pub mod clock;
pub mod cluster;
pub mod config;
mod console;
mod etcd;
#[cfg(test)]
mod fixture;
pub mod listener;
pub mod microbench;
pub mod observability;
pub mod peer;
mod pg;
pub mod ports;
mod responses;
pub mod rpc;
pub mod run;
mod scan_threads;
mod sql_threads;
pub mod stderr;
pub mod store;
pub mod system;
pub mod traces;

#[cfg(any(test, feature = "fuzzing"))]
pub use self::etcd::json::fuzz as etcd_fuzz;
pub use self::observability::process::count_allocations_with;
#[cfg(any(test, feature = "fuzzing"))]
pub use self::pg::fuzz as pg_fuzz;
pub use self::sql_threads::count_thread_bytes_with;
