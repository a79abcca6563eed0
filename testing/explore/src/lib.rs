//! The schedule explorer runs short schedules of two or three SQL sessions on a simulated cluster, and checks
//! invariants after each (docs/design/explorer.md).
//!
//! Random workloads rarely bring a given three features together. The explorer enumerates their combinations instead.
//!
//! ```text
//!   schedule     the dimensions and their values; a schedule has one value of each
//!   space        names, constraints and products of values
//!   covering     chooses schedules that contain every valid combination of three values
//!   fixture      starts a cluster and creates the tables
//!   statements   the SQL of each statement and lock
//!   script       the steps of one session
//!   execution    interleaves the scripts, injects the event, and records a history
//!   invariants   checks the history
//! ```
//!
//! Everything is deterministic, so the values of a schedule are a complete bug report.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod covering;
mod execution;
mod fixture;
mod history;
mod invariants;
mod schedule;
mod script;
mod space;
mod statements;

pub use covering::Coverage;
pub use execution::{Report, run};
pub use fixture::Fixture;
pub use invariants::Invariant;
pub use schedule::{PRODUCTS, Schedule};
pub use space::{Point, Selector, Space};
