//! An accepted connection, as the server of a protocol sees it.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_security::tls::CertificateInfo;
use flotilla_types::budget::{Consumer, Exhausted};
use tokio_util::sync::CancellationToken;

use super::rejections::{Reason, Rejections};
use super::slots::Authentication;
use super::stream::Stream;

/// What is known about the other end of a connection. The HTTP/1 and HTTP/2 servers put an `Arc<ConnectionInfo>` into
/// the extensions of every request.
pub struct ConnectionInfo {
    /// The address of the other end, which may be a proxy.
    pub remote: SocketAddr,
    /// The address of this end, if it is known.
    pub local: Option<SocketAddr>,
    /// The certificate that the other end presented, verified against the CA bundle of the port.
    pub certificate: Option<CertificateInfo>,
    /// Cancelled when `certificate` is no longer accepted. Reads of the connection fail from then on.
    pub certificate_withdrawn: CancellationToken,
    /// Whether the port requires TLS. It is false only with `--insecure`. The SQL port also passes on plaintext
    /// connections, so its server must check [`Stream::tls_parameters`].
    pub secure: bool,
    pub(super) authentication: Arc<Authentication>,
    pub(super) certificate_used: AtomicBool,
    /// `None` if no listener manages the connection.
    pub(super) rejections: Option<Arc<Rejections>>,
}

impl ConnectionInfo {
    /// Describes a connection that no listener manages, for tests of request handlers.
    #[must_use]
    pub fn new(remote: SocketAddr, certificate: Option<CertificateInfo>, secure: bool) -> Self {
        let (certificate_withdrawn, certificate_used) = (CancellationToken::new(), AtomicBool::new(false));
        let (authentication, rejections, local) = (Arc::default(), None, None);
        Self { remote, local, certificate, certificate_withdrawn, secure, authentication, certificate_used, rejections }
    }

    /// Records that a request on this connection had valid credentials. The limits on unauthenticated input are then
    /// lifted, and a connection on the peer port can no longer be evicted. It grants no rights. Repeated calls are
    /// cheap.
    pub fn set_authenticated(&self) {
        self.authentication.set_done();
    }

    /// Counts a connection on the client or SQL port against the share of its first user. It can then no longer be
    /// evicted. Repeated calls are cheap.
    pub(crate) fn charge_to(&self, consumer: &Consumer) -> Result<(), Exhausted> {
        self.authentication.charge_to(consumer).inspect_err(|cause| {
            if let Some(rejections) = &self.rejections {
                let user = consumer.name().unwrap_or_default();
                rejections.record(Reason::Limit, self.remote, format_args!("{user} has no free connection: {cause}"));
            }
        })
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
    /// Whether the caller uses HTTP/1 on the etcd port, which also serves HTTP/2.
    pub is_http1: bool,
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
    pub(crate) handshake_timeout: Duration,
    pub(super) handshake_done: Arc<AtomicBool>,
    pub(super) rejections: Arc<Rejections>,
    /// The number of requests on all connections of the port whose handlers have not run yet.
    pub(super) backlog: Arc<AtomicUsize>,
}

impl Control {
    /// Records that the protocol's handshake is complete. Otherwise the listener closes the connection at the handshake
    /// deadline. From now on the server must detect an unresponsive client itself.
    pub fn set_handshake_done(&self) {
        self.handshake_done.store(true, Ordering::Release);
    }
}
