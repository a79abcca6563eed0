//! Writes that wait for others, to share an entry of the log with them.
//!
//! An entry has a price of its own, on all replicas, which most writes need not pay where the processor is what the store has too little of.
//! While it is busy, a write that finds an entry of its range on the way waits until that one is committed, as a group commit does. All
//! that came meanwhile goes into the next. A store that is not busy proposes everything at once.

use std::time::Duration;

use flotilla_types::Command;

use super::Replica;
use crate::concurrency::latches::LatchId;
use crate::raft::Ctx;
use crate::util::lazy_box::ConstDefault;

/// A write waits no longer, however far away the quorum is.
const LONGEST: Duration = Duration::from_millis(20);

/// See the module's page.
pub(super) struct ProposalBatcher {
    /// They hold their latches.
    writes: Vec<LatchId>,
    until: Duration,
}

impl ConstDefault for ProposalBatcher {
    const NEW: Self = Self { writes: Vec::new(), until: Duration::ZERO };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl ProposalBatcher {
    pub(super) fn join(&mut self, write: LatchId, mono: Duration) {
        if self.writes.is_empty() {
            self.until = mono + LONGEST;
        }
        self.writes.push(write);
    }

    /// When they wait no longer.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        (!self.writes.is_empty()).then_some(self.until)
    }
}

impl Replica {
    /// Whether a request that has its latches should wait for others. Steps of transactions do not: their clients wait for many of them.
    pub(super) fn gathers(&self, ctx: &Ctx<'_>, command: &Command) -> bool {
        ctx.busy && matches!(command, Command::Write { .. }) && !self.work.proposed.is_empty()
    }

    /// They go on in the next turn.
    pub(super) fn gathered(&mut self) {
        if let Some(gathering) = self.gathering.allocated_mut() {
            self.work.granted.extend(gathering.writes.drain(..));
        }
    }

    /// Forgets what has its latches and was not begun yet: it was answered.
    pub(super) fn begin_nothing(&mut self) {
        if let Some(work) = self.work.allocated_mut() {
            work.granted.clear();
        }
        self.gathering.take();
    }
}
