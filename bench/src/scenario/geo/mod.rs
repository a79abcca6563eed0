//! `flotilla-bench geo`: measures latency in three simulated regions with one node each, for every combination of
//! client region and leader region.
//!
//! The report shows the network's lower bound next to each measurement, so the difference is Flotilla's overhead. The
//! bound is a sum of round-trip times:
//!
//! ```text
//!  get = client to local node + local node to leader
//!  put = client to local node + local node to leader + leader to nearest follower
//! ```
//!
//! The scenario then measures [`transactions`] on five ranges whose leaders are in the first region. Their bound is
//! that of a put, so the difference shows how many further round trips a commit takes.

mod transactions;

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use rand::RngExt;

use crate::args::Geo as Args;
use crate::cluster::{self, Link, Mesh, Servers};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::saved::{Report, Series, save};
use crate::runner::pace::Load;
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::table::table;
use crate::target::Target;
use crate::workload::keys::{ValueGenerator, key};

use transactions::{CASES, RANGES, Transactions};

const REGIONS: [&str; 3] = ["new-york", "california", "london"];
/// Round-trip times between regions, in milliseconds. California reaches London through New York.
const ROUND_TRIPS: [((usize, usize), f64); 3] = [((0, 1), 45.0), ((0, 2), 70.0), ((1, 2), 115.0)];
/// Round-trip time between a client and the node in its region, in milliseconds.
const LOCAL_ROUND_TRIP: f64 = 0.5;
/// Number of keys whose leader is in each region.
const KEYS: u64 = 1_000;
/// The client regions of the transactions: the region of their leaders, and a remote one.
const TRANSACTION_REGIONS: [usize; 2] = [0, 1];

/// Returns the round-trip time between two regions in milliseconds, or 0 if they are the same.
fn round_trip(a: usize, b: usize) -> f64 {
    let pair = (a.min(b), a.max(b));
    ROUND_TRIPS.iter().find(|(of, _)| *of == pair).map_or(0.0, |(_, milliseconds)| *milliseconds)
}

/// The result for one client region and one leader region.
struct Cell {
    client: usize,
    leader: usize,
    /// The name of the transaction case, or `None` for gets and puts.
    case: Option<&'static str>,
    run: Run,
}

impl Cell {
    /// Returns the network's lower bound on the latency of `kind`, in milliseconds.
    fn network_minimum(&self, kind: OpKind) -> f64 {
        let leader = self.leader;
        let others = (0..REGIONS.len()).filter(|other| *other != leader).map(|other| round_trip(leader, other));
        let quorum = if kind == OpKind::Get { 0.0 } else { others.fold(f64::INFINITY, f64::min) };
        LOCAL_ROUND_TRIP + round_trip(self.client, leader) + quorum
    }
}

/// Runs the scenario. Returns `false` if a run failed.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let (environment, cells) = cluster::with_temp_dir(&args.timed.local, async |dir| {
        let environment = args.timed.local.check_environment(args).await?;
        Ok((environment, cells(args, dir).await?))
    })
    .await?;
    print(&cells, &mut crate::output::tables(args.timed.local.json.as_deref()))?;
    let passed = cells.iter().all(|cell| !cell.run.failed());
    if args.timed.local.json.is_some() {
        let series = cells.into_iter().map(|Cell { client, leader, case, run }| Series {
            name: format!(
                "{}, client in {}, leader in {}",
                case.unwrap_or("gets and puts"),
                REGIONS[client],
                REGIONS[leader]
            ),
            runs: vec![run],
        });
        let report = Report { workload: "geo", environment, series: series.collect() };
        save(args.timed.local.json.as_deref(), &report)?;
    }
    Ok(passed)
}

async fn cells(args: &Args, dir: &Path) -> Result<Vec<Cell>, BenchError> {
    let mesh = Mesh::new(REGIONS.len(), |a, b| Duration::from_secs_f64(round_trip(a, b) / 1e3));
    let (mut servers, mut proxies) = args.timed.local.start_proxied("flotilla", dir, &[], &mesh).await?;
    let (values, regions) = (cluster::values(), REGIONS.len() as u64);
    cluster::fill(&mut servers, &values, KEYS * regions, regions).await?;
    // There is one range per region, and the node of that region leads it.
    cluster::pin_leaders(&mut servers, KEYS * regions, regions).await?;
    let mut clients = Vec::new();
    for address in servers.args().host {
        let local_link = Link::new(Duration::from_secs_f64(LOCAL_ROUND_TRIP / 1e3));
        let address = proxies.start_proxy(address, local_link).await?;
        clients.push(Client::open_one(&address, &servers.args()).await?);
    }
    let mut cells = Vec::new();
    for (region, client) in clients.iter().enumerate() {
        for (leader, leader_region) in REGIONS.iter().enumerate() {
            note!("measuring clients in {}, leader in {leader_region}", REGIONS[region]);
            let work = OneRange { first: leader as u64 * KEYS, values: Arc::clone(&values) };
            let run = measure_settled(args, &mut servers, client, work, cells.len() as u64).await?;
            cells.push(Cell { client: region, leader, case: None, run });
        }
    }
    // The policy that pins the first region's range also covers the new ranges.
    cluster::split_evenly(&clients[0], KEYS, 1, RANGES).await?;
    for region in TRANSACTION_REGIONS {
        for case in CASES {
            note!("measuring {} with clients in {}", case.name, REGIONS[region]);
            let work = Transactions { case, values: Arc::clone(&values) };
            let run = measure_settled(args, &mut servers, &clients[region], work, cells.len() as u64).await?;
            cells.push(Cell { client: region, leader: 0, case: Some(case.name), run });
        }
    }
    Ok(cells)
}

/// Measures `work` once every leader is in its region.
async fn measure_settled(
    args: &Args,
    servers: &mut Servers,
    client: &Client,
    work: impl Workload,
    seed: u64,
) -> Result<Run, BenchError> {
    // A node that stalled during the previous measurement may have lost leadership.
    cluster::wait_until_settled(servers).await?;
    let run = args.timed.once(servers.args(), seed);
    let measured = measure(client, work, &run, Load { clients: args.clients, rate: None }).await?.0;
    servers.check_alive()?;
    Ok(Run::new(&measured, None))
}

/// An even mix of puts and gets on the keys of one range.
struct OneRange {
    /// Number of the range's first key.
    first: u64,
    values: Arc<ValueGenerator>,
}

impl Workload for OneRange {
    async fn operate(&self, client: &Client, context: OpContext<'_>) -> OpResult {
        let key = key(self.first + context.random.random_range(0..KEYS));
        match context.random.random_bool(0.5) {
            true => OpResult::plain(OpKind::Get, client.read(key).await),
            false => OpResult::plain(OpKind::Put, client.write(key, self.values.next(context.random)).await),
        }
    }
}

fn print(cells: &[Cell], out: &mut impl Write) -> std::io::Result<()> {
    let header = ["client region", "leader region", "operation", "network minimum ms", "p50 ms", "p99 ms"];
    let rows = cells.iter().flat_map(|cell| cell.run.kinds.iter().map(move |kind| (cell, kind)));
    let rows = rows.map(|(cell, latency)| {
        let values = [cell.network_minimum(latency.kind), latency.p50_us as f64 / 1e3, latency.p99_us as f64 / 1e3];
        let operation = cell.case.unwrap_or_else(|| latency.kind.name());
        let names = [REGIONS[cell.client], REGIONS[cell.leader], operation].map(str::to_owned);
        names.into_iter().chain(values.map(|value| format!("{value:.1}"))).collect()
    });
    let rows: Vec<Vec<String>> = rows.collect();
    writeln!(out, "{}\n", table(&header, rows.iter().cloned()))?;
    for row in rows {
        let [client, leader, kind, network_minimum, p50, p99] = &row[..] else { continue };
        writeln!(
            out,
            "result workload=geo client={client} leader={leader} operation={kind} distance_ms={network_minimum} \
             p50_ms={p50} p99_ms={p99}"
        )?;
    }
    Ok(())
}
