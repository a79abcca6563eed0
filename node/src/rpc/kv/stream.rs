//! `Kv.Stream`: many independent operations multiplexed on one bidirectional stream.
//!
//! ```text
//!  request message ─► queued ───────► running ─────────► one response message with all ready results
//!                     (one message)   (InFlightLimit)
//! ```
//!
//! One task polls the operations of a stream. Most operations therefore need no task or channel of their own, and one
//! wake-up serves all that are ready. Batches and conditional transactions need more CPU time, and get their own task.
//!
//! At the in-flight limit, and while the client does not read its responses, the stream stops reading, so HTTP/2 flow
//! control pushes back on the client. Operations that have started run to completion regardless. Otherwise they would
//! keep their slots and locks, and their results would wait where no reservation counts them.
//!
//! Each operation is authorized when it starts. If the user's credential is revoked, the stream ends as it does at
//! shutdown, so that the client can open another one with a new credential.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use flotilla_kv::Router;
use flotilla_proto::reason::{NODE_WIDE, Reason};
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_proto::v1::{self, StreamOperation, StreamResponse};
use flotilla_types::milliseconds;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt, TakeUntil};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::operations;
use crate::auth::Principal;
use crate::rpc::admission::{Admission, Admitted, Method, StreamSlots, Unauthorized, too_many_requests};
use crate::rpc::buffers::{ClientMemory, Decoded, Messages, Reservation, exhausted};
use crate::rpc::status::error_status;

/// Base limit on the operations in flight per stream: enough to saturate a node, and a quarter of the default
/// `--requests-max`.
const IN_FLIGHT_BASE: usize = 1024;
/// If a stream stays at its limit for this long and few operations finish, they are probably blocked, for example on a
/// lock. The limit is then raised so that unrelated operations can proceed.
const STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// Size at which a response message is sent without collecting more results. The largest possible result still fits on
/// top of this without exceeding the message size limit.
const RESPONSE_TARGET_BYTES: usize = 256 << 10;
/// Number of keys per request message that are sampled for leader hints. A client with stale routing information sends
/// many messages, so a small sample corrects it quickly.
const HINT_SAMPLES: usize = 4;
/// The memory that is assumed for one result until it is encoded, apart from its values. An error has its text in it.
const RESULT_BYTES: usize = 256;

/// An admitted operation, with the data needed to respond to it.
struct AdmittedOp {
    operation_id: u64,
    method: Method,
    received_at: Instant,
    admitted: Unauthorized,
    operation: Operation,
    /// The memory of the operation's message, which is freed with the last of its operations.
    memory: Option<Arc<Reservation>>,
}

/// The operations of one request message that have not started yet.
struct Queued {
    operations: std::vec::IntoIter<StreamOperation>,
    memory: Option<Arc<Reservation>>,
    /// Whether the user had memory to execute the message. If not, only its gets run.
    may_write: bool,
    router: Router,
    received_at: Instant,
    /// Arrival time on the router's monotonic clock, from which deadlines are computed.
    arrived: Duration,
}

/// The limit on one stream's operations in flight. Starts at `IN_FLIGHT_BASE` and grows while operations are stalled.
struct InFlightLimit {
    /// The current limit.
    count: usize,
    /// Number of operations started so far.
    started: u64,
    /// Runs while the stream is at its limit. `started_at_arm` is the value of `started` when the timer was last armed.
    stall_timer: Option<Pin<Box<Sleep>>>,
    started_at_arm: u64,
    /// Number of operations that started before the timer was armed and have finished since.
    finished: usize,
}

impl InFlightLimit {
    const fn new() -> Self {
        Self { count: IN_FLIGHT_BASE, started: 0, stall_timer: None, started_at_arm: 0, finished: 0 }
    }

    /// Returns the sequence number of a newly started operation.
    const fn on_start(&mut self) -> u64 {
        self.started += 1;
        self.started
    }

    /// Records that the operation with sequence number `seq` has finished.
    const fn on_finish(&mut self, seq: u64) {
        if seq <= self.started_at_arm {
            self.finished += 1;
        }
    }

    /// Raises the limit if the stream is stalled, and returns whether it did. While the stream stays at its limit,
    /// registers a wake-up for the next check.
    fn grow_if_stalled(&mut self, running: usize, slots: &StreamSlots, context: &mut Context<'_>) -> bool {
        if running < IN_FLIGHT_BASE {
            self.count = IN_FLIGHT_BASE;
        }
        if running < self.count {
            self.stall_timer = None;
            return false;
        }
        let stall_timer = self.stall_timer.get_or_insert_with(|| {
            (self.started_at_arm, self.finished) = (self.started, 0);
            Box::pin(sleep(STALL_TIMEOUT))
        });
        while stall_timer.as_mut().poll(context).is_ready() {
            let progressing = self.finished >= self.count / 8;
            (self.started_at_arm, self.finished) = (self.started, 0);
            let increase = if progressing { 0 } else { slots.spare().min(IN_FLIGHT_BASE) };
            if increase > 0 {
                self.count += increase;
                self.stall_timer = None;
                return true;
            }
            stall_timer.set(sleep(STALL_TIMEOUT));
        }
        false
    }
}

/// The receiving half of a stream: reads request messages and admits their operations.
struct Inbound {
    admission: Arc<Admission>,
    slots: StreamSlots,
    principal: Principal,
    memory: ClientMemory,
    requests: TakeUntil<Messages<v1::StreamRequest>, BoxFuture<'static, ()>>,
    queued: Option<Queued>,
    /// Leader hints to send with the next response.
    leaders: Vec<v1::RangeLeader>,
    /// Set when no more messages will be read: the client closed its half, the node is shutting down, the user's
    /// credential has ended, or a message could not be decoded.
    ended: Option<Result<(), Status>>,
}

/// Serves a stream until the request stream has ended and every operation has a result, or until `sender` is closed.
pub(super) async fn serve(
    admission: Admission,
    principal: Principal,
    requests: Messages<v1::StreamRequest>,
    sender: mpsc::Sender<Result<(StreamResponse, Reservation), Status>>,
) {
    let client = requests.memory.clone();
    let with_memory = |response: StreamResponse| {
        let mut memory = client.reservation();
        memory.resize(response.results.len() * RESULT_BYTES);
        (response, memory)
    };
    let mut poll_response = responses(admission, principal, requests);
    // No operation starts while this queue is non-empty, so the in-flight limit bounds its length.
    let mut unsent = VecDeque::new();
    let mut has_ended = false;
    while !has_ended || !unsent.is_empty() {
        let may_start = unsent.is_empty();
        tokio::select! {
            biased;
            permit = sender.reserve(), if !may_start => match (permit, unsent.pop_front()) {
                (Ok(permit), Some(response)) => permit.send(response),
                _ => return,
            },
            () = sender.closed() => return,
            response = poll_fn(|context| poll_response(context, may_start)), if !has_ended => {
                has_ended = !matches!(response, Some(Ok(_)));
                unsent.extend(response.map(|response| response.map(with_memory)));
            }
        }
    }
}

/// Returns a function that polls for the next response message, and that starts further operations if its second
/// argument is true.
fn responses(
    admission: Admission,
    principal: Principal,
    requests: Messages<v1::StreamRequest>,
) -> impl FnMut(&mut Context<'_>, bool) -> Poll<Option<Result<StreamResponse, Status>>> {
    let (stop, credential_ended) = (admission.stop.clone(), principal.credential_ended());
    let must_end: BoxFuture<'static, ()> = Box::pin(async move {
        stop.run_until_cancelled(credential_ended).await;
    });
    let mut inbound = Inbound {
        slots: StreamSlots::new(admission.clone(), requests.memory.consumer()),
        memory: requests.memory.clone(),
        admission: Arc::new(admission),
        requests: requests.take_until(must_end),
        principal,
        queued: None,
        leaders: Vec::new(),
        ended: None,
    };
    let mut running = FuturesUnordered::new();
    let mut limit = InFlightLimit::new();
    move |context: &mut Context<'_>, may_start: bool| {
        let mut response = StreamResponse::default();
        while may_start
            && running.len() < limit.count
            && response.results.len() < IN_FLIGHT_BASE
            && inbound.has_queued(context, &mut response)
        {
            for op in inbound.admit(limit.count - running.len(), &mut response) {
                let (admission, seq) = (Arc::clone(&inbound.admission), limit.on_start());
                running.push(async move {
                    let AdmittedOp { operation_id, method, received_at, admitted, operation, memory: _memory } = op;
                    let reply = match operation {
                        Operation::Batch(_) | Operation::Transact(_) => {
                            execute_in_task(admission, admitted, operation).await
                        }
                        operation => execute(&admission, &admitted, operation).await,
                    };
                    (seq, operation_id, method, received_at, reply)
                });
            }
        }
        if !may_start || running.len() >= limit.count {
            inbound.requests.get_mut().pause(context);
        }
        let (mut finished, mut size, now) = (0, 0, Instant::now());
        while size < RESPONSE_TARGET_BYTES
            && let Poll::Ready(Some((seq, operation_id, method, received_at, reply))) = running.poll_next_unpin(context)
        {
            let reply = reply.and_then(|reply| inbound.add_size(reply, &mut size));
            response.results.push(stream_result(operation_id, reply));
            inbound.admission.record_latency(method, now.saturating_duration_since(received_at));
            limit.on_finish(seq);
            finished += 1;
        }
        inbound.slots.release(finished);
        if !response.results.is_empty() {
            response.leaders = std::mem::take(&mut inbound.leaders);
            return Poll::Ready(Some(Ok(response)));
        }
        match inbound.ended.take_if(|_| running.is_empty()) {
            Some(ended) => Poll::Ready(ended.err().map(Err)),
            None => {
                if limit.grow_if_stalled(running.len(), &inbound.slots, context) {
                    context.waker().wake_by_ref();
                }
                Poll::Pending
            }
        }
    }
}

impl Inbound {
    /// Returns whether operations are queued, reading the next request message if the queue is empty.
    fn has_queued(&mut self, context: &mut Context<'_>, response: &mut StreamResponse) -> bool {
        if self.queued.is_some() {
            return true;
        }
        while self.ended.is_none() {
            let Poll::Ready(message) = self.requests.poll_next_unpin(context) else { return false };
            match message {
                Some(Ok(message)) => self.enqueue(message, response),
                Some(Err(status)) => self.ended = Some(Err(decode_error(&status))),
                None => self.ended = Some(Ok(())),
            }
            if self.queued.is_some() {
                return true;
            }
        }
        false
    }

    fn enqueue(&mut self, request: Decoded<v1::StreamRequest>, response: &mut StreamResponse) {
        let Decoded { message, memory, is_admitted: may_write, .. } = request;
        match self.admission.kv_router() {
            Ok(router) => {
                self.collect_hints(&router, &message.operations);
                let arrived = router.clock().mono();
                let (operations, memory) = (message.operations.into_iter(), memory.map(Arc::new));
                self.queued =
                    Some(Queued { operations, memory, may_write, router, received_at: Instant::now(), arrived });
            }
            Err(status) => response.results.extend(reject_all(message.operations.into_iter(), &status)),
        }
    }

    /// Admits up to `capacity` queued operations. Those over the node-wide limit are rejected individually, and the
    /// stream stays open.
    fn admit(&mut self, capacity: usize, response: &mut StreamResponse) -> Vec<AdmittedOp> {
        let Some(mut queued) = self.queued.take() else { return Vec::new() };
        let wanted = capacity.min(queued.operations.len());
        let slots = self.slots.acquire(wanted);
        let mut ops = Vec::with_capacity(slots);
        for StreamOperation { operation_id, timeout_ms, operation } in queued.operations.by_ref().take(slots) {
            let checked = match operation {
                Some(operation) if queued.may_write || matches!(operation, Operation::Get(_)) => Ok(operation),
                Some(_) => Err(exhausted()),
                None => {
                    let text = "operation is empty or of a type that this node does not support";
                    Err(error_status(Reason::Invalid, text))
                }
            };
            let operation = match checked {
                Ok(operation) => operation,
                Err(status) => {
                    response.results.push(stream_result(operation_id, Err(status)));
                    self.slots.release(1);
                    continue;
                }
            };
            let timeout =
                self.admission.effective_timeout(Some(timeout_ms).filter(|ms| *ms > 0).map(Duration::from_millis));
            let (router, principal, memory) = (queued.router.clone(), self.principal.clone(), self.memory.clone());
            let admitted = Unauthorized::for_stream(router, principal, memory, queued.arrived + timeout);
            ops.push(AdmittedOp {
                operation_id,
                method: method(&operation),
                received_at: queued.received_at,
                admitted,
                operation,
                memory: queued.memory.clone(),
            });
        }
        if slots < wanted {
            response.results.extend(reject_all(queued.operations.by_ref().take(wanted - slots), &too_many_requests()));
        }
        self.queued = Some(queued).filter(|queued| queued.operations.len() > 0);
        ops
    }

    /// Samples the keys of `operations` and collects hints for the ranges that other nodes lead.
    fn collect_hints(&mut self, router: &Router, operations: &[StreamOperation]) {
        if self.leaders.len() >= HINT_SAMPLES {
            return;
        }
        for operation in operations.iter().step_by(operations.len().div_ceil(HINT_SAMPLES).max(1)) {
            let key = operation.operation.as_ref().and_then(Operation::key);
            let Some(leader) = self.admission.leader_hint(router, &self.principal, key) else { continue };
            if self.leaders.iter().all(|hint| hint.start != leader.start) {
                self.leaders.push(leader);
            }
        }
    }

    /// Adds the size of a result's values to `size`. A result that is too large for a message fails only its own
    /// operation, not the stream. This can happen if the limits were lowered after a value was written.
    fn add_size(&self, reply: Reply, size: &mut usize) -> Result<Reply, Status> {
        let bytes = match &reply {
            Reply::Get(got) => got.value.as_ref().map_or(0, |value| value.len()),
            Reply::CompareAndSwap(swap) => swap.actual.as_ref().map_or(0, |value| value.len()),
            Reply::Transact(done) => {
                done.results.iter().flat_map(|result| &result.value).map(|value| value.len()).sum()
            }
            _ => 0,
        };
        let max = self.admission.config.limits.request_bytes;
        if bytes > max {
            let text = format!("result is too large for a stream: {bytes} bytes, the limit is {max}; use a unary RPC");
            return Err(error_status(Reason::TooLarge, &text));
        }
        *size += bytes;
        Ok(reply)
    }
}

/// Runs an operation in its own task, so that it can use another thread.
async fn execute_in_task(
    admission: Arc<Admission>,
    admitted: Unauthorized,
    operation: Operation,
) -> Result<Reply, Status> {
    let work = async move { execute(&admission, &admitted, operation).await };
    let done = AbortOnDropHandle::new(tokio::spawn(work)).await;
    done.unwrap_or_else(|error| Err(error_status(Reason::Internal, &format!("operation task failed: {error}"))))
}

async fn execute(admission: &Admission, admitted: &Unauthorized, operation: Operation) -> Result<Reply, Status> {
    let admitted = admitted.authorize(&operation).await?;
    let traced = admitted.traced(method(&operation).name());
    traced.run(pin!(dispatch(admission, admitted, operation))).await
}

/// Executes one operation. The large futures are boxed to keep this future small for the common operations.
async fn dispatch(admission: &Admission, admitted: &Admitted, operation: Operation) -> Result<Reply, Status> {
    Ok(match operation {
        Operation::Get(request) => Reply::Get(operations::get(admission, admitted, request).await?),
        Operation::Put(request) => Reply::Put(operations::put(admission, admitted, request).await?),
        Operation::Delete(request) => Reply::Delete(operations::delete(admission, admitted, request).await?),
        Operation::Increment(request) => Reply::Increment(operations::increment(admission, admitted, request).await?),
        Operation::CompareAndSwap(request) => {
            Reply::CompareAndSwap(operations::compare_and_swap(admission, admitted, request).await?)
        }
        Operation::Batch(request) => Reply::Batch(Box::pin(operations::batch(admission, admitted, request)).await?),
        Operation::Transact(request) => {
            Reply::Transact(Box::pin(operations::transact(admission, admitted, request)).await?)
        }
    })
}

const fn method(operation: &Operation) -> Method {
    match operation {
        Operation::Get(_) => Method::Get,
        Operation::Put(_) => Method::Put,
        Operation::Delete(_) => Method::Delete,
        Operation::CompareAndSwap(_) => Method::CompareAndSwap,
        Operation::Batch(_) => Method::Batch,
        Operation::Increment(_) => Method::Increment,
        Operation::Transact(_) => Method::Transact,
    }
}

fn stream_result(operation_id: u64, reply: Result<Reply, Status>) -> v1::StreamResult {
    let reply = reply.unwrap_or_else(|status| Reply::Failure(failure(&status)));
    v1::StreamResult { operation_id, reply: Some(reply) }
}

/// Fails each of `operations` with the same status.
fn reject_all(
    operations: impl Iterator<Item = StreamOperation>,
    status: &Status,
) -> impl Iterator<Item = v1::StreamResult> {
    let failure = failure(status);
    operations.map(move |StreamOperation { operation_id, .. }| v1::StreamResult {
        operation_id,
        reply: Some(Reply::Failure(failure.clone())),
    })
}

/// Converts a status into a per-operation failure with the same code, reason and retry delay.
fn failure(status: &Status) -> v1::StreamFailure {
    let details = status.get_error_details();
    let (info, retry_after) = (details.error_info(), details.retry_info().and_then(|info| info.retry_delay));
    v1::StreamFailure {
        code: status.code().into(),
        reason: info.map(|info| info.reason.clone()).unwrap_or_default(),
        message: status.message().to_owned(),
        retry_after_ms: retry_after.map(milliseconds),
        node_wide: info.is_some_and(|info| info.metadata.contains_key(NODE_WIDE)),
    }
}

/// Builds the status that ends a stream after an undecodable message. The stream cannot continue, because the start of
/// the next message is unknown.
pub(super) fn decode_error(status: &Status) -> Status {
    // The request body has failed for a reason of its own, such as `STALLED`.
    if status.get_details_error_info().is_some() {
        return status.clone();
    }
    let reason = if status.code() == Code::OutOfRange { Reason::TooLarge } else { Reason::Invalid };
    error_status(reason, &format!("cannot decode a stream message: {}", status.message()))
}
