//! The load harness: puts load on a running cluster and measures throughput, latency, and what it costs the servers.
//!
//! Exit status: 0 if all is well, 1 if the cluster could not be measured or did not keep its promises, 2 for a command line
//! that makes no sense. Workloads that look for no promise (kv, ycsb, txn) want all operations to succeed; those that do
//! (bank, counter, consistency) may be run while nodes are killed.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod args;
mod bank;
mod consistency;
mod counter;
mod failover;
mod geo;
mod idle;
mod keys;
mod kv;
mod limits;
mod load;
mod local;
mod machine;
mod overload;
mod pace;
mod page;
mod price;
mod record;
mod report;
mod rounds;
mod run;
mod saved;
mod scaling;
mod scrape;
mod soak;
mod target;
mod txn;
mod versus;
mod ycsb;

use std::num::NonZero;
use std::process::ExitCode;

use clap::Parser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use thiserror::Error;
use tokio::runtime::Builder;

use args::{Arguments, Options, Workload};
use machine::Origin;
use report::Run;

/// What the harness spends is missing to servers on the same machine, and half of what a call costs it is memory that other threads free.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Why there is no report.
#[derive(Debug, Error)]
enum Failure {
    #[error(transparent)]
    Target(#[from] target::TargetError),
    #[error(transparent)]
    Scrape(#[from] scrape::ScrapeError),
    #[error(transparent)]
    Server(#[from] local::ServerError),
    #[error("interrupted")]
    Interrupted,
    #[error("a client of the harness ended: {0}")]
    Task(String),
    #[error(transparent)]
    File(#[from] std::io::Error),
}

impl From<flotilla_client::Error> for Failure {
    fn from(error: flotilla_client::Error) -> Self {
        Self::Target(error.into())
    }
}

fn main() -> ExitCode {
    allow_connections();
    let arguments = Arguments::parse();
    let threads = threads(&arguments.workload);
    let runtime = match threads {
        1 => Builder::new_current_thread().enable_all().build(),
        _ => Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
    };
    match runtime.map_err(Failure::File).and_then(|runtime| runtime.block_on(run(arguments))) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            eprintln!("error: {failure}");
            ExitCode::FAILURE
        }
    }
}

/// How many threads the load has. Where the harness starts the servers, half of the cores are theirs: on two cores a second thread takes
/// more from them than it adds to the load.
fn threads(workload: &Workload) -> usize {
    use Workload::{Bank, Consistency, Counter, Kv, Txn, Ycsb};
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let elsewhere = matches!(workload, Kv(_) | Bank(_) | Counter(_) | Ycsb(_) | Txn(_) | Consistency(_));
    if elsewhere { cores } else { cores.div_ceil(2) }
}

/// Lets this process, and the servers that it starts, open as many files as the system allows. Shells allow 1,024 by default,
/// and each client may have a connection of its own.
fn allow_connections() {
    let allowed = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: allowed.maximum, ..allowed }) {
        eprintln!("only {:?} files may be open at once: {error}", allowed.current);
    }
}

/// Whether all runs were good.
async fn run(arguments: Arguments) -> Result<bool, Failure> {
    match arguments.workload {
        Workload::Kv(args) => measured("kv", &args, kv::run(&args.run, &args.own)).await,
        Workload::Bank(args) => measured("bank", &args, bank::run(&args.run, &args.own)).await,
        Workload::Counter(args) => measured("counter", &args, counter::run(&args.run, &args.own)).await,
        Workload::Ycsb(args) => measured("ycsb", &args, ycsb::run(&args.run, &args.own)).await,
        Workload::Txn(args) => measured("txn", &args, txn::run(&args.run, &args.own)).await,
        Workload::Consistency(args) => measured("consistency", &args, consistency::run(&args.run, &args.own)).await,
        Workload::Versus(args) => versus::run(&args).await,
        Workload::Price(args) => price::run(&args).await,
        Workload::Limits(args) => limits::run(&args).await,
        Workload::Scaling(args) => scaling::run(&args).await,
        Workload::Overload(args) => overload::run(&args).await,
        Workload::Idle(args) => idle::run(&args).await,
        Workload::Failover(args) => failover::run(&args).await,
        Workload::Geo(args) => geo::run(&args).await,
        Workload::Soak(args) => soak::run(&args).await,
        Workload::Compare(args) => Ok(saved::compare(&args)?),
        Workload::Page(args) => Ok(page::write(&args)?),
    }
}

/// Looks at the machine, does the runs and tells what came of them.
async fn measured<A: clap::Args + Serialize>(
    workload: &'static str,
    args: &Options<A>,
    runs: impl Future<Output = Result<Vec<Run>, Failure>>,
) -> Result<bool, Failure> {
    let origin = Origin::here(args, args.run.cluster.disk.as_deref()).await?;
    Ok(report::tell(workload, origin, args.run.json.as_deref(), &runs.await?)?)
}
