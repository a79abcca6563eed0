//! Write pipelining: the leaseholder acknowledges a blind write when it is proposed, before it is replicated.
//!
//! The coordinator tracks such in-flight writes and verifies each with `QueryIntent` before anything depends on it:
//! before another operation on the same key, and at commit.

use std::time::Duration;

use flotilla_types::{
    Command, InFlightWrite, Key, KeySpan, RangeDescriptor, Reply, Seq, Timestamp, TxnHeader, TxnMeta, TxnOp,
    TxnOpResult, Wait,
};
use futures::future::{join, try_join_all};

use super::Txn;
use super::at_once::{IN_FLIGHT_BYTES, IN_FLIGHT_MAX, stage};
use crate::error::RetryReason;
use crate::send::{Cut, Place};
use crate::{KvError, Router};

/// Maximum number of in-flight writes per transaction. Further writes are not pipelined.
const UNDER_WAY_MAX: usize = 1024;
/// Number of `QueryIntent` requests that are sent concurrently.
const PROOFS_AT_ONCE: usize = 64;

impl Router {
    /// Checks that each write has an intent at or below the header's read timestamp. Returns the key of the first one
    /// that is missing. The check also prevents that write from being applied at or below the timestamp later.
    pub(super) async fn prove(
        &self,
        header: &TxnHeader,
        claims: &[InFlightWrite],
        deadline: Duration,
    ) -> Result<Option<Key>, KvError> {
        for claims in claims.chunks(PROOFS_AT_ONCE) {
            let proofs = claims.iter().map(|claim| {
                let op = TxnOp::QueryIntent { key: claim.key.clone(), seq: claim.seq, at: header.read };
                let header = Box::new(header.clone());
                let cut = move |_: &RangeDescriptor| Cut::Ask(Command::Txn { header: header.clone(), op: op.clone() });
                let place = Place::Of(claim.key.clone());
                async move { self.send(&place, deadline, cut).await }
            });
            let proofs = try_join_all(proofs).await?;
            let is_missing =
                |reply: &Reply| !matches!(reply, Reply::Txn { result: TxnOpResult::IntentFound(true), .. });
            let missing = claims.iter().zip(proofs).find(|(_, (reply, _))| is_missing(&reply.reply));
            if let Some((claim, _)) = missing {
                return Ok(Some(claim.key.clone()));
            }
        }
        Ok(None)
    }
}

impl Txn {
    /// Returns whether the transaction may pipeline another write.
    pub(super) fn may_pipeline(&self) -> bool {
        self.router.shared.config.txn.pipelining && self.is_serializable() && self.in_flight.len() < UNDER_WAY_MAX
    }

    /// Returns the in-flight writes in `span`.
    fn under_way(&self, span: &KeySpan) -> Vec<InFlightWrite> {
        if self.in_flight.is_empty() || span.start >= span.end {
            return Vec::new();
        }
        let inside = self.in_flight.range(span.start.clone()..span.end.clone());
        inside.map(|(key, seq)| InFlightWrite { key: key.clone(), seq: *seq }).collect()
    }

    /// Returns all in-flight writes.
    pub(super) fn claims(&self) -> Vec<InFlightWrite> {
        self.in_flight.iter().map(|(key, seq)| InFlightWrite { key: key.clone(), seq: *seq }).collect()
    }

    /// Verifies the in-flight writes in `span`. Fails the transaction if one is missing or cannot be verified.
    pub(super) async fn prove_in(&mut self, span: &KeySpan, deadline: Duration) -> Result<(), KvError> {
        let claims = self.under_way(span);
        self.prove_these(&claims, deadline).await
    }

    pub(super) async fn prove_these(&mut self, claims: &[InFlightWrite], deadline: Duration) -> Result<(), KvError> {
        let Some(first) = claims.first() else { return Ok(()) };
        let at = self.stamps()?.write;
        let header = self.proving(&first.key, at)?;
        let proven = match self.router.prove(&header, claims, deadline).await {
            Ok(Some(key)) => Err(lost(key)),
            proven => proven.map(drop),
        };
        // Fail even if the query only timed out: the dependent operation did not run, so a commit must not succeed.
        proven.inspect_err(|error| self.fail(error))?;
        for claim in claims {
            self.in_flight.remove(&claim.key);
        }
        Ok(())
    }

    fn proving(&mut self, first: &Key, at: Timestamp) -> Result<TxnHeader, KvError> {
        let header = self.header(first, Seq::default(), Wait::Error)?;
        Ok(TxnHeader { read: at, write: at, limit: at, can_forward: false, ..header })
    }

    /// Attempts a parallel commit, which stages the record while it verifies the in-flight writes.
    ///
    /// Returns the commit timestamp, or `None` if the writes are verified but the record must be committed explicitly.
    /// After an error, the transaction may still be committed, so the caller must consult the record before reporting
    /// it.
    pub(super) async fn commit_in_parallel(
        &mut self,
        meta: &TxnMeta,
        at: Timestamp,
        deadline: Duration,
    ) -> Result<Option<Timestamp>, KvError> {
        let claims = self.claims();
        let bytes: usize = claims.iter().map(|claim| claim.key.as_bytes().len()).sum();
        let many = claims.len() > IN_FLIGHT_MAX || bytes > IN_FLIGHT_BYTES;
        // A conditional transaction is never staged: only a committed record tells a retry which branch was taken.
        if many || self.staged || self.held.is_some() || !self.router.shared.config.txn.parallel_commit {
            return self.prove_these(&claims, deadline).await.map(|()| None);
        }
        let header = self.proving(&meta.anchor, at)?;
        self.staged = true;
        let router = self.router.clone();
        let (ignored, lock_spans) = (self.ignored.clone(), super::heartbeat::spans(&self.beating.locks()));
        let record = stage(&router, meta, at, claims.clone(), ignored, lock_spans, deadline);
        let (record, missing) = join(record, router.prove(&header, &claims, deadline)).await;
        let staged = self.judge_record(Some(record))?;
        if let Some(key) = missing? {
            return Err(lost(key));
        }
        self.in_flight.clear();
        Ok(staged.then_some(at))
    }
}

fn lost(key: Key) -> KvError {
    let why = format!("its write of {key} was lost");
    KvError::RetryTxn { reason: RetryReason::WriteLost, why, key: Some(key), other: None }
}
