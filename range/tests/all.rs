//! Integration tests that run several raftstores on one thread, with a simulated network and clock (see `world`). Start
//! with `basic`. The tests share one binary to keep compile times down.

#![allow(clippy::unwrap_used, missing_docs, reason = "helpers of a test may unwrap as the test may")]

mod attacks;
mod cost;
mod finished;
mod fleets;
mod followers;
mod gc;
mod handover;
mod histories;
mod lines;
mod membership;
mod reads;
mod rules;
mod sleep;
mod snapshots_on_disk;
mod splits;
mod verdicts;
mod world;
