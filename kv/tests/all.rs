//! Tests of the router against a fake cluster.

#![allow(clippy::unwrap_used, missing_docs, reason = "test helpers may unwrap")]

mod addressing;
mod costs;
mod faults;
mod holders;
mod lookups;
mod protect;
mod router;
mod world;
