//! What consistency checks and failed reads have found about a replica (docs/design/durability.md, "Consistency
//! checks" and "Damaged data").

use std::time::Duration;

use flotilla_storage::os::open_files;
use flotilla_types::{RangeDescriptor, ReplicaDescriptor, ReplicaId, ReplicaKind, StoreId};

/// How long an inconsistent leader tries to transfer leadership before it is quarantined regardless.
const TRANSFER_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
struct Inconsistency {
    reason: String,
    found_at: Duration,
}

/// The replicas of a range that cannot read some of their data, as far as one replica knows.
#[derive(Debug, Default)]
struct Damage {
    /// The first read error of this replica.
    own: Option<String>,
    is_reported: bool,
    /// Whether the leader's scans of locks or dedup records have failed.
    stops_maintenance: bool,
    /// The other replicas whose latest heartbeat response reported damage.
    peers: Vec<ReplicaId>,
    /// The one of them that this leader wants replaced next.
    to_replace: Option<ReplicaId>,
}

/// The outcome of consistency checks for one replica. The default is healthy.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The replica differs from the majority and is about to be quarantined.
    inconsistency: Option<Box<Inconsistency>>,
    /// The range's replicas differ and no majority agrees, so none of them can be trusted.
    diverged: bool,
    quarantine_reported: bool,
    damage: Option<Box<Damage>>,
}

impl Health {
    /// Returns the health of a replica that was split off from this one. If it has the damage, it finds that itself.
    pub(super) fn inherit(&self) -> Self {
        Self { inconsistency: self.inconsistency.clone(), diverged: self.diverged, ..Self::default() }
    }

    pub(super) const fn is_inconsistent(&self) -> bool {
        self.inconsistency.is_some()
    }

    pub(super) const fn is_diverged(&self) -> bool {
        self.diverged
    }

    pub(super) fn mark_inconsistent(&mut self, reason: String, mono: Duration) {
        self.inconsistency = Some(Box::new(Inconsistency { reason, found_at: mono }));
    }

    pub(super) const fn set_diverged(&mut self, diverged: bool) {
        self.diverged = diverged;
    }

    /// Returns whether the replica was found inconsistent so recently that a leader may still try to transfer
    /// leadership.
    pub(super) fn in_transfer_grace(&self, mono: Duration) -> bool {
        self.inconsistency.as_ref().is_some_and(|found| mono.saturating_sub(found.found_at) < TRANSFER_GRACE)
    }

    /// Returns and clears the description of the inconsistency. The caller quarantines the replica.
    pub(super) fn take_inconsistency(&mut self) -> Option<String> {
        self.inconsistency.take().map(|found| found.reason)
    }

    /// Returns whether a read of this replica's data has failed.
    pub(super) fn is_damaged(&self) -> bool {
        self.damage.as_ref().is_some_and(|damage| damage.own.is_some())
    }

    /// Records a read error, unless it only shows a lack of file descriptors.
    pub(super) fn mark_damaged(&mut self, cause: String) {
        if !open_files::is_exhausted(&cause) {
            self.damage.get_or_insert_default().own.get_or_insert(cause);
        }
    }

    /// Like `mark_damaged`, for a periodic scan of the leader, which must not be repeated.
    pub(super) fn fail_maintenance(&mut self, cause: String) {
        self.damage.get_or_insert_default().stops_maintenance |= !open_files::is_exhausted(&cause);
        self.mark_damaged(cause);
    }

    pub(super) fn allows_maintenance(&self) -> bool {
        !self.damage.as_ref().is_some_and(|damage| damage.stops_maintenance)
    }

    /// Forgets this replica's damage, because the data may have left it. Damage that remains is found again.
    pub(super) fn forget_damage(&mut self) {
        if let Some(damage) = &mut self.damage {
            **damage = Damage { peers: std::mem::take(&mut damage.peers), ..Damage::default() };
        }
    }

    pub(super) fn report_damage_again(&mut self) {
        self.damage.get_or_insert_default().is_reported = false;
    }

    /// Returns the cause of this replica's damage, once.
    pub(super) fn take_new_damage(&mut self) -> Option<String> {
        let damage = self.damage.as_mut().filter(|damage| damage.own.is_some() && !damage.is_reported)?;
        damage.is_reported = true;
        damage.own.clone()
    }

    pub(super) fn is_peer_damaged(&self, peer: ReplicaId) -> bool {
        self.damage.as_ref().is_some_and(|damage| damage.peers.contains(&peer))
    }

    pub(super) fn set_peer_damaged(&mut self, peer: ReplicaId, is_damaged: bool, descriptor: &RangeDescriptor) {
        if is_damaged != self.is_peer_damaged(peer) {
            let peers = &mut self.damage.get_or_insert_default().peers;
            peers.retain(|other| *other != peer && descriptor.replica(*other).is_some());
            peers.extend(is_damaged.then_some(peer));
        }
    }

    /// Returns the voters other than `me` that have not reported damage.
    pub(super) fn intact_voters(&self, descriptor: &RangeDescriptor, me: ReplicaId) -> impl Iterator<Item = ReplicaId> {
        let voters = descriptor.replicas.iter().filter(|replica| replica.kind != ReplicaKind::Learner);
        voters.map(|voter| voter.replica).filter(move |voter| *voter != me && !self.is_peer_damaged(*voter))
    }

    /// Returns whether this replica could repair a damaged one. If it is damaged too, it cannot send a snapshot.
    pub(super) fn can_repair_peer(&self, descriptor: &RangeDescriptor) -> bool {
        let is_member = |peer: &ReplicaId| descriptor.replica(*peer).is_some();
        self.damage.as_ref().is_some_and(|damage| damage.own.is_none() && damage.peers.iter().any(is_member))
    }

    /// Chooses the damaged follower that this leader wants replaced next.
    ///
    /// The placement driver does not count a reported replica towards the quorum, so the other live voters must form
    /// one. Until they do, the driver adds a voter or replaces a dead one, with the damaged replica's vote.
    pub(super) fn choose_peer_to_replace(&mut self, descriptor: &RangeDescriptor, is_live: impl Fn(StoreId) -> bool) {
        let Some(damage) = &mut self.damage else { return };
        let is_spare = |peer: &&ReplicaDescriptor| {
            damage.peers.contains(&peer.replica)
                && descriptor.is_quorum(|voter| voter.replica != peer.replica && is_live(voter.store))
        };
        let chosen = descriptor.replicas.iter().find(is_spare).map(|peer| peer.replica);
        damage.to_replace = chosen;
    }

    pub(super) fn peer_to_replace(&self) -> Option<ReplicaId> {
        self.damage.as_ref().filter(|damage| damage.own.is_none())?.to_replace
    }

    /// Marks the replica's quarantine as reported. Returns `true` on the first call only.
    pub(super) const fn report_quarantine(&mut self) -> bool {
        !std::mem::replace(&mut self.quarantine_reported, true)
    }
}
