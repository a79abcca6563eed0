//! The closed timestamps that a store has received from the shards of other stores.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{LogIndex, RangeId, StoreId, Timestamp};

use crate::message::ClosedUpdate;
use crate::util::hash::RangeMap;

/// A range that has left a stream keeps its closed timestamp for one to two of these periods. By then its replica has
/// applied the write that made it leave, which closes a later timestamp.
const RETENTION: Duration = Duration::from_secs(5);
/// A stream without updates is dropped after this long. Until then, a store that is cut off can serve the same reads.
const EXPIRY: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
struct Stream {
    /// The `sent_at` of the last update that was applied, and the monotonic time of its arrival.
    last: Timestamp,
    received_at: Duration,
    closed: Timestamp,
    members: RangeMap<LogIndex>,
    /// The index and the last closed timestamp of the former members, in the current period and the one before.
    former: [RangeMap<(LogIndex, Timestamp)>; 2],
}

/// The receiving ends of all streams to a store.
#[derive(Debug, Default)]
pub(super) struct Streams {
    by_shard: BTreeMap<(StoreId, u8), Stream>,
    /// The monotonic time at which the current period of [`RETENTION`] ends.
    period_end: Duration,
}

impl Streams {
    /// Applies an update, or ignores one that is outdated. Returns `false` if an earlier update is missing.
    pub(super) fn apply(
        &mut self,
        from: StoreId,
        shard: u8,
        sent_at: Timestamp,
        update: ClosedUpdate,
        mono: Duration,
    ) -> bool {
        if mono >= self.period_end {
            self.period_end = mono + RETENTION;
            self.by_shard.retain(|_, stream| {
                stream.former = [RangeMap::default(), std::mem::take(&mut stream.former[0])];
                mono < stream.received_at + EXPIRY
            });
        }
        let Stream { last, received_at, closed, members, former } = self.by_shard.entry((from, shard)).or_default();
        if sent_at <= *last {
            return true;
        }
        if update.previous == Timestamp::ZERO {
            former[0].extend(std::mem::take(members).into_iter().map(|(range, index)| (range, (index, *closed))));
        } else if update.previous != *last {
            return false;
        }
        let removed = update.removed.into_iter().filter_map(|range| Some((range, (members.remove(&range)?, *closed))));
        former[0].extend(removed);
        members.extend(update.added);
        (*last, *received_at, *closed) = (sent_at, mono, update.closed);
        true
    }

    fn of_store(&self, store: StoreId) -> impl Iterator<Item = &Stream> {
        self.by_shard.range((store, 0)..=(store, u8::MAX)).map(|(_, stream)| stream)
    }

    /// Returns the monotonic time of the last update for `range` from `store`, or `None` if it is in no stream.
    pub(super) fn updated_at(&self, store: StoreId, range: RangeId) -> Option<Duration> {
        self.of_store(store).filter(|stream| stream.members.contains_key(&range)).map(|stream| stream.received_at).max()
    }

    /// Returns the highest timestamp that `store` has closed for a replica of `range` that has applied `applied`, or
    /// zero.
    pub(super) fn closed(&self, store: StoreId, range: RangeId, applied: LogIndex) -> Timestamp {
        let facts = self.of_store(store).flat_map(|stream| {
            let current = stream.members.get(&range).map(|index| (*index, stream.closed));
            current.into_iter().chain(stream.former.iter().filter_map(move |former| former.get(&range).copied()))
        });
        facts.filter(|(index, _)| *index <= applied).map(|(_, closed)| closed).max().unwrap_or_default()
    }
}
