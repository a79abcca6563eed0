//! `flotilla-bench scaling`: the same load on clusters with more and more ranges.
//!
//! All have the same keys, and their stores lead equally many ranges. In each round they do the same one after the other, in the opposite
//! order from the round before, and are compared round by round (`rounds`). Who is not measured sleeps.

use std::io::Write;
use std::path::Path;

use flotilla_client::Client;
use serde::Serialize;

use crate::Failure;
use crate::args::{ClusterArgs, Scaling as Args};
use crate::kv::{SingleKeys, by_calls_or_streams};
use crate::local::{self, Servers};
use crate::machine::Origin;
use crate::pace::Load;
use crate::report::{Run, known, table};
use crate::rounds::{Ratio, median, median_run};
use crate::saved::{Series, save};
use crate::target::Target;

/// How puts get to the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum By {
    Calls,
    Streams,
}

impl By {
    const BOTH: [Self; 2] = [Self::Calls, Self::Streams];

    const fn name(self) -> &'static str {
        match self {
            Self::Calls => "calls",
            Self::Streams => "streams",
        }
    }

    /// Rounds count from 1. Calls get most of the time: their shares differ by a tenth, and by as much from round to round.
    const fn is_measured_in(self, round: u32) -> bool {
        matches!(self, Self::Calls) || round % 3 == 1
    }
}

/// One load over so many ranges.
#[derive(Serialize)]
struct Cell {
    ranges: u64,
    by: By,
    /// In each round.
    puts_per_second: Vec<f64>,
    /// Of the best cluster with several ranges.
    share_of_best: Ratio,
    /// The round with the median throughput.
    #[serde(skip)]
    run: Run,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    origin: Origin,
    series: Vec<Series>,
    cells: Vec<Cell>,
}

/// Measures, and says whether every operation succeeded.
pub(crate) async fn run(args: &Args) -> Result<bool, Failure> {
    let (origin, cells) = local::within(&args.timed.local, async |dir| {
        let origin = Origin::here(args, Some(dir)).await?;
        Ok((origin, measure(args, dir).await?))
    })
    .await?;
    print(&cells, &mut std::io::stdout().lock())?;
    let good = cells.iter().all(|cell| !cell.run.failed());
    let series = cells.iter().map(|Cell { ranges, by, run, .. }| {
        let what = if *by == By::Calls { "put" } else { "stream-put" };
        Series { name: format!("{what} ranges={ranges}"), runs: vec![run.clone()] }
    });
    let series = series.collect();
    save(args.timed.local.json.as_deref(), &Report { workload: "scaling", origin, series, cells })?;
    Ok(good)
}

/// A cluster whose keys lie in so many ranges, and what was measured there, round after round.
struct Cluster {
    ranges: u64,
    servers: Servers,
    runs: Vec<(By, Run)>,
}

impl Cluster {
    async fn start(args: &Args, dir: &Path, ranges: u64) -> Result<Self, Failure> {
        eprintln!("ranges: {ranges}");
        let dir = dir.join(ranges.to_string());
        std::fs::create_dir(&dir)?;
        let servers = args.timed.local.start_filled(&dir, args.keys, 1).await?;
        let client = Client::open(&servers.args()).await?;
        for into in tenfold(ranges).skip(1) {
            local::cut(&client, args.keys, into / 10, into).await?;
        }
        Ok(Self { ranges, servers, runs: Vec::new() })
    }

    fn runs(&self, by: By) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |(of, _)| *of == by).map(|(_, run)| run)
    }

    fn puts_per_second(&self, by: By) -> Vec<f64> {
        self.runs(by).map(|run| run.operations_per_second).collect()
    }
}

/// 1, 10, 100 and so on.
fn tenfold(most: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(1), |ranges| Some(ranges * 10)).take_while(move |ranges| *ranges <= most)
}

async fn measure(args: &Args, dir: &Path) -> Result<Vec<Cell>, Failure> {
    let (mut clusters, values, mut seed) = (Vec::new(), local::values(), 0);
    for ranges in tenfold(args.ranges_max) {
        clusters.push(Cluster::start(args, dir, ranges).await?);
    }
    let nodes: Vec<u32> = clusters.iter().flat_map(|cluster| cluster.servers.args().server_pids).collect();
    for round in 1..=args.rounds {
        for cluster in &mut clusters {
            local::spread(&mut cluster.servers).await?;
        }
        let loads = By::BOTH.into_iter().zip([args.clients, args.in_flight]);
        for (by, clients) in loads.filter(|(by, _)| by.is_measured_in(round)) {
            seed += 1;
            for Cluster { ranges, servers, runs } in &mut clusters {
                let run = args.timed.once(ClusterArgs { unary: by == By::Calls, ..servers.args() }, seed);
                let work = SingleKeys::uniform(args.keys, &values, 0.0);
                local::quiet(&nodes).await?;
                let run = by_calls_or_streams(work, &run, Load { clients, rate: None }).await?;
                eprintln!("round {round}, {}, {ranges} ranges: {:.0} a second", by.name(), run.operations_per_second);
                runs.push((by, run));
                servers.look_after()?;
            }
        }
        clusters.reverse();
    }
    clusters.sort_by_key(|cluster| cluster.ranges);
    Ok(By::BOTH.into_iter().flat_map(|by| cells(&clusters, by)).collect())
}

/// `clusters` begins with the one of a single range.
fn cells(clusters: &[Cluster], by: By) -> Vec<Cell> {
    let all: Vec<Vec<f64>> = clusters.iter().map(|cluster| cluster.puts_per_second(by)).collect();
    // A single range is no yardstick for more of them: one node serves all its clients, and sends what three would.
    let rivals = all.get(1..).filter(|several| !several.is_empty()).unwrap_or(&all);
    let cell = |(cluster, own): (&Cluster, &Vec<f64>)| {
        let run = median_run(cluster.runs(by).cloned().collect())?;
        let share_of_best = share_of_best(own, rivals)?;
        Some(Cell { ranges: cluster.ranges, by, puts_per_second: own.clone(), share_of_best, run })
    };
    clusters.iter().zip(&all).filter_map(cell).collect()
}

/// What part one cluster did, round by round, of what the one with the highest median did.
fn share_of_best(own: &[f64], all: &[Vec<f64>]) -> Option<Ratio> {
    let usual = |rounds: &[f64]| median(rounds.to_vec()).unwrap_or_default();
    let best = all.iter().max_by(|a, b| usual(a).total_cmp(&usual(b)))?;
    Ratio::new(own.iter().zip(best).map(|(own, best)| own / best.max(1.0)).collect())
}

fn print(cells: &[Cell], to: &mut impl Write) -> std::io::Result<()> {
    let header = ["ranges", "by", "of the best", "puts/s", "p50 ms", "p99 ms", "server µs CPU", "writes/entry"];
    let row = |cell: &Cell| {
        let named = [cell.ranges.to_string(), cell.by.name().to_owned(), cell.share_of_best.to_string()];
        named.into_iter().chain(figures(&cell.run)).collect()
    };
    writeln!(to, "{}\n", table(&header, cells.iter().map(row)))?;
    for Cell { ranges, by, share_of_best, run, .. } in cells {
        let [puts, p50, p99, cpu, together] = figures(run);
        writeln!(
            to,
            "result workload=scaling ok={} ranges={ranges} by={} clients={} puts_per_second={puts} \
             share_of_best={:.2} p50_ms={p50} p99_ms={p99} server_cpu={cpu} writes_per_entry={together}",
            !run.failed(),
            by.name(),
            run.clients,
            share_of_best.median,
        )?;
    }
    Ok(())
}

fn figures(run: &Run) -> [String; 5] {
    let ms = |of: fn(&crate::record::Latency) -> u64| known(run.kinds.first().map(|kind| of(kind) as f64 / 1e3), 2);
    [
        format!("{:.0}", run.operations_per_second),
        ms(|latency| latency.p50_us),
        ms(|latency| latency.p99_us),
        known(run.server_cpu_us_per_operation, 1),
        known(run.writes_per_proposal, 1),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_becomes_slower_between_two_clusters_spoils_one_round_and_not_the_share() {
        // It does half from the middle of the second round on: the medians of the two would make that 0.45.
        let all = [vec![100.0, 100.0, 50.0], vec![90.0, 45.0, 45.0]];
        assert_eq!(share_of_best(&all[1], &all).unwrap().to_string(), "0.90 (0.45 to 0.90)");
        assert_eq!(share_of_best(&all[0], &all).unwrap().median, 1.0);
    }
}
