//! Applies the commands of a merge to the replicated state of either range.

use flotilla_storage::engine::WriteBatch;
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::state::{MergeState, Replacements};
use flotilla_types::{LogIndex, RangeDescriptor, RangeId, Timestamp};

use crate::codec::merge::{FrozenState, MergeCommand};
use crate::replica::apply::RangeState;

/// Returns the lowest GC threshold at which two ranges can merge, given the GC threshold and the `history_start` of
/// each: the time at which a restore or a recovery last replaced its data.
///
/// Both ranges must reach it by their own rules. The lower threshold would allow reads of versions that are gone, and
/// the higher one could pass the protected timestamps or the locks of the other range. If the ranges differ in
/// `history_start`, the threshold must also reach the later one. The merged range keeps that, and would otherwise
/// reject watches and backups of one half because of a restore in the other.
pub(in crate::replica) fn common_gc_threshold(
    (left_gc, left_history): (Timestamp, Timestamp),
    (right_gc, right_history): (Timestamp, Timestamp),
) -> Timestamp {
    let history = if left_history == right_history { Timestamp::ZERO } else { left_history.max(right_history) };
    left_gc.max(right_gc).max(history)
}

impl RangeState {
    /// Returns the attempt and the right neighbour, while this range may still commit a merge.
    pub(crate) fn preparing(&self) -> Option<(LogIndex, &RangeDescriptor)> {
        match self.merge.as_deref()? {
            MergeState::Preparing { attempt, right } => Some((*attempt, right)),
            _ => None,
        }
    }

    /// Returns the range whose local replica this one absorbs if its merge commits.
    pub(crate) fn merge_partner(&self) -> Option<RangeId> {
        self.preparing().map(|(_, right)| right.range)
    }

    /// Returns the left range and the attempt for which this range is frozen.
    pub(crate) fn frozen_for(&self) -> Option<(RangeId, LogIndex)> {
        match *self.merge.as_deref()? {
            MergeState::Frozen { attempt, left } => Some((left, attempt)),
            _ => None,
        }
    }

    /// Returns whether this range and `right` are the two sides of an attempt that may still commit.
    pub(crate) fn has_frozen(&self, right: &Self) -> bool {
        self.preparing().is_some_and(|(attempt, named)| {
            *named == right.descriptor && right.frozen_for() == Some((self.descriptor.range, attempt))
        })
    }

    /// Returns whether the range can become one side of a new attempt.
    pub(in crate::replica) fn can_join_merge(&self) -> bool {
        self.merge.is_none() && self.offline_job().is_none() && !self.descriptor.is_joint()
    }

    /// Returns what the left range takes over from this frozen one.
    pub(crate) fn frozen_state(&self) -> FrozenState {
        // The start of the last lease covers earlier leases that expired without an `EndLease`.
        let read_floor = self.lease.read_floor.max(self.lease.start);
        let (replacements, garbage) = (self.replacements(), self.gc.estimate().summary());
        FrozenState { read_floor, applied: self.applied, thresholds: self.thresholds, replacements, garbage }
    }

    /// Returns whether this range can absorb a neighbour that is frozen in the state `right`. Garbage collection and
    /// restores do not wait for an attempt, and can therefore make it fail.
    pub(in crate::replica) fn can_absorb(&self, right: &FrozenState) -> bool {
        let (own, other) = (self.thresholds.gc, right.thresholds.gc);
        let common =
            common_gc_threshold((own, self.replacements().history_start), (other, right.replacements.history_start));
        own == common && other == common && self.offline_job().is_none()
    }

    /// Returns whether `command` is a valid next step. The caller checks the lease.
    pub(in crate::replica) fn accepts_merge(&self, command: &MergeCommand) -> bool {
        let current = &self.descriptor;
        match command {
            MergeCommand::Begin { generation, right } => {
                *generation == current.generation && self.can_join_merge() && current.merge(right).is_some()
            }
            MergeCommand::Freeze { generation, .. } => *generation == current.generation && self.can_join_merge(),
            MergeCommand::Commit { attempt, right } => {
                self.preparing().is_some_and(|(own, _)| own == *attempt) && self.can_absorb(right)
            }
            MergeCommand::Abort { attempt } => self.preparing().is_some_and(|(own, _)| own == *attempt),
            MergeCommand::Unfreeze { left, attempt, generation } => {
                *generation == current.generation && self.frozen_for().is_none_or(|own| own == (*left, *attempt))
            }
            MergeCommand::Finish { attempt } => {
                matches!(self.merge.as_deref(), Some(MergeState::Aborted { attempt: own, .. }) if own == attempt)
            }
        }
    }

    /// Applies an accepted command at `index`. Returns the right range if it was absorbed; the caller must then remove
    /// its replica in the same engine batch.
    pub(in crate::replica) fn apply_merge(
        &mut self,
        command: MergeCommand,
        index: LogIndex,
        batch: &mut WriteBatch,
    ) -> Option<RangeId> {
        let (range, mut absorbed) = (self.descriptor.range, None);
        let record = |record| keys::range_record(range, record);
        let next = match (command, self.merge.take().map(|state| *state)) {
            (MergeCommand::Begin { right, .. }, None) => Some(MergeState::Preparing { attempt: index, right }),
            (MergeCommand::Freeze { left, attempt, .. }, None) => Some(MergeState::Frozen { attempt, left }),
            (MergeCommand::Commit { right: frozen, .. }, Some(MergeState::Preparing { right, .. })) => {
                self.absorb(&right, &frozen, batch);
                absorbed = Some(right.range);
                None
            }
            (MergeCommand::Abort { .. }, Some(MergeState::Preparing { attempt, right })) => {
                Some(MergeState::Aborted { attempt, right })
            }
            (MergeCommand::Unfreeze { .. }, state) => {
                self.descriptor.generation = self.descriptor.generation.next();
                batch.put(record(RangeRecord::Descriptor), self.descriptor.encode());
                // A range that was never frozen may be the left side of another merge, which continues.
                state.filter(|state| !matches!(state, MergeState::Frozen { .. }))
            }
            (MergeCommand::Finish { .. }, Some(MergeState::Aborted { .. })) => None,
            (command, state) => unreachable!("{range} accepted {command:?} in {state:?}"),
        };
        match &next {
            Some(state) => batch.put(record(RangeRecord::Merge), state.encode()),
            None => batch.delete(record(RangeRecord::Merge)),
        }
        self.merge = next.map(Box::new);
        absorbed
    }

    /// Extends this range over `right`. Versions, locks, transaction records and dedup records are stored by key, and
    /// stay where they are.
    fn absorb(&mut self, right: &RangeDescriptor, frozen: &FrozenState, batch: &mut WriteBatch) {
        let range = self.descriptor.range;
        self.descriptor = self.descriptor.merge(right).expect("the span and the replicas are fixed since `Begin`");
        batch.put(keys::range_record(range, RangeRecord::Descriptor), self.descriptor.encode());
        // The next lease starts above both, and no request is served before it.
        self.lease.read_floor = self.lease.read_floor.max(frozen.read_floor);
        self.applied.closed = self.applied.closed.max(frozen.applied.closed);
        self.applied.newest_version = self.applied.newest_version.max(frozen.applied.newest_version);
        // Below the higher floor, one half has lost its dedup records and would apply a retry twice.
        self.thresholds.dedup_floor_ms = self.thresholds.dedup_floor_ms.max(frozen.thresholds.dedup_floor_ms);
        batch.put(keys::range_record(range, RangeRecord::Thresholds), self.thresholds.encode());
        self.gc.absorb(range, frozen.garbage, self.thresholds.gc, batch);
        let (own, other) = (self.replacements(), frozen.replacements);
        let both = Replacements {
            restore: own.restore.max(other.restore),
            history_start: own.history_start.max(other.history_start),
            recovered_at: own.recovered_at.max(other.recovered_at),
        };
        if both != own {
            batch.put(keys::range_record(range, RangeRecord::Replacements), both.encode());
            self.replacements = Some(Box::new(both));
        }
    }
}
