//! Options and value parsers that workloads and scenarios share.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser};
use flotilla_client::Discovery;
use flotilla_client::args::SecurityArgs;
use serde::{Serialize, Serializer};

/// The common options together with those of one workload.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Options<A: Args> {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) run: RunArgs,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) own: A,
}

/// Options common to all workloads.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Number of concurrent clients. A comma-separated list gives one run per value.
    #[arg(long, default_value = "64", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    #[serde(skip)]
    pub(crate) clients: Vec<u32>,
    /// Operations to start per second, whether or not earlier ones have finished (open loop). A comma-separated list
    /// gives one run per value.
    ///
    /// Latency is measured from each operation's scheduled start, and --clients limits the operations in flight.
    /// Without --rate or --ramp, each client waits for a response before it sends its next request (closed loop).
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    #[serde(skip)]
    pub(crate) rate: Vec<u32>,
    /// Search for the knee: the highest rate that the cluster sustains. The search starts at --rate, or at 1000.
    #[arg(long)]
    #[serde(skip)]
    pub(crate) ramp: bool,
    /// After --ramp, also run at these multiples of the knee rate, for example 1,2,4.
    #[arg(long, value_name = "FACTORS", requires = "ramp", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100))]
    #[serde(skip)]
    pub(crate) knee_multiples: Vec<u32>,
    /// Length of the measurement in each run.
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    #[serde(skip)]
    pub(crate) duration: Duration,
    /// Time to run the load before each measurement starts.
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    #[serde(skip)]
    pub(crate) warm_up: Duration,
    /// Random seed. The same seed selects the same keys.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Also write the report to this file as JSON. `-` is standard output; the tables then go to standard error.
    #[arg(long, value_name = "FILE", value_parser = output_path())]
    #[serde(skip)]
    pub(crate) json: Option<PathBuf>,
}

impl RunArgs {
    /// Creates options with an empty client list and no JSON output, for scenarios that set the load themselves.
    pub(crate) const fn once(cluster: ClusterArgs, warm_up: Duration, duration: Duration, seed: u64) -> Self {
        Self {
            cluster,
            clients: Vec::new(),
            rate: Vec::new(),
            ramp: false,
            knee_multiples: Vec::new(),
            duration,
            warm_up,
            seed,
            json: None,
        }
    }
}

/// How to connect to the cluster and where to read its metrics.
#[derive(Debug, Clone, Default, Args, Serialize)]
pub(crate) struct ClusterArgs {
    /// Client addresses of the nodes or gateways, as comma-separated host:port pairs.
    #[arg(long, env = "FLOTILLA_HOST", value_delimiter = ',', default_value = "127.0.0.1:26257")]
    #[serde(skip)]
    pub(crate) host: Vec<String>,
    /// Run over SQL instead of connecting to --host: the URL of Flotilla's SQL port or of PostgreSQL, such as
    /// postgresql://root@127.0.0.1:5432/flotilla. Repeat the option for each node. Not for txn and consistency.
    #[arg(long, conflicts_with_all = ["connections", "unary", "no_wait"])]
    #[serde(rename = "sql", skip_serializing_if = "Vec::is_empty", serialize_with = "serialize_presence")]
    pub(crate) url: Vec<String>,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) security: SecurityArgs,
    /// Whether to connect to nodes other than those in --host.
    #[arg(long, env = "FLOTILLA_DISCOVERY", value_enum, default_value_t, value_name = "WHEN")]
    #[serde(skip)]
    pub(crate) discovery: Discovery,
    /// HTTP addresses of all nodes, comma-separated. CPU time, fsync counts and write-path timings are read from their
    /// /metrics endpoints.
    #[arg(long, value_delimiter = ',')]
    #[serde(skip)]
    pub(crate) http: Vec<String>,
    /// Process ids of all nodes, comma-separated, if they run on this machine. CPU time and peak memory are read from
    /// /proc.
    #[arg(long, value_delimiter = ',')]
    #[serde(skip)]
    pub(crate) server_pids: Vec<u32>,
    /// Number of connections per node. More than one is useful mainly with --unary.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) connections: u16,
    /// Send each operation as a unary RPC instead of multiplexing operations on one stream per node.
    #[arg(long)]
    pub(crate) unary: bool,
    /// When the cluster is overloaded, count an operation as rejected instead of retrying it until --timeout.
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Timeout of one operation, including retries.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) timeout: Duration,
    /// Directory on the nodes' disk, if they run on this machine. Its fsync latency is measured before the run and
    /// included in the JSON report.
    #[arg(long, value_name = "DIR")]
    #[serde(skip)]
    pub(crate) disk: Option<PathBuf>,
}

impl ClusterArgs {
    /// Returns whether the workload is to run over SQL.
    pub(crate) const fn uses_sql(&self) -> bool {
        !self.url.is_empty()
    }

    /// Returns a copy with about one connection per client for unary RPCs, or one connection per node for streams.
    pub(crate) fn for_clients(&self, clients: u32) -> Self {
        let each = clients as usize / self.host.len();
        let connections = if self.unary { u16::try_from(each).unwrap_or(u16::MAX).max(1) } else { 1 };
        Self { connections, ..self.clone() }
    }
}

/// Serializes a duration in command-line syntax, such as `1m 30s`.
pub(super) fn serialize_duration<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_duration(*duration))
}

/// Serializes only whether there are URLs. They do not define the workload, and may contain passwords.
fn serialize_presence<S: Serializer>(urls: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bool(!urls.is_empty())
}

/// Parses the path of an output file. Checks that its directory exists, so that a typo fails before the measurement and
/// not after it.
pub(super) fn output_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| {
        match path.parent().filter(|dir| !dir.as_os_str().is_empty() && !dir.is_dir()) {
            Some(dir) => Err(format!("directory '{}' does not exist", dir.display())),
            None => Ok(path),
        }
    })
}
