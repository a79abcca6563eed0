//! Read refresh: moves a transaction's read timestamp forward without a restart.
//!
//! The coordinator checks every span that the transaction has read for writes between the old and the new timestamp. If
//! there are none, the reads would have returned the same results at the new timestamp. The same requests find out
//! whether an unreplicated lock may have been lost (see `locks`).

use std::time::Duration;

use flotilla_types::{
    Command, Key, KeySpan, RangeDescriptor, Reply, Seq, Timestamp, TxnHeader, TxnId, TxnOp, TxnOpResult, TxnRejection,
    Wait,
};
use futures::future::{BoxFuture, try_join_all};

use super::{Timestamps, Txn, metrics};
use crate::router::send::{Action, Failed, Target};
use crate::{KvError, RetryReason, Router};

/// Number of spans that are refreshed concurrently.
pub(super) const CONCURRENT_SPANS: usize = 16;

impl Txn {
    /// Moves the read timestamp, and with it the commit timestamp, up to at least `to`. The transaction then sees what
    /// was committed up to that timestamp. `to` must not be ahead of this node's clock.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a key that was read has changed in between, and `Invalid` for a historical transaction.
    pub async fn forward_to(&mut self, to: Timestamp, deadline: Duration) -> Result<(), KvError> {
        let forwarded = match self.check_usable(true) {
            Ok(()) => self.refresh_to(to, deadline).await,
            failed => failed,
        };
        self.end_step(forwarded).await
    }

    /// Moves the read timestamp up to `to`. If locks have to be acquired again, the write timestamp may end up higher.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a key that was read has changed in between, or another transaction has taken a lost lock.
    pub(super) fn refresh_to(&mut self, to: Timestamp, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            let Timestamps { read, .. } = self.timestamps()?;
            if to <= read {
                return Ok(());
            }
            if !self.reads.spans.is_empty() {
                let mut refreshed = self.refresh_reads(to, deadline).await;
                if matches!(refreshed, Err(Failed::Rejected(TxnRejection::LocksLost))) {
                    self.replicate_locks(deadline).await?;
                    refreshed = self.refresh_reads(to, deadline).await;
                }
                metrics::count_refresh(refreshed.is_ok());
                refreshed?;
            }
            if let Some(timestamps) = &mut self.timestamps {
                timestamps.forward_read(to);
            }
            Ok(())
        })
    }

    /// Checks that the reads, of which there must be one, are valid at `to`, and that their locks are still held.
    async fn refresh_reads(&mut self, to: Timestamp, deadline: Duration) -> Result<(), Failed> {
        let first = self.reads.spans[0].start.clone();
        let header = self.header(&first, Seq::default(), Wait::Error)?;
        self.reads.condense();
        let (router, held) = (&self.router, &self.held);
        for spans in self.reads.spans.chunks(CONCURRENT_SPANS) {
            try_join_all(spans.iter().map(|span| {
                let header = TxnHeader { has_unreplicated_locks: held.has_unreplicated(span), ..header.clone() };
                async move { refresh(router, &header, span.clone(), to, deadline).await }
            }))
            .await?;
        }
        Ok(())
    }
}

/// Returns the error for a transaction whose read of `key` was invalidated by the transaction `other`.
pub(super) fn refresh_failed(key: Key, other: Option<TxnId>) -> KvError {
    let message = format!("{key} was written after this transaction read it");
    KvError::RetryTxn { reason: RetryReason::RefreshFailed, message, key: Some(key), other }
}

/// Checks that `rest` has not changed between the read timestamp of `header` and `to`.
pub(super) async fn refresh(
    router: &Router,
    header: &TxnHeader,
    mut rest: KeySpan,
    to: Timestamp,
    deadline: Duration,
) -> Result<(), Failed> {
    assert!(header.read <= to, "cannot refresh backwards from {} to {to}", header.read);
    while rest.start < rest.end {
        let mut done = rest.end.clone();
        let build = |owner: &RangeDescriptor| {
            let Some(span) = owner.span.intersection(&rest) else {
                let message = "the range was split".to_owned();
                return Action::Reject(KvError::Unavailable { range: Some(owner.range), message });
            };
            done = span.end.clone();
            Action::Send(Command::Txn {
                header: Box::new(header.clone()),
                op: TxnOp::Refresh { span, from: header.read, to },
            })
        };
        match router.send(&Target::Key(rest.start.clone()), deadline, build).await {
            Ok((reply, _)) => {
                let Reply::Txn { result: TxnOpResult::Refreshed { resume }, .. } = reply.reply else {
                    let message = "unexpected reply type for a refresh".to_owned();
                    return Err(KvError::Unavailable { range: None, message }.into());
                };
                rest.start = resume.unwrap_or(done);
            }
            Err(Failed::Rejected(TxnRejection::RefreshFailed { key, other })) => {
                return Err(refresh_failed(key, other).into());
            }
            Err(failed) => return Err(failed),
        }
    }
    Ok(())
}
