//! The sequence numbers that a transaction has rolled back (docs/design/transactions.md, "Savepoints and locks").
//!
//! Every request carries them, so they must stay few. A write that was sent has to stay rolled back for ever, because a
//! copy of it can arrive at any time. But most rollbacks undo only locking reads and buffered writes. Those are
//! forgotten after a while: a lock that they have left merely stays until the transaction ends.

use std::ops::Deref;

use flotilla_types::{Seq, SeqRange};

/// Sorted and disjoint ranges of sequence numbers that were rolled back.
#[derive(Debug, Default)]
pub(crate) struct Ignored {
    ranges: Vec<SeqRange>,
    /// The parts of `ranges` under which no write was sent, in ascending order.
    lock_only: Vec<SeqRange>,
    /// The highest sequence number under which a write may have been sent.
    last_write: Seq,
    reacquire_below: Seq,
}

impl Deref for Ignored {
    type Target = [SeqRange];

    fn deref(&self) -> &[SeqRange] {
        &self.ranges
    }
}

impl Ignored {
    /// Returns [`flotilla_types::TxnHeader::reacquire_below`].
    pub(crate) const fn reacquire_below(&self) -> Seq {
        self.reacquire_below
    }

    /// Records that a write is about to be sent with `seq`.
    pub(crate) fn record_write(&mut self, seq: Seq) {
        self.last_write = self.last_write.max(seq);
    }

    /// Rolls back `new`. If that makes more than `lock_only_max` ranges without a write, forgets and returns the
    /// earlier ones. `last` is the highest sequence number that the transaction has used.
    pub(crate) fn insert(&mut self, new: SeqRange, last: Seq, lock_only_max: usize) -> Vec<SeqRange> {
        assert!(new.from <= new.to && new.to <= last, "cannot roll back {new:?}: the last operation was {last:?}");
        self.lock_only.retain(|range| range.to < new.from || new.to < range.from);
        let mut forgotten = Vec::new();
        if self.last_write < new.from {
            if self.lock_only.len() >= lock_only_max {
                forgotten = std::mem::take(&mut self.lock_only);
                forgotten.iter().for_each(|range| self.remove(*range));
                self.reacquire_below = last.next();
            }
            self.lock_only.insert(self.lock_only.partition_point(|range| *range < new), new);
        }
        let first = self.ranges.partition_point(|range| range.to.next() < new.from);
        let end = self.ranges.partition_point(|range| range.from <= new.to.next());
        let merge =
            |all: SeqRange, range: SeqRange| SeqRange { from: all.from.min(range.from), to: all.to.max(range.to) };
        let merged = self.ranges.drain(first..end).fold(new, merge);
        self.ranges.insert(first, merged);
        forgotten
    }

    /// Takes back the rollback of `removed`, if all of it is rolled back.
    pub(crate) fn remove(&mut self, removed: SeqRange) {
        let position = self.ranges.partition_point(|range| range.to < removed.to);
        if self.ranges.get(position).is_some_and(|range| range.from <= removed.from) {
            let SeqRange { from, to } = self.ranges.remove(position);
            if removed.to < to {
                self.ranges.insert(position, SeqRange { from: removed.to.next(), to });
            }
            if from < removed.from {
                self.ranges.insert(position, SeqRange { from, to: Seq(removed.from.0 - 1) });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::is_ignored;

    use super::*;

    #[test]
    fn only_rolled_back_writes_accumulate() {
        let (mut ignored, has_write) = (Ignored::default(), |round: u32| round.is_multiple_of(100));
        // Each round keeps one request, and rolls back two.
        for round in 0..1000 {
            let range = SeqRange { from: Seq(3 * round + 2), to: Seq(3 * round + 3) };
            ignored.record_write(if has_write(round) { range.to } else { Seq(3 * round + 1) });
            let forgotten = ignored.insert(range, range.to, 8);
            assert!(forgotten.is_empty() || ignored.reacquire_below() > range.to);
            assert!(is_ignored(&ignored, range.from) && ignored.len() <= 10 + 8, "{ignored:?}");
        }
        assert!((0..1000).all(|round| !has_write(round) || is_ignored(&ignored, Seq(3 * round + 3))));
        assert!((0..1000).all(|round| !is_ignored(&ignored, Seq(3 * round + 1))));

        // A rollback to an outer savepoint is never divided again.
        let all = SeqRange { from: Seq(1), to: Seq(3000) };
        ignored.insert(all, all.to, 8);
        for seq in (3002..3100).step_by(2).map(Seq) {
            ignored.insert(SeqRange { from: seq, to: seq }, seq, 8);
        }
        assert_eq!(ignored[0], all);
    }
}
