//! The commands for watches, locks, elections, groups, barriers, queues and topics.

pub(super) mod barrier;
pub(super) mod child;
pub(super) mod group;
pub(super) mod lock;
pub(super) mod queue;
mod session;
pub(super) mod topic;
pub(super) mod watch;
mod worker;
