//! Becomes the only writer of a keyspace, and creates it if it does not exist.

use std::time::Duration;

use flotilla_types::{ConditionalOp, Purpose, Timestamp};

use super::reset;
use crate::Result;
use crate::log::{StoredLog, check_serving};
use crate::records::{Applied, Head, encode};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a new epoch, and returns its first head. No append of an earlier sequencer can commit afterwards.
pub(super) async fn take_over(stored: &StoredLog) -> Result<Head> {
    let mut deadline = stored.router.clock().mono() + TIMEOUT;
    let mut found = stored.read_head(deadline).await?;
    if reset::is_needed(stored, found.as_ref(), deadline).await? {
        reset::run(stored).await?;
        deadline = stored.router.clock().mono() + TIMEOUT;
        found = stored.read_head(deadline).await?;
    }
    let Some(found) = found else { return create(stored, deadline).await };
    check_serving(stored.state(&found.head, deadline).await?)?;
    let (stored, mut old) =
        (StoredLog { router: stored.router.for_purpose(Purpose::Liveness), ..stored.clone() }, found.head);
    let writer = stored.unique_number()?;
    // A busy predecessor may append between the read and the write, until its endpoints have found this node.
    loop {
        let head = old.next_epoch(writer);
        let Err(error) = stored.replace_head(Some(&old), &head, Vec::new(), deadline).await else { return Ok(head) };
        let has_only_advanced =
            |new: &Head| new.writer == old.writer && new.index > old.index && new.state == old.state;
        old = stored.read_head(deadline).await?.map(|found| found.head).filter(has_only_advanced).ok_or(error)?;
    }
}

/// Creates an empty keyspace. Fails if it exists.
pub(crate) async fn create(stored: &StoredLog, deadline: Duration) -> Result<Head> {
    let was_recovered = stored.router.recovered_at(&stored.name.head_key(), deadline).await? != Timestamp::ZERO;
    let now = stored.router.clock().now().map_err(flotilla_kv::KvError::from)?;
    let mut head = Head::initial(stored.unique_number()?, now);
    // The recovery may have lost every row of a keyspace of this name, whose clients are still running.
    if was_recovered {
        head = head.above_lost_history(head.revision, now);
    }
    let applied = encode(&Applied { id: head.id, revision: head.revision, is_partial: false });
    stored
        .replace_head(None, &head, vec![ConditionalOp::Write(stored.name.applied_key(), Some(applied))], deadline)
        .await?;
    tracing::info!(keyspace = %stored.name, "created an etcd keyspace");
    Ok(head)
}
