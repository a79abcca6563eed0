//! What the holder of a read lease remembers: its recent grants, and the reads that it has served.
//!
//! A grant takes effect in two steps. Its keys are blocked as soon as it arrives, so that the acknowledgement does not
//! wait for the log. The holder *adopts* it once it has applied the grant's index, and only then drops the older grants
//! with their blocks. Nothing here is durable: grants name the boot count, so a restart ends the lease.

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_types::{KeySpan, LogIndex, SafetyRule, SafetySwitches, StoreId, Timestamp, TxnId};

use super::ReceivedRenewals;
use crate::concurrency::timestamp_cache::TimestampCache;
use crate::message::{Grant, GrantId, ServedRead};

/// Maximum number of grants that a holder keeps. One that lags further behind serves nothing until it has caught up.
const GRANTS_MAX: usize = 64;
/// Minimum time between two requests for a grant.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// Whether a holder may serve a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coverage {
    Covered,
    /// A write to the keys is in flight, or the holder is behind the log. Either should end within a round trip.
    Blocked,
    /// There is no grant, it was revoked, or it ends too early.
    Expired,
}

/// The read lease of one replica.
#[derive(Debug, Default)]
pub(crate) struct HeldLease {
    /// The store that has sent `grants`.
    leader: StoreId,
    /// Grants of one term, oldest first. The newest one is never dropped.
    grants: VecDeque<Grant>,
    reads: TimestampCache,
    /// The monotonic time from which the holder may request a grant again.
    next_request: Duration,
    has_resigned: bool,
    safety: SafetySwitches,
}

impl HeldLease {
    pub(crate) fn new(safety: SafetySwitches) -> Self {
        Self { safety, ..Self::default() }
    }

    /// Blocks the keys of a grant from the store `leader`, and returns their reads for the acknowledgement. Returns
    /// `None` if the grant is outdated. `boot` is this store's boot count.
    pub(crate) fn receive(
        &mut self,
        leader: StoreId,
        grant: Grant,
        boot: u32,
        applied: LogIndex,
    ) -> Option<Vec<ServedRead>> {
        if grant.boot != boot && self.safety.follows(SafetyRule::BootCount) {
            // The grants that followed this one before the restart are forgotten.
            return Some(Vec::new());
        }
        let newest = self.grants.back().map_or(GrantId::default(), |newest| newest.id);
        if grant.id <= newest && self.safety.follows(SafetyRule::NewestGrant) {
            return None;
        }
        if grant.id.term != newest.term {
            self.grants.clear();
        } else if self.grants.len() == GRANTS_MAX {
            self.grants.pop_front();
        }
        let reads = grant.blocked.iter().filter_map(|span| {
            let (at, owner) = self.reads.newest_read(span);
            (at > Timestamp::ZERO).then(|| ServedRead { span: span.clone(), at, owner })
        });
        let reads = reads.collect();
        self.leader = leader;
        self.grants.push_back(grant);
        self.adopt(applied);
        Some(reads)
    }

    /// Drops the grants before the newest one whose index is applied. Returns whether there is such a grant.
    fn adopt(&mut self, applied: LogIndex) -> bool {
        let applied = if self.safety.follows(SafetyRule::ApplyFirst) { applied } else { LogIndex(u64::MAX) };
        while self.grants.get(1).is_some_and(|next| next.index <= applied) {
            self.grants.pop_front();
        }
        self.grants.front().is_some_and(|oldest| oldest.index <= applied)
    }

    /// Decides whether the replica may serve a read of `spans` that depends on no timestamp above `latest`.
    pub(crate) fn coverage(
        &mut self,
        spans: &[KeySpan],
        latest: Timestamp,
        applied: LogIndex,
        renewals: &ReceivedRenewals,
    ) -> Coverage {
        let is_adopted = self.adopt(applied);
        let covers =
            |grant: &Grant| latest < grant.until || latest < renewals.until(self.leader, grant.range, grant.id);
        let (Some(oldest), Some(newest)) = (self.grants.front(), self.grants.back()) else { return Coverage::Expired };
        if newest.until == Timestamp::ZERO || self.has_resigned {
            return Coverage::Expired;
        }
        if !is_adopted || !covers(oldest) {
            return if covers(newest) { Coverage::Blocked } else { Coverage::Expired };
        }
        let checked = if self.safety.follows(SafetyRule::BlockOnReceipt) { self.grants.len() } else { 1 };
        let blocks = |grant: &Grant| spans.iter().any(|span| overlaps(&grant.blocked, span));
        if self.grants.iter().take(checked).any(blocks) { Coverage::Blocked } else { Coverage::Covered }
    }

    /// Records a read, so that the leader learns of it before it writes to `span`.
    pub(crate) fn record_read(&mut self, span: &KeySpan, at: Timestamp, owner: Option<TxnId>) {
        self.reads.read(span, at, owner);
    }

    /// Returns the round-trip time between the leader and its farthest holder.
    pub(crate) fn round_trip(&self) -> Duration {
        self.grants.back().map_or(Duration::ZERO, |newest| newest.round_trip)
    }

    /// Returns whether a holder without a lease should request a grant now, and assumes that it does.
    pub(crate) fn take_request(&mut self, mono: Duration) -> bool {
        let is_due = mono >= self.next_request && !self.has_resigned;
        if is_due {
            self.next_request = mono + REQUEST_INTERVAL;
        }
        is_due
    }

    /// Stops serving for the rest of this boot. Returns the leader's store and the newest grant, if there is one.
    pub(crate) fn resign(&mut self) -> Option<(StoreId, GrantId)> {
        self.has_resigned = true;
        self.grants.back().map(|newest| (self.leader, newest.id))
    }

    pub(crate) const fn has_resigned(&self) -> bool {
        self.has_resigned
    }

    /// Releases the memory that the holder of a sleeping range does not need.
    pub(crate) fn shrink(&mut self, applied: LogIndex) {
        self.adopt(applied);
        self.grants.shrink_to_fit();
        self.reads.shrink();
    }
}

/// Returns whether one of `sorted`, which are disjoint, overlaps `span`.
fn overlaps(sorted: &[KeySpan], span: &KeySpan) -> bool {
    sorted.get(sorted.partition_point(|other| other.end <= span.start)).is_some_and(|other| other.start < span.end)
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys::user;
    use flotilla_types::{RangeId, ReplicaId, Term};

    use super::*;

    const BOOT: u32 = 2;
    const UNTIL: Timestamp = Timestamp::from_wall(100);

    fn span(key: &str) -> KeySpan {
        KeySpan::point(user(key.as_bytes()))
    }

    fn grant(sequence: u64, index: u64, blocked: &[&str]) -> Grant {
        Grant {
            range: RangeId(1),
            to: ReplicaId(2),
            boot: BOOT,
            id: GrantId { term: Term(6), sequence },
            index: LogIndex(index),
            until: UNTIL,
            blocked: blocked.iter().copied().map(span).collect(),
            round_trip: Duration::ZERO,
        }
    }

    fn receive(lease: &mut HeldLease, grant: Grant) -> Option<Vec<ServedRead>> {
        lease.receive(StoreId(1), grant, BOOT, LogIndex(10))
    }

    fn coverage(lease: &mut HeldLease, key: &str, applied: u64) -> Coverage {
        lease.coverage(&[span(key)], Timestamp::from_wall(50), LogIndex(applied), &ReceivedRenewals::default())
    }

    #[test]
    fn key_is_blocked_on_receipt_and_unblocked_once_the_index_is_applied() {
        let mut lease = HeldLease::default();
        receive(&mut lease, grant(1, 10, &[]));
        lease.record_read(&span("a"), Timestamp::from_wall(40), None);
        let reads = receive(&mut lease, grant(2, 11, &["a", "c"])).unwrap();
        assert_eq!(reads, [ServedRead { span: span("a"), at: Timestamp::from_wall(40), owner: None }]);
        receive(&mut lease, grant(3, 12, &[]));
        assert_eq!(
            [coverage(&mut lease, "a", 10), coverage(&mut lease, "b", 10)],
            [Coverage::Blocked, Coverage::Covered]
        );
        assert_eq!(coverage(&mut lease, "a", 11), Coverage::Blocked);
        assert_eq!(coverage(&mut lease, "a", 12), Coverage::Covered);
        let at_the_end = lease.coverage(&[span("a")], UNTIL, LogIndex(12), &ReceivedRenewals::default());
        assert_eq!(at_the_end, Coverage::Expired);
    }

    #[test]
    fn older_grant_and_one_for_another_boot_unblock_nothing() {
        let mut lease = HeldLease::default();
        receive(&mut lease, grant(2, 10, &["a"]));
        assert_eq!(receive(&mut lease, grant(1, 10, &[])), None);
        receive(&mut lease, Grant { boot: BOOT - 1, ..grant(3, 10, &[]) });
        assert_eq!(coverage(&mut lease, "a", 10), Coverage::Blocked);
    }

    #[test]
    fn holder_that_lags_keeps_a_bounded_number_of_grants_and_serves_nothing() {
        let mut lease = HeldLease::default();
        for sequence in 1..1000 {
            receive(&mut lease, grant(sequence, 9 + sequence, &[]));
        }
        assert_eq!((lease.grants.len(), coverage(&mut lease, "a", 10)), (GRANTS_MAX, Coverage::Blocked));
    }
}
