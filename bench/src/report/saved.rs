//! Writes and reads JSON reports, and implements `flotilla-bench compare`.

use std::collections::BTreeMap;
use std::io::{BufReader, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::rounds::median_run;
use super::run::Run;
use super::versus::Measurement;
use crate::args::Compare;
use crate::output::{self, with_path};
use crate::runner::machine::Environment;
use crate::runner::record::LatencyStats;
use crate::table::or_dash;

/// The parts of a JSON report that `compare` and `html` read.
#[derive(Deserialize)]
pub(crate) struct SavedReport {
    #[serde(flatten)]
    pub(crate) environment: Environment,
    #[serde(flatten)]
    contents: Contents,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Contents {
    /// The report of a workload.
    Runs { workload: String, runs: Vec<Run> },
    /// The report of `versus`.
    Rounds { measurements: Vec<Measurement> },
    /// The report of a scenario with several series.
    Series { series: Vec<Series> },
    /// The report of a scenario without runs, such as `idle` or `failover`.
    Other { workload: String },
}

/// The JSON report of a scenario with several series.
#[derive(Serialize)]
pub(crate) struct Report {
    pub(crate) workload: &'static str,
    #[serde(flatten)]
    pub(crate) environment: Environment,
    pub(crate) series: Vec<Series>,
}

/// A named group of runs that differ only in their load level.
#[derive(Serialize, Deserialize)]
pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) runs: Vec<Run>,
}

/// Writes `report` to `path` as JSON. Does nothing if `path` is `None`.
pub(crate) fn save(path: Option<&Path>, report: &impl Serialize) -> std::io::Result<()> {
    let Some(path) = path else { return Ok(()) };
    output::write_file(path, (serde_json::to_string_pretty(report)? + "\n").as_bytes())
}

impl SavedReport {
    pub(crate) fn read(path: &Path) -> std::io::Result<Self> {
        let read = output::open_file(path).and_then(|file| Ok(serde_json::from_reader(BufReader::new(file))?));
        let saved: Self = read.map_err(|error| with_path(path, &error))?;
        match &saved.contents {
            Contents::Other { workload } => {
                let message =
                    format!("reports of `{workload}` contain no runs to compare or plot; read the JSON directly");
                Err(with_path(path, &std::io::Error::other(message)))
            }
            _ => Ok(saved),
        }
    }

    /// Returns the report's runs as series. For `versus`, the rounds of each combination of system, operation and
    /// client count are reduced to one run by [`median_run`].
    pub(crate) fn series(self) -> Vec<Series> {
        let measurements = match self.contents {
            Contents::Runs { workload, runs } => return vec![Series { name: workload, runs }],
            Contents::Series { series } => return series,
            Contents::Other { .. } => return Vec::new(),
            Contents::Rounds { measurements } => measurements,
        };
        let mut cells: BTreeMap<_, BTreeMap<u32, Vec<Run>>> = BTreeMap::new();
        for Measurement { side, operation, run, .. } in measurements {
            cells.entry((operation, side)).or_default().entry(run.clients).or_default().push(run);
        }
        let series = cells.into_iter().map(|((operation, side), cells)| Series {
            name: format!("{} {}", side.name(), operation.name()),
            runs: cells.into_values().filter_map(median_run).collect(),
        });
        series.collect()
    }
}

/// Prints one line for each kind of operation and load level that both reports contain. A ratio above 1 means that the
/// second report is better. Returns `false` if the reports have nothing in common.
pub(crate) fn compare(args: &Compare) -> std::io::Result<bool> {
    let (before, after) = (SavedReport::read(&args.before)?, SavedReport::read(&args.after)?);
    for (path, report) in [(&args.before, &before), (&args.after, &after)] {
        if !report.environment.unoptimised.is_empty() {
            note!("warning: {} was measured with an unoptimised build", path.display());
        }
    }
    for (option, old_value) in before.environment.options.as_object().into_iter().flatten() {
        if let Some(new_value) = after.environment.options.get(option).filter(|new_value| *new_value != old_value) {
            note!("warning: the reports used different options: {option} changed from {old_value} to {new_value}");
        }
    }
    let (before, after) = (before.series(), after.series());
    let mut out = output::tables(None);
    let mut lines = 0;
    for (before, after) in before.iter().filter_map(|old| Some((old, after.iter().find(|new| new.name == old.name)?))) {
        let mut unmatched: Vec<&Run> = after.runs.iter().collect();
        for old in &before.runs {
            let same = |new: &&Run| (new.clients, new.rate) == (old.clients, old.rate);
            let Some(new) = unmatched.iter().position(same).map(|index| unmatched.remove(index)) else { continue };
            for old_stats in &old.kinds {
                let Some(new_stats) = new.kinds.iter().find(|stats| stats.kind == old_stats.kind) else { continue };
                writeln!(out, "{}", line(&before.name, (old, old_stats), (new, new_stats)))?;
                lines += 1;
            }
        }
    }
    if lines == 0 {
        note!("error: the reports have no workload and load level in common");
    }
    Ok(lines > 0)
}

/// Formats one machine-readable `compare` line.
fn line(name: &str, (old, old_stats): (&Run, &LatencyStats), (new, new_stats): (&Run, &LatencyStats)) -> String {
    let speedup = |before: u64, after: u64| before as f64 / after.max(1) as f64;
    let cpu = old.server_cpu_us_per_operation.zip(new.server_cpu_us_per_operation);
    format!(
        "compare workload={} kind={} clients={}{} throughput={:.2} p50={:.2} p99={:.2} cpu={}",
        name.replace(' ', "-"),
        new_stats.kind.name(),
        new.clients,
        new.rate.map_or_else(String::new, |rate| format!(" rate={rate}")),
        new_stats.per_second / old_stats.per_second,
        speedup(old_stats.p50_us, new_stats.p50_us),
        speedup(old_stats.p99_us, new_stats.p99_us),
        or_dash(cpu.map(|(before, after)| before / after), 2),
    )
}
