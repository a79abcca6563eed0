//! The metadata of a backup. It is stored as JSON, so a field that is added later needs `#[serde(default)]`.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use flotilla_types::{KeySpan, Timestamp, milliseconds};
use serde::{Deserialize, Serialize};

const NANOS_PER_MILLI: u64 = 1_000_000;

/// Identifies a backup by the time up to which it is complete, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupId(pub(crate) u64);

impl BackupId {
    /// Returns the first id whose timestamp is above `timestamp`.
    pub(crate) const fn above(timestamp: Timestamp) -> Self {
        Self(timestamp.wall / NANOS_PER_MILLI + 1)
    }

    /// Returns the last id whose timestamp is at or below `timestamp`.
    pub(crate) const fn at_or_below(timestamp: Timestamp) -> Self {
        Self(timestamp.wall / NANOS_PER_MILLI)
    }

    /// Returns the timestamp up to which the backup is complete.
    #[must_use]
    pub const fn timestamp(self) -> Timestamp {
        Timestamp::from_wall(self.0.saturating_mul(NANOS_PER_MILLI))
    }

    /// Parses the output of `Display`.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (date, time) = name.split_once('T')?;
        let time = humantime::parse_rfc3339(&format!("{date}T{}", time.replace('-', ":"))).ok()?;
        Some(Self(milliseconds(time.duration_since(UNIX_EPOCH).ok()?))).filter(|id| id.to_string() == name)
    }
}

impl fmt::Display for BackupId {
    /// Prints the time without colons, which not all file systems allow: `2026-03-01T12-00-00.000Z`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_time(self.timestamp()).replace(':', "-"))
    }
}

/// Formats a timestamp for a message, as in RFC 3339.
pub(crate) fn format_time(timestamp: Timestamp) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(timestamp.wall)).to_string()
}

/// The description of one backup. The backup exists once this has been written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The backup's id, which is also the end of the time that it covers.
    pub id: BackupId,
    /// The start of the time that the backup covers: the id of the previous backup, or `id` for a full backup that has
    /// no history.
    pub start: BackupId,
    /// The full backup of the chain. Equals `id` if this is that backup.
    pub full: BackupId,
    /// The number of incremental backups in the chain, up to and including this one.
    pub incrementals: u32,
    /// The id of the collection to which the backup was written.
    pub collection: String,
    /// The id of the cluster that was backed up.
    pub cluster: String,
    /// The version of that cluster. An older cluster may not understand its records.
    pub cluster_version: u32,
    /// The schedule that took the full backup, and whose retention period applies to the chain.
    pub schedule: Option<String>,
    /// The number of data files.
    pub files: u64,
    /// The number of MVCC versions in the data files.
    pub versions: u64,
    /// The size of the data files after compression, in bytes.
    pub bytes: u64,
    /// The last index file. `None` until the job has begun to export.
    pub(crate) index: Option<FileRef>,
}

impl Manifest {
    /// Returns whether the backup can be restored without any other.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.full == self.id
    }

    /// Returns the layers that cover all spans of the backup.
    pub(crate) fn layers(&self) -> impl Iterator<Item = Layer> + use<> {
        self.is_full().then_some(Layer::Snapshot).into_iter().chain((self.start < self.id).then_some(Layer::Changes))
    }

    pub(crate) fn kind(&self) -> &'static str {
        if self.is_full() { "full" } else { "incremental" }
    }
}

/// One of the sets of versions in a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Layer {
    /// The value of every key at [`Manifest::start`]. Only full backups have this.
    Snapshot,
    /// Every version above [`Manifest::start`], up to and including [`Manifest::id`].
    Changes,
    /// The ends of the logs of the etcd keyspaces at [`Manifest::id`]. The other layers have no rows of these logs, and
    /// a restore reads this layer only from the last backup of its chain.
    EtcdLogs,
}

/// A file and its expected content. A file that was replaced by another valid one is thus detected too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileRef {
    pub(crate) path: String,
    pub(crate) bytes: u64,
    pub(super) crc32c: u32,
}

/// A file of versions, ordered by key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataFile {
    pub(crate) file: FileRef,
    /// The smallest span that contains the file's keys.
    pub(crate) keys: KeySpan,
    pub(crate) versions: u64,
}

/// The result of exporting some consecutive keys of one layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexEntry {
    pub(crate) layer: Layer,
    /// The keys whose export this entry completes. A file can end among the versions of a key, which is then left to a
    /// later entry. `None` if that is the file's only key.
    pub(crate) completed: Option<KeySpan>,
    /// `None` if there were no versions.
    pub(crate) data: Option<DataFile>,
}

/// The entries that a job added between two checkpoints. Each index file refers to the previous one, so a checkpoint
/// has a constant size.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct IndexFile {
    pub(super) previous: Option<FileRef>,
    pub(super) entries: Vec<IndexEntry>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_names_are_ids() {
        assert_eq!(BackupId::parse("2026-03-01T12-00-00.250Z"), Some(BackupId(1_772_366_400_250)));
        for other in ["2026-03-01T12:00:00.250Z", "2026-03-01T12-00-00Z", "2026-03-01T12-00-00.250Z.tmp", "T", ""] {
            assert_eq!(BackupId::parse(other), None, "{other}");
        }
    }
}
