//! Limits the speed of a node's backups and restores according to the cluster settings `backup.*`.
//!
//! A fixed rate cannot know how busy the cluster is. A backup therefore also pauses after each read, in proportion to
//! the time that the read took. Foreground traffic makes these reads slower, because the read pool runs scans at a low
//! CPU priority, and the pauses then grow with them.

use std::time::Duration;

use flotilla_system::settings::ClusterSettings;
use flotilla_types::RateLimiter;
use parking_lot::Mutex;

/// A read that takes longer has probably waited for a lock or an election, which says nothing about the load.
const READ_TIME_MAX: Duration = Duration::from_millis(500);

/// The limits that all workers of one node share.
#[derive(Default)]
pub(super) struct Throttle(Mutex<Limits>);

#[derive(Default)]
struct Limits {
    settings: ClusterSettings,
    /// Enforces `backup.max_rate`.
    rate: RateLimiter,
}

impl Throttle {
    pub(super) fn configure(&self, settings: ClusterSettings) {
        self.0.lock().settings = settings;
    }

    /// Returns how long a worker must pause for `bytes` of data, which took `read_time` to read until `now`.
    pub(super) fn pause(&self, bytes: usize, read_time: Duration, now: Duration) -> Duration {
        let Limits { settings, rate } = &mut *self.0.lock();
        let delay = rate.charge(RateLimiter::cost(bytes as u64, settings.backup_max_rate.0), read_time, now);
        let percent = settings.backup_duty_cycle.clamp(1, 100);
        (read_time.min(READ_TIME_MAX) * (100 - percent) / percent).max(delay)
    }
}

#[cfg(test)]
mod tests {
    use bytesize::ByteSize;

    use super::*;

    #[test]
    fn pause_follows_the_stricter_of_rate_and_duty_cycle() {
        let settings = ClusterSettings { backup_max_rate: ByteSize(1000), backup_duty_cycle: 25, ..Default::default() };
        let (limits, ms) = (Throttle::default(), Duration::from_millis);
        limits.configure(settings);
        assert_eq!(limits.pause(1, ms(10), ms(1000)), ms(30));
        assert_eq!(limits.pause(1, ms(100), ms(2000)), ms(300), "a slower cluster gets longer pauses");
        assert_eq!(limits.pause(1, ms(9000), ms(20_000)), ms(1500), "an outage does not");
        assert_eq!(limits.pause(500, ms(0), ms(30_000)), ms(500), "idle time is not saved up");
        assert_eq!(limits.pause(500, ms(0), ms(30_000)), ms(1000), "workers share the rate");
    }
}
