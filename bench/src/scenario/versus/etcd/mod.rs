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
//! - All sides run the same workload code with the same seed, so they access the same keys with the same values.
//! - etcd has no streaming API for gets and puts. Flotilla's streams are compared with etcd's unary RPCs at the same
//!   client count, and are measured directly after them.
//! - Puts leave background work, such as compactions, that would slow down the next side. Each round therefore starts
//!   with the workloads that only read, and every other measurement waits until all clusters are idle.

mod outcome;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum as _;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::{round_order, version};
use crate::args::{ClusterArgs, Distribution, VersusEtcd, VersusWorkload};
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::versus::{Measurement, Operation, Side};
use crate::runner::pace::Load;
use crate::target::{Etcd, Target};
use crate::workload::keys::{KeyChooser, ValueGenerator};
use crate::workload::kv::{SingleKeys, connection_per_client, shared_client};
use crate::workload::load::{NumberedRows, load_rows};

/// Estimated overhead per measurement for waiting, connecting, draining and collecting metrics.
const OVERHEAD: Duration = Duration::from_secs(1);
/// Estimated loading speed on a slow machine, in keys per second.
const LOAD_RATE: f64 = 20_000.0;
/// Number of rows per scan, which is the maximum of YCSB workload E.
const SCAN_ROWS: u32 = 100;

/// Runs the comparison. Returns `false` if a run failed.
pub(super) async fn run(args: &VersusEtcd) -> Result<bool, BenchError> {
    let cells = cells(&args.workloads, &args.clients);
    print_plan(args, &cells);
    let previous = args.timed.local.with_program(args.previous.as_ref()).program()?;
    let versions = [
        version(&args.common.etcd, "--etcd").await?,
        version(&args.timed.local.program()?, "--flotilla").await?,
        version(&previous, "--previous").await?,
    ];
    let (environment, measurements) = cluster::with_temp_dir(&args.timed.local, async |dir| {
        let environment = args.timed.local.check_environment(args).await?;
        let mut clusters = Clusters::start(args, dir).await?;
        Ok((environment, clusters.rounds(args, &cells).await?))
    })
    .await?;
    Ok(outcome::publish(args, environment, &versions, &measurements)?)
}

/// Returns the operations and client counts of one round, in the order in which they are measured.
fn cells(workloads: &[VersusWorkload], clients: &[u32]) -> Vec<(Operation, u32)> {
    let mut cells = Vec::new();
    for workload in VersusWorkload::value_variants().iter().filter(|workload| workloads.contains(workload)) {
        for clients in clients {
            cells.extend(Operation::of(*workload).iter().map(|operation| (*operation, *clients)));
        }
    }
    cells
}

/// Prints the planned measurements and their estimated duration.
fn print_plan(args: &VersusEtcd, cells: &[(Operation, u32)]) {
    let sides: Vec<Side> =
        cells.iter().flat_map(|(operation, _)| Side::of(*operation, args.previous.is_some())).collect();
    let measurements = args.rounds * u32::try_from(sides.len()).unwrap_or(u32::MAX);
    let clusters = Side::ALL.iter().filter(|side| sides.contains(side)).count();
    let loading = Duration::from_secs_f64(args.keys as f64 * clusters as f64 / LOAD_RATE);
    let all = (args.timed.warm_up + args.timed.duration + OVERHEAD) * measurements + loading;
    note!(
        "plan: load {} keys into each of {clusters} clusters, then run {} rounds of {} cases ({measurements} \
         measurements of {:?}, each after {:?} of warm-up); about {} minutes in total",
        args.keys,
        args.rounds,
        cells.len(),
        args.timed.duration,
        args.timed.warm_up,
        all.as_secs().div_ceil(60),
    );
}

/// Starts and loads a Flotilla cluster. All settings are defaults, except for the log writer's priority and those
/// that [`cluster`] gives every scenario.
async fn start(side: Side, args: &VersusEtcd, values: &Arc<ValueGenerator>, dir: &Path) -> Result<Servers, BenchError> {
    let log_priority = if side == Side::Raised { "raised" } else { "normal" };
    let local = args.timed.local.with_program(args.previous.as_ref().filter(|_| side == Side::Previous));
    let mut cluster = local.start(side.name(), dir, &["--raft-log-priority", log_priority]).await?;
    cluster::fill(&mut cluster, values, args.keys, args.ranges).await?;
    Ok(cluster)
}

/// The clusters under comparison, loaded with the same rows.
struct Clusters {
    /// [`Side::Raised`] is present only if a workload needs it.
    sides: BTreeMap<Side, Servers>,
    values: Arc<ValueGenerator>,
}

impl Clusters {
    async fn start(args: &VersusEtcd, dir: &Path) -> Result<Self, BenchError> {
        let values =
            Arc::new(ValueGenerator::new(args.common.value_size, &mut StdRng::seed_from_u64(args.common.seed)));
        note!("starting and loading the clusters");
        let mut etcd = cluster::etcd::start(&args.common.etcd, dir).await?;
        load_rows(&Etcd::open(&etcd.args()).await?, Arc::new(NumberedRows(Arc::clone(&values))), args.keys).await?;
        cluster::etcd::restart(&mut etcd).await?;
        let flotilla = start(Side::Flotilla, args, &values, dir).await?;
        let mut sides = BTreeMap::from([(Side::Etcd, etcd), (Side::Flotilla, flotilla)]);
        if args.workloads.contains(&VersusWorkload::Put) {
            sides.insert(Side::Raised, start(Side::Raised, args, &values, dir).await?);
        }
        if args.previous.is_some() {
            sides.insert(Side::Previous, start(Side::Previous, args, &values, dir).await?);
        }
        Ok(Self { sides, values })
    }

    async fn rounds(&mut self, args: &VersusEtcd, cells: &[(Operation, u32)]) -> Result<Vec<Measurement>, BenchError> {
        let (mut measurements, mut seed) = (Vec::new(), args.common.seed);
        for round in 0..args.rounds {
            for (_, servers) in self.sides.iter_mut().filter(|(side, _)| **side != Side::Etcd) {
                cluster::wait_until_settled(servers).await?;
            }
            self.wait_until_idle().await?;
            for &(operation, clients) in cells {
                // Use a new seed for each cell and round (see `TimedArgs::once`), but the same seed for all sides.
                seed = seed.wrapping_add(1);
                for side in round_order(&Side::of(operation, args.previous.is_some()), round as usize) {
                    if operation.writes() {
                        self.wait_until_idle().await?;
                    }
                    let run = self.measure(args, side, operation, clients, (round, seed)).await?;
                    self.sides.values_mut().try_for_each(Servers::check_alive)?;
                    let measurement = Measurement { round: round + 1, operation, clients, side, run };
                    note!("{measurement}");
                    measurements.push(measurement);
                }
            }
        }
        Ok(measurements)
    }

    /// Waits until all clusters are idle.
    async fn wait_until_idle(&self) -> Result<(), BenchError> {
        let nodes: Vec<u32> = self.sides.values().flat_map(|side| side.args().server_pids).collect();
        cluster::wait_until_idle(&nodes).await
    }

    async fn measure(
        &self,
        args: &VersusEtcd,
        side: Side,
        operation: Operation,
        clients: u32,
        (round, seed): (u32, u64),
    ) -> Result<Run, BenchError> {
        let streams = operation != operation.unary();
        let mut cluster = ClusterArgs { unary: !streams, ..self.sides[&side].args() };
        // Rotate the first node. The leader responds faster, so with one client the result depends on which node it
        // connects to.
        let first = round as usize % cluster.host.len();
        cluster.host.rotate_left(first);
        let run = args.timed.once(cluster, seed);
        let work = match operation.workload() {
            VersusWorkload::Get => SingleKeys::uniform(args.keys, &self.values, 1.0),
            VersusWorkload::Scan => SingleKeys::scans(args.keys, &self.values, SCAN_ROWS),
            VersusWorkload::Put => SingleKeys::uniform(args.keys, &self.values, 0.0),
            VersusWorkload::Zipf => SingleKeys::new(KeyChooser::new(Distribution::Zipf, args.keys), &self.values, 0.5),
            VersusWorkload::HotKey => SingleKeys::uniform(1, &self.values, 0.0),
        };
        let load = Load { clients, rate: None };
        match side {
            Side::Etcd => connection_per_client::<Etcd, _>(work, &run, load).await,
            Side::Flotilla | Side::Raised | Side::Previous => shared_client(work, &run, load).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_come_first_and_streams_follow_unary_rpcs() {
        use Operation::{HotKey, Scan, StreamHotKey};
        assert_eq!(
            cells(&[VersusWorkload::HotKey, VersusWorkload::Scan, VersusWorkload::HotKey], &[1, 8]),
            [(Scan, 1), (Scan, 8), (HotKey, 1), (StreamHotKey, 1), (HotKey, 8), (StreamHotKey, 8)]
        );
        assert!(cells(VersusWorkload::value_variants(), &[1]).is_sorted_by_key(|(operation, _)| operation.writes()));
    }
}
