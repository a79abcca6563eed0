//! The parts of the node's clock that every request reads and changes. They take no lock.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use flotilla_types::{Timestamp, nanoseconds};
use portable_atomic::AtomicU128;

/// While the wall clock is behind, physical time advances at the speed of the monotonic clock divided by this.
const SLOWDOWN: u64 = 4;

/// A timestamp that threads share. The default is [`Timestamp::ZERO`].
#[derive(Debug, Default)]
pub(super) struct AtomicTimestamp(AtomicU128);

/// Returns a number that is ordered like the timestamp.
fn pack(at: Timestamp) -> u128 {
    (u128::from(at.wall) << 64) | u128::from(at.logical)
}

impl AtomicTimestamp {
    pub(super) fn get(&self) -> Timestamp {
        let packed = self.0.load(SeqCst);
        Timestamp { wall: (packed >> 64) as u64, logical: packed as u32 }
    }

    pub(super) fn set(&self, at: Timestamp) {
        self.0.store(pack(at), SeqCst);
    }

    pub(super) fn raise(&self, at: Timestamp) {
        self.0.fetch_max(pack(at), SeqCst);
    }

    /// Sets the timestamp to `new` if it is still `old`. Returns whether it was.
    pub(super) fn replace(&self, old: Timestamp, new: Timestamp) -> bool {
        self.0.compare_exchange(pack(old), pack(new), SeqCst, SeqCst).is_ok()
    }
}

/// The physical component of the HLC. It never steps back within a process. It also never stops, because leases and
/// store support would then never expire: once a reading has found the wall clock behind it, it advances at a quarter
/// of real speed.
#[derive(Debug, Default)]
pub(super) struct PhysicalTime {
    /// The highest result so far, in nanoseconds.
    latest: AtomicU64,
    /// While the wall clock is behind, the time is this plus a quarter of the monotonic time. In nanoseconds.
    base: AtomicU64,
}

impl PhysicalTime {
    /// Returns the time since the Unix epoch. Reads the monotonic clock only if the wall clock has not advanced.
    pub(super) fn read(&self, wall: impl FnOnce() -> Duration, mono: impl FnOnce() -> Duration) -> Duration {
        // This must precede `mono`. A pause between the two would otherwise put `base` ahead of the real time.
        let latest = self.latest.load(SeqCst);
        let mut time = nanoseconds(wall());
        if time <= latest {
            let slow = nanoseconds(mono()) / SLOWDOWN;
            let base = latest.saturating_sub(slow);
            time = self.base.fetch_max(base, SeqCst).max(base) + slow;
        }
        Duration::from_nanos(self.latest.fetch_max(time, SeqCst).max(time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn physical_time_advances_while_the_wall_clock_is_behind() {
        let time = PhysicalTime::default();
        let physical = |wall, mono| time.read(|| Duration::from_secs(wall), || Duration::from_secs(mono)).as_secs();
        assert_eq!(physical(5000, 10), 5000);
        assert_eq!(physical(5010, 20), 5010);
        assert_eq!(physical(4010, 20), 5010, "a step back by 1000 seconds");
        let pause_after_reading = || {
            assert_eq!(physical(4022, 32), 5013);
            Duration::from_secs(20)
        };
        let stale = time.read(|| Duration::from_secs(4010), pause_after_reading);
        assert_eq!(stale.as_secs(), 5013, "a stale reading has no effect");
        assert_eq!(physical(5010, 1020), 5260);
        assert_eq!(physical(5422, 1432), 5422, "the wall clock has caught up");
        assert_eq!([physical(422, 1432), physical(430, 1440)], [5422, 5424], "another step back");
    }
}
