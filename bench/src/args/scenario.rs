//! Options of the scenarios, which start their own clusters on this machine.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::Serialize;

use super::common::{ClusterArgs, RunArgs, output_path, serialize_duration};

/// Options common to all scenarios.
#[derive(Debug, Clone, Args)]
pub(crate) struct LocalArgs {
    /// Path of the `flotilla` binary. Default: the one in the same directory as this program.
    #[arg(long, value_name = "FILE")]
    pub(crate) flotilla: Option<PathBuf>,
    /// Run even if `flotilla` or this program is an unoptimised build. The report then says so.
    #[arg(long)]
    pub(crate) allow_unoptimised: bool,
    /// Directory in which a temporary directory for the nodes' data is created. Use a real disk: /tmp is often a tmpfs.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    pub(crate) stores: PathBuf,
    /// Also write the report to this file as JSON. `-` is standard output; the tables then go to standard error.
    #[arg(long, value_name = "FILE", value_parser = output_path())]
    pub(crate) json: Option<PathBuf>,
}

/// Options common to scenarios that take a series of measurements of equal length.
#[derive(Debug, Clone, Args)]
pub(crate) struct TimedArgs {
    /// Length of each measurement.
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    pub(crate) duration: Duration,
    /// Time to run the load before each measurement starts.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    pub(crate) warm_up: Duration,
    #[command(flatten)]
    pub(crate) local: LocalArgs,
}

impl TimedArgs {
    /// Returns the options for one measurement.
    ///
    /// Pass a different `seed` each time. A repeated seed selects the same keys again, so the run would touch only the
    /// part of the data that the previous run left in caches and memtables.
    pub(crate) const fn once(&self, cluster: ClusterArgs, seed: u64) -> RunArgs {
        RunArgs::once(cluster, self.warm_up, self.duration, seed)
    }
}

/// Options of `flotilla-bench contention`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Contention {
    /// Number of rounds. Each round measures all cases on a new cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    /// Number of keys to load, and then to access and export.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Number of ranges into which these keys are split. The counter and the accounts are in the first one.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub(crate) ranges: u64,
    /// Number of accounts of the large bank.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2..=100_000))]
    pub(crate) accounts: u64,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}

/// Options of `flotilla-bench overload`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Overload {
    /// Number of keys to load and then access.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}

/// Options of `flotilla-bench txn-cost`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct TxnCost {
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) clients: u32,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}

/// Options of `flotilla-bench tls-cost`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct TlsCost {
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    #[serde(skip)]
    pub(crate) clients: u32,
    /// Number of keys to load and then write.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(100..))]
    pub(crate) keys: u64,
    /// Number of rounds. Each round measures both clusters.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}

/// Options of `flotilla-bench breakdown`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Breakdown {
    /// Measure only these operations, comma-separated, and no components in isolation.
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = ["put", "transact", "get", "scan", "select", "stream-put", "stream-transact", "stream-get"])]
    #[serde(skip)]
    pub(crate) operations: Vec<String>,
    /// Numbers of concurrent clients to measure, comma-separated.
    #[arg(long, default_value = "1,256", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=4_096))]
    #[serde(skip)]
    pub(crate) clients: Vec<u16>,
    /// Number of keys to load and then access.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Number of ranges into which the keys are split.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub(crate) ranges: u64,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}

/// Options of `flotilla-bench scale-out`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct ScaleOut {
    /// Workloads to measure, comma-separated.
    #[arg(long, value_enum, default_value = "kv,tpcc", value_delimiter = ',')]
    #[serde(skip)]
    pub(crate) workloads: Vec<ScaleOutWorkload>,
    /// Numbers of nodes to measure, comma-separated. The nodes are divided among three datacenters, so use multiples of
    /// three. Speedups are relative to the first number.
    #[arg(long, default_value = "3,6,9", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(3..=99))]
    #[serde(skip)]
    pub(crate) nodes: Vec<u32>,
    /// Numbers of raftstore threads per node to measure, comma-separated. Each is combined with each of --nodes.
    #[arg(long, default_value = "1", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=16))]
    #[serde(skip)]
    pub(crate) raftstore_threads: Vec<u32>,
    /// Time for which one unit of work occupies a raftstore thread: a request that a node sends or receives, or a key
    /// that it writes. Raise it if the nodes together saturate this machine.
    #[arg(long, default_value = "1ms", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) service_time: Duration,
    /// Number of keys that the kv workload loads for each node.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(crate) keys_per_node: u64,
    /// Number of concurrent clients of the kv workload for each raftstore thread of the cluster. Lower it together
    /// with a much longer --service-time, or requests time out in the queue of the busiest node.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) kv_clients: u32,
    /// Number of TPC-C clients, and of warehouses, for each raftstore thread of the cluster.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) tpcc_clients: u32,
    /// Length of each measurement.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    #[serde(skip)]
    pub(crate) duration: Duration,
    /// Time to run the load before each measurement starts, in which the placement driver splits and moves busy ranges.
    #[arg(long, default_value = "90s", value_parser = humantime::parse_duration)]
    #[serde(skip)]
    pub(crate) warm_up: Duration,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// The workloads of `flotilla-bench scale-out`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ScaleOutWorkload {
    /// Gets and puts in equal numbers, uniformly distributed over the keys.
    Kv,
    /// The five transactions of TPC-C over SQL, on small warehouses.
    Tpcc,
}

impl ScaleOutWorkload {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kv => "kv",
            Self::Tpcc => "tpcc",
        }
    }
}

/// Options of `flotilla-bench idle`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Idle {
    /// Range counts to measure, comma-separated. Each must be a multiple of the previous one.
    #[arg(long, default_value = "1000,10000,30000")]
    pub(crate) ranges: Multiples,
    /// How long to observe the cluster in each state. The awake state is observed only until the ranges fall asleep
    /// again.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) duration: Duration,
    /// Time to wait after splitting, so that background work is not counted as the cost of sleeping ranges.
    ///
    /// Writes are flushed after 30 seconds and unused memory is released soon afterwards. The placement driver notices
    /// the splits and scans all ranges within a minute.
    #[arg(long, default_value = "65s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) settle: Duration,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// A list of positive numbers, each a multiple of the previous one.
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
                return Err(format!("{number} is not a positive multiple of {before}; a valid list is 1000,10000"));
            }
            before = *number;
        }
        Ok(Self(numbers))
    }
}

/// Options of `flotilla-bench failover`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Failover {
    /// Faults to inject, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::value_variants().to_vec())]
    pub(crate) faults: Vec<Fault>,
    /// Round trips between the nodes to measure, in milliseconds and comma-separated. Each gets a new cluster.
    #[arg(long, value_delimiter = ',', default_values_t = [0, 70], value_parser = clap::value_parser!(u64).range(..=500))]
    pub(crate) round_trips_ms: Vec<u64>,
    /// Number of times to inject each fault. The affected node rotates.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) runs: u32,
    /// Number of ranges.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(3..=1_000))]
    pub(crate) ranges: u64,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// A fault that is injected into one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Fault {
    /// Kill the node with SIGKILL.
    Kill,
    /// Suspend the node with SIGSTOP. Its connections stay open.
    Pause,
    /// Cut the network links between the node and its peers (a partition).
    Cut,
    /// Transfer the leadership of the node's ranges to the other nodes. No node fails.
    Transfer,
    /// Stall the node's disk for 1.5 s, which must cause no election.
    Stall,
    /// Run two busy processes per core for 10 s, which must cause no election.
    Cpu,
}

/// Options of `flotilla-bench geo`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Geo {
    /// Number of concurrent clients. They run in one region at a time.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) clients: u32,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}
