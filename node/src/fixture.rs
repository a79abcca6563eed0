//! Fixtures shared by the unit tests of this crate.

use flotilla_types::{
    Generation, KeySpan, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, ReplicaKind, StoreId,
};

/// Returns the descriptor of range 7, which spans all keys and has a voter on each of the stores `1..=stores`.
pub(crate) fn range_on(stores: u64) -> RangeDescriptor {
    let replica = |n| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n), kind: ReplicaKind::Voter };
    RangeDescriptor {
        range: RangeId(7),
        span: KeySpan::ALL,
        generation: Generation(1),
        replicas: (1..=stores).map(replica).collect(),
        next_replica: ReplicaId(stores + 1),
    }
}
