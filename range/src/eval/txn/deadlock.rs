//! The edges of the wait-for graph that start at transactions anchored in this range. A pusher follows these edges from
//! anchor to anchor to detect a cycle (`kv/src/txn/conflict/deadlock.rs`).
//!
//! Edges are hints kept in the leader's memory. The next push restores a lost edge, and a pusher verifies the edges of
//! a cycle before it aborts a transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{TxnId, WaitsFor};

/// How long an edge stays valid after it was last reported. Must exceed the longest pause between two pushes.
const EDGE_TTL: Duration = Duration::from_secs(1);
/// Maximum number of edges per range.
const EDGES_MAX: usize = 16 << 10;

/// The locks that transactions anchored in this range are waiting for.
#[derive(Debug, Default)]
pub(crate) struct WaitGraph {
    /// Maps (waiter, holder) to the edge's expiry, in monotonic time, and the edge.
    edges: BTreeMap<(TxnId, TxnId), (Duration, WaitsFor)>,
}

impl WaitGraph {
    pub(crate) const NONE: Self = Self { edges: BTreeMap::new() };

    /// Adds or refreshes an edge. Does nothing if the graph is full of unexpired edges.
    pub(crate) fn insert(&mut self, waiter: TxnId, wait: &WaitsFor, mono: Duration) {
        if self.edges.len() >= EDGES_MAX {
            self.edges.retain(|_, (until, _)| *until > mono);
        }
        if self.edges.len() < EDGES_MAX {
            self.edges.insert((waiter, wait.holder.id), (mono + EDGE_TTL, wait.clone()));
        }
    }

    /// Removes the edges of a transaction that has ended.
    pub(crate) fn remove(&mut self, txn: TxnId) {
        let ended: Vec<_> = self.edges_of(txn).map(|(key, _)| *key).collect();
        for key in ended {
            self.edges.remove(&key);
        }
    }

    fn edges_of(&self, waiter: TxnId) -> impl Iterator<Item = (&(TxnId, TxnId), &(Duration, WaitsFor))> {
        self.edges.range((waiter, TxnId([0; 16]))..=(waiter, TxnId([0xff; 16])))
    }

    /// Returns the unexpired edges that start at `waiter`.
    pub(crate) fn waits_of(&self, waiter: TxnId, mono: Duration) -> Vec<WaitsFor> {
        self.edges_of(waiter).filter(|(_, (until, _))| *until > mono).map(|(_, (_, wait))| wait.clone()).collect()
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
            anchored_at: Timestamp::from_wall(1),
            min_ts: Timestamp::from_wall(1),
            isolation: Isolation::default(),
            priority: Priority::default(),
            commit_id: RequestId([holder; 16]),
            gateway: flotilla_types::GatewayId::UNKNOWN,
        };
        WaitsFor { key: holder.anchor.clone(), holder, kind: PushKind::End }
    }

    #[test]
    fn edges_last_until_they_expire_or_the_waiter_ends() {
        let (a, b) = (TxnId([1; 16]), TxnId([2; 16]));
        let mut graph = WaitGraph::default();
        graph.insert(a, &wait(7), Duration::ZERO);
        graph.insert(a, &wait(8), Duration::from_millis(500));
        graph.insert(b, &wait(8), Duration::ZERO);
        assert_eq!(graph.waits_of(a, Duration::from_millis(900)), [wait(7), wait(8)]);
        assert_eq!(graph.waits_of(a, EDGE_TTL), [wait(8)]);
        graph.remove(a);
        assert_eq!((graph.waits_of(a, Duration::ZERO), graph.waits_of(b, Duration::ZERO)), (vec![], vec![wait(8)]));
    }
}
