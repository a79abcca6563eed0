//! Fills a keyspace with one revision of another etcd. The keys go straight into the data rows, and the log starts
//! after that revision.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_kv::{GetManyRequest, KeyWrite, KvError, ScanRequest, Txn};
use flotilla_system::SystemError;
use flotilla_types::{Key, Timestamp, Wait};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{DeletionStep, KeyspaceAdmin, Result, commit, etcd_failure, write};
use crate::protocol::KeyValue;
use crate::records::{Applied, Checkpoint, Head, Lease, Origin, Record, State};
use crate::sequencer::checkpoint::add_writes;
use crate::sequencer::leases::deadline_after;
use crate::{KEY_BYTES_MAX, KeyspaceName};

/// Maximum size of an imported value, in bytes. The source may have accepted larger requests than an endpoint does.
const VALUE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of leases and keys in a batch.
const BATCH_ITEMS_MAX: usize = 4096;
/// The highest revision, version and term that is accepted. All of them must be able to grow.
const COUNTER_MAX: i64 = 1 << 62;
/// The revision in the head of an import that is still deleting older rows.
const UNPREPARED: i64 = 0;

/// The state of the etcd cluster that an import copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImportSource {
    /// The revision at which the keys are read.
    pub revision: i64,
    /// The keyspace reports higher terms, because Patroni rejects a response whose term is below an earlier one.
    pub raft_term: u64,
}

/// Leases and keys that are imported together. No other batch may have one of the keys.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ImportBatch {
    /// The id of each lease, and the TTL with which it was granted, in seconds.
    pub leases: Vec<(i64, i64)>,
    /// The keys in ascending order. Their leases must be in this batch or in an earlier one.
    pub keys: Vec<KeyValue>,
}

impl KeyspaceAdmin {
    /// Reserves the keyspace for this import, and deletes some of the rows that an unfinished import or drop has left.
    /// Batches are accepted after the last step.
    ///
    /// # Errors
    /// Returns `Rejected` if the keyspace is in use, or if this import has ended or was replaced.
    pub fn prepare_import(
        &self,
        source: ImportSource,
        resume: Option<Key>,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<DeletionStep>> {
        Box::pin(async move {
            if !(1..=COUNTER_MAX).contains(&source.revision) || source.raft_term > COUNTER_MAX.unsigned_abs() {
                let ImportSource { revision, raft_term } = source;
                return Err(SystemError::Invalid(format!("revision {revision} or term {raft_term} is out of range")));
            }
            let is_first = resume.is_none();
            let head = self.restarting(deadline, || self.reserve(source, is_first, deadline).boxed()).await?;
            if head.revision != UNPREPARED {
                return Ok(DeletionStep::default());
            }
            let mut step = self.delete_rows(&head, resume, deadline).await?;
            if step.resume.is_none() {
                let attempt = || self.accept_batches(source.revision, deadline).boxed();
                step.has_completed = self.restarting(deadline, attempt).await?;
            }
            Ok(step)
        })
    }

    /// Returns the head of this import. Only its first step may replace another one.
    async fn reserve(&self, source: ImportSource, is_first: bool, deadline: Duration) -> Result<Head> {
        let router = &self.stored.router;
        let (mut txn, old) = self.lock_head(router, deadline).await?;
        if !is_first || old.is_some_and(|old| old.id == self.id) {
            return self.own_head(old);
        }
        if let Some(old) = old.filter(|old| !matches!(old.state(), State::Importing | State::Dropping))
            && (old.has_had_keys() || self.has_leases(&mut txn, deadline).await?)
        {
            let name = &self.stored.name;
            return Err(SystemError::Rejected(format!(
                "the etcd keyspace {name} is in use: it has {}; import into another keyspace, or stop its clients and \
                 run `flotilla etcd drop {name} --yes` first",
                if old.has_had_keys() { format!("reached revision {}", old.revision) } else { "leases".to_owned() }
            )));
        }
        let initial = Head::initial(self.id, router.clock().now().map_err(KvError::from)?);
        let epoch = old.map_or(0, |old| old.epoch).max(source.raft_term);
        let head = self.next_epoch(&Head { state: State::Importing.into(), revision: UNPREPARED, epoch, ..initial })?;
        self.commit_head(txn, Some(head), None, deadline).await?;
        Ok(head)
    }

    async fn has_leases(&self, txn: &mut Txn, deadline: Duration) -> Result<bool> {
        let mut span = self.stored.name.lease_rows();
        loop {
            let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 1, bytes_max: 1, at: None };
            let chunk = Box::pin(txn.scan(request, Wait::Block, deadline)).await?;
            match chunk.resume.filter(|resume| chunk.rows.is_empty() && *resume < span.end) {
                Some(resume) => span.start = resume,
                None => return Ok(!chunk.rows.is_empty()),
            }
        }
    }

    /// Changes the head, which also fences delayed deletions. Returns `false` if that was already done.
    async fn accept_batches(&self, revision: i64, deadline: Duration) -> Result<bool> {
        let (txn, head) = self.lock_head(&self.stored.router, deadline).await?;
        let head = self.own_head(head)?;
        if head.revision != UNPREPARED {
            return Ok(false);
        }
        let (index, compact_revision, log_start) = (head.index + 1, revision, revision);
        let head = Head { index, revision, compact_revision, log_start, origin: Origin::Import.into(), ..head };
        self.commit_head(txn, Some(head), None, deadline).await.map(|_| true)
    }

    /// Stores a batch atomically.
    ///
    /// # Errors
    /// Returns `Invalid` for a key or a lease that cannot be stored, and `Rejected` if this import is not in progress.
    pub fn import_batch<'a>(&'a self, batch: &'a ImportBatch, deadline: Duration) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.restarting(deadline, move || self.write_batch(batch, deadline).boxed()))
    }

    async fn write_batch(&self, batch: &ImportBatch, deadline: Duration) -> Result<()> {
        let name = &self.stored.name;
        let (mut txn, head) = self.read_head(&self.stored.router.waiting_for_storage(), deadline).await?;
        let writes = batch.writes(name, self.prepared_head(head)?.revision).map_err(SystemError::Invalid)?;
        let mut leases: BTreeSet<i64> = batch.keys.iter().map(|key| key.lease).filter(|lease| *lease != 0).collect();
        for (id, _) in &batch.leases {
            leases.remove(id);
        }
        if !leases.is_empty() {
            let keys = leases.iter().map(|lease| name.lease_row(*lease)).collect();
            let request = GetManyRequest { keys, lock: None, bytes_max: u64::MAX };
            let rows = Box::pin(txn.get_many(request, Wait::Block, deadline)).await?;
            if let Some((lease, _)) = leases.iter().zip(rows).find(|(_, row)| row.is_none()) {
                return Err(SystemError::Invalid(format!("lease {lease:x} must be imported before its keys")));
            }
        }
        commit(txn, writes, deadline).await.map(drop)
    }

    /// Makes the keyspace serve. Returns its revision, or `None` if an earlier call has finished the import.
    ///
    /// # Errors
    /// Returns `Rejected` if this import was aborted or replaced, or if a recovery may have lost some of its batches.
    pub fn finish_import(&self, deadline: Duration) -> BoxFuture<'_, Result<Option<i64>>> {
        Box::pin(async move {
            // Every batch has read the head, so a write of the head commits above all of them. Its timestamp is the
            // first checkpoint, which only a second write can name.
            let Some((_, at)) = self.restarting(deadline, || self.seal(None, deadline).boxed()).await? else {
                return Ok(None);
            };
            let sealed = self.restarting(deadline, || self.seal(Some(at), deadline).boxed()).await?;
            Ok(sealed.map(|(revision, _)| revision))
        })
    }

    /// Rewrites the head, and makes the keyspace serve if there is a timestamp for its checkpoint. Returns the revision
    /// and the commit timestamp, or `None` if the import is already finished.
    async fn seal(&self, checkpoint_at: Option<Timestamp>, deadline: Duration) -> Result<Option<(i64, Timestamp)>> {
        let (txn, head) = self.lock_head(&self.stored.router, deadline).await?;
        if head.is_some_and(|head| head.id == self.id && head.state() == State::Serving) {
            return Ok(None);
        }
        let head = self.prepared_head(head)?;
        let head = Head { index: head.index + 1, ..head };
        let (revision, serving) = (head.revision, Head { state: State::Serving.into(), ..head });
        if self.stored.state(&serving, deadline).await.map_err(|error| etcd_failure(&error))? != State::Serving {
            return Err(SystemError::Rejected("a recovery may have lost imported keys: import again".to_owned()));
        }
        let head = checkpoint_at.map_or(head, |at| Head { checkpoint: Checkpoint::new(revision, at), ..serving });
        let applied = Applied { id: self.id, revision, is_partial: false };
        let at = self.commit_head(txn, Some(head), Some(applied), deadline).await?;
        Ok(Some((revision, at)))
    }

    fn own_head(&self, head: Option<Head>) -> Result<Head> {
        head.filter(|head| head.id == self.id && head.state() == State::Importing).ok_or_else(|| {
            SystemError::Rejected(format!(
                "this import into the etcd keyspace {} is not in progress: it has ended, or another import or a drop \
                 has replaced it; see `flotilla etcd ls`",
                self.stored.name
            ))
        })
    }

    fn prepared_head(&self, head: Option<Head>) -> Result<Head> {
        let unprepared = || SystemError::Rejected("the import is not prepared: repeat PrepareImport".to_owned());
        Some(self.own_head(head)?).filter(|head| head.revision != UNPREPARED).ok_or_else(unprepared)
    }
}

impl ImportBatch {
    /// Validates the batch against the source's `revision`, and returns its rows. The error is a message for the user.
    fn writes(&self, name: &KeyspaceName, revision: i64) -> std::result::Result<Vec<KeyWrite>, String> {
        let items = self.leases.len() + self.keys.len();
        if !(1..=BATCH_ITEMS_MAX).contains(&items) {
            return Err(format!("a batch must have 1 to {BATCH_ITEMS_MAX} leases and keys, but has {items}"));
        }
        if !self.keys.is_sorted_by(|first, second| first.key < second.key) {
            return Err("the keys of a batch must be distinct and in ascending order".to_owned());
        }
        let mut writes = Vec::with_capacity(items);
        for &(id, ttl_seconds) in &self.leases {
            if id == 0 || ttl_seconds <= 0 {
                return Err(format!("cannot import lease {id:x} with a TTL of {ttl_seconds} s: neither may be zero"));
            }
            // The lease clock stays at zero until a sequencer serves the keyspace.
            let lease = Lease { id, ttl_seconds, deadline: deadline_after(0, ttl_seconds), ..Lease::default() };
            writes.push(write(name.lease_row(id), Some(&lease)));
        }
        for pair in &self.keys {
            let record = record(pair, revision).map_err(|problem| {
                format!("cannot import the key \"{}\": {problem}", pair.key[..pair.key.len().min(200)].escape_ascii())
            })?;
            add_writes(&mut writes, name, &pair.key, None, Some(&record));
        }
        Ok(writes)
    }
}

fn record(pair: &KeyValue, revision: i64) -> std::result::Result<Record, String> {
    let KeyValue { ref key, ref value, create_revision, mod_revision, version, lease } = *pair;
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Err(format!("it has {} bytes, but must have 1 to {KEY_BYTES_MAX}; delete it in the source", key.len()));
    }
    if value.len() > VALUE_BYTES_MAX {
        let bytes = value.len();
        return Err(format!(
            "its value has {bytes} bytes, and the limit is {VALUE_BYTES_MAX}; delete it in the source"
        ));
    }
    if ![1, create_revision, mod_revision, revision].is_sorted() || !(1..=COUNTER_MAX).contains(&version) {
        return Err(format!(
            "version {version}, created at revision {create_revision} and modified at {mod_revision}, cannot exist at \
             revision {revision}"
        ));
    }
    let (value_bytes, value) = (value.len() as u32, Some(value.clone()));
    Ok(Record { create_revision, mod_revision, version, lease, value, value_bytes })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn pair(key: &'static str) -> KeyValue {
        KeyValue { key: key.into(), value: "v".into(), create_revision: 2, mod_revision: 5, version: 3, lease: 0 }
    }

    fn rows(leases: &[(i64, i64)], keys: &[KeyValue]) -> std::result::Result<usize, String> {
        let batch = ImportBatch { leases: leases.to_vec(), keys: keys.to_vec() };
        batch.writes(&KeyspaceName::default(), 5).map(|writes| writes.len())
    }

    #[test]
    fn large_values_and_attachments_get_rows_of_their_own() {
        let large = KeyValue { value: vec![0; VALUE_BYTES_MAX].into(), lease: 7, ..pair("b") };
        assert_eq!(rows(&[(7, 60)], &[pair("a"), large]), Ok(5));
    }

    #[test]
    fn impossible_keys_and_leases_are_rejected() {
        let invalid = [
            KeyValue { key: Bytes::new(), ..pair("a") },
            KeyValue { key: vec![1; KEY_BYTES_MAX + 1].into(), ..pair("a") },
            KeyValue { value: vec![0; VALUE_BYTES_MAX + 1].into(), ..pair("a") },
            KeyValue { create_revision: 0, ..pair("a") },
            KeyValue { mod_revision: 1, ..pair("a") },
            KeyValue { mod_revision: 6, ..pair("a") },
            KeyValue { version: 0, ..pair("a") },
        ];
        for pair in invalid {
            assert!(rows(&[], &[pair]).unwrap_err().starts_with("cannot import the key"));
        }
        assert!(rows(&[], &[pair("a"), pair("a")]).is_err() && rows(&[], &[]).is_err());
        assert!(rows(&[(0, 60)], &[]).is_err() && rows(&[(7, 0)], &[]).is_err());
    }
}
