//! The `flotilla.v1.Locks` service.

use bytes::Bytes;
use flotilla_coordination::{Acquired, Candidate, Holder, LockObserver, LockState};
use flotilla_proto::v1::{self, locks_server::Locks};
use futures::{FutureExt as _, stream};
use tonic::{Request, Response, Status};

use super::convert::{parse_fence, parse_name, parse_session, session_bytes};
use super::{Call, CoordinationService, RpcResult};
use crate::rpc::buffers::Unbuffered;
use crate::rpc::status::required;

#[tonic::async_trait]
impl Locks for CoordinationService {
    async fn acquire(&self, request: Request<v1::AcquireRequest>) -> RpcResult<v1::AcquireResponse> {
        let (call, request) = self.admit_waiting("lock.acquire", request.get_ref().wait_ms, request).await?;
        let (name, value) = (parse_name(&request.name)?, request.value.clone());
        let candidate = candidate(&call, &request.session, request.request_id.as_ref())?;
        let acquire = call.coordinator.acquire(&name, candidate, value, call.wait_until, call.deadline).boxed();
        let acquired = call.wait(&request, acquire).await?;
        let fence = match acquired {
            Acquired::Held(token) => Some(v1::Fence { name: request.name, token: Some(token.into()) }),
            Acquired::Waiting | Acquired::Busy => None,
        };
        Ok(Response::new(v1::AcquireResponse { fence, queued: acquired == Acquired::Waiting }))
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> RpcResult<v1::ReleaseResponse> {
        let (call, request) = self.admit("lock.release", request).await?;
        let name = parse_name(&request.name)?;
        let candidate = candidate(&call, &request.session, request.request_id.as_ref())?;
        let released = call.run(call.coordinator.release(&name, candidate, call.deadline).boxed()).await?;
        Ok(Response::new(v1::ReleaseResponse { released }))
    }

    async fn proclaim(&self, request: Request<v1::ProclaimRequest>) -> RpcResult<v1::ProclaimResponse> {
        let (call, request) = self.admit("lock.proclaim", request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let (name, token) = parse_fence(&required(request.fence, "fence")?)?;
        let at = call.run(call.coordinator.proclaim(id, &name, token, &request.value, call.deadline).boxed()).await?;
        Ok(Response::new(v1::ProclaimResponse { timestamp: Some(at.into()) }))
    }

    async fn get(&self, request: Request<v1::GetLockRequest>) -> RpcResult<v1::LockState> {
        let (call, request) = self.admit("lock.get", request).await?;
        read(&call, &request.name).await.map(|(state, _)| Response::new(state))
    }

    type ObserveStream = Unbuffered<v1::LockState>;

    async fn observe(&self, request: Request<v1::GetLockRequest>) -> RpcResult<Self::ObserveStream> {
        let (call, request) = self.authorize("lock.observe", self.admission.admit_stream(&request)?, request).await?;
        let (first, observer) = read(&call, &request.name).await?;
        let later = stream::try_unfold(observer, |mut observer| async move {
            Ok(Some((state_message(observer.next().await?), observer)))
        });
        Ok(call.observe(request, first, later))
    }
}

/// Identifies a candidate. The result depends only on the arguments and the user, so it is the same on every node and
/// however old the request id is.
fn candidate(call: &Call<'_>, session: &Bytes, request_id: Option<&Bytes>) -> Result<Candidate, Status> {
    let id = request_id.map(|id| call.admitted.request_id(Some(id))).transpose()?;
    Ok(Candidate { session: parse_session(session)?, id })
}

/// Returns the current state of a lock, and an observer that starts there.
async fn read(call: &Call<'_>, name: &str) -> Result<(v1::LockState, LockObserver), Status> {
    let observer = call.run(call.coordinator.observe_lock(&parse_name(name)?, call.deadline).boxed()).await?;
    Ok((state_message(observer.state().map_err(|error| call.status(error))?), observer))
}

fn state_message(LockState { holder, waiters, timestamp }: LockState) -> v1::LockState {
    let holder = holder.map(|Holder { session, token, value }| v1::LockHolder {
        session: session_bytes(session),
        token: Some(token.into()),
        value,
    });
    v1::LockState { holder, waiters: u32::try_from(waiters).unwrap_or(u32::MAX), timestamp: Some(timestamp.into()) }
}
