//! Lets a client's transaction commit at any time after it has enqueued tasks.
//!
//! No index entry may commit below its queue's low watermark (see `claim`). A prompt commit ensures that with a commit
//! deadline, which costs nothing. A late one moves the watermark back to its entries, under the lock that claims take.

use std::time::Duration;

use flotilla_kv::Txn;
use flotilla_types::Timestamp;

use super::claim::Head;
use super::{COMMIT_WINDOW, head_key};
use crate::rows::Rows;
use crate::{Coordinator, Result, ScheduledTasks};

/// A commit is late if its commit deadline would leave it less than this time.
const COMMIT_TIME_MIN: Duration = Duration::from_secs(2);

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
        for (queue, &due) in scheduled.by_queue() {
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
