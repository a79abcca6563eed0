//! What is known at an anchor of what its transaction waits for, so that whoever waits for that one can follow the way and see
//! whether it leads back to himself (`kv`, txn/deadlock.rs).
//!
//! Memory of a leader, and a hint: a lost entry comes again with the next push, a stale one costs a restart at worst.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{TxnId, WaitsFor};

/// How long a wait is believed in after it was last heard of. Longer than the longest pause between two pushes.
const WAIT_LIVES: Duration = Duration::from_secs(1);
/// Waits that an anchor's range remembers.
const KEPT_MAX: usize = 16 << 10;

/// What the transactions wait for whose records lie in a range.
#[derive(Debug, Default)]
pub(crate) struct WaitGraph {
    /// By who waits and who is awaited: until when it is believed.
    known: BTreeMap<(TxnId, TxnId), (Duration, WaitsFor)>,
}

impl WaitGraph {
    pub(crate) const NONE: Self = Self { known: BTreeMap::new() };

    /// A transaction waits.
    pub(crate) fn insert(&mut self, waiter: TxnId, wait: &WaitsFor, mono: Duration) {
        if self.known.len() >= KEPT_MAX {
            self.known.retain(|_, (until, _)| *until > mono);
        }
        if self.known.len() < KEPT_MAX {
            self.known.insert((waiter, wait.holder.id), (mono + WAIT_LIVES, wait.clone()));
        }
    }

    /// A transaction has ended.
    pub(crate) fn remove(&mut self, txn: TxnId) {
        let gone: Vec<_> = self.of(txn).map(|(key, _)| *key).collect();
        for key in gone {
            self.known.remove(&key);
        }
    }

    fn of(&self, waiter: TxnId) -> impl Iterator<Item = (&(TxnId, TxnId), &(Duration, WaitsFor))> {
        self.known.range((waiter, TxnId([0; 16]))..=(waiter, TxnId([0xff; 16])))
    }

    /// What a transaction waits for.
    pub(crate) fn waits_of(&self, waiter: TxnId, mono: Duration) -> Vec<WaitsFor> {
        self.of(waiter).filter(|(_, (until, _))| *until > mono).map(|(_, (_, wait))| wait.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Isolation, Priority, PushKind, RequestId, Timestamp, TxnMeta, keys};

    use super::*;

    fn wait(holder: u8) -> WaitsFor {
        let holder = TxnMeta {
            id: TxnId([holder; 16]),
            anchor: keys::user(&[holder]),
            anchored: Timestamp::from_wall(1),
            min_ts: Timestamp::from_wall(1),
            isolation: Isolation::default(),
            priority: Priority::default(),
            commit_id: RequestId([holder; 16]),
        };
        WaitsFor { key: holder.anchor.clone(), holder, kind: PushKind::End }
    }

    #[test]
    fn waits_are_known_until_they_are_not_heard_of_any_more_or_their_transaction_ends() {
        let (a, b) = (TxnId([1; 16]), TxnId([2; 16]));
        let mut waiting = WaitGraph::default();
        waiting.insert(a, &wait(7), Duration::ZERO);
        waiting.insert(a, &wait(8), Duration::from_millis(500));
        waiting.insert(b, &wait(8), Duration::ZERO);
        assert_eq!(waiting.waits_of(a, Duration::from_millis(900)), [wait(7), wait(8)]);
        assert_eq!(waiting.waits_of(a, WAIT_LIVES), [wait(8)]);
        waiting.remove(a);
        assert_eq!((waiting.waits_of(a, Duration::ZERO), waiting.waits_of(b, Duration::ZERO)), (vec![], vec![wait(8)]));
    }
}
