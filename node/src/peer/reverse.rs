//! Requests from a node to a process that has dialled it. They travel on a stream that the other process has opened,
//! and are responded to in order.

use std::collections::VecDeque;
use std::time::Duration;

use futures::{Stream, stream};
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};

/// Maximum number of requests that are queued for one stream, and of those that wait for their responses.
pub(super) const QUEUE_MAX: usize = 256;

/// Sends requests of type `Q` on one stream, and receives responses of type `R`.
#[derive(Clone)]
pub(super) struct ReverseClient<Q, R>(mpsc::Sender<(Q, oneshot::Sender<R>)>);

impl<Q, R> ReverseClient<Q, R> {
    /// Returns the client, and the stream of its requests, which the caller passes to the sender of `responses`.
    pub(super) fn new(responses: Streaming<R>) -> (Self, impl Stream<Item = Result<Q, Status>> + use<Q, R>) {
        let (sender, queue) = mpsc::channel(QUEUE_MAX);
        (Self(sender), stream::unfold(Exchange { queue, responses, pending: VecDeque::new() }, Exchange::next))
    }

    /// Returns whether the stream has not ended.
    pub(super) fn is_open(&self) -> bool {
        !self.0.is_closed()
    }

    /// Returns the response to `request`, or `None` if the stream has ended or `timeout` has passed.
    pub(super) async fn call(self, request: Q, timeout: Duration) -> Option<R> {
        let (reply, response) = oneshot::channel();
        let call = async {
            self.0.send((request, reply)).await.ok()?;
            response.await.ok()
        };
        tokio::time::timeout(timeout, call).await.ok().flatten()
    }
}

struct Exchange<Q, R> {
    queue: mpsc::Receiver<(Q, oneshot::Sender<R>)>,
    responses: Streaming<R>,
    /// The callers of the requests in flight, oldest first.
    pending: VecDeque<oneshot::Sender<R>>,
}

impl<Q, R> Exchange<Q, R> {
    /// Returns the next request to send, and meanwhile passes on the responses.
    async fn next(mut self) -> Option<(Result<Q, Status>, Self)> {
        loop {
            tokio::select! {
                Some((request, reply)) = self.queue.recv(), if self.pending.len() < QUEUE_MAX => {
                    // A signal whose sender has stopped waiting would cancel a later statement.
                    if !reply.is_closed() {
                        self.pending.push_back(reply);
                        return Some((Ok(request), self));
                    }
                }
                response = self.responses.message() => {
                    let response = response.ok()??;
                    // The caller may have timed out.
                    let _ = self.pending.pop_front()?.send(response);
                }
            }
        }
    }
}
