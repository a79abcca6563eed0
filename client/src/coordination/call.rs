//! The retry policies of coordination requests.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_types::Timestamp;
use tonic::codegen::BoxFuture;
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::request_id::bytes_of;
use crate::transport::progress::Channel;
use crate::transport::retry::{self, RetryPolicy, RetrySafety, limit_only_execution};

/// The longest wait of one request. It bounds the delay that a node causes if it is cut off from the cluster.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(10);

/// Sends one attempt of an RPC. The second argument is the size limit for messages.
pub(super) type Method<M, T> = fn(Channel, usize, Request<M>) -> BoxFuture<Response<T>, Status>;

/// Returns the [`Method`] for a method of a generated stub.
macro_rules! rpc {
    ($stub:ident :: $method:ident) => {
        |channel, bytes_max, request| {
            let mut stub = $stub::new(channel).max_decoding_message_size(bytes_max);
            Box::pin(async move { stub.$method(request).await })
        }
    };
}
pub(super) use rpc;

/// The time for which the caller is willing to wait for a condition, possibly over several requests.
#[derive(Clone, Copy)]
pub(super) struct WaitLimit {
    began: Instant,
    limit: Duration,
}

impl WaitLimit {
    pub(super) fn new(limit: Duration) -> Self {
        Self { began: Instant::now(), limit }
    }

    fn left(self) -> Duration {
        self.limit.saturating_sub(self.began.elapsed())
    }
}

impl Client {
    /// Sends a request that has no id and does not wait.
    pub(super) async fn call<M: Clone + Sync, T: Send + 'static>(
        &self,
        safety: RetrySafety,
        message: M,
        method: Method<M, T>,
    ) -> Result<T, Error> {
        let policy = self.policy(safety, self.shared.options.attempt_timeout);
        self.call_with_policy(policy, || message.clone(), method).await
    }

    /// Sends a write that is applied at most once. `message` builds it from its request id.
    pub(super) async fn call_once<M, T: Send + 'static>(
        &self,
        message: impl Fn(Option<Bytes>) -> M + Sync,
        method: Method<M, T>,
    ) -> Result<T, Error> {
        let mut renewed = false;
        loop {
            let id = self.request_id().await?;
            let policy = self.policy(RetrySafety::Deduplicated(id), self.shared.options.attempt_timeout);
            let outcome = self.call_with_policy(policy, || message(Some(bytes_of(id))), method).await;
            if !self.should_renew_id(&outcome, &mut renewed) {
                return outcome;
            }
        }
    }

    /// Like [`Self::call_once`], for a write that returns only its commit timestamp.
    pub(super) async fn commit_once<M>(
        &self,
        message: impl Fn(Option<Bytes>) -> M + Sync,
        method: Method<M, v1::CommitResponse>,
    ) -> Result<Timestamp, Error> {
        Ok(self.observe_timestamp(self.call_once(message, method).await?.timestamp.as_ref()))
    }

    /// Repeats a request that waits, until its response `is_done` or `wait` has run out. Returns the last response.
    /// `message` builds each attempt from its `wait_ms`.
    ///
    /// The wait is added to the timeouts, and the request is not hedged. A node that hangs is still recognized, because
    /// it does not respond to health checks.
    pub(super) async fn call_until<M, T: Send + 'static>(
        &self,
        safety: RetrySafety,
        wait: WaitLimit,
        message: impl Fn(u64) -> M + Sync,
        method: Method<M, T>,
        is_done: fn(&T) -> bool,
    ) -> Result<T, Error> {
        loop {
            let response = self.call_waiting(safety, wait, &message, method).await?;
            if is_done(&response) || wait.left().is_zero() {
                return Ok(response);
            }
        }
    }

    /// Like [`Self::call_until`], for a write. Each repetition has a new request id, which its retries share.
    pub(super) async fn call_once_until<M, T: Send + 'static>(
        &self,
        wait: WaitLimit,
        message: impl Fn(Option<Bytes>, u64) -> M + Sync,
        method: Method<M, T>,
        is_done: fn(&T) -> bool,
    ) -> Result<T, Error> {
        let (mut client, mut renewed) = (self.clone(), false);
        loop {
            let id = client.request_id().await?;
            let message = |wait_ms| message(Some(bytes_of(id)), wait_ms);
            let outcome = client.call_waiting(RetrySafety::Deduplicated(id), wait, message, method).await;
            if client.should_renew_id(&outcome, &mut renewed) {
                continue;
            }
            let response = outcome?;
            if is_done(&response) || wait.left().is_zero() {
                return Ok(response);
            }
            // A resumed request now has its result, which a repetition with the same id would only return again.
            client.resumed = None;
            // Over a long wait, the estimate of the cluster time may drift again.
            renewed = false;
        }
    }

    /// Sends one request that waits for at most `REQUEST_WAIT_MAX`, with retries.
    async fn call_waiting<M, T: Send + 'static>(
        &self,
        safety: RetrySafety,
        wait: WaitLimit,
        message: impl Fn(u64) -> M + Sync,
        method: Method<M, T>,
    ) -> Result<T, Error> {
        let this_wait = WaitLimit::new(wait.left().min(REQUEST_WAIT_MAX));
        let policy = RetryPolicy {
            timeout: self.timeout() + this_wait.limit,
            hedge_after: None,
            ..self.policy(safety, self.shared.options.attempt_timeout.saturating_add(this_wait.limit))
        };
        // Rounding down would end the wait just too early, and cost another request.
        let attempt = || message(this_wait.left().as_micros().div_ceil(1000) as u64);
        self.call_with_policy(policy, attempt, method).await
    }

    async fn call_with_policy<M, T: Send + 'static>(
        &self,
        policy: RetryPolicy,
        message: impl Fn() -> M + Sync,
        method: Method<M, T>,
    ) -> Result<T, Error> {
        let options = &self.shared.options;
        let attempt = |channel, mut request: Request<()>| {
            limit_only_execution(&mut request);
            method(channel, options.message_bytes_max, request.map(|()| message()))
        };
        let outcome = retry::call(&self.shared.pool, options, policy, (), attempt).await;
        Ok(self.check_clock_drift(outcome)?.response)
    }
}
