//! Lets a client's transaction commit at any time after it has enqueued tasks.
//!
//! No index entry may commit below its queue's low watermark (see `claim`). A prompt commit ensures that with a commit
//! deadline, which costs nothing. A late one moves the watermark back to its entries, under the lock that claims take.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::Txn;
use flotilla_types::Timestamp;

use super::claim::Head;
use super::{COMMIT_WINDOW, head_key};
use crate::rows::Rows;
use crate::{Coordinator, Name, Result};

/// Maximum number of queues in a [`ScheduledTasks`]. The entries of further ones get a commit deadline at once.
const QUEUES_MAX: usize = 256;
/// A commit is late if its commit deadline would leave it less than this time.
const COMMIT_TIME_MIN: Duration = Duration::from_secs(2);

/// The time of the earliest index entry that a transaction has added to each queue. A rollback to a savepoint keeps it.
#[derive(Debug, Default)]
pub struct ScheduledTasks(BTreeMap<Name, u64>);

impl ScheduledTasks {
    /// Returns whether [`Coordinator::prepare_commit`] has nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records an entry with the time `due`. Returns `false` instead if there are too many queues.
    pub(super) fn insert(&mut self, queue: &Name, due: u64) -> bool {
        let fits = self.0.len() < QUEUES_MAX || self.0.contains_key(queue);
        if fits {
            self.0.entry(queue.clone()).and_modify(|earliest| *earliest = due.min(*earliest)).or_insert(due);
        }
        fits
    }
}

/// Returns the highest commit timestamp at which the watermark cannot have passed an entry with the time `due`.
pub(super) fn commit_deadline(due: u64) -> Timestamp {
    Timestamp::from_wall(due).plus(COMMIT_WINDOW)
}

impl Coordinator {
    /// Ensures that claims find the tasks that [`Self::execute_in`] has scheduled in `txn`, which must commit next.
    ///
    /// # Errors
    /// Returns the error of a step of `txn`, which must then be rolled back.
    pub async fn prepare_commit(&self, txn: &mut Txn, scheduled: &ScheduledTasks, deadline: Duration) -> Result<()> {
        for (queue, &due) in &scheduled.0 {
            if self.now()?.plus(COMMIT_TIME_MIN) <= commit_deadline(due) {
                txn.set_commit_deadline(commit_deadline(due));
                continue;
            }
            // The head is probably newer than the snapshot, which only SERIALIZABLE has to validate.
            txn.forget_reads();
            let (mut rows, key) = (Rows::new(txn, deadline), head_key(queue));
            let mut head: Head = rows.lock(&key).await?.unwrap_or_default();
            head.low_watermark = head.low_watermark.min(due);
            // Even an unchanged head is written, so that the next claim scans the index above this commit.
            rows.put(key, &head).await?;
        }
        Ok(())
    }
}
