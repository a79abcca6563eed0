//! Writes the rows of a backup to offline ranges.
//!
//! Each span is loaded in key order, and starts in a range of its own. The task splits that range ahead of its writes,
//! so no range outgrows the size limit. Writing a row twice is harmless.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Backoff, KvError};
use flotilla_system::SystemError;
use flotilla_system::jobs::JobId;
use flotilla_types::{Key, Limits, SafetyRule, Timestamp, keys};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use super::message::{Load, Progress, Reporter, Spans};
use crate::collection::{BackupView, MERGE_BYTES, RowReader, Version};
use crate::environment::Environment;
use crate::{Result, etcd};

const BATCH_ROWS_MAX: usize = 2048;
/// The number of writes that one task has in flight.
const WRITES_IN_FLIGHT: usize = 4;
const OVERLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Loads `spans` from `view`, with the memory of `workers` workers, and reports each write once it is durable.
pub(super) async fn run(
    env: &Environment,
    job: JobId,
    work: &Load,
    mut view: BackupView,
    workers: usize,
    spans: Spans,
    mut reporter: Reporter,
) -> Result<()> {
    let range_bytes = (env.reload_settings().await?.range_max_size.0 / 2) as usize;
    let ephemeral = if work.has_session_keys {
        EphemeralVersions::read(&mut view, &spans).await?
    } else {
        EphemeralVersions::default()
    };
    let (loader, mut is_reload_due) = (Loader { env, job, work, ephemeral, range_bytes }, env.checkpoint_timer());
    for (number, span) in spans {
        let mut writes = loader.load(view.reader(span.clone(), MERGE_BYTES * workers));
        let mut last_rows = 0;
        while let Some(Loaded { up_to, rows }) = writes.try_next().await? {
            // A span has only one last report.
            if up_to >= span.end {
                last_rows = rows;
                break;
            }
            reporter.progress(Progress { rows, ..Progress::new(number, &span, &up_to) }).await?;
            if is_reload_due() {
                env.reload_settings().await?;
            }
        }
        reporter.progress(Progress { rows: last_rows, ..Progress::new(number, &span, &span.end) }).await?;
    }
    Ok(())
}

/// The result of one write.
struct Loaded {
    /// The key of the backup that follows the last row.
    up_to: Key,
    rows: u64,
}

/// The rows of one write, with their keys in the cluster.
struct Batch {
    rows: Vec<(Key, Option<Bytes>)>,
    bytes: usize,
    /// The key in the backup of the last row.
    last_source: Key,
}

/// The versions that belonged to sessions. Sessions are not restored, so nothing would ever delete these keys.
///
/// Only a hash of each key is kept, because users decide how many long keys there are. Two keys can be confused only if
/// they were written at the same timestamp.
#[derive(Default)]
struct EphemeralVersions(BTreeSet<(Timestamp, u64)>);

impl EphemeralVersions {
    /// The memory of one version, including the unused space in the set's nodes, in bytes.
    const VERSION_BYTES: usize = 48;

    /// Reads the versions whose keys lie in `spans`.
    async fn read(view: &mut BackupView, spans: &Spans) -> Result<Self> {
        let mut reader = view.reader(flotilla_coordination::ownership_span(), MERGE_BYTES);
        let mut versions = BTreeSet::new();
        while let Some(row) = reader.next().await? {
            if let Some((key, at)) = flotilla_coordination::owned_version(&row)
                && key >= keys::USER
                && spans.iter().any(|(_, span)| span.contains(&key))
            {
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

/// Loads the rows of one task.
struct Loader<'a> {
    env: &'a Environment,
    job: JobId,
    work: &'a Load,
    ephemeral: EphemeralVersions,
    /// The amount of data after which a new range starts.
    range_bytes: usize,
}

impl Loader<'_> {
    /// Writes the rows of `reader`. The results arrive in key order.
    fn load(&self, reader: RowReader) -> BoxStream<'_, Result<Loaded>> {
        let next = move |(mut reader, mut free_bytes): (RowReader, usize)| async move {
            let Some(batch) = self.read_batch(&mut reader).await? else { return Ok(None) };
            if free_bytes == 0 {
                self.env.split(&batch.rows[0].0).await?;
                free_bytes = self.range_bytes;
            }
            self.env.pause(batch.bytes, Duration::ZERO).await;
            let state = (reader, free_bytes.saturating_sub(batch.bytes));
            Ok(Some((self.write_batch(batch), state)))
        };
        stream::try_unfold((reader, self.range_bytes), next).try_buffered(WRITES_IN_FLIGHT).boxed()
    }

    /// Returns the next rows to write, or `None` if there are no more.
    async fn read_batch(&self, reader: &mut RowReader) -> Result<Option<Batch>> {
        let mut batch = Batch { rows: Vec::new(), bytes: 0, last_source: Key::MIN };
        while batch.bytes < self.env.config.batch_bytes
            && batch.rows.len() < BATCH_ROWS_MAX
            && let Some(Version { key: source, timestamp, value }) = reader.next_version().await?
        {
            let Load { keys, step, after, began, skips_etcd_logs, .. } = self.work;
            // The owner of the job has written the heads of etcd keyspaces.
            let is_head = keys::etcd_parts(&source).is_some_and(|(_, row)| row == keys::ETCD_HEAD);
            let is_skipped =
                is_head || (*skips_etcd_logs && etcd::is_in_log(&source)) || (value.is_none() && after.is_none());
            let Some(key) = keys.destination(&source).filter(|_| !is_skipped) else { continue };
            let version = (source, timestamp);
            let value = value.filter(|_| !keys.excludes(&version.0) && !self.ephemeral.contains(&version));
            // A standby may have an earlier value of the key.
            if value.is_some() || *step > 0 {
                check_length(&version.0, &key)?;
                let value = value.map(|value| flotilla_coordination::restored_value(&key, value, *began));
                batch.bytes += key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len);
                batch.rows.push((key, value));
                batch.last_source = version.0;
            }
        }
        Ok((!batch.rows.is_empty()).then_some(batch))
    }

    async fn write_batch(&self, batch: Batch) -> Result<Loaded> {
        let (router, deadline) = (&self.env.router, self.env.deadline());
        let step = if router.follows(SafetyRule::StandbySteps) { self.work.step } else { self.work.step.min(1) };
        let (mut rest, mut backoff) = (&batch.rows[..], OVERLOAD_BACKOFF);
        while !rest.is_empty() {
            match router.restore_rows(self.job.0, step, rest, deadline).await {
                Ok(written) => rest = &rest[written..],
                // This is routine: a store that falls behind rejects a restore's writes before those of clients.
                Err(KvError::Overloaded { .. }) if self.env.mono() < deadline => router.back_off(&mut backoff).await,
                Err(error) => return Err(error.into()),
            }
        }
        metrics::counter!("flotilla_backup_restored_rows_total").increment(batch.rows.len() as u64);
        Ok(Loaded { up_to: batch.last_source.next(), rows: batch.rows.len() as u64 })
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
