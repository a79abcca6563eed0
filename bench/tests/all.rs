//! Runs the `flotilla-bench` binary against an in-process fake cluster or, for SQL, a single real node.
//!
//! The tests share one binary to save compile time. `versus.rs` is separate and runs afterwards, because its real
//! clusters need all CPUs.

#![allow(clippy::unwrap_used, missing_docs, reason = "test helpers may unwrap")]

mod consistency;
#[path = "../../client/tests/fake/mod.rs"]
#[allow(dead_code, reason = "the SDK's tests use the remaining items")]
mod fake;
mod harness;
mod kv;
mod pipes;
mod sql;
mod transactions;
