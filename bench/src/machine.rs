//! What one has to know of the machine to understand a report, and to repeat it.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_types::milliseconds;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// How long the disk is asked.
const PROBE: Duration = Duration::from_millis(500);
/// What each probe writes: as much as a small append to a log.
const PROBE_BYTES: usize = 4096;
/// Between two probes beside a load: they are to add next to nothing to it.
const PROBE_PAUSE: Duration = Duration::from_millis(50);

/// How a report came about.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Of the harness.
    version: String,
    /// What `git describe` says of the code that was measured. `make` tells it; reports of earlier harnesses have none.
    #[serde(default)]
    revision: Option<String>,
    /// The harness's command line.
    command: Vec<String>,
    /// What two reports of the same work were both asked for. Earlier ones have none.
    #[serde(default)]
    pub(crate) options: Value,
    /// Seconds since 1970.
    at: u64,
    machine: Machine,
    /// Absent if no directory on the servers' disk was named.
    fsync: Option<Fsync>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Machine {
    cores: usize,
    cpu: String,
    kernel: String,
    memory_bytes: u64,
}

/// How long it takes to write 4 KiB to a file's beginning and sync them.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Fsync {
    p50_us: u64,
    p99_us: u64,
    max_us: u64,
}

impl Origin {
    /// Looks at the machine, and asks the disk of `dir` for a moment.
    pub(crate) async fn here(options: &impl Serialize, dir: Option<&Path>) -> std::io::Result<Self> {
        let fsync = match dir.map(Path::to_owned) {
            Some(dir) => {
                let failed = format!("sync a file in {}", dir.display());
                let probed = tokio::task::spawn_blocking(move || Fsync::probe(&dir)).await?;
                Some(probed.map_err(|error| std::io::Error::new(error.kind(), format!("{failed}: {error}")))?)
            }
            None => None,
        };
        let at = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            revision: std::env::var("FLOTILLA_REVISION").ok().filter(|revision| !revision.is_empty()),
            command: std::env::args().collect(),
            options: serde_json::to_value(options)?,
            at: at.as_secs(),
            machine: Machine::here(),
            fsync,
        })
    }
}

impl Machine {
    /// What the kernel does not tell stays empty.
    fn here() -> Self {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let field = |text: &str, name: &str| {
            let line = text.lines().find(|line| line.starts_with(name));
            line.and_then(|line| line.split_once(':')).map_or_else(String::new, |(_, value)| value.trim().to_owned())
        };
        let kib = field(&read("/proc/meminfo"), "MemTotal");
        Self {
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            cpu: field(&read("/proc/cpuinfo"), "model name"),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            memory_bytes: kib.trim_end_matches(" kB").parse::<u64>().unwrap_or_default() << 10,
        }
    }
}

impl Fsync {
    fn probe(dir: &Path) -> std::io::Result<Self> {
        let mut file = tempfile::tempfile_in(dir)?;
        let mut took = Histogram::<u64>::new(3).map_err(std::io::Error::other)?;
        let began = Instant::now();
        while began.elapsed() < PROBE {
            took.saturating_record(u64::try_from(sync(&mut file)?.as_micros()).unwrap_or(u64::MAX));
        }
        Ok(Self { p50_us: took.value_at_quantile(0.5), p99_us: took.value_at_quantile(0.99), max_us: took.max() })
    }
}

/// Syncs a file of its own in `dir` again and again, and tells for each second of `duration` the longest sync that ended in it, in
/// milliseconds: 0 if none did. It waits for the disk as a log does, and for nothing that happens inside a node.
pub(crate) async fn longest_syncs(dir: &Path, duration: Duration) -> std::io::Result<Vec<u64>> {
    let dir = dir.to_owned();
    let mut file = tokio::task::spawn_blocking(move || tempfile::tempfile_in(dir)).await??;
    let (began, mut seconds) = (Instant::now(), Vec::new());
    while began.elapsed() < duration {
        let took;
        // One at a time, so that nothing goes on when the caller gives up.
        (took, file) = tokio::task::spawn_blocking(move || (sync(&mut file), file)).await?;
        let second = usize::try_from(began.elapsed().as_secs()).map_err(std::io::Error::other)?;
        seconds.resize(second + 1, 0);
        seconds[second] = seconds[second].max(milliseconds(took?));
        tokio::time::sleep(PROBE_PAUSE).await;
    }
    Ok(seconds)
}

/// Writes the file's beginning and syncs it, and tells how long that took.
fn sync(file: &mut File) -> std::io::Result<Duration> {
    let asked = Instant::now();
    file.seek(SeekFrom::Start(0))?;
    file.write_all(&[0x5a; PROBE_BYTES])?;
    file.sync_data()?;
    Ok(asked.elapsed())
}
