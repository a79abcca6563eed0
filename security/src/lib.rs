//! Certificates, TLS configuration, password verifiers and session tokens. The crate has no async runtime and opens no
//! sockets, so the node, the SDK and the SQL layer can all use it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(any(test, feature = "authority"))]
pub mod atomic_file;
#[cfg(any(test, feature = "authority"))]
pub mod authority;
pub mod name;
pub mod password;
pub mod pseudonym;
pub mod tls;
pub mod token;

/// The TLS library whose types appear in this crate's interface.
pub use rustls;
