//! Counts the memory of large requests that are still being received, and ends requests that stall.
//!
//! tonic buffers a whole message before its handler runs, so the handlers' checks come too late for this memory. A
//! request body therefore reserves the length that each gRPC prefix announces, and fails before the rest is read if
//! that does not fit. It cannot wait instead: waiting streams would use up the connection's flow-control window, and
//! block the streams that hold the memory.
//!
//! A client stream may be idle between messages for any time. Within a message, and until the end of any other request,
//! the client must send [`PIECE_BYTES`] per stall timeout.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use flotilla_client::progress::PIECE_BYTES;
use hyper::Request;
use hyper::body::{Body, Frame};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::codegen::StdError;

use super::{Buffers, Level, Reservation, SMALL_BYTES, exhausted, stalled};

/// A gRPC message begins with a compression flag and its length, as a big-endian `u32`.
pub(super) const PREFIX_BYTES: usize = 5;

/// Returns whether the RPC at `path` has a stream of requests.
pub(super) fn is_client_stream(path: &str) -> bool {
    matches!(path.rsplit_once('/'), Some((_, "Stream" | "Txn" | "ServerReflectionInfo")))
}

/// A request body that fails with `OVERLOADED` if there is no memory for a message, and with `STALLED` if the client
/// stops sending.
pub(crate) struct RequestBody<B> {
    body: B,
    is_stream: bool,
    message_bytes_max: usize,
    /// Covers the current message. A single request keeps it until the body is dropped, just before the handler runs.
    memory: Reservation,
    prefix: [u8; PREFIX_BYTES],
    /// The number of bytes of `prefix` that have arrived. It is zero between messages.
    prefix_read: usize,
    /// The number of bytes that are missing from the current message, once its prefix is complete.
    missing: usize,
    /// The start of the wait for the next piece, and the number of bytes that have arrived since.
    waiting: Option<(Instant, usize)>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<B> RequestBody<B> {
    /// Wraps the body of `request`, whose service rejects messages above `message_bytes_max` without reading them.
    pub(crate) fn wrap(request: Request<B>, buffers: &Buffers, message_bytes_max: usize) -> Request<Self> {
        let is_stream = is_client_stream(request.uri().path());
        request.map(|body| Self {
            body,
            is_stream,
            message_bytes_max,
            memory: buffers.reservation(),
            prefix: [0; PREFIX_BYTES],
            prefix_read: 0,
            missing: 0,
            waiting: None,
            timer: None,
        })
    }

    /// Follows the message boundaries in `data`, and reserves the length of each large message.
    fn inspect(&mut self, mut data: &[u8]) -> Result<(), Status> {
        let waiting = self.waiting.map(|(since, arrived)| (since, arrived + data.len()));
        self.waiting = waiting.filter(|(_, arrived)| *arrived < PIECE_BYTES);
        while !data.is_empty() {
            if self.prefix_read < PREFIX_BYTES {
                let (part, rest) = data.split_at(data.len().min(PREFIX_BYTES - self.prefix_read));
                self.prefix[self.prefix_read..][..part.len()].copy_from_slice(part);
                (self.prefix_read, data) = (self.prefix_read + part.len(), rest);
                if self.prefix_read < PREFIX_BYTES {
                    break;
                }
                let [_, length @ ..] = self.prefix;
                self.missing = u32::from_be_bytes(length) as usize;
                let is_large = (SMALL_BYTES..=self.message_bytes_max).contains(&self.missing);
                if is_large && !self.memory.try_grow(self.missing, Level::Full) {
                    return Err(exhausted());
                }
            }
            let count = data.len().min(self.missing);
            (self.missing, data) = (self.missing - count, &data[count..]);
            if self.missing == 0 {
                self.prefix_read = 0;
                if self.is_stream {
                    self.memory.resize(0);
                    self.waiting = None;
                }
            }
        }
        Ok(())
    }

    /// Returns an error once the client has stalled. Call it while no data is available.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        if self.is_stream && self.prefix_read == 0 {
            return Poll::Pending;
        }
        let buffers = &self.memory.buffers;
        let (since, _) = *self.waiting.get_or_insert_with(|| (Instant::now(), 0));
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(buffers.check_interval())));
        loop {
            ready!(timer.as_mut().poll(context));
            let timeout = if self.memory.bytes > 0 { buffers.stall_timeout() } else { buffers.0.stall_timeout };
            if since.elapsed() >= timeout {
                return Poll::Ready(stalled("sending its request", timeout, buffers));
            }
            timer.set(sleep(buffers.check_interval()));
        }
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> Body for RequestBody<B> {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            return self.poll_stall(context).map(|status| Some(Err(status.into())));
        };
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(Into::<StdError>::into)?;
            if let Some(data) = frame.data_ref() {
                self.inspect(data)?;
            }
            Ok(frame)
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn body(path: &str, buffers: &Buffers) -> RequestBody<()> {
        RequestBody::wrap(Request::post(path).body(()).unwrap(), buffers, 17 << 20).into_body()
    }

    #[test]
    fn announced_length_is_reserved_until_the_body_is_dropped() {
        let buffers = Buffers::new(20 << 20, Duration::from_secs(60));
        let receive = |length: u32| {
            let ([first, rest @ ..], mut body) = (length.to_be_bytes(), body("/Kv/Put", &buffers));
            body.inspect(&[0, first]).and_then(|()| body.inspect(&rest))?;
            body.inspect(b"the message").map(|()| body)
        };
        let (first, _second) = (receive(12 << 20).unwrap(), receive(8 << 20).unwrap());
        assert_eq!(receive(1 << 20).err().unwrap().code(), tonic::Code::ResourceExhausted);
        assert!(receive(100).is_ok(), "small requests are not affected");
        drop(first);
        assert!(receive(12 << 20).is_ok());
    }

    #[test]
    fn each_large_message_of_a_stream_is_reserved_until_it_is_complete() {
        let message = |length: u32| [&[0][..], &length.to_be_bytes(), &vec![7; length as usize]].concat();
        let sent = [message(0), message(10), message(100_000), message(3)].concat();
        let mut body = body("/Kv/Txn", &Buffers::new(20 << 20, Duration::from_secs(60)));
        let mut reserved: Vec<_> =
            sent.chunks(7).map(|data| body.inspect(data).map(|()| body.memory.bytes).unwrap()).collect();
        reserved.dedup();
        assert_eq!((reserved, body.prefix_read), (vec![0, 100_000, 0], 0));
    }
}
