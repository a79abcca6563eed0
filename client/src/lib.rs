//! The Rust SDK for Flotilla.
//!
//! # Keys and values
//!
//! A [`Client`] is a handle to a cluster. It is cheap to clone and needs a Tokio runtime.
//!
//! ```no_run
//! use flotilla_client::{Batch, Client, Options, ScanOptions, Span, Swap};
//!
//! # async fn example() -> Result<(), flotilla_client::Error> {
//! let client = Client::connect(["db1:26257", "db2:26257"], Options::secure("certs", "app")).await?;
//! client.put("fruit/apple", "red").await?;
//! client.batch(Batch::new().put("fruit/lime", "green").delete("fruit/apple")).await?;
//!
//! if let Some(found) = client.get("fruit/lime").await? {
//!     println!("{:?}, written at {}", found.value, found.written_at);
//! }
//! match client.compare_and_swap("fruit/lime", Some("green".into()), Some("yellow".into())).await? {
//!     Swap::Swapped(timestamp) => println!("swapped at {timestamp}"),
//!     Swap::Mismatch(actual) => println!("not swapped: the value is {actual:?}"),
//! }
//!
//! let mut rows = client.scan(Span::prefix("fruit/"), ScanOptions::default());
//! while let Some(row) = rows.next().await? {
//!     println!("{:?} = {:?}", row.key, row.value);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Transactions
//!
//! [`Client::run`] runs a closure in a transaction and retries it after conflicts. [`Client::begin`] leaves the commit
//! and the retries to the caller. [`Client::transact`] runs a conditional transaction in a single request.
//!
//! ```no_run
//! # async fn example(client: flotilla_client::Client) -> Result<(), flotilla_client::Error> {
//! use flotilla_client::{Error, TxnOptions};
//!
//! let moved = client
//!     .run(TxnOptions::default(), |txn| async move {
//!         let Some(apple) = txn.get_for_update("fruit/apple").await? else { return Ok::<_, Error>(false) };
//!         txn.put("basket/apple", apple.value).await?;
//!         txn.delete("fruit/apple").await?;
//!         Ok(true)
//!     })
//!     .await?;
//! println!("moved: {}, committed at {}", moved.value, moved.timestamp);
//! # Ok(())
//! # }
//! ```
//!
//! # Watches and coordination
//!
//! [`Client::watch`] streams committed changes. [`Client::session`] creates a [`Session`], which can hold locks, win
//! elections, join groups and own keys. [`Client::fenced`] makes writes depend on a lock. See also [`Client::queue`],
//! [`Client::topic`] and [`Client::barrier`].
//!
//! ```no_run
//! # async fn example(client: flotilla_client::Client) -> Result<(), flotilla_client::Error> {
//! let session = client.session(std::time::Duration::from_secs(10)).await?;
//! let guard = session.lock("deploy").await?;
//! client.fenced(guard.fence()).put("deployed", "v7").await?;
//! guard.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Retries and ambiguous results
//!
//! The client retries failed attempts until [`Options::timeout`] expires, with these guarantees:
//!
//! - A write is applied at most once. Every attempt carries the same request id, which the cluster deduplicates.
//! - A write that may have been applied is reported as [`Error::Ambiguous`] or [`Error::CommitUnknown`], never as a
//!   definite failure. See [`Client::resuming`] and [`Client::outcome`] for how to resolve them.
//! - [`Client::run`] never reruns a closure while an earlier run may have committed.
//!
//! # Routing
//!
//! Any node can serve any request. The client balances requests over the nodes that it was given and those that it
//! discovers, and fails over when a node does not respond. It caches the range leaders that nodes report, and sends
//! operations directly to the leader. Concurrent small operations share one gRPC stream per node.
//!
//! A client that is given gateways, a load balancer or a forwarded port uses only those; see [`Discovery`].
//!
//! # Security
//!
//! [`Options::secure`] connects with TLS and a client certificate from `flotilla cert create-client`.
//! [`Options::with_password`] connects with TLS and logs in with a password.
//! [`Options::insecure`] connects to nodes that run with `--insecure`.
//!
//! # Cargo features
//!
//! Both features are off by default.
//!
//! - `args` adds the module `args`: the options `--certs-dir`, `--user`, `--password-file` and `--insecure` for clap.
//! - `json` adds the module `json`, which converts the responses of administrative calls to JSON.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admin;
#[cfg(feature = "args")]
pub mod args;
mod client;
mod coordination;
mod error;
#[cfg(feature = "json")]
pub mod json;
mod kv;
mod options;
mod placement;
mod protect;
mod request_id;
mod scan;
mod transact;
mod transport;
mod txn;
mod txn_handle;

pub use admin::readiness::{Readiness, readiness};
pub use admin::{
    Access, BackupKind, EtcdImport, NewUser, PromoteOptions, RestoreOptions, RestoreTarget, ScheduleOptions,
};
pub use client::Client;
pub use coordination::barrier::{Barrier, DoubleBarrier};
pub use coordination::group::GroupObserver;
pub use coordination::lock::{Fence, Holder, LockGuard, LockObserver, LockOptions, LockState};
pub use coordination::queue::{ClaimOptions, NewTask, Queue, Retry, Task};
pub use coordination::session::{Session, SessionState};
pub use coordination::topic::{Subscription, Topic};
pub use coordination::watch::{Changes, Cursor, Event, TableWatch, Watch, WatchOptions};
pub use error::{Conflict, Error};
/// The machine-readable reason of an [`Error::Rejected`]. Reasons are stable across versions.
pub use flotilla_proto::reason::Reason;
/// The generated protobuf messages and gRPC stubs of the public API.
pub use flotilla_proto::v1 as messages;
pub use flotilla_security::password::{Password, PasswordError};
pub use kv::{Batch, Swap, Value};
pub use options::{Credentials, Discovery, Options, Security, TIMEOUT_MAX};
pub use placement::{PlannedLayout, PredictedProtocol, ProtocolComparison};
pub use protect::Protect;
pub use scan::{Row, Scan, ScanOptions, Span};
pub use transact::{Branch, Transact, Transacted};
pub use transport::connector::{Connector, Socket};
pub use transport::retry::STREAM_OPERATION_BYTES_MAX;
pub use transport::{connection, progress};
pub use txn::{Committed, Compared, HistoricalRead, Lock, OpenTxn, Outcome, Txn, TxnOptions, TxnScan, Wait, Writes};
pub use txn_handle::TxnHandle;

/// Domain types that appear in the SDK's interface.
pub use flotilla_types::{BackupLocation, Isolation, Priority, Timestamp, TraceParent, TraceParentError};
