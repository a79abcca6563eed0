//! One replicated range, and the fleet of replicas that one worker thread drives. Pure: no IO, no clock, no chance.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod check;
pub mod codec;
pub mod concurrency;
mod eval;
pub mod event;
pub mod gc;
mod iteration;
pub mod liveness;
pub mod message;
pub mod raft;
pub mod raftstore;
mod replica;
pub mod snapshot;
mod util;
