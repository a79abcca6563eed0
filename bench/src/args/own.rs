//! Options of workloads that start clusters of their own, on this machine.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::Serialize;

use super::{ClusterArgs, RunArgs, as_written, new_file};

/// What workloads have that start clusters of their own, on this machine.
#[derive(Debug, Clone, Args)]
pub(crate) struct LocalArgs {
    /// The program `flotilla`. Left out: the one beside this program.
    #[arg(long, value_name = "FILE")]
    pub(crate) flotilla: Option<PathBuf>,
    /// Where a directory for all stores is made, and removed in the end. On a disk: /tmp may be none.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    pub(crate) stores: PathBuf,
    /// Also write the report as JSON into this file.
    #[arg(long, value_name = "FILE", value_parser = new_file)]
    pub(crate) json: Option<PathBuf>,
}

/// What those of them have that measure again and again, each time for as long.
#[derive(Debug, Clone, Args)]
pub(crate) struct Timed {
    /// How long to measure each time.
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    pub(crate) duration: Duration,
    /// How long to run before it counts.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    pub(crate) warm_up: Duration,
    #[command(flatten)]
    pub(crate) local: LocalArgs,
}

impl Timed {
    /// One run. Each should have a seed of its own: with the same one it would use the same keys again, which caches
    /// and memtables hold since the run before, and so only a part of those that are loaded.
    pub(crate) const fn once(&self, cluster: ClusterArgs, seed: u64) -> RunArgs {
        RunArgs::once(cluster, self.warm_up, self.duration, seed)
    }
}

/// `flotilla-bench versus`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Versus {
    /// What to compare with.
    #[arg(value_enum)]
    pub(crate) rival: Rival,
    /// How often each side has its turn in each cell.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    /// How many clients at once, each on a connection of its own; each number makes a cell.
    #[arg(long, default_value = "1,64,256,1000", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) clients: Vec<u32>,
    /// How many keys are loaded first, and used.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Bytes of a value; they do not compress.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    pub(crate) value_size: u32,
    /// Into how many ranges Flotilla's keys are cut.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub(crate) ranges: u64,
    /// Chooses the same keys for the same number.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// The program `etcd`.
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    #[serde(skip)]
    pub(crate) etcd: PathBuf,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: Timed,
}

/// `flotilla-bench overload`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Overload {
    /// How many keys are loaded first, and used.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: Timed,
}

/// `flotilla-bench price`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Price {
    /// How many clients at once.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) clients: u32,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: Timed,
}

/// `flotilla-bench limits`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Limits {
    /// How many clients at once.
    #[arg(long, default_value = "1,256", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=4_096))]
    #[serde(skip)]
    pub(crate) clients: Vec<u16>,
    /// How many keys are loaded first, and used.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Into how many ranges they are cut.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub(crate) ranges: u64,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: Timed,
}

/// `flotilla-bench scaling`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Scaling {
    /// Over how many ranges the keys of the last cluster are spread: one in the first, and ten times as many in each of the others.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    #[serde(skip)]
    pub(crate) ranges_max: u64,
    /// How many clients make calls, each on a connection of its own.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) clients: u32,
    /// How many puts are under way at once on streams.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) in_flight: u32,
    /// How often all take turns with calls. Streams are measured in every third round.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    /// How many keys are loaded first, and used.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: Timed,
}

/// `flotilla-bench idle`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Idle {
    /// How many ranges there are, one number after the other, each a multiple of the one before.
    #[arg(long, default_value = "1000,10000,30000")]
    pub(crate) ranges: Multiples,
    /// How long to watch them in each state.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "as_written")]
    pub(crate) duration: Duration,
    /// How long nodes are left alone before they are measured. What was written is flushed after half a minute, memory that is not
    /// needed any more is given back soon after, and within a minute the placement driver hears that ranges changed and looks at all:
    /// that is no part of what sleeping ranges cost.
    #[arg(long, default_value = "65s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "as_written")]
    pub(crate) settle: Duration,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// Numbers of which each is a multiple of the one before.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Multiples(pub(crate) Vec<u64>);

impl FromStr for Multiples {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers: Result<Vec<u64>, _> = text.split(',').map(str::parse).collect();
        let numbers = numbers.map_err(|error| error.to_string())?;
        let mut before = 1;
        for number in &numbers {
            if *number == 0 || number % before != 0 {
                return Err(format!("{number} is no multiple of {before}: write them as in 1000,10000"));
            }
            before = *number;
        }
        Ok(Self(numbers))
    }
}

/// `flotilla-bench failover`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Failover {
    /// What happens to nodes.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::value_variants().to_vec())]
    pub(crate) faults: Vec<Fault>,
    /// How the nodes are set.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Settings::value_variants().to_vec())]
    pub(crate) settings: Vec<Settings>,
    /// How often each thing happens, to the nodes in turn.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) runs: u32,
    /// How many ranges there are.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(3..=1_000))]
    pub(crate) ranges: u64,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// What happens to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Fault {
    /// It dies: `kill -9`.
    Kill,
    /// It hangs, and its connections stay.
    Pause,
    /// Nothing passes between it and the other nodes.
    Cut,
    /// Nothing bad: the others are asked to lead what it leads.
    Transfer,
}

/// How soon stores give each other up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Settings {
    /// As they are when nobody says anything.
    Default,
    /// After a second: the least that is allowed, for nodes of one region.
    Short,
}

/// `flotilla-bench geo`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Geo {
    /// How many clients at once, all in one region.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) clients: u32,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: Timed,
}

/// `flotilla-bench soak`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Soak {
    /// How many clients at once.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) clients: u32,
    /// How many records there are.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) records: u64,
    /// Bytes of a record.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    pub(crate) value_size: u32,
    /// How long to measure.
    #[arg(long, default_value = "10m", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "as_written")]
    pub(crate) duration: Duration,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// What Flotilla can be compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Rival {
    Etcd,
}
