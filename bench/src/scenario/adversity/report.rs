//! The results of the scenario as a text table, as JSON and as an HTML timeline.

use std::io::Write;

use serde::Serialize;

use super::checker::Verdict;
use super::stats::{PhaseStats, Stats};
use crate::report::html::{self, Axis, Band, LATENCY, Line, SECONDS, THROUGHPUT, escaped, log_ms};
use crate::runner::machine::Environment;
use crate::table::table;

const HEADER: [&str; 8] = ["phase", "seconds", "ops/s", "p50 ms", "p99 ms", "max ms", "errors", "longest gap ms"];
const GAP: Axis = Axis { title: "gap (s)", write: |seconds| format!("{seconds:.1}") };

/// The JSON report.
#[derive(Serialize)]
pub(super) struct Report {
    pub(super) workload: &'static str,
    #[serde(flatten)]
    pub(super) environment: Environment,
    pub(super) phases: Vec<PhaseStats>,
    /// Number of operations that never started, because no client became free in time.
    pub(super) unsent: u64,
    pub(super) verdict: Verdict,
    /// The statistics of each second.
    pub(super) timeline: Vec<Stats>,
}

impl Report {
    pub(super) fn passed(&self) -> bool {
        self.verdict.passed() && self.errors() == 0
    }

    fn errors(&self) -> u64 {
        self.phases.iter().map(|phase| phase.stats.errors).sum()
    }

    /// Prints the table, the observations and the `result` line.
    pub(super) fn print(&self, out: &mut impl Write) -> std::io::Result<()> {
        let notes: Vec<String> = self.phases.iter().map(observations).collect();
        writeln!(out, "{}\n\n{}\n", table(&HEADER, self.phases.iter().map(row)), notes.join("\n"))?;
        let Verdict { acknowledged, lost, partial, unexpected, wrong_counters } = self.verdict;
        writeln!(
            out,
            "result workload=adversity ok={} errors={} unsent={} longest_gap_ms={} acknowledged={acknowledged} \
             lost={lost} partial={partial} unexpected={unexpected} wrong_counters={wrong_counters}",
            self.passed(),
            self.errors(),
            self.unsent,
            self.phases.iter().map(|phase| phase.stats.longest_gap_ms).max().unwrap_or_default(),
        )
    }

    /// Renders the report as a self-contained page.
    pub(super) fn html(&self) -> Result<String, Box<dyn std::error::Error>> {
        let Verdict { acknowledged, lost, partial, unexpected, wrong_counters } = self.verdict;
        let rows: String = self.phases.iter().map(|phase| format!("<tr><td>{}", row(phase).join("<td>"))).collect();
        let notes: String = self.phases.iter().map(|phase| format!("<li>{}", escaped(&observations(phase)))).collect();
        let body = format!(
            "<p><b>{}.</b> {} operations failed after retries, and {lost} of {acknowledged} acknowledged writes were \
             lost. The checker found {partial} partial transactions, {unexpected} unexpected keys and {wrong_counters} \
             wrong counters.</p><table><tr><th>{}{rows}</table><ul>{notes}</ul>{}",
            if self.passed() { "Passed" } else { "Failed" },
            self.errors(),
            HEADER.join("<th>"),
            self.charts()?,
        );
        Ok(html::document("flotilla-bench adversity", &body, &serde_json::to_string_pretty(&self.environment)?))
    }

    fn charts(&self) -> Result<String, Box<dyn std::error::Error>> {
        let band = |PhaseStats { phase, stats, .. }: &PhaseStats| Band {
            label: phase.name(),
            x: stats.start_seconds..stats.start_seconds + stats.seconds,
        };
        let bands: Vec<Band> = self.phases.iter().map(band).collect();
        let line = |label: &str, value: fn(&Stats) -> f64| Line {
            label: label.to_owned(),
            points: self.timeline.iter().map(|second| (second.start_seconds + 0.5, value(second))).collect(),
        };
        let rates =
            [line("failed", |stats| stats.errors as f64), line("succeeded", |stats| stats.operations_per_second)];
        let latencies = [line("p99", |stats| log_ms(stats.p99_us)), line("p50", |stats| log_ms(stats.p50_us))];
        let label = "longest time for which any one range had completed no read, or no write";
        let gaps = [line(label, |stats| stats.longest_gap_ms as f64 / 1e3)];
        let mut charts = html::plot("Throughput", &SECONDS, &THROUGHPUT, &rates, &bands)?;
        charts += &html::plot("Latency from the scheduled start", &SECONDS, &LATENCY, &latencies, &bands)?;
        charts += &html::plot("Longest gap", &SECONDS, &GAP, &gaps, &bands)?;
        Ok(charts)
    }
}

fn row(PhaseStats { phase, stats, .. }: &PhaseStats) -> Vec<String> {
    let mut row = vec![phase.name().to_owned()];
    row.extend([stats.seconds, stats.operations_per_second].map(|value| format!("{value:.0}")));
    row.extend([stats.p50_us, stats.p99_us, stats.max_us].map(|micros| format!("{:.1}", micros as f64 / 1e3)));
    row.extend([stats.errors, stats.longest_gap_ms].map(|value| value.to_string()));
    row
}

fn observations(PhaseStats { phase, observed, stats }: &PhaseStats) -> String {
    let error = stats.first_error.as_ref().map(|error| format!("; first error: {error}"));
    format!("{}: {observed}{}", phase.name(), error.unwrap_or_default())
}
