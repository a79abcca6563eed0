//! Reserves ids that are unique in the cluster from a stored counter.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Key, Timestamp, Write, WriteResult};

use crate::{KvError, Router};

impl Router {
    /// The first range id to allocate. Lower ids are reserved for the ranges created at bootstrap.
    pub const FIRST_RANGE_ID: u64 = 16;

    /// Reserves the next `size` ids by compare-and-swap on the counter at `key`, which starts at `first`. Returns them
    /// with the timestamp of that write.
    ///
    /// # Errors
    /// Fails if the counter is corrupt or its range is unavailable.
    pub async fn reserve_ids(
        &self,
        key: &Key,
        first: u64,
        size: u64,
        deadline: Duration,
    ) -> Result<(Range<u64>, Timestamp), KvError> {
        let corrupt = || KvError::Invalid { message: format!("the ID counter {key} is corrupt") };
        loop {
            let expected = self.get(key.clone(), deadline).await?.row.map(|row| row.value);
            let start = match &expected {
                Some(bytes) => u64::from_be_bytes(bytes[..].try_into().map_err(|_| corrupt())?),
                None => first,
            };
            let end = start.checked_add(size).ok_or_else(corrupt)?;
            let new = Some(Bytes::copy_from_slice(&end.to_be_bytes()));
            let write = Write::CompareAndSwap { key: key.clone(), expected, new };
            match self.write(self.request_id()?, write, deadline).await {
                Ok((WriteResult::Done, at)) => return Ok((start..end, at)),
                // Another node won the race, or the result is ambiguous. The block may not be ours, so reserve another.
                Ok(_) | Err(KvError::Ambiguous { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
}
