//! Converts a raft-rs `Ready` into a `GroupReady`, and holds back messages until their log writes are durable
//! (docs/design/durability.md, "Log").

use flotilla_storage::log::{HardState, LogOp, LogPos};
use flotilla_storage::state::LeaseState;
use flotilla_types::{LogIndex, RangeDescriptor, ReplicaId, StoreId, Term};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Ready, StateRole};

use super::group::{Group, Pending, Restoring};
use super::log::to_log;
use super::support::Ctx;
use super::types::{GroupReady, Outbox, SnapshotIn};
use super::wire;
use crate::message::{Envelope, RaftHeartbeat, RaftHeartbeatResponse};

/// An append announces the commit index once this many commits are unannounced, or if it has at least `LARGE_APPEND`
/// bytes. Followers keep unapplied entries in memory, and these limits bound that to about 2 MiB per range.
const UNANNOUNCED_MAX: u64 = 128;
const LARGE_APPEND: usize = 16 << 10;

impl Group {
    fn has_ready(&self) -> bool {
        self.quarantined.is_none() && self.restoring.is_none() && (self.node.has_ready() || self.lead_support_dirty)
    }

    /// Returns whether `ready` may have output.
    #[must_use]
    pub fn has_output(&self) -> bool {
        let wants_catch_up = self.leader.as_ref().is_some_and(|leader| leader.wants_catch_up);
        self.has_ready() || !self.former.releases.is_empty() || wants_catch_up || self.role() != self.reported
    }

    /// Returns the next output, or `None` if there is none. Carry it out before the next call, and repeat until the
    /// result is `None`.
    pub fn ready(&mut self, ctx: &Ctx<'_>) -> Option<GroupReady> {
        if !self.has_output() {
            return None;
        }
        let mut out = if self.has_ready() { self.guard(ctx, Self::take_ready) } else { GroupReady::default() };
        out.releases =
            self.former.allocated_mut().map(|former| std::mem::take(&mut former.releases)).unwrap_or_default();
        out.wants_catch_up = self.leader.as_mut().is_some_and(|leader| std::mem::take(&mut leader.wants_catch_up));
        // Read the role last, because `take_ready` may have quarantined the replica.
        let role = self.role();
        if role != self.reported {
            self.reported = role;
            out.role = Some(role);
        }
        (!out.is_empty()).then_some(out)
    }

    /// Asserts the order of the log's indexes. It does not hold while a snapshot is being restored.
    fn assert_index_order(&self) {
        let (truncated, applied, committed) = (self.truncated().index, self.applied().index, self.committed());
        let last = LogIndex(self.node.raft.raft_log.last_index());
        assert!(
            [truncated, applied, committed, last].is_sorted(),
            "log indexes are out of order: truncated {truncated}, applied {applied}, committed {committed}, last {last}"
        );
        let written = self.written.commit;
        assert!(committed >= written, "the commit index decreases from {written} to {committed}");
    }

    fn take_ready(&mut self) -> GroupReady {
        self.assert_index_order();
        let mut ready = self.node.ready();
        let entries = ready.take_entries();
        let raft_hard = self.node.raft.hard_state();
        let mut hard = HardState {
            term: Term(raft_hard.term),
            vote: ReplicaId(raft_hard.vote),
            commit: LogIndex(raft_hard.commit),
        };
        // The log store asserts this too, but a failure here quarantines only this replica.
        self.written.assert_precedes(self.range, hard);
        let changes_term_or_vote = hard.term != self.written.term || hard.vote != self.written.vote;
        let mut out = GroupReady { reads: reads(&mut ready), ..GroupReady::default() };
        // `collect` would shrink the vector in place, which costs several times as much as a new one.
        out.committed.extend(ready.take_committed_entries().into_iter().map(to_log));
        let mut held = ready.take_persisted_messages();
        let immediate = ready.take_messages();
        // Only a leader may send before the sync. Votes and acknowledgements must be durable first.
        let (role, early) = (self.node.raft.state, immediate.first().map(Message::get_msg_type));
        assert!(role == StateRole::Leader || early.is_none(), "a {role:?} sends {early:?} before its log is synced");
        if self.node.raft.state == StateRole::Leader
            && (changes_term_or_vote || self.pending.iter().any(|earlier| earlier.changes_term_or_vote))
        {
            // A single voter becomes leader before its own vote is durable, and raft-rs would send appends to learners
            // immediately. After a crash, it could then lead the same term again with different entries.
            held.extend(immediate);
        } else if !immediate.is_empty() {
            out.sends = self.outbox(immediate);
        }
        let range = self.range;
        let snapshot = Some(ready.snapshot()).filter(|snapshot| snapshot.get_metadata().index > 0).map(|snapshot| {
            let metadata = snapshot.get_metadata();
            let pos = LogPos { index: LogIndex(metadata.index), term: Term(metadata.term) };
            SnapshotIn { pos, conf: metadata.get_conf_state().clone(), data: snapshot.data.clone() }
        });
        let mut ops_after_ingest = Vec::new();
        if let Some(snapshot) = &snapshot {
            ops_after_ingest.push(LogOp::Reset { range, at: snapshot.pos, hard });
            self.node.mut_store().reset(snapshot.pos);
            // Until the ingest is durable, the stored commit index must not exceed the end of the log
            // (docs/design/durability.md, "Snapshots").
            hard.commit = self.written.commit;
        }
        if self.must_write_hard_state(&entries, changes_term_or_vote, snapshot.is_some()) {
            out.log_ops.push(LogOp::Hard { range, hard });
        }
        if !entries.is_empty() {
            let append = LogOp::Append { range, entries: entries.iter().cloned().map(to_log).collect() };
            self.node.mut_store().append(entries);
            if snapshot.is_some() { ops_after_ingest.push(append) } else { out.log_ops.insert(0, append) }
        }
        if !out.log_ops.is_empty() {
            self.written = hard;
        }
        if std::mem::take(&mut self.lead_support_dirty) {
            out.log_ops.push(LogOp::LeadSupport { range, lead_support: self.lead_support });
        }
        if !held.is_empty() && self.can_ack_from_log_writer(&out.log_ops, &held) {
            out.acks = self.outbox(std::mem::take(&mut held)).messages;
        }
        let number = ready.number();
        self.node.advance_append_async(ready);
        let writes = !out.log_ops.is_empty() || snapshot.is_some();
        let restores = snapshot.as_ref().map(|snapshot| snapshot.pos.index.0);
        let lead_support = self.lead_support;
        let awaited = !held.is_empty() || (writes && !only_entries(&out.log_ops));
        let pending = Pending { number, writes, messages: held, changes_term_or_vote, awaited, lead_support, restores };
        self.pending.push_back(pending);
        if let Some(snapshot) = snapshot {
            out.snapshot = Some(snapshot.clone());
            self.restoring = Some(Box::new(Restoring { number, ops: ops_after_ingest, snapshot }));
        } else if writes {
            out.number = Some(number);
        } else if self.pending.len() == 1 {
            out.sends.append(self.release_pending(number));
        }
        out
    }

    /// Returns whether the held messages can be sent directly after the log sync, without another call into the group.
    ///
    /// That is safe if the ready only appends entries and all held messages are append responses: whatever happens in
    /// between, the result is the same as a network delay. It does not apply while lead support is not yet durable,
    /// because the responses would omit it, nor to an uninitialised replica, whose log a split may replace.
    fn can_ack_from_log_writer(&self, log_ops: &[LogOp], held: &[Message]) -> bool {
        self.initialised
            && only_entries(log_ops)
            && (self.lead_support_durable || self.lead_support.is_none())
            && held.iter().all(|message| message.get_msg_type() == MessageType::MsgAppendResponse)
    }

    /// Returns whether the group can make progress as soon as its pending log writes are durable: it can send held
    /// messages, or commit or apply entries. A leader's own write usually does not suffice to commit, so it is taken
    /// into account when a follower's response arrives.
    pub(crate) fn awaits_log(&self) -> bool {
        let (raft, persisted) = (&self.node.raft, self.node.raft.raft_log.persisted);
        let follower_is_ahead =
            || raft.prs().iter().any(|(id, progress)| *id != self.me.0 && progress.matched > persisted);
        let can_commit = || raft.state == StateRole::Leader && (raft.prs().is_singleton() || follower_is_ahead());
        !self.pending.is_empty()
            && (self.pending.iter().any(|ready| ready.awaited) || raft.raft_log.committed > persisted || can_commit())
    }

    /// Returns whether the hard state must be written together with these entries: if the term or vote changed, or if
    /// the entries contain a configuration change or overwrite existing ones (docs/design/durability.md, "Log"). With a
    /// snapshot, the log reset writes the hard state, so only a changed term or vote counts.
    fn must_write_hard_state(&self, entries: &[Entry], changes_term_or_vote: bool, snapshot: bool) -> bool {
        let conf = entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        let rewrites = entries.first().is_some_and(|first| first.index <= self.view().last.index.0);
        changes_term_or_vote || (!snapshot && (conf || rewrites))
    }

    /// Reports that the log ops of ready `number` and all earlier ones are durable. Returns the messages that were held
    /// for them. Call `ready` afterwards.
    pub fn persisted(&mut self, ctx: &Ctx<'_>, number: u64) -> Outbox {
        self.guard(ctx, |group| {
            let sends = group.release_pending(number);
            group.observe(ctx);
            sends
        })
    }

    /// Marks ready `number` as durable without calling raft-rs, if nothing is waiting for it. raft-rs is then informed
    /// during the next call into the group, when its state is in the CPU cache anyway. If this returns false, the
    /// caller must call `persisted`.
    pub(crate) fn try_defer_persisted(&mut self, number: u64) -> bool {
        let can_defer = !self.awaits_log();
        if can_defer {
            self.pending.iter_mut().filter(|ready| ready.number <= number).for_each(|ready| ready.writes = false);
        }
        can_defer
    }

    fn release_pending(&mut self, number: u64) -> Outbox {
        self.release_while(|ready| !ready.writes || ready.number <= number)
    }

    /// Reports the oldest readies to raft-rs as durable, for as long as `due` accepts them. Returns their held
    /// messages.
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
            self.lead_support_durable |= !self.lead_support_dirty && done.lead_support == self.lead_support;
            if !done.messages.is_empty() {
                sends.append(self.outbox(done.messages));
            }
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

    /// Reports that the snapshot of the last ready was ingested, and passes the descriptor, successor list and lease
    /// that it contained. Returns the log ops that reset the log. Call `persisted` once they are durable.
    pub fn restored(
        &mut self,
        ctx: &Ctx<'_>,
        descriptor: &RangeDescriptor,
        successors: &[StoreId],
        lease: &LeaseState,
    ) -> GroupReady {
        let out = self.guard(ctx, |group| {
            let Some(restoring) = group.restoring.take() else { return GroupReady::default() };
            group.set_descriptor(descriptor, successors);
            let at = restoring.snapshot.pos;
            group.node.mut_store().applied = at;
            for op in &restoring.ops {
                if let LogOp::Reset { hard, .. } = op {
                    group.written = *hard;
                }
            }
            let (number, log_ops) = (Some(restoring.number), restoring.ops.into());
            GroupReady { number, log_ops, ..GroupReady::default() }
        });
        self.note_applied_lease(ctx, lease);
        out
    }

    /// Reports that the entries through `to` are applied to the engine. They need not be flushed.
    pub fn advance_applied(&mut self, ctx: &Ctx<'_>, to: LogPos) {
        self.guard(ctx, |group| {
            if to.index <= group.applied().index {
                return;
            }
            let durable = group.persisted_index();
            assert!(to.index <= durable, "{to:?} was applied, but the log is durable only through {durable}");
            group.node.mut_store().applied = to;
            group.node.advance_apply_to(to.index.0);
            group.evict();
            group.observe(ctx);
        });
    }

    /// Evicts cached entries that are durable and applied. A leader keeps those that followers still need, within its
    /// budget.
    fn evict(&mut self) {
        let (raft, durable_and_applied) = (&self.node.raft, self.durable_and_applied());
        let needed_above = match raft.state {
            StateRole::Leader => {
                raft.prs().iter().map(|(_, progress)| progress.matched).min().unwrap_or(durable_and_applied)
            }
            _ => durable_and_applied,
        };
        let budget = self.config.cache_bytes_max;
        self.node.mut_store().evict(needed_above.min(durable_and_applied), durable_and_applied, budget);
    }

    /// Evicts all cached entries that are durable and applied. Lagging followers are then served from the disk.
    pub(crate) fn evict_cache(&mut self) {
        let durable_and_applied = self.durable_and_applied();
        self.node.mut_store().evict(durable_and_applied, durable_and_applied, 0);
    }

    /// Returns the last index that is both durable and applied.
    fn durable_and_applied(&self) -> u64 {
        self.persisted_index().min(self.applied().index).0
    }

    /// Frees unused buffer capacity. Called at startup and when the replica goes to sleep.
    pub(crate) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
        // raft-rs allocates an in-flight buffer for every replica, even on a follower.
        self.node.raft.maybe_free_inflight_buffers();
        self.node.mut_store().shrink();
    }

    /// Returns the commit index to announce in `append`.
    ///
    /// Followers normally learn of commits from heartbeats, which lets them apply entries in larger, cheaper batches.
    /// An append announces the current commit index only in these cases:
    /// - Many entries or bytes would otherwise stay unapplied.
    /// - Eager commit broadcasts are enabled.
    /// - The term is ending, because the next leader must apply all committed entries first.
    /// - A membership change is pending, because until followers apply it they need the votes of replicas that may be
    ///   gone.
    fn commit_to_announce(&mut self, append: &Message) -> LogIndex {
        let committed = self.committed();
        // An append that was queued before the leader stepped down keeps the commit index that raft-rs gave it.
        let Some(leader) = &mut self.leader else { return committed };
        let bytes: usize = append.entries.iter().map(|entry| entry.data.len()).sum();
        let backlog_is_large = bytes >= LARGE_APPEND || committed.0 >= leader.announced_commit.0 + UNANNOUNCED_MAX;
        if backlog_is_large || leader.eager_commit || leader.ending || self.node.raft.has_pending_conf() {
            leader.announced_commit = committed;
        }
        leader.announced_commit
    }

    /// Converts raft-rs messages into envelopes, heartbeats and snapshot requests.
    fn outbox(&mut self, messages: Vec<Message>) -> Outbox {
        let mut sends = Outbox::default();
        for mut message in messages {
            if message.get_msg_type() == MessageType::MsgAppend {
                message.commit = message.commit.min(self.commit_to_announce(&message).0);
            }
            let to = ReplicaId(message.to);
            let Some(store) = self.stores.get(to) else { continue };
            let plain = message.context.is_empty();
            match message.get_msg_type() {
                // These types only occur when a follower forwards a request, and requests are never given to a
                // follower.
                MessageType::MsgPropose | MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {}
                MessageType::MsgHeartbeat if plain => sends.heartbeats.push((store, self.heartbeat(&message))),
                MessageType::MsgHeartbeatResponse if plain => {
                    sends.heartbeat_responses.push((store, self.heartbeat_response(&message)));
                }
                MessageType::MsgSnapshot => sends.wants_snapshot.push((to, store)),
                kind => {
                    let responds = matches!(kind, MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse);
                    let lead_epoch = if responds { self.lead_epoch_for(to, message.term) } else { 0 };
                    let message = wire::write(message);
                    sends
                        .messages
                        .push((store, Envelope { range: self.range, from: self.me, to, lead_epoch, message }));
                }
            }
        }
        sends
    }

    fn heartbeat(&self, message: &Message) -> RaftHeartbeat {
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

    /// Returns a heartbeat response for a leader that has sent no heartbeat, if this replica follows one.
    #[must_use]
    pub fn unsolicited_response(&self) -> Option<(StoreId, RaftHeartbeatResponse)> {
        let role = self.role();
        let leader = role.leader.filter(|leader| *leader != self.me)?;
        let (to, term, commit) = (leader.0, role.term.0, self.applied().index.0);
        Some((self.stores.get(leader)?, self.heartbeat_response(&Message { to, term, commit, ..Message::default() })))
    }

    fn heartbeat_response(&self, message: &Message) -> RaftHeartbeatResponse {
        RaftHeartbeatResponse {
            range: self.range,
            from: self.me,
            to: ReplicaId(message.to),
            term: Term(message.term),
            commit: LogIndex(message.commit),
            applied: self.applied().index,
            checksum: 0,
            lead_epoch: self.lead_epoch_for(ReplicaId(message.to), message.term),
            asleep: false,
            damaged: false,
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
