//! Authentication and authorization of requests on the client, etcd and HTTP ports, and the audit log.
//!
//! ```text
//!  request head ─► rule of its path ─► credentials ─► role ─► handler ─► keys of each operation ─► KV router
//!                  rules.rs            authenticator.rs                  operation.rs
//! ```
//!
//! [`Authenticator`] decides from the path and the headers alone, so a rejected request has used no admission capacity
//! and its body is never read. An accepted request carries a `Principal`, against which the `Kv` service then checks
//! each operation.
//!
//! # Invariants
//! - A path without a rule is rejected, also with `--insecure`.
//! - Each check uses the [`CatalogCache`](crate::system::CatalogCache) as it is at that moment, and takes no lock. A
//!   principal keeps no privileges, so a revocation applies to the next operation of an open stream.
//! - The catalog is read again before a request is rejected, so new users and grants work on all nodes at once.
//! - Every rejection passes through [`audit`].
//!
//! Nothing here needs a store. docs/design/security.md describes the security model.

pub mod audit;
mod authenticator;
mod browser;
mod denial;
mod etcd;
mod http;
mod operation;
mod principal;
mod rules;
mod throttle;

pub use self::authenticator::Authenticator;
pub use self::browser::AllowedHosts;
pub(crate) use self::browser::check_site;
pub(crate) use self::denial::Denial;
pub(crate) use self::etcd::{EtcdCaller, EtcdStream};
pub(crate) use self::http::{TOKEN_COOKIE, check_http};
pub(crate) use self::operation::Operation;
pub(crate) use self::principal::Principal;
pub(crate) use self::throttle::Source;
pub use self::throttle::Throttle;
