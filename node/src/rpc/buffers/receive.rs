//! Receives the requests of every RPC on the client port, counts their memory, and ends those that stall.
//!
//! tonic allocates the length that a prefix announces, decodes a message whatever that takes, and keeps its largest
//! buffer for as long as a stream is open. A [`Receiver`] therefore assembles each message itself. It counts the bytes
//! that have arrived in `network_buffers`, and the complete message with its decoded size in `requests`. A single
//! request is then passed on to tonic ([`RequestBody`]). A stream of requests bypasses tonic: its handler must read
//! [`Messages`] instead of the `Streaming` that it is given, which is empty.
//!
//! A message for which there is no memory fails its RPC. It cannot wait instead: waiting streams would use up the
//! connection's flow-control window, and block the streams that hold the memory. HTTP/1 has one request on a
//! connection, so a large one waits before it is read ([`RequestBody::wait_for_upload`]).
//!
//! While a handler does not read its stream, h2 buffers up to one flow-control window of it. The handler must call
//! [`Messages::pause`] then, which counts that window as soon as any data is waiting.
//!
//! The body of a request with a [`Transcoder`] is counted and supervised in the same way, and each of its messages is
//! converted once it is complete.
//!
//! A client stream may be idle between messages for any time. Within a message, and until the end of any other request,
//! the client must send [`PIECE_BYTES`] per stall timeout.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::progress::PIECE_BYTES;
use flotilla_proto::reason::Reason;
use flotilla_types::budget::{self, Consumer};
use futures::Stream;
use hyper::body::{Body as _, Frame, Incoming};
use hyper::{Request, Version};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Code, Status};

use super::connection::evicted;
use super::decoded::{Method, Rejected};
use super::{ClientMemory, Reservation, Rpc, TINY_REQUEST_BYTES, exhausted};
use crate::rpc::STREAM_WINDOW;
use crate::rpc::status::{error_status, internal};

/// A gRPC message begins with a compression flag and its length, as a big-endian `u32`.
pub(super) const PREFIX_BYTES: usize = 5;
/// Maximum size of a message without credentials, and of one for the health or reflection service.
const OPEN_MESSAGE_BYTES_MAX: usize = 16 << 10;
/// Maximum memory that decoding one message may allocate, in bytes. That is enough for about 25,000 operations.
const DECODED_BYTES_MAX: usize = 16 << 20;

/// A complete message.
pub(crate) struct Decoded<M> {
    pub(crate) message: M,
    /// The memory that the message needs, encoded and decoded.
    pub(crate) bytes: usize,
    /// Covers `bytes`, unless the message is tiny. It must be kept for as long as any part of the message.
    pub(crate) memory: Option<Reservation>,
    /// False if the user's share of `requests` is used up, so that the message stays in `network_buffers`.
    pub(crate) is_admitted: bool,
}

/// Converts the body of a request from another format into protobuf messages.
pub(crate) trait Transcoder: Send {
    /// Consumes `input` up to the end of a message. Returns the part that belongs to the message, and whether it is the
    /// last. Fails if the message is too large.
    fn split(&mut self, input: &mut Bytes) -> Result<(Bytes, bool), Status>;

    /// Appends the protobuf encoding of the complete `text` to `message`.
    fn convert(&self, text: &[u8], message: &mut Vec<u8>) -> Result<(), Status>;

    /// Records that the body has ended between two messages. Returns whether it stands for one message without fields.
    fn end(&mut self) -> bool;

    fn has_ended(&self) -> bool;
}

/// The HTTP extension of a request whose body is not gRPC.
pub(crate) type SharedTranscoder = Arc<Mutex<dyn Transcoder>>;

/// Splits the body of a request into messages.
struct Receiver<B = Incoming> {
    body: B,
    rpc: Arc<Rpc>,
    /// `None` for the health and reflection services, whose requests have no repeated fields.
    method: Option<Method>,
    is_stream: bool,
    message_bytes_max: usize,
    transcoder: Option<SharedTranscoder>,
    /// The rest of the latest frame of `body`.
    input: Bytes,
    /// The incomplete message with its prefix, and its memory.
    partial: Vec<u8>,
    memory: Reservation,
    /// Covers the data that h2 may hold, from a pause until the stream has been read to its last frame.
    window: Option<Reservation>,
    /// The start of the wait for the next piece, and the number of bytes that have arrived since.
    waiting: Option<(Instant, usize)>,
    timer: Option<Pin<Box<Sleep>>>,
    evicted: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Whether this stream counts in `Usage::unread_streams`.
    is_unread: bool,
}

impl<B> Receiver<B> {
    fn new(path: &str, body: B, rpc: Arc<Rpc>) -> Self {
        let (method, memory) = (Method::at(path), &rpc.memory);
        let is_open = method.is_none() || matches!(memory.consumer(), Consumer::Unauthenticated(_));
        Self {
            body,
            method,
            is_stream: method.map_or_else(|| path.ends_with("/ServerReflectionInfo"), |method| method.is_stream),
            message_bytes_max: if is_open { OPEN_MESSAGE_BYTES_MAX } else { memory.pool().limits.message_bytes },
            transcoder: None,
            input: Bytes::new(),
            partial: Vec::new(),
            memory: memory.reservation(),
            window: None,
            waiting: None,
            timer: None,
            evicted: None,
            is_unread: false,
            rpc,
        }
    }

    /// Returns the size of the message that begins with `data`, including its prefix, once that is complete.
    fn size(&self, data: &[u8]) -> Result<Option<usize>, Status> {
        let Some(&[is_compressed, a, b, c, d]) = data.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let (length, max) = (u32::from_be_bytes([a, b, c, d]) as usize, self.message_bytes_max);
        if is_compressed != 0 {
            return Err(Status::unimplemented("compressed messages are not supported"));
        }
        if length > max {
            return Err(Status::out_of_range(format!("message is too large: {length} bytes, the limit is {max}")));
        }
        Ok(Some(PREFIX_BYTES + length))
    }

    /// Consumes `input` up to the end of a message.
    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some(transcoder) = self.transcoder.clone() {
            return self.take_transcoded(&mut *transcoder.lock());
        }
        let is_whole = |size: &usize| *size <= self.input.len();
        if self.partial.is_empty()
            && let Some(size) = self.size(&self.input)?.filter(is_whole)
        {
            // A slice would keep h2's read buffer. tonic copies a single request itself.
            let message = self.input.split_to(size);
            return Ok(Some(if self.is_stream { Bytes::copy_from_slice(&message) } else { message }));
        }
        while !self.input.is_empty() {
            let size = self.size(&self.partial)?.unwrap_or(PREFIX_BYTES);
            let part = self.input.split_to(self.input.len().min(size - self.partial.len()));
            if !self.memory.append(&mut self.partial, &part, size) {
                return Err(exhausted());
            }
            if self.size(&self.partial)? == Some(self.partial.len()) {
                return Ok(Some(std::mem::take(&mut self.partial).into()));
            }
        }
        Ok(None)
    }

    /// Like [`Self::take_message`], for input in another format. `partial` then holds that input.
    fn take_transcoded(&mut self, transcoder: &mut dyn Transcoder) -> Result<Option<Bytes>, Status> {
        let (part, is_last) = transcoder.split(&mut self.input)?;
        let (length, max) = (self.partial.len() + part.len(), 2 * self.message_bytes_max);
        if length > max {
            return Err(Status::out_of_range(format!("message is too large: the limit is {max} bytes of text")));
        }
        if !self.memory.append(&mut self.partial, &part, if is_last { length } else { length.next_power_of_two() }) {
            return Err(exhausted());
        }
        if !is_last {
            return Ok(None);
        }
        let mut message = vec![0; PREFIX_BYTES];
        transcoder.convert(&std::mem::take(&mut self.partial), &mut message)?;
        let length = u32::try_from(message.len() - PREFIX_BYTES).unwrap_or(u32::MAX);
        message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        self.size(&message)?;
        message.shrink_to_fit();
        self.memory.resize(if message.len() > TINY_REQUEST_BYTES { message.len() } else { 0 });
        Ok(Some(message.into()))
    }

    /// Returns the message that the end of the body stands for, if there is one.
    fn take_last(&mut self) -> Result<Option<Decoded<Bytes>>, Status> {
        if !self.partial.is_empty() {
            return Err(truncated());
        }
        let is_implied = self.transcoder.as_ref().is_some_and(|transcoder| transcoder.lock().end());
        is_implied.then(|| self.admit(Bytes::from_static(&[0; PREFIX_BYTES]))).transpose()
    }

    /// Reserves the memory that a complete message needs from now on.
    fn admit(&mut self, message: Bytes) -> Result<Decoded<Bytes>, Status> {
        let decoded = self.method.map(|method| method.decoded_bytes(&message[PREFIX_BYTES..], DECODED_BYTES_MAX));
        let bytes = message.len() + decoded.transpose().map_err(rejection)?.unwrap_or(0);
        let admitted = |memory| Decoded { message, bytes, memory, is_admitted: true };
        if bytes <= TINY_REQUEST_BYTES {
            return Ok(admitted(None));
        }
        let client = &self.rpc.memory;
        let mut arrived = std::mem::replace(&mut self.memory, client.reservation());
        if client.0.usage.evicted.is_cancelled() {
            return Err(evicted());
        }
        match client.reserve_request(bytes) {
            Some(memory) => Ok(admitted(Some(memory))),
            // A stream need not end: its handler can reject single operations.
            None if self.is_stream && arrived.try_hold(bytes) => {
                Ok(Decoded { is_admitted: false, ..admitted(Some(arrived)) })
            }
            None => Err(exhausted()),
        }
    }

    /// Returns an error once the client has stalled or its connection is evicted. Call it while no data is available.
    fn poll_interrupted(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let client = &self.rpc.memory;
        // A single request often waits for its first frame, and holds nothing that is worth this allocation then.
        if self.is_stream || self.memory.bytes() > 0 {
            let listen = || Box::pin(client.0.usage.evicted.clone().cancelled_owned());
            if self.evicted.get_or_insert_with(listen).as_mut().poll(context).is_ready() {
                return Poll::Ready(evicted());
            }
        }
        if self.is_stream && self.partial.is_empty() {
            return Poll::Pending;
        }
        let (since, _) = *self.waiting.get_or_insert_with(|| (Instant::now(), 0));
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(client.check_interval())));
        loop {
            ready!(timer.as_mut().poll(context));
            let timeout = self.memory.stall_timeout();
            if since.elapsed() >= timeout {
                return Poll::Ready(client.stalled("sending its request", timeout));
            }
            timer.set(sleep(client.check_interval()));
        }
    }

    fn set_unread(&mut self, is_unread: bool) {
        let count = &self.rpc.memory.0.usage.unread_streams;
        match (std::mem::replace(&mut self.is_unread, is_unread), is_unread) {
            (false, true) => count.fetch_add(1, Ordering::Relaxed),
            (true, false) => count.fetch_sub(1, Ordering::Relaxed),
            _ => 0,
        };
    }
}

impl Receiver {
    /// Reserves a window if data is waiting, and otherwise wakes the task when some arrives. Returns false if the
    /// stream has ended.
    fn pause(&mut self, context: &mut Context<'_>) -> Result<bool, Status> {
        while self.window.is_none() {
            if !self.input.is_empty() {
                let mut window = self.rpc.memory.reservation();
                if !window.try_hold(STREAM_WINDOW as usize) {
                    return Err(exhausted());
                }
                self.window = Some(window);
                break;
            }
            match Pin::new(&mut self.body).poll_frame(context) {
                Poll::Pending => break,
                Poll::Ready(Some(Ok(frame))) => self.input = frame.into_data().unwrap_or_default(),
                Poll::Ready(Some(Err(error))) => return Err(Status::from_error(error.into())),
                Poll::Ready(None) => return if self.partial.is_empty() { Ok(false) } else { Err(truncated()) },
            }
            self.waiting = None;
        }
        Ok(true)
    }

    /// Returns the next message, with its prefix.
    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Decoded<Bytes>>, Status>> {
        if self.transcoder.as_ref().is_some_and(|transcoder| transcoder.lock().has_ended()) {
            return Poll::Ready(Ok(None));
        }
        loop {
            if let Some(message) = self.take_message()? {
                self.set_unread(self.is_stream);
                self.waiting = None;
                return Poll::Ready(self.admit(message).map(Some));
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
                self.set_unread(false);
                self.window = None;
                return self.poll_interrupted(context).map(Err);
            };
            let Some(frame) = frame.transpose().map_err(|error| Status::from_error(error.into()))? else {
                self.set_unread(false);
                return Poll::Ready(self.take_last());
            };
            self.input = frame.into_data().unwrap_or_default();
            let waiting = self.waiting.map(|(since, arrived)| (since, arrived + self.input.len()));
            self.waiting = waiting.filter(|(_, arrived)| *arrived < PIECE_BYTES);
        }
    }
}

impl<B> Drop for Receiver<B> {
    fn drop(&mut self) {
        self.set_unread(false);
    }
}

fn truncated() -> Status {
    error_status(Reason::Invalid, "the request ends in the middle of a message")
}

fn rejection(rejected: Rejected) -> Status {
    match rejected {
        Rejected::Malformed => error_status(Reason::Invalid, "cannot decode the request: it is not valid protobuf"),
        Rejected::TooLarge => {
            let text = format!(
                "the request would need more than {DECODED_BYTES_MAX} bytes of memory once decoded: send fewer \
                 operations, keys or other elements in one message"
            );
            error_status(Reason::TxnTooLarge, &text)
        }
    }
}

/// The body from which tonic reads a request. It has only complete messages for which there is memory.
pub(crate) struct RequestBody {
    /// `None` if the handler reads [`Messages`].
    receiver: Option<Receiver>,
    has_message: bool,
    is_http1: bool,
}

/// The HTTP extension that carries a stream of requests to its handler. An extension must be `Clone` and `Sync`.
#[derive(Clone)]
struct OwnReceiver(Arc<Mutex<Option<Receiver>>>);

impl RequestBody {
    /// Wraps the body of `request`, and adds `rpc` to its extensions.
    pub(crate) fn wrap(request: Request<Incoming>, rpc: Arc<Rpc>) -> Request<Self> {
        let (mut head, body) = request.into_parts();
        let mut receiver = Receiver::new(head.uri.path(), body, Arc::clone(&rpc));
        receiver.transcoder = head.extensions.remove();
        head.extensions.insert(rpc);
        let receiver = if receiver.method.is_some_and(|method| method.is_stream) {
            head.extensions.insert(OwnReceiver(Arc::new(Mutex::new(Some(receiver)))));
            None
        } else {
            Some(receiver)
        };
        let is_http1 = head.version < Version::HTTP_2;
        Request::from_parts(head, Self { receiver, has_message: false, is_http1 })
    }

    /// Waits until the user has few enough other large HTTP/1 requests, if this is one. Keep the result until the
    /// request has run. Fails with `OVERLOADED` after `timeout`.
    pub(crate) async fn wait_for_upload(&mut self, timeout: Duration) -> Result<Option<budget::Reservation>, Status> {
        let Some(receiver) = self.receiver.as_ref().filter(|_| self.is_http1) else { return Ok(None) };
        let (client, length) = (receiver.rpc.memory.clone(), receiver.body.size_hint().lower() as usize);
        if length <= TINY_REQUEST_BYTES || length > 2 * receiver.message_bytes_max {
            return Ok(None);
        }
        let share = client.pool().uploads.share(client.consumer());
        let bytes = length.min(share.pool_limit() / 2);
        let acquired = Box::pin(client.0.queues.uploads.wait(move || share.try_reserve(bytes).ok()));
        tokio::time::timeout(timeout, acquired).await.map(Some).map_err(|_| exhausted())
    }

    /// Reads a request that has one message to its end, for a handler that does not use tonic. Returns the message
    /// without its prefix, as a copy that does not keep h2's read buffer in memory.
    pub(crate) async fn single_message(&mut self) -> Result<Bytes, Status> {
        let mut message = None;
        while let Some(frame) = poll_fn(|context| Pin::new(&mut *self).poll_frame(context)).await {
            message = frame?.data_ref().map(|data| Bytes::copy_from_slice(&data[PREFIX_BYTES..]));
        }
        message.ok_or_else(|| error_status(Reason::Invalid, "the request has no message"))
    }
}

impl hyper::body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { receiver: Some(receiver), has_message, .. } = self.get_mut() else { return Poll::Ready(None) };
        let Some(Decoded { message, memory, .. }) = ready!(receiver.poll_message(context)?) else {
            return Poll::Ready(None);
        };
        if std::mem::replace(has_message, true) && !receiver.is_stream {
            return Poll::Ready(Some(Err(error_status(Reason::Invalid, "this RPC takes only one request message"))));
        }
        *receiver.rpc.request.lock() = memory;
        Poll::Ready(Some(Ok(Frame::data(message))))
    }
}

/// The decoded messages of an RPC that has a stream of requests. It ends after an error, and if the client cancels.
pub(crate) struct Messages<M> {
    receiver: Option<Receiver>,
    /// The error that has ended the stream during a pause, until it is returned.
    error: Option<Status>,
    pub(crate) memory: ClientMemory,
    message: PhantomData<fn() -> M>,
}

impl<M> Messages<M> {
    /// Takes the messages of `request`. Fails if they have been taken before, or did not pass the router.
    pub(crate) fn of(request: &tonic::Request<tonic::Streaming<M>>) -> Result<Self, Status> {
        Self::from_extensions(request.extensions())
    }

    /// Like [`Self::of`], for a handler that does not use tonic.
    pub(crate) fn from_extensions(extensions: &tonic::Extensions) -> Result<Self, Status> {
        let receiver = extensions.get::<OwnReceiver>().and_then(|own| own.0.lock().take());
        let receiver = receiver.ok_or_else(|| internal("a stream of requests has no receiver"))?;
        Ok(Self { memory: receiver.rpc.memory.clone(), receiver: Some(receiver), error: None, message: PhantomData })
    }

    /// Tells the memory watchdog that h2 may buffer data until the next read. For a handler that is not polled while
    /// its client does not read, and so cannot call [`Self::pause`].
    pub(crate) fn set_unread(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            receiver.set_unread(true);
        }
    }

    /// Counts the data that arrives while the handler does not read. Call it in each poll during that time. If the user
    /// has no memory for the data, it is discarded, and the next read fails with `OVERLOADED`.
    pub(crate) fn pause(&mut self, context: &mut Context<'_>) {
        let Some(receiver) = &mut self.receiver else { return };
        match receiver.pause(context) {
            Ok(true) => return,
            Ok(false) => {}
            Err(status) => self.error = Some(status).filter(|status| status.code() != Code::Cancelled),
        }
        self.receiver = None;
    }
}

impl<M: prost::Message + Default> Stream for Messages<M> {
    type Item = Result<Decoded<M>, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(status) = self.error.take() {
            return Poll::Ready(Some(Err(status)));
        }
        let Some(receiver) = &mut self.receiver else { return Poll::Ready(None) };
        let decode = |Decoded { message, bytes, memory, is_admitted }: Decoded<Bytes>| {
            let invalid = |error| error_status(Reason::Invalid, &format!("cannot decode the request: {error}"));
            let message = M::decode(message.slice(PREFIX_BYTES..)).map_err(invalid)?;
            Ok(Decoded { message, bytes, memory, is_admitted })
        };
        let next = ready!(receiver.poll_message(context)).transpose().map(|received| received.and_then(decode));
        if !matches!(next, Some(Ok(_))) {
            self.receiver = None;
        }
        Poll::Ready(next.filter(|next| !matches!(next, Err(status) if status.code() == Code::Cancelled)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::{AdmissionConfig, Buffers};

    const MIB: usize = 1 << 20;

    fn buffers() -> Buffers {
        AdmissionConfig { in_flight_bytes_max: 32 * MIB, ..AdmissionConfig::default() }
            .buffers(&budget::MemoryTotal::default())
    }

    fn receiver(buffers: &Buffers, method: &str, user: &str) -> Receiver<()> {
        let rpc = buffers.add_connection().begin_rpc(&Consumer::user(user, false)).unwrap();
        Receiver::new(&format!("/flotilla.v1.Kv/{method}"), (), rpc)
    }

    /// Returns a message that consists of an unknown field with `length` bytes.
    fn padding(length: usize) -> Bytes {
        let mut message = vec![0xfa, 0x7f];
        prost::encode_length_delimiter(length, &mut message).unwrap();
        message.resize(message.len() + length, 7);
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
    }

    fn feed(receiver: &mut Receiver<()>, data: Bytes) -> Result<Option<Decoded<Bytes>>, Status> {
        receiver.input = data;
        receiver.take_message()?.map(|message| receiver.admit(message)).transpose()
    }

    #[test]
    fn only_the_bytes_that_have_arrived_take_memory_from_the_share_of_their_user() {
        let (buffers, message) = (buffers(), padding(4 * MIB));
        let begin = |user, bytes: usize| {
            let mut receiver = receiver(&buffers, "Put", user);
            feed(&mut receiver, message.slice(..bytes)).map(|_| receiver).map_err(|status| status.code())
        };
        let _announced: Vec<_> = (0..90).map(|_| begin("alice", PREFIX_BYTES).unwrap()).collect();
        assert_eq!(buffers.0.network.used(), 0);
        let unfinished: Vec<_> = (0..5).map(|_| begin("alice", message.len() - 1).unwrap()).collect();
        assert_eq!(begin("alice", MIB).err(), Some(Code::ResourceExhausted));
        assert!(begin("bob", message.len() - 1).is_ok());
        drop(unfinished);
        assert_eq!(buffers.0.network.used(), 0);
    }

    #[test]
    fn messages_do_not_depend_on_their_frames() {
        let (buffers, messages) = (buffers(), [padding(0), Bytes::from_static(&[0; 5]), padding(10_000), padding(3)]);
        let sent = Bytes::from(messages.concat());
        for frame_bytes in [1, 7, 5000, sent.len()] {
            let (mut receiver, mut received) = (receiver(&buffers, "Txn", "alice"), Vec::new());
            for frame in sent.chunks(frame_bytes) {
                receiver.input = sent.slice_ref(frame);
                while let Some(message) = receiver.take_message().unwrap() {
                    received.push(receiver.admit(message).unwrap());
                }
            }
            assert!(received.iter().map(|decoded| &decoded.message).eq(&messages), "{frame_bytes}");
            assert_eq!((buffers.0.network.used(), buffers.0.requests.used()), (0, messages[2].len()));
        }
    }

    #[test]
    fn complete_messages_are_counted_until_they_are_dropped() {
        let (buffers, message) = (buffers(), padding(15 * MIB));
        let receive = |method| feed(&mut receiver(&buffers, method, "alice"), message.clone());
        let first = receive("Get").unwrap().unwrap();
        assert_eq!(receive("Get").err().unwrap().code(), Code::ResourceExhausted);
        let second = receive("Txn").unwrap().unwrap();
        assert!(first.is_admitted && !second.is_admitted);
        assert_eq!(receive("Txn").err().unwrap().code(), Code::ResourceExhausted);
        assert!(feed(&mut receiver(&buffers, "Get", "alice"), padding(100)).is_ok(), "tiny requests always pass");
        drop(first);
        assert!(receive("Get").is_ok());
    }
}
