//! Replicated ranges: Raft, leases, request evaluation, and the raftstore that drives all replicas of a store.
//!
//! The keyspace is split into ranges, and each range is its own Raft group. This crate holds all the protocol logic of
//! a store as two deterministic state machines. They start no threads, read no clocks and use no sockets. Time and
//! random seeds come in as values, the disk comes in as a read-only handle, and all writes and messages go out as
//! ordered effects. The node, the simulator and the tests run the same code and differ only in their I/O layers.
//!
//! # Main types
//!
//! - [`raftstore::RaftStore`] owns the replicas of a store, or of one of its shards. Its `step` method turns
//!   [`event::Event`]s into [`event::Effect`]s. Start reading here.
//! - [`liveness::Liveness`] exchanges time-bounded support with other stores. It runs separately, so that a busy
//!   raftstore cannot delay it. Leases are built on this support, which lets idle ranges sleep without heartbeats.
//! - `replica::Replica` is one copy of one range: its applied state and its requests in flight.
//! - [`raft::Group`] wraps raft-rs for one replica and adds leader leases.
//!
//! # The path of a request
//!
//! ```text
//!  Event::Request ─► admit ─► acquire latches ─► evaluate ─► propose ─► replicate ─► apply ─► Effect::Reply
//!                  raftstore    concurrency        eval       codec       raft      replica
//! ```
//!
//! The leaseholder, which is the Raft leader, evaluates a request once and replicates the resulting writes. A read that
//! the lease covers is served right after evaluation. Any replica can serve a read at or below its closed timestamp,
//! and one that holds a read lease can serve current reads too.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | [`raftstore`] | the event loop body, scheduling, and the replica lifecycle |
//! | `replica` | request handling, apply, splits, merges and membership changes of one range |
//! | `eval` | evaluation of reads, writes and transaction operations against the engine |
//! | [`concurrency`] | latches and the timestamp cache |
//! | [`codec`] | the encoding of commands in Raft entries |
//! | [`raft`] | the raft-rs wrapper, elections and leases |
//! | [`read_lease`] | the state of a read lease's holder, and the renewal of grants per store |
//! | [`liveness`] | store liveness and clock monitoring |
//! | [`snapshot`] | snapshot framing, sending and receiving |
//! | [`check`], [`gc`] | replica hashing for consistency checks; the MVCC GC policy |
//! | [`rate`] | rate limits for background work, which yield to foreground traffic |
//! | [`recovery`] | planning and applying the recovery from a lost quorum |
//! | [`stats`] | the size and load of ranges, split keys, and backpressure |
//! | [`event`], [`message`] | the interface to the I/O layer; the messages between stores |
//! | `iteration`, `flush` | the output of one iteration; actions that wait for an engine flush |
//!
//! `raftstore` depends on `replica`, and `replica` on `eval` and `raft`, never the other way round.
//!
//! # Invariants
//!
//! - Every request gets exactly one reply. A write is acknowledged only after it is committed and applied.
//! - A replica grants a vote, acknowledges entries or gives lead support only after syncing that to its Raft log.
//! - The engine has no write-ahead log. The Raft log drops information only after the engine state that replaces it
//!   has been flushed (docs/design/durability.md).
//! - A leader serves a read from its lease only below the time until which a quorum supports it. No later leader writes
//!   at or below a timestamp at which such a read was served (docs/design/leases.md).
//! - A store holds at most one replica of a range, the spans of its replicas never overlap, and a replica id is never
//!   reused.
//! - A replica that has lost data or broken an invariant is quarantined: it stops voting and serving, and waits to be
//!   replaced. The store's other replicas keep running.
//!
//! docs/design/invariants.md lists the assertions that check these and other invariants.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod check;
pub mod codec;
pub mod concurrency;
mod eval;
pub mod event;
mod flush;
pub mod gc;
mod iteration;
pub mod liveness;
pub mod message;
pub mod raft;
pub mod raftstore;
pub mod rate;
pub mod read_lease;
pub mod recovery;
mod replica;
pub mod snapshot;
pub mod stats;
mod util;
