//! Begins statements, and lets those at READ COMMITTED finish beside writers (docs/design/sql.md, "Row locks").
//!
//! A statement's snapshot can only be invalidated by an uncertain version. The uncertainty limit belongs to the moment
//! at which the client sent the statement, so a new attempt keeps it, and the conflicts end once the snapshot has
//! reached it.

use std::time::Duration;

use flotilla_types::{Key, KeySpan, RefreshSpan, SafetyRule, Seq, Timestamp, Wait};

use super::Txn;
use super::parts::Timestamps;
use super::read::refresh::refresh;
use crate::{KvError, RetryReason};

impl Txn {
    /// Starts a statement that consists of all steps until the next call. Without any call, each step is a statement.
    ///
    /// Under READ COMMITTED this takes a new snapshot. A step that finds a newer version refreshes the statement's
    /// earlier reads. If that fails with `RetryTxn`, the caller can roll back to a savepoint and repeat the statement.
    /// A clock poll makes that rare. The statement joins one with any request other than a first [`Self::get_many`]
    /// without locks. Call [`Self::start_clock_poll`] before a long wait outside the transaction.
    ///
    /// # Errors
    /// Fails if the transaction cannot take another step, or the clock is unavailable.
    pub fn begin_statement(&mut self) -> Result<(), KvError> {
        self.show_writes();
        self.begin_attempt()
    }

    /// Starts a statement, or another attempt or a further part of one.
    fn begin_attempt(&mut self) -> Result<(), KvError> {
        self.check_usable(false)?;
        self.timestamps.clear_deferred_limit();
        // The snapshot must follow the statement's arrival, and `check_usable` has just read the clock.
        if self.statement.begin() { self.last_reading().map(|now| self.take_snapshot(now)) } else { Ok(()) }
    }

    /// Takes a new snapshot if the transaction is READ COMMITTED and each step is a statement.
    pub(super) fn start_statement(&mut self) -> Result<(), KvError> {
        if self.statement.has_snapshot_per_step() {
            self.read_clock().map(|now| self.take_snapshot(now))
        } else {
            Ok(())
        }
    }

    fn take_snapshot(&mut self, now: Timestamp) {
        let clock = &self.router.shared.clock;
        let drops_local_limit = self.router.follows(SafetyRule::LimitPerStatement);
        self.timestamps.take_snapshot(now, now.plus(clock.max_offset()), drops_local_limit);
        self.reads.clear();
    }

    /// Like [`Self::begin_statement`], but keeps the uncertainty limit, and streamed writes stay hidden. Use it for
    /// another attempt or a further part of the current statement.
    ///
    /// # Errors
    /// See [`Self::begin_statement`].
    pub fn continue_statement(&mut self) -> Result<(), KvError> {
        self.timestamps()?;
        let earlier = self.timestamps.clone();
        self.begin_attempt()?;
        self.timestamps.restore_limits(earlier);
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
        self.timestamps.clear_deferred_limit();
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
