//! The retry loop that every request goes through: look up the range, choose a replica, send, and handle the response.
//!
//! All retries keep the request id. Failures are handled as follows:
//!
//! | failure | reaction |
//! |---|---|
//! | not the leaseholder, range not found | try the next replica at once |
//! | all replicas tried | back off; look the range up again, in the background if a quorum reported an election |
//! | keys belong to another range | cache the descriptors in the response and rebuild the command |
//! | not sent | open the breaker; search for a relay; try the next replica |
//! | no response | the same, and note that a write may have been applied |
//! | the store loses its support | the transport ends the attempt as unanswered, and later ones as not sent |
//! | `Ambiguous` | note that a write may have been applied; try the next replica |
//! | timed out before it could start | try the same replica, from the second time on with twice the timeout |
//! | overloaded | wait as long as the response suggests; try the same replica |
//! | this node is cut off from the range's quorum | fail before the deadline (see `cut_off`) |
//!
//! A sufficiently old historical read goes to the nearest replica first, and other reads to a near holder of a read
//! lease (see `holders`). All other requests, and the reads that those replicas reject, start at the cached leader.
//!
//! No replica can use up a short deadline by not responding: it gets at most half of the remaining time. A replica
//! that then reports a timeout is alive, and gets the rest, so a request that waits for a lock can use all of its time.
//!
//! On a slow link, a retry would only queue behind the attempt that it replaces. An attempt's timeout therefore
//! restarts whenever the transport reports [`AttemptProgress`], up to the deadline.
//!
//! An overloaded store is late with its responses, including those that report a timeout. Repeating its attempts would
//! only add to its load, so the router keeps waiting while the store is live, and lengthens the attempts that follow.
//!
//! Once an attempt may have been applied, the command fails as `Ambiguous` unless a retry yields a definite result. A
//! transaction's read that waits for a lock until shortly before its deadline always fails as `Locked`.

mod kind;
mod result;

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    CLOSED_TIMESTAMP_LAG, Command, Key, LockedBy, Origin, RangeDescriptor, RangeError, RangeReply, RangeRequest, Reply,
    ScanResult, StoreId, Term, Timestamp, TxnRejection, rounded,
};
use futures::future::{BoxFuture, Either, select};
use smallvec::SmallVec;

use self::kind::{CommandKind, Operation};
use super::relay::Route;
use crate::backoff::Backoff;
use crate::router::Shared;
use crate::trace::{self, Attempt};
use crate::{AttemptProgress, KvError, RetryReason, Router, SendError, SharedSpan};

/// Network time allowed for a response, on top of the timeout that the replica is given for execution.
const RESPONSE_SLACK: Duration = Duration::from_millis(250);
/// A missing response counts against a store only if it had this much network time. Otherwise it may be on its way.
const CONCLUSIVE_SLACK: Duration = Duration::from_millis(100);
/// The remaining time is not divided between two attempts if each would get less than this, plus four round trips.
const SHARE_MIN: Duration = Duration::from_millis(40);
/// How often a waiting attempt checks whether this node has been cut off, if that may end it soon, and otherwise.
const CUT_OFF_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an attempt waits beyond its time limit for a store that is live, and how often it checks that.
const LATENESS_MAX: Duration = Duration::from_secs(10);
const LIVE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long an election explains that a range has no leader, if the request has twice as much time.
const ELECTION_WAIT: Duration = Duration::from_secs(3);
/// The attempt timeout for a store that is marked unresponsive.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_millis(250);
/// How often unanswered attempts double the attempt timeout, and how often attempts that could not start in time do.
const UNANSWERED_DOUBLINGS: u32 = 2;
const EXPIRED_DOUBLINGS: u32 = 3;
/// The mean delay before an admin command is repeated after `NotReady`.
pub(crate) const NOT_READY_PAUSE: Duration = Duration::from_millis(200);
/// Number of `Overloaded` or `NotReady` responses that are retried before the error is returned to the caller.
pub(crate) const OVERLOAD_RETRIES: u32 = 4;

/// Identifies the range that a request is routed to.
#[derive(Debug, Clone)]
pub(crate) enum Target {
    /// The range that contains this key.
    Key(Key),
    /// The range that contains the keys just below this key. Reverse scans start there.
    Before(Key),
}

/// The error of [`Router::send`]. Failures that the calling layer may be able to handle have their own variants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failed {
    /// An error to return to the caller as it is.
    Kv(KvError),
    /// The read found a version at this timestamp, within its uncertainty interval.
    Uncertain(Timestamp),
    /// The range rejected a transactional operation.
    Rejected(TxnRejection),
    /// The request id is too old to deduplicate. The outcome is unknown, and no retry can determine it.
    TooOld(String),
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
            Failed::TooOld(message) => Self::Ambiguous { message },
            // Only reads at a gateway timestamp can be uncertain, and their callers normally restart them.
            Failed::Uncertain(at) => Self::FutureTimestamp { timestamp: at },
            Failed::Rejected(TxnRejection::LockHeld(by) | TxnRejection::LockTimeout(by)) => Self::Locked(by),
            Failed::Rejected(TxnRejection::Deadlock(by)) => Self::Deadlock(by),
            Failed::Rejected(TxnRejection::AlreadyCommitted { at, succeeded }) => {
                Self::AlreadyCommitted { at, succeeded }
            }
            Failed::Rejected(TxnRejection::Aborted) => {
                Self::TxnAborted { message: TxnRejection::Aborted.to_string(), other: None, cause: None }
            }
            Failed::Rejected(rejection) => Self::RetryTxn {
                reason: match &rejection {
                    TxnRejection::RefreshFailed { .. } => RetryReason::RefreshFailed,
                    TxnRejection::Pushed { .. } => RetryReason::Pushed,
                    TxnRejection::LocksLost => RetryReason::LocksLost,
                    _ => RetryReason::WriteTooOld,
                },
                message: rejection.to_string(),
                key: rejection.key().cloned(),
                other: rejection.other(),
            },
        }
    }
}

/// The result of the `build` callback of [`Router::send`], which is given the descriptor of the range to send to.
pub(crate) enum Action {
    /// Send this command to the range.
    Send(Command),
    /// Fail with this error. The descriptor may be stale, so `send` first retries with a fresh lookup.
    Reject(KvError),
}

/// The retry loop's next step after a failed attempt.
enum Next {
    /// Try another replica of the range.
    Replica,
    /// Look up the range again and start a new round, in which all replicas may be tried.
    Route,
    /// Wait at least this long, then try the same replica.
    Pause(Duration),
    /// Return this error.
    Fail(Failed),
}

/// What determined the time limit of an attempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Limit {
    /// The configured attempt timeout.
    #[default]
    Configured,
    /// Half of the time until the caller's deadline.
    Half,
    /// The caller's deadline.
    Deadline,
}

/// How an attempt was sent.
#[derive(Debug, Clone, Copy, Default)]
struct Sent {
    limit: Limit,
    /// Whether the attempt waited long enough for a missing response to count against the store.
    conclusive: bool,
    relayed: bool,
}

/// The replica that an attempt goes to.
#[derive(Clone, Copy)]
struct Choice {
    store: StoreId,
    /// Whether the holder of a read lease could serve the command.
    suits_holder: bool,
    /// Whether `store` was chosen as such a holder.
    is_holder: bool,
    /// The cached leader at the time of the choice.
    leader: Option<StoreId>,
}

/// An attempt that has been passed to the transport.
struct InFlight {
    choice: Choice,
    command: CommandKind,
    response: BoxFuture<'static, Result<RangeReply, SendError>>,
    progress: AttemptProgress,
    span: Option<SharedSpan>,
    /// The monotonic time at which it was sent.
    started: Duration,
    /// The replica's timeout, and how long to wait for the response.
    timeout: Duration,
    wait: Duration,
}

/// The retry state of one request.
struct Attempts {
    /// The monotonic time at which the lookup for the current attempt began.
    began: Duration,
    /// A descriptor that may be stale and must be looked up again.
    suspect: Option<Arc<RangeDescriptor>>,
    /// Whether `build` has rejected a descriptor. Its next rejection is final.
    was_rejected: bool,
    /// Whether the request may still go to the holder of a read lease.
    tries_holder: bool,
    /// The monotonic time at which this node first appeared to be cut off from the range.
    cut_off_since: Option<Duration>,
    /// The stores tried in the current round.
    tried: SmallVec<StoreId, 4>,
    /// The tried stores that responded `NotLeaseholder` without naming a leader outside the descriptor. If they form a
    /// quorum, the range is probably electing a leader, and the request does not wait for another lookup.
    electing: SmallVec<StoreId, 4>,
    /// The monotonic time at which such a quorum was first seen.
    electing_since: Option<Duration>,
    /// The highest term that a `NotLeaseholder` response has reported.
    term: Option<Term>,
    backoff: Backoff,
    /// Set, with the reason, if an earlier attempt may have been applied.
    maybe_applied: Option<String>,
    /// The error of the last attempt, which is returned if the deadline passes.
    last: Option<KvError>,
    /// The store whose attempt has failed with `last`.
    last_store: Option<StoreId>,
    /// The last lock for which a transaction's read has waited.
    last_blocker: Option<LockedBy>,
    /// The lock for which a transaction's read was still waiting shortly before the deadline. It is reported instead of
    /// a lost response or a leader change, so that the transaction stays usable and can go on waiting. The coordinator
    /// allows for a lock that such a read acquires later.
    blocked_by: Option<LockedBy>,
    /// The start of the current run of `RangeUnavailable` responses.
    unavailable_since: Option<Duration>,
    /// The number of attempts that got no response.
    unanswered: u32,
    /// The number of attempts that the leaseholder could not start in time.
    expired: u32,
    /// The number of further `Overloaded` responses that are retried.
    overload_retries: u32,
    /// The store that responded to the last attempt, if one did.
    responded: Option<StoreId>,
    /// How the last attempt was sent.
    sent: Sent,
}

impl Attempts {
    fn new(backoff: Backoff, overload_retries: u32) -> Self {
        Self {
            began: Duration::ZERO,
            suspect: None,
            was_rejected: false,
            tries_holder: true,
            cut_off_since: None,
            tried: SmallVec::new(),
            electing: SmallVec::new(),
            electing_since: None,
            term: None,
            backoff,
            maybe_applied: None,
            last: None,
            last_store: None,
            last_blocker: None,
            blocked_by: None,
            unavailable_since: None,
            unanswered: 0,
            expired: 0,
            overload_retries,
            responded: None,
            sent: Sent::default(),
        }
    }

    /// Starts a new round, in which all replicas may be tried again.
    fn new_round(&mut self) {
        self.tried.clear();
        self.electing.clear();
    }

    /// Returns the factor by which expired attempts lengthen the next one. Each retry starts at the end of the range's
    /// queues, so with a fixed timeout it might never finish. The first expiry does not count, because that is also how
    /// a leader responds that is about to be replaced.
    fn expiry_factor(&self) -> u32 {
        1 << self.expired.saturating_sub(1).min(EXPIRED_DOUBLINGS)
    }

    /// Returns the error to report when the deadline has passed.
    fn deadline_error(&mut self) -> KvError {
        if let Some(by) = self.blocked_by.take() {
            return KvError::Locked(by);
        }
        match (self.maybe_applied.take(), self.last.take()) {
            (Some(message), _) => KvError::Ambiguous { message },
            (None, Some(last)) => last,
            (None, None) => KvError::DeadlineExceeded { message: "the request was never sent".to_owned() },
        }
    }

    /// Handles the rejection of a transactional operation after a possibly applied attempt.
    ///
    /// For a single key, the rejection is definite: had the earlier attempt been applied, this one would have found the
    /// transaction's own lock first. A `DeleteRange` stays ambiguous, because other transactions can insert keys
    /// between the keys that it locked. So does a one-phase commit, because a deposed leader may have rejected it.
    /// `Pushed` is an exception: the coordinator does not conclude from it that no copy of the commit is applied.
    fn reject_txn_op(&self, command: CommandKind, rejection: Failed) -> Next {
        let is_pushed = matches!(rejection, Failed::Rejected(TxnRejection::Pushed { .. }));
        match (&self.maybe_applied, command.operation) {
            (_, Operation::OnePhaseCommit) if is_pushed => Next::Fail(rejection),
            (Some(message), Operation::TxnDeleteRange | Operation::OnePhaseCommit) => {
                Next::Fail(KvError::Ambiguous { message: message.clone() }.into())
            }
            _ => Next::Fail(rejection),
        }
    }

    /// Handles an attempt that timed out at the range without effect: fails if the caller's deadline caused the
    /// timeout, and retries otherwise.
    fn out_of_time(&mut self, error: KvError) -> Next {
        if self.sent.limit == Limit::Deadline {
            return match self.blocked_by.take() {
                Some(by) => Next::Fail(KvError::Locked(by).into()),
                None => self.reject(error),
            };
        }
        self.last = Some(error);
        Next::Route
    }

    /// Records that the last attempt of `command` may have been applied, for the reason in `message`.
    fn record_unknown_result(&mut self, command: CommandKind, message: String) {
        if !command.only_reads {
            self.maybe_applied = Some(message);
        }
    }

    /// Retries after `pause` because a replica is busy. A retry that `is_counted` fails with `error` if none is left.
    fn pause_for(&mut self, error: KvError, pause: Duration, is_counted: bool) -> Next {
        if is_counted && self.overload_retries == 0 {
            return self.reject(error);
        }
        self.overload_retries -= u32::from(is_counted);
        self.last = Some(error);
        Next::Pause(pause)
    }

    /// Fails the request with `error`, or as ambiguous if an earlier attempt may have been applied.
    fn reject(&self, error: KvError) -> Next {
        Next::Fail(Failed::Kv(match &self.maybe_applied {
            Some(message) => KvError::Ambiguous { message: format!("{message}; a retry was rejected: {error}") },
            None => error,
        }))
    }
}

impl Router {
    /// Sends a command to the range at `target`, retrying until there is a definite result or `deadline` passes.
    /// Returns the reply and the descriptor that was used.
    ///
    /// `build` creates the command for the range's current descriptor. It is called again for every attempt.
    pub(crate) async fn send(
        &self,
        target: &Target,
        deadline: Duration,
        mut build: impl FnMut(&RangeDescriptor) -> Action + Send,
    ) -> Result<(RangeReply, Arc<RangeDescriptor>), Failed> {
        let overload_retries = if self.outwaits_overload { u32::MAX } else { OVERLOAD_RETRIES };
        self.send_with(target, deadline, overload_retries, &mut build).await
    }

    /// Sends a command like [`Self::send`], but retries only `overload_retries` responses that say `Overloaded`.
    pub(crate) fn send_with<'a>(
        &'a self,
        target: &'a Target,
        deadline: Duration,
        overload_retries: u32,
        build: &'a mut (dyn FnMut(&RangeDescriptor) -> Action + Send),
    ) -> BoxFuture<'a, Result<(RangeReply, Arc<RangeDescriptor>), Failed>> {
        crate::pin_in_place(move || async move {
            let shared = &self.shared;
            let mut attempts = Attempts::new(self.backoff(), overload_retries);
            loop {
                attempts.began = shared.clock.mono();
                if attempts.began >= deadline {
                    return Err(attempts.deadline_error().into());
                }
                // The rare steps are boxed, so that they do not enlarge the future of every request.
                let (descriptor, mono) = match self.find_cached(target).filter(|_| attempts.suspect.is_none()) {
                    Some(cached) => (cached, attempts.began),
                    None => match Box::pin(self.look_up(target, deadline, &mut attempts)).await? {
                        Some(found) => (found, shared.clock.mono()),
                        None => continue,
                    },
                };
                let attempt = match build(&descriptor) {
                    // The lookup has taken the remaining time. A write that is sent now could only become ambiguous.
                    Action::Send(_) if mono >= deadline => return Err(attempts.deadline_error().into()),
                    Action::Send(command) => self.start_attempt(command, &descriptor, mono, deadline, &mut attempts),
                    Action::Reject(error) if attempts.was_rejected => match attempts.reject(error) {
                        Next::Fail(failed) => return Err(failed),
                        _ => continue,
                    },
                    Action::Reject(_) => {
                        attempts.was_rejected = true;
                        attempts.suspect = Some(descriptor);
                        continue;
                    }
                };
                let Some(mut attempt) = attempt else {
                    Box::pin(self.end_round(&descriptor, deadline, &mut attempts)).await?;
                    continue;
                };
                let (choice, command) = (attempt.choice, attempt.command);
                let next = match self.await_response(&mut attempt, &descriptor, deadline, &mut attempts).await {
                    Ok(reply) => {
                        self.record_success(choice, &descriptor, command);
                        // An unanswered attempt may still be in flight and find its condition satisfied.
                        return match attempts.maybe_applied {
                            Some(message) if command.duplicate_may_contradict(&reply.reply) => {
                                Err(KvError::Ambiguous { message }.into())
                            }
                            _ => Ok((reply, descriptor)),
                        };
                    }
                    Err(error) => {
                        self.record_lock_wait(&error, command, deadline, &mut attempts);
                        self.handle_failure(error, choice, &descriptor, command, &mut attempts)
                    }
                };
                drop(attempt);
                match next {
                    Next::Replica => attempts.tried.push(choice.store),
                    Next::Route => attempts.new_round(),
                    Next::Pause(time) => self.pause(shared.rng.jitter(time * 2), deadline).await,
                    Next::Fail(failed) => return Err(failed),
                }
            }
        })
    }

    /// Returns the descriptor for the next attempt, or `None` after a failed lookup and a backoff. Fails if this node
    /// is cut off.
    async fn look_up(
        &self,
        target: &Target,
        deadline: Duration,
        attempts: &mut Attempts,
    ) -> Result<Option<Arc<RangeDescriptor>>, KvError> {
        let shared = &self.shared;
        let found = match attempts.suspect.take_if(|_| !attempts.was_rejected) {
            Some(suspect) => Ok(self.find_again(target, suspect, deadline).await),
            None => self.find_unless_suspect(target, attempts.suspect.as_ref(), deadline).await,
        };
        match found {
            Ok(found) => {
                attempts.suspect = None;
                // A slow lookup acts like a backoff: a replica that was not the leader before it may be now.
                if shared.clock.mono().saturating_sub(attempts.began) >= shared.config.backoff_max {
                    let electing = std::mem::take(&mut attempts.electing);
                    attempts.tried.retain(|store| !electing.contains(store));
                }
                Ok(Some(found))
            }
            Err(error) => {
                let unreachable = matches!(error, KvError::Unavailable { range: Some(_), .. });
                attempts.last.get_or_insert(error);
                self.pause(attempts.backoff.next_delay(&shared.rng), deadline).await;
                if unreachable && self.is_cut_off() {
                    return Err(attempts.deadline_error());
                }
                Ok(None)
            }
        }
    }

    /// Chooses the replica for the next attempt, and adapts `command` to it. Returns `None` if none is left to try.
    fn choose_replica(
        &self,
        descriptor: &RangeDescriptor,
        command: &mut Command,
        mono: Duration,
        attempts: &Attempts,
    ) -> Option<Choice> {
        let replicas = &self.shared.replicas;
        let leader = replicas.leader(descriptor.range);
        let near = if attempts.tried.is_empty() { self.nearest(descriptor, command, leader) } else { None };
        let suits_holder = self.prepare_for_holder(descriptor, command);
        let seeks_holder = suits_holder && attempts.tries_holder && near.is_none();
        let holder = if seeks_holder { self.near_holder(descriptor, &attempts.tried) } else { None };
        let store = near.or(holder).or_else(|| replicas.choose(descriptor, &attempts.tried, mono))?;
        Some(Choice { store, suits_holder, is_holder: holder.is_some(), leader })
    }

    /// Backs off after all replicas have been tried. Fails if this node is cut off from the range's quorum.
    async fn end_round(
        &self,
        descriptor: &Arc<RangeDescriptor>,
        deadline: Duration,
        attempts: &mut Attempts,
    ) -> Result<(), KvError> {
        // Unless an election explains the failures, the replicas may have moved. If it seems to last, a quorum of an
        // old descriptor may be cut off from the current leader. The request does not wait for that lookup.
        if descriptor.is_quorum(|replica| attempts.electing.contains(&replica.store)) {
            let since = *attempts.electing_since.get_or_insert(attempts.began);
            if attempts.began >= since + ELECTION_WAIT.min(deadline.saturating_sub(since) / 2) {
                self.find_again_in_background(Arc::clone(descriptor));
            }
        } else {
            attempts.suspect = Some(Arc::clone(descriptor));
        }
        // A store that its breaker has excluded may have become reachable through another node.
        let stores = descriptor.replicas.iter().map(|replica| replica.store);
        stores.filter(|store| !attempts.tried.contains(store)).for_each(|store| self.search_route(store));
        attempts.new_round();
        attempts.last.get_or_insert_with(|| KvError::Unavailable {
            range: Some(descriptor.range),
            message: "no replica of the range responds".to_owned(),
        });
        self.pause(attempts.backoff.next_delay(&self.shared.rng), deadline).await;
        if self.has_lost_quorum(descriptor) || self.is_cut_off_from(descriptor) {
            // The request does not wait for a lookup, which probably cannot succeed either.
            if let Some(suspect) = attempts.suspect.take() {
                self.find_again_in_background(suspect);
            }
            if !self.waits_for_relay(*attempts.cut_off_since.get_or_insert(attempts.began)) {
                return Err(attempts.deadline_error());
            }
        }
        Ok(())
    }

    /// Returns the nearest replica if `command` reads at a timestamp old enough to be closed on followers. A follower
    /// that has not closed the timestamp, or that finds an intent, responds with `NotLeaseholder`.
    ///
    /// Also returns it if the leader is unknown, because a wrong guess in another datacenter would cost more.
    fn nearest(&self, descriptor: &RangeDescriptor, command: &Command, leader: Option<StoreId>) -> Option<StoreId> {
        let Shared { clock, replicas, transport, .. } = &*self.shared;
        let is_closed = |at| clock.now().is_ok_and(|now| at <= now.minus(CLOSED_TIMESTAMP_LAG));
        let seeks_leader = || leader.is_none() && self.may_be_remote(descriptor, None);
        if !command.historical_timestamp().is_some_and(is_closed) && !seeks_leader() {
            return None;
        }
        replicas.nearest(descriptor, clock.mono(), |store| transport.distance(store))
    }

    /// Sends `command` to the next replica, at the monotonic time `started`. Returns `None` if none is left to try.
    fn start_attempt(
        &self,
        mut command: Command,
        descriptor: &RangeDescriptor,
        started: Duration,
        deadline: Duration,
        attempts: &mut Attempts,
    ) -> Option<InFlight> {
        let (shared, choice) = (&self.shared, self.choose_replica(descriptor, &mut command, started, attempts)?);
        let (store, route, kind) = (choice.store, shared.routes.get(choice.store), CommandKind::of(&command));
        let (left, delay) = (deadline.saturating_sub(started), shared.replicas.delay(store, started));
        let (limit, timeout, wait) = self.time_limits(store, route, &command, left, delay, attempts);
        let conclusive = wait - timeout >= CONCLUSIVE_SLACK + delay;
        attempts.sent = Sent { limit, conclusive, relayed: route.is_some() };
        let span = trace::begin_attempt(descriptor.range, store, &command);
        let origin = Origin { trace: span.as_ref().map(|span| span.context()), ..self.origin };
        let request = RangeRequest { range: descriptor.range, timeout, origin, command };
        let is_local = store == self.gateway_id().store();
        let progress = if is_local { AttemptProgress::LOCAL } else { AttemptProgress::default() };
        let response = self.dispatch(store, route, request, progress.clone());
        Some(InFlight { choice, command: kind, response, progress, span, started, timeout, wait })
    }

    /// Waits for the response to `attempt` within its time limits.
    async fn await_response(
        &self,
        attempt: &mut InFlight,
        descriptor: &RangeDescriptor,
        deadline: Duration,
        attempts: &mut Attempts,
    ) -> Result<RangeReply, SendError> {
        let (shared, store, started, wait) = (&self.shared, attempt.choice.store, attempt.started, attempt.wait);
        let (mut mono, mut ends_at) = (started, started + wait);
        // A historical read may be served without a quorum.
        let checks_quorum = self.fails_when_cut_off && !attempt.command.is_historical;
        let may_be_late = !attempts.sent.relayed && attempts.sent.limit != Limit::Half;
        let response = loop {
            let may_end_soon = checks_quorum || shared.clock.unusable_for().is_some();
            let check_at = mono + if may_end_soon { CUT_OFF_CHECK_INTERVAL } else { CLOCK_CHECK_INTERVAL };
            let timer = shared.clock.sleep_until(check_at.min(ends_at));
            if let Either::Left((response, _)) = select(&mut attempt.response, timer).await {
                break response;
            }
            if (checks_quorum && self.has_lost_quorum(descriptor))
                || (self.has_lost_clock() && self.is_cut_off_from(descriptor))
            {
                attempts.sent.conclusive = false;
                let range = descriptor.range;
                break Err(SendError::Lost(format!("this node cannot reach a quorum of the replicas of {range}")));
            }
            mono = shared.clock.mono();
            if mono < ends_at {
                continue;
            }
            // The replica's timeout begins when the request arrives, so the whole wait follows the transfer.
            let is_late = || may_be_late && mono < deadline.min(started + wait + LATENESS_MAX);
            let next_check = || (is_late() && shared.transport.is_live(store)).then_some(mono + LIVE_CHECK_INTERVAL);
            let transfer_ends = attempt.progress.until().map(|until| until + wait).filter(|expires| *expires > mono);
            let Some(expires) = transfer_ends.or_else(next_check) else {
                // Missing the caller's deadline does not show that a live store has failed. A probe measures its delay.
                attempts.sent.conclusive &= !(may_be_late && mono >= deadline && shared.transport.is_live(store));
                break Err(SendError::Lost(format!("{store} did not respond within {:?}", rounded(wait))));
            };
            if mono >= deadline {
                // The link is slow, which must not shorten the timeouts of other requests to the store.
                attempts.sent.conclusive = false;
                break Err(SendError::Lost(format!("a slow transfer to or from {store} outlasted the timeout")));
            }
            ends_at = expires.min(deadline);
        };
        attempts.responded = matches!(response, Err(SendError::Range(_))).then_some(store);
        let duration = shared.clock.mono().saturating_sub(started);
        if may_be_late && duration >= shared.config.attempt_timeout && attempt.command.operation != Operation::Admin {
            self.record_slow_attempt(store, &response, (attempt.timeout, duration));
        }
        if response.is_ok() {
            self.record_served(store, descriptor, duration);
        }
        trace::times::record_attempt((started, started + duration), &response, || shared.transport.round_trip(store));
        let span = attempt.span.take();
        trace::record_attempt(Attempt { range: descriptor.range, store, duration }, span, response.as_ref().err());
        response.iter().for_each(|reply| trace::record_reply(&reply.reply));
        response
    }

    /// Lengthens the attempts of all requests to a live store that could not finish one within its `timeout`. They stay
    /// longer while its successful attempts are slow too.
    fn record_slow_attempt(
        &self,
        store: StoreId,
        response: &Result<RangeReply, SendError>,
        (timeout, duration): (Duration, Duration),
    ) {
        let Shared { replicas, clock, transport, .. } = &*self.shared;
        let delay = match response {
            Err(SendError::Range(RangeError::Ambiguous { .. } | RangeError::DeadlineExceeded { .. })) => {
                if duration < timeout { Duration::ZERO } else { (timeout / 2).max(duration - timeout) }
            }
            Ok(_) => replicas.delay(store, clock.mono()),
            Err(_) => Duration::ZERO,
        };
        if !delay.is_zero() && transport.is_live(store) {
            replicas.record_delay(store, delay, clock.mono());
        }
    }

    /// Returns the time limits of an attempt with `left` until the deadline: what determined them, the replica's
    /// timeout, and how long to wait for the response. The difference between the two lets the replica report whether
    /// anything was applied. `delay` is that of a slow store.
    fn time_limits(
        &self,
        store: StoreId,
        route: Option<Route>,
        command: &Command,
        left: Duration,
        delay: Duration,
        attempts: &Attempts,
    ) -> (Limit, Duration, Duration) {
        let Shared { config, replicas, transport, .. } = &*self.shared;
        let factor = attempts.expiry_factor().max(1 << attempts.unanswered.min(UNANSWERED_DOUBLINGS));
        let timeout = match command {
            _ if replicas.is_unresponsive(store) => UNRESPONSIVE_TIMEOUT,
            Command::Admin(_) => config.admin_timeout,
            _ => config.attempt_timeout * factor + delay * 2,
        };
        let (wait, half) = (timeout + RESPONSE_SLACK + delay * 2, left / 2);
        // A slow store needs all of the time. If it fails, its loss of support ends the attempt.
        if half < wait && attempts.responded != Some(store) && (delay.is_zero() || !transport.is_live(store)) {
            let round_trip = route.map(|route| route.round_trip).or_else(|| transport.round_trip(store));
            let round_trip = round_trip.unwrap_or_default();
            if half >= SHARE_MIN + round_trip * 4 {
                let slack = (half / 4).min(RESPONSE_SLACK).max(round_trip * 2);
                return (Limit::Half, timeout.min(half - slack), half);
            }
        }
        let available = left - (left / 8).min(RESPONSE_SLACK);
        let limit = if available < timeout { Limit::Deadline } else { Limit::Configured };
        (limit, timeout.min(available), wait.min(left))
    }

    /// Sleeps for `time`, or until `deadline` if that comes first.
    pub(crate) async fn pause(&self, time: Duration, deadline: Duration) {
        let now = self.shared.clock.mono();
        let time = time.min(deadline.saturating_sub(now));
        trace::record_backoff(time);
        self.shared.clock.sleep(time).await;
        trace::times::record_pause(now, now + time, |times| &mut times.retries);
    }

    /// Returns a new backoff with the configured minimum and maximum delay.
    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(self.shared.config.backoff_min, self.shared.config.backoff_max)
    }
}

/// Extracts the scan result from a reply.
pub(crate) fn scanned(reply: Reply) -> Result<ScanResult, KvError> {
    match reply {
        Reply::Scan(result) => Ok(result),
        _ => Err(KvError::Unavailable { range: None, message: "unexpected reply type for a scan".to_owned() }),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{
        Isolation, KeySpan, Priority, RequestId, Seq, Strength, TxnHeader, TxnId, TxnMeta, TxnOp, TxnOpResult, Wait,
    };

    use super::*;

    fn step(op: TxnOp) -> CommandKind {
        let (id, at) = (RequestId::new(1, 1, 1), Timestamp::from_wall(1));
        let meta = TxnMeta {
            id: TxnId::from(id),
            anchor: Key::MIN,
            anchored_at: at,
            min_ts: at,
            isolation: Isolation::Serializable,
            priority: Priority::Normal,
            commit_id: id,
            gateway: flotilla_types::GatewayId::UNKNOWN,
        };
        let header = TxnHeader { wait: Wait::Error, ..TxnHeader::new(meta, at, Seq(2)) };
        CommandKind::of(&Command::Txn { header: Box::new(header), op })
    }

    #[test]
    fn rejected_retry_of_a_range_delete_stays_ambiguous() {
        let by = LockedBy { key: Key::MIN, holder: TxnId::from(RequestId::new(1, 1, 2)) };
        let reject = || Failed::Rejected(TxnRejection::LockHeld(by.clone()));
        let of_span = step(TxnOp::DeleteRange { span: KeySpan::ALL, keys_max: 9 });
        let of_key = step(TxnOp::Get { key: Key::MIN, lock: Some(Strength::Exclusive) });
        let mut attempts = Attempts::new(Backoff::new(Duration::ZERO, Duration::ZERO), OVERLOAD_RETRIES);
        let is_definite = |next: Next| matches!(next, Next::Fail(Failed::Rejected(_)));
        assert!(is_definite(attempts.reject_txn_op(of_span, reject())));
        attempts.maybe_applied = Some("no response".to_owned());
        assert!(is_definite(attempts.reject_txn_op(of_key, reject())));
        assert!(matches!(attempts.reject_txn_op(of_span, reject()), Next::Fail(Failed::Kv(KvError::Ambiguous { .. }))));
    }

    #[test]
    fn replies_that_a_duplicate_could_contradict_are_detected() {
        let compare = step(TxnOp::CompareAndSet { key: Key::MIN, expected: None, new: None });
        let reject = Reply::Txn { result: TxnOpResult::Compared { swapped: false, actual: None }, locked: None };
        assert!(compare.duplicate_may_contradict(&reject));
        let delete = step(TxnOp::DeleteRange { span: KeySpan::ALL, keys_max: 9 });
        let deleted = Reply::Txn { result: TxnOpResult::Deleted { keys: Vec::new(), resume: None }, locked: None };
        assert!(delete.duplicate_may_contradict(&deleted), "a split may have narrowed the retried span");
    }
}
