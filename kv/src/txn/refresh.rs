//! Read refresh: moves a transaction's read timestamp forward without a restart.
//!
//! The coordinator checks every span that the transaction has read for writes between the old and the new timestamp. If
//! there are none, the reads would have returned the same results at the new timestamp.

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

    /// Moves the read timestamp up to `to`.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a key that was read has changed in between.
    pub(super) fn refresh_to(&mut self, to: Timestamp, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            let Timestamps { read, .. } = self.timestamps()?;
            if to <= read {
                return Ok(());
            }
            if let Some(first) = self.reads.spans.first() {
                let header = self.header(&first.start.clone(), Seq::default(), Wait::Error)?;
                self.reads.condense();
                for spans in self.reads.spans.chunks(CONCURRENT_SPANS) {
                    let all = spans.iter().map(|span| refresh(&self.router, &header, span.clone(), to, deadline));
                    if let Err(error) = try_join_all(all).await {
                        metrics::count_refresh(false);
                        return Err(error);
                    }
                }
                metrics::count_refresh(true);
            }
            if let Some(timestamps) = &mut self.timestamps {
                timestamps.forward_read(to);
            }
            Ok(())
        })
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
) -> Result<(), KvError> {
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
                    return Err(KvError::Unavailable { range: None, message });
                };
                rest.start = resume.unwrap_or(done);
            }
            Err(Failed::Rejected(TxnRejection::RefreshFailed { key, other })) => {
                return Err(refresh_failed(key, other));
            }
            Err(failed) => return Err(failed.into()),
        }
    }
    Ok(())
}
