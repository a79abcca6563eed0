//! The *log* of a collection: the changes that a continuous backup has written (docs/design/backup.md, "The log").
//!
//! A *segment* has all versions of an interval of time. Writing its manifest commits it. Its content does not depend on
//! the writer, so segments may overlap, and a former owner of the job needs no fencing. Consecutive segments are merged
//! into one of the next *level*, and deleted some time later.
//!
//! A restore needs a backup, and segments without a gap from its end to the restore time.

use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

use flotilla_system::SystemError;
use flotilla_types::{RequestId, Timestamp};
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};

use super::manifest::IndexFile;
use super::{BackupId, Collection, Damage, DataFile, FileRef, Folder, SMALL_REQUESTS_MAX, format_time, to_json};
use crate::Result;

const SEGMENTS: &str = "segments";
const CHANGES: &str = "changes";
/// Segments of this level are not merged.
const LEVEL_MAX: u8 = 3;
/// A segment that was merged is kept for this multiple of its duration. A standby with a delay needs it to advance in
/// steps that are small compared to the delay.
const KEPT_DURATIONS: u32 = 64;

/// Identifies a segment, which has the versions above `start`, up to and including `end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SegmentId {
    pub(crate) start: BackupId,
    pub(crate) end: BackupId,
    pub(crate) level: u8,
}

impl SegmentId {
    fn new(start: &str, end: &str, level: &str) -> Option<Self> {
        let level = (0..=LEVEL_MAX).find(|known| known.to_string() == level)?;
        Some(Self { start: BackupId::parse(start)?, end: BackupId::parse(end)?, level }).filter(|id| id.start < id.end)
    }

    /// Returns the id in the path of a manifest or of another file of the log.
    fn of_path(path: &str) -> Option<Self> {
        let (directory, name) = path.rsplit_once('/')?;
        match (directory.split_once('/'), &name.split('_').collect::<Vec<_>>()[..]) {
            (None, [start, end, level]) if directory == SEGMENTS => Self::new(start, end, level),
            (Some((CHANGES, level)), [start, end, _]) => Self::new(start, end, level),
            _ => None,
        }
    }

    pub(super) fn file_path(self, name: &str) -> String {
        format!("{CHANGES}/{}/{}_{}_{name}", self.level, self.start, self.end)
    }

    fn includes(self, other: Self) -> bool {
        self.start <= other.start && other.end <= self.end
    }

    fn duration(self) -> Duration {
        self.end.timestamp().since(self.start.timestamp())
    }
}

impl fmt::Display for SegmentId {
    /// Prints the path of the manifest.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SEGMENTS}/{}_{}_{}", self.start, self.end, self.level)
    }
}

pub(super) fn is_log_path(path: &str) -> bool {
    let is_directory =
        [SEGMENTS, CHANGES].contains(&path) || (0..=LEVEL_MAX).any(|it| path == format!("{CHANGES}/{it}"));
    is_directory || SegmentId::of_path(path).is_some()
}

/// The times of a primary's demotion.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Demoted {
    /// When the operator requested it. It may then have waited for open transactions.
    pub(crate) requested: BackupId,
    /// The cluster has no changes after this time.
    pub(crate) at: BackupId,
}

/// The manifest of a segment. It is stored as JSON. The interval in the name of each file lies within that of `id`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) id: SegmentId,
    pub(crate) collection: String,
    pub(crate) cluster_version: u32,
    /// Set if the cluster was demoted at the end of the segment.
    pub(crate) demoted: Option<Demoted>,
    /// The files of [`Layer::Changes`](super::Layer::Changes). Their keys may overlap.
    pub(crate) changes: Vec<DataFile>,
    /// The files of [`Layer::EtcdLogs`](super::Layer::EtcdLogs).
    pub(crate) etcd_logs: Vec<DataFile>,
}

/// An interval in which the log lets every time be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogExtent {
    /// The end of the oldest backup in the interval.
    pub start: Timestamp,
    /// The end of its last segment.
    pub end: Timestamp,
    /// The number of data files.
    pub files: u64,
    /// The number of MVCC versions in the data files.
    pub versions: u64,
    /// The size of the data files after compression, in bytes.
    pub bytes: u64,
    /// Why the manifest of a segment cannot be read.
    pub damage: Option<String>,
}

/// The segments that exist, ordered by start. Of those with the same start, the longest comes first.
#[derive(Debug)]
pub(crate) struct Log(Vec<SegmentId>);

impl Log {
    fn new(mut segments: Vec<SegmentId>) -> Self {
        segments.sort_by_key(|id| (id.start, Reverse((id.end, id.level))));
        Self(segments)
    }

    /// Returns the end of the newest segment.
    pub(crate) fn end(&self) -> Option<BackupId> {
        self.0.iter().map(|id| id.end).max()
    }

    /// Returns the time up to which the log has no gap after `from`.
    pub(crate) fn reach(&self, from: Timestamp) -> Timestamp {
        self.0
            .iter()
            .fold(from, |reach, id| if id.start.timestamp() <= reach { reach.max(id.end.timestamp()) } else { reach })
    }

    /// Returns the start of the first segment above `gap`.
    pub(crate) fn resumption(&self, gap: Timestamp) -> Option<Timestamp> {
        self.0.iter().map(|id| id.start.timestamp()).find(|start| *start > gap)
    }

    /// Returns the highest end of a segment that is at or below `limit`.
    pub(crate) fn last_end(&self, limit: Timestamp) -> Option<Timestamp> {
        self.0.iter().map(|id| id.end.timestamp()).filter(|end| *end <= limit).max()
    }

    /// Returns few segments that have the versions in (`after`, `up_to`] and few others, in order, or `None` at a gap.
    pub(crate) fn cover(&self, mut after: Timestamp, up_to: Timestamp) -> Option<Vec<SegmentId>> {
        let mut chosen = Vec::new();
        while after < up_to {
            let next = self.0.iter().filter(|id| id.start.timestamp() <= after && after < id.end.timestamp());
            let fitting = next.clone().find(|id| id.start.timestamp() == after && id.end.timestamp() <= up_to);
            let id = *fitting.or_else(|| next.min_by_key(|id| id.duration()))?;
            after = id.end.timestamp();
            chosen.push(id);
        }
        Some(chosen)
    }

    /// Returns the segments that are not part of another one.
    pub(crate) fn outermost(&self) -> Vec<SegmentId> {
        let mut end = None;
        let extends = |id: &SegmentId| {
            let is_new = Some(id.end) > end;
            end = end.max(Some(id.end));
            is_new
        };
        self.0.iter().copied().filter(extends).collect()
    }

    /// Returns the first `count` consecutive segments of one level, from the lowest level that has as many. Ignores
    /// those that start before `from`.
    pub(crate) fn mergeable(&self, count: usize, from: Timestamp) -> Option<Vec<SegmentId>> {
        let mut outermost = self.outermost();
        outermost.retain(|id| id.start.timestamp() >= from);
        let runs = outermost.chunk_by(|a, b| a.level == b.level && b.start <= a.end);
        let runs = runs.filter(|run| run.len() >= count && run[0].level < LEVEL_MAX);
        runs.min_by_key(|run| run[0].level).map(|run| run[..count].to_vec())
    }

    fn was_merged(&self, id: SegmentId) -> bool {
        self.0.iter().any(|other| other.level > id.level && other.includes(id))
    }

    /// Returns whether a manifest may refer to a file whose name has `id`.
    fn may_refer_to(&self, id: SegmentId) -> bool {
        self.0.iter().any(|other| other.level == id.level && other.includes(id))
    }
}

/// Methods that read the log.
impl Collection {
    pub(crate) async fn log(&self) -> Result<Log> {
        if self.ignores_log {
            return Ok(Log(Vec::new()));
        }
        let names = self.storage.list(SEGMENTS).await?.into_keys();
        Ok(Log::new(names.filter_map(|name| SegmentId::of_path(&format!("{SEGMENTS}/{name}"))).collect()))
    }

    /// Returns a transient error if the missing file at `path` was deleted after a merge. The reader then starts again.
    pub(super) async fn check_not_merged(&self, path: &str) -> Result<()> {
        let Some(id) = SegmentId::of_path(path) else { return Ok(()) };
        let log = self.log().await?;
        let is_listed = if path.starts_with(SEGMENTS) { log.0.contains(&id) } else { log.may_refer_to(id) };
        if is_listed {
            Ok(())
        } else {
            Err(SystemError::StorageUnavailable(format!("{path} was merged or has expired")))
        }
    }

    pub(crate) async fn segment(&self, id: SegmentId) -> Result<Segment> {
        let path = id.to_string();
        let segment: Segment = self.decode_json(&path, &self.read(&path).await?)?;
        self.check_member(&segment.collection).map_err(|damage| self.damaged(&path, &damage))?;
        if segment.id != id {
            return Err(self.damaged(&path, &Damage::Malformed(format!("it describes {}", segment.id))));
        }
        Ok(segment)
    }

    pub(crate) fn segments(&self, ids: Vec<SegmentId>) -> stream::BoxStream<'_, Result<Segment>> {
        stream::iter(ids).map(|id| self.segment(id)).buffered(SMALL_REQUESTS_MAX).boxed()
    }

    /// Returns the segments for the changes in (`after`, `up_to`].
    pub(crate) async fn cover(&self, after: Timestamp, up_to: Timestamp) -> Result<Vec<SegmentId>> {
        let log = self.log().await?;
        let reach = log.reach(after);
        log.cover(after, up_to).ok_or_else(|| self.gap(reach, log.resumption(reach).unwrap_or(up_to)))
    }

    pub(crate) fn gap(&self, from: Timestamp, to: Timestamp) -> SystemError {
        let (from, to) = (format_time(from), format_time(to));
        SystemError::Rejected(format!(
            "the continuous backup in {} has a gap from {from} to {to}: it had failed, the cluster was recovered from \
             a lost quorum, or files were deleted. Use --as-of {from}, or restore a later full backup",
            self.url()
        ))
    }

    /// Describes the intervals that the log adds to the backups `ids`, which are in ascending order.
    pub(crate) async fn extents(&self, ids: impl Iterator<Item = BackupId>) -> Result<Vec<LogExtent>> {
        let (log, mut extents) = (self.log().await?, Vec::<LogExtent>::new());
        for start in ids.map(BackupId::timestamp) {
            let end = log.reach(start);
            if end > start && extents.last().is_none_or(|last| last.end < start) {
                extents.push(LogExtent { start, end, files: 0, versions: 0, bytes: 0, damage: None });
            }
        }
        for extent in &mut extents {
            let mut segments = self.segments(log.cover(extent.start, extent.end).unwrap_or_default());
            while let Some(segment) = segments.next().await {
                match segment {
                    Err(error) if error.is_transient() => return Err(error),
                    Err(error) => extent.damage = Some(error.to_string()),
                    Ok(segment) => {
                        for data in segment.changes.iter().chain(&segment.etcd_logs) {
                            extent.files += 1;
                            extent.versions += data.versions;
                            extent.bytes += data.file.bytes;
                        }
                    }
                }
            }
        }
        Ok(extents)
    }
}

/// Methods that write the log.
impl Collection {
    /// Writes an empty index file, with which other nodes can check that they have the same storage and key.
    pub(crate) async fn write_log_probe(&self, id: SegmentId, name: RequestId) -> Result<FileRef> {
        let empty = to_json(&IndexFile { previous: None, entries: Vec::new() });
        let probe = self.write(Folder::Segment(id).path(name, "index"), empty).await?;
        self.check_mounted().await.map(|()| probe)
    }

    pub(crate) async fn commit_segment(&self, segment: &Segment) -> Result<()> {
        self.write(segment.id.to_string(), to_json(segment)).await?;
        self.check_mounted().await
    }

    /// Deletes the segments that were merged and are old enough at `now`, but at least `age_min`.
    pub(crate) async fn delete_merged(&self, now: Timestamp, age_min: Duration) -> Result<()> {
        let is_old = |id: SegmentId| now.since(id.end.timestamp()) > age_min.max(id.duration() * KEPT_DURATIONS);
        self.delete_segments(|log, id| is_old(id) && log.was_merged(id)).await
    }

    /// Deletes the segments that end at or before `limit`. Keeps the files above the newest manifest, which a log that
    /// lags has yet to commit.
    pub(crate) async fn delete_log_through(&self, limit: Timestamp) -> Result<()> {
        let limit = limit.min(self.log().await?.end().map_or(Timestamp::ZERO, BackupId::timestamp));
        self.delete_segments(|_, id| id.end.timestamp() <= limit).await
    }

    /// Deletes the manifests first. The files that failed attempts or an interrupted deletion have left are found by
    /// their names, in a later call.
    async fn delete_segments(&self, is_unused: impl Fn(&Log, SegmentId) -> bool) -> Result<()> {
        let log = self.log().await?;
        let (unused, kept): (Vec<_>, Vec<_>) = log.0.iter().partition(|id| is_unused(&log, **id));
        self.delete_all(unused.iter().map(SegmentId::to_string).collect()).await?;
        let kept = Log(kept);
        for level in (0..=LEVEL_MAX).filter(|level| unused.iter().any(|id| id.level == *level)) {
            let directory = format!("{CHANGES}/{level}");
            let paths = self.storage.list(&directory).await?.into_keys().map(|name| format!("{directory}/{name}"));
            let is_orphan = |id: SegmentId| !kept.may_refer_to(id) && is_unused(&log, id);
            self.delete_all(paths.filter(|path| SegmentId::of_path(path).is_some_and(is_orphan)).collect()).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn id((start, length, level): (u64, u64, u8)) -> SegmentId {
        SegmentId { start: BackupId(start), end: BackupId(start + length), level }
    }

    #[test]
    fn paths_name_their_segment() {
        let id = id((1000, 5000, 2));
        for path in [id.to_string(), id.file_path("name.data")] {
            assert_eq!(SegmentId::of_path(&path), Some(id));
            assert!(!is_log_path(&format!("../{path}")) && !is_log_path(&format!("{path}/..")), "{path}");
        }
    }

    #[test]
    fn short_interval_avoids_long_segments() {
        let log = Log::new([(0, 4, 1), (0, 2, 0), (2, 2, 0), (4, 2, 0)].map(id).into());
        let cover = |after, up_to| log.cover(BackupId(after).timestamp(), BackupId(up_to).timestamp()).unwrap();
        assert_eq!(cover(0, 6), [(0, 4, 1), (4, 2, 0)].map(id));
        assert_eq!(cover(2, 6), [(2, 2, 0), (4, 2, 0)].map(id));
        assert_eq!(cover(0, 3), [(0, 2, 0), (2, 2, 0)].map(id));
    }

    proptest! {
        #[test]
        fn cover_reach_and_merges_agree_with_the_covered_times(
            ids in vec((0..20u64, 1..5u64, 0..2u8), 0..14),
            after in 0..20u64,
            length in 1..9u64,
        ) {
            let has = |ids: &[SegmentId], time| ids.iter().any(|id| id.start.0 < time && time <= id.end.0);
            let log = Log::new(ids.into_iter().map(id).collect());
            let (from, to) = (BackupId(after).timestamp(), BackupId(after + length).timestamp());
            let is_covered = |ids: &[SegmentId]| (after + 1..=after + length).all(|time| has(ids, time));
            prop_assert_eq!(log.reach(from) >= to, is_covered(&log.0));
            prop_assert_eq!(is_covered(&log.outermost()), is_covered(&log.0));
            prop_assert_eq!(log.cover(from, to).map(|ids| is_covered(&ids)), is_covered(&log.0).then_some(true));
            if let Some(run) = log.mergeable(3, Timestamp::ZERO) {
                prop_assert!((run[0].start.0 + 1..=run[2].end.0).all(|time| has(&run, time)));
            }
        }
    }
}
