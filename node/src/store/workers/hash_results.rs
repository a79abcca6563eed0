//! Holds the replica hashes that the hasher has computed, until the consistency checker fetches them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use flotilla_range::check::ChunkedHash;
use flotilla_types::{CheckId, RangeId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// Maximum number of results kept. The checker fetches each result within seconds, so few are needed at once.
const RESULTS_MAX: usize = 1024;
/// Maximum number of waiting callers.
const WAITERS_MAX: usize = 256;

type ResultKey = (CheckId, RangeId);

/// Recent replica hashes, and the callers waiting for hashes that are not ready yet.
#[derive(Default)]
pub(crate) struct HashResults(Mutex<State>);

#[derive(Default)]
struct State {
    results: BTreeMap<ResultKey, Arc<ChunkedHash>>,
    /// Keys of `results` in insertion order, so that the oldest is evicted first.
    order: VecDeque<ResultKey>,
    /// The hashes that are queued or being computed.
    pending: BTreeSet<ResultKey>,
    waiters: Vec<(ResultKey, oneshot::Sender<Arc<ChunkedHash>>)>,
}

impl HashResults {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(crate) fn put(&self, range: RangeId, check: CheckId, chunked: ChunkedHash) {
        let chunked = Arc::new(chunked);
        let key = (check, range);
        let mut state = self.state();
        state.results.insert(key, Arc::clone(&chunked));
        state.order.push_back(key);
        if state.order.len() > RESULTS_MAX
            && let Some(oldest) = state.order.pop_front()
        {
            state.results.remove(&oldest);
        }
        for (_, waiter) in state.waiters.extract_if(.., |(wanted, _)| *wanted == key) {
            let _ = waiter.send(Arc::clone(&chunked));
        }
    }

    /// Returns a channel that yields the hash when it is ready. The channel closes without a result if too many callers
    /// are waiting.
    pub(crate) fn get(self: &Arc<Self>, range: RangeId, check: CheckId) -> oneshot::Receiver<Arc<ChunkedHash>> {
        let key = (check, range);
        let (waiter, result) = oneshot::channel();
        let mut state = self.state();
        match state.results.get(&key) {
            Some(chunked) => {
                let _ = waiter.send(Arc::clone(chunked));
            }
            None => {
                state.waiters.retain(|(_, waiter)| !waiter.is_closed());
                if state.waiters.len() < WAITERS_MAX {
                    state.waiters.push((key, waiter));
                }
            }
        }
        result
    }

    pub(crate) fn set_pending(&self, range: RangeId, check: CheckId, is_pending: bool) {
        let pending = &mut self.state().pending;
        if is_pending {
            pending.insert((check, range));
        } else {
            pending.remove(&(check, range));
        }
    }

    /// Returns whether the hash is ready, queued or being computed.
    pub(crate) fn is_available(&self, range: RangeId, check: CheckId) -> bool {
        let state = self.state();
        state.pending.contains(&(check, range)) || state.results.contains_key(&(check, range))
    }

    /// Returns whether any caller is waiting for this hash.
    pub(crate) fn is_awaited(&self, range: RangeId, check: CheckId) -> bool {
        let key = (check, range);
        self.state().waiters.iter().any(|(wanted, waiter)| *wanted == key && !waiter.is_closed())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{LogIndex, ReplicaHash, ReplicaId};

    use super::*;

    #[test]
    fn oldest_results_are_evicted_regardless_of_check_id() {
        let hashes = Arc::new(HashResults::default());
        let chunked = |pairs| ChunkedHash {
            hash: ReplicaHash { replica: ReplicaId(1), applied: LogIndex(1), hash: 7, pairs },
            chunks: Vec::new(),
        };
        // Check ids are random, so eviction must not rely on their order. Here they decrease.
        let check_id = |n: u64| CheckId(u64::MAX - n);
        for n in 0..5000 {
            hashes.put(RangeId(1), check_id(n), chunked(n));
            let found = hashes.get(RangeId(1), check_id(n)).try_recv().unwrap();
            assert_eq!(found.hash.pairs, n);
        }
        assert!(hashes.get(RangeId(1), check_id(0)).try_recv().is_err(), "the oldest result was evicted");
        assert_eq!(hashes.state().results.len(), RESULTS_MAX);
    }
}
