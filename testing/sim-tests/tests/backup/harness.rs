//! A simulated cluster that takes and restores backups.
//!
//! Stores 1 to 3 hold the ranges and run the jobs. Store 4 is the test's gateway, and so outlives their faults.
//! Store 5 runs nothing unless the test uses it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use bytes::Bytes;
use flotilla_backup::{
    BackupConfig, BackupLocation, BackupServices, Backups, Manifest, PrefixRewrite, RestoreOptions, RestoreTarget,
};
use flotilla_kv::{KvError, ScanRequest, TxnConfig, WatchConfig};
use flotilla_sim::{Cluster, Recorder};
use flotilla_sql_lite::{ConnectOptions, Engine, SqlError};
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{Control, Job, JobId, JobRunner, JobState, Jobs, RunnerConfig};
use flotilla_system::{RangeIds, SystemError};
use flotilla_types::{ClusterId, ConditionalOp, ConditionalTxn, KeySpan, StoreId, Timestamp};

use super::peers::TaskNetwork;
use super::storage::{Fault, MemoryStorage, Operation, URL, is_data};
pub(super) use crate::coordination::harness::{GATEWAY, HOUR, OTHER_GATEWAY, SECOND, Scenario, bytes, key, name};

/// With these sizes, a hundred keys take many files, writes and checkpoints.
pub(crate) const CONFIG: BackupConfig = BackupConfig {
    file_bytes: 400,
    batch_bytes: 200,
    checkpoint_interval: Duration::from_millis(20),
    split_lifetime: Duration::from_secs(10),
    workers: 64,
    metadata_bytes: 4 << 20,
    merged_segments: 3,
    segment_lifetime: Duration::from_secs(10),
    // A range falls asleep only if it gets no request for several seconds.
    protect_interval: Duration::from_secs(12),
};
pub(super) const RUNNER: RunnerConfig = RunnerConfig {
    lease_duration: Duration::from_secs(6),
    poll_interval: Duration::from_millis(500),
    running_max: 4,
    owner_failures_max: u32::MAX,
};
/// A seed that selects a GC TTL of eight seconds.
pub(crate) const SHORT_GC_TTL: u64 = 4;
/// The prefix of the keys that [`BackupCluster::fill`] writes.
pub(super) const DATA: &str = "data/";
/// Part of the error for a restore of a span that is empty in the backup.
pub(super) const NO_KEYS: &str = "the backup has no keys in this span";
const JOB_TIMEOUT: Duration = Duration::from_secs(300);

/// The keys under a prefix, without that prefix, and their values.
pub(super) type Content = BTreeMap<Bytes, Bytes>;

pub(super) fn span(prefix: &str) -> KeySpan {
    KeySpan::prefix(key(prefix))
}

/// Returns the target that restores the keys of [`DATA`] under `prefix`.
pub(super) fn copy_to(prefix: &str) -> RestoreTarget {
    RestoreTarget::RenamedPrefix(PrefixRewrite { from: key(DATA), to: key(prefix) })
}

#[track_caller]
pub(super) fn assert_contains(text: impl ToString, expected: &str) {
    let text = text.to_string();
    assert!(text.contains(expected), "{text:?} lacks {expected:?}");
}

/// The services of one node. They can be used until it crashes.
#[derive(Clone)]
pub(crate) struct BackupNode {
    pub(crate) backups: Backups,
    pub(crate) jobs: Jobs,
    pub(super) events: EventLog,
    pub(super) engine: Engine,
    network: TaskNetwork,
    store: u64,
}

impl BackupNode {
    /// Creates the services of a store that runs `engine`. `cluster_id` distinguishes the clusters of one test.
    pub(crate) fn new(
        cluster: &Cluster,
        cluster_id: u64,
        store: u64,
        engine: Engine,
        storage: &MemoryStorage,
        network: TaskNetwork,
    ) -> Self {
        let router = cluster.router(store).unwrap();
        let (events, _) = EventLog::new(router.clone(), StoreId(store).into());
        let jobs = Jobs::new(router.clone(), events.clone());
        let id: ClusterId = format!("{cluster_id:032x}").parse().unwrap();
        let services = BackupServices {
            storage: storage.provider(store, router.clock()),
            peers: network.peers(store),
            sql: engine.restore_catalog(),
            placement: cluster.placement_handle(store),
        };
        let backups = Backups::new(router, jobs.clone(), events.clone(), id, services, CONFIG);
        Self { backups, jobs, events, engine, network, store }
    }

    pub(super) fn runner(&self, config: RunnerConfig) -> JobRunner {
        let mut runner = JobRunner::new(self.jobs.clone(), config);
        self.backups.register_jobs(&mut runner);
        runner
    }

    /// Runs jobs, the tasks of other nodes and the scheduler until the store crashes.
    pub(crate) fn start(&self, cluster: &mut Cluster) {
        let (runner, backups) = (self.runner(RUNNER), self.backups.clone());
        let server = self.network.server(self.store, self.backups.clone());
        cluster.start(self.store, HOUR, |_, _| async move {
            server.await;
            Ok(())
        });
        cluster.start(self.store, HOUR, |_, _| async move {
            futures::future::select(Box::pin(runner.run()), Box::pin(backups.run_scheduler())).await;
            Ok(())
        });
    }
}

pub(crate) struct BackupCluster {
    scenario: Scenario,
    pub(super) storage: MemoryStorage,
    /// What the requests of this harness name.
    pub(super) location: BackupLocation,
    network: TaskNetwork,
    seed: u64,
    /// The stores that have started their services since their last crash.
    nodes: BTreeMap<u64, BackupNode>,
    copies: u32,
}

/// The cluster.
impl BackupCluster {
    pub(super) fn new(seed: u64) -> Self {
        Self::build(seed, TxnConfig::default(), MemoryStorage::default())
    }

    /// Returns a cluster with a full backup of [`Self::fill`], and the content of that backup.
    pub(super) fn with_backup(count: usize) -> (Self, Content) {
        let mut sim = Self::new(1);
        sim.fill(count, 0);
        sim.full_backup();
        let content = sim.content(DATA);
        (sim, content)
    }

    /// Returns an empty cluster that has the same storage.
    pub(super) fn another(&self) -> Self {
        // Adding a multiple of nine keeps the GC TTL.
        Self::build(self.seed + 900, TxnConfig::default(), self.storage.clone())
    }

    pub(super) fn build(seed: u64, txn: TxnConfig, storage: MemoryStorage) -> Self {
        let watch = WatchConfig { batch_bytes: CONFIG.file_bytes, ..WatchConfig::default() };
        Self::on(Cluster::with_coordination(seed, OTHER_GATEWAY, txn, watch), seed, storage)
    }

    /// Starts the services on `cluster`, which must have five stores.
    pub(super) fn on(cluster: Cluster, seed: u64, storage: MemoryStorage) -> Self {
        let (scenario, network, nodes) = (Scenario::on(cluster), TaskNetwork::default(), BTreeMap::new());
        let mut sim = Self { scenario, storage, location: URL.into(), network, seed, nodes, copies: 0 };
        sim.start_services();
        sim
    }

    fn start_services(&mut self) {
        for store in 1..=OTHER_GATEWAY {
            if self.nodes.contains_key(&store) {
                continue;
            }
            let Some(engine) = self.start_sql(store) else { continue };
            let node = BackupNode::new(self, self.seed, store, engine, &self.storage, self.network.clone());
            if store < GATEWAY {
                node.start(self);
            }
            self.nodes.insert(store, node);
        }
    }

    /// Runs the cluster for `time`, and then starts the services of the stores that have restarted.
    pub(crate) fn advance(&mut self, time: Duration) {
        self.run_for(time);
        self.start_services();
    }

    /// Crashes a store, unless it is down, and restarts it after `down`.
    pub(crate) fn kill(&mut self, store: u64, down: Duration) {
        if self.nodes.remove(&store).is_some() {
            self.crash(store, down);
        }
    }

    /// Forgets the services of all stores, because they have restarted, and starts new ones.
    pub(super) fn restart_services(&mut self) {
        self.nodes.clear();
        self.start_services();
    }

    /// Sets whether stores 1 to 3 run jobs.
    pub(super) fn set_adopting(&self, adopting: bool) {
        self.nodes.range(..GATEWAY).for_each(|(_, node)| node.jobs.set_adopting(adopting));
    }

    /// Returns the SQL engine of a store, unless it is down.
    pub(crate) fn engine(&self, store: u64) -> Option<Engine> {
        self.nodes.get(&store).map(|node| node.engine.clone())
    }

    pub(super) fn node(&self, store: u64) -> BackupNode {
        self.nodes[&store].clone()
    }

    /// Calls [`Scenario::ok`]. Through `DerefMut`, the argument could not borrow `self`.
    #[track_caller]
    pub(crate) fn ok<T, E: Debug>(&mut self, future: impl Future<Output = Result<T, E>>) -> T {
        self.scenario.ok(future)
    }

    /// Runs a request that `call` creates from the gateway's services and a deadline.
    pub(super) fn request<T>(&mut self, call: impl AsyncFnOnce(BackupNode, Duration) -> T) -> T {
        let request = call(self.node(GATEWAY), self.deadline());
        self.run(request)
    }

    /// Splits a range. [`Cluster::split`] would choose range ids that a restore also allocates.
    pub(super) fn split_at(&mut self, name: &str) -> Result<(), KvError> {
        let (router, deadline) = (self.router(), self.now() + 5 * SECOND);
        let right = self.run(RangeIds::default().next(&router, deadline))?;
        self.run(router.split(&key(name), right, deadline)).map(drop)
    }

    /// Merges the range that contains the key `name` with its left neighbour.
    pub(super) fn merge_at(&mut self, name: &str) -> Result<(), KvError> {
        let (router, deadline) = (self.router(), self.now() + 10 * SECOND);
        let boundary = self.run(router.owner(&key(name), deadline))?.span.start;
        self.run(router.merge(&boundary, deadline)).map(drop)
    }

    /// Makes `store` the leader of the range that contains the key `name`.
    pub(super) fn lead(&mut self, name: &str, store: u64) {
        self.wait_until(|sim| {
            let (router, deadline, key) = (sim.router(), sim.deadline(), key(name));
            if sim.leader(&key) != Some(store) {
                // A transfer that fails is repeated.
                let _ = sim.run(router.transfer(&key, StoreId(store), deadline));
            }
            sim.leader(&key) == Some(store)
        });
    }

    /// Returns the owners of all protected timestamps.
    pub(crate) fn protections(&mut self) -> Vec<String> {
        let protections = self.ok(self.router().protections(self.deadline()));
        protections.list.into_iter().map(|protection| protection.owner).collect()
    }

    #[track_caller]
    pub(crate) fn wait_until(&mut self, mut condition: impl FnMut(&mut Self) -> bool) {
        let limit = self.now() + JOB_TIMEOUT;
        while !condition(self) {
            if self.now() > limit {
                let jobs = self.request(async |node, deadline| node.jobs.list(1, deadline).await);
                panic!("the condition never held; the jobs are {jobs:?}");
            }
            self.advance(SECOND / 10);
        }
    }
}

/// Data.
impl BackupCluster {
    /// Writes `count` keys under [`DATA`] in one transaction, and returns its timestamp. Each `round` writes other
    /// values, and deletes another fifth of the keys.
    pub(super) fn fill(&mut self, count: usize, round: usize) -> Timestamp {
        let write = |number: usize| {
            let value = (number % 5 != round % 5).then(|| bytes(&format!("value {number} of round {round}")));
            ConditionalOp::Write(key(&format!("{DATA}{number:03}")), value)
        };
        let txn = ConditionalTxn { success: (0..count).map(write).collect(), ..ConditionalTxn::default() };
        self.ok(self.router().transact(self.id(), &txn, self.deadline())).at
    }

    /// Reads the keys under `prefix` as of `at`, or now if that is `None`.
    pub(super) fn content_at(&mut self, prefix: &str, mut at: Option<Timestamp>) -> Result<Content, KvError> {
        let (router, deadline, prefix_bytes) = (self.router(), self.deadline(), key(prefix).as_bytes().len());
        let (mut rest, mut content) = (span(prefix), Content::new());
        loop {
            let request = ScanRequest { span: rest.clone(), reverse: false, rows_max: 0, bytes_max: 16 << 20, at };
            let chunk = self.run(router.scan(request, deadline))?;
            content.extend(chunk.rows.into_iter().map(|row| (row.key.into_bytes().slice(prefix_bytes..), row.value)));
            let Some(resume) = chunk.resume else { return Ok(content) };
            (rest.start, at) = (resume, Some(chunk.timestamp));
        }
    }

    #[track_caller]
    pub(super) fn content(&mut self, prefix: &str) -> Content {
        self.content_at(prefix, None).unwrap()
    }

    /// Runs SQL as `root`, and returns the rows with spaces between the values. Needs [`flotilla_sim::with_stack`].
    #[track_caller]
    pub(crate) fn sql(&mut self, sql: &str) -> Vec<String> {
        self.try_sql(sql).unwrap()
    }

    /// Works like [`Self::sql`], but returns the error of a statement that fails.
    pub(crate) fn try_sql(&mut self, sql: &str) -> Result<Vec<String>, SqlError> {
        let (user, database) = ("root".to_owned(), "flotilla".to_owned());
        let (engine, mut client) = (self.node(GATEWAY).engine, Recorder::default());
        let mut session = self.ok(engine.connect(ConnectOptions { user, database, ..ConnectOptions::default() }));
        self.run(session.simple_query(sql, &mut client))?;
        Ok(client.rows().iter().map(|row| row.join(" ")).collect())
    }

    /// Returns a prefix that has not been used.
    pub(super) fn new_prefix(&mut self) -> String {
        self.copies += 1;
        format!("copy{}/", self.copies)
    }
}

/// Jobs.
impl BackupCluster {
    pub(super) fn job(&mut self, id: JobId) -> Job {
        self.request(async |node, deadline| node.jobs.get(id, deadline).await).unwrap()
    }

    pub(super) fn control(&mut self, id: JobId, control: Control) -> Result<Job, SystemError> {
        self.request(async |node, deadline| node.jobs.control(id, control, deadline).await)
    }

    #[track_caller]
    pub(super) fn finish(&mut self, id: JobId) -> Job {
        self.wait_until(|sim| sim.job(id).state.is_finished());
        self.job(id)
    }

    #[track_caller]
    pub(super) fn succeed(&mut self, id: JobId) -> Job {
        let job = self.finish(id);
        assert_eq!(job.state, JobState::Succeeded, "{job:?}");
        job
    }

    /// Returns the error of a request, or else that of its job, which must fail and clean up.
    #[track_caller]
    pub(super) fn failure(&mut self, started: Result<JobId, SystemError>) -> String {
        let job = match started {
            Ok(id) => self.finish(id),
            Err(error) => return error.to_string(),
        };
        assert_eq!(job.state, JobState::Failed, "{job:?}");
        let error = job.error.unwrap();
        assert!(!error.contains("the clean-up failed"), "{error}");
        error
    }

    pub(super) fn start_backup(&mut self, incremental: bool) -> Result<JobId, SystemError> {
        let (id, location) = (self.id(), self.location.clone());
        Ok(self.request(async |node, deadline| node.backups.create(id, location, incremental, deadline).await)?.id)
    }

    pub(super) fn start_verify(&mut self, at: Option<Timestamp>) -> Result<JobId, SystemError> {
        let (id, location) = (self.id(), self.location.clone());
        Ok(self.request(async |node, deadline| node.backups.verify(id, location, at, deadline).await)?.id)
    }

    pub(super) fn start_restore(&mut self, target: RestoreTarget, at: Option<Timestamp>) -> Result<JobId, SystemError> {
        let (id, location) = (self.id(), self.location.clone());
        let options = RestoreOptions { as_of: at, ..RestoreOptions::default() };
        Ok(self.request(async |node, until| node.backups.restore(id, location, target, options, until).await)?.id)
    }

    /// Returns the manifests of all backups, oldest first.
    pub(super) fn manifests(&mut self) -> Vec<Manifest> {
        let location = self.location.clone();
        let listed = self.request(async |node, deadline| node.backups.list(location, deadline).await).unwrap();
        listed.0.into_iter().map(|(_, manifest)| manifest.unwrap()).collect()
    }

    #[track_caller]
    pub(super) fn finish_backup(&mut self, job: JobId) -> Manifest {
        self.succeed(job);
        self.manifests().pop().unwrap()
    }

    #[track_caller]
    pub(super) fn full_backup(&mut self) -> Manifest {
        let job = self.start_backup(false).unwrap();
        self.finish_backup(job)
    }

    #[track_caller]
    pub(super) fn incremental_backup(&mut self) -> Manifest {
        let job = self.start_backup(true).unwrap();
        self.finish_backup(job)
    }

    #[track_caller]
    pub(super) fn verify(&mut self, at: Option<Timestamp>) -> Job {
        let job = self.start_verify(at).unwrap();
        self.succeed(job)
    }

    #[track_caller]
    pub(super) fn restore(&mut self, target: RestoreTarget, at: Option<Timestamp>) -> Job {
        let job = self.start_restore(target, at).unwrap();
        self.succeed(job)
    }

    /// Restores the keys of [`DATA`] under a new prefix, and returns them. The backup need not have any.
    #[track_caller]
    pub(super) fn restored(&mut self, at: Option<Timestamp>) -> Content {
        let prefix = self.new_prefix();
        let job = self.start_restore(copy_to(&prefix), at).unwrap();
        if !self.finish(job).error.is_some_and(|error| error.contains(NO_KEYS)) {
            self.succeed(job);
        }
        self.content(&prefix)
    }

    /// Starts to restore all data files under `prefix`, and blocks the storage when half of them have been loaded.
    pub(super) fn restore_half(&mut self, prefix: &str) -> JobId {
        self.restore_partly(prefix, |files| files / 2)
    }

    /// Like [`Self::restore_half`], but `loaded` computes the number of files to load from the number of all files.
    pub(super) fn restore_partly(&mut self, prefix: &str, loaded: fn(usize) -> usize) -> JobId {
        let files = self.storage.files().keys().filter(|path| is_data(path)).count();
        // The job reads each file once to verify it, and once to load it.
        self.storage.inject_after(Operation::Get, files + loaded(files), Fault::Block);
        let job = self.start_restore(copy_to(prefix), None).unwrap();
        self.wait_until(|sim| sim.storage.blocked() > 0 && sim.job(job).progress.status.ends_with("keys written"));
        job
    }

    /// Asserts that a restore to `at` has the same result as a historical scan.
    #[track_caller]
    pub(super) fn assert_restores(&mut self, at: Timestamp) {
        assert_eq!(self.content_at(DATA, Some(at)).unwrap(), self.restored(Some(at)), "at {at}");
    }
}

impl Deref for BackupCluster {
    type Target = Scenario;

    fn deref(&self) -> &Scenario {
        &self.scenario
    }
}

impl DerefMut for BackupCluster {
    fn deref_mut(&mut self) -> &mut Scenario {
        &mut self.scenario
    }
}
