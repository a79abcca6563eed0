//! Merges the segments of the log, from their files alone, so that a restore reads few of them.

use std::time::Duration;

use flotilla_system::events::Event;
use flotilla_system::jobs::JobContext;
use flotilla_system::{SystemError, records, slots};
use flotilla_types::{KeySpan, SafetyRule, Timestamp};
use futures::TryStreamExt;

use crate::collection::{
    BackupView, Collection, DataFile, DataWriter, Folder, MERGE_BYTES, Segment, SegmentId, format_time,
};
use crate::environment::{Environment, WorkerPool};
use crate::{Result, schedule};

/// The number of workers whose memory a merge uses, if they are free.
const WORKERS: usize = 2;

/// Merges segments, deletes those that are replaced, and notices when files of the log are missing or damaged.
pub(super) struct Maintainer<'a> {
    pub(super) env: &'a Environment,
    pub(super) context: &'a JobContext,
    pub(super) collection: &'a Collection,
    /// The name of the schedule.
    pub(super) schedule: &'a str,
    /// The end of the last segments that could not be merged. Only later ones are.
    pub(super) unmergeable_to: Timestamp,
    /// The end of the last damage that was reported. Initially the start of the job, before which a gap is expected.
    pub(super) reported_to: Timestamp,
    /// Whether the previous step has met damage. Files also seem to be missing while a directory is not mounted, so
    /// only a second step in a row reports it.
    pub(super) is_checking: bool,
}

impl Maintainer<'_> {
    /// Does the next merge, or else deletes the segments that earlier ones have replaced. Returns how long to wait.
    pub(super) async fn step(&mut self) -> Result<Duration> {
        let (env, collection, job) = (self.env, self.collection, self.context.job().id);
        let (count, interval) = (env.config.merged_segments, env.reload_settings().await?.backup_segment_interval);
        let slot = slots::get(&env.router, &schedule::slot_name(job), env.deadline()).await?;
        let (was_checking, log) = (std::mem::take(&mut self.is_checking), collection.log().await?);
        let Some(ids) = log.mergeable(count, self.unmergeable_to) else {
            let confirmed = slot.map_or(Timestamp::ZERO, |slot| slot.confirmed);
            let reach = log.reach(self.needed_from().await?);
            if reach < confirmed && !was_checking {
                return self.check_again().await;
            } else if reach < confirmed {
                self.report(confirmed, &format!("the segment after {} is missing", format_time(reach))).await?;
            }
            collection.delete_merged(env.now(), env.config.segment_lifetime).await?;
            return Ok(interval * count as u32 / 2);
        };
        let Some(workers) = env.workers.try_take(job, WORKERS) else {
            return Ok(WorkerPool::POLL_INTERVAL.max(interval));
        };
        let id = SegmentId { start: ids[0].start, end: ids[count - 1].end, level: ids[0].level + 1 };
        match (Merger { env, collection, id, bytes: MERGE_BYTES * workers.count() }).run(ids).await {
            Err(SystemError::DamagedFile(_)) if !was_checking => return self.check_again().await,
            Err(error @ SystemError::DamagedFile(_)) => {
                if id.end.timestamp() > self.needed_from().await? {
                    self.report(id.end.timestamp(), &error.to_string()).await?;
                }
                self.unmergeable_to = id.end.timestamp();
            }
            result => result?,
        }
        Ok(Duration::ZERO)
    }

    async fn check_again(&mut self) -> Result<Duration> {
        self.collection.check_mounted().await?;
        self.is_checking = true;
        Ok(Duration::ZERO)
    }

    /// Returns the time after which damage is new, and keeps the present from being restored.
    async fn needed_from(&self) -> Result<Timestamp> {
        let newest_backup = self.collection.ids().await?.last().map(|id| id.timestamp());
        Ok(self.reported_to.max(newest_backup.unwrap_or_default()))
    }

    /// Starts a full backup, after which restores no longer need the log up to `end`. The job goes on, because a
    /// standby may have read the files while they were intact.
    async fn report(&mut self, end: Timestamp, problem: &str) -> Result<()> {
        let (env, url) = (self.env, self.collection.url());
        // A backup would otherwise claim an empty mount point.
        self.collection.check_mounted().await?;
        schedule::start_next_backup(env, self.schedule).await?;
        let message = format!("the continuous backup in {url} is damaged, and a full backup follows: {problem}");
        let (events, event) = (self.context.events(), &Event::new("backup.damaged", message));
        let append = |txn| async move { events.append(&txn, event.clone()).await };
        records::transact(&env.router, env.deadline(), append).await?;
        metrics::counter!("flotilla_backup_log_damage_total").increment(1);
        self.reported_to = end;
        Ok(())
    }
}

struct Merger<'a> {
    env: &'a Environment,
    collection: &'a Collection,
    id: SegmentId,
    /// The memory for versions.
    bytes: usize,
}

impl Merger<'_> {
    /// Writes the segment that replaces the consecutive segments `ids`.
    async fn run(&self, ids: Vec<SegmentId>) -> Result<()> {
        let mut inputs: Vec<Segment> = self.collection.segments(ids).try_collect().await?;
        let changes = inputs.iter_mut().flat_map(|input| std::mem::take(&mut input.changes)).collect();
        let last = inputs.pop().expect("a merge has inputs");
        let (changes, etcd_logs) = (self.merge(changes).await?, self.merge(last.etcd_logs).await?);
        self.collection.commit_segment(&Segment { id: self.id, changes, etcd_logs, ..last }).await
    }

    /// Writes the versions of `files` to new files, whose keys do not overlap.
    async fn merge(&self, mut files: Vec<DataFile>) -> Result<Vec<DataFile>> {
        let Self { env, collection, id, bytes } = *self;
        files.sort_by(|a, b| a.keys.cmp(&b.keys));
        let mut reader =
            BackupView::new(collection.clone(), files, Timestamp::MAX, &env.metadata).reader(KeySpan::ALL, bytes);
        if env.router.follows(SafetyRule::LogKeepsHistory) {
            reader = reader.with_history();
        }
        let mut writer = DataWriter::new(collection, &env.router, Folder::Segment(id), env.config.file_bytes);
        while let Some(version) = reader.next_version().await? {
            writer.push(version).await?;
        }
        writer.finish().await
    }
}
