//! Runs `flotilla-bench tpcc` as a child process, like the other load generators.

use serde::Deserialize;

use super::Database;
use super::measurement::{Driver, EXIT_TIMEOUT, LOAD_TIMEOUT, Load, Summary};
use crate::args::SqlWorkload;
use crate::cluster::Program;
use crate::cluster::sql::connection_url;
use crate::error::{BenchError, ServerError};
use crate::report::Run;

pub(super) struct Tpcc {
    program: Program,
    warehouses: u32,
}

/// The part of the JSON report of `tpcc run` that is needed here.
#[derive(Deserialize)]
struct Report {
    runs: [Run; 1],
}

impl Tpcc {
    pub(super) fn new(warehouses: u32) -> std::io::Result<Self> {
        Ok(Self { program: Program::new(std::env::current_exe()?), warehouses })
    }
}

/// Returns the command line of the subcommand and options in `words`, which are separated by spaces.
fn arguments(database: &Database, words: &str) -> Vec<String> {
    let urls = database.addresses.iter().map(|address| format!("--url={}", connection_url(address)));
    format!("tpcc {words} --insecure").split(' ').map(str::to_owned).chain(urls).collect()
}

impl Driver for Tpcc {
    const WORKLOADS: &'static [SqlWorkload] = &[SqlWorkload::Tpcc];
    /// The consistency conditions do not refer to an earlier state.
    type Totals = ();

    async fn initialize(&self, database: &Database) -> Result<(), BenchError> {
        let words = format!("load --warehouses={}", self.warehouses);
        self.program.output(arguments(database, &words), LOAD_TIMEOUT).await?;
        Ok(())
    }

    async fn run(&self, database: &Database, load: Load) -> Result<Summary, BenchError> {
        let (Load { clients, seed, .. }, seconds, isolation) = (load, load.duration.as_secs(), load.isolation.name());
        let words = format!(
            "run --clients={clients} --duration={seconds}s --warm-up=0s --isolation={isolation} --seed={seed} \
             --skip-check --json=-"
        );
        let output = self.program.output(arguments(database, &words), load.duration + EXIT_TIMEOUT).await?;
        let Report { runs: [run] } = serde_json::from_str(&output).map_err(std::io::Error::other)?;
        let kinds = run.kinds.iter().map(|kind| Summary {
            transactions: kind.operations,
            failures: 0,
            retries: (kind.restarts_per_operation * kind.operations as f64).round() as u64,
            tps: kind.per_second,
            latency_ms: kind.mean_us / 1e3,
        });
        Ok(Summary { failures: run.errors.values().sum(), ..kinds.fold(Summary::default(), Summary::merge) })
    }

    async fn totals(&self, _: &Database) -> Result<(), BenchError> {
        Ok(())
    }

    async fn check(&self, database: &Database, (): (), _: SqlWorkload, _: u64) -> Result<Option<String>, BenchError> {
        match self.program.output(arguments(database, "check"), LOAD_TIMEOUT).await {
            Ok(_) => Ok(None),
            Err(ServerError::Program { output, .. }) => Ok(Some(output)),
            Err(error) => Err(error.into()),
        }
    }
}
