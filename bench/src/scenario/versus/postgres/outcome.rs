//! Reports the results of all systems, and Flotilla's relative to PostgreSQL's.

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

/// A workload at an isolation level, with clients on some number of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
struct Case {
    workload: SqlWorkload,
    /// `None` for the join, which runs alone.
    isolation: Option<SqlIsolation>,
    sql_nodes: usize,
}

impl Case {
    const fn of(measurement: &Measurement) -> Self {
        Self {
            workload: measurement.workload,
            isolation: Some(measurement.isolation),
            sql_nodes: measurement.sql_nodes,
        }
    }

    /// Returns the cases that `results` has, grouped by number of nodes and isolation level.
    fn all(args: &Args, results: &Results) -> Vec<Self> {
        let mut cases: Vec<Self> = results.transactions.iter().map(Self::of).collect();
        cases.sort_by_key(|case| (case.sql_nodes, args.isolation.iter().position(|it| Some(*it) == case.isolation)));
        cases.extend(results.join.is_some().then_some(Self {
            workload: SqlWorkload::Join,
            isolation: None,
            sql_nodes: 1,
        }));
        cases
    }

    fn labels(self, system: System) -> Vec<String> {
        let (isolation, nodes) = (self.isolation.map_or("-", SqlIsolation::name), self.sql_nodes.to_string());
        [self.workload.name(), isolation, nodes.as_str(), system.name()].map(str::to_owned).into()
    }
}

/// The ratios of one case. A ratio is `None` if its divisor was zero or unknown in every round.
#[derive(Debug, Serialize)]
struct Comparison {
    system: System,
    #[serde(flatten)]
    case: Case,
    /// Flotilla's throughput divided by PostgreSQL's. For the join, PostgreSQL's time divided by Flotilla's.
    speed: Option<Ratio>,
    /// Like `speed`, but relative to the previous build.
    gain: Option<Ratio>,
    /// PostgreSQL's CPU time per transaction divided by Flotilla's.
    cpu: Option<Ratio>,
}

impl Comparison {
    fn new(system: System, case: Case, rounds: &[Round]) -> Self {
        let ratio = |of: &dyn Fn(&Round) -> Option<f64>| {
            Ratio::new(rounds.iter().filter_map(of).filter(|ratio| ratio.is_finite()).collect())
        };
        let speed_over = |other: System| {
            ratio(&|round| Some(round[&system].per_second(case)? / round.get(&other)?.per_second(case)?))
        };
        Self {
            system,
            case,
            speed: speed_over(System::Postgres),
            gain: speed_over(System::Previous).filter(|_| system != System::Previous),
            cpu: ratio(&|round| {
                Some(round[&System::Postgres].server_cpu_us(case)? / round[&system].server_cpu_us(case)?)
            }),
        }
    }

    /// Formats the ratios, followed by the costs of a transaction on both systems.
    fn row(&self, rounds: &[Round]) -> Vec<String> {
        let case = self.case;
        let both = |digits, value: &dyn Fn(&Results) -> Option<f64>| {
            [System::Postgres, self.system].map(|system| median_of(system, rounds, digits, value)).join(" / ")
        };
        let mut row = case.labels(self.system);
        row.extend(
            [&self.speed, &self.gain, &self.cpu].map(|ratio| ratio.as_ref().map_or("-".to_owned(), Ratio::to_string)),
        );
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
        self.transactions.iter().find(|one| Case::of(one) == case)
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

/// Returns whether every workload committed transactions and left consistent tables, and all systems returned the same
/// rows for the join.
fn passed(round: &Round) -> bool {
    round.iter().all(|(system, results)| {
        let [postgres, own] = [&round[&System::Postgres], results].map(|it| it.join.as_ref().map(|join| &join.results));
        if postgres != own {
            note!("error: the results of the join differ\npostgres: {postgres:?}\n{}: {own:?}", system.name());
        }
        postgres == own && results.transactions.iter().all(|one| one.consistent && one.summary.transactions > 0)
    })
}

/// Formats the median of `value` over all rounds of `system`, with `digits` decimal places.
fn median_of(system: System, rounds: &[Round], digits: usize, value: &dyn Fn(&Results) -> Option<f64>) -> String {
    or_dash(median(rounds.iter().filter_map(|round| value(&round[&system])).collect()), digits)
}

/// Formats the medians over all rounds of one case on one system.
fn row(case: Case, system: System, rounds: &[Round]) -> Vec<String> {
    let mut row = case.labels(system);
    row.extend([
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
    let ok = rounds.iter().all(passed);
    let cases = rounds.first().map(|round| Case::all(args, &round[&System::Postgres])).unwrap_or_default();
    let systems = System::selected(args.follow_load.is_some(), args.previous.is_some());
    let (compared, mut comparisons) = (&systems[1..], Vec::new());
    for system in compared {
        comparisons.extend(cases.iter().map(|case| Comparison::new(*system, *case, rounds)));
    }

    let mut out = crate::output::tables(args.local.json.as_deref());
    writeln!(out, "postgres: {}; {}", versions.postgres, SETTINGS.join("; "))?;
    writeln!(out, "flotilla: {}; automatic splits off; large tables in {} ranges", versions.flotilla, args.ranges)?;
    let header = ["workload", "isolation", "nodes", "system", "tps", "latency ms", "retries", "failures"];
    let rows = cases.iter().flat_map(|case| systems.iter().map(move |system| row(*case, *system, rounds)));
    writeln!(out, "\nMedian of {} rounds\n\n{}", args.rounds, table(&header, rows))?;
    writeln!(out, "\nRatio to PostgreSQL (above 1 favours Flotilla): median of {} rounds (min to max)", args.rounds)?;
    writeln!(out, "The last two columns are the servers' costs per transaction: PostgreSQL / Flotilla\n")?;
    let header = [
        "workload",
        "isolation",
        "nodes",
        "system",
        "speed",
        "over previous",
        "server CPU",
        "CPU µs",
        "context switches",
    ];
    writeln!(out, "{}\n", table(&header, comparisons.iter().map(|comparison| comparison.row(rounds))))?;
    for (&system, &nodes) in compared.iter().flat_map(|system| std::iter::repeat(system).zip(&args.sql_nodes)) {
        for &level in &args.isolation {
            let is_shown = |it: &&Comparison| {
                it.system == system
                    && it.case.isolation.is_none_or(|own| own == level && it.case.sql_nodes == usize::from(nodes))
            };
            writeln!(
                out,
                "result workload=versus-postgres ok={ok} clients={} scale={} isolation={} protocol={} system={} \
                 sql_nodes={nodes} {}",
                args.clients,
                args.scale,
                level.name(),
                args.protocol.name(),
                system.name(),
                comparisons.iter().filter(is_shown).map(Comparison::field).collect::<Vec<_>>().join(" "),
            )?;
        }
    }

    let (workload, postgres_settings, comparisons) = ("versus-postgres", &SETTINGS, &comparisons);
    let report = Report { workload, environment, ok, versions, postgres_settings, comparisons, rounds };
    save(args.local.json.as_deref(), &report)?;
    Ok(ok)
}
