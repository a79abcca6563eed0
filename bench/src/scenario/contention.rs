//! `flotilla-bench contention`: measures how much operations slow each other down.
//!
//! Most cases have a *baseline*, which differs from them in one respect and runs shortly before them:
//!
//! - Transactions that lock and increment one counter, in several runs in a row, against the first run. Their cost must
//!   not grow with the number of earlier transactions.
//! - `bank` with many accounts, and so a long scan for each check of the total, against `bank` with few accounts.
//! - Gets and puts during `flotilla kv export`, against the same load alone.
//!
//! Every round starts a new cluster. Otherwise its baselines would be slowed down by the old versions that the previous
//! round left behind, and the ratios would understate the contention.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use tokio::process::Command;

use crate::args::{Bank, ClusterArgs, Contention as Args, Counter, IsolationArg, RunArgs, TxnArgs};
use crate::cluster::{self, Servers};
use crate::error::{BenchError, ServerError};
use crate::output;
use crate::report::Run;
use crate::report::rounds::{Ratio, median};
use crate::report::saved::{Report, Series, save};
use crate::runner::pace::Load;
use crate::runner::record::OpKind;
use crate::table::{or_dash, table};
use crate::workload::keys::PREFIX;
use crate::workload::kv::{SingleKeys, shared_client};
use crate::workload::{bank, counter};

/// Number of runs in a row in which one client increments the counter.
const COUNTER_RUNS: u32 = 8;
/// Number of clients in the last run of the counter.
const COUNTER_CLIENTS: u32 = 64;
const BANK_CLIENTS: u32 = 32;
/// Number of accounts in the baseline of `bank`.
const FEW_ACCOUNTS: u64 = 100;
/// Number of clients that run gets and puts.
const POINT_CLIENTS: u32 = 8;

/// One case, with a run for each round so far.
struct Case {
    series: Series,
    baseline: Option<&'static str>,
    /// The rows per second of the exports in each round in which one finished.
    export_rates: Vec<f64>,
}

/// Runs the scenario. Returns `false` if a run failed.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let environment = args.timed.local.check_environment(args).await?;
    let mut cases = Vec::new();
    for number in 1..=args.rounds {
        cluster::with_temp_dir(&args.timed.local, async |dir| {
            let servers = args.timed.local.start_loaded(dir, args.keys, args.ranges).await?;
            let mut round = Round { args, number, servers, cases: &mut cases };
            round.counter().await?;
            round.bank().await?;
            round.point_operations().await
        })
        .await?;
    }
    print(&cases, &mut output::tables(args.timed.local.json.as_deref()))?;
    let series = cases.into_iter().map(|case| case.series).collect();
    let report = Report { workload: "contention", environment, series };
    save(args.timed.local.json.as_deref(), &report)?;
    Ok(!report.series.iter().flat_map(|series| &series.runs).any(Run::failed))
}

/// One pass over all cases, on a cluster of its own.
struct Round<'a> {
    args: &'a Args,
    number: u32,
    servers: Servers,
    cases: &'a mut Vec<Case>,
}

impl Round<'_> {
    async fn counter(&mut self) -> Result<(), BenchError> {
        let work = Counter { txn: transactions(true), interactive: true };
        self.wait_until_idle().await?;
        for run in 1..=COUNTER_RUNS {
            let runs = counter::run(&self.options(1), &work).await?;
            self.record(&format!("counter-run-{run}"), (run > 1).then_some("counter-run-1"), runs)?;
        }
        let runs = counter::run(&self.options(COUNTER_CLIENTS), &work).await?;
        self.record("counter-contended", None, runs).map(drop)
    }

    async fn bank(&mut self) -> Result<(), BenchError> {
        // The large bank is last, because later checks of the total would have to skip its deleted accounts.
        for (name, baseline, accounts, lock) in [
            ("bank", None, FEW_ACCOUNTS, false),
            ("bank-locked", Some("bank"), FEW_ACCOUNTS, true),
            ("bank-large", Some("bank"), self.args.accounts, false),
        ] {
            let work = Bank { txn: transactions(lock), accounts, balance: 1_000, random_order: false };
            self.wait_until_idle().await?;
            let runs = bank::run(&self.options(BANK_CLIENTS), &work).await?;
            self.record(name, baseline, runs)?;
        }
        Ok(())
    }

    async fn point_operations(&mut self) -> Result<(), BenchError> {
        let (options, program) = (self.options(POINT_CLIENTS), self.args.timed.local.program()?);
        let (keys, values, load) = (self.args.keys, cluster::values(), Load { clients: POINT_CLIENTS, rate: None });
        let measure = async |seed| {
            shared_client(SingleKeys::uniform(keys, &values, 0.5), &RunArgs { seed, ..options.clone() }, load).await
        };
        self.wait_until_idle().await?;
        self.record("point", None, vec![measure(1).await?])?;

        self.wait_until_idle().await?;
        let (began, mut rate) = (Instant::now(), None);
        let exports = async {
            for finished in 1_u64.. {
                export(&program, &options.cluster).await?;
                rate = Some((finished * keys) as f64 / began.elapsed().as_secs_f64());
            }
            Ok::<_, BenchError>(())
        };
        let run = tokio::select! {
            run = measure(2) => run?,
            Err(error) = exports => return Err(error),
        };
        self.record("point-during-export", Some("point"), vec![run])?.export_rates.extend(rate);
        Ok(())
    }

    /// Returns the options for one run over streams, which are the default of the SDK.
    fn options(&self, clients: u32) -> RunArgs {
        let cluster = ClusterArgs { unary: false, ..self.servers.args() };
        RunArgs { clients: vec![clients], ..self.args.timed.once(cluster, self.number.into()) }
    }

    async fn wait_until_idle(&self) -> Result<(), BenchError> {
        cluster::wait_until_idle(&self.servers.args().server_pids).await
    }

    /// Adds this round's run to the case called `name`. Fails if a node has crashed.
    fn record(&mut self, name: &str, baseline: Option<&'static str>, runs: Vec<Run>) -> Result<&mut Case, BenchError> {
        self.servers.check_alive()?;
        for run in &runs {
            let errors = if run.errors.is_empty() { String::new() } else { format!("; errors: {:?}", run.errors) };
            note!("round {}, {name}: {:.0} ops/s{errors}", self.number, run.operations_per_second);
        }
        let index = self.cases.iter().position(|case| case.series.name == name).unwrap_or_else(|| {
            let series = Series { name: name.to_owned(), runs: Vec::new() };
            self.cases.push(Case { series, baseline, export_rates: Vec::new() });
            self.cases.len() - 1
        });
        self.cases[index].series.runs.extend(runs);
        Ok(&mut self.cases[index])
    }
}

const fn transactions(lock: bool) -> TxnArgs {
    TxnArgs { lock, isolation: IsolationArg::Serializable }
}

/// Exports the loaded keys and discards the output. A process of its own keeps the export from delaying the clients,
/// which may share one thread.
async fn export(program: &Path, cluster: &ClusterArgs) -> Result<(), ServerError> {
    let mut command = Command::new(program);
    command.args(["kv", "export", "-", "--prefix", PREFIX]);
    command.args(["--insecure", "--host", &cluster.host.join(",")]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let failed = |error| ServerError::System("run flotilla kv export".to_owned(), error);
    let output = command.spawn().map_err(failed)?.wait_with_output().await.map_err(failed)?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(std::io::Error::other(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)))))
}

fn print(cases: &[Case], to: &mut impl Write) -> std::io::Result<()> {
    let (mut rows, mut results) = (Vec::new(), Vec::new());
    for Case { series: Series { name, runs }, baseline, export_rates } in cases {
        let middle = |of: fn(&Run) -> f64, digits| or_dash(median(runs.iter().map(of).collect()), digits);
        let (rate, p50) = (middle(|run| run.operations_per_second, 0), middle(p50_ms, 2));
        let clients = runs.first().map_or(0, |run| run.clients).to_string();
        let errors: u64 = runs.iter().flat_map(|run| run.errors.values()).sum();
        let mut result = format!(
            "result workload=contention ok={} case={name} clients={clients} operations_per_second={rate} p50_ms={p50} \
             errors={errors}",
            !runs.iter().any(Run::failed),
        );
        let mut row = vec![name.clone(), clients, rate, p50];
        if let Some(baseline) = cases.iter().find(|case| Some(case.series.name.as_str()) == *baseline)
            && let Some(ratio) = ratio(runs, &baseline.series.runs)
        {
            result += &format!(" baseline={} ratio={:.2}", baseline.series.name, ratio.median);
            row.extend([baseline.series.name.clone(), ratio.to_string()]);
        }
        if let Some(rate) = median(export_rates.clone()) {
            result += &format!(" export_rows_per_second={rate:.0}");
        }
        rows.push(row);
        results.push(result);
    }
    let header = ["case", "clients", "ops/s", "p50 ms", "baseline", "throughput ratio (min to max)"];
    writeln!(to, "{}\n\n{}", table(&header, rows.into_iter()), results.join("\n"))
}

/// Compares the throughput of two cases round by round.
fn ratio(runs: &[Run], baseline: &[Run]) -> Option<Ratio> {
    let rounds = runs.iter().zip(baseline);
    Ratio::new(rounds.map(|(run, baseline)| run.operations_per_second / baseline.operations_per_second).collect())
}

/// Returns the median latency of the slowest kind of operation, other than the bank's checks.
fn p50_ms(run: &Run) -> f64 {
    let load = run.kinds.iter().filter(|latency| latency.kind != OpKind::Check);
    load.map(|latency| latency.p50_us).max().unwrap_or_default() as f64 / 1e3
}
