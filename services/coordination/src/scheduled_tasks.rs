//! The record of the tasks that a client's transaction has scheduled, which its commit needs.

use std::collections::BTreeMap;

use crate::Name;

/// Maximum number of queues in a [`ScheduledTasks`]. The entries of further ones get a commit deadline at once.
const QUEUES_MAX: usize = 256;

/// The time of the earliest index entry that a transaction has added to each queue. A rollback to a savepoint keeps it.
#[derive(Debug, Default)]
pub struct ScheduledTasks(BTreeMap<Name, u64>);

impl ScheduledTasks {
    /// Returns whether [`Coordinator::prepare_commit`](crate::Coordinator::prepare_commit) has nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) const fn by_queue(&self) -> &BTreeMap<Name, u64> {
        &self.0
    }

    /// Records an entry with the time `due`. Returns `false` instead if there are too many queues.
    pub(crate) fn insert(&mut self, queue: &Name, due: u64) -> bool {
        let fits = self.0.len() < QUEUES_MAX || self.0.contains_key(queue);
        if fits {
            self.0.entry(queue.clone()).and_modify(|earliest| *earliest = due.min(*earliest)).or_insert(due);
        }
        fits
    }
}
