//! `flotilla-bench`, the load generator for Flotilla. It measures throughput, latency and server CPU time, and checks
//! transactional invariants under load.
//!
//! A *workload* (`kv`, `bank`, ...) runs against an existing cluster. A *scenario* (`versus`, `failover`, ...) starts
//! its own clusters on this machine, runs workloads or injects faults, and removes the clusters afterwards.
//!
//! # Structure
//! Each module imports only modules further down the list.
//!
//! - [`scenario`]: experiments on local clusters.
//! - [`cluster`]: starts, loads and stops local clusters.
//! - [`workload`]: the operations that clients run, as implementations of [`runner::run::Workload`].
//! - [`report`]: result types such as [`report::Run`], printed as tables, JSON or HTML.
//! - [`runner`]: drives the clients, records latencies and collects server metrics.
//! - [`target`]: one key-value interface, [`target::Target`], over Flotilla, etcd and SQL.
//! - [`args`], [`error`], [`table`] and [`output`]: the command line, the error types, text tables, and output files.
//!
//! # Invariants
//! - In an open loop, latency is measured from an operation's scheduled start, which avoids coordinated omission.
//! - Systems that are compared run the same workload code over the same kind of gRPC channel or SQL driver.
//! - A server metric that is unavailable, for example after a node restart, is left out of a run's results.
//! - No server process outlives this process.
//!
//! # Exit status
//! 0 on success, 1 if the measurement failed or the cluster violated an invariant, and 2 for an invalid command line.
//! `kv`, `ycsb` and `txn` fail if any operation fails. `bank`, `counter`, `tpcc` and `consistency` tolerate failed
//! operations, so they can run while nodes are being killed.

#![warn(clippy::print_stderr)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

#[macro_use]
mod output;

mod args;
mod cluster;
mod error;
mod report;
mod runner;
mod scenario;
mod table;
mod target;
mod workload;

use std::io::Write;
use std::num::NonZero;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use clap_complete::Shell;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::runtime::Builder;

use args::{Cli, Command, Options, Tpcc};
use error::BenchError;
use report::{Run, html, saved};
use runner::machine::Environment;
use scenario::{
    adversity, backup, breakdown, contention, coordination, failover, geo, idle, overload, scale_out, tls_cost,
    txn_cost, versus,
};
use workload::{bank, consistency, counter, kv, tpcc, txn, ycsb};

/// CPU time that the load generator uses is lost to servers on the same machine. With the system allocator, half of its
/// CPU time per RPC goes to memory that one thread allocates and another frees.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    raise_open_file_limit();
    let cli = Cli::parse();
    let threads = threads(&cli.command);
    let runtime = match threads {
        1 => Builder::new_current_thread().enable_all().build(),
        _ => Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
    };
    match runtime.map_err(BenchError::File).and_then(|runtime| runtime.block_on(run(cli))) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            note!("error: {failure}");
            if matches!(failure, BenchError::Usage(_)) { ExitCode::from(2) } else { ExitCode::FAILURE }
        }
    }
}

/// Returns the number of runtime threads. Scenarios share the machine with the servers and use only half of its cores:
/// on two cores, a second thread takes more CPU from the servers than it adds in load.
fn threads(command: &Command) -> usize {
    use Command::{Bank, Consistency, Counter, Kv, Tpcc, Txn, Ycsb};
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let external_cluster =
        matches!(command, Kv(_) | Bank(_) | Counter(_) | Ycsb(_) | Tpcc(_) | Txn(_) | Consistency(_));
    if external_cluster { cores } else { cores.div_ceil(2) }
}

/// Raises the open file limit of this process and its child servers to the hard limit. The usual soft limit of 1,024 is
/// too low when each client has its own connection.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        note!("warning: failed to raise the open file limit above {:?}: {error}", limit.current);
    }
}

/// Executes the subcommand. Returns `false` if a run failed.
async fn run(cli: Cli) -> Result<bool, BenchError> {
    match cli.command {
        Command::Txn(Options { run, .. }) | Command::Consistency(Options { run, .. }) if run.cluster.uses_sql() => Err(
            BenchError::Usage("this workload needs Flotilla's key-value API: use --host instead of --url".to_owned()),
        ),
        Command::Kv(args) => run_workload("kv", &args, kv::run(&args.run, &args.own)).await,
        Command::Bank(args) => run_workload("bank", &args, bank::run(&args.run, &args.own)).await,
        Command::Counter(args) => run_workload("counter", &args, counter::run(&args.run, &args.own)).await,
        Command::Ycsb(args) => run_workload("ycsb", &args, ycsb::run(&args.run, &args.own)).await,
        Command::Tpcc(Tpcc::Load(args)) => tpcc::load(&args).await.map(|()| true),
        Command::Tpcc(Tpcc::Run(args)) => run_workload("tpcc", &args, tpcc::run(&args.run, &args.own)).await,
        Command::Tpcc(Tpcc::Check(args)) => tpcc::check(&args).await,
        Command::Txn(args) => run_workload("txn", &args, txn::run(&args.run, &args.own)).await,
        Command::Consistency(args) => run_workload("consistency", &args, consistency::run(&args.run, &args.own)).await,
        Command::Versus(args) => versus::run(&args).await,
        Command::TlsCost(args) => tls_cost::run(&args).await,
        Command::TxnCost(args) => txn_cost::run(&args).await,
        Command::Breakdown(args) => breakdown::run(&args).await,
        Command::Contention(args) => contention::run(&args).await,
        Command::ScaleOut(args) => scale_out::run(&args).await,
        Command::Overload(args) => overload::run(&args).await,
        Command::Idle(args) => idle::run(&args).await,
        Command::Coordination(args) => coordination::run(&args).await,
        Command::Failover(args) => failover::run(&args).await,
        Command::Adversity(args) => adversity::run(&args).await,
        Command::Backup(args) => backup::run(&args).await,
        Command::Geo(args) => geo::run(&args).await,
        Command::Proxy(args) => cluster::proxy::run(&args).await.map(|()| true),
        Command::Compare(args) => Ok(saved::compare(&args)?),
        Command::Html(args) => Ok(html::write(&args)?),
        Command::Completion { shell } => Ok(print_completion(shell).map(|()| true)?),
    }
}

/// Records the machine's details, runs a workload and reports the results. Returns `false` if a run failed.
async fn run_workload<A: clap::Args + Serialize>(
    workload: &'static str,
    args: &Options<A>,
    runs: impl Future<Output = Result<Vec<Run>, BenchError>>,
) -> Result<bool, BenchError> {
    let environment = Environment::capture(args, args.run.cluster.disk.as_deref()).await?;
    Ok(report::publish(workload, environment, args.run.json.as_deref(), &runs.await?)?)
}

fn print_completion(shell: Shell) -> std::io::Result<()> {
    // Generate into a buffer, because `generate` panics on a write error such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), env!("CARGO_BIN_NAME"), &mut script);
    // For bash, clap_complete 4.6 escapes the hyphen in the program's name in two different ways, so that the script
    // never finds the options of a subcommand.
    let script = String::from_utf8_lossy(&script).replace("flotilla__subcmd__bench", "flotilla__bench");
    output::tables(None).write_all(script.as_bytes())
}
