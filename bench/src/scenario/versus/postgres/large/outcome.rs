//! Compares the results of both systems, and reports Flotilla's times as multiples of PostgreSQL's.

use std::io::Write;

use serde::Serialize;

use super::{Measurement, Round};
use crate::args::{LargeSuite, VersusPostgresLarge as Args};
use crate::cluster::postgres::SETTINGS;
use crate::report::rounds::median;
use crate::report::saved::save;
use crate::runner::machine::Environment;
use crate::table::{or_dash, table};

/// The JSON report of `versus postgres-large`.
#[derive(Serialize)]
struct Report<'a> {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    ok: bool,
    postgres_settings: &'a [&'a str],
    comparisons: &'a [Comparison<'a>],
    rounds: &'a [Round],
}

/// The medians of one step over the rounds. A figure is `None` if no round has it.
#[derive(Serialize)]
struct Comparison<'a> {
    name: &'a str,
    suite: LargeSuite,
    postgres_seconds: Option<f64>,
    flotilla_seconds: Option<f64>,
    /// Flotilla's time divided by PostgreSQL's in the same round.
    time_multiple: Option<f64>,
    /// The previous build's time divided by Flotilla's in the same round.
    gain: Option<f64>,
    postgres_point_share: Option<f64>,
    flotilla_point_share: Option<f64>,
    /// The errors, and the differences between the results.
    problems: Vec<String>,
}

impl<'a> Comparison<'a> {
    /// Compares the measurements at `position`. There must be a round.
    fn new(rounds: &'a [Round], position: usize) -> Self {
        let pairs: Vec<(&Measurement, &Measurement)> =
            rounds.iter().map(|round| (&round.postgres[position], &round.flotilla[position])).collect();
        let median_of = |figure: fn(&Measurement, &Measurement) -> Option<f64>| {
            median(pairs.iter().filter_map(|(postgres, flotilla)| figure(postgres, flotilla)).collect())
        };
        let gain = |round: &Round| Some(round.previous.get(position)?.seconds? / round.flotilla[position].seconds?);
        let first = &rounds[0].postgres[position];
        Self {
            name: &first.name,
            suite: first.suite,
            postgres_seconds: median_of(|postgres, _| postgres.seconds),
            flotilla_seconds: median_of(|_, flotilla| flotilla.seconds),
            time_multiple: median_of(|postgres, flotilla| Some(flotilla.seconds? / postgres.seconds?)),
            gain: median(rounds.iter().filter_map(gain).collect()),
            postgres_point_share: median_of(|postgres, _| postgres.point_share),
            flotilla_point_share: median_of(|_, flotilla| flotilla.point_share),
            problems: pairs.iter().flat_map(|(postgres, flotilla)| problems(postgres, flotilla)).collect(),
        }
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.name.to_owned(),
            or_dash(self.postgres_seconds, 3),
            or_dash(self.flotilla_seconds, 3),
            or_dash(self.time_multiple, 2),
            or_dash(self.gain, 2),
            or_dash(self.postgres_point_share, 2),
            or_dash(self.flotilla_point_share, 2),
            (if self.problems.is_empty() { "equal" } else { "FAILED" }).to_owned(),
        ]
    }
}

fn problems(postgres: &Measurement, flotilla: &Measurement) -> Vec<String> {
    let mut problems: Vec<_> = postgres.errors.iter().map(|error| format!("postgres: {error}")).collect();
    problems.extend(flotilla.errors.iter().map(|error| format!("flotilla: {error}")));
    if postgres.seconds.and(flotilla.seconds).is_some() && postgres.rows != flotilla.rows {
        let at = postgres.rows.iter().zip(&flotilla.rows).take_while(|(expected, actual)| expected == actual).count();
        let (expected, actual) = (postgres.rows.get(at), flotilla.rows.get(at));
        problems.push(format!("row {} is {actual:?}, but {expected:?} in PostgreSQL", at + 1));
    }
    problems
}

/// Returns the fields of the `result` line for TPC-H. The mean and the worst case need the times of all queries.
fn tpch_fields(queries: &[&Comparison<'_>]) -> String {
    let multiples: Option<Vec<f64>> = queries.iter().map(|query| query.time_multiple).collect();
    let mean = multiples.as_ref().map(|all| (all.iter().map(|one| one.ln()).sum::<f64>() / all.len() as f64).exp());
    let worst = multiples.and_then(|all| all.into_iter().reduce(f64::max));
    let equal = queries.iter().filter(|query| query.problems.is_empty()).count();
    format!("tpch_equal={equal} tpch_geomean={} tpch_worst={}", or_dash(mean, 2), or_dash(worst, 2))
}

/// Prints the comparison and writes the JSON report if requested. Returns `false` if a step has a problem.
pub(super) fn publish(args: &Args, environment: Environment, rounds: &[Round]) -> std::io::Result<bool> {
    let steps = rounds.first().map_or(0, |round| round.postgres.len());
    let comparisons: Vec<_> = (0..steps).map(|position| Comparison::new(rounds, position)).collect();
    let ok = comparisons.iter().all(|comparison| comparison.problems.is_empty());

    let mut out = crate::output::tables(args.local.json.as_deref());
    writeln!(out, "postgres: {}\nflotilla: default settings", SETTINGS.join("; "))?;
    writeln!(out, "\nMedian of {} rounds. The multiple is Flotilla's time divided by PostgreSQL's.", args.rounds)?;
    writeln!(out, "The points are the share of their idle rate that point operations keep beside the statement.\n")?;
    let header = [
        "statement",
        "postgres s",
        "flotilla s",
        "multiple",
        "over previous",
        "postgres points",
        "flotilla points",
        "results",
    ];
    writeln!(out, "{}\n", table(&header, comparisons.iter().map(Comparison::row)))?;
    for Comparison { name, problems, .. } in &comparisons {
        problems.iter().try_for_each(|problem| writeln!(out, "error: {name}: {problem}"))?;
    }
    let (queries, statements): (Vec<_>, Vec<_>) = comparisons.iter().partition(|it| it.suite == LargeSuite::Tpch);
    let field = |it: &Comparison<'_>| format!("{}_multiple={}", it.name, or_dash(it.time_multiple, 2));
    let mut fields: Vec<String> = statements.into_iter().map(field).collect();
    if !queries.is_empty() {
        fields.push(tpch_fields(&queries));
    }
    let lowest = comparisons.iter().filter_map(|comparison| comparison.flotilla_point_share).reduce(f64::min);
    fields.push(format!("point_share_min={}", or_dash(lowest, 2)));
    let workload = "versus-postgres-large";
    let (rows, scale, fields) = (args.rows, args.tpch_scale, fields.join(" "));
    writeln!(out, "result workload={workload} ok={ok} rows={rows} tpch_scale={scale} {fields}")?;

    let report = Report { workload, environment, ok, postgres_settings: &SETTINGS, comparisons: &comparisons, rounds };
    save(args.local.json.as_deref(), &report)?;
    Ok(ok)
}
