//! What a restore and a recovery from a lost quorum change in the rows (docs/design/coordination.md, "After a restore
//! or a recovery").
//!
//! Safety does not wait for [`Coordinator::repair`]: tokens, sessions, claims and offsets from before a recovery are
//! rejected as soon as their range serves requests. The repair frees what they still occupy, and makes rows agree again
//! that a transaction wrote together.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, Timestamp, keys};

use crate::name::split_key;
use crate::queue::{self, Queue};
use crate::rows::Rows;
use crate::{Coordinator, Name, Result, barrier, group, lock, topic};

const ALL_ROWS: KeySpan = KeySpan { start: keys::COORDINATION, end: keys::ETCD };
/// Maximum number of rows that one step checks, and their size. The tasks of that many index entries fit into one read.
const PAGE_LIMITS: (usize, u64) = (30, 1 << 20);

/// Returns the value that a row of a backup gets in a restore that began at `began`. Workers and consumers of the
/// original cluster may still be running, so claims end and topics get new offsets.
#[must_use]
pub fn restored_value(key: &Key, value: Bytes, began: Timestamp) -> Bytes {
    let changed = match split_key(key) {
        Some(("queue", _, suffix)) if suffix.starts_with(b"task/") => queue::without_claim(&value),
        Some(("topic", name, _)) if *key == topic::cursors_key(&name) => topic::renumbered(&value, began),
        _ => None,
    };
    changed.unwrap_or(value)
}

/// The result of one step of a repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepairStep {
    /// The number of sessions that were ended, of keys that were deleted, or of rows that were corrected.
    pub changes: u64,
    /// Where the next step starts, or `None` at the end.
    pub resume: Option<Key>,
}

impl Coordinator {
    /// Ends some of the sessions from before a recovery at `recovered_at` that may have lost writes in `lost`: those
    /// that own a key there, or all if coordination rows are among them. Start with `from` set to `None`.
    ///
    /// # Errors
    /// Fails if a request does. The step can be repeated.
    pub async fn end_lost_sessions(
        &self,
        lost: &[KeySpan],
        recovered_at: Timestamp,
        from: Option<Key>,
        deadline: Duration,
    ) -> Result<RepairStep> {
        let affects_all = lost.iter().any(|span| span.overlaps(&ALL_ROWS));
        let is_affected =
            |owned: Option<&Key>| affects_all || owned.is_some_and(|key| lost.iter().any(|span| span.contains(key)));
        let (changes, resume) = self.end_affected_sessions(from, &is_affected, recovered_at, deadline).await?;
        Ok(RepairStep { changes, resume })
    }

    /// Deletes some of the keys in `lost` that a recovery at `recovered_at` has brought back although their session has
    /// ended. Run [`Self::end_lost_sessions`] first. Start with `from` set to `None`.
    ///
    /// # Errors
    /// Fails if a request does. The step can be repeated.
    pub async fn delete_revived_keys(
        &self,
        lost: &[KeySpan],
        recovered_at: Timestamp,
        from: Option<Key>,
        deadline: Duration,
    ) -> Result<RepairStep> {
        let (changes, resume) = self.delete_keys_of_ended_sessions(lost, recovered_at, from, deadline).await?;
        Ok(RepairStep { changes, resume })
    }

    /// Corrects some of the rows that a recovery has left inconsistent. Run [`Self::end_lost_sessions`] first. Start
    /// with `from` set to `None`. No task and no message is deleted.
    ///
    /// # Errors
    /// Fails if a request does. The step can be repeated.
    pub async fn repair(&self, lost: &[KeySpan], from: Option<Key>, deadline: Duration) -> Result<RepairStep> {
        if !lost.iter().any(|span| span.overlaps(&ALL_ROWS)) {
            return Ok(RepairStep { changes: 0, resume: None });
        }
        let span = KeySpan { start: from.unwrap_or(keys::COORDINATION), end: keys::ETCD };
        let page = self.scan(&span, None, PAGE_LIMITS, deadline).await?;
        let mut objects = BTreeMap::<(String, Name), Vec<Key>>::new();
        for row in &page.rows {
            if let Some((kind, name, _)) = split_key(&row.key) {
                objects.entry((kind.to_owned(), name)).or_default().push(row.key.detached());
            }
        }
        let mut changes = 0;
        for ((kind, name), keys) in objects {
            changes += self.repair_object(&kind, &name, &keys, deadline).await?;
        }
        Ok(RepairStep { changes, resume: page.resume.filter(|next| *next < span.end) })
    }

    /// Checks the rows `keys` of one object in a transaction, and returns the number of changes.
    async fn repair_object(&self, kind: &str, name: &Name, keys: &[Key], deadline: Duration) -> Result<u64> {
        let repaired = self.transact(deadline, |mut txn| async move {
            let rows = &mut Rows::new(&mut txn, deadline);
            let changes = match kind {
                "double-barrier" => barrier::repair(rows, name).await?,
                "group" => group::repair(rows, keys).await?,
                "lock" => lock::repair(rows, name).await?,
                "queue" => Queue { coordinator: self, name }.repair(rows, keys).await?,
                "topic" => topic::repair(rows, name, keys).await?,
                _ => 0,
            };
            Ok((txn, changes))
        });
        Ok(repaired.await?.0)
    }
}
