//! Scenarios that run the driver against the in-memory cluster of `flotilla_placement::model`.
//!
//! The harness asserts the driver's invariants at every tick. Each scenario also prints its figures, which
//! `cargo test --release -p flotilla-placement --test scenarios -- --nocapture` shows.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod balance;
mod disk_space;
mod failures;
mod follow_load;
mod harness;
mod lifecycle;
mod load;
mod merges;
mod policies;
mod random;
mod regions;
mod splits;
