//! Runs one seed.
//!
//! A run has three phases. First, clients execute random operations and transactions while faults are injected and
//! the placement driver and an administrator split, merge and move ranges. A lasting fault, during which the cluster
//! must serve, interrupts this phase. Second, all faults are healed and the cluster must recover. Third, the histories
//! that the clients recorded are checked. The simulation stops at the first failure.

pub(crate) mod final_checks;
mod lasting_faults;
pub(crate) mod liveness;
mod range_changes;
mod read_leases;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_check::{Operation, Outcome};
use flotilla_types::{Isolation, Key, SafetyRule, StoreId, nanoseconds};
use parking_lot::Mutex;
use rand::RngExt;

use self::final_checks::{coordination, etcd, placement, recovery, sql};
use crate::admin::Administrator;
use crate::checks::history::{History, Observation};
use crate::faults::{self, Fault, Profile};
use crate::setup::Setup;
use crate::sql::with_stack;
use crate::workload::coordination::{CoordinationWorkload, POLL_INTERVAL, Phase};
use crate::workload::etcd::{self as etcd_workload, EtcdWorkload};
use crate::workload::kv::{
    Completion, Completions, KEYS, Op, PROTECTED, PastScans, RESOLVED_BY_RETRY, SCAN_MATCHED, SCAN_MATCHED_BEYOND_TTL,
    SCAN_TOO_OLD, draw, key, perform, possible_writes, start_time,
};
use crate::workload::one_shots;
use crate::workload::sql::SqlWorkload;
use crate::workload::transactions::{self, TXN_CLIENTS, TxnStatus};
use crate::world::World;

/// Number of key-value clients. One extra client, with this index, reads all keys at the end.
const CLIENTS: usize = 6;
/// A run of 60 seconds or more is extended until it has completed this many operations and committed `COMMITTED_MIN`
/// transactions. It fails if it never does.
const OPERATIONS_MIN: u64 = 500;
const COMMITTED_MIN: usize = 200;
/// A SQL session tries to commit for at most 60 s, and then to look up the outcome for at most 60 s.
const ISOLATION_TIME_MAX: Duration = Duration::from_secs(130);

/// The seeds that run the SQL workload beside the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum SqlSeeds {
    /// No seed.
    None,
    /// Every fifth seed.
    Some,
    /// Every seed.
    All,
}

impl SqlSeeds {
    const fn contains(self, seed: u64) -> bool {
        match self {
            Self::None => false,
            // Other choices depend on the remainders by 2, 3, 4, 7 and 9.
            Self::Some => seed.is_multiple_of(5),
            Self::All => true,
        }
    }
}

/// The seeds that run the etcd workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum EtcdSeeds {
    /// No seed.
    None,
    /// Every fifth seed.
    Some,
    /// Every seed.
    All,
    /// Every seed, and no other workload runs. This is several times faster.
    Only,
}

impl EtcdSeeds {
    const fn contains(self, seed: u64) -> bool {
        match self {
            Self::None => false,
            Self::Some => seed % 5 == 2,
            Self::All | Self::Only => true,
        }
    }
}

/// Options for one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Duration of the workload in virtual seconds, excluding healing and verification. A run of 60 seconds or more is
    /// extended, up to sixfold, if faults prevented too much of the workload.
    pub seconds: u64,
    /// The number of lasting faults during which liveness is checked. Their time is added to `seconds`.
    pub lasting_faults: u32,
    /// Whether to print every trace line to standard error.
    pub trace: bool,
    /// The seeds that run the SQL workload.
    pub sql: SqlSeeds,
    /// The seeds that run the etcd workload.
    pub etcd: EtcdSeeds,
    /// Whether to inject a bug that the SQL workload must find: requests no longer say that their transaction has
    /// unreplicated locks, so no range reports their loss (docs/design/transactions.md, "Lost locks").
    pub ignore_lost_locks: bool,
    /// Gives the duplicates of coordination requests new ids, as if they had none, to check that the run then fails.
    pub omit_request_ids: bool,
    /// A safety rule to leave out, to check that the run then fails.
    pub omitted_rule: Option<SafetyRule>,
}

/// The result of one run.
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// The seed that was run.
    pub seed: u64,
    /// The violations found. Empty if the run passed.
    pub failures: Vec<String>,
    /// Number of key-value operations in the history whose outcome is known.
    pub operations: u64,
    /// Number of transactions, as (finished, committed).
    pub transactions: (u64, u64),
    /// Total virtual time, including healing and verification.
    pub virtual_time: Duration,
    /// Number of occurrences of each fault and each rare code path, by name.
    pub counts: BTreeMap<&'static str, u64>,
    /// Number of operators that the placement driver completed, by reason. Successor changes are not included.
    pub operators: BTreeMap<&'static str, u64>,
    /// Hash of the trace. The same seed and options always give the same hash.
    pub trace_hash: u64,
    /// The last lines of the trace.
    pub tail: Vec<String>,
    /// The key-value operations that the clients observed.
    pub history: History,
}

/// An action that the run schedules for a later time.
#[derive(Debug, Clone, PartialEq)]
enum Plan {
    /// Starts this client's next key-value operation.
    Client(usize),
    /// Starts this client's next transaction.
    Transact(usize),
    /// Resolves transactions whose outcome is unknown.
    Resolve,
    /// Polls the workload of watches and coordination.
    Coordinate,
    /// Polls the workload of the etcd API.
    Etcd,
    /// Sends a read directly to the holder of a read lease.
    Probe,
    /// Injects a random fault.
    Fault,
    /// Injects a fault that destroys synced data.
    Damage,
    /// Lets the administrator act.
    Administer,
    EndFault(Fault),
    /// Starts a random split, merge, leadership transfer or membership change.
    Change,
}

/// A key-value operation in flight.
struct OpenOp {
    gateway: StoreId,
    /// The gateway's boot count when the operation began. A different count means that the gateway has crashed since.
    boot: u32,
    began: Duration,
    op: Op,
}

/// A transaction in flight, as (gateway, gateway's boot count, index in the transaction log).
type OpenTxn = (StoreId, u32, usize);

/// The state of a run: the simulated cluster, its clients and their histories.
pub(crate) struct Run {
    pub(crate) world: World,
    profile: Profile,
    plans: BTreeMap<u64, Plan>,
    next_plan: u64,
    clients: Vec<Option<OpenOp>>,
    completions: Completions,
    transacting: Vec<Option<OpenTxn>>,
    txns: transactions::Log,
    /// Initial split keys of the transactional workload that have not been used yet.
    split_keys: Vec<Key>,
    /// Results of earlier scans, which clients repeat as historical reads.
    past_scans: PastScans,
    history: History,
    /// Number of key-value operations in the history whose outcome is known.
    operations: u64,
    /// Number of key-value operations started. It makes the written values unique.
    ops_started: u64,
    /// Planned duration of the workload.
    seconds: u64,
    /// `None` if the seed runs no SQL, and after the checks of that workload.
    pub(crate) sql: Option<SqlWorkload>,
    pub(crate) coordination: CoordinationWorkload,
    /// `None` if the seed does not use the etcd API, and after the checks of that workload.
    pub(crate) etcd: Option<EtcdWorkload>,
    is_etcd_only: bool,
    administrator: Administrator,
    /// Once set, no new faults are injected.
    faults_stopped: bool,
    /// Start and end of a period in which the key-value clients are idle, so that ranges fall asleep (quiesce).
    idle_period: (Duration, Duration),
    /// Once set, no new faults, operations or range changes start.
    ending: bool,
}

/// Runs one seed to completion. Violations are returned in [`Report::failures`].
#[must_use]
pub fn run(seed: u64, options: Options) -> Report {
    with_stack(|| run_on_this_thread(seed, options))
}

fn run_on_this_thread(seed: u64, options: Options) -> Report {
    let mut run = Run::new(seed, options);
    let mut planned = Duration::from_secs(options.seconds);
    for _ in 0..options.lasting_faults {
        let share = run.world.random.random_range(0.3..0.9) / f64::from(options.lasting_faults);
        run.run_until(run.world.now() + Duration::from_secs(options.seconds).mul_f64(share));
        if run.world.failures.is_empty() {
            let began = run.world.now();
            run.check_lasting_fault();
            planned += run.world.now() - began;
        }
    }
    run.run_until(planned);
    // If faults prevented too much of the workload, extend the run. After twice the planned duration, stop injecting
    // faults.
    while options.seconds >= 60
        && run.insufficient_progress().is_some()
        && run.world.failures.is_empty()
        && run.world.now() < planned * 6
    {
        let now = run.world.now();
        run.faults_stopped = now >= planned * 2;
        run.run_until(now + Duration::from_secs(5));
    }
    if run.sql.is_some() && options.seconds >= 60 {
        if run.world.random.random_bool(0.5) {
            run.isolate_committing_gateway();
        } else {
            // So far, nearly every error has been near a fault, and has been accepted.
            run.stop_faults();
            run.run_until(run.world.now() + 2 * faults::RECOVERY_TIME);
        }
    }
    run.finish()
}

impl Run {
    fn new(seed: u64, options: Options) -> Self {
        let is_etcd_only = options.etcd == EtcdSeeds::Only;
        let mut setup = Setup::draw(seed, options.sql.contains(seed) && !is_etcd_only);
        setup.hands_over_locks &= !options.ignore_lost_locks;
        setup.omitted_rule = options.omitted_rule;
        let mut world = World::new(seed, &setup);
        world.trace.verbose = options.trace;
        world.ignore_lost_locks = options.ignore_lost_locks;
        let profile = Profile::draw(&mut world.random, setup.sites());
        let administrator = Administrator::new(&mut world.random, profile.sites, profile.damage, setup.has_sql);
        world.duplicate_rate = profile.duplicate_rate;
        let idle_begins = Duration::from_millis(world.random.random_range(10_000..40_000));
        let idle_ms = if world.random.random_bool(0.5) { world.random.random_range(6_000..14_000) } else { 0 };
        let idle_period = (idle_begins, idle_begins + Duration::from_millis(idle_ms));
        let survives_region = setup.has_regions && setup.stores >= 6;
        let sql = setup.has_sql.then(|| SqlWorkload::new(&mut world.random, !profile.excessive_skew, survives_region));
        let etcd = options.etcd.contains(seed).then(|| {
            let config = etcd_workload::draw_config(&mut world.random);
            EtcdWorkload::new(&mut world, config, profile.excessive_skew)
        });
        world.trace.add("seeds with etcd", u64::from(etcd.is_some()));
        world.trace.add("seeds with SQL", u64::from(setup.has_sql));
        world.trace.add("seeds with regions", u64::from(setup.has_regions));
        world.trace.add("seeds with SQL and regions", u64::from(setup.has_sql && setup.has_regions));
        let mut run = Self {
            coordination: CoordinationWorkload::new(&world, profile.excessive_skew, options.omit_request_ids),
            world,
            profile,
            plans: BTreeMap::new(),
            next_plan: 0,
            clients: (0..=CLIENTS).map(|_| None).collect(),
            completions: Arc::new(Mutex::new(Vec::new())),
            transacting: vec![None; TXN_CLIENTS],
            txns: Arc::default(),
            split_keys: if is_etcd_only { Vec::new() } else { transactions::split_keys() },
            past_scans: Arc::default(),
            history: History::default(),
            operations: 0,
            ops_started: 0,
            seconds: options.seconds,
            sql,
            etcd,
            is_etcd_only,
            administrator,
            faults_stopped: false,
            idle_period,
            ending: false,
        };
        if run.etcd.is_some() {
            run.plan(Duration::from_millis(600), Plan::Etcd);
        }
        for client in 0..CLIENTS {
            run.plan(Duration::from_millis(500 + client as u64), Plan::Client(client));
        }
        for client in 0..TXN_CLIENTS {
            run.plan(Duration::from_millis(700 + client as u64), Plan::Transact(client));
        }
        run.plan(Duration::from_secs(2), Plan::Resolve);
        run.plan(Duration::from_millis(800), Plan::Coordinate);
        run.plan(Duration::from_secs(4), Plan::Fault);
        run.plan(Duration::from_millis(900), Plan::Change);
        run.plan(Duration::from_secs(2), Plan::Administer);
        if profile.sites.is_some() {
            run.plan(Duration::from_secs(3), Plan::Probe);
        }
        if profile.damage {
            let when = run.world.random.random_range(5_000..40_000);
            run.plan(Duration::from_millis(when), Plan::Damage);
        }
        run
    }

    /// Returns an error message if too little work has completed for the checks to be meaningful.
    fn insufficient_progress(&self) -> Option<String> {
        let committed = |record: &&transactions::Record| matches!(record.status, TxnStatus::Committed(_));
        let (operations, committed) = (self.operations, self.txns.lock().iter().filter(committed).count());
        (!self.is_etcd_only && (operations < OPERATIONS_MIN || committed < COMMITTED_MIN))
            .then(|| format!("too little progress: {operations} operations and {committed} commits"))
    }

    fn plan(&mut self, after: Duration, plan: Plan) {
        self.next_plan += 1;
        self.plans.insert(self.next_plan, plan);
        self.world.schedule_callback(after, self.next_plan);
    }

    pub(crate) fn run_until(&mut self, limit: Duration) {
        while self.world.failures.is_empty()
            && let Some(due) = self.world.step(limit)
        {
            self.collect_completions();
            if let Some(sql) = &mut self.sql {
                sql.poll(&mut self.world, self.ending, !self.faults_stopped && !self.ending);
            }
            for id in due {
                let Some(plan) = self.plans.remove(&id) else { continue };
                self.execute(plan);
            }
        }
    }

    fn execute(&mut self, plan: Plan) {
        match plan {
            Plan::EndFault(fault) => {
                self.world.revert(&fault);
            }
            Plan::Administer => {
                self.administrator.act(&mut self.world, self.ending);
                self.plan(Duration::from_secs(1), Plan::Administer);
            }
            Plan::Resolve => {
                self.resolve_transactions();
                self.plan(Duration::from_secs(2), Plan::Resolve);
            }
            Plan::Etcd => {
                let Some(etcd) = &mut self.etcd else { return };
                etcd.poll(&mut self.world);
                self.plan(etcd_workload::POLL_INTERVAL, Plan::Etcd);
            }
            Plan::Client(_) | Plan::Transact(_) | Plan::Coordinate if self.is_etcd_only => {}
            Plan::Coordinate => {
                self.coordination.poll(&mut self.world);
                self.plan(POLL_INTERVAL, Plan::Coordinate);
            }
            _ if self.ending => {}
            Plan::Client(client) => self.operate(client),
            Plan::Transact(client) => self.transact(client),
            Plan::Fault if self.faults_stopped => {}
            Plan::Probe => self.probe(),
            Plan::Fault => {
                let (faults, duration) = self.aim_at_read_lease().unwrap_or_else(|| {
                    let stores: Vec<_> = self.world.hosts.keys().copied().collect();
                    let (fault, duration) = faults::draw(&mut self.world.random, self.profile, &stores);
                    (vec![fault], duration)
                });
                for fault in faults {
                    self.world.inject(&fault, duration);
                    self.plan(duration, Plan::EndFault(fault));
                }
                let pause = self.profile.interval.mul_f64(self.world.random.random_range(0.2..2.0));
                self.plan(pause, Plan::Fault);
            }
            Plan::Damage if self.faults_stopped => self.plan(Duration::from_secs(1), Plan::Damage),
            Plan::Damage => {
                let stores: Vec<_> = self.world.hosts.keys().copied().collect();
                let (fault, duration) = faults::draw_damage(&mut self.world.random, &stores);
                self.world.inject(&fault, duration);
                self.plan(duration, Plan::EndFault(fault));
            }
            Plan::Change => {
                self.change_range();
                // Perform the initial splits in quick succession, so that transactions span several ranges from the
                // start.
                let max_pause_ms = if self.split_keys.is_empty() { 3000 } else { 501 };
                let pause = Duration::from_millis(self.world.random.random_range(500..max_pause_ms));
                self.plan(pause, Plan::Change);
            }
        }
    }

    /// Starts a client's next operation on a random running gateway.
    fn operate(&mut self, client: usize) {
        let up = self.world.up();
        if up.is_empty() {
            return self.plan(Duration::from_millis(200), Plan::Client(client));
        }
        let gateway = up[self.world.random.random_range(0..up.len())];
        self.ops_started += 1;
        let op = self.draw();
        let began = self.world.now();
        let Some(node) = self.world.node(gateway) else { return };
        let (completions, past_scans) = (Arc::clone(&self.completions), Arc::clone(&self.past_scans));
        let task = perform(node.router.clone(), client, op.clone(), completions, past_scans);
        let boot = self.world.hosts.get(&gateway).map_or(0, |host| host.disk.boot);
        self.clients[client] = Some(OpenOp { gateway, boot, began, op });
        self.world.executor.spawn(gateway, task);
        self.world.executor.run();
    }

    /// Starts a client's next transaction on a random running gateway.
    fn transact(&mut self, client: usize) {
        let up = self.world.up();
        if up.is_empty() {
            return self.plan(Duration::from_millis(200), Plan::Transact(client));
        }
        let gateway = up[self.world.random.random_range(0..up.len())];
        let (seed, name, strict) = (self.world.random.random(), client as u64, self.all_strict());
        let other = up[self.world.random.random_range(0..up.len())];
        let routers = [gateway, other].map(|store| self.world.node(store).map(|node| node.router.clone()));
        let [Some(router), Some(other)] = routers else { return };
        let boot = self.world.hosts.get(&gateway).map_or(0, |host| host.disk.boot);
        let index = {
            let mut log = self.txns.lock();
            log.push(transactions::new_record(name, self.world.now(), Isolation::Serializable));
            log.len() - 1
        };
        self.transacting[client] = Some((gateway, boot, index));
        let task = transactions::perform(router, other, name, seed, strict, Arc::clone(&self.txns), index);
        self.world.executor.spawn(gateway, task);
        self.world.executor.run();
    }

    /// Schedules the next transaction for each client whose transaction has finished or whose gateway has crashed.
    fn reap_transactions(&mut self) {
        for client in 0..TXN_CLIENTS {
            let Some((gateway, boot, index)) = self.transacting[client] else { continue };
            let open = self.txns.lock()[index].status == TxnStatus::Open;
            if open && !self.is_dead(gateway, boot) {
                continue;
            }
            self.transacting[client] = None;
            if open {
                self.world.trace.count("transactions whose gateway crashed");
                let mut log = self.txns.lock();
                (log[index].status, log[index].ended_at) = (TxnStatus::Unknown, self.world.now());
            } else {
                self.world.trace.hash_event(self.world.time.now(), &[client as u64, index as u64]);
                let (committed, lasted) = {
                    let record = &self.txns.lock()[index];
                    (matches!(record.status, TxnStatus::Committed(_)), record.ended_at.saturating_sub(record.began))
                };
                // Sometimes crash the gateway right after it acknowledged a commit, so that other nodes must finish the
                // asynchronous cleanup. Prefer long transactions, whose heartbeats may still be in flight.
                let probability = if lasted > Duration::from_secs(1) { 0.1 } else { 0.005 };
                if committed && !self.faults_stopped && !self.ending && self.world.random.random_bool(probability) {
                    self.world.trace.count("gateway crashes right after a commit");
                    self.world.crash_and_restart(gateway);
                }
            }
            if self.world.trace.verbose {
                let line = format!("x{client} #{index} via {gateway}: {:?}", self.txns.lock()[index]);
                self.world.note(&line);
            }
            let pause = Duration::from_millis(self.world.random.random_range(1..120));
            self.plan(pause, Plan::Transact(client));
        }
    }

    /// Returns whether all transactions in this run are strictly serializable, so that the checker also verifies
    /// real-time order. That order is not guaranteed if clock skew exceeds the maximum offset.
    fn all_strict(&self) -> bool {
        self.world.seed % 4 == 1 && !self.profile.excessive_skew
    }

    fn is_dead(&self, gateway: StoreId, boot: u32) -> bool {
        let host = self.world.hosts.get(&gateway);
        host.is_none_or(|host| host.node.is_none() || host.disk.boot != boot)
    }

    /// Queries the outcome of up to 16 ambiguous transactions, or at the end of all, each through a random gateway.
    fn resolve_transactions(&mut self) {
        let up = self.world.up();
        let unknown: Vec<usize> = {
            let log = self.txns.lock();
            (0..log.len()).filter(|index| transactions::may_resolve(&log[*index], self.world.now())).collect()
        };
        // The oldest outcomes may never become known. They must not hide later commits from the final checks.
        let limit = if self.ending { usize::MAX } else { 16 };
        for index in unknown.into_iter().take(limit) {
            let Some(gateway) = (!up.is_empty()).then(|| up[self.world.random.random_range(0..up.len())]) else {
                return;
            };
            let Some(router) = self.world.node(gateway).map(|node| node.router.clone()) else { continue };
            self.world.executor.spawn(gateway, transactions::resolve(router, Arc::clone(&self.txns), index));
        }
    }

    fn draw(&mut self) -> Op {
        let past_scans = self.past_scans.lock();
        // Multi-range scans have no guarantees if clock skew exceeds the maximum offset.
        if !past_scans.is_empty() && !self.profile.excessive_skew && self.world.random.random_bool(0.15) {
            let protected: Vec<_> = past_scans.iter().filter(|past| past.protected_until.is_some()).collect();
            return match self.world.random.random_range(0..10) {
                0 => Op::Protect(past_scans[self.world.random.random_range(0..past_scans.len())].clone()),
                1..4 if !protected.is_empty() => {
                    Op::RepeatScan(protected[self.world.random.random_range(0..protected.len())].clone())
                }
                _ => Op::RepeatScan(past_scans[self.world.random.random_range(0..past_scans.len())].clone()),
            };
        }
        let now = self.world.now();
        draw(&mut self.world.random, self.ops_started, now)
    }

    fn collect_completions(&mut self) {
        self.reap_transactions();
        self.fail_orphaned_operations();
        self.world.count_changes();
        let ended: Vec<Completion> = std::mem::take(&mut *self.completions.lock());
        for ended in ended {
            let Some(open) = self.clients[ended.client].take() else { continue };
            if let Some(remark) = ended.remark.as_ref().filter(|remark| remark.starts_with("VIOLATION")) {
                self.world.fail(remark.clone());
            }
            if ended.remark.as_deref() == Some(RESOLVED_BY_RETRY) {
                self.world.trace.count("ambiguous writes resolved by a retry");
            }
            match ended.remark.as_deref() {
                Some(SCAN_MATCHED) => self.world.trace.count("historical scans matched"),
                Some(SCAN_MATCHED_BEYOND_TTL) => self.world.trace.count("historical scans matched beyond the TTL"),
                Some(PROTECTED) => self.world.trace.count("timestamps protected"),
                Some(SCAN_TOO_OLD) => self.world.trace.count("historical scans below the GC threshold"),
                _ => {}
            }
            if self.world.trace.verbose {
                let took = (self.world.now() - open.began).as_secs_f64();
                let line = format!("c{} {:?} via {} ({took:.3} s): {ended:?}", ended.client, open.op, open.gateway);
                self.world.note(&line);
            } else {
                self.world.trace.hash_event(ended.at, &[ended.client as u64, u64::from(ended.known)]);
            }
            self.world.trace.count(match (&ended.observation, ended.known) {
                (Observation::Nothing, _) => "operations left out of the history",
                (Observation::Keys(_), true) => "operations completed",
                (Observation::Keys(_), false) => "operations ambiguous",
            });
            self.record(&open, ended);
        }
    }

    fn record(&mut self, open: &OpenOp, ended: Completion) {
        let client = ended.client;
        if let Observation::Keys(keys) = ended.observation {
            self.operations += u64::from(ended.known);
            let outcome = if ended.known { Outcome::Completed(nanoseconds(ended.at)) } else { Outcome::Unknown };
            // Multi-range scans have no guarantees if clock skew exceeds the maximum offset (docs/design/leases.md,
            // section 1).
            let checked = !(self.profile.excessive_skew && matches!(open.op, Op::Scan(..)));
            for (key, seen) in keys.into_iter().filter(|_| checked) {
                let began = nanoseconds(open.began);
                self.history.push(key, Operation { client: client as u64, began, ended: outcome, seen });
            }
        }
        let mut pause = Duration::from_millis(self.world.random.random_range(1..350));
        let (now, (begins, ends)) = (self.world.now(), self.idle_period);
        if begins <= now && now < ends {
            pause += ends - now;
        }
        self.plan(start_time(now + pause) - now, Plan::Client(client));
    }

    /// Records the in-flight operations of crashed gateways as ambiguous.
    fn fail_orphaned_operations(&mut self) {
        for client in 0..=CLIENTS {
            let dead = self.clients[client].as_ref().is_some_and(|open| {
                self.world
                    .hosts
                    .get(&open.gateway)
                    .is_none_or(|host| host.node.is_none() || host.disk.boot != open.boot)
            });
            if dead && let Some(open) = self.clients[client].take() {
                let (observation, at) = (possible_writes(&open.op), self.world.now());
                self.world.trace.count("operations whose gateway crashed");
                self.record(&open, Completion { client, observation, known: false, at, remark: None });
            }
        }
    }

    /// Ends the workload by isolating a gateway while one of its SQL sessions commits, until that session gives up.
    /// The random faults rarely leave the outcome of a commit unknown.
    fn isolate_committing_gateway(&mut self) {
        // The end of another network fault would also end this partition.
        self.stop_faults();
        let take_committing = |run: &mut Self| run.sql.as_mut()?.take_committing();
        take_committing(self);
        let next_commit = (0..10_000).find_map(|_| {
            self.run_until(self.world.now() + Duration::from_millis(1));
            take_committing(self)
        });
        let Some((client, gateway)) = next_commit else { return };
        let delay = Duration::from_micros(self.world.random.random_range(0..2000));
        self.run_until(self.world.now() + delay);
        self.stop_workloads();
        self.world.inject(&Fault::Partition(vec![gateway]), ISOLATION_TIME_MAX);
        let limit = self.world.now() + ISOLATION_TIME_MAX;
        let is_connected = |sql: &SqlWorkload| sql.connected_clients().contains(&client);
        while self.sql.as_ref().is_some_and(is_connected) && self.world.now() < limit && self.world.failures.is_empty()
        {
            self.run_until(self.world.now() + Duration::from_secs(1));
        }
        // The gateway rejects requests until its pings succeed again, which must happen before the checks.
        self.world.network.heal();
    }

    fn stop_faults(&mut self) {
        for (id, plan) in std::mem::take(&mut self.plans) {
            match plan {
                Plan::EndFault(fault) => self.world.revert(&fault),
                _ => drop(self.plans.insert(id, plan)),
            }
        }
        self.faults_stopped = true;
        self.world.heal();
    }

    fn stop_workloads(&mut self) {
        self.ending = true;
        self.coordination.enter(Phase::CatchingUp);
        if let Some(etcd) = &self.etcd {
            etcd.stop();
        }
    }

    /// Stops the workload, heals the cluster, runs all checks and builds the report.
    fn finish(mut self) -> Report {
        self.stop_workloads();
        if self.world.failures.is_empty() {
            // Give in-flight operations time to finish. Those that do not are recorded as ambiguous.
            self.run_until(self.world.now() + Duration::from_secs(8));
        }
        if self.world.failures.is_empty() {
            self.verify();
        }
        for client in 0..=CLIENTS {
            if let Some(open) = self.clients[client].take() {
                let (observation, at) = (possible_writes(&open.op), self.world.now());
                self.record(&open, Completion { client, observation, known: false, at, remark: None });
            }
        }
        if let Some(message) =
            self.insufficient_progress().filter(|_| self.seconds >= 60 && self.world.failures.is_empty())
        {
            self.world.fail(message);
        }
        for violation in self.history.check() {
            self.world.fail(violation);
        }
        self.world.trace.add("histories undecided", self.history.undecided);
        let log = std::mem::take(&mut *self.txns.lock());
        for (name, count) in one_shots::count(&log) {
            self.world.trace.add(name, count);
        }
        let (violations, committed) = transactions::check(&log, self.all_strict(), self.profile.excessive_skew);
        let ended = log.iter().filter(|record| record.status != TxnStatus::Open).count() as u64;
        violations.into_iter().for_each(|violation| self.world.fail(violation));
        let (asleep, awake) = self.world.invariants.sleep_transitions;
        self.world.trace.add("replicas fell asleep", asleep);
        self.world.trace.add("replicas woke", awake);
        Report {
            seed: self.world.seed,
            failures: std::mem::take(&mut self.world.failures),
            operations: self.operations,
            transactions: (ended, committed),
            virtual_time: self.world.now(),
            trace_hash: self.world.trace.hash(),
            tail: self.world.trace.tail(),
            counts: std::mem::take(&mut self.world.trace.counts),
            operators: std::mem::take(&mut self.world.trace.operators),
            history: self.history,
        }
    }

    /// Heals all faults and checks that the cluster recovers: every range has a leader, every key is readable, the
    /// workloads end cleanly, no locks remain, placement settles, watched ranges sleep, merges end, replicas are
    /// identical, and the meta records are correct.
    fn verify(&mut self) {
        self.world.heal();
        self.fail_orphaned_operations();
        recovery::leaders_elected(self);
        recovery::ranges_cover_all(self);
        if self.is_etcd_only {
            return etcd::workload_ends(self);
        }
        self.read_everything();
        coordination::watchers_catch_up(self);
        etcd::workload_ends(self);
        sql::workload_ends(self);
        recovery::no_lock_left(self);
        coordination::workload_ends(self);
        placement::driver_settles(self);
        // The retries of a transaction whose outcome stays unknown would keep its ranges awake.
        self.plans.retain(|_, plan| *plan != Plan::Resolve);
        coordination::watched_ranges_sleep(self);
        recovery::merges_end(self);
        recovery::replicas_equal(self);
        recovery::records_cover_all(self);
    }

    /// Reads every key once more and adds the reads to the history, so that lost writes are detected.
    fn read_everything(&mut self) {
        for n in 0..KEYS {
            let stays = |store: &StoreId| self.administrator.leaving != Some(*store);
            let Some(gateway) = self.world.up().into_iter().find(stays) else { return };
            let Some(node) = self.world.node(gateway) else { return };
            let (began, op) = (self.world.now(), Op::Get(key(n)));
            let boot = self.world.hosts.get(&gateway).map_or(0, |host| host.disk.boot);
            let (completions, past_scans) = (Arc::clone(&self.completions), Arc::clone(&self.past_scans));
            let task = perform(node.router.clone(), CLIENTS, op.clone(), completions, past_scans);
            self.clients[CLIENTS] = Some(OpenOp { gateway, boot, began, op });
            self.world.executor.spawn(gateway, task);
            let (limit, before) = (began + Duration::from_secs(10), self.operations);
            while self.operations == before && self.world.now() < limit && self.world.failures.is_empty() {
                self.run_until((self.world.now() + Duration::from_millis(20)).min(limit));
            }
            if self.operations == before {
                self.world.fail(format!("{} is still unreadable 10 s after healing", key(n)));
            }
        }
    }
}
