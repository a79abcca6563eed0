//! The work that all steps share, and the sending of a single operation. A *step* is one call on a [`Txn`].
//!
//! An operation is sent to the range of its key, or range by range for a span. If it finds an uncertain or newer
//! version, the coordinator moves the read timestamp forward and sends it again (see `retry`).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Command, Key, KeySpan, LockOptions, RangeDescriptor, RangeReply, Reply, Seq, SeqRange, Timestamp, TxnHeader,
    TxnMeta, TxnOp, TxnOpResult, Wait,
};
use futures::future::{BoxFuture, Either, select};

use super::parts::Timestamps;
use super::retry::Retries;
use super::{AsOf, REQUEST_BYTES_MAX, Txn};
use crate::KvError;
use crate::router::send::{Action, Failed, Target};

/// A transaction that has waited this long for its first lock starts heartbeating before it gets the lock.
const FIRST_LOCK_WAIT: Duration = Duration::from_secs(1);
/// The size of the locked keys and written values above which a transaction's intents replace its reads. The point
/// reads of that many keys are still exact.
const MANY_WRITES_BYTES: usize = 64 << 10;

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
            let done = self.step_at(&Target::Key(span.start.clone()), &span, call, |_| Some(op.clone())).await;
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
        // The first call of `timestamps` reads the clock itself. A failure matters only to a step that needs a reading.
        let now = if self.timestamps.get().is_some() { self.read_clock().ok() } else { None };
        let read = self.timestamps()?.read;
        self.check_age_at(read.max(now.unwrap_or_default()))?;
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

    /// Sends an operation within `span` to one range, retrying at a higher timestamp if necessary. Returns the result
    /// and the timestamp of the lock acquired, if any.
    pub(super) async fn step_at(
        &mut self,
        target: &Target,
        span: &KeySpan,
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
                let done = self.try_step(target, span, call, &mut build).await;
                self.state.finish_write();
                done
            }
            Err(error) => Err(error),
        };
        let done = self.end_step(done).await;
        if done.is_err() && call.locks && self.state.is_active() && self.writes.seq() > before {
            // A delayed copy of the request may still acquire the lock. Ignore its write, and release it at the end.
            self.ignore(SeqRange { from: self.writes.seq(), to: self.writes.seq() });
            self.track_locks([span.start.clone()])?;
            self.count_bytes(span.start.as_bytes().len())?;
        }
        done
    }

    fn try_step<'a>(
        &'a mut self,
        target: &'a Target,
        span: &'a KeySpan,
        call: Call,
        build: &'a mut (dyn FnMut(&RangeDescriptor) -> Option<TxnOp> + Send),
    ) -> BoxFuture<'a, Result<(TxnOpResult, Option<Timestamp>), KvError>> {
        Box::pin(async move {
            if !call.keeps_snapshot {
                self.start_statement()?;
            }
            let seq = if call.writes { self.writes.next_write_seq() } else { self.writes.next_seq() };
            let (first, mut retries) = (&span.start, Retries::new(call.locks));
            loop {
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
                match sent {
                    Ok((reply, _)) => {
                        if matches!(reply.reply, Reply::Txn { locked: Some(_), .. }) {
                            self.router.start_heartbeat(&mut self.record, &header.meta);
                        }
                        return self.handle_reply(reply);
                    }
                    Err(failed) => {
                        // The request may have acquired a lock anyway. That lock has no effect unless a commit is sent.
                        if is_ambiguous(&failed) {
                            self.track_possible_lock(&header.meta, first);
                        }
                        retries.record_failure(self, failed, first)?;
                    }
                }
                retries.begin_next(self, || vec![span.clone()], call.deadline).await?;
            }
        })
    }

    /// Builds the header of an operation. Its first key, `first`, becomes the anchor if none has been chosen yet.
    pub(super) fn header(&mut self, first: &Key, seq: Seq, wait: Wait) -> Result<TxnHeader, KvError> {
        if self.statement.take_wants_poll() {
            self.start_clock_poll();
        }
        if self.record.meta().is_none() && self.timestamps.get().is_some() {
            // The step may have waited since it began, and a range creates no record for an old `anchored_at`.
            self.read_clock()?;
        }
        Ok(TxnHeader { recent_views: self.writes.recent_views(), ..self.first_read_header(first, seq, wait)? })
    }

    /// Like [`Self::header`], for the first read at a snapshot, if that takes no locks. It needs no clock
    /// poll, because its timestamp can move above an uncertain version without a refresh.
    pub(super) fn first_read_header(&mut self, first: &Key, seq: Seq, wait: Wait) -> Result<TxnHeader, KvError> {
        let Timestamps { started, read, write, limit } = self.timestamps()?;
        let meta = match self.record.meta() {
            Some(meta) => meta.clone(),
            None => {
                let now = self.last_reading()?;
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
            recent_views: Vec::new(),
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

/// Returns whether the request that failed may have acquired locks anyway.
const fn is_ambiguous(failed: &Failed) -> bool {
    matches!(failed, Failed::Kv(KvError::Ambiguous { .. }) | Failed::TooOld(_))
}

/// Returns whether a step that failed with `error` has written nothing and leaves its transaction usable, like a failed
/// statement in PostgreSQL after a rollback to the preceding savepoint.
pub(super) const fn leaves_usable(error: &KvError) -> bool {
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

pub(super) fn unexpected_reply() -> KvError {
    KvError::Unavailable { range: None, message: "unexpected reply type for a transaction".to_owned() }
}
