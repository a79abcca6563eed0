//! Collects server statistics from the nodes' Prometheus endpoints and from /proc.
//!
//! Costs are computed as the difference between two [`MetricsSnapshot`]s. Counters are compared node by node, so a
//! counter that a restart has reset gives `None` instead of a wrong difference.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_client::{Connector, Security};
use procfs::process::{Process, Stat, Status, all_processes};
use procfs::{CurrentSI, KernelStats, ProcError, ProcResult};
use prometheus_parse::{Labels, Scrape, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::args::ClusterArgs;
use crate::error::ScrapeError;

/// Timeout for fetching one node's metrics.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of bytes to read from a metrics endpoint.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// The scalar samples of one node, by metric name. Histogram buckets and summary quantiles are dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeMetrics(BTreeMap<String, Vec<(Labels, f64)>>);

impl NodeMetrics {
    /// Parses the Prometheus text format.
    fn parse(text: &str) -> std::io::Result<Self> {
        let mut metrics = Self::default();
        for sample in Scrape::parse(text.lines().map(|line| Ok(line.to_owned())))?.samples {
            if let Value::Counter(value) | Value::Gauge(value) | Value::Untyped(value) = sample.value {
                metrics.0.entry(sample.metric).or_default().push((sample.labels, value));
            }
        }
        Ok(metrics)
    }

    /// Returns the sum of all series of a metric, or `None` if the node does not export it.
    pub(crate) fn get(&self, name: &str) -> Option<f64> {
        self.series(name).map(|(_, value)| *value).reduce(|sum, value| sum + value)
    }

    fn series(&self, name: &str) -> impl Iterator<Item = &(Labels, f64)> {
        self.0.get(name).into_iter().flatten()
    }

    fn value(&self, name: &str, labels: &Labels) -> Option<f64> {
        self.series(name).find(|(candidate, _)| candidate == labels).map(|(_, value)| *value)
    }
}

/// The statistics of all nodes at one point in time.
#[derive(Debug, Clone, Default)]
pub(crate) struct MetricsSnapshot {
    /// User and system CPU time of all nodes. `None` if their process ids are unknown.
    pub(crate) cpu_seconds: Option<f64>,
    /// The context switches of all running threads of the nodes. `None` if their process ids are unknown.
    pub(crate) context_switches: Option<f64>,
    /// Busy time of all CPUs of this machine, including steal time. `None` if the nodes may run elsewhere.
    pub(crate) machine_cpu_seconds: Option<f64>,
    /// The highest peak resident set size of any node.
    pub(crate) peak_memory_bytes: Option<f64>,
    /// The samples of each node. They are kept separate because a sum could hide the counter reset of a restarted node.
    pub(crate) metrics: Vec<NodeMetrics>,
}

impl MetricsSnapshot {
    /// Reads all metrics endpoints and processes that `cluster` lists. Fails if any of them is unavailable.
    pub(crate) async fn take(cluster: &ClusterArgs) -> Result<Self, ScrapeError> {
        let mut snapshot = Self::default();
        for address in &cluster.http {
            let text = match tokio::time::timeout(TIMEOUT, fetch(address, cluster)).await {
                Ok(text) => text.map_err(|error| ScrapeError::Http(address.clone(), error))?,
                Err(_) => return Err(ScrapeError::Timeout(address.clone())),
            };
            // Parse on another thread. The clients may share this one, and blocking them would inflate their latencies.
            let parsed = tokio::task::spawn_blocking(move || NodeMetrics::parse(&text)).await;
            let parsed = parsed.unwrap_or_else(|error| Err(error.into()));
            snapshot.metrics.push(parsed.map_err(|error| ScrapeError::Http(address.clone(), error))?);
        }
        // The nodes are known to run on this machine only if their process ids were given.
        snapshot.machine_cpu_seconds = machine_cpu().ok().filter(|_| !cluster.server_pids.is_empty());
        if !cluster.server_pids.is_empty() {
            snapshot.cpu_seconds = Some(total_cpu(&cluster.server_pids)?);
            snapshot.context_switches = cluster.server_pids.iter().map(|pid| context_switches(*pid)).sum();
        }
        snapshot.peak_memory_bytes =
            cluster.server_pids.iter().filter_map(|pid| memory(*pid, |status| status.vmhwm).ok()).reduce(f64::max);
        Ok(snapshot)
    }

    /// Returns the average number of cores that other processes used since `before`, `seconds` ago. `own` is the CPU
    /// time of this process over that interval, in seconds. Returns `None` if the nodes may run elsewhere.
    pub(crate) fn other_cores(&self, before: &Self, own: f64, seconds: f64) -> Option<f64> {
        let busy = self.machine_cpu_seconds? - before.machine_cpu_seconds?;
        Some(((busy - self.cpu_since(before)? - own) / seconds).max(0.0))
    }

    /// Returns the CPU seconds that all nodes used since `before`, from /proc if possible and otherwise from their
    /// metrics. Returns `None` if neither is available or the metric was reset.
    pub(crate) fn cpu_since(&self, before: &Self) -> Option<f64> {
        let processes = self.cpu_seconds.zip(before.cpu_seconds).map(|(now, was)| now - was);
        processes.or_else(|| self.increase(before, "process_cpu_seconds_total"))
    }

    /// Sums a metric over all its series and all nodes. Returns `None` if no node exports it.
    pub(crate) fn total(&self, name: &str) -> Option<f64> {
        self.metrics.iter().filter_map(|node| node.get(name)).reduce(|sum, value| sum + value)
    }

    /// Returns the increase of a counter since `before`, summed over all nodes. Returns `None` if no node
    /// exports it or it was reset on any node.
    pub(crate) fn increase(&self, before: &Self, name: &str) -> Option<f64> {
        self.increase_where(before, name, |_| true)
    }

    /// Returns the increase like [`Self::increase`], summed over all series of the counter whose labels match `filter`.
    pub(crate) fn increase_where(&self, before: &Self, name: &str, filter: impl Fn(&Labels) -> bool) -> Option<f64> {
        let mut total = None;
        for (new, old) in self.metrics.iter().zip(&before.metrics) {
            let mut old_series = old.series(name).filter(|(labels, _)| filter(labels));
            if old_series.any(|(labels, was)| new.value(name, labels).is_none_or(|now| now < *was)) {
                return None;
            }
            for (labels, now) in new.series(name).filter(|(labels, _)| filter(labels)) {
                *total.get_or_insert(0.0) += now - old.value(name, labels).unwrap_or(0.0);
            }
        }
        total
    }
}

/// Returns the total CPU time of `processes`, in seconds.
pub(crate) fn total_cpu(processes: &[u32]) -> Result<f64, ScrapeError> {
    processes.iter().copied().map(process_cpu).sum()
}

/// Returns the user and system CPU time of a process, in seconds.
pub(crate) fn process_cpu(pid: u32) -> Result<f64, ScrapeError> {
    let stat = read_process(pid, Process::stat)?;
    Ok(ticks_to_seconds(stat.utime + stat.stime))
}

/// Returns the voluntary and involuntary context switches of the running threads of a process, or `None` if it has
/// exited.
fn context_switches(pid: u32) -> Option<f64> {
    Some(read_process(pid, switches_by_thread).ok()?.values().sum::<u64>() as f64)
}

/// Returns the total CPU time of `processes` and of their children, both running and exited, in seconds. PostgreSQL
/// does its work in child processes. This reads all of /proc, which is too slow to do during a measurement.
pub(crate) fn total_cpu_with_children(processes: &[u32]) -> Result<f64, ScrapeError> {
    let exited = |stat: &Stat| (stat.cutime + stat.cstime).cast_unsigned();
    let with_children = |parent: &Process| loop {
        let before = parent.stat()?;
        let children = all_processes()?.flatten().flat_map(|child| child.stat()).filter(|stat| stat.ppid == parent.pid);
        let running: u64 = children.map(|stat| stat.utime + stat.stime).sum();
        // A child that was reaped during the scan would be counted twice or not at all.
        if exited(&parent.stat()?) == exited(&before) {
            return Ok(ticks_to_seconds(before.utime + before.stime + exited(&before) + running));
        }
    };
    processes.iter().map(|pid| read_process(*pid, with_children)).sum()
}

/// Returns the voluntary and involuntary context switches of each thread of `processes` and of their children, by
/// thread id. Threads that have exited are missing.
pub(crate) fn context_switches_with_children(processes: &[u32]) -> BTreeMap<i32, u64> {
    let is_selected = |stat: Stat| [stat.pid, stat.ppid].iter().any(|pid| processes.contains(&pid.cast_unsigned()));
    let all = all_processes().into_iter().flatten().flatten();
    let selected = all.filter(|process| process.stat().is_ok_and(is_selected));
    selected.flat_map(|process| switches_by_thread(&process).unwrap_or_default()).collect()
}

fn switches_by_thread(process: &Process) -> ProcResult<BTreeMap<i32, u64>> {
    let threads = process.tasks()?.flatten().filter_map(|thread| {
        let status = thread.status().ok()?;
        Some((thread.tid, status.voluntary_ctxt_switches? + status.nonvoluntary_ctxt_switches?))
    });
    Ok(threads.collect())
}

/// Returns whether any thread of a process is in uninterruptible sleep, which normally means disk I/O. Returns `false`
/// if the process has exited.
pub(crate) fn waits_for_disk(pid: u32) -> bool {
    let Ok(threads) = read_process(pid, Process::tasks) else { return false };
    threads.flatten().any(|thread| thread.stat().is_ok_and(|stat| stat.state == 'D'))
}

/// Returns the resident set size of a process, in bytes.
pub(crate) fn resident_memory(process: u32) -> Result<f64, ScrapeError> {
    memory(process, |status| status.vmrss)
}

/// Returns the resident anonymous memory of a process, in bytes. This excludes the executable, which is paged in
/// gradually.
pub(crate) fn anonymous_memory(process: u32) -> Result<f64, ScrapeError> {
    memory(process, |status| status.rssanon)
}

/// Reads a KiB-valued field of `/proc/<pid>/status` and returns it in bytes.
fn memory(pid: u32, field: fn(&Status) -> Option<u64>) -> Result<f64, ScrapeError> {
    let kib = read_process(pid, |process| field(&process.status()?).ok_or(ProcError::Incomplete(None)))?;
    Ok(kib as f64 * 1024.0)
}

fn read_process<T>(pid: u32, read: impl FnOnce(&Process) -> ProcResult<T>) -> Result<T, ScrapeError> {
    Process::new(pid.cast_signed()).and_then(|process| read(&process)).map_err(|error| ScrapeError::Process(pid, error))
}

/// Returns the busy time of all CPUs since boot, in seconds.
fn machine_cpu() -> ProcResult<f64> {
    let cpu = KernelStats::current()?.total;
    let interrupts_and_steal: u64 = [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum();
    Ok(ticks_to_seconds(cpu.user + cpu.nice + cpu.system + interrupts_and_steal))
}

fn ticks_to_seconds(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}

/// Fetches `/metrics`. With HTTP/1.0 the body is not chunked and ends when the connection closes.
async fn fetch(address: &str, cluster: &ClusterArgs) -> std::io::Result<String> {
    let mut security = cluster.security.options().map_err(std::io::Error::other)?.security;
    // A user who logs in with a password has no certificate, so use that of the built-in monitoring user.
    if let Security::Tls { user: user @ None, .. } = &mut security {
        *user = Some("metrics".to_owned());
    }
    let connector = Connector::for_http(&security, TIMEOUT).await.map_err(std::io::Error::other)?;
    let mut stream = connector.connect(address).await.map_err(std::io::Error::other)?;
    stream.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split_whitespace().nth(1) == Some("200") => Ok(body.to_owned()),
        _ => Err(std::io::Error::other(response.lines().next().unwrap_or("empty response").to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(text: &str) -> MetricsSnapshot {
        let metrics = NodeMetrics::parse(text).unwrap();
        MetricsSnapshot { metrics: vec![metrics], ..MetricsSnapshot::default() }
    }

    #[test]
    fn increase_is_summed_over_matching_series() {
        let before = snapshot("# TYPE a counter\na 1\nb_sum{step=\"queue\",store=\"1\"} 2\n");
        let after = snapshot(
            "a 4.5\nb_sum{step=\"queue\",store=\"1\"} 3\nb_sum{step=\"queue\",store=\"2\"} 5\n\
             b_sum{step=\"apply\"} 9\n",
        );
        let queue = |labels: &Labels| labels.get("step") == Some("queue");
        assert_eq!(after.increase(&before, "a"), Some(3.5));
        assert_eq!(after.increase(&before, "c"), None);
        assert_eq!(after.increase_where(&before, "b_sum", queue), Some(6.0));
        assert_eq!(after.increase_where(&before, "b", queue), None);
    }

    #[test]
    fn histogram_sum_and_count_are_kept() {
        let histogram = snapshot("# TYPE h histogram\nh_bucket{le=\"+Inf\"} 4\nh_sum 0.5\nh_count 4\n");
        assert_eq!((histogram.total("h_sum"), histogram.total("h_count")), (Some(0.5), Some(4.0)));
    }

    #[test]
    fn reads_cpu_and_memory_of_this_process() {
        assert!(memory(std::process::id(), |status| status.vmhwm).unwrap() > 1e6);
        assert!(process_cpu(std::process::id()).unwrap() >= 0.0);
        assert!(process_cpu(0).is_err());
        assert!(context_switches_with_children(&[std::process::id()]).contains_key(&std::process::id().cast_signed()));
        std::thread::sleep(Duration::from_millis(1));
        assert!(context_switches(std::process::id()).unwrap() >= 1.0);
    }
}
