//! `Kv.Stream`: many operations at once, each independent of the others.
//!
//! ```text
//!  requests ─► waiting ─► running ─► whatever is ready goes into one message
//!             of one       at most UNDER_WAY_MAX
//!             message
//! ```
//! All of it happens in the task that sends the answers: hardly an operation has a task or a channel of its own, and one wake-up serves
//! all that have become ready. While too many are under way no message is read, so that HTTP/2's window holds the client back.
//! The price: operations do not go on while their client does not take answers, and keep their places. Only those that may lock keys
//! of several ranges have tasks of their own.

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

/// Operations of one stream that are under way at a time: enough to keep a node busy, and a quarter of the room that all share.
const UNDER_WAY_MAX: usize = 1024;
/// When so many are under way and hardly one is answered for so long, they wait for something, a lock perhaps, that others need not: more
/// are let in.
const STANDS_STILL: Duration = Duration::from_millis(100);
/// An answer message that weighs so much waits for no other answer. With the largest answer on top it still fits the limit.
const ENOUGH_BYTES: usize = 256 << 10;
/// Keys of one message whose leaders are looked at, to tell the client of better nodes. A client with wrong beliefs sends many
/// messages, so that a few looks at each tell it soon.
const LOOKS: usize = 4;

/// An operation that was begun, with what is needed to answer it.
struct Begun {
    number: u64,
    method: Method,
    since: Instant,
    entered: Entered,
    operation: Operation,
}

/// What came in one message and was not begun yet.
struct Waiting {
    operations: std::vec::IntoIter<StreamOperation>,
    router: Router,
    since: Instant,
    /// The same in the router's time.
    came: Duration,
}

/// How many operations may be under way at this moment.
struct Most {
    count: usize,
    /// Operations that were begun.
    begun: u64,
    /// So many are under way since this was set up, when so many had been begun.
    full: Option<Pin<Box<Sleep>>>,
    begun_then: u64,
    /// Of those that were under way then, so many were answered.
    answered: usize,
}

impl Most {
    const fn new() -> Self {
        Self { count: UNDER_WAY_MAX, begun: 0, full: None, begun_then: 0, answered: 0 }
    }

    /// Numbers an operation that is begun.
    const fn begins(&mut self) -> u64 {
        self.begun += 1;
        self.begun
    }

    /// One was answered.
    const fn ends(&mut self, begun: u64) {
        if begun <= self.begun_then {
            self.answered += 1;
        }
    }

    /// Looks whether more may be under way than before, and sees to it that the task wakes for the next look.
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

/// The side of a stream that takes operations in.
struct Intake {
    door: Arc<Admission>,
    places: Places,
    requests: Pin<Box<TakeUntil<Streaming<v1::StreamRequest>, WaitForCancellationFutureOwned>>>,
    waiting: Option<Waiting>,
    /// To be told with the next answers.
    leaders: Vec<v1::RangeLeader>,
    /// No more messages come: the client has ended its half, the node stops, or what came could not be read.
    ended: Option<Result<(), Status>>,
}

/// Answers operations until the client's half has ended and all were answered.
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
    /// Whether there are operations to begin. Reads the next message if the last one's were all begun.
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

    /// Begins operations that wait, not more than there is room for. The node's own limit refuses operations, not the stream.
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

    /// Tells of nodes that lead ranges which this one was asked about.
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

    /// Adds what an answer weighs. One that no message can hold must not end the stream: a value may be older than the limits.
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

/// Does an operation that must go on while its client takes no answers: others may wait for what it has locked.
async fn apart(door: Arc<Admission>, entered: Entered, operation: Operation) -> Result<Reply, Status> {
    let work = async move { operate(&door, &entered, operation).await };
    let done = AbortOnDropHandle::new(tokio::spawn(work)).await;
    done.unwrap_or_else(|error| Err(refusal(Reason::Internal, &format!("an operation ended early: {error}"))))
}

/// Does one operation. The large ones are kept apart, so that the others take less memory.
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

/// The same refusal for each.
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

/// What a call of its own would have ended with.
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

/// Where a message ends is not known after one that makes no sense: what came before is answered, and the stream ends.
pub(super) fn unreadable(status: &Status) -> Status {
    let reason = if status.code() == Code::OutOfRange { Reason::TooLarge } else { Reason::Invalid };
    refusal(reason, &format!("a message of the stream cannot be read: {}", status.message()))
}
