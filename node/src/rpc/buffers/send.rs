//! Counts the memory of encoded responses until it is in the kernel, and ends responses that the client does not read.
//!
//! ```text
//!  handler ─► tonic encodes a message ─► Source ─► pieces ─► hyper and h2 ─► socket
//!             └──────── freed when the stream stalls ──┘     └ freed when they are written
//! ```
//!
//! Data that hyper has accepted cannot be taken back, and hyper does not poll a body for which the client grants no
//! flow-control window. A body therefore hands over copies of one piece at a time, and keeps everything else where the
//! connection's [`Responses::supervise`] can drop it. Dropping it also cancels the handler. If the client reads again,
//! it receives the remaining pieces and then the status `STALLED`.
//!
//! The few pieces of a stalled stream are *abandoned*. If these fill a quarter of the pool, the connections that have
//! the most of them are closed.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use flotilla_client::progress::PIECE_BYTES;
use flotilla_types::budget::Consumer;
use futures::task::AtomicWaker;
use hyper::Response;
use hyper::body::{Body as _, Frame};
use parking_lot::Mutex;
use slab::Slab;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;

use super::{ClientMemory, ConnectionMemory, Reservation, Rpc, SMALL_BYTES, response_dropped, unbuffered};

/// The memory that a queued piece needs besides its data, including its share of the stream's state.
const PIECE_OVERHEAD_BYTES: usize = 1 << 10;

/// An HTTP extension of a response that describes the memory which its handler has reserved. Without one, a large
/// message is dropped if the pool is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reserved {
    /// The handler reserves memory for each message until it is encoded.
    UntilEncoded,
    /// The handler reserves memory for its largest message until the response is dropped.
    UntilDropped,
}

/// An HTTP extension of a response whose frames must not be divided into pieces. A frame that is not written within the
/// stall timeout then ends the response, even if the client is reading it.
#[derive(Clone, Copy)]
pub(crate) struct WholeFrames;

/// The encoded messages of a response, for a caller that sends them in another format.
pub(crate) struct Encoded(Source);

impl Encoded {
    /// Takes the body of `response`. The body that replaces it must hold no more than one frame of its own. Returns
    /// `None` if the request was rejected before it was charged to a user.
    pub(crate) fn take(response: &mut Response<Body>) -> Option<Self> {
        let memory = response.extensions().get::<Arc<Rpc>>()?.memory.reservation();
        let may_idle = unbuffered::install_body(response);
        let reserved = response.extensions_mut().insert(Reserved::UntilDropped);
        let body = std::mem::replace(response.body_mut(), Body::empty());
        Some(Self(Source { body, rest: Bytes::new(), memory, reserved, may_idle, is_whole: true, _rpc: None }))
    }

    /// Returns the next frame. Its memory is counted until the next call.
    pub(crate) fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_piece(context)
    }
}

/// A response with the RPC to whose user its memory is charged.
pub struct RpcResponse {
    pub(crate) response: Response<Body>,
    /// `None` charges the node.
    pub(crate) rpc: Option<Arc<Rpc>>,
}

/// Takes the RPC from the extensions, in which it can pass through other layers at the cost of three allocations.
impl From<Response<Body>> for RpcResponse {
    fn from(mut response: Response<Body>) -> Self {
        Self { rpc: response.extensions_mut().remove(), response }
    }
}

/// The responses of one connection that have not been written completely.
pub(crate) struct Responses {
    connection: Arc<ConnectionMemory>,
    deliveries: Mutex<Slab<Weak<Delivery>>>,
}

impl Responses {
    pub(crate) fn new(connection: Arc<ConnectionMemory>) -> Arc<Self> {
        Arc::new(Self { connection, deliveries: Mutex::default() })
    }

    /// Puts a response under supervision.
    pub(crate) fn track(self: Arc<Self>, RpcResponse { mut response, rpc }: RpcResponse) -> Response<Body> {
        let may_idle = unbuffered::install_body(&mut response);
        if response.body().is_end_stream() {
            return response;
        }
        let reserved = response.extensions().get().copied();
        let is_whole = response.extensions().get::<WholeFrames>().is_some();
        let client = rpc.as_ref().map_or_else(|| self.connection.client(&Consumer::Node), |rpc| rpc.memory.clone());
        response.map(|body| {
            let memory = client.reservation();
            let source = Source { body, rest: Bytes::new(), memory, reserved, may_idle, is_whole, _rpc: rpc };
            let delivery = Arc::new_cyclic(|delivery| {
                let key = self.deliveries.lock().insert(Weak::clone(delivery));
                let queued = Mutex::new(Queued { memory: client.reservation(), moved_at: None });
                let (source, waker) = (Mutex::new(Ok(source)), AtomicWaker::new());
                Delivery { key, responses: self, source, queued, waker, client }
            });
            Body::new(ResponseBody(delivery))
        })
    }

    /// Ends the responses that stall. Returns if the connection must be closed to free its abandoned pieces.
    pub(crate) async fn supervise(&self) {
        let buffers = &self.connection.buffers;
        let mut share = AbandonedShare { total: &buffers.0.abandoned, bytes: 0 };
        loop {
            sleep(buffers.check_interval()).await;
            let deliveries: Vec<_> = self.deliveries.lock().iter().filter_map(|(_, entry)| entry.upgrade()).collect();
            // Ending a response can end the shortage, so all of them are judged first.
            let stalled: Vec<_> =
                deliveries.into_iter().filter_map(|delivery| Some((delivery.stall()?, delivery))).collect();
            let mut abandoned = 0;
            for ((bytes, timeout), delivery) in stalled {
                delivery.end(|| Some(delivery.client.stalled("reading responses", timeout)));
                delivery.waker.wake();
                abandoned += bytes;
            }
            let (total, connections) = share.set(abandoned);
            if total > buffers.0.limits.network_bytes / 4 && abandoned * connections >= total {
                return;
            }
        }
    }
}

/// The size of all abandoned pieces, and the number of connections that have any.
#[derive(Default)]
pub(super) struct Abandoned(Mutex<(usize, usize)>);

/// One connection's part of [`Abandoned`].
struct AbandonedShare<'a> {
    total: &'a Abandoned,
    bytes: usize,
}

impl AbandonedShare<'_> {
    /// Updates this part, and returns the new totals.
    fn set(&mut self, bytes: usize) -> (usize, usize) {
        let (before, mut total) = (std::mem::replace(&mut self.bytes, bytes), self.total.0.lock());
        *total = (total.0 + bytes - before, total.1 + usize::from(bytes > 0) - usize::from(before > 0));
        *total
    }
}

impl Drop for AbandonedShare<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// One response, which its body, its pieces and the supervisor share.
///
/// h2 drops pieces while it holds its own lock, and a handler may take that lock when it is polled or dropped. A piece
/// must therefore neither lock `source` nor drop it.
struct Delivery {
    responses: Arc<Responses>,
    client: ClientMemory,
    /// The index in `Responses::deliveries`.
    key: usize,
    /// After the response has ended, the status that remains to be sent.
    source: Mutex<Result<Source, Option<Status>>>,
    queued: Mutex<Queued>,
    /// Wakes hyper when the supervisor ends the response.
    waker: AtomicWaker,
}

/// The pieces that hyper holds.
struct Queued {
    memory: Reservation,
    /// When a piece was last written, or was queued while there was no other. `None` while there is none.
    moved_at: Option<Instant>,
}

impl Delivery {
    /// Returns the size of the queued pieces and the timeout that they have exceeded, if the client has stalled.
    fn stall(&self) -> Option<(usize, Duration)> {
        let queued = self.queued.lock();
        let (bytes, timeout) = (queued.memory.bytes(), queued.memory.stall_timeout());
        (queued.moved_at?.elapsed() >= timeout).then_some((bytes, timeout))
    }

    /// Drops the source and replaces it with `status`, unless that has been done before.
    fn end(&self, status: impl FnOnce() -> Option<Status>) {
        let mut source = self.source.lock();
        if source.is_ok() {
            *source = Err(status());
        }
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.responses.deliveries.lock().remove(self.key);
    }
}

/// The part of a response that hyper has not seen yet.
struct Source {
    body: Body,
    /// The remainder of the latest frame of `body`.
    rest: Bytes,
    /// Covers tonic's encoding buffer, which stays as large as the largest message.
    memory: Reservation,
    reserved: Option<Reserved>,
    /// Whether the body holds no memory between two messages. If so, only `rest` is reserved.
    may_idle: bool,
    /// Whether each frame of `body` is one piece.
    is_whole: bool,
    _rpc: Option<Arc<Rpc>>,
}

impl Source {
    /// Returns a copy of the next piece, or the trailers. A slice would keep the whole message in memory.
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.rest.is_empty() {
            if self.may_idle {
                self.memory.resize(0);
            }
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else { return Poll::Ready(None) };
            self.rest = match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            };
            let bytes = self.rest.len();
            if self.reserved.is_none() && bytes > SMALL_BYTES && !self.memory.try_hold_outcome(bytes) {
                return Poll::Ready(Some(Err(response_dropped())));
            }
            if self.reserved != Some(Reserved::UntilDropped) && bytes > PIECE_BYTES {
                self.memory.resize(bytes.max(self.memory.bytes()));
            }
        }
        if self.is_whole {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.rest)))));
        }
        let piece = Bytes::copy_from_slice(&self.rest[..self.rest.len().min(PIECE_BYTES)]);
        self.rest.advance(piece.len());
        if self.rest.is_empty() {
            // Lets tonic reuse its buffer.
            self.rest = Bytes::new();
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

struct ResponseBody(Arc<Delivery>);

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.waker.register(context.waker());
        let frame = match &mut *self.0.source.lock() {
            Ok(source) => ready!(source.poll_piece(context)),
            Err(status) => status.take().map(Err),
        };
        Poll::Ready(frame.map(|frame| match frame {
            Ok(frame) => Ok(frame.map_data(|bytes| Bytes::from_owner(Piece::new(bytes, Arc::clone(&self.0))))),
            // An error would make hyper reset the stream, and the client would receive no reason.
            Err(status) => {
                let mut trailers = hyper::HeaderMap::new();
                status.add_header(&mut trailers)?;
                Ok(Frame::trailers(trailers))
            }
        }))
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.0.end(|| None);
    }
}

/// A part of a response. h2 drops it when it has written it to the connection, or when the stream is reset.
struct Piece {
    bytes: Bytes,
    delivery: Arc<Delivery>,
}

impl Piece {
    fn new(bytes: Bytes, delivery: Arc<Delivery>) -> Self {
        let mut queued = delivery.queued.lock();
        let before = queued.memory.bytes();
        queued.moved_at.get_or_insert_with(Instant::now);
        queued.memory.resize(before + bytes.len() + PIECE_OVERHEAD_BYTES);
        drop(queued);
        Self { bytes, delivery }
    }
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        let mut queued = self.delivery.queued.lock();
        let after = queued.memory.bytes() - self.bytes.len() - PIECE_OVERHEAD_BYTES;
        queued.memory.resize(after);
        queued.moved_at = (after > 0).then(Instant::now);
    }
}
