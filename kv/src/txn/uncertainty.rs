//! Lowers a transaction's uncertainty limit with a clock poll (docs/design/transactions.md, "Clock polls").
//!
//! The poll runs in the background. If it fails, the limit stays one maximum clock offset ahead.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::Timestamp;

use super::{Timestamps, Txn};
use crate::KvError;

impl Txn {
    /// Returns the result of the poll that the transaction or its current statement has joined, if there is one yet.
    pub(super) fn polled_limit(&self) -> Option<Timestamp> {
        self.clock_poll.as_ref()?.limit.get().copied()
    }

    /// Returns the uncertainty limit once this node's clock has passed it. That takes a clock poll, or up to the
    /// maximum clock offset if the poll fails.
    pub(super) async fn await_limit(&mut self, deadline: Duration) -> Result<Timestamp, KvError> {
        let (router, limit) = (self.router.clone(), self.timestamps()?.limit);
        if router.shared.clock.now()? <= limit {
            let poll = Arc::clone(self.clock_poll.get_or_insert_with(|| router.join_clock_poll()));
            router.await_poll(&poll, limit, deadline).await?;
        }
        let limit = self.timestamps()?.limit;
        // A read timestamp from the future keeps the limit above the result of the poll.
        router.wait_for(limit, deadline).await?;
        Ok(limit)
    }

    /// Returns the timestamp to move a snapshot to. A polled limit ends all uncertainty, and includes fewer of the
    /// commits that have followed the start of the statement than the current time does.
    pub(super) fn later_snapshot(&self) -> Result<Timestamp, KvError> {
        Ok(self.polled_limit().map_or_else(|| self.router.shared.clock.now(), Ok)?)
    }

    /// Returns the timestamp at which to repeat a read that has found the uncertain version `existing`.
    pub(super) fn above_uncertain(&mut self, existing: Timestamp) -> Result<Timestamp, KvError> {
        let Timestamps { read, limit, .. } = self.timestamps()?;
        // A poll may have lowered the limit since the request was sent.
        Ok(if existing > limit { read } else { existing.max(self.later_snapshot()?) })
    }
}
