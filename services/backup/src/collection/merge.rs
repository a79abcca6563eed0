//! Computes the rows at one timestamp from the files of a chain of backups.
//!
//! The files are read in the order of their first keys, normally once each. When the next file starts at key k, all
//! versions of the keys below k have been seen, so their rows are final. Memory therefore holds only the files that
//! overlap one key, which is about one per backup. If even those exceed the reader's limit, it drops the highest keys,
//! and reads their files again when it has returned the others.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_kv::KvError;
use flotilla_system::SystemError;
use flotilla_types::budget::{Budget, Consumer, Exhausted, Reservation};
use flotilla_types::{Key, KeySpan, Row, Timestamp};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use super::manifest::IndexFile;
use super::{BackupId, Collection, DataFile, Layer, Version};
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
    /// The number of backups in the chain.
    pub(crate) backups: usize,
    /// The id of the cluster that was backed up. Empty in the view of a task.
    pub(crate) cluster: String,
    /// The time as of which the view shows the rows.
    pub(crate) at: Timestamp,
    /// Covers `files`, and what has been passed to [`Self::hold`].
    memory: Reservation,
}

impl BackupView {
    /// Reads the indexes of the chain that ends with backup `id`, which must cover `at`. Their memory is taken from
    /// `budget`.
    pub(crate) async fn open(collection: Collection, id: BackupId, at: Timestamp, budget: &Budget) -> Result<Self> {
        let (chain, memory) = (collection.chain(id).await?, budget.share(&Consumer::Node).reservation());
        let cluster = chain.last().map(|manifest| manifest.cluster.clone()).unwrap_or_default();
        let mut view = Self { collection, files: Vec::new(), backups: chain.len(), cluster, at, memory };
        for manifest in chain {
            let mut next = manifest.index;
            while let Some(index) = next {
                let IndexFile { previous, entries } = view.collection.index_file(&index).await?;
                let needed = entries.into_iter().filter(|entry| entry.layer != Layer::EtcdLogs || manifest.id == id);
                for data in needed.filter_map(|entry| entry.data) {
                    let key_bytes = data.keys.start.as_bytes().len() + data.keys.end.as_bytes().len();
                    view.hold(FILE_OVERHEAD + 3 * data.file.path.len() + key_bytes)?;
                    view.files.push(data);
                }
                next = previous;
            }
        }
        view.files.sort_by(|a, b| a.keys.cmp(&b.keys));
        Ok(view)
    }

    /// Returns the part of another node's view that a task needs. The caller accounts for the memory of `files`.
    pub(crate) fn of_task(
        collection: Collection,
        files: Vec<DataFile>,
        backups: usize,
        at: Timestamp,
        budget: &Budget,
    ) -> Self {
        let memory = budget.share(&Consumer::Node).reservation();
        Self { collection, files, backups, cluster: String::new(), at, memory }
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
        RowReader::new(Box::new(open), span, self.at, bytes_max)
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
    /// For each key that has not been returned, the newest version at or below `at` in the files read so far.
    newest: BTreeMap<Key, (Timestamp, Option<Bytes>)>,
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
        Self { open, files, span, end, at, newest: BTreeMap::new(), bytes: 0, bytes_max, final_below: Key::MIN }
    }

    /// Returns the next row, or `None` at the end of the span.
    pub(crate) async fn next(&mut self) -> Result<Option<Row>> {
        loop {
            while let Some(entry) = self.newest.first_entry().filter(|entry| *entry.key() < self.final_below) {
                let (key, (timestamp, value)) = entry.remove_entry();
                self.bytes -= row_bytes(&key, value.as_ref());
                if let Some(value) = value {
                    return Ok(Some(Row { key, value, timestamp }));
                }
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
        let is_hidden = self.newest.get(&key).is_some_and(|(newest, _)| *newest > timestamp);
        if timestamp > self.at || !self.span.contains(&key) || is_hidden {
            return;
        }
        // A slice would keep its whole file in memory.
        let value = value.as_deref().map(Bytes::copy_from_slice);
        self.bytes += row_bytes(&key, value.as_ref());
        if let Some((_, old)) = self.newest.insert(key.detached(), (timestamp, value)) {
            self.bytes -= row_bytes(&key, old.as_ref());
        }
        // One key stays, so that each pass advances.
        while self.bytes > self.bytes_max
            && self.newest.len() > 1
            && let Some((last, (_, dropped))) = self.newest.pop_last()
        {
            self.bytes -= row_bytes(&last, dropped.as_ref());
            self.span.end = last;
        }
    }
}

#[cfg(test)]
mod tests {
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

            files.sort();
            let files: Vec<Vec<Version>> = files.into_iter().map(|file| file.iter().map(version).collect()).collect();
            let open = move |_: &KeySpan| -> Files {
                stream::iter(files.clone()).map(|versions| Ok((versions[0].key.clone(), versions))).boxed()
            };
            let span = KeySpan { start: Key::new(vec![2]), end: Key::new(vec![18]) };
            let bytes_max = rows_max * (ROW_OVERHEAD + 2);
            let mut reader = RowReader::new(Box::new(open), span, Timestamp::from_wall(at.into()), bytes_max);
            let mut actual = Vec::new();
            while let Some(row) = block_on(reader.next()).unwrap() {
                prop_assert!(reader.bytes <= bytes_max);
                actual.push(row);
            }
            prop_assert_eq!(actual, expected);
        }
    }
}
