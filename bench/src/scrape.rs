//! What the cluster says of itself: /metrics of its nodes, and /proc of its processes.

use std::collections::BTreeMap;
use std::time::Duration;

use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::args::ClusterArgs;

/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Larger answers are none of ours.
const ANSWER_BYTES_MAX: u64 = 64 << 20;
/// The kernel counts CPU time in hundredths of a second (USER_HZ) on all machines that we run on.
const TICKS_PER_SECOND: f64 = 100.0;

/// Why there are no figures.
#[derive(Debug, Error)]
pub(crate) enum ScrapeError {
    #[error("http://{0}/metrics: {1}")]
    Http(String, std::io::Error),
    #[error("http://{0}/metrics did not answer")]
    Silent(String),
    #[error("process {0}: {1}")]
    Process(u32, std::io::Error),
}

/// Figures of all nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reading {
    /// User and system time of the processes, if they were named.
    pub(crate) cpu_seconds: Option<f64>,
    /// What all processes of this machine used, and what its host took from it; `None` if the nodes may be elsewhere.
    pub(crate) machine_cpu_seconds: Option<f64>,
    /// The most memory that one of the processes ever had in use.
    pub(crate) peak_memory_bytes: Option<f64>,
    /// Of each node, by metric with its labels: one that was started again counts anew, which their sums may hide.
    pub(crate) metrics: Vec<BTreeMap<String, f64>>,
}

impl Reading {
    /// Reads all that was named.
    pub(crate) async fn take(cluster: &ClusterArgs) -> Result<Self, ScrapeError> {
        let mut reading = Self::default();
        for address in &cluster.http {
            let text = match tokio::time::timeout(TIMEOUT, fetch(address)).await {
                Ok(text) => text.map_err(|error| ScrapeError::Http(address.clone(), error))?,
                Err(_) => return Err(ScrapeError::Silent(address.clone())),
            };
            reading.metrics.push(parse(&text).map(|(name, value)| (name.to_owned(), value)).collect());
        }
        // Whose processes are named run here; of others nobody knows whether they do.
        reading.machine_cpu_seconds = machine_cpu().ok().filter(|_| !cluster.server_pids.is_empty());
        if !cluster.server_pids.is_empty() {
            reading.cpu_seconds = Some(cpu_of_all(&cluster.server_pids)?);
        }
        reading.peak_memory_bytes =
            cluster.server_pids.iter().filter_map(|pid| memory(*pid, "VmHWM:").ok()).reduce(f64::max);
        Ok(reading)
    }

    /// Cores of this machine that were busy with neither the nodes nor this harness, which used `own` seconds of CPU. `None` if the nodes
    /// may be elsewhere, or one has begun to count anew.
    pub(crate) fn other_cores(&self, before: &Self, own: f64, seconds: f64) -> Option<f64> {
        let busy = self.machine_cpu_seconds? - before.machine_cpu_seconds?;
        Some(((busy - self.cpu_since(before)? - own) / seconds).max(0.0))
    }

    /// CPU time that all nodes used since `before`, by /proc if their processes were named, else by their metrics. `None` if nobody
    /// tells it, or a node has begun to count anew.
    pub(crate) fn cpu_since(&self, before: &Self) -> Option<f64> {
        let processes = self.cpu_seconds.zip(before.cpu_seconds).map(|(now, was)| now - was);
        processes.or_else(|| self.growth(before, "process_cpu_seconds_total"))
    }

    /// A metric of all nodes together; `None` if nobody tells it.
    pub(crate) fn total(&self, name: &str) -> Option<f64> {
        self.metrics.iter().filter_map(|node| node.get(name).copied()).reduce(|sum, value| sum + value)
    }

    /// How much a metric grew since `before`; `None` if nobody tells it, or a node has begun to count anew.
    pub(crate) fn growth(&self, before: &Self, name: &str) -> Option<f64> {
        self.growth_where(before, |metric| metric == name)
    }

    /// How much all metrics of a name with a label grew, added up over their other labels.
    pub(crate) fn growth_of(&self, before: &Self, name: &str, label: &str) -> Option<f64> {
        self.growth_where(before, |metric| {
            metric.strip_prefix(name).is_some_and(|labels| labels.starts_with('{') && labels.contains(label))
        })
    }

    fn growth_where(&self, before: &Self, counts: impl Fn(&str) -> bool) -> Option<f64> {
        let mut grown = None;
        for (now, before) in self.metrics.iter().zip(&before.metrics) {
            if before.iter().any(|(name, was)| counts(name) && now.get(name).is_none_or(|now| now < was)) {
                return None;
            }
            for (name, now) in now.iter().filter(|(name, _)| counts(name)) {
                *grown.get_or_insert(0.0) += now - before.get(name).copied().unwrap_or(0.0);
            }
        }
        grown
    }
}

/// CPU time of processes, added up.
pub(crate) fn cpu_of_all(processes: &[u32]) -> Result<f64, ScrapeError> {
    processes.iter().map(|pid| cpu_of(&pid.to_string()).map_err(|error| ScrapeError::Process(*pid, error))).sum()
}

/// CPU time of a process, or of this one as "self".
pub(crate) fn cpu_of(process: &str) -> std::io::Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    // User and system time.
    let ticks: Vec<f64> = behind_name(&stat).skip(11).take(2).filter_map(|field| field.parse().ok()).collect();
    match ticks[..] {
        [user, system] => Ok((user + system) / TICKS_PER_SECOND),
        _ => Err(std::io::Error::other("its stat makes no sense")),
    }
}

/// Whether a thread of a process waits for a disk at this moment. What has ended waits for nothing.
pub(crate) fn waits_for_disk(process: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let mut stats = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    stats.any(|stat| behind_name(&stat).next() == Some("D"))
}

/// The fields of a stat from the state on. The name before them stands in parentheses and may hold anything.
fn behind_name(stat: &str) -> impl Iterator<Item = &str> {
    stat.rsplit_once(')').map_or("", |(_, behind)| behind).split_whitespace()
}

/// Bytes of memory that a process has in use.
pub(crate) fn memory_of(process: u32) -> Result<f64, ScrapeError> {
    memory(process, "VmRSS:")
}

/// The same without its program's code, of which more and more is read from the file.
pub(crate) fn own_memory_of(process: u32) -> Result<f64, ScrapeError> {
    memory(process, "RssAnon:")
}

/// A figure of a process's memory, in bytes.
fn memory(process: u32, name: &str) -> Result<f64, ScrapeError> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"));
    let status = status.map_err(|error| ScrapeError::Process(process, error))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB")?.parse().ok());
    kib.map(|kib: f64| kib * 1024.0)
        .ok_or_else(|| ScrapeError::Process(process, std::io::Error::other("its status makes no sense")))
}

/// CPU time that this machine was busy.
fn machine_cpu() -> std::io::Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    // Of all CPUs: user, nice, system, idle, waiting for disks, interrupts, soft interrupts, stolen by the host.
    let ticks = stat.lines().next().unwrap_or_default().split_whitespace().skip(1).take(8);
    let busy = ticks.enumerate().filter(|(field, _)| ![3, 4].contains(field));
    Ok(busy.filter_map(|(_, ticks)| ticks.parse::<f64>().ok()).sum::<f64>() / TICKS_PER_SECOND)
}

/// One GET in plain HTTP/1.0, so that the answer ends with the connection.
async fn fetch(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes()).await?;
    let mut answer = String::new();
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer).await?;
    match answer.split_once("\r\n\r\n") {
        Some((head, body)) if head.split_whitespace().nth(1) == Some("200") => Ok(body.to_owned()),
        _ => Err(std::io::Error::other(answer.lines().next().unwrap_or("an empty answer").to_owned())),
    }
}

/// The samples of Prometheus' text format.
fn parse(text: &str) -> impl Iterator<Item = (&str, f64)> {
    text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let (name, value) = line.trim().rsplit_once(' ')?;
        Some((name, value.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(text: &str) -> Reading {
        let metrics = parse(text).map(|(name, value)| (name.to_owned(), value)).collect();
        Reading { metrics: vec![metrics], ..Reading::default() }
    }

    #[test]
    fn growth_is_added_up_over_labels() {
        let before = reading("# TYPE a counter\na 1\nb_sum{step=\"queue\",store=\"1\"} 2\n");
        let after = reading(
            "a 4.5\nb_sum{step=\"queue\",store=\"1\"} 3\nb_sum{step=\"queue\",store=\"2\"} 5\nb_sum{step=\"apply\"} 9\n",
        );
        assert_eq!(after.growth(&before, "a"), Some(3.5));
        assert_eq!(after.growth(&before, "c"), None);
        assert_eq!(after.growth_of(&before, "b_sum", "step=\"queue\""), Some(6.0));
        assert_eq!(after.growth_of(&before, "b", "step=\"queue\""), None);
    }

    #[test]
    fn this_process_has_used_some_cpu_and_memory() {
        assert!(memory(std::process::id(), "VmHWM:").unwrap() > 1e6);
        assert!(cpu_of("self").unwrap() >= 0.0);
        assert!(cpu_of("nobody").is_err());
    }
}
