//! Thresholds and bookkeeping for the expiry of transactions (docs/design/transactions.md, "The record"), which
//! `RecordContext::push` decides.
//!
//! A heartbeat is also missing if the record's range has stalled or had no leader, which a large transaction can cause
//! by its own load. Aborting a live transaction is safe, but discards its work. A *long* transaction therefore expires
//! after `LONG_EXPIRY`, or after `EXPIRY` if waiters have also pushed it for `BLOCKING_MAX` since its last heartbeat.
//!
//! A stalled range does not explain the failure of a gateway, so a blocking transaction then expires at once, even if
//! it is long. Only a *costly* one still gets `BLOCKING_MAX`, in case its gateway has merely paused.
//!
//! HAZARD: all times are read from the leader's clock. A jump forward can make a transaction expire early. A time that
//! lies in the future counts as zero time ago, which only delays the expiry.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{Timestamp, TxnId, TxnRecord};

/// A transaction counts as abandoned this long after its last heartbeat, unless its gateway is known to have failed.
pub(super) const EXPIRY: Duration = Duration::from_secs(5);
/// The expiry of a long transaction, counted from its last heartbeat or the start of the lease, whichever is later.
pub(super) const LONG_EXPIRY: Duration = Duration::from_secs(30);
/// Once a long transaction has blocked requests for this long without a heartbeat, `EXPIRY` applies to it too.
pub(super) const BLOCKING_MAX: Duration = Duration::from_secs(4);
/// How long before its evaluation a heartbeat may have been sent: a successor holds requests during a failover.
pub(super) const HEARTBEAT_DELAY_MAX: Duration = Duration::from_secs(1);
/// The age from which a transaction is long. A bulk load holds few locks, so only its age identifies it.
const LONG_AGE: Duration = Duration::from_secs(10);
/// The most that one gap between pushes adds. Waiters push every 250 ms, so a longer gap suggests a stall of the range.
const PUSH_GAP_MAX: Duration = Duration::from_millis(500);
/// Maximum number of transactions in [`BlockingTimes`].
const TXNS_MAX: usize = 1024;

/// Returns whether the transaction was old at its last heartbeat, or had many locks.
pub(super) fn is_long(record: &TxnRecord) -> bool {
    is_old(record) || has_many_locks(record)
}

/// Returns whether the transaction was old at its last heartbeat, and had many locks. Age alone is no sign of work that
/// an abort would discard: a session may hold one row lock or advisory lock for hours.
pub(super) fn is_costly(record: &TxnRecord) -> bool {
    is_old(record) && has_many_locks(record)
}

fn is_old(record: &TxnRecord) -> bool {
    record.heartbeat.since(record.meta.anchored_at) >= LONG_AGE
}

/// Every lock is on a single key, so a record has a wider span only if its coordinator has streamed writes or merged
/// more than 64 locks.
fn has_many_locks(record: &TxnRecord) -> bool {
    record.lock_spans.iter().any(|span| !span.is_point())
}

#[derive(Debug)]
struct Blocking {
    last_push_at: Timestamp,
    blocked_for: Duration,
}

/// For how long each long transaction has blocked requests since its last heartbeat. Losing an entry only delays the
/// transaction's expiry.
#[derive(Debug, Default)]
pub(crate) struct BlockingTimes(BTreeMap<TxnId, Blocking>);

impl BlockingTimes {
    pub(crate) fn blocked_for(&self, txn: TxnId) -> Duration {
        self.0.get(&txn).map_or(Duration::ZERO, |blocking| blocking.blocked_for)
    }

    /// Records that a request has to keep waiting for `txn`. Above the limit, evicts the least recently pushed one.
    pub(crate) fn record_wait(&mut self, txn: TxnId, now: Timestamp) {
        let blocking = self.0.entry(txn).or_insert(Blocking { last_push_at: now, blocked_for: Duration::ZERO });
        blocking.blocked_for += now.since(blocking.last_push_at).min(PUSH_GAP_MAX);
        blocking.last_push_at = now;
        if self.0.len() > TXNS_MAX
            && let Some((&stalest, _)) = self.0.iter().min_by_key(|(_, blocking)| blocking.last_push_at)
        {
            self.0.remove(&stalest);
        }
    }

    /// Forgets `txn`, which has sent a heartbeat or has ended.
    pub(crate) fn remove(&mut self, txn: TxnId) {
        self.0.remove(&txn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_entries_do_not_evict_an_older_transaction_that_is_being_pushed() {
        let (txn, mut times) = (|n: usize| TxnId((n as u128).to_be_bytes()), BlockingTimes::default());
        let start = Timestamp::from_wall(1);
        (1..=TXNS_MAX).for_each(|n| times.record_wait(txn(n), start));
        (1..=3).for_each(|pushes| times.record_wait(txn(0), start.plus(PUSH_GAP_MAX * pushes)));
        assert_eq!((times.blocked_for(txn(0)), times.0.len()), (PUSH_GAP_MAX * 2, TXNS_MAX));
    }
}
