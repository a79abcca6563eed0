//! The resource usage of the process, under the names that the official Prometheus clients use.

use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use procfs::process::Process;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::reference::Metric;

/// The time since the Unix epoch at which the process started. The kernel's value is not used, because it is relative
/// to the boot time, which changes when the wall clock is stepped. That would look like a restart.
pub(super) static STARTED_AT: LazyLock<Duration> = LazyLock::new(|| UNIX_EPOCH.elapsed().unwrap_or_default());

static ALLOCATIONS: OnceLock<fn() -> u64> = OnceLock::new();

/// Installs the source of the metric `flotilla_allocations_total`. `read` returns the number of allocations of all
/// threads so far. The binary must supply it, because the binary chooses the allocator.
pub fn count_allocations_with(read: fn() -> u64) {
    ALLOCATIONS.get_or_init(|| read);
}

/// Returns the number of allocations so far, or zero if [`count_allocations_with`] has not been called.
pub(super) fn allocations() -> u64 {
    ALLOCATIONS.get().map_or(0, |read| read())
}

/// Renders the metrics in the Prometheus text format, and omits those that cannot be read. They bypass the recorder,
/// whose counters cannot hold fractions of a second.
pub(super) fn render() -> String {
    let process = Process::myself().ok();
    let resident_pages = process.as_ref().and_then(|process| process.statm().ok()).map(|statm| statm.resident);
    let open_files = process.as_ref().and_then(|process| process.fd_count().ok());
    let samples = [
        ("process_cpu_seconds_total", Some(cpu_seconds())),
        ("process_resident_memory_bytes", resident_pages.map(|pages| (pages * procfs::page_size()) as f64)),
        ("process_open_fds", open_files.map(|count| count as f64)),
        ("process_max_fds", getrlimit(Resource::Nofile).current.map(|limit| limit as f64)),
        ("process_start_time_seconds", Some(STARTED_AT.as_secs_f64())),
    ];
    let render = |(name, value): (&str, Option<f64>)| {
        let (Metric { metric_type, help, .. }, value) = (Metric::named(name)?, value?);
        Some(format!("# HELP {name} {help}\n# TYPE {name} {}\n{name} {value}\n", metric_type.name()))
    };
    samples.into_iter().filter_map(render).collect()
}

/// Returns the user plus system CPU time of this process, in seconds.
pub(crate) fn cpu_seconds() -> f64 {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(used.tv_sec.unsigned_abs(), u32::try_from(used.tv_nsec).unwrap_or_default()).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observability::reference::METRICS;

    #[test]
    fn every_documented_process_metric_has_a_positive_value() {
        let text = render();
        for metric in METRICS.iter().filter(|metric| metric.name.starts_with("process_")) {
            let value = text.lines().find_map(|line| line.strip_prefix(metric.name)?.trim().parse::<f64>().ok());
            assert!(value.is_some_and(|value| value > 0.0), "{} in {text}", metric.name);
        }
    }
}
