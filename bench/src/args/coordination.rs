//! Options of `flotilla-bench coordination`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::Serialize;

use super::common::serialize_duration;
use super::scenario::{LocalArgs, Multiples};

/// Options of `flotilla-bench coordination`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Coordination {
    /// Parts to measure, comma-separated. Each starts new clusters.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = CoordinationPart::value_variants().to_vec())]
    #[serde(skip)]
    pub(crate) parts: Vec<CoordinationPart>,
    /// Number of rounds of watch-latency and lock. Each round measures Flotilla and etcd.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,
    /// Length of each measurement in a round.
    #[arg(long, default_value = "4s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) round_duration: Duration,
    /// Length of each measurement of watchers, idle-watch and queue.
    #[arg(long, default_value = "15s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) duration: Duration,
    /// Time to run the load before each measurement starts.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) warm_up: Duration,
    /// Writes per second in watch-latency.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) rate: u32,
    /// Numbers of ranges that the watch of watch-latency covers, comma-separated. Each must be a multiple of the
    /// previous one.
    #[arg(long, default_value = "1,32")]
    pub(crate) ranges: Multiples,
    /// Number of watches that the part watchers opens on one node.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=32_768))]
    pub(crate) watchers: u64,
    /// Number of ranges in idle-watch.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) idle_ranges: u64,
    /// Time to wait after splitting in idle-watch, so that the background work of the splits is not measured.
    #[arg(long, default_value = "65s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) settle: Duration,
    /// Number of clients that compete for the lock.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(2..=256))]
    pub(crate) contenders: u32,
    /// Number of the queue's workers, and also of its producers.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) workers: u32,
    /// Numbers of tasks per request to measure, comma-separated.
    #[arg(long, default_value = "1,16", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) batches: Vec<u32>,
    /// Path of the `etcd` binary, for watch-latency and lock.
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    #[serde(skip)]
    pub(crate) etcd: PathBuf,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// The parts of `flotilla-bench coordination`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum CoordinationPart {
    /// The time from a write to its event, compared with etcd.
    WatchLatency,
    /// The memory of a node with many watches of single keys.
    Watchers,
    /// The CPU cost of one watch over many idle ranges.
    IdleWatch,
    /// The time to hand a lock over to the next holder, compared with etcd.
    Lock,
    /// The throughput of a work queue.
    Queue,
}
