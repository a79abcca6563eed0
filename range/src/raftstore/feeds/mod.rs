//! The store's side of watches: sends the applied changes of its leaders to gateways, with resolved timestamps
//! (docs/design/watch.md). A *feed* is the channel to one gateway, a *subscription* is a span that this gateway
//! watches, and a *segment* is the part of that span in one range (CockroachDB: a rangefeed registration).
//!
//! # Resolving
//!
//! A segment is resolved up to a *target* timestamp in the way that a read is served, without a Raft entry:
//!
//! 1. The lease must cover the target, so that later leaders write above it.
//! 2. The target is recorded in the timestamp cache, so that this leader's new writes land above it.
//! 3. The result stays below the range's writes in flight and its intents, which its [`ChangeTracker`] knows.
//!
//! The target is the subscription's newest change, or a timestamp that the gateway has requested. Once a second it also
//! advances by itself. It is never ahead of this store's clock, and stays `WRITER_LAG` behind it where step 2 would
//! make transactions fail.
//!
//! A *passive* subscription has only the periodic target, `PASSIVE_LAG` behind the clock, where step 2 has no effect.
//! It waits for the SERIALIZABLE transactions in step 3 instead of pushing them.
//!
//! # Idle segments
//!
//! A subscription may span thousands of ranges, of which few are written. A segment whose range has no writes in flight
//! and no intents is marked *idle*, and later targets skip it. Step 1 then uses the earliest lease end of all idle
//! segments. Step 2 is postponed until the raftstore next processes the range, which it must do before the range can
//! evaluate a write or give up its lease. A sleeping range is therefore neither woken nor visited for each target.
//!
//! # Shards
//!
//! Each shard keeps the segments of its own ranges, and resolves its part of each subscription. `outboxes` combines the
//! parts, and passes requests between the shards.
//!
//! # Failures
//!
//! The store never waits for a gateway. If a range splits, loses its lease or moves to another shard, or a feed's
//! buffer is full, the segment ends. The gateway then adds a new one, and reads what it has missed from storage.

mod outboxes;
mod pushes;
mod span_index;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Change, FeedMessage, FeedUpdate, KeySpan, PASSIVE_LAG, PushResult, RangeError, RangeId, RangeReply, RequestId,
    SegmentId, SubscriptionId, Timestamp,
};

pub(super) use self::outboxes::SharedOutboxes;
use self::outboxes::{Outboxes, Task};
use self::pushes::Pushes;
use self::span_index::SpanIndex;
use super::shards::Registry;
use super::table::ReplicaTable;
use crate::event::{CallerId, Effect, ShardId};
use crate::iteration::IterationOutput;
use crate::raft::Ctx;
use crate::replica::{ChangeTracker, Replica};
use crate::util::hash::RangeMap;

/// How often all subscriptions are resolved, even without changes.
const PERIOD: Duration = Duration::from_secs(1);
/// How far the periodic target trails the clock, so that it does not move the timestamps of short transactions.
const PERIODIC_LAG: Duration = Duration::from_millis(250);
/// How far every target trails the clock if transactions write to the span whose refresh can fail. The watch does not
/// move the timestamp of a transaction that takes less than this.
const WRITER_LAG: Duration = Duration::from_millis(125);
/// The delay before another attempt to reach a timestamp that was too recent, or ahead of a lease.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A segment ends when its lease has been expired for this long. A shorter lapse only delays it.
const LEASE_LAPSE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of segments on a store, of which its shards have equal parts. Each takes roughly a kilobyte.
const SEGMENTS_MAX: usize = 256 << 10;

/// Identifies a subscription on this store by its feed and its id.
type SubscriptionKey = (RequestId, SubscriptionId);
type SegmentKey = (SubscriptionKey, SegmentId);

#[derive(Debug)]
struct Segment {
    range: RangeId,
    span: KeySpan,
}

/// The part of a gateway's subscription that this shard serves. It exists while it has segments.
#[derive(Debug, Default)]
struct Subscription {
    /// The segments that are not idle.
    active: BTreeSet<SegmentId>,
    /// The leases of all idle segments cover the timestamps below this one.
    idle_leases_until: Timestamp,
    /// The highest timestamp for which a watcher is waiting.
    wanted: Timestamp,
    /// The highest target so far. The ranges of idle segments have yet to record it as a read.
    target: Timestamp,
    /// The highest resolved timestamp that was sent since the last segment started.
    sent: Timestamp,
    /// Targets trail the clock by `WRITER_LAG` until this time.
    lags_until: Timestamp,
    is_passive: bool,
}

/// The segments in one range.
#[derive(Debug, Default)]
struct WatchedRange {
    segments: SpanIndex<SegmentKey>,
    idle: BTreeSet<SegmentKey>,
    /// The subscriptions that this range's writes in flight or intents keep below their wanted timestamp.
    blocked: BTreeSet<SubscriptionKey>,
}

/// One shard's part of the feeds of a store.
pub(super) struct Feeds {
    registry: Arc<Registry>,
    outboxes: Outboxes,
    subscriptions: BTreeMap<SubscriptionKey, Subscription>,
    segments: BTreeMap<SegmentKey, Segment>,
    /// The ranges that have segments. Their leaders have a `ChangeTracker`.
    ranges: RangeMap<WatchedRange>,
    /// The subscriptions to resolve as soon as their feed has a waiting poll.
    due: BTreeSet<SubscriptionKey>,
    /// The subscriptions that become due at the monotonic time `retry_at`.
    delayed: BTreeSet<SubscriptionKey>,
    retry_at: Option<Duration>,
    /// Every subscription is resolved at least this far in the current period, which ends at `period_end`.
    periodic_target: Timestamp,
    period_end: Duration,
    pushes: Pushes,
}

/// Requests from gateways.
impl Feeds {
    pub(super) fn new(shard: ShardId, registry: Arc<Registry>, outboxes: Arc<SharedOutboxes>) -> Self {
        Self {
            outboxes: Outboxes::new(shard, outboxes),
            subscriptions: BTreeMap::new(),
            segments: BTreeMap::new(),
            ranges: RangeMap::default(),
            due: BTreeSet::new(),
            delayed: BTreeSet::new(),
            retry_at: None,
            periodic_target: Timestamp::ZERO,
            period_end: Duration::ZERO,
            pushes: Pushes::new(shard, registry.count()),
            registry,
        }
    }

    /// Accepts a poll. `finish_iteration` responds to it, at the latest after `timeout`.
    pub(super) fn poll(
        &mut self,
        ctx: &Ctx<'_>,
        feed: RequestId,
        sequence: u64,
        caller: CallerId,
        timeout: Duration,
    ) -> Result<(), RangeError> {
        self.outboxes.hold_poll(ctx, feed, sequence, caller, ctx.mono.saturating_add(timeout))
    }

    /// Applies updates to the subscriptions of `feed`, and returns the response.
    pub(super) fn update(
        &mut self,
        ctx: &Ctx<'_>,
        feed: RequestId,
        sequence: u64,
        updates: &[(SubscriptionId, FeedUpdate)],
        replicas: &mut ReplicaTable,
        effects: &mut Vec<Effect>,
    ) -> Result<RangeReply, RangeError> {
        let response = self.outboxes.distribute(ctx, feed, sequence, updates, |range| self.registry.owner(range))?;
        self.run_tasks(ctx, replicas, effects);
        Ok(response)
    }

    /// Performs the updates that concern this shard. Must be called before the iteration processes any range, because a
    /// new segment reads the intents of its range from the engine.
    pub(super) fn run_tasks(&mut self, ctx: &Ctx<'_>, replicas: &mut ReplicaTable, effects: &mut Vec<Effect>) {
        for task in self.outboxes.take_tasks() {
            match task {
                Task::Update(key, FeedUpdate::Add { segment, range, span, is_passive }) => {
                    let replica = replicas.get_mut(range);
                    let started =
                        replica.and_then(|replica| self.add(ctx, (key, segment), &span, is_passive, replica, effects));
                    self.outboxes.push(key.0, key.1, started.unwrap_or(FeedMessage::Ended(segment)));
                }
                Task::Update(key, FeedUpdate::Resolve(timestamp)) => self.want_here(key, timestamp),
                Task::Update(key, FeedUpdate::Remove) => self.remove_subscription(key, replicas),
                Task::RemoveFeed(feed) => self.remove_subscriptions(feed, replicas),
            }
        }
    }

    /// Adds a segment and returns its `Started` message, or returns `None` if the replica cannot serve it.
    fn add(
        &mut self,
        ctx: &Ctx<'_>,
        key: SegmentKey,
        span: &KeySpan,
        is_passive: bool,
        replica: &mut Replica,
        effects: &mut Vec<Effect>,
    ) -> Option<FeedMessage> {
        if self.segments.len() >= SEGMENTS_MAX / self.registry.count() || self.segments.contains_key(&key) {
            return None;
        }
        let complete_above = replica.start_tracking_changes(ctx, span, effects)?;
        let (range, (subscription_key, segment)) = (replica.descriptor().range, key);
        let span = KeySpan { start: span.start.detached(), end: span.end.detached() };
        self.ranges.entry(range).or_default().segments.insert(&span, key);
        self.segments.insert(key, Segment { range, span });
        let subscription = self.subscriptions.entry(subscription_key).or_default();
        subscription.active.insert(segment);
        // Earlier resolved timestamps do not apply to the new segment.
        (subscription.sent, subscription.is_passive) = (Timestamp::ZERO, is_passive);
        self.due.insert(subscription_key);
        // The gateway can read the changes that it has missed only once they are resolved.
        self.want(subscription_key, complete_above.max(ctx.now));
        Some(FeedMessage::Started { segment, complete_above, history_start: replica.history_start() })
    }

    /// Requests that a subscription be resolved up to `timestamp`, on all shards.
    fn want(&mut self, key: SubscriptionKey, timestamp: Timestamp) {
        if !self.subscriptions.get(&key).is_some_and(|found| found.is_passive) {
            self.want_here(key, timestamp);
            self.outboxes.want_elsewhere(key, timestamp);
        }
    }

    fn want_here(&mut self, key: SubscriptionKey, timestamp: Timestamp) {
        if let Some(subscription) = self.subscriptions.get_mut(&key).filter(|found| found.sent < timestamp) {
            subscription.wanted = subscription.wanted.max(timestamp);
            self.due.insert(key);
        }
    }
}

/// Removal of segments, subscriptions and feeds.
impl Feeds {
    /// Removes a segment and notifies its gateway.
    fn end_segment(&mut self, key: SegmentKey, replicas: &mut ReplicaTable) {
        let ((feed, subscription), segment) = key;
        // The gateway must learn of the end before a resolved timestamp that leaves the segment out.
        self.outboxes.push(feed, subscription, FeedMessage::Ended(segment));
        self.remove_segment(key, replicas);
    }

    /// Ends all segments in a range.
    pub(super) fn end_segments_of(&mut self, range: RangeId, replicas: &mut ReplicaTable) {
        let segments: Vec<_> = self.ranges.get(&range).into_iter().flat_map(|it| it.segments.values()).collect();
        segments.into_iter().for_each(|key| self.end_segment(key, replicas));
    }

    fn remove_segment(&mut self, key: SegmentKey, replicas: &mut ReplicaTable) {
        let Some(Segment { range, span }) = self.segments.remove(&key) else { return };
        let (subscription_key, segment) = key;
        let subscription = self.subscriptions.get_mut(&subscription_key).expect("a segment has a subscription");
        let watched = self.ranges.get_mut(&range).expect("a segment's range is watched");
        subscription.active.remove(&segment);
        watched.segments.remove(&span, key);
        watched.blocked.remove(&subscription_key);
        let was_idle = watched.idle.remove(&key);
        if let Some(replica) = replicas.get_mut(range) {
            if was_idle {
                replica.record_read(&span, subscription.target);
            }
            if watched.segments.is_empty() {
                replica.stop_tracking_changes();
            }
        }
        if watched.segments.is_empty() {
            self.ranges.remove(&range);
        }
        if self.segments.range(segments_of(subscription_key)).next().is_some() {
            // The segment may have held back the others.
            self.due.insert(subscription_key);
        } else {
            self.subscriptions.remove(&subscription_key);
            self.due.remove(&subscription_key);
            self.delayed.remove(&subscription_key);
            self.outboxes.leave(subscription_key);
        }
    }

    fn remove_subscription(&mut self, key: SubscriptionKey, replicas: &mut ReplicaTable) {
        while let Some((&segment, _)) = self.segments.range(segments_of(key)).next() {
            self.remove_segment(segment, replicas);
        }
    }

    fn remove_subscriptions(&mut self, feed: RequestId, replicas: &mut ReplicaTable) {
        while let Some((&subscription, _)) = self.subscriptions.range(subscriptions_of(feed)).next() {
            self.remove_subscription(subscription, replicas);
        }
    }

    fn remove_feed(&mut self, feed: RequestId, replicas: &mut ReplicaTable, replies: &mut Vec<Effect>) {
        self.outboxes.remove(feed, replies);
        self.remove_subscriptions(feed, replicas);
    }

    /// Removes all feeds, because the store is suspended and its leases cannot be trusted.
    pub(super) fn remove_all(&mut self, replicas: &mut ReplicaTable, replies: &mut Vec<Effect>) {
        self.outboxes.all().into_iter().for_each(|feed| self.remove_feed(feed, replicas, replies));
    }
}

/// The steps of a raftstore iteration.
impl Feeds {
    pub(super) fn next_wake(&self) -> Option<Duration> {
        let period_end = (!self.subscriptions.is_empty()).then_some(self.period_end);
        [self.outboxes.next_wake()?].into_iter().chain(period_end).chain(self.retry_at).min()
    }

    /// Makes the range's idle segments active, and records the reads that were postponed for them. Must be called
    /// before the range is processed.
    pub(super) fn before_processing(&mut self, range: RangeId, replicas: &mut ReplicaTable) {
        let Some(watched) = self.ranges.get_mut(&range) else { return };
        for key @ (subscription_key, segment) in std::mem::take(&mut watched.idle) {
            let subscription = self.subscriptions.get_mut(&subscription_key).expect("a segment has a subscription");
            subscription.active.insert(segment);
            if let Some(replica) = replicas.get_mut(range) {
                replica.record_read(&self.segments[&key].span, subscription.target);
            }
        }
    }

    /// Queues the changes that the range has just applied, or ends its segments if it can no longer serve them.
    pub(super) fn after_processing(&mut self, range: RangeId, replicas: &mut ReplicaTable, effects: &mut Vec<Effect>) {
        let Some(watched) = self.ranges.get_mut(&range) else { return };
        let changes = tracker(replicas, range).and_then(ChangeTracker::take_changes);
        let Some(changes) = changes else { return self.end_segments_of(range, replicas) };
        self.due.extend(std::mem::take(&mut watched.blocked));
        changes.iter().for_each(|change| self.publish(range, change, replicas, effects));
    }

    /// Queues a change for each segment that contains its key.
    fn publish(&mut self, range: RangeId, change: &Change, replicas: &mut ReplicaTable, effects: &mut Vec<Effect>) {
        let Some(watched) = self.ranges.get(&range) else { return };
        let candidates = watched.segments.candidates(&change.key);
        let receivers: Vec<_> = candidates.filter(|key| self.segments[key].span.contains(&change.key)).collect();
        let mut detached = None;
        for key @ ((feed, subscription), _) in receivers {
            if self.outboxes.has_capacity(feed) {
                let change = detached.get_or_insert_with(|| change.detached());
                self.outboxes.push(feed, subscription, FeedMessage::Change(change.clone()));
                self.want((feed, subscription), change.timestamp);
            } else {
                effects.push(Effect::Count("flotilla_watch_feed_overflows_total", 1));
                self.end_segment(key, replicas);
            }
        }
    }

    /// Handles the result of a push. Does nothing if the push was not sent for a watch.
    pub(super) fn on_push_result(&mut self, replica: &mut Replica, push_id: u64, result: Option<&PushResult>) {
        if let Some(push) = self.pushes.take(push_id)
            && let (Some(PushResult::Passed), Some(tracker)) = (result, replica.change_tracker())
        {
            tracker.on_pushed(push.txn, push.above);
        }
    }

    /// Resolves the subscriptions that are due, and responds to polls. Must be called after all ranges of the iteration
    /// have been processed, so that each change is queued before the resolved timestamps that cover it.
    pub(super) fn finish_iteration(&mut self, ctx: &Ctx<'_>, replicas: &mut ReplicaTable, out: &mut IterationOutput) {
        if !self.outboxes.is_idle() {
            self.serve_polls(ctx, replicas, out);
        }
        self.outboxes.notify_shards(&mut out.effects);
    }

    fn serve_polls(&mut self, ctx: &Ctx<'_>, replicas: &mut ReplicaTable, out: &mut IterationOutput) {
        for feed in self.outboxes.expired(ctx.mono) {
            self.remove_feed(feed, replicas, &mut out.replies);
        }
        if self.period_end <= ctx.mono {
            let next = (ctx.now.minus(PERIODIC_LAG), ctx.mono + PERIOD);
            (self.periodic_target, self.period_end) = self.outboxes.join_period(ctx.mono, next);
            self.due = self.subscriptions.keys().copied().collect();
            self.pushes.start_period(ctx.mono);
        }
        if self.retry_at.take_if(|at| *at <= ctx.mono).is_some() {
            self.due.extend(std::mem::take(&mut self.delayed));
        }
        for feed in self.outboxes.polled(|feed| self.due.range(subscriptions_of(feed)).next().is_some()) {
            while let Some(&key) = self.due.range(subscriptions_of(feed)).next() {
                self.due.remove(&key);
                self.resolve(ctx, key, replicas, &mut out.effects);
            }
        }
        self.outboxes.respond(ctx, &mut out.replies);
    }

    /// Resolves a subscription as far towards its target as is possible now, and queues the result if it is new.
    fn resolve(&mut self, ctx: &Ctx<'_>, key: SubscriptionKey, replicas: &mut ReplicaTable, effects: &mut Vec<Effect>) {
        let Some(subscription) = self.subscriptions.get_mut(&key) else { return };
        // A range that has evaluated a write since the last call has no idle segments.
        for id in &subscription.active {
            let Segment { range, span } = &self.segments[&(key, *id)];
            let until = replicas.get_mut(*range).map(|replica| replica.refreshing_writers_until(span));
            subscription.lags_until = subscription.lags_until.max(until.unwrap_or_default());
        }
        let lag = if ctx.now < subscription.lags_until { WRITER_LAG } else { Duration::ZERO };
        let latest = ctx.now.minus(if subscription.is_passive { PASSIVE_LAG } else { lag });
        if subscription.wanted > latest && latest < ctx.now {
            effects.push(Effect::Count("flotilla_watch_delayed_resolves_total", 1));
        }
        let target = subscription.wanted.max(self.periodic_target).min(latest);
        let leases_until = self.check_leases(ctx, key, target, replicas);
        let target = target.min(leases_until.prev());
        let Some(subscription) = self.subscriptions.get_mut(&key) else { return };
        subscription.target = subscription.target.max(target);
        if target < subscription.wanted {
            self.delayed.insert(key);
            self.retry_at.get_or_insert(ctx.mono + RETRY_DELAY);
        }
        let mut resolved = target;
        for id in std::mem::take(&mut subscription.active) {
            let Segment { range, span } = &self.segments[&(key, id)];
            let watched = self.ranges.get_mut(range).expect("a segment's range is watched");
            let replica = replicas.get_mut(*range).expect("check_leases has ended the segments without a tracker");
            let tracker = replica.change_tracker().expect("check_leases has ended the segments without a tracker");
            if tracker.is_idle() {
                watched.idle.insert((key, id));
                subscription.idle_leases_until = leases_until;
                continue;
            }
            let reached = tracker.resolvable(span, target);
            if reached < target {
                self.pushes.send_due(ctx, *range, span, subscription.is_passive, tracker, effects);
            }
            if reached < target.min(subscription.wanted) {
                watched.blocked.insert(key);
            }
            replica.record_read(span, target);
            subscription.active.insert(id);
            resolved = resolved.min(reached);
        }
        if resolved > subscription.sent {
            subscription.sent = resolved;
            self.outboxes.push(key.0, key.1, FeedMessage::Resolved(resolved));
        }
    }

    /// Ends the subscription's segments that have lost their lease, and returns a timestamp below which the leases of
    /// all others are valid. Visits the idle segments only if their leases are not yet known to cover `target`.
    fn check_leases(
        &mut self,
        ctx: &Ctx<'_>,
        key: SubscriptionKey,
        target: Timestamp,
        replicas: &mut ReplicaTable,
    ) -> Timestamp {
        let subscription = self.subscriptions.get_mut(&key).expect("the caller has found the subscription");
        let mut lost = Vec::new();
        let mut lease_end = |(segment_key, segment): (&SegmentKey, &Segment)| {
            let until = replicas.get_mut(segment.range).and_then(|replica| replica.tracked_lease_until(ctx));
            let until = until.filter(|until| ctx.now.since(*until) < LEASE_LAPSE_MAX);
            lost.extend(until.is_none().then_some(*segment_key));
            until
        };
        if target >= subscription.idle_leases_until {
            let ends = self.segments.range(segments_of(key)).filter_map(&mut lease_end);
            subscription.idle_leases_until = ends.min().unwrap_or_default();
        }
        let active = subscription.active.iter().filter_map(|id| self.segments.get_key_value(&(key, *id)));
        let until = active.filter_map(&mut lease_end).fold(subscription.idle_leases_until, Timestamp::min);
        BTreeSet::from_iter(lost).into_iter().for_each(|segment| self.end_segment(segment, replicas));
        until
    }
}

fn tracker(replicas: &mut ReplicaTable, range: RangeId) -> Option<&mut ChangeTracker> {
    replicas.get_mut(range)?.change_tracker()
}

const fn subscriptions_of(feed: RequestId) -> RangeInclusive<SubscriptionKey> {
    (feed, SubscriptionId(0))..=(feed, SubscriptionId(u64::MAX))
}

const fn segments_of(subscription: SubscriptionKey) -> RangeInclusive<SegmentKey> {
    (subscription, SegmentId(0))..=(subscription, SegmentId(u64::MAX))
}
