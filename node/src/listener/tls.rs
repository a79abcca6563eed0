//! TLS handshakes, for accepted and for dialled connections.
//!
//! A handshake costs up to several milliseconds of CPU time, and anyone who can reach a port can start one. On a small
//! machine the node's runtime has a single thread, which serves all requests. All handshakes therefore run on one
//! other thread. The sockets stay registered with their own runtime, which encrypts and decrypts from then on.

use std::io;
use std::sync::Arc;

use flotilla_security::rustls::pki_types::ServerName;
use flotilla_security::tls::{NodeTls, PeerProtocol, Port};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::task::AbortOnDropHandle;

use super::certificates::{Certificates, Trust};
use super::stream::Reservation;

/// Size of the buffer for reads from the socket, which holds two TLS records of the maximum size.
const READ_BUFFER_BYTES: usize = 33 << 10;

/// A completed handshake.
pub(super) struct Established {
    pub(super) stream: Box<TlsStream<BufReader<TcpStream>>>,
    /// `None` if the other end presented no certificate.
    pub(super) trust: Option<Arc<Trust>>,
}

/// A failed handshake. The socket is returned so that it can be closed without losing the alert that was sent on it.
pub(super) struct Failed {
    pub(super) error: io::Error,
    pub(super) socket: Option<TcpStream>,
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        Self { error, socket: None }
    }
}

/// Owns the thread that runs handshakes and polls the certificate files. Dropping it stops the thread.
pub(super) struct Tls {
    pub(super) certificates: Arc<Certificates>,
    thread: Handle,
    /// `None` only during the drop.
    runtime: Option<Runtime>,
}

impl Tls {
    pub(super) fn start(loaded: Arc<NodeTls>) -> io::Result<Arc<Self>> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("tls").enable_time().build()?;
        let certificates = Certificates::new(loaded);
        runtime.spawn(Arc::clone(&certificates).follow());
        Ok(Arc::new(Self { certificates, thread: runtime.handle().clone(), runtime: Some(runtime) }))
    }

    /// Runs the server side of a handshake.
    pub(super) async fn accept(
        &self,
        port: Port,
        socket: TcpStream,
        reservation: Reservation,
    ) -> Result<Established, Failed> {
        let handshake = move |tls: Arc<NodeTls>| async move {
            let acceptor = TlsAcceptor::from(tls.server_config(port));
            let accepted = acceptor.accept(BufReader::with_capacity(READ_BUFFER_BYTES, socket)).into_fallible().await;
            accepted.map(TlsStream::from).map_err(|(error, socket)| Failed { error, socket: Some(socket.into_inner()) })
        };
        self.run(port, reservation, handshake).await
    }

    /// Runs the client side of a handshake with the node called `name`.
    pub(super) async fn connect(
        &self,
        name: ServerName<'static>,
        protocol: PeerProtocol,
        socket: TcpStream,
        reservation: Reservation,
    ) -> io::Result<Established> {
        let handshake = move |tls: Arc<NodeTls>| async move {
            let connector = TlsConnector::from(tls.peer_config(protocol));
            Ok(connector.connect(name, BufReader::with_capacity(READ_BUFFER_BYTES, socket)).await?.into())
        };
        self.run(Port::Peer, reservation, handshake).await.map_err(|failed| failed.error)
    }

    /// Runs `handshake` on the TLS thread, and tracks the certificate of the other end against the CA bundle of `port`.
    /// Dropping the future cancels the handshake. The socket is then closed later, so the task holds `reservation`.
    async fn run<F>(
        &self,
        port: Port,
        reservation: Reservation,
        handshake: impl FnOnce(Arc<NodeTls>) -> F + Send + 'static,
    ) -> Result<Established, Failed>
    where
        F: Future<Output = Result<TlsStream<BufReader<TcpStream>>, Failed>> + Send,
    {
        let certificates = Arc::clone(&self.certificates);
        let task = self.thread.spawn(async move {
            let _reservation = reservation;
            let generation = certificates.generation();
            let stream = Box::new(handshake(Arc::clone(&certificates.current)).await?);
            let track = |chain| {
                let unreadable = || io::Error::new(io::ErrorKind::InvalidData, "cannot parse the certificate");
                certificates.track(port, chain, generation).ok_or_else(unreadable)
            };
            let trust = stream.get_ref().1.peer_certificates().map(track).transpose()?;
            Ok(Established { stream, trust })
        });
        AbortOnDropHandle::new(task).await.map_err(io::Error::other)?
    }
}

impl Drop for Tls {
    fn drop(&mut self) {
        // An ordinary drop would block, which tokio forbids on the threads of another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
