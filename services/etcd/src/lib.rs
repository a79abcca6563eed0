//! The etcd v3 API, on top of transactions and watches (docs/design/etcd.md).
//!
//! A *keyspace* is what one etcd cluster would be: it has its own revisions, leases and log. One *sequencer* orders its
//! writes and appends them to the log in batches. *Checkpoints* then apply the log to ordinary rows, so the size of a
//! keyspace is not limited by a node. An [`Endpoint`] serves reads and watches from a checkpoint and the log after it.
//!
//! ```text
//!  Endpoint ── writes, leases ──► sequencer ── append ──► log/entry/…, log/head, log/lease/…
//!     │                               └─── checkpoint ──► data/key/…, data/value/…, data/applied
//!     └── reads, watches ──► view: the head, the newest entries, and cached rows
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `endpoint` | the API: authorization, forwarding to the sequencer, members, locks and elections |
//! | [`admin`] | lists, drops and imports keyspaces |
//! | `watch` | watch streams |
//! | `sequencer` | takeover, appends, leases, checkpoints, and the removal of old entries |
//! | [`reset`] | starts a new log after a restore or a recovery |
//! | `eval` | etcd's semantics: validates a request, and runs it on a snapshot |
//! | `log` | a process's view of the log, and the reads that update it |
//! | `snapshot` | the keys as of one revision: a checkpoint and the changes after it |
//! | `layout`, `records` | the stored keys and values |
//!
//! Like `flotilla_kv`, the crate depends on no async runtime and runs in the simulator. Every `deadline` is an instant
//! on the router's monotonic clock.
//!
//! # Invariants
//!
//! - **E1.** Revisions are unique and consecutive, and never decrease. Only an import, a restore and a recovery skip
//!   any.
//! - **E2.** Reads, writes and transactions are strictly serializable, unless a read is marked `serializable`.
//! - **E3.** A watcher receives the events of its range in order, once, without gaps, and a whole revision at a time.
//! - **E4.** A progress notification never passes an event that the stream has not sent.
//! - **E5.** The events of the compact revision remain available.
//! - **E6.** A lease without keepalives ends, but not before its TTL has passed since the last acknowledged one was
//!   sent.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod admin;
mod batcher;
mod command;
mod config;
mod endpoint;
mod error;
mod eval;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod layout;
mod log;
mod ports;
pub mod protocol;
mod records;
mod sequencer;
mod snapshot;
mod watch;

pub use admin::keyspaces;
pub use config::{EtcdConfig, KEY_BYTES_MAX, REQUEST_BYTES_MAX, REQUEST_TIMEOUT};
pub use endpoint::{Endpoint, Etcd, Session, VERSION};
pub use error::{Code, EtcdError, Result};
pub use layout::{KeyRange, KeyspaceName};
pub use ports::{
    Access, Caller, EtcdPeers, FullAccess, PEER_MESSAGE_BYTES_MAX, ResponseMemory, SMALL_RESULT_BYTES_MAX,
};
pub use sequencer::reset;
