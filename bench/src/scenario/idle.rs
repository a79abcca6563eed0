//! `flotilla-bench idle`: measures the cost of many idle ranges while they are asleep (quiesced: they do not tick or
//! send Raft heartbeats), while they are awake, and when a node fails.
//!
//! The scenario repeats this sequence for each range count:
//!
//! ```text
//!  split ─► asleep ─► write to every range ─► awake ─► kill a node ─► failover ─► asleep on two nodes ─► restart
//! ```

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use crate::args::Idle as Args;
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::report::saved::save;
use crate::runner::machine::Environment;
use crate::runner::scrape::{MetricsSnapshot, anonymous_memory, process_cpu, total_cpu};
use crate::table::{or_dash, table};
use crate::target::Target;
use crate::workload::keys::key;

/// Use a small block cache. The scenario reads no data, and a large cache would compete for memory.
const OPTIONS: [&str; 2] = ["--cache", "8MiB"];
/// Upper estimate of the time needed to collect the nodes' metrics.
const SCRAPE_TIME: Duration = Duration::from_millis(500);
/// Size of the key space, which is divided evenly among the ranges.
const KEY_SPACE: u64 = 1 << 40;
/// A range stays awake for ten heartbeat intervals after its last write (docs/design/leases.md, 7.2). The default
/// interval is 0.8 s.
const AWAKE: Duration = Duration::from_secs(8);
/// Number of ranges at which the memory baseline is taken. A node's fixed overhead also grows with its first ranges and
/// must not be attributed to replicas.
const BASELINE_RANGES: u64 = 100;
/// Maximum number of concurrent puts when waking ranges.
const WAKE_CONCURRENCY: usize = 1_000;
/// Number of ranges that the consistency checkers of the three nodes may keep awake. Each checks one range every two
/// seconds, starting ten minutes after the range was created (docs/design/durability.md, "Consistency checks"). A check
/// wakes the range for [`AWAKE`].
const AWAKE_FOR_CHECKS: u64 = 3 * 5;
/// Number of ranges, spread over the key space, to write to after a node is killed.
const PROBED_RANGES: u64 = 50;
/// Timeout for a write that waits for a failover, or behind many writes to its key.
const SLOW_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The combined resource usage of all nodes in one state.
#[derive(Debug, Serialize)]
pub(super) struct Usage {
    ranges: u64,
    state: &'static str,
    /// Number of ranges that were awake at the end of the observation.
    awake: u64,
    seconds: f64,
    /// CPU usage as a percentage of one core.
    pub(super) cpu_percent: f64,
    /// Average number of cores that other processes used during the observation.
    other_cpu_cores: Option<f64>,
    /// Transport frames sent between nodes per second. One frame can carry messages of many ranges.
    frames_per_second: f64,
    /// Growth of a node's memory over the baseline, per additional replica.
    kib_per_replica: Option<f64>,
    /// Time from killing a node until the last probe write succeeded.
    slowest_write_seconds: Option<f64>,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    states: Vec<Usage>,
}

/// Runs the scenario. If it fails midway, the results so far are reported before the error is returned.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let mut states = Vec::new();
    let (environment, measured) = cluster::with_temp_dir(&args.local, async |dir| {
        let environment = args.local.check_environment(args).await?;
        Ok((environment, measure(args, dir, &mut states).await))
    })
    .await?;
    let report = Report { workload: "idle", environment, states };
    print(&report.states, &mut crate::output::tables(args.local.json.as_deref()))?;
    save(args.local.json.as_deref(), &report)?;
    measured.map(|()| true)
}

async fn measure(args: &Args, dir: &Path, states: &mut Vec<Usage>) -> Result<(), BenchError> {
    let mut servers = args.local.start("flotilla", dir, &OPTIONS).await?;
    let client = Client::open(&servers.args()).await?;
    // Each range count must be a multiple of the previous one, including the baseline.
    let first = if args.ranges.0.first().is_some_and(|least| *least > BASELINE_RANGES && least % BASELINE_RANGES == 0) {
        BASELINE_RANGES
    } else {
        1
    };
    split_and_settle(&mut servers, &client, (1, first)).await?;
    // Apply some load first, so that buffers that a node allocates once are part of the baseline. With one range, all
    // these puts wait for the same key, which takes long on a slow machine.
    write(&client.with_timeout(SLOW_WRITE_TIMEOUT), first, WAKE_CONCURRENCY as u64).await?;
    let baseline = settled_memory(&mut servers, first, args.settle).await?;
    let mut current = first;
    for ranges in args.ranges.0.iter().copied() {
        split_and_settle(&mut servers, &client, (current, ranges)).await?;
        current = ranges;
        let grown = settled_memory(&mut servers, ranges, args.settle).await? - baseline;
        let kib_per_replica = (ranges > first).then(|| grown / 1024.0 / (ranges - first) as f64);
        let state = observe(&servers, ranges, "asleep", tokio::time::sleep(args.duration)).await?;
        states.push(Usage { kib_per_replica, ..state });

        // Limit the time: with very many ranges, the first fall asleep again before the last are woken.
        let began = Instant::now();
        if let Ok(written) = tokio::time::timeout(AWAKE / 2, write(&client, ranges, ranges)).await {
            written?;
        }
        let awake = AWAKE.saturating_sub(began.elapsed() + SCRAPE_TIME);
        states.push(observe(&servers, ranges, "awake", tokio::time::sleep(awake)).await?);

        wait_until_asleep(&mut servers, ranges).await?;
        let killed = Instant::now();
        servers.kill(0).await?;
        let mut slowest = Ok(Duration::ZERO);
        let survivors = Client::open(&servers.args()).await?.with_timeout(SLOW_WRITE_TIMEOUT);
        let failover = async {
            slowest = write(&survivors, ranges, PROBED_RANGES.min(ranges)).await.map(|()| killed.elapsed());
            tokio::time::sleep(args.duration.saturating_sub(killed.elapsed())).await;
        };
        let state = observe(&servers, ranges, "a node dies", failover).await?;
        states.push(Usage { slowest_write_seconds: Some(slowest?.as_secs_f64()), ..state });
        states.push(observe(&servers, ranges, "a node is dead", tokio::time::sleep(args.duration)).await?);
        servers.start_node(0)?;
        cluster::wait_until_joined(&mut servers).await?;
        cluster::wait_until_settled(&mut servers).await?;
        // Once the ranges are asleep again, the restarted node has caught up.
        wait_until_asleep(&mut servers, ranges).await?;
    }
    Ok(())
}

/// Splits `from` ranges into `into` ranges and waits until the placement driver has spread their leaders.
async fn split_and_settle(servers: &mut Servers, client: &Client, (from, into): (u64, u64)) -> Result<(), BenchError> {
    note!("splitting {from} ranges into {into}");
    cluster::split_evenly(client, KEY_SPACE, from, into).await?;
    cluster::wait_until_settled(servers).await
}

/// Waits until the ranges are asleep and the nodes have settled. Returns the mean memory per node, in bytes.
async fn settled_memory(servers: &mut Servers, ranges: u64, settle: Duration) -> Result<f64, BenchError> {
    wait_until_asleep(servers, ranges).await?;
    tokio::time::sleep(settle).await;
    memory(servers).await
}

/// Runs `count` puts, spread evenly over `ranges` ranges.
async fn write(client: &Client, ranges: u64, count: u64) -> Result<(), BenchError> {
    let put = |index: u64| async move {
        let range = ranges * index / count;
        client.write(key(KEY_SPACE * range / ranges), "awake".into()).await
    };
    stream::iter((0..count).map(put)).buffer_unordered(WAKE_CONCURRENCY).try_collect::<()>().await?;
    Ok(())
}

/// Waits until the replicas of `ranges` ranges are asleep, except for those that the consistency checker may keep
/// awake.
pub(super) async fn wait_until_asleep(servers: &mut Servers, ranges: u64) -> Result<(), BenchError> {
    let args = servers.args();
    let all = (ranges.saturating_sub(AWAKE_FOR_CHECKS) * args.host.len() as u64) as f64;
    let sleep = || async {
        MetricsSnapshot::take(&args)
            .await
            .is_ok_and(|now| now.total("flotilla_replicas_asleep").is_some_and(|n| n >= all))
    };
    Ok(servers.wait_until("all ranges are asleep", sleep).await?)
}

/// Measures the resource usage of all running nodes while `activity` runs.
pub(super) async fn observe(
    servers: &Servers,
    ranges: u64,
    state: &'static str,
    activity: impl Future<Output = ()>,
) -> Result<Usage, BenchError> {
    note!("{ranges} ranges, {state}");
    let cluster = servers.args();
    let (before, own) = (MetricsSnapshot::take(&cluster).await?, process_cpu(std::process::id())?);
    let began = Instant::now();
    activity.await;
    // Read the CPU time first, because serving metrics costs the nodes CPU time.
    let cpu = total_cpu(&cluster.server_pids)? - before.cpu_seconds.unwrap_or_default();
    let seconds = began.elapsed().as_secs_f64();
    let after = MetricsSnapshot::take(&cluster).await?;
    let frames = after.increase(&before, "flotilla_peer_frames_sent_total").unwrap_or_default();
    let asleep = after.total("flotilla_replicas_asleep").unwrap_or_default() / cluster.host.len() as f64;
    Ok(Usage {
        ranges,
        state,
        awake: (ranges as f64 - asleep).max(0.0) as u64,
        seconds,
        cpu_percent: cpu * 100.0 / seconds,
        other_cpu_cores: after.other_cores(&before, process_cpu(std::process::id())? - own, seconds),
        frames_per_second: frames / seconds,
        kib_per_replica: None,
        slowest_write_seconds: None,
    })
}

/// Returns the mean anonymous memory per node, in bytes. The block cache is excluded, because it fills up to its
/// configured size regardless of the number of ranges.
async fn memory(servers: &Servers) -> Result<f64, BenchError> {
    let cluster = servers.args();
    let all: f64 = cluster.server_pids.iter().map(|pid| anonymous_memory(*pid)).sum::<Result<_, _>>()?;
    let cached = MetricsSnapshot::take(&cluster).await?.total("flotilla_engine_cache_bytes").unwrap_or_default();
    Ok((all - cached) / cluster.server_pids.len() as f64)
}

fn print(states: &[Usage], out: &mut impl Write) -> std::io::Result<()> {
    let header = ["ranges", "state", "awake", "CPU, % of one core", "frames/s", "KiB/replica", "slowest write, s"];
    let row = |state: &Usage| {
        [
            state.ranges.to_string(),
            state.state.to_owned(),
            state.awake.to_string(),
            format!("{:.2}", state.cpu_percent),
            format!("{:.0}", state.frames_per_second),
            or_dash(state.kib_per_replica, 1),
            or_dash(state.slowest_write_seconds, 1),
        ]
    };
    let rows: Vec<[String; 7]> = states.iter().map(row).collect();
    writeln!(out, "Resource usage of all nodes combined\n\n{}\n", table(&header, rows.iter().map(|row| row.to_vec())))?;
    for [ranges, state, awake, cpu, frames, kib, slowest] in &rows {
        writeln!(
            out,
            "result workload=idle ranges={ranges} state={} awake={awake} cpu_percent={cpu} frames_per_second={frames} \
             kib_per_replica={kib} slowest_write_seconds={slowest}",
            state.replace(' ', "-"),
        )?;
    }
    Ok(())
}
