//! Computes the rows at one timestamp from the files of a chain of backups.
//!
//! The files are read in the order of their first keys, and each of them once. When the next file starts at key k, all
//! versions of the keys below k have been seen, so their rows are final. Memory therefore holds only the files that
//! overlap one key, which is about one per backup.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, Row, Timestamp};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use super::{BackupId, Collection, DataFile, Version};
use crate::Result;

/// The number of files that a reader requests at a time.
const READ_AHEAD: usize = 2;

/// The data that a chain of backups holds for one timestamp.
pub(crate) struct BackupView {
    pub(crate) collection: Collection,
    /// The data files of all backups in the chain, ordered by first key.
    pub(crate) files: Vec<DataFile>,
    /// The number of backups in the chain.
    pub(crate) backups: usize,
    /// The id of the cluster that was backed up.
    pub(crate) cluster: String,
    /// The time as of which the view shows the rows.
    pub(crate) at: Timestamp,
}

impl BackupView {
    /// Reads the indexes of the chain that ends with backup `id`, which must cover `at`.
    pub(crate) async fn open(collection: Collection, id: BackupId, at: Timestamp) -> Result<Self> {
        let (chain, mut files) = (collection.chain(id).await?, Vec::new());
        for manifest in &chain {
            files.extend(collection.index(manifest).await?.into_data_files());
        }
        files.sort_by(|a, b| a.keys.cmp(&b.keys));
        let cluster = chain.last().map(|manifest| manifest.cluster.clone()).unwrap_or_default();
        Ok(Self { collection, files, backups: chain.len(), cluster, at })
    }

    /// Returns a reader of the rows in `span`.
    pub(crate) fn reader(&self, span: KeySpan) -> RowReader {
        let files: Vec<_> = self.files.iter().filter(|file| file.keys.overlaps(&span)).cloned().collect();
        let collection = self.collection.clone();
        let read = move |file: DataFile| {
            let collection = collection.clone();
            async move { collection.versions(&file).await.map(|versions| (file.keys.start, versions)) }
        };
        RowReader::new(stream::iter(files).map(read).buffered(READ_AHEAD).boxed(), span, self.at)
    }

    /// Returns all rows of a span that fits in memory.
    pub(crate) async fn rows(&self, span: KeySpan) -> Result<Vec<Row>> {
        let (mut reader, mut rows) = (self.reader(span), Vec::new());
        while let Some(row) = reader.next().await? {
            rows.push(row);
        }
        Ok(rows)
    }

    /// Returns the value of `key`, or `None` if it did not exist.
    pub(crate) async fn value(&self, key: Key) -> Result<Option<Bytes>> {
        Ok(self.reader(KeySpan::point(key)).next().await?.map(|row| row.value))
    }
}

/// The first key and the versions of each file, ordered by first key.
type Files = BoxStream<'static, Result<(Key, Vec<Version>)>>;

/// Returns the rows of a span in key order, with their original timestamps.
pub(crate) struct RowReader {
    files: Files,
    span: KeySpan,
    at: Timestamp,
    /// For each key that has not been returned, the newest version at or below `at` in the files read so far.
    newest: BTreeMap<Key, (Timestamp, Option<Bytes>)>,
    /// No unread file has a key below this.
    final_below: Key,
}

impl RowReader {
    fn new(files: Files, span: KeySpan, at: Timestamp) -> Self {
        Self { files, span, at, newest: BTreeMap::new(), final_below: Key::MIN }
    }

    /// Returns the next row, or `None` at the end of the span.
    pub(crate) async fn next(&mut self) -> Result<Option<Row>> {
        loop {
            while let Some(entry) = self.newest.first_entry().filter(|entry| *entry.key() < self.final_below) {
                if let (key, (timestamp, Some(value))) = entry.remove_entry() {
                    return Ok(Some(Row { key, value, timestamp }));
                }
            }
            if self.final_below == Key::MAX {
                return Ok(None);
            }
            let (first_key, versions) = self.files.try_next().await?.unwrap_or((Key::MAX, Vec::new()));
            assert!(first_key >= self.final_below, "a file starts at {first_key}, below {}", self.final_below);
            self.final_below = first_key;
            versions.into_iter().for_each(|version| self.add(version));
        }
    }

    fn add(&mut self, Version { key, timestamp, value }: Version) {
        if timestamp <= self.at && self.span.contains(&key) {
            let newest = self.newest.entry(key).or_default();
            if timestamp >= newest.0 {
                *newest = (timestamp, value);
            }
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
        fn rows_equal_a_full_replay(mut files in vec(btree_set((0..20u8, 0..9u8), 1..9), 0..9), at in 0..9u8) {
            let replay = |key| {
                let newest = files.iter().flatten().filter(|(other, time)| *other == key && *time <= at).max()?;
                let Version { key, timestamp, value } = version(newest);
                Some(Row { key, value: value?, timestamp })
            };
            let expected: Vec<_> = (2..18).filter_map(replay).collect();

            files.sort();
            let files = files.into_iter().map(|file| file.iter().map(version).collect::<Vec<_>>());
            let files = stream::iter(files.map(|versions| Ok((versions[0].key.clone(), versions))));
            let span = KeySpan { start: Key::new(vec![2]), end: Key::new(vec![18]) };
            let mut reader = RowReader::new(files.boxed(), span, Timestamp::from_wall(at.into()));
            let actual: Vec<_> = std::iter::from_fn(|| block_on(reader.next()).unwrap()).collect();
            prop_assert_eq!(actual, expected);
        }
    }
}
