//! What a restore and a recovery from a lost quorum change in the rows of a queue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::Key;
use prost::Message as _;

use super::claim::Head;
use super::{Queue, TaskId, TaskRecord, head_key, index_time, parse_index_key};
use crate::Result;
use crate::name::{key_suffix, split_key};
use crate::rows::{Rows, decode, encode};

/// Returns the value of a task's row without its claim, or `None` if it has none. The task stays due at the end of its
/// lease.
pub(crate) fn without_claim(value: &Bytes) -> Option<Bytes> {
    let task = TaskRecord::decode(value.clone()).ok().filter(|task| task.is_claimed)?;
    Some(encode(&TaskRecord { is_claimed: false, ..task }))
}

impl Queue<'_> {
    /// Checks the tasks and index entries among `keys`. Gives each task an entry that claims will find, and deletes the
    /// entries that belong to no task. Returns the number of changes.
    pub(crate) async fn repair(self, rows: &mut Rows<'_>, keys: &[Key]) -> Result<u64> {
        let (mut ids, mut entries) = (BTreeSet::new(), BTreeSet::new());
        for key in keys {
            let suffix = split_key(key).map(|(_, _, suffix)| suffix).unwrap_or_default();
            if suffix.starts_with(b"due/") {
                entries.insert(parse_index_key(key)?);
            }
            if suffix.starts_with(b"due/") || suffix.starts_with(b"task/") {
                ids.insert(TaskId(key_suffix(key)?));
            }
        }
        if ids.is_empty() {
            return Ok(0);
        }
        let head: Head = rows.lock(&head_key(self.name)).await?.unwrap_or_default();
        let task_keys: Vec<Key> = ids.iter().map(|id| self.task_key(*id)).collect();
        let mut tasks = BTreeMap::new();
        for row in rows.lock_rows(task_keys).await?.into_iter().flatten() {
            let task: TaskRecord = decode(&row)?;
            tasks.insert((task.due, TaskId(key_suffix(&row.key)?)), task);
        }
        entries.extend(tasks.keys().copied());
        if entries.is_empty() {
            return Ok(0);
        }
        let entry_keys: Vec<Key> = entries.iter().map(|(due, id)| self.index_key(*due, *id)).collect();
        let (found, mut changes) = (rows.lock_rows(entry_keys).await?, 0);
        for ((due, id), entry) in entries.into_iter().zip(found) {
            let task = tasks.remove(&(due, id));
            let is_consistent =
                if task.is_some() { entry.is_some() && due >= head.low_watermark } else { entry.is_none() };
            if is_consistent {
                continue;
            }
            changes += 1;
            rows.delete(self.index_key(due, id)).await?;
            if let Some(task) = task {
                // Writing the row would otherwise make a claim from before the recovery valid again.
                let (task, now) = (TaskRecord { is_claimed: false, ..task }, self.coordinator.now()?);
                self.schedule(rows, id, task, now, Duration::from_nanos(due.saturating_sub(index_time(now)))).await?;
            }
        }
        Ok(changes)
    }
}
