//! The client's end of a transaction's stream: sends one step at a time and tracks the transaction's state.
//!
//! A commit that may have succeeded is never reported as failed. If its response is lost, the session queries the
//! transaction record through any node and reports that result. The query aborts a transaction that is still open, so
//! a commit that is still in flight cannot succeed afterwards.

use std::collections::{BTreeSet, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_proto::reason::{DOMAIN, Reason};
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, txn_request::Step, txn_response::Reply};
use flotilla_types::{Timestamp, milliseconds};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

use super::options::{HistoricalRead, TxnOptions, Wait};
use super::outcome::Outcome;
use crate::client::{Client, timestamp};
use crate::error::{Conflict, Error};
use crate::transport::failure::{Failure, Next};
use crate::transport::pool::{Connections, Node};
use crate::transport::progress::{Channel, PIECE_BYTES, Progress};
use crate::transport::retry::{Completed, RetrySafety};
use crate::txn_handle::TxnHandle;

/// Maximum size of `Session::contended`.
const CONTENDED_MAX: usize = 64;
/// Upper bound on the encoded size of a `TxnRequest` without its step.
const ENVELOPE_BYTES: usize = 16;
/// Minimum timeout for resolving an ambiguous commit. It applies even if the transaction's deadline has passed.
const RESOLVE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The state of one transaction and its stream to the gateway.
pub(super) struct Session {
    client: Client,
    node: Arc<Node>,
    /// The connections, one of which carries `stream`.
    connections: Arc<Connections>,
    stream: TxnStream,
    /// The handle for querying the commit's outcome. `None` until the transaction writes or locks a key.
    pub(super) handle: Option<TxnHandle>,
    /// Whether the gateway buffers writes, so that the commit may have to wait for locks.
    buffers_writes: bool,
    began: Instant,
    /// The size of all steps and their replies, in bytes.
    exchanged_bytes: usize,
    /// The deadline for all steps. If `None`, each step has the client's timeout.
    deadline: Option<Instant>,
    /// Whether a step was sent and its response has not been received.
    step_in_flight: bool,
    /// The number of failed steps. The commit carries it, so that the gateway can tell that the client saw them all.
    failures: u32,
    /// Set when the session can no longer be used. All further steps return this error.
    terminal_error: Option<Error>,
    /// Whether rerunning the whole transaction may avoid the last failure.
    pub(super) retryable: bool,
    /// The keys that caused conflicts in earlier attempts of the same `Client::run` call. Reads lock them to avoid
    /// another conflict.
    pub(super) contended: BTreeSet<Bytes>,
}

/// Both halves of a `Kv.Txn` RPC.
struct TxnStream {
    requests: mpsc::Sender<v1::TxnRequest>,
    responses: Streaming<v1::TxnResponse>,
    progress: Progress,
}

impl TxnStream {
    /// Opens a stream, sends the `begin` step and waits for its response.
    async fn open(mut kv: KvClient<Channel>, begin: tonic::Request<v1::TxnRequest>) -> Result<Response<Self>, Status> {
        let (mut metadata, extensions, begin) = begin.into_parts();
        // The timeout applies to this attempt to begin, and not to the whole transaction.
        metadata.remove("grpc-timeout");
        // At most one step is in flight.
        let (requests, receiver) = mpsc::channel(1);
        requests.try_send(begin).map_err(|error| Status::internal(error.to_string()))?;
        let request = tonic::Request::from_parts(metadata, extensions, ReceiverStream::new(receiver));
        let response = kv.txn(request).await?;
        let (progress, mut responses) = (Progress::of(&response), response.into_inner());
        match responses.message().await?.and_then(|response| response.reply) {
            Some(Reply::Begun(_)) => Ok(Response::new(Self { requests, responses, progress })),
            Some(Reply::Failure(failure)) => Err(status(&failure)),
            Some(_) => Err(Status::unimplemented("unexpected reply type for a transaction's begin step")),
            None => Err(Status::unavailable("the transaction's stream ended before the transaction began")),
        }
    }

    async fn exchange(&mut self, request: v1::TxnRequest) -> Result<v1::TxnResponse, Status> {
        // If the send fails, the response stream reports the cause.
        let sent = self.requests.send(request).await;
        match self.responses.message().await? {
            Some(response) if sent.is_ok() => Ok(response),
            _ => Err(Status::unavailable("the transaction's stream ended")),
        }
    }
}

impl Session {
    /// Begins a transaction on any node. If `deadline` is set, all steps must finish before it.
    pub(super) async fn begin(
        client: &Client,
        options: TxnOptions,
        deadline: Option<Instant>,
        contended: BTreeSet<Bytes>,
    ) -> Result<Self, Error> {
        let begin = v1::TxnBegin {
            isolation: v1::Isolation::from(options.isolation).into(),
            priority: v1::Priority::from(options.priority).into(),
            strict: options.strict,
            causality_token: options.causality_token.map(Into::into),
            at: if let Some(HistoricalRead::At(at)) = options.historical { Some(at.into()) } else { None },
            durable_locks: options.durable_locks,
            unbuffered: options.unbuffered,
            fences: client.fences_without_session()?,
            staleness_ms: match options.historical {
                // Zero would select a current read.
                Some(HistoricalRead::Within(bound)) => milliseconds(bound).max(1),
                _ => 0,
            },
        };
        let first = v1::TxnRequest { step: Some(Step::Begin(begin)), ..v1::TxnRequest::default() };
        let bounded = client.with_time_left(time_left(client, deadline));
        // Beginning a transaction has no side effects, so it can be retried on any node.
        let Completed { response: stream, node, connections, .. } =
            bounded.kv_completed(RetrySafety::Idempotent, None, first, TxnStream::open).await?;
        Ok(Self {
            client: client.clone(),
            node,
            connections,
            stream,
            handle: None,
            buffers_writes: !options.unbuffered,
            began: Instant::now(),
            exchanged_bytes: 0,
            deadline,
            step_in_flight: false,
            failures: 0,
            terminal_error: None,
            retryable: false,
            contended,
        })
    }

    /// Returns the timeout for the next step.
    pub(super) fn time_left(&self) -> Duration {
        time_left(&self.client, self.deadline)
    }

    /// Returns for how long the gateway may be silent during a step. Exceeding this limit aborts the transaction, so it
    /// is longer unless `Client::run` starts it again elsewhere, for which the limit leaves time.
    fn silence_limit(&self) -> Duration {
        let limit = self.client.shared.options.silence_timeout.min(self.client.timeout());
        if self.deadline.is_some() { limit.min(self.client.timeout() / 3) } else { limit * 2 }
    }

    /// Sends a step and waits up to `timeout` for its reply.
    pub(super) async fn execute(&mut self, step: Step, wait: Wait, timeout: Duration) -> Result<Reply, Error> {
        if let Some(error) = &self.terminal_error {
            return Err(error.clone());
        }
        if self.step_in_flight {
            let message = "an earlier step was cancelled before it completed; start a new transaction".to_owned();
            return Err(self.terminate(self.rejection(Reason::TxnFailed, message)));
        }
        if timeout.is_zero() {
            let message = format!("the transaction timed out before the step could be sent to {}", self.node.address);
            return Err(self.terminate(Error::Unreachable { message }));
        }
        let (bytes, max) = (step.encoded_len() + ENVELOPE_BYTES, self.client.shared.options.message_bytes_max);
        if bytes > max {
            return Err(Failure::too_large(&self.node.address, bytes, max).error);
        }
        let request = request(step, wait, timeout);
        self.step_in_flight = true;
        let (began, limit) = (Instant::now(), self.silence_limit());
        let (progress, left) = (self.stream.progress.clone(), self.time_left());
        let exchange = self.client.receive(&progress, timeout, left, self.stream.exchange(request));
        let result = self.connections.unless_silent(limit, pin!(exchange)).await;
        let response = match result {
            Some(Some(Ok(response))) => response,
            Some(Some(Err(status))) => {
                return Err(self.stream_failed(Failure::from_status(&status, &self.node.address)));
            }
            Some(None) | None => {
                return Err(self.stream_failed(Failure::timed_out(&self.node.address, began.elapsed())));
            }
        };
        if let Some(handle) = response.handle {
            self.handle = Some(TxnHandle::new(handle));
        }
        let Some(reply) = response.reply else { return Err(self.unexpected_reply()) };
        self.step_in_flight = false;
        let bytes = bytes + reply.encoded_len();
        self.exchanged_bytes += bytes;
        if !self.client.hard_timeout && bytes > PIECE_BYTES {
            // The transfer must not use up the time of the remaining steps.
            self.deadline = self.deadline.map(|deadline| deadline + began.elapsed());
        }
        match reply {
            Reply::Failure(failure) => Err(self.step_failed(failure)),
            reply => Ok(reply),
        }
    }

    /// Handles a failure that the gateway reported for a step.
    fn step_failed(&mut self, failure: v1::TxnFailure) -> Error {
        self.failures += 1;
        let error = Failure::from_status(&status(&failure), &self.node.address).error;
        match error.reason() {
            // These errors leave the transaction unchanged.
            Some(Reason::Locked | Reason::KeyExists | Reason::Invalid | Reason::PermissionDenied) => {}
            // The caller ignored an earlier failure, which already determined `retryable`.
            Some(Reason::TxnFailed) => {}
            reason => self.retryable = reason.is_some_and(is_retryable),
        }
        match error {
            Error::Rejected { reason, message, node, retry_after, .. }
                if failure.key.is_some() || failure.other_txn_id.is_some() =>
            {
                if self.contended.len() < CONTENDED_MAX && self.retryable {
                    self.contended.extend(failure.key.clone());
                }
                let conflict = Some(Box::new(Conflict { key: failure.key, other_txn_id: failure.other_txn_id }));
                Error::Rejected { reason, message, node, retry_after, conflict }
            }
            other => other,
        }
    }

    /// Handles a broken or timed-out stream. The gateway rolls back, unless the step in flight was the commit.
    fn stream_failed(&mut self, failure: Failure) -> Error {
        if !failure.node_healthy {
            self.client.shared.pool.mark_failed(&self.node);
            self.node.reconnect(self.began);
        }
        self.retryable = failure.next != Next::GiveUp;
        self.terminate(failure.error)
    }

    /// Ends the session because a reply does not match its step.
    pub(super) fn unexpected_reply(&mut self) -> Error {
        self.terminate(Error::BadResponse { message: "the reply's type does not match the transaction step" })
    }

    fn terminate(&mut self, error: Error) -> Error {
        self.terminal_error.insert(error).clone()
    }

    fn rejection(&self, reason: Reason, message: String) -> Error {
        let node = self.node.address.clone();
        Error::Rejected { reason, message, node, retry_after: None, conflict: None }
    }

    /// Commits, and resolves the outcome if the response is lost.
    pub(super) async fn commit(&mut self) -> Result<Timestamp, Error> {
        // If the session has already failed, `execute` sends no commit, so the result is not ambiguous.
        let open = self.terminal_error.is_none() && !self.step_in_flight;
        // Unless the commit has buffered writes, it waits for no locks, so a node that exceeds the attempt timeout is
        // more likely dead than busy. It may have to refresh the transaction's reads, which takes at most as long as
        // the transaction has run. Half of the remaining time is kept for resolving a lost response.
        let (left, attempt_timeout) = (self.time_left(), self.client.shared.options.attempt_timeout);
        let needed = if self.buffers_writes && self.handle.is_some() { left } else { self.began.elapsed() };
        let timeout = left.min(attempt_timeout.max(needed.min(left / 2)));
        // The refresh of millions of keys can exceed the timeout of any other step, so each MiB adds a second.
        let allowance = if self.client.hard_timeout { 0 } else { self.exchanged_bytes >> 20 };
        let timeout = if timeout.is_zero() { timeout } else { timeout + Duration::from_secs(allowance as u64) };
        let commit = v1::TxnCommit { failures: self.failures };
        let (error, response_lost) = match self.execute(Step::Commit(commit), Wait::Block, timeout).await {
            Ok(Reply::Committed(committed)) => {
                let message = "the transaction has already committed".to_owned();
                self.terminal_error = Some(self.rejection(Reason::TxnFailed, message));
                // Do not update the cluster time: this timestamp may be as old as the transaction or its historical
                // read.
                return Ok(timestamp(committed.timestamp.as_ref()));
            }
            Ok(_) => (self.unexpected_reply(), true),
            // After a revocation, the gateway ends the stream with one of these. It never does so during a commit.
            Err(error) if matches!(error.reason(), Some(Reason::TxnAborted | Reason::Unauthenticated)) => {
                (error, false)
            }
            Err(error) => (error, open && self.step_in_flight),
        };
        // Unlike any other step, a commit that gives up waiting for a lock rolls the transaction back.
        self.retryable |= error.reason() == Some(Reason::Locked);
        let unknown = error.reason() == Some(Reason::Ambiguous);
        match self.handle.clone() {
            Some(handle) if response_lost || unknown => self.resolve_commit(handle, &error).await,
            None if unknown => {
                self.retryable = false;
                Err(Error::Ambiguous { request_id: None, message: error.to_string() })
            }
            // A definite failure, or a lost response without a handle: the transaction has not written anything.
            _ => Err(error),
        }
    }

    /// Resolves an ambiguous commit by querying the transaction's outcome.
    async fn resolve_commit(&mut self, handle: TxnHandle, cause: &Error) -> Result<Timestamp, Error> {
        let timeout = self.time_left().max(RESOLVE_TIMEOUT_MIN);
        self.retryable = false;
        match self.client.with_time_left(timeout).outcome(&handle).await {
            Ok(Outcome::Committed(at)) => Ok(at),
            Ok(Outcome::Aborted) => {
                self.retryable = true;
                let message = format!("the commit got no definite response ({cause}), and the transaction was aborted");
                Err(self.rejection(Reason::TxnAborted, message))
            }
            Ok(Outcome::Forgotten) => Err(Error::CommitUnknown {
                handle,
                message: format!("{cause}; the cluster no longer records the outcome"),
            }),
            Err(error) => {
                Err(Error::CommitUnknown { handle, message: format!("{cause}; querying the outcome failed: {error}") })
            }
        }
    }
}

fn time_left(client: &Client, deadline: Option<Instant>) -> Duration {
    let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    left.map_or(client.timeout(), |left| left.min(client.timeout()))
}

/// Converts a step's failure to a status, so that it is classified like the failure of any other RPC.
fn status(failure: &v1::TxnFailure) -> Status {
    let code = failure.reason.parse::<Reason>().map_or(Code::Unimplemented, Reason::code);
    let details = ErrorDetails::with_error_info(&failure.reason, DOMAIN, HashMap::new());
    Status::with_error_details(code, &failure.message, details)
}

/// Builds the request for a step. The gateway gets a shorter timeout than the client, so that its own deadline error
/// arrives first.
fn request(step: Step, wait: Wait, timeout: Duration) -> v1::TxnRequest {
    let policy = match wait {
        Wait::Block | Wait::BlockFor(_) => v1::WaitPolicy::Block,
        Wait::Error => v1::WaitPolicy::Error,
        Wait::Skip => v1::WaitPolicy::Skip,
    };
    let node_timeout = timeout - timeout / 8;
    let node_timeout = if let Wait::BlockFor(longest) = wait { node_timeout.min(longest) } else { node_timeout };
    // Zero would select the node's default timeout.
    let timeout_ms = milliseconds(node_timeout).max(1);
    v1::TxnRequest { step: Some(step), wait: policy.into(), timeout_ms }
}

/// Returns whether a transaction whose step failed with `reason` may succeed if it is rerun from the start.
const fn is_retryable(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::RetryTxn
            | Reason::TxnAborted
            | Reason::RangeUnavailable
            | Reason::NodeNotServing
            | Reason::Overloaded
            | Reason::DeadlineExceeded
            // An ambiguous step is harmless: the rollback removes anything that it wrote.
            | Reason::Ambiguous
    )
}
