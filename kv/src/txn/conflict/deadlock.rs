//! Distributed deadlock detection.
//!
//! A waiting transaction registers its wait at its own record before it pushes the lock holder (see `push`). It then
//! follows the wait-for edges from record to record. A path that leads back to it is a deadlock. Each transaction
//! registers before it searches, so the last one to close a cycle sees all of it, and one push is enough. All members
//! of a cycle choose the same victim.
//!
//! The registered waits are only hints. A lost edge delays detection. An edge may also outlast its wait, so each edge
//! of a cycle is verified at the range of its key before the victim is chosen.
//!
//! A victim that waits for a row lock of SQL loses only that request, as in PostgreSQL. Any other victim is aborted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flotilla_types::{
    LockOp, PushKind, QueryTxn, RecordOp, Reply, Seq, TxnHeader, TxnId, TxnMeta, TxnOpResult, WaitsFor,
};
use futures::future::join_all;

use super::reported_waits;
use crate::Router;

/// Maximum number of transactions that one search visits. A longer cycle lasts until one of its members gives up.
const VISITED_MAX: usize = 256;

/// What the range of an edge's key says about the wait.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitState {
    /// The wait has ended, or the range cannot be reached. A later push checks again.
    Unconfirmed,
    /// The wait goes on, and only an abort can end it.
    Confirmed,
    /// The wait goes on, and the request with this sequence number can fail without its transaction.
    Cancellable(Seq),
}

/// One breadth-first search of the wait-for graph.
struct Search {
    /// The waiter at which the search started. An edge back to it closes a cycle.
    from: TxnId,
    /// For each transaction reached, the waiter and the edge that led to it.
    reached: BTreeMap<TxnId, (TxnId, WaitsFor)>,
    /// The transactions reached whose records have not been queried yet.
    queue: VecDeque<TxnMeta>,
}

impl Search {
    fn new(from: TxnId) -> Self {
        Self { from, reached: BTreeMap::new(), queue: VecDeque::new() }
    }

    /// Adds the outgoing edges of `waiter`. If one closes a cycle, returns that cycle.
    fn add_edges(&mut self, waiter: TxnId, edges: Vec<WaitsFor>) -> Option<Vec<WaitsFor>> {
        for wait in edges {
            let next = wait.holder.id;
            if next == self.from {
                return Some(self.cycle(waiter, wait));
            }
            if self.reached.len() < VISITED_MAX && !self.reached.contains_key(&next) {
                self.queue.push_back(wait.holder.clone());
                self.reached.insert(next, (waiter, wait));
            }
        }
        None
    }

    /// Returns the edges of the cycle that `last` closes, backwards: each starts at the holder of the next one.
    fn cycle(&self, mut waiter: TxnId, last: WaitsFor) -> Vec<WaitsFor> {
        let mut cycle = vec![last];
        while let Some((before, wait)) = self.reached.get(&waiter) {
            cycle.push(wait.clone());
            waiter = *before;
        }
        cycle
    }
}

/// Returns the edge that points to the cycle's victim: the lowest priority, then the youngest, then the largest id.
///
/// A member whose own wait is one of [`reported_waits`] is never chosen. It would lose its locks, although failing the
/// request of the transaction that waits on its behalf is enough.
fn victim(cycle: Vec<WaitsFor>) -> Option<WaitsFor> {
    let mut waits_itself: Vec<bool> = cycle.iter().map(|wait| wait.key != reported_waits::key()).collect();
    // The wait of an edge's holder is the edge before it.
    waits_itself.rotate_right(cycle.len().min(1));
    let candidates = cycle.into_iter().zip(waits_itself).filter(|(_, waits)| *waits).map(|(wait, _)| wait);
    candidates.max_by_key(|wait| (Reverse(wait.holder.priority), wait.holder.min_ts, wait.holder.id))
}

impl Router {
    /// Registers a wait at the waiter's own record. Returns whether the waiter has already ended.
    pub(super) async fn register_wait(&self, waiter: &TxnMeta, wait: WaitsFor, deadline: Duration) -> bool {
        let query = QueryTxn { meta: waiter.clone(), abort_if_open: false, waits_for: Some(wait) };
        // If this fails, a later push detects the deadlock.
        let Ok(Reply::Queried { status, .. }) = self.send_to_record(RecordOp::Query(query), deadline).await else {
            return false;
        };
        // A missing status does not mean aborted: a transaction that has written nothing has no record, and may wait
        // past the time limit for creating one.
        status.is_some_and(|status| status.has_ended())
    }

    /// Searches for a cycle through `waiter`, given its edge `wait` and the holder's outgoing `edges`. If the victim's
    /// wait can be cancelled, does so and returns `None`. Otherwise returns the edge that points to the victim, which
    /// the caller must push by force.
    pub(super) async fn find_victim(
        &self,
        waiter: &TxnMeta,
        wait: WaitsFor,
        edges: Vec<WaitsFor>,
        deadline: Duration,
    ) -> Option<WaitsFor> {
        let (mut search, holder) = (Search::new(waiter.id), wait.holder.id);
        search.add_edges(waiter.id, vec![wait]);
        // The push has already queried the holder's record.
        search.queue.clear();
        let mut found = search.add_edges(holder, edges);
        while found.is_none()
            && let Some(next) = search.queue.pop_front()
        {
            let id = next.id;
            let query = QueryTxn { meta: next, abort_if_open: false, waits_for: None };
            let Ok(Reply::Queried { waits_for: edges, .. }) =
                self.send_to_record(RecordOp::Query(query), deadline).await
            else {
                continue;
            };
            found = search.add_edges(id, edges);
        }
        let (cycle, mut checks) = (found?, Vec::new());
        for (index, wait) in cycle.iter().enumerate() {
            checks.push(self.wait_state(&cycle[(index + 1) % cycle.len()].holder, wait, deadline));
        }
        let states: Vec<WaitState> = join_all(checks).await;
        if states.contains(&WaitState::Unconfirmed) {
            return None;
        }
        let chosen = victim(cycle.clone())?;
        let position = cycle.iter().position(|wait| wait.holder.id == chosen.holder.id)?;
        let outgoing = (position + cycle.len() - 1) % cycle.len();
        // If only a reader waits for the victim, a push of its timestamp breaks the cycle, and nothing has to fail.
        let (WaitState::Cancellable(seq), PushKind::End) = (states[outgoing], chosen.kind) else { return Some(chosen) };
        let op = LockOp::CancelWait { holder: cycle[outgoing].holder.id };
        // If this fails, a later push finds the cycle again.
        self.send_about_wait(&chosen.holder, seq, &cycle[outgoing], op, deadline).await;
        None
    }

    /// Asks the range of the edge's key whether `waiter` is still waiting. No range knows of the waits in
    /// [`reported_waits`].
    async fn wait_state(&self, waiter: &TxnMeta, wait: &WaitsFor, deadline: Duration) -> WaitState {
        if wait.key == reported_waits::key() {
            return WaitState::Confirmed;
        }
        let op = LockOp::QueryWait { holder: wait.holder.id };
        match self.send_about_wait(waiter, Seq::default(), wait, op, deadline).await {
            Some(TxnOpResult::Waiting(true)) => WaitState::Confirmed,
            Some(TxnOpResult::CancellableWait(seq)) => WaitState::Cancellable(seq),
            _ => WaitState::Unconfirmed,
        }
    }

    /// Sends `op` to the range of the edge's key, on behalf of `waiter`. Returns `None` if that fails.
    async fn send_about_wait(
        &self,
        waiter: &TxnMeta,
        seq: Seq,
        wait: &WaitsFor,
        op: LockOp,
        deadline: Duration,
    ) -> Option<TxnOpResult> {
        let (header, keys) = (TxnHeader::new(waiter.clone(), waiter.min_ts, seq), std::slice::from_ref(&wait.key));
        let reply = self.send_lock_op(&header, keys, &BTreeMap::new(), op, deadline).await;
        if let Ok(Some(Reply::Txn { result, .. })) = reply { Some(result) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Isolation, Priority, RequestId, Timestamp, keys};

    use super::*;

    fn wait(holder: u8, started: u64) -> WaitsFor {
        let id = TxnId([holder; 16]);
        let (key, priority) = (keys::user(&[holder]), if holder == 9 { Priority::High } else { Priority::Normal });
        let (anchored_at, min_ts) = (Timestamp::from_wall(started), Timestamp::from_wall(started));
        let isolation = Isolation::default();
        let holder = TxnMeta {
            id,
            anchor: key.clone(),
            anchored_at,
            min_ts,
            isolation,
            priority,
            commit_id: id.into(),
            gateway: flotilla_types::GatewayId::UNKNOWN,
        };
        assert_eq!(RequestId::from(id), holder.commit_id);
        WaitsFor { holder, key, kind: PushKind::End }
    }

    /// Searches from transaction `from`. Each edge is given as the holder's id and start time.
    fn search(from: u8, waits: &[(u8, &[(u8, u64)])]) -> Option<u8> {
        let edges = |waiter: TxnId| {
            let entry = waits.iter().find(|(id, _)| TxnId([*id; 16]) == waiter);
            entry
                .map_or(&[][..], |(_, edges)| edges)
                .iter()
                .map(|(holder, started)| wait(*holder, *started))
                .collect::<Vec<_>>()
        };
        let from = TxnId([from; 16]);
        let mut search = Search::new(from);
        let mut found = search.add_edges(from, edges(from));
        while let (None, Some(next)) = (&found, search.queue.pop_front()) {
            found = search.add_edges(next.id, edges(next.id));
        }
        found.and_then(victim).map(|victim| victim.holder.id.0[0])
    }

    #[test]
    fn all_members_of_a_cycle_choose_the_same_victim() {
        // The cycle is 1 → 2 → 3 → 4 → 5 → 1, and 4 is its youngest member. Outside the cycle, 6 waits for 3, and 5
        // also waits for the even younger 7.
        let waits: [(u8, &[(u8, u64)]); 6] = [
            (1, &[(2, 10)]),
            (2, &[(3, 40)]),
            (3, &[(4, 90)]),
            (4, &[(5, 20)]),
            (5, &[(7, 95), (1, 50)]),
            (6, &[(3, 40)]),
        ];
        for member in 1..=5 {
            assert_eq!(search(member, &waits), Some(4), "from {member}");
        }
        assert_eq!(search(6, &waits), None);
        assert_eq!(search(1, &waits[..4]), None, "an open chain is not a cycle");
    }

    #[test]
    fn a_member_whose_wait_is_only_reported_is_not_the_victim() {
        // The cycle is 1 → 2 → 3 → 1, listed backwards. The youngest member, 2, has the reported wait for 3.
        let cycle = vec![wait(1, 10), WaitsFor { key: reported_waits::key(), ..wait(3, 20) }, wait(2, 90)];
        assert_eq!(victim(cycle).map(|edge| edge.holder.id.0[0]), Some(3));
    }

    #[test]
    fn high_priority_transaction_is_not_the_victim() {
        let waits: [(u8, &[(u8, u64)]); 2] = [(9, &[(2, 10)]), (2, &[(9, 90)])];
        assert_eq!((search(9, &waits), search(2, &waits)), (Some(2), Some(2)));
    }
}
