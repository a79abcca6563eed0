//! The messages between the owner of a job and the nodes that run its tasks. They are encoded as JSON, like the index
//! entries that they carry. A node that cannot decode a task fails it, and the owner then runs it.

use std::time::Duration;

use bytes::Bytes;
use flotilla_system::SystemError;
use flotilla_system::jobs::JobId;
use flotilla_types::{Key, KeySpan, Timestamp};
use futures::SinkExt;
use futures::channel::mpsc;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::key_map::KeyMap;
use crate::collection::{BackupView, Collection, DataFile, FileRef, Folder, IndexEntry, Layer, SegmentId};
use crate::environment::Environment;
use crate::{BackupId, BackupLocation, Result};

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Run(Box<Task>),
    /// Asks the node of the placement driver to scatter the ranges of a span.
    Scatter(KeySpan),
}

/// Spans of the backup, each with the number by which the owner knows it.
pub(crate) type Spans = Vec<(usize, KeySpan)>;

/// Work for one node, which processes the spans one after the other.
#[derive(Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) job: JobId,
    /// Holds neither credentials nor the encryption key, only the path of the key file.
    pub(super) location: BackupLocation,
    pub(super) work: Work,
    pub(super) spans: Spans,
    /// The data files that the work reads, ordered by first key.
    pub(super) files: Vec<DataFile>,
}

/// What to do with a span.
#[derive(Serialize, Deserialize)]
pub(crate) enum Work {
    Export(Export),
    /// Reads and decodes the files whose first key lies in the span.
    Verify,
    Load(Load),
    /// Writes the changes that the node has in memory. All spans share one report.
    Capture(Capture),
}

/// A part of a segment of a continuous backup.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Capture {
    pub(crate) segment: SegmentId,
    /// See [`Export::probe`].
    pub(crate) probe: FileRef,
    /// For how long the node collects the changes for the next segment.
    pub(crate) linger: Duration,
}

/// The result of a [`Capture`]. Its files have all changes of the spans that it does not list.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Captured {
    pub(crate) files: Vec<DataFile>,
    /// The spans that are resolved, but whose changes must be exported.
    pub(crate) missed: Vec<KeySpan>,
    /// The spans for which the task must be repeated.
    pub(crate) unresolved: Vec<KeySpan>,
}

/// Writes the versions of one layer to data files.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Export {
    pub(crate) layer: Layer,
    pub(crate) start: BackupId,
    pub(crate) end: BackupId,
    /// An index file that the owner has just written. A node that can read it has the same storage and the same key.
    pub(crate) probe: FileRef,
    /// Whether the files belong to a segment instead of a backup.
    #[serde(default)]
    pub(crate) is_segment: bool,
}

impl Export {
    pub(super) const fn folder(&self) -> Folder {
        let Self { start, end, .. } = *self;
        if self.is_segment { Folder::Segment(SegmentId { start, end, level: 0 }) } else { Folder::Backup(end) }
    }
}

/// Writes the rows of a chain of backups to offline ranges.
#[derive(Serialize, Deserialize)]
pub(crate) struct Load {
    pub(crate) keys: KeyMap,
    /// The time as of which the rows are restored.
    pub(crate) at: Timestamp,
    /// When the job began its work. It is the same in all tasks of the job, which must write the same values.
    pub(crate) began: Timestamp,
    /// The number of backups in the chain.
    pub(crate) backups: usize,
    /// Whether the backup may have ephemeral keys of coordination sessions, which are not restored.
    pub(crate) has_session_keys: bool,
    /// The step of a standby, from 1, and zero in any other restore. A standby deletes the rows that others omit.
    #[serde(default)]
    pub(crate) step: u64,
    /// See [`BackupView::after`].
    #[serde(default)]
    pub(crate) after: Option<Timestamp>,
    /// Whether the logs of etcd keyspaces are left out. A standby loads them only when it is promoted.
    #[serde(default)]
    pub(crate) skips_etcd_logs: bool,
}

impl Load {
    pub(super) fn view(&self, env: &Environment, collection: &Collection, files: Vec<DataFile>) -> BackupView {
        let mut view = BackupView::new(collection.clone(), files, self.at, &env.metadata);
        view.after = self.after;
        view
    }
}

impl Work {
    /// Returns the label of the metrics.
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Export(_) => "export",
            Self::Verify => "verify",
            Self::Load(_) => "load",
            Self::Capture(_) => "capture",
        }
    }

    /// Returns the key of the cluster whose leaseholder should do the work on `span`, or `None` if any node can.
    pub(super) fn first_key(&self, span: &KeySpan) -> Option<Key> {
        match self {
            Self::Export(_) | Self::Capture(_) => Some(span.start.clone()),
            Self::Verify => None,
            Self::Load(load) => load.keys.first_destination(span),
        }
    }

    /// Returns the part of this work and of `files` that `spans` need.
    pub(super) fn restricted_to(&self, spans: &Spans, files: &[DataFile]) -> (Self, Vec<DataFile>) {
        let is_needed = |keys: &KeySpan| spans.iter().any(|(_, span)| span.overlaps(keys));
        let (work, sessions) = match self {
            Self::Export(export) => (Self::Export(export.clone()), None),
            Self::Capture(capture) => (Self::Capture(capture.clone()), None),
            Self::Verify => (Self::Verify, None),
            Self::Load(load) => (
                Self::Load(Load { keys: load.keys.restricted_to(is_needed), ..*load }),
                load.has_session_keys.then(flotilla_coordination::ownership_span),
            ),
        };
        let has_sessions = |keys: &KeySpan| sessions.as_ref().is_some_and(|span| span.overlaps(keys));
        (work, files.iter().filter(|file| is_needed(&file.keys) || has_sessions(&file.keys)).cloned().collect())
    }
}

/// A response to a task.
#[derive(Serialize, Deserialize)]
pub(super) enum Report {
    /// The task has no worker yet. This shows that its node still responds.
    Waiting,
    Progress(Box<Progress>),
    Captured(Captured),
}

/// Reports that the work on a prefix of a span is durable. The reports of one span are in key order.
#[derive(Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The position of the span among those that were given to the [`Dispatcher`](super::Dispatcher).
    pub(crate) number: usize,
    /// The keys that remain. Empty in the last report.
    pub(crate) rest: KeySpan,
    /// What an export has written since the previous report.
    pub(crate) entry: Option<IndexEntry>,
    /// The number of rows that a load has written since the previous report.
    pub(crate) rows: u64,
}

impl Progress {
    /// Returns the report that the keys of `span` below `position` are done.
    pub(super) fn new(number: usize, span: &KeySpan, position: &Key) -> Self {
        let rest = KeySpan { start: position.min(&span.end).detached(), end: span.end.clone() };
        Self { number, rest, entry: None, rows: 0 }
    }

    pub(crate) fn is_last(&self) -> bool {
        self.rest.start >= self.rest.end
    }
}

/// Sends the reports of one task. Each call waits until its report has been taken.
pub(super) struct Reporter(pub(super) mpsc::Sender<Report>);

impl Reporter {
    pub(super) async fn send(&mut self, report: Report) -> Result<()> {
        self.0.send(report).await.map_err(|_| SystemError::JobInterrupted)
    }

    pub(super) async fn progress(&mut self, progress: Progress) -> Result<()> {
        self.send(Report::Progress(Box::new(progress))).await
    }
}

pub(super) fn encode(message: &impl Serialize) -> Bytes {
    serde_json::to_vec(message).expect("a message of a task has a JSON representation").into()
}

pub(super) fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T> {
    serde_json::from_slice(message).map_err(|error| SystemError::Invalid(format!("malformed task message: {error}")))
}
