//! Pushes, for requests that wait in a range of this node for the locks of a transaction.

use std::time::Duration;

use flotilla_types::{
    Key, KeySpan, Outcome, PushKind, PushResult, PushTxn, RecordOp, Reply, Seq, SeqRange, Staged, TxnHeader, TxnMeta,
    Wait, WaitsFor,
};

use crate::send::Place;
use crate::{KvError, Router};

/// How long a push may take; whoever waits pushes again.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long the locks of an abandoned transaction are being cleared.
const CLEARED_WITHIN: Duration = Duration::from_secs(60);

/// So many locks of one transaction are probably not all that it left in their range.
const MANY: usize = 8;

impl Router {
    /// Asks the record of a transaction that has these keys locked to let the pusher pass. If it has ended, its locks on the
    /// keys are cleared before this returns.
    ///
    /// # Errors
    /// See `KvError`: it may be tried again.
    pub async fn push(&self, push: PushTxn, keys: Vec<Key>) -> Result<PushResult, KvError> {
        let waits = &self.shared.waits;
        let edge = waits.begins(&push, &keys, self.shared.clock.mono());
        let result = self.ask_to_pass(push, keys).await;
        if let Some(edge) = edge {
            waits.ends(&edge, &result);
        }
        result
    }

    async fn ask_to_pass(&self, push: PushTxn, keys: Vec<Key>) -> Result<PushResult, KvError> {
        let deadline = self.shared.clock.mono() + PATIENCE;
        let pushee = push.pushee.clone();
        let wait = |key: &Key| WaitsFor { holder: pushee.clone(), key: key.clone(), kind: push.kind };
        let waits = push.pusher.clone().zip(keys.first().map(wait));
        let mut result = match &waits {
            Some(_) if push.kind == PushKind::End => PushResult::Waiting { waits_for: Vec::new() },
            // Who only reads may mostly pass, and then waits for nobody.
            _ => self.push_record(push.clone(), deadline).await?,
        };
        if matches!(result, PushResult::Waiting { .. })
            && let Some((pusher, wait)) = waits
        {
            if self.tell_wait(&pusher, wait.clone(), deadline).await {
                return Ok(PushResult::PusherAborted);
            }
            result = self.push_record(push.clone(), deadline).await?;
            if let PushResult::Waiting { waits_for: on } = &mut result
                && let Some(victim) = self.find_victim(&pusher, wait, std::mem::take(on), deadline).await
            {
                if victim.holder.id != pushee.id {
                    return self.break_at(push, victim, deadline).await;
                }
                result = self.push_record(PushTxn { victim: true, ..push }, deadline).await?;
            }
        }
        if let PushResult::Final { outcome, ignored, lock_spans } = &result {
            self.resolve_keys(&pushee, *outcome, ignored, &keys, deadline).await?;
            let spans = self.left_behind(lock_spans, &keys, deadline).await?;
            self.clear_spans(pushee, *outcome, ignored.clone(), spans);
        }
        Ok(result)
    }

    /// Asks a transaction's record to let somebody pass; of a staged one whose coordinator is silent, finds out what became of it.
    async fn push_record(&self, push: PushTxn, deadline: Duration) -> Result<PushResult, KvError> {
        let pushee = push.pushee.clone();
        let result = self.ask_record_to_pass(push.clone(), deadline).await?;
        let PushResult::Indeterminate(staged) = result else { return Ok(result) };
        if self.recover(&pushee, &staged, deadline).await?.is_none() {
            return Ok(PushResult::Waiting { waits_for: Vec::new() });
        }
        // Only the record knows which writes were taken back.
        Ok(match self.ask_record_to_pass(push, deadline).await? {
            PushResult::Final { outcome, ignored, lock_spans } if lock_spans.is_empty() => {
                let lock_spans = staged.in_flight.iter().map(|claim| KeySpan::point(claim.key.clone())).collect();
                PushResult::Final { outcome, ignored, lock_spans }
            }
            result => result,
        })
    }

    async fn ask_record_to_pass(&self, push: PushTxn, deadline: Duration) -> Result<PushResult, KvError> {
        match self.ask_record(RecordOp::Push(push), deadline).await? {
            Reply::Pushed(result) => Ok(result),
            _ => Err(KvError::Unavailable { range: None, why: "a push was answered by something else".to_owned() }),
        }
    }

    /// Breaks a circle at a member that the pusher does not wait for itself: at the pusher, or further on. Whoever waits for the
    /// victim may go on at once, or with its next push if it only reads: then nobody need be aborted.
    async fn break_at(&self, push: PushTxn, victim: WaitsFor, deadline: Duration) -> Result<PushResult, KvError> {
        let is_pusher = push.pusher.as_ref().is_some_and(|pusher| pusher.id == victim.holder.id);
        let yields = PushTxn { pushee: victim.holder.clone(), kind: victim.kind, victim: true, ..push };
        if let PushResult::Final { outcome, ignored, .. } = self.push_record(yields, deadline).await? {
            self.resolve_keys(&victim.holder, outcome, &ignored, &[victim.key], deadline).await?;
            if is_pusher && outcome == Outcome::Aborted {
                return Ok(PushResult::PusherAborted);
            }
        }
        Ok(PushResult::Waiting { waits_for: Vec::new() })
    }

    /// Where locks of an ended transaction are looked for: where its record says, or, if that died before it could, in the range
    /// of those that were met, if they were many.
    async fn left_behind(
        &self,
        lock_spans: &[KeySpan],
        met: &[Key],
        deadline: Duration,
    ) -> Result<Vec<KeySpan>, KvError> {
        match met.first() {
            Some(first) if lock_spans.is_empty() && met.len() >= MANY => {
                Ok(vec![self.find(&Place::Of(first.clone()), deadline).await?.span.clone()])
            }
            _ => Ok(lock_spans.to_vec()),
        }
    }

    /// Clears what an ended transaction left, behind everybody's back, and then collects its record.
    fn clear_spans(&self, meta: TxnMeta, outcome: Outcome, ignored: Vec<SeqRange>, spans: Vec<KeySpan>) {
        if spans.is_empty() {
            return;
        }
        let router = self.clone();
        let task = async move {
            let until = router.shared.clock.mono() + CLEARED_WITHIN;
            for span in spans {
                if router.resolve_span(&meta, outcome, &ignored, span, until).await.is_err() {
                    // What is left is cleared by whoever meets it.
                    return;
                }
            }
            if matches!(outcome, Outcome::Committed { .. }) {
                drop(router.ask_record(RecordOp::Collect { meta }, until).await);
            }
        };
        self.behind(task);
    }

    /// Finds out whether all writes of a staged transaction are there, and has its record say so. Any number may do that at a
    /// time: the record obeys the first. `None`: it is not staged any more, and not ended either.
    pub(super) async fn recover(
        &self,
        meta: &TxnMeta,
        staged: &Staged,
        deadline: Duration,
    ) -> Result<Option<Outcome>, KvError> {
        let header = TxnHeader { wait: Wait::Error, ..TxnHeader::new(meta.clone(), staged.at, Seq::default()) };
        let proven = self.prove(&header, &staged.in_flight, deadline).await?.is_none();
        let verdict = RecordOp::Recover { meta: meta.clone(), at: staged.at, all_intents_found: proven };
        let what = if proven { "committed" } else { "aborted" };
        metrics::counter!("flotilla_txn_recoveries_total", "found" => what).increment(1);
        match self.ask_record(verdict, deadline).await? {
            Reply::Ended(outcome) => Ok(Some(outcome)),
            _ => Ok(None),
        }
    }
}
