//! Replays the *tail* of a replica's Raft log: the entries above its applied index.
//!
//! A follower learns of a commit only after the leader has acknowledged it, so the tail can hold acknowledged writes.
//! No surviving replica knows which of its entries were committed, and recovery therefore keeps them all.

use std::collections::BTreeMap;

use flotilla_storage::engine::{Reader, WriteBatch};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::log::{LogHead, LogStore, ReadLogError};
use flotilla_storage::state::decode_replica_id;
use flotilla_types::{RangeId, ReplicaId};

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
}

/// The result of [`StoredReplica::replay`].
pub(super) struct Replayed {
    /// The state after the last entry that could be applied.
    pub(super) state: RangeState,
    /// Whether the replay stopped at a corrupt entry.
    pub(super) damaged: bool,
}

impl StoredReplica {
    /// Loads all initialized replicas of a store, in order of range id.
    pub(super) fn load_all(engine: &dyn Reader, heads: &[(RangeId, LogHead)]) -> Result<Vec<Self>, RecoveryError> {
        let heads: BTreeMap<_, _> = heads.iter().copied().collect();
        let load = |range| {
            let id = decode_replica_id(&boot::record(engine, range, RangeRecord::ReplicaId)?)?;
            Ok(Self { id, state: boot::load_state(engine, range)?, head: heads.get(&range).copied() })
        };
        boot::ranges(engine)?.into_iter().map(load).collect()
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
