//! Finds the ranges that have been unable to serve requests for longer than an election or a merge takes.
//!
//! Once per second, a shard visits its replicas that are awake or leaderless. It sets no timer and wakes no range. The
//! result goes to the store's metrics and to the placement driver, which combines the views of all replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{RangeId, Stall, StallCause, Timestamp};

use super::RaftStore;
use crate::raft::Ctx;
use crate::replica::Replica;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a cause must last. The time is measured for each range, because in a large cluster some range is between
/// two leaders at almost any moment.
const STALL_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct StallTracker {
    /// For each range that had a cause at the last check, the monotonic time since which it has had one at every check.
    since: BTreeMap<RangeId, Duration>,
    /// The ranges, awake or not, whose writes the store has rejected because of the engine's backlog. Each has the
    /// time of the last rejection, and its newest version at the first.
    rejected: BTreeMap<RangeId, (Duration, Timestamp)>,
    next_check: Duration,
}

impl StallTracker {
    pub(super) fn record_rejected_write(&mut self, replica: &Replica, mono: Duration) {
        let first = (mono, replica.state().applied.newest_version);
        self.rejected.entry(replica.descriptor().range).or_insert(first).0 = mono;
    }
}

impl RaftStore {
    /// Publishes the shard's stalled ranges in the registry, if a check is due.
    pub(super) fn check_stalls(&mut self, ctx: &Ctx<'_>) {
        if ctx.mono < self.stalls.next_check {
            return;
        }
        self.stalls.rejected.retain(|range, (last, newest)| {
            let is_unwritten = |it: &Replica| it.group().usable() && it.state().applied.newest_version == *newest;
            ctx.mono < *last + 2 * CHECK_INTERVAL && self.replicas.get(*range).is_some_and(is_unwritten)
        });
        let rejecting = self.stalls.rejected.keys().map(|range| (*range, StallCause::EngineBacklog));
        let of_leaders = self.awake_leaders().filter_map(|it| Some((it.descriptor().range, it.stall_cause(ctx.mono)?)));
        let leaderless = self.leaderless(ctx.support).map(|range| (range, StallCause::NoLeader));
        let (mut since, mut stalls) = (BTreeMap::new(), Vec::new());
        // If a range has several causes, the last one counts.
        for (range, cause) in rejecting.chain(of_leaders).chain(leaderless).collect::<BTreeMap<_, _>>() {
            let began = self.stalls.since.get(&range).copied().unwrap_or(ctx.mono);
            since.insert(range, began);
            if let Some(replica) = self.replicas.get(range).filter(|_| began + STALL_TIME <= ctx.mono) {
                stalls.push(Stall { range, term: replica.group().term(), cause });
            }
        }
        (self.stalls.since, self.stalls.next_check) = (since, ctx.mono + CHECK_INTERVAL);
        self.registry().set_stalls(self.shard.id(), stalls);
    }
}
