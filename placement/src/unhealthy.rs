//! Removal of unhealthy replicas on live stores.
//!
//! A replica is unhealthy if it has lost part of its Raft log or has diverged from the other replicas. It is removed
//! first. The checker then finds the range under-replicated and adds a replica with a new id.

use std::collections::BTreeSet;

use flotilla_types::{ConfTarget, RangeDescriptor, ReplicaDescriptor, ReplicaId, StoreId};

/// Returns the range's replica set without the `unhealthy` replicas.
///
/// Returns `None` if there is nothing to remove, if the range is in a joint configuration, or if the healthy replicas
/// on live stores are not a quorum. In the last case the change would either not commit or be decided by unhealthy
/// replicas, so an administrator must intervene.
#[must_use]
pub fn without_unhealthy(
    descriptor: &RangeDescriptor,
    unhealthy: &BTreeSet<ReplicaId>,
    is_live: impl Fn(StoreId) -> bool,
) -> Option<ConfTarget> {
    let is_healthy = |replica: &&ReplicaDescriptor| !unhealthy.contains(&replica.replica);
    // A joint configuration must be finished first.
    if descriptor.is_joint() || descriptor.replicas.iter().all(|replica| is_healthy(&replica)) {
        return None;
    }
    if !descriptor.is_quorum(|replica| is_healthy(&replica) && is_live(replica.store)) {
        return None;
    }
    let (voters, learners): (Vec<_>, Vec<_>) =
        descriptor.replicas.iter().filter(is_healthy).partition(|replica| replica.kind.votes_incoming());
    let stores = |replicas: Vec<&ReplicaDescriptor>| replicas.into_iter().map(|replica| replica.store).collect();
    Some(ConfTarget { voters: stores(voters), learners: stores(learners) })
}
