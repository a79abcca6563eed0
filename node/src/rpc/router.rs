//! Checks each request on the client port against its rule, and dispatches it to its gRPC service. `Kv` requests are
//! frequent and small, so they bypass tonic's router, which costs a few microseconds per request.

use std::convert::Infallible;
use std::sync::Arc;

use flotilla_proto::v1::kv_server::{KvServer, SERVICE_NAME};
use hyper::body::Incoming;
use hyper::{Request, Response};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::service::Routes;
use tonic::{Code, Status};
use tonic_types::StatusExt;
use tracing::Instrument as _;

use super::buffers::{Buffers, RequestBody};
use super::kv::KvService;
use super::status::denial_status;
use crate::auth::audit::Action;
use crate::auth::{Accepted, Authenticator};

/// The only way from the client port to the gRPC services. Cloning is cheap.
#[derive(Clone)]
pub struct GrpcRouter(Arc<Services>);

struct Services {
    authenticator: Authenticator,
    kv: KvServer<KvService>,
    others: Routes,
    buffers: Buffers,
    message_bytes_max: usize,
}

fn is_kv_path(path: &str) -> bool {
    path.strip_prefix('/').and_then(|path| path.strip_prefix(SERVICE_NAME)).is_some_and(|rest| rest.starts_with('/'))
}

impl GrpcRouter {
    pub(super) fn new(
        authenticator: Authenticator,
        kv: KvServer<KvService>,
        others: Routes,
        buffers: Buffers,
        message_bytes_max: usize,
    ) -> Self {
        Self(Arc::new(Services { authenticator, kv, others, buffers, message_bytes_max }))
    }

    /// Authenticates a request and dispatches it to its service. Skips `poll_ready`, because these services are always
    /// ready.
    pub(crate) fn dispatch(
        &self,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<Body>, Infallible>> + Send + use<> {
        let (services, checked) = (Arc::clone(&self.0), self.0.authenticator.check(request));
        async move {
            let Accepted { request, action } = match checked.await {
                Ok(accepted) => accepted,
                Err(denial) => return Ok(denial_status(&denial).into_http()),
            };
            // Only the paths of known RPCs get here, so the span has no text that a client chose.
            let span = tracing::debug_span!(target: "request", "rpc", path = request.uri().path());
            let request = RequestBody::wrap(request, &services.buffers, services.message_bytes_max);
            let response = if is_kv_path(request.uri().path()) {
                services.kv.clone().call(request).instrument(span).await?
            } else {
                services.others.clone().call(request).instrument(span).await?
            };
            if let Some(action) = action {
                audit_result(action, &response);
            }
            Ok(response)
        }
    }
}

/// Completes the audit of a request. A handler's error is in the headers, because such a response has no message.
fn audit_result(action: Action, response: &Response<Body>) {
    let Some(status) = Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok) else {
        return action.finish(Ok(()));
    };
    let reason = status.get_details_error_info().map_or_else(|| format!("{:?}", status.code()), |info| info.reason);
    action.finish(Err(&reason));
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
