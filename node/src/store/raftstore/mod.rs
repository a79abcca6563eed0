//! The raftstore thread.

pub(super) mod callers;
pub(super) mod event_loop;
pub(super) mod mailbox;
pub(super) mod responses;
