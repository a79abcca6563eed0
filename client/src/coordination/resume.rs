//! A stream without an end, which is reopened on any node when it fails.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tonic::{Request, Streaming};

use super::call::Method;
use crate::client::Client;
use crate::error::Error;
use crate::transport::retry::{Backoff, RetrySafety, call};
use crate::transport::server_stream::{Opened, ServerStream};

/// The time after which an observer without changes reopens its stream. Such a stream carries no progress reports, so
/// this bounds how stale an observer can be without an error.
pub(super) const OBSERVER_IDLE_MAX: Duration = Duration::from_secs(60);

/// The responses to a request of type `M`, from successive streams.
pub(super) struct ResumingStream<M, T> {
    client: Client,
    /// The request that opens the next stream. The caller keeps its position up to date.
    pub(super) request: M,
    method: Method<M, Streaming<T>>,
    /// The time without a response after which the stream is replaced even though its node is alive.
    idle_max: Duration,
    stream: Option<ServerStream<T>>,
    /// Slows down reopening if streams fail right after their first response, as they do on an overloaded node.
    backoff: Backoff,
    reopen_at: Option<Instant>,
    /// While the position does not advance: since when, and for how long this stream may stay that way.
    stalled: Option<(Instant, Duration)>,
}

impl<M: Clone + Sync, T: Send + 'static> ResumingStream<M, T> {
    pub(super) fn new(client: &Client, request: M, idle_max: Duration, method: Method<M, Streaming<T>>) -> Self {
        let backoff = Backoff::new(&client.shared.options);
        Self {
            client: client.clone(),
            request,
            method,
            idle_max,
            stream: None,
            backoff,
            reopen_at: None,
            stalled: None,
        }
    }

    /// Records whether a response has advanced the position, and replaces a stream that keeps repeating it. Its node
    /// may be cut off from the cluster. The time allowed doubles with each stream, so that a long catch-up can finish.
    pub(super) fn record_progress(&mut self, has_advanced: bool) {
        self.stalled = match self.stalled {
            _ if has_advanced => None,
            None => Some((Instant::now(), self.client.shared.options.attempt_timeout)),
            Some((since, allowed)) if since.elapsed() >= allowed => {
                self.stream.take().iter().for_each(ServerStream::avoid_node);
                Some((Instant::now(), allowed * 2))
            }
            stalled => stalled,
        };
    }

    /// Returns the next response, which may be the first of a new stream. Cancel-safe.
    ///
    /// Fails if the error is permanent, or if no stream can be opened within the client's timeout. The next call then
    /// tries again.
    pub(super) async fn next(&mut self) -> Result<T, Error> {
        let options = &self.client.shared.options;
        if let Some(stream) = &mut self.stream {
            let next = stream.next(self.idle_max, options.silence_timeout.min(self.idle_max)).await;
            if let Ok(Some(response)) = next {
                self.backoff = Backoff::new(options);
                return Ok(response);
            }
            (self.stream, self.reopen_at) = (None, Some(Instant::now() + self.backoff.pause(None)));
            next?;
        }
        if let Some(reopen_at) = self.reopen_at {
            sleep_until(reopen_at).await;
        }
        let (pool, method) = (self.client.shared.pool.for_watches(), self.method);
        let attempt = |channel, mut request: Request<M>| {
            // The timeout applies to this attempt to open the stream, and not to the whole stream.
            request.metadata_mut().remove("grpc-timeout");
            Opened::read(method(channel, options.message_bytes_max, request))
        };
        let policy = self.client.policy(RetrySafety::Idempotent, options.attempt_timeout);
        let opened = call(&pool, options, policy, self.request.clone(), attempt).await?;
        let (first, stream) = ServerStream::new(pool, opened);
        self.stream = Some(stream);
        Ok(first)
    }
}
