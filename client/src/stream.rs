//! The stream of operations to one node, shared by all callers.
//!
//! ```text
//!  caller ─► queue ─► whatever has gathered goes into one message ══► node
//!    ▲                                                                 │
//!    └── place ◄── reader: hands each answer to who waits for it ◄═════┘
//! ```
//! Nothing waits for others to come: while one message is made and sent, the next one gathers by itself. The queue holds one
//! operation for each caller that waits, so the callers bound it. One who went away leaves an operation that is not sent any
//! more, or an answer that nobody takes.
//!
//! A stream is made with the first operation and lives until it breaks, or the node ends it; the next operation makes another.
//! Trying again is not this module's matter: an operation without an answer is one failed attempt (call.rs).

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::milliseconds;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use crate::channel::Channel;
use crate::client::kv_client;
use crate::pool::Pool;

/// A message is sent when it weighs so much, although more operations wait.
const MESSAGE_BYTES: usize = 256 << 10;

/// Why an operation has no answer.
#[derive(Debug, Clone)]
pub(crate) struct Unanswered {
    /// What ended the stream.
    pub(crate) status: Status,
    /// Whether the node may have begun the operation.
    pub(crate) maybe_begun: bool,
}

type Outcome = Result<Reply, Unanswered>;

/// The present stream to a node, if there is one.
#[derive(Default)]
pub(crate) struct Streams(Mutex<Option<Opened>>);

struct Opened {
    shared: Arc<Shared>,
    reader: AbortHandle,
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Streams {
    /// Sends an operation; who drops the receiver does not want the answer any more.
    pub(crate) fn send(
        &self,
        operation: Operation,
        timeout: Duration,
        channel: impl FnOnce() -> Channel,
        pool: &Arc<Pool>,
    ) -> oneshot::Receiver<Outcome> {
        let (caller, answer) = oneshot::channel();
        let mut opened = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let usable = opened.take_if(|opened| !opened.shared.state().ended);
        let usable = usable.unwrap_or_else(|| {
            let shared = Arc::new(Shared::default());
            let end = Unanswered { status: Status::cancelled("the stream was closed"), maybe_begun: true };
            let reader = Reader { shared: Arc::clone(&shared), end };
            let reading = read(reader, channel(), pool.message_bytes_max(), Arc::downgrade(pool));
            Opened { shared, reader: tokio::spawn(reading).abort_handle() }
        });
        opened.insert(usable).shared.push(operation, timeout, caller);
        answer
    }
}

/// What callers, sender and reader of one stream share.
#[derive(Default)]
struct Shared(Mutex<State>);

#[derive(Default)]
struct State {
    /// Not sent yet.
    queue: Vec<v1::StreamOperation>,
    /// By the numbers of operations, which are used again once they were answered.
    callers: Vec<Option<oneshot::Sender<Outcome>>>,
    free: Vec<usize>,
    /// The task that sends, when there was nothing to be sent.
    sender: Option<Waker>,
    ended: bool,
}

impl State {
    fn caller(&mut self, number: u64) -> Option<oneshot::Sender<Outcome>> {
        let place = usize::try_from(number).ok()?;
        let caller = self.callers.get_mut(place)?.take()?;
        self.free.push(place);
        Some(caller)
    }

    /// Takes the next message out of the queue, without what nobody waits for any more.
    fn gather(&mut self) -> Vec<v1::StreamOperation> {
        let mut message = std::mem::take(&mut self.queue);
        let mut weight = 0;
        let mut fits = 0;
        message.retain(|operation| {
            let caller = self.callers[operation.operation_id as usize].as_ref();
            if caller.is_none_or(oneshot::Sender::is_closed) {
                self.caller(operation.operation_id);
                return false;
            }
            if weight < MESSAGE_BYTES {
                weight += operation.operation.as_ref().map_or(0, Operation::encoded_len);
                fits += 1;
            }
            true
        });
        self.queue = message.split_off(fits);
        message
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, operation: Operation, timeout: Duration, caller: oneshot::Sender<Outcome>) {
        let mut state = self.state();
        if state.ended {
            // Just now. The caller may have gone.
            let status = Status::unavailable("the stream has ended");
            return drop(caller.send(Err(Unanswered { status, maybe_begun: false })));
        }
        let place = state.free.pop().unwrap_or(state.callers.len());
        match state.callers.get_mut(place) {
            Some(free) => *free = Some(caller),
            None => state.callers.push(Some(caller)),
        }
        // Never 0, which would mean the node's default.
        let timeout_ms = milliseconds(timeout).max(1);
        state.queue.push(v1::StreamOperation { operation_id: place as u64, timeout_ms, operation: Some(operation) });
        let sender = state.sender.take();
        drop(state);
        if let Some(sender) = sender {
            sender.wake();
        }
    }

    fn answered(&self, answers: Vec<v1::StreamResult>) {
        let mut state = self.state();
        let callers: Vec<_> = answers.iter().map(|answer| state.caller(answer.operation_id)).collect();
        // Whoever is woken will want the lock.
        drop(state);
        for (caller, answer) in callers.into_iter().zip(answers) {
            if let (Some(caller), Some(answer)) = (caller, answer.reply) {
                // The caller may have gone.
                let _ = caller.send(Ok(answer));
            }
        }
    }

    /// No answers will come any more. What is still in the queue did not leave.
    fn end(&self, end: &Unanswered) {
        let mut state = self.state();
        state.ended = true;
        for operation in std::mem::take(&mut state.queue) {
            if let Some(caller) = state.caller(operation.operation_id) {
                let _ = caller.send(Err(Unanswered { maybe_begun: false, ..end.clone() }));
            }
        }
        for caller in std::mem::take(&mut state.callers).into_iter().flatten() {
            let _ = caller.send(Err(end.clone()));
        }
    }
}

/// The client's half of the stream.
struct Messages {
    shared: Arc<Shared>,
    /// Whether others were let go first.
    stepped_back: bool,
}

impl Stream for Messages {
    type Item = v1::StreamRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let shared = Arc::clone(&self.shared);
        let mut state = shared.state();
        if state.queue.is_empty() {
            state.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        // The first caller woke this task, and others are about to run that have something to send too.
        self.stepped_back = !self.stepped_back;
        if self.stepped_back {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let operations = state.gather();
        if operations.is_empty() {
            state.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(v1::StreamRequest { operations }))
    }
}

/// Tells the callers how the stream ended, also if its reader is dropped.
struct Reader {
    shared: Arc<Shared>,
    end: Unanswered,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.end(&self.end);
    }
}

/// Opens the stream and hands out answers until it ends.
async fn read(mut reader: Reader, channel: Channel, size: usize, pool: Weak<Pool>) {
    let messages = Messages { shared: Arc::clone(&reader.shared), stepped_back: false };
    let mut answers = match kv_client(channel, size).stream(messages).await {
        Ok(response) => response.into_inner(),
        Err(status) => return reader.end.status = status,
    };
    loop {
        match answers.message().await {
            Ok(Some(message)) => {
                reader.shared.answered(message.results);
                if let Some(pool) = pool.upgrade().filter(|_| !message.leaders.is_empty()) {
                    pool.led(message.leaders);
                }
            }
            // A node that ends a stream has answered all that it had begun.
            Ok(None) => {
                let status = Status::unavailable("the node has ended the stream");
                reader.end = Unanswered { status, maybe_begun: false };
                return;
            }
            Err(status) => return reader.end.status = status,
        }
    }
}

/// The same operation by the method of its name.
pub(crate) async fn by_method(
    mut kv: KvClient<Channel>,
    request: Request<Operation>,
) -> Result<Response<Reply>, Status> {
    let (metadata, extensions, operation) = request.into_parts();
    macro_rules! call {
        ($method:ident, $asked:expr, $answer:expr) => {
            kv.$method(Request::from_parts(metadata, extensions, $asked)).await.map(|response| response.map($answer))
        };
    }
    match operation {
        Operation::Get(asked) => call!(get, asked, Reply::Get),
        Operation::Put(asked) => call!(put, asked, Reply::Put),
        Operation::Delete(asked) => call!(delete, asked, Reply::Delete),
        Operation::CompareAndSwap(asked) => call!(compare_and_swap, asked, Reply::CompareAndSwap),
        Operation::Batch(asked) => call!(batch, asked, Reply::Batch),
        Operation::Increment(asked) => call!(increment, asked, Reply::Increment),
        Operation::Transact(asked) => call!(transact, asked, Reply::Transact),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(shared: &Shared, key: &str, bytes: usize) -> oneshot::Receiver<Outcome> {
        let (caller, answer) = oneshot::channel();
        let put = v1::PutRequest { key: key.to_owned().into(), value: vec![0; bytes].into(), ..Default::default() };
        shared.push(Operation::Put(put), Duration::from_secs(1), caller);
        answer
    }

    fn keys(message: &[v1::StreamOperation]) -> Vec<&[u8]> {
        message.iter().map(|sent| &sent.operation.as_ref().unwrap().key().unwrap()[..]).collect()
    }

    #[test]
    fn what_nobody_waits_for_is_not_sent_and_leaves_its_place() {
        let shared = Shared::default();
        let (_a, b, _c) = (ask(&shared, "a", 1), ask(&shared, "b", 1), ask(&shared, "c", 1));
        drop(b);
        assert_eq!(keys(&shared.state().gather()), [b"a", b"c"]);
        let _d = ask(&shared, "d", 1);
        assert_eq!(shared.state().callers.len(), 3);
        assert!(shared.state().callers.iter().all(Option::is_some));
    }

    #[test]
    fn a_message_is_bounded_and_the_rest_goes_next_in_order() {
        let shared = Shared::default();
        let _answers: Vec<_> = ["a", "b", "c"].into_iter().map(|key| ask(&shared, key, MESSAGE_BYTES / 2)).collect();
        assert_eq!(keys(&shared.state().gather()), [b"a", b"b"]);
        assert_eq!(keys(&shared.state().gather()), [b"c"]);
        assert!(shared.state().gather().is_empty());
    }

    #[test]
    fn what_did_not_leave_was_not_done_when_the_stream_ends() {
        let shared = Shared::default();
        let mut sent = ask(&shared, "a", 1);
        assert_eq!(shared.state().gather().len(), 1);
        let mut queued = ask(&shared, "b", 1);
        shared.end(&Unanswered { status: Status::unavailable("broken"), maybe_begun: true });
        assert!(sent.try_recv().unwrap().unwrap_err().maybe_begun);
        assert!(!queued.try_recv().unwrap().unwrap_err().maybe_begun);
    }
}
