//! Prepares the ranges of new storage for a load.

use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_sql_types::error::Result;
use flotilla_types::{Key, SplitExpiry};

use super::DdlServices;

/// Time limit for creating one range and moving its leader.
const TIMEOUT: Duration = Duration::from_secs(3);
/// For how long the placement driver keeps the ranges of a load apart, although they may still be empty.
const SPLIT_LIFETIME: Duration = Duration::from_secs(3600);

/// Starts a range at each of the ascending `keys`, and gives their leadership to their replicas in turn. The placement
/// driver moves the replicas themselves. Stops at the first failure, which only makes the load slower.
pub(crate) async fn split_and_scatter(services: &DdlServices, router: &Router, keys: &[Key]) {
    let splits: Vec<_> = keys.iter().map(|key| (key.clone(), SplitExpiry::NONE)).collect();
    split_until_and_scatter(services, router, &splits).await;
}

/// Works like [`split_and_scatter`], and keeps each split at least until its expiry.
pub(super) async fn split_until_and_scatter(services: &DdlServices, router: &Router, splits: &[(Key, SplitExpiry)]) {
    // From right to left, each split is one of the same range, which has a leader already.
    for (key, expiry) in splits.iter().rev() {
        if let Err(error) = split(services, router, key, *expiry).await {
            tracing::debug!(code = error.state.code(), "cannot split a range for a load");
            return;
        }
    }
    for (key, _) in splits {
        let deadline = router.clock().mono() + TIMEOUT;
        let Ok(range) = router.owner(key, deadline).await else { return };
        // The ids of new ranges are consecutive, also between two calls. This fails for a replica that does not vote.
        let leader = range.replicas[range.range.0 as usize % range.replicas.len()].store;
        let _ = router.transfer(key, leader, deadline).await;
    }
}

async fn split(services: &DdlServices, router: &Router, key: &Key, expiry: SplitExpiry) -> Result<()> {
    let deadline = router.clock().mono() + TIMEOUT;
    let right = services.range_ids.next(router, deadline).await?;
    let expiry = expiry.max(SplitExpiry::after(router.clock().now().map_err(KvError::from)?, SPLIT_LIFETIME));
    Ok(router.split_until(key, right, expiry, deadline).await.map(drop)?)
}
