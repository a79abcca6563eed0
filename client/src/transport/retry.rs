//! The retry loop: attempts a request on one node after another until it succeeds, fails permanently or times out.
//!
//! ```text
//!  pick a node ─► attempt ─► success ────────────────────────────► Ok
//!       ▲            ├─────► permanent error, or deadline ───────► that error, or Ambiguous if any
//!       ├─ at once ──┤ node failed or is silent                    attempt may have been applied
//!       └─ backoff ──┘ range unavailable or node overloaded
//! ```
//!
//! No single node can use up the deadline, however short that is. The next attempt begins when the node is silent
//! (liveness.rs), or when the first attempt has taken half of the time. The earlier attempt continues (hedge.rs), so a
//! request that waits for a lock or crosses a slow link can still use all of its time.
//!
//! An attempt does not time out while its data is moving (progress/). The time by which it overruns its timeout is
//! added to the deadline, unless that is a hard one.
//!
//! All attempts of a write carry the same request id, so the write is applied at most once. The loop remembers whether
//! any attempt had an ambiguous result. A later success resolves the ambiguity, because the range deduplicates by id. A
//! later *rejection* does not, because the earlier attempt may still be in flight.
//!
//! An operation that exceeds a node's concurrency window (window.rs) is not sent, and is handled as if the node had
//! rejected it with `OVERLOADED`.

use std::any::Any;
use std::future::Future;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_proto::reason::{EXECUTION_TIMEOUT_HEADER, Reason};
use flotilla_proto::v1::RangeLeader;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::{RequestId, TraceParent};
use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use tonic::{Request, Response, Status};

use super::failure::{Failure, Next};
use super::grpc::kv_client;
pub(crate) use super::hedge::Completed;
use super::hedge::{Attempts, Sent};
use super::login::TokenId;
use super::pool::{Connections, Node, Pool};
use super::progress::Channel;
use super::stream::{StreamError, call_unary};
use crate::error::Error;
use crate::options::{Options, RETRY_WINDOW, TIMEOUT_MAX};

/// The size of the largest operation that is sent on the shared stream. Larger ones use a unary RPC.
pub const STREAM_OPERATION_BYTES_MAX: usize = 64 << 10;
/// The least time worth giving to an attempt. Timers and busy machines are often late by a few milliseconds.
const ATTEMPT_MIN: Duration = Duration::from_millis(10);
/// How long to wait for an uninitialized cluster to be initialized, even if the request's timeout is longer.
pub(crate) const INIT_WAIT: Duration = Duration::from_secs(5);
/// Upper bound on the remaining time that a retry after a rejection requires. The requirement is twice the duration of
/// the rejected attempt, but an attempt slower than this was waiting on the node, not on the network.
const TIME_NEEDED_MAX: Duration = Duration::from_millis(200);

/// Whether a request can be retried after an attempt with an ambiguous result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetrySafety {
    /// Repeating the request is harmless, as for a read.
    Idempotent,
    /// The request is a write without an id that can be repeated. Its failure may be ambiguous.
    IdempotentWrite,
    /// The request is a write that the cluster deduplicates by this id.
    Deduplicated(RequestId),
    /// The request has side effects and no id. An ambiguous result is returned to the caller.
    Unsafe,
}

/// The retry rules and timeouts of one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryPolicy {
    pub(crate) safety: RetrySafety,
    /// Timeout of the whole request, including its retries.
    pub(crate) timeout: Duration,
    /// Whether `timeout` also ends an attempt that makes progress.
    pub(crate) hard_timeout: bool,
    /// Timeout of the first attempt. Doubles after each attempt that used most of its time.
    pub(crate) attempt_timeout: Duration,
    /// Whether an earlier request with the same id had an ambiguous result.
    pub(crate) ambiguous: bool,
    /// The time after which a second node is tried even if the first is not silent. That node may be unable to serve,
    /// for example because it has just been cut off from its peers. Ignored for [`RetrySafety::Unsafe`].
    pub(crate) hedge_after: Option<Duration>,
    /// If set, the time after which the request fails if all its connections were refused.
    pub(crate) refused_wait: Option<Duration>,
    /// The trace that the attempts continue.
    pub(crate) traceparent: Option<TraceParent>,
}

impl RetryPolicy {
    /// Returns the policy of a new request whose first attempt has half of `timeout` to itself.
    pub(crate) fn new(safety: RetrySafety, timeout: Duration, attempt_timeout: Duration) -> Self {
        let (hard_timeout, hedge_after) = (false, Some(timeout / 2));
        Self {
            safety,
            timeout,
            hard_timeout,
            attempt_timeout,
            ambiguous: false,
            hedge_after,
            refused_wait: None,
            traceparent: None,
        }
    }
}

/// Exponential backoff, with jitter so that clients do not retry in lockstep.
pub(crate) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) fn new(options: &Options) -> Self {
        Self { next: options.backoff_min, max: options.backoff_max }
    }

    /// Returns the next delay, which is at least the node's `retry_after` hint.
    pub(crate) fn pause(&mut self, retry_after: Option<Duration>) -> Duration {
        let pause = self.next.mul_f64(rand::random_range(0.5..1.0));
        self.next = (self.next * 2).min(self.max);
        pause.max(retry_after.unwrap_or_default())
    }
}

/// Sends `message` with retries, calling `method` once per attempt.
pub(crate) async fn call<M, T, F, Fut>(
    pool: &Pool,
    options: &Options,
    policy: RetryPolicy,
    message: M,
    method: F,
) -> Result<Completed<T>, Error>
where
    M: Clone + Sync,
    F: Fn(Channel, Request<M>) -> Fut + Sync,
    Fut: Future<Output = Result<Response<T>, Status>> + Send,
    T: Send + 'static,
{
    call_near(pool, options, policy, None, message, method).await
}

/// Like [`call`], but prefers the cached leader of the range that contains `key`.
pub(crate) async fn call_near<M, T, F, Fut>(
    pool: &Pool,
    options: &Options,
    policy: RetryPolicy,
    key: Option<&Bytes>,
    message: M,
    method: F,
) -> Result<Completed<T>, Error>
where
    M: Clone + Sync,
    F: Fn(Channel, Request<M>) -> Fut + Sync,
    Fut: Future<Output = Result<Response<T>, Status>> + Send,
    T: Send + 'static,
{
    let method = |channel, request: Request<()>| {
        let response = method(channel, request.map(|()| message.clone()));
        response.map_ok(|response| response.map(|body| Box::new(body) as AnyResponse)).boxed()
    };
    let Completed { response, ambiguous, node, connections } = call_erased(pool, options, policy, key, &method).await?;
    let response = *response.downcast().expect("every attempt returns the response type of `method`");
    Ok(Completed { response, ambiguous, node, connections })
}

/// The response message of any RPC.
type AnyResponse = Box<dyn Any + Send>;
/// One attempt of any RPC.
type AnyAttempt<'a> = BoxFuture<'a, Result<Response<AnyResponse>, Status>>;

/// Implements [`call`] without type parameters, so that the retry loop is not compiled again for every RPC.
fn call_erased<'a>(
    pool: &'a Pool,
    options: &'a Options,
    policy: RetryPolicy,
    key: Option<&'a Bytes>,
    method: &'a (dyn Fn(Channel, Request<()>) -> AnyAttempt<'a> + Sync),
) -> BoxFuture<'a, Result<Completed<AnyResponse>, Error>> {
    let attempt = move |node, timeout| attempt_rpc(pool, node, timeout, policy.traceparent, (), method);
    Box::pin(retry(pool, options, policy, key, attempt))
}

/// Executes an operation with retries, over the shared stream where possible.
pub(crate) fn execute<'a>(
    pool: &'a Arc<Pool>,
    options: &'a Options,
    policy: RetryPolicy,
    operation: &'a Operation,
) -> BoxFuture<'a, Result<Completed<Reply>, Error>> {
    Box::pin(async move {
        // Only an RPC has headers for the trace context.
        let avoid_stream = AtomicBool::new(policy.traceparent.is_some_and(|parent| parent.is_sampled));
        // A second copy in flight would make a failed comparison ambiguous, so only a silent node justifies one.
        let compares = matches!(operation, Operation::CompareAndSwap(_) | Operation::Transact(_));
        let policy = RetryPolicy { hedge_after: policy.hedge_after.filter(|_| !compares), ..policy };
        retry(pool, options, policy, operation.key(), |node, timeout| {
            attempt_within_window(pool, node, timeout, policy.traceparent, operation, &avoid_stream)
        })
        .await
    })
}

/// Runs `attempt` until it succeeds or must not be retried. Prefers the cached leader of the range that contains `key`.
async fn retry<T, F, Fut>(
    pool: &Pool,
    options: &Options,
    policy: RetryPolicy,
    key: Option<&Bytes>,
    attempt: F,
) -> Result<Completed<T>, Error>
where
    F: Fn(Arc<Node>, Duration) -> Fut,
    Fut: Future<Output = Result<T, Failure>>,
{
    let mut state = RetryState::new(pool, options, policy, key);
    let writes = policy.safety != RetrySafety::Idempotent;
    let mut attempts = Attempts::new(writes, policy.ambiguous, state.deadline - ATTEMPT_MIN);
    let hard_deadline = policy.hard_timeout.then_some(state.deadline);
    // Whether the current attempt was sent. `attempts` knows only the earlier ones.
    let is_sent = AtomicBool::new(false);
    let attempt = |node: Arc<Node>, timeout| {
        is_sent.store(true, Ordering::Relaxed);
        end_at(hard_deadline, node, timeout, &attempt)
    };
    let error = loop {
        let (began, node) = (Instant::now(), pool.pick(&state.tried, key));
        let timeout = state.attempt_timeout.min(state.deadline.saturating_duration_since(began));
        is_sent.store(false, Ordering::Relaxed);
        let outcome = attempts.beside(pin!(state.run(&node, timeout, &attempt))).await;
        let (token, failure, overdue) = match outcome {
            ControlFlow::Break(mut completed) => {
                // An earlier attempt has succeeded. The current one is abandoned, but may still be applied.
                completed.ambiguous |= writes && is_sent.load(Ordering::Relaxed);
                return Ok(completed);
            }
            ControlFlow::Continue(Outcome::Succeeded(sent, response)) => return Ok(attempts.complete(sent, response)),
            ControlFlow::Continue(Outcome::Failed(token, failure)) => (token, failure, false),
            ControlFlow::Continue(Outcome::Overdue(sent, failure)) => {
                sent.into_iter().for_each(|sent| attempts.keep(sent));
                (None, failure, true)
            }
        };
        attempts.record_failure(&node, &failure);
        state.record_failure(&failure, overdue, began, timeout);
        let pause = state.pause_after(&failure, token, node, began);
        let Some(pause) = pause.filter(|_| policy.safety != RetrySafety::Unsafe || !attempts.maybe_applied()) else {
            return Err(final_error(policy.safety, attempts.maybe_applied(), failure.error));
        };
        // Skip an attempt that the deadline would cut off: it would turn this definite error into an ambiguous one.
        let time_needed = if failure.node_healthy {
            (began.elapsed() * 2).clamp(ATTEMPT_MIN, TIME_NEEDED_MAX)
        } else {
            Duration::ZERO
        };
        if Instant::now() + pause + time_needed >= state.deadline {
            break failure.error;
        }
        if let ControlFlow::Break(completed) = attempts.beside(pin!(tokio::time::sleep(pause))).await {
            return Ok(completed);
        }
        // The sleep may have overrun, so check the remaining time again.
        if Instant::now() + time_needed >= state.deadline {
            break failure.error;
        }
    };
    match attempts.finish().await {
        Some(completed) => Ok(completed),
        None => Err(final_error(policy.safety, attempts.maybe_applied(), attempts.best_error(error))),
    }
}

/// Runs an attempt that has `timeout`, but ends it shortly after `deadline` even if it makes progress. `attempt` is a
/// function, because a future that is passed by value would take up its size twice.
async fn end_at<T, F: Future<Output = Result<T, Failure>>>(
    deadline: Option<Instant>,
    node: Arc<Node>,
    timeout: Duration,
    attempt: impl FnOnce(Arc<Node>, Duration) -> F,
) -> Result<T, Failure> {
    let Some(deadline) = deadline else { return attempt(node, timeout).await };
    let left = deadline.saturating_duration_since(Instant::now());
    let outcome = tokio::time::timeout(with_grace(timeout).max(left), attempt(Arc::clone(&node), timeout)).await;
    outcome.unwrap_or_else(|_| Err(Failure::timed_out(&node.address, left)))
}

/// How the wait for an attempt ended.
enum Outcome<T, F> {
    Succeeded(Sent<F>, T),
    /// The attempt failed. It carried this token, if any.
    Failed(Option<TokenId>, Failure),
    /// The next attempt should begin. This one continues if it was sent.
    Overdue(Option<Sent<F>>, Failure),
}

/// What the failures of a request so far mean for its next attempt.
struct RetryState<'a> {
    pool: &'a Pool,
    options: &'a Options,
    policy: RetryPolicy,
    key: Option<&'a Bytes>,
    started: Instant,
    deadline: Instant,
    backoff: Backoff,
    /// The nodes that have failed in the current round.
    tried: Vec<Arc<Node>>,
    /// The nodes with which a TLS handshake has failed in a way that retrying will not fix.
    incompatible: Vec<Arc<Node>>,
    attempt_timeout: Duration,
    /// [`RetryPolicy::hedge_after`], until the first attempt has ended.
    hedge_after: Option<Duration>,
    /// The number of attempts that were overdue. Each doubles the time for which a node may be silent.
    overdue: u32,
    /// True while every failure so far was `NOT_INITIALIZED`.
    uninitialized: bool,
    /// True while every attempt so far has promptly failed to connect.
    refused: bool,
    token_rejected: bool,
}

impl<'a> RetryState<'a> {
    fn new(pool: &'a Pool, options: &'a Options, policy: RetryPolicy, key: Option<&'a Bytes>) -> Self {
        let deduplicated = matches!(policy.safety, RetrySafety::Deduplicated(_));
        let started = Instant::now();
        Self {
            pool,
            options,
            policy,
            key,
            started,
            deadline: started + policy.timeout.min(if deduplicated { RETRY_WINDOW } else { TIMEOUT_MAX }),
            backoff: Backoff::new(options),
            tried: Vec::new(),
            incompatible: Vec::new(),
            attempt_timeout: policy.attempt_timeout,
            // An attempt outlasts its timeout only in a transfer, which a copy would slow down. But a hung node may
            // appear to accept an upload, and must not use up a hard timeout.
            hedge_after: policy
                .hedge_after
                .filter(|after| (*after < policy.attempt_timeout || policy.hard_timeout) && pool.len() > 1),
            overdue: 0,
            uninitialized: !policy.ambiguous,
            refused: true,
            token_rejected: false,
        }
    }

    /// Returns for how long a node may be silent on `connections`.
    fn silence_limit(&self, connections: &Connections) -> Duration {
        let (limit, timeout) = (self.options.silence_timeout, self.deadline - self.started);
        let first = match (connections.have_responded(), self.pool.len()) {
            (true, _) => limit.min(timeout / 4),
            // The next attempt goes to the same address, which may just be busy with the handshakes of many clients.
            (false, 1) => limit.min(timeout / 8),
            (false, _) => (limit / 4).min(timeout / 8),
        };
        (first * (1 << self.overdue.min(16))).min(TIMEOUT_MAX)
    }

    /// Makes one attempt on `node`, and waits until it has ended or is overdue.
    async fn run<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        node: &Arc<Node>,
        timeout: Duration,
        attempt: &impl Fn(Arc<Node>, Duration) -> F,
    ) -> Outcome<T, F> {
        let (began, safety, connections) = (Instant::now(), self.policy.safety, node.connections());
        // `Attempts` accounts for an attempt that is still in flight, so this failure is not ambiguous.
        let overdue = || Failure { maybe_applied: false, ..Failure::timed_out(&node.address, began.elapsed()) };
        // A write to a hung node is ambiguous, and cannot be repeated without an id. So the node must respond first.
        let check_first = safety == RetrySafety::Unsafe
            || (matches!(safety, RetrySafety::Deduplicated(_)) && !connections.have_responded());
        let token = if check_first || self.pool.login().is_some() {
            let prepare = async {
                if check_first {
                    Box::pin(connections.check(&node.address, timeout)).await?;
                }
                self.pool.log_in(node, timeout.saturating_sub(began.elapsed())).await
            };
            match connections.unless_silent(self.silence_limit(&connections), pin!(prepare)).await {
                Some(Ok(token)) => token,
                Some(Err(failure)) => return Outcome::Failed(None, failure),
                None => return Outcome::Overdue(None, overdue()),
            }
        } else {
            None
        };
        let prepared = check_first || token.is_some();
        let timeout = if prepared { timeout.saturating_sub(began.elapsed()) } else { timeout };
        let connections = if prepared { node.connections() } else { connections };
        let response = Box::pin(attempt(Arc::clone(node), timeout));
        let mut sent = Sent { response, node: Arc::clone(node), connections };
        let (repeatable, limit) = (safety != RetrySafety::Unsafe, self.silence_limit(&sent.connections));
        let result = tokio::select! {
            biased;
            result = &mut sent.response => Ok(result),
            next = self.until_overdue(&sent.connections, limit), if repeatable => Err(next),
        };
        match result {
            Ok(Ok(response)) => Outcome::Succeeded(sent, response),
            Ok(Err(failure)) => Outcome::Failed(token, failure),
            Err(next) => Outcome::Overdue(Some(sent), Failure { next, ..overdue() }),
        }
    }

    /// Completes when the node has been silent for `limit`, or when a second node should be tried anyway.
    async fn until_overdue(&self, connections: &Connections, limit: Duration) -> Next {
        let sent_at = tokio::time::Instant::now();
        let Some(hedge_after) = self.hedge_after else {
            connections.silence(sent_at, limit).await;
            return Next::OtherNode;
        };
        // Neither wait has anything to do before this time, so most attempts need only one timer for both.
        tokio::time::sleep_until(sent_at + hedge_after.min(limit / 2)).await;
        let silence = Box::pin(connections.silence(sent_at, limit));
        tokio::time::timeout_at(sent_at + hedge_after, silence)
            .await
            .map_or(Next::Elsewhere(None), |()| Next::OtherNode)
    }

    /// Adjusts the time limits after an attempt that began at `began` and had `timeout`.
    fn record_failure(&mut self, failure: &Failure, overdue: bool, began: Instant, timeout: Duration) {
        if !self.policy.hard_timeout {
            self.deadline += began.elapsed().saturating_sub(with_grace(timeout));
            if matches!(self.policy.safety, RetrySafety::Deduplicated(_)) {
                self.deadline = self.deadline.min(self.started + RETRY_WINDOW);
            }
        }
        self.hedge_after = None;
        self.overdue += u32::from(overdue);
        self.uninitialized &= failure.error.reason() == Some(Reason::NotInitialized);
        // A slow request, such as a large value on a busy link or a lock wait, restarts from scratch and would time out
        // again. The threshold is below 100% because a node reports its deadline slightly early.
        let slow = began.elapsed() * 4 >= timeout * 3;
        if slow {
            self.attempt_timeout = timeout * 2;
        }
        self.refused &= !overdue && !slow && !failure.maybe_applied && failure.error.reason().is_none();
    }

    /// Updates the health of `node` after a failure. Returns the pause before the next attempt, or `None` to give up.
    fn pause_after(
        &mut self,
        failure: &Failure,
        token: Option<TokenId>,
        node: Arc<Node>,
        began: Instant,
    ) -> Option<Duration> {
        let (pool, reason, mut next) = (self.pool, failure.error.reason(), failure.next);
        // The token may have expired or been revoked while the password is still valid.
        if let (Some(login), Some(token)) = (pool.login(), token)
            && reason == Some(Reason::Unauthenticated)
            && !std::mem::replace(&mut self.token_rejected, true)
        {
            login.reject(token);
            next = Next::Later(None);
        }
        if failure.node_healthy {
            node.mark_healthy();
        }
        match next {
            Next::GiveUp => None,
            Next::Later(_) if !self.options.wait_for_capacity && reason == Some(Reason::Overloaded) => None,
            Next::Later(after) => Some(self.backoff.pause(after)),
            Next::OtherNode => {
                pool.mark_failed(&node);
                node.reconnect(began);
                let known = self.incompatible.iter().any(|other| Arc::ptr_eq(other, &node));
                if matches!(failure.error, Error::Tls { .. } | Error::CertificateRejected { .. }) && !known {
                    self.incompatible.push(Arc::clone(&node));
                }
                let (tried_all, waited) = (self.mark_tried(node), self.started.elapsed());
                let hopeless = (self.uninitialized && waited >= INIT_WAIT)
                    || (self.refused && self.policy.refused_wait.is_some_and(|wait| waited >= wait));
                if (tried_all && hopeless) || self.incompatible.len() >= pool.len() {
                    return None;
                }
                Some(if tried_all { self.backoff.pause(None) } else { Duration::ZERO })
            }
            Next::Elsewhere(after) => {
                pool.evict_leader(self.key, &node);
                // Behind a load balancer, only a new connection can lead elsewhere.
                if pool.len() == 1 && reason == Some(Reason::RangeUnavailable) {
                    node.reconnect(began);
                }
                // The delay that a node suggests does not apply to the others: it may be the one that is cut off.
                let tried_all = self.mark_tried(node);
                Some(self.backoff.pause(after.filter(|_| tried_all)))
            }
        }
    }

    /// Excludes `node` from the current round. Returns true, and starts a new round, if no node is left.
    fn mark_tried(&mut self, node: Arc<Node>) -> bool {
        self.tried.push(node);
        let tried_all = self.tried.len() >= self.pool.len();
        if tried_all {
            self.tried.clear();
        }
        tried_all
    }
}

/// Makes one attempt as a separate RPC.
async fn attempt_rpc<M, T, F, Fut>(
    pool: &Pool,
    node: Arc<Node>,
    timeout: Duration,
    traceparent: Option<TraceParent>,
    message: M,
    method: F,
) -> Result<T, Failure>
where
    F: Fn(Channel, Request<M>) -> Fut,
    Fut: Future<Output = Result<Response<T>, Status>>,
{
    let mut request = pool.request(message);
    request.set_timeout(timeout);
    if let Some(header) = traceparent.and_then(|parent| parent.to_string().parse().ok()) {
        request.metadata_mut().insert(TraceParent::HEADER, header);
    }
    let channel = node.channel();
    match channel.progress().timeout(with_grace(timeout), pin!(method(channel, request))).await {
        Some(Ok(response)) => {
            if let Some(leader) = RangeLeader::from_metadata(response.metadata()) {
                pool.record_leaders([leader]);
            }
            Ok(response.into_inner())
        }
        Some(Err(status)) => Err(Failure::from_status(&status, &node.address)),
        None => Err(Failure::timed_out(&node.address, timeout)),
    }
}

/// Makes one attempt if the node's concurrency window has capacity, and adjusts the window to the result.
async fn attempt_within_window(
    pool: &Arc<Pool>,
    node: Arc<Node>,
    timeout: Duration,
    traceparent: Option<TraceParent>,
    operation: &Operation,
    avoid_stream: &AtomicBool,
) -> Result<Reply, Failure> {
    let permit = node.window.try_acquire(Instant::now()).map_err(|after| Failure::window_full(&node.address, after))?;
    let outcome = attempt_operation(pool, &node, timeout, traceparent, operation, avoid_stream).await;
    match &outcome {
        Ok(_) => permit.succeeded(),
        Err(Failure { node_overloaded: true, next: Next::Later(after), .. }) => {
            permit.rejected(after.unwrap_or_default(), Instant::now());
        }
        Err(_) => {}
    }
    outcome
}

/// Makes one attempt over the node's shared stream.
///
/// Falls back to a unary RPC if the operation is large (it would delay the others), if the options disable
/// streams, or if `avoid_stream` is set. The flag is set when the stream fails with a permanent error, such as an
/// oversized response. That error may belong to any operation on the stream, so each retries separately.
async fn attempt_operation(
    pool: &Arc<Pool>,
    node: &Arc<Node>,
    timeout: Duration,
    traceparent: Option<TraceParent>,
    operation: &Operation,
    avoid_stream: &AtomicBool,
) -> Result<Reply, Failure> {
    let (bytes, bytes_max) = (operation.encoded_len(), pool.message_bytes_max());
    if pool.uses_streams() && !avoid_stream.load(Ordering::Relaxed) && bytes <= STREAM_OPERATION_BYTES_MAX {
        let (response, progress) = node.stream.send(operation.clone(), timeout, || {
            let request = pool.request(());
            // The pool owns the stream, so a strong reference would keep both alive forever.
            let pool = Arc::downgrade(pool);
            let on_leaders = move |leaders: Vec<RangeLeader>| {
                if let Some(pool) = pool.upgrade() {
                    pool.record_leaders(leaders);
                }
            };
            let channel = node.channel();
            let progress = channel.progress();
            (kv_client(channel, bytes_max), progress, request, on_leaders)
        });
        match progress.timeout(with_grace(timeout), response).await {
            Some(Ok(Ok(Reply::Failure(failure)))) => return Err(Failure::from_stream(failure, &node.address)),
            Some(Ok(Ok(reply))) => return Ok(reply),
            Some(Ok(Err(StreamError { status, maybe_started }))) => {
                let failure = Failure::from_status(&status, &node.address);
                if failure.next != Next::GiveUp {
                    return Err(Failure { maybe_applied: failure.maybe_applied && maybe_started, ..failure });
                }
                avoid_stream.store(true, Ordering::Relaxed);
                return Err(Failure { maybe_applied: maybe_started, next: Next::Later(None), ..failure });
            }
            Some(Err(_)) | None => return Err(Failure::timed_out(&node.address, timeout)),
        }
    }
    if bytes > bytes_max {
        return Err(Failure::too_large(&node.address, bytes, bytes_max));
    }
    let method = |channel: Channel, mut request: Request<Operation>| {
        if bytes > STREAM_OPERATION_BYTES_MAX {
            limit_only_execution(&mut request);
        }
        // Boxed, so that it does not enlarge the future of every operation on a stream.
        Box::pin(call_unary(kv_client(channel.unary(), bytes_max), request))
    };
    let result = attempt_rpc(pool, Arc::clone(node), timeout, traceparent, operation.clone(), method).await;
    // The request was within the size limit, so a size error refers to the response. The write may have been applied.
    let may_return_values = matches!(operation, Operation::CompareAndSwap(_) | Operation::Transact(_));
    result.map_err(|failure| {
        let maybe_applied = failure.maybe_applied || (failure.is_too_large() && may_return_values);
        Failure { maybe_applied, ..failure }
    })
}

/// Makes the timeout of `request` apply only to its execution. tonic would cancel a slow upload when `grpc-timeout`
/// expires.
pub(crate) fn limit_only_execution<M>(request: &mut Request<M>) {
    if let Some(timeout) = request.metadata_mut().remove("grpc-timeout") {
        request.metadata_mut().insert(EXECUTION_TIMEOUT_HEADER, timeout);
    }
}

/// Returns how long the client waits for an attempt whose gRPC timeout is `timeout`. The extra time lets the node's own
/// deadline error arrive first. On a unary RPC, tonic's channel also enforces `timeout` itself, from the moment that it
/// has a connection.
fn with_grace(timeout: Duration) -> Duration {
    timeout + timeout / 8
}

/// Returns the error for the caller: `error` itself, or `Ambiguous` if any attempt may have been applied.
fn final_error(safety: RetrySafety, maybe_applied: bool, error: Error) -> Error {
    if !maybe_applied {
        return error;
    }
    let request_id = match safety {
        RetrySafety::Deduplicated(id) => Some(id),
        RetrySafety::Idempotent | RetrySafety::IdempotentWrite | RetrySafety::Unsafe => None,
    };
    // The error may say that the request had no effect, which is true only for the attempt that returned it.
    Error::Ambiguous { request_id, message: format!("one attempt failed with: {error}") }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::sync::atomic::AtomicUsize;

    use flotilla_proto::reason::DOMAIN;
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;
    use crate::transport::connector::Connector;

    #[tokio::test]
    async fn rejection_is_not_retried_just_before_deadline() {
        let options = Options::insecure();
        let pool = Pool::new(&["a:1".to_owned()], &options, Connector::insecure(options.connect_timeout)).unwrap();
        for timeout in (30..60).map(Duration::from_millis) {
            let policy = RetryPolicy::new(RetrySafety::Idempotent, timeout, timeout);
            let result: Result<Completed<()>, _> = retry(&pool, &options, policy, None, |_, left| {
                std::future::ready(Err(match left < ATTEMPT_MIN {
                    true => Failure::timed_out("a:1", left),
                    false => Failure { node_healthy: true, ..Failure::window_full("a:1", Duration::ZERO) },
                }))
            })
            .await;
            assert_eq!(result.err().and_then(|error| error.reason()), Some(Reason::Overloaded), "{timeout:?}");
        }
    }

    /// A node that is partitioned from its peers is still reachable by clients, but finds no leader for its ranges.
    #[tokio::test]
    async fn unavailable_range_is_retried_on_another_node() {
        let options = Options::insecure();
        let pool =
            Pool::new(&["a:1".to_owned(), "b:1".to_owned()], &options, Connector::insecure(options.connect_timeout))
                .unwrap();
        pool.record_leaders([RangeLeader { address: "a:1".to_owned(), ..RangeLeader::default() }]);
        let timeout = Duration::from_secs(30);
        let policy = RetryPolicy::new(RetrySafety::Idempotent, timeout, timeout);
        let key = Bytes::from_static(b"k");
        let attempts = AtomicUsize::new(0);
        let result = retry(&pool, &options, policy, Some(&key), |node, _| {
            attempts.fetch_add(1, Ordering::Relaxed);
            let cut_off = Status::with_error_details(
                tonic::Code::Unavailable,
                "no leader",
                ErrorDetails::with_error_info(Reason::RangeUnavailable.as_str(), DOMAIN, HashMap::new()),
            );
            std::future::ready(if node.address == "a:1" { Err(Failure::from_status(&cut_off, "a:1")) } else { Ok(()) })
        })
        .await;
        assert!(result.is_ok_and(|response| response.node.address == "b:1") && attempts.into_inner() == 2);
        let first = (0..4).filter(|_| pool.pick(&[], Some(&key)).address == "a:1").count();
        assert_eq!(first, 2, "the leader hint was evicted");
    }

    #[tokio::test]
    async fn attempt_timeout_doubles_after_slow_attempt() {
        let options = Options::insecure();
        let pool =
            Pool::new(&["a:1".to_owned(), "b:1".to_owned()], &options, Connector::insecure(options.connect_timeout))
                .unwrap();
        let (timeout, first) = (Duration::from_secs(20), Duration::from_millis(10));
        let policy = RetryPolicy::new(RetrySafety::Idempotent, timeout, first);
        // Covers both client-side timeouts and deadline errors from the node.
        for next in [Next::OtherNode, Next::Elsewhere(None), Next::Later(None)] {
            // The request takes equally long on every node.
            let response = retry(&pool, &options, policy, None, |_, given| async move {
                if given >= first * 8 {
                    return Ok(given);
                }
                tokio::time::sleep(given * 4 / 5).await;
                Err(Failure { next, ..Failure::timed_out("a:1", given) })
            });
            assert!(response.await.is_ok_and(|response| response.response == first * 8), "{next:?}");
        }
    }

    #[tokio::test]
    async fn slow_rejection_is_retried_while_time_remains() {
        let options = Options::insecure();
        let pool = Pool::new(&["a:1".to_owned()], &options, Connector::insecure(options.connect_timeout)).unwrap();
        let timeout = Duration::from_secs(6);
        let policy = RetryPolicy::new(RetrySafety::Idempotent, timeout, timeout);
        let attempted = AtomicBool::new(false);
        let result = retry(&pool, &options, policy, None, |_, _| async {
            if attempted.swap(true, Ordering::Relaxed) {
                return Ok(());
            }
            // After this, less than twice the attempt's duration remains.
            tokio::time::sleep(Duration::from_millis(2_200)).await;
            Err(Failure { node_healthy: true, ..Failure::window_full("a:1", Duration::ZERO) })
        })
        .await;
        assert!(result.is_ok());
    }
}
