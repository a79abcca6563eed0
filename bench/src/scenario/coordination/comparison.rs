//! Runs one measurement on Flotilla and on etcd in alternating order, and compares the results within each round.

use std::path::Path;

use super::outcome::{Case, Figures};
use crate::args::{ClusterArgs, Coordination as Args};
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::report::rounds::median;
use crate::report::versus::Side;
use crate::scenario::versus::{round_order, version};

/// A three-node cluster of each system.
pub(super) struct Clusters {
    pub(super) flotilla: Servers,
    etcd: Servers,
}

impl Clusters {
    pub(super) async fn start(args: &Args, dir: &Path) -> Result<Self, BenchError> {
        let version = version(&args.etcd, "--etcd").await?;
        note!("starting Flotilla and etcd {version}");
        let etcd = cluster::etcd::start(&args.etcd, dir).await?;
        // etcd does not raise the priority of its log writer either.
        Ok(Self { etcd, flotilla: args.local.start("flotilla", dir, &["--raft-log-priority", "normal"]).await? })
    }

    /// Returns the medians of Flotilla's figures, of etcd's, and of their ratios, as cases whose names end in `suffix`.
    /// All figures must be costs, so that a ratio above 1 favours Flotilla.
    pub(super) async fn compare(
        &mut self,
        rounds: u32,
        suffix: &str,
        measure: impl AsyncFn(Side, &ClusterArgs) -> Result<Figures, BenchError>,
    ) -> Result<[Case; 3], BenchError> {
        let nodes = [self.flotilla.args().server_pids, self.etcd.args().server_pids].concat();
        let (mut flotilla, mut etcd) = (Vec::new(), Vec::new());
        for round in 0..rounds as usize {
            for side in round_order(&[Side::Flotilla, Side::Etcd], round) {
                let (servers, results) =
                    if side == Side::Etcd { (&mut self.etcd, &mut etcd) } else { (&mut self.flotilla, &mut flotilla) };
                cluster::wait_until_idle(&nodes).await?;
                // Rotate the first node, because a leader learns of a commit before its followers.
                let mut cluster = servers.args();
                let first = round % cluster.host.len();
                cluster.host.rotate_left(first);
                let measured = measure(side, &cluster).await;
                servers.check_alive()?;
                let case = Case { name: format!("{}{suffix}", side.name()), figures: measured? };
                note!("round {}: {case}", round + 1);
                results.push(case.figures);
            }
        }
        let ratios = flotilla.iter().zip(&etcd).map(|(flotilla, etcd)| {
            flotilla.iter().zip(etcd).map(|((name, flotilla), (_, etcd))| (*name, etcd / flotilla)).collect()
        });
        let ratios = ratios.collect();
        Ok([("flotilla", flotilla), ("etcd", etcd), ("ratio", ratios)]
            .map(|(name, rounds)| Case { name: format!("{name}{suffix}"), figures: medians(&rounds) }))
    }
}

/// Returns the median of each figure over the rounds in which it is known.
fn medians(rounds: &[Figures]) -> Figures {
    let known = |index: usize| rounds.iter().map(|round| round[index].1).filter(|value| !value.is_nan()).collect();
    let names = rounds.iter().take(1).flatten().enumerate();
    names.map(|(index, (name, _))| (*name, median(known(index)).unwrap_or(f64::NAN))).collect()
}
