//! The rules of the protocol, each of which can be removed. docs/design/merges.md cites them by name.

use super::configurations::{ADDRESSING, CRASHES, Configuration, LEASES, MOVES, RESPLIT, STEPS, THRESHOLDS};
use super::properties::Property;
use crate::rules::rules;

rules! {
    /// Every step and every report applies only to the attempt that it names.
    AttemptId "attempt-id": STEPS violates NoLostWrite,
    /// A range takes part in one merge at a time, until that has finished.
    OneMerge "one-merge": STEPS violates Settles,
    /// Both ranges have their replicas on the same stores.
    SameStores "same-stores": MOVES violates CompleteRight,
    /// The left range does not split until the merge has finished.
    LeftKeepsSpan "left-keeps-span": ADDRESSING violates OneOwner,
    /// The left range keeps its replicas until the merge is decided.
    LeftKeepsReplicas "left-keeps-replicas": MOVES violates CompleteRight,
    /// `Freeze` applies only at the generation that `Begin` names.
    FreezeGeneration "freeze-generation": STEPS violates Settles,
    /// The entry that freezes a range ends its lease.
    FreezeEndsLease "freeze-ends-lease": STEPS violates NoLostWrite,
    /// A frozen range starts no new lease.
    FrozenNoLease "frozen-no-lease": LEASES violates NoWriteBelowRead,
    /// A leader stops serving when it proposes `Freeze` or `Commit`.
    StopAtProposal "stop-at-proposal": LEASES violates NoWriteBelowRead,
    /// The merged range's lease starts above the reads of the right range's leader.
    FloorServed "floor-served": LEASES violates NoWriteBelowRead,
    /// The floor includes the leader's clock, up to which watches are resolved.
    FloorClock "floor-clock": LEASES violates NoWriteBelowRead,
    /// The floor includes the start of the lease, which is above the reads of earlier leaders.
    FloorLeaseStart "floor-lease-start": LEASES violates NoWriteBelowRead,
    /// `Commit` ends the left range's lease.
    MergeEndsLease "merge-ends-lease": LEASES violates NoWriteBelowRead,
    /// Both ranges have the same GC threshold.
    EqualThresholds "equal-thresholds": THRESHOLDS violates Thresholds,
    /// The merged range has the higher dedup floor.
    DedupFloor "dedup-floor": THRESHOLDS violates Thresholds,
    /// A store reports to the barrier only after it has applied `Begin`.
    BarrierLeft "barrier-left": CRASHES violates CompleteRight,
    /// A store reports to the barrier only after it has applied `Freeze`.
    BarrierRight "barrier-right": CRASHES violates CompleteRight,
    /// A store reports to the barrier only after it has flushed both.
    BarrierFlush "barrier-flush": CRASHES violates CompleteRight,
    /// A store does not report to the barrier while it installs a snapshot of the right range.
    BarrierSnapshot "barrier-snapshot": CRASHES violates CompleteRight,
    /// The merged range's generation exceeds those of both ranges.
    MergedGeneration "merged-generation": STEPS violates Generations,
    /// `Unfreeze` raises the generation even if `Freeze` has not arrived.
    UnfreezeFences "unfreeze-fences": STEPS violates Settles,
    /// `Unfreeze` does not apply to a range that another attempt has frozen.
    UnfreezeAttempt "unfreeze-attempt": STEPS violates OneOwner,
    /// The left range finishes an aborted attempt only when the right range has a later generation.
    FinishWaits "finish-waits": STEPS violates Settles,
    /// An abort finishes when any range owns the boundary key at a later generation.
    UnfreezeByKey "unfreeze-by-key": STEPS violates Settles,
    /// Only `Unfreeze` after an abort ends a freeze, never a timeout.
    NoFreezeTimeout "no-freeze-timeout": STEPS violates NoLostWrite,
    /// A merge leaves a tombstone for all replica ids of the right range.
    Tombstone "tombstone": MOVES violates NoResurrection,
    /// The right range's log is removed only after the merge has been flushed.
    LogAfterFlush "log-after-flush": CRASHES violates ReplicaHasLog,
    /// A frozen replica accepts only snapshots of a later generation.
    FrozenSnapshots "frozen-snapshots": CRASHES violates CompleteRight,
    /// A snapshot may overlap the replica that the local left replica is merging with.
    SnapshotAbsorbs "snapshot-absorbs": CRASHES violates Settles,
    /// A snapshot may overlap no other replica.
    SnapshotOverlap "snapshot-overlap": RESPLIT violates DisjointReplicas,
    /// A snapshot that absorbs a replica clears all of its keys, also those outside the snapshot.
    SnapshotClears "snapshot-clears": RESPLIT violates StoredData,
    /// A replica is destroyed if another range owns its start key.
    Orphans "orphans": RESPLIT violates Settles,
    /// The other range must have a later generation.
    OrphanGeneration "orphan-generation": RESPLIT violates MemberSurvives,
    /// A replica that a local left replica is merging with is not an orphan.
    OrphanUnclaimed "orphan-unclaimed": CRASHES violates CompleteRight,
    /// A frozen replica looks up its descriptor even while it has a leader.
    FrozenLookup "frozen-lookup": MOVES violates Settles,
    /// An addressing record that a merge has made obsolete is replaced by a marker, not deleted.
    Marker "marker": ADDRESSING violates RecordsAdvance,
    /// The placement driver retires obsolete addressing records that were written late.
    Prune "prune": ADDRESSING violates Settles,
}
