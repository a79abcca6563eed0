//! One call: attempts at one node after the other until there is an answer, a refusal, or no time left.
//!
//! ```text
//!  pick a node ─► attempt ─► answer ────────────────────────────► done
//!       ▲            ├─────► refused for good ──────────────────► Refused
//!       ├─ at once ──┤ node failed, another is untried           }  or Ambiguous, if any
//!       └─ backoff ──┘ range not ready, there or at all          }  attempt may have been done
//! ```
//! Operations that nodes have no room for are not sent (window.rs), and fare as if a node had refused them.
//!
//! This is the only place that tries again. What it keeps: the request id, so that a write takes effect once, and the
//! memory of attempts whose outcome is unknown. An answer to a later attempt with the same id settles them, because the
//! range remembers ids; a *refusal* does not, for a former copy of the request may still be on its way.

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
use tonic::{Code, Request, Response, Status};

use crate::Error;
use crate::channel::Channel;
use crate::client::kv_client;
use crate::error::{Failure, Next};
use crate::options::{Options, RETRY_WINDOW, TIMEOUT_MAX};
use crate::pool::{Node, Pool};
use crate::stream::{Unanswered, by_method};

/// Operations that weigh more go by a call of their own.
const TOGETHER_BYTES_MAX: usize = 64 << 10;
/// What an attempt needs at least to be answered: timers and busy machines are late by some milliseconds.
pub(crate) const ATTEMPT_MIN: Duration = Duration::from_millis(10);
/// A cluster that is about to be made is waited for, but not for as long as one that is there.
pub(crate) const INIT_PATIENCE: Duration = Duration::from_secs(5);
/// More than any way there and back takes: beyond that, a node that refused late had waited for something.
const ATTEMPT_MAX: Duration = Duration::from_millis(200);

/// What may be done about an attempt whose outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// It only reads: ask again.
    Read,
    /// Ask again with the same id.
    SameId(RequestId),
    /// It changes something and has no id: tell the caller.
    Never,
}

/// The bounds of one call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) repeat: Repeat,
    pub(crate) timeout: Duration,
    /// Silence of one node beyond which another is asked; twice as long after each attempt that needed more.
    pub(crate) attempt_timeout: Duration,
    /// A call before this one had the same id, and its outcome is unknown.
    pub(crate) doubtful: bool,
}

/// The waits between attempts: doubling, with jitter so that clients do not come back all at once.
pub(crate) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) fn new(options: &Options) -> Self {
        Self { next: options.backoff_min, max: options.backoff_max }
    }

    /// The next wait, at least what the node asked for.
    pub(crate) fn pause(&mut self, asked: Option<Duration>) -> Duration {
        let pause = self.next.mul_f64(rand::random_range(0.5..1.0));
        self.next = (self.next * 2).min(self.max);
        pause.max(asked.unwrap_or_default())
    }
}

/// An answer.
pub(crate) struct Answer<T> {
    pub(crate) answer: T,
    /// Whether a former attempt may have been done, or may yet be. An answer that says "done" settles that.
    pub(crate) doubtful: bool,
    /// Who gave it.
    pub(crate) node: Arc<Node>,
}

/// A call by a method of its own.
pub(crate) async fn call<M, T, F, Fut>(
    pool: &Pool,
    options: &Options,
    bounds: Bounds,
    message: M,
    method: F,
) -> Result<Answer<T>, Error>
where
    M: Clone,
    F: Fn(Channel, Request<M>) -> Fut,
    Fut: Future<Output = Result<Response<T>, Status>>,
{
    attempts(pool, options, bounds, None, |node, timeout| alone(pool, node, timeout, message.clone(), &method)).await
}

/// A call of an operation that a stream can carry.
pub(crate) async fn operate(
    pool: &Arc<Pool>,
    options: &Options,
    bounds: Bounds,
    operation: &Operation,
) -> Result<Answer<Reply>, Error> {
    let apart = AtomicBool::new(false);
    attempts(pool, options, bounds, operation.key(), |node, timeout| if_room(pool, node, timeout, operation, &apart))
        .await
}

/// Attempts until the deadline, preferably at the node that leads the range of `key`.
async fn attempts<T, F, Fut>(
    pool: &Pool,
    options: &Options,
    bounds: Bounds,
    key: Option<&Bytes>,
    attempt: F,
) -> Result<Answer<T>, Error>
where
    F: Fn(Arc<Node>, Duration) -> Fut,
    Fut: Future<Output = Result<T, Failure>>,
{
    let window = if matches!(bounds.repeat, Repeat::SameId(_)) { RETRY_WINDOW } else { TIMEOUT_MAX };
    let first = Instant::now();
    let deadline = first + bounds.timeout.min(window);
    let mut backoff = Backoff::new(options);
    let mut tried: Vec<Arc<Node>> = Vec::new();
    let (mut maybe_done, mut last) = (bounds.doubtful, None);
    // All that was met so far are nodes that belong to no cluster.
    let mut unmade = !bounds.doubtful;
    let mut longest = bounds.attempt_timeout;
    loop {
        let began = Instant::now();
        let left = deadline.saturating_duration_since(began);
        // A pause may take longer than it should.
        if let Some((error, needs)) = last.take()
            && left <= needs
        {
            return Err(settle(bounds.repeat, maybe_done, error));
        }
        let node = pool.pick(&tried, key);
        let timeout = longest.min(left);
        let failure = match attempt(Arc::clone(&node), timeout).await {
            Ok(answer) => {
                node.works();
                return Ok(Answer { answer, doubtful: maybe_done, node });
            }
            Err(failure) => failure,
        };
        maybe_done |= failure.maybe_done && bounds.repeat != Repeat::Read;
        if failure.works {
            node.works();
        }
        unmade &= failure.error.reason() == Some(Reason::NotInitialized);
        // What takes long, as a large value over a busy link or a wait for a lock does, begins anew, and would be cut off again. A node
        // that says so itself does it a little before the time is over.
        if began.elapsed() * 4 >= timeout * 3 {
            longest = timeout * 2;
        }
        let pause = match failure.next {
            Next::Later(_) if !options.wait_for_room && failure.error.reason() == Some(Reason::Overloaded) => {
                return Err(settle(bounds.repeat, maybe_done, failure.error));
            }
            Next::GiveUp => return Err(settle(bounds.repeat, maybe_done, failure.error)),
            Next::OtherNode => {
                pool.failed(&node);
                tried.push(node);
                if unmade && tried.len() >= pool.len() && first.elapsed() >= INIT_PATIENCE {
                    return Err(settle(bounds.repeat, maybe_done, failure.error));
                }
                if tried.len() < pool.len() { Duration::ZERO } else { backoff.pause(None) }
            }
            Next::Later(after) => backoff.pause(after),
            Next::Elsewhere(after) => {
                pool.doubt_leader(key, &node);
                tried.push(node);
                backoff.pause(after)
            }
        };
        // Cut off by the deadline, another attempt would put a doubt in the place of what this node said.
        let needs = if failure.works { (began.elapsed() * 2).clamp(ATTEMPT_MIN, ATTEMPT_MAX) } else { Duration::ZERO };
        let no_time = Instant::now() + pause + needs >= deadline;
        if no_time || (maybe_done && bounds.repeat == Repeat::Never) {
            return Err(settle(bounds.repeat, maybe_done, failure.error));
        }
        last = Some((failure.error, needs));
        if tried.len() >= pool.len() {
            tried.clear();
        }
        tokio::time::sleep(pause).await;
    }
}

/// One attempt at one node, by a method of its own.
async fn alone<M, T, F, Fut>(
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
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    match tokio::time::timeout(patience(timeout), method(node.channel(), request)).await {
        Ok(Ok(response)) => {
            if let Some(leader) = RangeLeader::from_metadata(response.metadata()) {
                pool.led([leader]);
            }
            Ok(response.into_inner())
        }
        Ok(Err(status)) => Err(Failure::of(&status, &node.address)),
        Err(_) => Err(Failure::silence(&node.address, timeout)),
    }
}

/// One attempt at one node, if it takes another operation.
async fn if_room(
    pool: &Arc<Pool>,
    node: Arc<Node>,
    timeout: Duration,
    operation: &Operation,
    apart: &AtomicBool,
) -> Result<Reply, Failure> {
    let under_way = node.window.enter(Instant::now()).map_err(|after| Failure::no_room(&node.address, after))?;
    let outcome = together(pool, &node, timeout, operation, apart).await;
    match &outcome {
        Ok(_) => under_way.answered(),
        Err(Failure { crowded: true, next: Next::Later(after), .. }) => {
            under_way.refused(after.unwrap_or_default(), Instant::now());
        }
        Err(_) => {}
    }
    outcome
}

/// One attempt at one node, over the stream that all callers share. Large operations go alone, so that none waits behind them, and
/// all of them do to a node of a version without streams. `apart`: a stream ended that this operation was on, and not because of its
/// node: somebody's answer could not be read, which each finds out by itself then.
async fn together(
    pool: &Arc<Pool>,
    node: &Arc<Node>,
    timeout: Duration,
    operation: &Operation,
    apart: &AtomicBool,
) -> Result<Reply, Failure> {
    let (bytes, size) = (operation.encoded_len(), pool.message_bytes_max());
    if node.has_streams() && !apart.load(Ordering::Relaxed) && bytes <= TOGETHER_BYTES_MAX {
        let answer = node.streams.send(operation.clone(), timeout, || node.channel(), pool);
        match tokio::time::timeout(patience(timeout), answer).await {
            Ok(Ok(Ok(Reply::Failure(failure)))) => return Err(Failure::told(failure, &node.address)),
            Ok(Ok(Ok(reply))) => return Ok(reply),
            Ok(Ok(Err(unanswered))) if unanswered.status.code() == Code::Unimplemented => node.lacks_streams(),
            Ok(Ok(Err(Unanswered { status, maybe_begun }))) => {
                let failure = Failure::of(&status, &node.address);
                if failure.next != Next::GiveUp {
                    return Err(Failure { maybe_done: failure.maybe_done && maybe_begun, ..failure });
                }
                apart.store(true, Ordering::Relaxed);
                return Err(Failure { maybe_done: maybe_begun, next: Next::Later(None), ..failure });
            }
            Ok(Err(_)) | Err(_) => return Err(Failure::silence(&node.address, timeout)),
        }
    }
    if bytes > size {
        return Err(Failure::too_large(&node.address, bytes, size));
    }
    let method = |channel, request| by_method(kv_client(channel, size), request);
    let answered = alone(pool, Arc::clone(node), timeout, operation.clone(), &method).await;
    // If something is too large now, it is the answer: that does not say that nothing was done.
    let may_answer_much = matches!(operation, Operation::CompareAndSwap(_) | Operation::Transact(_));
    answered.map_err(|failure| {
        let maybe_done = failure.maybe_done || (failure.is_too_large() && may_answer_much);
        Failure { maybe_done, ..failure }
    })
}

/// A little longer than the node is given, so that its own word about the deadline arrives.
fn patience(timeout: Duration) -> Duration {
    timeout + timeout / 8
}

/// What the caller is told at last.
fn settle(repeat: Repeat, maybe_done: bool, error: Error) -> Error {
    if !maybe_done {
        return error;
    }
    let request_id = match repeat {
        Repeat::SameId(id) => Some(id),
        Repeat::Read | Repeat::Never => None,
    };
    Error::Ambiguous { request_id, why: error.to_string() }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::sync::atomic::AtomicUsize;

    use flotilla_proto::reason::DOMAIN;
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;

    #[tokio::test]
    async fn a_refusal_is_not_followed_by_an_attempt_that_the_deadline_cuts_off() {
        let options = Options::default();
        let pool = Pool::new(&["a:1".to_owned()], &options).unwrap();
        for timeout in (30..60).map(Duration::from_millis) {
            let bounds = Bounds { repeat: Repeat::Read, timeout, attempt_timeout: timeout, doubtful: false };
            let met: Result<Answer<()>, _> = attempts(&pool, &options, bounds, None, |_, left| {
                std::future::ready(Err(match left < ATTEMPT_MIN {
                    true => Failure::silence("a:1", left),
                    false => Failure { works: true, ..Failure::no_room("a:1", Duration::ZERO) },
                }))
            })
            .await;
            assert_eq!(met.err().and_then(|error| error.reason()), Some(Reason::Overloaded), "{timeout:?}");
        }
    }

    /// A node that lost its peers is reached by clients all the same, and finds no leader for what it led.
    #[tokio::test]
    async fn a_node_that_finds_no_leader_is_not_the_only_one_that_is_asked() {
        let options = Options::default();
        let pool = Pool::new(&["a:1".to_owned(), "b:1".to_owned()], &options).unwrap();
        pool.led([RangeLeader { address: "a:1".to_owned(), ..RangeLeader::default() }]);
        let timeout = Duration::from_secs(30);
        let bounds = Bounds { repeat: Repeat::Read, timeout, attempt_timeout: timeout, doubtful: false };
        let key = Bytes::from_static(b"k");
        let asked = AtomicUsize::new(0);
        let met = attempts(&pool, &options, bounds, Some(&key), |node, _| {
            asked.fetch_add(1, Ordering::Relaxed);
            let cut_off = Status::with_error_details(
                Code::Unavailable,
                "nobody leads",
                ErrorDetails::with_error_info(Reason::RangeUnavailable.as_str(), DOMAIN, HashMap::new()),
            );
            std::future::ready(if node.address == "a:1" { Err(Failure::of(&cut_off, "a:1")) } else { Ok(()) })
        })
        .await;
        assert!(met.is_ok_and(|answer| answer.node.address == "b:1") && asked.into_inner() == 2);
        let first = (0..4).filter(|_| pool.pick(&[], Some(&key)).address == "a:1").count();
        assert_eq!(first, 2, "nothing says any more that it leads");
    }

    #[tokio::test]
    async fn who_needs_more_than_an_attempt_gets_twice_the_time_for_the_next() {
        let options = Options::default();
        let pool = Pool::new(&["a:1".to_owned(), "b:1".to_owned()], &options).unwrap();
        let (timeout, first) = (Duration::from_secs(20), Duration::from_millis(10));
        let bounds = Bounds { repeat: Repeat::Read, timeout, attempt_timeout: first, doubtful: false };
        // Nodes are silent, or say themselves that the time is over.
        for next in [Next::OtherNode, Next::Elsewhere(None), Next::Later(None)] {
            // It takes as long wherever it is tried.
            let answer = attempts(&pool, &options, bounds, None, |_, given| async move {
                if given >= first * 8 {
                    return Ok(given);
                }
                tokio::time::sleep(given * 4 / 5).await;
                Err(Failure { next, ..Failure::silence("a:1", given) })
            });
            assert!(answer.await.is_ok_and(|answer| answer.answer == first * 8), "{next:?}");
        }
    }

    #[tokio::test]
    async fn a_node_that_refuses_late_is_asked_again_while_there_is_time() {
        let options = Options::default();
        let pool = Pool::new(&["a:1".to_owned()], &options).unwrap();
        let timeout = Duration::from_secs(6);
        let bounds = Bounds { repeat: Repeat::Read, timeout, attempt_timeout: timeout, doubtful: false };
        let asked = AtomicBool::new(false);
        let met = attempts(&pool, &options, bounds, None, |_, _| async {
            if asked.swap(true, Ordering::Relaxed) {
                return Ok(());
            }
            // There is no time left for twice as long again.
            tokio::time::sleep(Duration::from_millis(2_200)).await;
            Err(Failure { works: true, ..Failure::no_room("a:1", Duration::ZERO) })
        })
        .await;
        assert!(met.is_ok());
    }
}
