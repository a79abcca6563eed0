//! The summary of one run, the rule that decides whether it failed, and its text output.

use std::collections::BTreeMap;
use std::io::Write;

use serde::{Deserialize, Serialize};

use super::findings::{Findings, TxnFindings};
use crate::runner::record::{LatencyStats, OpKind, SecondStats};
use crate::runner::run::RawRun;
use crate::table::{or_dash, table};

/// The steps of the write path, in order (docs/design/life-of-a-request.md).
const STEPS: [&str; 5] = ["queue", "evaluate", "log_sync", "quorum", "apply"];

/// Names of the log fsync counter in Flotilla and in etcd.
const FSYNCS: [&str; 2] = ["flotilla_fsyncs_total", "etcd_disk_wal_fsync_duration_seconds_count"];
/// Fraction of the offered rate that a target must complete to sustain that rate.
const SUSTAINED_FRACTION: f64 = 0.95;

/// The results of one run of a workload at one load level.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) clients: u32,
    /// Offered rate in operations per second, or `None` in a closed loop.
    pub(crate) rate: Option<u32>,
    /// Length of the measurement.
    pub(crate) seconds: f64,
    pub(crate) operations_per_second: f64,
    /// Throughput and latency of each kind of operation that succeeded at least once.
    pub(crate) kinds: Vec<LatencyStats>,
    /// Number of failed operations by error code.
    pub(crate) errors: BTreeMap<String, u64>,
    /// Number of operations that the target rejected because it was overloaded. In a closed loop without `--no-wait`,
    /// they are counted in `errors` instead.
    rejected: u64,
    /// Number of operations that never started, because no client became free in time.
    unsent: u64,
    /// CPU time of all nodes per operation, in microseconds.
    pub(crate) server_cpu_us_per_operation: Option<f64>,
    /// Context switches of all nodes per operation. Requires the nodes' process ids.
    pub(crate) context_switches_per_operation: Option<f64>,
    /// Memory allocations of all nodes per operation. It is exact only if the nodes run without thread caches.
    pub(crate) allocations_per_operation: Option<f64>,
    /// CPU time of the load generator per operation, in microseconds.
    pub(crate) client_cpu_us_per_operation: Option<f64>,
    /// The highest peak resident set size of any node since it started.
    peak_memory_bytes: Option<f64>,
    /// Average number of cores that other processes used during the run. Requires the nodes' process ids.
    pub(crate) other_cpu_cores: Option<f64>,
    /// Log fsyncs per second, summed over all nodes.
    pub(crate) fsyncs_per_second: Option<f64>,
    /// Raft messages, forwarded requests and their responses per operation, summed over all nodes.
    pub(crate) messages_per_operation: Option<f64>,
    /// Store liveness messages and coalesced Raft heartbeats per second, summed over all nodes.
    pub(crate) heartbeats_per_second: Option<f64>,
    /// For each node, the average number of raftstore threads that were in an iteration.
    #[serde(default)]
    pub(crate) busy_raftstore_threads: Vec<f64>,
    /// Mean number of puts per Raft log entry.
    pub(crate) writes_per_proposal: Option<f64>,
    /// Mean time from a request's arrival at the gateway to its response, in microseconds.
    pub(crate) request_us: Option<f64>,
    /// Mean duration of each step of the write path.
    #[serde(skip_deserializing)]
    write_steps: Vec<Step>,
    /// Operations of the slowest client as a fraction of the mean per client. 1 means perfect fairness.
    slowest_client_share: f64,
    /// Statistics for each second of the measurement.
    pub(crate) timeline: Vec<SecondStats>,
    /// Workload-specific results.
    #[serde(flatten, skip_deserializing)]
    findings: Option<Findings>,
}

/// Statistics of one step of the write path.
#[derive(Debug, Clone, Serialize)]
struct Step {
    step: &'static str,
    mean_us: f64,
    count: f64,
}

impl Run {
    pub(crate) fn new(measured: &RawRun, findings: Option<Findings>) -> Self {
        let RawRun { load, duration, record, before, after, own_cpu, per_client, .. } = measured;
        let duration = *duration;
        let operations = record.count();
        let per_operation = |seconds: f64| (operations > 0).then(|| seconds * 1e6 / operations as f64);
        // A count is not positive if nothing counts, or if threads have exited.
        let count_each = |count: f64| (operations > 0 && count > 0.0).then(|| count / operations as f64);
        let switches = after.context_switches.zip(before.context_switches).map(|(now, was)| now - was);
        let seconds = duration.as_secs_f64();
        // Puts per Raft entry are meaningful only if the workload has no other writes.
        let only_puts = record.kinds().all(|kind| matches!(kind, OpKind::Put | OpKind::Get | OpKind::Scan));
        let puts = record.latency(OpKind::Put, duration).filter(|_| only_puts).map(|latency| latency.operations as f64);
        let proposals = after.increase(before, "flotilla_proposals_total").filter(|count| *count > 0.0);
        let step = |step: &'static str| {
            let increase = |part: &str| {
                let name = format!("flotilla_write_step_seconds_{part}");
                after.increase_where(before, &name, |labels| labels.get("step") == Some(step))
            };
            let (sum, count) = (increase("sum")?, increase("count")?);
            (count > 0.0).then(|| Step { step, mean_us: sum * 1e6 / count, count })
        };
        let requests = |part: &str| {
            after.increase_where(before, &format!("flotilla_request_seconds_{part}"), |labels| {
                labels.contains_key("method")
            })
        };
        let request_us =
            requests("sum").zip(requests("count")).filter(|(_, count)| *count > 0.0).map(|(sum, n)| sum * 1e6 / n);
        let messages = |are_heartbeats: bool| {
            after.increase_where(before, "flotilla_peer_messages_sent_total", |labels| {
                (labels.get("class") == Some("heartbeats")) == are_heartbeats
            })
        };
        let busy_threads = after.metrics.iter().zip(&before.metrics).filter_map(|(now, was)| {
            let name = "flotilla_raftstore_iteration_seconds_sum";
            Some((now.get(name)? - was.get(name)?) / seconds)
        });
        let mean_per_client = per_client.iter().sum::<u64>() as f64 / per_client.len().max(1) as f64;
        let slowest = per_client.iter().min().copied().unwrap_or_default() as f64;
        Self {
            clients: load.clients,
            rate: load.rate,
            seconds,
            operations_per_second: operations as f64 / seconds,
            kinds: OpKind::ALL.iter().filter_map(|kind| record.latency(*kind, duration)).collect(),
            errors: record.errors.clone(),
            rejected: record.rejected,
            unsent: record.unsent,
            server_cpu_us_per_operation: after.cpu_since(before).and_then(per_operation),
            context_switches_per_operation: switches.and_then(count_each),
            allocations_per_operation: after.increase(before, "flotilla_allocations_total").and_then(count_each),
            client_cpu_us_per_operation: own_cpu.and_then(per_operation),
            peak_memory_bytes: after.peak_memory_bytes,
            other_cpu_cores: own_cpu.and_then(|own| after.other_cores(before, own, seconds)),
            fsyncs_per_second: FSYNCS
                .iter()
                .find_map(|name| after.increase(before, name))
                .map(|fsyncs| fsyncs / seconds),
            messages_per_operation: messages(false).and_then(count_each),
            heartbeats_per_second: messages(true).map(|count| count / seconds),
            busy_raftstore_threads: busy_threads.collect(),
            writes_per_proposal: puts.zip(proposals).map(|(puts, proposals)| puts / proposals),
            request_us,
            write_steps: STEPS.iter().filter_map(|name| step(name)).collect(),
            slowest_client_share: if mean_per_client > 0.0 { slowest / mean_per_client } else { 0.0 },
            timeline: record.timeline(duration),
            findings,
        }
    }

    /// Returns the findings of the `txn` workload, or `None` for other workloads.
    pub(crate) const fn transactions(&self) -> Option<&TxnFindings> {
        match &self.findings {
            Some(Findings::Txn(findings)) => Some(findings),
            _ => None,
        }
    }

    /// Describes the load level briefly, for chart legends.
    pub(crate) fn load(&self) -> String {
        match self.rate {
            Some(rate) => format!("{rate}/s"),
            None => format!("{} clients", self.clients),
        }
    }

    /// Returns the legend label for one kind of operation. The kind is omitted if the run has only one.
    pub(crate) fn label(&self, series: &str, latency: &LatencyStats) -> String {
        if self.kinds.len() == 1 { series.to_owned() } else { format!("{series} {}", latency.kind.name()) }
    }

    /// Returns the mean duration of a write-path step in microseconds, or `None` if it was not measured.
    pub(crate) fn step_us(&self, name: &str) -> Option<f64> {
        self.write_steps.iter().find(|step| step.step == name).map(|step| step.mean_us)
    }

    /// Returns whether the target sustained the offered rate without errors.
    pub(crate) fn sustains_rate(&self) -> bool {
        let offered = self.rate.map_or(0.0, f64::from);
        self.errors.is_empty() && self.operations_per_second >= offered * SUSTAINED_FRACTION
    }

    /// Returns whether the run failed.
    ///
    /// A workload that checks invariants fails if they were violated or no operation succeeded. It tolerates errors, so
    /// that faults can be injected while it runs. Any other workload fails on any error, or if no operation succeeded,
    /// was rejected or remained unsent. Invariant checks do not count as operations.
    pub(crate) fn failed(&self) -> bool {
        let no_successes = self.kinds.iter().all(|latency| latency.kind == OpKind::Check);
        match self.findings.as_ref().and_then(Findings::passed) {
            Some(passed) => !passed || no_successes,
            None => !self.errors.is_empty() || (no_successes && self.rejected + self.unsent == 0),
        }
    }

    /// Formats the machine-readable `result` line.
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
            line += &format!(" rate={rate} refused={} unsent={}", self.rejected, self.unsent);
        } else if self.rejected > 0 {
            line += &format!(" refused={}", self.rejected);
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

/// Prints the summary tables, followed by one machine-readable `result` line per run.
pub(crate) fn print(workload: &str, runs: &[Run], out: &mut impl Write) -> std::io::Result<()> {
    let latencies = runs.iter().flat_map(|run| run.kinds.iter().map(|kind| latency_row(run, kind)));
    let header = [
        "clients",
        "operation",
        "ops/s",
        "mean ms",
        "p50 ms",
        "p90 ms",
        "p99 ms",
        "p99.9 ms",
        "max ms",
        "count",
        "restarts/op",
    ];
    writeln!(out, "{}\n", table(&header, latencies))?;
    let header = [
        "clients",
        "offered/s",
        "ops/s",
        "server µs CPU/op",
        "client µs CPU/op",
        "fsyncs/s",
        "writes/entry",
        "errors",
        "rejected",
        "unsent",
    ];
    writeln!(out, "{}", table(&header, runs.iter().map(run_row)))?;
    if runs.iter().any(|run| !run.write_steps.is_empty()) {
        let header: Vec<String> =
            std::iter::once("clients".to_owned()).chain(STEPS.map(|step| format!("{step} µs"))).collect();
        let header: Vec<&str> = header.iter().map(String::as_str).collect();
        writeln!(out, "\nMean duration of each write-path step\n{}", table(&header, runs.iter().map(steps_row)))?;
    }
    for run in runs.iter().filter(|run| !run.errors.is_empty()) {
        writeln!(out, "\nErrors with {} clients: {:?}", run.clients, run.errors)?;
    }
    writeln!(out)?;
    let mut knees: BTreeMap<u32, &Run> = BTreeMap::new();
    for run in runs.iter().filter(|run| run.rate.is_some() && run.sustains_rate()) {
        let knee = knees.entry(run.clients).or_insert(run);
        *knee = if run.rate > knee.rate { run } else { knee };
    }
    // Prefer the last run at the knee rate as the baseline. That run was interleaved with the higher rates, so
    // background noise affected them alike.
    for knee in knees.values_mut() {
        let is_rerun = |run: &&Run| !run.failed() && (run.clients, run.rate) == (knee.clients, knee.rate);
        *knee = runs.iter().rfind(is_rerun).unwrap_or(knee);
    }
    let overload_rows: Vec<_> = runs.iter().filter_map(|run| overload_row(run, knees.get(&run.clients)?)).collect();
    if overload_rows.len() > knees.len() {
        let header = ["clients", "offered/s", "offered/knee", "ops/s", "ops/knee", "p50 ms", "p99 ms", "rejected/s"];
        // The kernel tracks peak memory per process, so the value includes earlier runs.
        let header = [&header[..], &["peak RSS so far, MiB"]].concat();
        writeln!(
            out,
            "Load at and above the knee (the highest sustained rate)\n{}\n",
            table(&header, overload_rows.into_iter())
        )?;
    }
    for (clients, Run { rate, .. }) in knees {
        writeln!(out, "knee workload={workload} clients={clients} rate={}", rate.unwrap_or_default())?;
    }
    for run in runs {
        writeln!(out, "{}", run.line(workload))?;
    }
    Ok(())
}

fn latency_row(run: &Run, latency: &LatencyStats) -> Vec<String> {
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
        or_dash(run.server_cpu_us_per_operation, 1),
        or_dash(run.client_cpu_us_per_operation, 1),
        or_dash(run.fsyncs_per_second, 0),
        or_dash(run.writes_per_proposal, 1),
        run.errors.values().sum::<u64>().to_string(),
        run.rejected.to_string(),
        run.unsent.to_string(),
    ]
}

/// Formats a row of the overload table. Returns `None` for a closed loop or a rate below the knee.
fn overload_row(run: &Run, knee: &Run) -> Option<Vec<String>> {
    let (rate, knee_rate) = run.rate.zip(knee.rate).filter(|(rate, knee_rate)| rate >= knee_rate)?;
    // Report the latency of the slowest kind of operation.
    let slowest = |value: fn(&LatencyStats) -> u64| run.kinds.iter().map(value).max().unwrap_or_default() as f64 / 1e3;
    Some(vec![
        run.clients.to_string(),
        rate.to_string(),
        format!("{:.1}", f64::from(rate) / f64::from(knee_rate)),
        format!("{:.0}", run.operations_per_second),
        format!("{:.2}", run.operations_per_second / knee.operations_per_second),
        format!("{:.1}", slowest(|kind| kind.p50_us)),
        format!("{:.1}", slowest(|kind| kind.p99_us)),
        format!("{:.0}", run.rejected as f64 / run.seconds),
        or_dash(run.peak_memory_bytes.map(|bytes| bytes / f64::from(1 << 20)), 0),
    ])
}

fn steps_row(run: &Run) -> Vec<String> {
    let cells = STEPS.map(|name| or_dash(run.step_us(name), 0));
    std::iter::once(run.clients.to_string()).chain(cells).collect()
}
