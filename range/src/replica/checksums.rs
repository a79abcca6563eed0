//! Running checksums of applied commands, compared between leader and followers at equal indexes: the cheap half of
//! noticing that replicas differ (docs/design/durability.md, "Checking that replicas agree").

use std::collections::{BTreeSet, VecDeque};

use flotilla_storage::state::Applied;
use flotilla_types::{LogIndex, ReplicaId};

use crate::message::RaftHeartbeatResponse;
use crate::util::lazy_box::ConstDefault;

/// How many indexes are remembered: a follower that keeps up is met among them.
const KEPT: usize = 32;

/// What a replica applied lately, and who was seen to differ.
#[derive(Debug)]
pub(crate) struct ApplyChecksums {
    lately: VecDeque<(LogIndex, u64)>,
    diverged: BTreeSet<ReplicaId>,
}

impl ConstDefault for ApplyChecksums {
    const NEW: Self = Self { lately: VecDeque::new(), diverged: BTreeSet::new() };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl ApplyChecksums {
    /// An entry was applied.
    pub(crate) fn applied(&mut self, applied: &Applied) {
        if self.lately.len() == KEPT {
            self.lately.pop_front();
        }
        self.lately.push_back((applied.pos.index, applied.checksum));
    }

    /// Forgets what was applied, and keeps little room. The last one the replica's state knows.
    pub(crate) fn shrink(&mut self) {
        self.lately = VecDeque::new();
    }

    /// Whether a follower differs from the replica here, whose state is `now`.
    pub(crate) fn differs(&self, now: &Applied, reply: &RaftHeartbeatResponse) -> bool {
        let now = (now.pos.index, now.checksum);
        let here = self.lately.iter().chain([&now]).find(|(index, _)| *index == reply.applied);
        here.is_some_and(|(_, sum)| *sum != reply.checksum)
    }

    /// Remembers who was seen to differ. Says whether it is new.
    pub(crate) fn note(&mut self, replica: ReplicaId) -> bool {
        self.diverged.insert(replica)
    }

    /// Who was seen to differ.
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
    fn only_equal_indexes_are_compared_and_each_replica_is_named_once() {
        let mut sums = ApplyChecksums::NEW;
        let at = |index| {
            let pos = LogPos { index: LogIndex(index), term: Term(5) };
            Applied { pos, checksum: index * 7, ..Applied::default() }
        };
        (1..=40).for_each(|index| sums.applied(&at(index)));
        let reply = |applied, sum| RaftHeartbeatResponse {
            range: RangeId(1),
            from: ReplicaId(2),
            to: ReplicaId(1),
            term: Term(5),
            commit: LogIndex(0),
            applied: LogIndex(applied),
            checksum: sum,
            lead_epoch: 0,
            asleep: false,
        };
        let now = at(40);
        assert!(!sums.differs(&now, &reply(40, 280)));
        assert!(!sums.differs(&now, &reply(3, 1)), "too long ago to say");
        assert!(!sums.differs(&now, &reply(41, 1)), "not applied here yet");
        assert!(sums.differs(&now, &reply(39, 1)));
        assert!(sums.note(ReplicaId(2)));
        assert!(!sums.note(ReplicaId(2)), "named before");
        sums.shrink();
        assert!(!sums.differs(&now, &reply(39, 1)), "forgotten");
        assert!(sums.differs(&now, &reply(40, 1)), "what the state itself says");
        assert_eq!(sums.diverged(), [ReplicaId(2)]);
    }
}
