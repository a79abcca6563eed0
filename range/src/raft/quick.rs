//! What busy replicas do most of the time, past the library: a leader appends an entry and sends it to followers that have all before it; a
//! follower's log goes on where it ends; and a follower confirms all of its leader's log, which is committed already.
//!
//! The library looks through the whole group for each of these, to change a few numbers. Over very many ranges the memory of a group is far
//! from the processor whenever something comes, and to fetch it is most of the work. So the numbers are changed here, just as the library
//! would, or kept until it is called for something else.

use bytes::Bytes;
use flotilla_storage::log::{LeadSupport, LogEntry, LogPos};
use flotilla_types::{LogIndex, ReplicaId, StoreId, Term};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Progress, ProgressState, StateRole};

use super::group::Group;
use super::log::{position, to_log};
use super::support::Ctx;
use super::wire;
use crate::event::AppendSeq;
use crate::message::{Ack, Envelope};

/// Entries that went to the log past the library, which has not heard that they are durable.
#[derive(Debug, Clone, Copy)]
pub(super) struct Extended {
    /// What they were given to the log with.
    pub(super) by: AppendSeq,
    last: LogPos,
}

/// A leader's log that goes on.
#[derive(Debug)]
pub struct Proposal {
    /// To be appended with the submission that `Ctx::ticket` names.
    pub entries: Vec<LogEntry>,
    /// To be sent at once.
    pub messages: Vec<(StoreId, Envelope)>,
}

/// A follower's log that goes on.
#[derive(Debug)]
pub struct Extension {
    /// To be appended with the submission that `Ctx::ticket` names.
    pub entries: Vec<LogEntry>,
    /// To be sent as soon as that is durable.
    pub ack: Ack,
}

/// An acknowledgement as the library knows it.
pub(super) fn answer(ack: &Ack) -> Message {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgAppendResponse);
    (message.from, message.to, message.term) = (ack.from.0, ack.to.0, ack.term.0);
    (message.index, message.commit) = (ack.last.0, ack.commit.0);
    message
}

impl Group {
    /// Proposes an ordinary command as `propose` does, if the library has nothing else to say or to write.
    pub(crate) fn propose_quickly(&mut self, ctx: &Ctx<'_>, data: &Bytes) -> Option<(LogPos, Proposal)> {
        if !self.usable() {
            return None;
        }
        self.guard(ctx, |group| {
            let before = group.view().last;
            if !group.streams_from(before.index) {
                return None;
            }
            let at = LogPos { index: before.index.next(), term: group.term_now() };
            let entry = Entry { index: at.index.0, term: at.term.0, data: data.clone(), ..Entry::default() };
            let raft = &mut group.node.raft;
            // What it has no room for the library is to refuse.
            if !raft.maybe_increase_uncommitted_size(std::slice::from_ref(&entry)) {
                return None;
            }
            let entries = vec![to_log(entry.clone())];
            let mut message = Message { from: raft.id, term: at.term.0, ..Message::default() };
            message.set_msg_type(MessageType::MsgAppend);
            (message.index, message.log_term) = (before.index.0, before.term.0);
            message.set_entries(vec![entry].into());
            message.commit = group.told(&message).0;
            let messages = group.stream(&mut message);
            group.go_on(ctx, message.take_entries().into_vec(), at);
            Some((at, Proposal { entries, messages }))
        })
    }

    /// Whether the library holds nothing back that would have to go before an entry behind this one, and each follower that takes entries
    /// at this moment has been sent all up to here.
    fn streams_from(&self, last: LogIndex) -> bool {
        let (raft, log) = (&self.node.raft, &self.node.raft.raft_log);
        let streams = |(id, progress): (&u64, &Progress)| {
            let all = progress.state == ProgressState::Replicate && progress.next_idx == last.0 + 1;
            *id == self.me.0 || progress.is_paused() || (all && progress.pending_request_snapshot == 0)
        };
        self.extended.is_none()
            && raft.msgs.is_empty()
            && raft.lead_transferee.is_none()
            && log.unstable.entries.is_empty()
            && log.unstable.snapshot.is_none()
            && !self.pending.iter().any(|ready| ready.elects)
            && raft.prs().iter().all(streams)
    }

    /// The message for each follower that takes entries.
    fn stream(&mut self, message: &mut Message) -> Vec<(StoreId, Envelope)> {
        let (range, from, last) = (self.range, self.me, message.index + message.entries.len() as u64);
        let mut messages = Vec::with_capacity(self.stores.iter().count());
        for (id, progress) in self.node.raft.mut_prs().iter_mut() {
            let to = ReplicaId(*id);
            let Some(store) = self.stores.get(to).filter(|_| to != from && !progress.is_paused()) else { continue };
            progress.update_state(last);
            message.to = *id;
            messages.push((store, Envelope { range, from, to, promised: 0, message: wire::write(message) }));
        }
        messages
    }

    /// Entries behind the last one are given to the log, and the library has nothing to write.
    fn go_on(&mut self, ctx: &Ctx<'_>, entries: Vec<Entry>, last: LogPos) {
        let log = &mut self.node.raft.raft_log;
        log.store.append(entries);
        log.unstable.offset = last.index.0 + 1;
        self.extended = Some(Extended { by: ctx.ticket, last });
    }

    /// Takes entries that follow the log's last one, if nothing follows from that but what this returns. Else the message is for
    /// `receive_opened`.
    pub(crate) fn receive_quickly(&mut self, ctx: &Ctx<'_>, from: StoreId, message: &mut Message) -> Option<Extension> {
        if self.goes_on(ctx, from, message) { self.extend(ctx, message) } else { None }
    }

    /// Takes a follower's word that it holds the whole log, if all of that is committed: the library need not hear it before it is called.
    /// Says whether it was so.
    pub(crate) fn confirm(&mut self, ack: &Ack) -> bool {
        let (raft, last) = (&self.node.raft, self.view().last.index);
        let quiet = self.is_leader()
            && ack.to == self.me
            && ack.term.0 == raft.term
            && ack.last == last
            && raft.raft_log.committed == last.0
            && raft.lead_transferee.is_none()
            && ack.promised != 0
            && self.tenure.fortified.get(ack.from) == Some(ack.promised)
            && self.tenure.confirmed.is_none_or(|before| before.from == ack.from);
        if quiet {
            self.tenure.confirmed = Some(*ack);
        }
        quiet
    }

    /// Whether a leader's entries follow the last one, and nothing else is new: the term is written, the promise to this leader durable.
    fn goes_on(&self, ctx: &Ctx<'_>, from: StoreId, message: &Message) -> bool {
        let (raft, term) = (&self.node.raft, Term(message.term));
        let end = LogPos { index: LogIndex(message.index), term: Term(message.log_term) };
        let leader = ReplicaId(message.from);
        let given = || ctx.support.given(from).filter(|given| given.active);
        let promise = |epoch| LeadSupport { term, leader_replica: leader, leader_store: from, epoch };
        message.get_msg_type() == MessageType::MsgAppend
            && self.lost.is_none()
            && raft.state == StateRole::Follower
            && raft.term == message.term
            && raft.leader_id == message.from
            && self.view().last == end
            && message.commit <= raft.raft_log.committed
            && !message.entries.is_empty()
            && message.entries.iter().all(|entry| entry.get_entry_type() == EntryType::EntryNormal)
            && raft.raft_log.unstable.entries.is_empty()
            && raft.raft_log.unstable.snapshot.is_none()
            && self.restoring.is_none()
            && self.initialised
            && (self.written.term, self.written.vote) == (term, ReplicaId(raft.vote))
            && self.promise_durable
            && self.suspect.is_none()
            && !self.lease.ended_in(term)
            && given().is_some_and(|given| self.promise == Some(promise(given.epoch)))
    }

    fn extend(&mut self, ctx: &Ctx<'_>, message: &mut Message) -> Option<Extension> {
        let entries = message.take_entries().into_vec();
        let last = position(entries.last()?);
        let logged = entries.iter().cloned().map(to_log).collect();
        self.tell_durable(ctx);
        self.go_on(ctx, entries, last);
        self.elections.leader_spoke(ctx.mono, self.config.support_duration, true);
        let (from, to, term) = (self.me, ReplicaId(message.from), Term(message.term));
        let (commit, promised) = (self.committed(), self.promise.map_or(0, |promise| promise.epoch));
        let ack = Ack { range: self.range, from, to, term, last: last.index, commit, promised };
        Some(Extension { entries: logged, ack })
    }

    /// Entries from here on take the place of others: what was to be told of those is void.
    pub(super) fn replaces(&mut self, first: u64) {
        self.extended.take_if(|extended| extended.last.index.0 >= first);
    }

    /// Tells the library of entries that went past it, if they are durable by now.
    fn tell_durable(&mut self, ctx: &Ctx<'_>) {
        if let Some(Extended { last, .. }) = self.extended.take_if(|extended| extended.by <= ctx.durable) {
            self.node.raft.on_persist_entries(last.index.0, last.term.0);
        }
    }

    /// Before each call into the library: tells it what it has missed.
    pub(super) fn tell_library(&mut self, ctx: &Ctx<'_>) {
        self.tell_durable(ctx);
        if let Some(ack) = self.tenure.changed().and_then(|tenure| tenure.confirmed.take()) {
            // It is dropped if the replica was removed meanwhile.
            let _ = self.node.step(answer(&ack));
        }
    }

    /// Something of each part that these need (`fleet::ahead`).
    pub(crate) fn glance(&self) -> u64 {
        let (raft, log) = (&self.node.raft, &self.node.raft.raft_log);
        let parts = [
            raft.term,
            raft.leader_id,
            raft.vote,
            raft.msgs.len() as u64,
            log.committed,
            log.persisted,
            log.unstable.offset,
            log.unstable.entries.len() as u64,
            log.store.last.index.0,
            log.store.trunc.index.0,
            log.store.glance(),
            self.written.term.0,
            self.lease.term.0,
            self.promise.map_or(0, |promise| promise.epoch),
            self.term_leader.0,
            self.pending.len() as u64,
            self.elections.heard.as_secs(),
            self.seen.1,
            self.tenure.until.wall,
            self.tenure.tick_at.as_secs(),
        ];
        parts.into_iter().fold(self.me.0, |seen, next| seen ^ next)
    }

    /// With which submission entries went past the library that it does not know to be durable.
    pub(crate) fn extended_by(&self) -> Option<AppendSeq> {
        self.extended.map(|extended| extended.by)
    }
}
