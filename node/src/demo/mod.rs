//! `flotilla demo`: runs a cluster on this machine, kills a node under write load, and verifies that every acknowledged
//! write survives.
//!
//! ```text
//!  start N nodes ─► init ─► replicate ─► split ─► write ─► kill -9 one node ─► keep writing ─► restart it ─► verify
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
use workload::{Gap, Work};

/// Minimum number of acknowledged writes before the kill. At least `WRITES_AFTER` more are made in total.
const WRITES_BEFORE: usize = 600;
const WRITES_AFTER: usize = 1200;
/// Number of ranges that the workload writes to.
const RANGES: usize = 6;
/// Timeout of each step of the demo, generous enough for a slow machine.
const STEP: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(100);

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
    #[error("{doing}: {source}")]
    Client {
        /// The operation that failed.
        doing: &'static str,
        /// The error that the SDK returned.
        source: Box<ClientError>,
    },
    /// A step timed out. Holds the condition that the demo was waiting for.
    #[error("{STEP:?} passed and still not: {0}")]
    Slow(String),
    /// The `--store` directory is not empty.
    #[error("{} is not empty: the demo wants an empty directory", .0.display())]
    NotEmpty(PathBuf),
    /// Acknowledged writes are missing.
    #[error("{0}")]
    Lost(String),
    /// A file system operation failed.
    #[error("{doing}: {source}")]
    System {
        /// The operation that failed.
        doing: &'static str,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

fn failed(doing: &'static str) -> impl Fn(ClientError) -> DemoError {
    move |source| DemoError::Client { doing, source: Box::new(source) }
}

/// Runs the demo and prints its progress to standard output. Returns success only if no acknowledged write is missing.
pub async fn run(args: DemoArgs) -> ExitCode {
    let mut say = Say;
    match show(&args, &mut say).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints progress to standard output. Ignores write errors such as a closed pipe, so that the demo still finishes and
/// sets its exit code.
struct Say;

impl Say {
    fn line(&mut self, text: impl AsRef<str>) {
        let mut out = std::io::stdout().lock();
        let _ = writeln!(out, "{}", text.as_ref()).and_then(|()| out.flush());
    }
}

async fn show(args: &DemoArgs, say: &mut Say) -> Result<(), DemoError> {
    let place = Place::new(args.store.as_deref())?;
    let mut nodes = Children::start(&place.dir, args.nodes).await?;
    say.line(format!("{} nodes start; stores and logs in {}", args.nodes, place.dir.display()));
    let client = cluster(&mut nodes).await?;
    let voters = if args.nodes >= 3 { 3 } else { 1 };
    replicated(&client, voters).await?;
    split(&client, usize::from(args.nodes)).await?;
    let ranges = ranges(&client).await?;
    say.line(format!("a cluster of {} nodes, {} ranges of {voters} replicas", args.nodes, ranges.len()));

    let work = Work::start(client.clone(), RANGES);
    work.wait_for(WRITES_BEFORE, STEP).await?;
    let gaps = if args.nodes >= 3 { kill_one(&mut nodes, &client, &work, say).await? } else { Vec::new() };
    work.wait_for(WRITES_BEFORE + WRITES_AFTER, STEP).await?;
    let written = work.stop().await;
    say.line(format!("{} writes acknowledged, {} in doubt", written.acknowledged.len(), written.doubtful));

    let mut lost = 0;
    for address in nodes.client_addresses() {
        let missing = workload::verify(address, &written.acknowledged).await?;
        say.line(format!(
            "through {address}: {} of them read back, {missing} missing",
            written.acknowledged.len() - missing
        ));
        lost = lost.max(missing);
    }
    if lost == 0 {
        connect(args, &nodes, say).await;
    }
    nodes.stop().await;
    drop(place);
    let longest = gaps.iter().map(|gap| gap.longest.as_millis()).max().unwrap_or(0);
    let acknowledged = written.acknowledged.len();
    say.line(format!(
        "result acknowledged={acknowledged} verified={} lost={lost} longest_gap_ms={longest}",
        acknowledged - lost
    ));
    if lost > 0 { Err(DemoError::Lost(format!("{lost} acknowledged writes are missing"))) } else { Ok(()) }
}

/// Initializes the cluster and waits until all nodes have joined and are serving.
async fn cluster(nodes: &mut Children) -> Result<Client, DemoError> {
    let first = Client::connect([nodes.client_addresses()[0].clone()]).await.map_err(failed("reach the first node"))?;
    let client = Client::connect(nodes.client_addresses().to_vec()).await.map_err(failed("reach the nodes"))?;
    let count = nodes.client_addresses().len();
    first.init().await.map_err(failed("make a cluster"))?;
    until("all nodes are live members", || async {
        let live = client.nodes().await.ok()?.iter().filter(|node| node.live).count();
        (live == count).then_some(())
    })
    .await?;
    nodes.all_serve(STEP).await?;
    Ok(client)
}

/// Waits until every range has exactly `voters` replicas, all of them voters.
async fn replicated(client: &Client, voters: usize) -> Result<(), DemoError> {
    until("every range has all its replicas", || async {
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
        until("a range is split", || async { client.split(&key).await.ok() }).await?;
    }
    for (n, range) in ranges(client).await?.iter().enumerate() {
        let Some(descriptor) = &range.descriptor else { continue };
        let Some(to) = descriptor.replicas.get(n % nodes.min(descriptor.replicas.len())) else { continue };
        // Balanced leaders only make the output more interesting, so a failed transfer is not an error.
        if let Err(error) = client.transfer_leader(descriptor.range_id, to.store_id).await {
            tracing::info!(range = descriptor.range_id, %error, "its leader stays where it is");
        }
    }
    Ok(())
}

async fn ranges(client: &Client) -> Result<Vec<messages::Range>, DemoError> {
    client.ranges(&keys::user_span(), 0).await.map_err(failed("list the ranges"))
}

/// Kills the node that leads the most user ranges, and restarts it once all ranges accept writes again. Returns each
/// range's write pause.
async fn kill_one(nodes: &mut Children, client: &Client, work: &Work, say: &mut Say) -> Result<Vec<Gap>, DemoError> {
    let led = ranges(client).await?;
    let leads = |node: &usize| led.iter().filter(|range| range.leaseholder == Some(*node as u64 + 1)).count();
    let ids = nodes.node_ids(client).await?;
    let victim = (0..ids.len()).max_by_key(|n| {
        let store = usize::try_from(ids[*n]).unwrap_or(0);
        store.checked_sub(1).map_or(0, |n| leads(&n))
    });
    let victim = victim.unwrap_or(0);
    let before = work.acknowledged();
    let killed_at = Instant::now();
    nodes.kill(victim).await?;
    say.line(format!("node {} killed with SIGKILL after {before} acknowledged writes", ids[victim]));
    work.recovered(killed_at, STEP).await?;
    // Let the remaining nodes run on their own for a while.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let gaps = work.gaps(killed_at);
    nodes.restart(victim).await?;
    nodes.serves(victim, STEP).await?;
    say.line(format!("node {} started again and serves", ids[victim]));
    say.line(format!("{:<10} {:<14} {:>12}   led by the killed node", "range", "from key", "gap"));
    for (gap, range) in gaps.iter().zip(led.iter().skip(led.len().saturating_sub(gaps.len()))) {
        let id = range.descriptor.as_ref().map_or(0, |descriptor| descriptor.range_id);
        let mark = if range.leaseholder == Some(ids[victim]) { "yes" } else { "no" };
        say.line(format!("{:<10} {:<14} {:>9} ms   {mark}", format!("r{id}"), gap.prefix, gap.longest.as_millis()));
    }
    Ok(gaps)
}

/// Prints example commands. On a terminal, keeps the cluster running until Ctrl-C so that the user can try them.
async fn connect(args: &DemoArgs, nodes: &Children, say: &mut Say) {
    let addresses = nodes.client_addresses().join(",");
    say.line(format!("to connect: flotilla kv scan --host {addresses}"));
    say.line(format!("            flotilla node ls --host {addresses}"));
    say.line(format!("            curl http://{}/metrics", nodes.http_addresses()[0]));
    if args.nodes > 0 && std::io::stdout().is_terminal() {
        say.line("the cluster stays up until Ctrl-C");
        let _ = tokio::signal::ctrl_c().await;
    }
}

/// Calls `poll` until it returns a value or `STEP_TIMEOUT` expires. `what` describes the awaited condition.
async fn until<T, F, Fut>(what: &str, mut ask: F) -> Result<T, DemoError>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let started = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return Ok(answer);
        }
        if started.elapsed() > STEP {
            return Err(DemoError::Slow(what.to_owned()));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns a client that talks only to the node at `address`.
async fn only(address: &str) -> Result<Client, DemoError> {
    let mut options = Options::default();
    options.learn_nodes = false;
    Client::connect_with([address.to_owned()], options).await.map_err(failed("reach a node"))
}

/// The directory for the nodes' data and logs. A temporary directory is removed on drop.
struct Place {
    dir: PathBuf,
    temporary: bool,
}

impl Place {
    fn new(given: Option<&Path>) -> Result<Self, DemoError> {
        let temporary = given.is_none();
        let name = format!("flotilla-demo-{}", std::process::id());
        let dir = given.map_or_else(|| std::env::temp_dir().join(name), Path::to_path_buf);
        let failed = |source| DemoError::System { doing: "make the directory of the stores", source };
        std::fs::create_dir_all(&dir).map_err(failed)?;
        if std::fs::read_dir(&dir).map_err(failed)?.next().is_some() {
            return Err(DemoError::NotEmpty(dir));
        }
        Ok(Self { dir, temporary })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.temporary {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
    }
}
