//! Reports the results of both systems, and Flotilla's relative to PostgreSQL's.

use std::io::Write;

use serde::Serialize;

use super::pgbench::Measurement;
use super::{Results, Round, System, scripts};
use crate::args::{SqlWorkload, VersusPostgres as Args};
use crate::cluster::postgres::SETTINGS;
use crate::report::rounds::{Ratio, median};
use crate::report::saved::save;
use crate::runner::machine::Environment;
use crate::table::{or_dash, table};

#[derive(Debug, Serialize)]
pub(super) struct Versions {
    pub(super) postgres: String,
    pub(super) flotilla: String,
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

/// The ratios of one workload. A ratio is `None` if its divisor was zero or unknown in every round.
#[derive(Debug, Serialize)]
struct Comparison {
    workload: SqlWorkload,
    /// Flotilla's throughput divided by PostgreSQL's. For the join, PostgreSQL's time divided by Flotilla's.
    speed: Option<Ratio>,
    /// PostgreSQL's CPU time per transaction divided by Flotilla's.
    cpu: Option<Ratio>,
}

impl Comparison {
    fn new(workload: SqlWorkload, rounds: &[Round]) -> Self {
        let ratio = |of: &dyn Fn(&Round) -> Option<f64>| {
            Ratio::new(rounds.iter().filter_map(of).filter(|ratio| ratio.is_finite()).collect())
        };
        Self {
            workload,
            speed: ratio(&|round| Some(round.flotilla.per_second(workload)? / round.postgres.per_second(workload)?)),
            cpu: ratio(&|round| {
                Some(round.postgres.server_cpu_us(workload)? / round.flotilla.server_cpu_us(workload)?)
            }),
        }
    }

    fn row(&self) -> Vec<String> {
        let [speed, cpu] =
            [&self.speed, &self.cpu].map(|ratio| ratio.as_ref().map_or("-".to_owned(), Ratio::to_string));
        vec![self.workload.name().to_owned(), speed, cpu]
    }

    /// Formats the workload's field of the `result` line.
    fn field(&self) -> String {
        let speed = or_dash(self.speed.as_ref().map(|ratio| ratio.median), 3);
        format!("{}_ratio={speed}", self.workload.name().replace('-', "_"))
    }
}

impl Results {
    fn script(&self, script: SqlWorkload) -> Option<&Measurement> {
        self.pgbench.iter().find(|measurement| measurement.script == script)
    }

    fn per_second(&self, workload: SqlWorkload) -> Option<f64> {
        match workload {
            SqlWorkload::Join => Some(1.0 / self.join.as_ref()?.seconds),
            script => Some(self.script(script)?.summary.tps),
        }
    }

    fn latency_ms(&self, workload: SqlWorkload) -> Option<f64> {
        match workload {
            SqlWorkload::Join => Some(self.join.as_ref()?.seconds * 1e3),
            script => Some(self.script(script)?.summary.latency_ms),
        }
    }

    fn server_cpu_us(&self, workload: SqlWorkload) -> Option<f64> {
        match workload {
            SqlWorkload::Join => Some(self.join.as_ref()?.server_cpu_seconds * 1e6),
            script => self.script(script)?.server_cpu_us,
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

    /// Returns whether every script committed transactions and left consistent balances, and both systems returned the
    /// same rows for the join.
    fn passed(&self) -> bool {
        let [postgres, flotilla] = System::ALL.map(|system| self.of(system).join.as_ref().map(|join| &join.results));
        if postgres != flotilla {
            note!("error: the results of the join differ\npostgres: {postgres:?}\nflotilla: {flotilla:?}");
        }
        let mut scripts = self.postgres.pgbench.iter().chain(&self.flotilla.pgbench);
        postgres == flotilla && scripts.all(|script| script.consistent && script.summary.transactions > 0)
    }
}

/// Formats the medians over all rounds of one workload on one system.
fn row(workload: SqlWorkload, system: System, rounds: &[Round]) -> Vec<String> {
    let column = |digits, value: &dyn Fn(&Results) -> Option<f64>| {
        or_dash(median(rounds.iter().filter_map(|round| value(round.of(system))).collect()), digits)
    };
    vec![
        workload.name().to_owned(),
        system.name().to_owned(),
        column(0, &|results| Some(results.script(workload)?.summary.tps)),
        column(2, &|results| results.latency_ms(workload)),
        column(0, &|results| results.server_cpu_us(workload)),
        column(0, &|results| Some(results.script(workload)?.summary.retries as f64)),
        column(0, &|results| Some(results.script(workload)?.summary.failures as f64)),
    ]
}

/// Prints the comparison and writes the JSON report if requested. Returns `false` if a check failed.
pub(super) fn publish(
    args: &Args,
    environment: Environment,
    versions: &Versions,
    rounds: &[Round],
) -> std::io::Result<bool> {
    let ok = rounds.iter().all(Round::passed);
    let mut workloads = scripts(args);
    workloads.extend(args.workloads.contains(&SqlWorkload::Join).then_some(SqlWorkload::Join));
    let comparisons: Vec<Comparison> = workloads.iter().map(|workload| Comparison::new(*workload, rounds)).collect();
    let (isolation, protocol) = (args.isolation.name().replace(' ', "-"), args.protocol.name());

    let mut out = crate::output::tables(args.local.json.as_deref());
    writeln!(out, "postgres: {}; {}", versions.postgres, SETTINGS.join("; "))?;
    writeln!(out, "flotilla: {}; automatic splits off; large tables in {} ranges", versions.flotilla, args.ranges)?;
    let header = ["workload", "system", "tps", "latency ms", "server CPU µs/txn", "retries", "failures"];
    let rows = workloads.iter().flat_map(|workload| System::ALL.map(|system| row(*workload, system, rounds)));
    writeln!(out, "\nMedian of {} rounds\n\n{}", args.rounds, table(&header, rows))?;
    writeln!(out, "\nRatio to PostgreSQL (above 1 favours Flotilla): median of {} rounds (min to max)\n", args.rounds)?;
    writeln!(out, "{}\n", table(&["workload", "speed", "server CPU"], comparisons.iter().map(Comparison::row)))?;
    writeln!(
        out,
        "result workload=versus-postgres ok={ok} clients={} scale={} isolation={isolation} protocol={protocol} {}",
        args.clients,
        args.scale,
        comparisons.iter().map(Comparison::field).collect::<Vec<_>>().join(" "),
    )?;

    let (workload, postgres_settings, comparisons) = ("versus-postgres", &SETTINGS, &comparisons);
    let report = Report { workload, environment, ok, versions, postgres_settings, comparisons, rounds };
    save(args.local.json.as_deref(), &report)?;
    Ok(ok)
}
