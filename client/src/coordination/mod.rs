//! Wrappers for watches, sessions, locks, groups, barriers, queues and topics.
//!
//! The nodes implement these objects, and keep all their state in the cluster. The SDK adds what only a client can do:
//! it resumes streams on another node (`resume.rs`), repeats requests that wait (`call.rs`), keeps sessions alive
//! (`session.rs`), and releases the locks that the application has abandoned (`lock.rs`).

pub(crate) mod barrier;
mod call;
pub(crate) mod group;
pub(crate) mod lock;
pub(crate) mod queue;
mod resume;
pub(crate) mod session;
pub(crate) mod topic;
pub(crate) mod watch;
