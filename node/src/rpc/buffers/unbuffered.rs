//! Response streams that hold no memory between two messages.
//!
//! tonic encodes all messages of a stream into one buffer, which stays as large as the largest of them. One large value
//! that is sent to thousands of watchers would then remain in memory thousands of times. A response from
//! [`unbuffered_response`] therefore carries its own body, which encodes each message into a new allocation. send.rs
//! sends that body instead of tonic's.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures::future::ready;
use futures::stream::{self, BoxStream, Empty, Stream, StreamExt as _};
use hyper::body::Frame;
use hyper::header::CONTENT_TYPE;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Response, Status};

use super::receive::PREFIX_BYTES;
use super::{Reservation, Reserved};
use crate::rpc::status::internal;

/// The stream type that a service declares for a response from [`unbuffered_response`].
pub(crate) type Unbuffered<M> = Empty<Result<M, Status>>;

/// The HTTP extension that carries the body. An extension must be `Clone` and `Sync`.
#[derive(Clone)]
struct OwnBody(Arc<Mutex<Body>>);

/// Builds a response that sends `messages`. The caller counts or limits their memory until they are encoded.
pub(crate) fn unbuffered_response<M: Message + 'static>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Response<Unbuffered<M>> {
    // send.rs turns the first status into the trailers.
    let frames = messages.map(|message| encode(&message?)).chain(stream::once(ready(Err(Status::ok("")))));
    let mut response = Response::new(stream::empty());
    response.extensions_mut().insert(OwnBody(Arc::new(Mutex::new(Body::new(Frames(frames.boxed()))))));
    response.extensions_mut().insert(Reserved::UntilEncoded);
    response
}

/// Converts a response from [`unbuffered_response`], for a handler that does not use a tonic server.
pub(crate) fn into_http_response<M>(response: Response<Unbuffered<M>>) -> hyper::Response<Body> {
    let mut converted = http_response(Body::empty());
    *converted.extensions_mut() = response.into_parts().2;
    converted
}

/// Builds the response of an RPC that returns one message, for a handler that does not use a tonic server.
/// `memory` covers the message until it has been sent. Without it, a large one is dropped if the pool is full.
pub(crate) fn single_response(
    message: &impl Message,
    memory: Option<Reservation>,
) -> Result<hyper::Response<Body>, Status> {
    let (mut bytes, mut response) = (encode(message)?, http_response(Body::empty()));
    if let Some(mut memory) = memory {
        memory.resize(bytes.len());
        memory.attach_to(Some(&mut bytes));
        response.extensions_mut().insert(Reserved::UntilDropped);
    }
    *response.body_mut() = Body::new(Frames(stream::iter([Ok(bytes), Err(Status::ok(""))]).boxed()));
    Ok(response)
}

fn http_response(body: Body) -> hyper::Response<Body> {
    let mut response = hyper::Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Replaces the body of a response from [`unbuffered_response`] with its own. Returns false for any other response.
pub(super) fn install_body(response: &mut hyper::Response<Body>) -> bool {
    let Some(OwnBody(body)) = response.extensions_mut().remove() else { return false };
    std::mem::swap(response.body_mut(), &mut body.lock());
    true
}

/// Encodes an uncompressed gRPC message with its prefix.
fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).map_err(|_| internal("a response exceeds 4 GiB"))?);
    message.encode(&mut bytes).expect("a vector grows as needed");
    Ok(bytes.into())
}

struct Frames(BoxStream<'static, Result<Bytes, Status>>);

impl hyper::body::Body for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.poll_next_unpin(context).map_ok(Frame::data)
    }
}
