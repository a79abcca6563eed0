//! `flotilla-bench coordination`: measures watches, locks and work queues (docs/performance.md, "Coordination").
//!
//! Each part starts new clusters, so its results do not depend on the other parts. A failed request, or an event or a
//! task that is missing or repeated, fails its part. The remaining parts still run.

mod comparison;
mod delivery;
mod lock;
mod outcome;
mod queue;
mod watch_cost;
mod watch_latency;

use serde::Serialize;

use crate::args::{Coordination as Args, CoordinationPart as Part};
use crate::cluster;
use crate::error::BenchError;
use crate::report::saved::save;
use crate::runner::machine::Environment;
use outcome::Outcome;

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    parts: Vec<Outcome>,
}

/// Runs the selected parts. Returns `false` if one of them failed.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let environment = args.local.check_environment(args).await?;
    let mut report = Report { workload: "coordination", environment, parts: Vec::new() };
    for part in &args.parts {
        let measured = cluster::with_temp_dir(&args.local, async |dir| match part {
            Part::WatchLatency => watch_latency::measure(args, dir).await,
            Part::Watchers => watch_cost::many_watchers(args, dir).await,
            Part::IdleWatch => watch_cost::idle_ranges(args, dir).await,
            Part::Lock => lock::measure(args, dir).await,
            Part::Queue => queue::measure(args, dir).await,
        });
        let outcome = match measured.await {
            Err(BenchError::Interrupted) => return Err(BenchError::Interrupted),
            measured => Outcome::new(*part, measured),
        };
        outcome.print(&mut crate::output::tables(args.local.json.as_deref()))?;
        report.parts.push(outcome);
    }
    save(args.local.json.as_deref(), &report)?;
    Ok(report.parts.iter().all(Outcome::succeeded))
}
