//! What came of a comparison: how many times better Flotilla is, for people and for programs.

use std::fmt;
use std::io::Write;

use serde::Serialize;

use super::{Measurement, Operation, Side};
use crate::args::Versus;
use crate::machine::Origin;
use crate::report::{Run, table};
use crate::rounds::{Ratio, median};
use crate::saved::save;

/// One cell of the comparison: how many times better than etcd.
#[derive(Debug, Serialize)]
struct Cell {
    side: Side,
    operation: Operation,
    clients: u32,
    throughput: Ratio,
    p50: Ratio,
    p99: Ratio,
    cpu: Ratio,
}

/// What is compared. Latencies in microseconds, CPU of all nodes in microseconds for one operation.
struct Figures {
    per_second: f64,
    p50: f64,
    p99: f64,
    cpu: f64,
}

impl Figures {
    /// `None` if nothing was done.
    fn of(run: &Run) -> Option<Self> {
        let latency = run.kinds.first()?;
        Some(Self {
            per_second: run.operations_per_second,
            p50: latency.p50_us as f64,
            p99: latency.p99_us as f64,
            cpu: run.server_cpu_us_per_operation?,
        })
    }
}

impl Cell {
    /// Compares one of Flotilla's sides with etcd, round by round.
    fn new(side: Side, operation: Operation, clients: u32, measurements: &[Measurement]) -> Option<Self> {
        let of = |side, operation| {
            measurements.iter().filter(move |m| (m.side, m.operation, m.clients) == (side, operation, clients))
        };
        let rounds: Vec<(Figures, Figures)> = of(side, operation)
            .filter_map(|ours| {
                let theirs = of(Side::Etcd, operation.unary()).find(|theirs| theirs.round == ours.round)?;
                Some((Figures::of(&ours.run)?, Figures::of(&theirs.run)?))
            })
            .collect();
        let ratio =
            |of: fn(&Figures, &Figures) -> f64| Ratio::new(rounds.iter().map(|(us, them)| of(us, them)).collect());
        Some(Self {
            side,
            operation,
            clients,
            throughput: ratio(|us, them| us.per_second / them.per_second)?,
            p50: ratio(|us, them| them.p50 / us.p50)?,
            p99: ratio(|us, them| them.p99 / us.p99)?,
            cpu: ratio(|us, them| them.cpu / us.cpu)?,
        })
    }

    /// The line for programs.
    fn line(&self) -> String {
        let Self { side, operation, clients, throughput, p50, p99, cpu } = self;
        format!(
            "{} workload={} clients={clients} throughput={:.2} p50={:.2} p99={:.2} cpu={:.2}",
            if *side == Side::Raised { "raised" } else { "ratio" },
            operation.name(),
            throughput.median,
            p50.median,
            p99.median,
            cpu.median,
        )
    }
}

/// What a side is, and whether it keeps what it acknowledged.
#[derive(Debug, Serialize)]
struct Settings<'a> {
    side: Side,
    version: &'a str,
    settings: &'static str,
    /// Of the logs of all nodes, in the median measurement of puts.
    fsyncs_per_second: f64,
    /// Whether logs are synced under puts at all.
    syncs: bool,
}

impl<'a> Settings<'a> {
    fn new(side: Side, [etcd, flotilla]: &'a [String; 2], measurements: &[Measurement]) -> Self {
        let puts = measurements.iter().filter(|m| m.side == side && m.operation == Operation::Put);
        let fsyncs_per_second = median(puts.filter_map(|m| m.run.fsyncs_per_second).collect()).unwrap_or_default();
        let (version, settings) = match side {
            Side::Etcd => (etcd, "defaults, with --quota-backend-bytes 8 GiB"),
            Side::Flotilla => (flotilla, "defaults, with --disk-reserve 256MiB"),
            Side::Raised => (flotilla, "defaults, with --raft-log-priority raised and --disk-reserve 256MiB"),
        };
        Self { side, version, settings, fsyncs_per_second, syncs: fsyncs_per_second > 0.0 }
    }
}

impl fmt::Display for Settings<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { side, version, settings, fsyncs_per_second, syncs } = self;
        write!(f, "{}: {version}; {settings}; ", side.name())?;
        match syncs {
            true => write!(f, "its logs are synced under puts, {fsyncs_per_second:.0} times a second"),
            false => write!(f, "DOES NOT SYNC ITS LOG: a power cut takes what it has acknowledged"),
        }
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { round, operation, clients, side, run } = self;
        write!(f, "round {round}, {} with {clients} clients, {}: ", operation.name(), side.name())?;
        match Figures::of(run) {
            Some(Figures { per_second, p50, p99, cpu }) => write!(
                f,
                "{per_second:.0} a second, p50 {:.2} ms, p99 {:.2} ms, {cpu:.0} µs CPU each",
                p50 / 1e3,
                p99 / 1e3
            )?,
            None => write!(f, "nothing succeeded")?,
        }
        if run.errors.is_empty() { Ok(()) } else { write!(f, "; errors: {:?}", run.errors) }
    }
}

/// What was asked for, and what came of it.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    origin: Origin,
    sides: &'a [Settings<'a>],
    cells: &'a [Cell],
    measurements: &'a [Measurement],
}

/// Tells people and programs, and says whether every operation succeeded, and some did in each cell of each round.
pub(crate) fn tell(
    args: &Versus,
    origin: Origin,
    versions: &[String; 2],
    measurements: &[Measurement],
) -> std::io::Result<bool> {
    let sides = Side::ALL.map(|side| Settings::new(side, versions, measurements));
    // Those that compare at the same priority come last.
    let cells: Vec<Cell> = [Side::Raised, Side::Flotilla]
        .into_iter()
        .flat_map(|side| Operation::ALL.map(|operation| (side, operation)))
        .flat_map(|(side, operation)| args.clients.iter().map(move |clients| (side, operation, *clients)))
        .filter_map(|(side, operation, clients)| Cell::new(side, operation, clients, measurements))
        .collect();
    let mut to = std::io::stdout().lock();
    for side in &sides {
        writeln!(to, "{side}")?;
    }
    let header = ["side", "workload", "clients", "throughput", "p50", "p99", "server CPU"];
    let rows = cells.iter().map(|cell| {
        let ratios = [&cell.throughput, &cell.p50, &cell.p99, &cell.cpu].map(ToString::to_string);
        let cell = [cell.side.name().to_owned(), cell.operation.name().to_owned(), cell.clients.to_string()];
        cell.into_iter().chain(ratios).collect()
    });
    writeln!(to, "\nHow many times better than etcd: medians of {} rounds, and their spread\n", args.rounds)?;
    writeln!(to, "{}\n", table(&header, rows))?;
    for cell in &cells {
        writeln!(to, "{}", cell.line())?;
    }
    save(args.timed.local.json.as_deref(), &Report { origin, sides: &sides, cells: &cells, measurements })?;
    Ok(!measurements.iter().any(|measurement| measurement.run.failed()))
}
