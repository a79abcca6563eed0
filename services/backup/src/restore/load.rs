//! Writes the rows of a backup to offline ranges.
//!
//! The keys are divided into a few *partitions*, which are loaded concurrently and each in key order. A partition
//! splits its range ahead of its writes, so no range outgrows the size limit. Writing a row twice is harmless.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Backoff, KvError};
use flotilla_system::SystemError;
use flotilla_system::jobs::JobId;
use flotilla_types::{Key, KeySpan, Limits, Timestamp, keys};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use super::destination::split;
use super::plan::Plan;
use crate::Result;
use crate::collection::{BackupView, MERGE_BYTES, RowReader};
use crate::environment::Environment;
use crate::throttle::Throttle;

const BATCH_ROWS_MAX: usize = 2048;
/// The number of writes that one partition has in flight.
const WRITES_IN_FLIGHT: usize = 4;
const FILES_PER_PARTITION_MIN: usize = 4;
/// A partition merges about one file of each backup in the chain. A long chain gets fewer partitions with more memory.
const OPEN_FILES_MAX: usize = 64;
const OVERLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Divides the keys of `view` into at most `concurrency` spans with similar numbers of files.
pub(super) fn partitions(view: &BackupView, concurrency: usize) -> Vec<KeySpan> {
    let count = concurrency.min(OPEN_FILES_MAX / view.backups).max(1);
    let step = view.files.len().div_ceil(count).max(FILES_PER_PARTITION_MIN);
    let mut bounds = vec![Key::MIN];
    bounds.extend(view.files.iter().step_by(step).skip(1).map(|file| file.keys.start.clone()));
    bounds.push(Key::MAX);
    bounds.windows(2).filter_map(|pair| KeySpan::new(pair[0].clone(), pair[1].clone()).ok()).collect()
}

/// The report that a partition has been loaded up to a key of the backup.
pub(super) struct Loaded {
    pub(super) partition: usize,
    /// Exclusive.
    pub(super) up_to: Key,
    /// The number of rows since the partition's previous report.
    pub(super) rows: u64,
}

/// The rows of one write, with their keys in the cluster.
struct Batch {
    rows: Vec<(Key, Bytes)>,
    bytes: usize,
    /// The key in the backup of the last row.
    last_source: Key,
}

/// The versions that belonged to sessions. Sessions are not restored, so nothing would ever delete these keys.
///
/// Only a hash of each key is kept, because users decide how many long keys there are. Two keys can be confused only if
/// they were written at the same timestamp.
#[derive(Default)]
pub(super) struct EphemeralVersions(BTreeSet<(Timestamp, u64)>);

impl EphemeralVersions {
    /// The memory of one version, including the unused space in the set's nodes, in bytes.
    const VERSION_BYTES: usize = 48;

    pub(super) async fn read(view: &mut BackupView) -> Result<Self> {
        let mut reader = view.reader(flotilla_coordination::ownership_span(), MERGE_BYTES);
        let mut versions = BTreeSet::new();
        while let Some(row) = reader.next().await? {
            if let Some((key, at)) = flotilla_coordination::owned_version(&row).filter(|(key, _)| *key >= keys::USER) {
                view.hold(Self::VERSION_BYTES)?;
                versions.insert((at, key_hash(&key)));
            }
        }
        Ok(Self(versions))
    }

    fn contains(&self, (key, at): &(Key, Timestamp)) -> bool {
        !self.0.is_empty() && self.0.contains(&(*at, key_hash(key)))
    }
}

fn key_hash(key: &Key) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

/// Loads the rows of one restore.
pub(super) struct Loader<'a> {
    pub(super) env: &'a Environment,
    pub(super) job: JobId,
    /// When the job began its work. It is the same for all owners of the job, which must write the same values.
    pub(super) began: Timestamp,
    pub(super) view: &'a BackupView,
    pub(super) plan: &'a Plan,
    pub(super) throttle: &'a Throttle<'a>,
    pub(super) ephemeral_versions: &'a EphemeralVersions,
}

impl Loader<'_> {
    /// Loads `partitions`, `workers` at a time. The reports of each arrive in key order.
    pub(super) fn run(&self, partitions: &[KeySpan], workers: usize) -> BoxStream<'_, Result<Loaded>> {
        let merge_bytes = MERGE_BYTES * workers / partitions.len().clamp(1, workers);
        // A former owner of the job may have had more workers.
        let mut groups = Vec::new();
        for (group, spans) in partitions.chunks(workers).enumerate() {
            let numbered = (group * workers..).zip(spans);
            let streams = numbered.map(|(index, span)| self.load_partition(index, span.clone(), merge_bytes));
            groups.push(stream::select_all(streams));
        }
        stream::iter(groups).flatten().boxed()
    }

    fn load_partition(&self, partition: usize, span: KeySpan, merge_bytes: usize) -> BoxStream<'_, Result<Loaded>> {
        let range_bytes = (self.throttle.settings().range_max_size.0 / 2) as usize;
        // The first partition starts in an empty range. Each other one needs a range of its own.
        let free_bytes = if partition == 0 { range_bytes } else { 0 };
        let next = move |(mut reader, mut free_bytes): (RowReader, usize)| async move {
            let Some(batch) = self.read_batch(&mut reader).await? else { return Ok(None) };
            if free_bytes == 0 {
                split(self.env, &batch.rows[0].0).await?;
                free_bytes = range_bytes;
            }
            self.throttle.pause(batch.bytes, Duration::ZERO).await;
            let state = (reader, free_bytes.saturating_sub(batch.bytes));
            Ok(Some((self.write_batch(partition, batch), state)))
        };
        let reader = self.view.reader(span, merge_bytes);
        stream::try_unfold((reader, free_bytes), next).try_buffered(WRITES_IN_FLIGHT).boxed()
    }

    /// Returns the next rows to write, or `None` if there are no more.
    async fn read_batch(&self, reader: &mut RowReader) -> Result<Option<Batch>> {
        let mut batch = Batch { rows: Vec::new(), bytes: 0, last_source: Key::MIN };
        while batch.bytes < self.env.config.batch_bytes
            && batch.rows.len() < BATCH_ROWS_MAX
            && let Some(row) = reader.next().await?
        {
            let version = (row.key, row.timestamp);
            if let Some(key) = self.plan.destination(&version.0).filter(|_| !self.ephemeral_versions.contains(&version))
            {
                check_length(&version.0, &key)?;
                let value = flotilla_coordination::restored_value(&key, row.value, self.began);
                batch.bytes += key.as_bytes().len() + value.len();
                batch.rows.push((key, value));
                batch.last_source = version.0;
            }
        }
        Ok((!batch.rows.is_empty()).then_some(batch))
    }

    async fn write_batch(&self, partition: usize, batch: Batch) -> Result<Loaded> {
        let (router, deadline) = (&self.env.router, self.env.deadline());
        let (mut rest, mut backoff) = (&batch.rows[..], OVERLOAD_BACKOFF);
        while !rest.is_empty() {
            match router.restore_rows(self.job.0, rest, deadline).await {
                Ok(written) => rest = &rest[written..],
                // This is routine: a store that falls behind rejects a restore's writes before those of clients.
                Err(KvError::Overloaded { .. }) if self.env.mono() < deadline => router.back_off(&mut backoff).await,
                Err(error) => return Err(error.into()),
            }
        }
        metrics::counter!("flotilla_backup_restored_rows_total").increment(batch.rows.len() as u64);
        Ok(Loaded { partition, up_to: batch.last_source.next(), rows: batch.rows.len() as u64 })
    }
}

/// Fails if a new prefix makes a key too long for clients to read or delete.
fn check_length(source: &Key, key: &Key) -> Result<()> {
    let max = Limits::default().key_bytes;
    if key.as_bytes().len() > source.as_bytes().len() && keys::user_body(key).is_some_and(|body| body.len() > max) {
        return Err(SystemError::Rejected(format!("the new prefix makes a key longer than {max} bytes: shorten it")));
    }
    Ok(())
}
