//! The byte stream of an accepted or dialled connection, with or without TLS.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flotilla_security::rustls::{self, AlertDescription};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use super::certificates::Trust;

/// Keeps a descriptor of the file budget reserved until it is dropped.
pub(super) type Reservation = Arc<dyn Send + Sync>;
/// A socket, or TLS over a socket. The latter has a read buffer, because rustls reads only 4 KiB at a time.
pub(super) type Transport = Either<TcpStream, Box<TlsStream<BufReader<TcpStream>>>>;

/// A connection's stream. Writes may be buffered until it is flushed.
///
/// Reads fail once the certificate of the other end is no longer trusted. Writes fail if the other end accepts no data
/// for too long: a protocol's own timeouts cannot close such a connection, because they first try to send a final
/// message.
pub struct Stream {
    transport: Transport,
    /// The bytes that [`Stream::starts_with`] has read. Reads return them first.
    peeked: Bytes,
    trust: Option<Arc<Trust>>,
    write_timeout: Duration,
    /// Runs while a write is blocked.
    write_timer: Option<Pin<Box<Sleep>>>,
    _reservation: Reservation,
}

impl Stream {
    pub(super) fn new(
        transport: Transport,
        trust: Option<Arc<Trust>>,
        write_timeout: Duration,
        reservation: Reservation,
    ) -> Self {
        Self { transport, peeked: Bytes::new(), trust, write_timeout, write_timer: None, _reservation: reservation }
    }

    /// Returns whether the input starts with `prefix`, without consuming it. Call it before any read.
    pub(super) async fn starts_with(&mut self, prefix: &[u8]) -> io::Result<bool> {
        let mut start = vec![0; prefix.len()];
        self.read_exact(&mut start).await?;
        self.peeked = start.into();
        Ok(self.peeked == prefix)
    }

    /// Makes the kernel detect that the other end has vanished, for a protocol that has no pings.
    pub(super) fn set_keepalive(&self, keepalive: &TcpKeepalive) -> io::Result<()> {
        SockRef::from(self.socket()).set_tcp_keepalive(keepalive)
    }

    /// Returns the descriptor of the socket, which is valid until the stream is dropped or moved to another runtime.
    pub(crate) fn descriptor(&self) -> RawFd {
        self.socket().as_raw_fd()
    }

    fn socket(&self) -> &TcpStream {
        match &self.transport {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.get_ref().0.get_ref(),
        }
    }

    /// Returns the version of TLS and the cipher suite, such as `TLSv1.3` and `TLS_AES_256_GCM_SHA384`, or `None` if
    /// the stream does not use TLS.
    #[must_use]
    pub fn tls_parameters(&self) -> Option<(String, String)> {
        let Either::Right(tls) = &self.transport else { return None };
        let connection = tls.get_ref().1;
        let version = connection.protocol_version().and_then(|version| version.as_str()).unwrap_or_default();
        let cipher = connection.negotiated_cipher_suite().and_then(|suite| suite.suite().as_str()).unwrap_or_default();
        Some((version.replace('_', "."), cipher.replace("TLS13_", "TLS_")))
    }

    /// Makes the current runtime poll the socket, instead of the runtime that accepted it.
    pub(crate) fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let socket = match &mut self.transport {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.get_mut().0.get_mut(),
        };
        // The socket cannot be taken out of a TLS stream, so a duplicate replaces it.
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Returns whether the latest write or flush had to wait for the other end to read.
    pub(super) fn is_write_blocked(&self) -> bool {
        self.write_timer.is_some()
    }

    fn poll_with_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Transport>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(result) = write(Pin::new(&mut self.transport), context) {
            self.write_timer = None;
            return Poll::Ready(result);
        }
        let timeout = self.write_timeout;
        ready!(self.write_timer.get_or_insert_with(|| Box::pin(sleep(timeout))).as_mut().poll(context));
        let message = format!("the other end has read nothing for {timeout:?}");
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)))
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.trust.as_ref().is_some_and(|trust| trust.poll_withdrawn(context).is_ready()) {
            let message = "the certificate of this connection has expired, is revoked, or its CA is no longer trusted";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, message)));
        }
        if !self.peeked.is_empty() {
            let length = self.peeked.len().min(to.remaining());
            to.put_slice(&self.peeked.split_to(length));
            return Poll::Ready(Ok(()));
        }
        match ready!(Pin::new(&mut self.transport).poll_read(context, to)) {
            // The other end closed the socket without a TLS close_notify. That is an ordinary end of the stream here,
            // because every protocol on top delimits its messages and so detects truncation.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            Err(error) if is_revocation_alert(&error) => {
                if let Some(trust) = &self.trust {
                    trust.note_own_revocation();
                }
                Poll::Ready(Err(error))
            }
            result => Poll::Ready(result),
        }
    }
}

fn is_revocation_alert(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, Some(rustls::Error::AlertReceived(AlertDescription::CertificateRevoked)))
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_with_timeout(context, |transport, context| transport.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_with_timeout(context, |transport, context| match transport.get_mut() {
            Either::Left(socket) => Pin::new(socket).poll_write_vectored(context, parts),
            Either::Right(tls) => Pin::new(tls).poll_write_vectored(context, parts),
        })
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Flushing a socket does nothing, so it must not count as progress of a blocked write.
        if matches!(self.transport, Either::Left(_)) {
            return Poll::Ready(Ok(()));
        }
        self.poll_with_timeout(context, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_with_timeout(context, AsyncWrite::poll_shutdown)
    }
}
