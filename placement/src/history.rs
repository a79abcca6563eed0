//! What the driver has done recently, which keeps it from repeating or undoing its own work.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::StoreId;

use crate::Reason;
use crate::view::Slot;

/// For how long a transferred leader is not moved again to relieve its store.
const LEADER_COOLDOWN: Duration = Duration::from_secs(60);
/// For how long a leader that has followed its load does not do so again. The new leader has measured it by then.
const FOLLOW_COOLDOWN: Duration = Duration::from_secs(15);
/// The pause after the first failed operator of a range. It doubles with each further failure.
const BACKOFF_FIRST: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The same for merges. They are never urgent, and a protected timestamp or a restore can prevent one for hours.
const MERGE_BACKOFF_FIRST: Duration = Duration::from_secs(5);
const MERGE_BACKOFF_MAX: Duration = Duration::from_secs(1800);
/// For how long failures, leader transfers and notices about a range are remembered.
const MEMORY: Duration = Duration::from_secs(3600);

/// The part of a range that an operator changes. Failures are counted for each separately, so that a repair which keeps
/// failing does not keep the range from splitting or its leader from moving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Aspect {
    Replicas,
    Leader,
    Span,
    Merge,
}

impl Aspect {
    const ALL: [Self; 4] = [Self::Replicas, Self::Leader, Self::Span, Self::Merge];
    /// The aspects whose failures suggest that something is wrong with the range. A merge also fails for good reasons.
    pub(crate) const ESSENTIAL: [Self; 3] = [Self::Replicas, Self::Leader, Self::Span];

    pub(crate) const fn of(reason: Reason) -> Self {
        match reason {
            Reason::MisplacedLeader | Reason::FollowLoad | Reason::LeaderBalance | Reason::Succession => Self::Leader,
            Reason::ReadLeases => Self::Leader,
            Reason::SplitAtPolicy | Reason::SplitBySize | Reason::SplitByLoad => Self::Span,
            Reason::Merge => Self::Merge,
            _ => Self::Replicas,
        }
    }
}

/// Recent operators by range. A new driver starts without a history, which can cost a few moves but never safety.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Until when balancing must not move a range's replica to or from a store.
    replica_cooldowns: BTreeMap<(Slot, StoreId), Duration>,
    /// When each range's leader was last transferred, from which store, and why.
    transfers: BTreeMap<Slot, (Duration, StoreId, Reason)>,
    /// The number of consecutive failed operators, and the time of the last one.
    failures: BTreeMap<(Slot, Aspect), (u32, Duration)>,
    /// When a range was last reported as unsplittable.
    notices: BTreeMap<Slot, Duration>,
}

impl History {
    pub(crate) fn record_replica_move(&mut self, slot: Slot, store: StoreId, until: Duration) {
        self.replica_cooldowns.insert((slot, store), until);
    }

    pub(crate) fn replica_is_cooling(&self, slot: Slot, store: StoreId, now: Duration) -> bool {
        self.replica_cooldowns.get(&(slot, store)).is_some_and(|until| now < *until)
    }

    pub(crate) fn record_transfer(&mut self, slot: Slot, from: StoreId, reason: Reason, now: Duration) {
        self.transfers.insert(slot, (now, from, reason));
    }

    /// Returns a key that orders possible transfers: last those that would undo the previous one, and first those of
    /// leaders that have been in place the longest.
    pub(crate) fn transfer_penalty(&self, slot: Slot, to: StoreId) -> Option<(bool, Duration)> {
        self.transfers.get(&slot).map(|(at, from, _)| (*from == to, *at))
    }

    pub(crate) fn leader_is_cooling(&self, slot: Slot, now: Duration) -> bool {
        self.transfers.get(&slot).is_some_and(|(at, ..)| now - *at < LEADER_COOLDOWN)
    }

    pub(crate) fn has_just_followed_load(&self, slot: Slot, now: Duration) -> bool {
        let last = self.transfers.get(&slot);
        last.is_some_and(|(at, _, reason)| *reason == Reason::FollowLoad && now - *at < FOLLOW_COOLDOWN)
    }

    pub(crate) fn record_outcome(&mut self, slot: Slot, aspect: Aspect, succeeded: bool, now: Duration) {
        if succeeded {
            self.failures.remove(&(slot, aspect));
        } else {
            self.failures.insert((slot, aspect), (self.failures(slot, aspect) + 1, now));
        }
    }

    /// Returns the number of consecutive failed operators of the range.
    pub(crate) fn failures(&self, slot: Slot, aspect: Aspect) -> u32 {
        self.failures.get(&(slot, aspect)).map_or(0, |(count, _)| *count)
    }

    pub(crate) fn is_backing_off(&self, slot: Slot, aspect: Aspect, now: Duration) -> bool {
        let (first, max) = if aspect == Aspect::Merge {
            (MERGE_BACKOFF_FIRST, MERGE_BACKOFF_MAX)
        } else {
            (BACKOFF_FIRST, BACKOFF_MAX)
        };
        let pause = |count: u32| max.min(first * (1 << (count - 1).min(16)));
        self.failures.get(&(slot, aspect)).is_some_and(|(count, at)| now - *at < pause(*count))
    }

    /// Returns whether a notice about the range is due, and if so, records that it was given.
    pub(crate) fn take_notice(&mut self, slot: Slot, now: Duration) -> bool {
        let is_due = !self.notices.contains_key(&slot);
        self.notices.entry(slot).or_insert(now);
        is_due
    }

    /// Forgets a range that was merged away, so that its slot can be used again.
    pub(crate) fn forget(&mut self, slot: Slot) {
        let cooldowns = (slot, StoreId(0))..=(slot, StoreId(u64::MAX));
        while let Some((&key, _)) = self.replica_cooldowns.range(cooldowns.clone()).next() {
            self.replica_cooldowns.remove(&key);
        }
        self.transfers.remove(&slot);
        Aspect::ALL.into_iter().for_each(|aspect| _ = self.failures.remove(&(slot, aspect)));
        self.notices.remove(&slot);
    }

    /// Forgets entries that no longer have an effect.
    pub(crate) fn prune(&mut self, now: Duration) {
        self.replica_cooldowns.retain(|_, until| now < *until);
        self.transfers.retain(|_, (at, ..)| now - *at < MEMORY);
        self.failures.retain(|_, (_, at)| now - *at < MEMORY);
        self.notices.retain(|_, at| now - *at < MEMORY);
    }
}
