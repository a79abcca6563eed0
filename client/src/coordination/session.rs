//! Sessions and their keepalive task.
//!
//! ```text
//!            the TTL passes without a confirmed keepalive
//!     Alive ─────────────────────────────────────────────► Unconfirmed
//!       │   ◄─────────── a keepalive succeeds ────────────      │
//!       └────────────► Ended ◄──────────────────────────────────┘      closed, or SESSION_EXPIRED
//! ```
//!
//! Only the cluster expires a session, and it does not count its own outages. The task therefore keeps trying after the
//! TTL has run out. `Unconfirmed` corresponds to Chubby's jeopardy (Burrows, OSDI 2006, 2.8).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_proto::v1::sessions_client::SessionsClient;
use flotilla_types::{RequestId, TraceParent, milliseconds};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::call::rpc;
use crate::client::{Client, WriteConditions};
use crate::error::Error;
use crate::options::{Options, TIMEOUT_MAX};
use crate::transport::progress::Channel;
use crate::transport::retry::{Backoff, RetryPolicy, RetrySafety, call};

/// Upper bound on the time after which a keepalive is also sent to a second node. After an outage, the cluster gives
/// sessions only five seconds to renew, whatever their TTL.
const FAILOVER_MAX: Duration = Duration::from_secs(1);

/// What a client knows about its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionState {
    /// The session cannot have expired yet.
    Alive,
    /// The TTL has run out since the last confirmed keepalive. Others may already hold the session's locks. The session
    /// becomes alive again if it turns out not to have expired.
    Unconfirmed,
    /// The session has expired or was closed. This state is final.
    Ended,
}

/// A lease that a background task keeps alive, created by [`Client::session`]. When it ends, its keys are deleted, its
/// locks are released, and it leaves its groups and barriers.
///
/// Clones refer to the same session. It is closed in the background when the last clone and the last
/// [`LockGuard`](super::lock::LockGuard) are dropped. Call [`Session::close`] before the process exits, or others have
/// to wait for the TTL.
#[derive(Clone)]
#[must_use = "a session is closed when it is dropped"]
pub struct Session {
    inner: Arc<Inner>,
    /// Sends the requests of this clone. See [`Session::resuming`].
    client: Client,
}

struct Inner {
    client: Client,
    id: Bytes,
    /// The time before which the session cannot expire, or `None` once it has ended.
    ///
    /// HAZARD: the monotonic clock stops while the machine is suspended, so the session may appear alive for too long.
    /// Only a fence makes a write safe.
    confirmed_until: watch::Sender<Option<Instant>>,
    /// Lets destructors spawn tasks on any thread.
    runtime: Handle,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.confirmed_until.send_replace(None).is_some() {
            // The client's timeout ends this task. If it fails, the session expires.
            self.runtime.spawn(close(self.client.clone(), self.id.clone()));
        }
    }
}

impl Client {
    /// Creates a session that expires if the cluster does not hear from this client for `ttl`.
    ///
    /// # Errors
    /// `INVALID` unless `ttl` is between 2 seconds and 24 hours. See also [`Error`].
    pub async fn session(&self, ttl: Duration) -> Result<Session, Error> {
        self.reject_fences()?;
        let (mut client, sent) = (self.clone(), Instant::now());
        // The session and each of its acquisitions need new ids.
        client.resumed = None;
        let request = |request_id| v1::CreateSessionRequest { ttl_ms: milliseconds(ttl).max(1), request_id };
        let lease = client.call_once(request, rpc!(SessionsClient::create)).await?;
        // The session outlives the trace in which it was created.
        client.traceparent = None;
        let (id, ttl) = (lease.session, Duration::from_millis(lease.ttl_ms).min(TIMEOUT_MAX));
        let confirmed_until = watch::Sender::new(Some(sent + ttl));
        let task = keep_alive(client.clone(), id.clone(), ttl, sent, confirmed_until.clone());
        let inner = Arc::new(Inner { client: client.clone(), id, confirmed_until, runtime: Handle::current() });
        let session = Session { inner, client };
        session.spawn(task);
        Ok(session)
    }

    /// Returns a clone whose `put`, `compare_and_swap`, `batch` and `transact` write keys that are deleted when
    /// `session` ends, unless they have been written again since. These writes fail with `SESSION_EXPIRED` once it has
    /// ended. Other requests that can give a key a value fail with `INVALID`.
    ///
    /// The clone does not keep the session alive.
    #[must_use]
    pub fn owned_by(&self, session: &Session) -> Self {
        let mut client = self.clone();
        client.conditions = Some(Arc::new(WriteConditions { session: Some(session.id()), ..self.conditions() }));
        client
    }
}

impl Session {
    /// Returns a clone whose requests continue the trace of `parent`. See [`Client::with_traceparent`].
    pub fn with_traceparent(&self, parent: TraceParent) -> Self {
        Self { inner: Arc::clone(&self.inner), client: self.client.with_traceparent(parent) }
    }

    /// Returns the session's 16-byte id.
    #[must_use]
    pub fn id(&self) -> Bytes {
        self.inner.id.clone()
    }

    /// Returns a clone whose writes carry `id`, like [`Client::resuming`]. Use it to repeat exactly the request to a
    /// group or a double barrier that has failed with [`Error::Ambiguous`].
    pub fn resuming(&self, id: RequestId) -> Self {
        Self { inner: Arc::clone(&self.inner), client: self.client.resuming(id) }
    }

    /// Returns the session's state, without sending a request.
    #[must_use]
    pub fn state(&self) -> SessionState {
        match *self.inner.confirmed_until.borrow() {
            Some(until) if Instant::now() < until => SessionState::Alive,
            Some(_) => SessionState::Unconfirmed,
            None => SessionState::Ended,
        }
    }

    /// Waits until the session is unconfirmed or has ended. Stop all work that relies on its locks and is not fenced.
    pub async fn unconfirmed(&self) {
        let mut updates = self.inner.confirmed_until.subscribe();
        loop {
            let Some(until) = updates.borrow_and_update().filter(|until| Instant::now() < *until) else { return };
            let _ = timeout_at(until, updates.changed()).await;
        }
    }

    /// Waits until the session is no longer unconfirmed. Returns true if it is alive, and false if it has ended.
    pub async fn confirmed(&self) -> bool {
        let mut updates = self.inner.confirmed_until.subscribe();
        let known = updates.wait_for(|until| until.is_none_or(|until| Instant::now() < until)).await;
        known.is_ok_and(|until| until.is_some())
    }

    /// Waits until the session is known to have ended. That takes a response from the cluster, or [`Session::close`].
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut updates = self.inner.confirmed_until.subscribe();
        async move { drop(updates.wait_for(Option::is_none).await) }
    }

    /// Ends the session for all its clones, and waits until its keys and locks are gone.
    ///
    /// # Errors
    /// See [`Error`]. The keepalives stop in any case, so the session then expires.
    pub async fn close(&self) -> Result<(), Error> {
        self.inner.confirmed_until.send_replace(None);
        close(self.inner.client.clone(), self.id()).await
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Runs `task` in the background until the session ends. The task must not hold a clone of the session.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let ended = self.ended();
        self.inner.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = ended => {}
                () = task => {}
            }
        });
    }
}

async fn close(client: Client, session: Bytes) -> Result<(), Error> {
    let request = v1::CloseSessionRequest { session };
    client.call(RetrySafety::IdempotentWrite, request, rpc!(SessionsClient::close)).await.map(drop)
}

/// Renews a session three times per TTL, until the cluster reports that it has ended.
async fn keep_alive(
    client: Client,
    session: Bytes,
    ttl: Duration,
    mut renewed_at: Instant,
    confirmed_until: watch::Sender<Option<Instant>>,
) {
    // Two thirds of the TTL are left when a keepalive begins. That is enough to get past two nodes that hang.
    let failover = (ttl / 8).min(FAILOVER_MAX);
    let options = Options {
        silence_timeout: failover.min(client.shared.options.silence_timeout),
        backoff_max: failover.min(client.shared.options.backoff_max),
        wait_for_capacity: true,
        ..client.shared.options.clone()
    };
    let policy = RetryPolicy {
        hedge_after: Some(failover),
        hard_timeout: true,
        ..RetryPolicy::new(RetrySafety::Idempotent, failover * 8, failover * 2)
    };
    let attempt = |channel: Channel, request| async move {
        let sent = Instant::now();
        Ok(SessionsClient::new(channel).keep_alive(request).await?.map(|_| sent))
    };
    let mut backoff = Backoff::new(&options);
    loop {
        sleep_until(renewed_at + ttl / 3).await;
        let request = v1::KeepAliveRequest { session: session.clone() };
        match call(&client.shared.pool, &options, policy, request, attempt).await {
            Ok(completed) => {
                (renewed_at, backoff) = (completed.response, Backoff::new(&options));
                confirmed_until.send_modify(|until| *until = until.and(Some(renewed_at + ttl)));
            }
            Err(error) if error.reason() == Some(Reason::SessionExpired) => break,
            Err(_) => sleep(backoff.pause(None)).await,
        }
    }
    confirmed_until.send_replace(None);
}
