//! Starts, loads and stops the clusters that scenarios run on this machine.
//!
//! [`with_temp_dir`] provides the directory for the stores. [`Servers`] owns the node processes and kills them when it
//! is dropped. [`Proxies`] add latency or partitions between the nodes, and [`stall`] stalls their disks. The placement
//! driver places the leaders, as directed by the policies of [`leaders`]. [`etcd`] and [`postgres`] start those systems
//! for comparison.

pub(crate) mod backup;
pub(crate) mod etcd;
mod leaders;
pub(crate) mod postgres;
mod program;
pub(crate) mod proxy;
mod servers;
pub(crate) mod sql;
mod stall;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_security::authority::{Authority, Existing, Validity};
use flotilla_types::{Key, keys};
use futures::{StreamExt, TryStreamExt, stream};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::args::LocalArgs;
use crate::error::{BenchError, ServerError};
use crate::output;
use crate::runner::machine::Environment;
use crate::runner::scrape::{total_cpu_with_children, waits_for_disk};
use crate::target::Target;
use crate::workload::keys::{ValueGenerator, key};
use crate::workload::load::{NumberedRows, load_rows};

pub(crate) use flotilla_proxy::{Link, Mesh, Proxies};
pub(crate) use leaders::{follow_load, locality, pin_leaders, pinned_node, wait_until_settled};
pub(crate) use program::Program;
use servers::free_ports_with_sql;
pub(crate) use servers::{NODES, Ports, Servers, free_ports};
pub(crate) use stall::DiskStall;

/// Default value size in bytes.
pub(crate) const VALUE_SIZE: u32 = 256;
/// The cluster settings of most scenarios. Ranges do not split by themselves, because results depend on their number.
/// The higher operator rate shortens the setup of thousands of ranges.
const SETTINGS: [(&str, &str); 3] =
    [("range.load_split_threshold", "0"), ("range.max_size", "8GiB"), ("placement.operators_per_second", "1000")];
/// Maximum number of concurrent splits.
const ADMIN_CONCURRENCY: usize = 24;
/// Maximum number of attempts per split.
const SPLIT_ATTEMPTS: u32 = 50;
const INIT_TIMEOUT: Duration = Duration::from_secs(30);
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The nodes count as idle when together they use less than this fraction of one core.
const IDLE_CORES: f64 = 0.15;
/// Maximum time to wait for the nodes to become idle. Compactions take several seconds. An unoptimised build waits only
/// briefly, because its figures are not meaningful anyway.
const IDLE_TIMEOUT: Duration = Duration::from_secs(if cfg!(unoptimised) { 3 } else { 30 });
/// Length of each CPU sample. It must exceed half a second, because Flotilla starts deferred compactions up to that
/// long after the last write.
const IDLE_SAMPLE: Duration = Duration::from_millis(750);

/// Runs `work` with a temporary directory for stores.
///
/// SIGINT, SIGTERM and SIGHUP cancel `work` and return [`BenchError::Interrupted`]. In every case, the clusters that
/// `work` owns are stopped and the directory is removed.
pub(crate) async fn with_temp_dir<T>(
    args: &LocalArgs,
    work: impl AsyncFnOnce(&Path) -> Result<T, BenchError>,
) -> Result<T, BenchError> {
    let failed = |action: &str, error| ServerError::System(action.to_owned(), error);
    let listen = |kind| signal(kind).map_err(|error| failed("install signal handlers", error));
    let (mut terminated, mut hung_up) = (listen(SignalKind::terminate())?, listen(SignalKind::hangup())?);
    let dir = tempfile::Builder::new().prefix("flotilla-bench-").tempdir_in(&args.stores);
    let dir = dir.map_err(|error| failed(&format!("create a directory in {}", args.stores.display()), error))?;
    tokio::select! {
        done = work(dir.path()) => done,
        _ = tokio::signal::ctrl_c() => Err(BenchError::Interrupted),
        _ = terminated.recv() => Err(BenchError::Interrupted),
        _ = hung_up.recv() => Err(BenchError::Interrupted),
    }
}

/// The addresses, certificates and environment variables with which the nodes of a cluster start.
struct Layout {
    ports: Vec<Ports>,
    /// The peer address that each node advertises.
    peers: Vec<String>,
    /// `None` for an insecure cluster.
    certs_dir: Option<PathBuf>,
    environment: Vec<(&'static str, PathBuf)>,
    serves_etcd: bool,
}

impl Layout {
    /// Describes insecure nodes that connect to each other directly.
    fn new(ports: Vec<Ports>) -> Self {
        let peers = ports.iter().map(|node| node.peer.clone()).collect();
        Self { ports, peers, certs_dir: None, environment: Vec::new(), serves_etcd: false }
    }

    /// Starts a proxy for each node, and describes nodes that connect to each other through the links of `mesh`.
    async fn proxied(ports: Vec<Ports>, mesh: &Mesh) -> Result<(Self, Proxies), ServerError> {
        let (mut proxies, direct) = (Proxies::default(), Self::new(ports));
        let peers = proxies.start_mesh(mesh, &direct.peers).await;
        let peers = peers.map_err(|error| ServerError::System("start a proxy for a node".to_owned(), error))?;
        Ok((Self { peers, ..direct }, proxies))
    }
}

impl LocalArgs {
    /// Returns the path of the `flotilla` binary: `--flotilla` if given, and otherwise the one next to this program.
    pub(crate) fn program(&self) -> Result<PathBuf, ServerError> {
        let sibling = || std::env::current_exe().map(|own| own.with_file_name("flotilla"));
        let program = self.flotilla.clone().map_or_else(sibling, Ok);
        program.map_err(|error| ServerError::System("locate the flotilla binary (set --flotilla)".to_owned(), error))
    }

    /// Returns these options with another `flotilla` binary, if one is given.
    pub(crate) fn with_program(&self, program: Option<&PathBuf>) -> Self {
        Self { flotilla: program.or(self.flotilla.as_ref()).cloned(), ..self.clone() }
    }

    /// Returns the environment for the report of a scenario with `options`. Every scenario calls this before it starts
    /// a cluster. Fails if `flotilla` or this program is unoptimised, unless `--allow-unoptimised` is given.
    pub(crate) async fn check_environment(&self, options: &impl Serialize) -> Result<Environment, BenchError> {
        let (mut environment, program) = (Environment::capture(options, Some(&self.stores)).await?, self.program()?);
        if Program::new(&program).output(["--version"], VERSION_TIMEOUT).await?.contains("(unoptimised)") {
            environment.unoptimised.push(program.display().to_string());
        }
        if !environment.unoptimised.is_empty() {
            let programs = environment.unoptimised.join(" and ");
            let problem = format!("an unoptimised build of {programs} gives misleading results");
            if !self.allow_unoptimised {
                let advice = "run `make build` and use the programs in bin/, or pass --allow-unoptimised";
                return Err(BenchError::Usage(format!("{problem}; {advice}")));
            }
            // This goes with the tables, so that a saved copy of them includes it.
            writeln!(output::tables(self.json.as_deref()), "warning: {problem}")?;
        }
        Ok(environment)
    }

    /// Starts three nodes with the extra command-line `options` and waits until the placement driver has settled.
    pub(crate) async fn start(&self, name: &'static str, dir: &Path, options: &[&str]) -> Result<Servers, BenchError> {
        self.launch(name, dir, options, Layout::new(free_ports()?)).await
    }

    /// Starts a cluster like [`LocalArgs::start`], and waits until every node accepts SQL connections.
    pub(crate) async fn start_sql(&self, name: &'static str, dir: &Path) -> Result<Servers, BenchError> {
        self.launch(name, dir, &[], Layout::new(free_ports_with_sql(NODES)?)).await
    }

    /// Starts three nodes with default cluster settings, and waits until each of them serves etcd's API.
    pub(crate) async fn start_with_etcd_port(&self, dir: &Path) -> Result<Servers, BenchError> {
        let layout = Layout { serves_etcd: true, ..Layout::new(free_ports()?) };
        // etcd does not raise the priority of its log writer either.
        let mut servers = self.initialise("flotilla", dir, &["--raft-log-priority", "normal"], layout, &[]).await?;
        etcd::wait_for_leader(&mut servers).await?;
        wait_until_settled(&mut servers).await?;
        Ok(servers)
    }

    /// Starts a cluster like [`LocalArgs::start_sql`] without jemalloc's thread caches. The nodes are slower, but their
    /// counts of allocations are exact.
    pub(crate) async fn start_counting(&self, name: &'static str, dir: &Path) -> Result<Servers, BenchError> {
        let environment = vec![("MALLOC_CONF", "tcache:false".into())];
        self.launch(name, dir, &[], Layout { environment, ..Layout::new(free_ports_with_sql(NODES)?) }).await
    }

    /// Starts a cluster like [`LocalArgs::start`], with TLS. The nodes and the client share one certificate directory.
    pub(crate) async fn start_secure(&self, name: &'static str, dir: &Path) -> Result<Servers, BenchError> {
        let (certs_dir, lifetime) = (dir.join(format!("{name}-certs")), Duration::from_secs(86_400));
        let issue = || {
            let authority = Authority::create(&dir.join(format!("{name}-ca")), lifetime)?;
            authority.issue_node(&certs_dir, &[], Validity::from_now(lifetime), Existing::Fail)?;
            authority.issue_client(&certs_dir, "root", Validity::from_now(lifetime), Existing::Fail)
        };
        issue().map_err(std::io::Error::other)?;
        self.launch(name, dir, &[], Layout { certs_dir: Some(certs_dir), ..Layout::new(free_ports()?) }).await
    }

    /// Starts a cluster like [`LocalArgs::start`] and loads it with [`fill`].
    pub(crate) async fn start_loaded(&self, dir: &Path, keys: u64, ranges: u64) -> Result<Servers, BenchError> {
        note!("starting and loading a cluster");
        let mut servers = self.start("flotilla", dir, &[]).await?;
        fill(&mut servers, &values(), keys, ranges).await?;
        Ok(servers)
    }

    /// Starts a cluster like [`LocalArgs::start`], with all traffic between nodes routed through the links of `mesh`.
    pub(crate) async fn start_proxied(
        &self,
        name: &'static str,
        dir: &Path,
        options: &[&str],
        mesh: &Mesh,
    ) -> Result<(Servers, Proxies), BenchError> {
        let (layout, proxies) = Layout::proxied(free_ports()?, mesh).await?;
        Ok((self.launch(name, dir, options, layout).await?, proxies))
    }

    /// Starts a cluster like [`LocalArgs::start_sql`] whose links `mesh` can cut and whose disks `stall` can stall.
    pub(crate) async fn start_with_faults(
        &self,
        name: &'static str,
        dir: &Path,
        mesh: &Mesh,
        stall: &DiskStall,
    ) -> Result<(Servers, Proxies), BenchError> {
        let (layout, proxies) = Layout::proxied(free_ports_with_sql(NODES)?, mesh).await?;
        Ok((self.launch(name, dir, &[], Layout { environment: stall.environment(), ..layout }).await?, proxies))
    }

    /// Starts `nodes` nodes that serve SQL, with the given cluster settings. All placement is left to the driver.
    pub(crate) async fn start_unplaced(
        &self,
        dir: &Path,
        nodes: usize,
        options: &[&str],
        settings: &[(&str, &str)],
    ) -> Result<Servers, BenchError> {
        let layout = Layout::new(free_ports_with_sql(nodes)?);
        let mut servers = self.initialise("flotilla", dir, options, layout, settings).await?;
        wait_until_settled(&mut servers).await?;
        Ok(servers)
    }

    /// Starts a cluster with [`SETTINGS`], and spreads its leaders.
    async fn launch(
        &self,
        name: &'static str,
        dir: &Path,
        options: &[&str],
        layout: Layout,
    ) -> Result<Servers, BenchError> {
        let mut servers = self.initialise(name, dir, options, layout, &SETTINGS).await?;
        leaders::spread_leaders(&mut servers).await?;
        Ok(servers)
    }

    /// Starts and initialises a cluster.
    async fn initialise(
        &self,
        name: &'static str,
        dir: &Path,
        options: &[&str],
        layout: Layout,
        settings: &[(&str, &str)],
    ) -> Result<Servers, BenchError> {
        let Layout { ports, peers, certs_dir, environment, serves_etcd } = layout;
        let all = peers.join(",");
        let security =
            certs_dir.as_ref().map_or("--insecure".to_owned(), |dir| format!("--certs-dir={}", dir.display()));
        let nodes = ports.iter().zip(&peers).enumerate().map(|(n, (node, peer))| {
            let store = dir.join(format!("{name}-{}", n + 1)).display().to_string();
            let locality = locality(n);
            let own = ["start", &security, "--store", &store, "--listen", &node.client, "--http", &node.http];
            let peers =
                ["--peer-listen", &node.peer, "--peer-advertise", peer, "--join", &all, "--locality", &locality];
            // The nodes share one disk, and three default reserves would take too much of it.
            let words = own.iter().chain(&peers).chain(&["--disk-reserve", "256MiB"]).chain(options);
            let sql = node.sql.iter().map(|address| format!("--sql-listen={address}"));
            let etcd = serves_etcd.then(|| format!("--etcd-listen={}", node.etcd));
            (node.clone(), words.map(|word| (*word).to_owned()).chain(sql).chain(etcd).collect())
        });
        let mut servers = Servers::start(name, Program { environment, ..Program::new(self.program()?) }, nodes, dir)?;
        servers.certs_dir = certs_dir;
        let args = servers.args();
        // Wait for every node before `init`, which would block on a crashed node without reporting its log.
        for node in &ports {
            servers
                .wait_until("every node accepts connections", || async {
                    Client::open_one(&node.client, &args).await.is_ok()
                })
                .await?;
        }
        let assignments: Vec<_> = settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
        if !assignments.is_empty() {
            note!("cluster settings: {}", assignments.join(" "));
        }
        Client::open_one(&ports[0].client, &args).await?.with_timeout(INIT_TIMEOUT).init_with(settings).await?;
        wait_until_serving(&mut servers).await?;
        Ok(servers)
    }
}

/// Returns the value generator for scenarios without a `--value-size` option.
pub(crate) fn values() -> Arc<ValueGenerator> {
    Arc::new(ValueGenerator::new(VALUE_SIZE, &mut StdRng::seed_from_u64(1)))
}

/// Splits a new cluster into `ranges` ranges, loads `keys` keys and waits until the leaders are spread.
pub(crate) async fn fill(
    servers: &mut Servers,
    values: &Arc<ValueGenerator>,
    keys: u64,
    ranges: u64,
) -> Result<(), BenchError> {
    let client = Client::open(&servers.args()).await?;
    split_evenly(&client, keys, 1, ranges).await?;
    load_rows(&client, Arc::new(NumberedRows(Arc::clone(values))), keys).await?;
    wait_until_settled(servers).await
}

/// Waits until all running nodes are live members of the cluster. Each is asked, because a node checks a policy against
/// the members that it has heard of.
pub(crate) async fn wait_until_joined(servers: &mut Servers) -> Result<(), BenchError> {
    let args = servers.args();
    for host in &args.host {
        let all_live = || async {
            let Ok(client) = Client::open_one(host, &args).await else { return false };
            client.nodes().await.is_ok_and(|nodes| nodes.iter().filter(|n| n.live).count() == args.host.len())
        };
        servers.wait_until("all nodes are live members", all_live).await?;
    }
    Ok(())
}

/// Waits like [`wait_until_joined`], and until the nodes that have a SQL port accept connections on it.
pub(crate) async fn wait_until_serving(servers: &mut Servers) -> Result<(), BenchError> {
    wait_until_joined(servers).await?;
    for address in servers.sql_addresses() {
        let accepts = || async { sql::connect("flotilla", &address, sql::DATABASE).await.is_ok() };
        servers.wait_until("every node accepts SQL connections", accepts).await?;
    }
    Ok(())
}

/// Waits until the processes are idle, so that background work from earlier writes does not distort the next
/// measurement. Prints a warning and returns after [`IDLE_TIMEOUT`].
///
/// A process that waits for the disk is not idle: a stalled compaction uses no CPU but has not finished.
pub(crate) async fn wait_until_idle(pids: &[u32]) -> Result<(), BenchError> {
    let began = Instant::now();
    while began.elapsed() < IDLE_TIMEOUT {
        let before = total_cpu_with_children(pids)?;
        tokio::time::sleep(IDLE_SAMPLE).await;
        if total_cpu_with_children(pids)? - before < IDLE_CORES * IDLE_SAMPLE.as_secs_f64()
            && !pids.iter().copied().any(waits_for_disk)
        {
            return Ok(());
        }
    }
    note!("warning: the nodes are still busy after {IDLE_TIMEOUT:?}; measuring anyway");
    Ok(())
}

/// Splits the keys `0..key_count` from `from` equal ranges into `into` equal ranges, a multiple of `from`.
pub(crate) async fn split_evenly(client: &Client, key_count: u64, from: u64, into: u64) -> Result<(), BenchError> {
    assert!(into.is_multiple_of(from), "cannot split {from} ranges evenly into {into}");
    let factor = into / from;
    let split_one = |old: u64| async move {
        for new in old * factor + 1..(old + 1) * factor {
            split_at(client, &keys::user(&key(key_count * new / into))).await?;
        }
        Ok(())
    };
    stream::iter((0..from).map(split_one)).buffer_unordered(ADMIN_CONCURRENCY).try_collect().await
}

/// Splits at `at` unless a range already starts there. Retries on any error, because a response may be lost or the
/// split may conflict with another change to the range.
async fn split_at(client: &Client, at: &Key) -> Result<(), BenchError> {
    for _ in 1..SPLIT_ATTEMPTS {
        if client.split(at).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    client.split(at).await?;
    Ok(())
}
