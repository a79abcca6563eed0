//! The lifecycle of nodes: draining, decommissioning and removal.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_placement::Membership;
use flotilla_types::{StoreId, keys};

/// Reads the membership of all nodes that are not active. A node without an entry is active.
///
/// # Errors
/// Fails if the system range is unavailable or the record is corrupt.
pub async fn read(router: &Router, deadline: Duration) -> Result<BTreeMap<StoreId, Membership>, KvError> {
    let Some(row) = router.get(keys::system("lifecycle"), deadline).await?.row else { return Ok(BTreeMap::new()) };
    serde_json::from_slice(&row.value)
        .map_err(|error| KvError::Invalid { message: format!("the node lifecycle record is corrupt: {error}") })
}
