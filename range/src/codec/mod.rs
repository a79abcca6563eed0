//! The contents of a Raft log entry and their binary encoding.

pub mod command;
pub mod edit;
pub mod entry;
pub mod merge;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod samples;
