//! The loop that every request goes through: find the range, choose a replica, ask, and go on from its answer.
//!
//! One retry loop for all, so that what is kept and dropped is said in one place:
//!
//! | met | kept | then |
//! |---|---|---|
//! | another leader, no replica here | request id | the next replica at once; all asked: look the range up again unless they elect a leader, pause |
//! | keys belong to another range | request id | the answer's descriptors go into the cache, cut again |
//! | not sent | request id | breaker, next replica |
//! | no answer, `Ambiguous` | request id, and that it may have been done | breaker, next replica |
//! | overloaded | request id, replica | the pause it asks for |
//!
//! Reads of the past begin at the nearest replica; all others, and those that it refuses, at the one that is believed to lead.
//!
//! A command that may have been done once ends as `Ambiguous` unless a retry with the same id is answered.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    CLOSED_TIMESTAMP_LAG, Command, ConditionalOp, Key, RangeDescriptor, RangeError, RangeReply, RangeRequest, Reply,
    StoreId, Timestamp, TxnOp, TxnOpResult, TxnRejection, Write, WriteResult,
};
use futures::future::{Either, select};
use smallvec::SmallVec;

use crate::backoff::Backoff;
use crate::router::Shared;
use crate::{KvError, RetryReason, Router, SendError};

/// What a replica gets for its answer to travel, beyond the time in which it may work.
const TRAVEL: Duration = Duration::from_millis(250);
/// How long a store may take to answer that let another request go without an answer, and answered none since.
const SILENT_TIMEOUT: Duration = Duration::from_millis(250);
/// Silence lengthens the next attempt up to so many times the configured one.
const PATIENCE_FACTOR: u32 = 4;
/// How often a full queue is asked again before the caller is told.
const OVERLOADED_MAX: u32 = 5;

/// Where a request goes.
#[derive(Debug, Clone)]
pub(crate) enum Place {
    /// To the owner of a key.
    Of(Key),
    /// To the owner of the keys right below one.
    Below(Key),
}

/// Why a command was not answered, before the layer above has judged it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failed {
    /// The caller learns this.
    Kv(KvError),
    /// The read met a version above its timestamp.
    Uncertain(Timestamp),
    /// A transaction cannot do it as it stands.
    Refused(TxnRejection),
    /// It is so old that nobody knows whether it was done: no retry will tell.
    TooOld(String),
}

impl Failed {
    /// The version that a step of a transaction met above its snapshot: at or above it the step may pass.
    ///
    /// # Errors
    /// It met something else, and a later snapshot does not help.
    pub(crate) fn newer(self) -> Result<Timestamp, KvError> {
        match self {
            Self::Uncertain(existing) | Self::Refused(TxnRejection::WriteTooOld { existing, .. }) => Ok(existing),
            failed => Err(failed.into()),
        }
    }
}

impl From<KvError> for Failed {
    fn from(error: KvError) -> Self {
        Self::Kv(error)
    }
}

impl From<Failed> for KvError {
    fn from(failed: Failed) -> Self {
        match failed {
            Failed::Kv(error) => error,
            Failed::TooOld(why) => Self::Ambiguous { why },
            // Only reads at a gateway's timestamp are answered so, and their layer restarts them.
            Failed::Uncertain(at) => Self::FutureTimestamp { timestamp: at },
            Failed::Refused(TxnRejection::LockHeld(by) | TxnRejection::LockTimeout(by)) => Self::Locked(by),
            Failed::Refused(TxnRejection::AlreadyCommitted { at, succeeded: held }) => {
                Self::AlreadyCommitted { at, held }
            }
            Failed::Refused(TxnRejection::Aborted) => {
                Self::TxnAborted { why: TxnRejection::Aborted.to_string(), other: None }
            }
            Failed::Refused(refusal) => Self::RetryTxn {
                reason: match &refusal {
                    TxnRejection::RefreshFailed { .. } => RetryReason::RefreshFailed,
                    TxnRejection::Pushed { .. } => RetryReason::Pushed,
                    TxnRejection::IntentMissing { .. } => RetryReason::WriteLost,
                    _ => RetryReason::WriteTooOld,
                },
                why: refusal.to_string(),
                key: refusal.key().cloned(),
                other: refusal.other(),
            },
        }
    }
}

/// What to do with the range that was found.
pub(crate) enum Cut {
    /// Ask it this.
    Ask(Command),
    /// Nothing to ask: the caller is told this. If it rests on a cached descriptor, the descriptor is read afresh first.
    Refuse(KvError),
}

/// What an attempt's outcome means for the loop.
enum Next {
    Replica,
    Route,
    Pause(Duration),
    Fail(Failed),
}

/// The state of one request's loop.
struct Attempts {
    /// Stores asked since the last pause.
    asked: SmallVec<[StoreId; 4]>,
    /// Those of them that hold a replica which does not lead, and know no leader elsewhere: while they elect one, the range is where it
    /// was.
    electing: SmallVec<[StoreId; 4]>,
    backoff: Backoff,
    /// An earlier attempt may have been done.
    maybe_done: Option<String>,
    /// What the last attempt met, for the error at the end.
    last: Option<KvError>,
    /// Since when the range answers that it is unavailable.
    unavailable_since: Option<Duration>,
    silences: u32,
    overloads: u32,
    /// How long the last attempt could take, if the caller's deadline left it less than it would have had.
    cut_to: Option<Duration>,
}

impl Attempts {
    fn new(backoff: Backoff) -> Self {
        Self {
            asked: SmallVec::new(),
            electing: SmallVec::new(),
            backoff,
            maybe_done: None,
            last: None,
            unavailable_since: None,
            silences: 0,
            overloads: 0,
            cut_to: None,
        }
    }

    /// All may be asked again.
    fn rest(&mut self) {
        self.asked.clear();
        self.electing.clear();
    }

    /// The deadline passed.
    fn ended(self) -> KvError {
        match (self.maybe_done, self.last) {
            (Some(why), _) => KvError::Ambiguous { why },
            (None, Some(last)) => last,
            (None, None) => KvError::DeadlineExceeded { why: "it was not sent yet".to_owned() },
        }
    }

    /// A step of a transaction was refused. One that was sent before may have been done all the same: on a key it would have met its
    /// own lock first, but the gaps of a span are free for others' new keys.
    fn step_refused(&self, command: &Command, refusal: Failed) -> Next {
        match (&self.maybe_done, command) {
            (Some(why), Command::Txn { op: TxnOp::DeleteRange { .. }, .. }) => {
                Next::Fail(KvError::Ambiguous { why: why.clone() }.into())
            }
            _ => Next::Fail(refusal),
        }
    }

    /// The attempt's time was over, and nothing was done: the caller's is, too, or there is some for another attempt.
    fn out_of_time(&mut self, error: KvError) -> Next {
        if self.cut_to.is_some() {
            return self.refused(error);
        }
        self.last = Some(error);
        Next::Route
    }

    /// A definite refusal: only of this attempt, if an earlier one may have been done.
    fn refused(&self, error: KvError) -> Next {
        Next::Fail(Failed::Kv(match &self.maybe_done {
            Some(why) => KvError::Ambiguous { why: format!("{why}; a retry was refused: {error}") },
            None => error,
        }))
    }
}

/// Whether a write left something unchanged because of what it met, so that a later copy of it may change that. Of a range delete only
/// a part may have been asked again, if its range was cut meanwhile: what an earlier try removed in the rest would count as absent.
fn leaves_no_trace(command: &Command, reply: &Reply) -> bool {
    match (command, reply) {
        (_, Reply::Write(WriteResult::ConditionFailed { .. })) => true,
        (
            Command::Write { write: Write::ConditionalTxn(whole), .. },
            Reply::Write(WriteResult::ConditionalTxn { succeeded: Some(held), rows: Some(_) }),
        ) => !whole.branch(*held).iter().any(ConditionalOp::writes),
        (_, Reply::Txn { result: TxnOpResult::Deleted { .. }, .. }) => true,
        (_, Reply::Txn { result: TxnOpResult::Compared { swapped: false, .. }, .. }) => true,
        _ => false,
    }
}

/// Whether a command changes nothing, so that it does not matter whether it was done.
fn only_reads(command: &Command) -> bool {
    match command {
        Command::Read { .. } => true,
        Command::Txn { op, .. } => !op.locks(),
        _ => false,
    }
}

impl Router {
    /// Sends what `cut` makes of the range at `place`, until it is answered or `deadline` passes. Also names the range
    /// that answered.
    pub(crate) async fn send(
        &self,
        place: &Place,
        deadline: Duration,
        mut cut: impl FnMut(&RangeDescriptor) -> Cut,
    ) -> Result<(RangeReply, Arc<RangeDescriptor>), Failed> {
        let shared = &self.shared;
        let mut attempts = Attempts::new(self.backoff());
        let mut doubted = false;
        // The range as it was found wanting.
        let mut wanting: Option<Arc<RangeDescriptor>> = None;
        loop {
            let began = shared.clock.mono();
            if began >= deadline {
                return Err(attempts.ended().into());
            }
            let descriptor = match self.find_other(place, wanting.as_ref(), deadline).await {
                Ok(found) => {
                    wanting = None;
                    // A look-up may take as long as a pause: who did not lead before it may lead by now.
                    if shared.clock.mono().saturating_sub(began) >= shared.config.backoff_max {
                        let electing = std::mem::take(&mut attempts.electing);
                        attempts.asked.retain(|store| !electing.contains(store));
                    }
                    found
                }
                Err(error) => {
                    attempts.last.get_or_insert(error);
                    self.pause(attempts.backoff.pause(&shared.dice), deadline).await;
                    continue;
                }
            };
            let command = match cut(&descriptor) {
                Cut::Ask(command) => command,
                Cut::Refuse(error) if doubted => match attempts.refused(error) {
                    Next::Fail(failed) => return Err(failed),
                    _ => continue,
                },
                Cut::Refuse(_) => {
                    doubted = true;
                    wanting = Some(descriptor);
                    continue;
                }
            };
            let near = if attempts.asked.is_empty() { self.nearest(&descriptor, &command) } else { None };
            let chosen = near.or_else(|| shared.replicas.choose(&descriptor, &attempts.asked, shared.clock.mono()));
            let Some(store) = chosen else {
                // All were asked or do not answer: perhaps these are not its replicas any more.
                if !descriptor.is_quorum(|replica| attempts.electing.contains(&replica.store)) {
                    wanting = Some(Arc::clone(&descriptor));
                }
                attempts.rest();
                attempts.last.get_or_insert_with(|| KvError::Unavailable {
                    range: Some(descriptor.range),
                    why: "none of its replicas answers".to_owned(),
                });
                self.pause(attempts.backoff.pause(&shared.dice), deadline).await;
                continue;
            };
            let next = match self.attempt(store, &descriptor, command.clone(), deadline, &mut attempts).await {
                Ok(reply) => {
                    shared.replicas.answered(descriptor.range, store);
                    if command.historical_timestamp().is_none() {
                        shared.replicas.leads(descriptor.range, store);
                    }
                    // The attempt without an answer may still be on its way and find the value that it expects.
                    return match attempts.maybe_done {
                        Some(why) if leaves_no_trace(&command, &reply.reply) => Err(KvError::Ambiguous { why }.into()),
                        _ => Ok((reply, descriptor)),
                    };
                }
                Err(error) => self.digest(error, store, &descriptor, &command, &mut attempts),
            };
            match next {
                Next::Replica => attempts.asked.push(store),
                Next::Route => attempts.rest(),
                Next::Pause(time) => self.pause(shared.dice.jitter(time * 2), deadline).await,
                Next::Fail(failed) => return Err(failed),
            }
        }
    }

    /// The replica to ask first for what lies so far back that any of them may have closed it. One that has not, or that meets a
    /// lock, refuses as it refuses everything that is the leaseholder's.
    fn nearest(&self, descriptor: &RangeDescriptor, command: &Command) -> Option<StoreId> {
        let Shared { clock, replicas, transport, .. } = &*self.shared;
        let at = command.historical_timestamp()?;
        if at > clock.now().ok()?.minus(CLOSED_TIMESTAMP_LAG) {
            return None;
        }
        replicas.nearest(descriptor, clock.mono(), |store| transport.distance(store))
    }

    async fn attempt(
        &self,
        store: StoreId,
        descriptor: &RangeDescriptor,
        command: Command,
        deadline: Duration,
        attempts: &mut Attempts,
    ) -> Result<RangeReply, SendError> {
        let shared = &self.shared;
        let longest = match command {
            Command::Admin(_) => shared.config.admin_timeout,
            _ => shared.config.attempt_timeout * (1 << attempts.silences.min(2)).min(PATIENCE_FACTOR),
        };
        let longest = if shared.replicas.is_silent(store) { longest.min(SILENT_TIMEOUT) } else { longest };
        let left = deadline.saturating_sub(shared.clock.mono());
        // Of a caller's last moments some are for the answer's way back: it says whether anything was done.
        let (last, wait) = (left - (left / 8).min(TRAVEL), left.min(longest + TRAVEL));
        let timeout = longest.min(last);
        attempts.cut_to = (last < longest).then_some(wait);
        let request = RangeRequest { range: descriptor.range, timeout, command };
        let sent = shared.transport.send(store, request);
        let silence = shared.clock.sleep(wait);
        match select(sent, silence).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => Err(SendError::Lost(format!("{store} did not answer within {wait:?}"))),
        }
    }

    /// What an attempt's failure means.
    fn digest(
        &self,
        error: SendError,
        store: StoreId,
        descriptor: &RangeDescriptor,
        command: &Command,
        attempts: &mut Attempts,
    ) -> Next {
        let shared = &self.shared;
        let (range, mono) = (descriptor.range, shared.clock.mono());
        let error = match error {
            SendError::Range(error) => error,
            SendError::NotSent(why) => {
                shared.replicas.silent(range, store, mono);
                attempts.last = Some(KvError::Unavailable { range: Some(range), why });
                return Next::Replica;
            }
            SendError::Lost(why) => {
                // Whoever could wait for a moment only has learnt nothing of the store: its answer may be on the way.
                if attempts.cut_to.is_none_or(|wait| wait >= 4 * TRAVEL) {
                    shared.replicas.fell_silent(store, mono);
                    shared.replicas.silent(range, store, mono);
                }
                attempts.silences += 1;
                attempts.last = Some(KvError::Unavailable { range: Some(range), why: why.clone() });
                if !only_reads(command) {
                    attempts.maybe_done = Some(why);
                }
                return Next::Replica;
            }
        };
        shared.replicas.answered(range, store);
        let unavailable = KvError::Unavailable { range: Some(range), why: error.to_string() };
        if !matches!(error, RangeError::RangeUnavailable { .. }) {
            attempts.unavailable_since = None;
        }
        match error {
            RangeError::NotLeaseholder { leader, term, .. } => {
                shared.replicas.hinted(range, store, leader, term);
                if leader.is_none_or(|leader| descriptor.on_store(leader).is_some()) {
                    attempts.electing.push(store);
                }
                attempts.last = Some(unavailable);
                Next::Replica
            }
            RangeError::RangeNotFound { .. } => {
                shared.cache.evict(descriptor);
                attempts.last = Some(unavailable);
                Next::Replica
            }
            RangeError::StoreNotServing { .. } => {
                attempts.last = Some(unavailable);
                Next::Replica
            }
            RangeError::RangeUnavailable { .. } => {
                let since = *attempts.unavailable_since.get_or_insert(mono);
                if mono.saturating_sub(since) >= shared.config.patience {
                    return attempts.refused(unavailable);
                }
                attempts.last = Some(unavailable);
                Next::Replica
            }
            RangeError::RangeMismatch { known, .. } => {
                known.into_iter().for_each(|known| drop(shared.cache.insert(known)));
                let learnt = shared.cache.knows_newer(&descriptor.span.start, descriptor.generation);
                shared.cache.evict(descriptor);
                attempts.last = Some(unavailable);
                if learnt { Next::Route } else { Next::Replica }
            }
            RangeError::Overloaded { queue, retry_after } => {
                attempts.overloads += 1;
                let overloaded = KvError::Overloaded { queue, retry_after };
                if attempts.overloads >= OVERLOADED_MAX {
                    return attempts.refused(overloaded);
                }
                attempts.last = Some(overloaded);
                Next::Pause(retry_after)
            }
            RangeError::Ambiguous { reason: why } => {
                attempts.last = Some(unavailable);
                if !only_reads(command) {
                    attempts.maybe_done = Some(why);
                }
                Next::Replica
            }
            RangeError::DeadlineExceeded { .. } => {
                let why = format!("{range} could not begin it in time");
                attempts.out_of_time(KvError::DeadlineExceeded { why })
            }
            error @ RangeError::TooOld { .. } => Next::Fail(Failed::TooOld(error.to_string())),
            RangeError::Uncertain { existing, .. } => attempts.step_refused(command, Failed::Uncertain(existing)),
            RangeError::GenerationMismatch { current } => {
                shared.cache.evict(descriptor);
                shared.cache.insert((*current).clone());
                // The admin layer looks at the present descriptor itself, and knows what a repeat leaves behind.
                Next::Fail(KvError::GenerationMismatch { current }.into())
            }
            RangeError::Txn(TxnRejection::LockTimeout(by)) => attempts.out_of_time(KvError::Locked(by)),
            RangeError::Txn(refusal) => attempts.step_refused(command, Failed::Refused(refusal)),
            RangeError::DiskFull { store } => attempts.refused(KvError::DiskFull { store }),
            RangeError::FutureTimestamp { timestamp } => attempts.refused(KvError::FutureTimestamp { timestamp }),
            RangeError::BelowGcThreshold { timestamp, threshold } => {
                attempts.refused(KvError::BelowGcThreshold { timestamp, threshold })
            }
            RangeError::Diverged { range } => attempts.refused(KvError::Diverged { range }),
            RangeError::Invalid { message: what } => attempts.refused(KvError::Invalid { what }),
        }
    }

    /// Waits, not beyond the deadline.
    pub(crate) async fn pause(&self, time: Duration, deadline: Duration) {
        let left = deadline.saturating_sub(self.shared.clock.mono());
        self.shared.clock.sleep(time.min(left)).await;
    }

    /// The pauses of one request.
    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(self.shared.config.backoff_min, self.shared.config.backoff_max)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{
        Isolation, KeySpan, LockedBy, Priority, RequestId, Seq, Strength, TxnHeader, TxnId, TxnMeta, Wait,
    };

    use super::*;

    fn step(op: TxnOp) -> Command {
        let (id, at) = (RequestId::new(1, 1, 1), Timestamp::from_wall(1));
        let meta = TxnMeta {
            id: TxnId::from(id),
            anchor: Key::MIN,
            anchored: at,
            min_ts: at,
            isolation: Isolation::Serializable,
            priority: Priority::Normal,
            commit_id: id,
        };
        let header = TxnHeader { wait: Wait::Error, ..TxnHeader::new(meta, at, Seq(2)) };
        Command::Txn { header: Box::new(header), op }
    }

    #[test]
    fn a_range_delete_that_may_have_been_done_is_not_said_to_be_refused() {
        let by = LockedBy { key: Key::MIN, holder: TxnId::from(RequestId::new(1, 1, 2)) };
        let refused = || Failed::Refused(TxnRejection::LockHeld(by.clone()));
        let of_span = step(TxnOp::DeleteRange { span: KeySpan::ALL, keys_max: 9 });
        let of_key = step(TxnOp::Get { key: Key::MIN, lock: Some(Strength::Exclusive) });
        let mut attempts = Attempts::new(Backoff::new(Duration::ZERO, Duration::ZERO));
        let is_definite = |next: Next| matches!(next, Next::Fail(Failed::Refused(_)));
        assert!(is_definite(attempts.step_refused(&of_span, refused())));
        attempts.maybe_done = Some("no answer".to_owned());
        assert!(is_definite(attempts.step_refused(&of_key, refused())));
        assert!(matches!(
            attempts.step_refused(&of_span, refused()),
            Next::Fail(Failed::Kv(KvError::Ambiguous { .. }))
        ));
    }

    #[test]
    fn a_late_copy_may_change_what_the_answered_one_left() {
        let compare = step(TxnOp::CompareAndSet { key: Key::MIN, expected: None, new: None });
        let refused = Reply::Txn { result: TxnOpResult::Compared { swapped: false, actual: None }, locked: None };
        assert!(leaves_no_trace(&compare, &refused));
        let delete = step(TxnOp::DeleteRange { span: KeySpan::ALL, keys_max: 9 });
        let deleted = Reply::Txn { result: TxnOpResult::Deleted { keys: Vec::new(), resume: None }, locked: None };
        assert!(leaves_no_trace(&delete, &deleted), "the rest of the span may have been another range's by then");
    }
}
