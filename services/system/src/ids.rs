//! Allocation of IDs that are unique in the cluster. Each node reserves blocks of IDs from a stored counter. A restart
//! discards the rest of the current block, which only leaves a gap.

use std::ops::Range;
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_types::{Key, RangeId, Timestamp, keys};
use futures::lock::Mutex;

/// Number of range IDs reserved at a time: few splits wait for the system range, and a restart wastes few IDs.
const RANGE_ID_BLOCK: u64 = 64;

/// The IDs that this node has reserved from one counter and not used yet.
pub struct IdAllocator {
    /// The key of the counter, which holds the first ID that nobody has reserved.
    key: Key,
    first: u64,
    block_size: u64,
    /// The IDs, and the timestamp of their reservation. An async mutex, because the caller that finds the block empty
    /// refills it while the others wait.
    block: Mutex<(Range<u64>, Timestamp)>,
}

impl IdAllocator {
    /// Returns an allocator for the counter at `key`, which starts at `first`. It reserves at least `block_size` IDs at
    /// a time.
    #[must_use]
    pub fn new(key: Key, first: u64, block_size: u64) -> Self {
        Self { key, first, block_size, block: Mutex::default() }
    }

    /// Returns `count` consecutive unused IDs and the timestamp of the write that reserved them. Reserves a new block
    /// if necessary. The IDs increase on each node.
    ///
    /// # Errors
    /// Fails if a new block is needed and the counter's range is unavailable.
    pub async fn allocate(
        &self,
        router: &Router,
        count: u64,
        deadline: Duration,
    ) -> Result<(Range<u64>, Timestamp), KvError> {
        let (block, reserved_at) = &mut *self.block.lock().await;
        if block.end - block.start < count {
            (*block, *reserved_at) = self.reserve_block(router, count.max(self.block_size), deadline).await?;
        }
        block.start += count;
        Ok((block.start - count..block.start, *reserved_at))
    }

    /// Reserves a block of `size` IDs if fewer than half as many are left. Other callers use the old block meanwhile.
    ///
    /// # Errors
    /// Fails if a new block is needed and the counter's range is unavailable.
    pub async fn reserve_ahead(&self, router: &Router, size: u64, deadline: Duration) -> Result<(), KvError> {
        let (old, _) = self.block.lock().await.clone();
        if old.end - old.start < size / 2 {
            let new = self.reserve_block(router, size, deadline).await?;
            let mut block = self.block.lock().await;
            // A concurrent allocation may have reserved later IDs.
            if new.0.start >= block.0.end {
                *block = new;
            }
        }
        Ok(())
    }

    /// Forgets the reserved IDs, so that the next allocation reads the counter.
    pub async fn discard_block(&self) {
        *self.block.lock().await = Default::default();
    }

    async fn reserve_block(
        &self,
        router: &Router,
        size: u64,
        deadline: Duration,
    ) -> Result<(Range<u64>, Timestamp), KvError> {
        router.reserve_ids(&self.key, self.first, size, deadline).await
    }
}

/// The allocator of range IDs, whose counter is in the system range.
pub struct RangeIds(IdAllocator);

impl Default for RangeIds {
    fn default() -> Self {
        Self(IdAllocator::new(keys::range_id_counter(), Router::FIRST_RANGE_ID, RANGE_ID_BLOCK))
    }
}

impl RangeIds {
    /// Ensures that no ID below `first` is reserved from now on.
    pub(crate) async fn skip_to(&self, router: &Router, first: RangeId, deadline: Duration) -> Result<(), KvError> {
        let next = self.0.reserve_block(router, 0, deadline).await?.0.end;
        self.0.reserve_block(router, first.0.saturating_sub(next), deadline).await.map(drop)
    }

    /// Returns an unused ID, reserving a new block if necessary.
    ///
    /// # Errors
    /// Fails if a new block is needed and the system range is unavailable.
    pub async fn next(&self, router: &Router, deadline: Duration) -> Result<RangeId, KvError> {
        Ok(RangeId(self.0.allocate(router, 1, deadline).await?.0.start))
    }
}
