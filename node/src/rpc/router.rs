//! Dispatches requests on the client port to the gRPC services. `Kv` requests are frequent and small, so they bypass
//! tonic's router, which costs a few microseconds per request.

use std::convert::Infallible;

use flotilla_proto::v1::kv_server::{KvServer, SERVICE_NAME};
use futures::future::Either;
use hyper::body::Incoming;
use hyper::{Request, Response};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::service::Routes;

use super::kv::KvService;

/// Sends `Kv` requests directly to their service, and all others through tonic's [`Routes`].
#[derive(Clone)]
pub struct GrpcRouter {
    pub(super) kv: KvServer<KvService>,
    pub(super) others: Routes,
}

fn is_kv_path(path: &str) -> bool {
    path.strip_prefix('/').and_then(|path| path.strip_prefix(SERVICE_NAME)).is_some_and(|rest| rest.starts_with('/'))
}

type ResponseFuture = Either<BoxFuture<Response<Body>, Infallible>, <Routes as Service<Request<Incoming>>>::Future>;

impl GrpcRouter {
    /// Dispatches a request to its service. Skips `poll_ready`, because these services are always ready.
    pub(crate) fn dispatch(&self, request: Request<Incoming>) -> ResponseFuture {
        if is_kv_path(request.uri().path()) {
            Either::Left(self.kv.clone().call(request))
        } else {
            Either::Right(self.others.clone().call(request))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_service_name_matches() {
        assert!(is_kv_path("/flotilla.v1.Kv/Put"));
        assert!(!is_kv_path("/flotilla.v1.KvOther/Put"));
        assert!(!is_kv_path("/flotilla.v1.Admin/Init"));
        assert!(!is_kv_path("flotilla.v1.Kv/Put"));
    }
}
