//! Lowers a transaction's uncertainty limit (docs/design/transactions.md, "Clock polls" and "Local limits").
//!
//! A poll runs in the background, and lowers the limit for all keys. A local limit is requested when it is needed, and
//! lowers it only in the requests for certain spans. If both fail, the limit stays one maximum clock offset ahead.

use std::pin::pin;
use std::time::Duration;

use flotilla_types::{KeySpan, Timestamp};
use futures::future::select;

use crate::KvError;
use crate::router::local_limit::LocalLimit;
use crate::txn::Txn;
use crate::txn::parts::Timestamps;

impl Txn {
    /// Returns whether [`Self::end_uncertainty`] would lower the limit only for the spans that it is given, because a
    /// clock poll would cross a WAN. Otherwise the caller need not compute those spans.
    #[must_use]
    pub fn uses_local_limits(&self) -> bool {
        !self.timestamps.is_certain() && self.router.polls_cross_wan()
    }

    /// Returns whether a change of the read timestamp would need a refresh.
    #[must_use]
    pub fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Starts to lower the uncertainty limit with a clock poll, and does not wait for it. Use this if a conflict of a
    /// later read would be costly. Has no effect before the first operation, or if the poll would cross a WAN.
    pub fn start_clock_poll(&mut self) {
        self.timestamps.start_poll(|| self.router.join_clock_poll_if_near());
    }

    /// Moves the read timestamp up to the uncertainty limit of all keys, and returns it. No later read moves it or
    /// conflicts. This waits for a clock poll, or for up to the maximum clock offset if that fails. For as long as the
    /// transaction takes no locks, it is then exempt from the maximum age, like a historical one.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a key that was read has changed in between. See [`KvError`] for the rest.
    pub async fn fix_snapshot(&mut self, deadline: Duration) -> Result<Timestamp, KvError> {
        if !self.timestamps.is_certain() {
            let limit = self.await_polled_limit(deadline).await?;
            self.forward_to(limit, deadline).await?;
            self.check_guards(deadline).await?;
        }
        self.timestamps.fix_snapshot();
        Ok(self.timestamps()?.read)
    }

    /// Returns whether a version can still be uncertain, and a clock poll is expected to end that without waiting for a
    /// distant store or for one that has failed.
    #[must_use]
    pub fn can_poll_quickly(&self) -> bool {
        self.options.as_of.is_none() && !self.timestamps.is_certain() && self.router.polls_are_fast()
    }

    /// Waits for a clock poll and moves the read timestamp to its result, so that no read finds an uncertain version.
    /// Does nothing if the transaction has read a key, or unless [`Self::can_poll_quickly`]. If the poll fails, this
    /// does not wait for the limit to pass, and reads can still conflict.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn poll_before_reading(&mut self, deadline: Duration) -> Result<(), KvError> {
        if self.has_reads() || !self.can_poll_quickly() {
            return Ok(());
        }
        let (router, limit) = (self.router.clone(), self.timestamps()?.limit);
        let poll = self.timestamps.poll_or_join(|| router.join_clock_poll());
        select(pin!(poll.ended()), pin!(router.wait_for(limit, deadline))).await;
        let limit = self.timestamps()?.limit;
        if router.shared.clock.now()? >= limit { self.forward_to(limit, deadline).await } else { Ok(()) }
    }

    /// Declares that no write to `spans` had been acknowledged when the transaction began, so that reads which stay
    /// within them find no uncertain version. Has no effect before the first operation.
    pub fn exclude_uncertainty(&mut self, spans: Vec<KeySpan>) {
        if let Some(Timestamps { started, .. }) = self.timestamps.get() {
            self.timestamps.add_local_limit(LocalLimit::new(started, spans));
        }
    }

    /// Returns the uncertainty limit of `spans`, once this node's clock has passed it. That takes a clock poll or a
    /// request to each of their ranges, or up to the maximum clock offset if those fail.
    pub(crate) async fn await_limit(&mut self, spans: Vec<KeySpan>, deadline: Duration) -> Result<Timestamp, KvError> {
        let (router, limit) = (self.router.clone(), self.timestamps()?.limit);
        if let Some(known) = self.timestamps.local_limit_of(&spans) {
            return Ok(known);
        }
        if router.shared.clock.now()? <= limit
            && let Some(local) = router.await_local_limit(spans, Some(self.record.id()), limit, deadline).await?
        {
            return Ok(self.timestamps.add_local_limit(local));
        }
        self.await_polled_limit(deadline).await
    }

    /// Returns the uncertainty limit of all keys, once this node's clock has passed it.
    async fn await_polled_limit(&mut self, deadline: Duration) -> Result<Timestamp, KvError> {
        let (router, limit) = (self.router.clone(), self.timestamps()?.limit);
        if router.shared.clock.now()? <= limit {
            let poll = self.timestamps.poll_or_join(|| router.join_clock_poll());
            router.await_poll(&poll, limit, deadline).await?;
        }
        let limit = self.timestamps()?.limit;
        // A read timestamp from the future keeps the limit above the result of the poll.
        router.wait_for(limit, deadline).await?;
        Ok(limit)
    }
}
