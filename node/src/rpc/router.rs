//! Checks each request on the client port against its rule, and dispatches it to its gRPC service. `Kv` requests are
//! frequent and small, so they bypass tonic's router, which costs a few microseconds per request.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::v1::kv_server::{KvServer, SERVICE_NAME};
use flotilla_system::auth::ROOT;
use flotilla_types::budget::Consumer;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Request, Response};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::service::Routes;
use tonic::{Code, Status};
use tonic_types::StatusExt;
use tracing::instrument::{Instrument as _, Instrumented};

use super::buffers::{ConnectionMemory, RequestBody, Rpc, RpcResponse};
use super::kv::KvService;
use super::status::{denial_status, internal, overloaded};
use crate::auth::audit::Action;
use crate::auth::{Authenticator, Principal};
use crate::listener::{ConnectionInfo, remote_host};
use crate::system::CatalogCache;

/// Retry delay suggested to a client that has too many connections.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The only way from the client port to the gRPC services. Cloning is cheap.
#[derive(Clone)]
pub struct GrpcRouter(Arc<Services>);

struct Services {
    authenticator: Authenticator,
    kv: KvServer<KvService>,
    others: Routes,
    catalog: Arc<CatalogCache>,
}

/// Charges a request, and its connection if that is new, to the shares of its user.
pub(crate) fn begin_rpc(request: &mut Request<Incoming>, catalog: &CatalogCache) -> Result<Arc<Rpc>, Status> {
    let extensions = request.extensions_mut();
    // The `Rpc` takes its place, so that the map of extensions need not grow.
    let memory = extensions.remove::<Arc<ConnectionMemory>>();
    let connection = extensions.get::<Arc<ConnectionInfo>>().zip(memory);
    let (info, memory) = connection.ok_or_else(|| internal("a request has no connection"))?;
    let of_user = |principal: &Principal| memory.consumer(principal.user(), principal.is_admin());
    let consumer = extensions.get::<Principal>().map_or_else(|| consumer_of(info, catalog), of_user);
    let full = |cause| overloaded(&format!("too many connections, {cause} (--connections-max)"), RETRY_AFTER);
    info.charge_to(&consumer).map_err(full)?;
    memory.begin_rpc(&consumer)
}

/// Returns the party to charge for a request that needs no credentials.
fn consumer_of(connection: &ConnectionInfo, catalog: &CatalogCache) -> Consumer {
    let subject = connection.certificate.as_ref().map(|certificate| certificate.subject.as_str());
    let name = if connection.secure { subject } else { Some(ROOT) };
    let user = name.and_then(|name| Some(Consumer::user(name, catalog.current().privileges(name)?.is_admin())));
    user.unwrap_or_else(|| Consumer::Unauthenticated(remote_host(connection.remote.ip())))
}

fn is_kv_path(path: &str) -> bool {
    path.strip_prefix('/').and_then(|path| path.strip_prefix(SERVICE_NAME)).is_some_and(|rest| rest.starts_with('/'))
}

impl GrpcRouter {
    pub(super) fn new(
        authenticator: Authenticator,
        kv: KvServer<KvService>,
        others: Routes,
        catalog: Arc<CatalogCache>,
    ) -> Self {
        Self(Arc::new(Services { authenticator, kv, others, catalog }))
    }

    /// Authenticates a request and dispatches it to its service. Skips `poll_ready`, because these services are always
    /// ready. The future is boxed, because each wrapper on the way to its task would otherwise copy it.
    pub(crate) fn dispatch(
        &self,
        mut request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<RpcResponse, Infallible>> {
        let (services, check) = (Arc::clone(&self.0), self.0.authenticator.check(&mut request));
        Box::pin(async move {
            let action = match check.complete(request.extensions_mut()).await {
                Ok(action) => action,
                Err(denial) => return Ok(RpcResponse { response: denial_status(&denial).into_http(), rpc: None }),
            };
            let (response, rpc) = match begin_rpc(&mut request, &services.catalog) {
                Ok(rpc) => (services.call(request, Arc::clone(&rpc)).await?, Some(rpc)),
                Err(status) => (status.into_http(), None),
            };
            if let Some(action) = action {
                audit_result(action, &response);
            }
            Ok(RpcResponse { response, rpc })
        })
    }
}

impl Services {
    fn call(
        &self,
        request: Request<Incoming>,
        rpc: Arc<Rpc>,
    ) -> Instrumented<BoxFuture<'static, Result<Response<Body>, Infallible>>> {
        // Only the paths of known RPCs get here, so the span has no text that a client chose.
        let span = tracing::debug_span!(target: "request", "rpc", path = request.uri().path());
        let request = RequestBody::wrap(request, rpc);
        let response: BoxFuture<'static, _> = if is_kv_path(request.uri().path()) {
            self.kv.clone().call(request)
        } else {
            Box::pin(self.others.clone().call(request))
        };
        response.instrument(span)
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
