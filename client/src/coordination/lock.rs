//! Locks, leader elections and fences. An election is a lock whose holder publishes a value.
//!
//! A candidate stays in a lock's queue when its request fails or is cancelled, and may become the holder later. Its
//! session is still alive, so nothing else would ever release that lock. [`Candidate`] therefore exists from before the
//! first request, and its destructor repeats the release until that succeeds or the session ends.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_proto::v1::locks_client::LocksClient;
use flotilla_types::Timestamp;
use tonic::codegen::BoxFuture;
use tonic::{Request, Response, Status};

use super::call::{WaitLimit, rpc};
use super::resume::{OBSERVER_IDLE_MAX, ResumingStream};
use super::session::Session;
use crate::client::{Client, timestamp};
use crate::error::Error;
use crate::request_id::bytes_of;
use crate::transport::failure::Failure;
use crate::transport::progress::Channel;
use crate::transport::retry::{Backoff, RetrySafety};

/// Identifies one acquisition of a lock. Its text form is `NAME@TOKEN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    /// The lock's name.
    pub name: String,
    /// The fencing token, which is higher than those of all earlier holders.
    pub token: Timestamp,
}

impl From<&Fence> for v1::Fence {
    fn from(fence: &Fence) -> Self {
        Self { name: fence.name.clone(), token: Some(fence.token.into()) }
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name, self.token)
    }
}

impl FromStr for Fence {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        flotilla_types::Fence::parse(text).map(|(name, token)| Self { name: name.to_owned(), token })
    }
}

/// Options for [`Session::lock_with`].
#[derive(Debug, Clone, Default)]
pub struct LockOptions {
    /// Shown to observers while the lock is held. At most 1 KiB. Default: empty.
    pub value: Bytes,
    /// How long to wait in the queue. Default: zero, which does not join the queue.
    pub wait: Duration,
}

/// The holder of a lock, or the leader of an election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The id of the holder's session.
    pub session: Bytes,
    /// The holder's fencing token.
    pub token: Timestamp,
    /// The value that the holder gave last.
    pub value: Bytes,
}

/// A lock or election as of one timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockState {
    /// The holder, or `None` if the lock is free.
    pub holder: Option<Holder>,
    /// The number of candidates in the queue.
    pub waiters: u32,
    /// The timestamp of this state.
    pub timestamp: Timestamp,
}

impl From<v1::LockState> for LockState {
    fn from(state: v1::LockState) -> Self {
        let holder =
            |v1::LockHolder { session, token, value }| Holder { session, token: timestamp(token.as_ref()), value };
        Self {
            holder: state.holder.map(holder),
            waiters: state.waiters,
            timestamp: timestamp(state.timestamp.as_ref()),
        }
    }
}

/// A lock that is held, or an election that was won. Dropping the guard releases the lock in the background.
#[must_use = "a lock is released when its guard is dropped"]
pub struct LockGuard {
    candidate: Candidate,
    fence: Fence,
}

/// Follows the holder of a lock, created by [`Client::observe_lock`].
pub struct LockObserver {
    stream: ResumingStream<v1::GetLockRequest, v1::LockState>,
    last: Option<LockState>,
}

impl Client {
    /// Returns a clone whose writes and transactions commit only while the lock of `fence` is still held, and otherwise
    /// fail with `FENCED`. This includes enqueuing, completing, publishing and acknowledging. Call it again on the
    /// clone to require up to 16 locks.
    ///
    /// These requests cannot be fenced, and fail with `INVALID`: creating a [`Session`]; claiming, extending and
    /// failing a task; and changing barriers, subscriptions and dead letters. Fences do not apply to administration.
    ///
    /// Like any rejection, `FENCED` is reported as [`Error::Ambiguous`] if an earlier attempt may have been applied.
    #[must_use]
    pub fn fenced(&self, fence: &Fence) -> Self {
        let (mut client, mut conditions) = (self.clone(), self.conditions());
        conditions.fences.push(fence.into());
        client.conditions = Some(Arc::new(conditions));
        client
    }

    /// Replaces the value of the holder that has `fence`, like [`LockGuard::proclaim`]. Use it with
    /// [`Client::resuming`] to repeat such a request.
    ///
    /// # Errors
    /// `FENCED` if the lock was lost. See also [`Error`].
    pub async fn proclaim(&self, fence: &Fence, value: impl Into<Bytes>) -> Result<Timestamp, Error> {
        let (fence, value): (_, Bytes) = (v1::Fence::from(fence), value.into());
        let request = |request_id| v1::ProclaimRequest { fence: Some(fence.clone()), value: value.clone(), request_id };
        let response = self.call_once(request, rpc!(LocksClient::proclaim)).await?;
        Ok(self.observe_timestamp(response.timestamp.as_ref()))
    }

    /// Returns the current state of a lock or election.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lock_state(&self, name: &str) -> Result<LockState, Error> {
        let request = v1::GetLockRequest { name: name.to_owned() };
        Ok(self.call(RetrySafety::Idempotent, request, rpc!(LocksClient::get)).await?.into())
    }

    /// Follows a lock or election. No request is sent until the first call of [`LockObserver::next`].
    #[must_use]
    pub fn observe_lock(&self, name: &str) -> LockObserver {
        let request = v1::GetLockRequest { name: name.to_owned() };
        let stream = ResumingStream::new(self, request, OBSERVER_IDLE_MAX, rpc!(LocksClient::observe));
        LockObserver { stream, last: None }
    }
}

impl Session {
    /// Waits for a lock, for as long as others hold it. Locks are granted in the order of the requests, and are not
    /// reentrant. Dropping the future leaves the queue.
    ///
    /// # Errors
    /// `SESSION_EXPIRED` if the session has ended. Another [`Error`] if the cluster is unavailable for the client's
    /// timeout. After any error, the request is withdrawn in the background.
    pub async fn lock(&self, name: &str) -> Result<LockGuard, Error> {
        self.campaign(name, Bytes::new()).await
    }

    /// Acquires a lock if it is free, and otherwise returns `None`.
    ///
    /// # Errors
    /// The same as [`Session::lock`].
    pub async fn try_lock(&self, name: &str) -> Result<Option<LockGuard>, Error> {
        self.lock_with(name, LockOptions::default()).await
    }

    /// Waits to become the leader of an election. Observers then see `value`, which is typically an address.
    ///
    /// # Errors
    /// The same as [`Session::lock`].
    pub async fn campaign(&self, name: &str, value: impl Into<Bytes>) -> Result<LockGuard, Error> {
        let guard = self.lock_with(name, LockOptions { value: value.into(), wait: Duration::MAX }).await?;
        Ok(guard.expect("a wait without a limit ends only with the lock or an error"))
    }

    /// Acquires a lock, or leaves its queue and returns `None` after `options.wait`.
    ///
    /// # Errors
    /// The same as [`Session::lock`].
    pub async fn lock_with(&self, name: &str, options: LockOptions) -> Result<Option<LockGuard>, Error> {
        let (client, began, wait) = (self.client(), Instant::now(), WaitLimit::new(options.wait));
        let (mut backoff, mut renewed, mut replaced) = (Backoff::new(&client.shared.options), false, false);
        loop {
            let request_id = Some(bytes_of(client.request_id().await?));
            let request = v1::ReleaseRequest { name: name.to_owned(), session: self.id(), request_id };
            let mut candidate = Candidate { session: self.clone(), request, needs_release: true };
            let outcome = candidate.acquire(&options, wait).await;
            if client.should_renew_id(&outcome, &mut renewed) {
                continue;
            }
            match outcome? {
                Acquired::Held(token) => {
                    return Ok(Some(LockGuard { candidate, fence: Fence { name: name.to_owned(), token } }));
                }
                Acquired::NotHeld => return candidate.release().await.map(|()| None),
                Acquired::Ambiguous(message) if replaced && began.elapsed() >= client.timeout() => {
                    return Err(Error::Unreachable { message });
                }
                // The id may be too old, in which case no retry can succeed. A node does not return this error for a
                // candidate that it finds in the queue, so a new id loses no position.
                Acquired::Ambiguous(_) => {
                    candidate.release().await?;
                    client.shared.request_ids.invalidate();
                    replaced = true;
                    tokio::time::sleep(backoff.pause(None)).await;
                }
            }
        }
    }
}

impl LockGuard {
    /// Returns the fence to pass to [`Client::fenced`], or to another system that checks fencing tokens.
    #[must_use]
    pub const fn fence(&self) -> &Fence {
        &self.fence
    }

    /// Returns the session that holds the lock. The lock may be lost once that is [`Session::unconfirmed`].
    pub const fn session(&self) -> &Session {
        &self.candidate.session
    }

    /// Replaces the value that observers see, and returns the commit timestamp. The fence stays valid.
    ///
    /// # Errors
    /// `FENCED` if the lock was lost. See also [`Error`].
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<Timestamp, Error> {
        self.session().client().proclaim(self.fence(), value).await
    }

    /// Releases the lock, or resigns as the leader.
    ///
    /// # Errors
    /// `SESSION_EXPIRED` if the lock had been lost. After a transient [`Error`], the release continues in the
    /// background.
    pub async fn release(self) -> Result<(), Error> {
        self.candidate.release().await
    }
}

impl LockObserver {
    /// Returns the current state on the first call, and then waits until the holder or its value changes. Brief states
    /// may be skipped. Cancel-safe.
    ///
    /// # Errors
    /// Fails if no node accepts the request within the client's timeout. Calling `next` again continues.
    pub async fn next(&mut self) -> Result<LockState, Error> {
        loop {
            // A new stream begins with the current state, which may not be a change.
            let state = LockState::from(self.stream.next().await?);
            if self.last.as_ref().is_none_or(|last| last.holder != state.holder) {
                return Ok(self.last.insert(state).clone());
            }
        }
    }
}

/// One acquisition, which may hold the lock, be in its queue, or be in flight.
struct Candidate {
    session: Session,
    request: v1::ReleaseRequest,
    needs_release: bool,
}

enum Acquired {
    Held(Timestamp),
    NotHeld,
    /// The node returned `AMBIGUOUS` with this message.
    Ambiguous(String),
}

impl Candidate {
    async fn acquire(&mut self, options: &LockOptions, wait: WaitLimit) -> Result<Acquired, Error> {
        let (attempts, queues) = (AtomicU32::new(0), !options.wait.is_zero());
        let request = |wait_ms: u64| {
            attempts.fetch_add(1, Ordering::Relaxed);
            let v1::ReleaseRequest { name, session, request_id } = self.request.clone();
            // Zero would keep the candidate out of the queue.
            let wait_ms = wait_ms.max(queues.into());
            v1::AcquireRequest { name, session, request_id, value: options.value.clone(), wait_ms }
        };
        let (client, is_done) = (self.session.client(), |acquired: &Acquired| !matches!(acquired, Acquired::NotHeld));
        let acquired = client.call_until(RetrySafety::Idempotent, wait, request, attempt_acquire, is_done).await?;
        // If there were several attempts, one may still be in flight and find the lock free.
        self.needs_release = is_done(&acquired) || queues || attempts.into_inner() > 1;
        Ok(acquired)
    }

    async fn release(mut self) -> Result<(), Error> {
        if self.needs_release {
            release(self.session.client(), &self.request).await?;
            self.needs_release = false;
        }
        Ok(())
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        if !self.needs_release {
            return;
        }
        let (client, request) = (self.session.client().clone(), std::mem::take(&mut self.request));
        self.session.spawn(async move {
            // The application's timeout may be too short for any release to succeed.
            let client = client.with_time_left(client.timeout().max(client.shared.options.attempt_timeout));
            let mut backoff = Backoff::new(&client.shared.options);
            while release(&client, &request).await.is_err_and(|error| error.is_transient()) {
                tokio::time::sleep(backoff.pause(None)).await;
            }
        });
    }
}

/// Sends one Acquire. `AMBIGUOUS` is returned as a response, because the retry loop would repeat the same id.
fn attempt_acquire(
    channel: Channel,
    _bytes_max: usize,
    request: Request<v1::AcquireRequest>,
) -> BoxFuture<Response<Acquired>, Status> {
    Box::pin(async move {
        let held = |fence: v1::Fence| Acquired::Held(timestamp(fence.token.as_ref()));
        match LocksClient::new(channel).acquire(request).await {
            Ok(response) => Ok(response.map(|response| response.fence.map_or(Acquired::NotHeld, held))),
            Err(status) if Failure::from_status(&status, "").error.reason() == Some(Reason::Ambiguous) => {
                Ok(Response::new(Acquired::Ambiguous(status.message().to_owned())))
            }
            Err(status) => Err(status),
        }
    })
}

async fn release(client: &Client, request: &v1::ReleaseRequest) -> Result<(), Error> {
    client.call(RetrySafety::Idempotent, request.clone(), rpc!(LocksClient::release)).await.map(drop)
}
