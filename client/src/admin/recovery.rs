//! Recovery from a lost quorum (docs/guides/recovery.md). The client must be connected to surviving nodes, and not to
//! gateways. Every request can be repeated safely.

use bytes::Bytes;
use flotilla_proto::v1::{self, recovery_client::RecoveryClient};
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::transport::progress::Channel;
use crate::transport::retry::{RetrySafety, call};

/// Maximum size of a plan with its description, which is enough for several hundred thousand ranges.
const PLAN_BYTES_MAX: usize = 128 << 20;

impl Client {
    /// Plans the recovery from the permanent loss of the given nodes. Changes nothing.
    ///
    /// # Errors
    /// `WRONG_STATE` if every range has a quorum, one of these nodes is running, or another node is unreachable. See
    /// also [`Error`].
    pub async fn plan_recovery(&self, lost_node_ids: &[u64]) -> Result<v1::RecoveryPlan, Error> {
        let request = v1::PlanRecoveryRequest { remove_node_ids: lost_node_ids.to_vec() };
        self.recovery(request, |mut stub, r| async move { stub.plan(r).await }).await
    }

    /// Starts or continues the recovery in [`v1::RecoveryPlan::encoded`]. This removes the lost nodes for good, may
    /// lose acknowledged writes, and restarts all other nodes. Poll [`Client::verify_recovery`] next.
    ///
    /// # Errors
    /// Like [`Client::plan_recovery`], and `WRONG_STATE` if the plan is outdated.
    pub async fn apply_recovery(&self, plan: Bytes) -> Result<(), Error> {
        let request = v1::ApplyRecoveryRequest { plan };
        self.recovery(request, |mut stub, r| async move { stub.apply(r).await }).await.map(drop)
    }

    /// Checks that all nodes have applied the latest recovery plan, that every range serves a read, and that the data
    /// has been repaired. The response lists the repairs, and the problems that are left to the operator.
    ///
    /// # Errors
    /// See [`Error`]. An incomplete recovery is not an error.
    pub async fn verify_recovery(&self) -> Result<v1::VerifyRecoveryResponse, Error> {
        self.recovery(v1::VerifyRecoveryRequest {}, |mut stub, r| async move { stub.verify(r).await }).await
    }

    /// Calls an RPC of the Recovery service with retries. An attempt waits for all nodes, so it gets the whole timeout.
    async fn recovery<M, T, F, Fut>(&self, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(RecoveryClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        let policy = self.policy(RetrySafety::Idempotent, self.timeout());
        let stub = |channel| RecoveryClient::new(channel).max_decoding_message_size(PLAN_BYTES_MAX);
        let attempt = |channel, request| method(stub(channel), request);
        Ok(call(&self.shared.pool, &self.shared.options, policy, message, attempt).await?.response)
    }
}
