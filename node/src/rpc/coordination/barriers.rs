//! The `flotilla.v1.Barriers` service.

use flotilla_proto::v1::{self, barriers_server::Barriers};
use futures::FutureExt as _;
use tonic::{Request, Response};

use super::convert::{parse_name, parse_session};
use super::{CoordinationService, RpcResult};

#[tonic::async_trait]
impl Barriers for CoordinationService {
    async fn raise(&self, request: Request<v1::RaiseBarrierRequest>) -> RpcResult<v1::RaiseBarrierResponse> {
        let (call, request) = self.admit("barrier.raise", request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let (name, session) = (parse_name(&request.name)?, request.session.as_ref().map(parse_session).transpose()?);
        let raised = call.run(call.coordinator.raise_barrier(id, &name, session, call.deadline).boxed()).await?;
        Ok(Response::new(v1::RaiseBarrierResponse { raised }))
    }

    async fn lower(&self, request: Request<v1::LowerBarrierRequest>) -> RpcResult<v1::LowerBarrierResponse> {
        let (call, request) = self.admit("barrier.lower", request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        call.run(call.coordinator.lower_barrier(id, &parse_name(&request.name)?, call.deadline).boxed()).await?;
        Ok(Response::new(v1::LowerBarrierResponse {}))
    }

    async fn wait(&self, request: Request<v1::WaitBarrierRequest>) -> RpcResult<v1::WaitBarrierResponse> {
        let (call, request) = self.admit_waiting("barrier.wait", request.get_ref().wait_ms, request).await?;
        let (name, since) = (parse_name(&request.name)?, request.since.map(Into::into));
        let wait = call.coordinator.wait_for_barrier(&name, since, call.wait_end(), call.deadline).boxed();
        let (passed, since) = call.wait(&request, wait).await?;
        Ok(Response::new(v1::WaitBarrierResponse { passed, since: Some(since.into()) }))
    }

    async fn enter(&self, request: Request<v1::EnterBarrierRequest>) -> RpcResult<v1::BarrierResponse> {
        let (call, request) = self.admit_waiting("barrier.enter", request.get_ref().wait_ms, request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let (name, session, size) =
            (parse_name(&request.name)?, parse_session(&request.session)?, request.participants);
        let enter = call.coordinator.enter_barrier(id, &name, session, size, call.wait_end(), call.deadline).boxed();
        Ok(Response::new(v1::BarrierResponse { passed: call.wait(&request, enter).await? }))
    }

    async fn leave(&self, request: Request<v1::LeaveBarrierRequest>) -> RpcResult<v1::BarrierResponse> {
        let (call, request) = self.admit_waiting("barrier.leave", request.get_ref().wait_ms, request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let (name, session) = (parse_name(&request.name)?, parse_session(&request.session)?);
        let leave = call.coordinator.leave_barrier(id, &name, session, call.wait_end(), call.deadline).boxed();
        Ok(Response::new(v1::BarrierResponse { passed: call.wait(&request, leave).await? }))
    }
}
