//! PostgreSQL-compatible SQL on the transactional KV layer (docs/design/sql.md).
//!
//! A node has one [`Engine`] and one [`Session`] for each connection. A statement passes through these modules:
//!
//! ```text
//!  session      transaction state, prepared statements, portals, retries
//!    │ text
//!    ▼
//!  parse ─► bind ─► optimize ─► exec ─► codec ─► context::Transaction ─► flotilla-kv
//!    │      names,   indexes,   operators,
//!    │      types    joins      constraints
//!    └────► ddl ─► catalog      descriptors, their cache, sequences
//! ```
//!
//! They share `value` (types and values), `schema` (descriptors), `functions` (built-in functions and operators),
//! `plan` (expressions and plans), `introspection` (`pg_catalog`), `context` (what a statement runs in) and `spill`
//! (containers that move to disk).
//! `watch` streams a table's changes, and `restore` creates the objects of a backup. Neither has a session.
//! `notify` stores and delivers the notifications of `LISTEN` and `NOTIFY`.
//!
//! # Invariants
//!
//! - A statement either behaves as in PostgreSQL 15 or fails with SQLSTATE 0A000. The exceptions are listed in
//!   docs/reference/sql.md.
//! - The crate does no I/O of its own and depends on no async runtime. Time, randomness and the temporary file come
//!   from the [`Engine`], so the simulator runs the same code as a node.
//! - Keys, rows and descriptors are stable on-disk formats. Files may be added to `golden/`, but never changed.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod bind;
mod catalog;
mod codec;
mod context;
mod ddl;
mod error;
mod exec;
mod functions;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod introspection;
mod notify;
mod optimize;
mod parse;
mod plan;
mod restore;
mod schema;
mod session;
mod spill;
mod value;
mod watch;

pub use catalog::{CatalogTotals, role_dependents};
pub use codec::data_span;
pub use context::{Login, ReleaseThread, SpillDisk};
pub use error::{ErrorFields, Notice, Severity, SqlError, SqlState};
pub use functions::{Signature, SignatureKind, clear_pattern_cache, signatures};
pub use notify::Notification;
pub use parse::{STACK_BYTES, Splitter, created_names, stand_in};
pub use session::{
    BlockId, BusySession, CancelHandle, Client, Column, ConnectOptions, Description, Engine, EngineConfig,
    EngineServices, Format, Output, PlanCacheTotals, RemoteSessions, Roles, ScanProcessor, Session, Signal,
    SignalOutcome, SqlConsumer, StatementRef, StatementTotals, TransactionStatus,
};
pub use watch::{TableBatch, TableWatch, TableWatchError, TableWatchRequest};
