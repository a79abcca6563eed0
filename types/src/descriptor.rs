//! Range descriptors: the key span and replica set of a range, versioned by a generation.

use std::collections::BTreeSet;
use std::time::Duration;

use smallvec::SmallVec;
use thiserror::Error;

use crate::{Generation, Key, KeySpan, LogIndex, RangeId, ReplicaId, StoreId, Term, Timestamp, stable_hash};

/// The role of a replica in its Raft group.
///
/// `VoterIncoming`, `VoterOutgoing` and `VoterDemoting` exist only in a joint configuration (Ongaro's thesis, section
/// 4.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReplicaKind {
    /// Votes in elections and counts towards the commit quorum.
    Voter,
    /// Receives the log, but neither votes nor counts towards the commit quorum.
    Learner,
    /// A voter in the incoming configuration only.
    VoterIncoming,
    /// A voter in the outgoing configuration only. It is removed when the range leaves the joint configuration.
    VoterOutgoing,
    /// A voter in the outgoing configuration only. It becomes a learner when the range leaves the joint configuration.
    VoterDemoting,
}

impl ReplicaKind {
    /// Returns whether the replica votes in the incoming (or only) configuration.
    #[must_use]
    pub const fn votes_incoming(self) -> bool {
        matches!(self, Self::Voter | Self::VoterIncoming)
    }

    /// Returns whether the replica votes in the outgoing configuration while the range is joint.
    #[must_use]
    pub const fn votes_outgoing(self) -> bool {
        matches!(self, Self::Voter | Self::VoterOutgoing | Self::VoterDemoting)
    }

    /// Returns whether this kind exists only in a joint configuration.
    #[must_use]
    pub const fn is_joint(self) -> bool {
        matches!(self, Self::VoterIncoming | Self::VoterOutgoing | Self::VoterDemoting)
    }
}

/// One replica of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaDescriptor {
    /// The replica's id, unique within the range. Also its Raft peer id.
    pub replica: ReplicaId,
    /// The store that hosts the replica.
    pub store: StoreId,
    /// The replica's role in the Raft group.
    pub kind: ReplicaKind,
}

/// The time until which the placement driver keeps a range boundary, in nanoseconds since the Unix epoch. CockroachDB
/// calls it the sticky bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct SplitExpiry(pub u64);

impl SplitExpiry {
    /// The boundary may be merged away at any time.
    pub const NONE: Self = Self(0);
    /// The boundary stays until somebody releases it.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the expiry that lies `duration` after `now`.
    #[must_use]
    pub fn after(now: Timestamp, duration: Duration) -> Self {
        Self(now.plus(duration).wall)
    }

    /// Returns whether the boundary may be merged away at `now`.
    #[must_use]
    pub const fn has_passed(self, now: Timestamp) -> bool {
        self.0 <= now.wall
    }
}

/// The key span and replica set of a range. Replicated through the range's own Raft log.
///
/// Invariants, checked by [`Self::validate`]:
/// - The span is not empty.
/// - No two replicas share a replica id or a store.
/// - Every replica id is below `next_replica`.
/// - The incoming (or only) configuration has a voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeDescriptor {
    /// The range's id.
    pub range: RangeId,
    /// The keys that the range owns.
    pub span: KeySpan,
    /// The descriptor's version. Every change of the descriptor increments it.
    pub generation: Generation,
    /// The range's replicas, ordered by replica id.
    pub replicas: SmallVec<ReplicaDescriptor, 3>,
    /// The id to assign to the next replica that is added.
    pub next_replica: ReplicaId,
    /// Until when the placement driver does not merge the range into its left neighbour.
    pub split_expiry: SplitExpiry,
}

/// The desired replica set of a range. Replicas on stores that are in neither list are removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfTarget {
    /// The stores that should host voters.
    pub voters: SmallVec<StoreId, 3>,
    /// The stores that should host learners.
    pub learners: SmallVec<StoreId, 3>,
}

/// A descriptor violates one of the invariants of [`RangeDescriptor`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid descriptor for {range}: {reason}")]
pub struct DescriptorError {
    range: RangeId,
    reason: &'static str,
}

impl RangeDescriptor {
    /// The Raft log index at which every range starts. The range's first entry has the next index.
    pub const INITIAL_INDEX: LogIndex = LogIndex(10);
    /// The Raft term at which every range starts.
    pub const INITIAL_TERM: Term = Term(5);
    /// The maximum length of a successor list.
    pub const SUCCESSORS_MAX: usize = 16;
    /// The maximum number of stores that are named as holders of read leases.
    pub const READ_LEASE_HOLDERS_MAX: usize = 16;

    /// Checks the invariants. Call this on every descriptor decoded from the disk or the network.
    ///
    /// # Errors
    /// Returns the first invariant that is violated.
    pub fn validate(&self) -> Result<(), DescriptorError> {
        let reject = |reason| Err(DescriptorError { range: self.range, reason });
        if self.span.start >= self.span.end {
            return reject("the span is empty");
        }
        let ids: BTreeSet<_> = self.replicas.iter().map(|r| r.replica).collect();
        let stores: BTreeSet<_> = self.replicas.iter().map(|r| r.store).collect();
        if ids.len() != self.replicas.len() || stores.len() != self.replicas.len() {
            return reject("two replicas share an id or a store");
        }
        if ids.last().is_some_and(|last| *last >= self.next_replica) {
            return reject("a replica id is not below next_replica");
        }
        if !self.replicas.iter().any(|r| r.kind.votes_incoming()) {
            return reject("there is no voter");
        }
        Ok(())
    }

    /// Returns the replica hosted on `store`, if any.
    #[must_use]
    pub fn on_store(&self, store: StoreId) -> Option<&ReplicaDescriptor> {
        self.replicas.iter().find(|r| r.store == store)
    }

    /// Returns the replica with the given id, if any.
    #[must_use]
    pub fn replica(&self, id: ReplicaId) -> Option<&ReplicaDescriptor> {
        self.replicas.iter().find(|r| r.replica == id)
    }

    /// Returns whether the range is in a joint configuration.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.replicas.iter().any(|r| r.kind.is_joint())
    }

    /// Returns the voters of the incoming (or only) configuration.
    pub fn voters_incoming(&self) -> impl Iterator<Item = &ReplicaDescriptor> {
        self.replicas.iter().filter(|r| r.kind.votes_incoming())
    }

    /// Returns the voters of the outgoing configuration. Empty unless the range is in a joint configuration.
    pub fn voters_outgoing(&self) -> impl Iterator<Item = &ReplicaDescriptor> {
        let joint = self.is_joint();
        self.replicas.iter().filter(move |r| joint && r.kind.votes_outgoing())
    }

    /// Returns the stores of the replicas, with the roles that they have once the range has left a joint configuration.
    #[must_use]
    pub fn conf_target(&self) -> ConfTarget {
        let learners =
            self.replicas.iter().filter(|r| matches!(r.kind, ReplicaKind::Learner | ReplicaKind::VoterDemoting));
        ConfTarget {
            voters: self.voters_incoming().map(|r| r.store).collect(),
            learners: learners.map(|r| r.store).collect(),
        }
    }

    /// Returns whether the replicas selected by `chosen` form a quorum. A joint configuration requires a majority of
    /// both the incoming and the outgoing voters.
    pub fn is_quorum(&self, chosen: impl Fn(&ReplicaDescriptor) -> bool) -> bool {
        let majority = |voters: &mut dyn Iterator<Item = &ReplicaDescriptor>| {
            let (all, yes) = voters.fold((0, 0), |(all, yes), r| (all + 1, yes + usize::from(chosen(r))));
            all == 0 || yes * 2 > all
        };
        majority(&mut self.voters_incoming()) && majority(&mut self.voters_outgoing())
    }

    /// Returns the stores of the voters in the order in which they campaign when the range loses its leader.
    ///
    /// The voters named in `successors` come first, in that order; other entries of the list are ignored. The remaining
    /// voters follow in an order that differs from range to range, so that one store does not win all elections.
    #[must_use]
    pub fn election_order(&self, successors: &[StoreId]) -> SmallVec<StoreId, 5> {
        let mut order: SmallVec<StoreId, 5> = self.voters_incoming().map(|voter| voter.store).collect();
        order.sort_unstable_by_key(|store| {
            let listed = successors.iter().position(|successor| successor == store);
            (listed.unwrap_or(usize::MAX), stable_hash(self.range.0, store.0), *store)
        });
        order
    }

    /// Returns the left and right descriptors that result from a split at `key`. The left one keeps the range id, and
    /// both get the next generation. The right one has no split expiry. Returns `None` unless `key` is strictly inside
    /// the span.
    #[must_use]
    pub fn split(&self, key: &Key, right: RangeId) -> Option<(Self, Self)> {
        if *key <= self.span.start || *key >= self.span.end {
            return None;
        }
        let generation = self.generation.next();
        let mut left = Self { generation, ..self.clone() };
        let mut child = Self { range: right, generation, split_expiry: SplitExpiry::NONE, ..self.clone() };
        left.span.end = key.clone();
        child.span.start = key.clone();
        Some((left, child))
    }

    /// Returns whether both ranges have their replicas on the same stores, and of the same kinds.
    #[must_use]
    pub fn is_colocated_with(&self, other: &Self) -> bool {
        let is_in_other = |own: &ReplicaDescriptor| other.on_store(own.store).is_some_and(|r| r.kind == own.kind);
        self.replicas.len() == other.replicas.len() && self.replicas.iter().all(is_in_other)
    }

    /// Returns the descriptor that results from absorbing `right`. Its generation is above those of both ranges, so the
    /// generation of a key's owner only increases. Returns `None` unless `right` is the colocated right neighbour.
    #[must_use]
    pub fn merge(&self, right: &Self) -> Option<Self> {
        (self.span.end == right.span.start && self.is_colocated_with(right)).then(|| Self {
            span: KeySpan { start: self.span.start.clone(), end: right.span.end.clone() },
            generation: self.generation.max(right.generation).next(),
            ..self.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn descriptor(kinds: &[ReplicaKind]) -> RangeDescriptor {
        let replicas: SmallVec<_, 3> = kinds
            .iter()
            .zip(1..)
            .map(|(kind, n)| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind: *kind })
            .collect();
        RangeDescriptor {
            range: RangeId(7),
            span: KeySpan::ALL,
            generation: Generation(1),
            next_replica: ReplicaId(replicas.len() as u64 + 1),
            split_expiry: SplitExpiry::NONE,
            replicas,
        }
    }

    #[test]
    fn joint_quorum_requires_both_majorities() {
        use ReplicaKind::{Voter, VoterIncoming, VoterOutgoing};
        let joint = descriptor(&[Voter, Voter, VoterOutgoing, VoterIncoming]);
        assert!(joint.is_quorum(|r| r.replica.0 <= 2));
        assert!(
            !joint.is_quorum(|r| r.replica.0 == 1 || r.replica.0 == 4),
            "only one of the three outgoing voters is chosen"
        );
        let plain = descriptor(&[Voter, Voter, Voter]);
        assert!(plain.is_quorum(|r| r.replica.0 != 2));
        assert!(!plain.is_quorum(|r| r.replica.0 == 2));
    }

    #[test]
    fn only_a_colocated_right_neighbour_merges() {
        let whole = descriptor(&[ReplicaKind::Voter, ReplicaKind::Voter]);
        let (left, mut right) = whole.split(&Key::new(&b"m"[..]), RangeId(8)).unwrap();
        right.generation = Generation(9);
        assert_eq!(left.merge(&right), Some(RangeDescriptor { generation: Generation(10), ..whole }));
        assert_eq!(right.merge(&left), None);
        right.replicas[1].kind = ReplicaKind::Learner;
        assert_eq!(left.merge(&right), None);
        right.replicas.pop();
        assert_eq!(left.merge(&right), None);
    }

    #[test]
    fn invalid_descriptor_is_rejected() {
        let good = descriptor(&[ReplicaKind::Voter]);
        assert_eq!(good.validate(), Ok(()));
        let mut twice = good.clone();
        twice.replicas.push(good.replicas[0]);
        assert!(twice.validate().is_err());
        let mut reused = good.clone();
        reused.next_replica = ReplicaId(1);
        assert!(reused.validate().is_err());
        assert!(descriptor(&[ReplicaKind::Learner]).validate().is_err());
    }
}
