//! Groups: lists of live members, for service discovery.

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::groups_client::GroupsClient;
use flotilla_types::Timestamp;

use super::call::rpc;
use super::resume::{OBSERVER_IDLE_MAX, ResumingStream};
use super::session::Session;
use crate::client::Client;
use crate::error::Error;
use crate::transport::retry::RetrySafety;

/// Follows the members of a group, created by [`Client::observe_group`].
pub struct GroupObserver {
    stream: ResumingStream<v1::GetGroupRequest, v1::GroupState>,
    last: Option<Vec<v1::GroupMember>>,
}

impl Session {
    /// Adds a member to a group until the session ends, or replaces its value. Returns the commit timestamp.
    ///
    /// # Errors
    /// `KEY_EXISTS` if another session uses the member's name. `TOO_LARGE` if `value` exceeds 4 KiB. See also
    /// [`Error`].
    pub async fn join_group(&self, group: &str, member: &str, value: impl Into<Bytes>) -> Result<Timestamp, Error> {
        let member = Some(v1::GroupMember { name: member.to_owned(), session: self.id(), value: value.into() });
        let request = |request_id| v1::JoinGroupRequest { group: group.to_owned(), member: member.clone(), request_id };
        let response = self.client().call_once(request, rpc!(GroupsClient::join)).await?;
        Ok(self.client().observe_timestamp(response.timestamp.as_ref()))
    }

    /// Removes a member of this session from a group. Succeeds if there is none.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leave_group(&self, group: &str, member: &str) -> Result<(), Error> {
        let request = |request_id| v1::LeaveGroupRequest {
            group: group.to_owned(),
            member: member.to_owned(),
            session: self.id(),
            request_id,
        };
        self.client().call_once(request, rpc!(GroupsClient::leave)).await.map(drop)
    }
}

impl Client {
    /// Returns the current members of a group, ordered by name.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn group_members(&self, group: &str) -> Result<Vec<v1::GroupMember>, Error> {
        let request = v1::GetGroupRequest { group: group.to_owned() };
        Ok(self.call(RetrySafety::Idempotent, request, rpc!(GroupsClient::get)).await?.members)
    }

    /// Follows a group. No request is sent until the first call of [`GroupObserver::next`].
    #[must_use]
    pub fn observe_group(&self, group: &str) -> GroupObserver {
        let request = v1::GetGroupRequest { group: group.to_owned() };
        let stream = ResumingStream::new(self, request, OBSERVER_IDLE_MAX, rpc!(GroupsClient::observe));
        GroupObserver { stream, last: None }
    }
}

impl GroupObserver {
    /// Returns the current members on the first call, and then waits until they change. Brief states may be skipped.
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if no node accepts the request within the client's timeout. Calling `next` again continues.
    pub async fn next(&mut self) -> Result<Vec<v1::GroupMember>, Error> {
        loop {
            // A new stream begins with the current members, which may not have changed.
            let members = self.stream.next().await?.members;
            if self.last.as_ref() != Some(&members) {
                return Ok(self.last.insert(members).clone());
            }
        }
    }
}
