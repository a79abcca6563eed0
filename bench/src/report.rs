//! What came of it: tables for people, JSON for programs.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use comfy_table::{CellAlignment, Table, presets};
use serde::{Deserialize, Serialize};

use crate::bank::BankFindings;
use crate::consistency::ConsistencyFindings;
use crate::counter::CounterFindings;
use crate::machine::Origin;
use crate::record::{Kind, Latency, Second};
use crate::run::Measured;
use crate::saved::save;
use crate::txn::TxnFindings;
use crate::ycsb::YcsbFindings;

/// The steps of a write, in their order; see docs/design/life-of-a-request.md.
const STEPS: [&str; 5] = ["queue", "evaluate", "log_sync", "quorum", "apply"];

/// What the targets call the number of times that they synced their logs.
const FSYNCS: [&str; 2] = ["flotilla_fsyncs_total", "etcd_disk_wal_fsync_duration_seconds_count"];
/// A target keeps up with a rate if it gets so much of it done.
const KEPT: f64 = 0.95;

/// One run of a workload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) clients: u32,
    /// Operations a second that were asked for; absent in a closed loop.
    pub(crate) rate: Option<u32>,
    seconds: f64,
    pub(crate) operations_per_second: f64,
    pub(crate) kinds: Vec<Latency>,
    pub(crate) errors: BTreeMap<String, u64>,
    /// Operations that the target refused because it had too much to do. They are no errors, but in a closed loop that
    /// waits for room: there they are counted among these.
    refused: u64,
    /// Operations that no client was free to begin within their timeout.
    unsent: u64,
    /// CPU of all nodes for one operation, in microseconds.
    pub(crate) server_cpu_us_per_operation: Option<f64>,
    /// CPU of this harness for one operation, in microseconds.
    pub(crate) client_cpu_us_per_operation: Option<f64>,
    /// The most memory that one node had in use until then.
    peak_memory_bytes: Option<f64>,
    /// Cores of this machine that were busy with other things meanwhile. Known if the nodes' processes are.
    pub(crate) other_cpu_cores: Option<f64>,
    /// Of all nodes together.
    pub(crate) fsyncs_per_second: Option<f64>,
    /// Writes that shared one entry of a raft log, on average.
    pub(crate) writes_per_proposal: Option<f64>,
    /// Mean time of a call in the node that it came to, from the door to the answer, in microseconds.
    #[serde(default)]
    pub(crate) call_us: Option<f64>,
    /// Mean time of each step of a write.
    #[serde(skip_deserializing)]
    write_steps: Vec<Step>,
    /// How many operations the slowest client got done, as a share of the mean.
    slowest_client_share: f64,
    /// Each second of the measured time.
    pub(crate) time_line: Vec<Second>,
    /// What the workload itself looked for.
    #[serde(flatten, skip_deserializing)]
    findings: Option<Findings>,
}

/// What a workload looks for besides speed.
#[derive(Debug, Clone, Serialize)]
#[serde(untagged)]
pub(crate) enum Findings {
    Bank(BankFindings),
    Counter(CounterFindings),
    Ycsb(YcsbFindings),
    Txn(TxnFindings),
    Consistency(ConsistencyFindings),
}

impl Findings {
    /// Whether the cluster kept its promises; `None` if nobody looked.
    fn hold(&self) -> Option<bool> {
        match self {
            Self::Bank(findings) => Some(findings.hold()),
            Self::Counter(findings) => Some(findings.hold()),
            Self::Consistency(findings) => Some(findings.hold()),
            Self::Ycsb(_) | Self::Txn(_) => None,
        }
    }

    fn line(&self) -> String {
        match self {
            Self::Bank(findings) => findings.line(),
            Self::Counter(findings) => findings.line(),
            Self::Ycsb(findings) => findings.line(),
            Self::Txn(findings) => findings.line(),
            Self::Consistency(findings) => findings.line(),
        }
    }
}

/// One step of a write.
#[derive(Debug, Clone, Serialize)]
struct Step {
    step: &'static str,
    mean_us: f64,
    count: f64,
}

/// What was asked for, and what came of it.
#[derive(Serialize)]
struct Report<'a> {
    workload: &'static str,
    #[serde(flatten)]
    origin: Origin,
    runs: &'a [Run],
}

impl Run {
    pub(crate) fn new(measured: &Measured, findings: Option<Findings>) -> Self {
        let Measured { load, over, record, before, after, own_cpu, per_client, .. } = measured;
        let over = *over;
        let operations = record.count();
        let per_operation = |seconds: f64| (operations > 0).then(|| seconds * 1e6 / operations as f64);
        let seconds = over.as_secs_f64();
        // Entries tell nothing of puts if other writes share them.
        let only_puts = record.kinds().all(|kind| matches!(kind, Kind::Put | Kind::Get | Kind::Scan));
        let puts = record.latency(Kind::Put, over).filter(|_| only_puts).map(|latency| latency.operations as f64);
        let proposals = after.growth(before, "flotilla_proposals_total").filter(|count| *count > 0.0);
        let step = |step: &'static str| {
            let grown = |part: &str| {
                let name = format!("flotilla_write_step_seconds_{part}");
                after.growth_of(before, &name, &format!("step=\"{step}\""))
            };
            let (sum, count) = (grown("sum")?, grown("count")?);
            (count > 0.0).then(|| Step { step, mean_us: sum * 1e6 / count, count })
        };
        let calls = |part: &str| after.growth_of(before, &format!("flotilla_request_seconds_{part}"), "method=");
        let call_us = calls("sum").zip(calls("count")).filter(|(_, count)| *count > 0.0).map(|(sum, n)| sum * 1e6 / n);
        let mean_per_client = per_client.iter().sum::<u64>() as f64 / per_client.len().max(1) as f64;
        let slowest = per_client.iter().min().copied().unwrap_or_default() as f64;
        Self {
            clients: load.clients,
            rate: load.rate,
            seconds,
            operations_per_second: operations as f64 / seconds,
            kinds: Kind::ALL.iter().filter_map(|kind| record.latency(*kind, over)).collect(),
            errors: record.errors.clone(),
            refused: record.refused,
            unsent: record.unsent,
            server_cpu_us_per_operation: after.cpu_since(before).and_then(per_operation),
            client_cpu_us_per_operation: own_cpu.and_then(per_operation),
            peak_memory_bytes: after.peak_memory_bytes,
            other_cpu_cores: own_cpu.and_then(|own| after.other_cores(before, own, seconds)),
            fsyncs_per_second: FSYNCS.iter().find_map(|name| after.growth(before, name)).map(|fsyncs| fsyncs / seconds),
            writes_per_proposal: puts.zip(proposals).map(|(puts, proposals)| puts / proposals),
            call_us,
            write_steps: STEPS.iter().filter_map(|name| step(name)).collect(),
            slowest_client_share: if mean_per_client > 0.0 { slowest / mean_per_client } else { 0.0 },
            time_line: record.time_line(over),
            findings,
        }
    }

    /// What transactions cost against puts, if that was looked for.
    pub(crate) const fn transactions(&self) -> Option<&TxnFindings> {
        match &self.findings {
            Some(Findings::Txn(findings)) => Some(findings),
            _ => None,
        }
    }

    /// What was asked for, in a few words.
    pub(crate) fn load(&self) -> String {
        match self.rate {
            Some(rate) => format!("{rate}/s"),
            None => format!("{} clients", self.clients),
        }
    }

    /// A name for one of its kinds of operations, which needs no word if there are no others.
    pub(crate) fn label(&self, series: &str, latency: &Latency) -> String {
        if self.kinds.len() == 1 { series.to_owned() } else { format!("{series} {}", latency.kind.name()) }
    }

    /// The mean time of a step of a write, in microseconds.
    pub(crate) fn step_us(&self, name: &str) -> Option<f64> {
        self.write_steps.iter().find(|step| step.step == name).map(|step| step.mean_us)
    }

    /// Whether the target got done what it was asked for.
    pub(crate) fn keeps_up(&self) -> bool {
        let asked = self.rate.map_or(0.0, f64::from);
        self.errors.is_empty() && self.operations_per_second >= asked * KEPT
    }

    /// Whether the run is no good. Where somebody looks whether the cluster kept its promises that decides, so that
    /// faults may be made meanwhile; else an operation that failed does. One in which nothing was done but checks is no good either.
    pub(crate) fn failed(&self) -> bool {
        let nothing = self.kinds.iter().all(|latency| latency.kind == Kind::Check);
        match self.findings.as_ref().and_then(Findings::hold) {
            Some(hold) => !hold || nothing,
            None => !self.errors.is_empty() || (nothing && self.refused + self.unsent == 0),
        }
    }

    /// The line for programs.
    fn line(&self, workload: &str) -> String {
        let errors = self.errors.values().sum::<u64>();
        let mut line = format!(
            "result workload={workload} ok={} clients={} operations_per_second={:.0} errors={errors} \
             slowest_client_share={:.2}",
            !self.failed(),
            self.clients,
            self.operations_per_second,
            self.slowest_client_share,
        );
        if let Some(rate) = self.rate {
            line += &format!(" rate={rate} refused={} unsent={}", self.refused, self.unsent);
        } else if self.refused > 0 {
            line += &format!(" refused={}", self.refused);
        }
        for kind in &self.kinds {
            let (name, ms) = (kind.kind.name(), |micros: u64| micros as f64 / 1e3);
            line += &format!(
                " {name}_per_second={:.0} {name}_p50_ms={:.2} {name}_p99_ms={:.2} {name}_max_ms={:.2}",
                kind.per_second,
                ms(kind.p50_us),
                ms(kind.p99_us),
                ms(kind.max_us),
            );
            if kind.restarts_per_operation > 0.0 {
                line += &format!(" {name}_restarts={:.3}", kind.restarts_per_operation);
            }
        }
        if let Some(findings) = &self.findings {
            line = format!("{line} {}", findings.line());
        }
        line
    }
}

/// Tells people and programs, and says whether all runs were good.
pub(crate) fn tell(workload: &'static str, origin: Origin, json: Option<&Path>, runs: &[Run]) -> std::io::Result<bool> {
    print(workload, runs, &mut std::io::stdout())?;
    save(json, &Report { workload, origin, runs })?;
    Ok(!runs.iter().any(Run::failed))
}

/// Prints the tables, and a line for programs for each run.
pub(crate) fn print(workload: &str, runs: &[Run], to: &mut impl Write) -> std::io::Result<()> {
    let latencies = runs.iter().flat_map(|run| run.kinds.iter().map(|kind| latency_row(run, kind)));
    let header =
        ["clients", "kind", "ops/s", "mean ms", "p50", "p90", "p99", "p99.9", "max", "operations", "restarts/op"];
    writeln!(to, "{}\n", table(&header, latencies))?;
    let header = [
        "clients",
        "asked/s",
        "ops/s",
        "server µs CPU/op",
        "client µs CPU/op",
        "fsyncs/s",
        "writes/entry",
        "errors",
        "refused",
        "unsent",
    ];
    writeln!(to, "{}", table(&header, runs.iter().map(run_row)))?;
    if runs.iter().any(|run| !run.write_steps.is_empty()) {
        let header: Vec<String> =
            std::iter::once("clients".to_owned()).chain(STEPS.map(|step| format!("{step} µs"))).collect();
        let header: Vec<&str> = header.iter().map(String::as_str).collect();
        writeln!(to, "\nmean time of a write's steps\n{}", table(&header, runs.iter().map(steps_row)))?;
    }
    for run in runs.iter().filter(|run| !run.errors.is_empty()) {
        writeln!(to, "\nerrors with {} clients: {:?}", run.clients, run.errors)?;
    }
    writeln!(to)?;
    let mut knees: BTreeMap<u32, &Run> = BTreeMap::new();
    for run in runs.iter().filter(|run| run.rate.is_some() && run.keeps_up()) {
        let knee = knees.entry(run.clients).or_insert(run);
        *knee = if run.rate > knee.rate { run } else { knee };
    }
    // Its rate is asked for again in turns with what lies beyond it, which is compared with that: so whatever else goes on meets both.
    for knee in knees.values_mut() {
        let again = |run: &&Run| !run.failed() && (run.clients, run.rate) == (knee.clients, knee.rate);
        *knee = runs.iter().rfind(again).unwrap_or(knee);
    }
    let beyond: Vec<_> = runs.iter().filter_map(|run| beyond_row(run, knees.get(&run.clients)?)).collect();
    if beyond.len() > knees.len() {
        let header = ["clients", "asked/s", "times the knee", "done/s", "of the knee", "p50 ms", "p99", "refused/s"];
        // The kernel tells the most since a process began, not since a run did.
        let header = [&header[..], &["most MiB until then"]].concat();
        writeln!(to, "from the knee on\n{}\n", table(&header, beyond.into_iter()))?;
    }
    for (clients, Run { rate, .. }) in knees {
        writeln!(to, "knee workload={workload} clients={clients} rate={}", rate.unwrap_or_default())?;
    }
    for run in runs {
        writeln!(to, "{}", run.line(workload))?;
    }
    Ok(())
}

fn latency_row(run: &Run, latency: &Latency) -> Vec<String> {
    let ms = |micros: u64| format!("{:.2}", micros as f64 / 1e3);
    vec![
        run.clients.to_string(),
        latency.kind.name().to_owned(),
        format!("{:.0}", latency.per_second),
        format!("{:.2}", latency.mean_us / 1e3),
        ms(latency.p50_us),
        ms(latency.p90_us),
        ms(latency.p99_us),
        ms(latency.p999_us),
        ms(latency.max_us),
        latency.operations.to_string(),
        format!("{:.3}", latency.restarts_per_operation),
    ]
}

fn run_row(run: &Run) -> Vec<String> {
    vec![
        run.clients.to_string(),
        run.rate.map_or("-".to_owned(), |rate| rate.to_string()),
        format!("{:.0}", run.operations_per_second),
        known(run.server_cpu_us_per_operation, 1),
        known(run.client_cpu_us_per_operation, 1),
        known(run.fsyncs_per_second, 0),
        known(run.writes_per_proposal, 1),
        run.errors.values().sum::<u64>().to_string(),
        run.refused.to_string(),
        run.unsent.to_string(),
    ]
}

/// What becomes of a load that is as large as the largest that the target keeps up with, or larger.
fn beyond_row(run: &Run, knee: &Run) -> Option<Vec<String>> {
    let (rate, most) = run.rate.zip(knee.rate).filter(|(rate, most)| rate >= most)?;
    // The slowest kind speaks for all.
    let slowest = |figure: fn(&Latency) -> u64| run.kinds.iter().map(figure).max().unwrap_or_default() as f64 / 1e3;
    Some(vec![
        run.clients.to_string(),
        rate.to_string(),
        format!("{:.1}", f64::from(rate) / f64::from(most)),
        format!("{:.0}", run.operations_per_second),
        format!("{:.2}", run.operations_per_second / knee.operations_per_second),
        format!("{:.1}", slowest(|kind| kind.p50_us)),
        format!("{:.1}", slowest(|kind| kind.p99_us)),
        format!("{:.0}", run.refused as f64 / run.seconds),
        known(run.peak_memory_bytes.map(|bytes| bytes / f64::from(1 << 20)), 0),
    ])
}

/// A figure with so many digits behind its point, if it is known.
pub(crate) fn known(figure: Option<f64>, digits: usize) -> String {
    figure.map_or("-".to_owned(), |figure| format!("{figure:.digits$}"))
}

fn steps_row(run: &Run) -> Vec<String> {
    let cells = STEPS.map(|name| known(run.step_us(name), 0));
    std::iter::once(run.clients.to_string()).chain(cells).collect()
}

pub(crate) fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::UTF8_HORIZONTAL_ONLY).set_header(header).add_rows(rows);
    table.column_iter_mut().for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    table
}
