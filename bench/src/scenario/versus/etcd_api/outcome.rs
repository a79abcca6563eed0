//! Reports each system's medians over the rounds, and the medians of the ratios within each round.

use std::fmt;
use std::io::Write;

use clap::ValueEnum as _;

use crate::args::{ApiWorkload, EtcdServer, VersusEtcdApi};
use crate::report::Run;
use crate::report::rounds::{Ratio, failed_and_median, median};
use crate::report::saved::{Report, Series, save};
use crate::runner::machine::Environment;
use crate::runner::record::OpKind;
use crate::table::{or_dash, table};

/// The result of one system for one workload and client count in one round.
pub(super) struct Measurement {
    pub(super) system: EtcdServer,
    pub(super) workload: ApiWorkload,
    pub(super) run: Run,
}

/// The operations per second of one kind, their p50 and p99 in milliseconds, and the CPU time of all nodes per
/// operation of any kind in microseconds.
type Figures = [f64; 4];

/// Returns `None` if no operation of `kind` succeeded or the CPU time is unknown.
fn figures(run: &Run, kind: OpKind) -> Option<Figures> {
    let stats = run.kinds.iter().find(|stats| stats.kind == kind)?;
    Some([stats.per_second, stats.p50_us as f64 / 1e3, stats.p99_us as f64 / 1e3, run.server_cpu_us_per_operation?])
}

/// Divides the figures so that a ratio above 1 favours Flotilla.
fn ratios(etcd: Figures, flotilla: Figures) -> Figures {
    [flotilla[0] / etcd[0], etcd[1] / flotilla[1], etcd[2] / flotilla[2], etcd[3] / flotilla[3]]
}

/// Returns the values of each figure in all rounds.
fn columns(rounds: &[Figures]) -> [Vec<f64>; 4] {
    std::array::from_fn(|index| rounds.iter().map(|round| round[index]).collect())
}

/// Returns whether an open loop fell behind its schedule. Its latencies then consist mostly of the wait for a client.
fn is_behind(run: &Run) -> bool {
    run.rate.is_some() && run.errors.is_empty() && !run.sustains_rate()
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { system, workload, run } = self;
        write!(f, "{} with {} clients, {}:", workload.name(), run.clients, system.name())?;
        for stats in &run.kinds {
            let [p50, p99] = [stats.p50_us, stats.p99_us].map(|micros| micros as f64 / 1e3);
            write!(f, " {:.0} {}/s, p50 {p50:.2} ms, p99 {p99:.2} ms;", stats.per_second, stats.kind.name())?;
        }
        write!(f, " {} µs CPU/op", or_dash(run.server_cpu_us_per_operation, 0))?;
        if is_behind(run) {
            write!(f, "; below the offered rate")?;
        }
        if run.errors.is_empty() { Ok(()) } else { write!(f, "; errors: {:?}", run.errors) }
    }
}

/// Prints the comparison and writes the JSON report if requested. Returns `false` if a run failed.
pub(super) fn publish(
    args: &VersusEtcdApi,
    environment: Environment,
    measurements: &[Measurement],
) -> std::io::Result<bool> {
    let runs = |system: EtcdServer, workload: ApiWorkload, clients: u32| {
        let cell = measurements.iter().filter(move |m| (m.system, m.workload) == (system, workload));
        cell.map(|measurement| &measurement.run).filter(move |run| run.clients == clients)
    };
    let (mut absolute, mut relative, mut lines) = (Vec::new(), Vec::new(), Vec::new());
    for (workload, clients) in args.cells() {
        for kind in OpKind::ALL {
            let cell = [workload.name().to_owned(), kind.name().to_owned(), clients.to_string()];
            for &system in EtcdServer::value_variants() {
                let rounds: Vec<Figures> =
                    runs(system, workload, clients).filter_map(|run| figures(run, kind)).collect();
                if !rounds.is_empty() {
                    let medians = columns(&rounds).into_iter().zip([0, 2, 2, 0]);
                    let medians = medians.map(|(values, digits)| or_dash(median(values), digits));
                    absolute.push(cell.iter().cloned().chain([system.name().to_owned()]).chain(medians).collect());
                }
            }
            let pairs = runs(EtcdServer::Etcd, workload, clients).zip(runs(EtcdServer::Flotilla, workload, clients));
            let rounds: Vec<Figures> = pairs
                .filter_map(|(etcd, flotilla)| Some(ratios(figures(etcd, kind)?, figures(flotilla, kind)?)))
                .collect();
            if let [Some(rate), Some(p50), Some(p99), Some(cpu)] = columns(&rounds).map(Ratio::new) {
                lines.push(format!(
                    "ratio workload={} kind={} clients={clients} throughput={:.2} p50={:.2} p99={:.2} cpu={:.2}",
                    cell[0], cell[1], rate.median, p50.median, p99.median, cpu.median
                ));
                relative.push(cell.into_iter().chain([rate, p50, p99, cpu].map(|ratio| ratio.to_string())).collect());
            }
        }
    }
    let mut out = crate::output::tables(args.timed.local.json.as_deref());
    let header = ["workload", "kind", "clients", "system", "ops/s", "p50 ms", "p99 ms", "server CPU µs/op"];
    writeln!(out, "\nMedian of {} rounds\n\n{}\n", args.rounds, table(&header, absolute.into_iter()))?;
    if !lines.is_empty() {
        let header = ["workload", "kind", "clients", "throughput", "p50", "p99", "server CPU"];
        writeln!(out, "Ratio to etcd (above 1 favours Flotilla): median of {} rounds (min to max)\n", args.rounds)?;
        writeln!(out, "{}\n\n{}", table(&header, relative.into_iter()), lines.join("\n"))?;
    }
    for measurement in measurements {
        if measurement.run.failed() {
            writeln!(out, "warning: the results include a failed run: {measurement}")?;
        } else if is_behind(&measurement.run) {
            writeln!(out, "warning: the results include queueing in the client; lower --watch-rate: {measurement}")?;
        }
    }

    let mut series = Vec::new();
    for &workload in &args.workloads {
        for &system in &args.systems {
            let rounds = args.clients.iter().map(|clients| runs(system, workload, *clients).cloned().collect());
            let name = format!("{} {}", system.name(), workload.name());
            series.push(Series { name, runs: rounds.flat_map(failed_and_median).collect() });
        }
    }
    save(args.timed.local.json.as_deref(), &Report { workload: "versus-etcd-api", environment, series })?;
    Ok(!measurements.iter().any(|measurement| measurement.run.failed()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_rate_and_lower_costs_favour_flotilla() {
        assert_eq!(ratios([100.0, 6.0, 8.0, 50.0], [200.0, 2.0, 2.0, 10.0]), [2.0, 3.0, 4.0, 5.0]);
    }
}
