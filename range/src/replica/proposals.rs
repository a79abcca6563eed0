//! Commands in the log whose callers wait, and what becomes of them when nothing commits (docs/design/leases.md, 6.5).
//!
//! A command in the log may still take effect after its caller has gone: past its deadline it is answered as in doubt, and its
//! latches stay until it is applied. A leader whose oldest command does not commit takes no more of them.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{LogIndex, RangeReply, Term};

use crate::concurrency::latches::LatchId;
use crate::event::CallerId;

/// A range that cannot commit, or cannot be used, for so long answers at once instead of letting everybody wait.
pub(super) const BREAKS_AFTER: Duration = Duration::from_secs(3);

/// A proposed command's caller.
pub(super) struct Proposed {
    /// Taken once it was told that the outcome is in doubt.
    pub(super) token: Option<CallerId>,
    pub(super) latch: LatchId,
    pub(super) reply: RangeReply,
    pub(super) deadline: Duration,
}

struct Entry {
    term: Term,
    since: Duration,
    callers: Vec<Proposed>,
}

/// All commands in the log, by the entry that carries them.
pub(super) struct Proposals {
    entries: BTreeMap<LogIndex, Entry>,
    /// Nobody who waits has an earlier deadline. Whose it was may be answered by now: it is found anew once it has come.
    earliest: Duration,
}

fn earliest<'a>(callers: impl IntoIterator<Item = &'a Proposed>) -> Duration {
    let waiting = callers.into_iter().filter(|caller| caller.token.is_some());
    waiting.map(|caller| caller.deadline).min().unwrap_or(Duration::MAX)
}

impl Proposals {
    pub(super) const NEW: Self = Self { entries: BTreeMap::new(), earliest: Duration::MAX };

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn insert(&mut self, index: LogIndex, term: Term, mono: Duration, callers: Vec<Proposed>) {
        self.earliest = self.earliest.min(earliest(&callers));
        self.entries.insert(index, Entry { term, since: mono, callers });
    }

    /// The entry was applied.
    pub(super) fn remove(&mut self, index: LogIndex) -> Option<(Term, Vec<Proposed>)> {
        self.entries.remove(&index).map(|entry| (entry.term, entry.callers))
    }

    /// Leadership is gone: everybody who waited.
    pub(super) fn into_callers(self) -> impl Iterator<Item = Proposed> {
        self.entries.into_values().flat_map(|entry| entry.callers)
    }

    /// Callers whose time is over.
    pub(super) fn late(&mut self, mono: Duration) -> Vec<CallerId> {
        if mono < self.earliest {
            return Vec::new();
        }
        let callers = self.entries.values_mut().flat_map(|entry| &mut entry.callers);
        let late = callers.filter(|caller| caller.deadline <= mono).filter_map(|caller| caller.token.take()).collect();
        self.earliest = earliest(self.entries.values().flat_map(|entry| &entry.callers));
        late
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (self.earliest < Duration::MAX).then_some(self.earliest)
    }

    /// Whether the oldest entry waits for so long that more of them would only wait as well.
    pub(super) fn are_stuck(&self, mono: Duration) -> bool {
        self.entries.first_key_value().is_some_and(|(_, entry)| mono.saturating_sub(entry.since) >= BREAKS_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Reply, Timestamp};

    use super::*;
    use crate::concurrency::latches::Latches;
    use crate::util::lazy_box::ConstDefault;

    #[test]
    fn who_waits_hears_at_his_deadline_whoever_was_answered_before() {
        let mut latches = Latches::NEW;
        let mut caller = |second| {
            let reply = RangeReply { timestamp: Timestamp::ZERO, reply: Reply::Protected };
            let (latch, _) = latches.acquire(Vec::new());
            Proposed { token: Some(CallerId(second)), latch, reply, deadline: Duration::from_secs(second) }
        };
        let mut proposals = Proposals::NEW;
        proposals.insert(LogIndex(1), Term(1), Duration::ZERO, vec![caller(3)]);
        proposals.insert(LogIndex(2), Term(1), Duration::ZERO, vec![caller(9), caller(5)]);
        assert!(proposals.remove(LogIndex(1)).is_some());
        let mut late = |second| proposals.late(Duration::from_secs(second));
        assert_eq!([late(2), late(4), late(5), late(8)], [vec![], vec![], vec![CallerId(5)], vec![]]);
        assert_eq!(proposals.next_deadline(), Some(Duration::from_secs(9)));
        assert_eq!(proposals.late(Duration::from_secs(10)), [CallerId(9)]);
        assert_eq!(proposals.next_deadline(), None);
    }
}
