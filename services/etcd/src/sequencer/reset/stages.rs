//! The work of one transaction in each stage of a reset.
//!
//! After a recovery, each range may lack any suffix of its writes. The data rows can thus be behind or ahead of the
//! log, and the rows of one key can belong to different revisions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{GetManyRequest, KeyWrite, ScanRequest, Txn};
use flotilla_types::{Key, KeySpan, Row, Timestamp, Wait};
use prost::Message;

use super::{Progress, Stage};
use crate::log::StoredLog;
use crate::records::{Applied, Entry, Head, LargeValue, Lease, Origin, Record, Selection, State, decode, encode};
use crate::sequencer::checkpoint::{add_writes, write};
use crate::sequencer::leases::deadline_after;
use crate::{EtcdError, KeyRange, Result};

/// Limits on the rows that one step scans, and on the keys of one batched read.
const PAGE_ROWS: usize = 512;
const PAGE_BYTES: u64 = 512 << 10;
/// The size of the large values from which a step checks no further key, in bytes.
const VALUES_BYTES: usize = 4 << 20;

/// A transaction that holds the locks on the head and on `progress`. Its caller stores `progress` and `writes`.
pub(super) struct Step<'a> {
    pub(super) stored: &'a StoredLog,
    pub(super) deadline: Duration,
    pub(super) txn: Txn,
    pub(super) head: Head,
    pub(super) progress: Progress,
    pub(super) writes: Vec<KeyWrite>,
}

impl Step<'_> {
    /// Applies some entries of the log. A row that is newer than a change stays as it is.
    pub(super) async fn replay(&mut self) -> Result<()> {
        let (name, id, is_intact) = (&self.stored.name, self.head.id, self.head.state() == State::Restored);
        let mut span = KeySpan { start: name.entry_row(id, self.progress.replayed), end: name.entry_row(id, i64::MAX) };
        let rows = loop {
            match self.scan(span.clone()).await? {
                (rows, Some(resume)) if rows.is_empty() => span.start = resume,
                (rows, _) => break rows,
            }
        };
        let mut entries = rows.iter().map(decode).collect::<Result<Vec<Entry>>>()?;
        // A restore to a time between two backups has only some entries, and must not skip a revision.
        let follows = |after: i64, entry: &Entry| entry.after == after || !is_intact;
        let Some(first) = entries.first().filter(|first| follows(self.progress.replayed, first)) else {
            self.progress.set_stage(if is_intact { Stage::Attachments } else { Stage::Keys });
            return Ok(());
        };
        if let Some(selection) = first.bulk_deletes().nth(self.progress.bulk_delete as usize) {
            self.progress.replayed = first.after;
            return self.delete_page(selection, first.last_revision()).await;
        }
        let joins = |pair: &&[Entry]| follows(pair[0].last_revision(), &pair[1]) && pair[1].bulk_deletes().count() == 0;
        let count = 1 + entries.windows(2).take_while(joins).count();
        entries.truncate(count);
        self.apply(&entries).await?;
        let (progress, last) = (&mut self.progress, entries[count - 1].last_revision());
        (progress.replayed, progress.bulk_delete) = (last, 0);
        progress.report.revision = progress.report.revision.max(last);
        progress.report.replayed_revisions += entries.iter().map(|entry| entry.revisions.len() as u64).sum::<u64>();
        Ok(())
    }

    /// Applies a part of the bulk deletion of `revision`.
    async fn delete_page(&mut self, selection: &Selection, revision: i64) -> Result<()> {
        // The attachments may be incomplete, so the keys of a lease are also found by a scan.
        let name = &self.stored.name;
        for row in self.next_page(name.key_rows(&selection.range)).await? {
            let (key, record) = (suffix(&row, &name.key_row(b"")), decode::<Record>(&row)?);
            if record.mod_revision < revision && selection.matches(&key, &record) {
                add_writes(&mut self.writes, name, &key, Some(&record), None);
            }
        }
        self.progress.bulk_delete += u32::from(self.progress.cursor.is_empty());
        Ok(())
    }

    async fn apply(&mut self, entries: &[Entry]) -> Result<()> {
        let (StoredLog { router, name }, mut last_changes) = (self.stored, BTreeMap::new());
        for (number, revision) in entries.iter().flat_map(Entry::numbered) {
            last_changes.extend(revision.changes.iter().map(|change| (&change.key, (number, change.current.as_ref()))));
        }
        let records = self.get_many::<Record>(last_changes.keys().map(|key| name.key_row(key)).collect()).await?;
        for ((key, (revision, new)), old) in last_changes.into_iter().zip(records) {
            let is_current = match &old {
                Some(old) => old.mod_revision > revision || (Some(old) == new),
                // A range that has lost nothing lacks an applied key only if a later revision has deleted it.
                None if revision <= self.progress.applied => {
                    router.recovered_at(&name.key_row(key), self.deadline).await?.wall <= self.progress.intact_until
                }
                None => false,
            };
            if !is_current {
                add_writes(&mut self.writes, name, key, old.as_ref(), new);
            }
        }
        Ok(())
    }

    /// Makes some keys agree with their large values, and writes the attachments that they lack.
    pub(super) async fn check_keys(&mut self) -> Result<()> {
        let (name, mut keys, mut value_bytes) = (&self.stored.name, Vec::new(), 0);
        for row in self.next_page(name.key_rows(&KeyRange::ALL)).await? {
            if value_bytes >= VALUES_BYTES {
                self.progress.cursor = row.key.into_bytes();
                break;
            }
            let record: Record = decode(&row)?;
            value_bytes += record.value_bytes as usize;
            self.progress.report.revision = self.progress.report.revision.max(record.mod_revision);
            keys.push((suffix(&row, &name.key_row(b"")), record));
        }
        let attached = keys.iter().filter(|(_, record)| record.lease != 0);
        let attachments: Vec<_> = attached.map(|(key, record)| name.attachment_row(record.lease, key)).collect();
        let found = self.get_many::<()>(attachments.clone()).await?;
        let missing = attachments.into_iter().zip(found).filter(|(_, found)| found.is_none());
        self.writes.extend(missing.map(|(row, _)| write(row, Some(Bytes::new()))));

        keys.retain(|(_, record)| record.has_large_value());
        let values = self.get_many::<LargeValue>(keys.iter().map(|(key, _)| name.value_row(key)).collect()).await?;
        for ((key, record), value) in keys.into_iter().zip(values) {
            let report = &mut self.progress.report;
            // A value from before the creation of the key is one that a client has deleted.
            match value.filter(|value| value.mod_revision >= record.create_revision) {
                Some(value) if value.mod_revision == record.mod_revision => {}
                Some(LargeValue { mod_revision, value }) => {
                    report.keys_with_other_value += 1;
                    report.revision = report.revision.max(mod_revision);
                    // The number of versions between the two is unknown.
                    let version = (record.version + (mod_revision - record.mod_revision).signum()).max(1);
                    let new = Record { mod_revision, version, value_bytes: value.len() as u32, ..record };
                    self.writes.push(write(name.key_row(&key), Some(encode(&new))));
                }
                None => {
                    report.keys_without_value += 1;
                    add_writes(&mut self.writes, name, &key, Some(&record), None);
                }
            }
        }
        self.continue_with(Stage::Values);
        Ok(())
    }

    /// Deletes some of the large values that belong to no key.
    pub(super) async fn check_values(&mut self) -> Result<()> {
        let name = &self.stored.name;
        let prefix = name.value_row(b"");
        let rows = self.next_page(KeySpan::prefix(prefix.clone())).await?;
        let keys = rows.iter().map(|row| name.key_row(&suffix(row, &prefix))).collect();
        let records = self.get_many::<Record>(keys).await?;
        let orphans =
            rows.iter().zip(records).filter(|(_, record)| !record.as_ref().is_some_and(Record::has_large_value));
        self.writes.extend(orphans.map(|(row, _)| write(row.key.detached(), None)));
        self.continue_with(Stage::Attachments);
        Ok(())
    }

    /// Deletes some of the outdated attachments, and of the keys whose lease is gone.
    pub(super) async fn check_attachments(&mut self) -> Result<()> {
        let (name, mut attachments) = (&self.stored.name, Vec::new());
        let span = name.all_attachment_rows();
        for row in self.next_page(span.clone()).await? {
            let rest = suffix(&row, &span.start);
            let lease = rest.first_chunk().ok_or_else(|| EtcdError::corrupt("an attachment names no lease"))?;
            attachments.push((i64::from_be_bytes(*lease), rest.slice(lease.len()..)));
        }
        let records = self.get_many::<Record>(attachments.iter().map(|(_, key)| name.key_row(key)).collect()).await?;
        let leases = self.get_many::<Lease>(attachments.iter().map(|(id, _)| name.lease_row(*id)).collect()).await?;
        for (((id, key), record), lease) in attachments.into_iter().zip(records).zip(leases) {
            match record.filter(|record| record.lease == id) {
                None => self.writes.push(write(name.attachment_row(id, &key), None)),
                Some(record) if lease.is_none() => {
                    self.progress.report.keys_without_lease += 1;
                    add_writes(&mut self.writes, name, &key, Some(&record), None);
                }
                Some(_) => {}
            }
        }
        self.continue_with(Stage::Leases);
        Ok(())
    }

    /// Gives some leases their whole TTL again. A client may rely on a keepalive that the rows no longer show (E6).
    pub(super) async fn renew_leases(&mut self) -> Result<()> {
        for row in self.next_page(self.stored.name.lease_rows()).await? {
            let lease: Lease = decode(&row)?;
            let lease = Lease { deadline: deadline_after(self.head.lease_clock, lease.ttl_seconds), ..lease };
            self.writes.push(write(row.key, Some(encode(&lease))));
        }
        self.continue_with(Stage::Finish);
        Ok(())
    }

    /// Starts an empty log on the data rows as of `at`. `next` is the head in its next epoch. The sequencer deletes the
    /// old entries, because they are compacted.
    pub(super) fn finish(&mut self, next: &Head, at: Timestamp) {
        let head = Head { state: State::Serving.into(), origin: Origin::Reset.into(), ..*next };
        let head = head.above_lost_history(self.progress.report.revision, at);
        let revision = head.revision;
        let (name, applied) = (&self.stored.name, Applied { id: head.id, revision, is_partial: false });
        self.writes.push(write(name.applied_key(), Some(encode(&applied))));
        self.writes.push(write(name.head_key(), Some(encode(&head))));
        self.progress.report.revision = revision;
        self.progress.set_stage(Stage::Done);
    }

    /// Moves on to `next` if the cursor has reached the end of this stage's rows.
    fn continue_with(&mut self, next: Stage) {
        if self.progress.cursor.is_empty() {
            self.progress.set_stage(next);
        }
    }

    /// Reads the rows of `span` at the cursor, which may be none, and advances the cursor. It is empty at the end.
    async fn next_page(&mut self, span: KeySpan) -> Result<Vec<Row>> {
        let start = span.start.max(Key::new(self.progress.cursor.clone()));
        let (rows, resume) = self.scan(KeySpan { start, end: span.end }).await?;
        self.progress.cursor = resume.map(Key::into_bytes).unwrap_or_default();
        Ok(rows)
    }

    async fn scan(&mut self, span: KeySpan) -> Result<(Vec<Row>, Option<Key>)> {
        let (end, rows_max) = (span.end.clone(), PAGE_ROWS as u64);
        let request = ScanRequest { span, reverse: false, rows_max, bytes_max: PAGE_BYTES, at: None };
        let chunk = Box::pin(self.txn.scan(request, Wait::Block, self.deadline)).await?;
        Ok((chunk.rows, chunk.resume.filter(|resume| *resume < end)))
    }

    async fn get_many<T: Message + Default>(&mut self, keys: Vec<Key>) -> Result<Vec<Option<T>>> {
        let mut found = Vec::with_capacity(keys.len());
        for keys in keys.chunks(PAGE_ROWS) {
            // The callers have bounded the result.
            let request = GetManyRequest { keys: keys.to_vec(), lock: None, bytes_max: u64::MAX };
            for row in Box::pin(self.txn.get_many(request, Wait::Block, self.deadline)).await? {
                found.push(row.as_ref().map(decode).transpose()?);
            }
        }
        Ok(found)
    }
}

/// Returns the key of `row` without `prefix`.
fn suffix(row: &Row, prefix: &Key) -> Bytes {
    row.key.clone().into_bytes().slice(prefix.as_bytes().len()..)
}
