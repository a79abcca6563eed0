//! A buffered stream that coalesces the HTTP/2 frames of a small gRPC message into one packet.
//!
//! A gRPC request or response ends with a frame of its own. If the socket supports vectored writes, h2 sends a body of
//! 256 bytes or more without copying it, and sends the following frame with a second system call. That costs an extra
//! packet and an extra wake-up of the peer. Without vectored writes, h2 copies bodies of up to 1 KiB into its own
//! buffer, and the write buffer here coalesces somewhat larger ones.
//!
//! h2 also flushes in the middle of a message. It sends the headers of a request before it grants flow-control capacity
//! to the body, and it flushes after every body frame that it has not copied. Such a flush first lets the other tasks
//! run once, so that the rest of the message joins it. grpc-go's writer also yields before a small flush.
//!
//! The SDK, the node's gRPC server and the benchmark harness all use this stream.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Size of the write buffer. Larger writes go directly to the socket. h2 writes a large frame in two parts, its first
/// 1 KiB and the rest, so a buffer below the frame size of 16 KiB would double the system calls of a scan.
const BUFFER_BYTES: usize = 17 << 10;
/// The sizes of the frames that h2 flushes on their own, except for a full one, which is worth a packet.
const PARTIAL_FRAME_BYTES: Range<usize> = 1024..16_384;
// The layout of a frame (RFC 9113, sections 4.1 and 6).
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_TYPE: u8 = 1;
const END_STREAM_FLAG: u8 = 1;

/// A TCP or TLS stream with a write buffer and without vectored writes, for use under HTTP/2.
pub struct Connection<S> {
    stream: BufWriter<S>,
    /// Whether a flush has yielded since the last one that ended with a complete message. Only one may, or a connection
    /// with a queue of large messages would send only one of them each time that its task is polled.
    has_yielded: bool,
}

/// Where the buffered frames end.
#[derive(Clone, Copy)]
enum Ending {
    /// At the end of a request or response, or there are no frames.
    Complete,
    /// At a point where more of the same stream usually follows at once.
    Unfinished,
    Other,
}

impl Ending {
    /// The result is arbitrary if `frames` begin in the middle of a frame, which costs at most a yield or a packet.
    fn of(mut frames: &[u8]) -> Self {
        let mut ending = Self::Complete;
        while let &[high, middle, low, kind, flags, ..] = frames {
            let length = (usize::from(high) << 16) | usize::from(u16::from_be_bytes([middle, low]));
            let Some(rest) = frames.get(FRAME_HEADER_BYTES + length..) else { return Self::Other };
            ending = if flags & END_STREAM_FLAG != 0 {
                Self::Complete
            } else if kind == HEADERS_TYPE || PARTIAL_FRAME_BYTES.contains(&length) {
                Self::Unfinished
            } else {
                Self::Other
            };
            frames = rest;
        }
        ending
    }
}

impl<S: AsyncWrite> From<S> for Connection<S> {
    fn from(stream: S) -> Self {
        Self { stream: BufWriter::with_capacity(BUFFER_BYTES, stream), has_yielded: false }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Connection<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, to)
    }
}

/// Deliberately keeps the default `is_write_vectored`, which returns false.
impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Ending::of(self.stream.buffer()) {
            Ending::Complete => self.has_yielded = false,
            Ending::Unfinished if !self.has_yielded => {
                self.has_yielded = true;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            Ending::Unfinished | Ending::Other => {}
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::v1::GetRequest;
    use flotilla_proto::v1::kv_client::KvClient;
    use futures::FutureExt as _;
    use hyper_util::rt::TokioIo;
    use tokio::io::AsyncWriteExt as _;
    use tokio::sync::mpsc;
    use tokio::task::JoinSet;
    use tonic::transport::{Endpoint, Uri};

    use super::*;

    /// A socket that reports each write, and never receives anything.
    #[derive(Clone)]
    struct Packets(mpsc::UnboundedSender<Vec<u8>>);

    impl AsyncRead for Packets {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Packets {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            Poll::Ready(self.0.send(bytes.to_vec()).map(|()| bytes.len()).map_err(io::Error::other))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn frame(kind: u8, flags: u8, length: u16) -> Vec<u8> {
        let [high, low] = length.to_be_bytes();
        [vec![0, high, low, kind, flags, 0, 0, 0, 1], vec![0; usize::from(length)]].concat()
    }

    #[tokio::test]
    async fn unary_request_takes_one_packet() {
        let (sender, mut packets) = mpsc::unbounded_channel();
        let socket = Packets(sender);
        let connect = move |_: Uri| {
            let connection = TokioIo::new(Connection::from(socket.clone()));
            std::future::ready(Ok::<_, io::Error>(connection))
        };
        let channel = Endpoint::from_static("http://node").connect_with_connector_lazy(tower::service_fn(connect));
        let mut requests = JoinSet::new();
        // The first request shares its packets with the handshake.
        for (key, packets_max) in [("first key", usize::MAX), ("second key", 1)] {
            let (mut kv, get) = (KvClient::new(channel.clone()), GetRequest { key: key.into(), ..Default::default() });
            requests.spawn(async move { kv.get(get).await.is_ok() });
            let mut count = 1;
            while !String::from_utf8_lossy(&packets.recv().await.unwrap()).contains(key) {
                count += 1;
            }
            assert!(count <= packets_max, "{count}");
        }
    }

    #[test]
    fn flush_yields_once_in_the_middle_of_a_message() {
        let (sender, mut packets) = mpsc::unbounded_channel();
        let mut connection = Connection::from(Packets(sender));
        let mut is_sent = |frames: &[u8]| {
            connection.write_all(frames).now_or_never().unwrap().unwrap();
            let is_flushed = connection.flush().now_or_never().is_some();
            is_flushed && packets.try_recv().is_ok()
        };
        let (headers, trailers) = (frame(HEADERS_TYPE, 0, 20), frame(HEADERS_TYPE, END_STREAM_FLAG, 5));
        assert!(is_sent(&[headers.clone(), frame(0, 0, 100), trailers.clone()].concat()));
        assert!(is_sent(&frame(0, 0, 100)) && is_sent(&frame(0, 0, 16_384)));
        for unfinished in [headers, frame(0, 0, 5000)] {
            assert!(!is_sent(&unfinished));
            assert!(is_sent(&unfinished) && is_sent(&unfinished), "no message has ended since the yield");
            assert!(is_sent(&trailers));
        }
    }
}
