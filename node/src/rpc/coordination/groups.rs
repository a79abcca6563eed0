//! The `flotilla.v1.Groups` service.

use flotilla_coordination::{GroupObserver, Member};
use flotilla_proto::v1::{self, groups_server::Groups};
use flotilla_types::Timestamp;
use futures::{FutureExt as _, stream};
use tonic::{Request, Response, Status};

use super::convert::{parse_name, parse_session, session_bytes};
use super::{Call, CoordinationService, RpcResult};
use crate::rpc::buffers::Unbuffered;
use crate::rpc::status::required;

#[tonic::async_trait]
impl Groups for CoordinationService {
    async fn join(&self, request: Request<v1::JoinGroupRequest>) -> RpcResult<v1::JoinGroupResponse> {
        let (call, request) = self.admit("group.join", request).await?;
        let id = call.admitted.request_id(request.request_id.as_ref())?;
        let group = parse_name(&request.group)?;
        let v1::GroupMember { name, session, value } = required(request.member, "member")?;
        let member = Member { name: parse_name(&name)?, session: parse_session(&session)?, value };
        let at = call.run(call.coordinator.join_group(id, &group, &member, call.deadline).boxed()).await?;
        Ok(Response::new(v1::JoinGroupResponse { timestamp: Some(at.into()) }))
    }

    async fn leave(&self, request: Request<v1::LeaveGroupRequest>) -> RpcResult<v1::LeaveGroupResponse> {
        let (call, v1::LeaveGroupRequest { group, member, session, request_id }) =
            self.admit("group.leave", request).await?;
        let id = call.admitted.request_id(request_id.as_ref())?;
        let (group, member, session) = (parse_name(&group)?, parse_name(&member)?, parse_session(&session)?);
        call.run(call.coordinator.leave_group(id, &group, &member, session, call.deadline).boxed()).await?;
        Ok(Response::new(v1::LeaveGroupResponse {}))
    }

    async fn get(&self, request: Request<v1::GetGroupRequest>) -> RpcResult<v1::GroupState> {
        let (call, request) = self.admit("group.get", request).await?;
        read(&call, &request.group).await.map(|(state, _)| Response::new(state))
    }

    type ObserveStream = Unbuffered<v1::GroupState>;

    async fn observe(&self, request: Request<v1::GetGroupRequest>) -> RpcResult<Self::ObserveStream> {
        let (call, request) = self.authorize("group.observe", self.admission.admit_stream(&request)?, request).await?;
        let (first, observer) = read(&call, &request.group).await?;
        let later = stream::try_unfold(observer, |mut observer| async move {
            Ok(Some((state_message(observer.next().await?), observer)))
        });
        Ok(call.observe(request, first, later))
    }
}

/// Returns the current members of a group, and an observer that starts there.
async fn read(call: &Call<'_>, group: &str) -> Result<(v1::GroupState, GroupObserver), Status> {
    let observer = call.run(call.coordinator.observe_group(&parse_name(group)?, call.deadline).boxed()).await?;
    Ok((state_message(observer.members().map_err(|error| call.status(error))?), observer))
}

fn state_message((members, timestamp): (Vec<Member>, Timestamp)) -> v1::GroupState {
    let members = members.into_iter().map(|Member { name, session, value }| v1::GroupMember {
        name: name.to_string(),
        session: session_bytes(session),
        value,
    });
    v1::GroupState { members: members.collect(), timestamp: Some(timestamp.into()) }
}
