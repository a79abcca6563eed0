//! `Put` and `DeleteRange`, and the deletion of a lease's keys.

use bytes::Bytes;

use super::read_ahead::{Found, ReadKind, Reuse};
use super::{EvalError, Evaluator, KEY_OVERHEAD_BYTES};
use crate::protocol::{DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeResponse};
use crate::records::{BulkDelete, CHANGE_OVERHEAD_BYTES, Change, Record, Selection};
use crate::snapshot::Rows;
use crate::{EtcdError, KeyRange, Result};

/// Maximum memory of the changes of one revision, in bytes. Its entry must fit into one Raft entry.
const REVISION_BYTES_MAX: usize = 5 << 20;

impl Evaluator<'_> {
    pub(super) fn check_lease(&self, lease: i64) -> Result<()> {
        if lease == 0 || (self.lease_exists)(lease) { Ok(()) } else { Err(EtcdError::LEASE_NOT_FOUND) }
    }

    pub(crate) async fn put(&mut self, request: &PutRequest) -> Result<PutResponse, EvalError> {
        self.check_lease(request.lease)?;
        let (key, revision) = (&request.key, self.start_revision + 1);
        let mut previous = self.snapshot.get(key, self.deadline).await?;
        if previous.is_none() && (request.ignore_value || request.ignore_lease) {
            return Err(EtcdError::KEY_NOT_FOUND.into());
        }
        if request.prev_kv || request.ignore_value {
            let mut rows = Rows::from_iter(previous.map(|record| (key.clone(), record)));
            if request.prev_kv {
                self.memory.grow(result_bytes(&rows))?;
            }
            self.load_values(&self.snapshot, &mut rows).await?;
            previous = rows.pop().map(|(_, record)| record);
        }
        let old = previous.clone().unwrap_or(Record { create_revision: revision, ..Record::default() });
        let value = if request.ignore_value { old.value.unwrap_or_default() } else { request.value.clone() };
        let current = Record {
            create_revision: old.create_revision,
            mod_revision: revision,
            version: old.version + 1,
            lease: if request.ignore_lease { old.lease } else { request.lease },
            value_bytes: value.len() as u32,
            value: Some(value),
        };
        self.record(self.change(key.clone(), Some(current), previous.as_ref()))?;
        let prev_kv = previous.filter(|_| request.prev_kv).map(|record| record.into_key_value(key.clone()));
        Ok(PutResponse { header: self.header(), prev_kv })
    }

    pub(crate) async fn delete(&mut self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse, EvalError> {
        let range = KeyRange::of(&request.key, &request.range_end);
        let selection = Selection::range(range.clone());
        self.begin_read(&range).await?;
        let prev_kvs = if request.prev_kv { self.read_all(&selection, true).await? } else { Vec::new() };
        let deleted = match self.delete_key_by_key(&selection).await? {
            Some(deleted) => deleted,
            None => {
                let count = self.count(&range).await?;
                self.delete_in_bulk(selection).map(|()| count)?
            }
        };
        Ok(DeleteRangeResponse { header: self.header(), deleted, prev_kvs })
    }

    /// Deletes the keys that are attached to `lease`.
    pub(crate) async fn delete_attached(&mut self, lease: i64) -> Result<(), EvalError> {
        let selection = Selection::lease(lease);
        match self.delete_key_by_key(&selection).await? {
            Some(_) => Ok(()),
            None => self.delete_in_bulk(selection),
        }
    }

    /// Returns the selected keys for a response.
    pub(crate) async fn read_all(
        &mut self,
        selection: &Selection,
        with_values: bool,
    ) -> Result<Vec<KeyValue>, EvalError> {
        let kind = ReadKind::All { with_values };
        if let Some(Found::Keys(earlier)) = self.recorded(kind, selection, &selection.range) {
            let mut found =
                Vec::from_iter(earlier.kvs.iter().filter(|kv| self.changed.get(&kv.key).is_none()).cloned());
            for (key, record) in self.changed.written(selection) {
                let value = record.value.clone().filter(|_| with_values);
                found.push(Record { value, ..*record }.into_key_value(key.clone()));
            }
            found.sort_by(|left, right| left.key.cmp(&right.key));
            self.memory.grow(found.iter().map(|kv| KEY_OVERHEAD_BYTES + kv.key.len() + kv.value.len()).sum())?;
            return Ok(found);
        }
        let snapshot = self.snapshot.clone();
        let (mut scan, mut found) = (snapshot.scan(selection.clone(), 0), Vec::new());
        while let Some(mut page) = scan.next_page(self.deadline).await? {
            if with_values {
                self.memory.grow(result_bytes(&page))?;
                self.load_values(&snapshot, &mut page).await?;
            } else {
                page.iter_mut().for_each(|(_, record)| record.value = None);
                self.memory.grow(page.iter().map(|(key, _)| KEY_OVERHEAD_BYTES + key.len()).sum())?;
            }
            found.extend(page.into_iter().map(|(key, record)| record.into_key_value(key)));
        }
        let keys = || Found::Keys(RangeResponse { kvs: found.clone(), ..RangeResponse::default() });
        self.remember(kind, selection, selection, keys)?;
        Ok(found)
    }

    /// Deletes the selected keys and returns their number, or returns `None` if a bulk deletion must do it.
    async fn delete_key_by_key(&mut self, selection: &Selection) -> Result<Option<i64>, EvalError> {
        let rows = match self.recall(ReadKind::Deleted, selection, selection)? {
            Some(Found::Deleted(rows)) => rows.filter(|rows| !self.needs_bulk_delete(rows)),
            _ => {
                let rows = self.read_deleted(selection).await?;
                self.remember(ReadKind::Deleted, selection, selection, || Found::Deleted(rows.clone()))?;
                rows
            }
        };
        let Some(rows) = rows else {
            return if self.may_be_large { Ok(None) } else { Err(EvalError::NeedsCheckpoint) };
        };
        let deleted = rows.len() as i64;
        for (key, record) in rows {
            self.record(self.change(key, None, Some(&record)))?;
        }
        Ok(Some(deleted))
    }

    /// Returns the selected keys, or `None` as soon as they need a bulk deletion.
    async fn read_deleted(&self, selection: &Selection) -> Result<Option<Rows>> {
        let rows_max = self.log.config().bulk_delete_bytes / CHANGE_OVERHEAD_BYTES + 2;
        let (mut scan, mut rows) = (self.snapshot.scan(selection.clone(), rows_max as u64), Rows::new());
        while let Some(mut page) = scan.next_page(self.deadline).await? {
            rows.append(&mut page);
            if self.needs_bulk_delete(&rows) {
                return Ok(None);
            }
        }
        Ok(Some(rows))
    }

    fn needs_bulk_delete(&self, rows: &Rows) -> bool {
        let sizes = rows.iter().map(|(key, record)| self.change(key.clone(), None, Some(record)).memory_bytes());
        rows.len() > 1 && self.written_bytes + sizes.sum::<usize>() > self.log.config().bulk_delete_bytes
    }

    fn delete_in_bulk(&mut self, selection: Selection) -> Result<(), EvalError> {
        // A bulk deletion applies to the checkpoint, which lacks the keys that this request has put.
        let own = self.snapshot.overlay.written(&selection);
        let changes: Vec<_> = own.map(|(key, record)| self.change(key.clone(), None, Some(record))).collect();
        changes.into_iter().try_for_each(|change| self.record(change))?;
        self.snapshot.overlay.apply_bulk_delete(selection.clone());
        self.changed.apply_bulk_delete(selection.clone());
        self.written.bulk_deletes.push(BulkDelete { selection, position: self.written.changes.len() as u32 });
        Ok(())
    }

    fn change(&self, key: Bytes, current: Option<Record>, previous: Option<&Record>) -> Change {
        // A watcher can read a large value from the checkpoint, unless a later revision has written it.
        let is_checkpointed = |record: &Record| record.mod_revision <= self.snapshot.data.checkpoint().revision;
        let previous =
            previous.map(|record| if is_checkpointed(record) { record.without_large_value() } else { record.clone() });
        Change { key, current, previous }
    }

    fn record(&mut self, change: Change) -> Result<(), EvalError> {
        self.written_bytes += change.memory_bytes();
        if self.written_bytes > REVISION_BYTES_MAX {
            return Err(if self.may_be_large {
                EtcdError::REQUEST_TOO_LARGE.into()
            } else {
                EvalError::NeedsCheckpoint
            });
        }
        self.snapshot.overlay.apply_change(&change);
        if !matches!(self.reuse, Reuse::Off) {
            self.changed.apply_change(&change);
        }
        self.written.changes.push(change);
        Ok(())
    }
}

fn result_bytes(rows: &Rows) -> usize {
    rows.iter().map(|(key, record)| KEY_OVERHEAD_BYTES + key.len() + record.value_bytes as usize).sum()
}
