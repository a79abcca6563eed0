//! One replica that lives here: its group, its state, and the requests that wait or are under way at it.
//!
//! The road of a request through this file: `request` (admit) → latches (sequence) → `evaluate_granted` (evaluate,
//! propose) → `apply_committed` (apply, reply). A request leaves at each step with an answer, and exactly one.

mod abandoned_locks;
pub(crate) mod apply;
mod batcher;
mod changes;
pub(crate) mod checksums;
mod closed;
mod dedup_gc;
mod end;
mod gc;
mod leader_wait;
mod lock_waits;
pub(crate) mod membership;
mod proposals;
mod reads;
mod sleep;
mod split;
mod supporter;
#[cfg(test)]
mod tests;
mod transact;
pub(crate) mod truncation;
mod waits;

pub use abandoned_locks::LocksSeen;
pub(crate) use split::write_records;
pub(crate) use supporter::Supporter;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::log::LogEntry;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{
    Admin, BatchOp, CLOSED_TIMESTAMP_LAG, Command as RangeCommand, KeySpan, LogIndex, RangeDescriptor, RangeError,
    RangeReply, RangeRequest, ReplicaId, RequestId, StoreId, Term, Timestamp, Write,
};

use crate::codec::command::{Command, Versions};
use crate::codec::edit::Edit;
use crate::codec::entry::{EntryCommand, Payload};
use crate::concurrency::latches::{Access, LatchId, Latches};
use crate::concurrency::timestamp_cache::TimestampCache;
use crate::eval::recent_writes::{RecentWrites, WriteHint};
use crate::eval::txn::conflicts;
use crate::eval::{self, EvalError, Evaluated};
use crate::event::{CallerId, Effect};
use crate::flush::PostFlushAction;
use crate::iteration::IterationOutput;
use crate::raft::{Ctx, Group, ProposeError, QuarantineReason, Role, RoleState};
use crate::replica::apply::{SplitChild, State};
use crate::replica::checksums::ApplyChecksums;
use crate::replica::truncation::LogRetention;
use crate::util::lazy_box::{ConstDefault, LazyBox};
use crate::util::max_by_replica::MaxByReplica;
use abandoned_locks::AbandonedLocks;
use batcher::ProposalBatcher;
use closed::{ClosedTimestampState, close};
use dedup_gc::DedupGc;
use gc::{Garbage, Hiding};
use leader_wait::LeaderWaitQueue;
use lock_waits::{LockWaitState, LockWaits};
use proposals::{BREAKS_AFTER, Proposals, Proposed};
use sleep::SleepState;
use transact::Transactions;
use waits::{Held, Proof, Waits};

/// Requests that may hold latches or wait for them in one range: some rounds of consensus at full speed. As many more may
/// wait for locks.
const OPEN_MAX: usize = 4096;
/// When a full range may be asked again.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Bytes of commands in one entry, unless a single one is larger; and how many a turn evaluates, with what it looks at, before others
/// have theirs.
const ENTRY_BYTES: usize = 1 << 20;
const TURN_BYTES: usize = 4 << 20;
/// What a message to followers holds beside a command that has an entry for itself: some hundred bytes.
const ENVELOPE_BYTES: usize = 1 << 10;

/// Asks for commands that no client would repeat under an id.
const NOBODY: RequestId = RequestId([0; 16]);

/// A replica that hears of no leader for so long asks who owns its keys.
pub(crate) const ORPHANED: Duration = Duration::from_secs(60);

/// A request between admission and its answer or proposal.
struct PendingRequest {
    token: CallerId,
    request: RangeRequest,
    deadline: Duration,
    /// What a read that waited saw as the present when it came.
    stamp: Option<ReadWindow>,
    /// That this replica still led after it came.
    proof: Option<Proof>,
    /// What it remembers of waiting for locks.
    story: LockWaitState,
}

/// What a turn proposes, as long as its last entry is being filled.
#[derive(Default)]
struct Filling {
    commands: Vec<EntryCommand>,
    callers: Vec<Proposed>,
    /// Bytes of this entry, and of all in this turn.
    entry: usize,
    turn: usize,
}

/// What is under way at a leader.
struct InFlightRequests {
    /// Boxed, since an empty map keeps the room of eleven.
    open: BTreeMap<LatchId, Box<PendingRequest>>,
    /// Open requests by deadline.
    deadlines: BTreeSet<(Duration, LatchId)>,
    /// Open requests that hold their latches and wait to be evaluated in the next turn.
    granted: VecDeque<LatchId>,
    /// Commands in the log, by the entry that carries them.
    proposed: Proposals,
    /// Changes of the range itself that are in the log, by their entry.
    changing: BTreeMap<LogIndex, (Term, CallerId)>,
    /// Whom leadership is being handed to.
    heir: Option<StoreId>,
    /// Since when it leads without being able to serve.
    unusable_since: Option<Duration>,
}

impl ConstDefault for InFlightRequests {
    const NEW: Self = Self {
        open: BTreeMap::new(),
        deadlines: BTreeSet::new(),
        granted: VecDeque::new(),
        proposed: Proposals::NEW,
        changing: BTreeMap::new(),
        heir: None,
        unusable_since: None,
    };
    const NEW_REF: &'static Self = &Self::NEW;
}

/// A replica.
pub(crate) struct Replica {
    pub(crate) group: Group,
    pub(crate) state: State,
    latches: LazyBox<Latches>,
    cache: LazyBox<TimestampCache>,
    /// What it wrote lately as a leader.
    recent: LazyBox<RecentWrites>,
    work: LazyBox<InFlightRequests>,
    /// Requests without latches, and answers, that wait for a clock or a proof.
    waits: LazyBox<Waits>,
    /// Requests without latches that wait for locks of transactions.
    lock_waits: LazyBox<LockWaits>,
    /// What it remembers of transactions.
    transactions: LazyBox<Transactions>,
    /// Open requests that hold their latches and wait for others.
    gathering: LazyBox<ProposalBatcher>,
    /// Those that came while leadership moves.
    succession: LazyBox<LeaderWaitQueue>,
    /// The highest timestamp that a read was served at: the floor of the next term (leases 3.8).
    max_served: Timestamp,
    /// Up to when it writes nothing any more.
    closing: ClosedTimestampState,
    /// What it remembers of requests that were done.
    forgetting: LazyBox<DedupGc>,
    /// Old versions that may go some time.
    garbage: LazyBox<Garbage>,
    /// For how long versions are kept; zero until the first turn.
    ttl: Duration,
    /// What dead coordinators left.
    leftovers: LazyBox<AbandonedLocks>,
    /// How far each follower has applied, as it said in this term.
    followers: MaxByReplica<LogIndex>,
    /// What was last cut off on the right: for callers who do not know it yet.
    cut_off: Option<Box<RangeDescriptor>>,
    /// When a split made it here, in this process.
    pub(crate) born: Option<Duration>,
    /// When it last asked who owns its keys.
    pub(crate) asked: Duration,
    /// What it applied lately.
    pub(crate) sums: LazyBox<ApplyChecksums>,
    /// What of its log may go.
    pub(crate) keeping: LogRetention,
    /// A check found it to be wrong, and when.
    pub(crate) wrong: Option<Box<(String, Duration)>>,
    /// A check found that its range's replicas differ and no majority says which is right: nothing is served.
    pub(crate) diverged: bool,
    /// The loss of the group was told, and its callers were answered.
    loss_told: bool,
    /// Whether it sleeps, and what it knows about that.
    pub(crate) slumber: SleepState,
}

/// A store has very many, and the allocator hands out 2,048 bytes or 2,560. What only few replicas need is boxed (`seldom`).
const _: () = assert!(size_of::<Replica>() <= 2048);

impl Replica {
    pub(crate) fn new(group: Group, state: State) -> Self {
        Self {
            group,
            state,
            latches: LazyBox::default(),
            cache: LazyBox::default(),
            recent: LazyBox::default(),
            work: LazyBox::default(),
            waits: LazyBox::default(),
            lock_waits: LazyBox::default(),
            transactions: LazyBox::default(),
            gathering: LazyBox::default(),
            succession: LazyBox::default(),
            max_served: Timestamp::ZERO,
            closing: ClosedTimestampState::default(),
            forgetting: LazyBox::default(),
            garbage: LazyBox::default(),
            ttl: Duration::ZERO,
            leftovers: LazyBox::default(),
            followers: MaxByReplica::NEW,
            cut_off: None,
            born: None,
            asked: Duration::ZERO,
            sums: LazyBox::default(),
            keeping: LogRetention::default(),
            wrong: None,
            diverged: false,
            loss_told: false,
            slumber: SleepState::default(),
        }
    }

    /// Its id within the range.
    pub(crate) const fn id(&self) -> ReplicaId {
        self.group.me()
    }

    const fn store(&self) -> StoreId {
        self.group.store()
    }

    /// Whether something waits for the next turn.
    pub(crate) fn has_work(&self) -> bool {
        !self.work.granted.is_empty() || self.lock_waits.has_work() || self.succession_is_over()
    }

    /// When a deadline or the group wants a turn.
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        let deadline = self.work.deadlines.first().map(|(at, _)| *at);
        let group = self.group.next_wake().filter(|_| !self.slumber.asleep);
        deadline
            .into_iter()
            .chain(self.work.proposed.next_deadline())
            .chain(self.gathering.next_wake())
            .chain(self.succession.next_wake())
            .chain(self.waits.next_wake())
            .chain(self.lock_waits.next_wake())
            .chain(group)
            .chain(self.asks_at())
            .min()
    }

    /// When its leader is to look for what is done now and then. Only if that would do something then: a wake that is due and changes
    /// nothing comes again at once.
    pub(crate) fn next_look(&self) -> Option<Duration> {
        let looks = [self.forgetting.next_wake(), self.garbage.next_wake(), self.looks_for_leftovers_at()];
        looks.into_iter().flatten().min().filter(|_| self.group.usable() && !self.slumber.asleep)
    }

    /// When it is to ask who owns its keys: it may have been removed without hearing of it.
    pub(crate) fn asks_at(&self) -> Option<Duration> {
        // Sleepers hear nothing as long as all is well.
        let patience = if self.slumber.asleep && self.group.role().leader.is_some() { ORPHANED * 60 } else { ORPHANED };
        // In whole seconds: very many ranges that are due one after the other then share their turns.
        let at = self.group.last_leader_contact()?.max(self.asked) + patience;
        Some(Duration::from_secs(at.as_secs() + 1))
    }

    /// Admission and sequencing.
    pub(crate) fn request(&mut self, ctx: &Ctx<'_>, token: CallerId, request: RangeRequest, effects: &mut Vec<Effect>) {
        if let RangeCommand::Admin(admin) = &request.command
            && !matches!(admin, Admin::Split { .. })
        {
            return self.admin(ctx, token, admin.clone(), effects);
        }
        let deadline = ctx.mono + request.timeout;
        let open =
            PendingRequest { token, request, deadline, stamp: None, proof: None, story: LockWaitState::default() };
        if self.awaits_leader(ctx) && self.check_room().is_ok() {
            return self.await_leader(open);
        }
        match self.admit(ctx, &open) {
            Ok(spans) => self.sequence(ctx, spans, open),
            Err(error) => effects.push(Effect::Reply { caller: token, result: Err(error) }),
        }
    }

    fn sequence(&mut self, ctx: &Ctx<'_>, spans: Vec<(KeySpan, Access)>, open: PendingRequest) {
        let (latch, held) = self.latches.acquire(spans);
        if let Some(waits) = self.lock_waits.allocated_mut() {
            waits.tries(latch, &open);
        }
        let gathers = held && self.gathers(ctx, &open.request.command);
        self.work.deadlines.insert((open.deadline, latch));
        self.work.open.insert(latch, Box::new(open));
        if gathers {
            self.gathering.join(latch, ctx.mono);
        } else if held {
            self.work.granted.push_back(latch);
        }
    }

    /// Changes of the range itself. They are answered when they were applied.
    fn admin(&mut self, ctx: &Ctx<'_>, token: CallerId, admin: Admin, effects: &mut Vec<Effect>) {
        let answered = match admin {
            // It waits for its latch, and does not come here.
            Admin::Split { .. } => None,
            Admin::TransferLeader { to } => self.transfer(ctx, token, to),
            Admin::ChangeReplicas { generation, target } => self.change_replicas(ctx, token, generation, &target),
            Admin::Check { check } => self.check(ctx, token, check),
        };
        if let Some(result) = answered {
            effects.push(Effect::Reply { caller: token, result });
        }
    }

    fn admit(&self, ctx: &Ctx<'_>, open: &PendingRequest) -> Result<Vec<(KeySpan, Access)>, RangeError> {
        let request = &open.request;
        if let RangeCommand::Admin(admin) = &request.command {
            return self.admit_split(admin);
        }
        let Some(span) = request.command.span() else {
            return Err(RangeError::Invalid { message: "it names no keys".to_owned() });
        };
        if span.start >= span.end {
            return Err(RangeError::Invalid { message: format!("{span} is empty: its end must lie above its start") });
        }
        if !self.state.descriptor.span.covers(&span) {
            return Err(self.mismatch(span));
        }
        if self.diverged {
            return Err(RangeError::Diverged { range: self.state.descriptor.range });
        }
        self.check_breaker(ctx, matches!(request.command, RangeCommand::Read { .. }))?;
        self.check_usable()?;
        // Who was let go to try would lose its place in line.
        if !open.story.has_waited() {
            self.check_room()?;
        }
        Ok(match &request.command {
            RangeCommand::Write { write: Write::Batch { ops }, .. } => {
                ops.iter().map(|op| (KeySpan::point(op.key().clone()), Access::Write)).collect()
            }
            RangeCommand::Write { write: Write::ConditionalTxn(whole), .. } => {
                let access = |writes| if writes { Access::Write } else { Access::Read };
                whole
                    .accessed_keys()
                    .into_iter()
                    .map(|(key, writes)| (KeySpan::point(key.clone()), access(writes)))
                    .collect()
            }
            RangeCommand::Write { .. } => vec![(span, Access::Write)],
            RangeCommand::Read { .. } | RangeCommand::Admin(_) => vec![(span, Access::Read)],
            RangeCommand::Txn { .. } | RangeCommand::Record(_) | RangeCommand::Resolve(_) => {
                transact::latches(&request.command, span)
            }
        })
    }

    /// Leases 6.5. Reads need the lease and nothing of the log.
    fn check_breaker(&self, ctx: &Ctx<'_>, reads: bool) -> Result<(), RangeError> {
        let range = self.state.descriptor.range;
        let unusable = self.work.unusable_since.is_some_and(|since| ctx.mono.saturating_sub(since) >= BREAKS_AFTER);
        let why = if unusable {
            "its leader has had no lease that it may use for some seconds"
        } else if !reads && self.work.proposed.are_stuck(ctx.mono) {
            "its leader has committed nothing for some seconds: a quorum of its replicas does not answer"
        } else {
            return Ok(());
        };
        Err(RangeError::RangeUnavailable { range, reason: why.to_owned() })
    }

    /// Looked at once a turn: how long a leader cannot serve.
    fn watch_usable(&mut self, ctx: &Ctx<'_>) {
        if self.group.role().role == Role::Leader && !self.group.usable() {
            self.work.unusable_since.get_or_insert(ctx.mono);
        } else if let Some(work) = self.work.allocated_mut() {
            work.unusable_since = None;
        }
    }

    fn check_usable(&self) -> Result<(), RangeError> {
        if self.group.usable() { Ok(()) } else { Err(self.not_leaseholder()) }
    }

    fn not_leaseholder(&self) -> RangeError {
        let term = self.group.term();
        RangeError::NotLeaseholder { range: self.state.descriptor.range, leader: self.leader_store(), term }
    }

    /// Who leads, as far as this replica knows. After a start it has not heard of the leader that it promised to.
    pub(crate) fn leader_store(&self) -> Option<StoreId> {
        let leader = self.group.role().leader.or_else(|| {
            let asleep = self.slumber.asleep;
            self.group.lead_support().filter(|_| asleep).map(|promise| promise.leader_replica)
        });
        self.work.heir.or_else(|| self.state.descriptor.replica(leader?).map(|leader| leader.store))
    }

    /// Ends the requests whose time is over: what was not proposed was not done, what was is in doubt.
    pub(crate) fn expire(&mut self, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        self.watch_usable(ctx);
        self.look_at_succession(ctx, effects);
        let late = self.work.allocated_mut().map(|work| work.proposed.late(ctx.mono));
        for token in late.into_iter().flatten() {
            let why = "the command is in the log and was not committed in time".to_owned();
            effects.push(Effect::Reply { caller: token, result: Err(RangeError::Ambiguous { reason: why }) });
        }
        while let Some(latch) = self.overdue(ctx.mono) {
            let error = RangeError::DeadlineExceeded { range: self.state.descriptor.range };
            self.answer(latch, Err(error), effects);
        }
        if self.gathering.next_wake().is_some_and(|until| until <= ctx.mono) {
            self.gathered();
        }
        self.look_at_waits(ctx, effects);
        self.look_at_lock_waits(ctx, effects);
    }

    fn overdue(&mut self, mono: Duration) -> Option<LatchId> {
        let deadlines = &mut self.work.allocated_mut()?.deadlines;
        deadlines.first().filter(|(at, _)| *at <= mono)?;
        deadlines.pop_first().map(|(_, latch)| latch)
    }

    /// Evaluates the requests that hold their latches, and proposes what they write, many in an entry. What is too much for
    /// one turn waits for the next.
    pub(crate) fn evaluate_granted(&mut self, ctx: &Ctx<'_>, engine: &dyn Reader, turn: &mut IterationOutput) {
        self.propose_lease_start(ctx);
        self.raise_closed(ctx);
        let looking = Hiding::new(engine);
        let engine: &dyn Reader = &looking;
        let mut filling = Filling::default();
        // Those whose latches come free meanwhile go on in the next turn.
        let mut due = self.work.granted.len();
        while due > 0
            && filling.turn + looking.looked() < TURN_BYTES
            && turn.has_read_budget(engine)
            && let Some(latch) = self.work.granted.pop_front()
        {
            due -= 1;
            // Taken out and not copied: values are large.
            let Some(open) = self.work.open.remove(&latch) else { continue };
            if let RangeCommand::Admin(admin) = &open.request.command {
                let admin = admin.clone();
                self.work.open.insert(latch, open);
                self.split(ctx, latch, &admin, &mut turn.effects);
                continue;
            }
            self.work.deadlines.remove(&(open.deadline, latch));
            if let Some(key) = self.stands_behind(engine, &open) {
                match self.check_lock_waits(&open) {
                    Ok(()) => self.lock_waits.join(*open, &key, ctx.mono),
                    Err(error) => turn.effects.push(Effect::Reply { caller: open.token, result: Err(error) }),
                }
                self.release(latch);
                continue;
            }
            let (id, evaluated) = match &open.request.command {
                RangeCommand::Write { id, write } => (*id, self.evaluate(ctx, engine, &open, *id, write)),
                RangeCommand::Txn { header, op } => (NOBODY, self.evaluate_txn(ctx, engine, &open, header, op)),
                RangeCommand::Record(op) => (NOBODY, self.evaluate_record(ctx, engine, &open, op, &mut turn.effects)),
                RangeCommand::Resolve(resolve) => (NOBODY, self.evaluate_resolve(ctx, engine, &open, resolve)),
                RangeCommand::Read { .. } | RangeCommand::Admin(_) => {
                    self.read_granted(ctx, engine, latch, *open, &mut turn.effects);
                    continue;
                }
            };
            let result = match evaluated {
                Ok(Evaluated::Propose(command, reply)) => {
                    match self.fill(ctx, &mut filling, id, &command, &mut turn.effects) {
                        Ok(()) => {
                            let mut token = Some(open.token);
                            if transact::is_pipelined(&open.request.command) {
                                // Whether it comes to pass its coordinator finds out.
                                token = None;
                                let held = Held { token: open.token, reply: reply.clone(), deadline: open.deadline };
                                self.give(ctx, held, &mut turn.effects);
                            }
                            filling.callers.push(Proposed { token, latch, reply, deadline: open.deadline });
                            continue;
                        }
                        Err(error) => Err(error),
                    }
                }
                Ok(Evaluated::Respond(reply)) => Ok(reply),
                Ok(Evaluated::UnreplicatedLock(lock, reply)) => {
                    self.remember_lock(*lock);
                    Ok(reply)
                }
                Ok(Evaluated::Blocked(blockers)) => {
                    self.wait_for_locks(ctx, *open, blockers, &mut turn.effects);
                    self.release(latch);
                    continue;
                }
                Ok(Evaluated::NeedsReadIndex(window)) => {
                    self.wait_for_proof(ctx, window, *open, &mut turn.effects);
                    self.release(latch);
                    continue;
                }
                Err(failed) => Err(self.failed(ctx, failed)),
            };
            match result {
                Ok(reply) => {
                    self.give(ctx, Held { token: open.token, reply, deadline: open.deadline }, &mut turn.effects)
                }
                Err(error) => turn.effects.push(Effect::Reply { caller: open.token, result: Err(error) }),
            }
            self.release(latch);
        }
        if !filling.commands.is_empty() || self.closes_alone(ctx) {
            self.propose(ctx, filling.commands, filling.callers, &mut turn.effects);
        }
    }

    /// Puts a command into the entry that is being filled, or into the next one if it is full.
    fn fill(
        &mut self,
        ctx: &Ctx<'_>,
        filling: &mut Filling,
        id: RequestId,
        command: &Command,
        effects: &mut Vec<Effect>,
    ) -> Result<(), RangeError> {
        let body = command.encode();
        self.check_size(body.len())?;
        self.note_written(ctx, id, command);
        if filling.entry > 0 && filling.entry + body.len() > ENTRY_BYTES {
            let (commands, callers) = (std::mem::take(&mut filling.commands), std::mem::take(&mut filling.callers));
            self.propose(ctx, commands, callers, effects);
            filling.entry = 0;
        }
        filling.entry += body.len();
        filling.turn += body.len();
        filling.commands.push(EntryCommand { request: id, body });
        Ok(())
    }

    /// What no follower can take would never be committed, and hold up all that comes after it.
    fn check_size(&self, command_bytes: usize) -> Result<(), RangeError> {
        let most = self.group.message_bytes_max().saturating_sub(ENVELOPE_BYTES);
        if command_bytes <= most {
            return Ok(());
        }
        let what = format!("it would write {command_bytes} bytes at once, more than {most}: write less at a time");
        Err(RangeError::Invalid { message: what })
    }

    /// It waited: leadership may have moved and the range may have been cut meanwhile.
    fn check_still_here(&self, span: &KeySpan) -> Result<(), RangeError> {
        self.check_usable()?;
        if self.state.descriptor.span.covers(span) { Ok(()) } else { Err(self.mismatch(span.clone())) }
    }

    fn evaluate(
        &mut self,
        ctx: &Ctx<'_>,
        engine: &dyn Reader,
        open: &PendingRequest,
        id: RequestId,
        write: &Write,
    ) -> Result<Evaluated, EvalError> {
        let Some(span) = write.span() else {
            return Err(EvalError::Rejected(RangeError::Invalid { message: "nothing to do".to_owned() }));
        };
        self.check_still_here(&span).map_err(EvalError::Rejected)?;
        self.check_known(id).map_err(EvalError::Rejected)?;
        let blockers = conflicts::for_write(self.locked(ctx, engine)?, write)?;
        if !blockers.is_empty() {
            return Ok(Evaluated::Blocked(blockers));
        }
        let floor = ctx.now.max(self.state.lease.start).max(self.cache.floor(&span, None));
        let floor = floor.max(self.state.thresholds.gc.next());
        // Versions do not tell that these were done: only a record does, and that may have been forgotten.
        let by_record = match write {
            Write::DeleteRange { .. } => true,
            Write::ConditionalTxn(whole) => !whole.compares.is_empty(),
            _ => false,
        };
        if by_record {
            self.check_age(id).map_err(EvalError::Rejected)?;
        }
        let hiding = Hiding::new(engine);
        let since = floor.min(eval::attempts_lower_bound(id));
        let before = match write {
            Write::Put { key, .. } | Write::Delete { key } => self.recent.hint(id, std::iter::once(key), since),
            Write::Batch { ops } => self.recent.hint(id, ops.iter().map(BatchOp::key), since),
            Write::ConditionalTxn(whole) if whole.is_blind() => self.recent.hint(id, whole.keys(), since),
            _ if !by_record && self.recent.is_first_attempt(id, since) => WriteHint::FirstAttempt,
            _ => WriteHint::Unknown,
        };
        let evaluated = eval::write(&hiding, id, write, floor, ctx.now, before)?;
        if let (Write::ConditionalTxn(whole), Evaluated::Propose(Command::Write(versions), _)) = (write, &evaluated)
            && let Some(window) = self.keep_off_read(ctx, open, whole, versions)
        {
            return Ok(Evaluated::NeedsReadIndex(window));
        }
        if let Evaluated::Propose(Command::Write(versions), _) = &evaluated {
            self.note_hidden(&hiding, write, versions, before);
        }
        if let Evaluated::Propose(Command::Write(Versions { dedup_record: Some(record), .. }), _) = &evaluated {
            self.remember(record).map_err(EvalError::Rejected)?;
        }
        if let Evaluated::Respond(reply) = evaluated {
            if self.answers_as_read(ctx, &span, &reply) {
                return Ok(Evaluated::Respond(reply));
            }
            // It tells what its keys hold, and nobody may write them below any more (`keep_off_read`).
            if reply.timestamp > ctx.now {
                return Ok(Evaluated::NeedsReadIndex(ReadWindow::exactly(reply.timestamp)));
            }
            self.entered(&span, reply.timestamp, None);
            // The log orders it as well as a lease does.
            let nothing = Versions { timestamp: reply.timestamp, changes: Vec::new(), dedup_record: None };
            return Ok(Evaluated::Propose(Command::Write(nothing), reply));
        }
        Ok(evaluated)
    }

    /// A command will write these versions, if it comes to pass.
    fn note_written(&mut self, ctx: &Ctx<'_>, id: RequestId, command: &Command) {
        match command {
            Command::Write(versions) => {
                for (key, value) in &versions.changes {
                    self.recent.record(id, key, value.as_ref(), versions.timestamp, ctx.mono);
                }
            }
            Command::Edit(edits) => {
                for edit in edits {
                    if let Edit::Version { key, timestamp, value, request } = edit {
                        self.recent.record(*request, key, value.as_ref(), *timestamp, ctx.mono);
                    }
                }
            }
            _ => {}
        }
    }

    /// What the caller is told.
    fn failed(&mut self, ctx: &Ctx<'_>, failed: EvalError) -> RangeError {
        match failed {
            EvalError::Rejected(error) => error,
            EvalError::TooOld(floor) => RangeError::TooOld { range: self.state.descriptor.range, floor },
            EvalError::Engine(why) => {
                self.group.quarantine(ctx, QuarantineReason::Damaged(why));
                self.not_leaseholder()
            }
        }
    }

    fn propose_lease_start(&mut self, ctx: &Ctx<'_>) {
        if !self.group.needs_lease_start() {
            return;
        }
        let command =
            Command::LeaseStart { replica: self.id(), store: self.store(), start: ctx.now.max(self.max_served.next()) };
        // Nobody asked for it, and nobody will ask again.
        let commands =
            vec![EntryCommand { request: NOBODY, body: command.encode() }, close(ctx.now.minus(CLOSED_TIMESTAMP_LAG))];
        let payload = Payload { term: self.group.term(), commands };
        if let Err(refused) = self.group.propose_lease_start(ctx, payload.encode(self.state.descriptor.range)) {
            tracing::debug!(range = %self.state.descriptor.range, %refused, "LeaseStart was not taken; the next turn tries again");
        }
    }

    fn propose(
        &mut self,
        ctx: &Ctx<'_>,
        mut commands: Vec<EntryCommand>,
        callers: Vec<Proposed>,
        effects: &mut Vec<Effect>,
    ) {
        commands.extend(self.untold_close());
        let payload = Payload { term: self.group.term(), commands };
        match self.group.propose(ctx, payload.encode(self.state.descriptor.range)) {
            Ok(pos) => {
                self.told_close();
                self.work.proposed.insert(pos.index, pos.term, ctx.mono, callers);
                effects.push(Effect::Count("flotilla_proposals_total", 1));
            }
            Err(refused) => {
                // Nothing was appended, so nothing was done.
                let error = match refused {
                    ProposeError::Full => RangeError::Overloaded {
                        queue: "the range's commands that wait for a quorum".into(),
                        retry_after: RETRY_AFTER,
                    },
                    _ => self.not_leaseholder(),
                };
                for caller in callers {
                    let result = Err(error.clone());
                    effects.extend(caller.token.map(|token| Effect::Reply { caller: token, result }));
                    self.release(caller.latch);
                }
            }
        }
    }

    /// Applies committed entries into the turn's batch, up to the first that cuts the range. Replies come after the batch
    /// is written. Says how many, and what was born.
    ///
    /// # Errors
    /// An entry cannot be read: the replica is lost.
    pub(crate) fn apply_committed(
        &mut self,
        ctx: &Ctx<'_>,
        entries: &[LogEntry],
        turn: &mut IterationOutput,
    ) -> Result<(usize, Option<Box<SplitChild>>), String> {
        // Its own until it ends with `A`: an entry that cannot be read leaves nothing behind (docs/durability.md, "Apply").
        let mut own = std::mem::take(&mut turn.scratch_batch);
        let (mut applied, mut born, closed) = (0, None, self.state.applied.closed);
        for entry in entries {
            let done = self.state.apply(entry, &mut own)?;
            applied += 1;
            self.sums.applied(&self.state.applied);
            if done.lease {
                // Of what a leader remembers, nothing counts before its own lease began.
                if self.group.role().role == Role::Leader {
                    self.cache.raise_low_water(self.state.lease.start);
                    self.recent.reset(self.state.lease.start.plus(self.group.max_offset() * 4));
                    self.transactions.min_commit_ts.raise_low_water(self.state.lease.start);
                }
                self.group.note_applied_lease(ctx, &self.state.lease);
            }
            if let Some(change) = &done.conf {
                self.apply_conf(ctx, change)?;
            }
            if let Some(raised) = done.gc {
                if let Some(garbage) = self.garbage.allocated_mut() {
                    garbage.passed(raised);
                }
                turn.post_flush.push(PostFlushAction::PublishGc { range: self.state.descriptor.range, raised });
            }
            if let Some(check) = done.check {
                self.state.write_applied(&mut own);
                turn.batch.append(&mut own);
                turn.push_engine_read(self.hash(check));
            }
            self.txns_applied(ctx, &done.txns, &mut turn.replies);
            self.reply_applied(ctx, entry, done.accepted, &mut turn.replies);
            self.reply_changed(ctx, entry, done.accepted, &mut turn.replies);
            if let Some(child) = done.split {
                self.cut_off = Some(Box::new(child.state.descriptor.clone()));
                self.group.set_eager_commit_broadcast(false);
                if let Some(transactions) = self.transactions.allocated_mut() {
                    transactions.unreplicated.retain_span(&self.state.descriptor.span);
                }
                self.disturb_lock_waits(ctx, &mut turn.replies);
                born = Some(child);
                break;
            }
        }
        if self.state.applied.closed > closed {
            self.closing.rose = ctx.mono;
        }
        self.state.write_applied(&mut own);
        turn.batch.append(&mut own);
        turn.scratch_batch = own;
        self.group.advance_applied(ctx, self.state.applied.pos);
        Ok((applied, born))
    }

    fn reply_applied(&mut self, ctx: &Ctx<'_>, entry: &LogEntry, accepted: bool, replies: &mut Vec<Effect>) {
        let proposed = self.work.allocated_mut().and_then(|work| work.proposed.remove(entry.pos.index));
        let Some((term, callers)) = proposed else { return };
        if self.work.proposed.is_empty() {
            self.gathered();
        }
        for Proposed { token, latch, reply, deadline } in callers {
            match token {
                Some(token) if term == entry.pos.term && accepted => {
                    self.give(ctx, Held { token, reply, deadline }, replies);
                }
                // Another entry took the place, or the term had ended: this one was not done and never will be.
                Some(token) => replies.push(Effect::Reply { caller: token, result: Err(self.not_leaseholder()) }),
                None => {}
            }
            self.release(latch);
        }
    }

    /// Why the group was lost, once. It may happen in any call into the library, and reports no change of role.
    pub(crate) fn newly_lost(&mut self) -> Option<String> {
        let why = self.group.quarantine_reason().filter(|_| !self.loss_told)?.to_string();
        self.loss_told = true;
        Some(why)
    }

    /// Leadership is gone: what is in the log has an unknown outcome, what is not was not done.
    pub(crate) fn role_changed(&mut self, ctx: &Ctx<'_>, role: RoleState, effects: &mut Vec<Effect>) {
        self.followers.clear();
        if role.role == Role::Leader {
            if let Some(work) = self.work.allocated_mut() {
                work.heir = None;
            }
            self.succession_begins(ctx);
            self.garbage.starts(ctx.mono);
            return self.forgetting.starts(ctx.mono);
        }
        let work = self.work.take();
        for caller in work.proposed.into_callers() {
            let why = "leadership moved while the command was in the log".to_owned();
            let result = Err(RangeError::Ambiguous { reason: why });
            effects.extend(caller.token.map(|token| Effect::Reply { caller: token, result }));
        }
        for (_, token) in work.changing.into_values() {
            let why = "leadership moved while the change was in the log".to_owned();
            effects.push(Effect::Reply { caller: token, result: Err(RangeError::Ambiguous { reason: why }) });
        }
        for open in work.open.into_values() {
            effects.push(Effect::Reply { caller: open.token, result: Err(self.not_leaseholder()) });
        }
        self.refuse_waiting_reads(effects);
        self.transactions.take();
        self.cache.take();
        self.recent.take();
        self.garbage.take();
        self.forgetting.take();
        self.leftovers.take();
        self.gathering.take();
        self.latches.take();
    }

    /// The store is suspended: what still waits for its latches is not served (leases 1.4).
    pub(crate) fn refuse_waiting(&mut self, effects: &mut Vec<Effect>) {
        let why = "its clock or its disk is not trusted at this moment".to_owned();
        for latch in self.work.open.keys().copied().collect::<Vec<_>>() {
            let error = RangeError::StoreNotServing { store: self.store(), reason: why.clone() };
            self.answer(latch, Err(error), effects);
        }
        for open in self.take_waiting_reads().into_iter().chain(self.take_waiting_for_leader()) {
            let error = RangeError::StoreNotServing { store: self.store(), reason: why.clone() };
            effects.push(Effect::Reply { caller: open.token, result: Err(error) });
        }
        self.begin_nothing();
    }

    /// Takes a request off the list of those that wait; its latches stay.
    fn close(&mut self, latch: LatchId) -> Option<Box<PendingRequest>> {
        let open = self.work.open.remove(&latch)?;
        self.work.deadlines.remove(&(open.deadline, latch));
        Some(open)
    }

    fn answer(&mut self, latch: LatchId, result: Result<RangeReply, RangeError>, effects: &mut Vec<Effect>) {
        if let Some(open) = self.close(latch) {
            effects.push(Effect::Reply { caller: open.token, result });
        }
        self.release(latch);
    }

    fn release(&mut self, latch: LatchId) {
        if let Some(waits) = self.lock_waits.allocated_mut() {
            waits.done(latch);
        }
        let granted = self.latches.release(latch);
        if !granted.is_empty() {
            self.work.granted.extend(granted);
        }
    }
}
