//! Builds the events of one watcher from entries of the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Watcher;
use crate::EtcdError;
use crate::eval::{EvalError, KEY_OVERHEAD_BYTES, ResultMemory};
use crate::protocol::{Event, EventType, KeyValue};
use crate::records::{Change, Checkpoint, Entry, Record, Revision, Selection};
use crate::snapshot::{CheckpointData, Rows};

/// The size of the events from which a response takes no further revision, in bytes.
const RESPONSE_BYTES: usize = 256 << 10;

/// Collects the events of consecutive revisions for one response.
pub(super) struct EventBuilder<'a> {
    watcher: &'a Watcher,
    /// The newest checkpoint, whose cache may have previous values.
    data: &'a CheckpointData,
    memory: &'a mut ResultMemory,
    deadline: Duration,
    events: Vec<Event>,
    /// The previous versions whose values are not in the log: the checkpoint that has them, and their event.
    incomplete: Vec<(Checkpoint, usize, Record)>,
}

impl<'a> EventBuilder<'a> {
    pub(super) const fn new(
        watcher: &'a Watcher,
        data: &'a CheckpointData,
        memory: &'a mut ResultMemory,
        deadline: Duration,
    ) -> Self {
        Self { watcher, data, memory, deadline, events: Vec::new(), incomplete: Vec::new() }
    }

    /// Returns the events from the revision `from` on, and the last revision that they cover.
    pub(super) async fn build(mut self, entries: &[Arc<Entry>], from: i64) -> Result<(Vec<Event>, i64), EvalError> {
        let mut last = from - 1;
        'entries: for entry in entries {
            for (number, revision) in (entry.after + 1..).zip(&entry.revisions) {
                // A bulk deletion gets a response of its own, because it may be too large for any.
                let is_bulk = !revision.bulk_deletes.is_empty();
                if number < from {
                    continue;
                } else if self.memory.used() >= RESPONSE_BYTES || (is_bulk && number > from) {
                    break 'entries;
                } else if is_bulk {
                    Box::pin(self.add_with_bulk_deletes(number, revision, entry.checkpoint)).await?;
                } else {
                    revision.changes.iter().try_for_each(|change| self.add(number, change, entry.checkpoint))?;
                }
                last = number;
            }
        }
        if !self.incomplete.is_empty() {
            Box::pin(self.load_previous_values()).await?;
        }
        Ok((self.events, last))
    }

    fn add(&mut self, revision: i64, change: &Change, checkpoint: Checkpoint) -> Result<(), EvalError> {
        let (watcher, Change { key, current, previous }) = (self.watcher, change);
        let is_wanted = if current.is_some() { watcher.wants_puts } else { watcher.wants_deletes };
        if !is_wanted || !watcher.range.contains(key) || (current.is_none() && watcher.skips_deletes_at == revision) {
            return Ok(());
        }
        let previous = previous.as_ref().filter(|_| watcher.prev_kv_from.is_some_and(|from| revision >= from));
        let size =
            |record: Option<&Record>| KEY_OVERHEAD_BYTES + key.len() + record.map_or(0, |it| it.value_bytes as usize);
        self.memory.grow(size(current.as_ref()) + previous.map_or(0, |record| size(Some(record))))?;
        let mut previous = previous.cloned();
        if let Some(record) = previous.as_mut().filter(|record| record.value.is_none()) {
            record.value = self.data.cached_value(key, record.mod_revision);
            self.incomplete.extend(record.value.is_none().then(|| (checkpoint, self.events.len(), record.clone())));
        }
        let (kind, kv) = match current {
            Some(record) => (EventType::Put, record.clone().into_key_value(key.clone())),
            None => (EventType::Delete, KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() }),
        };
        let prev_kv = previous.map(|record| record.into_key_value(key.clone()));
        self.events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv });
        Ok(())
    }

    /// Adds the events of a revision whose deleted keys must be read from the checkpoint before it.
    async fn add_with_bulk_deletes(
        &mut self,
        number: i64,
        revision: &Revision,
        checkpoint: Checkpoint,
    ) -> Result<(), EvalError> {
        let (data, mut position) = (self.data.at(checkpoint), 0);
        for (index, delete) in revision.bulk_deletes.iter().enumerate() {
            let earlier = revision.changes.get(..delete.position as usize).unwrap_or(&revision.changes);
            earlier.iter().skip(position).try_for_each(|change| self.add(number, change, checkpoint))?;
            position = earlier.len();
            let changed: BTreeSet<&Bytes> = earlier.iter().map(|change| &change.key).collect();
            let range = delete.selection.range.intersection(&self.watcher.range);
            let mut rest = self.watcher.wants_deletes.then_some(Selection { range, lease: delete.selection.lease });
            while let Some(mut selection) = rest {
                let page = data.page(&selection, 0, self.deadline).await?;
                for (key, record) in page.rows {
                    let is_deleted =
                        revision.bulk_deletes[..index].iter().any(|it| it.selection.matches(&key, &record));
                    if !is_deleted && !changed.contains(&key) {
                        self.add(number, &Change { key, current: None, previous: Some(record) }, checkpoint)?;
                    }
                }
                rest = page.resume.map(|resume| {
                    selection.range.start = resume;
                    selection
                });
            }
        }
        revision.changes.iter().skip(position).try_for_each(|change| self.add(number, change, checkpoint))
    }

    async fn load_previous_values(&mut self) -> Result<(), EtcdError> {
        for group in std::mem::take(&mut self.incomplete).chunk_by(|left, right| left.0 == right.0) {
            let key = |index: usize| self.events[index].kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
            let mut rows: Rows = group.iter().map(|(_, index, record)| (key(*index), record.clone())).collect();
            let loaded = self.data.at(group[0].0).load_values(&mut rows, self.deadline).await;
            // etcd too omits the previous version if its revision is compacted.
            if loaded != Err(EtcdError::COMPACTED) {
                loaded?;
            }
            for ((_, index, _), (key, record)) in group.iter().zip(rows) {
                self.events[*index].prev_kv = record.value.is_some().then(|| record.into_key_value(key));
            }
        }
        Ok(())
    }
}
