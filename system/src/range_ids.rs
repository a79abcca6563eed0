//! Allocation of range IDs. Each node reserves blocks of IDs from a counter in the system range. A restart discards the
//! rest of the current block, which is harmless because IDs have 64 bits.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router};
use flotilla_types::{RangeId, Write, WriteResult, keys};
use futures::lock::Mutex;

/// Number of IDs reserved at a time: few splits wait for the system range, and a restart wastes few IDs.
const BLOCK_SIZE: u64 = 64;
/// The first ID to allocate. Lower IDs are reserved for the ranges created at bootstrap.
const FIRST_ID: u64 = 16;

/// The range IDs that this node has reserved and not used yet.
#[derive(Default)]
pub struct RangeIds {
    /// An async mutex, because the caller that finds the block empty refills it while the others wait.
    block: Mutex<Range<u64>>,
}

impl RangeIds {
    /// Returns an unused ID, reserving a new block if necessary.
    ///
    /// # Errors
    /// Fails if a new block is needed and the system range is unavailable.
    pub async fn next(&self, router: &Router, deadline: Duration) -> Result<RangeId, KvError> {
        let mut block = self.block.lock().await;
        if block.is_empty() {
            *block = reserve_block(router, deadline).await?;
        }
        let id = block.start;
        block.start += 1;
        Ok(RangeId(id))
    }
}

/// Reserves the next `BLOCK_SIZE` IDs by compare-and-swap on the counter. `deadline` is a monotonic time.
async fn reserve_block(router: &Router, deadline: Duration) -> Result<Range<u64>, KvError> {
    let key = keys::system("range_ids");
    loop {
        let expected = router.get(key.clone(), deadline).await?.row.map(|row| row.value);
        let start = expected.as_ref().map_or(Some(FIRST_ID), |bytes| bytes[..].try_into().ok().map(u64::from_be_bytes));
        let start = start.ok_or_else(|| KvError::Invalid { message: "the range ID counter is corrupt".to_owned() })?;
        let new = Some(Bytes::copy_from_slice(&(start + BLOCK_SIZE).to_be_bytes()));
        let write = Write::CompareAndSwap { key: key.clone(), expected, new };
        match router.write(router.request_id()?, write, deadline).await {
            Ok((WriteResult::Done, _)) => return Ok(start..start + BLOCK_SIZE),
            // Another node won the race, or the result is ambiguous. The block may not be ours, so reserve another.
            Ok(_) | Err(KvError::Ambiguous { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}
