//! Background cleanup of ended transactions, and queries for a transaction's outcome.
//!
//! Cleanup commits or aborts the record, and only then resolves the locks, in all ranges concurrently. The command that
//! commits the record also resolves the locks in its own range. `collect` finally replaces the record with a dedup
//! record. Cleanup is best effort: if the gateway crashes or gives up, the requests that run into the remaining locks,
//! or the range's leader, finish the work.
//!
//! The locks of a large transaction are known only as spans, which the ranges search. That has no time limit as long
//! as it makes progress.

mod collect;
mod limiter;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use flotilla_types::{
    Command, EndKind, EndTxn, Isolation, Key, KeySpan, Outcome, Priority, QueryTxn, RangeDescriptor, RangeReply,
    RecordOp, Reply, Resolve, ResolveTarget, SeqRange, Timestamp, TxnMeta, TxnState, WorkClass,
};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};

use super::write::parallel::COMMAND_KEYS_MAX;
use crate::backoff::Backoff;
use crate::router::send::{Action, Failed, Target};
use crate::state::txn::lock_set::{Locks, covering_spans};
use crate::{KvError, Router, TxnHandle};

/// How long a cleanup task keeps retrying. For spans, this is the time since the last response.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before a failed request for a span is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of keys that one request resolves in a range whose locks do not all fit in one command.
const KEYS_MAX: usize = 256;
/// Maximum total size of the keys that one command resolves. It names each key twice, and must fit in one message.
const COMMAND_KEY_BYTES_MAX: usize = 4 << 20;
/// Number of a transaction's locks that are resolved without regard to the gateway's rate limit.
const UNTHROTTLED_KEYS: usize = 2 * KEYS_MAX;
/// Maximum number of ranges in which one task has a request in flight.
pub(super) const CONCURRENT_RANGES: usize = 64;
/// The same limit for a search of spans. Each request may fill a command, which delays the store's other requests.
pub(super) const CONCURRENT_SEARCHES: usize = 4;
/// Maximum number of locks that a range resolves for one request with a span.
const SPAN_LOCKS_MAX: usize = 1024;

fn are_few(locks: &Locks) -> bool {
    matches!(locks, Locks::Keys(keys) if keys.len() <= KEYS_MAX)
}

/// Returns whether one command can resolve the locks on all `keys`.
fn fits_in_command<'a>(keys: impl Iterator<Item = &'a Key>) -> bool {
    let (count, bytes) =
        keys.take(COMMAND_KEYS_MAX + 1).fold((0, 0), |(count, bytes), key| (count + 1, bytes + key.as_bytes().len()));
    count <= COMMAND_KEYS_MAX && bytes <= COMMAND_KEY_BYTES_MAX
}

/// Divides a transaction's locks into those that its commit request to `owner` resolves, and all others. The former
/// are the locks in that range, provided that `may_be_local` is set and one request can resolve them all.
pub(super) fn divide_locks(
    locks: &BTreeSet<Key>,
    owner: &RangeDescriptor,
    may_be_local: bool,
) -> (Vec<Key>, BTreeSet<Key>) {
    let in_range = || locks.range::<Key, _>(&owner.span.start..&owner.span.end);
    if !may_be_local || !fits_in_command(in_range()) {
        return (Vec::new(), locks.clone());
    }
    (in_range().cloned().collect(), locks.iter().filter(|key| !owner.span.contains(key)).cloned().collect())
}

/// Runs the tasks of several ranges concurrently. A failure does not stop the others, and the first one is returned.
pub(super) fn for_each_range(
    tasks: Vec<BoxFuture<'_, Result<(), KvError>>>,
    concurrency: usize,
) -> BoxFuture<'_, Result<(), KvError>> {
    let results = stream::iter(tasks).buffer_unordered(concurrency).collect::<Vec<_>>();
    results.map(|results| results.into_iter().collect::<Result<(), KvError>>()).boxed()
}

impl Router {
    /// Resolves the locks that the commit of a record has left, and has the record collected, in the background.
    pub(crate) fn clean_up(&self, meta: TxnMeta, outcome: Outcome, ignored: Vec<SeqRange>, locks: Locks) {
        self.spawn_cleanup(self.clone().resolve_and_collect(meta, outcome, ignored, locks));
    }

    async fn resolve_and_collect(mut self, meta: TxnMeta, outcome: Outcome, ignored: Vec<SeqRange>, locks: Locks) {
        // A leader lets a background resolution wait for a round to share. Over several requests that would add up.
        self.origin.class = if are_few(&locks) { WorkClass::Background } else { WorkClass::Foreground };
        let until = self.shared.clock.mono() + CLEANUP_TIMEOUT;
        // On failure, the record stays until the leader's scan for old records finds it.
        if self.resolve_locks(&meta, outcome, &ignored, &locks, until).await.is_ok() {
            self.collect(meta);
        }
    }

    /// Makes a parallel commit explicit, in the background: marks the staged record as committed and resolves the
    /// locks. For `may_be_local`, see [`divide_locks`].
    pub(crate) fn finish_staged(
        &self,
        meta: TxnMeta,
        at: Timestamp,
        ignored: Vec<SeqRange>,
        locks: BTreeSet<Key>,
        may_be_local: bool,
    ) {
        // The client has its response, so the leader may hold the commit for a shared round.
        let router = self.in_class(if locks.len() <= KEYS_MAX { WorkClass::Background } else { WorkClass::Foreground });
        self.spawn_cleanup(async move {
            let until = router.shared.clock.mono() + CLEANUP_TIMEOUT;
            let mut remaining = BTreeSet::new();
            let end = |owner: &RangeDescriptor| {
                let (local, others) = divide_locks(&locks, owner, may_be_local);
                remaining = others;
                let end = EndTxn::new(meta.clone(), EndKind::Commit(at), covering_spans(&remaining));
                EndTxn { ignored: ignored.clone(), local, ..end }
            };
            let ended = router.end_record(&meta.anchor, until, end).await;
            // If the record could not be updated, transaction recovery will complete the commit.
            if let Some(outcome) = ended
                && !remaining.is_empty()
            {
                router.resolve_and_collect(meta, outcome, ignored, Locks::Keys(remaining.into_iter().collect())).await;
            }
        });
    }

    /// Aborts a transaction and resolves its locks, in the background. Used after a rollback, a drop or an ambiguous
    /// commit. If the record shows that the transaction has committed, the locks are resolved as committed instead.
    pub(crate) fn abandon(&self, meta: TxnMeta, ignored: Vec<SeqRange>, locks: Locks) {
        let router = self.clone();
        self.spawn_rollback(async move {
            let until = router.shared.clock.mono() + CLEANUP_TIMEOUT;
            let end = EndTxn::new(meta.clone(), EndKind::Abort, Vec::new());
            let ended = router.end_record(&meta.anchor, until, |_: &RangeDescriptor| end.clone()).await;
            match ended {
                Some(outcome @ Outcome::Committed { .. }) => router.clean_up(meta, outcome, ignored, locks),
                Some(Outcome::Aborted) => {
                    // A small transaction gets one attempt, because other requests resolve any leftover locks. A large
                    // one gets the full time, because its lock resolution is rate-limited.
                    let until = if are_few(&locks) { router.shared.clock.mono() + ATTEMPT_TIMEOUT } else { until };
                    drop(router.resolve_locks(&meta, Outcome::Aborted, &ignored, &locks, until).await);
                }
                None => {}
            }
        });
    }

    /// Ends a transaction record, retrying after any error until `until`, because conflicting requests wait as long as
    /// the record is undecided. Returns `None` if the time runs out.
    async fn end_record(
        &self,
        anchor: &Key,
        until: Duration,
        mut end: impl FnMut(&RangeDescriptor) -> EndTxn + Send,
    ) -> Option<Outcome> {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
        while self.shared.clock.mono() < until {
            let deadline = self.shared.clock.mono() + ATTEMPT_TIMEOUT;
            let build = |owner: &RangeDescriptor| Action::Send(Command::Record(Box::new(RecordOp::End(end(owner)))));
            let ended = self.send(&Target::Key(anchor.clone()), deadline, build).await;
            if let Ok((RangeReply { reply: Reply::Ended(outcome), .. }, _)) = ended {
                return Some(outcome);
            }
            self.pause(backoff.next_delay(&self.shared.rng), until).await;
        }
        None
    }

    /// Returns the final outcome of a transaction, and aborts it if it is still pending. Returns `None` if it ended so
    /// long ago that its record has been removed.
    ///
    /// A commit is reported only after all clocks have passed its timestamp, which takes at most twice the maximum
    /// clock offset.
    ///
    /// # Errors
    /// See [`KvError`]. The call is idempotent and can be retried.
    pub fn outcome<'a>(
        &'a self,
        handle: &'a TxnHandle,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Option<Outcome>, KvError>> {
        Box::pin(async move {
            let query =
                RecordOp::Query(QueryTxn { meta: meta_from_handle(handle), abort_if_open: true, waits_for: None });
            loop {
                let Reply::Queried { status, .. } = self.send_to_record(query.clone(), deadline).await? else {
                    return Err(KvError::Unavailable {
                        range: None,
                        message: "unexpected reply type for a transaction query".to_owned(),
                    });
                };
                match status {
                    None => return Ok(None),
                    Some(TxnState::Ended { outcome, .. }) => {
                        // The transaction may have been strict, so perform the commit wait that its gateway would have.
                        if let Outcome::Committed { at } = outcome
                            && !self.await_clocks(at, true, deadline).await
                        {
                            return Err(KvError::DeadlineExceeded {
                                message: "timed out waiting for all clocks to pass the commit".into(),
                            });
                        }
                        return Ok(Some(outcome));
                    }
                    // Recovery decides the staged record. The next iteration reads the result.
                    Some(TxnState::Staging(staged)) => {
                        self.recover(&meta_from_handle(handle), &staged, deadline).await?;
                    }
                    Some(TxnState::Open { .. }) => {}
                }
            }
        })
    }

    /// Reads the state of a transaction's record without changing it.
    pub(crate) async fn peek_outcome(
        &self,
        handle: &TxnHandle,
        deadline: Duration,
    ) -> Result<Option<TxnState>, KvError> {
        let query = QueryTxn { meta: meta_from_handle(handle), abort_if_open: false, waits_for: None };
        match self.send_to_record(RecordOp::Query(query), deadline).await? {
            Reply::Queried { status, .. } => Ok(status),
            _ => Ok(None),
        }
    }

    /// Sends an operation to the range that holds the transaction record.
    pub(crate) async fn send_to_record(&self, op: RecordOp, deadline: Duration) -> Result<Reply, Failed> {
        let target = Target::Key(op.meta().anchor.clone());
        let build = |_: &RangeDescriptor| Action::Send(Command::Record(Box::new(op.clone())));
        let (reply, _) = self.send(&target, deadline, build).await?;
        Ok(reply.reply)
    }

    /// Divides sorted keys into the runs that lie in one range each, according to the cached range boundaries.
    pub(super) async fn runs_by_range(&self, keys: &[Key], deadline: Duration) -> Vec<Range<usize>> {
        let (mut runs, mut start) = (Vec::new(), 0);
        while let Some(first) = keys.get(start) {
            let range_end = self.range_end(first, deadline).await;
            let end = keys.partition_point(|key| *key < range_end).max(start + 1);
            runs.push(start..end);
            start = end;
        }
        runs
    }

    /// Resolves a transaction's locks on the given keys, in all their ranges concurrently. A range that is slow or
    /// unavailable thus keeps no lock in another range.
    pub(crate) fn resolve_keys<'a>(
        &'a self,
        meta: &'a TxnMeta,
        outcome: Outcome,
        ignored: &'a [SeqRange],
        locks: &'a [Key],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<(), KvError>> {
        Box::pin(async move {
            let mut sorted = locks.to_vec();
            sorted.sort_unstable();
            let mut tasks = Vec::new();
            for run in self.runs_by_range(&sorted, deadline).await {
                tasks.push(self.resolve_in_range(meta, outcome, ignored, &sorted, run, deadline).boxed());
            }
            for_each_range(tasks, CONCURRENT_RANGES).await
        })
    }

    /// Resolves the locks on the part `rest` of the sorted `keys`, which lay in one range at lookup time.
    async fn resolve_in_range(
        &self,
        meta: &TxnMeta,
        outcome: Outcome,
        ignored: &[SeqRange],
        keys: &[Key],
        mut rest: Range<usize>,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let keys_max = if fits_in_command(keys[rest.clone()].iter()) { COMMAND_KEYS_MAX } else { KEYS_MAX };
        while !rest.is_empty() {
            let batch = &keys[rest.start..rest.end.min(rest.start + keys_max)];
            if rest.start + batch.len() > UNTHROTTLED_KEYS {
                self.throttle(batch.len(), deadline).await;
            }
            let mut done = 1;
            let build = |owner: &RangeDescriptor| {
                done = batch.partition_point(|key| *key < owner.span.end).max(1);
                Action::Send(resolve(meta, outcome, ignored, ResolveTarget::Keys(batch[..done].to_vec())))
            };
            let (reply, _) = self.send(&Target::Key(batch[0].clone()), deadline, build).await?;
            if let Reply::Resolved { resume: Some(next), .. } = reply.reply {
                // The range stopped early because the values are large.
                done = batch.partition_point(|key| *key < next).clamp(1, done);
            }
            rest.start += done;
        }
        Ok(())
    }

    /// Resolves a transaction's locks in all ranges. `deadline` applies only to keys.
    pub(super) fn resolve_locks<'a>(
        &'a self,
        meta: &'a TxnMeta,
        outcome: Outcome,
        ignored: &'a [SeqRange],
        locks: &'a Locks,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<(), KvError>> {
        match locks {
            Locks::Keys(keys) => self.resolve_keys(meta, outcome, ignored, keys, deadline),
            Locks::Spans(spans) => self.resolve_by_range(meta, outcome, ignored, spans.clone(), false),
        }
    }

    /// Resolves a transaction's locks in sorted `spans`, in a few ranges at a time, beginning with the last ones if
    /// `reverse` is set.
    pub(super) fn resolve_by_range<'a>(
        &'a self,
        meta: &'a TxnMeta,
        outcome: Outcome,
        ignored: &'a [SeqRange],
        spans: Vec<KeySpan>,
        reverse: bool,
    ) -> BoxFuture<'a, Result<(), KvError>> {
        Box::pin(async move {
            let mut tasks = Vec::new();
            for spans in self.spans_by_range(spans, self.shared.clock.mono() + ATTEMPT_TIMEOUT).await {
                tasks.push(self.resolve_spans(meta, outcome, ignored, spans, true));
            }
            if reverse {
                tasks.reverse();
            }
            for_each_range(tasks, CONCURRENT_SEARCHES).await
        })
    }

    /// Resolves a transaction's locks in `spans`, one request after another, and within the gateway's rate limit if
    /// `is_throttled` is set. Gives up after `CLEANUP_TIMEOUT` without a response.
    pub(super) fn resolve_spans<'a>(
        &'a self,
        meta: &'a TxnMeta,
        outcome: Outcome,
        ignored: &'a [SeqRange],
        spans: Vec<KeySpan>,
        is_throttled: bool,
    ) -> BoxFuture<'a, Result<(), KvError>> {
        Box::pin(async move {
            let clock = &self.shared.clock;
            let command = |span| resolve(meta, outcome, ignored, ResolveTarget::Span(span));
            let mut until = clock.mono() + CLEANUP_TIMEOUT;
            for mut rest in spans {
                while rest.start < rest.end {
                    let sent_at = clock.mono();
                    match self.send_to_start_of(&rest, &command, until).await {
                        Ok((Reply::Resolved { resume: Some(next), should_yield }, _)) => {
                            rest.start = next;
                            if is_throttled {
                                if should_yield {
                                    self.yield_after(clock.mono().saturating_sub(sent_at));
                                }
                                self.throttle(SPAN_LOCKS_MAX, Duration::MAX).await;
                            }
                        }
                        Ok((_, end)) => rest.start = end,
                        Err(error @ KvError::DataLoss { .. }) => return Err(error),
                        Err(error) if clock.mono() + RETRY_DELAY >= until => return Err(error),
                        Err(_) => {
                            clock.sleep(RETRY_DELAY).await;
                            continue;
                        }
                    }
                    until = clock.mono() + CLEANUP_TIMEOUT;
                }
            }
            Ok(())
        })
    }

    /// Sends the `command` for the part of `span` that lies in its first range. Returns the reply and that part's end.
    pub(super) async fn send_to_start_of(
        &self,
        span: &KeySpan,
        command: &(dyn Fn(KeySpan) -> Command + Sync),
        deadline: Duration,
    ) -> Result<(Reply, Key), KvError> {
        let mut end = span.end.clone();
        let build = |owner: &RangeDescriptor| match owner.span.intersection(span) {
            Some(part) if part.start == span.start => {
                end = part.end.clone();
                Action::Send(command(part))
            }
            _ => Action::Reject(KvError::Unavailable { range: None, message: "the range was split".to_owned() }),
        };
        let (reply, _) = self.send(&Target::Key(span.start.clone()), deadline, build).await?;
        Ok((reply.reply, end))
    }

    /// Cuts sorted spans at the cached range boundaries, and returns the parts of each range.
    pub(super) async fn spans_by_range(&self, spans: Vec<KeySpan>, deadline: Duration) -> Vec<Vec<KeySpan>> {
        let (mut ranges, mut range_end) = (Vec::<Vec<KeySpan>>::new(), Key::MIN);
        for KeySpan { mut start, end } in spans {
            while start < end {
                if start >= range_end {
                    range_end = self.range_end(&start, deadline).await;
                    ranges.push(Vec::new());
                }
                let part_end = if start < range_end && range_end < end { range_end.clone() } else { end.clone() };
                let part = KeySpan { start: std::mem::replace(&mut start, part_end.clone()), end: part_end };
                ranges.last_mut().expect("the first part starts a range").push(part);
            }
        }
        ranges
    }
}

/// Builds transaction metadata from a handle, with defaults for the fields that the handle lacks.
fn meta_from_handle(handle: &TxnHandle) -> TxnMeta {
    TxnMeta {
        id: handle.id,
        anchor: handle.anchor.clone(),
        anchored_at: handle.anchored_at,
        min_ts: handle.anchored_at,
        isolation: Isolation::default(),
        priority: Priority::default(),
        commit_id: handle.commit_id,
        gateway: flotilla_types::GatewayId::UNKNOWN,
    }
}

fn resolve(meta: &TxnMeta, outcome: Outcome, ignored: &[SeqRange], target: ResolveTarget) -> Command {
    Command::Resolve(Box::new(Resolve { meta: meta.clone(), outcome, ignored: ignored.to_vec(), target }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_keys_limit_the_locks_that_one_command_resolves() {
        let fits = |length, count| fits_in_command(std::iter::repeat_n(&Key::new(vec![1; length]), count));
        assert!(fits(100, COMMAND_KEYS_MAX) && fits(16 << 10, KEYS_MAX));
        assert!(!fits(100, COMMAND_KEYS_MAX + 1) && !fits(16 << 10, KEYS_MAX + 1));
    }
}
