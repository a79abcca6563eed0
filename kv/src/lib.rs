//! The gateway's KV layer: request routing and transaction coordination. It corresponds to CockroachDB's `DistSender`
//! and `TxnCoordSender`.
//!
//! [`Router`] is the entry point. It splits a request by range, finds a replica that can serve each part, and retries
//! through leader changes, splits and network failures. [`Txn`], created by [`Router::begin`], coordinates one
//! transaction on top of it. [`Watch`] streams the changes to a span. The router also runs admin commands and
//! manages protected timestamps.
//!
//! ```text
//! get, write, scan, delete_range, split, Txn, ...                    read.rs, write.rs, admin.rs, txn/
//!   │ split by range
//!   ▼
//! retry loop (same request id; next replica, or back off)            router/send/, backoff.rs
//!   ├─ which range?    cache ─► meta2 ─► meta1 ─► Transport::root    router/cache.rs, router/lookup.rs
//!   ├─ which replica?  leader hints, circuit breakers                router/replicas.rs
//!   ├─ which path?     directly, or through another node             router/relay.rs
//!   ▼
//! Transport::send
//! ```
//!
//! The crate does no I/O of its own and depends on no async runtime. It uses the [`Transport`], [`Clock`] and [`Tasks`]
//! traits, so the simulator runs the same code in virtual time. Every `deadline` parameter is an instant on
//! [`Clock::mono`], not a timeout.
//!
//! # Invariants
//!
//! - Cached descriptors and leaders are only hints. Each range checks that it owns the keys and may serve the request,
//!   so stale routing state costs time but never correctness.
//! - Every retry of a write carries the same request id, so the write takes effect at most once.
//! - A write that may have been applied is never reported as failed. It returns [`KvError::Ambiguous`] or
//!   [`KvError::CommitUnknown`].
//! - The gateway has no durable state. The transaction record alone decides a transaction's outcome, and other nodes
//!   finish any cleanup that a crashed gateway leaves behind.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admin;
mod backoff;
mod boxed;
mod bulk;
mod config;
mod error;
mod ids;
mod local_scan;
mod ports;
mod protect;
mod read;
mod restore;
mod router;
mod scan_meter;
mod span_scan;
mod state;
mod trace;
mod txn;
mod txn_handle;
mod watch;
mod write;

pub use admin::Halves;
pub use backoff::Backoff;
pub use boxed::pin_in_place;
pub use bulk::{Loaded, Uncleared};
pub use config::{RouterConfig, TxnConfig, WatchConfig};
pub use error::{KvError, RetryReason};
pub use local_scan::{LocalScan, LocalStore};
pub use ports::{
    AttemptProgress, ChangeSorter, Clock, FallibleStream, SendError, SortedStream, Tasks, Transport, yield_now,
};
pub use protect::ProtectRequest;
pub use read::{GetResult, ScanChunk, ScanRequest};
pub use router::Router;
pub use router::admission::{ADMISSION_MARGIN, FirstAccess};
pub use router::relay::relay;
pub use scan_meter::ScanMeter;
pub use span_scan::{ChunkLimits, SpanScan};
pub use state::admission::Permit;
pub use state::txn::registry::{OpenTxn, TxnOwner};
pub use state::watch::{RecentChanges, WatchBatch, WatchCursor, WatchEvent, WatchStats};
pub use trace::span::{ChildKind, SharedSpan, Span, Tracer, current_span, in_span, span_of_batch};
pub use trace::times::WaitTimes;
pub use trace::{Attempt, Trace, error_class};
pub use txn::{
    AsOf, Committed, Condition, ConditionCache, GetManyRequest, KeyWrite, LockGrant, OnRollback, Owner, Projected,
    Projection, Savepoint, Txn, TxnOptions, TxnResult, WaitHandle,
};
pub use txn_handle::TxnHandle;
pub use watch::{ChangeScan, Watch, WatchRequest};
pub use write::DeleteResult;
