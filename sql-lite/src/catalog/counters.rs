//! Counters that change outside transactions, so that their users never conflict with each other.

use std::ops::Range;
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_types::{Increment, Key, Write, WriteResult};
use futures::lock::Mutex;

use crate::error::{Result, SqlError, error};

/// Applies a write to a counter.
pub(super) async fn write(router: &Router, write: Write, deadline: Duration) -> Result<WriteResult> {
    match router.write(router.request_id()?, write, deadline).await {
        Ok((result, _)) => Ok(result),
        // At worst some values are skipped. The statement itself has certainly failed.
        Err(KvError::Ambiguous { message }) => Err(error!(SYSTEM_ERROR, "could not update a counter: {message}")),
        Err(KvError::Invalid { message }) => Err(error!(SEQUENCE_GENERATOR_LIMIT_EXCEEDED, "{message}")),
        Err(error) => Err(error.into()),
    }
}

/// Adds to a counter, which starts at zero, and returns its new value.
pub(super) async fn increment(router: &Router, key: Key, by: i64, deadline: Duration) -> Result<i64> {
    match write(router, Write::Increment(Increment { key, by }), deadline).await? {
        WriteResult::Number(value) => Ok(value),
        _ => Err(SqlError::internal("an increment returned no number")),
    }
}

/// Hands out unique numbers from blocks that it takes from a counter. A restart skips the rest of a block.
pub(super) struct BlockAllocator {
    key: Key,
    block_size: u64,
    unused: Mutex<Range<i64>>,
}

impl BlockAllocator {
    pub(super) fn new(key: Key, block_size: u64) -> Self {
        Self { key, block_size, unused: Mutex::new(0..0) }
    }

    pub(super) async fn allocate(&self, router: &Router, count: u64, deadline: Duration) -> Result<Range<i64>> {
        let size = i64::try_from(count.max(self.block_size)).map_err(SqlError::internal)?;
        let (count, mut unused) = (count.cast_signed(), self.unused.lock().await);
        if unused.end - unused.start < count {
            let end = increment(router, self.key.clone(), size, deadline).await?;
            *unused = end - size..end;
        }
        unused.start += count;
        Ok(unused.start - count..unused.start)
    }
}
