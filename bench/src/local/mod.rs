//! Clusters that the harness starts itself, on this machine, with stores in a directory that is removed in the end.

mod servers;
mod wires;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_client::messages::{Range, ReplicaKind};
use flotilla_types::{Key, KeySpan, keys};
use futures::{StreamExt, TryStreamExt, stream};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::signal::unix::{SignalKind, signal};

use crate::Failure;
use crate::args::LocalArgs;
use crate::keys::{Values, key};
use crate::load::{Numbered, load_rows};
use crate::scrape::{cpu_of_all, waits_for_disk};
use crate::target::Target;

pub(crate) use servers::{Ports, ServerError, Servers, free_ports};
use wires::process_at;
pub(crate) use wires::{Mesh, Wire, Wires};

/// Bytes of a value.
pub(crate) const VALUE: u32 = 256;
/// How long an operation may take, retries included.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// Ranges that are cut, or change their leader, at the same time.
const CUTTING: usize = 24;
/// How often a cut is tried that came to nothing, or whose answer was lost.
const CUT_TRIES: u32 = 50;
const PAUSE: Duration = Duration::from_millis(100);
/// When all nodes together use less than this part of a core, they are quiet.
const QUIET: f64 = 0.15;
/// How long to wait for that. Compactions take some seconds, a few times in a whole run.
const QUIET_WITHIN: Duration = Duration::from_secs(30);
/// How long to look each time. Flotilla's compactions wait until no more writes come, and begin up to half a second after the last one.
const LOOK: Duration = Duration::from_millis(750);

/// Works with a directory for stores. Who asks the harness to end ends the work; the clusters that it holds are stopped and their
/// stores removed on the way out.
pub(crate) async fn within<T>(
    args: &LocalArgs,
    work: impl AsyncFnOnce(&Path) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let failed = |what: &str, error| ServerError::System(what.to_owned(), error);
    let hear = |kind| signal(kind).map_err(|error| failed("listen for signals", error));
    let (mut terminated, mut hung_up) = (hear(SignalKind::terminate())?, hear(SignalKind::hangup())?);
    let dir = tempfile::Builder::new().prefix("flotilla-bench-").tempdir_in(&args.stores);
    let dir = dir.map_err(|error| failed("make a directory for the stores", error))?;
    tokio::select! {
        done = work(dir.path()) => done,
        _ = tokio::signal::ctrl_c() => Err(Failure::Interrupted),
        _ = terminated.recv() => Err(Failure::Interrupted),
        _ = hung_up.recv() => Err(Failure::Interrupted),
    }
}

impl LocalArgs {
    /// The program that was built with this one, unless another is named.
    pub(crate) fn program(&self) -> Result<PathBuf, ServerError> {
        let beside = || std::env::current_exe().map(|own| own.with_file_name("flotilla"));
        let program = self.flotilla.clone().map_or_else(beside, Ok);
        program.map_err(|error| ServerError::System("find the program flotilla".to_owned(), error))
    }

    /// Starts three nodes with default settings but for some options, and waits until every range has its replicas.
    pub(crate) async fn start(&self, name: &'static str, dir: &Path, options: &[&str]) -> Result<Servers, Failure> {
        let ports = free_ports()?;
        let peers = ports.iter().map(|node| node.peer.clone()).collect();
        self.start_at(name, dir, options, ports, peers).await
    }

    /// [`LocalArgs::start`], and [`fill`].
    pub(crate) async fn start_filled(&self, dir: &Path, keys: u64, ranges: u64) -> Result<Servers, Failure> {
        eprintln!("starting and loading a cluster");
        let mut servers = self.start("flotilla", dir, &[]).await?;
        fill(&mut servers, &values(), keys, ranges).await?;
        Ok(servers)
    }

    /// [`LocalArgs::start`], with a wire between any two of the nodes.
    pub(crate) async fn start_apart(
        &self,
        name: &'static str,
        dir: &Path,
        options: &[&str],
        mesh: &Mesh,
    ) -> Result<(Servers, Wires), Failure> {
        let (ports, mut wires, mut peers) = (free_ports()?, Wires::default(), Vec::new());
        // Each node's command line says where it listens, and no other's does so.
        let marks: Vec<String> = ports.iter().map(|node| format!("--peer-listen\0{}\0", node.peer)).collect();
        for (called, node) in ports.iter().enumerate() {
            let (marks, mesh) = (marks.clone(), mesh.clone());
            let wire = move |ends| mesh.between(process_at(ends, &marks)?, called);
            peers.push(wires.lead_to(node.peer.clone(), wire).await?);
        }
        Ok((self.start_at(name, dir, options, ports, peers).await?, wires))
    }

    /// Starts nodes that reach each other by the addresses in `peers`.
    async fn start_at(
        &self,
        name: &'static str,
        dir: &Path,
        options: &[&str],
        ports: Vec<Ports>,
        peers: Vec<String>,
    ) -> Result<Servers, Failure> {
        let all = peers.join(",");
        let nodes = ports.iter().zip(&peers).enumerate().map(|(n, (node, peer))| {
            let store = dir.join(format!("{name}-{}", n + 1)).display().to_string();
            let own = ["start", "--insecure", "--store", &store, "--listen", &node.client, "--http", &node.http];
            let peers = ["--peer-listen", &node.peer, "--peer-advertise", peer, "--join", &all];
            // Nodes that each keep the usual part of the same disk free would leave it little.
            let words = own.iter().chain(&peers).chain(&["--disk-reserve", "256MiB"]).chain(options);
            (node.clone(), words.map(|word| (*word).to_owned()).collect())
        });
        let mut servers = Servers::start(name, &self.program()?, nodes, dir)?;
        // The first one waits for the others, and would not say why one has ended.
        for node in &ports {
            servers.until("each node answers", || async { Client::connect([&node.client]).await.is_ok() }).await?;
        }
        Client::connect([&ports[0].client]).await?.init().await?;
        joined(&mut servers).await?;
        let client = Client::open(&servers.args()).await?;
        let replicated = || async {
            let ranges = client.ranges(&KeySpan::ALL, 0).await;
            ranges.is_ok_and(|ranges| ranges.iter().all(|range| voters(range).len() == ports.len()))
        };
        servers.until("every range has all its replicas", replicated).await?;
        Ok(servers)
    }
}

/// What workloads write that have no option for it.
pub(crate) fn values() -> Arc<Values> {
    Arc::new(Values::new(VALUE, &mut StdRng::seed_from_u64(1)))
}

/// Loads a new cluster with so many of the harness's numbered keys, in so many ranges, which the stores lead in turn.
pub(crate) async fn fill(servers: &mut Servers, values: &Arc<Values>, keys: u64, ranges: u64) -> Result<(), Failure> {
    let client = Client::open(&servers.args()).await?;
    cut(&client, keys, 1, ranges).await?;
    load_rows(&client, Arc::new(Numbered(Arc::clone(values))), keys).await?;
    spread(servers).await
}

/// Waits until all nodes that run are live members.
pub(crate) async fn joined(servers: &mut Servers) -> Result<(), Failure> {
    let args = servers.args();
    let client = Client::open(&args).await?;
    let joined =
        || async { client.nodes().await.is_ok_and(|nodes| nodes.iter().filter(|n| n.live).count() == args.host.len()) };
    Ok(servers.until("all nodes are live members", joined).await?)
}

/// Has the stores lead the ranges in turn, and waits until they do. Nothing moves leaders by itself, but a store that was
/// slow for a while may have lost some.
pub(crate) async fn spread(servers: &mut Servers) -> Result<(), Failure> {
    let client = Client::open(&servers.args()).await?;
    let spread = || async {
        let Ok(ranges) = client.ranges(&keys::user_span(), 0).await else { return false };
        let astray = ranges.iter().enumerate().filter_map(|(turn, range)| {
            let wanted = spread_to(turn, range)?;
            (range.leaseholder != Some(wanted)).then_some((range.descriptor.as_ref()?.range_id, wanted))
        });
        let astray: Vec<(u64, u64)> = astray.collect();
        // One that does not move now is asked again.
        let move_all = stream::iter(&astray).for_each_concurrent(CUTTING, async |(range, to)| {
            let _ = client.transfer_leader(*range, *to).await;
        });
        move_all.await;
        astray.is_empty()
    };
    Ok(servers.until("leaders are spread", spread).await?)
}

/// Waits until these processes hardly work, or says that they still do: what writes have left to be done would take its part of the next
/// measurement. A compaction that a disk holds up uses no processor, and is not over.
pub(crate) async fn quiet(nodes: &[u32]) -> Result<(), Failure> {
    let began = Instant::now();
    while began.elapsed() < QUIET_WITHIN {
        let before = cpu_of_all(nodes)?;
        tokio::time::sleep(LOOK).await;
        if cpu_of_all(nodes)? - before < QUIET * LOOK.as_secs_f64() && !nodes.iter().copied().any(waits_for_disk) {
            return Ok(());
        }
    }
    eprintln!("after {QUIET_WITHIN:?} the nodes are still at work");
    Ok(())
}

/// The store that leads the range whose turn it is, once leaders are spread.
pub(crate) fn spread_to(turn: usize, range: &Range) -> Option<u64> {
    let voters = voters(range);
    voters.get(turn % voters.len().max(1)).copied()
}

/// Cuts the ranges of the harness's numbered keys, so that there are `into` instead of `from`, a divisor of it, with equally many
/// keys each.
pub(crate) async fn cut(client: &Client, numbers: u64, from: u64, into: u64) -> Result<(), Failure> {
    let each = into / from;
    let cut_one = |old: u64| async move {
        for new in old * each + 1..(old + 1) * each {
            cut_at(client, &keys::user(&key(numbers * new / into))).await?;
        }
        Ok(())
    };
    stream::iter((0..from).map(cut_one)).buffer_unordered(CUTTING).try_collect().await
}

/// Cuts a range in two, unless it begins there. The first try whose answer is lost, or that meets another change of the range, is not the
/// last.
pub(crate) async fn cut_at(client: &Client, at: &Key) -> Result<(), Failure> {
    for _ in 1..CUT_TRIES {
        if client.split(at).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
    client.split(at).await?;
    Ok(())
}

/// The stores of a range's voters, if it has no others.
fn voters(range: &Range) -> Vec<u64> {
    let replicas = range.descriptor.iter().flat_map(|descriptor| &descriptor.replicas);
    let mut stores: Vec<u64> =
        replicas.filter(|replica| replica.kind() == ReplicaKind::Voter).map(|replica| replica.store_id).collect();
    stores.sort_unstable();
    stores
}
