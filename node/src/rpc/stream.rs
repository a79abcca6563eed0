//! `Kv.Stream`: many independent operations multiplexed on one bidirectional stream.
//!
//! ```text
//!  request message ─► queued ───────► running ─────────► one response message with all ready results
//!                     (one message)   (InFlightLimit)
//! ```
//!
//! The task that sends the responses also polls the operations. Most operations therefore need no task or channel of
//! their own, and one wake-up serves all that are ready. At the in-flight limit the stream stops reading, so HTTP/2
//! flow control pushes back on the client.
//!
//! The drawback is that operations stall, and keep their admission slots, while the client does not read responses.
//! Operations that may hold locks in several ranges run in their own tasks, so that they cannot block other clients.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use flotilla_kv::Router;
use flotilla_proto::reason::{NODE_WIDE, Reason};
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_proto::v1::{self, StreamOperation, StreamResponse};
use flotilla_types::milliseconds;
use futures::stream::{self, BoxStream, FuturesUnordered, StreamExt, TakeUntil};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

use super::admission::{Admission, Entered, Method, Places, full};
use super::operations;
use super::status::refusal;

/// Base limit on the operations in flight per stream: enough to saturate a node, and a quarter of the default
/// `--requests-max`.
const UNDER_WAY_MAX: usize = 1024;
/// If a stream stays at its limit for this long and few operations finish, they are probably blocked, for example on a
/// lock. The limit is then raised so that unrelated operations can proceed.
const STANDS_STILL: Duration = Duration::from_millis(100);
/// Size at which a response message is sent without collecting more results. The largest possible result still fits on
/// top of this without exceeding the message size limit.
const ENOUGH_BYTES: usize = 256 << 10;
/// Number of keys per request message that are sampled for leader hints. A client with stale routing information sends
/// many messages, so a small sample corrects it quickly.
const LOOKS: usize = 4;

/// An admitted operation, with the data needed to respond to it.
struct Begun {
    number: u64,
    method: Method,
    since: Instant,
    entered: Entered,
    operation: Operation,
}

/// The operations of one request message that have not started yet.
struct Waiting {
    operations: std::vec::IntoIter<StreamOperation>,
    router: Router,
    since: Instant,
    /// Arrival time on the router's monotonic clock, from which deadlines are computed.
    came: Duration,
}

/// The limit on one stream's operations in flight. Starts at `IN_FLIGHT_BASE` and grows while operations are stalled.
struct Most {
    count: usize,
    /// Number of operations started so far.
    begun: u64,
    /// Runs while the stream is at its limit. `started_at_arm` is the value of `started` when the timer was last armed.
    full: Option<Pin<Box<Sleep>>>,
    begun_then: u64,
    /// Number of operations that started before the timer was armed and have finished since.
    answered: usize,
}

impl Most {
    const fn new() -> Self {
        Self { count: UNDER_WAY_MAX, begun: 0, full: None, begun_then: 0, answered: 0 }
    }

    /// Returns the sequence number of a newly started operation.
    const fn begins(&mut self) -> u64 {
        self.begun += 1;
        self.begun
    }

    /// Records that the operation with sequence number `seq` has finished.
    const fn ends(&mut self, begun: u64) {
        if begun <= self.begun_then {
            self.answered += 1;
        }
    }

    /// Raises the limit if the stream is stalled, and returns whether it did. While the stream stays at its limit,
    /// registers a wake-up for the next check.
    fn grows(&mut self, running: usize, places: &Places, context: &mut Context<'_>) -> bool {
        if running < UNDER_WAY_MAX {
            self.count = UNDER_WAY_MAX;
        }
        if running < self.count {
            self.full = None;
            return false;
        }
        let full = self.full.get_or_insert_with(|| {
            (self.begun_then, self.answered) = (self.begun, 0);
            Box::pin(sleep(STANDS_STILL))
        });
        while full.as_mut().poll(context).is_ready() {
            let moves = self.answered >= self.count / 8;
            (self.begun_then, self.answered) = (self.begun, 0);
            let more = if moves { 0 } else { places.spare().min(UNDER_WAY_MAX) };
            if more > 0 {
                self.count += more;
                self.full = None;
                return true;
            }
            full.set(sleep(STANDS_STILL));
        }
        false
    }
}

/// The receiving half of a stream: reads request messages and admits their operations.
struct Intake {
    door: Arc<Admission>,
    places: Places,
    requests: Pin<Box<TakeUntil<Streaming<v1::StreamRequest>, WaitForCancellationFutureOwned>>>,
    waiting: Option<Waiting>,
    /// Leader hints to send with the next response.
    leaders: Vec<v1::RangeLeader>,
    /// Set when no more messages will be read: the client closed its half, the node is shutting down, or a message
    /// could not be decoded.
    ended: Option<Result<(), Status>>,
}

/// Returns the response stream, which ends once the request stream has ended and every operation has a result.
pub(super) fn answers(
    door: Admission,
    requests: Streaming<v1::StreamRequest>,
) -> BoxStream<'static, Result<StreamResponse, Status>> {
    let stop = door.stop.clone().cancelled_owned();
    let mut intake = Intake {
        places: Places::new(door.clone()),
        door: Arc::new(door),
        requests: Box::pin(requests.take_until(stop)),
        waiting: None,
        leaders: Vec::new(),
        ended: None,
    };
    let mut running = FuturesUnordered::new();
    let mut most = Most::new();
    let turn = move |context: &mut Context<'_>| {
        let mut response = StreamResponse::default();
        while running.len() < most.count
            && response.results.len() < UNDER_WAY_MAX
            && intake.has_waiting(context, &mut response)
        {
            for begun in intake.begin(most.count - running.len(), &mut response) {
                let (door, begun_as) = (Arc::clone(&intake.door), most.begins());
                running.push(async move {
                    let Begun { number, method, since, entered, operation } = begun;
                    let answer = match operation {
                        Operation::Batch(_) | Operation::Transact(_) => apart(door, entered, operation).await,
                        operation => operate(&door, &entered, operation).await,
                    };
                    (begun_as, number, method, since, answer)
                });
            }
        }
        let (mut finished, mut weight, now) = (0, 0, Instant::now());
        while weight < ENOUGH_BYTES
            && let Poll::Ready(Some((begun_as, number, method, since, answer))) = running.poll_next_unpin(context)
        {
            let answer = answer.and_then(|answer| intake.weigh(answer, &mut weight));
            response.results.push(answered(number, answer));
            intake.door.answered(method, now.saturating_duration_since(since));
            most.ends(begun_as);
            finished += 1;
        }
        intake.places.give_back(finished);
        if !response.results.is_empty() {
            response.leaders = std::mem::take(&mut intake.leaders);
            return Poll::Ready(Some(Ok(response)));
        }
        match intake.ended.take_if(|_| running.is_empty()) {
            Some(ended) => Poll::Ready(ended.err().map(Err)),
            None => {
                if most.grows(running.len(), &intake.places, context) {
                    context.waker().wake_by_ref();
                }
                Poll::Pending
            }
        }
    };
    stream::poll_fn(turn).boxed()
}

impl Intake {
    /// Returns whether operations are queued, reading the next request message if the queue is empty.
    fn has_waiting(&mut self, context: &mut Context<'_>, response: &mut StreamResponse) -> bool {
        if self.waiting.is_some() {
            return true;
        }
        while self.ended.is_none() {
            let Poll::Ready(message) = self.requests.poll_next_unpin(context) else { return false };
            match message {
                Some(Ok(message)) => self.take_in(message, response),
                Some(Err(status)) => self.ended = Some(Err(unreadable(&status))),
                None => self.ended = Some(Ok(())),
            }
            if self.waiting.is_some() {
                return true;
            }
        }
        false
    }

    fn take_in(&mut self, message: v1::StreamRequest, response: &mut StreamResponse) {
        match self.door.router() {
            Ok(router) => {
                self.look(&router, &message.operations);
                let came = router.clock().mono();
                let operations = message.operations.into_iter();
                self.waiting = Some(Waiting { operations, router, since: Instant::now(), came });
            }
            Err(status) => response.results.extend(refused(message.operations.into_iter(), &status)),
        }
    }

    /// Admits up to `capacity` queued operations. Those over the node-wide limit are rejected individually, and the
    /// stream stays open.
    fn begin(&mut self, room: usize, response: &mut StreamResponse) -> Vec<Begun> {
        let Some(mut waiting) = self.waiting.take() else { return Vec::new() };
        let wanted = room.min(waiting.operations.len());
        let places = self.places.take(wanted);
        let mut begun = Vec::with_capacity(places);
        for StreamOperation { number, timeout_ms, operation } in waiting.operations.by_ref().take(places) {
            let Some(operation) = operation else {
                let what = "the operation is none that this node knows";
                response.results.push(answered(number, Err(refusal(Reason::Invalid, what))));
                self.places.give_back(1);
                continue;
            };
            let timeout = self.door.within(Some(timeout_ms).filter(|ms| *ms > 0).map(Duration::from_millis));
            let entered = Entered::by_stream(waiting.router.clone(), waiting.came + timeout);
            begun.push(Begun { number, method: method(&operation), since: waiting.since, entered, operation });
        }
        if places < wanted {
            response.results.extend(refused(waiting.operations.by_ref().take(wanted - places), &full()));
        }
        self.waiting = Some(waiting).filter(|waiting| waiting.operations.len() > 0);
        begun
    }

    /// Samples the keys of `operations` and collects hints for the ranges that other nodes lead.
    fn look(&mut self, router: &Router, operations: &[StreamOperation]) {
        if self.leaders.len() >= LOOKS {
            return;
        }
        for operation in operations.iter().step_by(operations.len().div_ceil(LOOKS).max(1)) {
            let key = operation.operation.as_ref().and_then(Operation::key);
            let Some(leader) = self.door.other_leader(router, key) else { continue };
            if self.leaders.iter().all(|told| told.start != leader.start) {
                self.leaders.push(leader);
            }
        }
    }

    /// Adds the size of a result's values to `size`. A result that is too large for a message fails only its own
    /// operation, not the stream. This can happen if the limits were lowered after a value was written.
    fn weigh(&self, answer: Reply, weight: &mut usize) -> Result<Reply, Status> {
        let bytes = match &answer {
            Reply::Get(got) => got.value.as_ref().map_or(0, |value| value.len()),
            Reply::CompareAndSwap(swap) => swap.actual.as_ref().map_or(0, |value| value.len()),
            Reply::Transact(done) => {
                done.results.iter().flat_map(|result| &result.value).map(|value| value.len()).sum()
            }
            _ => 0,
        };
        let max = self.door.config.limits.request_bytes;
        if bytes > max {
            let what = format!("the answer has {bytes} bytes and {max} are allowed: read it by a call of its own");
            return Err(refusal(Reason::TooLarge, &what));
        }
        *weight += bytes;
        Ok(answer)
    }
}

/// Runs an operation in its own task, so that it progresses even if the client stops reading responses. Other clients
/// may be waiting for its locks.
async fn apart(door: Arc<Admission>, entered: Entered, operation: Operation) -> Result<Reply, Status> {
    let work = async move { operate(&door, &entered, operation).await };
    let done = AbortOnDropHandle::new(tokio::spawn(work)).await;
    done.unwrap_or_else(|error| Err(refusal(Reason::Internal, &format!("an operation ended early: {error}"))))
}

/// Executes one operation. The large futures are boxed to keep this future small for the common operations.
async fn operate(door: &Admission, entered: &Entered, operation: Operation) -> Result<Reply, Status> {
    Ok(match operation {
        Operation::Get(asked) => Reply::Get(operations::get(door, entered, asked).await?),
        Operation::Put(asked) => Reply::Put(operations::put(door, entered, asked).await?),
        Operation::Delete(asked) => Reply::Delete(operations::delete(door, entered, asked).await?),
        Operation::Increment(asked) => Reply::Increment(operations::increment(door, entered, asked).await?),
        Operation::CompareAndSwap(asked) => {
            Reply::CompareAndSwap(operations::compare_and_swap(door, entered, asked).await?)
        }
        Operation::Batch(asked) => Reply::Batch(Box::pin(operations::batch(door, entered, asked)).await?),
        Operation::Transact(asked) => Reply::Transact(Box::pin(operations::transact(door, entered, asked)).await?),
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

fn answered(number: u64, answer: Result<Reply, Status>) -> v1::StreamResult {
    let answer = answer.unwrap_or_else(|status| Reply::Failure(failure(&status)));
    v1::StreamResult { operation_id: number, reply: Some(answer) }
}

/// Fails each of `operations` with the same status.
fn refused(
    operations: impl Iterator<Item = StreamOperation>,
    status: &Status,
) -> impl Iterator<Item = v1::StreamResult> {
    let failure = failure(status);
    operations.map(move |StreamOperation { operation_id: number, .. }| v1::StreamResult {
        operation_id: number,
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
pub(super) fn unreadable(status: &Status) -> Status {
    let reason = if status.code() == Code::OutOfRange { Reason::TooLarge } else { Reason::Invalid };
    refusal(reason, &format!("a message of the stream cannot be read: {}", status.message()))
}
