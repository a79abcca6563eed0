//! Measures the cost of gRPC alone, with a server that acknowledges puts without executing them.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::time::SystemTime;

use flotilla_proto::codec::SmallBuffers;
use flotilla_proto::v1;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::nanoseconds;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use hyper::body::Incoming;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::{Grpc, StreamingService, UnaryService};
use tonic::{Request, Response, Status, Streaming};

/// The codec that a node uses.
type Codec<Request, Response> = SmallBuffers<Response, Request>;

/// A service that returns success without doing any work.
#[derive(Clone, Copy)]
struct NoopService;

/// Handles one request. Runs on the same HTTP/2 server as a node's client port.
pub(super) async fn handle(request: http::Request<Incoming>) -> Result<http::Response<Body>, Infallible> {
    Ok(match request.uri().path() {
        "/flotilla.v1.Kv/Put" => Grpc::new(Codec::<v1::PutRequest, _>::default()).unary(NoopService, request).await,
        "/flotilla.v1.Kv/Stream" => {
            Grpc::new(Codec::<v1::StreamRequest, _>::default()).streaming(NoopService, request).await
        }
        // The SDK calls `Status` to read the cluster's time, and `Nodes` periodically to discover nodes.
        "/flotilla.v1.Admin/Status" => {
            Grpc::new(Codec::<v1::StatusRequest, _>::default()).unary(NoopService, request).await
        }
        "/flotilla.v1.Admin/Nodes" => {
            Grpc::new(Codec::<v1::NodesRequest, _>::default()).unary(NoopService, request).await
        }
        _ => Status::unimplemented("the microbenchmark server supports only puts").into_http(),
    })
}

impl UnaryService<v1::PutRequest> for NoopService {
    type Response = v1::PutResponse;
    type Future = Ready<Result<Response<v1::PutResponse>, Status>>;

    fn call(&mut self, _: Request<v1::PutRequest>) -> Self::Future {
        ready(Ok(Response::new(v1::PutResponse { timestamp: now() })))
    }
}

impl UnaryService<v1::StatusRequest> for NoopService {
    type Response = v1::StatusResponse;
    type Future = Ready<Result<Response<v1::StatusResponse>, Status>>;

    fn call(&mut self, _: Request<v1::StatusRequest>) -> Self::Future {
        ready(Ok(Response::new(v1::StatusResponse { timestamp: now(), ..v1::StatusResponse::default() })))
    }
}

impl UnaryService<v1::NodesRequest> for NoopService {
    type Response = v1::NodesResponse;
    type Future = Ready<Result<Response<v1::NodesResponse>, Status>>;

    fn call(&mut self, _: Request<v1::NodesRequest>) -> Self::Future {
        ready(Ok(Response::new(v1::NodesResponse::default())))
    }
}

impl StreamingService<v1::StreamRequest> for NoopService {
    type Response = v1::StreamResponse;
    type ResponseStream = BoxStream<'static, Result<v1::StreamResponse, Status>>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<v1::StreamRequest>>) -> Self::Future {
        let respond = |request: v1::StreamRequest| {
            let put = || Some(Reply::Put(v1::PutResponse { timestamp: now() }));
            let operations = request.operations.into_iter();
            let results =
                operations.map(|operation| v1::StreamResult { operation_id: operation.operation_id, reply: put() });
            v1::StreamResponse { results: results.collect(), leaders: Vec::new() }
        };
        ready(Ok(Response::new(request.into_inner().map_ok(respond).boxed())))
    }
}

fn now() -> Option<v1::Timestamp> {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Some(v1::Timestamp { wall: nanoseconds(since), logical: 0 })
}
