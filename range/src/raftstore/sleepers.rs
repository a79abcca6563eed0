//! The index of sleeping ranges, grouped by the stores whose support they depend on, and the rate limits for waking
//! them (docs/design/leases.md, section 7).
//!
//! The ranges of a store share only a few distinct sets of stores. A change in support therefore costs time
//! proportional to the number of sets, not the number of ranges. Followers of a failed leader stay asleep until an
//! election can be won, and then wake at a limited rate. Leaders stay asleep while a quorum still supports them.
//!
//! ```text
//!  following[leader, voters] ─ support withdrawn ─► awaiting_election ─ election is winnable ─► fast queue
//!  leading[supporters] ─┬─ quorum is lost, or a lagging replica's store returns ─► fast queue
//!                       └─ any other supporter's store returns, or MVCC garbage is collectable ─► slow queue
//!  store started, no active lead support ─► startup queue
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{RangeId, RateLimiter, StoreId, Timestamp};

use crate::raft::{Support, majority_value};
use crate::replica::Supporter;
use crate::util::hash::RangeMap;

/// The wake rate for ranges that need an election or have replication to do.
const FAST_PER_SECOND: u32 = 4000;
/// The wake rate for leaders that only need to regain lead support from a store that returned, which takes one
/// heartbeat each, or to raise their GC thresholds.
const SLOW_PER_SECOND: u32 = 500;
/// After a restart, wakes are spread over this many seconds, but happen no slower than `STARTUP_PER_SECOND_MIN`.
const STARTUP_SPREAD_SECONDS: usize = 5;
const STARTUP_PER_SECOND_MIN: usize = 200;
/// An idle queue accumulates credit for at most this long, which bounds the size of a burst.
const BURST: Duration = Duration::from_millis(50);

/// The key that groups sleeping leaders: the replicas whose support they depend on.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SupporterSet {
    /// Sorted by store.
    supporters: Vec<Supporter>,
    /// Whether the ranges hold user data. System ranges wake first.
    is_user: bool,
}

/// The key that groups sleeping followers.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FollowerKey {
    /// The leader's store.
    leader: StoreId,
    /// The stores of all voters, sorted.
    voters: Vec<StoreId>,
    is_user: bool,
}

/// The group that a sleeping range belongs to. The keys are shared, because there is one value per sleeping range.
#[derive(Debug)]
enum GroupKey {
    Following(Arc<FollowerKey>),
    Leading(Arc<SupporterSet>),
    /// Asleep since the store started, without active lead support.
    Startup {
        is_user: bool,
    },
}

#[derive(Debug, Default)]
struct LeaderGroup {
    ranges: BTreeSet<RangeId>,
    /// Whether the ranges have been added to the slow queue.
    queued_slow: bool,
}

/// A rate-limited queue of ranges to wake. System ranges come first; ties are broken by range id.
#[derive(Debug)]
struct WakeQueue {
    interval: Duration,
    limiter: RateLimiter,
    /// Pairs of `is_user` and range, so that system ranges sort first.
    waiting: BTreeSet<(bool, RangeId)>,
}

impl WakeQueue {
    fn new(per_second: u32) -> Self {
        Self {
            interval: Duration::from_secs(1) / per_second,
            limiter: RateLimiter::default(),
            waiting: BTreeSet::new(),
        }
    }

    fn extend(&mut self, is_user: bool, ranges: &BTreeSet<RangeId>) {
        self.waiting.extend(ranges.iter().map(|range| (is_user, *range)));
    }

    fn take(&mut self, mono: Duration) -> Option<RangeId> {
        if self.limiter.ready_at() > mono {
            return None;
        }
        let (_, range) = self.waiting.pop_first()?;
        self.limiter.charge(self.interval, BURST, mono);
        Some(range)
    }

    fn next_wake(&self) -> Option<Duration> {
        (!self.waiting.is_empty()).then_some(self.limiter.ready_at())
    }
}

/// The sleeping ranges of a store, indexed by the support that they depend on.
#[derive(Debug)]
pub(super) struct Sleepers {
    local_store: StoreId,
    group_of: RangeMap<GroupKey>,
    following: BTreeMap<Arc<FollowerKey>, BTreeSet<RangeId>>,
    /// Followers that cannot win an election yet, although this store has withdrawn its support for their leader's
    /// store. The `u64` is the withdrawn epoch.
    awaiting_election: BTreeMap<Arc<FollowerKey>, (u64, BTreeSet<RangeId>)>,
    leading: BTreeMap<Arc<SupporterSet>, LeaderGroup>,
    fast: WakeQueue,
    slow: WakeQueue,
    startup: WakeQueue,
}

impl Sleepers {
    pub(super) fn new(local_store: StoreId) -> Self {
        Self {
            local_store,
            group_of: RangeMap::default(),
            following: BTreeMap::new(),
            awaiting_election: BTreeMap::new(),
            leading: BTreeMap::new(),
            fast: WakeQueue::new(FAST_PER_SECOND),
            slow: WakeQueue::new(SLOW_PER_SECOND),
            startup: WakeQueue::new(FAST_PER_SECOND),
        }
    }

    /// Adds a follower that sleeps while it supports a leader on the store `leader`.
    pub(super) fn add_follower(&mut self, range: RangeId, leader: StoreId, voters: Vec<StoreId>, is_user: bool) {
        let key = FollowerKey { leader, voters, is_user };
        let known = self.following.get_key_value(&key).map(|(known, _)| Arc::clone(known));
        let key = known.unwrap_or_else(|| Arc::new(key));
        self.following.entry(Arc::clone(&key)).or_default().insert(range);
        self.group_of.insert(range, GroupKey::Following(key));
    }

    /// Adds a leader that sleeps while `supporters` support it.
    pub(super) fn add_leader(&mut self, range: RangeId, supporters: Vec<Supporter>, is_user: bool) {
        let key = SupporterSet { supporters, is_user };
        let known = self.leading.get_key_value(&key).map(|(known, _)| Arc::clone(known));
        let key = known.unwrap_or_else(|| Arc::new(key));
        let group = self.leading.entry(Arc::clone(&key)).or_default();
        group.ranges.insert(range);
        group.queued_slow = false;
        self.group_of.insert(range, GroupKey::Leading(key));
    }

    /// Adds a replica that has no active lead support after a restart, and queues it to be woken.
    pub(super) fn add_at_startup(&mut self, range: RangeId, is_user: bool) {
        self.group_of.insert(range, GroupKey::Startup { is_user });
        self.startup.waiting.insert((is_user, range));
        let per_second = (self.startup.waiting.len() / STARTUP_SPREAD_SECONDS).max(STARTUP_PER_SECOND_MIN);
        let per_second = u32::try_from(per_second).unwrap_or(FAST_PER_SECOND).min(FAST_PER_SECOND);
        self.startup.interval = Duration::from_secs(1) / per_second;
    }

    /// Removes a range that woke or was destroyed. Returns whether it was asleep.
    pub(super) fn remove(&mut self, range: RangeId) -> bool {
        let Some(group_key) = self.group_of.remove(&range) else { return false };
        let is_user = match &group_key {
            GroupKey::Following(key) => key.is_user,
            GroupKey::Leading(key) => key.is_user,
            GroupKey::Startup { is_user } => *is_user,
        };
        for queue in [&mut self.fast, &mut self.slow, &mut self.startup] {
            queue.waiting.remove(&(is_user, range));
        }
        match group_key {
            GroupKey::Startup { .. } => {}
            GroupKey::Following(key) => {
                if let Some(ranges) = self.following.get_mut(&key) {
                    ranges.remove(&range);
                    if ranges.is_empty() {
                        self.following.remove(&key);
                    }
                }
                if let Some((_, ranges)) = self.awaiting_election.get_mut(&key) {
                    ranges.remove(&range);
                    if ranges.is_empty() {
                        self.awaiting_election.remove(&key);
                    }
                }
            }
            GroupKey::Leading(key) => {
                if let Some(group) = self.leading.get_mut(&key) {
                    group.ranges.remove(&range);
                    if group.ranges.is_empty() {
                        self.leading.remove(&key);
                    }
                }
            }
        }
        true
    }

    /// Returns whether the range sleeps without a supported leader. A request wakes such a range immediately.
    pub(super) fn is_leaderless(&self, range: RangeId) -> bool {
        match self.group_of.get(&range) {
            Some(GroupKey::Following(key)) => !self.following.get(key).is_some_and(|ranges| ranges.contains(&range)),
            Some(GroupKey::Startup { .. }) => true,
            Some(GroupKey::Leading(_)) | None => false,
        }
    }

    pub(super) fn awaiting_election(&self) -> impl Iterator<Item = RangeId> {
        self.awaiting_election.values().flat_map(|(_, ranges)| ranges).copied()
    }

    /// Returns the followers that are not queued to be woken, each with the store of its last known leader.
    pub(super) fn followers(&self) -> impl Iterator<Item = (RangeId, StoreId)> {
        let leaderless = self.awaiting_election.iter().map(|(key, (_, ranges))| (key, ranges));
        let groups = self.following.iter().chain(leaderless);
        groups.flat_map(|(key, ranges)| ranges.iter().map(|range| (*range, key.leader)))
    }

    pub(super) fn len(&self) -> usize {
        self.group_of.len()
    }

    /// Marks the followers of leaders on `peer` as awaiting an election, after this store withdrew its support for
    /// `epoch`.
    pub(super) fn support_withdrawn(&mut self, peer: StoreId, epoch: u64) {
        let from = FollowerKey { leader: peer, voters: Vec::new(), is_user: false };
        let of_peer = self.following.range::<FollowerKey, _>(&from..).take_while(|(key, _)| key.leader == peer);
        for key in of_peer.map(|(key, _)| Arc::clone(key)).collect::<Vec<_>>() {
            let Some(ranges) = self.following.remove(&key) else { continue };
            let (withdrawn_epoch, waiting) = self.awaiting_election.entry(key).or_default();
            *withdrawn_epoch = epoch.max(*withdrawn_epoch);
            if waiting.is_empty() {
                *waiting = ranges;
            } else {
                waiting.extend(ranges);
            }
        }
    }

    /// Queues the groups that can no longer sleep, after a change in support or in the peers' hints about the support
    /// that they have withdrawn.
    pub(super) fn queue_affected(&mut self, now: Timestamp, support: &dyn Support) {
        let local_store = self.local_store;
        let winnable = |FollowerKey { leader, voters, .. }: &FollowerKey, epoch| {
            let withdrawn =
                |store: &&StoreId| **store == local_store || support.hinted_withdrawn(**store, *leader, epoch);
            voters.iter().filter(withdrawn).count() * 2 > voters.len()
        };
        let ready = self.awaiting_election.iter().filter(|(key, (epoch, _))| winnable(key, *epoch));
        for key in ready.map(|(key, _)| Arc::clone(key)).collect::<Vec<_>>() {
            let (_, ranges) = self.awaiting_election.remove(&key).unwrap_or_default();
            self.fast.extend(key.is_user, &ranges);
        }
        for (key, group) in &mut self.leading {
            let returned =
                |supporter: &&Supporter| supporter.store != local_store && has_returned(supporter, now, support);
            if quorum_support_until(&key.supporters, local_store, support) <= now
                || key.supporters.iter().filter(returned).any(|supporter| supporter.behind)
            {
                self.fast.extend(key.is_user, &group.ranges);
            } else if !group.queued_slow && key.supporters.iter().any(|supporter| returned(&supporter)) {
                group.queued_slow = true;
                self.slow.extend(key.is_user, &group.ranges);
            }
        }
    }

    /// Returns the time until which a quorum supports every sleeping leader.
    pub(super) fn leases_until(&self, support: &dyn Support) -> Timestamp {
        let until = self.leading.keys().map(|key| quorum_support_until(&key.supporters, self.local_store, support));
        until.min().unwrap_or(Timestamp::MAX)
    }

    /// Returns the number of voters that were missing log entries when their leaders on this store fell asleep.
    pub(super) fn lagging_voters(&self) -> usize {
        let lagging =
            |key: &SupporterSet| key.supporters.iter().filter(|supporter| supporter.votes && supporter.behind).count();
        self.leading.iter().map(|(key, group)| lagging(key) * group.ranges.len()).sum()
    }

    /// Queues all sleeping leaders to be woken, so that they can transfer leadership.
    pub(super) fn wake_leaders(&mut self) {
        for (key, group) in &self.leading {
            self.fast.extend(key.is_user, &group.ranges);
        }
    }

    /// Adds a sleeping leader to the slow queue.
    pub(super) fn wake_slowly(&mut self, range: RangeId) {
        if let Some(GroupKey::Leading(key)) = self.group_of.get(&range) {
            self.slow.waiting.insert((key.is_user, range));
        }
    }

    /// Dequeues the next range that the rate limits allow to wake. The caller must wake it and call `remove`.
    pub(super) fn next_due(&mut self, mono: Duration) -> Option<RangeId> {
        [&mut self.fast, &mut self.startup, &mut self.slow].into_iter().find_map(|queue| queue.take(mono))
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        [&self.fast, &self.slow, &self.startup].into_iter().filter_map(WakeQueue::next_wake).min()
    }
}

/// Returns the time until which a quorum of `supporters` supports the leader (docs/design/leases.md, 3.4).
fn quorum_support_until(supporters: &[Supporter], local_store: StoreId, support: &dyn Support) -> Timestamp {
    let value = |supporter: &Supporter| {
        if supporter.store == local_store {
            support.own_bound()
        } else {
            support.received_until(supporter.store, supporter.epoch)
        }
    };
    let voters = supporters.iter().filter(|supporter| supporter.votes).map(value).collect();
    majority_value(voters).min(support.own_bound())
}

/// Returns whether the supporter's store is live, but has restarted or moved to a new support epoch since the range
/// fell asleep. Its replica then no longer supports the leader, or does not know it.
fn has_returned(supporter: &Supporter, now: Timestamp, support: &dyn Support) -> bool {
    let given = support.given(supporter.store).filter(|given| given.active);
    let restarted = given.is_some_and(|given| given.epoch >> 32 != supporter.boot);
    support.is_supported_by(supporter.store)
        && (restarted || support.received_until(supporter.store, supporter.epoch) <= now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::GivenSupport;

    /// Store 1's view of liveness: support given, support received, and hints that one store withdrew support from
    /// another.
    #[derive(Default)]
    struct Stub {
        given: BTreeMap<StoreId, u64>,
        received: BTreeMap<StoreId, u64>,
        withdrawn: BTreeSet<(StoreId, StoreId)>,
    }

    const LATER: Timestamp = Timestamp::from_wall(1000);
    const NOW: Timestamp = Timestamp::from_wall(10);

    impl Support for Stub {
        fn given(&self, peer: StoreId) -> Option<GivenSupport> {
            self.given.get(&peer).map(|epoch| GivenSupport { epoch: *epoch, active: true, until: LATER })
        }

        fn received_until(&self, peer: StoreId, epoch: u64) -> Timestamp {
            if self.received.get(&peer) == Some(&epoch) { LATER } else { Timestamp::ZERO }
        }

        fn is_supported_by(&self, peer: StoreId) -> bool {
            self.received.contains_key(&peer)
        }

        fn own_bound(&self) -> Timestamp {
            LATER
        }

        fn hinted_withdrawn(&self, witness: StoreId, of: StoreId, _: u64) -> bool {
            self.withdrawn.contains(&(witness, of))
        }

        fn full_disks(&self) -> &BTreeMap<StoreId, u64> {
            static NONE: BTreeMap<StoreId, u64> = BTreeMap::new();
            &NONE
        }
    }

    fn drain(sleepers: &mut Sleepers, mono: Duration) -> Vec<u64> {
        let woken: Vec<_> = std::iter::from_fn(|| sleepers.next_due(mono)).collect();
        woken.iter().for_each(|range| assert!(sleepers.remove(*range)));
        woken.iter().map(|range| range.0).collect()
    }

    fn stores(ids: &[u64]) -> Vec<StoreId> {
        ids.iter().map(|id| StoreId(*id)).collect()
    }

    fn supporters(third_behind: bool) -> Vec<Supporter> {
        let supporter = |store, epoch, behind| Supporter { store: StoreId(store), votes: true, epoch, boot: 0, behind };
        vec![
            supporter(1, 0, false),
            supporter(2, 7, false),
            supporter(3, if third_behind { 0 } else { 7 }, third_behind),
        ]
    }

    fn all_supported() -> Stub {
        let two = || [(StoreId(2), 7), (StoreId(3), 7)].into();
        Stub { given: two(), received: two(), withdrawn: BTreeSet::new() }
    }

    #[test]
    fn followers_of_dead_store_wake_once_election_is_winnable() {
        let mut sleepers = Sleepers::new(StoreId(1));
        for range in 0..1000 {
            sleepers.add_follower(RangeId(range), StoreId(2 + range % 2), stores(&[1, 2, 3]), range != 500);
        }
        let mut support = all_supported();
        let mono = Duration::from_secs(1);
        sleepers.support_withdrawn(StoreId(2), 7);
        support.given.remove(&StoreId(2));
        sleepers.queue_affected(NOW, &support);
        assert_eq!(drain(&mut sleepers, mono), Vec::<u64>::new(), "store 3 still supports store 2");
        assert!(sleepers.is_leaderless(RangeId(0)) && !sleepers.is_leaderless(RangeId(1)));
        support.withdrawn.insert((StoreId(3), StoreId(2)));
        sleepers.queue_affected(NOW, &support);
        let first = drain(&mut sleepers, mono);
        assert_eq!(first.first(), Some(&500), "the system range wakes first");
        assert!((150..=250).contains(&first.len()), "a burst is bounded: {}", first.len());
        let rest = drain(&mut sleepers, mono + Duration::from_secs(1)).len()
            + drain(&mut sleepers, mono + Duration::from_secs(2)).len();
        assert!(first.len() + rest <= 500 && sleepers.len() >= 500);
        let mut later = mono + Duration::from_secs(2);
        while sleepers.next_wake().is_some() {
            later += Duration::from_millis(10);
            drain(&mut sleepers, later);
        }
        assert_eq!(sleepers.len(), 500, "ranges led by store 3 stay asleep");
    }

    #[test]
    fn leader_wakes_only_when_quorum_is_lost() {
        let mut sleepers = Sleepers::new(StoreId(1));
        (0..10).for_each(|range| sleepers.add_leader(RangeId(range), supporters(false), true));
        let mut support = all_supported();
        support.received.remove(&StoreId(3));
        support.given.remove(&StoreId(3));
        sleepers.queue_affected(NOW, &support);
        assert_eq!(sleepers.next_wake(), None, "two of three are enough");
        support.received.remove(&StoreId(2));
        sleepers.queue_affected(NOW, &support);
        assert_eq!(drain(&mut sleepers, Duration::from_secs(1)).len(), 10);
    }

    #[test]
    fn returning_store_wakes_ranges_where_it_lags_first() {
        let mut sleepers = Sleepers::new(StoreId(1));
        (0..10).for_each(|range| sleepers.add_leader(RangeId(range), supporters(false), true));
        (10..20).for_each(|range| sleepers.add_leader(RangeId(range), supporters(true), true));
        let mut support = all_supported();
        (support.given, support.received) = ([(StoreId(2), 7)].into(), [(StoreId(2), 7)].into());
        sleepers.queue_affected(NOW, &support);
        assert_eq!(sleepers.next_wake(), None);
        support.given.insert(StoreId(3), 8);
        support.received.insert(StoreId(3), 8);
        sleepers.queue_affected(NOW, &support);
        sleepers.queue_affected(NOW, &support);
        let woken = drain(&mut sleepers, Duration::from_secs(1));
        assert_eq!(woken[..10], [10, 11, 12, 13, 14, 15, 16, 17, 18, 19]);
        assert_eq!(woken.len(), 20);
    }

    #[test]
    fn startup_wakes_are_spread_over_five_seconds() {
        let mut sleepers = Sleepers::new(StoreId(1));
        (0..10_000).for_each(|range| sleepers.add_at_startup(RangeId(range), true));
        let mut woken = 0;
        for tick in 0..400u64 {
            woken += drain(&mut sleepers, Duration::from_millis(tick * 10)).len();
        }
        assert!((7_500..9_000).contains(&woken), "{woken} in four seconds");
    }
}
