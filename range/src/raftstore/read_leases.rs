//! The store's part in read leases: it dispatches their messages, sends the renewals, and keeps the reads that wait at
//! a holder (docs/design/read-leases.md).
//!
//! All shards share the renewals in both directions, and the first shard sends and receives them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::{RangeId, StoreId};

use super::scheduler::Scheduler;
use super::table::ReplicaTable;
use crate::event::{Effect, ShardId};
use crate::iteration::IterationOutput;
use crate::message::{PeerMessage, ReadLeaseMessage};
use crate::raft::{Ctx, support_until};
use crate::read_lease::{ReceivedRenewals, Renewals};

/// Maximum number of reads that wait in one range, and in all ranges of a shard. Further ones go to the leader at once.
const RANGE_WAITING_MAX: usize = 256;
const SHARD_WAITING_MAX: usize = 4096;

/// One shard's access to the renewals of its store.
#[derive(Debug, Clone)]
pub(super) struct ReadLeases {
    store: StoreId,
    boot: u32,
    pub(super) sent: Renewals,
    pub(super) received: ReceivedRenewals,
    /// When the next renewals are due, in monotonic time. `None` on other shards than the first, or if there are none.
    renew_at: Option<Duration>,
}

impl ReadLeases {
    pub(super) fn new(store: StoreId, boot: u32) -> Self {
        Self { store, boot, sent: Renewals::default(), received: ReceivedRenewals::default(), renew_at: None }
    }

    pub(super) const fn boot(&self) -> u32 {
        self.boot
    }

    pub(super) const fn next_wake(&self) -> Option<Duration> {
        self.renew_at
    }

    /// Handles a message from the store `from`. None of them wakes a range.
    pub(super) fn receive(
        &self,
        ctx: &Ctx<'_>,
        from: StoreId,
        message: ReadLeaseMessage,
        replicas: &mut ReplicaTable,
        scheduler: &mut Scheduler,
        out: &mut IterationOutput,
    ) {
        let response = match message {
            ReadLeaseMessage::Grant(grant) => {
                replicas.get_mut(grant.range).and_then(|replica| replica.on_grant(ctx, from, grant, self.boot))
            }
            ReadLeaseMessage::GrantAck(ack) => {
                if let Some(replica) = replicas.get_mut(ack.range) {
                    replica.on_grant_ack(ctx, from, &ack);
                    scheduler.enqueue(ack.range);
                }
                None
            }
            ReadLeaseMessage::Renewal(renewal) => {
                self.received.receive(from, renewal).map(|ack| PeerMessage::ReadLease(Box::new(ack)))
            }
            ReadLeaseMessage::RenewalAck { boot, number } => {
                if boot == self.boot {
                    self.sent.on_ack(from, number);
                }
                None
            }
        };
        out.messages.extend(response.map(|response| (from, response)));
    }

    /// Sends the renewals if they are due. Called at the end of each iteration of `shard`.
    pub(super) fn renew_if_due(&mut self, ctx: &Ctx<'_>, shard: ShardId, out: &mut IterationOutput) {
        if shard != ShardId(0) {
            return out.effects.extend(self.sent.take_started().then_some(Effect::Notify(ShardId(0))));
        }
        if self.renew_at.is_some_and(|at| ctx.mono < at) || self.sent.is_empty() {
            return;
        }
        let is_live = |store| ctx.support.is_supported_by(store) || ctx.support.supports(store);
        let (renewals, interval) =
            self.sent.renew(self.boot, ctx.now, |quorum| support_until(quorum, self.store, ctx.support), is_live);
        self.renew_at = (!self.sent.is_empty()).then_some(ctx.mono + interval);
        for (to, renewal) in renewals {
            out.messages.push((to, PeerMessage::ReadLease(Box::new(ReadLeaseMessage::Renewal(renewal)))));
        }
    }
}

/// Reads that wait at a holder until their keys are no longer blocked.
pub(super) struct BlockedReads<T> {
    reads: BTreeMap<RangeId, Vec<T>>,
    count: usize,
    /// The monotonic times at which to retry the reads of a range, because one of them may have waited long enough.
    timers: BTreeSet<(Duration, RangeId)>,
    /// The ranges whose reads should be retried.
    changed: BTreeSet<RangeId>,
}

impl<T> Default for BlockedReads<T> {
    fn default() -> Self {
        Self { reads: BTreeMap::new(), count: 0, timers: BTreeSet::new(), changed: BTreeSet::new() }
    }
}

impl<T> BlockedReads<T> {
    pub(super) fn has_room(&self, range: RangeId) -> bool {
        self.count < SHARD_WAITING_MAX && self.reads.get(&range).is_none_or(|reads| reads.len() < RANGE_WAITING_MAX)
    }

    /// Keeps a read until its range changes, or until the monotonic time `until`.
    pub(super) fn insert(&mut self, range: RangeId, until: Duration, read: T) {
        self.reads.entry(range).or_default().push(read);
        self.timers.insert((until, range));
        self.count += 1;
    }

    /// Records that the range has received a grant or applied entries.
    pub(super) fn on_changed(&mut self, range: RangeId) {
        if self.reads.contains_key(&range) {
            self.changed.insert(range);
        }
    }

    /// Removes the reads that should be retried.
    pub(super) fn take_due(&mut self, mono: Duration) -> Vec<T> {
        if self.timers.is_empty() && self.changed.is_empty() {
            return Vec::new();
        }
        while let Some(&(at, range)) = self.timers.first()
            && at <= mono
        {
            self.timers.pop_first();
            self.on_changed(range);
        }
        let changed = std::mem::take(&mut self.changed);
        let due: Vec<_> = changed.into_iter().filter_map(|range| self.reads.remove(&range)).flatten().collect();
        self.count -= due.len();
        if self.count == 0 {
            self.timers.clear();
        }
        due
    }

    pub(super) fn has_work(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.timers.first().map(|(at, _)| *at)
    }
}
