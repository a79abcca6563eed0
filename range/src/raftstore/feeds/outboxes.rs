//! The messages that wait for gateways to poll them, and the polls that wait for messages.
//!
//! All shards of a store share the outboxes, and any of them may respond to a poll. A gateway sees one feed, whose
//! resolved timestamp for a subscription is the lowest of those of the shards that have segments of it. Each shard also
//! has an inbox here, for the work that requests and changes on other shards cause for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_types::{
    FeedMessage, FeedReply, FeedUpdate, RangeError, RangeId, RangeReply, Reply, RequestId, SubscriptionId, Timestamp,
};
use parking_lot::Mutex;

use super::SubscriptionKey;
use crate::event::{CallerId, Effect, ShardId};
use crate::raft::Ctx;

/// Maximum memory of the queued messages of one feed. A feed also gets at most half of the store's limit.
const FEED_BYTES_MAX: usize = 16 << 20;
/// A feed may queue this much even at the store's limit, so that stalled gateways do not affect the others.
const FEED_BYTES_RESERVED: usize = 256 << 10;
/// A response ends with the message that brings it to this size.
const RESPONSE_BYTES: usize = 1 << 20;
/// A feed is removed if it has not been polled for this long.
const FEED_TTL: Duration = Duration::from_secs(5);
/// Maximum number of feeds. Each gateway has one, and briefly a few abandoned ones.
const FEEDS_MAX: usize = 4096;
/// Updates are rejected while this many tasks wait for a shard.
const TASKS_MAX: usize = 64 << 10;

/// The two kinds of requests on a feed, which are numbered separately.
#[derive(Debug, Clone, Copy)]
enum RequestKind {
    Update,
    Poll,
}

/// Work for one shard.
#[derive(Debug)]
pub(super) enum Task {
    Update(SubscriptionKey, FeedUpdate),
    RemoveFeed(RequestId),
}

#[derive(Debug, Default)]
struct Inbox {
    tasks: Vec<Task>,
    /// The timestamps up to which subscriptions should be resolved. Only the highest counts, so they need no queue.
    wanted: BTreeMap<SubscriptionKey, Timestamp>,
}

/// How far a subscription is resolved.
#[derive(Debug, Default)]
struct Progress {
    /// The resolved timestamp of each shard that has segments.
    parts: BTreeMap<ShardId, Timestamp>,
    /// The highest resolved timestamp that was queued since the last segment started.
    sent: Timestamp,
}

impl Progress {
    /// Returns the lowest resolved timestamp of the parts, if it has risen.
    fn advance(&mut self) -> Option<FeedMessage> {
        self.sent = self.parts.values().copied().min().filter(|lowest| *lowest > self.sent)?;
        Some(FeedMessage::Resolved(self.sent))
    }
}

/// The state of one feed.
#[derive(Debug, Default)]
struct Outbox {
    created_at: Timestamp,
    next_update: u64,
    next_poll: u64,
    /// The poll that waits for messages.
    poll: Option<CallerId>,
    /// The monotonic time at which the waiting poll times out or, if there is none, the feed expires.
    deadline: Duration,
    messages: VecDeque<(SubscriptionId, FeedMessage)>,
    bytes: usize,
    progress: BTreeMap<SubscriptionId, Progress>,
    /// The shards that wait for a poll to resolve subscriptions, and those for which one has arrived since. A poll may
    /// be answered before a shard sees it, so a shard that needed a waiting poll could starve.
    awaiting_poll: BTreeSet<ShardId>,
    polled: BTreeSet<ShardId>,
}

impl Outbox {
    /// Queues a message, and adds its size to `store_bytes`.
    fn push(&mut self, subscription: SubscriptionId, message: FeedMessage, store_bytes: &mut usize) {
        self.bytes += message_bytes(&message);
        *store_bytes += message_bytes(&message);
        self.messages.push_back((subscription, message));
    }
}

#[derive(Debug, Default)]
struct State {
    feeds: BTreeMap<RequestId, Outbox>,
    bytes: usize,
    inboxes: Vec<Inbox>,
    /// The target of the current period, and the monotonic time at which it ends.
    period: (Timestamp, Duration),
}

impl State {
    /// Checks that a request is the next one of its kind, and creates the feed for a first request.
    fn admit(
        &mut self,
        ctx: &Ctx<'_>,
        feed: RequestId,
        kind: RequestKind,
        sequence: u64,
    ) -> Result<&mut Outbox, RangeError> {
        if sequence == 0 && self.feeds.len() < FEEDS_MAX {
            let new = || Outbox { created_at: ctx.now, deadline: ctx.mono + FEED_TTL, ..Outbox::default() };
            self.feeds.entry(feed).or_insert_with(new);
        }
        let outbox = self.feeds.get_mut(&feed).ok_or_else(|| rejected(feed, "it does not exist"))?;
        let next = match kind {
            RequestKind::Update => &mut outbox.next_update,
            RequestKind::Poll if outbox.poll.is_some() => return Err(rejected(feed, "another poll is waiting")),
            RequestKind::Poll => &mut outbox.next_poll,
        };
        if sequence != *next {
            return Err(rejected(feed, "a request was lost or duplicated"));
        }
        *next += 1;
        Ok(outbox)
    }

    /// Asks the shards other than `except` to resolve their parts of a subscription. Adds those shards to `notified`.
    fn want(&mut self, key: SubscriptionKey, timestamp: Timestamp, except: ShardId, notified: &mut BTreeSet<ShardId>) {
        let Some(progress) = self.feeds.get(&key.0).and_then(|outbox| outbox.progress.get(&key.1)) else { return };
        for (shard, _) in progress.parts.iter().filter(|(shard, resolved)| **shard != except && **resolved < timestamp)
        {
            let wanted = self.inboxes[shard.index()].wanted.entry(key).or_default();
            *wanted = timestamp.max(*wanted);
            notified.insert(*shard);
        }
    }
}

/// The outboxes of all feeds of a store.
#[derive(Debug)]
pub(crate) struct SharedOutboxes {
    state: Mutex<State>,
    /// Whether there may be feeds or tasks. A store without watches takes no lock.
    is_in_use: AtomicBool,
    shards: u8,
    /// Maximum memory of the queued messages of all feeds.
    bytes_max: usize,
}

impl SharedOutboxes {
    pub(crate) fn new(shards: usize, bytes_max: usize) -> Self {
        let state = State { inboxes: (0..shards).map(|_| Inbox::default()).collect(), ..State::default() };
        Self { state: Mutex::new(state), is_in_use: AtomicBool::new(false), shards: shards as u8, bytes_max }
    }
}

/// One shard's access to the outboxes.
#[derive(Debug)]
pub(super) struct Outboxes {
    shard: ShardId,
    shared: Arc<SharedOutboxes>,
    /// The shards for which this iteration has created work.
    notified: BTreeSet<ShardId>,
}

/// Requests from gateways, and the work that they cause.
impl Outboxes {
    pub(super) const fn new(shard: ShardId, shared: Arc<SharedOutboxes>) -> Self {
        Self { shard, shared, notified: BTreeSet::new() }
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.shared.is_in_use.load(Ordering::SeqCst)
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        if self.is_idle() {
            return None;
        }
        self.shared.state.lock().feeds.values().map(|outbox| outbox.deadline).min()
    }

    /// Admits a poll, and holds it until the feed has messages or until the monotonic time `deadline`.
    pub(super) fn hold_poll(
        &mut self,
        ctx: &Ctx<'_>,
        feed: RequestId,
        sequence: u64,
        caller: CallerId,
        deadline: Duration,
    ) -> Result<(), RangeError> {
        let mut state = self.shared.state.lock();
        self.shared.is_in_use.store(true, Ordering::SeqCst);
        let outbox = state.admit(ctx, feed, RequestKind::Poll, sequence)?;
        (outbox.poll, outbox.deadline) = (Some(caller), deadline);
        self.notified.extend(&outbox.awaiting_poll);
        outbox.polled.append(&mut outbox.awaiting_poll);
        Ok(())
    }

    /// Admits an update request, and queues its updates for the shards that they concern, including this one. `owner`
    /// returns the shard of a range. Returns the response.
    pub(super) fn distribute(
        &mut self,
        ctx: &Ctx<'_>,
        feed: RequestId,
        sequence: u64,
        updates: &[(SubscriptionId, FeedUpdate)],
        owner: impl Fn(RangeId) -> ShardId,
    ) -> Result<RangeReply, RangeError> {
        let mut state = self.shared.state.lock();
        self.shared.is_in_use.store(true, Ordering::SeqCst);
        if state.inboxes.iter().any(|inbox| inbox.tasks.len() >= TASKS_MAX) {
            return Err(rejected(feed, "a raftstore thread is stalled"));
        }
        let created_at = state.admit(ctx, feed, RequestKind::Update, sequence)?.created_at;
        for (id, update) in updates {
            let key = (feed, *id);
            let shards = match update {
                FeedUpdate::Add { range, .. } => vec![owner(*range)],
                FeedUpdate::Resolve(timestamp) => {
                    state.want(key, *timestamp, self.shard, &mut self.notified);
                    vec![self.shard]
                }
                FeedUpdate::Remove => {
                    state.feeds.entry(feed).and_modify(|outbox| drop(outbox.progress.remove(id)));
                    (0..self.shared.shards).map(ShardId).collect()
                }
            };
            shards.iter().for_each(|shard| state.inboxes[shard.index()].tasks.push(Task::Update(key, update.clone())));
            self.notified.extend(shards);
        }
        Ok(response(ctx, created_at, Vec::new()))
    }

    /// Asks the other shards to resolve their parts of a subscription up to `timestamp`.
    pub(super) fn want_elsewhere(&mut self, key: SubscriptionKey, timestamp: Timestamp) {
        if self.shared.shards > 1 {
            self.shared.state.lock().want(key, timestamp, self.shard, &mut self.notified);
        }
    }

    /// Removes and returns the work for this shard, in order.
    pub(super) fn take_tasks(&self) -> Vec<Task> {
        if self.is_idle() {
            return Vec::new();
        }
        let mut state = self.shared.state.lock();
        let Inbox { mut tasks, wanted } = std::mem::take(&mut state.inboxes[self.shard.index()]);
        if state.feeds.is_empty() && state.inboxes.iter().all(|inbox| inbox.tasks.is_empty()) {
            self.shared.is_in_use.store(false, Ordering::SeqCst);
        }
        tasks.extend(wanted.into_iter().map(|(key, timestamp)| Task::Update(key, FeedUpdate::Resolve(timestamp))));
        tasks
    }

    /// Wakes the other shards for which this iteration has created work.
    pub(super) fn notify_shards(&mut self, effects: &mut Vec<Effect>) {
        while let Some(shard) = self.notified.pop_first() {
            effects.extend((shard != self.shard).then_some(Effect::Notify(shard)));
        }
    }

    /// Returns the current period, after replacing it with `next` if it has ended. All shards thus advance their parts
    /// of a subscription at the same time and to the same target.
    pub(super) fn join_period(&self, mono: Duration, next: (Timestamp, Duration)) -> (Timestamp, Duration) {
        let mut state = self.shared.state.lock();
        if state.period.1 <= mono {
            state.period = next;
        }
        state.period
    }
}

/// Messages to gateways.
impl Outboxes {
    /// Returns those of the feeds with work that a gateway is polling. The next poll of another one wakes this shard.
    pub(super) fn polled(&self, has_work: impl Fn(RequestId) -> bool) -> Vec<RequestId> {
        let mut polled = Vec::new();
        for (feed, outbox) in &mut self.shared.state.lock().feeds {
            let was_polled = outbox.polled.remove(&self.shard);
            if !has_work(*feed) {
                continue;
            }
            if was_polled || outbox.poll.is_some() {
                polled.push(*feed);
            } else {
                outbox.awaiting_poll.insert(self.shard);
            }
        }
        polled
    }

    /// Returns the feeds whose gateway has stopped polling.
    pub(super) fn expired(&self, mono: Duration) -> Vec<RequestId> {
        let state = self.shared.state.lock();
        let expired = state.feeds.iter().filter(|(_, outbox)| outbox.poll.is_none() && outbox.deadline <= mono);
        expired.map(|(feed, _)| *feed).collect()
    }

    pub(super) fn all(&self) -> Vec<RequestId> {
        self.shared.state.lock().feeds.keys().copied().collect()
    }

    /// Returns whether the feed may queue another change.
    pub(super) fn has_capacity(&self, feed: RequestId) -> bool {
        let state = self.shared.state.lock();
        let store_max = self.shared.bytes_max;
        let limit = if state.bytes < store_max { FEED_BYTES_MAX.min(store_max / 2) } else { FEED_BYTES_RESERVED };
        state.feeds.get(&feed).is_some_and(|outbox| outbox.bytes < limit)
    }

    /// Queues a message about this shard's part of a subscription. A resolved timestamp reaches the gateway only as far
    /// as the other parts are resolved too.
    pub(super) fn push(&self, feed: RequestId, subscription: SubscriptionId, message: FeedMessage) {
        let State { feeds, bytes, .. } = &mut *self.shared.state.lock();
        let Some(outbox) = feeds.get_mut(&feed) else { return };
        let message = match message {
            FeedMessage::Started { .. } => {
                let progress = outbox.progress.entry(subscription).or_default();
                progress.parts.insert(self.shard, Timestamp::ZERO);
                progress.sent = Timestamp::ZERO;
                Some(message)
            }
            FeedMessage::Resolved(resolved) => outbox.progress.get_mut(&subscription).and_then(|progress| {
                *progress.parts.get_mut(&self.shard)? = resolved;
                progress.advance()
            }),
            FeedMessage::Change(_) | FeedMessage::Ended(_) => Some(message),
        };
        if let Some(message) = message {
            outbox.push(subscription, message, bytes);
        }
    }

    /// Records that this shard has no segments of a subscription any more, and so no longer holds back the others.
    pub(super) fn leave(&self, (feed, subscription): SubscriptionKey) {
        let State { feeds, bytes, .. } = &mut *self.shared.state.lock();
        let Some(outbox) = feeds.get_mut(&feed) else { return };
        let Some(progress) = outbox.progress.get_mut(&subscription) else { return };
        progress.parts.remove(&self.shard);
        if progress.parts.is_empty() {
            outbox.progress.remove(&subscription);
        } else if let Some(resolved) = progress.advance() {
            outbox.push(subscription, resolved, bytes);
        }
    }

    /// Responds to the polls that have messages or have timed out.
    pub(super) fn respond(&self, ctx: &Ctx<'_>, replies: &mut Vec<Effect>) {
        let State { feeds, bytes: store_bytes, .. } = &mut *self.shared.state.lock();
        for outbox in feeds.values_mut() {
            let is_due = !outbox.messages.is_empty() || outbox.deadline <= ctx.mono;
            let Some(caller) = outbox.poll.take_if(|_| is_due) else { continue };
            let (mut messages, mut bytes) = (Vec::new(), 0);
            while bytes < RESPONSE_BYTES
                && let Some((subscription, message)) = outbox.messages.pop_front()
            {
                bytes += message_bytes(&message);
                messages.push((subscription, message));
            }
            outbox.bytes -= bytes;
            *store_bytes -= bytes;
            outbox.deadline = ctx.mono + FEED_TTL;
            replies.push(Effect::Reply { caller, result: Ok(response(ctx, outbox.created_at, messages)) });
        }
    }

    /// Removes a feed with its messages, fails its waiting poll, and tells the other shards to remove its segments.
    pub(super) fn remove(&mut self, feed: RequestId, replies: &mut Vec<Effect>) {
        let mut state = self.shared.state.lock();
        let Some(outbox) = state.feeds.remove(&feed) else { return };
        state.bytes -= outbox.bytes;
        for (inbox, shard) in state.inboxes.iter_mut().zip((0..).map(ShardId)) {
            inbox.tasks.retain(|task| !matches!(task, Task::Update((of, _), _) if *of == feed));
            if shard != self.shard {
                inbox.tasks.push(Task::RemoveFeed(feed));
                self.notified.insert(shard);
            }
        }
        let result = Err(rejected(feed, "the store has closed it"));
        replies.extend(outbox.poll.map(|caller| Effect::Reply { caller, result }));
    }
}

fn message_bytes(message: &FeedMessage) -> usize {
    if let FeedMessage::Change(change) = message { change.memory_bytes() } else { size_of_val(message) }
}

fn response(ctx: &Ctx<'_>, created_at: Timestamp, messages: Vec<(SubscriptionId, FeedMessage)>) -> RangeReply {
    RangeReply::new(ctx.now, Reply::Feed(Box::new(FeedReply::Messages { created_at, messages })))
}

fn rejected(feed: RequestId, reason: &str) -> RangeError {
    RangeError::Invalid { message: format!("feed {feed} cannot continue: {reason}") }
}
