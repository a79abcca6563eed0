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
use tracing::Instrument as _;

use super::buffers::{ConnectionMemory, RequestBody, Rpc};
use super::kv::KvService;
use super::status::{denial_status, internal, overloaded};
use crate::auth::audit::Action;
use crate::auth::{Accepted, Authenticator, Principal};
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
pub(crate) fn begin_rpc(request: &Request<Incoming>, catalog: &CatalogCache) -> Result<Arc<Rpc>, Status> {
    let extensions = request.extensions();
    let connection = extensions.get::<Arc<ConnectionInfo>>().zip(extensions.get::<Arc<ConnectionMemory>>());
    let (info, memory) = connection.ok_or_else(|| internal("a request has no connection"))?;
    let consumer = extensions.get::<Principal>().map_or_else(|| consumer_of(info, catalog), Principal::consumer);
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
    /// ready. The future has several kilobytes, which each wrapper on the way to its task would copy if it were not
    /// boxed.
    pub(crate) fn dispatch(
        &self,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        let (services, checked) = (Arc::clone(&self.0), self.0.authenticator.check(request));
        Box::pin(async move {
            let Accepted { request, action } = match checked.await {
                Ok(accepted) => accepted,
                Err(denial) => return Ok(denial_status(&denial).into_http()),
            };
            // Only the paths of known RPCs get here, so the span has no text that a client chose.
            let span = tracing::debug_span!(target: "request", "rpc", path = request.uri().path());
            let response = match begin_rpc(&request, &services.catalog) {
                Ok(rpc) => {
                    let request = RequestBody::wrap(request, Arc::clone(&rpc));
                    let mut response = if is_kv_path(request.uri().path()) {
                        services.kv.clone().call(request).instrument(span).await?
                    } else {
                        services.others.clone().call(request).instrument(span).await?
                    };
                    response.extensions_mut().insert(rpc);
                    response
                }
                Err(status) => status.into_http(),
            };
            if let Some(action) = action {
                audit_result(action, &response);
            }
            Ok(response)
        })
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
