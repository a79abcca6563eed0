//! The results of one part. Its table, its `result` lines and its JSON use the same names.

use std::fmt;
use std::io::Write;

use clap::ValueEnum as _;
use hdrhistogram::Histogram;
use serde::{Serialize, Serializer};

use crate::args::CoordinationPart;
use crate::error::BenchError;
use crate::table::{or_dash, table};

/// Named values in the order in which they are printed. A value that is not finite is reported as unknown.
pub(super) type Figures = Vec<(&'static str, f64)>;

/// The figures of one system or configuration.
#[derive(Serialize)]
pub(super) struct Case {
    pub(super) name: String,
    #[serde(flatten, serialize_with = "serialize_figures")]
    pub(super) figures: Figures,
}

/// The cases of a part, which all have the same figures, or the reason why the part failed.
#[derive(Serialize)]
pub(super) struct Outcome {
    part: String,
    cases: Vec<Case>,
    error: Option<String>,
}

impl Outcome {
    pub(super) fn new(part: CoordinationPart, measured: Result<Vec<Case>, BenchError>) -> Self {
        let part = part.to_possible_value().expect("every part has a command-line name").get_name().to_owned();
        Self { part, error: measured.as_ref().err().map(ToString::to_string), cases: measured.unwrap_or_default() }
    }

    pub(super) const fn succeeded(&self) -> bool {
        self.error.is_none()
    }

    /// Prints a table with one column per case, and one `result` line per case.
    pub(super) fn print(&self, out: &mut impl Write) -> std::io::Result<()> {
        let Self { part, cases, error } = self;
        if let Some(error) = error {
            note!("error: {part}: {error}");
            return writeln!(out, "result workload=coordination ok=false part={part}");
        }
        let header: Vec<&str> = [part.as_str()].into_iter().chain(cases.iter().map(|case| &*case.name)).collect();
        let rows = cases.iter().take(1).flat_map(|case| &case.figures).enumerate().map(|(index, (name, _))| {
            let values = cases.iter().map(|case| format_value(case.figures[index].1));
            [name.replace('_', " ")].into_iter().chain(values).collect()
        });
        writeln!(out, "\n{}\n", table(&header, rows))?;
        cases.iter().try_for_each(|case| writeln!(out, "result workload=coordination ok=true part={part} {case}"))
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "case={}", self.name)?;
        self.figures.iter().try_for_each(|(name, value)| write!(f, " {name}={}", format_value(*value)))
    }
}

/// Returns a quantile of a histogram of microseconds, in milliseconds, or NaN if the histogram is empty.
pub(super) fn quantile_ms(micros: &Histogram<u64>, quantile: f64) -> f64 {
    if micros.is_empty() { f64::NAN } else { micros.value_at_quantile(quantile) as f64 / 1e3 }
}

fn format_value(value: f64) -> String {
    or_dash(value.is_finite().then_some(value), if value.fract() == 0.0 || value >= 100.0 { 0 } else { 2 })
}

fn serialize_figures<S: Serializer>(figures: &Figures, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(figures.iter().copied())
}
