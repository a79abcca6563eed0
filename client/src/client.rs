//! The client: a handle on the cluster, cheap to clone.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_proto::v1::admin_client::AdminClient;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_types::RequestId;
use tokio::task::AbortHandle;
use tonic::{Request, Response, Status};

use crate::births::Births;
use crate::call::{Answer, Bounds, INIT_PATIENCE, Repeat, call, operate};
use crate::channel::Channel;
use crate::options::TIMEOUT_MAX;
use crate::pool::Pool;
use crate::{Error, Options};

/// Between two questions for the cluster's time.
const TIME_PAUSE: Duration = Duration::from_millis(50);

/// A handle on a cluster. Clones share connections; a dropped last one closes them.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    timeout: Duration,
    resumed: Option<RequestId>,
}

/// What clones share.
pub(crate) struct Shared {
    pub(crate) pool: Arc<Pool>,
    pub(crate) options: Options,
    pub(crate) births: Arc<Births>,
    learner: Option<AbortHandle>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(learner) = &self.learner {
            learner.abort();
        }
    }
}

impl Client {
    /// Connects to a cluster through some of its nodes (`host:port`); the others are learnt.
    ///
    /// # Errors
    /// `BadEndpoint` for what is no address, `Unreachable` if no node answered in time.
    pub async fn connect<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        Self::connect_with(addresses, Options::default()).await
    }

    /// [`Client::connect`] with options of one's own.
    ///
    /// # Errors
    /// As `connect`.
    pub async fn connect_with<A: Into<String>>(
        addresses: impl IntoIterator<Item = A>,
        options: Options,
    ) -> Result<Self, Error> {
        let addresses: Vec<String> = addresses.into_iter().map(Into::into).collect();
        let pool = Arc::new(Pool::new(&addresses, &options)?);
        let births = Arc::new(Births::new());
        births.learn(status(&pool, &options, options.timeout).await?.timestamp.as_ref());
        let learner = options.learn_nodes.then(|| {
            let task = learn_nodes(Arc::clone(&pool), options.clone());
            tokio::spawn(task).abort_handle()
        });
        let timeout = options.timeout.min(TIMEOUT_MAX);
        Ok(Self { shared: Arc::new(Shared { pool, options, births, learner }), timeout, resumed: None })
    }

    /// The same client with another timeout per call, of a day at most.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(TIMEOUT_MAX), ..self.clone() }
    }

    /// The same client, whose writes carry this id instead of a fresh one: for asking again after
    /// [`Error::Ambiguous`], with the very same write. Not for another write: it would be taken for the old one.
    #[must_use]
    pub fn resuming(&self, id: RequestId) -> Self {
        Self { resumed: Some(id), ..self.clone() }
    }

    /// How long a call may take.
    #[must_use]
    pub const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Whether its writes may have been done before.
    pub(crate) const fn resumes(&self) -> bool {
        self.resumed.is_some()
    }

    /// The id of the next write.
    pub(crate) async fn request_id(&self) -> Result<RequestId, Error> {
        if let Some(id) = self.resumed.or_else(|| self.shared.births.next()) {
            return Ok(id);
        }
        // The cluster was not made yet when the client connected, or its node just starts: it has no time to tell.
        let (first, mut asked, mut unmade) = (Instant::now(), 0, true);
        loop {
            let answer = status(&self.shared.pool, &self.shared.options, self.timeout).await?;
            self.shared.births.learn(answer.timestamp.as_ref());
            if let Some(id) = self.shared.births.next() {
                return Ok(id);
            }
            asked += 1;
            unmade &= answer.cluster_id.is_empty();
            if unmade && asked >= self.shared.pool.len() && first.elapsed() >= INIT_PATIENCE.min(self.timeout) {
                let (reason, message) = (Reason::NotInitialized, "the nodes belong to no cluster yet".to_owned());
                let node = self.shared.pool.first().address.clone();
                return Err(Error::Refused { reason, message, node, retry_after: None, conflict: None });
            }
            if first.elapsed() >= self.timeout {
                return Err(Error::Unreachable { why: "no node knows the cluster's time yet".to_owned() });
            }
            tokio::time::sleep(TIME_PAUSE).await;
        }
    }

    /// A write that a stream can carry, and the id that it was done with.
    pub(crate) async fn write(&self, mut operation: Operation) -> Result<(RequestId, Answer<Reply>), Error> {
        let mut renewed = false;
        loop {
            let id = self.request_id().await?;
            operation.set_request_id(id);
            let outcome = self.operate(Repeat::SameId(id), &operation).await;
            if !self.wants_fresh_id(&outcome, &mut renewed) {
                return Ok((id, outcome?));
            }
        }
    }

    /// Whether a write was refused because its id was born ahead of the cluster's clocks, as happens when this machine's clock runs faster.
    /// An id of the time that the cluster tells next may pass: one more is tried.
    pub(crate) fn wants_fresh_id<T>(&self, outcome: &Result<T, Error>, renewed: &mut bool) -> bool {
        let ahead = matches!(outcome, Err(Error::Refused { reason: Reason::FutureTimestamp, .. }));
        ahead && !self.resumes() && !std::mem::replace(renewed, true)
    }

    /// A call that a stream can carry.
    pub(crate) async fn operate(&self, repeat: Repeat, operation: &Operation) -> Result<Answer<Reply>, Error> {
        let bounds = self.bounds(repeat, self.shared.options.attempt_timeout);
        self.noted(operate(&self.shared.pool, &self.shared.options, bounds, operation).await)
    }

    /// Ranges doubt a write whose id seems old to them, and refuse one that seems to come from the future. Perhaps it is the clock that is
    /// wrong.
    fn noted<T>(&self, outcome: Result<T, Error>) -> Result<T, Error> {
        let reason = outcome.as_ref().err().and_then(Error::reason);
        if matches!(reason, Some(Reason::Ambiguous | Reason::FutureTimestamp)) && !self.resumes() {
            self.shared.births.forget();
        }
        outcome
    }

    /// A call of the Kv service.
    pub(crate) async fn kv<M, T, F, Fut>(&self, repeat: Repeat, message: M, method: F) -> Result<T, Error>
    where
        M: Clone,
        F: Fn(KvClient<Channel>, Request<M>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        Ok(self.kv_answer(repeat, message, method).await?.answer)
    }

    /// A call of the Kv service, for who wants to know more than the answer.
    pub(crate) async fn kv_answer<M, T, F, Fut>(
        &self,
        repeat: Repeat,
        message: M,
        method: F,
    ) -> Result<Answer<T>, Error>
    where
        M: Clone,
        F: Fn(KvClient<Channel>, Request<M>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let bounds = self.bounds(repeat, self.shared.options.attempt_timeout);
        let size = self.shared.options.message_bytes_max;
        let attempt = |channel, request| method(kv_client(channel, size), request);
        self.noted(call(&self.shared.pool, &self.shared.options, bounds, message, attempt).await)
    }

    /// A call of the Admin service. Those that change ranges wait for more than one node, so silence is no bad sign.
    pub(crate) async fn admin<M, T, F, Fut>(&self, repeat: Repeat, message: M, method: F) -> Result<T, Error>
    where
        M: Clone,
        F: Fn(AdminClient<Channel>, Request<M>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let patience = if repeat == Repeat::Read { self.shared.options.attempt_timeout } else { self.timeout };
        let bounds = self.bounds(repeat, patience);
        let size = self.shared.options.message_bytes_max;
        let attempt = |channel, request| method(admin_client(channel, size), request);
        Ok(call(&self.shared.pool, &self.shared.options, bounds, message, attempt).await?.answer)
    }

    const fn bounds(&self, repeat: Repeat, attempt_timeout: Duration) -> Bounds {
        let doubtful = self.resumes() && matches!(repeat, Repeat::SameId(_));
        Bounds { repeat, timeout: self.timeout, attempt_timeout, doubtful }
    }
}

/// A stub with the limits raised to match the cluster's.
pub(crate) fn kv_client(channel: Channel, size: usize) -> KvClient<Channel> {
    let node = channel.node();
    KvClient::with_origin(channel, node).max_decoding_message_size(size).max_encoding_message_size(size)
}

/// A stub with the limits raised to match the cluster's.
pub(crate) fn admin_client(channel: Channel, size: usize) -> AdminClient<Channel> {
    let node = channel.node();
    AdminClient::with_origin(channel, node).max_decoding_message_size(size).max_encoding_message_size(size)
}

async fn status(pool: &Pool, options: &Options, timeout: Duration) -> Result<v1::StatusResponse, Error> {
    let attempt_timeout = options.attempt_timeout;
    let bounds = Bounds { repeat: Repeat::Read, timeout, attempt_timeout, doubtful: false };
    let size = options.message_bytes_max;
    let attempt = |channel, request| async move { admin_client(channel, size).status(request).await };
    Ok(call(pool, options, bounds, v1::StatusRequest {}, attempt).await?.answer)
}

/// Keeps the list of nodes fresh; ends with the client. Failures are the calls' matter, not this one's.
async fn learn_nodes(pool: Arc<Pool>, options: Options) {
    let size = options.message_bytes_max;
    let (timeout, attempt_timeout) = (options.learn_interval, options.attempt_timeout);
    let bounds = Bounds { repeat: Repeat::Read, timeout, attempt_timeout, doubtful: false };
    loop {
        let answer = call(&pool, &options, bounds, v1::NodesRequest {}, |channel, request| async move {
            admin_client(channel, size).nodes(request).await
        });
        if let Ok(Answer { answer, .. }) = answer.await {
            let addresses = answer.nodes.into_iter().map(|node| node.address);
            pool.refresh(&addresses.filter(|address| !address.is_empty()).collect::<Vec<_>>());
        }
        tokio::time::sleep(options.learn_interval).await;
    }
}
