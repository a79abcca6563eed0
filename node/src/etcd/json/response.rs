//! Converts a gRPC response into a JSON response.
//!
//! The first message or error decides the HTTP status, so the headers wait for it. A stream has one line for each
//! message, `{"result":…}`, and a last line `{"error":…}` if it fails.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use flotilla_client::progress::PIECE_BYTES;
use hyper::body::Frame;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use serde_json::json;
use tonic::body::Body;
use tonic::{Code, Status};

use super::writer::{Unsupported, Writer};
use crate::rpc::{Encoded, Rpc, WholeFrames};

pub(super) const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";
/// The size at which text is passed on, in bytes. The writer may exceed it by a field's name and a number.
const TEXT_PIECE_BYTES: usize = PIECE_BYTES - 128;
/// The same for a line of a stream over HTTP/1. Clients such as etcd3gw parse each HTTP chunk as one message.
const CHUNK_BYTES_MAX: usize = 8 << 20;

/// Returns a response whose body is `text`.
pub(super) fn complete(status: StatusCode, content_type: &'static str, text: String) -> Response<Body> {
    let length = HeaderValue::from(text.len());
    let mut response = Response::new(Body::new(text));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CONTENT_LENGTH, length);
    response
}

/// Returns the response to a request that has failed before its first message.
pub(super) fn error(status: &Status, is_stream: bool) -> Response<Body> {
    complete(http_status(status.code()), JSON, error_text(status, is_stream))
}

/// Formats an error with the fields of both etcd 3.5 and 3.6. The latter has only `code` and `message`.
fn error_text(status: &Status, is_stream: bool) -> String {
    let (code, message, http) = (status.code() as i32, json!(status.message()), http_status(status.code()));
    if !is_stream {
        return format!(r#"{{"error":{message},"code":{code},"message":{message}}}"#);
    }
    let (http_code, http_status) = (http.as_u16(), json!(http.canonical_reason()));
    let fields =
        format!(r#""grpc_code":{code},"http_code":{http_code},"message":{message},"http_status":{http_status}"#);
    format!("{{\"error\":{{{fields},\"code\":{code}}}}}\n")
}

/// Maps a gRPC code as version 1 of grpc-gateway does.
const fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}

fn failure(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

fn unconvertible() -> Status {
    Status::internal("the response cannot be converted to JSON; please report this as a bug")
}

/// Converts the response to a request for `method`, which is `None` if Flotilla does not implement it.
pub(super) async fn convert(
    mut response: Response<Body>,
    method: Option<&MethodDescriptor>,
    is_http1: bool,
) -> Response<Body> {
    let is_stream = method.is_some_and(MethodDescriptor::is_server_streaming);
    let rpc = response.extensions().get::<Arc<Rpc>>().cloned();
    let failed = move |status: Status| {
        let mut response = error(&status, is_stream);
        if let Some(rpc) = rpc {
            response.extensions_mut().insert(rpc);
        }
        response
    };
    if let Some(status) = failure(response.headers()) {
        return failed(status);
    }
    let (Some(method), Some(encoded)) = (method, Encoded::take(&mut response)) else {
        return failed(unconvertible());
    };
    let mut body = JsonBody {
        encoded: Some(encoded),
        frame: Bytes::new(),
        descriptor: method.output(),
        is_stream,
        piece_bytes: if is_stream && is_http1 { CHUNK_BYTES_MAX } else { TEXT_PIECE_BYTES },
        writer: None,
        first: None,
        must_yield: false,
    };
    body.first = match poll_fn(|context| body.poll_text(context)).await {
        Ok(first) => first,
        Err(status) => return failed(status),
    };
    response.headers_mut().clear();
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    if let Some(first) = body.first.as_ref().filter(|_| !is_stream && body.writer.is_none()) {
        response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(first.len()));
    }
    if is_stream && is_http1 {
        response.extensions_mut().insert(WholeFrames);
    }
    response.map(|_| Body::new(body))
}

struct JsonBody {
    /// `None` once the gRPC response has ended.
    encoded: Option<Encoded>,
    /// The messages of the latest frame that have not begun. tonic does not divide a message between frames.
    frame: Bytes,
    descriptor: MessageDescriptor,
    is_stream: bool,
    piece_bytes: usize,
    /// The message that has begun.
    writer: Option<Writer>,
    /// The piece that was written before the headers were sent.
    first: Option<String>,
    /// Makes the connection's task yield between the pieces of a message. A fast client would otherwise keep it busy.
    must_yield: bool,
}

impl JsonBody {
    /// Returns the next gRPC message, without its prefix.
    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        while self.frame.is_empty() {
            let Some(encoded) = &mut self.encoded else { return Poll::Ready(Ok(None)) };
            // Even an empty slice keeps its buffer, which is no longer counted.
            self.frame = Bytes::new();
            let status = match ready!(encoded.poll_frame(context)).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => {
                    self.frame = data;
                    continue;
                }
                Some(Ok(Err(trailers))) => trailers.trailers_ref().and_then(failure),
                Some(Err(status)) => Some(status).filter(|status| status.code() != Code::Ok),
                None => None,
            };
            self.encoded = None;
            return Poll::Ready(status.map_or(Ok(None), Err));
        }
        let length = self.frame.try_get_u8().and_then(|_is_compressed| self.frame.try_get_u32()).ok();
        let length = length.map(|length| length as usize).filter(|length| *length <= self.frame.len());
        Poll::Ready(length.map(|length| Some(self.frame.split_to(length))).ok_or_else(unconvertible))
    }

    /// Returns the next piece of text, which does not extend beyond the end of a message.
    fn poll_text(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<String>, Status>> {
        let mut text = String::new();
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => {
                let Some(message) = ready!(self.poll_message(context))? else { return Poll::Ready(Ok(None)) };
                text.reserve(self.piece_bytes.min(message.len() / 2 * 3 + 256));
                text.push_str(if self.is_stream { r#"{"result":"# } else { "" });
                Writer::new(self.descriptor.clone(), message, &mut text)
            }
        };
        if writer.write(&mut text, self.piece_bytes).map_err(|Unsupported| unconvertible())? {
            text.push_str(if self.is_stream { "}\n" } else { "" });
        } else {
            (self.writer, self.must_yield) = (Some(writer), true);
        }
        Poll::Ready(Ok(Some(text)))
    }
}

impl hyper::body::Body for JsonBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let body = self.get_mut();
        let text = match body.first.take() {
            Some(first) => Some(first),
            None if std::mem::take(&mut body.must_yield) => {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            None => ready!(body.poll_text(context)).unwrap_or_else(|status| {
                (body.encoded, body.frame) = (None, Bytes::new());
                body.is_stream.then(|| error_text(&status, true))
            }),
        };
        Poll::Ready(text.map(|text| Ok(Frame::data(Bytes::from(text)))))
    }
}
