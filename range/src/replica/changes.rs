//! Changes of the range itself that go through its log: its replicas, and checks of them.

use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::log::LogEntry;
use flotilla_types::{
    CheckId, ConfTarget, Generation, RangeDescriptor, RangeError, RangeReply, ReplicaDescriptor, ReplicaId, Reply,
};
use raft::eraftpb::ConfChangeV2;

use super::sleep::is_live;
use super::{NOBODY, Replica};
use crate::codec::command::Command;
use crate::codec::entry::{EntryCommand, Payload};
use crate::event::{CallerId, Effect};
use crate::raft::{Ctx, ProposeError};
use crate::replica::apply::State;
use crate::replica::membership::{self, Step};

/// When a change that waits for something is to be asked for again.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Bytes of the log that a replica may lack which is to vote or to lead.
const LACKS_MAX: u64 = 32 << 20;

pub(super) type Answer = Result<RangeReply, RangeError>;

impl Replica {
    /// Proposes the one step that leads towards the target. An answer, unless it went into the log.
    pub(super) fn change_replicas(
        &mut self,
        ctx: &Ctx<'_>,
        token: CallerId,
        generation: Generation,
        target: &ConfTarget,
    ) -> Option<Answer> {
        if let Err(error) = self.check_usable() {
            return Some(Err(error));
        }
        let now = &self.state.descriptor;
        if generation != now.generation {
            return Some(Err(RangeError::GenerationMismatch { current: Box::new(now.clone()) }));
        }
        let wait =
            |queue: &'static str| Some(Err(RangeError::Overloaded { queue: queue.into(), retry_after: RETRY_AFTER }));
        // Elected half-way through a change that demotes it: only who votes afterwards can finish it (leases 5.6).
        if now.is_joint() && !now.voters_incoming().any(|voter| voter.replica == self.id()) {
            self.leave_to_others(ctx);
            return wait("the hand-over of its leadership");
        }
        match membership::next_step(now, target, self.id(), |replica| self.has_caught_up(ctx, replica)) {
            Step::Done => Some(Ok(self.present(ctx))),
            Step::Wait => wait("what its new replica still has to receive"),
            Step::HandOver(heirs) => {
                self.hand_over(ctx, &heirs);
                wait("the hand-over of its leadership")
            }
            Step::Refuse(what) => Some(Err(RangeError::Invalid { message: what.to_owned() })),
            Step::Change(_, after) if !after.is_quorum(|replica| self.is_here_or_live(ctx, replica)) => {
                wait("a living majority of the replicas that it would have")
            }
            Step::Change(change, after) => {
                let refused = self.propose_change(ctx, &change, *after, Some(token))?;
                match refused {
                    ProposeError::PendingConf => wait("its membership changes"),
                    ProposeError::Full | ProposeError::Unsupported => wait("its proposals"),
                    ProposeError::BadConf => {
                        let what = format!("the change does not fit: {refused}");
                        Some(Err(RangeError::Invalid { message: what }))
                    }
                    _ => Some(Err(self.not_leaseholder())),
                }
            }
        }
    }

    pub(super) fn present(&self, ctx: &Ctx<'_>) -> RangeReply {
        RangeReply { timestamp: ctx.now, reply: Reply::Admin(vec![self.state.descriptor.clone()]) }
    }

    fn is_here_or_live(&self, ctx: &Ctx<'_>, replica: &ReplicaDescriptor) -> bool {
        replica.replica == self.id() || is_live(ctx, replica.store)
    }

    /// Whether a replica may soon be counted on: what it lacks is on its way, and not much. Few entries may have large values.
    pub(crate) fn is_near(&self, replica: ReplicaId) -> bool {
        let group = &self.group;
        let lacks = |matched| self.keeping.bytes_above(matched, group.truncated().index, group.last().index);
        group.is_nearly_caught_up(replica)
            && group.peers().any(|peer| peer.replica == replica && lacks(peer.matched) <= LACKS_MAX)
    }

    fn has_caught_up(&self, ctx: &Ctx<'_>, replica: &ReplicaDescriptor) -> bool {
        self.is_near(replica.replica) && ctx.support.supports(replica.store)
    }

    /// Says why it was refused, if it was.
    fn propose_change(
        &mut self,
        ctx: &Ctx<'_>,
        change: &ConfChangeV2,
        after: RangeDescriptor,
        token: Option<CallerId>,
    ) -> Option<ProposeError> {
        let data = self.alone(&Command::ChangeReplicas { descriptor: after });
        match self.group.propose_conf_change(ctx, change, data) {
            Ok(pos) => {
                self.work.changing.extend(token.map(|token| (pos.index, (pos.term, token))));
                None
            }
            Err(refused) => Some(refused),
        }
    }

    /// A payload of one command that no client named.
    pub(super) fn alone(&self, command: &Command) -> Bytes {
        let commands = vec![EntryCommand { request: NOBODY, body: command.encode() }];
        Payload { term: self.group.term(), commands }.encode(self.state.descriptor.range)
    }

    /// A joint configuration is left as soon as it may be, by whoever leads. A leader that is
    /// itself demoted is refused: it hands over when the placement driver asks it to go on (`change_replicas`).
    pub(crate) fn leave_joint(&mut self, ctx: &Ctx<'_>) {
        if !self.state.descriptor.is_joint() || !self.group.usable() || self.group.has_pending_conf() {
            return;
        }
        if let Step::Change(change, after) = membership::leave(&self.state.descriptor)
            && let Some(refused) = self.propose_change(ctx, &change, *after, None)
        {
            tracing::debug!(range = %self.state.descriptor.range, %refused, "leaving the joint configuration waits");
        }
    }

    /// The library's side of an applied change.
    ///
    /// # Errors
    /// Library and descriptor disagree: the replica is lost.
    pub(super) fn apply_conf(&mut self, ctx: &Ctx<'_>, change: &ConfChangeV2) -> Result<(), String> {
        self.group.set_descriptor(&self.state.descriptor);
        self.group.apply_conf_change(ctx, change)?;
        if self.group.conf_matches(&self.state.descriptor) {
            Ok(())
        } else {
            Err("the applied membership is not the descriptor's".to_owned())
        }
    }

    /// Puts a check into the log.
    pub(super) fn check(&mut self, ctx: &Ctx<'_>, token: CallerId, check: CheckId) -> Option<Answer> {
        if let Err(error) = self.check_usable() {
            return Some(Err(error));
        }
        let data = self.alone(&Command::Check { check });
        match self.group.propose(ctx, data) {
            Ok(pos) => {
                self.work.changing.insert(pos.index, (pos.term, token));
                None
            }
            Err(ProposeError::Full) => {
                Some(Err(RangeError::Overloaded { queue: "its proposals".into(), retry_after: RETRY_AFTER }))
            }
            Err(_) => Some(Err(self.not_leaseholder())),
        }
    }

    /// The look at the engine that a check asks for.
    pub(super) fn hash(&self, check: CheckId) -> Effect {
        let State { descriptor, applied, .. } = &self.state;
        Effect::Hash { descriptor: Box::new(descriptor.clone()), replica: self.id(), check, applied: applied.pos.index }
    }

    /// Answers whoever asked for the change that stood at this entry.
    pub(super) fn reply_changed(&mut self, ctx: &Ctx<'_>, entry: &LogEntry, accepted: bool, replies: &mut Vec<Effect>) {
        let Some((term, token)) = self.work.allocated_mut().and_then(|work| work.changing.remove(&entry.pos.index))
        else {
            return;
        };
        let result = if term == entry.pos.term && accepted {
            Ok(self.present(ctx))
        } else {
            // The library put an empty entry in its place, or the term had ended: it was not done and never will be.
            Err(self.not_leaseholder())
        };
        replies.push(Effect::Reply { caller: token, result });
    }

    /// A snapshot took the place of everything that was here.
    pub(crate) fn replace_state(&mut self, state: State) {
        self.sums.take();
        self.transactions.take();
        self.keeping.restart(state.applied.pos.index);
        self.state = state;
    }
}
