//! Certificates, TLS configuration, password verifiers and session tokens. The crate has no async runtime and opens no
//! sockets, so the node, the SDK and the SQL layer can all use it.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod password;
pub mod token;
