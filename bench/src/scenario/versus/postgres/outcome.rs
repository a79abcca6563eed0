//! Reports the results of both systems, and Flotilla's relative to PostgreSQL's.

use std::io::Write;

use serde::Serialize;

use super::measurement::Measurement;
use super::{Results, Round, System};
use crate::args::{SqlIsolation, SqlWorkload, VersusPostgres as Args};
use crate::cluster::postgres::SETTINGS;
use crate::report::rounds::{Ratio, median};
use crate::report::saved::save;
use crate::runner::machine::Environment;
use crate::table::{or_dash, table};

#[derive(Debug, Serialize)]
pub(super) struct Versions {
    pub(super) postgres: String,
    pub(super) flotilla: String,
    /// `None` if no workload needs sysbench.
    pub(super) sysbench: Option<String>,
}

/// The JSON report of `versus postgres`.
#[derive(Serialize)]
struct Report<'a> {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    ok: bool,
    versions: &'a Versions,
    postgres_settings: &'a [&'a str],
    comparisons: &'a [Comparison],
    rounds: &'a [Round],
}

/// A workload at an isolation level.
#[derive(Debug, Clone, Copy, Serialize)]
struct Case {
    workload: SqlWorkload,
    /// `None` for the join, which runs alone.
    isolation: Option<SqlIsolation>,
}

impl Case {
    /// Returns the cases that `results` has, grouped by isolation level.
    fn all(args: &Args, results: &Results) -> Vec<Self> {
        let at = |level: SqlIsolation| {
            let measurements = results.transactions.iter().filter(move |measurement| measurement.isolation == level);
            measurements.map(move |measurement| Self { workload: measurement.workload, isolation: Some(level) })
        };
        let join = results.join.is_some().then_some(Self { workload: SqlWorkload::Join, isolation: None });
        args.isolation.iter().copied().flat_map(at).chain(join).collect()
    }

    fn labels(self) -> Vec<String> {
        vec![self.workload.name().to_owned(), self.isolation.map_or("-", SqlIsolation::name).to_owned()]
    }
}

/// The ratios of one case. A ratio is `None` if its divisor was zero or unknown in every round.
#[derive(Debug, Serialize)]
struct Comparison {
    #[serde(flatten)]
    case: Case,
    /// Flotilla's throughput divided by PostgreSQL's. For the join, PostgreSQL's time divided by Flotilla's.
    speed: Option<Ratio>,
    /// PostgreSQL's CPU time per transaction divided by Flotilla's.
    cpu: Option<Ratio>,
}

impl Comparison {
    fn new(case: Case, rounds: &[Round]) -> Self {
        let ratio = |of: &dyn Fn(&Round) -> Option<f64>| {
            Ratio::new(rounds.iter().filter_map(of).filter(|ratio| ratio.is_finite()).collect())
        };
        Self {
            case,
            speed: ratio(&|round| Some(round.flotilla.per_second(case)? / round.postgres.per_second(case)?)),
            cpu: ratio(&|round| Some(round.postgres.server_cpu_us(case)? / round.flotilla.server_cpu_us(case)?)),
        }
    }

    /// Formats the ratios, followed by the costs of a transaction on both systems.
    fn row(&self, rounds: &[Round]) -> Vec<String> {
        let case = self.case;
        let both = |digits, value: &dyn Fn(&Results) -> Option<f64>| {
            System::ALL.map(|system| median_of(system, rounds, digits, value)).join(" / ")
        };
        let mut row = case.labels();
        row.extend([&self.speed, &self.cpu].map(|ratio| ratio.as_ref().map_or("-".to_owned(), Ratio::to_string)));
        row.push(both(0, &|results| results.server_cpu_us(case)));
        row.push(both(1, &|results| results.measurement(case)?.context_switches));
        row
    }

    /// Formats the workload's field of the `result` line.
    fn field(&self) -> String {
        let speed = or_dash(self.speed.as_ref().map(|ratio| ratio.median), 3);
        format!("{}_ratio={speed}", self.case.workload.name().replace('-', "_"))
    }
}

impl Results {
    fn measurement(&self, case: Case) -> Option<&Measurement> {
        self.transactions.iter().find(|one| (one.workload, Some(one.isolation)) == (case.workload, case.isolation))
    }

    fn per_second(&self, case: Case) -> Option<f64> {
        match case.workload {
            SqlWorkload::Join => Some(1.0 / self.join.as_ref()?.seconds),
            _ => Some(self.measurement(case)?.summary.tps),
        }
    }

    fn latency_ms(&self, case: Case) -> Option<f64> {
        match case.workload {
            SqlWorkload::Join => Some(self.join.as_ref()?.seconds * 1e3),
            _ => Some(self.measurement(case)?.summary.latency_ms),
        }
    }

    fn server_cpu_us(&self, case: Case) -> Option<f64> {
        match case.workload {
            SqlWorkload::Join => Some(self.join.as_ref()?.server_cpu_seconds * 1e6),
            _ => self.measurement(case)?.server_cpu_us,
        }
    }
}

impl Round {
    const fn of(&self, system: System) -> &Results {
        match system {
            System::Postgres => &self.postgres,
            System::Flotilla => &self.flotilla,
        }
    }

    /// Returns whether every workload committed transactions and left consistent tables, and both systems returned the
    /// same rows for the join.
    fn passed(&self) -> bool {
        let [postgres, flotilla] = System::ALL.map(|system| self.of(system).join.as_ref().map(|join| &join.results));
        if postgres != flotilla {
            note!("error: the results of the join differ\npostgres: {postgres:?}\nflotilla: {flotilla:?}");
        }
        let mut measurements = self.postgres.transactions.iter().chain(&self.flotilla.transactions);
        postgres == flotilla && measurements.all(|one| one.consistent && one.summary.transactions > 0)
    }
}

/// Formats the median of `value` over all rounds of `system`, with `digits` decimal places.
fn median_of(system: System, rounds: &[Round], digits: usize, value: &dyn Fn(&Results) -> Option<f64>) -> String {
    or_dash(median(rounds.iter().filter_map(|round| value(round.of(system))).collect()), digits)
}

/// Formats the medians over all rounds of one case on one system.
fn row(case: Case, system: System, rounds: &[Round]) -> Vec<String> {
    let mut row = case.labels();
    row.extend([
        system.name().to_owned(),
        median_of(system, rounds, 0, &|results| Some(results.measurement(case)?.summary.tps)),
        median_of(system, rounds, 2, &|results| results.latency_ms(case)),
        median_of(system, rounds, 0, &|results| Some(results.measurement(case)?.summary.retries as f64)),
        median_of(system, rounds, 0, &|results| Some(results.measurement(case)?.summary.failures as f64)),
    ]);
    row
}

/// Prints the comparison and writes the JSON report if requested. Returns `false` if a check failed.
pub(super) fn publish(
    args: &Args,
    environment: Environment,
    versions: &Versions,
    rounds: &[Round],
) -> std::io::Result<bool> {
    let ok = rounds.iter().all(Round::passed);
    let cases = rounds.first().map(|round| Case::all(args, &round.postgres)).unwrap_or_default();
    let comparisons: Vec<Comparison> = cases.iter().map(|case| Comparison::new(*case, rounds)).collect();

    let mut out = crate::output::tables(args.local.json.as_deref());
    writeln!(out, "postgres: {}; {}", versions.postgres, SETTINGS.join("; "))?;
    writeln!(out, "flotilla: {}; automatic splits off; large tables in {} ranges", versions.flotilla, args.ranges)?;
    let header = ["workload", "isolation", "system", "tps", "latency ms", "retries", "failures"];
    let rows = cases.iter().flat_map(|case| System::ALL.map(|system| row(*case, system, rounds)));
    writeln!(out, "\nMedian of {} rounds\n\n{}", args.rounds, table(&header, rows))?;
    writeln!(out, "\nRatio to PostgreSQL (above 1 favours Flotilla): median of {} rounds (min to max)", args.rounds)?;
    writeln!(out, "The last two columns are the servers' costs per transaction: PostgreSQL / Flotilla\n")?;
    let header = ["workload", "isolation", "speed", "server CPU", "CPU µs", "context switches"];
    writeln!(out, "{}\n", table(&header, comparisons.iter().map(|comparison| comparison.row(rounds))))?;
    for &level in &args.isolation {
        let at_level = comparisons.iter().filter(|comparison| comparison.case.isolation.is_none_or(|own| own == level));
        writeln!(
            out,
            "result workload=versus-postgres ok={ok} clients={} scale={} isolation={} protocol={} {}",
            args.clients,
            args.scale,
            level.name(),
            args.protocol.name(),
            at_level.map(Comparison::field).collect::<Vec<_>>().join(" "),
        )?;
    }

    let (workload, postgres_settings, comparisons) = ("versus-postgres", &SETTINGS, &comparisons);
    let report = Report { workload, environment, ok, versions, postgres_settings, comparisons, rounds };
    save(args.local.json.as_deref(), &report)?;
    Ok(ok)
}
