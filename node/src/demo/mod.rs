//! `flotilla demo`: runs a cluster on this machine, kills a node under write load, and verifies that every acknowledged
//! write survives.
//!
//! ```text
//!  start nodes ─► init ─► replicate ─► split ─► write ─► kill -9 one node ─► restart it ─► verify
//! ```
//!
//! Each node is a separate process, so the kill really discards everything that the node held in memory.

mod children;
mod workload;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use flotilla_client::{Client, Error as ClientError, Options, messages};
use flotilla_types::{KeySpan, keys};
use thiserror::Error;

use children::{ChildError, Children};
use workload::{Gap, Workload};

/// Number of acknowledged writes before the kill. The workload stops after at least `WRITES_AFTER` more.
const WRITES_BEFORE: usize = 600;
const WRITES_AFTER: usize = 1200;
/// Number of ranges that the workload writes to.
const RANGES: usize = 6;
/// Timeout of each step of the demo, generous enough for a slow machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Options of `flotilla demo`.
#[derive(Debug, Clone, Args)]
pub struct DemoArgs {
    /// Number of nodes (1 to 9). With fewer than 3, no node is killed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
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
    /// A step timed out. Holds the condition that the demo was waiting for.
    #[error("timed out after {STEP_TIMEOUT:?} waiting for {0}")]
    Timeout(String),
    /// The `--store` directory is not empty.
    #[error("{} is not empty; pass an empty or new directory to --store", .0.display())]
    NotEmpty(PathBuf),
    /// Acknowledged writes are missing.
    #[error("{0}")]
    Lost(String),
    /// A file system operation failed.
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
pub async fn run(args: DemoArgs) -> ExitCode {
    let mut printer = Printer;
    match run_steps(&args, &mut printer).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints progress to standard output. Ignores write errors such as a closed pipe, so that the demo still finishes and
/// sets its exit code.
struct Printer;

impl Printer {
    fn line(&mut self, text: impl AsRef<str>) {
        let mut out = std::io::stdout().lock();
        let _ = writeln!(out, "{}", text.as_ref()).and_then(|()| out.flush());
    }
}

async fn run_steps(args: &DemoArgs, printer: &mut Printer) -> Result<(), DemoError> {
    let data_dir = DataDir::new(args.store.as_deref())?;
    let mut nodes = Children::start(&data_dir.dir, args.nodes).await?;
    printer.line(format!(
        "Started {}; data and logs are in {}",
        count(args.nodes.into(), "node"),
        data_dir.dir.display()
    ));
    let client = init_cluster(&mut nodes).await?;
    let voters = if args.nodes >= 3 { 3 } else { 1 };
    wait_replicated(&client, voters).await?;
    split(&client, usize::from(args.nodes)).await?;
    let ranges = ranges(&client).await?;
    printer.line(format!(
        "Initialized the cluster: {} user ranges with {} each",
        ranges.len(),
        count(voters, "replica")
    ));

    printer.line(format!("Writing to {RANGES} ranges..."));
    let workload = Workload::start(client.clone(), RANGES);
    workload.wait_for(WRITES_BEFORE, STEP_TIMEOUT).await?;
    let gaps = if args.nodes >= 3 { kill_one(&mut nodes, &client, &workload, printer).await? } else { Vec::new() };
    workload.wait_for(WRITES_BEFORE + WRITES_AFTER, STEP_TIMEOUT).await?;
    let written = workload.stop().await;
    printer.line(format!(
        "Stopped writing: {} writes acknowledged, {} ambiguous",
        written.acknowledged.len(),
        written.ambiguous
    ));

    let mut lost = 0;
    for address in nodes.client_addresses() {
        let missing = workload::verify(address, &written.acknowledged).await?;
        printer.line(format!(
            "Verified through {address}: {} writes read back, {missing} missing",
            written.acknowledged.len() - missing
        ));
        lost = lost.max(missing);
    }
    if lost == 0 {
        offer_commands(args, &nodes, printer).await;
    }
    nodes.stop().await;
    drop(data_dir);
    let longest = gaps.iter().map(|gap| gap.longest.as_millis()).max().unwrap_or(0);
    let acknowledged = written.acknowledged.len();
    printer.line(format!(
        "result acknowledged={acknowledged} verified={} lost={lost} longest_gap_ms={longest}",
        acknowledged - lost
    ));
    if lost > 0 { Err(DemoError::Lost(format!("{lost} acknowledged writes are missing"))) } else { Ok(()) }
}

/// Initializes the cluster and waits until all nodes have joined and are serving.
async fn init_cluster(nodes: &mut Children) -> Result<Client, DemoError> {
    let first =
        Client::connect([nodes.client_addresses()[0].clone()]).await.map_err(failed("connect to the first node"))?;
    let client = Client::connect(nodes.client_addresses().to_vec()).await.map_err(failed("connect to the nodes"))?;
    let count = nodes.client_addresses().len();
    first.init().await.map_err(failed("initialize the cluster"))?;
    poll_until("all nodes to join the cluster", || async {
        let live = client.nodes().await.ok()?.iter().filter(|node| node.live).count();
        (live == count).then_some(())
    })
    .await?;
    nodes.wait_all_healthy(STEP_TIMEOUT).await?;
    Ok(client)
}

/// Waits until every range has exactly `voters` replicas, all of them voters.
async fn wait_replicated(client: &Client, voters: usize) -> Result<(), DemoError> {
    poll_until("all ranges to be fully replicated", || async {
        let ranges = client.ranges(&KeySpan::ALL, 0).await.ok()?;
        let full = |range: &messages::Range| {
            range.descriptor.as_ref().is_some_and(|descriptor| {
                let votes = |kind| kind == messages::ReplicaKind::Voter;
                descriptor.replicas.len() == voters && descriptor.replicas.iter().all(|replica| votes(replica.kind()))
            })
        };
        ranges.iter().all(full).then_some(())
    })
    .await
}

/// Splits the workload's keys into ranges and spreads their leaders over the nodes.
async fn split(client: &Client, nodes: usize) -> Result<(), DemoError> {
    for range in 0..RANGES {
        let key = keys::user(workload::prefix(range).as_bytes());
        poll_until("a range to split", || async { client.split(&key).await.ok() }).await?;
    }
    for (n, range) in ranges(client).await?.iter().enumerate() {
        let Some(descriptor) = &range.descriptor else { continue };
        let Some(to) = descriptor.replicas.get(n % nodes.min(descriptor.replicas.len())) else { continue };
        // Balanced leaders only make the output more interesting, so a failed transfer is not an error.
        if let Err(error) = client.transfer_leader(descriptor.range_id, to.store_id).await {
            tracing::info!(range = descriptor.range_id, %error, "cannot transfer leadership");
        }
    }
    Ok(())
}

/// Formats `n` with a noun in the singular or plural.
fn count(n: usize, noun: &str) -> String {
    if n == 1 { format!("1 {noun}") } else { format!("{n} {noun}s") }
}

async fn ranges(client: &Client) -> Result<Vec<messages::Range>, DemoError> {
    client.ranges(&keys::user_span(), 0).await.map_err(failed("list the ranges"))
}

/// Kills the node that leads the most user ranges, and restarts it once all ranges accept writes again. Returns each
/// range's write pause.
async fn kill_one(
    nodes: &mut Children,
    client: &Client,
    workload: &Workload,
    printer: &mut Printer,
) -> Result<Vec<Gap>, DemoError> {
    let led = ranges(client).await?;
    let leads = |node: &usize| led.iter().filter(|range| range.leaseholder == Some(*node as u64 + 1)).count();
    let ids = nodes.node_ids(client).await?;
    let victim = (0..ids.len()).max_by_key(|n| {
        let store = usize::try_from(ids[*n]).unwrap_or(0);
        store.checked_sub(1).map_or(0, |n| leads(&n))
    });
    let victim = victim.unwrap_or(0);
    let before = workload.acknowledged();
    let killed_at = Instant::now();
    nodes.kill(victim).await?;
    printer.line(format!("Killed node {} with SIGKILL after {before} acknowledged writes", ids[victim]));
    workload.wait_recovered(killed_at, STEP_TIMEOUT).await?;
    // Let the remaining nodes run on their own for a while.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let gaps = workload.gaps(killed_at);
    nodes.restart(victim).await?;
    nodes.wait_healthy(victim, STEP_TIMEOUT).await?;
    printer.line(format!("All ranges accept writes again; restarted node {}", ids[victim]));
    printer.line("");
    printer.line(format!("  {:<7} {:<10} {:>13}   leader killed", "range", "start key", "longest pause"));
    for (gap, range) in gaps.iter().zip(led.iter().skip(led.len().saturating_sub(gaps.len()))) {
        let id = range.descriptor.as_ref().map_or(0, |descriptor| descriptor.range_id);
        let mark = if range.leaseholder == Some(ids[victim]) { "yes" } else { "no" };
        printer.line(format!(
            "  {:<7} {:<10} {:>10} ms   {mark}",
            format!("r{id}"),
            gap.prefix,
            gap.longest.as_millis()
        ));
    }
    printer.line("");
    Ok(gaps)
}

/// Prints example commands. On a terminal, keeps the cluster running until Ctrl-C so that the user can try them.
async fn offer_commands(args: &DemoArgs, nodes: &Children, printer: &mut Printer) {
    let addresses = nodes.client_addresses().join(",");
    printer.line("To query the cluster while the demo is running:");
    printer.line(format!("  flotilla kv scan --host {addresses}"));
    printer.line(format!("  flotilla node ls --host {addresses}"));
    printer.line(format!("  curl http://{}/metrics", nodes.http_addresses()[0]));
    if args.nodes > 0 && std::io::stdout().is_terminal() {
        printer.line("Press Ctrl-C to stop the cluster.");
        let _ = tokio::signal::ctrl_c().await;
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
    let mut options = Options::default();
    options.discover_nodes = false;
    Client::connect_with([address.to_owned()], options).await.map_err(failed("connect to a node"))
}

/// The directory for the nodes' data and logs. A temporary directory is removed on drop.
struct DataDir {
    dir: PathBuf,
    temporary: bool,
}

impl DataDir {
    fn new(given: Option<&Path>) -> Result<Self, DemoError> {
        let temporary = given.is_none();
        let name = format!("flotilla-demo-{}", std::process::id());
        let dir = given.map_or_else(|| std::env::temp_dir().join(name), Path::to_path_buf);
        let failed = |source| DemoError::System { action: "create the data directory", source };
        std::fs::create_dir_all(&dir).map_err(failed)?;
        if std::fs::read_dir(&dir).map_err(failed)?.next().is_some() {
            return Err(DemoError::NotEmpty(dir));
        }
        Ok(Self { dir, temporary })
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if self.temporary {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
    }
}
