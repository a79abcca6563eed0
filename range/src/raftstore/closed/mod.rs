//! Advances the closed timestamps of ranges without writes, asleep or awake (docs/design/leases.md, 7.6).
//!
//! A range that writes closes timestamps in its log. For all others, each shard sends one update per heartbeat interval
//! to each store with followers of its ranges, as CockroachDB's side transport does. An update names only the ranges
//! that have joined or left the stream, so a sleeping range costs nothing.
//!
//! The stream states facts of the form "a replica of range r that has applied index i has every version at or below t,
//! except for intents". Such a fact holds for ever, because:
//!
//! - the leader has applied its whole log, up to i, when it closes t, and evaluates no later write at or below t;
//! - its lease covers t, so a leader that replaces it after a failure starts above t (I7);
//! - any other change of the lease begins with a later message of this store, whose clock has passed t (1.2).

mod receiver;
mod sender;

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{CLOSED_TIMESTAMP_LAG, RangeId, StoreId, Timestamp};
use parking_lot::RwLock;

use self::receiver::Streams;
use self::sender::{Member, Sender};
use super::sleep::SleepTracker;
use super::table::ReplicaTable;
use crate::iteration::IterationOutput;
use crate::message::{ClosedMessage, PeerMessage};
use crate::raft::Ctx;
use crate::replica::Replica;

/// A stream counts as ended after this many intervals without an update. A sender does not announce that the last range
/// has left it.
const ENDED_AFTER_INTERVALS: u32 = 10;

/// The streams that a store receives. All shards share them, because a follower can be on any shard.
#[derive(Debug, Clone, Default)]
pub(super) struct ReceivedStreams(Arc<RwLock<Streams>>);

/// One shard's part in the streams of closed timestamps.
#[derive(Debug)]
pub(super) struct ClosedStreams {
    interval: Duration,
    /// The monotonic time of the next update, if there may be anything to send.
    next_update: Option<Duration>,
    /// The leases of all sleeping leaders cover the timestamps below this one.
    covered_until: Timestamp,
    sender: Sender,
    received: ReceivedStreams,
}

impl ClosedStreams {
    pub(super) fn new(shard: u8, interval: Duration, received: ReceivedStreams) -> Self {
        Self { interval, next_update: None, covered_until: Timestamp::ZERO, sender: Sender::new(shard), received }
    }

    pub(super) const fn next_wake(&self) -> Option<Duration> {
        self.next_update
    }

    /// Closes a timestamp and sends the updates, if they are due. Call this after the iteration has processed its
    /// ranges, so that every sleeping leader still has its lease.
    pub(super) fn send_if_due(
        &mut self,
        ctx: &Ctx<'_>,
        sleep: &mut SleepTracker,
        replicas: &mut ReplicaTable,
        is_suspended: bool,
        out: &mut IterationOutput,
    ) {
        if self.next_update.take_if(|at| *at <= ctx.mono).is_some() && !is_suspended {
            self.close(ctx, sleep, replicas);
            let is_live = |store| ctx.support.is_supported_by(store) || ctx.support.supports(store);
            let updates = self.sender.take_updates(ctx.now, is_live).into_iter();
            out.messages.extend(updates.map(|(to, update)| (to, PeerMessage::Closed(Box::new(update)))));
        }
        if self.next_update.is_none() && (!self.sender.is_empty() || sleep.has_active()) {
            // All shards send at the same instants, so that their updates share a frame.
            let into_interval = ctx.mono.as_nanos() % self.interval.as_nanos().max(1);
            self.next_update = Some(ctx.mono + self.interval - Duration::from_nanos(into_interval as u64));
        }
    }

    fn close(&mut self, ctx: &Ctx<'_>, sleep: &mut SleepTracker, replicas: &mut ReplicaTable) {
        let target = ctx.now.minus(CLOSED_TIMESTAMP_LAG);
        if self.covered_until <= target {
            // The result is capped at `now`, because a leader that falls asleep later has a lease at least until then.
            self.covered_until = sleep.leases_until(ctx).min(ctx.now);
        }
        // A sleeping leader that has lost its quorum keeps the timestamp of all ranges from advancing, until it wakes.
        let closed = self.sender.advance(target.min(self.covered_until.minus(Duration::from_nanos(1))));
        let store = replicas.store();
        for range in sleep.take_active() {
            let member = replicas.get_mut(range).and_then(|replica| {
                let index = replica.close_if_idle(ctx, closed)?;
                let stores = replica.descriptor().replicas.iter().map(|replica| replica.store);
                Some(Member { index, followers: stores.filter(|other| *other != store).collect() })
            });
            self.sender.set(range, member);
        }
    }

    pub(super) fn receive(&mut self, ctx: &Ctx<'_>, from: StoreId, message: ClosedMessage, out: &mut IterationOutput) {
        let ClosedMessage { shard, sent_at, update } = message;
        let Some(update) = update else { return self.sender.restart(from, shard, sent_at) };
        if !self.received.0.write().apply(from, shard, sent_at, update, ctx.mono) {
            let gap = ClosedMessage { shard, sent_at, update: None };
            out.messages.push((from, PeerMessage::Closed(Box::new(gap))));
        }
    }

    /// Returns whether `leader` still sends this store closed timestamps for `range`.
    pub(super) fn is_receiving(&self, leader: StoreId, range: RangeId, mono: Duration) -> bool {
        let updated_at = self.received.0.read().updated_at(leader, range);
        updated_at.is_some_and(|at| mono < at + self.interval * ENDED_AFTER_INTERVALS)
    }

    /// Returns the highest timestamp that a stream has closed for the state that `replica` has applied, or zero.
    pub(super) fn closed_for(&self, replica: &Replica) -> Timestamp {
        let (descriptor, applied) = (replica.descriptor(), replica.state().applied.pos.index);
        let streams = self.received.0.read();
        let received = descriptor.replicas.iter().map(|leader| streams.closed(leader.store, descriptor.range, applied));
        received.fold(self.sender.closed(descriptor.range, applied), Timestamp::max)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotilla_types::{LogIndex, RangeId};
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const LEADER: StoreId = StoreId(1);
    const FOLLOWER: StoreId = StoreId(2);

    /// The network loses, repeats and reorders messages, and then recovers.
    #[test]
    fn a_receiver_learns_only_true_facts_and_catches_up() {
        for seed in 0..50 {
            let random = &mut ChaCha8Rng::seed_from_u64(seed);
            let (mut sender, mut streams, mut network) = (Sender::new(0), Streams::default(), Vec::new());
            // The index of each range in the stream, and the highest timestamp that was closed at each index.
            let (mut members, mut facts) = (BTreeMap::new(), BTreeMap::new());
            for step in 1..=100 {
                let (now, is_faulty) = (Timestamp::from_wall(step), step < 90);
                let range = RangeId(random.random_range(0..5));
                let member =
                    random.random_bool(0.7).then(|| Member { index: LogIndex(step), followers: vec![FOLLOWER] });
                members.insert(range, member.as_ref().map(|member| member.index));
                sender.advance(now);
                sender.set(range, member);
                facts.extend(members.iter().filter_map(|(range, index)| Some(((*range, (*index)?), now))));
                let is_live = !is_faulty || random.random_bool(0.9);
                network.extend(sender.take_updates(now, |_| is_live));
                while !network.is_empty() && (!is_faulty || random.random_bool(0.7)) {
                    let (to, message) =
                        network.remove(if is_faulty { random.random_range(0..network.len()) } else { 0 });
                    if is_faulty && random.random_bool(0.2) {
                        network.push((to, message.clone()));
                    }
                    let is_lost = is_faulty && random.random_bool(0.2);
                    let ClosedMessage { shard, sent_at, update } = message;
                    if !is_lost && !streams.apply(LEADER, shard, sent_at, update.unwrap(), Duration::from_secs(step)) {
                        sender.restart(FOLLOWER, shard, sent_at);
                    }
                }
                for (range, index) in facts.keys() {
                    let known = facts.range((*range, LogIndex(0))..=(*range, *index)).map(|(_, closed)| *closed).max();
                    assert!(Some(streams.closed(LEADER, *range, *index)) <= known, "seed {seed}, step {step}");
                }
            }
            for (range, index) in members.into_iter().filter_map(|(range, index)| Some((range, index?))) {
                assert_eq!(streams.closed(LEADER, range, index), Timestamp::from_wall(100), "seed {seed}");
            }
        }
    }
}
