//! Replays the *tail* of a replica's Raft log: the entries above its applied index.
//!
//! A follower learns of a commit only after the leader has acknowledged it, so the tail can hold acknowledged writes.
//! No surviving replica knows which of its entries were committed, and recovery therefore keeps them all.
//!
//! A tail can hold the commit of a merge, followed by writes to the keys of the right range. The two replicas are then
//! one copy of the merged range.

use std::collections::BTreeMap;

use flotilla_storage::engine::{Reader, WriteBatch};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::log::{LogHead, LogStore, ReadLogError};
use flotilla_storage::state::MergeState;
use flotilla_storage::state::decode_replica_id;
use flotilla_types::{RangeDescriptor, RangeId, ReplicaId};

use super::RecoveryError;
use crate::raftstore::boot;
use crate::replica::apply::{AppliedEntry, RangeState};

/// Size of the entries that are read from the log at a time, in bytes.
const PAGE_BYTES: usize = 4 << 20;

/// An initialized replica, as its store's engine and log describe it.
pub(super) struct StoredReplica {
    pub(super) id: ReplicaId,
    pub(super) state: RangeState,
    pub(super) head: Option<LogHead>,
    /// Whether the store has the data that this replica takes over if its tail commits a merge.
    holds_partner: bool,
    /// The descriptor that results from a merge in the tail, and the replica of the right range.
    merged: Option<(RangeDescriptor, Box<Self>)>,
}

/// The result of [`StoredReplica::replay`].
pub(super) struct Replayed {
    /// The state after the last entry that could be applied.
    pub(super) state: RangeState,
    /// Whether the replay stopped at an entry that is corrupt or cannot be applied on this store.
    pub(super) damaged: bool,
}

impl StoredReplica {
    /// Loads all initialized replicas of a store, in order of range id.
    pub(super) fn load_all(engine: &dyn Reader, heads: &[(RangeId, LogHead)]) -> Result<Vec<Self>, RecoveryError> {
        let heads: BTreeMap<_, _> = heads.iter().copied().collect();
        let load = |range| {
            let id = decode_replica_id(&boot::record(engine, range, RangeRecord::ReplicaId)?)?;
            let (state, head) = (boot::load_state(engine, range)?, heads.get(&range).copied());
            Ok(Self { id, state, head, holds_partner: false, merged: None })
        };
        boot::ranges(engine)?.into_iter().map(load).collect()
    }

    /// Like [`Self::load_all`], but a replica whose merge is committed in its tail contains the one that it absorbs.
    pub(super) fn load_copies(
        engine: &dyn Reader,
        heads: &[(RangeId, LogHead)],
        log: &dyn LogStore,
    ) -> Result<Vec<Self>, RecoveryError> {
        let all = Self::load_all(engine, heads)?;
        let attempts: Vec<_> =
            all.iter().filter_map(|left| Some((left.range(), left.state.merge_partner()?))).collect();
        let mut copies: BTreeMap<_, _> = all.into_iter().map(|replica| (replica.range(), replica)).collect();
        for (left, right) in attempts {
            let Some(mut replica) = copies.remove(&left) else { continue };
            replica.holds_partner = copies.get(&right).is_some_and(|right| replica.state.has_frozen(&right.state))
                && engine.get(&keys::verdict(right))?.is_none();
            let committed = replica.committed_merge(log)?;
            replica.merged = committed.and_then(|merged| Some((merged, Box::new(copies.remove(&right)?))));
            copies.insert(left, replica);
        }
        Ok(copies.into_values().collect())
    }

    /// Returns the descriptor after a merge in the tail, if the tail proves that the merge was committed.
    ///
    /// The merge ends the lease. The next leader proposes commands only after it has applied its `LeaseStart`, and with
    /// it the merge. Without such a command, the right replica lacks no write that the tail has. The attempt may then
    /// even have been aborted, so that another store has a newer copy of the right range.
    fn committed_merge(&self, log: &dyn LogStore) -> Result<Option<RangeDescriptor>, RecoveryError> {
        let (mut merged, mut is_committed) = (None, false);
        self.replay(log, |entry, _, state| {
            is_committed |= merged.is_some() && entry.accepted && !entry.lease_changed;
            if entry.absorbed.is_some() {
                merged = Some(state.descriptor.clone());
            }
            Ok(())
        })?;
        Ok(merged.filter(|_| is_committed))
    }

    /// Returns the newest descriptor that is known to be committed. The store has data for its whole span.
    pub(super) fn descriptor(&self) -> &RangeDescriptor {
        self.merged.as_ref().map_or(&self.state.descriptor, |(merged, _)| merged)
    }

    /// Returns this replica, and the one that its tail absorbs.
    pub(super) fn parts(&self) -> impl Iterator<Item = &Self> {
        [self].into_iter().chain(self.merged.as_ref().map(|(_, right)| &**right))
    }

    /// Returns the merge state in `state`, unless that precedes the merge in this replica's tail.
    pub(super) fn open_merge(&self, state: &RangeState) -> Option<MergeState> {
        state.merge.as_deref().filter(|_| state.descriptor.generation >= self.descriptor().generation).cloned()
    }

    pub(super) const fn range(&self) -> RangeId {
        self.state.descriptor.range
    }

    /// Applies the tail to a copy of the state. `each` receives every entry's outcome, writes and resulting state.
    pub(super) fn replay(
        &self,
        log: &dyn LogStore,
        mut each: impl FnMut(AppliedEntry, WriteBatch, &RangeState) -> Result<(), RecoveryError>,
    ) -> Result<Replayed, RecoveryError> {
        let mut state = self.state.clone();
        let last = self.head.filter(|head| self.is_continued_by(head, log)).map(|head| head.last).unwrap_or_default();
        while state.applied.pos.index < last.index {
            let page = match log.entries(self.range(), state.applied.pos.index.next(), last.index.next(), PAGE_BYTES) {
                Ok(page) if !page.is_empty() => page,
                // Only a range that is making progress changes its log during a survey.
                Ok(_) | Err(ReadLogError::Truncated(_)) => break,
                Err(ReadLogError::Damaged(_)) => return Ok(Replayed { state, damaged: true }),
            };
            for entry in page {
                let (mut batch, keep_commands) = (WriteBatch::default(), true);
                match state.apply(&entry, &mut batch, keep_commands) {
                    // Later entries could write to keys that belong to another replica.
                    Ok(outcome) if outcome.absorbed.is_some() && !self.holds_partner => {
                        return Ok(Replayed { state, damaged: true });
                    }
                    Ok(outcome) => each(outcome, batch, &state)?,
                    Err(_) => return Ok(Replayed { state, damaged: true }),
                }
            }
        }
        Ok(Replayed { state, damaged: false })
    }

    /// Returns whether the log continues the applied state. It does not if a crash has interrupted the installation of
    /// a snapshot, which leaves the entries that the snapshot has superseded.
    fn is_continued_by(&self, head: &LogHead, log: &dyn LogStore) -> bool {
        let at = self.state.applied.pos;
        let has_applied_entry = || {
            let found = log.entries(self.range(), at.index, at.index.next(), 0);
            found.is_ok_and(|entries| entries.first().is_some_and(|entry| entry.pos == at))
        };
        head.replica == self.id
            && at.index < head.last.index
            && (!self.state.applied.via_snapshot || head.trunc == at || has_applied_entry())
    }
}

/// Calls `visit` with each key and value in a span of the engine.
pub(super) fn scan(
    engine: &dyn Reader,
    (start, end): keys::PhysicalSpan,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), RecoveryError>,
) -> Result<(), RecoveryError> {
    let mut cursor = engine.cursor(&start, &end);
    let mut valid = cursor.seek(&start)?;
    while valid {
        visit(cursor.key(), cursor.value())?;
        valid = cursor.next()?;
    }
    Ok(())
}
