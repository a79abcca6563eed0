//! The ranges that a shard has in its streams, and the changes that each store has yet to be sent.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{LogIndex, RangeId, StoreId, Timestamp};

use crate::message::{ClosedMessage, ClosedUpdate};
use crate::util::hash::RangeMap;

/// Maximum number of ranges that one update adds, and that it removes.
const CHANGES_MAX: usize = 8192;

/// A range that the shard leads, and that has no write in flight.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Member {
    /// The last index of its log, which the leader has applied.
    pub(super) index: LogIndex,
    pub(super) followers: Vec<StoreId>,
}

#[derive(Debug, Default)]
struct Stream {
    /// The number of members with a follower on the store.
    members: usize,
    /// `None` if the next update must start from an empty set.
    sent: Option<Sent>,
}

#[derive(Debug)]
struct Sent {
    /// The times of the update that started from an empty set, and of the last update.
    first: Timestamp,
    last: Timestamp,
    /// The changes that the store has not been sent.
    removed: Vec<RangeId>,
    added: BTreeSet<RangeId>,
}

/// The sending end of one shard's streams.
#[derive(Debug)]
pub(super) struct Sender {
    shard: u8,
    closed: Timestamp,
    members: RangeMap<Member>,
    streams: BTreeMap<StoreId, Stream>,
}

impl Sender {
    pub(super) fn new(shard: u8) -> Self {
        Self { shard, closed: Timestamp::ZERO, members: RangeMap::default(), streams: BTreeMap::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Raises the closed timestamp to at least `at`, and returns it. Before any other call, the caller must
    /// [`set`](Self::set) every range that may have changed since the last time.
    pub(super) fn advance(&mut self, at: Timestamp) -> Timestamp {
        self.closed = self.closed.max(at);
        self.closed
    }

    /// Adds, replaces or removes a member.
    pub(super) fn set(&mut self, range: RangeId, member: Option<Member>) {
        if self.members.get(&range) == member.as_ref() {
            return;
        }
        for store in self.members.remove(&range).into_iter().flat_map(|old| old.followers) {
            let stream = self.streams.get_mut(&store).expect("every follower's store has a stream");
            stream.members -= 1;
            if let Some(sent) = &mut stream.sent
                && !sent.added.remove(&range)
            {
                sent.removed.push(range);
            }
        }
        let Some(member) = member else { return };
        for store in &member.followers {
            let stream = self.streams.entry(*store).or_default();
            stream.members += 1;
            if let Some(sent) = &mut stream.sent {
                sent.added.insert(range);
            }
        }
        self.members.insert(range, member);
    }

    /// Restarts the stream to `store`, which could not apply the update that `shard` sent at `sent_at`.
    pub(super) fn restart(&mut self, store: StoreId, shard: u8, sent_at: Timestamp) {
        if let Some(stream) = self.streams.get_mut(&store).filter(|_| shard == self.shard) {
            stream.sent.take_if(|sent| sent.first < sent_at);
        }
    }

    /// Returns the next update for each live store. `now` must increase from call to call, also across restarts.
    pub(super) fn take_updates(
        &mut self,
        now: Timestamp,
        is_live: impl Fn(StoreId) -> bool,
    ) -> Vec<(StoreId, ClosedMessage)> {
        self.streams.retain(|_, stream| stream.members > 0);
        let mut updates = Vec::with_capacity(self.streams.len());
        for (store, stream) in &mut self.streams {
            if !is_live(*store) {
                stream.sent = None;
                continue;
            }
            // A removal cannot be postponed, or the receiver would apply the new timestamp to that range. With too many
            // of them, the stream restarts instead.
            stream.sent.take_if(|sent| sent.removed.len() > CHANGES_MAX);
            let sent = stream.sent.get_or_insert_with(|| {
                let members = self.members.iter().filter(|(_, member)| member.followers.contains(store));
                let added = members.map(|(range, _)| *range).collect();
                Sent { first: now, last: Timestamp::ZERO, removed: Vec::new(), added }
            });
            let added = std::iter::from_fn(|| sent.added.pop_first()).take(CHANGES_MAX);
            let added = added.map(|range| (range, self.members[&range].index)).collect();
            let (previous, removed) = (std::mem::replace(&mut sent.last, now), std::mem::take(&mut sent.removed));
            let update = Some(ClosedUpdate { previous, closed: self.closed, removed, added });
            updates.push((*store, ClosedMessage { shard: self.shard, sent_at: now, update }));
        }
        updates
    }

    /// Returns the timestamp that is closed for a local replica of `range` that has applied `applied`, or zero.
    pub(super) fn closed(&self, range: RangeId, applied: LogIndex) -> Timestamp {
        let is_member = self.members.get(&range).is_some_and(|member| member.index <= applied);
        if is_member { self.closed } else { Timestamp::ZERO }
    }
}
