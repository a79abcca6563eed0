//! The timestamps of a transaction. No other module changes them.
//!
//! The read and the write timestamp only rise. The uncertainty limit belongs to a snapshot. A clock poll lowers it for
//! all keys and a local limit for some, provided that they were requested after the snapshot was taken.

use std::borrow::Borrow;
use std::sync::Arc;

use flotilla_types::{KeySpan, Timestamp, TxnHeader};

use crate::router::local_limit::LocalLimit;
use crate::state::txn::clock_polls::ClockPoll;
use crate::txn::{AsOf, TxnOptions};
use crate::{Clock, KvError};

/// A copy of the timestamps of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Timestamps {
    /// The initial read timestamp, from which the transaction's age is measured.
    pub(crate) started: Timestamp,
    /// The read timestamp.
    pub(crate) read: Timestamp,
    /// The lowest timestamp at which the transaction can commit.
    pub(crate) write: Timestamp,
    /// The uncertainty limit. All writes acknowledged before the transaction began are at or below it.
    pub(crate) limit: Timestamp,
}

/// The timestamps, and the limits on their movement. `started <= read <= min(write, limit)` always holds.
#[derive(Clone, Default)]
pub(crate) struct TxnTimestamps {
    /// `None` until the first operation. Until then, moving a timestamp has no effect.
    current: Option<Timestamps>,
    /// The highest timestamp that was passed to [`Self::commit_at_or_above`].
    commit_min: Timestamp,
    /// The result of the last [`Self::read_clock`], unless that has failed.
    last_reading: Option<Timestamp>,
    clock_poll: Option<Arc<ClockPoll>>,
    local_limit: Option<Arc<LocalLimit>>,
    /// Whether a scan of the current statement has not waited for the uncertainty limit, and should move there later.
    has_deferred_limit: bool,
    has_fixed_snapshot: bool,
}

impl TxnTimestamps {
    /// Chooses the first timestamps from the clock reading `now`, and a `limit` that no node's clock has exceeded.
    pub(crate) fn start(&mut self, options: &TxnOptions, now: Timestamp, limit: Timestamp) -> Timestamps {
        assert_eq!(self.current, None, "a transaction starts once");
        let floor = options.causality_token.map_or(now, |token| now.max(token.next()));
        // A historical read has no uncertainty interval.
        let as_of = |at| Timestamps { started: at, read: at, write: at, limit: at };
        let timestamps = match options.as_of {
            Some(AsOf::At(at)) => as_of(at),
            Some(AsOf::MaxStaleness(bound)) => as_of(now.minus(bound).max(options.causality_token.unwrap_or_default())),
            None => Timestamps { started: floor, read: floor, write: floor, limit: limit.max(floor) },
        };
        *self.current.insert(timestamps)
    }

    /// Reads `clock`, and keeps the reading for [`Self::last_reading`].
    pub(crate) fn read_clock(&mut self, clock: &dyn Clock) -> Result<Timestamp, KvError> {
        self.last_reading = None;
        Ok(*self.last_reading.insert(clock.now()?))
    }

    /// Returns a timestamp that this node's clock has reached. Every statement and every step reads the clock when it
    /// begins, so the result is no older than the current one of those.
    pub(crate) const fn last_reading(&self) -> Option<Timestamp> {
        self.last_reading
    }

    /// Applies `change`, and raises the write timestamp and the limit to the read timestamp.
    fn update(&mut self, change: impl FnOnce(&mut Timestamps)) {
        let Some(new) = &mut self.current else { return };
        let old = *new;
        change(new);
        (new.write, new.limit) = (new.write.max(new.read), new.limit.max(new.read));
        assert!(old.read <= new.read && old.write <= new.write, "timestamps moved back from {old:?} to {new:?}");
    }

    pub(crate) const fn get(&self) -> Option<Timestamps> {
        self.current
    }

    /// Moves the read timestamp up to at least `to`. The transaction's reads must be valid there.
    pub(crate) fn forward_read(&mut self, to: Timestamp) {
        self.update(|current| current.read = current.read.max(to));
    }

    pub(crate) fn forward_write(&mut self, to: Timestamp) {
        self.update(|current| current.write = current.write.max(to));
    }

    /// Raises the write timestamp to `at`, and makes `at` the lowest target of a refresh.
    pub(crate) fn commit_at_or_above(&mut self, at: Timestamp) {
        self.forward_write(at);
        self.commit_min = self.commit_min.max(at);
    }

    /// Returns the lowest timestamp from `to` on that the read timestamp may move to.
    pub(crate) fn refresh_target(&self, to: Timestamp) -> Timestamp {
        to.max(self.commit_min)
    }

    /// Takes a new snapshot at the clock reading `now`, with a new `limit`. Only a simulation that omits a safety rule
    /// clears `drops_local_limit`.
    pub(crate) fn take_snapshot(&mut self, now: Timestamp, limit: Timestamp, drops_local_limit: bool) {
        // The write timestamp is above the commits of all earlier holders of this transaction's locks, which this
        // node's clock need not be.
        self.update(|current| (current.read, current.limit) = (now.max(current.write), limit));
        self.clock_poll = None;
        self.local_limit.take_if(|_| drops_local_limit);
    }

    /// Returns to the uncertainty limits of an `earlier` attempt of the same statement.
    pub(crate) fn restore_limits(&mut self, earlier: Self) {
        self.update(|current| current.limit = earlier.current.unwrap_or(*current).limit);
        (self.clock_poll, self.local_limit) = (earlier.clock_poll, earlier.local_limit);
    }

    /// Calls `join` for a poll, unless the snapshot has one or needs none.
    pub(crate) fn start_poll(&mut self, join: impl FnOnce() -> Option<Arc<ClockPoll>>) {
        if self.clock_poll.is_none() && self.current.is_some() && !self.is_certain() {
            self.clock_poll = join();
        }
    }

    /// Returns the poll of the snapshot, which `join` provides if there is none.
    pub(crate) fn poll_or_join(&mut self, join: impl FnOnce() -> Arc<ClockPoll>) -> Arc<ClockPoll> {
        Arc::clone(self.clock_poll.get_or_insert_with(join))
    }

    /// Leaves a poll that has no result yet, which is skipped if no other transaction holds it.
    pub(crate) fn leave_poll(&mut self) {
        self.clock_poll.take_if(|poll| poll.limit.get().is_none());
    }

    fn polled_limit(&self) -> Option<Timestamp> {
        self.clock_poll.as_ref()?.limit.get().copied()
    }

    /// Lowers the uncertainty limit to the result of the poll, if that has arrived. Returns the timestamps.
    pub(crate) fn apply_poll(&mut self) -> Option<Timestamps> {
        if let Some(polled) = self.polled_limit() {
            self.update(|current| current.limit = current.limit.min(polled));
        }
        self.current
    }

    /// Combines `local` with the snapshot's earlier local limit, and returns the limit that its spans then have.
    pub(crate) fn add_local_limit(&mut self, mut local: LocalLimit) -> Timestamp {
        if let Some(earlier) = &self.local_limit {
            local.extend(earlier);
        }
        self.local_limit.insert(Arc::new(local)).at
    }

    /// Returns the local limit, if it holds for all `spans`.
    pub(crate) fn local_limit_of(&self, spans: impl IntoIterator<Item: Borrow<KeySpan>>) -> Option<Timestamp> {
        self.local_limit.as_ref().filter(|local| local.covers(spans)).map(|local| local.at)
    }

    /// Lowers the uncertainty limit of a request for `spans`, if the local limit holds for them.
    pub(crate) fn lower_limit(&self, header: &mut TxnHeader, spans: impl IntoIterator<Item: Borrow<KeySpan>>) {
        if let Some(local) = self.local_limit_of(spans) {
            header.limit = local.max(header.read).min(header.limit);
        }
    }

    /// Returns whether the read timestamp has reached the uncertainty limit, so that no version can be uncertain.
    pub(crate) fn is_certain(&self) -> bool {
        self.current.is_some_and(|current| current.read >= current.limit)
    }

    /// Returns whether no version in `spans` can be uncertain.
    pub(crate) fn is_certain_in<'a>(&self, spans: impl IntoIterator<Item = &'a KeySpan>) -> bool {
        self.is_certain() || self.current.zip(self.local_limit_of(spans)).is_some_and(|(at, local)| at.read >= local)
    }

    /// Returns the timestamp to move a snapshot to. A polled limit ends all uncertainty, and includes fewer of the
    /// commits that have followed the start of the statement than the current time does.
    pub(crate) fn later_snapshot(&self, clock: &dyn Clock) -> Result<Timestamp, KvError> {
        Ok(self.refresh_target(self.polled_limit().map_or_else(|| clock.now(), Ok)?))
    }

    /// Returns the timestamp at which to repeat a read that has found the uncertain version `existing`.
    pub(crate) fn above_uncertain(&mut self, existing: Timestamp, clock: &dyn Clock) -> Result<Timestamp, KvError> {
        match self.apply_poll() {
            // A poll has lowered the limit since the request was sent.
            Some(Timestamps { read, limit, .. }) if existing > limit => Ok(read),
            _ => Ok(existing.max(self.later_snapshot(clock)?)),
        }
    }

    /// Records that a scan does not wait for the uncertainty limit, and starts the poll that lowers it.
    pub(crate) fn defer_limit(&mut self, join: impl FnOnce() -> Option<Arc<ClockPoll>>) {
        self.start_poll(join);
        self.has_deferred_limit = true;
    }

    pub(crate) const fn clear_deferred_limit(&mut self) {
        self.has_deferred_limit = false;
    }

    pub(crate) const fn has_deferred_limit(&self) -> bool {
        self.has_deferred_limit
    }

    /// Records that [`crate::Txn::fix_snapshot`] has succeeded.
    pub(crate) const fn fix_snapshot(&mut self) {
        self.has_fixed_snapshot = true;
    }

    pub(crate) const fn has_fixed_snapshot(&self) -> bool {
        self.has_fixed_snapshot
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_types::Key;
    use proptest::prelude::*;

    use super::*;
    use crate::state::txn::clock_polls::{ClockPolls, PollKind};

    const MAX_OFFSET: u64 = 40;

    /// The model keeps every bound that it has learned. A statement's upper bounds are dropped when the next begins.
    fn compare_with_model(steps: Vec<(u8, u64)>) {
        let (at, span) = (Timestamp::from_wall, KeySpan::point(Key::new(vec![1])));
        let new_poll = || ClockPolls::default().join(PollKind::Background, Duration::ZERO).0;
        let mut timestamps = TxnTimestamps::default();
        timestamps.start(&TxnOptions::default(), at(0), at(MAX_OFFSET));
        let (mut reads, mut pushes, mut limits, mut local_limits) = (vec![0], vec![], vec![MAX_OFFSET], vec![]);
        let mut poll = timestamps.poll_or_join(new_poll);
        for (now, (kind, ahead)) in (0..).step_by(5).zip(steps) {
            let time = now + ahead;
            match kind {
                0 => {
                    timestamps.forward_read(at(time));
                    reads.push(time);
                }
                1 => {
                    timestamps.forward_write(at(time));
                    pushes.push(time);
                }
                2 => limits.extend(poll.limit.set(at(time)).map(|()| time)),
                3 => {
                    timestamps.add_local_limit(LocalLimit::new(at(time), vec![span.clone()]));
                    local_limits.push(time);
                }
                _ => {
                    let (earlier, next_poll, is_same_statement) = (timestamps.clone(), new_poll(), kind == 4);
                    timestamps.take_snapshot(at(now), at(now + MAX_OFFSET), true);
                    timestamps.poll_or_join(|| Arc::clone(&next_poll));
                    reads.extend(pushes.iter().chain([&now]));
                    if is_same_statement {
                        timestamps.restore_limits(earlier);
                    } else {
                        (poll, limits, local_limits) = (next_poll, vec![now + MAX_OFFSET], vec![]);
                    }
                }
            }
            let read = at(*reads.iter().max().unwrap());
            let write = at(*reads.iter().chain(&pushes).max().unwrap());
            let limit = at(*limits.iter().min().unwrap()).max(read);
            assert_eq!(timestamps.apply_poll(), Some(Timestamps { started: at(0), read, write, limit }));
            let is_above_local = local_limits.iter().max().is_some_and(|local| read >= at(*local));
            assert_eq!(timestamps.is_certain_in([&span]), read == limit || is_above_local);
            assert_eq!(timestamps.is_certain_in([&KeySpan::ALL]), read == limit);
        }
    }

    proptest! {
        #[test]
        fn only_the_limits_of_the_current_statement_end_uncertainty(
            steps in prop::collection::vec((0u8..6, 0..MAX_OFFSET), 0..60),
        ) {
            compare_with_model(steps);
        }
    }
}
