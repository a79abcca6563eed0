//! Lowers a transaction's uncertainty limit (docs/design/transactions.md, "Clock polls" and "Local limits").
//!
//! A poll runs in the background, and lowers the limit for all keys. A local limit is requested when it is needed, and
//! lowers it only in the requests for certain spans. If both fail, the limit stays one maximum clock offset ahead.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{KeySpan, Timestamp, TxnHeader};

use super::{Timestamps, Txn};
use crate::KvError;
use crate::router::local_limit::LocalLimit;

/// Lowers the uncertainty limit of a request for `spans`, if `local` holds for them.
pub(super) fn lower_limit(
    header: &mut TxnHeader,
    local: Option<&LocalLimit>,
    spans: impl IntoIterator<Item = impl Borrow<KeySpan>>,
) {
    if let Some(local) = local.filter(|local| local.covers(spans)) {
        header.limit = local.at.max(header.read).min(header.limit);
    }
}

impl Txn {
    /// Returns whether [`Self::end_uncertainty`] would lower the limit only for the spans that it is given, because a
    /// clock poll would cross a WAN. Otherwise the caller need not compute those spans.
    #[must_use]
    pub fn uses_local_limits(&self) -> bool {
        !self.is_certain() && self.router.polls_cross_wan()
    }

    /// Returns whether a change of the read timestamp would need a refresh.
    #[must_use]
    pub fn has_reads(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Starts to lower the uncertainty limit with a clock poll, and does not wait for it. Use this if a conflict of a
    /// later read would be costly. Has no effect before the first operation, or if the poll would cross a WAN.
    pub fn start_clock_poll(&mut self) {
        if self.clock_poll.is_none() && self.timestamps.is_some() && !self.is_certain() {
            self.clock_poll = self.router.join_clock_poll_if_near();
        }
    }

    /// Moves the read timestamp up to the uncertainty limit of all keys, and returns it. No later read moves it or
    /// conflicts. This waits for a clock poll, or for up to the maximum clock offset if that fails. For as long as the
    /// transaction takes no locks, it is then exempt from the maximum age, like a historical one.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a key that was read has changed in between. See [`KvError`] for the rest.
    pub async fn fix_snapshot(&mut self, deadline: Duration) -> Result<Timestamp, KvError> {
        if !self.is_certain() {
            let limit = self.await_polled_limit(deadline).await?;
            self.forward_to(limit, deadline).await?;
            self.check_guards(deadline).await?;
        }
        self.has_fixed_snapshot = true;
        Ok(self.timestamps()?.read)
    }

    /// Declares that no write to `spans` had been acknowledged when the transaction began, so that reads which stay
    /// within them find no uncertain version. Has no effect before the first operation.
    pub fn exclude_uncertainty(&mut self, spans: Vec<KeySpan>) {
        let Some(Timestamps { started, .. }) = self.timestamps else { return };
        let mut local = LocalLimit::new(started, spans);
        if let Some(earlier) = &self.local_limit {
            local.extend(earlier);
        }
        self.local_limit = Some(Arc::new(local));
    }

    /// Returns whether the read timestamp has reached the uncertainty limit, so that no version can be uncertain.
    pub(super) fn is_certain(&self) -> bool {
        self.timestamps.is_some_and(|timestamps| timestamps.read >= timestamps.limit)
    }

    /// Returns whether no version in `spans` can be uncertain.
    pub(super) fn is_certain_in<'a>(&self, spans: impl IntoIterator<Item = &'a KeySpan>) -> bool {
        let is_reached = |local: &&LocalLimit| self.read_timestamp() >= Some(local.at);
        self.is_certain() || self.local_limit.as_deref().filter(is_reached).is_some_and(|local| local.covers(spans))
    }

    /// Returns the result of the poll that the transaction or its current statement has joined, if there is one yet.
    pub(super) fn polled_limit(&self) -> Option<Timestamp> {
        self.clock_poll.as_ref()?.limit.get().copied()
    }

    /// Returns the uncertainty limit of `spans`, once this node's clock has passed it. That takes a clock poll or a
    /// request to each of their ranges, or up to the maximum clock offset if those fail.
    pub(super) async fn await_limit(&mut self, spans: Vec<KeySpan>, deadline: Duration) -> Result<Timestamp, KvError> {
        let (router, limit) = (self.router.clone(), self.timestamps()?.limit);
        if let Some(known) = self.local_limit.as_ref().filter(|known| known.covers(&spans)) {
            return Ok(known.at);
        }
        if router.shared.clock.now()? <= limit
            && let Some(mut local) = router.await_local_limit(spans, Some(self.id), limit, deadline).await?
        {
            if let Some(earlier) = &self.local_limit {
                local.extend(earlier);
            }
            return Ok(self.local_limit.insert(Arc::new(local)).at);
        }
        self.await_polled_limit(deadline).await
    }

    /// Returns the uncertainty limit of all keys, once this node's clock has passed it.
    async fn await_polled_limit(&mut self, deadline: Duration) -> Result<Timestamp, KvError> {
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
        Ok(self.polled_limit().map_or_else(|| self.router.shared.clock.now(), Ok)?.max(self.guards.commit_min))
    }

    /// Returns the timestamp at which to repeat a read that has found the uncertain version `existing`.
    pub(super) fn above_uncertain(&mut self, existing: Timestamp) -> Result<Timestamp, KvError> {
        let Timestamps { read, limit, .. } = self.timestamps()?;
        // A poll may have lowered the limit since the request was sent.
        Ok(if existing > limit { read } else { existing.max(self.later_snapshot()?) })
    }
}
