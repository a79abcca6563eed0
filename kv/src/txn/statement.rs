//! What lets a READ COMMITTED statement finish beside concurrent writers (docs/design/sql.md, "Row locks").
//!
//! A statement's snapshot can only be invalidated by an uncertain version. The uncertainty limit belongs to the moment
//! at which the client sent the statement, so a new attempt keeps it, and the conflicts end once the snapshot has
//! reached it.

use std::time::Duration;

use flotilla_types::{Key, KeySpan, RefreshSpan, Seq, Timestamp, Wait};

use super::refresh::refresh;
use super::{Timestamps, Txn};
use crate::{KvError, RetryReason};

impl Txn {
    /// Like [`Self::begin_statement`], but keeps the uncertainty limit, and streamed writes stay hidden. Use it for
    /// another attempt or a further part of the current statement.
    ///
    /// # Errors
    /// See [`Self::begin_statement`].
    pub fn continue_statement(&mut self) -> Result<(), KvError> {
        let (limit, lower_limits) = (self.timestamps()?.limit, (self.clock_poll.clone(), self.local_limit.clone()));
        self.begin_attempt()?;
        (self.clock_poll, self.local_limit) = lower_limits;
        if let Some(timestamps) = &mut self.timestamps {
            timestamps.limit = limit.max(timestamps.read);
        }
        Ok(())
    }

    /// Moves the read timestamp up to the uncertainty limit, so that no later read of `spans` by the statement can
    /// conflict. Waits for a clock poll or for the ranges of `spans`, or for up to the maximum clock offset if that
    /// fails. Pass [`KeySpan::ALL`] if any key may be read. Reads outside `spans` are correct too, but may conflict.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a key that was read has changed in between. See [`KvError`] for the rest.
    pub async fn end_uncertainty(&mut self, spans: Vec<KeySpan>, deadline: Duration) -> Result<(), KvError> {
        let Timestamps { read, limit, .. } = self.timestamps()?;
        if limit <= read {
            return Ok(());
        }
        let limit = self.await_limit(spans, deadline).await?;
        self.forward_to(limit, deadline).await?;
        // A later move to the full limit could fail, and the statement can then no longer be repeated.
        self.has_deferred_limit = false;
        self.check_guards(deadline).await
    }

    /// Returns any key in `spans` that another transaction has written or deleted after `since`, and no later than the
    /// newest version that this transaction has locked. `since` must be one of its earlier read timestamps.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn find_write(
        &mut self,
        spans: Vec<KeySpan>,
        since: Timestamp,
        deadline: Duration,
    ) -> Result<Option<Key>, KvError> {
        self.check_usable(false)?;
        let Some(first) = spans.first() else { return Ok(None) };
        // With `Wait::Block`, the refresh resolves or pushes intents, so only a committed write can fail it.
        let header = self.header(&first.start, Seq::default(), Wait::Block)?;
        let spans = spans.into_iter().map(|span| RefreshSpan::new(span, since)).collect();
        match refresh(&self.router, &header, spans, header.write, deadline).await.map_err(KvError::from) {
            Err(KvError::RetryTxn { reason: RetryReason::RefreshFailed, key, .. }) => Ok(key),
            refreshed => refreshed.map(|()| None),
        }
    }
}
