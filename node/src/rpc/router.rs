//! All services behind one port. Requests for data are many and small, and go straight to their service; the library's way to the
//! others costs some microseconds each.

use std::convert::Infallible;

use flotilla_proto::v1::kv_server::{KvServer, SERVICE_NAME};
use futures::future::Either;
use hyper::body::Incoming;
use hyper::{Request, Response};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::service::Routes;

use super::kv::KvService;

/// See the module's page.
#[derive(Clone)]
pub struct GrpcRouter {
    pub(super) kv: KvServer<KvService>,
    pub(super) others: Routes,
}

fn is_for_data(path: &str) -> bool {
    path.strip_prefix('/').and_then(|path| path.strip_prefix(SERVICE_NAME)).is_some_and(|rest| rest.starts_with('/'))
}

type Answering = Either<BoxFuture<Response<Body>, Infallible>, <Routes as Service<Request<Incoming>>>::Future>;

impl GrpcRouter {
    /// Hands a request to its service. None of them ever has to get ready.
    pub(crate) fn answer(&self, request: Request<Incoming>) -> Answering {
        if is_for_data(request.uri().path()) {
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
    fn only_the_whole_name_counts() {
        assert!(is_for_data("/flotilla.v1.Kv/Put"));
        assert!(!is_for_data("/flotilla.v1.KvOther/Put"));
        assert!(!is_for_data("/flotilla.v1.Admin/Init"));
        assert!(!is_for_data("flotilla.v1.Kv/Put"));
    }
}
