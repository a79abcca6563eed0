//! [`Client`]: connection setup, node discovery, request ids, and the entry points into the transport layer.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_proto::v1::admin_client::AdminClient;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::placement_client::PlacementClient;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::{RequestId, Timestamp, TraceParent};
use tokio::task::AbortHandle;
use tonic::{Request, Response, Status};

use crate::error::Error;
use crate::options::{Discovery, Options, TIMEOUT_MAX};
use crate::request_id::RequestIdGenerator;
use crate::transport::connector::Connector;
use crate::transport::discovery;
use crate::transport::grpc::{admin_client, kv_client};
use crate::transport::pool::Pool;
use crate::transport::progress::{Channel, Progress};
use crate::transport::retry::{Completed, INIT_WAIT, RetryPolicy, RetrySafety, call, call_near, execute};

/// Delay between status requests while waiting for a node that can report the cluster time.
const CLUSTER_TIME_POLL: Duration = Duration::from_millis(50);

/// A handle to a Flotilla cluster.
///
/// Clones are cheap and share their connections, which close when the last clone is dropped.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    timeout: Duration,
    /// See [`Options::hard_timeout`].
    pub(crate) hard_timeout: bool,
    /// The request id that all writes of this clone reuse. Set by [`Client::resuming`].
    pub(crate) resumed: Option<RequestId>,
    /// Set by [`Client::fenced`] and [`Client::owned_by`].
    pub(crate) conditions: Option<Arc<WriteConditions>>,
    /// Set by [`Client::with_traceparent`].
    pub(crate) traceparent: Option<TraceParent>,
}

/// The locks and the session that a client attaches to its writes.
#[derive(Clone, Default)]
pub(crate) struct WriteConditions {
    pub(crate) fences: Vec<v1::Fence>,
    pub(crate) session: Option<Bytes>,
}

/// State shared by all clones of a client.
pub(crate) struct Shared {
    pub(crate) pool: Arc<Pool>,
    pub(crate) options: Options,
    pub(crate) request_ids: Arc<RequestIdGenerator>,
    /// The task that refreshes the node list, if discovery is enabled.
    discovery: Option<AbortHandle>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(discovery) = &self.discovery {
            discovery.abort();
        }
    }
}

impl Client {
    /// Connects to a cluster.
    ///
    /// `addresses` are the client addresses (`host:port`) of one or more nodes, gateways or load balancers.
    /// [`Options::discovery`] decides whether the client also connects to other nodes.
    ///
    /// # Errors
    /// [`Error::BadEndpoint`] if an address is invalid or none is given. [`Error::Tls`] if the certificates cannot be
    /// loaded or are not accepted. [`Error::Unreachable`] if no node responds within the timeout.
    pub async fn connect<A: Into<String>>(
        addresses: impl IntoIterator<Item = A>,
        options: Options,
    ) -> Result<Self, Error> {
        let addresses: Vec<String> = addresses.into_iter().map(Into::into).collect();
        let connector = Connector::new(&options.security, options.connect_timeout).await?;
        let pool = Arc::new(Pool::new(&addresses, &options, connector)?);
        let request_ids = Arc::new(RequestIdGenerator::new());
        request_ids.observe(status(&pool, &options, options.timeout).await?.timestamp.as_ref());
        let discovery = (options.discovery != Discovery::Never).then(|| {
            let task = discovery::run(Arc::clone(&pool), options.clone());
            tokio::spawn(task).abort_handle()
        });
        let (timeout, hard_timeout) = (options.timeout.min(TIMEOUT_MAX), options.hard_timeout);
        Ok(Self {
            shared: Arc::new(Shared { pool, options, request_ids, discovery }),
            timeout,
            hard_timeout,
            resumed: None,
            conditions: None,
            traceparent: None,
        })
    }

    /// Returns a clone that uses `timeout` for each request, including its retries and the transfer of its data. The
    /// timeout is capped at one day.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { hard_timeout: true, ..self.with_time_left(timeout) }
    }

    /// Like [`Self::with_timeout`], but does not make the timeout a hard one.
    pub(crate) fn with_time_left(&self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(TIMEOUT_MAX), ..self.clone() }
    }

    /// Waits for a message of an open stream. Returns `None` after `limit` without `progress`, or after `time_left` if
    /// the timeout is a hard one.
    pub(crate) async fn receive<T>(
        &self,
        progress: &Progress,
        limit: Duration,
        time_left: Duration,
        message: impl Future<Output = T>,
    ) -> Option<T> {
        let message = progress.timeout(limit, message);
        if self.hard_timeout { tokio::time::timeout(time_left, message).await.ok()? } else { message.await }
    }

    /// Returns a clone whose writes carry `id` instead of a new request id.
    ///
    /// Use it to resolve an [`Error::Ambiguous`] by repeating exactly the same write. Never use it for a different
    /// write, which the cluster could mistake for a duplicate of the first.
    ///
    /// ```no_run
    /// use flotilla_client::{Client, Error};
    ///
    /// # async fn example(client: &Client) -> Result<(), Error> {
    /// let visits = match client.increment("visits", 1).await {
    ///     Err(Error::Ambiguous { request_id: Some(id), .. }) => client.resuming(id).increment("visits", 1).await?,
    ///     result => result?,
    /// };
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn resuming(&self, id: RequestId) -> Self {
        Self { resumed: Some(id), ..self.clone() }
    }

    /// Returns a clone whose requests and transactions continue the trace of `parent`, if the nodes export traces.
    ///
    /// Parse it from the W3C `traceparent` header that a tracing library provides for the current span. The operations
    /// of a sampled trace use an RPC each, and not the shared stream. Those of other traces keep using the stream,
    /// which carries no trace context.
    ///
    /// ```no_run
    /// # async fn example(client: &flotilla_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse()?;
    /// client.with_traceparent(parent).put("greeting", "hello").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_traceparent(&self, parent: TraceParent) -> Self {
        Self { traceparent: Some(parent), ..self.clone() }
    }

    /// Returns the timeout for each request, including its retries.
    #[must_use]
    pub const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the addresses that were passed to [`Client::connect`].
    #[must_use]
    pub fn seeds(&self) -> Vec<String> {
        self.shared.pool.seeds()
    }

    /// Returns whether this clone came from [`Client::resuming`], so that its writes may already have been applied.
    pub(crate) const fn is_resuming(&self) -> bool {
        self.resumed.is_some()
    }

    /// Returns the fences and the session for the next write.
    pub(crate) fn conditions(&self) -> WriteConditions {
        self.conditions.as_deref().cloned().unwrap_or_default()
    }

    /// Returns the fences for a write whose keys cannot belong to a session. Fails if this clone has a session, because
    /// the keys would silently outlive it.
    pub(crate) fn fences_without_session(&self) -> Result<Vec<v1::Fence>, Error> {
        let WriteConditions { fences, session: None } = self.conditions() else {
            let message = "a session cannot own the keys of this request: use put, compare_and_swap, batch or transact";
            return Err(self.invalid_request(message));
        };
        Ok(fences)
    }

    /// Fails if this clone has fences. A write whose request cannot carry them would succeed after the lock is lost.
    pub(crate) fn reject_fences(&self) -> Result<(), Error> {
        if self.conditions().fences.is_empty() {
            return Ok(());
        }
        Err(self.invalid_request("this request cannot be fenced: use a client without fences"))
    }

    pub(crate) fn invalid_request(&self, message: &str) -> Error {
        let (message, node) = (message.to_owned(), self.shared.pool.first().address.clone());
        Error::Rejected { reason: Reason::Invalid, message, node, retry_after: None, conflict: None }
    }

    /// Returns the request id for the next write. Fetches the cluster time first if it is unknown.
    pub(crate) async fn request_id(&self) -> Result<RequestId, Error> {
        if let Some(id) = self.resumed.or_else(|| self.shared.request_ids.next()) {
            return Ok(id);
        }
        // The cluster time is unknown if the cluster was uninitialized or the node was starting when the client
        // connected, or if it was invalidated since.
        let (began, mut attempts, mut uninitialized) = (Instant::now(), 0, true);
        loop {
            let response = status(&self.shared.pool, &self.shared.options, self.timeout).await?;
            self.shared.request_ids.observe(response.timestamp.as_ref());
            if let Some(id) = self.shared.request_ids.next() {
                return Ok(id);
            }
            attempts += 1;
            uninitialized &= response.cluster_id.is_empty();
            if uninitialized && attempts >= self.shared.pool.len() && began.elapsed() >= INIT_WAIT.min(self.timeout) {
                let (reason, message) = (Reason::NotInitialized, "the cluster has not been initialized".to_owned());
                let node = self.shared.pool.first().address.clone();
                return Err(Error::Rejected { reason, message, node, retry_after: None, conflict: None });
            }
            if began.elapsed() >= self.timeout {
                return Err(Error::Unreachable { message: "no node can report the cluster time yet".to_owned() });
            }
            tokio::time::sleep(CLUSTER_TIME_POLL).await;
        }
    }

    /// Executes a write operation. Returns the request id of the successful attempt along with the response.
    pub(crate) async fn write(&self, mut operation: Operation) -> Result<(RequestId, Completed<Reply>), Error> {
        let mut renewed = false;
        loop {
            let id = self.request_id().await?;
            operation.set_request_id(id);
            let outcome = self.execute(RetrySafety::Deduplicated(id), &operation).await;
            if !self.should_renew_id(&outcome, &mut renewed) {
                return Ok((id, outcome?));
            }
        }
    }

    /// Returns whether to retry a write with a new id, which is allowed once per write (tracked in `renewed`).
    ///
    /// A range rejects an id whose issue time is ahead of the cluster's clocks, as happens when this machine's clock
    /// runs fast. An id based on a newly fetched cluster time may be accepted.
    pub(crate) fn should_renew_id<T>(&self, outcome: &Result<T, Error>, renewed: &mut bool) -> bool {
        let ahead = matches!(outcome, Err(Error::Rejected { reason: Reason::FutureTimestamp, .. }));
        ahead && !self.is_resuming() && !std::mem::replace(renewed, true)
    }

    /// Executes an operation with retries, over the shared stream where possible.
    pub(crate) async fn execute(&self, safety: RetrySafety, operation: &Operation) -> Result<Completed<Reply>, Error> {
        let policy = self.policy(safety, self.shared.options.attempt_timeout);
        self.check_clock_drift(execute(&self.shared.pool, &self.shared.options, policy, operation).await)
    }

    /// Invalidates the estimate of the cluster time if `outcome` suggests that it has drifted. A range returns
    /// `AMBIGUOUS` for an id that is too old, and `FUTURE_TIMESTAMP` for one that is ahead of its clock.
    pub(crate) fn check_clock_drift<T>(&self, outcome: Result<T, Error>) -> Result<T, Error> {
        let reason = outcome.as_ref().err().and_then(Error::reason);
        if matches!(reason, Some(Reason::Ambiguous | Reason::FutureTimestamp)) && !self.is_resuming() {
            self.shared.request_ids.invalidate();
        }
        outcome
    }

    /// Calls an RPC of the Kv service with retries.
    pub(crate) async fn kv<M, T, F, Fut>(&self, safety: RetrySafety, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(KvClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        Ok(self.kv_completed(safety, None, message, method).await?.response)
    }

    /// Like [`Self::kv`], but prefers the leader of `key`, and also returns which node responded.
    pub(crate) async fn kv_completed<M, T, F, Fut>(
        &self,
        safety: RetrySafety,
        key: Option<&Bytes>,
        message: M,
        method: F,
    ) -> Result<Completed<T>, Error>
    where
        M: Clone + Sync,
        F: Fn(KvClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        let policy = self.policy(safety, self.shared.options.attempt_timeout);
        let bytes_max = self.shared.options.message_bytes_max;
        let attempt = |channel, request| method(kv_client(channel, bytes_max), request);
        self.check_clock_drift(call_near(&self.shared.pool, &self.shared.options, policy, key, message, attempt).await)
    }

    /// Calls an RPC of the Admin service with retries.
    pub(crate) async fn admin<M, T, F, Fut>(&self, safety: RetrySafety, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(AdminClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        let bytes_max = self.shared.options.message_bytes_max;
        self.administer(safety, message, |channel, request| method(admin_client(channel, bytes_max), request)).await
    }

    /// Calls an RPC of the Placement service with retries.
    pub(crate) async fn placement<M, T, F, Fut>(&self, safety: RetrySafety, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(PlacementClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        let bytes_max = self.shared.options.message_bytes_max;
        let stub = |channel| PlacementClient::new(channel).max_decoding_message_size(bytes_max);
        self.administer(safety, message, |channel, request| method(stub(channel), request)).await
    }

    /// Calls an administrative RPC with retries. RPCs that are not idempotent may have to wait for several nodes, so an
    /// attempt on a node that responds may use the whole timeout.
    pub(crate) async fn administer<M, T, F, Fut>(&self, safety: RetrySafety, message: M, attempt: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(Channel, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        let attempt_timeout =
            if safety == RetrySafety::Idempotent { self.shared.options.attempt_timeout } else { self.timeout };
        let policy = self.policy(safety, attempt_timeout);
        Ok(call(&self.shared.pool, &self.shared.options, policy, message, attempt).await?.response)
    }

    /// Converts a response's timestamp, and updates the estimate of the cluster time from it.
    pub(crate) fn observe_timestamp(&self, response: Option<&v1::Timestamp>) -> Timestamp {
        // A resumed write returns its original timestamp, which may be old.
        if !self.is_resuming() {
            self.shared.request_ids.observe(response);
        }
        timestamp(response)
    }

    pub(crate) fn policy(&self, safety: RetrySafety, attempt_timeout: Duration) -> RetryPolicy {
        let ambiguous = self.is_resuming() && matches!(safety, RetrySafety::Deduplicated(_));
        RetryPolicy {
            ambiguous,
            hard_timeout: self.hard_timeout,
            traceparent: self.traceparent,
            ..RetryPolicy::new(safety, self.timeout, attempt_timeout)
        }
    }
}

/// Returns the error for a reply whose type does not match the operation.
pub(crate) const fn unexpected_reply() -> Error {
    Error::BadResponse { message: "the reply's type does not match the operation" }
}

/// Converts a wire timestamp, mapping an absent one to zero.
pub(crate) fn timestamp(wire: Option<&v1::Timestamp>) -> Timestamp {
    wire.copied().map(Timestamp::from).unwrap_or_default()
}

async fn status(pool: &Pool, options: &Options, timeout: Duration) -> Result<v1::StatusResponse, Error> {
    let policy = RetryPolicy {
        // This request waits for nothing, unless the node's disk is stalled.
        hedge_after: Some((options.silence_timeout / 4).min(timeout / 8)),
        refused_wait: options.refused_wait,
        ..RetryPolicy::new(RetrySafety::Idempotent, timeout, options.attempt_timeout)
    };
    let bytes_max = options.message_bytes_max;
    let attempt = |channel, request| async move { admin_client(channel, bytes_max).status(request).await };
    Ok(call(pool, options, policy, v1::StatusRequest {}, attempt).await?.response)
}
