//! The gets, scans and range deletions of a transaction, and the sending of a single operation.
//!
//! An operation is sent to the range of its key, or range by range for a span. If it finds an uncertain or newer
//! version, the coordinator moves the read timestamp forward and sends it again. That requires a refresh of the earlier
//! reads, except under READ COMMITTED, which simply takes a new snapshot.
//!
//! Reads return the transaction's buffered writes in place of the stored rows. A range deletion has to lock what it
//! finds, so it flushes the buffer first if that has a write in its span.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Command, Isolation, Key, KeySpan, LockOptions, RangeDescriptor, RangeReply, Reply, Row, SafetyRule, ScanResult,
    Seq, SeqRange, Strength, Timestamp, TxnHeader, TxnMeta, TxnOp, TxnOpResult, TxnRejection, Wait, WorkClass,
};
use futures::future::{BoxFuture, Either, select};

use super::stream::overlaps;
use super::uncertainty::lower_limit;
use super::{AsOf, Call, Timestamps, Txn};
use crate::error::not_empty;
use crate::read::{ChunkBuilder, ScanChunk, ScanRequest, start_target};
use crate::router::send::{Action, Failed, Target};
use crate::span_scan::grown_limit;
use crate::{KvError, RetryReason, ScanMeter};

/// A transaction that has waited this long for its first lock starts heartbeating before it gets the lock.
const FIRST_LOCK_WAIT: Duration = Duration::from_secs(1);
/// The size of the locked keys and written values above which a transaction's intents replace its reads. The point
/// reads of that many keys are still exact.
const MANY_WRITES_BYTES: usize = 64 << 10;
/// Maximum number of attempts for one operation, each at a higher read timestamp.
pub(super) const OP_ATTEMPTS_MAX: u32 = 10;

impl Txn {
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
        let stored = if self.buffer_serves(&key, lock) {
            let usable = self.check_usable(lock.is_some()).and_then(|()| self.start_statement());
            self.end_step(usable).await?;
            None
        } else {
            match self.point(TxnOp::Get { key: key.clone(), lock }, call).await? {
                // A key that `Wait::Skip` skipped is reported as absent even if it has a buffered write.
                (TxnOpResult::Row(_), None) if lock.is_some() => return Ok(None),
                (TxnOpResult::Row(row), _) => row,
                _ => return Err(self.unexpected_reply()),
            }
        };
        let at = self.timestamps()?.write;
        Ok(self.buffer.row(&key, at).unwrap_or(stored))
    }

    /// Returns whether a read of `key` needs no request, because the buffer has its value and no lock is missing.
    pub(super) fn buffer_serves(&self, key: &Key, lock: Option<Strength>) -> bool {
        self.buffer.contains(key) && lock.is_none_or(|strength| self.holds(key, strength))
    }

    /// Deletes up to `keys_max` keys (0 for no limit) in `span`. Returns the number of keys deleted, and a resume key
    /// if the limit was reached first.
    ///
    /// # Errors
    /// See [`KvError`].
    pub fn delete_range(
        &mut self,
        span: KeySpan,
        keys_max: u64,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(u64, Option<Key>), KvError>> {
        Box::pin(async move {
            let waited = self.await_streamed(|writes| overlaps(writes, &span), wait, deadline).await;
            self.end_step(waited).await?;
            if self.buffer.newest_in(&span).next().is_some() {
                let flushed = match self.check_usable(true) {
                    Ok(()) => self.flush("overlap", wait, deadline).await,
                    failed => failed,
                };
                self.end_step(flushed).await?;
            }
            let (mut rest, mut removed, before) = (span, 0, self.seq);
            let keys_max = if keys_max == 0 { u64::MAX } else { keys_max };
            while rest.start < rest.end {
                if removed == keys_max {
                    return Ok((removed, Some(rest.start)));
                }
                let mut requested = rest.clone();
                let call = Call { locks: true, writes: true, ..Call::new(wait, deadline) };
                let piece = self
                    .step(&rest.start.clone(), call, |owner| {
                        requested = owner.span.intersection(&rest)?;
                        Some(TxnOp::DeleteRange { span: requested.clone(), keys_max: keys_max - removed })
                    })
                    .await;
                if matches!(piece, Err(KvError::Locked(_) | KvError::Invalid { .. })) && self.seq > before {
                    // These errors tell the caller that nothing was done, so roll back the earlier pieces too.
                    self.ignore(SeqRange { from: before.next(), to: self.seq });
                }
                let (reply, _) = piece?;
                let TxnOpResult::Deleted { keys, resume } = reply else { return Err(self.unexpected_reply()) };
                let done =
                    KeySpan { start: rest.start.clone(), end: resume.clone().unwrap_or_else(|| requested.end.clone()) };
                removed += keys.len() as u64;
                keys.iter().for_each(|key| self.confirm_intent(key, Strength::Exclusive, false));
                let bytes = keys.iter().map(|key| key.as_bytes().len()).sum();
                self.keys_read += keys.len() as u64;
                self.track_locks(keys)?;
                self.count_write(bytes)?;
                rest.start = done.end.clone();
                self.record_read(done);
                // Only what needs no request, so that an error of this step can roll back all its sequence numbers.
                self.condense_if_large();
            }
            Ok((removed, None))
        })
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
        self.has_deferred_limit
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
            let continues = self.scan_resume.as_ref() == Some(start);
            // Under READ COMMITTED, a continued scan keeps its snapshot unless another statement ran in between.
            if !(continues && self.is_certain_in([&request.span])) {
                self.start_statement()?;
            }
            if !continues && !self.has_explicit_statements {
                self.scanned = ScanMeter::default();
            }
            // Other transactions may be waiting for the locks of this one.
            self.router.origin.class =
                if self.meta.is_some() { WorkClass::Foreground } else { self.work_class.max(self.scanned.class()) };
            loop {
                // If nothing has been read yet, the scan is free to switch to a later snapshot.
                let no_earlier_reads = self.reads.is_empty();
                let needs_limit = |txn: &Self, chunk: &ScanChunk| {
                    no_earlier_reads && !request.ends_with(chunk) && !txn.is_certain_in([&request.span])
                };
                match self.scan_once(request, wait, deadline).await {
                    Err(KvError::RetryTxn { .. }) if no_earlier_reads && self.router.shared.clock.mono() < deadline => {
                    }
                    Ok(chunk) => {
                        // If more chunks follow, an uncertain version in one of them could force a refresh of this one,
                        // which concurrent writers would make fail. So move to the uncertainty limit and start over.
                        if needs_limit(self, &chunk) {
                            if is_restartable {
                                self.defer_limit();
                            } else if self.await_limit(vec![request.span.clone()], deadline).await? > chunk.timestamp {
                                self.restart_reads()?;
                                continue;
                            }
                        }
                        self.scanned.add(chunk.rows.len() as u64, chunk.rows.iter().map(Row::size_bytes).sum());
                        self.keys_read += chunk.rows.len() as u64;
                        self.scan_resume = chunk.resume.clone().filter(|_| !request.ends_with(&chunk));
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
        let later = self.later_snapshot()?;
        self.state.recover();
        self.reads = super::Reads::default();
        if let Some(timestamps) = &mut self.timestamps {
            timestamps.forward_read(later);
        }
        Ok(())
    }

    async fn scan_once(&mut self, request: &ScanRequest, wait: Wait, deadline: Duration) -> Result<ScanChunk, KvError> {
        let mut builder = ChunkBuilder::new(request);
        let call = Call { keeps_snapshot: true, ..Call::new(wait, deadline) };
        let (cutoff, mut short_responses) = (self.router.halfway_to(deadline), 0);
        loop {
            let (rest, (rows_max, bytes_max)) = (&builder.rest, builder.bounds());
            // Buffered deletions may remove rows from the response, so request as many more.
            let deletions = || self.buffer.newest_in(rest).filter(|(_, value)| value.is_none()).count() as u64;
            let stored_max = if rows_max == 0 { 0 } else { rows_max.saturating_add(deletions()) };
            let stored_max = grown_limit(stored_max, short_responses);
            let mut requested = rest.clone();
            let (result, _) = self
                .step_at(&start_target(request, rest), &rest.start, call, |owner| {
                    requested = owner.span.intersection(rest)?;
                    let (span, reverse) = (requested.clone(), request.reverse);
                    Some(TxnOp::Scan { span, reverse, rows_max: stored_max, bytes_max })
                })
                .await?;
            let TxnOpResult::Rows(mut result) = result else { return Err(self.unexpected_reply()) };
            if !self.buffer.is_empty() {
                let (read, at) = (covered(&requested, &result, request.reverse), self.timestamps()?.write);
                self.buffer.overlay(&read, request.reverse, at, &mut result.rows);
            }
            if !self.buffer.is_empty() || short_responses > 0 {
                result.truncate(request.reverse, rows_max, bytes_max);
            }
            short_responses += u32::from(self.meta.is_some() && result.resume.is_some());
            // Record each piece immediately, because the next piece may trigger a refresh that must include it.
            self.record_read(covered(&requested, &result, request.reverse));
            if builder.add(&requested, result) || self.router.shared.clock.mono() >= cutoff {
                return Ok(builder.into_chunk(self.timestamps.map(|timestamps| timestamps.read).unwrap_or_default()));
            }
        }
    }

    /// Executes an operation on a single key at its range, and records its read and its lock. Returns the result and
    /// the timestamp of the lock, if any.
    pub(super) fn point(
        &mut self,
        op: TxnOp,
        call: Call,
    ) -> BoxFuture<'_, Result<(TxnOpResult, Option<Timestamp>), KvError>> {
        Box::pin(async move {
            let span = op.span();
            let size = match &op {
                TxnOp::Write { value: Some(value), .. } | TxnOp::CompareAndSet { new: Some(value), .. } => value.len(),
                _ => 0,
            };
            let call = Call { locks: op.locks(), writes: op.locks() && !matches!(op, TxnOp::Get { .. }), ..call };
            let prepared =
                self.prepare_for_keys(std::slice::from_ref(&span.start), call.locks, call.wait, call.deadline).await;
            self.end_step(prepared).await?;
            let done = self.step(&span.start, call, |_| Some(op.clone())).await;
            let (skips, reads) = (matches!(op, TxnOp::Get { .. }) && call.locks && call.wait == Wait::Skip, op.reads());
            let observed = match &done {
                // A key skipped by `Wait::Skip` was not read.
                Ok((_, locked)) => locked.is_some() || !skips,
                // The error that a value is not a counter reveals something about it, so it counts as a read.
                Err(error) => matches!(error, KvError::Invalid { .. }),
            };
            if reads && observed {
                self.record_read(span.clone());
            }
            let (result, locked) = done?;
            if let Some(granted_at) = locked {
                match (op.strength_on(&span.start), &op, &result) {
                    (None, ..) | (.., TxnOpResult::Compared { swapped: false, .. }) => {}
                    (Some(strength), TxnOp::Get { .. }, _) => self.confirm_lock(&span.start, strength, granted_at),
                    (Some(strength), ..) => self.confirm_intent(&span.start, strength, false),
                }
                let bytes = span.start.as_bytes().len() + size;
                self.track_locks([span.start])?;
                self.count_write(bytes)?;
            }
            Ok((result, locked))
        })
    }

    /// Records that `keys` are, or may be, locked. Fails the transaction if its user's share of the memory does not
    /// cover them.
    pub(super) fn track_locks(&mut self, keys: impl IntoIterator<Item = Key>) -> Result<(), KvError> {
        {
            let mut locks = self.heartbeat.locks();
            for key in keys {
                if !self.savepoints.is_empty() {
                    self.held.record_request(&key, self.seq);
                }
                locks.insert(key);
            }
        }
        let Err(cause) = self.reserve_lock_memory(0) else { return Ok(()) };
        let error = KvError::OutOfMemory { cause };
        self.fail(&error);
        Err(error)
    }

    /// Counts writes of this size. See [`Self::count_bytes`].
    pub(super) fn count_write(&mut self, bytes: usize) -> Result<(), KvError> {
        self.write_count += 1;
        self.count_bytes(bytes)
    }

    /// Adds the size of keys and values that were written or locked. Fails the transaction if that exceeds its limit.
    pub(super) fn count_bytes(&mut self, bytes: usize) -> Result<(), KvError> {
        let max = self.router.shared.config.txn.bytes_max;
        self.bytes += bytes;
        self.router.outwaits_overload |= self.bytes > super::REQUEST_BYTES_MAX;
        if self.bytes > MANY_WRITES_BYTES {
            self.reads.allow_replacement();
        }
        if self.bytes <= max {
            return Ok(());
        }
        let error = KvError::TxnTooLarge { message: format!("it has written more than {max} bytes (--txn-bytes-max)") };
        self.fail(&error);
        Err(error)
    }

    /// Calls `step_at` for the range that contains the key `first`.
    async fn step(
        &mut self,
        first: &Key,
        call: Call,
        build: impl FnMut(&RangeDescriptor) -> Option<TxnOp> + Send,
    ) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        self.step_at(&Target::Key(first.clone()), first, call, build).await
    }

    /// Checks that the transaction can take another step. `locks` is set if the step writes or locks keys.
    pub(super) fn check_usable(&mut self, locks: bool) -> Result<(), KvError> {
        self.state.check_active()?;
        let read = self.timestamps()?.read;
        self.check_age(read)?;
        if locks && self.options.as_of.is_some() {
            let message = "a historical transaction cannot lock or write keys".to_owned();
            return Err(KvError::Invalid { message });
        }
        if self.heartbeat.is_aborted() { Err(self.aborted()) } else { Ok(()) }
    }

    /// Records the failure of a step, unless that has been done, and adds the cause to `TxnAborted`.
    pub(super) async fn end_step<T>(&mut self, done: Result<T, KvError>) -> Result<T, KvError> {
        let error = match done {
            Err(error) if self.state.is_active() => self.explain_abort(error).await,
            done => return done,
        };
        self.fail(&error);
        Err(error)
    }

    /// Records the failure of an operation. After most errors, only a rollback is allowed.
    fn fail(&mut self, error: &KvError) {
        if !leaves_usable(error) {
            self.state.fail(error);
        }
    }

    /// Sends an operation to one range, retrying at a higher timestamp if necessary. Returns the result and the
    /// timestamp of the lock acquired, if any.
    async fn step_at(
        &mut self,
        target: &Target,
        first: &Key,
        call: Call,
        mut build: impl FnMut(&RangeDescriptor) -> Option<TxnOp> + Send,
    ) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        self.state.check_active()?;
        let before = self.seq;
        let done = match self.check_usable(call.locks) {
            Ok(()) => {
                if call.locks {
                    self.state.start_write();
                }
                let done = self.try_step(target, first, call, &mut build).await;
                self.state.finish_write();
                done
            }
            Err(error) => Err(error),
        };
        let done = self.end_step(done).await;
        if done.is_err() && call.locks && self.state.is_active() && self.seq > before {
            // A delayed copy of the request may still acquire the lock. Ignore its write, and release it at the end.
            self.ignore(SeqRange { from: self.seq, to: self.seq });
            self.track_locks([first.clone()])?;
            self.count_bytes(first.as_bytes().len())?;
        }
        done
    }

    fn try_step<'a>(
        &'a mut self,
        target: &'a Target,
        first: &'a Key,
        call: Call,
        build: &'a mut (dyn FnMut(&RangeDescriptor) -> Option<TxnOp> + Send),
    ) -> BoxFuture<'a, Result<(TxnOpResult, Option<Timestamp>), KvError>> {
        Box::pin(async move {
            let snapshot_per_statement = self.has_snapshot_per_step() && !call.keeps_snapshot;
            if snapshot_per_statement {
                self.start_statement()?;
            }
            self.seq = self.seq.next();
            let statement = self.seq;
            if call.writes {
                self.ignored.record_write(statement);
            }
            let mut conflict = (RetryReason::Uncertain, first.clone(), None);
            for _ in 0..OP_ATTEMPTS_MAX {
                if self.heartbeat.is_aborted() {
                    return Err(self.aborted());
                }
                let mut header = self.header(first, statement, call.wait)?;
                if call.locks {
                    header.read_seq = None;
                    // Keep this anchor even if the request is rejected: a delayed copy may still acquire a lock, which must
                    // point to the same record as later locks.
                    self.anchor_at(header.meta.anchor.clone());
                }
                // If the caller drops this future, the rollback must also release the lock that this request acquires.
                self.state.send_op(call.locks.then(|| (header.meta.clone(), first.clone())));
                let (router, heartbeat) = (self.router.clone(), Arc::clone(&self.heartbeat));
                let local_limit = self.local_limit.clone();
                let sent = router.send(target, call.deadline, |owner| match build(owner) {
                    Some(op) => {
                        let mut header = Box::new(header.clone());
                        lower_limit(&mut header, local_limit.as_deref(), std::iter::once_with(|| op.span()));
                        Action::Send(Command::Txn { header, op })
                    }
                    None => Action::Reject(KvError::Unavailable {
                        range: Some(owner.range),
                        message: "the range was split".to_owned(),
                    }),
                });
                let sent = if call.locks && self.meta.is_none() {
                    match select(pin!(heartbeat.unless_aborted(sent)), router.shared.clock.sleep(FIRST_LOCK_WAIT)).await
                    {
                        Either::Left((sent, _)) => sent,
                        Either::Right(((), sent)) => {
                            // The record must show that the transaction is alive, even though it holds no lock yet.
                            self.start_heartbeat(header.meta.clone());
                            sent.await
                        }
                    }
                } else {
                    heartbeat.unless_aborted(sent).await
                };
                let Some(sent) = sent else { return Err(self.aborted()) };
                self.state.finish_op();
                let newer = match sent {
                    Ok((reply, _)) => {
                        self.heartbeat_if_locked(&header.meta, &reply);
                        return self.handle_reply(reply);
                    }
                    Err(Failed::Uncertain(existing)) => {
                        conflict = (RetryReason::Uncertain, first.clone(), None);
                        self.above_uncertain(existing)?
                    }
                    Err(Failed::Rejected(TxnRejection::WriteTooOld { key, existing, other })) => {
                        conflict = (RetryReason::WriteTooOld, key, other);
                        existing.max(router.shared.clock.now()?)
                    }
                    Err(failed) => {
                        // The request may have acquired a lock anyway. That lock has no effect unless a commit is sent.
                        if is_ambiguous(&failed) {
                            self.track_possible_lock(&header.meta, first);
                        }
                        return Err(step_error(failed, first));
                    }
                };
                if snapshot_per_statement {
                    self.start_statement()?;
                    continue;
                }
                self.refresh_to(newer, call.deadline).await?;
            }
            let (reason, key, other) = conflict;
            let message = format!("its read of {key} repeatedly conflicted with newer writes");
            Err(KvError::RetryTxn { reason, message, key: Some(key), other })
        })
    }

    /// Starts a statement that consists of all steps until the next call. Without any call, each step is a statement.
    ///
    /// Under READ COMMITTED this takes a new snapshot. A step that finds a newer version refreshes the statement's
    /// earlier reads. If that fails with `RetryTxn`, the caller can roll back to a savepoint and repeat the statement.
    ///
    /// # Errors
    /// Fails if the transaction cannot take another step, or the clock is unavailable.
    pub fn begin_statement(&mut self) -> Result<(), KvError> {
        self.show_writes();
        self.begin_attempt()
    }

    /// Starts a statement, or another attempt or a further part of one.
    pub(super) fn begin_attempt(&mut self) -> Result<(), KvError> {
        self.check_usable(false)?;
        self.has_explicit_statements = true;
        self.has_deferred_limit = false;
        self.scanned = ScanMeter::default();
        if self.has_snapshot_per_statement() { self.take_snapshot() } else { Ok(()) }
    }

    fn has_snapshot_per_statement(&self) -> bool {
        self.options.isolation == Isolation::ReadCommitted && self.options.as_of.is_none()
    }

    fn has_snapshot_per_step(&self) -> bool {
        self.has_snapshot_per_statement() && !self.has_explicit_statements
    }

    /// Takes a new snapshot if the transaction is READ COMMITTED and each step is a statement.
    pub(super) fn start_statement(&mut self) -> Result<(), KvError> {
        if self.has_snapshot_per_step() { self.take_snapshot() } else { Ok(()) }
    }

    fn take_snapshot(&mut self) -> Result<(), KvError> {
        let clock = &self.router.shared.clock;
        let now = clock.now()?;
        if let Some(timestamps) = &mut self.timestamps {
            // The write timestamp is above the commits of all earlier holders of this transaction's locks, which this
            // node's clock need not be.
            timestamps.forward_read(now.max(timestamps.write));
            timestamps.limit = now.plus(clock.max_offset()).max(timestamps.read);
            // Only a statement of several steps can be restarted by an uncertain version.
            self.clock_poll = if self.has_explicit_statements { self.router.join_clock_poll_if_near() } else { None };
            if self.router.follows(SafetyRule::LimitPerStatement) {
                self.local_limit = None;
            }
            self.reads = super::Reads::default();
        }
        Ok(())
    }

    /// Builds the header of an operation. Its first key, `first`, becomes the anchor if none has been chosen yet.
    pub(super) fn header(&mut self, first: &Key, seq: Seq, wait: Wait) -> Result<TxnHeader, KvError> {
        let Timestamps { started, read, write, limit } = self.timestamps()?;
        let meta = match &self.meta {
            Some(meta) => meta.clone(),
            None => TxnMeta {
                id: self.id,
                anchor: self.anchor.clone().unwrap_or_else(|| first.clone()),
                anchored_at: self.router.shared.clock.now()?,
                min_ts: started,
                isolation: self.options.isolation,
                priority: self.options.priority,
                commit_id: self.commit_id,
                gateway: self.router.shared.transport.gateway_id(),
            },
        };
        let is_pinned = matches!(self.options.as_of, Some(AsOf::At(_))) || read < self.guards.commit_min;
        let can_forward = self.reads.is_empty() && !is_pinned;
        let oldest_view = self.savepoints.first().copied().into_iter().chain(self.stream.read_seq()).min();
        let keep_from = oldest_view.map_or(seq, Seq::next);
        Ok(TxnHeader {
            meta,
            read,
            write,
            limit,
            seq,
            read_seq: self.stream.read_seq(),
            ignored: self.ignored.to_vec(),
            reacquire_below: self.ignored.reacquire_below(),
            keep_from,
            recent_views: self.recent_views(),
            can_forward,
            historical: self.options.as_of.is_some(),
            wait,
            durable: !self.locks_in_memory(),
            locking: LockOptions::default(),
            held: BTreeMap::new(),
            staging: None,
            has_unreplicated_locks: false,
            has_unlocked_reads: self.is_serializable() && self.has_unlocked_reads(),
            needs_leader: false,
        })
    }

    /// Forwards the transaction's timestamps to the reply's. Returns the result and the timestamp of any new lock.
    pub(super) fn handle_reply(&mut self, reply: RangeReply) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        let Reply::Txn { result, locked } = reply.reply else { return Err(self.unexpected_reply()) };
        if let Some(timestamps) = &mut self.timestamps {
            timestamps.forward_read(reply.timestamp);
            timestamps.write = timestamps.write.max(locked.unwrap_or_default());
        }
        Ok((result, locked))
    }

    /// Starts heartbeating if `reply` reports the transaction's first lock.
    fn heartbeat_if_locked(&mut self, meta: &TxnMeta, reply: &RangeReply) {
        if matches!(reply.reply, Reply::Txn { locked: Some(_), .. }) {
            self.start_heartbeat(meta.clone());
        }
    }

    /// Records that a request with an unknown outcome may have locked `key`.
    pub(super) fn track_possible_lock(&mut self, meta: &TxnMeta, key: &Key) {
        self.start_heartbeat(meta.clone());
        self.held.record_request(key, self.seq);
        self.heartbeat.locks().insert(key.clone());
    }

    /// Makes the commit write a record, and so gives the transaction a handle, even if it locks nothing. `first`
    /// becomes the anchor if none has been chosen yet.
    pub(super) fn require_record(&mut self, first: &Key) -> Result<(), KvError> {
        if self.meta.is_none() {
            let header = self.header(first, self.seq, Wait::Block)?;
            self.start_heartbeat(header.meta);
        }
        Ok(())
    }

    /// Sets the transaction's metadata, which never changes afterwards, and starts heartbeating. Does nothing if the
    /// metadata is already set.
    pub(super) fn start_heartbeat(&mut self, meta: TxnMeta) {
        if let Some(current) = &self.meta {
            assert_eq!(*current, meta, "all locks of a transaction must point to the same record");
            return;
        }
        self.meta = Some(meta.clone());
        self.heartbeat.start(&self.router, meta);
    }

    pub(super) fn unexpected_reply(&self) -> KvError {
        KvError::Unavailable { range: None, message: "unexpected reply type for a transaction".to_owned() }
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

/// Interprets the failure of one of several concurrent requests, whose first key is `key`. Returns the timestamp of the
/// newer version that it conflicted with, if a later read timestamp may help.
pub(super) fn newer_version(failed: Failed, key: &Key) -> Result<Timestamp, KvError> {
    match failed {
        Failed::Uncertain(_) | Failed::Rejected(TxnRejection::WriteTooOld { .. }) => failed.newer(),
        failed => Err(step_error(failed, key)),
    }
}

/// Returns whether the request that failed may have acquired locks anyway.
const fn is_ambiguous(failed: &Failed) -> bool {
    matches!(failed, Failed::Kv(KvError::Ambiguous { .. }) | Failed::TooOld(_))
}

/// Converts the failure of a request whose first key is `key`. A lost response restarts the transaction, but does not
/// make its outcome ambiguous.
pub(super) fn step_error(failed: Failed, key: &Key) -> KvError {
    match failed {
        Failed::Kv(KvError::Ambiguous { message }) => {
            KvError::RetryTxn { reason: RetryReason::ResponseLost, message, key: Some(key.clone()), other: None }
        }
        // Do not make `TooOld` retryable: a one-shot would restart with the same request id and fail again.
        failed => failed.into(),
    }
}

/// Returns whether a step that failed with `error` has written nothing and leaves its transaction usable, like a failed
/// statement in PostgreSQL after a rollback to the preceding savepoint.
const fn leaves_usable(error: &KvError) -> bool {
    matches!(
        error,
        KvError::Locked(_)
            | KvError::Deadlock(_)
            | KvError::Invalid { .. }
            | KvError::KeyExists { .. }
            | KvError::ResultTooLarge { .. }
    )
}

/// Chooses the error to report for concurrent requests. One that fails the transaction must never be hidden.
pub(super) fn more_severe(first: Option<KvError>, second: KvError) -> KvError {
    first.filter(|first| !leaves_usable(first) || leaves_usable(&second)).unwrap_or(second)
}

/// Returns the error for a step that has used up its attempts.
pub(super) fn repeated_conflict(key: &Key) -> KvError {
    let message = format!("its read of {key} repeatedly conflicted with newer writes");
    KvError::RetryTxn { reason: RetryReason::WriteTooOld, message, key: Some(key.clone()), other: None }
}
