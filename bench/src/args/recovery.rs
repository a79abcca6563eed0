//! Options of the scenarios `adversity` and `backup`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::Serialize;

use super::common::{output_path, serialize_duration};
use super::scenario::{LocalArgs, TimedArgs};

/// Options of `flotilla-bench adversity`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Adversity {
    /// Operations to start per second, whether or not earlier ones have finished.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(10..=10_000))]
    pub(crate) rate: u32,
    /// Phases to run, comma-separated. They always run in the default order.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Phase::value_variants().to_vec())]
    pub(crate) phases: Vec<Phase>,
    /// Minimum length of each phase. A fault lasts for two thirds of it, and the phase continues until the cluster has
    /// recovered.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) phase_duration: Duration,
    /// Number of ranges that the workload accesses.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(3..=100))]
    pub(crate) ranges: u64,
    /// Number of keys to load into these ranges, as data for the backup.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(100..))]
    pub(crate) keys: u64,
    /// Number of rows in the SQL table on which the index is built.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) sql_rows: u64,
    /// Also write a timeline to this file, as a self-contained HTML page.
    #[arg(long, value_name = "FILE", value_parser = output_path())]
    #[serde(skip)]
    pub(crate) html: Option<PathBuf>,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// A phase of `flotilla-bench adversity`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Phase {
    /// Run only the workload.
    Baseline,
    /// Take full backups while SQL indexes are built.
    BackupIndex,
    /// Block every fsync of the node in dc-1. The process keeps running.
    DiskStall,
    /// Block the syncs of the SSTs of the node in dc-2. Its Raft log keeps working.
    FileHang,
    /// Let the process in dc-3 run for only 20 ms of every 300.
    Starvation,
    /// Cut the links between dc-2 and the other datacenters. Clients still reach all nodes.
    Partition,
    /// Stop each node with SIGTERM, start it again, and wait until it is ready.
    RollingRestart,
    /// Kill the node in dc-3 with SIGKILL. It does not return.
    DatacenterLoss,
}

impl Phase {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Baseline => "baseline",
            Self::BackupIndex => "backup-index",
            Self::DiskStall => "disk-stall",
            Self::FileHang => "file-hang",
            Self::Starvation => "starvation",
            Self::Partition => "partition",
            Self::RollingRestart => "rolling-restart",
            Self::DatacenterLoss => "datacenter-loss",
        }
    }
}

/// Options of `flotilla-bench backup`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Backup {
    /// Number of concurrent foreground clients.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) clients: u32,
    /// Number of keys to back up, restore and import.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(100..))]
    pub(crate) keys: u64,
    /// Number of backups under load. Each is compared with the measurements of --duration before and after it.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}
