//! Limits the speed of a job according to the cluster settings `backup.*`.
//!
//! A fixed rate cannot know how busy the cluster is. A backup therefore also pauses after each read, in proportion to
//! the time that the read took. Foreground traffic makes these reads slower, because the read pool runs scans at a low
//! CPU priority, and the pauses then grow with them.

use std::time::Duration;

use flotilla_system::settings::{self, ClusterSettings};
use parking_lot::Mutex;

use crate::Result;
use crate::environment::Environment;

/// A read that takes longer has probably waited for a lock or an election, which says nothing about the load.
const READ_TIME_MAX: Duration = Duration::from_millis(500);

/// The limits that the concurrent workers of one job share.
pub(crate) struct Throttle<'a> {
    env: &'a Environment,
    limits: Mutex<Limits>,
}

struct Limits {
    settings: ClusterSettings,
    /// The time by which `backup.max_rate` allows all bytes so far.
    rate_allows_at: Duration,
}

impl Limits {
    fn pause(&mut self, bytes: usize, read_time: Duration, now: Duration) -> Duration {
        let seconds = bytes as f64 / self.settings.backup_max_rate.0.max(1) as f64;
        self.rate_allows_at = self.rate_allows_at.max(now - read_time) + Duration::from_secs_f64(seconds);
        let percent = self.settings.backup_duty_cycle.clamp(1, 100);
        (read_time.min(READ_TIME_MAX) * (100 - percent) / percent).max(self.rate_allows_at.saturating_sub(now))
    }
}

impl<'a> Throttle<'a> {
    pub(crate) async fn new(env: &'a Environment) -> Result<Self> {
        let settings = settings::read(&env.router, env.deadline()).await?;
        Ok(Self { env, limits: Mutex::new(Limits { settings, rate_allows_at: Duration::ZERO }) })
    }

    pub(crate) fn settings(&self) -> ClusterSettings {
        self.limits.lock().settings
    }

    pub(crate) async fn reload_settings(&self) -> Result<()> {
        let settings = settings::read(&self.env.router, self.env.deadline()).await?;
        self.limits.lock().settings = settings;
        Ok(())
    }

    /// Pauses a worker for `bytes` of data, which took `read_time` to read from the cluster.
    pub(crate) async fn pause(&self, bytes: usize, read_time: Duration) {
        let pause = self.limits.lock().pause(bytes, read_time, self.env.mono());
        self.env.router.clock().sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use bytesize::ByteSize;

    use super::*;

    #[test]
    fn pause_follows_the_stricter_of_rate_and_duty_cycle() {
        let settings = ClusterSettings { backup_max_rate: ByteSize(1000), backup_duty_cycle: 25, ..Default::default() };
        let (mut limits, ms) = (Limits { settings, rate_allows_at: Duration::ZERO }, Duration::from_millis);
        assert_eq!(limits.pause(1, ms(10), ms(1000)), ms(30));
        assert_eq!(limits.pause(1, ms(100), ms(2000)), ms(300), "a slower cluster gets longer pauses");
        assert_eq!(limits.pause(1, ms(9000), ms(20_000)), ms(1500), "an outage does not");
        assert_eq!(limits.pause(500, ms(0), ms(30_000)), ms(500), "idle time is not saved up");
        assert_eq!(limits.pause(500, ms(0), ms(30_000)), ms(1000), "workers share the rate");
    }
}
