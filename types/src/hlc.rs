//! Hybrid logical clocks (Kulkarni et al., "Logical Physical Clocks", 2014) with a durable upper bound.
//!
//! A store persists an upper bound for its clock ahead of time and never exposes a reading above it. After a restart
//! the clock resumes from that bound, so readings stay monotonic even if the system clock has stepped back. The caller
//! supplies physical time and persists the bound.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A hybrid logical clock timestamp, ordered by wall time and then by logical counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Timestamp {
    /// Physical time in nanoseconds since the Unix epoch.
    pub wall: u64,
    /// A counter that orders timestamps with the same wall time.
    pub logical: u32,
}

impl Timestamp {
    /// The lowest timestamp.
    pub const ZERO: Self = Self { wall: 0, logical: 0 };
    /// The highest timestamp.
    pub const MAX: Self = Self { wall: u64::MAX, logical: u32::MAX };

    /// Returns the timestamp with the given wall time, in nanoseconds, and a logical counter of zero.
    #[must_use]
    pub const fn from_wall(wall: u64) -> Self {
        Self { wall, logical: 0 }
    }

    /// Returns the smallest timestamp greater than this one. Saturates at [`Self::MAX`].
    #[must_use]
    pub const fn next(self) -> Self {
        match (self.logical.checked_add(1), self.wall.checked_add(1)) {
            (Some(logical), _) => Self { wall: self.wall, logical },
            (None, Some(wall)) => Self { wall, logical: 0 },
            (None, None) => Self::MAX,
        }
    }

    /// Returns the largest timestamp less than this one. Saturates at [`Self::ZERO`].
    #[must_use]
    pub const fn prev(self) -> Self {
        match (self.logical.checked_sub(1), self.wall.checked_sub(1)) {
            (Some(logical), _) => Self { wall: self.wall, logical },
            (None, Some(wall)) => Self { wall, logical: u32::MAX },
            (None, None) => Self::ZERO,
        }
    }

    /// Adds `by` to the wall time, saturating. The logical counter is unchanged.
    #[must_use]
    pub fn plus(self, by: Duration) -> Self {
        Self { wall: self.wall.saturating_add(nanoseconds(by)), logical: self.logical }
    }

    /// Subtracts `by` from the wall time, saturating. The logical counter is unchanged.
    #[must_use]
    pub fn minus(self, by: Duration) -> Self {
        Self { wall: self.wall.saturating_sub(nanoseconds(by)), logical: self.logical }
    }

    /// Returns the wall time elapsed since `earlier`, or zero if `earlier` is later than this timestamp.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.wall.saturating_sub(earlier.wall))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:09},{}", self.wall / 1_000_000_000, self.wall % 1_000_000_000, self.logical)
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A string could not be parsed as a [`Timestamp`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "'{0}' is not a timestamp: expected SECONDS.NANOSECONDS,LOGICAL with nine digits after the point, such as \
     1790000000.000000000,0"
)]
pub struct TimestampError(String);

impl FromStr for Timestamp {
    type Err = TimestampError;

    /// Parses the `Display` format, `SECONDS.NANOSECONDS,LOGICAL`, with exactly nine digits of nanoseconds.
    fn from_str(text: &str) -> Result<Self, TimestampError> {
        let read = || {
            let (wall, logical) = text.split_once(',')?;
            let (seconds, nanoseconds) = wall.split_once('.').filter(|(_, digits)| digits.len() == 9)?;
            let seconds = seconds.parse::<u64>().ok()?.checked_mul(1_000_000_000)?;
            let wall = seconds.checked_add(nanoseconds.parse::<u32>().ok()?.into())?;
            Some(Self { wall, logical: logical.parse().ok()? })
        };
        read().ok_or_else(|| TimestampError(text.to_owned()))
    }
}

/// An error from reading or forwarding an [`Hlc`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ClockError {
    /// A peer's clock is ahead of local physical time by more than the maximum offset (docs/design/leases.md, 1.2).
    #[error("a peer's clock is {:?} ahead of this node's, more than the allowed {max_offset:?}", rounded(*.ahead))]
    Ahead {
        /// How far the peer's clock is ahead.
        ahead: Duration,
        /// The maximum clock offset.
        max_offset: Duration,
    },
    /// A reading exceeds the durable HLC upper bound, because the store has just started or its log disk is stalled
    /// (docs/design/leases.md, 1.3).
    #[error("the clock reading {reading} exceeds the durable HLC upper bound {bound}")]
    BeyondBound {
        /// The reading that exceeds the bound.
        reading: Timestamp,
        /// The durable HLC upper bound.
        bound: Timestamp,
    },
}

/// The hybrid logical clock of one store. The caller passes in physical time, as a duration since the Unix epoch.
///
/// Guarantees (docs/design/leases.md, 1.1 to 1.3):
/// - Each reading is strictly greater than every reading taken or received before.
/// - [`Self::now`] never returns a reading above the durable upper bound.
#[derive(Debug, Clone)]
pub struct Hlc {
    /// The highest reading taken or received so far.
    last: Timestamp,
    /// The durable upper bound.
    bound: Timestamp,
    max_offset: Duration,
}

impl Hlc {
    /// Creates a clock that resumes from `bound`, the last persisted upper bound. No timestamp that the store exposed
    /// before its restart exceeds that bound. Pass [`Timestamp::ZERO`] for a new store.
    #[must_use]
    pub const fn starting_at(bound: Timestamp, max_offset: Duration) -> Self {
        Self { last: bound, bound, max_offset }
    }

    /// Creates a clock from the results of [`Self::last`] and [`Self::bound`], for a caller that keeps them in atomics.
    #[must_use]
    pub const fn from_parts(last: Timestamp, bound: Timestamp, max_offset: Duration) -> Self {
        Self { last, bound, max_offset }
    }

    /// Returns the highest reading taken or received so far. It may exceed the upper bound.
    #[must_use]
    pub const fn last(&self) -> Timestamp {
        self.last
    }

    /// Raises the upper bound. Call this only after the new bound is durable.
    pub fn raise_bound(&mut self, bound: Timestamp) {
        self.bound = self.bound.max(bound);
    }

    /// Returns the durable upper bound.
    #[must_use]
    pub const fn bound(&self) -> Timestamp {
        self.bound
    }

    /// Returns the maximum offset allowed between any two clocks in the cluster.
    #[must_use]
    pub const fn max_offset(&self) -> Duration {
        self.max_offset
    }

    /// Advances the clock and returns a reading that is safe to send to other nodes or to persist.
    ///
    /// # Errors
    /// Returns [`ClockError::BeyondBound`] if the reading exceeds the durable upper bound. The clock still advances.
    pub fn now(&mut self, physical: Duration) -> Result<Timestamp, ClockError> {
        let reading = self.peek(physical);
        if reading > self.bound {
            return Err(ClockError::BeyondBound { reading, bound: self.bound });
        }
        Ok(reading)
    }

    /// Advances the clock and returns a reading without checking the upper bound. The reading is for internal use, such
    /// as choosing the next bound, and must not leave the store.
    pub fn peek(&mut self, physical: Duration) -> Timestamp {
        self.last = self.last.next().max(Timestamp::from_wall(nanoseconds(physical)));
        self.last
    }

    /// Forwards the clock to a reading received from another store. Call this before processing the message that
    /// carried the reading.
    ///
    /// # Errors
    /// - [`ClockError::Ahead`] if `remote` is more than the maximum offset ahead of `physical`. Drop the message.
    /// - [`ClockError::BeyondBound`] if `remote` exceeds the durable upper bound. Hold the message until the bound has
    ///   been raised.
    pub fn forward(&mut self, remote: Timestamp, physical: Duration) -> Result<(), ClockError> {
        let ahead = Duration::from_nanos(remote.wall.saturating_sub(nanoseconds(physical)));
        if ahead > self.max_offset {
            return Err(ClockError::Ahead { ahead, max_offset: self.max_offset });
        }
        if remote > self.bound {
            return Err(ClockError::BeyondBound { reading: remote, bound: self.bound });
        }
        self.last = self.last.max(remote);
        Ok(())
    }
}

/// Converts a duration to nanoseconds, saturating at `u64::MAX` (about 584 years).
#[must_use]
pub fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
#[must_use]
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Rounds a measured duration for a message: to milliseconds below a second, and to tenths of a second above.
#[must_use]
pub fn rounded(duration: Duration) -> Duration {
    let step_ms = if duration < Duration::from_secs(1) { 1 } else { 100 };
    let half_step = Duration::from_millis(step_ms) / 2;
    Duration::from_millis(milliseconds(duration.saturating_add(half_step)) / step_ms * step_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_rounded_for_messages() {
        let text = |micros| format!("{:?}", rounded(Duration::from_micros(micros)));
        assert_eq!([4_999_871, 1_749_000, 249_600, 1_400].map(text), ["5s", "1.7s", "250ms", "1ms"]);
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn timestamp_round_trips_through_text() {
        for at in [Timestamp::ZERO, Timestamp { wall: 1_790_000_000_000_000_007, logical: 3 }, Timestamp::MAX] {
            assert_eq!(at.to_string().parse(), Ok(at));
        }
        for bad in ["", "5", "5.0,0", "5.000000000", "5.00000000x,0", "99999999999.000000000,0", "1.000000000,-1"] {
            assert!(bad.parse::<Timestamp>().is_err(), "{bad}");
        }
    }

    #[test]
    fn readings_increase_when_physical_time_stalls_or_steps_back() {
        let mut clock = Hlc::starting_at(Timestamp::ZERO, SECOND);
        clock.raise_bound(Timestamp::MAX);
        let first = clock.now(10 * SECOND).unwrap();
        let second = clock.now(10 * SECOND).unwrap();
        let third = clock.now(9 * SECOND).unwrap();
        assert!(first < second && second < third);
    }

    #[test]
    fn now_fails_above_the_durable_bound() {
        let mut clock = Hlc::starting_at(Timestamp::ZERO, SECOND);
        clock.raise_bound(Timestamp::from_wall(5_000_000_000));
        assert!(clock.now(4 * SECOND).is_ok());
        assert!(matches!(clock.now(6 * SECOND), Err(ClockError::BeyondBound { .. })));
        clock.raise_bound(Timestamp::from_wall(8_000_000_000));
        assert!(clock.now(6 * SECOND).is_ok());
    }

    #[test]
    fn forward_is_limited_by_the_max_offset() {
        let mut clock = Hlc::starting_at(Timestamp::ZERO, SECOND);
        clock.raise_bound(Timestamp::MAX);
        let remote = Timestamp::from_wall(10_500_000_000);
        clock.forward(remote, 10 * SECOND).unwrap();
        assert!(clock.now(10 * SECOND).unwrap() > remote);
        let far = Timestamp::from_wall(12_000_000_000);
        assert!(matches!(clock.forward(far, 10 * SECOND), Err(ClockError::Ahead { .. })));
    }

    #[test]
    fn logical_overflow_carries_into_wall_time() {
        let edge = Timestamp { wall: 7, logical: u32::MAX };
        assert_eq!(edge.next(), Timestamp { wall: 8, logical: 0 });
        assert_eq!(Timestamp::MAX.next(), Timestamp::MAX);
    }
}
