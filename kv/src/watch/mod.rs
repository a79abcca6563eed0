//! Watches: ordered streams of the changes to a span (docs/design/watch.md).
//!
//! A [`Watch`] returns every committed version after its cursor exactly once, ordered by timestamp and then by key. It
//! is only a position in a history, so a watcher that stops reading holds back nothing.
//!
//! ```text
//!  leaseholders ──feeds──► Subscription ──recent changes──► Watch, Watch, ...
//!        │                 (one per span)                     ▲
//!        └──────────────── stored changes, for a cursor that is older
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `crate::state::watch` | subscriptions, feeds and their buffered changes; does no I/O |
//! | `tasks` | the background tasks that talk to the stores |
//! | `catch_up` | reads stored changes |
//! | `recovered` | finds out when a range was last restored or recovered |
//! | `previous` | reads the values that changes replaced |

mod catch_up;
mod previous;
mod recovered;
mod tasks;

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use flotilla_types::budget::Consumer;
use flotilla_types::{Change, KeySpan, SubscriptionId, Timestamp};
use futures::future::BoxFuture;

pub use self::catch_up::ChangeScan;
use crate::error::not_empty;
use crate::state::watch::subscription::{NextStep, Subscription, WatcherId};
use crate::{Backoff, KvError, RecentChanges, Router, WatchBatch, WatchCursor, WatchStats};

/// Time limit for one request that is made for a watch. A request that fails is retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Describes what to watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchRequest {
    /// The keys to watch.
    pub span: KeySpan,
    /// The position from which to return changes. With `None`, the watch returns at least all writes that begin after
    /// [`Router::watch`] has returned.
    pub after: Option<WatchCursor>,
    /// Whether to read the value that each change replaced, at the cost of one batched read per batch.
    pub previous_values: bool,
}

/// An open watch. Dropping it ends the watch.
pub struct Watch {
    router: Router,
    subscription: SubscriptionId,
    id: WatcherId,
    span: KeySpan,
    cursor: WatchCursor,
    previous_values: bool,
    /// The party whose memory the changes that are read from storage use.
    consumer: Consumer,
}

impl Router {
    /// Opens a watch. Without a cursor, this waits until the span is resolved up to the present, which an open
    /// transaction can delay by a few seconds. `deadline` applies only to that wait.
    ///
    /// # Errors
    /// Returns `Invalid` for an empty span, `FutureTimestamp` for a cursor that is ahead of all clocks,
    /// `Overloaded` if the gateway has too many watches, and `DeadlineExceeded`.
    pub fn watch(&self, request: WatchRequest, deadline: Duration) -> BoxFuture<'_, Result<Watch, KvError>> {
        Box::pin(async move {
            let WatchRequest { span, after, previous_values } = request;
            not_empty(&span)?;
            let (now, resolved) = (self.clock().now()?, after.as_ref().map(WatchCursor::resolved));
            if let Some(timestamp) = resolved.filter(|resolved| *resolved > now.plus(self.clock().max_offset())) {
                return Err(KvError::FutureTimestamp { timestamp });
            }
            let span = KeySpan { start: span.start.detached(), end: span.end.detached() };
            let (subscription, id) = self.with_watches(|registry| registry.open(&span, resolved, now))?;
            let cursor = after.unwrap_or(WatchCursor::after(now));
            let mut watch = Watch {
                router: self.clone(),
                subscription,
                id,
                span,
                cursor,
                consumer: Consumer::Node,
                previous_values,
            };
            if resolved.is_none() {
                watch.request_resolved(now);
                let start =
                    self.before(deadline, watch.wait_for(|subscription| subscription.start_at_present(id, now)));
                let timed_out = || KvError::DeadlineExceeded {
                    message: format!("the watch could not start, because a range of {} is unavailable", watch.span),
                };
                watch.cursor = WatchCursor::after(start.await.ok_or_else(timed_out)?);
            }
            Ok(watch)
        })
    }

    /// Waits until `request.up_to` is resolved, and returns the changes of the interval, or `None` if they must be read
    /// with a [`ChangeScan`]. That happens if this gateway has not collected or kept all of them, and after a restore
    /// or a recovery. The caller limits the wait.
    ///
    /// Unlike a watch, this reads nothing from storage, and cannot make a transaction fail. In return, timestamps are
    /// resolved [`PASSIVE_LAG`](flotilla_types::PASSIVE_LAG) late, and not while a SERIALIZABLE transaction has an
    /// intent below them. Needs cluster version 16.
    pub async fn take_recent_changes(&self, request: RecentChanges) -> Option<Vec<Change>> {
        let (watch, RecentChanges { after, up_to, .. }) = (self.watch_passively(&request), request);
        watch.wait_for(|found| (found.frontier() >= up_to).then(|| found.take(after, up_to))).await
    }

    /// Starts the subscription of [`Self::take_recent_changes`] and waits in the same way, but takes no changes.
    /// Returns the timestamp up to which the span is resolved.
    pub async fn await_recent_changes(&self, request: RecentChanges) -> Timestamp {
        let resolved = |found: &mut Subscription| Some(found.frontier()).filter(|it| *it >= request.up_to);
        self.watch_passively(&request).wait_for(resolved).await
    }

    fn watch_passively(&self, request: &RecentChanges) -> Watch {
        let (subscription, id) = self.with_watches(|registry| registry.open_passive(request));
        let (router, span, cursor) = (self.clone(), request.span.clone(), WatchCursor::after(request.after));
        Watch { router, subscription, id, span, cursor, previous_values: false, consumer: Consumer::Node }
    }

    /// Returns the resources that this gateway's watches use.
    #[must_use]
    pub fn watch_stats(&self) -> WatchStats {
        self.with_watches(|registry| registry.stats())
    }
}

impl Watch {
    /// Returns the position after the last batch, or the start position.
    #[must_use]
    pub const fn cursor(&self) -> &WatchCursor {
        &self.cursor
    }

    /// Charges the changes that this watch reads from storage to `consumer`, instead of to the node.
    pub fn charge_to(&mut self, consumer: Consumer) {
        self.consumer = consumer;
    }

    /// Makes the cursor reach `timestamp` as soon as possible. Without changes, it otherwise advances once a second.
    pub fn request_resolved(&self, timestamp: Timestamp) {
        self.with_subscription(|subscription| subscription.request_resolved(self.id, timestamp));
    }

    /// Waits until the cursor can advance, and returns the changes that it passes. Keeps waiting while a range is
    /// unavailable.
    ///
    /// Dropping the future loses no change, but discards the progress of a read from storage, which may be long.
    ///
    /// # Errors
    /// Returns `BelowGcThreshold` if changes after the cursor may have been garbage-collected, `HistoryReset` if a
    /// restore or a recovery has replaced keys since the cursor, `Diverged` if a range's replicas differ, and
    /// `DataLoss` if the stored changes cannot be read.
    pub async fn next(&mut self) -> Result<WatchBatch, KvError> {
        let mut backoff = RETRY_BACKOFF;
        loop {
            match self.try_next().await {
                Ok(Some(batch)) => {
                    assert!(batch.cursor > self.cursor, "a watch moved from {:?} to {:?}", self.cursor, batch.cursor);
                    let times = batch.events.iter().map(|event| event.change.timestamp);
                    let (from, to) = (self.cursor.timestamp, batch.cursor.timestamp);
                    let is_ordered = [from].into_iter().chain(times).chain([to]).is_sorted();
                    assert!(is_ordered, "the changes from {from} to {to} are out of order, or outside that interval");
                    self.cursor = batch.cursor.clone();
                    return Ok(batch);
                }
                Ok(None) => {}
                Err(
                    error @ (KvError::BelowGcThreshold { .. }
                    | KvError::HistoryReset { .. }
                    | KvError::Diverged { .. }
                    | KvError::DataLoss { .. }),
                ) => return Err(error),
                Err(error) => {
                    tracing::debug!(span = %self.span, %error, "a watch cannot read from storage; retrying");
                    self.router.back_off(&mut backoff).await;
                }
            }
        }
    }

    /// Returns the next batch, or `None` after it has read changes from storage for the next call.
    async fn try_next(&self) -> Result<Option<WatchBatch>, KvError> {
        let (router, cursor, bytes_max) = (&self.router, &self.cursor, self.router.shared.config.watch.batch_bytes);
        let mut remainder = None;
        let next_step = |subscription: &mut Subscription| {
            remainder = subscription.finish_backlog(self.id, cursor);
            subscription.next_step(self.id, cursor, bytes_max)
        };
        let step = self.wait_for(next_step).await;
        match step {
            NextStep::Deliver(batch) if self.previous_values && !batch.events.is_empty() => {
                router.add_previous_values(cursor, batch).await.map(Some)
            }
            NextStep::Deliver(batch) => Ok(Some(batch)),
            NextStep::Reset(at) => Err(KvError::HistoryReset { cursor: cursor.resolved(), at }),
            NextStep::ReadStored { up_to } => {
                let remainder = remainder.unwrap_or_default();
                let backlog = router.read_backlog(&self.span, cursor, up_to, remainder, &self.consumer).await?;
                self.with_subscription(|subscription| subscription.set_backlog(self.id, backlog));
                Ok(None)
            }
        }
    }

    /// Calls `check` whenever the subscription's resolved timestamp has advanced, until it returns a value.
    async fn wait_for<T>(&self, mut check: impl FnMut(&mut Subscription) -> Option<T>) -> T {
        poll_fn(|context| {
            self.with_subscription(|subscription| {
                let value = check(subscription);
                if value.is_none() {
                    subscription.wake_on_progress(self.id, context.waker());
                }
                value.map_or(Poll::Pending, Poll::Ready)
            })
        })
        .await
    }

    fn with_subscription<T>(&self, change: impl FnOnce(&mut Subscription) -> T) -> T {
        let result = self.router.with_watches(|registry| registry.update(self.subscription, change));
        result.expect("a subscription exists while it has watchers")
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.router.with_watches(|registry| registry.close(self.subscription, self.id));
    }
}
