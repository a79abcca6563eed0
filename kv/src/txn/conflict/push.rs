//! Pushes and transaction recovery (docs/design/transactions.md, "Waiting").
//!
//! When a request waits for a lock in a range on this node, the range asks the router to push the lock holder. The push
//! goes to the holder's record, which may move the holder's commit timestamp, abort it, or report that it has ended.
//! Pushes also drive deadlock detection and the recovery of staged transactions whose coordinator has died.

use std::time::Duration;

use flotilla_types::{
    Command, InFlightWrite, Key, KeySpan, Outcome, PushKind, PushResult, PushTxn, RangeDescriptor, RecordOp, Reply,
    Seq, SeqRange, Staged, Timestamp, TxnHeader, TxnMeta, TxnOp, TxnOpResult, Wait, WaitsFor,
};
use futures::future::{BoxFuture, try_join_all};

use crate::router::send::{Action, Target};
use crate::txn::cleanup::CONCURRENT_SEARCHES;
use crate::{KvError, Router};

/// Time limit for one push. A request that is still waiting pushes again.
const PUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// A request that runs into this many locks of one transaction suggests that the range contains more of them.
const MANY_LOCKS: usize = 8;
/// Number of `QueryIntent` requests that a recovery sends concurrently.
const CONCURRENT_QUERIES: usize = 64;
/// The result of a push that has learned nothing about the pushee.
const KEEP_WAITING: PushResult = PushResult::Waiting { waits_for: Vec::new(), is_staged: false };

/// Returns whether the range of `key`, the first of `found` locks of an ended transaction, probably has more of them.
/// An aborted transaction's `lock_spans` date from its last heartbeat, and only the pusher that aborts it gets them.
fn suggests_more_locks(lock_spans: &[KeySpan], key: &Key, found: usize) -> bool {
    found >= MANY_LOCKS || lock_spans.iter().any(|span| span.contains(key) && !span.is_point())
}

fn has_wide_span(spans: &[KeySpan]) -> bool {
    spans.iter().any(|span| !span.is_point())
}

impl Router {
    /// Pushes the transaction that holds locks on `keys`. If it has ended, those locks are resolved before this
    /// returns.
    ///
    /// # Errors
    /// See [`KvError`]. The push can be retried.
    pub fn push(&self, push: PushTxn, keys: Vec<Key>) -> BoxFuture<'_, Result<PushResult, KvError>> {
        Box::pin(self.push_and_resolve(push, keys))
    }

    async fn push_and_resolve(&self, push: PushTxn, keys: Vec<Key>) -> Result<PushResult, KvError> {
        let deadline = self.shared.clock.mono() + PUSH_TIMEOUT;
        let (pushee, is_awaited) = (push.pushee.clone(), push.lock_acquired_at != Timestamp::ZERO);
        let wait = |key: &Key| WaitsFor { holder: pushee.clone(), key: key.clone(), kind: push.kind };
        let waits = push.pusher.clone().zip(keys.first().map(wait));
        let mut result = match &waits {
            Some(_) if push.kind == PushKind::End => KEEP_WAITING,
            // A reader can usually proceed after the push, so push before registering a wait.
            _ => self.push_record(push.clone(), deadline).await?,
        };
        if matches!(result, PushResult::Waiting { .. })
            && let Some((pusher, wait)) = waits
        {
            if self.register_wait(&pusher, wait.clone(), deadline).await {
                return Ok(PushResult::PusherAborted);
            }
            result = self.push_record(push.clone(), deadline).await?;
            if let PushResult::Waiting { waits_for: edges, .. } = &mut result
                && let Some(victim) = self.find_victim(&pusher, wait, std::mem::take(edges), deadline).await
            {
                if victim.holder.id != pushee.id {
                    return self.break_deadlock(push, victim, deadline).await;
                }
                result = self.push_record(PushTxn { force: true, ..push }, deadline).await?;
            }
        }
        if let PushResult::Final { outcome, ignored, lock_spans } = &result {
            // If this times out on an overloaded range, the background cleanup is still needed.
            let resolved = self.resolve_keys(&pushee, *outcome, ignored, &keys, deadline).await;
            // The coordinator of a large commit is searching all its spans already. If it has died, the record's leader
            // completes the cleanup with a push that names no key. Other pushes search a range only if a request waits.
            // Otherwise all ranges would be resolved at once, and their stores would have no time for other requests.
            let is_large_commit = *outcome != Outcome::Aborted && has_wide_span(lock_spans);
            if keys.is_empty() || !is_large_commit {
                self.spawn_record_cleanup(pushee.clone(), *outcome, ignored.clone(), lock_spans.clone());
            }
            // After an abort, the record may not know the spans, so the ranges search for themselves, a few at a time.
            if (is_awaited || (!is_large_commit && self.shared.cleanup_limiter.span_cleanups() < CONCURRENT_SEARCHES))
                && let Some(key) = keys.first().filter(|key| suggests_more_locks(lock_spans, key, keys.len()))
            {
                let range = self.find(&Target::Key(key.clone()), deadline).await?.span.clone();
                self.spawn_range_cleanup(pushee, *outcome, ignored.clone(), range, key.clone());
            }
            resolved?;
        }
        Ok(result)
    }

    /// Sends a push to the pushee's record. Runs recovery if the record is staged and its coordinator is unresponsive.
    async fn push_record(&self, push: PushTxn, deadline: Duration) -> Result<PushResult, KvError> {
        let pushee = push.pushee.clone();
        let result = self.send_push(push.clone(), deadline).await?;
        let PushResult::Indeterminate(staged) = result else { return Ok(result) };
        if self.recover(&pushee, &staged, deadline).await?.is_none() {
            return Ok(KEEP_WAITING);
        }
        // Push again, because only the record knows which writes were rolled back.
        Ok(match self.send_push(push, deadline).await? {
            PushResult::Final { outcome, ignored, lock_spans } if lock_spans.is_empty() => {
                let lock_spans = staged.in_flight.iter().map(|write| KeySpan::point(write.key.clone())).collect();
                PushResult::Final { outcome, ignored, lock_spans }
            }
            result => result,
        })
    }

    async fn send_push(&self, push: PushTxn, deadline: Duration) -> Result<PushResult, KvError> {
        match self.send_to_record(RecordOp::Push(push), deadline).await? {
            Reply::Pushed(result) => Ok(result),
            _ => Err(KvError::Unavailable { range: None, message: "unexpected reply type for a push".to_owned() }),
        }
    }

    /// Breaks a deadlock at a victim other than the pushee: the pusher itself, or a transaction further along the
    /// cycle.
    ///
    /// The victim's waiter can then proceed immediately. If that waiter only reads, pushing the victim's timestamp is
    /// enough: nothing is aborted, and the waiter proceeds after its next push.
    async fn break_deadlock(&self, push: PushTxn, victim: WaitsFor, deadline: Duration) -> Result<PushResult, KvError> {
        let is_pusher = push.pusher.as_ref().is_some_and(|pusher| pusher.id == victim.holder.id);
        let victim_push = PushTxn { pushee: victim.holder.clone(), kind: victim.kind, force: true, ..push };
        if let PushResult::Final { outcome, ignored, .. } = self.push_record(victim_push, deadline).await? {
            self.resolve_keys(&victim.holder, outcome, &ignored, &[victim.key], deadline).await?;
            if is_pusher && outcome == Outcome::Aborted {
                return Ok(PushResult::PusherAborted);
            }
        }
        Ok(KEEP_WAITING)
    }

    /// Resolves an ended transaction's locks in the `spans` of its record, in the background. If the transaction
    /// committed, then replaces its record with a dedup record.
    fn spawn_record_cleanup(&self, meta: TxnMeta, outcome: Outcome, ignored: Vec<SeqRange>, mut spans: Vec<KeySpan>) {
        if spans.is_empty() {
            return;
        }
        // A large transaction is pushed once for every few locks. With a task for each push, the tasks would scan the
        // same locks and saturate the range's leader.
        let Some(running) = self.shared.cleanup_limiter.start_span_cleanup(meta.id, Key::MIN) else { return };
        spans.sort();
        let router = self.clone();
        self.spawn_cleanup(async move {
            // The coordinator of a large transaction may still be at work, and has begun with the first range.
            let reverse = has_wide_span(&spans);
            // After a failure, the remaining locks are resolved by the requests that run into them.
            let resolved = router.resolve_by_range(&meta, outcome, &ignored, spans, reverse).await;
            if resolved.is_ok() && matches!(outcome, Outcome::Committed { .. }) {
                router.collect(meta);
            }
            drop(running);
        });
    }

    /// Resolves all locks of an ended transaction in the span of one `range`, in the background, beginning at the `key`
    /// that has blocked a request. That request is probably about to meet the next ones, so there is no rate limit.
    fn spawn_range_cleanup(&self, meta: TxnMeta, outcome: Outcome, ignored: Vec<SeqRange>, range: KeySpan, key: Key) {
        let Some(running) = self.shared.cleanup_limiter.start_span_cleanup(meta.id, range.end.clone()) else { return };
        let router = self.clone();
        self.spawn_cleanup(async move {
            let spans = vec![KeySpan { start: key.clone(), end: range.end }, KeySpan { start: range.start, end: key }];
            drop(router.resolve_spans(&meta, outcome, &ignored, spans, false).await);
            drop(running);
        });
    }

    /// Recovers a staged transaction: checks whether all of its in-flight writes are present, and commits or aborts the
    /// record accordingly. Concurrent recoveries are safe, because the record accepts only the first result.
    ///
    /// Returns `None` if the record has changed in the meantime without ending.
    pub(crate) async fn recover(
        &self,
        meta: &TxnMeta,
        staged: &Staged,
        deadline: Duration,
    ) -> Result<Option<Outcome>, KvError> {
        let header = TxnHeader { wait: Wait::Error, ..TxnHeader::new(meta.clone(), staged.at, Seq::default()) };
        let verified = self.has_intents(&header, &staged.in_flight, deadline).await?;
        let recover = RecordOp::Recover { meta: meta.clone(), at: staged.at, all_intents_found: verified };
        let result = if verified { "committed" } else { "aborted" };
        metrics::counter!("flotilla_txn_recoveries_total", "result" => result).increment(1);
        match self.send_to_record(recover, deadline).await? {
            Reply::Ended(outcome) => Ok(Some(outcome)),
            _ => Ok(None),
        }
    }

    /// Returns whether each write has an intent at or below the header's read timestamp. The check also prevents a
    /// missing write from being applied at or below that timestamp later.
    async fn has_intents(
        &self,
        header: &TxnHeader,
        writes: &[InFlightWrite],
        deadline: Duration,
    ) -> Result<bool, KvError> {
        for writes in writes.chunks(CONCURRENT_QUERIES) {
            let queries = writes.iter().map(|write| {
                let op = TxnOp::QueryIntent { key: write.key.clone(), seq: write.seq, at: header.read };
                let header = Box::new(header.clone());
                let build =
                    move |_: &RangeDescriptor| Action::Send(Command::Txn { header: header.clone(), op: op.clone() });
                let target = Target::Key(write.key.clone());
                async move { self.send(&target, deadline, build).await }
            });
            let is_found = |reply: &Reply| matches!(reply, Reply::Txn { result: TxnOpResult::IntentFound(true), .. });
            if !try_join_all(queries).await?.iter().all(|(reply, _)| is_found(&reply.reply)) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
