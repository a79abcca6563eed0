//! Delivers responses from the raftstore thread to their callers, in one batch per iteration and runtime.
//!
//! Waking each caller from the raftstore thread would take the runtime's queue lock, and often wake a sleeping thread,
//! once per response. Instead, a task on the callers' runtime wakes them back to back, which also lets their outgoing
//! messages be batched. Every runtime has its own such task, so the response to a SQL statement or a job does not pass
//! through the threads that serve gRPC.

use flotilla_types::{RangeError, RangeReply};
use tokio::runtime::{self, Handle};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of queued batches. If a runtime falls further behind, the raftstore thread wakes callers directly.
const BATCHES_MAX: usize = 64;

pub(crate) type RangeResult = Result<RangeReply, RangeError>;

/// The responses of one iteration, each with its caller's channel.
type ResponseBatch = Vec<(oneshot::Sender<RangeResult>, RangeResult)>;

/// The channel on which a caller waits for its response, and the runtime on which it does so.
pub(crate) struct Responder {
    sender: oneshot::Sender<RangeResult>,
    runtime: Handle,
}

impl Responder {
    /// Creates a channel to the calling task. Panics outside a tokio runtime.
    pub(crate) fn channel() -> (Self, oneshot::Receiver<RangeResult>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender, runtime: Handle::current() }, receiver)
    }

    /// Fails the request at once, and not as part of a batch.
    pub(crate) fn reject(self, error: RangeError) {
        let _ = self.sender.send(Err(error));
    }
}

/// Collects responses, and hands them to a task on each runtime. The tasks exit when this value is dropped.
#[derive(Default)]
pub(crate) struct ResponseDispatcher(Vec<Destination>);

/// A runtime that has sent requests. A node has only a few.
struct Destination {
    runtime: runtime::Id,
    batches: mpsc::Sender<ResponseBatch>,
    /// The responses since the last flush.
    pending: ResponseBatch,
}

impl ResponseDispatcher {
    /// Holds a response until the next [`Self::flush`].
    pub(crate) fn push(&mut self, Responder { sender, runtime }: Responder, result: RangeResult) {
        let id = runtime.id();
        if let Some(destination) = self.0.iter_mut().find(|destination| destination.runtime == id) {
            destination.pending.push((sender, result));
            return;
        }
        let (batches, mut received) = mpsc::channel(BATCHES_MAX);
        runtime.spawn(async move {
            while let Some(batch) = received.recv().await {
                deliver(batch);
            }
        });
        self.0.push(Destination { runtime: id, batches, pending: vec![(sender, result)] });
    }

    /// Sends the held responses.
    pub(crate) fn flush(&mut self) {
        for destination in self.0.iter_mut().filter(|destination| !destination.pending.is_empty()) {
            if let Err(error) = destination.batches.try_send(std::mem::take(&mut destination.pending)) {
                deliver(error.into_inner());
            }
        }
        // A runtime that has shut down has dropped its task.
        self.0.retain(|destination| !destination.batches.is_closed());
    }
}

fn deliver(batch: ResponseBatch) {
    for (caller, result) in batch {
        // The send fails if the caller has stopped waiting.
        let _ = caller.send(result);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::RangeId;

    use super::*;

    #[test]
    fn response_needs_no_runtime_but_that_of_its_caller() {
        let runtimes = [(); 2].map(|()| runtime::Builder::new_current_thread().enable_time().build().unwrap());
        let mut dispatcher = ResponseDispatcher::default();
        let error = RangeError::DeadlineExceeded { range: RangeId(1) };
        let [_unread, response] = runtimes.each_ref().map(|runtime| {
            let (responder, response) = runtime.block_on(async { Responder::channel() });
            dispatcher.push(responder, Err(error.clone()));
            response
        });
        dispatcher.flush();
        let timeout = std::time::Duration::from_secs(60);
        let received = runtimes[1].block_on(async { tokio::time::timeout(timeout, response).await });
        assert_eq!(received.unwrap().unwrap(), Err(error));
    }
}
