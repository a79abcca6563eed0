//! The policy for a step that finds an uncertain or a newer version: at which timestamp it is repeated, and how often.
//!
//! Each attempt reads above the versions that the last one has found, after a refresh of the earlier reads. Writers can
//! overtake every attempt. A step without locks then moves to the uncertainty limit, where no version is uncertain, so
//! its own keys never fail it. A step that locks conflicts with any newer version, and has to give up.

use std::time::Duration;

use flotilla_types::{Key, KeySpan, Timestamp, TxnId, TxnRejection};

use super::Txn;
use crate::router::send::Failed;
use crate::{KvError, RetryReason};

/// The number of the attempt that reads at the uncertainty limit, or that is the last one of a step that locks.
const LAST_ATTEMPT: u32 = 10;

/// Counts the attempts of one step, and chooses the read timestamp of the next.
#[derive(Clone)]
pub(crate) struct Retries {
    locks: bool,
    /// The number of the current attempt, from one.
    attempt: u32,
    next_read: Timestamp,
    /// The reason, the key and the other transaction of the last conflict.
    conflict: (RetryReason, Option<Key>, Option<TxnId>),
}

impl Retries {
    /// Begins the first attempt. `locks` is set if the step locks or writes keys.
    pub(super) const fn new(locks: bool) -> Self {
        Self { locks, attempt: 1, next_read: Timestamp::ZERO, conflict: (RetryReason::WriteTooOld, None, None) }
    }

    pub(super) const fn is_first_attempt(&self) -> bool {
        self.attempt == 1
    }

    /// Returns whether a response requires a read timestamp above `read`.
    pub(super) fn must_move_from(&self, read: Timestamp) -> bool {
        self.next_read > read
    }

    /// Records that a range has responded at the timestamp `at`, which the other requests of the step must reach too.
    pub(super) fn record_response(&mut self, at: Timestamp) {
        self.next_read = self.next_read.max(at);
    }

    /// Records the failure of a request whose first key is `first`.
    ///
    /// # Errors
    /// Returns the error for the step if a later read timestamp would not help.
    pub(super) fn record_failure(&mut self, txn: &mut Txn, failed: Failed, first: &Key) -> Result<(), KvError> {
        let clock = &*txn.router.shared.clock;
        let (read, conflict) = match failed {
            Failed::Uncertain(existing) => {
                (txn.timestamps.above_uncertain(existing, clock)?, (RetryReason::Uncertain, Some(first.clone()), None))
            }
            Failed::Rejected(TxnRejection::WriteTooOld { key, existing, other }) => {
                (existing.max(clock.now()?), (RetryReason::WriteTooOld, Some(key), other))
            }
            // A lost response restarts the transaction, but does not make its outcome ambiguous.
            Failed::Kv(KvError::Ambiguous { message }) => {
                let (reason, key) = (RetryReason::ResponseLost, Some(first.clone()));
                return Err(KvError::RetryTxn { reason, message, key, other: None });
            }
            // Do not make `TooOld` retryable: a one-shot would restart with the same request id and fail again.
            failed => return Err(failed.into()),
        };
        (self.next_read, self.conflict) = (self.next_read.max(read), conflict);
        Ok(())
    }

    /// Moves the read timestamp of `txn` for the next attempt. `spans` returns the spans that the step reads, and is
    /// not called for a step that locks.
    ///
    /// # Errors
    /// Returns `RetryTxn` if the refresh fails, or if a step that locks has used up its attempts.
    pub(super) async fn begin_next(
        &mut self,
        txn: &mut Txn,
        spans: impl FnOnce() -> Vec<KeySpan>,
        deadline: Duration,
    ) -> Result<(), KvError> {
        self.attempt += 1;
        if self.locks && self.attempt > LAST_ATTEMPT {
            let (reason, key, other) = self.conflict.clone();
            let keys = key.as_ref().map_or_else(|| "several keys".to_owned(), Key::to_string);
            let message = format!("its read of {keys} repeatedly conflicted with newer writes");
            return Err(KvError::RetryTxn { reason, message, key, other });
        }
        if !self.locks && self.attempt >= LAST_ATTEMPT {
            // Boxed, so that the rare wait does not enlarge the future of every step.
            self.next_read = self.next_read.max(Box::pin(txn.await_limit(spans(), deadline)).await?);
        }
        txn.refresh_to(self.next_read, deadline).await
    }
}
