//! Requests that come while the leadership of a range moves.
//!
//! A leader that hands over knows who is next, but not when; and that one leads for some syncs before it may serve. Requests wait at both,
//! and go on when it is settled: here, or where the answer sends them. Refused at once they would go from one to the other, with pauses
//! that grow.

use std::time::Duration;

use super::lock_waits::LockWaitState;
use super::{PendingRequest, Replica};
use crate::event::Effect;
use crate::raft::{Ctx, Role};
use crate::util::lazy_box::ConstDefault;

/// A hand-over takes some round trips and syncs, and half a second more if the old leader has to take over again.
const LONGEST: Duration = Duration::from_secs(1);

/// See the module's page.
pub(super) struct LeaderWaitQueue {
    /// Requests may wait until then.
    until: Duration,
    waiting: Vec<PendingRequest>,
}

impl ConstDefault for LeaderWaitQueue {
    const NEW: Self = Self { until: Duration::ZERO, waiting: Vec::new() };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl LeaderWaitQueue {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// When to look again.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.waiting.iter().map(|open| open.deadline.min(self.until)).min()
    }
}

impl Replica {
    /// From now on this replica serves nothing, and it is about to lead or to hear from who does.
    pub(super) fn succession_begins(&mut self, ctx: &Ctx<'_>) {
        self.succession.until = ctx.mono + LONGEST;
    }

    /// Whether a request that came now should wait.
    pub(super) fn awaits_leader(&self, ctx: &Ctx<'_>) -> bool {
        ctx.mono < self.succession.until && !self.knows_leader()
    }

    /// Whether requests wait for a leader.
    pub(crate) fn keeps_waiting(&self) -> bool {
        self.succession.len() > 0
    }

    /// Whether requests that waited can go on.
    pub(super) fn succession_is_over(&self) -> bool {
        self.keeps_waiting() && self.knows_leader()
    }

    fn knows_leader(&self) -> bool {
        let role = self.group.role();
        // A lost replica will never hear of a leader.
        self.group.quarantine_reason().is_some()
            || self.group.usable()
            || (role.role != Role::Leader && role.leader.is_some())
    }

    /// Lets a request wait. It starts again at its admission, as if it came then.
    pub(super) fn await_leader(&mut self, open: PendingRequest) {
        self.succession.waiting.push(PendingRequest {
            stamp: None,
            proof: None,
            story: LockWaitState::default(),
            ..open
        });
    }

    /// Who waits: this replica will not say who leads.
    pub(super) fn take_waiting_for_leader(&mut self) -> Vec<PendingRequest> {
        self.succession.allocated_mut().map(|succession| std::mem::take(&mut succession.waiting)).unwrap_or_default()
    }

    /// Lets requests go on if it is settled, or has taken too long, and ends those whose time is over.
    pub(super) fn look_at_succession(&mut self, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        let awaits = self.awaits_leader(ctx);
        let Some(succession) = self.succession.allocated_mut() else { return };
        let on: Vec<PendingRequest> =
            succession.waiting.extract_if(.., |open| !awaits || open.deadline <= ctx.mono).collect();
        if !awaits {
            // Nothing of it is needed until leadership moves again.
            self.succession.take();
        }
        for open in on {
            self.again(ctx, open, effects);
        }
    }
}
