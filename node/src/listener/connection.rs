//! An accepted connection, as the server of a protocol sees it.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_security::tls::CertificateInfo;
use tokio_util::sync::CancellationToken;

use super::rejections::Rejections;
use super::slots::Authentication;
use super::stream::Stream;

/// What is known about the other end of a connection. The HTTP/1 and HTTP/2 servers put an `Arc<ConnectionInfo>` into
/// the extensions of every request.
pub struct ConnectionInfo {
    /// The address of the other end, which may be a proxy.
    pub remote: SocketAddr,
    /// The certificate that the other end presented, verified against the CA bundle of the port.
    pub certificate: Option<CertificateInfo>,
    /// Whether the port requires TLS. It is false only with `--insecure`. The SQL port also passes on plaintext
    /// connections, so its server must check [`Stream::is_encrypted`].
    pub secure: bool,
    pub(super) authentication: Arc<Authentication>,
    pub(super) certificate_used: AtomicBool,
}

impl ConnectionInfo {
    /// Describes a connection that no listener manages, for tests of request handlers.
    #[must_use]
    pub fn new(remote: SocketAddr, certificate: Option<CertificateInfo>, secure: bool) -> Self {
        Self { remote, certificate, secure, authentication: Arc::default(), certificate_used: AtomicBool::new(false) }
    }

    /// Records that a request on this connection had valid credentials. The connection can then no longer be evicted,
    /// and the limits on unauthenticated input are lifted. It grants no rights. Repeated calls are cheap.
    pub fn set_authenticated(&self) {
        self.authentication.set_done();
    }

    /// Records that a request was authenticated by the certificate, and returns whether it is the first.
    pub fn record_certificate_use(&self) -> bool {
        !self.certificate_used.load(Ordering::Relaxed) && !self.certificate_used.swap(true, Ordering::Relaxed)
    }

    /// Returns whether the connection has a certificate, or [`ConnectionInfo::set_authenticated`] was called.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.authentication.is_done()
    }
}

impl fmt::Debug for ConnectionInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { remote, certificate, secure, .. } = self;
        let mut fields = f.debug_struct("ConnectionInfo");
        fields.field("remote", remote).field("certificate", certificate).field("secure", secure).finish()
    }
}

/// A connection that has completed the TLS handshake, but not yet the handshake of its protocol.
pub struct Connection {
    /// The decrypted bytes.
    pub stream: Stream,
    /// Whether the caller selected the Raft protocol: by ALPN, or without TLS by its first byte.
    pub is_raft: bool,
    /// The link to the listener.
    pub control: Control,
}

/// Connects the server of a connection to the listener that accepted it.
#[derive(Clone)]
pub struct Control {
    /// The other end.
    pub info: Arc<ConnectionInfo>,
    /// Cancelled when the listener stops. The server should finish the requests in flight and return.
    pub closing: CancellationToken,
    pub(super) handshake_timeout: Duration,
    pub(super) handshake_done: Arc<AtomicBool>,
    pub(super) rejections: Arc<Rejections>,
}

impl Control {
    /// Records that the protocol's handshake is complete. Otherwise the listener closes the connection at the handshake
    /// deadline. From now on the server must detect an unresponsive client itself.
    pub fn set_handshake_done(&self) {
        self.handshake_done.store(true, Ordering::Release);
    }
}
