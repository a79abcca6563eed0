//! `flotilla-bench versus postgres-large`: times statements on large tables, and the queries of TPC-H, on Flotilla and
//! on replicated PostgreSQL, and compares their results.
//!
//! Each suite runs twice on each system: alone for the times, and then beside point operations on another table, whose
//! rate is compared with that on the idle system. A statement that fails is reported, and the others still run.

mod outcome;
mod points;
mod statements;
mod tpch;

use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::Client;
use serde::Serialize;

use super::{Database, System, remove_stores};
use crate::args::{LargeSuite, VersusPostgresLarge as Args};
use crate::cluster::postgres::Installation;
use crate::cluster::{self, sql};
use crate::error::{BenchError, ServerError};
use crate::report::rounds::median;
use crate::scenario::versus::round_order;
use crate::target::Target as _;
use points::Points;

/// The size of a message of `COPY`, in bytes.
const CHUNK_BYTES: usize = 64 << 10;
/// Minimum time for which a query is repeated beside the point operations.
const BESIDE_MIN: Duration = Duration::from_secs(1);

/// A statement of a suite.
struct Step {
    name: String,
    kind: Kind,
    sql: String,
    /// The input of a `COPY` statement. It is generated in advance, so that its generation is not measured.
    input: Option<Vec<Bytes>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Prepares the tables, and is not measured.
    Setup,
    /// Changes the tables, so it runs once in each pass.
    Change,
    Query,
}

impl Step {
    fn new(name: impl Into<String>, kind: Kind, sql: impl Into<String>) -> Self {
        Self { name: name.into(), kind, sql: sql.into(), input: None }
    }

    /// Returns a `COPY` of `rows` into `table`. Each row ends with a `|`, which also separates its values.
    fn copy(name: &str, kind: Kind, table: &str, rows: impl IntoIterator<Item = impl Display>) -> Self {
        let (mut chunks, mut chunk) = (Vec::new(), String::new());
        for row in rows {
            let line = row.to_string();
            chunk.push_str(line.strip_suffix('|').unwrap_or(&line));
            chunk.push('\n');
            if chunk.len() >= CHUNK_BYTES {
                chunks.push(Bytes::from(std::mem::take(&mut chunk)));
            }
        }
        chunks.push(Bytes::from(chunk));
        Self { input: Some(chunks), ..Self::new(name, kind, format!("COPY {table} FROM STDIN (DELIMITER '|')")) }
    }

    /// Runs the statement once, and returns its rows.
    async fn run(&self, database: &Database) -> Result<Vec<Vec<String>>, ServerError> {
        let Some(input) = &self.input else { return database.query(&self.sql).await };
        let copy = database.session.copy(&self.sql, input.iter().cloned());
        Ok(vec![vec![sql::run(database.system.name(), &self.sql, copy).await?.to_string()]])
    }
}

/// The result of one step on one system.
#[derive(Serialize)]
struct Measurement {
    name: String,
    suite: LargeSuite,
    /// The median time of the executions. `None` if the step failed.
    seconds: Option<f64>,
    /// The rate of point operations beside the step, divided by their rate on the idle system.
    point_share: Option<f64>,
    errors: Vec<String>,
    #[serde(skip)]
    rows: Vec<Vec<String>>,
}

/// The measurements of all systems in one round, in the same order.
#[derive(Default, Serialize)]
struct Round {
    postgres: Vec<Measurement>,
    flotilla: Vec<Measurement>,
    /// Empty without `--previous`.
    previous: Vec<Measurement>,
}

/// Runs the comparison. Returns `false` if a statement failed or the results differ.
pub(in crate::scenario::versus) async fn run(args: &Args) -> Result<bool, BenchError> {
    let installation = Installation::find(args.postgres_bin.as_deref())?;
    let environment = args.local.check_environment(args).await?;
    note!("generating the data");
    let steps_of = |suite: &LargeSuite| match suite {
        LargeSuite::Statements => (*suite, statements::steps(args.rows)),
        LargeSuite::Tpch => (*suite, tpch::steps(args.tpch_scale)),
    };
    let suites: Vec<_> = args.suites.iter().map(steps_of).collect();
    let rounds = cluster::with_temp_dir(&args.local, async |dir| {
        let mut rounds = Vec::new();
        for number in 0..args.rounds {
            let mut round = Round::default();
            for system in round_order(&System::selected(false, args.previous.is_some()), number as usize) {
                note!("round {} of {}: starting {}", number + 1, args.rounds, system.name());
                let measurements = measure_system(system, &suites, args, &installation, dir).await?;
                match system {
                    System::Postgres => round.postgres = measurements,
                    System::Flotilla | System::FollowLoad => round.flotilla = measurements,
                    System::Previous => round.previous = measurements,
                }
            }
            rounds.push(round);
        }
        Ok(rounds)
    })
    .await?;
    Ok(outcome::publish(args, environment, &rounds)?)
}

async fn measure_system(
    system: System,
    suites: &[(LargeSuite, Vec<Step>)],
    args: &Args,
    installation: &Installation,
    dir: &Path,
) -> Result<Vec<Measurement>, BenchError> {
    remove_stores(dir)?;
    let local = args.local.with_program(args.previous.as_ref().filter(|_| system == System::Previous));
    let mut database = Database::start(system, &local, args.point_clients, installation, dir).await?;
    let measurements = measure_suites(&mut database, suites, args).await;
    // The log of a server that has exited says more than the error of its client.
    database.servers.check_alive()?;
    measurements
}

async fn measure_suites(
    database: &mut Database,
    suites: &[(LargeSuite, Vec<Step>)],
    args: &Args,
) -> Result<Vec<Measurement>, BenchError> {
    if database.system != System::Postgres {
        // The other scenarios turn automatic splits off.
        let client = Client::open(&database.servers.args()).await?;
        for setting in ["range.max_size", "range.load_split_threshold"] {
            client.reset_setting(setting).await?;
        }
        note!("automatic splits are on again");
    }
    database.query(&format!("SET statement_timeout = {}", args.timeout.as_millis())).await?;
    let (points, mut all) = (Points::prepare(database, args.point_clients).await?, Vec::new());
    for (suite, steps) in suites {
        let mut measurements = measure_times(database, *suite, steps, args.executions).await?;
        if args.point_clients > 0 {
            measure_point_shares(database, steps, &points, &mut measurements).await?;
        }
        all.append(&mut measurements);
    }
    Ok(all)
}

/// Runs all steps, and returns a measurement for each that is not part of the setup.
async fn measure_times(
    database: &mut Database,
    suite: LargeSuite,
    steps: &[Step],
    executions: u32,
) -> Result<Vec<Measurement>, BenchError> {
    let (mut measurements, mut previous) = (Vec::new(), Kind::Setup);
    for step in steps {
        if step.kind != Kind::Setup && previous != Kind::Query {
            database.settle().await?;
        }
        previous = step.kind;
        let (mut times, mut rows, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        let executions = if step.kind == Kind::Query { executions as usize } else { 1 };
        while times.len() < executions && errors.is_empty() {
            let began = Instant::now();
            match step.run(database).await {
                Ok(result) => {
                    times.push(began.elapsed().as_secs_f64());
                    if times.len() > 1 && result != rows {
                        errors.push("two executions returned different rows".to_owned());
                    }
                    rows = result;
                }
                Err(error) if step.kind == Kind::Setup => return Err(error.into()),
                Err(error) => errors.push(reason(error)),
            }
        }
        let seconds = median(times).filter(|_| errors.is_empty());
        note!("  {}: {}", step.name, seconds.map_or_else(|| errors.join("; "), |seconds| format!("{seconds:.3} s")));
        if step.kind != Kind::Setup {
            measurements.push(Measurement { name: step.name.clone(), suite, seconds, point_share: None, errors, rows });
        }
    }
    Ok(measurements)
}

/// Runs the steps that have succeeded again, beside the point operations.
async fn measure_point_shares(
    database: &mut Database,
    steps: &[Step],
    points: &Points,
    measurements: &mut [Measurement],
) -> Result<(), BenchError> {
    let repeats_setup = steps.iter().any(|step| step.kind == Kind::Change);
    database.settle().await?;
    let (idle_rate, mut previous) = (points.idle_rate().await?, Kind::Query);
    note!("  {idle_rate:.0} point operations per second on the idle system");
    for step in steps.iter().filter(|step| repeats_setup || step.kind != Kind::Setup) {
        if step.kind == Kind::Setup {
            step.run(database).await?;
            continue;
        }
        let has_succeeded = |it: &&mut Measurement| it.name == step.name && it.seconds.is_some();
        let Some(measurement) = measurements.iter_mut().find(has_succeeded) else { continue };
        if std::mem::replace(&mut previous, step.kind) != Kind::Query {
            database.settle().await?;
        }
        let repeat = async {
            let began = Instant::now();
            step.run(database).await?;
            while step.kind == Kind::Query && began.elapsed() < BESIDE_MIN {
                step.run(database).await?;
            }
            Ok::<(), ServerError>(())
        };
        match points.rate_beside(repeat).await {
            Ok(rate) => measurement.point_share = Some(rate / idle_rate),
            Err(error) => measurement.errors.push(format!("beside point operations: {}", reason(error))),
        }
    }
    Ok(())
}

/// Describes an error without the text of its statement, which the name of the step identifies.
fn reason(error: ServerError) -> String {
    match error {
        ServerError::Sql { reason, .. } => reason,
        other => other.to_string(),
    }
}
