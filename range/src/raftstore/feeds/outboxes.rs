//! The messages that wait for gateways to poll them, and the polls that wait for messages.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flotilla_types::{FeedMessage, FeedReply, RangeError, RangeReply, Reply, RequestId, SubscriptionId, Timestamp};

use crate::event::{CallerId, Effect};
use crate::raft::Ctx;

/// Maximum memory of the queued messages of one feed, and of all feeds of a store.
const FEED_BYTES_MAX: usize = 16 << 20;
const STORE_BYTES_MAX: usize = 64 << 20;
/// A feed may queue this much even at the store's limit, so that stalled gateways do not affect the others.
const FEED_BYTES_RESERVED: usize = 256 << 10;
/// A response ends with the message that brings it to this size.
const RESPONSE_BYTES: usize = 1 << 20;
/// A feed is removed if it has not been polled for this long.
const FEED_TTL: Duration = Duration::from_secs(5);
/// Maximum number of feeds. Each gateway has one, and briefly a few abandoned ones.
const FEEDS_MAX: usize = 4096;

/// The two kinds of requests on a feed, which are numbered separately.
#[derive(Debug, Clone, Copy)]
pub(super) enum RequestKind {
    Update,
    Poll,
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
}

/// The outboxes of all feeds of a store, by feed id.
#[derive(Debug, Default)]
pub(super) struct Outboxes {
    feeds: BTreeMap<RequestId, Outbox>,
    bytes: usize,
}

impl Outboxes {
    pub(super) fn is_empty(&self) -> bool {
        self.feeds.is_empty()
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.feeds.values().map(|outbox| outbox.deadline).min()
    }

    /// Checks that a request is the next one of its kind, and creates the feed for a first request. Returns a response
    /// without messages.
    pub(super) fn admit(
        &mut self,
        ctx: &Ctx<'_>,
        feed: RequestId,
        kind: RequestKind,
        sequence: u64,
    ) -> Result<RangeReply, RangeError> {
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
        Ok(response(ctx, outbox.created_at, Vec::new()))
    }

    /// Holds an admitted poll until the feed has messages, or until the monotonic time `deadline`.
    pub(super) fn hold_poll(&mut self, feed: RequestId, caller: CallerId, deadline: Duration) {
        let outbox = self.feeds.get_mut(&feed).expect("an admitted poll has a feed");
        (outbox.poll, outbox.deadline) = (Some(caller), deadline);
    }

    /// Returns the feeds that have a waiting poll.
    pub(super) fn polled(&self) -> Vec<RequestId> {
        self.feeds.iter().filter(|(_, outbox)| outbox.poll.is_some()).map(|(feed, _)| *feed).collect()
    }

    /// Returns the feeds whose gateway has stopped polling.
    pub(super) fn expired(&self, mono: Duration) -> Vec<RequestId> {
        let expired = self.feeds.iter().filter(|(_, outbox)| outbox.poll.is_none() && outbox.deadline <= mono);
        expired.map(|(feed, _)| *feed).collect()
    }

    pub(super) fn all(&self) -> Vec<RequestId> {
        self.feeds.keys().copied().collect()
    }

    /// Returns whether the feed may queue another change.
    pub(super) fn has_capacity(&self, feed: RequestId) -> bool {
        let limit = if self.bytes < STORE_BYTES_MAX { FEED_BYTES_MAX } else { FEED_BYTES_RESERVED };
        self.feeds.get(&feed).is_some_and(|outbox| outbox.bytes < limit)
    }

    pub(super) fn push(&mut self, feed: RequestId, subscription: SubscriptionId, message: FeedMessage) {
        let Some(outbox) = self.feeds.get_mut(&feed) else { return };
        outbox.bytes += message_bytes(&message);
        self.bytes += message_bytes(&message);
        outbox.messages.push_back((subscription, message));
    }

    /// Responds to the polls that have messages or have timed out.
    pub(super) fn respond(&mut self, ctx: &Ctx<'_>, replies: &mut Vec<Effect>) {
        for outbox in self.feeds.values_mut() {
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
            self.bytes -= bytes;
            outbox.deadline = ctx.mono + FEED_TTL;
            replies.push(Effect::Reply { caller, result: Ok(response(ctx, outbox.created_at, messages)) });
        }
    }

    /// Removes a feed with its messages, and fails its waiting poll.
    pub(super) fn remove(&mut self, feed: RequestId, replies: &mut Vec<Effect>) {
        let Some(outbox) = self.feeds.remove(&feed) else { return };
        self.bytes -= outbox.bytes;
        let result = Err(rejected(feed, "the store has closed it"));
        replies.extend(outbox.poll.map(|caller| Effect::Reply { caller, result }));
    }
}

fn message_bytes(message: &FeedMessage) -> usize {
    if let FeedMessage::Change(change) = message { change.memory_bytes() } else { size_of_val(message) }
}

fn response(ctx: &Ctx<'_>, created_at: Timestamp, messages: Vec<(SubscriptionId, FeedMessage)>) -> RangeReply {
    RangeReply { timestamp: ctx.now, reply: Reply::Feed(Box::new(FeedReply::Messages { created_at, messages })) }
}

fn rejected(feed: RequestId, reason: &str) -> RangeError {
    RangeError::Invalid { message: format!("feed {feed} cannot continue: {reason}") }
}
