//! The read and write operations of a transaction.
//!
//! An operation is sent to the range of its key, or range by range for a span. If it finds an uncertain or newer
//! version, the coordinator moves the read timestamp forward and sends it again. That requires a refresh of the earlier
//! reads, except under READ COMMITTED, which simply takes a new snapshot.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Command, Increment, Isolation, Key, KeySpan, RangeDescriptor, RangeReply, Reply, Row, Seq, SeqRange, Strength,
    Timestamp, TxnHeader, TxnMeta, TxnOp, TxnOpResult, TxnRejection, Wait,
};
use futures::future::{Either, select};

use super::{AsOf, Call, Phase, Timestamps, Txn};
use crate::error::not_empty;
use crate::read::{ChunkBuilder, ScanChunk, ScanRequest, start_target};
use crate::send::{Action, Failed, Target};
use crate::{KvError, RetryReason};

/// A transaction that has waited this long for its first lock starts heartbeating before it gets the lock.
const FIRST_LOCK_WAIT: Duration = Duration::from_secs(1);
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

    /// Reads a key and locks it until the transaction ends. `Shared` blocks writers and exclusive locks; `Exclusive`
    /// blocks all writers and lockers. With `Wait::Skip`, a key with a conflicting lock is reported as absent.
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

    async fn get_with(&mut self, key: Key, lock: Option<Strength>, call: Call) -> Result<Option<Row>, KvError> {
        match self.point(TxnOp::Get { key, lock }, call).await? {
            TxnOpResult::Row(row) => Ok(row),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Sets a key, or deletes it if `value` is `None`.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn write(
        &mut self,
        key: Key,
        value: Option<Bytes>,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(), KvError> {
        // No other transaction can have written a key that this one has locked.
        let already_locked = self.heartbeat.locks().contains(&key);
        let was_read = self.reads.recently_read(&key) && !already_locked;
        // Do not pipeline an overwrite while there is a savepoint. A rollback would drop the unverified write, and a
        // delayed copy of it could then replace the earlier value.
        let is_rollback_safe = !already_locked || self.savepoints.is_empty();
        // Do not pipeline a read-modify-write either: the range must check the key for newer versions.
        let pipelined = !was_read && is_rollback_safe && self.may_pipeline();
        let call = Call { pipelined, ..Call::new(wait, deadline) };
        let TxnOpResult::Written = self.point(TxnOp::Write { key: key.clone(), value, was_read }, call).await? else {
            return Err(self.unexpected_reply());
        };
        if pipelined {
            self.in_flight.insert(key, self.seq);
        }
        Ok(())
    }

    /// Sets or deletes a key if its value equals `expected`. Returns whether it did, and the actual value if not.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn compare_and_set(
        &mut self,
        key: Key,
        expected: Option<Bytes>,
        new: Option<Bytes>,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(bool, Option<Bytes>), KvError> {
        match self.point(TxnOp::CompareAndSet { key, expected, new }, Call::new(wait, deadline)).await? {
            TxnOpResult::Compared { swapped, actual } => Ok((swapped, actual)),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Adds `by` to a counter and returns the new value.
    ///
    /// # Errors
    /// Returns `Invalid` if the existing value is not a counter. See [`KvError`] for the rest.
    pub async fn increment(&mut self, key: Key, by: i64, wait: Wait, deadline: Duration) -> Result<i64, KvError> {
        match self.point(TxnOp::Increment(Increment { key, by }), Call::new(wait, deadline)).await? {
            TxnOpResult::Number(value) => Ok(value),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Deletes up to `keys_max` keys (0 for no limit) in `span`. Returns the number of keys deleted, and a resume key
    /// if the limit was reached first.
    ///
    /// # Errors
    /// Returns `TxnTooLarge` if that exceeds the transaction's lock limit. See [`KvError`] for the rest.
    pub async fn delete_range(
        &mut self,
        span: KeySpan,
        keys_max: u64,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(u64, Option<Key>), KvError> {
        self.verify_writes_in(&span, deadline).await?;
        let (mut rest, mut removed, before) = (span, 0, self.seq);
        let keys_max = if keys_max == 0 { u64::MAX } else { keys_max };
        while rest.start < rest.end {
            if removed == keys_max {
                return Ok((removed, Some(rest.start)));
            }
            let mut requested = rest.clone();
            let piece = self
                .step(&rest.start.clone(), Call { locks: true, ..Call::new(wait, deadline) }, |owner| {
                    requested = owner.span.intersection(&rest)?;
                    Some(TxnOp::DeleteRange { span: requested.clone(), keys_max: keys_max - removed })
                })
                .await;
            if let Err(KvError::Locked(_) | KvError::Invalid { .. }) = piece {
                // These errors tell the caller that nothing was done, so roll back the earlier pieces too.
                self.ignore(SeqRange { from: before.next(), to: self.seq });
            }
            let (reply, locked) = piece?;
            let TxnOpResult::Deleted { keys, resume } = reply else { return Err(self.unexpected_reply()) };
            let done =
                KeySpan { start: rest.start.clone(), end: resume.clone().unwrap_or_else(|| requested.end.clone()) };
            removed += keys.len() as u64;
            self.track_locks(keys, 0, locked)?;
            rest.start = done.end.clone();
            self.reads.insert(done);
        }
        Ok((removed, None))
    }

    /// Reads the next chunk of a scan, including the transaction's own writes.
    ///
    /// # Errors
    /// See [`KvError`].
    pub async fn scan(&mut self, request: ScanRequest, wait: Wait, deadline: Duration) -> Result<ScanChunk, KvError> {
        not_empty(&request.span)?;
        self.check_active()?;
        self.try_scan(&request, wait, deadline).await.inspect_err(|error| self.fail(error))
    }

    async fn try_scan(&mut self, request: &ScanRequest, wait: Wait, deadline: Duration) -> Result<ScanChunk, KvError> {
        self.timestamps()?;
        self.verify_writes_in(&request.span, deadline).await?;
        let snapshot_per_statement = self.options.isolation == Isolation::ReadCommitted && self.options.as_of.is_none();
        let start = if request.reverse { &request.span.end } else { &request.span.start };
        let continues = self.scan_resume.as_ref() == Some(start);
        // Under READ COMMITTED, a continued scan keeps its snapshot unless another statement ran in between.
        if snapshot_per_statement && !(continues && self.is_certain()) {
            self.new_statement()?;
        }
        loop {
            // If nothing has been read yet, the scan is free to switch to a later snapshot.
            let no_earlier_reads = self.reads.spans.is_empty();
            match self.scan_once(request, wait, deadline).await {
                Err(KvError::RetryTxn { .. }) if no_earlier_reads && self.router.shared.clock.mono() < deadline => {}
                // More chunks will follow. With concurrent writers, an uncertain version in a later chunk could force a
                // refresh of this one, which would fail. So wait out the uncertainty interval once and start over.
                Ok(chunk) if no_earlier_reads && !self.is_certain() && !request.ends_with(&chunk) => {
                    let limit = self.timestamps()?.limit;
                    self.router.wait_for(limit, deadline).await?;
                }
                Ok(chunk) => {
                    self.scan_resume = chunk.resume.clone().filter(|_| !request.ends_with(&chunk));
                    return Ok(chunk);
                }
                failed => return failed,
            }
            self.restart_reads()?;
        }
    }

    /// Returns whether the read timestamp has reached the uncertainty limit, so that no version can be uncertain.
    fn is_certain(&self) -> bool {
        self.timestamps.is_some_and(|timestamps| timestamps.read >= timestamps.limit)
    }

    /// Discards the reads so far and moves the read timestamp to the present. The uncertainty limit is not extended, so
    /// uncertainty ends once the read timestamp reaches it.
    fn restart_reads(&mut self) -> Result<(), KvError> {
        let now = self.router.shared.clock.now()?;
        (self.phase, self.cause) = (Phase::Active, None);
        self.reads = super::Reads::default();
        if let Some(timestamps) = &mut self.timestamps {
            timestamps.read = timestamps.read.max(now);
            timestamps.write = timestamps.write.max(timestamps.read);
            timestamps.limit = timestamps.limit.max(timestamps.read);
        }
        Ok(())
    }

    async fn scan_once(&mut self, request: &ScanRequest, wait: Wait, deadline: Duration) -> Result<ScanChunk, KvError> {
        let mut builder = ChunkBuilder::new(request);
        let call = Call { keeps_snapshot: true, ..Call::new(wait, deadline) };
        let cutoff = self.router.halfway_to(deadline);
        loop {
            let (rest, (rows_max, bytes_max)) = (&builder.rest, builder.bounds());
            let mut requested = rest.clone();
            let (result, _) = self
                .step_at(&start_target(request, rest), &rest.start, call, |owner| {
                    requested = owner.span.intersection(rest)?;
                    let (span, reverse) = (requested.clone(), request.reverse);
                    Some(TxnOp::Scan { span, reverse, rows_max, bytes_max })
                })
                .await?;
            let TxnOpResult::Rows(result) = result else { return Err(self.unexpected_reply()) };
            // Record each piece immediately, because the next piece may trigger a refresh that must include it.
            self.reads.insert(match &result.resume {
                Some(next) => covered(&requested, next, request.reverse),
                None => requested.clone(),
            });
            if builder.add(&requested, result) || self.router.shared.clock.mono() >= cutoff {
                return Ok(builder.into_chunk(self.timestamps.map(|timestamps| timestamps.read).unwrap_or_default()));
            }
        }
    }

    /// Executes an operation on a single key and records its read and its lock.
    async fn point(&mut self, op: TxnOp, call: Call) -> Result<TxnOpResult, KvError> {
        let span = op.span();
        let size = match &op {
            TxnOp::Write { value: Some(value), .. } | TxnOp::CompareAndSet { new: Some(value), .. } => value.len(),
            _ => 0,
        };
        let call = Call { locks: op.locks(), ..call };
        self.verify_writes_in(&span, call.deadline).await?;
        let done = self.step(&span.start, call, |_| Some(op.clone())).await;
        let (skips, reads) = (matches!(op, TxnOp::Get { .. }) && call.locks && call.wait == Wait::Skip, op.reads());
        let observed = match &done {
            // A key skipped by `Wait::Skip` was not read.
            Ok((_, locked)) => locked.is_some() || !skips,
            // The error that a value is not a counter reveals something about it, so it counts as a read.
            Err(error) => matches!(error, KvError::Invalid { .. }),
        };
        if reads && observed {
            self.reads.insert(span.clone());
        }
        let (result, locked) = done?;
        self.track_locks(if locked.is_some() { vec![span.start] } else { Vec::new() }, size, locked)?;
        Ok(result)
    }

    /// Records that `keys` are locked, at timestamp `locked` if known, and that `size` bytes were written. Fails the
    /// transaction if it now exceeds its size limits.
    pub(super) fn track_locks(
        &mut self,
        keys: Vec<Key>,
        size: usize,
        locked: Option<Timestamp>,
    ) -> Result<(), KvError> {
        if let (Some(timestamps), Some(locked)) = (&mut self.timestamps, locked) {
            timestamps.write = timestamps.write.max(locked);
        }
        self.bytes += size;
        for key in keys {
            self.bytes += key.as_bytes().len();
            self.heartbeat.locks().insert(key);
        }
        let limits = self.router.shared.config.txn;
        let message = if self.heartbeat.locks().len() > limits.locks_max {
            format!("it has locked more than {} keys (--txn-locks-max)", limits.locks_max)
        } else if self.bytes > limits.bytes_max {
            format!("it has written more than {} bytes (--txn-bytes-max)", limits.bytes_max)
        } else {
            return Ok(());
        };
        let error = KvError::TxnTooLarge { message };
        self.fail(&error);
        Err(error)
    }

    /// Calls `step_at` for the range that contains the key `first`.
    async fn step(
        &mut self,
        first: &Key,
        call: Call,
        build: impl FnMut(&RangeDescriptor) -> Option<TxnOp>,
    ) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        self.step_at(&Target::Key(first.clone()), first, call, build).await
    }

    pub(super) fn check_active(&self) -> Result<(), KvError> {
        match self.phase {
            Phase::Active => Ok(()),
            Phase::Failed => Err(KvError::TxnFailed),
            Phase::Ended => Err(KvError::Invalid { message: "the transaction has ended".to_owned() }),
        }
    }

    /// Records the failure of an operation. `Locked` and `Invalid` leave the transaction usable, like a failed
    /// statement in PostgreSQL after a rollback to the preceding savepoint. After any other error, only a rollback is
    /// allowed.
    pub(super) fn fail(&mut self, error: &KvError) {
        if !matches!(error, KvError::Locked(_) | KvError::Invalid { .. }) {
            self.phase = Phase::Failed;
            self.record_cause(error);
        }
    }

    /// Sends an operation to one range, retrying at a higher timestamp if necessary. Returns the result and the
    /// timestamp of the lock acquired, if any.
    async fn step_at(
        &mut self,
        target: &Target,
        first: &Key,
        call: Call,
        build: impl FnMut(&RangeDescriptor) -> Option<TxnOp>,
    ) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        self.check_active()?;
        let done = match self.try_step(target, first, call, build).await {
            Err(error) => Err(self.explain_abort(error).await),
            done => done,
        };
        if let Err(error) = &done {
            self.fail(error);
            if call.locks && self.phase == Phase::Active {
                // A delayed copy of the request may still acquire the lock. Ignore its write, and release it at the
                // end.
                self.ignore(SeqRange { from: self.seq, to: self.seq });
                self.heartbeat.locks().insert(first.clone());
            }
        }
        done
    }

    async fn try_step(
        &mut self,
        target: &Target,
        first: &Key,
        call: Call,
        mut build: impl FnMut(&RangeDescriptor) -> Option<TxnOp>,
    ) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        let read = self.timestamps()?.read;
        self.check_age(read)?;
        if call.locks && self.options.as_of.is_some() {
            let message = "a historical transaction cannot lock or write keys".to_owned();
            return Err(KvError::Invalid { message });
        }
        let snapshot_per_statement =
            self.options.isolation == Isolation::ReadCommitted && !call.keeps_snapshot && self.options.as_of.is_none();
        if snapshot_per_statement {
            self.new_statement()?;
        }
        self.seq = self.seq.next();
        let statement = self.seq;
        let mut conflict = (RetryReason::Uncertain, first.clone(), None);
        for _ in 0..OP_ATTEMPTS_MAX {
            if self.heartbeat.is_aborted() {
                return Err(self.aborted());
            }
            let mut header = self.header(first, statement, call.wait)?;
            header.pipelined = call.pipelined;
            if call.locks {
                // Keep this anchor even if the request is rejected: a delayed copy may still acquire a lock, which must
                // point to the same record as later locks.
                self.anchor_at(header.meta.anchor.clone());
            }
            // If the caller drops this future, the rollback must also release the lock that this request acquires.
            self.sending = call.locks.then(|| (header.meta.clone(), first.clone()));
            let (router, heartbeat) = (self.router.clone(), Arc::clone(&self.heartbeat));
            let sent = router.send(target, call.deadline, |owner| match build(owner) {
                Some(op) => Action::Send(Command::Txn { header: Box::new(header.clone()), op }),
                None => Action::Reject(KvError::Unavailable {
                    range: Some(owner.range),
                    message: "the range was split".to_owned(),
                }),
            });
            let sent = if call.locks && self.meta.is_none() {
                match select(pin!(heartbeat.unless_aborted(sent)), router.shared.clock.sleep(FIRST_LOCK_WAIT)).await {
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
            self.sending = None;
            let newer = match sent {
                Ok((reply, _)) => {
                    self.heartbeat_if_locked(&header.meta, &reply);
                    return self.handle_reply(reply);
                }
                Err(Failed::Uncertain(existing)) => {
                    conflict = (RetryReason::Uncertain, first.clone(), None);
                    existing
                }
                Err(Failed::Rejected(TxnRejection::WriteTooOld { key, existing, other })) => {
                    conflict = (RetryReason::WriteTooOld, key, other);
                    existing
                }
                Err(failed) => {
                    // The request may have acquired a lock anyway. That lock has no effect unless a commit is sent.
                    if matches!(failed, Failed::Kv(KvError::Ambiguous { .. }) | Failed::TooOld(_)) {
                        self.track_ambiguous_lock(&header.meta, first);
                    }
                    // Do not make `TooOld` retryable: a one-shot would restart with the same request id and fail again.
                    if let Failed::Kv(KvError::Ambiguous { message }) = failed {
                        let (reason, key) = (RetryReason::ResponseLost, Some(first.clone()));
                        return Err(KvError::RetryTxn { reason, message, key, other: None });
                    }
                    return Err(failed.into());
                }
            };
            if snapshot_per_statement {
                self.new_statement()?;
                continue;
            }
            let now = self.router.shared.clock.now()?;
            self.refresh_to(newer.max(now), call.deadline).await?;
        }
        let (reason, key, other) = conflict;
        let message = format!("its read of {key} repeatedly conflicted with newer writes");
        Err(KvError::RetryTxn { reason, message, key: Some(key), other })
    }

    /// Takes a new snapshot for the next READ COMMITTED statement.
    fn new_statement(&mut self) -> Result<(), KvError> {
        let clock = &self.router.shared.clock;
        let now = clock.now()?;
        if let Some(timestamps) = &mut self.timestamps {
            timestamps.read = timestamps.read.max(now);
            timestamps.write = timestamps.write.max(timestamps.read);
            timestamps.limit = now.plus(clock.max_offset()).max(timestamps.read);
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
            },
        };
        let can_forward = self.reads.spans.is_empty() && !matches!(self.options.as_of, Some(AsOf::At(_)));
        let keep_from = self.savepoints.first().map_or(seq, |first| first.next());
        Ok(TxnHeader {
            meta,
            read,
            write: write.max(read),
            limit: limit.max(read),
            seq,
            ignored: self.ignored.clone(),
            keep_from,
            can_forward,
            historical: self.options.as_of.is_some(),
            wait,
            pipelined: false,
            durable: self.options.durable_locks,
        })
    }

    /// Forwards the transaction's timestamps to the reply's. Returns the result and the timestamp of any new lock.
    pub(super) fn handle_reply(&mut self, reply: RangeReply) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        let Reply::Txn { result, locked } = reply.reply else { return Err(self.unexpected_reply()) };
        if let Some(timestamps) = &mut self.timestamps {
            timestamps.read = timestamps.read.max(reply.timestamp);
            timestamps.write = timestamps.write.max(timestamps.read);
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
    fn track_ambiguous_lock(&mut self, meta: &TxnMeta, key: &Key) {
        self.has_ambiguous_op = true;
        self.start_heartbeat(meta.clone());
        self.heartbeat.locks().insert(key.clone());
    }

    /// Sets the transaction's metadata, which never changes afterwards, and starts heartbeating. Does nothing if the
    /// metadata is already set.
    pub(super) fn start_heartbeat(&mut self, meta: TxnMeta) {
        if self.meta.is_some() {
            return;
        }
        self.meta = Some(meta.clone());
        self.heartbeat.start(&self.router, meta);
    }

    pub(super) fn unexpected_reply(&self) -> KvError {
        KvError::Unavailable { range: None, message: "unexpected reply type for a transaction".to_owned() }
    }
}

/// Returns the part of `requested` that a scan has covered when it resumes at `next`.
fn covered(requested: &KeySpan, next: &Key, reverse: bool) -> KeySpan {
    if reverse {
        KeySpan { start: next.clone(), end: requested.end.clone() }
    } else {
        KeySpan { start: requested.start.clone(), end: next.clone() }
    }
}
