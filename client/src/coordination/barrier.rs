//! Barriers and double barriers.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_proto::v1::barriers_client::BarriersClient;

use super::call::{Method, WaitLimit, rpc};
use super::session::Session;
use crate::client::Client;
use crate::error::Error;
use crate::transport::retry::RetrySafety;

/// A barrier, which blocks its waiters while it is raised. Created by [`Client::barrier`].
#[derive(Clone)]
pub struct Barrier {
    client: Client,
    name: String,
}

/// Lets a fixed number of sessions start and finish a computation together, any number of times. Created by
/// [`Session::double_barrier`].
#[derive(Clone)]
pub struct DoubleBarrier {
    session: Session,
    name: String,
    participants: u32,
}

impl Client {
    /// Returns a handle to a barrier, without sending a request.
    #[must_use]
    pub fn barrier(&self, name: &str) -> Barrier {
        Barrier { client: self.clone(), name: name.to_owned() }
    }
}

impl Session {
    /// Returns a handle to a double barrier for 1 to 4,096 participants, without sending a request.
    #[must_use]
    pub fn double_barrier(&self, name: &str, participants: u32) -> DoubleBarrier {
        DoubleBarrier { session: self.clone(), name: name.to_owned(), participants }
    }
}

impl Barrier {
    /// Raises the barrier. With an `owner`, it is lowered when that session ends. Returns false, and changes nothing,
    /// if it was already raised.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn raise(&self, owner: Option<&Session>) -> Result<bool, Error> {
        self.client.reject_fences()?;
        let request = |request_id| v1::RaiseBarrierRequest {
            name: self.name.clone(),
            session: owner.map(Session::id),
            request_id,
        };
        Ok(self.client.call_once(request, rpc!(BarriersClient::raise)).await?.raised)
    }

    /// Lowers the barrier, if it is raised.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lower(&self) -> Result<(), Error> {
        self.client.reject_fences()?;
        let request = |request_id| v1::LowerBarrierRequest { name: self.name.clone(), request_id };
        self.client.call_once(request, rpc!(BarriersClient::lower)).await.map(drop)
    }

    /// Waits until the barrier is not raised, however briefly. Returns false after `wait`, which may be
    /// [`Duration::MAX`].
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn wait(&self, wait: Duration) -> Result<bool, Error> {
        let (safety, limit) = (RetrySafety::Idempotent, WaitLimit::new(wait));
        let request = |wait_ms, since| v1::WaitBarrierRequest { name: self.name.clone(), wait_ms, since };
        // The first request does not wait, so that every one that does, and each of its retries, has the same start.
        let first = self.client.call(safety, request(0, None), rpc!(BarriersClient::wait)).await?;
        if first.passed || wait.is_zero() {
            return Ok(first.passed);
        }
        let continued = |wait_ms| request(wait_ms, first.since);
        let has_passed = |response: &v1::WaitBarrierResponse| response.passed;
        Ok(self.client.call_until(safety, limit, continued, rpc!(BarriersClient::wait), has_passed).await?.passed)
    }
}

impl DoubleBarrier {
    /// Enters the barrier and waits until all participants have. Returns false after `wait`.
    ///
    /// The session still counts as a participant if the call returns false, fails or is cancelled. Call it again, call
    /// [`Self::leave`], or close the session.
    ///
    /// # Errors
    /// `INVALID` if the others gave a different number of participants. See also [`Error`].
    pub async fn enter(&self, wait: Duration) -> Result<bool, Error> {
        let Self { session, name, participants } = self;
        let request = |request_id, wait_ms| v1::EnterBarrierRequest {
            name: name.clone(),
            session: session.id(),
            participants: *participants,
            wait_ms,
            request_id,
        };
        pass(session.client(), wait, request, rpc!(BarriersClient::enter)).await
    }

    /// Leaves the barrier and waits until all participants have left or their sessions have ended. Returns false after
    /// `wait`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leave(&self, wait: Duration) -> Result<bool, Error> {
        let Self { session, name, .. } = self;
        let request = |request_id, wait_ms| v1::LeaveBarrierRequest {
            name: name.clone(),
            session: session.id(),
            wait_ms,
            request_id,
        };
        pass(session.client(), wait, request, rpc!(BarriersClient::leave)).await
    }
}

async fn pass<M>(
    client: &Client,
    wait: Duration,
    request: impl Fn(Option<Bytes>, u64) -> M + Sync,
    method: Method<M, v1::BarrierResponse>,
) -> Result<bool, Error> {
    Ok(client.call_once_until(WaitLimit::new(wait), request, method, has_passed).await?.passed)
}

const fn has_passed(response: &v1::BarrierResponse) -> bool {
    response.passed
}
