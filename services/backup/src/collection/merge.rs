//! Computes the rows at one timestamp from the files of a chain of backups.
//!
//! The files are read in the order of their first keys, normally once each. When the next file starts at key k, all
//! versions of the keys below k have been seen, so their rows are final. Memory therefore holds only the files that
//! overlap one key, which is about one per backup. If even those exceed the reader's limit, it drops the highest keys,
//! and reads their files again when it has returned the others.
//!
//! The same reader returns the changes of an interval for a standby, and all versions for a merge of segments.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_kv::KvError;
use flotilla_system::SystemError;
use flotilla_types::budget::{Budget, Consumer, Exhausted, Reservation};
use flotilla_types::{Key, KeySpan, Row, Timestamp};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use super::manifest::IndexFile;
use super::{BackupId, Collection, DataFile, Layer, SegmentId, Version};
use crate::Result;

/// The number of files that a reader requests at a time.
const READ_AHEAD: usize = 2;
/// The memory for the rows of one reader, in bytes.
pub(crate) const MERGE_BYTES: usize = 16 << 20;
/// The memory of a row besides its key and value, in bytes.
const ROW_OVERHEAD: usize = 128;
/// The memory of a file's entry besides its path and keys, including the copies that readers make of it, in bytes.
const FILE_OVERHEAD: usize = 4 * size_of::<DataFile>();
/// The memory that is assumed for a row that a restore interprets, as a multiple of its size. That covers its decoding.
const DECODED_FACTOR: usize = 3;

/// The data that a chain of backups holds for one timestamp.
pub(crate) struct BackupView {
    pub(crate) collection: Collection,
    /// The data files of all backups in the chain, ordered by first key.
    pub(crate) files: Vec<DataFile>,
    /// The number of backups in the chain, and of segments.
    pub(crate) backups: usize,
    /// The id of the cluster that was backed up. Empty in the view of a task.
    pub(crate) cluster: String,
    /// The time as of which the view shows the rows.
    pub(crate) at: Timestamp,
    /// If set, the view shows only the keys that have changed since this time.
    pub(crate) after: Option<Timestamp>,
    /// The highest version of the cluster that wrote the files.
    pub(crate) cluster_version: u32,
    /// Covers `files`, and what has been passed to [`Self::hold`].
    memory: Reservation,
}

impl BackupView {
    /// Returns a view of `files`. The caller accounts for their memory.
    pub(crate) fn new(collection: Collection, files: Vec<DataFile>, at: Timestamp, budget: &Budget) -> Self {
        let memory = budget.share(&Consumer::Node).reservation();
        Self { collection, files, backups: 0, cluster: String::new(), at, after: None, cluster_version: 0, memory }
    }

    /// Reads the indexes of the chain that ends with backup `id`, and of the log from there to `at`. Their memory is
    /// taken from `budget`.
    pub(crate) async fn open(collection: Collection, id: BackupId, at: Timestamp, budget: &Budget) -> Result<Self> {
        let (chain, segments) = (collection.chain(id).await?, collection.cover(id.timestamp(), at).await?);
        let mut view = Self::new(collection, Vec::new(), at, budget);
        for manifest in chain {
            let has_etcd_logs = manifest.id == id && segments.is_empty();
            (view.backups, view.cluster) = (view.backups + 1, manifest.cluster);
            view.cluster_version = view.cluster_version.max(manifest.cluster_version);
            let mut next = manifest.index;
            while let Some(index) = next {
                let IndexFile { previous, entries } = view.collection.index_file(&index).await?;
                let needed = entries.into_iter().filter(|entry| entry.layer != Layer::EtcdLogs || has_etcd_logs);
                view.add_files(needed.filter_map(|entry| entry.data))?;
                next = previous;
            }
        }
        view.with_segments(segments).await
    }

    /// Reads the indexes of the log in (`after`, `at`].
    pub(crate) async fn of_changes(
        collection: Collection,
        after: Timestamp,
        at: Timestamp,
        budget: &Budget,
    ) -> Result<Self> {
        let segments = collection.cover(after, at).await?;
        Self { after: Some(after), ..Self::new(collection, Vec::new(), at, budget) }.with_segments(segments).await
    }

    /// Adds the files of consecutive segments. Only a view of all rows gets the tails of the etcd logs.
    async fn with_segments(mut self, ids: Vec<SegmentId>) -> Result<Self> {
        let (collection, last) = (self.collection.clone(), ids.last().copied().filter(|_| self.after.is_none()));
        let mut segments = collection.segments(ids);
        while let Some(segment) = segments.try_next().await? {
            self.backups += 1;
            self.cluster_version = self.cluster_version.max(segment.cluster_version);
            self.add_files(segment.changes)?;
            self.add_files(segment.etcd_logs.into_iter().filter(|_| Some(segment.id) == last))?;
        }
        self.files.sort_by(|a, b| a.keys.cmp(&b.keys));
        Ok(self)
    }

    fn add_files(&mut self, files: impl IntoIterator<Item = DataFile>) -> Result<()> {
        for data in files {
            let key_bytes = data.keys.start.as_bytes().len() + data.keys.end.as_bytes().len();
            self.hold(FILE_OVERHEAD + 3 * data.file.path.len() + key_bytes)?;
            self.files.push(data);
        }
        Ok(())
    }

    /// Reserves `bytes` more for as long as the view exists. Fails if the node's restores have too little memory. The
    /// error is transient if other work holds that memory, so the job releases its own and tries again.
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<()> {
        self.memory.try_grow(bytes).map_err(|cause| {
            if cause == Exhausted::Parent {
                let (queue, retry_after) = ("the node's memory".into(), std::time::Duration::from_secs(1));
                return SystemError::Kv(KvError::Overloaded { queue, retry_after });
            }
            SystemError::Rejected(format!(
                "the backup's list of files, SQL catalog and session keys need more than the {} of memory that this \
                 node has for them: wait for other restores to end, or raise --memory on the nodes",
                bytesize::ByteSize(self.memory.amount() as u64)
            ))
        })
    }

    /// Returns a reader of the rows in `span`, which holds at most `bytes_max` of them, or one.
    pub(crate) fn reader(&self, span: KeySpan, bytes_max: usize) -> RowReader {
        let all: Vec<_> = self.files.iter().filter(|file| file.keys.overlaps(&span)).cloned().collect();
        let collection = self.collection.clone();
        let open = move |rest: &KeySpan| -> Files {
            let files: Vec<_> = all.iter().filter(|file| file.keys.overlaps(rest)).cloned().collect();
            let collection = collection.clone();
            let read = move |file: DataFile| {
                let collection = collection.clone();
                async move { collection.versions(&file).await.map(|versions| (file.keys.start, versions)) }
            };
            stream::iter(files).map(read).buffered(READ_AHEAD).boxed()
        };
        RowReader { after: self.after, ..RowReader::new(Box::new(open), span, self.at, bytes_max) }
    }

    /// Returns all rows of a span, and reserves their memory with [`Self::hold`].
    pub(crate) async fn rows(&mut self, span: KeySpan) -> Result<Vec<Row>> {
        let (mut reader, mut rows) = (self.reader(span, MERGE_BYTES), Vec::new());
        while let Some(row) = reader.next().await? {
            self.hold(DECODED_FACTOR * row_bytes(&row.key, Some(&row.value)))?;
            rows.push(row);
        }
        Ok(rows)
    }

    /// Returns the value of `key`, or `None` if it did not exist.
    pub(crate) async fn value(&self, key: Key) -> Result<Option<Bytes>> {
        Ok(self.reader(KeySpan::point(key), MERGE_BYTES).next().await?.map(|row| row.value))
    }
}

/// The first key and the versions of each file, ordered by first key.
type Files = BoxStream<'static, Result<(Key, Vec<Version>)>>;

/// Starts to read the files that overlap a span.
type OpenFiles = Box<dyn Fn(&KeySpan) -> Files + Send + Sync>;

/// Returns the rows of a span in key order, with their original timestamps.
pub(crate) struct RowReader {
    open: OpenFiles,
    files: Files,
    /// The keys of the current pass over the files. Its end is lowered when their rows do not fit.
    span: KeySpan,
    /// The end of the last pass.
    end: Key,
    at: Timestamp,
    /// See [`BackupView::after`].
    after: Option<Timestamp>,
    /// Whether the older versions of a key are returned too.
    keeps_history: bool,
    /// For each key that has not been returned, the newest version at or below `at` in the files read so far. The
    /// timestamp next to the key is zero, unless the history is kept.
    newest: BTreeMap<(Key, Timestamp), (Timestamp, Option<Bytes>)>,
    /// The memory of `newest`, and its limit.
    bytes: usize,
    bytes_max: usize,
    /// No unread file has a key below this.
    final_below: Key,
}

fn row_bytes(key: &Key, value: Option<&Bytes>) -> usize {
    ROW_OVERHEAD + key.as_bytes().len() + value.map_or(0, Bytes::len)
}

impl RowReader {
    fn new(open: OpenFiles, span: KeySpan, at: Timestamp, bytes_max: usize) -> Self {
        let (files, end) = (open(&span), span.end.clone());
        Self {
            open,
            files,
            span,
            end,
            at,
            after: None,
            keeps_history: false,
            newest: BTreeMap::new(),
            bytes: 0,
            bytes_max,
            final_below: Key::MIN,
        }
    }

    /// Makes [`Self::next_version`] return all versions, in no particular order within a key.
    pub(crate) fn with_history(self) -> Self {
        Self { keeps_history: true, ..self }
    }

    /// Returns the next row, or `None` at the end of the span.
    pub(crate) async fn next(&mut self) -> Result<Option<Row>> {
        while let Some(Version { key, timestamp, value }) = self.next_version().await? {
            if let Some(value) = value {
                return Ok(Some(Row { key, value, timestamp }));
            }
        }
        Ok(None)
    }

    /// Like [`Self::next`], but returns deletions too.
    pub(crate) async fn next_version(&mut self) -> Result<Option<Version>> {
        loop {
            // The history of one key may not fit into memory, so it does not wait for the key's last file.
            let is_ready = |key: &Key| *key < self.final_below || (self.keeps_history && *key == self.final_below);
            if let Some(entry) = self.newest.first_entry().filter(|entry| is_ready(&entry.key().0)) {
                let ((key, _), (timestamp, value)) = entry.remove_entry();
                self.bytes -= row_bytes(&key, value.as_ref());
                return Ok(Some(Version { key, timestamp, value }));
            }
            if self.final_below >= self.span.end {
                if self.span.end == self.end {
                    return Ok(None);
                }
                self.span = KeySpan { start: self.span.end.clone(), end: self.end.clone() };
                self.files = (self.open)(&self.span);
                self.final_below = Key::MIN;
            }
            let (first_key, versions) = self.files.try_next().await?.unwrap_or((Key::MAX, Vec::new()));
            assert!(first_key >= self.final_below, "a file starts at {first_key}, below {}", self.final_below);
            self.final_below = first_key;
            versions.into_iter().for_each(|version| self.add(version));
        }
    }

    fn add(&mut self, Version { key, timestamp, value }: Version) {
        if timestamp > self.at || Some(timestamp) <= self.after || !self.span.contains(&key) {
            return;
        }
        let position = (key, if self.keeps_history { timestamp } else { Timestamp::ZERO });
        if self.newest.get(&position).is_some_and(|(newest, _)| *newest > timestamp) {
            return;
        }
        // A slice would keep its whole file in memory.
        let ((key, rank), value) = (position, value.as_deref().map(Bytes::copy_from_slice));
        self.bytes += row_bytes(&key, value.as_ref());
        if let Some((_, old)) = self.newest.insert((key.detached(), rank), (timestamp, value)) {
            self.bytes -= row_bytes(&key, old.as_ref());
        }
        // One key stays, so that each pass advances.
        while let Some((((first, _), _), ((last, _), _))) =
            self.newest.first_key_value().zip(self.newest.last_key_value())
            && ((self.bytes > self.bytes_max && first != last) || *last >= self.span.end)
            && let Some(((last, _), (_, dropped))) = self.newest.pop_last()
        {
            self.bytes -= row_bytes(&last, dropped.as_ref());
            self.span.end = last;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::executor::block_on;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    /// The value depends only on the arguments, because a resumed backup can store a version twice.
    fn version(&(key, time): &(u8, u8)) -> Version {
        let value = (!(key + time).is_multiple_of(3)).then(|| Bytes::from(vec![time]));
        Version { key: Key::new(vec![key]), timestamp: Timestamp::from_wall(time.into()), value }
    }

    proptest! {
        #[test]
        fn rows_equal_a_full_replay(
            mut files in vec(btree_set((0..20u8, 0..9u8), 1..9), 0..9),
            at in 0..9u8,
            rows_max in 1..20usize,
        ) {
            let replay = |key| {
                let newest = files.iter().flatten().filter(|(other, time)| *other == key && *time <= at).max()?;
                let Version { key, timestamp, value } = version(newest);
                Some(Row { key, value: value?, timestamp })
            };
            let expected: Vec<_> = (2..18).filter_map(replay).collect();

            let history: BTreeSet<_> =
                files.iter().flatten().filter(|(key, _)| (2..18).contains(key)).copied().collect();

            files.sort();
            let files: Vec<Vec<Version>> = files.into_iter().map(|file| file.iter().map(version).collect()).collect();
            let open = move |_: &KeySpan| -> Files {
                stream::iter(files.clone()).map(|versions| Ok((versions[0].key.clone(), versions))).boxed()
            };
            let span = KeySpan { start: Key::new(vec![2]), end: Key::new(vec![18]) };
            let bytes_max = rows_max * (ROW_OVERHEAD + 2);
            let mut reader =
                RowReader::new(Box::new(open.clone()), span.clone(), Timestamp::from_wall(at.into()), bytes_max);
            let mut actual = Vec::new();
            while let Some(row) = block_on(reader.next()).unwrap() {
                prop_assert!(reader.bytes <= bytes_max);
                actual.push(row);
            }
            prop_assert_eq!(actual, expected);

            let mut reader = RowReader::new(Box::new(open), span, Timestamp::MAX, bytes_max).with_history();
            let versions = std::iter::from_fn(|| block_on(reader.next_version()).unwrap());
            let actual: Vec<_> = versions.map(|it| (it.key.as_bytes()[0], it.timestamp.wall as u8)).collect();
            prop_assert!(actual.is_sorted_by_key(|(key, _)| key));
            prop_assert_eq!(BTreeSet::from_iter(actual), history);
        }
    }
}
