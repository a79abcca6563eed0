//! The responses of a server-streaming RPC that can continue on another node, such as a scan or a watch.
//!
//! The first response is part of the attempt that opens the stream, so the retry loop handles a node that cannot serve
//! it. After that, [`ServerStream`] detects that the stream has failed. The caller knows from where to resume.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tonic::{Response, Status, Streaming};

use super::failure::{Failure, Next};
use super::hedge::Completed;
use super::pool::{Connections, Node, Pool};
use super::progress::Progress;
use crate::error::Error;

/// A new stream and its first response.
pub(crate) struct Opened<T> {
    first: T,
    responses: Streaming<T>,
    progress: Progress,
    /// When the request was sent.
    pub(crate) sent: Instant,
}

impl<T> Opened<T> {
    /// Starts `rpc` and waits for its first response.
    pub(crate) async fn read(
        rpc: impl Future<Output = Result<Response<Streaming<T>>, Status>>,
    ) -> Result<Response<Self>, Status> {
        let sent = Instant::now();
        let mut response = rpc.await?;
        let progress = Progress::of(&response);
        let first = response.get_mut().message().await?;
        let first = first.ok_or_else(|| Status::unavailable("the stream ended without data"))?;
        Ok(response.map(|responses| Self { first, responses, progress, sent }))
    }
}

/// An open stream and the node that serves it.
pub(crate) struct ServerStream<T> {
    responses: Streaming<T>,
    progress: Progress,
    pool: Arc<Pool>,
    node: Arc<Node>,
    connections: Arc<Connections>,
    sent: Instant,
}

impl<T> ServerStream<T> {
    /// Returns the first response of a stream that a node of `pool` has opened, and the rest of the stream.
    pub(crate) fn new(pool: Arc<Pool>, opened: Completed<Opened<T>>) -> (T, Self) {
        let Completed { response: Opened { first, responses, progress, sent }, node, connections, .. } = opened;
        (first, Self { responses, progress, pool, node, connections, sent })
    }

    /// Returns the next response, or `None` if the caller should open a new stream: this one has ended, failed with a
    /// transient error or made no progress for `idle_max`, or its node was silent for `silence_max`. Cancel-safe.
    pub(crate) async fn next(&mut self, idle_max: Duration, silence_max: Duration) -> Result<Option<T>, Error> {
        let next = self.progress.timeout(idle_max, self.responses.message());
        let node_failed = match self.connections.unless_silent(silence_max, pin!(next)).await {
            // A node ends a stream early if it is shutting down.
            Some(Some(Ok(response))) => return Ok(response),
            Some(Some(Err(status))) => match Failure::from_status(&status, &self.node.address) {
                Failure { error, next: Next::GiveUp, .. } => return Err(error),
                failure => failure.next == Next::OtherNode,
            },
            Some(None) => false,
            None => true,
        };
        if node_failed {
            self.avoid_node();
        }
        Ok(None)
    }

    /// Makes the next stream prefer another node, or behind a load balancer, use another connection.
    pub(crate) fn avoid_node(&self) {
        self.pool.mark_failed(&self.node);
        self.node.reconnect(self.sent);
    }
}
