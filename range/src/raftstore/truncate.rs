//! Logs that are given up: see `truncation` for how much.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::log::LogOp;
use flotilla_types::{LogIndex, RangeId, StoreId};

use super::RaftStore;
use crate::event::{Effect, FlushMark};
use crate::iteration::IterationOutput;
use crate::raft::{Ctx, Role};
use crate::raftstore::flush::PostFlushAction;
use crate::replica::Replica;
use crate::replica::truncation::Holder;
use crate::snapshot::LogSize;

/// A restart takes less, and to catch up after it.
const RESTART: Duration = Duration::from_secs(600);

impl RaftStore {
    /// A flush covers more of the range's state.
    pub(super) fn flushed(&mut self, ctx: &Ctx<'_>, range: RangeId, through: FlushMark, turn: &mut IterationOutput) {
        let Some(replica) = self.replicas.get_mut(&range) else { return };
        if let Some(mark) = replica.keeping.flushed_through(through) {
            self.flush.wait_for(mark, PostFlushAction::MayTruncate { range });
        }
        self.truncate(ctx, range, turn);
    }

    /// The engine changes of the turn are given out: what these ranges applied is covered by the present mark.
    pub(super) fn await_flush(&mut self, applied: Vec<RangeId>) {
        let mark = self.flush.written();
        for range in applied {
            let Some(replica) = self.replicas.get_mut(&range) else { continue };
            if replica.keeping.applied(mark, replica.state.applied.pos.index) {
                self.flush.wait_for(mark, PostFlushAction::MayTruncate { range });
            }
        }
    }

    /// Old entries of these ranges pin log files.
    pub(super) fn pinned(&mut self, ctx: &Ctx<'_>, ranges: Vec<RangeId>, turn: &mut IterationOutput) {
        let mut unflushed = false;
        for range in ranges {
            let Some(replica) = self.replicas.get_mut(&range) else { continue };
            replica.keeping.urgent = true;
            unflushed |= replica.keeping.flushed < replica.state.applied.pos.index;
            self.truncate(ctx, range, turn);
        }
        if unflushed {
            turn.effects.push(Effect::Flush);
        }
    }

    /// Gives up what may be given up now.
    pub(super) fn truncate(&mut self, ctx: &Ctx<'_>, range: RangeId, turn: &mut IterationOutput) {
        let Some(replica) = self.replicas.get_mut(&range) else { return };
        if self.outgoing.is_catching_up(range) {
            let peers: Vec<_> = replica.group.peers().collect();
            let log = LogSize { bytes: replica.keeping.bytes, is_small: replica.keeping.is_small() };
            self.outgoing.track_catch_up(range, &peers, replica.group.last().index, log, ctx.mono);
        }
        let (held, truncated) = (self.outgoing.retained_index(range), replica.group.truncated().index);
        let needless = match replica.group.role().role {
            Role::Leader => {
                let needless = needless(ctx, replica, &self.left, held);
                // Once it has given much up its log is small again: followers need not keep what nobody can get from it.
                replica.keeping.keep_from = needless.max(truncated).next();
                needless
            }
            _ => replica.keeping.needless_here().min(held.unwrap_or(LogIndex(u64::MAX))),
        };
        let Some(through) = replica.keeping.through(needless, truncated, replica.slumber.asleep) else { return };
        if let Some(LogOp::Truncate { range, through }) = replica.group.truncate(through) {
            replica.keeping.truncated(truncated, through.index, replica.group.last().index);
            turn.log_ops.push(LogOp::Truncate { range, through });
            turn.effects.push(Effect::Count("flotilla_log_truncations_total", 1));
        }
    }
}

/// Up to where nobody needs a leader's log.
fn needless(ctx: &Ctx<'_>, replica: &Replica, left: &BTreeMap<StoreId, Duration>, held: Option<LogIndex>) -> LogIndex {
    let descriptor = &replica.state.descriptor;
    let holders = replica.group.peers().map(|peer| {
        let store = descriptor.replica(peer.replica).map(|replica| replica.store);
        let live = store.is_some_and(|store| ctx.support.supports(store));
        let left = store.and_then(|store| left.get(&store));
        let restarts = left.is_some_and(|at| ctx.mono.saturating_sub(*at) < RESTART);
        Holder { matched: peer.matched, live, restarts, in_snapshot: peer.in_snapshot }
    });
    replica.keeping.needless(holders, held, replica.group.last().index)
}
