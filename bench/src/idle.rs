//! `flotilla-bench idle`: what very many ranges cost that nobody uses: asleep, awake, and when a node dies.
//!
//! ```text
//!  cut and spread ─► asleep ─► a put into each range ─► awake ─► kill -9 of a node ─► stirred ─► asleep without it ─► cut more …
//! ```

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use crate::Failure;
use crate::args::Idle as Args;
use crate::keys::key;
use crate::local::{self, Servers};
use crate::machine::Origin;
use crate::report::{known, table};
use crate::saved::save;
use crate::scrape::{Reading, cpu_of, cpu_of_all, own_memory_of};
use crate::target::Target;

/// The cache takes memory from everything else on this machine, and nothing here needs one.
const OPTIONS: [&str; 2] = ["--cache", "8MiB"];
/// What it takes to ask nodes for their figures, amply.
const SCRAPE: Duration = Duration::from_millis(500);
/// Numbers of keys, of which each range gets equally many.
const NUMBERS: u64 = 1 << 40;
/// A range stays awake for ten heartbeat intervals after its last write (docs/design/leases.md, 7.2), of 0.8 s by default.
const AWAKE: Duration = Duration::from_secs(8);
/// What else a node holds grows with its first ranges, too: memory is counted from so many on, if there will be more.
const FIRST: u64 = 100;
/// Puts at once that wake ranges.
const WAKING: usize = 1_000;
/// Ranges that may be awake because their replicas are compared: from ten minutes after a range was made, those of one range every two
/// seconds (docs/design/durability.md, "Checking that replicas agree"), which wakes it for [`AWAKE`].
const CHECKED: u64 = 5;
/// Ranges all over the keys that are written after a node died.
const ASKED: u64 = 50;
/// How long such a write may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// What the nodes use in one state, all together.
#[derive(Debug, Serialize)]
struct State {
    ranges: u64,
    state: &'static str,
    /// Of the ranges, in the end.
    awake: u64,
    seconds: f64,
    /// In percent of one core.
    cpu_percent: f64,
    /// Cores of this machine that were busy with other things meanwhile.
    other_cpu_cores: Option<f64>,
    /// Messages between nodes, each with what many ranges have to say.
    frames_per_second: f64,
    /// What a node's memory grew by for each replica since it had the first of them and had worked.
    kib_per_replica: Option<f64>,
    /// Until the last of some writes all over the keys had succeeded.
    slowest_write_seconds: Option<f64>,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    origin: Origin,
    states: Vec<State>,
}

/// Measures, and tells what it has also if it could not go on.
pub(crate) async fn run(args: &Args) -> Result<bool, Failure> {
    let mut states = Vec::new();
    let (origin, measured) = local::within(&args.local, async |dir| {
        let origin = Origin::here(args, Some(dir)).await?;
        Ok((origin, measure(args, dir, &mut states).await))
    })
    .await?;
    let report = Report { workload: "idle", origin, states };
    print(&report.states, &mut std::io::stdout().lock())?;
    save(args.local.json.as_deref(), &report)?;
    measured.map(|()| true)
}

async fn measure(args: &Args, dir: &Path, states: &mut Vec<State>) -> Result<(), Failure> {
    let mut servers = args.local.start("flotilla", dir, &OPTIONS).await?;
    let client = Client::open(&servers.args()).await?;
    // Each number of ranges is a multiple of those before.
    let first = if args.ranges.0.first().is_some_and(|least| *least > FIRST && least % FIRST == 0) { FIRST } else { 1 };
    cut(&mut servers, &client, (1, first)).await?;
    // What a node takes once it works, and then keeps, is not the ranges'.
    write(&client, first, WAKING as u64).await?;
    let bare = at_rest(&mut servers, first, args.settle).await?;
    let mut there = first;
    for ranges in args.ranges.0.iter().copied() {
        cut(&mut servers, &client, (there, ranges)).await?;
        there = ranges;
        let grown = at_rest(&mut servers, ranges, args.settle).await? - bare;
        let kib_per_replica = (ranges > first).then(|| grown / 1024.0 / (ranges - first) as f64);
        let state = during(&servers, ranges, "asleep", tokio::time::sleep(args.duration)).await?;
        states.push(State { kib_per_replica, ..state });

        // Of very many not all can be woken before the first sleep again.
        let began = Instant::now();
        if let Ok(written) = tokio::time::timeout(AWAKE / 2, write(&client, ranges, ranges)).await {
            written?;
        }
        let awake = AWAKE.saturating_sub(began.elapsed() + SCRAPE);
        states.push(during(&servers, ranges, "awake", tokio::time::sleep(awake)).await?);

        asleep(&mut servers, ranges).await?;
        let killed = Instant::now();
        servers.kill(0).await?;
        let mut slowest = Ok(Duration::ZERO);
        let survivors = Client::open(&servers.args()).await?.with_timeout(PATIENCE);
        let stirred = async {
            slowest = write(&survivors, ranges, ASKED.min(ranges)).await.map(|()| killed.elapsed());
            tokio::time::sleep(args.duration.saturating_sub(killed.elapsed())).await;
        };
        let state = during(&servers, ranges, "a node dies", stirred).await?;
        states.push(State { slowest_write_seconds: Some(slowest?.as_secs_f64()), ..state });
        states.push(during(&servers, ranges, "a node is dead", tokio::time::sleep(args.duration)).await?);
        servers.run(0)?;
        local::joined(&mut servers).await?;
        // It has all that it missed.
        asleep(&mut servers, ranges).await?;
    }
    Ok(())
}

/// Makes so many ranges of so many.
async fn cut(servers: &mut Servers, client: &Client, (from, into): (u64, u64)) -> Result<(), Failure> {
    eprintln!("cutting {from} ranges into {into}");
    local::cut(client, NUMBERS, from, into).await?;
    local::spread(servers).await
}

/// Waits until all ranges sleep and the nodes have settled. Says what memory a node has then.
async fn at_rest(servers: &mut Servers, ranges: u64, settle: Duration) -> Result<f64, Failure> {
    asleep(servers, ranges).await?;
    tokio::time::sleep(settle).await;
    memory(servers).await
}

/// Puts one key into each of some ranges, spread over all.
async fn write(client: &Client, ranges: u64, count: u64) -> Result<(), Failure> {
    let put = |turn: u64| async move {
        let range = ranges * turn / count;
        client.write(key(NUMBERS * range / ranges), "awake".into()).await
    };
    stream::iter((0..count).map(put)).buffer_unordered(WAKING).try_collect::<()>().await?;
    Ok(())
}

/// Waits until as many replicas sleep as there are of the harness's ranges, but for those that are awake to be checked.
async fn asleep(servers: &mut Servers, ranges: u64) -> Result<(), Failure> {
    let args = servers.args();
    let all = (ranges.saturating_sub(CHECKED) * args.host.len() as u64) as f64;
    let sleep = || async {
        Reading::take(&args).await.is_ok_and(|now| now.total("flotilla_replicas_asleep").is_some_and(|n| n >= all))
    };
    Ok(servers.until("all ranges sleep", sleep).await?)
}

/// What all nodes that run use meanwhile.
async fn during(
    servers: &Servers,
    ranges: u64,
    state: &'static str,
    meanwhile: impl Future<Output = ()>,
) -> Result<State, Failure> {
    eprintln!("{ranges} ranges, {state}");
    let cluster = servers.args();
    let (before, own) = (Reading::take(&cluster).await?, cpu_of("self")?);
    let began = Instant::now();
    meanwhile.await;
    // Before the nodes are asked for the rest, which costs them something.
    let cpu = cpu_of_all(&cluster.server_pids)? - before.cpu_seconds.unwrap_or_default();
    let seconds = began.elapsed().as_secs_f64();
    let after = Reading::take(&cluster).await?;
    let frames = after.growth_of(&before, "flotilla_peer_frames_sent_total", "").unwrap_or_default();
    let asleep = after.total("flotilla_replicas_asleep").unwrap_or_default() / cluster.host.len() as f64;
    Ok(State {
        ranges,
        state,
        awake: (ranges as f64 - asleep).max(0.0) as u64,
        seconds,
        cpu_percent: cpu * 100.0 / seconds,
        other_cpu_cores: after.other_cores(&before, cpu_of("self")? - own, seconds),
        frames_per_second: frames / seconds,
        kib_per_replica: None,
        slowest_write_seconds: None,
    })
}

/// Bytes of a node's memory, on average, but for its cache: that holds data, also the cluster's own, up to the size that it was given.
async fn memory(servers: &Servers) -> Result<f64, Failure> {
    let cluster = servers.args();
    let all: f64 = cluster.server_pids.iter().map(|pid| own_memory_of(*pid)).sum::<Result<_, _>>()?;
    let cached = Reading::take(&cluster).await?.total("flotilla_engine_cache_bytes").unwrap_or_default();
    Ok((all - cached) / cluster.server_pids.len() as f64)
}

fn print(states: &[State], to: &mut impl Write) -> std::io::Result<()> {
    let header = ["ranges", "state", "awake", "% of a core", "frames/s", "KiB a replica", "slowest write s"];
    let row = |state: &State| {
        [
            state.ranges.to_string(),
            state.state.to_owned(),
            state.awake.to_string(),
            format!("{:.2}", state.cpu_percent),
            format!("{:.0}", state.frames_per_second),
            known(state.kib_per_replica, 1),
            known(state.slowest_write_seconds, 1),
        ]
    };
    let rows: Vec<[String; 7]> = states.iter().map(row).collect();
    writeln!(to, "What all nodes use together\n\n{}\n", table(&header, rows.iter().map(|row| row.to_vec())))?;
    for [ranges, state, awake, cpu, frames, kib, slowest] in &rows {
        writeln!(
            to,
            "result workload=idle ranges={ranges} state={} awake={awake} cpu_percent={cpu} frames_per_second={frames} \
             kib_per_replica={kib} slowest_write_seconds={slowest}",
            state.replace(' ', "-"),
        )?;
    }
    Ok(())
}
