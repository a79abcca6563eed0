//! The requests that load and clear the spans of SQL indexes (docs/design/sql.md, "Bulk operations"). Both are
//! idempotent.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{BulkOp, BulkReply, Command, Key, KeySpan, RangeDescriptor, Reply, SkipReason, Timestamp};
use futures::future::BoxFuture;

use crate::error::not_empty;
use crate::router::send::{Action, Target};
use crate::{Backoff, KvError, Router};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// Maximum time by which `Overloaded` responses postpone the deadline of a load. One compaction can take minutes.
const OVERLOAD_TIME_MAX: Duration = Duration::from_secs(1800);

/// The result of [`Router::load_rows`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Loaded {
    /// A timestamp at or above that of each row that was written, also by an earlier attempt.
    pub timestamp: Timestamp,
    /// The positions of the rows that were not written, in ascending order.
    pub skipped: Vec<(usize, SkipReason)>,
    /// Whether a store of a range serves many other requests, so that the caller should slow down.
    pub should_yield: bool,
}

/// The result of [`Router::clear_span`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uncleared {
    /// The part of the span that is left.
    pub span: KeySpan,
    /// When the GC TTL of its first range will have passed. The range then raises its threshold when it is next asked.
    pub due: Timestamp,
}

impl Router {
    /// Writes `rows` as [`BulkOp::Load`] describes, with one request for each of their ranges. The keys must be sorted
    /// and distinct, and the rows must fit into one Raft entry. The requests are admitted like low-priority writes, and
    /// are repeated until the deadline while a range is unavailable. Up to 30 minutes in which its store is overloaded
    /// do not count.
    ///
    /// # Errors
    /// `BelowGcThreshold` if `as_of` is too old. See [`KvError`] for the others. Any rows may have been written.
    pub fn load_rows<'a>(
        &'a self,
        rows: &'a [(Key, Bytes)],
        as_of: Timestamp,
        mut deadline: Duration,
    ) -> BoxFuture<'a, Result<Loaded, KvError>> {
        Box::pin(async move {
            let (mut loaded, mut done) = (Loaded::default(), 0);
            let deadline_max = deadline.saturating_add(OVERLOAD_TIME_MAX);
            while let Some((first, _)) = rows.get(done) {
                let rest = &rows[done..];
                let count_below = |end: &Key| rest.partition_point(|(key, _)| key < end);
                let build = |end: &Key| BulkOp::Load { rows: rest[..count_below(end)].into(), as_of };
                let (timestamp, reply, end) = self.send_bulk_op(first, &mut deadline, deadline_max, &build).await?;
                let BulkReply::Loaded { skipped, should_yield } = reply else { return Err(unexpected_reply()) };
                let count = count_below(&end);
                if skipped.iter().any(|(position, _)| *position as usize >= count) {
                    return Err(unexpected_reply());
                }
                loaded.skipped.extend(skipped.into_iter().map(|(position, reason)| (done + position as usize, reason)));
                loaded.timestamp = loaded.timestamp.max(timestamp);
                loaded.should_yield |= should_yield;
                done += count;
            }
            Ok(loaded)
        })
    }

    /// Removes all versions of `span` as [`BulkOp::Clear`] describes, with one command for each range. Stops at the
    /// first range whose GC threshold is below `unused_since`. Returns `None` if nothing is left.
    ///
    /// # Errors
    /// See [`KvError`]. Any part of the span may have been cleared.
    pub async fn clear_span(
        &self,
        mut span: KeySpan,
        unused_since: Timestamp,
        deadline: Duration,
    ) -> Result<Option<Uncleared>, KvError> {
        not_empty(&span)?;
        let mut until = deadline;
        while span.start < span.end {
            let build = |end: &Key| {
                let span = KeySpan { start: span.start.clone(), end: end.min(&span.end).clone() };
                BulkOp::Clear { span, unused_since }
            };
            let (_, reply, end) = self.send_bulk_op(&span.start, &mut until, deadline, &build).await?;
            match reply {
                BulkReply::Cleared => span.start = end,
                BulkReply::NotCleared { due } => return Ok(Some(Uncleared { span, due })),
                BulkReply::Loaded { .. } => return Err(unexpected_reply()),
            }
        }
        Ok(None)
    }

    /// Sends an operation to the range that contains `key`. `build` creates it from the range's end key. Returns the
    /// response, and the end key that the successful attempt used. An overload postpones `deadline`, but not beyond
    /// `deadline_max`.
    async fn send_bulk_op(
        &self,
        key: &Key,
        deadline: &mut Duration,
        deadline_max: Duration,
        build: &(dyn Fn(&Key) -> BulkOp + Sync),
    ) -> Result<(Timestamp, BulkReply, Key), KvError> {
        use KvError::{Ambiguous, Overloaded, Unavailable};
        let (target, mut backoff) = (Target::Key(key.detached()), RETRY_BACKOFF);
        loop {
            let build = |owner: &RangeDescriptor| Action::Send(Command::Bulk(build(&owner.span.end)));
            let began = self.shared.clock.mono();
            let error = match self.send(&target, *deadline, build).await {
                Ok((response, owner)) => {
                    let Reply::Bulk(reply) = response.reply else { return Err(unexpected_reply()) };
                    return Ok((response.timestamp, reply, owner.span.end.clone()));
                }
                Err(failed) => KvError::from(failed),
            };
            // An overload is routine: a store that falls behind rejects loads before the writes of clients.
            if matches!(error, Ambiguous { .. } | Overloaded { .. } | Unavailable { .. }) {
                self.back_off(&mut backoff).await;
                let mono = self.shared.clock.mono();
                if matches!(error, Overloaded { .. }) {
                    *deadline = deadline.saturating_add(mono.saturating_sub(began)).min(deadline_max);
                }
                if mono < *deadline {
                    continue;
                }
            }
            // Neither operation commits anything that the caller would have to treat as ambiguous.
            return Err(if let Ambiguous { message } = error { Unavailable { range: None, message } } else { error });
        }
    }
}

fn unexpected_reply() -> KvError {
    KvError::Unavailable { range: None, message: "unexpected reply for a bulk operation".to_owned() }
}
