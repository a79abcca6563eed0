//! `flotilla demo`: runs a cluster in three datacenters on this machine, lets it split and balance its data, kills one
//! datacenter under write load, and verifies that every acknowledged write survives.
//!
//! ```text
//!  start ─► load ─► ranges split and spread ─► what-if ─► kill -9 a datacenter ─► elections ─► restart it ─► verify
//! ```
//!
//! Each node is a separate process, so the kill really discards everything that the node held in memory. The demo
//! never splits a range or moves a leader itself.
//!
//! With `--regions`, it instead starts the interactive cluster of [`regions`].

mod children;
mod distribution;
mod regions;
mod workload;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use flotilla_client::{Client, Discovery, Error as ClientError, Options, messages};
use tempfile::TempDir;
use thiserror::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};

use children::{ChildError, Children};
use distribution::Distribution;
use workload::Workload;

/// The size limit of a range. It is small, so that a few megabytes make dozens of ranges.
const RANGE_MAX_SIZE: &str = "256KiB";
/// The number of nodes below which the loss of one would cost the ranges their quorum.
const NODES_TO_SURVIVE: u16 = 3;
/// Timeout of each step of the demo, generous enough for a slow machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Options of `flotilla demo`.
#[derive(Debug, Clone, Args)]
pub struct DemoArgs {
    /// Number of nodes (1 to 9), divided among three datacenters. With fewer than 3, none is killed.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Start nine nodes in three regions with simulated distances and a sample database, and keep them running. Reads
    /// commands that stop, cut off and restore a region from standard input, and exits when that ends.
    #[arg(long, conflicts_with = "nodes")]
    pub regions: bool,
    /// Empty directory for the nodes' data and logs. Default: a temporary directory that is removed on exit.
    #[arg(long, value_name = "DIR")]
    pub store: Option<PathBuf>,
}

/// The reason why the demo failed.
#[derive(Debug, Error)]
pub enum DemoError {
    /// A node process failed.
    #[error(transparent)]
    Child(#[from] ChildError),
    /// A request to the cluster failed.
    #[error("cannot {action}: {source}")]
    Client {
        /// The operation that failed.
        action: &'static str,
        /// The error that the SDK returned.
        source: Box<ClientError>,
    },
    /// A SQL statement failed.
    #[error("cannot create the sample database: {0}")]
    Sql(String),
    /// A step timed out. Holds the condition that the demo was waiting for.
    #[error("timed out after {STEP_TIMEOUT:?} waiting for {0}")]
    Timeout(String),
    /// The `--store` directory is not empty.
    #[error("{} is not empty; pass an empty or new directory to --store", .0.display())]
    NotEmpty(PathBuf),
    /// Acknowledged writes are missing.
    #[error("{0}")]
    Lost(String),
    /// The signal with this number arrived.
    #[error("interrupted by signal {0}")]
    Interrupted(u8),
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    System {
        /// The operation that failed.
        action: &'static str,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

fn failed(action: &'static str) -> impl Fn(ClientError) -> DemoError {
    move |source| DemoError::Client { action, source: Box::new(source) }
}

/// Runs the demo and prints its progress to standard output. Returns success only if no acknowledged write is missing.
/// If a signal interrupts it, it stops the nodes, removes its temporary directory, and returns 128 plus the signal's
/// number.
///
/// # Errors
/// Returns a message for the user if a step fails or a write is missing.
pub async fn run(args: DemoArgs) -> Result<ExitCode, String> {
    let outcome = if args.regions { regions::run(args.store.as_deref()).await } else { run_cluster(&args).await };
    match outcome {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(DemoError::Interrupted(signal)) => Ok(ExitCode::from(128 + signal)),
        Err(error) => Err(error.to_string()),
    }
}

/// Runs `work` with the SQL address of a new cluster of one node, and then removes that with all its files, also after
/// SIGINT or SIGTERM.
pub(crate) async fn with_temporary_node<T>(work: impl AsyncFnOnce(String) -> T) -> Result<T, DemoError> {
    let mut signals = Signals::install()?;
    let (dir, temporary) = data_dir(None)?;
    let locality = children::datacenter(0);
    let mut nodes = Children::start(&dir, vec![locality.to_owned()], None).await?;
    let steps = async {
        init_cluster(&mut nodes, &[]).await?;
        let result = work(nodes.sql_addresses()[0].to_owned()).await;
        nodes.check_all().map(|()| result).map_err(DemoError::from)
    };
    let result = signals.interrupt(steps).await;
    nodes.kill(locality).await?;
    drop(temporary);
    result?
}

/// Prints a line to standard output, on another thread so that a slow reader delays neither the workload nor signals.
/// Ignores write errors such as a closed pipe, so that the demo still finishes and sets its exit code.
async fn print(text: impl Into<String>) {
    let text = text.into();
    let _ = tokio::task::spawn_blocking(move || writeln!(std::io::stdout(), "{text}")).await;
}

/// The handlers of SIGINT and SIGTERM.
struct Signals(Signal, Signal);

impl Signals {
    fn install() -> Result<Self, DemoError> {
        let install = |kind| signal(kind).map_err(|source| DemoError::System { action: "handle signals", source });
        Ok(Self(install(SignalKind::interrupt())?, install(SignalKind::terminate())?))
    }

    /// Runs `work` until it ends or a signal arrives.
    async fn interrupt<T>(&mut self, work: impl Future<Output = T>) -> Result<T, DemoError> {
        tokio::select! {
            result = work => Ok(result),
            _ = self.0.recv() => Err(DemoError::Interrupted(2)),
            _ = self.1.recv() => Err(DemoError::Interrupted(15)),
        }
    }
}

/// What the demo has measured.
struct Verdict {
    acknowledged: usize,
    lost: usize,
    longest_gap: Duration,
}

async fn run_cluster(args: &DemoArgs) -> Result<(), DemoError> {
    let mut signals = Signals::install()?;
    let (dir, temporary) = data_dir(args.store.as_deref())?;
    let localities = (0..args.nodes).map(|n| children::datacenter(n.into()).to_owned()).collect();
    let mut nodes = Children::start(&dir, localities, None).await?;
    let verdict = signals.interrupt(run_steps(args, &dir, &mut nodes)).await.and_then(|verdict| verdict);
    if verdict.as_ref().is_ok_and(|verdict| verdict.lost == 0) {
        // A signal is the normal way to end this step.
        let _ = signals.interrupt(offer_commands(&nodes)).await;
    }
    nodes.stop().await;
    drop(temporary);
    let Verdict { acknowledged, lost, longest_gap } = verdict?;
    let (verified, longest) = (acknowledged - lost, longest_gap.as_millis());
    let result = format!("result acknowledged={acknowledged} verified={verified} lost={lost} longest_gap_ms={longest}");
    signals.interrupt(print(result)).await?;
    if lost > 0 { Err(DemoError::Lost(format!("{lost} acknowledged writes are missing"))) } else { Ok(()) }
}

async fn run_steps(args: &DemoArgs, dir: &Path, nodes: &mut Children) -> Result<Verdict, DemoError> {
    let client = init_cluster(nodes, &[("range.max_size", RANGE_MAX_SIZE)]).await?;
    print(format!(
        "Started {} in {}; data and logs are in {}",
        count(args.nodes.into(), "node"),
        count(usize::from(args.nodes).min(children::DATACENTERS.len()), "datacenter"),
        dir.display()
    ))
    .await;
    print(format!("Web console: {}", nodes.console_url())).await;

    print(format!("Writing {} MiB into one range, which may hold {RANGE_MAX_SIZE}...", workload::LOAD_MIB)).await;
    let workload = Workload::start(&client);
    workload.wait_until_loaded().await?;
    let settled = Distribution::when_settled(&client, nodes).await?;
    print(format!("The cluster has split its data and placed {} ranges by itself:", settled.ranges())).await;
    print(settled.table(&[("replicas", &settled.replicas), ("leaders", &settled.leaders)])).await;
    let mut longest = Duration::ZERO;
    if args.nodes >= NODES_TO_SURVIVE {
        longest = lose_datacenter(nodes, &client, &workload).await?;
    }
    let written = workload.stop().await;
    let acknowledged = written.acknowledged.len();
    print(format!("Stopped writing: {acknowledged} writes acknowledged, {} failed", written.failed)).await;

    let mut lost = 0;
    for address in nodes.client_addresses() {
        lost = lost.max(workload::verify(address, &written.acknowledged).await?);
    }
    print(format!("Read them back through every node: {lost} missing\n")).await;
    Ok(Verdict { acknowledged, lost, longest_gap: longest })
}

/// Initializes the cluster and waits until all nodes have joined and are serving.
async fn init_cluster(nodes: &mut Children, settings: &[(&str, &str)]) -> Result<Client, DemoError> {
    let first = Client::connect([nodes.client_addresses()[0].clone()], Options::insecure())
        .await
        .map_err(failed("connect to the first node"))?;
    let client = Client::connect(nodes.client_addresses().to_vec(), Options::insecure())
        .await
        .map_err(failed("connect to the nodes"))?;
    let count = nodes.client_addresses().len();
    first.init_with(settings).await.map_err(failed("initialize the cluster"))?;
    poll_until("all nodes to join the cluster", || async {
        let live = client.nodes().await.ok()?.iter().filter(|node| node.live).count();
        (live == count).then_some(())
    })
    .await?;
    nodes.wait_all_healthy(STEP_TIMEOUT).await?;
    Ok(client)
}

/// Formats `n` with a noun in the singular or plural.
fn count(n: usize, noun: &str) -> String {
    if n == 1 { format!("1 {noun}") } else { format!("{n} {noun}s") }
}

/// Kills the first datacenter, compares the elections with their prediction, and restarts it. Returns the longest pause
/// of a writer.
async fn lose_datacenter(nodes: &mut Children, client: &Client, workload: &Workload) -> Result<Duration, DemoError> {
    let lost = children::datacenter(0);
    let before = Distribution::read(client).await?;
    let request = messages::WhatIfRequest { losses: vec![lost.to_owned()], ..Default::default() };
    let outcome = client.what_if(request).await.map_err(failed("predict the loss of a datacenter"))?.after;
    let datacenters = outcome.unwrap_or_default().datacenters.into_iter();
    let predicted = datacenters.map(|row| (row.datacenter, row.leaders.map_or(0, |leaders| leaders.count))).collect();

    workload.take_longest_gap();
    let killed = nodes.kill(lost).await?;
    print(format!("Killed {lost} ({}) with SIGKILL, while writes continue...", count(killed, "node"))).await;
    let elected = poll_until("every range to elect a leader", || async {
        Distribution::read(client).await.ok().filter(|now| now.is_led_without(lost))
    })
    .await?;
    workload.wait_for_every_writer().await?;
    let longest = workload.take_longest_gap();
    print(format!(
        "Writes paused for at most {:.1} s. The other datacenters took over its leaders:",
        longest.as_secs_f64()
    ))
    .await;
    print(elected.table(&[
        ("leaders before", &before.leaders),
        ("what-if predicted", &predicted),
        ("leaders now", &elected.leaders),
    ]))
    .await;

    nodes.restart(lost).await?;
    print(format!("Restarted {lost}. It catches up, and gets its share of the leaders back:")).await;
    nodes.wait_all_healthy(STEP_TIMEOUT).await?;
    let restored = Distribution::when_settled(client, nodes).await?;
    print(restored.table(&[("replicas", &restored.replicas), ("leaders", &restored.leaders)])).await;
    Ok(longest)
}

/// Prints example commands. On a terminal, keeps the cluster running until Ctrl-C so that the user can try them.
async fn offer_commands(nodes: &Children) {
    let addresses = nodes.client_addresses().join(",");
    print("To query the cluster while the demo is running:").await;
    print(format!("  export FLOTILLA_INSECURE=true FLOTILLA_HOST={addresses}")).await;
    print("  flotilla placement status").await;
    print(format!("  flotilla placement whatif --lose {}", children::datacenter(0))).await;
    print("  flotilla node ls").await;
    print("  flotilla range ls").await;
    print(format!("  flotilla sql --host {}", nodes.sql_addresses().join(","))).await;
    print(format!("  psql postgresql://root@{}/flotilla", nodes.sql_addresses().join(","))).await;
    print(format!("  curl http://{}/metrics", nodes.http_addresses()[0])).await;
    print(format!("Web console: {}", nodes.console_url())).await;
    if std::io::stdout().is_terminal() {
        print("Press Ctrl-C to stop the cluster.").await;
        std::future::pending::<()>().await;
    }
}

/// Calls `poll` until it returns a value or `STEP_TIMEOUT` expires. `what` describes the awaited condition.
async fn poll_until<T, F, Fut>(what: &str, mut poll: F) -> Result<T, DemoError>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let started = Instant::now();
    loop {
        if let Some(response) = poll().await {
            return Ok(response);
        }
        if started.elapsed() > STEP_TIMEOUT {
            return Err(DemoError::Timeout(what.to_owned()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a client that talks only to the node at `address`.
async fn single_node_client(address: &str) -> Result<Client, DemoError> {
    let mut options = Options::insecure();
    options.discovery = Discovery::Never;
    Client::connect([address.to_owned()], options).await.map_err(failed("connect to a node"))
}

/// Creates the directory for the nodes' data and logs. If none is `given`, also returns the guard that removes it.
fn data_dir(given: Option<&Path>) -> Result<(PathBuf, Option<TempDir>), DemoError> {
    let failed = |source| DemoError::System { action: "create the data directory", source };
    let Some(dir) = given else {
        let temporary = TempDir::with_prefix("flotilla-demo-").map_err(failed)?;
        return Ok((temporary.path().to_owned(), Some(temporary)));
    };
    std::fs::create_dir_all(dir).map_err(failed)?;
    if std::fs::read_dir(dir).map_err(failed)?.next().is_some() {
        return Err(DemoError::NotEmpty(dir.to_owned()));
    }
    Ok((dir.to_owned(), None))
}
