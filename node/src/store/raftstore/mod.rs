//! The raftstore threads, each of which drives one shard of the store's replicas, with their input (the mailbox) and
//! their output to callers.

pub(super) mod callers;
pub(super) mod event_loop;
pub(super) mod mailbox;
mod phases;
mod queue_limit;
pub(super) mod service_time;
pub(super) mod shard_mailbox;
pub(super) mod totals;
