//! `flotilla-bench soak`: reads and updates for a long time, of more data than the nodes' caches hold, while ranges are cut, old
//! versions go, and a node dies and comes back.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_types::keys;
use futures::future::try_join3;
use serde::Serialize;

use crate::Failure;
use crate::args::{ClusterArgs, IsolationArg, Mix, RunArgs, Soak as Args, TxnArgs, Ycsb};
use crate::local::{self, Servers};
use crate::machine::{Origin, longest_syncs};
use crate::report::{Run, table};
use crate::saved::save;
use crate::scrape::{Reading, memory_of};
use crate::target::Target;
use crate::ycsb;

/// Small caches, and versions that go soon: what updates leave behind is to be seen on the disk.
const OPTIONS: [&str; 6] = ["--cache", "64MiB", "--gc-ttl", "4m", "--gc-interval", "30s"];
const WARM_UP: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// No operation of all clients may succeed for so long, but for the restart.
const PAUSE_MAX: u64 = 1_000;
/// What happens so soon after a node died is told apart.
const RESTART: Duration = Duration::from_secs(30);
const MIB: f64 = (1 << 20) as f64;

/// What the nodes use at one moment.
#[derive(Debug, Clone, Copy, Serialize)]
struct Sample {
    second: f64,
    /// Of the node that has most.
    memory_mib: f64,
    /// The same without the engine's block cache and memtables, which are bounded and come and go.
    other_memory_mib: f64,
    /// Of a node's engine, on average.
    engine_mib: f64,
    /// Of a node's log, on average.
    log_mib: f64,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    origin: Origin,
    /// Of one replica of all records.
    records_mib: f64,
    ranges: [usize; 2],
    /// When the node died, in seconds of the run.
    died_at: f64,
    samples: Vec<Sample>,
    /// For each second of the run, the longest sync of a file of the harness's own on the nodes' disk.
    sync_ms: Vec<u64>,
    /// One.
    runs: [Run; 1],
}

/// Measures, and says whether no operation failed, and some succeeded in each second but for those of the restart, without long pauses.
pub(crate) async fn run(args: &Args) -> Result<bool, Failure> {
    let report = local::within(&args.local, async |dir| measure(args, dir).await).await?;
    let good = print(&report, &mut std::io::stdout().lock())?;
    save(args.local.json.as_deref(), &report)?;
    Ok(good)
}

async fn measure(args: &Args, dir: &Path) -> Result<Report, Failure> {
    let origin = Origin::here(args, Some(dir)).await?;
    let mut servers = args.local.start("flotilla", dir, &OPTIONS).await?;
    let client = Client::open(&servers.args()).await?;
    // Their own figures end with a process, and are taken here.
    let cluster = ClusterArgs { http: Vec::new(), server_pids: Vec::new(), unary: false, ..servers.args() };
    let mut run = RunArgs::once(cluster, WARM_UP, args.duration, 1);
    let txn = TxnArgs { lock: false, isolation: IsolationArg::Serializable };
    let (records, value_size) = (args.records, args.value_size);
    let mut work = Ycsb { txn, workload: Mix::A, records, value_size, skip_load: false };
    // Without clients it loads the records.
    ycsb::run(&run, &work).await?;
    (run.clients, work.skip_load) = (vec![args.clients], true);
    let ranges = async || Ok::<_, Failure>(client.ranges(&keys::user_span(), 0).await?.len());
    let before = ranges().await?;
    let watched = watch(&mut servers, &client, args.duration);
    let synced = async {
        tokio::time::sleep(WARM_UP).await;
        Ok(longest_syncs(dir, args.duration).await?)
    };
    let (mut runs, (died_at, samples), sync_ms) = try_join3(ycsb::run(&run, &work), watched, synced).await?;
    servers.look_after()?;
    let run = runs.pop().ok_or_else(|| Failure::Task("it measured nothing".to_owned()))?;
    let records_mib = args.records as f64 * f64::from(args.value_size) / MIB;
    let ranges = [before, ranges().await?];
    Ok(Report { workload: "soak", origin, records_mib, ranges, died_at, samples, sync_ms, runs: [run] })
}

/// Looks at the nodes now and then, and cuts a range each time. Kills a node after half of the time, which is started again at once.
async fn watch(servers: &mut Servers, client: &Client, duration: Duration) -> Result<(f64, Vec<Sample>), Failure> {
    tokio::time::sleep(WARM_UP).await;
    let (began, mut died_at, mut samples) = (Instant::now(), None, Vec::new());
    while began.elapsed() < duration {
        if died_at.is_none() && began.elapsed() >= duration / 2 {
            died_at = Some(began.elapsed().as_secs_f64());
            servers.kill(2).await?;
            servers.run(2)?;
            local::joined(servers).await?;
        }
        servers.look_after()?;
        // Keys are hashes in hexadecimal digits: first the half, then the quarters, and so on.
        if let Ok(next) = u8::try_from(samples.len() + 1) {
            local::cut_at(client, &keys::user(format!("ycsb/{:02x}", next.reverse_bits()).as_bytes())).await?;
        }
        let cluster = servers.args();
        let reading = Reading::take(&cluster).await?;
        let each = |name: &str| reading.total(name).unwrap_or_default() / cluster.host.len() as f64 / MIB;
        let memory = cluster.server_pids.iter().map(|pid| memory_of(*pid)).collect::<Result<Vec<f64>, _>>()?;
        let other_memory = memory.iter().zip(&reading.metrics).map(|(all, metrics)| {
            let engine = ["flotilla_engine_cache_bytes", "flotilla_engine_memtable_bytes"];
            all - engine.iter().filter_map(|name| metrics.get(*name)).sum::<f64>()
        });
        samples.push(Sample {
            second: began.elapsed().as_secs_f64(),
            memory_mib: memory.iter().copied().fold(0.0, f64::max) / MIB,
            other_memory_mib: other_memory.fold(0.0, f64::max) / MIB,
            engine_mib: each("flotilla_engine_bytes"),
            log_mib: each("flotilla_log_bytes"),
        });
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok((died_at.unwrap_or_default(), samples))
}

fn print(report: &Report, to: &mut impl Write) -> std::io::Result<bool> {
    let [run] = &report.runs;
    let restart = &(report.died_at.floor()..report.died_at + RESTART.as_secs_f64());
    let seconds = |in_restart: bool| {
        let all = (0_u32..).zip(&run.time_line);
        all.filter(move |(at, _)| restart.contains(&f64::from(*at)) == in_restart)
    };
    let quietest = |in_restart| seconds(in_restart).map(|(_, second)| second.operations).min().unwrap_or_default();
    let slowest = |in_restart| seconds(in_restart).map(|(_, second)| second.p99_us).max().unwrap_or_default() / 1_000;
    let pause = |in_restart| seconds(in_restart).map(|(_, second)| second.pause_ms).max().unwrap_or_default();
    let most = |of: fn(&Sample) -> f64, part: &[Sample]| part.iter().map(of).fold(0.0, f64::max);
    // The first quarter fills caches and memtables.
    let quarters = report.samples.chunks(report.samples.len().div_ceil(4).max(1));
    let rows = (1..).zip(quarters).map(|(quarter, part): (u32, &[Sample])| {
        // What was freed is given back seconds later, and the nodes tell of their memtables each second: the least is nearest to the truth.
        let other = part.iter().map(|sample| sample.other_memory_mib).fold(f64::INFINITY, f64::min);
        let figures = [|s: &Sample| s.memory_mib, |s: &Sample| s.engine_mib, |s: &Sample| s.log_mib];
        let most = figures.map(|of| most(of, part));
        std::iter::once(quarter.to_string())
            .chain([other].into_iter().chain(most).map(|of| format!("{of:.0}")))
            .collect()
    });
    let header = ["quarter", "least without cache and memtables", "memory MiB", "engine MiB", "log MiB"];
    writeln!(to, "The most that a node used ({:.0} MiB of records)\n\n{}\n", report.records_mib, table(&header, rows))?;
    for (at, second) in seconds(false).filter(|(_, second)| second.pause_ms > PAUSE_MAX) {
        let (pause, sync) = (second.pause_ms, sync_during(&report.sync_ms, at, second.pause_ms));
        writeln!(
            to,
            "second {at}: nothing succeeded for {pause} ms; a sync of the harness's own file took {sync} ms then"
        )?;
    }
    let quiet = quietest(false);
    let good = quiet > 0 && pause(false) <= PAUSE_MAX && !run.failed();
    writeln!(
        to,
        "result workload=soak ok={} operations_per_second={:.0} quietest_second={quiet} slowest_second_p99_ms={} \
         longest_pause_ms={} restart_quietest_second={} restart_slowest_second_p99_ms={} restart_longest_pause_ms={} errors={} \
         ranges={}..{} memory_mib={:.0} engine_mib={:.0} log_mib={:.0} records_mib={:.0} longest_sync_ms={}",
        good,
        run.operations_per_second,
        slowest(false),
        pause(false),
        quietest(true),
        slowest(true),
        pause(true),
        run.errors.values().sum::<u64>(),
        report.ranges[0],
        report.ranges[1],
        most(|sample| sample.memory_mib, &report.samples),
        most(|sample| sample.engine_mib, &report.samples),
        most(|sample| sample.log_mib, &report.samples),
        report.records_mib,
        report.sync_ms.iter().max().unwrap_or(&0),
    )?;
    Ok(good)
}

/// The longest sync that ended during a pause which ended in second `at`. It looks a second further on both sides: load and syncs count
/// their seconds from about the same moment only.
fn sync_during(sync_ms: &[u64], at: u32, pause_ms: u64) -> u64 {
    let during = u64::from(at).saturating_sub(pause_ms.div_ceil(1_000) + 1)..=u64::from(at) + 1;
    (0..).zip(sync_ms).filter(|(second, _)| during.contains(second)).map(|(_, ms)| *ms).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_told_with_the_syncs_of_its_own_time() {
        let sync_ms = [9_000, 700, 2, 3, 4, 600, 8_000];
        assert_eq!(sync_during(&sync_ms, 4, 1_400), 700);
        assert_eq!(sync_during(&sync_ms, 4, 1_000), 600);
        assert_eq!(sync_during(&sync_ms, 0, 5_000), 9_000);
        assert_eq!(sync_during(&sync_ms, 20, 1_400), 0);
    }
}
