//! Asks the ranges of some spans for an uncertainty limit (docs/design/transactions.md, "Local limits").
//!
//! This takes the place of a clock poll that would cross a WAN. The requests are routed like the reads that follow, so
//! they stay in the region if those do. In return, the result holds only for the given spans.

use std::borrow::Borrow;
use std::pin::pin;
use std::time::Duration;

use flotilla_types::condensed::merge_overlaps;
use flotilla_types::{Command, Key, KeySpan, RangeDescriptor, Read, ReadAt, Reply, SafetyRule, Timestamp, TxnId};
use futures::future::{BoxFuture, Either, select};
use futures::{FutureExt, StreamExt, stream};

use super::send::{Action, Target};
use crate::{KvError, Router};

/// Maximum number of ranges that are asked. With more, a poll costs the cluster less, and is not much slower.
const RANGES_MAX: usize = 1024;
const CONCURRENT_REQUESTS: usize = 64;

/// An uncertainty limit that holds only for some keys.
#[derive(Debug, Clone)]
pub(crate) struct LocalLimit {
    /// At or above all writes to `spans` that were acknowledged before the limit was requested.
    pub(crate) at: Timestamp,
    /// Sorted, and neither overlapping nor adjacent.
    spans: Vec<KeySpan>,
}

impl LocalLimit {
    /// Creates a limit from what the reader knows about `spans`, which may be in any order.
    pub(crate) fn new(at: Timestamp, mut spans: Vec<KeySpan>) -> Self {
        merge_overlaps(&mut spans);
        Self { at, spans }
    }

    /// Returns whether the limit holds for all keys of `spans`.
    pub(crate) fn covers(&self, spans: impl IntoIterator<Item = impl Borrow<KeySpan>>) -> bool {
        spans.into_iter().all(|span| {
            let span: &KeySpan = span.borrow();
            let first = self.spans.partition_point(|known| known.end <= span.start);
            self.spans.get(first).is_some_and(|known| known.covers(span))
        })
    }

    /// Adds the spans of an earlier limit of the same reader, unless that would make them too many.
    pub(crate) fn extend(&mut self, earlier: &Self) {
        if self.spans.len() + earlier.spans.len() <= 2 * RANGES_MAX {
            self.at = self.at.max(earlier.at);
            self.spans.extend_from_slice(&earlier.spans);
            merge_overlaps(&mut self.spans);
        }
    }
}

impl Router {
    /// Returns a limit for `spans` that is no higher than the reader's uncertainty limit `limit`, once this node's
    /// clock has passed it. The spans may be in any order, and overlap. `reader` is the caller's transaction.
    ///
    /// Waits no longer than until `limit`. Returns `None` if the caller should join a clock poll instead: because that
    /// is fast, because the spans include [`KeySpan::ALL`] or have too many ranges, or because a request has failed.
    pub(crate) fn await_local_limit(
        &self,
        spans: Vec<KeySpan>,
        reader: Option<TxnId>,
        limit: Timestamp,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Option<LocalLimit>, KvError>> {
        Box::pin(async move {
            if !self.polls_cross_wan() || spans.contains(&KeySpan::ALL) {
                return Ok(None);
            }
            let (query, passed) = (self.query_ranges(spans, reader, deadline), self.wait_for(limit, deadline));
            let (outcome, local) = match select(pin!(query), pin!(passed)).await {
                Either::Left((Some(local), _)) => ("ok", Ok(Some(LocalLimit { at: local.at.min(limit), ..local }))),
                Either::Left((None, _)) => ("failed", Ok(None)),
                Either::Right((passed, _)) => {
                    ("failed", passed.map(|()| Some(LocalLimit { at: limit, spans: vec![KeySpan::ALL] })))
                }
            };
            metrics::counter!("flotilla_txn_local_limits_total", "outcome" => outcome).increment(1);
            let Some(local) = local? else { return Ok(None) };
            self.wait_for(local.at, deadline).await?;
            Ok(Some(local))
        })
    }

    async fn query_ranges(&self, spans: Vec<KeySpan>, reader: Option<TxnId>, deadline: Duration) -> Option<LocalLimit> {
        let mut spans = self.hull_per_range(spans, deadline).await?;
        let mut requests = Vec::with_capacity(spans.len());
        for span in &spans {
            requests.push(self.query_span(span.clone(), reader, deadline));
        }
        let (mut limits, mut at) =
            (stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS).boxed(), Timestamp::ZERO);
        while let Some(limit) = limits.next().await {
            at = if self.follows(SafetyRule::HighestResponse) { at.max(limit?) } else { limit? };
        }
        merge_overlaps(&mut spans);
        let spans = if self.follows(SafetyRule::OnlyAskedSpans) { spans } else { vec![KeySpan::ALL] };
        Some(LocalLimit { at, spans })
    }

    /// Returns the smallest span in each range that covers its part of `spans`, or `None` if there are too many ranges.
    async fn hull_per_range(&self, mut spans: Vec<KeySpan>, deadline: Duration) -> Option<Vec<KeySpan>> {
        merge_overlaps(&mut spans);
        let (mut hulls, mut range_end) = (Vec::<KeySpan>::new(), Key::MIN);
        for KeySpan { mut start, end } in spans {
            while start < end {
                if start >= range_end {
                    if hulls.len() == RANGES_MAX {
                        return None;
                    }
                    range_end = self.range_end(&start, deadline).await;
                    hulls.push(KeySpan::point(start));
                }
                start = end.clone().min(range_end.clone());
                hulls.last_mut()?.end = start.clone();
            }
        }
        Some(hulls)
    }

    /// Returns the limit of a span that lay in one range at lookup time. Uses several requests if the range has split
    /// since, or has many locks.
    fn query_span(&self, span: KeySpan, reader: Option<TxnId>, deadline: Duration) -> BoxFuture<'_, Option<Timestamp>> {
        async move {
            let (mut rest, mut highest) = (span, Timestamp::ZERO);
            while rest.start < rest.end {
                let build = |owner: &RangeDescriptor| match owner.span.intersection(&rest) {
                    Some(span) if span.start == rest.start => {
                        Action::Send(Command::Read { at: ReadAt::Leaseholder, read: Read::LocalLimit { span, reader } })
                    }
                    _ => Action::Reject(KvError::Unavailable {
                        range: Some(owner.range),
                        message: "the range was split".to_owned(),
                    }),
                };
                let (reply, owner) = self.send(&Target::Key(rest.start.clone()), deadline, build).await.ok()?;
                let Reply::LocalLimit { limit, resume } = reply.reply else { return None };
                highest = highest.max(limit);
                rest.start = resume.unwrap_or_else(|| owner.span.end.clone());
            }
            Some(highest)
        }
        .boxed()
    }
}
