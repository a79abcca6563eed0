//! Multiplexes the operations of all callers onto one `Kv.Stream` RPC per node.
//!
//! ```text
//!  caller ─► queue ─► RequestStream: batches the queued operations ══► node
//!    ▲                                                                  │
//!    └── oneshot ◄── reader task: matches results by operation id ◄═════┘
//! ```
//!
//! Batching uses no timer: operations accumulate while the previous message is being sent. The queue holds one
//! operation per waiting caller, so the number of callers bounds it. If a caller gives up, its operation is dropped
//! from the queue, or its result is discarded.
//!
//! The first operation opens the stream. After the stream breaks or the node ends it, the next operation opens a new
//! one. This module never retries: an operation without a result is a failed attempt for retry.rs.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::milliseconds;
use parking_lot::{Mutex, MutexGuard};
use slab::Slab;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use super::progress::{Channel, Progress};

/// A message takes no further operations once it has reached this size.
const MESSAGE_BYTES: usize = 256 << 10;

/// The error for an operation whose stream ended before its result arrived.
#[derive(Debug, Clone)]
pub(crate) struct StreamError {
    /// The status that ended the stream.
    pub(crate) status: Status,
    /// Whether the node may have started the operation.
    pub(crate) maybe_started: bool,
}

type Outcome = Result<Reply, StreamError>;

/// Holds the current stream to a node, if one is open.
#[derive(Default)]
pub(crate) struct SharedStream(Mutex<Option<OpenStream>>);

struct OpenStream {
    shared: Arc<Shared>,
    progress: Progress,
    /// `None` once the stream is retired. Its reader then ends together with the stream.
    reader: Option<AbortHandle>,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.reader.iter().for_each(AbortHandle::abort);
    }
}

impl SharedStream {
    /// Queues an operation and returns a receiver for its result, and the progress of the stream. Dropping the receiver
    /// abandons the operation.
    ///
    /// If no stream is open, calls `connect` for a stub and its progress, for the request that opens the stream, and
    /// for a callback that receives the node's leader hints.
    pub(crate) fn send<L: Fn(Vec<v1::RangeLeader>) + Send + 'static>(
        &self,
        operation: Operation,
        timeout: Duration,
        connect: impl FnOnce() -> (KvClient<Channel>, Progress, Request<()>, L),
    ) -> (oneshot::Receiver<Outcome>, Progress) {
        let (caller, result) = oneshot::channel();
        let mut opened = self.0.lock();
        let usable = opened.take_if(|opened| !opened.shared.state().ended);
        let usable = usable.unwrap_or_else(|| {
            let shared = Arc::new(Shared::default());
            let end = StreamError { status: Status::cancelled("the stream was closed"), maybe_started: true };
            let reader = Reader { shared: Arc::clone(&shared), end };
            let (kv, progress, request, on_leaders) = connect();
            let reading = read(reader, kv, request, on_leaders);
            OpenStream { shared, progress, reader: Some(tokio::spawn(reading).abort_handle()) }
        });
        let opened = opened.insert(usable);
        opened.shared.push(operation, timeout, caller);
        (result, opened.progress.clone())
    }

    /// Makes the next operation open a new stream. The current one ends after the results of its operations, or with
    /// its connection, which the keepalive closes if the node hangs.
    pub(crate) fn retire(&self) {
        let Some(mut opened) = self.0.lock().take() else { return };
        opened.reader = None;
        let mut state = opened.shared.state();
        state.retired = true;
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }
}

/// State shared by the callers, the request stream and the reader of one stream.
#[derive(Default)]
struct Shared(Mutex<State>);

#[derive(Default)]
struct State {
    /// Operations that have not been handed to the transport yet.
    queue: Vec<v1::StreamOperation>,
    /// The callers of all queued and in-flight operations, by operation id. Ids are reused after completion.
    callers: Slab<oneshot::Sender<Outcome>>,
    /// Wakes the task that polls the request stream. Set while the queue is empty.
    waker: Option<Waker>,
    /// Whether the stream has ended, so that it accepts no more operations.
    ended: bool,
    /// Whether the request stream should end once the queue is empty.
    retired: bool,
}

impl State {
    fn take_caller(&mut self, operation_id: u64) -> Option<oneshot::Sender<Outcome>> {
        self.callers.try_remove(usize::try_from(operation_id).ok()?)
    }

    /// Removes the next batch from the queue, dropping operations whose callers have given up.
    fn take_batch(&mut self) -> Vec<v1::StreamOperation> {
        let mut message = std::mem::take(&mut self.queue);
        let mut bytes = 0;
        let mut batch_len = 0;
        message.retain(|operation| {
            let caller = self.callers.get(operation.operation_id as usize);
            if caller.is_none_or(oneshot::Sender::is_closed) {
                self.take_caller(operation.operation_id);
                return false;
            }
            if bytes < MESSAGE_BYTES {
                bytes += operation.operation.as_ref().map_or(0, Operation::encoded_len);
                batch_len += 1;
            }
            true
        });
        self.queue = message.split_off(batch_len);
        message
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn push(&self, operation: Operation, timeout: Duration, caller: oneshot::Sender<Outcome>) {
        let mut state = self.state();
        if state.ended {
            // The stream ended after `send` checked it. Ignore the error if the caller has gone.
            let status = Status::unavailable("the stream has ended");
            return drop(caller.send(Err(StreamError { status, maybe_started: false })));
        }
        let operation_id = state.callers.insert(caller) as u64;
        // Zero would select the node's default timeout.
        let timeout_ms = milliseconds(timeout).max(1);
        state.queue.push(v1::StreamOperation { operation_id, timeout_ms, operation: Some(operation) });
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn deliver(&self, results: Vec<v1::StreamResult>) {
        let mut state = self.state();
        let callers: Vec<_> = results.iter().map(|result| state.take_caller(result.operation_id)).collect();
        // Release the lock before waking the callers, which will need it for their next operations.
        drop(state);
        for (caller, result) in callers.into_iter().zip(results) {
            if let (Some(caller), Some(result)) = (caller, result.reply) {
                // The caller may have given up.
                let _ = caller.send(Ok(result));
            }
        }
    }

    /// Fails all pending operations with `end`, and ends the request stream. Queued operations were certainly not sent.
    fn end(&self, end: &StreamError) {
        let mut state = self.state();
        state.ended = true;
        for operation in std::mem::take(&mut state.queue) {
            if let Some(caller) = state.take_caller(operation.operation_id) {
                let _ = caller.send(Err(StreamError { maybe_started: false, ..end.clone() }));
            }
        }
        for caller in state.callers.drain() {
            let _ = caller.send(Err(end.clone()));
        }
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }
}

/// The request half of the stream.
struct RequestStream {
    shared: Arc<Shared>,
    /// Whether the task has already yielded for the current batch.
    yielded: bool,
}

impl Stream for RequestStream {
    type Item = v1::StreamRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let shared = Arc::clone(&self.shared);
        let mut state = shared.state();
        // hyper polls the request stream from a task of its own, which holds the connection open until the stream ends.
        if state.ended || (state.retired && state.queue.is_empty()) {
            return Poll::Ready(None);
        }
        if state.queue.is_empty() {
            state.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        // Yield once, so that other runnable callers can add their operations to this batch.
        self.yielded = !self.yielded;
        if self.yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let operations = state.take_batch();
        if operations.is_empty() {
            // All callers have given up. Poll again, which ends the stream or waits for operations.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Some(v1::StreamRequest { operations }))
    }
}

/// Guard that fails the pending operations when the reader task ends or is aborted.
struct Reader {
    shared: Arc<Shared>,
    /// The error that the pending operations receive.
    end: StreamError,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.end(&self.end);
    }
}

/// Opens the stream and delivers results until it ends.
async fn read(
    mut reader: Reader,
    mut kv: KvClient<Channel>,
    request: Request<()>,
    on_leaders: impl Fn(Vec<v1::RangeLeader>),
) {
    let messages = RequestStream { shared: Arc::clone(&reader.shared), yielded: false };
    let mut results = match kv.stream(request.map(|()| messages)).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            // A node checks the credentials before it reads any operation.
            let maybe_started = !matches!(status.code(), tonic::Code::Unauthenticated | tonic::Code::PermissionDenied);
            reader.end = StreamError { status, maybe_started };
            return;
        }
    };
    loop {
        match results.message().await {
            Ok(Some(message)) => {
                reader.shared.deliver(message.results);
                if !message.leaders.is_empty() {
                    on_leaders(message.leaders);
                }
            }
            // A node ends a stream with status OK only after responding to every operation that it started. tonic
            // reports a stream that ends without a status as an error.
            Ok(None) => {
                let status = Status::unavailable("the node has ended the stream");
                reader.end = StreamError { status, maybe_started: false };
                return;
            }
            Err(status) => return reader.end.status = status,
        }
    }
}

/// Executes an operation through its unary RPC.
pub(crate) async fn call_unary(
    mut kv: KvClient<Channel>,
    request: Request<Operation>,
) -> Result<Response<Reply>, Status> {
    let (metadata, extensions, operation) = request.into_parts();
    macro_rules! call {
        ($method:ident, $request:expr, $result:expr) => {
            kv.$method(Request::from_parts(metadata, extensions, $request)).await.map(|response| response.map($result))
        };
    }
    match operation {
        Operation::Get(request) => call!(get, request, Reply::Get),
        Operation::Put(request) => call!(put, request, Reply::Put),
        Operation::Delete(request) => call!(delete, request, Reply::Delete),
        Operation::CompareAndSwap(request) => call!(compare_and_swap, request, Reply::CompareAndSwap),
        Operation::Batch(request) => call!(batch, request, Reply::Batch),
        Operation::Increment(request) => call!(increment, request, Reply::Increment),
        Operation::Transact(request) => call!(transact, request, Reply::Transact),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enqueue(shared: &Shared, key: &str, bytes: usize) -> oneshot::Receiver<Outcome> {
        let (caller, result) = oneshot::channel();
        let put = v1::PutRequest { key: key.to_owned().into(), value: vec![0; bytes].into(), ..Default::default() };
        shared.push(Operation::Put(put), Duration::from_secs(1), caller);
        result
    }

    fn keys(message: &[v1::StreamOperation]) -> Vec<&[u8]> {
        message.iter().map(|sent| &sent.operation.as_ref().unwrap().key().unwrap()[..]).collect()
    }

    #[test]
    fn abandoned_operation_is_not_sent_and_frees_its_id() {
        let shared = Shared::default();
        let (_a, b, _c) = (enqueue(&shared, "a", 1), enqueue(&shared, "b", 1), enqueue(&shared, "c", 1));
        drop(b);
        assert_eq!(keys(&shared.state().take_batch()), [b"a", b"c"]);
        let _d = enqueue(&shared, "d", 1);
        assert_eq!(shared.state().callers.len(), 3);
        assert!((0..3).all(|id| shared.state().callers.contains(id)), "the abandoned id is reused");
    }

    #[test]
    fn batches_are_bounded_and_keep_order() {
        let shared = Shared::default();
        let _results: Vec<_> =
            ["a", "b", "c"].into_iter().map(|key| enqueue(&shared, key, MESSAGE_BYTES / 2)).collect();
        assert_eq!(keys(&shared.state().take_batch()), [b"a", b"b"]);
        assert_eq!(keys(&shared.state().take_batch()), [b"c"]);
        assert!(shared.state().take_batch().is_empty());
    }

    #[test]
    fn only_sent_operations_are_ambiguous_when_stream_ends() {
        let shared = Shared::default();
        let mut sent = enqueue(&shared, "a", 1);
        assert_eq!(shared.state().take_batch().len(), 1);
        let mut queued = enqueue(&shared, "b", 1);
        shared.end(&StreamError { status: Status::unavailable("broken"), maybe_started: true });
        assert!(sent.try_recv().unwrap().unwrap_err().maybe_started);
        assert!(!queued.try_recv().unwrap().unwrap_err().maybe_started);
    }
}
