//! `flotilla-bench failover`: measures how long clients cannot write after a node is killed, suspended or partitioned,
//! or transfers its leadership. Also checks that a stalled disk and busy CPUs cause no election.
//!
//! Clients of each [`Role`] write continuously, and the result of each is its longest gap between two successful
//! writes. Each node is pinned as the leader of a third of the ranges and of one table, so the placement driver brings
//! the leaders back after every fault. After a transfer it does so at once, so the gap may be either move's.

mod clients;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_types::keys;
use futures::future::{join, try_join_all};
use serde::Serialize;
use tokio::time::{sleep, sleep_until};

use self::clients::{Role, Writer};
use crate::args::{ClusterArgs, Failover as Args, Fault};
use crate::cluster::{self, DiskStall, Mesh, NODES, Program, Servers, sql};
use crate::error::BenchError;
use crate::report::saved::save;
use crate::runner::machine::Environment;
use crate::runner::scrape::MetricsSnapshot;
use crate::table::table;
use crate::target::{Session, Target};

const CLUSTER: &str = "flotilla";
/// How long clients write before the fault. All nodes change to the fast pace of liveness in this time.
const BEFORE_FAULT: Duration = Duration::from_secs(4);
/// A client stops after the first successful write that started this long after the fault.
const AFTER_FAULT: Duration = Duration::from_secs(2);
/// A failed node stays away this long. After a shorter absence it would request longer support, and so change the
/// result of the next run (docs/design/leases.md, 2.12).
const FAILURE_TIME: Duration = Duration::from_secs(4);
const STALL_TIME: Duration = Duration::from_millis(1500);
const BUSY_TIME: Duration = Duration::from_secs(10);
const BUSY_PROCESSES_PER_CORE: usize = 2;
/// The primary key of the row in each table that a transaction on the failing node locks.
const LOCKED_ROW: &str = "00000000-0000-0000-0000-000000000000";

impl Fault {
    const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Cut => "cut",
            Self::Transfer => "transfer",
            Self::Stall => "stall",
            Self::Cpu => "cpu",
        }
    }

    const fn fails_node(self) -> bool {
        matches!(self, Self::Kill | Self::Pause | Self::Cut)
    }

    const fn must_cause_no_election(self) -> bool {
        matches!(self, Self::Stall | Self::Cpu)
    }
}

/// The write gaps of the clients of one role under one fault, in milliseconds.
#[derive(Debug, Serialize)]
struct Gaps {
    round_trip_ms: u64,
    fault: Fault,
    client: Role,
    /// The longest gap of each client in each run, in ascending order.
    gaps_ms: Vec<u64>,
    median_ms: u64,
    worst_ms: u64,
}

/// The changes of leader during all runs of a fault that must cause none.
#[derive(Debug, Serialize)]
struct Elections {
    round_trip_ms: u64,
    fault: Fault,
    elections: u64,
}

#[derive(Serialize)]
struct Report {
    workload: &'static str,
    #[serde(flatten)]
    environment: Environment,
    gaps: Vec<Gaps>,
    elections: Vec<Elections>,
}

/// Runs the scenario. Fails if a client cannot write again, and returns false if a stall has caused an election.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let report = cluster::with_temp_dir(&args.local, async |dir| {
        let environment = args.local.check_environment(args).await?;
        let mut report = Report { workload: "failover", environment, gaps: Vec::new(), elections: Vec::new() };
        for round_trip_ms in args.round_trips_ms.iter().copied() {
            let dir = tempfile::tempdir_in(dir)?;
            let mut test_cluster = TestCluster::start(args, dir.path(), round_trip_ms).await?;
            for fault in args.faults.iter().copied() {
                test_cluster.measure(fault, &mut report).await?;
            }
        }
        Ok(report)
    })
    .await?;
    print(&report, &mut crate::output::tables(args.local.json.as_deref()))?;
    save(args.local.json.as_deref(), &report)?;
    Ok(report.elections.iter().all(|counted| counted.elections == 0))
}

/// A cluster whose peer traffic passes through proxies, so that it can be delayed and partitioned.
struct TestCluster<'a> {
    args: &'a Args,
    round_trip_ms: u64,
    servers: Servers,
    mesh: Mesh,
    stall: DiskStall,
    _proxies: cluster::Proxies,
}

impl<'a> TestCluster<'a> {
    async fn start(args: &'a Args, dir: &Path, round_trip_ms: u64) -> Result<Self, BenchError> {
        note!("starting a cluster with round trips of {round_trip_ms} ms");
        let mesh = Mesh::new(NODES, |_, _| Duration::from_millis(round_trip_ms));
        let stall = DiskStall::compile(dir).await?;
        let (servers, proxies) = args.local.start_with_faults(CLUSTER, dir, &mesh, &stall).await?;
        let mut this = Self { args, round_trip_ms, servers, mesh, stall, _proxies: proxies };
        let session = this.connect(0).await?;
        for node in 0..NODES {
            let policy = format!(r#"{{"leaders": {{"pinned": ["{}"]}}}}"#, cluster::locality(node));
            for statement in [
                format!("CREATE TABLE led_by_{node} (id uuid PRIMARY KEY, n int)"),
                format!("INSERT INTO led_by_{node} VALUES ('{LOCKED_ROW}', 0)"),
                format!("ALTER TABLE led_by_{node} SET PLACEMENT POLICY '{policy}'"),
            ] {
                sql::run(CLUSTER, &statement, session.script(&statement)).await?;
            }
        }
        cluster::split_evenly(&Client::open(&this.servers.args()).await?, args.ranges, 1, args.ranges).await?;
        cluster::pin_leaders(&mut this.servers, args.ranges, args.ranges).await?;
        Ok(this)
    }

    async fn connect(&self, node: usize) -> Result<Session, BenchError> {
        Ok(sql::connect(CLUSTER, &self.servers.sql_addresses()[node], sql::DATABASE).await?)
    }

    /// Injects `fault` into each node in turn, and adds the results to `report`.
    async fn measure(&mut self, fault: Fault, report: &mut Report) -> Result<(), BenchError> {
        let (round_trip_ms, runs) = (self.round_trip_ms, self.args.runs);
        let (mut by_role, mut elections) = (BTreeMap::<Role, Vec<u64>>::new(), 0);
        for run in 0..runs {
            cluster::wait_until_serving(&mut self.servers).await?;
            cluster::wait_until_settled(&mut self.servers).await?;
            let before = self.leader_changes().await?;
            let gaps = self.run_once(run as usize % NODES, fault).await?;
            if fault.must_cause_no_election() {
                elections += self.leader_changes().await?.saturating_sub(before);
            }
            let worst = gaps.iter().map(|(_, gap)| *gap).max().unwrap_or_default();
            note!("{round_trip_ms} ms apart, {} {} of {runs}: {worst} ms", fault.name(), run + 1);
            gaps.into_iter().for_each(|(role, gap)| by_role.entry(role).or_default().push(gap));
        }
        for (client, mut gaps_ms) in by_role {
            gaps_ms.sort_unstable();
            let (median_ms, worst_ms) = (gaps_ms[gaps_ms.len() / 2], gaps_ms[gaps_ms.len() - 1]);
            report.gaps.push(Gaps { round_trip_ms, fault, client, gaps_ms, median_ms, worst_ms });
        }
        report.elections.extend(fault.must_cause_no_election().then_some(Elections {
            round_trip_ms,
            fault,
            elections,
        }));
        Ok(())
    }

    async fn leader_changes(&self) -> Result<u64, BenchError> {
        let changes = MetricsSnapshot::take(&self.servers.args()).await?.total("flotilla_leader_changes_total");
        let missing = || BenchError::Check("no node exports flotilla_leader_changes_total".to_owned());
        Ok(changes.ok_or_else(missing)? as u64)
    }

    /// Connects the clients for a fault of `node`.
    async fn writers(&self, node: usize, fault: Fault) -> Result<Vec<(Role, Writer)>, BenchError> {
        // The SDK uses its shared stream by default.
        let cluster = ClusterArgs { unary: false, ..self.servers.args() };
        let others = [(node + 1) % NODES, (node + 2) % NODES];
        let mut writers = Vec::new();
        for (range, other) in (0..self.args.ranges).zip(others.into_iter().cycle()) {
            let leader = cluster::pinned_node(range, self.args.ranges);
            let is_led = leader == node;
            let through = Client::open_one(&cluster.host[if is_led { other } else { leader }], &cluster).await?;
            writers.push((if is_led { Role::Forwarded } else { Role::Unaffected }, Writer::Put(through, range)));
            if is_led {
                writers.push((Role::Sdk, Writer::Put(Client::open(&cluster).await?, range)));
            }
        }
        for other in others.into_iter().filter(|_| fault != Fault::Transfer) {
            let insert = format!("INSERT INTO led_by_{node} VALUES (gen_random_uuid(), 0)");
            writers.push((Role::Sql, Writer::Statement(self.connect(other).await?, insert)));
        }
        if fault.fails_node() {
            let update = format!("UPDATE led_by_{} SET n = 1 WHERE id = '{LOCKED_ROW}'", others[0]);
            writers.push((Role::Locks, Writer::Statement(self.connect(others[0]).await?, update)));
        }
        // The first write prepares the statement, and fills the caches of the client and of its node.
        try_join_all(writers.iter().map(|(_, writer)| writer.write())).await?;
        Ok(writers)
    }

    /// Injects `fault` into `node` while the clients write, and then undoes it. Returns the longest gap of each client,
    /// in milliseconds.
    async fn run_once(&mut self, node: usize, fault: Fault) -> Result<Vec<(Role, u64)>, BenchError> {
        let (writers, holder) = (self.writers(node, fault).await?, self.connect(node).await?);
        if fault.fails_node() {
            let lock = format!("BEGIN; SELECT FROM led_by_{} WHERE id = '{LOCKED_ROW}' FOR UPDATE", (node + 1) % NODES);
            sql::run(CLUSTER, &lock, holder.script(&lock)).await?;
        }
        let began = Instant::now();
        let at = began + BEFORE_FAULT;
        let end = at + AFTER_FAULT + if fault == Fault::Cpu { BUSY_TIME } else { Duration::ZERO };
        // Until the fault, the lock has a live holder.
        let start = |role: &Role| if *role == Role::Locks { at } else { began };
        let writing = writers.iter().map(|(role, writer)| writer.longest_gap(start(role), end));
        let injection = async {
            sleep_until(at.into()).await;
            self.inject(node, fault).await
        };
        let (injected, gaps) = join(injection, try_join_all(writing)).await;
        injected?;
        sleep_until((at + FAILURE_TIME).into()).await;
        match fault {
            Fault::Kill => self.servers.start_node(node)?,
            Fault::Pause => self.servers.pause(node, false)?,
            Fault::Cut => self.mesh.cut(node, false),
            Fault::Transfer | Fault::Stall | Fault::Cpu => {}
        }
        Ok(writers.iter().map(|(role, _)| *role).zip(gaps?).collect())
    }

    async fn inject(&mut self, node: usize, fault: Fault) -> Result<(), BenchError> {
        match fault {
            Fault::Kill => self.servers.kill(node).await?,
            Fault::Pause => self.servers.pause(node, true)?,
            Fault::Cut => self.mesh.cut(node, true),
            Fault::Transfer => self.transfer_from(node).await?,
            Fault::Stall => {
                let pid = self.servers.args().server_pids[node];
                self.stall.block(pid, "").await?;
                sleep(STALL_TIME).await;
                self.stall.unblock(pid).await?;
            }
            Fault::Cpu => {
                let count = std::thread::available_parallelism()?.get() * BUSY_PROCESSES_PER_CORE;
                let spin = |_| Program::new("sh").command().args(["-c", "while :; do :; done"]).spawn();
                // Dropping the processes kills them.
                let _busy = (0..count).map(spin).collect::<Result<Vec<_>, _>>()?;
                sleep(BUSY_TIME).await;
            }
        }
        Ok(())
    }

    /// Transfers the leadership of the ranges of `node` to the other nodes.
    async fn transfer_from(&self, node: usize) -> Result<(), BenchError> {
        let cluster = self.servers.args();
        let client = Client::open(&cluster).await?;
        let (nodes, ranges) = (client.nodes().await?, client.ranges(&keys::user_span(), 0).await?);
        let transferees = nodes.iter().filter(|other| other.address != cluster.host[node]).map(|other| other.node_id);
        let led = (0..).zip(&ranges).filter(|(at, _)| cluster::pinned_node(*at, self.args.ranges) == node);
        let led = led.filter_map(|(_, range)| Some(range.descriptor.as_ref()?.range_id));
        try_join_all(led.zip(transferees.cycle()).map(|(range, to)| client.transfer_leader(range, to))).await?;
        Ok(())
    }
}

fn print(report: &Report, out: &mut impl Write) -> std::io::Result<()> {
    let header = ["round trip ms", "fault", "client", "samples", "median ms", "max ms"];
    let row = |gaps: &Gaps| {
        let names = [gaps.round_trip_ms.to_string(), gaps.fault.name().to_owned(), gaps.client.name().to_owned()];
        let values = [gaps.gaps_ms.len() as u64, gaps.median_ms, gaps.worst_ms];
        names.into_iter().chain(values.map(|value| value.to_string())).collect()
    };
    let rows = table(&header, report.gaps.iter().map(row));
    writeln!(out, "Longest gap between successful writes of a client\n\n{rows}\n")?;
    for Gaps { round_trip_ms, fault, client, gaps_ms, median_ms, worst_ms } in &report.gaps {
        let (fault, client, samples) = (fault.name(), client.name(), gaps_ms.len());
        writeln!(
            out,
            "result workload=failover round_trip_ms={round_trip_ms} fault={fault} client={client} samples={samples} \
             median_ms={median_ms} worst_ms={worst_ms}"
        )?;
    }
    for Elections { round_trip_ms, fault, elections } in &report.elections {
        let fault = fault.name();
        writeln!(out, "result workload=failover round_trip_ms={round_trip_ms} fault={fault} elections={elections}")?;
    }
    Ok(())
}
