//! Reports that were saved as JSON, and how two of them compare.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::args::Compare;
use crate::machine::Origin;
use crate::record::Latency;
use crate::report::{Run, known};
use crate::rounds::median_run;
use crate::versus::Measurement;

/// A report, as far as it is read again.
#[derive(Deserialize)]
pub(crate) struct Saved {
    #[serde(flatten)]
    pub(crate) origin: Origin,
    #[serde(flatten)]
    found: Found,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Found {
    /// Of one workload.
    Runs { workload: String, runs: Vec<Run> },
    /// Of `versus`.
    Rounds { measurements: Vec<Measurement> },
    /// Of several workloads on one cluster.
    Several { series: Vec<Series> },
    /// Of one that measures no operations.
    Other { workload: String },
}

/// Several series of one workload, as they are saved.
#[derive(Serialize)]
pub(crate) struct Report {
    pub(crate) workload: &'static str,
    #[serde(flatten)]
    pub(crate) origin: Origin,
    pub(crate) series: Vec<Series>,
}

/// Runs that differ only in their load.
#[derive(Serialize, Deserialize)]
pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) runs: Vec<Run>,
}

/// Writes a report, if a file for it was named.
pub(crate) fn save(path: Option<&Path>, report: &impl Serialize) -> std::io::Result<()> {
    let Some(path) = path else { return Ok(()) };
    let written = File::create(path).and_then(|file| Ok(serde_json::to_writer_pretty(file, report)?));
    written.map_err(|error| named(path, &error))
}

/// An error that says which file it is about.
fn named(path: &Path, error: &std::io::Error) -> std::io::Error {
    std::io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl Saved {
    pub(crate) fn read(path: &Path) -> std::io::Result<Self> {
        let read = File::open(path).and_then(|file| Ok(serde_json::from_reader(BufReader::new(file))?));
        let saved: Self = read.map_err(|error| named(path, &error))?;
        match &saved.found {
            Found::Other { workload } => {
                let why = format!("a report of {workload} has no operations to compare or draw: read its figures");
                Err(named(path, &std::io::Error::other(why)))
            }
            _ => Ok(saved),
        }
    }

    /// What was measured. Of the rounds of a comparison each cell gives the one with the median throughput.
    pub(crate) fn series(self) -> Vec<Series> {
        let measurements = match self.found {
            Found::Runs { workload, runs } => return vec![Series { name: workload, runs }],
            Found::Several { series } => return series,
            Found::Other { .. } => return Vec::new(),
            Found::Rounds { measurements } => measurements,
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

/// Prints how many times better the second report is, a line for each kind of operation that both have under the same load.
pub(crate) fn compare(args: &Compare) -> std::io::Result<bool> {
    let (before, after) = (Saved::read(&args.before)?, Saved::read(&args.after)?);
    for (option, was) in before.origin.options.as_object().into_iter().flatten() {
        if let Some(is) = after.origin.options.get(option).filter(|is| *is != was) {
            eprintln!("not the same work: {option} was {was} and is {is}");
        }
    }
    let (before, after) = (before.series(), after.series());
    let mut to = std::io::stdout().lock();
    let mut lines = 0;
    for (before, after) in before.iter().filter_map(|old| Some((old, after.iter().find(|new| new.name == old.name)?))) {
        let mut left: Vec<&Run> = after.runs.iter().collect();
        for old in &before.runs {
            let same = |new: &&Run| (new.clients, new.rate) == (old.clients, old.rate);
            let Some(new) = left.iter().position(same).map(|place| left.remove(place)) else { continue };
            for (kind, was) in
                old.kinds.iter().filter_map(|was| Some((new.kinds.iter().find(|is| is.kind == was.kind)?, was)))
            {
                writeln!(to, "{}", line(&before.name, (old, was), (new, kind)))?;
                lines += 1;
            }
        }
    }
    if lines == 0 {
        eprintln!("the reports have no load in common");
    }
    Ok(lines > 0)
}

fn line(name: &str, (old, was): (&Run, &Latency), (new, is): (&Run, &Latency)) -> String {
    let times = |was: u64, is: u64| was as f64 / is.max(1) as f64;
    let cpu = old.server_cpu_us_per_operation.zip(new.server_cpu_us_per_operation);
    format!(
        "compare workload={} kind={} clients={}{} throughput={:.2} p50={:.2} p99={:.2} cpu={}",
        name.replace(' ', "-"),
        is.kind.name(),
        new.clients,
        new.rate.map_or_else(String::new, |rate| format!(" rate={rate}")),
        is.per_second / was.per_second,
        times(was.p50_us, is.p50_us),
        times(was.p99_us, is.p99_us),
        known(cpu.map(|(was, is)| was / is), 2),
    )
}
