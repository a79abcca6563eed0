//! Starts the cluster and takes it through the phases.
//!
//! ```text
//!  phase starts    fault begins                      fault ends             phase ends
//!       ├── LEAD_IN ────┼── 2/3 of --phase-duration ─────┼────── recovery ──────┤
//! ```
//!
//! A fault that has no effect would produce excellent results. The affected node must therefore lead some of the
//! workload's ranges beforehand. The fault ends only after the nodes' own metrics have shown it and these ranges have
//! new leaders, and the scenario fails if that does not happen.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use flotilla_client::{Client, Options, Readiness, readiness};
use flotilla_types::{KeySpan, keys};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{sleep, sleep_until};

use crate::args::{Adversity as Args, ClusterArgs, Phase};
use crate::cluster::{self, DiskStall, Mesh, NODES, Proxies, Servers, sql};
use crate::error::BenchError;
use crate::runner::scrape::MetricsSnapshot;
use crate::target::Target;

const CLUSTER: &str = "flotilla";
/// Round-trip time between two datacenters, as within one region.
const ROUND_TRIP: Duration = Duration::from_millis(2);
/// Time from the start of a phase to its fault, so that the fault delays no operation of the previous phase.
const LEAD_IN: Duration = Duration::from_secs(1);
/// Number of rows per `INSERT` statement.
const INSERT_ROWS: u64 = 5_000;
const STALLED_NODE: usize = 0;
const HUNG_NODE: usize = 1;
const STARVED_NODE: usize = 2;
const PARTITIONED_NODE: usize = 1;
const KILLED_NODE: usize = 2;
const PEERS_UNREACHABLE: &str = "flotilla_peers_unreachable";
const OUT_OF_SERVICE: &str = "flotilla_store_out_of_service";
/// For how long a starved process runs and is stopped in turn.
const STARVATION: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(280)];

/// A phase that has run.
pub(super) struct FinishedPhase {
    pub(super) phase: Phase,
    /// Start and end, relative to the start of the run.
    pub(super) period: Range<Duration>,
    /// The observations that confirm the fault, as a sentence for the report.
    pub(super) observed: String,
}

/// A cluster whose network, disks and processes can fail.
pub(super) struct TestCluster<'a> {
    args: &'a Args,
    dir: &'a Path,
    servers: Servers,
    /// The addresses of all nodes, including those that are not running.
    nodes: ClusterArgs,
    mesh: Mesh,
    stall: DiskStall,
    _proxies: Proxies,
}

impl<'a> TestCluster<'a> {
    /// Starts the nodes, and loads the keys and the SQL table.
    pub(super) async fn start(args: &'a Args, dir: &'a Path) -> Result<Self, BenchError> {
        note!("starting and loading a cluster");
        let (mesh, stall) = (Mesh::new(NODES, |_, _| ROUND_TRIP), DiskStall::compile(dir).await?);
        let (mut servers, proxies) = args.local.start_with_faults(CLUSTER, dir, &mesh, &stall).await?;
        create_table(&servers.sql_addresses()[0], args.sql_rows).await?;
        cluster::fill(&mut servers, &cluster::values(), args.keys, args.ranges).await?;
        let nodes = servers.args();
        cluster::wait_until_idle(&nodes.server_pids).await?;
        Ok(Self { args, dir, servers, nodes, mesh, stall, _proxies: proxies })
    }

    /// Returns the client addresses of all nodes.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.nodes.host.clone()
    }

    /// Runs the selected phases, the first of which starts at `origin`.
    pub(super) async fn run(&mut self, origin: Instant) -> Result<Vec<FinishedPhase>, BenchError> {
        let (args, mut finished, mut start) = (self.args, Vec::new(), Duration::ZERO);
        for phase in Phase::value_variants().iter().copied().filter(|phase| args.phases.contains(phase)) {
            note!("{:>4} s: {}", start.as_secs(), phase.name());
            sleep(LEAD_IN).await;
            let observed = self.inject(phase, args.phase_duration * 2 / 3).await?;
            sleep_until((origin + start + args.phase_duration).into()).await;
            if phase != Phase::DatacenterLoss {
                self.wait_until_recovered().await?;
            }
            self.servers.check_alive()?;
            let end = origin.elapsed();
            finished.push(FinishedPhase { phase, period: start..end, observed });
            start = end;
        }
        Ok(finished)
    }

    /// Injects the fault of `phase` for at least `duration`, and returns the observations that confirm it.
    async fn inject(&mut self, phase: Phase, duration: Duration) -> Result<String, BenchError> {
        match phase {
            Phase::Baseline => Ok("no fault".to_owned()),
            Phase::BackupIndex => self.back_up_and_build_indexes(duration).await,
            Phase::DiskStall => self.stall_disk(STALLED_NODE, duration).await,
            Phase::FileHang => self.hang_flushes(HUNG_NODE, duration).await,
            Phase::Starvation => self.starve(STARVED_NODE, duration).await,
            Phase::Partition => self.partition(PARTITIONED_NODE, duration).await,
            Phase::RollingRestart => self.restart_all().await,
            Phase::DatacenterLoss => self.kill(KILLED_NODE, duration).await,
        }
    }

    /// Starts a full backup and an index build together, and repeats that until `duration` has passed.
    async fn back_up_and_build_indexes(&self, duration: Duration) -> Result<String, BenchError> {
        let (client, began) = (Client::open(&self.nodes).await?, Instant::now());
        let (mut rounds, mut bytes) = (0, 0);
        while rounds == 0 || began.elapsed() < duration {
            rounds += 1;
            let (destination, index) = (self.dir.join(format!("backup-{rounds}")), format!("orders_{rounds}"));
            let backup = cluster::backup::create(&client, &destination);
            bytes += tokio::try_join!(backup, self.build_index(&client, &index))?.0;
        }
        let (megabytes, rows, seconds) = (bytes as f64 / 1e6, self.args.sql_rows, began.elapsed().as_secs());
        Ok(format!(
            "{rounds} x (full backup + index on {rows} rows) succeeded in {seconds} s; {megabytes:.1} MB of backups"
        ))
    }

    async fn build_index(&self, client: &Client, index: &str) -> Result<(), BenchError> {
        let session = sql::connect(CLUSTER, &self.servers.sql_addresses()[0], sql::DATABASE).await?;
        let statement = format!("CREATE INDEX {index} ON orders (customer)");
        sql::run(CLUSTER, &statement, session.script(&statement)).await?;
        let jobs = client.jobs(10).await?;
        let job = jobs.iter().find(|job| job.description.contains(index));
        let job = job.ok_or_else(|| BenchError::Check(format!("`{statement}` started no job")))?;
        cluster::backup::wait_for_success(client, job.job_id).await
    }

    async fn stall_disk(&mut self, node: usize, duration: Duration) -> Result<String, BenchError> {
        let (pid, leaders) = (self.servers.args().server_pids[node], self.wait_for_leaders(node).await?);
        self.stall.block(pid, "").await?;
        sleep(duration).await;
        // The response also shows that the process is running.
        let (metric, minimum) = ("flotilla_log_stall_seconds", duration.as_secs_f64() / 2.0);
        let seconds = self.wait_for_metric("the node reports its stalled disk", node, metric, minimum).await?;
        self.wait_for_failover(node).await?;
        self.stall.unblock(pid).await?;
        Ok(format!("dc-{} reported a sync pending for {seconds:.0} s; its leaders fell from {leaders} to 0", node + 1))
    }

    async fn hang_flushes(&mut self, node: usize, duration: Duration) -> Result<String, BenchError> {
        let (pid, leaders) = (self.servers.args().server_pids[node], self.wait_for_leaders(node).await?);
        // The workload would take minutes to fill a memtable, but a merge makes each replica's store flush at once.
        let client = Client::open(&self.nodes).await?;
        let unused = KeySpan { start: keys::user(b"\xff1"), end: keys::user(b"\xff2") };
        client.split(&unused.start).await?;
        client.split(&unused.end).await?;
        let left = client.ranges(&unused, 1).await?.pop().and_then(|range| range.descriptor).unwrap_or_default();
        self.stall.block(pid, ".sst").await?;
        // The merge waits for the hung flush, and so its result does not matter.
        let (_, ()) = tokio::join!(tokio::time::timeout(duration, client.merge(left.range_id)), sleep(duration));
        self.wait_for_metric("the node with hung flushes is out of service", node, OUT_OF_SERVICE, 1.0).await?;
        self.wait_for_failover(node).await?;
        self.stall.unblock(pid).await?;
        // A later fault would have no effect on a node that leads only the unused ranges.
        let tail = KeySpan { start: keys::user(b"\xff"), end: keys::user(b"\xff3") };
        let is_merged = || async {
            let ranges = client.ranges(&tail, 0).await.unwrap_or_default();
            if let [first, _, ..] = ranges.as_slice()
                && let Some(descriptor) = &first.descriptor
            {
                // A merge that fails is repeated.
                let _ = client.merge(descriptor.range_id).await;
            }
            ranges.len() == 1
        };
        self.servers.wait_until("the unused ranges are merged into the workload's last", is_merged).await?;
        Ok(format!("dc-{} went out of service with a hung flush; its leaders fell from {leaders} to 0", node + 1))
    }

    async fn starve(&mut self, node: usize, duration: Duration) -> Result<String, BenchError> {
        let (pid, leaders) = (self.servers.args().server_pids[node], self.wait_for_leaders(node).await?);
        let observed = async {
            sleep(duration).await;
            self.wait_for_metric("the starved node is out of service", node, OUT_OF_SERVICE, 1.0).await?;
            self.wait_for_failover(node).await
        };
        tokio::select! {
            result = observed => result?,
            error = stop_periodically(pid) => return Err(error.into()),
        }
        self.servers.pause(node, false)?;
        Ok(format!("dc-{} went out of service as starved; its leaders fell from {leaders} to 0", node + 1))
    }

    async fn partition(&mut self, node: usize, duration: Duration) -> Result<String, BenchError> {
        let leaders = self.wait_for_leaders(node).await?;
        self.mesh.cut(node, true);
        sleep(duration).await;
        let peers = (NODES - 1) as f64;
        self.wait_for_metric("the partitioned node reaches no peer", node, PEERS_UNREACHABLE, peers).await?;
        self.wait_for_failover(node).await?;
        self.mesh.cut(node, false);
        Ok(format!("dc-{} reported {peers} unreachable peers; its leaders fell from {leaders} to 0", node + 1))
    }

    /// Follows the procedure in docs/guides/operations.md, "Stopping and restarting".
    async fn restart_all(&mut self) -> Result<String, BenchError> {
        let mut times = Vec::new();
        for node in 0..NODES {
            let began = Instant::now();
            self.servers.terminate(node).await?;
            self.servers.start_node(node)?;
            self.wait_until_ready(node).await?;
            times.push(format!("{:.1} s", began.elapsed().as_secs_f64()));
        }
        Ok(format!("each node exited with status 0, and was ready again after {}", times.join(", ")))
    }

    async fn kill(&mut self, node: usize, duration: Duration) -> Result<String, BenchError> {
        let leaders = self.wait_for_leaders(node).await?;
        self.servers.kill(node).await?;
        sleep(duration).await;
        self.wait_for_metric("the killed node is unreachable", (node + 1) % NODES, PEERS_UNREACHABLE, 1.0).await?;
        self.wait_for_failover(node).await?;
        Ok(format!("dc-{} was killed and reported unreachable; its leaders fell from {leaders} to 0", node + 1))
    }

    /// Waits until every node is ready and leads some of the workload's ranges. [`STALLED_NODE`] need not lead any,
    /// because the placement driver keeps leaders off a store until its disk has been fast for a minute.
    async fn wait_until_recovered(&mut self) -> Result<(), BenchError> {
        for node in 0..NODES {
            self.wait_until_ready(node).await?;
            if node != STALLED_NODE {
                self.wait_for_leaders(node).await?;
            }
        }
        Ok(())
    }

    async fn wait_until_ready(&mut self, node: usize) -> Result<(), BenchError> {
        let (address, options) = (&self.nodes.host[node], Options::insecure());
        let is_ready = || async { matches!(readiness(address, &options).await, Ok(Readiness::Ready)) };
        Ok(self.servers.wait_until("the node is ready", is_ready).await?)
    }

    /// Waits until `node` leads some of the workload's ranges, and returns their number.
    async fn wait_for_leaders(&mut self, node: usize) -> Result<usize, BenchError> {
        let leaders = || async { count_leaders(&self.nodes, node).await.filter(|leaders| *leaders > 0) };
        Ok(self.servers.wait_for("the node leads a range", leaders).await?)
    }

    async fn wait_for_failover(&mut self, node: usize) -> Result<(), BenchError> {
        let failed_over = || async { count_leaders(&self.nodes, node).await == Some(0) };
        Ok(self.servers.wait_until("the ranges of the failed node have new leaders", failed_over).await?)
    }

    /// Waits until `metric` has reached `minimum` on `node`, and returns its value.
    async fn wait_for_metric(
        &mut self,
        description: &'static str,
        node: usize,
        metric: &str,
        minimum: f64,
    ) -> Result<f64, BenchError> {
        let one = ClusterArgs { http: vec![self.nodes.http[node].clone()], server_pids: vec![], ..self.nodes.clone() };
        let value =
            || async { MetricsSnapshot::take(&one).await.ok()?.total(metric).filter(|value| *value >= minimum) };
        Ok(self.servers.wait_for(description, value).await?)
    }
}

/// Starves the process `pid` until a signal fails. Dropping the future may leave the process stopped.
async fn stop_periodically(pid: u32) -> std::io::Error {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return ErrorKind::InvalidInput.into() };
    loop {
        for (signal, time) in [Signal::CONT, Signal::STOP].into_iter().zip(STARVATION) {
            if let Err(error) = kill_process(pid, signal) {
                return error.into();
            }
            sleep(time).await;
        }
    }
}

/// Returns how many of the workload's ranges `node` leads, according to another node. Returns `None` if that node does
/// not respond or a range has no leader.
async fn count_leaders(nodes: &ClusterArgs, node: usize) -> Option<usize> {
    let client = Client::open_one(&nodes.host[(node + 1) % NODES], nodes).await.ok()?;
    let id = client.nodes().await.ok()?.iter().find(|member| member.address == nodes.host[node])?.node_id;
    let ranges = client.ranges(&keys::user_span(), 0).await.ok()?;
    ranges.iter().map(|range| Some(usize::from(range.leaseholder? == id))).sum()
}

async fn create_table(address: &str, rows: u64) -> Result<(), BenchError> {
    let session = sql::connect(CLUSTER, address, sql::DATABASE).await?;
    let create = "CREATE TABLE orders (id bigint PRIMARY KEY, customer bigint NOT NULL)".to_owned();
    let inserts = (1..=rows).step_by(INSERT_ROWS as usize).map(|first| {
        let last = rows.min(first + INSERT_ROWS - 1);
        format!("INSERT INTO orders SELECT id, id % 1009 FROM generate_series({first}, {last}) id")
    });
    for statement in std::iter::once(create).chain(inserts) {
        sql::run(CLUSTER, &statement, session.script(&statement)).await?;
    }
    Ok(())
}
