//! `flotilla-bench adversity`: runs one continuous workload on three datacenters through a series of faults.
//!
//! Each datacenter has one node. The [`workload`] runs in an open loop through one SDK client with default options,
//! and records every operation. Meanwhile [`phases`] injects the faults, and confirms that each has taken effect.
//! Afterwards the [`checker`] compares the data on the surviving nodes with the recorded history. [`stats`] derives
//! latencies and gaps from the same history, and [`report`] prints them.
//!
//! The scenario fails if the data is wrong or an operation has failed. Latencies and gaps depend on the machine, and
//! are only reported.

mod checker;
mod phases;
mod report;
mod stats;
mod workload;

use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::{Client, Options};

use self::phases::TestCluster;
use self::report::Report;
use self::workload::{Keyspace, RecordedMix};
use crate::args::{Adversity as Args, ClusterArgs, RunArgs};
use crate::error::BenchError;
use crate::report::saved::save;
use crate::runner::pace::Load;
use crate::runner::run::measure_during;
use crate::{cluster, output};

/// There are enough clients for the operations of this many seconds. With few clients, all would soon wait for an
/// unavailable range, and the other ranges would appear to be unavailable too.
const BACKLOG_SECONDS: u32 = 10;
/// The time by which all phases together may exceed their minimum length.
const OVERRUN_MAX: Duration = Duration::from_secs(900);

/// Runs the scenario. Returns `false` if an operation failed or the checker found an anomaly.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let report = cluster::with_temp_dir(&args.local, async |dir| measure(args, dir).await).await?;
    report.print(&mut output::tables(args.local.json.as_deref()))?;
    save(args.local.json.as_deref(), &report)?;
    if let Some(path) = &args.html {
        let page = report.html().map_err(|error| std::io::Error::other(error.to_string()))?;
        output::write_file(path, page.as_bytes())?;
    }
    Ok(report.passed())
}

async fn measure(args: &Args, dir: &Path) -> Result<Report, BenchError> {
    let environment = args.local.check_environment(args).await?;
    let mut cluster = TestCluster::start(args, dir).await?;
    let options = Options::insecure();
    // The runner gets no server addresses, because restarts reset the metrics that it would collect.
    let unobserved = ClusterArgs { timeout: options.timeout, ..ClusterArgs::default() };
    let run =
        RunArgs::once(unobserved, Duration::ZERO, args.phase_duration * args.phases.len() as u32 + OVERRUN_MAX, 1);
    let client = Client::connect(cluster.addresses(), options).await?;

    let (keyspace, origin) = (Keyspace { keys: args.keys, ranges: args.ranges }, Instant::now());
    let load = Load { clients: args.rate * BACKLOG_SECONDS, rate: Some(args.rate) };
    let workload = RecordedMix::new(keyspace, origin);
    let (measured, workload, phases) = measure_during(&client, workload, &run, load, cluster.run(origin)).await?;

    note!("verifying the data");
    let history = workload.into_history();
    let verdict = checker::verify(&client, keyspace, &history).await?;
    let (phases, timeline) = stats::summarize(&history, args.ranges, phases);
    Ok(Report { workload: "adversity", environment, phases, unsent: measured.record.unsent, verdict, timeline })
}
