//! Running checksums of the applied commands, which the leader compares with its followers' at equal log indexes.
//!
//! This catches replicas that applied different commands, at almost no cost. Differences in stored data are found by
//! the periodic consistency check (docs/design/durability.md, "Consistency checks").

use std::collections::{BTreeSet, VecDeque};

use flotilla_storage::state::Applied;
use flotilla_types::{LogIndex, ReplicaId};

use crate::message::RaftHeartbeatResponse;
use crate::util::lazy_box::ConstDefault;

/// Number of recent indexes whose checksum is kept. A follower that keeps up reports one of them.
const HISTORY: usize = 32;

/// A replica's recent apply checksums, and the followers whose checksum has differed.
#[derive(Debug)]
pub(crate) struct ApplyChecksums {
    recent: VecDeque<(LogIndex, u64)>,
    diverged: BTreeSet<ReplicaId>,
}

impl ConstDefault for ApplyChecksums {
    const NEW: Self = Self { recent: VecDeque::new(), diverged: BTreeSet::new() };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl ApplyChecksums {
    /// Records the checksum after an applied entry.
    pub(crate) fn record(&mut self, applied: &Applied) {
        if self.recent.len() == HISTORY {
            self.recent.pop_front();
        }
        self.recent.push_back((applied.pos.index, applied.checksum));
    }

    /// Frees the history. `differs` can still compare at the latest index, which it takes from the applied state.
    pub(crate) fn shrink(&mut self) {
        self.recent = VecDeque::new();
    }

    /// Returns whether a follower's checksum differs from this replica's at the same index. Returns `false` if this
    /// replica has no checksum for that index. `current` is this replica's applied state.
    pub(crate) fn differs(&self, current: &Applied, response: &RaftHeartbeatResponse) -> bool {
        let current = (current.pos.index, current.checksum);
        let local = self.recent.iter().chain([&current]).find(|(index, _)| *index == response.applied);
        local.is_some_and(|(_, sum)| *sum != response.checksum)
    }

    /// Records that a follower's checksum differs. Returns `true` the first time for that follower.
    pub(crate) fn mark_diverged(&mut self, replica: ReplicaId) -> bool {
        self.diverged.insert(replica)
    }

    /// Returns the followers whose checksum has differed.
    pub(crate) fn diverged(&self) -> Vec<ReplicaId> {
        self.diverged.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::log::LogPos;
    use flotilla_types::{RangeId, Term};

    use super::*;

    #[test]
    fn compares_only_equal_indexes_and_reports_each_follower_once() {
        let mut checksums = ApplyChecksums::NEW;
        let at = |index| {
            let pos = LogPos { index: LogIndex(index), term: Term(5) };
            Applied { pos, checksum: index * 7, ..Applied::default() }
        };
        (1..=40).for_each(|index| checksums.record(&at(index)));
        let response = |applied, sum| RaftHeartbeatResponse {
            range: RangeId(1),
            from: ReplicaId(2),
            to: ReplicaId(1),
            term: Term(5),
            commit: LogIndex(0),
            applied: LogIndex(applied),
            checksum: sum,
            lead_epoch: 0,
            asleep: false,
            damaged: false,
        };
        let now = at(40);
        assert!(!checksums.differs(&now, &response(40, 280)));
        assert!(!checksums.differs(&now, &response(3, 1)), "the index is no longer in the history");
        assert!(!checksums.differs(&now, &response(41, 1)), "the index is not applied here yet");
        assert!(checksums.differs(&now, &response(39, 1)));
        assert!(checksums.mark_diverged(ReplicaId(2)));
        assert!(!checksums.mark_diverged(ReplicaId(2)), "already reported");
        checksums.shrink();
        assert!(!checksums.differs(&now, &response(39, 1)), "the history was freed");
        assert!(checksums.differs(&now, &response(40, 1)), "the latest index comes from the applied state");
        assert_eq!(checksums.diverged(), [ReplicaId(2)]);
    }
}
