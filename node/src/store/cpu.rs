//! Measures how much more CPU time the process could get, for the placement driver.
//!
//! That is the lesser of two amounts: the idle time of the cores on which it may run, and what is left of its quota.
//! Both count the other processes that share them, so that nodes on the same cores report the same figure.

use std::fs::read_to_string;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::thread::{CpuSet, sched_getaffinity};
use rustix::time::{ClockId, clock_gettime};

/// The kernel counts idle time in ticks, so a shorter measurement would be imprecise.
const INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The latest sample of this process, and the result for the interval that it has ended.
static LATEST: Mutex<Option<(Sample, Option<u32>)>> = Mutex::new(None);

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    idle_seconds: f64,
    used_seconds: f64,
}

/// Returns the part of `cpus` cores that was unused since the previous call, in percent. Returns `None` from the first
/// call, and if the kernel does not provide the figures.
pub(super) fn spare_percent(cpus: u32) -> Option<u32> {
    let mut latest = LATEST.lock();
    if latest.is_none_or(|(sample, _)| sample.at.elapsed() >= INTERVAL_MIN) {
        let sample = Sample::take()?;
        *latest = Some((sample, latest.map(|(previous, _)| sample.spare_percent_since(previous, cpus))));
    }
    latest.and_then(|(_, percent)| percent)
}

impl Sample {
    fn take() -> Option<Self> {
        let idle = idle_ticks(&read_to_string("/proc/stat").ok()?, &sched_getaffinity(None).ok()?)?;
        let own = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).ok();
        let used_seconds = container_usage().or_else(own)?.as_secs_f64();
        Some(Self { at: Instant::now(), idle_seconds: idle as f64 / procfs::ticks_per_second() as f64, used_seconds })
    }

    fn spare_percent_since(self, previous: Self, cpus: u32) -> u32 {
        let quota = (self.at - previous.at).as_secs_f64() * f64::from(cpus);
        let spare =
            (self.idle_seconds - previous.idle_seconds).min(quota - (self.used_seconds - previous.used_seconds));
        (100.0 * spare / quota).clamp(0.0, 100.0) as u32
    }
}

/// Sums the columns `idle` and `iowait` of `cores` in the text of /proc/stat. Returns `None` if it lists none of them.
fn idle_ticks(stat: &str, cores: &CpuSet) -> Option<u64> {
    let of_core = |line: &str| -> Option<u64> {
        let (core, columns) = line.strip_prefix("cpu")?.split_once(' ')?;
        core.parse::<usize>().ok().filter(|core| *core < CpuSet::MAX_CPU && cores.is_set(*core))?;
        columns.split_whitespace().skip(3).take(2).map(|ticks| ticks.parse::<u64>().ok()).sum()
    };
    stat.lines().filter_map(of_core).reduce(u64::saturating_add)
}

/// Returns the CPU time of all processes of the container, if that has a quota (cgroup v2).
fn container_usage() -> Option<Duration> {
    read_to_string("/sys/fs/cgroup/cpu.max").ok().filter(|quota| !quota.starts_with("max"))?;
    let stat = read_to_string("/sys/fs/cgroup/cpu.stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("usage_usec "))?.parse().ok().map(Duration::from_micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_permitted_cores_count() {
        let stat = "cpu  9 9 9 900 90 9\ncpu0 1 1 1 100 10 1\ncpu2 8 8 8 800 80 8\nintr 5 0 0 0 0 0\n";
        let mut cores = CpuSet::new();
        assert_eq!(idle_ticks(stat, &cores), None);
        cores.set(2);
        assert_eq!(idle_ticks(stat, &cores), Some(880));
    }

    #[test]
    fn spare_time_is_limited_by_other_processes_and_by_the_quota() {
        let first = Sample { at: Instant::now(), idle_seconds: 0.0, used_seconds: 0.0 };
        let at = first.at + Duration::from_secs(1);
        let spare =
            |idle_seconds, used_seconds| Sample { at, idle_seconds, used_seconds }.spare_percent_since(first, 2);
        assert_eq!([spare(1.0, 0.5), spare(0.0, 0.1), spare(60.0, 1.5), spare(60.0, 2.1)], [50, 0, 25, 0]);
    }
}
