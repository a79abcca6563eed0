//! Options of the workloads, which run against an existing cluster.

use clap::{Args, ValueEnum};
use flotilla_check::transactions::Level;
use flotilla_client::{Isolation, TxnOptions};
use serde::Serialize;

/// Options for interactive transactions.
#[derive(Debug, Clone, Copy, Args, Serialize)]
pub(crate) struct TxnArgs {
    /// Lock keys that will be written when they are first read, like SELECT FOR UPDATE.
    #[arg(long)]
    pub(crate) lock: bool,
    /// Isolation level of the transactions.
    #[arg(long, value_enum, default_value_t = IsolationArg::Serializable)]
    pub(crate) isolation: IsolationArg,
}

/// A transaction isolation level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum IsolationArg {
    /// Strict serializability: the serial order is also consistent with real time.
    Strict,
    /// Transactions behave as if they ran one at a time.
    Serializable,
    /// All reads see the data that was committed when the transaction began.
    Snapshot,
    /// Each read sees the data that was committed before that read.
    ReadCommitted,
}

impl IsolationArg {
    pub(crate) fn options(self) -> TxnOptions {
        let isolation = match self {
            Self::Strict | Self::Serializable => Isolation::Serializable,
            Self::Snapshot => Isolation::Snapshot,
            Self::ReadCommitted => Isolation::ReadCommitted,
        };
        TxnOptions { isolation, strict: self == Self::Strict, ..TxnOptions::default() }
    }

    /// Returns the name of the level in SQL, or `None` if SQL has no such level.
    pub(crate) const fn sql(self) -> Option<&'static str> {
        match self {
            Self::Strict => None,
            Self::Serializable => Some("serializable"),
            Self::Snapshot => Some("repeatable read"),
            Self::ReadCommitted => Some("read committed"),
        }
    }

    /// Converts to the history checker's isolation level.
    pub(crate) const fn level(self) -> Level {
        match self {
            Self::Strict => Level::Strict,
            Self::Serializable => Level::Serializable,
            Self::Snapshot => Level::Snapshot,
            Self::ReadCommitted => Level::ReadCommitted,
        }
    }
}

/// Options of `flotilla-bench kv`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Kv {
    /// System to benchmark. For etcd, pass its client addresses to --host and, for metrics, also to --http.
    #[arg(long, value_enum, default_value_t = TargetArg::Flotilla, conflicts_with = "url")]
    pub(crate) target: TargetArg,
    /// Give each client its own connection. Clients are assigned to nodes round-robin.
    #[arg(long, conflicts_with_all = ["connections", "url"])]
    pub(crate) connection_per_client: bool,
    /// Fraction of operations that are gets, from 0 to 1. The rest are puts and scans.
    #[arg(long, default_value_t = 0.5, value_parser = fraction)]
    pub(crate) read_share: f64,
    /// Fraction of the operations other than gets that are scans, from 0 to 1. The rest are puts.
    #[arg(long, default_value_t = 0.0, value_parser = fraction)]
    pub(crate) scan_share: f64,
    /// Number of consecutive keys that each scan reads.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) scan_rows: u32,
    /// Distribution from which keys are drawn.
    #[arg(long, value_enum, default_value_t = Distribution::Uniform)]
    pub(crate) distribution: Distribution,
    /// Value size in bytes. Values are incompressible.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=8 << 20))]
    pub(crate) value_size: u32,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Write all keys before the first run.
    #[arg(long)]
    #[serde(skip)]
    pub(crate) load: bool,
}

/// The systems and clients that `kv` can benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TargetArg {
    /// Flotilla, through its Rust SDK.
    Flotilla,
    /// Flotilla, through a plain gRPC client: one unary RPC per operation, with no retries or client-side throttling.
    Plain,
    /// etcd, through its v3 API.
    Etcd,
}

/// Options of `flotilla-bench bank`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Bank {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) txn: TxnArgs,
    /// Number of accounts. All accounts are deleted and recreated before each run.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(2..=100_000))]
    pub(crate) accounts: u64,
    /// Initial balance of each account.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(i64).range(1..=1_000_000_000))]
    pub(crate) balance: i64,
    /// With --lock, lock the two accounts of a transfer one after the other in random order, instead of in one batch.
    /// This provokes deadlocks, which abort some transfers.
    #[arg(long)]
    pub(crate) random_order: bool,
}

/// Options of `flotilla-bench counter`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Counter {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) txn: TxnArgs,
    /// Increment with a get and a put in an interactive transaction instead of the atomic increment request.
    #[arg(long)]
    pub(crate) interactive: bool,
}

/// Options of `flotilla-bench ycsb`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Ycsb {
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) txn: TxnArgs,
    /// YCSB core workload to run.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Mix::A)]
    #[serde(rename = "mix")]
    pub(crate) workload: Mix,
    /// Initial number of records.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) records: u64,
    /// Record size in bytes.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(0..=8 << 20))]
    pub(crate) value_size: u32,
    /// Reuse the records of an earlier run with the same --records and --value-size instead of loading them.
    #[arg(long)]
    #[serde(skip)]
    pub(crate) skip_load: bool,
}

/// The YCSB core workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
pub(crate) enum Mix {
    /// 50% reads, 50% updates.
    A,
    /// 95% reads, 5% updates.
    B,
    /// 100% reads.
    C,
    /// 95% reads, mostly of recently inserted records, 5% inserts.
    D,
    /// 95% scans of up to 100 records, 5% inserts.
    E,
    /// 50% reads, 50% read-modify-write transactions.
    F,
}

/// Options of `flotilla-bench txn`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Txn {
    /// Number of keys that each transaction writes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) keys: u32,
    /// Number of ranges over which the keys are spread.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) ranges: u32,
    /// Create these ranges by splitting before the first run.
    #[arg(long)]
    #[serde(skip)]
    pub(crate) split: bool,
    /// Number of distinct keys in each range.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) records: u64,
    /// Value size in bytes. Values are incompressible.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    pub(crate) value_size: u32,
    /// Number of rounds into which --duration is divided. Each round runs puts and then transactions.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,
}

/// Options of `flotilla-bench consistency`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct Consistency {
    /// Isolation levels, comma-separated. Each interactive transaction picks one at random.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = IsolationArg::value_variants().to_vec())]
    pub(crate) isolation: Vec<IsolationArg>,
}

/// A probability distribution over keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// Zipfian with exponent 0.99. The popular keys are scattered over the keyspace.
    Zipf,
    /// Ascending key order, with one cursor shared by all clients.
    Sequential,
    /// 90% of operations go to a contiguous 1% of the keys, and thus to one or a few ranges.
    Hot,
}

fn fraction(text: &str) -> Result<f64, String> {
    let fraction: f64 = text.parse().map_err(|_| "expected a number from 0 to 1".to_owned())?;
    if (0.0..=1.0).contains(&fraction) { Ok(fraction) } else { Err("expected a number from 0 to 1".to_owned()) }
}
