//! PostgreSQL-compatible SQL on the transactional KV layer (docs/design/sql.md).
//!
//! A node has one [`Engine`] and one [`Session`] for each connection. A statement passes through these modules:
//!
//! ```text
//!  session      transaction state, prepared statements, portals, retries
//!    │ text
//!    ▼
//!  parse ─► bind ─► optimize ─► exec ─► codec ─► transaction ─► flotilla-kv
//!    │      names,   indexes,   operators,
//!    │      types    joins      constraints
//!    └────► ddl ─► catalog      descriptors, their cache, sequences
//! ```
//!
//! The modules are in these crates, each of which depends only on those above it:
//!
//! | crate | modules |
//! |---|---|
//! | `types/` | `error`, `value`, `schema` (descriptors), `codec` |
//! | `functions/` | `context` (what a statement runs in), `parse`, `functions` |
//! | `planner/` | `plan` (expressions and plans), `introspection` (`pg_catalog`), `bind`, `optimize` |
//! | `exec/` | `transaction`, `catalog`, `spill` (containers that move to disk), `exec` |
//! | `pgoutput/`, `replication/` | the codec of logical replication, and its publisher |
//! | this one | `ddl`, `session`, `watch`, `restore`, `notify` |
//!
//! `watch` streams a table's changes, and `restore` creates the objects of a backup. Neither has a session.
//! `notify` stores and delivers the notifications of `LISTEN` and `NOTIFY`.
//!
//! # Invariants
//!
//! - A statement either behaves as in PostgreSQL 15 or fails with SQLSTATE 0A000. The exceptions are listed in
//!   docs/reference/sql.md.
//! - The crates do no I/O of their own and depend on no async runtime. Time, randomness and the temporary file come
//!   from the [`Engine`], so the simulator runs the same code as a node.

// The future of a statement nests those of the layers below without boxing them.
#![recursion_limit = "512"]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod ddl;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod notify;
mod restore;
mod session;
mod watch;

pub use flotilla_sql_exec::catalog::{CatalogTotals, KeyNames, role_dependents};
pub use flotilla_sql_functions::context::{ActivityQuery, Login, ReleaseThread, SpillDisk};
pub use flotilla_sql_functions::functions::{Signature, SignatureKind, clear_pattern_cache, signatures};
pub use flotilla_sql_functions::parse::STACK_BYTES;
pub use flotilla_sql_types::codec::data_span;
pub use flotilla_sql_types::error::{ErrorFields, Notice, Severity, SqlError, SqlState};
pub use notify::Notification;
pub use session::{
    BlockId, CancelHandle, Client, ClusterActivity, Collection, Column, ConnectOptions, Departure, Description, Engine,
    EngineConfig, EngineServices, Format, ListedTransaction, Output, PlanCacheTotals, RemoteSessions, Roles,
    ScanProcessor, Session, SessionStatus, Signal, SignalOutcome, SqlConsumer, StatementRef, StatementTotals,
    TransactionStatus,
};
pub use watch::{TableBatch, TableWatch, TableWatchError, TableWatchRequest};
