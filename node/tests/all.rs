//! Integration tests of nodes and their components, with real sockets and disks.
//!
//! They share one test binary because each binary takes minutes to build. Only `observability.rs` has its own, since it
//! needs the process-wide metrics recorder.

#![allow(clippy::unwrap_used, missing_docs, reason = "helpers of a test may unwrap as the test may")]

mod api;
mod authorization;
mod binary;
mod bulk_load;
mod cluster;
mod gateway;
mod lifecycle;
mod listener;
mod logging;
mod orchestration;
mod placement;
mod protect;
mod rejections;
mod store;
mod streams;
mod system;
mod test_node;
mod txns;
mod users;
mod versions;
mod whatif;
mod world;
