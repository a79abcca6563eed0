//! Bounds the memory of large requests that are still being received.
//!
//! tonic buffers a whole message before its handler runs, so the handlers' checks come too late for this memory. The
//! body of a unary request therefore reserves the length that its gRPC prefix announces, and the request is rejected
//! before the rest is read if that does not fit. It cannot wait instead: waiting streams would use up the connection's
//! flow-control window, and block the streams that hold the memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::Request;
use hyper::body::{Body, Frame};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::codegen::StdError;

use super::{AdmissionConfig, RETRY_AFTER};
use crate::rpc::status::overloaded;

/// A gRPC message begins with a compression flag and its length, as a big-endian `u32`.
const PREFIX_BYTES: usize = 5;
/// Smaller messages need no reservation, because they arrive in a few frames and are decoded at once.
const RESERVED_BYTES_MIN: u32 = 64 << 10;
/// Maximum time for which one message holds its reservation, so that a stalled client cannot keep it.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The memory for requests that are being received. Clones share it.
#[derive(Clone)]
pub(crate) struct ReceiveMemory {
    /// One permit stands for one byte.
    bytes: Arc<Semaphore>,
    message_bytes_max: usize,
}

impl ReceiveMemory {
    /// Creates as much memory as writes in flight may hold, but enough for the largest message.
    pub(crate) fn new(config: &AdmissionConfig) -> Self {
        let message_bytes_max = config.limits.message_bytes();
        let bytes = config.in_flight_bytes_max.clamp(message_bytes_max, Semaphore::MAX_PERMITS);
        Self { bytes: Arc::new(Semaphore::new(bytes)), message_bytes_max }
    }

    /// Wraps the body of a `Kv` request. Its reservation ends when it is dropped, which is before the handler runs.
    pub(crate) fn limit<B>(&self, request: Request<B>) -> Request<LimitedBody<B>> {
        // The body of a client stream lives as long as the stream, so it counts as having no prefix left to read.
        let is_stream = matches!(request.uri().path().rsplit_once('/'), Some((_, "Stream" | "Txn")));
        let (memory, prefix_read) = (self.clone(), if is_stream { PREFIX_BYTES } else { 0 });
        request.map(|body| LimitedBody { body, memory, prefix: [0; PREFIX_BYTES], prefix_read, reserved: None })
    }
}

/// A request body that fails with `OVERLOADED` if there is no memory for its message.
pub(crate) struct LimitedBody<B> {
    body: B,
    memory: ReceiveMemory,
    prefix: [u8; PREFIX_BYTES],
    prefix_read: usize,
    /// The reservation, and the timer that ends it.
    reserved: Option<(OwnedSemaphorePermit, Pin<Box<Sleep>>)>,
}

impl<B> LimitedBody<B> {
    /// Reads the prefix, which may span several frames, and reserves the message's length once it is complete.
    fn inspect(&mut self, data: &[u8]) -> Result<(), Status> {
        let count = data.len().min(PREFIX_BYTES - self.prefix_read);
        self.prefix[self.prefix_read..][..count].copy_from_slice(&data[..count]);
        self.prefix_read += count;
        let [_, length @ ..] = self.prefix;
        let length = u32::from_be_bytes(length);
        // tonic rejects a message above the size limit without reading it.
        let is_large = length >= RESERVED_BYTES_MIN && length as usize <= self.memory.message_bytes_max;
        if count > 0 && self.prefix_read == PREFIX_BYTES && is_large {
            let permit = Arc::clone(&self.memory.bytes).try_acquire_many_owned(length);
            let full = |_| overloaded("too many large requests are being received (--request-memory)", RETRY_AFTER);
            self.reserved = Some((permit.map_err(full)?, Box::pin(sleep(RECEIVE_TIMEOUT))));
        }
        Ok(())
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> Body for LimitedBody<B> {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        if self.reserved.as_mut().is_some_and(|(_, timer)| timer.as_mut().poll(context).is_ready()) {
            let message = format!("the request was not received within {RECEIVE_TIMEOUT:?}");
            return Poll::Ready(Some(Err(Status::deadline_exceeded(message).into())));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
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
    use super::*;

    #[tokio::test]
    async fn announced_length_is_reserved_until_the_body_is_dropped() {
        let memory =
            ReceiveMemory::new(&AdmissionConfig { in_flight_bytes_max: 20 << 20, ..AdmissionConfig::default() });
        let receive = |length: u32| {
            let ([first, rest @ ..], mut body) = (length.to_be_bytes(), memory.limit(Request::new(())).into_body());
            body.inspect(&[0, first]).and_then(|()| body.inspect(&rest))?;
            body.inspect(b"the message").map(|()| body)
        };
        let (first, _second) = (receive(12 << 20).unwrap(), receive(8 << 20).unwrap());
        assert_eq!(receive(1 << 20).err().unwrap().code(), tonic::Code::ResourceExhausted);
        assert!(receive(100).is_ok(), "small requests are not affected");
        drop(first);
        assert!(receive(12 << 20).is_ok());
    }
}
