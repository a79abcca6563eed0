//! The conditions under which the replicas of an idle range fall asleep (CockroachDB: quiescence, TiKV: hibernation).
//! See docs/design/leases.md, 7.2.
//!
//! 1. An idle leader offers sleep by putting its last log index into its heartbeats.
//! 2. A follower whose log ends at that index, and whose lead support (its promise not to vote for another leader) is
//!    active, falls asleep and reports that in its response.
//! 3. When every live follower has accepted, the leader falls asleep too.
//!
//! A sleeping range is not ticked and sends no messages. Its lease stays valid through store liveness.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_types::{LogIndex, RangeDescriptor, ReplicaId, StoreId};

use crate::message::RaftHeartbeat;
use crate::raft::{Ctx, Group, Role};

/// The value of a heartbeat's `sleep_at` when the leader does not offer sleep.
const NO_OFFER: LogIndex = LogIndex(0);

/// Whether a replica is asleep, and the follower's side of the protocol.
#[derive(Debug, Default)]
pub(super) struct SleepState {
    asleep: bool,
    /// The offer in the leader's latest heartbeat.
    leader_offer: LogIndex,
}

impl SleepState {
    pub(super) const fn is_asleep(&self) -> bool {
        self.asleep
    }

    pub(super) const fn fall_asleep(&mut self) {
        self.asleep = true;
    }

    pub(super) const fn set_leader_offer(&mut self, offer: LogIndex) {
        self.leader_offer = offer;
    }

    /// Returns whether the follower has applied everything up to the leader's offer and supports that leader.
    pub(super) fn can_accept_offer(&self, group: &Group, ctx: &Ctx<'_>) -> bool {
        self.leader_offer != NO_OFFER
            && group.last().index == self.leader_offer
            && group.supports_current_leader(ctx)
            && group.is_quiescent()
    }

    /// Returns whether `heartbeat` comes from the supported leader and repeats its previous offer.
    pub(super) fn is_repeated_offer(&self, group: &Group, ctx: &Ctx<'_>, heartbeat: &RaftHeartbeat) -> bool {
        is_from_leader(group, heartbeat)
            && heartbeat.sleep_at != NO_OFFER
            && heartbeat.sleep_at == self.leader_offer
            && group.supports_current_leader(ctx)
    }
}

/// The leader's side of the protocol.
#[derive(Debug)]
pub(super) struct SleepOffer {
    offer: LogIndex,
    /// Followers that fell asleep at `offer`.
    accepted: BTreeSet<ReplicaId>,
    /// The last log index when activity was last observed, and the time of that observation.
    last_index: LogIndex,
    idle_since: Duration,
}

impl SleepOffer {
    /// Creates the state of a leader that makes no offer and whose log has ended at `last_index` since `idle_since`.
    pub(super) const fn new(last_index: LogIndex, idle_since: Duration) -> Self {
        Self { offer: NO_OFFER, accepted: BTreeSet::new(), last_index, idle_since }
    }

    /// Returns the index to send in heartbeats, or 0 for no offer.
    pub(super) const fn offer(&self) -> LogIndex {
        self.offer
    }

    /// Records the leader's activity and returns for how long there has been none.
    pub(super) fn idle_time(&mut self, last_index: LogIndex, has_requests: bool, mono: Duration) -> Duration {
        if last_index != self.last_index || has_requests {
            (self.last_index, self.idle_since) = (last_index, mono);
        }
        mono.saturating_sub(self.idle_since)
    }

    /// Makes or withdraws the offer. Followers have to accept a changed offer again.
    pub(super) fn set_offered(&mut self, offered: bool) {
        let offer = if offered { self.last_index } else { NO_OFFER };
        if offer != self.offer {
            self.offer = offer;
            self.accepted.clear();
        }
    }

    /// Records that `follower` fell asleep after applying up to `applied`.
    pub(super) fn accept(&mut self, follower: ReplicaId, applied: LogIndex) {
        if self.offer != NO_OFFER && applied == self.offer {
            self.accepted.insert(follower);
        }
    }

    /// Returns whether there is an offer and every live follower has accepted it.
    pub(super) fn is_accepted(&self, leader: ReplicaId, descriptor: &RangeDescriptor, ctx: &Ctx<'_>) -> bool {
        self.offer != NO_OFFER
            && descriptor.replicas.iter().all(|replica| {
                replica.replica == leader || self.accepted.contains(&replica.replica) || !is_live(ctx, replica.store)
            })
    }

    /// Frees the set of followers. The leader is asleep and makes a new offer after it wakes.
    pub(super) fn shrink(&mut self) {
        self.accepted = BTreeSet::new();
    }
}

/// One replica of a sleeping range, as the leader saw it when it fell asleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Supporter {
    pub(crate) store: StoreId,
    /// Whether the replica counts towards a quorum.
    pub(crate) votes: bool,
    /// The store liveness epoch of the replica's lead support, or 0 if it has given none.
    pub(crate) epoch: u64,
    /// The boot counter of the replica's store, taken from the upper 32 bits of its support epoch. 0 if unknown.
    pub(crate) boot: u64,
    /// Whether the replica is missing log entries, because its store was down.
    pub(crate) behind: bool,
}

/// Returns all replicas of the range that `group` leads, ordered by store.
pub(super) fn supporters(group: &Group, descriptor: &RangeDescriptor, ctx: &Ctx<'_>) -> Vec<Supporter> {
    let last = group.last().index;
    let mut supporters: Vec<_> = descriptor
        .replicas
        .iter()
        .map(|replica| Supporter {
            store: replica.store,
            votes: replica.kind.votes_incoming(),
            epoch: group.lead_epoch_of(replica.replica),
            boot: ctx.support.given(replica.store).map_or(0, |given| given.epoch >> 32),
            behind: group.peers().any(|peer| peer.replica == replica.replica && peer.matched < last),
        })
        .collect();
    supporters.sort_unstable();
    supporters
}

/// Returns whether the leader's Raft group has nothing in flight, its lease is usable and has not expired, a quorum is
/// live, and every live follower has the whole log and supports the leader.
pub(super) fn is_ready_to_sleep(group: &Group, descriptor: &RangeDescriptor, ctx: &Ctx<'_>) -> bool {
    if !group.usable() || !group.is_quiescent() || group.quorum_support_until(ctx) <= ctx.now {
        return false;
    }
    let caught_up = group.peers().all(|peer| {
        let Some(store) = descriptor.replica(peer.replica).map(|replica| replica.store) else { return false };
        let supports = ctx.support.received_until(store, group.lead_epoch_of(peer.replica)) > ctx.now;
        !is_live(ctx, store) || (peer.matched == group.last().index && supports)
    });
    caught_up && descriptor.is_quorum(|replica| replica.replica == group.me() || is_live(ctx, replica.store))
}

/// Returns whether `group` is a follower and `heartbeat` comes from its current leader.
pub(super) fn is_from_leader(group: &Group, heartbeat: &RaftHeartbeat) -> bool {
    let role = group.role();
    role.role == Role::Follower && role.term == heartbeat.term && role.leader == Some(heartbeat.from)
}

/// Returns whether this store supports `store` in store liveness, or is supported by it. One direction suffices,
/// because a store that has no initialized replica in common with this one gives support but does not request any.
pub(super) fn is_live(ctx: &Ctx<'_>, store: StoreId) -> bool {
    ctx.support.is_supported_by(store) || ctx.support.supports(store)
}
