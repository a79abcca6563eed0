//! Tests of the router against a fake cluster.

#![allow(clippy::unwrap_used, missing_docs, reason = "helpers of a test may unwrap as the test may")]

mod faults;
mod protect;
mod router;
mod world;
