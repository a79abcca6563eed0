//! Applies entries of the log to the data rows.
//!
//! Every transaction here locks and rewrites the row `applied`, and checks it first. Committed entries never change, so
//! that is the only fence: it does not matter which sequencer applies them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KeyWrite, Txn, TxnOptions};
use flotilla_types::{Key, Priority, Purpose, Strength, Wait};

use crate::log::{Log, StoredLog, fenced};
use crate::records::{Applied, Checkpoint, Entry, LargeValue, Record, Selection, decode, encode};
use crate::snapshot::CheckpointData;
use crate::{EtcdError, KeyspaceName, Result};

/// Time limit for one transaction.
const TXN_TIMEOUT: Duration = Duration::from_secs(20);

/// Makes one checkpoint. `previous` is the last one that this sequencer has made, unless an attempt has failed since.
/// Without new entries, the checkpoint only gets a new timestamp.
pub(super) async fn advance(log: Log, previous: Option<Checkpoint>) -> Result<Checkpoint> {
    let (current, config) = (log.current()?, log.config());
    let writer = CheckpointWriter { stored: log.stored(), id: current.head.id, page_bytes: config.page_bytes };
    let previous = match previous {
        Some(previous) if previous.revision < current.head.revision => previous,
        _ => writer.renew().await?,
    };
    if previous.revision > current.head.revision {
        return Err(fenced());
    }
    // Only a recovery from a lost quorum can move the data rows back.
    let behind = || EtcdError::unavailable("its keys are behind their last checkpoint; see `flotilla recover`");
    if previous.revision < current.head.checkpoint.revision {
        return Err(behind());
    }
    let entries = log.recent_entries(&current, previous.revision, 2 * config.checkpoint_bytes).ok_or_else(behind)?;
    writer.apply(previous, &entries).await
}

/// Writes the data rows of the keyspace with the id `id`.
pub(crate) struct CheckpointWriter<'a> {
    pub(crate) stored: &'a StoredLog,
    pub(crate) id: u64,
    pub(crate) page_bytes: usize,
}

impl CheckpointWriter<'_> {
    /// Returns a checkpoint of the rows as they are now. Aborts a checkpoint in progress, whose sequencer may be dead.
    pub(crate) async fn renew(&self) -> Result<Checkpoint> {
        let deadline = self.deadline();
        let (txn, applied) = self.begin(Priority::High, deadline).await?;
        self.commit(txn, Vec::new(), applied, deadline).await
    }

    /// Applies the first of `entries`, which must follow `previous`, and those after it up to the next bulk deletion.
    /// Fails if the rows are no longer at the revision of `previous`.
    pub(crate) async fn apply(&self, mut previous: Checkpoint, entries: &[Arc<Entry>]) -> Result<Checkpoint> {
        let Some((first, rest)) = entries.split_first() else { return Ok(previous) };
        assert_eq!(first.after, previous.revision, "a checkpoint would skip or repeat revisions");
        for selection in first.bulk_deletes() {
            previous = self.delete_in_steps(previous, selection.clone()).await?;
        }
        let entries = &entries[..=rest.iter().take_while(|entry| entry.bulk_deletes().next().is_none()).count()];
        let mut changes = Vec::from_iter(entries.iter().flat_map(|entry| entry.changes()));
        // The sort is stable, so the changes of each key stay in the order of their revisions.
        changes.sort_by_key(|change| &change.key);
        let mut writes = Vec::new();
        for of_key in changes.chunk_by(|left, right| left.key == right.key) {
            let (first, last) = (of_key[0], of_key[of_key.len() - 1]);
            add_writes(&mut writes, &self.stored.name, &first.key, first.previous.as_ref(), last.current.as_ref());
        }
        metrics::counter!("flotilla_etcd_checkpoint_rows_total").increment(writes.len() as u64);
        self.write(previous, writes, entries[entries.len() - 1].last_revision()).await
    }

    /// Deletes the selected keys one page at a time. Readers do not notice, because the deletion stays in their overlay
    /// until a checkpoint has passed its revision.
    async fn delete_in_steps(&self, mut previous: Checkpoint, mut selection: Selection) -> Result<Checkpoint> {
        let StoredLog { router, name } = self.stored;
        // The rows have not changed since `previous`, but its timestamp may be old.
        previous = self.write(previous, Vec::new(), previous.revision).await?;
        loop {
            let data = CheckpointData::new(router.clone(), name.clone(), previous, self.page_bytes / 4);
            let (page, mut writes) = (data.page(&selection, 0, self.deadline()).await?, Vec::new());
            for (key, record) in &page.rows {
                add_writes(&mut writes, name, key, Some(record), None);
            }
            previous = self.write(previous, writes, previous.revision).await?;
            match page.resume {
                Some(resume) => selection.range.start = resume,
                None => return Ok(previous),
            }
        }
    }

    async fn write(&self, previous: Checkpoint, writes: Vec<KeyWrite>, revision: i64) -> Result<Checkpoint> {
        let deadline = self.deadline();
        let (txn, applied) = self.begin(Priority::Normal, deadline).await?;
        if applied.revision != previous.revision {
            return Err(fenced());
        }
        // Only the steps of a bulk deletion stay at their revision.
        let is_partial = revision == previous.revision;
        self.commit(txn, writes, Applied { revision, is_partial, ..applied }, deadline).await
    }

    /// Begins a transaction that holds the lock on `applied`, and returns that row.
    async fn begin(&self, priority: Priority, deadline: Duration) -> Result<(Txn, Applied)> {
        // Entries cannot be deleted before they are applied, so a nearly full disk must admit this.
        let router = self.stored.router.for_purpose(Purpose::FreeSpace).waiting_for_storage();
        let mut txn = router.begin(TxnOptions { priority, ..TxnOptions::default() })?;
        let row = txn.get_and_lock(self.stored.name.applied_key(), Strength::Exclusive, Wait::Block, deadline).await?;
        let applied: Option<Applied> = row.as_ref().map(decode).transpose()?;
        Ok((txn, applied.filter(|applied| applied.id == self.id).ok_or_else(fenced)?))
    }

    async fn commit(
        &self,
        mut txn: Txn,
        mut writes: Vec<KeyWrite>,
        applied: Applied,
        deadline: Duration,
    ) -> Result<Checkpoint> {
        writes.push(write(self.stored.name.applied_key(), Some(encode(&applied))));
        txn.write_many(writes, Wait::Block, deadline).await?;
        Ok(Checkpoint::new(applied.revision, txn.commit(deadline).await?.at))
    }

    fn deadline(&self) -> Duration {
        self.stored.router.clock().mono() + TXN_TIMEOUT
    }
}

/// Adds the writes that turn the rows of `key` from `old` into `new`, which must include its value.
pub(crate) fn add_writes(
    writes: &mut Vec<KeyWrite>,
    name: &KeyspaceName,
    key: &[u8],
    old: Option<&Record>,
    new: Option<&Record>,
) {
    if old.is_none() && new.is_none() {
        return;
    }
    writes.push(write(name.key_row(key), new.map(|record| encode(&record.without_large_value()))));
    let large = new.filter(|record| record.has_large_value());
    if large.is_some() || old.is_some_and(Record::has_large_value) {
        let encode_value = |record: &Record| {
            let value = record.value.clone().expect("a new version includes its value");
            encode(&LargeValue { mod_revision: record.mod_revision, value })
        };
        writes.push(write(name.value_row(key), large.map(encode_value)));
    }
    let [old_lease, new_lease] = [old, new].map(|record| record.map_or(0, |record| record.lease));
    if old_lease != 0 && old_lease != new_lease {
        writes.push(write(name.attachment_row(old_lease, key), None));
    }
    if new_lease != 0 {
        writes.push(write(name.attachment_row(new_lease, key), Some(Bytes::new())));
    }
}

pub(super) const fn write(key: Key, value: Option<Bytes>) -> KeyWrite {
    KeyWrite { key, value, must_be_absent: false }
}
