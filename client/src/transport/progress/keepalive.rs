//! Closes a connection that makes no progress.
//!
//! hyper closes a connection whose ping is not acknowledged in time, even if the ping is merely queued behind data
//! that is arriving. hyper therefore only sends the pings, which make a live peer send something, and [`Keepalive`]
//! decides when the peer is dead.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use super::Progress;

/// hyper's ping timeout on a connection that has a [`Keepalive`]. hyper requires a timeout, so this one is too long to
/// expire.
pub const PING_TIMEOUT_DISABLED: Duration = Duration::from_secs(365 * 86_400);
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Limits the data that the kernel accepts for `socket` before it can transmit it (`TCP_NOTSENT_LOWAT`). By default
/// that is several megabytes, which hide the progress of a slow link for minutes. Data in flight is not limited.
///
/// # Errors
/// Fails if the kernel rejects the option.
pub fn limit_unsent_bytes(socket: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    Ok(())
}

/// A stream whose reads and writes fail with `TimedOut` once it has made no [`Progress`] for some time. One task must
/// do both the reading and the writing.
pub struct Keepalive<S> {
    stream: S,
    progress: Progress,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    is_write_blocked: bool,
    is_flush_blocked: bool,
}

impl<S> Keepalive<S> {
    /// Wraps `stream`, and records its traffic in `progress`. The protocol on top must make the other end send
    /// something more often than `timeout`.
    pub fn new(stream: S, progress: Progress, timeout: Duration) -> Self {
        let timer = Box::pin(sleep(timeout));
        Self { stream, progress, timeout, timer, is_write_blocked: false, is_flush_blocked: false }
    }

    fn on_write(&mut self, polled: Poll<usize>, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let had_to_wait = std::mem::replace(&mut self.is_write_blocked, polled.is_pending());
        let Poll::Ready(written) = polled else { return self.poll_timeout(context) };
        self.progress.sent(written, had_to_wait);
        Poll::Ready(Ok(written))
    }

    /// Waits for the timeout. Call it only after the stream has returned `Pending`: if this process was paused, the
    /// timer has expired although data is waiting.
    fn poll_timeout<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        loop {
            ready!(self.timer.as_mut().poll(context));
            let Some(deadline) = self.progress.deadline(self.timeout) else {
                let message = format!("keepalive timed out: the connection made no progress for {:?}", self.timeout);
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
            };
            self.timer.as_mut().reset(deadline);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Keepalive<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        if Pin::new(&mut self.stream).poll_read(context, to)?.is_pending() {
            return self.poll_timeout(context);
        }
        if to.filled().len() > before {
            self.progress.received();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Keepalive<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes)?;
        self.on_write(polled, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, buffers)?;
        self.on_write(polled, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(context)?;
        let had_to_wait = std::mem::replace(&mut self.is_flush_blocked, polled.is_pending());
        if polled.is_pending() {
            return self.poll_timeout(context);
        }
        if had_to_wait {
            self.progress.sent(0, true);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_shutdown(context) {
            Poll::Pending => self.poll_timeout(context),
            done @ Poll::Ready(_) => done,
        }
    }
}
