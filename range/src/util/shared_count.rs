//! A count of running jobs that the shards of a store share, so that a limit applies to the store as a whole.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A counter that all of its clones share.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedCount(Arc<AtomicUsize>);

impl SharedCount {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }

    /// Adds one unless the count has reached `limit`. Returns whether it did.
    pub(crate) fn try_increment(&self, limit: usize) -> bool {
        self.0.try_update(Ordering::SeqCst, Ordering::SeqCst, |count| (count < limit).then_some(count + 1)).is_ok()
    }

    pub(crate) fn subtract(&self, amount: usize) {
        let before = self.0.fetch_sub(amount, Ordering::SeqCst);
        assert!(before >= amount, "{amount} jobs ended, but only {before} were running");
    }
}
