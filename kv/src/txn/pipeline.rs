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
use super::parallel::{IN_FLIGHT_BYTES, IN_FLIGHT_MAX, stage};
use crate::error::RetryReason;
use crate::send::{Action, Target};
use crate::{KvError, Router};

/// Maximum number of in-flight writes per transaction. Further writes are not pipelined.
const PIPELINED_MAX: usize = 1024;
/// Number of `QueryIntent` requests that are sent concurrently.
const CONCURRENT_QUERIES: usize = 64;

impl Router {
    /// Checks that each write has an intent at or below the header's read timestamp. Returns the key of the first one
    /// that is missing. The check also prevents that write from being applied at or below the timestamp later.
    pub(super) async fn query_intents(
        &self,
        header: &TxnHeader,
        writes: &[InFlightWrite],
        deadline: Duration,
    ) -> Result<Option<Key>, KvError> {
        for writes in writes.chunks(CONCURRENT_QUERIES) {
            let queries = writes.iter().map(|write| {
                let op = TxnOp::QueryIntent { key: write.key.clone(), seq: write.seq, at: header.read };
                let header = Box::new(header.clone());
                let build =
                    move |_: &RangeDescriptor| Action::Send(Command::Txn { header: header.clone(), op: op.clone() });
                let target = Target::Key(write.key.clone());
                async move { self.send(&target, deadline, build).await }
            });
            let queries = try_join_all(queries).await?;
            let is_missing =
                |reply: &Reply| !matches!(reply, Reply::Txn { result: TxnOpResult::IntentFound(true), .. });
            let missing = writes.iter().zip(queries).find(|(_, (reply, _))| is_missing(&reply.reply));
            if let Some((write, _)) = missing {
                return Ok(Some(write.key.clone()));
            }
        }
        Ok(None)
    }
}

impl Txn {
    /// Returns whether the transaction may pipeline another write.
    pub(super) fn may_pipeline(&self) -> bool {
        self.router.shared.config.txn.pipelining && self.is_serializable() && self.in_flight.len() < PIPELINED_MAX
    }

    /// Returns the in-flight writes in `span`.
    fn in_flight_in(&self, span: &KeySpan) -> Vec<InFlightWrite> {
        if self.in_flight.is_empty() || span.start >= span.end {
            return Vec::new();
        }
        let inside = self.in_flight.range(span.start.clone()..span.end.clone());
        inside.map(|(key, seq)| InFlightWrite { key: key.clone(), seq: *seq }).collect()
    }

    /// Returns all in-flight writes.
    pub(super) fn in_flight_writes(&self) -> Vec<InFlightWrite> {
        self.in_flight.iter().map(|(key, seq)| InFlightWrite { key: key.clone(), seq: *seq }).collect()
    }

    /// Verifies the in-flight writes in `span`. Fails the transaction if one is missing or cannot be verified.
    pub(super) async fn verify_writes_in(&mut self, span: &KeySpan, deadline: Duration) -> Result<(), KvError> {
        let writes = self.in_flight_in(span);
        self.verify_writes(&writes, deadline).await
    }

    pub(super) async fn verify_writes(&mut self, writes: &[InFlightWrite], deadline: Duration) -> Result<(), KvError> {
        let Some(first) = writes.first() else { return Ok(()) };
        let at = self.timestamps()?.write;
        let header = self.query_header(&first.key, at)?;
        let verified = match self.router.query_intents(&header, writes, deadline).await {
            Ok(Some(key)) => Err(write_lost_error(key)),
            verified => verified.map(drop),
        };
        // Fail even if the query only timed out: the dependent operation did not run, so a commit must not succeed.
        verified.inspect_err(|error| self.fail(error))?;
        for write in writes {
            self.in_flight.remove(&write.key);
        }
        Ok(())
    }

    fn query_header(&mut self, first: &Key, at: Timestamp) -> Result<TxnHeader, KvError> {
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
        let writes = self.in_flight_writes();
        let bytes: usize = writes.iter().map(|write| write.key.as_bytes().len()).sum();
        let too_large = writes.len() > IN_FLIGHT_MAX || bytes > IN_FLIGHT_BYTES;
        // A conditional transaction is never staged: only a committed record tells a retry which branch was taken.
        if too_large || self.staging_sent || self.succeeded.is_some() || !self.router.shared.config.txn.parallel_commit
        {
            return self.verify_writes(&writes, deadline).await.map(|()| None);
        }
        let header = self.query_header(&meta.anchor, at)?;
        self.staging_sent = true;
        let router = self.router.clone();
        let (ignored, lock_spans) = (self.ignored.clone(), super::heartbeat::spans(&self.heartbeat.locks()));
        let record = stage(&router, meta, at, writes.clone(), ignored, lock_spans, deadline);
        let (record, missing) = join(record, router.query_intents(&header, &writes, deadline)).await;
        let staged = self.check_staged(Some(record))?;
        if let Some(key) = missing? {
            return Err(write_lost_error(key));
        }
        self.in_flight.clear();
        Ok(staged.then_some(at))
    }
}

fn write_lost_error(key: Key) -> KvError {
    let message = format!("its pipelined write of {key} was lost");
    KvError::RetryTxn { reason: RetryReason::WriteLost, message, key: Some(key), other: None }
}
