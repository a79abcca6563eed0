//! `flotilla-bench soak`: runs YCSB workload A for a long time on more data than the block caches hold.
//!
//! During the run, ranges are split, old MVCC versions are garbage-collected, and one node is killed and restarted. The
//! report shows whether memory and disk usage level off and whether the cluster ever stalls.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_types::keys;
use futures::future::try_join3;
use serde::Serialize;

use crate::args::{ClusterArgs, IsolationArg, Mix, RunArgs, Soak as Args, TxnArgs, Ycsb};
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::saved::save;
use crate::runner::machine::{Environment, longest_syncs};
use crate::runner::scrape::{MetricsSnapshot, resident_memory};
use crate::table::table;
use crate::target::Target;
use crate::workload::ycsb;

/// Use a small cache and a short GC TTL, so that the effect of garbage collection on disk usage shows within the run.
const OPTIONS: [&str; 4] = ["--cache", "64MiB", "--gc-interval", "30s"];
const GC_TTL: &str = "4m";
const WARM_UP: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest tolerated interval without any successful operation, in milliseconds, outside the restart window.
const PAUSE_MAX_MS: u64 = 1_000;
/// Length of the window after the node is killed, which is reported separately.
const RESTART_WINDOW: Duration = Duration::from_secs(30);
const MIB: f64 = (1 << 20) as f64;

/// The resource usage of the nodes at one point in time.
#[derive(Debug, Clone, Copy, Serialize)]
struct Sample {
    /// Seconds since the start of the measurement.
    second: f64,
    /// The largest resident set size of any node.
    memory_mib: f64,
    /// The largest resident set size after subtracting the block cache and memtables, which are bounded but fluctuate.
    other_memory_mib: f64,
    /// Mean size of the storage engine per node.
    engine_mib: f64,
    /// Mean size of the Raft log per node.
    log_mib: f64,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    /// Logical size of all records, without replication.
    records_mib: f64,
    /// Number of ranges before and after the run.
    ranges: [usize; 2],
    /// When the node was killed, in seconds since the start of the measurement.
    killed_at: f64,
    samples: Vec<Sample>,
    /// For each second, the longest fsync of a probe file on the nodes' disk.
    sync_ms: Vec<u64>,
    /// The single run, in an array so that `compare` and `html` can read the report like that of a workload.
    runs: [Run; 1],
}

/// Runs the scenario. Returns `false` if an operation failed, or if the cluster stalled outside the restart window.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let report = cluster::with_temp_dir(&args.local, async |dir| measure(args, dir).await).await?;
    let passed = print(&report, &mut crate::output::tables(args.local.json.as_deref()))?;
    save(args.local.json.as_deref(), &report)?;
    Ok(passed)
}

async fn measure(args: &Args, dir: &Path) -> Result<Report, BenchError> {
    let environment = args.local.check_environment(args).await?;
    let mut servers = args.local.start("flotilla", dir, &OPTIONS).await?;
    Client::open(&servers.args()).await?.set_setting("gc.ttl", GC_TTL).await?;
    let client = Client::open(&servers.args()).await?;
    // A restart resets a node's counters and process id, so `monitor` collects the metrics instead of the runner.
    let cluster = ClusterArgs { http: Vec::new(), server_pids: Vec::new(), unary: false, ..servers.args() };
    let mut run = RunArgs::once(cluster, WARM_UP, args.duration, 1);
    let txn = TxnArgs { lock: false, isolation: IsolationArg::Serializable };
    let (records, value_size) = (args.records, args.value_size);
    let mut work = Ycsb { txn, workload: Mix::A, records, value_size, skip_load: false };
    // With an empty client list, this only loads the records.
    ycsb::run(&run, &work).await?;
    (run.clients, work.skip_load) = (vec![args.clients], true);
    let ranges = async || Ok::<_, BenchError>(client.ranges(&keys::user_span(), 0).await?.len());
    let before = ranges().await?;
    let monitored = monitor(&mut servers, &client, args.duration);
    let synced = async {
        tokio::time::sleep(WARM_UP).await;
        Ok(longest_syncs(dir, args.duration).await?)
    };
    let (mut runs, (killed_at, samples), sync_ms) = try_join3(ycsb::run(&run, &work), monitored, synced).await?;
    servers.check_alive()?;
    let run = runs.pop().ok_or_else(|| BenchError::Task("the YCSB workload returned no run".to_owned()))?;
    let records_mib = args.records as f64 * f64::from(args.value_size) / MIB;
    let ranges = [before, ranges().await?];
    Ok(Report { workload: "soak", environment, records_mib, ranges, killed_at, samples, sync_ms, runs: [run] })
}

/// Samples resource usage and splits a range at regular intervals. Halfway through, kills one node and restarts it
/// immediately. Returns the time of the kill, in seconds, and the samples.
async fn monitor(servers: &mut Servers, client: &Client, duration: Duration) -> Result<(f64, Vec<Sample>), BenchError> {
    tokio::time::sleep(WARM_UP).await;
    let (began, mut killed_at, mut samples) = (Instant::now(), None, Vec::new());
    while began.elapsed() < duration {
        if killed_at.is_none() && began.elapsed() >= duration / 2 {
            killed_at = Some(began.elapsed().as_secs_f64());
            servers.kill(2).await?;
            servers.start_node(2)?;
            cluster::wait_until_joined(servers).await?;
        }
        servers.check_alive()?;
        // Keys are hexadecimal hashes. Reversing the bits of a counter splits them into halves, then quarters, and so
        // on.
        if let Ok(next) = u8::try_from(samples.len() + 1) {
            cluster::split_at(client, &keys::user(format!("ycsb/{:02x}", next.reverse_bits()).as_bytes())).await?;
        }
        let cluster = servers.args();
        let snapshot = MetricsSnapshot::take(&cluster).await?;
        let each = |name: &str| snapshot.total(name).unwrap_or_default() / cluster.host.len() as f64 / MIB;
        let memory = cluster.server_pids.iter().map(|pid| resident_memory(*pid)).collect::<Result<Vec<f64>, _>>()?;
        let other_memory = memory.iter().zip(&snapshot.metrics).map(|(all, metrics)| {
            let engine = ["flotilla_engine_cache_bytes", "flotilla_engine_memtable_bytes"];
            all - engine.iter().filter_map(|name| metrics.get(name)).sum::<f64>()
        });
        samples.push(Sample {
            second: began.elapsed().as_secs_f64(),
            memory_mib: memory.iter().copied().fold(0.0, f64::max) / MIB,
            other_memory_mib: other_memory.fold(0.0, f64::max) / MIB,
            engine_mib: each("flotilla_engine_bytes"),
            log_mib: each("flotilla_log_bytes"),
        });
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
    Ok((killed_at.unwrap_or_default(), samples))
}

/// Prints the report and returns whether the run passed.
fn print(report: &Report, out: &mut impl Write) -> std::io::Result<bool> {
    let [run] = &report.runs;
    let restart = &(report.killed_at.floor()..report.killed_at + RESTART_WINDOW.as_secs_f64());
    let seconds = |in_restart: bool| {
        let all = (0_u32..).zip(&run.timeline);
        all.filter(move |(at, _)| restart.contains(&f64::from(*at)) == in_restart)
    };
    let quietest = |in_restart| seconds(in_restart).map(|(_, second)| second.operations).min().unwrap_or_default();
    let slowest = |in_restart| seconds(in_restart).map(|(_, second)| second.p99_us).max().unwrap_or_default() / 1_000;
    let pause = |in_restart| seconds(in_restart).map(|(_, second)| second.pause_ms).max().unwrap_or_default();
    let max = |of: fn(&Sample) -> f64, part: &[Sample]| part.iter().map(of).fold(0.0, f64::max);
    // Report each quarter separately, because caches and memtables are still filling during the first.
    let quarters = report.samples.chunks(report.samples.len().div_ceil(4).max(1));
    let rows = (1..).zip(quarters).map(|(quarter, part): (u32, &[Sample])| {
        // Use the minimum. Freed memory is returned with a delay and the memtable metric is updated only once per
        // second, so single samples can be too high.
        let other = part.iter().map(|sample| sample.other_memory_mib).fold(f64::INFINITY, f64::min);
        let values = [|s: &Sample| s.memory_mib, |s: &Sample| s.engine_mib, |s: &Sample| s.log_mib];
        let max = values.map(|of| max(of, part));
        std::iter::once(quarter.to_string())
            .chain([other].into_iter().chain(max).map(|of| format!("{of:.0}")))
            .collect()
    });
    let header = ["quarter", "min RSS without cache and memtables", "max RSS", "max engine size", "max log size"];
    writeln!(
        out,
        "Resource usage per node in MiB, with {:.0} MiB of records\n\n{}\n",
        report.records_mib,
        table(&header, rows)
    )?;
    for (at, second) in seconds(false).filter(|(_, second)| second.pause_ms > PAUSE_MAX_MS) {
        let (pause, sync) = (second.pause_ms, sync_during(&report.sync_ms, at, second.pause_ms));
        writeln!(
            out,
            "second {at}: no operation succeeded for {pause} ms; the slowest disk probe at that time took {sync} ms"
        )?;
    }
    let quiet = quietest(false);
    let passed = quiet > 0 && pause(false) <= PAUSE_MAX_MS && !run.failed();
    writeln!(
        out,
        "result workload=soak ok={} operations_per_second={:.0} quietest_second={quiet} slowest_second_p99_ms={} \
         longest_pause_ms={} restart_quietest_second={} restart_slowest_second_p99_ms={} restart_longest_pause_ms={} \
         errors={} ranges={}..{} memory_mib={:.0} engine_mib={:.0} log_mib={:.0} records_mib={:.0} \
         longest_sync_ms={}",
        passed,
        run.operations_per_second,
        slowest(false),
        pause(false),
        quietest(true),
        slowest(true),
        pause(true),
        run.errors.values().sum::<u64>(),
        report.ranges[0],
        report.ranges[1],
        max(|sample| sample.memory_mib, &report.samples),
        max(|sample| sample.engine_mib, &report.samples),
        max(|sample| sample.log_mib, &report.samples),
        report.records_mib,
        report.sync_ms.iter().max().unwrap_or(&0),
    )?;
    Ok(passed)
}

/// Returns the longest fsync that finished during a stall of `pause_ms` that ended in second `at`. The window is
/// widened by one second on each side, because the load and the probe start at slightly different times.
fn sync_during(sync_ms: &[u64], at: u32, pause_ms: u64) -> u64 {
    let during = u64::from(at).saturating_sub(pause_ms.div_ceil(1_000) + 1)..=u64::from(at) + 1;
    (0..).zip(sync_ms).filter(|(second, _)| during.contains(second)).map(|(_, ms)| *ms).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_matched_with_concurrent_fsyncs() {
        let sync_ms = [9_000, 700, 2, 3, 4, 600, 8_000];
        assert_eq!(sync_during(&sync_ms, 4, 1_400), 700);
        assert_eq!(sync_during(&sync_ms, 4, 1_000), 600);
        assert_eq!(sync_during(&sync_ms, 0, 5_000), 9_000);
        assert_eq!(sync_during(&sync_ms, 20, 1_400), 0);
    }
}
