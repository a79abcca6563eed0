//! Tests of the storage engines, the Raft log and the on-disk formats.

#![allow(clippy::unwrap_used, missing_docs, reason = "test helpers may unwrap")]

mod changes;
mod damage;
mod deleted_entries;
mod engines;
mod gc;
mod golden;
mod raft_log;
