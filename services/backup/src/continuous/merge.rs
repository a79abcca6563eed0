//! Merges the segments of the log, from their files alone, so that a restore reads few of them.

use std::time::Duration;

use flotilla_system::jobs::JobId;
use flotilla_types::{KeySpan, SafetyRule, Timestamp};
use futures::TryStreamExt;

use crate::Result;
use crate::collection::{BackupView, Collection, DataFile, DataWriter, Folder, MERGE_BYTES, Segment, SegmentId};
use crate::environment::{Environment, WorkerPool};

/// The number of workers whose memory a merge uses, if they are free.
const WORKERS: usize = 2;

/// Does the next merge, or else deletes the segments that earlier ones have replaced. Returns how long to wait.
pub(super) async fn merge_and_delete(env: &Environment, job: JobId, collection: &Collection) -> Result<Duration> {
    let (count, interval) = (env.config.merged_segments, env.reload_settings().await?.backup_segment_interval);
    let Some(ids) = collection.log().await?.mergeable(count) else {
        collection.delete_merged(env.now(), env.config.segment_lifetime).await?;
        return Ok(interval * count as u32 / 2);
    };
    let Some(workers) = env.workers.try_take(job, WORKERS) else { return Ok(WorkerPool::POLL_INTERVAL.max(interval)) };
    let id = SegmentId { start: ids[0].start, end: ids[count - 1].end, level: ids[0].level + 1 };
    let mut inputs: Vec<Segment> = collection.segments(ids).try_collect().await?;
    let changes = inputs.iter_mut().flat_map(|input| std::mem::take(&mut input.changes)).collect();
    let last = inputs.pop().expect("a merge has inputs");
    let merger = Merger { env, collection, id, bytes: MERGE_BYTES * workers.count() };
    let (changes, etcd_logs) = (merger.merge(changes).await?, merger.merge(last.etcd_logs).await?);
    collection.commit_segment(&Segment { id, changes, etcd_logs, ..last }).await?;
    Ok(Duration::ZERO)
}

struct Merger<'a> {
    env: &'a Environment,
    collection: &'a Collection,
    id: SegmentId,
    /// The memory for versions.
    bytes: usize,
}

impl Merger<'_> {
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
