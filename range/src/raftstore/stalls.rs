//! Finds the ranges that have been unable to serve requests for longer than an election or a merge takes.
//!
//! Once per second, a shard visits its replicas that are awake or leaderless. It sets no timer and wakes no range. The
//! result goes to the store's metrics and to the placement driver, which combines the views of all replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{Priority, RangeError, RangeId, RangeRequest, Stall, StallCause, Timestamp};

use super::RaftStore;
use super::admission::priority;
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
    /// The ranges, awake or not, whose requests the store has rejected. Each has its newest version at the first
    /// rejection, and the time and the cause of the last.
    rejected: BTreeMap<RangeId, (Timestamp, Duration, StallCause)>,
    next_check: Duration,
}

impl RaftStore {
    /// Records that the store's admission has rejected `request` with `error`.
    pub(super) fn record_rejection(&mut self, request: &RangeRequest, error: &RangeError, mono: Duration) {
        let cause = match error {
            RangeError::Overloaded { .. } if priority(&request.command) != Priority::Low => StallCause::EngineBacklog,
            RangeError::DiskFull { over_quota: false, .. } => StallCause::DiskFull,
            RangeError::StoreNotServing { .. } => StallCause::Suspended,
            _ => return,
        };
        if let Some(replica) = self.replicas.get(request.range) {
            let first = self.stalls.rejected.get(&request.range).map(|(newest, ..)| *newest);
            let newest = first.unwrap_or(replica.state().applied.newest_version);
            self.stalls.rejected.insert(request.range, (newest, mono, cause));
        }
    }

    /// Publishes the shard's stalled ranges in the registry, if a check is due.
    pub(super) fn check_stalls(&mut self, ctx: &Ctx<'_>) {
        if ctx.mono < self.stalls.next_check {
            return;
        }
        self.stalls.rejected.retain(|range, (newest, last, _)| {
            let is_unwritten = |it: &Replica| it.group().usable() && it.state().applied.newest_version == *newest;
            ctx.mono < *last + 2 * CHECK_INTERVAL && self.replicas.get(*range).is_some_and(is_unwritten)
        });
        let rejecting = self.stalls.rejected.iter().map(|(range, (.., cause))| (*range, *cause));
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
