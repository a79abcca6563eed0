//! The background tasks of watches. They do the I/O for the registry, and end soon after the last watch.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use flotilla_types::{
    Command, FeedMessage, FeedReply, FeedRequest, Key, KeySpan, Origin, RangeId, RangeRequest, Reply, RequestId,
    SegmentId, StoreId, SubscriptionId, Timestamp,
};
use futures::channel::mpsc;
use futures::future::select;
use futures::{FutureExt, StreamExt};
use metrics::{counter, gauge};

use super::catch_up::ChangeScan;
use super::{REQUEST_TIMEOUT, RETRY_BACKOFF};
use crate::state::watch::registry::{MAINTENANCE_INTERVAL, Task, WatchRegistry};
use crate::state::watch::subscription::{Job, Location, Subscription};
use crate::{AttemptProgress, KvError, Router, SendError};

/// A store responds to a poll after at most this long, which shows that the feed still works.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a segment is located again. It doubles with each failure, up to about a second.
const RELOCATE_DELAY: Duration = Duration::from_millis(8);
const RELOCATE_DOUBLINGS_MAX: u32 = 7;

impl Router {
    /// Calls `change` on the locked registry, and then spawns the tasks that it has queued.
    pub(super) fn with_watches<T>(&self, change: impl FnOnce(&mut WatchRegistry) -> T) -> T {
        let mut registry = self.shared.watches.lock();
        let (result, tasks) = (change(&mut registry), registry.take_tasks());
        drop(registry);
        for task in tasks {
            let router = self.clone();
            self.shared.tasks.spawn_detached(match task {
                Task::Maintain => router.maintain_watches().boxed(),
                Task::Feed(store, signals) => router.run_feed(store, signals).boxed(),
                Task::Segment(subscription, job) => SegmentTask { router, subscription }.run(job).boxed(),
            });
        }
        result
    }

    async fn maintain_watches(self) {
        loop {
            self.clock().sleep(MAINTENANCE_INTERVAL).await;
            let (continues, stats, oldest) =
                self.with_watches(|registry| (registry.maintain(), registry.stats(), registry.oldest_frontier()));
            let lag = oldest.map(|oldest| self.clock().physical().since(oldest)).unwrap_or_default();
            gauge!("flotilla_watchers").set(stats.watchers as f64);
            gauge!("flotilla_watch_memory_bytes").set(stats.memory_bytes as f64);
            gauge!("flotilla_watch_resolved_lag_seconds").set(lag.as_secs_f64());
            if !continues {
                return;
            }
        }
    }

    async fn run_feed(self, store: StoreId, signals: mpsc::Receiver<()>) {
        if let Ok(id) = self.request_id() {
            let feed = Feed { router: &self, store, id, created_at: OnceLock::new() };
            let (polling, updating) = (pin!(feed.poll()), pin!(feed.send_updates(signals)));
            if let (Err(error), _) = select(polling, updating).await.factor_first() {
                tracing::debug!(%store, %error, "a watch feed failed; its segments will be restarted");
            }
        }
        self.with_watches(|registry| registry.on_feed_ended(store));
    }
}

/// This gateway's end of the feed from one store.
struct Feed<'a> {
    router: &'a Router,
    store: StoreId,
    id: RequestId,
    /// The `created_at` of the first response, which all others must repeat.
    created_at: OnceLock<Timestamp>,
}

impl Feed<'_> {
    /// Passes the store's messages to the registry, until a request fails.
    async fn poll(&self) -> Result<(), SendError> {
        for sequence in 0.. {
            let messages = self.call(FeedRequest::Poll { feed: self.id, sequence }).await?;
            self.router.with_watches(|registry| registry.on_messages(self.store, &messages));
        }
        Ok(())
    }

    /// Sends the queued updates, until a request fails or the registry closes `signals`.
    async fn send_updates(&self, mut signals: mpsc::Receiver<()>) -> Result<(), SendError> {
        let mut sequence = 0;
        loop {
            let updates = self.router.with_watches(|registry| registry.take_updates(self.store));
            if !updates.is_empty() {
                self.call(FeedRequest::Update { feed: self.id, sequence, updates }).await?;
                sequence += 1;
            } else if signals.next().await.is_none() {
                return Ok(());
            }
        }
    }

    /// Sends one request, without retries, and returns the messages in the response.
    async fn call(&self, request: FeedRequest) -> Result<Vec<(SubscriptionId, FeedMessage)>, SendError> {
        let (shared, store, progress) = (&self.router.shared, self.store, AttemptProgress::default());
        let request = RangeRequest {
            range: RangeId(0),
            timeout: POLL_TIMEOUT,
            origin: Origin::default(),
            command: Command::Feed(Box::new(request)),
        };
        let mut sent = self.router.dispatch(store, shared.routes.get(store), request, progress.clone());
        let mut since = shared.clock.mono();
        let response = loop {
            let deadline = since + POLL_TIMEOUT + shared.config.attempt_timeout;
            if let Some(response) = self.router.before(deadline, &mut sent).await {
                break response?;
            }
            // On a slow link, the time counts from the last progress of the transfer.
            let moved_at = progress.until().filter(|until| *until > since);
            since = moved_at.ok_or_else(|| SendError::Lost(format!("{store} did not respond")))?;
        };
        if let Reply::Feed(reply) = response.reply
            && let FeedReply::Messages { created_at, messages } = *reply
            && *self.created_at.get_or_init(|| created_at) == created_at
        {
            return Ok(messages);
        }
        Err(SendError::Lost(format!("{store} has lost the state of the feed")))
    }
}

/// Runs one job of a subscription.
struct SegmentTask {
    router: Router,
    subscription: SubscriptionId,
}

impl SegmentTask {
    async fn run(self, job: Job) {
        match job {
            Job::Locate { segment, span, failures } => {
                if failures > 0 {
                    let delay = RELOCATE_DELAY * (1 << failures.min(RELOCATE_DOUBLINGS_MAX));
                    self.router.clock().sleep(self.router.shared.rng.jitter(delay)).await;
                }
                let location = self.locate(&span).await.unwrap_or(Location::Unknown);
                self.update(|subscription| subscription.on_located(segment, location));
            }
            Job::Read { segment, span, up_to } => {
                self.read_missed(segment, span, up_to).await;
                self.update(|subscription| subscription.on_read(segment));
            }
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut Subscription) -> T) -> Option<T> {
        self.router.with_watches(|registry| registry.update(self.subscription, change))
    }

    /// Finds the leaseholder of `span`, or the range boundaries within it.
    async fn locate(&self, span: &KeySpan) -> Result<Location, KvError> {
        let router = &self.router;
        // Only the leaseholder serves this empty read, and the router remembers which replica did.
        let (_, first) = ChangeScan::new(span.clone()).next_page(router, Timestamp::MAX, Timestamp::MAX).await?;
        if first.span.covers(span) {
            let leader = router.shared.replicas.leader(first.range);
            return Ok(leader.map_or(Location::Unknown, |store| Location::Leaseholder(first.range, store)));
        }
        let rest = KeySpan { start: first.span.end.clone(), end: span.end.clone() };
        let mut boundaries = BTreeSet::<Key>::from([rest.start.clone()]);
        // One listing replaces a lookup for each range. If it fails, the rest is divided when it is located in turn.
        if router.shared.cache.owner(&rest.start).is_none_or(|next| !next.span.covers(&rest)) {
            for range in router.ranges(&rest, router.clock().mono() + REQUEST_TIMEOUT).await.unwrap_or_default() {
                boundaries.extend(Some(range.span.start.clone()).filter(|start| rest.contains(start)));
                router.shared.cache.insert(range);
            }
        }
        Ok(Location::MultipleRanges(boundaries.into_iter().collect()))
    }

    /// Adds the stored changes that a segment has missed to the subscription. Returns early if the segment has ended,
    /// or if the subscription no longer keeps changes that old.
    async fn read_missed(&self, segment: SegmentId, span: KeySpan, up_to: Timestamp) {
        counter!("flotilla_watch_catch_up_scans_total", "reason" => "segment").increment(1);
        let (mut scan, mut backoff) = (ChangeScan::new(span), RETRY_BACKOFF);
        while !scan.is_finished()
            && let Some(after) = self.update(|subscription| subscription.catch_up_start(segment)).flatten()
            && after < up_to
        {
            match scan.next_page(&self.router, after, up_to).await {
                Ok((changes, _)) => {
                    self.update(|subscription| changes.iter().for_each(|change| subscription.insert(change)));
                }
                // Each watcher that needs these changes then gets the error from its own read.
                Err(KvError::BelowGcThreshold { .. } | KvError::DataLoss { .. }) => {
                    self.update(|subscription| subscription.discard_through(up_to));
                }
                Err(_) => self.router.back_off(&mut backoff).await,
            }
        }
    }
}
