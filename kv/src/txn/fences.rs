//! Fences: a commit that succeeds only while a lock is still held (docs/design/coordination.md, "Fences").
//!
//! Just before the commit, the coordinator reads the key of each fence and compares its version with the token. That
//! read then becomes a guard, so a commit above the read's timestamp has to refresh it. Either way the timestamp cache
//! keeps the next write of the key, and with it the next token, above the commit timestamp.
//!
//! No lock is taken on the key, so a paused client or gateway cannot delay the next holder.

use std::time::Duration;

use flotilla_types::{Fence, KeySpan};
use futures::future::try_join_all;

use super::{Txn, check_token};
use crate::{KvError, RetryReason};

impl Txn {
    /// Makes the commit fail with `Fenced` unless the fence holds at the commit timestamp, at any isolation level. A
    /// rollback to a savepoint keeps the fence.
    ///
    /// Call this before the first step. The transaction then reads above the token, and so sees everything that was
    /// committed under earlier tokens. If it neither writes nor locks, the fence is checked once, after all its reads.
    ///
    /// # Errors
    /// Returns `Fenced` for a token in the future.
    pub fn fence(&mut self, fence: Fence) -> Result<(), KvError> {
        check_token(fence.token, self.router.max_cluster_time()?).map_err(|_| KvError::Fenced(fence.clone()))?;
        self.options.causality_token = self.options.causality_token.max(Some(fence.token));
        self.timestamps.forward_write(fence.token.next());
        self.guards.fences.insert(fence);
        Ok(())
    }

    /// Checks that all fences hold now, and guards their keys from there on.
    pub(super) async fn check_fences(&mut self, deadline: Duration) -> Result<(), KvError> {
        if self.guards.fences.is_empty() {
            return Ok(());
        }
        let reads: Vec<_> =
            self.guards.fences.iter().map(|fence| self.router.get(fence.key.clone(), deadline)).collect();
        let reads = try_join_all(reads).await?;
        for (fence, read) in self.guards.fences.clone().into_iter().zip(reads) {
            // After a recovery, the key may be back at a version whose successor was lost.
            if read.row.is_none_or(|row| row.timestamp != fence.token)
                || fence.token < self.router.recovered_at(&fence.key, deadline).await?
            {
                return Err(KvError::Fenced(fence));
            }
            self.guard(KeySpan::point(fence.key), read.timestamp);
        }
        Ok(())
    }

    /// Turns a failed refresh of a fence's key into `Fenced`, unless only an uncommitted write caused it.
    pub(super) async fn explain_fence_conflict(&mut self, error: KvError, deadline: Duration) -> KvError {
        if let KvError::RetryTxn { reason: RetryReason::RefreshFailed, key: Some(key), .. } = &error
            && self.guards.fences.iter().any(|fence| fence.key == *key)
            && let Err(fenced @ KvError::Fenced(_)) = self.check_fences(deadline).await
        {
            return fenced;
        }
        error
    }
}
