//! `flotilla-bench backup`: measures throughput during a backup, and compares a restore with an import.
//!
//! The foreground load is a closed loop of gets and puts in equal shares. It is measured from the start of a full
//! backup to its end, and compared with the mean of the measurements before and after it, which cancels a drift.
//!
//! The same rows are then written to two new clusters: by `flotilla kv import` from an export, and by `flotilla
//! restore` from a backup. Each command is timed from its start to its exit, and both clusters must end up with exactly
//! the original rows.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_client::{Client, ScanOptions, Span};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Serialize;

use crate::args::{Backup as Args, ClusterArgs, RunArgs};
use crate::cluster::{self, Program, Servers, VALUE_SIZE};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::rounds::median;
use crate::report::saved::{Series, save};
use crate::runner::machine::Environment;
use crate::runner::pace::Load;
use crate::runner::run::{measure, measure_during};
use crate::table::{or_dash, table};
use crate::target::Target;
use crate::workload::keys::{PREFIX, ValueGenerator};
use crate::workload::kv::SingleKeys;

const RANGES: u64 = 12;
/// With few distinct values, the backup files would compress to almost nothing.
const DISTINCT_VALUES: usize = 32 << 20;
/// Timeout of one backup, restore, export or import.
const TIMEOUT: Duration = Duration::from_secs(3_600);

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    /// The foreground load without a backup, and during one. The first series has one more run.
    series: [Series; 2],
    data: Digest,
    /// Size of the files of one backup.
    backup_bytes: u64,
    /// Duration of a backup without foreground load.
    idle_backup_seconds: f64,
    import_seconds: f64,
    restore_seconds: f64,
}

/// A summary of all rows, by which two clusters are compared.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Digest {
    rows: u64,
    /// Total size of the keys and values.
    bytes: u64,
    #[serde(skip)]
    hash: u64,
}

/// Runs the scenario. Returns `false` if a foreground operation failed, and fails if the restored data is wrong.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let local = &args.timed.local;
    let report = cluster::with_temp_dir(local, async |dir| measure_all(args, dir).await).await?;
    report.print(&mut crate::output::tables(local.json.as_deref()))?;
    save(local.json.as_deref(), &report)?;
    Ok(report.passed())
}

async fn measure_all(args: &Args, dir: &Path) -> Result<Report, BenchError> {
    let environment = args.timed.local.check_environment(args).await?;
    let [export, backup] = ["rows.jsonl", "backup"].map(|name| dir.join(name).display().to_string());
    let values = Arc::new(ValueGenerator::with_distinct(VALUE_SIZE, DISTINCT_VALUES, &mut StdRng::seed_from_u64(1)));
    let mut source = args.timed.local.start("source", dir, &[]).await?;
    cluster::fill(&mut source, &values, args.keys, RANGES).await?;
    let data = digest(&source).await?;
    time_command(args, &source, &["kv", "export", &export]).await?;
    let idle_backup_seconds = time_command(args, &source, &["backup", "create", &backup]).await?;
    let backup_bytes = cluster::backup::size(Path::new(&backup)).await?;
    let series = measure_foreground(args, dir, &source, &values).await?;
    source.check_alive()?;
    drop(source);

    let import_seconds = fill_new_cluster(args, dir, "import", &["kv", "import", &export], &data).await?;
    let restore_seconds = fill_new_cluster(args, dir, "restore", &["restore", &backup, "--cluster"], &data).await?;
    let workload = "backup";
    Ok(Report {
        workload,
        environment,
        series,
        data,
        backup_bytes,
        idle_backup_seconds,
        import_seconds,
        restore_seconds,
    })
}

/// Alternates between runs without a backup and runs during one. The first and the last run have none.
async fn measure_foreground(
    args: &Args,
    dir: &Path,
    servers: &Servers,
    values: &Arc<ValueGenerator>,
) -> Result<[Series; 2], BenchError> {
    let nodes = ClusterArgs { unary: false, ..servers.args() };
    let client = Client::open(&nodes).await?;
    let load = Load { clients: args.clients, rate: None };
    let mut series = ["without a backup", "during a backup"].map(|name| Series { name: name.to_owned(), runs: vec![] });
    for number in 0..=2 * args.rounds {
        let (run, work) = (args.timed.once(nodes.clone(), number.into()), SingleKeys::uniform(args.keys, values, 0.5));
        let measured = if number % 2 == 0 {
            measure(&client, work, &run, load).await?.0
        } else {
            let (run, destination) = (RunArgs { duration: TIMEOUT, ..run }, dir.join(format!("backup-{number}")));
            measure_during(&client, work, &run, load, cluster::backup::create(&client, &destination)).await?.0
        };
        let (run, series) = (Run::new(&measured, None), &mut series[number as usize % 2]);
        note!("{}: {:.0} operations/s for {:.1} s", series.name, run.operations_per_second, run.seconds);
        series.runs.push(run);
    }
    Ok(series)
}

/// Runs `command` against a new cluster and checks the resulting rows. Returns the command's duration in seconds.
async fn fill_new_cluster(
    args: &Args,
    dir: &Path,
    name: &'static str,
    command: &[&str],
    expected: &Digest,
) -> Result<f64, BenchError> {
    note!("starting a cluster for the {name}");
    let mut servers = args.timed.local.start(name, dir, &[]).await?;
    let seconds = time_command(args, &servers, command).await?;
    let found = digest(&servers).await?;
    servers.check_alive()?;
    if found != *expected {
        return Err(BenchError::Check(format!(
            "the {name} produced wrong rows: found {found:?}, expected {expected:?}"
        )));
    }
    Ok(seconds)
}

/// Runs a client command of `flotilla` once the nodes are idle. Returns its duration in seconds.
async fn time_command(args: &Args, servers: &Servers, command: &[&str]) -> Result<f64, BenchError> {
    let (program, nodes) = (Program::new(args.timed.local.program()?), servers.args());
    cluster::wait_until_idle(&nodes.server_pids).await?;
    let began = Instant::now();
    program.output([command, &["--insecure", "--host", &nodes.host.join(",")]].concat(), TIMEOUT).await?;
    Ok(began.elapsed().as_secs_f64())
}

async fn digest(servers: &Servers) -> Result<Digest, BenchError> {
    let client = Client::open(&servers.args()).await?;
    let mut scan = client.scan(Span::prefix(PREFIX), ScanOptions::default());
    let (mut rows, mut bytes, mut hasher) = (0, 0, DefaultHasher::new());
    while let Some(row) = scan.next().await? {
        rows += 1;
        bytes += (row.key.len() + row.value.len()) as u64;
        (row.key, row.value).hash(&mut hasher);
    }
    Ok(Digest { rows, bytes, hash: hasher.finish() })
}

impl Report {
    fn passed(&self) -> bool {
        !self.series.iter().flat_map(|series| &series.runs).any(Run::failed)
    }

    /// Returns four values per round: the throughput without and during the backup, their ratio, and the megabytes of
    /// keys and values that the backup copied per second.
    fn rounds(&self) -> impl Iterator<Item = [f64; 4]> {
        let [without, during] = &self.series;
        without.runs.windows(2).zip(&during.runs).map(|(around, run)| {
            let baseline = f64::midpoint(around[0].operations_per_second, around[1].operations_per_second);
            let rate = run.operations_per_second;
            [baseline, rate, rate / baseline, self.megabytes_per_second(run.seconds)]
        })
    }

    fn megabytes_per_second(&self, seconds: f64) -> f64 {
        self.data.bytes as f64 / 1e6 / seconds
    }

    fn print(&self, out: &mut impl Write) -> std::io::Result<()> {
        let rounds = self.rounds().map(|[without, during, ratio, speed]| {
            vec![format!("{without:.0}"), format!("{during:.0}"), format!("{ratio:.2}"), format!("{speed:.1}")]
        });
        writeln!(out, "{}\n", table(&["ops/s without a backup", "ops/s during it", "ratio", "backup MB/s"], rounds))?;
        let Self { idle_backup_seconds, import_seconds, restore_seconds, .. } = *self;
        let commands =
            [("backup create", idle_backup_seconds), ("kv import", import_seconds), ("restore", restore_seconds)];
        let commands = commands.into_iter().map(|(name, seconds)| {
            vec![name.to_owned(), format!("{seconds:.1}"), format!("{:.1}", self.megabytes_per_second(seconds))]
        });
        writeln!(out, "{}\n", table(&["command, on an idle cluster", "seconds", "MB/s"], commands))?;
        let (ratios, speeds) = self.rounds().map(|[_, _, ratio, speed]| (ratio, speed)).unzip();
        writeln!(
            out,
            "result workload=backup ok={} rows={} foreground_ratio={} backup_mb_per_second={} \
             import_seconds={import_seconds:.2} restore_seconds={restore_seconds:.2} restore_speedup={:.2}",
            self.passed(),
            self.data.rows,
            or_dash(median(ratios), 2),
            or_dash(median(speeds), 2),
            import_seconds / restore_seconds,
        )
    }
}
