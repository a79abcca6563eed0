//! The command line. Doc comments on options and subcommands are the `--help` text.

mod common;
mod coordination;
mod recovery;
mod scenario;
mod tpcc;
mod versus;
mod workload;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

pub(crate) use common::{ClusterArgs, Options, RunArgs};
pub(crate) use coordination::{Coordination, CoordinationPart};
pub(crate) use recovery::{Adversity, Backup, Phase};
pub(crate) use scenario::{
    Breakdown, Contention, Failover, Fault, Geo, Idle, LocalArgs, Overload, ScaleOut, ScaleOutWorkload, TlsCost,
    TxnCost,
};
pub(crate) use tpcc::{SqlArgs, Tpcc, TpccLoad, TpccRun};
pub(crate) use versus::{
    ApiWorkload, Baseline, EtcdServer, LargeSuite, SqlIsolation, SqlWorkload, VersusEtcd, VersusEtcdApi,
    VersusPostgres, VersusPostgresLarge, VersusWorkload,
};
pub(crate) use workload::{
    Bank, Consistency, Counter, Distribution, IsolationArg, Kv, Mix, TargetArg, Txn, TxnArgs, Ycsb,
};

const VERSION: &str =
    if cfg!(unoptimised) { concat!(env!("CARGO_PKG_VERSION"), " (unoptimised)") } else { env!("CARGO_PKG_VERSION") };

/// Load generator and benchmark suite for Flotilla.
///
/// Workloads (kv to consistency in the list below) run against an existing cluster, given by --host or --url.
/// Scenarios (versus to overload) start their own clusters on this machine and remove them afterwards.
///
/// The exit status is 0 on success, 1 if the measurement failed or the cluster violated an invariant, and 2 for an
/// invalid command line.
#[derive(Debug, Parser)]
#[command(name = "flotilla-bench", version = VERSION)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run single-key gets and puts, and range scans.
    Kv(Options<Kv>),
    /// Transfer money between accounts in interactive transactions and check that the total never changes.
    Bank(Options<Bank>),
    /// Increment one counter from many clients and check that no increment is lost or applied twice.
    Counter(Options<Counter>),
    /// Run a core workload of the Yahoo! Cloud Serving Benchmark (YCSB).
    Ycsb(Options<Ycsb>),
    /// Load, run or check a workload derived from TPC-C, over SQL. Its results are not audited TPC-C results.
    #[command(subcommand)]
    Tpcc(Tpcc),
    /// Compare multi-range one-shot transactions with single puts.
    Txn(Options<Txn>),
    /// Run random transactions and check their history for isolation anomalies.
    Consistency(Options<Consistency>),
    /// Compare Flotilla with etcd or PostgreSQL under the same load (starts local clusters).
    #[command(subcommand)]
    Versus(Baseline),
    /// Measure the CPU cost of one-shot transactions relative to puts (starts a local cluster).
    TxnCost(TxnCost),
    /// Measure put throughput with TLS relative to --insecure (starts local clusters).
    TlsCost(TlsCost),
    /// Measure the latency, CPU time, allocations and context switches of each kind of request (starts local clusters).
    Breakdown(Breakdown),
    /// Measure hot keys, and transactions and point operations beside scans (starts local clusters).
    Contention(Contention),
    /// Measure how throughput grows with nodes or raftstore threads of a fixed capacity (starts local clusters).
    ScaleOut(ScaleOut),
    /// Measure the CPU, memory and network cost of idle ranges (starts a local cluster).
    Idle(Idle),
    /// Measure watches, locks and work queues, and compare the first two with etcd (starts local clusters).
    Coordination(Coordination),
    /// Measure how long writes are unavailable after a leader fails (starts local clusters).
    Failover(Failover),
    /// Run one workload through a backup, a stalled disk, a partition, a rolling restart and the loss of a datacenter
    /// (starts a local cluster).
    Adversity(Adversity),
    /// Measure throughput during a backup, and compare a restore with `kv import` (starts local clusters).
    Backup(Backup),
    /// Measure latency across three simulated regions (starts a local cluster).
    Geo(Geo),
    /// Measure throughput, latency and rejections beyond saturation (starts a local cluster).
    Overload(Overload),
    /// Delay and cut the links between local nodes that another program starts.
    ///
    /// Prints one line with an address for each node, which the node must use for --peer-advertise and the others for
    /// --join. Then reads the commands `cut LINKS` and `heal LINKS` from standard input until it ends, and responds to
    /// each with `ok`. LINKS are two lists of nodes, numbered from 1: 1,2/3 means the links from 1 and 2 to 3.
    Proxy(Proxy),
    /// Compare two JSON reports. A ratio above 1 means that the second is better.
    Compare(Compare),
    /// Render a JSON report as an HTML page with throughput and latency charts.
    Html(Html),
    /// Print a shell completion script.
    ///
    /// For example, add `source <(flotilla-bench completion bash)` to ~/.bashrc.
    Completion {
        /// Shell to generate the script for.
        shell: Shell,
    },
}

/// Options of `flotilla-bench proxy`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Proxy {
    /// Address that a node has after --peer-listen on its command line. Repeat the option for each node.
    #[arg(long, value_name = "ADDRESS", required = true)]
    pub(crate) node: Vec<String>,
    /// Round trip of some links, such as 1,2/3=70ms. May be repeated. Other links add no delay.
    #[arg(long, value_name = "LINKS=DURATION")]
    pub(crate) round_trip: Vec<String>,
}

/// Options of `flotilla-bench compare`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Compare {
    /// Baseline report, written with --json.
    pub(crate) before: PathBuf,
    /// Report of the same workload to compare with the baseline.
    pub(crate) after: PathBuf,
}

/// Options of `flotilla-bench html`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Html {
    /// Report to render, written with --json.
    pub(crate) report: PathBuf,
    /// HTML file to write. The page is self-contained.
    pub(crate) html: PathBuf,
}
