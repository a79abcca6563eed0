//! `flotilla-bench failover`: measures how long a range is unavailable for writes after its leader is killed, suspended
//! or partitioned, or after a leadership transfer.
//!
//! One client per range writes continuously through an unaffected node. The result for a range is the longest gap
//! between two successful writes. Each node is pinned as the leader of a third of the ranges, so the placement driver
//! brings the leaders back after every fault. After a transfer it does so at once, so the gap may be either move's.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_types::{keys, milliseconds};
use futures::future::{join, try_join_all};
use serde::Serialize;

use crate::args::{Failover as Args, Fault, Settings};
use crate::cluster::{self, Mesh, Servers};
use crate::error::{BenchError, TargetError};
use crate::report::saved::save;
use crate::runner::machine::Environment;
use crate::table::table;
use crate::target::Target;
use crate::workload::keys::key;

/// How long clients write before the fault is injected.
const BEFORE_FAULT: Duration = Duration::from_millis(500);
/// A client stops after the first successful write that started at least this long after the fault.
const AFTER_FAULT: Duration = Duration::from_secs(1);
/// The scenario fails if a range is unavailable for longer than this.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two writes of a client.
const PAUSE: Duration = Duration::from_millis(5);

impl Fault {
    const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Cut => "cut",
            Self::Transfer => "transfer",
        }
    }
}

impl Settings {
    const fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Short => "short",
        }
    }

    /// Returns the corresponding options of `flotilla start`.
    const fn options(self) -> &'static [&'static str] {
        match self {
            Self::Default => &[],
            Self::Short => &["--support-duration", "1s", "--heartbeat-interval", "100ms"],
        }
    }
}

/// The write gaps for one combination of settings and fault, in milliseconds.
#[derive(Debug, Serialize)]
struct Gaps {
    settings: Settings,
    fault: Fault,
    /// The longest gap of each range that the affected node led, over all runs, in ascending order.
    gaps_ms: Vec<u64>,
    median_ms: u64,
    worst_ms: u64,
    /// The longest gap of any range that the affected node did not lead.
    others_worst_ms: u64,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    gaps: Vec<Gaps>,
}

/// Runs the scenario. Fails if a range does not become writable again.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let report = cluster::with_temp_dir(&args.local, async |dir| {
        let environment = args.local.check_environment(args).await?;
        let mut gaps = Vec::new();
        for settings in args.settings.iter().copied() {
            let mut test_cluster = TestCluster::start(args, dir, settings).await?;
            for fault in args.faults.iter().copied() {
                gaps.push(test_cluster.measure(args, settings, fault).await?);
            }
        }
        Ok(Report { workload: "failover", environment, gaps })
    })
    .await?;
    print(&report.gaps, &mut crate::output::tables(args.local.json.as_deref()))?;
    save(args.local.json.as_deref(), &report)?;
    Ok(true)
}

/// A cluster whose peer traffic passes through proxies, so that it can be partitioned.
struct TestCluster {
    servers: Servers,
    mesh: Mesh,
    _proxies: cluster::Proxies,
}

impl TestCluster {
    async fn start(args: &Args, dir: &Path, settings: Settings) -> Result<Self, BenchError> {
        note!("starting a cluster with {} settings", settings.name());
        let mesh = Mesh::new(3, |_, _| Duration::ZERO);
        let (mut servers, proxies) = args.local.start_proxied(settings.name(), dir, settings.options(), &mesh).await?;
        cluster::split_evenly(&Client::open(&servers.args()).await?, args.ranges, 1, args.ranges).await?;
        cluster::pin_leaders(&mut servers, args.ranges, args.ranges).await?;
        Ok(Self { servers, mesh, _proxies: proxies })
    }

    async fn measure(&mut self, args: &Args, settings: Settings, fault: Fault) -> Result<Gaps, BenchError> {
        let (mut gaps, mut others) = (Vec::new(), 0);
        for run in 0..args.runs {
            cluster::wait_until_joined(&mut self.servers).await?;
            cluster::wait_until_settled(&mut self.servers).await?;
            let node = run as usize % self.servers.args().host.len();
            let all = self.inject(args, node, fault).await?;
            let worst = all.iter().filter(|(led, _)| *led).map(|(_, gap)| *gap).max().unwrap_or_default();
            let worst_other = all.iter().filter(|(led, _)| !led).map(|(_, gap)| *gap).max().unwrap_or_default();
            let (settings, fault, runs) = (settings.name(), fault.name(), args.runs);
            note!("{settings} settings, {fault} {} of {runs}: {worst} ms, other ranges {worst_other} ms", run + 1);
            gaps.extend(all.iter().filter(|(led, _)| *led).map(|(_, gap)| *gap));
            others = others.max(worst_other);
        }
        gaps.sort_unstable();
        let median = gaps.get(gaps.len() / 2).copied().unwrap_or_default();
        let worst = gaps.last().copied().unwrap_or_default();
        Ok(Gaps { settings, fault, gaps_ms: gaps, median_ms: median, worst_ms: worst, others_worst_ms: others })
    }

    /// Injects `fault` into `node` while all ranges are being written, and then undoes it. Returns, for each range,
    /// whether the node led it and its longest write gap in milliseconds.
    async fn inject(&mut self, args: &Args, node: usize, fault: Fault) -> Result<Vec<(bool, u64)>, BenchError> {
        let cluster = self.servers.args();
        let client = Client::open(&cluster).await?;
        let nodes = client.nodes().await?;
        let store = |address: &String| nodes.iter().find(|node| node.address == *address).map(|node| node.node_id);
        let affected_store = store(&cluster.host[node]);
        let ranges = client.ranges(&keys::user_span(), 0).await?;
        let led: Vec<bool> = (0..args.ranges).map(|range| cluster::pinned_node(range, args.ranges) == node).collect();
        let mut others = Vec::new();
        for address in cluster.host.iter().filter(|address| **address != cluster.host[node]) {
            others.push(Client::open_one(address, &cluster).await?);
        }
        let at = Instant::now() + BEFORE_FAULT;
        let writers = (0..args.ranges).zip(others.iter().cycle()).map(|(range, client)| write(client, range, at));
        let injection = async {
            tokio::time::sleep_until(at.into()).await;
            match fault {
                Fault::Kill => self.servers.kill(node).await?,
                Fault::Pause => self.servers.pause(node, true)?,
                Fault::Cut => self.mesh.cut(node, true),
                Fault::Transfer => {
                    let transferees: Vec<u64> = cluster
                        .host
                        .iter()
                        .filter_map(store)
                        .filter(|transferee| Some(*transferee) != affected_store)
                        .collect();
                    let moved = ranges.iter().zip(&led).filter(|(_, led)| **led).zip(transferees.iter().cycle());
                    let moves = moved.filter_map(|((range, _), transferee)| {
                        Some((range.descriptor.as_ref()?.range_id, *transferee))
                    });
                    try_join_all(moves.map(|(range, transferee)| client.transfer_leader(range, transferee))).await?;
                }
            }
            Ok::<_, BenchError>(())
        };
        let (injected, gaps) = join(injection, try_join_all(writers)).await;
        injected?;
        match fault {
            Fault::Kill => self.servers.start_node(node)?,
            Fault::Pause => self.servers.pause(node, false)?,
            Fault::Cut => self.mesh.cut(node, false),
            Fault::Transfer => {}
        }
        Ok(led.into_iter().zip(gaps?).collect())
    }
}

/// Writes to a range until it has recovered from the fault at time `at`. Returns the longest gap between successful
/// writes, in milliseconds.
async fn write(client: &Client, range: u64, at: Instant) -> Result<u64, TargetError> {
    let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
    loop {
        let began = Instant::now();
        let written = client.write(key(range), "written".into()).await;
        longest = longest.max(last.elapsed());
        match written {
            Ok(()) if began > at + AFTER_FAULT => return Ok(milliseconds(longest)),
            Ok(()) => last = Instant::now(),
            Err(error) if longest > RECOVERY_TIMEOUT => return Err(error),
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn print(gaps: &[Gaps], out: &mut impl Write) -> std::io::Result<()> {
    let header = ["settings", "fault", "samples", "median ms", "max ms", "max ms, unaffected ranges"];
    let row = |gaps: &Gaps| {
        let names = [gaps.settings.name(), gaps.fault.name()].map(str::to_owned);
        let values = [gaps.gaps_ms.len() as u64, gaps.median_ms, gaps.worst_ms, gaps.others_worst_ms];
        names.into_iter().chain(values.map(|value| value.to_string())).collect()
    };
    writeln!(out, "Longest gap between successful writes to a range\n\n{}\n", table(&header, gaps.iter().map(row)))?;
    for Gaps { settings, fault, gaps_ms, median_ms, worst_ms, others_worst_ms } in gaps {
        writeln!(
            out,
            "result workload=failover settings={} fault={} ranges={} median_ms={median_ms} worst_ms={worst_ms} \
             others_worst_ms={others_worst_ms}",
            settings.name(),
            fault.name(),
            gaps_ms.len()
        )?;
    }
    Ok(())
}
