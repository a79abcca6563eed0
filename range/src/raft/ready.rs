//! From the library's Ready to what the fleet carries out, and back when it is durable (docs/design/durability.md, "Log").

use flotilla_storage::log::{HardState, LogOp, LogPos};
use flotilla_storage::state::LeaseState;
use flotilla_types::{LogIndex, RangeDescriptor, ReplicaId, Term};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Ready, StateRole};

use super::group::{Group, Pending, Restoring};
use super::log::to_log;
use super::support::Ctx;
use super::types::{GroupReady, Outbox, SnapshotIn};
use super::wire;
use crate::message::{Envelope, RaftHeartbeat, RaftHeartbeatResponse};

/// An append tells followers of new commits if there are so many, or if it is so large itself: what they have not applied they keep in
/// memory, and that should be some two MiB of a range at most.
const UNTOLD_MAX: u64 = 128;
const LARGE_APPEND: usize = 16 << 10;

impl Group {
    fn has_ready(&self) -> bool {
        self.lost.is_none() && self.restoring.is_none() && (self.node.has_ready() || self.promise_dirty)
    }

    /// Whether `ready` has something to tell.
    #[must_use]
    pub fn has_output(&self) -> bool {
        self.has_ready() || !self.former.releases.is_empty() || self.wants_catch_up || self.role() != self.reported
    }

    /// What is to be done now; `None` if nothing. Carry it out before the next call, and ask again until `None`.
    pub fn ready(&mut self, ctx: &Ctx<'_>) -> Option<GroupReady> {
        if !self.has_output() {
            return None;
        }
        let mut out = if self.has_ready() { self.guard(ctx, Self::take_ready) } else { GroupReady::default() };
        out.releases =
            self.former.allocated_mut().map(|former| std::mem::take(&mut former.releases)).unwrap_or_default();
        out.wants_catch_up = std::mem::take(&mut self.wants_catch_up);
        // It may just have been lost.
        let role = self.role();
        if role != self.reported {
            self.reported = role;
            out.role = Some(role);
        }
        (!out.is_empty()).then_some(out)
    }

    fn take_ready(&mut self) -> GroupReady {
        let mut ready = self.node.ready();
        let entries = ready.take_entries();
        let raft_hard = self.node.raft.hard_state();
        let mut hard = HardState {
            term: Term(raft_hard.term),
            vote: ReplicaId(raft_hard.vote),
            commit: LogIndex(raft_hard.commit),
        };
        let elected = hard.term != self.written.term || hard.vote != self.written.vote;
        let committed = ready.take_committed_entries().into_iter().map(to_log).collect();
        let mut out = GroupReady { reads: reads(&mut ready), committed, ..GroupReady::default() };
        let mut waiting = ready.take_persisted_messages();
        let at_once = ready.take_messages();
        if self.node.raft.state == StateRole::Leader && (elected || self.pending.iter().any(|earlier| earlier.elects)) {
            // A single voter leads before its own vote is durable. The library would let its appends to learners
            // go first; after a crash the same term could then be led again with other entries.
            waiting.extend(at_once);
        } else {
            out.sends = self.sends(at_once);
        }
        let range = self.range;
        let snapshot = Some(ready.snapshot()).filter(|snapshot| snapshot.get_metadata().index > 0).map(|snapshot| {
            let metadata = snapshot.get_metadata();
            let pos = LogPos { index: LogIndex(metadata.index), term: Term(metadata.term) };
            SnapshotIn { pos, conf: metadata.get_conf_state().clone(), data: snapshot.data.clone() }
        });
        let mut after = Vec::new();
        if let Some(snapshot) = &snapshot {
            after.push(LogOp::Reset { range, at: snapshot.pos, hard });
            self.node.raft.raft_log.store.reset(snapshot.pos);
            // Until the ingest is durable the log must not know a commit index above its end (docs/design/durability.md, "Snapshots").
            hard.commit = self.written.commit;
        }
        if self.hard_is_due(&entries, elected, snapshot.is_some()) {
            out.log_ops.push(LogOp::Hard { range, hard });
        }
        if !entries.is_empty() {
            let append = LogOp::Append { range, entries: entries.iter().cloned().map(to_log).collect() };
            self.node.raft.raft_log.store.append(entries);
            if snapshot.is_some() { after.push(append) } else { out.log_ops.insert(0, append) }
        }
        if !out.log_ops.is_empty() {
            self.written = hard;
        }
        if std::mem::take(&mut self.promise_dirty) {
            out.log_ops.push(LogOp::LeadSupport { range, lead_support: self.promise });
        }
        if self.acks_itself(&out.log_ops, &waiting) {
            out.acks = self.sends(std::mem::take(&mut waiting)).messages;
        }
        let number = ready.number();
        self.node.advance_append_async(ready);
        let writes = !out.log_ops.is_empty() || snapshot.is_some();
        let restores = snapshot.as_ref().map(|snapshot| snapshot.pos.index.0);
        let promise = self.promise;
        let awaited = !waiting.is_empty() || (writes && !only_entries(&out.log_ops));
        let pending = Pending { number, writes, messages: waiting, elects: elected, awaited, promise, restores };
        self.pending.push_back(pending);
        if let Some(snapshot) = snapshot {
            out.snapshot = Some(snapshot.clone());
            self.restoring = Some(Box::new(Restoring { number, ops: after, snapshot }));
        } else if writes {
            out.number = Some(number);
        } else if self.pending.len() == 1 {
            out.sends.append(self.release_pending(number));
        }
        out
    }

    /// Whether what waits for the log says no more than that it holds these entries, or refuses some: then it may leave as soon as it is
    /// true, whatever else happens meanwhile, just as if it had been under way for longer. A promise that is not durable yet would be
    /// missing in it. A replica without state may be born again, and its log with it.
    fn acks_itself(&self, log_ops: &[LogOp], waiting: &[Message]) -> bool {
        self.initialised
            && only_entries(log_ops)
            && (self.promise_durable || self.promise.is_none())
            && waiting.iter().all(|message| message.get_msg_type() == MessageType::MsgAppendResponse)
    }

    /// Whether something follows as soon as the log holds what it was given: messages that wait, entries that can be committed or
    /// applied. A leader's own entries need other logs besides, and it looks at its own when it hears of those.
    pub(crate) fn awaits_log(&self) -> bool {
        let (raft, persisted) = (&self.node.raft, self.node.raft.raft_log.persisted);
        let others = || raft.prs().iter().any(|(id, progress)| *id != self.me.0 && progress.matched > persisted);
        let confirmed = || raft.state == StateRole::Leader && (raft.prs().is_singleton() || others());
        !self.pending.is_empty()
            && (self.pending.iter().any(|ready| ready.awaited) || raft.raft_log.committed > persisted || confirmed())
    }

    /// Whether the hard state is written with these entries (docs/design/durability.md, "Log").
    fn hard_is_due(&self, entries: &[Entry], elected: bool, snapshot: bool) -> bool {
        let conf = entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        let rewrites = entries.first().is_some_and(|first| first.index <= self.view().last.index.0);
        elected || (!snapshot && (conf || rewrites))
    }

    /// The log ops of this ready, and of all before, are durable. Returns what waited for it; then ask `ready` again.
    pub fn persisted(&mut self, ctx: &Ctx<'_>, number: u64) -> Outbox {
        self.guard(ctx, |group| {
            let sends = group.release_pending(number);
            group.observe(ctx);
            sends
        })
    }

    /// The same, if nothing follows from it: it is noted, and the library hears of it before the next call, when the group's memory is at
    /// hand anyway. Says whether that was so.
    pub(crate) fn try_defer_persisted(&mut self, number: u64) -> bool {
        let quiet = !self.awaits_log();
        if quiet {
            self.pending.iter_mut().filter(|ready| ready.number <= number).for_each(|ready| ready.writes = false);
        }
        quiet
    }

    fn release_pending(&mut self, number: u64) -> Outbox {
        self.release_while(|ready| !ready.writes || ready.number <= number)
    }

    /// Reports the oldest readies to raft-rs as durable, for as long as `due` accepts them. Returns their held messages.
    pub(super) fn release_while(&mut self, due: impl Fn(&Pending) -> bool) -> Outbox {
        let mut sends = Outbox::default();
        let (mut reached, mut restored) = (None, None);
        while let Some(front) = self.pending.front() {
            if !due(front) {
                break;
            }
            let Some(done) = self.pending.pop_front() else { break };
            reached = Some(done.number);
            restored = done.restores.or(restored);
            self.promise_durable |= !self.promise_dirty && done.promise == self.promise;
            sends.append(self.sends(done.messages));
        }
        if let Some(number) = reached {
            self.node.on_persist_ready(number);
            if let Some(index) = restored {
                self.node.advance_apply_to(index);
            }
            self.evict();
        }
        sends
    }

    /// The snapshot of the last ready was ingested, with this descriptor and lease in it. Returns the log ops that
    /// follow; tell them durable by `persisted`.
    pub fn restored(&mut self, ctx: &Ctx<'_>, descriptor: &RangeDescriptor, lease: &LeaseState) -> GroupReady {
        let out = self.guard(ctx, |group| {
            let Some(restoring) = group.restoring.take() else { return GroupReady::default() };
            group.set_descriptor(descriptor);
            let at = restoring.snapshot.pos;
            group.node.raft.raft_log.store.applied = at;
            for op in &restoring.ops {
                if let LogOp::Reset { hard, .. } = op {
                    group.written = *hard;
                }
            }
            let (number, log_ops) = (Some(restoring.number), restoring.ops);
            GroupReady { number, log_ops, ..GroupReady::default() }
        });
        self.note_applied_lease(ctx, lease);
        out
    }

    /// Entries up to here are in the engine's memory.
    pub fn advance_applied(&mut self, ctx: &Ctx<'_>, to: LogPos) {
        self.guard(ctx, |group| {
            if to.index <= group.applied().index {
                return;
            }
            group.node.raft.raft_log.store.applied = to;
            group.node.advance_apply_to(to.index.0);
            group.evict();
            group.observe(ctx);
        });
    }

    /// Frees memory: what is durable, applied, and needed by no follower; a leader keeps the rest within its budget.
    fn evict(&mut self) {
        let raft = &mut self.node.raft;
        let settled = raft.raft_log.persisted.min(raft.raft_log.store.applied.index.0);
        let needed_above = match raft.state {
            StateRole::Leader => raft.prs().iter().map(|(_, progress)| progress.matched).min().unwrap_or(settled),
            _ => settled,
        };
        let budget = self.config.cache_bytes_max;
        raft.raft_log.store.evict(needed_above.min(settled), settled, budget);
    }

    /// Frees all that is durable and applied: followers that lack it are served from the log.
    pub(crate) fn evict_cache(&mut self) {
        let log = &mut self.node.raft.raft_log;
        let settled = log.persisted.min(log.store.applied.index.0);
        log.store.evict(settled, settled, 0);
    }

    /// Gives back the room of what passes through while the group is in use: it sleeps from now on.
    pub(crate) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
        let raft = &mut self.node.raft;
        // The library has room for all messages in flight to each replica, also where it does not lead.
        raft.maybe_free_inflight_buffers();
        raft.msgs.shrink_to_fit();
        raft.raft_log.unstable.entries.shrink_to_fit();
        raft.raft_log.store.shrink();
    }

    /// The commit index that an append tells. Followers hear of commits with each heartbeat, and apply together what came meanwhile, which
    /// costs less. An append tells them of very much before that; at the end of a term, since whoever leads next has to apply it first; and
    /// of a change of the membership: until they have applied it they need votes of replicas that may be gone.
    fn told(&mut self, append: &Message) -> LogIndex {
        let committed = self.committed();
        let bytes: usize = append.entries.iter().map(|entry| entry.data.len()).sum();
        let much = bytes >= LARGE_APPEND || committed.0 >= self.tenure.told.0 + UNTOLD_MAX;
        if much || self.tenure.tells_at_once || self.tenure.ending || self.node.raft.has_pending_conf() {
            self.tenure.told = committed;
        }
        self.tenure.told
    }

    /// Puts the library's messages into envelopes, beats and snapshot requests.
    fn sends(&mut self, messages: Vec<Message>) -> Outbox {
        let mut sends = Outbox::default();
        for mut message in messages {
            if message.get_msg_type() == MessageType::MsgAppend {
                message.commit = message.commit.min(self.told(&message).0);
            }
            let to = ReplicaId(message.to);
            let Some(store) = self.stores.get(to) else { continue };
            let plain = message.context.is_empty();
            match message.get_msg_type() {
                // The library forwards what a follower was asked; we never ask a follower.
                MessageType::MsgPropose | MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {}
                MessageType::MsgHeartbeat if plain => sends.heartbeats.push((store, self.beat(&message))),
                MessageType::MsgHeartbeatResponse if plain => {
                    sends.heartbeat_responses.push((store, self.beat_reply(&message)));
                }
                MessageType::MsgSnapshot => sends.wants_snapshot.push((to, store)),
                kind => {
                    let responds = matches!(kind, MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse);
                    let lead_epoch = if responds { self.promised_to(to, message.term) } else { 0 };
                    let message = wire::write(message);
                    sends
                        .messages
                        .push((store, Envelope { range: self.range, from: self.me, to, lead_epoch, message }));
                }
            }
        }
        sends
    }

    fn beat(&self, message: &Message) -> RaftHeartbeat {
        RaftHeartbeat {
            range: self.range,
            from: self.me,
            to: ReplicaId(message.to),
            term: Term(message.term),
            commit: LogIndex(message.commit),
            sleep_at: LogIndex(0),
            keep_from: LogIndex(0),
        }
    }

    fn beat_reply(&self, message: &Message) -> RaftHeartbeatResponse {
        RaftHeartbeatResponse {
            range: self.range,
            from: self.me,
            to: ReplicaId(message.to),
            term: Term(message.term),
            commit: LogIndex(message.commit),
            applied: self.applied().index,
            checksum: 0,
            lead_epoch: self.promised_to(ReplicaId(message.to), message.term),
            asleep: false,
        }
    }
}

fn only_entries(log_ops: &[LogOp]) -> bool {
    matches!(log_ops, [LogOp::Append { .. }])
}

fn reads(ready: &mut Ready) -> Vec<(u64, LogIndex)> {
    let states = ready.take_read_states().into_iter();
    let id = |ctx: &[u8]| ctx.try_into().map(u64::from_be_bytes).ok();
    states.filter_map(|state| Some((id(&state.request_ctx)?, LogIndex(state.index)))).collect()
}
