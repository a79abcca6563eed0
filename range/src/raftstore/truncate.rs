//! Truncates Raft logs (docs/design/durability.md, "Log truncation").
//!
//! `replica::truncation` has the retention policy for one log. This module supplies its store-wide inputs: which peers
//! are live or restarting, and which entries snapshot receivers still need.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::log::LogOp;
use flotilla_types::{LogIndex, StoreId};

use super::snapshots::Snapshots;
use crate::event::Effect;
use crate::iteration::IterationOutput;
use crate::raft::{Ctx, Role};
use crate::replica::Replica;
use crate::replica::truncation::FollowerProgress;

/// A peer counts as restarting for this long after this store withdrew its support for it in store liveness. The period
/// covers a restart and the catch-up.
const RESTART_GRACE: Duration = Duration::from_secs(600);

/// Truncates logs, and remembers which peers may be restarting so that their missing entries are kept.
#[derive(Debug, Default)]
pub(super) struct LogTruncator {
    /// When this store last withdrew its support from each peer.
    withdrawn_at: BTreeMap<StoreId, Duration>,
}

impl LogTruncator {
    pub(super) fn support_withdrawn(&mut self, peer: StoreId, mono: Duration) {
        self.withdrawn_at.insert(peer, mono);
    }

    /// Truncates a replica's log as far as the retention policy allows. On a leader, also updates the truncation point
    /// that its heartbeats announce.
    pub(super) fn truncate(
        &self,
        ctx: &Ctx<'_>,
        replica: &mut Replica,
        snapshots: &mut Snapshots,
        out: &mut IterationOutput,
    ) {
        let retained = snapshots.retained_index(replica, ctx.mono);
        let truncated = replica.group().truncated().index;
        let limit = if replica.group().role().role == Role::Leader {
            let limit = self.leader_limit(ctx, replica, retained);
            // After a large truncation the log is small again and `limit` may drop below its start. Followers need not
            // keep entries that the leader no longer has.
            replica.retention_mut().keep_from = limit.max(truncated).next();
            limit
        } else {
            replica.retention().follower_limit().min(retained.unwrap_or(LogIndex(u64::MAX)))
        };
        let Some(through) = replica.retention().truncation_point(limit, truncated, replica.is_asleep()) else { return };
        if let Some(LogOp::Truncate { range, through }) = replica.group_mut().truncate(through) {
            let flushed = replica.retention().flushed;
            assert!(through.index <= flushed, "{range} truncates {through:?}, but is flushed only through {flushed}");
            let last = replica.group().last().index;
            replica.retention_mut().truncated(truncated, through.index, last);
            out.log_ops.push(LogOp::Truncate { range, through });
            out.effects.push(Effect::Count("flotilla_log_truncations_total", 1));
        }
    }

    /// Returns the highest index of a leader's log that need not be retained for any follower.
    fn leader_limit(&self, ctx: &Ctx<'_>, replica: &Replica, retained: Option<LogIndex>) -> LogIndex {
        let descriptor = replica.descriptor();
        let followers = replica.group().peers().map(|peer| {
            let store = descriptor.replica(peer.replica).map(|replica| replica.store);
            let live = store.is_some_and(|store| ctx.support.supports(store));
            let withdrawn_at = store.and_then(|store| self.withdrawn_at.get(&store));
            let restarting = withdrawn_at.is_some_and(|at| ctx.mono.saturating_sub(*at) < RESTART_GRACE);
            FollowerProgress { matched: peer.matched, live, restarting, in_snapshot: peer.in_snapshot }
        });
        replica.retention().leader_limit(followers, retained, replica.group().last().index)
    }
}
