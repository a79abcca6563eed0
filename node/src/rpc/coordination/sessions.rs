//! The `flotilla.v1.Sessions` service.

use std::time::Duration;

use flotilla_coordination::{SessionLease, TTL_DEFAULT};
use flotilla_proto::v1::{self, sessions_server::Sessions};
use flotilla_types::milliseconds;
use futures::FutureExt as _;
use tonic::{Request, Response};

use super::convert::{nonzero_or, parse_session, session_bytes};
use super::{CoordinationService, RpcResult};
use crate::rpc::admission::Method;

#[tonic::async_trait]
impl Sessions for CoordinationService {
    async fn create(&self, request: Request<v1::CreateSessionRequest>) -> RpcResult<v1::SessionLease> {
        let (call, request) = self.admit("session.create", request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let ttl = nonzero_or(Duration::from_millis(request.ttl_ms), TTL_DEFAULT);
        call.run(call.coordinator.create_session(id, ttl, call.deadline).boxed()).await.map(lease_response)
    }

    async fn keep_alive(&self, request: Request<v1::KeepAliveRequest>) -> RpcResult<v1::SessionLease> {
        let unauthorized = self.admission.admit_kv(Method::KeepAlive, &request)?;
        let (call, request) = self.authorize("session.keep_alive", unauthorized, request).await?;
        let session = parse_session(&request.session)?;
        call.run(call.coordinator.keep_alive(session, call.deadline).boxed()).await.map(lease_response)
    }

    async fn close(&self, request: Request<v1::CloseSessionRequest>) -> RpcResult<v1::CloseSessionResponse> {
        let (call, request) = self.admit("session.close", request).await?;
        call.run(call.coordinator.close_session(parse_session(&request.session)?, call.deadline).boxed()).await?;
        Ok(Response::new(v1::CloseSessionResponse {}))
    }
}

fn lease_response(SessionLease { session, ttl }: SessionLease) -> Response<v1::SessionLease> {
    Response::new(v1::SessionLease { session: session_bytes(session), ttl_ms: milliseconds(ttl) })
}
