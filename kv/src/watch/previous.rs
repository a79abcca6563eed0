//! Reads the values that the changes of a batch replaced. Applying a write never reads the engine, so feeds do not
//! carry them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_types::{Key, Limits, Row, Timestamp, Wait};
use futures::future::BoxFuture;

use super::REQUEST_TIMEOUT;
use crate::{AsOf, GetManyRequest, KvError, Router, TxnOptions, WatchBatch, WatchCursor, WatchEvent};

impl Router {
    /// Fills in the previous values of a batch that starts at `after` and has events. Shortens the batch if they are
    /// too large.
    ///
    /// One read just before the batch yields the previous value of each key's first change. For later changes of a key,
    /// the batch itself has it.
    pub(super) fn add_previous_values<'a>(
        &'a self,
        after: &'a WatchCursor,
        mut batch: WatchBatch,
    ) -> BoxFuture<'a, Result<WatchBatch, KvError>> {
        Box::pin(async move {
            // The last batch ended within a timestamp. A read below that timestamp would miss its changes, which only the
            // rest of the same timestamp cannot depend on.
            let continued = batch.events.partition_point(|event| event.change.timestamp == after.timestamp);
            if 0 < continued && continued < batch.events.len() {
                batch.shorten(continued);
            }
            let mut values = loop {
                match self.values_before(&batch).await {
                    Err(KvError::ResultTooLarge { .. }) => batch.shorten(batch.events.len() / 2),
                    // The values of many ranges together may exceed the user's share of memory on every attempt.
                    Err(KvError::Overloaded { .. }) if batch.events.len() > 1 => batch.shorten(batch.events.len() / 2),
                    result => break result?,
                }
            };
            for event in &mut batch.events {
                event.previous = values.insert(event.change.key.clone(), event.change.value.clone()).flatten();
            }
            // A response has room for two values of the maximum size, which one event may need by itself.
            let mut bytes = 0;
            let fits = |event: &&WatchEvent| {
                bytes += event.change.memory_bytes() + event.previous.as_ref().map_or(0, Bytes::len);
                bytes <= 2 * Limits::default().value_bytes
            };
            let count = batch.events.iter().take_while(fits).count().max(1);
            if count < batch.events.len() {
                batch.shorten(count);
            }
            Ok(batch)
        })
    }

    async fn values_before(&self, batch: &WatchBatch) -> Result<BTreeMap<Key, Option<Bytes>>, KvError> {
        let keys: BTreeSet<Key> = batch.events.iter().map(|event| event.change.key.clone()).collect();
        let rows = self.get_many_at(keys.into_iter().collect(), batch.events[0].change.timestamp.prev()).await?;
        Ok(rows.into_iter().flatten().map(|row| (row.key, Some(row.value))).collect())
    }

    /// Reads the rows that `keys` had at the past timestamp `at`.
    ///
    /// # Errors
    /// Returns `ResultTooLarge` if there are several keys, and their rows exceed the size of a watch's batch. Fails
    /// after ten seconds. See [`KvError`] for the rest.
    pub fn get_many_at(&self, keys: Vec<Key>, at: Timestamp) -> BoxFuture<'_, Result<Vec<Option<Row>>, KvError>> {
        Box::pin(async move {
            let bytes_max = if keys.len() == 1 { u64::MAX } else { self.shared.config.watch.batch_bytes as u64 };
            let mut txn = self.begin(TxnOptions { as_of: Some(AsOf::At(at)), ..TxnOptions::default() })?;
            let deadline = self.clock().mono() + REQUEST_TIMEOUT;
            let rows = txn.get_many(GetManyRequest { keys, lock: None, bytes_max }, Wait::Block, deadline).await?;
            txn.commit(deadline).await?;
            Ok(rows)
        })
    }
}
