//! Options of `flotilla-bench versus`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use super::common::serialize_duration;
use super::scenario::{LocalArgs, TimedArgs};

/// The systems that Flotilla can be compared with.
#[derive(Debug, Subcommand)]
pub(crate) enum Baseline {
    /// Compare gets, scans and puts with a three-node etcd cluster.
    Etcd(VersusEtcd),
    /// Compare Flotilla's etcd port with a three-node etcd cluster, using the same etcd client for both.
    EtcdApi(VersusEtcdApi),
    /// Compare pgbench, sysbench, TPC-C and a large join with a PostgreSQL primary that has two synchronous standbys.
    Postgres(VersusPostgres),
    /// Compare loads, schema changes, bulk changes and queries on a large table, and TPC-H, with the same PostgreSQL.
    PostgresLarge(VersusPostgresLarge),
}

/// Options common to both comparisons with etcd.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct EtcdComparison {
    /// Value size of gets and puts in bytes. Values are incompressible.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    pub(crate) value_size: u32,
    /// Random seed. The same seed selects the same keys.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Path of the `etcd` binary.
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    #[serde(skip)]
    pub(crate) etcd: PathBuf,
}

/// Options of `flotilla-bench versus etcd`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct VersusEtcd {
    /// Workloads to measure, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = VersusWorkload::value_variants().to_vec())]
    #[serde(skip)]
    pub(crate) workloads: Vec<VersusWorkload>,
    /// Number of rounds. Each round measures every workload at every client count.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    /// Numbers of concurrent clients to measure, comma-separated. With unary RPCs, there is about one connection per
    /// client.
    #[arg(long, default_value = "1,64,256,1000", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[serde(skip)]
    pub(crate) clients: Vec<u32>,
    /// Number of keys to load and then access.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Number of ranges into which Flotilla's keys are split.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub(crate) ranges: u64,
    /// Path of an older `flotilla` binary to measure too. The report then includes the gain over it.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(crate) previous: Option<PathBuf>,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) common: EtcdComparison,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}

/// The workloads of `flotilla-bench versus etcd`, in the order of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum VersusWorkload {
    /// Linearizable gets of uniformly distributed keys.
    Get,
    /// Linearizable scans of 100 consecutive keys, from uniformly distributed start keys.
    Scan,
    /// Puts of uniformly distributed keys.
    Put,
    /// 50% gets and 50% puts of keys with a Zipfian distribution, as in YCSB workload A.
    Zipf,
    /// Puts of one key.
    HotKey,
}

/// Options of `flotilla-bench versus etcd-api`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct VersusEtcdApi {
    /// Workloads to measure, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = ApiWorkload::value_variants().to_vec())]
    #[serde(skip)]
    pub(crate) workloads: Vec<ApiWorkload>,
    /// Systems to start and measure, comma-separated. Ratios are reported only with both.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = EtcdServer::value_variants().to_vec())]
    #[serde(skip)]
    pub(crate) systems: Vec<EtcdServer>,
    /// Number of rounds. Each round measures every workload at every client count.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    /// Numbers of concurrent clients to measure, comma-separated. There is about one connection per client.
    #[arg(long, default_value = "1,64", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) clients: Vec<u32>,
    /// Number of keys that gets and puts access.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Value size of the workloads update and watch in bytes.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(8..=1 << 16))]
    pub(crate) object_size: u32,
    /// Puts per second of all clients together in the workload watch.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) watch_rate: u32,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) common: EtcdComparison,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) timed: TimedArgs,
}

impl VersusEtcdApi {
    /// Returns the workloads and client counts of one round, in the order in which they are measured.
    pub(crate) fn cells(&self) -> Vec<(ApiWorkload, u32)> {
        let workloads = ApiWorkload::value_variants().iter().filter(|workload| self.workloads.contains(workload));
        workloads.flat_map(|workload| self.clients.iter().map(|clients| (*workload, *clients))).collect()
    }
}

/// The workloads of `flotilla-bench versus etcd-api`, in the order of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ApiWorkload {
    /// Linearizable gets of uniformly distributed keys.
    Get,
    /// Puts of uniformly distributed keys.
    Put,
    /// The same gets, beside one additional client that puts for every four that get.
    GetDuringPuts,
    /// Transactions as kube-apiserver sends them: put a key if its mod revision is unchanged, and else get it.
    Update,
    /// The time from a put to its event, at a fixed rate. Each client watches its own keys through every node.
    Watch,
}

impl ApiWorkload {
    /// Returns the workload's name on the command line.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::GetDuringPuts => "get-during-puts",
            Self::Update => "update",
            Self::Watch => "watch",
        }
    }
}

/// The systems that serve etcd's API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum EtcdServer {
    Etcd,
    Flotilla,
}

impl EtcdServer {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Flotilla => "flotilla",
        }
    }
}

/// Options of `flotilla-bench versus postgres`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct VersusPostgres {
    /// Workloads to measure, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = SqlWorkload::value_variants().to_vec())]
    #[serde(skip)]
    pub(crate) workloads: Vec<SqlWorkload>,
    /// Number of rounds. Each round starts, loads and measures both systems, one after the other.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    /// Number of clients.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) clients: u32,
    /// Numbers of Flotilla's nodes among which the clients are divided, comma-separated. All clients use PostgreSQL's
    /// primary.
    #[arg(long, default_value = "1", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) sql_nodes: Vec<u8>,
    /// Also measure a cluster with the leader policy follow-load. Each workload first runs on it for this long, in
    /// whole seconds, so that the leaders can move.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| whole_seconds(text, 0))]
    #[serde(skip)]
    pub(crate) follow_load: Option<Duration>,
    /// Scale factor of pgbench: the number of branches. Each has 10 tellers and 100,000 accounts.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub(crate) scale: u64,
    /// Number of rows in sysbench's table.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1_000..=1_000_000_000))]
    pub(crate) sysbench_rows: u64,
    /// Number of TPC-C warehouses. Each has about 500,000 rows.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) warehouses: u32,
    /// Length of each measurement, in whole seconds.
    #[arg(long, default_value = "10s", value_parser = |text: &str| whole_seconds(text, 1))]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) duration: Duration,
    /// Time to run the load before each measurement starts, in whole seconds.
    #[arg(long, default_value = "2s", value_parser = |text: &str| whole_seconds(text, 0))]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) warm_up: Duration,
    /// Isolation levels at which each workload is measured on both systems, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = SqlIsolation::value_variants().to_vec())]
    pub(crate) isolation: Vec<SqlIsolation>,
    /// Maximum number of attempts of a pgbench transaction that ends in a serialization failure or a deadlock.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) max_tries: u32,
    /// How pgbench sends its statements.
    #[arg(long, value_enum, default_value_t = QueryProtocol::Prepared)]
    pub(crate) protocol: QueryProtocol,
    /// Number of rows in the larger table of the join.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) join_rows: u64,
    /// Number of ranges into which Flotilla splits pgbench_accounts, sysbench's table and the join's larger table.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub(crate) ranges: u64,
    /// Directory that contains postgres, initdb and pgbench, version 15 or later. Default: the newest
    /// /usr/lib/postgresql/*/bin, or else PATH.
    #[arg(long, value_name = "DIR")]
    #[serde(skip)]
    pub(crate) postgres_bin: Option<PathBuf>,
    /// Path of the `sysbench` binary.
    #[arg(long, value_name = "FILE", default_value = "sysbench")]
    #[serde(skip)]
    pub(crate) sysbench: PathBuf,
    /// Path of an older `flotilla` binary to measure too. The report then includes the gain over it.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(crate) previous: Option<PathBuf>,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// Options of `flotilla-bench versus postgres-large`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct VersusPostgresLarge {
    /// Suites to measure, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = LargeSuite::value_variants().to_vec())]
    pub(crate) suites: Vec<LargeSuite>,
    /// Number of rounds. Each round starts, loads and measures both systems, one after the other.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[serde(skip)]
    pub(crate) rounds: u32,
    /// Number of rows in the table of the suite `statements`. This program keeps about 110 bytes for each in memory.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(100..=100_000_000))]
    pub(crate) rows: u64,
    /// Scale factor of TPC-H, from 0.01 to 10. At 1, the data takes about a gigabyte, also in this program's memory.
    #[arg(long, default_value_t = 0.1, value_parser = scale_factor)]
    pub(crate) tpch_scale: f64,
    /// Number of executions of each query, of which the median counts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) executions: u32,
    /// Number of clients that read and update single rows beside the statements, in a second pass. 0 skips that pass.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(0..=1_000))]
    pub(crate) point_clients: u32,
    /// Time after which a statement is cancelled and counts as failed, in whole seconds.
    #[arg(long, default_value = "5m", value_parser = |text: &str| whole_seconds(text, 1))]
    #[serde(serialize_with = "serialize_duration")]
    pub(crate) timeout: Duration,
    /// Directory that contains postgres and initdb, version 15 or later. Default: the newest /usr/lib/postgresql/*/bin,
    /// or else PATH.
    #[arg(long, value_name = "DIR")]
    #[serde(skip)]
    pub(crate) postgres_bin: Option<PathBuf>,
    /// Path of an older `flotilla` binary to measure too. The report then includes the gain over it.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(crate) previous: Option<PathBuf>,
    #[command(flatten)]
    #[serde(skip)]
    pub(crate) local: LocalArgs,
}

/// The suites of `flotilla-bench versus postgres-large`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LargeSuite {
    /// COPY, CREATE INDEX, ADD FOREIGN KEY, aggregates, a window, UPDATE and DELETE on one table.
    Statements,
    /// The 22 queries of TPC-H.
    Tpch,
}

/// Parses a scale factor of TPC-H. Below 0.01, the generator repeats primary keys.
fn scale_factor(text: &str) -> Result<f64, String> {
    let scale = text.parse::<f64>().ok().filter(|scale| (0.01..=10.0).contains(scale));
    scale.ok_or_else(|| "expected a number from 0.01 to 10".to_owned())
}

/// Parses a duration of at least `min` seconds. pgbench accepts no fractions of a second.
fn whole_seconds(text: &str, min: u64) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = duration.subsec_nanos() == 0 && duration.as_secs() >= min;
    is_valid.then_some(duration).ok_or_else(|| format!("expected a whole number of seconds, at least {min}s"))
}

/// The workloads of `flotilla-bench versus postgres`, in the order of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SqlWorkload {
    /// pgbench: read the balance of one account.
    SelectOnly,
    /// pgbench: update and read an account, and insert a row into the history.
    SimpleUpdate,
    /// pgbench: the same as simple-update, and also update a teller and a branch.
    TpcbLike,
    /// pgbench: tpcb-like with one client, which shows the latency of a transaction.
    TpcbOneClient,
    /// sysbench's oltp_read_only: ten point queries and four queries of 100 rows.
    SysbenchReadOnly,
    /// sysbench's oltp_read_write: the same, and also two updates, a deletion and an insertion.
    SysbenchReadWrite,
    /// sysbench's oltp_insert: insert one row with a serial key.
    SysbenchInsert,
    /// The five transactions of `flotilla-bench tpcc`, without think times.
    Tpcc,
    /// Join a large table with a small one, and aggregate the result.
    Join,
}

impl SqlWorkload {
    /// Returns the workload's name on the command line.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::SelectOnly => "select-only",
            Self::SimpleUpdate => "simple-update",
            Self::TpcbLike => "tpcb-like",
            Self::TpcbOneClient => "tpcb-one-client",
            Self::SysbenchReadOnly => "sysbench-read-only",
            Self::SysbenchReadWrite => "sysbench-read-write",
            Self::SysbenchInsert => "sysbench-insert",
            Self::Tpcc => "tpcc",
            Self::Join => "join",
        }
    }
}

/// The isolation levels under which the systems are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SqlIsolation {
    /// PostgreSQL's default.
    ReadCommitted,
    /// Flotilla's default.
    Serializable,
}

impl SqlIsolation {
    /// Returns the level's name on the command line.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::ReadCommitted => "read-committed",
            Self::Serializable => "serializable",
        }
    }
}

/// The values of pgbench's `--protocol`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum QueryProtocol {
    /// The simple query protocol, with the values in the text of each statement.
    Simple,
    /// The extended query protocol. Each statement is parsed again for each execution.
    Extended,
    /// The extended query protocol with prepared statements.
    Prepared,
}

impl QueryProtocol {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Simple => "simple",
            Self::Extended => "extended",
            Self::Prepared => "prepared",
        }
    }
}
