//! The accept loop of a port, and the steps of a connection up to the point where its protocol takes over.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::progress::limit_unsent_bytes;
use flotilla_security::rustls;
use flotilla_security::tls::{ALPN_RAFT, Port};
use flotilla_types::RateLimit;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::connection::{Connection, ConnectionInfo, Control};
use super::mismatch::{TLS_FIRST_BYTE, close_after_client, explain_in_text, explain_to_grpc_client};
use super::postgres::negotiate;
use super::rejections::{LOG_INTERVAL, Reason, Rejections};
use super::slots::{Slot, Slots};
use super::stream::Stream;
use super::tls::{Established, Failed, Tls};

/// Maximum number of unauthenticated connections on a TLS port. It bounds their memory, and the queue of handshakes.
const UNAUTHENTICATED_MAX: usize = 512;
/// Length of the kernel's queue of new connections, up to `net.core.somaxconn`. With tokio's default of 128, a burst of
/// reconnecting clients overflows it, and each dropped attempt costs a second.
const BACKLOG: u32 = 4096;
/// Pause after `accept` has failed for lack of a resource, such as kernel memory or the system's file table.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The time for a handshake on a SQL port that is closing. A client that gets 57P03 tries its next host.
const SQL_HANDSHAKE_GRACE: Duration = Duration::from_secs(1);
/// A write may stay blocked for this many handshake timeouts.
const WRITE_TIMEOUT_FACTOR: u32 = 3;
/// The first byte of the HTTP/2 preface. It distinguishes gRPC from Raft on a plaintext peer port.
const HTTP2_FIRST_BYTE: u8 = b'P';
/// The start of the HTTP/2 preface. It distinguishes HTTP/2 from the HTTP/1 methods that have the same first byte.
const HTTP2_METHOD: &[u8; 3] = b"PRI";

/// A bound port. [`Sockets::bind`](super::Sockets::bind) creates it.
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    slots: Arc<Slots>,
    acceptor: Arc<Acceptor>,
}

impl Listener {
    pub(super) async fn bind(
        address: &str,
        port: Port,
        slots: Arc<Slots>,
        tls: Option<Arc<Tls>>,
        handshake_timeout: Duration,
    ) -> io::Result<Self> {
        let socket = listen(address).await?;
        let (rejections, closing) = (Arc::new(Rejections::new(label(port))), CancellationToken::new());
        let acceptor =
            Arc::new(Acceptor { port, tls, handshake_timeout, rejections, backlog: Arc::default(), closing });
        Ok(Self { address: socket.local_addr()?, socket, slots, acceptor })
    }

    /// Returns the bound address.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of connections that the port allows. The client port and the SQL port share theirs.
    pub(crate) fn connections_max(&self) -> usize {
        self.slots.limit
    }

    /// Makes `runtime` detect new connections, instead of the runtime that bound the port.
    pub(crate) fn move_to(self, runtime: &Handle) -> io::Result<Self> {
        let (socket, _entered) = (self.socket.into_std()?, runtime.enter());
        Ok(Self { socket: TcpListener::from_std(socket)?, ..self })
    }

    /// Runs `server` in a task of its own for each connection, until `stop` resolves. Then closes the port, cancels
    /// [`Control::closing`], and waits for the servers to return.
    ///
    /// A server's future is dropped if its connection is evicted, or if it does not call
    /// [`Control::set_handshake_done`] before the handshake deadline.
    pub async fn serve<S, F>(self, server: S, stop: impl Future<Output = ()>)
    where
        S: FnOnce(Connection) -> F + Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let Self { socket: listener, address, slots, acceptor } = self;
        let connections = TaskTracker::new();
        let (mut stop, mut log) = (pin!(stop), RateLimit::new(1, LOG_INTERVAL));
        loop {
            let accepted = tokio::select! {
                () = &mut stop => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((socket, remote)) => match slots.take(remote.ip()).await {
                    Some(slot) => {
                        connections.spawn(Arc::clone(&acceptor).run(socket, remote, Arc::new(slot), server.clone()));
                    }
                    None => {
                        let cause = "the port is at its connection limit; see --connections-max and `ulimit -n`";
                        acceptor.rejections.record(Reason::Limit, remote, cause);
                    }
                },
                // The client has disconnected while it was in the backlog.
                Err(error) if is_disconnect(&error) => {}
                Err(error) => {
                    if let Some(suppressed) = log.admit(Instant::now()) {
                        tracing::warn!(%address, %error, suppressed, "cannot accept connections; retrying");
                    }
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        // Close the port first, so that new clients fail immediately and try another node.
        drop(listener);
        acceptor.closing.cancel();
        connections.close();
        connections.wait().await;
    }
}

/// The state that the connections of one port share.
struct Acceptor {
    port: Port,
    tls: Option<Arc<Tls>>,
    handshake_timeout: Duration,
    rejections: Arc<Rejections>,
    backlog: Arc<AtomicUsize>,
    closing: CancellationToken,
}

/// A connection that does not reach its server.
enum Rejection {
    /// The client has disconnected, as TCP health checks do.
    Disconnected,
    /// The TLS handshake has failed.
    Tls(Failed),
    /// The client uses TLS and the port does not, or the reverse. Holds the client's first byte.
    Mismatch(TcpStream, u8),
}

impl Acceptor {
    /// Runs one connection from the first byte until it closes.
    async fn run<F: Future<Output = ()>>(
        self: Arc<Self>,
        socket: TcpStream,
        remote: SocketAddr,
        slot: Arc<Slot>,
        server: impl FnOnce(Connection) -> F,
    ) {
        let handshake_done = Arc::new(AtomicBool::new(false));
        let serve = async {
            match self.open(socket, remote, &slot, &handshake_done).await {
                Ok(connection) => server(connection).await,
                Err(rejection) => {
                    // The rejection is counted under its own reason, and not also as a timeout.
                    handshake_done.store(true, Ordering::Release);
                    let reject = timeout(self.handshake_timeout, self.reject(rejection, remote));
                    // Errors mean that the client has disconnected, or does not close the connection.
                    let _ = self.closing.run_until_cancelled(reject).await;
                }
            }
        };
        let abandon_handshake = async {
            let timed_out = timeout(self.handshake_timeout, self.closing.cancelled()).await.is_err();
            if !timed_out && self.port == Port::Sql {
                sleep(SQL_HANDSHAKE_GRACE).await;
            }
            if handshake_done.load(Ordering::Acquire) {
                std::future::pending::<()>().await;
            }
            if timed_out {
                let cause = format_args!("the handshake was not complete after {:?}", self.handshake_timeout);
                self.rejections.record(Reason::Timeout, remote, cause);
            }
        };
        let abandon = async {
            tokio::select! {
                biased;
                () = abandon_handshake => {}
                () = slot.evicted.cancelled() => {
                    let cause = "it had not authenticated, and the port has too many connections";
                    self.rejections.record(Reason::Evicted, remote, cause);
                }
            }
        };
        // The set polls its future only after that has been woken. Each poll takes a lock that all connections share.
        let mut abandon: FuturesUnordered<_> = std::iter::once(abandon).collect();
        tokio::select! {
            biased;
            () = serve => {}
            _ = abandon.next() => {}
        }
    }

    async fn open(
        &self,
        mut socket: TcpStream,
        remote: SocketAddr,
        slot: &Arc<Slot>,
        handshake_done: &Arc<AtomicBool>,
    ) -> Result<Connection, Rejection> {
        let (mut first, local) = ([0], socket.local_addr().ok());
        let configured = socket.set_nodelay(true).and_then(|()| limit_unsent_bytes(&socket));
        if configured.is_err() || !matches!(socket.peek(&mut first).await, Ok(1..)) {
            return Err(Rejection::Disconnected);
        }
        let uses_tls = match self.port {
            Port::Sql => negotiate(&mut socket, self.tls.is_some()).await.map_err(|_| Rejection::Disconnected)?,
            _ => first[0] == TLS_FIRST_BYTE,
        };
        let (transport, trust, is_raft) = match (&self.tls, uses_tls) {
            // Cancel requests arrive in plaintext. The SQL server rejects everything else on such a connection.
            (Some(_), false) if self.port == Port::Sql => (Either::Left(socket), None, false),
            (Some(tls), true) => {
                let accepted = tls.accept(self.port, socket, Arc::clone(slot) as _).await;
                let Established { stream, trust } = accepted.map_err(Rejection::Tls)?;
                let is_raft = stream.get_ref().1.alpn_protocol() == Some(ALPN_RAFT);
                (Either::Right(stream), trust, is_raft)
            }
            (None, false) => (Either::Left(socket), None, self.port == Port::Peer && first[0] != HTTP2_FIRST_BYTE),
            _ => return Err(Rejection::Mismatch(socket, first[0])),
        };
        let info = Arc::new(ConnectionInfo {
            certificate_used: false.into(),
            rejections: Some(Arc::clone(&self.rejections)),
            remote,
            local,
            certificate: trust.as_ref().map(|trust| trust.certificate.clone()),
            certificate_withdrawn: trust.as_ref().map(|trust| trust.on_withdrawal.clone()).unwrap_or_default(),
            secure: self.tls.is_some(),
            // HTTP connections can always be evicted. Otherwise any user could fill the port and make probes fail.
            authentication: if self.port == Port::Http { Arc::default() } else { Arc::clone(&slot.authentication) },
        });
        if info.certificate.is_some() {
            info.set_authenticated();
        }
        let control = Control {
            info,
            closing: self.closing.child_token(),
            handshake_timeout: self.handshake_timeout,
            handshake_done: Arc::clone(handshake_done),
            rejections: Arc::clone(&self.rejections),
            backlog: Arc::clone(&self.backlog),
        };
        let write_timeout = self.handshake_timeout.saturating_mul(WRITE_TIMEOUT_FACTOR);
        let mut stream = Stream::new(transport, trust, write_timeout, Arc::clone(slot) as _);
        // ALPN is not consulted, because some clients of both versions offer none.
        let is_http1 =
            self.port == Port::Etcd && !stream.starts_with(HTTP2_METHOD).await.map_err(|_| Rejection::Disconnected)?;
        Ok(Connection { stream, is_raft, is_http1, control })
    }

    /// Records a rejection, and explains it to the client.
    async fn reject(&self, rejection: Rejection, remote: SocketAddr) -> io::Result<()> {
        match rejection {
            Rejection::Disconnected => Ok(()),
            Rejection::Tls(Failed { error, .. }) if is_disconnect(&error) => Ok(()),
            Rejection::Tls(Failed { error, socket }) => {
                let reason = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                    Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented) => {
                        Reason::Certificate
                    }
                    _ => Reason::Tls,
                };
                self.rejections.record(reason, remote, format_args!("the TLS handshake failed: {error}"));
                let Some(socket) = socket else { return Ok(()) };
                close_after_client(socket).await
            }
            Rejection::Mismatch(socket, TLS_FIRST_BYTE) => {
                let cause = "the client uses TLS, but this node runs with --insecure";
                self.rejections.record(Reason::Protocol, remote, cause);
                explain_in_text(socket, cause).await
            }
            Rejection::Mismatch(socket, _) => {
                self.rejections.record(Reason::Protocol, remote, "the client does not use TLS");
                let mut start = [0; HTTP2_METHOD.len()];
                let length = socket.peek(&mut start).await?;
                if self.port != Port::Http && HTTP2_METHOD.starts_with(&start[..length]) {
                    return explain_to_grpc_client(socket).await;
                }
                explain_in_text(socket, "this port requires TLS; use https://").await
            }
        }
    }
}

/// Returns the value of the `port` label in metrics.
const fn label(port: Port) -> &'static str {
    match port {
        Port::Client => "client",
        Port::Peer => "peer",
        Port::Http => "http",
        Port::Sql => "sql",
        Port::Etcd => "etcd",
    }
}

/// Creates the slots for up to `limit` connections of a port.
pub(super) fn slots(port: Port, limit: usize, has_tls: bool) -> Arc<Slots> {
    metrics::gauge!("flotilla_connections_limit", "port" => label(port)).set(limit as f64);
    let unauthenticated_max = if has_tls { UNAUTHENTICATED_MAX } else { limit };
    let slots = Slots::new(limit, unauthenticated_max, metrics::gauge!("flotilla_connections", "port" => label(port)));
    Arc::new(if port == Port::Client { slots.with_shares() } else { slots })
}

/// Listens on the first address of `address` that can be bound.
async fn listen(address: &str) -> io::Result<TcpListener> {
    let bind = |address: SocketAddr| {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Lets a restarted node bind while its previous connections are in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    let mut bound = Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    for address in lookup_host(address).await? {
        bound = bound.or_else(|_| bind(address));
    }
    bound
}

/// Returns whether `error` means that the other end has closed or reset the connection.
pub(crate) fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
}
