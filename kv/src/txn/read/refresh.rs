//! Read refresh: moves a transaction's read timestamp forward without a restart.
//!
//! The coordinator checks every span that the transaction has read for writes between the old and the new timestamp. If
//! there are none, the reads would have returned the same results at the new timestamp. The same requests find out
//! whether an unreplicated lock may have been lost (see `locks`). A write to a key of which only a part was read is
//! examined further (see `compare`).
//!
//! The spans of one range share a request, and the ranges are refreshed concurrently.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_types::condensed::merge_overlaps;
use flotilla_types::{
    Command, Key, KeySpan, RangeDescriptor, RefreshSpan, Reply, Seq, Timestamp, TxnHeader, TxnId, TxnOp, TxnOpResult,
    TxnRejection, Wait,
};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use super::compare::Comparison;
use crate::router::send::{Action, Failed, Target};
use crate::txn::parts::Timestamps;
use crate::txn::{Txn, metrics};
use crate::{KvError, RetryReason, Router};

/// Maximum number of concurrent requests of one refresh.
const CONCURRENT_REQUESTS: usize = 64;
/// Maximum total [`cost`] of the spans in one request. This bounds both its size and the time that it takes.
const REQUEST_COST_MAX: usize = 1024;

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

    /// Lets the read timestamp of a transaction below SERIALIZABLE move without a refresh of its reads so far. Later
    /// reads then need not agree with them, so call this only when the remaining steps serve the commit.
    pub fn forget_reads(&mut self) {
        if !self.is_serializable() {
            self.reads.clear();
        }
    }

    /// Like [`Self::forget_reads`], at any level. The transaction stays serializable, at its read timestamp, only if no
    /// concurrent transaction reads or writes a key that it writes or locks.
    pub fn serialize_at_snapshot(&mut self) {
        self.reads.clear();
    }

    /// Moves the read timestamp up to `to`. If locks have to be acquired again, the write timestamp may end up higher.
    ///
    /// # Errors
    /// Returns `RetryTxn` if a key that was read has changed in between, or another transaction has taken a lost lock.
    pub(crate) fn refresh_to(&mut self, to: Timestamp, deadline: Duration) -> BoxFuture<'_, Result<(), KvError>> {
        Box::pin(async move {
            let Timestamps { read, .. } = self.timestamps()?;
            if to <= read {
                return Ok(());
            }
            let to = self.timestamps.refresh_target(to);
            if !self.reads.is_empty() {
                let mut refreshed = self.refresh_reads(to, deadline).await;
                if matches!(refreshed, Err(Failed::Rejected(TxnRejection::LocksLost))) {
                    let replicated = self.replicate_locks(deadline).await;
                    metrics::count_lock_replication(replicated.is_ok());
                    replicated?;
                    refreshed = self.refresh_reads(to, deadline).await;
                }
                metrics::count_refresh(refreshed.is_ok());
                if let Err(Failed::Kv(error @ KvError::BelowGcThreshold { .. })) = &refreshed {
                    // A span may have a shorter `gc.ttl` than the one that limits the age of transactions.
                    let message = format!("its reads can no longer be validated: {error}");
                    return Err(KvError::RetryTxn {
                        reason: RetryReason::RefreshFailed,
                        message,
                        key: None,
                        other: None,
                    });
                }
                refreshed?;
            }
            self.timestamps.forward_read(to);
            Ok(())
        })
    }

    /// Checks that the reads, of which there must be one, are valid at `to`, and that their locks are still held.
    async fn refresh_reads(&mut self, to: Timestamp, deadline: Duration) -> Result<(), Failed> {
        let first = self.reads.spans().next().map(|span| span.start.clone()).unwrap_or_default();
        // With this wait policy, the refresh pushes the owner of an intent instead of failing.
        let header = self.header(&first, Seq::default(), Wait::Block)?;
        self.reads.merge_overlaps();
        let check = Comparison { router: &self.router, header: &header, held: &self.held, to, deadline };
        let mut groups: Vec<_> = self.reads.groups().collect();
        loop {
            let mut spans: Vec<KeySpan> = groups.iter().flat_map(|(_, spans)| spans.iter().cloned()).collect();
            if self.held.are_condensed() {
                // An update scans some columns and then locks whole rows, which need not be examined twice.
                merge_overlaps(&mut spans);
            }
            let Some((key, error)) = check.find_version(spans).await? else { return Ok(()) };
            let (changed, rest): (Vec<_>, Vec<_>) =
                groups.into_iter().partition(|(_, spans)| spans.iter().any(|span| span.contains(&key)));
            if changed.is_empty() || changed.iter().any(|(projection, _)| projection.is_none()) {
                return Err(error.into());
            }
            for (projection, spans) in changed {
                let Some(projection) = projection else { continue };
                let compared = check.compare(spans, projection).await;
                metrics::count_comparison(compared.is_ok());
                compared?;
            }
            groups = rest;
        }
    }
}

/// Returns the error for a transaction whose read of `key` was invalidated by the transaction `other`.
pub(crate) fn refresh_failed(key: Key, other: Option<TxnId>) -> KvError {
    let message = format!("{key} was written after this transaction read it");
    KvError::RetryTxn { reason: RetryReason::RefreshFailed, message, key: Some(key), other }
}

/// Checks that none of `spans` has changed after its `from` and up to `to`. The spans may be in any order, overlap, be
/// empty, and cross ranges.
pub(crate) fn refresh<'a>(
    router: &'a Router,
    header: &'a TxnHeader,
    spans: Vec<RefreshSpan>,
    to: Timestamp,
    deadline: Duration,
) -> BoxFuture<'a, Result<(), Failed>> {
    Box::pin(async move {
        let mut requests = Vec::new();
        for group in group_spans(router, spans, deadline).await {
            requests.push(refresh_group(router, header, group, to, deadline));
        }
        stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS).try_collect::<()>().boxed().await
    })
}

/// Returns the share of a request that `span` takes up. A scan may have to examine thousands of keys.
fn cost(span: &KeySpan) -> usize {
    let bytes = span.start.as_bytes().len() + span.end.as_bytes().len();
    bytes / 1024 + if span.is_point() { 1 } else { 16 }
}

/// Divides spans into the groups that one request can carry, and cuts those that cross a range boundary. The boundaries
/// are cached, so they may be out of date.
async fn group_spans(router: &Router, spans: Vec<RefreshSpan>, deadline: Duration) -> Vec<Vec<RefreshSpan>> {
    let mut rest: BTreeSet<_> = spans.into_iter().filter(|read| read.span.start < read.span.end).collect();
    let (mut groups, mut total, mut end) = (Vec::<Vec<RefreshSpan>>::new(), 0, Key::MIN);
    while let Some(mut read) = rest.pop_first() {
        let is_same_range = read.span.start < end;
        if !is_same_range {
            end = router.range_end(&read.span.start, deadline).await;
        }
        if read.span.start < end && end < read.span.end {
            let span = KeySpan { start: end.clone(), end: std::mem::replace(&mut read.span.end, end.clone()) };
            rest.insert(RefreshSpan { span, ..read });
        }
        total += cost(&read.span);
        match groups.last_mut() {
            Some(group) if is_same_range && total <= REQUEST_COST_MAX => group.push(read),
            _ => {
                total = cost(&read.span);
                groups.push(vec![read]);
            }
        }
    }
    groups
}

/// Refreshes spans that lay in one range at lookup time. Uses several requests if the range has split since, or if it
/// verifies only a part of them.
fn refresh_group<'a>(
    router: &'a Router,
    header: &'a TxnHeader,
    mut rest: Vec<RefreshSpan>,
    to: Timestamp,
    deadline: Duration,
) -> BoxFuture<'a, Result<(), Failed>> {
    Box::pin(async move {
        while let Some(first) = rest.first() {
            let target = Target::Key(first.span.start.clone());
            let build = |owner: &RangeDescriptor| {
                let in_range = |read: &RefreshSpan| {
                    assert!(read.from <= to, "cannot refresh backwards from {} to {to}", read.from);
                    let span = owner.span.intersection(&read.span).filter(|span| span.start == read.span.start)?;
                    Some(RefreshSpan { span, ..*read })
                };
                let spans: Vec<_> = rest.iter().map_while(in_range).collect();
                if spans.is_empty() {
                    let message = "the range was split".to_owned();
                    return Action::Reject(KvError::Unavailable { range: Some(owner.range), message });
                }
                Action::Send(Command::Txn { header: Box::new(header.clone()), op: TxnOp::Refresh { spans, to } })
            };
            let (reply, owner) = match router.send(&target, deadline, build).await {
                Err(Failed::Rejected(TxnRejection::RefreshFailed { key, other })) => {
                    return Err(refresh_failed(key, other).into());
                }
                sent => sent?,
            };
            let Reply::Txn { result: TxnOpResult::Refreshed { done, resume }, .. } = reply.reply else {
                let message = "unexpected reply type for a refresh".to_owned();
                return Err(KvError::Unavailable { range: None, message }.into());
            };
            for read in rest.iter_mut().take(done) {
                read.span.start = owner.span.end.clone();
            }
            if let (Some(read), Some(resume)) = (rest.get_mut(done), resume) {
                read.span.start = resume;
            }
            rest.retain(|read| read.span.start < read.span.end);
            rest.sort();
        }
        Ok(())
    })
}
