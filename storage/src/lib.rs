//! Local storage of one store: the KV engine, MVCC on top of it, and the Raft log.
//!
//! A store has two engines, and all of its replicas share both. Each has an on-disk implementation and an in-memory one
//! for tests and the simulator.
//!
//! | engine | trait | on disk | in memory | durable |
//! |---|---|---|---|---|
//! | KV: applied state | [`engine::Engine`] | [`rocks`] (RocksDB, no WAL) | [`memory`] | after a flush |
//! | Log: entries, votes | [`log::LogStore`] | [`raft_log`] (raft-engine) | [`log::memory`] | after each write |
//!
//! [`keys`] defines the key layout of the KV engine. [`mvcc`], [`locks`] and [`state`] read and encode the versions,
//! locks and per-range records stored there, and [`gc`] removes old versions during compactions. [`log::writer`] is
//! the thread that group-commits the Raft log. [`flush_mark`] reports how much of the KV engine is durable.
//!
//! # Invariants
//!
//! Crash recovery relies on three laws (docs/design/durability.md):
//!
//! 1. KV is a prefix. After a crash, the KV engine is in a state that it had at some earlier instant.
//! 2. Log is ahead. Everything that the store has acknowledged is in the log. The log discards a record only after the
//!    state that supersedes it has been flushed in the KV engine.
//! 3. Each fact has one authority. The KV engine decides which replicas exist and what they have applied. The log
//!    decides what they have voted for and acknowledged.
//!
//! This crate provides the mechanisms. `flotilla-range` orders its writes so that the laws hold. Calls into either
//! engine may block on disk I/O and must not run on a tokio thread.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod engine;
pub mod flush_mark;
pub mod gc;
pub mod keys;
pub mod locks;
pub mod log;
pub mod memory;
pub mod mvcc;
pub mod os;
pub mod raft_log;
pub mod rocks;
pub mod state;
mod version_flags;

pub use engine::sst::SstFile;
