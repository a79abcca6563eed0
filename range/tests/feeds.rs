//! The store's side of watches, with the test in the role of a gateway (docs/design/watch.md).

use std::time::Duration;

use flotilla_range::event::ShardId;
use flotilla_types::{
    Admin, Command, FeedMessage, FeedReply, FeedRequest, FeedUpdate, KeySpan, Outcome, RangeError, Reply, RequestId,
    SegmentId, StoreId, SubscriptionId, Timestamp, WriteResult,
};

use crate::large_txns::{resolve_span, write_intents};
use crate::splits::split;
use crate::world::txns::{exec, lock_timestamp, meta, now, resolve, txn, write};
use crate::world::{USER, World, put, user};

const FEED: RequestId = RequestId([7; 16]);
const SEGMENT: SegmentId = SegmentId(1);

fn add_segment() -> FeedUpdate {
    FeedUpdate::Add { is_passive: false, segment: SEGMENT, range: USER, span: KeySpan::prefix(user("w/")) }
}

fn update_request(sequence: u64, update: FeedUpdate) -> FeedRequest {
    FeedRequest::Update { feed: FEED, sequence, updates: vec![(SubscriptionId(1), update)] }
}

/// A cluster with one feed, which initially comes from the leaseholder of the user range.
struct Feed {
    world: World,
    store: StoreId,
    polls: u64,
    updates: u64,
}

impl Feed {
    fn new() -> Self {
        let mut world = World::new();
        world.write(0, put("other", "")).unwrap();
        world.run_for(Duration::from_secs(2));
        Self { store: world.leader(USER).unwrap(), world, polls: 0, updates: 0 }
    }

    fn started() -> Self {
        let mut feed = Self::new();
        feed.update(add_segment());
        assert!(matches!(feed.poll()[0], FeedMessage::Started { segment: SEGMENT, .. }));
        feed
    }

    /// Returns the feed's creation time and the messages of the response.
    fn send(&mut self, request: FeedRequest) -> Result<(Timestamp, Vec<FeedMessage>), RangeError> {
        let reply = self.world.request(self.store, Command::Feed(Box::new(request)))?.reply;
        let Reply::Feed(reply) = reply else { panic!("{reply:?}") };
        let FeedReply::Messages { created_at, messages } = *reply else { panic!("{reply:?}") };
        Ok((created_at, messages.into_iter().map(|(_, message)| message).collect()))
    }

    fn update(&mut self, update: FeedUpdate) -> Timestamp {
        self.updates += 1;
        self.send(update_request(self.updates - 1, update)).unwrap().0
    }

    fn poll(&mut self) -> Vec<FeedMessage> {
        self.polls += 1;
        self.send(FeedRequest::Poll { feed: FEED, sequence: self.polls - 1 }).unwrap().1
    }

    /// Polls until a response ends with a message that `is_last` accepts, and returns all messages.
    fn poll_until(&mut self, is_last: impl Fn(&FeedMessage) -> bool) -> Vec<FeedMessage> {
        let mut messages = Vec::new();
        while !messages.last().is_some_and(&is_last) {
            assert!(self.polls < 50, "the expected message did not arrive");
            messages.extend(self.poll());
        }
        messages
    }

    /// Polls until the present is resolved, and returns all messages.
    fn catch_up(&mut self) -> Vec<FeedMessage> {
        let present = now(&self.world);
        self.update(FeedUpdate::Resolve(present));
        self.poll_until(|message| resolves(message, present))
    }
}

fn resolves(message: &FeedMessage, timestamp: Timestamp) -> bool {
    matches!(message, FeedMessage::Resolved(resolved) if *resolved >= timestamp)
}

fn assert_changes(messages: &[FeedMessage], expected: &[impl AsRef<str>]) {
    let changed = messages.iter().filter_map(|message| match message {
        FeedMessage::Change(change) => Some(change.key.clone()),
        _ => None,
    });
    assert_eq!(changed.collect::<Vec<_>>(), expected.iter().map(|key| user(key.as_ref())).collect::<Vec<_>>());
}

#[test]
fn a_feed_carries_the_changes_of_its_span_until_the_subscription_is_removed() {
    let mut feed = Feed::started();
    for (key, n) in ["w/b", "w", "w0", "w/a"].into_iter().zip(1..) {
        feed.world.write(n, put(key, "")).unwrap();
    }
    assert_changes(&feed.catch_up(), &["w/b", "w/a"]);
    feed.update(FeedUpdate::Remove);
    feed.world.write(9, put("w/c", "")).unwrap();
    assert_eq!(feed.poll(), []);
}

#[test]
fn the_slowest_shard_holds_back_the_resolved_timestamp_until_its_segment_ends() {
    let mut world = World::with_shards(4, 3, 0);
    let (left, right) = split(&mut world, "w/m", 102);
    world.run_for(Duration::from_secs(2));
    let store = world.leader(USER).unwrap();
    let (other_segment, other_shard) = (SegmentId(2), world.shard_of(store, right.range));
    assert_ne!(other_shard, world.shard_of(store, USER));
    let mut feed = Feed { store, world, polls: 0, updates: 0 };
    feed.update(FeedUpdate::Add {
        is_passive: false,
        segment: SEGMENT,
        range: USER,
        span: KeySpan { start: user("w/"), ..left.span },
    });
    let span = KeySpan { end: user("w0"), ..right.span };
    feed.update(FeedUpdate::Add { is_passive: false, segment: other_segment, range: right.range, span });
    feed.catch_up();

    feed.world.shard(store, other_shard).is_blocked = true;
    feed.world.tick();
    let before = now(&feed.world);
    feed.world.write(1, put("w/a", "")).unwrap();
    let messages = [feed.poll(), feed.poll()].concat();
    assert_changes(&messages, &["w/a"]);
    assert!(!messages.iter().any(|message| resolves(message, before)), "{messages:?}");
    feed.world.shard(store, other_shard).is_blocked = false;
    feed.poll_until(|message| resolves(message, before));

    feed.world.hand_over(store, right.range, ShardId(0));
    assert!(feed.catch_up().contains(&FeedMessage::Ended(other_segment)));
}

#[test]
fn a_follower_ends_a_new_segment_at_once() {
    let mut feed = Feed::new();
    feed.store = feed.world.follower();
    feed.update(add_segment());
    assert_eq!(feed.poll(), [FeedMessage::Ended(SEGMENT)]);
}

/// The range of an idle segment records the resolved timestamp only later, and must do so in each of these cases.
#[test]
fn an_older_transaction_writes_above_the_resolved_timestamp_of_an_idle_segment() {
    let remove: fn(&mut Feed) = |feed| _ = feed.update(FeedUpdate::Remove);
    let transfer: fn(&mut Feed) = |feed| {
        let to = feed.world.follower();
        feed.world.submit(feed.store, Command::Admin(Admin::TransferLeader { to }));
        feed.world.run_until("the new leader", |world| world.leader(USER) == Some(to));
        feed.poll_until(|message| *message == FeedMessage::Ended(SEGMENT));
    };
    for disturb in [|_: &mut Feed| (), remove, transfer] {
        let mut feed = Feed::started();
        let older = meta(&feed.world, 1, "w/a");
        feed.world.run_for(Duration::from_millis(100));
        let messages = feed.catch_up();
        disturb(&mut feed);
        let written = lock_timestamp(&exec(&mut feed.world, txn(&older, older.min_ts, 1, write("w/a", ""))));
        assert!(!messages.iter().any(|message| resolves(message, written)), "{written} is resolved: {messages:?}");
    }
}

#[test]
fn an_intent_from_before_the_segment_holds_back_the_resolved_timestamp() {
    let mut feed = Feed::new();
    let open = meta(&feed.world, 1, "w/a");
    let at = lock_timestamp(&exec(&mut feed.world, txn(&open, open.min_ts, 1, write("w/a", ""))));
    exec(&mut feed.world, txn(&open, at, 2, write("outside", "")));
    feed.update(add_segment());
    let messages = [feed.poll(), feed.poll(), feed.poll()].concat();
    assert_eq!(messages.last(), Some(&FeedMessage::Resolved(at.prev())));
    exec(&mut feed.world, resolve(&open, Outcome::Committed { at }, "w/a", &[]));
    assert_changes(&feed.catch_up(), &["w/a"]);
}

#[test]
fn many_intents_hold_back_the_resolved_timestamp_until_the_last_one_is_resolved() {
    for is_watched_first in [false, true] {
        let mut feed = if is_watched_first { Feed::started() } else { Feed::new() };
        let (large, names) = (meta(&feed.world, 1, "w/000"), (0..200).map(|n| format!("w/{n:03}")).collect::<Vec<_>>());
        let at = write_intents(&mut feed.world, &large, names.iter().map(|name| user(name)));
        if !is_watched_first {
            feed.update(add_segment());
        }
        // One intent in the middle stays.
        for (start, end) in [("w/150", "w0"), ("w/", "w/149")] {
            exec(&mut feed.world, resolve_span(&large, at, KeySpan { start: user(start), end: user(end) }));
        }
        feed.update(FeedUpdate::Resolve(now(&feed.world)));
        let messages = [feed.poll(), feed.poll(), feed.poll()].concat();
        assert_changes(&messages, &[&names[150..], &names[..149]].concat());
        assert!(!messages.iter().any(|message| resolves(message, at)), "{at} is resolved");
        exec(&mut feed.world, resolve_span(&large, at, KeySpan::prefix(user("w/"))));
        assert_changes(&feed.catch_up(), &["w/149"]);
    }
}

#[test]
fn many_intents_on_both_sides_of_a_span_do_not_hold_it_back() {
    let mut feed = Feed::started();
    let large = meta(&feed.world, 1, "v/000");
    let keys = ["v", "x"].into_iter().flat_map(|table| (0..200).map(move |n| user(&format!("{table}/{n:03}"))));
    write_intents(&mut feed.world, &large, keys);
    feed.world.write(2, put("w/a", "")).unwrap();
    assert_changes(&feed.catch_up(), &["w/a"]);
}

#[test]
fn a_full_buffer_ends_the_segment_while_writes_continue() {
    let mut feed = Feed::started();
    let (keys, value): (Vec<_>, _) = ((0..20).map(|n| format!("w/{n}")).collect(), "v".repeat(1 << 20));
    for (key, n) in keys.iter().zip(1..) {
        assert_eq!(feed.world.write(n, put(key, &value)), Ok(WriteResult::Done));
    }
    assert_eq!(feed.world.counts["flotilla_watch_feed_overflows_total"], 1);
    let messages = feed.poll_until(|message| *message == FeedMessage::Ended(SEGMENT));
    assert_changes(&messages, &keys[..16]);
    assert_eq!(messages.len(), 17, "nothing may be resolved after a change was dropped");

    feed.update(FeedUpdate::Add {
        is_passive: false,
        segment: SegmentId(2),
        range: USER,
        span: KeySpan::prefix(user("w/")),
    });
    feed.world.write(99, put("w/later", "")).unwrap();
    assert_changes(&feed.catch_up(), &["w/later"]);
}

#[test]
fn a_feed_expires_unless_it_is_polled() {
    let mut feed = Feed::new();
    let created_at = feed.update(add_segment());
    for _ in 0..3 {
        feed.world.run_for(Duration::from_secs(4));
        assert!(!feed.poll().is_empty());
    }
    feed.world.run_for(Duration::from_secs(6));
    let polled = feed.send(FeedRequest::Poll { feed: FEED, sequence: feed.polls });
    assert!(matches!(polled, Err(RangeError::Invalid { .. })), "{polled:?}");

    // A delayed duplicate of the first poll creates the feed again, without its segments. The gateway can detect that.
    let (recreated_at, messages) = feed.send(FeedRequest::Poll { feed: FEED, sequence: 0 }).unwrap();
    assert!(recreated_at > created_at);
    assert_eq!(messages, []);
}

#[test]
fn duplicated_and_reordered_requests_are_rejected_and_lose_no_message() {
    let mut feed = Feed::started();
    feed.world.write(1, put("w/a", "")).unwrap();
    for sequence in [0, 2] {
        for request in [FeedRequest::Poll { feed: FEED, sequence }, update_request(sequence, FeedUpdate::Remove)] {
            let result = feed.send(request);
            assert!(matches!(result, Err(RangeError::Invalid { .. })), "{result:?}");
        }
    }
    assert_changes(&feed.catch_up(), &["w/a"]);
}

/// A leader that resumes after a pause is past the end of its lease before it has had time to step down.
#[test]
fn a_leader_without_a_lease_resolves_nothing() {
    let mut feed = Feed::started();
    feed.catch_up();
    World::isolate(&[1, 2, 3], feed.store, &mut feed.world.cut);
    feed.world.ahead.insert(feed.store, Duration::from_secs(10));
    let present = now(&feed.world).plus(Duration::from_secs(9));
    feed.update(FeedUpdate::Resolve(present));
    let messages = feed.poll_until(|message| *message == FeedMessage::Ended(SEGMENT) || resolves(message, present));
    assert!(!messages.iter().any(|message| resolves(message, present)), "{messages:?}");
}
