//! Opens connections to nodes: TCP, and then TLS unless the cluster is insecure.
//!
//! The certificate files are read again for every new connection, so a long-running application picks up a renewed
//! certificate or CA bundle without a restart. If they cannot be read, for example in the middle of a renewal, the
//! previous ones are used. An established connection fails once `ca.crl` lists the certificate of its node.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use flotilla_security::rustls::{self, AlertDescription, CertificateError, ClientConfig};
use flotilla_security::tls::{self, ALPN_GRPC, ALPN_HTTP};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::{BoxFuture, StdError};
use tonic::transport::Uri;
use tower::{Service, ServiceExt};

use super::connection::Connection;
use super::liveness::Liveness;
use super::progress::{Keepalive, PING_TIMEOUT_DISABLED, Progress, limit_unsent_bytes};
use super::revocation::Revocations;
use crate::error::Error;
use crate::options::Security;

const NODE_REVOKED: &str = "the node's certificate is revoked by ca.crl; connect to another node";

/// A byte stream to a node, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// A TLS failure that a retry will not fix, such as an untrusted certificate.
#[derive(Debug, Clone, Error)]
#[error("{message}")]
pub(super) struct TlsFailure {
    message: String,
    /// Whether the node has rejected the client's certificate.
    pub(super) is_rejection: bool,
}

/// A connector for a tonic `Endpoint`, whose URI has the scheme `http` with or without TLS.
#[derive(Clone)]
pub struct Connector {
    tls: Option<Arc<Certificates>>,
    timeout: Duration,
    /// Why the node closed the last connection, if it rejected this client's certificate. In TLS 1.3 the client learns
    /// that only after its side of the handshake has succeeded, and hyper reports it as a closed connection. The next
    /// attempt to connect returns the reason instead.
    rejection: Arc<Mutex<Option<TlsFailure>>>,
    liveness: Arc<Liveness>,
    progress: Progress,
    /// The time without progress after which a connection is closed.
    keepalive: Duration,
}

impl Connector {
    /// Creates a connector for a node's client port. `timeout` applies separately to connecting and to the handshake.
    ///
    /// # Errors
    /// [`Error::Tls`] if the certificates cannot be loaded.
    pub async fn new(security: &Security, timeout: Duration) -> Result<Self, Error> {
        Self::for_protocol(security, timeout, ALPN_GRPC).await
    }

    /// Creates a connector for a node's HTTP port.
    ///
    /// # Errors
    /// [`Error::Tls`] if the certificates cannot be loaded.
    pub async fn for_http(security: &Security, timeout: Duration) -> Result<Self, Error> {
        Self::for_protocol(security, timeout, ALPN_HTTP).await
    }

    pub(crate) fn insecure(timeout: Duration) -> Self {
        let (liveness, progress, keepalive) = (Arc::new(Liveness::new(0)), Progress::default(), PING_TIMEOUT_DISABLED);
        Self { tls: None, timeout, rejection: Arc::default(), liveness, progress, keepalive }
    }

    async fn for_protocol(security: &Security, timeout: Duration, protocol: &'static [u8]) -> Result<Self, Error> {
        let Security::Tls { certs_dir, user } = security else { return Ok(Self::insecure(timeout)) };
        let source = Source { dir: certs_dir.clone(), user: user.clone(), protocol };
        let latest = Mutex::new(source.clone().load().await.map_err(|message| Error::Tls { message })?);
        let revocations = Revocations::follow(certs_dir.clone());
        Ok(Self { tls: Some(Arc::new(Certificates { source, latest, revocations })), ..Self::insecure(timeout) })
    }

    /// Returns a connector with the same settings, for a channel of its own.
    pub(super) fn for_new_channel(&self) -> Self {
        Self { rejection: Arc::default(), ..self.clone() }
    }

    /// Returns a clone whose connections report to `liveness`, as its channel number `channel`.
    pub(super) fn observed_by(&self, liveness: &Arc<Liveness>, channel: usize) -> Self {
        Self { liveness: Arc::clone(liveness), progress: liveness.progress(channel), ..self.clone() }
    }

    /// Closes connections that make no progress for `keepalive`. Their channel must send pings.
    pub(super) fn with_keepalive(self, keepalive: Duration) -> Self {
        Self { keepalive, ..self }
    }

    /// Opens a connection to `address` (`host:port`).
    ///
    /// # Errors
    /// Fails if the address is invalid, the node cannot be reached in time, or the TLS handshake fails.
    pub async fn connect(&self, address: &str) -> Result<Box<dyn Socket>, StdError> {
        if let Some(rejection) = self.rejection.lock().take() {
            return Err(rejection.into());
        }
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(self.timeout));
        let began = Instant::now();
        let socket = tcp.oneshot(Uri::try_from(format!("http://{address}"))?).await?.into_inner();
        self.liveness.record_round_trip(began.elapsed());
        limit_unsent_bytes(&socket)?;
        let tcp = Keepalive::new(socket, self.progress.clone(), self.keepalive);
        let Some(certificates) = &self.tls else { return Ok(Box::new(tcp)) };
        let handshake = TlsConnector::from(certificates.config().await).connect(tls::server_name(address)?, tcp);
        match timeout(self.timeout, handshake).await {
            Ok(Ok(stream)) => {
                let (rejection, revocations) = (Arc::clone(&self.rejection), certificates.revocations.clone());
                Ok(Box::new(WatchedStream { stream, rejection, revocations, is_revoked: false }))
            }
            Ok(Err(error)) => Err(match tls_error(&error) {
                Some(error) => explain(error).into(),
                None => format!("TLS handshake failed: {error}").into(),
            }),
            Err(_) => Err(format!("TLS handshake did not finish within {:?}", self.timeout).into()),
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Connection<Box<dyn Socket>>>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let address = uri.authority().ok_or("the endpoint has no address")?;
            Ok(TokioIo::new(Connection::from(connector.connect(address.as_str()).await?)))
        })
    }
}

/// The files from which a TLS configuration is loaded.
#[derive(Clone)]
struct Source {
    dir: PathBuf,
    user: Option<String>,
    protocol: &'static [u8],
}

impl Source {
    async fn load(self) -> Result<Arc<ClientConfig>, String> {
        let load = move || tls::client_config(&self.dir, self.user.as_deref(), self.protocol);
        tokio::task::spawn_blocking(load).await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }
}

struct Certificates {
    source: Source,
    /// The configuration from the last successful load.
    latest: Mutex<Arc<ClientConfig>>,
    revocations: Revocations,
}

impl Certificates {
    async fn config(&self) -> Arc<ClientConfig> {
        let loaded = self.source.clone().load().await;
        let mut latest = self.latest.lock();
        if let Ok(loaded) = loaded {
            *latest = loaded;
        }
        Arc::clone(&latest)
    }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

fn explain(error: &rustls::Error) -> TlsFailure {
    use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer};
    let message = match error {
        rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            "the node's certificate was not signed by a CA in ca.crt; use the current ca.crt of this cluster".to_owned()
        }
        rustls::Error::InvalidCertificate(problem @ (NotValidForName | NotValidForNameContext { .. })) => {
            format!("{problem}; connect through one of its names, or issue a node certificate that has this one")
        }
        rustls::Error::InvalidCertificate(CertificateError::Revoked) => NODE_REVOKED.to_owned(),
        rustls::Error::InvalidCertificate(problem) => format!("the node's certificate is not valid: {problem}"),
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the node rejected the client certificate because it has expired or is not valid yet; renew it with \
             `flotilla cert create-client --overwrite`"
                .to_owned()
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateRevoked) => {
            "the node rejected the client certificate because it is revoked; an administrator can issue a new one with \
             `flotilla cert create-client --overwrite`"
                .to_owned()
        }
        rustls::Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            "the node does not trust the CA of the client certificate; check that this is a node's client port, and \
             that the certificate was issued for this cluster"
                .to_owned()
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the node requires a certificate; check that this is a node's client port, not its peer port".to_owned()
        }
        rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "this port serves another protocol; check the port number".to_owned()
        }
        rustls::Error::InvalidMessage(_) => {
            "the server does not use TLS; if the node runs with --insecure, connect with --insecure too".to_owned()
        }
        _ => format!("TLS handshake failed: {error}"),
    };
    TlsFailure { message, is_rejection: tls::is_certificate_rejection(error) }
}

/// A TLS stream that records the node's rejection of the client certificate, and fails once the node's is revoked.
struct WatchedStream {
    stream: TlsStream<Keepalive<TcpStream>>,
    rejection: Arc<Mutex<Option<TlsFailure>>>,
    revocations: Revocations,
    is_revoked: bool,
}

impl WatchedStream {
    fn check_not_revoked(&mut self) -> io::Result<()> {
        let chain = self.stream.get_ref().1.peer_certificates().unwrap_or_default();
        self.is_revoked |= self.revocations.newly_revoke(chain);
        if self.is_revoked { Err(io::Error::new(io::ErrorKind::ConnectionAborted, NODE_REVOKED)) } else { Ok(()) }
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_not_revoked()?;
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, to));
        if let Some(alert @ rustls::Error::AlertReceived(_)) = result.as_ref().err().and_then(tls_error) {
            *self.rejection.lock() = Some(explain(alert));
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_not_revoked()?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
