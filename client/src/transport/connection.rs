//! A buffered stream that coalesces the HTTP/2 frames of a small gRPC message into one packet.
//!
//! A gRPC request or response ends with a frame of its own. If the socket supports vectored writes, h2 sends a body of
//! 256 bytes or more without copying it, and sends the following frame with a second system call. That costs an extra
//! packet and an extra wake-up of the peer. Without vectored writes, h2 copies bodies of up to 1 KiB into its own
//! buffer, and the write buffer here coalesces somewhat larger ones.
//!
//! The SDK, the node's gRPC server and the benchmark harness all use this stream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Size of the write buffer. Larger writes go directly to the socket. h2 writes a large frame in two parts, its first
/// 1 KiB and the rest, so a buffer below the frame size of 16 KiB would double the system calls of a scan.
const BUFFER_BYTES: usize = 17 << 10;

/// A TCP or TLS stream with a write buffer and without vectored writes, for use under HTTP/2.
pub struct Connection<S>(BufWriter<S>);

impl<S: AsyncWrite> From<S> for Connection<S> {
    fn from(stream: S) -> Self {
        Self(BufWriter::with_capacity(BUFFER_BYTES, stream))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Connection<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, to)
    }
}

/// Deliberately keeps the default `is_write_vectored`, which returns false.
impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
