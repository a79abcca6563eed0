//! The retry loop: attempts a request on one node after another until it succeeds, fails permanently or times out.
//!
//! ```text
//!  pick a node ─► attempt ─► success ────────────────────────────► Ok
//!       ▲            ├─────► permanent error, or deadline ───────► that error, or Ambiguous if any
//!       ├─ at once ──┤ node failed, another is untried             attempt may have been applied
//!       └─ backoff ──┘ range unavailable or node overloaded
//! ```
//!
//! All attempts of a write carry the same request id, so the write is applied at most once. The loop remembers whether
//! any attempt had an ambiguous result. A later success resolves the ambiguity, because the range deduplicates by id. A
//! later *rejection* does not, because the earlier attempt may still be in flight.
//!
//! An operation that exceeds a node's concurrency window (window.rs) is not sent, and is handled as if the node had
//! rejected it with `OVERLOADED`.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::RangeLeader;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::RequestId;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::failure::{Failure, Next};
use super::grpc::kv_client;
use super::pool::{Node, Pool};
use super::stream::{StreamError, call_unary};
use crate::error::Error;
use crate::options::{Options, RETRY_WINDOW, TIMEOUT_MAX};

/// Larger operations use a unary RPC instead of the shared stream.
const STREAM_OPERATION_BYTES_MAX: usize = 64 << 10;
/// The least time worth giving to an attempt. Timers and busy machines are often late by a few milliseconds.
pub(crate) const ATTEMPT_MIN: Duration = Duration::from_millis(10);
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
    /// Timeout of the first attempt. Doubles after each attempt that used most of its time.
    pub(crate) attempt_timeout: Duration,
    /// Whether an earlier request with the same id had an ambiguous result.
    pub(crate) ambiguous: bool,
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

/// The successful result of a request.
pub(crate) struct Completed<T> {
    pub(crate) response: T,
    /// Whether an earlier attempt may have been applied, or may still be. This only matters if the response reports
    /// that nothing was written, as a failed compare-and-swap does.
    pub(crate) ambiguous: bool,
    /// The node that responded.
    pub(crate) node: Arc<Node>,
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
    M: Clone,
    F: Fn(Channel, Request<M>) -> Fut,
    Fut: Future<Output = Result<Response<T>, Status>>,
{
    retry(pool, options, policy, None, |node, timeout| attempt_rpc(pool, node, timeout, message.clone(), &method)).await
}

/// Executes an operation with retries, over the shared stream where possible.
pub(crate) async fn execute(
    pool: &Arc<Pool>,
    options: &Options,
    policy: RetryPolicy,
    operation: &Operation,
) -> Result<Completed<Reply>, Error> {
    let avoid_stream = AtomicBool::new(false);
    retry(pool, options, policy, operation.key(), |node, timeout| {
        attempt_within_window(pool, node, timeout, operation, &avoid_stream)
    })
    .await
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
    let timeout_max = if matches!(policy.safety, RetrySafety::Deduplicated(_)) { RETRY_WINDOW } else { TIMEOUT_MAX };
    let request_start = Instant::now();
    let deadline = request_start + policy.timeout.min(timeout_max);
    let mut backoff = Backoff::new(options);
    let mut tried: Vec<Arc<Node>> = Vec::new();
    // `last_failure` is the previous attempt's error, with the remaining time that another attempt requires.
    let (mut maybe_applied, mut last_failure) = (policy.ambiguous, None);
    // True while every failure so far was `NOT_INITIALIZED`.
    let mut uninitialized = !policy.ambiguous;
    // The nodes with which a TLS handshake has failed in a way that retrying will not fix.
    let mut incompatible: Vec<Arc<Node>> = Vec::new();
    let mut attempt_timeout = policy.attempt_timeout;
    let mut token_rejected = false;
    loop {
        let began = Instant::now();
        let left = deadline.saturating_duration_since(began);
        // The backoff sleep may have overrun, so check the remaining time again.
        if let Some((error, time_needed)) = last_failure.take()
            && left <= time_needed
        {
            return Err(final_error(policy.safety, maybe_applied, error));
        }
        let node = pool.pick(&tried, key);
        let timeout = attempt_timeout.min(left);
        let (token, outcome) = match pool.log_in(&node, timeout).await {
            Ok(None) => (None, attempt(Arc::clone(&node), timeout).await),
            Ok(token) => (token, attempt(Arc::clone(&node), timeout.saturating_sub(began.elapsed())).await),
            Err(failure) => (None, Err(failure)),
        };
        let mut failure = match outcome {
            Ok(response) => {
                node.mark_healthy();
                return Ok(Completed { response, ambiguous: maybe_applied, node });
            }
            Err(failure) => failure,
        };
        // The token may have expired or been revoked while the password is still valid.
        if let (Some(login), Some(token)) = (pool.login(), token)
            && failure.error.reason() == Some(Reason::Unauthenticated)
            && !std::mem::replace(&mut token_rejected, true)
        {
            login.reject(token);
            failure.next = Next::Later(None);
        }
        maybe_applied |= failure.maybe_applied && policy.safety != RetrySafety::Idempotent;
        if failure.node_healthy {
            node.mark_healthy();
        }
        uninitialized &= failure.error.reason() == Some(Reason::NotInitialized);
        // A slow request, such as a large value on a busy link or a lock wait, restarts from scratch and would time out
        // again. The threshold is below 100% because a node reports its deadline slightly early.
        if began.elapsed() * 4 >= timeout * 3 {
            attempt_timeout = timeout * 2;
        }
        let pause = match failure.next {
            Next::Later(_) if !options.wait_for_capacity && failure.error.reason() == Some(Reason::Overloaded) => {
                return Err(final_error(policy.safety, maybe_applied, failure.error));
            }
            Next::GiveUp => return Err(final_error(policy.safety, maybe_applied, failure.error)),
            Next::OtherNode => {
                pool.mark_failed(&node);
                node.reconnect(began);
                if matches!(failure.error, Error::Tls { .. }) && !incompatible.iter().any(|n| Arc::ptr_eq(n, &node)) {
                    incompatible.push(Arc::clone(&node));
                }
                tried.push(node);
                let waited_for_init =
                    uninitialized && tried.len() >= pool.len() && request_start.elapsed() >= INIT_WAIT;
                if waited_for_init || incompatible.len() >= pool.len() {
                    return Err(final_error(policy.safety, maybe_applied, failure.error));
                }
                if tried.len() < pool.len() { Duration::ZERO } else { backoff.pause(None) }
            }
            Next::Later(after) => backoff.pause(after),
            Next::Elsewhere(after) => {
                pool.evict_leader(key, &node);
                // Behind a load balancer, only a new connection can lead elsewhere.
                if pool.len() == 1 && failure.error.reason() == Some(Reason::RangeUnavailable) {
                    node.reconnect(began);
                }
                tried.push(node);
                backoff.pause(after)
            }
        };
        // Skip an attempt that the deadline would cut off: it would turn this definite error into an ambiguous one.
        let time_needed = if failure.node_healthy {
            (began.elapsed() * 2).clamp(ATTEMPT_MIN, TIME_NEEDED_MAX)
        } else {
            Duration::ZERO
        };
        let no_time = Instant::now() + pause + time_needed >= deadline;
        if no_time || (maybe_applied && policy.safety == RetrySafety::Unsafe) {
            return Err(final_error(policy.safety, maybe_applied, failure.error));
        }
        last_failure = Some((failure.error, time_needed));
        if tried.len() >= pool.len() {
            tried.clear();
        }
        tokio::time::sleep(pause).await;
    }
}

/// Makes one attempt as a separate RPC.
async fn attempt_rpc<M, T, F, Fut>(
    pool: &Pool,
    node: Arc<Node>,
    timeout: Duration,
    message: M,
    method: &F,
) -> Result<T, Failure>
where
    F: Fn(Channel, Request<M>) -> Fut,
    Fut: Future<Output = Result<Response<T>, Status>>,
{
    let mut request = pool.request(message);
    request.set_timeout(timeout);
    match tokio::time::timeout(with_grace(timeout), method(node.channel(), request)).await {
        Ok(Ok(response)) => {
            if let Some(leader) = RangeLeader::from_metadata(response.metadata()) {
                pool.record_leaders([leader]);
            }
            Ok(response.into_inner())
        }
        Ok(Err(status)) => Err(Failure::from_status(&status, &node.address)),
        Err(_) => Err(Failure::timed_out(&node.address, timeout)),
    }
}

/// Makes one attempt if the node's concurrency window has capacity, and adjusts the window to the result.
async fn attempt_within_window(
    pool: &Arc<Pool>,
    node: Arc<Node>,
    timeout: Duration,
    operation: &Operation,
    avoid_stream: &AtomicBool,
) -> Result<Reply, Failure> {
    let permit = node.window.try_acquire(Instant::now()).map_err(|after| Failure::window_full(&node.address, after))?;
    let outcome = attempt_operation(pool, &node, timeout, operation, avoid_stream).await;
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
/// Falls back to a unary RPC if the operation is large (it would delay the others), if the node does not support
/// streams, or if `avoid_stream` is set. The flag is set when the stream fails with a permanent error, such as an
/// oversized response. That error may belong to any operation on the stream, so each retries separately.
async fn attempt_operation(
    pool: &Arc<Pool>,
    node: &Arc<Node>,
    timeout: Duration,
    operation: &Operation,
    avoid_stream: &AtomicBool,
) -> Result<Reply, Failure> {
    let (bytes, bytes_max) = (operation.encoded_len(), pool.message_bytes_max());
    if node.has_streams() && !avoid_stream.load(Ordering::Relaxed) && bytes <= STREAM_OPERATION_BYTES_MAX {
        let response = node.stream.send(operation.clone(), timeout, || {
            let request = pool.request(());
            // The pool owns the stream, so a strong reference would keep both alive forever.
            let pool = Arc::downgrade(pool);
            let on_leaders = move |leaders: Vec<RangeLeader>| {
                if let Some(pool) = pool.upgrade() {
                    pool.record_leaders(leaders);
                }
            };
            (kv_client(node.channel(), bytes_max), request, on_leaders)
        });
        match tokio::time::timeout(with_grace(timeout), response).await {
            Ok(Ok(Ok(Reply::Failure(failure)))) => return Err(Failure::from_stream(failure, &node.address)),
            Ok(Ok(Ok(reply))) => return Ok(reply),
            Ok(Ok(Err(error))) if error.status.code() == Code::Unimplemented => node.disable_streams(),
            Ok(Ok(Err(StreamError { status, maybe_started }))) => {
                let failure = Failure::from_status(&status, &node.address);
                if failure.next != Next::GiveUp {
                    return Err(Failure { maybe_applied: failure.maybe_applied && maybe_started, ..failure });
                }
                avoid_stream.store(true, Ordering::Relaxed);
                return Err(Failure { maybe_applied: maybe_started, next: Next::Later(None), ..failure });
            }
            Ok(Err(_)) | Err(_) => return Err(Failure::timed_out(&node.address, timeout)),
        }
    }
    if bytes > bytes_max {
        return Err(Failure::too_large(&node.address, bytes, bytes_max));
    }
    let method = |channel, request| call_unary(kv_client(channel, bytes_max), request);
    let result = attempt_rpc(pool, Arc::clone(node), timeout, operation.clone(), &method).await;
    // The request was within the size limit, so a size error refers to the response. The write may have been applied.
    let may_return_values = matches!(operation, Operation::CompareAndSwap(_) | Operation::Transact(_));
    result.map_err(|failure| {
        let maybe_applied = failure.maybe_applied || (failure.is_too_large() && may_return_values);
        Failure { maybe_applied, ..failure }
    })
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
        RetrySafety::Idempotent | RetrySafety::Unsafe => None,
    };
    Error::Ambiguous { request_id, message: error.to_string() }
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
            let policy =
                RetryPolicy { safety: RetrySafety::Idempotent, timeout, attempt_timeout: timeout, ambiguous: false };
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
        let policy =
            RetryPolicy { safety: RetrySafety::Idempotent, timeout, attempt_timeout: timeout, ambiguous: false };
        let key = Bytes::from_static(b"k");
        let attempts = AtomicUsize::new(0);
        let result = retry(&pool, &options, policy, Some(&key), |node, _| {
            attempts.fetch_add(1, Ordering::Relaxed);
            let cut_off = Status::with_error_details(
                Code::Unavailable,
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
        let policy = RetryPolicy { safety: RetrySafety::Idempotent, timeout, attempt_timeout: first, ambiguous: false };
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
        let policy =
            RetryPolicy { safety: RetrySafety::Idempotent, timeout, attempt_timeout: timeout, ambiguous: false };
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
