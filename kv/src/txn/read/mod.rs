//! The gets and scans of a transaction. They return its buffered writes in place of the stored rows.
//!
//! `get_many`, `get_any` and `scan_many` read from several ranges concurrently, and `skip_locked` reads without
//! waiting. `refresh` and `compare` validate earlier reads at a later timestamp, and `uncertainty` makes that necessary
//! less often.

pub(super) mod compare;
mod get_any;
pub(super) mod get_many;
pub(super) mod refresh;
mod scan_many;
mod skip_locked;
mod uncertainty;

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use flotilla_types::{Key, KeySpan, Row, ScanResult, Strength, TxnOp, TxnOpResult, Wait};
use futures::future::BoxFuture;

use super::Txn;
use super::parts::Projection;
use super::step::{Call, unexpected_reply};
use crate::error::not_empty;
use crate::read::{ChunkBuilder, start_target};
use crate::span_scan::grown_limit;
use crate::{KvError, ScanChunk, ScanRequest};

/// A transaction whose reads use only a part of each value. See [`Txn::projected`].
pub struct Projected<'a>(&'a mut Txn);

impl Deref for Projected<'_> {
    type Target = Txn;

    fn deref(&self) -> &Txn {
        self.0
    }
}

impl DerefMut for Projected<'_> {
    fn deref_mut(&mut self) -> &mut Txn {
        self.0
    }
}

impl Drop for Projected<'_> {
    fn drop(&mut self) {
        self.0.reads.set_projection(None);
    }
}

impl Txn {
    /// Declares that the gets and scans through the result use only `projection` of each value, or all of it for
    /// `None`. They still return whole values, but the other parts may be out of date at any later step. The caller
    /// must therefore not write those back, and must not increment or compare-and-set a key through the result.
    pub fn projected(&mut self, projection: Option<Projection>) -> Projected<'_> {
        self.reads.set_projection(projection);
        Projected(self)
    }

    /// Reads a key without locking it.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn get(&mut self, key: Key, wait: Wait, deadline: Duration) -> Result<Option<Row>, KvError> {
        self.get_with(key, None, Call::new(wait, deadline)).await
    }

    /// Reads a key and locks it until the transaction ends. [`Strength`] says what the lock blocks. With `Wait::Skip`,
    /// a key with a conflicting lock is reported as absent.
    ///
    /// # Errors
    /// Returns `Locked` if the wait policy or the deadline ends the wait for a conflicting lock. See [`KvError`] for
    /// the rest.
    pub async fn get_and_lock(
        &mut self,
        key: Key,
        strength: Strength,
        wait: Wait,
        deadline: Duration,
    ) -> Result<Option<Row>, KvError> {
        self.get_with(key, Some(strength), Call::new(wait, deadline)).await
    }

    pub(super) async fn get_with(
        &mut self,
        key: Key,
        lock: Option<Strength>,
        call: Call,
    ) -> Result<Option<Row>, KvError> {
        let stored = if self.held.buffer_serves(&key, lock, &self.writes) {
            let usable = self.check_usable(lock.is_some()).and_then(|()| self.start_statement());
            self.end_step(usable).await?;
            None
        } else {
            match self.point(TxnOp::Get { key: key.clone(), lock }, call).await? {
                // A key that `Wait::Skip` skipped is reported as absent even if it has a buffered write.
                (TxnOpResult::Row(_), None) if lock.is_some() => return Ok(None),
                (TxnOpResult::Row(row), _) => row,
                _ => return Err(unexpected_reply()),
            }
        };
        let at = self.timestamps()?.write;
        Ok(self.writes.buffer().row(&key, at).unwrap_or(stored))
    }

    /// Reads the next chunk of a scan, including the transaction's own writes.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn scan(&mut self, request: ScanRequest, wait: Wait, deadline: Duration) -> Result<ScanChunk, KvError> {
        self.scan_in_statement(request, false, wait, deadline).await
    }

    /// Like [`Self::scan`]. `is_restartable` has the meaning of [`ChunkLimits::is_restartable`](crate::ChunkLimits).
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn scan_in_statement(
        &mut self,
        request: ScanRequest,
        is_restartable: bool,
        wait: Wait,
        deadline: Duration,
    ) -> Result<ScanChunk, KvError> {
        not_empty(&request.span)?;
        self.state.check_active()?;
        let waited = self.await_writes_in(&request.span, wait, deadline).await;
        self.end_step(waited).await?;
        self.try_scan(&request, is_restartable, wait, deadline).await.inspect_err(|error| self.fail(error))
    }

    /// Returns whether a scan has relied on being restartable. [`Self::end_uncertainty`] must then be called before
    /// anything makes a restart impossible.
    #[must_use]
    pub const fn has_deferred_limit(&self) -> bool {
        self.timestamps.has_deferred_limit()
    }

    fn try_scan<'a>(
        &'a mut self,
        request: &'a ScanRequest,
        is_restartable: bool,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<ScanChunk, KvError>> {
        Box::pin(async move {
            self.timestamps()?;
            let start = if request.reverse { &request.span.end } else { &request.span.start };
            let continues = self.statement.begin_chunk(start);
            // Under READ COMMITTED, a continued scan keeps its snapshot unless another statement ran in between.
            if !(continues && self.timestamps.is_certain_in([&request.span])) {
                self.start_statement()?;
            }
            self.router.origin.class = self.statement.scan_class(&self.record);
            loop {
                // If nothing has been read yet, the scan is free to switch to a later snapshot.
                let no_earlier_reads = self.reads.is_empty();
                let needs_limit = |txn: &Self, chunk: &ScanChunk| {
                    no_earlier_reads && !request.ends_with(chunk) && !txn.timestamps.is_certain_in([&request.span])
                };
                match self.scan_once(request, wait, deadline).await {
                    Err(KvError::RetryTxn { .. }) if no_earlier_reads && self.router.shared.clock.mono() < deadline => {
                    }
                    Ok(chunk) => {
                        // If more chunks follow, an uncertain version in one of them could force a refresh of this one,
                        // which concurrent writers would make fail. So move to the uncertainty limit and start over.
                        if needs_limit(self, &chunk) {
                            if is_restartable {
                                self.timestamps.defer_limit(|| self.router.join_clock_poll_if_near());
                            } else if self.await_limit(vec![request.span.clone()], deadline).await? > chunk.timestamp {
                                self.restart_reads()?;
                                continue;
                            }
                        }
                        let resume = chunk.resume.clone().filter(|_| !request.ends_with(&chunk));
                        self.statement.end_chunk(&chunk.rows, resume);
                        self.reads.count_keys(chunk.rows.len() as u64);
                        return Ok(chunk);
                    }
                    failed => return failed,
                }
                self.restart_reads()?;
            }
        })
    }

    /// Discards the reads so far and moves the read timestamp forward. The uncertainty limit is not extended, so
    /// uncertainty ends once the read timestamp reaches it.
    pub(super) fn restart_reads(&mut self) -> Result<(), KvError> {
        let later = self.timestamps.later_snapshot(&*self.router.shared.clock)?;
        self.state.recover();
        self.reads.clear();
        self.timestamps.forward_read(later);
        Ok(())
    }

    async fn scan_once(&mut self, request: &ScanRequest, wait: Wait, deadline: Duration) -> Result<ScanChunk, KvError> {
        let mut builder = ChunkBuilder::new(request);
        let call = Call { keeps_snapshot: true, ..Call::new(wait, deadline) };
        let (cutoff, mut short_responses) = (self.router.halfway_to(deadline), 0);
        loop {
            let (rest, (rows_max, bytes_max)) = (&builder.rest, builder.bounds());
            // Buffered deletions may remove rows from the response, so request as many more.
            let deletions = || self.writes.buffer().newest_in(rest).filter(|(_, value)| value.is_none()).count() as u64;
            let stored_max = if rows_max == 0 { 0 } else { rows_max.saturating_add(deletions()) };
            let stored_max = grown_limit(stored_max, short_responses);
            let mut requested = rest.clone();
            let (result, _) = self
                .step_at(&start_target(request, rest), rest, call, |owner| {
                    requested = owner.span.intersection(rest)?;
                    let (span, reverse) = (requested.clone(), request.reverse);
                    Some(TxnOp::Scan { span, reverse, rows_max: stored_max, bytes_max })
                })
                .await?;
            let TxnOpResult::Rows(mut result) = result else { return Err(unexpected_reply()) };
            if !self.writes.buffer().is_empty() {
                let (read, at) = (covered(&requested, &result, request.reverse), self.timestamps()?.write);
                self.writes.buffer().overlay(&read, request.reverse, at, &mut result.rows);
            }
            if !self.writes.buffer().is_empty() || short_responses > 0 {
                result.truncate(request.reverse, rows_max, bytes_max);
            }
            short_responses += u32::from(self.record.meta().is_some() && result.resume.is_some());
            // Record each piece immediately, because the next piece may trigger a refresh that must include it.
            self.reads.record(covered(&requested, &result, request.reverse));
            if builder.add(&requested, result) || self.router.shared.clock.mono() >= cutoff {
                return Ok(builder.into_chunk(self.read_timestamp().unwrap_or_default()));
            }
        }
    }
}

/// Returns the part of `requested` that `result` covers. Resume keys are copied, because the read set would otherwise
/// keep their responses in memory.
fn covered(requested: &KeySpan, result: &ScanResult, reverse: bool) -> KeySpan {
    match &result.resume {
        None => requested.clone(),
        Some(next) if reverse => KeySpan { start: next.detached(), end: requested.end.detached() },
        Some(next) => KeySpan { start: requested.start.detached(), end: next.detached() },
    }
}
