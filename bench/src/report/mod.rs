//! The results of a benchmark and their output: tables for people, and `result` lines and JSON for scripts.
//!
//! [`Run`] summarises one run, with workload-specific [`findings`]. [`saved`] writes JSON reports and reads them back
//! for `compare` and [`html`]. This module defines all types that are read back, and depends on no workload or
//! scenario.

pub(crate) mod findings;
pub(crate) mod html;
pub(crate) mod rounds;
mod run;
pub(crate) mod saved;
pub(crate) mod versus;

use std::path::Path;

use serde::Serialize;

use crate::runner::machine::Environment;
pub(crate) use run::{Run, print};
use saved::save;

/// The JSON report of a workload.
#[derive(Serialize)]
struct Report<'a> {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    runs: &'a [Run],
}

/// Prints the runs and writes the JSON report if `json` is given. Returns `false` if a run failed.
pub(crate) fn publish(
    workload: &'static str,
    environment: Environment,
    json: Option<&Path>,
    runs: &[Run],
) -> std::io::Result<bool> {
    print(workload, runs, &mut crate::output::tables(json))?;
    save(json, &Report { workload, environment, runs })?;
    Ok(!runs.iter().any(Run::failed))
}
