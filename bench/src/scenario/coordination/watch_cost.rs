//! Measures what watches cost while nothing changes: many watches of single keys, and one watch of many idle ranges.
//! Writes afterwards show that the watches deliver events.

use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::{Client, Span, Watch, WatchOptions};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::sleep;

use super::delivery::{value, wait_for};
use super::outcome::Case;
use super::watch_latency::receive;
use crate::args::Coordination as Args;
use crate::cluster::{self, Servers};
use crate::error::BenchError;
use crate::runner::scrape::{MetricsSnapshot, resident_memory};
use crate::scenario::idle::{observe, wait_until_asleep};
use crate::target::{Target, Watcher};
use crate::workload::keys::{PREFIX, key};

/// Maximum number of watches that are being opened or checked at once.
const CONCURRENCY: usize = 64;
/// Number of ranges that hold the keys of the many watches. Each node leads one.
const WATCHED_RANGES: u64 = 3;
/// Number of idle ranges to create first. They can then be split concurrently.
const INITIAL_RANGES: u64 = 100;
/// Number of idle ranges, spread over the watched span, to write to at the end.
const PROBED_RANGES: u64 = 50;
const MIB: f64 = (1 << 20) as f64;

/// Measures the resident memory of a node that serves one watch for each of many keys.
pub(super) async fn many_watchers(args: &Args, dir: &Path) -> Result<Vec<Case>, BenchError> {
    let mut servers = args.local.start_loaded(dir, args.watchers, WATCHED_RANGES).await?;
    let cluster = servers.args();
    let client = &Client::open_one(&cluster.host[0], &cluster).await?;
    let resident_mib = || resident_memory(cluster.server_pids[0]).map(|bytes| bytes / MIB);
    cluster::wait_until_idle(&cluster.server_pids).await?;
    let (before, began) = (resident_mib()?, Instant::now());

    let open = |number| client.watch(Span::key(key(number)), WatchOptions::default());
    let mut watches: Vec<Watch> = stream::iter(0..args.watchers).map(open).buffered(CONCURRENCY).try_collect().await?;
    let (open_time, opened) = (began.elapsed(), resident_mib()?);
    sleep(args.warm_up).await;
    let usage = observe(&servers, WATCHED_RANGES, "all watches are open", sleep(args.duration)).await?;
    let idle = resident_mib()?;

    let checks = (0..).zip(&mut watches).map(|(number, watch)| check_watch(client, number, watch));
    let checked = stream::iter(checks).buffer_unordered(CONCURRENCY).try_collect::<()>().await;
    servers.check_alive()?;
    checked?;
    let growth = resident_mib()?.max(opened).max(idle) - before;
    let figures = vec![
        ("watchers", watches.len() as f64),
        ("open_seconds", open_time.as_secs_f64()),
        ("resident_before_mib", before),
        ("growth_mib", growth),
        ("kib_per_watcher", growth * 1024.0 / watches.len() as f64),
        ("cpu_percent", usage.cpu_percent),
    ];
    Ok(vec![Case { name: "one-node".to_owned(), figures }])
}

/// Writes key `number`, and checks that this write is the first event of `watch`.
async fn check_watch(client: &Client, number: u64, watch: &mut Watch) -> Result<(), BenchError> {
    client.write(key(number), value(number)).await?;
    if wait_for(|| format!("the event of key {number}"), watch.next_values()).await? != [value(number)] {
        return Err(BenchError::Check(format!("the watch of key {number} delivered events other than its write")));
    }
    Ok(())
}

/// Measures the CPU usage of all nodes with many idle ranges, first without a watch and then with one over all of them.
pub(super) async fn idle_ranges(args: &Args, dir: &Path) -> Result<Vec<Case>, BenchError> {
    let mut servers = args.local.start("flotilla", dir, &[]).await?;
    let (client, ranges) = (Client::open(&servers.args()).await?, args.idle_ranges);
    note!("splitting into {ranges} ranges");
    let initial = if ranges.is_multiple_of(INITIAL_RANGES) { INITIAL_RANGES } else { 1 };
    for (from, into) in [(1, initial), (initial, ranges)] {
        cluster::split_evenly(&client, ranges, from, into).await?;
        cluster::wait_until_settled(&mut servers).await?;
    }
    wait_until_asleep(&mut servers, ranges).await?;
    sleep(args.settle).await;
    let unwatched = observe_idle(args, &servers, "unwatched").await?;

    let options = WatchOptions { progress_interval: Duration::from_secs(1), ..WatchOptions::default() };
    let began = Instant::now();
    let mut watch = client.watch(Span::prefix(PREFIX), options).await?;
    // The cursor advances only once every range has reported a resolved timestamp.
    advance(&mut watch).await?;
    note!("the watch covers all ranges after {:.1?}", began.elapsed());
    let follow = async {
        loop {
            advance(&mut watch).await?;
        }
    };
    let watched = tokio::select! {
        observed = observe_idle(args, &servers, "watched") => observed,
        failed = follow => failed,
    };
    servers.check_alive()?;
    let cases = vec![unwatched, watched?];

    let probes = PROBED_RANGES.min(ranges);
    for number in 0..probes {
        client.write(key(ranges * number / probes), value(number)).await?;
    }
    receive(&mut watch, probes).await?;
    Ok(cases)
}

/// Waits until the cursor of `watch` has advanced.
async fn advance(watch: &mut Watch) -> Result<(), BenchError> {
    let from = watch.cursor().timestamp;
    let advanced = async {
        while watch.next().await?.cursor.timestamp <= from {}
        Ok::<_, BenchError>(())
    };
    wait_for(|| format!("the watch's cursor to pass {from}"), advanced).await
}

async fn observe_idle(args: &Args, servers: &Servers, state: &'static str) -> Result<Case, BenchError> {
    sleep(args.warm_up).await;
    // Count at the start too: replicas that the watch has woken would be asleep again by the end.
    let start = MetricsSnapshot::take(&servers.args()).await?;
    let usage = observe(servers, args.idle_ranges, state, sleep(args.duration)).await?;
    let end = MetricsSnapshot::take(&servers.args()).await?;
    let figures = vec![
        ("cpu_percent", usage.cpu_percent),
        ("replicas", end.total("flotilla_replicas").unwrap_or(f64::NAN)),
        ("asleep_at_start", start.total("flotilla_replicas_asleep").unwrap_or(f64::NAN)),
        ("asleep_at_end", end.total("flotilla_replicas_asleep").unwrap_or(f64::NAN)),
    ];
    Ok(Case { name: state.to_owned(), figures })
}
