//! The requests of continuous backups and standbys, and a pair of clusters whose clocks advance together.

use std::time::Duration;

use flotilla_backup::{
    LogExtent, PromoteOptions, RestoreOptions, RestoreTarget, ScheduleOptions, Standby, StandbyState, read_standby,
};
use flotilla_kv::{TxnConfig, WatchConfig};
use flotilla_sim::Cluster;
use flotilla_system::SystemError;
use flotilla_system::jobs::{Job, JobId};
use flotilla_system::settings::{self, Assignment};
use flotilla_types::{SafetyRule, Timestamp};

use crate::backup::harness::{BackupCluster, CONFIG, GATEWAY, HOUR, OTHER_GATEWAY, SECOND};
use crate::backup::schedules::{NAME, schedule};
use crate::backup::storage::MemoryStorage;

pub(super) const FORCE: PromoteOptions = PromoteOptions { force: true, as_of: None, latest: false, cancel: false };

pub(crate) fn cluster(rule: Option<SafetyRule>, seed: u64, txn: TxnConfig, storage: MemoryStorage) -> BackupCluster {
    let watch = WatchConfig { batch_bytes: CONFIG.file_bytes, memory_max: 4 << 20, ..WatchConfig::default() };
    BackupCluster::on(Cluster::without_rule(rule, seed, OTHER_GATEWAY, txn, watch), seed, storage)
}

/// Returns a cluster with a long GC TTL.
pub(crate) fn primary(rule: Option<SafetyRule>) -> BackupCluster {
    cluster(rule, 9, TxnConfig::default(), MemoryStorage::default())
}

impl BackupCluster {
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        let (events, assignment) = (self.node(GATEWAY).events, Assignment::set(name, value).unwrap());
        self.ok(settings::set(&self.router(), &events, &[assignment], self.deadline()));
    }

    pub(crate) fn time(&self) -> Timestamp {
        self.router().clock().now().unwrap()
    }

    pub(super) fn schedule_log(&mut self, interval: Duration, retention: Duration) -> Result<(), SystemError> {
        let (url, key_file) = (self.location.url.clone(), self.location.key_file.clone());
        let options = ScheduleOptions { url, key_file, interval, full_interval: interval, retention, continuous: true };
        self.request(async |node, deadline| node.backups.set_schedule(NAME, options, deadline).await).map(drop)
    }

    /// Starts a continuous backup with a segment each second, and waits until the present can be restored.
    pub(crate) fn start_log(&mut self) {
        self.set("backup.segment_interval", "1s");
        self.schedule_log(HOUR, HOUR).unwrap();
        self.wait_until(|sim| schedule(sim).last_backup.is_some());
        self.await_log();
    }

    /// Waits until the log has all writes so far, and returns its end.
    pub(in crate::backup) fn await_log(&mut self) -> Timestamp {
        let now = self.time();
        self.wait_until(|sim| schedule(sim).log_end > Some(now));
        schedule(self).log_end.unwrap()
    }

    pub(super) fn log_job(&mut self) -> Job {
        let (job, _) = schedule(self).log_job.unwrap();
        self.job(job)
    }

    pub(super) fn extents(&mut self) -> Vec<LogExtent> {
        let location = self.location.clone();
        self.request(async |node, deadline| node.backups.list(location, deadline).await).unwrap().1
    }

    pub(super) fn paths(&self, prefix: &str) -> Vec<String> {
        self.storage.files().into_keys().filter(|path| path.starts_with(prefix)).collect()
    }

    pub(super) fn start_following(&mut self, delay: Duration) -> Result<JobId, SystemError> {
        let (id, location, options) =
            (self.id(), self.location.clone(), RestoreOptions { follow: Some(delay), ..RestoreOptions::default() });
        Ok(self
            .request(async |node, until| {
                node.backups.restore(id, location, RestoreTarget::Cluster, options, until).await
            })?
            .id)
    }

    pub(super) fn standby(&mut self) -> Option<Standby> {
        self.ok(read_standby(&self.router(), self.deadline()))
    }

    #[track_caller]
    pub(super) fn await_standby_status(&mut self, text: &str) {
        self.wait_until(|sim| sim.standby().is_some_and(|it| sim.job(it.job).progress.status.contains(text)));
    }

    pub(super) fn request_promotion(&mut self, options: PromoteOptions) -> Result<Standby, SystemError> {
        self.request(async |node, deadline| node.backups.promote(options, deadline).await)
    }

    /// Waits for the end of a promotion, and returns its time.
    pub(super) fn finish_promotion(&mut self) -> Timestamp {
        let Standby { job, promotion, .. } = self.standby().unwrap();
        let (at, status) = (promotion.unwrap(), self.succeed(job).progress.status);
        let printed = humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + Duration::from_nanos(at.wall));
        assert!(status.starts_with(&format!("promoted as of {printed}")), "C10: {status}, instead of {printed}");
        at
    }

    pub(super) fn promote(&mut self, options: PromoteOptions) -> Timestamp {
        self.request_promotion(options).unwrap();
        self.finish_promotion()
    }

    pub(super) fn request_demotion(&mut self) -> JobId {
        self.request(async |node, deadline| node.backups.demote(deadline).await).unwrap().id
    }

    /// Waits until the log says that the cluster is read-only.
    pub(super) fn await_demotion(&mut self, job: JobId) {
        self.wait_until(|sim| sim.job(job).progress.fraction >= 1.0);
    }

    pub(super) fn demote(&mut self) -> JobId {
        let job = self.request_demotion();
        self.await_demotion(job);
        job
    }
}

pub(super) struct Pair {
    pub(super) primary: BackupCluster,
    pub(super) standby: BackupCluster,
}

impl Pair {
    /// Returns `primary` with an empty cluster, which has the same storage and a GC TTL of eight seconds.
    pub(super) fn new(primary: BackupCluster, rule: Option<SafetyRule>, seed: u64) -> Self {
        let standby = cluster(rule, 9 * seed + 904, TxnConfig::default(), primary.storage.clone());
        let mut pair = Self { primary, standby };
        pair.advance(Duration::ZERO);
        pair
    }

    /// Starts the log of `primary`, and waits until a standby follows it.
    pub(super) fn following(mut primary: BackupCluster, rule: Option<SafetyRule>, delay: Duration) -> Self {
        primary.start_log();
        let mut pair = Self::new(primary, rule, 0);
        pair.standby.start_following(delay).unwrap();
        pair.wait_until(|pair| pair.standby.standby().is_some_and(|it| it.state == StandbyState::Following));
        pair
    }

    /// Runs both clusters until `time` after the later one's present.
    pub(super) fn advance(&mut self, time: Duration) {
        let end = self.primary.now().max(self.standby.now()) + time;
        for sim in [&mut self.primary, &mut self.standby] {
            let rest = end - sim.now();
            sim.advance(rest);
        }
    }

    #[track_caller]
    pub(super) fn wait_until(&mut self, mut condition: impl FnMut(&mut Self) -> bool) {
        for _ in 0..1200 {
            if condition(self) {
                return;
            }
            self.advance(SECOND / 4);
        }
        let job = self.standby.standby().map(|standby| self.standby.job(standby.job));
        panic!("the condition never held: {:?}, {job:?}", self.primary.log_job());
    }

    /// Waits until the standby has all writes so far.
    #[track_caller]
    pub(super) fn catch_up(&mut self) {
        let now = self.primary.time();
        self.wait_until(|pair| {
            pair.standby.standby().is_some_and(|it| it.state == StandbyState::Following && it.applied > now)
        });
    }

    pub(super) fn status(&mut self) -> String {
        let job = self.standby.standby().unwrap().job;
        self.standby.job(job).progress.status
    }
}

impl BackupCluster {
    /// Like [`Self::wait_until`], for a state that lasts only for milliseconds.
    #[track_caller]
    pub(super) fn wait_until_finely(&mut self, mut condition: impl FnMut(&mut Self) -> bool) {
        let limit = self.now() + 60 * SECOND;
        while !condition(self) {
            assert!(self.now() < limit, "the condition never held");
            self.advance(Duration::from_millis(1));
        }
    }
}
