//! `flotilla-bench limits`: where the time of a put, a transaction and a get goes, beside what their parts cost alone.
//!
//! ```text
//!  a mean latency = queue + evaluate + log_sync + quorum   of its leader's store (docs/design/life-of-a-request.md)
//!                 + rest                                  sockets, gRPC, the way to the leader and back, this harness
//! ```
//! Of a get it is told how long it takes in the node that it comes to (`node`), and the rest is what comes before and after.
//!
//! The parts alone, in the same minutes: syncs of a file that grows, appends to a log that share a sync, writes of the engine, and calls
//! to servers that do nothing for them. All of it is done by the program `flotilla`, as a node does it.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use flotilla_client::{Branch, Client, Transact};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::Failure;
use crate::args::{ClusterArgs, Distribution, Limits as Args};
use crate::keys::{Chooser, Values, key};
use crate::kv::by_calls_or_streams;
use crate::local::{self, ServerError, Servers, free_ports};
use crate::machine::Origin;
use crate::pace::Load;
use crate::record::Kind;
use crate::report::{Run, known, table};
use crate::run::{Done, Turn, Workload};
use crate::saved::{Series, save};
use crate::target::Target;

/// What a write does one after the other, at its leader's store.
const IN_A_ROW: [&str; 4] = ["queue", "evaluate", "log_sync", "quorum"];
/// What is measured on the cluster: its name, what it does, and whether by a call for each.
const DEEDS: [(&str, Kind, bool); 6] = [
    ("put", Kind::Put, true),
    ("transact", Kind::Transact, true),
    ("get", Kind::Get, true),
    ("stream-put", Kind::Put, false),
    ("stream-transact", Kind::Transact, false),
    ("stream-get", Kind::Get, false),
];
/// The same to servers that do nothing.
const EMPTY: [(&str, Kind, bool); 2] = [("empty-call", Kind::Put, true), ("empty-stream", Kind::Put, false)];

/// Calls that do nothing, and the operations that have them for a part.
const WHOLES: [(&str, &str); 4] =
    [("empty-call", "put"), ("empty-call", "get"), ("empty-stream", "stream-put"), ("empty-stream", "stream-get")];

/// What a part of a node did alone, as `flotilla microbench disk` tells it.
#[derive(Debug, Serialize, Deserialize)]
struct Alone {
    part: String,
    /// Writes that shared a batch.
    at_once: u32,
    writes: u64,
    seconds: f64,
    cpu_seconds: f64,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    origin: Origin,
    series: Vec<Series>,
    alone: Vec<Alone>,
}

/// Measures, and says whether every operation succeeded.
pub(crate) async fn run(args: &Args) -> Result<bool, Failure> {
    let report = local::within(&args.timed.local, async |dir| {
        let origin = Origin::here(args, Some(dir)).await?;
        let alone = disk(args, dir).await?;
        let mut series = idlers(args, dir).await?;
        series.extend(cluster(args, dir).await?);
        Ok(Report { workload: "limits", origin, series, alone })
    })
    .await?;
    report.print(&mut std::io::stdout().lock())?;
    save(args.timed.local.json.as_deref(), &report)?;
    Ok(report.series.iter().flat_map(|series| &series.runs).all(|run| !run.failed()))
}

/// The disk, the log and the engine alone.
async fn disk(args: &Args, dir: &Path) -> Result<Vec<Alone>, Failure> {
    eprintln!("the disk, the log and the engine, alone");
    let own = dir.join("alone");
    let at_once: Vec<String> = args.clients.iter().map(ToString::to_string).collect();
    let program = args.timed.local.program()?;
    let mut command = Command::new(&program);
    command.args(["microbench", "disk", "--batch-sizes", &at_once.join(","), "--dir"]).arg(&own).kill_on_drop(true);
    let failed = |error| ServerError::System(format!("measure with {}", program.display()), error);
    let output = command.output().await.map_err(failed)?;
    if !output.status.success() {
        return Err(failed(std::io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned())).into());
    }
    std::fs::remove_dir_all(&own)?;
    let lines = String::from_utf8_lossy(&output.stdout);
    let parts: Result<Vec<Alone>, _> = lines.lines().map(serde_json::from_str).collect();
    Ok(parts.map_err(std::io::Error::from)?)
}

/// Calls to as many servers as a cluster has, which do nothing.
async fn idlers(args: &Args, dir: &Path) -> Result<Vec<Series>, Failure> {
    let ports = free_ports()?;
    let nodes = ports.into_iter().map(|node| {
        let arguments = ["microbench", "grpc", "--listen", &node.client].map(str::to_owned).to_vec();
        (node, arguments)
    });
    let mut servers = Servers::start("idlers", &args.timed.local.program()?, nodes, dir)?;
    // They tell nothing of themselves.
    let all = ClusterArgs { http: Vec::new(), ..servers.args() };
    for address in &all.host {
        servers.until("a server answers", || async { Client::open_one(address, &all).await.is_ok() }).await?;
    }
    each(args, &all, &EMPTY).await
}

/// The operations themselves.
async fn cluster(args: &Args, dir: &Path) -> Result<Vec<Series>, Failure> {
    let mut cluster = args.timed.local.start_filled(dir, args.keys, args.ranges).await?;
    let series = each(args, &cluster.args(), &DEEDS).await?;
    cluster.look_after()?;
    Ok(series)
}

/// Measures each of some deeds with each number of clients.
async fn each(args: &Args, cluster: &ClusterArgs, deeds: &[(&str, Kind, bool)]) -> Result<Vec<Series>, Failure> {
    let (mut series, values, mut seed) = (Vec::new(), local::values(), 0);
    for (name, kind, unary) in deeds {
        let mut runs = Vec::new();
        for clients in args.clients.iter().copied().map(u32::from) {
            eprintln!("{name} with {clients} clients");
            let chooser = Chooser::new(Distribution::Uniform, args.keys);
            let work = OneKey { kind: *kind, chooser, values: Arc::clone(&values) };
            let cluster = ClusterArgs { unary: *unary, ..cluster.clone() };
            seed += 1;
            let run = args.timed.once(cluster, seed);
            local::quiet(&run.cluster.server_pids).await?;
            runs.push(by_calls_or_streams(work, &run, Load { clients, rate: None }).await?);
        }
        series.push(Series { name: (*name).to_owned(), runs });
    }
    Ok(series)
}

/// Operations on single keys.
struct OneKey {
    kind: Kind,
    chooser: Chooser,
    values: Arc<Values>,
}

impl Workload for OneKey {
    async fn operate(&self, client: &Client, turn: Turn<'_>) -> Done {
        let key = key(self.chooser.choose(turn.random));
        if self.kind == Kind::Get {
            return Done::plain(Kind::Get, client.read(key).await);
        }
        let value = self.values.next(turn.random);
        if self.kind == Kind::Transact {
            let put = Transact::new().then(Branch::new().put(key, value));
            return Done::plain(Kind::Transact, client.transact(put).await);
        }
        Done::plain(Kind::Put, client.write(key, value).await)
    }
}

impl Report {
    fn print(&self, to: &mut impl Write) -> std::io::Result<()> {
        let measured: Vec<Row> =
            self.series.iter().flat_map(|series| series.runs.iter().map(|run| Row::new(&series.name, run))).collect();
        let header = ["µs", "clients", "per second", "mean", "node", "queue", "evaluate", "log_sync", "quorum", "rest"];
        let header = [&header[..], &["server CPU", "harness CPU", "syncs/s", "others' cores"]].concat();
        writeln!(to, "Where the time goes, and the CPU of all servers and of the harness for one operation\n")?;
        writeln!(to, "{}\n", table(&header, measured.iter().map(Row::cells)))?;

        writeln!(
            to,
            "What parts cost alone, and how many times a whole is slower and takes more CPU of the servers\n"
        )?;
        let header = ["µs", "at once", "per second", "each", "CPU", "part of a", "times slower", "times more CPU"];
        let limits = self.limits();
        writeln!(to, "{}\n", table(&header, limits.iter().map(Limit::cells)))?;
        for limit in &limits {
            writeln!(to, "{}", limit.line())?;
        }
        for row in &measured {
            writeln!(to, "{}", row.line())?;
        }
        Ok(())
    }

    /// The parts alone, each beside the operations that have it for a part.
    fn limits(&self) -> Vec<Limit<'_>> {
        let run = |name: &str, clients: u32| {
            let runs = self.series.iter().filter(|series| series.name == name).flat_map(|series| &series.runs);
            runs.into_iter().find(|run| run.clients == clients)
        };
        let limit = |name, at_once, per_second: f64, cpu_us: Option<f64>, whole| {
            let run = run(whole, at_once);
            let times_slower = run.map(|run| per_second / run.operations_per_second);
            let times_cpu = run.and_then(|run| Some(run.server_cpu_us_per_operation? / cpu_us?));
            Limit { name, at_once, per_second, cpu_us, whole, times_slower, times_cpu }
        };
        let alone = self.alone.iter().map(|alone| {
            let writes = alone.writes.max(1) as f64;
            let cpu = Some(alone.cpu_seconds * 1e6 / writes);
            limit(&alone.part, alone.at_once, writes / alone.seconds, cpu, "put")
        });
        let calls = WHOLES.into_iter().flat_map(|(name, whole)| {
            let runs = self.series.iter().filter(move |series| series.name == name).flat_map(|series| &series.runs);
            runs.map(move |run| (name, run, whole))
        });
        let calls = calls.map(|(name, run, whole)| {
            limit(name, run.clients, run.operations_per_second, run.server_cpu_us_per_operation, whole)
        });
        alone.chain(calls).collect()
    }
}

/// One operation with so many clients. All times in microseconds.
struct Row<'a> {
    name: &'a str,
    run: &'a Run,
    mean: f64,
    steps: [Option<f64>; IN_A_ROW.len()],
    /// What of the mean is none of the steps; where there are none, what the node does not account for.
    rest: Option<f64>,
}

impl<'a> Row<'a> {
    fn new(name: &'a str, run: &'a Run) -> Self {
        let mean = run.kinds.first().map_or(0.0, |kind| kind.mean_us);
        let steps = IN_A_ROW.map(|step| run.step_us(step));
        let known = steps.iter().copied().sum::<Option<f64>>().or(run.call_us);
        let rest = known.map(|known| mean - known);
        Self { name, run, mean, steps, rest }
    }

    /// All figures, in the order of the table.
    fn figures(&self) -> impl Iterator<Item = (&'static str, String)> {
        let Self { run, .. } = self;
        let steps = IN_A_ROW.into_iter().zip(self.steps.map(|step| known(step, 0)));
        let before = [
            ("per_second", format!("{:.0}", run.operations_per_second)),
            ("mean", known(Some(self.mean), 0)),
            ("node", known(run.call_us, 0)),
        ];
        let after = [
            ("rest", known(self.rest, 0)),
            ("server_cpu", known(run.server_cpu_us_per_operation, 1)),
            ("harness_cpu", known(run.client_cpu_us_per_operation, 1)),
            ("syncs_per_second", known(run.fsyncs_per_second, 0)),
            ("others_cores", known(run.other_cpu_cores, 2)),
        ];
        before.into_iter().chain(steps).chain(after)
    }

    fn cells(&self) -> Vec<String> {
        let name = [self.name.to_owned(), self.run.clients.to_string()];
        name.into_iter().chain(self.figures().map(|(_, figure)| figure)).collect()
    }

    /// The line for programs.
    fn line(&self) -> String {
        let Self { name, run, .. } = self;
        let start = format!("result workload=limits operation={name} ok={} clients={}", !run.failed(), run.clients);
        self.figures().fold(start, |line, (name, figure)| format!("{line} {name}={figure}"))
    }
}

/// A part alone.
struct Limit<'a> {
    name: &'a str,
    at_once: u32,
    per_second: f64,
    cpu_us: Option<f64>,
    /// An operation that it is a part of.
    whole: &'a str,
    /// How many times more of it are done in a second than of the whole, with as many clients as are at once.
    times_slower: Option<f64>,
    /// How many times its own CPU the whole takes of all servers.
    times_cpu: Option<f64>,
}

impl Limit<'_> {
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_owned(),
            self.at_once.to_string(),
            format!("{:.0}", self.per_second),
            format!("{:.1}", 1e6 / self.per_second),
            known(self.cpu_us, 1),
            self.whole.to_owned(),
            known(self.times_slower, 1),
            known(self.times_cpu, 1),
        ]
    }

    /// The line for programs.
    fn line(&self) -> String {
        let Self { name, at_once, per_second, whole, .. } = self;
        let [cpu, rate, times] = [self.cpu_us, self.times_slower, self.times_cpu].map(|figure| known(figure, 1));
        format!(
            "limit part={name} whole={whole} at_once={at_once} per_second={per_second:.0} cpu={cpu} times_slower={rate} times_cpu={times}"
        )
    }
}
