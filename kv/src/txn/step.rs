//! The work that all steps share, and the sending of a single operation. A *step* is one call on a [`Txn`].
//!
//! An operation is sent to the range of its key, or range by range for a span. If it finds an uncertain or newer
//! version, the coordinator moves the read timestamp forward and sends it again. That requires a refresh of the earlier
//! reads, except under READ COMMITTED, which simply takes a new snapshot.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Command, Key, LockOptions, RangeDescriptor, RangeReply, Reply, Seq, SeqRange, Timestamp, TxnHeader, TxnMeta, TxnOp,
    TxnOpResult, TxnRejection, Wait,
};
use futures::future::{BoxFuture, Either, select};

use super::parts::Timestamps;
use super::{AsOf, REQUEST_BYTES_MAX, Txn};
use crate::router::send::{Action, Failed, Target};
use crate::{KvError, RetryReason};

/// A transaction that has waited this long for its first lock starts heartbeating before it gets the lock.
const FIRST_LOCK_WAIT: Duration = Duration::from_secs(1);
/// The size of the locked keys and written values above which a transaction's intents replace its reads. The point
/// reads of that many keys are still exact.
const MANY_WRITES_BYTES: usize = 64 << 10;
/// Maximum number of attempts for one operation, each at a higher read timestamp.
pub(super) const OP_ATTEMPTS_MAX: u32 = 10;

/// Options for executing one operation of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) wait: Wait,
    /// The deadline, on the router's monotonic clock.
    pub(super) deadline: Duration,
    /// Whether the operation may acquire locks.
    pub(super) locks: bool,
    /// Whether it may also write.
    pub(super) writes: bool,
    /// Whether READ COMMITTED keeps its current snapshot instead of taking a new one. Set for the per-range requests of
    /// a scan, which together form one statement.
    pub(super) keeps_snapshot: bool,
}

impl Call {
    pub(super) const fn new(wait: Wait, deadline: Duration) -> Self {
        Self { wait, deadline, locks: false, writes: false, keeps_snapshot: false }
    }
}

impl Txn {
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
            let done = self.step_at(&Target::Key(span.start.clone()), &span.start, call, |_| Some(op.clone())).await;
            let (skips, reads) = (matches!(op, TxnOp::Get { .. }) && call.locks && call.wait == Wait::Skip, op.reads());
            let observed = match &done {
                // A key skipped by `Wait::Skip` was not read.
                Ok((_, locked)) => locked.is_some() || !skips,
                // The error that a value is not a counter reveals something about it, so it counts as a read.
                Err(error) => matches!(error, KvError::Invalid { .. }),
            };
            if reads && observed {
                self.reads.record(span.clone());
            }
            let (result, locked) = done?;
            if let Some(granted_at) = locked {
                match (op.strength_on(&span.start), &op, &result) {
                    (None, ..) | (.., TxnOpResult::Compared { swapped: false, .. }) => {}
                    (Some(strength), TxnOp::Get { .. }, _) => {
                        self.held.confirm_lock(&span.start, strength, granted_at, &self.writes)
                    }
                    (Some(strength), ..) => self.held.confirm_intent(&span.start, strength, false, &self.writes),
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
        let Err(cause) = self.held.track(keys, &self.writes) else { return Ok(()) };
        let error = KvError::OutOfMemory { cause };
        self.fail(&error);
        Err(error)
    }

    /// Counts writes of this size. See [`Self::count_bytes`].
    pub(super) fn count_write(&mut self, bytes: usize) -> Result<(), KvError> {
        self.writes.count_write();
        self.count_bytes(bytes)
    }

    /// Adds the size of keys and values that were written or locked. Fails the transaction if that exceeds its limit.
    pub(super) fn count_bytes(&mut self, bytes: usize) -> Result<(), KvError> {
        let max = self.router.shared.config.txn.bytes_max;
        let total = self.writes.add_bytes(bytes);
        self.router.outwaits_overload |= total > REQUEST_BYTES_MAX;
        if total > MANY_WRITES_BYTES {
            self.reads.allow_replacement();
        }
        if total <= max {
            return Ok(());
        }
        let error = KvError::TxnTooLarge { message: format!("it has written more than {max} bytes (--txn-bytes-max)") };
        self.fail(&error);
        Err(error)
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
        if self.record.heartbeat().is_aborted() { Err(self.aborted()) } else { Ok(()) }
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
    pub(super) fn fail(&mut self, error: &KvError) {
        if !leaves_usable(error) {
            self.state.fail(error);
        }
    }

    /// Sends an operation to one range, retrying at a higher timestamp if necessary. Returns the result and the
    /// timestamp of the lock acquired, if any.
    pub(super) async fn step_at(
        &mut self,
        target: &Target,
        first: &Key,
        call: Call,
        mut build: impl FnMut(&RangeDescriptor) -> Option<TxnOp> + Send,
    ) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        self.state.check_active()?;
        let before = self.writes.seq();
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
        if done.is_err() && call.locks && self.state.is_active() && self.writes.seq() > before {
            // A delayed copy of the request may still acquire the lock. Ignore its write, and release it at the end.
            self.ignore(SeqRange { from: self.writes.seq(), to: self.writes.seq() });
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
            let snapshot_per_statement = self.statement.has_snapshot_per_step() && !call.keeps_snapshot;
            if snapshot_per_statement {
                self.start_statement()?;
            }
            let seq = if call.writes { self.writes.next_write_seq() } else { self.writes.next_seq() };
            let mut conflict = (RetryReason::Uncertain, first.clone(), None);
            for _ in 0..OP_ATTEMPTS_MAX {
                if self.record.heartbeat().is_aborted() {
                    return Err(self.aborted());
                }
                let mut header = self.header(first, seq, call.wait)?;
                if call.locks {
                    header.read_seq = None;
                    self.record.anchor_at(&header.meta.anchor);
                }
                // If the caller drops this future, the rollback must also release the lock that this request acquires.
                self.state.send_op(call.locks.then(|| (header.meta.clone(), first.clone())));
                let (router, heartbeat) = (self.router.clone(), Arc::clone(self.record.heartbeat()));
                let sent = router.send(target, call.deadline, |owner| match build(owner) {
                    Some(op) => {
                        let mut header = Box::new(header.clone());
                        self.timestamps.lower_limit(&mut header, std::iter::once_with(|| op.span()));
                        Action::Send(Command::Txn { header, op })
                    }
                    None => Action::Reject(KvError::Unavailable {
                        range: Some(owner.range),
                        message: "the range was split".to_owned(),
                    }),
                });
                let sent = if call.locks && self.record.meta().is_none() {
                    match select(pin!(heartbeat.unless_aborted(sent)), router.shared.clock.sleep(FIRST_LOCK_WAIT)).await
                    {
                        Either::Left((sent, _)) => sent,
                        Either::Right(((), sent)) => {
                            // The record must show that the transaction is alive, even though it holds no lock yet.
                            self.router.start_heartbeat(&mut self.record, &header.meta);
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
                        if matches!(reply.reply, Reply::Txn { locked: Some(_), .. }) {
                            self.router.start_heartbeat(&mut self.record, &header.meta);
                        }
                        return self.handle_reply(reply);
                    }
                    Err(Failed::Uncertain(existing)) => {
                        conflict = (RetryReason::Uncertain, first.clone(), None);
                        self.timestamps.above_uncertain(existing, &*self.router.shared.clock)?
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

    /// Builds the header of an operation. Its first key, `first`, becomes the anchor if none has been chosen yet.
    pub(super) fn header(&mut self, first: &Key, seq: Seq, wait: Wait) -> Result<TxnHeader, KvError> {
        let Timestamps { started, read, write, limit } = self.timestamps()?;
        let meta = match self.record.meta() {
            Some(meta) => meta.clone(),
            None => {
                let now = self.router.shared.clock.now()?;
                self.record.propose_meta(first, started, now, &self.options, self.router.gateway_id())
            }
        };
        let is_pinned = matches!(self.options.as_of, Some(AsOf::At(_))) || read < self.timestamps.refresh_target(read);
        let can_forward = self.reads.is_empty() && !is_pinned;
        Ok(TxnHeader {
            meta,
            read,
            write,
            limit,
            seq,
            read_seq: self.writes.read_seq(),
            ignored: self.writes.ignored().to_vec(),
            reacquire_below: self.writes.ignored().reacquire_below(),
            keep_from: self.writes.keep_from(seq),
            recent_views: self.writes.recent_views(),
            can_forward,
            historical: self.options.as_of.is_some(),
            wait,
            durable: !self.held.are_in_memory(),
            locking: LockOptions::default(),
            held: BTreeMap::new(),
            staging: None,
            has_unreplicated_locks: false,
            has_unlocked_reads: self.is_serializable() && self.reads.has_unlocked(self.held.all().keys()),
            needs_leader: false,
        })
    }

    /// Forwards the transaction's timestamps to the reply's. Returns the result and the timestamp of any new lock.
    pub(super) fn handle_reply(&mut self, reply: RangeReply) -> Result<(TxnOpResult, Option<Timestamp>), KvError> {
        let Reply::Txn { result, locked } = reply.reply else { return Err(unexpected_reply()) };
        self.timestamps.forward_read(reply.timestamp);
        self.timestamps.forward_write(locked.unwrap_or_default());
        Ok((result, locked))
    }

    /// Records that a request with an unknown outcome may have locked `key`.
    pub(super) fn track_possible_lock(&mut self, meta: &TxnMeta, key: &Key) {
        self.router.start_heartbeat(&mut self.record, meta);
        self.held.track_possible(key, self.writes.seq());
    }

    /// Makes the commit write a record, and so gives the transaction a handle, even if it locks nothing. `first`
    /// becomes the anchor if none has been chosen yet.
    pub(super) fn require_record(&mut self, first: &Key) -> Result<(), KvError> {
        if self.record.meta().is_none() {
            let header = self.header(first, self.writes.seq(), Wait::Block)?;
            self.router.start_heartbeat(&mut self.record, &header.meta);
        }
        Ok(())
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

pub(super) fn unexpected_reply() -> KvError {
    KvError::Unavailable { range: None, message: "unexpected reply type for a transaction".to_owned() }
}
