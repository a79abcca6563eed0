//! `flotilla-bench versus etcd`: runs the same workloads against Flotilla and etcd on this machine.
//!
//! ```text
//!  start clusters ─► load all keys ─► round 1: each cell, each side ─► round 2 … ─► median of the per-round ratios
//! ```
//!
//! A *side* is one of the clusters, and a *cell* is an operation with a client count. These rules keep the comparison
//! fair:
//!
//! - The machine's speed drifts slowly, so the sides of a cell run seconds apart and are compared within each round.
//! - The order of the sides changes in every round.
//! - etcd has no streaming API for gets and puts. Flotilla's streams are compared with etcd's unary RPCs at the same
//!   client count, and are measured directly after them.
//! - Puts leave background work, such as compactions, that would slow down the next side. Each round therefore starts
//!   with the gets, and each put measurement waits until all clusters are idle.

mod etcd;
mod outcome;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::args::{ClusterArgs, Versus};
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::versus::{Measurement, Operation, Side};
use crate::runner::machine::Environment;
use crate::runner::pace::Load;
use crate::target::{Etcd, Target};
use crate::workload::keys::ValueGenerator;
use crate::workload::kv::{SingleKeys, connection_per_client, shared_client};
use crate::workload::load::{NumberedRows, load_rows};

/// Estimated overhead per measurement for waiting, connecting, draining and collecting metrics.
const OVERHEAD: Duration = Duration::from_secs(1);
/// Estimated loading speed on a slow machine, in keys per second.
const LOAD_RATE: f64 = 20_000.0;

/// Runs the comparison. Returns `false` if a run failed.
pub(crate) async fn run(args: &Versus) -> Result<bool, BenchError> {
    print_plan(args);
    let versions = [etcd::version(&args.etcd).await?, etcd::version(&args.timed.local.program()?).await?];
    let (environment, measurements) = cluster::with_temp_dir(&args.timed.local, async |dir| {
        let environment = Environment::capture(args, Some(dir)).await?;
        let mut clusters = Clusters::start(args, dir).await?;
        Ok((environment, clusters.rounds(args).await?))
    })
    .await?;
    Ok(outcome::publish(args, environment, &versions, &measurements)?)
}

/// Prints the planned measurements and their estimated duration.
fn print_plan(args: &Versus) {
    let sides: usize = Operation::ALL.iter().map(|operation| Side::of(*operation).len()).sum();
    let measurements = args.rounds * u32::try_from(sides * args.clients.len()).unwrap_or(u32::MAX);
    let loading = Duration::from_secs_f64(args.keys as f64 / LOAD_RATE) * 3;
    let all = (args.timed.warm_up + args.timed.duration + OVERHEAD) * measurements + loading;
    note!(
        "plan: load {} keys into each of three clusters, then run {} rounds of {} cases ({measurements} measurements \
         of {:?}, each after {:?} of warm-up); about {} minutes in total",
        args.keys,
        args.rounds,
        Operation::ALL.len() * args.clients.len(),
        args.timed.duration,
        args.timed.warm_up,
        all.as_secs().div_ceil(60),
    );
}

/// Starts and loads a Flotilla cluster. All settings are defaults, except for the log writer's priority and those
/// that [`cluster`] gives every scenario.
async fn start(side: Side, args: &Versus, values: &Arc<ValueGenerator>, dir: &Path) -> Result<Servers, BenchError> {
    let log_priority = if side == Side::Raised { "raised" } else { "normal" };
    let mut cluster = args.timed.local.start(side.name(), dir, &["--raft-log-priority", log_priority]).await?;
    cluster::fill(&mut cluster, values, args.keys, args.ranges).await?;
    Ok(cluster)
}

/// Returns the order of the sides in `round`. The first side rotates, and the order of the others is reversed after
/// each full rotation.
fn round_order(sides: &[Side], round: usize) -> Vec<Side> {
    let mut order = sides.to_vec();
    order.rotate_left(round % sides.len());
    if round / sides.len() % 2 == 1 {
        order[1..].reverse();
    }
    order
}

/// The clusters under comparison, loaded with the same rows.
struct Clusters {
    etcd: Servers,
    flotilla: Servers,
    raised: Servers,
    values: Arc<ValueGenerator>,
}

impl Clusters {
    async fn start(args: &Versus, dir: &Path) -> Result<Self, BenchError> {
        let values = Arc::new(ValueGenerator::new(args.value_size, &mut StdRng::seed_from_u64(args.seed)));
        note!("starting and loading etcd, flotilla, and flotilla with --raft-log-priority raised");
        let mut etcd = etcd::start(args, dir).await?;
        load_rows(&Etcd::open(&etcd.args()).await?, Arc::new(NumberedRows(Arc::clone(&values))), args.keys).await?;
        etcd::restart(&mut etcd).await?;
        let flotilla = start(Side::Flotilla, args, &values, dir).await?;
        let raised = start(Side::Raised, args, &values, dir).await?;
        Ok(Self { etcd, flotilla, raised, values })
    }

    async fn rounds(&mut self, args: &Versus) -> Result<Vec<Measurement>, BenchError> {
        let (mut measurements, mut seed) = (Vec::new(), args.seed);
        for round in 0..args.rounds {
            cluster::wait_until_settled(&mut self.flotilla).await?;
            cluster::wait_until_settled(&mut self.raised).await?;
            self.wait_until_idle().await?;
            // Measure the unary and streaming variants back to back for each client count.
            let cells = Operation::ALL.chunks(2).flat_map(|both| {
                args.clients.iter().flat_map(move |clients| both.iter().map(move |operation| (*operation, *clients)))
            });
            for (operation, clients) in cells {
                // Use a new seed for each cell and round (see `TimedArgs::once`), but the same seed for all sides.
                seed = seed.wrapping_add(1);
                for side in round_order(Side::of(operation), round as usize) {
                    if operation.unary() == Operation::Put {
                        self.wait_until_idle().await?;
                    }
                    let run = self.measure(args, side, operation, clients, (round, seed)).await?;
                    let measurement = Measurement { round: round + 1, operation, clients, side, run };
                    note!("{measurement}");
                    measurements.push(measurement);
                }
            }
        }
        for side in [&mut self.etcd, &mut self.flotilla, &mut self.raised] {
            side.check_alive()?;
        }
        Ok(measurements)
    }

    /// Waits until all clusters are idle.
    async fn wait_until_idle(&self) -> Result<(), BenchError> {
        let nodes: Vec<u32> =
            [&self.etcd, &self.flotilla, &self.raised].into_iter().flat_map(|side| side.args().server_pids).collect();
        cluster::wait_until_idle(&nodes).await
    }

    async fn measure(
        &mut self,
        args: &Versus,
        side: Side,
        operation: Operation,
        clients: u32,
        (round, seed): (u32, u64),
    ) -> Result<Run, BenchError> {
        let cluster = match side {
            Side::Etcd => &mut self.etcd,
            Side::Flotilla => &mut self.flotilla,
            Side::Raised => &mut self.raised,
        };
        cluster.check_alive()?;
        let streams = operation != operation.unary();
        let mut cluster = ClusterArgs { unary: !streams, ..cluster.args() };
        // Rotate the first node. The leader responds faster, so with one client the result depends on which node it
        // connects to.
        let first = round as usize % cluster.host.len();
        cluster.host.rotate_left(first);
        let run = args.timed.once(cluster, seed);
        let read_share = if operation.unary() == Operation::Get { 1.0 } else { 0.0 };
        let work = SingleKeys::uniform(args.keys, &self.values, read_share);
        let load = Load { clients, rate: None };
        match side {
            Side::Etcd => connection_per_client::<Etcd, _>(work, &run, load).await,
            Side::Flotilla | Side::Raised => shared_client(work, &run, load).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_of_sides_is_balanced_and_changes_every_round() {
        for sides in [Side::of(Operation::Get), Side::of(Operation::Put)] {
            let orders: Vec<Vec<Side>> = (0..2 * sides.len()).map(|round| round_order(sides, round)).collect();
            let first = |side: &Side| orders.iter().filter(|order| order[0] == *side).count();
            assert!(sides.iter().all(|side| first(side) == 2), "{orders:?}");
            assert!(orders.windows(2).all(|rounds| rounds[0] != rounds[1]), "{orders:?}");
        }
    }
}
