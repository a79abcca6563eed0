//! Inserts whose keys are checked by the commit, and not locked before it (docs/design/transactions.md, "One-phase
//! commit").

use bytes::Bytes;
use flotilla_types::{ClusterVersion, Key};

use super::parallel::GROUP_MAX;
use crate::router::send::Target;
use crate::state::txn::buffer::write_bytes;
use crate::txn::{REQUEST_BYTES_MAX, Txn};
use crate::{KvError, RetryReason};

impl Txn {
    /// Tries to buffer `writes`, whose keys must be distinct and absent, without a request. The commit must follow.
    /// Returns false, and writes nothing, if the transaction has read or written, or is unlikely to commit at once in
    /// one phase.
    ///
    /// The commit waits for no lock. It fails with `KeyExists` for the lowest key that exists. It fails with `RetryTxn`
    /// if a key is locked, or if one phase is impossible after all. The retry should use [`Self::write_many`].
    ///
    /// # Errors
    /// See [`KvError`].
    pub fn insert_at_commit(&mut self, mut writes: Vec<(Key, Option<Bytes>)>) -> Result<bool, KvError> {
        self.check_usable(true)?;
        let bytes: usize = writes.iter().map(|(key, value)| write_bytes(key, value.as_ref())).sum();
        // An older node would ignore the condition, and overwrite the keys.
        let is_supported = self.router.cluster_version() >= ClusterVersion::V0_2
            && self.router.shared.config.txn.one_phase
            && self.writes.is_buffering();
        let is_first = self.record.meta().is_none() && self.reads.is_empty();
        // A condition that the commit must validate holds only up to that timestamp, so any reader could fail it.
        let has_expired = self.conditions.commit_max().is_some_and(|max| Some(max) < self.timestamps.last_reading());
        if !is_supported || !is_first || has_expired || writes.len() > GROUP_MAX || bytes > REQUEST_BYTES_MAX {
            return Ok(false);
        }
        writes.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let Some(((first, _), (last, _))) = writes.first().zip(writes.last()) else { return Ok(false) };
        let Some(owner) = self.router.find_cached(&Target::Key(first.clone())) else { return Ok(false) };
        // During an outage, a request for locks can be cancelled and fails definitely. A commit would be ambiguous.
        let is_available = owner.is_quorum(|replica| !self.router.shared.transport.is_silent(replica.store));
        if !is_available || !owner.span.contains(last) {
            return Ok(false);
        }
        self.require_record(first)?;
        if self.writes.buffer_unchecked_inserts(&writes).is_err() {
            return Ok(false);
        }
        self.writes.record_purpose(self.router.origin.purpose);
        self.count_write(bytes).map(|()| true)
    }
}

/// Returns the error of a transaction whose commit cannot check the keys of [`Txn::insert_at_commit`].
pub(crate) fn needs_locks() -> KvError {
    let message = "its new keys must be locked before the commit".to_owned();
    KvError::RetryTxn { reason: RetryReason::WriteTooOld, message, key: None, other: None }
}
