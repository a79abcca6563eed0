//! Moves replicas between the shards of a store, and keeps the registry up to date.
//!
//! A replica moves between two steps, with its leadership and all its requests in flight. It does not have to become
//! idle first, because nothing that it waits for is tied to its shard:
//!
//! | the replica waits for | on the new shard |
//! |---|---|
//! | a log append | The log writer syncs in order, so the new shard's next append covers it. |
//! | a flush | The new shard takes a flush mark, and any flush that covers it covers the earlier writes too. |
//! | a read, a push or a measurement | The event is routed by range, or forwarded by the old shard. |
//! | a shared round | The held requests are released. |
//! | a timer | The range is processed at once, and sets its timer again. |
//! | a change in store liveness, which it may have missed | The new shard compares it with the current view. |
//!
//! A replica stays where it is while it sends or installs a snapshot. The two replicas of a merge stay on the shard of
//! the left-hand one. Watch segments end at a handover, as they do at a split.

use flotilla_storage::log::{HardState, SplitOrigin};
use flotilla_storage::state::{ALL_REPLICAS, Verdict};
use flotilla_types::{Command, RangeDescriptor, RangeId, ReplicaId, Timestamp};

use super::registry::Holding;
use crate::event::{Destination, Effect, Event, FinishedRead, ShardId};
use crate::flush::PostFlushAction;
use crate::iteration::IterationOutput;
use crate::message::PeerMessage;
use crate::raft::Ctx;
use crate::raftstore::RaftStore;
use crate::raftstore::status::RangeStatus;
use crate::replica::apply::RangeState;
use crate::replica::{Inherited, Replica};

/// A replica on its way to another shard.
pub(super) enum Arrival {
    Moved(Box<Moved>),
    Child(Box<NewChild>),
}

/// A running replica, with everything that its previous shard held for it.
pub(super) struct Moved {
    replica: Box<Replica>,
    /// The latest Raft ready that is submitted to the log writer, but not known to be durable.
    ready_in_flight: Option<u64>,
    post_flush: Vec<PostFlushAction>,
    /// The result of the consistency checks.
    verdict: Verdict,
    is_suspect: bool,
    /// The size above which the previous shard would advise a split, in bytes.
    size_limit: u64,
    /// The load so far in the balancer's current interval.
    load: u64,
}

/// The child of a split whose records are in the engine batch, but that has no log and no Raft group yet.
pub(crate) struct NewChild {
    pub(crate) me: ReplicaId,
    pub(crate) state: RangeState,
    pub(crate) origin: SplitOrigin,
    /// The term and vote that the child had when it was last unloaded as an uninitialized replica, or zeros.
    pub(crate) unloaded: HardState,
    pub(crate) inherited: Inherited,
    pub(crate) verdict: Verdict,
    pub(crate) parent_leads: bool,
}

impl Arrival {
    pub(super) fn descriptor(&self) -> &RangeDescriptor {
        match self {
            Self::Moved(moved) => moved.replica.descriptor(),
            Self::Child(child) => &child.state.descriptor,
        }
    }
}

/// The start of a step.
impl RaftStore {
    /// Publishes the changes of the previous step, and performs the handovers that are due. The I/O layer has executed
    /// all effects of that step, and this one must not have changed anything yet.
    pub(in crate::raftstore) fn release_replicas(&mut self, ctx: &Ctx<'_>, out: &mut IterationOutput) {
        out.effects.extend(self.replicas.peers_mut().correct());
        let shard = &mut self.shard;
        let ended = shard.reserved.extract_if(.., |range| !self.snapshots.is_receiving(*range));
        ended.chain(shard.unpublished.drain(..)).for_each(|range| self.replicas.note_change(range));
        if self.replicas.has_changes() {
            self.publish_changes(ctx.now, &mut out.effects);
            self.shard.retries_moves = true;
        }
        if std::mem::take(&mut self.shard.retries_moves) {
            self.shard.moves.extend(self.shard.registry.needed_elsewhere(self.shard.id));
        }
        while let Some((range, to)) = self.shard.moves.pop_first() {
            let absorbing = self.shard.registry.absorbing_range(range);
            let to = absorbing.map_or(to, |left| self.shard.registry.owner(left));
            if to != self.shard.id && self.can_move(range) {
                self.hand_over(ctx, range, to, out);
            } else if to != self.shard.id && absorbing.is_some() {
                self.shard.retries_moves = true;
            }
        }
    }

    /// Tells the registry about the replicas that have changed.
    pub(in crate::raftstore) fn publish_changes(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let changed = self.replicas.take_changes();
        let holdings = changed.into_iter().map(|range| (range, self.holding(range))).collect();
        let children = self.shard.foreign_children.drain(..).map(|child| Arrival::Child(Box::new(child))).collect();
        let (postponed, notified) = self.shard.registry.publish(self.shard.id, holdings, children, now);
        self.shard.unpublished = postponed;
        effects.extend(notified.into_iter().map(Effect::Notify));
    }

    fn holding(&self, range: RangeId) -> Option<Holding> {
        let destroyed = self.destroyer.is_destroying(range).then_some(ALL_REPLICAS);
        Some(Holding {
            lowest: destroyed.or_else(|| self.replicas.any_id(range)).or_else(|| self.pending_splits.id(range))?,
            data: self.replicas.with_data(range).map(|(_, descriptor)| descriptor.span.clone()),
            is_installing_snapshot: self.snapshots.is_receiving(range),
            merge_partner: self.replicas.get(range).and_then(Replica::merge_partner),
        })
    }

    fn can_move(&self, range: RangeId) -> bool {
        self.replicas.get(range).is_some_and(|replica| replica.merge_partner().is_none())
            && !self.snapshots.is_in_use(range)
            && !self.pending_splits.replaying_parents(&self.replicas).contains(&range)
    }

    fn hand_over(&mut self, ctx: &Ctx<'_>, range: RangeId, to: ShardId, out: &mut IterationOutput) {
        self.feeds.end_segments_of(range, &mut self.replicas);
        let Some((mut replica, is_suspect)) = self.replicas.detach(range) else { return };
        replica.retention_mut().forget_marks();
        replica.cancel_gc_page();
        replica.release_held();
        self.sleep.remove(range);
        self.scheduler.cancel_timer(range);
        self.cache_budget.record(range, 0);
        let moved = Moved {
            replica,
            ready_in_flight: self.appends.take_range(range),
            post_flush: self.flushes.take_range(range),
            verdict: self.verdicts.detach(range),
            is_suspect,
            size_limit: self.reporter.detach(range),
            load: self.shard.balancer.take_load(range),
        };
        self.shard.registry.hand_over(Arrival::Moved(Box::new(moved)), to, ctx.now);
        out.effects.extend([Effect::Notify(to), Effect::Count("flotilla_raftstore_handovers_total", 1)]);
    }

    /// Keeps the events that this shard must handle, and forwards those whose ranges have moved since they were
    /// routed. An event that has overtaken its replica comes back to this shard in a later step.
    pub(in crate::raftstore) fn forward_foreign(&mut self, events: &mut Vec<Event>, out: &mut IterationOutput) {
        if !self.shard.has_siblings() {
            return;
        }
        let is_own = |range| self.replicas.get(range).is_some() || self.shard.owns(range);
        let mut forward = |event: Event| out.effects.push(Effect::Forward(Box::new(event)));
        events.retain_mut(|event| match (event.destination(), event) {
            (Destination::Owner(range), _) if is_own(range) => true,
            (Destination::Owner(_), event) => {
                // The I/O layer has already stopped counting the result's size, and must not subtract it twice.
                if let Event::ReadFinished(FinishedRead { bytes, .. }) = event {
                    *bytes = 0;
                }
                // The replacement is removed at once.
                forward(std::mem::replace(event, Event::SupportChanged));
                false
            }
            (_, Event::Message { from, message }) => {
                if let Some(message) = extract_heartbeats(message, |range| !is_own(range)) {
                    forward(Event::Message { from: *from, message });
                }
                true
            }
            _ => true,
        });
        for event in &*events {
            if let Event::Request { request, .. } = event
                && is_read(&request.command)
            {
                self.shard.balancer.add_load(request.range, 1);
            }
        }
    }

    /// Adds the replicas that other shards have handed over.
    pub(in crate::raftstore) fn adopt_replicas(&mut self, ctx: &Ctx<'_>, out: &mut IterationOutput) {
        if !self.shard.registry.has_work(self.shard.id) {
            return;
        }
        for arrival in self.shard.registry.take_arrivals(self.shard.id, ctx.now) {
            let range = arrival.descriptor().range;
            out.has_adopted = true;
            match arrival {
                Arrival::Moved(moved) => self.adopt(ctx, range, *moved, out),
                Arrival::Child(child) => self.start_split_child(ctx, *child, out),
            }
            let absorbing = self.shard.registry.absorbing_range(range);
            self.scheduler.enqueue_all(absorbing.into_iter().filter(|left| self.replicas.get(*left).is_some()));
        }
        self.shard.moves.extend(self.shard.registry.needed_elsewhere(self.shard.id));
    }

    fn adopt(&mut self, ctx: &Ctx<'_>, range: RangeId, moved: Moved, out: &mut IterationOutput) {
        let Moved { mut replica, ready_in_flight, post_flush, verdict, is_suspect, size_limit, load } = moved;
        out.readies.extend(ready_in_flight.map(|number| (range, number)));
        if replica.retention().flushed < replica.state().applied.pos.index {
            out.applied.push(range);
        }
        if post_flush.iter().any(PostFlushAction::is_urgent) {
            out.effects.push(Effect::Flush);
        }
        out.post_flush.extend(post_flush);
        // The replica has missed any event for all shards that this shard handled before the adoption, and the previous
        // one after the handover. Apply the current state instead.
        self.sleep.adopt(ctx, &mut replica);
        if self.health.is_suspended() {
            replica.reject_waiting(&mut out.effects);
        }
        self.reporter.adopt(&mut replica, size_limit, ctx.mono);
        self.verdicts.attach(range, verdict);
        self.shard.balancer.add_load(range, load);
        self.replicas.attach(replica, is_suspect);
        self.scheduler.enqueue(range);
    }
}

/// The end of a step, and the time between steps.
impl RaftStore {
    /// Coalesces the iteration's heartbeats with those of the other shards, and chooses replicas to move.
    pub(in crate::raftstore) fn coordinate_shards(&mut self, ctx: &Ctx<'_>, out: &mut IterationOutput) {
        if !self.shard.has_siblings() {
            return;
        }
        self.shard.heartbeats.exchange(ctx.mono, out);
        if self.shard.balancer.advance(self.shard.id, ctx.mono) && self.health.may_campaign() {
            let can_move = |range| self.can_move(range) && !self.shard.is_named_in_merge(range);
            let moves = self.shard.balancer.plan(self.shard.id, can_move);
            self.shard.moves.extend(moves);
        }
    }

    /// Returns whether other shards may be waiting for the start of the next step.
    pub(in crate::raftstore) fn has_work_for_siblings(&self) -> bool {
        let shard = &self.shard;
        shard.has_siblings()
            && (self.replicas.has_changes() || !shard.moves.is_empty() || shard.registry.has_work(shard.id))
    }

    /// Returns the status of the replicas that this shard owns, but has not adopted yet.
    pub(in crate::raftstore) fn status_in_transit(&self) -> Vec<RangeStatus> {
        self.shard.registry.in_transit(self.shard.id, |arrival| match arrival {
            Arrival::Moved(moved) => Some(RangeStatus::of(&moved.replica)),
            Arrival::Child(_) => None,
        })
    }
}

/// Returns whether a command is served without a Raft entry.
fn is_read(command: &Command) -> bool {
    matches!(command, Command::Read { .. }) || matches!(command, Command::Txn { op, .. } if !op.locks())
}

/// Removes the heartbeats or responses for some ranges from a batch, and returns them if there are any.
fn extract_heartbeats(batch: &mut PeerMessage, matches: impl Fn(RangeId) -> bool) -> Option<PeerMessage> {
    match batch {
        PeerMessage::RaftHeartbeats(all) => {
            let part: Vec<_> = all.extract_if(.., |heartbeat| matches(heartbeat.range)).collect();
            (!part.is_empty()).then_some(PeerMessage::RaftHeartbeats(part))
        }
        PeerMessage::RaftHeartbeatResponses(all) => {
            let part: Vec<_> = all.extract_if(.., |response| matches(response.range)).collect();
            (!part.is_empty()).then_some(PeerMessage::RaftHeartbeatResponses(part))
        }
        _ => None,
    }
}
