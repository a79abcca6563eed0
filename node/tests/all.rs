//! Whole nodes and their parts, with real sockets and disks. One program, since each takes minutes to compile; only `observability.rs` has a process of its own, for its metrics.

#![allow(clippy::unwrap_used, missing_docs, reason = "helpers of a test may unwrap as the test may")]

mod api;
mod binary;
mod cluster;
mod protect;
mod rejections;
mod store;
mod streams;
mod test_node;
mod txns;
mod world;
