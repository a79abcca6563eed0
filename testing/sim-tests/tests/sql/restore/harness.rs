//! A SQL cluster that takes and restores backups through node 1.

use std::time::Duration;

use flotilla_backup::{RestoreOptions, RestoreTarget, TableName};
use flotilla_kv::{Router, ScanRequest};
use flotilla_system::SystemError;
use flotilla_system::jobs::{Control, Job, JobId, JobState};
use flotilla_types::{KeySpan, Row, Timestamp};

use crate::backup::harness::BackupNode;
use crate::backup::peers::TaskNetwork;
use crate::backup::storage::{MemoryStorage, URL};
use crate::sql::harness::{Connection, SqlCluster};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval grows with the time waited, so that a test also sees the short stages at the start of a job.
const POLL_DIVISOR: u32 = 8;
pub(super) const NO_NOTES: [&str; 0] = [];

pub(super) fn table(name: &str, new_name: Option<&str>) -> RestoreTarget {
    RestoreTarget::Table(TableName { name: name.to_owned(), new_name: new_name.map(str::to_owned) })
}

pub(super) struct RestoreCluster {
    pub(super) sql: SqlCluster,
    /// A session on node 2, so its cached descriptors and ids are not those of the jobs.
    session: Connection,
    node: BackupNode,
    storage: MemoryStorage,
    /// Distinguishes the cluster from the one whose backups it reads.
    id: u64,
    pub(super) without_localities: bool,
}

impl RestoreCluster {
    pub(super) fn new() -> Self {
        Self::with_storage(SqlCluster::new(1), 1, MemoryStorage::default())
    }

    /// Returns a new cluster that can read the backups of this one.
    pub(super) fn another(&self) -> Self {
        self.another_on(SqlCluster::new(2))
    }

    /// Like [`Self::another`], on the nodes of `sql`.
    pub(super) fn another_on(&self, sql: SqlCluster) -> Self {
        Self::with_storage(sql, self.id + 1, self.storage.clone())
    }

    fn with_storage(mut sql: SqlCluster, id: u64, storage: MemoryStorage) -> Self {
        let node = BackupNode::new(&sql.cluster, id, 1, sql.engine(1), &storage, TaskNetwork::default());
        node.start(&mut sql.cluster);
        Self { session: sql.connect(2), sql, node, storage, id, without_localities: false }
    }

    /// Replaces the session by one in `database`.
    pub(super) fn connect(&mut self, database: &str) {
        self.session = self.sql.connect_as(2, "root", database).unwrap();
    }

    #[track_caller]
    pub(super) fn run(&mut self, sql: &str) -> Vec<String> {
        self.sql.run(&self.session, sql)
    }

    #[track_caller]
    pub(super) fn error(&mut self, sql: &str) -> &'static str {
        self.sql.error(&self.session, sql)
    }

    /// Returns the time on the session's node.
    pub(super) fn now(&self) -> Timestamp {
        self.sql.cluster.router(self.session.node).unwrap().clock().now().unwrap()
    }

    pub(super) fn router(&self) -> Router {
        self.sql.cluster.router(1).unwrap()
    }

    pub(super) fn deadline(&self) -> Duration {
        self.router().clock().mono() + TIMEOUT
    }

    pub(super) fn scan(&mut self, mut span: KeySpan) -> Vec<Row> {
        let mut rows = Vec::new();
        while span.start < span.end {
            let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
            let (router, deadline) = (self.router(), self.deadline());
            let chunk = self.sql.call(1, async move { router.scan(request, deadline).await }).unwrap();
            rows.extend(chunk.rows);
            span.start = chunk.resume.unwrap_or_else(|| span.end.clone());
        }
        rows
    }

    pub(super) fn control(&mut self, id: JobId, control: Control) {
        let (jobs, deadline) = (self.node.jobs.clone(), self.deadline());
        self.sql.call(1, async move { jobs.control(id, control, deadline).await }).unwrap();
    }

    #[track_caller]
    pub(super) fn wait_for(&mut self, id: JobId, condition: impl Fn(&Job) -> bool) -> Job {
        let start = self.sql.cluster.now();
        loop {
            let (jobs, deadline) = (self.node.jobs.clone(), self.deadline());
            let job = self.sql.call(1, async move { jobs.get(id, deadline).await }).unwrap();
            if condition(&job) {
                return job;
            }
            let waited = self.sql.cluster.now() - start;
            assert!(!job.state.is_finished() && waited < TIMEOUT, "{job:?}");
            self.sql.cluster.run_for((waited / POLL_DIVISOR).max(Duration::from_millis(1)));
        }
    }

    pub(super) fn full_backup(&mut self) {
        self.backup(false);
    }

    pub(super) fn incremental_backup(&mut self) {
        self.backup(true);
    }

    fn backup(&mut self, incremental: bool) {
        let (backups, id, deadline) = (self.node.backups.clone(), self.router().request_id().unwrap(), self.deadline());
        let job = self.sql.call(1, async move { backups.create(id, URL, incremental, deadline).await }).unwrap();
        self.wait_for(job.id, |job| job.state == JobState::Succeeded);
    }

    pub(super) fn start_restore(&mut self, target: RestoreTarget, at: Option<Timestamp>) -> Result<JobId, SystemError> {
        let (backups, id, deadline) = (self.node.backups.clone(), self.router().request_id().unwrap(), self.deadline());
        let options = RestoreOptions { as_of: at, without_localities: self.without_localities, follow: None };
        self.sql.call(1, async move { Ok(backups.restore(id, URL, target, options, deadline).await?.id) })
    }

    /// Runs a restore that must succeed, and returns its notes.
    #[track_caller]
    pub(super) fn restore(&mut self, target: RestoreTarget, at: Option<Timestamp>) -> Vec<String> {
        let id = self.start_restore(target, at).unwrap();
        let job = self.wait_for(id, |job| job.state == JobState::Succeeded);
        job.progress.status.split("; ").skip(1).map(str::to_owned).collect()
    }

    /// Asserts that a restore of the newest backup fails with an error that contains `expected`.
    #[track_caller]
    pub(super) fn assert_rejects(&mut self, target: RestoreTarget, expected: &str) {
        let error = match self.start_restore(target, None) {
            Ok(id) => self.wait_for(id, |job| job.state == JobState::Failed).error.unwrap(),
            Err(error) => error.to_string(),
        };
        assert!(error.contains(expected), "{error}");
    }
}
