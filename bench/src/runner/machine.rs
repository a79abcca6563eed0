//! Records the environment of a benchmark (command, revision, hardware and fsync latency), so that a report can be
//! interpreted and reproduced.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use procfs::{CpuInfo, Current, Meminfo};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Duration of the initial fsync probe.
const PROBE: Duration = Duration::from_millis(500);
/// Bytes written before each fsync, about the size of a small Raft log append.
const PROBE_BYTES: usize = 4096;

/// The environment in which a report was produced.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Environment {
    /// Version of `flotilla-bench`.
    version: String,
    /// `git describe` of the measured code, from `FLOTILLA_REVISION`, which the Makefile sets.
    revision: Option<String>,
    /// The programs that are known to be unoptimised builds. The `flotilla` of an existing cluster is not examined.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unoptimised: Vec<String>,
    /// The command line of `flotilla-bench`.
    command: Vec<String>,
    /// The options that define the workload. Two reports are comparable only if these are equal.
    pub(crate) options: Value,
    /// Start time, in seconds since the Unix epoch.
    started_at: u64,
    machine: Machine,
    /// `None` if no directory on the servers' disk was given.
    fsync: Option<Fsync>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Machine {
    cores: usize,
    cpu: String,
    kernel: String,
    memory_bytes: u64,
}

/// Latency of overwriting the first 4 KiB of a file and calling fdatasync.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Fsync {
    p50_us: u64,
    p99_us: u64,
    max_us: u64,
}

impl Environment {
    /// Describes this machine and, if `dir` is given, measures the fsync latency there. Fails if `dir` is not writable.
    pub(crate) async fn capture(options: &impl Serialize, dir: Option<&Path>) -> std::io::Result<Self> {
        let fsync = match dir.map(Path::to_owned) {
            Some(dir) => {
                let failed = format!("failed to measure fsync latency in {}", dir.display());
                let probed = tokio::task::spawn_blocking(move || Fsync::probe(&dir)).await?;
                Some(probed.map_err(|error| std::io::Error::new(error.kind(), format!("{failed}: {error}")))?)
            }
            None => None,
        };
        let at = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            revision: std::env::var("FLOTILLA_REVISION").ok().filter(|revision| !revision.is_empty()),
            unoptimised: cfg!(unoptimised).then(|| "flotilla-bench".to_owned()).into_iter().collect(),
            command: std::env::args_os().map(|argument| redact(&argument.to_string_lossy())).collect(),
            options: serde_json::to_value(options)?,
            started_at: at.as_secs(),
            machine: Machine::capture(),
            fsync,
        })
    }
}

/// Replaces a connection URL that contains a password, because reports are meant to be shared.
fn redact(argument: &str) -> String {
    let url = argument.strip_prefix("--url=").unwrap_or(argument);
    match url.parse::<tokio_postgres::Config>() {
        Ok(config) if config.get_password().is_some() => argument.replace(url, "<URL with a password>"),
        _ => argument.to_owned(),
    }
}

impl Machine {
    /// Reads the machine's details. Unavailable fields are empty or zero.
    fn capture() -> Self {
        let cpu = CpuInfo::current().ok().and_then(|info| info.model_name(0).map(str::to_owned));
        Self {
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            cpu: cpu.unwrap_or_default(),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            memory_bytes: Meminfo::current().map_or(0, |memory| memory.mem_total),
        }
    }
}

impl Fsync {
    fn probe(dir: &Path) -> std::io::Result<Self> {
        let mut file = tempfile::tempfile_in(dir)?;
        let mut elapsed = Histogram::<u64>::new(3).map_err(std::io::Error::other)?;
        let began = Instant::now();
        while began.elapsed() < PROBE {
            elapsed.saturating_record(u64::try_from(sync(&mut file)?.as_micros()).unwrap_or(u64::MAX));
        }
        Ok(Self {
            p50_us: elapsed.value_at_quantile(0.5),
            p99_us: elapsed.value_at_quantile(0.99),
            max_us: elapsed.max(),
        })
    }
}

/// Overwrites the start of `file`, syncs it and returns the elapsed time.
fn sync(file: &mut File) -> std::io::Result<Duration> {
    let start = Instant::now();
    file.seek(SeekFrom::Start(0))?;
    file.write_all(&[0x5a; PROBE_BYTES])?;
    file.sync_data()?;
    Ok(start.elapsed())
}
