//! The fleet: all replicas of one store, driven by one thread.
//!
//! One turn: take events; evaluate what holds its latches, on an engine that shows every write of the turns before;
//! propose; take what each touched group wants; apply what was committed, all ranges in one batch; then reply. Only
//! ranges that something happened to, or whose time has come, are looked at.
//!
//! `snapshots` sends and installs them, `uninit` holds replicas that exist by name only, `peers` knows which stores share
//! a range with this one, `sleep` and `sleepers` keep idle ranges at no cost.

mod admission;
pub mod boot;
mod cache_budget;
mod destroy;
pub(crate) mod flush;
mod peers;
mod sleep;
mod sleepers;
mod snapshots;
mod splits;
mod status;
mod tombstone_gc;
mod truncate;
mod uninit;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::log::{LogHead, LogOp};
use flotilla_types::{KeySpan, Protections, RangeError, RangeId, ReplicaDescriptor, StoreId, Timestamp};

use crate::event::{AppendSeq, Effect, Event, FlushMark, Now};
use crate::gc::GcConfig;
use crate::iteration::IterationOutput;
use crate::message::{PeerMessage, RaftHeartbeatResponse};
use crate::raft::{self, Ctx, Group, GroupBoot, GroupConfig, GroupReady, LogRead, Role, Support};
use crate::raftstore::boot::BootError;
use crate::raftstore::cache_budget::CacheBudget;
use crate::raftstore::flush::{AfterFlush, PostFlushAction};
pub use crate::replica::LocksSeen;
use crate::replica::Replica;
use crate::replica::apply::{Raised, State};
use crate::snapshot::{IncomingSnapshots, OutgoingSnapshots};
use crate::util::hash::{RangeMap, RangeSet};
use destroy::Lost;
use peers::Peers;
pub(crate) use sleepers::Member;
use sleepers::Sleepers;
pub use status::RangeStatus;
use tombstone_gc::Sweeps;
use uninit::Uninit;

/// A store that is suspended for longer hands over what it leads: its peers may serve.
const SUSPENDED_LONG: Duration = Duration::from_secs(5);

/// Settings of a fleet.
#[derive(Debug, Clone)]
pub struct RaftStoreConfig {
    /// The store whose replicas these are.
    pub store: StoreId,
    /// Counts starts of the store: makes the names of transfers unique.
    pub boot: u32,
    /// Of every group.
    pub group: Arc<GroupConfig>,
    /// When old versions go.
    pub gc: GcConfig,
}

/// All replicas of one store. See the module's page.
pub struct RaftStore {
    config: RaftStoreConfig,
    replicas: RangeMap<Box<Replica>>,
    /// Ranges to look at in this turn.
    touched: BTreeSet<RangeId>,
    /// The first range that found the last turn's time for reading used up. The next turn begins with it.
    passed_over: Option<RangeId>,
    /// When each range has a turn, which may be sooner than it wants one. Its replica knows it, too.
    wakes: BTreeSet<(Duration, RangeId)>,
    next_ticket: AppendSeq,
    /// Log writes under way: which groups wait for them, with their number.
    writing: BTreeMap<AppendSeq, Vec<(RangeId, u64)>>,
    /// The last of them that somebody waits for.
    awaited: AppendSeq,
    suspended: bool,
    /// Since when it is suspended, or is not.
    suspended_at: Duration,
    /// When the leaders that sleep here are to wake, since the store is suspended for long by then.
    leaders_leave_at: Option<Duration>,
    /// When to ask next who has replaced the replicas that a start found lost.
    lost_ask_at: Duration,
    disk_full: bool,
    /// It is full, or that of a living peer, which holds the same old versions.
    seeks_room: bool,
    /// Meanwhile: leaders that are still to find out how much they can let go, and when one looks next.
    seekers: VecDeque<RangeId>,
    seek_at: Duration,
    /// How near the engine is to making writers wait, in percent.
    backlog: u8,
    /// Requests wait long for their turns.
    busy: bool,
    /// The process is about to stop: it leads nothing that another can lead.
    draining: bool,
    flush: AfterFlush,
    /// Reads entries for groups that are started later.
    log: Arc<dyn LogRead>,
    /// Replicas without state. Invariant: none of a range that is in `replicas`.
    uninit: BTreeMap<RangeId, Uninit>,
    /// Replicas that a start found out of order. They have state, and no group: they answer nobody until they are removed.
    lost: BTreeMap<RangeId, Lost>,
    /// Children with a log whose split has to be replayed first (see `births`).
    unborn: BTreeMap<RangeId, LogHead>,
    /// Destroyed in the engine, not known to be flushed: no new replica of these begins (durability D11). With the span
    /// that they had, if any.
    closing: BTreeMap<RangeId, Option<KeySpan>>,
    outgoing: OutgoingSnapshots,
    incoming: IncomingSnapshots,
    peers: Peers,
    caches: CacheBudget,
    sleepers: Sleepers,
    sweeps: Sweeps,
    /// The protected timestamps, as this store last heard of them.
    protections: Protections,
    /// Replicas that do not sleep, and those that lead.
    awake: RangeSet,
    leaders: RangeSet,
    /// Descriptors that took the place of others since the start: whoever places replicas need not look while it stands.
    changes: u64,
    /// Somebody may rest on support that is gone, or came.
    support_changed: bool,
    /// When this store last left its support of others: they may have been restarted.
    left: BTreeMap<StoreId, Duration>,
    /// No turn was made yet.
    fresh: bool,
}

/// Lets the engine know of a threshold that is durable.
fn publish(state: &State, threshold: Timestamp, garbage: u64) -> Option<Effect> {
    let span = state.descriptor.span.clone();
    (threshold > Timestamp::ZERO).then_some(Effect::PublishGc { span, threshold, garbage })
}

impl RaftStore {
    /// Takes up every replica that the engine holds.
    ///
    /// # Errors
    /// The store contradicts itself and must not start.
    pub fn boot(
        config: RaftStoreConfig,
        engine: &dyn Reader,
        log: Arc<dyn LogRead>,
        heads: &[(RangeId, LogHead)],
        mono: Duration,
    ) -> Result<(Self, Vec<Effect>), BootError> {
        let outgoing = OutgoingSnapshots::new(config.store, config.boot);
        let peers = Peers::new(config.store);
        let sleepers = Sleepers::new(config.store);
        let mut fleet = Self {
            config,
            replicas: RangeMap::default(),
            touched: BTreeSet::new(),
            passed_over: None,
            wakes: BTreeSet::new(),
            next_ticket: AppendSeq(1),
            writing: BTreeMap::new(),
            awaited: AppendSeq(0),
            suspended: false,
            suspended_at: mono,
            leaders_leave_at: None,
            lost_ask_at: mono,
            disk_full: false,
            seeks_room: false,
            seekers: VecDeque::new(),
            seek_at: mono,
            backlog: 0,
            busy: false,
            draining: false,
            flush: AfterFlush::default(),
            log: Arc::clone(&log),
            uninit: BTreeMap::new(),
            lost: BTreeMap::new(),
            unborn: BTreeMap::new(),
            closing: BTreeMap::new(),
            outgoing,
            incoming: IncomingSnapshots::default(),
            peers,
            caches: CacheBudget::default(),
            sleepers,
            sweeps: Sweeps::default(),
            protections: Protections::default(),
            awake: RangeSet::default(),
            leaders: RangeSet::default(),
            changes: 0,
            support_changed: false,
            left: BTreeMap::new(),
            fresh: true,
        };
        let mut effects = Vec::new();
        let found = boot::find(engine, log.as_ref(), heads)?;
        let mut repairs = Vec::new();
        for (range, head) in heads.iter().filter(|(range, _)| !found.contains_key(range)) {
            if boot::is_gone(engine, *range, head.replica) {
                repairs.push(LogOp::Remove { range: *range });
            } else if head.split_origin.is_some() {
                fleet.unborn.insert(*range, *head);
            } else {
                fleet.start_uninit(*range, *head, mono);
            }
        }
        for (range, found) in found {
            repairs.extend(found.repair);
            let started = found.head.map_err(str::to_owned).and_then(|head| {
                let boot = GroupBoot {
                    range,
                    me: found.me,
                    store: fleet.config.store,
                    descriptor: Some(&found.state.descriptor),
                    head,
                    applied: found.state.applied.pos,
                    lease: found.state.lease,
                    commit_at_least: fleet.proven(range, found.me),
                    mono,
                };
                if head.split_origin.is_some() {
                    // What a restart finds is what was flushed, the split included.
                    repairs.push(LogOp::ClearSplitOrigin { range });
                }
                Group::start(&boot, &fleet.config.group, Arc::clone(&log)).map_err(|why| why.to_string())
            });
            match started {
                Ok(group) => {
                    // What a restart finds is what was flushed.
                    effects.extend(publish(&found.state, found.state.thresholds.gc, 0));
                    let mut replica = Replica::new(group, found.state);
                    replica.keeping.flushed = replica.state.applied.pos.index;
                    fleet.replicas.insert(range, Box::new(replica));
                    fleet.touched.insert(range);
                }
                Err(why) => {
                    fleet.lost.insert(range, Lost { me: found.me, descriptor: found.state.descriptor });
                    effects.push(Effect::Quarantined { range, reason: why });
                }
            }
        }
        for (range, _) in fleet.unborn.iter().filter(|(_, head)| !fleet.is_expected(head)) {
            let why = "its log is here, and the split that made it cannot be found any more".to_owned();
            effects.push(Effect::Quarantined { range: *range, reason: why });
        }
        for replica in fleet.replicas.values() {
            fleet.peers.count(&[], &replica.state.descriptor.replicas);
        }
        if !repairs.is_empty() {
            // Whatever the group writes comes behind it.
            effects.insert(0, Effect::Append { seq: fleet.next_ticket, ops: repairs, acks: Vec::new() });
            fleet.next_ticket = AppendSeq(fleet.next_ticket.0 + 1);
        }
        effects.push(Effect::Peers(fleet.peers.stores()));
        Ok((fleet, effects))
    }

    /// Whether another turn is wanted at once.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Whether a turn is wanted as soon as more of what was given to the log is durable. If not, the next turn is soon enough to tell.
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        self.writing.first_key_value().is_some_and(|(first, _)| *first <= self.awaited)
    }

    /// When a turn is wanted although nothing happens.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        let ranges = self.wakes.first().map(|(at, _)| *at);
        ranges
            .into_iter()
            .chain(self.outgoing.next_wake())
            .chain(self.sleepers.next_wake())
            .chain(self.sweeps.next_wake())
            .chain(self.seeks_room.then_some(self.seek_at))
            .chain(self.leaders_leave_at)
            .chain((!self.lost.is_empty()).then_some(self.lost_ask_at))
            .min()
    }

    /// One turn. See the module's page.
    pub fn step(&mut self, events: Vec<Event>, now: Now, engine: &dyn Reader, support: &dyn Support) -> Vec<Effect> {
        let may_campaign = !self.suspended && !self.draining;
        let ctx = Ctx { now: now.hlc, mono: now.mono, support, may_campaign, busy: self.busy };
        let mut turn = IterationOutput::default();
        if !self.unborn.is_empty() {
            self.replay_births(&ctx, engine, &mut turn);
        }
        if std::mem::take(&mut self.fresh) {
            self.start_asleep(&ctx);
        }
        for event in events {
            self.take(&ctx, event, engine, &mut turn);
        }
        if self.leaders_leave_at.take_if(|at| *at <= now.mono).is_some() {
            self.sleepers.wake_leaders();
        }
        self.ask_for_lost(&ctx, &mut turn);
        self.wake_sleepers(&ctx);
        self.seek_room(&ctx, engine);
        self.wake_due(now.mono);
        self.turns_of_touched(&ctx, engine, &mut turn);
        while let Some(range) = self.caches.next_to_shed() {
            if let Some(replica) = self.replicas.get_mut(&range) {
                replica.group.evict_cache();
            }
            turn.effects.push(Effect::Count("flotilla_entry_cache_evictions_total", 1));
        }
        self.sweep(&ctx, engine, &mut turn);
        self.finish(&ctx, turn)
    }

    fn take(&mut self, ctx: &Ctx<'_>, event: Event, engine: &dyn Reader, turn: &mut IterationOutput) {
        match event {
            Event::Message { from, message } => self.message(ctx, from, message, engine, turn),
            Event::Request { caller: token, request } => {
                let range = request.range;
                if let Some(error) = self.refusal(ctx, &request) {
                    return turn.effects.push(Effect::Reply { caller: token, result: Err(error) });
                }
                // While a snapshot is put in place the engine may show more, or less, than was applied. And what a start replays, to make
                // children again, it shows in the next step.
                let shown = turn.changes_nothing() && !self.incoming.is_receiving(range);
                let replica = self.replicas.get_mut(&range).filter(|_| shown);
                if replica.is_some_and(|replica| replica.read_closed(ctx, engine, token, &request, &mut turn.effects)) {
                    return;
                }
                self.wake_for(ctx, &request);
                match self.replicas.get_mut(&range) {
                    Some(replica) => {
                        replica.request(ctx, token, request, &mut turn.effects);
                        self.touched.insert(range);
                    }
                    None => {
                        let error = RangeError::RangeNotFound { range, store: self.config.store };
                        turn.effects.push(Effect::Reply { caller: token, result: Err(error) });
                    }
                }
            }
            Event::Persisted(through) => self.persisted(ctx, through, turn),
            Event::Flushed(through) => {
                for act in self.flush.flushed(through) {
                    self.after_flush(ctx, act, through, turn);
                }
            }
            Event::SupportWithdrawn { peer, epoch } => {
                self.left.insert(peer, ctx.mono);
                self.sleepers.support_withdrawn(peer, epoch);
                self.support_changed = true;
                self.each_awake(|replica| replica.group.support_withdrawn(ctx, peer, epoch));
            }
            Event::SupportChanged => {
                self.support_changed = true;
                self.each_awake(|replica| replica.group.support_changed(ctx));
            }
            Event::Unreachable(store) => self.each_awake(|replica| replica.group.unreachable(ctx, store)),
            Event::Suspended(suspended) => {
                self.suspended = suspended;
                self.suspended_at = ctx.mono;
                self.leaders_leave_at = suspended.then_some(ctx.mono + SUSPENDED_LONG);
                if suspended {
                    self.each(|replica| replica.refuse_waiting(&mut turn.effects));
                }
            }
            Event::SnapshotReceived { header, files } => self.snapshot_received(ctx, header, files, turn),
            Event::SnapshotSent { id, delivered } => self.snapshot_sent(ctx, id, delivered),
            Event::Ingested(id) => self.ingested(ctx, id, engine, turn),
            Event::Damaged { range, replica, reason: why } => {
                if let Some(group) = self.group(range).filter(|group| group.me() == replica) {
                    group.quarantine(ctx, raft::QuarantineReason::Damaged(why));
                }
            }
            Event::Inconsistent { range, replica, reason: why } => {
                self.wake(ctx, range, false);
                if let Some(found) = self.replicas.get_mut(&range).filter(|found| found.id() == replica) {
                    found.wrong = Some(Box::new((why, ctx.mono)));
                    self.touched.insert(range);
                }
            }
            Event::Diverged { range, diverged } => {
                if let Some(replica) = self.replicas.get_mut(&range) {
                    replica.diverged = diverged;
                }
            }
            Event::DescriptorFound { range, current } => self.confirmed(ctx, range, &current, turn),
            Event::Pushed { range, number, result } => {
                if let Some(replica) = self.replicas.get_mut(&range) {
                    replica.pushed(ctx, number, result.as_ref(), &mut turn.effects);
                    self.touched.insert(range);
                }
            }
            Event::Pinned(ranges) => self.pinned(ctx, ranges, turn),
            Event::Drain => {
                self.draining = true;
                self.sleepers.wake_leaders();
                self.touched.extend(self.replicas.keys());
            }
            Event::Protections(protections) => self.protections = protections,
            Event::DiskFull(full) => self.disk_full = full,
            Event::Backlog(backlog) => self.backlog = backlog,
            Event::Busy(busy) => self.busy = busy,
        }
    }

    /// What the log gives up once the engine has it (docs/design/durability.md, "Apply").
    fn after_flush(&mut self, ctx: &Ctx<'_>, act: PostFlushAction, through: FlushMark, turn: &mut IterationOutput) {
        match act {
            PostFlushAction::MayTruncate { range } => self.flushed(ctx, range, through, turn),
            PostFlushAction::RemoveLog { range } => self.remove_log(range, turn),
            PostFlushAction::ClearSplitOrigin { range } => self.drop_birth(range, turn),
            PostFlushAction::PublishGc { range, raised: Raised { threshold, garbage, sweep } } => {
                // Of the keys that it still has: what was cut off meanwhile waits for its own next threshold. A merge, once
                // there are some, must not widen it: the other half's threshold may not be flushed.
                // And nobody rewrites files that are known to be damaged.
                let replica = self.replicas.get(&range).filter(|replica| replica.group.quarantine_reason().is_none());
                turn.effects.extend(replica.and_then(|replica| publish(&replica.state, threshold, garbage)));
                if sweep {
                    self.sweeps.add(range, threshold);
                }
            }
        }
    }

    /// Rare events that concern every range that does not sleep.
    fn each_awake(&mut self, mut what: impl FnMut(&mut Replica)) {
        for range in &self.awake {
            if let Some(replica) = self.replicas.get_mut(range) {
                what(replica);
                self.touched.insert(*range);
            }
        }
    }

    /// Rarer ones, that concern every range.
    fn each(&mut self, mut what: impl FnMut(&mut Replica)) {
        self.replicas.values_mut().for_each(|replica| what(replica));
        self.touched.extend(self.replicas.keys());
    }

    fn message(
        &mut self,
        ctx: &Ctx<'_>,
        from: StoreId,
        message: PeerMessage,
        engine: &dyn Reader,
        turn: &mut IterationOutput,
    ) {
        match message {
            PeerMessage::Raft(envelope) => {
                self.meet(ctx, envelope.range, envelope.to, engine, turn);
                self.answer_removed(envelope.range, envelope.from, from, turn);
                self.wake(ctx, envelope.range, false);
                self.visit(envelope.range, |group| group.receive(ctx, from, &envelope));
            }
            PeerMessage::RaftHeartbeats(beats) => {
                for beat in &beats {
                    self.meet(ctx, beat.range, beat.to, engine, turn);
                    self.beat(ctx, from, beat);
                }
            }
            PeerMessage::RaftHeartbeatResponses(replies) => {
                for reply in &replies {
                    self.beat_reply(ctx, from, reply);
                    self.compare(reply, turn);
                }
            }
            PeerMessage::Release { range, replica, term } => {
                self.wake(ctx, range, false);
                if let Some(group) = self.group(range) {
                    group.receive_release(ctx, replica, term);
                }
            }
            PeerMessage::Removed { range, next } => self.told_removed(ctx, range, next, turn),
        }
    }

    /// The group of a range that something happens to.
    fn group(&mut self, range: RangeId) -> Option<&mut Group> {
        let group = match self.replicas.get_mut(&range) {
            Some(replica) => &mut replica.group,
            None => &mut self.uninit.get_mut(&range)?.group,
        };
        self.touched.insert(range);
        Some(group)
    }

    /// Tells a group of something that mostly changes a number in it: a follower that confirms what is committed already, or
    /// that it is there; entries that became durable. Only if more follows from it has the range its turn.
    fn visit<R>(&mut self, range: RangeId, tell: impl FnOnce(&mut Group) -> R) -> Option<R> {
        let Some(replica) = self.replicas.get_mut(&range) else { return self.group(range).map(tell) };
        let told = tell(&mut replica.group);
        let group = &replica.group;
        let sooner = |at: Duration| replica.planned.is_none_or(|planned| at < planned);
        if group.has_output() || group.quarantine_reason().is_some() || group.next_wake().is_some_and(sooner) {
            self.touched.insert(range);
        }
        if group.awaits_log() {
            self.awaited = self.last_ticket();
        }
        Some(told)
    }

    /// A group begins anew, and its numbers with it: those that the former one waits for would count for it.
    fn forget_numbers(&mut self, range: RangeId, turn: &mut IterationOutput) {
        turn.numbers.retain(|(of, _)| *of != range);
        self.writing.values_mut().for_each(|groups| groups.retain(|(of, _)| *of != range));
    }

    /// What was given to the log last.
    const fn last_ticket(&self) -> AppendSeq {
        AppendSeq(self.next_ticket.0 - 1)
    }

    fn persisted(&mut self, ctx: &Ctx<'_>, through: AppendSeq, turn: &mut IterationOutput) {
        while let Some(entry) = self.writing.first_entry()
            && *entry.key() <= through
        {
            for (range, number) in entry.remove() {
                if self.replicas.get_mut(&range).is_some_and(|replica| replica.group.try_defer_persisted(number)) {
                    continue;
                }
                let Some(sends) = self.visit(range, |group| group.persisted(ctx, number)) else { continue };
                self.send(ctx, range, sends, turn);
            }
        }
        self.snapshots_logged(through, turn);
    }

    /// Fills in what the group does not know.
    fn send(&mut self, ctx: &Ctx<'_>, range: RangeId, mut sends: raft::Outbox, turn: &mut IterationOutput) {
        if sends.is_empty() {
            return;
        }
        // A replica that has just applied its own removal has nothing left to be compared by.
        let applied = self.replicas.get(&range).map(|replica| replica.state.applied).unwrap_or_default();
        for (_, reply) in &mut sends.heartbeat_responses {
            (reply.applied, reply.checksum) = (applied.pos.index, applied.checksum);
        }
        self.tell_sleep(ctx, range, &mut sends);
        if !(sends.heartbeats.is_empty() && sends.heartbeat_responses.is_empty()) {
            self.truncate(ctx, range, turn);
            let keep_from = self.replicas.get(&range).map(|replica| replica.keeping.keep_from).unwrap_or_default();
            sends.heartbeats.iter_mut().for_each(|(_, beat)| beat.keep_from = keep_from);
        }
        for (to, _) in std::mem::take(&mut sends.wants_snapshot) {
            self.outgoing.request(range, to, ctx.mono);
        }
        turn.send(sends);
    }

    fn wake_due(&mut self, mono: Duration) {
        while let Some((at, range)) = self.wakes.first().copied()
            && at <= mono
        {
            self.wakes.remove(&(at, range));
            if let Some(replica) = self.replicas.get_mut(&range) {
                replica.planned = None;
            }
            self.touched.insert(range);
        }
    }

    /// Each has its turn. Those that come too late for their requests come first the next time.
    fn turns_of_touched(&mut self, ctx: &Ctx<'_>, engine: &dyn Reader, turn: &mut IterationOutput) {
        turn.limit_reading(engine);
        let mut touched = std::mem::take(&mut self.touched);
        let first = self.passed_over.take().map(|range| touched.split_off(&range)).unwrap_or_default();
        for range in first.into_iter().chain(touched) {
            if !turn.has_time(engine) {
                self.passed_over.get_or_insert(range);
            }
            self.turn_of(ctx, range, engine, turn);
        }
    }

    fn turn_of(&mut self, ctx: &Ctx<'_>, range: RangeId, engine: &dyn Reader, turn: &mut IterationOutput) {
        if !self.replicas.contains_key(&range) {
            return self.turn_of_uninit(ctx, range, turn);
        }
        self.tick(ctx, range);
        let Some(replica) = self.replicas.get_mut(&range) else { return };
        // What is done now and then is due in no turn before the planned one.
        let due = replica.planned.is_none();
        replica.expire(ctx, &mut turn.effects);
        replica.evaluate_granted(ctx, engine, turn);
        replica.prove_leadership(ctx);
        if due {
            replica.forget_finished(ctx, engine, &mut turn.effects);
            replica.look_for_leftovers(ctx, engine, &mut turn.effects);
            replica.collect_garbage(ctx, &self.config.gc, &self.protections, engine, &mut turn.effects);
        }
        replica.leave_joint(ctx);
        replica.give_up_if_wrong(ctx);
        let suspended_long = self.suspended && ctx.mono.saturating_sub(self.suspended_at) >= SUSPENDED_LONG;
        if self.draining || suspended_long {
            replica.leave_to_others(ctx);
        }
        while let Some(replica) = self.replicas.get_mut(&range)
            && let Some(ready) = replica.group.ready(ctx)
        {
            let ended = ready.snapshot.is_some();
            self.carry_out(ctx, range, ready, engine, turn);
            if ended {
                break;
            }
        }
        if let Some(replica) = self.replicas.get_mut(&range) {
            replica.admit_proven(ctx, &mut turn.effects);
        }
        self.discard_refused(range, turn);
        self.ask_if_orphaned(ctx, range, turn);
        self.settle(ctx, range, turn);
        let Some(replica) = self.replicas.get_mut(&range) else { return self.caches.note(range, 0) };
        self.caches.note(range, replica.group.cached_bytes());
        turn.awaits_log |= replica.group.awaits_log();
        if let Some(why) = replica.newly_lost() {
            turn.effects.push(Effect::Quarantined { range, reason: why });
            replica.role_changed(ctx, replica.group.role(), &mut turn.effects);
            self.lose_unborn_of(range, turn);
        }
        let Some(replica) = self.replicas.get_mut(&range) else { return };
        // A leader that was just elected, and requests whose latches came free, go on in the next turn, on an engine that
        // shows what this one wrote.
        if replica.has_work() || replica.group.needs_lease_start() {
            self.touched.insert(range);
        }
        let look = if due { replica.next_look() } else { None };
        let Some(at) = replica.next_wake().into_iter().chain(look).min() else { return };
        // A turn too many costs less than to put off each one whenever a leader is heard or a request is done.
        if replica.planned.is_some_and(|planned| planned <= at) {
            return;
        }
        if let Some(planned) = replica.planned.replace(at) {
            self.wakes.remove(&(planned, range));
        }
        self.wakes.insert((at, range));
    }

    /// One ready of a replica that has state.
    fn carry_out(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        mut ready: GroupReady,
        engine: &dyn Reader,
        turn: &mut IterationOutput,
    ) {
        self.snapshot_ready(range, &ready, turn);
        let Some(replica) = self.replicas.get_mut(&range) else { return };
        for op in &ready.log_ops {
            if let LogOp::Append { entries, .. } = op {
                replica.keeping.appended(entries);
            }
        }
        turn.log(range, &mut ready);
        for (to, term) in ready.releases {
            turn.messages.push((to, PeerMessage::Release { range, replica: replica.id(), term }));
        }
        if ready.wants_catch_up {
            replica.catch_up_term(ctx);
        }
        if let Some(role) = ready.role {
            replica.role_changed(ctx, role, &mut turn.effects);
            if role.role == Role::Leader {
                turn.effects.push(Effect::PublishDescriptor { descriptor: Box::new(replica.state.descriptor.clone()) });
            }
        }
        replica.proven(&ready.reads);
        let mut committed = &ready.committed[..];
        while !committed.is_empty() {
            let Some(replica) = self.replicas.get_mut(&range) else { break };
            let before = &replica.state.descriptor;
            let (generation, before) = (before.generation, before.replicas.clone());
            let born = match replica.apply_committed(ctx, committed, turn) {
                Ok((applied, born)) => {
                    committed = &committed[applied..];
                    born
                }
                Err(why) => {
                    replica.group.quarantine(ctx, raft::QuarantineReason::Damaged(why));
                    committed = &[];
                    None
                }
            };
            let changed = replica.state.descriptor.generation != generation;
            if let Some(born) = born {
                self.born(ctx, range, *born, engine, turn);
            }
            if changed {
                self.descriptor_changed(ctx, range, &before, turn);
            }
            turn.applied.push(range);
        }
        self.send(ctx, range, ready.sends, turn);
    }

    /// What follows from a new descriptor that was just applied.
    fn descriptor_changed(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        before: &[ReplicaDescriptor],
        turn: &mut IterationOutput,
    ) {
        let Some(replica) = self.replicas.get(&range) else { return };
        let after = &replica.state.descriptor;
        self.changes += 1;
        if self.peers.count(before, &after.replicas) {
            turn.effects.push(Effect::Peers(self.peers.stores()));
        }
        if replica.group.role().role == Role::Leader {
            turn.effects.push(Effect::PublishDescriptor { descriptor: Box::new(after.clone()) });
            // Whoever is gone does not hear it from the log any more.
            for gone in before.iter().filter(|replica| after.replica(replica.replica).is_none()) {
                turn.messages.push((gone.store, PeerMessage::Removed { range, next: gone.replica.next() }));
            }
        }
        let me = replica.id();
        if after.replica(me).is_none() {
            self.destroy(ctx, range, me.next(), turn);
        }
    }

    /// A follower says what it has applied.
    fn compare(&mut self, reply: &RaftHeartbeatResponse, turn: &mut IterationOutput) {
        let Some(replica) = self.replicas.get_mut(&reply.range) else { return };
        let role = replica.group.role();
        if role.role != Role::Leader || role.term != reply.term {
            return;
        }
        replica.heard_applied(reply);
        if replica.sums.differs(&replica.state.applied, reply) && replica.sums.note(reply.from) {
            tracing::error!(
                range = %reply.range, replica = %reply.from, index = %reply.applied,
                "a replica has applied other commands than its leader; it should be replaced"
            );
            turn.effects.push(Effect::Count("flotilla_replicas_diverged_total", 1));
        }
    }

    /// Puts the turn's effects in order.
    fn finish(&mut self, ctx: &Ctx<'_>, mut turn: IterationOutput) -> Vec<Effect> {
        self.send_snapshots(ctx, &mut turn);
        let append = (!turn.log_ops.is_empty() || !turn.numbers.is_empty()).then_some(self.next_ticket);
        if let Some(ticket) = append {
            self.next_ticket = AppendSeq(ticket.0 + 1);
            self.writing.insert(ticket, std::mem::take(&mut turn.numbers));
        }
        if turn.awaits_log {
            self.awaited = self.last_ticket();
        }
        let applied = std::mem::take(&mut turn.applied);
        let effects = turn.finish(append, &mut self.flush);
        self.await_flush(applied);
        effects
    }
}
