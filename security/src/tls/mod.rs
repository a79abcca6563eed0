//! TLS 1.3 configuration for nodes and clients, loaded from a certificate directory.
//!
//! | file | contents | used by |
//! |---|---|---|
//! | `ca.crt` | the CAs that sign node certificates | nodes and clients |
//! | `client-ca.crt` | the CAs that sign client certificates | nodes |
//! | `ca.crl`, `client-ca.crl` | optional: the certificates that those CAs have revoked | as the `.crt` file |
//! | `node.crt`, `node.key` | the node's certificate, for serving and for connecting to peers | nodes |
//! | `client.USER.crt`, `client.USER.key` | a certificate whose common name is `USER` | clients |
//!
//! All files are PEM. Nodes and clients have different CAs, so a client certificate can never open the peer port. A CA
//! file may hold several certificates, which lets a CA be replaced without downtime.
//!
//! Session resumption is off. Connections are long-lived, and a resumed session would skip the check of a certificate
//! that has expired or was revoked since.

mod certificate;
mod client;
mod error;
pub(crate) mod files;
mod node;
mod revocation;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group;

pub use self::certificate::CertificateInfo;
pub use self::client::{client_config, server_name};
pub use self::error::TlsError;
pub use self::node::{NodeTls, PeerProtocol, Port};
pub use self::revocation::{RevocationList, RevokedNodes};

/// ALPN identifier of HTTP/2, which gRPC uses.
pub const ALPN_GRPC: &[u8] = b"h2";
/// ALPN identifier of HTTP/1.1.
pub const ALPN_HTTP: &[u8] = b"http/1.1";
/// The ALPN protocol of the SQL port. Clients older than PostgreSQL 17 offer none.
pub const ALPN_SQL: &[u8] = b"postgresql";
/// ALPN identifier of the Raft connection between nodes.
pub const ALPN_RAFT: &[u8] = b"flotilla-raft";

/// Returns whether `error` means that the other end has rejected the certificate that this end presented.
#[must_use]
pub const fn is_certificate_rejection(error: &rustls::Error) -> bool {
    use rustls::AlertDescription::{CertificateExpired, CertificateRevoked, DecryptError, UnknownCA};
    matches!(error, rustls::Error::AlertReceived(CertificateExpired | CertificateRevoked | DecryptError | UnknownCA))
}

/// Returns the cryptography provider. It is passed explicitly, because rustls panics when it has to choose one in a
/// program that links two.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds in seconds and needs no other tools")]
fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // A rustls server chooses P-384 whenever both sides support it, and it takes many times as much CPU as these two.
    // Every TLS 1.3 implementation has P-256 (RFC 8446, section 9.1).
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    Arc::new(provider)
}
