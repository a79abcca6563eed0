//! Delivers requests to the cluster. This layer does not depend on `Client`.
//!
//! ```text
//!  retry ──► pool ──► leaders    picks a node: the cached range leader, or round-robin
//!    ├─────► login               obtains a token, if the client has a password
//!    ├─────► window              limits the operations in flight to that node
//!    ├─────► stream ──► grpc     sends the operation over the shared stream, or as a unary RPC
//!    ├─────► liveness            detects that the node hangs
//!    ├─────► hedge               keeps waiting for an overdue attempt beside the next one
//!    └─────► failure             classifies an error: was the request applied, and should it be retried?
//! ```
//!
//! `progress` provides the timeouts and keepalives, which do not end a transfer that is merely slow.
//!
//! `server_stream` reads the responses of a scan or a watch, and detects when it must continue on another node.
//!
//! `revocation` tells the connections of `connector` when `ca.crl` has changed.
//!
//! `discovery` adds the other nodes to the pool, unless the client was given a gateway or a load balancer.
//!
//! The layer reports a write as not applied only if every attempt was either not sent or rejected by a node. Any
//! other failure is ambiguous.

pub mod connection;
pub(crate) mod connector;
pub(crate) mod discovery;
pub(crate) mod failure;
pub(crate) mod grpc;
mod hedge;
mod leaders;
mod liveness;
mod login;
pub(crate) mod pool;
pub mod progress;
pub(crate) mod retry;
mod revocation;
pub(crate) mod server_stream;
mod stream;
mod window;
