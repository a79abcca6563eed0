//! What `raftstore::rounds` needs to know about a leader in order to hold its requests for a shared round.

use flotilla_types::{Key, Timestamp, TxnId};

use crate::replica::Replica;

/// The changes in a leader since the last [`Replica::take_activity`].
#[derive(Default)]
pub(crate) struct Activity {
    pub(crate) has_proposed: bool,
    /// Whether a request has begun to wait for a lock.
    pub(crate) has_lock_wait: bool,
    /// Whether a request has begun to wait for a latch.
    pub(crate) has_latch_wait: bool,
    /// Whether any request is held now.
    pub(crate) is_holding: bool,
}

impl Replica {
    pub(crate) fn take_activity(&mut self) -> Activity {
        self.leader.as_mut().map_or_else(Activity::default, |leader| Activity {
            has_proposed: leader.proposals.take_has_new(),
            has_lock_wait: leader.sequencer.lock_waits.take_has_new(),
            has_latch_wait: leader.sequencer.take_has_new_waiter(),
            is_holding: leader.sequencer.is_holding(),
        })
    }

    /// Lets the next `evaluate` propose the held requests.
    pub(crate) fn release_held(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.sequencer.release_held();
        }
    }

    pub(crate) fn has_proposals(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| !leader.proposals.is_empty())
    }

    /// Records whether the previous write of one of the `keys` that a commit resolves was at or above `since`.
    pub(crate) fn record_clean_up(&mut self, keys: &[Key], since: Timestamp) {
        if let Some(leader) = &mut self.leader {
            let is_repeated = keys.iter().any(|key| leader.caches.writes.was_written_since(key, since));
            leader.repeated_writes = (leader.repeated_writes << 1) | u8::from(is_repeated);
        }
    }

    /// Returns whether this replica leads, and nobody waits for the locks of `txn` on `keys` or is likely to. A key
    /// that was also written at or above `since` will probably be needed again, unless that is rare in this range.
    pub(crate) fn may_keep_locks(&self, txn: TxnId, keys: &[Key], since: Timestamp) -> bool {
        let Some(leader) = &self.leader else { return false };
        // A watch gets its events from the resolution, and the holder of a read lease has waiters of its own.
        let is_observed = leader.changes.is_some() || leader.sequencer.grants.is_some();
        let is_hot = leader.repeated_writes.count_ones() >= u8::BITS / 2
            && keys.iter().any(|key| leader.caches.writes.was_written_since(key, since));
        !is_observed && !is_hot && !leader.sequencer.lock_waits.is_awaited(txn, keys)
    }
}
