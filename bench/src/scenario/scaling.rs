//! `flotilla-bench scaling`: runs the same put load on clusters with 1, 10, 100 or more ranges.
//!
//! All clusters hold the same keys and have their leaders spread evenly. Each round measures the clusters one at a
//! time, in the reverse order of the previous round, while the ranges of the others fall asleep. Clusters are compared
//! within each round (see [`crate::report::rounds`]).

use std::io::Write;
use std::path::Path;

use flotilla_client::Client;
use serde::Serialize;

use crate::args::{ClusterArgs, Scaling as Args};
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::rounds::{Ratio, median, median_run};
use crate::report::saved::{Series, save};
use crate::runner::machine::Environment;
use crate::runner::pace::Load;
use crate::table::{or_dash, table};
use crate::target::Target;
use crate::workload::kv::{SingleKeys, shared_client};

/// How puts are sent to the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Transport {
    #[serde(rename = "calls")]
    Unary,
    Streams,
}

impl Transport {
    const BOTH: [Self; 2] = [Self::Unary, Self::Streams];

    const fn name(self) -> &'static str {
        match self {
            Self::Unary => "calls",
            Self::Streams => "streams",
        }
    }

    /// Returns whether the transport is measured in `round`, counted from 1. Unary RPCs get more rounds, because their
    /// differences between clusters (about 10%) are no larger than the noise between rounds.
    const fn is_measured_in(self, round: u32) -> bool {
        matches!(self, Self::Unary) || round % 3 == 1
    }
}

/// The result for one range count and transport.
#[derive(Serialize)]
struct Cell {
    ranges: u64,
    transport: Transport,
    /// Throughput in each round.
    puts_per_second: Vec<f64>,
    /// Throughput relative to the fastest cluster with more than one range.
    share_of_best: Ratio,
    /// The run with the median throughput, or a failed run if there is one.
    #[serde(skip)]
    run: Run,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    series: Vec<Series>,
    cells: Vec<Cell>,
}

/// Runs the scenario. Returns `false` if a run failed.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let (environment, cells) = cluster::with_temp_dir(&args.timed.local, async |dir| {
        let environment = args.timed.local.check_environment(args).await?;
        Ok((environment, measure(args, dir).await?))
    })
    .await?;
    print(&cells, &mut crate::output::tables(args.timed.local.json.as_deref()))?;
    let passed = cells.iter().all(|cell| !cell.run.failed());
    let series = cells.iter().map(|Cell { ranges, transport, run, .. }| {
        let operation = if *transport == Transport::Unary { "put" } else { "stream-put" };
        Series { name: format!("{operation} ranges={ranges}"), runs: vec![run.clone()] }
    });
    let series = series.collect();
    save(args.timed.local.json.as_deref(), &Report { workload: "scaling", environment, series, cells })?;
    Ok(passed)
}

/// A cluster with a given number of ranges, and its runs in round order.
struct Cluster {
    ranges: u64,
    servers: Servers,
    runs: Vec<(Transport, Run)>,
}

impl Cluster {
    async fn start(args: &Args, dir: &Path, ranges: u64) -> Result<Self, BenchError> {
        note!("preparing the cluster with {ranges} ranges");
        let dir = dir.join(ranges.to_string());
        std::fs::create_dir(&dir)?;
        let servers = args.timed.local.start_loaded(&dir, args.keys, 1).await?;
        let client = Client::open(&servers.args()).await?;
        for into in powers_of_ten(ranges).skip(1) {
            cluster::split_evenly(&client, args.keys, into / 10, into).await?;
        }
        Ok(Self { ranges, servers, runs: Vec::new() })
    }

    fn runs(&self, transport: Transport) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |(of, _)| *of == transport).map(|(_, run)| run)
    }

    fn puts_per_second(&self, transport: Transport) -> Vec<f64> {
        self.runs(transport).map(|run| run.operations_per_second).collect()
    }
}

/// Returns the powers of ten from 1 up to `max`.
fn powers_of_ten(max: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(1), |ranges| Some(ranges * 10)).take_while(move |ranges| *ranges <= max)
}

async fn measure(args: &Args, dir: &Path) -> Result<Vec<Cell>, BenchError> {
    let (mut clusters, values, mut seed) = (Vec::new(), cluster::values(), 0);
    for ranges in powers_of_ten(args.ranges_max) {
        clusters.push(Cluster::start(args, dir, ranges).await?);
    }
    let nodes: Vec<u32> = clusters.iter().flat_map(|cluster| cluster.servers.args().server_pids).collect();
    for round in 1..=args.rounds {
        for cluster in &mut clusters {
            cluster::wait_until_settled(&mut cluster.servers).await?;
        }
        let loads = Transport::BOTH.into_iter().zip([args.clients, args.in_flight]);
        for (transport, clients) in loads.filter(|(transport, _)| transport.is_measured_in(round)) {
            seed += 1;
            for Cluster { ranges, servers, runs } in &mut clusters {
                let run = args.timed.once(ClusterArgs { unary: transport == Transport::Unary, ..servers.args() }, seed);
                let work = SingleKeys::uniform(args.keys, &values, 0.0);
                cluster::wait_until_idle(&nodes).await?;
                let run = shared_client(work, &run, Load { clients, rate: None }).await?;
                note!("round {round}, {}, {ranges} ranges: {:.0} puts/s", transport.name(), run.operations_per_second);
                runs.push((transport, run));
                servers.check_alive()?;
            }
        }
        clusters.reverse();
    }
    clusters.sort_by_key(|cluster| cluster.ranges);
    Ok(Transport::BOTH.into_iter().flat_map(|transport| cells(&clusters, transport)).collect())
}

/// Computes the results for one transport. The first element of `clusters` must be the single-range cluster.
fn cells(clusters: &[Cluster], transport: Transport) -> Vec<Cell> {
    let all: Vec<Vec<f64>> = clusters.iter().map(|cluster| cluster.puts_per_second(transport)).collect();
    // Exclude the single-range cluster from the baseline. It is not comparable, because one node serves all clients and
    // sends all Raft traffic.
    let candidates = all.get(1..).filter(|several| !several.is_empty()).unwrap_or(&all);
    let cell = |(cluster, own): (&Cluster, &Vec<f64>)| {
        let run = median_run(cluster.runs(transport).cloned().collect())?;
        let share_of_best = share_of_best(own, candidates)?;
        Some(Cell { ranges: cluster.ranges, transport, puts_per_second: own.clone(), share_of_best, run })
    };
    clusters.iter().zip(&all).filter_map(cell).collect()
}

/// Returns the per-round ratio of `own` to the element of `all` with the highest median throughput.
fn share_of_best(own: &[f64], all: &[Vec<f64>]) -> Option<Ratio> {
    let median_of = |rounds: &[f64]| median(rounds.to_vec()).unwrap_or_default();
    let best = all.iter().max_by(|a, b| median_of(a).total_cmp(&median_of(b)))?;
    Ratio::new(own.iter().zip(best).map(|(own, best)| own / best.max(1.0)).collect())
}

fn print(cells: &[Cell], out: &mut impl Write) -> std::io::Result<()> {
    let header =
        ["ranges", "transport", "relative to best", "puts/s", "p50 ms", "p99 ms", "server µs CPU/op", "writes/entry"];
    let row = |cell: &Cell| {
        let labels = [cell.ranges.to_string(), cell.transport.name().to_owned(), cell.share_of_best.to_string()];
        labels.into_iter().chain(columns(&cell.run)).collect()
    };
    writeln!(out, "{}\n", table(&header, cells.iter().map(row)))?;
    for Cell { ranges, transport, share_of_best, run, .. } in cells {
        let [puts, p50, p99, cpu, writes_per_entry] = columns(run);
        writeln!(
            out,
            "result workload=scaling ok={} ranges={ranges} by={} clients={} puts_per_second={puts} \
             share_of_best={:.2} p50_ms={p50} p99_ms={p99} server_cpu={cpu} writes_per_entry={writes_per_entry}",
            !run.failed(),
            transport.name(),
            run.clients,
            share_of_best.median,
        )?;
    }
    Ok(())
}

/// Formats the columns that the table and the `result` line have in common.
fn columns(run: &Run) -> [String; 5] {
    let ms = |of: fn(&crate::runner::record::LatencyStats) -> u64| {
        or_dash(run.kinds.first().map(|kind| of(kind) as f64 / 1e3), 2)
    };
    [
        format!("{:.0}", run.operations_per_second),
        ms(|latency| latency.p50_us),
        ms(|latency| latency.p99_us),
        or_dash(run.server_cpu_us_per_operation, 1),
        or_dash(run.writes_per_proposal, 1),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowdown_within_one_round_does_not_skew_the_ratio() {
        // The machine slows to half speed in the middle of round 2. A ratio of medians would give 0.45.
        let all = [vec![100.0, 100.0, 50.0], vec![90.0, 45.0, 45.0]];
        assert_eq!(share_of_best(&all[1], &all).unwrap().to_string(), "0.90 (0.45 to 0.90)");
        assert_eq!(share_of_best(&all[0], &all).unwrap().median, 1.0);
    }
}
