//! Reads versions from the ranges, and writes them to data files.

use flotilla_kv::{ChangeScan, ScanRequest, WatchRequest};
use flotilla_system::auth::{self, SpanSet};
use flotilla_types::{Change, Key, KeySpan, Row, WorkClass};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use crate::collection::{Collection, IndexEntry, Layer, Version};
use crate::environment::Environment;
use crate::protection::backup_spans;
use crate::throttle::Throttle;
use crate::{BackupId, Manifest, Result};

/// The number of ranges that one watch resolves, and the number of such watches at a time.
const RANGES_PER_WATCH: usize = 256;
const WATCHES_MAX: usize = 8;

/// The keys of one layer in one range. A range that splits later is still read correctly.
pub(super) struct Task {
    pub(super) layer: Layer,
    pub(super) span: KeySpan,
}

/// The position within a task.
enum Cursor {
    /// The remaining keys.
    Snapshot(KeySpan),
    Changes(ChangeScan),
}

impl Cursor {
    /// Returns the first key that has not been read completely. It may lie beyond the task's span.
    const fn position(&self) -> &Key {
        match self {
            Self::Snapshot(rest) => &rest.start,
            Self::Changes(scan) => scan.position(),
        }
    }
}

/// Exports the data of one backup.
pub(super) struct Exporter<'a> {
    pub(super) env: &'a Environment,
    pub(super) collection: &'a Collection,
    pub(super) throttle: &'a Throttle<'a>,
    pub(super) start: BackupId,
    pub(super) end: BackupId,
}

impl Exporter<'_> {
    /// Returns the tasks for all keys that `manifest` still lacks, once their versions can no longer change.
    pub(super) async fn remaining_tasks(&self, manifest: &Manifest) -> Result<Vec<Task>> {
        let entries = self.collection.index(manifest).await?.entries;
        let (mut tasks, mut unresolved) = (Vec::new(), Vec::new());
        for layer in manifest.layers() {
            let completed = entries.iter().filter(|entry| entry.layer == layer);
            let completed = SpanSet::from(completed.filter_map(|entry| entry.completed.clone()).collect::<Vec<_>>());
            let mut remaining = SpanSet::from(backup_spans());
            for span in completed.spans() {
                remaining.remove(span);
            }
            for span in remaining.spans() {
                let spans = self.divide_by_range(span).await?;
                if layer == Layer::Changes {
                    unresolved.extend(spans.chunks(RANGES_PER_WATCH).map(|run| run[0].hull(&run[run.len() - 1])));
                }
                tasks.extend(spans.into_iter().map(|span| Task { layer, span }));
            }
        }
        let waits = stream::iter(unresolved).map(|span| self.wait_until_resolved(span));
        waits.buffer_unordered(WATCHES_MAX).try_collect::<()>().await?;
        Ok(tasks)
    }

    async fn divide_by_range(&self, span: &KeySpan) -> Result<Vec<KeySpan>> {
        Ok(self.env.router.divide_by_range(span, self.env.deadline()).await?)
    }

    /// Waits until no transaction can commit in `span` at or below the end of the backup. A scan of changes ignores
    /// intents, and would otherwise miss the writes of such a transaction.
    async fn wait_until_resolved(&self, span: KeySpan) -> Result<()> {
        // A watch without a cursor opens when the present is resolved.
        let request = WatchRequest { span, after: None, previous_values: false };
        let resolved = self.env.router.watch(request, self.env.deadline()).await?.cursor().resolved();
        assert!(resolved >= self.end.timestamp(), "the present, {resolved}, is before the end of backup {}", self.end);
        Ok(())
    }

    /// Runs `tasks` concurrently. Yields an entry for each file once it is durable, and whether it ends its task. The
    /// entries of one task stay in order.
    pub(super) fn run(&self, tasks: Vec<Task>, concurrency: usize) -> BoxStream<'_, Result<(IndexEntry, bool)>> {
        stream::iter(tasks).flat_map_unordered(concurrency, |task| self.run_task(task)).boxed()
    }

    fn run_task(&self, task: Task) -> BoxStream<'_, Result<(IndexEntry, bool)>> {
        let cursor = match task.layer {
            Layer::Snapshot => Cursor::Snapshot(task.span.clone()),
            Layer::Changes => Cursor::Changes(ChangeScan::new(task.span.clone())),
        };
        let next = move |state: Option<(Task, Cursor)>| async move {
            let Some((task, mut cursor)) = state else { return Ok(None) };
            let entry = self.export_file(&task, &mut cursor).await?;
            let is_last = *cursor.position() >= task.span.end;
            Ok(Some(((entry, is_last), (!is_last).then_some((task, cursor)))))
        };
        stream::try_unfold(Some((task, cursor)), next).boxed()
    }

    /// Reads until the task ends, a file is full or a checkpoint is due, and writes the file.
    async fn export_file(&self, task: &Task, cursor: &mut Cursor) -> Result<IndexEntry> {
        let (env, first_key) = (self.env, cursor.position().detached());
        let (mut versions, mut bytes, mut is_checkpoint_due) = (Vec::new(), 0, env.checkpoint_timer());
        loop {
            let began = env.mono();
            let page = self.read_page(cursor).await?;
            let page_bytes = page.iter().map(Version::encoded_bytes).sum();
            self.throttle.pause(page_bytes, env.mono() - began).await;
            bytes += page_bytes;
            versions.extend(page);
            if *cursor.position() >= task.span.end || bytes >= env.config.file_bytes || is_checkpoint_due() {
                break;
            }
        }
        remove_token_key(&mut versions)?;
        let data = self.collection.write_data(self.end, env.router.request_id()?, &versions).await?;
        let completed = KeySpan::new(first_key, cursor.position().min(&task.span.end).detached()).ok();
        Ok(IndexEntry { layer: task.layer, completed, data })
    }

    async fn read_page(&self, cursor: &mut Cursor) -> Result<Vec<Version>> {
        let (router, start) = (&self.env.router.in_class(WorkClass::Background), self.start.timestamp());
        match cursor {
            Cursor::Snapshot(rest) => {
                let (span, bytes_max) = (rest.clone(), self.env.config.batch_bytes as u64);
                let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max, at: Some(start) };
                let chunk = router.scan(request, self.env.deadline()).await?;
                rest.start = chunk.resume.unwrap_or_else(|| rest.end.clone());
                let version = |Row { key, value, timestamp }| Version { key, timestamp, value: Some(value) };
                Ok(chunk.rows.into_iter().map(version).collect())
            }
            Cursor::Changes(scan) => {
                let (changes, _) = scan.next_page(router, start, self.end.timestamp()).await?;
                let version = |Change { key, value, timestamp, .. }| Version { key, timestamp, value };
                Ok(changes.into_iter().map(version).collect())
            }
        }
    }
}

/// Removes the key that signs tokens. Otherwise, read access to a backup would be enough to forge a login.
fn remove_token_key(versions: &mut [Version]) -> Result<()> {
    let users = auth::catalog_key();
    for version in versions.iter_mut().filter(|version| version.key == users) {
        version.value = version.value.as_deref().map(auth::export).transpose()?;
    }
    Ok(())
}
