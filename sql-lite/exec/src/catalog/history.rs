//! Follows a few descriptors through time, for a table watch.
//!
//! This uses a KV watch instead of reads, so it does not wake the catalog's range. The watch covers all descriptors,
//! which lets the table watches of a node share one subscription.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flotilla_kv::{KvError, Watch, WatchCursor, WatchRequest};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Descriptor, Oid, Snapshot};
use flotilla_types::{Change, Key, RequestId, Timestamp};

use super::{Catalog, keys, window};

/// The committed versions of some descriptors, in timestamp order.
pub struct DescriptorHistory {
    watch: Watch,
    ids: BTreeMap<Key, Oid>,
    /// Changes that were received but not taken: those of one batch, and the rest of its last transaction.
    pending: VecDeque<Change>,
}

impl Catalog {
    /// Returns the current time, or the timestamp of the last acknowledged schema change if that is later.
    pub async fn present(&self, deadline: Duration) -> Result<Timestamp> {
        Ok(self.current_version(deadline).await?.valid_from.max(window::now(self.router())?))
    }

    /// Returns the descriptors as of a past timestamp.
    pub async fn snapshot_at(&self, at: Timestamp, deadline: Duration) -> Result<Snapshot> {
        Ok(self.version_at(at, deadline).await?.snapshot.clone())
    }

    /// Starts to follow the changes of the descriptors `ids` above the timestamp `after`.
    pub async fn history(
        &self,
        ids: &[Oid],
        after: Timestamp,
        deadline: Duration,
    ) -> Result<DescriptorHistory, KvError> {
        let after = Some(WatchCursor::after(after));
        let request = WatchRequest { span: keys::descriptors(), after, previous_values: false };
        Ok(DescriptorHistory {
            watch: self.router().watch(request, deadline).await?,
            ids: ids.iter().map(|id| (keys::descriptor(*id), *id)).collect(),
            pending: VecDeque::new(),
        })
    }
}

impl DescriptorHistory {
    /// Returns the timestamp of the next schema change, or `None` once it is certain that there is none at or below
    /// `up_to`. Dropping the future loses nothing.
    pub async fn next_change(&mut self, up_to: Timestamp) -> Result<Option<Timestamp>, KvError> {
        loop {
            let next = self.pending.front().map(|change| change.timestamp).filter(|at| *at <= up_to);
            if self.watch.cursor().resolved() >= next.unwrap_or(up_to) {
                return Ok(next);
            }
            self.watch.request_resolved(up_to);
            let changes = self.watch.next().await?.events.into_iter().map(|event| event.change);
            self.pending.extend(changes.filter(|change| self.ids.contains_key(&change.key)));
        }
    }

    /// Returns the transaction of the change that [`Self::next_change`] has returned.
    pub fn next_writer(&self) -> RequestId {
        self.pending.front().expect("there is a next change").writer
    }

    /// Takes the descriptors that were written at `at`, which [`Self::next_change`] has returned. A dropped one is
    /// `None`.
    pub fn take(&mut self, at: Timestamp) -> Result<BTreeMap<Oid, Option<Descriptor>>> {
        let count = self.pending.partition_point(|change| change.timestamp <= at);
        let changes = self.pending.drain(..count);
        changes
            .map(|change| Ok((self.ids[&change.key], change.value.as_deref().map(keys::decode).transpose()?)))
            .collect()
    }
}
