//! Computes and reports Flotilla's results relative to etcd. Every ratio is oriented so that a value above 1 favours
//! Flotilla.

use std::fmt;
use std::io::Write;

use clap::ValueEnum as _;
use serde::Serialize;

use crate::args::{VersusEtcd, VersusWorkload};
use crate::report::Run;
use crate::report::rounds::{Ratio, median};
use crate::report::saved::save;
use crate::report::versus::{Measurement, Operation, Side};
use crate::runner::machine::Environment;
use crate::table::table;

/// The ratios of one Flotilla side to etcd for one operation and client count.
#[derive(Debug, Serialize)]
struct Cell {
    side: Side,
    operation: Operation,
    clients: u32,
    throughput: Ratio,
    /// The throughput divided by that of the previous build, if one was measured.
    gain: Option<Ratio>,
    p50: Ratio,
    p99: Ratio,
    cpu: Ratio,
}

/// The compared values of one run. Latencies and the CPU time of all nodes per operation are in microseconds. In a
/// mix of gets and puts, the latencies are those of the slower kind.
struct Metrics {
    per_second: f64,
    p50: f64,
    p99: f64,
    cpu: f64,
}

impl Metrics {
    /// Extracts the values. Returns `None` if no operation succeeded or the CPU time is unknown.
    fn of(run: &Run) -> Option<Self> {
        Some(Self {
            per_second: run.operations_per_second,
            p50: run.kinds.iter().map(|latency| latency.p50_us).max()? as f64,
            p99: run.kinds.iter().map(|latency| latency.p99_us).max()? as f64,
            cpu: run.server_cpu_us_per_operation?,
        })
    }
}

impl Cell {
    /// Compares a Flotilla side with etcd round by round. Returns `None` if no round has results for both.
    fn new(side: Side, operation: Operation, clients: u32, measurements: &[Measurement]) -> Option<Self> {
        let of = |side, operation| {
            measurements.iter().filter(move |m| (m.side, m.operation, m.clients) == (side, operation, clients))
        };
        let rounds: Vec<(Metrics, Metrics)> = of(side, operation)
            .filter_map(|flotilla| {
                let etcd = of(Side::Etcd, operation.unary()).find(|etcd| etcd.round == flotilla.round)?;
                Some((Metrics::of(&flotilla.run)?, Metrics::of(&etcd.run)?))
            })
            .collect();
        let pairs = of(side, operation).zip(of(Side::Previous, operation)).filter(|_| side != Side::Previous);
        let gains = pairs.map(|(own, previous)| own.run.operations_per_second / previous.run.operations_per_second);
        let ratio = |of: fn(&Metrics, &Metrics) -> f64| {
            Ratio::new(rounds.iter().map(|(flotilla, etcd)| of(flotilla, etcd)).collect())
        };
        Some(Self {
            side,
            operation,
            clients,
            throughput: ratio(|flotilla, etcd| flotilla.per_second / etcd.per_second)?,
            gain: Ratio::new(gains.filter(|gain| gain.is_finite()).collect()),
            p50: ratio(|flotilla, etcd| etcd.p50 / flotilla.p50)?,
            p99: ratio(|flotilla, etcd| etcd.p99 / flotilla.p99)?,
            cpu: ratio(|flotilla, etcd| etcd.cpu / flotilla.cpu)?,
        })
    }

    /// Formats the machine-readable line.
    fn line(&self) -> String {
        let Self { side, operation, clients, throughput, p50, p99, cpu, .. } = self;
        format!(
            "{} workload={} clients={clients} throughput={:.2} p50={:.2} p99={:.2} cpu={:.2}",
            if *side == Side::Flotilla { "ratio" } else { side.name() },
            operation.name(),
            throughput.median,
            p50.median,
            p99.median,
            cpu.median,
        )
    }
}

/// A side's version and configuration, with evidence that its writes are durable.
#[derive(Debug, Serialize)]
struct Settings<'a> {
    side: Side,
    version: &'a str,
    settings: &'static str,
    /// Median rate of log fsyncs during unary puts, summed over all nodes. `None` if no workload writes.
    fsyncs_per_second: Option<f64>,
    /// Whether any log fsyncs were observed during puts. `None` if no workload writes.
    syncs: Option<bool>,
}

impl<'a> Settings<'a> {
    fn new(side: Side, [etcd, flotilla, previous]: &'a [String; 3], measurements: &[Measurement]) -> Self {
        let is_unary_write = |operation: Operation| operation.writes() && operation == operation.unary();
        let puts = measurements.iter().filter(|m| m.side == side && is_unary_write(m.operation));
        let fsyncs_per_second = median(puts.map(|m| m.run.fsyncs_per_second.unwrap_or_default()).collect());
        let (version, settings) = match side {
            Side::Etcd => (etcd, "defaults, with --quota-backend-bytes 8 GiB"),
            Side::Flotilla => (flotilla, "defaults, with automatic splits off and --disk-reserve 256MiB"),
            Side::Raised => (flotilla, "the same as flotilla, with --raft-log-priority raised"),
            Side::Previous => (previous, "the same as flotilla"),
        };
        Self { side, version, settings, fsyncs_per_second, syncs: fsyncs_per_second.map(|rate| rate > 0.0) }
    }
}

impl fmt::Display for Settings<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { side, version, settings, fsyncs_per_second, syncs } = self;
        write!(f, "{}: {version}; {settings}", side.name())?;
        match fsyncs_per_second.zip(*syncs) {
            None => Ok(()),
            Some((rate, true)) => write!(f, "; {rate:.0} log fsyncs/s during puts"),
            Some((_, false)) => write!(f, "; NO LOG FSYNCS OBSERVED: a power failure may lose acknowledged writes"),
        }
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { round, operation, clients, side, run } = self;
        write!(f, "round {round}, {} with {clients} clients, {}: ", operation.name(), side.name())?;
        match Metrics::of(run) {
            Some(Metrics { per_second, p50, p99, cpu }) => write!(
                f,
                "{per_second:.0} ops/s, p50 {:.2} ms, p99 {:.2} ms, {cpu:.0} µs CPU/op",
                p50 / 1e3,
                p99 / 1e3
            )?,
            None => write!(f, "no operation succeeded")?,
        }
        if run.errors.is_empty() { Ok(()) } else { write!(f, "; errors: {:?}", run.errors) }
    }
}

/// The JSON report of `versus`.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    environment: Environment,
    sides: &'a [Settings<'a>],
    cells: &'a [Cell],
    measurements: &'a [Measurement],
}

/// Prints the comparison and writes the JSON report if requested. Returns `false` if a run failed.
pub(crate) fn publish(
    args: &VersusEtcd,
    environment: Environment,
    versions: &[String; 3],
    measurements: &[Measurement],
) -> std::io::Result<bool> {
    let measured = Side::ALL.into_iter().filter(|side| measurements.iter().any(|m| m.side == *side));
    let sides: Vec<Settings<'_>> = measured.map(|side| Settings::new(side, versions, measurements)).collect();
    let operations = || VersusWorkload::value_variants().iter().flat_map(|workload| Operation::of(*workload));
    // Print the comparison at equal scheduling priority last, because it is the main result.
    let cells: Vec<Cell> = [Side::Previous, Side::Raised, Side::Flotilla]
        .into_iter()
        .flat_map(|side| operations().map(move |operation| (side, *operation)))
        .flat_map(|(side, operation)| args.clients.iter().map(move |clients| (side, operation, *clients)))
        .filter_map(|(side, operation, clients)| Cell::new(side, operation, clients, measurements))
        .collect();
    let mut out = crate::output::tables(args.timed.local.json.as_deref());
    for side in &sides {
        writeln!(out, "{side}")?;
    }
    let header = ["system", "workload", "clients", "throughput", "p50", "p99", "server CPU", "over previous"];
    let rows = cells.iter().map(|cell| {
        let ratios = [&cell.throughput, &cell.p50, &cell.p99, &cell.cpu].map(ToString::to_string);
        let gain = cell.gain.as_ref().map_or("-".to_owned(), ToString::to_string);
        let cell = [cell.side.name().to_owned(), cell.operation.name().to_owned(), cell.clients.to_string()];
        cell.into_iter().chain(ratios).chain([gain]).collect()
    });
    writeln!(out, "\nRatio to etcd (above 1 favours Flotilla): median of {} rounds (min to max)\n", args.rounds)?;
    writeln!(out, "{}\n", table(&header, rows))?;
    for cell in &cells {
        writeln!(out, "{}", cell.line())?;
    }
    save(args.timed.local.json.as_deref(), &Report { environment, sides: &sides, cells: &cells, measurements })?;
    Ok(!measurements.iter().any(|measurement| measurement.run.failed()))
}
