//! The type `timetz`.

use std::cmp::Ordering;

use super::{DAY, SECOND, TimeZone};

/// A time of day with a fixed offset from UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TimeWithZone {
    /// Microseconds since local midnight, up to and including 24:00.
    pub micros: i64,
    /// Seconds east of UTC.
    pub offset: i32,
}

impl TimeWithZone {
    /// The bound on the magnitude of an offset, in seconds.
    const OFFSET_LIMIT: u32 = 16 * 3600;

    /// Returns the value for a time and an offset in seconds, or `None` if either is out of range.
    pub(crate) fn checked(micros: i64, offset: i64) -> Option<Self> {
        let offset = i32::try_from(offset).ok().filter(|offset| offset.unsigned_abs() < Self::OFFSET_LIMIT)?;
        (0..=DAY).contains(&micros).then_some(Self { micros, offset })
    }

    /// Returns the offset that `zone` has at a time of the day `days`, with that time.
    pub(super) fn in_zone(micros: i64, days: i64, zone: &TimeZone) -> Option<Self> {
        Self::checked(micros, zone.offset_at_local(super::Local { days, time: micros }))
    }

    /// Returns the microseconds since midnight in UTC, which are negative or exceed a day if the date differs there.
    pub fn utc_micros(self) -> i64 {
        self.micros - i64::from(self.offset) * SECOND
    }
}

/// Values that denote the same instant with different offsets are not equal. The more eastern one sorts first.
impl Ord for TimeWithZone {
    fn cmp(&self, other: &Self) -> Ordering {
        self.utc_micros().cmp(&other.utc_micros()).then(other.offset.cmp(&self.offset))
    }
}

impl PartialOrd for TimeWithZone {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
