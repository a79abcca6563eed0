//! How much of its log a replica gives up (docs/design/durability.md, "Log truncation").
//!
//! Never above what is applied and flushed. Below that the entries serve others only: a leader keeps what a replica still
//! lacks, as long as the log is small; then what a live replica lacks, or one whose store restarts; then nothing, and who
//! is behind gets a snapshot. A follower does what its leader says in the beats.

use std::collections::VecDeque;

use flotilla_storage::log::LogEntry;
use flotilla_types::LogIndex;

use crate::event::FlushMark;
use crate::snapshot::CATCH_UP_BYTES_MAX;

/// Bytes of log that are kept for a replica that is away.
const KEEP_BYTES: u64 = 16 << 20;
/// Bytes of log that are kept for a replica that is here and slow.
const KEEP_BYTES_MAX: u64 = 64 << 20;
/// Bytes of log that are kept for a replica that catches up after a restart of its store, or after a snapshot: then
/// beyond what came while that was sent.
const KEEP_BYTES_LANDED: u64 = CATCH_UP_BYTES_MAX;
/// Fewer entries are not worth a log operation.
const STEP: u64 = 64;
/// What an entry weighs beyond its content.
const ENTRY_OVERHEAD: u64 = 48;

/// Marks that are remembered between two flushes: more would only say more exactly what one of them covers.
const MARKS: usize = 16;

/// What one replica knows for it.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogRetention {
    /// Applied and flushed.
    pub(crate) flushed: LogIndex,
    /// What was applied by which mark, not known to be flushed yet. Ascends.
    marks: VecDeque<(FlushMark, LogIndex)>,
    /// The log keeps old files from being deleted: give up what can be given up.
    pub(crate) urgent: bool,
    /// What the leader says is needed, and above. Its beats tell the followers.
    pub(crate) keep_from: LogIndex,
    /// Bytes appended since the last truncation, and what it left: an estimate, and low after a restart.
    pub(crate) bytes: u64,
}

/// What a leader knows of another replica.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Holder {
    pub(crate) matched: LogIndex,
    pub(crate) live: bool,
    /// Its store was away a short time ago, or still is.
    pub(crate) restarts: bool,
    /// It gets a snapshot, which has a hold of its own.
    pub(crate) in_snapshot: bool,
}

impl LogRetention {
    /// Up to here everything was applied by this mark. Says whether nothing waited for a flush before.
    pub(crate) fn applied(&mut self, mark: FlushMark, applied: LogIndex) -> bool {
        let first = self.marks.is_empty();
        if self.marks.len() == MARKS {
            let mut even = false;
            self.marks.retain(|_| {
                even = !even;
                even
            });
        }
        self.marks.push_back((mark, applied));
        first
    }

    /// The engine is flushed through this mark. Says which mark to wait for next.
    pub(crate) fn flushed_through(&mut self, through: FlushMark) -> Option<FlushMark> {
        while let Some((_, applied)) = self.marks.front().copied().filter(|(mark, _)| *mark <= through) {
            self.flushed = self.flushed.max(applied);
            self.marks.pop_front();
        }
        self.marks.front().map(|(mark, _)| *mark)
    }

    /// Entries were appended.
    pub(crate) fn appended(&mut self, entries: &[LogEntry]) {
        let weight = |entry: &LogEntry| (entry.data.len() + entry.context.len()) as u64 + ENTRY_OVERHEAD;
        self.bytes += entries.iter().map(weight).sum::<u64>();
    }

    /// It is kept for everybody.
    pub(crate) const fn is_small(&self) -> bool {
        self.bytes <= KEEP_BYTES && !self.urgent
    }

    /// It has grown so far beyond this size that it is not kept for a replica that catches up any more either.
    pub(crate) const fn has_outgrown(&self, bytes: u64) -> bool {
        self.bytes.saturating_sub(bytes) > KEEP_BYTES_LANDED
    }

    /// Up to here nobody needs the entries of this leader's log any more. Not yet held against what is flushed.
    pub(crate) fn needless(
        &self,
        holders: impl IntoIterator<Item = Holder>,
        held: Option<LogIndex>,
        last: LogIndex,
    ) -> LogIndex {
        let small = self.is_small();
        let counts = |holder: &Holder| {
            let slow = holder.live && self.bytes <= KEEP_BYTES_MAX;
            let returns = holder.restarts && !self.has_outgrown(0) && !self.urgent;
            (small || slow || returns) && !holder.in_snapshot
        };
        let matched = holders.into_iter().filter(counts).map(|holder| holder.matched).min().unwrap_or(last);
        // The replica that gets a snapshot of `held` goes on with the entry after it.
        matched.min(held.map_or(last, |at| LogIndex(at.0.saturating_sub(1))))
    }

    /// What a follower may give up: what its leader says that nobody needs, or all if the log is too large.
    pub(crate) fn needless_here(&self) -> LogIndex {
        if self.urgent || self.has_outgrown(0) {
            return LogIndex(u64::MAX);
        }
        LogIndex(self.keep_from.0.saturating_sub(1))
    }

    /// Up to where to truncate now, if it is worth it. Very many ranges sleep: a log without entries takes no memory.
    pub(crate) fn through(&self, needless: LogIndex, truncated: LogIndex, asleep: bool) -> Option<LogIndex> {
        let through = needless.min(self.flushed);
        let step = if self.urgent || asleep { 1 } else { STEP };
        (through.0 >= truncated.0.saturating_add(step)).then_some(through)
    }

    /// The log went from one beginning to another.
    pub(crate) fn truncated(&mut self, from: LogIndex, through: LogIndex, last: LogIndex) {
        self.bytes = self.bytes_above(through, from, last);
        self.urgent = false;
    }

    /// About how much of a log with these ends lies above an index.
    pub(crate) fn bytes_above(&self, index: LogIndex, truncated: LogIndex, last: LogIndex) -> u64 {
        let (all, above) = (last.0.saturating_sub(truncated.0).max(1), last.0.saturating_sub(index.0));
        (u128::from(self.bytes) * u128::from(above.min(all)) / u128::from(all)) as u64
    }

    /// A snapshot took the place of log and state.
    pub(crate) fn restart(&mut self, at: LogIndex) {
        // The ingest made it durable.
        let marks = std::mem::take(&mut self.marks);
        *self = Self { flushed: at, marks, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_storage::log::LogPos;

    use super::*;

    fn grown(bytes: usize) -> LogRetention {
        let entry = LogEntry { pos: LogPos::default(), kind: 0, data: vec![0; bytes].into(), context: Bytes::new() };
        let mut keeping = LogRetention { flushed: LogIndex(900), ..LogRetention::default() };
        keeping.appended(&[entry]);
        keeping
    }

    fn holder(matched: u64, live: bool) -> Holder {
        Holder { matched: LogIndex(matched), live, restarts: false, in_snapshot: false }
    }

    #[test]
    fn a_leader_keeps_for_the_absent_while_the_log_is_small_then_for_the_slow_then_for_nobody() {
        let holders = [holder(100, false), holder(500, true)];
        let needless = |keeping: LogRetention| keeping.needless(holders, None, LogIndex(1000)).0;
        assert_eq!(needless(grown(1 << 20)), 100);
        assert_eq!(needless(grown(20 << 20)), 500);
        assert_eq!(needless(grown(70 << 20)), 1000);
        assert_eq!(needless(LogRetention { urgent: true, ..grown(1 << 20) }), 500);
    }

    #[test]
    fn what_a_store_misses_while_it_restarts_is_kept_until_it_has_caught_up() {
        for live in [false, true] {
            let holders = [Holder { restarts: true, ..holder(100, live) }, holder(500, true)];
            let needless = |keeping: LogRetention| keeping.needless(holders, None, LogIndex(1000)).0;
            assert_eq!(needless(grown(70 << 20)), 100);
            assert_eq!(needless(LogRetention { urgent: true, ..grown(70 << 20) }), 1000, "the log has no more room");
        }
    }

    #[test]
    fn an_open_snapshot_holds_the_log_and_its_receiver_does_not_hold_it_twice() {
        let receiver = Holder { in_snapshot: true, ..holder(0, true) };
        let keeping = grown(1 << 20);
        assert_eq!(keeping.needless([receiver, holder(990, true)], Some(LogIndex(700)), LogIndex(1000)).0, 699);
        assert_eq!(keeping.needless([receiver, holder(990, true)], None, LogIndex(1000)).0, 990);
    }

    #[test]
    fn nothing_unflushed_goes_and_nothing_small() {
        let keeping = grown(1 << 20);
        assert_eq!(keeping.through(LogIndex(2000), LogIndex(100), false), Some(LogIndex(900)));
        assert_eq!(keeping.through(LogIndex(150), LogIndex(100), false), None);
        assert_eq!(
            LogRetention { urgent: true, ..keeping.clone() }.through(LogIndex(101), LogIndex(100), false),
            Some(LogIndex(101))
        );
        assert_eq!(keeping.through(LogIndex(50), LogIndex(100), false), None);
    }

    #[test]
    fn a_flush_covers_the_newest_state_before_its_mark() {
        let mut keeping = LogRetention::default();
        assert!(keeping.applied(FlushMark(1), LogIndex(11)));
        for n in 2..=100 {
            assert!(!keeping.applied(FlushMark(n), LogIndex(10 + n)));
        }
        let next = keeping.flushed_through(FlushMark(99)).unwrap();
        assert!(keeping.flushed > LogIndex(90) && keeping.flushed <= LogIndex(109), "{}", keeping.flushed);
        assert!(next > FlushMark(99));
        assert_eq!((keeping.flushed_through(FlushMark(100)), keeping.flushed), (None, LogIndex(110)));
    }

    #[test]
    fn a_follower_listens_to_its_leader_until_its_log_is_large() {
        let told = LogRetention { keep_from: LogIndex(301), ..grown(1 << 20) };
        assert_eq!(told.through(told.needless_here(), LogIndex(10), false), Some(LogIndex(300)));
        let large = LogRetention { bytes: 2 << 30, ..grown(0) };
        assert_eq!(large.through(large.needless_here(), LogIndex(10), false), Some(LogIndex(900)));
        let mut cut = large.clone();
        cut.truncated(LogIndex(0), LogIndex(900), LogIndex(1000));
        assert!(cut.bytes < large.bytes / 9);
    }
}
