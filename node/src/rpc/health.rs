//! The standard gRPC health service, `grpc.health.v1.Health`.
//!
//! The server as a whole (the empty service name) and `flotilla.v1.Kv` are `SERVING` exactly while `/readyz` succeeds.
//! `flotilla.v1.Admin` and `flotilla.v1.System` correspond to `/healthz`, and are `SERVING` while the process runs.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::reason::NOT_READY_HEADER;
use flotilla_proto::v1::{admin_server, kv_server, system_server};
use futures::stream::{self, BoxStream, StreamExt as _};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::context::NodeContext;

/// Interval at which a `Watch` stream checks for a change.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// Implements `grpc.health.v1.Health`.
#[derive(Clone)]
pub(crate) struct HealthService {
    pub(crate) context: Arc<dyn NodeContext>,
    /// Ends the `Watch` streams, which would otherwise keep their connections open during shutdown.
    pub(crate) stop: CancellationToken,
}

impl HealthService {
    /// Returns the status of `service`, and the reason if that is `NotServing`.
    fn status(&self, service: &str) -> (ServingStatus, Option<String>) {
        match service {
            "" | kv_server::SERVICE_NAME => match self.context.not_serving() {
                None => (ServingStatus::Serving, None),
                reason => (ServingStatus::NotServing, reason),
            },
            admin_server::SERVICE_NAME | system_server::SERVICE_NAME => (ServingStatus::Serving, None),
            _ => (ServingStatus::ServiceUnknown, None),
        }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let (status, reason) = self.status(&request.get_ref().service);
        if status == ServingStatus::ServiceUnknown {
            return Err(Status::not_found("unknown service; use the empty name for the server as a whole"));
        }
        let mut response = Response::new(HealthCheckResponse { status: status.into() });
        if let Some(reason) = reason {
            response.metadata_mut().insert_bin(NOT_READY_HEADER, MetadataValue::from_bytes(reason.as_bytes()));
        }
        Ok(response)
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let start = (self.clone(), request.into_inner().service, None);
        let changes = stream::unfold(start, |(health, service, sent)| async move {
            loop {
                // Read before the status, so that the change to `NotServing` is sent before the stream ends.
                let is_stopped = health.stop.is_cancelled();
                let (status, _) = health.status(&service);
                if sent != Some(status) {
                    return Some((Ok(HealthCheckResponse { status: status.into() }), (health, service, Some(status))));
                }
                if is_stopped {
                    return None;
                }
                health.stop.run_until_cancelled(tokio::time::sleep(WATCH_INTERVAL)).await;
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}
