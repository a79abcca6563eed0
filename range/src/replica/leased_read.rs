//! Current reads that the holder of a read lease serves without the leader (docs/design/read-leases.md, R3).
//!
//! A read is recorded in the holder's timestamp cache before its reply is sent, or before it enters the read pool. The
//! leader learns of it before any write to its keys. A read in the pool therefore stays valid whatever happens next.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc::{ReadWindow, Scanner};
use flotilla_types::{
    Command, KeySpan, RangeError, RangeRequest, Read, ReadAt, SafetyRule, StoreId, Timestamp, TxnHeader, TxnOp, Wait,
};

use super::Replica;
use super::follower_read::{FollowerRead, FollowerResult};
use super::request::read_class;
use crate::eval::request_index::RequestIndex;
use crate::eval::txn::lock_view::LockView;
use crate::eval::txn::ops::Evaluation;
use crate::eval::{EvalError, Evaluated, reads};
use crate::event::ReadTask;
use crate::iteration::IterationOutput;
use crate::message::{Grant, GrantAck, GrantId, PeerMessage, ReadLeaseMessage, ServedRead};
use crate::raft::{Ctx, Role};
use crate::read_lease::{Coverage, HeldLease, ReceivedRenewals, Renewals};

/// The time that a blocked read waits in addition to a round trip, for the log syncs of the write.
const WAIT_MARGIN: Duration = Duration::from_millis(10);

/// The outcome of an attempt to serve a read under a read lease.
pub(crate) enum LeasedRead {
    Attempted(FollowerRead),
    /// A write to the keys is in flight, or the clock has not reached the read's timestamp. The value is the longest
    /// wait that costs less than going to the leader.
    Blocked(Duration),
    /// The replica is named as a holder, but has no lease that covers the read.
    Expired,
}

/// The holder's side.
impl Replica {
    fn held_lease(&mut self) -> &mut HeldLease {
        let safety = self.core.group.safety();
        self.held.get_or_insert_with(|| Box::new(HeldLease::new(safety)))
    }

    fn grant_ack(&self, ctx: &Ctx<'_>, boot: u32, id: GrantId, reads: Vec<ServedRead>) -> PeerMessage {
        let has_resigned = self.held.as_ref().is_some_and(|held| held.has_resigned());
        let ack = GrantAck { range: self.core.range(), from: self.id(), boot, id, clock: ctx.now, reads, has_resigned };
        PeerMessage::ReadLease(Box::new(ReadLeaseMessage::GrantAck(ack)))
    }

    /// Handles a grant from the store `leader`, and returns the acknowledgement. `boot` is this store's boot count.
    pub(crate) fn on_grant(&mut self, ctx: &Ctx<'_>, leader: StoreId, grant: Grant, boot: u32) -> Option<PeerMessage> {
        if grant.to != self.id() || self.group().quarantine_reason().is_some() {
            return None;
        }
        let (id, applied) = (grant.id, self.core.state.applied.pos.index);
        let reads = self.held_lease().receive(leader, grant, boot, applied)?;
        Some(self.grant_ack(ctx, boot, id, reads))
    }

    /// Gives up this replica's read lease and all later ones, because the store is shutting down. Returns the message
    /// that keeps the leader from waiting for the lease to expire, with its destination.
    pub(crate) fn resign_read_lease(&mut self, ctx: &Ctx<'_>, boot: u32) -> Option<(StoreId, PeerMessage)> {
        if self.core.state.read_lease_holders.is_empty() {
            return None;
        }
        let (leader, id) = self.held_lease().resign()?;
        Some((leader, self.grant_ack(ctx, boot, id, Vec::new())))
    }

    /// Returns a request for a new grant and its destination, unless one was sent recently or the leader is unknown.
    pub(crate) fn request_grant(&mut self, ctx: &Ctx<'_>, boot: u32) -> Option<(StoreId, PeerMessage)> {
        let (leader, term) = (self.core.leader_store()?, self.group().term());
        let is_due = self.held_lease().take_request(ctx.mono);
        is_due.then(|| (leader, self.grant_ack(ctx, boot, GrantId { term, sequence: 0 }, Vec::new())))
    }

    /// Returns whether this replica is named as a holder and does not lead, and `command` is a read that it may serve.
    pub(crate) fn may_hold_lease_for(&self, command: &Command) -> bool {
        self.core.state.read_lease_holders.contains(&self.group().store())
            && self.group().role().role != Role::Leader
            && command.suits_read_lease()
    }

    /// Returns the error for a request that only the leader can serve now.
    pub(super) fn redirect(&self, command: &Command) -> RangeError {
        let holders = &self.core.state.read_lease_holders;
        if holders.is_empty() || !command.suits_read_lease() {
            return self.core.not_leaseholder();
        }
        let (range, leader, term) = (self.core.range(), self.core.leader_store(), self.group().term());
        RangeError::NoReadLease { range, leader, term, holders: holders.to_vec() }
    }

    /// Attempts a read for which `may_hold_lease_for` is true. `engine` must not block, and is `None` if it lacks
    /// something that this replica has applied.
    pub(crate) fn try_leased_read(
        &mut self,
        ctx: &Ctx<'_>,
        engine: Option<&dyn Reader>,
        request: &RangeRequest,
        renewals: &ReceivedRenewals,
    ) -> LeasedRead {
        let (command, declined) = (&request.command, LeasedRead::Attempted(FollowerRead::NeedsLeaseholder));
        let Ok(span) = self.core.validate(command) else { return declined };
        if ctx.support.is_out_of_service() {
            return declined;
        }
        let (window, oldest) = window_of(command, self.core.current_window(ctx));
        let state = &self.core.state;
        if !self.is_trusted() || state.offline_job().is_some() || state.check_gc_threshold(oldest).is_err() {
            return declined;
        }
        let (spans, owner, can_forward) = match command {
            Command::Txn { header, op } => (op.batch_spans(), Some(header.meta.id), header.can_forward),
            _ => (None, None, false),
        };
        let spans: Vec<KeySpan> = spans.unwrap_or_else(|| vec![span]);
        let (core, Some(held)) = (&mut self.core, &mut self.held) else { return LeasedRead::Expired };
        // A write that has not waited for this holder is above the end of the holder's lease. The lease must cover the
        // clock too, because a transaction must see its own writes at any timestamp. If such a write has not waited,
        // its reply has advanced the gateway's clock beyond the lease, and this request has brought that reading here.
        let latest =
            if core.group.follows(SafetyRule::UncertaintyLimit) { window.limit.max(ctx.now) } else { window.at };
        let blocked = LeasedRead::Blocked(held.round_trip() + WAIT_MARGIN);
        let engine = match (held.coverage(&spans, latest, core.state.applied.pos.index, renewals), engine) {
            (Coverage::Expired, _) => return LeasedRead::Expired,
            // As at the leader, no reply is sent before the clock has reached its timestamp.
            (Coverage::Covered, Some(engine)) if window.at <= ctx.now => engine,
            _ => return blocked,
        };
        let is_local_limit = matches!(command, Command::Read { read: Read::LocalLimit { .. }, .. });
        let rule = if is_local_limit { SafetyRule::AwaitIntents } else { SafetyRule::NoIntents };
        let may_have_locks = match core.may_have_locks(ctx, engine) {
            Ok(may_have_locks) => may_have_locks && core.group.follows(rule),
            Err(error) => return LeasedRead::Attempted(FollowerRead::Evaluated(Err(error.into()))),
        };
        let read = CoveredRead { window, now: ctx.now, newest: core.newest_timestamp(), may_have_locks };
        let result = match command {
            Command::Txn { op, .. } => read.evaluate(&reads::if_short_op(engine, op), command),
            _ => read.evaluate(&reads::if_short(engine), command),
        };
        // A failed read is recorded too, because its error reveals something about the keys.
        let at = match &result {
            Ok(None) => return blocked,
            Ok(Some(reply)) if can_forward => window.at.max(reply.timestamp),
            Err(_) if can_forward => window.at.max(ctx.now.min(window.limit)),
            _ => window.at,
        };
        if !is_local_limit {
            spans.iter().for_each(|span| held.record_read(span, at, owner));
        }
        if !matches!(result, Err(EvalError::WouldBlock)) {
            return LeasedRead::Attempted(FollowerRead::Evaluated(result));
        }
        let (class, command) = (read_class(request), command.clone());
        let size = |result: &FollowerResult| result.iter().flatten().map(reads::reply_bytes).sum();
        let (task, handle) =
            ReadTask::new(core.range(), class, move |snapshot| read.evaluate(snapshot, &command), size);
        LeasedRead::Attempted(FollowerRead::NeedsPool(task, handle))
    }
}

/// The leader's side.
impl Replica {
    /// Handles a holder's acknowledgement from the store `from`.
    pub(crate) fn on_grant_ack(&mut self, ctx: &Ctx<'_>, from: StoreId, ack: &GrantAck) {
        if let Some((leader, core)) = self.leading() {
            leader.on_grant_ack(core, ctx, from, ack);
        }
    }

    /// Sends the grants that are due, if this replica leads. Called once per iteration, after entries are applied.
    pub(crate) fn send_grants(&mut self, ctx: &Ctx<'_>, renewals: &Renewals, out: &mut IterationOutput) {
        if let Some((leader, core)) = self.leading() {
            leader.send_grants(core, ctx, renewals, out);
        }
    }
}

/// Returns the window of a read, and the oldest timestamp that it examines. `current` is that of the current state.
fn window_of(command: &Command, current: ReadWindow) -> (ReadWindow, Timestamp) {
    let (at, limit) = match command {
        Command::Txn { op: TxnOp::Refresh { spans, to }, .. } => {
            return (ReadWindow::exactly(*to), spans.iter().map(|read| read.from).min().unwrap_or(*to));
        }
        Command::Txn { header, .. } => (header.read, header.limit),
        Command::Read { at: ReadAt::Timestamp { timestamp, limit }, .. } => (*timestamp, *limit),
        _ => (current.at, current.limit),
    };
    (ReadWindow { at, limit: limit.max(at) }, at)
}

/// What a read that the lease covers needs to know about its replica.
struct CoveredRead {
    window: ReadWindow,
    /// The highest timestamp to which the read may move.
    now: Timestamp,
    newest: Timestamp,
    may_have_locks: bool,
}

impl CoveredRead {
    /// Evaluates the read. Returns `None` if it has to wait for an intent or for the clock.
    fn evaluate(&self, reader: &dyn Reader, command: &Command) -> FollowerResult {
        // Locks without a value do not block a read, and only the leader can push a transaction.
        let (pushed_txns, unreplicated, aborted) = Default::default();
        let locks =
            LockView { reader, replicated: self.may_have_locks, unreplicated: &unreplicated, aborted: &aborted };
        let (pushed_txns, scanner) = (&pushed_txns, &Scanner::default());
        let evaluated = match command {
            Command::Read { at, read } => {
                match reads::unless_blocked(locks, scanner, read, self.window, self.newest, pushed_txns) {
                    Err(EvalError::Rejected(RangeError::Uncertain { .. })) if *at == ReadAt::Leaseholder => {
                        return Ok(None);
                    }
                    result => result?,
                }
            }
            Command::Txn { header, op } => {
                // The leader may already have removed an intent, so it must not fail a refresh here.
                let waiting =
                    (header.wait != Wait::Block).then(|| TxnHeader { wait: Wait::Block, ..(**header).clone() });
                let (header, requests) = (waiting.as_ref().unwrap_or(header), &RequestIndex::default());
                let (now, floor) = (self.now, Timestamp::ZERO);
                let run = |read| {
                    Evaluation { reader, header, read, now, floor, pushed_txns, locks, requests, scanner }.run(op)
                };
                match run(header.read) {
                    Err(EvalError::Rejected(RangeError::Uncertain { existing, .. }))
                        if header.can_forward && existing <= now =>
                    {
                        // Moving only to `existing` could meet another uncertain version.
                        run(now.min(self.window.limit))?
                    }
                    result => result?,
                }
            }
            _ => return Ok(None),
        };
        Ok(if let Evaluated::Respond(reply) = evaluated { Some(reply) } else { None })
    }
}
