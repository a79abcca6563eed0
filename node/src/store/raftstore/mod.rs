//! The raftstore thread, which drives all replicas of the store, with its input (the mailbox) and its output to
//! callers.

pub(super) mod callers;
pub(super) mod event_loop;
pub(super) mod leaderless;
pub(super) mod mailbox;
pub(super) mod responses;
