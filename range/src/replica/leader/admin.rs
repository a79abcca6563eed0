//! Admin commands that take no latches: membership changes, leadership transfers, lists of successors and of read lease
//! holders, and consistency checks.
//!
//! A transfer ends the lease early by proposing `EndLease` (docs/design/leases.md, 5.3 and 5.4). From that moment the
//! leader serves no requests in this term. The command carries the highest timestamp that was served, so the next
//! leader can write above it without waiting for the lease to expire. Read leases are revoked first, so that the
//! timestamp includes their reads.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::log::LogPos;
use flotilla_types::{
    Admin, ConfTarget, Generation, KeySpan, LogIndex, RangeDescriptor, RangeError, RangeReply, ReplicaDescriptor,
    ReplicaId, ReplicaKind, Reply, SafetyRule, SplitExpiry, StoreId, Term, stable_hash,
};
use raft::eraftpb::ConfChangeV2;

use super::merge::MERGE_IN_PROGRESS;
use super::sequencer::Sequencer;
use super::txn_state::TxnState;
use crate::codec::command::Command;
use crate::event::{CallerId, Effect};
use crate::raft::{AfterEnd, CAUGHT_UP_LAG, Ctx, ProposeError};
use crate::replica::core::{ReplicaCore, internal};
use crate::replica::membership::{self, Step};
use crate::replica::sleep::is_live;
use crate::util::max_by_replica::MaxByReplica;

/// Backoff suggested to the caller of an admin command whose proposal was dropped.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The reasons of `NotReady` errors that several commands share.
pub(super) const MEMBERSHIP_CHANGING: &str = "a membership change is in progress";
const LEADER_MUST_MOVE: &str = "its leadership must move before its replicas can change";

/// What the end of a lease passes on to the next leader: the unproposed requests and the unreplicated locks.
type Handover<'a> = (&'a mut Sequencer, &'a TxnState);

/// Returns the error for an admin command that should be sent again shortly.
pub(super) fn not_ready(core: &ReplicaCore, reason: impl Into<Cow<'static, str>>) -> RangeError {
    RangeError::NotReady { range: core.range(), reason: reason.into() }
}

fn proposals_full() -> RangeError {
    RangeError::Overloaded { queue: "the range's queue of uncommitted proposals".into(), retry_after: RETRY_AFTER }
}

/// Encodes an entry that replicates the unreplicated locks in `span` and then runs `commands`, which take the span
/// from this lease.
pub(super) fn encode_with_locks(core: &ReplicaCore, txns: &TxnState, span: &KeySpan, commands: &[&Command]) -> Bytes {
    let locks = txns.handover(span).filter(|_| core.group.safety().hands_over_locks());
    core.encode_entry(locks.iter().chain(commands.iter().copied()).map(internal).collect())
}

/// Proposes `command` in an entry of its own.
pub(super) fn propose(core: &mut ReplicaCore, ctx: &Ctx<'_>, command: &Command) -> Result<LogPos, RangeError> {
    let data = core.encode_command(command);
    propose_entry(core, ctx, data)
}

/// Proposes an encoded entry.
pub(super) fn propose_entry(core: &mut ReplicaCore, ctx: &Ctx<'_>, data: Bytes) -> Result<LogPos, RangeError> {
    core.group.propose(ctx, data).map_err(|rejection| match rejection {
        ProposeError::Full => proposals_full(),
        _ => core.not_leaseholder(),
    })
}

/// The admin commands that a leader has in flight.
#[derive(Default)]
pub(super) struct RangeAdmin {
    /// The callers of proposed commands, by log index, with the term of the proposal.
    proposed: BTreeMap<LogIndex, (Term, CallerId)>,
    /// The store to which leadership is being transferred.
    transferee: Option<StoreId>,
    /// An end of the lease that waits for the revocation of read leases, and the caller that has requested it.
    ending: Option<(AfterEnd, Option<CallerId>)>,
    /// The applied index that each follower has reported in this term.
    follower_applied: MaxByReplica<LogIndex>,
}

impl RangeAdmin {
    pub(super) const fn transferee(&self) -> Option<StoreId> {
        self.transferee
    }

    pub(super) fn is_idle(&self) -> bool {
        self.proposed.is_empty() && self.transferee.is_none() && self.ending.is_none()
    }

    /// Frees the node that the emptied map keeps allocated.
    pub(super) fn shrink(&mut self) {
        self.proposed = BTreeMap::new();
    }

    /// Returns all callers that still wait for a reply.
    pub(super) fn into_callers(self) -> impl Iterator<Item = CallerId> {
        self.proposed.into_values().map(|(_, caller)| caller).chain(self.ending.and_then(|(_, caller)| caller))
    }

    /// Returns a `NotLeaseholder` error that points to the transferee during a transfer.
    pub(super) fn not_leaseholder(&self, core: &ReplicaCore) -> RangeError {
        core.redirect_to(self.transferee)
    }

    /// Checks that the lease is usable: this term's `LeaseStart` is applied, and the term is not ending. Expiry is not
    /// checked.
    pub(super) fn check_lease(&self, core: &ReplicaCore) -> Result<(), RangeError> {
        if core.group.usable() { Ok(()) } else { Err(self.not_leaseholder(core)) }
    }

    pub(super) fn record_follower_applied(&mut self, follower: ReplicaId, applied: LogIndex) {
        self.follower_applied.record(follower, applied);
    }

    /// Runs an admin command other than a split or a merge. Returns the reply if there is nothing to do, and `None` if
    /// a command was proposed, in which case `on_applied` replies.
    pub(super) fn run(
        &mut self,
        core: &mut ReplicaCore,
        handover: Handover<'_>,
        ctx: &Ctx<'_>,
        caller: CallerId,
        admin: &Admin,
    ) -> Result<Option<RangeReply>, RangeError> {
        self.check_lease(core)?;
        if matches!(admin, Admin::TransferLeader { .. } | Admin::SetSuccessors { .. }) {
            // The sender knows that this replica leads, so its choice overrides the list from before the failover.
            core.group.end_failover();
        }
        let proposed = match admin {
            Admin::Split { .. } => unreachable!("a split is sequenced like a write"),
            Admin::Merge { .. } => unreachable!("a merge has its own coordinator"),
            Admin::TransferLeader { to } => match (self.transfer(core, handover, ctx, *to), &mut self.ending) {
                (Err(_), Some((AfterEnd::Transfer(transferee), waiting @ None)))
                    if core.state.descriptor.replica(*transferee).is_some_and(|replica| replica.store == *to) =>
                {
                    *waiting = Some(caller);
                    return Ok(None);
                }
                (result, _) => result?,
            },
            Admin::ChangeReplicas { generation, target } => {
                self.change_replicas(core, handover, ctx, *generation, target)?
            }
            Admin::SetSplitExpiry { generation, expiry } => set_split_expiry(core, ctx, *generation, *expiry)?,
            Admin::Check { check } => Some(propose(core, ctx, &Command::Check { check: *check })?),
            Admin::SetSuccessors { stores } => self.set_successors(core, ctx, stores)?,
            Admin::SetReadLeaseHolders { stores } => self.set_read_lease_holders(core, ctx, stores)?,
        };
        let Some(pos) = proposed else { return Ok(Some(descriptor_reply(core, ctx))) };
        self.proposed.insert(pos.index, (pos.term, caller));
        Ok(None)
    }

    /// Replies to the caller whose command was proposed at the index of the entry that was just applied.
    pub(super) fn on_applied(
        &mut self,
        core: &ReplicaCore,
        ctx: &Ctx<'_>,
        pos: LogPos,
        accepted: bool,
        replies: &mut Vec<Effect>,
    ) {
        let Some((term, caller)) = self.proposed.remove(&pos.index) else { return };
        let result = if term == pos.term && accepted {
            Ok(descriptor_reply(core, ctx))
        } else {
            // raft-rs replaced the entry with an empty one, or the lease had ended. The command had no effect.
            Err(self.not_leaseholder(core))
        };
        replies.push(Effect::Reply { caller, result });
    }

    /// Proposes a new successor list. Returns `None` if the range already has that list.
    fn set_successors(
        &self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        stores: &[StoreId],
    ) -> Result<Option<LogPos>, RangeError> {
        let max = RangeDescriptor::SUCCESSORS_MAX;
        if stores.len() > max {
            let message =
                format!("a successor list may name at most {max} stores, but this one names {}", stores.len());
            return Err(RangeError::Invalid { message });
        }
        if let Some((_, twice)) = stores.iter().enumerate().find(|(at, store)| stores[..*at].contains(store)) {
            return Err(RangeError::Invalid { message: format!("the successor list names {twice} twice") });
        }
        // A command that is still in flight may be about to replace the applied list.
        if self.proposed.is_empty() && *core.state.successors == *stores {
            return Ok(None);
        }
        propose(core, ctx, &Command::SetSuccessors { stores: stores.into() }).map(Some)
    }

    /// Proposes a new list of read lease holders. Returns `None` if the range already has that list.
    fn set_read_lease_holders(
        &self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        stores: &[StoreId],
    ) -> Result<Option<LogPos>, RangeError> {
        let max = RangeDescriptor::READ_LEASE_HOLDERS_MAX;
        if stores.len() > max || !stores.is_sorted_by(|a, b| a < b) {
            let message = format!("the read lease holders {stores:?} are not at most {max} stores in ascending order");
            return Err(RangeError::Invalid { message });
        }
        if self.proposed.is_empty() && *core.state.read_lease_holders == *stores {
            return Ok(None);
        }
        propose(core, ctx, &Command::SetReadLeaseHolders { stores: stores.into() }).map(Some)
    }

    /// Proposes the next step towards `target`. Returns `None` if the range already has those replicas.
    fn change_replicas(
        &mut self,
        core: &mut ReplicaCore,
        handover: Handover<'_>,
        ctx: &Ctx<'_>,
        generation: Generation,
        target: &ConfTarget,
    ) -> Result<Option<LogPos>, RangeError> {
        let (me, current) = (core.group.me(), &core.state.descriptor);
        if generation != current.generation {
            return Err(RangeError::GenerationMismatch { current: Box::new(current.clone()) });
        }
        if core.state.preparing().is_some() {
            return Err(not_ready(core, MERGE_IN_PROGRESS));
        }
        // This replica was elected in a joint configuration that demotes it. Only a voter of the new configuration can
        // finish the change (docs/design/leases.md, 5.6).
        if current.is_joint() && !current.voters_incoming().any(|voter| voter.replica == me) {
            self.transfer_away(core, handover, ctx);
            return Err(not_ready(core, LEADER_MUST_MOVE));
        }
        let can_promote =
            |replica: &ReplicaDescriptor| core.has_caught_up(replica.replica) && ctx.support.supports(replica.store);
        let is_available = |replica: &ReplicaDescriptor| replica.replica == me || is_live(ctx, replica.store);
        match membership::next_step(current, target, me, can_promote) {
            Step::Done => Ok(None),
            Step::Wait => Err(not_ready(core, "a new replica is still catching up")),
            Step::TransferLeader(candidates) => {
                self.transfer_to_any(core, handover, ctx, &candidates);
                Err(not_ready(core, LEADER_MUST_MOVE))
            }
            Step::Invalid(message) => Err(RangeError::Invalid { message: message.to_owned() }),
            Step::Change(_, next) if !next.is_quorum(is_available) => {
                Err(not_ready(core, "the new configuration would have no live majority"))
            }
            Step::Change(change, next) => match propose_conf_change(core, ctx, &change, *next) {
                Ok(pos) => Ok(Some(pos)),
                Err(ProposeError::PendingConf) => Err(not_ready(core, MEMBERSHIP_CHANGING)),
                Err(ProposeError::Full | ProposeError::Unsupported) => Err(proposals_full()),
                Err(error @ ProposeError::BadConf) => {
                    Err(RangeError::Invalid { message: format!("the membership change is not possible: {error}") })
                }
                Err(_) => Err(self.not_leaseholder(core)),
            },
        }
    }

    /// Proposes leaving a joint configuration as soon as that is possible. The proposal is rejected on a leader that is
    /// being demoted; such a leader transfers leadership when the placement driver repeats its request.
    pub(super) fn leave_joint(&self, core: &mut ReplicaCore, ctx: &Ctx<'_>) {
        if !core.state.descriptor.is_joint() || !core.group.usable() || core.group.has_pending_conf() {
            return;
        }
        if let Step::Change(change, next) = membership::leave_joint(&core.state.descriptor)
            && let Err(error) = propose_conf_change(core, ctx, &change, *next)
        {
            tracing::debug!(range = %core.range(), %error, "cannot leave the joint configuration yet");
        }
    }

    /// Starts a transfer to the voter on store `to`. Returns `None` if that is this store.
    fn transfer(
        &mut self,
        core: &mut ReplicaCore,
        handover: Handover<'_>,
        ctx: &Ctx<'_>,
        to: StoreId,
    ) -> Result<Option<LogPos>, RangeError> {
        if to == core.group.store() {
            return Ok(None);
        }
        let voter = core.state.descriptor.on_store(to).filter(|replica| replica.kind == ReplicaKind::Voter);
        let Some(transferee) = voter.map(|voter| voter.replica) else {
            let message = format!("{to} has no voter of {}: transfer leadership to a store that has one", core.range());
            return Err(RangeError::Invalid { message });
        };
        let proposed = if self.is_ready_to_lead(core, transferee) {
            self.end_lease(core, handover, ctx, AfterEnd::Transfer(transferee))
        } else {
            Err(ProposeError::IneligibleTransferee)
        };
        match proposed {
            Ok(pos) => Ok(Some(pos)),
            Err(ProposeError::NotLeader | ProposeError::NotUsable | ProposeError::Quarantined) => {
                Err(self.not_leaseholder(core))
            }
            Err(_) => Err(not_ready(core, format!("its replica on node {} cannot take over the leadership yet", to.0))),
        }
    }

    /// Starts a transfer to the first other voter in the election order that is ready to lead.
    pub(super) fn transfer_away(&mut self, core: &mut ReplicaCore, handover: Handover<'_>, ctx: &Ctx<'_>) {
        if core.group.usable() {
            let voters = core.state.descriptor.voters_incoming().map(|voter| voter.replica);
            let candidates: Vec<_> = voters.filter(|voter| *voter != core.group.me()).collect();
            self.transfer_to_any(core, handover, ctx, &candidates);
        }
    }

    /// Starts a transfer to a voter that has reported no damage in this term. Two damaged replicas that did not wait
    /// for the reports would pass the leadership back and forth.
    pub(super) fn transfer_to_intact(&mut self, core: &mut ReplicaCore, handover: Handover<'_>, ctx: &Ctx<'_>) {
        if core.group.usable() {
            let intact = core.health.intact_voters(&core.state.descriptor, core.group.me());
            let candidates: Vec<_> = intact.filter(|voter| self.follower_applied.get(*voter).is_some()).collect();
            self.transfer_to_any(core, handover, ctx, &candidates);
        }
    }

    /// Starts a transfer to the listed successor that should have won the failover that elected this leader, once it
    /// has caught up. Raft cannot elect it if its log is even one entry shorter (docs/design/leases.md, 8.5).
    pub(super) fn transfer_to_successor(&mut self, core: &mut ReplicaCore, handover: Handover<'_>, ctx: &Ctx<'_>) {
        if core.group.usable()
            && let Some((voter, store)) = core.group.passed_over_voter(ctx)
            && core.state.successors.contains(&store)
        {
            self.transfer_to_any(core, handover, ctx, &[voter]);
        }
    }

    /// Starts a transfer to the first of `candidates`, in election order, that is ready to lead.
    fn transfer_to_any(
        &mut self,
        core: &mut ReplicaCore,
        handover: Handover<'_>,
        ctx: &Ctx<'_>,
        candidates: &[ReplicaId],
    ) {
        let descriptor = &core.state.descriptor;
        let mut order = descriptor.election_order(&core.state.successors);
        if core.group.was_elected_while_declining() {
            // Two stores that shut down together would otherwise pass the leadership back and forth for ever.
            let term = core.group.term();
            order.sort_unstable_by_key(|store| stable_hash(term.0, store.0));
        }
        let voters = order.iter().filter_map(|store| descriptor.on_store(*store)).map(|voter| voter.replica);
        let is_ready = |id: &ReplicaId| self.is_ready_to_lead(core, *id) && core.group.can_transfer(ctx, *id).is_ok();
        let transferee = voters.filter(|id| candidates.contains(id)).find(is_ready);
        if let Some(transferee) = transferee
            && let Err(error) = self.end_lease(core, handover, ctx, AfterEnd::Transfer(transferee))
        {
            tracing::debug!(range = %core.range(), %error, "could not start a leadership transfer");
        }
    }

    /// Ends the lease and campaigns in a higher term. A follower whose term is ahead of the leader's rejects its
    /// messages until then.
    pub(super) fn end_lease_and_campaign(&mut self, core: &mut ReplicaCore, handover: Handover<'_>, ctx: &Ctx<'_>) {
        if let Err(error) = self.end_lease(core, handover, ctx, AfterEnd::SelfTransfer) {
            tracing::debug!(range = %core.range(), %error, "could not end the lease to start a new term");
        }
    }

    /// Returns whether `replica` could serve immediately as leader, without first receiving or applying many entries. A
    /// replica that has not reported its applied index in this term is assumed to be current. A damaged replica takes
    /// over only from another one.
    fn is_ready_to_lead(&self, core: &ReplicaCore, replica: ReplicaId) -> bool {
        let last = core.group.last().index.0;
        core.has_caught_up(replica)
            && (core.health.is_damaged() || !core.health.is_peer_damaged(replica))
            && self.follower_applied.get(replica).is_none_or(|applied| last.saturating_sub(applied.0) <= CAUGHT_UP_LAG)
    }

    /// Proposes `command`, ends the lease in the same entry, and campaigns in the next term.
    pub(super) fn end_lease_with(
        &mut self,
        core: &mut ReplicaCore,
        (sequencer, txns): Handover<'_>,
        ctx: &Ctx<'_>,
        command: &Command,
    ) -> Result<LogPos, ProposeError> {
        if core.group.follows(SafetyRule::RevokeMerge) && !sequencer.revoke_read_leases(ctx.mono) {
            return Err(ProposeError::RevokingReadLeases);
        }
        // The clock covers the resolved timestamps of idle watch segments, which are not recorded as reads yet.
        let end = Command::EndLease { floor: core.max_served().max(ctx.now) };
        let data = encode_with_locks(core, txns, core.span(), &[command, &end]);
        self.propose_end(core, sequencer, ctx, data, AfterEnd::SelfTransfer)
    }

    /// Repeats an end of the lease that has waited for the revocation of read leases.
    pub(super) fn resume_ending(
        &mut self,
        core: &mut ReplicaCore,
        handover: Handover<'_>,
        ctx: &Ctx<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Some((then, caller)) = self.ending.take() else { return };
        match (self.end_lease(core, handover, ctx, then), caller) {
            (Err(ProposeError::RevokingReadLeases), _) => self.ending = Some((then, caller)),
            (Ok(pos), Some(caller)) => drop(self.proposed.insert(pos.index, (pos.term, caller))),
            (Err(error), Some(caller)) => {
                let error = self.check_lease(core).err().unwrap_or_else(|| not_ready(core, error.to_string()));
                effects.push(Effect::Reply { caller, result: Err(error) });
            }
            (_, None) => {}
        }
    }

    /// Proposes `EndLease`. If read leases have to be revoked first, `resume_ending` does so later.
    fn end_lease(
        &mut self,
        core: &mut ReplicaCore,
        (sequencer, txns): Handover<'_>,
        ctx: &Ctx<'_>,
        then: AfterEnd,
    ) -> Result<LogPos, ProposeError> {
        match then {
            AfterEnd::Transfer(to) => core.group.can_transfer(ctx, to)?,
            AfterEnd::SelfTransfer if !core.group.usable() => return Err(ProposeError::NotUsable),
            AfterEnd::SelfTransfer => {}
        }
        if core.group.follows(SafetyRule::RevokeTransfer) && !sequencer.revoke_read_leases(ctx.mono) {
            self.ending.get_or_insert((then, None));
            return Err(ProposeError::RevokingReadLeases);
        }
        let data = encode_with_locks(core, txns, core.span(), &[&Command::EndLease { floor: core.max_served() }]);
        self.propose_end(core, sequencer, ctx, data, then)
    }

    /// Proposes an entry that ends with `EndLease`, and moves all unproposed requests to the queue that waits for the
    /// next leader. Commands that are already in the log precede the entry and still take effect.
    fn propose_end(
        &mut self,
        core: &mut ReplicaCore,
        sequencer: &mut Sequencer,
        ctx: &Ctx<'_>,
        data: Bytes,
        then: AfterEnd,
    ) -> Result<LogPos, ProposeError> {
        let pos = core.group.propose_end(ctx, data, then)?;
        if let AfterEnd::Transfer(transferee) = then {
            self.transferee = core.state.descriptor.replica(transferee).map(|replica| replica.store);
        }
        core.leader_wait.open(ctx.mono);
        sequencer.take_all().into_iter().for_each(|pending| core.leader_wait.push(pending));
        Ok(pos)
    }
}

/// Proposes a new split expiry. Returns `None` if the range already has it.
fn set_split_expiry(
    core: &mut ReplicaCore,
    ctx: &Ctx<'_>,
    generation: Generation,
    expiry: SplitExpiry,
) -> Result<Option<LogPos>, RangeError> {
    let current = &core.state.descriptor;
    if generation != current.generation {
        return Err(RangeError::GenerationMismatch { current: Box::new(current.clone()) });
    }
    if expiry == current.split_expiry {
        return Ok(None);
    }
    if core.state.merge.is_some() {
        return Err(not_ready(core, MERGE_IN_PROGRESS));
    }
    if current.is_joint() || core.group.has_pending_conf() {
        return Err(not_ready(core, MEMBERSHIP_CHANGING));
    }
    propose(core, ctx, &Command::SetSplitExpiry { generation, expiry }).map(Some)
}

fn descriptor_reply(core: &ReplicaCore, ctx: &Ctx<'_>) -> RangeReply {
    RangeReply::new(ctx.now, Reply::Admin(vec![core.state.descriptor.clone()]))
}

fn propose_conf_change(
    core: &mut ReplicaCore,
    ctx: &Ctx<'_>,
    change: &ConfChangeV2,
    descriptor: RangeDescriptor,
) -> Result<LogPos, ProposeError> {
    let data = core.encode_command(&Command::ChangeReplicas { descriptor });
    core.group.propose_conf_change(ctx, change, data)
}
