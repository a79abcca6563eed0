//! Opens connections to the peer ports of nodes.
//!
//! Name resolution, the TCP handshake and the TLS handshake each have their own timeout, so that a slow DNS server does
//! not use up the time for the others. The name is resolved on every dial, because a restarted container may have a new
//! address. The certificate must be valid for the name that was dialled.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::progress::limit_unsent_bytes;
use flotilla_security::rustls;
use flotilla_security::tls::{PeerProtocol, TlsError, server_name};
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use thiserror::Error;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::either::Either;
use tower::ServiceExt as _;

use super::stream::{Reservation, Stream};
use super::tls::{Established, Tls};

/// Time to wait for a descriptor of the budget. Most connections are open only for one RPC.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Allows for one lost DNS query, which glibc repeats after five seconds.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(6);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const TLS_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalive time and `TCP_USER_TIMEOUT`. The kernel closes a connection that makes no progress for this long, even
/// an idle one, without waking the process. By default TCP would retransmit for about 15 minutes.
const TCP_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a write may stay blocked while the peer still makes some progress.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a connection could not be opened.
#[derive(Debug, Error)]
pub enum DialError {
    /// All descriptors for dialled connections are in use.
    #[error("too many connections to other nodes are open; raise the limit on open files")]
    Limit,
    /// The host is neither a DNS name nor an IP address.
    #[error(transparent)]
    Name(#[from] TlsError),
    /// The name could not be resolved, or the TCP connection failed.
    #[error(transparent)]
    Connect(Box<dyn Error + Send + Sync>),
    /// The other end responded, but not with TLS.
    #[error("the node does not use TLS; either all nodes of a cluster run with --insecure, or none")]
    Plaintext,
    /// The TLS handshake failed, for example because the certificate was not accepted.
    #[error("the TLS handshake failed: {0}")]
    Tls(io::Error),
}

/// Opens connections to nodes. Clones share one limit on open connections.
#[derive(Clone)]
pub struct Dialer {
    tls: Option<Arc<Tls>>,
    free: Arc<Semaphore>,
}

impl Dialer {
    pub(super) fn new(tls: Option<Arc<Tls>>, limit: usize) -> Self {
        Self { tls, free: Arc::new(Semaphore::new(limit)) }
    }

    /// Returns a dialer without TLS and without a limit.
    #[cfg(test)]
    pub(crate) fn insecure() -> Self {
        Self::new(None, Semaphore::MAX_PERMITS)
    }

    /// Connects to the peer port at `address` (`host:port`).
    ///
    /// # Errors
    /// Fails if a step fails or times out. If the peer rejects this node's certificate, the first read fails instead,
    /// because in TLS 1.3 the client completes the handshake first.
    pub async fn dial(&self, address: &str, protocol: PeerProtocol) -> Result<Stream, DialError> {
        let permit = timeout(RESERVE_TIMEOUT, Arc::clone(&self.free).acquire_owned()).await;
        let reservation: Reservation = Arc::new(permit.ok().and_then(Result::ok).ok_or(DialError::Limit)?);
        let socket = connect(address).await.map_err(DialError::Connect)?;
        let Some(tls) = &self.tls else {
            return Ok(Stream::new(Either::Left(socket), None, WRITE_TIMEOUT, reservation));
        };
        let handshake = tls.connect(server_name(address)?, protocol, socket, Arc::clone(&reservation));
        match timeout(TLS_TIMEOUT, handshake).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(Established { stream, trust }) => {
                Ok(Stream::new(Either::Right(stream), trust, WRITE_TIMEOUT, reservation))
            }
            Err(error) => match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(rustls::Error::InvalidMessage(_)) => Err(DialError::Plaintext),
                _ => Err(DialError::Tls(error)),
            },
        }
    }
}

async fn connect(address: &str) -> Result<TcpStream, Box<dyn Error + Send + Sync>> {
    let resolve = |name: Name| async move {
        let found = timeout(RESOLVE_TIMEOUT, lookup_host((name.to_string(), 0))).await??;
        io::Result::Ok(found)
    };
    let mut tcp = HttpConnector::new_with_resolver(tower::service_fn(resolve));
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(TCP_TIMEOUT));
    tcp.set_keepalive_interval(Some(Duration::from_secs(1)));
    tcp.set_tcp_user_timeout(Some(TCP_TIMEOUT));
    let uri = Uri::try_from(format!("http://{address}"))?;
    let socket = tcp.oneshot(uri).await?.into_inner();
    limit_unsent_bytes(&socket)?;
    Ok(socket)
}
