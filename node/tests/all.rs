//! Integration tests of nodes and their components, with real sockets and disks.
//!
//! They share one test binary because each binary takes minutes to build. Only `observability.rs` has its own, since it
//! needs the process-wide metrics recorder.

#![allow(clippy::unwrap_used, missing_docs, reason = "helpers of a test may unwrap as the test may")]

mod allocations;
mod authorization;
mod backup;
mod binary;
mod cluster;
mod console;
mod coordination;
mod coordination_sdk;
mod debug_zip;
mod etcd;
mod fixture;
mod gateway;
mod kv;
mod lifecycle;
mod listener;
mod orchestration;
mod placement;
mod raftstore_threads;
mod recovery;
mod rejections;
mod shares;
mod shell;
mod single_node;
mod sql;
mod storage_faults;
mod store;
mod system;
mod test_node;
mod traces;
mod unix_conventions;
mod users;
mod world;
