//! Records the progress of RPCs.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};

use super::{ALLOWANCE_BYTES_MIN, PIECE_BYTES, Progress};

/// A [`Piece`] that is queued for this long counts as blocked by the network or by flow control.
const WAIT_MIN: Duration = Duration::from_millis(100);

/// A tonic channel that records the bytes of its RPCs in one [`Progress`]. Create one for each RPC.
#[derive(Debug, Clone)]
pub struct Channel {
    channel: tonic::transport::Channel,
    progress: Progress,
    /// Whether responses carry the progress, for [`Progress::of`].
    attaches_progress: bool,
}

impl Channel {
    /// Wraps `channel`, and records the bytes of the RPCs that use the wrapper in `progress`.
    #[must_use]
    pub const fn new(channel: tonic::transport::Channel, progress: Progress) -> Self {
        Self { channel, progress, attaches_progress: true }
    }

    /// Returns the channel for an RPC with one response, whose progress nobody needs once that has arrived.
    pub(crate) fn unary(self) -> Self {
        Self { attaches_progress: false, ..self }
    }

    /// Returns the progress of this channel's RPCs.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.progress.clone()
    }
}

impl Progress {
    /// Returns the progress of the RPC whose response a [`Channel`] has returned.
    pub(crate) fn of<T>(response: &tonic::Response<T>) -> Self {
        response.extensions().get().cloned().unwrap_or_default()
    }

    /// Wraps a body that is being received, and records the arrival of its frames.
    #[must_use]
    pub fn receiving(&self, body: Body) -> Body {
        Body::new(Receiving { body, progress: self.clone() })
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let request = request.map(|body| Body::new(Sending { body, rest: Bytes::new(), progress: self.progress() }));
        let (response, progress) = (self.channel.call(request), self.progress());
        let attaches_progress = self.attaches_progress;
        Box::pin(async move {
            let mut response = response.await?.map(|body| progress.receiving(body));
            if attaches_progress {
                response.extensions_mut().insert(progress);
            }
            Ok(response)
        })
    }
}

struct Receiving {
    body: Body,
    progress: Progress,
}

impl http_body::Body for Receiving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.progress.received();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// A request body that splits large messages into pieces.
struct Sending {
    body: Body,
    /// The part of the latest frame that has not been returned yet.
    rest: Bytes,
    progress: Progress,
}

impl http_body::Body for Sending {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else { return Poll::Ready(None) };
            match frame.into_data() {
                Ok(data) if data.len() < ALLOWANCE_BYTES_MIN => {
                    self.progress.sent(data.len(), false);
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Ok(data) => self.rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let length = self.rest.len().min(PIECE_BYTES);
        let piece =
            Piece { bytes: self.rest.split_to(length), queued_at: Instant::now(), progress: self.progress.clone() };
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }
}

/// A part of a message. h2 drops it when it has written it to the connection.
struct Piece {
    bytes: Bytes,
    queued_at: Instant,
    progress: Progress,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.progress.sent(self.bytes.len(), self.queued_at.elapsed() >= WAIT_MIN);
    }
}
