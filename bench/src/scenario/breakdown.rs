//! `flotilla-bench breakdown`: shows where the time of a put, a transaction, a get, a scan and a prepared `SELECT` is
//! spent, counts their allocations and context switches, and compares them with their components in isolation.
//!
//! ```text
//!  mean write latency = queue + evaluate + log_sync + quorum   on the leader (docs/design/life-of-a-request.md)
//!                     + rest                                   network, gRPC, forwarding, the load generator
//! ```
//!
//! A read has no such steps. Its latency is divided into the time within the gateway (`node`) and the rest.
//!
//! The allocations are counted on a second cluster, because exact counts make the nodes slower.
//!
//! The components are fsyncs of a growing file, batched Raft log appends, storage engine writes, and RPCs to no-op
//! servers. `flotilla microbench` runs them, so they use the same build and settings as a node.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use flotilla_client::{Branch, Client, Transact};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::args::{Breakdown as Args, ClusterArgs, Distribution};
use crate::cluster::{self, Program, Servers, free_ports, sql};
use crate::error::{BenchError, ServerError};
use crate::report::Run;
use crate::report::saved::{Series, save};
use crate::runner::machine::Environment;
use crate::runner::pace::Load;
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::table::{or_dash, table};
use crate::target::{Postgres, Target};
use crate::workload::keys::{KeyChooser, ValueGenerator, key};
use crate::workload::kv::{SingleKeys, shared_client};
use crate::workload::load::{NumberedRows, load_rows};

/// The write-path steps that contribute to a write's latency, in order.
const WRITE_STEPS: [&str; 4] = ["queue", "evaluate", "log_sync", "quorum"];
/// The operations to measure on the cluster: name, kind, and whether to use unary RPCs.
const CASES: [(&str, OpKind, bool); 7] = [
    ("put", OpKind::Put, true),
    ("transact", OpKind::Transact, true),
    ("get", OpKind::Get, true),
    ("scan", OpKind::Scan, true),
    ("stream-put", OpKind::Put, false),
    ("stream-transact", OpKind::Transact, false),
    ("stream-get", OpKind::Get, false),
];
/// The number of rows in a scan.
const SCAN_ROWS: u32 = 100;
/// The name of the prepared point `SELECT`, and the maximum number of rows in its table.
const SELECT: &str = "select";
const TABLE_ROWS_MAX: u64 = 10_000;
/// The operations to measure on the no-op servers, in the same format as [`CASES`].
const NO_OP_CASES: [(&str, OpKind, bool); 2] =
    [("empty-call", OpKind::Put, true), ("empty-stream", OpKind::Put, false)];

/// Pairs of a no-op RPC and a real operation that includes its cost.
const NO_OP_PAIRS: [(&str, &str); 4] =
    [("empty-call", "put"), ("empty-call", "get"), ("empty-stream", "stream-put"), ("empty-stream", "stream-get")];

/// One line of the output of `flotilla microbench disk`.
#[derive(Debug, Serialize, Deserialize)]
struct Microbench {
    /// Name of the measured component.
    part: String,
    /// Number of writes per batch.
    at_once: u32,
    writes: u64,
    seconds: f64,
    cpu_seconds: f64,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    series: Vec<Series>,
    components: Vec<Microbench>,
}

/// Runs the scenario. Returns `false` if a run failed.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let report = cluster::with_temp_dir(&args.timed.local, async |dir| {
        let environment = args.timed.local.check_environment(args).await?;
        let (mut components, mut series) = (Vec::new(), Vec::new());
        if args.operations.is_empty() {
            components = measure_storage(args, dir).await?;
            series = measure_no_op(args, dir).await?;
        }
        let mut timed = measure_cluster(args, args.timed.local.start_sql("flotilla", dir).await?).await?;
        count_allocations(args, dir, &mut timed).await?;
        series.extend(timed);
        Ok(Report { workload: "breakdown", environment, series, components })
    })
    .await?;
    report.print(&mut crate::output::tables(args.timed.local.json.as_deref()))?;
    save(args.timed.local.json.as_deref(), &report)?;
    Ok(report.series.iter().flat_map(|series| &series.runs).all(|run| !run.failed()))
}

/// Measures the disk, the Raft log and the storage engine in isolation.
async fn measure_storage(args: &Args, dir: &Path) -> Result<Vec<Microbench>, BenchError> {
    note!("measuring the disk, the Raft log and the storage engine in isolation");
    let bench_dir = dir.join("microbench");
    let at_once: Vec<String> = args.clients.iter().map(ToString::to_string).collect();
    let program = args.timed.local.program()?;
    let mut command = Command::new(&program);
    command
        .args(["microbench", "disk", "--batch-sizes", &at_once.join(","), "--dir"])
        .arg(&bench_dir)
        .kill_on_drop(true);
    let failed = |error| ServerError::System(format!("run {} microbench", program.display()), error);
    let output = command.output().await.map_err(failed)?;
    if !output.status.success() {
        return Err(failed(std::io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned())).into());
    }
    std::fs::remove_dir_all(&bench_dir)?;
    let lines = String::from_utf8_lossy(&output.stdout);
    let parts: Result<Vec<Microbench>, _> = lines.lines().map(serde_json::from_str).collect();
    Ok(parts.map_err(std::io::Error::from)?)
}

/// Measures RPCs to three no-op servers.
async fn measure_no_op(args: &Args, dir: &Path) -> Result<Vec<Series>, BenchError> {
    let ports = free_ports()?;
    let nodes = ports.into_iter().map(|node| {
        let arguments = ["microbench", "grpc", "--listen", &node.client].map(str::to_owned).to_vec();
        (node, arguments)
    });
    let mut servers = Servers::start("no-op", Program::new(args.timed.local.program()?), nodes, dir)?;
    // The no-op servers export no metrics.
    let all = ClusterArgs { http: Vec::new(), ..servers.args() };
    for address in &all.host {
        servers
            .wait_until("every server accepts connections", || async { Client::open_one(address, &all).await.is_ok() })
            .await?;
    }
    measure_cases(args, &all, &NO_OP_CASES).await
}

/// Loads a new cluster, measures the selected operations on it, and stops it.
async fn measure_cluster(args: &Args, mut servers: Servers) -> Result<Vec<Series>, BenchError> {
    let is_selected = |name: &str| args.operations.is_empty() || args.operations.iter().any(|given| given == name);
    cluster::fill(&mut servers, &cluster::values(), args.keys, args.ranges).await?;
    let cases: Vec<_> = CASES.into_iter().filter(|(name, ..)| is_selected(name)).collect();
    let mut series = measure_cases(args, &servers.args(), &cases).await?;
    if is_selected(SELECT) {
        series.push(measure_select(args, &servers).await?);
    }
    servers.check_alive()?;
    Ok(series)
}

/// Replaces the approximate counts of allocations in `timed` with exact ones, unless the nodes do not count.
async fn count_allocations(args: &Args, dir: &Path, timed: &mut [Series]) -> Result<(), BenchError> {
    if timed.iter().flat_map(|series| &series.runs).all(|run| run.allocations_per_operation.is_none()) {
        return Ok(());
    }
    note!("counting allocations");
    let counted = measure_cluster(args, args.timed.local.start_counting("counting", dir).await?).await?;
    let counted = counted.iter().flat_map(|series| &series.runs);
    for (run, counted) in timed.iter_mut().flat_map(|series| &mut series.runs).zip(counted) {
        run.allocations_per_operation = counted.allocations_per_operation.filter(|_| !counted.failed());
    }
    Ok(())
}

/// Measures a prepared `SELECT` of one row by its primary key, with the sessions spread over all nodes.
async fn measure_select(args: &Args, servers: &Servers) -> Result<Series, BenchError> {
    let url = servers.sql_addresses().into_iter().map(|address| sql::connection_url(&address)).collect();
    let (target, values) = (ClusterArgs { url, ..servers.args() }, cluster::values());
    let (client, rows) = (Postgres::open(&target).await?, args.keys.min(TABLE_ROWS_MAX));
    load_rows(&client, Arc::new(NumberedRows(Arc::clone(&values))), rows).await?;
    let mut runs = Vec::new();
    for clients in args.clients.iter().copied().map(u32::from) {
        note!("measuring {SELECT} with {clients} clients");
        let (work, run) = (SingleKeys::uniform(rows, &values, 1.0), args.timed.once(target.clone(), clients.into()));
        cluster::wait_until_idle(&target.server_pids).await?;
        runs.push(Run::new(&measure(&client, work, &run, Load { clients, rate: None }).await?.0, None));
    }
    Ok(Series { name: SELECT.to_owned(), runs })
}

/// Measures each case at each client count.
async fn measure_cases(
    args: &Args,
    cluster: &ClusterArgs,
    cases: &[(&str, OpKind, bool)],
) -> Result<Vec<Series>, BenchError> {
    let (mut series, values, mut seed) = (Vec::new(), cluster::values(), 0);
    for (name, kind, unary) in cases {
        let mut runs = Vec::new();
        for clients in args.clients.iter().copied().map(u32::from) {
            note!("measuring {name} with {clients} clients");
            let cluster = ClusterArgs { unary: *unary, ..cluster.clone() };
            seed += 1;
            let (run, load) = (args.timed.once(cluster, seed), Load { clients, rate: None });
            cluster::wait_until_idle(&run.cluster.server_pids).await?;
            runs.push(if *kind == OpKind::Scan {
                shared_client(SingleKeys::scans(args.keys, &values, SCAN_ROWS), &run, load).await?
            } else {
                let chooser = KeyChooser::new(Distribution::Uniform, args.keys);
                shared_client(OneKey { kind: *kind, chooser, values: Arc::clone(&values) }, &run, load).await?
            });
        }
        series.push(Series { name: (*name).to_owned(), runs });
    }
    Ok(series)
}

/// Single-key operations of one kind on uniformly distributed keys.
struct OneKey {
    kind: OpKind,
    chooser: KeyChooser,
    values: Arc<ValueGenerator>,
}

impl Workload for OneKey {
    async fn operate(&self, client: &Client, context: OpContext<'_>) -> OpResult {
        let key = key(self.chooser.choose(context.random));
        if self.kind == OpKind::Get {
            return OpResult::plain(OpKind::Get, client.read(key).await);
        }
        let value = self.values.next(context.random);
        if self.kind == OpKind::Transact {
            let put = Transact::new().success(Branch::new().put(key, value));
            return OpResult::plain(OpKind::Transact, client.transact(put).await);
        }
        OpResult::plain(OpKind::Put, client.write(key, value).await)
    }
}

impl Report {
    fn print(&self, out: &mut impl Write) -> std::io::Result<()> {
        let measured: Vec<Row> =
            self.series.iter().flat_map(|series| series.runs.iter().map(|run| Row::new(&series.name, run))).collect();
        let header =
            ["operation", "clients", "ops/s", "mean", "node", "queue", "evaluate", "log_sync", "quorum", "rest"];
        let costs = ["server CPU", "allocations", "context switches", "client CPU", "fsyncs/s", "background cores"];
        let header = [&header[..], &costs[..]].concat();
        writeln!(out, "Latency breakdown and costs per operation, with times in µs\n")?;
        writeln!(out, "{}\n", table(&header, measured.iter().map(Row::cells)))?;

        let header = ["component", "concurrency", "ops/s", "µs/op", "µs CPU/op", "operation", "slowdown", "CPU ratio"];
        let comparisons = self.comparisons();
        if !comparisons.is_empty() {
            writeln!(out, "Components in isolation, and the cost of a complete operation as a multiple of each\n")?;
            writeln!(out, "{}\n", table(&header, comparisons.iter().map(Comparison::cells)))?;
        }
        for comparison in &comparisons {
            writeln!(out, "{}", comparison.line())?;
        }
        for row in &measured {
            writeln!(out, "{}", row.line())?;
        }
        Ok(())
    }

    /// Pairs each component with the operations that include it.
    fn comparisons(&self) -> Vec<Comparison<'_>> {
        let run = |name: &str, clients: u32| {
            let runs = self.series.iter().filter(|series| series.name == name).flat_map(|series| &series.runs);
            runs.into_iter().find(|run| run.clients == clients)
        };
        let comparison = |name, at_once, per_second: f64, cpu_us: Option<f64>, operation| {
            let run = run(operation, at_once);
            let times_slower = run.map(|run| per_second / run.operations_per_second);
            let times_cpu = run.and_then(|run| Some(run.server_cpu_us_per_operation? / cpu_us?));
            Comparison { name, at_once, per_second, cpu_us, operation, times_slower, times_cpu }
        };
        let components = self.components.iter().map(|component| {
            let writes = component.writes.max(1) as f64;
            let cpu = Some(component.cpu_seconds * 1e6 / writes);
            comparison(&component.part, component.at_once, writes / component.seconds, cpu, "put")
        });
        let calls = NO_OP_PAIRS.into_iter().flat_map(|(name, operation)| {
            let runs = self.series.iter().filter(move |series| series.name == name).flat_map(|series| &series.runs);
            runs.map(move |run| (name, run, operation))
        });
        let calls = calls.map(|(name, run, operation)| {
            comparison(name, run.clients, run.operations_per_second, run.server_cpu_us_per_operation, operation)
        });
        components.chain(calls).collect()
    }
}

/// The latency breakdown of one operation at one client count. All times are in microseconds.
struct Row<'a> {
    name: &'a str,
    run: &'a Run,
    mean: f64,
    steps: [Option<f64>; WRITE_STEPS.len()],
    /// Mean latency minus the write-path steps, or minus the time within the gateway if there are no steps.
    rest: Option<f64>,
}

impl<'a> Row<'a> {
    fn new(name: &'a str, run: &'a Run) -> Self {
        let mean = run.kinds.first().map_or(0.0, |kind| kind.mean_us);
        let steps = WRITE_STEPS.map(|step| run.step_us(step));
        let accounted = steps.iter().copied().sum::<Option<f64>>().or(run.request_us);
        let rest = accounted.map(|accounted| mean - accounted);
        Self { name, run, mean, steps, rest }
    }

    /// Returns the names and formatted values of the columns, in table order.
    fn columns(&self) -> impl Iterator<Item = (&'static str, String)> {
        let Self { run, .. } = self;
        let steps = WRITE_STEPS.into_iter().zip(self.steps.map(|step| or_dash(step, 0)));
        let before = [
            ("per_second", format!("{:.0}", run.operations_per_second)),
            ("mean", or_dash(Some(self.mean), 0)),
            ("node", or_dash(run.request_us, 0)),
        ];
        let after = [
            ("rest", or_dash(self.rest, 0)),
            ("server_cpu", or_dash(run.server_cpu_us_per_operation, 1)),
            ("allocations", or_dash(run.allocations_per_operation, 1)),
            ("context_switches", or_dash(run.context_switches_per_operation, 2)),
            ("harness_cpu", or_dash(run.client_cpu_us_per_operation, 1)),
            ("syncs_per_second", or_dash(run.fsyncs_per_second, 0)),
            ("others_cores", or_dash(run.other_cpu_cores, 2)),
        ];
        before.into_iter().chain(steps).chain(after)
    }

    fn cells(&self) -> Vec<String> {
        let name = [self.name.to_owned(), self.run.clients.to_string()];
        name.into_iter().chain(self.columns().map(|(_, value)| value)).collect()
    }

    /// Formats the machine-readable `result` line.
    fn line(&self) -> String {
        let Self { name, run, .. } = self;
        let start = format!("result workload=breakdown operation={name} ok={} clients={}", !run.failed(), run.clients);
        self.columns().fold(start, |line, (name, value)| format!("{line} {name}={value}"))
    }
}

/// The cost of a component in isolation, compared with an operation that includes it.
struct Comparison<'a> {
    name: &'a str,
    /// Batch size of a storage component, or number of clients of a no-op RPC.
    at_once: u32,
    per_second: f64,
    cpu_us: Option<f64>,
    /// The operation that includes this component.
    operation: &'a str,
    /// The component's throughput divided by the operation's, at the same concurrency.
    times_slower: Option<f64>,
    /// The operation's CPU time on all servers divided by the component's.
    times_cpu: Option<f64>,
}

impl Comparison<'_> {
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_owned(),
            self.at_once.to_string(),
            format!("{:.0}", self.per_second),
            format!("{:.1}", 1e6 / self.per_second),
            or_dash(self.cpu_us, 1),
            self.operation.to_owned(),
            or_dash(self.times_slower, 1),
            or_dash(self.times_cpu, 1),
        ]
    }

    /// Formats the machine-readable line, which starts with `limit`.
    fn line(&self) -> String {
        let Self { name, at_once, per_second, operation, .. } = self;
        let [cpu, rate, times] = [self.cpu_us, self.times_slower, self.times_cpu].map(|value| or_dash(value, 1));
        format!(
            "limit part={name} whole={operation} at_once={at_once} per_second={per_second:.0} cpu={cpu} \
             times_slower={rate} times_cpu={times}"
        )
    }
}
