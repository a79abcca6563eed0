//! `flotilla-bench scale-out`: measures how throughput grows with the nodes of a cluster, or with the raftstore threads
//! of its nodes (docs/performance.md, "Scale-out").
//!
//! All nodes run on this machine, so adding one adds no CPU. Each therefore gets the same fixed capacity through an
//! injected service time (`node/src/store/raftstore/service_time.rs`). The result shows whether the placement driver
//! spreads the work, and whether the work per operation stays constant. The CPU time per operation is real.
//!
//! The data and the number of clients grow with the cluster. The scenario never splits, scatters or moves a range, and
//! sets no policy.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_types::KeySpan;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Serialize;

use crate::args::{
    ClusterArgs, IsolationArg, RunArgs, ScaleOut as Args, ScaleOutWorkload as Workload, SqlArgs, TpccLoad, TpccRun,
};
use crate::cluster::{self, Servers, sql};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::saved::{Series, save};
use crate::runner::machine::Environment;
use crate::runner::pace::Load;
use crate::table::{or_dash, table};
use crate::target::Target;
use crate::workload::keys::ValueGenerator;
use crate::workload::kv::{SingleKeys, shared_client};
use crate::workload::load::{NumberedRows, load_rows};
use crate::workload::tpcc;

/// Small values keep the old versions from multiplying the ranges during a measurement.
const VALUE_SIZE: u32 = 64;
/// The size of a TPC-C warehouse: a hundredth of the standard's.
const TPCC_ITEMS: i32 = 1_000;
const TPCC_CUSTOMERS: i32 = 30;
/// The data is small, so the ranges must be too. By default, each node then leads between 10 and 20 of them.
const RANGE_SIZE: &str = "1MiB";
/// `range.load_split_threshold`, as a fraction of the units of work that a raftstore thread completes per second.
const LOAD_SPLIT_FRACTION: f64 = 0.025;
/// Requests queue for a long time at a saturated node.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
const LOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// Above this utilization of the machine's CPUs, they limit the throughput too.
const MACHINE_UTILIZATION_MAX: f64 = 0.85;
/// The router repeats a request after this time. A store limits its queue by the number of requests, which keeps the
/// wait far below this at real speed, but not with a service time.
const ATTEMPT_TIMEOUT_US: u64 = 1_500_000;

/// The number of nodes, and of raftstore threads on each.
#[derive(Debug, Clone, Copy, Serialize)]
struct Size {
    nodes: u32,
    threads: u32,
}

/// The result for one workload and size.
#[derive(Serialize)]
struct Cell {
    workload: Workload,
    #[serde(flatten)]
    size: Size,
    /// The number of ranges after the measurement.
    ranges: usize,
    /// Throughput relative to the first size with the same workload.
    speedup: f64,
    #[serde(skip)]
    run: Run,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    /// How the capacity of the nodes was fixed.
    capacity: &'static str,
    #[serde(flatten)]
    environment: Environment,
    series: Vec<Series>,
    cells: Vec<Cell>,
}

/// Runs the scenario. Returns `false` if a run failed.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    if args.service_time.is_zero() {
        return Err(BenchError::Usage("--service-time must be greater than zero".to_owned()));
    }
    let environment = args.local.check_environment(args).await?;
    let with_threads = |nodes| args.raftstore_threads.iter().map(move |threads| Size { nodes, threads: *threads });
    let sizes: Vec<Size> = args.nodes.iter().copied().flat_map(with_threads).collect();
    let mut cells = Vec::new();
    for workload in args.workloads.iter().copied() {
        let mut baseline = None;
        for size in sizes.iter().copied() {
            let (run, ranges) =
                cluster::with_temp_dir(&args.local, async |dir| measure(args, dir, workload, size).await).await?;
            let speedup = run.operations_per_second / *baseline.get_or_insert(run.operations_per_second);
            cells.push(Cell { workload, size, ranges, speedup, run });
        }
    }
    print(args, &cells, &mut crate::output::tables(args.local.json.as_deref()))?;
    let passed = cells.iter().all(|cell| !cell.run.failed());
    let series = cells.iter().map(|Cell { workload, size, run, .. }| Series {
        name: format!("{} nodes={} threads={}", workload.name(), size.nodes, size.threads),
        runs: vec![run.clone()],
    });
    let series = series.collect();
    let report = Report { workload: "scale-out", capacity: "service-time", environment, series, cells };
    save(args.local.json.as_deref(), &report)?;
    Ok(passed)
}

/// Starts and loads a cluster, and saturates it. Returns the run and the number of ranges after it.
async fn measure(args: &Args, dir: &Path, workload: Workload, size: Size) -> Result<(Run, usize), BenchError> {
    note!("measuring {} on {} nodes with {} raftstore threads each", workload.name(), size.nodes, size.threads);
    let threshold = format!("{:.0}", (LOAD_SPLIT_FRACTION / args.service_time.as_secs_f64()).ceil());
    let settings = [("range.max_size", RANGE_SIZE), ("range.load_split_threshold", threshold.as_str())];
    let threads = format!("--raftstore-threads={}", size.threads);
    let mut servers = args.local.start_unplaced(dir, size.nodes as usize, &[threads.as_str()], &settings).await?;
    let (client, capacity) = (Client::open(&servers.args()).await?, size.nodes * size.threads);
    let urls: Vec<String> = servers.sql_addresses().iter().map(|address| sql::connection_url(address)).collect();
    let run = match workload {
        Workload::Kv => {
            let values = Arc::new(ValueGenerator::new(VALUE_SIZE, &mut StdRng::seed_from_u64(1)));
            let keys = args.keys_per_node * u64::from(size.nodes);
            load_rows(&client, Arc::new(NumberedRows(Arc::clone(&values))), keys).await?;
            let run = limit_capacity(args, &mut servers).await?;
            let load = Load { clients: args.kv_clients * capacity, rate: None };
            let run = shared_client(SingleKeys::uniform(keys, &values, 0.5), &run, load).await?;
            if run.kinds.iter().any(|kind| kind.p99_us > ATTEMPT_TIMEOUT_US) {
                note!("warning: requests timed out in the queues, and their retries took capacity; lower --kv-clients");
            }
            run
        }
        Workload::Tpcc => {
            // With one warehouse for each client, the clients wait for the nodes and not for each other's locks.
            let clients = args.tpcc_clients * capacity;
            let sql = SqlArgs { url: urls.clone(), security: servers.args().security, timeout: LOAD_TIMEOUT };
            let (warehouses, items, customers) = (clients.cast_signed(), TPCC_ITEMS, TPCC_CUSTOMERS);
            tpcc::load(&TpccLoad { sql, warehouses, items, customers, drop: false, clients: 8, seed: 1 }).await?;
            let mut run = limit_capacity(args, &mut servers).await?;
            (run.cluster.url, run.clients) = (urls, vec![clients]);
            let own =
                TpccRun { warehouses: None, isolation: IsolationArg::Serializable, wait: false, skip_check: false };
            tpcc::run(&run, &own).await?.pop().expect("one number of clients gives one run")
        }
    };
    servers.check_alive()?;
    let cores = std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64);
    if machine_cores(&run).is_some_and(|used| used > cores * MACHINE_UTILIZATION_MAX) {
        note!("warning: this machine's CPUs were saturated, so the nodes lacked capacity; raise --service-time");
    }
    Ok((run, client.ranges(&KeySpan::ALL, 0).await?.len()))
}

/// Restarts the loaded nodes with the service time, which would have made the loading take very long. Returns the
/// options of the measurement.
async fn limit_capacity(args: &Args, servers: &mut Servers) -> Result<RunArgs, BenchError> {
    cluster::wait_until_settled(servers).await?;
    servers.add_option(&format!("--service-time={}ns", args.service_time.as_nanos()));
    for node in 0..servers.node_count() {
        servers.terminate(node).await?;
        servers.start_node(node)?;
        cluster::wait_until_serving(servers).await?;
    }
    cluster::wait_until_settled(servers).await?;
    let cluster = ClusterArgs { unary: false, timeout: OPERATION_TIMEOUT, ..servers.args() };
    Ok(RunArgs::once(cluster, args.warm_up, args.duration, 1))
}

/// Returns the average number of cores that all processes of this machine used during a run.
fn machine_cores(run: &Run) -> Option<f64> {
    let per_operation = run.server_cpu_us_per_operation? + run.client_cpu_us_per_operation?;
    Some(per_operation * run.operations_per_second / 1e6 + run.other_cpu_cores?)
}

/// The headings of the measured columns, and their keys in the `result` line.
const COLUMNS: [(&str, &str); 10] = [
    ("nodes", "nodes"),
    ("threads", "threads"),
    ("ranges", "ranges"),
    ("ops/s", "operations_per_second"),
    ("speedup", "speedup"),
    ("µs CPU/op", "server_cpu"),
    ("messages/op", "messages_per_operation"),
    ("heartbeats/s", "heartbeats_per_second"),
    ("mean load", "utilization_mean"),
    ("highest load", "utilization_max"),
];

fn columns(Cell { size, ranges, speedup, run, .. }: &Cell) -> [String; COLUMNS.len()] {
    let utilization = || run.busy_raftstore_threads.iter().map(|busy| busy / f64::from(size.threads));
    [
        size.nodes.to_string(),
        size.threads.to_string(),
        ranges.to_string(),
        format!("{:.1}", run.operations_per_second),
        format!("{speedup:.2}"),
        or_dash(run.server_cpu_us_per_operation, 0),
        or_dash(run.messages_per_operation, 2),
        or_dash(run.heartbeats_per_second, 0),
        or_dash(utilization().reduce(|sum, node| sum + node).map(|sum| sum / f64::from(size.nodes)), 2),
        or_dash(utilization().reduce(f64::max), 2),
    ]
}

fn print(args: &Args, cells: &[Cell], out: &mut impl Write) -> std::io::Result<()> {
    let service_time = args.service_time;
    writeln!(out, "Capacity of each raftstore thread: an injected service time of {service_time:?} per unit of work")?;
    let header: Vec<&str> = ["workload"].into_iter().chain(COLUMNS.map(|(heading, _)| heading)).collect();
    let row = |cell: &Cell| [cell.workload.name().to_owned()].into_iter().chain(columns(cell)).collect();
    writeln!(out, "{}\n", table(&header, cells.iter().map(row)))?;
    for cell in cells {
        let fields = COLUMNS.iter().zip(columns(cell)).map(|((_, key), value)| format!("{key}={value}"));
        writeln!(
            out,
            "result workload=scale-out ok={} load={} capacity=service-time service_time_us={} {}",
            !cell.run.failed(),
            cell.workload.name(),
            service_time.as_micros(),
            fields.collect::<Vec<_>>().join(" "),
        )?;
    }
    Ok(())
}
