//! The relation between timestamps and LSNs.
//!
//! ```text
//!  LSN = tick << 22 | ordinal       ordinal:  0      1, 2, ...   2^22 - 2   2^22 - 1
//!                                             Begin  changes     commit     end
//! ```
//!
//! An LSN thus means the same on every node and in every slot, which a subscriber relies on when it copies a table.
//! The changes have ordinals of their own, because Debezium resumes after the LSN of the last change that it has seen.

use flotilla_pgoutput::{Lsn, UnixMicros};
use flotilla_types::Timestamp;

/// A tick has 2^21 ns, which is about 2 ms. LSNs then stay positive as signed numbers until the year 2116.
const NANOSECOND_BITS: u32 = 21;
const ORDINAL_BITS: u32 = 22;
const END_ORDINAL: u64 = (1 << ORDINAL_BITS) - 1;
const COMMIT_ORDINAL: u64 = END_ORDINAL - 1;
/// PostgreSQL gives the lower transaction ids special meanings.
const FIRST_XID: u64 = 3;

/// An interval of commit timestamps. All its transactions are sent as one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tick(u64);

impl Tick {
    /// Returns the tick that contains `timestamp`.
    #[must_use]
    pub const fn of(timestamp: Timestamp) -> Self {
        Self(timestamp.wall >> NANOSECOND_BITS)
    }

    /// Returns the last tick that ends at or below `timestamp`.
    #[must_use]
    pub fn completed_at(timestamp: Timestamp) -> Self {
        let tick = Self::of(timestamp);
        if tick.end() <= timestamp { tick } else { tick.previous() }
    }

    /// Returns the last tick that ends at or below `lsn`. A client at that position needs all later ticks whole.
    #[must_use]
    pub const fn completed_by(lsn: Lsn) -> Self {
        Self(lsn.0.saturating_add(1) >> ORDINAL_BITS).previous()
    }

    pub(crate) const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the tick that lies halfway to `later`, rounded up.
    pub(crate) const fn halfway_to(self, later: Self) -> Self {
        Self(self.0 + (later.0 - self.0).div_ceil(2))
    }

    /// Returns the last timestamp of the tick.
    #[must_use]
    pub fn end(self) -> Timestamp {
        Timestamp::from_wall((self.0 + 1) << NANOSECOND_BITS).prev()
    }

    /// Returns the LSN of the change with this number, or of `Begin` for zero. Beyond four million changes the LSNs
    /// repeat, so a client that resumes within the tick may get some changes twice.
    pub(crate) const fn change_lsn(self, number: u64) -> Lsn {
        self.lsn(if number == 0 { 0 } else { 1 + (number - 1) % (COMMIT_ORDINAL - 1) })
    }

    /// Returns the highest LSN from which a stream still includes this tick.
    #[must_use]
    pub const fn commit_lsn(self) -> Lsn {
        self.lsn(COMMIT_ORDINAL)
    }

    /// Returns the position of a client that has this tick.
    #[must_use]
    pub const fn end_lsn(self) -> Lsn {
        self.lsn(END_ORDINAL)
    }

    const fn lsn(self, ordinal: u64) -> Lsn {
        Lsn(self.0 << ORDINAL_BITS | ordinal)
    }

    pub(crate) const fn xid(self) -> u32 {
        (FIRST_XID + self.0 % ((1 << u32::BITS) - FIRST_XID)) as u32
    }

    pub(crate) fn commit_time(self) -> UnixMicros {
        micros(self.end())
    }
}

pub(crate) const fn micros(timestamp: Timestamp) -> UnixMicros {
    UnixMicros((timestamp.wall / 1000).cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_tick_completes_it() {
        let tick = Tick::of(Timestamp::from_wall(1_800_000_000_000_000_000));
        assert_eq!((Tick::completed_at(tick.end()), Tick::completed_by(tick.end_lsn())), (tick, tick));
        assert_eq!(Tick::completed_at(tick.end().prev()), tick.previous());
        assert_eq!(Tick::of(tick.end().next()).previous(), tick);
        for lsn in [tick.change_lsn(0), tick.change_lsn(1), tick.change_lsn(u64::MAX), tick.commit_lsn()] {
            assert_eq!(Tick::completed_by(lsn), tick.previous(), "{lsn}");
        }
        assert_eq!(Tick::completed_by(Lsn(0)), Tick(0));
    }

    #[test]
    fn ordinals_of_changes_wrap_before_that_of_the_commit() {
        let lsns = [COMMIT_ORDINAL - 1, COMMIT_ORDINAL].map(|number| Tick(0).change_lsn(number));
        assert_eq!(lsns, [Lsn(COMMIT_ORDINAL - 1), Lsn(1)]);
    }
}
